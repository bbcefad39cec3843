"""The engine "loop", for every model and optimizer: an ordinary PyTorch step for each node in turn.

    for each node:
        loss = loss_fn(model(inputs), targets)     _compute_loss_terms
        loss.backward()                            _backpropagate
        optimizer.step()                           _step_optimizer

This engine defines the results. A single node is bitwise identical to that plain loop, and the other engines are tested
against it. The rest of the file maintains three invariants, whatever the user's code does: parameters are views into
the rows, a node draws only from its own random streams, and an error names its node.

The engines for privacy, for a user's own loop and for faster kernels are subclasses that override parts of the step.
"""

from __future__ import annotations

import math
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.data.augment import NO_AUGMENTATION
from gossipsim.data.problem import Problem
from gossipsim.engines.accumulation import LossTerm, accumulate_micro_batches, join_outputs
from gossipsim.engines.base import (
    Engine,
    EngineContext,
    OptimizedRows,
    PassState,
    compute_loss,
    fill_learning_rates,
    load_training_batch,
)
from gossipsim.engines.decay import add_decay, list_sgd_groups
from gossipsim.engines.finiteness import Cause, is_finite, mask_non_finite, needs_finite_gradients
from gossipsim.engines.first_step import (
    CommunicatingOptimizer,
    has_unknown_step,
    may_hide_closure,
    save_optimizer,
    watch_step,
)
from gossipsim.engines.function_calls import FunctionCall, copy_tensors, require_scalar_loss
from gossipsim.engines.layout import aligned, allocate_zero_rows, list_rows
from gossipsim.engines.master_weights import MasterWeightsCheck
from gossipsim.engines.node import (
    LATE_DRAWS,
    AttachNodeId,
    Node,
    Pass,
    describe_pass_settings,
    needs_closure,
    read_attributes,
    restore_attributes,
)
from gossipsim.engines.optimizer_state import has_train_eval_modes
from gossipsim.engines.outside_row import find_unequal, restore_buffers
from gossipsim.engines.queries import Query, copy_buffers, differentiate_losses, use_evaluation_mode
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.progress import note_progress
from gossipsim.utils.streams import NonTorchRngs, draw_seed, global_stream, redirect_all_rngs
from gossipsim.utils.torch_private import get_step_hooks, has_global_hooks
from gossipsim.utils.trees import Tree
from gossipsim.utils.trials import is_trial


