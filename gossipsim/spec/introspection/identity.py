"""SHA-256 digests of Python objects, from their code, their state and everything that they refer to.

Arrays, graphs and weights are identified by their content. Functions and classes are identified by their compiled code
and the values that they use if they are defined in a script or notebook, by
:mod:`~gossipsim.spec.introspection.own_code` in the user's modules, and by name in installed packages. Comments,
formatting and line numbers have no effect. The digest is the same in every process with the same version of Python.

:func:`digest_variables` digests the variables of an object one by one, so that a message can name one that differs.
"""

from __future__ import annotations

import dis
import hashlib
import inspect
import os
import sys
import types
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property, partial
from types import FunctionType
from typing import Any, NamedTuple

from gossipsim.spec.introspection.bytecode import walk_code
from gossipsim.spec.introspection.own_code import OwnCode, list_own_folders
from gossipsim.spec.introspection.references import list_hook_tables, read_closure, read_globals, split_wrapper
from gossipsim.spec.plain import is_omegaconf, to_plain
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.user_code import is_user_file

_IGNORED_CLASS_ATTRIBUTES = {
    *("__module__", "__dict__", "__weakref__", "__doc__", "__firstlineno__", "__static_attributes__", "__slotnames__"),
    *("_abc_impl", "__abstractmethods__", "__annotate_func__", "__annotations_cache__"),
}
"""Attributes of a class that depend on its place in a file, or follow from the others."""

_HASHED_BY_ATTRIBUTES = {
    ("optim", "Optimizer"): (),  # its pickled state has no hooks and no further attributes
    ("utils.data", "DataLoader"): ("_iterator",),  # left by persistent workers
    ("utils.data", "DistributedSampler"): ("rank",),  # all ranks need the same key
}
"""Classes of torch that are identified by their attributes, except these."""

_RANK_VARIABLES = (
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_PORT"),
    *("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"),
)
"""Environment variables that depend on the layout of a job, or on its attempt."""

_COMPARED_BYTES = 1 << 18
"""Size of the parts in which arrays are compared."""


class Identity(NamedTuple):
    """A digest, and the places of parts that cannot be identified, such as an open file."""

    digest: str
    unknown: tuple[str, ...]


def identify_object(value: object) -> Identity:
    """The identity of any object.

    >>> identity = identify_object(lambda x: x + 1)
    >>> identity == identify_object(lambda x: (x + 1)), identity == identify_object(lambda x: x + 2)
    (True, False)
    """
    return ObjectHasher(_hash_bytes).identify(value)


def have_same_identity(first: object, second: object) -> bool:
    """Whether two objects have the same identity. Large arrays are compared, which is faster than hashing both.

    >>> have_same_identity({"a": [1]}, {"a": [1]}), have_same_identity(1, 1.0)
    (True, False)
    """
    seen: list[Any] = []

    def name_bytes(content: Any) -> bytes:
        if len(content) < _COMPARED_BYTES:
            return _hash_bytes(content)
        parts = [slice(start, start + _COMPARED_BYTES) for start in range(0, len(content), _COMPARED_BYTES)]
        for index, other in enumerate(seen):
            if len(other) == len(content) and all((other[part] == content[part]).all() for part in parts):
                return b"array %d" % index
        seen.append(content)
        return b"array %d" % (len(seen) - 1)

    return ObjectHasher(name_bytes).identify(first) == ObjectHasher(name_bytes).identify(second)


