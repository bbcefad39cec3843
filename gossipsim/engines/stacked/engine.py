"""The engine "stacked", which computes the gradients of many nodes at once, in blocks of adjacent rows.

The nodes of a block share a model and an optimizer. The model's parameters are
:class:`~gossipsim.engines.stacked.tensor.Stacked` views of the block's rows, (rows, *shape). A block is as large as the
cache or the GPU's memory allows. Floating-point buffers are stacked too, and the nodes of a block share all others.

On a GPU, a step waits for the device only if its losses are recorded. There the parameters are contiguous copies of the
rows, so that one kernel updates all of them.

A block that meets something unsupported undoes its forward pass and keeps its batches, so the loop can take over.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from gossipsim.data.sources import LoaderBatches
from gossipsim.engines.base import Engine, EngineContext, OptimizedRows, PassState, fill_learning_rates
from gossipsim.engines.decay import add_decay, list_sgd_groups
from gossipsim.engines.finiteness import Cause, find_non_finite, is_finite, mask_non_finite, needs_finite_gradients
from gossipsim.engines.layout import aligned, allocate_padded, join_columns, list_trainable_parameters, split_columns
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import Node
from gossipsim.engines.optimizer_state import optimizer_to_tree, restore_optimizer, restore_scheduler, scheduler_to_tree
from gossipsim.engines.outside_row import restore_buffers
from gossipsim.engines.queries import Query
from gossipsim.engines.refusals import UNEQUAL_BATCHES, Unstackable
from gossipsim.engines.stacked.tensor import NodeStreamContext, Stacked, draw_per_node, unwrap_stacked
from gossipsim.optim.stacking import stack_parameters
from gossipsim.spec.introspection.structure import describe_structure, describe_value
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.spelling import spell_setting
from gossipsim.utils.stacked_state import SHARED_COUNTERS
from gossipsim.utils.streams import generator, global_stream
from gossipsim.utils.torch_private import get_buffer_slots, get_parameter_slots
from gossipsim.utils.trees import Tree
from gossipsim.utils.trials import trial_mode
from gossipsim.world.rank_devices import measure_gpu_share

BLOCK_BYTES = 16 << 20
"""Maximum memory of a block on the CPU: half of an L3 cache."""

GPU_MEMORY_SHARE = 0.25
"""The share of a GPU's memory for a block. The data may take another quarter, and rows and optimizers need the rest."""

ACTIVATION_COPIES = 3
"""Approximate number of copies of the layers' outputs in a step."""

Gradients = Sequence[torch.Tensor | None]
"""The gradient of each parameter, (rows, *shape), or None."""

Batch = tuple[torch.Tensor, torch.Tensor]

UNEQUAL_MODELS = "the models of the nodes differ in more than their parameters"


