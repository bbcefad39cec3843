"""Scripts with `Decentralized` on several ranks, against DDP and against averages computed by hand."""

from __future__ import annotations

import copy
import sys
import time
import warnings

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gossipsim as gs
from gossipsim.world import PeerLost
from tests import warm
from tests.integrations.own_loop import loops
from tests.integrations.own_loop.loops import batches, flatten, mlp, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks


def _wrap(model=None, **arguments):
    model = mlp() if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, optimizer, gs.Decentralized(model, optimizer, **arguments)


def _gossip_by_hand(data, W):
    """Local SGD steps and X <- W X in float64. A node whose batch is None keeps its parameters."""
    models = [mlp() for _ in data]
    for step in range(max(map(len, data))):
        for model, own in zip(models, data, strict=True):
            if step < len(own) and own[step] is not None:
                take_steps(model, torch.optim.SGD(model.parameters(), lr=0.1), [own[step]])
        for model, row in zip(models, W @ np.array([flatten(model) for model in models]), strict=True):
            nn.utils.vector_to_parameters(torch.tensor(row, dtype=torch.float32), model.parameters())
    return np.array([flatten(model) for model in models])


PATH = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3


@pytest.mark.slow
def test_ordinary_loops_equal_averaging_after_each_step() -> None:
    """The reference averages the parameters with torch's all-reduce. For two nodes that has the same bits."""

    def average_after_steps(model, optimizer):
        def average(*_):
            for p in (p for p in model.parameters() if p.requires_grad):
                dist.all_reduce(total := p.detach().contiguous() / 2)
                p.detach().copy_(total)

        optimizer.register_step_post_hook(average)

    def script(rank):
        wrappers, different = [], []
        for loop in loops.LOOPS:
            ours = loop(lambda model, optimizer: wrappers.append(gs.Decentralized(model, optimizer)), rank)
            wrappers.pop().close(mean=False)
            different += [loop.__name__] * (flatten(ours) != flatten(loop(average_after_steps, rank)))
        return different

    assert run_on_ranks(2, script) == [[], []]


def test_all_reduce_equals_ddp_with_unequal_loaders() -> None:
    def script(rank):
        ddp = DistributedDataParallel(mlp())
        with ddp.join():
            take_steps(ddp, torch.optim.SGD(ddp.parameters(), lr=0.1), batches(rank, 3 + 2 * rank))
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            model, optimizer, gossip = _wrap(strategy=gs.strategies.AllReduce())
            take_steps(model, optimizer, batches(rank, 3 + 2 * rank))
            gossip.close()
        np.testing.assert_allclose(flatten(model), flatten(ddp), atol=1e-6)
        return [str(warning.message).partition(",")[0] for warning in caught]

    assert run_on_ranks(3, script) == [["rank 0 calls close() at step 3"], ["rank 1 calls close() at step 5"], []]