class ObjectHasher:
    """Digests of one object and everything that it refers to.

    Args:
        hash_bytes: The digest of a numpy array of bytes.

    Attributes:
        unknown: Paths of parts that cannot be identified.
    """

    def __init__(self, hash_bytes: Callable[[Any], bytes]) -> None:
        self._hash_bytes = hash_bytes
        self.unknown: list[str] = []
        self._in_progress: dict[int, int] = {}  # address -> depth of what is being read, for cycles
        self._finished: dict[int, tuple[Any, bytes]] = {}  # kept alive, so that no other object gets their address

    def identify(self, value: object) -> Identity:
        return Identity(self.digest(value, "").hex(), tuple(self.unknown))

    def digest(self, value: object, path: str) -> bytes:
        if isinstance(value, WarningText):  # as in the assumptions of a task; names enter no key
            value = str(value)
        if value is None or isinstance(value, bool | int | float | complex | str | bytes):
            return _hash_parts([type(value).__name__.encode(), repr(value).encode()])
        if id(value) in self._in_progress:
            return f"itself, {len(self._in_progress) - self._in_progress[id(value)]} levels up".encode()
        if id(value) not in self._finished:
            self._in_progress[id(value)] = len(self._in_progress)
            try:
                plain = _find_plain_form(value)
                parts = [type(plain).__qualname__.encode(), *self._split_value(plain, path)]
                self._finished[id(value)] = value, _hash_parts(parts)
            finally:
                del self._in_progress[id(value)]
        return self._finished[id(value)][1]

    def _split_value(self, value: object, path: str) -> Iterable[bytes]:
        if isinstance(value, list | tuple):
            return [self.digest(item, f"{path}[{index}]") for index, item in enumerate(value)]
        if isinstance(value, set | frozenset):
            return sorted(self.digest(item, path) for item in value)
        if isinstance(value, dict | types.MappingProxyType):
            return self._hash_entries(value, path)
        if (content := _hash_content(value, self._hash_bytes)) is not None:
            hooks = [hook for table in list_hook_tables(value) if table for hook in table.values()]
            return [*content, *(self.digest(hook, path) for hook in hooks)]
        if isinstance(value, types.ModuleType):
            return [value.__name__.encode(), *self._hash_own_code(value.__name__)]
        if isinstance(value, types.CodeType):
            return self._hash_code(value, path)
        if (parts := split_wrapper(value)) is not None:
            return [self.digest(part, path) for part in parts]
        if isinstance(value, type | types.FunctionType | types.BuiltinFunctionType):
            return self._hash_definition(value, path)
        return self._hash_state(value, path)

    def _hash_entries(self, entries: Mapping[Any, Any], path: str) -> Iterable[bytes]:
        """The order of a dict counts if it holds layers or functions. Elsewhere it may come from that of a set."""
        if isinstance(entries, OrderedDict) and all(isinstance(key, int) for key in entries) and "hooks" in path[-40:]:
            return [self.digest(hook, path) for hook in entries.values()]  # torch numbers them across all models
        labels = {id(key): repr(key) if isinstance(key, str | int) else "..." for key in entries}
        items = [
            _hash_parts([self.digest(k, path), self.digest(v, f"{path}[{labels[id(k)]}]")]) for k, v in entries.items()
        ]
        return items if isinstance(entries, OrderedDict) or all(map(callable, entries.values())) else sorted(items)

    def _hash_variables(self, variables: Mapping[str, Any], path: str) -> bytes:
        """The digest of names with their values, in any order."""
        items = (_hash_parts([self.digest(k, path), self.digest(v, f"{path}[{k!r}]")]) for k, v in variables.items())
        return _hash_parts([b"dict", *sorted(items)])

    def _hash_definition(self, value: Any, path: str) -> Iterable[bytes]:
        """A function or class: by name if it can be imported, else by its contents."""
        module, name = getattr(value, "__module__", None) or "builtins", value.__qualname__
        if module != "__main__" and "<" not in name and module in sys.modules and not _is_misnamed(value):
            return [f"{module}.{name}".encode(), *self._hash_own_code(f"{module}.{name}")]
        if isinstance(value, type):
            members = {key: member for key, member in vars(value).items() if key not in _IGNORED_CLASS_ATTRIBUTES}
            members = {
                key: member for key, member in members.items() if not isinstance(member, types.GetSetDescriptorType)
            }
            if _is_torch_subclass(value, "optim", "Optimizer"):  # torch wraps `step` when the first instance is created
                members["step"] = inspect.unwrap(value.step, stop=lambda step: not hasattr(step, "hooked"))  # type: ignore[attr-defined]
            return [self.digest(value.__bases__, path), self._hash_variables(members, path)]
        if not isinstance(value, types.FunctionType):
            return [name.encode()]
        parts = [self.digest(part, path) for part in (value.__code__, value.__defaults__, value.__kwdefaults__)]
        closure, used = read_closure(value), read_globals(value)
        used |= _read_settings(value, [*closure.values(), *used.values()])
        return [*parts, *(self._hash_variables(variables, path) for variables in (closure, used, vars(value)))]

    def _hash_code(self, code: types.CodeType, path: str) -> Iterable[bytes]:
        """Compiled code, without file names, line numbers and docstring."""
        constants = code.co_consts[1:] if _has_docstring(code) else code.co_consts
        names = [code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars]
        shape = [code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags]
        return [code.co_code, *(self.digest(part, path) for part in (constants, *names, shape))]

    def _hash_own_code(self, path: str) -> list[bytes]:
        """The parts of the user's own modules that a definition needs; empty for installed packages."""
        code = OwnCode([path], list_own_folders())
        return [f"{name} {sha256}".encode() for name, sha256 in code.digests.items()]

    def _hash_state(self, value: object, path: str) -> Iterable[bytes]:
        """An instance: its class and pickled state."""
        cls = type(value)
        try:
            parts = _reduce_object(value)
            if isinstance(value, getattr(sys.modules.get("networkx"), "Graph", ())):
                function, arguments, state, *items = parts
                parts = function, arguments, _drop_graph_caches(cls, state), *items
            return [self.digest(part, f"{path}.{cls.__name__}") for part in parts]
        except Exception:  # a lock, a generator, an open file: anything may be raised
            self.unknown.append(f"{path}.{cls.__name__}".lstrip("."))
            return [f"{cls.__module__}.{cls.__qualname__}".encode()]


