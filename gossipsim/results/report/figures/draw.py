"""The plots of an experiment: one figure per metric, with one curve per cell (mean ± std over seeds).

Figures are saved as PNG, PDF and SVG under ``plots/<task>/<model>/``. Partition plots go under ``plots/<task>/``, and
network plots under ``plots/``. The captions are in the report. Drawing takes most of a report's time, so a figure and
its legend are reused for several metrics, and only the curves are replaced.
"""

import hashlib
import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import matplotlib as mpl

from gossipsim.results.cells import Cell, label_metric, list_plotted_metrics
from gossipsim.results.files import safe_name
from gossipsim.results.lead import choose_lead
from gossipsim.results.metrics import COUNTERS, format_label, is_never_negative
from gossipsim.results.report import metrics as report_metrics
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import choose_x_axis, list_extra_axes
from gossipsim.results.report.facets import choose_facets
from gossipsim.results.report.figures.chart import format_call, frame_chart, render_chart
from gossipsim.results.report.figures.curve_chart import build_curves, chart_curves, list_run_notes
from gossipsim.results.report.figures.custom import chart_figure, collect_texts, draw_custom_figures, refers_to_lines
from gossipsim.results.report.figures.final_values import draw_finals
from gossipsim.results.report.figures.frame import Frame
from gossipsim.results.report.figures.frontier import draw_trade_off
from gossipsim.results.report.figures.graph_properties import draw_spectral_gap
from gossipsim.results.report.figures.lines import (
    MIN_SAMPLES,
    AxisPositions,
    build_measure,
    format_axis_notes,
    group_lines,
    limit_lines,
    measure_seeds,
    position_cells,
)
from gossipsim.results.report.figures.opening import draw_opening
from gossipsim.results.report.figures.partition import (
    collect_placements,
    draw_heat_map,
    format_caption,
    select_drawable,
)
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.figures.settings import configure_matplotlib
from gossipsim.results.report.figures.topology import draw_networks
from gossipsim.results.report.figures.workers import Drawing, OnProgress, draw_all
from gossipsim.results.report.opening import choose_opening, choose_unfinished_metric, name_curve
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.references import split_references
from gossipsim.results.report.style import Styles
from gossipsim.results.report.tables import group_by_folder
from gossipsim.results.report.tuning import sweep_candidates
from gossipsim.results.rivals import METHODS
from gossipsim.results.short_labels import shorten_labels
from gossipsim.results.study import Study
from gossipsim.spec.config import Figure
from gossipsim.spec.config.models import Axis
from gossipsim.spec.config.names import shorten_paths

MAX_METRICS = 14  # per task and model
MAX_STEP_METRICS = 6
_MINOR_AXES = ("step", "gradient_evals", "sample_gradients", "projections")  # only two metrics are plotted
_CURVES_PER_DRAWING = 3  # they share a frame, but cannot be divided among processes


def draw_plots(
    results: Study,
    provenance: Provenance,
    metric: str | None = None,
    processes: int = 1,
    on_progress: OnProgress | None = None,
) -> list[Plot]:
    """Draws all figures of an experiment, regardless of the user's matplotlib settings."""
    view = [metric or "", json.dumps(results.within)]
    worker = ["gossipsim.results.report.worker", str(results.directory), *view, digest_contents(results, provenance)]
    with open_drawings(results, provenance, metric) as drawings:
        return draw_all(drawings, worker, processes, on_progress)


def digest_contents(results: Study, provenance: Provenance) -> str:
    """A digest with which a worker checks that it read the same results. A running experiment may have added more."""
    runs = [(run.key, run.status, dict(run.labels), len(run.history), len(run.steps)) for run in results.runs]
    return hashlib.sha256(ascii([runs, results.figures, results.targets, provenance]).encode()).hexdigest()


@contextmanager
def open_drawings(results: Study, provenance: Provenance, metric: str | None) -> Iterator[list[Drawing]]:
    """Configures matplotlib and yields the drawing jobs, which are the same in every process."""
    with mpl.rc_context(), warnings.catch_warnings():
        configure_matplotlib(collect_texts(results))
        warnings.filterwarnings("ignore", "Glyph .* missing")  # configure_matplotlib has warned
        yield list(_list_drawings(results, provenance, metric))


