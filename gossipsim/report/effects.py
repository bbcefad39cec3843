"""The effect of each swept setting on one metric, for the headline of the report.

For each combination of the other settings, the best value of a setting is compared with its worst. Since these two are
picked from k values, the p-value of their t-test is multiplied by the k (k - 1) / 2 pairs (Bonferroni). They also
differ if the best value is significantly better than each of the others, which is the asterisk of the tables.
"""

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from gossipsim.config.names import shorten_paths
from gossipsim.report.facets import METHODS, Setting, add_dependent
from gossipsim.report.labels import join_words
from gossipsim.report.metrics import clamp_rounding_error, format_number, rank_cells
from gossipsim.report.provenance import format_count
from gossipsim.report.tables import get_ranking_mean, get_ranking_mode, has_clear_winner
from gossipsim.results import Cell, compare
from gossipsim.results.statistics import LEVEL, ROUNDING
from gossipsim.utils.containers import group_by

MAX_NAMED = 4  # combinations that a sentence names
_MIN_NARROWING = 2.0  # ratio of two gaps from which it is worth a sentence


@dataclass(frozen=True)
class Contrast:
    """The values of one setting at one combination of the others, the ``context``.

    ``names`` and ``means`` are ordered from best to worst. ``p`` compares the two ends; None if they are ``untested``,
    which is the reason. ``is_clear``: the best is significantly better than each of the others. ``lost_seeds`` counts
    the runs without a value, also in cells that are left out.
    """

    context: str
    names: list[str]
    means: list[float]
    p: float | None
    untested: str = ""
    is_clear: bool = False
    lost_seeds: int = 0

    @property
    def gap(self) -> float:
        return 0.0 if self.is_equal else abs(self.means[0] - self.means[-1])

    @property
    def is_equal(self) -> bool:
        return math.isclose(self.means[0], self.means[-1], rel_tol=ROUNDING)

    @property
    def is_significant(self) -> bool:
        return not self.is_equal and (self.is_clear or (self.p is not None and self.p < LEVEL))

    @property
    def winner(self) -> str | None:
        """The best value, unless another one is equal to it."""
        return None if math.isclose(*self.means[:2], rel_tol=ROUNDING) else self.names[0]

    @property
    def verdict(self) -> str:
        lost = f"{format_count(self.lost_seeds, 'seed')} lost" if self.lost_seeds else ""
        return "; ".join(filter(None, (self._describe_test(), lost)))

    def _describe_test(self) -> str:
        if self.p is None or self.is_equal:
            return ""
        if self.is_clear and len(self.names) > 2:
            return "significantly better than each of the others"
        p_text = "p < 0.001" if self.p < 0.001 else f"p = {self.p:.2g}"
        return f"{'significant' if self.is_significant else 'not significant'}, {p_text}"


@dataclass(frozen=True)
class Effect:
    """One swept setting, or several that are zipped."""

    setting: str
    contrasts: list[Contrast]
    is_method: bool = False

    @property
    def size(self) -> float:
        """The mean distance between two of its values. Unlike the gap, it does not grow with their number."""
        pairs = (pair for contrast in self.contrasts for pair in itertools.combinations(contrast.means, 2))
        return statistics.fmean(abs(first - second) for first, second in pairs)

    @property
    def summary(self) -> str:
        """One sentence for all contrasts: the value that is best most often, and the size of the gaps."""
        wins = Counter(contrast.winner for contrast in self.contrasts if contrast.winner).most_common(1)
        leader = "".join(f"{name} is best in {count} of {len(self.contrasts)} cases. " for name, count in wins)
        gaps = [contrast.gap for contrast in self.contrasts]
        significant = sum(contrast.is_significant for contrast in self.contrasts)
        tests = f", significant in {significant}" if any(c.p is not None for c in self.contrasts) else ""
        return f"{leader}Gaps: {min(gaps):.2g} to {max(gaps):.2g}{tests}."


def measure_effects(cells: Sequence[Cell], settings: Mapping[str, Setting], metric: str) -> list[Effect]:
    """The effect of each setting, methods first. Cells with diverged seeds or without a value are left out."""
    if get_ranking_mode(cells, metric) is None:
        return []
    usable = [cell for cell in cells if get_ranking_mean(cell, metric) is not None]
    short_names = dict(zip(settings, shorten_paths(list(settings)), strict=True))
    effects: dict[frozenset[str], Effect] = {}
    for path in reversed(list(settings)):
        varied = add_dependent(cells, settings, [path])
        name_context = partial(_name, {other: key for other, key in settings.items() if other not in varied})
        groups = group_by(rank_cells(usable, metric), name_context)
        contexts = dict.fromkeys(map(name_context, usable))  # in configuration order
        whole = group_by(cells, name_context)
        contrasts = [
            _contrast(name, groups[name], whole[name], varied, metric) for name in contexts if len(groups[name]) > 1
        ]
        if contrasts:
            title = " and ".join(map(short_names.__getitem__, varied))
            is_method = any(name.startswith(METHODS) for name in varied)
            effects.setdefault(frozenset(varied), Effect(title, contrasts, is_method))
    return list(effects.values())


