"""`python -m gossipsim.legacy_runner`: the old command line, with flags instead of an experiment file.

The flags are translated to experiments, which run like all others. Their config.json is a starting point for new ones.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from gossipsim.cli import CommandWithHints
from gossipsim.cli.commands.arguments import exit_on_error
from gossipsim.cli.commands.checks import check_gates, run_check
from gossipsim.cli.commands.experiments import preview_runs, run_experiment
from gossipsim.cli.legacy_flags import (
    Constraint,
    Env,
    Flags,
    Heterogeneity,
    Optimizer,
    Size,
    Strategy,
    Task,
    build_check_configs,
    build_matrix_configs,
    build_single_config,
)
from gossipsim.experiments.execution.options import Options, parse_processes, parse_seeds
from gossipsim.experiments.execution.terminal import BAD_CONFIGURATION, INTERRUPTED, OK, exit_on_interrupt, run_app
from gossipsim.results import load
from gossipsim.results.reading import resolve_experiment
from gossipsim.utils.named_warnings import WarningText, list_warning_lines
from gossipsim.utils.text import format_command

Mode = Literal["single", "matrix", "checks"]

_CHOSEN_BY_MODE = {
    "matrix": ("task", "optimizer", "strategy", "topology", "constraint", "radius", "lr", "step_size"),
    "checks": ("task", "optimizer", "strategy", "topology", "heterogeneity", "constraint", "radius", "lr", "step_size"),
}


@exit_on_interrupt
def legacy_command(
    mode: Annotated[
        Mode, typer.Option(help="Kind of experiment: a single run, a matrix of runs, or convergence checks.")
    ] = "single",
    env: Annotated[
        Env | None, typer.Option(help="Environment: a single node, or several nodes that gossip. Default: single.")
    ] = None,
    task: Annotated[Task | None, typer.Option(help="Task. Default: quadratic.")] = None,
    optimizer: Annotated[
        Optimizer | None,
        typer.Option(help="Optimizer: Frank-Wolfe, (projected) gradient descent, SGD or Adam. Default: gd."),
    ] = None,
    strategy: Annotated[Strategy | None, typer.Option(help="Strategy. Default: local_then_gossip.")] = None,
    topology: Annotated[
        str | None, typer.Option(help="Topology: ring, complete, ... as in `gossipsim topology`. Default: ring.")
    ] = None,
    heterogeneity: Annotated[
        Heterogeneity | None, typer.Option(help="Heterogeneity of the nodes' data. Default: iid.")
    ] = None,
    n_nodes: Annotated[int | None, typer.Option(min=1, help="Number of nodes. Default: 8.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Local steps per node. Default: 200.")] = None,
    lr: Annotated[float | None, typer.Option(min=0, help="Learning rate.")] = None,
    dim: Annotated[int | None, typer.Option(min=1, help="Dimension of quadratic and logistic. Default: 10.")] = None,
    cond: Annotated[float | None, typer.Option(min=1, help="Condition number of quadratic. Default: 10.")] = None,
    n_samples: Annotated[int | None, typer.Option(min=1, help="Training samples of logistic and mnist.")] = None,
    batch_size: Annotated[int | None, typer.Option(min=1, help="Samples per node and step.")] = None,
    constraint: Annotated[Constraint | None, typer.Option(help="Feasible set of fw and pgd. Default: l2.")] = None,
    radius: Annotated[str | None, typer.Option(help="Radius of the feasible set: a number or auto*V.")] = None,
    step_size: Annotated[
        str | None, typer.Option(help="Step-size rule of Frank-Wolfe: 2/(t+2), 1/(t+1) or a number.")
    ] = None,
    seed: Annotated[int | None, typer.Option(min=0, help="Seed. Default: 0.")] = None,
    seeds: Annotated[str | None, typer.Option(help="Several seeds: 0:5 (0 to 4) or 1,7.")] = None,
    size: Annotated[Size, typer.Option("--matrix", help="Size of the matrix.")] = "small",
    animate: Annotated[bool, typer.Option("--animate", help="Also animate the first run with several nodes.")] = False,
    processes: Annotated[str, typer.Option(help="Ranks per run, as in `gossipsim run`.")] = "1",
    jobs: Annotated[int, typer.Option(min=1, help="Concurrent runs.")] = 1,
    workflow: Annotated[Path, typer.Option(help="Output directory.")] = Path("workflow/legacy"),
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the runs without running them.")] = False,
    print_config: Annotated[
        bool, typer.Option("--print-config", help="Print the experiments as JSON and exit.")
    ] = False,
) -> None:
    """Run an experiment from flags: python -m gossipsim.legacy_runner --env gossip --task logistic --optimizer fw
    --topology ring

    The flags are translated to an experiment, which --print-config prints. It is also stored as config.json in the
    experiment directory, for use with `gossipsim run`. Exit codes are the same as for `gossipsim run`; with --mode
    checks, the exit code is 1 if a gate fails.
    """
    arguments = {name: value for name, value in locals().items() if value is not None}
    with exit_on_error(ValueError):
        flags = _parse_flags(arguments)
        configs = _build_configs(mode, flags, size, arguments)
        ranks = parse_processes(processes)
    if print_config:
        typer.echo(json.dumps(configs if len(configs) > 1 else configs[0], indent=2))
        return
    shared = Options({}, ranks, jobs=jobs, new=mode == "checks", owns_process=True)
    code = OK
    for config in configs:
        options = replace(shared, config=config, overrides={"workflow": str(workflow / config["name"])})
        if dry_run:
            code = max(code, preview_runs(options, "text"))
        elif mode == "checks":
            code = max(code, run_check(partial(check_gates, options)))
        else:
            code = max(code, run_experiment(options))
        if code == INTERRUPTED:
            raise typer.Exit(code)
    if not dry_run and code != BAD_CONFIGURATION:
        folders = [resolve_experiment(workflow / config["name"]) for config in configs]
        for folder in folders:
            typer.echo(f"to run it with an experiment file: {format_command('run', folder / 'config.json')}")
        if animate:
            _animate_first_run(folders)
    raise typer.Exit(code)


def _animate_first_run(folders: list[Path]) -> None:
    """Animates the first run with snapshots of its nodes, and prints the path."""
    from gossipsim.results.report.figures.animation import animate

    for results in map(load, folders):
        for run in results.runs:
            if run.status == "complete" and run.frames():
                typer.echo(f"animation: {animate(results, run)}")
                return
    text = "no animation: no complete run has snapshots of its nodes (written for 2 to 256 nodes)"
    for line in list_warning_lines([WarningText("incomplete-output", text)]):
        typer.echo(line, err=True)


def _parse_flags(arguments: dict[str, Any]) -> Flags:
    """Converts the given options to flags.

    Raises:
        ValueError: for mutually exclusive options.
    """
    if "seed" in arguments and "seeds" in arguments:
        raise ValueError("--seed and --seeds are mutually exclusive")
    values = {name: arguments[name] for name in Flags.__dataclass_fields__ if name in arguments and name != "seeds"}
    if "seeds" in arguments:
        values["seeds"] = parse_seeds(arguments["seeds"])
    elif "seed" in arguments:
        values["seeds"] = [arguments["seed"]]
    with contextlib.suppress(KeyError, ValueError):  # absent, or auto*V
        values["radius"] = float(arguments["radius"])
    return Flags(**values)


def _build_configs(mode: Mode, flags: Flags, size: Size, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    """The experiments of a mode.

    Raises:
        ValueError: listing all invalid flags.
    """
    errors = [
        f"--{name.replace('_', '-')}: not supported with --mode {mode}, which has its own values"
        for name in _CHOSEN_BY_MODE.get(mode, ())
        if name in arguments
    ]
    if mode != "single" and "env" in arguments:
        errors.append(f"--env: not supported with --mode {mode}, which has its own value")
    errors += flags.problems() if mode == "single" else []
    if arguments["animate"] and mode == "single" and flags.nodes == 1:
        errors.append("--animate: requires several nodes; use --env gossip")
    if errors:
        raise ValueError("\n".join(errors))
    if mode == "single":
        return [build_single_config(flags)]
    return build_matrix_configs(flags, size) if mode == "matrix" else build_check_configs(flags)


def main() -> None:
    """Entry point of `python -m gossipsim.legacy_runner`."""
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
    app.command(cls=CommandWithHints)(legacy_command)
    run_app(app)


if __name__ == "__main__":
    main()
