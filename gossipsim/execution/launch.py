"""Runs an experiment: plans it, executes the runs that have no result yet, then writes its tables and its report.

:func:`run` is the function for users, :func:`launch` the one behind every command. Heavy modules are imported inside
functions: a misspelled file name is reported without importing torch.
"""

from __future__ import annotations

import gc
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, overload
from warnings import warn

from rich.console import Console

from gossipsim.caller import preserve_process, warn_caller
from gossipsim.execution.options import Options, parse_allow
from gossipsim.execution.python_calls import (
    check_execution_options,
    choose_trackers,
    convert_containers,
    hide_own_frames,
    render_errors,
    render_in_python,
)
from gossipsim.execution.terminal import (
    describe_restart,
    format_torchrun_command,
    is_main_process,
    is_under_torchrun,
    make_console,
    print_plain,
)
from gossipsim.given import is_instance
from gossipsim.introspection.loaded_code import describe_edited_modules
from gossipsim.spec import explain_shadowing, format_error_line
from gossipsim.utils.waiting import explain_wait

if TYPE_CHECKING:
    from gossipsim.config import Issue, Plan, RunSpec
    from gossipsim.execution.executor import Executor
    from gossipsim.execution.experiment import Experiment
    from gossipsim.execution.run_entry import RunEntry
    from gossipsim.execution.torchrun import TorchrunExecutor
    from gossipsim.execution.work_ahead import WorkAhead
    from gossipsim.results import Results

_FEW_RANKS = 4
"""Up to this many ranks of a single run import sympy themselves, if their engine needs it."""

Planned = tuple["Plan", list["Issue"]]
"""The result of :func:`make_plan`: the plan, and warnings."""


@hide_own_frames
def run(
    config: str | Path | Mapping[str, Any],
    *,
    processes: int | Literal["auto", "nodes"] = 1,
    jobs: int | Literal["auto"] = 1,
    on_error: Literal["record", "raise"] = "record",
    overrides: Mapping[str, Any] | None = None,
    workflow: str | Path | None = None,
    report: bool = False,
    allow: Sequence[str] = (),
    new: bool = False,
    track: str | Sequence[str] | None = None,
) -> Results:
    """Runs an experiment, shows its progress, and returns its results.

    Args:
        config: Experiment file, name of a built-in experiment, or the content of a file as a dict or a
            `DictConfig` of Hydra. A dict can hold Python objects in place of class paths.
        overrides: Settings that replace those of the configuration, as {dotted path: value}.
        allow: Prefixes of allowed class paths such as "torch.optim"; those of gossipsim are always allowed. Empty: all
            class paths are allowed.

    Execution:
        processes: Processes per run: a number, "nodes" (one per node) or "auto" (min(nodes, cores)). 1 runs in this
            process, where `breakpoint()` works.
        jobs: Runs that are executed at the same time: a number, or "auto". See :func:`gossipsim.train`.
        on_error: "record" continues after a failed run, and warns. "raise" ends the call with its exception.
        new: Whether to train again even if identical runs have stored results.

    Output:
        workflow: Output directory, overriding the config's `workflow`.
        report: Whether to make plots and report.html, too. `gossipsim report DIR` makes them later.
        track: Trackers that get the records of the runs that are trained: "tensorboard", "wandb", "trackio", or a list.

    Returns:
        All runs of the experiment, including failed and diverged ones; see their status.

    Raises:
        ConfigError: The configuration is invalid. All errors are listed, and nothing has been written.
        CannotWrite: The tables cannot be written, e.g. on a full disk. The files of the runs remain.

    Warns:
        ExperimentWarning: for each warning that `gossipsim run` would print, and for failed runs.

    Example:
        A built-in experiment with fewer epochs, two runs at a time::

            results = gs.run("quickstart", overrides={"trainer.params.epochs": 2}, jobs=2)
    """
    check_execution_options(processes, jobs, on_error)
    config, overrides, allow, track = convert_containers((config, overrides, allow, track))
    share_weights(config)
    changes = dict(overrides or {}) | ({"workflow": str(workflow)} if workflow is not None else {})
    options = Options(
        config,
        processes,
        changes,
        new=new,
        reuse=not new,
        jobs=jobs,
        report=report,
        track=choose_trackers(track),
        allow=parse_allow(allow, "allow="),
        raises=on_error == "raise",
        render=render_in_python,
    )
    with render_errors(render_in_python, on_error):
        results = launch(options, make_console(quiet=not is_main_process()))
    if report and results.report is None:
        warn(f"the report could not be made; `gossipsim report {results.directory}` shows the reason", stacklevel=3)
    return results