class StackedEngine(Engine):
    """Computes the gradients block by block.

    Args:
        block_ranges: The blocks as ranges of hosted nodes. Default: :func:`plan_blocks`.

    Raises:
        Unstackable: The models of the nodes differ in their structure.
    """

    name = "stacked"
    shares_models = True

    def __init__(self, context: EngineContext, block_ranges: Iterable[range] | None = None) -> None:
        self._context = context
        if block_ranges is None:
            block_ranges = plan_blocks(context)
        self.gradient_evals = 0
        self.blocks: list[Block] = []
        for rows in block_ranges:
            model = context.config.initial_model(context.keys[0]).to(context.X.device)
            self.blocks.append(Block(context, rows, model))
        self._has_no_buffers = not any(any(block.buffer_slots) for block in self.blocks[:1])
        self._initialize_rows()
        self.optimizers = [block.optimizer for block in self.blocks]
        self.schedulers = [block.scheduler for block in self.blocks if block.scheduler is not None]
        self._needs_finite = any(map(needs_finite_gradients, self.optimizers))
        self._losses = np.zeros((len(context.ids), 3))

    @cached_property
    def _unused_stream(self) -> torch.Generator:
        return generator(0, None, "stacked", self._context.X.device)

    @cached_property
    def _individual_nodes(self) -> LoopEngine:
        """Models that answer queries. Switching to the loop for them would change the last bits of the run."""
        return LoopEngine(replace(self._context, X=allocate_padded(self._context.X.shape, self._context.X)))

    def __iter__(self) -> Iterator[Node]:
        raise TypeError(
            "stacked nodes have no individual models; "
            f"set {spell_setting('trainer.params.engine')} to loop to access them"
        )

    def forget_batches(self, rows: Sequence[int]) -> None:
        for block in self.blocks:
            self._forget_batch(block)

    def compute_gradients(
        self, rows: Sequence[int], points: torch.Tensor | None, G: torch.Tensor, keep_losses: bool
    ) -> None:
        self._require_all_nodes(rows)
        if self._has_unequal_batches():
            self._compute_node_gradients(rows, self._context.X if points is None else points, G)
            return
        points = None if points is None else aligned(points)
        for block in self.blocks:
            self._write_gradients(block, points, G[block.slice], keep_losses)

    def _has_unequal_batches(self) -> bool:
        """Whether DataLoaders give the nodes of a block different batch sizes, as at the end of a pass."""
        if not self._context.config.has_loaders:
            return False
        for block in self.blocks:
            self._draw_if_needed(block)
        return any(len(set(map(describe_batch, block.node_batches))) > 1 for block in self.blocks)

    def _compute_node_gradients(self, rows: Sequence[int], points: torch.Tensor, G: torch.Tensor) -> None:
        """:meth:`compute_gradients` for one node after the other. It waits once, for the losses."""
        self.draw_batches(rows)
        with self._use_individual_nodes(rows) as loop:
            loop.sample_gradients = 0
            loop.compute_gradients(rows, points, G, keep_losses=True)
        self.gradient_evals += len(rows)
        self.sample_gradients += loop.sample_gradients

    def draw_batches(self, rows: Sequence[int]) -> None:
        for node, batch in zip(self._individual_nodes, self._draw_node_batches(), strict=True):
            node.batch = batch

    def answer(self, rows: Sequence[int], query: Query, out: torch.Tensor) -> None:
        with self._use_individual_nodes(rows) as loop:
            loop.answer(rows, query, out)

    @contextmanager
    def _use_individual_nodes(self, rows: Sequence[int]) -> Iterator[LoopEngine]:
        loop = self._individual_nodes
        loop.write_pass_states(rows, self.read_pass_states(rows))
        yield loop
        self.write_pass_states(rows, loop.read_pass_states(rows))

    def read_pass_states(self, rows: Sequence[int]) -> list[PassState]:
        self._require_all_nodes(rows)
        frozen, states = self._context.layout.frozen, []
        for block in self.blocks:
            by_node = [{}] * len(block.rows) if self._has_no_buffers else self._list_node_buffers(block)
            for (loss, has_loss, _), buffers in zip(self._losses[block.slice].tolist(), by_node, strict=True):
                copies = {name: value.clone() for name, value in buffers.items() if name not in frozen}
                states.append(PassState(loss if has_loss else None, block.unused, copies, {}))
        return states

    def write_pass_states(self, rows: Sequence[int], states: Sequence[PassState]) -> None:
        self._losses[:, 0] = [0.0 if state.loss is None else float(state.loss) for state in states]
        self._losses[:, 1] = [state.loss is not None for state in states]
        for block in self.blocks:
            block.unused = states[block.rows.start].unused
            present = [state.buffers.items() for state in states[block.slice]]
            block.set_buffers([{name: value for name, value in items if value is not None} for items in present])

    def _draw_node_batches(self) -> list[Batch]:
        """The current batch of each hosted node."""
        return [batch for block in self.blocks for batch in self.draw_block_batches(block)]

    def draw_block_batches(self, block: Block) -> list[Batch]:
        """The current, augmented batch of each of a block's nodes."""
        self._draw_if_needed(block)
        return block.node_batches if block.batch is None else list(zip(*block.batch, strict=True))

    def step(self, rows: Sequence[int], G: torch.Tensor) -> None:
        self._require_all_nodes(rows)
        for block in self.blocks:
            G_copy = allocate_padded((len(block.rows), G.shape[1]), G)  # an optimizer may modify its gradients
            self._clip_and_step(block, self._split_gradients(block, G_copy.copy_(G[block.slice])))

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        self._require_all_nodes(rows)
        if self._has_unequal_batches():
            G = torch.empty_like(self._context.X)
            self._compute_node_gradients(rows, self._context.X, G)
            self.step(rows, G)
            self.forget_batches(rows)
            return
        for block in self.blocks:
            if self._context.noise is not None:
                G = torch.empty_like(self._context.X[block.slice])
                self._write_gradients(block, None, G, keep_losses)
                self._clip_and_step(block, self._split_gradients(block, G))
            else:
                self._clip_and_step(block, self._compute_block_gradients(block, None, keep_losses))
            self._forget_batch(block)

    def losses(self) -> torch.Tensor:
        self._losses[:, 2] = self._context.finiteness.since
        return torch.from_numpy(self._losses)

    def iter_optimizers(self, rows: Sequence[int]) -> Iterator[OptimizedRows]:
        self._require_all_nodes(rows)
        return (OptimizedRows(block.optimizer, block.parameters, block.slice) for block in self.blocks)

    def count_batch_samples(self, rows: Sequence[int]) -> int:
        return self._individual_nodes.count_batch_samples(rows)

    def clip_gradients(self, rows: Sequence[int], G: torch.Tensor) -> None:
        self._require_all_nodes(rows)
        views = self._context.layout.stacked_views(G)
        for view, clipped in zip(views, self._context.clipping.clip_stacked(views), strict=True):
            assert clipped is not None
            view.copy_(clipped)

    def add_weight_decay(self, rows: Sequence[int], G: torch.Tensor) -> None:
        self._require_all_nodes(rows)
        for block in self.blocks:
            groups = list_sgd_groups([block.optimizer])
            X = self._context.X[block.slice]
            add_decay(G[block.slice], X, self._context.layout.slices, groups, block.parameters, block.unused)

    def write_learning_rates(self, out: torch.Tensor) -> set[float]:
        rates: set[float] = set()
        for block in self.blocks:
            views = self._context.layout.stacked_views(out[block.slice])
            rates |= fill_learning_rates(block.optimizer, block.parameters, views)
        return rates

    def buffers(self) -> list[dict[str, torch.Tensor]]:
        return [buffers for block in self.blocks for buffers in self._list_node_buffers(block)]

    def node_states(self) -> list[Tree]:
        trees = [block.state_dict(row) for block in self.blocks for row in range(len(block.rows))]
        losses = [loss if has_loss else None for loss, has_loss, _ in self._losses.tolist()]
        overrides = {"batch": None} if self._context.has_fixed_batches else {}
        states = zip(trees, self.buffers(), losses, strict=True)
        return [tree | {"buffers": buffers, "loss": loss} | overrides for tree, buffers, loss in states]

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        for block in self.blocks:
            block.load_state_dict(trees[block.slice])
        for k, tree in enumerate(trees):
            self._losses[k, :2] = tree["loss"] or 0.0, tree["loss"] is not None

    def can_load(self, trees: Sequence[Tree]) -> bool:
        return all(len(set(map(_describe_shared_state, trees[block.slice]))) == 1 for block in self.blocks)

    def _draw_if_needed(self, block: Block) -> None:
        """Gives a block its next batch: stacked, or node by node if their sizes differ or the augmentation needs it."""
        context = self._context
        if block.batch is not None or block.node_batches:
            return
        sizes, (inputs, targets) = context.reader.read_each(block.rows)
        if len(set(sizes)) > 1 or not context.augment.takes_many_nodes:
            parts = zip(torch.split(inputs, sizes), torch.split(targets, sizes), block.rows, strict=True)
            # A copy is aligned like the batch of a node by itself.
            block.node_batches = [context.augment_batch(x.clone(), y.clone(), k) for x, y, k in parts]
            return
        if context.augment.steps:
            streams = [context.streams.of("augment", k) for k in block.rows]
            inputs, targets = context.augment(inputs, targets, context.task.num_classes, streams)
        block.batch = _split_among_nodes((inputs, targets), len(sizes))

    def try_forward_pass(self) -> None:
        """Evaluates the loss of the first block on its current batches, without a backward pass.

        Raises:
            Unstackable: The model or its loss uses an operation that cannot be stacked, or a shared buffer depends
                on the data.
        """
        block = self.blocks[0]
        with self._attempt_pass(block) as use_node_stream:
            self._forward(block, block.parameters, self._get_batch(block), use_node_stream)
        self._list_node_buffers(block)

    def _initialize_rows(self) -> None:
        context = self._context
        if any(buffer.is_floating_point() for buffer in self.blocks[0].shell.model.buffers()):
            for block in self.blocks:
                models = (context.config.initial_model(context.keys[k]) for k in block.rows)
                block.set_buffers([dict(model.named_buffers()) for model in models])
        if context.config.init == "same":
            context.X[:] = self.blocks[0].start
            return
        structure = describe_structure(context.config.initial_model(0))
        for k, key in enumerate(context.keys):
            model = context.config.initial_model(key)
            if describe_structure(model) != structure:
                raise Unstackable(UNEQUAL_MODELS)
            parameters = [p.detach().to(context.X.device) for p in list_trainable_parameters(model)]
            context.layout.flatten(parameters, context.X[k])

    @contextmanager
    def _attempt_pass(self, block: Block) -> Iterator[NodeStreamContext]:
        """A context that restores a block's buffers and random streams after an error. Yields how its nodes draw.

        Raises:
            Unstackable: Also for other errors, unless this engine was requested and the block has not blown up.
                The loop raises those that are bugs.
        """
        streams: dict[torch.Generator, torch.Tensor] = {}

        def use_node_stream(k: int) -> AbstractContextManager[object]:
            stream = self._context.streams.of("model", block.rows[k])
            streams.setdefault(stream, stream.get_state())
            return global_stream(stream)

        is_requested = self._context.config.engine == "stacked"  # then an error ends the run
        reset_buffers = _save_buffers(() if is_requested else block.buffer_slots)
        try:
            yield use_node_stream
        except Exception as error:
            if is_requested and not self._context.guard.excuses(error, self._context.X[block.slice]):
                raise
            for stream, state in streams.items():
                stream.set_state(state)
            reset_buffers()
            reason = str(error) if isinstance(error, Unstackable) else f"{type(error).__name__} when stacked: {error}"
            raise Unstackable(" ".join(reason.split()), block.rows.start) from error

    def _list_node_buffers(self, block: Block) -> list[dict[str, torch.Tensor]]:
        """The buffers and frozen parameters of each of a block's nodes.

        Raises:
            Unstackable: They depend on the nodes' data, and only floating-point ones may.
        """
        buffers = self._context.layout.buffers_of(block.shell.model)
        stacked = {name: value.nodes for name, value in buffers.items() if isinstance(value, Stacked)}
        for name, values in stacked.items():
            if not values.is_floating_point():
                raise Unstackable(f"the buffer {name} depends on data, so it differs between nodes")
        return [buffers | {name: values[k] for name, values in stacked.items()} for k in range(len(block.rows))]

    def _require_all_nodes(self, rows: Sequence[int]) -> None:
        if len(rows) != len(self._context.ids):
            raise ValueError(
                "this strategy excludes nodes from a step, which stacked nodes do not support; set "
                f'{spell_setting("trainer.params.engine")} to "loop", '
                "or full_participation=False in the claims of the strategy"
            )

    def _forget_batch(self, block: Block) -> None:
        if not self._context.has_fixed_batches:
            block.batch, block.node_batches = None, []

    def _get_batch(self, block: Block) -> tuple[torch.Tensor, torch.Tensor]:
        """Inputs and targets, (rows, batch, ...) each, aligned for every node."""
        context = self._context
        self._draw_if_needed(block)
        if block.batch is None:
            may_differ = context.augment.custom and not self.is_layout_invariant
            if may_differ and len(set(map(describe_batch, block.node_batches))) > 1:
                raise Unstackable(UNEQUAL_BATCHES, block.rows.start)
            inputs, targets = (aligned(torch.stack(values)) for values in zip(*block.node_batches, strict=True))
            block.batch, block.node_batches = (inputs, targets), []
        return block.batch

    def _count_gradients(self, rows: range, inputs: torch.Tensor) -> None:
        """Counts the gradients of some nodes on their stacked inputs."""
        self.gradient_evals += len(rows)
        self.sample_gradients += len(rows) * self._context.count_samples(rows.start, inputs[0])

    def _keep_losses(self, rows: slice, losses: torch.Tensor) -> None:
        self._losses[rows, 0], self._losses[rows, 1] = losses.numpy(), 1.0

    def _compute_block_gradients(self, block: Block, points: torch.Tensor | None, keep_losses: bool) -> Gradients:
        """The gradients of a block's nodes on their batches."""
        context, leaves = self._context, block.parameters
        if context.X.is_cuda:
            split_columns((context.X if points is None else points)[block.slice], block.columns)
        elif points is not None:
            leaves = [nn.Parameter(view) for view in context.layout.stacked_views(points[block.slice])]
        inputs, targets = self._get_batch(block)
        with self._attempt_pass(block) as use_node_stream, context.config.allowing_tf32():
            losses = self._forward(block, leaves, (inputs, targets), use_node_stream)
            gradients: Gradients = torch.autograd.grad(losses, leaves, torch.ones_like(losses), allow_unused=True)
        block.unused = [index for index, gradient in enumerate(gradients) if gradient is None]
        self._count_gradients(block.rows, inputs)
        is_non_finite = (keep_losses or not losses.is_cuda) and not is_finite([losses.detach()])
        if is_non_finite or losses.is_cuda:
            context.finiteness.origins.check_losses(block.slice, losses.detach())
        if is_non_finite:
            self._mark_non_finite(block, [losses.detach()], Cause.LOSS)
        if keep_losses:
            self._keep_losses(block.slice, losses.detach().to("cpu", torch.float64))
        return gradients

    def _forward(
        self, block: Block, leaves: Sequence[torch.Tensor], batch: Batch, use_node_stream: NodeStreamContext
    ) -> torch.Tensor:
        """The loss of each of a block's nodes."""
        context, (inputs, targets) = self._context, batch
        with self._forbid_random_draws(), context.config.casting(context.X.device), draw_per_node(use_node_stream):
            block.shell.set_parameters([Stacked(p) for p in leaves])
            loss = context.loss_fn(block.shell.model(Stacked(inputs)), Stacked(targets))
            if context.regularizer is not None:
                loss = loss + context.regularizer(block.shell.model)
        losses: torch.Tensor = unwrap_stacked(loss)
        return losses

    def _write_gradients(
        self, block: Block, points: torch.Tensor | None, rows: torch.Tensor, keep_losses: bool
    ) -> None:
        """Writes the gradients of a block's nodes into `rows`, with the task's gradient noise."""
        gradients = self._compute_block_gradients(block, points, keep_losses)
        if rows.is_cuda and not block.unused:
            join_columns([gradient for gradient in gradients if gradient is not None], rows)
        else:
            for view, gradient in zip(self._context.layout.stacked_views(rows), gradients, strict=True):
                view.zero_() if gradient is None else view.copy_(gradient)
        self._context.add_noise(block.rows, rows)

    def _split_gradients(self, block: Block, G: torch.Tensor) -> Gradients:
        """The gradients for a block's optimizer, from its rows of G.

        They are None for a parameter without a gradient in the last backward pass, unless the strategy has given it a
        nonzero direction.

        Raises:
            Unstackable: That applies to only some of the block's nodes.
        """
        views = self._context.layout.stacked_views(G)
        if G.is_cuda:
            views = [G.new_empty(view.shape) for view in views]
            split_columns(G, views)
        directions: list[torch.Tensor | None] = list(views)
        for index in block.unused:
            view = directions[index]
            assert view is not None
            is_nonzero = view.flatten(1).any(1) if view.dim() > 1 else view != 0
            if not is_nonzero.any():
                directions[index] = None
            elif not is_nonzero.all():
                raise Unstackable("only some nodes have a gradient for a parameter", block.rows.start)
        return directions

    @contextmanager
    def _forbid_random_draws(self) -> Iterator[None]:
        """Raises if the model draws random numbers, which blocks cannot reproduce per node.

        Raises:
            Unstackable: Random numbers were drawn.
        """
        stream = self._unused_stream
        before = stream.get_state()
        context = self._context
        with global_stream(stream), context.borrow_rngs():
            yield
            has_drawn = context.config.user_code and context.non_torch_rngs.has_changed()
        if has_drawn or not torch.equal(stream.get_state(), before):
            raise Unstackable("the model or its loss draws random numbers")

    def _mark_non_finite(self, block: Block, values: Sequence[torch.Tensor], cause: Cause) -> None:
        """Marks the nodes with non-finite values (rows, ...)."""
        rows = itertools.compress(block.rows, find_non_finite(values).tolist())
        self._context.finiteness.mark_non_finite(rows, cause)

    def _clip_and_step(self, block: Block, gradients: Gradients) -> None:
        gradients = self._context.clipping.clip_stacked(gradients)
        present = [gradient for gradient in gradients if gradient is not None] if self._needs_finite else []
        X = self._context.X[block.slice]
        if not present or (not X.is_cuda and is_finite(present)):
            self._step_optimizer(block, gradients)
            return
        if not X.is_cuda:
            self._mark_non_finite(block, present, Cause.GRADIENT)
        with mask_non_finite(present, X):
            self._step_optimizer(block, gradients)

    def _step_optimizer(self, block: Block, gradients: Gradients) -> None:
        X = self._context.X[block.slice]
        if X.is_cuda:
            split_columns(X, block.columns)
            # A single gradient with other strides would make torch step the parameters one by one.
            gradients = [None if gradient is None else gradient.contiguous() for gradient in gradients]
        for p, gradient in zip(block.parameters, gradients, strict=True):
            p.grad = gradient
        try:
            block.optimizer.step()
        except Exception as error:
            present = [gradient for gradient in gradients if gradient is not None]
            if not self._context.guard.excuses(error, X, is_non_finite=not is_finite(present)):
                raise
            for p in block.parameters:  # the step of the whole block is lost
                p.data.fill_(torch.nan)
        if X.is_cuda:
            join_columns(block.columns, X)
        self._context.finiteness.origins.check_optimizer_step(block.slice, X, gradients)
        for p, address in zip(block.parameters, block.addresses, strict=True):
            p.grad = None
            if p.data_ptr() != address:
                raise ValueError(
                    f"{type(block.optimizer).__name__} rebound the data of a parameter instead of updating it in "
                    "place, so its row no longer follows; write `p.copy_(...)` for `p.data = ...`"
                )


