"""Loading, saving, evaluating and compiling at any place of a loop, against a plain loop with the same events."""

from __future__ import annotations

import copy
import io
import random
import warnings

import numpy as np
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

import gossipsim as gs
from tests import warm
from tests.integrations.own_loop.loops import batches, flatten, mlp, read_entries, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks


def read_row(model):
    return parameters_to_vector(model.parameters()).detach().float()


def write_row(model, row):
    for p, values in zip(model.parameters(), row.split([p.numel() for p in model.parameters()]), strict=True):
        p.data.copy_(values.view_as(p))


def average(row):
    dist.all_reduce(total := row.clone())
    return total / dist.get_world_size()


class ByHand:
    """The methods with all_reduce. On three nodes, gossip on a ring is the mean."""

    def __init__(self, name, model, optimizer):
        self.name, self.model, self.optimizer = name, model, optimizer
        self.restart()

    def restart(self):
        self.local_steps, self.anchor, self.momentum = 0, read_row(self.model), 0
        self.tracker = self.previous = 0

    def step(self):
        model, before = self.model, read_row(self.model)
        gradient = parameters_to_vector(p.grad for p in model.parameters()).float()
        if self.name == "GradientTracking":
            self.tracker, self.previous = self.tracker + gradient - self.previous, gradient
            self.tracker = average(self.tracker)
            for p, values in zip(
                model.parameters(), self.tracker.split([p.numel() for p in model.parameters()]), strict=True
            ):
                p.grad = values.view_as(p).to(p.dtype, copy=True)
        self.optimizer.step()
        self.local_steps += 1
        if self.name == "DPSGD":
            write_row(model, average(before) + read_row(model) - before)
        elif self.name != "DiLoCo":
            write_row(model, average(read_row(model)))
        elif self.local_steps % 3 == 0:
            change = average(self.anchor - read_row(model))
            self.momentum = 0.9 * self.momentum + change
            self.anchor = self.anchor - 0.7 * (change + 0.9 * self.momentum)
            write_row(model, self.anchor)


STRATEGIES = {
    "LocalThenGossip": gs.strategies.LocalThenGossip(),
    "DPSGD": gs.strategies.DPSGD(),
    "GradientTracking": gs.strategies.GradientTracking(),
    "DiLoCo": gs.strategies.DiLoCo(3),
}
EVENTS = ("load", "load in place", "swap on rank 0", "resume", "save", "mean", "compile", "load after a forward pass")


def make_weights(seed):
    stream = torch.Generator().manual_seed(seed)
    return {name: torch.randn(values.shape, generator=stream) / 2 for name, values in mlp().state_dict().items()}