def share_weights(argument: Any) -> None:
    """Under torchrun, gives the modules and optimizers among Python objects the weights that they have on rank 0."""
    if not is_under_torchrun():
        return
    from gossipsim.world import copy_from_first_rank

    if isinstance(argument, Mapping | list | tuple):
        for element in argument.values() if isinstance(argument, Mapping) else argument:
            share_weights(element)
    elif is_instance(argument, "torch.nn", "Module"):
        copy_from_first_rank([*argument.parameters(), *argument.buffers()])
    elif is_instance(argument, "torch.optim", "Optimizer"):
        copy_from_first_rank([p for group in argument.param_groups for p in group["params"]])


@contextmanager
def _reduce_garbage_collection() -> Iterator[None]:
    """Makes garbage collections rare while torch or matplotlib is imported: each full one visits all their objects."""
    before = gc.get_threshold()
    gc.set_threshold(before[0] and max(before[0], 50_000), *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)


@_reduce_garbage_collection()
@explain_wait("loading PyTorch and the data, and checking the experiment")
def make_plan(options: Options) -> Planned:
    """Reads and checks the configuration without writing anything. Returns the plan and warnings.

    Raises:
        ConfigError: listing every error found.
    """
    from gossipsim.config import ConfigError, Issue, plan

    refuse_own_loop(options.config)
    planned = plan(options.config, overrides=options.overrides, seeds=options.seeds, allow=options.allow)
    from gossipsim.builder.inputs import watch_inputs
    from gossipsim.builder.preflight import preflight
    from gossipsim.execution.local import find_fork_problem
    from gossipsim.utils.torch_private import defer_compiler
    from gossipsim.world.gpus import forget_successful_fork

    if is_under_torchrun() and (problems := _check_process_count(planned, options)):
        raise ConfigError(problems)  # before the ranks connect to load their data
    watch_inputs(planned.runs)
    try:
        with defer_compiler():
            planned, warnings = preflight(planned)
    except ConfigError as error:
        raise ConfigError(error.issues + _check_process_count(planned, options)) from error.__cause__
    forget_successful_fork()  # the checks have run the user's code
    if problems := _check_process_count(planned, options):
        raise ConfigError(problems)
    if is_under_torchrun() and options.jobs != 1:
        warnings.append(Issue((), "jobs has no effect under torchrun, where all ranks take part in each run"))
    elif not is_under_torchrun() and (options.processes, options.jobs) != (1, 1):
        reasons = dict.fromkeys(filter(None, map(find_fork_problem, planned.runs)))
        warnings += [Issue((), f"processes and jobs have no effect: {reason}") for reason in reasons]
    return planned, warnings + [Issue((), message) for message in describe_edited_modules()]


def refuse_own_loop(config: str | Path | Mapping[str, Any]) -> None:
    """Raises ConfigError for the configuration, experiment or workflow of records that `gs.Decentralized` wrote."""
    from gossipsim.config import ConfigError
    from gossipsim.results import read_json, resolve_experiment
    from gossipsim.results.cells import OWN_LOOP_TRAINER

    document: object = config
    if isinstance(config, str | Path):
        with suppress(OSError, ValueError):  # planning reports these
            document = read_json(resolve_experiment(config) / "config.json" if Path(config).is_dir() else Path(config))
    trainer = document.get("trainer") if isinstance(document, Mapping) else None
    if isinstance(trainer, Mapping) and trainer.get("class") == OWN_LOOP_TRAINER:
        raise ConfigError(["these runs come from your own training loop (gs.Decentralized): run your script again"])


