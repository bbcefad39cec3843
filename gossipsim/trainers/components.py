"""The interface of trainers, and their inputs, which `build_components` builds from the specs of a run.

A trainer has the method `fit` of `SupervisedTrainer`. Its attributes with the names of :class:`TrainerConfig` determine
how the nodes are built and checked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from gossipsim.data.columns import Pair, Values
from gossipsim.engines.reading import cast_tensor
from gossipsim.nodes import NodeConfig
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.trainer_options import TrainerOptions
from gossipsim.tasks.task import Optimum, Task
from gossipsim.trainers.algorithm import Algorithm


class SampleSets(NamedTuple):
    """(inputs, targets) of the training set, and of the held-out sets by name."""

    train: Pair
    held_out: dict[str, Pair]

    def to(self, device: torch.device, dtype: torch.dtype) -> SampleSets:
        """The samples on a device, with floating-point numbers in `dtype`."""
        held_out = {name: cast_samples(tensors, device, dtype) for name, tensors in self.held_out.items()}
        return SampleSets(cast_samples(self.train, device, dtype), held_out)


@dataclass(frozen=True)
class Components:
    """Everything that one run trains with.

    Attributes:
        run: The specs. Formulas of the length of the run, such as "=steps", are evaluated unless it has a budget.
        shards: The training samples of each node, as index tensors.
        test_shards: The test samples of each node, split like the training set; None: no split.
        shifted_test_inputs: The test inputs as their nodes see them; None without a feature shift.
        node_config: How to build the model and the optimizer of a node.
        optimum: x* and f* of the honest nodes' mean objective, if they are known.
        epoch_length: Local steps per epoch; None if the trainer is not a `SupervisedTrainer`.
        watched: The metric for `patience`, `keep_best` and a scheduler that needs one; None without any of these.
        description: Fields of summary.json: split, shards, network, warnings.
        stays_feasible: Whether built-in code alone moves the nodes, and is known to keep them in their sets.
    """

    run: RunSpec
    trainer: Any
    algorithm: Algorithm
    task: Task
    samples: SampleSets
    shards: list[torch.Tensor]
    test_shards: list[torch.Tensor] | None
    shifted_test_inputs: torch.Tensor | None
    node_config: NodeConfig
    optimum: Optimum | None
    epoch_length: int | None
    watched: str | None
    description: Mapping[str, Any]
    stays_feasible: bool = False


def get_schedule_unit(run: RunSpec) -> str:
    """When the lr_scheduler of a run steps: "epoch" or "step"."""
    unit: str = (run.optimizer.get("schedule") or {}).get("every", "epoch")
    return unit


def cast_samples(tensors: Iterable[Values], device: torch.device, dtype: torch.dtype) -> tuple[Any, Any]:
    inputs, targets = (cast_tensor(t, device, dtype) for t in tensors)
    return inputs, targets


@dataclass(frozen=True)
class TrainerConfig:
    """The settings of :class:`~gossipsim.trainers.SupervisedTrainer` that other parts read, for a trainer of any class.

    Attributes:
        mixes_state: Whether the states of the optimizers are averaged with the parameters.
        requested: Fields of steps.jsonl that the user has asked for.
    """

    batch_size: int | None = TrainerOptions.batch_size
    dtype: torch.dtype = torch.float32
    device: str = TrainerOptions.device
    init: str = TrainerOptions.init
    engine: str = "loop"
    precision: str = TrainerOptions.precision
    accumulate: int = TrainerOptions.accumulate
    augment: Any = TrainerOptions.augment
    label_smoothing: float = TrainerOptions.label_smoothing
    merge: bool = TrainerOptions.merge
    mixes_state: bool = False
    requested: tuple[str, ...] = ()

    @classmethod
    def of(cls, trainer: object) -> TrainerConfig:
        """The attributes of a trainer, with defaults for those that it does not have.

        >>> TrainerConfig.of(object()).engine
        'loop'
        """
        return cls(**{name: getattr(trainer, name, default) for name, default in vars(cls()).items()})
