"""The interface of trainers.

A trainer has the method `fit` of :class:`~gossipsim.trainers.SupervisedTrainer`, and its attributes `batch_size` and
`dtype`. :class:`Features` lists its optional attributes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Features:
    """Optional attributes of a trainer, and their values for a trainer without them.

    Attributes:
        engine: How gradients are computed, as for :class:`~gossipsim.trainers.SupervisedTrainer`.
        mixes_state: Whether the states of the optimizers are averaged with the parameters.
        precision: "full" or "bf16".
        accumulate: Number of micro-batches per batch.
        eval_every: Epochs (or steps) between evaluations. None: only the first and last.
        requested: Fields of steps.jsonl that the user has asked for.
    """

    engine: str = "loop"
    mixes_state: bool = False
    precision: str = "full"
    accumulate: int = 1
    eval_every: int | None = None
    requested: tuple[str, ...] = ()

    @classmethod
    def of(cls, trainer: Any) -> Features:
        """The features of a trainer of any class.

        >>> Features.of(object()).engine
        'loop'
        """
        return cls(**{name: getattr(trainer, name, default) for name, default in vars(cls()).items()})
