"""What the instructions of a function do, in terms that are the same for all versions of Python."""

from __future__ import annotations

import dis
from bisect import bisect_left
from collections.abc import Iterator, Sequence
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


class Operation(NamedTuple):
    """One instruction.

    Attributes:
        name: Its variable, attribute, text or module.
        on_local: Whether it applies to a local variable, or to the result of a call or an operator.
        on_new: Whether it applies to an object that the function has created, such as a tensor of zeros.
    """

    action: Action
    name: Any
    on_local: bool
    on_new: bool


_ACTIONS = {
    **dict.fromkeys(("LOAD_GLOBAL", "LOAD_DEREF"), Action.READ_VARIABLE),
    **dict.fromkeys(("LOAD_ATTR", "LOAD_SUPER_ATTR", "IMPORT_FROM"), Action.READ_ATTRIBUTE),
    "LOAD_CONST": Action.READ_TEXT,
    **dict.fromkeys(("STORE_GLOBAL", "STORE_DEREF", "DELETE_GLOBAL", "DELETE_DEREF"), Action.SET_VARIABLE),
    **dict.fromkeys(("STORE_ATTR", "DELETE_ATTR"), Action.SET_ATTRIBUTE),
    **dict.fromkeys(("STORE_SUBSCR", "STORE_SLICE"), Action.SET_ITEM),
    "DELETE_SUBSCR": Action.DELETE_ITEM,
    "IMPORT_NAME": Action.IMPORT,
}

_CONSTRUCTORS = frozenset(
    {form.format(name) for name in ("zeros", "ones", "empty", "full") for form in ("{}", "{}_like", "new_{}")}
    | {"eye", "arange", "linspace", "rand", "randn", "rand_like", "randn_like", "tensor", "array", "clone", "copy"}
    | {"cat", "concatenate", "stack", "where", "sign", "abs", "exp", "log", "softmax", "clamp", "clip", "maximum"}
    | {"minimum", "list", "dict", "set", "sorted"}
)
"""Functions and methods whose results share no memory with their arguments. Others may return a view."""

_VIEW_NAMES = frozenset(
    {"view", "view_as", "reshape", "flatten", "ravel", "squeeze", "unsqueeze", "narrow", "select", "t", "transpose"}
    | {"detach", "to", "cpu", "float", "double", "contiguous", "numpy", "from_numpy", "asarray", "as_tensor", "get"}
)
"""The usual functions and methods whose results may share their memory with an argument."""

_CREATING_INSTRUCTIONS = frozenset({"BUILD_LIST", "LIST_EXTEND", "BUILD_MAP", "UNARY_NEGATIVE"})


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
    for block in walk_code(code):
        steps = [step for step in dis.get_instructions(block) if step.opname != "EXTENDED_ARG"]
        new_objects = _NewObjects(block, steps)
        for previous, instruction in pairwise(steps):  # the first one only prepares the frame
            if (action := _classify(instruction, code)) is not None:
                is_result = any(source in previous.opname for source in ("LOAD_FAST", "CALL", "BINARY_OP"))
                on_local = is_result and not _is_subscript(previous)
                operations.append(Operation(action, instruction.argval, on_local, new_objects.owns(instruction)))
    return tuple(operations)


class _NewObjects:
    """Finds the objects that one function creates.

    The instructions of a chain such as `torch.zeros(3).view(-1)[0]` all begin at the same place in the source.
    """

    def __init__(self, code: CodeType, steps: Sequence[dis.Instruction]) -> None:
        self._chains = group_by(steps, _get_start)
        self._chains.pop(None, None)
        self._variables: set[str] = set()
        argument_count = code.co_argcount + code.co_kwonlyargcount
        created: set[str] = set()
        others = set(code.co_varnames[:argument_count]) | set(code.co_freevars)
        for previous, step in pairwise(steps):
            if not step.opname.startswith(("STORE_FAST", "STORE_DEREF")):
                continue
            if previous.opname == "BINARY_OP" and previous.argrepr.endswith("="):  # `x += 1` keeps its object
                continue
            # After `a if condition else b`, the last instruction shows only one of the values.
            is_created = not step.is_jump_target and self._creates(previous)
            name = _get_first_name(step)
            (created if is_created else others).add(name)
            if step.opname == "STORE_FAST_STORE_FAST":
                others.update(step.argval)
        self._variables = created - others

    def owns(self, instruction: dis.Instruction) -> bool:
        """Whether the item or the attribute that an instruction accesses belongs to a new object."""
        chain = [step for step in self._chains.get(_get_start(instruction), ()) if step.offset < instruction.offset]
        if not chain:
            return False
        if chain[0].opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and _get_first_name(chain[0]) in self._variables:
            # An entry of a new list may be an old object, as in `logs[0].append(loss)`.
            return not any(_is_subscript(step) and step.positions != instruction.positions for step in chain)
        return self._has_constructor(chain)

    def _creates(self, instruction: dis.Instruction) -> bool:
        if instruction.opname == "BINARY_OP":
            return not _is_subscript(instruction)
        if instruction.opname.startswith("CALL"):
            return self._has_constructor(self._chains.get(_get_start(instruction), ()))
        return instruction.opname in _CREATING_INSTRUCTIONS

    @staticmethod
    def _has_constructor(chain: Sequence[dis.Instruction]) -> bool:
        """Whether a chain calls one. A variable or an attribute may also be named `log`."""
        steps = [step for step in chain if step.opname != "PUSH_NULL"]
        return any(
            name.opname.startswith("LOAD_") and str(name.argval) in _CONSTRUCTORS and call.opname.startswith("CALL")
            for name, call in pairwise(steps)
        )


