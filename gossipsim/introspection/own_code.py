"""Digests of the user's own code that a run needs, one SHA-256 per module.

Own modules are those below the folder of the experiment's file or the working directory, except installed packages, the
standard library and gossipsim.

A definition depends on itself, on the definitions of its module that it names, on what these import from other own
modules, and on all statements of these modules that do more than define a name, such as calls and decorators. The
digest is that of the syntax tree, without comments, docstrings and formatting. It misses indirect dependencies, such as
files that the code opens, or computed names in `getattr`.

Digests describe the code that runs: a module that is already imported keeps its digest when its file is edited,
until it is reloaded or patched in place, as by IPython's `%autoreload`.

This hashing is frozen, like that of :mod:`~gossipsim.introspection.identity`: the keys of stored runs contain its
digests, so no change may alter one.
"""

from __future__ import annotations

import ast
import copy
import hashlib
import inspect
import os
import sys
import textwrap
import time
import traceback
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from importlib.machinery import PathFinder, SourceFileLoader
from importlib.util import find_spec, resolve_name
from itertools import chain
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from gossipsim.introspection.bytecode import walk_code
from gossipsim.introspection.references import list_defaults
from gossipsim.spec.build import iter_specs
from gossipsim.spec.imports import is_known_current, is_user_file, list_own_folders
from gossipsim.utils.imported_texts import get_imported_text, read_first_text
from gossipsim.utils.processes import Process

__all__ = ["OwnCode", "describe_edited_modules", "hash_source", "iter_class_paths", "list_own_folders"]

_DYNAMIC_NAMES = {"globals", "vars", "eval", "exec", "__import__", "import_module", "modules"}
"""Names through which code can use any definition of its module."""

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def iter_class_paths(value: object) -> Iterator[str]:
    """The class paths of all specs in a value, at any depth."""
    return (spec["class"] for spec in iter_specs(value) if isinstance(spec["class"], str))


def hash_source(file: Path) -> str:
    """The SHA-256 of all statements of a file on disk, without comments and docstrings.

    A compiled module, or a file with a syntax error, is hashed by its bytes.

    Raises:
        OSError: If the file cannot be read.
    """
    return hash_text(file.read_bytes(), file)


def hash_text(content: bytes, file: Path) -> str:
    """The :func:`hash_source` that a file has with this content."""
    try:
        return _parse_source(content, readable=file.suffix == ".py").hash_code()
    except (SyntaxError, ValueError):
        return hashlib.sha256(content).hexdigest()