def _check_process_count(plan: Plan, options: Options) -> list[Issue]:
    """Errors about the number of ranks: more than nodes, more than GPUs, or more than can be started."""
    from gossipsim.config import Issue
    from gossipsim.execution.local import LocalExecutor, find_fork_problem
    from gossipsim.world import can_fork

    largest = max(run.network["nodes"] for run in plan.runs)
    nodes = f"{largest} node{'s' * (largest > 1)}"
    if is_under_torchrun():
        size = int(os.environ["WORLD_SIZE"])
        remedy = f"set network.nodes to {size} or more, or lower --nproc_per_node"
        return [Issue((), f"torchrun started {size} processes for {nodes}; {remedy}")] if size > largest else []
    if isinstance(options.processes, int) and not 1 <= options.processes <= largest:
        remedy = f"use at most {largest}, or raise network.nodes" if options.processes > largest else "use at least 1"
        return [Issue((), f"--processes {options.processes} does not fit {nodes}; {remedy}")]
    executor = LocalExecutor(options.processes, options.jobs)
    problems = executor.device_problems(plan.runs)
    requested = executor.count_requested([run for run in plan.runs if not find_fork_problem(run)])
    if not problems and requested > 1 and not can_fork():
        problems.append(Issue((), _explain_missing_forks(options, min(requested, largest))))
    return problems


def _explain_missing_forks(options: Options, processes: int) -> str:
    from gossipsim.world.gpus import system_allows_forks, uses_cuda

    remedy = "use --processes 1 and --jobs 1, or a new process that imports gossipsim first"
    if not system_allows_forks():
        cause = "macOS can abort forked processes"
        remedy = "use --processes 1 and --jobs 1"
    elif uses_cuda():
        cause = "CUDA is already initialized in this process"
    else:
        cause = "a trial fork has failed, as it does after training with compiled code, or after a use of CUDA"
    command = format_torchrun_command(options.config, processes)
    return f"cannot start workers, because {cause}; {remedy}, or add your other arguments to: {command}"


def _merge_projection_warnings(warnings: list[str]) -> list[str]:
    """Gives all warnings about a projected start the same text. Each seed has its own distance, so they differ."""
    pattern = re.compile(r"(?<=was projected: its parameters moved by )\S+")
    distances = {match[0] for match in map(pattern.search, warnings) if match}
    if len(distances) < 2:
        return warnings
    return [pattern.sub(f"up to {max(distances, key=float)}", text) for text in warnings]


