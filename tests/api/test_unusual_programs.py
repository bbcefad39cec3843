"""Correct programs that a trial could refuse, and refusals whose remedy works."""

import copy
import re
import warnings
from functools import partial
from itertools import pairwise
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, default_collate

import gossipsim as gs
from gossipsim.optim import constraints
from gossipsim.optim.constraints.oracle_checks import minimizes, seems_outside

X = torch.randn(12, 2, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(12) % 3
SHORT = {"nodes": 1, "steps": 2, "engine": "loop", "on_error": "raise"}
ROADS = list(nx.grid_2d_graph(3, 3).to_directed().edges)
FREE = np.random.default_rng(0).uniform(1, 2, len(ROADS))


def test_gpt_trains_after_inference_mode():
    model = gs.models.GPT((7,), 16, width=12, layers=1, heads=2)  # a size that no other test has cached
    tokens = torch.arange(7)[None]
    with torch.inference_mode():
        model(tokens)
    model(tokens).sum().backward()
    assert all(p.grad is not None for p in model.parameters())


class Forces(nn.Sequential):
    def forward(self, x):
        x.requires_grad_()
        return torch.autograd.grad(super().forward(x).sum(), x, create_graph=self.training)[0]


def test_model_that_differentiates_its_input_equals_a_plain_loop():
    model = Forces(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1, bias=False))
    plain = copy.deepcopy(model)
    sgd = partial(torch.optim.SGD, lr=0.1)
    optimizer = sgd(plain.parameters())
    for _ in range(2):
        optimizer.zero_grad()
        functional.mse_loss(plain(X.clone()), -X).backward()
        optimizer.step()
    results = gs.train(model, (X, -X), test=(X, -X), optimizer=sgd, batch_size=None, **SHORT)
    expected = plain(X.clone())
    torch.testing.assert_close(results.model()(X.clone()), expected)
    assert results.runs[0].last["test_loss"] == pytest.approx(functional.mse_loss(expected, -X).item())
    assert not X.requires_grad


def test_model_that_differentiates_its_input_is_not_traced(recwarn, capsys):
    model = Forces(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1, bias=False))
    gs.train(model, (X, -X), loss=nn.MSELoss(), nodes=2, steps=2, batch_size=2, processes=1)
    messages = [*capsys.readouterr(), *(str(warning.message) for warning in recwarn)]
    assert "forward hook" not in "".join(messages)


def route(costs):
    graph = nx.DiGraph((u, v, {"weight": float(cost)}) for (u, v), cost in zip(ROADS, costs, strict=True))
    path = set(pairwise(nx.single_source_dijkstra_path(graph, (0, 0))[2, 2]))
    return np.array([3.0 * (road in path) for road in ROADS])


def assign_traffic(oracle, **settings):
    with warnings.catch_warnings(record=True, action="always") as caught:
        results = gs.minimize(
            lambda x: FREE @ x + x @ x / 2, route(FREE), grad=lambda x: FREE + x, constraint=oracle, steps=3, **settings
        )
    return results.runs[0].parameters()[0], " ".join(str(warning.message) for warning in caught)


@pytest.mark.slow
def test_shortest_paths_get_no_negative_costs():
    def watched_route(costs):
        if costs.min() < 0:
            Path("negative").touch()  # trials run in forks
        return route(costs)

    flow = route(FREE)
    for _ in range(3):
        flow += 0.2 * (route(FREE + flow) - flow)
    result, messages = assign_traffic(watched_route, step_size=0.2)
    np.testing.assert_allclose(result, flow)
    assert not Path("negative").exists()
    assert "outside" not in messages
    assert "argmin" not in messages


@pytest.mark.parametrize("oracle", [lambda g: route(g.max() - g), torch.sign, lambda g: g / g.norm()])
def test_wrong_sign_is_noticed_with_positive_costs(oracle):
    torch.manual_seed(0)
    assert not minimizes(constraints.OracleSet(oracle), torch.tensor(FREE), positive_costs=True)


