"""Statistics over seeds: mean, standard deviation, confidence interval, and the comparison of two cells.

For n values with mean m and standard deviation s (n - 1), the 95% confidence interval is m ± t s/√n, where t is the
97.5% quantile of Student's t distribution with n - 1 degrees of freedom. Two cells that share seeds are compared by a
paired t-test, which cancels the effect of the seed; others by Welch's t-test, which allows unequal variances. A single
value has neither a standard deviation nor an interval.

Source: Welch, "The generalization of Student's problem when several different population variances are involved",
Biometrika 34, 1947.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

import numpy as np

CONFIDENCE = 0.95


@dataclass(frozen=True)
class Summary:
    """``std`` uses n - 1; ``ci95`` is half the width of the confidence interval. Both are None for a single value."""

    n: int
    mean: float
    std: float | None
    ci95: float | None


@dataclass(frozen=True)
class Comparison:
    """The difference between two cells.

    Attributes:
        n: number of pairs, or of values in the smaller cell.
        difference: mean of the first minus mean of the second, over the shared seeds if paired.
        low: lower end of the 95% confidence interval of the difference; None with too few seeds.
        high: its upper end.
        p: two-sided p-value of "no difference".
        paired: paired by seed; else Welch's test.
    """

    n: int
    difference: float
    low: float | None
    high: float | None
    p: float | None
    paired: bool

    @property
    def undecided(self) -> bool:
        """Whether the interval contains 0; False without an interval."""
        return self.low is not None and self.high is not None and self.low <= 0 <= self.high


class Sample(Protocol):
    """Anything with a value per seed, such as a :class:`gossipsim.results.Cell`."""

    def values(self, metric: str) -> Mapping[int, float]:
        """The value of each seed."""
        ...


def summarize(values: Iterable[float]) -> Summary | None:
    """Mean, standard deviation and interval; None without values. NaN and infinities propagate to the mean.

    >>> summarize([1.0, 2.0, 3.0])
    Summary(n=3, mean=2.0, std=1.0, ci95=2.4841377117503303)
    >>> summarize([5.0])
    Summary(n=1, mean=5.0, std=None, ci95=None)
    """
    sample = np.array(list(values), dtype=float)
    if not sample.size:
        return None
    with np.errstate(invalid="ignore"):  # inf - inf
        mean = float(sample.mean())
    if sample.size == 1:
        return Summary(1, mean, None, None)
    if not math.isfinite(mean):
        return Summary(sample.size, mean, math.nan, math.nan)
    std = float(sample.std(ddof=1))
    return Summary(sample.size, mean, std, compute_t_quantile(sample.size - 1) * std / math.sqrt(sample.size))


def compare(a: Sample, b: Sample, metric: str) -> Comparison | None:
    """`a` minus `b`: paired if they share at least two seeds, else by Welch's test.

    Args:
        a: A :class:`Cell`, or anything else with a value per seed.
        b: The cell to compare it with.
        metric: A recorded metric, such as "test_accuracy". Its final values are compared.

    Returns:
        None if one of them has no value, or one that is not finite. Without any variance, p is 1 if the values are
        equal, else 0.
    """
    return compare_values(a.values(metric), b.values(metric))


def compare_values(values_a: Mapping[int, float], values_b: Mapping[int, float]) -> Comparison | None:
    """:func:`compare` for values by seed."""
    if not values_a or not values_b or not all(map(math.isfinite, [*values_a.values(), *values_b.values()])):
        return None
    shared = [seed for seed in values_a if seed in values_b]
    if len(shared) >= 2 or len(shared) == len(values_a) == len(values_b):
        differences = np.array([values_a[seed] - values_b[seed] for seed in shared])
        error = float(differences.std(ddof=1)) / math.sqrt(len(shared)) if len(shared) > 1 else math.nan
        return _run_t_test(len(shared), float(differences.mean()), error, len(shared) - 1, paired=True)
    first, second = np.array(list(values_a.values())), np.array(list(values_b.values()))
    difference, n = float(first.mean() - second.mean()), min(first.size, second.size)
    if n < 2:
        return _run_t_test(n, difference, math.nan, 0, paired=False)
    squares = [float(sample.var(ddof=1)) / sample.size for sample in (first, second)]
    total = sum(squares)
    share = squares[0] / total if total > 0 else 0.0
    dof = 1 / (share**2 / (first.size - 1) + (1 - share) ** 2 / (second.size - 1))
    return _run_t_test(n, difference, math.sqrt(total), dof, paired=False)


def _run_t_test(n: int, difference: float, error: float, dof: float, *, paired: bool) -> Comparison:
    """The t-test of a difference with its standard error."""
    if math.isnan(error):
        return Comparison(n, difference, None, None, None, paired)
    if error == 0:
        return Comparison(n, difference, difference, difference, 1.0 if difference == 0 else 0.0, paired)
    from scipy import special

    half = compute_t_quantile(dof) * error
    p = float(2 * special.stdtr(dof, -abs(difference / error)))
    return Comparison(n, difference, difference - half, difference + half, p, paired)


def compute_t_quantile(dof: float) -> float:
    """97.5% quantile of Student's t distribution."""
    from scipy import special  # imported in a third of the time that scipy.stats takes

    return float(special.stdtrit(dof, (1 + CONFIDENCE) / 2))
