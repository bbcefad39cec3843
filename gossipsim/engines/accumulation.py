"""Gradient accumulation for any loss: the gradient of a batch whose micro-batches pass through the model one by one.

    y_j = f(x_j, w)                      outputs of all micro-batches, without their graphs
    g = dL(y_1, ..., y_m; targets)/dy    from the loss of the whole batch
    dL/dw = sum_j (dy_j/dw)^T g_j        per micro-batch: a second forward pass, and the backward pass

The mean of the micro-batches' losses would have another gradient if their weights differ from their shares of the
samples, as with ignored labels and class weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossipsim.data.columns import is_read_on_demand
from gossipsim.data.problem import Problem
from gossipsim.engines.model_state import copy_state
from gossipsim.engines.outside_row import restore_buffers
from gossipsim.engines.task_edits import find_edited_loss
from gossipsim.utils.torch_private import pytree


class LossTerm(NamedTuple):
    """A part of a batch's loss to backpropagate.

    Attributes:
        tensors: The tensors where backpropagation starts.
        gradients: Gradients of the batch's loss with respect to them; None if they are losses.
        loss: The contribution to the loss of the batch.
    """

    tensors: Sequence[Tensor]
    gradients: Sequence[Tensor] | None
    loss: Tensor


def is_mean_over_samples(task: Any, targets: Any) -> bool:
    """Whether the loss of every batch is known to be the mean over its samples.

    That holds for the unedited losses of this package, unless the targets have negative classes, which it ignores.
    A loss of loaded batches is treated as one, as in an ordinary loop with accumulation.
    """
    if Problem(task).loads_batches:
        return True
    built_in = type(task).loss_fn.__module__.partition(".")[0] == "gossipsim"
    built_in = built_in and Problem(task).own_loss is None
    if built_in and ("loss_fn" in vars(task) or find_edited_loss(task)):
        return False
    if not built_in or targets.is_floating_point():
        return built_in
    if is_read_on_demand(targets):  # too many to read; the next tokens of a text are never negative
        return Problem(task).derive_metrics is not None
    return not bool((targets < 0).any())


def accumulate_micro_batches(
    compute: Callable[..., Any],
    model: nn.Module,
    loss_fn: Callable[[Any, Tensor], Tensor],
    micro_batches: Sequence[Tensor],
    targets: Tensor,
    stream: torch.Generator,
) -> Iterator[LossTerm]:
    """The terms of a batch's loss, which the caller backpropagates in turn: the loss, then each micro-batch.

    Args:
        compute: Calls a function with arguments, drawing random numbers from `stream`.
        micro_batches: The inputs.
        targets: The targets of the whole batch.
    """
    start_state = stream.get_state()
    buffers = {name: value.clone() for name, value in model.named_buffers()} | copy_state(model)
    with torch.no_grad():
        output, float_outputs = join_outputs(
            [compute(model, inputs) for inputs in micro_batches], list(map(len, micro_batches))
        )
    loss = compute(loss_fn, output, targets)
    end_state = stream.get_state()
    yield LossTerm([loss], None, loss)  # gives the outputs their gradients, and parameters those of a penalty
    gradients = [torch.zeros_like(y) if y.grad is None else y.grad for y in float_outputs]
    del output, float_outputs, loss
    stream.set_state(start_state)
    restore_buffers(model, buffers)
    offset = 0
    for inputs in micro_batches:
        micro_gradients = [gradient[offset : offset + len(inputs)] for gradient in gradients]
        micro_outputs = _list_float_tensors(compute(model, inputs))
        pairs = [(y, g) for y, g in zip(micro_outputs, micro_gradients, strict=True) if y.requires_grad]
        yield LossTerm([y for y, _ in pairs], [g for _, g in pairs], torch.zeros(()))
        offset += len(inputs)
    stream.set_state(end_state)


def join_outputs(outputs: Sequence[object], sizes: Sequence[int]) -> tuple[object, list[Tensor]]:
    """The output for the whole batch, and its floating-point tensors.

    Raises:
        ValueError: A tensor does not have one entry per sample.
    """
    leaves = [pytree.tree_leaves(output) for output in outputs]
    joined = []
    for values in zip(*leaves, strict=True):
        leaf = values[0]
        if isinstance(leaf, Tensor):
            if any(value.dim() == 0 or len(value) != size for value, size in zip(values, sizes, strict=True)):
                raise ValueError(
                    f"the model's output has a tensor of shape {tuple(leaf.shape)} for {sizes[0]} samples, but "
                    "trainer.params.accumulate needs one entry per sample; set accumulate to 1"
                )
            leaf = torch.cat(values)
            leaf.requires_grad_(leaf.is_floating_point())
        joined.append(leaf)
    output = pytree.tree_unflatten(joined, pytree.tree_structure(outputs[0]))
    return output, _list_float_tensors(output)


def _list_float_tensors(output: object) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(output) if isinstance(leaf, Tensor) and leaf.is_floating_point()]
