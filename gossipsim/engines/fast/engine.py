"""The engine "fast" for compiled networks, whose nodes step together or each by itself."""

from __future__ import annotations

import itertools
import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from gossipsim.engines.accumulation import LossTerm
from gossipsim.engines.base import UNFIT_BATCH, EngineContext
from gossipsim.engines.fast.frank_wolfe import CompiledFrankWolfe, has_frank_wolfe_kernels
from gossipsim.engines.fast.network import MAX_COMPILED_BATCH, CompiledModel
from gossipsim.engines.fast.objectives import ShardObjectives
from gossipsim.engines.fast.steps import HAS_FUSED_ROUNDING, KERNEL_OPTIONS, CompiledStep
from gossipsim.engines.fast.tape import Call
from gossipsim.engines.finiteness import Cause, is_finite
from gossipsim.engines.layout import aligned, allocate_padded, list_rows, list_trainable_parameters
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import AttachNodeId, Node
from gossipsim.engines.refusals import UNEQUAL_BATCHES, Unstackable
from gossipsim.engines.stacked.engine import (
    BLOCK_BYTES,
    UNEQUAL_MODELS,
    Batch,
    Block,
    StackedEngine,
    describe_batch,
    split_into_blocks,
)
from gossipsim.optim.constraints.base import make_rows_contiguous
from gossipsim.spec.introspection.structure import ModelWatch, describe_structure, describe_value
from gossipsim.utils.progress import note_progress
from gossipsim.utils.trees import Tree


