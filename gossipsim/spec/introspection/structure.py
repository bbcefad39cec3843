"""The structure of a model: its modules, their settings and modes, and their hooks; not the values of its weights."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Hashable
from operator import attrgetter
from types import BuiltinFunctionType, FunctionType, ModuleType

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gossipsim.spec.introspection.python_code import CONSTANT_TYPES, IGNORED_ATTRIBUTES
from gossipsim.spec.introspection.references import list_call_parts, list_defaults, read_closure
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.torch_private import get_backward_hooks, get_forward_hooks, get_gradient_hooks, get_parameter_slots

_NON_SETTING_ATTRIBUTES = IGNORED_ATTRIBUTES | (vars(nn.Module()).keys() - {"training"})

_IS_TRAINED = attrgetter("requires_grad")

MAX_DEPTH = 4
"""Levels of nested objects that the description of a setting includes."""


def describe_structure(model: nn.Module) -> Hashable:
    """A value that is equal for models that compute the same function of their weights, buffers and inputs."""
    return tuple(
        (
            path,
            type(module).__qualname__,  # a function may define the class again for each model
            describe_value(type(module).forward),
            tuple(
                (name, describe_value(value))
                for name, value in vars(module).items()
                if name not in _NON_SETTING_ATTRIBUTES
            ),
            tuple(
                (name, p.shape, p.requires_grad, describe_value(vars(p)))  # an attribute may be a mask
                for name, p in get_parameter_slots(module).items()
                if p is not None
            ),
            len(list_forward_hooks(module)) + len(list_backward_hooks(module)),
        )
        for path, module in model.named_modules(remove_duplicate=False)
    )


def describe_value(value: object, depth: int = MAX_DEPTH) -> Hashable:
    """A value that is equal for equal settings. Modules and parameters count only with their type."""
    if isinstance(value, (*CONSTANT_TYPES, type, BuiltinFunctionType, ModuleType, slice, range)):
        return repr(value)
    if depth == 0 or isinstance(value, nn.Module | nn.Parameter):
        return type(value).__qualname__
    if isinstance(value, Tensor | np.ndarray):
        return value.shape, _compute_checksum(value)
    label: Hashable = type(value).__qualname__
    if isinstance(value, FunctionType):
        label = value.__code__
        parts = [*list_defaults(value), *read_closure(value).values()]
    elif (call_parts := list_call_parts(value)) is not None:
        parts = call_parts
    elif isinstance(value, list | tuple | set | frozenset):
        parts = list(value)
    else:
        parts = list((value if isinstance(value, dict) else get_attributes(value)).values())
    return label, tuple(describe_value(part, depth - 1) for part in parts)


def _compute_checksum(values: Tensor | NDArray[np.generic]) -> int | None:
    if isinstance(values, np.ndarray):
        return zlib.crc32(values.tobytes())
    if type(values) is not Tensor or values.layout != torch.strided or values.is_meta or values.is_quantized:
        return None
    flat = values.detach().cpu().flatten().clone(memory_format=torch.contiguous_format)
    return zlib.crc32(flat.view(torch.uint8).numpy().data)


def list_forward_hooks(module: nn.Module) -> list[Callable[..., object]]:
    """The forward hooks of a module, without those of built-in tasks, which only unpack inputs and outputs."""
    return [
        hook
        for hook in get_forward_hooks(module)
        if not str(getattr(getattr(hook, "func", hook), "__module__", "")).startswith("gossipsim.tasks.")
    ]


def list_backward_hooks(module: nn.Module) -> list[Callable[..., object]]:
    """The backward hooks of a module and of its own parameters."""
    parameters = (p for p in get_parameter_slots(module).values() if p is not None)
    return get_backward_hooks(module) + [hook for p in parameters for hook in get_gradient_hooks(p)]


class ModelWatch:
    """Detects changes to the structure of one model, in about a microsecond per module."""

    def __init__(self, model: nn.Module) -> None:
        self._attributes = [vars(part) for part in (*model.modules(), *model.parameters())]
        self._saved = [
            {name: dict(value) if isinstance(value, dict) else value for name, value in attributes.items()}
            for attributes in self._attributes
        ]
        self._parameters = list(model.parameters())
        self._requires_grad = [p.requires_grad for p in self._parameters]

    def has_changed(self) -> bool:
        """Whether a module, setting, mode or module hook differs from those at the start, or a parameter was frozen."""
        for name in IGNORED_ATTRIBUTES:
            self._saved[0].pop(name, None)
            if name in self._attributes[0]:
                self._saved[0][name] = self._attributes[0][name]
        try:
            return self._attributes != self._saved or list(map(_IS_TRAINED, self._parameters)) != self._requires_grad
        except RuntimeError, ValueError:  # another tensor or array, which has no truth value
            return True
