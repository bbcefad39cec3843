"""A small network as machine code: outputs, losses and gradients for rows of parameters, without autograd."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache, cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.engines.closed.engine import are_targets_of
from gossipsim.engines.closed.losses import LOSSES
from gossipsim.engines.fast import kernels
from gossipsim.engines.fast.layers import WEIGHTED, Backward, Dropout, Unsupported
from gossipsim.engines.fast.tape import GRADIENT, ROW, Call, Mask, Tape, grid, program_of
from gossipsim.engines.fast.tracing import Architecture, trace
from gossipsim.engines.layout import RowLayout
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.trials import agrees_with_autograd, failed_trial, trial_batch, trial_model
from gossipsim.native import Address, NotCompiled, Program, vector_width
from gossipsim.tasks.closed_form import ClosedForm, closed_form
from gossipsim.utils.streams import generator, global_stream, seeded

INPUTS, OUTPUTS, TARGETS, LOSS = Address("inputs"), Address("outputs"), Address("targets"), Address("loss")

MOST_PRODUCTS = 30_000_000
"""Multiplications per sample in the forward pass above which PyTorch's kernels are as fast."""

LARGEST_BATCH = 256
"""Batch size above which PyTorch's kernels are as fast."""

EVALUATED = 3
"""Groups of samples that pass through the layers at a time in an evaluation."""

Loss = Callable[[int, Tensor, Tensor], Tensor]
"""(position of a node, its outputs, its targets) -> its loss."""


class _Passes:
    """The calls of the forward and backward pass for one batch size.

    The forward pass writes the tensor "outputs". The backward pass expects the derivatives of the loss there.
    """

    def __init__(self, architecture: Architecture, batch: int, dtype: torch.dtype) -> None:
        self.tape = tape = Tape(batch, dtype)
        x, backwards = tape.features(architecture.input_shape or [1]), list[Backward]()
        tape.read(INPUTS, x)
        for layer in architecture.layers:
            x, backward = layer.record(tape, x)
            if tape.products > MOST_PRODUCTS * tape.padded(batch):
                raise Unsupported("it is too large to gain from compilation")
            if backwards or isinstance(layer, WEIGHTED):
                backwards.append(backward)
        sources = grid(tape.samples(x)[:batch], x.offsets)
        tape.add(kernels.copy_numbers, sources.size, x.address, sources, OUTPUTS, np.arange(sources.size))
        self.products, self.shape = tape.products // tape.padded(batch), (batch, *x.offsets.shape)
        self.outputs = torch.empty(sources.size, dtype=dtype)
        self.forward, tape.calls = tuple(tape.calls), []
        slopes = tape.like(x)
        tape.read(OUTPUTS, slopes, zeros=True)
        dy = slopes.address
        for backward in reversed(backwards):
            dy = backward(dy, backward is not backwards[0])
        self.backward = tuple(tape.calls)
        self.programs: dict[Any, Program] = {}

    @cached_property
    def predict(self) -> Program:
        return program_of(self.forward, self.tape.dtype)

    def tensors(self) -> dict[str, Tensor]:
        """The memory that all nodes share. It holds nothing between two gradients, so all networks share it too."""
        kept = _scratch(self.tape.dtype)
        return {"scratch": kept.resize_(max(len(kept), self.tape.scratch)), "outputs": self.outputs}


@cache
def _scratch(dtype: torch.dtype) -> Tensor:
    return torch.empty(0, dtype=dtype)


