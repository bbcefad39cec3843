"""`on_failure="continue"` on processes that are killed, frozen and restarted. Rank r minimizes |x - TARGETS[r]|^2."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs
from gossipsim.integrations.own_loop.elastic_team import PlaceTaken
from gossipsim.spec.config import ConfigError
from gossipsim.world.group_transport import GroupTransport
from tests import warm
from tests.subjects import STRATEGIES
from tests.world.ranks import free_port

ROOT = Path(__file__).parents[3]
TARGETS = np.array([[11.0, 8.0], [9.0, 13.0], [14.0, 10.0], [6.0, 7.0]])
TIMEOUT = 6.0
STEPS = 90
"""Gradient tracking comes within 1e-5 of the optimum in 55 steps."""

TRACKING = gs.strategies.GradientTracking()
KILL, STOP = signal.SIGKILL, signal.SIGSTOP


def wait_until(condition: Callable[[], Any], seconds: float = 25) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "it hangs"
        time.sleep(0.01)


class Job:
    """Forked ranks with the environment of one job. Each writes its result, warnings and stderr to a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port, self.processes = folder, free_port(), {}
        self._started: list[Any] = []

    def start(self, script: Callable[[int], Any], ranks=range(4), size: int = 4) -> None:
        for rank in ranks:
            self._fork(rank, lambda rank=rank: self._run_rank(script, rank, size))

    def start_store(self) -> None:
        def serve() -> None:
            _store = dist.TCPStore("127.0.0.1", self.port, is_master=True)
            self.mark("store")
            signal.pause()

        self._fork("store", serve)
        wait_until(lambda: self.has("store"))

    def mark(self, event: str, value: Any = "") -> None:
        (draft := self.folder / f"draft {os.getpid()}").write_text(str(value))
        draft.replace(self.folder / event)

    def has(self, event: str) -> bool:
        return (self.folder / event).exists()

    def send(self, name: int | str, number: int) -> None:
        os.kill(self.processes[name].pid, number)

    def finish(self, *ranks: int, code: int = 0) -> list[dict[str, Any]]:
        wait_until(lambda: not any(self.processes[rank].is_alive() for rank in ranks))
        errors = [(self.folder / f"{rank}.err").read_text() for rank in ranks]
        assert [self.processes[rank].exitcode for rank in ranks] == [code] * len(ranks), "\n".join(errors)
        outputs = [json.loads((self.folder / f"{rank}.json").read_text()) for rank in ranks]
        return [output | {"stderr": text} for output, text in zip(outputs, errors, strict=True)]

    def kill_all(self) -> None:
        for process in self._started:
            process.kill()
            process.join()

    def _fork(self, name: int | str, work: Callable[[], None]) -> None:
        self.processes[name] = process = multiprocessing.get_context("fork").Process(target=work)
        self._started.append(process)
        process.start()

    def _run_rank(self, script: Callable[[int], Any], rank: int, size: int) -> None:
        settings = {"RANK": rank, "WORLD_SIZE": size, "MASTER_PORT": self.port, "GOSSIPSIM_TIMEOUT": TIMEOUT}
        os.environ.update({name: str(value) for name, value in settings.items()}, MASTER_ADDR="127.0.0.1")
        os.dup2(os.open(self.folder / f"{rank}.err", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
        torch.set_num_threads(1)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                output = script(rank)
            except Exception as error:
                os.write(2, traceback.format_exc().encode())
                output = {"error": str(error)}
        output["warnings"] = "\n".join(str(warning.message) for warning in caught)
        (self.folder / f"{rank}.json").write_text(json.dumps(output))
        os._exit("error" in output)


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    Node(0).gossip.close()  # so that the forks need not import anything
    yield (job := Job(tmp_path))
    job.kill_all()


class Quadratic(nn.Module):
    def __init__(self, target: Any) -> None:
        super().__init__()
        self.x, self.target = nn.Parameter(torch.tensor([10.0, 10.0], dtype=torch.float64)), torch.tensor(target)

    def forward(self) -> torch.Tensor:
        return (self.x - self.target).square().sum() / 2


class Node:
    """One rank's model, with its optimizer and wrapper."""

    def __init__(
        self,
        rank: int,
        strategy: Any = TRACKING,
        on_failure: str = "continue",
        steps: int | None = None,
        lr: float = 0.2,
    ) -> None:
        self.model, self.steps = Quadratic(TARGETS[rank]), steps
        self.x, self.optimizer = self.model.x, torch.optim.SGD(self.model.parameters(), lr=lr)
        self.gossip = gs.Decentralized(self.model, self.optimizer, strategy, on_failure=on_failure, steps=steps)

    def take_steps(self, count: int) -> None:
        for _ in range(count):
            self.optimizer.step(lambda: (self.optimizer.zero_grad(), self.model().backward()))

    def train_until(self, step: float) -> None:
        while self.gossip.step < step and self.gossip.wants_gradient():
            self.take_steps(1)

    def read_mean(self) -> list[float]:
        with self.gossip.mean_model():
            return self.x.tolist()

    def finish(self) -> dict[str, Any]:
        self.train_until(self.steps or 0)
        output = {"mean": self.read_mean(), "x": self.x.tolist(), "step": self.gossip.step}
        self.gossip.close()
        return output


def signal_self(number: int) -> None:
    os.kill(os.getpid(), number)


def fail_in_message(number: int, count: int) -> None:
    """Signals this process in its `count`-th exchange from now, after it has served only one of its peers."""
    post, remaining = GroupTransport._post_messages, [count]

    def post_or_fail(self, sends, receives, tag):
        remaining[0] -= 1
        if remaining[0] == 0:
            post(self, sends[:1], receives[:1], tag).wait()
            time.sleep(0.1)
            signal_self(number)
        return post(self, sends, receives, tag)

    GroupTransport._post_messages = post_or_fail


def assert_optimum(outputs: list[dict[str, Any]], ranks: list[int]) -> None:
    for output in outputs:
        np.testing.assert_allclose([output["x"], output["mean"]], [TARGETS[ranks].mean(axis=0)] * 2, atol=1e-4)


@pytest.mark.release
def test_tracking_reaches_the_optimum_of_the_survivors(job: Job) -> None:
    def script(rank):
        node = Node(rank)
        if rank == 2:
            fail_in_message(KILL, 20)
        node.take_steps(10)
        node.train_until(STEPS)
        return node.finish()

    job.start(script)
    assert_optimum(outputs := job.finish(0, 1, 3), [0, 1, 3])
    assert all("rank 2 is gone" in output["warnings"] and not output["stderr"] for output in outputs)


@pytest.mark.slow
def test_without_a_failure_the_bits_are_those_of_raise(job: Job) -> None:
    def script(rank):
        dist.init_process_group("gloo")
        output = {}
        for on_failure in ("raise", "continue"):
            node = Node(rank, on_failure=on_failure)
            node.take_steps(5)
            mean = node.read_mean()
            node.take_steps(5 + rank)
            output[on_failure] = [mean, node.finish(), node.gossip.bytes_sent]
        return output

    job.start(script, range(3), size=3)
    assert all(output["raise"] == output["continue"] for output in job.finish(0, 1, 2))


REFUSALS = {
    "MoTEF": "requires reliable links",
    "RelaySGD": "requires reliable links",
    "Teleportation": "requires reliable links",
    "GT-SARAH": "needs gradients on whole shards",
}
SURVIVORS = ["AllReduce", "DeFW", "DiLoCo", "SCAFFOLD", "Scaffnew", "exact diffusion", "push-sum"]
"""They keep different kinds of state. The other tests use gradient tracking and plain gossip."""


@pytest.mark.parametrize("name", REFUSALS)
def test_unsuitable_strategy_refuses(name: str) -> None:
    with pytest.raises(ConfigError, match=REFUSALS[name]):
        Node(0, STRATEGIES[name])


@pytest.mark.slow(only=["push-sum", "DiLoCo"])
@pytest.mark.parametrize("name", SURVIVORS)
def test_strategy_survives_a_kill(job: Job, name: str) -> None:
    """The optimum moves by 1.4, and is far from 0, so a state that starts again from 0 would show as a jump."""

    def script(rank):
        node, path = Node(rank, STRATEGIES[name], steps=90, lr=0.1), []
        node.train_until(20)
        if rank == 2:
            fail_in_message(KILL, 2)
        while node.gossip.wants_gradient():
            path.append(node.x.tolist())
            node.take_steps(1)
        return node.finish() | {"path": path}

    job.start(script)
    outputs = job.finish(0, 1, 3)
    for output in outputs:
        assert "rank 2 is gone" in output["warnings"]
        assert np.min(output["path"]) > 5
        np.testing.assert_allclose(output["mean"], TARGETS[[0, 1, 3]].mean(axis=0), atol=1)
    if name == "AllReduce":
        assert outputs[0]["x"] == outputs[1]["x"] == outputs[2]["x"]


@pytest.mark.slow(only=["9-mean-1", "19-step-1"])
@pytest.mark.parametrize(
    ("number", "place", "count"),
    [(STOP, "step", 1), (KILL, "mean", 1), (KILL, "end", 3), (STOP, "close", 2)],
)
def test_survivors_finish_after_a_failure_anywhere(job: Job, number: int, place: str, count: int) -> None:
    """Rank 0 fails, so the store is separate. The survivors' averaged models belong to the same steps."""

    def script(rank):
        node, steps = Node(rank, steps=STEPS), []
        actions = {
            "step": lambda: node.train_until(20),
            "mean": node.read_mean,
            "rest": lambda: node.train_until(STEPS),
            "end": node.read_mean,
            "close": node.gossip.close,
        }
        for name, act in actions.items():
            if (rank, name) == (0, place):
                fail_in_message(number, count)
            act()
            steps.append(node.gossip.step)
        return {"x": node.x.tolist(), "steps": steps}

    job.start_store()
    job.start(script)
    optimum = TARGETS[int(place in ("step", "mean")) :].mean(axis=0)
    for output in job.finish(1, 2, 3):
        assert (output["steps"], output["stderr"]) == ([20, 20, STEPS, STEPS, STEPS], "")
        np.testing.assert_allclose(output["x"], optimum, atol=1e-4)


@pytest.mark.slow(only=["9-connect_gloo"])
@pytest.mark.parametrize(("number", "place"), [(KILL, "connect_gloo"), (STOP, "GroupTransport")])
def test_second_failure_during_a_regroup(job: Job, number: int, place: str) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        if rank == 1:
            setattr(
                sys.modules["gossipsim.integrations.own_loop.elastic_team"], place, lambda *_, **__: signal_self(number)
            )
        if rank == 3:
            fail_in_message(KILL, 10)
        return node.finish()

    job.start(script)
    assert_optimum(job.finish(0, 2), [0, 2])


@pytest.mark.slow
def test_rank_that_dies_while_the_members_are_chosen(job: Job) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        node.gossip.join()
        if rank == 1:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(1)
        if rank == 3:
            signal_self(KILL)
        return node.finish()

    job.start(script)
    assert_optimum(outputs := job.finish(0, 2), [0, 2])
    assert not any(output["stderr"] for output in outputs)


@pytest.mark.slow
def test_last_rank_trains_alone(job: Job) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        if rank:
            fail_in_message(KILL, 10 * rank)
        return node.finish()

    job.start(script)
    assert_optimum(job.finish(0), [0])


def _train_until_rank_returns(job: Job, node: Node) -> dict[str, Any]:
    """Trains until rank 2 has been absent and is back, and then to the end."""
    while not job.has("back"):
        node.take_steps(1)
        if len(node.gossip._member.team.members) == 3:
            job.mark("noticed")
        time.sleep(0.01)
    node.train_until(int((job.folder / "back").read_text()) + STEPS)
    return node.finish()


@pytest.mark.slow(only=["init_process_group-True"])
@pytest.mark.parametrize(("start", "is_noticed"), [("separate store", False), ("init_process_group", True)])
def test_restarted_rank_joins_with_its_neighbors_parameters(job: Job, start: str, is_noticed: bool) -> None:
    def script(rank):
        if start == "init_process_group":
            dist.init_process_group("gloo")
        node = Node(rank, "gossipsim.strategies.AllReduce")
        node.take_steps(50)
        if rank == 2:
            signal_self(KILL)
        return _train_until_rank_returns(job, node)

    def restarted(rank):
        node = Node(rank, "gossipsim.strategies.AllReduce")
        first = {"first": node.x.tolist(), "first step": node.gossip.step}
        job.mark("back", node.gossip.step)
        return _train_until_rank_returns(job, node) | first

    if start == "separate store":
        job.start_store()
    job.start(script)
    wait_until(lambda: job.has("noticed") if is_noticed else not job.processes[2].is_alive())
    job.start(restarted, [2])
    assert_optimum(outputs := job.finish(0, 1, 2, 3), [0, 1, 2, 3])
    assert outputs[2]["first step"] >= 49
    assert outputs[2]["first"][1] < 9.6, "a new model has 10"
    assert all(output["x"] == outputs[0]["x"] and not output["stderr"] for output in outputs)


@pytest.mark.slow
def test_joiner_has_exactly_a_neighbors_row_while_the_others_wait(job: Job) -> None:
    def script(rank):
        node = Node(rank, "gossipsim.strategies.LocalThenGossip", steps=10)
        node.train_until(10)
        node.gossip.join()
        if rank == 2:
            signal_self(KILL)
        if rank == 0:  # the others cannot regroup without it
            wait_until(lambda: node.gossip._member.team._store.check(["1/here/2"]))
        return node.finish()

    job.start(script)
    wait_until(lambda: not job.processes[2].is_alive())
    job.start(lambda rank: Node(rank, gs.strategies.LocalThenGossip(), steps=10).finish(), [2])
    rows = [output["x"] for output in job.finish(0, 1, 2, 3)]
    assert rows[2] in (rows[1], rows[3])
    assert rows[2] != rows[0]


@pytest.mark.slow(only=["frozen"])
@pytest.mark.parametrize("fault", ["frozen", "hung"])
def test_rank_that_wakes_up_joins_again(job: Job, fault: str) -> None:
    def script(rank):
        node = Node(rank)
        node.take_steps(10)
        if rank == 2:
            signal_self(STOP) if fault == "frozen" else wait_until(lambda: job.has("noticed"))
            node.take_steps(2)
            job.mark("back", node.gossip.step)
        return _train_until_rank_returns(job, node)

    job.start(script)
    wait_until(lambda: job.has("noticed"))
    job.send(2, signal.SIGCONT)
    assert_optimum(outputs := job.finish(0, 1, 2, 3), [0, 1, 2, 3])
    assert "rank 2 is gone" in outputs[0]["warnings"]
    assert "rank 2 has joined" in outputs[0]["warnings"]


@pytest.mark.slow(only=["2"])
@pytest.mark.parametrize("size", [2, 3])
def test_second_job_on_the_port_is_refused_and_leaves_the_first_alone(job: Job, size: int) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        node.take_steps(5)
        job.mark("training")
        wait_until(lambda: job.has("refused"))
        return node.finish()

    def try_twice(rank):
        with pytest.raises(PlaceTaken):
            Node(rank)
        return Node(rank).finish()

    job.start(script, range(2), size=2)
    wait_until(lambda: job.has("training"))
    second = Job(job.folder / "second")
    second.folder.mkdir()
    second.port = job.port
    try:
        second.start(try_twice, range(size), size=size)
        assert all(f"port {job.port}" in output["error"] for output in second.finish(*range(size), code=1))
    finally:
        second.kill_all()
    job.mark("refused")
    assert_optimum(outputs := job.finish(0, 1), [0, 1])
    assert not any("rank" in output["warnings"] or output["stderr"] for output in outputs)


@pytest.mark.release
def test_frozen_rank_is_restarted_and_its_old_process_ends_on_waking(job: Job) -> None:
    def script(rank):
        node = Node(rank)
        node.take_steps(10)
        if rank == 2:
            signal_self(STOP)
            with pytest.raises(PlaceTaken, match="another process has joined as rank 2"):
                node.take_steps(5)
            job.mark("ended")
            signal_self(KILL)
        return _train_until_rank_returns(job, node)

    def restarted(rank):
        node = Node(rank)
        os.kill(frozen, signal.SIGCONT)
        wait_until(lambda: job.has("ended"))
        job.mark("back", node.gossip.step)
        return _train_until_rank_returns(job, node)

    job.start(script)
    frozen = job.processes[2].pid
    wait_until(lambda: job.has("noticed"))
    job.start(restarted, [2])
    assert_optimum(job.finish(0, 1, 2, 3), [0, 1, 2, 3])


@pytest.mark.slow
def test_slow_rank_is_not_dropped(job: Job) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        node.take_steps(5)
        time.sleep(TIMEOUT / 2 * (rank == 1))
        return node.finish()

    job.start(script)
    assert_optimum(outputs := job.finish(0, 1, 2, 3), [0, 1, 2, 3])
    assert not any("training continues" in output["warnings"] for output in outputs)


@pytest.mark.release
def test_file_store_and_a_restart_after_the_end(job: Job) -> None:
    def script(rank):
        dist.init_process_group("gloo", init_method=f"file://{job.folder}/keys", rank=rank, world_size=4)
        node = Node(rank, steps=STEPS)
        if rank == 0:
            fail_in_message(KILL, 10)
        return node.finish()

    job.start(script)
    assert_optimum(job.finish(1, 2, 3), [1, 2, 3])
    job.start_store()
    job.start(lambda rank: Node(rank, steps=3).finish())
    job.finish(0, 1, 2, 3)
    job.start(lambda rank: Node(rank, steps=3).finish(), [2])
    assert "the other ranks have finished" in job.finish(2, code=1)[0]["error"]


@pytest.mark.slow(only=["9-later"])
@pytest.mark.parametrize(("number", "next_failure"), [(STOP, None), (KILL, "later"), (STOP, "at once")])
def test_training_continues_without_the_store_until_a_rank_fails(job: Job, number: int, next_failure: Any) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        node.gossip.join()
        if rank == 3:
            job.send("store", number)
        node.train_until(1 if next_failure == "at once" else 50)
        if rank == 3 and next_failure:
            job.mark("failed")
            signal_self(KILL)
        return node.finish()

    job.start_store()
    job.start(script)
    if next_failure is None:
        assert_optimum(job.finish(0, 1, 2, 3), [0, 1, 2, 3])
    else:
        assert all("store does not answer" in output["error"] for output in job.finish(0, 1, 2, code=1))
        assert time.time() - (job.folder / "failed").stat().st_mtime < TIMEOUT


@pytest.mark.release
def test_store_that_wakes_up_serves_the_next_failure(job: Job) -> None:
    def script(rank):
        node = Node(rank, steps=STEPS)
        node.gossip.join()
        if rank == 3:
            job.send("store", STOP)
        time.sleep(TIMEOUT + 1)
        if rank == 3:
            job.send("store", signal.SIGCONT)
            time.sleep(1)
            signal_self(KILL)
        return node.finish()

    job.start_store()
    job.start(script)
    assert_optimum(outputs := job.finish(0, 1, 2), [0, 1, 2])
    assert not any(output["stderr"] for output in outputs)


@pytest.mark.slow
def test_rank_that_dies_while_states_are_loaded(job: Job) -> None:
    def script(rank):
        node = Node(rank, steps=10 + STEPS)
        node.train_until(10)
        state = node.gossip.state_dict()
        node.train_until(20)
        node.gossip.join()
        if rank == 3:
            fail_in_message(KILL, 2)
        node.gossip.load_state_dict(state)
        return {"loaded": node.gossip.step} | node.finish()

    job.start(script)
    assert_optimum(outputs := job.finish(0, 1, 2), [0, 1, 2])
    assert [output["loaded"] for output in outputs] == [10] * 3


_SCRIPT = """
import os, pathlib, sys, time, torch, gossipsim as gs
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
died, back = pathlib.Path("died"), pathlib.Path("back")
with gs.Decentralized(model, optimizer, on_failure="continue") as gossip:
    if gossip.step:
        back.touch()
    while not back.exists():
        if gossip.rank == 0 and gossip.step == 5:
            os.kill(os.getpid(), 9)
        model(torch.zeros(1)).sum().backward()
        optimizer.step()
        time.sleep(0.05)
print(sys.argv[1], gossip.rank)
"""


@pytest.mark.release
def test_launch_script_restarts_a_node(tmp_path: Path) -> None:
    """Two calls stand for two machines."""
    (tmp_path / "train.py").write_text(_SCRIPT)
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment = os.environ | {"NODES": "2", "PORT": str(port := free_port()), "PATH": path, "RESTART_DELAY": "0"}
    command, launchers = [ROOT / "launch/one_job_per_node.sh", "train.py", "done by"], []
    with ExitStack() as cleanup:
        for ranks in ("store 0", "1"):
            options = {"cwd": tmp_path, "env": environment | {"RANKS": ranks}, "text": True}
            launchers.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options))
            cleanup.callback(launchers[-1].terminate)
        (first, errors), (second, warned) = (launcher.communicate(timeout=400) for launcher in launchers)
    assert [launcher.returncode for launcher in launchers] == [0, 0], errors + warned
    assert (first, second) == ("done by 0\n", "done by 1\n")
    assert "rank 0 has died; restarting it" in errors
    assert "rank 0 has joined" in warned
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", port)), "the store has ended"


_SMALL_BENCHMARK = """
import torch, dead_nodes
dead_nodes.RANKS, dead_nodes.STEPS = 2, 10
images = torch.ones(8, 784), torch.zeros(8, dtype=torch.int64)
assert dead_nodes.run_trial(images, images, []) == [100, 100]
"""


@pytest.mark.slow
def test_undisturbed_job_of_the_benchmark_learns() -> None:
    warm.run([sys.executable, "-c", _SMALL_BENCHMARK], cwd=ROOT / "benchmarks", timeout=400, check=True)


@pytest.mark.release
@pytest.mark.usefixtures("data_root")
def test_one_trial_of_the_benchmark() -> None:
    command = [sys.executable, ROOT / "benchmarks/dead_nodes.py", "--trials", "1"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=800, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
