"""The commands that check results and measure speed: check, reproduce, replay and bench."""

from __future__ import annotations

import json
import os
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from gossipsim.cli.commands.arguments import Allow, Processes, Seeds, Set, Workflow, exit_on_error, exit_with_error
from gossipsim.experiments.execution.options import (
    Options,
    collect_overrides,
    parse_allow,
    parse_processes,
    parse_seeds,
)
from gossipsim.experiments.execution.terminal import FAILED, OK, make_console, print_plain

if TYPE_CHECKING:
    from gossipsim.testing.verification.papers import Reproduction


def check(
    config: Annotated[
        Path | None,
        typer.Argument(
            help="File or name of an experiment with `gates`. Default: the built-in checks.",
            metavar="CONFIG",
            show_default=False,
        ),
    ] = None,
    processes: Processes = "auto",
    set_: Set = None,
    seeds: Seeds = None,
    workflow: Workflow = None,
    allow: Allow = None,
    strategy: Annotated[
        str | None,
        typer.Option(help="Strategy to check: a class path, or JSON with class and params.", show_default=False),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the verdicts as JSON. Requires CONFIG.")] = False,
) -> None:
    """Re-run an experiment and check its convergence gates: gossipsim check lasso_defw

    Gates are thresholds on the results. The verdicts are printed, and written to check.md in the experiment directory.
    Without CONFIG, the built-in graphs and strategies are compared with theory. With --strategy, one strategy is
    compared with theory, and the laws of the simulator are checked for it: after `gossipsim new strategy MyGossip`, try
    `gossipsim check --strategy my_gossip.MyGossip`. Exit codes: 0 all gates pass, 1 a gate or a run failed, 2 bad usage
    or configuration, 130 interrupted.
    """
    if config is not None and strategy is not None:
        exit_with_error("check: CONFIG and --strategy are mutually exclusive")
    if config is None and (json_ or allow):
        exit_with_error("check: --json and --allow require CONFIG")
    with exit_on_error(ValueError):
        overrides = collect_overrides(set_, workflow, device=None)
        seed_list = parse_seeds(seeds) if seeds is not None else None
        ranks, allowed = parse_processes(processes), parse_allow(allow or [])
    if config is None:
        raise typer.Exit(run_check(lambda: _check_against_theory(strategy)))
    options = Options(config, processes=ranks, overrides=overrides, seeds=seed_list, new=True, allow=allowed)
    raise typer.Exit(run_check(lambda: check_gates(options, as_json=json_)))


def run_check(passes: Callable[[], bool]) -> int:
    """Runs a check and returns its exit code."""
    from gossipsim.spec.config import ConfigError

    with exit_on_error(ConfigError, ValueError):
        return OK if passes() else FAILED


def _check_against_theory(strategy: str | None) -> bool:
    """Compares one strategy with theory and checks its laws, or compares all built-in strategies and graphs."""
    from gossipsim.testing.verification.theory import check_theory, list_builtin_strategies, parse_strategy

    if strategy is not None:
        return check_theory(make_console(), [parse_strategy(strategy)], shared=False, with_laws=True)
    return check_theory(make_console(), list_builtin_strategies(), shared=True, with_laws=False)


def check_gates(options: Options, *, as_json: bool = False) -> bool:
    """Runs an experiment and evaluates its gates. Writes check.md and prints a table, or only JSON."""
    from gossipsim.experiments.launch import launch, make_plan
    from gossipsim.results import write_text
    from gossipsim.testing.verification.thresholds import (
        evaluate_gates,
        verdicts_to_json,
        verdicts_to_markdown,
        verdicts_to_table,
    )

    plan, warnings = make_plan(options)
    if not plan.gates:
        raise ValueError(
            f'{options.config}: no gates to check; add "gates", e.g. '
            '[{"metric": "train_loss", "comparison": "<=", "threshold": 0.1}]'
        )
    console = make_console(quiet=as_json, lasting=not as_json)
    results = launch(options, console, (plan, warnings))
    verdicts = evaluate_gates(results, plan.gates)
    write_text(results.directory / "check.md", verdicts_to_markdown(plan.name, verdicts))
    console.print(verdicts_to_table(verdicts))
    print_plain(console, f"check: {results.directory / 'check.md'}")
    passed = all(verdict.passed for verdict in verdicts) and not results.failed
    if as_json:
        summary = {"passed": passed, "directory": str(results.directory), "failed_runs": len(results.failed)}
        typer.echo(json.dumps(summary | {"gates": verdicts_to_json(verdicts)}, indent=2))
    return passed


def reproduce(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            help="Papers by name, or experiment files with `claims`. Default: all built-in papers but the long ones.",
            metavar="NAME",
        ),
    ] = None,
    list_: Annotated[bool, typer.Option("--list", help="List the built-in papers and exit.")] = False,
    quick: Annotated[bool, typer.Option("--quick", help="Skip slow claims.")] = False,
    json_: Annotated[bool, typer.Option("--json", help="Print the table as JSON.")] = False,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Markdown page to write or update, with figures.")
    ] = None,
    workflow: Workflow = None,
    repeats: Annotated[int, typer.Option(min=0, help="Additional repetitions, with new run and data seeds.")] = 0,
    select: Annotated[str, typer.Option(help="Check only claims that contain this text. Requires NAME.")] = "",
) -> None:
    """Reproduce the results of published papers: gossipsim reproduce extra

    Stored results are not reused. The table shows the published and the measured value of each claim. The measured
    value has a 95% confidence interval if there are several seeds or a fit. PASS: the whole interval agrees with the
    paper; FAIL: no part of it does; inconclusive: the verdict depends on the seeds. Exit codes: 0 no claim fails except
    known failures, 1 a claim or a run failed, 2 bad usage or configuration, 130 interrupted.
    """
    from gossipsim.testing.verification import papers

    if list_:
        if names or quick or output or workflow or repeats or select:
            exit_with_error("reproduce: --list can only be combined with --json")
        raise typer.Exit(run_check(lambda: _list_papers(as_json=json_)))
    if select and not names:
        exit_with_error("reproduce: --select needs the name of a paper; see --list")
    selected = names or papers.list_default_papers(quick=quick)
    overrides = {} if workflow is None else {"workflow": str(workflow)}
    run_paper = partial(papers.reproduce, overrides=overrides, quick=quick, repeats=repeats, select=select)
    raise typer.Exit(run_check(lambda: _reproduce_papers(selected, run_paper, json_, output)))


