"""An optimizer, a schedule and a graph get the same safeguards in every form in which they can be passed."""

import re
import warnings
from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L1

INPUTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()
RADIUS = 0.5


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build_model():
    model = nn.Linear(4, 2, bias=False)
    nn.init.eye_(model.weight)  # outside the ball
    return model


def train(model, data=(INPUTS, LABELS), **options):
    """The run, and the text of its warnings."""
    settings = {"nodes": 4, "steps": 2, "batch_size": None, "engine": "loop", "eval_every": None, "processes": 1}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        (run,) = gs.train(model, data, **settings | options).runs
    return run, " ".join(str(warning.message) for warning in caught)


def build_frank_wolfe(parameters):
    return StochasticFrankWolfe(parameters, L1(RADIUS))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["object", "function"])
def test_frank_wolfe_starts_in_its_set_in_every_form(form):
    expected, _ = train(build_model(), optimizer=partial(StochasticFrankWolfe, constraint=L1(RADIUS)))
    model = build_model()
    optimizer = build_frank_wolfe(model.parameters()) if form == "object" else build_frank_wolfe
    run, _ = train(model, optimizer=optimizer, name=form)
    assert np.abs(run.parameters()).sum(1).max() <= RADIUS + 1e-6
    np.testing.assert_array_equal(run.parameters(), expected.parameters())


class Ball:
    def __init__(self, factor):
        self.factor = factor

    def lmo(self, g):
        return self.factor * g / g.norm().clamp_min(1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "is_wrong"), [(-9, False), (9, True)])
def test_own_oracle_is_tried(factor, is_wrong):
    _, told = train(
        build_model(), optimizer=partial(StochasticFrankWolfe, constraint=Ball(factor), lr=0.001, rescale=None)
    )
    assert ("check its sign" in told) == is_wrong


class MeasuredBall(Ball):
    def violation(self, x):
        return max(0.0, float(x.norm()) + self.factor)

    def project(self, x):
        raise NotImplementedError


@pytest.mark.slow
@pytest.mark.parametrize(("radius", "is_outside"), [(9, False), (0.1, True)])
def test_violation_judges_the_end_if_the_projection_is_not_implemented(radius, is_outside):
    model = build_model()
    optimizer = StochasticFrankWolfe(model.parameters(), MeasuredBall(-radius), lr=0.001, rescale=None)
    run, told = train(model, optimizer=optimizer)
    assert np.linalg.norm(run.parameters()[0]) == pytest.approx(2**0.5, abs=0.03)
    assert ("ends outside" in told) == is_outside


def find_vertex_inexactly(g):
    """For the L2 ball of radius 2. It falls short for small g."""
    return -2 * g / (g.norm() + 1e-3)


@pytest.mark.slow
def test_inexact_oracle_does_not_make_a_run_infeasible():
    optimizer = partial(gs.optim.FrankWolfe, constraint=find_vertex_inexactly)
    run, told = train(build_model(), optimizer=optimizer, nodes=1, steps=1)
    assert 1.9 < np.linalg.norm(run.parameters()) <= 2
    assert "outside" not in told


class AveragingSGD(torch.optim.SGD):
    def step(self):
        dist.all_reduce(self.param_groups[0]["params"][0].grad)
        super().step()


def test_optimizer_that_communicates_is_refused():
    with pytest.raises(ValueError, match="communicat"):
        train(build_model(), optimizer=AveragingSGD, lr=0.1, on_error="raise")


@pytest.mark.slow
def test_muon_of_torch_gets_the_warning_about_skewed_data():
    skewed = {"partition": gs.data.Shards(1), "strategy": "LocalThenGossip"}
    _, told = train(build_model(), optimizer=torch.optim.Muon, lr=0.02, **skewed)
    assert "converges to the wrong point" in told


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "params", "expected"),
    [
        ("LocalAndGossip", {}, "DeFW"),
        ("LocalThenGossip", {"local_steps": 2}, "KGT"),
        ("FedAvg", {"local_steps": 2}, "SCAFFOLD"),
    ],
)
def test_recommended_strategy_runs_with_the_same_settings(strategy, params, expected):
    options = {"optimizer": partial(StochasticFrankWolfe, constraint=L1(9.0)), "partition": gs.data.Shards(1)}
    _, told = train(build_model(), strategy={"class": strategy, "params": params}, **options)
    assert re.findall(r"use gossipsim\.strategies\.(\w+)", told) == [expected]
    run, told = train(build_model(), strategy={"class": expected, "params": params}, **options)
    assert run.last["step"] == 2
    assert "wrong point" not in told


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "expected"), [("LocalThenGossip", "PushSum"), ("GradientTracking", "PushDIGing")])
def test_directed_graph_leads_to_push_sum(strategy, expected):
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)])
    with pytest.raises(gs.ConfigError) as refusal:
        train(build_model(), topology=graph, strategy=strategy)
    path, weights = re.search(r"use (\S+) with the weights ([\w.]+)", str(refusal.value)).groups()
    assert path.endswith(expected)
    run, _ = train(build_model(), topology=graph, strategy=path, mixing=weights)
    assert run.last["step"] == 2


class TaskWithUnnamedMetric(gs.tasks.DigitsSupervisedTask):
    def metrics_fn(self, logits, labels):
        return 0.5