class Script:
    """One loop, with `Decentralized` or by hand. `seen` has what its evaluations and files show."""

    def __init__(self, name, by_hand):
        self.name, self.by_hand, self.seen = name, by_hand, []
        self.build()

    def build(self):
        self.model = self.called = mlp()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        if self.by_hand:
            self.gossip = ByHand(self.name, self.model, self.optimizer)
        else:
            self.gossip = gs.Decentralized(self.model, self.optimizer, STRATEGIES[self.name])

    def step(self, x, y):
        self.optimizer.zero_grad()
        cross_entropy(self.called(x), y).backward()
        (self.gossip if self.by_hand else self.optimizer).step()

    def handle(self, event, seed, x):
        model = self.model
        if event.startswith("load"):
            self.load(event, make_weights(seed), x)
        elif event == "swap on rank 0" and dist.get_rank() == 0:
            own = copy.deepcopy(model.state_dict())
            model.load_state_dict(make_weights(seed))
            model.load_state_dict(own)
        elif event == "resume" and not self.by_hand:
            torch.save([self.gossip.state_dict(), model.state_dict()], file := io.BytesIO())
            self.gossip.close()
            self.build()
            state, weights = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
            self.model.load_state_dict(weights)
            self.gossip.load_state_dict(state)
        elif event == "save":
            saved = safetensors.torch.load(safetensors.torch.save(model.state_dict()))
            self.seen += [saved[name].flatten() for name in model.state_dict()]
        elif event == "mean" and self.by_hand:
            self.seen.append(average(read_row(model)))
        elif event == "mean":
            with self.gossip.mean_model():
                self.seen.append(read_row(model))
        elif event == "compile" and not self.by_hand:
            self.called = torch.compile(model, fullgraph=bool(seed % 2), backend="eager")

    def load(self, event, weights, x):
        if event == "load after a forward pass":
            self.model(x)
        if event == "load in place":  # as torch.distributed.checkpoint does
            for name, values in self.model.state_dict().items():
                values.copy_(weights[name])
        self.model.load_state_dict(weights)
        if self.by_hand:
            self.gossip.restart()

    def run(self, seed):
        choices = random.Random(seed)
        for step, (x, y) in enumerate(batches(dist.get_rank(), 9)):
            events = choices.sample(EVENTS, choices.choice([0, 0, 1, 2]))
            for event in sorted(events, key=lambda event: event == EVENTS[-1]):  # no state is saved within that round
                self.handle(event, seed + step, x)
            self.step(x, y)
        if self.by_hand:
            write_row(self.model, average(read_row(self.model)))
        else:
            self.gossip.close(mean=True)
        return torch.cat([*self.seen, read_row(self.model)])


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(110, 114), marks=pytest.mark.slow),  # one for each strategy
        *(pytest.param(range(first, first + 20), marks=pytest.mark.release) for first in range(0, 200, 20)),
    ],
    ids=str,
)
def test_events_at_random_places_equal_a_plain_loop(seeds):
    def script(_):
        for seed in seeds:
            torch.compiler.reset()
            name = list(STRATEGIES)[seed % len(STRATEGIES)]
            ours, expected = (Script(name, by_hand).run(seed) for by_hand in (False, True))
            torch.testing.assert_close(ours, expected, msg=f"seed {seed}")

    def run():
        torch.compile(torch.neg, backend="eager")(torch.ones(1))  # the ranks inherit its modules
        run_on_ranks(3, script)

    warm.elsewhere(run, seconds=600)  # after compiling, a backward pass would make later forks of this process fail


def wrap(strategy, model=None):
    model = mlp() if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, optimizer, gs.Decentralized(model, optimizer, strategy)


@pytest.mark.slow
def test_weights_of_one_rank_reach_all_or_are_reported():
    def script(rank):
        # Rank 0 saves and all ranks load, so the weights of rank 0 do not change.
        model, optimizer, gossip = wrap(gs.strategies.DiLoCo(3))
        take_steps(model, optimizer, batches(rank, 2))
        dist.broadcast_object_list(saved := [model.state_dict()])
        model.load_state_dict(saved[0])
        fresh, fresh_optimizer, fresh_gossip = wrap(gs.strategies.DiLoCo(3), copy.deepcopy(model))
        for pair in ((model, optimizer), (fresh, fresh_optimizer)):
            take_steps(*pair, batches(rank))
        assert flatten(model) == flatten(fresh)
        gossip.close()
        fresh_gossip.close()

        model, optimizer, gossip = wrap("LocalThenGossip")
        with warnings.catch_warnings(record=True) as caught, gossip:
            warnings.simplefilter("always")
            if rank == 0:
                model.load_state_dict(make_weights(1))
            take_steps(model, optimizer, batches(rank))
        assert [str(w.message)[:32] for w in caught] == ["rank 0 has new weights at step 0"] * (rank == 0)

        model, optimizer, gossip = wrap(gs.strategies.DiLoCo(3))
        if rank == 0:
            model.load_state_dict(make_weights(1))
        with pytest.raises(RuntimeError, match="rank 0 is gone" if rank else "load weights on every rank"), gossip:
            take_steps(model, optimizer, batches(rank))

    run_on_ranks(2, script)


