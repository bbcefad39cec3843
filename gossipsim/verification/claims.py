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
from gossipsim.results import RESULTS, Results, Run, compare, is_number, matches, summarize, value_of
from gossipsim.results.selection import measured
from gossipsim.verification.thresholds import lacking

Verdict = Literal["PASS", "within its uncertainty", "FAIL"]

PASS: Verdict = "PASS"
UNCERTAIN: Verdict = "within its uncertainty"
FAIL: Verdict = "FAIL"


DIVERGED = "diverged"
"""A metric of every run: 1 if it has diverged, else 0."""


class Measured(NamedTuple):
    """A number with its 95% confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True)
class Finding:
    """The outcome of a claim.

    Attributes:
        measured: The measured value, ratio or slope. For an ordering, the mean of each cell.
        reason: Why there is no measured number.
    """

    claim: Claim
    verdict: Verdict
    measured: tuple[Measured, ...] = ()
    reason: str = ""


class Unmeasured(Exception):
    """The results lack the values that a claim needs; see the message."""


@dataclass(frozen=True)
class _Seeds:
    """The value of each seed of a cell, for :func:`gossipsim.results.compare`."""

    of: Mapping[int, float]

    def values(self, metric: str) -> Mapping[int, float]:
        return self.of

    def mean(self) -> Measured:
        return _over_seeds(list(self.of.values()))


def judge_claims(results: Results, claims: Sequence[Claim]) -> list[Finding]:
    """Evaluates each claim. A claim fails if its runs are missing, or have no such value."""
    return [_finding(results, claim) for claim in claims]


def _finding(results: Results, claim: Claim) -> Finding:
    try:
        if claim.kind == "ordering":
            return _ordering(results, claim)
        measure = {"value": _value, "ratio": _ratio, "slope": _slope}[claim.kind]
        found = measure(results, claim)
    except Unmeasured as missing:
        return Finding(claim, FAIL, reason=str(missing))
    assert claim.published is not None
    low = -math.inf if claim.comparison == "<=" else claim.published - claim.tolerance
    high = math.inf if claim.comparison == ">=" else claim.published + claim.tolerance
    return Finding(claim, _verdict(found, low, high), (found,))


def _verdict(found: Measured, low: float, high: float) -> Verdict:
    """Compares a measured interval with the accepted one, whose ends are included, with a tolerance for rounding."""
    room = 1e-9 * max(abs(end) for end in (low, high, 0.0) if math.isfinite(end))
    if low - room <= found.low and found.high <= high + room:
        return PASS
    return FAIL if found.high < low - room or found.low > high + room else UNCERTAIN


def _value(results: Results, claim: Claim) -> Measured:
    return _cell(results, claim, {}).mean()


def _ordering(results: Results, claim: Claim) -> Finding:
    """Compares each cell with the next one. The worst verdict counts."""
    cells = [_cell(results, claim, where) for where in claim.cells]
    steps = [_difference(after, before) for before, after in pairwise(cells)]
    smallest = math.ulp(0.0)  # equal values are not ordered
    verdicts = [_verdict(step, smallest, math.inf) for step in steps]
    worst = max(verdicts, key=(PASS, UNCERTAIN, FAIL).index)
    return Finding(claim, worst, tuple(cell.mean() for cell in cells))


def _ratio(results: Results, claim: Claim) -> Measured:
    """Computed from the difference of the logarithms, paired by seed."""
    cells = [_cell(results, claim, where) for where in claim.cells]
    if any(value <= 0 for cell in cells for value in cell.of.values()):
        raise Unmeasured(f"a ratio needs {claim.metric} above 0")
    first, second = (_Seeds({seed: math.log(value) for seed, value in cell.of.items()}) for cell in cells)
    found = _difference(first, second)
    return Measured(*map(math.exp, found))


def _difference(a: _Seeds, b: _Seeds) -> Measured:
    found = compare(a, b, "")
    if found is None:
        raise Unmeasured("a value is not finite")
    ends = (found.difference if end is None else end for end in (found.low, found.high))
    return Measured(found.difference, *ends)


def _slope(results: Results, claim: Claim) -> Measured:
    """Least-squares fit through the points of all runs."""
    return _fit(points_of(results, claim), claim)


def points_of(results: Results, claim: Claim) -> list[tuple[float, float]]:
    """The points (over, metric) for the fit of a slope. Points that are invalid on logarithmic axes are left out.

    Raises:
        Unmeasured: if a run has no value.
    """
    found = [point for run in _runs(results, claim, {}) for point in _points(results, run, claim)]
    least = 0.0 if claim.axes == "log-log" else -math.inf
    return [(x, y) for x, y in found if least < x < math.inf and 0 < y < math.inf]


def _fit(points: Sequence[tuple[float, float]], claim: Claim) -> Measured:
    """The slope through points (x, y) on the claim's axes, with its 95% confidence interval."""
    x, y = np.array(points, dtype=float).reshape(-1, 2).T
    if len(np.unique(x)) < 2:
        raise Unmeasured(f"a slope over {claim.over} requires at least two points")
    x, y = np.log(x) if claim.axes == "log-log" else x, np.log(y)
    slope, start = np.polyfit(x, y, 1)
    if len(x) < 3:
        return Measured(float(slope), float(slope), float(slope))
    from scipy import special

    error = math.sqrt(
        float(np.square(y - slope * x - start).sum()) / (len(x) - 2) / float(np.square(x - x.mean()).sum())
    )
    half = float(special.stdtrit(len(x) - 2, 0.975)) * error
    return Measured(float(slope), float(slope) - half, float(slope) + half)


