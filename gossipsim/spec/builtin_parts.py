"""The names and class paths of the built-in parts."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable
from importlib import import_module

from gossipsim.spec.kinds import KINDS
from gossipsim.spec.topologies import TOPOLOGIES, get_topology_path

_FURTHER_MODULES = {"optimizer": ("torch.optim",), "schedule": ("gossipsim.optim", "torch.optim.lr_scheduler")}
"""Modules that are searched besides the package of a kind, whose names come first."""


def find_paths_by_name(name: str, kinds: Iterable[str] = KINDS) -> list[str]:
    """The class paths of the built-in parts with a name. There is at most one of each kind."""
    paths = (list_paths(kind).get(name) for kind in kinds if name.isidentifier())
    return list(dict.fromkeys(filter(None, paths)))


@functools.cache
def list_paths(kind: str) -> dict[str, str]:
    """Short name -> class path."""
    paths = list_topology_paths() if kind == "topology" else {}
    package = KINDS[kind].package
    own = [f"gossipsim.{package}"] if package else []
    for module in map(import_module, [*_FURTHER_MODULES.get(kind, ()), *own]):
        for name, member in inspect.getmembers(module):  # unlike vars, it imports lazy exports
            # gossipsim.optim also exports Adam, which keeps the path that it has in torch.
            is_defined_here = str(getattr(member, "__module__", "")).startswith(module.__name__)
            if is_defined_here and name in getattr(module, "__all__", [name]) and _is_part(kind, member):
                paths[name] = f"{module.__name__}.{name}"
    return paths


def _is_part(kind: str, target: object) -> bool:
    """Whether a member of a package can be of a kind. Only building a function shows what it returns."""
    if inspect.isclass(target):
        return KINDS[kind].problem(target) is None
    return inspect.isfunction(target)


def list_topology_paths() -> dict[str, str]:
    """The names of `gossipsim topology`, such as "one_peer_exponential", with their class paths."""
    return {topology.name: get_topology_path(topology.name) for topology in TOPOLOGIES}
