"""Takes an experiment from a command or a Python call to its results. :func:`launch` shows all steps.

:func:`run` is the public function. It and the commands call :func:`launch`. Heavy modules are imported inside
functions, so a misspelled file name is reported without importing torch.

Its first step is :func:`make_plan`, which reads the configuration and checks every run without writing anything.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, overload

from rich.console import Console

from gossipsim.experiments.execution.options import Options, parse_allow
from gossipsim.experiments.execution.python_calls import (
    check_execution_options,
    choose_trackers,
    convert_containers,
    hide_own_frames,
    read_execution_options,
    render_errors,
    render_in_python,
    share_weights,
)
from gossipsim.experiments.execution.terminal import (
    format_torchrun_command,
    is_main_process,
    make_console,
    warn_about_launcher,
)
from gossipsim.spec.caller import preserve_process
from gossipsim.spec.introspection.loaded_code import describe_edited_modules
from gossipsim.utils.freed_memory import reduce_garbage_collection
from gossipsim.utils.launchers import find_launcher, is_under_torchrun
from gossipsim.utils.named_warnings import hide_warnings
from gossipsim.utils.spelling import PYTHON, PYTHON_WITH_FILE, spell_entry, spell_option, spell_setting, use_spelling
from gossipsim.utils.thread_binding import warn_about_binding
from gossipsim.utils.waiting import explain_wait

if TYPE_CHECKING:
    from gossipsim.experiments.builder.preflight import CheckedPlan
    from gossipsim.results import Results
    from gossipsim.spec.config import Issue, Plan


Planned = tuple["Plan", list["Issue"]]
"""A checked plan and its warnings."""


@hide_own_frames
def run(
    config: str | Path | Mapping[str, Any],
    *,
    processes: int | Literal["auto", "nodes"] | None = None,
    jobs: int | Literal["auto"] | None = None,
    on_error: Literal["record", "raise"] = "record",
    overrides: Mapping[str, Any] | None = None,
    workflow: str | Path | None = None,
    report: bool = False,
    allow: Sequence[str] = (),
    resume: bool = False,
    new: bool = False,
    track: str | Sequence[str] | None = None,
) -> Results:
    """Runs an experiment, shows its progress, and returns its results.

    Args:
        config: Experiment file, name of a built-in experiment, or the content of a file as a dict or a Hydra
            `DictConfig`. A dict can hold Python objects in place of class paths.
        overrides: Settings that override the configuration, as {dotted path: value}.
        allow: Prefixes of allowed class paths such as "torch.optim". Classes in gossipsim are always allowed. Empty:
            all class paths are allowed.

    Execution:
        processes: Processes per run: a number, "nodes" (one per node) or "auto" (min(nodes, cores)). Default: see
            :func:`gossipsim.train`.
        jobs: Concurrent runs: a number, or "auto". Default: see :func:`gossipsim.train`. 1 runs in this process.
        on_error: "record" continues after a failed run, and warns. "raise" re-raises the run's exception.
        resume: Whether to take the results, checkpoints and shorter runs of experiments with the same name.
        new: Whether to replace the stored work of these runs: a later `resume` takes nothing older.

    Output:
        workflow: Output directory, overriding the config's `workflow`.
        report: Whether to make plots and report.html, too. `gossipsim report DIR` makes them later.
        track: Experiment trackers that log the runs: "tensorboard", "wandb", "trackio", or a list.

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
    check_execution_options(processes, jobs, on_error, resume=resume, new=new)
    config, overrides, allow, track = convert_containers((config, overrides, allow, track))
    share_weights(config)
    changes = dict(overrides or {}) | ({"workflow": str(workflow)} if workflow is not None else {})
    options = Options(
        config,
        overrides=changes,
        new=new,
        resume=resume,
        report=report,
        track=choose_trackers(track),
        allow=parse_allow(allow, "allow="),
        render=render_in_python,
        **read_execution_options(processes, jobs, on_error),
    )
    spelling = PYTHON if isinstance(config, Mapping) else PYTHON_WITH_FILE
    with use_spelling(spelling), render_errors(render_in_python, on_error):
        return launch(options, make_console(quiet=not is_main_process()))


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
        console: Console for progress and warnings. None prints nothing.
        planned: Return value of :func:`make_plan`, if the caller has it already. Without it, warnings are also issued
            as Python warnings, except on the command line.
        everywhere: Whether every rank of a torchrun job returns the results. False: only rank 0, others return None.

    Raises:
        ConfigError: The configuration is invalid. All errors are listed, and nothing has been written.
        CannotWrite: if the tables cannot be written.
        KeyboardInterrupt: after Ctrl-C, once the runs in progress have been saved.
        Exception: the error of the first failed run, if `options.raises`. Under torchrun, a failure ends the job
            instead.
    """
    console = console or Console(quiet=True)
    with preserve_process(), ExitStack() as hiding:
        # Plan and check: expand the configuration into runs, and try their parts. Nothing is written.
        plan, issues = planned or make_plan(options)

        with reduce_garbage_collection():
            from gossipsim.experiments.execution.stage import begin_launch
            from gossipsim.experiments.execution.warnings import WarningReporter

        hiding.enter_context(hide_warnings(plan.ignore_warnings))
        warnings = WarningReporter(console, options.render, to_python=planned is None and not options.owns_process)
        warnings.add(issues)
        warnings.issue()
        with begin_launch(plan, options, console, warnings) as first_stage:
            stage = first_stage
            while True:  # once, unless a study tunes in stages
                is_last = not plan.has_next_stage
                with stage.join_ranks(plan) as joined:
                    # Decide: keep, copy, resume or train each run.
                    with joined.begin(plan) as (experiment, decisions, finished):
                        results = finished
                        if experiment is not None:
                            # Build and train: the executor calls `simulate_run` for each run.
                            execution = joined.execute(plan, experiment, decisions)
                            plan = execution.plan
                            # Report: the tables, the figures and the page.
                            results = joined.report(experiment, execution)
                    results = joined.share(plan, results, everywhere=everywhere or not is_last)
                if is_last:
                    break
                assert results is not None
                stage, plan = stage.follow(plan, results)
        stage.end(plan, results)
        return results


@reduce_garbage_collection()
@explain_wait("loading PyTorch and the data, and checking the experiment")
def make_plan(options: Options) -> CheckedPlan:
    """Plans and checks, without writing anything.

    Raises:
        ConfigError: listing every error found.
    """
    plan = read_plan(options)
    return check_plan(plan, options)


def read_plan(options: Options) -> Plan:
    """The runs of the configuration.

    Raises:
        ConfigError: listing every error in its keys and values.
    """
    from gossipsim.spec.config import plan

    refuse_own_loop(options.config)
    read = partial(plan, options.config, seeds=options.seeds, allow=options.allow)
    planned = read(overrides=options.overrides)
    if is_under_torchrun() and _pin_named_gpu(planned):
        return read(overrides={**options.overrides, "trainer.params.device": "cuda"})
    return planned


def _pin_named_gpu(plan: Plan) -> bool:
    """Keeps a device such as f"cuda:{local_rank}" for this rank alone. Returns whether the plan names one."""
    from gossipsim.world.rank_devices import count_local_ranks, pin_gpu

    device, *others = {str(run.trainer["params"].get("device")) for run in plan.runs}
    # With one rank per machine, all ranks can name the same index, which is part of the keys of their stored runs.
    is_named = re.fullmatch(r"cuda:\d+", device) is not None and not others and count_local_ranks() > 1
    pin_gpu(device if is_named else None)
    return is_named


def check_plan(plan: Plan, options: Options) -> CheckedPlan:
    """Tries the parts of every run, and the number of processes.

    Raises:
        ConfigError: listing every error found.
    """
    from gossipsim.experiments.builder.inputs import note_inputs
    from gossipsim.experiments.builder.preflight import CheckedPlan, preflight
    from gossipsim.experiments.execution.core_messages import warn_about_threads
    from gossipsim.experiments.execution.local import find_fork_problem
    from gossipsim.spec.config import ConfigError, Issue
    from gossipsim.utils.torch_private import defer_compiler
    from gossipsim.world.gpus import forget_successful_fork

    refuse_default_device()
    _refuse_autocast(plan)
    if is_under_torchrun() and (problems := _check_process_count(plan, options)):
        raise ConfigError(problems)  # before the ranks connect to load their data
    note_inputs(plan.runs)
    try:
        with defer_compiler(), hide_warnings(plan.ignore_warnings):
            plan, warnings = preflight(plan)
    except ConfigError as error:
        raise ConfigError(error.issues + _check_process_count(plan, options)) from error.__cause__
    finally:
        refuse_default_device()  # a module of the user may set it when the checks import it
    forget_successful_fork()  # the checks have run the user's code
    if problems := _check_process_count(plan, options):
        raise ConfigError(problems)
    if options.submits_jobs:
        return CheckedPlan(plan, warnings)
    if is_under_torchrun() and options.jobs != 1:
        warnings.append(
            Issue(
                (),
                "jobs has no effect under torchrun, where all ranks take part in each run",
                name="unused-parallelism",
            )
        )
    elif not is_under_torchrun() and (options.processes, options.jobs) != (1, 1):
        reasons = dict.fromkeys(filter(None, map(find_fork_problem, plan.runs)))
        warnings += [
            Issue((), f"processes and jobs have no effect: {reason}", name="unused-parallelism") for reason in reasons
        ]
    warnings += warn_about_threads(plan.runs, options.processes, options.jobs)
    warnings += [Issue.at("", message) for message in warn_about_launcher(options.config)]
    warnings += [Issue.at("", message) for message in warn_about_binding()]
    warnings += [Issue.at("", message) for message in describe_edited_modules()]
    return CheckedPlan(plan, warnings)


def refuse_default_device() -> None:
    """Raises ConfigError unless new tensors are on the CPU, where partitions and batches are drawn."""
    import torch

    from gossipsim.spec.config import ConfigError

    device = torch.empty(0).device.type
    if device != "cpu":
        problem = f'torch.set_default_device("{device}") is in effect, but a run needs the CPU as the default device'
        remedy = "remove that line, or call torch.set_default_device(None) first"
        raise ConfigError([f"{problem}; {remedy}. To train on a GPU, use {spell_option('device', 'cuda')}"])


def _refuse_autocast(plan: Plan) -> None:
    """Raises ConfigError within the caller's autocast, whose 16-bit copies of the weights would never be renewed."""
    import torch

    from gossipsim.spec.config import ConfigError

    may_use_gpu = any(run.trainer["params"].get("device", "cpu") != "cpu" for run in plan.runs)
    if torch.is_autocast_enabled("cpu") or (may_use_gpu and torch.is_autocast_enabled("cuda")):
        problem = "torch.autocast is in effect, and would keep computing with the initial weights"
        remedy = f"for mixed precision, set {spell_entry('trainer.params.precision', 'bf16')}"
        raise ConfigError([f"{problem}; move the call out of that block, and {remedy}"])