class LoopEngine(Engine):
    """Every node has its own optimizer, and its own model with parameters that are views into its row.

    The methods follow the operations of :class:`~gossipsim.nodes.Nodes`:

        nodes.grad                             compute_gradients
        nodes.apply                            step
        nodes.descend                          descend, for a gradient with its step
        nodes.loss, nodes.hvp, nodes.forward   answer, also for gradients of other samples and losses
    """

    name = "loop"

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self.gradient_evals = 0
        self._rows = context.X.unbind()
        self._buffered_gradients: torch.Tensor | None = None
        self._single_gradient: torch.Tensor | None = None  # replaces the buffer while some nodes are idle
        self._on_gpu = context.X.is_cuda
        self._unread_losses: dict[int, torch.Tensor] = {}
        self._nodes: list[Node] = []
        for k, node_id in enumerate(context.ids):
            with AttachNodeId(node_id):
                self._nodes.append(self._build_node(k, node_id))
            note_progress()
        self.optimizers = [node.optimizer for node in self._nodes]
        schedulers = {id(node.scheduler): node.scheduler for node in self._nodes if node.scheduler is not None}
        self.schedulers = list(schedulers.values())  # the nodes of a subclass can share one
        self._step_rngs = NonTorchRngs()  # separate from the model's generators, which a closure seeds

        # The user's loss may refer to the original model. For each node, it must refer to that node's copy.
        self._tasks: dict[int, Any] = {}  # by the id of the model
        if context.config.plain_loop is not None:
            for k, node in enumerate(self._nodes):
                count_steps = partial(context.count_steps, k)
                self._tasks[id(node.model)] = Problem(context.task).bind_task(node.model, count_steps)

        # Noise is added to a gradient as a row, and a closure writes its gradients into one.
        self._needs_rows = context.noise is not None or any(node.needs_closure for node in self._nodes)
        self._needs_finite = any(needs_finite_gradients(node.optimizer) for node in self._nodes)

        watched = self.optimizers[:1] if context.config.watches_optimizer else []
        self._watches_step = any(map(has_unknown_step, watched))
        self._may_need_closure = any(map(may_hide_closure, watched))  # until the first step
        self._master_weights = MasterWeightsCheck(mixes_state=context.config.every_state)
        self._master_weights.is_settled = context.config.has_one_node or not self._watches_step

    def _build_node(self, k: int, node_id: int) -> Node:
        """The k-th hosted node, with its initial parameters in row k."""
        context = self._context
        row = context.X[k]
        node = Node(node_id, context.config.initial_model(context.keys[k], context.X.device))
        context.layout.flatten([p.detach() for p in node.parameters], row)
        self._bind_to_row(node, row)
        disable_rnn_flattening(node.model)

        node.optimizer, node.scheduler = context.config.optimizer(node.model)
        node.needs_closure = needs_closure(node.optimizer)
        if has_train_eval_modes(node.optimizer):
            node.optimizer.train()  # type: ignore[attr-defined]
        self._rebind_to_row(node)  # the optimizer may have replaced the data of parameters
        node.frozen = [p for p in list_parameters(node.optimizer) if not p.requires_grad]
        if context.config.user_code:
            node.follow_attributes()
        return node

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes)

    def _get_model(self, k: int) -> nn.Module:
        """The model that computes the node's loss."""
        return self._nodes[k].model

    def _bind_to_row(self, node: Node, row: torch.Tensor) -> None:
        """Makes the parameters views into a row. They stay the same objects, so the optimizer still refers to them."""
        node.row = row
        node.views = self._get_views(row)
        node.places = [view.data_ptr() for view in node.views]
        for p, view in zip(node.parameters, node.views, strict=True):
            p.data = view

    def _rebind_to_row(self, node: Node) -> None:
        """Makes parameters views into the row again after `p.data = ...`, with their new values."""
        for p, view, address in zip(node.parameters, node.views, node.places, strict=True):
            if p.data_ptr() == address:
                continue
            # The optimizer may have kept the old data as its state. That is the row, which is about to be overwritten.
            state = node.optimizer.state.get(p, {})
            for name, value in state.items():
                if isinstance(value, Tensor) and not value.is_sparse and value.data_ptr() == address:
                    state[name] = value.clone()
            view.copy_(p.data)
            p.data = view

    def _get_views(self, row: torch.Tensor) -> list[torch.Tensor]:
        return self._context.layout.views(row)

    def forget_batches(self, rows: Sequence[int]) -> None:
        for k in rows:
            self._nodes[k].last_pass = None
            if not self._context.has_fixed_batches:
                self._nodes[k].batch = None

    def draw_batches(self, rows: Sequence[int]) -> None:
        for k in rows:
            with AttachNodeId(self._nodes[k].id):
                self._get_batch(k)

    def _get_batch(self, k: int) -> tuple[Tensor, Tensor]:
        """The node's current batch, drawn on first use."""
        node = self._nodes[k]
        if node.batch is None:
            node.batch = self._context.load_next_batch(k)
        return node.batch

    def compute_gradients(
        self, rows: Sequence[int], points: torch.Tensor | None, G: torch.Tensor, keep_losses: bool
    ) -> None:
        if points is not None:
            points = aligned(points)  # aligned like X, so that the gradients are bitwise identical
        with self._context.borrow_rngs():  # the backward pass continues the draws of the forward pass
            for k, gradient in zip(rows, list_rows(G, rows), strict=True):
                node = self._nodes[k]
                with AttachNodeId(node.id):
                    # Temporarily bind the parameters to the given point. X does not change.
                    if points is not None:
                        self._bind_to_row(node, points[k])
                    try:
                        self._write_gradient(k, gradient)
                    except Exception as error:
                        self._diverge_or_raise(error, k, gradient)
                    if points is not None:
                        self._bind_to_row(node, self._context.X[k])
                self._count_gradient(k)
                if self._may_reuse_pass(node) and (points is None or torch.equal(points[k], self._context.X[k])):
                    self._keep_pass(k, gradient)
        if keep_losses:
            self._read_losses()

    def _may_reuse_pass(self, node: Node) -> bool:
        return node.needs_closure or (self._may_need_closure and self._context.config.closure_conflict is None)

    def _keep_pass(self, k: int, gradient: Tensor) -> None:
        """Notes a gradient at the node's own row, which the first call of a closure need not compute again."""
        node = self._nodes[k]
        self._read_losses()  # a closure waits for the GPU anyway
        assert node.loss is not None
        node.last_pass = Pass(self._context.X[k].clone(), gradient.clone(), node.loss)

    def _write_gradient(self, k: int, out: torch.Tensor) -> None:
        """Writes the node's gradient on its batch into `out` (d,)."""
        self._collect_gradient(k, partial(self._backpropagate, k), out)

    def _collect_gradient(self, k: int, backpropagate: Callable[[], None], out: torch.Tensor) -> None:
        """Writes the gradient that a backward pass leaves in the node's parameters into `out` (d,)."""
        node = self._nodes[k]
        context = self._context
        for p in node.parameters:
            p.grad = None  # autograd would add to it
        backpropagate()

        # A row cannot represent a missing gradient. Write zeros, and list the parameter in `unused` for the step.
        node.unused = []
        gradients = []
        for index, p in enumerate(node.parameters):
            gradient = p.grad
            p.grad = None
            if gradient is None:
                node.unused.append(index)
                gradient = torch.zeros_like(p)
            elif gradient.is_sparse:
                gradient = gradient.to_dense()
            gradients.append(gradient)
        context.layout.flatten(gradients, out)
        context.add_noise([k], [out])

    def _backpropagate(self, k: int) -> None:
        """Adds the node's gradient on its batch to `p.grad`, and records the loss."""
        self._backpropagate_terms(k, self._compute_loss_terms(k))

    def _backpropagate_terms(self, k: int, terms: Iterable[LossTerm]) -> None:
        context = self._context
        total_loss = 0.0
        with context.config.allowing_tf32():
            for tensors, gradients, loss in terms:
                if context.config.user_code:  # its hooks and autograd functions may draw random numbers
                    with global_stream(context.streams.of("model", k)):
                        torch.autograd.backward(tensors, gradients)
                else:
                    torch.autograd.backward(tensors, gradients)
                total_loss += self._detach_loss(loss)
        if self._on_gpu or not math.isfinite(total_loss):
            context.finiteness.origins.check_losses(slice(k, k + 1), torch.as_tensor(total_loss))
        self._record_loss(k, total_loss)

        # The user's code may have replaced the data of a parameter, or made another one trainable.
        if context.config.user_code:
            node = self._nodes[k]
            self._rebind_to_row(node)
            if any(p.requires_grad for p in node.frozen):
                raise ValueError(
                    "a parameter was unfrozen during the run, but only those that are trainable at the start are "
                    "exchanged; start with requires_grad=True and freeze it in the first step, or train in two calls"
                )

    def _compute_loss_terms(self, k: int) -> Iterator[LossTerm]:
        """The terms to backpropagate for the gradient of the node's batch."""
        node = self._nodes[k]
        context = self._context
        inputs, targets = self._get_batch(k)

        # The caller backpropagates each term before it asks for the next, so only one micro-batch has a graph.
        parts = context.config.accumulate
        if parts == 1:
            loss = self._call_as_node(k, self._compute_loss, node.model, inputs, targets)
            yield LossTerm([loss], None, loss)
        elif context.loss_is_mean:
            # Each micro-batch is weighted by its share of the samples, since the last one can be smaller.
            for micro_inputs, micro_targets in zip(inputs.chunk(parts), targets.chunk(parts), strict=True):
                loss = self._call_as_node(k, self._compute_loss, node.model, micro_inputs, micro_targets)
                loss = loss / (len(inputs) / len(micro_inputs))
                yield LossTerm([loss], None, loss)
        else:
            # Any other loss needs the outputs of the whole batch, and then a second pass.
            stream = context.streams.of("model", k)
            call = partial(self._call_as_node, k)
            task = self._tasks.get(id(node.model), context.task)
            loss_fn = context.config.loss or task.loss_fn
            yield from accumulate_micro_batches(call, node.model, loss_fn, inputs.chunk(parts), targets, stream)
            if context.regularizer is not None:
                penalty = call(context.regularizer, node.model)
                yield LossTerm([penalty], None, penalty)

    def _compute_loss(self, model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """The training loss of a batch or a micro-batch, with the regularizer."""
        context = self._context
        task: Any = self._tasks.get(id(model), context.task)
        # Samples that a worker has loaded are used only once, because a `training_step` may change them.
        drawn = context.reader.loaded.pop(int(targets[0]), None) if context.reader.loaded else None
        loss = compute_loss(task, context.config.loss, model, inputs, targets, context.augment, drawn)
        if context.regularizer is not None:
            loss = loss + context.regularizer(model)
        return loss

    def _call_as_node(self, k: int, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a function with the node's random stream, in the requested precision."""
        context = self._context
        stream = context.streams.of("model", k)
        with context.borrow_rngs():
            context.seed_late_draws(k)
            with context.config.drawing(stream), context.config.casting(context.X.device):
                return function(*arguments)

    def _count_gradient(self, k: int) -> None:
        note_progress()
        self.gradient_evals += 1
        self.sample_gradients += self._count_samples(k)

    def count_batch_samples(self, rows: Sequence[int]) -> int:
        return sum(map(self._count_samples, rows))

    def _count_samples(self, k: int) -> int:
        """The number of samples in the node's last gradient."""
        batch = self._nodes[k].batch
        inputs = None if batch is None else batch[0]
        return self._context.count_samples(k, inputs)

    def step(self, rows: Sequence[int], G: torch.Tensor) -> None:
        # Clipping and some optimizers change gradients in place, but G may be state of the strategy.
        if len(rows) == len(self._nodes):
            self._get_gradient_buffer().copy_(G)
            for k in rows:
                self._step_along_buffer(k)
            return
        # A buffer for all nodes would take memory for the idle ones.
        for k, gradient in zip(rows, list_rows(G, rows), strict=True):
            node = self._nodes[k]
            self._single_gradient = torch.empty_like(self._rows[k]).copy_(gradient)
            node.gradients = None
            try:
                self._step_along_buffer(k)
            finally:
                self._single_gradient = None
                node.gradients = None
            for p in node.parameters:
                p.grad = None

    def _step_along_buffer(self, k: int) -> None:
        node = self._nodes[k]
        if node.gradients is None:
            node.gradients = self._get_views(self._get_gradient_row(k))
        if node.last_pass is not None and not torch.equal(node.last_pass.gradient, self._get_gradient_row(k)):
            node.last_pass = None  # the strategy has changed the gradient
        with AttachNodeId(node.id):
            self._set_gradients(node)
            self._step_if_finite(k)

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        """Steps the optimizers with the gradients where autograd wrote them, which saves two copies of the model."""
        waiting = deque(rows)
        with self._context.borrow_rngs():
            while waiting and not self._needs_rows:  # the first step can show that the optimizer needs a closure
                k = waiting.popleft()
                with AttachNodeId(self._nodes[k].id):
                    self._descend_node(k)
                self._count_gradient(k)
        if waiting:
            G = self._context.X.new_empty(len(waiting), self._context.layout.d)
            self.compute_gradients(list(waiting), None, G, keep_losses)
            self.step(list(waiting), G)
        elif keep_losses:
            self._read_losses()

    def _descend_node(self, k: int) -> None:
        node = self._nodes[k]
        if node.gradients is not None:  # autograd would add to them
            for p in node.parameters:
                p.grad = None
        try:
            self._backpropagate(k)
        except Exception as error:
            self._diverge_or_raise(error, k, self._context.X[k])

        node.unused = []
        for index, p in enumerate(node.parameters):
            if p.grad is None:
                node.unused.append(index)
            elif not p.grad.is_contiguous() and not p.grad.is_sparse:
                p.grad = p.grad.contiguous()  # the bits of matrix products depend on strides
        if node.unused and self._context.config.every_state:
            # Mixing the states of optimizers requires that all nodes have a state for every parameter.
            for index in node.unused:
                node.parameters[index].grad = torch.zeros_like(node.parameters[index])

        if self._may_reuse_pass(node):
            self._keep_pass(k, self._read_gradient(node))
        self._step_if_finite(k)
        for p in node.parameters:
            p.grad = None  # frees the memory before the next backward pass

    def iter_optimizers(self, rows: Sequence[int]) -> Iterator[OptimizedRows]:
        optimizers = self.optimizers
        return (OptimizedRows(optimizers[k], self._nodes[k].parameters, k) for k in rows)

    def clip_gradients(self, rows: Sequence[int], G: torch.Tensor) -> None:
        for k in rows:
            unused = self._nodes[k].unused
            views = enumerate(self._context.layout.views(G[k]))
            self._context.clipping.clip_node([view for index, view in views if index not in unused or view.any()])

    def add_weight_decay(self, rows: Sequence[int], G: torch.Tensor) -> None:
        context = self._context
        for k in rows:
            node = self._nodes[k]
            groups = list_sgd_groups([node.optimizer])
            add_decay(G[k], context.X[k], context.layout.slices, groups, node.parameters, node.unused)

    def _get_gradient_buffer(self) -> torch.Tensor:
        """The buffer (n, d) for the gradients that optimizers read."""
        if self._buffered_gradients is None:
            n, d = self._context.X.shape
            self._buffered_gradients = allocate_zero_rows(n, d, self._context.X.dtype, self._context.X.device)
        return self._buffered_gradients

    def _get_gradient_row(self, k: int) -> torch.Tensor:
        """The row (d,) in which the node's optimizer reads its gradient."""
        return self._get_gradient_buffer()[k] if self._single_gradient is None else self._single_gradient

    def _set_gradients(self, node: Node) -> None:
        """Sets `p.grad` to the buffered gradients.

        It is None for a parameter without a gradient in the last backward pass, unless the strategy has given it a
        nonzero direction.
        """
        assert node.gradients is not None
        needs_sparse = isinstance(node.optimizer, torch.optim.SparseAdam)  # which rejects dense gradients
        for p, gradient in zip(node.parameters, node.gradients, strict=True):
            p.grad = gradient.to_sparse(1) if needs_sparse else gradient
        if self._context.config.every_state:
            return
        # torch's optimizers skip a parameter without a gradient. With zeros, momentum and weight decay would move it.
        for index in node.unused:
            if not node.gradients[index].any():
                node.parameters[index].grad = None

    def _step_if_finite(self, k: int) -> None:
        """Steps the node's optimizer with the parameters' `grad`.

        Most optimizers pass non-finite gradients on to the row. Optimizers that would raise an error never receive such
        gradients.
        """
        gradients = []
        if self._needs_finite:
            gradients = [p.grad for p in self._nodes[k].parameters if p.grad is not None]
        if not gradients:
            self._step_optimizer(k)
        elif self._on_gpu:  # `is_finite` would force a GPU sync
            with mask_non_finite([gradient[None] for gradient in gradients], self._context.X[k : k + 1]):
                self._step_optimizer(k)
        elif is_finite(gradients):
            self._step_optimizer(k)
        else:
            self._context.finiteness.mark_non_finite([k], Cause.GRADIENT)
            self._context.X[k] = math.nan  # the node stays non-finite from now on

    def _step_optimizer(self, k: int) -> None:
        """Clips the gradients and calls `optimizer.step`, which updates the row through the parameters."""
        node = self._nodes[k]
        try:
            with nullcontext() if self._master_weights.is_settled else self._master_weights.watch(node, self._rows[k]):
                if self._watches_step:
                    self._take_first_step(k)
                else:
                    self._apply_optimizer(k)
        except Exception as error:
            self._rebind_to_row(node)
            self._diverge_or_raise(error, k, self._context.X[k])
        self._rebind_to_row(node)  # some optimizers assign new data instead of updating in place
        gradients = (p.grad for p in node.parameters)
        self._context.finiteness.origins.check_optimizer_step(slice(k, k + 1), self._rows[k], gradients)

    def _apply_optimizer(self, k: int) -> None:
        node = self._nodes[k]
        self._clip_gradients(node)
        with self._use_step_streams(k) if self._context.config.user_code else nullcontext():
            if node.needs_closure:
                node.optimizer.step(self._make_closure(k))
            else:
                node.optimizer.step()

    def _take_first_step(self, k: int) -> None:
        """The first step of the user's optimizer in this process. If it fails, it is repeated with a closure."""
        node = self._nodes[k]
        undo = self._save_step(k) if self._may_need_closure else None
        self._watches_step = False
        self._may_need_closure = False
        watch = partial(watch_step, node.optimizer, warns=node.id == 0 and not self._on_gpu and not is_trial())
        try:
            with watch():
                self._apply_optimizer(k)
        except Exception as error:
            if undo is None or isinstance(error, CommunicatingOptimizer):
                raise
            undo()
            with watch():
                has_used_closure = self._repeat_with_closure(k)
            if not has_used_closure:  # the error has another cause
                raise
            if (conflict := self._context.config.closure_conflict) is not None:
                raise ValueError(conflict) from None
            self._needs_rows = True
            for other in self._nodes:
                other.needs_closure = True
        finally:
            for other in self._nodes:
                if not other.needs_closure:
                    other.last_pass = None

    def _save_step(self, k: int) -> Callable[[], None]:
        """Returns a function that undoes a failed step. A resumed run fails at another one, with the same results."""
        node = self._nodes[k]
        restore_optimizer = save_optimizer(node.optimizer)
        row = self._rows[k].clone()
        streams = [self._context.streams.of(purpose, k) for purpose in ("model", "step")]
        states = [stream.get_state() for stream in streams]

        def undo() -> None:
            self._rebind_to_row(node)
            self._rows[k].copy_(row)
            restore_optimizer()
            for stream, state in zip(streams, states, strict=True):
                stream.set_state(state)

        return undo

    def _repeat_with_closure(self, k: int) -> bool:
        """Steps the node's optimizer with a closure. Returns whether it has called that."""
        node = self._nodes[k]
        row = self._get_gradient_row(k)
        row.copy_(self._read_gradient(node) if node.last_pass is None else node.last_pass.gradient)
        node.gradients = self._get_views(row)
        self._set_gradients(node)
        known_pass = node.last_pass
        gradient_evals = self.gradient_evals
        node.needs_closure = True
        try:
            self._apply_optimizer(k)
        finally:
            node.needs_closure = False
        return node.last_pass is not known_pass or self.gradient_evals > gradient_evals

    def _read_gradient(self, node: Node) -> Tensor:
        """The `grad` of the node's parameters as a row (d,)."""
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in node.parameters]
        return torch.cat([gradient.reshape(-1) for gradient in gradients])

    def _clip_gradients(self, node: Node) -> None:
        if (max_norm := self._context.clipping.max_norm) is not None:
            nn.utils.clip_grad_norm_(node.parameters, max_norm)

    @contextmanager
    def _use_step_streams(self, k: int) -> Iterator[None]:
        """Makes an optimizer and its hooks draw from the node's streams. A closure uses the model's stream."""
        node = self._nodes[k]
        streams = self._context.streams
        is_from_torch = type(node.optimizer).__module__.partition(".")[0] == "torch"
        if node.needs_closure:
            # The closure enters the model's stream itself, so the step around it needs another one.
            with redirect_all_rngs(streams.of("step", k)):
                yield
        elif is_from_torch and not get_step_hooks(node.optimizer) and not has_global_hooks():
            with global_stream(streams.of("model", k)):
                yield
        else:
            # The user's optimizer, hooks and oracles may also draw from numpy.random and random.
            with self._step_rngs, global_stream(streams.of("model", k)):
                self._step_rngs.seed(draw_seed(streams.of("step", k)))
                yield

    def _make_closure(self, k: int) -> Callable[[], float]:
        """A closure that evaluates the gradient of the node's batch, for optimizers such as LBFGS.

        In a plain loop, its first call is the step's first pass. The node has made that pass already, since an
        optimizer such as SAM reads the gradient before it calls the closure elsewhere. The pass is repeated if the
        optimizer or one of its hooks has changed the model.
        """
        node = self._nodes[k]
        row = self._get_gradient_row(k)  # `node.gradients` are views into it
        settings = describe_pass_settings(node.model)

        def is_current(known: Pass) -> bool:
            is_at_row = all(map(torch.equal, node.parameters, self._get_views(known.row)))
            return is_at_row and describe_pass_settings(node.model) == settings

        def closure() -> float:
            known = node.last_pass
            node.last_pass = None
            if known is not None and is_current(known):
                row.copy_(known.gradient)  # clipping or the optimizer may have changed it
                self._record_loss(k, known.loss)
            else:
                with torch.enable_grad(), self._context.borrow_rngs():  # `step` usually runs under `no_grad`
                    self._write_gradient(k, row)
                self._count_gradient(k)
                self._context.closure_calls[k] += 1
            self._set_gradients(node)
            self._clip_gradients(node)
            self._read_losses()  # the optimizer needs the number now, even from a GPU
            assert node.loss is not None
            return node.loss

        return closure

    def losses(self) -> torch.Tensor:
        self._read_losses()
        entries: list[float] = []
        for node, since in zip(self._nodes, self._context.finiteness.since.tolist(), strict=True):
            if node.loss is None:
                entries += (0.0, 0.0, since)
            else:
                entries += (node.loss, 1.0, since)
        return torch.from_numpy(np.array(entries, dtype=np.float64).reshape(-1, 3))

    def _detach_loss(self, loss: torch.Tensor) -> Any:
        """A loss as a float. On a GPU it stays a tensor until it is recorded, to avoid a sync."""
        if self._on_gpu:
            return loss.detach().double().reshape(())
        return loss.item()

    def _record_loss(self, k: int, loss: float | torch.Tensor) -> None:
        """Records the node's last loss, and whether it is finite. A tensor is deferred to :meth:`_read_losses`."""
        if isinstance(loss, torch.Tensor):
            self._unread_losses[k] = loss
            return
        self._nodes[k].loss = loss
        if not math.isfinite(loss):
            self._context.finiteness.mark_non_finite([k])

    def _diverge_or_raise(self, error: Exception, k: int, result: Tensor) -> None:
        """Re-raises an error from the user's code. If the node has diverged, sets its loss and `result` to NaN."""
        node = self._nodes[k]
        context = self._context
        self._read_losses()
        has_finite_gradients = is_finite(p.grad.to_dense() for p in node.parameters if p.grad is not None)
        is_non_finite = context.finiteness.since[k] > 0 or not has_finite_gradients
        if not context.guard.excuses(error, *node.parameters, loss=node.loss, is_non_finite=is_non_finite):
            raise error
        node.loss = math.nan
        cause = Cause.LOSS if is_finite([context.X[k]]) else Cause.WEIGHTS
        context.finiteness.mark_non_finite([k], cause if has_finite_gradients else Cause.GRADIENT)
        result.fill_(math.nan)
        for p in node.parameters:
            p.grad = None

    def _read_losses(self) -> None:
        """Copies the losses that are still on the GPU."""
        unread = self._unread_losses
        if not unread:
            return
        self._unread_losses = {}
        losses = torch.stack(list(unread.values())).tolist()  # one GPU sync for all nodes
        for k, loss in zip(unread, losses, strict=True):
            self._record_loss(k, loss)

    def answer(self, rows: Sequence[int], query: Query, out: torch.Tensor) -> None:
        for k in rows:
            node = self._nodes[k]
            batch = node.batch
            self._bind_to_row(node, query.points[k])
            try:
                with AttachNodeId(node.id), self._context.borrow_rngs():
                    if query.read_samples is not None:  # its shard or its validation samples stand in for the batch
                        node.batch = query.read_samples(k)
                    with self._context.config.allowing_tf32():
                        self._answer_node(k, query, out[k])
            except Exception as error:
                self._diverge_or_raise(error, k, out[k])
            finally:
                node.batch = batch
                self._bind_to_row(node, self._context.X[k])

    def _answer_node(self, k: int, query: Query, out: torch.Tensor) -> None:
        """Writes one node's answer into `out`, a number or a row (d,)."""
        node = self._nodes[k]
        with nullcontext() if query.is_training else use_evaluation_mode(node.model):
            if query.call is not None:
                self._answer_with_function(k, query, query.call, out)
            elif query.oracle == "grad" and query.is_training:
                self._write_gradient(k, out)
            else:
                losses = self._compute_plain_losses(k, is_training=query.is_training)
                self._record_loss(k, differentiate_losses(query, losses, node.parameters, k, out))

    def _answer_with_function(self, k: int, query: Query, call: FunctionCall, out: torch.Tensor) -> None:
        """Calls a strategy's function for the node. `forward` keeps its result, and `grad` writes its gradient."""
        node = self._nodes[k]
        context = self._context
        assert node.batch is not None
        batch: Any = node.batch
        if Problem(context.task).loads_batches:
            index, seeds = node.batch
            augment = NO_AUGMENTATION if query.data == "val" else context.augment
            batch = load_training_batch(context.task, augment, index, int(seeds[0]), context.X.device)
        with torch.set_grad_enabled(query.oracle == "grad"):
            result = LoopEngine._call_as_node(self, k, call.evaluate, k, node.model, batch)  # with PyTorch's kernels
        if query.oracle == "forward":
            call.results[k] = copy_tensors(result)  # it may be a view of a row, a buffer or the batch
            return
        loss = require_scalar_loss(result)
        if not loss.requires_grad:  # a constant, such as a term for which the batch has no samples
            loss = loss.detach().requires_grad_()
        self._collect_gradient(k, partial(self._backpropagate_terms, k, [LossTerm([loss], None, loss)]), out)

    def _compute_plain_losses(self, k: int, *, is_training: bool) -> Iterator[Tensor]:
        """The terms of the loss of the node's batch, with PyTorch's own kernels, which have second derivatives."""
        node = self._nodes[k]
        context = self._context
        assert node.batch is not None
        inputs, targets = node.batch
        parts = context.config.accumulate
        task = self._tasks.get(id(node.model), context.task)
        call = partial(LoopEngine._call_as_node, self, k)  # bypass an override, which may use other kernels

        # Validation uses the task's loss, without the config's training loss and without the regularizer.
        compute = self._compute_loss if is_training else partial(compute_loss, task, None)
        if parts == 1:
            yield call(compute, node.model, inputs, targets)
        elif context.loss_is_mean:
            for micro_inputs, micro_targets in zip(inputs.chunk(parts), targets.chunk(parts), strict=True):
                micro_loss = call(compute, node.model, micro_inputs, micro_targets)
                yield micro_loss / (len(inputs) / len(micro_inputs))
        else:
            chunks = inputs.chunk(parts)
            output, _ = join_outputs([call(node.model, chunk) for chunk in chunks], [len(chunk) for chunk in chunks])
            if not is_training:
                yield call(task.loss_fn, output, targets)
                return
            yield call(context.config.loss or task.loss_fn, output, targets)
            if context.regularizer is not None:
                yield call(context.regularizer, node.model)

    def read_pass_states(self, rows: Sequence[int]) -> list[PassState]:
        states = []
        for k in rows:
            node = self._nodes[k]
            model = self._get_model(k)
            attributes = {}
            if node.initial_attributes:
                attributes = read_attributes(model, of_layers=True)
            loss = self._unread_losses.get(k, node.loss)
            states.append(PassState(loss, node.unused, copy_buffers(model), attributes))
        return states

    def write_pass_states(self, rows: Sequence[int], states: Sequence[PassState]) -> None:
        for k, state in zip(rows, states, strict=True):
            self._nodes[k].unused = state.unused
            if isinstance(state.loss, Tensor):
                self._unread_losses[k] = state.loss
            else:
                self._unread_losses.pop(k, None)
                self._nodes[k].loss = state.loss
            restore_buffers(self._get_model(k), state.buffers)
            restore_attributes(self._get_model(k), state.attributes)

    def write_learning_rates(self, out: torch.Tensor) -> set[float] | None:
        rates: set[float] = set()
        for k, node in enumerate(self._nodes):
            rates |= fill_learning_rates(node.optimizer, node.parameters, self._context.layout.views(out[k]))
        return rates

    def buffers(self) -> list[dict[str, torch.Tensor]]:
        return [self._context.layout.buffers_of(node.model) for node in self._nodes]

    def select_buffers(self, rows: Sequence[int], names: Sequence[str]) -> list[list[torch.Tensor]]:
        getters = list(map(attrgetter, names))  # several times as fast as `get_buffer`
        by_node = [[get(model) for get in getters] for model in map(self._get_model, rows)]
        unset = self._context.X.new_empty(0)  # training may set a buffer to None, which is one more size
        return [[unset if buffer is None else buffer for buffer in buffers] for buffers in by_node]

    def list_completed_steps(self) -> list[int]:
        return list(map(self._context.count_steps, range(len(self._nodes))))

    def get_users_model(self) -> nn.Module | None:
        is_users_loop = self._context.task is None  # only a user's own loop has no task
        return self._get_model(0) if is_users_loop else None

    def node_states(self) -> list[Tree]:
        self._read_losses()
        buffers = _select_checkpoint_buffers(self._context, self.buffers())
        states = []
        for node, node_buffers in zip(self._nodes, buffers, strict=True):
            state = node.state_dict() | {"buffers": node_buffers}
            if self._context.has_fixed_batches:
                state["batch"] = None  # the whole shard, which a resumed run reads again
            states.append(state)
        return states

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        for node, tree in zip(self._nodes, trees, strict=True):
            node.load_state_dict(tree)
        if self.name == "loop" and self._context.config.user_code:
            self._skip_unused_seeds()

    def _skip_unused_seeds(self) -> None:
        """Advances the `LATE_DRAWS` streams past the steps that another engine took without using them."""
        streams = self._context.streams
        for k, node in enumerate(self._nodes):
            if node.loss is not None and (LATE_DRAWS, k) not in streams.generators:
                for _ in range(self._context.finiteness.step - 1):
                    draw_seed(streams.of(LATE_DRAWS, k))


def disable_rnn_flattening(model: nn.Module) -> None:
    """Disables `flatten_parameters()` of recurrent layers, which would move their weights to a buffer for cuDNN."""
    for module in model.modules():
        if isinstance(module, nn.RNNBase):
            vars(module)["flatten_parameters"] = lambda: None
            warnings.filterwarnings("ignore", "RNN module weights are not part of single contiguous chunk")


def _select_checkpoint_buffers(
    context: EngineContext, buffers: Sequence[dict[str, torch.Tensor]]
) -> list[dict[str, torch.Tensor]]:
    """The part of :meth:`Engine.buffers` for checkpoints: without frozen parameters that the config recreates."""
    frozen = context.layout.frozen
    config = context.config
    if not frozen:
        return list(buffers)

    # A frozen backbone for every node would multiply the size of a checkpoint.
    selected = []
    initial = None
    for key, node_buffers in zip(context.keys, buffers, strict=True):
        if initial is None or config.init == "independent":  # otherwise all nodes have started from one model
            initial = context.layout.buffers_of(config.initial_model(key, context.X.device))
        unchanged = frozen - find_unequal({name: node_buffers[name] for name in frozen}, [initial])
        selected.append({name: value for name, value in node_buffers.items() if name not in unchanged})
    return selected
