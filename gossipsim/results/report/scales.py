"""Scales and limits of plots, the same in the figures and in the interactive curves of the report."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossipsim.results.arrival import POINT_ROUNDING
from gossipsim.results.cells import Run
from gossipsim.results.metrics import COST_AXES, is_never_negative, prefers_log_scale
from gossipsim.results.recorded_run import read_epsilon
from gossipsim.results.report.curves import Curve
from gossipsim.results.run_metrics import resolve_metric

_MIN_LOG_RATIO = 5.0  # ratio of the largest to the smallest value from which a log axis is clearer
_MIN_LOG_COST_RATIO = 20.0  # the same for the lengths of curves along a cost axis
_LOG_MARGIN = 1.3  # factor beyond the values on a log axis
_MAX_DECADES = 16  # smaller fractions of the largest value are rounding errors
_MAX_COLOR_DECADES = 12  # the same for the colors of nodes
# rounding errors: below this fraction of the largest value, and this far below the next
_NOISE_FRACTION, _NOISE_GAP = 1e-8, 1e3
_MIN_TRAINED_FRACTION = 0.5  # a linear axis leaves out the untrained model if all others fill less than this part of it
_MIN_RANGE_FRACTION = 0.1  # but it shows at least this part of the whole range


def compute_limits(curve: Curve, *, start: bool) -> list[float | None]:
    """Limits of the vertical axis for one curve; a chart of several takes the lowest and the highest.

    Args:
        start: whether a linear axis includes the untrained model.

    Returns:
        Low and high without and with a band of one standard deviation, for a linear axis, then for a log axis; None if
        no value is positive.
    """
    std = 0.0 if curve.std is None else curve.std
    bounds: list[float | None] = []
    for spread in (0.0 * curve.mean, 0.0 * curve.mean + std):
        visible = (curve.x > 0) | start if (curve.x > 0).any() else curve.x >= curve.x[0]
        bounds += add_margin(float((curve.mean - spread)[visible].min()), float((curve.mean + spread)[visible].max()))
    for spread in (0.0 * curve.mean, 0.0 * curve.mean + std):
        values = np.concatenate([curve.mean, curve.mean - spread, curve.mean + spread])
        span = _find_positive_span(curve.mean, values, [curve])
        bounds += [None, None] if span is None else [span[1] / _LOG_MARGIN, float(values.max()) * _LOG_MARGIN]
    return bounds


def shows_start(curves: Sequence[Curve]) -> bool:
    """Whether a linear axis has room for the untrained model."""
    means = np.concatenate([line.mean for line in curves])
    full_range = float(means.min()), float(means.max())
    return trim_untrained_range(curves, *full_range, bands=False, hidden=False) == full_range


def is_bounded(curves: Sequence[Curve], metric: str) -> bool:
    """Whether these are curves of an accuracy from 0 to 1."""
    is_accuracy = "accuracy" in resolve_metric(metric).field
    return is_accuracy and all(line.mean.min() >= 0 and line.mean.max() <= 1 for line in curves if line.mean.size)


def add_margin(low: float, high: float) -> tuple[float, float]:
    """Limits of a linear axis around these values."""
    margin = 0.05 * (high - low) or 0.05 * abs(high) or 1.0
    return low - margin, high + margin


def prefers_log_cost(x: str, ends: Sequence[float]) -> bool:
    """Whether a horizontal axis is logarithmic, given the ends of the curves: some cost far less than others."""
    return x in COST_AXES and max(ends) > _MIN_LOG_COST_RATIO * min(ends)


def trim_untrained_range(
    curves: Sequence[Curve], low: float, high: float, *, bands: bool, hidden: bool
) -> tuple[float, float]:
    """The range without the untrained model, if that takes most of it or is `hidden` (a log axis has no zero).

    Without it, a curve needs two further points to be a line.
    """
    trained_values = []
    for line in curves:
        trained = line.x > 0
        spread = line.std[trained] if bands and line.std is not None else 0.0
        trained_values += [line.mean[trained] - spread, line.mean[trained] + spread]
    values = np.concatenate(trained_values)
    if hidden and values.size:
        return float(values.min()), float(values.max())
    if any((line.x > 0).sum() < 2 for line in curves) or np.ptp(values) >= _MIN_TRAINED_FRACTION * (high - low):
        return low, high
    padding = max(0.0, _MIN_RANGE_FRACTION * (high - low) - float(np.ptp(values))) / 2
    return max(low, float(values.min()) - padding), min(high, float(values.max()) + padding)


def _estimate_noise(curve: Curve) -> float:
    """The largest value of a curve after it has first returned to zero or below: rounding errors."""
    below = np.flatnonzero(np.maximum.accumulate(curve.mean > 0) & (curve.mean <= 0))
    return max(0.0, float(curve.mean[below[0] :].max())) if len(below) else 0.0


def spans_decades(curves: Sequence[Curve], metric: str) -> bool:
    """Whether these curves get a log axis by default."""
    means = np.concatenate([line.mean for line in curves])
    return compute_log_limits(means, means, metric, curves) is not None


def compute_log_limits(
    means: NDArray[np.float64], values: NDArray[np.float64], metric: str, curves: Sequence[Curve]
) -> tuple[float, float] | None:
    """Limits of a log axis, above rounding errors; None if the axis should be linear.

    Bands that reach below zero are cut at the bottom, which the means determine.
    """
    if not prefers_log_scale(metric) or (not is_never_negative(metric) and means.min() <= 0):
        return None
    span = _find_positive_span(means, values, curves)
    if span is None or values.max() / span[0] < _MIN_LOG_RATIO:
        return None
    return span[1] / _LOG_MARGIN, float(values.max()) * _LOG_MARGIN


def _find_positive_span(
    means: NDArray[np.float64], values: NDArray[np.float64], curves: Sequence[Curve]
) -> tuple[float, float] | None:
    """The lowest mean above rounding errors, and the lowest value of the bands near it."""
    top = float(values.max())
    noise = max(map(_estimate_noise, curves))
    noise = noise if noise < _NOISE_FRACTION * top else 0.0
    positive = means[means > noise]
    if not positive.size:
        return None
    bottom = max(float(positive.min()), top * 10.0**-_MAX_DECADES)
    bottom = max(bottom, _find_min_above_noise(positive))
    in_range = values[(values > noise) & (values >= bottom / 3)]
    return bottom, float(in_range.min())


def _find_min_above_noise(values: NDArray[np.float64]) -> float:
    """The smallest value, ignoring a group far below all others: nodes that agree up to rounding errors."""
    ordered = np.sort(values)
    gaps = np.flatnonzero((ordered[1:] > _NOISE_GAP * ordered[:-1]) & (ordered[:-1] < _NOISE_FRACTION * ordered[-1]))
    return float(ordered[gaps[-1] + 1] if len(gaps) else ordered[0])


def compute_distance_limits(distances: NDArray[np.float64], run: Run) -> tuple[float, float]:
    """Limits of the log scale for the distances of a run's nodes to their mean, (frames, nodes).

    Nodes that agree differ by rounding errors, which lie below the scale. So does the first frame after a common start.
    """
    noise = np.nan_to_num(POINT_ROUNDING * read_epsilon(run))  # enough for parameters with a norm of up to about 100
    after_start = distances[1:]
    positive = after_start[np.isfinite(after_start) & (after_start > noise)]
    if not positive.size:
        return 0.1, 1.0
    high = float(positive.max())
    low = max(float(positive.min()), high * 10.0**-_MAX_COLOR_DECADES)
    return (low, high) if high > 1.01 * low else (low / 3, high * 3)
