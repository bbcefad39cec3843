"""Lists the runs of a plan, or its cells with estimated costs, without running or writing anything."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.filesize import decimal

from gossipsim.algorithm import Algorithm
from gossipsim.algorithm.rounds import RoundRunner
from gossipsim.builder.devices import choose_probe_device
from gossipsim.builder.dry_run import build_nodes, start_dry_run
from gossipsim.builder.facts import Facts
from gossipsim.builder.fingerprints import warn_about_failed_trials
from gossipsim.builder.forecast import Forecast, find_steps, forecast_from_claims, forecast_run
from gossipsim.builder.node_config import build_node_config
from gossipsim.builder.optimum import find_optimum
from gossipsim.builder.probe import probe
from gossipsim.builder.rehearsal import RehearsalFailed, compute_rehearsal_key
from gossipsim.builder.run_objects import RunObjects
from gossipsim.builder.warnings import find_stability_eigenvalues, find_stability_limit
from gossipsim.config import Plan, RunSpec
from gossipsim.config.names import format_phases, format_spec
from gossipsim.config.runs import finalize_spec
from gossipsim.data.columns import Pair
from gossipsim.execution.decisions import Decision, decide, list_pending
from gossipsim.execution.evidence import Evidence
from gossipsim.execution.experiment import Experiment
from gossipsim.execution.layout import choose_layout
from gossipsim.execution.local import LocalExecutor
from gossipsim.execution.options import Options
from gossipsim.execution.preparation import warn_about_decisions
from gossipsim.execution.run_entry import RunEntry
from gossipsim.execution.summary import list_label_columns
from gossipsim.execution.terminal import print_plain, print_table
from gossipsim.nodes import Nodes
from gossipsim.optim.roles import record_assignments
from gossipsim.results import LABELS
from gossipsim.results.coordinates import Coordinates, Grid
from gossipsim.strategies import rounds_within
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.evaluation_plan import EvaluationPlan, select_evaluated_nodes
from gossipsim.utils.containers import group_by
from gossipsim.utils.limits import count_cores
from gossipsim.utils.text_table import Column
from gossipsim.utils.torch_private import defer_compiler
from gossipsim.utils.waiting import explain_wait
from gossipsim.world import read_synced_clock, select_gpu, single_thread_mode


def preview_decisions(plan: Plan, options: Options) -> tuple[Experiment, list[Decision], list[str]]:
    """The experiment that would be continued or created, the decisions on its runs, and the warnings."""
    evidence = Evidence()
    directory = Experiment.choose_directory(plan, evidence, exp_id=options.exp_id, new=options.new)
    predecessor = None
    if directory is None and not options.new:
        predecessor = Experiment.find_with_other_code(plan)
    experiment = Experiment(plan, directory or Path(plan.workflow) / "exp_new", evidence, predecessor)
    decisions = decide(experiment, restart=not options.skip_existing)
    failed_trials = warn_about_failed_trials(evidence.fingerprints.values())
    return experiment, decisions, [*warn_about_decisions(decisions), *failed_trials, *experiment.warnings()]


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


@explain_wait("measuring a few rounds of each kind of run")
def survey_cells(experiment: Experiment, pending: list[RunEntry], options: Options, *, timed: bool) -> dict[str, Any]:
    """All cells as JSON values, with their finished runs and estimated costs."""
    cells = group_by(experiment.entries, lambda entry: entry.directory.parent)
    cost_keys = {compute_cost_key(entries[0].run) for entries in cells.values()}
    rehearsal_keys = {compute_rehearsal_key(entries[0].run) for entries in cells.values()}
    to_do = set(pending)
    with defer_compiler():
        jobs, layout, cores = choose_layout([entry.run for entry in pending], options)
        estimator = Estimator(len(cost_keys), timed=timed, jobs=jobs, rehearsals=len(rehearsal_keys))
        executor = LocalExecutor(options.processes, jobs, cores=cores)
        rows = [_survey_cell(entries, to_do, estimator, executor) for entries in cells.values()]
    families = group_by(experiment.plan.runs, lambda run: run.method[-1])
    untimed = [row for row in rows if row["cost"]["seconds"] is None]
    return {
        "name": experiment.plan.name,
        "directory": str(experiment.directory),
        "runs": len(experiment.entries),
        "to_do": len(pending),
        "cells": rows,
        "candidates": {family: len({run.labels["optimizer"] for run in runs}) for family, runs in families.items()},
        "bytes_sent": _sum_pending_bytes(rows),
        "layout": layout,
        "seconds": _estimate_total_seconds(rows, jobs),
        "untimed": len(untimed),
        "not_tried": estimator.failures,
    }


def _survey_cell(
    entries: list[RunEntry], to_do: set[RunEntry], estimator: Estimator, executor: LocalExecutor
) -> dict[str, Any]:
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
    return {
        **{name: run.labels[name] for name in LABELS},
        "method": run.method[-1],
        "swept": run.cell,
        "swept_labels": run.swept_labels,
        "complete": len(entries) - missing,
        "missing": missing,
        "nodes": algorithm.nodes,
        "processes": processes,
        "lambda_2": certificate.get("lambda_2"),
        "slem": costs["slem"],
        **({"phases": certificate["phases"]} if "phases" in certificate else {}),
        "parameters": costs["parameters"],
        "bytes_per_round": bytes_per_round,
        "sim_seconds_per_round": forecast.sim_seconds_per_round,
        "extrapolated": list(forecast.extrapolated),
        "claims": _describe_claims(algorithm, facts),
        "stability_limit": _describe_stability_limit(algorithm),
        "cost": vars(estimator.cost(objects, facts, processes)),
        "engine": measurement and measurement.engine,
        **({"roles": measurement.roles} if measurement and measurement.roles else {}),
    }


def _sum_pending_bytes(rows: list[dict[str, Any]]) -> int | None:
    """None if the bytes of any pending run are unknown."""
    pending = [row for row in rows if row["missing"]]
    if any(row["cost"]["bytes_sent"] is None for row in pending):
        return None
    return sum(row["cost"]["bytes_sent"] * row["missing"] for row in pending)


def _estimate_total_seconds(rows: list[dict[str, Any]], jobs: int | str) -> float | None:
    """Estimated seconds until all runs are finished. Cells of unknown time count with the mean of the others."""
    known = [row["cost"]["seconds"] for row in rows if row["cost"]["seconds"] is not None]
    if not known:
        return None
    mean, total, longest = sum(known) / len(known), 0.0, 0.0
    for row in rows:
        seconds = mean if row["cost"]["seconds"] is None else row["cost"]["seconds"]
        total += seconds * row["missing"] / count_concurrent_runs(jobs, row["processes"])
        longest = max(longest, seconds * (row["missing"] > 0))
    return max(total, longest)


def print_cells(console: Console, experiment: Experiment, survey: dict[str, Any]) -> None:
    """Prints the result of :func:`survey_cells` as a table, with the properties of the strategies.

    The candidates of a method share a row, with the largest of their costs.
    """
    rows = [row | row["cost"] | {"optimizer": row["method"]} for row in survey["cells"]]
    labels = [name for name in LABELS if name == "optimizer" or len({row[name] for row in rows}) > 1]
    print_table(console, _list_cost_columns(rows))
    if any(row["extrapolated"] for row in rows):
        print_plain(console, "~ extrapolated from the first rounds, or from the strategy's claims")
    _print_claims(console, rows)
    for note in sorted(experiment.plan.notes):
        print_plain(console, note)
    _print_engines(console, rows, labels)
    _print_roles_and_phases(console, rows)
    if any(count > 1 for count in survey["candidates"].values()):
        candidates = ", ".join(f"{name} {count}" for name, count in survey["candidates"].items())
        print_plain(console, f"candidates: {candidates}")
    if survey["layout"] is not None:
        print_plain(console, survey["layout"])
    for reason in survey["not_tried"]:
        print_plain(console, f"could not be measured: {reason}")
    _print_pending(console, experiment.plan, survey["to_do"], survey["runs"])
    if survey["seconds"] is not None:
        extrapolated = f" ({survey['untimed']} cells extrapolated)" if survey["untimed"] else ""
        print_plain(console, f"estimated time: {_format_duration(survey['seconds'])}, plus the report{extrapolated}")


def _locate_row(row: dict[str, Any]) -> Coordinates:
    return Coordinates.of({name: row[name] for name in LABELS}, row["swept"], row["swept_labels"])


def _list_cost_columns(rows: list[dict[str, Any]]) -> list[Column]:
    groups = group_by(rows, lambda row: tuple(row[name] for name in LABELS))
    columns = list_label_columns(Grid(_locate_row(members[0]) for members in groups.values()))
    if len({row["optimizer"] for row in rows}) == 1:
        columns.insert(0, Column("optimizer", [rows[0]["optimizer"]] * len(groups), is_label=True))
    complete = [sum(row["complete"] for row in members) for members in groups.values()]
    missing = [sum(row["missing"] for row in members) for members in groups.values()]
    columns.append(Column("done", [f"{done}/{done + more}" for done, more in zip(complete, missing, strict=True)]))
    for title, (name, to_text) in _COLUMNS.items():
        if name == "sim_seconds_per_round" and all(row[name] is None for row in rows):  # most have no clock
            continue
        columns.append(Column(title, [_format_largest(members, name, to_text) for members in groups.values()]))
    return columns


def _format_largest(rows: list[dict[str, Any]], name: str, to_text: Callable[[Any], str]) -> str:
    values = [row[name] for row in rows if row[name] is not None]
    if not values:
        return "-"
    mark = "~" if any(name in row["extrapolated"] for row in rows) else ""
    return mark + to_text(max(values))


def _print_roles_and_phases(console: Console, rows: list[dict[str, Any]]) -> None:
    """Prints each distinct line once, since most cells share them."""
    for model, text in dict.fromkeys((row["model"], text) for row in rows for text in row.get("roles", ())):
        print_plain(console, f"roles in {model}: {text}")
    for text in dict.fromkeys(format_phases(row["phases"]) for row in rows if "phases" in row):
        print_plain(console, f"phases: {text}")


def _print_engines(console: Console, rows: list[dict[str, Any]], labels: list[str]) -> None:
    """Prints each engine with the reason for it, and with the labels that set its cells apart."""
    for engine in dict.fromkeys(row["engine"] for row in rows if row["engine"] is not None):
        names: list[str] = []
        for label in labels:
            values = dict.fromkeys(row[label] for row in rows if row["engine"] == engine)
            names += values if len(values) < len({row[label] for row in rows}) else ()
        print_plain(console, f"engine {engine}" + (f" [{', '.join(names)}]" if names else ""))


def _print_claims(console: Console, rows: list[dict[str, Any]]) -> None:
    """Prints the properties of each strategy in a line."""
    for sentence, members in group_by(rows, lambda row: row["claims"]).items():
        limits = dict.fromkeys(filter(None, (row["stability_limit"] for row in members)))
        stable = f"; stable for eta h < {', '.join(limits)}" if limits else ""
        print_plain(console, f"{sentence}{stable}")


def _format_number(value: float) -> str:
    return f"{round(value, 12):.4g}"


def _format_duration(seconds: float) -> str:
    return f"{seconds:.2g} s" if seconds < 99.5 else str(timedelta(seconds=round(seconds)))


_COLUMNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "nodes": ("nodes", str),
    "λ2": ("lambda_2", _format_number),
    "SLEM": ("slem", _format_number),
    "parameters": ("parameters", "{:,}".format),
    "sent per round": ("bytes_per_round", decimal),
    "simulated s per round": ("sim_seconds_per_round", _format_number),
    "rounds": ("rounds", "{:,}".format),
    "sent per run": ("bytes_sent", decimal),
    "memory per process": ("memory", decimal),
    "time per run": ("seconds", _format_duration),
}
"""Heading -> the field of a cell or of its cost, and its format."""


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
    if claims.collective == "direct":
        route = "through a direct all-reduce"
    elif claims.collective is not None:
        route = f"through a {claims.collective}"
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


# Estimates the cost of a run: rounds and bytes from a rehearsal, memory and seconds from a few real rounds.
#
# Runs that differ only in topology, partition, seed, length, or numbers of their optimizer are of the same kind and
# share a measurement. Memory of a process that hosts n nodes of d parameters, in addition to Python and torch:
#
#     n * (4 rows + state of the algorithm + state of an optimizer) + one row + data
#
# The 4 rows are parameters, directions for the optimizers, gradients, and results of an exchange. One more row is the
# model for evaluations. Measurements are made in one process that hosts all nodes. For more processes, the time is
# divided accordingly; communication between processes and the report are not included. On CPUs, processor time is
# measured, which equals the time on an otherwise idle machine.

SECONDS_PER_KIND, TOTAL_SECONDS = 2.0, 20.0
"""Maximum time for measuring one kind of run, and all kinds. The current round is always finished."""

REHEARSAL_SECONDS = 0.5
"""Estimated time for the rehearsals of all cells. It suffices for about a thousand rounds of a small network."""

MAX_ROUNDS = 200
LOCAL_STEPS = 5
"""Maximum number of local steps in a measured round. With thousands of them, the exchange would hardly matter."""

MAX_ROW_BYTES = 2**30
"""Maximum size of the rows of all nodes. Above it, fewer nodes are measured."""

EVALUATED_SAMPLES = 2000
"""Maximum number of samples for measuring an evaluation. The time for the whole set is extrapolated."""


@dataclass(frozen=True)
class Measurement:
    """Cost of one kind of run, in one process that hosts all nodes. Times are in seconds.

    Attributes:
        state, optimizers, data: Bytes of the strategy's state, of all optimizers' states, and of the data sets.
        engine: The engine, and why it was selected.
        rounds_per_step: In the measured rounds.
        setup: Time to build a run. None: times were not measured.
        step, record, evaluation: Time for one step of all nodes, one record of steps.jsonl, and one evaluation.
        subset_share: The share of that evaluation's samples that remains with `eval_samples`.
        roles: The roles that Muon or Scion give the parameters; empty for other optimizers.
    """

    state: int
    optimizers: int
    data: int
    engine: str
    rounds_per_step: float
    setup: float | None = None
    step: float = 0.0
    record: float = 0.0
    evaluation: float = 0.0
    subset_share: float = 1.0
    roles: list[str] = field(default_factory=list)

    def scale_nodes(self, factor: float) -> Measurement:
        """The cost for `factor` as many nodes."""
        state, optimizers = round(self.state * factor), round(self.optimizers * factor)
        return replace(self, state=state, optimizers=optimizers, step=self.step * factor, record=self.record * factor)


def compute_cost_key(run: RunSpec) -> str:
    """A text that is equal for runs with the same cost per step."""
    optimizer = run.optimizer | {"params": _mask_numbers(run.optimizer["params"])}
    params = {k: v for k, v in run.trainer["params"].items() if k not in _LENGTH_PARAMS}
    subject = [run.task, run.model, optimizer, run.strategy, run.network["nodes"], run.trainer["class"], params]
    extras = [run.network.get(name) for name in ("links", "compression", "byzantine")]
    return json.dumps([subject, extras], sort_keys=True)


_LENGTH_PARAMS = ("epochs", "steps", "budget", "log_every", "log", "eval_every")


def _mask_numbers(value: object) -> object:
    if isinstance(value, dict):
        return {key: _mask_numbers(item) for key, item in value.items()}
    return 0 if isinstance(value, int | float) and not isinstance(value, bool) else value


def measure_run(run: RunSpec, seconds: float | None) -> Measurement | None:
    """Runs rounds for `seconds`, or a single one if None, which gives everything except times.

    Returns None if the trainer is not a SupervisedTrainer.
    """
    objects, facts = probe(run)
    trainer = objects.trainer
    algorithm = objects.algorithm
    if not isinstance(trainer, SupervisedTrainer):
        return None
    max_nodes = max(2, MAX_ROW_BYTES // (facts.optimizer.parameters * facts.optimizer.itemsize))
    if max_nodes < algorithm.nodes:
        # A path works with most strategies.
        parts = {"topology": "gossipsim.network.path", "weights": "gossipsim.network.MetropolisHastings"}
        network = {"nodes": max_nodes, **{name: finalize_spec(spec) for name, spec in parts.items()}}
        smaller = replace(run, network=network)
        if trainer.budget_option is not None:  # it needs the run's own network
            params = run.trainer["params"] | {"budget": None, "steps": trainer.steps}
            smaller = replace(smaller, trainer=run.trainer | {"params": params})
        measurement = measure_run(smaller, seconds)
        return None if measurement is None else measurement.scale_nodes(algorithm.nodes / max_nodes)
    if rounds_within(algorithm.strategy, LOCAL_STEPS, run.seed) == 0 and hasattr(algorithm.strategy, "local_steps"):
        algorithm.strategy.local_steps = LOCAL_STEPS
    clock = time.process_time if trainer.device == "cpu" else partial(read_synced_clock, select_gpu(trainer.device))
    if trainer.device != "cpu" and (gpu := choose_probe_device(run, select_gpu(trainer.device))) is not None:
        objects, facts = probe(run, gpu)
    with single_thread_mode():
        started = clock()
        config = build_node_config(objects, facts)
        nodes, (train, held_out) = build_nodes(objects, config, range(algorithm.nodes), facts.config.device)
        runner = start_dry_run(replace(objects, algorithm=algorithm), facts, nodes)
        max_rounds = min(MAX_ROUNDS, (algorithm.rounds or 1) - 1) if algorithm.is_scheduled else MAX_ROUNDS
        setup = clock() - started
        runner.run_round()  # the first is slower and not timed
        sets = [tensor for pair in (train, *held_out.values()) for tensor in pair]
        data = sum(tensor.nbytes for tensor in sets)
        if seconds is None:
            return Measurement(*nodes.state_bytes(), data, nodes.engine_choice, _count_rounds_per_step(runner))
        first_step, started, deadline = nodes.step, clock(), time.perf_counter() + seconds / 2
        for _ in range(max_rounds):
            runner.run_round()
            if time.perf_counter() > deadline:
                break
        step = (clock() - started) / max(nodes.step - first_step, 1)
        evaluations = _time_evaluations(objects, nodes, train, held_out, clock)
        return Measurement(
            *nodes.state_bytes(), data, nodes.engine_choice, _count_rounds_per_step(runner), setup, step, *evaluations
        )


def _count_rounds_per_step(runner: RoundRunner) -> float:
    return runner.mix.round / max(runner.nodes.step, 1)


def _time_evaluations(
    objects: RunObjects, nodes: Nodes, train: Pair, held_out: dict[str, Pair], clock: Callable[[], float]
) -> tuple[float, float, float]:
    """`record`, `evaluation` and `subset_share` of a :class:`Measurement`, from a part of large data sets."""
    per_shard = math.ceil(EVALUATED_SAMPLES / nodes.world.nodes)
    shards = [shard[:per_shard].to(nodes.world.device) for shard in objects.data.shards]
    subsets = {name: (x[:EVALUATED_SAMPLES], y[:EVALUATED_SAMPLES]) for name, (x, y) in held_out.items()}
    plan = EvaluationPlan(shards, train, subsets, optimum=find_optimum(objects), local_eval=objects.trainer.local_eval)
    evaluator = Evaluator(nodes, plan)
    models = 1 + len(select_evaluated_nodes(nodes.world.nodes, objects.trainer.local_eval))
    timed_samples, samples = sum(map(len, shards)), sum(map(len, objects.data.shards))
    record = _measure_seconds(lambda: evaluator.objective.optimality(nodes.world.mean(nodes.X)), clock)
    record *= samples / timed_samples
    record += _measure_seconds(lambda: ConsensusState(evaluator.reported).distances, clock)
    timed_samples += models * sum(len(x) for x, _ in subsets.values())
    limit = objects.trainer.eval_samples or math.inf
    subset_samples = samples if plan.optimum is not None else min(samples, limit)
    subset_samples += models * sum(min(len(x), limit) for x, _ in held_out.values())
    samples += models * sum(len(x) for x, _ in held_out.values())

    def evaluate() -> None:
        evaluator.all_metrics(ConsensusState(evaluator.reported), evaluator.held_out.local_metrics())

    return record, _measure_seconds(evaluate, clock) * samples / timed_samples, subset_samples / samples


def _measure_seconds(observe: Callable[[], object], clock: Callable[[], float]) -> float:
    """Seconds of the second call, as the first includes one-time work."""
    observe()
    started = clock()
    observe()
    return clock() - started


@dataclass(frozen=True)
class Cost:
    """Cost of one run. Unknown values are None. Rounds include only those that end with an exchange."""

    steps: int | None
    rounds: int | None
    bytes_sent: int | None
    memory: int | None
    seconds: float | None


class Estimator:
    """Estimates costs of runs, measuring each kind of run once.

    Args:
        kinds: Number of kinds of runs.
        timed: Whether to measure times.
        jobs: Concurrent runs, or "auto".
        rehearsals: Number of different rehearsals.
    """

    def __init__(self, kinds: int, *, timed: bool, jobs: int | str, rehearsals: int = 1) -> None:
        self._rehearsal_seconds = REHEARSAL_SECONDS / rehearsals
        self._seconds = min(SECONDS_PER_KIND, TOTAL_SECONDS / max(kinds, 1)) if timed else None
        self._jobs = jobs
        self._measured: dict[str, Measurement | None] = {}
        self._seconds_spent = 0.0
        self.failures: list[str] = []

    def cost(self, objects: RunObjects, facts: Facts, processes: int) -> Cost:
        """The cost of a probed run on a number of processes."""
        run, trainer, algorithm = objects.stored_run, objects.trainer, objects.algorithm
        measurement = self.measure(run)
        steps = find_steps(objects)
        length = facts.epoch_length
        forecast = self.forecast(objects, facts)
        if measurement is None:
            return Cost(steps, forecast.rounds, forecast.bytes_sent, None, None)
        assert steps is not None
        assert length is not None
        hosted = math.ceil(algorithm.nodes / processes)
        row = facts.optimizer.parameters * facts.optimizer.itemsize
        node_bytes = 4 * row + (measurement.state + measurement.optimizers) / algorithm.nodes
        memory = round(hosted * node_bytes + row + measurement.data)
        seconds = None
        if measurement.setup is not None:
            work = self._estimate_seconds(trainer, measurement, steps, length) * hosted / algorithm.nodes
            processes_per_core = count_concurrent_runs(self._jobs, processes) * processes / count_cores()
            seconds = measurement.setup + work * max(1.0, processes_per_core)
        return Cost(steps, forecast.rounds, forecast.bytes_sent, memory, seconds)

    def forecast(self, objects: RunObjects, facts: Facts) -> Forecast:
        """The rounds, bytes and simulated seconds of a probed run."""
        measurement = self.measure(objects.stored_run)
        if isinstance(objects.trainer, SupervisedTrainer):
            try:
                return forecast_run(objects, facts, self._rehearsal_seconds)
            except RehearsalFailed as failure:
                is_reported = measurement is None or str(failure) in self.failures
                if not is_reported:
                    self.failures.append(str(failure))
        return forecast_from_claims(objects, facts, 1.0 if measurement is None else measurement.rounds_per_step)

    def _estimate_seconds(self, trainer: SupervisedTrainer, measurement: Measurement, steps: int, length: int) -> float:
        unit = 1 if trainer.steps is not None else length
        before_last = 1 if trainer.eval_every is None else math.ceil(steps / (trainer.eval_every * unit))
        evaluations = 1 + before_last * measurement.subset_share
        records = 1 + math.ceil(steps / min(trainer.frequencies.values()))
        return steps * measurement.step + records * measurement.record + evaluations * measurement.evaluation

    def measure(self, run: RunSpec) -> Measurement | None:
        """The measurement for this kind of run; None if it cannot be measured."""
        key = compute_cost_key(run)
        if key not in self._measured:
            seconds = self._seconds if self._seconds_spent < TOTAL_SECONDS else None
            started = time.perf_counter()
            try:
                with record_assignments() as assignments:
                    measurement = measure_run(run, seconds)
                roles = list(dict.fromkeys(assignment.description for assignment in assignments))
                self._measured[key] = measurement and replace(measurement, roles=roles)
            except Exception as error:  # user code can raise anything; the run itself will report it
                self._measured[key] = None
                reason = f"{type(error).__name__}: {' '.join(str(error).split())}"
                self.failures.append(f"{run.labels['optimizer']}: {reason}")
            self._seconds_spent += time.perf_counter() - started
        return self._measured[key]


def count_concurrent_runs(jobs: int | str, processes: int) -> int:
    """Number of concurrent runs. "auto": as many as there are cores for their processes."""
    return int(jobs) if jobs != "auto" else max(1, count_cores() // processes)
