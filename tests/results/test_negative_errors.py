"""Only rounding is printed as 0. A clearly negative error keeps its sign, is explained, and wins nothing."""

import re
import warnings
from functools import partial

import pytest
import torch
from matplotlib.figure import Figure

import gossipsim as gs
from gossipsim.experiments.execution.convergence_warnings import warn_about_negative_errors
from gossipsim.experiments.execution.progress import format_main_metric
from gossipsim.results.contest import Ranking
from tests.results.in_memory import make_results, make_run
from tests.results.rankings import FLOAT64, make_decay, raise_optimum, read_headline


def list_bold_rows(results, metric):
    return re.findall(r"^\| (\S+) \| \*\*", results.to_markdown([metric]), re.MULTILINE)


def test_views_keep_the_sign_and_name_the_causes():
    results = make_results(*(raise_optimum(make_decay(name, rate), 0.25) for name, rate in (("a", 0.8), ("b", 0.7))))
    headline = read_headline(results)
    for text in (repr(results), results.to_markdown(), results.to_latex(), " ".join(headline.caveats)):
        assert "-0.25" in text
        assert "optimum may be too high" in text
    assert "-0.250" in results.to_markdown(["best_suboptimality"])
    assert "-0.333" in results.to_markdown(["relative_suboptimality"])
    assert headline.value == "-0.2500"
    assert "-0.25" in format_main_metric(results.runs[0].last)
    assert " to suboptimality" not in results.to_markdown()
    (warning,) = warn_about_negative_errors(results)
    assert warning.startswith("2 of 2 runs ended with a negative suboptimality (-0.25)")


@pytest.mark.parametrize("metric", ["suboptimality", "relative_suboptimality", "steps_to_suboptimality_0.001"])
def test_neither_the_error_nor_its_cost_marks_the_cell(metric):
    runs = [raise_optimum(make_decay("outside", 0.5), 0.25), make_decay("fast", 0.8), make_decay("slow", 0.9)]
    results = make_results(*runs, targets={"suboptimality": [1e-3]})
    assert list_bold_rows(results, metric) == ["fast"]
    assert not Ranking(results.cells, metric).is_clear


@pytest.mark.parametrize(
    ("first", "last", "loss", "spec", "is_negative"),
    [
        (1e-9, -1e-10, 1e-9, FLOAT64, True),  # small units
        (1e9, -1.8, 2.0, FLOAT64, True),  # a distant start
        (10.0, -1.8, 1e8, FLOAT64, True),  # a large constant in f
        (10.0, -1.8, 1e8, {}, False),  # which float32 cannot resolve
        (10.0, -4e-7, 3.0, FLOAT64, False),  # a minimum with seven digits
        (0.7, -4.8e-6, 2.5435252, FLOAT64, False),  # 2.54353
        (0.7, -7.5e-5, 2.5435252, FLOAT64, True),  # 2.5436
        (0.0, -1e-30, 1e-30, FLOAT64, False),  # a start at the optimum
        (0.0, -0.25, 3.0, {}, True),  # a start at a wrong one
    ],
)
def test_rounding_is_relative_to_the_problem(first, last, loss, spec, is_negative):
    run = make_run({"suboptimality": first}, {"suboptimality": last, "train_loss": loss}, spec=spec)
    assert bool(warn_about_negative_errors(make_results(run))) == is_negative


@pytest.mark.parametrize(("excess", "spec", "is_negative"), [(5e-5, {}, False), (0.0, {}, True), (5e-5, FLOAT64, True)])
def test_frank_wolfe_may_leave_its_set_by_the_rounding_of_its_steps(excess, spec, is_negative):
    last = {"step": 4000, "suboptimality": -3.5e-5, "fw_gap": 1e-3, "feasibility": excess}
    run = make_run({"suboptimality": 1.0}, last, spec=spec)
    assert bool(warn_about_negative_errors(make_results(run))) == is_negative


@pytest.mark.slow
def test_figures_do_not_draw_it_as_zero():
    results = make_results(raise_optimum(make_decay("outside", 0.9), 0.25), make_decay("inside", 0.9))
    assert results.where(strategy="outside").plot("suboptimality", x="step").get_ylim()[0] < -0.25
    assert results.plot("suboptimality", x="cell").get_ylim()[0] < -0.25
    assert "≤ 0" in [label.get_text() for label in results.plot("suboptimality", x="step").get_yticklabels()]


def test_slightly_negative_error_keeps_the_log_axis():
    results = make_results(raise_optimum(make_decay("outside", 0.9), 1e-4))
    axes = results.plot("suboptimality", x="step", ax=Figure().subplots())
    assert axes.get_yscale() == "log"
    assert "≤ 0" in [label.get_text() for label in axes.get_yticklabels()]


@pytest.mark.parametrize("violation", [{}, {"feasibility": 0.5}], ids=["inexact oracle", "outside"])
def test_negative_gap_warns_only_outside_of_the_set(violation):
    results = make_results(make_run({"fw_gap": 9.0}, {"fw_gap": -0.4} | violation))
    assert bool(warn_about_negative_errors(results)) == bool(violation)
    assert "oracle may be inexact" in results.to_markdown(["fw_gap"])


def bowl(x):
    return ((x - 1) ** 2).sum() / 2 + 3


def minimize_with_number():
    return gs.minimize(bowl, torch.zeros(2), optimum=3.0, lr=gs.sweep(0.5, 0.9), steps=40)


def start_at_optimum():
    targets = torch.tensor([[0.1, 0.7], [0.3, -1.9], [2.3, 0.6]])
    solution = targets.mean(0)
    functions = [lambda x, target=target: (x - target).square().sum() for target in targets]
    return gs.minimize(functions, solution, optimum=solution, lr=gs.sweep(0.1, 0.2), steps=30)


def solve_lasso_in_float32():
    return gs.train(
        gs.models.Vector,
        gs.tasks.LassoTask,
        optimizer=partial(gs.optim.StochasticFrankWolfe, constraint=gs.optim.constraints.L1(5.0), step_size="2/(t+2)"),
        strategy=gs.sweep("DeFW", "DSGD"),
        nodes=8,
        batch_size=None,
        steps=4000,
        eval_every=500,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [minimize_with_number, start_at_optimum, pytest.param(solve_lasso_in_float32, marks=pytest.mark.slow)]
)
def test_correct_programs_keep_their_marks_without_a_warning(program, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings(record=True, action="always") as caught:
        results = program()
    table = results.to_markdown(["suboptimality"])
    assert not [item for item in caught if re.search("negative|optimum", str(item.message))]
    assert "**" in table
    assert not re.search(r"negative|[ *]-\d", table)
    if program is solve_lasso_in_float32:
        assert results.runs[0].last["suboptimality"] < -1e-5
