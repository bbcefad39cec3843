"""Whether training computes with a variable that it changes, or only keeps it for a log.

The user's source decides where the value of a variable goes, through other variables and the user's functions:

    a result       into what the loss, the step or the model returns
    somewhere      into other code, a lambda, or a function without source
    nowhere        only into logs and printed text, as in `average = 0.9 * average + 0.1 * loss`

A condition counts as a part of all that depends on it. Apart from that, the order of statements does not count.
"""

from __future__ import annotations

import ast
import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from tokenize import TokenError
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, TypeGuard

from torch import Tensor, nn

from gossipsim.spec.introspection.bytecode import walk_code
from gossipsim.spec.introspection.references import find_reachable, read_closure, read_globals
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.user_code import is_user_file, is_user_object

ENTRY_METHODS = ("__call__", "__getitem__", "forward", "backward", "step")
"""The methods that training calls although the user's source does not name them."""

_OUTPUT_NAMES = frozenset(
    {"print", "pprint", "write", "writelines", "writerow", "writerows", "flush", "dump", "save", "savefig"}
    | {"debug", "info", "warn", "warning", "error", "log", "log_metric", "log_metrics"}
    | {"add_scalar", "add_scalars", "add_histogram", "add_image", "add_text", "set_postfix", "set_description"}
)
"""The functions of files, loggers, trackers and progress bars. Their arguments do not come back to training."""

_LAYOUT_ATTRIBUTES = ("device", "dtype", "shape")  # they do not depend on the values of a tensor


class Variable(NamedTuple):
    """A variable as the source spells it: `name`, or `.name` for an attribute, with the key of `stats["loss"]`.

    Attributes:
        owners: The classes whose objects may have this attribute; empty if they are unknown. A meter's `self.n` is
            not the model's.
    """

    name: str
    key: str | None = None
    owners: frozenset[type] = frozenset()

    @property
    def is_local(self) -> bool:
        """Whether it lasts for one call; see :class:`_Definition`."""
        return ":" in self.name

    def overlaps(self, other: Variable) -> bool:
        """Whether both are the same, or one is an entry of the other."""
        if self.owners and other.owners and self.owners.isdisjoint(other.owners):
            return False
        return self.name == other.name and (self.key == other.key or None in (self.key, other.key))


UNTRACKED = Variable("")
"""A place whose reads are not followed, such as a buffer of a library. It is never a log."""

_RESULT = Variable("return")


def list_used_state(code: Sequence[object]) -> list[str]:
    """The variables that the source of some code changes, and reads for more than a log."""
    flow = VariableFlow(code)
    return sorted({variable.name.lstrip(".") for variable in flow.written if not flow.is_log(variable)})


