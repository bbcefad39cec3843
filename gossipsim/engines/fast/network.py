"""A small network as machine code: outputs, losses and gradients for rows of parameters, without autograd."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, cached_property

import numpy as np
import torch
from torch import Tensor

from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines.fast import kernels
from gossipsim.engines.fast.layers import (
    WEIGHTED_LAYERS,
    Activation,
    Dropout,
    Join,
    Layer,
    Reshape,
    Softmax,
    Unsupported,
)
from gossipsim.engines.fast.losses import LOSS, OUTPUTS, accepts_targets, build_loss_call
from gossipsim.engines.fast.tape import GRADIENT, ROW, Call, Mask, Tape, calls_to_program, combine_offsets
from gossipsim.engines.fast.tracing import Architecture, trace_model
from gossipsim.engines.layout import RowLayout, list_trainable_parameters
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.pytorch_checks import (
    TRIAL_SAMPLES,
    agrees_with_autograd,
    build_trial_batch,
    choose_trial_loss,
    iter_trial_models,
    refuse_after_error,
)
from gossipsim.engines.refusals import Refusal
from gossipsim.engines.task_edits import find_edited_loss
from gossipsim.engines.tolerances import GRADIENT_TOLERANCE
from gossipsim.optim.constraints.base import make_rows_contiguous
from gossipsim.spec.introspection.python_code import CodeReport
from gossipsim.tasks.closed_form import ClosedForm, Criterion, get_closed_form, get_criterion
from gossipsim.tasks.task import Task
from gossipsim.utils.native import Address, NotCompiled, Program, vector_width
from gossipsim.utils.streams import generator, global_stream, seeded
from gossipsim.utils.trials import TRIAL_ERRORS

INPUTS = Address("inputs")

SIGMOID = Activation(kernels.sigmoid)

MAX_SAMPLE_PRODUCTS = 30_000_000
"""Multiplications per sample in the forward pass above which PyTorch's kernels are as fast."""

MAX_COMPILED_BATCH = 256
"""Batch size above which PyTorch's kernels are as fast."""

OBJECTIVE_BATCH, GATHERED_BATCHES = 48, 16
"""For the gradient on a whole shard: samples per backward pass, and passes whose samples are copied at a time."""

EVALUATION_GROUPS = 3
"""Groups of samples that pass through the layers at a time in an evaluation."""

Loss = Callable[[int, Tensor, Tensor], Tensor]
"""(position of a node, its outputs, its targets) -> its loss."""


