"""Which parts a swept, tuned or overridden parameter applies to.

A part without the parameter skips it, as SGD skips the radius of Frank-Wolfe's ball. A parameter that no part has is
skipped by none, so the checks of the specs report it as misspelled.

A *root* holds specs under their keys in a run, such as ``{"optimizer": spec}``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from gossipsim.spec.build import is_spec
from gossipsim.spec.config.names import format_spec, shorten_paths
from gossipsim.spec.config.origins import Anchor, Issue
from gossipsim.spec.config.sweep import ATTACKS, is_spec_path, join_path
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.short_names import expand_short_name
from gossipsim.spec.signature import expand_class_paths, is_optimizer_path, read_accepted_params
from gossipsim.utils.text import did_you_mean

Keys = tuple[str, ...]


class MissingParam(NamedTuple):
    """A parameter that a part lacks, and those that it has."""

    part: str
    name: str
    accepted: Sequence[str] = ()


class Scope:
    """Decides which parts skip a parameter, and remembers them for the header.

    Args:
        list_accepted: Lists the paths that any cell sets in a part that has them. It visits all cells, so it is only
            called if a part lacks one.

    Attributes:
        warnings: About the names that a part lacks in its own `tune`.
    """

    def __init__(self, list_accepted: Callable[[], set[Keys]] = set) -> None:
        self._list_accepted = cache(list_accepted)
        self._skipped: dict[str, dict[str, None]] = {}  # name of a part -> dotted paths, in order
        self.warnings: list[Issue] = []

    def skips(self, root: Mapping[str, Any], path: Keys) -> bool:
        missing = find_missing_param(root, path)
        if missing is None or path not in self._list_accepted():
            return False
        self._skipped.setdefault(missing.part, {})[join_path(path)] = None
        return True

    def warn_untuned(self, root: Mapping[str, Any], path: Keys, anchor: Anchor) -> None:
        """Notes that a part has skipped a tuned parameter which was written for it alone."""
        missing = find_missing_param(root, path)
        assert missing is not None
        hint = did_you_mean(missing.name, missing.accepted)
        if not hint and missing.name == "step_size" and "lr" in missing.accepted:  # copied from Frank-Wolfe
            hint = " (did you mean 'lr'?)"
        message = f"{missing.part} takes no '{missing.name}'{hint}, so these values are not tried"
        if missing.accepted and not hint:
            message += f"; it takes {', '.join(missing.accepted)}"
        warning = Issue(anchor.path, message, anchor.to_origin(anchor.path), name="unused-setting")
        if warning not in self.warnings:
            self.warnings.append(warning)

    def describe(self, grid: Iterable[str]) -> Iterator[str]:
        """A line for each part that has skipped a parameter."""
        for part, paths in self._skipped.items():
            names = " or ".join(shorten_paths(list(paths)))
            if paths.keys() <= set(grid):
                yield f"{part} has no {names}, so it runs once instead of once per value"
            else:
                yield f"{part} has no {names}, and runs without it"


def find_missing_param(root: Mapping[str, Any], path: Keys) -> MissingParam | None:
    """The outermost part on a path that lacks its parameter; None if the path fits, or if that is not known.

    >>> find_missing_param({"optimizer": "SGD"}, ("optimizer", "params", "constraint", "params", "radius")).part
    'SGD'
    """
    if "params" not in path or _is_in_tuned_part(root, path):
        return None
    value: Any = root
    for depth, key in enumerate(path[:-1]):
        if key == "params":
            kind = path[depth - 1]
            if is_spec_path(join_path(path[:depth])):
                value = _expand_names(kind, value)
            name = path[depth + 1]
            accepted = _list_params(kind, value["class"]) if _names_class(value) else None
            if accepted is not None and name not in accepted:
                return MissingParam(format_spec({"class": value["class"], "name": value.get("name")}), name, accepted)
            if value is None or (isinstance(value, Mapping) and "class" not in value):
                return MissingParam(f"a cell without {kind}", name)
        if isinstance(value, list):
            return None
        value = value.get(key) if isinstance(value, Mapping) else None
    return None


def _names_class(value: Any) -> bool:
    """Specs are checked only after their values are set, so a class may still be anything."""
    return is_spec(value) and isinstance(value["class"], str)


def _expand_names(kind: str, spec: Any) -> Any:
    """A spec in which it and the specs in its params have class paths."""
    if isinstance(spec, str):
        spec = {"class": spec}
    if kind == "attack" and _names_class(spec):
        spec = {**spec, "class": ATTACKS.get(spec["class"], spec["class"])}
    return expand_class_paths(expand_short_name(kind, spec))


def _list_params(kind: str, class_path: str) -> list[str] | None:
    """None if a class takes any parameter, or if that is not known."""
    target = locate_or_none(class_path)
    if not callable(target):
        return None
    is_optimizer = kind == "optimizer" or is_optimizer_path(class_path)
    accepted = read_accepted_params(target, leading=int(is_optimizer))
    if accepted is None or accepted.anything:
        return None
    return list(accepted.hints)


def _is_in_tuned_part(root: Mapping[str, Any], path: Keys) -> bool:
    """Whether a path leads into a part that is itself tuned, so that only the candidates have its class."""
    parts = [join_path(tuned).removesuffix(".class") for tuned in list_tuned_paths(root)]
    return any(join_path(path).startswith(f"{part}.") for part in parts)


def list_tuned_paths(root: Mapping[str, Any]) -> Iterator[Keys]:
    """The paths of all tuned parameters."""
    for kind, spec in root.items():
        for path, tune in find_tuning(spec):
            if isinstance(tune, Mapping):
                yield from ((kind, *path, "params", *name.split(".")) for name in tune)


def find_tuning(spec: Any, path: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """The `tune` of a spec and of all specs in its params, each with the path of its spec."""
    if not isinstance(spec, Mapping):
        return
    if is_spec(spec) and "tune" in spec:
        yield path, spec["tune"]
    for key, item in spec.items():
        if key == "params" or path:
            yield from find_tuning(item, (*path, key))
