"""The engine "stacked", which computes the gradients of many nodes at once, in blocks of adjacent rows.

The nodes of a block share a model and an optimizer. The model's parameters are
:class:`~gossipsim.engines.stacked.tensor.Stacked` views of the block's rows, (rows, *shape). A block is as large as the
cache allows. On CPUs the nodes also share its buffers, so models whose buffers can differ between nodes are not
stacked. On GPUs, floating-point buffers are stacked too, and a step waits for the GPU only if its losses are recorded.

A block that meets something unsupported undoes its forward pass and keeps its batches, so the loop can take over.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import nn

from gossipsim.engines.base import Engine, EngineContext, demands_finite, fill_rates, is_finite, made_finite, non_finite
from gossipsim.engines.layout import ALIGNMENT, aligned, padded, restore_buffers, trainable
from gossipsim.engines.node import Node, optimizer_tree, restore_optimizer, restore_scheduler, scheduler_tree
from gossipsim.engines.stacked.tensor import Drawing, Stacked, Unstackable, nodes_of, stack_exactly
from gossipsim.engines.structure import describe_structure, describe_value
from gossipsim.optim.stacking import COUNTERS, stack_parameters
from gossipsim.utils.streams import generator, global_stream
from gossipsim.utils.torch_private import get_buffer_slots, get_parameter_slots
from gossipsim.utils.trees import Tree

BLOCK_BYTES = {"cpu": 16 << 20, "cuda": 2 << 30}
"""Maximum memory of a block by device: half of an L3 cache, or enough to saturate a GPU."""

ACTIVATIONS = 3
"""Approximate number of copies of the layers' outputs in a step."""

Gradients = Sequence[torch.Tensor | None]
"""The gradient of each parameter, (rows, *shape), or None."""

Batch = tuple[torch.Tensor, torch.Tensor]

UNEQUAL_MODELS = "the models of the nodes differ in more than their parameters"
UNEQUAL_BATCHES = "the augmentation changes the shape or type of batches"


