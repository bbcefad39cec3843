"""The tables of the report and of papers, before they are typeset: cells by metrics, or one metric by two axes.

Numbers are means over the complete seeds of a cell. Their marks come from a
:class:`~gossipsim.results.contest.Contest`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, field, replace
from pathlib import Path

from gossipsim.results.budgets import leaves_budget_unspent
from gossipsim.results.caveats import list_caveats
from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import (
    Cell,
    build_grid,
    clamp_summary,
    format_seeds,
    format_tuned_values,
    get_metric,
    get_ranking_mode,
    label_metric,
    list_recorded_metrics,
    list_shown_metrics,
    name_label,
)
from gossipsim.results.contest import Contest, Ranking
from gossipsim.results.coordinates import COMPONENTS, TOPOLOGY, Grid
from gossipsim.results.files import LABELS
from gossipsim.results.lead import Lead, choose_lead, list_other_leads
from gossipsim.results.metrics import COST_COUNTERS, GRAPH_PROPERTIES, format_label, is_error
from gossipsim.results.numbers import Number, Spread, format_numbers
from gossipsim.results.races import list_races
from gossipsim.results.report import metrics as report_metrics
from gossipsim.results.report.facets import (
    Place,
    Setting,
    add_dependent,
    count_values,
    is_crossed,
    locate_cell,
    match_baselines,
)
from gossipsim.results.report.labels import format_range, join_labels, join_words
from gossipsim.results.rivals import (
    compares_topologies,
    group_rivals,
    is_comparable,
    list_conditions,
    list_fixed_settings,
    name_conditions,
    read_condition,
)
from gossipsim.results.run_metrics import Metric, find_metric
from gossipsim.results.statistics import Summary
from gossipsim.results.study import Study
from gossipsim.results.targets import find_target, name_cost_column
from gossipsim.spec.config.names import shorten_paths
from gossipsim.utils.containers import group_by
from gossipsim.utils.spelling import get_spelling, spell_option

TRAIN_SECONDS = "train_seconds"

MAX_PAPER_METRICS = 3
"""More columns with a spread rarely fit beside the labels."""

_ENTRY_LETTERS = 15  # of "0.9123 ± 0.0046"


@dataclass(frozen=True)
class Entry:
    """One entry; ``mark`` is "best", "tie" or "", ``seeds`` is "2 of 3" if one of them has no value.

    ``significant`` is set for a best entry that is significantly better than all others, and ``within_round`` for a
    final value that was taken within a round.
    """

    summary: Summary
    mark: str = ""
    seeds: str = ""
    significant: bool = False
    within_round: bool = False
    cell: Cell | None = field(default=None, compare=False, repr=False)
    ranking: Ranking | None = field(default=None, compare=False, repr=False)

    def to_percent(self) -> Entry:
        n, *values = astuple(self.summary)
        return replace(self, summary=Summary(n, *(value and 100 * value for value in values)))


@dataclass(frozen=True)
class Text(Number):
    """An entry with its digits and its marks. With `is_text`, `mean` is any text."""

    bold: bool = False
    starred: bool = False
    suffix: str = ""
    is_text: bool = False


@dataclass(frozen=True)
class Row:
    """Labels, then an entry per column. Rows of one `block` have the same conditions.

    ``cell`` is None if a row has several. ``texts`` follow the numbers.
    """

    labels: list[str]
    numbers: list[Entry | None]
    block: tuple[str, ...] = ()
    cell: Cell | None = None
    texts: Sequence[str] = ()


@dataclass(frozen=True)
class Table:
    """``heads`` are the titles of the labels, ``columns`` those of the numbers; ``metrics`` has the metric of each.

    ``shared`` has the labels that are the same in all rows and were taken out of them. ``pivot_metric`` is set if
    all columns show this metric, for different values of an axis.
    """

    heads: list[str]
    columns: list[str]
    metrics: list[str]
    rows: list[Row]
    cells: list[Cell]
    shared: str = ""
    pivot_metric: str = ""
    percent: frozenset[str] = frozenset()
    """The metrics that are shown in percent."""
    column_axes: Sequence[str] = ()
    column_values: Sequence[tuple[str, ...]] = ()
    """For each column of a pivot table, its values on the `column_axes`."""
    text_columns: Sequence[str] = ()
    """The titles of the rows' texts."""
    explanation: str = ""
    """The part of the note about these texts."""
    footnotes: Sequence[str] = ()
    """What the rows' texts refer to."""
    caveats: Sequence[str] = ()
    """What may explain the marks, besides the labels. In LaTeX, they are comments."""
    column_setting: str = ""
    """The setting whose values head the columns, for the title of a default table."""

    @property
    def headings(self) -> list[str]:
        """The `heads` as readers see them."""
        return [name_label(head, self.cells) for head in self.heads]

    def count_letters(self) -> int:
        """The approximate width of the table without line breaks."""
        widths = [max(map(len, labels)) for labels in zip(*(row.labels for row in self.rows), strict=True)]
        return sum(widths) + _ENTRY_LETTERS * len(self.columns)

    def drop_metric(self, metric: str) -> Table:
        """The same table of cells without the column of a metric."""
        remaining_columns = [index for index, name in enumerate(self.metrics) if name != metric]
        rows = [replace(row, numbers=[row.numbers[index] for index in remaining_columns]) for row in self.rows]
        columns = [self.columns[index] for index in remaining_columns]
        return replace(self, columns=columns, metrics=[self.metrics[index] for index in remaining_columns], rows=rows)

    def transpose(self) -> Table:
        """The same table of one metric, with its columns as rows."""
        titles = [", ".join(row.labels) for row in self.rows]
        rows = [Row([title], [row.numbers[k] for row in self.rows]) for k, title in enumerate(self.columns)]
        return replace(
            self,
            heads=[self.column_setting],
            columns=titles,
            metrics=[self.pivot_metric] * len(titles),
            rows=rows,
            column_setting=join_words(self.headings),
        )

    def label(self, metric: str) -> str:
        """The title of a metric, with its unit."""
        return label_metric(metric, self.cells) + (" (%)" if metric in self.percent else "")

    def to_percent(self) -> Table:
        """The same table with scores from 0 to 1 in percent. A single metric may also be an error rate.

        Raises:
            ValueError: if it has no such metric.
        """
        metrics = {name for name in self.metrics if get_ranking_mode(self.cells, name) == "max"}
        if len(set(self.metrics)) == 1:
            metrics = set(self.metrics)
        percent = frozenset(
            name
            for name in metrics
            if all(abs(value) <= 1 for cell in self.cells for value in cell.values(name).values())
        )
        if not percent:
            names = ", ".join(dict.fromkeys(self.metrics))
            raise ValueError(f"{spell_option('percent')}: none of {names} is a score from 0 to 1")
        rows = []
        for row in self.rows:
            pairs = zip(row.numbers, self.metrics, strict=True)
            numbers = [entry.to_percent() if entry and name in percent else entry for entry, name in pairs]
            rows.append(replace(row, numbers=numbers))
        return replace(self, rows=rows, percent=percent)

    def add_labels(self, head: str, values: Mapping[Path, object]) -> Table:
        """The same table of cells with a further column of text: the distinct `values` of their runs, by directory."""
        rows = []
        for row in self.rows:
            texts = dict.fromkeys(str(values[run.directory]) for run in row.cell.runs) if row.cell else {}
            rows.append(replace(row, labels=[*row.labels[:-1], ", ".join(texts), row.labels[-1]]))
        return replace(self, heads=[*self.heads[:-1], head, self.heads[-1]], rows=rows)

    def drop_labels(self, head: str) -> Table:
        """The same table without a column of text, if it has that one."""
        kept = [index for index, name in enumerate(self.heads) if name != head]
        rows = [replace(row, labels=[row.labels[index] for index in kept]) for row in self.rows]
        return replace(self, heads=[self.heads[index] for index in kept], rows=rows)

    def sort_by(self, cells: Sequence[Cell]) -> Table:
        """The same table of cells, with its rows in their order."""
        rows = {id(row.cell): row for row in self.rows}
        return replace(self, rows=[rows[id(cell)] for cell in cells])

    def condense(self) -> Table:
        """The table for people: a column per setting that differs. The note has what all rows share."""
        cells = [row.cell for row in self.rows if row.cell]
        if self.pivot_metric or self.text_columns or not cells or len(cells) < len(self.rows):
            return self
        names = CellNames(cell.coordinates.keep_labels(self.heads) for cell in cells)
        columns = dict(names.columns)
        for head, *texts in zip(self.heads, *(row.labels for row in self.rows), strict=True):
            is_common_count = head == "n" and len(set(texts)) == 1 and texts[0].isdigit() and bool(columns)
            if head not in LABELS and not is_common_count:
                columns[head] = texts
        rows = [replace(row, labels=[texts[k] for texts in columns.values()]) for k, row in enumerate(self.rows)]
        return replace(self, heads=list(columns), rows=rows, shared=join_labels([self.shared, names.shared]))

    def format_entries(self, spread: Spread = "std") -> list[list[Text | None]]:
        """The entries of each row, and then its texts. A metric has the same digits in all cells of a task."""
        groups: dict[tuple[str, str], list[Entry]] = {}
        for row in self.rows:
            for entry, metric in zip(row.numbers, self.metrics, strict=True):
                if entry is not None:
                    groups.setdefault((metric, entry.cell.labels["task"] if entry.cell else ""), []).append(entry)
        texts: dict[int, Text] = {}
        for (metric, _), entries in groups.items():
            numbers = format_numbers([entry.summary for entry in entries], metric, spread)
            texts |= zip(map(id, entries), _mark_numbers(entries, numbers), strict=True)
        return [
            [*(texts.get(id(entry)) for entry in row.numbers), *(Text(text, is_text=True) for text in row.texts)]
            for row in self.rows
        ]

    def note(self, *, best: str, star: str = "*", spread: str = "standard deviation") -> str:
        """What all rows share, the meaning of numbers and marks, and the number of seeds.

        Args:
            best, star: the table's marks for the best value, and for one that is significantly better than the others.
            spread: the statistic after ±.
        """
        metrics = [get_metric(self.cells, name) for name in self.metrics]
        entries = [entry for row in self.rows for entry in row.numbers if entry is not None]
        if not any(entry.mark for entry in entries):
            best = ""
        if self.text_columns:
            star = ""
        spread += " over complete seeds"
        if not any(metric.is_summary for metric in metrics):
            spread += ", at the last evaluation"

        of_errors = any(is_error(metric.measured_field) for metric in metrics[:1])
        marks = explain_marks(self.cells, best=best, star=star, spread=spread, of_errors=of_errors)
        parts = [*self._describe_layout(), marks]
        if best:
            parts += self._describe_conditions()
        parts += _describe_seeds(entries, metrics)
        parts += _describe_races(entries, has_marks=bool(best))
        if labels := dict.fromkeys(metric.label() for metric in metrics if not is_comparable(self.cells, metric.name)):
            parts.append(f"Not comparable across different feasible sets: {', '.join(labels)}.")
        return " ".join(filter(None, [*parts, self.explanation]))

    def _describe_conditions(self) -> Iterator[str]:
        conditions = name_conditions(self.cells)
        if conditions and not self.text_columns:
            yield f"Best values are marked among entries with the same {join_words(conditions)}."
        elif len({row.block for row in self.rows}) > 1:
            yield "Best values are marked per row group."

    def _describe_layout(self) -> Iterator[str]:
        if self.shared:
            yield f"All rows: {self.shared}."
        if len(self.column_axes) > 1:
            yield f"Columns: {', '.join(self.column_axes)}."


