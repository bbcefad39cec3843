"""Metrics in the report: which ones appear in tables and plots, how cells are ranked, and how numbers are formatted."""

import re
from collections.abc import Collection, Iterable, Sequence

from gossipsim.results.cells import (
    Cell,
    clamp_summary,
    get_metric,
    has_negative_error,
    list_shown_metrics,
)
from gossipsim.results.lead import choose_lead
from gossipsim.results.metrics import (
    COLUMN_METRICS,
    COUNTERS,
    CURVE_METRICS,
    MAIN_METRICS,
    PRIMARY_METRICS,
    RECORDED_COUNTERS,
    Modes,
    is_never_negative,
    is_number,
    select_logged_metrics,
    select_personal_metrics,
    select_primary_metric,
)
from gossipsim.results.numbers import format_cost, format_number
from gossipsim.results.statistics import Summary

MAX_MAIN_METRICS = 4

_NODE_STATISTIC = re.compile(r"(?:local|own)_(.+)_(mean|worst|weighted)$")
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


def select_ranking_metric(cells: Sequence[Cell]) -> str | None:
    """The metric that ranks the cells of one task, of those recorded."""
    return choose_lead(cells).metric


def select_column_metrics(cells: Sequence[Cell]) -> list[str]:
    """The metrics in the report's table: the known ones, a task's held-out metrics, and all that the user logged."""
    metrics = list_shown_metrics(cells)
    logged = {name for cell in cells for run in cell.complete if run.own_loop for name in run.last}
    logged -= {*RECORDED_COUNTERS}
    columns = [
        *select_personal_metrics(metrics, cells[0].modes if cells else None),
        select_ranking_metric(cells) if logged else None,
        *PRIMARY_METRICS,
        *(name for name in metrics if name.startswith(("test_", "val_")) or name in logged),
        *COLUMN_METRICS,
    ]
    return [name for name in dict.fromkeys(columns) if name is not None and name in metrics]


def select_curve_metrics(
    metrics: Iterable[str], counters: Collection[str], max_count: int, modes: Modes | None = None
) -> list[str]:
    """The metrics with a plot: the one that ranks, the known ones, its statistics over nodes, then the user's own."""
    names = list(metrics)
    ranking = select_primary_metric(names, modes)
    known = [name for name in dict.fromkeys((ranking, *CURVE_METRICS)) if name in names and name is not None]
    local = [name for name in names if (match := _NODE_STATISTIC.match(name)) and match[1] == ranking]
    other = [name for name in names if name not in {*known, *counters} and not _NODE_STATISTIC.match(name)]
    return (known + local + other)[:max_count]


def list_step_metrics(cells: Sequence[Cell]) -> list[str]:
    """The metrics in steps.jsonl of the plotted runs."""
    records = (record for cell in cells for run in cell.plotted for record in run.steps)
    logged = dict.fromkeys(name for record in records for name in record if is_number(record[name]))
    return [name for name in logged if name not in COUNTERS]


def select_main_metrics(metrics: Sequence[str], modes: Modes | None = None) -> list[str]:
    """The metrics in tables for papers and in plots against cost, the one that ranks first.

    >>> select_main_metrics(["consensus", "test_accuracy", "test_loss", "train_loss"])
    ['test_accuracy', 'train_loss', 'consensus']
    """
    ranking = select_primary_metric(metrics, modes)
    names = dict.fromkeys((ranking, *select_logged_metrics(metrics, modes), *MAIN_METRICS))
    return [name for name in names if name is not None and name in metrics][:MAX_MAIN_METRICS]


def format_power_of_ten(exponent: int) -> str:
    """
    >>> format_power_of_ten(-12)
    '10⁻¹²'
    """
    return "10" + str(exponent).translate(_SUPERSCRIPTS)


def is_share(cells: Sequence[Cell], metric: str) -> bool:
    return get_metric(cells, metric).is_share(run for cell in cells for run in cell.complete)


def format_mean(cell: Cell, metric: str, among: Sequence[Cell]) -> str:
    """The mean of a cell for a sentence, with an accuracy in percent."""
    mean, _ = cell.statistics(metric)
    if mean is None:
        return ""
    if is_share(among, metric):
        return f"{mean:.1%}"
    field = get_metric(among, metric).field
    if field in COUNTERS:
        return format_cost(mean, field)
    if mean < 0 and is_never_negative(field) and not has_negative_error(cell.complete, metric):
        return "≈ 0"
    return format_number(mean, metric)


def format_price(cell: Cell, counter: str) -> str:
    """What a cell has spent, such as "for 69.3 MB" or "in 9.81 s"."""
    preposition = "for" if counter == "bytes_sent" else "in"
    return f"{preposition} {format_cost(cell.statistics(counter)[0] or 0.0, counter)}"


def format_summary(summary: Summary | None, metric: str, cell: Cell) -> str:
    """The mean and the standard deviation of some seeds of a cell; "" without any."""
    if summary is None:
        return ""
    summary = clamp_summary(summary, metric, cell.complete)
    return format_number(summary.mean, metric, summary.std)
