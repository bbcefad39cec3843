"""What a run reads from its trainer. :class:`~gossipsim.trainers.SupervisedTrainer` documents the options."""

from __future__ import annotations

from typing import Protocol

import torch

from gossipsim.trainers.callbacks import UserCallback
from gossipsim.trainers.record_schedule import Snapshots


class TrainerOptions(Protocol):
    """The checked options of a trainer, and the numbers of steps that follow from them."""

    # Length
    until: dict[str, float] | None
    tol: float | None
    patience: int | None
    on_divergence: str

    # Training
    dtype: torch.dtype
    personal: tuple[str, ...]
    mixes_state: bool
    merge: bool
    callbacks: list[UserCallback]

    # Records
    requested: tuple[str, ...]
    frequencies: dict[str, int]
    is_light: bool
    evaluation_rule: str | None
    eval_samples: int | None
    eval_batch_size: int | None
    local_eval: bool | int
    ema: float | None

    # Files
    keep_best: bool
    keep_nodes: bool

    def waits_for_rounds(self, nodes: int) -> bool: ...

    def shortens_last_round(self, nodes: int) -> bool: ...

    def total(self, epoch_length: int) -> int: ...

    def evaluation_length(self, epoch_length: int) -> int | None: ...

    def snapshots(self, nodes: int, epoch_length: int, *, parameters: int = 0, doubling: bool = True) -> Snapshots: ...

    def list_evaluation_fields(self) -> frozenset[str]: ...