def _mark_numbers(entries: Sequence[Entry], numbers: Sequence[Number]) -> Iterator[Text]:
    """The best entry is bold, and so are complete rivals that are printed with the same digits."""
    keys = [(id(entry.ranking), _round_spread(number)) for entry, number in zip(entries, numbers, strict=True)]
    marks: dict[tuple[int, Number], set[bool]] = {}
    for key, entry in zip(keys, entries, strict=True):
        marks.setdefault(key, set()).add(entry.mark == "best")
    for key, entry, number in zip(keys, entries, numbers, strict=True):
        alike = marks[key]
        shows_only_rounding = entry.ranking is not None and entry.ranking.race is not None
        if shows_only_rounding or (entry.seeds and not entry.mark):
            alike = {entry.mark == "best"}
        suffix = " †" * entry.within_round + (f" ({entry.seeds})" if entry.seeds else "")
        yield Text(**asdict(number), bold=any(alike), starred=entry.significant and all(alike), suffix=suffix)


def _round_spread(number: Number) -> Number:
    """The number without the further decimals of a tiny spread, which must not break a tie."""
    if not number.spread or number.unit:
        return number
    decimals = len(number.mean.partition(".")[2])
    return replace(number, spread=f"{float(number.spread):.{decimals}f}")


def _describe_races(entries: Sequence[Entry], *, has_marks: bool) -> Iterator[str]:
    races = dict.fromkeys(entry.ranking.race for entry in entries if entry.ranking is not None)
    if costs := [format_label(race.cost) for race in races if race is not None and not race.is_target]:
        yield f"Cells that have converged rank first, by their {' or '.join(costs)}."
        if has_marks:
            yield "So the marked error is that of the cheapest of them, which need not be the smallest."


