"""Dotted paths into an experiment document: overrides, and the cells of grid and zip."""

from __future__ import annotations

import copy
import inspect
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from gossipsim.spec.config.json_source import MAX_DEPTH
from gossipsim.spec.config.models import (
    COMPONENT_ADAPTERS,
    DEFAULT_PARTITION,
    DEFAULT_STRATEGY,
    DEFAULT_TOPOLOGY,
    DEFAULT_TRAINER,
    DEFAULT_WEIGHTS,
    ONE_NODE_TOPOLOGY,
    SECTION_ADAPTERS,
    suggest_full_path,
)
from gossipsim.spec.locate import locate, locate_or_none
from gossipsim.spec.short_names import expand_short_name, find_builtin_paths
from gossipsim.spec.signature import SPEC_KEYS
from gossipsim.utils.spelling import get_spelling
from gossipsim.utils.text import Mismatch, Path, describe_value, did_you_mean

OWN_WEIGHTS = "gossipsim.network.Own"

NETWORK_SPECS = ("topology", "weights", "links", "compression")
"""The specs of a network; the last two are optional."""

ATTACKS = {
    "sign_flip": "SignFlip",
    "noise": "Noise",
    "alie": "ALittleIsEnough",
    "dissensus": "Dissensus",
    "ipm": "InnerProductManipulation",
    "label_flip": "LabelFlip",
}
"""Short names of the attacks in gossipsim.network."""

TUNED_SECTIONS = ("strategy", "trainer")
"""The prefixes of a candidate's tuned values that do not belong to its optimizer."""

NAMED_AXES = {"problem": "task", "method": "optimizer"}
"""The keys of `zip` that name its positions, and the label that each replaces."""


_SCHEDULE_KEYS = (*SPEC_KEYS, "every")
_OPTIMIZER_KEYS = (*SPEC_KEYS, "schedule", "clip_grad_norm", "decay_only")
_NETWORK_KEYS = ("nodes", *NETWORK_SPECS, "byzantine", "average_buffers")
_ALL_SPEC_KEYS = {*_SCHEDULE_KEYS, *_OPTIMIZER_KEYS, "tune"}


def fill_defaults(document: dict[str, Any], network_is_used: bool) -> None:
    """Fills in default sections in place. Without a network there is one node."""
    document.setdefault("trainer", DEFAULT_TRAINER)
    document.setdefault("strategy", DEFAULT_STRATEGY)
    document.setdefault("partition", DEFAULT_PARTITION)
    if document.get("network") is None:
        document["network"] = {} if network_is_used else {"nodes": 1, "topology": ONE_NODE_TOPOLOGY}
    if isinstance(document["network"], dict):
        document["network"].setdefault("topology", DEFAULT_TOPOLOGY)
        document["network"].setdefault("weights", DEFAULT_WEIGHTS)


def expand_section_names(sections: dict[str, Any]) -> None:
    """Replaces the short names of built-in parts by their class paths, in place."""
    for kind in ("trainer", "strategy", "partition"):
        sections[kind] = expand_short_name(kind, sections[kind])
    if isinstance(network := sections["network"], dict):
        network |= {kind: expand_short_name(kind, network[kind]) for kind in NETWORK_SPECS if kind in network}


def use_topology_weights(network: Any) -> None:
    """Replaces the default weights by those of a topology that has a method ``matrix(round)``."""
    topology = network.get("topology") if isinstance(network, dict) else None
    path = topology.get("class") if isinstance(topology, dict) else topology
    if not isinstance(path, str) or not _defines_weights(path):
        return
    weights = network["weights"]
    network["weights"] = {**weights, "class": OWN_WEIGHTS} if isinstance(weights, dict) else OWN_WEIGHTS


def _defines_weights(path: str) -> bool:
    """Whether a class, or the return annotation of a function, has a method ``matrix``. Invalid paths do not count."""
    try:
        cls = locate(path)
        if not inspect.isclass(cls):
            cls = inspect.get_annotations(cls, eval_str=True).get("return")
    except Exception:  # a user's module may raise anything
        return False
    return inspect.isclass(cls) and callable(getattr(cls, "matrix", None))


def split_document_path(dotted: str) -> tuple[str, ...]:
    """The keys of a dotted path; the keys of grid, zip and tune are dotted themselves."""
    for outer in (("grid",), ("zip",), ("optimizer", "tune"), ("strategy", "tune")):
        inner = dotted.removeprefix(".".join(outer) + ".")
        if inner not in (dotted, ""):
            return (*outer, inner)
    return tuple(dotted.split("."))


