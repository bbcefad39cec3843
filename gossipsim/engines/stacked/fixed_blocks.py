"""The engine "blocks", for many tiny nodes on a CPU: one call of `torch.vmap` for each block of nodes.

The last bits of a stacked operator depend on the number of rows and on a row's position. So the blocks are fixed ranges
of node IDs that depend only on the run. A process that hosts a part of a block fills the rest with copies, and every
layout gets the same bits. The optimizers step only the hosted rows; see :mod:`gossipsim.optim.stacking`.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from gossipsim.engines.base import EngineContext
from gossipsim.engines.stacked.engine import Batch, Block, StackedEngine
from gossipsim.engines.stacked.tensor import NodeStreamContext


class FixedBlockEngine(StackedEngine):
    """Computes the gradients of whole blocks, and keeps those of the hosted nodes.

    Args:
        blocks: The IDs of the nodes in each block of the run.
    """

    name = "blocks"
    is_layout_invariant = True

    def __init__(self, context: EngineContext, blocks: Sequence[range]) -> None:
        ids = context.ids
        self._missing: dict[range, tuple[int, int]] = {}  # by hosted rows, the nodes of the block before and after them
        for block in blocks:
            start = max(block.start, ids.start)
            stop = min(block.stop, ids.stop)
            if start < stop:
                self._missing[range(start - ids.start, stop - ids.start)] = start - block.start, block.stop - stop
        super().__init__(context, self._missing)

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        # Autograd's gradients are slices of the whole block. As rows, they have the same strides in every layout.
        G = torch.empty_like(self._context.X)
        self.compute_gradients(rows, None, G, keep_losses)
        self.step(rows, G)

    def _forward(
        self, block: Block, leaves: Sequence[Tensor], batch: Batch, use_node_stream: NodeStreamContext
    ) -> Tensor:
        context = self._context
        model = block.shell.model

        def compute_loss(inputs: Tensor, targets: Tensor, *parameters: Tensor) -> Tensor:
            block.shell.set_parameters(parameters)
            loss = context.loss_fn(model(inputs), targets)
            return loss if context.regularizer is None else loss + context.regularizer(model)

        before, after = self._missing[block.rows]
        whole = [_fill_block(values, before, after) for values in (*batch, *leaves)]
        try:
            with sdpa_kernel(SDPBackend.MATH):  # the only attention that has a batched form
                losses: Tensor = torch.vmap(compute_loss)(*whole)
        finally:
            block.shell.set_parameters(block.parameters)
        return losses[before : before + len(block.rows)]


def _fill_block(values: Tensor, before: int, after: int) -> Tensor:
    """A contiguous copy of the values (rows, ...), between copies of the first row that get no gradient."""
    filler = values.detach()[:1]
    shape = values.shape[1:]
    return torch.cat([filler.expand(before, *shape), values, filler.expand(after, *shape)]).contiguous()
