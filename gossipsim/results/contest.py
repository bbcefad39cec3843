"""The verdict on a sweep: the best cell under each condition, its lead over each rival, and the doubt about it.

The terminal, the headline and all tables format a :class:`Contest`. None of them ranks or tests cells itself, so
neither the order of a sweep nor the layout of a table changes a verdict.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal, NamedTuple

from gossipsim.results.batch_sizes import list_unequal_batch_sizes
from gossipsim.results.budgets import find_budget_counter, leaves_budget_unspent, read_budget
from gossipsim.results.caveats import list_caveats
from gossipsim.results.cells import (
    Cell,
    Run,
    cache_per_cell,
    clamp_rounding_error,
    get_metric,
    get_ranking_mode,
    has_negative_error,
    list_known_runs,
)
from gossipsim.results.coordinates import identify_without_graph
from gossipsim.results.differences import COST_TOLERANCE
from gossipsim.results.frontier import choose_cost, read_cost
from gossipsim.results.metrics import is_cost, is_error
from gossipsim.results.races import Race, choose_race, find_cost_race, get_task_and_model
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.rivals import group_rivals
from gossipsim.results.running_statistics import find_fair_metric
from gossipsim.results.statistics import Comparison, compare
from gossipsim.results.within_round import select_for_axis
from gossipsim.utils.containers import group_by

_EQUAL_MEANS = 1e-14  # equal means of different accuracies can differ by rounding

Reason = Literal[
    "equal",
    "one seed",
    "no variance",
    "lost seeds",
    "negative error",
    "chance",
    "opposite order",
    "running statistics",
    "evaluation batches",
    "some seeds converge",
    "some seeds reach",
    "sparse evaluations",
]


class Doubt(NamedTuple):
    """Why the best cell is not shown to beat another `cell`. For "chance", `seeds` is the number of tested seeds."""

    cell: Cell
    reason: Reason
    seeds: int = 0


@dataclass(frozen=True)
class Ranking:
    """Rivals, ranked by one metric. For an error, converged cells come first, by their cost.

    For the cost of an error or of `rank_by`, the cells that miss the target follow, by the target's metric.

    Attributes:
        section: All cells of their task and model, which share one accuracy. Default: the rivals.
        cut: The cost at which their curves were cut; None for final values.
    """

    cells: Sequence[Cell]
    metric: str
    section: Sequence[Cell] = ()
    cut: float | None = None

    @cached_property
    def race(self) -> Race | None:
        """The accuracy whose cost ranks the best cell; None unless that cell has converged or met the target."""
        race = choose_race(self.section or self.cells, self.metric)
        if race is None or not self.has_direction or all(race.read_cost(cell) is None for cell in self.cells):
            return None
        return race

    @cached_property
    def final_metric(self) -> str:
        """The metric whose mean ranks the cells that no cost ranks."""
        race = find_cost_race(self.cells, self.metric)
        return race.accuracy.error if race else self.metric

    @cached_property
    def missed_race(self) -> Race | None:
        """The target whose cost would rank the cells, if none of them reaches it with all seeds."""
        return None if self.race or not self.has_direction else find_cost_race(self.cells, self.metric)

    def has_arrived(self, cell: Cell) -> bool:
        return self.race is not None and self.race.read_cost(cell) is not None and not self._is_negative(cell)

    def sort(self, cells: Sequence[Cell]) -> list[Cell]:
        """Some of the rivals, best first, including those without a mean. A tie keeps their order."""
        race = self.race
        if race is None:
            return rank_cells(cells, self.final_metric)
        arrived = race.sort(filter(self.has_arrived, cells))
        return arrived + rank_cells([cell for cell in cells if not self.has_arrived(cell)], self.final_metric)

    @cached_property
    def measures_error(self) -> bool:
        """Whether the metric is an error, or the cost of one."""
        return is_error(get_metric(self.cells, self.metric).measured_field)

    @cached_property
    def ranked(self) -> list[Cell]:
        """The cells in which every seed has a value, best first. In a tie, the cheaper one comes first."""
        cost = choose_cost(self.cells)
        cells = [cell for cell in self.cells if self._read_mean(cell) is not None]
        cells.sort(key=lambda cell: (cell.labels["optimizer"], _list_labels(cell)))
        cells.sort(key=lambda cell: read_cost(cell, self.race.steps if self.race else cost) or 0.0)
        return self.sort(cells)

    def _read_mean(self, cell: Cell) -> float | None:
        """The mean of the final metric. A seed with an unknown cost neither ranks a cell nor disqualifies it."""
        known = list_known_runs(cell, self.metric)
        if len(known) < len(cell.complete) and (not known or self.has_arrived(cell)):
            cell = replace(cell, runs=known + [run for run in cell.runs if run.status != "complete"])
        return get_ranking_mean(cell, self.final_metric)

    @property
    def best(self) -> Cell:
        return self.ranked[0]

    @cached_property
    def has_direction(self) -> bool:
        """Whether the metric measures the success of these cells."""
        return get_ranking_mode(self.cells, self.metric) is not None

    def is_best(self, cell: Cell) -> bool:
        """Whether a cell has the best mean of several."""
        mean = self._read_mean(cell)
        if mean is None or not self.has_direction or len(self.ranked) < 2:
            return False
        if self.race is not None:
            costs = self.race.cost, self.race.steps
            return self.has_arrived(cell) and all(_have_equal_means(cell, self.best, cost) for cost in costs)
        return math.isclose(mean, self._read_mean(self.best) or 0.0, rel_tol=_EQUAL_MEANS)

    def mark(self, cell: Cell) -> str:
        """The mark "best"; "tie" if the 95% interval of its difference from the best contains 0; otherwise ""."""
        if get_ranking_mean(cell, self.metric) is None or not self.is_best(self.best):
            return ""
        if self.is_best(cell):
            return "best"
        gap = self._compare_with_best(cell)
        return "tie" if gap is not None and gap.undecided else ""

    def _compare_with_best(self, cell: Cell) -> Comparison | None:
        """The best cell minus another, in the ranking quantity. None if a cost ranks only the best cell."""
        if self.race is None:
            return compare(self.best, cell, self.final_metric)
        return compare(self.best, cell, self.race.cost) if self.has_arrived(cell) else None

    @cached_property
    def doubts(self) -> list[Doubt]:
        """The cells with a value that the best one is not shown to beat, each with the reason. The closest is first."""
        with_values = [cell for cell in self.cells if cell.values(self.final_metric) and self._read_mean(cell) is None]
        unranked = [cell for cell in with_values if cell.is_biased(self.final_metric) or self._is_negative(cell)]
        others = [*self.ranked[1:], *unranked]
        rivals = [cell for cell in others if not self._repeats_best(cell)] or others
        return list(filter(None, map(self.find_doubt, rivals)))

    @cached_property
    def close_doubts(self) -> list[Doubt]:
        """The doubts that a headline states. A cell with lost seeds cannot be tested, but may be no real rival."""
        return [doubt for doubt in self.doubts if not self._is_far_behind(doubt.cell)]

    def _is_far_behind(self, cell: Cell) -> bool:
        """Whether a cell has lost seeds, and is clearly worse even without them.

        Its remaining seeds must all be worse than each seed of the best cell. They must also lose a test against the
        best cell, or trail the runner-up, which is then the closer rival.
        """
        metric = self.final_metric
        if not cell.is_biased(metric) or self._is_negative(cell) or is_cost(metric):
            return False
        if self.race is not None and any(map(self.race.is_finished_by, cell.complete)):
            return False
        sign = 1 if cell.mode(metric) == "max" else -1
        values = cell.values(metric)
        highest = max(sign * value for value in values.values())
        if not all(highest < sign * value for value in self.best.values(metric).values()):
            return False
        if any(highest < sign * (get_ranking_mean(other, metric) or 0.0) for other in self.ranked[1:2]):
            return True
        gap = compare(self.best, replace(cell, runs=[run for run in cell.complete if run.seed in values]), metric)
        return gap is not None and gap.significant

    def _repeats_best(self, cell: Cell) -> bool:
        """Whether a cell is a copy of the best one, which a sweep has made for another graph that it does not use."""
        if not (cell.coordinates.graph_replacement and self.is_best(cell)):
            return False
        return identify_without_graph(cell.coordinates) == identify_without_graph(self.best.coordinates)

    @cached_property
    def is_clear(self) -> bool:
        """Whether the best cell significantly beats each rival. All tests must succeed, so none is corrected."""
        return bool(self.ranked) and self.is_best(self.best) and not self.doubts

    def _is_negative(self, cell: Cell) -> bool:
        return has_negative_error(cell.complete, self.metric)

    def find_doubt(self, cell: Cell) -> Doubt | None:
        """Why the best cell is not shown to beat this one; None if it is."""
        if self._is_negative(cell):
            return Doubt(cell, "negative error")
        if self.is_best(cell):
            return Doubt(cell, "equal")
        if list_unequal_batch_sizes([self.best, cell], self.metric):
            return Doubt(cell, "evaluation batches")
        if self.race is not None:
            if not self.has_arrived(cell):
                return self._find_doubt_about_arrival(cell, self.race)
            if self.race.is_too_close(self.best, cell):
                return Doubt(cell, "sparse evaluations")
            if _have_equal_means(cell, self.best, self.race.cost):  # the best cell only takes fewer steps
                return Doubt(cell, "equal")
        return self._find_doubt_about_test(cell)

    def _find_doubt_about_test(self, cell: Cell) -> Doubt | None:
        gap = self._compare_with_best(cell)
        if gap is None:
            return Doubt(cell, "lost seeds")
        if gap.untested == "no variance" and self.measures_error:  # convex problems are often deterministic
            return None
        if not gap.significant:
            return doubt_comparison(cell, gap)
        if (gap.difference > 0) != (self.race is None and cell.mode(self.final_metric) == "max"):
            return Doubt(cell, "opposite order")
        if averaged := find_fair_metric([self.best, cell], self.metric):
            check = compare(self.best, cell, averaged)
            if check is None or not check.significant or check.difference * gap.difference < 0:
                return Doubt(cell, "running statistics")
        return None

    def _find_doubt_about_arrival(self, cell: Cell, race: Race) -> Doubt | None:
        if any(map(race.is_finished_by, cell.complete)):
            return Doubt(cell, "some seeds reach" if race.is_target else "some seeds converge")
        return Doubt(cell, "one seed") if len(list_known_runs(self.best, race.cost)) == 1 else None

    def cut_at_common_cost(self, counter: str) -> Ranking:
        """The ranking of the curves over a counter, at the place where the shortest one ends.

        Converged cells and budgets need no cut. The curves also stay whole if one has no evaluation by then.
        """
        if self.race is not None or any(map(read_budget, self.cells)):
            return self
        cells = [cell for cell in self.cells if cell.values(counter) and min(cell.values(counter).values()) > 0]
        ends = [value for cell in cells for value in cell.values(counter).values()]
        if not ends or max(ends) == min(ends):
            return Ranking(cells, self.metric)
        limit = max(end for end in ends if end <= (1 + COST_TOLERANCE) * min(ends))
        cut = [replace(cell, runs=[_cut_run(run, counter, limit) for run in cell.runs]) for cell in cells]
        if any(len(run.history) < 2 for cell in cut for run in cell.complete):
            return Ranking(cells, self.metric)
        return Ranking(cut, self.metric, cut=limit)

    @cached_property
    def budget(self) -> dict[str, float]:
        """The limits that all rivals have, and have spent; {} if there are none."""
        budgets = [read_budget(cell) for cell in self.cells if cell.complete]
        if not budgets or budgets.count(budgets[0]) < len(budgets) or any(map(leaves_budget_unspent, self.cells)):
            return {}
        return budgets[0]

    def choose_stated_cost(self, cells: Sequence[Cell]) -> str | None:
        """The cost that a fair sentence about some cells must state. That one node sends nothing needs no mention."""
        if self.budget:
            return None
        if counter := find_budget_counter(cells):
            return counter
        cost = choose_cost(cells)
        prices = [read_cost(cell, cost) or 0.0 for cell in cells if not has_one_node(cell.runs[0])]
        if prices and max(prices) > (1 + COST_TOLERANCE) * min(prices):
            return cost
        return None


class Contest:
    """The cells of a view, ranked by one metric.

    Args:
        rivals: The groups that a view's own figure or baseline asks for. Default: the cells of each condition.

    Attributes:
        rankings: The rivals under each condition, by its labels.
    """

    def __init__(
        self, cells: Sequence[Cell], metric: str, rivals: Mapping[tuple[str, ...], Sequence[Cell]] | None = None
    ) -> None:
        self.cells = cells
        self.metric = metric
        sections = group_by(cells, get_task_and_model)
        self.rankings = {
            condition: Ranking(group, metric, sections[get_task_and_model(group[0])])
            for condition, group in (rivals or group_rivals(cells)).items()
        }
        self._by_cell: dict[int, list[Ranking]] = {}
        for ranking in self.rankings.values():
            for cell in ranking.cells:
                self._by_cell.setdefault(id(cell), []).append(ranking)

    @cached_property
    def overall(self) -> Ranking:
        """All cells, whatever their conditions."""
        return Ranking(self.cells, self.metric)

    @cached_property
    def single_nodes(self) -> list[Cell]:
        """The cells that have one node, best first."""
        return Ranking([cell for cell in self.cells if has_one_node(cell.runs[0])], self.metric).ranked

    def is_shared(self, cell: Cell) -> bool:
        """Whether a cell is a baseline that competes under several conditions."""
        return len(self._by_cell[id(cell)]) > 1

    def get_ranking(self, cell: Cell, beside: Collection[Cell] = ()) -> Ranking:
        """The ranking of a cell. A shared baseline prefers the ranking of the cells `beside` it, then one it wins."""
        rankings = self._by_cell[id(cell)]
        if len(rankings) == 1:
            return rankings[0]
        neighbors = {id(other) for other in beside if not self.is_shared(other)}
        near = [ranking for ranking in rankings if not neighbors.isdisjoint(map(id, ranking.cells))]
        return min(near or rankings, key=lambda ranking: (not ranking.is_best(cell), ranking.is_clear))

    def list_caveats(self, other_metrics: Collection[str] = (), stated: Collection[str] = ()) -> list[str]:
        """The caveats of the verdict, for a view that also shows these metrics."""
        return list_caveats(self.cells, [self.metric, *other_metrics], stated=stated)


def doubt_comparison(cell: Cell, comparison: Comparison) -> Doubt:
    """The doubt about a difference from a cell that is not significant."""
    if comparison.p is not None:
        return Doubt(cell, "chance", comparison.n)
    reasons: dict[str, Reason] = {"one seed only": "one seed", "no variance": "no variance", "lost seeds": "lost seeds"}
    return Doubt(cell, reasons[comparison.untested])


def _cut_run(run: Run, counter: str, limit: float) -> Run:
    records = select_for_axis(run.history_with_costs, counter)
    return replace(run, history=[record for record in records if record.get(counter, 0) <= limit])


def _have_equal_means(first: Cell, second: Cell, metric: str) -> bool:
    return math.isclose(first.statistics(metric)[0] or 0.0, second.statistics(metric)[0] or 0.0, rel_tol=_EQUAL_MEANS)


def _list_labels(cell: Cell) -> list[str]:
    return sorted(coordinate.label for coordinate in cell.coordinates.swept.values())


@cache_per_cell
def get_ranking_mean(cell: Cell, metric: str) -> float | None:
    """The mean that a cell is ranked by; None if the mean is biased, or rests on a clearly negative error."""
    mean, _ = cell.statistics(metric)
    if mean is None or cell.is_biased(metric) or not math.isfinite(mean):
        return None
    if has_negative_error(cell.complete, metric):
        return None
    return clamp_rounding_error(mean, metric, cell.complete)


def rank_cells(cells: Sequence[Cell], metric: str) -> list[Cell]:
    """Best mean first, then cells with a biased mean or a clearly negative error, then cells without a value.

    Keeps the order if the direction of the metric is unknown, or its values cannot be compared.
    """
    resolved = get_metric(cells, metric)
    mode = None
    if cells and resolved.is_comparable(run for cell in cells for run in cell.runs):
        mode = resolved.mode(cells[0].modes)

    def sort_key(cell: Cell) -> tuple[bool, bool, float]:
        mean, _ = cell.statistics(metric)
        if mean is None or math.isnan(mean):
            return True, cell.is_biased(), 0.0
        rank = {"max": -mean, "min": clamp_rounding_error(mean, metric, cell.complete), None: 0.0}[mode]
        return False, cell.is_biased(metric) or has_negative_error(cell.complete, metric), rank

    return sorted(cells, key=sort_key)
