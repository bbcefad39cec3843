"""A small experiment that many tests vary.

A test can avoid these costs:

    selecting and compiling an engine              engine="loop", unless engines are the subject
    importing torch again                          tests.warm.run, tests.warm.Popen
    a whole run, for one operation of the nodes    tests.nodes.small
    a whole run, for a few rounds of a strategy    tests.strategies.rounds
    reports, plots                                 the fixtures `place` and `blank_plots`
    new ranks per run                              tests.laws.grids.check_layout, tests.mixing.threads
    a full product of parameters                   tests.covering
    hooks that outlast a test                      tests.warm.elsewhere
"""

from __future__ import annotations

import copy
from typing import Any

Config = dict[str, Any]


def spec(path: str, /, **params: Any) -> Config:
    """A class and its params."""
    return {"class": path, "params": params}


def with_params(section: Config, **params: Any) -> Config:
    """A spec with further params."""
    return section | {"params": section["params"] | params}


QUADRATIC = spec("gossipsim.tasks.QuadraticTask", dim=5)
DIGITS = spec("gossipsim.tasks.DigitsSupervisedTask", train_size=200, val_size=20)
SGD = spec("torch.optim.SGD", lr=0.05)
FULL_BATCHES: Config = {"steps": 6, "batch_size": None, "dtype": "float64", "log_every": 1}


def config(
    task: Any = QUADRATIC,
    model: Any = "gossipsim.models.Vector",
    optimizer: Any = SGD,
    *,
    nodes: int = 4,
    topology: Any = "gossipsim.network.ring",
    trainer: Config = FULL_BATCHES,
    **changes: Any,
) -> Config:
    """Six full-batch steps of four nodes on a ring. It shares nothing with its arguments.

    Args:
        trainer: all params of the trainer.
        changes: other sections as they stand in a file, such as strategy, seeds and workflow.
    """
    whole = {
        "name": "small",
        "tasks": [{"task": task, "models": [model], "optimizers": [optimizer]}],
        "trainer": spec("gossipsim.trainers.SupervisedTrainer", **trainer),
        "network": {"nodes": nodes, "topology": topology},
        "workflow": "wf",
    }
    return copy.deepcopy(whole | changes)