class OwnCode:
    """The parts of the user's own modules that some class paths need.

    Args:
        folders: Folders with own modules.

    Attributes:
        files: Dotted name -> file of each module that is needed.
        digests: Dotted name -> SHA-256 of the needed parts.
    """

    def __init__(self, paths: Iterable[str], folders: Iterable[str]) -> None:
        self._folders = [Path(folder).absolute() for folder in folders]
        self._needed: dict[str, set[int]] = {}
        self._module_files: dict[str, Path | None] = {}
        for path in sorted(set(paths)):
            self._add_path(path)
        used = {
            name: source for name in sorted(self._needed) if (source := self._find_source(name)) and source.has_content
        }
        self.digests = {name: source.hash_statements(self._needed[name]) for name, source in used.items()}
        self.files = {name: file for name in used if (file := self._module_files[name]) is not None}

    def _add_path(self, path: str) -> None:
        """Adds the module, or the definition in a module, that a dotted path names."""
        parts = path.split(".")
        for length in range(1, len(parts) + 1):
            if not self._add_import_effects(".".join(parts[:length])):
                if length > 1:
                    self._add_names(".".join(parts[: length - 1]), [parts[length - 1]])
                return
        self._add_names(path, None)

    def _add_import_effects(self, module: str) -> bool:
        """Adds the statements that run when a module is imported. Returns False for other people's modules."""
        source = self._find_source(module)
        if source is None:
            return False
        if module not in self._needed:
            self._needed[module] = set()
            self._add_statements(module, source.side_effects)
            for statement in source.statements:
                if isinstance(statement, ast.Import | ast.ImportFrom):
                    for path in self._list_imported_paths(module, statement):
                        parts = path.split(".")
                        all(self._add_import_effects(".".join(parts[:length])) for length in range(1, len(parts) + 1))
        return True

    def _add_names(self, module: str, names: Iterable[str] | None) -> None:
        """Adds definitions of an own module; None: all."""
        if (source := self._find_source(module)) is not None:
            self._add_statements(module, source.find_statements(names))

    def _add_statements(self, module: str, indices: Iterable[int]) -> None:
        """Adds statements of an own module, and everything that they depend on."""
        source, needed, waiting = self._find_source(module), self._needed[module], [*indices]
        assert source is not None
        while waiting:
            index = waiting.pop()
            if index in needed:
                continue
            needed.add(index)
            names, imports = _find_dependencies(source.statements[index])
            waiting += source.find_statements(None if names is None else names & source.defined.keys())
            for imported in imports:
                for path in self._list_imported_paths(module, imported):
                    self._add_path(path)

    def _list_imported_paths(self, module: str, statement: ast.Import | ast.ImportFrom) -> list[str]:
        """The dotted paths that an import in an own module names."""
        if isinstance(statement, ast.Import):
            return [alias.name for alias in statement.names]
        file = self._module_files[module]
        package = module if file is not None and file.stem == "__init__" else module.rpartition(".")[0]
        try:
            base = resolve_name("." * statement.level + (statement.module or ""), package)
        except ImportError:  # beyond the top-level package: importing it fails, too
            return []
        return [base if alias.name == "*" else f"{base}.{alias.name}" for alias in statement.names]

    def _find_source(self, module: str) -> _ModuleSource | None:
        """The source of an own module; None for other, missing and unreadable modules."""
        if module not in self._module_files:
            file = _find_module_file(module)
            is_user_code = file is not None and is_user_file(file, self._folders) and os.access(file, os.R_OK)
            self._module_files[module] = file if is_user_code else None
        own_file = self._module_files[module]
        return None if own_file is None else _find_running_source(module, own_file)


class _ModuleSource:
    """The source of one module.

    Attributes:
        statements: Statements at the top level.
        side_effects: Indices of the statements that do more than define a name, and are always needed.
        defined: Name -> indices of the statements that define it.
        differences: Index of a statement -> the code that was imported instead of it.
        is_exact: Whether the text was read at the import. A constant that differs has then been assigned later.
    """

    def __init__(self, content: bytes, *, readable: bool) -> None:
        self.content = content
        self.is_exact = False
        self._readable = readable
        self.statements: list[ast.stmt] = ast.parse(content).body if readable else []
        self.has_content = bool(self.statements) or not readable
        self.side_effects: list[int] = []
        self.differences: dict[int, str] = {}
        self.defined: dict[str, list[int]] = {}
        for index, statement in enumerate(self.statements):
            if _has_side_effects(statement):
                self.side_effects.append(index)
            for name in _iter_defined_names(statement):
                self.defined.setdefault(name, []).append(index)

    def find_statements(self, names: Iterable[str] | None) -> list[int]:
        """Indices of the statements that define these names; all for None, or if a name is defined in another way."""
        names = None if names is None else list(names)
        if names is None or any(name not in self.defined for name in names):
            return list(range(len(self.statements)))
        return [index for name in names for index in self.defined[name]]

    def hash_code(self) -> str:
        """The SHA-256 of all statements but the docstrings of the module and of its variables."""
        return self.hash_statements(
            index
            for index, statement in enumerate(self.statements)
            if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        )

    def hash_statements(self, indices: Iterable[int]) -> str:
        """The SHA-256 of some statements, or of the file for a compiled module."""
        if not self._readable:
            return hashlib.sha256(self.content).hexdigest()
        indices = sorted(indices)
        digest = _hash_statements(*(self.statements[index] for index in indices))
        loaded = [self.differences[index] for index in indices if index in self.differences]
        return hashlib.sha256(repr([digest, loaded]).encode()).hexdigest() if loaded else digest


