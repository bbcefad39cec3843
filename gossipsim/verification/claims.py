"""Compares results with claims of papers.

Each claim gives a measured interval and an accepted one. The claim passes if the measured interval lies within the
accepted one, and fails if they are disjoint; otherwise, they agree within the uncertainty of the measurement. The
measured interval is the 95% confidence interval over seeds or, for a slope, of its fit through all runs. With a single
seed, the value is taken as exact.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal, NamedTuple

import numpy as np

from gossipsim.config import Claim
from gossipsim.results import RESULT_STATES, Results, Run, compare, get_metric_value, is_number, run_matches, summarize
from gossipsim.results.selection import read_metric
from gossipsim.verification.thresholds import explain_missing_value

Verdict = Literal["PASS", "within its uncertainty", "FAIL"]

PASS: Verdict = "PASS"
UNCERTAIN: Verdict = "within its uncertainty"
FAIL: Verdict = "FAIL"


DIVERGED = "diverged"
"""A metric of every run: 1 if it has diverged, else 0."""


class Estimate(NamedTuple):
    """A number with its 95% confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True)
class Finding:
    """The outcome of a claim.

    Attributes:
        measured: The measured value, ratio or slope. For an ordering, the mean of each cell.
        reason: Why the value was not measured.
    """

    claim: Claim
    verdict: Verdict
    measured: tuple[Estimate, ...] = ()
    reason: str = ""


class MissingMeasurement(Exception):
    """The results lack the values that a claim needs; see the message."""


@dataclass(frozen=True)
class _SeedValues:
    """The value of each seed of a cell, for :func:`gossipsim.results.compare`."""

    by_seed: Mapping[int, float]

    def values(self, metric: str) -> Mapping[int, float]:
        return self.by_seed

    def mean(self) -> Estimate:
        return _estimate_mean(list(self.by_seed.values()))


def evaluate_claims(results: Results, claims: Sequence[Claim]) -> list[Finding]:
    """Evaluates each claim. A claim fails if its runs are missing, or have no such value."""
    return [_evaluate_claim(results, claim) for claim in claims]


def _evaluate_claim(results: Results, claim: Claim) -> Finding:
    try:
        if claim.kind == "ordering":
            return _evaluate_ordering(results, claim)
        measure = {"value": _measure_value, "ratio": _measure_ratio, "slope": _measure_slope}[claim.kind]
        estimate = measure(results, claim)
    except MissingMeasurement as missing:
        return Finding(claim, FAIL, reason=str(missing))
    assert claim.published is not None
    low = -math.inf if claim.comparison == "<=" else claim.published - claim.tolerance
    high = math.inf if claim.comparison == ">=" else claim.published + claim.tolerance
    return Finding(claim, _compare_interval(estimate, low, high), (estimate,))


def _compare_interval(estimate: Estimate, low: float, high: float) -> Verdict:
    """Compares a measured interval with the accepted one, whose ends are included, with a tolerance for rounding."""
    margin = 1e-9 * max(abs(end) for end in (low, high, 0.0) if math.isfinite(end))
    if low - margin <= estimate.low and estimate.high <= high + margin:
        return PASS
    return FAIL if estimate.high < low - margin or estimate.low > high + margin else UNCERTAIN


def _measure_value(results: Results, claim: Claim) -> Estimate:
    return _select_cell(results, claim, {}).mean()


def _evaluate_ordering(results: Results, claim: Claim) -> Finding:
    """Compares each cell with the next one. The worst verdict counts."""
    cells = [_select_cell(results, claim, where) for where in claim.cells]
    steps = [_estimate_difference(after, before) for before, after in pairwise(cells)]
    smallest = math.ulp(0.0)  # equal values are not ordered
    verdicts = [_compare_interval(step, smallest, math.inf) for step in steps]
    worst = max(verdicts, key=(PASS, UNCERTAIN, FAIL).index)
    return Finding(claim, worst, tuple(cell.mean() for cell in cells))


def _measure_ratio(results: Results, claim: Claim) -> Estimate:
    """Computed from the difference of the logarithms, paired by seed."""
    cells = [_select_cell(results, claim, where) for where in claim.cells]
    if any(value <= 0 for cell in cells for value in cell.by_seed.values()):
        raise MissingMeasurement(f"a ratio needs {claim.metric} above 0")
    first, second = (_SeedValues({seed: math.log(value) for seed, value in cell.by_seed.items()}) for cell in cells)
    log_ratio = _estimate_difference(first, second)
    return Estimate(*map(math.exp, log_ratio))