def _find_plain_form(value: object) -> object:
    """The value itself, unless it stands for a plain list or dict."""
    if is_omegaconf(value):  # a node also refers to the whole configuration, and to Hydra's time of day
        with suppress(ValueError):
            return to_plain(value)
        return sys.modules["omegaconf"].OmegaConf.to_container(value)  # a run cannot use what is missing
    return value


def _is_misnamed(definition: Any) -> bool:
    """Whether the user's code has the name of something else: after a reload, or by `functools.wraps`."""
    module = sys.modules[definition.__module__ or "builtins"]
    is_function = isinstance(definition, types.FunctionType)
    if not is_user_file(definition.__code__.co_filename if is_function else getattr(module, "__file__", None)):
        return False
    named: Any = module
    for name in definition.__qualname__.split("."):
        named = getattr(named, name, None)
    return getattr(named, "__func__", named) is not definition


def _reduce_object(value: Any) -> tuple[Any, ...]:
    for (module, name), ignored in _HASHED_BY_ATTRIBUTES.items():
        if _is_torch_subclass(type(value), module, name):
            return type(value), vars(value) | dict.fromkeys(ignored)
    if _is_torch_subclass(type(value), "nn", "Module") and hasattr(value, "parametrizations"):  # cannot be pickled
        return type(value).__bases__, vars(value)
    if value is os.environ:  # the variables that a function reads are among its settings
        return ()
    if isinstance(value, types.UnionType):  # `int | None`, and also `Optional[int]`
        return value.__args__
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):
        return (reduced,)
    function, arguments, *rest = reduced
    state, items, pairs = (*rest, None, None, None)[:3]
    return function, arguments, state, None if items is None else list(items), None if pairs is None else list(pairs)


def _drop_graph_caches(cls: type, state: object) -> object:
    """The state of a networkx graph as it is before anything reads `edges`, `degree` or another view.

    The user's own cached properties stay, because a script can assign a setting to one.
    """
    if not isinstance(state, dict):
        return state
    attributes = {}
    for name, attribute in state.items():
        member = inspect.getattr_static(cls, name, None)
        is_view = isinstance(member, cached_property) and member.func.__module__.startswith("networkx.")
        if not is_view:
            attributes[name] = attribute
    if attributes.get("__networkx_cache__"):  # results of algorithms
        attributes["__networkx_cache__"] = {}
    return attributes


def _is_torch_subclass(cls: type, module: str, name: str) -> bool:
    """issubclass() for a class of torch, which may not have been imported."""
    return issubclass(cls, getattr(sys.modules.get(f"torch.{module}"), name, ()))