def test_weights_that_are_assigned_before_the_first_step_count():
    def train(assigns_first):
        model = mlp()
        if assigns_first:
            nn.init.ones_(model[0].bias)
        _, optimizer, _ = wrap(gs.strategies.DiLoCo(3), model)
        model[0].bias.data.fill_(1)
        take_steps(model, optimizer, batches(0))
        return flatten(model)

    assert train(False) == train(True)


def test_parameters_that_a_load_replaces_are_refused():
    model, optimizer, _ = wrap("DPSGD")
    model.load_state_dict(make_weights(0), assign=True)
    with pytest.raises(ValueError, match="without assign=True"):
        take_steps(model, optimizer, batches(0))


class Cached(nn.Linear):
    def __init__(self, persistent):
        super().__init__(4, 3)
        self.register_buffer("table", torch.zeros(1), persistent=persistent)


@pytest.mark.slow
def test_what_the_ranks_must_share_is_checked():
    def script(rank):
        model, optimizer, gossip = wrap("LocalThenGossip", Cached(persistent=False))
        with gossip:
            model.table = torch.arange(2.0 + rank)
            with gossip.mean_model():
                assert model.table.tolist() == list(range(2 + rank))
                model.table = torch.arange(9.0)
            assert len(model.table) == 9

        model, optimizer, gossip = wrap("LocalThenGossip", Cached(persistent=True))
        model.table = torch.arange(2.0 + rank)
        with gossip, pytest.raises(ValueError, match="the buffer table has no mean"), gossip.mean_model():
            pass
        assert len(model.table) == 2 + rank

        model, optimizer, gossip = wrap("LocalThenGossip")
        with gossip, pytest.raises(RuntimeError, match="DistributedDataParallel would still average"):
            take_steps(DistributedDataParallel(model), optimizer, batches(rank))

        model, optimizer, gossip = wrap("LocalThenGossip")
        with pytest.raises(RuntimeError, match=r"call mean_model\(\) on every rank"), gossip:
            evaluate_on_rank_0(model, optimizer, gossip)

    def evaluate_on_rank_0(model, optimizer, gossip):
        if gossip.rank == 0:
            with gossip.mean_model():
                pass
        take_steps(model, optimizer, batches(0))

    run_on_ranks(2, script)


@pytest.mark.slow
def test_state_within_the_mean_is_that_of_the_node():
    def script(rank):
        model, optimizer, gossip = wrap(gs.strategies.LocalSGD(4), mlp(nn.BatchNorm1d(5)))
        with gossip:
            take_steps(model, optimizer, batches(rank))
            own = read_entries(gossip.state_dict())
            with gossip.mean_model(), gossip.mean_model():
                inside = read_entries(gossip.state_dict())
                assert not torch.equal(model[1].running_mean, own["buffers"]["1.running_mean"])
        torch.testing.assert_close([inside["row"], inside["buffers"]], [own["row"], own["buffers"]], rtol=0, atol=0)

    run_on_ranks(2, script)


@pytest.mark.slow
def test_mixed_types_are_averaged_in_float32_and_rounded_once():
    def train(by_hand):
        model = mlp()
        model[0].bfloat16().register_forward_hook(lambda _, __, output: output.float())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gossip = ByHand("LocalThenGossip", model, optimizer) if by_hand else gs.Decentralized(model, optimizer)
        for x, y in batches(dist.get_rank()):
            optimizer.zero_grad()
            cross_entropy(model(x.bfloat16()), y).backward()
            (gossip if by_hand else optimizer).step()
        if not by_hand:
            gossip.close()
        assert [p.dtype for p in model.parameters()] == [torch.bfloat16] * 2 + [torch.float32] * 2
        return flatten(model)

    run_on_ranks(3, lambda _: np.testing.assert_allclose(train(False), train(True), atol=1e-6))