class StackedEngine(Engine):
    """Computes the gradients block by block.

    Args:
        exactly: Require results that are bitwise identical to those of a node by itself.
        exact_losses: The losses are bitwise identical too.
        division: The blocks as ranges of hosted nodes. Default: :func:`blocks_of`.

    Raises:
        Unstackable: The models of the nodes differ in their structure.
    """

    name = "stacked"
    shares_models = True

    def __init__(
        self,
        hosted: EngineContext,
        *,
        exactly: bool,
        exact_losses: bool = False,
        division: Iterable[range] | None = None,
    ) -> None:
        self._hosted, self._exactly, self.exact_losses = hosted, exactly, exact_losses
        self.gradient_evals = 0
        self.blocks: list[Block] = []
        for rows in blocks_of(hosted, self._evaluation_model.model) if division is None else division:
            model = hosted.recipe.initial_model(hosted.keys[0]).to(hosted.X.device)
            self.blocks.append(Block(hosted, rows, model))
        self._has_no_buffers = not any(
            get_buffer_slots(module) for block in self.blocks[:1] for module in block.shell.model.modules()
        )
        self._initialize()
        self.optimizers = [block.optimizer for block in self.blocks]
        self.schedulers = [block.scheduler for block in self.blocks if block.scheduler is not None]
        self._demands_finite = any(map(demands_finite, self.optimizers))
        self._losses = torch.zeros(len(hosted.ids), 3, dtype=torch.float64)

    @cached_property
    def _evaluation_model(self) -> _ModelWithParameters:
        return _ModelWithParameters(self._hosted.recipe.initial_model(0).to(self._hosted.X.device).eval())

    @cached_property
    def _unused_stream(self) -> torch.Generator:
        return generator(0, None, "stacked", self._hosted.X.device)

    def __iter__(self) -> Iterator[Node]:
        raise TypeError("stacked nodes have no individual models; set trainer.params.engine to loop to access them")

    def forget_batches(self, rows: Sequence[int]) -> None:
        for block in self.blocks:
            self._forget_batch(block)

    def gradients(self, rows: Sequence[int], at: torch.Tensor | None, G: torch.Tensor, keep_losses: bool) -> None:
        self._require_all(rows)
        at = None if at is None else aligned(at)
        for block in self.blocks:
            self._write_gradients(block, at, G[block.slice], keep_losses)

    def step(self, rows: Sequence[int], G: torch.Tensor) -> None:
        self._require_all(rows)
        for block in self.blocks:
            own = padded((len(block.rows), G.shape[1]), G)  # an optimizer may modify its gradients
            self._optimizer_step(block, self._directions(block, own.copy_(G[block.slice])))

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        self._require_all(rows)
        for block in self.blocks:
            if self._hosted.noise is not None:
                G = torch.empty_like(self._hosted.X[block.slice])
                self._write_gradients(block, None, G, keep_losses)
                self._optimizer_step(block, self._directions(block, G))
            else:
                self._optimizer_step(block, self._gradients(block, None, keep_losses))
            self._forget_batch(block)

    def losses(self) -> torch.Tensor:
        self._losses[:, 2] = torch.from_numpy(self._hosted.finiteness.since)
        return self._losses

    def learning_rates(self, out: torch.Tensor) -> None:
        for block in self.blocks:
            fill_rates(block.optimizer, block.parameters, self._hosted.layout.stacked_views(out[block.slice]))

    @torch.no_grad()
    def objectives(self, row: torch.Tensor, shards: Sequence[torch.Tensor], most: int) -> torch.Tensor | None:
        if not (self.exact_losses and self._has_no_buffers) or row.is_cuda:
            return None
        try:
            with self._no_draws():
                return self._compute_objectives(row, shards, most)
        except Exception:  # evaluation mode can use other operations; if it is a bug, single nodes will raise it
            return None

    def _compute_objectives(self, row: torch.Tensor, shards: Sequence[torch.Tensor], most: int) -> torch.Tensor | None:
        model, hosted, lengths = self._evaluation_model.model, self._hosted, np.array([len(shard) for shard in shards])
        features = sum(values[0].numel() * values.element_size() for values in hosted.train)
        totals = torch.zeros(len(shards), dtype=torch.float64)
        views = hosted.layout.views(row.clone())
        self._evaluation_model.set_parameters(views)
        added = 0.0 if hosted.regularizer is None else hosted.regularizer(model).item()
        for rows in equal_blocks(lengths, BLOCK_BYTES["cpu"] // (features * min(most, int(lengths.max(initial=1))))):
            length = int(lengths[rows.start])
            self._evaluation_model.set_parameters([Stacked(view.expand(len(rows), *view.shape)) for view in views])
            for start in range(0, length, most):
                index = torch.stack([shards[k][start : start + most] for k in rows])
                share = index.shape[1] / length
                with stack_exactly(self._exactly) as exactness:
                    inputs, targets = (Stacked(values) for values in self._samples(index))
                    loss = hosted.task.loss_fn(model(inputs), targets) * share
                if not exactness.losses:
                    return None
                totals[rows.start : rows.stop] += nodes_of(loss).to("cpu", torch.float64)
        return totals + added

    def buffers(self) -> list[dict[str, torch.Tensor]]:
        return [buffers for block in self.blocks for buffers in self._buffers_of(block)]

    def node_states(self) -> list[Tree]:
        trees = [block.state_dict(row) for block in self.blocks for row in range(len(block.rows))]
        losses = [loss if there else None for loss, there, _ in self._losses.tolist()]
        stays = {"batch": None} if self._hosted.batch_stays else {}
        kept = zip(trees, self.buffers(), losses, strict=True)
        return [tree | {"buffers": own, "loss": loss} | stays for tree, own, loss in kept]

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        for block in self.blocks:
            block.load_state_dict(trees[block.slice])
        for k, tree in enumerate(trees):
            self._losses[k, :2] = torch.tensor([tree["loss"] or 0.0, tree["loss"] is not None])

    def can_load(self, trees: Sequence[Tree]) -> bool:
        on_gpu = self._hosted.X.is_cuda
        return all(
            len({_describe_shared_state(tree, on_gpu) for tree in trees[block.slice]}) == 1 for block in self.blocks
        )

    def draw_batches(self, block: Block) -> list[Batch]:
        """The current, augmented batch of each of a block's nodes."""
        if block.batch is not None:
            return list(zip(*block.batch, strict=True))
        if not block.drawn:
            index = self._hosted.batches.next_of(block.rows).to(self._hosted.X.device, non_blocking=True)
            block.drawn = [self._hosted.samples(samples, k) for samples, k in zip(index, block.rows, strict=True)]
        return block.drawn

    def _initialize(self) -> None:
        hosted = self._hosted
        for block in self.blocks if hosted.X.is_cuda and not self._has_no_buffers else ():
            block.set_buffers([dict(hosted.recipe.initial_model(hosted.keys[k]).named_buffers()) for k in block.rows])
        if hosted.recipe.init == "same":
            hosted.X[:] = self.blocks[0].start
            return
        structure = describe_structure(hosted.recipe.initial_model(0))
        for k, key in enumerate(hosted.keys):
            model = hosted.recipe.initial_model(key)
            if describe_structure(model) != structure:
                raise Unstackable(UNEQUAL_MODELS)
            hosted.layout.flatten([p.detach().to(hosted.X.device) for p in trainable(model)], hosted.X[k])

    @contextmanager
    def _attempt_pass(self, block: Block) -> Iterator[Drawing | None]:
        """A context that restores a block's buffers and random streams after an error. Yields how its nodes draw.

        Raises:
            Unstackable: Also for other errors, unless this engine was requested. The loop raises those that are bugs.
        """
        streams: dict[torch.Generator, torch.Tensor] = {}

        def drawing(k: int) -> AbstractContextManager[Any]:
            stream = self._hosted.streams.of("model", block.rows[k])
            streams.setdefault(stream, stream.get_state())
            return global_stream(stream)

        modules = () if self._has_no_buffers else block.shell.model.modules()
        buffers = [
            (module, name, _copy_buffer(value))
            for module in modules
            for name, value in get_buffer_slots(module).items()
        ]
        try:
            yield drawing if self._hosted.X.is_cuda else None
        except Exception as error:
            if self._hosted.recipe.engine == "stacked":
                raise
            for stream, state in streams.items():
                stream.set_state(state)
            for module, name, value in buffers:
                get_buffer_slots(module)[name] = value
            reason = str(error) if isinstance(error, Unstackable) else f"{type(error).__name__} when stacked: {error}"
            raise Unstackable(" ".join(reason.split()), block.rows.start) from error

    def _buffers_of(self, block: Block) -> list[dict[str, torch.Tensor]]:
        """The buffers and frozen parameters of each of a block's nodes.

        Raises:
            Unstackable: They depend on the nodes' data, and only floating-point ones on GPUs may.
        """
        buffers = self._hosted.layout.buffers_of(block.shell.model)
        stacked = {name: value.nodes for name, value in buffers.items() if isinstance(value, Stacked)}
        for name, values in stacked.items():
            if not (values.is_cuda and values.is_floating_point()):
                raise Unstackable(f"the buffer {name} depends on data, so it differs between nodes")
        return [buffers | {name: values[k] for name, values in stacked.items()} for k in range(len(block.rows))]

    def _require_all(self, rows: Sequence[int]) -> None:
        if len(rows) != len(self._hosted.ids):
            raise ValueError(
                "this strategy excludes nodes from a step, which stacked nodes do not support; set "
                'trainer.params.engine to "loop", or "full_participation": false in the claims of the strategy'
            )

    def _forget_batch(self, block: Block) -> None:
        if not self._hosted.batch_stays:
            block.batch, block.drawn = None, []

    def _batch(self, block: Block) -> tuple[torch.Tensor, torch.Tensor]:
        """Inputs and targets, (rows, batch, ...) each, aligned for every node."""
        hosted = self._hosted
        if block.batch is None and (block.drawn or hosted.recipe.augment is not None):
            drawn = self.draw_batches(block)
            if hosted.augment.custom and not self.settled:
                self._require_stackable(block, drawn)
            inputs, targets = (aligned(torch.stack(values)) for values in zip(*drawn, strict=True))
            block.batch, block.drawn = (inputs, targets), []
        elif block.batch is None:
            block.batch = self._samples(hosted.batches.next_of(block.rows).to(hosted.X.device, non_blocking=True))
        return block.batch

    def _require_stackable(self, block: Block, batches: Sequence[Batch]) -> None:
        """Raises if the batches differ in their shapes, or if a product with an aligned copy could have other bits."""
        if len(set(map(describe_batch, batches))) > 1:
            raise Unstackable(UNEQUAL_BATCHES, block.rows.start)
        read_in_place = (inputs for inputs, _ in batches if inputs.dim() <= 2 or inputs.is_contiguous())
        if self._exactly and any(inputs.data_ptr() % ALIGNMENT for inputs in read_in_place):
            raise Unstackable("the augmentation returns an unaligned slice of its input", block.rows.start)

    def _samples(self, index: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Inputs and targets, (n, batch, ...) each, for indices (n, batch), aligned for every node."""
        flat = index.reshape(-1)
        inputs, targets = (
            aligned(values.index_select(0, flat).view(*index.shape, *values.shape[1:])) for values in self._hosted.train
        )
        return inputs, targets

    def _gradients(self, block: Block, at: torch.Tensor | None, keep_losses: bool) -> Gradients:
        """The gradients of a block's nodes on their batches."""
        hosted, leaves = self._hosted, block.parameters
        if at is not None:
            leaves = [nn.Parameter(view) for view in hosted.layout.stacked_views(at[block.slice])]
        inputs, targets = self._batch(block)
        with self._attempt_pass(block) as drawing:
            with self._no_draws(), stack_exactly(self._exactly, drawing) as exactness:
                block.shell.set_parameters([Stacked(p) for p in leaves])
                output = block.shell.model(Stacked(inputs))
                loss = hosted.loss_fn(output, Stacked(targets))
                if hosted.regularizer is not None:
                    loss = loss + hosted.regularizer(block.shell.model)
            if not (self._has_no_buffers or hosted.X.is_cuda):
                self._buffers_of(block)
            values = losses = nodes_of(loss)
            gradients: Gradients = torch.autograd.grad(losses, leaves, torch.ones_like(losses), allow_unused=True)
            if keep_losses and not (losses.is_cuda or (self.exact_losses and exactness.losses)):
                values = self._losses_one_by_one(block, leaves, nodes_of(output), targets)
        block.unused = [place for place, gradient in enumerate(gradients) if gradient is None]
        self.gradient_evals += len(block.rows)
        if (keep_losses or not losses.is_cuda) and not is_finite([losses.detach()]):
            self._mark_non_finite(block, [losses.detach()])
        if keep_losses:
            self._losses[block.slice, 0] = values.detach().to("cpu", torch.float64)
            self._losses[block.slice, 1] = 1.0
        return gradients

    @torch.no_grad()
    def _losses_one_by_one(
        self, block: Block, leaves: Sequence[torch.Tensor], outputs: torch.Tensor, targets: torch.Tensor
    ) -> torch.Tensor:
        """Each node's loss from its outputs, summed in the same order as for a single node."""
        loss_fn, regularizer = self._hosted.loss_fn, self._hosted.regularizer
        values = []
        for k in range(len(outputs)):
            loss = loss_fn(outputs[k].clone(), targets[k].clone())
            if regularizer is not None:
                block.shell.set_parameters([p[k] for p in leaves])
                loss = loss + regularizer(block.shell.model)
            values.append(loss)
        return torch.stack(values)

    def _write_gradients(self, block: Block, at: torch.Tensor | None, rows: torch.Tensor, keep_losses: bool) -> None:
        """Writes the gradients of a block's nodes into `rows`, with the task's gradient noise."""
        views = self._hosted.layout.stacked_views(rows)
        for view, gradient in zip(views, self._gradients(block, at, keep_losses), strict=True):
            view.zero_() if gradient is None else view.copy_(gradient)
        self._add_noise(block, rows)

    def _add_noise(self, block: Block, rows: torch.Tensor) -> None:
        noise = self._hosted.noise
        for k, row in zip(block.rows, rows, strict=True) if noise is not None else ():
            row.add_(noise(self._hosted.streams.of("noise", k), row))

    def _directions(self, block: Block, G: torch.Tensor) -> Gradients:
        """The gradients for a block's optimizer, from its rows of G.

        They are None for a parameter without a gradient in the last backward pass, unless the strategy has given it a
        nonzero direction.

        Raises:
            Unstackable: That applies to only some of the block's nodes.
        """
        directions: list[torch.Tensor | None] = list(self._hosted.layout.stacked_views(G))
        for place in block.unused:
            view = directions[place]
            assert view is not None
            there = view.flatten(1).any(1) if view.dim() > 1 else view != 0
            if not there.any():
                directions[place] = None
            elif not there.all():
                raise Unstackable("only some nodes have a gradient for a parameter", block.rows.start)
        return directions

    @contextmanager
    def _no_draws(self) -> Iterator[None]:
        """Raises if the model draws random numbers, which blocks cannot reproduce per node.

        Raises:
            Unstackable: Random numbers were drawn.
        """
        stream = self._unused_stream
        before = stream.get_state()
        with global_stream(stream):
            yield
        if not torch.equal(stream.get_state(), before):
            raise Unstackable("the model or its loss draws random numbers")

    def _mark_non_finite(self, block: Block, values: Sequence[torch.Tensor]) -> None:
        """Marks the nodes with non-finite values (rows, ...)."""
        self._hosted.finiteness.mark_non_finite((non_finite(values).nonzero().flatten() + block.rows.start).tolist())

    def _optimizer_step(self, block: Block, gradients: Gradients) -> None:
        if (most := self._hosted.recipe.clip_grad_norm) is not None:
            gradients = _clipped(gradients, most)
        present = [gradient for gradient in gradients if gradient is not None] if self._demands_finite else []
        X = self._hosted.X[block.slice]
        if not present or (not X.is_cuda and is_finite(present)):
            self._step_all(block, gradients)
            return
        if not X.is_cuda:
            self._mark_non_finite(block, present)
        with made_finite(present, X):
            self._step_all(block, gradients)

    def _step_all(self, block: Block, gradients: Gradients) -> None:
        for p, gradient in zip(block.parameters, gradients, strict=True):
            p.grad = gradient
        block.optimizer.step()
        for p, place in zip(block.parameters, block.places, strict=True):
            p.grad = None
            if p.data_ptr() != place:
                raise ValueError(
                    f"{type(block.optimizer).__name__} rebound the data of a parameter instead of updating it in "
                    "place, so its row no longer follows; write `p.copy_(...)` for `p.data = ...`"
                )


class Block:
    """Adjacent nodes with equal batch sizes, and the model and the optimizer that they share."""

    def __init__(self, hosted: EngineContext, rows: range, model: nn.Module) -> None:
        self.rows = rows
        own = trainable(model)
        self.optimizer, self.scheduler = hosted.recipe.optimizer(model)
        self.start = torch.cat([p.detach().reshape(-1) for p in own])  # an optimizer may have projected it
        views = hosted.layout.stacked_views(hosted.X[rows.start : rows.stop])
        self.parameters = [nn.Parameter(view) for view in views]
        stacked = dict(zip(map(id, own), self.parameters, strict=True))
        groups = self.optimizer.param_groups
        stack_parameters(self.optimizer, [stacked[id(p)] for group in groups for p in group["params"]])
        self.places = [p.data_ptr() for p in self.parameters]
        self.shell = _ModelWithParameters(model)
        self.shell.set_parameters(self.parameters)  # frees the initial ones
        self.batch: Batch | None = None
        self.drawn: list[Batch] = []  # the batches of its nodes until they are stacked
        self.unused: list[int] = []  # indices of the parameters without a gradient in the last backward pass

    @property
    def slice(self) -> slice:
        return slice(self.rows.start, self.rows.stop)

    def set_buffers(self, by_node: Sequence[Mapping[str, torch.Tensor]]) -> None:
        """Gives the model the buffers of its nodes. Those that are not stacked are equal on all nodes."""
        for name, value in by_node[0].items():
            owner, _, last = name.rpartition(".")
            module = self.shell.model.get_submodule(owner)
            if self.start.is_cuda and value.is_floating_point():
                get_buffer_slots(module)[last] = Stacked(
                    torch.stack([own[name] for own in by_node]).to(self.start.device)
                )
            else:
                restore_buffers(self.shell.model, {name: value})

    def state_dict(self, row: int) -> Tree:
        """The state of one of its rows."""
        batch = None if self.batch is None else tuple(values[row] for values in self.batch)
        return {
            "optimizer": optimizer_tree(self.optimizer, row),
            "scheduler": scheduler_tree(self.scheduler),
            "unused": self.unused,
            "batch": self.drawn[row] if self.drawn else batch,
        }

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        """Restores the states of its rows."""
        restore_optimizer(self.optimizer, [tree["optimizer"] for tree in trees], stacked=True)
        restore_scheduler(self.scheduler, trees[0]["scheduler"])
        self.set_buffers([tree["buffers"] for tree in trees])
        self.unused = trees[0].get("unused", [])
        if trees[0]["batch"] is not None:
            self.batch, self.drawn = None, [tree["batch"] for tree in trees]


class _ModelWithParameters:
    """A model whose trainable parameters can be replaced by other tensors."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        numbers = {id(p): number for number, p in enumerate(trainable(model))}
        self._places = [  # tied parameters occur more than once
            (module, name, numbers[id(p)])
            for module in model.modules()
            for name, p in get_parameter_slots(module).items()
            if p is not None and id(p) in numbers
        ]

    def set_parameters(self, values: Sequence[torch.Tensor]) -> None:
        for module, name, index in self._places:
            get_parameter_slots(module)[name] = values[index]


def describe_batch(batch: Batch) -> str:
    """A text that is equal for batches that can be stacked."""
    return str([(values.shape, values.dtype) for values in batch])


def _copy_buffer(value: torch.Tensor | None) -> torch.Tensor | None:
    if isinstance(value, Stacked):
        return Stacked(value.nodes.clone())
    return None if value is None else value.clone()


def _describe_shared_state(tree: Tree, on_gpu: bool) -> Hashable:
    """The part of a node's state that a block stores only once."""
    buffers = [value for value in tree["buffers"].values() if not (on_gpu and value.is_floating_point())]
    states = tree["optimizer"].get("state", {})
    counters = [[key, *(entries.get(name) for name in COUNTERS)] for key, entries in states.items()]
    groups = tree["optimizer"].get("groups")
    return describe_value([buffers, counters, groups, tree.get("unused"), tree["batch"] is None])


def _clipped(gradients: Gradients, most: float) -> Gradients:
    """Like `clip_grad_norm_` for each node."""
    norms = torch.stack([g.reshape(len(g), -1).norm(dim=1) for g in gradients if g is not None]).norm(dim=0)
    factors = (most / (norms + 1e-6)).clamp(max=1)
    return [None if g is None else g * factors.view(-1, *[1] * (g.dim() - 1)) for g in gradients]


def blocks_of(hosted: EngineContext, model: nn.Module) -> Iterator[range]:
    """Divides the hosted nodes into blocks of at most BLOCK_BYTES, with equal batch sizes in each."""
    row = hosted.layout.d * hosted.X.element_size()
    node = row + ACTIVATIONS * _layer_bytes(model, hosted.train[0][: int(hosted.batches.sizes.max(initial=1))])
    return equal_blocks(hosted.batches.sizes, BLOCK_BYTES[hosted.X.device.type] // max(node, 1))


@torch.no_grad()
def _layer_bytes(model: nn.Module, inputs: torch.Tensor) -> int:
    """The size of all layers' outputs for a batch of one node."""
    sizes: list[int] = []

    def note(_: nn.Module, __: Any, output: Any) -> None:
        sizes.append(output.nbytes if isinstance(output, torch.Tensor) else 0)

    layers = [module for module in model.modules() if not list(module.children())]
    hooks = [layer.register_forward_hook(note) for layer in layers]
    try:
        with global_stream(generator(0, None, "stacked", inputs.device)):
            model(inputs.clone())
    finally:
        for hook in hooks:
            hook.remove()
    return sum(sizes)


def equal_blocks(sizes: np.ndarray[Any, Any], most: int) -> Iterator[range]:
    """Splits adjacent nodes with equal sizes into blocks of similar length, of at most `most` nodes."""
    edges = [0, *(np.flatnonzero(np.diff(sizes)) + 1).tolist(), len(sizes)]
    for start, stop in itertools.pairwise(edges):
        count = -(-(stop - start) // max(most, 1))
        cuts = [start + (stop - start) * i // max(count, 1) for i in range(count + 1)]
        yield from (range(a, b) for a, b in itertools.pairwise(cuts))
