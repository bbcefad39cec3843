"""Copies of the user's functions whose tensors, in closures, globals and attributes, are on another device.

A function is copied only if it fails as it is: it may keep tensors on the CPU on purpose, or write to them. The
original and its tensors never change.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.spec.introspection.references import ReferenceGraph
from gossipsim.spec.objects.replicas import list_model_parts, replace_references
from gossipsim.utils.streams import list_global_generators

_COPIES: weakref.WeakKeyDictionary[Any, dict[torch.device, Any]] = weakref.WeakKeyDictionary()
"""Object -> device -> its copy, or None if it needs none. As attributes, they would change the object's digest."""


def is_on_device(tensor: Tensor, device: torch.device) -> bool:
    """Whether a tensor is on a device. "cuda" stands for any GPU."""
    return tensor.device.type == device.type and device.index in (None, tensor.device.index)


def find_misplaced(value: object, device: torch.device, models: Iterable[nn.Module] = ()) -> list[Any]:
    """The tensors and TorchScript modules that a value refers to and that are not on a device, except in `models`."""
    ends = {id(part) for model in models for part in list_model_parts(model)}
    misplaced = []
    for key, part in ReferenceGraph(value, ends).objects.items():
        tensors = part.state_dict().values() if isinstance(part, torch.jit.ScriptModule) else [part]
        if key not in ends and any(isinstance(t, Tensor) and not is_on_device(t, device) for t in tensors):
            misplaced.append(part)
    return misplaced


def move_references[T](value: T, misplaced: Iterable[Any], device: torch.device) -> T:
    """A value that refers to copies of the results of :func:`find_misplaced` on a device."""
    return replace_references(value, {id(part): _copy_to_device(part, device) for part in misplaced})


def _copy_to_device(part: Any, device: torch.device) -> Any:
    if isinstance(part, nn.Module):
        return copy.deepcopy(part).to(device)
    moved = part.detach().to(device)
    return nn.Parameter(moved, part.requires_grad) if isinstance(part, nn.Parameter) else moved


def call_on_device[T, R](owner: T, device: torch.device, call: Callable[[T], R]) -> R:
    """`call(owner)`, or the same with a copy on the device if the first call for that device fails."""
    if device.type == "cpu" and not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return call(owner)
    copies = _COPIES.setdefault(owner, {})
    if device in copies:
        return call(copies[device] or owner)
    generators = list_global_generators(device)
    states = [generator.get_state() for generator in generators]
    try:
        result = call(owner)
    except Exception:
        if not (misplaced := find_misplaced(owner, device)):
            raise
        for generator, state in zip(generators, states, strict=True):  # a resumed run fails at another step
            generator.set_state(state)
        copies[device] = move_references(owner, misplaced, device)
        return call(copies[device])
    copies[device] = None
    return result


@dataclass(eq=False)
class FollowsDevice:
    """A function whose tensors follow its arguments to their device, unless those are arrays of numpy."""

    __wrapped__: Callable[..., Any]

    def __call__(self, *arguments: Any) -> Any:
        for argument in arguments:
            tensor = next(argument.parameters()) if isinstance(argument, nn.Module) else argument
            if isinstance(tensor, Tensor):
                return call_on_device(self, tensor.device, lambda own: own.__wrapped__(*arguments))
        return self.__wrapped__(*arguments)
