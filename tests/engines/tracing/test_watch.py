"""A run notices if other code of the user changes what a traced function reads."""

import re
from functools import partial
from types import ModuleType
from unittest import mock

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.engines.tracing.objectives import TracedObjectives

pytestmark = pytest.mark.usefixtures("in_tmp_path")

CENTERS = torch.arange(8, dtype=torch.float64).view(4, 1, 2)
LR = 0.1


def objective(x, center):
    weight = torch.where(center[0, 0] == 6, objective.weights[0], 1.0)  # only that of the last node changes
    return weight * (x - center).square().sum() / 2


class Reweight:
    """Doubles the weight in some steps, in a way that reading its code does not show."""

    def __init__(self, first, stop=1000):
        self.first, self.stop = first, stop

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        objective.weights = (2.0 if self.first <= nodes.step < self.stop else 1.0,)
        nodes.descend()
        nodes.X[:] = mix(nodes.X)
        if self.stop < 1000:  # no evaluation sees it
            objective.weights = (1.0,)


def minimize(strategy, **options):
    objective.weights = (1.0,)
    x0 = torch.zeros(2, dtype=torch.float64)
    options = {"steps": 12, "eval_every": 4} | options
    return gs.minimize(objective, x0, data=list(CENTERS), strategy=strategy, topology="complete", lr=LR, **options)


def descend(weights):
    x = np.zeros(2)
    for weight in weights:
        x = x - LR * np.array([1, 1, 1, weight]) @ (x - CENTERS.numpy()[:, 0]) / 4
    return x


@pytest.mark.slow
@pytest.mark.parametrize(("first", "stop"), [(1, 1000), (2, 3), (2, 1000), (1000, 1000)])
def test_a_change_in_the_first_rounds_gives_the_plain_result(first, stop):
    (run,) = minimize(Reweight(first, stop)).runs
    assert "traced" in (run.directory / "timing.jsonl").read_text()
    weights = [2.0 if first <= step < stop else 1.0 for step in range(12)]
    np.testing.assert_allclose(run.parameters()[0], descend(weights), rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "stop", "last_record"), [(5, 1000, 4), (11, 12, 8), (9, 1000, 8)])
def test_a_later_change_fails_the_run_before_it_is_recorded(first, stop, last_record):
    with pytest.warns(UserWarning, match="1 of 1 runs failed"):
        (run,) = minimize(Reweight(first, stop)).runs
    assert run.status == "failed"
    assert re.search(r"no longer gives the results.*engine.* to .+loop", str(run.error))
    assert run.history[-1]["step"] == last_record


@pytest.mark.slow
def test_the_loop_follows_a_later_change():
    (run,) = minimize(Reweight(5), engine="loop").runs
    np.testing.assert_allclose(run.parameters()[0], descend([1.0] * 5 + [2.0] * 7), rtol=1e-12)


@pytest.mark.slow
def test_processes_and_a_resumed_run_drop_the_traces_together():
    (whole,) = minimize(Reweight(1, 2)).runs
    (divided,) = minimize(Reweight(1, 2), processes=2).runs
    minimize(Reweight(1, 2), steps=8, name="parts")
    (resumed,) = minimize(Reweight(1, 2), name="parts", resume=True).runs
    (loop,) = minimize(Reweight(1, 2), engine="loop").runs
    assert whole.history == divided.history == resumed.history == loop.history


def make_module_setting():
    """A weight in a module of settings, with a function that assigns it."""
    settings = ModuleType("settings")
    exec("weight = 1.0\ndef set_weight(value):\n    global weight\n    weight = value", vars(settings))
    set_weight = settings.set_weight
    return lambda: settings.weight, lambda: set_weight(2.0)


def make_keyword_setting():
    read = partial(lambda weight: weight, weight=1.0)
    return read, lambda: read.keywords.update(weight=2.0)


@pytest.mark.parametrize("make_setting", [make_module_setting, make_keyword_setting])
def test_a_late_change_that_the_code_shows_gives_the_plain_result(make_setting):
    read, change = make_setting()

    class Doubling(Reweight):
        def round(self, nodes, mix):
            if nodes.step == self.first:
                change()
            nodes.descend()
            nodes.X[:] = mix(nodes.X)

    def weighted(x, center):
        return torch.where(center[0, 0] == 6, read(), 1.0) * (x - center).square().sum() / 2

    options = {"data": list(CENTERS), "strategy": Doubling(8), "topology": "complete", "lr": LR, "steps": 12}
    (run,) = gs.minimize(weighted, torch.zeros(2, dtype=torch.float64), **options).runs
    np.testing.assert_allclose(run.parameters()[0], descend([1.0] * 8 + [2.0] * 4), rtol=1e-12)


def test_a_partial_that_a_strategy_only_calls_is_still_traced():
    penalty = partial(lambda x, power: x**power, power=2)

    class Measuring(Reweight):
        def round(self, nodes, mix):
            self.size = penalty(nodes.X).sum().item()
            nodes.descend()
            nodes.X[:] = mix(nodes.X)

    options = {"data": list(CENTERS), "strategy": Measuring(0), "topology": "complete", "lr": LR, "steps": 6}
    (run,) = gs.minimize(lambda x, c: penalty(x - c).sum() / 2, torch.zeros(2, dtype=torch.float64), **options).runs
    assert "traced" in (run.directory / "timing.jsonl").read_text()
    np.testing.assert_allclose(run.parameters()[0], descend([1.0] * 6), rtol=1e-12)


class Counting:
    """Has the usual parts of a strategy without effects: a dict of claims, an attribute and a write to the rows."""

    claims = {"needs": "connected"}  # noqa: RUF012

    def init(self, nodes, mix):
        self.rounds = 0

    def round(self, nodes, mix):
        self.rounds += 1
        nodes.descend()
        nodes.X[:] = mix(nodes.X)


@pytest.mark.parametrize("options", [{}, {"callbacks": [lambda run: {"one": 1.0}]}])
def test_code_without_effects_is_compared_after_the_first_round_and_at_the_end(options, monkeypatch):
    compare = mock.create_autospec(TracedObjectives.matches_functions, side_effect=TracedObjectives.matches_functions)
    monkeypatch.setattr(TracedObjectives, "matches_functions", compare)
    (run,) = minimize(Counting(), **options).runs
    assert compare.call_count == 2
    np.testing.assert_allclose(run.parameters()[0], descend([1.0] * 12), rtol=1e-12)


def test_an_attribute_that_a_function_reads_is_not_a_strategys_own():
    class ThroughLocal(Counting):
        def round(self, nodes, mix):
            function = objective
            function.weights = (2.0 if nodes.step == 2 else 1.0,)
            super().round(nodes, mix)

    (run,) = minimize(ThroughLocal()).runs
    np.testing.assert_allclose(run.parameters()[0], descend([1.0, 1.0, 2.0] + [1.0] * 9), rtol=1e-12)
