"""The engine "closed" for linear models: gradients in closed form, in one call of machine code for all nodes.

Optimizers, their state and schedules are those of the engine "stacked". Samples are read in place, without a copy.
"""

from __future__ import annotations

import ctypes
import itertools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from gossipsim.data.sparse import SparseRows
from gossipsim.engines.base import EngineContext
from gossipsim.engines.closed import dense
from gossipsim.engines.closed.losses import LOSSES
from gossipsim.engines.closed.sparse import CHUNK_OUTPUTS, sparse
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.stacked.engine import BLOCK_BYTES, Batch, Block, StackedEngine, split_into_blocks
from gossipsim.engines.support import Refusal
from gossipsim.engines.task_edits import find_edited_loss
from gossipsim.engines.trials import TRIAL_SAMPLES, agrees_with_autograd
from gossipsim.models import LogisticRegression, Matrix, Vector
from gossipsim.optim.stacking import uses_only_options
from gossipsim.tasks.closed_form import ClosedForm, get_closed_form
from gossipsim.tasks.linear_problem import Readout, detect_readout
from gossipsim.tasks.task import Task
from gossipsim.utils.native import Code, Native
from gossipsim.utils.streams import generator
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
        if self._context.recipe.has_loaders:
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


# Linear models whose loss has a gradient in closed form: detection, and evaluation by machine code.

Data = tuple[torch.Tensor, torch.Tensor]

Samples = tuple[torch.Tensor, torch.Tensor]
"""The samples of several nodes: position of each node's first one, (nodes + 1,), and the indices of all samples."""

LINEAR_MODULES = {Vector, Matrix, LogisticRegression, nn.Linear, nn.Flatten, nn.Sequential}
"""Modules that a linear model may consist of."""


class LinearKernel(NamedTuple):
    """The loss, the type of model, and the machine code for both; shared by similar runs."""

    form: ClosedForm
    readout: Readout
    code: Code


class LinearProblem:
    """Computes the losses and gradients of a linear model.

    Args:
        data: (inputs, targets) of all samples. They are read in place, whether dense or sparse.

    Attributes:
        sparse: Whether the inputs are sparse.
    """

    def __init__(self, kernel: LinearKernel, data: Data) -> None:
        (form, readout, code), (inputs, targets) = kernel, data
        self.sparse = isinstance(inputs, SparseRows)
        self._arguments = kernel, data
        self._arrays = *_list_input_arrays(inputs), targets.to(inputs.dtype).contiguous()
        self._scratch = torch.empty(
            max(4 * readout.outputs, 2 * CHUNK_OUTPUTS, 2 * dense.CHUNK_SAMPLES), dtype=inputs.dtype
        )
        self._non_finite = ctypes.c_int64()
        loss = LOSSES.index(form.loss)
        shape = math.prod(inputs.shape[1:]), int(readout.intercept), readout.outputs
        self._settings = *shape, loss, form.scale, form.delta, form.l2
        self._data_pointers = [values.data_ptr() for values in self._arrays]
        self._code, self._scratch_pointers = code, (ctypes.addressof(self._non_finite), self._scratch.data_ptr())

    def __call__(
        self,
        samples: Samples,
        rows: torch.Tensor,
        losses: torch.Tensor,
        out: torch.Tensor | None = None,
        first: int = 0,
        rate: float = 0.0,
        *,
        exact: bool = True,
    ) -> bool:
        """Writes the losses and gradients of some nodes. Returns whether all losses are finite.

        Args:
            samples: The samples of all hosted nodes.
            rows: Parameters: (nodes, d), or (d,) for all nodes.
            losses: Receives the losses, (nodes,).
            out: Receives the gradients, (nodes, d). If they are only needed for the step: scratch memory, (d,).
            first: The first node to evaluate.
            rate: Learning rate of a step of gradient descent on `rows`; 0 leaves them unchanged.
            exact: False computes losses faster that only show which are finite.
        """
        starts, index = samples
        stride = rows.stride(0) if rows.dim() == 2 else 0
        output_arguments = (0, exact, 0, 0)
        if out is not None:
            output_arguments = (1, exact, out.data_ptr(), out.stride(0) if out.dim() == 2 else 0)
        sample_pointers = starts.data_ptr() + 8 * first, index.data_ptr()
        buffers = *sample_pointers, *self._data_pointers, rows.data_ptr(), stride, *output_arguments
        self._code(losses.shape[0], *self._settings, *buffers, rate, losses.data_ptr(), *self._scratch_pointers)
        return not self._non_finite.value

    def reorder_samples(self, samples: torch.Tensor) -> tuple[LinearProblem, torch.Tensor]:
        """The problem with a contiguous copy of these samples, which is faster to read, and their indices there."""
        kernel, (inputs, targets) = self._arguments
        return LinearProblem(kernel, (inputs[samples], targets[samples])), torch.arange(len(samples))


