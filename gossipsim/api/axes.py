"""The arguments `problem` and `method`: each pair is written as a call of its own, and becomes a position of `zip`."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

from gossipsim.api.calls import Call, Draft
from gossipsim.experiments.arguments import Grid, to_full_spec
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.choices import Sweep, find_choices, lift_from_config, lift_from_overrides, unfold
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.models import COMPONENT_ADAPTERS, SECTION_ADAPTERS, list_swept_values
from gossipsim.spec.config.runs import to_canonical_json
from gossipsim.spec.config.sweep import NAMED_AXES, find_path_problem, set_at_path, split_document_path
from gossipsim.utils.containers import get_nested, group_by
from gossipsim.utils.named_warnings import WarningText, get_warning_name
from gossipsim.utils.text import did_you_mean

Write = Callable[[dict[str, Any], Call], Draft]
"""Writes the configuration for the arguments of one problem and one method."""

_OF_EXPERIMENT = (
    *("name", "seeds", "selection", "targets", "figures", "rank_by", "within", *NAMED_AXES),
    *("processes", "jobs", "on_error", "resume", "new", "track", "ignore_warnings"),
)


class _Entry(NamedTuple):
    """A problem or a method. It has no name unless it is a value of a sweep."""

    axis: str
    name: str | None
    arguments: Mapping[str, Any]

    @property
    def title(self) -> str:
        return self.axis if self.name is None else f"{self.axis} {self.name!r}"

    @property
    def overrides(self) -> Mapping[str, Any]:
        return self.arguments.get("overrides") or {}


class _Pair(NamedTuple):
    """A problem with a method, and what their call has written.

    Attributes:
        names: By axis.
        entries: The problem and the method.
        has_own_model: Whether the method has set the model.
    """

    names: dict[str, str]
    title: str
    call: Call
    draft: Draft
    entries: Sequence[_Entry]
    has_own_model: bool


def advise_problems(argument: str) -> str:
    return f"pass problem=gs.sweep(first=dict({argument}=...), second=dict({argument}=...))"


def write_study(arguments: Mapping[str, Any], call: Call, write: Write, required: Sequence[str]) -> Draft:
    """The draft for all problems and methods of a call.

    Args:
        arguments: Those of the call that are not shared options.
        required: The arguments that the call, a problem or a method must have.

    Raises:
        ConfigError: An entry is invalid.
        TypeError: A required argument is missing.
    """
    own = {name: value for name, value in arguments.items() if name != "options"}
    problems, methods = (_read_entries(axis, call.options[axis], [*own, *call.options]) for axis in NAMED_AXES)
    call.check_counts(None, ())  # reads an iterator of seeds, once for all pairs
    pairs = [_write_pair(entries, own, call, write, required) for entries in itertools.product(problems, methods)]
    if pairs[0].names:
        return _zip_pairs(pairs, call)
    (pair,) = pairs
    call.grid = pair.call.grid
    call.options["overrides"] = pair.call.options["overrides"]
    return pair.draft


def _read_entries(axis: str, value: Any, known: Sequence[str]) -> list[_Entry]:
    if may_sweep := not isinstance(value, Sweep):
        entries = [_Entry(axis, None, {} if value is None else value)]
    elif None in value.names:
        raise ConfigError([f"{axis}: name each entry, as in gs.sweep(first=dict(...), second=dict(...))"])
    else:
        entries = [_Entry(axis, name, entry) for name, entry in zip(value.names, value.values, strict=True)]
    if errors := [f"{entry.title}: {error}" for entry in entries for error in _find_errors(entry, known, may_sweep)]:
        raise ConfigError(errors)
    return entries


def _find_errors(entry: _Entry, known: Sequence[str], may_sweep: bool) -> Iterator[str]:
    if not isinstance(given := cast(object, entry.arguments), Mapping):
        yield f"expected a dict of arguments, such as dict(strategy=...), got a {type(given).__name__}"
        return
    for name, value in entry.arguments.items():
        choices = {type(choice) for _, choice in find_choices(value)}
        if name in _OF_EXPERIMENT:
            yield f"{name} belongs to the whole experiment; pass it to the call"
        elif name not in known:
            yield f"unknown argument {name!r}{did_you_mean(str(name), known)}"
        elif Sweep in choices and not may_sweep:
            yield f"{name} has a sweep; make each value an entry of its own, or use gs.tune in a method"


def _write_pair(
    entries: Sequence[_Entry], arguments: dict[str, Any], call: Call, write: Write, required: Sequence[str]
) -> _Pair:
    problem, method = entries
    first, second = ({**entry.arguments, **entry.overrides} for entry in entries)
    if shared := [name for name in first if name in second and name != "overrides"]:
        raise ConfigError([f"{shared[0]} is in {problem.title} and in {method.title}; set it in only one of them"])
    given = {**problem.arguments, **method.arguments}
    names = {entry.axis: entry.name for entry in entries if entry.name is not None}
    title = ", ".join(entry.title for entry in entries if entry.name is not None)
    arguments = {name: given.get(name, value) for name, value in arguments.items()}
    if missing := [name for name in required if arguments[name] is None]:
        raise TypeError(f"missing {' and '.join(missing)}{f' for {title}' if title else ''}")
    options = {name: value for name, value in given.items() if name not in arguments}
    options |= dict.fromkeys(NAMED_AXES) | {
        "overrides": {**(call.options["overrides"] or {}), **problem.overrides, **method.overrides}
    }
    own_call = call.with_options(options)
    try:
        return _Pair(names, title, own_call, write(arguments, own_call), entries, "model" in method.arguments)
    except ConfigError as error:
        if not title:
            raise
        raise ConfigError([replace(issue, remark=title) for issue in error.issues]) from error.__cause__


def _zip_pairs(pairs: Sequence[_Pair], call: Call) -> Draft:
    """One configuration. Its zip has the names and the parts of each pair, and its grid the sweeps of the call."""
    written = [(pair, parts) for pair in pairs for parts in _list_parts(pair)]
    _check_entry_overrides(written)
    positions = [(pair, _apply_overrides(parts, pair, call)) for pair, parts in written]
    if path := _find_erased_difference(positions, call.options["overrides"] or {}):
        raise ConfigError([f"overrides: {path}: the entries differ in it; set it in each entry instead"])
    call.grid = _find_common_grid(pairs)
    call.zip_titles = [pair.title for pair, _ in positions]
    _unify_model_names(positions)
    _, first = positions[0]
    config = {key: value for key, value in pairs[0].draft.config.items() if key not in (*SECTION_ADAPTERS, "metrics")}
    config["tasks"] = [{"task": first["task"], "models": [first["model"]], "optimizers": [first["optimizer"]]}]
    config["zip"] = {axis: [pair.names[axis] for pair, _ in positions] for axis in pairs[0].names}
    for part in (*COMPONENT_ADAPTERS, *SECTION_ADAPTERS):
        values = [parts.get(part) for _, parts in positions]
        if part not in call.grid:
            config["zip"][part] = values
        else:
            config[part] = values[0]
    if metrics := _find_common_metrics(pairs):
        config["metrics"] = metrics
    default_steps = next((pair.draft.default_steps for pair in pairs if pair.draft.default_steps), None)
    return Draft(config, list(_merge_warnings(pairs)), default_steps)


def _list_parts(pair: _Pair) -> Iterator[dict[str, Any]]:
    """The parts of a pair's runs, once for each model, optimizer and strategy that the call sweeps."""
    config = lift_from_config(pair.draft.config)  # the sweeps inside its parts
    pair.call.grid |= config.get("grid", {})
    (entry,) = config["tasks"]
    strategies = list_swept_values(pair.call.grid.pop("strategy", [config.get("strategy")]))
    methods = list(itertools.product(strategies, entry["optimizers"]))
    if "zip" in config:
        methods = list(zip(config["zip"]["strategy"], config["zip"]["optimizer"], strict=True))
    for model, (strategy, optimizer) in itertools.product(entry["models"], methods):
        parts = {section: config.get(section) for section in SECTION_ADAPTERS}
        parts |= {"task": entry["task"], "model": model, "optimizer": optimizer, "strategy": strategy}
        yield unfold(parts)


