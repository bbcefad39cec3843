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
from gossipsim.config.shipped import shipped
from gossipsim.execution.launch import launch, make_plan
from gossipsim.execution.options import Options
from gossipsim.network import exact_after
from gossipsim.report.figures.frame import shorten
from gossipsim.report.figures.lines import LONGEST
from gossipsim.results import Results, Run, is_number
from gossipsim.spec import as_markdown
from gossipsim.verification.claims import FAIL, PASS, Finding, Measured, judge_claims

FOLDER = "papers"


@dataclass(frozen=True)
class Reproduction:
    """The outcome of all claims of an experiment. `results` has no directory if no run was needed."""

    name: str
    findings: list[Finding]
    results: Results
    seconds: float
    figures: Sequence[Path] = ()


def papers() -> dict[str, Path]:
    """Name -> experiment file of each built-in paper."""
    return {name: file for name, file in shipped().items() if file.parent.name == FOLDER}


def quick_papers() -> list[str]:
    """Names of the built-in papers with at least one claim that is not slow."""
    return [name for name, file in papers().items() if not all(claim.slow for claim in read(file).claims)]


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
    file = papers().get(name, name)
    options = Options(file, processes=1, jobs="auto", overrides=overrides or {}, new=True, report=False)
    try:
        plan, warnings = make_plan(options)
    except ConfigError as error:
        if name not in papers():
            raise
        findings = [Finding(claim, FAIL, reason=f"cannot run here: {error.errors[0]}") for claim in read(file).claims]
        return Reproduction(name, findings, Results(Path(), []), time.perf_counter() - started)
    if not plan.claims:
        raise ConfigError([f"{name}: no claims to reproduce; add 'claims', or use `gossipsim run`"])
    claims = [claim for claim in plan.claims if not (quick and claim.slow)]
    if all(claim.metric.startswith(NETWORK) for claim in claims):
        runs = [_without_running(run) for run in plan.runs]
        results = Results(Path(), runs, plan.name, swept=plan.swept, figures=plan.figures)
    else:
        results = launch(options, planned=(plan, warnings))
    results = _with_networks(results, plan)
    folder, draws = results.directory / "plots", not quick and results.directory != Path()
    files = [folder / name for name in write_figures(plan.name, results, plan.figures, folder)] if draws else []
    return Reproduction(plan.name, judge_claims(results, claims), results, time.perf_counter() - started, files)


def write_figures(paper: str, results: Results, figures: Sequence[Figure], folder: Path) -> list[str]:
    """Writes each figure that has data as an SVG file; returns the names of the files."""
    from gossipsim.report.figures.compose import write_svg

    names = [f"{paper}{f'_{number}' if number > 1 else ''}.svg" for number in range(1, len(figures) + 1)]
    return [name for name, figure in zip(names, figures, strict=True) if write_svg(results, figure, folder / name)]


def _without_running(run: RunSpec) -> Run:
    return Run(Path(), run.key, run.seed, run.labels, run.cell, status="complete", spec=run.resolved())


def _with_networks(results: Results, plan: Plan) -> Results:
    """Adds the properties of networks that claims use to the histories, like other metrics."""
    asked = {claim.metric for claim in plan.claims if claim.metric.startswith(NETWORK)}
    if not asked:
        return results
    specs = {run.key: run for run in plan.runs}
    runs = [replace(run, history=[*run.history, _of_network(specs[run.key], asked)]) for run in results.runs]
    return replace(results, runs=runs)


def _of_network(run: RunSpec, asked: Iterable[str]) -> dict[str, Any]:
    network = Parts(run).network
    found = {"exact_after": None} | network.certificate()
    if f"{NETWORK}exact_after" in asked and network.period == 1:
        found["exact_after"] = exact_after([network.matrix(0)])
    return {f"{NETWORK}{name}": value for name, value in found.items()}


