"""Which runs get the warning `not-converged`, and its advice if the nodes disagree."""

from dataclasses import replace

import numpy as np
import pytest

from gossipsim.experiments.execution.convergence_warnings import warn_not_converged
from gossipsim.results import Run
from tests.results.in_memory import make_results, make_run

K = np.arange(21)
LEVEL = np.minimum(K, 5) / 10
SGD = {"class": "torch.optim.SGD", "params": {"lr": 0.1}}
SCHEDULED = SGD | {"schedule": {"class": "gossipsim.optim.PowerDecay"}}
FRANK_WOLFE = {"class": "gossipsim.optim.FrankWolfe", "params": {}}


@pytest.fixture(autouse=True)
def parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mean of the nodes has the norm 5."""
    monkeypatch.setattr(Run, "parameters", lambda run: np.array([[2.0, 4.0], [4.0, 4.0]]))


def make_judged_run(spreads, verdict="stalled", strategy="DSGD", optimizer=SGD, **settings) -> Run:
    spec = {
        "strategy": {"class": f"gossipsim.strategies.{strategy}", "params": {}},
        "optimizer": optimizer,
        "trainer": {"params": {"steps": len(spreads) - 1} | settings},
    }
    history = [{"train_loss": 1.0, "grad_norm": 0.5, "consensus": float(spread) ** 2} for spread in spreads]
    return make_run(*history, spec=spec, summary={"verdict": verdict, "steps": len(spreads) - 1})


def read_warning(run: Run, default_steps: int | None = None) -> str:
    return "".join(warn_not_converged(make_results(run), default_steps))


@pytest.mark.parametrize(
    ("spreads", "tol", "is_named"),
    [
        pytest.param(LEVEL, 1e-6, True, id="above tol"),
        pytest.param(LEVEL, 0.6, False, id="within tol"),
        pytest.param(LEVEL, 0.4, True, id="only its square is within tol"),
        pytest.param(LEVEL / 5, None, True, id="2% of x"),
        pytest.param(LEVEL / 20, None, False, id="0.5% of x"),
        pytest.param(LEVEL * (1 + K % 2), 1e-6, True, id="periodic"),
        pytest.param((K + 1.0) ** -0.25, 1e-6, False, id="falls slowly"),
        pytest.param((1 + K % 2) / (K + 1), 1e-6, False, id="oscillates and falls"),
        pytest.param(K / 10, 1e-6, False, id="grows"),
        pytest.param(LEVEL * 1e-14, 1e-20, False, id="rounding"),
        pytest.param(LEVEL * 0, 1e-6, False, id="one node or equal nodes"),
        pytest.param([0.5, 0.5], 1e-6, False, id="two evaluations"),
    ],
)
def test_disagreement_is_named_if_it_is_level_above_the_tolerance(spreads, tol, is_named) -> None:
    warning = read_warning(make_judged_run(spreads, tol=tol))
    assert "did not converge" in warning
    assert ("disagreement" in warning) == is_named


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({}, "use GradientTracking or a decaying lr"),
        ({"verdict": "still improving"}, "use GradientTracking or a decaying lr"),
        ({"verdict": "worse than its start"}, "use a smaller lr"),
        ({"optimizer": SCHEDULED}, "use GradientTracking"),
        ({"optimizer": FRANK_WOLFE}, "use GradientTracking"),
        ({"optimizer": FRANK_WOLFE | {"params": {"step_size": 0.1}}, "strategy": "DeFW"}, "use a decaying step_size"),
        ({"strategy": "EXTRA"}, "use a decaying lr"),
        ({"strategy": "GradientTracking", "batch_size": 4}, "use a decaying lr or a larger batch_size"),
        ({"strategy": "GradientTracking", "optimizer": SCHEDULED}, "try a smaller lr"),
    ],
)
def test_disagreement_gets_only_advice_that_is_not_followed_yet(settings, remedy) -> None:
    assert read_warning(make_judged_run(LEVEL, tol=1e-6, **settings)).endswith(f"has leveled off: {remedy})")


def test_mean_that_is_far_behind_also_gets_its_remedy() -> None:
    warning = read_warning(make_judged_run(LEVEL / 100, "still improving", tol=1e-6))
    assert warning.endswith("or a decaying lr; the mean is still far from the optimum, and needs a larger lr)")


def test_run_without_its_parameters_gets_the_general_advice(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    monkeypatch.undo()
    assert "try another lr" in read_warning(replace(make_judged_run(LEVEL), directory=tmp_path))


@pytest.mark.parametrize(
    ("verdict", "settings", "default_steps", "warns"),
    [
        pytest.param("still improving", {}, None, False, id="chosen steps"),
        pytest.param("still improving", {}, 20, True, id="default steps"),
        pytest.param("still improving", {}, 1000, False, id="overridden default"),
        pytest.param("still improving", {"steps": 1000}, 1000, False, id="stopped early"),
        pytest.param("still improving", {"steps": None, "budget": {"bytes_sent": 1e3}}, None, False, id="budget"),
        pytest.param("still improving", {"tol": 0.1}, None, True, id="tol missed"),
        pytest.param("still improving", {"until": {"grad_norm": 0.1}}, None, True, id="until missed"),
        pytest.param("still improving", {"until": {"grad_norm": 0.6}}, None, False, id="until reached"),
        ("stalled", {}, None, True),
        ("worse than its start", {}, None, True),
    ],
)
def test_run_that_still_improves_warns_unless_it_has_ended_as_asked(verdict, settings, default_steps, warns) -> None:
    assert bool(read_warning(make_judged_run(0 * K, verdict, **settings), default_steps)) == warns