def find_path_problem(dotted: str, other_keys: tuple[str, ...] = ()) -> str | None:
    """Error message for an invalid path, with the allowed keys; `other_keys` are only for overrides."""
    if dotted.count(".") >= MAX_DEPTH:
        return f"a path has at most {MAX_DEPTH} parts"
    parts = split_document_path(dotted)
    first, rest = parts[0], parts[1:]
    allowed = (*SECTION_ADAPTERS, *COMPONENT_ADAPTERS, *other_keys)
    if first not in allowed:
        if first in ("seed", "seeds"):
            return f"'{first}' cannot be swept; seeds are always crossed: list them in 'seeds'"
        hint = suggest_full_path(dotted) or did_you_mean(first, allowed)
        return f"unknown key '{first}'{hint}; allowed: {', '.join(allowed)}"
    if first in other_keys:
        return None
    if first in ("optimizer", *TUNED_SECTIONS) and rest[:1] == ("tune",) and parts != ("trainer", "tune"):
        return None if other_keys else "'tune' lists candidates itself; give the values there"
    if parts == ("trainer", "tune"):  # in a zip, each method can have its own candidates
        return None
    if first == "network" and rest:
        if rest[0] not in _NETWORK_KEYS:
            return (
                f"network has no '{rest[0]}'{did_you_mean(rest[0], _NETWORK_KEYS)}; allowed: {', '.join(_NETWORK_KEYS)}"
            )
        if rest[0] == "nodes":
            return f"network.nodes is a number and has no '{rest[1]}'" if rest[1:] else None
        if rest[0] == "average_buffers":
            return f"network.average_buffers is a boolean and has no '{rest[1]}'" if rest[1:] else None
        if rest[0] == "byzantine":
            return None  # its keys are checked in each cell
        first, rest = f"network.{rest[0]}", rest[1:]
    problem = None if first == "network" else _find_spec_key_problem(first, rest)
    return problem or ("an empty key" if "" in parts else None)


def add_grid_remedy(problems: Iterable[tuple[Path, str]]) -> list[tuple[Path, str]]:
    """The errors of a section, with the remedy for each list that stands in place of a single value."""
    completed = []
    for path, message in problems:
        is_list_for_one = isinstance(message, Mismatch) and message.is_list_for_one
        completed.append((path, message + advise_sweep() if is_list_for_one else message))
    return completed


def advise_sweep() -> str:
    if get_spelling().name_argument is None:
        return '; to compare several values, list them in "grid"'
    return "; to compare several values, pass gs.sweep(a, b, ...) instead of a list"


def _find_spec_key_problem(spec: str, rest: tuple[str, ...]) -> str | None:
    if not rest:
        return None
    keys = {"optimizer": _OPTIMIZER_KEYS, "optimizer.schedule": _SCHEDULE_KEYS}.get(spec, SPEC_KEYS)
    if rest[0] not in keys:
        params_hint = f"; did you mean '{spec}.params.{'.'.join(rest)}'? Allowed"
        hint = did_you_mean(rest[0], keys)
        return f"{spec} has no '{rest[0]}'{f'{hint}; allowed' if hint else params_hint}: {', '.join(keys)}"
    if rest[0] == "schedule":
        return _find_spec_key_problem(f"{spec}.schedule", rest[1:])
    if rest[1:] and rest[0] != "params":
        return f"{spec}.{rest[0]} is a {'number' if rest[0] == 'clip_grad_norm' else 'string'} and has no '{rest[1]}'"
    return None


def get_tuned_path(key: str) -> tuple[str, ...]:
    """The path in a run of a candidate's tuned value, such as "lr" or "strategy.gamma"."""
    part, *inner = key.split(".")
    return (part, "params", *inner) if part in TUNED_SECTIONS and inner else ("optimizer", "params", part, *inner)


def is_spec_path(dotted: str) -> bool:
    """Whether a bare string at this path is a class path."""
    nested_paths = (*(f"network.{part}" for part in NETWORK_SPECS), "network.byzantine.attack", "optimizer.schedule")
    return dotted in nested_paths or (dotted in (*SECTION_ADAPTERS, *COMPONENT_ADAPTERS) and dotted != "network")


def set_at_path(document: Any, path: Path, value: Any) -> str | None:
    """Sets a value in place, creating missing objects and turning bare strings into specs. Returns an error message."""
    container = document
    for depth, part in enumerate(path):
        index = part
        if isinstance(container, list):
            if not str(part).isdigit() or int(part) >= len(container):
                return f"'{join_path(path[:depth])}' is a list of {len(container)} and has no '{part}'"
            index = int(part)
        elif not isinstance(container, dict):
            return f"'{join_path(path[:depth])}' is {describe_value(container)} and has no '{part}'"
        if depth == len(path) - 1:
            container[index] = copy.deepcopy(value)
            return None
        child = container.get(index) if isinstance(container, dict) else container[int(index)]
        if child is None:
            child = {}
        elif isinstance(child, str) and path[depth + 1] in _ALL_SPEC_KEYS:
            is_param = "params" in path[: depth + 1]
            if not is_param or _is_class_name(child):
                child = {"class": child}
        container[index] = child
        container = child
    return None


def _is_class_name(text: str) -> bool:
    """Whether a string among params names a built-in part, or is the import path of a class or function."""
    return bool(find_builtin_paths(text)) or callable(locate_or_none(text))


def join_path(path: Path) -> str:
    return ".".join(map(str, path))


def count_cells(grid: Mapping[str, list[Any]], paired: Mapping[str, list[Any]]) -> int:
    """The number of cells, without building them."""
    return math.prod(map(len, grid.values())) * len(next(iter(paired.values()), [None]))


def iter_cells(grid: Mapping[str, list[Any]], paired: Mapping[str, list[Any]]) -> Iterator[dict[Path, Any]]:
    """Cells as {("grid" | "zip", dotted path, position in its list): value}, in order.

    The grid's first key is the slowest, the pairs of zip are the fastest.
    """
    axes: list[list[dict[Path, Any]]] = [
        [{("grid", key, i): value} for i, value in enumerate(values)] for key, values in grid.items()
    ]
    if paired:
        length = len(next(iter(paired.values())))
        axes.append([{("zip", key, i): values[i] for key, values in paired.items()} for i in range(length)])
    for choice in itertools.product(*axes):
        yield {location: value for part in choice for location, value in part.items()}