BELOW = "<!-- What follows is written by `gossipsim reproduce --output`. -->"
"""Marker line of a page. The command keeps the text above it."""

COLUMNS = ("paper", "claim", "published", "measured", "verdict")

_STYLES = {PASS: "green", FAIL: "red"}


def comparison(reproductions: Sequence[Reproduction]) -> Table:
    """A table for the terminal, with a row per claim and the paths of the figures below."""
    figures = "\n".join(escape(f"figure: {file}") for each in reproductions for file in each.figures)
    shown = Table(*COLUMNS, caption=figures or None, caption_justify="left")
    for each in reproductions:
        for finding, new in _with_new_papers(each):
            style = _STYLES.get(finding.verdict, "yellow")
            paper, *cells, verdict = _row(finding)
            shown.add_row(escape(paper) if new else "", *map(escape, cells), f"[{style}]{verdict}[/{style}]")
        shown.add_section()
    return shown


def as_json(reproductions: Sequence[Reproduction]) -> list[dict[str, Any]]:
    """One JSON object per claim. `interval` is the 95% confidence interval of `measured`."""
    return [_plain(each.name, finding) for each in reproductions for finding in each.findings]


def page(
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
    seconds = sum(each.seconds for each in reproductions)
    where = f"{machine['processor']}, {machine['cores']} cores, torch {machine['packages']['torch']}"
    lines = [f"{above}{BELOW}", "", f"`{command}` made this table in {seconds:.0f} s on {where}.", ""]
    lines += [f"| {' | '.join(COLUMNS)} |", f"|{' --- |' * len(COLUMNS)}"]
    about: list[str] = []
    for each in reproductions:
        for finding, new in _with_new_papers(each):
            paper, *cells = map(as_markdown, _row(finding))
            claim, source = finding.claim, finding.claim.source
            assert source is not None
            lines.append(f"| {_linked(paper, claim) if new else ''} | {' | '.join(cells)} |")
            read_in = f"- {paper}: {source.read_in}"
            about += [read_in] if read_in not in about else []
            about += [f"    - {cells[0]}: {claim.note}"] if claim.note else []
    drawn = [line for each in reproductions for line in _images(each, figures.get(each.name, ()))]
    return "\n".join([*lines, "", *drawn, "## Sources and notes", "", *about, ""])


def _linked(paper: str, claim: Claim) -> str:
    assert claim.source is not None
    return f"[{paper}](https://arxiv.org/abs/{claim.source.arxiv})" if claim.source.arxiv else paper


def _plain(name: str, finding: Finding) -> dict[str, Any]:
    paper, statement, published, measured, verdict = _row(finding)
    claim, one = finding.claim, finding.measured[0] if len(finding.measured) == 1 else None
    return {
        "paper": paper,
        "claim": statement,
        "published": published if claim.published is None or claim.comparison != "=" else claim.published,
        "measured": measured if one is None or not math.isfinite(one.value) else one.value,
        "verdict": verdict,
        "interval": None if one is None or one.low == one.high else [one.low, one.high],
        "experiment": name,
        "note": claim.note,
    }


def _with_new_papers(reproduction: Reproduction) -> Iterator[tuple[Finding, bool]]:
    """Yields each finding, and whether it is the first of its paper, where the title is shown."""
    above = ""
    for finding in reproduction.findings:
        paper = _row(finding)[0]
        yield finding, paper != above
        above = paper


def _images(reproduction: Reproduction, files: Sequence[str]) -> list[str]:
    """Markdown for the figures of a paper, with its title."""
    if not files:
        return []
    title = as_markdown(_row(reproduction.findings[0])[0])
    return [f"**{title}**\n", *(f"![{reproduction.name}: measured and published]({file})\n" for file in files)]


def _row(finding: Finding) -> tuple[str, ...]:
    claim = finding.claim
    assert claim.source is not None
    measured = finding.reason or " < ".join(map(_with_interval, finding.measured))
    return (
        f"{claim.source.title} ({claim.source.year})",
        claim.statement,
        _published(claim),
        measured,
        finding.verdict,
    )


def _published(claim: Claim) -> str:
    if claim.published is None:
        return " < ".join("/".join(str(value).rpartition(".")[2] for value in cell.values()) for cell in claim.cells)
    sign = {"=": "", "<=": "≤ ", ">=": "≥ "}[claim.comparison]
    return f"{sign}{claim.published:.6g}" + (f" to within {claim.tolerance:.2g}" if claim.tolerance else "")


def _with_interval(found: Measured) -> str:
    """A number, with its 95% confidence interval if there is one."""
    if found.high - found.low <= 2e-9 * abs(found.value):
        return f"{found.value:.4g}"
    return f"{found.value:.4g} [{found.low:.4g}, {found.high:.4g}]"


# Draws the figures of a reproduced paper: those of its configuration, or else measured and published values.


def draw(reproduction: Reproduction, folder: Path) -> list[str]:
    """Writes each figure as an SVG file; returns the names of the files."""
    figures = reproduction.results.figures or list(_of_claims(reproduction))
    return write_figures(reproduction.name, reproduction.results, figures, folder)


def _of_claims(reproduction: Reproduction) -> Iterator[Figure]:
    """Figures of the claims: slopes with the published ones, or else values over the number that selects them."""
    measured = [finding for finding in reproduction.findings if finding.measured]
    if slopes := [finding for finding in measured if finding.claim.kind == "slope"]:
        yield _of_slopes(reproduction.name, slopes)
    elif values := [finding for finding in measured if _number_in(finding) and (finding.claim.published or 0) > 0]:
        yield from _of_values(reproduction.name, values)


def _of_slopes(name: str, findings: Sequence[Finding]) -> Figure:
    first = findings[0].claim
    similar = [each.claim for each in findings if (each.claim.metric, each.claim.over) == (first.metric, first.over)]
    names = {id(claim): _name(claim, "") for claim in similar}
    return Figure(
        name=shorten(name),
        metric=first.metric,
        over=first.over or "",
        lines=[Line(where=claim.where, name=names[id(claim)]) for claim in similar],
        x=Axis(scale="log" if first.axes == "log-log" else "linear"),
        y=Axis(scale="log"),
        references=[
            Reference(slope=claim.published or 0.0, through=names[id(claim)], name=_published_label(claim))
            for claim in similar
        ],
    )


def _of_values(name: str, findings: Sequence[Finding]) -> Iterator[Figure]:
    """Measured and published values of a metric."""
    first = findings[0]
    over = _number_in(first) or ""
    lines: dict[str, list[Finding]] = {}
    for each in findings:
        if each.claim.metric == first.claim.metric and is_number(each.claim.where.get(over)):
            lines.setdefault(_name(each.claim, over), []).append(each)
    lines = {line: found for line, found in lines.items() if len(found) > 1}
    if lines:
        yield Figure(
            name=shorten(name),
            metric=first.claim.metric,
            over=over,
            lines=[
                Line(where={path: value for path, value in found[0].claim.where.items() if path != over}, name=line)
                for line, found in lines.items()
            ],
            published={
                line: [[float(each.claim.where[over]), each.claim.published or 0.0] for each in found]
                for line, found in lines.items()
            },
        )


def _published_label(claim: Claim) -> str:
    return f"published: slope {claim.published:g}".replace("-", "−")


def _name(claim: Claim, over: str) -> str:
    """Label of a line: the selection of the claim, without the number on the x axis."""
    return shorten(", ".join(str(value) for path, value in claim.where.items() if path != over) or "measured", LONGEST)


def _number_in(finding: Finding) -> str | None:
    """The first swept number in the selection of a claim about a value."""
    numbers = (path for path, value in finding.claim.where.items() if is_number(value))
    return next(numbers, None) if finding.claim.kind == "value" else None
