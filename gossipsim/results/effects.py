"""Whether a swept setting has an effect on a metric, and between which two cells it is the largest.

Each pair of cells that differ only in this setting has the t-test of :func:`gossipsim.results.compare`. Among many
pairs, some pass it by chance. So a pair counts only if the values of the setting differ as a whole at that combination
of the other settings (Fisher's protected test), with Bonferroni's correction for the number of combinations.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossipsim.results.cells import Cell, clamp_rounding_error
from gossipsim.results.contest import Doubt, Ranking
from gossipsim.results.statistics import LEVEL, ROUNDING, Comparison, compare, compute_anova_p, take_logarithms

MAX_EXTREMES = 8
"""Only this number of best values and of worst values are tested, since the number of pairs grows quadratically."""


@dataclass(frozen=True)
class Margin:
    """The lead of one cell over another.

    Attributes:
        context: The name of the settings that they share.
        comparison: The higher cell minus the lower one, so its difference is positive.
        doubt: Why the ranking of the two does not confirm the lead; None if it does.
    """

    context: str
    better: Cell
    worse: Cell
    comparison: Comparison
    doubt: Doubt | None


@dataclass(frozen=True)
class PairTests:
    """The tests of one swept setting, or of several that are zipped.

    Attributes:
        margins: The pairs whose means differ, largest first.
        pairs: The number of all pairs.
        cells: The number of cells in these pairs.
        p_values: For each context, the p-value of "all values are equal".
        has_clear_winners: Whether in each context, the best value is significantly better than each of the others.
    """

    margins: list[Margin]
    pairs: int
    cells: int
    p_values: Mapping[str, float]
    has_clear_winners: bool

    def find_significant(self, settings: int) -> Margin | None:
        """The largest significant margin, if this number of settings share the level of significance."""
        level = LEVEL / settings
        for margin in self.margins:
            is_protected = self.has_clear_winners or self.p_values[margin.context] * len(self.p_values) < level
            if margin.doubt is None and is_protected:
                return margin
        return None


def run_pair_tests(contexts: Mapping[str, Sequence[Cell]], metric: str) -> PairTests:
    """Tests the cells of each context against each other. Cells with lost seeds or without a value are left out."""
    margins = []
    pairs = 0
    compared: set[int] = set()
    p_values = {}
    are_clear = []
    for context, cells in contexts.items():
        ranking = Ranking(cells, metric)
        ranked = [cell for cell in ranking.ranked if not cell.is_biased(metric)]
        if len(ranked) < 2 or not ranking.has_direction:
            continue
        count = math.comb(len(ranked), 2)
        pairs += count
        compared.update(map(id, ranked))
        samples = [cell.values(metric) for cell in ranked]
        p_anova = compute_anova_p(take_logarithms(samples, metric) or samples)
        are_clear.append(ranking.is_clear)
        del ranked[MAX_EXTREMES:-MAX_EXTREMES]

        # The analysis of variance is strong with few seeds, and Bonferroni's bound if one cell has a large spread.
        p_values[context] = p_anova
        for better, worse in itertools.combinations(ranked, 2):
            if margin := measure_margin(better, worse, metric, context):
                margins.append(margin)
                if margin.comparison.p is not None:
                    p_values[context] = min(p_values[context], count * margin.comparison.p)
    margins.sort(key=lambda margin: (margin.comparison.factor or 1.0, margin.comparison.difference), reverse=True)
    return PairTests(margins, pairs, len(compared), p_values, all(are_clear))


def measure_margin(better: Cell, worse: Cell, metric: str, context: str = "") -> Margin | None:
    """None if the means are equal up to rounding, or if the seeds that both have do not confirm their order."""
    means = [clamp_rounding_error(cell.statistics(metric)[0] or 0.0, metric, cell.complete) for cell in (better, worse)]
    higher, lower = (better, worse) if better.mode(metric) == "max" else (worse, better)
    comparison = compare(higher, lower, metric)
    if comparison is None or comparison.difference <= 0 or math.isclose(*means, rel_tol=ROUNDING):
        return None
    doubts = Ranking([better, worse], metric).doubts
    return Margin(context, better, worse, comparison, doubts[0] if doubts else None)
