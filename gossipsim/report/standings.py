"""The sentences about the first figure of a report: which cell is best under each condition, and by how much."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from gossipsim.report.effects import explain_doubt, measure_gap
from gossipsim.report.facets import Setting, list_settings, locate_cell, select_varying
from gossipsim.report.labels import join_words
from gossipsim.report.metrics import format_cost, format_mean, format_price, rank_cells
from gossipsim.report.opening import Opening, read_budget
from gossipsim.report.references import ReferenceCell, match_references, name_owner, split_references
from gossipsim.report.style import Composition, Styles
from gossipsim.report.tables import get_ranking_mean
from gossipsim.report.trade_offs import find_unequal_cost, name_choice
from gossipsim.results import COUNTERS, Cell, Run
from gossipsim.results.cells import get_ranking_mode, label_metric
from gossipsim.results.differences import COST_TOLERANCE
from gossipsim.results.lead import is_condition
from gossipsim.results.matching import find_line
from gossipsim.results.metrics import is_cost, prefers_log_scale
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.within_round import select_for_axis
from gossipsim.utils.containers import group_by

_MAX_NAMED = 3  # cells in one sentence


class _Named(NamedTuple):
    name: str
    cell: Cell


@dataclass(frozen=True)
class Standing:
    """The cells of the first figure under one `condition`, such as "nodes=64"; it is "" if there is only one.

    Attributes:
        settings: The settings that name a cell, apart from a number on the horizontal axis.
        references: The baselines of the figure, including single nodes.
        limit: The cost within which all values were reached, such as "8 s"; "" if there is none.
    """

    opening: Opening
    condition: str
    cells: Sequence[Cell]
    settings: Mapping[str, Setting]
    references: Sequence[ReferenceCell]
    limit: str

    @property
    def metric(self) -> str:
        return self.opening.metric

    @cached_property
    def ranked(self) -> list[Cell]:
        """The cells in which every seed has a value, best first."""
        return rank_cells([cell for cell in self.cells if get_ranking_mean(cell, self.metric) is not None], self.metric)

    @cached_property
    def lines(self) -> list[list[Cell]]:
        """The ranked cells that differ only in the number on the horizontal axis."""
        return list(group_by(self.ranked, self._name_line).values())

    @cached_property
    def rival(self) -> _Named | None:
        """The cell beside which the best one is stated: its best baseline, the best of the next line, or the worst."""
        # Over a condition such as the nodes, the figure shows how far the lines part.
        if self.opening.is_over_number and not self._varies_number and len(self.ranked) > 1:
            return _Named(self._name(self.ranked[-1]), self.ranked[-1])
        if len(self.ranked) < 2:
            return next(iter(self._baselines), None)
        for baseline in self._baselines:
            # A user with many nodes cannot choose to have one.
            if has_one_node(baseline.cell.runs[0]) == has_one_node(self.ranked[0].runs[0]):
                return baseline
        cell = self.lines[1][0] if len(self.lines) > 1 else self.ranked[-1]
        return _Named(self._name(cell), cell)

    @property
    def spread(self) -> float:
        """How much the choice matters."""
        cells = [*self.ranked, self.rival.cell] if self.rival else self.ranked
        means = [cell.statistics(self.metric)[0] or 0.0 for cell in cells]
        if prefers_log_scale(self.metric) and min(means) > 0:
            return math.log(max(means) / min(means))
        return max(means) - min(means)

    def describe(self) -> str:
        """The best cell beside its rival: the size of their difference, their costs, and then any doubt."""
        if not self._is_ranked:
            return self._describe_range()
        best = self.ranked[0]
        subject = self._name(best)
        if self._varies_number and (self.references or len(self.lines) > 1):
            line = self._name_line(best) or name_owner(best, self.opening.over)
            subject = f"{line} at its best, {self._name_number(best)},"
        within = f" within {self.limit}" if self.limit and not is_cost(self.metric) else ""
        if self.rival is None:
            return f"{subject} {self._describe_value(best)}{within}."

        name, rival = self.rival
        if is_cost(self.metric):
            text = f"{subject} {self._describe_value(best)}, against {self._format(rival)} with {name}"
        else:
            cost = self._choose_cost([best, rival])
            values = f"{self._format(best, cost)} against {self._format(rival, cost)}"
            text = f"{subject} {self._describe_gap(self.rival)}{within}: {values}"
        if doubt := self._explain_doubt(rival):
            text += f", but {doubt}"
        return f"{text}."

    def list_details(self) -> Iterator[str]:
        """Further cells of the figure, and those that may be as good as the best."""
        if not self._is_ranked:
            return
        best = self.ranked[0]
        stated = self.rival.cell if self.rival else None
        others = [cell for cell in self.ranked[1:] if cell is not stated]
        further = [each for each in self._baselines if each.cell is not stated]
        further += [_Named(self._name(cell), cell) for cell in others[-1:]]
        if further:
            cost = self._choose_cost([best, *(each.cell for each in further)])
            values = [f"{self._format(cell, cost)} with {name}" for name, cell in further]
            yield f"For comparison: {'; '.join(values)}."
        for doubt, cells in group_by(others, self._explain_doubt).items():
            if doubt:
                yield f"On average, {self._name(best)} is ahead of {self._list_names(cells)}, but {doubt}."
        missing = [cell for cell in self.cells if cell.is_biased(self.metric)]
        if missing and is_cost(self.metric):
            yield f"Not every seed reaches the target with {self._list_names(missing)}."

    @cached_property
    def _is_ranked(self) -> bool:
        return get_ranking_mode([*self.cells, *(each.cell for each in self.references)], self.metric) is not None

    def _describe_range(self) -> str:
        ordered = sorted(self.ranked, key=lambda cell: cell.statistics(self.metric)[0] or 0.0)
        if len(ordered) == 1:
            return f"{self._name(ordered[0])} ends at {self._format(ordered[0])}."
        low, high = (f"{self._format(cell)} with {self._name(cell)}" for cell in (ordered[0], ordered[-1]))
        after = f" after {self.limit}" if self.limit else ""
        return f"{label_metric(self.metric, self.cells)} ranges from {low} to {high}{after}."

    def _describe_value(self, cell: Cell) -> str:
        if is_cost(self.metric):
            return f"reaches the target after {self._format(cell)}"
        return f"reaches {self._format(cell)}"

    def _describe_gap(self, rival: _Named) -> str:
        better, worse = rank_cells([self.ranked[0], rival.cell], self.metric)
        gap = measure_gap("", better, worse, {}, self.metric)
        if gap is None:
            return f"is level with {rival.name}"
        verb = "trails" if better is rival.cell else "leads"
        return f"{verb} {rival.name} by {gap.format_size()}"

    def _explain_doubt(self, cell: Cell) -> str:
        """Why its difference from the best cell may not hold; "" if it is significant, or if there is none."""
        better, worse = rank_cells([self.ranked[0], cell], self.metric)
        gap = measure_gap("", better, worse, {}, self.metric)
        if gap is None or gap.comparison.significant:
            return ""
        return explain_doubt(gap.comparison)

    @cached_property
    def _baselines(self) -> list[_Named]:
        """The first few baselines of the best cell, best first."""
        fitting = {id(each.cell): each for each in self.references if each.fits(self.ranked[0])}
        named = []
        for cell in rank_cells([each.cell for each in fitting.values()], self.metric):
            if get_ranking_mean(cell, self.metric) is not None:
                named.append(_Named(self._find_given_name(cell) or fitting[id(cell)].name, cell))
        return named[:_MAX_NAMED]

    def _choose_cost(self, cells: Sequence[Cell]) -> str | None:
        """The cost that a fair sentence about these cells must state."""
        is_cut_at_cost = bool(self.limit) and self.opening.over in ("sim_time", "bytes_sent", "bits_sent")
        if is_cut_at_cost or _format_budget(self.cells) or is_cost(self.metric):
            return None
        return find_unequal_cost(cells)

    def _format(self, cell: Cell, cost: str | None = None) -> str:
        value = format_mean(cell, self.metric, self.opening.cells)
        if cost is None or not cell.statistics(cost)[0]:
            return value
        return f"{value} {format_price(cell, cost)}"

    @cached_property
    def _varies_number(self) -> bool:
        return self.opening.is_over_number and len(set(map(self._name_number, self.cells))) > 1

    def _name_number(self, cell: Cell) -> str:
        path = self.opening.over
        return f"{path.rpartition('.')[2]}={cell.coordinates.swept[path].short_label}"

    def _find_given_name(self, cell: Cell) -> str | None:
        line = find_line(self.opening.figure, cell) if self.opening.figure else None
        return line.name if line else None

    def _name_line(self, cell: Cell) -> str:
        return self._find_given_name(cell) or name_choice(cell, self.settings)

    def _name(self, cell: Cell) -> str:
        parts = [self._name_line(cell)]
        if self._varies_number:
            parts.append(self._name_number(cell))
        return " at ".join(filter(None, parts)) or name_owner(cell, self.opening.over)

    def _list_names(self, cells: Sequence[Cell]) -> str:
        names = list(dict.fromkeys(map(self._name, cells)))
        if len(names) > _MAX_NAMED:
            names[_MAX_NAMED - 1 :] = [f"{len(names) - _MAX_NAMED + 1} others"]
        return join_words(names)


def list_standings(opening: Opening) -> list[Standing]:
    """One for each condition that has a result. The one in which the choice matters most comes first."""
    styles = Styles.from_cells(opening.cells)
    parts = Composition.from_cells(opening.cells)
    axis = split_references(opening.cells, opening.over, styles, parts)
    without = [opening.over, *axis.parts.find_dependent_paths(opening.over)] if opening.is_over_number else []
    names = list_settings(axis.cells, axis.styles, axis.parts, without)
    settings = list_settings(axis.cells, axis.styles, axis.parts)
    groups = _group_by_condition(opening, axis.cells, settings)
    alone = [cell for cell in axis.cells if has_one_node(cell.runs[0])]
    linked = [cell for cell in axis.cells if not has_one_node(cell.runs[0])]
    standings = []
    for condition, group in groups.items():
        cells = group
        limit = _format_budget(group)
        if opening.over in COUNTERS and not limit:
            cells, limit = _cut_at_common_cost(group, opening.over)
        references = axis.references
        if not any(has_one_node(cell.runs[0]) for cell in group):
            references = references + match_references(alone, linked, settings)
        standing = Standing(opening, condition, cells, select_varying(cells, names), references, limit)
        if standing.ranked:
            standings.append(standing)
    standings.sort(key=lambda standing: -standing.spread)
    # Equal cells, such as the copies of one node for each graph, need no sentence of their own.
    return standings[:1] + [each for each in standings[1:] if each.spread > 0 or len(each.ranked) == 1]


def _group_by_condition(opening: Opening, cells: list[Cell], settings: Mapping[str, Setting]) -> dict[str, list[Cell]]:
    """The cells among which a user can choose, by the name of their condition. Without any choice, all cells."""
    paths = list(filter(is_condition, settings))
    if (figure := opening.figure) is not None:
        if figure.lines:  # the user compares these, whatever they differ in
            paths = [path for path in paths if path == figure.over]
        if figure.panels is not None:
            paths.append(figure.panels)
    keys = [key for path, key in settings.items() if path in paths]
    groups = group_by(cells, lambda cell: ", ".join(filter(None, locate_cell(cell, keys))))
    return {name: group for name, group in groups.items() if len(group) > 1} or {"": cells}


def _format_budget(cells: Sequence[Cell]) -> str:
    """Such as "8 s and 1 GB"; "" unless all have the same."""
    budgets = {tuple(read_budget(cell).items()) for cell in cells if cell.complete}
    if len(budgets) != 1:
        return ""
    return " and ".join(format_cost(value, counter) for counter, value in budgets.pop())


def _cut_at_common_cost(cells: list[Cell], counter: str) -> tuple[list[Cell], str]:
    """The curves up to where the shortest one ends, and that cost. They stay whole if one has no evaluation by then."""
    cells = [cell for cell in cells if cell.values(counter) and min(cell.values(counter).values()) > 0]
    ends = [value for cell in cells for value in cell.values(counter).values()]
    if not ends or max(ends) == min(ends):
        return cells, ""
    limit = max(end for end in ends if end <= (1 + COST_TOLERANCE) * min(ends))
    cut = [replace(cell, runs=[_cut_run(run, counter, limit) for run in cell.runs]) for cell in cells]
    if any(len(run.history) < 2 for cell in cut for run in cell.complete):
        return cells, ""
    return cut, format_cost(limit, counter)


def _cut_run(run: Run, counter: str, limit: float) -> Run:
    records = select_for_axis(run.history_with_costs, counter)
    return replace(run, history=[record for record in records if record.get(counter, 0) <= limit])