def _describe_seeds(entries: Sequence[Entry], metrics: Sequence[Metric]) -> Iterator[str]:
    costs = [metric.name for metric in metrics if metric.source == "target"]
    targets = next((entry.cell.runs[0].targets for entry in entries if entry.cell), {})
    if any(find_target(name, targets) for name in costs):
        yield "Costs cover the seeds that reached the target."
    elif costs:
        yield "Costs cover the seeds that have converged."
    counts = {entry.summary.n for entry in entries}
    if counts == {1}:
        yield "n = 1 seed."
    elif counts:
        yield f"n = {format_range(counts)} seeds."


def build_cell_table(
    cells: Sequence[Cell],
    metrics: Sequence[str] | None = None,
    *,
    heads: Sequence[str] | None = None,
    rank_by: str | None = None,
) -> Table:
    """A row per cell, best first among its rivals, and a column per metric.

    Args:
        metrics: default: the main ones.
        heads: labels to show; default: the optimizer, and those that differ.
        rank_by: metric that sorts the rows; default: the first column; "": keep the order.

    Raises:
        ValueError: for a metric that no complete run has recorded.
    """
    if metrics is None:
        metrics = list_main_metrics(cells)
    column_metrics = _resolve_metrics(metrics, cells)
    grid = build_grid(cells)
    if heads is None:
        heads = [label for label in LABELS if label == "optimizer" or grid.count([label]) > 1]
    if any(cell.tuned for cell in cells):
        heads = [*heads, "tuned"]
    if rank_by is None:
        rank_by = next(iter(column_metrics), "")
    contests = [Contest(cells, metric) for metric in column_metrics]
    rows: list[Row] = []
    order = Contest(cells, rank_by) if rank_by else None
    for block, rivals in _group_rows(cells).items():
        ordered = order.get_ranking(rivals[0]).sort(rivals) if order else rivals
        for cell in ordered:
            labels = cell.labels | {"tuned": format_tuned_values(cell)}
            numbers = [build_entry(cell, contest.get_ranking(cell)) for contest in contests]
            rows.append(Row([*(labels[head] for head in heads), format_seeds(cell)], numbers, block, cell))
    titles = ["steps" if metric == "step" else label_metric(metric, cells) for metric in column_metrics]
    return Table([*heads, "n"], titles, column_metrics, rows, list(cells), caveats=list_caveats(cells, column_metrics))