@pytest.mark.slow
def test_metrics_fn_that_returns_a_number_is_named():
    run, _ = train(gs.models.LogisticRegression, TaskWithUnnamedMetric)
    assert "metrics_fn must return a dict" in run.error["message"]


@pytest.mark.slow
@pytest.mark.parametrize(("length", "fits"), [(20, True), (2000, False), (10, False)])
def test_schedule_is_judged_by_its_rates(length, fits):
    model = build_model()
    schedule = torch.optim.lr_scheduler.LambdaLR(
        torch.optim.SGD(model.parameters(), lr=0.1), lambda t: min(t / (0.1 * length), (length - t) / (0.9 * length))
    )
    _, told = train(model, schedule=schedule, schedule_every="step", steps=20)
    assert ("schedule" not in told) == fits


def build_sites():
    return gs.per_node({name: (INPUTS[i::4], LABELS[i::4]) for i, name in enumerate(["east", "north", "hub", "west"])})


@pytest.mark.slow
def test_graph_is_matched_with_the_clients_by_name():
    named, _ = train(build_model(), build_sites(), topology=nx.star_graph(["hub", "west", "east", "north"]))
    numbered, _ = train(build_model(), build_sites(), topology=nx.star_graph([2, 3, 0, 1]), name="numbered")
    np.testing.assert_array_equal(named.parameters(), numbered.parameters())


@pytest.mark.slow
def test_same_graph_with_other_names_is_another_run():
    first, _ = train(build_model(), build_sites(), topology=nx.star_graph(["hub", "west", "east", "north"]))
    second, _ = train(build_model(), build_sites(), topology=nx.star_graph(["west", "hub", "east", "north"]))
    assert not np.array_equal(first.parameters(), second.parameters())


@pytest.mark.slow
def test_graph_with_a_misspelled_client_is_refused():
    with pytest.raises(gs.ConfigError, match="the graph has wset, and the data has west"):
        train(build_model(), build_sites(), topology=nx.star_graph(["hub", "wset", "east", "north"]))


@pytest.mark.slow
def test_patterns_see_the_names_of_an_optimizer_object():
    model = build_model()
    rule = gs.optim.constraints.ByName({"weight": L1(RADIUS), "bais": L1(1.0)}, default=L1(9.0))
    run, told = train(model, optimizer=StochasticFrankWolfe(model.parameters(), rule))
    assert np.abs(run.parameters()).sum(1).max() <= RADIUS + 1e-6
    assert "'bais' of ByName matches no parameter" in told


@pytest.mark.slow
def test_patterns_may_use_the_names_within_a_submodule():
    model = nn.Sequential(build_model())
    rule = gs.optim.constraints.ByName({"weight": L1(RADIUS), "0.weight": L1(9.0)})
    _, told = train(model, optimizer=StochasticFrankWolfe(model[0].named_parameters(), rule))
    assert re.findall(r"'(\S+)' of ByName matches no", told) == ["0.weight"]


@pytest.mark.parametrize("spare", [[], [RADIUS, RADIUS], [7.0, 8.0, 9.0]])
def test_rule_keeps_the_radii_that_it_took_from_an_iterator(spare):
    model = build_model()
    radii = iter([RADIUS, *spare])
    optimizer = StochasticFrankWolfe(model.parameters(), lambda name, shape: L1(next(radii)))
    with pytest.warns(UserWarning, match="does not repeat its answers"):
        optimizer.name_parameters(model)
    assert optimizer.constraints()[0][1] == L1(RADIUS)


def test_rule_that_creates_oracles_sees_the_names():
    model = build_model()
    optimizer = gs.optim.FrankWolfe(model.parameters(), lambda name, shape: Ball(-1 if name == "weight" else -9))
    optimizer.name_parameters(model)
    assert optimizer.constraints()[0][1].oracle.factor == -1


class KeepsStart(StochasticFrankWolfe):
    def make_feasible(self):
        return 0.0


class HalvesStart(StochasticFrankWolfe):
    def make_feasible(self):
        return float(self.param_groups[0]["params"][0].data.mul_(0.5).norm())


@pytest.mark.slow
@pytest.mark.parametrize(("cls", "factor"), [(KeepsStart, 1), (HalvesStart, 0.5)])
def test_subclass_decides_on_its_start(cls, factor):
    run, _ = train(build_model(), optimizer=partial(cls, constraint=L1(RADIUS), lr=1e-4, rescale=None))
    np.testing.assert_allclose(run.parameters()[0], factor * np.eye(2, 4).ravel(), atol=1e-3)


class BoundaryTask(gs.tasks.QuadraticTask):
    def optimum(self):
        return torch.tensor([0.3, 0.0], dtype=torch.float64)  # float32 rounds it up


@pytest.mark.slow
def test_optimum_on_the_boundary_survives_rounding():
    run, _ = train("Vector", partial(BoundaryTask, dim=2), optimizer=partial(gs.optim.FrankWolfe, constraint=L1(0.3)))
    assert run.last["distance"] == pytest.approx(np.linalg.norm(run.parameters().mean(0) - [0.3, 0.0]), abs=1e-6)


def test_rule_with_random_radii_gets_the_names_of_the_parameters():
    def rule(name, shape):
        names.append(name)
        return gs.optim.constraints.L2(1 + float(torch.rand(())))

    names = []
    model = torch.nn.Linear(2, 2)
    gs.optim.FrankWolfe(model.parameters(), rule).name_parameters(model)
    assert names[-2:] == ["weight", "bias"]