@lru_cache(maxsize=4096)
def _find_dependencies(statement: ast.stmt) -> tuple[set[str] | None, list[ast.Import | ast.ImportFrom]]:
    """The names that a statement uses, None if it can use any; and its imports."""
    nodes = list(ast.walk(statement))
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    dynamic = _DYNAMIC_NAMES & (names | {node.attr for node in nodes if isinstance(node, ast.Attribute)})
    return None if dynamic else names, [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


@lru_cache(maxsize=4096)
def _hash_statements(*statements: ast.stmt) -> str:
    return hashlib.sha256(repr(_ast_to_tuples(list(statements))).encode()).hexdigest()


def _has_side_effects(statement: ast.stmt) -> bool:
    """Whether a top-level statement does more than define names: it calls, modifies or decorates something."""
    if isinstance(statement, Definition):
        return bool(statement.decorator_list)
    if isinstance(statement, ast.Import):
        return False
    if isinstance(statement, ast.ImportFrom):
        return any(alias.name == "*" for alias in statement.names)
    if isinstance(statement, ast.Expr):
        return not isinstance(statement.value, ast.Constant)
    if isinstance(statement, ast.Assign | ast.AnnAssign):
        nodes = list(ast.walk(statement))
        members = [node for node in nodes if isinstance(node, ast.Attribute | ast.Subscript)]
        return any(isinstance(node, ast.Call) for node in nodes) or any(isinstance(m.ctx, ast.Store) for m in members)
    return not (isinstance(statement, ast.If) and ast.unparse(statement.test).startswith("__name__ =="))


def _iter_defined_names(statement: ast.stmt) -> Iterator[str]:
    """The names that a top-level statement can define."""
    if isinstance(statement, Definition):
        yield statement.name
        yield from (name for node in ast.walk(statement) if isinstance(node, ast.Global) for name in node.names)
        return
    for node in ast.walk(statement):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, Definition):
            yield node.name
        elif isinstance(node, ast.alias):
            yield (node.asname or node.name).partition(".")[0]


def _ast_to_tuples(node: Any) -> Any:
    """A syntax tree as tuples, equal in all versions of Python: without docstrings and empty fields."""
    if isinstance(node, list):
        return [_ast_to_tuples(item) for item in node]
    if not isinstance(node, ast.AST):
        return repr(node)
    fields = {name: value for name, value in ast.iter_fields(node) if name not in ("ctx", "kind", "type_comment")}
    if isinstance(node, Definition) and ast.get_docstring(node, clean=False) is not None:
        fields["body"] = node.body[1:]
    return type(node).__name__, [
        (name, _ast_to_tuples(value)) for name, value in fields.items() if value not in (None, [])
    ]


def _find_module_file(module: str) -> Path | None:
    """The file of a module, found without importing it; the folder of a package without `__init__.py`."""
    top, *inner = module.split(".")
    try:
        spec = find_spec(top)
        for depth, _ in enumerate(inner, start=2):
            if spec is None or spec.submodule_search_locations is None:
                return None
            spec = PathFinder.find_spec(".".join([top, *inner][:depth]), list(spec.submodule_search_locations))
    except (ImportError, ValueError, AttributeError):
        return None
    if spec is None:
        return None
    locations = [spec.origin] if spec.has_location and spec.origin else list(spec.submodule_search_locations or ())
    return Path(locations[0]).absolute() if locations else None


_imported_sources: WeakKeyDictionary[ModuleType, tuple[object, _ModuleSource]] = WeakKeyDictionary()
"""The `__spec__` of each imported module, which a reload replaces, and its source when it was first needed."""


def _find_running_source(name: str, file: Path) -> _ModuleSource:
    """The source of a module as this process has imported it, or would import it."""
    module = sys.modules.get(name)
    if not isinstance(module, ModuleType) or getattr(module, "__file__", None) is None:
        return _load_source(file)
    return _find_loaded_source(module, file)