def _group_rows(cells: Sequence[Cell]) -> dict[tuple[str, ...], list[Cell]]:
    """The rivals under each condition. The baselines that these share follow in a block of their own."""
    groups = group_rivals(cells)
    counts = Counter(id(cell) for rivals in groups.values() for cell in rivals)
    blocks = {condition: [cell for cell in rivals if counts[id(cell)] == 1] for condition, rivals in groups.items()}
    blocks[()] = [cell for cell in cells if counts[id(cell)] > 1]
    return {condition: rivals for condition, rivals in blocks.items() if rivals}


def build_report_table(cells: Sequence[Cell], lead: Lead | None = None, *, with_seconds: bool = True) -> Table:
    """The cells of one task and model with all their metrics, ranked by the leading one."""
    lead = lead or choose_lead(cells)
    metrics = report_metrics.select_column_metrics(cells)
    if len({cell.statistics(GRAPH_PROPERTIES[0])[0] for cell in cells} - {None}) > 1:
        metrics[1:1] = GRAPH_PROPERTIES
    is_own_loop = all(run.own_loop for cell in cells for run in cell.runs)  # whose seconds include more than training
    if with_seconds and not is_own_loop:
        metrics.append(TRAIN_SECONDS)
    metrics[:0] = [name for name in lead.scores if name not in metrics]
    if lead.own_data in metrics:  # it would be the first column
        metrics = list(dict.fromkeys([*lead.scores, *metrics]))
    for race in lead.races:
        position = metrics.index(lead.scores[0]) + 1
        metrics[position:position] = dict.fromkeys([race.cost, race.steps])
    if lead.rank_by:
        metrics = list(dict.fromkeys([*lead.metrics, *metrics]))
    if lead.budget is not None and "step" not in metrics:
        metrics.append("step")
    return build_cell_table(cells, metrics, heads=("optimizer", "cell"), rank_by=next(iter(lead.scores), ""))


