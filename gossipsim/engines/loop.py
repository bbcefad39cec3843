"""The engine "loop", for every model and optimizer: an ordinary PyTorch step of one node after the other."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.engines.accumulation import Term, accumulate
from gossipsim.engines.base import (
    Engine,
    EngineContext,
    compute_loss,
    demands_finite,
    fill_rates,
    is_finite,
    made_finite,
)
from gossipsim.engines.layout import aligned, same_values, zero_rows
from gossipsim.engines.node import COMPLETE, Blame, Node, averages, needs_closure, read_attributes
from gossipsim.engines.python_code import CodeReport
from gossipsim.objects.optimizers import parameters_of
from gossipsim.tasks.dataset import bind_task
from gossipsim.utils.streams import everywhere, global_stream
from gossipsim.utils.trees import Tree


class LoopEngine(Engine):
    """Every node has its own optimizer, and its own model with parameters that are views into its row."""

    name = "loop"

    def __init__(self, hosted: EngineContext) -> None:
        self._hosted = hosted
        self.gradient_evals = 0
        self._buffered_gradients: torch.Tensor | None = None
        self._on_gpu = hosted.X.is_cuda
        self._unread: dict[int, torch.Tensor] = {}
        self._nodes: list[Node] = []
        for k, ident in enumerate(hosted.ids):
            with Blame(ident):
                node = Node(ident, hosted.recipe.initial_model(hosted.keys[k], hosted.X.device))
                hosted.layout.flatten([p.detach() for p in node.parameters], hosted.X[k])
                self._use_row(node, hosted.X[k])
                _keep_in_row(node.model)
                node.optimizer, node.scheduler = hosted.recipe.optimizer(node.model)
                node.needs_closure = needs_closure(node.optimizer)
                if averages(node.optimizer):
                    node.optimizer.train()  # type: ignore[attr-defined]
                self._return_to_row(node)
                node.frozen = [p for p in parameters_of(node.optimizer) if not p.requires_grad]
                if hosted.recipe.user_code:
                    node.initial_attributes = read_attributes(node.model, of_layers=True)
                self._nodes.append(node)
        code = [self._nodes[0].model, hosted.loss_fn] if self._nodes and hosted.recipe.user_code else []
        self._may_draw_later = not hosted.recipe.uses_non_torch_rng and "random" in CodeReport(code).custom_names
        binds = hosted.recipe.plain_loop is not None
        self._tasks = {id(node.model): bind_task(hosted.task, node.model) for node in self._nodes if binds}
        self._needs_rows = hosted.noise is not None or any(node.needs_closure for node in self._nodes)
        self._demands_finite = any(demands_finite(node.optimizer) for node in self._nodes)
        self.optimizers = [node.optimizer for node in self._nodes]
        self.schedulers = [node.scheduler for node in self._nodes if node.scheduler is not None]

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes)

    def forget_batches(self, rows: Sequence[int]) -> None:
        if not self._hosted.batch_stays:
            for k in rows:
                self._nodes[k].batch = None

    def gradients(self, rows: Sequence[int], at: torch.Tensor | None, G: torch.Tensor, keep_losses: bool) -> None:
        at = None if at is None else aligned(at)
        for k in rows:
            node = self._nodes[k]
            with Blame(node.id):
                if at is not None:
                    self._use_row(node, at[k])
                self._gradient(k, G[k])
                if at is not None:
                    self._use_row(node, self._hosted.X[k])
            self.gradient_evals += 1
        if keep_losses:
            self._read_losses()

    def gradients_on_shards(self, rows: Sequence[int], G: torch.Tensor) -> None:
        batches = self._hosted.batches
        for k in rows:
            node, shard = self._nodes[k], batches.shard(k)
            kept, node.batch = node.batch, self._hosted.samples(shard, k)
            with Blame(node.id):
                self._gradient(k, G[k])
            node.batch = kept
            self.gradient_evals += math.ceil(len(shard) / int(batches.sizes[k]))

    def step(self, rows: Sequence[int], G: torch.Tensor) -> None:
        buffer = self._gradient_buffer()
        buffer.copy_(G)
        for k in rows:
            node = self._nodes[k]
            if node.gradients is None:
                node.gradients = self._hosted.layout.views(buffer[k])
            with Blame(node.id):
                self._set_gradients(node)
                self._optimizer_step(k)

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        """Steps the optimizers with the gradients where autograd wrote them, which saves two copies of the model."""
        if self._needs_rows:
            G = torch.zeros_like(self._hosted.X)
            self.gradients(rows, None, G, keep_losses)
            self.step(rows, G)
            return
        for k in rows:
            node = self._nodes[k]
            with Blame(node.id):
                if node.gradients is not None:  # autograd would add to them
                    for p in node.parameters:
                        p.grad = None
                self._backward(k)
                node.unused = []
                for place, p in enumerate(node.parameters):
                    if p.grad is None:
                        node.unused.append(place)
                    elif not p.grad.is_contiguous() and not p.grad.is_sparse:
                        p.grad = p.grad.contiguous()  # the bits of matrix products depend on strides
                if node.unused and self._hosted.recipe.every_state:
                    for place in node.unused:
                        node.parameters[place].grad = torch.zeros_like(node.parameters[place])
                self._optimizer_step(k)
                for p in node.parameters:
                    p.grad = None  # returns the memory before the next backward pass asks for it
            self.gradient_evals += 1
        if keep_losses:
            self._read_losses()

    def losses(self) -> torch.Tensor:
        self._read_losses()
        numbers: list[float] = []
        for node, since in zip(self._nodes, self._hosted.finiteness.since.tolist(), strict=True):
            numbers += (0.0, 0.0, since) if node.loss is None else (node.loss, 1.0, since)
        return torch.from_numpy(np.array(numbers, dtype=np.float64).reshape(-1, 3))

    def learning_rates(self, out: torch.Tensor) -> None:
        for k, node in enumerate(self._nodes):
            fill_rates(node.optimizer, node.parameters, self._hosted.layout.views(out[k]))

    def objectives(self, row: torch.Tensor, shards: Sequence[torch.Tensor], most: int) -> None:
        return None

    def buffers(self) -> list[dict[str, torch.Tensor]]:
        return [self._hosted.layout.buffers_of(node.model) for node in self._nodes]

    def node_states(self) -> list[Tree]:
        self._read_losses()
        stays = {"batch": None} if self._hosted.batch_stays else {}
        buffers = _stored_buffers(self._hosted, self.buffers())
        return [node.state_dict() | {"buffers": own} | stays for node, own in zip(self._nodes, buffers, strict=True)]

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        for node, tree in zip(self._nodes, trees, strict=True):
            node.load_state_dict(tree)

    def _gradient_buffer(self) -> torch.Tensor:
        """The buffer (n, d) for the gradients that optimizers read."""
        if self._buffered_gradients is None:
            n, d = self._hosted.X.shape
            self._buffered_gradients = zero_rows(n, d, self._hosted.X.dtype, self._hosted.X.device)
        return self._buffered_gradients

    def _terms(self, k: int) -> Iterator[Term]:
        """The terms to backpropagate for the gradient of the node's batch."""
        node, hosted, parts = self._nodes[k], self._hosted, self._hosted.recipe.accumulate
        if node.batch is None:
            node.batch = hosted.samples(hosted.batches.next(k), k)
        inputs, targets = node.batch
        if parts == 1:
            loss = self._compute(k, self._loss, node.model, inputs, targets)
            yield Term([loss], None, loss)
        elif hosted.means_over_samples:
            for some, theirs in zip(inputs.chunk(parts), targets.chunk(parts), strict=True):
                loss = self._compute(k, self._loss, node.model, some, theirs) / (len(inputs) / len(some))
                yield Term([loss], None, loss)
        else:
            stream, compute = hosted.streams.of("model", k), partial(self._compute, k)
            loss_fn = hosted.recipe.loss or self._tasks.get(id(node.model), hosted.task).loss_fn
            yield from accumulate(compute, node.model, loss_fn, inputs.chunk(parts), targets, stream)
            if hosted.regularizer is not None:
                added = compute(hosted.regularizer, node.model)
                yield Term([added], None, added)

    def _loss(self, model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        task = self._tasks.get(id(model), self._hosted.task)
        loss = compute_loss(task, self._hosted.recipe.loss, model, inputs, targets)
        return loss if self._hosted.regularizer is None else loss + self._hosted.regularizer(model)

    def _compute(self, k: int, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a function with the node's random stream, in the requested precision."""
        recipe, stream = self._hosted.recipe, self._hosted.streams.of("model", k)
        later = everywhere(self._hosted.streams.of("late draws", k)) if self._may_draw_later else nullcontext()
        with later, recipe.drawing(stream), recipe.casting(self._hosted.X.device):
            return function(*arguments)

    def _backward(self, k: int) -> None:
        """Adds the node's gradient on its batch to `p.grad`, and notes the loss."""
        value, hosted = 0.0, self._hosted
        for tensors, gradients, loss in self._terms(k):
            with global_stream(hosted.streams.of("model", k)) if hosted.recipe.user_code else nullcontext():
                torch.autograd.backward(tensors, gradients)
            value += self._number(loss)
        self._note_loss(k, value)
        if hosted.recipe.user_code:
            self._return_to_row(node := self._nodes[k])
            if any(p.requires_grad for p in node.frozen):
                raise ValueError(
                    "a parameter was unfrozen during the run, but only those that are trainable at the start are "
                    "exchanged; start with requires_grad=True and freeze it in the first step, or train in two calls"
                )

    def _gradient(self, k: int, out: torch.Tensor) -> None:
        """Writes the node's gradient on its batch into `out` (d,)."""
        node, noise = self._nodes[k], self._hosted.noise
        for p in node.parameters:
            p.grad = None
        self._backward(k)
        gradients = [p.grad for p in node.parameters]
        for p in node.parameters:
            p.grad = None
        node.unused = [place for place, gradient in enumerate(gradients) if gradient is None]
        pairs = zip(gradients, node.parameters, strict=True)
        dense = [torch.zeros_like(p) if g is None else g.to_dense() if g.is_sparse else g for g, p in pairs]
        self._hosted.layout.flatten(dense, out)
        if noise is not None:
            out += noise(self._hosted.streams.of("noise", k), out)

    def _set_gradients(self, node: Node) -> None:
        """Sets `p.grad` to the buffered gradients.

        It is None for a parameter without a gradient in the last backward pass, unless the strategy has given it a
        nonzero direction.
        """
        assert node.gradients is not None
        for p, gradient in zip(node.parameters, node.gradients, strict=True):
            p.grad = gradient.to_sparse(1) if isinstance(node.optimizer, torch.optim.SparseAdam) else gradient
        for place in node.unused if not self._hosted.recipe.every_state else ():
            if not node.gradients[place].any():
                node.parameters[place].grad = None

    def _number(self, loss: torch.Tensor) -> Any:
        """A loss as a float. On a GPU it stays a tensor until it is recorded, because reading it would wait."""
        return loss.detach().double().reshape(()) if self._on_gpu else loss.item()

    def _note_loss(self, k: int, loss: float | torch.Tensor) -> None:
        if isinstance(loss, torch.Tensor):
            self._unread[k] = loss
            return
        self._nodes[k].loss = loss
        if not math.isfinite(loss):
            self._hosted.finiteness.mark_non_finite([k])

    def _read_losses(self) -> None:
        """Copies the losses that are still on the GPU."""
        unread, self._unread = self._unread, {}
        for k, loss in zip(unread, torch.stack(list(unread.values())).tolist() if unread else (), strict=True):
            self._note_loss(k, loss)

    def _clip(self, node: Node) -> None:
        if self._hosted.recipe.clip_grad_norm is not None:
            nn.utils.clip_grad_norm_(node.parameters, self._hosted.recipe.clip_grad_norm)

    def _optimizer_step(self, k: int) -> None:
        """Steps the node's optimizer with the parameters' `grad`."""
        node = self._nodes[k]
        present = [p.grad for p in node.parameters if p.grad is not None] if self._demands_finite else []
        if present and self._on_gpu:
            with made_finite([gradient[None] for gradient in present], self._hosted.X[k : k + 1]):
                self._step_node(k)
        elif not present or is_finite(present):
            self._step_node(k)
        else:
            self._hosted.finiteness.mark_non_finite([k])
            self._hosted.X[k] = math.nan  # marks it as non-finite for good

    def _step_node(self, k: int) -> None:
        node = self._nodes[k]
        self._clip(node)
        with self._drawing_in_step(k) if self._hosted.recipe.user_code else nullcontext():
            if node.needs_closure:
                node.optimizer.step(self._closure(k))
            else:
                node.optimizer.step()
        self._return_to_row(node)

    def _return_to_row(self, node: Node) -> None:
        """Makes parameters views into the row again after `p.data = ...`, with their new values."""
        for p, view, address in zip(node.parameters, node.views, node.places, strict=True):
            if p.data_ptr() != address:
                for name, value in (state := node.optimizer.state.get(p, {})).items():
                    if isinstance(value, Tensor) and not value.is_sparse and value.data_ptr() == address:
                        state[name] = value.clone()  # the optimizer has kept the old values
                p.data = view.copy_(p.data)

    @contextmanager
    def _drawing_in_step(self, k: int) -> Iterator[None]:
        """A context in which an optimizer and its hooks draw from the node's streams. A closure uses the model's."""
        node, streams = self._nodes[k], self._hosted.streams
        built_in = type(node.optimizer).__module__.partition(".")[0] in COMPLETE
        with (
            nullcontext() if built_in and not node.needs_closure else everywhere(streams.of("step", k)),
            nullcontext() if node.needs_closure else global_stream(streams.of("model", k)),
        ):
            yield

    def _closure(self, k: int) -> Callable[[], float]:
        """A closure that re-evaluates the gradient of the node's batch, for optimizers such as LBFGS."""
        node, row = self._nodes[k], self._gradient_buffer()[k]

        def closure() -> float:
            self.gradient_evals += 1
            with torch.enable_grad():
                self._gradient(k, row)
            self._set_gradients(node)
            self._clip(node)
            self._read_losses()
            assert node.loss is not None
            return node.loss

        return closure

    def _use_row(self, node: Node, row: torch.Tensor) -> None:
        node.views = self._hosted.layout.views(row)
        node.places = [view.data_ptr() for view in node.views]
        for p, view in zip(node.parameters, node.views, strict=True):
            p.data = view


def _keep_in_row(model: nn.Module) -> None:
    """Disables `flatten_parameters()` of recurrent layers, which would move their weights to a buffer for cuDNN."""
    for module in model.modules():
        if isinstance(module, nn.RNNBase):
            vars(module)["flatten_parameters"] = lambda: None
            warnings.filterwarnings("ignore", "RNN module weights are not part of single contiguous chunk")


def _stored_buffers(hosted: EngineContext, buffers: Sequence[dict[str, torch.Tensor]]) -> list[dict[str, torch.Tensor]]:
    """The part of :meth:`Engine.buffers` for checkpoints: without frozen parameters that the recipe recreates."""
    frozen, recipe = hosted.layout.frozen, hosted.recipe
    if not frozen:
        return list(buffers)
    kept, made, made_for = [], {}, None
    for key, own in zip(hosted.keys, buffers, strict=True):
        if made_for is None or recipe.init == "independent":
            made, made_for = hosted.layout.buffers_of(recipe.initial_model(key, hosted.X.device)), key
        changed = {name for name in frozen if not same_values(own[name], made[name])}
        kept.append({name: value for name, value in own.items() if name not in frozen or name in changed})
    return kept
