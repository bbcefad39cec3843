"""The table that ends `gossipsim run`."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from gossipsim.config.names import shorten_paths
from gossipsim.execution.progress import (
    find_varying,
    split_labels,
    strip_swept_names,
)
from gossipsim.execution.terminal import print_plain
from gossipsim.results import Cell, Results, list_recorded_metrics, mean_table
from gossipsim.results.cells import (
    explain_cut_rounds,
    format_tuned_values,
    format_verdicts,
    mark_cut_round,
    name_metric,
)
from gossipsim.results.columns import format_column
from gossipsim.results.methods import group_rivals
from gossipsim.results.metrics import select_headline_metrics

MAX_METRICS = 4
"""Maximum number of metrics in the final table. Fewer are shown if the terminal is too narrow."""


def print_summary(console: Console, results: Results) -> None:
    """Prints the final table (mean and standard deviation over seeds), failures, and the path of the report."""
    reported = results.winners if results.winners.runs else results
    rows = mean_table(reported)
    metrics = select_headline_metrics(list_recorded_metrics(reported.cells), reported.cells[0].modes)[:MAX_METRICS]
    table = _build_table(reported, rows, metrics)
    unlimited = console.options.update_width(sys.maxsize)
    while len(metrics) > 1 and Measurement.get(console, unlimited, table).maximum > console.width:
        metrics = metrics[:-1]
        table = _build_table(reported, rows, metrics)
    console.print(table)
    if any(row["n"] > 1 for row in rows):
        print_plain(console, "mean ± standard deviation of the last value over n complete seeds")
    if note := explain_cut_rounds(reported.cells):
        print_plain(console, note)
    if results.failed:
        console.print(f"{len(results.failed)} run(s) failed; see the error in run.json of each", style="red")
    output = ("report", results.report) if results.report else ("results", results.directory / "results.csv")
    print_plain(console, f"{output[0]}: {output[1]}")


def _build_table(results: Results, rows: Sequence[Mapping[str, Any]], metrics: Sequence[str]) -> Table:
    """A row per cell, with the labels that differ between cells, the metrics, and the number of seeds."""
    table = Table(show_edge=False, pad_edge=False)
    varying = find_varying([(row, 0) for row in rows])
    shared, distinct = zip(*(split_labels(row, varying) for row in rows), strict=True)
    columns: list[list[Text]] = []
    for name in distinct[0]:
        if name == "cell":
            constants = f", {shared[0].get('cell', '')}"  # swept parameters with the same value in all cells
            swept = [path for path in shorten_paths(results.swept) if f", {path}=" not in constants]
            table.add_column(Text(", ".join(swept) or "cell"))
            columns.append([Text(strip_swept_names(labels[name])) for labels in distinct])
        else:
            table.add_column(Text(name))
            columns.append([Text(labels[name]) for labels in distinct])
    if results.selections:
        table.add_column("tuned")
        columns.append([Text(format_tuned_values(cell)) for cell in results.cells])
    for metric in metrics:
        heading = name_metric(metric, results.runs).replace("_", " ")
        values = format_column([(row.get(f"{metric}_mean"), row.get(f"{metric}_std")) for row in rows])
        width = max(len(heading), len(values[0]))  # padded here: rich drops trailing spaces when it justifies
        best = [_find_best_cell(rivals, metric) for rivals in group_rivals(results.cells).values()]
        styles = ["bold green" if any(cell is winner for winner in best) else "" for cell in results.cells]
        table.add_column(Text(heading.rjust(width)), no_wrap=True)
        columns.append([Text(text.rjust(width), style) for text, style in zip(values, styles, strict=True)])
    table.add_column("n", no_wrap=True)
    has_verdicts = any(run.verdict for run in results.runs)
    if has_verdicts:
        table.add_column("verdict")
    for cell, row, *row_texts in zip(results.cells, rows, *columns, strict=True):
        diverged = f" (+{row['diverged']} diverged)" if row["diverged"] else ""
        table.add_row(
            *row_texts, mark_cut_round(f"{row['n']}{diverged}", cell), *[format_verdicts(cell.runs)] * has_verdicts
        )
    return table


def _find_best_cell(cells: Sequence[Cell], metric: str) -> Cell | None:
    """The cell with the best mean. None if all are equal, or it is unknown whether higher is better."""
    means = {index: mean for index, cell in enumerate(cells) if (mean := cell.statistics(metric)[0]) is not None}
    mode = cells[0].mode(metric)
    if mode is None or len(set(means.values())) < 2:
        return None
    return cells[(max if mode == "max" else min)(means, key=means.__getitem__)]
