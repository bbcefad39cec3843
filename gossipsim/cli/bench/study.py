"""A whole tuned study, over the time that its unavoidable matrix products take on this processor."""

from __future__ import annotations

import time
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch

from gossipsim.cli.bench.measuring import Figure, Figures, quiet_folder, time_calls
from gossipsim.experiments.launch import run
from gossipsim.results import Run
from gossipsim.tasks.downloads import MissingDataError

NODES = 8
BATCH_SIZE = 64
HIDDEN = 64
CLASSES = 10

BALL = {"class": "L2", "params": {"radius": "auto*30"}}
OPTIMIZERS = [
    {"name": "SGD", "class": "SGD", "params": {"momentum": 0.9}, "tune": {"lr": [0.05, 0.1]}},
    {"name": "Muon", "class": "Muon", "params": {"adam_lr": 0.009}, "tune": {"lr": [0.02, 0.06]}},
    {"name": "Scion", "class": "Scion", "params": {"radius": 30}, "tune": {"lr": [0.003, 0.009]}},
    {
        "name": "Frank-Wolfe",
        "class": "StochasticFrankWolfe",
        "params": {"constraint": BALL, "rescale": "gradient"},
        "tune": {"lr": [0.3, 0.9]},
    },
]


@dataclass(frozen=True)
class SmallStudy:
    """A part of `optimizers_mnist`: two candidates of four optimizers with gossip, and the winners on another seed.

    Attributes:
        inputs: Numbers per sample.
        sizes: Samples of the training, validation and test set.
    """

    task: str = "MNISTSupervisedTask"
    inputs: int = 784
    sizes: tuple[int, int, int] = (50_000, 5000, 5000)
    steps: int = 108
    eval_every: int = 36
    eval_samples: int = 2000

    def build_config(self) -> dict[str, Any]:
        sizes = dict(zip(("train_size", "val_size", "test_size"), self.sizes, strict=True))
        model = {"class": "MLP", "params": {"hidden": [HIDDEN]}}
        records = {"eval_every": self.eval_every, "eval_samples": self.eval_samples, "local_eval": False}
        params = {"steps": self.steps, "batch_size": BATCH_SIZE, "log_every": self.eval_every, **records}
        return {
            "name": "study",
            "tasks": [{"task": {"class": self.task, "params": sizes}, "models": [model], "optimizers": OPTIMIZERS}],
            "trainer": {"class": "SupervisedTrainer", "params": params},
            "network": {"nodes": NODES, "topology": "ring"},
            "strategy": "LocalThenGossip",
            "selection": {"metric": "val_accuracy", "seeds": [100]},
            "seeds": [0],
        }

    def count_flops(self, result: Run) -> float:
        """The operations in the matrix products of a run that no method can avoid."""
        first_layer = 2 * self.inputs * HIDDEN
        second_layer = 2 * HIDDEN * CLASSES
        forward = first_layer + second_layer
        backward = first_layer + 2 * second_layer  # the inputs need no gradient
        evaluated = [size + (len(result.history) - 1) * min(size, self.eval_samples) for size in self.sizes]
        flops = result.last["sample_gradients"] * (forward + backward) + sum(evaluated) * forward
        if "fw_gap" in result.last:
            flops += evaluated[0] * backward
        if result.labels["optimizer"].startswith(("Muon", "Scion")):  # a polar factor takes at least two products
            flops += result.last["gradient_evals"] * 2 * HIDDEN * first_layer
        return flops

    def measure(self) -> tuple[float, float]:
        """The CPU seconds of the study, and of its floor."""
        rate_before = measure_product_rate(self.inputs)
        with quiet_folder() as folder:
            started = time.process_time()
            results = run(self.build_config(), workflow=folder, on_error="raise")
            seconds = time.process_time() - started
            flops = sum(map(self.count_flops, results.runs))
        rate = (rate_before + measure_product_rate(self.inputs)) / 2
        return seconds, flops / rate


def measure_product_rate(inputs: int) -> float:
    """Operations per CPU second in torch's product of a batch with the first layer, both in the cache."""
    batch = torch.ones(BATCH_SIZE, inputs)
    weight = torch.ones(inputs, HIDDEN)
    out = torch.empty(BATCH_SIZE, HIDDEN)
    return 2 * BATCH_SIZE * inputs * HIDDEN / time_calls(lambda: torch.mm(batch, weight, out=out), 1000)


def measure_study(repeats: int, study: SmallStudy | None = None) -> Figures:
    """CPU time of a tuned study of 12 runs on MNIST, and its floor: the unavoidable products at torch's best rate.

    Nothing is measured if the data set is missing and cannot be downloaded.
    """
    study = study or SmallStudy()
    try:
        study.measure()  # compiles
    except MissingDataError:
        return {}
    pairs = [study.measure() for _ in range(repeats)]
    return {
        "study": Figure(median(seconds for seconds, _ in pairs), "s"),
        "floor": Figure(median(floor for _, floor in pairs), "s"),
        "study over its floor": Figure(median(seconds / floor for seconds, floor in pairs), "x"),
    }