def build_lead_table(cells: Sequence[Cell], lead: Lead, further: Sequence[str] = ()) -> Table:
    """A row per cell with the leading metrics, and `further` ones."""
    table = build_cell_table(
        cells, lead.extend([*list_other_leads(cells, lead), *further]), rank_by=next(iter(lead.scores), None)
    )
    return replace(table, explanation=lead.note)


def build_paper_table(cells: Sequence[Cell], lead: Lead) -> Table:
    """A row per cell with the leading metrics, and with further main ones as far as a page has room."""
    if lead.clock == lead.budget and not any(map(leaves_budget_unspent, cells)):  # the column would repeat the budget
        lead = replace(lead, clock=None)
    further = [name for name in list_main_metrics(cells) if name not in lead.metrics]
    return build_lead_table(cells, lead, further[: max(0, MAX_PAPER_METRICS - len(lead.metrics))])


def choose_grid_metric(cells: Sequence[Cell], lead: Lead) -> str | None:
    """The metric of a paper's grid: that of the headline, or its cost if that separates cells everywhere."""
    if not lead.scores:
        return None
    rankings = Contest(cells, lead.scores[0]).rankings.values()
    if lead.races and all(sum(map(ranking.has_arrived, ranking.ranked)) > 1 for ranking in rankings):
        return lead.races[0].cost
    return lead.scores[0]


