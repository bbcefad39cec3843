"""`Decentralized(max_age=...)` on real ranks: sums, waits, budgets, checkpoints and failures."""

from __future__ import annotations

import io
import multiprocessing
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
import warnings
from functools import partial
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gossipsim as gs
from gossipsim.integrations.node import FrameworkNode
from gossipsim.integrations.own_loop.parameters import UserParameters
from gossipsim.integrations.own_loop.settings import Settings, build_setup
from gossipsim.optim.constraints import Box
from gossipsim.spec.config import ConfigError
from gossipsim.world.group_transport import GroupTransport
from tests import warm
from tests.integrations.own_loop.loops import batches, flatten, mlp, read_entries, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.world.ranks import free_port

S = gs.strategies
GRAPHS = [nx.cycle_graph(4), nx.path_graph(4), nx.star_graph(3), nx.complete_graph(4)]
STRATEGIES = [S.LocalThenGossip(), S.LocalThenGossip(3), S.DPSGD()]


class Point(nn.Module):
    """The parameters x of the loss |x - target|^2 / 2."""

    def __init__(self, dtype=torch.float64):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(3, dtype=dtype))

    def forward(self, target):
        return (self.x - target).square().sum() / 2


def _wrap(lr, dtype=torch.float64, **settings):
    model = Point(dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    return model, optimizer, gs.Decentralized(model, optimizer, **settings)


def _step(model, optimizer, target, seconds=0.0):
    optimizer.zero_grad()
    loss = model(target)
    time.sleep(seconds)
    loss.backward()
    optimizer.step()


def _gather(values):
    gathered = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, values.detach().clone())
    return torch.stack(gathered)


def _spread_out(model, optimizer, rank):
    """One step to the point `rank`, after which the rate is zero."""
    optimizer.param_groups[0]["lr"] = 1.0
    _step(model, optimizer, float(rank))
    optimizer.param_groups[0]["lr"] = 0.0


def _run_schedule(rank, seed):
    """Pure gossip with random delays and joins. Returns the largest error of the mean, and the final spread."""
    shared = random.Random(seed)
    own = random.Random(f"{seed} {rank}")
    strategy = shared.choice(STRATEGIES)
    model, optimizer, gossip = _wrap(
        0.0, strategy=strategy, topology=shared.choice(GRAPHS), max_age=shared.choice([1, 2, 5, 16])
    )
    _spread_out(model, optimizer, rank)
    errors = []
    pace = own.choice([0, 0, 0.0005, 0.002])
    for _ in range(shared.randint(1, 4)):
        for _ in range(own.choice([0, 1, 2, 10, 25])):
            _step(model, optimizer, 0.0, pace * own.choice([0, 1, 1, 5]))
        if own.random() < 0.3:
            gossip.wants_gradient()  # D-PSGD has then sent its row
        if own.random() < 0.5:
            with gossip.mean_model():
                errors.append((model.x - 1.5).abs().max().item())
        else:
            gossip.join()
        errors.append((_gather(model.x).mean(0) - 1.5).abs().max().item())
    for _ in range(own.choice([0, 3, 20])):
        _step(model, optimizer, 0.0, pace)
    gossip.close()
    rows = _gather(model.x)
    errors.append((rows.mean(0) - 1.5).abs().max().item())
    return max(errors), (rows - 1.5).abs().max().item()


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(194, 200), marks=pytest.mark.slow),
        *(pytest.param(range(first, first + 10), marks=pytest.mark.release) for first in range(0, 200, 10)),
    ],
    ids=str,
)
def test_schedules_of_delays_and_joins_preserve_the_sum(seeds: range) -> None:
    def script(rank):
        warnings.simplefilter("ignore")
        return [_run_schedule(rank, seed) for seed in seeds]

    errors, spreads = np.array(run_on_ranks(4, script)[0]).T
    assert errors.max() < 1e-13
    assert spreads.max() <= 1.5
    assert spreads.min() < 1.0  # swaps have taken place; in some schedules, a rank hardly takes a step