class _WarningReporter:
    """Reports each warning of an experiment once: on the console, and as a Python warning if `to_python`."""

    def __init__(self, console: Console, render: Callable[[Issue], Issue], *, to_python: bool) -> None:
        self._console = console
        self._render = render
        self._to_python = to_python
        self._seen: set[tuple[object, str]] = set()  # by setting and text, wherever the setting was written
        self._pending: list[str] = []
        self._outputs: set[Path] = set()

    def watch_report(self, experiment: Path) -> None:
        """Notes the report and plots of an experiment, to warn if they are removed and not made again."""
        self._outputs.update(path for path in (experiment / "report.html", experiment / "plots") if path.exists())

    def add(self, warnings: Sequence[Issue | str]) -> None:
        """Prints new warnings."""
        from gossipsim.config import Issue
        from gossipsim.execution.display import print_warnings

        issues = [Issue((), warning) if isinstance(warning, str) else warning for warning in warnings]
        unseen = [issue for issue in issues if (issue.path, issue.message) not in self._seen]
        self._seen.update((issue.path, issue.message) for issue in unseen)
        lines = list(dict.fromkeys(str(self._render(issue)) for issue in unseen))
        self._pending += lines
        print_warnings(self._console, lines)

    def add_from_results(self, results: Results, plan: Plan) -> None:
        """Prints the new warnings of runs, targets and selections."""
        from gossipsim.execution.convergence import warn_not_converged
        from gossipsim.execution.display import warn_undefined_metrics
        from gossipsim.results.selection import format_edge_warnings, warn_about_missing_winners
        from gossipsim.results.within_round import advise_on_targets

        # Stored runs repeat the warnings of their plan, after the file and line of that time.
        known = (*(message for _, message in self._seen), *plan.expected_warnings)
        stored = [text for run in results.runs for text in run.summary.get("warnings", ())]
        self.add([text for text in _merge_projection_warnings(stored) if not text.endswith(known)])
        self.add(
            warn_undefined_metrics(results) + format_edge_warnings(results.selections) + warn_not_converged(results)
        )
        self.add(warn_about_missing_winners(results.selections))
        self.add(advise_on_targets(results.cells, results.targets))
        if not all(path.exists() for path in self._outputs):
            remedy = f"`gossipsim report {results.directory}` makes them again"
            self.add([f"runs or names have changed, so outdated tables, plots and reports were removed; {remedy}"])
        if self._to_python and results.failed:
            reason = (results.failed[0].error or {}).get("message", "see run.json")
            count = f"{len(results.failed)} of {len(results.runs)}"
            self.add([f'{count} runs failed ({reason}); on_error="raise" raises the exception'])

    def issue(self) -> None:
        """Issues the Python warnings. Filters can turn them into errors, so no other rank may be waiting."""
        messages, self._pending = self._pending, []
        if self._to_python:
            warn_caller(messages, show=self._console.quiet and is_main_process())


@overload
def launch(
    options: Options,
    console: Console | None = None,
    planned: Planned | None = None,
    *,
    everywhere: Literal[True] = True,
) -> Results: ...
@overload
def launch(
    options: Options, console: Console | None = None, planned: Planned | None = None, *, everywhere: Literal[False]
) -> Results | None: ...
def launch(
    options: Options, console: Console | None = None, planned: Planned | None = None, *, everywhere: bool = True
) -> Results | None:
    """Runs an experiment on processes of this machine or, under torchrun, on the ranks of the job.

    Args:
        console: Where progress and warnings are printed. None: nowhere.
        planned: Return value of :func:`make_plan`, if the caller has it already. Without it, warnings are also issued
            as Python warnings, unless the process is that of a command.
        everywhere: Whether every rank of a torchrun job returns the results. False: only rank 0, others return None.

    Raises:
        ConfigError: The configuration is invalid. All errors are listed, and nothing has been written.
        CannotWrite: if the tables cannot be written.
        KeyboardInterrupt: after Ctrl-C, once the runs in progress have been saved.
        Exception: that of the first failed run, if `options.raises`. Under torchrun, a failure ends the job instead.
    """
    console = console or Console(quiet=True)
    warnings = _WarningReporter(console, options.render, to_python=planned is None and not options.owns_process)
    with preserve_process():
        plan, messages = planned or make_plan(options)
        if plan.runs[0].faults:  # they are not part of the key, and only occur in training
            options = replace(options, reuse=False)
        warnings.add(messages)
        warnings.issue()
        from gossipsim.execution.newest import warn_about_conflicts
        from gossipsim.execution.replay import warn_about_unchecked_runs
        from gossipsim.execution.reuse import check_in_one_fork, warn_about_stored_metrics
        from gossipsim.utils.torch_private import defer_compiler

        with defer_compiler():
            if options.reuse and not is_under_torchrun():
                check_in_one_fork(plan)
            while plan.has_next_stage:
                from gossipsim.execution.study import plan_next_stage
                from gossipsim.execution.work_ahead import WorkAhead

                ahead = WorkAhead(plan, partial(_prepare_runs, options=options, warnings=warnings), warnings.add)
                so_far = _launch_stage(replace(options, report=False), plan, warnings, console, ahead, everywhere=True)
                assert so_far is not None
                options = replace(options, exp_id=int(so_far.directory.name.rpartition("_")[2]))
                plan, messages = plan_next_stage(ahead.plan, so_far)
                warnings.add(messages)
            results = _launch_stage(options, plan, warnings, console, None, everywhere=everywhere)
        if results is not None:
            warnings.add(warn_about_stored_metrics(plan, results))
            if is_main_process():
                warnings.add(warn_about_conflicts(plan, results))
                if options.reuse or options.exp_id is not None:
                    warnings.add(warn_about_unchecked_runs(plan))
            warnings.add_from_results(results, plan)
        warnings.issue()
        return results