def build_first_table(cells: Sequence[Cell], settings: Mapping[str, Setting], lead: Lead) -> Table:
    """The table that opens a report: a single leading metric over the grid of settings, or else a row per cell."""
    if len(lead.metrics) == 1 and (pivot := build_comparison_table(cells, settings, lead.metrics[0])):
        return replace(pivot, explanation=lead.note)
    metrics = lead.essential
    if compares_topologies(cells) and any(cell.values("spectral_gap") for cell in cells):
        metrics = list(dict.fromkeys([*metrics, "spectral_gap"]))
    return replace(build_cell_table(cells, metrics, rank_by=next(iter(lead.scores), None)), explanation=lead.note)


def list_main_metrics(cells: Sequence[Cell], *, for_programs: bool = False) -> list[str]:
    """The main metrics of the averaged model, beginning with the leading one. Programs also get constant columns."""
    metrics = list_recorded_metrics(cells) if for_programs else list_shown_metrics(cells)
    lead = choose_lead(cells)
    main = report_metrics.select_main_metrics(metrics, cells[0].modes if cells else None)
    return list(dict.fromkeys(filter(None, [lead.averaged or lead.metric, *main])))


def build_pivot_table(
    cells: Sequence[Cell], rows: Sequence[str], columns: str, metric: str, *, with_units: bool = True
) -> Table:
    """One metric, with a row per value of `rows` and a column per value of `columns`: axes, separated by commas.

    An axis is task, model, optimizer (without its tuned values), cell, or a swept path in its full or short form.

    Args:
        with_units: False labels a budget as the configuration has it, for programs.

    Raises:
        ValueError: for an axis or a metric that does not exist, or if several cells share one entry.
    """
    (metric,) = _resolve_metrics([metric], cells)
    grid = Grid(cell.coordinates.replace_labels(**cell.runs[0].method_labels) for cell in cells)
    if not with_units:
        grid = Grid(cell.drop_units() for cell in grid.cells)
    row_axes = list(map(grid.resolve, rows))
    column_axes = [grid.resolve(name.strip()) for name in columns.split(",")]
    for label in ("model", "task"):
        if label not in (*row_axes, *column_axes) and grid.count([label]) > 1:
            row_axes.insert(0, label)
    _check_one_cell_per_entry(grid, [*row_axes, *column_axes])

    places = [(grid.list_labels(cell, row_axes), grid.list_labels(cell, column_axes)) for cell in grid.cells]
    lines, headings = _fill_pivot(cells, places, column_axes)
    groups = group_by(headings, lambda title: headings[title][0])
    titles = [title for group in groups.values() for title in group]
    contest = Contest(cells, metric)
    return Table(
        list(map(grid.shorten, row_axes)),
        titles,
        [metric] * len(titles),
        _build_pivot_rows(lines, row_axes, titles, contest),
        list(cells),
        pivot_metric=metric,
        column_axes=[name_label(grid.shorten(axis), cells) for axis in column_axes],
        column_values=[headings[title] for title in titles],
        caveats=contest.list_caveats(),
    )


def _fill_pivot(
    cells: Sequence[Cell], places: Sequence[tuple[Place, Place]], column_axes: Sequence[str]
) -> tuple[dict[Place, dict[str, Cell]], dict[str, Place]]:
    """The cells by row and column title, and the values of each title. `places` has each cell's row and column.

    A baseline without the columns' setting stands in each column that it fits, unless another cell is there.
    """
    if TOPOLOGY in column_axes and TOPOLOGY in (list_fixed_settings(cells) or ()):
        places = _drop_missing_graphs(cells, places, column_axes.index(TOPOLOGY))
    matches = match_baselines(column for _, column in places)
    lines: dict[Place, dict[str, Cell]] = {}
    headings = {}
    for cell, (row, own) in zip(cells, places, strict=True):
        free = [column for column in matches[own] if (row, column) not in places]
        for column in free or [own]:
            title = ", ".join(column)
            headings[title] = column
            lines.setdefault(row, {})[title] = cell
    return lines, headings