def order_effects(effects: Sequence[Effect]) -> list[Effect]:
    """Methods and their parameters before graphs, data and other conditions; within each, the largest effect first."""
    return sorted(effects, key=lambda effect: (not effect.is_method, -effect.size))


def _name(settings: Mapping[str, Setting], cell: Cell) -> str:
    return ", ".join(filter(None, (key(cell) for key in settings.values())))


def _contrast(
    context: str, ranked: Sequence[Cell], cells: Sequence[Cell], varied: Mapping[str, Setting], metric: str
) -> Contrast:
    """`cells` are all cells of the context, even those that cannot be `ranked`."""
    comparison = compare(ranked[0], ranked[-1], metric)
    p = None if comparison is None or comparison.p is None else min(1.0, math.comb(len(ranked), 2) * comparison.p)
    means = [clamp_rounding_error(cell.statistics(metric)[0] or 0.0, metric) for cell in ranked]
    return Contrast(
        context,
        [_name(varied, cell) for cell in ranked],
        means,
        p,
        untested=comparison.untested if comparison else "",
        is_clear=has_clear_winner(cells, metric),
        lost_seeds=sum(len(cell.runs) - len(cell.values(metric)) for cell in cells),
    )


def describe_winners(effect: Effect, label: str, extreme: str) -> str:
    """Which value of a setting is best, and for which values of the others; `extreme` is "highest" or "lowest"."""
    wins: dict[str, list[str]] = {}
    for contrast in effect.contrasts:
        if contrast.winner is not None:
            wins.setdefault(contrast.winner, []).append(contrast.context)
    total = len(effect.contrasts)
    if not wins:
        return f"No single {effect.setting} has the {extreme} mean {label}."
    clauses: list[str] = []
    for name, contexts in sorted(wins.items(), key=lambda item: -len(item[1]))[:MAX_NAMED]:
        is_short = total <= MAX_NAMED and not any(", " in context for context in contexts)
        cases = f"with {join_words(contexts)}" if is_short else f"in {len(contexts)} of {total} cases"
        clauses.append(f"{name} {cases}" if clauses else f"{name} has the {extreme} mean {label} {cases}")
    return f"{'; '.join(clauses)}."


def describe_narrowing(effect: Effect, metric: str, label: str, extreme: str) -> str:
    """A sentence if one method depends much less on this setting than another, by improving its worst case; else ""."""
    by_gap = sorted(effect.contrasts, key=lambda contrast: contrast.gap)
    narrow = by_gap[0]
    wide = by_gap[-1]
    improves = narrow.means[-1] > wide.means[-1] if extreme == "highest" else narrow.means[-1] < wide.means[-1]
    if not improves or wide.gap < _MIN_NARROWING * narrow.gap or wide.is_equal or {*narrow.names} != {*wide.names}:
        return ""
    before, after = (format_number(contrast.gap, metric) for contrast in (wide, narrow))
    return (
        f"{narrow.context} narrows the gap in {label} between the best and the worst "
        f"{effect.setting} from {before} ({wide.context}) to {after}."
    )


def describe_significance(effects: Sequence[Effect]) -> str:
    """How often the best and the worst value of the first setting differ, and how often the best beats all others."""
    first = effects[0]
    if all(contrast.p is None for contrast in first.contrasts):
        reasons = {contrast.untested for effect in effects for contrast in effect.contrasts if not contrast.is_equal}
        if "one seed only" in reasons:
            return "With one seed, these differences may be chance."
        return "Differences without variance between seeds have no test." if "no variance" in reasons else ""
    count = sum(contrast.is_significant for contrast in first.contrasts)
    cases = format_count(len(first.contrasts), "case")
    text = (
        f"The gap between the best and the worst {first.setting} is significant at the 5% level in {count} of {cases}"
    )
    if count and any(len(contrast.names) > 2 for contrast in first.contrasts):
        text += f", and the lead over each of the others in {sum(contrast.is_clear for contrast in first.contrasts)}"
    return f"{text} (not corrected for the number of cases)."
