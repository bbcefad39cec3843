"""Neural networks: local steps of several nodes, compared with a plain PyTorch loop over the nodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from gossipsim.cli.bench.jobs import CNN, MLP, build_parts, make_images_spec, make_no_gossip_spec, time_cpu
from gossipsim.cli.bench.measuring import Figure, Figures, Interleaved
from gossipsim.cli.bench.one_node import MOMENTUM, Training
from gossipsim.data.augment import Augmentation
from gossipsim.experiments.builder.parts import Parts
from gossipsim.utils.torch_private import has_native_bf16

MNIST, CIFAR = (1, 28, 28), (3, 32, 32)
RESNET20, RESNET18, VGG11 = ({"class": f"gossipsim.models.{name}"} for name in ("ResNet20", "ResNet18", "VGG11"))


class Case(NamedTuple):
    """A model and the size of its measurement.

    Attributes:
        goals: Speedup over the plain loop, by variant.
    """

    name: str
    model: dict[str, Any]
    shape: tuple[int, ...]
    batch: int
    nodes: int
    steps: int
    goals: dict[str, float]


VARIANTS: dict[str, dict[str, Any]] = {
    "fast": {"engine": "fast"},
    "fast in bf16": {"engine": "fast", "precision": "bf16"},
    "loop": {"engine": "loop"},
}

CASES = (
    Case("CNN", CNN, MNIST, 16, 16, 40, {"fast": 4.5}),
    Case("CNN", CNN, MNIST, 64, 16, 20, {"fast": 2.5}),
    Case("MLP", MLP, MNIST, 16, 32, 100, {"fast": 3, "loop": 0.97}),
    Case("MLP", MLP, MNIST, 64, 32, 50, {"fast": 2, "fast in bf16": 6}),
    Case("ResNet-20", RESNET20, CIFAR, 32, 2, 2, {"fast": 1.3, "fast in bf16": 2.3}),
    Case("VGG-11", VGG11, CIFAR, 32, 2, 1, {"fast": 1, "fast in bf16": 2}),
    Case("ResNet-18", RESNET18, CIFAR, 32, 2, 1, {"fast": 1, "fast in bf16": 2}),
)


def measure_networks(repeats: int, cases: Sequence[Case] = CASES) -> Figures:
    """MLPs, CNNs and ResNets: CPU time of a node's step without gossip, compared with a plain float32 loop."""
    figures: Figures = {}
    has_bf16 = has_native_bf16()  # emulated, a step takes minutes
    for case in cases:
        data = make_images_spec(min(case.nodes * case.batch * case.steps, 60_000), shape=list(case.shape))
        build_run = partial(
            build_parts,
            data,
            case.model,
            2 * case.steps,
            case.nodes,
            "ring",
            make_no_gossip_spec(),
            MOMENTUM,
            batch_size=case.batch,
            log_every=case.steps,
            log={"nodes": case.steps},  # a run has about 100 snapshots, which here would be one per step
        )
        runs = {
            variant: time_cpu(build_run(**VARIANTS[variant]))
            for variant in case.goals
            if has_bf16 or "bf16" not in variant
        }
        timings = Interleaved(runs | {"plain": partial(PlainLoop(build_run()).step_seconds, case.steps)}, repeats)
        name = f"{case.name}, batch {case.batch}"
        figures[f"{name}: step of a plain loop"] = Figure(timings.median("plain") / case.nodes * 1e3, "ms")
        for variant in runs:
            figures[f"{name}: {variant}, times as fast"] = Figure(
                timings.ratio("plain", variant), "x", at_least=case.goals[variant]
            )
    return figures


class PlainLoop:
    """One model and one optimizer per node, which take their steps in turn."""

    def __init__(self, parts: Parts, device: torch.device | str = "cpu") -> None:
        self._nodes = [(Training(parts, device), shard.to(device)) for shard in parts.shards]
        self._inputs, self._targets = (values.to(device) for values in parts.task.train.tensors)
        self._augment = Augmentation.of(parts.trainer.augment)
        self._classes = parts.task.num_classes

    def step_seconds(self, steps: int, clock: Callable[[], float] = time.process_time) -> float:
        """The time of one step of all nodes."""
        started = clock()
        for _ in range(steps):
            for node, shard in self._nodes:
                batch = shard[torch.randint(len(shard), (node.batch,), device=shard.device)]
                samples = self._inputs.index_select(0, batch), self._targets.index_select(0, batch)
                node.step(*self._augment(*samples, self._classes, torch.default_generator))
        return (clock() - started) / steps