class _Passes:
    """The calls of the forward and backward pass for one batch size.

    The forward pass writes the tensor "outputs". The backward pass expects the derivatives of the loss there.
    """

    def __init__(self, architecture: Architecture, batch: int, dtype: torch.dtype) -> None:
        self.tape = tape = Tape(batch, dtype)
        self._values = [tape.allocate_features(architecture.input_shape or [1])]
        self._needs_gradient = [False]
        tape.add_read(INPUTS, self._values[0])
        backwards = [self._record_layer(*pair) for pair in zip(architecture.layers, architecture.sources, strict=True)]
        x = self._values[-1]
        sources = combine_offsets(tape.locate_samples(x)[:batch], x.offsets)
        tape.add(kernels.copy_numbers, sources.size, x.address, sources, OUTPUTS, np.arange(sources.size))
        self.products, self.shape = tape.products // tape.round_up(batch), (batch, *x.offsets.shape)
        self.outputs = torch.empty(sources.size, dtype=dtype)
        self.forward, tape.calls = tuple(tape.calls), []
        slopes = tape.allocate_like(x)
        tape.add_read(OUTPUTS, slopes, zeros=True)
        gradients = {len(backwards): slopes.address}
        for position, backward in reversed(list(enumerate(backwards, 1))):
            if self._needs_gradient[position]:
                for source, dx in backward(gradients[position]):
                    if (sum_ := gradients.setdefault(source, dx)) != dx and self._needs_gradient[source]:
                        tape.add(kernels.add_multiple, self._values[source].size, 1.0, sum_, dx, sum_)
        self.backward = tuple(tape.calls)
        self.programs: dict[tuple[Call, ...], Program] = {}

    def _record_layer(self, layer: Layer | Join, source: int) -> Callable[[Address], Iterable[tuple[int, Address]]]:
        """Appends its output to the values. Returns its backward pass, which gives the gradient of each input."""
        tape, values = self.tape, self._values
        sources = [source, layer.other] if isinstance(layer, Join) else [source]
        needs_dx = any(self._needs_gradient[position] for position in sources)
        self._needs_gradient.append(needs_dx or isinstance(layer, WEIGHTED_LAYERS))
        if isinstance(layer, Join):
            y, join_backward = layer.record(tape, values[source], values[layer.other])
            values.append(y)
            return lambda dy: zip(sources, join_backward(dy), strict=True)
        y, backward = layer.record(tape, values[source])
        if tape.products > MAX_SAMPLE_PRODUCTS * tape.round_up(tape.batch):
            raise Unsupported("it is too large to gain from compilation")
        values.append(y)
        return lambda dy: [(source, backward(dy, needs_dx))]

    @cached_property
    def forward_program(self) -> Program:
        return calls_to_program(self.forward, self.tape.dtype)

    def get_shared_tensors(self) -> dict[str, Tensor]:
        """The memory that all nodes share. It holds nothing between two gradients, so all networks share it too."""
        scratch = _get_scratch(self.tape.dtype)
        return {"scratch": scratch.resize_(max(len(scratch), self.tape.scratch)), "outputs": self.outputs}


