"""The effect of each swept setting on one metric, for the tests below the report's curves.

Each pair of cells that differ only in this setting has the t-test of :func:`gossipsim.results.compare`. Among many
pairs, some pass it by chance. So a pair counts only if the values of the setting differ as a whole at that combination
of the other settings (Fisher's protected test), with Bonferroni's correction for the number of combinations.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gossipsim.config.names import shorten_paths
from gossipsim.report.facets import Setting, add_dependent, group_with_baselines
from gossipsim.report.metrics import is_share
from gossipsim.report.provenance import format_count
from gossipsim.results import Cell, compare
from gossipsim.results.cells import clamp_rounding_error
from gossipsim.results.contest import Ranking, explain_doubt
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.rivals import METHODS, compares_topologies, get_contest_mode
from gossipsim.results.statistics import LEVEL, ROUNDING, Comparison, compute_anova_p, take_logarithms

MAX_EXTREMES = 8
"""Of many values, only this many of the best and of the worst are tested, since pairs grow quadratically."""


@dataclass(frozen=True)
class Gap:
    """Two values of a setting at one combination of the others, the ``context``.

    ``comparison`` is the higher of the two cells minus the lower one, so its difference is positive. ``doubt`` is why
    the :class:`~gossipsim.results.contest.Ranking` of the two does not confirm the gap; "" if it does.
    """

    context: str
    better: str
    worse: str
    cells: tuple[Cell, Cell]
    comparison: Comparison
    in_points: bool = False
    doubt: str = ""
    ratio: float | None = None
    """The worse mean over the better one, for a sentence without an interval."""

    @property
    def size(self) -> float:
        return self.comparison.difference

    @property
    def factor(self) -> float | None:
        return self.comparison.factor or self.ratio

    def describe(self, verb: str) -> str:
        """Such as "tracking beats gossip by 4.2 points (ring; 95% interval: 1.1 to 7.3)"."""
        text = f"{self.better} {verb} {self.worse} by {self.format_size()}"
        remarks = [self.context] if self.context else []
        low, high = self.comparison.low, self.comparison.high
        if self.comparison.factor_low is not None:
            low, high = self.comparison.factor_low, self.comparison.factor_high
        if low is not None and high is not None:
            remarks.append(f"95% interval: {self._format(low)} to {self._format(high)}")
        return f"{text} ({'; '.join(remarks)})" if remarks else text

    def format_size(self) -> str:
        """Such as "4.2 points" or "a factor of 1,200"."""
        if self.factor is not None:
            return f"a factor of {self.format_amount()}"
        text = self._format(self.size)
        if self.in_points:
            text += " point" if text == "1" else " points"
        return text

    def format_amount(self) -> str:
        """The number in :meth:`format_size`."""
        if self.factor is not None and 1 < self.factor < 1.005:  # three digits would print it as 1
            return f"{1 + float(f'{self.factor - 1:.1g}'):.15g}"
        return self._format(self.factor or self.size)

    def _format(self, value: float) -> str:
        scale = 100 if self.in_points else 1
        rounded = float(f"{scale * abs(value):.3g}")
        return "−" * (value < 0) + f"{rounded:,g}"


@dataclass(frozen=True)
class Effect:
    """One swept setting, or several that are zipped.

    Attributes:
        gaps: The pairs whose means differ, largest first.
        pairs: The number of all pairs.
        cells: The number of cells in them.
        p_values: For each context, the p-value of "all values are equal".
        has_clear_winners: Whether in each context, the best value is significantly better than each of the others.
        level: The level for all contexts together.
    """

    setting: str
    gaps: list[Gap]
    pairs: int
    cells: int
    p_values: Mapping[str, float]
    has_clear_winners: bool
    is_method: bool
    level: float = LEVEL

    @property
    def significant(self) -> Gap | None:
        """The largest significant gap."""
        for gap in self.gaps:
            is_protected = self.has_clear_winners or self.p_values[gap.context] * len(self.p_values) < self.level
            if not gap.doubt and is_protected:
                return gap
        return None

    @property
    def stated(self) -> Gap | None:
        """The gap in its sentence: the largest significant one, else the largest."""
        return self.significant or next(iter(self.gaps), None)

    def describe(self) -> str:
        """The size of the stated gap, and then any doubt about it."""
        gap = self.stated
        if gap is None:
            return "No difference."
        if self.significant:
            return f"{gap.describe('beats')}."
        doubt = gap.doubt or f"{explain_doubt(gap.comparison)} among {format_count(self.pairs, 'pair')}"
        return f"{gap.describe('leads')}, but {doubt}."


def measure_effects(cells: Sequence[Cell], settings: Mapping[str, Setting], metric: str) -> list[Effect]:
    """The effect of each setting: methods before conditions, significant ones first, then the largest.

    Cells with lost seeds or without a value are left out.
    """
    if get_contest_mode(cells, metric) is None:
        return []
    methods = (TOPOLOGY,) if compares_topologies(cells) else METHODS
    short_names = dict(zip(settings, shorten_paths(list(settings)), strict=True))
    effects: dict[frozenset[str], Effect] = {}
    for path in reversed(list(settings)):
        varied = add_dependent(cells, settings, [path])
        others = {other: key for other, key in settings.items() if other not in varied}
        contexts = group_with_baselines(cells, others.values())
        title = " and ".join(map(short_names.__getitem__, varied))
        effect = _measure_effect(title, contexts, varied, metric, any(name.startswith(methods) for name in varied))
        if effect.pairs:
            effects.setdefault(frozenset(varied), effect)

    # A reader takes the largest of the methods' effects, so these share the level.
    rivals = sum(effect.is_method for effect in effects.values()) or len(effects)
    return sorted((replace(effect, level=LEVEL / rivals) for effect in effects.values()), key=_rank_effect)


def _rank_effect(effect: Effect) -> tuple[bool, bool, float]:
    return not effect.is_method, effect.significant is None, -effect.stated.size if effect.stated else 0.0


def _name(settings: Mapping[str, Setting], cell: Cell) -> str:
    return ", ".join(filter(None, (key(cell) for key in settings.values())))


def _measure_effect(
    title: str, contexts: Mapping[str, Sequence[Cell]], varied: Mapping[str, Setting], metric: str, is_method: bool
) -> Effect:
    gaps = []
    pairs = 0
    compared: set[int] = set()
    p_values = {}
    are_clear = []
    for context, cells in contexts.items():
        ranking = Ranking(cells, metric)
        ranked = list(ranking.ranked)
        if len(ranked) < 2 or not ranking.has_direction:
            continue
        count = math.comb(len(ranked), 2)
        pairs += count
        compared.update(map(id, ranked))
        samples = [cell.values(metric) for cell in ranked]
        p_anova = compute_anova_p(take_logarithms(samples, metric) or samples)
        are_clear.append(ranking.is_clear)
        del ranked[MAX_EXTREMES:-MAX_EXTREMES]
        own = [
            gap for pair in itertools.combinations(ranked, 2) if (gap := measure_gap(context, *pair, varied, metric))
        ]
        gaps += own

        # The analysis of variance is strong with few seeds, and Bonferroni's bound if one cell has a large spread.
        p_values[context] = min([p_anova, *(count * gap.comparison.p for gap in own if gap.comparison.p is not None)])
    gaps.sort(key=lambda gap: (gap.comparison.factor or 1.0, gap.size), reverse=True)
    return Effect(title, gaps, pairs, len(compared), p_values, all(are_clear), is_method)


def measure_gap(context: str, better: Cell, worse: Cell, varied: Mapping[str, Setting], metric: str) -> Gap | None:
    """None if the means are equal up to rounding, or if the seeds that both have do not confirm their order."""
    means = [clamp_rounding_error(cell.statistics(metric)[0] or 0.0, metric, cell.complete) for cell in (better, worse)]
    higher, lower = (better, worse) if better.mode(metric) == "max" else (worse, better)
    comparison = compare(higher, lower, metric)
    if comparison is None or comparison.difference <= 0 or math.isclose(*means, rel_tol=ROUNDING):
        return None
    doubts = Ranking([better, worse], metric).doubts
    return Gap(
        context,
        _name(varied, better),
        _name(varied, worse),
        (better, worse),
        comparison,
        is_share([better, worse], metric),
        doubts[0][1] if doubts else "",
    )
