"""Lists of optimizers, the wrappers of frameworks, and steps that go past `Decentralized`."""

from __future__ import annotations

import copy
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

import gossipsim as gs
from tests.integrations.own_loop.loops import batches, flatten, mlp, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks


def split_optimizers(model):
    matrices = torch.optim.Muon([p for p in model.parameters() if p.ndim == 2], lr=0.02)
    return [matrices, torch.optim.AdamW([p for p in model.parameters() if p.ndim == 1], lr=0.02)]


def train_with_each(model, optimizers, schedulers, data, scaler=None):
    """Each optimizer steps, clears its gradients and changes its rate before the next one steps."""
    scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)
    for k, (x, y) in enumerate(data):
        scaler.scale(cross_entropy(model(x), y)).backward()
        if scaler.is_enabled() and k in (2, 4):
            optimizers[k // 4].param_groups[0]["params"][0].grad[0] = np.inf
        for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
            scaler.step(optimizer)
            optimizer.zero_grad(set_to_none=False)
            scheduler.step()
        scaler.update()


def build_schedulers(optimizers):
    return [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8) for optimizer in optimizers]


@pytest.mark.parametrize("scales", [False, True])
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "DPSGD"])
def test_list_of_optimizers_equals_plain_pytorch(strategy, scales):
    def train(wraps):
        model = mlp()
        optimizers = split_optimizers(model)
        schedulers = build_schedulers(optimizers)
        gossip = gs.Decentralized(model, optimizers, strategy) if wraps else None
        train_with_each(model, optimizers, schedulers, batches(0), torch.amp.GradScaler("cpu", enabled=scales))
        assert gossip is None or gossip.step == 6
        return flatten(model)

    assert train(True) == train(False)


@pytest.mark.slow
def test_list_of_optimizers_equals_ddp_and_resumes():
    def script(rank):
        data = list(batches(rank))
        ddp = DistributedDataParallel(mlp())
        optimizers = split_optimizers(ddp)
        train_with_each(ddp, optimizers, build_schedulers(optimizers), data)

        state = None
        for part in (data[:3], data[3:]):
            model = mlp()
            optimizers = split_optimizers(model)
            schedulers = build_schedulers(optimizers)
            with gs.Decentralized(model, optimizers, "AllReduce") as gossip:
                if state is not None:
                    gossip.load_state_dict(state)
                train_with_each(model, optimizers, schedulers, part)
                state = gossip.state_dict()
        return flatten(model) == flatten(ddp)

    assert run_on_ranks(2, script) == [True, True]


def test_forward_pass_between_the_optimizers_needs_plain_steps():
    def train(strategy):
        model = mlp()
        optimizers = split_optimizers(model)
        if strategy:
            gs.Decentralized(model, optimizers, strategy)
        for batch in batches(0):
            for optimizer in optimizers:
                take_steps(model, optimizer, [batch])
        return flatten(model)

    assert train(gs.strategies.LocalSGD(2)) == train(None)
    with pytest.raises(RuntimeError, match=r"a forward pass before step\(\) of AdamW"):
        train("AllReduce")


def test_forgotten_optimizer_of_a_list_is_named():
    model = mlp()
    optimizers = split_optimizers(model)
    gs.Decentralized(model, optimizers)
    with pytest.raises(RuntimeError, match=r"a second step\(\) of Muon before step\(\) of AdamW"):
        take_steps(model, optimizers[0], batches(0))


def test_steps_past_the_wrapper_are_reported():
    model = mlp()
    with gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1), "DiLoCo"):
        other = copy.deepcopy(model)
        take_steps(other, torch.optim.Adam(other.parameters()), batches(0))
        with pytest.raises(RuntimeError, match="a step of Adam has changed the model past Decentralized"):
            take_steps(model, torch.optim.Adam(model.parameters()), batches(0))
    take_steps(model, torch.optim.Adam(model.parameters()), batches(0))

    gossip = gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for x, y in batches(0, 3):
        gradients = torch.autograd.grad(cross_entropy(model(x), y), list(model.parameters()))
        with torch.no_grad():
            torch._foreach_sub_(list(model.parameters()), gradients)
    with pytest.warns(gs.ExperimentWarning, match=r"changed 2 times without optimizer.step\(\)"):
        gossip.close()


def test_optimizer_that_calls_the_wrapped_one_is_no_bypass():
    class Outer(torch.optim.Optimizer):
        def step(self):
            inner.step()

    model = mlp()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with gs.Decentralized(model, inner, "DiLoCo") as gossip:
        take_steps(model, Outer(model.parameters(), {}), batches(0))
    assert gossip.step == 6


@pytest.mark.parametrize("nesterov", [False, True])
def test_direction_of_the_strategy_survives_the_optimizer_without_a_buffer(nesterov, monkeypatch):
    monkeypatch.setattr("gossipsim.integrations.own_loop.engine.MAX_BUFFER_BYTES", 0)

    class Watching:
        def init(self, nodes, mix):
            pass

        def round(self, nodes, mix):
            G = nodes.grad()
            before = G.clone()
            nodes.apply(G)
            assert torch.equal(G, before)

    def train(strategy):
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, nesterov=nesterov, foreach=True)
        with gs.Decentralized(model, optimizer, strategy):
            take_steps(model, optimizer, batches(0))
        return flatten(model)

    assert train(Watching()) == train("LocalThenGossip")


def test_training_moves_to_another_thread_between_rounds():
    def train(call):
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gs.Decentralized(model, optimizer, gs.strategies.DiLoCo(3))
        take_steps(model, optimizer, batches(0))
        call(take_steps, model, optimizer, batches(1, 4))
        return model, optimizer

    with ThreadPoolExecutor(1) as pool:
        model, optimizer = train(lambda *call: pool.submit(*call).result())
    assert flatten(model) == flatten(train(lambda function, *arguments: function(*arguments))[0])
    with pytest.raises(RuntimeError, match="Decentralized has begun round 3 in another thread"):
        take_steps(model, optimizer, batches(0))