@lru_cache(maxsize=1024)
def may_change_alias(code: CodeType, lasting_parameters: frozenset[str]) -> bool:
    """Whether an operator such as `+=` applies to a local variable that may be another name of an outer object.

    Args:
        lasting_parameters: The parameters that may get such an object.

    >>> def count():
    ...     row = TABLE[0]
    ...     row += 1
    >>> may_change_alias(count.__code__, frozenset())
    True
    """
    aliases = set(lasting_parameters)
    for block in walk_code(code):
        steps = [step for step in dis.get_instructions(block) if step.opname != "EXTENDED_ARG"]
        chains = group_by(steps, _get_start)
        has_branches = any(step.is_jump_target for step in steps)
        value = steps[0]  # the instruction that has computed what is stored next
        for step in steps:
            if step.opname.startswith(("STORE_FAST", "STORE_DEREF")):
                names = set(step.argval) if step.opname == "STORE_FAST_STORE_FAST" else {_get_first_name(step)}
                chain = [other for other in chains[_get_start(value)] if other.offset <= value.offset]
                if value.opname == "BINARY_OP" and value.argrepr.endswith("="):
                    if not aliases.isdisjoint(names):
                        return True
                elif _may_be_view(chain, aliases, code):
                    aliases |= names
                elif block is code and not has_branches:
                    aliases -= names  # without branches, the last assignment counts
            elif not step.opname.startswith("UNPACK_"):
                value = step
    return False


def _may_be_view(chain: Sequence[dis.Instruction], aliases: set[str], code: CodeType) -> bool:
    """Whether an expression such as `self.table[0].view(-1)` is an outer object or an alias, or a part of one."""
    first, last = chain[0], chain[-1]
    if last.opname.startswith("CALL"):
        attributes = [step.argval for step in chain if step.opname == "LOAD_ATTR"]
        if not attributes or attributes[-1] not in _VIEW_NAMES:
            return False
    elif not (last.opname.startswith("LOAD_") or last.opname == "FOR_ITER" or _is_subscript(last)):
        return False
    if first.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
        return _get_first_name(first) in aliases or first.argval in code.co_freevars
    return first.opname == "LOAD_GLOBAL"


def _is_subscript(instruction: dis.Instruction) -> bool:
    return instruction.opname == "BINARY_OP" and instruction.argrepr == "[]"


def _get_first_name(instruction: dis.Instruction) -> str:
    """Python joins two accesses to local variables into one instruction."""
    return str(instruction.argval[0] if isinstance(instruction.argval, tuple) else instruction.argval)


def passes_keyword(code: CodeType, name: str) -> bool:
    """Whether a function may pass an argument of this name.

    >>> passes_keyword((lambda x: add(x, 1, out=total)).__code__, "out")
    True
    """
    return any(isinstance(names, tuple) and name in names for block in walk_code(code) for names in block.co_consts)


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
            attributes = takewhile(lambda other: other.opname == "LOAD_ATTR", steps[index + 1 :])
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
        if step.opcode in dis.hasjrel:
            argument = bisect_left(offsets, argument)
        elif isinstance(argument, CodeType):
            argument = describe_instructions(argument)
        elif isinstance(argument, frozenset):
            argument = sorted(map(repr, argument))
        lines.append(f"{step.opname} {argument!r}")
    return "\n".join(lines)