@cache
def _get_scratch(dtype: torch.dtype) -> Tensor:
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
        self._training, self._evaluation, self._d, self._dtype = training, evaluation, d, dtype
        self.form: ClosedForm | Criterion | None = form
        self._passes = cache(lambda batch: _Passes(training, batch, dtype))
        self._evaluation_passes = _Passes(evaluation, EVALUATION_GROUPS * vector_width(dtype), dtype)
        self._loss_programs: dict[int, Program] = {}
        self.products = self._evaluation_passes.products
        self.depth = sum(isinstance(layer, WEIGHTED_LAYERS) for layer in training.layers)

    @property
    def l2(self) -> float:
        """The weight of the penalty in the compiled loss."""
        return self.form.l2 if isinstance(self.form, ClosedForm) else 0.0

    def accepts_criterion(self, criterion: Criterion) -> bool:
        """Whether the outputs in both modes are those that the compiled criterion expects."""
        architectures = self._training, self._evaluation
        if self._passes(1).shape[1:] != self._evaluation_passes.shape[1:]:
            return False
        if criterion.name == "binary_cross_entropy":  # PyTorch raises an error for anything but probabilities
            last_layers = (a.layers[_find_last_layer(a)] for a in architectures)
            if not all(layer == Softmax() or getattr(layer, "kernel", None) is SIGMOID.kernel for layer in last_layers):
                return False
        needs_log_softmax = criterion.name == "nll_loss"
        return criterion.name == "cross_entropy" or all(a.log_softmax == needs_log_softmax for a in architectures)

    def accepts(self, inputs: object) -> bool:
        """Whether :meth:`outputs` works for these inputs."""
        expected = self._evaluation.input_shape, self._dtype
        return type(inputs) is Tensor and (inputs.shape[1:], inputs.dtype) == expected

    def accepts_batch(self, inputs: Tensor, targets: Tensor) -> bool:
        """Whether :meth:`backpropagate` works for this batch of one node."""
        if not len(inputs) or (inputs.shape[1:], inputs.dtype) != (self._training.input_shape, self._dtype):
            return False
        return self.form is None or accepts_targets(self.form, targets, len(inputs), self._evaluation_passes.shape[1:])

    def outputs(self, rows: Tensor, inputs: Tensor) -> Tensor:
        """The outputs in evaluation mode: (samples, ...) at a row (d,), or (m, samples, ...) at rows (m, d).

        That of a sample does not depend on the others.
        """
        count, passes = len(inputs), self._evaluation_passes
        size = passes.tape.batch
        missing = -count % size
        whole = count // size
        parts = [(0, inputs[: whole * size].contiguous())] if whole else []
        if missing:  # only the last batch is copied to fill it
            parts.append((whole, torch.cat([inputs[whole * size :], inputs.new_zeros(missing, *inputs.shape[1:])])))
        stacked = make_rows_contiguous(rows.reshape(-1, self._d))
        outputs = inputs.new_empty(stacked.shape[0], (count + missing) // size, *passes.shape)
        arguments = passes.get_shared_tensors()
        for first, part in parts:
            arguments["inputs"] = batches = part.view(part.shape[0] // size, -1)
            for arguments["row"], arguments["outputs"] in zip(stacked, outputs[:, first:], strict=True):
                passes.forward_program.run(batches.shape[0], arguments)
        joined = self._evaluation.apply_head(outputs.flatten(0, 2)).view(-1, count + missing, *passes.shape[1:])
        return joined[:, :count] if rows.dim() == 2 else joined[0, :count]

    def losses(self, row: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
        """The closed form of the loss without its penalty at one row, on n batches (n, samples, ...): (n,)."""
        count, samples = inputs.shape[:2]
        outputs, losses = self.outputs(row, inputs.flatten(0, 1)).view(count, -1), row.new_empty(count, 1)
        arguments = {"outputs": outputs, "targets": make_rows_contiguous(targets.to(self._dtype)), "loss": losses}
        if samples not in self._loss_programs:
            self._loss_programs[samples] = calls_to_program([self._make_loss_call(samples)], self._dtype)
        self._loss_programs[samples].run(count, arguments)
        return losses[:, 0]

    @cached_property
    def has_objective_gradient(self) -> bool:
        """Whether :meth:`differentiate` works: the loss is a compiled mean, and both modes have the same layers."""
        is_mean = self.form is not None and not (isinstance(self.form, Criterion) and self.form.sums)
        return is_mean and self._training == self._evaluation

    def differentiate(self, row: Tensor, data: Split, samples: Tensor, out: Tensor) -> float:
        """The loss with its penalty on some samples of a set, at a row (d,). Adds its gradient to `out`."""
        gradient, sum_ = row.new_zeros(2, self._evaluation_passes.tape.round_up(self._d))  # whole vectors are added
        tensors = {"row": row.contiguous(), "gradient": gradient, "sum": sum_}
        accumulation = ((kernels.add_multiple, self._d, 1.0, Address("sum"), GRADIENT, Address("sum")),)
        whole, total = len(samples) // OBJECTIVE_BATCH * OBJECTIVE_BATCH, 0.0
        for index in (*torch.split(samples[:whole].view(-1, OBJECTIVE_BATCH), GATHERED_BATCHES), samples[None, whole:]):
            if index.numel():
                flat, share = index.reshape(-1), index.shape[1] / len(samples)
                inputs, targets = (torch.unflatten(values, 0, index.shape) for values in data.take(flat))
                sum_.zero_()
                total += share * sum(self.backpropagate(tensors, (inputs, targets), None, None, accumulation).tolist())
                out.add_(sum_[: self._d].mul_(share))
        return total

    def backpropagate(
        self,
        tensors: Mapping[str, Tensor],
        batch: tuple[Tensor, Tensor],
        stream: Callable[[int], torch.Generator] | None,
        loss: Loss | None,
        followup_calls: tuple[Call, ...] = (),
    ) -> Tensor:
        """Writes the gradients of n nodes, and returns their losses (n,).

        Args:
            tensors: The "row" (n, d), the "gradient" (n, d) or (d,), and those that `followup_calls` uses.
            batch: Inputs and targets, (n, samples, ...) each.
            stream: The random stream of a node, for dropout.
            loss: Used if there is no closed form.
            followup_calls: Calls that follow the gradient of each node, while it is in the cache.
        """
        inputs, targets = batch
        assert (inputs.shape[2:], inputs.dtype) == (self._training.input_shape, self._dtype)
        count, passes = len(inputs), self._passes(inputs.shape[1])
        program = passes.programs.get(followup_calls)
        if program is None:
            program = calls_to_program([*self._list_gradient_calls(passes), *followup_calls], self._dtype)
            passes.programs[followup_calls] = program
        losses = inputs.new_empty(count, 1)
        arguments = {**tensors, **passes.get_shared_tensors(), "inputs": make_rows_contiguous(inputs), "loss": losses}
        for index, mask in enumerate(passes.tape.masks):
            assert stream is not None
            arguments[f"mask {index}"] = _draw_dropout_mask(mask, inputs, stream)
        if self.form is not None:
            program.run(count, arguments | {"targets": make_rows_contiguous(targets.to(self._dtype))})
            return losses[:, 0]
        assert loss is not None
        for k in range(count):
            passes.forward_program.run(1, arguments, first=k)
            outputs = passes.outputs.view(passes.shape).clone().requires_grad_()
            node_loss = loss(k, self._training.apply_head(outputs.clone()), targets[k])
            passes.outputs.view(passes.shape).copy_(torch.autograd.grad(node_loss, outputs)[0])
            losses[k] = node_loss.detach()
            program.run(1, arguments, first=k)
        return losses[:, 0]

    def _list_gradient_calls(self, passes: _Passes) -> Sequence[Call]:
        """The whole gradient if the loss has a closed form, otherwise the backward pass."""
        if self.form is None:
            return passes.backward
        penalty = [(kernels.add_penalty, self._d, self.l2, ROW, GRADIENT, LOSS)] if self.l2 else []
        return [*passes.forward, self._make_loss_call(passes.tape.batch), *passes.backward, *penalty]

    def _make_loss_call(self, samples: int) -> Call:
        assert self.form is not None
        return build_loss_call(self.form, samples, math.prod(self._evaluation_passes.shape[1:]))


def _find_last_layer(architecture: Architecture) -> int:
    """The index of the last layer that is not a reshape."""
    return max(k for k, layer in enumerate(architecture.layers) if not isinstance(layer, Reshape))


def _mark_probabilities(architecture: Architecture, loss: ClosedForm | Criterion | None) -> Architecture:
    """Marks the sigmoids if their outputs can reach a logarithm in the loss."""
    if isinstance(loss, ClosedForm) or (loss is not None and loss.name != "binary_cross_entropy"):
        return architecture
    marked = replace(SIGMOID, is_probability=True)
    layers = [marked if layer == SIGMOID else layer for layer in architecture.layers]
    return architecture._replace(layers=layers)


def _draw_dropout_mask(mask: Mask, inputs: Tensor, stream: Callable[[int], torch.Generator]) -> Tensor:
    """The factors of dropout for each node and sample, from the same random numbers as in PyTorch."""
    factors, keep_probability = inputs.new_empty(*inputs.shape[:2], *mask.drawn_shape), 1 - mask.probability
    for k, node_factors in enumerate(factors):
        node_factors.bernoulli_(keep_probability, generator=stream(k))
    return factors.div_(keep_probability).expand(-1, -1, *mask.shape).contiguous()


def compile_model(config: NodeConfig, code: CodeReport, task: Task, train: Split) -> CompiledModel | Refusal:
    """The compiled network of a run, or why there is none; the same on every process.

    Args:
        code: The report on the model's code.
    """
    try:
        with seeded(0, None, "trace"):
            return _compile_and_check(config, code, task, train)
    except Unsupported as reason:
        return Refusal(str(reason))
    except NotCompiled:
        return Refusal("this machine cannot compile it")
    except TRIAL_ERRORS as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return refuse_after_error(error)


def _compile_and_check(config: NodeConfig, code: CodeReport, task: Task, train: Split) -> CompiledModel:
    inputs, targets = _require_tensors(train, config.dtype)
    trial_inputs, trial_targets = build_trial_batch(config, task, train)
    batch_size = min(config.batch_size or len(inputs), MAX_COMPILED_BATCH)
    models = iter_trial_models(config)
    model = next(models)
    training = trace_model(model, code, trial_inputs[0], batch_size)
    evaluated_model = next(models).eval()
    evaluation = trace_model(evaluated_model, code, inputs[0], batch_size)
    if any(isinstance(layer, Dropout) for layer in evaluation.layers):
        raise Unsupported("it applies dropout in evaluations")
    shape = tuple(model(trial_inputs.clone()).shape[1:])
    loss_fn = choose_trial_loss(config, task)

    def fits_targets(loss: ClosedForm | Criterion) -> bool:
        return all(accepts_targets(loss, labels, len(labels), shape) for labels in (targets, trial_targets))

    form = None
    criterion = None
    if not config.loss and config.may_try_loss and not find_edited_loss(task):
        form = get_closed_form(task, math.prod(shape))
        criterion = get_criterion(task)
    if form is not None and not fits_targets(form):
        form = None
    if form is None and Problem(task).regularizer is not None:
        raise Unsupported("the task has a regularizer")

    training = _mark_probabilities(training, form or criterion)
    network = CompiledModel(training, evaluation, RowLayout(model).d, config.dtype, form)
    if form is None and criterion is not None and network.accepts_criterion(criterion) and fits_targets(criterion):
        network.form = criterion
    if not _has_right_gradient(network, model, task, (trial_inputs, trial_targets), loss_fn):
        raise Unsupported("its compiled gradient differs from PyTorch's")
    if not _has_right_evaluation(network, evaluated_model, inputs[:TRIAL_SAMPLES], targets[:TRIAL_SAMPLES], loss_fn):
        raise Unsupported("its compiled evaluation differs from PyTorch's")
    return network


def _require_tensors(train: Split, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Returns the inputs and targets of all samples. Raises `Unsupported` unless they are plain tensors."""
    if tensors := train.as_tensors():
        inputs, targets = tensors
        if type(inputs) is Tensor and type(targets) is Tensor and inputs.dtype == dtype:
            return inputs, targets
    raise Unsupported("the samples are not floating-point tensors in memory")


def _has_right_gradient(
    network: CompiledModel,
    model: torch.nn.Module,
    task: Task,
    batch: tuple[Tensor, Tensor],
    loss_fn: Callable[..., Tensor],
) -> bool:
    """Whether the compiled gradient agrees with autograd, given the same dropout masks."""
    stream = generator(0, None, "dropout")

    def gradient(row: Tensor, x: Tensor, y: Tensor) -> Tensor:
        tensors = {"row": row, "gradient": torch.empty_like(row)}
        with global_stream(stream):
            network.backpropagate(
                tensors, (x[None], y[None]), lambda _: torch.default_generator, lambda _, *pair: loss_fn(*pair)
            )
        return tensors["gradient"]

    with global_stream(generator(0, None, "dropout")):
        return agrees_with_autograd(gradient, model, task, batch, loss_fn)


@torch.no_grad()
def _has_right_evaluation(
    network: CompiledModel, model: torch.nn.Module, inputs: Tensor, targets: Tensor, loss_fn: Callable[..., Tensor]
) -> bool:
    """Whether the outputs in evaluation mode agree with the model's, and a compiled loss with `loss_fn`."""
    row = torch.cat([p.reshape(-1) for p in list_trainable_parameters(model)])
    expected = model(inputs.clone())
    tolerance = GRADIENT_TOLERANCE[row.dtype]
    # The terms of an output or a loss may cancel, so their errors are measured against the largest output.
    error_of_outputs = tolerance * float(expected.abs().max())
    if not torch.allclose(network.outputs(row, inputs), expected, rtol=0, atol=error_of_outputs):
        return False
    if network.form is None:
        return True
    loss = float(network.losses(row, inputs[None], targets[None]))
    return math.isclose(loss, float(loss_fn(expected, targets)), rel_tol=tolerance, abs_tol=error_of_outputs)