def find_linear_kernel(recipe: NodeConfig, task: Task, train: Data) -> LinearKernel | Refusal:
    """The kind of problem that a run's nodes solve, or why it is not supported. Identical on every process."""
    inputs = train[0]
    if type(inputs) not in (torch.Tensor, SparseRows):
        return Refusal("the samples are not in memory")
    if inputs.device.type != "cpu":
        return Refusal("it runs on CPUs only")
    model = recipe.initial_model(0)
    name = type(model).__name__
    has_linear_modules = set(map(type, model.modules())) <= LINEAR_MODULES  # their subclasses may do anything
    may_be_linear = inputs.is_floating_point() and has_linear_modules
    if not may_be_linear or (readout := detect_readout(model, tuple(inputs.shape[1:]))) is None:
        return Refusal(f"{name} is not a linear model of the inputs")
    if method := find_edited_loss(task):
        return Refusal(f"{method} was edited")
    form = get_closed_form(task, readout.outputs)
    if form is None or not are_valid_targets(train[1], form, len(inputs), readout.outputs):
        return Refusal(f"{type(task).__name__} has no closed form for {name} and these targets")
    if (code := _select_kernel(form, inputs).of(inputs.dtype)) is None:
        return Refusal(f"machine code for {str(inputs.dtype).removeprefix('torch.')} is not available")
    kernel = LinearKernel(form, readout, code)
    if not recipe.may_try_loss:
        return Refusal("the loss may have effects")
    agrees = _matches_autograd(LinearProblem(kernel, train), model, task, train)
    return kernel if agrees else Refusal("its gradients differ from PyTorch's")


def _list_input_arrays(inputs: torch.Tensor) -> Sequence[torch.Tensor]:
    """The arrays with the samples, as the machine code reads them."""
    if not isinstance(inputs, SparseRows):
        return (inputs.flatten(1).contiguous(),)
    matrix = inputs.matrix
    indptr, indices = matrix.indptr.astype(np.int64), matrix.indices.astype(np.int32, copy=False)
    return [torch.from_numpy(values) for values in (indptr, indices, matrix.data)]


def _select_kernel(form: ClosedForm, inputs: torch.Tensor) -> Native:
    if isinstance(inputs, SparseRows):
        return sparse
    return dense.softmax if form.loss == "softmax" else dense.single


def are_valid_targets(targets: torch.Tensor, form: ClosedForm, samples: int, outputs: int) -> bool:
    """Whether there is one target per sample, and for softmax a valid class."""
    if targets.numel() != samples:
        return False
    if form.loss != "softmax":
        return True
    return not targets.is_floating_point() and int(targets.min()) >= 0 and int(targets.max()) < outputs


def _matches_autograd(problem: LinearProblem, model: nn.Module, task: Task, train: Data) -> bool:
    """Whether the gradient equals PyTorch's at random parameters that give outputs around 1."""
    stream = generator(0, None, "closed form")
    with torch.no_grad():
        for p in list_trainable_parameters(model):
            p.copy_(torch.randn(p.shape, generator=stream, dtype=torch.float64))
        max_output = float(model(train[0][:TRIAL_SAMPLES]).abs().max())
        for p in list_trainable_parameters(model):
            p.mul_(1.5 / max(max_output, 1e-6))  # on both sides of the kinks of losses

    def gradient(row: torch.Tensor, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        G = torch.empty_like(row).unsqueeze(0)
        problem((torch.tensor([0, len(inputs)]), torch.arange(len(inputs))), row, row.new_empty(1), G)
        return G[0]

    return agrees_with_autograd(gradient, model, task, train)