class CompiledEngine(StackedEngine):
    """One call of machine code computes the gradients of a block's nodes, and takes their steps if it can."""

    name = "fast"
    is_layout_invariant = True

    def __init__(self, context: EngineContext, network: CompiledModel) -> None:
        node_bytes = context.X[:1].nbytes + int(context.batches.sizes.max()) * context.train.inputs[:1].nbytes
        block_ranges = split_into_blocks(context.batches.sizes, BLOCK_BYTES // node_bytes)
        super().__init__(context, block_ranges)
        self._network, self._gradient = network, torch.empty_like(context.X[0])
        self._objectives = ShardObjectives(network, context.train)
        self._steps = list(map(self._compile_step, self.blocks))

    def _compile_step(self, block: Block) -> CompiledStep | CompiledFrankWolfe | None:
        arguments = block.optimizer, block.parameters, self._context.layout, self._context.X[block.slice]
        if type(block.optimizer) in KERNEL_OPTIONS:
            return CompiledStep(*arguments)
        if has_frank_wolfe_kernels(block.optimizer) and self._context.config.clip_grad_norm is None:
            return CompiledFrankWolfe(*arguments)
        return None

    def _get_steps(self) -> list[CompiledStep | CompiledFrankWolfe]:
        """The compiled step of each block; [] if the optimizers take the next step themselves."""
        first = self._steps[0]
        return list(filter(None, self._steps)) if first is not None and first.is_applicable else []

    def describe_batches(self, ahead: int = 0) -> Tensor:
        sizes = self._context.batches.sizes
        table = np.full((len(sizes), 2 + ahead), float(UNFIT_BATCH))
        table[:, 0] = sizes
        table[:, 1] = [self._compute_checksum(batch) for batch in self._draw_node_batches()]
        if not ahead:
            return torch.from_numpy(table)
        preview = replace(self._context, streams=self._context.streams.copy())
        for k in range(len(sizes)):
            indices = preview.batches.peek(k, ahead)
            with suppress(Exception):  # the error recurs if the run gets to that batch
                for column, index in enumerate(indices, 2):
                    note_progress()
                    table[k, column] = self._compute_checksum(preview.load_batch(index, k))
        return torch.from_numpy(table)

    def _has_unequal_batches(self) -> bool:
        return False  # `_split_block` runs the machine code on each of them

    def _compute_checksum(self, batch: Batch) -> int:
        return zlib.crc32(describe_batch(batch).encode()) if self._network.accepts_batch(*batch) else UNFIT_BATCH

    def step(self, rows: Sequence[int], G: Tensor) -> None:
        steps = self._get_steps()
        if not steps:
            super().step(rows, G)
            return
        self._require_all_nodes(rows)
        for block, step in zip(self.blocks, steps, strict=True):
            self._step_block(block, step, make_rows_contiguous(G[block.slice].to(self._gradient)))

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        self._require_all_nodes(rows)
        steps = self._get_steps()
        for index, block in enumerate(self.blocks):
            step = steps[index] if steps else None
            if step is not None and self._context.noise is None and not step.needs_gradient_rows:
                tensors = step.begin(self._gradient)
                self._backpropagate(block, tensors, keep_losses, step.calls)
                self._mark_rows(block, step.finish(tensors))
            else:
                G = allocate_padded((len(block.rows), len(self._gradient)), self._gradient)
                self._write_gradients(block, None, G, keep_losses)
                if step is not None:
                    self._step_block(block, step, G)
                else:
                    self._clip_and_step(block, self._split_gradients(block, G))
            self._forget_batch(block)

    def compute_objectives(
        self, row: Tensor, shards: Sequence[Tensor], max_samples: int, G: Tensor | None = None
    ) -> Tensor | None:
        return self._objectives.compute(row, shards, max_samples) if G is None else None

    def _step_block(self, block: Block, step: CompiledStep | CompiledFrankWolfe, G: Tensor) -> None:
        tensors = step.begin(G)
        step.program.run(len(G), tensors)
        self._mark_rows(block, step.finish(tensors))

    def _mark_rows(self, block: Block, non_finite: list[int]) -> None:
        if non_finite:
            self._context.finiteness.mark_non_finite([block.rows[k] for k in non_finite], Cause.GRADIENT)

    def _write_gradients(self, block: Block, points: Tensor | None, rows: Tensor, keep_losses: bool) -> None:
        X = self._context.X if points is None else points
        self._backpropagate(block, {"row": X[block.slice], "gradient": rows}, keep_losses)
        self._context.add_noise(block.rows, rows)

    def _backpropagate(
        self, block: Block, tensors: Mapping[str, Tensor], keep_losses: bool, followup_calls: tuple[Call, ...] = ()
    ) -> None:
        for rows, node_tensors, batch in self._split_block(block, tensors):
            losses = _backpropagate_nodes(self._network, self._context, rows, node_tensors, batch, followup_calls)
            self._count_gradients(rows, batch[0])
            if not is_finite([losses]):
                self._context.finiteness.mark_non_finite(np.array(rows)[~losses.isfinite().numpy()])
            if keep_losses:
                self._keep_losses(slice(rows.start, rows.stop), losses)

    def _split_block(
        self, block: Block, tensors: Mapping[str, Tensor]
    ) -> Iterator[tuple[range, Mapping[str, Tensor], Batch]]:
        """(nodes, their rows of the tensors, their batch): the whole block, or single nodes if their batches differ."""
        self._draw_if_needed(block)
        batches = block.node_batches if self._context.config.has_loaders else []
        if len({(inputs.shape, targets.shape) for inputs, targets in batches}) <= 1:
            yield block.rows, tensors, self._get_batch(block)
            return
        for k, (inputs, targets) in enumerate(batches):
            yield block.rows[k : k + 1], _select_rows(tensors, slice(k, k + 1)), (inputs[None], targets[None])


class CompiledLoopEngine(LoopEngine):
    """Compiled gradients for nodes that miss steps, clip gradients or cannot share the state of an optimizer.

    If possible, the nodes share one model, one scheduler and the settings of one optimizer. Each has only its own
    optimizer state, with its step counts. Adjacent nodes then take one call of machine code. The bits are the same as
    with a model per node, which :meth:`separate_nodes` builds when something needs it.

    Strategies and optimizers can change the model of a node. That node then uses autograd, as it does for a batch that
    the network does not accept. Both depend on the node alone, so the processes need not agree on it.

    Args:
        separation_reason: Why each node needs a model from the start, or None.

    Raises:
        Unstackable: The initial models of the nodes differ in their structure.
    """

    name = "fast"

    def __init__(self, context: EngineContext, network: CompiledModel, separation_reason: str | None = None) -> None:
        self._network = network
        self.separation_reason = separation_reason
        self._objectives = ShardObjectives(network, context.train)
        self._build_nodes(context)

    def compute_objectives(
        self, row: Tensor, shards: Sequence[Tensor], max_samples: int, G: Tensor | None = None
    ) -> Tensor | None:
        # The user's augmentation may make only some processes give up their shared model.
        if G is not None or not self._is_shared or self._context.augment.custom:
            return None
        return self._objectives.compute(row, shards, max_samples)

    def _build_nodes(self, context: EngineContext) -> None:
        super().__init__(context)
        self._models = [node.model for node in self._nodes]
        self._watches = [] if self._is_shared else list(map(ModelWatch, self._models))
        self._kernel_step = None
        if self._is_shared and HAS_FUSED_ROUNDING and context.config.clip_grad_norm is None:
            first = self._nodes[0]
            if type(first.optimizer) is torch.optim.SGD:  # the kernel of Adam has other last bits than PyTorch
                self._kernel_step = CompiledStep(first.optimizer, first.parameters, context.layout, context.X)

    def _build_node(self, k: int, node_id: int) -> Node:
        context = self._context
        model = None
        if k == 0 or not self._is_shared:
            node = super()._build_node(k, node_id)
            model = node.model
        else:
            node = self._nodes[0].copy_with_own_state(node_id)
            if context.config.init == "same":
                context.X[k] = context.X[0]
            else:
                model = context.config.initial_model(context.keys[k])
        if model is not None and context.config.init == "independent":
            if describe_structure(model) != self._structure:
                raise Unstackable(UNEQUAL_MODELS)
            if model is not node.model:
                context.layout.flatten([p.detach() for p in list_trainable_parameters(model)], context.X[k])
        return node

    @cached_property
    def _structure(self) -> Hashable:
        return describe_structure(self._context.config.initial_model(0))

    def separate_nodes(self, reason: str) -> None:
        if not self._is_shared:
            return
        states = self.node_states()
        rows = self._context.X.clone()
        gradient_evals = self.gradient_evals
        self.separation_reason = reason
        self._build_nodes(self._context)
        self._context.X.copy_(rows)
        self.gradient_evals = gradient_evals
        self.load_state_dict(states)

    def stop_compiling(self) -> None:
        self.separate_nodes("they run in the loop")
        self.name = "loop"
        self.autograd_reason = self.separation_reason = None

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        if self._is_shared:
            settings = {describe_value([tree["optimizer"]["groups"], tree["scheduler"]]) for tree in trees}
            if len(settings) > 1 or any("attributes" in tree for tree in trees):
                self.separate_nodes("the nodes differ in their settings")
        super().load_state_dict(trees)

    def draw_batches(self, rows: Sequence[int]) -> None:
        context = self._context
        if context.augment.steps or not self._is_shared:
            super().draw_batches(rows)
            return
        by_size: dict[int, dict[int, Tensor]] = defaultdict(dict)
        for k in rows:
            if self._nodes[k].batch is None:
                index = context.batches.next(k)
                by_size[index.numel()][k] = index
        for size, indices in by_size.items():
            samples = context.train.take(torch.cat(list(indices.values())))
            inputs, targets = (aligned(values.unflatten(0, (-1, size))).unbind() for values in samples)
            for k, batch in zip(indices, zip(inputs, targets, strict=True), strict=True):
                self._nodes[k].batch = batch

    def compute_gradients(self, rows: Sequence[int], points: Tensor | None, G: Tensor, keep_losses: bool) -> None:
        if not self._prepare_shared_batches(rows):
            super().compute_gradients(rows, points, G, keep_losses)
            return
        X = self._context.X if points is None else aligned(points)
        self._backpropagate_adjacent(rows, {"row": X, "gradient": G})
        self._context.add_noise(rows, list_rows(G, rows))

    def step(self, rows: Sequence[int], G: Tensor) -> None:
        if not self._is_shared:
            super().step(rows, G)
        elif (step := self._get_kernel_step()) is not None:
            G = make_rows_contiguous(G.to(self._context.X))
            tensors = step.begin(G, {k: self.optimizers[k] for k in rows})
            for k, tensors["gradient"] in zip(rows, list_rows(G, rows), strict=True):
                step.program.run(1, tensors, first=k)
        else:
            for k, gradient in zip(rows, list_rows(G, rows), strict=True):
                self._step_shared_model(k, gradient)

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        if not self._prepare_shared_batches(rows):
            super().descend(rows, keep_losses)
        elif self._context.noise is None and (step := self._get_kernel_step()) is not None:
            tensors = step.begin(self._gradient, {k: self.optimizers[k] for k in rows})
            self._backpropagate_adjacent(rows, tensors, step.calls)
        else:
            G = self._gradient[None]  # one row serves each node in turn
            for k in rows:
                self.compute_gradients([k], None, G, keep_losses)
                self.step([k], G)

    @property
    def _is_shared(self) -> bool:
        return self.name == "fast" and self.separation_reason is None

    @cached_property
    def _gradient(self) -> Tensor:
        return torch.empty_like(self._context.X[0])

    @cached_property
    def _gradient_views(self) -> list[Tensor]:
        return self._get_views(self._gradient)

    def _get_kernel_step(self) -> CompiledStep | None:
        step = self._kernel_step
        return step if step is not None and step.is_applicable else None

    def _prepare_shared_batches(self, rows: Sequence[int]) -> bool:
        """Draws the batches, and returns whether the nodes still share a model. They cannot if one needs autograd."""
        if not self._is_shared:
            return False
        self.draw_batches(rows)
        for k in rows:
            inputs, targets = self._get_batch(k)
            if inputs.shape[0] > MAX_COMPILED_BATCH:
                self.separate_nodes(f"a batch has more than {MAX_COMPILED_BATCH} samples")
            elif self._context.augment.custom and not self._network.accepts_batch(inputs, targets):
                self.separate_nodes(UNEQUAL_BATCHES)
        return self._is_shared

    def _backpropagate_adjacent(
        self, rows: Sequence[int], tensors: Mapping[str, Tensor], followup_calls: tuple[Call, ...] = ()
    ) -> None:
        """Makes one call for each range of adjacent nodes whose batches can be stacked."""

        def describe_range(entry: tuple[int, int]) -> object:
            position, k = entry
            return k - position, [(values.shape, values.dtype) for values in self._get_batch(k)]

        for _, entries in itertools.groupby(enumerate(rows), describe_range):
            positions, own = zip(*entries, strict=True)
            inputs, targets = map(torch.stack, zip(*map(self._get_batch, own), strict=True))
            own_tensors = _select_rows(tensors, slice(own[0], own[-1] + 1))
            if (G := tensors["gradient"]).dim() == 2 and len(G) == len(rows):
                own_tensors["gradient"] = G[positions[0] : positions[-1] + 1]
            batch = inputs, targets
            losses = _backpropagate_nodes(self._network, self._context, own, own_tensors, batch, followup_calls)
            for k, loss in zip(own, losses.tolist(), strict=True):
                self._record_loss(k, loss)
                self._count_gradient(k)

    def _step_shared_model(self, k: int, gradient: Tensor) -> None:
        """Steps the node's optimizer in PyTorch, with the shared parameters as views into its row."""
        node = self._nodes[k]
        self._bind_to_row(node, self._context.X[k])
        self._gradient.copy_(gradient)  # clipping and some optimizers change it in place
        for p, view in zip(node.parameters, self._gradient_views, strict=True):
            p.grad = view
        with AttachNodeId(node.id):
            self._step_if_finite(k)

    def _can_use_network(self, k: int, inputs: Tensor, targets: Tensor) -> bool:
        if self.name == "loop":
            return False
        if not self._is_shared and (self._nodes[k].model is not self._models[k] or self._watches[k].has_changed()):
            self.autograd_reason = "the model of a node has changed"
        elif self._context.augment.custom and not self._network.accepts_batch(inputs, targets):
            self.autograd_reason = UNEQUAL_BATCHES
        else:
            return len(inputs) <= MAX_COMPILED_BATCH
        return False

    def _compute_loss_terms(self, k: int) -> Iterator[LossTerm]:
        node, context = self._nodes[k], self._context
        inputs, targets = self._get_batch(k)
        if not self._can_use_network(k, inputs, targets):
            yield from super()._compute_loss_terms(k)
            return
        row = node.parameters[0].detach().as_strided((context.layout.d,), (1,))
        tensors = {"row": row, "gradient": torch.empty_like(row)}
        (loss,) = _backpropagate_nodes(self._network, context, [k], tensors, (inputs[None], targets[None]))
        yield LossTerm(node.parameters, context.layout.views(tensors["gradient"]), loss)


def _select_rows(tensors: Mapping[str, Tensor], rows: slice) -> dict[str, Tensor]:
    """The tensors of a program for some of its nodes. All nodes share those with one dimension."""
    return {name: values[rows] if values.dim() == 2 else values for name, values in tensors.items()}


def _backpropagate_nodes(
    network: CompiledModel,
    context: EngineContext,
    rows: Sequence[int],
    tensors: Mapping[str, Tensor],
    batch: tuple[Tensor, Tensor],
    followup_calls: tuple[Call, ...] = (),
) -> Tensor:
    """:meth:`CompiledModel.backpropagate` with the task's loss and the random streams of some hosted nodes."""

    def stream(k: int) -> torch.Generator:
        return context.streams.of("model", rows[k])

    def loss(k: int, outputs: Tensor, targets: Tensor) -> Tensor:
        context.seed_late_draws(rows[k])
        with AttachNodeId(context.ids[rows[k]]), context.config.drawing(stream(k)):
            try:
                return context.loss_fn(outputs, targets)
            except Exception as error:
                if not context.guard.excuses(error, context.X[rows[k]], is_non_finite=not is_finite([outputs])):
                    raise
                return outputs.sum() * torch.nan

    rngs = context.borrow_rngs() if network.form is None else nullcontext()  # a compiled loss runs no Python
    with rngs:
        return network.backpropagate(tensors, batch, stream, loss, followup_calls)