def _drop_missing_graphs(
    cells: Sequence[Cell], places: Sequence[tuple[Place, Place]], axis: int
) -> Sequence[tuple[Place, Place]]:
    """The places without labels such as "server", since these baselines compete on each graph."""
    graphs = read_condition(cells, build_grid(cells), TOPOLOGY)
    merged = []
    for graph, (row, column) in zip(graphs, places, strict=True):
        label = column[axis] if graph else ""
        merged.append((row, (*column[:axis], label, *column[axis + 1 :])))
    return merged if any(graphs) and len(set(merged)) == len(set(places)) else places


def _check_one_cell_per_entry(grid: Grid, axes: Sequence[str]) -> None:
    for first, *others in group_by(grid.cells, lambda cell: grid.list_labels(cell, axes)).values():
        if not others:
            continue
        missing = [
            path for path in (*COMPONENTS, *grid.paths) if grid.label(first, path) != grid.label(others[0], path)
        ]
        missing = missing or ["cell"]
        name = grid.shorten(missing[0])
        value = grid.label(first, missing[0])
        where = f"--where '{name}={value}'" if get_spelling().has_flags else f"results.where({name}={value!r})"
        raise ValueError(
            f"several cells in one place of the table: they differ in {', '.join(missing)}; "
            f"add it to {spell_option('rows')}, or take one value: {where}"
        )


def build_comparison_table(cells: Sequence[Cell], settings: Mapping[str, Setting], metric: str) -> Table | None:
    """One metric with methods in rows, and graphs or a condition in columns; None unless settings form a grid.

    Args:
        settings: those in which the cells differ. Further conditions form row groups.
    """
    conditions = list_conditions(cells)
    candidates = sorted(settings, key=lambda path: path not in conditions)
    # Graphs take the rows only if no method needs them.
    graphs = [TOPOLOGY] if {TOPOLOGY} < settings.keys() - conditions else []
    choices = (add_dependent(cells, settings, [path]) for path in (*graphs, *candidates))
    columns = next((choice for choice in choices if is_crossed(cells, settings, choice)), None)
    if columns is None or count_values(cells, settings.values()) < len(cells):
        return None
    paths = [path for path in candidates if path not in columns]
    heads = shorten_paths(paths)
    places = []
    for cell in cells:
        labels = {path: settings[path](cell) for path in paths}
        for path in labels.keys() & cell.coordinates.swept.keys() - {TOPOLOGY}:  # its heading has its name
            labels[path] = cell.coordinates.swept[path].short_label
        places.append((tuple(labels.values()), locate_cell(cell, columns.values())))
    lines, headings = _fill_pivot(cells, places, list(columns))
    titles = list(headings)
    contest = Contest(cells, metric)
    rows = _build_pivot_rows(lines, paths, titles, contest)
    shared = CellNames(cell.coordinates for cell in cells).shared
    return Table(
        heads,
        titles,
        [metric] * len(titles),
        rows,
        list(cells),
        shared,
        metric,
        caveats=contest.list_caveats(),
        column_setting=join_words([name_label(name, cells) for name in shorten_paths(list(columns))]),
    )


def _build_pivot_rows(
    lines: Mapping[Place, Mapping[str, Cell]], axes: Sequence[str], titles: Sequence[str], contest: Contest
) -> list[Row]:
    """The rows in the order of their `axes`. A block ends where a condition among the outer axes changes."""
    conditions = list_conditions(contest.cells)
    columns = {title: [line[title] for line in lines.values() if title in line] for title in titles}
    rows = []
    for outer, members in group_by(lines, lambda labels: labels[:-1]).items():
        block = tuple(label for axis, label in zip(axes, outer, strict=False) if axis in conditions)
        for labels in members:
            numbers: list[Entry | None] = []
            for title in titles:
                if (cell := lines[labels].get(title)) is None:
                    numbers.append(None)
                else:
                    numbers.append(build_entry(cell, contest.get_ranking(cell, columns[title]), count=True))
            rows.append(Row(list(labels), numbers, block))
    return [row for block in group_by(rows, lambda row: row.block).values() for row in block]