def _launch_stage(
    options: Options,
    plan: Plan,
    warnings: _WarningReporter,
    console: Console,
    ahead: WorkAhead | None,
    *,
    everywhere: bool,
) -> Results | None:
    if is_under_torchrun():
        return _launch_with_torchrun(options, plan, warnings, console, everywhere=everywhere)
    return _launch_locally(options, plan, warnings, console, ahead)


def _launch_locally(
    options: Options, plan: Plan, warnings: _WarningReporter, console: Console, ahead: WorkAhead | None
) -> Results:
    """Runs an experiment in this process or its forks, unless its results can be reused."""
    if options.reuse and (finished := _load_finished(plan, options, warnings, console)) is not None:
        return finished
    from gossipsim.execution.layout import choose_layout
    from gossipsim.execution.local import LocalExecutor

    with _open_experiment(plan, options, warnings) as (experiment, pending):
        jobs, layout, cores = choose_layout([entry.run for entry in pending], options)
        executor = LocalExecutor(options.processes, jobs, raises=options.raises, cores=cores)
        is_forked = not all(map(executor.runs_in_process, plan.runs))
        if is_forked and (len(plan.runs) > 1 or executor.count(plan.runs[0]) > _FEW_RANKS):
            # Some engines import it. Once here is faster than in every rank.
            import_module("torch.fx.experimental.symbolic_shapes")
        if not options.skip_existing:  # preparing further runs would remove the checkpoints of those in progress
            ahead = None
        return _execute_pending(experiment, pending, warnings, executor, options, console, layout=layout, ahead=ahead)


def _load_finished(plan: Plan, options: Options, warnings: _WarningReporter, console: Console) -> Results | None:
    """Results of the newest experiment that has all runs of a plan; prints which one."""
    from gossipsim.compat.revisions import REVISION
    from gossipsim.execution.experiment import Experiment
    from gossipsim.results import CannotWrite, load
    from gossipsim.results.files import INPUTS, mark_as_last_used

    directory = Experiment.find_finished(plan) if Experiment.choose_directory(plan) is None else None
    if directory is None:
        return None
    if not plan.has_next_stage:
        _print_reuse({directory: len(plan.runs)}, len(plan.runs), plan, options)
    try:
        mark_as_last_used(directory)
    except CannotWrite as error:
        warnings.add([f"gs.load of {directory.parent} may not return {directory.name}: {error}"])
    results = load(directory)
    lacks_records = any(run.key in plan.fingerprints and not (run.directory / INPUTS).exists() for run in results.runs)
    if lacks_records or any(run.revision < REVISION for run in results.runs):  # these may also lack a manifest
        warnings.add(Experiment(plan, directory).warnings())
    has_winners = all((directory / "tables" / name).exists() for name in ("winners.md", "winners.tex"))
    if not options.report and (has_winners or not results.selections):
        return results
    return replace(results, report=_make_report(results, console, full=options.report, plots=options.plots))


def _print_reuse(counts: Mapping[Path, int], total: int, plan: Plan, options: Options) -> None:
    """Says how many runs are not trained, even in a call that prints no progress."""
    sources = ", ".join(map(str, counts))
    untracked = ", which are not tracked" if options.track else ""
    text = f"reusing {sum(counts.values())} of {total} runs: results of {sources}{untracked}"
    if any(run.trainer["params"].get("callbacks") for run in plan.runs):
        text += "; their callbacks were not called"
    print_plain(make_console(), f"{text}; new=True trains again")


