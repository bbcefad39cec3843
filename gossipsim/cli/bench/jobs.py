"""Shared by the benchmarks: random data, configurations of runs, and ranks that are reused."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, Literal
from unittest.mock import patch

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from gossipsim.cli.bench.measuring import Action, Interleaved
from gossipsim.data.sparse import SparseDataset
from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing.kernel import compile_kernels
from gossipsim.spec.config import plan
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.world.launcher import Emit, Ranks, wait_for_ranks
from gossipsim.world.transport import SingleProcessTransport, Transport

LR = 0.05
NEVER = 1 << 30


class RandomImages:
    """Random images with the shape of MNIST, or another one."""

    num_classes = 10
    val = test = None

    def __init__(self, samples: int = 20_000, shape: Sequence[int] = (1, 28, 28)) -> None:
        self.input_shape = tuple(shape)
        rng = torch.Generator().manual_seed(0)
        images = torch.randn(samples, *self.input_shape, generator=rng)
        self.train = TensorDataset(images, torch.randint(0, self.num_classes, (samples,), generator=rng))

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """Cross-entropy."""
        return functional.cross_entropy(output, target)

    def closed_form(self, outputs: int) -> ClosedForm:
        return ClosedForm("softmax")

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        return {}


class RandomVectors:
    """Random vectors in two classes, for a model with one logit."""

    num_classes = 2
    val = test = None

    def __init__(self, samples: int, dim: int = 57) -> None:
        rng = torch.Generator().manual_seed(0)
        self.input_shape = (dim,)
        vectors = torch.randn(samples, dim, generator=rng)
        self.train = TensorDataset(vectors, torch.randint(0, 2, (samples,), generator=rng))

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """Binary cross-entropy."""
        return functional.binary_cross_entropy_with_logits(output, target.to(output.dtype))

    def closed_form(self, outputs: int) -> ClosedForm | None:
        return ClosedForm("logistic") if outputs == 1 else None

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        return {}


class SparseVectors(RandomVectors):
    """Random sparse binary vectors in two classes, with the size of common data sets."""

    loop_only = "the inputs are sparse"

    def __init__(self, samples: int, dim: int, filled: int) -> None:
        rng = np.random.default_rng(0)
        self.input_shape = (dim,)
        columns = np.sort(rng.integers(0, dim // filled, (samples, filled)) + np.arange(filled) * (dim // filled))
        row_starts = np.arange(0, samples * filled + 1, filled)
        features = csr_array((np.ones(samples * filled), columns.ravel(), row_starts), shape=(samples, dim))
        self.train: TensorDataset = SparseDataset(features, torch.from_numpy(rng.integers(0, 2, samples)))


LOGISTIC = {"class": "gossipsim.models.LogisticRegression"}
MLP = {"class": "gossipsim.models.MLP", "params": {"hidden": [128]}}
CNN = {"class": "gossipsim.models.CNN"}
VECTOR = {"class": "gossipsim.models.Vector"}


def make_images_spec(samples: int = 20_000, **params: Any) -> dict[str, Any]:
    """The spec of :class:`RandomImages`."""
    return {"class": f"{__name__}.RandomImages", "params": {"samples": samples, **params}}


def build_parts(
    task: dict[str, Any],
    model: dict[str, Any],
    steps: int,
    nodes: int = 1,
    topology: str = "ring",
    strategy: dict[str, Any] | None = None,
    momentum: float = 0.0,
    optimizer: dict[str, Any] | None = None,
    **trainer: Any,
) -> Parts:
    """The parts of a run, by default with SGD, batches of 32, and evaluations only at the start and end."""
    sgd = {"class": "torch.optim.SGD", "params": {"lr": LR, "momentum": momentum}}
    settings = {"steps": steps, "batch_size": 32, "eval_every": None, "log_every": 10, "local_eval": False}
    config = {
        "name": "bench",
        "tasks": [{"task": task, "models": [model], "optimizers": [optimizer or sgd]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": settings | trainer},
        "network": {"nodes": nodes, "topology": f"gossipsim.network.{topology}"},
        "strategy": strategy or {"class": "gossipsim.strategies.LocalThenGossip"},
    }
    return Parts(plan(config).runs[0])


def make_no_gossip_spec() -> dict[str, Any]:
    """The spec of a strategy without communication."""
    return {"class": "gossipsim.strategies.LocalThenGossip", "params": {"local_steps": NEVER}}


@dataclass
class Cost:
    """Seconds per step of a process, measured between the first and the last record."""

    wall: float
    cpu: float


def train_with_clocks(parts: Parts, transport: Transport | None = None) -> list[tuple[int, float, float]]:
    """Trains like an ordinary run, with its files. Returns step, wall and CPU clock of the first and last record."""
    marks: list[tuple[int, float, float]] = []

    def mark(message: dict[str, Any]) -> None:
        step = message.get("step", 0) if "loss" in message else 0  # otherwise, the message is about an evaluation
        if step > 0 and (not marks or step == message["total"]):  # reading the clocks takes longer than a small step
            marks.append((step, time.perf_counter(), time.process_time()))

    with tempfile.TemporaryDirectory(prefix="gossipsim-bench-") as folder:
        parts.trainer.fit(parts, transport or SingleProcessTransport(), Path(folder), mark)
    return marks


def step_cost(parts: Parts, transport: Transport | None = None) -> Cost:
    """Cost of a step in this process, including records, without start and evaluations."""
    (first, wall, cpu), *_, (last, wall_after, cpu_after) = train_with_clocks(parts, transport)
    return Cost((wall_after - wall) / (last - first), (cpu_after - cpu) / (last - first))


Work = Callable[[Transport], float]
"""Executed by a rank. Returns a measured value."""


class Workers:
    """Forked ranks that execute named pieces of work.

    Args:
        transport: Value of GOSSIPSIM_TRANSPORT. None: the default.
    """

    def __init__(self, size: int, work: Mapping[str, Work], transport: str | None = None, device: str = "cpu") -> None:
        def target(link: Transport, emit: Emit, name: str) -> None:
            emit({"rank": link.rank, "value": work[name](link)})

        compile_kernels()
        with patch.dict(os.environ, {"GOSSIPSIM_TRANSPORT": transport}) if transport else nullcontext():
            self._ranks = Ranks(size, target, device=device)

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, *_: object) -> None:
        self._ranks.stop()

    def max_over_ranks(self, name: str) -> Action:
        """Executes the work and returns the largest value of all ranks."""
        return lambda: max(self._execute(name))

    def mean(self, name: str) -> Action:
        """Executes the work and returns the mean value of all ranks."""
        return lambda: fmean(self._execute(name))

    def _execute(self, name: str) -> list[float]:
        """Executes the work and returns the value of each rank.

        Raises:
            RuntimeError: if a rank failed.
        """
        by_rank: dict[int, float] = {}
        self._ranks.begin(name)
        while self._ranks.busy:
            wait_for_ranks([self._ranks], timeout=1.0)
            by_rank |= {message["rank"]: message["value"] for message in self._ranks.poll()}
        if self._ranks.failure is not None:
            raise RuntimeError(f"bench: {self._ranks.size} ranks failed: {self._ranks.failure}")
        return [by_rank[rank] for rank in sorted(by_rank)]


def time_cpu(parts: Parts) -> Action:
    """CPU time of a step in this process."""
    return lambda: step_cost(parts).cpu


def time_on_ranks(parts: Parts, clock: Literal["wall", "cpu"] = "wall") -> Work:
    """Time of a step on ranks. The data is loaded now, so that ranks forked later share it."""
    parts.task  # noqa: B018
    return lambda transport: getattr(step_cost(parts, transport), clock)


def compare_on_ranks(size: int, work: Mapping[str, Work], repeats: int, device: str = "cpu") -> Interleaved:
    """Measures the pieces of work in turns, by the slowest rank."""
    with Workers(size, work, device=device) as workers:
        return Interleaved({name: workers.max_over_ranks(name) for name in work}, repeats)


class Residual(nn.Module):
    """A network with a cast, a division, a residual sum and a log-softmax."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.inner, self.last = nn.Linear(64, 32), nn.Linear(32, 32), nn.Linear(32, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.first(x.float() / 2).relu()
        output: torch.Tensor = self.last(hidden + self.inner(hidden).relu()).log_softmax(1)
        return output
