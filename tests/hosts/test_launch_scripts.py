"""The manual's commands for several machines, on networks that are not prepared for them."""

from __future__ import annotations

import json
import re
import shutil

import pytest

import gossipsim as gs
from tests.hosts import cluster
from tests.hosts.machines import ROOT, Machines, wait_for_success, wait_until

pytestmark = pytest.mark.skipif(cluster.obstacle() is not None, reason=str(cluster.obstacle()))

QUICKSTART = "configs/experiments/quickstart.json"

OWN_LOOP = """
import os, torch, gossipsim as gs

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
with gs.Decentralized(model, optimizer, topology="complete", on_failure="continue") as gossip:
    (model(torch.ones(1)) - gossip.rank).square().sum().backward()
    optimizer.step()
print(f"weight {model.weight.item():.3f}")
"""


def read_command(file, pattern):
    return re.search(rf"^[# ]*({pattern}[^#\n]*)", (ROOT / file).read_text(), re.MULTILINE)[1].strip()


DOCUMENTED_MULTIHOST = read_command("docs/clusters.md", "HEAD=")
MULTIHOST = DOCUMENTED_MULTIHOST.replace("PROCESSES=4", "PROCESSES=2")


@pytest.fixture
def machines(tmp_path):
    """The head's name is the last in the alphabet. Their `quickstart` has all its nodes, but only one short run."""
    experiment = json.loads((ROOT / QUICKSTART).read_text()) | {"seeds": [0]}
    del experiment["grid"], experiment["within"]
    experiment["trainer"]["params"] |= {"epochs": 4, "checkpoint_every": 5, "engine": "loop"}
    with Machines(tmp_path, ["zeta", "alpha"]) as machines:
        for machine in machines:
            (machine.folder / QUICKSTART).parent.mkdir(parents=True)
            (machine.folder / QUICKSTART).write_text(json.dumps(experiment))
        yield machines


def assert_bits_of_one_process(head):
    (run,) = gs.load(head.folder / "workflow/quickstart").runs
    (alone,) = gs.run(head.folder / QUICKSTART, workflow=head.folder.parent / "alone").runs
    assert (run.directory / "history.jsonl").read_bytes() == (alone.directory / "history.jsonl").read_bytes()


def start_on_all(machines, command):
    for machine in machines:
        machine.start(command)


def kill_when(condition, machines):
    wait_until(condition, machines)
    for machine in machines:
        machine.power_off()


@pytest.mark.release
def test_debian_machines_without_dns_wait_for_a_late_head(machines):
    """The head starts new interpreters, so they import what a user's would."""
    head, other = machines
    assert read_command("launch/multihost.sh", "HEAD=") == DOCUMENTED_MULTIHOST
    other.start(MULTIHOST)
    wait_until(lambda: "waiting up to 30 minutes for the head 10.0.0.1:29500" in other.output, [other])
    head.start(f"{MULTIHOST} --no-plots", is_cold=True)
    wait_for_success(machines)
    assert "8 nodes on 4 processes (shared memory and gloo, cpu)" in head.output
    assert "rank 0 is on zeta (10.0.0.1)" in head.output
    assert "warning" not in head.output + other.output
    assert_bits_of_one_process(head)


def name_the_head(machines):
    other, head = machines  # the head has the higher address
    head.rename("omega", known=[other])
    other.rename(other.name, known=[head])
    start_on_all(machines, MULTIHOST.replace("10.0.0.1", "omega"))
    wait_for_success(machines)
    assert_bits_of_one_process(head)


def add_second_interfaces(machines):
    for index, machine in enumerate(machines):
        machine.add_dead_end(f"192.168.{index}.5")
        machine.rename(machine.name, f"192.168.{index}.5")
    start_on_all(machines, DOCUMENTED_MULTIHOST)
    wait_for_success(machines)
    assert_bits_of_one_process(machines[0])


def restart_with_new_names(machines):
    head, other = machines
    head.rename("0a41c7", head.address)
    other.rename("f93be2", other.address)
    start_on_all(machines, MULTIHOST)
    kill_when(lambda: any(head.folder.glob("workflow/**/checkpoint/step_*.json")), machines)
    head.rename("e5d810", head.address)
    other.rename("17bb09", other.address)
    start_on_all(machines, MULTIHOST)
    wait_for_success(machines)
    assert [path.name for path in head.folder.glob("workflow/*/exp_*")] == ["exp_0001"]
    assert not any(other.folder.glob("workflow/**/run.json"))
    assert_bits_of_one_process(head)


def move_the_head(machines):
    first, second = machines
    command = MULTIHOST.replace("PROCESSES=2", "PROCESSES=1") + " --no-plots"
    start_on_all(machines, command)
    kill_when(lambda: any(first.folder.glob("workflow/**/checkpoint/step_*.json")), machines)
    command = command.replace(first.address, second.address)
    start_on_all(machines, command)
    kill_when(lambda: "rank 0 is on alpha (10.0.0.2)" in second.output, machines)
    shutil.copytree(*re.search(r"copy zeta:(\S+) to alpha:(\S+),", second.output).groups())
    start_on_all(machines, command)
    wait_for_success(machines)
    assert "-> workflow/quickstart/exp_0002" in second.output
    assert "warning" not in second.output
    assert_bits_of_one_process(second)


def submit_to_slurm(machines):
    head = machines[0]
    command = read_command("docs/clusters.md", "sbatch ")
    assert read_command("launch/slurm.sbatch", "sbatch ") == command
    head.start(f"SLURM_CONF={cluster.start_daemons(machines)} SBATCH_WAIT=1 {command} || ! cat slurm-*.out")
    wait_for_success([head])
    assert "8 nodes on 8 processes" in (head.folder / "slurm-1.out").read_text()
    assert_bits_of_one_process(head)


def start_one_job_per_node(machines):
    command = read_command("docs/own_loop.md", "NODES=6 HEAD=")
    for machine, ranks in zip(machines, ["store 0 1 2", "3 4 5"], strict=True):
        (machine.folder / "train.py").write_text(OWN_LOOP)
        machine.start(command.replace("store 0 1 2", ranks))
    wait_for_success(machines)
    assert [machine.output.count("weight 2.500") for machine in machines] == [3, 3]  # the mean of 0, ..., 5


def fail_under_plain_torchrun(machines):
    for rank, machine in enumerate(machines):
        torchrun = f"python -m torch.distributed.run --nnodes=2 --node_rank={rank} --master_addr=10.0.0.1"
        machine.start(f"{torchrun} -m gossipsim.runner --config {QUICKSTART}")
    for machine in machines:
        wait_until(lambda machine=machine: machine.status is not None, [machine])
        assert machine.status == 1
        assert re.search(r"loopback address 127\.0\.1\.1.*GLOO_SOCKET_IFNAME", machine.output), machine.output


OTHER_NETWORKS = [name_the_head, add_second_interfaces, restart_with_new_names, move_the_head]
OTHER_LAUNCHERS = [submit_to_slurm, start_one_job_per_node, fail_under_plain_torchrun]


@pytest.mark.slow(only=["fail_under_plain_torchrun", "start_one_job_per_node"])
@pytest.mark.parametrize("check", [*OTHER_NETWORKS, *OTHER_LAUNCHERS])
def test_other_networks_and_launchers(machines, check):
    check(machines)