def _points(results: Results, run: Run, claim: Claim) -> Iterator[tuple[float, float]]:
    """Points of a run: its history if the slope is over a counter such as `step`, else a single point."""
    over = str(claim.over)
    if over in run.swept or "." in over:
        x = run.swept.get(over)
        if not is_number(x):
            raise Unmeasured(f"{over} is not a swept number; swept: {', '.join(run.swept) or 'nothing'}")
        yield float(x), _of_run(results, run, claim)
        return
    for record in run.history:
        value = measured(claim.metric, record, run.history[0])
        if is_number(record.get(over)) and is_number(value):
            yield float(record[over]), float(value)


def _cell(results: Results, claim: Claim, where: Mapping[str, Any]) -> _Seeds:
    """The values of the selected cell, by seed."""
    runs = _runs(results, claim, where)
    if len({run.seed for run in runs}) < len(runs):
        cells = sorted({f"{run.labels['optimizer']}, {run.labels['cell']}" for run in runs})
        raise Unmeasured(
            f"{_shown({**claim.where, **where})} matches {len(cells)} cells instead of one: {cells[0]}, ..."
        )
    return _Seeds({run.seed: _of_run(results, run, claim) for run in runs})


def _runs(results: Results, claim: Claim, where: Mapping[str, Any]) -> list[Run]:
    wanted = claim.where | dict(where)
    runs = [run for run in results.runs if all(matches(run, key, value) for key, value in wanted.items())]
    if not runs:
        raise Unmeasured(f"no run matches {_shown(wanted)}")
    return runs


def _of_run(results: Results, run: Run, claim: Claim) -> float:
    if claim.metric == DIVERGED and run.status in RESULTS:
        return float(run.status == "diverged")
    value = value_of(run, claim.metric, results.targets, claim.value)
    if run.status != "complete" or value is None:
        raise Unmeasured(lacking(run, claim.metric))
    return value


def _over_seeds(values: Sequence[float]) -> Measured:
    found = summarize(values)
    assert found is not None
    half = found.ci95 or 0.0
    return Measured(found.mean, found.mean - half, found.mean + half)


def _shown(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"
