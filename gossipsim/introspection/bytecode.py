"""What the instructions of a function do, in terms that are the same for all versions of Python."""

from __future__ import annotations

import dis
from bisect import bisect_left
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise, takewhile
from types import CodeType
from typing import Any, NamedTuple

from gossipsim.utils.containers import group_by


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


@lru_cache(maxsize=1024)
def list_dotted_reads(code: CodeType) -> tuple[tuple[str, ...], ...]:
    """The global and enclosing variables that a function reads, each with the attributes that follow it.

    A counter or a log is not read by the statement that adds to it.

    >>> list_dotted_reads((lambda: log.append(config.args.lr * scale)).__code__)
    (('config', 'args', 'lr'), ('scale',))
    """
    steps = [step for step in iter_instructions(code) if step.opname != "EXTENDED_ARG"]
    # In `stats["calls"] += 1`, the variable and the target of the assignment begin at the same place.
    targets = {_get_start(step) for step in steps if step.opname.startswith("STORE_")} - {None}
    reads = []
    for index, step in enumerate(steps):
        is_variable = step.opname == "LOAD_NAME" or _classify(step, code) is Action.READ_VARIABLE
        if is_variable and _get_start(step) not in targets:
            attributes = takewhile(lambda other: other.opname in ("LOAD_ATTR", "LOAD_METHOD"), steps[index + 1 :])
            reads.append((step.argval, *(attribute.argval for attribute in attributes)))
    return tuple(names for names in dict.fromkeys(reads) if names[1:][-1:] not in [("append",), ("extend",)])


def _get_start(instruction: dis.Instruction) -> tuple[int | None, int] | None:
    """The line and column at which the source of an instruction begins, if Python has kept them."""
    place = instruction.positions
    return None if place is None or place.col_offset is None else (place.lineno, place.col_offset)


@lru_cache(maxsize=1024)
def list_operands(code: CodeType) -> frozenset[str]:
    """The names on the lines that decide or calculate, unless the line assigns the same name, or an item.

    >>> sorted(list_operands((lambda: self.step > warmup).__code__))
    ['self', 'step', 'warmup']
    """
    operands: set[str] = set()
    for line in group_by(iter_instructions(code), lambda step: step.positions and step.positions.lineno).values():
        kinds = {step.opname for step in line}
        decides = any(kind.endswith(("_IF_TRUE", "_IF_FALSE")) for kind in kinds)
        if (decides or kinds & {"COMPARE_OP", "BINARY_OP"}) and "STORE_SUBSCR" not in kinds:
            named = [step for step in line if isinstance(step.argval, str) and "FAST" not in step.opname]
            loaded = {step.argval for step in named if step.opname.startswith("LOAD_")}
            operands |= loaded - {step.argval for step in named if step.opname.startswith("STORE_")}
    return frozenset(operands)


@lru_cache(maxsize=1024)
def list_imports(code: CodeType) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """The modules that a function imports, each with the names that it takes. Relative ones begin with dots."""
    steps = [step for step in iter_instructions(code) if step.opname != "EXTENDED_ARG"]
    return tuple(
        ("." * level.argval + step.argval, names.argval or ())
        for level, names, step in zip(steps, steps[1:], steps[2:], strict=False)
        if step.opname == "IMPORT_NAME"
    )


@lru_cache(maxsize=1024)
def describe_instructions(code: CodeType) -> str:
    """What a function does, as a text that does not depend on its docstring or on its place in a file."""
    steps = [step for step in dis.get_instructions(code) if step.opname not in ("NOP", "EXTENDED_ARG")]
    offsets = [step.offset for step in steps]
    lines = [repr(code.co_varnames)]
    for step in steps:
        argument = step.argval
        if step.opcode in dis.hasconst and step.arg is not None:
            argument = code.co_consts[step.arg]  # `dis` of Python 3.11 does not resolve the names of keywords
        if step.opcode in dis.hasjrel:
            argument = bisect_left(offsets, argument)
        elif isinstance(argument, CodeType):
            argument = describe_instructions(argument)
        elif isinstance(argument, frozenset):
            argument = sorted(map(repr, argument))
        lines.append(f"{step.opname} {argument!r}")
    return "\n".join(lines)
