"""The ranks of torchrun take a GPU each, or share those that the machine has."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from gossipsim.experiments.execution.torchrun import join_ranks
from gossipsim.spec.config import ConfigError
from gossipsim.world.process_group import create_torch_group
from gossipsim.world.rank_devices import (
    choose_rank_device,
    find_missing_gpu,
    find_mixed_devices,
    measure_gpu_share,
    require_matching_devices,
)
from gossipsim.world.rendezvous import describe_local_route
from tests import warm
from tests.gpu import pretended
from tests.gpu.card import uses_card

SCRIPT = """
import contextlib, os, sys
import gossipsim as gs
import torch

rank = int(os.environ["LOCAL_RANK"])
machine = contextlib.nullcontext()
if sys.argv[1] != "real":
    from tests.gpu import pretended
    machine = pretended.gpus(int(sys.argv[1]))
torch.manual_seed(0)
x = torch.randn(48, 4)
arguments = torch.nn.Linear(4, 2), (x, (x[:, 0] > 0).long())
options = {"nodes": 3, "topology": "path", "steps": 3, "batch_size": None, "engine": "loop"}
options["strategy"] = gs.sweep("LocalThenGossip", "AllReduce")
on_cpu = gs.train(*arguments, **options).runs
with machine:
    on_gpu = gs.train(*arguments, device=sys.argv[2].format(2 - rank), **options).runs
for actual, expected in zip(on_gpu, on_cpu, strict=True):
    torch.testing.assert_close(actual.parameters(), expected.parameters())
print("rank 0 was on", on_gpu[0].timing[0]["device"])
"""


def run_job(folder, gpus, device):
    (folder / "job.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=3", "job.py"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    run = subprocess.run if gpus == "real" else warm.run  # this process may have used the card
    job = run([*command, gpus, device], cwd=folder, env=environment, capture_output=True, text=True, timeout=300)
    assert job.returncode == 0, job.stderr
    return job.stdout


@pytest.mark.gpu
@pytest.mark.slow
def test_ranks_on_one_gpu_equal_the_cpu(tmp_path, pytestconfig):
    output = run_job(tmp_path, "real" if uses_card(pytestconfig) else "1", "cuda:0")
    assert "rank 0 was on cuda:0" in output
    assert "3 processes (gloo, cuda, shared GPUs)" in output


@pytest.mark.slow
def test_each_rank_may_name_its_gpu(tmp_path):
    output = run_job(tmp_path, "3", "cuda:{}")
    assert "rank 0 was on cuda:2" in output
    assert "3 processes (NCCL, cuda)" in output
    assert "3 processes (shared memory, cpu)" in output


def test_ranks_take_the_gpus_in_turn_and_divide_their_memory(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setenv("LOCAL_RANK", "5")
    with pretended.gpus(2, memory=4000):
        assert choose_rank_device("auto") == "cuda:1"
        assert measure_gpu_share(torch.device("cuda:1")) == 1000
        assert find_missing_gpu("cuda:1") is None
        assert "--device cuda, the ranks share" in find_missing_gpu("cuda:2")


def test_mixed_devices_are_refused():
    require_matching_devices(["cuda:0", "cuda:0"], [None, None])
    with pytest.raises(ValueError, match="ranks 1, 2 would train on the CPU"):
        require_matching_devices(["cuda:0", "cpu", "cpu"], [None] * 3)
    with pytest.raises(ValueError, match="rank 1: no GPU"):
        require_matching_devices(["cuda:0", "cuda:0"], [None, "no GPU"])


@pytest.mark.slow
@pytest.mark.parametrize("devices", [("cpu", "cuda"), ("auto", "cpu"), ("cuda:0", "cuda:1"), ("cuda", "cuda:0")])
def test_cells_on_different_devices_are_refused(devices, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setenv("LOCAL_RANK", "1")
    monkeypatch.setattr("gossipsim.world.rendezvous.gather_from_job", lambda answer: [answer])
    plan = SimpleNamespace(runs=[SimpleNamespace(trainer={"params": {"device": device}}) for device in devices])
    with pretended.gpus(2):
        assert find_mixed_devices(["auto", "cuda", "cuda:1"]) is None
        with pytest.raises(ConfigError, match="one device for all cells"), join_ranks(plan):
            pass


@pytest.mark.parametrize(("transport", "route"), [("", "NCCL, cuda"), ("gloo", "gloo, cuda")])
def test_forcing_gloo_avoids_nccl(transport, route, monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", transport)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with pretended.gpus(1):
        group, uses_nccl = create_torch_group(dist.HashStore(), 0, 1, torch.device("cuda:0"), as_default=True)
        backends = dist.get_backend_config(group)
        dist.destroy_process_group(group)
    assert uses_nccl == ("nccl" in backends) == (transport != "gloo")
    assert describe_local_route(2, "cuda") == route
