"""The verdict of a run of `gs.minimize`, from its evaluations.

A run has converged if its nodes agree, their mean x is feasible, and one of these shows that x is nearly optimal:

    fw_gap           bounds f(x) - f* for a convex f (Jaggi, Revisiting Frank-Wolfe, ICML 2013, section 2)
    suboptimality    is f(x) - f*, if the optimum was given
    grad_norm        bounds nothing without the curvature, so it must be tiny and must not have leveled off
    grad_mapping     the same for a regularizer or a projection

All comparisons are relative, so the verdict does not depend on the units of f and x. Only `tol` is absolute.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

Verdict = Literal["converged", "still improving", "stalled", "worse than its start"]
Record = Mapping[str, Any]

GRADIENT_MEASURES = ("grad_norm", "grad_mapping")

MEASURES = ("fw_gap", *GRADIENT_MEASURES)
"""The measures of optimality. A run records one of them."""

ACCURACY = 0.01
"""Largest share of f(x0) - f* that may remain, and largest distance between the nodes relative to the size of x."""

GRADIENT_RATIO = 1e-6
"""Largest share of the first gradient. At most its square times the condition number remains of f(x0) - f*.

Of 3000 least squares problems with features up to eight decades apart, 1e-4 misjudges twelve, and 1e-5 one.
"""

GRADIENT_DECAY = 0.25
"""Largest ratio of the last gradient to the gradient at mid-run. A direction of low curvature keeps it near 1."""

ROUNDING = 16
"""Rounding error of a loss, in machine epsilons."""

PLATEAU = 0.03
"""Largest relative change of a level over a quarter of the run. A value that decays like 1/k^0.25 changes by 7%."""


def get_measure(record: Record) -> str | None:
    """The name of the measure of optimality in a record of history.jsonl."""
    return next((name for name in MEASURES if name in record), None)


def is_within_tolerance(record: Record, tol: float) -> bool:
    """Whether the measure, the nodes' distance from their mean and the violation of the set are at most `tol`.

    >>> is_within_tolerance({"grad_norm": 1e-7, "consensus": 1e-10}, 1e-6)
    False
    """
    measure = _read(record, get_measure(record))
    spread = _read_spread(record)
    return all(abs(value) <= tol for value in (measure, spread, record.get("feasibility") or 0.0))


def has_disagreement_leveled_off(history: Sequence[Record]) -> bool:
    """Whether the nodes' distance from their mean has the same range in the last two quarters of a run.

    Ranges are compared because the distance oscillates on a periodic graph, or with local steps.
    """
    end = history[-1]["step"]
    earlier = [_read_spread(record) for record in history if 0.5 * end <= record["step"] <= 0.75 * end]
    later = [_read_spread(record) for record in history if record["step"] > 0.75 * end]
    if not earlier or not later:
        return False
    return all(math.isclose(bound(earlier), bound(later), rel_tol=PLATEAU) for bound in (min, max))


def do_nodes_agree(history: Sequence[Record], size: float, accuracy: float = ACCURACY) -> bool:
    """Whether the nodes' last distance from their mean is at most a share `accuracy` of the size of x."""
    spreads = [_read_spread(record) for record in history]
    return spreads[-1] <= accuracy * max(size, *spreads)  # the size is 0 if start and optimum are


def _read_spread(record: Record) -> float:
    return math.sqrt(_read(record, "consensus"))


def _read(record: Record, name: str | None) -> float:
    """A value of a record. If it is missing or null, NaN, which fails every comparison."""
    value = None if name is None else record.get(name)
    return math.nan if value is None else float(value)