@pytest.mark.slow
def test_overflow_and_short_loader_only_miss_their_own_steps() -> None:
    """Rank 1 overflows in its second step, while all ranks meet in a barrier after each of the first three."""

    def script(rank):
        (model, optimizer, gossip), scaler = _wrap(topology="path"), torch.amp.GradScaler("cpu")
        for k, (x, y) in enumerate(batches(rank, (3, 6, 5)[rank])):
            optimizer.zero_grad()
            scaler.scale(nn.functional.cross_entropy(model(x), y) * (np.inf if (rank, k) == (1, 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            if k < 3:
                dist.barrier()
        with gossip.mean_model():
            mean = flatten(model)
        gossip.close(mean=False)
        return flatten(model), mean, gossip.step, gossip.bytes_sent

    data = [list(batches(rank, count)) for rank, count in enumerate((3, 6, 5))]
    data[1][1] = None
    rows, means, steps, sent = zip(*run_on_ranks(3, script), strict=True)
    expected = _gossip_by_hand(data, PATH)
    np.testing.assert_allclose(rows, expected, atol=1e-6)
    np.testing.assert_allclose(means, [expected.mean(0)] * 3, atol=1e-6)
    assert (steps, sent) == ((6,) * 3, (6 * 4 * 43 * 4,) * 3)


@pytest.mark.slow
def test_evaluations_do_not_change_the_training() -> None:
    """Also while messages are in flight. The averaged model has the mean of the BatchNorm statistics."""
    strategy = gs.strategies.StreamingDiLoCo(4, fragments=2, delay=2)

    def train(rank, evaluates):
        model, optimizer, gossip = _wrap(mlp(nn.BatchNorm1d(5)), strategy=strategy)
        for x, y in batches(rank, 7):
            take_steps(model.train(), optimizer, [(x, y)])
            if evaluates:
                dist.all_reduce(total := torch.tensor(flatten(model)))
                with gossip.mean_model():
                    np.testing.assert_allclose(flatten(model), total / 3, atol=1e-6)
            if evaluates and rank == 0:
                model.eval()(x)
                gossip.state_dict()
        if evaluates and rank == 0:  # the others serve it while they close
            with gossip.mean_model():
                np.testing.assert_allclose(flatten(model), total / 3, atol=1e-6)
        gossip.close()
        return flatten(model)

    assert run_on_ranks(3, lambda rank: train(rank, True) == train(rank, False)) == [True] * 3


@pytest.mark.slow
def test_nodes_that_miss_steps_work_in_a_plain_loop() -> None:
    def script(rank):
        steps = []
        for strategy in (gs.strategies.ADPSGD(), gs.strategies.FedAvg(2, 0.5), gs.strategies.Teleportation(2)):
            model, optimizer, gossip = _wrap(strategy=strategy)
            take_steps(model, optimizer, batches(rank))
            gossip.join()
            gossip.load_state_dict(gossip.state_dict())
            take_steps(model, optimizer, batches(rank))
            gossip.close()
            steps.append(gossip.step)
        return steps

    steps = run_on_ranks(4, script)
    assert steps == [steps[0]] * 4
    assert min(steps[0]) >= 12


@pytest.mark.slow
def test_all_ranks_start_from_rank_0_and_subgroups_train_apart() -> None:
    def script(rank):
        groups = [dist.new_group([0, 2]), dist.new_group([1, 3])]
        model = mlp(nn.BatchNorm1d(5))
        model[0].bias.requires_grad_(False)
        for value in model.state_dict().values():
            value.fill_(rank)
        _, _, gossip = _wrap(model, group=groups[rank % 2])
        gossip.close()
        return gossip.rank, gossip.nodes, sorted(set(flatten(model)))

    assert run_on_ranks(4, script) == [[0, 2, [0]], [0, 2, [1]], [1, 2, [0]], [1, 2, [1]]]


@pytest.mark.slow
def test_personal_parameters_never_leave_their_rank() -> None:
    def script(rank):
        model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.BatchNorm1d(1))

        def fill(value):
            for tensor in model.state_dict().values():
                tensor.fill_(value)

        def read():
            return [tensor.item() for tensor in model.state_dict().values()]

        fill(2 + 2 * rank)
        _, _, gossip = _wrap(model, personal=["1.weight", "1.bias"])
        seen = [read()]
        fill(2 + 2 * rank)
        with gossip.mean_model():
            seen.append(read())
        gossip.close(mean=True)
        return [*seen, read()]

    for rank, seen in enumerate(run_on_ranks(2, script)):
        assert seen == [[shared] + [2 + 2 * rank] * 5 for shared in (2, 3, 3)]


@pytest.mark.slow
def test_all_ranks_name_a_difference() -> None:
    cases = {
        "model: rank 0 has 2.weight (3, 5) torch.float32, but rank 2 has 1.weight (5,)": {
            "model": mlp(nn.LayerNorm(5))
        },
        "strategy: rank 0 has LocalThenGossip, but rank 2 has LocalThenGossip(local_steps=2)": {
            "strategy": gs.strategies.LocalThenGossip(2)
        },
        "topology: rank 0 has ring, but rank 2 has Graph": {"topology": nx.path_graph(3)},
        "compression: rank 0 has None, but rank 2 has Sign": {"compression": gs.compression.Sign()},
        "seed: rank 0 has 0, but rank 2 has 1": {"seed": 1},
        "steps: rank 0 has None, but rank 2 has 5": {"steps": 5},
        "steps: expected a positive integer": {"steps": -1},
    }

    def script(rank):
        for message, arguments in cases.items():
            with pytest.raises(gs.ConfigError) as error:
                _wrap(**(arguments if rank == 2 else {}))
            assert message in str(error.value)
        model, optimizer, gossip = _wrap(strategy=gs.strategies.DiLoCo(5))
        states = []
        for batch in batches(0, 11):
            take_steps(model, optimizer, [batch])
            states.append(copy.deepcopy(gossip.state_dict()))
        with pytest.raises(gs.ConfigError, match=r"at step 1, and rank 2 more than a round later.*call join\(\)"):
            gossip.load_state_dict(states[5 * rank])

    run_on_ranks(3, script)


@pytest.mark.slow
def test_checks_and_warnings_are_those_of_a_run() -> None:
    def script(rank):
        with pytest.raises(gs.ConfigError, match=r"topology: .* is not a tree"):
            _wrap(strategy=gs.strategies.RelaySGD())
        model = mlp()
        optimizer = gs.optim.FrankWolfe(model[0].parameters(), gs.optim.constraints.L2(5.0))
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            gs.Decentralized(model, optimizer, gs.strategies.LocalThenGossip(4), steps=6).close()
        return [str(warning.message)[:38] for warning in caught]

    assert run_on_ranks(3, script)[:2] == [
        [
            "optimizer: it does not train 2.weight,",
            "strategy: FrankWolfe with gossipsim.st",
        ],
        [],
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "waits_in"), [("hangs", "close"), ("raises", "step")])
def test_nothing_waits_beyond_the_timeout(fault: str, waits_in: str, monkeypatch) -> None:
    def fail():
        time.sleep(5 * (fault == "hangs"))
        raise KeyError("batch")

    def script(rank):
        monkeypatch.setenv("GOSSIPSIM_TIMEOUT", "3")
        model, optimizer, gossip = _wrap()
        started = time.monotonic()
        with pytest.raises(KeyError if rank else PeerLost, match="batch" if rank else "rank 1 is gone"), gossip:
            take_steps(model, optimizer, fail() if rank else batches(0, waits_in == "step"))
        return time.monotonic() - started

    assert run_on_ranks(2, script)[0] < (4.5 if fault == "hangs" else 2.5)


@pytest.mark.slow
@pytest.mark.parametrize("waits_in", ["step", "close"])
def test_evaluation_on_one_rank_may_outlast_the_timeout(waits_in: str, monkeypatch) -> None:
    def script(rank):
        monkeypatch.setenv("GOSSIPSIM_TIMEOUT", "3")
        model, optimizer, gossip = _wrap()
        with gossip:
            with torch.no_grad():
                for inputs, _ in batches(rank, 8 * rank):
                    time.sleep(0.5)
                    model(inputs)
            take_steps(model, optimizer, batches(rank, waits_in == "step"))
        return gossip.step

    assert run_on_ranks(2, script) == [int(waits_in == "step")] * 2


SCRIPT = """
import torch
import gossipsim as gs

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
gossip = gs.Decentralized(model, optimizer, gs.strategies.GradientTracking(), name="mean")
for _ in range(40):
    optimizer.zero_grad()
    ((model(torch.ones(1)) - torch.distributed.get_rank()).square().sum() / 2).backward()
    optimizer.step()
    gossip.log(weight=model.weight)
gossip.close()
"""


@pytest.mark.slow
def test_script_under_torchrun_needs_no_process_group(tmp_path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=3", "train.py"]
    warm.run(command, cwd=tmp_path, check=True, timeout=120)
    (run,) = gs.load(tmp_path / "workflow" / "mean").runs
    assert (run.status, run.history[-1]["weight"]) == ("complete", pytest.approx(1, abs=1e-5))
