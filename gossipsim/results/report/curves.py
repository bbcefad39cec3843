"""The curve of a cell: mean and standard deviation over its complete seeds.

Seeds are matched step by step if all of them are at the same position of the horizontal axis after each step.
Otherwise, as with simulated time, each seed is interpolated linearly over the range that all of them cover; the spread
is then that of the metric at equal time. Seeds whose rounds end at different steps are interpolated, too.

The curve of an error ends once all seeds have converged, and it is at the level of rounding.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.results.arrival import is_at_rounding
from gossipsim.results.cells import Cell, Run
from gossipsim.results.metrics import (
    COST_AXES,
    DERIVED_COUNTERS,
    LATE_COUNTERS,
    Mode,
    format_label,
    is_error,
    is_finite,
)
from gossipsim.results.recorded_run import find_field
from gossipsim.results.targets import read_metric
from gossipsim.results.within_round import select_for_axis
from gossipsim.utils.containers import get_nested

MAX_POINTS = 1000  # more than a column-width figure can show


@dataclass(frozen=True)
class Curve:
    """``x``, ``mean`` and ``std`` have one entry per record; ``std`` is None for a single seed."""

    optimizer: str
    cell: str
    x: NDArray[np.float64]
    mean: NDArray[np.float64]
    std: NDArray[np.float64] | None

    @property
    def advances(self) -> bool:
        """Whether the horizontal axis has any extent; a single node sends no bytes."""
        return bool(self.x[-1] > self.x[0])


def choose_x_axis(runs: Iterable[Run]) -> str:
    """``epoch`` if epochs differ between records, and are not just another name for the user's steps; else ``step``."""
    runs = list(runs)
    if runs and all(map(_counts_steps, runs)):
        return "step"
    for run in runs:
        epochs = [record.get("epoch") for record in run.history]
        if None in epochs or len(set(epochs)) < len(epochs):
            return "step"
    return "epoch"


def _counts_steps(run: Run) -> bool:
    """Whether the user gave steps, and each passes over whole shards, as with full gradients."""
    if get_nested(run.spec, "trainer.params.steps") is None:
        return False
    params = get_nested(run.spec, "trainer.params")
    has_batches = "batch_size" not in params or params["batch_size"] is not None
    if not has_batches or get_nested(run.spec, "strategy.params.local_epochs") is not None:
        return True
    return all(record.get("epoch") == record["step"] for record in run.history)


def list_extra_axes(runs: Sequence[Run], main_axis: str) -> list[str]:
    """The recorded axes other than `main_axis`: bytes, time, and those along which curves look different.

    Curves look the same if one axis is a multiple of the other, with the same factor for all runs. Gradients are
    counted in samples, since batches differ in size, unless a run has not recorded them.
    """
    extra_axes, distinct = [], [main_axis]
    has_samples = all("sample_gradients" in run.last for run in runs)
    skipped = {main_axis, "gradient_evals" if has_samples else "sample_gradients", *DERIVED_COUNTERS}
    for axis in ("step", *COST_AXES):
        if axis in skipped or not any(axis in run.last for run in runs):
            continue
        is_distinct = not any(_are_proportional(runs, axis, other) for other in distinct)
        if is_distinct and all(run.last.get(axis) for run in runs):  # otherwise it cannot stand in for another
            distinct.append(axis)
        if is_distinct or axis in {"bytes_sent", "sim_time"}:
            extra_axes.append(axis)
    return extra_axes


def is_log_spaced(runs: Iterable[Run]) -> bool:
    """Whether a run was evaluated at log-spaced steps, which call for a log axis."""
    return any(run.spec.get("trainer", {}).get("params", {}).get("eval_every") == "log" for run in runs)


def explain_missing_axis(cell: Cell, x: str) -> str | None:
    """Why a cell has no extent along a counter, such as "no LMO calls"; None if it has, or has no plotted run."""
    label = format_label(x)
    for run in cell.plotted:
        positions = {record[x] for record in run.history_with_costs if is_finite(record.get(x))}
        if not positions:
            return f"{label} not recorded"
        if len(positions) == 1 and len(run.history) > 1:
            return f"no further {label}" if any(positions) else f"no {label}"
        if len(select_for_axis(run.history, x)) == 1 < len(run.history):
            return "no evaluation at the end of a round"
    return None


def _are_proportional(runs: Iterable[Run], axis: str, other: str) -> bool:
    ratios = [
        record[axis] / record[other] for run in runs for record in run.history if record.get(other) and axis in record
    ]
    return not ratios or max(ratios) - min(ratios) <= 0.02 * max(ratios)


