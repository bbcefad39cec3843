"""The steps of a launch that follow its checks: decide, execute and report. A study takes them once per stage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console

from gossipsim.experiments.builder.inputs import has_complete_key
from gossipsim.experiments.builder.tasks import task_key
from gossipsim.experiments.execution.choice import choose_experiment, follow_restart, list_experiments
from gossipsim.experiments.execution.code_folder import store_code
from gossipsim.experiments.execution.compiling import compile_on_second_core
from gossipsim.experiments.execution.core_messages import IdleCores
from gossipsim.experiments.execution.decisions import (
    Decision,
    describe_stored_work,
    describe_used_work,
    list_pending,
    prepare_runs,
    put_errors_last,
    put_failures_first,
)
from gossipsim.experiments.execution.display import Display, print_warnings
from gossipsim.experiments.execution.executor import (
    Executor,
    MonitoringNotes,
    ObserverGroup,
    RunCollector,
    RunWarnings,
    TotalStepsWriter,
)
from gossipsim.experiments.execution.experiment import Experiment, create_experiment
from gossipsim.experiments.execution.header import Header
from gossipsim.experiments.execution.jobs import Job
from gossipsim.experiments.execution.layout import choose_layout
from gossipsim.experiments.execution.local import LocalExecutor
from gossipsim.experiments.execution.long_runs import LongRunExecutor
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.execution.parallel_calls import may_add_processes, may_use_all_cores
from gossipsim.experiments.execution.post_mortem import PostMortem
from gossipsim.experiments.execution.progress.snapshot import read_criteria
from gossipsim.experiments.execution.rank_by import require_rank_by
from gossipsim.experiments.execution.rank_disks import (
    Disk,
    describe_first_machine,
    gather_disks,
    warn_about_other_disks,
)
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.shared_results import share_results
from gossipsim.experiments.execution.stored_metrics import warn_about_stored_metrics
from gossipsim.experiments.execution.stored_work import StoredWork
from gossipsim.experiments.execution.study import WorkAhead, plan_next_stage
from gossipsim.experiments.execution.summary import print_results_table
from gossipsim.experiments.execution.terminal import describe_restart, print_plain
from gossipsim.experiments.execution.torchrun import TorchrunExecutor, announce_runs, follow_rank_0, join_ranks
from gossipsim.experiments.execution.trackers import Tracking
from gossipsim.experiments.execution.warnings import WarningReporter
from gossipsim.results import CannotWrite, Results, load
from gossipsim.results.files import find_experiments, mark_as_last_used, read_experiment_number
from gossipsim.results.lock import HeldLocks
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import Plan
from gossipsim.spec.locate import explain_shadowing
from gossipsim.utils.freed_memory import reduce_garbage_collection
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.text import format_command, format_error_line
from gossipsim.utils.torch_private import defer_compiler
from gossipsim.world.failure import Failure

_FEW_RANKS = 4
"""Up to this many ranks per run import sympy themselves, if their engine needs it and they are forked once."""


class Beginning(NamedTuple):
    """The experiment whose runs this process executes and reports, with the decisions on them.

    There is none on ranks other than 0, and none if the experiment is `finished` already.
    """

    experiment: Experiment | None = None
    decisions: Sequence[Decision] = ()
    finished: Results | None = None


@dataclass(frozen=True)
class Execution:
    """The outcome of executing the pending runs.

    Attributes:
        plan: The stage's plan, plus any later runs of a study that were started early on idle cores.
        failures: Failed runs by directory, including runs whose run.json could not be written.
    """

    plan: Plan
    failures: Mapping[Path, Failure]


@dataclass(frozen=True)
class Stage:
    """The three steps and their shared state.

    Attributes:
        ranks: The torchrun executor. None: the runs are executed by this process or its forks.
        disks: The disk of each rank of a torchrun job.
        locks: Locks held between stages. None: each stage releases the experiment's lock, as cluster jobs require.
        post_mortem: The debugger of a command with `--debug`.
        trained: The keys of the runs that the stages have started so far.
        module_texts: The user's modules as they were when the call began, by their path in code/.
    """

    options: Options
    console: Console
    warnings: WarningReporter
    job: Job
    ranks: TorchrunExecutor | None = None
    disks: Sequence[Disk] = ()
    header: Header = field(default_factory=Header)
    locks: HeldLocks | None = None
    post_mortem: PostMortem | None = None
    trained: set[str] = field(default_factory=set)
    module_texts: dict[Path, bytes] = field(default_factory=dict)

    def with_options(self, **changes: Any) -> Stage:
        return replace(self, options=replace(self.options, **changes))

    @contextmanager
    def join_ranks(self, plan: Plan) -> Iterator[Stage]:
        """The stage of this plan, connected to the other ranks under torchrun. Only the last stage reports."""
        stage = self.with_options(report=False, prints_table=False) if plan.has_next_stage else self
        if not is_under_torchrun():
            yield stage
            return
        with join_ranks(plan) as ranks:
            yield replace(stage, ranks=ranks, disks=gather_disks(ranks.world, plan, self.options.exp_id))

    @contextmanager
    def begin(self, plan: Plan) -> Iterator[Beginning]:
        """Opens the experiment, and decides on its runs. Ranks other than 0 only execute what rank 0 names."""
        if self.ranks is not None and self.ranks.rank != 0:
            follow_rank_0(plan, self.ranks)
            yield Beginning()
            return
        with ExitStack() as lock:
            experiment = None
            with announce_runs(plan, self.ranks) as decisions:
                finished = self.load_finished(plan)
                if finished is None:
                    experiment = lock.enter_context(self.open_experiment(plan))
                    decisions.extend(self.decide(experiment))
            yield Beginning(experiment, decisions, finished)

    def load_finished(self, plan: Plan) -> Results | None:
        """The results of a finished experiment that a Python call resumes, or None. Takes no lock."""
        if not self.options.resume or self.options.owns_process:
            return None
        directory = choose_experiment(plan, self.options)
        if directory is None:
            return None
        experiment = Experiment(plan, directory)
        if not experiment.is_finished() or experiment.has_other_views():
            return None
        if experiment.has_stale_work(StoredWork(plan, list_experiments(plan))):  # in a later stage of a study
            return None
        if not plan.has_next_stage:
            works = list(experiment.work.values())
            self.header.print_once(self.console, describe_used_work(works, len(works), self.options))
        try:
            mark_as_last_used(directory)
            self.job.claim(directory)
        except CannotWrite as error:
            text = f"gs.load of {directory.parent} may not return {directory.name}: {error}"
            self.warnings.add([WarningText("incomplete-output", text)])

        results = load(directory)
        has_winners = all((directory / "tables" / name).exists() for name in ("winners.md", "winners.tex"))
        if self.options.report or (results.selections and not has_winners):
            page = _make_report(results, self.console, self.options)
            return replace(results, report=page)
        return results

    def open_experiment(self, plan: Plan) -> AbstractContextManager[Experiment]:
        """Opens the experiment that the start continues, or a new one."""
        options = self.options
        workflow = Path(plan.workflow)
        if not options.new:
            self.warnings.add(warn_about_other_disks(self.disks, workflow, options.exp_id))
        directory = choose_experiment(plan, options)
        if directory is None:
            if options.exp_id is not None:
                existing = ", ".join(path.name for path in find_experiments(workflow)) or "none"
                print_plain(self.console, f"creating exp_{options.exp_id:04d} (existing experiments: {existing})")
            directory = create_experiment(workflow, options.exp_id, new=options.new)
        return Experiment.open(plan, directory, self.job, restarts=not options.skip_existing, locks=self.locks)

    def decide(self, experiment: Experiment) -> list[Decision]:
        """Decides what to do with each run, copies stored work, and says what is used and what is not."""
        options = self.options
        self.warnings.watch_report(experiment.directory)
        decisions, warnings = prepare_runs(experiment, self.module_texts, resume=options.resume)
        for line in describe_stored_work(experiment, decisions, options):
            self.header.print_once(self.console, line)
        self.warnings.add(warnings)
        with self._track(experiment, decisions) as tracking:
            tracking.forward_copies()
        if options.debug:
            return put_failures_first(decisions)
        if self.ranks is not None:
            return put_errors_last(decisions)
        return decisions

    def execute(self, plan: Plan, experiment: Experiment, decisions: Sequence[Decision]) -> Execution:
        """Executes the pending runs. After an error or an interrupt, it still writes the tables of finished runs."""
        pending = list_pending(decisions)
        self.trained.update(entry.run.key for entry in pending)
        executor, layout = self._choose_executor(experiment.plan, pending)
        self._print_start(experiment, pending, executor, layout)
        ahead = WorkAhead(plan, self.decide, self.warnings.add)
        executed = RunCollector()
        try:
            with (
                Display(self.console, experiment.entries, pending, *read_criteria(experiment.directory)) as display,
                self._track(experiment, decisions) as tracking,
            ):
                find_more = None
                if experiment.plan.has_next_stage and self.options.skip_existing:
                    find_more = partial(ahead.find_runs, experiment, display)
                run_warnings = RunWarnings(self.warnings.add)
                notes = MonitoringNotes(partial(self.header.print_monitoring_note, self.console))
                observer = ObserverGroup(display, executed, run_warnings, notes, TotalStepsWriter(), tracking)
                if isinstance(executor, LocalExecutor) and not self.options.debug:
                    idle_cores = IdleCores(executor, pending, partial(self.header.print_once, self.console))
                    observer = ObserverGroup(observer, idle_cores)
                    if self._may_move_runs(executor, pending):
                        executor = LongRunExecutor(partial(self._note_move, idle_cores))
                with compile_on_second_core() if self._may_fork(pending) else nullcontext():
                    executor.execute(pending, observer, find_more)
            if pending:  # with the modules that the runs have imported
                store_code(experiment.plan, experiment.directory, self.module_texts)
        except BaseException as error:
            _make_report(experiment.finish(executed.failures), self.console, replace(self.options, report=False))
            if isinstance(error, KeyboardInterrupt):
                raise KeyboardInterrupt(self._describe_interruption(ahead.plan, experiment.directory)) from None
            raise
        return Execution(ahead.plan, executed.failures)

    def _track(self, experiment: Experiment, decisions: Sequence[Decision]) -> Tracking:
        stored = {decision.entry: decision.work for decision in decisions if decision.work is not None}
        copied = [decision.entry for decision in decisions if decision.action == "copy"]
        return Tracking(
            self.options.track, experiment, stored, copied, lambda text: print_warnings(self.console, [text])
        )

    def _choose_executor(self, plan: Plan, pending: Sequence[RunEntry]) -> tuple[Executor, str | None]:
        """Returns the executor, and a line that describes the process layout if it was chosen automatically."""
        if self.ranks is not None:
            return self.ranks, describe_first_machine()
        runs = [entry.run for entry in pending]
        adds_jobs = self.options.may_add_processes and may_use_all_cores(runs)
        jobs, layout, cores = choose_layout(runs, replace(self.options, jobs="auto") if adds_jobs else self.options)
        if adds_jobs and layout is None:
            layout = "layout: a run per core; jobs=1 keeps them in this process"
        executor = LocalExecutor(
            self.options.processes, jobs, raises=self.options.raises, cores=cores, post_mortem=self.post_mortem
        )
        if all(map(executor.runs_in_process, plan.runs)):
            return executor, layout
        forks_again = plan.has_next_stage or len({(task_key(run), executor.count(run)) for run in plan.runs}) > 1
        if forks_again or executor.count(plan.runs[0]) > _FEW_RANKS:
            # Some engines import this module. Importing it before the fork is faster than in every rank.
            with reduce_garbage_collection():
                import_module("torch.fx.experimental.symbolic_shapes")
        return executor, layout

    def _may_fork(self, pending: Sequence[RunEntry]) -> bool:
        if self.ranks is not None:
            return False
        if self.options.may_add_processes:
            return may_add_processes([entry.run for entry in pending])
        return (self.options.processes, self.options.jobs) != (1, 1)

    def _may_move_runs(self, executor: LocalExecutor, pending: Sequence[RunEntry]) -> bool:
        is_open = self.options.may_add_processes and executor.jobs == 1
        return is_open and may_add_processes([entry.run for entry in pending])

    def _note_move(self, idle_cores: IdleCores, line: str) -> None:
        idle_cores.dismiss()
        self.header.print_once(self.console, line)

    def _print_start(
        self, experiment: Experiment, pending: Sequence[RunEntry], executor: Executor, layout: str | None
    ) -> None:
        if pending or not experiment.plan.has_next_stage:
            self.header.print(self.console, experiment, pending, executor)
        self.header.print_once(self.console, layout)
        if self.options.debug and not self.trained and not experiment.plan.has_next_stage:
            print_plain(self.console, "nothing to debug: all runs have a result; --new trains them again", "yellow")

    def _describe_interruption(self, plan: Plan, directory: Path) -> str:
        experiment = Experiment(plan, directory)
        total = len(experiment.entries)
        options = self.options
        continues = options.resume or options.debug or all(map(has_complete_key, plan.runs))
        restart = describe_restart(new=options.new, resumes=options.owns_process, needs_resume=not continues)
        return f"{total - len(experiment.pending())} of {total} runs have a result; {restart}"

    def report(self, experiment: Experiment, execution: Execution) -> Results:
        """Reads the results, and writes their tables and the report."""
        results = experiment.finish(execution.failures)
        if self.options.prints_table:
            print_results_table(self.console, results, stated=["grid edges"])  # a warning follows
        try:
            page = _make_report(results, self.console, self.options)
        except KeyboardInterrupt:
            raise KeyboardInterrupt(
                f"the results are stored; `{format_command('report', results.directory)}` draws them"
            ) from None
        return replace(results, report=page)

    def share(self, plan: Plan, results: Results | None, *, everywhere: bool) -> Results | None:
        """The results on this rank. Without `everywhere`, only rank 0 has them. Collective under torchrun."""
        if self.ranks is None:
            return results
        from gossipsim.experiments.builder.trained import keep_hostings

        keep_hostings(plan.runs)
        return share_results(self.ranks.world, results) if everywhere else results

    def follow(self, plan: Plan, results: Results) -> tuple[Stage, Plan]:
        """The next stage of a study and its plan, which continue in the same experiment."""
        require_rank_by(plan, results)
        stage = self.with_options(exp_id=read_experiment_number(results.directory))
        plan, issues = plan_next_stage(plan, results)
        self.warnings.add(issues)
        return stage, plan

    def warn_about_results(self, plan: Plan, results: Results) -> None:
        """Adds the warnings that need the results of all stages."""
        self.warnings.add(warn_about_stored_metrics(plan, results))
        self.warnings.add_from_results(results, plan, self.options.default_steps)

    def end(self, plan: Plan, results: Results | None) -> None:
        """Issues the remaining warnings."""
        if results is None:
            self.warnings.issue()
            return
        self.warn_about_results(plan, results)
        self.warnings.issue()
        require_rank_by(plan, results)
        if self.warnings.to_python and self.options.report and results.report is None:
            text = f"the report could not be made; `{format_command('report', results.directory)}` shows the reason"
            warn_caller([WarningText("incomplete-output", text)], category=UserWarning)


def make_stage(plan: Plan, options: Options, console: Console, warnings: WarningReporter) -> Stage:
    """The first stage of a checked plan. Collective under torchrun."""
    job = Job.current()
    post_mortem = PostMortem() if options.debug else None
    return Stage(follow_restart(plan, options, job), console, warnings, job, post_mortem=post_mortem)


@contextmanager
def begin_launch(plan: Plan, options: Options, console: Console, warnings: WarningReporter) -> Iterator[Stage]:
    """Like :func:`make_stage`, and holds the experiment's lock between the stages."""
    with defer_compiler(), HeldLocks() as locks:
        yield replace(make_stage(plan, options, console, warnings), locks=locks)


@reduce_garbage_collection()
def _make_report(results: Results, console: Console, options: Options) -> Path | None:
    """Writes README.md, the tables of a tuned study and, if requested, report.html, whose path is returned.

    Other errors are printed and not raised: the results are complete, and `gossipsim report` can be run again.

    Raises:
        CannotWrite: The experiment then stays unfinished, so the same command writes the report.
    """
    try:
        from gossipsim.results.report import build, write_readme

        write_readme(results)
        if options.report and options.plots and options.owns_process:
            from gossipsim.experiments.execution.drawing import draw_report

            return draw_report(results, console, in_one_process=options.processes == 1)
        if options.report:
            return build(results, figures=options.plots)
        if results.selections:
            from gossipsim.results.report.typesetting import write_paper_tables

            write_paper_tables(results)
        return None
    except CannotWrite:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {format_error_line(error)}{explain_shadowing(error)}"
        warning = f"the report failed ({reason}); try again with `{format_command('report', results.directory)}`"
        print_warnings(console, [WarningText("incomplete-output", warning)])
        return None
