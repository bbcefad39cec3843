"""The view of a run's parts that validation, warnings and optima have."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch
from torch import nn

from gossipsim.config import RunSpec
from gossipsim.network import Byzantine, Links, Network
from gossipsim.nodes import Recipe
from gossipsim.parts.inspection import ModelTraits
from gossipsim.parts.models import Tensors, Tried
from gossipsim.parts.schedules import Course
from gossipsim.strategies import Claims
from gossipsim.tasks.task import Task
from gossipsim.trainers.interface import TrainerConfig


class BuiltParts(Protocol):
    """See :class:`gossipsim.parts.Parts` for the members."""

    run: RunSpec
    count: int
    task: Task
    partition: Any
    shards: list[torch.Tensor]
    network: Network
    links: Links | None
    byzantine: Byzantine | None
    strategy: Any
    trainer: Any
    traits: ModelTraits

    @property
    def config(self) -> TrainerConfig: ...
    @property
    def dtype(self) -> torch.dtype: ...
    @property
    def claims(self) -> Claims: ...
    @property
    def steps(self) -> int | None: ...
    @property
    def course(self) -> Course | None: ...
    @property
    def tried(self) -> Tried: ...
    @property
    def watched(self) -> str | None: ...

    def model(self) -> nn.Module: ...
    def new_model(self) -> nn.Module: ...
    def load_initial_weights(self, model: nn.Module) -> list[str]: ...
    def optimizer(self, model: nn.Module) -> tuple[torch.optim.Optimizer, Any]: ...
    def recipe(self, *, tried: bool = True) -> Recipe: ...
    def tensors(self, device: torch.device, dtype: torch.dtype) -> tuple[Tensors, dict[str, Tensors]]: ...
    def blame(self, path: str) -> AbstractContextManager[None]: ...
    def blame_network(self) -> AbstractContextManager[None]: ...
