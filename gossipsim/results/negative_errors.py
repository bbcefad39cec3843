"""Errors below zero. Rounding explains small negative values; larger ones make the error meaningless for the run."""

from gossipsim.results.convergence import ROUNDING
from gossipsim.results.metrics import RELATIVE, is_finite
from gossipsim.results.recorded_run import RecordedRun, read_epsilon

CAUSES = {
    "suboptimality": "the optimum may be too high, or the point may be outside of the feasible set",
    "fw_gap": "the oracle may be inexact, or the point may be outside of the feasible set",
}
"""The errors that can be negative, with the likely causes. All other errors are norms."""

OPTIMUM_TOLERANCE = 1e-6
"""An optimum that is given or computed may be wrong by this share of the first error."""

SIXTH_DIGIT = 5e-6
MAX_TYPED_SHARE = 1e-4
"""People copy a minimum as "%g" prints it. That counts as rounding, up to this share of the first error."""


def is_clearly_negative(run: RecordedRun, error: str, value: float | None) -> bool:
    """Whether a value of an error is further below zero than rounding explains."""
    field = error.removeprefix(RELATIVE)
    if field not in CAUSES or not is_finite(value) or value >= 0:
        return False
    first = abs(run.history[0].get(field) or 0.0)
    if field != error:
        value *= first
    return -value > _estimate_tolerance(run, first)


def ends_negative(run: RecordedRun, error: str) -> bool:
    """Whether the last value of an error is clearly negative."""
    field = error.removeprefix(RELATIVE)
    return is_clearly_negative(run, field, run.last.get(field))


def _estimate_tolerance(run: RecordedRun, first_error: float) -> float:
    """How far below zero the error of a correct run can be."""
    epsilon = read_epsilon(run)
    loss = abs(run.last.get("train_loss", 0.0))
    loss_scale = max(loss, 1.0)  # a loss near zero can be the difference of larger terms
    scale = first_error
    if first_error <= ROUNDING * epsilon * loss_scale:  # a start at the optimum does not show the units of f
        scale = loss_scale

    tolerance = ROUNDING * epsilon * max(scale, loss)
    tolerance += OPTIMUM_TOLERANCE * min(scale, loss_scale)  # a distant start makes the optimum no less precise
    tolerance += min(SIXTH_DIGIT * loss, MAX_TYPED_SHARE * scale)
    if "fw_gap" in run.last and run.last.get("feasibility") != 0:
        # Rounded weights can enlarge the model in each exchange, as with StochasticFrankWolfe and in earlier releases.
        tolerance += run.last.get("step", 0) * epsilon * scale
    return tolerance
