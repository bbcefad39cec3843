"""Checks all runs of a plan before anything is written."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import torch

from gossipsim.algorithm.checks import VARIANT_WARNING, check_algorithm
from gossipsim.builder.build import CELL, collect_warnings
from gossipsim.builder.cache import cached, clear_caches, select_specs
from gossipsim.builder.checks import find_errors, find_target_error
from gossipsim.builder.data import get_hosting, get_loader_order, load_task, split_task, task_key
from gossipsim.builder.facts import Facts
from gossipsim.builder.fingerprints import digest_sets
from gossipsim.builder.inspection import find_label_unit, has_user_code, link_run_objects
from gossipsim.builder.link_notes import list_link_notes
from gossipsim.builder.model_source import find_model_source
from gossipsim.builder.optimum import explain_unused_optimum
from gossipsim.builder.probe import build_trainer, depends_on_length, probe, probe_seed
from gossipsim.builder.run_objects import RunObjects
from gossipsim.builder.shared_draws import list_shared_draws
from gossipsim.builder.trials import run_seed_trials, run_trials, try_reading_in_fork
from gossipsim.builder.warnings import warn_seed, warn_targets
from gossipsim.config import NETWORK, ConfigError, Figure, Issue, Plan, RunSpec
from gossipsim.config.build_errors import BuildErrors, config_error, config_errors_at, locate_errors
from gossipsim.config.origins import sort_issues
from gossipsim.introspection.identity import identify_object
from gossipsim.results import COUNTERS, LABELS, Run, is_number, run_matches, target_columns
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.metrics import KNOWN_METRICS, RELATIVE, get_base_metric, is_cost
from gossipsim.results.run_warnings import list_settings, merge_warnings
from gossipsim.spec import did_you_mean
from gossipsim.spec.formulas import uses_seed
from gossipsim.trainers import SupervisedTrainer
from gossipsim.world import single_thread_mode
from gossipsim.world.hosting import Hosting
from gossipsim.world.memory import limit_memory

_SUBJECTS = {"train": "training data", "val": "validation data", "test": "test data", "shards": "shards of the data"}

_PER_NODE_REMEDY = (
    "give all ranks the same data; if each machine has its own, use gossipsim.per_node(function), or {node} in the "
    "path of a table or text"
)


class CheckedPlan(NamedTuple):
    """A plan with what its checks have found out.

    Its runs have the settings that their objects imply, and the values of formulas such as "T_max": "=steps".
    Runs with a budget keep these formulas.
    """

    plan: Plan
    warnings: list[Issue]


@dataclass(frozen=True)
class _CheckedRun:
    """A completed run. The last fields are the same for all seeds, so only the first seed of a cell needs them."""

    run: RunSpec
    warnings: Sequence[Issue]
    notes: Sequence[str] = ()
    shared_draws: Sequence[str] = ()
    uses_graph: bool = False
    is_as_published: bool = False


def preflight(plan: Plan, *, earlier: Sequence[RunSpec] = ()) -> CheckedPlan:
    """Probes and checks every run. The given plan is unchanged.

    Args:
        earlier: The runs of the last check, if these join them. The data that it has loaded is then used again.

    Raises:
        ConfigError: listing the errors of all cells.
    """
    warnings: list[Issue] = []
    if not earlier:
        clear_caches()
        warnings += plan.warnings
        warnings += map(plan.runs[0].origins.locate, _warn_about_selection(plan))
    for run in plan.runs:  # runs share their task, so its objects are copied for all of them at once
        link_run_objects(run)
    checked = []
    errors = BuildErrors()
    loader = TaskLoader(plan.runs, earlier)
    with single_thread_mode(), limit_memory():
        checker = _RunChecker(plan)
        for run in plan.runs:
            outcome = None
            if loaded := errors.attempt(loader.load_task, run):
                outcome = errors.attempt(checker.check, loaded)
            checked.append(outcome or _CheckedRun(loaded or run, ()))
        plan = _complete_plan(plan, checked, checker.fork_problem)
        if plan.figures:
            errors.extend(errors.attempt(find_figure_errors, plan) or ())
    if errors:
        raise errors.to_error(sort_issues)
    return CheckedPlan(plan, warnings + _merge_run_warnings(checked, plan.expected_warnings))


def _merge_run_warnings(outcomes: Sequence[_CheckedRun], expected: set[str]) -> list[Issue]:
    """Each warning once, with the cells that it concerns."""
    issues: dict[str, Issue] = {}
    warned = []
    for outcome in outcomes:
        texts = []
        for warning in outcome.warnings:
            if warning.message not in expected:
                text = str(replace(warning, origin=None))
                issues.setdefault(text, warning)
                texts.append(text)
        run = outcome.run
        warned.append((list_settings(Coordinates.of(run.labels, run.cell, run.swept_labels), run.tuned), texts))
    return [replace(issues[text], remark=remark) for text, remark, _ in merge_warnings(warned)]


def _complete_plan(plan: Plan, outcomes: Sequence[_CheckedRun], fork_problem: str | None) -> Plan:
    runs = [outcome.run for outcome in outcomes]
    if fork_problem is not None:
        runs = [replace(run, fork_problem=fork_problem) for run in runs]
    return replace(
        plan,
        runs=runs,
        notes=plan.notes.union(*(outcome.notes for outcome in outcomes)),
        shared_draws=plan.shared_draws.union(*(outcome.shared_draws for outcome in outcomes)),
        graph_users=plan.graph_users.union(outcome.run.communication for outcome in outcomes if outcome.uses_graph),
        expected_warnings=plan.expected_warnings.union(_list_expected_warnings(outcomes)),
    )


def _list_expected_warnings(outcomes: Sequence[_CheckedRun]) -> Iterator[str]:
    """Next to the published method, a variant of it is a deliberate control."""
    published = {outcome.run.strategy["class"] for outcome in outcomes if outcome.is_as_published}
    for outcome in outcomes:
        if outcome.run.strategy["class"] in published:
            yield from (warning.message for warning in outcome.warnings if warning.kind == VARIANT_WARNING)


def _warn_about_selection(plan: Plan) -> Iterator[Issue]:
    if plan.selection and not any(run.tuned for run in plan.runs):
        yield Issue.at("selection", "no optimizer has 'tune', so nothing is selected")
    candidates = {(run.method, run.labels["optimizer"]) for run in plan.runs if run.tuned}
    counts = sorted(set(Counter(method for method, _ in candidates).values()))
    if len(counts) > 1:
        yield Issue((), f"tune: methods have {counts[0]} to {counts[-1]} candidates, which favors those with more")
    if plan.study and (shared := sorted({*plan.study.seeds}.intersection(plan.selection.get("seeds", ())))):
        yield Issue.at(
            "selection.seeds",
            f"they overlap with the seeds of the experiment in {shared}, whose results favor the winners; use others",
        )


class _RunChecker:
    """Checks runs in order. The further seeds of a cell only get the checks that depend on the seed.

    Attributes:
        fork_problem: The first reason why forks cannot read the data. It counts for all runs, which may share it.
    """

    def __init__(self, plan: Plan) -> None:
        self.fork_problem: str | None = None
        self._plan = plan
        self._cell: list[object] = []
        self._probed: tuple[RunObjects, Facts] | None = None

    def check(self, given: RunSpec) -> _CheckedRun:
        run = add_implied_settings(add_node_files(given))
        cell = [given.task, *(getattr(given, name) for name in CELL)]
        is_same_cell = all(map(operator.is_, cell, self._cell))
        if is_same_cell and self._probed and (probed := probe_seed(run, *self._probed)):
            objects, facts = probed
            with locate_errors(run.origins):
                run_seed_trials(objects, facts)
                about_seed = warn_seed(run, objects.trainer, objects.algorithm, facts)
                return _CheckedRun(run, list(map(run.origins.locate, about_seed)))
        self._probed = None  # it holds the data of the last cell
        objects, facts = probe(run)
        if self.fork_problem is None:
            self.fork_problem = cached("fork problem", select_specs(run, "model"), lambda: try_reading_in_fork(objects))
        warnings = _check_run(self._plan, objects, facts)
        notes = list(list_link_notes(objects, facts))
        if facts.task.job is not None:
            notes.append(facts.task.job)
        if reason := explain_unused_optimum(objects, facts.optimizer.oracles):
            notes.append(f"suboptimality is not recorded, since the task's optimum does not apply: {reason}")
        has_own_graph = uses_seed(run.network["topology"])
        # The user's classes may draw from the seed when they are built, and the number of rounds may depend on it.
        has_own_parts = has_user_code([run.trainer, run.strategy, run.network])
        if not has_own_parts and not has_own_graph and not depends_on_length(run, objects.algorithm):
            self._cell = cell
            self._probed = objects, facts
        return _CheckedRun(
            objects.stored_run,
            warnings,
            notes,
            shared_draws=list(list_shared_draws(objects.run, objects.algorithm)),
            uses_graph=objects.algorithm.uses_graph,
            is_as_published=all(warning.kind != VARIANT_WARNING for warning in warnings),
        )


def _check_run(plan: Plan, objects: RunObjects, facts: Facts) -> list[Issue]:
    run = objects.run
    errors = BuildErrors()
    key = [select_specs(run, *CELL), objects.algorithm.steps]
    errors.attempt(cached, "algorithm", key, lambda: check_algorithm(objects.algorithm, facts.optimizer))
    errors.extend(find_errors(plan, objects.trainer, objects.algorithm, facts))
    errors.attempt(run_trials, objects, facts)
    errors.attempt(run_seed_trials, objects, facts)
    with locate_errors(run.origins):
        errors.raise_if_any()
        about_targets = map(run.origins.locate, warn_targets("targets", plan.targets, run, facts))
        return [*collect_warnings(objects, facts), *about_targets]


def add_node_files(run: RunSpec) -> RunSpec:
    """The run with the digests of the nodes' own files in its key."""
    if "{node}" not in task_key(run):
        return run
    with suppress(ConfigError):  # the probe reports it
        load_task(run)
    return replace(run, files=run.files | get_hosting(run).files)


