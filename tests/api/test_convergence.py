"""The measure of optimality, `tol`, the verdict and the warning of `gs.minimize`."""

import io
import json
import warnings
from dataclasses import replace

import numpy as np
import pytest
import torch
from rich.console import Console

import gossipsim as gs
from gossipsim.experiments.execution.convergence_warnings import warn_not_converged
from gossipsim.optim import regularizers
from gossipsim.results.report import build
from tests.experiments.execution.summary import print_summary

CENTERS = np.array([[1.0, -2.0, 0.1], [3.0, 0.0, 0.1]])
MEAN = CENTERS.mean(0)
FUNCTIONS = [lambda x, c=c: (x - c).square().sum() / 2 for c in torch.tensor(CENTERS)]


def minimize(**options):
    """The results, and the warnings about convergence."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = gs.minimize(FUNCTIONS, np.zeros(3), **options)
    return results, [str(warning.message) for warning in caught if "converge" in str(warning.message)]


def test_gradient_norm_is_that_of_the_mean_function() -> None:
    run = minimize(lr=0.1, steps=5)[0].runs[0]
    assert run.last["grad_norm"] == pytest.approx(np.linalg.norm(run.parameters().mean(0) - MEAN))


@pytest.mark.slow
def test_gradient_mapping_is_that_of_soft_thresholding() -> None:
    run = minimize(lr=0.1, steps=5, regularizer=regularizers.L1(0.5))[0].runs[0]
    x = run.parameters().mean(0)
    moved = x - 0.1 * (x - MEAN)
    nearest = np.sign(moved) * np.maximum(abs(moved) - 0.05, 0)
    assert run.last["grad_mapping"] == pytest.approx(np.linalg.norm(x - nearest) / 0.1)


@pytest.mark.slow
def test_tol_stops_at_the_first_evaluation_within_it() -> None:
    results, told = minimize(lr=0.3, steps=200, eval_every=1, tol=1e-4)
    *earlier, last = (max(record["grad_norm"], record["consensus"] ** 0.5) for record in results.runs[0].history)
    assert last <= 1e-4 < min(earlier)
    assert (results.runs[0].verdict, told) == ("converged", [])
    assert abs(results.runs[0].parameters() - MEAN).max() < 2e-4


@pytest.mark.slow
def test_tol_that_is_not_reached_gets_a_warning() -> None:
    results, (told,) = minimize(lr=0.3, steps=60, tol=1e-14)
    assert results.runs[0].verdict == "still improving"
    assert "tol=1e-14" in told


@pytest.mark.slow
def test_run_that_until_stops_gets_no_warning() -> None:
    results, told = minimize(lr=0.1, steps=40, until={"grad_norm": 1.0})
    assert (results.runs[0].verdict, told) == ("still improving", [])


@pytest.mark.slow
def test_only_the_default_steps_warn_and_share_their_run_with_chosen_ones() -> None:
    default, told = minimize(lr=1e-4)
    chosen, told_chosen = minimize(lr=1e-4, steps=1000, resume=True)
    assert "still improving" in told[0]
    assert (chosen.runs[0].verdict, told_chosen) == ("still improving", [])
    assert chosen.runs[0].key == default.runs[0].key
    assert chosen.runs[0].timing == default.runs[0].timing
    assert minimize(lr=1e-4, resume=True)[1] == told


@pytest.mark.slow
def test_constant_step_of_plain_gossip_is_told_of_its_bias_again_if_reused() -> None:
    settings = {"strategy": "DSGD", "mixing": np.array([[0.75, 0.25], [0.25, 0.75]]), "lr": 0.5, "tol": 1e-6}
    results, told = minimize(steps=100, **settings)
    # Half the difference of the nodes is the fixed point of d = (d - (d - c) / 2) / 2, which is c / 3.
    assert results.runs[0].parameters() == pytest.approx(MEAN + (CENTERS - MEAN) / 3)
    assert "use GradientTracking or a decaying lr" in told[0]
    reused, told_again = minimize(steps=100, resume=True, **settings)
    assert (reused.directory, told_again) == (results.directory, told)


@pytest.mark.slow
def test_own_metric_may_have_the_name_of_the_measure() -> None:
    results, _ = minimize(lr=0.1, steps=2, callbacks=[lambda run: {"grad_norm": 7.0}])
    assert results.runs[0].last["grad_norm"] == 7.0


@pytest.mark.slow
def test_oracle_that_maximizes_is_no_certificate() -> None:
    results, (told,) = minimize(constraint=lambda g: g.sign(), steps=20)
    assert results.runs[0].verdict == "worse than its start"
    assert "fw_gap is negative" in told


@pytest.mark.slow
def test_sweep_has_one_warning_and_verdicts_in_all_tables(blank_plots) -> None:
    results, (told,) = minimize(lr=gs.sweep(0.3, 0.001, 2.1), steps=60, tol=1e-4)
    verdicts = ["converged", "still improving", "worse than its start"]
    assert [row["verdict"] for row in results.table()] == verdicts
    assert [json.loads((run.directory / "summary.json").read_text())["verdict"] for run in results.runs] == verdicts
    assert told.startswith("2 of 3 runs did not converge: 1 still improving (use more steps")
    assert "1 worse than its start (use a smaller lr)" in told
    console = Console(file=io.StringIO(), width=200)
    print_summary(console, results)
    page = build(results, figures=False).read_text()
    for verdict in verdicts:
        assert verdict in repr(results)
        assert verdict in console.file.getvalue()
        assert f"<td>{verdict}</td>" in page


@pytest.mark.slow
def test_result_that_was_stored_without_a_verdict_has_none() -> None:
    results, _ = minimize(lr=0.3, steps=2)
    stored = replace(results, runs=[replace(results.runs[0], summary={})])
    assert stored.runs[0].verdict is None
    assert "verdict" not in stored.columns
    assert "new=True" in warn_not_converged(stored)[0]


FEW_SEEDS = (1, 8, 22, 41)
"""The problems that every CI solves."""


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.slow if seed in FEW_SEEDS else pytest.mark.release) for seed in range(200)],
)
def test_converged_run_is_near_the_minimum_of_cvxpy(seed) -> None:
    from tests.api.convex_problems import make_problem

    problem = make_problem(seed)
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run = gs.minimize(**problem.arguments).runs[0]
    except gs.ConfigError as error:
        assert "lr" in str(error)  # noqa: PT017  asking for a learning rate is a valid answer
        return
    assert any("did not converge" in str(warning.message) for warning in caught) == (run.verdict != "converged")
    if run.verdict == "converged":
        start = run.history[0]["train_loss"]
        solver_error = 1e-7 * abs(start)
        assert run.last["train_loss"] - problem.minimum <= 0.01 * (start - problem.minimum) + solver_error, problem.name