class VariableFlow:
    """Where values go in the user's functions that some code can reach.

    Attributes:
        written: The variables that outlive a call, and are assigned or changed in place.
    """

    def __init__(self, code: Sequence[object]) -> None:
        self.written: set[Variable] = set()
        self._destinations: dict[Variable, set[Variable]] = defaultdict(set)  # where the reads of a variable go
        self._advanced: set[Variable] = set()  # those that are computed from their last value
        self._operands: dict[Variable, set[Variable]] = {}  # from which a local variable was last computed
        self._foreign: set[str] = set()  # attributes that a library may read, such as `dropout.p`
        self._called: set[str] = set()  # by their prefixes, as below
        self._entered: set[str] = set()
        self._with_metrics: set[str] = set()  # the prefixes of functions that put a "loss" into a dict
        self._definitions: dict[str, list[_Definition]] = defaultdict(list)

        objects = find_used_objects(code)
        functions, keywords = _select_functions(objects)
        heirs = _map_heirs(objects)
        self._members = _map_members(objects)
        for index, function in enumerate(functions):
            if (tree := _parse_definition(function.__code__)) is not None:
                local_names = _list_locals(function) - keywords
                own_names = _list_own_names(function, tree)
                owners = frozenset(heirs.get(function.__code__.co_qualname.rpartition(".")[0], ()))
                outer = read_globals(function) | read_closure(function)
                definition = _Definition(tree, f"{index}:", local_names, own_names, owners, outer)
                self._definitions[tree.name].append(definition)
                continue
            for name in _list_names(function.__code__):
                self._destinations[Variable(name)].add(UNTRACKED)
        definitions = [definition for same_name in self._definitions.values() for definition in same_name]
        for definition in definitions:
            self._current = definition
            self._visit_definition()
        for definition in definitions:
            self._note_result(definition, code)

    def _note_result(self, definition: _Definition, code: Sequence[object]) -> None:
        """Notes where the value of a function goes if the source does not show the call."""
        name = definition.tree.name
        is_called = definition.prefix in self._called
        if name in ("__call__", "step") and definition.owners and not definition.is_method_of(code):  # as of a meter
            if not is_called:
                self._destinations[definition.returned].add(UNTRACKED)
        elif not is_called or name in ENTRY_METHODS or any(getattr(root, "__name__", None) == name for root in code):
            has_metrics = definition.prefix in self._with_metrics and name != "forward"
            self._destinations[_select_entry(definition.returned, "loss" if has_metrics else None)].add(_RESULT)

    def is_log(self, variable: Variable) -> bool:
        """Whether the source writes to a variable, and its value goes nowhere."""
        if variable == UNTRACKED or not self.is_written(variable):
            return False
        return self._follow(variable).isdisjoint({UNTRACKED, _RESULT})

    def is_written(self, variable: Variable) -> bool:
        """Whether the source changes a variable under this name, or an entry with its key through an argument."""
        return any(_may_be_same(variable, other) for other in self.written | self._advanced)

    def is_counter(self, variable: Variable) -> bool:
        """Whether each call computes a variable from its last value, and a result from the variable."""
        return any(_may_be_same(variable, other) for other in self._advanced) and self.reaches_result(variable)

    def reaches_result(self, variable: Variable) -> bool:
        """Whether the value of a variable certainly goes into a result."""
        return _RESULT in self._follow(variable)

    def _follow(self, start: Variable) -> set[Variable]:
        """All places that the value of a variable goes to."""
        reached: set[Variable] = set()
        waiting = [start]
        while waiting:
            new = self._list_destinations(waiting.pop()) - reached
            reached |= new
            waiting += new - {UNTRACKED}
        if any(variable.name in self._foreign and variable.name != start.name for variable in reached):
            reached.add(UNTRACKED)
        return reached

    def _list_destinations(self, variable: Variable) -> set[Variable]:
        destinations = set()
        for source in filter(variable.overlaps, self._destinations):
            for destination in self._destinations[source]:
                # A dict that is passed on, or is indexed by a variable, still has the value in the same entry.
                is_whole = source.key is None and destination.key is None
                if is_whole and (destination.name == variable.name or destination.is_local):
                    destinations.add(destination._replace(key=variable.key))
                else:
                    destinations.add(destination)
        return destinations

    def _visit_definition(self) -> None:
        begun_anew: set[Variable] = set()  # such as a sum over the layers
        earlier = set(self._advanced)
        body = self._current.tree.body
        if not isinstance(body[-1], ast.Return):
            body = [*body, ast.Return()]
        for index, statement in enumerate(body):
            if isinstance(statement, ast.If) and _returns_early(statement, body[-1]):
                # It decides only whether the rest runs, as in `if calls % 10: return loss` before a print.
                decided = [*statement.body[:-1], *body[index + 1 : -1]]
                skipped = {variable for node in decided for variable in self._note_writes(node)}
                self._visit(statement.test, skipped)
                for inner in statement.body:
                    self._visit(inner, set())
            else:
                self._visit(statement, set())
            if isinstance(statement, ast.Assign):
                begun_anew |= self._spell_targets(statement.targets) - self._advanced
        self._advanced -= begun_anew - earlier

    def _visit_statement(self, statement: ast.stmt) -> None:
        written = self._note_writes(statement)
        children = list(ast.iter_child_nodes(statement))
        match statement:
            case ast.Return(value=value) | ast.Assign(value=value) if "loss" in (entries := _read_entries(value)):
                self._with_metrics.add(self._current.prefix)  # the other results of a step are metrics
                for key, entry in entries.items():
                    self._visit(entry, {_select_entry(variable, key) for variable in written})
                return
            case ast.If(test=test):
                self._visit(test, self._find_decided(statement, written))
                children.remove(test)
            case ast.With(items=items, body=body):  # such as a timer, or a profiler's label
                for item in items:
                    targets = self._spell_targets([item.optional_vars] if item.optional_vars else [])
                    self._visit(item.context_expr, targets | {UNTRACKED} if written else targets)
                children = [*body]
        for child in children:
            self._visit(child, written)

    def _visit(self, node: ast.AST, destinations: set[Variable]) -> None:
        if isinstance(node, ast.stmt):
            self._visit_statement(node)
            return
        children = list(ast.iter_child_nodes(node))
        match node:
            case ast.Attribute(attr=name, value=ast.Name()) if name in _LAYOUT_ATTRIBUTES:
                return
            case ast.Call(func=ast.Attribute(attr="get", value=holder), args=[key, *rest]) if _read_key(key):
                children = [ast.Subscript(holder, key, ast.Load()), *rest]
            case ast.Call():
                children = self._visit_call(node, destinations)
            case ast.Name() | ast.Attribute() | ast.Subscript():
                variable = self._spell(node)
                if isinstance(node.ctx, ast.Load):
                    self._destinations[variable] |= destinations
                if isinstance(node, ast.Attribute):
                    self._note_property(node.attr, destinations)
                # The other entries are not read.
                if isinstance(node, ast.Subscript) and _read_key(node.slice) and not _is_computed(node.value):
                    children = list(ast.iter_child_nodes(node.value))
            case ast.NamedExpr(target=target):
                destinations = destinations | {self._spell(target)}
        for child in children:
            self._visit(child, destinations)

    def _find_decided(self, statement: ast.If, written: set[Variable]) -> set[Variable]:
        """The variables whose values a condition decides, among those that its branches write to."""
        # A print often reuses the names of the step, as in `if n % 10 == 0: out = out.cpu(); print(out)`.
        read_later = self._current.list_read_after(statement)
        decided = {variable for variable in written if not variable.is_local or variable.name in read_later}
        match statement:
            case ast.If(test=ast.Compare(left, [ast.Eq()], [ast.Constant(0 | 1)]), orelse=[]):
                # `if self.calls == 0` is a one-time setup, not a schedule. A local variable may be `n % 10`.
                variable = self._spell(left)
                if decided and variable != UNTRACKED and not variable.is_local:
                    return {UNTRACKED}
        return decided

    def _visit_call(self, call: ast.Call, destinations: set[Variable]) -> list[ast.AST]:
        """Follows the arguments into the user's functions. Returns the parts that go to `destinations` directly."""
        # A method such as `sum` may have the name of a variable, but does not count as one.
        direct: list[ast.AST] = [call.func.value if isinstance(call.func, ast.Attribute) else call.func]
        definitions = self._find_callees(call)
        for definition in definitions:
            self._called.add(definition.prefix)
            self._destinations[definition.returned] |= destinations
            for argument, parameter in definition.bind(call):
                self._visit(argument, {parameter})
        # A library may have a method with the same name.
        if not definitions or (isinstance(call.func, ast.Attribute) and hasattr(Tensor, call.func.attr)):
            direct += [*call.args, *call.keywords]
        return direct

    def _note_property(self, name: str, destinations: set[Variable]) -> None:
        for definition in self._definitions.get(name, []):
            if definition.tree.decorator_list:
                self._called.add(definition.prefix)
                self._destinations[definition.returned] |= destinations

    def _find_callees(self, call: ast.Call) -> list[_Definition]:
        """The user's functions with the called name, and `__call__` of the objects with that name."""
        name = _read_called_name(call)
        classes = {type(self._current.outer.get(name))} if isinstance(call.func, ast.Name) else self._members[name]
        methods = [method for method in self._definitions.get("__call__", []) if method.owners & classes]
        return [*methods, *self._definitions.get(name, [])]

    def _note_writes(self, statement: ast.stmt) -> set[Variable]:
        """The variables that a statement writes to; UNTRACKED if it may do anything else."""
        match statement:
            case ast.If() | ast.While() | ast.For() | ast.With() | ast.Try():  # as in `if loss < best: best = loss`
                blocks = [statement, *getattr(statement, "handlers", ())]
                inner = [node for block in blocks for node in ast.iter_child_nodes(block) if isinstance(node, ast.stmt)]
                return {variable for node in inner for variable in self._note_writes(node)}
            case ast.Return():
                return {self._current.returned}
            case ast.Pass() | ast.Global() | ast.Nonlocal() | ast.Import() | ast.ImportFrom():
                return set()
            case ast.Assign(targets=targets, value=value):
                variables = self._spell_targets(targets)
                self._note_operands(variables, value)
            case ast.AugAssign(target=target):
                variables = self._spell_targets([target])
                self._advanced |= variables
            case ast.AnnAssign(target=target):
                variables = self._spell_targets([target])
            case ast.Expr(value=ast.Call() as call):
                variables = self._list_written(call)
            case _:
                return {UNTRACKED}
        self.written |= {variable for variable in variables - {UNTRACKED} if not variable.is_local}
        return variables

    def _note_operands(self, variables: set[Variable], value: ast.expr) -> None:
        """Finds `n = n + 1`, also if `n` has passed through local variables."""
        operands = {self._spell(node) for node in ast.walk(value) if isinstance(node, ast.expr)}
        operands = operands.union(*(self._operands.get(operand, ()) for operand in operands))
        for variable in variables - {UNTRACKED}:
            if variable.is_local:
                self._operands[variable] = operands
            if variable in operands and any(isinstance(node, ast.BinOp) for node in ast.walk(value)):
                self._advanced.add(variable)

    def _list_written(self, call: ast.Call) -> set[Variable]:
        """The variables that a call writes to, if its result is dropped."""
        match call:
            case ast.Call(func=ast.Attribute(attr="append" | "extend" | "update", value=target)):
                return self._spell_changed(target) | self._list_effects(self._find_callees(call))
            case ast.Call(func=ast.Attribute(attr=method, value=target)) if method.endswith("_"):
                if method in ("add_", "sub_", "mul_", "div_", "lerp_"):
                    self._advanced.add(self._spell(target))
                return self._spell_changed(target)
            case ast.Call(keywords=[*_, ast.keyword(arg="out", value=target)]):
                return self._spell_changed(target)
        if callees := self._find_callees(call):
            return self._list_effects(callees)
        return set() if _read_called_name(call) in _OUTPUT_NAMES else {UNTRACKED}

    def _list_effects(self, callees: Sequence[_Definition]) -> set[Variable]:
        """The lasting variables that some functions write to."""
        caller = self._current
        effects = set()
        for callee in callees:
            if callee.prefix in self._entered:  # a recursion
                continue
            self._current = callee
            self._entered.add(callee.prefix)
            for statement in callee.tree.body:
                effects |= self._note_writes(statement)
            self._entered.remove(callee.prefix)
        self._current = caller
        return {variable for variable in effects if not variable.is_local}

    def _spell_targets(self, targets: Iterable[ast.expr]) -> set[Variable]:
        variables = set()
        for target in targets:
            if isinstance(target, ast.Tuple | ast.List):
                variables |= self._spell_targets(target.elts)
            elif isinstance(target, ast.Name):
                variables.add(self._spell(target))
            else:
                variables |= self._spell_changed(target)
        return variables

    def _spell_changed(self, node: ast.expr) -> set[Variable]:
        """The variables for an object that is changed in place. A local variable may be another name of anything."""
        variable = self._spell(node)
        while isinstance(node, ast.Subscript):
            node = node.value
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) not in self._current.own_names:
            self._foreign.add(variable.name)
        return {variable, UNTRACKED} if variable.is_local else {variable}

    def _spell(self, node: ast.expr) -> Variable:
        """The variable that an expression refers to, or of which it is a view."""
        match node:
            case ast.Name(id=name):
                return self._current.spell(name)
            case ast.Subscript(value=holder, slice=key) if _read_key(key) and not _is_computed(holder):
                return self._spell(holder)._replace(key=_read_key(key))
            case ast.Subscript(value=holder) | ast.Attribute(value=holder, attr="data"):
                return self._spell(holder)
            case ast.Call(func=ast.Attribute(value=holder, attr=method)) if method.endswith("_") or method == "detach":
                return self._spell(holder)
            case ast.Attribute(value=ast.Name(id=holder_name), attr=name) if holder_name in self._current.own_names:
                return Variable(f".{name}", owners=self._current.owners)
            case ast.Attribute(attr=name):
                return Variable(f".{name}")
        return UNTRACKED


