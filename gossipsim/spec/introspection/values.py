"""The code and the values in memory that the user's objects name, each with a digest.

A key has the text of the user's modules. This has what they hold now: globals, class attributes, closures, and the
functions that would be called. The search follows names through the user's code, and does not enter that of libraries.
"""

from __future__ import annotations

import argparse
import functools
import gc
import hashlib
import inspect
import io
import math
import os
import re
import sys
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path, PurePath
from types import BuiltinMethodType, CodeType, FunctionType, ModuleType, SimpleNamespace, UnionType
from typing import Any, NamedTuple

from gossipsim.spec.introspection.bytecode import describe_instructions, list_dotted_reads, list_imports, walk_code
from gossipsim.spec.introspection.identity import ObjectHasher
from gossipsim.spec.introspection.references import (
    list_defaults,
    read_closure,
    read_globals,
)
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.import_path import is_project_file, list_own_folders
from gossipsim.utils.user_code import is_user_object

UNKNOWN = "unknown"
"""Stands for the digest of what cannot be compared."""

DIGITS = 16

MAX_NAMED_ENTRIES = 256
MAX_NAMED_DEPTH = 3
"""Settings are recorded entry by entry, so that a message can name one. What is larger or deeper gets one digest."""

LARGE_SIZE = 10_000
"""Arrays and lists with this many entries hold data rather than state."""

_OUTPUT_MODULES = (
    *("logging", "loguru", "rich", "tqdm", "matplotlib", "tensorboardX", "torch.utils.tensorboard"),
    *("threading", "multiprocessing.synchronize", "concurrent.futures", "wandb.sdk.wandb_run"),
)
"""Modules whose objects show, log or schedule what a run does. Their state is not an input."""

_STATELESS_TYPES = ("lock", "RLock", "writer", "_Environ", "_abc_data", "_lru_list_elem")
"""Types of Python that hold no setting. Environment variables are recorded when they are read."""

CACHED_FUNCTION = type(functools.cache(id))


class Value(NamedTuple):
    """A digest, and the text of a number. Other values have no text, since a string may be a password."""

    digest: str
    text: str | None = None


