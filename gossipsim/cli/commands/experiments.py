"""The commands that run experiments: run, plan, watch and slurm."""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from gossipsim.cli.commands.arguments import (
    CONFIG_HELP,
    Allow,
    Config,
    Device,
    Directory,
    ExpId,
    Jobs,
    New,
    OptionalProcesses,
    Processes,
    Resume,
    Seeds,
    Set,
    Workflow,
    exit_on_error,
    exit_with_error,
    report_errors,
)
from gossipsim.cli.commands.listing import print_builtin_experiments
from gossipsim.experiments.execution.options import (
    Options,
    collect_overrides,
    parse_allow,
    parse_experiment,
    parse_layout,
    parse_seeds,
    parse_track,
)
from gossipsim.experiments.execution.terminal import (
    FAILED,
    OK,
    is_main_process,
    make_console,
    print_error,
    print_plain,
    report_interrupt,
)
from gossipsim.experiments.launch import check_plan, launch, make_plan, read_plan
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.named_warnings import hide_warnings, to_summary_fields
from gossipsim.utils.text import format_command

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

    from gossipsim.experiments.execution.experiment import Experiment
    from gossipsim.experiments.execution.progress import Snapshot
    from gossipsim.experiments.execution.slurm import Cluster
    from gossipsim.experiments.execution.stage import Stage
    from gossipsim.results import Results
    from gossipsim.spec.config import Plan, RunSpec


def run(
    config: Annotated[Path | None, typer.Argument(help=CONFIG_HELP, metavar="CONFIG", show_default=False)] = None,
    config_option: Annotated[Path | None, typer.Option("--config", help="Same as CONFIG.", show_default=False)] = None,
    processes: OptionalProcesses = None,
    set_: Set = None,
    seeds: Seeds = None,
    exp_id: ExpId = None,
    resume: Resume = False,
    new: New = False,
    no_skip_existing: Annotated[
        bool, typer.Option("--no-skip-existing", help="Also repeat the runs that already have results.")
    ] = False,
    workflow: Workflow = None,
    device: Device = None,
    jobs: Jobs = None,
    track: Annotated[
        list[str] | None,
        typer.Option(metavar="TRACKER", help="Also log to this tracker: tensorboard, wandb or trackio. Repeatable."),
    ] = None,
    allow: Allow = None,
    no_plots: Annotated[
        bool, typer.Option("--no-plots", help="Skip the PNG and PDF files. `gossipsim report` draws them later.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the config and list its runs without running them.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON. Requires --dry-run.")] = False,
    debug: Annotated[
        bool,
        typer.Option(
            "--debug",
            help="Use one process, start with the failed runs, and open pdb at the first failure on a terminal. "
            "If the experiment is finished or still running, start a new one.",
        ),
    ] = False,
    local_rank: Annotated[
        int | None, typer.Option("--local-rank", "--local_rank", help="Ignored; torch.distributed.launch adds it.")
    ] = None,
) -> None:
    """Run an experiment: gossipsim run quickstart

    Without CONFIG, the built-in experiments are listed. To continue an interrupted experiment, repeat its command
    with --resume. One of built-in parts also continues without it.

    With torchrun: torchrun --standalone --nproc_per_node=8 -m gossipsim.runner --config CONFIG

    Exit codes: 0 every run has a result, 1 a run or the report failed, 2 bad usage or configuration, 130 interrupted.
    """
    with exit_on_error(ValueError):
        if config is None and config_option is None:
            if is_main_process() and not as_json:
                print_builtin_experiments()
            raise ValueError("expected an experiment file or a built-in name, as in: gossipsim run pruning")
        if config is not None and config_option is not None:
            raise ValueError("expected an experiment file or name either as CONFIG or with --config, not both")
        if as_json and not dry_run:
            raise ValueError("--json requires --dry-run; for results, use `gossipsim export`")
        if debug and processes is None:
            processes = "1"
        options = Options(
            config=config or config_option or Path(),
            overrides=collect_overrides(set_, workflow, device),
            seeds=parse_seeds(seeds) if seeds is not None else None,
            **parse_experiment(exp_id, resume=resume, new=new, skip_existing=not no_skip_existing),
            **parse_layout(processes, jobs),
            track=parse_track(track or [], is_main=is_main_process()),
            allow=parse_allow(allow or []),
            owns_process=True,
            plots=not no_plots,
            debug=debug,
        )
    raise typer.Exit(preview_runs(options, "json" if as_json else "text") if dry_run else run_experiment(options))