@pytest.mark.slow
def test_a_node_waits_only_for_a_swap_of_max_age() -> None:
    def script(rank):
        model, optimizer, gossip = _wrap(0.1, max_age=5)
        dist.barrier()
        start = time.monotonic()
        ends = []
        for step in range(7):
            _step(model, optimizer, 1.0, 0.6 * (rank == 0 and step == 0))
            ends.append(time.monotonic() - start)
            if step == 0:  # later, the peer may have sent its last letter, which ends the listener
                listeners = [thread for thread in threading.enumerate() if thread.name == "gossipsim-mail"]
        gossip.join()
        for listener in listeners:
            listener.join(30)
        are_alive = [listener.is_alive() for listener in listeners]
        gossip.close()
        return [end > 0.45 for end in ends], are_alive

    _, (has_waited, are_alive) = run_on_ranks(2, script)
    assert has_waited == [False] * 5 + [True] * 2  # the swap of round 0 is due in round 5
    assert are_alive == [False]  # one listener, which `join` ends


@pytest.mark.slow
def test_shared_budget_gives_fast_ranks_more_steps_and_counts_their_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    begin = GroupTransport.begin

    def count_rows(self, sends, receives):
        sizes.extend(tensor.nbytes for _, tensor in sends if tensor.dtype == torch.uint8)
        return begin(self, sends, receives)

    def script(rank):
        model, optimizer, gossip = _wrap(0.1, max_age=8, steps=20)
        monkeypatch.setattr(GroupTransport, "begin", count_rows)
        steps = 0
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            while gossip.wants_gradient():
                _step(model, optimizer, float(rank), 0.04 if rank == 0 else 0.002)
                steps += 1
            sent = sum(sizes), gossip.bytes_sent
            rows = _gather(model.x)  # all ranks have left the loop
            with gossip.mean_model():
                torch.testing.assert_close(model.x, rows.mean(0), rtol=1e-15, atol=0)
            gossip.close()
        assert steps == gossip.step
        return steps, *sent, [str(warning.message) for warning in caught]

    steps, own_bytes, reported, messages = zip(*run_on_ranks(3, script), strict=True)
    assert sum(steps) == 60
    assert 2 * steps[0] < min(steps[1:])
    assert set(reported) == {sum(own_bytes)}
    assert [len(own) for own in messages] == [1, 0, 0]
    assert f"rank 0 only {steps[0]}, so the data of fast ranks count more" in messages[0][0]


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs the kernel's count of written bytes")
def test_bytes_sent_are_those_that_the_kernel_counts() -> None:
    def count_written():
        return int(re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text())[1])

    def script(rank):
        warnings.simplefilter("ignore")
        model = nn.Linear(250, 100)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gs.Decentralized(model, optimizer, "GradientTracking", max_age=4, steps=20) as gossip:
            before = count_written()
            while gossip.wants_gradient():
                model(torch.ones(250)).mean().backward()
                time.sleep(0.01 * (rank == 0))
                optimizer.step()
            return count_written() - before, gossip.bytes_sent

    written, reported = zip(*run_on_ranks(3, script), strict=True)
    assert 1 <= sum(written) / reported[0] < 1.02  # headers


@pytest.mark.release
def test_tracking_reaches_the_optimum_despite_a_straggler_and_a_resume() -> None:
    """Plain gossip would end near the mean of the targets weighted by the ranks' steps."""
    strategy = S.GradientTracking("semi", momentum=0.5)
    fast_steps = multiprocessing.get_context("fork").Semaphore(0)

    def straggle():
        """Waits for five further steps of the others. They take none at the end, so the wait has a limit."""
        while fast_steps.acquire(block=False):
            pass
        all(fast_steps.acquire(timeout=0.5) for _ in range(5))

    def script(rank):
        warnings.simplefilter("ignore")
        file = io.BytesIO()
        sent = 0
        for steps in (25, 330):
            model, optimizer, gossip = _wrap(0.03, strategy=strategy, max_age=3, steps=steps)
            if file.tell():
                state = torch.load(io.BytesIO(file.getvalue()))
                gossip.load_state_dict(state)
                assert torch.equal(model.x, read_entries(state)["row"])
                assert gossip.bytes_sent == sent
            while gossip.wants_gradient():
                if rank == 0:
                    straggle()
                _step(model, optimizer, float(rank))
                if rank != 0:
                    fast_steps.release()
            torch.save(gossip.state_dict(), file)
            sent = gossip.bytes_sent
            gossip.close(mean=True)
            assert _gather(torch.tensor(gossip.step)).sum() == 3 * steps
        return model.x[0].item()

    mean = run_on_ranks(3, script)[0]
    assert mean == pytest.approx(1.0, abs=2e-3)