class Block:
    """Adjacent nodes with equal batch sizes, and the model and the optimizer that they share."""

    def __init__(self, context: EngineContext, rows: range, model: nn.Module) -> None:
        self.rows = rows
        self.slice = slice(rows.start, rows.stop)
        model_parameters = list_trainable_parameters(model)
        self.optimizer, self.scheduler = context.config.optimizer(model)
        self.start = torch.cat([p.detach().reshape(-1) for p in model_parameters])  # an optimizer may have projected it
        views = context.layout.stacked_views(context.X[self.slice])
        self.columns: list[torch.Tensor] = []  # on a GPU: the memory of the parameters, (rows, entries) each
        if context.X.is_cuda:
            views = [context.X.new_zeros(view.shape) for view in views]
            self.columns = [view.view(len(rows), -1) for view in views]
        self.parameters = [nn.Parameter(view) for view in views]
        self.buffer_slots = [get_buffer_slots(module) for module in model.modules()]
        stacked = dict(zip(map(id, model_parameters), self.parameters, strict=True))
        stack_parameters(self.optimizer, [stacked[id(p)] for p in list_parameters(self.optimizer)], gap=False)
        self.addresses = [p.data_ptr() for p in self.parameters]
        self.shell = _ModelWithParameters(model)
        self.shell.set_parameters(self.parameters)  # frees the initial ones
        self.batch: Batch | None = None
        self.node_batches: list[Batch] = []  # the batches of its nodes until they are stacked
        self.unused: list[int] = []  # indices of the parameters without a gradient in the last backward pass

    def set_buffers(self, by_node: Sequence[Mapping[str, torch.Tensor]]) -> None:
        """Gives the model the buffers of its nodes. Those that are not stacked are equal on all nodes."""
        for name, value in by_node[0].items():
            path, _, attribute = name.rpartition(".")
            module = self.shell.model.get_submodule(path)
            if value.is_floating_point():
                values = torch.stack([buffers[name] for buffers in by_node])
                get_buffer_slots(module)[attribute] = Stacked(values.to(self.start.device))
            else:
                restore_buffers(self.shell.model, {name: value})

    def state_dict(self, row: int) -> Tree:
        """The state of one of its rows."""
        batch = None if self.batch is None else tuple(values[row] for values in self.batch)
        return {
            "optimizer": optimizer_to_tree(self.optimizer, row),
            "scheduler": scheduler_to_tree(self.scheduler),
            "unused": self.unused,
            "batch": self.node_batches[row] if self.node_batches else batch,
        }

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        """Restores the states of its rows."""
        restore_optimizer(self.optimizer, [tree["optimizer"] for tree in trees], stacked=True)
        restore_scheduler(self.scheduler, trees[0]["scheduler"])
        self.set_buffers([tree["buffers"] for tree in trees])
        self.unused = trees[0].get("unused", [])
        if trees[0]["batch"] is not None:
            self.batch, self.node_batches = None, [tree["batch"] for tree in trees]