class _Definition(NamedTuple):
    """A function of the user. The names of its local variables get its `prefix`, which ends with a colon."""

    tree: ast.FunctionDef
    prefix: str
    locals: set[str]
    own_names: Sequence[str]  # `self` or `cls` in a method
    owners: frozenset[type]  # the classes that have the method
    outer: dict[str, object]  # the global and enclosing variables that it reads

    @property
    def returned(self) -> Variable:
        return Variable(f"{self.prefix}return")

    def spell(self, name: str) -> Variable:
        return Variable(f"{self.prefix}{name}" if name in self.locals else name)

    def is_method_of(self, code: Sequence[object]) -> bool:
        """Whether it belongs to a module, or to an object or a class that the user has passed."""
        parts = [root.func if isinstance(root, partial) else getattr(root, "__self__", root) for root in code]
        passed = {part if isinstance(part, type) else type(part) for part in parts}
        return any(owner in passed or issubclass(owner, nn.Module) for owner in self.owners)

    def list_read_after(self, statement: ast.stmt) -> set[str]:
        """The names of the variables that may be read once a statement has ended, and that of the result."""
        later: list[ast.AST] = []
        for node in ast.walk(self.tree):
            is_deferred = isinstance(node, ast.FunctionDef | ast.Lambda | ast.GeneratorExp) and node is not self.tree
            if is_deferred or (isinstance(node, ast.For | ast.While) and statement in ast.walk(node)):
                later += ast.walk(node)
            elif isinstance(node, ast.Name) and node.lineno > (statement.end_lineno or 0):
                later.append(node)
        return {self.returned.name, *(self.spell(node.id).name for node in later if isinstance(node, ast.Name))}

    def bind(self, call: ast.Call) -> Iterator[tuple[ast.expr, Variable]]:
        """The arguments of a call, each with the parameter that gets it."""
        positional = [parameter.arg for parameter in (*self.tree.args.posonlyargs, *self.tree.args.args)]
        if self.own_names and (isinstance(call.func, ast.Attribute) or self.tree.name == "__call__"):
            del positional[0]
        names = {*positional, *(parameter.arg for parameter in self.tree.args.kwonlyargs)}
        rest, further = self.tree.args.vararg, self.tree.args.kwarg
        is_unpacked = False
        for index, argument in enumerate(call.args):
            is_unpacked |= isinstance(argument, ast.Starred)
            if is_unpacked:  # its position is unknown
                yield from ((argument, self.spell(name)) for name in positional[index:])
                yield argument, UNTRACKED
            elif index < len(positional):
                yield argument, self.spell(positional[index])
            else:
                yield argument, UNTRACKED if rest is None else self.spell(rest.arg)
        for keyword in call.keywords:
            if keyword.arg in names:
                yield keyword.value, self.spell(str(keyword.arg))
            else:
                yield keyword.value, UNTRACKED if further is None else self.spell(further.arg)