class NamedValues(ObjectHasher):
    """Everything that some objects name, directly or through other code of the user.

    Args:
        roots: Classes, functions and instances. The contents of instances are left to the key.
        earlier: An earlier search, which is repeated instead. Its large arrays and lists are not read again.

    Attributes:
        values: By a name such as `config.WARMUP`.
        functions: The code of the user's functions among them.
        modules: The names of the user's modules among them.
        numeric: The names of the arrays, models and random generators among them.
    """

    def __init__(self, roots: Iterable[object] = (), earlier: NamedValues | None = None) -> None:
        super().__init__(lambda content: b"")  # the roots are only searched for code
        self.values: dict[str, Value] = {}
        self.functions: set[CodeType] = set()
        self.modules: set[str] = set()
        self.numeric: set[str] = set()
        self._folder = os.getcwd()
        self._waiting: deque[tuple[str, object]] = deque()
        self._queued: dict[tuple[str, int], object] = {}
        self._is_searching = True
        self._large: dict[tuple[int, int], tuple[object, bytes]] = dict(earlier._large) if earlier else {}
        self._definitions: list[object] = []
        for root in earlier._definitions if earlier else roots:
            self.digest(root, "")

        super().__init__(lambda content: hashlib.sha256(content).digest())
        self._is_searching = False
        counts = Counter[str]()  # closures, and classes from before a reload, can share a name
        while self._waiting:
            name, value = self._waiting.popleft()
            counts[name] += 1
            self._record(name if counts[name] == 1 else f"{name} #{counts[name]}", value)
        self._finished.clear()
        self._queued.clear()

    def _queue(self, name: str, value: object) -> None:
        name = name.removeprefix("__main__.")
        if (name, id(value)) not in self._queued:
            self._queued[name, id(value)] = value
            self._waiting.append((name, value))

    def _record(self, name: str, value: object, depth: int = 0) -> None:
        entries = _list_entries(value)
        if entries is not None and depth < MAX_NAMED_DEPTH:
            for suffix, entry in entries.items():
                self._record(name + suffix, entry, depth + 1)
            value = type(value), list(entries)
        if str(type(value).__module__).partition(".")[0] in ("torch", "numpy", "random", "itertools"):
            self.numeric.add(name)
        self.unknown.clear()
        digest = self.digest(value, name).hex()[:DIGITS]
        self.values[name] = Value(UNKNOWN) if self.unknown else Value(digest, _format_number(value))

    def digest(self, value: Any, path: str) -> bytes:
        if isinstance(value, str | PurePath):
            value = str(value).removeprefix(self._folder)  # a project can be moved
        try:
            size = len(value) if type(value) in (list, tuple, dict) else 0
            if type(value).__name__ in ("Tensor", "ndarray", "memmap"):
                size = math.prod(value.shape)
            if size < LARGE_SIZE or self._is_searching:
                return super().digest(value, path)
            if (id(value), size) not in self._large:
                self._large[id(value), size] = value, super().digest(value, path)
            return self._large[id(value), size][1]
        except Exception:  # a proxy can raise anything, even when it is asked for its class
            self.unknown.append(path)
            return b""

    def _split_value(self, value: Any, path: str) -> Iterable[bytes]:
        # Each run seeds the global generator of numpy, which the distributions of scipy refer to.
        if _is_output(value) or value is getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None):
            return []
        if self._is_searching and isinstance(value, type | FunctionType | ModuleType | CACHED_FUNCTION):
            self._definitions.append(value)
        if isinstance(value, ModuleType):
            if is_user_object(value):
                self._queue_scope(vars(value))
            return [value.__name__.encode()]
        if isinstance(value, CACHED_FUNCTION) and _is_setting(value.__wrapped__):
            self._queue(f"the cache of {value.__wrapped__.__qualname__}", value)
        if (parts := _list_parts(value)) is not None:
            return [self.digest(parts, path)]
        if self._is_searching and type(value) in (list, tuple) and len(value) > MAX_NAMED_ENTRIES:
            # Samples of one type lead to the same code.
            value = list({id(item) if callable(item) else type(item): item for item in value}.values())
        digests = list(super()._split_value(value, path))
        if isinstance(value, dict | list | tuple | set) and is_user_object(type(value)):
            digests.append(self.digest([type(value), getattr(value, "__dict__", None)], path))
        return digests

    def _hash_definition(self, value: Any, path: str) -> Iterable[bytes]:
        parts: list[object] = [value.__qualname__]
        if isinstance(value, FunctionType) and is_user_object(value):
            self._visit_function(value)
            parts += [describe_instructions(value.__code__), list_defaults(value), _read_variables(value)]
        elif isinstance(value, type) and is_user_object(value):
            self._visit_class(value)
            parts += value.__bases__
        elif isinstance(value, FunctionType):
            parts += [value.__module__, read_closure(value)]
        else:
            parts.append(value.__module__)
        return [self.digest(parts, path)]

    def _visit_class(self, cls: type) -> None:
        """Queues all members, since gossipsim and torch call methods that the user's code does not name."""
        self.modules.add(cls.__module__)
        for name, member in list(vars(cls).items()):
            if name == "step" and hasattr(member, "hooked"):  # torch wraps it when the first optimizer is created
                member = inspect.unwrap(member, stop=lambda step: not hasattr(step, "hooked"))  # noqa: PLW2901
                if any(inspect.unwrap(member) is inspect.unwrap(getattr(base, name, id)) for base in cls.__bases__):
                    continue
            is_method = isinstance(member, FunctionType) and name != "__annotate_func__"  # Python adds that one
            if is_method or not name.startswith(("__", "_abc_")):
                self._queue(f"{cls.__module__}.{cls.__qualname__}.{name}", member)

    def _visit_function(self, function: FunctionType) -> None:
        code = function.__code__
        scope = function.__globals__
        module = scope.get("__name__")
        self.modules.add(str(module))
        self.functions.update(walk_code(code))
        self._queue(f"{module}.{function.__qualname__}", function)
        closure = read_closure(function)
        for variable, *attributes in list_dotted_reads(code):
            if variable in closure:
                self._queue_attribute(variable, closure[variable], attributes)
            elif variable in scope:
                self._queue_attribute(f"{module}.{variable}", scope[variable], attributes)
            elif variable in ("globals", "eval", "exec"):
                self._queue_scope(scope)
        if module == "__main__":  # the key has all of these, and a message must be able to name what has changed
            for variable, value in (read_globals(function) | closure).items():
                if not isinstance(value, ModuleType):
                    self._queue(variable, value)
        self._queue_imports(function)

    def _queue_imports(self, function: FunctionType) -> None:
        """Queues the loaded modules that a function imports. A run that loads another one records its file."""
        imports = list(list_imports(function.__code__))
        reads = list_dotted_reads(function.__code__)
        if any(names[-1] in ("import_module", "__import__") or names[:2] == ("sys", "modules") for names in reads):
            imports += [(name, ()) for name in _list_importable(function.__code__)]
        for name, members in imports:
            with suppress(ImportError, KeyError, TypeError):
                module = sys.modules[resolve_name(name, function.__globals__.get("__package__"))]
                if is_user_object(module):
                    for attributes in [[member] for member in members] or [[]]:
                        self._queue_attribute(module.__name__, module, attributes)

    def _queue_scope(self, scope: Mapping[str, Any]) -> None:
        """Queues all variables of a module, if the code does not show which ones it uses."""
        self.modules.add(str(scope.get("__name__")))
        for name, value in list(scope.items()):
            if not name.startswith("__"):
                self._queue(f"{scope.get('__name__')}.{name}", value)

    def _queue_attribute(self, name: str, value: Any, attributes: Iterable[str]) -> None:
        """Queues the end of a path such as `config.args.lr`, or the last object before a method or a property."""
        is_of_library = False
        for attribute in attributes:
            if isinstance(value, ModuleType):
                name = value.__name__
                is_of_library = not is_user_object(value)
                if not is_of_library:
                    self.modules.add(name)
            elif hasattr(type(value), attribute) or isinstance(value, type):
                break
            try:
                member = getattr(value, attribute)
            except Exception:  # the code may never get there
                break
            if inspect.ismethod(member) and not isinstance(value, ModuleType):
                break
            name = f"{name}.{attribute}"
            value = member
        # Of a library, only settings such as `wandb.config.lr` count, and functions that the user has put there.
        if not is_of_library or _is_setting(value):
            self._queue(name, value)
        elif inspect.isroutine(value) or inspect.isclass(value):  # as after `F.relu = F.gelu`
            self._queue(name, sys.intern(getattr(value, "__name__", "")))