def refuse_own_loop(config: str | Path | Mapping[str, Any]) -> None:
    """Raises ConfigError for the configuration, experiment or workflow of records that `gs.Decentralized` wrote."""
    from gossipsim.results.cells import OWN_LOOP_TRAINER
    from gossipsim.results.files import read_json
    from gossipsim.results.reading import resolve_experiment
    from gossipsim.spec.config import ConfigError

    document: object = config
    if isinstance(config, str | Path):
        with suppress(OSError, ValueError):  # planning reports these
            document = read_json(resolve_experiment(config) / "config.json" if Path(config).is_dir() else Path(config))
    trainer = document.get("trainer") if isinstance(document, Mapping) else None
    if isinstance(trainer, Mapping) and trainer.get("class") == OWN_LOOP_TRAINER:
        raise ConfigError(["these runs come from your own training loop (gs.Decentralized): run your script again"])


def _check_process_count(plan: Plan, options: Options) -> list[Issue]:
    """Errors about the number of ranks: more than nodes, more than GPUs, or more than can be started."""
    from gossipsim.experiments.execution.local import LocalExecutor, find_fork_problem
    from gossipsim.spec.config import Issue
    from gossipsim.world.gpus import can_fork

    largest = max(run.network["nodes"] for run in plan.runs)
    nodes = f"{largest} node{'s' * (largest > 1)}"
    if is_under_torchrun():
        size = find_launcher().size
        remedy = f"set {spell_setting('network.nodes')} to {size} or more, or lower --nproc_per_node"
        return [Issue((), f"torchrun started {size} processes for {nodes}; {remedy}")] if size > largest else []
    if isinstance(options.processes, int) and not 1 <= options.processes <= largest:
        remedy = (
            f"use at most {largest}, or raise {spell_setting('network.nodes')}"
            if options.processes > largest
            else "use at least 1"
        )
        problem = f"{spell_option('processes', options.processes)} does not fit {nodes}"
        if options.processes > largest:
            problem += ", because each process needs at least one node"
        return [Issue((), f"{problem}; {remedy}")]
    if options.submits_jobs:
        return []
    executor = LocalExecutor(options.processes, options.jobs)
    problems = executor.device_problems(plan.runs)
    requested = executor.count_requested([run for run in plan.runs if not find_fork_problem(run)])
    if not problems and requested > 1 and not can_fork():
        problems.append(Issue((), _explain_missing_forks(options, min(requested, largest))))
    return problems


def _explain_missing_forks(options: Options, processes: int) -> str:
    from gossipsim.world.gpus import system_allows_forks, uses_cuda

    remedy = (
        f"use {spell_option('processes', 1)} and {spell_option('jobs', 1)}, "
        "or a new process that imports gossipsim first"
    )
    if not system_allows_forks():
        cause = "macOS can abort forked processes"
        remedy = f"use {spell_option('processes', 1)} and {spell_option('jobs', 1)}"
    elif uses_cuda():
        cause = "CUDA is already initialized in this process"
    else:
        cause = "a trial fork has failed, as it does after training with compiled code, or after a use of CUDA"
    command = format_torchrun_command(options.config, processes)
    return f"cannot start workers, because {cause}; {remedy}, or add your other arguments to: {command}"