def _list_own_names(function: FunctionType, tree: ast.FunctionDef) -> Sequence[str]:
    """The first parameter of a method."""
    scope = function.__code__.co_qualname.rpartition(".")[0]
    is_static = any(getattr(decorator, "id", None) == "staticmethod" for decorator in tree.decorator_list)
    if not scope or scope.endswith("<locals>") or is_static:
        return ()
    return [parameter.arg for parameter in (*tree.args.posonlyargs, *tree.args.args)][:1]


def _map_heirs(objects: Sequence[object]) -> dict[str, set[type]]:
    """The qualified name of each class of the user, with the classes among the objects that have its methods."""
    heirs = defaultdict(set)
    for space in _find_namespaces([*objects, *map(type, objects)]):
        if isinstance(space, type):
            for base in space.__mro__:
                heirs[base.__qualname__].add(space)
    return heirs


def _map_members(objects: Sequence[object]) -> defaultdict[str, set[type]]:
    """The name of each attribute of the user's objects, with the classes of its values."""
    members = defaultdict(set)
    for value in objects:
        if is_user_object(type(value)):
            for name, member in get_attributes(value).items():
                members[name].add(type(member))
    return members


def _read_entries(node: ast.expr | None) -> dict[str | None, ast.expr]:
    """The values of `{"loss": loss}` or `dict(loss=loss)`. Those with unknown keys are together under None."""
    match node:
        case ast.Dict(keys=keys, values=values):
            pairs = list(zip(map(_read_key, keys), values, strict=True))
        case ast.Call(func=ast.Name(id="dict"), args=[], keywords=keywords):
            pairs = [(keyword.arg, keyword.value) for keyword in keywords]
        case _:
            return {}
    return dict(pairs) | {None: ast.Tuple([value for key, value in pairs if key is None])}


