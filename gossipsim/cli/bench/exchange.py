"""Cost of an exchange between real ranks, and of a mix in one process."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from gossipsim.cli.bench.jobs import MLP, Work, Workers, build_parts, make_images_spec
from gossipsim.cli.bench.measuring import Figure, Figures, Interleaved, time_calls, time_wall
from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing import Mix
from gossipsim.world import World
from gossipsim.world.parameter_exchange import build_parameter_exchange
from gossipsim.world.transport import Transport

RANKS = 16

GOALS = {"ring": 2.5, "exponential": 5.0, "complete": 3.0}
SHAPES = ((16, 1_200_000), (64, 101_770), (256, 101_770), (1024, 7_850))


def measure_exchange(repeats: int, size: int = RANKS, rounds: int = 40) -> Figures:
    """CPU time of an exchange on a ring, for an MLP with 101,770 parameters."""
    parts = build_parts(make_images_spec(), MLP, 1, size)
    parts.network.matrix(0)
    shapes = [p.shape for p in parts.model().parameters()]
    work: dict[str, Work] = {
        "ours": lambda transport: _measure_cpu_seconds(_build_exchange(parts, transport), transport, rounds),
        "naive": lambda transport: _measure_cpu_seconds(build_parameter_exchange(shapes, transport), transport, rounds),
    }
    with Workers(size, work, "gloo") as gloo, Workers(size, work) as default:
        timings = Interleaved(
            {
                "naive": gloo.mean("naive"),
                "gloo": gloo.mean("ours"),
                "default": default.mean("ours"),
            },
            repeats,
        )
    return {
        "isend and irecv per parameter: CPU time of a node's exchange": Figure(timings.median("naive") * 1e6, "us"),
        "over gloo: CPU time of a node's exchange": Figure(timings.median("gloo") * 1e6, "us"),
        "by default: CPU time of a node's exchange": Figure(timings.median("default") * 1e6, "us"),
        "over gloo, of isend and irecv": Figure(timings.ratio("gloo", "naive"), "x", at_most=0.7),
        "by default, of isend and irecv": Figure(timings.ratio("default", "naive"), "x", at_most=0.3),
    }


def _build_exchange(parts: Parts, transport: Transport) -> Callable[[], object]:
    """An exchange of gossipsim with the same parameters."""
    d = sum(p.numel() for p in parts.model().parameters())
    mix, X = Mix(World(parts.count, transport), parts.network), torch.ones(1, d)
    return lambda: mix(X, out=X)


def _measure_cpu_seconds(action: Callable[[], object], transport: Transport, rounds: int) -> float:
    """CPU time of this process per round, after a first one. All ranks start together."""
    action()
    transport.gather(torch.zeros(1))
    return time_calls(action, rounds)


def measure_mixing(repeats: int, shapes: tuple[tuple[int, int], ...] = SHAPES) -> Figures:
    """Time of a mix in one process, compared with a copy (float32), and the speed of the copy.

    A copy of X reads and writes all rows once, which is the least that `mix(X)` must do.
    """
    figures: Figures = {}
    for nodes, d in shapes:
        X = torch.randn(nodes, d, generator=torch.Generator().manual_seed(0))
        out = torch.empty_like(X)
        actions = {"copy": time_wall(partial(out.copy_, X))}
        for topology in GOALS:
            mix = Mix(World(nodes), build_parts(make_images_spec(), MLP, 1, nodes, topology).network)
            actions[topology] = time_wall(partial(mix, X, out))
        timings = Interleaved(actions, max(repeats, 7))
        figures[f"{nodes} x {d:,}: copy"] = Figure(2 * X.nbytes / timings.median("copy") / 1e9, "GB/s")
        for topology, goal in GOALS.items():
            ratio = Figure(timings.ratio(topology, "copy"), "x", at_most=goal)
            figures[f"{nodes} x {d:,}: {topology}, over copy"] = ratio
    return figures