def _launch_with_torchrun(
    options: Options, plan: Plan, warnings: _WarningReporter, console: Console, *, everywhere: bool
) -> Results | None:
    """Joins the other ranks of a torchrun job for all runs."""
    from gossipsim.builder.inputs import check_other_ranks
    from gossipsim.config import ConfigError
    from gossipsim.execution.experiment import Experiment
    from gossipsim.execution.torchrun import TorchrunExecutor, require_same_runs, share_results
    from gossipsim.world import join_torchrun

    # Before a GPU is taken, and on all ranks, which would otherwise time out waiting for one.
    Experiment.run_trials(plan, exp_id=options.exp_id)

    with ExitStack() as stack:
        try:
            job = stack.enter_context(join_torchrun(plan.runs[0].trainer["params"].get("device", "cpu")))
        except ValueError as error:
            raise ConfigError([str(error)]) from error
        executor, results = TorchrunExecutor(job), None
        require_same_runs(executor.world, plan.runs)
        check_other_ranks(executor.world, lambda: Path(plan.workflow).glob("exp_*/runs/*/*/*/*/seed_*"))
        if executor.rank == 0:
            results = _launch_rank_0(options, plan, warnings, executor, console, first=job.attempt == 1)
        else:
            _follow_rank_0(plan, executor)
        return share_results(executor.world, results) if everywhere else results


def _launch_rank_0(
    options: Options,
    plan: Plan,
    warnings: _WarningReporter,
    executor: TorchrunExecutor,
    console: Console,
    *,
    first: bool,
) -> Results:
    """Tells the other ranks which runs to execute, executes them and writes all files of the experiment.

    Args:
        first: False if torchrun has restarted the job after the death of a rank; the experiment is then continued.
    """
    with ExitStack() as stack:
        try:
            finished = _load_finished(plan, options, warnings, console) if options.reuse else None
            if finished is None:
                continued = options if first else replace(options, new=False, skip_existing=True)
                experiment, pending = stack.enter_context(_open_experiment(plan, continued, warnings))
        except BaseException:
            executor.agree(None)
            raise
        if finished is not None:
            executor.agree([])
            return finished
        indices = {id(entry): index for index, entry in enumerate(experiment.entries)}
        executor.agree([[indices[id(entry)], entry.run.key, str(entry.directory.resolve())] for entry in pending])
        return _execute_pending(experiment, pending, warnings, executor, options, console)


def _follow_rank_0(plan: Plan, executor: TorchrunExecutor) -> None:
    """Executes the runs that rank 0 names."""
    from gossipsim.config import ConfigError
    from gossipsim.execution.display import FailurePrinter
    from gossipsim.execution.run_entry import RunEntry

    answer = executor.agree(None)
    if answer is None:
        raise ConfigError([])
    pending = [RunEntry(_select_by_key(plan.runs[i], key), Path(directory)) for i, key, directory in answer]
    executor.execute(pending, FailurePrinter(Console(stderr=True)))


def _select_by_key(run: RunSpec, key: str) -> RunSpec:
    """The form of a run with the key that rank 0 has sent, which may be that of a stored experiment.

    Raises:
        ConfigError: if this rank has no such form.
    """
    from gossipsim.compat.keys import find_digest_form
    from gossipsim.config import ConfigError

    for candidate in (run, *run.earlier, find_digest_form(run) or run):
        if candidate.key == key:
            return candidate
    raise ConfigError(["the ranks do not agree on what to run: their configurations, files, code or objects differ"])


@contextmanager
def _open_experiment(
    plan: Plan, options: Options, warnings: _WarningReporter
) -> Iterator[tuple[Experiment, list[RunEntry]]]:
    """Locks the experiment that the options choose. Yields it with the runs to execute."""
    from gossipsim.execution.experiment import Experiment

    experiment = Experiment.open(plan, exp_id=options.exp_id, new=options.new)
    with experiment.hold_lock():
        warnings.watch_report(experiment.directory)
        yield experiment, _prepare_runs(experiment, options, warnings)