def _apply_overrides(parts: dict[str, Any], pair: _Pair, call: Call) -> dict[str, Any]:
    problem, method = pair.entries
    overrides = {**problem.overrides, **method.overrides}
    if not overrides:
        return parts
    changed: dict[str, Any] = _copy_containers(parts)
    for path, value in lift_from_overrides(overrides).items():
        if path.startswith("grid."):
            pair.call.grid[path.removeprefix("grid.")] = value
            continue
        keys = split_document_path(path)
        error = None if "tune" in keys else find_path_problem(path)
        if path in (call.options["overrides"] or {}):
            error = "the call overrides it, too; set it in each entry instead"
        if error := error or set_at_path(changed, keys, value):
            raise ConfigError([f"overrides: {path}: {error} ({pair.title})"])
    return changed


def _check_entry_overrides(positions: Sequence[tuple[_Pair, dict[str, Any]]]) -> None:
    """Refuses an override of a method that would erase a difference between the problems, and vice versa."""
    entries = {entry.title: entry for pair, _ in positions for entry in pair.entries}
    for title, entry in entries.items():
        own = [(pair, parts) for pair, parts in positions if any(each is entry for each in pair.entries)]
        # Only written arguments count. A default, such as the rate of `minimize`, may differ with the problem.
        written = {name for pair, _ in own for each in pair.entries if each is not entry for name in each.arguments}
        paths = [path for path in entry.overrides if written.intersection(path.split("."))]
        if path := _find_erased_difference(own, paths):
            others = "problems" if entry.axis == "method" else "methods"
            raise ConfigError([f"overrides: {path}: the {others} differ in it; remove it from them, or from {title}"])


