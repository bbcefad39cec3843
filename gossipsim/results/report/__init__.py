"""Plots, the single-file HTML report and the README of an experiment, from result files alone.

Nothing that trains is imported here, and matplotlib only once something is drawn.

The headline
    opening            the question with which a report opens
    standings          the sentences about one condition
    across_conditions  the sentence about all conditions
    coverage           its leader, and what it leaves out
    effects            the effect of each setting
    tuning             the protocol of the tuning
    strategies         the strategies of named methods, for that protocol
    image_splits       the sets of the image tasks, for that protocol

Tables
    metrics            which metrics are shown
    tables             the frame that every table renders: labels, numbers, marks and caveats
    overview           the table of the terminal and of printed results
    costs              costs of targets, and real traffic
    requested          the tables that users ask for
    typesetting        LaTeX, Markdown and CSV
    latex_layout       the widths with which a table fits a page

What figures and interactive curves share
    curves             the curve of a cell
    scales             scales and limits
    facets             panels
    style              colors, dashes and markers
    references         baselines that lack a swept setting
    composition        swept values as text
    labels             joins names for a sentence
    graphs             the geometry of a graph

Outputs
    figures/           plots with matplotlib
    worker             a process that helps to draw them
    page/              the HTML report
    citations/         what to cite
    provenance         the command, the key and the version
    readme             the README.md of an experiment
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossipsim.results.cells import Run
from gossipsim.results.files import write_text
from gossipsim.results.matching import run_matches
from gossipsim.results.private_paths import hide_paths
from gossipsim.results.reading import Results, load_whole
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.report.readme import write_readme
from gossipsim.results.rivals import is_comparable
from gossipsim.results.run_metrics import find_metric
from gossipsim.spec.caller import warn_caller
from gossipsim.utils.waiting import explain_wait

__all__ = ["Provenance", "build", "plots", "write_readme"]


def plots(source: Path | str | Results) -> list[Path]:
    """Draws ``plots/`` of an experiment and returns the PNG files; each has a PDF and an SVG file of the same name."""
    from gossipsim.results.report.figures.draw import draw_plots

    results = hide_paths_in_labels(load_whole(source))
    return [plot.png for plot in draw_plots(results, Provenance.of(results))]


def build(
    source: Path | str | Results,
    *,
    figures: bool = True,
    metric: str | None = None,
    processes: int = 1,
    on_progress: Callable[[int, int], None] | None = None,
) -> Path:
    """Draws ``plots/``, writes ``tables/`` and the self-contained ``report.html`` of an experiment.

    `source` is an experiment directory, a workflow (the experiment used last is taken) or loaded results. Without
    `figures`, ``plots/`` is skipped; the page draws its curves and graphs itself. `metric` ranks the cells in
    place of the default. Up to `processes` processes draw, and `on_progress` gets the finished and the whole work.

    Returns:
        The path of the page.

    Raises:
        FileNotFoundError: when there is no experiment.
        ValueError: for an unknown metric.
    """
    from gossipsim.results.report.figures.draw import draw_plots
    from gossipsim.results.report.page.render import render_page
    from gossipsim.results.report.typesetting import write_paper_tables

    results = hide_paths_in_labels(load_whole(source))
    provenance = Provenance.of(results)
    if metric is not None:
        resolved = find_metric(metric, results.runs)
        metric = resolved.name
        if not is_comparable(results.winners.cells, metric):
            warn_caller([resolved.explain_different_sets()])
    page = results.directory / "report.html"
    with nullcontext() if on_progress else explain_wait("drawing the figures and the report"):
        write_paper_tables(results, metric)
        drawn = draw_plots(results, provenance, metric, processes, on_progress) if figures else []
        write_text(page, render_page(results, drawn, provenance, metric))
    return page


def hide_paths_in_labels(results: Results) -> Results:
    """People send reports to others, and the name of a task or a cell can have the absolute path of its file."""
    runs = [replace(run, labels=hide_paths(run.labels), swept=hide_paths(run.swept)) for run in results.runs]
    figures = []
    for figure in results.figures:
        lines = [line.model_copy(update={"where": _follow_labels(line.where, runs)}) for line in figure.lines]
        figures.append(figure.model_copy(update={"where": _follow_labels(figure.where, runs), "lines": lines}))
    return replace(results, runs=runs, figures=figures)


def _follow_labels(where: dict[str, Any], runs: list[Run]) -> dict[str, Any]:
    """The conditions for runs whose labels hide paths. A setting that is not swept still has its path."""
    conditions = dict(where)
    for key, value in where.items():
        if not any(run_matches(run, key, value) for run in runs):
            conditions[key] = hide_paths(value)
    return conditions
