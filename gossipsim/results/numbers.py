"""Numbers as text. Every table, on any medium, gets its digits from :func:`format_numbers`."""

import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Literal

from gossipsim.results.metrics import format_label, is_error
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.statistics import Comparison, Summary
from gossipsim.spec.config.trainer_options import WORK_COUNTERS, read_cost_budget

Spread = Literal["std", "ci95"]

_MAX_DECIMALS = 6
_SUM_ROUNDING = 1e-15  # equal values can get this relative spread, since their mean is rounded


@dataclass(frozen=True)
class Number:
    """A number in parts: ``(mean ± spread) x 10^exponent``, or with a unit."""

    mean: str
    spread: str = ""
    exponent: int | None = None
    unit: str = ""

    def to_text(self) -> str:
        inner = f"{self.mean} ± {self.spread}" if self.spread else self.mean
        if self.exponent is None:
            return f"{inner} {self.unit}" if self.unit else inner
        return f"({inner})e{self.exponent:+03d}" if self.spread else f"{inner}e{self.exponent:+03d}"

    def to_latex(self) -> str:
        inner = rf"{self.mean} \pm {self.spread}" if self.spread else self.mean
        if self.exponent is None:
            return rf"{inner}\,\mathrm{{{self.unit}}}" if self.unit else inner
        return rf"{f'({inner})' if self.spread else inner} \times 10^{{{self.exponent}}}"


def format_numbers(summaries: Sequence[Summary], metric: str = "", spread: Spread = "std") -> list[Number]:
    """Numbers that are compared with each other, in one notation.

    They get two digits of the typical spread, or four digits without a spread. Values that span decades get powers
    of ten.

    >>> [number.to_text() for number in format_numbers([Summary(3, 0.97, 0.0033), Summary(3, 12.5, 0.027)])]
    ['0.970 ± 0.003', '12.500 ± 0.027']
    >>> [number.to_text() for number in format_numbers([Summary(3, 0.09478, 0.021), Summary(1, 2.817e-13)])]
    ['(9.48 ± 2.10)e-02', '2.82e-13']
    """
    resolved = resolve_metric(metric)
    pairs = [
        (each.mean, 0.0 if clean_spread(each.mean, each.std) == 0 else getattr(each, spread)) for each in summaries
    ]
    if resolved.unit == "bytes":
        return list(itertools.starmap(_split_bytes, pairs))
    sizes = [abs(mean) for mean, _ in pairs if math.isfinite(mean) and mean]
    widths = [width for _, width in pairs if width and math.isfinite(width)]
    # With fixed decimals, the best error would keep one digit or none.
    max_ratio = 1e2 if is_error(resolved.field) else 1e4
    if resolved.field == "step" or (not widths and all(size == int(size) < 1e7 for size in sizes)):
        decimals = 0
    elif sizes and (not 1e-2 <= statistics.median(sizes) < 1e5 or max(sizes) > max_ratio * min(sizes)):
        return list(itertools.starmap(_split_exponent, pairs))
    else:
        scale = statistics.median(widths) if widths else min(statistics.median(sizes) / 100, *sizes)
        decimals = min(max(1 - math.floor(math.log10(scale)), 0), _MAX_DECIMALS)
    return [Number(f"{mean:.{decimals}f}", format_spread(width, decimals)) for mean, width in pairs]


def format_number(mean: float, metric: str = "", std: float | None = None) -> str:
    """A single value, or a mean with its standard deviation.

    >>> format_number(20480, "bytes_sent"), format_number(0.98765432), format_number(0.91234, std=0.00456)
    ('20.48 kB', '0.9877', '0.9123 ± 0.0046')
    >>> format_number(2_598_000, "bytes_sent", std=4.2), format_number(2_600_000, "bytes_sent", std=4200)
    ('2.598 MB', '2.600 ± 0.004 MB')
    """
    return format_numbers([Summary(1, mean, std)], metric)[0].to_text()


def _split_exponent(mean: float, spread: float | None) -> Number:
    size = mean or spread
    if not size or not math.isfinite(size):
        return Number(f"{mean:.0f}", str(spread or ""))
    exponent = int(f"{size:.2e}".partition("e")[2])
    magnitude = 10.0**exponent
    return Number(f"{mean / magnitude:.2f}", format_spread(spread and spread / magnitude, 2), exponent)