def _prepare_runs(experiment: Experiment, options: Options, warnings: _WarningReporter) -> list[RunEntry]:
    """Describes a locked experiment in its files, and takes the results that it can. Returns the runs to execute."""
    warnings.add(experiment.set_aside_stale_results(replaced=options.reuse))
    experiment.write_description()
    pending = experiment.select_unattempted(experiment.pending() if options.skip_existing else experiment.restart())
    if options.reuse:
        pending = experiment.add_shorter_runs(experiment.take_results(pending))
        if experiment.taken:
            _print_reuse(experiment.taken, experiment.taken.total() + len(pending), experiment.plan, options)
    return pending


def _execute_pending(
    experiment: Experiment,
    pending: list[RunEntry],
    warnings: _WarningReporter,
    executor: Executor,
    options: Options,
    console: Console,
    *,
    layout: str | None = None,
    ahead: WorkAhead | None = None,
) -> Results:
    """Executes the pending runs, then writes tables and report; after Ctrl-C only tables.

    Args:
        layout: The line about the layout that was chosen.
        ahead: Finds further runs of a study for idle cores.
    """
    from gossipsim.builder.probe import list_jobs
    from gossipsim.execution.code_folder import store_code
    from gossipsim.execution.display import Display, print_warnings
    from gossipsim.execution.executor import FailedTrialReporter, ObserverGroup, RunCollector, TotalStepsWriter
    from gossipsim.execution.experiment import Experiment
    from gossipsim.execution.header import print_header
    from gossipsim.execution.replay import remove_incomplete_states
    from gossipsim.execution.trackers import Tracking

    warnings.add(experiment.warnings(failed_trials=False))
    if pending or not experiment.plan.has_next_stage:
        print_header(console, experiment, pending, executor.count, new=options.new or options.reuse)
    if console.quiet and options.reuse and (changes := experiment.describe_changes(pending)):
        print_plain(make_console(), changes)  # like the line about reuse
    for line in filter(None, [*experiment.not_continued, *list_jobs(experiment.plan.runs), layout]):
        print_plain(console, line)
    executed = RunCollector()
    finished = False
    try:
        with (
            Display(console, experiment.entries, pending) as display,
            Tracking(options.track, experiment, lambda text: print_warnings(console, [text])) as tracking,
        ):
            find_more = None if ahead is None else partial(ahead.find_runs, experiment, display)
            observer = ObserverGroup(display, executed, FailedTrialReporter(warnings.add), TotalStepsWriter(), tracking)
            executor.execute(pending, observer, find_more)
        remove_incomplete_states(executed.directories)
        if pending:
            store_code(experiment.plan, experiment.directory)  # with the modules that the runs have imported
        finished = True
    except KeyboardInterrupt:
        if ahead is not None:
            experiment = Experiment(ahead.plan, experiment.directory)
        remaining = len(experiment.pending())
        progress = f"{len(experiment.entries) - remaining} of {len(experiment.entries)} runs have a result"
        restart = describe_restart(new=options.new, resumes=options.owns_process)
        raise KeyboardInterrupt(f"{progress}; {restart}") from None
    finally:
        results = experiment.finish(executed.failures)
        page = _make_report(results, console, full=options.report and finished, plots=options.plots)
    return replace(results, report=page)


@_reduce_garbage_collection()
def _make_report(results: Results, console: Console, *, full: bool, plots: bool) -> Path | None:
    """Writes README.md, the tables of a tuned study and, if `full`, report.html, whose path is returned.

    An error is printed and not raised: the results are complete, and `gossipsim report` can be run again.
    """
    try:
        from gossipsim.report import build, write_readme

        write_readme(results)
        if full:
            return build(results, figures=plots)
        if results.selections:
            from gossipsim.report.typesetting import write_paper_tables

            write_paper_tables(results)
        return None
    except Exception as error:
        reason = f"{type(error).__name__}: {format_error_line(error)}{explain_shadowing(error)}"
        warning = f"warning: the report failed ({reason}); try again with `gossipsim report {results.directory}`"
        print_plain(console, warning, "yellow")
        return None