def build_curve(cell: Cell, x: str, y: str, *, records: str = "history", best_so_far: bool = False) -> Curve | None:
    """The curve of `y` against `x` over the plotted seeds of a cell; None if there is nothing to draw.

    Only records with finite values count; if seeds are matched by step, all of them need the record. Unfinished seeds
    differ in length, so each point has the seeds that have reached it.

    Args:
        best_so_far: take the best value of each seed up to each record. None if the direction of `y` is unknown.
    """
    if records == "history" and {x, y} & {*DERIVED_COUNTERS, *LATE_COUNTERS}:
        records = "history_with_costs"
    selected = [select_for_axis(getattr(run, records), x) for run in cell.plotted]
    if not selected:
        return None
    if is_error(y):
        end = max(_find_end_of_error(run, y) for run in cell.plotted)
        selected = [[record for record in own if record["step"] <= end] for own in selected]
    seeds = [_index_by_step(own, x, find_field(run, y)) for run, own in zip(cell.plotted, selected, strict=True)]
    if best_so_far:
        mode = cell.mode(y)
        if mode is None:
            return None
        seeds = [_keep_best(seed, mode) for seed in seeds]
    if not cell.complete:
        return _build_unfinished_curve(cell, seeds)
    steps = sorted(set.intersection(*map(set, seeds)))
    if not steps:
        return None
    points = np.array([[seed[step] for step in steps] for seed in seeds])  # (seeds, records, 2)
    positions, values = points[0, :, 0], points[:, :, 1]
    if (points[:, :, 0] != positions).any() or not _share_steps(selected):
        positions, values = _interpolate_seeds([np.array([seed[step] for step in sorted(seed)]) for seed in seeds])
    if len(positions) < 2:
        return None
    indices = thin_indices(len(positions), MAX_POINTS)
    positions, values = positions[indices], values[:, indices]
    return Curve(
        optimizer=cell.labels["optimizer"],
        cell=cell.labels["cell"],
        x=positions,
        mean=values.mean(axis=0),
        std=values.std(axis=0, ddof=1) if len(seeds) > 1 else None,
    )


def _build_unfinished_curve(cell: Cell, seeds: Sequence[dict[int, tuple[float, float]]]) -> Curve | None:
    lines = [np.array([seed[step] for step in sorted(seed)]) for seed in seeds if len(seed) > 1]  # each (records, 2)
    if not lines:
        return None
    longest = max(lines, key=lambda line: line[-1, 0])
    positions, heights = longest[thin_indices(len(longest), MAX_POINTS)].T
    others = [np.interp(positions, line[:, 0], line[:, 1], np.nan, np.nan) for line in lines if line is not longest]
    values = np.array([heights, *others])
    counts = np.isfinite(values).sum(axis=0)
    std = np.nanstd(values, axis=0) * np.sqrt(counts / np.maximum(counts - 1, 1))
    return Curve(
        optimizer=cell.labels["optimizer"],
        cell=cell.labels["cell"],
        x=positions,
        mean=np.nanmean(values, axis=0),
        std=std if others else None,
    )


def _find_end_of_error(run: Run, error: str) -> float:
    """The step from which the error of a converged run shows only rounding; otherwise infinity."""
    if run.arrival is None:
        return math.inf
    later = (record for record in run.history if record["step"] >= run.arrival["step"])
    return next((float(record["step"]) for record in later if is_at_rounding(run, error, record)), math.inf)


def thin_indices(length: int, points: int) -> list[int]:
    """About `points` indices at most, including the first and the last."""
    if length <= points:
        return list(range(length))
    # On a logarithmic axis, evenly spaced points would draw the first decades as one straight line.
    count = points // 5
    geometric = [round((length - 1) ** (k / count)) for k in range(count)]
    stride = math.ceil(length / (points - count))
    return sorted({*range(0, length, stride), *geometric, length - 1})


def _share_steps(seeds: Sequence[Sequence[dict[str, Any]]]) -> bool:
    """Whether all steps of one seed are in all the others. Otherwise the common ones may be few and accidental."""
    steps = [{record["step"] for record in records} for records in seeds]
    return set.intersection(*steps) in steps


def _keep_best(points: dict[int, tuple[float, float]], mode: Mode) -> dict[int, tuple[float, float]]:
    """The points by step, each with the best value up to it."""
    best = accumulate((value for _, value in points.values()), max if mode == "max" else min)
    return {step: (position, value) for (step, (position, _)), value in zip(points.items(), best, strict=True)}


def _interpolate_seeds(seeds: Sequence[NDArray[np.float64]]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Positions within the range covered by all seeds, (positions,), and the values there, (seeds, positions).

    If a seed has several records at one position, the last one counts.
    """
    low, high = max(seed[0, 0] for seed in seeds), min(seed[-1, 0] for seed in seeds)
    positions = np.unique(np.concatenate([[low, high], *(seed[:, 0] for seed in seeds)]))
    positions = positions[(positions >= low) & (positions <= high)]
    values = []
    for seed in seeds:
        seed_positions, last = np.unique(seed[::-1, 0], return_index=True)
        values.append(np.interp(positions, seed_positions, seed[::-1, 1][last]))
    return positions, np.array(values)


def _index_by_step(records: Sequence[dict[str, Any]], x: str, y: str) -> dict[int, tuple[float, float]]:
    return {
        record["step"]: (float(record[x]), float(value))
        for record in records
        if is_finite(record.get(x)) and is_finite(value := read_metric(y, record, records[0]))
    }