@dataclass(frozen=True)
class Evidence:
    """The data from which a complete run gets its verdict.

    Attributes:
        history: Its evaluations.
        size: The norm of the first or the last mean, whichever is larger.
        epsilon: Machine epsilon of its parameters.
        has_objective: Whether `train_loss` is the whole objective. It lacks a regularizer whose value is unknown.
        tol: The user's tolerance, which replaces the default criteria.
        has_estimates: Whether the evaluations before the last one may have used subsets of the samples.
    """

    history: Sequence[Record]
    size: float
    epsilon: float
    has_objective: bool = True
    tol: float | None = None
    has_estimates: bool = False

    def judge(self) -> Verdict:
        """The verdict.

        >>> history = [{"step": k, "train_loss": 0.9**k, "grad_norm": 0.95**k, "consensus": 0} for k in range(300)]
        >>> Evidence(history[:20], 1.0, 1e-16).judge(), Evidence(history, 1.0, 1e-16).judge()
        ('still improving', 'converged')
        """
        has_converged = self._has_converged()
        is_stationary = has_converged and get_measure(self.history[-1]) in GRADIENT_MEASURES  # such as a saddle point
        if self.has_objective and self._decrease < -self._loss_rounding and not is_stationary:
            return "worse than its start"
        if has_converged:
            return "converged"
        measure = get_measure(self.history[-1])
        is_loss_falling = self.has_objective and self._is_falling("train_loss", self._loss_rounding)
        # Near the optimum, the measure shows progress that is below the rounding of the loss.
        is_measure_falling = self._is_falling(measure, ACCURACY * abs(self._last(measure)))
        return "still improving" if is_loss_falling or is_measure_falling else "stalled"

    def _last(self, name: str | None) -> float:
        return _read(self.history[-1], name)

    @cached_property
    def _start(self) -> Record:
        """The first record, or the second one if the run has started outside the set."""
        if len(self.history) > 1 and self._starts_outside():
            return self.history[1]
        return self.history[0]

    def _starts_outside(self) -> bool:
        first, second = self.history[:2]
        gap = _read(first, "fw_gap")
        if gap < 0:  # an oracle that maximizes also starts like this, but its gaps never exceed zero
            return _read(second, "fw_gap") > -math.sqrt(self.epsilon) * gap
        if first.get("feasibility") is not None:
            return _read(first, "feasibility") > math.sqrt(self.epsilon) * self.size
        # A set with only an oracle: for a convex f, none of its points has a loss below f(x) - fw_gap.
        lower_bound = self._last("train_loss") - abs(self._last("fw_gap"))
        return _read(first, "train_loss") < lower_bound - self._loss_rounding

    @property
    def _decrease(self) -> float:
        return _read(self._start, "train_loss") - self._last("train_loss")

    @property
    def _loss_rounding(self) -> float:
        return ROUNDING * self.epsilon * abs(self._last("train_loss"))

    def _has_converged(self) -> bool:
        if self._has_negative_gap():
            return False
        if self.tol is not None:
            return is_within_tolerance(self.history[-1], self.tol)
        if self._last("feasibility") > math.sqrt(self.epsilon) * self.size:
            return False
        if not do_nodes_agree(self.history, self.size):
            return False
        # Below zero, the given point is not the optimum.
        if 0 <= self._last("suboptimality") <= ACCURACY * _read(self._start, "suboptimality"):
            return True
        return self._is_gap_small() if "fw_gap" in self.history[-1] else self._is_gradient_small()

    def _has_negative_gap(self) -> bool:
        """Whether a gap shows that the oracle does not minimize, or that the mean is outside the set."""
        gaps = [_read(record, "fw_gap") for record in self.history if record["step"] >= self._start["step"]]
        rounding = math.sqrt(self.epsilon) * max(map(abs, gaps)) + self._loss_rounding
        return any(gap < -rounding for gap in gaps)

    def _is_gap_small(self) -> bool:
        """The gap oscillates, and an earlier one still holds unless the loss has risen since."""
        loss = self._last("train_loss")
        exact = self.history[-1:] if self.has_estimates else self.history
        bounds = [_read(record, "fw_gap") + max(0.0, loss - _read(record, "train_loss")) for record in exact]
        return any(bound <= ACCURACY * self._decrease + self._loss_rounding for bound in bounds)

    def _is_gradient_small(self) -> bool:
        name = get_measure(self.history[-1])
        norm = self._last(name)
        first = next((_read(record, name) for record in self.history if record.get(name or "") is not None), math.nan)
        if first == 0 and abs(self._decrease) > self._loss_rounding:  # a constant in place of the real gradient
            return False
        if norm <= ROUNDING * self.epsilon * first:
            return True
        middle = self._select_until(0.5)[-1]
        if norm <= GRADIENT_RATIO * first and norm <= GRADIENT_DECAY * _read(middle, name):
            return True
        if middle["step"] and self._is_falling("train_loss", self._loss_rounding):
            return False
        # Rounding errors add up in the state of a method such as BEER. Its gradient then levels off far above the
        # machine epsilon, or grows again, while the loss stays the same.
        margin = self._loss_rounding + math.sqrt(self.epsilon) * self._decrease
        alike = [record for record in self.history if self._last("train_loss") <= _read(record, "train_loss") + margin]
        return any(_read(record, name) <= self.epsilon ** (2 / 3) * first for record in [*alike, self.history[-1]])

    def _select_until(self, share: float) -> list[Record]:
        """The records up to a share of the run."""
        return [record for record in self.history if record["step"] <= share * self.history[-1]["step"]]

    def _is_falling(self, name: str | None, margin: float) -> bool:
        """Whether all values in the last quarter are below all in the first half, which noise rarely achieves."""
        late = self.history[len(self._select_until(0.75)) :] or self.history[-1:]
        early = [record for record in self._select_until(0.5) if record["step"] >= self._start["step"]]
        lowest = min((_read(record, name) for record in early), default=math.nan)
        return all(_read(record, name) < lowest - margin for record in late)