def add_implied_settings(run: RunSpec) -> RunSpec:
    """The run with the trainer's params that the user's objects imply: float64, and a loader's batch size."""
    if not has_user_code([run.task, run.model]):
        return run
    implied: dict[str, Any] = {}
    with suppress(ConfigError):  # the probe reports it
        task = load_task(run)
        dtypes = find_model_source(run, task, find_label_unit(task)).traits.dtypes
        if dtypes == {torch.float64} and isinstance(build_trainer(run), SupervisedTrainer):
            implied["dtype"] = "float64"
        order = get_loader_order(task)
        if order is not None and all(source.loader is not None for source in order.sources.sources):
            implied["batch_size"] = order.sources.sources[0].batch_size
    if implied.keys() <= run.trainer["params"].keys():
        return run
    return replace(run, trainer=run.trainer | {"params": implied | run.trainer["params"]})


# The `figures` of an experiment must refer to its runs and metrics.


def find_figure_errors(plan: Plan) -> list[Issue]:
    """The errors in `figures`."""
    runs = [
        Run(
            Path(),
            "",
            run.seed,
            run.labels,
            run.cell,
            spec=run.resolved(),
            tuned=run.tuned,
            swept_labels=run.swept_labels,
        )
        for run in plan.runs
    ]
    return [
        plan.runs[0].origins.locate(Issue.at(f"figures[{index}].{path}", message))
        for index, figure in enumerate(plan.figures)
        for path, message in _check_figure(plan, runs, figure)
    ]


