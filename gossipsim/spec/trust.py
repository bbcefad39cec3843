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
from typing import Any

from gossipsim.spec.kinds import PACKAGES

_VALUES = ("bool", "int", "float", "complex", "str", "bytes", "list", "tuple", "dict", "set", "frozenset", "range")

COMPUTING = ("builtins", "cmath", "collections", "datetime", "decimal", "fractions", "math", "random", "statistics")
"""Modules of the standard library that only compute."""

_STANDARD_EXCEPTIONS = ("collections.namedtuple", "random._os", "random._urandom")

_DENIED = re.compile(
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


_LIBRARY = pathlib.Path(sysconfig.get_path("stdlib"))


_prefixes: ContextVar[tuple[str, ...]] = ContextVar("allowed_prefixes", default=())
"""The prefixes of `--allow`. Empty: no further limit."""


def allow_only(prefixes: Sequence[str]) -> None:
    """Restricts class paths to these prefixes and the parts of gossipsim. Empty: no such limit."""
    _prefixes.set(tuple(prefixes))


def allowed() -> tuple[str, ...]:
    """The prefixes of the last :func:`allow_only`."""
    return _prefixes.get()


def refusal_of_text(path: str) -> str | None:
    """Reason for rejecting a class path before importing it; None if there is none."""
    first, *others = path.split(".")
    private = [part for part in others if part.startswith("__")]
    if private or (first.startswith("__") and first != "__main__"):
        return f"'{path}': names that begin with two underscores are Python's own"
    return None if first == "gossipsim" else _refused(path, path)  # no module of ours does anything when imported


def refusal_of_object(path: str, found: Any) -> str | None:
    """Reason for rejecting an object, by the modules that define it and everything that it wraps."""
    if isinstance(found, ModuleType) or within(path, ["gossipsim.given"]):  # an object that this process was handed
        return None
    return next((wrong for home in homes(found) if (wrong := _refused(path, home))), None)


def homes(found: Any) -> Iterator[str]:
    """``module.name`` of an object and of everything that it wraps, as far as known.

    >>> import subprocess
    >>> list(homes(functools.partial(subprocess.run, "ls")))
    ['subprocess.run']
    """
    layers, seen = [found], set[int]()
    while layers:
        layer = layers.pop()
        if id(layer) in seen:
            continue
        seen.add(id(layer))
        if isinstance(layer, functools.partial):
            layers.append(layer.func)
            continue
        yield _home(layer)
        wrapped = inspect.getattr_static(layer, "__wrapped__", None)
        if callable(wrapped):
            layers.append(wrapped)


def _home(found: Any) -> str:
    module = getattr(found, "__module__", None)
    name = getattr(found, "__qualname__", None) or getattr(found, "__name__", None)
    if not isinstance(name, str):
        name = type(found).__qualname__
    if not isinstance(module, str):  # a method in C: of a class, an object or a module
        owner = getattr(found, "__objclass__", None) or getattr(found, "__self__", None) or found
        module = owner.__name__ if isinstance(owner, ModuleType) else getattr(owner, "__module__", None)
        module = module if isinstance(module, str) else type(owner).__module__
    return f"{module}.{name}"


def _refused(path: str, home: str) -> str | None:
    """Reason for rejecting a path; `home` is the path itself, or the place where its object is defined."""
    what = f"'{path}'" if path == home else f"'{path}' ({home})"
    top, _, inside = home.partition(".")
    if top == "gossipsim":
        packages = ", ".join(PACKAGES)
        return None if within(inside, PACKAGES) else f"{what} is not a part of an experiment; those are in {packages}"
    wrong = None
    if _is_standard(top):
        if top == "builtins":
            wrong = None if inside in _VALUES else f"of Python's builtins only {', '.join(_VALUES)} can be named"
        elif top not in COMPUTING or within(home, _STANDARD_EXCEPTIONS):
            wrong = f"of the standard library only {', '.join(COMPUTING)} can be named"
    elif _DENIED.fullmatch(home):
        wrong = "it can run, load, fetch or write anything"
    if wrong:
        return f"{what} is refused: {wrong}; if you need it, call it in a function of your own"
    if not allowed() or within(home, allowed()):
        return None
    return f"{what} is outside of what --allow names: {', '.join(allowed())}"


def within(path: str, prefixes: Sequence[str]) -> bool:
    """Whether a dotted path is one of the prefixes, or inside one.

    >>> within("torch.optim.SGD", ["torch.optim"]), within("torch.optimal.SGD", ["torch.optim"])
    (True, False)
    """
    return any(path == prefix or path.startswith(f"{prefix}.") for prefix in prefixes)


def _is_standard(name: str) -> bool:
    """Whether a top-level module is in the standard library, and not the user's file with the same name."""
    listed = name in sys.stdlib_module_names
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return listed
    if spec is None or spec.origin is None or not pathlib.Path(spec.origin).is_absolute():
        return listed
    return _LIBRARY in pathlib.Path(spec.origin).parents and "-packages" not in spec.origin