def _find_loaded_source(module: ModuleType, file: Path) -> _ModuleSource:
    """The source of the last import, reload or patch of a module."""
    spec, source = _imported_sources.get(module, (None, None))
    if source is None or spec is not module.__spec__:
        try:
            source = _read_imported_source(module, file)
        except SyntaxError:  # a reload that fails has replaced the spec, but none of the code
            if source is None:
                raise
    with suppress(OSError, SyntaxError):
        stored = _load_source(file)
        if stored.content != source.content and _is_patched(module, source, stored):
            source = stored
    _imported_sources[module] = module.__spec__, source
    return source


def _read_imported_source(module: ModuleType, file: Path) -> _ModuleSource:
    text = get_imported_text(module)
    source = copy.copy(_load_source(file) if text is None else _parse_source(text.content, readable=True))
    source.is_exact = text is not None and text.is_exact
    if not is_known_current(module) and _may_be_edited(module):
        comparison = _prepare_comparison(source.content, str(module.__file__))
        source.differences = comparison.compare_block(source.statements, vars(module))
    return source


def read_running_texts(modules: Collection[ModuleType], objects: Sequence[object]) -> dict[ModuleType, bytes | None]:
    """The text of each imported module as it is in memory; None if no known text matches.

    Args:
        objects: Objects in use. Like names from `from ... import`, they keep their old code when a module is reloaded.
    """
    texts: dict[ModuleType, bytes | None] = dict.fromkeys(modules)
    for module in modules:
        with suppress(OSError, SyntaxError):
            source = _find_loaded_source(module, Path(str(module.__file__)))
            # The module itself is left out: after a reload, it still has the definitions that were deleted.
            values = chain(objects, *(list(vars(other).values()) for other in modules if other is not module))
            if _describes_module(source, module) and not _has_other_code(source, module, values):
                texts[module] = source.content
    return texts


def read_running_script(script: Path) -> bytes | None:
    """The text of the script that is running; None if no known text matches."""
    running = [
        _describe_code(frame.f_code)
        for frame, _ in traceback.walk_stack(inspect.currentframe())
        if frame.f_code.co_name == "<module>" and Path(frame.f_code.co_filename).absolute() == script
    ]
    first = read_first_text(str(script))
    if not running or script.stat().st_ctime < _read_process_start():
        return first
    for text in (first, script.read_bytes()):  # IPython's %run executes several versions in one process
        with suppress(SyntaxError):
            if _describe_code(_compile_text(text, str(script))) in running:
                return text
    return None


def describe_edited_modules() -> list[str]:
    """Warnings about own modules whose imported code is not the code in their files."""
    folders = [Path(folder) for folder in list_own_folders()]
    return [
        f"{file} differs from the module that this process has imported, and the imported code is used; "
        f"to use the file, call importlib.reload({module.__name__}) or restart Python"
        for module in list(_imported_sources)
        if sys.modules.get(module.__name__) is module
        if is_user_file(file := Path(str(module.__file__)), folders) and _differs_from_file(module, file)
    ]


def _differs_from_file(module: ModuleType, file: Path) -> bool:
    try:
        stored = _load_source(file)
        source = _find_loaded_source(module, file)
    except (OSError, SyntaxError) as error:
        return isinstance(error, SyntaxError)
    return hash_text(source.content, file) != stored.hash_code() or not _describes_module(source, module)


def _load_source(file: Path) -> _ModuleSource:
    return _parse_source(b"" if file.is_dir() else file.read_bytes(), readable=file.is_dir() or file.suffix == ".py")


@lru_cache(maxsize=4096)
def _parse_source(content: bytes, *, readable: bool) -> _ModuleSource:
    return _ModuleSource(content, readable=readable)


# Compares a text with a module in memory: with the bytecode of its functions and methods, and with its literal defaults
# and constants. Values that the import computes are not compared.

_LITERALS = (bool, int, float, str, bytes, tuple, list, dict, type(None))


def _may_be_edited(module: ModuleType) -> bool:
    """Whether a module can be compared with a text, and its file has changed since this process started."""
    if type(module.__loader__) is not SourceFileLoader:  # other loaders, such as pytest's, rewrite code
        return False
    file = Path(str(module.__file__))
    return not file.exists() or file.stat().st_ctime >= _read_process_start()


