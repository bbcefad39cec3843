"""The trade between quality and cost in one sentence: the cheapest cell that comes close to the best."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from gossipsim.report.facets import Setting, count_values
from gossipsim.report.metrics import format_mean, format_price, is_share, rank_cells
from gossipsim.report.tables import get_ranking_mean
from gossipsim.results.cells import Cell, get_ranking_mode
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.differences import COST_TOLERANCE
from gossipsim.results.frontier import list_frontier, read_cost
from gossipsim.results.lead import WIDE_COST_RATIO, Lead, choose_cost, group_choices, is_condition, measure_cost_ratio
from gossipsim.results.metrics import is_never_negative
from gossipsim.results.recorded_run import has_one_node

CLOSE_POINTS = 0.01
"""An accuracy within one point is close, as papers on compression count it."""

CLOSE_FRACTION = 0.02
"""Another score or a loss is close within this fraction."""

CLOSE_ERROR_FRACTION = 0.5
NEGLIGIBLE_ERROR = 1e-12
"""An error spans decades, so it is close within a factor of two, or if both are at the level of rounding."""


@dataclass(frozen=True)
class TradeOff:
    """The cells among which a user can choose under one `condition`, such as "long links"; it is "" if there is one.

    Attributes:
        settings: The settings that name a choice.
        scores_nodes: Whether the metric is that of the nodes' own models.
    """

    condition: str
    cells: Sequence[Cell]
    settings: Mapping[str, Setting]
    metric: str
    cost: str
    scores_nodes: bool

    @cached_property
    def frontier(self) -> list[Cell]:
        """The cells that are better than all cheaper ones. The last is the best."""
        return [cell for _, cell in list_frontier(self.cells, self.metric, self.cost)]

    @cached_property
    def stated(self) -> tuple[Cell, Cell]:
        """The cheapest cell that is close to the best, and the cell beside which it is shown."""
        *cheaper, best = self.frontier
        for cell in cheaper:
            if self._is_close(cell, best):
                return cell, best
        if cheaper:
            return best, cheaper[-1]
        return best, self._find_dearest()

    def describe(self) -> str:
        choice, other = self.stated
        if other is self.frontier[-1]:
            verb = "comes close to the best for less"
        elif len(self.frontier) > 1:
            verb = "leads"
        else:
            verb = "leads at the lowest cost"
        numbers = f"{self._format(choice)}, against {self._format(other)}"
        if self.scores_nodes:
            numbers = f"the nodes reach {numbers}"
        return f"{self._name(choice)} {verb}: {numbers} with {self._name(other)}."

    def describe_extremes(self) -> Iterator[str]:
        """A sentence for each end of the range of costs that :meth:`describe` leaves out."""
        for word, cell in (("Cheapest", self.frontier[0]), ("Most expensive", self._find_dearest())):
            if not any(read_cost(cell, self.cost) == read_cost(other, self.cost) for other in self.stated):
                yield f"{word}: {self._format(cell)} with {self._name(cell)}."

    def _find_dearest(self) -> Cell:
        return max(rank_cells(self.cells, self.metric), key=lambda cell: read_cost(cell, self.cost) or 0.0)

    def _is_close(self, cell: Cell, best: Cell) -> bool:
        values = [get_ranking_mean(each, self.metric) or 0.0 for each in (cell, best)]
        if is_share(self.cells, self.metric):
            return math.isclose(*values, abs_tol=CLOSE_POINTS)
        if is_never_negative(self.metric):
            return math.isclose(*values, rel_tol=CLOSE_ERROR_FRACTION, abs_tol=NEGLIGIBLE_ERROR)
        return math.isclose(*values, rel_tol=CLOSE_FRACTION)

    def _name(self, cell: Cell) -> str:
        return name_choice(cell, self.settings) or cell.labels["cell"]

    def _format(self, cell: Cell) -> str:
        """Such as "96.4% for 69.3 MB"."""
        return f"{format_mean(cell, self.metric, self.cells)} {format_price(cell, self.cost)}"


def name_choice(cell: Cell, settings: Mapping[str, Setting]) -> str:
    """Such as "tracking, SGD on ring"."""
    labels = {path: key(cell) for path, key in settings.items()}
    graph = labels.pop(TOPOLOGY, "")
    if cell.coordinates.graph_replacement:
        graph = ""
    method = ", ".join(filter(None, reversed(labels.values())))
    return " on ".join(filter(None, (method, graph)))


def find_unequal_cost(cells: Sequence[Cell]) -> str | None:
    """The cost that these cells pay with, if it differs. That one node sends nothing needs no mention."""
    cost = choose_cost(cells)
    prices = [read_cost(cell, cost) or 0.0 for cell in cells if not has_one_node(cell.runs[0])]
    if prices and max(prices) > (1 + COST_TOLERANCE) * min(prices):
        return cost
    return None


def list_trade_offs(cells: Sequence[Cell], settings: Mapping[str, Setting], lead: Lead) -> list[TradeOff]:
    """One for each condition under which costs differ widely, the widest range first. Lost seeds exclude a cell."""
    metric, cost = lead.metric, lead.cost
    if metric is None or cost is None or get_ranking_mode(cells, metric) is None:
        return []
    conditions = [key for path, key in settings.items() if is_condition(path)]
    trade_offs = []
    for group in group_choices([cell for cell in cells if get_ranking_mean(cell, metric) is not None]).values():
        if measure_cost_ratio(group, cost) >= WIDE_COST_RATIO:
            choices = {path: key for path, key in settings.items() if count_values(group, [key]) > 1}
            trade_offs.append(
                TradeOff(
                    ", ".join(key(group[0]) for key in conditions),
                    group,
                    choices,
                    metric,
                    cost,
                    lead.averaged is not None,
                )
            )
    return sorted(trade_offs, key=lambda each: -measure_cost_ratio(each.cells, cost))