def _resolve_metrics(names: Sequence[str], cells: Sequence[Cell]) -> list[str]:
    """The standard spellings. Raises ValueError for an unknown name."""
    runs = [run for cell in cells for run in cell.runs]
    return [name if _is_race_cost(name, cells) else find_metric(name, runs).name for name in names]


def _is_race_cost(name: str, cells: Sequence[Cell]) -> bool:
    """Whether a name is a cost of the accuracy that ranks these cells."""
    metric = get_metric(cells, name)
    if metric.source != "target":
        return False
    races = [race for error in (metric.measured_field, "suboptimality") for race in list_races(cells, error)]
    return any(name == name_cost_column(unit, *race.accuracy) for race in races for unit in COST_COUNTERS)


def group_by_folder(results: Study, kind: str) -> dict[Path, list[Cell]]:
    """The cells of each task and model, by their folder below `kind`, such as "plots"."""
    groups = group_by(results.cells, lambda cell: cell.runs[0].directory.relative_to(results.directory).parts[1:3])
    return {results.directory / kind / task / model: cells for (task, model), cells in groups.items()}


def build_entry(cell: Cell, ranking: Ranking, *, count: bool = False) -> Entry | None:
    """The entry of a cell among its rivals; with `count`, it states missing seeds."""
    metric = ranking.metric
    summary = cell.summary(metric)
    if summary is None:
        return None
    summary = clamp_summary(summary, metric, cell.complete)
    resolved = get_metric([cell], metric)
    if resolved.source == "network" or metric == "step":
        # It has a spread only if each seed has its own graph or links. Isomorphic graphs differ by rounding.
        if all(math.isclose(value, summary.mean) for value in cell.values(metric).values()):
            summary = replace(summary, std=None, ci95=None)
        return Entry(summary, cell=cell)
    seeds = ""
    if summary.n < len(cell.runs if count else cell.complete):
        seeds = f"{summary.n} of {len(cell.runs)}"
    mark = ranking.mark(cell)
    is_within_round = cell.ends_within_round and not resolved.is_summary
    return Entry(summary, mark, seeds, mark == "best" and ranking.is_clear, is_within_round, cell, ranking)


def _has_equal_seeds(cell: Cell) -> bool:
    runs = cell.complete
    return len(runs) > 1 and all(run.last == runs[0].last for run in runs)


def explain_marks(cells: Sequence[Cell], *, best: str, star: str, spread: str, of_errors: bool = False) -> str:
    """The meaning of the numbers and marks of a table; see :meth:`Table.note`.

    Args:
        best: "" if nothing is marked.
        of_errors: Whether an error leads the table.
    """
    seed_counts = [len(cell.complete) for cell in cells if cell.complete]
    several, has_single_seed = max(seed_counts, default=0) > 1, 1 in seed_counts
    sentences = {
        f"Mean ± {spread}.": several,
        "Tuned optimizers: the best candidate, selected without test data.": any(cell.tuned for cell in cells),
    }
    about_equal_seeds = "Cells whose seeds are identical cannot be tested against each other."
    if of_errors:
        about_equal_seeds = "Errors that are identical for all seeds need no test."
    if len(seed_counts) > 1:
        sentences |= {
            f"{best}: best value. One seed per cell does not show that others are worse.": bool(best) and not several,
            f"{best}: best mean.": bool(best) and several,
            f"{star}: significantly better than each of the others (t-tests at the 5% level, paired by seed, or "
            "Welch's if seeds are not shared; not corrected for the number of metrics and conditions).": (
                bool(best and star) and several
            ),
            "Cells with one seed cannot be tested.": several and has_single_seed,
            about_equal_seeds: sum(map(_has_equal_seeds, cells)) > 1,
            "Cells with failed or diverged seeds are ranked last and not marked.": any(map(Cell.is_biased, cells)),
        }
    return " ".join(sentence for sentence, applies in sentences.items() if applies)