def _list_drawings(stored: Study, provenance: Provenance, requested: str | None) -> Iterator[Drawing]:
    results = shorten_labels(stored)
    in_custom_figures = stored if any(map(refers_to_lines, stored.figures)) else results
    looks = Styles.from_cells(in_custom_figures.cells), Composition.from_cells(in_custom_figures.cells)
    yield partial(draw_custom_figures, in_custom_figures, *looks, provenance)
    styles = Styles.from_cells(results.winners.cells)
    parts = Composition.from_cells(results.winners.cells)
    for directory, cells in group_by_folder(results.winners, "plots").items():
        main_axis = choose_x_axis(run for cell in cells for run in cell.plotted)
        planned = list(_plan_figures(cells, main_axis))
        for start in range(0, len(planned), _CURVES_PER_DRAWING):
            figures = planned[start : start + _CURVES_PER_DRAWING]
            yield partial(_draw_metrics, directory, cells, styles, parts, provenance, main_axis, figures)
        yield partial(_draw_comparisons, directory, cells, styles, parts, provenance, results, requested)
    if results.selections:
        yield partial(_draw_tuning, results, provenance)
    yield partial(_draw_setup, stored, provenance)  # the setup has the full labels, which also name its files


def _draw_comparisons(
    directory: Path,
    cells: Sequence[Cell],
    styles: Styles,
    parts: Composition,
    provenance: Provenance,
    results: Study,
    requested: str | None,
) -> Iterator[Plot]:
    """Plots the final values of the cells of one task and model. Two of these figures may share a file."""
    settings = list(results.swept)
    if not {*METHODS} & {*settings}:  # optimizers can be listed without a sweep
        settings.append("optimizer")
    lead = choose_lead(cells, requested, results.figures)
    opening = choose_opening(cells, lead, results.figures if requested is None else ())
    for plot in draw_opening(directory, opening, styles, parts, provenance):
        # `Results.plot` opens with the default metric.
        yield plot if requested is None or opening.is_over_number else replace(plot, call="")
    yield from draw_trade_off(directory, cells, styles, parts, provenance, lead)
    for metric in filter(None, (lead.metric, lead.averaged)):
        yield from draw_finals(directory, cells, styles, parts, settings, provenance, metric)
        yield from draw_spectral_gap(directory, cells, styles, parts, provenance, metric)
    yield from draw_costs(directory, cells, styles, parts, results.swept, results.targets, provenance)


def _draw_setup(results: Study, provenance: Provenance) -> Iterator[Plot]:
    """Plots the data partitions and the graphs."""
    for placement in select_drawable(collect_placements(results)):
        title = "samples of each class at each node"
        plot = Plot(placement.task, "", "data", title, "", placement.png, format_caption(placement))
        save_plot(draw_heat_map(placement), plot, provenance)
        yield plot
    yield from draw_networks(results, provenance)


def _draw_tuning(results: Study, provenance: Provenance) -> Iterator[Plot]:
    """Plots the selection metric against each tuned parameter."""
    pairs = ((name, each.metric) for each in results.selections for name in each.standing.runs[0].tuned_values)
    for name, metric in dict.fromkeys(pairs):
        if metric is not None:
            sweep = sweep_candidates(results, name, metric)
            styles = Styles.from_cells(sweep.cells)
            parts = Composition.from_cells(sweep.cells)
            for directory, cells in group_by_folder(sweep, "plots").items():
                yield from draw_finals(directory, cells, styles, parts, [name], provenance, metric, is_tuning=True)