def run_experiment(options: Options) -> int:
    """Runs an experiment and prints its results. Returns the exit code."""
    from gossipsim.results import CannotWrite
    from gossipsim.spec.config import ConfigError

    console = make_console(quiet=not is_main_process(), lasting=True)
    try:
        with nullcontext() if is_under_torchrun() else _sigterm_as_ctrl_c():
            results = launch(replace(options, prints_table=True), console, everywhere=False)
    except ConfigError as error:
        code = report_errors(str(error))
        if options.debug:
            from gossipsim.experiments.execution.post_mortem import inspect_checks

            inspect_checks(error)
        return code
    except CannotWrite as error:
        print_error(str(error))
        return FAILED
    except KeyboardInterrupt as interrupt:
        return report_interrupt(interrupt)
    if results is None:
        return OK
    from gossipsim.experiments.execution.summary import print_outcome

    print_outcome(console, results)
    return _choose_exit_code(results, options)


def _choose_exit_code(results: Results, options: Options) -> int:
    return FAILED if results.failed or (options.report and results.report is None) else OK


@contextmanager
def _sigterm_as_ctrl_c() -> Iterator[None]:
    """Handles SIGTERM, which schedulers send, like Ctrl-C: runs are saved and marked as interrupted."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def preview_runs(options: Options, form: Literal["text", "json"]) -> int:
    """Checks the configuration and lists its runs without writing anything. Returns the exit code."""
    from gossipsim.spec.config import ConfigError

    try:
        plan, issues = make_plan(options)
        from gossipsim.experiments.execution.decisions import list_pending
        from gossipsim.experiments.execution.display import print_warnings
        from gossipsim.experiments.execution.preview import preview_decisions, print_runs, survey_runs

        experiment, decisions, about_stored = preview_decisions(plan, options)
    except ConfigError as error:
        return report_errors(str(error))
    console = make_console(quiet=not is_main_process())
    warnings = [*(issue.to_warning() for issue in issues), *about_stored]
    if form == "json":
        console.print_json(data=survey_runs(experiment, decisions) | to_summary_fields(warnings))
        return OK
    with hide_warnings(plan.ignore_warnings):
        print_warnings(console, warnings)
    print_runs(console, experiment, list_pending(decisions))
    return OK


def plan(
    config: Config,
    processes: OptionalProcesses = None,
    set_: Set = None,
    seeds: Seeds = None,
    exp_id: ExpId = None,
    resume: Resume = False,
    workflow: Workflow = None,
    jobs: Jobs = None,
    allow: Allow = None,
    no_time: Annotated[bool, typer.Option("--no-time", help="Skip the time estimates.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """List the runs of an experiment and estimate their cost, without running them: gossipsim plan quickstart

    The table has one row per cell (a combination of settings). It shows finished runs, nodes, λ2 and SLEM of the mixing
    matrix, model parameters, bytes sent by all nodes per round and per run, rounds, memory per process (in addition to
    Python and torch), and time per run. Times are measured on a few rounds of each kind of run, for up to 2 s each and
    20 s in total. Nothing is written.
    """
    from gossipsim.spec.config import ConfigError

    with exit_on_error(ConfigError, ValueError):
        options = Options(
            config,
            overrides=collect_overrides(set_, workflow, device=None),
            seeds=parse_seeds(seeds) if seeds is not None else None,
            **parse_experiment(exp_id, resume=resume),
            **parse_layout(processes, jobs),
            allow=parse_allow(allow or []),
            owns_process=True,
        )
        planned, issues = make_plan(options)
        from gossipsim.experiments.execution.decisions import list_pending
        from gossipsim.experiments.execution.preview import preview_decisions, print_cells, survey_cells

        experiment, decisions, about_stored = preview_decisions(planned, options)
        warnings = [*(issue.to_warning() for issue in issues), *about_stored]
    with hide_warnings(planned.ignore_warnings):
        overview = survey_cells(experiment, list_pending(decisions), options, timed=not no_time)
    if as_json:
        typer.echo(json.dumps(overview.to_json() | to_summary_fields(warnings), indent=2))
        return
    from gossipsim.experiments.execution.display import print_warnings

    console = make_console()
    with hide_warnings(planned.ignore_warnings):
        print_warnings(console, warnings)
    print_cells(console, experiment, overview)


ABANDONED_MESSAGE = "no process is running this experiment; run its command again with --resume"


def watch(
    directory: Directory,
    once: Annotated[bool, typer.Option("--once", help="Print the current state and exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON line per update.")] = False,
    interval: Annotated[float, typer.Option(min=0.1, help="Seconds between updates.")] = 1.0,
) -> None:
    """Show the progress of a running experiment: gossipsim watch workflow/quickstart

    The display shows the step, loss, main metric and remaining time of each current run, and the reason for each
    failure. It is read from the experiment's files, so it also works on another machine that shares the file system.
    The command exits when every run is complete, diverged or failed; it exits with code 1 if runs remain but no process
    is executing them. If the output is not a terminal, a line is printed whenever a run ends.
    """
    from gossipsim.results.reading import resolve_experiment

    console = make_console()
    try:
        snapshots = _iter_snapshots(resolve_experiment(directory), once, interval)
        if as_json:
            for snapshot in snapshots:
                typer.echo(json.dumps(snapshot.as_json()))
        elif once:
            console.print(_render_snapshot(snapshot := next(snapshots)))
        else:
            snapshot = _follow_experiment(console, snapshots)
    except (FileNotFoundError, ValueError) as error:
        exit_with_error(str(error))
    except KeyboardInterrupt:  # the usual way to stop watching; the runs continue
        raise typer.Exit from None
    raise typer.Exit(FAILED if snapshot.abandoned and not once else OK)


def _iter_snapshots(directory: Path, once: bool, interval: float) -> Iterator[Snapshot]:
    """The states of an experiment, until it has ended or no process runs it."""
    from gossipsim.experiments.execution.progress import read_snapshot

    yield (snapshot := read_snapshot(directory))
    while not (once or snapshot.ended or snapshot.abandoned):
        time.sleep(interval)
        yield (snapshot := read_snapshot(directory, snapshot))


def _follow_experiment(console: Console, snapshots: Iterator[Snapshot]) -> Snapshot:
    """Updates a display on a terminal, or prints a line whenever a run ends. Returns the last snapshot."""
    from rich.live import Live

    printed = None
    failures: set[str] = set()
    with Live(console=console, auto_refresh=False, transient=not console.is_terminal) as live:
        for snapshot in snapshots:
            if console.is_terminal:
                live.update(_render_snapshot(snapshot), refresh=True)
            elif printed != (printed := snapshot.statuses):
                for failure in snapshot.list_failures():
                    if failure not in failures:
                        failures.add(failure)
                        print_plain(console, failure)
                print_plain(console, snapshot.sentence())
            if snapshot.abandoned and not console.is_terminal:
                print_plain(console, ABANDONED_MESSAGE)
    return snapshot


def _render_snapshot(snapshot: Snapshot) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    from gossipsim.experiments.execution.progress import ProgressView, format_shared

    head = Text(f"{snapshot.name}  ", style="bold").append(str(snapshot.directory), style="dim not bold")
    parts: list[RenderableType] = [head]
    varying = snapshot.varying
    if snapshot.runs and (shared := format_shared(snapshot.runs[0].labels, snapshot.runs[0].seed, varying)):
        parts.append(Text(shared))
    lines = [run.line(snapshot.rank_by) for run in snapshot.under_way]
    parts.append(ProgressView(lines, snapshot.overall(), varying))
    parts += [Text(failure, style="red") for failure in snapshot.list_failures()]
    if snapshot.abandoned:
        parts.append(Text(ABANDONED_MESSAGE, style="dim"))
    return Group(*parts)


def slurm(
    config: Config,
    job_count: Annotated[int | None, typer.Option(min=1, help="Number of jobs to split the runs over.")] = None,
    runs_per_job: Annotated[int | None, typer.Option(min=1, help="Runs per job (alternative to --job-count).")] = None,
    partition: Annotated[str | None, typer.Option(help="Slurm partition.")] = None,
    time: Annotated[
        str, typer.Option(help="Time limit per job (minutes or HH:MM:SS). Unfinished jobs are requeued.")
    ] = "60",
    cpus: Annotated[int, typer.Option(min=1, help="Cores per job.")] = 8,
    gpus: Annotated[int, typer.Option(min=0, help="GPUs per job. With 0, CUDA runs get one GPU per process.")] = 0,
    executor: Annotated[
        Literal["slurm", "local"], typer.Option(help="Where jobs run: on Slurm, or in local processes.")
    ] = "slurm",
    processes: Processes = "auto",
    jobs: Annotated[
        str, typer.Option(help="Concurrent runs within a job: a number or auto (cores / processes per run).")
    ] = "auto",
    set_: Set = None,
    seeds: Seeds = None,
    allow: Allow = None,
    exp_id: ExpId = None,
    resume: Resume = False,
    new: New = False,
    workflow: Workflow = None,
    device: Device = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait for all jobs, then build the report.")] = False,
) -> None:
    """Run an experiment as Slurm jobs: gossipsim slurm quickstart --runs-per-job 8 --time 02:00:00

    Without --wait, run `gossipsim report DIR` once the jobs have ended, to build the tables and the report. Run the
    same command again to submit the runs that still have no result. For a single run on several machines, use
    launch/slurm.sbatch. If `selection` sets `seeds` or `widen`, --wait is required: each stage is submitted when the
    previous one has ended.
    """
    with exit_on_error(ValueError):
        if job_count is not None and runs_per_job is not None:
            raise ValueError("--job-count and --runs-per-job are mutually exclusive")
        options = Options(
            config,
            overrides=collect_overrides(set_, workflow, device),
            seeds=parse_seeds(seeds) if seeds is not None else None,
            **parse_experiment(exp_id, resume=resume, new=new),
            **parse_layout(processes, jobs),
            allow=parse_allow(allow or []),
            owns_process=True,
            submits_jobs=True,
        )
        parameters: dict[str, Any] = {"timeout_min": _parse_minutes(time), "cpus_per_task": cpus, "name": "gossipsim"}
    if partition is not None:
        parameters["slurm_partition"] = partition
    from gossipsim.experiments.execution.core_messages import warn_about_threads
    from gossipsim.experiments.execution.local import LocalExecutor, count_required_gpus
    from gossipsim.experiments.execution.slurm import Cluster, check_cluster, submit_runs
    from gossipsim.experiments.execution.stage import make_stage
    from gossipsim.experiments.execution.warnings import WarningReporter
    from gossipsim.spec.config import ConfigError

    with exit_on_error(ConfigError):
        planned = read_plan(options)
        check_cluster(executor, Path(planned.workflow))
        if planned.study and not wait:
            raise ConfigError(["selection: seeds and widen add runs once others have ended, so they need --wait"])
        planned, issues = check_plan(planned, options)
        console = make_console()
        stage = make_stage(planned, options, console, WarningReporter(console, options.render, to_python=False))
        if needed := gpus or max(count_required_gpus(run, options.processes) for run in planned.runs):
            parameters["gpus_per_node"] = needed
        connect = partial(Cluster, kind=executor, parameters=parameters)
        in_job = LocalExecutor(options.processes, options.jobs, in_process=False)
        submit = partial(submit_runs, executor=in_job, job_count=job_count, runs_per_job=runs_per_job)
        with hide_warnings(planned.ignore_warnings):
            stage.warnings.add(issues)
            stage.warnings.add(warn_about_threads(planned.runs, options.processes, options.jobs, cpus))
            raise typer.Exit(_submit_stages(stage, planned, connect, submit, in_job.count, wait=wait))


def _submit_stages(
    stage: Stage,
    planned: Plan,
    connect: Callable[[Path], Cluster],
    submit: Callable[[Stage, Experiment, Cluster], list[Any]],
    count_ranks: Callable[[RunSpec], int],
    *,
    wait: bool,
) -> int:
    """Submits the runs of an experiment, stage by stage for a tuned study. Returns the exit code."""
    from gossipsim.experiments.execution.header import describe_training
    from gossipsim.experiments.execution.study import plan_next_stage
    from gossipsim.results import load
    from gossipsim.results.files import read_experiment_number
    from gossipsim.results.states import FINAL_STATES

    while True:
        with stage.open_experiment(planned) as experiment:
            cluster = connect(experiment.directory)
            submitted = submit(stage, experiment, cluster)
        stage = stage.with_options(exp_id=read_experiment_number(experiment.directory))
        ids = ", ".join(job.job_id for job in submitted) or "none; every run has a result"
        typer.echo(f"{planned.name}: jobs {ids} -> {experiment.directory}")
        typer.echo(describe_training(experiment.plan, count_ranks))
        stage.header.print_notes(stage.console, experiment)
        if not wait:
            typer.echo(f"when all jobs have ended, run: {format_command('report', experiment.directory)}")
            return OK
        for failure in cluster.wait_for_failures(submitted):
            typer.echo(failure, err=True)
        # The candidates of a cancelled job must not lose for that reason.
        if not planned.has_next_stage or any(entry.status() not in FINAL_STATES for entry in experiment.entries):
            break
        planned, issues = plan_next_stage(experiment.plan, load(experiment.directory))
        stage.warnings.add(issues)

    if planned.study is None:
        return _finish_experiment(stage, experiment)
    with stage.open_experiment(planned):  # marks the whole study as finished
        return _finish_experiment(stage, experiment)


def _parse_minutes(text: str) -> int:
    match = re.fullmatch(r"(\d+)(?::(\d\d):(\d\d))?", text)
    if not match:
        raise ValueError(f"--time {text}: expected minutes or HH:MM:SS")
    first, minutes, seconds = match.groups()
    total = int(first) if minutes is None else 60 * int(first) + int(minutes) + (int(seconds) > 0)
    if total == 0:
        raise ValueError(f"--time {text}: must be at least one minute")
    return total


def _finish_experiment(stage: Stage, experiment: Experiment) -> int:
    """Makes tables and report, even if jobs have failed. Returns the exit code."""
    from gossipsim.experiments.execution.stage import Execution
    from gossipsim.experiments.execution.summary import print_outcome

    results = stage.with_options(prints_table=True).report(experiment, Execution(experiment.plan, failures={}))
    stage.warn_about_results(experiment.plan, results)
    print_outcome(stage.console, results)
    code = _choose_exit_code(results, stage.options)
    return FAILED if experiment.pending() else code
