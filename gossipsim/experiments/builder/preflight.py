"""Checks all runs of a plan before anything is written."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch

from gossipsim.experiments.builder.buffer_checks import (
    check_buffer_averaging,
    predict_buffer_averaging,
    warn_buffer_averaging,
)
from gossipsim.experiments.builder.build import CELL, collect_warnings, name_nodes
from gossipsim.experiments.builder.cache import cached, clear_caches, select_specs
from gossipsim.experiments.builder.checks import find_errors
from gossipsim.experiments.builder.clients import find_node
from gossipsim.experiments.builder.comparisons import (
    find_mixed_buffer_averaging,
    find_mixed_strategies,
    may_mix_buffer_averaging,
)
from gossipsim.experiments.builder.defaults import (
    Choice,
    apply_choices,
    check_default_strategy,
    list_taken_defaults,
    probe_with_defaults,
    refuse_unfit_defaults,
    show_chosen_strategies,
)
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.figure_checks import expand_figures, expand_within, find_figure_errors
from gossipsim.experiments.builder.inspection import find_label_unit, has_user_code, link_run_objects
from gossipsim.experiments.builder.model_source import find_model_source
from gossipsim.experiments.builder.notes import describe_monitoring, list_link_notes, list_shared_draws
from gossipsim.experiments.builder.optimum import explain_unused_optimum
from gossipsim.experiments.builder.probe import build_trainer, depends_on_length, probe, probe_seed
from gossipsim.experiments.builder.schedules import (
    check_rule_unit,
    check_scheduler_length,
    check_scheduler_unit,
    describe_rule_starts,
)
from gossipsim.experiments.builder.setting_trials import run_seed_trials, run_trials, try_reading_in_fork
from gossipsim.experiments.builder.summary import describe_data
from gossipsim.experiments.builder.target_precision import check_target_precision
from gossipsim.experiments.builder.task_loading import TaskLoader
from gossipsim.experiments.builder.tasks import get_hosting, get_loader_order, load_task, task_key
from gossipsim.experiments.builder.user_files import find_single_writer
from gossipsim.experiments.builder.view_checks import (
    check_rank_by,
    declare_target,
    request_all_evaluations,
    request_metrics,
    warn_missing_gap,
)
from gossipsim.experiments.builder.warnings import warn_seed, warn_targets
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.run_warnings import list_settings, merge_warnings
from gossipsim.spec.config import ConfigError, Issue, Plan, RunSpec
from gossipsim.spec.config.origins import BuildErrors, config_errors_at, locate_errors, sort_issues
from gossipsim.spec.config.runs import is_step_rule
from gossipsim.spec.formulas import uses_seed
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm.checks import NO_CONTRACTION, VARIANT_WARNING, check_algorithm
from gossipsim.trainers.options import get_threads
from gossipsim.utils.containers import group_by
from gossipsim.utils.trials import trial_mode
from gossipsim.world.forks import can_fork_with_threads
from gossipsim.world.memory_budget import limit_memory
from gossipsim.world.processes import single_thread_mode


class CheckedPlan(NamedTuple):
    """A plan, completed with the findings of its checks.

    Its runs have the settings that their objects imply, and the values of formulas such as "T_max": "=steps".
    Runs with a budget keep these formulas.
    """

    plan: Plan
    warnings: list[Issue]


@dataclass(frozen=True)
class _CheckedRun:
    """A run with its implied settings. The optional fields are only set for the first seed of a cell."""

    run: RunSpec
    warnings: Sequence[Issue]
    notes: Sequence[str] = ()
    shared_draws: Sequence[str] = ()
    uses_graph: bool = False
    is_as_published: bool = False
    rule_start: tuple[str, float] | None = None  # the unit and the first rate, if the schedule is a rule
    monitoring_note: str | None = None
    averages_buffers: bool | None = None  # None if it does not matter for a comparison


def preflight(plan: Plan, *, earlier: Sequence[RunSpec] = ()) -> CheckedPlan:
    """Probes and checks every run. The given plan is unchanged.

    Args:
        earlier: The runs of the previous check, if this plan adds to them. Their loaded data is then reused.

    Raises:
        ConfigError: listing the errors of all cells.
    """
    warnings: list[Issue] = []
    plan = request_all_evaluations(declare_target(plan))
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
            errors.blame_run(run.title)
            checked.append(outcome or _CheckedRun(loaded or run, ()))
        plan = _complete_plan(plan, checked, checker.fork_problem)
        if not errors:
            errors.extend(_find_mixed_defaults(checked, earlier))
        plan = show_chosen_strategies(plan, earlier)
        if plan.rank_by and not errors:
            plan = request_metrics(plan)
        if plan.figures:
            plan = expand_figures(plan)
            errors.extend(errors.attempt(find_figure_errors, plan) or ())
        if plan.rank_by and not (earlier or errors):
            errors.attempt(check_rank_by, plan)
        if plan.within:
            plan = errors.attempt(expand_within, plan) or plan
    if errors:
        raise errors.to_error(sort_issues)
    warnings += _merge_run_warnings(checked, plan.expected_warnings)
    # One line stands for all of these, so neither later stages nor stored runs repeat them.
    covered = _collect_wrong_points(checked, plan.expected_warnings)
    return CheckedPlan(replace(plan, expected_warnings=plan.expected_warnings.union(covered)), warnings)


def _find_mixed_defaults(outcomes: Sequence[_CheckedRun], earlier: Sequence[RunSpec]) -> Iterator[Issue]:
    yield from find_mixed_strategies([*earlier, *(outcome.run for outcome in outcomes)])
    averaging = [outcome.run for outcome in outcomes if outcome.averages_buffers is True]
    local = [outcome.run for outcome in outcomes if outcome.averages_buffers is False]
    yield from find_mixed_buffer_averaging(averaging, local)


def _complete_run(run: RunSpec) -> RunSpec:
    return _number_attackers(add_implied_settings(add_privacy_mode(add_node_files(run))))


def _number_attackers(run: RunSpec) -> RunSpec:
    """The run with the numbers of the Byzantine nodes that are given by name."""
    network = dict(run.network)
    byzantine = network.pop("byzantine", None)
    if byzantine is None or not any(isinstance(node, str) for node in byzantine["nodes"]):
        return run
    objects, _ = probe(replace(run, network=network))
    names = name_nodes(objects, describe_data(objects.data))
    with locate_errors(run.origins), config_errors_at("network.byzantine.nodes"):
        nodes = [find_node(node, names) if isinstance(node, str) else node for node in byzantine["nodes"]]
    return replace(run, network=run.network | {"byzantine": byzantine | {"nodes": nodes}})


def _collect_wrong_points(outcomes: Sequence[_CheckedRun], expected: set[str]) -> dict[str, Issue]:
    """The warning of each pair of optimizer and strategy that converges to the wrong point, by its message."""
    by_message: dict[str, Issue] = {}
    for outcome in outcomes:
        for warning in outcome.warnings:
            if warning.name == "wrong-fixed-point" and warning.message not in expected:
                by_message.setdefault(warning.message, warning)
    return by_message


def _merge_run_warnings(outcomes: Sequence[_CheckedRun], expected: set[str]) -> list[Issue]:
    """Each warning once, with the cells that it concerns."""
    wrong_points = _collect_wrong_points(outcomes, expected)
    issues: dict[str, Issue] = {}
    warned = []
    for outcome in outcomes:
        texts = []
        for warning in outcome.warnings:
            if warning.message in expected:
                continue
            representative = warning
            if warning.message in wrong_points:
                representative = next(iter(wrong_points.values()))
            text = str(replace(representative, origin=None))
            issues.setdefault(text, representative)
            texts.append(text)
        run = outcome.run
        warned.append((list_settings(Coordinates.of(run.labels, run.cell, run.swept_labels), run.tuned), texts))
    merged = []
    for text, remark, _ in merge_warnings(warned):
        remarks = [remark] if remark else []
        if issues[text].message in wrong_points and len(wrong_points) > 1:
            remarks.append(f"the first of {len(wrong_points)} such methods")
        merged.append(replace(issues[text], remark="; ".join(remarks)))
    return merged


def _complete_plan(plan: Plan, outcomes: Sequence[_CheckedRun], fork_problem: str | None) -> Plan:
    runs = [outcome.run for outcome in outcomes]
    if any(run.threads > 1 for run in runs) and not can_fork_with_threads():
        fork_problem = "this build of PyTorch lacks OpenMP 5, which forked processes need for several threads"
    if fork_problem is not None:
        runs = [replace(run, fork_problem=fork_problem) for run in runs]
    about_rules = describe_rule_starts([outcome.rule_start for outcome in outcomes if outcome.rule_start])
    return replace(
        plan,
        runs=runs,
        notes=plan.notes.union(about_rules, *(outcome.notes for outcome in outcomes)),
        monitoring_note=next(filter(None, (outcome.monitoring_note for outcome in outcomes)), None),
        shared_draws=plan.shared_draws.union(*(outcome.shared_draws for outcome in outcomes)),
        graph_users=plan.graph_users.union(outcome.run.communication for outcome in outcomes if outcome.uses_graph),
        expected_warnings=plan.expected_warnings.union(_list_expected_warnings(outcomes)),
    )


def _add_threads(run: RunSpec, trainer: object) -> RunSpec:
    threads = get_threads(trainer) or 1
    return run if threads == run.threads else replace(run, threads=threads)


def _list_expected_warnings(outcomes: Sequence[_CheckedRun]) -> Iterator[str]:
    """Warnings to suppress: if the published method is also in the plan, its variant is a deliberate control."""
    published = {outcome.run.strategy["class"] for outcome in outcomes if outcome.is_as_published}
    for outcome in outcomes:
        if outcome.run.strategy["class"] in published:
            yield from (warning.message for warning in outcome.warnings if warning.kind == VARIANT_WARNING)


def _warn_about_selection(plan: Plan) -> Iterator[Issue]:
    if plan.selection and not any(run.tuned for run in plan.runs):
        yield Issue.at("selection", "no optimizer has 'tune', so nothing is selected", name="unused-setting")
    # For named methods, tables state the numbers of candidates.
    tuned_runs = [run for run in plan.runs if run.tuned and "method" not in run.swept_labels]
    for problem_runs in group_by(tuned_runs, lambda run: run.swept_labels.get("problem")).values():
        candidates = {(run.method, run.labels["optimizer"]) for run in problem_runs}
        counts = Counter(method for method, _ in candidates).values()
        if min(counts) < max(counts):
            text = f"tune: methods have {min(counts)} to {max(counts)} candidates, which favors those with more"
            yield Issue((), text, name="unfair-comparison")
    if plan.study and (shared := sorted({*plan.study.seeds}.intersection(plan.selection.get("seeds", ())))):
        yield Issue.at(
            "selection.seeds",
            f"they overlap with the seeds of the experiment in {shared}, whose results favor the winners; use others",
            name="unfair-comparison",
        )


class _RunChecker:
    """Checks runs in order. After the first seed of a cell, it repeats only the checks that depend on the seed.

    Attributes:
        fork_problem: The first reason why forks cannot read the data. It applies to all runs, since they may share the
            data.
    """

    def __init__(self, plan: Plan) -> None:
        self.fork_problem: str | None = None
        self._plan = plan
        self._compares_buffers = may_mix_buffer_averaging(plan.runs)
        self._cell: list[object] = []
        self._probed: tuple[RunObjects, Facts] | None = None
        self._choices: list[Choice] = []

    def check(self, given: RunSpec) -> _CheckedRun:
        run = _complete_run(given)
        cell = [given.task, *(getattr(given, name) for name in CELL)]
        is_same_cell = all(map(operator.is_, cell, self._cell))
        if is_same_cell and self._probed and (probed := probe_seed(apply_choices(run, self._choices), *self._probed)):
            objects, facts = probed
            run = objects.run
            with locate_errors(run.origins):
                run_seed_trials(objects, facts)
                about_seed = warn_seed(run, objects.trainer, objects.algorithm, facts)
                return _CheckedRun(_add_threads(run, objects.trainer), list(map(run.origins.locate, about_seed)))
        self._probed = None  # it holds the data of the last cell
        with locate_errors(run.origins):
            check_rule_unit(run)
            objects, facts, chosen = probe_with_defaults(run)
        if self.fork_problem is None:
            self.fork_problem = cached("fork problem", select_specs(run, "model"), lambda: try_reading_in_fork(objects))
        self.fork_problem = self.fork_problem or find_single_writer(run)
        warnings = _check_run(self._plan, objects, facts)
        taken = list(list_taken_defaults(objects, facts))
        self._choices = chosen + taken
        notes = [choice.note for choice in self._choices if choice.note]
        notes += list_link_notes(objects, facts)
        if facts.task.job is not None:
            notes.append(facts.task.job)
        notes += facts.task.header_notes
        if facts.task.loaders is not None and facts.task.loaders.has_worker_init:
            notes.append("worker_init_fn is not called: each node reads its samples with its own random streams")
        if reason := explain_unused_optimum(objects, facts.optimizer.oracles):
            notes.append(f"suboptimality is not recorded, since the task's optimum does not apply: {reason}")
        rule_start = None
        if facts.schedule is not None and is_step_rule(run.optimizer["schedule"]):
            rule_start = run.optimizer["schedule"]["every"], facts.schedule.first_rate
        has_own_graph = uses_seed(run.network["topology"])
        # The user's classes may draw from the seed when they are built, and the number of rounds may depend on it.
        has_own_parts = has_user_code([run.trainer, run.strategy, run.network])
        if not has_own_parts and not has_own_graph and not depends_on_length(run, objects.algorithm):
            self._cell = cell
            self._probed = objects, facts
        return _CheckedRun(
            _add_threads(apply_choices(objects.stored_run, taken), objects.trainer),
            warnings,
            notes,
            shared_draws=list(list_shared_draws(objects.run, objects.algorithm)),
            uses_graph=objects.algorithm.uses_graph,
            is_as_published=all(warning.kind != VARIANT_WARNING for warning in warnings),
            rule_start=rule_start,
            monitoring_note=describe_monitoring(objects, facts),
            averages_buffers=predict_buffer_averaging(objects, facts) if self._compares_buffers else None,
        )


@trial_mode()
def _check_run(plan: Plan, objects: RunObjects, facts: Facts) -> list[Issue]:
    run = objects.run
    errors = BuildErrors()
    key = [select_specs(run, *CELL), objects.algorithm.steps]
    errors.attempt(cached, "algorithm", key, lambda: _check_algorithm_of_cell(objects, facts))
    errors.extend(find_errors(plan, run, objects.trainer, objects.algorithm, facts))
    errors.attempt(check_scheduler_unit, run, facts.schedule, facts.epoch_length)
    errors.attempt(check_scheduler_length, run, facts.schedule, objects.algorithm.steps)
    errors.attempt(check_buffer_averaging, objects, facts)
    errors.attempt(run_trials, objects, facts)
    errors.attempt(run_seed_trials, objects, facts)
    with locate_errors(run.origins):
        errors.raise_if_any()
        check_default_strategy(objects, facts)
        check_target_precision(plan, objects, facts)
        about_targets = map(run.origins.locate, warn_targets("targets", plan.targets, run, facts))
        about_buffers = map(run.origins.locate, warn_buffer_averaging(plan, objects, facts))
        about_gap = map(run.origins.locate, warn_missing_gap(plan.rank_by, objects, facts))
        warnings = [*collect_warnings(objects, facts), *about_targets, *about_buffers, *about_gap]
        refuse_unfit_defaults(objects, warnings)
        return warnings


def _check_algorithm_of_cell(objects: RunObjects, facts: Facts) -> None:
    """Names the cell of a rejected compressor. Its line does not, if the sweep is over its params or the model's."""
    cell = objects.run.labels["cell"]
    try:
        check_algorithm(objects.algorithm, facts.optimizer)
    except ConfigError as error:
        if cell == "default":
            raise
        remark = f"in the cell {cell}"
        issues = [replace(issue, remark=remark) if issue.kind == NO_CONTRACTION else issue for issue in error.issues]
        raise ConfigError(issues) from error.__cause__


def add_node_files(run: RunSpec) -> RunSpec:
    """The run with the digests of the nodes' own files in its key."""
    if "{node}" not in task_key(run):
        return run
    with suppress(ConfigError):  # the probe reports it
        load_task(run)
    return replace(run, files=run.files | get_hosting(run).files)


def add_privacy_mode(run: RunSpec, *, seeded: bool | None = None) -> RunSpec:
    """A private run with the entry "seeded", so that its key shows whether its noise is secret. None: as configured."""
    privacy = run.trainer["params"].get("privacy")
    if not isinstance(privacy, dict):
        return run
    if seeded is None:
        seeded = privacy.get("seeded", False)
    with suppress(ConfigError):  # the probe reports it
        if isinstance(build_trainer(run), SupervisedTrainer):  # the user's trainer may mean something else
            params = run.trainer["params"] | {"privacy": privacy | {"seeded": seeded}}
            return replace(run, trainer=run.trainer | {"params": params})
    return run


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
