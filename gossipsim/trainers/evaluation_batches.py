"""Loads the batches of an evaluation, with random numbers that do not depend on the process or on the order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.columns import Values
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.trainers.metrics import (
    EvaluationModel,
    PartMetrics,
    flatten_metrics,
)
from gossipsim.utils.streams import seeded
from gossipsim.world import hide_process_group


class EvaluationBatches:
    """The batches of a task whose sets are (indices, labels)."""

    def __init__(self, model: EvaluationModel, task: DatasetTask, batch_size: int | None) -> None:
        self._model = model
        self._task = task
        self._batch_size = batch_size

    def split(self, index: Values) -> list[tuple[int, Tensor]]:
        assert isinstance(index, Tensor)
        assert self._task.batches is not None
        default = self._model.nodes.recipe.batch_size
        return list(enumerate(self._task.batches.split(index.cpu(), self._batch_size, default)))

    @contextmanager
    def seed(self, index: Tensor) -> Iterator[None]:
        """A context in which the random numbers for loading a batch depend only on it."""
        seed = self._model.nodes.recipe.seed
        with seeded(seed, None, f"evaluation from sample {int(index[0])}"), hide_process_group():
            yield

    @contextmanager
    def use_model(self, batch_index: int, *, gradient: bool = False) -> Iterator[None]:
        with self._model.drawing(batch_index), torch.set_grad_enabled(gradient or self._task.needs_grad):
            yield

    @contextmanager
    def load(self, batch_index: int, index: Tensor, *, gradient: bool = False) -> Iterator[Any]:
        """A batch, and a context in which random numbers depend only on it."""
        with self.seed(index):
            batch = self._task.load(index, self._model.world.device)
            with self.use_model(batch_index, gradient=gradient):
                yield batch

    def run_step(self, batch_index: int, index: Tensor, out: Tensor | None = None, total: int = 1) -> PartMetrics:
        """The results of one batch. Adds the gradient of its share of `total` samples to `out`."""
        with self.load(batch_index, index, gradient=out is not None) as batch:
            results = self._task.step(self._model.module, batch)
            self._model.add_gradient(out, [results["loss"]], [torch.full_like(results["loss"], len(index) / total)])
        return PartMetrics(len(index), dict(flatten_metrics(results)))
