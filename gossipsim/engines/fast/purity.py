"""Checks that the Python code of a forward pass does nothing that compiled code would skip."""

from __future__ import annotations

from types import FunctionType, ModuleType

import torch
from torch import nn

from gossipsim.engines.fast.layers import Unsupported
from gossipsim.introspection.python_code import list_instructions
from gossipsim.introspection.references import read_closure

PURE_BUILTINS = frozenset(
    {"len", "range", "zip", "enumerate", "reversed", "super", "isinstance", "int", "tuple"}
    | {"AssertionError", "NotImplementedError", "RuntimeError", "TypeError", "ValueError"}
)
SIDE_EFFECT_OPCODES = {
    **dict.fromkeys(("STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF"), "an assignment to a shared variable"),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE"), "an assignment to an item"),
    "IMPORT_NAME": "an import",
}
"""Python instructions by which a forward pass may do more than compute its output."""


def list_pure_opcodes(module: nn.Module) -> set[str]:
    """The kinds of instructions in the custom code of a module's forward pass.

    Raises:
        Unsupported: It may count, print, or read anything but its input.
    """
    names, opcodes = ["forward", "__call__"], set[str]()
    for name in names:  # grows during the loop
        if name in vars(module) and not _is_inert(vars(module)[name]):
            raise Unsupported(f"its forward pass uses self.{name}")
        for method in (vars(cls).get(name) for cls in type(module).__mro__):
            if _is_inert(method):
                continue
            if not isinstance(method, FunctionType):
                raise Unsupported(f"its forward pass uses self.{name}")
            names += sorted(_list_read_attributes(method) - set(names))
            opcodes.update(instruction.opname for instruction in list_instructions(method.__code__))
    return opcodes


def _list_read_attributes(function: FunctionType) -> set[str]:
    """The names of the attributes that a function reads. Raises if it has effects, or uses more than PyTorch."""
    variables, attributes = function.__globals__ | read_closure(function), set()
    for instruction in list_instructions(function.__code__):
        name = instruction.argval
        if instruction.opname in SIDE_EFFECT_OPCODES:
            raise Unsupported(f"its forward pass has {SIDE_EFFECT_OPCODES[instruction.opname]}")
        if instruction.opname.endswith(("_ATTR", "_METHOD")):
            attributes.add(name)
        is_free = instruction.opname == "LOAD_GLOBAL" or (
            instruction.opname == "LOAD_DEREF" and name in function.__code__.co_freevars
        )
        if is_free and not (_is_inert(variables[name]) if name in variables else name in PURE_BUILTINS):
            raise Unsupported(f"its forward pass uses {name}")
    return attributes


def _is_inert(value: object) -> bool:
    """Whether a value is a constant, a class of modules, or part of PyTorch, whose functions the tracer sees."""
    if value is None or isinstance(value, int | float | str | tuple | torch.device | torch.dtype):
        return True
    if isinstance(value, type) and issubclass(value, nn.Module):
        return True
    origin = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    return str(origin).partition(".")[0] in ("torch", "math")
