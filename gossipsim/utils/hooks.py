"""Functions of higher packages that lower ones call by name, such as the one behind ``Run.model()``.

`gossipsim/__init__.py` registers them, so a lower package depends on nothing above it.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

_PATHS: dict[str, str] = {}


def register_hook(name: str, path: str) -> None:
    """Registers the function with this dotted path, which is imported when it is first called."""
    _PATHS[name] = path


def get_hook(name: str) -> Callable[..., Any]:
    """The function registered under a name."""
    module, _, function = _PATHS[name].rpartition(".")
    target: Callable[..., Any] = getattr(import_module(module), function)
    return target
