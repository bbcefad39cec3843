"""Many small networks on GPUs: compared with a plain loop on the same card, and between numbers of cards.

Everything runs on forked ranks, because a process that has used CUDA cannot fork further ones.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache, partial
from typing import Any

import torch

from gossipsim.cli.bench.jobs import (
    CNN,
    Work,
    Workers,
    build_parts,
    compare_on_ranks,
    make_images_spec,
    make_no_gossip_spec,
    step_cost,
)
from gossipsim.cli.bench.measuring import Figure, Figures, Interleaved, time_calls
from gossipsim.cli.bench.networks import CIFAR, RESNET20, PlainLoop
from gossipsim.cli.bench.one_node import CONTEXT, GPT, MOMENTUM
from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing import Mix
from gossipsim.world import Transport, World
from gossipsim.world.gpus import deterministic_mode, list_gpus, read_synced_clock

Case = tuple[str, dict[str, Any], dict[str, Any], dict[str, Any]]
"""A name, a task, a model, and params of the trainer."""

CROPS = {"augment": ["gossipsim.data.RandomCrop", "gossipsim.data.RandomFlip"]}

CASES: Sequence[Case] = (
    ("CNN", make_images_spec(8192), CNN, {}),
    ("GPT", {"class": "gossipsim.tasks.TextTask", "params": {"context": CONTEXT}}, GPT, {}),
    ("ResNet-20 with random crops", make_images_spec(8192, shape=list(CIFAR)), RESNET20, CROPS),
    ("ResNet-20", make_images_spec(8192, shape=list(CIFAR)), RESNET20, {}),
)


def measure_gpu(
    repeats: int, cases: Sequence[Case] = CASES, sizes: Sequence[int] = (16, 64), steps: int = 10, d: int = 11_000_000
) -> Figures:
    """16 and 64 nodes on a GPU compared with a plain loop, an exchange with a copy, and several GPUs with one."""

    def build_run(case: Case, nodes: int, **trainer_params: Any) -> Parts:
        _, task, model, settings = case
        params: dict[str, Any] = settings | {"batch_size": 16, "log_every": steps, "device": "cuda"} | trainer_params
        return build_parts(task, model, 2 * steps, nodes, momentum=MOMENTUM, **params)

    figures: Figures = {}
    for case in cases:
        for nodes in sizes:
            parts = build_run(case, nodes, strategy=make_no_gossip_spec())
            work: dict[str, Work] = {"ours": partial(_time_step, parts), "plain": _time_plain_loop(parts, steps)}
            timings = compare_on_ranks(1, work, repeats, "cuda")
            goal = 10 if nodes == sizes[-1] else None
            figures[f"{case[0]} N={nodes}: times as fast"] = Figure(timings.ratio("plain", "ours"), "x", at_least=goal)
    ring = build_run(cases[0], 8)
    work = {name: partial(_time_exchange, ring, d, name == "copy") for name in ("mix", "copy")}
    timings = compare_on_ranks(1, work, repeats, "cuda")
    figures[f"exchange of 8 x {d:,}: over a copy"] = Figure(timings.ratio("mix", "copy"), "x", at_most=2)
    return figures | _measure_several_gpus(build_run(cases[-1], sizes[-1]), f"{cases[-1][0]} N={sizes[-1]}", repeats)


def _measure_several_gpus(parts: Parts, name: str, repeats: int) -> Figures:
    if not (counts := [count for count in (2, 4) if count <= len(list_gpus("cuda"))]):
        return {}
    with ExitStack() as stack:
        groups = {
            n: stack.enter_context(Workers(n, {"step": partial(_time_step, parts)}, device="cuda"))
            for n in (1, *counts)
        }
        timings = Interleaved({str(n): group.max_over_ranks("step") for n, group in groups.items()}, repeats)
    return {f"{name}: {n} GPUs, times as fast as one": Figure(timings.ratio("1", str(n)), "x") for n in counts}


def _time_step(parts: Parts, transport: Transport) -> float:
    with deterministic_mode(transport.device):
        return step_cost(parts, transport).wall


def _time_plain_loop(parts: Parts, steps: int) -> Work:
    loop = cache(partial(PlainLoop, parts))
    return lambda transport: loop(transport.device).step_seconds(steps, partial(read_synced_clock, transport.device))


def _time_exchange(parts: Parts, d: int, copies: bool, transport: Transport) -> float:
    """The time of an exchange, or of a copy of the rows."""
    X, mix = torch.ones(parts.count, d, device=transport.device), Mix(World(parts.count, transport), parts.network)
    action: Callable[[torch.Tensor], object] = torch.clone if copies else mix.update
    action(X)
    return time_calls(partial(action, X), 10, partial(read_synced_clock, transport.device))