def _hash_content(value: Any, hash_bytes: Callable[[Any], bytes]) -> Iterable[bytes] | None:
    """Type, shape and numbers of arrays and tensors, or the fingerprint of a Hugging Face data set; else None."""
    torch, numpy = sys.modules.get("torch"), sys.modules.get("numpy")
    if torch is not None and isinstance(value, torch.Tensor) and type(value) in (torch.Tensor, torch.nn.Parameter):
        if value.layout != torch.strided:
            sparse = value.detach().to_sparse_coo().coalesce()
            return [identify_object([sparse.indices(), sparse.values(), tuple(sparse.shape)]).digest.encode()]
        flat = value.detach().cpu().contiguous().reshape(-1)
        flat = flat.as_strided(flat.shape, (1,))  # a single number counts as contiguous with any stride
        return [
            str((value.dtype, tuple(value.shape))).encode(),
            hash_bytes(flat.view(torch.uint8).numpy()) if len(flat) else b"",
            *([b"frozen"] if type(value) is torch.nn.Parameter and not value.requires_grad else []),
        ]
    if torch is not None and isinstance(value, torch.dtype | torch.device | torch.layout):
        return [str(value).encode()]
    if numpy is not None and isinstance(value, numpy.ndarray | numpy.generic) and value.dtype != object:
        return [
            str((value.dtype, value.shape)).encode(),
            hash_bytes(numpy.ascontiguousarray(value).reshape(-1).view("u1")),
        ]
    if hasattr(type(value), "column_names") and isinstance(fingerprint := getattr(value, "_fingerprint", None), str):
        return [fingerprint.encode(), repr(getattr(value, "_format_columns", None)).encode()]
    return None


def _hash_bytes(content: Any) -> bytes:
    return hashlib.sha256(content).digest()


def _has_docstring(code: types.CodeType) -> bool:
    """Whether the first constant is a docstring, which Python keeps there."""
    first = code.co_consts[0] if code.co_consts else None
    used = (instruction.arg for instruction in dis.get_instructions(code) if instruction.opcode in dis.hasconst)
    return isinstance(first, str) and 0 not in used


def _read_settings(function: types.FunctionType, variables: Iterable[Any]) -> dict[str, Any]:
    """The current values of the environment variables, and attributes of the user's modules, that a function names."""
    names = {name for block in walk_code(function.__code__) for name in block.co_names}
    settings: dict[str, Any] = {}
    for module in variables:
        if isinstance(module, types.ModuleType) and is_user_file(vars(module).get("__file__")):
            settings |= {f"{module.__name__}.{name}": vars(module)[name] for name in names & vars(module).keys()}
    if names & {"environ", "getenv"}:
        texts = {text for block in walk_code(function.__code__) for text in block.co_consts if isinstance(text, str)}
        settings |= {f"${name}": value for name, value in os.environ.items() if name in texts - set(_RANK_VARIABLES)}
    return settings


def _hash_parts(parts: Iterable[bytes]) -> bytes:
    hasher = hashlib.sha256()
    for part in parts:
        hasher.update(len(part).to_bytes(8, "little") + part)
    return hasher.digest()


def digest_variables(value: object) -> dict[str, list[str]]:
    """The digests of the variables that an object's functions read, by name. Several variables can share a name.

    >>> list(digest_variables(lambda node, folder="a": folder))
    ['folder']
    """
    hasher = _VariableHasher()
    hasher.identify(value)
    return {name: sorted(digests) for name, digests in hasher.variables.items()}


class _VariableHasher(ObjectHasher):
    """Notes globals, enclosing variables, environment variables, default values and the keywords of partials."""

    def __init__(self) -> None:
        super().__init__(lambda content: hashlib.sha256(content).digest())
        self.variables: dict[str, set[str]] = {}

    def _split_value(self, value: object, path: str) -> Iterable[bytes]:
        if isinstance(value, partial):
            self._hash_variables(value.keywords, path)
        elif isinstance(value, FunctionType):
            names = value.__code__.co_varnames[: value.__code__.co_argcount]
            defaults = dict(zip(reversed(names), reversed(value.__defaults__ or ()), strict=False))
            self._hash_variables(defaults | (value.__kwdefaults__ or {}), path)
        return super()._split_value(value, path)

    def _hash_variables(self, variables: Mapping[str, Any], path: str) -> bytes:
        for name, value in variables.items():
            if not isinstance(value, FunctionType | type):  # their own variables are more telling
                self.variables.setdefault(name, set()).add(self.digest(value, path).hex())
        return super()._hash_variables(variables, path)
