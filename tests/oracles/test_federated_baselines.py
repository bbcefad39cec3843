"""Methods with a server against a plain loop over state dicts, with BatchNorm and clients of unequal size."""

from __future__ import annotations

import copy
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs
from gossipsim.data.batches import Batches
from gossipsim.strategies import SCAFFOLD, DiLoCo, FedAvg, Scaffnew, StreamingDiLoCo
from gossipsim.utils.streams import draws

SIZES = (6, 13, 8, 19)
BATCH, ROUNDS, EPOCHS, LR = 4, 3, 2, 0.05
AS_IN_PAPERS: dict[str, Any] = {
    "participation": 0.5,
    "local_epochs": EPOCHS,
    "reset_optimizer": True,
    "client_weights": "samples",
}
MOMENTUM_SGD = partial(torch.optim.SGD, lr=LR, momentum=0.9)
ADAM = partial(torch.optim.Adam, lr=0.05, eps=1e-3)


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_problem(norm=nn.BatchNorm1d, sizes=SIZES):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), norm(4), nn.Tanh(), nn.Linear(4, 2))
    return model, [(torch.randn(size, 3) + client, torch.arange(size) % 2) for client, size in enumerate(sizes)]


def list_batches(client, rounds_done, *, min_size):
    """The batches of a client's epochs in a round. Only the order of the samples is gossipsim's."""
    size = SIZES[client]
    order = Batches([torch.arange(size)], size, seed=0, keys=[client])
    batches = []
    for permutation in [order.next(0) for _ in range(EPOCHS * (rounds_done + 1))][-EPOCHS:]:
        batches += permutation.split(BATCH)
        if len(batches[-1]) < min_size:
            batches[-2:] = [torch.cat(batches[-2:])]
    return batches


def run_plain_loop(model, data, optimizer=MOMENTUM_SGD, outer=None, *, scaffold=False):
    server = copy.deepcopy(model)
    outer = outer and outer(server.parameters())
    rounds_done = [0] * len(data)
    c_i = [{name: torch.zeros_like(p) for name, p in model.named_parameters()} for _ in data]
    for round_ in range(ROUNDS):
        clients = np.argsort(draws(0, "participation", round_).random(len(data)))[:2]
        c = {name: sum(size * own[name] for size, own in zip(SIZES, c_i, strict=True)) / sum(SIZES) for name in c_i[0]}
        states = {}
        for client in clients:
            local = copy.deepcopy(server)
            inner = optimizer(local.parameters())
            inputs, labels = data[client]
            batches = list_batches(client, rounds_done[client], min_size=2 if list(model.buffers()) else 1)
            mean_gradient = dict.fromkeys(c, 0)
            for batch in batches:
                inner.zero_grad()
                nn.functional.cross_entropy(local(inputs[batch]), labels[batch]).backward()
                for name, p in local.named_parameters() if scaffold else ():
                    mean_gradient[name] += p.grad / len(batches)
                    p.grad += c[name] - c_i[client][name]
                inner.step()
            c_i[client] = mean_gradient
            rounds_done[client] += 1
            states[client] = local.state_dict()
        total = sum(SIZES[client] for client in clients)
        mean = {name: sum(SIZES[k] * states[k][name] for k in clients) / total for name in server.state_dict()}
        if outer:
            for name, p in server.named_parameters():
                p.grad = p.detach() - mean.pop(name)
            outer.step()
        server.load_state_dict({k: v.round() if "tracked" in k else v for k, v in mean.items()}, strict=False)
    return server.state_dict()


def train(model, data, strategy, optimizer=MOMENTUM_SGD, **settings):
    settings = {"steps": ROUNDS, "batch_size": BATCH, "eval_every": None, "engine": "loop"} | settings
    return gs.train(model, gs.per_node(data), strategy=strategy, optimizer=optimizer, **settings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "plain", "rows"),
    [
        (FedAvg, {}, 1),
        (partial(DiLoCo, outer_optimizer=ADAM), {"outer": ADAM}, 1),
        (SCAFFOLD, {"scaffold": True}, 2),
    ],
    ids=["FedAvg", "FedAdam", "SCAFFOLD"],
)
def test_server_model_equals_a_plain_loop(strategy, plain, rows):
    model, data = make_problem()
    results = train(model, data, strategy(**AS_IN_PAPERS))
    torch.testing.assert_close(results.model().state_dict(), run_plain_loop(model, data, **plain))
    message = rows * sum(p.nbytes for p in model.parameters()) + sum(b.nbytes for b in model.buffers())
    assert results.runs[0].last["bytes_sent"] == ROUNDS * 2 * 2 * message


@pytest.mark.slow
def test_compiled_nodes_take_the_smaller_last_batches():
    model, data = make_problem(nn.Identity)
    results = train(model, data, FedAvg(**AS_IN_PAPERS), engine="fast")
    torch.testing.assert_close(results.model().state_dict(), run_plain_loop(model, data))


class Anchored(torch.optim.SGD):
    """Pulls towards the parameters that its constructor has seen, as FedProx does."""

    def __init__(self, params):
        super().__init__(params, lr=LR)
        for p in self.param_groups[0]["params"]:
            self.state[p]["anchor"] = p.detach().clone()

    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p.grad += p.detach() - self.state[p]["anchor"]
        super().step()


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [partial(torch.optim.Adagrad, lr=LR, initial_accumulator_value=0.1), Anchored])
def test_reset_restores_the_state_that_a_constructor_creates(optimizer):
    model, data = make_problem(nn.Identity)
    results = train(model, data, FedAvg(**AS_IN_PAPERS), optimizer)
    torch.testing.assert_close(results.model().state_dict(), run_plain_loop(model, data, optimizer))


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked", "fast"])
def test_momentum_has_no_effect_if_it_is_reset_after_every_step(engine):
    model, data = make_problem(nn.Identity)
    reset = train(model, data, FedAvg(reset_optimizer=True), engine=engine)
    plain = train(model, data, FedAvg(), partial(torch.optim.SGD, lr=LR))
    torch.testing.assert_close(reset.model().state_dict(), plain.model().state_dict())


@pytest.mark.slow
def test_local_epochs_follow_the_batches_of_loaders():
    model, data = make_problem(sizes=(6, 13))
    loaders = [DataLoader(TensorDataset(*shard), BATCH, drop_last=True) for shard in data]
    results = gs.train(model, gs.per_node(loaders), strategy=FedAvg(local_epochs=EPOCHS), epochs=ROUNDS, engine="loop")
    assert results.runs[0].last["gradient_evals"] == ROUNDS * EPOCHS * (1 + 3)


class Scaled(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.register_buffer("scale", torch.full((width,), 0.1))

    def forward(self, inputs):
        return inputs * self.scale


@pytest.mark.slow
def test_constant_buffers_are_not_sent():
    model, data = make_problem(Scaled)
    last = train(model, data, FedAvg()).runs[0].last
    assert last["bytes_sent"] == ROUNDS * 2 * len(data) * sum(p.nbytes for p in model.parameters())


@pytest.mark.parametrize(
    ("strategy", "models"), [(Scaffnew(1.0, over="server"), 2), (StreamingDiLoCo(1, 2, delay=0), 1)]
)
def test_buffers_are_sent_once_per_whole_model(strategy, models):
    model, data = make_problem()
    results = train(model, data, strategy, steps=2)
    message = models * sum(entry.nbytes for entry in model.state_dict().values())
    assert results.runs[0].last["bytes_sent"] == 2 * len(data) * message
