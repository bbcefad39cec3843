"""Short names of built-in parts: "GradientTracking" stands for "gossipsim.strategies.GradientTracking".

They are expanded before anything is checked or hashed, so both spellings give the same run. So are the class paths of
gossip-fw-bench, such as "optim.muon.Muon".
"""

from __future__ import annotations

import inspect
import pkgutil
import re
from collections.abc import Iterable, Mapping
from importlib import import_module
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING, Any

from gossipsim.spec.kinds import KINDS, find_paths_by_name, list_paths, list_topology_paths
from gossipsim.spec.locate import locate_or_none
from gossipsim.utils.text import did_you_mean, suggest_method

if TYPE_CHECKING:
    from gossipsim.spec.annotations import Schema

_PREDECESSOR_PATH = re.compile(r"(?P<package>tasks|models|optim|trainers|distributed)\.(?P<module>\w+)\.(?P<name>\w+)")

_MIN_SIMILARITY = 0.75
"""Misspelled names are above it, and most names of different parts are below."""

_MAX_MENTIONS = 2
"""A word that more descriptions have is not the name of a method."""


def expand_short_name(kind: str, spec: Any) -> Any:
    """A spec with the class path in place of a short name, also for its schedule. Anything else is unchanged.

    >>> expand_short_name("optimizer", {"class": "Adam", "schedule": "StepLR"})
    {'class': 'torch.optim.Adam', 'schedule': 'torch.optim.lr_scheduler.StepLR'}
    """
    if isinstance(spec, str):
        return next(iter(find_builtin_paths(spec, [kind])), spec)
    if not isinstance(spec, Mapping) or not isinstance(spec.get("class"), str):
        return spec
    expanded = {**spec, "class": expand_short_name(kind, spec["class"])}
    if "schedule" in spec:
        expanded["schedule"] = expand_short_name("schedule", spec["schedule"])
    return expanded


def find_builtin_paths(name: str, kinds: Iterable[str] = KINDS) -> list[str]:
    """The class paths of the built-in parts for a short name, or for a path of gossip-fw-bench."""
    return find_paths_by_name(_shorten_predecessor_path(name), kinds)


def _shorten_predecessor_path(path: str) -> str:
    """The class's name for a path of gossip-fw-bench, unless the user has such a module. Other paths are unchanged."""
    match = _PREDECESSOR_PATH.fullmatch(path)
    if match is None or locate_or_none(path) is not None:
        return path
    # A module that fails to import, or lacks the class, is still the user's. A folder of task directories is not.
    package = PathFinder.find_spec(match["package"])
    if package is None:
        return match["name"]
    folders = package.submodule_search_locations
    if folders is None or match["module"] in {module.name for module in pkgutil.iter_modules(list(folders))}:
        return path
    return match["name"]


def expand_param_name(name: str, expected: Schema) -> str:
    """The class path for a short name in the params of another part. Other and ambiguous names are unchanged.

    Args:
        expected: The schema of the param, which tells the set L1 from the regularizer L1.
    """
    paths = find_builtin_paths(name, list_expected_kinds(expected)) or find_builtin_paths(name)
    return paths[0] if len(paths) == 1 else name


def list_expected_kinds(expected: Schema) -> list[str]:
    """The kinds of parts that a param with this schema takes."""
    classes = {getattr(member.get("instance"), "__name__", "") for member in expected.get("anyOf", [expected])}
    return [kind for kind, definition in KINDS.items() if classes.intersection(definition.annotations)]


def describe_unknown_name(kind: str, name: str) -> str:
    """The error message for a name that no built-in part of a kind has, with the most specific remedy."""
    problem = f"'{name}' is not the name of {KINDS[kind].noun}"
    paths = list_paths(kind)
    if kind == "topology" and name.endswith("_graph") and hasattr(import_module("networkx"), name):
        return f"{problem}; write 'networkx.{name}'"
    if kind in ("strategy", "optimizer"):
        hint = suggest_method(name, paths)
    else:
        hint = did_you_mean(name, paths, similarity=_MIN_SIMILARITY)
    if hint:
        return problem + hint
    if 0 < len(mentions := _find_mentions(name, paths)) <= _MAX_MENTIONS:
        return f"{problem}; the manual mentions it under {' and '.join(mentions)}"
    if name.isidentifier():
        problem += f"; if it is your own class, add its module, as in 'my_parts.{name}'"
    return f"{problem}; these are built in: {', '.join(_list_main_names(kind))}"


def _find_mentions(name: str, paths: Mapping[str, str]) -> list[str]:
    """The classes whose modules describe a published name, as that of DiLoCo describes FedAdam."""
    mentions = []
    for short_name, target in _load_parts(paths).items():
        module = inspect.getmodule(target)
        if name != name.lower() and re.search(rf"\b{re.escape(name)}\b", getattr(module, "__doc__", None) or ""):
            mentions.append(short_name)
    return mentions


def _list_main_names(kind: str) -> list[str]:
    """The names of a kind, without helper functions and without second names of topologies."""
    if kind == "topology":
        return list(list_topology_paths())
    parts = _load_parts(list_paths(kind))
    classes = {name: target for name, target in parts.items() if inspect.isclass(target)}
    return [name for name, cls in classes.items() if KINDS[kind].belongs(cls) and not is_base_class(cls)]


def is_base_class(target: type) -> bool:
    """Whether a class is a protocol or a base class."""
    name = f"{target.__module__}.{target.__name__}"
    bases = {
        "gossipsim.optim.constrained.ConstrainedOptimizer",
        "gossipsim.optim.constraints.base.ConstraintSet",
        "gossipsim.optim.constraints.base.Scaled",
        "torch.optim.optimizer.Optimizer",
    }
    return getattr(target, "_is_protocol", False) or inspect.isabstract(target) or name in bases


def _load_parts(paths: Mapping[str, str]) -> dict[str, Any]:
    return {name: pkgutil.resolve_name(path) for name, path in paths.items()}
