"""The engine "closed" for linear models: gradients in closed form, in one call of machine code for all nodes.

Optimizers, their state and schedules are those of the engine "stacked". Samples are read in place, without a copy.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from gossipsim.engines.base import EngineContext
from gossipsim.engines.closed.problem import LinearProblem, Samples
from gossipsim.engines.stacked.engine import BLOCK_BYTES, Batch, Block, StackedEngine, split_into_blocks
from gossipsim.optim.stacking import uses_only_options
from gossipsim.utils.trees import Tree

PLAIN_SGD_OPTIONS = frozenset({"lr", "dampening"})
"""The options of SGD with which the machine code takes the step. Dampening has no effect without momentum."""


class ClosedFormEngine(StackedEngine):
    """Results for a node depend only on its own row and samples."""

    name = "closed"
    is_layout_invariant = True

    def __init__(self, context: EngineContext, problem: LinearProblem) -> None:
        count, row_bytes = len(context.ids), context.X[:1].nbytes
        max_nodes = max(1, BLOCK_BYTES // max(row_bytes, 1))
        super().__init__(context, split_into_blocks(np.zeros(count), max_nodes))
        self._problem, self._loss_buffer = problem, context.X.new_zeros(count)
        self._rows = [context.X[block.slice] for block in self.blocks]
        self._scratch = context.X.new_empty(context.X.shape[1])
        self._equal_batches = list(split_into_blocks(context.batches.sizes, count))
        self._usual_starts = _counts_to_offsets(context.batches.sizes.tolist())
        self._usual_offsets = self._usual_starts.tolist()  # converting them in every step would slow small problems
        self._is_layer = any(type(module) is nn.Linear for module in self.blocks[0].shell.model.modules())
        self._samples_in_use: Samples | None = None
        self._shards: Samples | None = None
        if context.has_fixed_batches and problem.sparse:
            self._problem, order = problem.reorder_samples(self._draw_samples()[1])
            self._samples_in_use = self._shards = self._usual_starts, order

    def forget_batches(self, rows: Sequence[int]) -> None:
        if not self._context.has_fixed_batches:
            self._samples_in_use = None

    def compute_gradients(
        self, rows: Sequence[int], points: torch.Tensor | None, G: torch.Tensor, keep_losses: bool
    ) -> None:
        self._require_all_nodes(rows)
        X = self._context.X if points is None else points
        self._run_kernel(0, X if X.stride(1) == 1 else X.contiguous(), G, keep_losses)

    def step(self, rows: Sequence[int], G: torch.Tensor) -> None:
        self._require_all_nodes(rows)
        is_single_block = len(self.blocks) == 1
        for block, X in zip(self.blocks, self._rows, strict=True):
            block_G = G if is_single_block else G[block.slice]
            if (rate := get_plain_sgd_rate(block)) is None:
                self._step_block(block, block_G.clone())  # an optimizer may modify its gradients
            else:
                X.add_(block_G, alpha=-rate)

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        self._require_all_nodes(rows)
        rates = {get_plain_sgd_rate(block) for block in self.blocks}
        if self._context.noise is None and len(rates) == 1 and (rate := rates.pop()) and rate > 0:
            self._run_kernel(0, self._context.X, self._scratch, keep_losses, rate)
            return
        for block, X in zip(self.blocks, self._rows, strict=True):
            G = torch.empty_like(X)
            self._run_kernel(block.rows.start, X, G, keep_losses)
            self._step_block(block, G)

    def compute_objectives(
        self, row: torch.Tensor, shards: Sequence[torch.Tensor], max_samples: int, G: torch.Tensor | None = None
    ) -> torch.Tensor:
        if self._shards is None:
            self._shards = _counts_to_offsets(map(len, shards)), torch.cat(list(shards))
        values = torch.empty_like(self._loss_buffer)
        self._problem(self._shards, row, values, G)
        return values.double()

    def compute_outputs(self, rows: torch.Tensor, inputs: torch.Tensor, max_samples: int) -> torch.Tensor | None:
        if type(inputs) is not torch.Tensor or inputs.dtype != rows.dtype:
            return None
        features = inputs.flatten(1)
        if len(features) > max_samples:
            return torch.cat([self._multiply(rows, batch) for batch in torch.split(features, max_samples)], 1)
        return self._multiply(rows, features)

    def _multiply(self, rows: torch.Tensor, features: torch.Tensor) -> torch.Tensor:
        """The products of the model, row by row: one product for all rows would round differently."""
        if not self._is_layer:
            return torch.stack([features.mv(row) for row in rows.unbind()])
        parameters = [view.unbind() for view in self._context.layout.stacked_views(rows)]
        return torch.stack([functional.linear(features, *own) for own in zip(*parameters, strict=True)])

    def node_states(self) -> list[Tree]:
        trees = super().node_states()
        if self._samples_in_use is not None and not self._context.has_fixed_batches:
            starts, index = self._samples_in_use
            for tree, samples in zip(trees, torch.split(index, starts.diff().tolist()), strict=True):
                tree["samples"] = samples
        return trees

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        super().load_state_dict(trees)
        if "samples" in trees[0]:
            batches = [tree["samples"] for tree in trees]
            self._samples_in_use = _counts_to_offsets(map(len, batches)), torch.cat(batches)
        else:
            self.forget_batches(range(len(trees)))

    def _draw_node_batches(self) -> list[Batch]:
        context = self._context
        if context.has_fixed_batches:  # the indices in use may refer to a reordered copy
            return [context.load_batch(context.batches.shard(k), k) for k in range(len(context.ids))]
        if self._samples_in_use is None:
            self._samples_in_use = self._draw_samples()
        starts, index = self._samples_in_use
        return [context.load_batch(samples, k) for k, samples in enumerate(torch.split(index, starts.diff().tolist()))]

    def _draw_samples(self) -> Samples:
        """The next batches of all nodes."""
        sizes, batches = zip(*map(self._context.batches.next_each, self._equal_batches), strict=True)
        index = batches[0] if len(batches) == 1 else torch.cat(batches)
        if self._context.config.has_loaders:
            return torch.from_numpy(np.concatenate([[0], *sizes]).cumsum()), index
        return self._usual_starts, index

    def _run_kernel(self, first: int, X: torch.Tensor, G: torch.Tensor, keep_losses: bool, rate: float = 0.0) -> None:
        """Writes the gradients of the nodes from `first` on, at their rows X (n, d), to G (n, d).

        If `rate` is positive, the rows also take a step with this learning rate, and G (d,) is scratch memory.
        """
        context, count = self._context, X.shape[0]
        if self._samples_in_use is None:
            self._samples_in_use = self._draw_samples()
        losses = self._loss_buffer if count == self._loss_buffer.shape[0] else self._loss_buffer[first : first + count]
        all_finite = self._problem(self._samples_in_use, X, losses, G, first, rate, exact=keep_losses)
        context.add_noise(range(first, first + count), G)
        in_use = self._samples_in_use[0]
        starts = self._usual_offsets if in_use is self._usual_starts else in_use.tolist()
        self.gradient_evals += count
        self.sample_gradients += starts[first + count] - starts[first]
        if not all_finite:
            context.finiteness.mark_non_finite((~losses.isfinite()).nonzero().flatten().add_(first).tolist())
        if keep_losses:
            self._keep_losses(slice(first, first + count), losses)

    def _step_block(self, block: Block, G: torch.Tensor) -> None:
        self._clip_and_step(block, self._context.layout.stacked_views(G))


def get_plain_sgd_rate(block: Block) -> float | None:
    """The learning rate of plain SGD on the whole row, x <- x - lr g; None for any other optimizer or setting."""
    optimizer, group = block.optimizer, block.optimizer.param_groups[0]
    if type(optimizer) is not torch.optim.SGD or len(optimizer.param_groups) > 1:
        return None
    if len(group["params"]) != len(block.parameters) or not uses_only_options(optimizer, PLAIN_SGD_OPTIONS):
        return None
    return float(group["lr"])


def _counts_to_offsets(counts: Iterable[int]) -> torch.Tensor:
    """Cumulative sums, starting with 0."""
    return torch.tensor([0, *itertools.accumulate(counts)])