class CompiledModel:
    """The compiled passes of a model with d parameters. Results for a node depend only on its row and samples.

    Attributes:
        form: The loss, if it is compiled too. Otherwise autograd differentiates the loss alone.
        products: Multiplications per sample in the forward pass.
        depth: Number of layers with weights.
    """

    def __init__(
        self, training: Architecture, evaluation: Architecture, d: int, dtype: torch.dtype, form: ClosedForm | None
    ) -> None:
        self._training, self._evaluation, self._d, self._dtype, self.form = training, evaluation, d, dtype, form
        self._passes = cache(lambda batch: _Passes(training, batch, dtype))
        self._evaluated = _Passes(evaluation, EVALUATED * vector_width(dtype), dtype)
        self.products = self._evaluated.products
        self.depth = sum(isinstance(layer, WEIGHTED) for layer in training.layers)

    def accepts(self, inputs: Tensor) -> bool:
        """Whether :meth:`outputs` works for these inputs."""
        return type(inputs) is Tensor and (inputs.shape[1:], inputs.dtype) == (
            self._evaluation.input_shape,
            self._dtype,
        )

    def accepts_batch(self, inputs: Tensor, targets: Tensor) -> bool:
        """Whether :meth:`backpropagate` works for this batch of one node."""
        if not len(inputs) or (inputs.shape[1:], inputs.dtype) != (self._training.input_shape, self._dtype):
            return False
        outputs = math.prod(self._evaluated.shape[1:])
        return self.form is None or are_targets_of(targets, self.form, len(inputs), outputs)

    def outputs(self, row: Tensor, inputs: Tensor) -> Tensor:
        """The outputs in evaluation mode at a row (d,). That of a sample does not depend on the others."""
        count, passes = len(inputs), self._evaluated
        if missing := -count % passes.tape.batch:
            inputs = torch.cat([inputs, inputs.new_zeros(missing, *inputs.shape[1:])])
        batches = inputs.contiguous().view(len(inputs) // passes.tape.batch, -1)
        outputs = inputs.new_empty(len(batches), *passes.shape)
        named = {"row": row.contiguous(), "inputs": batches, "outputs": outputs}
        passes.predict.run(len(batches), passes.tensors() | named)
        return self._evaluation.head(outputs.flatten(0, 1)[:count])

    def losses(self, row: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
        """The closed form of the loss without its penalty at one row, on n batches (n, samples, ...): (n,)."""
        outputs, losses = self.outputs(row, inputs.flatten(0, 1)).view(len(inputs), -1), row.new_empty(len(inputs), 1)
        named = {"outputs": outputs, "targets": contiguous_rows(targets.to(self._dtype)), "loss": losses}
        program_of([self._loss(inputs.shape[1])], self._dtype).run(len(inputs), named)
        return losses[:, 0]

    def backpropagate(
        self,
        tensors: Mapping[str, Tensor],
        batch: tuple[Tensor, Tensor],
        stream: Callable[[int], torch.Generator],
        loss: Loss,
        then: tuple[Call, ...] = (),
    ) -> Tensor:
        """Writes the gradients of n nodes, and returns their losses (n,).

        Args:
            tensors: The "row" (n, d), the "gradient" (n, d) or (d,), and those that `then` uses.
            batch: Inputs and targets, (n, samples, ...) each.
            stream: The random stream of a node, for dropout.
            loss: Used if there is no closed form.
            then: Calls that follow the gradient of each node, while it is in the cache.
        """
        inputs, targets = batch
        assert (inputs.shape[2:], inputs.dtype) == (self._training.input_shape, self._dtype)
        count, passes = len(inputs), self._passes(inputs.shape[1])
        if then not in passes.programs:
            passes.programs[then] = program_of([*self._calls(passes), *then], self._dtype)
        program, losses = passes.programs[then], inputs.new_empty(count, 1)
        named = {**tensors, **passes.tensors(), "inputs": contiguous_rows(inputs), "loss": losses}
        for number, mask in enumerate(passes.tape.masks):
            named[f"mask {number}"] = _draw(mask, inputs, stream)
        if self.form is not None:
            program.run(count, named | {"targets": contiguous_rows(targets.to(self._dtype))})
            return losses[:, 0]
        for k in range(count):
            passes.predict.run(1, named, first=k)
            outputs = passes.outputs.view(passes.shape).clone().requires_grad_()
            value = loss(k, self._training.head(outputs.clone()), targets[k])
            passes.outputs.view(passes.shape).copy_(torch.autograd.grad(value, outputs)[0])
            losses[k] = value.detach()
            program.run(1, named, first=k)
        return losses[:, 0]

    def _calls(self, passes: _Passes) -> Sequence[Call]:
        """The whole gradient if the loss has a closed form, otherwise the backward pass."""
        if (form := self.form) is None:
            return passes.backward
        penalty = [(kernels.add_penalty, self._d, form.l2, ROW, GRADIENT, LOSS)] if form.l2 else []
        return [*passes.forward, self._loss(passes.tape.batch), *passes.backward, *penalty]

    def _loss(self, samples: int) -> Call:
        assert self.form is not None
        settings = LOSSES.index(self.form.loss), self.form.scale, self.form.delta
        return kernels.loss_and_slopes, samples, math.prod(self._evaluated.shape[1:]), *settings, OUTPUTS, TARGETS, LOSS


def contiguous_rows(X: Tensor) -> Tensor:
    """X (n, ...) or a copy, with each of its n parts contiguous."""
    return X if X[0].is_contiguous() else X.contiguous()


def _draw(mask: Mask, inputs: Tensor, stream: Callable[[int], torch.Generator]) -> Tensor:
    """The factors of dropout for each node and sample, from the same random numbers as in PyTorch."""
    factors, kept = inputs.new_empty(*inputs.shape[:2], *mask.drawn), 1 - mask.probability
    for k, own in enumerate(factors):
        own.bernoulli_(kept, generator=stream(k))
    return factors.div_(kept).expand(-1, -1, *mask.shape).contiguous()


def compile_model(recipe: NodeConfig, task: Any, train: tuple[Tensor, Tensor]) -> CompiledModel | str:
    """The compiled network of a run, or why there is none; the same on every process."""
    model = trial_model(recipe)
    try:
        with seeded(0, None, "trace"):
            return _checked_network(model, recipe, task, train)
    except Unsupported as reason:
        return str(reason)
    except NotCompiled:
        return "this machine cannot compile it"
    except Exception as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return failed_trial(error)


def _checked_network(
    model: torch.nn.Module, recipe: NodeConfig, task: Any, train: tuple[Tensor, Tensor]
) -> CompiledModel:
    inputs, targets = train
    if type(inputs) is not Tensor or type(targets) is not Tensor or inputs.dtype != recipe.dtype:
        raise Unsupported("the samples are not floating-point tensors in memory")
    some, theirs = trial_batch(recipe, task, train)
    batch_size = min(recipe.batch_size or len(inputs), LARGEST_BATCH)
    training = trace(model, some[0], batch_size)
    evaluation = trace(trial_model(recipe).eval(), inputs[0], batch_size)
    if any(isinstance(layer, Dropout) for layer in evaluation.layers):
        raise Unsupported("it applies dropout in evaluations")
    outputs = model(some.clone()).numel() // len(some)
    form, loss_fn = None if recipe.loss else closed_form(task, outputs), recipe.loss or task.loss_fn
    if form is not None and not all(are_targets_of(each, form, len(each), outputs) for each in (targets, theirs)):
        form = None
    if form is None and getattr(task, "regularizer", None) is not None:
        raise Unsupported("the task has a regularizer")
    network = CompiledModel(training, evaluation, RowLayout(model).d, recipe.dtype, form)
    stream = generator(0, None, "dropout")

    def gradient(row: Tensor, x: Tensor, y: Tensor) -> Tensor:
        tensors = {"row": row, "gradient": torch.empty_like(row)}
        with global_stream(stream):
            network.backpropagate(
                tensors, (x[None], y[None]), lambda _: torch.default_generator, lambda _, *pair: loss_fn(*pair)
            )
        return tensors["gradient"]

    with global_stream(generator(0, None, "dropout")):
        if not agrees_with_autograd(gradient, model, task, (some, theirs), loss_fn):
            raise Unsupported("its compiled gradient differs from PyTorch's")
    return network