def _estimate_difference(a: _SeedValues, b: _SeedValues) -> Estimate:
    comparison = compare(a, b, "")
    if comparison is None:
        raise MissingMeasurement("a value is not finite")
    ends = (comparison.difference if end is None else end for end in (comparison.low, comparison.high))
    return Estimate(comparison.difference, *ends)


def _measure_slope(results: Results, claim: Claim) -> Estimate:
    """Least-squares fit through the points of all runs."""
    return _fit_slope(collect_points(results, claim), claim)


def collect_points(results: Results, claim: Claim) -> list[tuple[float, float]]:
    """The points (over, metric) for the fit of a slope. Points that are invalid on logarithmic axes are left out.

    Raises:
        Unmeasured: if a run has no value.
    """
    points = [point for run in _select_runs(results, claim, {}) for point in _iter_run_points(results, run, claim)]
    min_x = 0.0 if claim.axes == "log-log" else -math.inf
    return [(x, y) for x, y in points if min_x < x < math.inf and 0 < y < math.inf]


def _fit_slope(points: Sequence[tuple[float, float]], claim: Claim) -> Estimate:
    """The slope through points (x, y) on the claim's axes, with its 95% confidence interval."""
    x, y = np.array(points, dtype=float).reshape(-1, 2).T
    if len(np.unique(x)) < 2:
        raise MissingMeasurement(f"a slope over {claim.over} requires at least two points")
    x, y = np.log(x) if claim.axes == "log-log" else x, np.log(y)
    slope, intercept = np.polyfit(x, y, 1)
    if len(x) < 3:
        return Estimate(float(slope), float(slope), float(slope))
    from scipy import special

    error = math.sqrt(
        float(np.square(y - slope * x - intercept).sum()) / (len(x) - 2) / float(np.square(x - x.mean()).sum())
    )
    half_width = float(special.stdtrit(len(x) - 2, 0.975)) * error
    return Estimate(float(slope), float(slope) - half_width, float(slope) + half_width)


def _iter_run_points(results: Results, run: Run, claim: Claim) -> Iterator[tuple[float, float]]:
    """Points of a run: its history if the slope is over a counter such as `step`, else a single point."""
    over = str(claim.over)
    if over in run.swept or "." in over:
        x = run.swept.get(over)
        if not is_number(x):
            raise MissingMeasurement(f"{over} is not a swept number; swept: {', '.join(run.swept) or 'nothing'}")
        yield float(x), _read_run_value(results, run, claim)
        return
    for record in run.history:
        value = read_metric(claim.metric, record, run.history[0])
        if is_number(record.get(over)) and is_number(value):
            yield float(record[over]), float(value)


def _select_cell(results: Results, claim: Claim, where: Mapping[str, Any]) -> _SeedValues:
    """The values of the selected cell, by seed."""
    runs = _select_runs(results, claim, where)
    if len({run.seed for run in runs}) < len(runs):
        cells = sorted({f"{run.labels['optimizer']}, {run.labels['cell']}" for run in runs})
        raise MissingMeasurement(
            f"{_format_selection({**claim.where, **where})} matches {len(cells)} cells instead of one: {cells[0]}, ..."
        )
    return _SeedValues({run.seed: _read_run_value(results, run, claim) for run in runs})


def _select_runs(results: Results, claim: Claim, where: Mapping[str, Any]) -> list[Run]:
    selection = claim.where | dict(where)
    runs = [run for run in results.runs if all(run_matches(run, key, value) for key, value in selection.items())]
    if not runs:
        raise MissingMeasurement(f"no run matches {_format_selection(selection)}")
    return runs


def _read_run_value(results: Results, run: Run, claim: Claim) -> float:
    if claim.metric == DIVERGED and run.status in RESULT_STATES:
        return float(run.status == "diverged")
    value = get_metric_value(run, claim.metric, results.targets, claim.value)
    if run.status != "complete" or value is None:
        raise MissingMeasurement(explain_missing_value(run, claim.metric))
    return value


def _estimate_mean(values: Sequence[float]) -> Estimate:
    summary = summarize(values)
    assert summary is not None
    half_width = summary.ci95 or 0.0
    return Estimate(summary.mean, summary.mean - half_width, summary.mean + half_width)


def _format_selection(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"
