"""Whether training reads a variable that it changes, or only keeps it for a log.

The user's source decides. A variable is a log if the source writes to it, and reads it only to update it or another
log, as in `average = 0.9 * average + 0.1 * loss`. Any other read is a use, even in a `print`. So is any mention in a
lambda, or in a function without source.
"""

from __future__ import annotations

import ast
import inspect
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from tokenize import TokenError
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, TypeGuard

from gossipsim.spec.introspection.bytecode import walk_code
from gossipsim.spec.introspection.references import find_reachable, read_closure, read_globals
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.user_code import is_user_file, is_user_object

ENTRY_METHODS = ("__call__", "__getitem__", "forward", "backward", "step")
"""The methods that training calls although the user's source does not name them."""

_LAYOUT_ATTRIBUTES = ("device", "dtype", "shape")  # they do not depend on the values of a tensor


class Variable(NamedTuple):
    """A variable as the source spells it: `name`, or `.name` for an attribute, with the key of `stats["loss"]`."""

    name: str
    key: str | None = None

    def overlaps(self, other: Variable) -> bool:
        """Whether both are the same, or one is an entry of the other."""
        return self.name == other.name and (self.key == other.key or None in (self.key, other.key))


UNTRACKED = Variable("")
"""A place whose reads are not followed, such as a local variable or a buffer of a library. It is never a log."""


def list_logs(code: Sequence[object], changed: Mapping[str, Collection[Variable]]) -> list[str]:
    """The changed names that training only keeps for a log.

    Args:
        code: The functions and objects that training calls.
        changed: For each name, the variables that hold its changed values.
    """
    accesses = _Accesses(code)
    logs = {variable for variables in changed.values() for variable in variables} | accesses.appended
    logs = {variable for variable in logs - {UNTRACKED} if any(map(variable.overlaps, accesses.written))}
    while used := {variable for variable in logs if accesses.is_used(variable, logs)}:
        logs -= used  # whatever flows into them is used, too
    return sorted(name for name, variables in changed.items() if logs.issuperset(variables))


def list_used_state(code: Sequence[object]) -> list[str]:
    """The variables that the source of some code changes, and reads for more than a log."""
    changed = {variable.name: [variable] for variable in _Accesses(code).written - {UNTRACKED}}
    return sorted(name.lstrip(".") for name in changed.keys() - list_logs(code, changed))


class _Accesses:
    """The reads and writes in the user's functions that some code can reach.

    Attributes:
        written: The variables that are assigned or changed in place.
        appended: The lists and dicts that are added to.
    """

    def __init__(self, code: Sequence[object]) -> None:
        self.written: set[Variable] = set()
        self.appended: set[Variable] = set()
        self._destinations: dict[Variable, set[Variable]] = defaultdict(set)  # where the reads of a variable go
        functions, keywords = find_user_functions(code)
        for function in functions:
            definition = _parse_definition(function.__code__)
            if definition is None:
                for name in _list_names(function.__code__):
                    self._destinations[Variable(name)].add(UNTRACKED)
                continue
            self._locals = _list_locals(function) - keywords
            self._visit(definition, {UNTRACKED})

    def is_used(self, variable: Variable, logs: Collection[Variable]) -> bool:
        """Whether a value of the variable goes anywhere but into these logs."""
        for source in filter(variable.overlaps, self._destinations):
            for destination in self._destinations[source]:
                if not any(map(destination.overlaps, logs)):
                    return True
                is_whole = destination.key is None and destination not in logs
                if is_whole and destination.name != variable.name:  # `stats[key] = x` may write to any entry
                    return True
        return False

    def _visit(self, node: ast.AST, destinations: set[Variable]) -> None:
        if isinstance(node, ast.stmt):
            destinations = self._note_writes(node)
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.Attribute) and node.attr in _LAYOUT_ATTRIBUTES and isinstance(node.value, ast.Name):
            return
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            variable = self._spell(node)
            if isinstance(node.ctx, ast.Load):
                self._destinations[variable] |= destinations
            if isinstance(node, ast.Subscript) and variable.key is not None:  # the other entries are not read
                children = list(ast.iter_child_nodes(node.value))
        elif isinstance(node, ast.NamedExpr):
            destinations = {UNTRACKED}
        for child in children:
            self._visit(child, destinations)

    def _note_writes(self, statement: ast.stmt) -> set[Variable]:
        """The variables that a statement writes to; UNTRACKED if it does anything else."""
        match statement:
            case ast.If(body=body, orelse=orelse):  # as in `if loss < best: best = loss`
                return {variable for inner in (*body, *orelse) for variable in self._note_writes(inner)}
            case ast.Assign(targets=targets):
                variables = self._spell_targets(targets)
            case ast.AugAssign(target=target) | ast.AnnAssign(target=target):
                variables = self._spell_targets([target])
            case ast.Expr(value=ast.Call(func=ast.Attribute(attr="append" | "extend" | "update", value=target))):
                variables = self._spell_targets([target])
                self.appended |= variables
            case ast.Expr(value=ast.Call(func=ast.Attribute(attr=method, value=target))) if method.endswith("_"):
                variables = self._spell_targets([target])
            case ast.Expr(value=ast.Call(keywords=[*_, ast.keyword(arg="out", value=target)])):
                variables = self._spell_targets([target])
            case _:
                return {UNTRACKED}
        self.written |= variables
        return variables

    def _spell_targets(self, targets: Iterable[ast.expr]) -> set[Variable]:
        variables = set()
        for target in targets:
            if isinstance(target, ast.Tuple | ast.List):
                variables |= self._spell_targets(target.elts)
            else:
                variables.add(self._spell(target))
        return variables

    def _spell(self, node: ast.expr) -> Variable:
        """The variable that an expression refers to, or of which it is a view."""
        match node:
            case ast.Name(id=name) if name not in self._locals:
                return Variable(name)
            case ast.Subscript(value=ast.Name() | ast.Attribute() as holder, slice=ast.Constant(value=str(key))):
                return Variable(self._spell(holder).name, key)
            case ast.Subscript(value=holder) | ast.Attribute(value=holder, attr="data"):
                return self._spell(holder)
            case ast.Call(func=ast.Attribute(value=holder, attr=method)) if method.endswith("_") or method == "detach":
                return self._spell(holder)
            case ast.Attribute(attr=name):
                return Variable(f".{name}")
        return UNTRACKED


