"""Warnings about runs that have not converged, or have ended worse than they began, with advice on what to change."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import numpy as np

from gossipsim.results import Results, Run
from gossipsim.results.convergence import do_nodes_agree, get_measure, has_disagreement_leveled_off
from gossipsim.results.negative_errors import CAUSES, ends_negative
from gossipsim.results.setbacks import FEASIBILITY_TOLERANCE, ends_worse, format_losses
from gossipsim.spec.build import BuildError
from gossipsim.utils.named_warnings import WarningText

FUNCTION_TASK = "gossipsim.tasks.FunctionTask"

MAX_REMEDIES = 3
"""The warning has only the most frequent remedies, so that it stays one readable line."""


def warn_not_converged(results: Results, default_steps: int | None = None) -> list[str]:
    """One line for all runs, or none. `default_steps` is their number of steps if the user has not chosen it."""
    reported = [run for run in results.runs if run.stage != "tuning"]
    runs = [run for run in reported if _needs_warning(run, default_steps)]
    if not runs:
        return []
    outcome = "did not converge" if all(run.verdict for run in runs) else "may not have converged"
    if len(reported) == 1:
        return [WarningText("not-converged", f"the run {outcome}{_format_last_measure(runs[0])}: {_advise(runs[0])}")]
    remedies = Counter(map(_advise, runs)).most_common(MAX_REMEDIES)
    details = "; ".join(f"{count} {remedy}" for remedy, count in remedies)
    return [WarningText("not-converged", f"{len(runs)} of {len(reported)} runs {outcome}: {details}")]


def warn_about_setbacks(results: Results) -> list[str]:
    """One line for all runs that have ended clearly worse than they began, or none."""
    reported = results.winners.runs
    runs = list(filter(ends_worse, reported))
    if not runs:
        return []
    rise = f"train_loss went {format_losses(runs[0])}"
    if len(reported) == 1:
        return [WarningText("worse-than-start", f"the run ended worse than its start ({rise}): try a smaller lr")]
    name = ", ".join(filter(None, (runs[0].labels["optimizer"], runs[0].labels["cell"])))
    return [
        WarningText(
            "worse-than-start",
            f"{len(runs)} of {len(reported)} runs ended worse than their start ({name}: {rise}): try a smaller lr",
        )
    ]


def warn_about_negative_errors(results: Results, default_steps: int | None = None) -> list[str]:
    """One line for all runs whose last error is clearly negative, or none."""
    reported = results.winners.runs
    # The warning about convergence already explains the gaps of an oracle that maximizes.
    unexplained = [
        run for run in reported if not (_needs_warning(run, default_steps) and _has_mostly_negative_gaps(run))
    ]
    for error, causes in CAUSES.items():
        values = [run.last[error] for run in unexplained if _has_suspicious_sign(run, error)]
        if values:
            subject = "the run" if len(reported) == 1 else f"{len(values)} of {len(reported)} runs"
            return [
                WarningText("negative-error", f"{subject} ended with a negative {error} ({min(values):.3g}): {causes}")
            ]
    return []


def _has_suspicious_sign(run: Run, error: str) -> bool:
    """A correct program with an inexact oracle has negative gaps, too. So these need a violation of the set."""
    if run.status != "complete" or not ends_negative(run, error):
        return False
    return error != "fw_gap" or run.last.get("feasibility", 0.0) > FEASIBILITY_TOLERANCE


def _needs_warning(run: Run, default_steps: int | None) -> bool:
    if run.verdict is None:
        return run.status == "complete" and run.spec.get("task", {}).get("class") == FUNCTION_TASK
    if run.verdict == "still improving":
        return not _has_ended_as_asked(run, default_steps)
    return run.verdict != "converged"


def _has_ended_as_asked(run: Run, default_steps: int | None) -> bool:
    """Whether a run that has not converged has reached the user's goal or, without one, the user's length."""
    if _get_setting(run, "tol") is not None:
        return False
    steps = _get_setting(run, "steps")
    if steps is not None and run.summary["steps"] < steps:  # `until`, a budget or a callback has ended it
        return True
    if _get_setting(run, "until"):
        return run.arrival is not None
    return default_steps is None or steps != default_steps


def _get_setting(run: Run, name: str) -> Any:
    return run.spec.get("trainer", {}).get("params", {}).get(name)


def _format_last_measure(run: Run) -> str:
    measure = get_measure(run.last)
    if measure is None or run.history[0].get(measure) is None:
        return ""
    tol = _get_setting(run, "tol")
    target = f", tol={tol:g}" if isinstance(tol, int | float) else ""
    return f" ({measure} went from {run.history[0][measure]:.2g} to {run.last[measure]:.2g}{target})"


def _advise(run: Run) -> str:
    """The verdict of a run, with its remedy."""
    if run.verdict is None:
        return "stored without a verdict (new=True runs it again)"
    return f"{run.verdict} ({_choose_remedy(run)})"


def _choose_remedy(run: Run) -> str:
    optimizer = run.spec.get("optimizer", {})
    rate = "step_size" if "FrankWolfe" in optimizer.get("class", "") else "lr"
    if run.status == "complete" and _has_mostly_negative_gaps(run):
        return "fw_gap is negative: check that the oracle minimizes <g, v>, and that x0 is in the set"
    if run.status == "complete" and _has_lasting_disagreement(run):
        return f"the nodes' disagreement has leveled off: {_advise_on_disagreement(run, rate)}"
    if run.summary.get("diverged", {}).get("step") == 0:
        return "it was not finite before the first step: check the functions, their data and x0"
    if run.verdict == "worse than its start":
        return f"use a smaller {rate}"
    if run.verdict == "still improving":
        larger = "" if rate == "step_size" else " or a larger lr"
        return f"use more steps{larger}, or scale the variables alike"
    if _get_setting(run, "batch_size") is not None:
        return f"batches are noisy: use a larger batch_size, or a schedule that lowers {rate}"
    if rate == "step_size":
        return "use more steps or another step_size, or scale the variables alike; Frank-Wolfe needs a smooth f"
    remedy = "try another lr, scale the variables alike, or use a schedule if f is noisy or not smooth"
    return remedy if _get_setting(run, "tol") is None else f"{remedy}; tol may be below the rounding error"


def _has_lasting_disagreement(run: Run) -> bool:
    """Whether the nodes' distance from their mean has leveled off above the tolerance, and above rounding."""
    if not run.last.get("consensus") or not has_disagreement_leveled_off(run.history):
        return False
    try:
        rows = run.parameters()
    except OSError, ValueError:  # without the size of x, the distance could be rounding
        return False
    size = float(np.linalg.norm(rows.mean(0, dtype=np.float64)))
    tol = _get_setting(run, "tol")
    if tol is None:
        return not do_nodes_agree(run.history, size)
    # Rounding errors add up in the state of a method, so they level off far above the machine epsilon.
    rounding = float(np.finfo(rows.dtype).eps) ** (2 / 3)
    return math.sqrt(run.last["consensus"]) > tol and not do_nodes_agree(run.history, size, rounding)


