"""Writes `gs.sweep` and `gs.tune` among Python values as the `grid` and the `tune` of a configuration."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from gossipsim.spec.build import is_spec
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.models import ONLY_METHODS_ARE_TUNED
from gossipsim.spec.config.names import format_candidate_name, format_spec, format_swept_value, number_duplicates
from gossipsim.spec.config.origins import ConfigError
from gossipsim.spec.config.sweep import is_spec_path, join_path
from gossipsim.spec.given import object_to_spec
from gossipsim.spec.plain import Choices
from gossipsim.utils.text import Path, format_dotted_path

_REMOVED = object()


@dataclass(frozen=True)
class Sweep[T_co](Choices):
    """Several values for one setting, created by :func:`gossipsim.sweep`."""

    values: tuple[T_co, ...]
    names: tuple[str | None, ...]

    def __repr__(self) -> str:
        named = zip(self.names, self.values, strict=True)
        return f"sweep({', '.join(repr(value) if name is None else f'{name}={value!r}' for name, value in named)})"


@dataclass(frozen=True)
class Tune[T_co](Choices):
    """The candidate values of one parameter, created by :func:`gossipsim.tune`."""

    values: tuple[T_co, ...]

    def __repr__(self) -> str:
        return f"tune({', '.join(map(repr, self.values))})"


def find_choices(value: Any, path: Path = ()) -> Iterator[tuple[Path, Sweep[Any] | Tune[Any]]]:
    """The outermost sweeps and candidates in dicts, lists and partials, with their paths."""
    if isinstance(value, Sweep | Tune):
        yield path, value
    elif isinstance(value, functools.partial):
        yield from find_choices(value.keywords, (*path, "params"))
    elif isinstance(value, dict | list | tuple) and len(path) < 20:  # deeper values may be cyclic
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in items:
            if not isinstance(item, int | float | str):
                yield from find_choices(item, (*path, key))


def _put(container: Any, path: Path, value: Any) -> Any:
    """A copy with another value at a path. An entry of a list is not removed, but becomes None."""
    if not path:
        return value
    changed = _put(container[path[0]], path[1:], value)
    if isinstance(container, dict):
        return {key: item for key, item in (container | {path[0]: changed}).items() if item is not _REMOVED}
    items = list(container)
    items[int(path[0])] = None if changed is _REMOVED else changed
    return items


def unfold(value: Any) -> Any:
    """A value in which partials with choices are specs, and specs have their candidates in `tune`. Sweeps remain.

    >>> unfold(functools.partial(functools.reduce, initial=Tune((1, 2))))["tune"]
    {'initial': [1, 2]}
    """
    if isinstance(value, Tune) or not any(find_choices(value)):
        return value
    if isinstance(value, Sweep):
        return Sweep(tuple(map(unfold, value.values)), value.names)
    if isinstance(value, functools.partial):
        fixed, chosen = split_partial(value)
        spec: Any = object_to_spec(fixed)
        value = spec | {"params": spec["params"] | chosen}
    if not isinstance(value, dict):
        return [unfold(item) for item in value]
    value = {key: unfold(item) for key, item in value.items()}
    for path, choice in find_choices(value.get("params")):
        if isinstance(choice, Tune) and is_spec(value):
            value = _put(value, ("params", *path), _REMOVED)
            value["tune"] = value.get("tune", {}) | {join_path(path): list(choice.values)}
    return value


def split_partial(value: Any) -> tuple[Any, dict[str, Any]]:
    """A partial without the keywords that contain choices, and those keywords. Other values have none."""
    if not isinstance(value, functools.partial) or not any(find_choices(value)):
        return value, {}
    chosen = {name: item for name, item in value.keywords.items() if any(find_choices(item))}
    fixed = {name: item for name, item in value.keywords.items() if name not in chosen}
    return functools.partial(value.func, *value.args, **fixed), chosen


def expand_inner_sweeps(value: Any, label: str | None = None) -> list[tuple[Any, str | None]]:
    """A part for each combination of the sweeps inside it, with its label. A spec is named after its values."""
    sweeps = {path: choice for path, choice in find_choices(value) if isinstance(choice, Sweep) and path}
    if not sweeps:
        return [(value, label)]
    if is_spec(value) and label is None:
        unswept = functools.reduce(lambda spec, path: _put(spec, path, _REMOVED), sweeps, value)
        label = format_spec(to_json(unswept, (), []))
    variants = []
    for combination in itertools.product(*(zip(sweep.values, sweep.names, strict=True) for sweep in sweeps.values())):
        variant = value
        option_labels = {}
        for path, (option, name) in zip(sweeps, combination, strict=True):
            variant = _put(variant, path, option)
            option_labels[join_path(path)] = name or to_json(option, path, [])
        full_label = format_candidate_name(label or "", option_labels)
        variants += expand_inner_sweeps(variant | {"name": full_label} if is_spec(variant) else variant, full_label)
    return variants


def sweep_to_grid(path: str, sweep: Sweep[Any]) -> list[Any] | dict[str, Any]:
    """The entry of `grid` for a sweep: a list, or label -> value unless specs carry all labels as their names."""
    named = zip(sweep.values, sweep.names, strict=True)
    pairs = [pair for value, name in named for pair in expand_inner_sweeps(unfold(value), name)]
    if all(label is None or (is_spec(value) and value.get("name") == label) for value, label in pairs):
        return [value for value, _ in pairs]
    labels = [label or format_swept_value(to_json(value, (path,), []), is_spec_path(path)) for value, label in pairs]
    return dict(zip(number_duplicates(labels), (value for value, _ in pairs), strict=True))


def lift_from_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """The configuration without choices. A sweep joins `grid`; in one of several listed parts, it multiplies that part.

    Raises:
        ConfigError: for a choice in a place that has no such form.
    """
    lifted: dict[str, Any] = unfold(dict(config))
    lists = {path[:3]: None for path, _ in find_choices(lifted) if path[0] == "tasks" and len(path) > 3}
    for _, index, kind in lists:
        parts = lifted["tasks"][index][kind]
        if kind != "task" and len(lifted["tasks"]) * len(parts) > 1:
            expanded = [variant for part in parts for variant, _ in expand_inner_sweeps(part)]
            lifted = _put(lifted, ("tasks", index, kind), expanded)
    while first_choice := next(find_choices(lifted), None):
        path, choice = first_choice
        setting = _to_setting(path, len(lifted.get("tasks", ())))
        if isinstance(choice, Tune) or setting is None:
            raise ConfigError([_describe_misplaced(setting or format_dotted_path(path), choice)])
        lifted = _put(lifted, path, choice.values[0])
        lifted["grid"] = lifted.get("grid", {}) | {setting: sweep_to_grid(setting, choice)}
    return lifted


def _to_setting(path: Path, task_count: int) -> str | None:
    """The path that sweeps a place of a configuration; None if it would sweep other places, too."""
    match path:
        case ("tasks", _, "task", *inner) if task_count == 1:
            return join_path(("task", *inner))
        case ("tasks", _, "models" | "optimizers" as kinds, _, *inner) if inner:
            return join_path((str(kinds).removesuffix("s"), *inner))
        case ("tasks" | "grid" | "zip", *_):
            return None
    return join_path(path)


def lift_from_overrides(overrides: Mapping[str, Any]) -> dict[str, Any]:
    """The overrides without choices, which become overrides of `grid` and `tune`.

    >>> lift_from_overrides({"network.nodes": Sweep((4, 8), (None, None)), "strategy.params.gamma": Tune((0.1, 1))})
    {'grid.network.nodes': [4, 8], 'strategy.tune.gamma': [0.1, 1]}
    """
    lifted = {}
    for dotted, given in overrides.items():
        value = unfold(given)
        if not isinstance(value, Sweep | Tune):
            lifted[dotted] = value
        for path, choice in find_choices(value):
            setting = join_path((dotted, *path))
            part, _, parameter = setting.partition(".params.")
            if isinstance(choice, Sweep):
                setting = setting.removeprefix("grid.")
                lifted[f"grid.{setting}"] = sweep_to_grid(setting, choice)
            elif part in ("optimizer", "strategy") or setting == "trainer.params.batch_size":
                lifted[f"{part}.tune.{parameter}"] = list(choice.values)
            else:
                raise ConfigError([_describe_misplaced(setting, choice)])
            if path:
                lifted[dotted] = _put(lifted[dotted], path, choice.values[0])
    return lifted


def _describe_misplaced(setting: str, choice: Sweep[Any] | Tune[Any]) -> str:
    if isinstance(choice, Tune):
        return f"{setting}: {ONLY_METHODS_ARE_TUNED}"
    return f"{setting}: a sweep is not supported here; list the values instead"
