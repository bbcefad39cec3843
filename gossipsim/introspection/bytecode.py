"""What the instructions of a function do, in terms that are the same for all versions of Python."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import Any, NamedTuple


class Action(Enum):
    """The kinds of instructions that reach beyond a function's own variables."""

    READ_VARIABLE = auto()  # a global or enclosing one
    READ_ATTRIBUTE = auto()
    READ_TEXT = auto()  # a string, which may name an attribute
    SET_VARIABLE = auto()  # a global or enclosing one
    SET_CELL = auto()  # its own variable, which inner functions share
    SET_ATTRIBUTE = auto()
    SET_ITEM = auto()
    DELETE_ITEM = auto()
    IMPORT = auto()
    RAISE = auto()


class Operation(NamedTuple):
    """One instruction.

    Attributes:
        name: Its variable, attribute, text or module.
        on_local: Whether it applies to a local variable, or to the result of a call or an operator.
    """

    action: Action
    name: Any
    on_local: bool


_ACTIONS = {
    **dict.fromkeys(("LOAD_GLOBAL", "LOAD_DEREF"), Action.READ_VARIABLE),
    **dict.fromkeys(("LOAD_ATTR", "LOAD_SUPER_ATTR", "LOAD_METHOD", "IMPORT_FROM"), Action.READ_ATTRIBUTE),
    **dict.fromkeys(("LOAD_CONST", "RETURN_CONST"), Action.READ_TEXT),
    **dict.fromkeys(("STORE_GLOBAL", "STORE_DEREF", "DELETE_GLOBAL", "DELETE_DEREF"), Action.SET_VARIABLE),
    **dict.fromkeys(("STORE_ATTR", "DELETE_ATTR"), Action.SET_ATTRIBUTE),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE"), Action.SET_ITEM),
    "DELETE_SUBSCR": Action.DELETE_ITEM,
    "IMPORT_NAME": Action.IMPORT,
    "RAISE_VARARGS": Action.RAISE,
}


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """The code of a function and of its inner functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def iter_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """The instructions of a function and of its inner functions."""
    for block in walk_code(code):
        yield from dis.get_instructions(block)


@lru_cache(maxsize=1024)
def list_operations(code: CodeType) -> tuple[Operation, ...]:
    """The operations of a function and of its inner functions.

    >>> [(step.action.name, step.name) for step in list_operations((lambda x: print(x.real)).__code__)]
    [('READ_VARIABLE', 'print'), ('READ_ATTRIBUTE', 'real')]
    """
    operations = []
    for previous, instruction in pairwise(iter_instructions(code)):  # the first one only prepares the frame
        if (action := _classify(instruction, code)) is not None:
            on_local = any(source in previous.opname for source in ("LOAD_FAST", "CALL", "BINARY_OP"))
            operations.append(Operation(action, instruction.argval, on_local))
    return tuple(operations)


def _classify(instruction: dis.Instruction, code: CodeType) -> Action | None:
    action = _ACTIONS.get(instruction.opname)
    if instruction.opname.endswith("_DEREF") and instruction.argval not in code.co_freevars:
        return Action.SET_CELL if instruction.opname == "STORE_DEREF" else None
    if action is Action.READ_TEXT and not isinstance(instruction.argval, str):
        return None
    return action
