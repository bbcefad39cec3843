"""`gossipsim compare` guards the quantity of the headline."""

import json
import math
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from gossipsim.cli import app
from gossipsim.results.targets import parse_cost
from gossipsim.spec.config import Figure
from tests.results.in_memory import make_results, make_run
from tests.results.rankings import make_decay


@pytest.fixture
def gate(monkeypatch):
    def invoke(a, b, *options):
        monkeypatch.setattr("gossipsim.results.load", lambda path: {"a": a, "b": b}[path.name])
        outcome = CliRunner().invoke(
            app, ["compare", "a", "b", "--fail-on-regression", *options], catch_exceptions=False
        )
        return outcome.exit_code, " ".join(outcome.output.split())

    return invoke


def converge(rate, **settings):
    return make_results(make_decay("exact", rate, **settings))


def score(f1, figure="test_f1", **others):
    run = make_run({"test_accuracy": 0.9, "test_f1": f1, "nonzeros": 3, **others})
    return make_results(run, figures=[Figure(name="first", metric=figure, over="step")])


@pytest.mark.parametrize(("price", "unit", "per_step"), [(100, "bytes", 100), (0, "steps", 1)])
def test_converged_runs_are_compared_at_one_accuracy_and_in_one_unit(gate, price, unit, per_step):
    code, text = gate(converge(0.5), converge(0.8, price=price), "--json")
    document = json.loads(text)
    cost = parse_cost(document["metric"])
    assert (code, cost.unit, cost.metric) == (1, unit, "suboptimality")
    for side, rate in (("a", 0.5), ("b", 0.8)):
        steps = 10 * math.ceil(math.log(cost.value, rate**2) / 10)
        assert document["pairs"][0][side]["mean"] == per_step * steps


def test_cost_that_has_not_risen_passes_with_one_seed(gate):
    assert gate(converge(0.8), converge(0.5))[0] == 0
    assert gate(converge(0.8), converge(0.8))[0] == 0


def test_run_that_no_longer_converges_fails(gate):
    assert gate(converge(0.5), converge(0.5, floor=0.1))[0] == 1


def test_tolerance_keeps_the_error_and_a_line_names_the_cost(gate):
    code, text = gate(converge(0.5), converge(0.8), "--tolerance", "1e-12")
    assert code == 0
    assert "declined in 1 of 1 cells; --metric bytes_to_suboptimality" in text
    assert "declined" not in gate(converge(0.8), converge(0.5), "--tolerance", "1e-12")[1]


def test_cost_of_an_error_needs_no_declared_target(gate):
    assert gate(converge(0.5), converge(0.8), "--metric", "steps_to_distance_1e-5")[0] == 1


def test_metric_of_both_first_figures_decides_without_a_tolerance(gate):
    assert gate(score(0.9), score(0.6))[0] == 1
    assert gate(score(0.9), score(0.6, "test_accuracy"))[0] == 0
    assert gate(score(0.9, "nonzeros"), score(0.6, "nonzeros"))[0] == 0  # it has no direction
    code, text = gate(score(0.9), score(0.6), "--tolerance", "0")
    assert code == 0
    assert "--metric test_f1" in text


@pytest.mark.parametrize("before", [0.9, 0.85])
def test_decline_of_the_nodes_gets_a_line_and_the_averaged_model_decides(gate, before):
    a, b = (make_results(make_run({"test_accuracy": 0.9, "local_test_accuracy_mean": own})) for own in (before, 0.7))
    code, text = gate(a, b)
    assert code == 0
    assert "--metric local_test_accuracy_mean" in text


def test_cell_without_the_metric_of_the_figure_is_still_guarded(gate):
    def study(accuracy):
        results = score(0.9)
        baseline = make_run({"test_accuracy": accuracy})
        baseline = replace(baseline, labels=baseline.labels | {"optimizer": "baseline"})
        return replace(results, runs=[*results.runs, baseline])

    assert gate(study(0.9), study(0.9))[0] == 0
    code, text = gate(study(0.9), study(0.3))
    assert code == 1
    assert "lacks test_f1 in A and in B, so its row compares test_accuracy" in text
    assert gate(study(0.9), study(0.3), "--metric", "test_f1")[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [1, 3])
@pytest.mark.parametrize("figure", ["consensus", "train_loss"])
def test_first_figure_adds_its_metric_to_the_main_one(gate, figure, seeds):
    def study(accuracy, value):
        records = [{"test_accuracy": accuracy * (1 - s / 100), figure: value * (1 + s / 100)} for s in range(seeds)]
        runs = [replace(make_run(record), seed=seed) for seed, record in enumerate(records)]
        return make_results(*runs, figures=[Figure(name="first", metric=figure, over="step")])

    a, broken = study(0.9, 0.1), study(0.5, 0.1)
    assert [gate(a, b)[0] for b in (a, study(0.95, 0.1), broken, study(0.9, 0.5))] == [0, 0, 1, 1]
    assert gate(a, broken, "--metric", figure)[0] == 0
    assert ("1 worse in B" in gate(a, broken)[1]) == (seeds > 1)
    document = json.loads(gate(a, broken, "--json")[1])
    assert (document["metric"], document["main"]["metric"]) == (figure, "test_accuracy")
    assert document["main"]["pairs"][0]["change"]["difference"] == pytest.approx(-0.4 * (1 - (seeds - 1) / 200))


def evaluate_rarely(results):
    return replace(results, runs=[replace(run, history=run.history[::4]) for run in results.runs])


def test_sparser_evaluations_are_no_regression_and_hide_none(gate):
    assert gate(converge(0.5), evaluate_rarely(converge(0.5)))[0] == 0
    assert gate(converge(0.5), evaluate_rarely(converge(0.85)))[0] == 1


def test_baseline_that_ranks_by_the_first_target_is_compared_at_the_finest(gate):
    targets = {"suboptimality": [0.01, 1e-5]}
    stored = replace(converge(0.5), targets=targets, rank_by="bytes_to_suboptimality_0.01")
    current = replace(converge(0.8), targets=targets, rank_by="bytes_to_suboptimality_1e-05", _is_rank_by_implied=True)
    code, text = gate(stored, current, "--json")
    assert (code, json.loads(text)["metric"]) == (1, current.rank_by)
    code, text = gate(current, stored, "--json")
    assert (code, json.loads(text)["metric"]) == (0, current.rank_by)
    explicit = replace(stored, rank_by="consensus")
    assert json.loads(gate(explicit, current, "--json")[1])["metric"] == "suboptimality"