def _describes_module(source: _ModuleSource, module: ModuleType) -> bool:
    """Whether a module has the code of a source."""
    if source.differences and not source.is_exact:
        return False
    return not _has_other_code(source, module, [vars(module).get(name) for name in source.defined])


def _has_other_code(source: _ModuleSource, module: ModuleType, values: Iterable[object]) -> bool:
    """Whether any function, class or instance has code from another version of a module."""
    if not _may_be_edited(module):
        return False
    comparison = _prepare_comparison(source.content, str(module.__file__))
    return any(map(comparison.has_other_code, values))


def _is_patched(module: ModuleType, old: _ModuleSource, new: _ModuleSource) -> bool:
    """Whether a module has been changed in place from one source to another."""
    if not _may_be_edited(module) or not _describes_module(new, module):
        return False
    from_old = _prepare_comparison(old.content, str(module.__file__)).list_differences(old.statements, vars(module))
    from_new = _prepare_comparison(new.content, str(module.__file__)).list_differences(new.statements, vars(module))
    # A constant that the caller has assigned differs from both. If both match equally well, only IPython knows.
    return from_new < from_old or (from_new == from_old and _is_autoreloaded(module))


def _is_autoreloaded(module: ModuleType) -> bool:
    """Whether IPython's `%autoreload` has handled the present file of a module."""
    try:
        reloader = sys.modules["IPython"].get_ipython().magics_manager.registry["AutoreloadMagics"]._reloader
        is_current = reloader.modules_mtimes[module.__name__] == os.stat(str(module.__file__)).st_mtime
        return bool(is_current) and module.__file__ not in reloader.failed
    except (KeyError, AttributeError):
        return False


@lru_cache(maxsize=256)
def _prepare_comparison(content: bytes, filename: str) -> _Comparison:
    return _Comparison(ast.parse(content), _compile_text(content, filename))


def _compile_text(text: bytes | str, filename: str) -> CodeType:
    loader = SourceFileLoader("", filename)
    return loader.source_to_code(text, filename)  # never executed


def _read_process_start() -> float:
    """The time at which this process started; 0 if the system does not report it."""
    if not (ticks := Process.this().began):
        return 0.0
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