class _ModelWithParameters:
    """A model whose trainable parameters can be replaced by other tensors."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        indices = {id(p): index for index, p in enumerate(list_trainable_parameters(model))}
        self._slots = [  # tied parameters occur more than once
            (module, name, indices[id(p)])
            for module in model.modules()
            for name, p in get_parameter_slots(module).items()
            if p is not None and id(p) in indices
        ]

    def set_parameters(self, values: Sequence[torch.Tensor]) -> None:
        for module, name, index in self._slots:
            get_parameter_slots(module)[name] = values[index]


def describe_batch(batch: Batch) -> str:
    """A text that is equal for batches that can be stacked."""
    return str([(values.shape, values.dtype) for values in batch])


def _split_among_nodes(samples: Batch, count: int) -> Batch:
    """Inputs and targets, (count, batch, ...) each and aligned for every node, from concatenated batches."""
    inputs, targets = (aligned(values.view(count, len(values) // count, *values.shape[1:])) for values in samples)
    return inputs, targets


def _save_buffers(buffer_slots: Iterable[dict[str, Any]]) -> Callable[[], None]:
    """Copies the buffers of some modules, with one operation per type. Returns a function that restores them."""
    saved = [(slots, name, value) for slots in buffer_slots for name, value in slots.items()]
    by_type = defaultdict(list)
    for _, _, value in saved:
        tensor = unwrap_stacked(value)
        if isinstance(value, Stacked):
            value.aliases = None  # in-place operations must write to the saved tensor, not replace it
        if tensor is not None and tensor.layout == torch.strided:  # sparse ones are constants
            by_type[tensor.dtype].append(tensor)
    copies = [(tensors, torch.cat([tensor.flatten() for tensor in tensors])) for tensors in by_type.values()]

    @torch.no_grad()
    def restore() -> None:
        for tensors, copy in copies:
            for tensor, part in zip(tensors, torch.split(copy, [tensor.numel() for tensor in tensors]), strict=True):
                tensor.copy_(part.view(tensor.shape))
        for slots, name, value in saved:
            slots[name] = value

    return restore


def _describe_shared_state(tree: Tree) -> Hashable:
    """The part of a node's state that a block stores only once."""
    buffers = [value for value in tree["buffers"].values() if not value.is_floating_point()]
    states = tree["optimizer"].get("state", {})
    counters = [[key, *(entries.get(name) for name in SHARED_COUNTERS)] for key, entries in states.items()]
    groups = tree["optimizer"].get("groups")
    return describe_value([buffers, counters, groups, tree.get("unused"), tree["batch"] is None])