def _list_papers(*, as_json: bool) -> bool:
    """Prints the claims of all built-in papers."""
    from gossipsim.spec.config import plan
    from gossipsim.testing.verification.papers import list_papers

    claims = {name: plan(file).claims for name, file in list_papers().items()}
    if as_json:
        listed = [
            {"name": name, "claim": claim.statement, "source": claim.source and claim.source.model_dump()}
            for name, paper_claims in claims.items()
            for claim in paper_claims
        ]
        typer.echo(json.dumps(listed, indent=2))
        return True
    for name, paper_claims in claims.items():
        source = paper_claims[0].source
        assert source is not None
        long = ", long" if all(claim.long for claim in paper_claims) else ""
        typer.echo(f"{name:<20} {source.title} ({source.year}), {len(paper_claims)} claims{long}")
    return True


def _reproduce_papers(
    names: list[str], run_paper: Callable[[str], Reproduction], as_json: bool, output: Path | None
) -> bool:
    """Reproduces papers one after the other and prints the comparison. Returns whether no claim failed."""
    from gossipsim.results.report.provenance import format_count
    from gossipsim.testing.verification.claims import FAIL
    from gossipsim.testing.verification.findings import build_comparison_table, reproductions_to_json
    from gossipsim.testing.verification.paper_page import Page

    console = make_console(quiet=as_json)
    page = None if output is None else Page(output)
    reproductions = []
    with console.status("") as status:
        for k, name in enumerate(names, 1):
            status.update(f"{k} of {len(names)}: {name}")
            reproductions.append(run_paper(name))
            if page is not None:
                page.update(reproductions[-1])
    if as_json:
        typer.echo(json.dumps(reproductions_to_json(reproductions), indent=2))
    console.print(build_comparison_table(reproductions))
    seconds = sum(paper.seconds for paper in reproductions)
    findings = [finding for paper in reproductions for finding in paper.findings]
    console.print(f"{format_count(len(findings), 'claim')} in {seconds:.0f} s", highlight=False)
    failed = [finding for finding in findings if finding.verdict == FAIL]
    return all(finding.claim.known_failure and not finding.reason for finding in failed)


