"""A torchrun job ends when it is finished or asked to stop, however slow a rank is and whenever the signal comes."""

import json
import os
import subprocess
import sys

import pytest
import torch.distributed as dist

from tests import warm

SCRIPT = """
import os, signal, sys, time
import torch
import gossipsim as gs
from gossipsim.experiments.execution import torchrun
from gossipsim.trainers.loop import TrainingLoop

moment, is_chosen = sys.argv[1], os.environ["RANK"] == sys.argv[2]
end_run, finish_step = torchrun.end_run, TrainingLoop._finish_step

def signal_at(now):
    if is_chosen and now == moment:
        for name in os.environ.get("SIGNALS", "SIGTERM").split():
            if name == "SIGHUP":
                window, terminal = os.openpty()
                os.dup2(terminal, 1)
                os.close(window)
            os.kill(os.getpid(), signal.Signals[name])
            time.sleep(0.3)
        print("the script prints")
    elif now == moment and "KILLS_OTHER" in os.environ:
        os.kill(os.getpid(), signal.SIGKILL)

def signal_and_end_run(*arguments):
    signal_at("between")
    end_run(*arguments)

def signal_and_finish_step(loop):
    step = loop.runner.nodes.step
    signal_at(str(step))
    time.sleep(float(os.environ.get("PAUSE", 0)) * (is_chosen and step < 10))
    finish_step(loop)

torchrun.end_run, TrainingLoop._finish_step = signal_and_end_run, signal_and_finish_step
torch.manual_seed(0)
x = torch.randn(64, 4)
gs.train(
    torch.nn.Linear(4, 2), (x, (x[:, 0] > 0).long()), nodes=2, steps=30, eval_every=None, engine="loop",
    seeds=range(int(os.environ.get("SEEDS", 2))), strategy=gs.strategies.LocalThenGossip(10),
)
print("returned")
"""


def run_job(folder, transport, moment, rank, **variables):
    """The statuses of the runs that two ranks have begun, and on how many of them the call has returned."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "WORLD_SIZE": "2"}
    job |= {"TORCHELASTIC_RUN_ID": "job", "TORCHELASTIC_USE_AGENT_STORE": "True", "GLOO_SOCKET_IFNAME": "lo"}
    job |= {"GOSSIPSIM_TRANSPORT": transport, **variables}
    command = [sys.executable, "-c", SCRIPT, moment, str(rank)]
    ranks = []
    for own in "01":
        place = {"RANK": own, "LOCAL_RANK": own if "LOCAL_WORLD_SIZE" in job else "0"}
        ranks.append(warm.Popen(command, cwd=folder, env=os.environ | job | place, stdout=subprocess.PIPE, text=True))
    try:
        output = "".join(process.communicate(timeout=120)[0] for process in ranks)
    finally:
        for process in ranks:
            process.kill()
            process.wait()
    statuses = [json.loads(path.read_text())["status"] for path in sorted(folder.rglob("run.json"))]
    return statuses, output.count("returned")


@pytest.mark.slow
def test_signal_in_the_first_round_saves_that_round(tmp_path):
    assert run_job(tmp_path, "shared", "3", rank=1, SIGNALS="SIGHUP") == (["interrupted"], 0)
    assert [int(path.stem.removeprefix("step_")) for path in tmp_path.rglob("step_*.pt")] == [10]


@pytest.mark.slow
def test_signal_after_the_last_poll_stops_the_job(tmp_path):
    assert run_job(tmp_path, "gloo", "30", 1, SEEDS="2") == (["complete"], 0)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "rank"), [("shared", 0), ("gloo", 1)])
def test_round_that_outlasts_the_time_to_stop_is_not_a_failure(transport, rank, tmp_path):
    outcome = run_job(tmp_path, transport, "1", rank, PAUSE="2", TORCH_ELASTIC_SHUTDOWN_TIMEOUT="1")
    assert outcome == (["interrupted"], 0)
    assert not list(tmp_path.rglob("step_*.pt"))


@pytest.mark.release
def test_rank_may_lag_by_more_than_the_timeout(tmp_path):
    assert run_job(tmp_path, "shared", "never", rank=1, PAUSE="1.2", SEEDS="1", GOSSIPSIM_TIMEOUT="8") == (
        ["complete"],
        2,
    )


@pytest.mark.slow
def test_second_interrupt_arrives_as_sigterm_and_ends_the_job_at_once(tmp_path):
    assert run_job(tmp_path, "gloo", "3", rank=0, SIGNALS="SIGINT SIGTERM") == (["interrupted"], 0)
    assert not list(tmp_path.rglob("step_*.pt"))


@pytest.mark.slow
def test_rank_that_is_killed_within_a_long_round_fails_the_run(tmp_path):
    survivor = 0
    variables = {"KILLS_OTHER": "", "LOCAL_WORLD_SIZE": "2", "PAUSE": "9", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "2"}
    assert run_job(tmp_path, "shared", "1", survivor, **variables) == (["failed"], 0)
    assert json.loads(next(tmp_path.rglob("run.json")).read_text())["error"]["rank"] == 1 - survivor