def get_block_bytes(device: torch.device) -> int:
    """The maximum memory of a block. It depends on a GPU's size and not on its load, which would change last bits."""
    return int(GPU_MEMORY_SHARE * measure_gpu_share(device)) if device.type == "cuda" else BLOCK_BYTES


def predict_batch_sizes(context: EngineContext, steps: int = 1000) -> NDArray[np.int64]:
    """The batch sizes of the hosted nodes if all passes are like the first: (n, steps), or (n, 1) if they are fixed."""
    batches = context.batches
    if not isinstance(batches, LoaderBatches):
        return batches.sizes[:, None]
    return np.array([np.resize(batches.list_sizes(k), steps) for k in range(len(context.ids))])


def plan_blocks(context: EngineContext) -> Iterator[range]:
    """Divides the hosted nodes into blocks of at most :func:`get_block_bytes`, with equal batch sizes in each."""
    node_bytes = measure_node_bytes(context, int(predict_batch_sizes(context).max(initial=1)))
    return split_into_blocks(context.batches.sizes, get_block_bytes(context.X.device) // max(node_bytes, 1))


def measure_node_bytes(context: EngineContext, batch_size: int) -> int:
    """The approximate memory of one node's step."""
    model = context.config.initial_model(0, context.X.device).eval()
    inputs = context.train.take_inputs(slice(batch_size))
    return context.layout.d * context.X.element_size() + ACTIVATION_COPIES * _measure_layer_bytes(model, inputs)


@torch.no_grad()
@trial_mode()
def _measure_layer_bytes(model: nn.Module, inputs: torch.Tensor) -> int:
    """The size of all layers' outputs for a batch of one node."""
    sizes: list[int] = []

    def record_size(_: nn.Module, __: object, output: object) -> None:
        sizes.append(output.nbytes if isinstance(output, torch.Tensor) else 0)

    layers = [module for module in model.modules() if not list(module.children())]
    hooks = [layer.register_forward_hook(record_size) for layer in layers]
    try:
        with global_stream(generator(0, None, "stacked", inputs.device)):
            model(inputs.clone())
    finally:
        for hook in hooks:
            hook.remove()
    return sum(sizes)


def split_into_blocks(sizes: NDArray[np.number], max_nodes: int) -> Iterator[range]:
    """Splits adjacent nodes with equal sizes into blocks of similar length, of at most `max_nodes` nodes."""
    edges = [0, *(np.flatnonzero(np.diff(sizes)) + 1).tolist(), len(sizes)]
    for start, stop in itertools.pairwise(edges):
        count = -(-(stop - start) // max(max_nodes, 1))
        cuts = [start + (stop - start) * i // max(count, 1) for i in range(count + 1)]
        yield from (range(a, b) for a, b in itertools.pairwise(cuts))