def find_user_functions(code: Sequence[object]) -> tuple[list[FunctionType], set[str]]:
    """The user's functions that some code may call, and the names of the arguments that partials bind.

    A member of a class or a module counts once a function names it. So a method that only reports a log does not.
    """
    objects: dict[int, Any] = {}
    functions: list[FunctionType] = []
    namespaces: set[type | ModuleType] = set()
    names = {f".{name}" for name in ENTRY_METHODS}
    waiting = list(code)
    while waiting:
        for value in [*waiting, *find_reachable(waiting).values()]:
            if id(value) in objects:
                continue
            objects[id(value)] = value
            namespaces |= _find_namespaces([value, type(value)])
            if is_user_function(value):
                functions.append(value)
                names |= _list_names(value.__code__)
                namespaces |= _find_namespaces([*read_closure(value).values(), *read_globals(value).values()])
        members = [value for space in namespaces for name, value in vars(space).items() if f".{name}" in names]
        waiting = [value for value in members if id(value) not in objects]
    partials = [value for value in objects.values() if isinstance(value, partial)]
    return functions, {name for value in partials for name in value.keywords}


def _find_namespaces(values: Sequence[object]) -> set[type | ModuleType]:
    """The user's modules and classes among the values, with their base classes."""
    namespaces: list[type | ModuleType] = []
    for value in values:
        if isinstance(value, type):
            namespaces += value.__mro__
        elif isinstance(value, ModuleType):
            namespaces.append(value)
    return set(filter(is_user_object, namespaces))


def is_user_function(value: object) -> TypeGuard[FunctionType]:
    """Whether a value is a function in a file of the user."""
    return inspect.isfunction(value) and is_user_file(value.__code__.co_filename)


def _list_names(code: CodeType) -> set[str]:
    """All that the code may refer to, spelled both as variables and as attributes."""
    names = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
    for part in walk_code(code):
        names |= {*part.co_names, *(f".{name}" for name in part.co_names)}
    return names


def _list_locals(function: FunctionType) -> set[str]:
    """The variables that last for one call. An argument with a default can keep a tensor for longer."""
    parameters = get_signature(function, follow_wrapped=False).parameters
    defaults = {name for name, parameter in parameters.items() if parameter.default is not parameter.empty}
    return {*function.__code__.co_varnames, *function.__code__.co_cellvars} - defaults


def _parse_definition(code: CodeType) -> ast.FunctionDef | None:
    """The syntax tree of a function; None without source, and for a lambda, whose lines have other code, too."""
    try:
        source = inspect.getsource(code)
        if source[:1].isspace():  # dedenting would fail on a multiline string
            source = f"if True:\n{source}"
        tree = ast.parse(source)
    except OSError, SyntaxError, TokenError:
        return None
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
            return node
    return None
