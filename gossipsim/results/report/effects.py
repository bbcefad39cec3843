"""The sentences about the lead of one cell, the doubt about it, and the effect of each swept setting."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossipsim.results.cells import Cell, name_label
from gossipsim.results.contest import Doubt, Reason, doubt_comparison
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.effects import Margin, PairTests, run_pair_tests
from gossipsim.results.report.facets import Setting, add_dependent, group_with_baselines
from gossipsim.results.report.metrics import is_share
from gossipsim.results.report.provenance import format_count
from gossipsim.results.rivals import METHODS, compares_topologies, get_contest_mode
from gossipsim.results.running_statistics import name_statistics
from gossipsim.results.statistics import Comparison
from gossipsim.spec.config.names import shorten_paths

_FEW_SEEDS = 5  # with fewer, an interval reaches more than three standard errors to each side
_MAX_DIGITS = 6  # on either side of the point; longer numbers are easier to read with an exponent
_ROUGH_FACTOR = 1000  # from here on, a factor is rounded to three digits

_REASONS: dict[Reason, str] = {
    "equal": "their means are equal",
    "one seed": "with one seed, that may be chance",
    "no variance": "there is no test without variance between the seeds",
    "lost seeds": "there is no test with lost seeds",
    "negative error": "there is no test with a negative error",
    "opposite order": "the seeds that both have give the opposite order",
    "evaluation batches": "the batch sizes of the evaluations may explain that (set eval_batch_size)",
    "some seeds converge": "some seeds of both converge",
    "some seeds reach": "some seeds of both reach the target",
    "sparse evaluations": "the evaluations are too sparse to be sure (use a smaller eval_every)",
}


def explain_doubt(doubt: Doubt) -> str:
    """The clause that follows "but"."""
    if doubt.reason == "running statistics":
        return f"the {name_statistics([doubt.cell])} may explain that, since the averaged models do not confirm it"
    if doubt.reason != "chance":
        return _REASONS[doubt.reason]
    if doubt.seeds < _FEW_SEEDS:
        return f"{doubt.seeds} seeds are too few to be sure"
    return f"with {doubt.seeds} seeds, that may be chance"


@dataclass(frozen=True)
class Gap:
    """A margin for a sentence, with the names of the ``better`` and the ``worse`` cell."""

    margin: Margin
    better: str
    worse: str
    in_points: bool = False
    ratio: float | None = None
    """The worse mean over the better one, for a sentence that states these means instead of an interval."""

    @property
    def comparison(self) -> Comparison:
        return self.margin.comparison

    @property
    def size(self) -> float:
        return self.comparison.difference

    @property
    def factor(self) -> float | None:
        return self.ratio or self.comparison.factor

    @property
    def amount(self) -> float:
        return self.factor or self.size

    def describe(self, verb: str) -> str:
        """Such as "tracking beats gossip by 4.2 points (ring; 95% interval: 1.1 to 7.3)"."""
        remarks = [self.margin.context] if self.margin.context else []
        ends = self.comparison.low, self.comparison.high
        if self.comparison.factor_low is not None:
            ends = self.comparison.factor_low, self.comparison.factor_high
        amount, *interval = self.format_beside(*(end for end in ends if end is not None))
        if interval:
            remarks.append(f"95% interval: {' to '.join(interval)}")
        text = f"{self.better} {verb} {self.worse} by {self.add_unit(amount)}"
        return f"{text} ({'; '.join(remarks)})" if remarks else text

    def format_size(self) -> str:
        """Such as "4.2 points" or "a factor of 1,200"."""
        return self.add_unit(*self.format_beside())

    def add_unit(self, amount: str) -> str:
        if self.factor is not None:
            return f"a factor of {amount}" if self.ratio else f"a factor of {amount} in the geometric mean"
        return f"{amount} points" if self.in_points else amount

    def format_beside(self, *others: float) -> list[str]:
        """Its amount and the other numbers of its sentence, with the decimals that the smallest one needs."""
        values = [value * (100 if self.in_points else 1) for value in (self.amount, *others)]
        sizes = [abs(value) for value in values if value]
        first_digit = -math.floor(math.log10(min(sizes)))
        decimals = min(max(first_digit + 2, 0), _MAX_DIGITS)
        if self.in_points:
            decimals = 1 if first_digit <= 0 else max(2, first_digit)
        elif self.factor is not None and 1 < self.factor < 1.005:  # three digits would print it as 1
            decimals = -math.floor(math.log10(self.factor - 1))
        elif first_digit >= _MAX_DIGITS or max(sizes) >= (_ROUGH_FACTOR if self.factor else 10**_MAX_DIGITS):
            return ["−" * (value < 0) + f"{float(f'{abs(value):.3g}'):,g}" for value in values]
        while decimals > int(self.in_points) and all(f"{value:.{decimals}f}".endswith("0") for value in values):
            decimals -= 1
        return [f"{value:,.{decimals}f}".replace("-", "−") for value in values]


@dataclass(frozen=True)
class Effect:
    """One swept setting, or several that are zipped.

    Attributes:
        largest: The largest gap; None if all means are equal.
        significant: The largest significant gap, or None.
    """

    setting: str
    tests: PairTests
    largest: Gap | None
    significant: Gap | None
    is_method: bool

    @property
    def stated(self) -> Gap | None:
        """The gap in its sentence: the largest significant one, else the largest."""
        return self.significant or self.largest

    def describe(self) -> str:
        """The size of the stated gap, and then any doubt about it."""
        gap = self.stated
        if gap is None:
            return "No difference."
        if self.significant:
            return f"{gap.describe('beats')}."
        doubt = explain_doubt(gap.margin.doubt or doubt_comparison(gap.margin.worse, gap.comparison))
        if gap.margin.doubt is None:
            doubt += f" among {format_count(self.tests.pairs, 'pair')}"
        return f"{gap.describe('leads')}, but {doubt}."


def measure_effects(cells: Sequence[Cell], settings: Mapping[str, Setting], metric: str) -> list[Effect]:
    """The effect of each setting: methods before conditions, significant ones first, then the largest.

    Cells with lost seeds or without a value are left out.
    """
    if get_contest_mode(cells, metric) is None:
        return []
    methods = (TOPOLOGY,) if compares_topologies(cells) else METHODS
    short_names = dict(zip(settings, shorten_paths(list(settings)), strict=True))
    tested: dict[frozenset[str], tuple[Mapping[str, Setting], PairTests, bool]] = {}
    for path in reversed(list(settings)):
        varied = add_dependent(cells, settings, [path])
        others = {other: key for other, key in settings.items() if other not in varied}
        tests = run_pair_tests(group_with_baselines(cells, others.values()), metric)
        if tests.pairs:
            is_method = any(name.startswith(methods) for name in varied)
            tested.setdefault(frozenset(varied), (varied, tests, is_method))

    # A reader takes the largest of the methods' effects, so these share the level.
    sharing = sum(is_method for *_, is_method in tested.values()) or len(tested)
    effects = []
    for names, tests, is_method in tested.values():
        title = " and ".join(name_label(short_names[name], cells) for name in names)
        largest = name_margin(next(iter(tests.margins), None), names, metric)
        significant = name_margin(tests.find_significant(sharing), names, metric)
        effects.append(Effect(title, tests, largest, significant, is_method))
    return sorted(effects, key=_rank_effect)


def _rank_effect(effect: Effect) -> tuple[bool, bool, float]:
    return not effect.is_method, effect.significant is None, -effect.stated.size if effect.stated else 0.0


def _name(settings: Mapping[str, Setting], cell: Cell) -> str:
    return ", ".join(filter(None, (key(cell) for key in settings.values())))


def name_margin(margin: Margin | None, varied: Mapping[str, Setting], metric: str) -> Gap | None:
    """The margin with the values of its two cells in these settings."""
    if margin is None:
        return None
    in_points = is_share([margin.better, margin.worse], metric)
    return Gap(margin, _name(varied, margin.better), _name(varied, margin.worse), in_points)
