"""Whole jobs as users run them: one call of `gossipsim.train` with default records, from the data to the files."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim import models, tasks
from gossipsim.api.training import train
from gossipsim.cli.bench.jobs import Residual
from gossipsim.cli.bench.measuring import Figure, Figures, quiet_folder
from gossipsim.tasks.downloads import MissingDataError

LEARNING_RATE = 0.05
SGD = {"class": "torch.optim.SGD", "params": {"lr": LEARNING_RATE}}
BALL = {"class": "gossipsim.optim.constraints.L2", "params": {"radius": 20.0}}
FRANK_WOLFE = {"class": "gossipsim.optim.StochasticFrankWolfe", "params": {"lr": LEARNING_RATE, "constraint": BALL}}
SMALL_MLP = {"class": "gossipsim.models.MLP", "params": {"hidden": [32]}}


@dataclass(frozen=True)
class Job:
    """A call in one process, by default with gossip on a ring.

    Attributes:
        data: Builds the task or the training set.
        settings: The params of the trainer.
        arguments: Further arguments of `gossipsim.train`.
    """

    model: Any
    data: Callable[[], Any]
    nodes: int
    settings: Mapping[str, Any]
    seeds: int = 1
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def run(self, metric: str = "train_loss") -> tuple[float, list[float]]:
        """The CPU seconds of the job, and the last value of a metric for each seed."""
        overrides = {f"trainer.params.{name}": value for name, value in self.settings.items()}
        arguments = {"optimizer": SGD, "nodes": self.nodes, "seeds": range(self.seeds), **self.arguments}
        with quiet_folder() as folder:
            started, overrides["workflow"] = time.process_time(), folder
            results = train(self.model, self.data(), processes=1, overrides=overrides, **arguments)
            return time.process_time() - started, [run.last[metric] for run in results.runs]


def _draw_samples() -> tuple[Tensor, Tensor]:
    inputs = torch.randn(4096, 64, generator=torch.Generator().manual_seed(0))
    return inputs, inputs[:, :10].argmax(1)


_MNIST = Job(models.CNN, partial(tasks.MNISTSupervisedTask, test_size=1000), 16, {"epochs": 1})

JOBS = {
    "mnist_sgd": _MNIST,
    "mnist_frank_wolfe": replace(_MNIST, arguments={"optimizer": FRANK_WOLFE}),
    "tiny_runs": Job(SMALL_MLP, tasks.DigitsSupervisedTask, 8, {"epochs": 10}, seeds=100),
    "convex": Job(models.Vector, tasks.LogisticTask, 8, {"steps": 20_000, "batch_size": None, "eval_every": None}),
    "convex_each_round": Job(models.Vector, tasks.LogisticTask, 8, {"steps": 1000, "batch_size": None}),
    "own_spelling": Job(Residual, _draw_samples, 16, {"epochs": 40}, arguments={"loss": nn.functional.nll_loss}),
}


def measure_whole_jobs(repeats: int, jobs: Mapping[str, Job] = JOBS) -> Figures:
    """CPU time of whole calls of `gossipsim.train`, with their checks, evaluations and files.

    Jobs whose data set is missing and cannot be downloaded are left out.
    """
    figures: Figures = {}
    for name, job in jobs.items():
        try:
            job.run()  # loads the data and compiles
            figures[name] = Figure(median(job.run()[0] for _ in range(repeats)), "s")
        except MissingDataError:
            continue
    return figures
