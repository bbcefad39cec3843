"""Reproduces published results: runs the experiments in configs/papers and compares them with their claims.

It also draws the figures of a paper: those of its configuration, or else the measured and the published values.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import Planned, launch, make_plan
from gossipsim.network import exact_after
from gossipsim.results import Results, Run
from gossipsim.results.metrics import is_number
from gossipsim.results.report.figures.lines import MAX_LEGEND_LENGTH
from gossipsim.results.report.figures.names import shorten_name
from gossipsim.spec.config import NETWORK, Claim, ConfigError, Figure, Plan, RunSpec
from gossipsim.spec.config import plan as read
from gossipsim.spec.config.models import Axis, Line, Reference
from gossipsim.spec.config.shipped import list_builtin_experiments
from gossipsim.spec.locate import locate
from gossipsim.spec.signature import read_accepted_params
from gossipsim.testing.verification.claims import FAIL, Finding, claim_needs_run, combine_findings, evaluate_claims
from gossipsim.utils.containers import group_by

PAPERS_FOLDER = "papers"

SEED_STRIDE = 1000
"""Difference between the seeds of consecutive repetitions."""


@dataclass(frozen=True)
class Reproduction:
    """The outcome of the selected claims of an experiment.

    Attributes:
        results: The runs with the experiment's own seeds. It has no directory if no run was needed.
        claims: All claims of the experiment, including those that were not selected.
    """

    name: str
    findings: list[Finding]
    results: Results
    seconds: float
    figures: Sequence[Path] = ()
    claims: Sequence[Claim] = ()


def list_papers() -> dict[str, Path]:
    """Name -> experiment file of each built-in paper."""
    return {name: file for name, file in list_builtin_experiments().items() if file.parent.name == PAPERS_FOLDER}


def list_default_papers(*, quick: bool) -> list[str]:
    """Names of the built-in papers with a claim that is not long and, if `quick`, not slow."""
    return [
        name
        for name, file in list_papers().items()
        if any(not claim.long and not (quick and claim.slow) for claim in read(file).claims)
    ]


def reproduce(
    name: str, overrides: dict[str, Any] | None = None, *, quick: bool = False, repeats: int = 0, select: str = ""
) -> Reproduction:
    """Runs the cells of an experiment that its claims need, with one run per core, and evaluates the claims.

    Args:
        name: Name of a built-in paper, or an experiment file.
        overrides: {dotted path: value}.
        quick: Whether to skip claims that are marked as slow or long, and the figures.
        repeats: Number of further repetitions, each with other seeds of the runs, the data and the random graphs.
        select: Text that the statement of a claim must contain. The figures are skipped.

    Raises:
        ConfigError: for an invalid configuration, one without claims, or a `select` that matches none. For a built-in
            paper that cannot run here, e.g. because a solver is not installed, all claims fail instead.
    """
    started = time.perf_counter()
    file = list_papers().get(name, name)
    options = Options(file, processes=1, jobs="auto", overrides=overrides or {}, new=True, report=False)
    try:
        plan, warnings = make_plan(options)
    except ConfigError as error:
        if name not in list_papers():
            raise
        known, reason = read(file).claims, f"cannot run here: {error.errors[0]}"
        findings = [Finding(claim, FAIL, reason=reason) for claim in _select_claims(name, known, quick, select)]
        return Reproduction(name, findings, Results(Path(), []), time.perf_counter() - started, claims=known)
    claims = _select_claims(name, plan.claims, quick, select)
    is_partial = len(claims) < len(plan.claims)
    results = _run_for_claims(options, (plan, warnings), claims, is_partial=is_partial)
    repetitions = [evaluate_claims(results, claims)]
    for repetition in range(1, repeats + 1):
        shifted = _shift_seeds(options, plan, repetition * SEED_STRIDE)
        repeated = _run_for_claims(shifted, make_plan(shifted), claims, is_partial=True)
        repetitions.append(evaluate_claims(repeated, claims))
    findings = [combine_findings(of_claim) for of_claim in zip(*repetitions, strict=True)]
    folder, with_figures = results.directory / "plots", not (quick or is_partial) and results.directory != Path()
    files = [folder / name for name in write_figures(plan.name, results, plan.figures, folder)] if with_figures else []
    return Reproduction(plan.name, findings, results, time.perf_counter() - started, files, plan.claims)


def _select_claims(name: str, claims: Sequence[Claim], quick: bool, select: str) -> list[Claim]:
    if not claims:
        raise ConfigError([f"{name}: no claims to reproduce; add 'claims', or use `gossipsim run`"])
    selected = [claim for claim in claims if select in claim.statement]
    if not selected:
        raise ConfigError([f"{name}: no claim contains {select!r}; the first is {claims[0].statement!r}"])
    return [claim for claim in selected if not (quick and (claim.slow or claim.long))]


def _run_for_claims(options: Options, planned: Planned, claims: Sequence[Claim], *, is_partial: bool) -> Results:
    """Runs an experiment or, if `is_partial`, the runs that the claims read. Claims about networks need no training."""
    plan, warnings = planned
    if is_partial:
        placeholders = [(run, _make_placeholder_run(run)) for run in plan.runs]
        needed = [run for run, placeholder in placeholders if any(claim_needs_run(c, placeholder) for c in claims)]
        plan = replace(plan, runs=needed)
    if not plan.runs or all(claim.metric.startswith(NETWORK) for claim in claims):
        runs = [_make_placeholder_run(run) for run in plan.runs]
        results = Results(Path(), runs, plan.name, swept=plan.swept, figures=plan.figures)
    else:
        results = launch(options, planned=(plan, warnings))
    return _add_network_metrics(results, plan)


def _shift_seeds(options: Options, plan: Plan, offset: int) -> Options:
    """Options with other seeds for the runs, and for the task and the topology if all runs draw them from one seed."""
    overrides = dict(options.overrides)
    for path, specs in (
        ("task", [run.task for run in plan.runs]),
        ("network.topology", [run.network["topology"] for run in plan.runs]),
    ):
        seed, *others = {_read_seed(spec) for spec in specs}
        if seed is not None and not others:
            overrides[f"{path}.params.seed"] = seed + offset
    return replace(options, overrides=overrides, seeds=sorted({run.seed + offset for run in plan.runs}))


def _read_seed(spec: Mapping[str, Any]) -> int | None:
    """The seed of a part. None if it has none, or if its data are given instead of drawn."""
    accepted = read_accepted_params(locate(spec["class"]))
    params = {**(accepted.defaults if accepted else {}), **spec["params"]}
    is_given = any(params.get(name) is not None for name in ("path", "centers"))
    return params["seed"] if isinstance(params.get("seed"), int) and not is_given else None


def write_figures(paper: str, results: Results, figures: Sequence[Figure], folder: Path) -> list[str]:
    """Writes each figure that has data as an SVG file; returns the names of the files."""
    from gossipsim.results.report.figures.custom import write_svg

    names = [f"{paper}{f'_{index}' if index > 1 else ''}.svg" for index in range(1, len(figures) + 1)]
    return [name for name, figure in zip(names, figures, strict=True) if write_svg(results, figure, folder / name)]


def _make_placeholder_run(run: RunSpec) -> Run:
    return Run(Path(), run.key, run.seed, run.labels, run.cell, status="complete", spec=run.resolved())


def _add_network_metrics(results: Results, plan: Plan) -> Results:
    """Adds the properties of networks that claims use. They need no training."""
    metrics = {claim.metric for claim in plan.claims if claim.metric.startswith(NETWORK)}
    if not metrics:
        return results
    specs = {run.key: run for run in plan.runs}
    runs = [
        replace(run, summary=run.summary | {"network": _measure_network(specs[run.key], metrics)})
        for run in results.runs
    ]
    return replace(results, runs=runs)


def _measure_network(run: RunSpec, metrics: Iterable[str]) -> dict[str, Any]:
    network = probe(run)[0].algorithm.network
    properties = {"exact_after": None} | network.certificate()
    if f"{NETWORK}exact_after" in metrics and network.period == 1:
        properties["exact_after"] = exact_after([network.matrix(0)])
    return properties


def draw_figures(reproduction: Reproduction, folder: Path) -> list[str]:
    """Writes each figure as an SVG file; returns the names of the files."""
    figures = reproduction.results.figures or list(_build_claim_figures(reproduction))
    return write_figures(reproduction.name, reproduction.results, figures, folder)


def _build_claim_figures(reproduction: Reproduction) -> Iterator[Figure]:
    """Figures of the claims: slopes with the published ones, or else values over the number that selects them."""
    measured = [finding.claim for finding in reproduction.findings if finding.measured]
    if slopes := [claim for claim in measured if claim.kind in ("slope", "bound")]:
        yield _build_slope_figure(reproduction.name, slopes)
    elif values := [claim for claim in measured if _find_swept_number(claim) and (claim.published or 0) > 0]:
        yield from _build_value_figures(reproduction.name, values)


def _build_slope_figure(name: str, claims: Sequence[Claim]) -> Figure:
    first = claims[0]
    similar = [claim for claim in claims if (claim.metric, claim.over) == (first.metric, first.over)]
    lines = []
    references = []
    for claim in similar:
        line = _format_line_label(claim, "")
        label = f"published: slope {claim.published:g}".replace("-", "−")
        lines.append(Line(where=claim.where, name=line))
        references.append(Reference(slope=claim.published or 0.0, through=line, name=label))
    return Figure(
        name=shorten_name(name),
        metric=first.metric,
        over=first.over or "",
        lines=lines,
        x=Axis(scale="log" if first.axes == "log-log" else "linear"),
        y=Axis(scale="log"),
        references=references,
    )


def _build_value_figures(name: str, claims: Sequence[Claim]) -> Iterator[Figure]:
    """Measured and published values of a metric."""
    first = claims[0]
    over = _find_swept_number(first) or ""
    similar = [claim for claim in claims if claim.metric == first.metric and is_number(claim.where.get(over))]
    lines = group_by(similar, lambda claim: _format_line_label(claim, over))
    lines = {line: group for line, group in lines.items() if len(group) > 1}
    if lines:
        yield Figure(
            name=shorten_name(name),
            metric=first.metric,
            over=over,
            lines=[
                Line(where={path: value for path, value in group[0].where.items() if path != over}, name=line)
                for line, group in lines.items()
            ],
            published={
                line: [[float(claim.where[over]), claim.published or 0.0] for claim in group]
                for line, group in lines.items()
            },
        )


def _format_line_label(claim: Claim, over: str) -> str:
    """Label of a line: the selection of the claim, without the number on the x axis."""
    selection = ", ".join(str(value) for path, value in claim.where.items() if path != over)
    return shorten_name(selection or "measured", MAX_LEGEND_LENGTH)


def _find_swept_number(claim: Claim) -> str | None:
    """The first swept number in the selection of a claim about a value."""
    numbers = (path for path, value in claim.where.items() if is_number(value))
    return next(numbers, None) if claim.kind == "value" else None
