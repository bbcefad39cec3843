"""Restricts class paths: rejects known ways to run other code and, with ``--allow``, everything that is not listed.

A path is checked as text before anything is imported, and again by the module that defines the object:
``torch.os.system`` is ``posix.system``. Importing a module runs it, so this prevents accidents; it is not a sandbox.
See SECURITY.md.
"""

from __future__ import annotations

import functools
import importlib.util
import inspect
import pathlib
import re
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from types import ModuleType

from gossipsim.spec.kinds import PACKAGES
from gossipsim.utils.spelling import spell_option

_ALLOWED_BUILTINS = (
    "bool",
    "int",
    "float",
    "complex",
    "str",
    "bytes",
    "list",
    "tuple",
    "dict",
    "set",
    "frozenset",
    "range",
)

ALLOWED_STDLIB_MODULES = (
    "builtins",
    "cmath",
    "collections",
    "datetime",
    "decimal",
    "fractions",
    "math",
    "random",
    "statistics",
)
"""Modules of the standard library that only compute."""

_DENIED_STDLIB_NAMES = ("collections.namedtuple", "random._os", "random._urandom")

_DENIED_PATHS = re.compile(
    r"""(
    torch\.(_classes|_dynamo|_inductor|_ops|classes|distributed|export|fx|hub|jit\.(_serialization|load)|library|load
        |multiprocessing|onnx|ops|package|profiler|save|serialization|testing)
    |torch\.utils\.(benchmark|bottleneck|bundled_inputs|collect_env|cpp_backtrace|cpp_extension|hipify|mobile_optimizer
        |model_dump|model_zoo|tensorboard|viz)
    |numpy\.(DataSource|ctypeslib|distutils|f2py|lib\.format|memmap|testing)
    |pandas\.(core\.computation|eval|io|read_pickle)
    |networkx\.(drawing|nx_\w+|utils\.configs)
    |(PIL|matplotlib|networkx|numpy|pandas|plotly|scipy|torch|torchvision)\.(\w+\.)*(draw|dump|save|to_pickle|write)\w*
    |Cython|IPython|_pytest|aiohttp|cffi|click|cloudpickle|cython|dask|debugpy|dill|execnet|filelock|fsspec|httpx|hydra
    |hypothesis|importlib_metadata|importlib_resources|ipykernel|jinja2|joblib|jupyter_client|llvmlite|mpi4py|mypy|numba
    |numexpr|paramiko|pexpect|pip|pkg_resources|playwright|plumbum|psutil|ptyprocess|pydantic|pytest|pyximport|requests
    |ruamel|selenium|setuptools|submitit|sympy|tensorboard|trackio|typer|urllib3|wandb|websockets|yaml|zmq
    )(\..*)?""",
    re.VERBOSE,
)
"""Parts of other libraries that run, load, download or write arbitrary things."""


_STDLIB_FOLDER = pathlib.Path(sysconfig.get_path("stdlib"))


_prefixes: ContextVar[tuple[str, ...]] = ContextVar("allowed_prefixes", default=())
"""The prefixes of `--allow`. Empty: no further limit."""


def allow_only(prefixes: Sequence[str]) -> None:
    """Restricts class paths to these prefixes and the parts of gossipsim. Empty: no such limit."""
    _prefixes.set(tuple(prefixes))


def get_allowed_prefixes() -> tuple[str, ...]:
    """The prefixes of the last :func:`allow_only`."""
    return _prefixes.get()


def find_path_refusal(path: str) -> str | None:
    """Reason for rejecting a class path before importing it; None if there is none."""
    first, *others = path.split(".")
    private = [part for part in others if part.startswith("__")]
    if private or (first.startswith("__") and first != "__main__"):
        return f"'{path}': names that begin with two underscores are Python's own"
    if first == "gossipsim":  # no module of ours does anything when imported
        return None
    return _explain_refusal(path, path)


