"""The lines above the progress of an experiment: where its results go, and what trains."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from rich.console import Console

from gossipsim.experiments.execution.executor import Executor
from gossipsim.experiments.execution.experiment import Experiment
from gossipsim.experiments.execution.progress import find_varying, format_shared
from gossipsim.experiments.execution.progress.titles import locate_run
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.terminal import print_plain
from gossipsim.spec.config import Plan, RunSpec
from gossipsim.spec.config.graphs import list_alternating_graphs
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.runs import Study
from gossipsim.spec.formulas import SEED_FORMULA


class Header:
    """Prints the lines before each stage of a command. Later stages leave out what an earlier one has printed."""

    def __init__(self) -> None:
        self._printed: set[str] = set()
        self._has_title = False
        self._has_monitoring_note = False

    def print(self, console: Console, experiment: Experiment, pending: Sequence[RunEntry], executor: Executor) -> None:
        """Prints the number of runs, the experiment directory, the network, and the labels that all runs share."""
        plan = experiment.plan
        existing = len(experiment.entries) - len(pending)
        if not self._has_title:
            self._has_title = True
            note = f", {existing} already finished" if existing else ""
            runs = _format_count({len(experiment.entries)}, "run", "runs")
            self.print_once(console, f"{plan.name}: {runs}{note} -> {experiment.directory}")
            self.print_once(console, describe_training(plan, executor.count, executor.describe_route))
        self.print_notes(console, experiment)
        self.print_monitoring_note(console, plan.monitoring_note)
        if pending and plan.study is not None:
            print_plain(console, f"stage: {_describe_stage(plan.study)}")

    def print_notes(self, console: Console, experiment: Experiment) -> None:
        """Prints what the runs share, and the choices that were made for them."""
        plan = experiment.plan
        for line in (describe_shared_draws(plan), _describe_shared_labels(experiment.entries), *sorted(plan.notes)):
            self.print_once(console, line)

    def print_monitoring_note(self, console: Console, note: str | None) -> None:
        """Prints only the first note of a command, be it a forecast or a measurement. All have the same remedy."""
        if note and not self._has_monitoring_note:
            self._has_monitoring_note = True
            print_plain(console, note)

    def print_once(self, console: Console, line: str | None) -> None:
        if line and line not in self._printed:
            self._printed.add(line)
            print_plain(console, line)


def _describe_stage(study: Study) -> str:
    if study.is_last_stage:
        return "final runs, with the best values from tuning"
    if study.first_stage is None:
        return "tuning, which tries each candidate value"
    others = "; final runs of the other methods" if study.settled else ""
    return f"tuning further values, because the best one so far is the largest or smallest that was tried{others}"


def print_shared_labels(console: Console, entries: Sequence[RunEntry]) -> None:
    """Prints the labels that all runs share, which progress lines and the final table leave out."""
    if line := _describe_shared_labels(entries):
        print_plain(console, line)


def _describe_shared_labels(entries: Sequence[RunEntry]) -> str:
    if not entries:
        return ""
    varying = find_varying([(locate_run(entry.run), entry.run.seed) for entry in entries])
    return format_shared(locate_run(entries[0].run), entries[0].run.seed, varying)


def describe_training(
    plan: Plan, count_ranks: Callable[[RunSpec], int], describe_route: Callable[[RunSpec], str] | None = None
) -> str:
    """The network of a checked plan, such as "8 nodes on 2 processes (gloo, cpu), topology=ring, 2 strategies".

    Args:
        describe_route: None if other machines will execute the runs.
    """
    runs = {run.communication: run for run in plan.runs}
    nodes = _format_count({run.network["nodes"] for run in runs.values()}, "node", "nodes")
    processes = _format_count(set(map(count_ranks, runs.values())), "process", "processes")
    if describe_route is not None:
        layouts = {(run.network["nodes"], str(run.trainer["params"].get("device"))): run for run in plan.runs}
        processes += f" ({'; '.join(dict.fromkeys(map(describe_route, layouts.values())))})"
    parts = [f"{nodes} on {processes}"]
    topologies = [run.network["topology"] for key, run in runs.items() if key in plan.graph_users]
    if topologies:
        parts.append(_name_or_count(map(_name_topology, topologies), "topology", "topologies"))
    if any(run.network["nodes"] > 1 for run in runs.values()):
        parts.append(_name_or_count((_name_strategy(run) for run in runs.values()), "strategy", "strategies"))
    return ", ".join(parts)


def describe_shared_draws(plan: Plan) -> str | None:
    """A line if several seeds of a checked plan have the same draw of a random part."""
    seeds = {run.seed for run in plan.runs}
    if plan.study is not None:
        seeds.update(plan.study.seeds)
    if not plan.shared_draws or len(seeds) == 1:
        return None
    parts = ", ".join(sorted(plan.shared_draws))
    return f'all seeds share one random {parts}; to draw another for each seed, give it seed="{SEED_FORMULA}"'


def _format_count(counts: Collection[int], singular: str, plural: str) -> str:
    if len(counts) > 1:
        return f"{min(counts)} to {max(counts)} {plural}"
    (count,) = counts
    return f"{count} {singular if count == 1 else plural}"


def _name_or_count(names: Iterable[str], singular: str, plural: str) -> str:
    distinct = set(names)
    return f"{singular}={distinct.pop()}" if len(distinct) == 1 else f"{len(distinct)} {plural}"


def _name_topology(spec: Mapping[str, Any]) -> str:
    if graphs := list_alternating_graphs(spec):
        return f"(alternating between {_join_names(graphs)})"
    return _name_part(spec)


def _join_names(graphs: Sequence[Any]) -> str:
    names = [_name_part(graph) for graph in graphs]
    return " and ".join(names) if len(set(names)) == len(names) == 2 else f"{len(names)} graphs"


def _name_strategy(run: RunSpec) -> str:
    """The candidates of a tuned strategy are one strategy."""
    return _name_part(run.strategy | {"params": {}} if run.tuned else run.strategy)


def _name_part(spec: Mapping[str, Any]) -> str:
    """The name that the user has given, or else the class with its params."""
    has_own_name = spec.get("name") != str(spec["class"]).rpartition(".")[2]
    return format_spec(spec if has_own_name else {**spec, "name": None})
