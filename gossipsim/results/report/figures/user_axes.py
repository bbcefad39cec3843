"""`Results.plot`: finds the chart that the user asks for, and draws it on axes in the user's own style."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.colors import is_color_like, to_hex

from gossipsim.results.cells import Cell, build_grid, get_full_label, is_measured
from gossipsim.results.coordinates import COMPONENTS, TOPOLOGY, Grid
from gossipsim.results.lead import Lead, choose_lead
from gossipsim.results.matching import list_axis_settings, resolve_figure
from gossipsim.results.metrics import COUNTERS, GRAPH_PROPERTIES, format_unknown_mode
from gossipsim.results.races import get_task_and_model
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.curves import choose_x_axis, explain_missing_axis
from gossipsim.results.report.facets import Facets, add_dependent, choose_facets, list_settings
from gossipsim.results.report.figures.chart import Chart
from gossipsim.results.report.figures.curve_chart import build_curves, chart_curves
from gossipsim.results.report.figures.custom import chart_custom_figure, refers_to_lines
from gossipsim.results.report.figures.final_values import chart_final_values
from gossipsim.results.report.figures.frontier import chart_costs, chart_trade_off, select_priced_cells
from gossipsim.results.report.figures.graph_properties import chart_property, chart_spectral_gap, select_drawable_cells
from gossipsim.results.report.figures.opening import chart_opening
from gossipsim.results.report.figures.overlay import (
    LineSource,
    find_sources,
    has_other_short_labels,
    list_colors,
    record_source,
    restore_full_labels,
)
from gossipsim.results.report.figures.settings import is_customized
from gossipsim.results.report.figures.user_frame import show_chart, use_user_sizes
from gossipsim.results.report.metrics import list_step_metrics
from gossipsim.results.report.opening import Opening, choose_opening, name_curve
from gossipsim.results.report.provenance import format_count
from gossipsim.results.report.style import Styles, make_distinct
from gossipsim.results.report.tuning import sweep_candidates
from gossipsim.results.rivals import compares_topologies, is_condition
from gossipsim.results.run_metrics import find_metric, list_derived_counters
from gossipsim.results.short_labels import shorten_labels
from gossipsim.results.study import Study, select_shown
from gossipsim.results.within_round import advise_on_axis
from gossipsim.spec.caller import ExperimentWarning
from gossipsim.spec.config import Figure
from gossipsim.spec.config.models import AXIS_ALIASES
from gossipsim.spec.config.names import shorten_paths
from gossipsim.spec.config.sweep import NAMED_AXES
from gossipsim.utils.containers import group_by
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.text import did_you_mean

Panels = str | Sequence[str] | bool
Colors = str | Mapping[str, Any] | None


@dataclass(frozen=True)
class _Overlay:
    """How a chart joins the lines on the user's axes: the colors to avoid, and its metric's place among theirs."""

    source: LineSource
    taken_colors: frozenset[str]
    metric_index: int


@dataclass(frozen=True)
class _Request:
    """The arguments of :meth:`Results.plot` that choose a chart."""

    metric: str | None
    x: str = "epoch"
    best_so_far: bool = False
    panels: Panels = False
    candidates: bool = False
    final: bool = False
    colors: Colors = None
    records: str = "history"
    figure: str | Mapping[str, Any] | None = None
    overlay: _Overlay | None = None

    @property
    def color_by(self) -> str | None:
        return self.colors if isinstance(self.colors, str) else None

    def choose_panels(
        self, cells: Sequence[Cell], styles: Styles, parts: Composition, *, without: Collection[str] = ()
    ) -> Facets:
        if not self.panels:
            return Facets.split(styles, parts, {}, without)
        if self.panels is True:
            return choose_facets(cells, styles, parts, without=without)
        settings = list_settings(cells, styles, parts)
        grid = build_grid(cells)
        names = {grid.shorten(path): path for path in grid.paths}
        names |= dict(zip(shorten_paths(list(settings)), settings, strict=True))
        paths = []
        requested = self.panels
        if isinstance(requested, str):
            requested = [requested]
        for name in requested:
            path = names.get(name, NAMED_AXES.get(name, name))
            if path not in (*COMPONENTS, *names.values()):
                choices = f"choose one of {', '.join(names)}" if names else "this experiment has a single cell"
                raise ValueError(f"panels: {name!r} is not swept{did_you_mean(name, names)}; {choices}")
            paths.append(TOPOLOGY if path.startswith(TOPOLOGY) else path)  # a graph's title includes its parameters
        varying = [path for path in paths if path in settings]  # `where` may have left a single value
        return Facets.split(styles, parts, add_dependent(cells, settings, varying), without)


def plot(results: Study, metric: str | None = None, x: str = "epoch", ax: Any = None, **options: Any) -> Axes:
    """Draws a chart, and returns the axes of its first panel; see :meth:`Results.plot`."""
    request = _Request(metric, x, **options)
    if ax is not None and request.panels:
        raise ValueError("panels need a figure of their own; give either panels or ax")
    if not _needs_full_labels(results, request):
        shortened = shorten_labels(results)
        if ax is None or not has_other_short_labels(ax, _get_full_labels(shortened)):
            results = shortened
    earlier_lines = 0
    if ax is not None:
        if has_other_short_labels(ax, _get_full_labels(results)):
            restore_full_labels(ax)
        earlier_lines = len(ax.lines)
        shown_results = select_shown(results, candidates=request.candidates)
        request = replace(request, overlay=_plan_overlay(shown_results, request, ax))
    with use_user_sizes():
        if metric is None:
            chart = _chart_report_figure(results, request)
        elif request.figure is not None:
            raise ValueError("figure has a metric of its own; give either a metric or figure")
        else:
            chart = _chart_metric(results, metric, request)
        axes = show_chart(chart, ax, results.name)
    if request.overlay is None:
        source = _describe_source(select_shown(results, candidates=request.candidates), metric)
    else:
        source = request.overlay.source
    record_source(axes.lines[earlier_lines:], source)
    return axes


def _get_full_labels(results: Study) -> Mapping[tuple[str, str], str]:
    """The full labels by setting and short label. Lines do not name tasks or models."""
    if not results.runs:
        return {}
    full_labels = results.runs[0].full_labels
    return {(path, short): full for (path, short), full in full_labels.items() if path not in ("task", "model")}


def _needs_full_labels(results: Study, request: _Request) -> bool:
    if request.metric is not None:
        return False
    figures = [*results.figures, _find_figure(results, request.figure)]
    return any(refers_to_lines(figure) for figure in figures if figure is not None)


def _describe_source(results: Study, metric: str | None) -> LineSource:
    """The source of the lines that these results have in a figure of their own."""
    cells = results.cells
    whole = _find_whole_experiment(results)
    experiment = (results.name, frozenset((cell.runs[0].directory, *cell.labels.values()) for cell in whole))
    styles = Styles.from_cells(whole)
    in_whole = _list_line_colors(whole, styles)
    in_panel = _list_line_colors(cells, styles.restrict(_select_panel(cells, whole, styles)))
    is_panel = any(color != in_whole[labels] for labels, color in in_panel.items())
    return LineSource(experiment, frozenset(in_panel), metric, is_panel, _get_full_labels(results))


def _list_line_colors(cells: Sequence[Cell], styles: Styles) -> dict[tuple[str, ...], str]:
    looks = make_distinct([styles.of(cell) for cell in cells])
    return {tuple(cell.labels.values()): look.color for cell, look in zip(cells, looks, strict=True)}


def _plan_overlay(results: Study, request: _Request, axes: Axes) -> _Overlay:
    metric = request.metric
    source = _describe_source(results, metric)
    earlier = find_sources(axes, source.experiment)
    first = next(iter(earlier.values()), None)
    is_final = request.final or request.x in list_axis_settings(results.paths, results.metrics)
    if is_final:
        is_panel = False  # final values take their names from the styles, so these must know all settings
    elif first is None:  # several methods on new axes are usually one of the user's panels, which share their colors
        is_panel = source.is_panel and Styles.from_cells(results.cells).has_several_methods
    else:
        is_panel = first.is_panel and first.cells == source.cells
    metrics = list(dict.fromkeys([*(other.metric for other in earlier.values()), metric]))
    looks = _list_looks_by_metric(results, metrics) if len(metrics) > 1 else {}
    shared_colors = set()
    clashing_colors = set()
    for line, other in earlier.items():
        if other.metric == metric:
            needs_other_color = not other.cells.isdisjoint(source.cells)  # as in a loop over seeds
        else:  # dots have no pattern that could show their metric, and graphs can use up the patterns
            needs_other_color = is_final or not looks[metric].isdisjoint(looks[other.metric])
        if needs_other_color:
            clashing_colors.add(to_hex(line.get_color()))
        elif other.is_panel == is_panel:
            shared_colors.add(to_hex(line.get_color()))
    taken_colors = list_colors(axes) - (shared_colors - clashing_colors)
    return _Overlay(source._replace(is_panel=is_panel), taken_colors, metrics.index(metric))


def _list_looks_by_metric(results: Study, metrics: Sequence[str | None]) -> dict[str | None, set[tuple[str, Any]]]:
    """The colors and patterns of the whole experiment's lines, if these metrics are drawn one after the other."""
    whole = _find_whole_experiment(results)
    styles = Styles.from_cells(whole)
    looks = {}
    for index, metric in enumerate(metrics):
        of_metric = replace(styles, metric_index=index)
        looks[metric] = {(look.color, look.dash) for look in map(of_metric.of, whole)}
    return looks


