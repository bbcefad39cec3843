"""The buffers that training changes, such as the statistics of BatchNorm, and their places in a row of float64."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import compress
from operator import attrgetter

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.engines.base import EngineContext, try_forward_pass
from gossipsim.engines.outside_row import make_writable
from gossipsim.utils.streams import generator, seeded
from gossipsim.utils.torch_private import (
    copy_all,
    flatten_all,
    get_buffer_slots,
    identify_storage,
    list_non_persistent_buffers,
    unflatten_all,
)
from gossipsim.utils.trials import trial_mode
from gossipsim.world import World

MAX_TRIAL_SAMPLES = 32
"""A trial on a whole shard could need more memory than training, which may split it."""

_GET_DTYPE = attrgetter("dtype")


def list_buffer_slots(model: nn.Module) -> set[str]:
    """The names of all registered buffers, even if they are None."""
    names = set()
    for path, module in model.named_modules():
        for name in get_buffer_slots(module).keys():  # noqa: SIM118  TorchScript's mapping is not iterable
            names.add(f"{path}.{name}".lstrip("."))
    return names


def list_caches(model: nn.Module) -> set[str]:
    """The names of the non-persistent buffers."""
    modules = model.named_modules()
    return {f"{path}.{name}".lstrip(".") for path, module in modules for name in list_non_persistent_buffers(module)}


def read_persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """The dense buffers in the `state_dict()` of a model, by name. Sparse ones are constants."""
    caches = list_caches(model)
    return {name: b for name, b in model.named_buffers() if b.layout == torch.strided and name not in caches}


def list_running_statistics(model: nn.Module) -> list[str]:
    """The buffers of the normalization layers. Those in evaluation mode within a training model are frozen."""
    return [
        name
        for path, module in model.named_modules()
        if getattr(module, "track_running_stats", False) and (module.training or not model.training)
        for name, _ in module.named_buffers(path, recurse=False)
    ]


def find_changing_buffers(context: EngineContext, template: nn.Module, world: World) -> list[str]:
    """The buffers whose values, but not shapes, change in a trial pass through a new model. Collective."""
    names = list(read_persistent_buffers(template))
    if not names:
        return []
    changed = []
    if context.ids:
        changed = _list_changed_buffers(context)
    changed_anywhere = set().union(*world.all_gather_json(changed))
    return [name for name in names if name in changed_anywhere]


@trial_mode()
def _list_changed_buffers(context: EngineContext) -> list[str]:
    config = context.config
    device = context.X.device
    model = config.initial_model(0, device)
    before = {name: value.clone() for name, value in read_persistent_buffers(model).items()}
    index = context.batches.shard(0)[: config.batch_size or MAX_TRIAL_SAMPLES]
    samples = generator(config.seed, None, "trial samples")
    draws = generator(config.seed, None, "trial draws", device)
    with suppress(Exception), seeded(config.seed, None, "trial"), config.drawing(draws), config.casting(device):
        inputs, targets = context.train.read_batch(index, lambda: samples)
        try_forward_pass(context.task, model, inputs.chunk(config.accumulate)[0], targets.chunk(config.accumulate)[0])
        after = read_persistent_buffers(model)
        comparable = [name for name in before if name in after and after[name].shape == before[name].shape]
        return [name for name in comparable if not torch.equal(after[name], before[name])]
    return list_running_statistics(model)  # the model may need augmented batches; other errors recur in training


def view_as_real(values: Tensor) -> Tensor:
    """A view of complex numbers as pairs of real ones."""
    return torch.view_as_real(values) if values.is_complex() else values


def join_buffers(buffers: Sequence[Tensor]) -> Tensor:
    """The buffers as one row of float64, which holds counters exactly."""
    return torch.cat([view_as_real(value.detach()).reshape(-1).double() for value in buffers])


def read_rows(by_node: Sequence[Sequence[Tensor]], sizes: Sequence[int]) -> Tensor:
    """The messages (n, b) in float64, from buffers with these numbers of entries. A resized buffer is NaN there."""
    if (groups := _group_on_gpu(by_node, sizes)) is not None:
        B = by_node[0][0].new_empty(len(by_node), sum(sizes), dtype=torch.float64)
        for buffers, columns in groups:
            B.index_copy_(1, columns, flatten_all(buffers).detach().view(len(B), -1).double())
        return B
    parts_by_buffer = []
    for same_buffers, size in zip(zip(*by_node, strict=True), sizes, strict=True):
        parts = [_flatten_to_size(view_as_real(buffer), size) for buffer in same_buffers]
        parts_by_buffer.append(torch.stack(parts).detach().double())
    return torch.cat(parts_by_buffer, dim=1)


def _group_on_gpu(
    by_node: Sequence[Sequence[Tensor]], sizes: Sequence[int]
) -> list[tuple[list[Tensor], Tensor]] | None:
    """For each type, the buffers of all nodes and their columns in a row. A few kernels then copy all of them.

    None on a CPU, and unless all buffers are real and contiguous, and have their first size and the types of node 0.
    """
    first = by_node[0]
    dtypes = tuple(map(_GET_DTYPE, first))
    if not all(buffer.is_cuda for buffer in first) or any(dtype.is_complex for dtype in dtypes):
        return None
    for buffers in by_node:
        is_regular = list(map(Tensor.numel, buffers)) == list(sizes) and all(map(Tensor.is_contiguous, buffers))
        if not is_regular or tuple(map(_GET_DTYPE, buffers)) != dtypes:
            return None
    groups = []
    for dtype in dict.fromkeys(dtypes):
        is_member = tuple(own == dtype for own in dtypes)
        members = [buffer for buffers in by_node for buffer in compress(buffers, is_member)]
        columns = torch.from_numpy(np.flatnonzero(np.repeat(is_member, sizes)))
        groups.append((members, columns.to(first[0].device, non_blocking=True)))
    return groups


def _flatten_to_size(values: Tensor, size: int) -> Tensor:
    return values.flatten() if values.numel() == size else values.new_full([size], math.nan, dtype=torch.float64)


@torch.no_grad()
def fill_buffers(by_node: Sequence[Sequence[Tensor]], sizes: Sequence[int], B: Tensor, weights: Tensor) -> None:
    """The inverse of :func:`read_rows`, in place. Integers are rounded, and NaN leaves an entry as it is.

    Args:
        weights: The rows of the nodes. A buffer that `forward` has set to a view of a weight gets its own memory first.
    """
    weight_storage = identify_storage(weights)
    groups = _group_on_gpu(by_node, sizes) if B.is_cuda else None
    if groups is not None and not any(weight_storage in map(identify_storage, members) for members, _ in groups):
        for members, indices in groups:
            current = flatten_all(members)
            values = B.index_select(1, indices).view(-1)
            values = torch.where(values.isnan(), current, values if current.is_floating_point() else values.round())
            copy_all(members, unflatten_all(values.to(current.dtype), members))
        return
    has_gaps = B.is_cuda or bool(B.isnan().any())  # the answer would wait for a GPU
    for buffers, columns in zip(zip(*by_node, strict=True), torch.split(B, list(sizes), dim=1), strict=True):
        for buffer, values in zip(buffers, columns.unbind(), strict=True):
            if identify_storage(buffer) == weight_storage:
                buffer.data = buffer.clone()
            target = view_as_real(make_writable(buffer))
            if target.numel() == values.numel():
                shaped = (values if target.is_floating_point() else values.round()).view_as(target).to(target.device)
                target.copy_(torch.where(shaped.isnan(), target, shaped) if has_gaps else shaped)
