"""The tables that users ask for: `gossipsim table`, and `to_latex`, `to_markdown` and `compare` of the results."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from gossipsim.report.tables import Axes, Table, add_columns, build_cell_table, build_pivot_table, is_summary
from gossipsim.report.typesetting import (
    SPREADS,
    Spread,
    format_first_column,
    format_latex,
    format_markdown,
    format_text,
    format_text_rows,
    table_to_csv,
)
from gossipsim.results import Results, target_columns
from gossipsim.results.baselines import Difference, compare_with_baseline, format_setting
from gossipsim.results.cells import explain_cut_rounds, mark_cut_round
from gossipsim.results.tables import format_csv

Names = str | Sequence[str] | None
"""A list of names, or names separated by commas."""


def format_table(
    results: Results,
    form: Literal["text", "markdown", "latex", "csv"],
    metrics: Names = None,
    rows: Names = None,
    columns: Names = None,
    *,
    percent: bool = False,
    spread: Spread = "std",
    baseline: Mapping[str, Any] | None = None,
    where: Sequence[str] = (),
) -> str:
    """A table of the winners as text; see :meth:`Results.to_latex`."""
    if spread not in SPREADS:
        raise ValueError(f"spread must be one of {', '.join(SPREADS)}, got {spread!r}")
    table = _build_table(results, _split(metrics), _split(rows), _split(columns), where)
    if percent:
        table = table.to_percent()
    typeset = {"latex": format_latex, "text": format_text}.get(form, format_markdown)
    if baseline is None:
        return table_to_csv(table) if form == "csv" else typeset(table, spread=spread)
    compared = list(dict.fromkeys(table.metrics)) if metrics else table.metrics[:1]
    if not compared:
        raise ValueError("no complete run has recorded a metric to compare")
    if form == "csv" and (columns or len(compared) > 1):
        raise ValueError("--baseline with --format csv takes a single metric, and no --columns")
    parts = [typeset(table, spread=spread)] if columns else []
    for metric in compared:
        differences = compare_with_baseline(table.cells, results.paths, metric, baseline)
        if form == "csv":
            return _differences_to_csv(differences, 100 if metric in table.percent else 1)
        texts = _tabulate_differences(differences, table, metric, spread)
        note = f"{_explain_differences(baseline, spread)} {explain_cut_rounds(table.cells)}".rstrip()
        parts.append(format_text_rows(texts, len(differences[0].labels), note, form=form))
    return "\n".join(parts)


def list_differences(results: Results, metric: str, baseline: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The rows of :meth:`Results.compare`."""
    table = _build_table(results, [metric], [], [], ())
    if metric in results.columns and not (metric.startswith("last_") or is_summary(metric) or metric in table.metrics):
        raise ValueError(f"{metric!r} is not a metric; there are {', '.join(results.metrics)}")
    return [each.to_row() for each in compare_with_baseline(table.cells, results.paths, table.metrics[0], baseline)]


def _split(names: Names) -> list[str]:
    if isinstance(names, str):
        return [name.strip() for name in names.split(",") if name]
    return list(names or ())


def _build_table(
    results: Results, names: list[str], rows: list[str], columns: list[str], where: Sequence[str]
) -> Table:
    results = results.winners
    if not results.runs:
        raise ValueError(f"{results.directory}: no winner of the tuning has a result yet")
    csv_columns = [name for name in names if name in results.columns and name not in results.metrics]
    texts = [name for name in csv_columns if not name.startswith("last_") and not is_summary(name)]
    metrics = [name.removeprefix("last_") if name in csv_columns else name for name in names if name not in texts]
    known = {*results.columns, *target_columns(results.targets)}
    extended = add_columns(results, [name for name in names if name in known and is_summary(name)])
    cells = Axes(results.swept).where(extended.cells, where)
    if columns:
        if texts or len(metrics) > 1:
            raise ValueError(f"--metrics {','.join(names)}: with --columns, give a single metric")
        metric = metrics[0] if metrics else None
        return build_pivot_table(cells, results.swept, rows or ["optimizer"], ",".join(columns), metric)
    if rows:
        raise ValueError("--rows requires --columns")
    table = build_cell_table(cells, metrics or None)
    for name in texts:
        if name not in table.heads:
            values = zip(results.runs, results.table(), strict=True)
            table = table.add_labels(name, {run.directory: row.get(name, "") for run, row in values})
    return table


def _differences_to_csv(differences: Sequence[Difference], scale: float) -> str:
    rows = []
    for each in differences:
        row = each.to_row(scale) | {name: format_setting(value) for name, value in each.labels.items()}
        rows.append({name: value for name, value in row.items() if value is not None})
    return format_csv(list(differences[0].to_row()), rows)


def _tabulate_differences(
    differences: Sequence[Difference], table: Table, metric: str, spread: Spread
) -> list[list[str]]:
    """Headings, and a row of text per difference."""
    by_cell = build_cell_table(table.cells, [metric])
    scale = 1
    if metric in table.percent:
        by_cell = by_cell.to_percent()
        scale = 100
    means = {id(row.cell): text for row, text in zip(by_cell.rows, format_first_column(by_cell, spread), strict=True)}
    rows = [[*differences[0].labels, table.label(metric), "difference", "95% interval", "p", "p (Holm)", "n"]]
    for each in differences:
        row = each.to_row(scale)
        difference = "–" if each.comparison is None else f"{row['difference']:+.3g}"
        test = [each.comparison.untested if each.comparison else "–", "–", "–"]
        if each.p_holm is not None:
            test = [f"[{row['low']:+.3g}, {row['high']:+.3g}]", f"{row['p']:.2g}", f"{each.p_holm:.2g}"]
        seeds = f"{row['n']} ({each.lost_seeds} lost)" if each.lost_seeds else str(row["n"])
        rows.append(
            [
                *map(format_setting, each.labels.values()),
                mark_cut_round(means[id(each.cell)], each.cell),
                difference,
                *test,
                seeds,
            ]
        )
    return rows


def _explain_differences(baseline: Mapping[str, Any], spread: Spread) -> str:
    name = ", ".join(f"{setting}={format_setting(value)}" for setting, value in baseline.items())
    return (
        f"Mean ± {SPREADS[spread]}. Difference: this row minus {name} with the same other settings. "
        "p tests whether the two differ (t-test over n seeds, paired if they are shared). "
        "Holm's p is corrected for all tested rows; the interval is not."
    )