def replay(
    folder: Annotated[
        Path, typer.Argument(help="Trace folder written by `Decentralized(trace=...)`.", metavar="FOLDER")
    ],
    script: Annotated[Path, typer.Argument(help="Script that recorded the trace.", metavar="SCRIPT")],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(help="Arguments that the script was run with.", metavar="[ARGUMENTS]", show_default=False),
    ] = None,
) -> None:
    """Replay all ranks of a traced script in one process, bit for bit: gossipsim replay trace train.py

    The ranks take turns, so `breakpoint()` works. If a step differs from the trace or a rank raises an exception, the
    command reports it and exits with code 1.
    """
    if not script.is_file():
        exit_with_error(f"{script}: no such script")
    from gossipsim.integrations.own_loop.replay import replay_script

    with exit_on_error(ValueError):
        outcome = replay_script(folder, script, arguments or [])
    if isinstance(outcome.error, KeyboardInterrupt):  # the user has quit the debugger
        raise outcome.error
    if outcome.error is not None:
        traceback.print_exception(outcome.error)
    typer.echo(outcome.message, err=not outcome.is_identical)
    raise typer.Exit(OK if outcome.is_identical else FAILED)


def bench(
    suites: Annotated[
        list[str] | None, typer.Argument(help="Benchmarks to run. Default: all but gpu and ranks.")
    ] = None,
    repeats: Annotated[int, typer.Option(min=1, help="Interleaved repetitions; the table shows medians.")] = 5,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="JSON file to write after every benchmark.")
    ] = None,
    plot: Annotated[Path | None, typer.Option(help="File for a plot of the measurements: .png, .pdf or .svg.")] = None,
    listing: Annotated[bool, typer.Option("--list", help="List the benchmarks and exit.")] = False,
) -> None:
    """Measure speed on this machine, compared with plain PyTorch loops: gossipsim bench --repeats 7"""
    from gossipsim.cli.bench import SUITES, build_table, describe_suite, run_benchmarks
    from gossipsim.world.gpus import system_allows_forks

    suites = suites or []
    if unknown := sorted(set(suites) - set(SUITES)):
        exit_with_error(f"unknown benchmark {', '.join(unknown)}; available: {', '.join(SUITES)}")
    if plot is not None and plot.suffix not in (".png", ".pdf", ".svg"):
        exit_with_error(f"--plot {plot}: the file name must end in .png, .pdf or .svg")
    for file in (output, plot):
        if file is not None and not file.absolute().parent.is_dir():
            exit_with_error(f"{file}: the folder {file.parent} does not exist; create it first")
    if listing:
        for name in suites or SUITES:
            typer.echo(f"{name:18} {describe_suite(name)}")
        return
    if not system_allows_forks():
        exit_with_error("the benchmarks need forked processes, which macOS can abort; run them on Linux")
    _select_devices(suites)
    stderr = Console(stderr=True)

    def save_results(measured: dict[str, Any]) -> None:
        if output is not None:
            output.write_text(json.dumps(measured, indent=2) + "\n")

    measured = run_benchmarks(repeats, suites, lambda name: stderr.print(f"measuring {name} ..."), save_results)
    if plot is not None:
        from gossipsim.results.report.figures.benchmarks import draw_benchmarks

        draw_benchmarks(measured, plot)
    if as_json:
        typer.echo(json.dumps(measured, indent=2))
        return
    console = make_console()
    console.print(build_table(measured))
    names = ("processor", "cores", "threads per process", "python", "torch", "numpy", "gossipsim")
    console.print("; ".join(f"{name}: {measured['machine'][name]}" for name in names), highlight=False)
    if measured["caution"]:
        console.print(measured["caution"], style="yellow")


def _select_devices(suites: list[str]) -> None:
    """Hides the GPUs from benchmarks of CPUs, which could otherwise not fork ranks after a backward pass."""
    from gossipsim.world.gpus import list_gpus

    if "gpu" not in suites:
        if list_gpus("cuda"):
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
    elif len(suites) > 1:
        exit_with_error("the benchmark gpu needs a command of its own: gossipsim bench gpu")
    elif not list_gpus("cuda"):
        exit_with_error("the benchmark gpu needs a GPU, and this machine has none")