class _ObjectValues(NamedValues):
    """The values that one object names. Its `skipped` parts count only by their class."""

    def __init__(self, root: object, skipped: Iterable[object]) -> None:
        self._skipped = {id(part) for part in skipped}
        super().__init__([root])

    def digest(self, value: Any, path: str) -> bytes:
        return super().digest(type(value) if id(value) in self._skipped else value, path)


def describe_object(root: object, skipped: Iterable[object]) -> dict[str, Value]:
    """The values that an object names, and under "" its own contents without the `skipped` parts."""
    named = _ObjectValues(root, skipped)
    digest, unknown = named.identify(root)
    return named.values | {"": Value(UNKNOWN if unknown else digest)}


def _list_importable(code: CodeType) -> list[str]:
    """The modules that a computed import may mean: those that the code spells out, or else all of the project."""
    folders = [Path(folder) for folder in list_own_folders()]
    names = []
    for name, module in list(sys.modules.items()):
        file = get_attributes(module).get("__file__")
        if not name.endswith("main__") and file and is_project_file(Path(str(file)), folders):
            names.append(name)
    return sorted({*names}.intersection(code.co_consts) or names)


def _is_setting(value: object) -> bool:
    """Whether an attribute of a library is something that the user may have set."""
    if isinstance(value, FunctionType | type):
        return is_user_object(value)
    return isinstance(value, int | float | str | functools.partial) or value is sys.argv


def _is_output(value: object) -> bool:
    cls = type(value)
    if isinstance(value, io.IOBase):
        return value.closed or not value.readable() or value in (sys.stdout, sys.stderr)
    if is_user_object(cls):
        return False
    return cls.__name__ in _STATELESS_TYPES or any(f"{cls.__module__}.".startswith(f"{m}.") for m in _OUTPUT_MODULES)


def _list_parts(value: Any) -> list[Any] | None:
    """What defines a value whose pickled state would not, such as a decorated function; None for other values."""
    if isinstance(value, CACHED_FUNCTION):  # only the garbage collector has access to its results
        if not _is_setting(value.__wrapped__):
            return [value.__wrapped__]
        return [part for part in gc.get_referents(value) if part is not vars(value) and not isinstance(part, type)]
    if isinstance(value, functools.cached_property):
        return [value.func]
    if isinstance(value, re.Pattern):
        return [value.pattern, value.flags]
    if isinstance(value, UnionType) or type(value).__name__ in ("ufunc", "finfo"):  # such as `numpy.tanh`
        return [repr(value)]
    if isinstance(value, BuiltinMethodType) and isinstance(value.__self__, dict | list | set):
        return [value.__name__, value.__self__]
    if inspect.ismethod(value):  # such as `random.uniform`, whose generator each run seeds
        is_global = getattr(sys.modules.get(value.__module__), value.__name__, None) is value
        return [value.__func__] if is_global and not _is_setting(value.__func__) else None
    if callable(value) and not _is_setting(value) and not is_user_object(type(value)):
        attributes = get_attributes(value)
        if "__wrapped__" in attributes and not isinstance(value, type):
            return [attributes["__wrapped__"], list(attributes.get("registry", {}).values())]  # of singledispatch
    return None


def _read_variables(function: FunctionType) -> dict[str, Any]:
    """The attributes of a function, and the enclosing variables that it reads as a whole."""
    reads = list_dotted_reads(function.__code__)
    return vars(function) | {name: value for name, value in read_closure(function).items() if (name,) in reads}


def _list_entries(value: Any) -> dict[str, Any] | None:
    """The entries of a small dict or namespace, by the text that follows its name; None for other values."""
    cls = type(value)
    if cls is dict and len(value) <= MAX_NAMED_ENTRIES and all(str(key).isidentifier() for key in value):
        return {f"[{key!r}]": entry for key, entry in value.items()}
    is_plain = is_user_object(cls) and cls.__bases__ == (object,) and not hasattr(cls, "__slots__")
    if is_plain or cls in (argparse.Namespace, SimpleNamespace):
        return {f".{name}": entry for name, entry in get_attributes(value).items()} or None
    return None


def _format_number(value: object) -> str | None:
    if not isinstance(value, int | float | None):
        return None
    # It may come from the environment, whose values are not stored. One or two digits match by chance, as in SHLVL=1.
    return None if len(str(value)) > 2 and str(value) in os.environ.values() else str(value)
