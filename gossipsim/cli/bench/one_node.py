"""Training of small image and language models, compared with plain PyTorch loops."""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import DataLoader, Dataset

from gossipsim.cli.bench.jobs import CNN, MLP, build_parts, make_images_spec, time_cpu
from gossipsim.cli.bench.measuring import Figure, Figures, Interleaved, time_calls
from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.locate import locate

BATCH, MOMENTUM = 64, 0.9
CASES = (("mlp", MLP, 410), ("cnn", CNN, 110))

GPT = {"class": "gossipsim.models.GPT", "params": {"width": 64, "layers": 2, "heads": 4}}
ADAMW = {"class": "torch.optim.AdamW", "params": {"lr": 3e-3}}
CONTEXT, SEQUENCES = 64, 16


def measure_one_node(repeats: int, cases: tuple[tuple[str, dict[str, Any], int], ...] = CASES) -> Figures:
    """An MLP and a CNN on images of MNIST's shape, batch 64: CPU time of a step, one thread each."""
    figures: Figures = {}
    for name, model, steps in cases:
        parts = build_parts(make_images_spec(), model, steps, momentum=MOMENTUM, batch_size=BATCH)
        loader_steps = max(steps // 4, 2)
        bare, loader = BareLoop(parts), _LoaderLoop(parts)
        timings = Interleaved(
            {
                "ours": time_cpu(parts),
                "bare": partial(bare.step_seconds, steps),
                "loader": partial(loader.step_seconds, loader_steps),
            },
            repeats,
        )
        figures |= {
            f"{name}: step": Figure(timings.median("ours") * 1e6, "us"),
            f"{name}: step of a bare loop": Figure(timings.median("bare") * 1e6, "us"),
            f"{name}: step with a DataLoader": Figure(timings.median("loader") * 1e6, "us"),
            f"{name}: over a bare loop": Figure(timings.ratio("ours", "bare"), "x", at_most=1.05),
            f"{name}: times as fast as with a DataLoader": Figure(timings.ratio("loader", "ours"), "x", at_least=6),
        }
    return figures


class Training:
    """A PyTorch training step with the model, optimizer and data of a run."""

    def __init__(self, parts: Parts, device: torch.device | str = "cpu") -> None:
        self.model, self.loss = parts.model().to(device), parts.task.loss_fn
        self.optimizer, _ = parts.optimizer(self.model)
        self.batch: int = parts.trainer.batch_size
        self.inputs, self.targets = parts.task.train.tensors

    def step(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.loss(self.model(inputs), targets))
        self.optimizer.step()


class BareLoop(Training):
    """A plain loop over tensors in memory, with a permutation and index_select."""

    def step_seconds(self, steps: int) -> float:
        samples = len(self.inputs)
        started = time.process_time()
        order, position = torch.randperm(samples), 0
        for _ in range(steps):
            if position + self.batch > samples:
                order, position = torch.randperm(samples), 0
            batch = order[position : position + self.batch]
            position += self.batch
            self.step(self.inputs.index_select(0, batch), self.targets.index_select(0, batch))
        return (time.process_time() - started) / steps


class _LoaderLoop(Training):
    """A plain loop with a DataLoader that returns single items, like the data sets of torchvision."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self.loader = DataLoader(_ByteImages(len(self.inputs)), self.batch, shuffle=True)

    def step_seconds(self, steps: int) -> float:
        batches = iter(self.loader)
        self.step(*next(batches))
        return time_calls(lambda: self.step(*next(batches)), steps)


class _ByteImages(Dataset[tuple[torch.Tensor, int]]):
    """Images stored as bytes, converted to tensors and normalized one at a time."""

    def __init__(self, samples: int) -> None:
        rng = np.random.default_rng(0)
        self.pixels = rng.integers(0, 256, (samples, 28, 28), dtype=np.uint8)
        self.labels = rng.integers(0, 10, samples).tolist()
        self.transform = _build_transform()

    def __len__(self) -> int:
        return len(self.pixels)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return self.transform(self.pixels[index]), self.labels[index]


def _build_transform() -> Callable[[NDArray[np.uint8]], torch.Tensor]:
    """ToTensor and Normalize of torchvision, or an equivalent function if it is not installed."""
    if importlib.util.find_spec("torchvision") is None:
        return lambda pixels: torch.from_numpy(pixels).unsqueeze(0).float().div(255).sub_(0.1307).div_(0.3081)
    image = locate("PIL.Image.fromarray")
    names = ("Compose", "ToTensor", "Normalize")
    compose, to_tensor, normalize = (locate(f"torchvision.transforms.{name}") for name in names)
    pipeline = compose([to_tensor(), normalize((0.1307,), (0.3081,))])
    return lambda pixels: pipeline(image(pixels))


def measure_language_model(repeats: int, steps: int = 48, nodes: int = 8, model: dict[str, Any] = GPT) -> Figures:
    """A GPT with AdamW on Python's help, batches of 16 x 64 bytes: CPU time of a step, one thread each."""
    text = {"class": "gossipsim.tasks.TextTask", "params": {"context": CONTEXT}}
    one_node_parts, many_node_parts = (
        build_parts(text, model, run_steps, count, optimizer=ADAMW, batch_size=SEQUENCES, log_every=1)
        for count, run_steps in ((1, steps), (nodes, max(steps // 4, 4)))
    )
    bare = BareLoop(one_node_parts)
    timings = Interleaved(
        {"one": time_cpu(one_node_parts), "many": time_cpu(many_node_parts), "bare": partial(bare.step_seconds, steps)},
        repeats,
    )
    label = f"{nodes} nodes in one process"
    return {
        "step": Figure(timings.median("one") * 1e6, "us"),
        "tokens per second": Figure(SEQUENCES * CONTEXT / timings.median("one"), "1/s"),
        "over a bare loop": Figure(timings.ratio("one", "bare"), "x", at_most=1.03),
        f"{label}: over {nodes} bare steps": Figure(timings.ratio("many", "bare") / nodes, "x", at_most=1.05),
    }