def _split_bytes(mean: float, spread: float | None) -> Number:
    units = ("B", "kB", "MB", "GB", "TB")
    power = next((power for power in range(len(units)) if abs(mean) < 1000 ** (power + 1)), len(units) - 1)
    size = mean / 1000**power
    decimals = max(4 - len(f"{abs(size):.0f}"), 0)
    deviation = round((spread or 0.0) / 1000**power, decimals)
    if not deviation:  # seeds often differ by a few bytes, which is less than the rounding of the mean
        return Number(f"{size:.4g}", unit=units[power])
    return Number(f"{size:.{decimals}f}", f"{deviation:.{decimals}f}", unit=units[power])


def clean_spread(mean: float | None, spread: float | None) -> float | None:
    """The spread, or 0 if the values behind it are equal."""
    if mean and spread and spread < _SUM_ROUNDING * abs(mean):
        return 0.0
    return spread


def format_spread(spread: float | None, decimals: int) -> str:
    """A spread without an exponent. It gets more `decimals` if it would show as zero.

    >>> format_spread(0.0123, 3), format_spread(2.6e-5, 3)
    ('0.012', '0.00003')
    """
    if spread is None:
        return ""
    if spread and not round(spread, decimals):
        return f"{Decimal(f'{spread:.1g}'):f}"
    return f"{spread:.{decimals}f}"


def format_bytes(value: float) -> str:
    return _split_bytes(value, None).to_text()


def format_byte_range(low: float, high: float) -> str:
    """A range of sizes, with two significant digits. It gets more if both ends would look the same.

    >>> format_byte_range(4.049e6, 9.254e6), format_byte_range(291.2e3, 3.494e6), format_byte_range(1.02e6, 1.04e6)
    ('4.0 to 9.3 MB', '291 kB to 3.5 MB', '1.02 to 1.04 MB')
    """
    sizes = _split_bytes(low, None), _split_bytes(high, None)
    for digits in (2, 3):
        texts = []
        for size in sizes:
            decimals = max(0, digits - len(size.mean.partition(".")[0])) if size.unit != "B" else 0
            texts.append(f"{float(size.mean):.{decimals}f}")
        if texts[0] != texts[1] or sizes[0].unit != sizes[1].unit:
            break
    first, second = (replace(size, mean=text).to_text() for size, text in zip(sizes, texts, strict=True))
    return f"{texts[0] if sizes[0].unit == sizes[1].unit else first} to {second}"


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
    if name in WORK_COUNTERS and name in limits:  # the path names the unit
        return f"{limits[name]:,.12g}"
    return format_limits(limits)


def format_limits(limits: Mapping[str, float]) -> str:
    """The limits of a budget by counter, as in "3 MB and 8 s"."""
    return " and ".join(itertools.starmap(_format_limit, limits.items()))


def _format_limit(counter: str, limit: float) -> str:
    if counter == "bytes_sent":
        return format_bytes(limit)
    return f"{limit:g} s" if counter == "sim_time" else f"{limit:,.12g} {format_label(counter)}"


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


def format_error(value: float) -> str:
    """An error for a sentence, with two digits.

    >>> [format_error(value) for value in (1e-10, 7.04e-4, 2.43, 0.0)]
    ['1e-10', '7e-4', '2.4', '0']
    """
    digits, exponent = f"{value:.1e}".split("e")
    if -2 <= int(exponent) < 4:
        return f"{float(f'{value:.2g}'):g}"
    return f"{digits.removesuffix('.0')}e{int(exponent)}"


def format_cost(value: float, counter: str) -> str:
    """A value of a counter for a sentence.

    >>> format_cost(9.8123, "sim_time"), format_cost(69_280_000, "bytes_sent"), format_cost(1200, "round")
    ('9.81 s', '69.3 MB', '1,200 rounds')
    """
    rounded = float(f"{value:.3g}")
    match resolve_metric(counter).unit:
        case "seconds":
            return f"{rounded:g} s"
        case "bytes":
            return format_bytes(rounded)
    noun = format_label(counter)
    if counter in ("epoch", "step", "round") and value != 1:
        noun += "s"
    return f"{round(value, 1):,.12g} {noun}"
