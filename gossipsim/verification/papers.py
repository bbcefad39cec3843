"""Reproduces published results: runs the experiments in configs/papers and compares them with their claims."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rich.markup import escape
from rich.table import Table

from gossipsim.builder import Parts
from gossipsim.config import NETWORK, Claim, ConfigError, Figure, Plan, RunSpec
from gossipsim.config import plan as read
from gossipsim.config.models import Axis, Line, Reference
from gossipsim.config.shipped import list_builtin_experiments
from gossipsim.execution.launch import launch, make_plan
from gossipsim.execution.options import Options
from gossipsim.network import exact_after
from gossipsim.report.figures.frame import shorten_name
from gossipsim.report.figures.lines import MAX_LEGEND_LENGTH
from gossipsim.results import Results, Run, is_number
from gossipsim.spec import escape_markdown
from gossipsim.verification.claims import FAIL, PASS, Estimate, Finding, evaluate_claims

PAPERS_FOLDER = "papers"


@dataclass(frozen=True)
class Reproduction:
    """The outcome of all claims of an experiment. `results` has no directory if no run was needed."""

    name: str
    findings: list[Finding]
    results: Results
    seconds: float
    figures: Sequence[Path] = ()


def list_papers() -> dict[str, Path]:
    """Name -> experiment file of each built-in paper."""
    return {name: file for name, file in list_builtin_experiments().items() if file.parent.name == PAPERS_FOLDER}


def list_quick_papers() -> list[str]:
    """Names of the built-in papers with at least one claim that is not slow."""
    return [name for name, file in list_papers().items() if not all(claim.slow for claim in read(file).claims)]


def reproduce(name: str, overrides: dict[str, Any] | None = None, *, quick: bool = False) -> Reproduction:
    """Runs an experiment, with one run per core, and evaluates its claims.

    Args:
        name: Name of a built-in paper, or an experiment file.
        overrides: {dotted path: value}.
        quick: Whether to skip claims that are marked as slow, and the figures.

    Raises:
        ConfigError: for an invalid configuration, or one without claims. For a built-in paper that cannot run here,
            e.g. because a solver is not installed, all claims fail instead.
    """
    started = time.perf_counter()
    file = list_papers().get(name, name)
    options = Options(file, processes=1, jobs="auto", overrides=overrides or {}, new=True, report=False)
    try:
        plan, warnings = make_plan(options)
    except ConfigError as error:
        if name not in list_papers():
            raise
        findings = [Finding(claim, FAIL, reason=f"cannot run here: {error.errors[0]}") for claim in read(file).claims]
        return Reproduction(name, findings, Results(Path(), []), time.perf_counter() - started)
    if not plan.claims:
        raise ConfigError([f"{name}: no claims to reproduce; add 'claims', or use `gossipsim run`"])
    claims = [claim for claim in plan.claims if not (quick and claim.slow)]
    if all(claim.metric.startswith(NETWORK) for claim in claims):
        runs = [_make_placeholder_run(run) for run in plan.runs]
        results = Results(Path(), runs, plan.name, swept=plan.swept, figures=plan.figures)
    else:
        results = launch(options, planned=(plan, warnings))
    results = _add_network_metrics(results, plan)
    folder, with_figures = results.directory / "plots", not quick and results.directory != Path()
    files = [folder / name for name in write_figures(plan.name, results, plan.figures, folder)] if with_figures else []
    return Reproduction(plan.name, evaluate_claims(results, claims), results, time.perf_counter() - started, files)


def write_figures(paper: str, results: Results, figures: Sequence[Figure], folder: Path) -> list[str]:
    """Writes each figure that has data as an SVG file; returns the names of the files."""
    from gossipsim.report.figures.compose import write_svg

    names = [f"{paper}{f'_{index}' if index > 1 else ''}.svg" for index in range(1, len(figures) + 1)]
    return [name for name, figure in zip(names, figures, strict=True) if write_svg(results, figure, folder / name)]


def _make_placeholder_run(run: RunSpec) -> Run:
    return Run(Path(), run.key, run.seed, run.labels, run.cell, status="complete", spec=run.resolved())


def _add_network_metrics(results: Results, plan: Plan) -> Results:
    """Adds the properties of networks that claims use to the histories, like other metrics."""
    metrics = {claim.metric for claim in plan.claims if claim.metric.startswith(NETWORK)}
    if not metrics:
        return results
    specs = {run.key: run for run in plan.runs}
    runs = [replace(run, history=[*run.history, _measure_network(specs[run.key], metrics)]) for run in results.runs]
    return replace(results, runs=runs)


def _measure_network(run: RunSpec, metrics: Iterable[str]) -> dict[str, Any]:
    network = Parts(run).network
    properties = {"exact_after": None} | network.certificate()
    if f"{NETWORK}exact_after" in metrics and network.period == 1:
        properties["exact_after"] = exact_after([network.matrix(0)])
    return {f"{NETWORK}{name}": value for name, value in properties.items()}


GENERATED_MARKER = "<!-- What follows is written by `gossipsim reproduce --output`. -->"
"""Marker line of a page. The command keeps the text above it."""

COLUMNS = ("paper", "claim", "published", "measured", "verdict")

_STYLES = {PASS: "green", FAIL: "red"}


def build_comparison_table(reproductions: Sequence[Reproduction]) -> Table:
    """A table for the terminal, with a row per claim and the paths of the figures below."""
    figures = "\n".join(escape(f"figure: {file}") for reproduction in reproductions for file in reproduction.figures)
    table = Table(*COLUMNS, caption=figures or None, caption_justify="left")
    for reproduction in reproductions:
        for finding, is_first in _mark_first_findings(reproduction):
            style = _STYLES.get(finding.verdict, "yellow")
            paper, *cells, verdict = _format_row(finding)
            table.add_row(escape(paper) if is_first else "", *map(escape, cells), f"[{style}]{verdict}[/{style}]")
        table.add_section()
    return table


def reproductions_to_json(reproductions: Sequence[Reproduction]) -> list[dict[str, Any]]:
    """One JSON object per claim. `interval` is the 95% confidence interval of `measured`."""
    return [
        _finding_to_json(reproduction.name, finding)
        for reproduction in reproductions
        for finding in reproduction.findings
    ]


def render_page(
    reproductions: Sequence[Reproduction],
    command: str,
    machine: Mapping[str, Any],
    above: str,
    figures: Mapping[str, Sequence[str]],
) -> str:
    """A page of Markdown with the table, command, machine, figures, sources and notes.

    Args:
        above: Text above the table, which is kept.
        figures: Name of a paper -> paths of its figures, relative to the page.
    """
    seconds = sum(reproduction.seconds for reproduction in reproductions)
    hardware = f"{machine['processor']}, {machine['cores']} cores, torch {machine['packages']['torch']}"
    lines = [f"{above}{GENERATED_MARKER}", "", f"`{command}` made this table in {seconds:.0f} s on {hardware}.", ""]
    lines += [f"| {' | '.join(COLUMNS)} |", f"|{' --- |' * len(COLUMNS)}"]
    notes: list[str] = []
    for reproduction in reproductions:
        for finding, is_first in _mark_first_findings(reproduction):
            paper, *cells = map(escape_markdown, _format_row(finding))
            claim, source = finding.claim, finding.claim.source
            assert source is not None
            lines.append(f"| {_link_paper(paper, claim) if is_first else ''} | {' | '.join(cells)} |")
            read_in = f"- {paper}: {source.read_in}"
            notes += [read_in] if read_in not in notes else []
            notes += [f"    - {cells[0]}: {claim.note}"] if claim.note else []
    images = [
        line
        for reproduction in reproductions
        for line in _format_images(reproduction, figures.get(reproduction.name, ()))
    ]
    return "\n".join([*lines, "", *images, "## Sources and notes", "", *notes, ""])


def _link_paper(paper: str, claim: Claim) -> str:
    assert claim.source is not None
    return f"[{paper}](https://arxiv.org/abs/{claim.source.arxiv})" if claim.source.arxiv else paper


def _finding_to_json(name: str, finding: Finding) -> dict[str, Any]:
    paper, statement, published, measured, verdict = _format_row(finding)
    claim, estimate = finding.claim, finding.measured[0] if len(finding.measured) == 1 else None
    return {
        "paper": paper,
        "claim": statement,
        "published": published if claim.published is None or claim.comparison != "=" else claim.published,
        "measured": measured if estimate is None or not math.isfinite(estimate.value) else estimate.value,
        "verdict": verdict,
        "interval": None if estimate is None or estimate.low == estimate.high else [estimate.low, estimate.high],
        "experiment": name,
        "note": claim.note,
    }


def _mark_first_findings(reproduction: Reproduction) -> Iterator[tuple[Finding, bool]]:
    """Yields each finding, and whether it is the first of its paper, where the title is shown."""
    previous = ""
    for finding in reproduction.findings:
        paper = _format_row(finding)[0]
        yield finding, paper != previous
        previous = paper


def _format_images(reproduction: Reproduction, files: Sequence[str]) -> list[str]:
    """Markdown for the figures of a paper, with its title."""
    if not files:
        return []
    title = escape_markdown(_format_row(reproduction.findings[0])[0])
    return [f"**{title}**\n", *(f"![{reproduction.name}: measured and published]({file})\n" for file in files)]


def _format_row(finding: Finding) -> tuple[str, ...]:
    claim = finding.claim
    assert claim.source is not None
    measured = finding.reason or " < ".join(map(_format_estimate, finding.measured))
    return (
        f"{claim.source.title} ({claim.source.year})",
        claim.statement,
        _format_published(claim),
        measured,
        finding.verdict,
    )


def _format_published(claim: Claim) -> str:
    if claim.published is None:
        return " < ".join("/".join(str(value).rpartition(".")[2] for value in cell.values()) for cell in claim.cells)
    sign = {"=": "", "<=": "≤ ", ">=": "≥ "}[claim.comparison]
    return f"{sign}{claim.published:.6g}" + (f" to within {claim.tolerance:.2g}" if claim.tolerance else "")


def _format_estimate(estimate: Estimate) -> str:
    """A number, with its 95% confidence interval if there is one."""
    if estimate.high - estimate.low <= 2e-9 * abs(estimate.value):
        return f"{estimate.value:.4g}"
    return f"{estimate.value:.4g} [{estimate.low:.4g}, {estimate.high:.4g}]"


# Draws the figures of a reproduced paper: those of its configuration, or else measured and published values.


def draw_figures(reproduction: Reproduction, folder: Path) -> list[str]:
    """Writes each figure as an SVG file; returns the names of the files."""
    figures = reproduction.results.figures or list(_build_claim_figures(reproduction))
    return write_figures(reproduction.name, reproduction.results, figures, folder)


def _build_claim_figures(reproduction: Reproduction) -> Iterator[Figure]:
    """Figures of the claims: slopes with the published ones, or else values over the number that selects them."""
    measured = [finding for finding in reproduction.findings if finding.measured]
    if slopes := [finding for finding in measured if finding.claim.kind == "slope"]:
        yield _build_slope_figure(reproduction.name, slopes)
    elif values := [
        finding for finding in measured if _find_swept_number(finding) and (finding.claim.published or 0) > 0
    ]:
        yield from _build_value_figures(reproduction.name, values)


def _build_slope_figure(name: str, findings: Sequence[Finding]) -> Figure:
    first = findings[0].claim
    similar = [
        finding.claim
        for finding in findings
        if (finding.claim.metric, finding.claim.over) == (first.metric, first.over)
    ]
    names = {id(claim): _format_line_label(claim, "") for claim in similar}
    return Figure(
        name=shorten_name(name),
        metric=first.metric,
        over=first.over or "",
        lines=[Line(where=claim.where, name=names[id(claim)]) for claim in similar],
        x=Axis(scale="log" if first.axes == "log-log" else "linear"),
        y=Axis(scale="log"),
        references=[
            Reference(slope=claim.published or 0.0, through=names[id(claim)], name=_format_slope_label(claim))
            for claim in similar
        ],
    )


def _build_value_figures(name: str, findings: Sequence[Finding]) -> Iterator[Figure]:
    """Measured and published values of a metric."""
    first = findings[0]
    over = _find_swept_number(first) or ""
    lines: dict[str, list[Finding]] = {}
    for finding in findings:
        if finding.claim.metric == first.claim.metric and is_number(finding.claim.where.get(over)):
            lines.setdefault(_format_line_label(finding.claim, over), []).append(finding)
    lines = {line: group for line, group in lines.items() if len(group) > 1}
    if lines:
        yield Figure(
            name=shorten_name(name),
            metric=first.claim.metric,
            over=over,
            lines=[
                Line(where={path: value for path, value in group[0].claim.where.items() if path != over}, name=line)
                for line, group in lines.items()
            ],
            published={
                line: [[float(finding.claim.where[over]), finding.claim.published or 0.0] for finding in group]
                for line, group in lines.items()
            },
        )


def _format_slope_label(claim: Claim) -> str:
    return f"published: slope {claim.published:g}".replace("-", "−")


def _format_line_label(claim: Claim, over: str) -> str:
    """Label of a line: the selection of the claim, without the number on the x axis."""
    return shorten_name(
        ", ".join(str(value) for path, value in claim.where.items() if path != over) or "measured", MAX_LEGEND_LENGTH
    )


def _find_swept_number(finding: Finding) -> str | None:
    """The first swept number in the selection of a claim about a value."""
    numbers = (path for path, value in finding.claim.where.items() if is_number(value))
    return next(numbers, None) if finding.claim.kind == "value" else None
