"""Formats columns of means and standard deviations for the terminal."""

import math
from collections.abc import Sequence

from gossipsim.config.trainer_options import read_cost_budget
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.statistics import Comparison

MAX_FIXED_RATIO = 1e3
"""A column whose largest and smallest means differ by more than this factor uses scientific notation."""

FIXED_RANGE = (1e-3, 1e6)
"""A column with a nonzero mean outside of this range of magnitudes uses scientific notation."""


def format_bytes(value: float, spread: float | None = None) -> str:
    """
    >>> format_bytes(20480), format_bytes(1.06e9, 0.0), format_bytes(1.06e9, 2.5e7)
    ('20.48 kB', '1.06 GB', '1.06 ± 0.025 GB')
    """
    units = ("B", "kB", "MB", "GB", "TB")
    power = next((power for power in range(len(units)) if abs(value) < 1000 ** (power + 1)), len(units) - 1)
    deviation = f" ± {spread / 1000**power:.2g}" if spread else ""
    return f"{value / 1000**power:.4g}{deviation} {units[power]}"


def format_budget(path: str, value: object) -> str:
    """A swept budget with its units; "" for any other setting.

    >>> format_budget("trainer.params.budget", {"bytes_sent": 3e6}), format_budget("trainer.params.budget.sim_time", 8)
    ('3 MB', '8 s')
    """
    parent, _, name = path.rpartition(".")
    if parent == "trainer.params.budget":
        value = {name: value}
    elif path != "trainer.params.budget":
        return ""
    limits = read_cost_budget({"params": {"budget": value}})
    texts = [f"{limit:g} s" if counter == "sim_time" else format_bytes(limit) for counter, limit in limits.items()]
    return " and ".join(texts)


def format_comparison(comparison: Comparison, scale: float = 1.0) -> tuple[str, str]:
    """The size of a difference or factor, and its interval or why it has none. `scale` multiplies a difference."""
    size = f"{scale * comparison.difference:+.3g}" if comparison.difference else "0"
    if comparison.factor is not None:
        size = f"×{comparison.factor:.3g}"
    if comparison.factor_low is not None:
        return size, f"[×{comparison.factor_low:.3g}, ×{comparison.factor_high:.3g}]"
    if comparison.low is None or comparison.high is None:
        return size, comparison.untested
    return size, f"[{scale * comparison.low:+.3g}, {scale * comparison.high:+.3g}]"


def format_column(statistics: Sequence[tuple[float | None, float | None]], metric: str = "") -> list[str]:
    """Formats pairs of mean and standard deviation as texts of equal length, with aligned decimal points and ± signs.

    >>> format_column([(0.97, 0.0033), (12.5, 0.27), (0.5, None), (None, None)])
    [' 0.970 ± 0.003', '12.500 ± 0.270', ' 0.500        ', ' -            ']
    >>> format_column([(0.09478, 0.021), (2.817e-13, 8e-15)])
    ['9.478e-02 ± 2.1e-02', '2.817e-13 ± 8.0e-15']
    """
    if resolve_metric(metric).unit == "bytes":
        return ["-" if mean is None else format_bytes(mean, std) for mean, std in statistics]
    if resolve_metric(metric).field == "step":
        return ["-" if mean is None else f"{mean:,.0f}" for mean, _ in statistics]
    means = [mean for mean, _ in statistics]
    deviations = [std for _, std in statistics]
    mean_format, std_format = _choose_formats(means, deviations)
    mean_texts = _align_points(["-" if mean is None else format(mean, mean_format) for mean in means])
    std_texts = _align_points(["" if std is None else format(std, std_format) for std in deviations])
    texts = [f"{mean} ± {std}" if std.strip() else mean for mean, std in zip(mean_texts, std_texts, strict=True)]
    width = max(map(len, texts))
    return [text.ljust(width) for text in texts]


def _choose_formats(means: Sequence[float | None], deviations: Sequence[float | None]) -> tuple[str, str]:
    """Format specifications for the means and for the standard deviations of a column.

    The largest mean gets at least four significant digits and the smallest three. The largest deviation gets two and
    the smallest one, but deviations have no more decimals than means.
    """
    sizes = [abs(mean) for mean in means if mean and math.isfinite(mean)] or [1.0]
    smallest, largest = min(sizes), max(sizes)
    if largest > MAX_FIXED_RATIO * smallest or smallest < FIXED_RANGE[0] or largest >= FIXED_RANGE[1]:
        return ".3e", ".1e"
    decimals = max(_count_decimals(largest, digits=4), _count_decimals(smallest, digits=3))
    spreads = [std for std in deviations if std and math.isfinite(std)]
    needed = (
        max(_count_decimals(max(spreads), digits=2), _count_decimals(min(spreads), digits=1)) if spreads else decimals
    )
    return f".{decimals}f", f".{min(needed, decimals)}f"


def _count_decimals(value: float, *, digits: int) -> int:
    """The number of decimals that show `digits` significant digits of a positive value."""
    return max(0, digits - 1 - math.floor(math.log10(value)))


def _align_points(numbers: Sequence[str]) -> list[str]:
    """Pads numbers to equal length, so that their decimal points are in the same position."""
    parts = [text.partition(".") for text in numbers]
    left = max(len(integer) for integer, _, _ in parts)
    texts = [integer.rjust(left) + point + fraction for integer, point, fraction in parts]
    width = max(map(len, texts))
    return [text.ljust(width) for text in texts]
