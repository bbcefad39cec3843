"""Runs that end clearly worse than they began, by the training loss of their first and last evaluations."""

import math

from gossipsim.results.cells import Run
from gossipsim.results.metrics import is_finite
from gossipsim.results.recorded_run import is_isolated, sets_personal
from gossipsim.utils.containers import get_nested

MIN_RISE = 0.25
"""The smallest rise that counts, as a share of the first loss, or of 1 if that is larger.

Noise raises the loss of a pretrained model, too, and several times if it is near zero.
"""

MIN_RISE_BETWEEN_SUBSETS = 0.5
"""The smallest rise that counts if the two evaluations have different samples."""

FEASIBILITY_TOLERANCE = 1e-5
"""A start that is projected onto its set is feasible only up to rounding."""


def ends_worse(run: Run) -> bool:
    """Whether a complete run has a much higher training loss than its start, without an evident reason."""
    if run.status != "complete" or not run.history or _may_end_worse(run):
        return False
    first, last = run.history[0].get("train_loss"), run.last.get("train_loss")
    if not (is_finite(first) and is_finite(last)):
        return False
    params = get_nested(run.spec, "trainer.params") or {}
    has_same_samples = params.get("eval_samples") == params.get("last_eval_samples")
    rise = last - first - _bound_smoothed_loss(run)
    return rise > (MIN_RISE if has_same_samples else MIN_RISE_BETWEEN_SUBSETS) * max(abs(first), 1)


def format_losses(run: Run) -> str:
    """The first and the last training loss."""
    return f"from {run.history[0]['train_loss']:.3g} to {run.last['train_loss']:.3g}"


def _may_end_worse(run: Run) -> bool:
    """Whether a rise of its loss is expected, does not describe its models, or has a verdict of its own."""
    is_candidate = run.tuned is not None and run.candidates == 1 and not run.tuning_seeds
    is_attacked = bool(get_nested(run.spec, "network.byzantine"))
    starts_outside = (run.history[0].get("feasibility") or 0) > FEASIBILITY_TOLERANCE
    has_own_models = sets_personal(run) or is_isolated(run)
    has_verdict = run.verdict is not None
    has_other_goal = _may_change_loss(run) or bool(get_nested(run.spec, "optimizer.params.maximize"))
    return is_candidate or is_attacked or starts_outside or has_own_models or has_verdict or has_other_goal


def _bound_smoothed_loss(run: Run) -> float:
    """The loss that label smoothing can add, since evaluations do not smooth the labels.

    At the optimum of the smoothed loss, each label keeps at least 1 - smoothing of its probability.
    """
    smoothing = get_nested(run.spec, "trainer.params.label_smoothing") or 0.0
    return -math.log1p(-smoothing) if smoothing < 1 else math.inf


def _may_change_loss(run: Run) -> bool:
    """Whether the user's loop or callbacks can change the user's loss during the run, as by annealing a penalty."""
    has_own_task = not str(get_nested(run.spec, "task.class")).startswith("gossipsim.tasks.")
    has_own_loss = has_own_task or any(
        get_nested(run.spec, f"task.params.{name}") for name in ("loss", "training_step")
    )
    return run.own_loop or (has_own_loss and bool(get_nested(run.spec, "trainer.params.callbacks")))
