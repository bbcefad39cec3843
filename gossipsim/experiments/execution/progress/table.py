"""Progress bars of a running experiment, one per run and one in total, and the texts in them."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gossipsim.experiments.execution.progress.titles import format_title
from gossipsim.results.cells import Cell, Run, clamp_rounding_error, read_local_nodes
from gossipsim.results.lead import choose_lead, choose_metric, prefers_own_data
from gossipsim.results.metrics import AVERAGED_MODEL, PERSONAL_SPREAD, RELATIVE, get_node_prefix, is_error, is_finite
from gossipsim.results.rank_by import add_targets, list_deciding_names, name_without_test_data
from gossipsim.results.run_record import REVISION
from gossipsim.utils.containers import group_by

STATUS_STYLES = {
    "complete": "green",
    "diverged": "yellow",
    "failed": "bold red",
    "interrupted": "yellow",
    "running": "cyan",
}

WIDE_TERMINAL = 110
"""Terminal width from which bars are long and the speed is shown."""

NARROW_TERMINAL = 72
"""Terminal width below which runs have no bars."""

MIN_TITLE_WIDTH = 12
MIN_NUMBER_WIDTH = 8
"""Columns keep their place while most numbers change."""


@dataclass(frozen=True)
class Line:
    """A running run. `speed` is in node-steps per second, `remaining` and `silent` in seconds.

    `metric` is from the last evaluation, which was at `evaluated_step`.
    """

    labels: Mapping[str, str]
    seed: int
    step: int | None = None
    total: int | None = None
    loss: float | None = None
    metric: str = ""
    evaluated_step: int | None = None
    speed: float | None = None
    remaining: float | None = None
    silent: float | None = None

    @property
    def shown_metric(self) -> str:
        """Empty while only the untrained model has been evaluated, since its value would seem to be of `step`."""
        return "" if self.evaluated_step == 0 else self.metric


@dataclass(frozen=True)
class Overall:
    """The whole experiment: number of runs per status, elapsed and remaining seconds."""

    total: int
    ended: int
    statuses: Mapping[str, int] = field(default_factory=dict)
    under_way: int = 0
    elapsed: float | None = None
    remaining: float | None = None

    def counts(self) -> list[tuple[str, str]]:
        """Texts such as `11 complete`, with their styles."""
        named = [(f"{count} {status}", STATUS_STYLES.get(status, "")) for status, count in self.statuses.items()]
        if self.under_way:
            named.append((f"{self.under_way} running", STATUS_STYLES["running"]))
        return named


@dataclass(frozen=True)
class ProgressView:
    lines: Sequence[Line]
    overall: Overall
    varying: Collection[str]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        width = options.max_width
        # A long title takes two lines.
        max_rows = max(1, (console.height - 5) // 2) if console.is_terminal else len(self.lines)
        parts: list[RenderableType] = []
        if self.lines:
            parts.append(_render_runs(self.lines[:max_rows], self.varying, width))
        if len(self.lines) > max_rows:
            parts.append(Text(f"and {len(self.lines) - max_rows} more running", style="dim"))
        yield Group(*parts, _render_overall(self.overall, width))


def _render_runs(lines: Sequence[Line], varying: Collection[str], width: int) -> Table:
    numbers = _list_number_columns(lines, is_wide=width >= WIDE_TERMINAL)
    widths = {name: max(MIN_NUMBER_WIDTH, len(name), *map(len, texts)) for name, texts in numbers.items()}
    bar_width = _choose_bar_width(width) if width >= NARROW_TERMINAL else 0
    room = width - sum(widths.values()) - len(widths) - 1
    # A metric with a long name displaces the bar, and then the loss.
    if room - bar_width < MIN_TITLE_WIDTH:
        bar_width = 0
    if room < MIN_TITLE_WIDTH:
        del numbers["loss"]
        room += widths["loss"] + 1
    title_width = max(MIN_TITLE_WIDTH, room - bar_width)

    table = Table.grid(padding=(0, 1, 0, 0), collapse_padding=True)
    table.add_column(width=title_width, overflow="fold")
    titles = [Text(format_title(line.labels, line.seed, varying, title_width)) for line in lines]
    columns: list[list[RenderableType]] = [["", *titles]]
    if bar_width:
        table.add_column(width=bar_width)
        columns.append(["", *(_render_bar(line, bar_width) for line in lines)])
    for name, texts in numbers.items():
        table.add_column(justify="right", width=widths[name], no_wrap=True)
        columns.append([Text(name, style="dim"), *map(Text, texts)])
    for row in zip(*columns, strict=True):
        table.add_row(*row)
    return table


def _list_number_columns(lines: Sequence[Line], *, is_wide: bool) -> dict[str, list[str]]:
    columns = {"step": list(map(_format_steps, lines)), "loss": list(map(_format_loss, lines))}
    columns["latest"] = [line.shown_metric for line in lines]
    if is_wide:
        columns["node-steps/s"] = [format_speed(line.speed) for line in lines]
    columns["ETA"] = list(map(_format_remaining, lines))
    return columns


def _choose_bar_width(width: int) -> int:
    return 24 if width >= WIDE_TERMINAL else 10


def _render_bar(line: Line, width: int) -> RenderableType:
    if line.step is None or not line.total:
        return ""
    return ProgressBar(total=line.total, completed=line.step, width=width)


def _format_steps(line: Line) -> str:
    if line.step is None:
        return "starting"
    return f"{line.step}/{line.total}" if line.total else str(line.step)


def _format_loss(line: Line) -> str:
    return "-" if line.loss is None else f"{line.loss:.4g}"


def _format_remaining(line: Line) -> str:
    if line.silent is not None:
        return f"silent {format_duration(line.silent)}"
    return format_duration(line.remaining)


def _render_overall(overall: Overall, width: int) -> Table:
    counts = Text()
    for text, style in overall.counts():
        counts.append(", " if counts else "").append(text, style=style)
    times = []
    if overall.elapsed is not None:
        times.append(f"elapsed {format_duration(overall.elapsed)}")
    if overall.ended < overall.total:
        times.append(f"ETA {format_duration(overall.remaining)}")
    table = Table.grid(padding=(0, 1, 0, 0), collapse_padding=True, expand=True)
    table.add_column(no_wrap=True)
    table.add_column(width=_choose_bar_width(width))
    table.add_column(ratio=1, overflow="fold")
    table.add_column(justify="right", no_wrap=True)
    bar = ProgressBar(total=max(1, overall.total), completed=overall.ended, width=_choose_bar_width(width))
    runs = Text(f"{overall.ended}/{overall.total} runs", style="bold")
    table.add_row(runs, bar, counts, "  ".join(times))
    return table


@dataclass(frozen=True)
class MetricScope:
    """The data on which all lines of a task are scored, so that they can be compared.

    Attributes:
        prefers_own_data: Whether each node's own test data leads, as in the final table.
        is_tuned: Whether some runs are candidates. The runs beside them then show the selecting score, too.
        selection: The metric of `selection`, if it names one.
    """

    prefers_own_data: bool
    is_tuned: bool
    selection: str | None = None

    def shows_selection(self, stage: str | None) -> bool:
        return self.is_tuned and stage != "final"


def choose_metric_scopes(runs: Sequence[Run], selection: str | None = None) -> dict[str, MetricScope]:
    """The scope of each task, from the configurations of all runs."""
    scopes = {}
    for task, members in group_by(runs, lambda run: run.labels["task"]).items():
        scopes[task] = MetricScope(
            prefers_own_data=prefers_own_data([replace(run, status="complete") for run in members]),
            is_tuned=any(run.tuned or run.stage == "tuning" for run in members),
            selection=selection,
        )
    return scopes


def format_main_metric(
    metrics: Mapping[str, Any],
    spec: Mapping[str, Any] | None = None,
    rank_by: str | None = None,
    stage: str | None = None,
    scope: MetricScope | None = None,
) -> str:
    """The main metric of a record, e.g. `test_accuracy 0.94`. `spec` is the configuration of its run.

    For a best value or a cost, `rank_by` gives the metric behind it. A candidate shows the score that selects, and no
    test metric, since that must not guide the search.
    """
    record = {name: value for name, value in metrics.items() if is_finite(value)}
    hides_test_data = scope.shows_selection(stage) if scope else stage == "tuning"
    if hides_test_data:
        candidate = Run(Path(), key="", seed=0, labels={}, swept={}, spec=dict(spec or {}), history=[record])
        for name in _list_selecting_metrics(candidate, rank_by, scope):
            if score := _format_ranked_metric(candidate, name):
                return score
    if scope is not None:
        if scope.prefers_own_data:  # this field of a record lets the nodes' own data lead
            record.setdefault(PERSONAL_SPREAD, 0.0)
        else:
            record.pop(PERSONAL_SPREAD, None)
    if hides_test_data:
        record = {name: value for name, value in record.items() if "test_" not in name}
    run = Run(Path(), key="", seed=0, labels={}, swept={}, spec=dict(spec or {}), history=[record])
    if ranked := _format_ranked_metric(run, rank_by):
        return ranked
    lead = choose_metric([run])
    if lead.metric is None:
        return ""
    of_nodes = f"local_{lead.metric}_mean"
    has_nodes_value = of_nodes in record and not lead.note  # it is close to the averaged model's
    value = clamp_rounding_error(run.value(of_nodes if has_nodes_value else lead.metric) or 0.0, lead.metric, [run])
    text = f"{lead.averaged or lead.metric} {value:.4g}"
    count, honest = read_local_nodes(run.spec)
    if get_node_prefix(lead.metric) == "local" and 0 < count < honest:
        return f"{text} ({count} of {honest} nodes)"
    if lead.averaged or has_nodes_value:
        return f"{text} (nodes)"  # short, since the title of a run shares the line
    if lead.note:
        return f"{text} ({AVERAGED_MODEL})"
    return text


def format_final_score(run: Run, rank_by: str | None, scope: MetricScope) -> str:
    """The selecting score of a finished candidate. A best value or a cost needs its whole history."""
    names = _list_selecting_metrics(run, rank_by, scope)
    run = run.with_targets(add_targets({}, names))
    for name in names:
        if (value := run.value(name)) is not None:
            return _format_score(run, name, value)
        if score := _format_ranked_metric(run, name):  # it has missed the target
            return score
    return ""


def _list_selecting_metrics(run: Run, rank_by: str | None, scope: MetricScope | None) -> list[str]:
    """The first of these that the candidates record selects."""
    finished = replace(run, status="complete", rank_by=None, revision=run.revision or REVISION)
    default = choose_lead([Cell({}, {}, [finished])], use="tuning").metric
    names = [scope.selection if scope else None, name_without_test_data(rank_by or ""), default]
    return [name for name in names if name]


def _format_ranked_metric(run: Run, rank_by: str | None) -> str:
    for metric in map(run.metric, list_deciding_names(rank_by)):
        name = metric.name if metric.source == "held" else metric.measured_field
        if name not in run.recorded:  # a single record does not have the initial value
            name = name.removeprefix(RELATIVE)
        if (value := run.value(name)) is not None:
            return _format_score(run, name, value)
    return ""


def _format_score(run: Run, name: str, value: float) -> str:
    number = f"{clamp_rounding_error(value, name, [run]):.4g}"
    if of_nodes := re.fullmatch(r"local_(.+)_mean", name):
        return f"{of_nodes[1]} {number} (nodes)"
    text = f"{name} {number}"
    default = choose_metric([run])
    has_note = default.note and (default.metric == name or is_error(name))
    is_pruned = "_pruned_" in name  # only the averaged model is pruned, and the name fills a narrow line
    if not is_pruned and (has_note or run.metric(name).is_averaged([run])):
        return f"{text} ({AVERAGED_MODEL})"
    return text


def format_duration(seconds: float | None) -> str:
    """A duration as text.

    >>> format_duration(7.4), format_duration(3723), format_duration(200000), format_duration(None)
    ('0:07', '1:02:03', '2 d 7 h', '-')
    """
    if seconds is None or not math.isfinite(seconds):
        return "-"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours >= 48:
        return f"{hours // 24} d {hours % 24} h"
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def format_speed(speed: float | None) -> str:
    """A speed with three digits.

    >>> format_speed(0.01234), format_speed(12.34), format_speed(45678.0), format_speed(None)
    ('0.0123', '12.3', '45.7k', '-')
    """
    if speed is None:
        return "-"
    for factor, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if speed >= factor:
            return f"{speed / factor:.3g}{letter}"
    return f"{speed:.3g}"
