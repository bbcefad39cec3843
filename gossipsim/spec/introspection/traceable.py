"""Checks that the forward pass of a model does nothing but call PyTorch, so that a trace of it is complete."""

from __future__ import annotations

from types import FunctionType, ModuleType

import torch
from torch import nn

from gossipsim.spec.introspection.bytecode import Action, list_operations
from gossipsim.spec.introspection.references import read_closure

TRACEABLE_BUILTINS = frozenset(
    {"len", "range", "zip", "enumerate", "reversed", "super", "isinstance", "int", "tuple"}
    | {"AssertionError", "NotImplementedError", "RuntimeError", "TypeError", "ValueError"}
)
"""The builtins that a compiled forward pass may use."""

UNTRACEABLE_ACTIONS = {
    **dict.fromkeys((Action.SET_ATTRIBUTE, Action.SET_VARIABLE, Action.SET_CELL), "an assignment to a shared variable"),
    Action.SET_ITEM: "an assignment to an item",
    Action.IMPORT: "an import",
}
"""The actions by which a forward pass may do more than compute its output."""


def check_forward(module: nn.Module) -> str | None:
    """What the forward pass of one module does that a trace would miss, or None.

    Only the names in this module's own methods count: an attribute that no forward pass reads may hold anything.
    """
    names = ["forward", "__call__"]
    for name in names:  # grows during the loop
        if not _is_inert(vars(module).get(name)):
            return f"uses self.{name}"
        for cls in type(module).__mro__:
            method = vars(cls).get(name)
            if _is_inert(method):
                continue
            if not isinstance(method, FunctionType):
                return f"uses self.{name}"
            if (obstacle := _find_untraceable_operation(method)) is not None:
                return obstacle
            for action, attribute, *_ in list_operations(method.__code__):
                if action is Action.READ_ATTRIBUTE and attribute not in names:
                    names.append(attribute)
    return None


def _find_untraceable_operation(function: FunctionType) -> str | None:
    """The first effect of a method of a forward pass, or the first variable in it that is more than PyTorch."""
    closure = read_closure(function)
    for action, name, *_ in list_operations(function.__code__):
        if action in UNTRACEABLE_ACTIONS:
            return f"has {UNTRACEABLE_ACTIONS[action]}"
        if action is Action.READ_VARIABLE:
            scope = closure if name in closure else function.__globals__
            is_traceable = _is_inert(scope[name]) if name in scope else name in TRACEABLE_BUILTINS
            if not is_traceable:
                return f"uses {name}"
    return None


def _is_inert(value: object) -> bool:
    """Whether a value is a constant, a class of modules, or part of PyTorch, whose functions a trace sees."""
    if value is None or isinstance(value, int | float | str | tuple | torch.device | torch.dtype):
        return True
    if isinstance(value, type) and issubclass(value, nn.Module):
        return True
    origin = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    return str(origin).partition(".")[0] in ("torch", "math")