def _choose_looks(results: Study, request: _Request) -> tuple[Styles, Composition]:
    """The styles of the whole experiment, so that `where` changes none, in the user's colors."""
    cells = results.cells
    whole = _find_whole_experiment(results)
    styles = Styles.from_cells(whole)
    if is_customized("axes.prop_cycle") and (cycle := mpl.rcParams["axes.prop_cycle"].by_key().get("color")):
        styles = replace(styles, palette=list(map(to_hex, cycle)))
    if isinstance(request.colors, Mapping):
        styles = replace(styles, painted=_match_colors(request.colors, whole))

    overlay = request.overlay
    beside = whole
    if overlay is None or overlay.source.is_panel:
        beside = _select_panel(cells, whole, styles)
    styles = styles.restrict(beside)
    if overlay is not None:
        styles = replace(styles, peers=whole, is_panel=overlay.source.is_panel, metric_index=overlay.metric_index)
        styles = styles.avoid_colors(overlay.taken_colors)
    return styles, Composition.from_cells(beside)


def _select_panel(cells: Sequence[Cell], whole: Sequence[Cell], styles: Styles) -> list[Cell]:
    """The cells that agree in the settings that `where` has fixed. Like a panel's title, these take no color."""
    grid = build_grid(cells)
    has_methods = styles.has_several_methods
    constant = [path for path in grid.paths if path not in grid.varying and path not in ("strategy", TOPOLOGY)]
    fixed = {path: grid.label(grid.cells[0], path) for path in constant if has_methods or is_condition(path)}
    return [cell for cell in whole if all(grid.label(cell.coordinates, path) in ("", fixed[path]) for path in fixed)]