def _find_erased_difference(positions: Sequence[tuple[_Pair, dict[str, Any]]], paths: Iterable[str]) -> str | None:
    """The first of some overridden paths in which the pairs differ."""
    by_pair = group_by(positions, lambda position: position[0].title).values()
    for path in paths:
        first_values, *other_values = (
            {to_canonical_json(to_json(get_nested(parts, path), (), [])) for _, parts in of_pair} for of_pair in by_pair
        )
        if any(values != first_values for values in other_values):
            return path
    return None


def _copy_containers(value: Any) -> Any:
    """A copy that shares the user's objects."""
    if type(value) is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    return list(map(_copy_containers, value)) if type(value) is list else value


def _unify_model_names(positions: Sequence[tuple[_Pair, dict[str, Any]]]) -> None:
    """Cells compete only if their models have one label. If methods bring their own models, they get such a label."""
    if any(pair.has_own_model for pair, _ in positions):
        if any(len(pair.draft.config["tasks"][0]["models"]) > 1 for pair, _ in positions):
            raise ConfigError(["model is swept by the call, but set by a method; do only one of these"])
        for _, parts in positions:
            parts["model"] = to_full_spec(parts["model"]) | {"name": "model of the method"}


def _find_common_grid(pairs: Sequence[_Pair]) -> Grid:
    paths = {path for pair in pairs for path in pair.call.grid}
    for pair in pairs:
        for path in sorted(paths - pair.call.grid.keys()):
            name = path.rpartition(".")[2]
            raise ConfigError([f"{name} is swept by the call, but set by {pair.title}; do only one of these"])
    return pairs[0].call.grid


def _find_common_metrics(pairs: Sequence[_Pair]) -> dict[str, Any]:
    """The metrics that a configuration computes for all runs, in addition to those of their tasks."""
    metrics, *others = (pair.draft.config.get("metrics", {}) for pair in pairs)
    if any(to_canonical_json(other) != to_canonical_json(metrics) for other in others):
        raise ConfigError(
            ["metrics: for a table or a task, they must be the same in all entries; pass them to the call"]
        )
    return dict(metrics)


def _merge_warnings(pairs: Sequence[_Pair]) -> Iterator[str]:
    """Each warning once. It names the pairs that have it, unless all do."""
    for text in dict.fromkeys(text for pair in pairs for text in pair.draft.warnings):
        titles = [pair.title for pair in pairs if text in pair.draft.warnings]
        is_common = len(titles) == len(pairs)
        yield text if is_common else WarningText(get_warning_name(text), f"{text} ({'; '.join(titles)})")