def _check_figure(plan: Plan, runs: Sequence[Run], figure: Figure) -> Iterator[tuple[str, str]]:
    over_counter = figure.over in COUNTERS
    settings = [*LABELS[:3], *plan.swept]
    if not over_counter and figure.over not in settings:
        suggestion = did_you_mean(figure.over, [*COUNTERS, *settings])
        yield "over", f"{figure.over!r} is neither a counter ({', '.join(COUNTERS)}) nor a swept path{suggestion}"
        return
    positions = [run.swept[figure.over] for run in runs if figure.over in run.swept]  # a baseline has none
    has_numbers = bool(positions) and all(map(is_number, positions))
    if not over_counter and not has_numbers:
        for key in figure.list_line_options():
            yield key, f"needs numbers on the horizontal axis, but the values of {figure.over!r} are names; remove it"
        if figure.lines:
            return
    if error := _find_metric_error(plan, figure, over_counter):
        yield "metric", error
    if figure.panels is not None and figure.panels not in settings:
        suggestion = did_you_mean(figure.panels, settings)
        yield "panels", f"{figure.panels!r} is neither swept nor task, model or optimizer{suggestion}"
    figure_runs = _select_runs(runs, figure.where)
    if not figure_runs:
        yield "where", f"no run matches {_format_conditions(figure.where)}"
        return
    for index, line in enumerate(figure.lines):
        line_runs = _select_runs(figure_runs, line.where)
        if not line_runs:
            yield f"lines[{index}].where", f"no run matches {_format_conditions(figure.where | line.where)}"
        elif cell_count := _count_overlapping_cells(line_runs, figure):
            conditions = _format_conditions(line.where)
            message = f"{conditions} matches {cell_count} cells at the same place of the axis, instead of one"
            yield f"lines[{index}].where", f"{message}; add a condition in which they differ"


def _find_metric_error(plan: Plan, figure: Figure, over_counter: bool) -> str | None:
    """An error if the metric cannot exist. Tasks can define metrics of their own."""
    metric = figure.metric
    if is_cost(metric):
        if over_counter:
            return f"{metric!r} has one value per run; set 'over' to a swept path"
        return find_target_error(metric, plan)
    if metric.startswith(NETWORK):
        certificate = probe(plan.runs[0])[0].algorithm.network.certificate()
        known = [f"{NETWORK}{name}" for name, value in certificate.items() if value]
        known += [f"{NETWORK}exact_after"]
        return None if metric in known else f"networks have no {metric!r}{did_you_mean(metric, known)}"
    name = metric.removeprefix(RELATIVE)
    if name in KNOWN_METRICS or name in plan.metrics or get_base_metric(name) != name:
        return None
    by_split = [f"{split}_{quantity}" for split in ("train", "val", "test") for quantity in ("loss", "accuracy")]
    names = [*KNOWN_METRICS, *target_columns(plan.targets), *by_split]
    return f"no run records {metric!r}{did_you_mean(metric, names)}"