def _find_whole_experiment(results: Study) -> list[Cell]:
    """The cells before any `where`, under the names that these results have."""
    whole = results
    while len(whole.sources) == 1:
        whole = whole.sources[0]
    labels = {tuple(cell.labels.values()) for cell in results.cells}
    for source in (whole.winners, whole):
        if labels <= {tuple(cell.labels.values()) for cell in source.cells}:
            return source.cells
    return results.cells


def _match_colors(colors: Mapping[str, Any], cells: Sequence[Cell]) -> dict[tuple[str, str], str]:
    """The user's color of each cell that a label names, by its optimizer and cell. A longer label takes precedence."""
    grid = build_grid(cells)
    painted = {}
    for label in sorted(colors, key=lambda label: len(str(label))):
        if not is_color_like(colors[label]):
            raise ValueError(f"colors: {colors[label]!r} for {label!r} is not a color of matplotlib")
        known: dict[str, None] = {}
        is_used = False
        for cell in cells:
            names = _list_names(cell, grid)
            known |= dict.fromkeys(sorted(names))
            if _consists_of(" ".join(str(label).split()), names):
                painted[cell.labels["optimizer"], cell.labels["cell"]] = to_hex(colors[label])
                is_used = True
        if not is_used:
            raise ValueError(f"colors: no cell has the label {label!r}{did_you_mean(str(label), known)}")
    return painted


def _list_names(cell: Cell, grid: Grid) -> set[str]:
    """The labels of a cell, as a legend shows them and in full."""
    run = cell.runs[0]
    names = set()
    for path, label in (*cell.labels.items(), *run.method_labels.items()):
        names |= {label, get_full_label(run, path, label)}
    for path, coordinate in cell.coordinates.swept.items():
        full_label = get_full_label(run, path, coordinate.short_label)
        for value in (grid.label(cell.coordinates, path), coordinate.short_label, full_label):
            names |= {value, f"{grid.shorten(path)}={value}"}
    return names


def _consists_of(label: str, names: Collection[str]) -> bool:
    """Whether a label is one of these names, or several with commas between them, as in a legend."""
    if label in names:
        return True
    return any(_consists_of(label[len(name) + 2 :], names) for name in names if label.startswith(f"{name}, "))