def _select_entry(variable: Variable, key: str | None) -> Variable:
    return variable._replace(key=key) if variable.is_local and variable.key is None else variable


def _returns_early(statement: ast.If, last: ast.stmt) -> bool:
    """Whether a condition ends by returning the same expression as the last statement of its function."""
    return not statement.orelse and ast.dump(statement.body[-1]) == ast.dump(last)


def _may_be_same(variable: Variable, other: Variable) -> bool:
    """Whether two variables overlap, or the second is the same entry of a dict in a local variable."""
    return variable.overlaps(other) or (other.is_local and other.key is not None and other.key == variable.key)


def _read_key(node: ast.expr | None) -> str | None:
    """The constant in `stats["loss"]` or `counts[0]`."""
    return str(node.value) if isinstance(node, ast.Constant) and type(node.value) in (str, int) else None


def _is_computed(node: ast.expr) -> bool:
    return not isinstance(node, ast.Name | ast.Attribute)


def _read_called_name(call: ast.Call) -> str:
    return call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")


def find_user_functions(code: Sequence[object]) -> tuple[list[FunctionType], set[str]]:
    """The user's functions that some code may call, and the names of the arguments that partials bind."""
    return _select_functions(find_used_objects(code))


def _select_functions(objects: Sequence[object]) -> tuple[list[FunctionType], set[str]]:
    partials = [value for value in objects if isinstance(value, partial)]
    return list(filter(is_user_function, objects)), {name for value in partials for name in value.keywords}


def find_used_objects(code: Sequence[object]) -> list[Any]:
    """The objects that some code may use.

    A member of a class or a module counts once a function names it. So a method that only reports a log does not.
    """
    objects: dict[int, Any] = {}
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
                names |= _list_names(value.__code__)
                namespaces |= _find_namespaces([*read_closure(value).values(), *read_globals(value).values()])
        members = [value for space in namespaces for name, value in vars(space).items() if f".{name}" in names]
        waiting = [value for value in members if id(value) not in objects]
    return list(objects.values())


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