@pytest.mark.slow
def test_state_within_a_round_keeps_the_sum_of_tracked_gradients() -> None:
    """Gradient tracking relies on sum Y = sum G_old. The pause changes Y after the round's record was made."""

    def script(rank):
        warnings.simplefilter("ignore")
        model, optimizer, gossip = _wrap(0.1, strategy=S.GradientTracking("diging"), max_age=4)
        for step in range(5):
            gossip.wants_gradient()  # the forward pass is then a second request, so rounds are recorded
            _step(model, optimizer, float(rank), 0.003 * ((rank + step) % 3))
        gossip.wants_gradient()
        within = read_entries(gossip.state_dict())
        gossip.load_state_dict(within)
        assert torch.equal(read_entries(gossip.state_dict())["row"], within["row"])
        _step(model, optimizer, float(rank))
        between = read_entries(gossip.state_dict())
        with pytest.raises(ConfigError, match="load the states of one call"):
            gossip.load_state_dict(within if rank else between)
        gossip.close()
        rows = between["rounds"]["start"]["node"]["state"]
        return within["rounds"]["resumes"], _gather(rows["Y"] - rows["G_old"]).sum(0).abs().max().item()

    for resumes, error in run_on_ranks(3, script):
        assert resumes == 1
        assert error < 1e-14


@pytest.mark.slow
def test_ordinary_models_optimizers_and_loaded_weights() -> None:
    def script(rank):
        warnings.simplefilter("ignore")
        group = dist.new_group([0, 1, 2])
        for make_optimizer in (torch.optim.AdamW, gs.optim.Muon, lambda p, lr: torch.optim.SGD(p, lr, momentum=0.9)):
            model = mlp(nn.BatchNorm1d(5))
            model[-1].double().register_forward_pre_hook(lambda _, inputs: inputs[0].double())  # rows of mixed types
            with gs.Decentralized(
                model, optimizer := make_optimizer(model.parameters(), lr=0.01), max_age=3, group=group
            ) as gossip:
                take_steps(model, optimizer, batches(rank, 4 + 3 * rank))
                with gossip.mean_model():
                    mean = model[0].weight.detach().clone()
                torch.testing.assert_close(_gather(model[0].weight).mean(0), mean)
                take_steps(model, optimizer, batches(rank, 5))
                model.load_state_dict(mlp(nn.BatchNorm1d(5)).state_dict())
                gossip.join()
                assert flatten(model) == flatten(mlp(nn.BatchNorm1d(5)))
                take_steps(model, optimizer, batches(rank, 2 + rank))
        model, optimizer, gossip = _wrap(0.0, torch.bfloat16, max_age=2)
        _spread_out(model, optimizer, rank)
        for _ in range(40):
            _step(model, optimizer, 0.0, 0.001)
        gossip.close()
        with pytest.raises(ConfigError, match="max_age: the ranks of a node with DDP"):
            gs.Decentralized(DistributedDataParallel(model), optimizer, max_age=2, group=dist.new_subgroups(1)[0])
        return model.x[0].item()

    assert run_on_ranks(3, script) == pytest.approx([1.0] * 3, abs=0.03)


FAILING_JOB = """
import os, sys, time, torch, gossipsim as gs
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
gossip = gs.Decentralized(model, optimizer, max_age=4, steps=int(sys.argv[2]))
try:
    while gossip.wants_gradient():
        model(torch.ones(2)).sum().backward()
        if gossip.rank == 2 and gossip.step == 1:
            time.sleep(0.3)
            os.kill(os.getpid(), int(sys.argv[1]))
        optimizer.step()
        time.sleep(0.005 if gossip.step < 3 else 0)
except gs.world.PeerLost as error:
    gossip.close()
    print(error)
"""