def _chart_metric(results: Study, metric: str, request: _Request) -> Chart:
    plotted_results = select_shown(results, candidates=request.candidates)
    x = request.x
    if request.candidates and any(x in run.tuned_values for run in plotted_results.runs):
        plotted_results = sweep_candidates(results, x)
        plotted_results = replace(plotted_results, swept=[*plotted_results.swept, x])
    if request.records not in ("history", "steps"):
        raise ValueError(f'records must be "history" or "steps", got {request.records!r}')
    path = list_axis_settings(plotted_results.paths, plotted_results.metrics).get(x)
    looks = _choose_looks(plotted_results, request)
    if request.records == "steps":
        if path is not None or request.final or metric not in list_step_metrics(plotted_results.cells):
            raise ValueError(
                f'records="steps" has only curves, of {", ".join(list_step_metrics(plotted_results.cells))}'
            )
        return _chart_curves(plotted_results.cells, metric, "step" if x == "epoch" else x, request, *looks)

    resolved = find_metric(metric, plotted_results.runs)
    if path is None and resolved.has_curve and not request.final:
        return _chart_curves(plotted_results.cells, resolved.name, _resolve_axis(plotted_results, x), request, *looks)
    if request.color_by is not None:
        raise ValueError("colors needs curves; final values have a color per method, which a dict of labels changes")
    if request.best_so_far and path is not None:
        raise ValueError(f"best_so_far needs a counter such as x='step'; x={x!r} shows final values")
    if request.best_so_far:
        raise ValueError("best_so_far needs curves; final=True shows final values")
    if path is None:
        return _chart_costs(plotted_results, resolved.name, _resolve_axis(plotted_results, x), request, *looks)
    if path in GRAPH_PROPERTIES:
        cells = select_drawable_cells(plotted_results.cells, resolved.name, path)
        if not cells:
            raise ValueError(f"no complete run has both a final value of {resolved.name} and a graph")
        return chart_property(cells, request.choose_panels(cells, *looks, without=[TOPOLOGY]), resolved.name, path)
    is_tuning = any(x in run.tuned_values for run in results.runs) and request.candidates
    chart = chart_final_values(
        plotted_results.cells,
        path,
        *looks,
        resolved.name,
        request.choose_panels,
        merges=request.panels is True,
        is_tuning=is_tuning,
    )
    if chart is None:
        raise ValueError(f"no complete run has a final value of {resolved.name}")
    return chart


def _chart_curves(
    cells: Sequence[Cell], metric: str, x: str, request: _Request, styles: Styles, parts: Composition
) -> Chart:
    if request.best_so_far and all(cell.mode(metric) is None for cell in cells):
        raise ValueError(f"best_so_far: {format_unknown_mode(metric)}")
    plotted = [cell for cell in cells if cell.plotted] or cells
    # A setting that the user names has a panel for each value, even if all its runs have diverged.
    has_named_panels = not isinstance(request.panels, bool)
    in_panels = cells if has_named_panels else plotted
    facets = request.choose_panels(in_panels, styles, parts).share_baselines(in_panels)
    curves = build_curves(cells, metric, x, request.records, best_so_far=request.best_so_far)
    chart = chart_curves(cells, curves, facets, metric, x, best_so_far=request.best_so_far, color_by=request.color_by)
    advice = advise_on_axis(cells, x)
    if not chart.cells:
        reasons = "; ".join([*chart.notes, *advice])
        raise ValueError(f"no run has two values of {metric} to draw a line through: {reasons}")
    for text in advice:
        issue_warning(WarningText("sparse-evaluations", text), ExperimentWarning, stacklevel=6)
    if any(explain_missing_axis(cell, x) for cell in cells) and chart.notes:
        issue_warning(
            WarningText("incomplete-output", f"not drawn over {x}: {'; '.join(chart.notes)}"), UserWarning, stacklevel=6
        )
    return replace(chart, cells=cells) if has_named_panels else chart


def _chart_costs(results: Study, metric: str, x: str, request: _Request, styles: Styles, parts: Composition) -> Chart:
    cells = select_priced_cells(results.cells, metric, x)
    if not cells:
        raise ValueError(f"no complete run has final values of both {metric} and {x}")
    if len(cells) < len(results.cells):
        missing = format_count(len(results.cells) - len(cells), "cell")
        issue_warning(
            WarningText("incomplete-output", f"not drawn: {missing} without final values of {metric} and {x}"),
            UserWarning,
            stacklevel=6,
        )
    return chart_costs(cells, request.choose_panels(cells, styles, parts), metric, x, results.directory)