def find_object_refusal(path: str, target: object) -> str | None:
    """Reason for rejecting an object, by the modules that define it and everything that it wraps."""
    if isinstance(target, ModuleType):
        return None
    refusals = (_explain_refusal(path, defining_path) for defining_path in iter_defining_paths(target))
    return next(filter(None, refusals), None)


def iter_defining_paths(target: object) -> Iterator[str]:
    """``module.name`` of an object and of everything that it wraps, as far as known.

    >>> import subprocess
    >>> list(iter_defining_paths(functools.partial(subprocess.run, "ls")))
    ['subprocess.run']
    """
    layers, seen = [target], set[int]()
    while layers:
        layer = layers.pop()
        if id(layer) in seen:
            continue
        seen.add(id(layer))
        if isinstance(layer, functools.partial):
            layers.append(layer.func)
            continue
        yield _get_defining_path(layer)
        wrapped = inspect.getattr_static(layer, "__wrapped__", None)
        if callable(wrapped):
            layers.append(wrapped)


def _get_defining_path(target: object) -> str:
    module = getattr(target, "__module__", None)
    name = getattr(target, "__qualname__", None) or getattr(target, "__name__", None)
    if not isinstance(name, str):
        name = type(target).__qualname__
    if not isinstance(module, str):  # a method in C: of a class, an object or a module
        owner = getattr(target, "__objclass__", None) or getattr(target, "__self__", None) or target
        module = owner.__name__ if isinstance(owner, ModuleType) else getattr(owner, "__module__", None)
        module = module if isinstance(module, str) else type(owner).__module__
    return f"{module}.{name}"


def _explain_refusal(path: str, defining_path: str) -> str | None:
    """Reason for rejecting a path; `defining_path` is the path itself, or the place where its object is defined."""
    subject = f"'{path}'" if path == defining_path else f"'{path}' ({defining_path})"
    top, _, subpath = defining_path.partition(".")
    if top == "gossipsim":
        if has_prefix(subpath, PACKAGES):
            return None
        return f"{subject} is not a part of an experiment; those are in {', '.join(PACKAGES)}"
    reason = None
    if _is_stdlib_module(top):
        if top == "builtins" and subpath not in _ALLOWED_BUILTINS:
            reason = f"of Python's builtins only {', '.join(_ALLOWED_BUILTINS)} can be named"
        elif top not in ALLOWED_STDLIB_MODULES or has_prefix(defining_path, _DENIED_STDLIB_NAMES):
            reason = f"of the standard library only {', '.join(ALLOWED_STDLIB_MODULES)} can be named"
    elif _DENIED_PATHS.fullmatch(defining_path):
        reason = "it can run, load, fetch or write anything"
    if reason:
        return f"{subject} is refused: {reason}; if you need it, call it in a function of your own"
    if not get_allowed_prefixes() or has_prefix(defining_path, get_allowed_prefixes()):
        return None
    return f"{subject} is outside of what {spell_option('allow')} names: {', '.join(get_allowed_prefixes())}"


def has_prefix(path: str, prefixes: Sequence[str]) -> bool:
    """Whether a dotted path is one of the prefixes, or inside one.

    >>> has_prefix("torch.optim.SGD", ["torch.optim"]), has_prefix("torch.optimal.SGD", ["torch.optim"])
    (True, False)
    """
    return any(path == prefix or path.startswith(f"{prefix}.") for prefix in prefixes)


def _is_stdlib_module(name: str) -> bool:
    """Whether a top-level module is in the standard library, and not the user's file with the same name."""
    listed = name in sys.stdlib_module_names
    try:
        spec = importlib.util.find_spec(name)
    except ImportError, ValueError:
        return listed
    if spec is None or spec.origin is None or not pathlib.Path(spec.origin).is_absolute():
        return listed
    return _STDLIB_FOLDER in pathlib.Path(spec.origin).parents and "-packages" not in spec.origin
