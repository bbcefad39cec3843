"""Benchmarks for `gossipsim bench`: speed compared with plain PyTorch loops on the same machine.

Results are medians of interleaved runs. Ratios are more reliable than absolute times, which depend on the load.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from rich.table import Table

from gossipsim.cli.bench import exchange, gpu, many_nodes, networks, one_node, optimizers, startup
from gossipsim.cli.bench.measuring import Figures, OthersWork, caution, machine
from gossipsim.world import one_thread

SUITES: dict[str, Callable[[int], Figures]] = {
    "one_node": one_node.one_node,
    "many_nodes": many_nodes.against_naive,
    "engines": many_nodes.engines,
    "linear_models": many_nodes.linear_models,
    "networks": networks.networks,
    "language": one_node.language,
    "thousand_nodes": many_nodes.thousand,
    "scaling": many_nodes.scaling,
    "mixing": exchange.mixing,
    "exchange": exchange.exchange,
    "ring_step": exchange.ring_step,
    "ddp": exchange.ddp,
    "startup": startup.startup,
    "many_ranks": startup.many_ranks,
    "frank_wolfe_step": optimizers.frank_wolfe_step,
    "nuclear_lmo": optimizers.nuclear_lmo,
    "polar_factor": optimizers.polar_factor,
    "gpu": gpu.gpu,
}


def measure(
    repeats: int = 5,
    suites: list[str] | None = None,
    tell: Callable[[str], None] = lambda _: None,
    keep: Callable[[dict[str, Any]], None] = lambda _: None,
) -> dict[str, Any]:
    """Runs benchmarks. Times are medians over `repeats`, ratios are medians of the ratios of consecutive runs.

    Args:
        suites: Names of the benchmarks. None: all but "gpu".
        tell: Called with the name of each benchmark before it starts.
        keep: Called after each benchmark with all results so far.

    Returns:
        JSON values: `machine`, `repeats`, `caution` (a warning about the load of the machine, or None), and `suites`.
            Each suite has `figures` ({name: value, unit, goal, holds}), its duration in `seconds`, and the number of
            cores used by `others`.
    """
    import torch._dynamo  # noqa: F401  imported by the first optimizer, which is not measured

    measured: dict[str, Any] = {"machine": {}, "caution": None, "repeats": repeats, "suites": {}}
    with one_thread():
        measured["machine"] = machine()
        for name in suites or [name for name in SUITES if name != "gpu"]:
            tell(name)
            measured["suites"][name] = _suite(name, repeats)
            others = [suite["others"] for suite in measured["suites"].values()]
            measured["caution"] = caution(others, measured["machine"]["cores"])
            keep(measured)
    return measured


def _suite(name: str, repeats: int) -> dict[str, Any]:
    others, started = OthersWork(), time.perf_counter()
    figures = {figure: value.as_dict() for figure, value in SUITES[name](repeats).items()}
    return {"figures": figures, "seconds": time.perf_counter() - started, "others": others.cores()}


def summary_of(name: str) -> str:
    """The first line of a benchmark's docstring."""
    return (SUITES[name].__doc__ or "").strip().splitlines()[0]


def table(measured: dict[str, Any]) -> Table:
    """The results as a table for the terminal."""
    shown = Table("benchmark", "figure", "value", "unit", "goal", "holds")
    for name, suite in measured["suites"].items():
        for figure, about in suite["figures"].items():
            verdict = {None: "", True: "yes", False: "[red]no[/red]"}[about["holds"]]
            shown.add_row(name, figure, f"{about['value']:,.4g}", about["unit"], about["goal"] or "", verdict)
        shown.add_section()
    return shown