def _select_runs(runs: Sequence[Run], where: Mapping[str, Any]) -> list[Run]:
    return [run for run in runs if all(run_matches(run, key, value) for key, value in where.items())]


def _count_overlapping_cells(runs: Sequence[Run], figure: Figure) -> int:
    """The maximum number of cells of a line at one position in its panel, or 0 if it is 1."""
    positions = {}
    for run in runs:
        cell = (run.tuned or run.labels)["optimizer"], run.labels["task"], run.labels["model"], run.labels["cell"]
        panel = run.swept.get(str(figure.panels), run.labels.get(str(figure.panels)))
        positions[cell] = run.swept.get(figure.over), str(panel)
    max_count = max(Counter(positions.values()).values())
    return max_count if max_count > 1 else 0


def _format_conditions(where: Mapping[str, Any]) -> str:
    return ", ".join(f"{key}={value}" for key, value in where.items()) or "the selection"


# The ranks of a torchrun job load a task together, and compare what must be equal by digest.


class TaskLoader:
    """Builds each task of a plan on all ranks together. Without torchrun, tasks are built on demand."""

    def __init__(self, runs: Sequence[RunSpec], earlier: Sequence[RunSpec]) -> None:
        self._count = len(set(map(task_key, runs)))
        self._loaded = {task_key(run): run.hosting for run in earlier if run.hosting is not None}
        self._is_connected = True

    def load_task(self, run: RunSpec) -> RunSpec | None:
        """Builds the task, and returns the run with its `hosting`; None after another task has failed. Collective.

        Raises:
            ConfigError: on all ranks, if one cannot load its data, or if data differs that must be equal.
        """
        hosting = Hosting.of_torchrun(run.network["nodes"])
        if hosting.size == 1:
            return run
        key = task_key(run)
        if key not in self._loaded:
            if not self._is_connected:
                return None
            self._is_connected = False  # after an error, the ranks may be at different tasks
            with locate_errors(run.origins):
                self._load_together(replace(run, hosting=hosting), hosting)
            self._is_connected = True
            self._loaded[key] = hosting
        return replace(run, hosting=self._loaded[key])

    def _load_together(self, run: RunSpec, hosting: Hosting) -> None:
        try:
            with config_errors_at("task"):
                counts, by_rank = zip(*hosting.gather_ranks("digests", [self._count, _digest_data(run)]), strict=True)
        except ConfigError as error:
            with suppress(ValueError):
                hosting.report_failure(error.issues[0].message)
            raise
        finally:
            hosting.is_connected = False
        if len(set(counts)) > 1:
            raise ConfigError([f"the ranks differ in the number of runs, or in their tasks: {counts} tasks by rank"])
        _require_equal_data(hosting, by_rank)


def _require_equal_data(hosting: Hosting, by_rank: Sequence[dict[str, Any]]) -> None:
    for name, subject in _SUBJECTS.items():
        if name == "train" and hosting.rows is not None:
            continue
        if len({str(digests.get(name)) for digests in by_rank}) > 1:
            remedy = _PER_NODE_REMEDY if name in ("train", "shards") else "give all ranks the same held-out sets"
            versions = _describe_versions([digests.get(name) for digests in by_rank])
            raise config_error("task", f"the ranks differ in their {subject}: {versions}; {remedy}")


def _digest_data(run: RunSpec) -> dict[str, tuple[int, str]]:
    """The size and the digest of each set, and of the shards."""
    task = load_task(run)
    hosting = get_hosting(run)
    if not (run.files or hosting.files or has_user_code([run.task, run.partition])):
        return {}  # generated from the configuration, with last bits that may depend on the processor
    digests = digest_sets(task)
    if hosting.rows is None and has_user_code(run.partition):
        with suppress(ConfigError):  # the checks report it
            shards = split_task(run, task).shards
            digests["shards"] = sum(map(len, shards)), identify_object(shards).digest[:16]
    return digests


def _describe_versions(by_rank: Sequence[Any]) -> str:
    """E.g. "ranks 0, 2 have 32 samples (digest 1b2008), rank 1 has none"."""
    ranks_by_version: dict[str, list[str]] = {}
    for rank, version in enumerate(by_rank):
        text = "none" if version is None else f"{version[0]} samples (digest {version[1][:8]})"
        ranks_by_version.setdefault(text, []).append(str(rank))
    return ", ".join(
        f"ranks {', '.join(ranks)} have {text}" if len(ranks) > 1 else f"rank {ranks[0]} has {text}"
        for text, ranks in ranks_by_version.items()
    )