class _Comparison:
    """Compares the definitions in a file with loaded objects. Skips names that the file itself modifies."""

    def __init__(self, tree: ast.Module, code: CodeType) -> None:
        self._tree = tree
        self._filename = code.co_filename
        self._compiled = set(map(_describe_code, walk_code(code)))
        self._modified = {name for node in ast.walk(tree) for name in _list_modified_names(node)}

    @cached_property
    def _compiled_alone(self) -> set[str]:
        """The functions as `%autoreload` compiles them: without their module, which changes their bytecode."""
        descriptions: set[str] = set()
        for node in ast.walk(self._tree):
            if isinstance(node, Definition):
                alone = textwrap.dedent(ast.unparse(node))
                for text in (alone, f"class __autoreload_class__:\n{textwrap.indent(alone, '    ')}"):
                    with suppress(SyntaxError):  # an inner function with `nonlocal`
                        descriptions.update(map(_describe_code, walk_code(_compile_text(text, self._filename))))
        return descriptions

    def has_other_code(self, value: Any) -> bool:
        """Whether a function, a partial, a class or an instance has code of this file that the text lacks."""
        if type(value) is partial:
            value = value.func
        cls = value if issubclass(type(value), type) else type(value)
        members = [value, *(member for base in cls.__mro__ for member in vars(base).values())]
        # By type, since isinstance() would evaluate lazy objects.
        routines = [member for member in members if type(member) in (FunctionType, staticmethod, classmethod, property)]
        return any(any(self._compare_code(function)) for function in map(self._unwrap_function, routines) if function)

    def compare_block(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> dict[int, str]:
        """The differences in the body of a module, by index of the statement."""
        return {index: " ".join(texts) for index, texts in self._compare_body(statements, namespace).items() if texts}

    def list_differences(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> set[str]:
        """The differences in the body of a module, one by one."""
        return {text for texts in self._compare_body(statements, namespace).values() for text in texts}

    def _compare_body(self, statements: Sequence[ast.stmt], namespace: Mapping[str, Any]) -> dict[int, list[str]]:
        bindings = Counter(name for statement in statements for name in _list_bound_names(statement))
        return {
            index: list(self._compare_statement(statement, name, namespace))
            for index, statement in enumerate(statements)
            for name in _list_bound_names(statement)
            if bindings[name] == 1 and (name.endswith("__") or not name.startswith("__"))
        }

    def _compare_statement(self, statement: ast.stmt, name: str, namespace: Mapping[str, Any]) -> Iterator[str]:
        loaded = namespace.get(name)
        match statement:
            case ast.FunctionDef(decorator_list=[]) | ast.ClassDef() if name not in namespace:
                yield f"no {name}"
            case ast.FunctionDef(args=arguments) if function := self._unwrap_function(loaded):
                yield from self._compare_code(function)
                written = [*arguments.defaults, *filter(None, arguments.kw_defaults)]
                for expression, default in zip(written, list_defaults(function), strict=False):
                    yield from _compare_literal(expression, default)
            case ast.ClassDef(body=body) if isinstance(loaded, type):
                for texts in self._compare_body(body, vars(loaded)).values():
                    yield from texts
                for method in filter(None, map(self._unwrap_function, vars(loaded).values())):
                    yield from self._compare_code(method)  # the file may no longer have it
            case ast.Assign(targets=[ast.Name()], value=value) | ast.AnnAssign(value=ast.expr() as value):
                if name in namespace and name not in self._modified:
                    yield from _compare_literal(value, loaded)

    def _compare_code(self, function: FunctionType) -> Iterator[str]:
        description = _describe_code(function.__code__)
        if description not in self._compiled and description not in self._compiled_alone:
            yield description

    def _unwrap_function(self, value: object) -> FunctionType | None:
        """The function inside decorators, if it was defined in this file."""
        value = value.fget if isinstance(value, property) else value
        if isinstance(value, FunctionType | staticmethod | classmethod):
            value = inspect.unwrap(getattr(value, "__func__", value))  # type: ignore[arg-type]
        return value if isinstance(value, FunctionType) and value.__code__.co_filename == self._filename else None


def _compare_literal(expression: ast.expr, loaded: object) -> Iterator[str]:
    try:
        written = ast.literal_eval(expression)
    except (ValueError, TypeError):
        return
    if type(loaded) in _LITERALS and written not in ([], {}) and repr(written) != repr(loaded):
        yield f"{loaded!r} for {written!r}"


def _list_bound_names(node: ast.AST) -> list[str]:
    """The names that a statement assigns or deletes in its own scope."""
    match node:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Name(id=name, ctx=ast.Store() | ast.Del()):
            return [name]
        case ast.alias():
            return [node.asname or node.name]
    return [name for child in ast.iter_child_nodes(node) for name in _list_bound_names(child)]


def _list_modified_names(node: ast.AST) -> list[str]:
    """The variables and attributes whose values a node may change."""
    match node:
        case ast.Global(names=names):
            return names
        case ast.Attribute(attr=name, ctx=ast.Store()):
            return [name]
        case ast.Subscript(value=owner, ctx=ast.Store() | ast.Del()) | ast.Call(func=ast.Attribute(value=owner)):
            return [getattr(part, "id", getattr(part, "attr", "")) for part in ast.walk(owner)]
    return []


def _describe_code(code: object) -> str:
    """Bytecode or one of its constants as text, without line numbers."""
    if not isinstance(code, CodeType):
        return repr(sorted(map(repr, code)) if isinstance(code, frozenset) else code)
    constants = ", ".join(map(_describe_code, code.co_consts))
    return f"{code.co_qualname} {code.co_code.hex()} {code.co_names} {code.co_varnames} ({constants})"
