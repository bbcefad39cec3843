"""State outside the row: restores and compares the buffers and the frozen parameters of a model."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Mapping

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.engines.model_state import PREFIX, write_state
from gossipsim.utils.torch_private import copy_all, get_storage_address

_PLAIN_TENSOR_TYPES = (Tensor, nn.Parameter)

_MAX_JOINED_NUMBERS = 4096
"""On a GPU, tensors up to this size are concatenated for a comparison. Each launch costs more than copying one."""


@torch.no_grad()
def restore_buffers(model: nn.Module, values: Mapping[str, torch.Tensor | None]) -> None:
    """Restores the values returned by :meth:`RowLayout.buffers_of`, in place if shapes match."""
    if state := {name: value for name, value in values.items() if name.startswith(PREFIX)}:
        write_state(model, state)
    _untie_buffers(model, values)
    gpu_copies: defaultdict[torch.dtype, tuple[list[Tensor], list[Tensor]]] = defaultdict(lambda: ([], []))
    for name, value in values.items():
        if name in state:
            continue
        path, _, attribute = name.rpartition(".")
        module = model.get_submodule(path)
        current = getattr(module, attribute, None)
        if not hasattr(module, attribute):  # the forward pass registers it, so a new model could not load it
            module.register_buffer(attribute, None, persistent=False)
        if value is None:
            setattr(module, attribute, None)
        elif current is None or current.shape != value.shape:  # a buffer that was empty at first, or grows
            setattr(module, attribute, value.clone())
        elif isinstance(current, nn.Parameter) and have_same_values(current, value):
            continue  # the nodes share a frozen parameter until one of them writes to it
        elif current.is_cuda and value.is_cuda and type(current) is type(value) is Tensor:
            targets, sources = gpu_copies[current.dtype]
            targets.append(make_writable(current))
            sources.append(value)
        else:
            make_writable(current).copy_(value)
    for targets, sources in gpu_copies.values():
        copy_all(targets, sources)


def find_tied_buffers(model: nn.Module) -> dict[str, str]:
    """For each further name of a buffer, the name under which torch lists it."""
    first_names: dict[int, str] = {}
    tied = {}
    for name, buffer in model.named_buffers(remove_duplicate=False):
        first_name = first_names.setdefault(id(buffer), name)
        if first_name != name:
            tied[name] = first_name
    return tied


def _untie_buffers(model: nn.Module, values: Mapping[str, torch.Tensor | None]) -> None:
    """Separates buffers that start as one tensor, such as the same zeros, if training has given them other values."""
    for name, first_name in find_tied_buffers(model).items():
        value = values.get(name)
        if value is None:
            continue
        buffer = model.get_buffer(name)
        first_value = values.get(first_name, buffer)
        if first_value is None or not have_same_values(first_value, value):
            path, _, attribute = name.rpartition(".")
            setattr(model.get_submodule(path), attribute, buffer.clone())


def make_writable(tensor: Tensor) -> Tensor:
    """Gives each entry of an expanded tensor its own memory, without which torch refuses to write to it."""
    if type(tensor) in _PLAIN_TENSOR_TYPES and tensor.layout == torch.strided and 0 in tensor.stride():
        tensor.data = tensor.contiguous()
    return tensor


def have_same_values(a: Tensor, b: Tensor) -> bool:
    """`torch.equal`, without reading tensors that share their memory."""
    return _share_memory(a, b) or torch.equal(a, b.to(a.device))


def find_unequal[Name](values: Mapping[Name, Tensor], others: Iterable[Mapping[Name, Tensor]]) -> set[Name]:
    """The names of the tensors whose values differ in any of `others`. Synchronizes with a GPU at most once."""
    unequal: set[Name] = set()
    on_gpu = []
    for other in others:
        for name in values.keys() & other.keys() - unequal:
            a, b = values[name], other[name]
            if not a.is_cuda:
                if not have_same_values(a, b):
                    unequal.add(name)
            elif a.shape != b.shape:
                unequal.add(name)
            elif a is not b and a.numel():
                on_gpu.append((name, a, b))
    return unequal | _compare_on_gpu(on_gpu)


def _compare_on_gpu[Name](pairs: Iterable[tuple[Name, Tensor, Tensor]]) -> set[Name]:
    """The names of the pairs that differ. Small tensors of one type share their kernels."""
    names = []
    sizes = []
    differences = []
    small = defaultdict(list)
    for name, a, b in pairs:
        if a.numel() <= _MAX_JOINED_NUMBERS:
            small[a.dtype, b.dtype].append((name, a.flatten(), b.to(a.device).flatten()))
        elif not _share_memory(a, b):
            names.append(name)
            sizes.append(1)
            differences.append(a.ne(b.to(a.device)).any().view(1))
    for group in small.values():
        group_names, firsts, seconds = zip(*group, strict=True)
        names += group_names
        sizes += [values.numel() for values in firsts]
        differences.append(torch.cat(firsts).ne(torch.cat(seconds)))
    if not names:
        return set()
    starts = np.cumsum([0, *sizes[:-1]])
    return set(itertools.compress(names, np.logical_or.reduceat(torch.cat(differences).cpu().numpy(), starts)))


def _share_memory(a: Tensor, b: Tensor) -> bool:
    """Whether two tensors are the same view of the same memory. `data_ptr()` would count as a write."""
    if not all(type(values) in _PLAIN_TENSOR_TYPES and values.layout == torch.strided for values in (a, b)):
        return False
    first, second = ((t.device, get_storage_address(t), t.storage_offset(), t.dtype, t.shape) for t in (a, b))
    return first == second and a.stride() == b.stride()
