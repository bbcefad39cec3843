"""The tables that users ask for: `gossipsim table`, and `to_latex`, `to_markdown` and `compare` of the results."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from gossipsim.results.baselines import FRONTIER, Baseline, Difference, compare_with_baseline, compare_with_frontier
from gossipsim.results.caveats import list_caveats
from gossipsim.results.cells import Cell
from gossipsim.results.contest import Contest
from gossipsim.results.coordinates import format_setting
from gossipsim.results.csv_format import format_csv
from gossipsim.results.lead import Lead, choose_lead
from gossipsim.results.numbers import Spread, format_comparison
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.tables import (
    Row,
    Table,
    build_cell_table,
    build_entry,
    build_lead_table,
    build_pivot_table,
    list_main_metrics,
)
from gossipsim.results.report.typesetting import (
    SPREADS,
    fit_paper_table,
    format_latex,
    format_markdown,
    format_text,
    table_to_csv,
)
from gossipsim.results.rivals import get_contest_mode
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.short_labels import restore_label, select_by_any_label, shorten_labels
from gossipsim.results.study import Study, override_within
from gossipsim.spec.caller import ExperimentWarning
from gossipsim.utils.containers import group_by, split_names
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.spelling import spell_option
from gossipsim.utils.waiting import is_terminal

Names = str | Sequence[str] | None
"""A list of names, or names separated by commas."""


def format_table(
    results: Study,
    form: Literal["text", "markdown", "latex", "csv"],
    metrics: Names = None,
    rows: Names = None,
    columns: Names = None,
    *,
    percent: bool = False,
    spread: Spread = "std",
    baseline: Baseline | None = None,
    where: Sequence[str] = (),
    within: Names = None,
) -> str:
    """A table of the winners as text; see :meth:`Results.to_latex`."""
    if spread not in SPREADS:
        raise ValueError(f"spread must be one of {', '.join(SPREADS)}, got {spread!r}")
    if rows and not columns:
        raise ValueError(f"{spell_option('rows')} requires {spell_option('columns')}")
    results = override_within(results, within)
    if form == "text" and is_terminal(sys.stdout):
        results = shorten_labels(results)
    cells = _select_cells(results, where)
    lead = choose_lead(cells, figures=results.figures)
    request = _Request(results, cells, lead, metrics, rows, columns, percent, spread)
    if form == "csv":
        return _format_csv(results, _build_csv_tables(request, baseline), baseline)

    names = split_names(metrics)
    if not names and (columns or baseline):
        names = _choose_scores(cells, lead, for_programs=False)
    tables = request.build_tables(names, form, with_units=True)
    if baseline is not None:
        tests = [test for table in tables for test in _tabulate_tests(results, table, baseline)]
        tables = [*tables, *tests] if columns else tests
    typeset = {"latex": format_latex, "text": format_text}.get(form, format_markdown)
    return "\n".join(typeset(table, spread=spread) for table in tables)


@dataclass(frozen=True)
class _Request:
    """The selected cells, and the arguments of :func:`format_table` that shape their tables."""

    results: Study
    cells: list[Cell]
    lead: Lead
    metrics: Names
    rows: Names
    columns: Names
    percent: bool
    spread: Spread

    def build_tables(self, names: Sequence[str], form: str, *, with_units: bool) -> list[Table]:
        """With columns, a pivot table for each metric in `names`; otherwise, one table with a row per cell."""
        if self.columns:
            _require_single_metric(self.results, split_names(self.metrics))
            rows = split_names(self.rows) or ["optimizer"]
            columns = ",".join(split_names(self.columns))
            tables = [build_pivot_table(self.cells, rows, columns, name, with_units=with_units) for name in names]
            if not self.metrics:
                tables = [replace(table, explanation=self.lead.note) for table in tables]
        elif names:
            tables = [_build_named_table(self.results, self.cells, names)]
        else:
            tables = [_build_default_table(self.cells, self.lead, form, self.spread)]
        if self.percent:
            return _convert_to_percent(tables)
        return tables


def _build_csv_tables(request: _Request, baseline: Baseline | None) -> list[Table]:
    """The tables for programs: without units, and by default with one metric to compare with a baseline."""
    names = split_names(request.metrics)
    if not names and (request.columns or baseline):
        names = _choose_scores(request.cells, request.lead, for_programs=True)
    if baseline and not request.metrics:
        names = names[:1]
    return request.build_tables(names, "csv", with_units=False)


def _select_cells(results: Study, where: Sequence[str]) -> list[Cell]:
    if not results.winners.runs:
        raise ValueError(f"{results.directory}: no winner of the tuning has a result yet")
    return filter_results(results.winners, where).cells


def _choose_scores(cells: Sequence[Cell], lead: Lead, *, for_programs: bool) -> list[str]:
    """The default metrics of tables that show one at a time."""
    if not lead.scores:
        raise ValueError(f"no complete run has recorded a metric to rank by; give {spell_option('metrics')}")
    if for_programs:  # they need first columns that do not depend on the nodes' agreement
        return list(dict.fromkeys([*list_main_metrics(cells)[:1], *lead.scores]))
    return lead.scores


def _require_single_metric(results: Study, names: Sequence[str]) -> None:
    if len(names) > 1 or any(_is_text_column(results.winners, name) for name in names):
        given = spell_option("metrics", ",".join(names))
        raise ValueError(f"{given}: with {spell_option('columns')}, give a single metric")


def _build_default_table(cells: Sequence[Cell], lead: Lead, form: str, spread: Spread) -> Table:
    if form == "csv":
        metrics = [*list_main_metrics(cells, for_programs=True), *lead.scores]
        return build_cell_table(cells, list(dict.fromkeys(metrics)))
    if form == "latex":
        return fit_paper_table(cells, lead, spread)
    return build_lead_table(cells, lead, list_main_metrics(cells))


def _convert_to_percent(tables: Sequence[Table]) -> list[Table]:
    """Raises ValueError unless one of the tables has a score from 0 to 1."""
    converted = []
    errors = []
    for table in tables:
        try:
            converted.append(table.to_percent())
        except ValueError as error:
            converted.append(table)
            errors.append(error)
    if len(errors) == len(tables):
        raise errors[0]
    return converted


def _format_csv(results: Study, tables: Sequence[Table], baseline: Baseline | None) -> str:
    if baseline is None:
        return table_to_csv(*tables)
    table = tables[0]
    if table.pivot_metric or len(set(table.metrics)) != 1:
        raise ValueError("--baseline with --format csv takes a single metric, and no --columns")
    metric = table.metrics[0]
    return _differences_to_csv(_compare_cells(results, table, metric, baseline), 100 if metric in table.percent else 1)


def _tabulate_tests(results: Study, table: Table, baseline: Baseline) -> Iterator[Table]:
    for metric in dict.fromkeys(table.metrics):
        yield _tabulate_differences(_compare_cells(results, table, metric, baseline), table, metric, baseline)


def list_differences(results: Study, metric: str, baseline: Baseline) -> list[dict[str, Any]]:
    """The rows of :meth:`Results.compare`."""
    if _is_text_column(results, metric):
        raise ValueError(f"{metric!r} is not a metric; there are {', '.join(results.metrics)}")
    table = build_cell_table(_select_cells(results, ()), [metric])
    differences = _compare_cells(results, table, table.metrics[0], baseline)
    if unmatched := [_name_labels(difference) for difference in differences if difference.baseline is None]:
        more = f", and of {len(unmatched) - 1} more" if len(unmatched) > 1 else ""
        lack = "has a result to compare with" if baseline == FRONTIER else "has the other settings of"
        issue_warning(
            WarningText("incomplete-output", f"no baseline {lack} {unmatched[0]}{more}"),
            ExperimentWarning,
            stacklevel=3,
        )
    # With other data, the two values do not even measure the same thing.
    if other_data := [
        difference for difference in differences if any(other.is_data for other in difference.disparities)
    ]:
        text = f"{_name_labels(other_data[0])} and its baseline have different data; see the column `differs`"
        issue_warning(WarningText("unfair-comparison", text), ExperimentWarning, stacklevel=3)
    rows = []
    for difference in differences:
        row = difference.cell.runs[0].axis_names | difference.to_row()
        if baseline == FRONTIER:
            row["baseline"] = difference.baseline_labels or None
        rows.append(row)
    return rows


def _name_labels(difference: Difference) -> dict[str, Any]:
    return {difference.cell.coordinates.name_label(name): label for name, label in difference.labels.items()}


def _compare_cells(results: Study, table: Table, metric: str, baseline: Baseline) -> list[Difference]:
    if baseline == "frontier":
        return compare_with_frontier(table.cells, metric, results.directory)
    try:
        return compare_with_baseline(table.cells, metric, baseline)
    except ValueError:
        if not isinstance(baseline, Mapping):
            raise
    # The user may have copied a short label from the screen.
    stored = {name: restore_label(results, name, label) for name, label in baseline.items()}
    return compare_with_baseline(table.cells, metric, stored)


def _build_named_table(results: Study, cells: Sequence[Cell], names: Sequence[str]) -> Table:
    results = results.winners
    texts = [name for name in names if _is_text_column(results, name)]
    metrics = [name for name in names if name not in texts]
    table = build_cell_table(cells, metrics or None)
    for name in texts:
        if name not in table.heads:
            table = table.add_labels(name, _read_column(results, name))
    return table


def filter_results(results: Study, conditions: Sequence[str]) -> Study:
    """The runs that meet all conditions ``axis=value`` and ``axis!=value`` of the command line."""
    runs = results.runs
    for condition in conditions:
        name, equals, value = condition.partition("=")
        if not equals:
            raise ValueError(f"--where {condition}: write axis=value or axis!=value")
        try:
            matching = set(map(id, select_by_any_label(results, name.removesuffix("!").strip(), value)))
        except ValueError as error:
            raise ValueError(f"--where {condition}: {error}") from None
        runs = [run for run in runs if (id(run) in matching) != name.endswith("!")]
        if not runs:
            raise ValueError(f"--where {condition}: no cell is left")
    return replace(results, runs=runs, sources=[results])


def _is_text_column(results: Study, name: str) -> bool:
    """Whether a name is a column of results.csv that is no metric, such as `status`."""
    if name in results.metrics or name not in results.columns:
        return False
    return name in results.paths or resolve_metric(name).field == name


def _read_column(results: Study, name: str) -> dict[Path, object]:
    """A column of results.csv, by the directory of each run."""
    return {run.directory: row.get(name, "") for run, row in zip(results.runs, results.table(), strict=True)}


def _differences_to_csv(differences: Sequence[Difference], scale: float) -> str:
    rows = []
    for difference in differences:
        row = difference.to_row(scale) | {name: format_setting(value) for name, value in difference.labels.items()}
        rows.append({name: value for name, value in row.items() if value not in (None, "")})
    columns = dict.fromkeys(name for difference in differences for name in difference.to_row())
    return format_csv(list(columns), rows)


def _tabulate_differences(differences: Sequence[Difference], table: Table, metric: str, baseline: Baseline) -> Table:
    """A block per baseline: its own row, then a row for each method that it is compared with."""
    scale = 100 if metric in table.percent else 1
    matched = [difference for difference in differences if difference.baseline is not None]
    blocks = list(group_by(matched, lambda difference: id(difference.baseline)).values())
    remarks = list(
        dict.fromkeys(difference.differs for members in blocks for difference in members if difference.differs)
    )
    rows: list[Row] = []
    cells: list[Cell] = []
    for block, members in enumerate(blocks):
        rows += _build_difference_rows(members, metric, scale, remarks, str(block))
        cells += filter(None, [members[0].baseline, *(difference.cell for difference in members)])

    arrow = {"max": " ↑", "min": " ↓", None: ""}[get_contest_mode(table.cells, metric)]
    titles = [f"difference{arrow}", "95% interval", "p", "p (Holm)", "n"]
    if len({row.texts[-1] for row in rows}) == 1:  # the note has the number of seeds
        titles.pop()
        rows = [replace(row, texts=row.texts[:-1]) for row in rows]
    footnotes = [f"({number}) Differs from its baseline in {text}." for number, text in enumerate(remarks, 1)]
    if any(difference.comparison and difference.comparison.factor for difference in matched):
        footnotes.append("×: this row over its baseline, in geometric means. These rows are tested in logarithms.")
    if unmatched := len(differences) - len(matched):
        need = "has a result" if baseline == FRONTIER else "has the same settings"
        footnotes.append(f"Left out: {format_count(unmatched, 'cell')} without a baseline that {need}.")
    return Table(
        list(differences[0].labels),
        [table.label(metric)],
        [metric],
        rows,
        cells,
        percent=table.percent & {metric},
        text_columns=titles,
        explanation=_explain_differences(baseline, are_alike=not remarks),
        footnotes=footnotes,
        caveats=list_caveats(table.cells, [metric], with_disparities=False),
    )


def _build_difference_rows(
    members: Sequence[Difference], metric: str, scale: float, remarks: Sequence[str], block: str
) -> Iterator[Row]:
    """The row of a baseline, and the rows that are compared with it. These refer to `remarks` by number."""
    base = members[0].baseline
    assert base is not None
    labels = [members[0].baseline_labels]
    texts = [["baseline", "", "", "", str(len(base.values(metric)))]]
    for each in members:
        size, *test = _format_test(each, scale)
        if each.differs:
            size += f" ({remarks.index(each.differs) + 1})"
        labels.append(each.labels)
        texts.append([size, *test])
    ranking = Contest([base, *(member.cell for member in members)], metric).overall
    entries = [build_entry(cell, ranking) for cell in ranking.cells]
    for names, entry, own in zip(labels, entries, texts, strict=True):
        number = None
        if entry is not None:  # its tests are in the row, so the best entry needs no asterisk
            number = replace(entry.to_percent() if scale > 1 else entry, significant=False)
        yield Row(
            ["–" if value is None else format_setting(value) for value in names.values()], [number], (block,), texts=own
        )


def _format_test(difference: Difference, scale: float) -> list[str]:
    """The difference, its interval, both p-values and the number of seeds."""
    row = difference.to_row(scale)
    seeds = f"{row['n']} ({difference.lost_seeds} lost)" if difference.lost_seeds else str(row["n"])
    if difference.comparison is None:
        return ["–", "–", "–", "–", seeds]
    size, interval = format_comparison(difference.comparison, scale)
    if difference.p_holm is None:
        return [size, interval, "–", "–", seeds]
    p_values = ["<0.001" if p < 0.001 else f"{p:.2g}" for p in (row["p"], difference.p_holm)]
    return [size, interval, *p_values, seeds]


def _explain_differences(baseline: Baseline, *, are_alike: bool) -> str:
    name = "the best baseline that sends no more bytes (or else the cheapest)"
    if isinstance(baseline, Mapping):
        name = ", ".join(f"{setting}={format_setting(value)}" for setting, value in baseline.items())
    alike = ", which has the same other settings and recorded costs" if are_alike else ""
    return (
        f"Difference: this row minus {name}{alike}. "
        "p tests whether the two differ (t-test over n seeds, paired if they are shared). "
        "Holm's p is corrected for all tested rows; the interval is not."
    )
