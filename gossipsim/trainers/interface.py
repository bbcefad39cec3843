"""The interface of trainers.

A trainer has the method `fit` of :class:`~gossipsim.trainers.SupervisedTrainer`. Its attributes with the names of
:class:`TrainerConfig` determine how the nodes are built and checked.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True)
class TrainerConfig:
    """The settings of :class:`~gossipsim.trainers.SupervisedTrainer` that other parts read, for a trainer of any class.

    Attributes:
        mixes_state: Whether the states of the optimizers are averaged with the parameters.
        requested: Fields of steps.jsonl that the user has asked for.
    """

    batch_size: int | None = 32
    dtype: torch.dtype = torch.float32
    device: str = "cpu"
    init: str = "same"
    engine: str = "loop"
    precision: str = "full"
    accumulate: int = 1
    augment: Any = None
    label_smoothing: float = 0.0
    merge: bool = False
    mixes_state: bool = False
    requested: tuple[str, ...] = ()

    @classmethod
    def of(cls, trainer: object) -> TrainerConfig:
        """The attributes of a trainer, with defaults for those that it does not have.

        >>> TrainerConfig.of(object()).engine
        'loop'
        """
        return cls(**{name: getattr(trainer, name, default) for name, default in vars(cls()).items()})