def _draw_metrics(
    directory: Path,
    cells: Sequence[Cell],
    styles: Styles,
    parts: Composition,
    provenance: Provenance,
    main_axis: str,
    figures: Sequence[tuple[str, str, str, str]],
) -> Iterator[Plot]:
    """Draws a subset of the curves that :func:`_plan_figures` lists for the cells of one task and model."""
    labels = cells[0].labels
    plotted = [cell for cell in cells if cell.plotted]
    facets = choose_facets(plotted, styles, parts).share_baselines(plotted)
    groups, not_shown = limit_lines(group_lines(plotted, AxisPositions.for_curves(plotted), facets))
    visible_ids = {id(cell) for group in groups for _, cell in group.members}
    visible = [cell for cell in plotted if id(cell) in visible_ids]
    frames: dict[tuple[object, ...], Frame] = {}  # keyed by the plotted cells: not every cell has every metric
    for section, metric, x, records in figures:
        curves = build_curves(visible, metric, x, records)
        drawn = [curve for curve in curves if curve is not None]
        # A metric that is always zero, such as the consensus distance of a single node, needs no figure.
        is_zero = is_never_negative(metric) and not any((curve.mean > 0).any() for curve in drawn)
        if not drawn or is_zero:
            continue
        chart = chart_curves(visible, curves, facets, metric, x)
        present = (chart.guide, *map(id, chart.cells))
        if present not in frames:
            frames[present] = frame_chart(chart)
        notes = [*list_run_notes(cells), *not_shown, *format_axis_notes(visible, x)]
        title = f"{label_metric(metric, visible, is_curve=True)} against {format_label(x)}"
        png = directory / _name_curve_file(section, metric, x, main_axis)
        call = format_call(metric, x=x, panels=bool(facets.paths), records=records if section == "steps" else None)
        plot = Plot(labels["task"], labels["model"], section, title, x, png, " ".join(notes), (metric, x), call)
        save_plot(render_chart(chart, frames[present]), plot, provenance)
        yield plot


def _name_curve_file(section: str, metric: str, x: str, main_axis: str) -> str:
    name = safe_name(metric)
    if section == "steps":
        return f"steps/{name}.png"
    if x == main_axis:
        return f"{name}.png"
    return f"{name}_vs_{x}.png"


def _plan_figures(cells: Sequence[Cell], main_axis: str) -> Iterator[tuple[str, str, str, str]]:
    """(section, metric, horizontal axis, kind of records) of each figure."""
    runs = [run for cell in cells for run in cell.plotted]
    metrics = report_metrics.select_curve_metrics(list_plotted_metrics(cells), COUNTERS, MAX_METRICS, cells[0].modes)
    main_metrics = report_metrics.select_main_metrics(metrics, cells[0].modes)
    leading = [
        name_curve(cells, name) for name in filter(None, [choose_lead(cells).metric, choose_unfinished_metric(cells)])
    ]
    for metric in dict.fromkeys([*leading, *metrics]):
        yield "curves", metric, main_axis, "history"
    for axis in list_extra_axes(runs, main_axis):
        count = 2 if axis in _MINOR_AXES else report_metrics.MAX_MAIN_METRICS
        for metric in dict.fromkeys([*leading, *main_metrics[:count]]):
            yield "curves", metric, axis, "history"
    for metric in report_metrics.list_step_metrics(cells)[:MAX_STEP_METRICS]:
        yield "steps", metric, "step", "steps"


def draw_costs(
    directory: Path,
    cells: Sequence[Cell],
    styles: Styles,
    parts: Composition,
    swept: Sequence[str],
    targets: Mapping[str, Sequence[float]],
    provenance: Provenance,
) -> Iterator[Plot]:
    """Draws a figure for each target and each swept numeric setting that has enough values to fit a slope.

    Its axes are logarithmic, and its name is ``rounds_to_<metric>_<target>_vs_<path>``.

    Each point is a cell: the mean over its seeds with one standard deviation. Cells that differ only in that number
    are fitted by cost = c number^slope (least squares in log-log space).
    """
    labels, log = cells[0].labels, Axis(scale="log")
    for target in (f"{metric}_{value:g}" for metric, values in targets.items() for value in values):
        for path, short in zip(swept, shorten_paths(swept), strict=True):
            title = f"rounds to {target.replace('_', ' ')} against {short}"
            figure = Figure(name=title[:48], metric=f"rounds_to_{target}", over=path, fit=True, x=log, y=log)
            measure = build_measure(figure, targets)
            axis = split_references(cells, path, styles, parts)
            positions = position_cells([cell for cell in axis.cells if measure_seeds(cell, measure)], path, parts)
            if not positions.numeric or len(set(positions.values)) < MIN_SAMPLES or min(positions.values) <= 0:
                continue
            chart = chart_figure(cells, figure, targets, styles, parts)
            assert chart is not None
            png = directory / f"rounds_to_{safe_name(target)}_vs_{safe_name(short)}.png"
            call = format_call(figure=figure.model_dump(exclude_defaults=True, exclude={"name"}))
            plot = Plot(labels["task"], labels["model"], "final", title, short, png, chart.caption, call=call)
            save_plot(render_chart(chart), plot, provenance)
            yield plot