@pytest.mark.slow(only=["9-4"])
@pytest.mark.parametrize(
    ("signal_number", "steps"),
    [(signal.SIGKILL, 10**6), (signal.SIGKILL, 4), (signal.SIGSTOP, 4)],
)
def test_dead_rank_raises_peer_lost_on_all_others(signal_number: int, steps: int) -> None:
    """With few steps, the others are already waiting at the end of the budget. Rank 0 is not a neighbor."""
    job = {"WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GOSSIPSIM_TIMEOUT": "3"}
    command = [sys.executable, "-c", FAILING_JOB, str(int(signal_number)), str(steps)]
    ranks = [
        warm.Popen(command, env=os.environ | job | {"RANK": str(rank)}, stdout=subprocess.PIPE, text=True)
        for rank in range(4)
    ]
    try:
        messages = [ranks[rank].communicate(timeout=15)[0] for rank in (0, 1, 3)]
    finally:
        for process in ranks:
            process.kill()
            process.wait()
    assert all("is gone or stuck" in message for message in messages), messages
    assert any(message.startswith("rank 2") for message in messages), messages
    assert [ranks[rank].returncode for rank in (0, 1, 3)] == [0, 0, 0]


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        *(({"strategy": name}, "does not claim tolerates_delays") for name in ("ExactDiffusion", "DeFW", "ADPSGD")),
        ({"topology": gs.network.OnePeerExponential}, "the graph must not change"),
        (
            {"topology": nx.cycle_graph(4, nx.DiGraph), "mixing": (np.eye(4) + np.roll(np.eye(4), 1, 0)) / 2},
            "symmetric",
        ),
        ({"topology": nx.complete_graph(4), "mixing": (1 - np.eye(4)) / 3}, "a positive weight"),
        ({"compression": gs.compression.TopK(0.5)}, "not been tested with compression"),
        ({"personal": ["0.*"]}, "not been tested with personal"),
        ({"on_failure": "continue"}, "not been tested with on_failure"),
        ({"optimizer": partial(gs.optim.FrankWolfe, constraint=Box(-9.0, 9.0))}, "not a convex combination"),
        *(({"max_age": value}, "expected a number of rounds") for value in (-1, 1.5, True, None)),
    ],
)
def test_untested_settings_are_refused(settings, reason: str) -> None:
    model = mlp()
    settings = dict(settings)
    optimizer = settings.pop("optimizer", torch.optim.SGD)(model.parameters(), lr=0.1)
    defaults = Settings("LocalThenGossip", "ring", None, None, None, 0, "raise", None, None, max_age=4)
    with pytest.raises(ConfigError, match=f"max_age: .*{reason}"):
        build_setup(UserParameters(model), [optimizer], defaults._replace(**settings), 4)


def test_frameworks_refuse_both_settings() -> None:
    with pytest.raises(ConfigError, match=r"(?s)max_age: the framework.*trace: a replay"):
        FrameworkNode({"max_age": 4, "trace": "folder"})


@pytest.mark.slow
def test_own_strategy_opts_in_but_cannot_use_exchanges_that_wait() -> None:
    class Mine:
        claims = gs.strategies.Claims(tolerates_delays=True)

        def __init__(self, exchange):
            self.exchange = exchange

        def init(self, nodes, mix):
            pass

        def round(self, nodes, mix):
            nodes.descend()
            nodes.X[:] = self.exchange(nodes.X, mix)

    def script(rank):
        model, optimizer, gossip = _wrap(0.0, strategy=Mine(lambda X, mix: mix(X)), max_age=1)
        _spread_out(model, optimizer, rank)
        gossip.close()
        for exchange in (lambda X, mix: mix(2 * X), lambda X, mix: mix.average(X), lambda X, mix: mix.gather(X)):
            other, optimizer, gossip = _wrap(0.1, strategy=Mine(exchange), max_age=1)
            with pytest.raises(ValueError, match="max_age: the strategy may only call"), gossip:
                _step(other, optimizer, 0.0)
        return model.x.tolist()

    assert run_on_ranks(2, script) == [[0.5] * 3] * 2
