"""Cost of an exchange between real ranks, alone and within a training step."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import torch
from torch import nn

from gossipsim.builder import Parts
from gossipsim.cli.bench.jobs import (
    LR,
    MLP,
    Work,
    Workers,
    build_parts,
    compare_on_ranks,
    make_images_spec,
    make_no_gossip_spec,
    time_on_ranks,
)
from gossipsim.cli.bench.measuring import Figure, Figures, Interleaved, time_calls, time_wall
from gossipsim.mixing import Mix
from gossipsim.world import World
from gossipsim.world.process_group import build_parameter_exchange
from gossipsim.world.transport import Transport

RANKS = 16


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


def measure_ring_step(repeats: int, size: int = RANKS, steps: int = 120) -> Figures:
    """A training step of an MLP with an exchange, compared with a step without one."""
    build_run = partial(build_parts, make_images_spec(), MLP, steps, size, log_every=steps // 2)
    work = {"ring": time_on_ranks(build_run()), "alone": time_on_ranks(build_run(strategy=make_no_gossip_spec()))}
    timings = compare_on_ranks(size, work, repeats)
    return {
        f"{size} ranks: step alone": Figure(timings.median("alone") * 1e3, "ms"),
        f"{size} ranks: step and exchange on a ring": Figure(timings.median("ring") * 1e3, "ms"),
        f"{size} ranks: ring over alone": Figure(timings.ratio("ring", "alone"), "x", at_most=1.8),
    }


def measure_ddp(repeats: int, size: int = RANKS, steps: int = 60) -> Figures:
    """AllReduce and gossip on a complete graph, compared with PyTorch's DistributedDataParallel over gloo."""
    build_run = partial(build_parts, make_images_spec(), MLP, steps, size, log_every=steps // 2)
    all_reduce = {"class": "gossipsim.strategies.AllReduce"}
    runs = {"all_reduce": build_run(strategy=all_reduce), "complete": build_run("complete")}
    gossipsim_work = {name: time_on_ranks(parts) for name, parts in runs.items()}
    ddp_work = partial(time_ddp_step, runs["complete"], max(steps // 4, 2))
    with Workers(size, {"ddp": ddp_work}, "gloo") as gloo, Workers(size, gossipsim_work) as default:
        timings = Interleaved(
            {"ddp": gloo.max_over_ranks("ddp")} | {name: default.max_over_ranks(name) for name in runs},
            repeats,
        )
    step_times = {name: Figure(timings.median(name) * 1e3, "ms") for name in ("ddp", "all_reduce", "complete")}
    return {f"{size} ranks: step of {name}": figure for name, figure in step_times.items()} | {
        f"{size} ranks: AllReduce, times as fast as DDP": Figure(timings.ratio("ddp", "all_reduce"), "x", at_least=4),
        f"{size} ranks: complete graph, times as fast as DDP": Figure(
            timings.ratio("ddp", "complete"), "x", at_least=4
        ),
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


def time_ddp_step(parts: Parts, steps: int, transport: Transport, warm_up: int = 3) -> float:
    """Wall time of a step of DistributedDataParallel, with batches of 32. Requires a gloo process group."""
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(parts.model())
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    inputs, targets = parts.task.train.tensors
    shard = parts.shards[transport.rank]

    def step() -> None:
        batch = shard[torch.randint(len(shard), (32,))]
        optimizer.zero_grad()
        torch.autograd.backward(parts.task.loss_fn(model(inputs[batch]), targets[batch]))
        optimizer.step()

    time_calls(step, warm_up)
    return time_calls(step, steps, time.perf_counter)


# `mix(X)`, compared with copying X, which reads and writes all rows once.

GOALS = {"ring": 2.5, "exponential": 5.0, "complete": 3.0}
SHAPES = ((16, 1_200_000), (64, 101_770), (256, 101_770), (1024, 7_850))


def measure_mixing(repeats: int, shapes: tuple[tuple[int, int], ...] = SHAPES) -> Figures:
    """Time of a mix in one process, compared with a copy (float32), and the speed of the copy."""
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