def _advise_on_disagreement(run: Run, rate: str) -> str:
    """The remedies that the run does not use yet. More steps are not among them."""
    if run.verdict == "worse than its start":
        return f"use a smaller {rate}"
    remedies = []
    if not _claims_exactness(run):
        remedies.append("GradientTracking")
    if _has_constant_step(run, rate):
        remedies.append(f"a decaying {rate}")
    if _get_setting(run, "batch_size") is not None:
        remedies.append("a larger batch_size")
    if not remedies:
        return f"try a smaller {rate}"
    advice = f"use {' or '.join(remedies)}"
    if rate == "lr" and _is_mean_far_behind(run):
        advice += "; the mean is still far from the optimum, and needs a larger lr"
    return advice


def _is_mean_far_behind(run: Run) -> bool:
    """Whether the error of the mean still falls, and is too large for the disagreement to be its cause."""
    measure = get_measure(run.last)
    if run.verdict != "still improving" or measure is None:
        return False
    # The two have different units, so only an order of magnitude counts.
    return bool(run.last[measure] > 10 * math.sqrt(run.last["consensus"]))


def _claims_exactness(run: Run) -> bool:
    """Whether the strategy corrects for the differences between the nodes' functions."""
    from gossipsim.trainers.algorithm.building import build_strategy

    try:
        _, claims = build_strategy(run.spec["strategy"], run.seed)
    except BuildError, ValueError:
        return False
    return bool(claims.exact or claims.exact_lmo)


def _has_constant_step(run: Run, rate: str) -> bool:
    optimizer = run.spec["optimizer"]
    if optimizer.get("schedule"):
        return False
    if rate == "lr":
        return True
    # The step_size of a strategy takes precedence. The default rules of Frank-Wolfe decay.
    step_size = run.spec["strategy"].get("params", {}).get(rate) or optimizer.get("params", {}).get(rate)
    return isinstance(step_size, int | float)


def _has_mostly_negative_gaps(run: Run) -> bool:
    """Rounding also gives negative gaps, but they are small beside the positive ones."""
    gaps = [record["fw_gap"] for record in run.history if record.get("fw_gap") is not None]
    return bool(gaps) and -min(gaps) > max(gaps)
