"""Lists the runs of a plan, or its cells with estimated costs, without running or writing anything."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console
from rich.filesize import decimal

from gossipsim.experiments.builder.facts import Facts
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.rehearsal import compute_rehearsal_key
from gossipsim.experiments.builder.warnings import find_stability_eigenvalues, find_stability_limit
from gossipsim.experiments.execution.choice import choose_experiment
from gossipsim.experiments.execution.decisions import Decision, decide, list_pending, warn_about_decisions
from gossipsim.experiments.execution.estimates import Cost, Estimator, compute_cost_key, count_concurrent_runs
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.layout import choose_layout
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.execution.progress.titles import outline_run
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.terminal import print_plain, print_table
from gossipsim.results.cell_names import CellNames
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.files import LABELS
from gossipsim.results.short_labels import shorten_run_labels
from gossipsim.spec.config import Plan
from gossipsim.spec.config.names import format_phases, format_spec
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.utils.containers import group_by
from gossipsim.utils.text_table import Column
from gossipsim.utils.torch_private import defer_compiler
from gossipsim.utils.waiting import explain_wait


def preview_decisions(plan: Plan, options: Options) -> tuple[Experiment, list[Decision], list[str]]:
    """The experiment that would be continued or created, the decisions on its runs, and the warnings."""
    directory = choose_experiment(plan, options) or Path(plan.workflow) / "exp_new"
    experiment = Experiment(plan, directory, restarts=not options.skip_existing)
    decisions = decide(experiment, resume=options.resume)
    return experiment, decisions, warn_about_decisions(experiment, decisions)


def survey_runs(experiment: Experiment, decisions: list[Decision]) -> dict[str, Any]:
    """All runs as JSON values, with `to_do` for those that would be executed."""
    to_do = set(list_pending(decisions))
    runs = [
        {
            **{name: entry.run.labels[name] for name in LABELS},
            "seed": entry.run.seed,
            "swept": entry.run.cell,
            "key": entry.run.key,
            "status": entry.state(),
            "to_do": entry in to_do,
            "action": decision.action,
            "reason": decision.reason,
        }
        for entry, decision in zip(experiment.entries, decisions, strict=True)
    ]
    return {"name": experiment.plan.name, "directory": str(experiment.directory), "to_do": len(to_do), "runs": runs}


def print_runs(console: Console, experiment: Experiment, pending: list[RunEntry]) -> None:
    """Prints a line per run: "run", or "skip" if it has a result."""
    to_do = set(pending)
    lines = [f"{'run ' if entry in to_do else 'skip'}  {entry.title}" for entry in experiment.entries]
    print_plain(console, "\n".join(lines))
    _print_pending(console, experiment.plan, len(pending), len(experiment.entries))


@dataclass(frozen=True)
class CellSurvey:
    """One combination of settings, with the estimated cost of one of its runs. Unknown values are None.

    Attributes:
        labels: The name of its task, model, optimizer and cell.
        method: The label of its optimizer without the tuned values, which the candidates of a method share.
        swept, swept_labels: The swept values, and their labels, by path.
        complete, missing: The numbers of its runs that have a result, and of those that would be executed.
        phases: Those of a network with a schedule.
        extrapolated: The names of the values that were not counted over the whole run.
        claims: The properties of the strategy, in one line.
        roles: The roles that Muon or Scion give the parameters.
    """

    labels: dict[str, str]
    method: str
    swept: dict[str, Any]
    swept_labels: dict[str, str]
    complete: int
    missing: int
    nodes: int
    processes: int
    threads: int
    lambda_2: float | None
    slem: float | None
    phases: list[dict[str, Any]] | None
    parameters: int
    bytes_per_round: int
    sim_seconds_per_round: float | None
    extrapolated: list[str]
    claims: str
    stability_limit: str | None
    cost: Cost
    engine: str | None
    roles: list[str]

    @property
    def method_labels(self) -> dict[str, str]:
        """The labels of its row in the table, which all candidates of a method share."""
        return self.labels | {"optimizer": self.method}

    def to_json(self) -> dict[str, Any]:
        """The fields of `gossipsim plan --json`. Those that few experiments need are left out for the others."""
        fields = self.labels | vars(self) | {"cost": vars(self.cost)}
        del fields["labels"]
        if self.threads == 1:
            del fields["threads"]
        if self.phases is None:
            del fields["phases"]
        if not self.roles:
            del fields["roles"]
        return fields


@dataclass(frozen=True)
class Survey:
    """The cells of an experiment, and the estimated cost of its pending runs.

    Attributes:
        runs, to_do: The numbers of all runs, and of the pending ones.
        candidates: The number of candidates of each method.
        layout: A line on how the cores are divided.
        untimed: The number of cells whose time is unknown.
        not_tried: Why some cells could not be measured.
    """

    name: str
    directory: str
    runs: int
    to_do: int
    cells: list[CellSurvey]
    candidates: dict[str, int]
    bytes_sent: int | None
    layout: str | None
    seconds: float | None
    untimed: int
    not_tried: list[str]

    def to_json(self) -> dict[str, Any]:
        return vars(self) | {"cells": [cell.to_json() for cell in self.cells]}


@explain_wait("measuring a few rounds of each kind of run")
def survey_cells(experiment: Experiment, pending: list[RunEntry], options: Options, *, timed: bool) -> Survey:
    """All cells, with their finished runs and estimated costs."""
    cells = group_by(experiment.entries, lambda entry: entry.directory.parent)
    cost_keys = {compute_cost_key(entries[0].run) for entries in cells.values()}
    rehearsal_keys = {compute_rehearsal_key(entries[0].run) for entries in cells.values()}
    to_do = set(pending)
    with defer_compiler():
        jobs, layout, cores = choose_layout([entry.run for entry in pending], options)
        estimator = Estimator(len(cost_keys), timed=timed, jobs=jobs, rehearsals=len(rehearsal_keys))
        executor = LocalExecutor(options.processes, jobs, cores=cores)
        surveys = [_survey_cell(entries, to_do, estimator, executor) for entries in cells.values()]
    families = group_by(experiment.plan.runs, lambda run: run.method[-1])
    return Survey(
        name=experiment.plan.name,
        directory=str(experiment.directory),
        runs=len(experiment.entries),
        to_do=len(pending),
        cells=surveys,
        candidates={family: len({run.labels["optimizer"] for run in runs}) for family, runs in families.items()},
        bytes_sent=_sum_pending_bytes(surveys),
        layout=layout,
        seconds=_estimate_total_seconds(surveys, jobs),
        untimed=sum(cell.cost.seconds is None for cell in surveys),
        not_tried=estimator.failures,
    )


def _survey_cell(
    entries: list[RunEntry], to_do: set[RunEntry], estimator: Estimator, executor: LocalExecutor
) -> CellSurvey:
    run = entries[0].run
    objects, facts = probe(run)
    algorithm = objects.algorithm
    costs = algorithm.compute_costs(facts.optimizer)
    processes = executor.count(run)
    missing = sum(entry in to_do for entry in entries)
    certificate = algorithm.network.certificate() if algorithm.claims.over == "graph" else {}
    measurement = estimator.measure(run)
    forecast = estimator.forecast(objects, facts)
    bytes_per_round = forecast.bytes_per_round
    if bytes_per_round is None:  # no round was rehearsed, so only the claims can tell
        bytes_per_round = costs["bytes_per_round"]
    return CellSurvey(
        labels={name: run.labels[name] for name in LABELS},
        method=run.method[-1],
        swept=run.cell,
        swept_labels=run.swept_labels,
        complete=len(entries) - missing,
        missing=missing,
        nodes=algorithm.nodes,
        processes=processes,
        threads=run.threads,
        lambda_2=certificate.get("lambda_2"),
        slem=costs["slem"],
        phases=certificate.get("phases"),
        parameters=costs["parameters"],
        bytes_per_round=bytes_per_round,
        sim_seconds_per_round=forecast.sim_seconds_per_round,
        extrapolated=list(forecast.extrapolated),
        claims=_describe_claims(algorithm, facts),
        stability_limit=_describe_stability_limit(algorithm),
        cost=estimator.cost(objects, facts, processes),
        engine=None if measurement is None else measurement.engine,
        roles=[] if measurement is None else measurement.roles,
    )


def _sum_pending_bytes(cells: list[CellSurvey]) -> int | None:
    """None if the bytes of any pending run are unknown."""
    total = 0
    for cell in cells:
        if not cell.missing:
            continue
        if cell.cost.bytes_sent is None:
            return None
        total += cell.cost.bytes_sent * cell.missing
    return total


def _estimate_total_seconds(cells: list[CellSurvey], jobs: int | str) -> float | None:
    """Estimated seconds until all runs are finished. Cells of unknown time count with the mean of the others."""
    known = [cell.cost.seconds for cell in cells if cell.cost.seconds is not None]
    if not known:
        return None
    mean = sum(known) / len(known)
    total = 0.0
    longest = 0.0
    for cell in cells:
        if not cell.missing:
            continue
        seconds = mean if cell.cost.seconds is None else cell.cost.seconds
        total += seconds * cell.missing / count_concurrent_runs(jobs, cell.processes * cell.threads)
        longest = max(longest, seconds)
    return max(total, longest)


def print_cells(console: Console, experiment: Experiment, survey: Survey) -> None:
    """Prints the result of :func:`survey_cells` as a table, with the properties of the strategies.

    The candidates of a method share a row, with the largest of their costs.
    """
    cells = [replace(cell, labels=cell.method_labels) for cell in survey.cells]
    shown_cells = _shorten_labels(cells, experiment.plan) if console.is_terminal else cells
    print_table(console, _list_cost_columns(shown_cells))
    if any(cell.extrapolated for cell in cells):
        print_plain(console, "~ extrapolated from the first rounds, or from the strategy's claims")
    _print_claims(console, cells)
    for note in sorted(experiment.plan.notes):
        print_plain(console, note)
    _print_engines(console, cells)
    _print_roles_and_phases(console, cells)
    if any(count > 1 for count in survey.candidates.values()):
        candidates = ", ".join(f"{name} {count}" for name, count in survey.candidates.items())
        print_plain(console, f"candidates: {candidates}")
    if survey.layout is not None:
        print_plain(console, survey.layout)
    for reason in survey.not_tried:
        print_plain(console, f"could not be measured: {reason}")
    _print_pending(console, experiment.plan, survey.to_do, survey.runs)
    if survey.seconds is not None:
        extrapolated = f" ({survey.untimed} cells extrapolated)" if survey.untimed else ""
        print_plain(console, f"estimated time: {_format_duration(survey.seconds)}, plus the report{extrapolated}")


def _order_labels(labels: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(labels[name] for name in LABELS)


def _shorten_labels(cells: list[CellSurvey], plan: Plan) -> list[CellSurvey]:
    runs = list(map(outline_run, plan.runs))
    keys = [_order_labels(run.method_labels) for run in runs]
    short_runs = dict(zip(keys, shorten_run_labels(runs), strict=True))
    shortened = []
    for cell in cells:
        short = short_runs.get(_order_labels(cell.labels))
        shortened.append(cell if short is None else replace(cell, labels=short.method_labels, swept=short.swept))
    return shortened


def _list_cost_columns(cells: list[CellSurvey]) -> list[Column]:
    rows = list(group_by(cells, lambda cell: _order_labels(cell.labels)).values())
    labels = {}
    if len(rows) > 1:
        labels = CellNames(Coordinates.of(row[0].labels, row[0].swept, row[0].swept_labels) for row in rows).columns
    if "optimizer" not in labels:
        labels = {"optimizer": [cells[0].labels["optimizer"]] * len(rows)} | labels
    columns = [Column(title, texts, is_label=True) for title, texts in labels.items()]
    columns.append(Column("done", [_format_done(row) for row in rows]))
    has_clock = any(cell.sim_seconds_per_round is not None for cell in cells)
    for column in _COLUMNS:
        if has_clock or column.name != "sim_seconds_per_round":
            columns.append(Column(column.title, [_format_largest(row, column) for row in rows]))
    return columns


def _format_done(cells: list[CellSurvey]) -> str:
    complete = sum(cell.complete for cell in cells)
    missing = sum(cell.missing for cell in cells)
    return f"{complete}/{complete + missing}"


def _format_largest(cells: list[CellSurvey], column: _NumberColumn) -> str:
    values = [value for value in map(column.read, cells) if value is not None]
    if not values:
        return "-"
    mark = "~" if any(column.name in cell.extrapolated for cell in cells) else ""
    return mark + column.to_text(max(values))


def _print_roles_and_phases(console: Console, cells: list[CellSurvey]) -> None:
    """Prints each distinct line once, since most cells share them."""
    for model, text in dict.fromkeys((cell.labels["model"], text) for cell in cells for text in cell.roles):
        print_plain(console, f"roles in {model}: {text}")
    for text in dict.fromkeys(format_phases(cell.phases) for cell in cells if cell.phases is not None):
        print_plain(console, f"phases: {text}")


def _print_engines(console: Console, cells: list[CellSurvey]) -> None:
    """Prints each engine with the reason for it, and with the labels that set its cells apart."""
    for engine, members in group_by(cells, lambda cell: cell.engine).items():
        if engine is None:
            continue
        names: list[str] = []
        for name in LABELS:
            labels = dict.fromkeys(cell.labels[name] for cell in members)
            if len(labels) < len({cell.labels[name] for cell in cells}):
                names += labels
        print_plain(console, f"engine {engine}" + (f" [{', '.join(names)}]" if names else ""))


def _print_claims(console: Console, cells: list[CellSurvey]) -> None:
    """Prints the properties of each strategy in a line."""
    for sentence, members in group_by(cells, lambda cell: cell.claims).items():
        limits = dict.fromkeys(cell.stability_limit for cell in members if cell.stability_limit)
        stable = f"; stable for eta h < {', '.join(limits)}" if limits else ""
        print_plain(console, f"{sentence}{stable}")


def _format_number(value: float) -> str:
    return f"{round(value, 12):.4g}"


def _format_duration(seconds: float) -> str:
    return f"{seconds:.2g} s" if seconds < 99.5 else str(timedelta(seconds=round(seconds)))


class _NumberColumn(NamedTuple):
    """A column of the table. `name` is that of its field in :class:`CellSurvey` or in :class:`Cost`."""

    title: str
    name: str
    read: Callable[[CellSurvey], float | None]
    to_text: Callable[[Any], str]


_COLUMNS = [
    _NumberColumn("nodes", "nodes", lambda cell: cell.nodes, str),
    _NumberColumn("λ2", "lambda_2", lambda cell: cell.lambda_2, _format_number),
    _NumberColumn("SLEM", "slem", lambda cell: cell.slem, _format_number),
    _NumberColumn("parameters", "parameters", lambda cell: cell.parameters, "{:,}".format),
    _NumberColumn("sent per round", "bytes_per_round", lambda cell: cell.bytes_per_round, decimal),
    _NumberColumn(
        "simulated s per round", "sim_seconds_per_round", lambda cell: cell.sim_seconds_per_round, _format_number
    ),
    _NumberColumn("rounds", "rounds", lambda cell: cell.cost.rounds, "{:,}".format),
    _NumberColumn("sent per run", "bytes_sent", lambda cell: cell.cost.bytes_sent, decimal),
    _NumberColumn("memory per process", "memory", lambda cell: cell.cost.memory, decimal),
    _NumberColumn("time per run", "seconds", lambda cell: cell.cost.seconds, _format_duration),
]


def _describe_claims(algorithm: Algorithm, facts: Facts) -> str:
    """Properties and requirements of a strategy, in one line."""
    claims = algorithm.find_traffic_claims(facts.optimizer)
    bias = {True: "exact", False: "biased", None: "bias unknown"}
    sgd, lmo = bias[claims.exact], bias[claims.exact_lmo]
    words = [f"{sgd} with SGD, {lmo} with Frank-Wolfe, Muon, Scion if the nodes' data differ"]
    if algorithm.nodes > 1 and claims.needs:
        words.append(f"needs {', '.join(sorted(claims.needs)).replace('_', ' ')}")
    if claims.by_samples:
        words.append("weights nodes by their samples")
    if claims.over == "none":
        return f"{format_spec(algorithm.strategy_spec)}: the nodes never communicate"
    numbers = f" and {claims.numbers} number" if claims.numbers else ""
    row = "row" if claims.sends == 1 else "rows"
    routes = {"graph": "over each edge", "complete": "to all others", "server": "to a server, which answers"}
    route = routes[claims.over]
    if claims.over == "complete" and claims.messages is not None:
        route = "between some nodes"
    collective = claims.collective if algorithm.compressor is None else claims.with_compression().collective
    if collective == "direct":
        route = "through a direct all-reduce"
    elif collective is not None:
        route = f"through a {collective}"
    words.append(f"sends {claims.sends} {'compressed ' if claims.compressor else ''}{row}{numbers} {route} per round")
    return f"{format_spec(algorithm.strategy_spec)}: {'; '.join(words)}"


def _describe_stability_limit(algorithm: Algorithm) -> str | None:
    """The largest stable product of step size and curvature on this graph, if it is known."""
    claims, network = algorithm.claims, algorithm.network
    eigenvalues = find_stability_eigenvalues(claims, network) if claims.over == "graph" else None
    if eigenvalues is None:
        return None
    limit = find_stability_limit(algorithm, eigenvalues)
    return f"{limit:.4g} on {network.certificate()['name'].rpartition('.')[2]}({algorithm.nodes})"


def _print_pending(console: Console, plan: Plan, pending: int, runs: int) -> None:
    if plan.study:
        print_plain(console, "This is the first stage. `selection` adds further runs according to its results.")
    print_plain(console, f"{pending} of {runs} runs pending. Nothing was run or written.")
