"""The nodes of a rehearsal. They count steps, work and bytes like real ones, and skip all arithmetic that they can."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.compression import Compressor, Shapes
from gossipsim.data.columns import Pair
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.rehearsal_engines import RowsRehearsal
from gossipsim.mixing.messages import Compressed, Encoder
from gossipsim.nodes.nodes import Nodes
from gossipsim.nodes.oracles import Oracles
from gossipsim.optim.constrained import LmoOptimizer
from gossipsim.tasks.task import Task
from gossipsim.world import World


class RehearsalNodes(Nodes):
    """Nodes without models. In a world on the device "meta", their rows have shapes, but no values and no memory.

    Nothing here depends on the optimizer's `lr` or `step_size`, so their candidates can share a rehearsal.
    """

    def __init__(self, world: World, task: Task, config: NodeConfig, shards: list[Tensor], train: Pair) -> None:
        super().__init__(world, task, config, shards, train, engine=RowsRehearsal)
        self.encoder = _CountingEncoder(world)
        self.oracles = _IdleOracles(task, self.template, self.template_optimizer)
        self.oracles.step_rule = None

    def learning_rates(self, *, allow_zero: bool = False) -> Tensor:
        rates = torch.empty_like(self.X)
        self.engine.write_learning_rates(rates)
        return rates

    def count_work(self) -> dict[str, int]:
        counts = super().count_work()
        if isinstance(optimizer := self.template_optimizer, LmoOptimizer):
            assert isinstance(self.engine, RowsRehearsal)
            counts["lmo_calls"] += self.engine.steps * optimizer.lmo_calls_per_step
        return counts

    def read_buffers_of(self, rows: Sequence[int]) -> Tensor:
        return self.X.new_zeros(len(rows), self.buffer_width, dtype=torch.float64)

    def write_buffers_of(self, rows: Sequence[int], B: Tensor) -> None:
        pass

    def write_buffers(self, B: Tensor) -> None:
        pass

    def reset_optimizers(self) -> None:
        pass

    def read_optimizer_state(self, name: str) -> Tensor:
        return torch.zeros_like(self.X)

    def write_optimizer_state(self, name: str, rows: Tensor) -> None:
        pass

    def record(self, name: str, values: Tensor | Sequence[float]) -> None:
        pass

    def _copy_template(self) -> torch.nn.Module:
        return super()._copy_template().to(self.X.device)

    def _draw(
        self, sample: Callable[..., NDArray[np.float64]], purpose: str, shape: Sequence[int], shared: bool
    ) -> Tensor:
        if self.X.is_meta:
            return self.X.new_empty(len(self), *shape)
        return super()._draw(sample, purpose, shape, shared)


class NodesWithoutRates(RehearsalNodes):
    """For a strategy whose costs may depend on its rates. Reading one ends the rehearsal, for one with optimizers."""

    def learning_rates(self, *, allow_zero: bool = False) -> Tensor:
        if not self.X.is_meta:  # a tensor without values cannot mislead
            raise ValueError("it reads the learning rates")
        return super().learning_rates(allow_zero=allow_zero)

    def compute_step_size(self, default: Callable[[int], float] | None = None) -> float:
        raise ValueError("it reads the step size")


class _CountingEncoder(Encoder):
    """Gives messages their compressed size, and leaves their values alone."""

    def encode(
        self,
        X: Tensor,
        compressor: Compressor,
        shapes: Shapes,
        streams: Sequence[torch.Generator],
        only: Sequence[int] | None = None,
    ) -> Compressed:
        return Compressed(X.clone() if only is None else X, compressor.nbytes(X.shape[1], X.element_size(), shapes))


class _IdleOracles(Oracles):
    """Has the sets of the run, but never calls them: their oracles take no simulated time."""

    def lmo(self, G: Tensor) -> Tensor:
        return -G.sign()

    def prox(self, X: Tensor, steps: Tensor) -> Tensor:
        return X.clone()

    def project(self, row: Tensor) -> Tensor:
        return row.clone()