def _resolve_axis(results: Study, x: str) -> str:
    """The recorded or derived field for the horizontal axis."""
    if x == "epoch":
        return choose_x_axis(results.runs)
    field = x if x in results.metrics else AXIS_ALIASES.get(x, x)
    available = [*results.metrics, *list_derived_counters(results.runs)]
    if field not in available:
        if any(x in run.tuned_values for run in results.runs):
            raise ValueError(f"x: {x!r} is tuned, and only the winners are drawn; pass candidates=True for all values")
        counters = [name for name in COUNTERS if name in available]
        settings = list_axis_settings(results.paths, results.metrics)
        raise ValueError(
            f"x: no run has recorded {x!r}{did_you_mean(x, [*counters, *settings])}; there are {', '.join(counters)}, "
            f"and for final values {', '.join(settings)}"
        )
    return field


def _chart_report_figure(results: Study, request: _Request) -> Chart:
    """One of `figures`, or else the first figure of the report."""
    if replace(request, colors=None, figure=None, overlay=None) != _Request(None) or request.color_by is not None:
        message = "without a metric, plot draws a figure of the report, and takes only ax and a dict of colors"
        if any(request.x in run.tuned_values for run in results.runs):
            message += f"; for the tuned values of {request.x}, pass a metric and candidates=True"
        raise ValueError(message)
    plotted_results = select_shown(results)
    figure = _find_figure(results, request.figure)
    if figure is None:
        lead = choose_lead(plotted_results.cells, figures=results.figures)
        opening = choose_opening(plotted_results.cells, lead, results.figures)
        figure = opening.figure
    if figure is not None:
        chart = chart_custom_figure(results, figure, *_choose_looks(results, request))
    elif len(set(map(get_task_and_model, plotted_results.cells))) > 1:
        if not (opening.metric and any(run.axis_names for run in results.runs)):
            raise ValueError("each task and model has its own first figure; select one with where(task=..., model=...)")
        chart = _chart_problems(plotted_results, opening, lead, *_choose_looks(plotted_results, request))
    else:
        charts = _iter_first_charts(plotted_results, opening, lead, *_choose_looks(plotted_results, request))
        chart = next(filter(None, charts), None)
    if chart is None:
        raise ValueError("no complete run has the values of this figure; give a metric")
    return chart


def _chart_problems(results: Study, opening: Opening, lead: Lead, styles: Styles, parts: Composition) -> Chart:
    """The curves of the methods, with a panel per problem."""
    metric, over = opening.subject
    problems = group_by(results.cells, get_task_and_model).values()
    shared = (name for name in (metric, "test_loss", "val_loss") if all(is_measured(own, name) for own in problems))
    metric = name_curve(results.cells, next(shared, "train_loss"))
    x = (
        over
        if over in COUNTERS
        else lead.budget or choose_x_axis(run for cell in results.cells for run in cell.plotted)
    )
    return _chart_curves(results.cells, metric, x, _Request(metric, panels="task"), styles, parts)


def _find_figure(results: Study, figure: str | Mapping[str, Any] | None) -> Figure | None:
    if figure is None:
        return None
    if isinstance(figure, Mapping):
        return resolve_figure(Figure.model_validate({"name": "figure", **figure}), results.paths)
    by_name = {entry.name: entry for entry in results.figures}
    if figure not in by_name:
        raise ValueError(
            f"figure: there is no {figure!r}{did_you_mean(figure, by_name)}; see `figures` of the experiment"
        )
    return by_name[figure]


def _iter_first_charts(
    results: Study, opening: Opening, lead: Lead, styles: Styles, parts: Composition
) -> Iterator[Chart | None]:
    """The chart of an opening, and then those that stand in for it. Not every sweep has a figure over its axis."""
    cells = opening.cells
    if opening.kind in ("target", "budget") and not opening.is_over_number:
        yield chart_opening(opening, styles, parts)
    if opening.kind == "trade":
        yield chart_trade_off(cells, styles, parts, lead)
    if opening.over == "spectral_gap":
        yield chart_spectral_gap(cells, styles, parts, opening.metric)
    if opening.kind != "curves":
        grid = build_grid(cells)
        method_axis = "optimizer"
        if compares_topologies(cells):
            method_axis = TOPOLOGY
        for path in (opening.over, method_axis, *results.swept):
            if grid.count([path]) > 1:
                yield chart_final_values(cells, path, styles, parts, opening.metric)
    if opening.metric:
        x = choose_x_axis(run for cell in cells for run in cell.plotted)
        metric = name_curve(cells, opening.metric)
        yield _chart_curves(cells, metric, x, _Request(metric, panels=True), styles, parts)
