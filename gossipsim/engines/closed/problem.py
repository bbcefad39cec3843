"""Linear models whose loss has a gradient in closed form: detection, and evaluation by machine code."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from gossipsim.data.sparse import SparseRows
from gossipsim.engines.closed import dense
from gossipsim.engines.closed.losses import LOSSES
from gossipsim.engines.closed.sparse import CHUNK_OUTPUTS, sparse
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.pytorch_checks import TRIAL_SAMPLES, agrees_with_autograd
from gossipsim.engines.refusals import Refusal
from gossipsim.engines.task_edits import find_edited_loss
from gossipsim.models import LogisticRegression, Matrix, Vector
from gossipsim.tasks.closed_form import ClosedForm, get_closed_form
from gossipsim.tasks.linear_problem import Readout, detect_readout
from gossipsim.tasks.task import Task
from gossipsim.utils.native import Code, Native
from gossipsim.utils.streams import generator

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


def find_linear_kernel(config: NodeConfig, task: Task, train: Data) -> LinearKernel | Refusal:
    """The kind of problem that a run's nodes solve, or why it is not supported. Identical on every process."""
    inputs = train[0]
    if type(inputs) not in (torch.Tensor, SparseRows):
        return Refusal("the samples are not in memory")
    if inputs.device.type != "cpu":
        return Refusal("it runs on CPUs only")
    model = config.initial_model(0)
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
    if not config.may_try_loss:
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