@pytest.mark.parametrize(("start", "is_outside"), [(route(FREE), False), (0 * FREE, True), (3 - route(FREE), True)])
def test_start_is_judged_with_positive_costs(start, is_outside):
    start = torch.tensor(start)
    if is_outside:
        start[:2] = 0  # nothing leaves the origin
    flows = constraints.OracleSet(lambda g: route(g.clamp(min=0)))
    assert seems_outside(flows, start, positive_costs=True) == is_outside


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chosen", "sizes", "start", "sums"),
    [
        (1, 1, 1.0, ["6", "1"]),
        (2, 1, 0.5, ["3", "2"]),
        (2, 1, 1 / 3, []),
        (0, 1, 0.5, []),  # a box
        (1, np.arange(1, 7), np.arange(1, 7) / 6, []),
    ],
)
def test_start_above_a_simplex_gets_a_conditional_warning(chosen, sizes, start, sums):
    def choose_items(costs):
        if not chosen:
            return 1.0 * (costs < 0)
        if costs.min() < 0:
            raise ValueError("negative costs")  # the call would be refused, or lose its warning
        return 1.0 * sizes * ((costs * sizes).argsort().argsort() < chosen)

    settings = {"grad": lambda x: FREE[:6] + x, "constraint": choose_items, "steps": 1, "step_size": 0.01}
    with warnings.catch_warnings(record=True, action="always") as caught:
        gs.minimize(lambda x: FREE[:6] @ x + x @ x / 2, start * np.ones(6), **settings)
    messages = " ".join(str(warning.message) for warning in caught)
    assert re.findall(r"sums to (\d+)", messages) == sums
    assert ("outside" in messages) == ("if all feasible points have that sum" in messages) == bool(sums)


def test_refused_radius_shows_a_rule_that_works():
    layers = [nn.Embedding(3, 4), nn.LSTM(4, 4, 2), nn.TransformerEncoderLayer(4, 2, 4), nn.Linear(4, 2)]
    model = nn.Sequential(*layers)
    build = partial(gs.optim.StochasticFrankWolfe.for_model, model, lr=0.1)
    with pytest.raises(ValueError, match="constraint=ByName") as refusal:
        build(constraints.KSparsePolytope("auto*10", k=0.02))
    rule = eval(str(refusal.value).partition("constraint=")[2], dict(vars(constraints)))
    sets = dict(build(rule).constraints())
    assert isinstance(sets[model[0].weight], constraints.Unconstrained)
    assert isinstance(sets[model[3].weight], constraints.KSparsePolytope)


@pytest.mark.parametrize("text_format", [None, "edges"])
def test_wide_edge_table_is_read_with_the_advised_headings(text_format):
    rest = ",capacity,length,toll\n1,2,259.2,6,0\n2,3,234.5,4,0\n"
    Path("roads.csv").write_text("init_node,term_node" + rest)
    with pytest.raises(ValueError, match="the headings source and target") as refusal:
        gs.network.edge_list("roads.csv", format=text_format)
    assert '"edges"' not in str(refusal.value)
    Path("roads.csv").write_text("source,target" + rest)
    assert sorted(gs.network.edge_list("roads.csv", format=text_format).edges) == [(0, 1), (1, 2)]


def mix_batch(samples):
    inputs, classes = default_collate(samples)
    return [values.lerp(values.roll(1, 0), 0.3) for values in (inputs, functional.one_hot(classes, 3).float())]


@pytest.mark.slow
def test_mixup_in_a_loader_trains_with_both_remedies():
    data = TensorDataset(X, CLASSES)
    mixed = DataLoader(data, 4, collate_fn=mix_batch)
    train = partial(gs.train, nn.Linear(2, 3), test=DataLoader(data, 4), **SHORT)
    with pytest.raises(gs.ConfigError, match=r"loss=nn.CrossEntropyLoss\(\).*augment=gs.data.Mixup\(\)"):
        train(mixed)
    results = train(mixed, loss=nn.CrossEntropyLoss())
    loss = functional.cross_entropy(results.model()(X), CLASSES)
    assert results.runs[0].last["test_loss"] == pytest.approx(loss.item())
    results = train(DataLoader(data, 4), augment=gs.data.Mixup())
    accuracy = (results.model()(X).argmax(1) == CLASSES).double().mean()
    assert results.runs[0].last["test_accuracy"] == pytest.approx(accuracy.item())
