"""Finds the object of a class path."""

from __future__ import annotations

import importlib
import pathlib
import pkgutil
import re
import sys
from types import ModuleType
from typing import Any

from gossipsim.spec.kinds import find_paths_by_name
from gossipsim.spec.stored_paths import GIVEN, OWN_LOOP
from gossipsim.spec.trust import find_object_refusal, find_path_refusal, get_allowed_prefixes
from gossipsim.utils.import_path import get_import_path, get_locate_cache
from gossipsim.utils.text import did_you_mean, format_install_hint, suggest_method
from gossipsim.utils.user_code import loaded_by_command

UNIX_MODULES = ("fcntl", "resource")
"""Modules of the standard library that gossipsim needs, and that Windows does not have."""

NEEDS_UNIX = (
    "training requires Linux or macOS; on Windows, install gossipsim in WSL (wsl --install) and run it there; "
    "report, table, export and gossipsim.load also work on Windows"
)

_MAX_LISTED_NAMES = 12

_USUAL_LIBRARIES = ("gossipsim", "torch", "torchvision", "torchmetrics", "networkx", "transformers", "timm", "numpy")

_USUAL_ALIASES = {"nx": "networkx", "gs": "gossipsim", "nn": "torch.nn", "np": "numpy"}

_MIN_SIMILARITY = 0.75
"""Two swapped letters in a name of four are just within it."""


class LocateError(LookupError):
    """An invalid or rejected class path. The message has the wrong part and close names."""


def locate(path: str) -> Any:
    """The class or function that a dotted path names.

    Raises:
        LocateError: if a module or attribute does not exist, an import fails, or :mod:`gossipsim.spec.trust` rejects
            the path.

    >>> locate("collections.OrderedDict").__name__
    'OrderedDict'
    >>> locate("collections.OrderdDict")
    Traceback (most recent call last):
    gossipsim.spec.locate.LocateError: 'collections' has no 'OrderdDict' (did you mean 'OrderedDict'?)
    """
    if path.startswith(GIVEN):  # a cache would keep the caller's objects alive
        return _locate_given(path)
    if path.startswith(OWN_LOOP):
        raise LocateError("this run was trained by a script's own loop; run that script to repeat it")
    cache, key = get_locate_cache(), (path, get_allowed_prefixes())
    if key not in cache:
        cache[key] = _resolve_path(path)
    return cache[key]


def locate_or_none(path: str) -> Any:
    """As :func:`locate`, but None for an invalid path, whose error is reported elsewhere."""
    try:
        return locate(path)
    except LocateError:
        return None


def _locate_given(path: str) -> Any:
    from gossipsim.spec.given import find_factory  # which builds on this module

    factory = find_factory(path)
    if factory is None:
        raise LocateError(f"'{path}' was given as a Python object, which only exists while its script or notebook runs")
    return factory


def _resolve_path(path: str) -> Any:
    parts = path.split(".")
    if len(parts) < 2 or not all(part.isidentifier() for part in parts):
        suggestion = "' or '".join(find_paths_by_name(path))
        hint = f": write '{suggestion}'" if suggestion else " such as 'torch.optim.SGD'"
        raise LocateError(f"'{path}' is not a dotted path{hint}")
    if refusal := find_path_refusal(path):
        raise LocateError(refusal)
    if parts[0] not in _USUAL_LIBRARIES:
        loaded_by_command.add(parts[0])
    target: Any = _import_module(parts[0])
    if target is None:
        raise LocateError(_describe_missing_module(path))
    for position, part in enumerate(parts[1:], start=1):
        parent, owner = target, ".".join(parts[:position])
        target = _get_member(parent, owner, part)
        if target is None:
            raise LocateError(f"'{owner}' has no '{part}'{_suggest_members(parent, part)}")
    if refusal := find_object_refusal(path, target):
        raise LocateError(refusal)
    return target


def _describe_missing_module(path: str) -> str:
    """Suggests a module of the user or a usual library. Among all installed modules, some name is always similar."""
    module, *_, name = path.split(".")
    if module in _USUAL_ALIASES:
        return f"no module '{module}'; write its full name: '{_USUAL_ALIASES[module]}{path.removeprefix(module)}'"
    if module in _USUAL_LIBRARIES:
        return f"the package '{module}' is not installed: {format_install_hint(module)}"
    own = [found.name for found in pkgutil.iter_modules(get_import_path()) if found.name != module]
    if hint := did_you_mean(module, [*own, *_USUAL_LIBRARIES], similarity=_MIN_SIMILARITY):
        return f"no module '{module}'{hint}"
    problem = f"no module '{module}' was found in the experiment file's folder, the working directory or any package"
    if builtin_paths := find_paths_by_name(name):
        return f"{problem} (did you mean '{builtin_paths[0]}'?)"
    return problem


def _get_member(parent: object, owner: str, name: str) -> Any:
    try:
        member = getattr(parent, name, None)
    except Exception as error:  # a lazy module or a descriptor may raise anything
        if isinstance(error, ModuleNotFoundError) and error.name in UNIX_MODULES:
            raise
        raise LocateError(f"reading '{owner}.{name}' failed: {_describe_error(error)}") from error
    if member is None and isinstance(parent, ModuleType) and hasattr(parent, "__path__"):
        return _import_module(f"{owner}.{name}")
    return member


def _import_module(module: str) -> ModuleType | None:
    """The module; None if it does not exist."""
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name == module:
            return None
        if error.name in UNIX_MODULES:
            raise
        raise LocateError(f"importing '{module}' failed: {_describe_error(error)}") from error
    except (Exception, SystemExit) as error:  # the user's module may raise anything
        raise LocateError(f"importing '{module}' failed: {_describe_error(error)}") from error


def _describe_error(error: BaseException) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split()) + explain_shadowing(error)


def explain_shadowing(error: BaseException) -> str:
    """Hint for an error caused by a module of the user that hides another one, such as Python's html."""
    others = [folder for folder in sys.path if str(pathlib.Path(folder).absolute()) not in get_import_path()]
    hidden = set(sys.stdlib_module_names) | {module.name for module in pkgutil.iter_modules(others)}
    files = [
        pathlib.Path(folder, module.name if module.ispkg else f"{module.name}.py")
        for folder in get_import_path()
        for module in pkgutil.iter_modules([folder])
        if module.name in hidden and re.search(rf"\b{module.name}\b", str(error))
    ]
    return "".join(f"; {file} hides another module of that name: rename it" for file in files)


def _suggest_members(parent: object, name: str) -> str:
    names = {*dir(parent), *getattr(parent, "__all__", ())}
    if isinstance(parent, ModuleType):
        names |= {module.name for module in pkgutil.iter_modules(getattr(parent, "__path__", []))}
    public = sorted(member for member in names if not member.startswith("_"))
    has_methods = getattr(parent, "__name__", None) in ("gossipsim.strategies", "gossipsim.optim", "torch.optim")
    hint = suggest_method(name, public) if has_methods else did_you_mean(name, public)
    if hint or not 0 < len(public) <= _MAX_LISTED_NAMES:
        return hint
    return f"; it has {', '.join(public)}"
