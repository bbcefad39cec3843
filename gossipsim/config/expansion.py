"""Expands one cell into its tasks, models and optimizers, with overrides, sweeps and tuning applied.

A path such as ``optimizer.params.lr`` applies to every listed optimizer. A whole spec at ``optimizer`` replaces the
only one. A tuned optimizer becomes one optimizer per candidate.
"""

from __future__ import annotations

import copy
import itertools
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from gossipsim.config.documents import AnchoredSpec, TaskEntry
from gossipsim.config.names import format_candidate_name, format_spec, number_duplicates
from gossipsim.config.origins import Anchor, ErrorCollector, Origins
from gossipsim.config.runs import Spec, finalize_spec, to_canonical_json
from gossipsim.config.sweep import set_at_path, split_document_path
from gossipsim.spec import Path
from gossipsim.spec.short_names import expand_short_name

MAX_CANDIDATES = 10_000
"""Maximum number of candidates per optimizer."""


@dataclass(frozen=True)
class Assignment:
    """A value that a cell or an override sets at a dotted path."""

    path: str
    value: Any
    anchor: Anchor
    swept: bool

    @property
    def parts(self) -> tuple[str, ...]:
        return split_document_path(self.path)


@dataclass(frozen=True)
class Component:
    """A task, a model or an optimizer of a cell.

    Attributes:
        display_spec: Source of the display name, without swept and tuned values, which have labels of their own.
        written: (path in a run, place) of each value; later ones override earlier ones.
        tuned: Tuned values of a candidate.
    """

    kind: str
    spec: Any
    display_spec: Any
    written: tuple[tuple[Path, Anchor], ...]
    tuned: dict[str, Any] = field(default_factory=dict)

    @property
    def origins(self) -> Origins:
        origins = Origins({(self.kind,): self.written[0][1]})
        for path, anchor in self.written[1:]:
            origins = origins.replaced(path, anchor)
        return origins


@dataclass(frozen=True)
class TaskGroup:
    """The task of one cell, if there is one, with its models and optimizers."""

    tasks: list[Component]
    models: list[Component]
    optimizers: list[Component]

    @property
    def parts(self) -> list[Component]:
        return self.tasks + self.models + self.optimizers


def apply_assignments(
    listed: list[TaskEntry], assignments: Sequence[Assignment], errors: ErrorCollector
) -> list[TaskGroup]:
    """Applies `assignments` to the listed specs, outer paths first. Checks and expands nothing yet."""
    task_count = sum(len(entry.tasks) for entry in listed)
    groups = []
    for entry in listed:
        lists = {"task": entry.tasks, "model": entry.models, "optimizer": entry.optimizers}
        parts = {}
        for kind, anchored_specs in lists.items():
            count = task_count if kind == "task" else len(anchored_specs)
            relevant = [assignment for assignment in assignments if assignment.parts[0] == kind]
            for assignment in relevant:
                if assignment.parts == (kind,) and count > 1:
                    message = f"a whole {kind} replaces the only one, but {count} are listed"
                    errors.add(assignment.anchor, f"{message}; list them all there, or sweep {kind}.params")
            parts[kind] = [_build_component(kind, anchored, relevant, errors) for anchored in anchored_specs]
        groups.append(TaskGroup(parts["task"], parts["model"], parts["optimizer"]))
    return groups


def _build_component(
    kind: str, anchored: AnchoredSpec, assignments: Sequence[Assignment], errors: ErrorCollector
) -> Component:
    spec, anchor = anchored
    root = {kind: copy.deepcopy(spec)}
    written: list[tuple[Path, Anchor]] = [((kind,), anchor)]
    for assignment in assignments:
        error = set_at_path(root, assignment.parts, assignment.value)
        if error:
            errors.add(assignment.anchor, error)
        else:
            written.append((assignment.parts, assignment.anchor))
    root[kind] = expand_short_name(kind, root[kind])
    display_spec = root[kind]
    nested = [assignment for assignment in assignments if len(assignment.parts) > 1]
    for assignment in nested:
        if assignment.swept and assignment.parts[1] not in ("class", "name"):
            display_spec = _drop_path(display_spec, assignment.parts[1:])
    return Component(
        kind,
        root[kind],
        _drop_stale_name(display_spec, [assignment.parts[-1] for assignment in nested]),
        tuple(written),
    )


def _drop_path(value: Any, path: Sequence[str]) -> Any:
    """A copy without the value at a path."""
    if not isinstance(value, Mapping):
        return value
    key, *inner = path
    if not inner:
        return {name: item for name, item in value.items() if name != key}
    return {name: _drop_path(item, inner) if name == key else item for name, item in value.items()}


def _drop_stale_name(spec: Any, changed_keys: Sequence[str]) -> Any:
    """Removes a given name that contains a changed value, such as ``SGD(lr=0.1)`` if lr is swept."""
    name = spec.get("name") if isinstance(spec, Mapping) else None
    if isinstance(name, str) and any(re.search(rf"\b{re.escape(key)}\s*=", name) for key in changed_keys):
        return {key: item for key, item in spec.items() if key != "name"}
    return spec


def expand_tuning(groups: list[TaskGroup], errors: ErrorCollector) -> list[TaskGroup]:
    """Replaces tuned optimizers by their candidates, equally many for each."""
    first: tuple[int, Anchor] | None = None
    expanded = []
    for group in groups:
        optimizers: list[Component] = []
        for part in group.optimizers:
            candidates = _list_candidates(part, errors)
            optimizers += candidates
            if not candidates or not candidates[0].tuned:
                continue
            count, anchor = len(candidates), part.origins.anchor(("optimizer", "tune"))
            first = first or (count, anchor)
            if count != first[0]:
                errors.add(
                    anchor,
                    f"{count} candidates, but {first[0]} at {first[1].to_origin(first[1].path)}; "
                    "tuned optimizers need the same number (an equal budget)",
                )
        expanded.append(replace(group, optimizers=optimizers))
    return expanded


def _list_candidates(part: Component, errors: ErrorCollector) -> list[Component]:
    """One optimizer per combination of the values of `tune`; none if there are errors."""
    tune = part.spec.get("tune") if isinstance(part.spec, Mapping) else None
    if tune is None:
        return [part]
    untuned = replace(
        part, spec=_drop_path(part.spec, ("tune",)), display_spec=_drop_path(part.display_spec, ("tune",))
    )
    if not isinstance(tune, Mapping) or not all(isinstance(options, list) and options for options in tune.values()):
        return []  # reported with the shape
    tune = {key: values for key, values in tune.items() if not _is_overridden(part, key)}
    if not tune:
        return [untuned]
    if not all(_is_tunable(part, key, values, errors) for key, values in tune.items()):
        return []
    count = math.prod(len(values) for values in tune.values())
    if count > MAX_CANDIDATES:
        errors.add(part.origins.anchor(("optimizer", "tune")), f"{count} candidates are more than {MAX_CANDIDATES}")
        return []
    display_spec = _drop_stale_name(untuned.display_spec, [key.rpartition(".")[2] for key in tune])
    return [
        _build_candidate(replace(untuned, display_spec=display_spec), dict(zip(tune, choice, strict=True)), errors)
        for choice in itertools.product(*(enumerate(values) for values in tune.values()))
    ]


def _build_candidate(part: Component, choice: Mapping[str, tuple[int, Any]], errors: ErrorCollector) -> Component:
    root, written = {"optimizer": copy.deepcopy(part.spec)}, list(part.written)
    for key, (i, value) in choice.items():
        anchor = part.origins.anchor(("optimizer", "tune", key, i))
        error = set_at_path(root, _get_tuned_path(key), value)
        if error:
            errors.add(anchor, error)
        written.append((_get_tuned_path(key), anchor))
    tuned = {key: value for key, (_, value) in choice.items()}
    return replace(part, spec=root["optimizer"], written=tuple(written), tuned=tuned)


def _get_tuned_path(key: str) -> tuple[str, ...]:
    return ("optimizer", "params", *key.split("."))


def _is_overridden(part: Component, key: str) -> bool:
    """Whether an override sets a single value for a tuned parameter."""
    return any(path == _get_tuned_path(key) and anchor.is_atomic for path, anchor in part.written)


def _is_tunable(part: Component, key: str, values: list[Any], errors: ErrorCollector) -> bool:
    path, origins = _get_tuned_path(key), part.origins
    fixed_value: Any = part.spec
    for segment in path[1:]:
        fixed_value = fixed_value.get(segment, ...) if isinstance(fixed_value, Mapping) else ...
    if fixed_value is not ...:
        errors.add(origins.anchor(path), f"'{key}' is tuned as well; leave it out here, or out of 'tune'")
        return False
    seen: dict[str, int] = {}
    for i, value in enumerate(values):
        first = seen.setdefault(to_canonical_json(value), i)
        if first != i:
            errors.add(origins.anchor(("optimizer", "tune", key, i)), f"the same value as entry {first}; remove one")
            return False
    return True


@dataclass(frozen=True)
class Combination:
    """One combination of task, model and optimizer; `names` are their labels."""

    specs: dict[str, Spec]
    names: dict[str, str]
    written: list[tuple[Path, Anchor]]
    tuned: dict[str, Any] | None


def list_combinations(groups: list[TaskGroup]) -> list[Combination]:
    """All combinations of task, model and optimizer, in order. The entries must be free of errors."""
    combinations = []
    task_names = number_duplicates([format_spec(group.tasks[0].display_spec) for group in groups])
    for group, task_name in zip(groups, task_names, strict=True):
        model_names = number_duplicates([format_spec(part.display_spec) for part in group.models])
        families, names = _name_optimizers(group.optimizers)
        for model, model_name in zip(group.models, model_names, strict=True):
            for optimizer, family, name in zip(group.optimizers, families, names, strict=True):
                parts = [group.tasks[0], model, optimizer]
                combinations.append(
                    Combination(
                        {part.kind: finalize_spec(part.spec) for part in parts},
                        {"task": task_name, "model": model_name, "optimizer": name},
                        [origin for part in parts for origin in part.written],
                        {"optimizer": family, "params": optimizer.tuned} if optimizer.tuned else None,
                    )
                )
    return combinations


def _name_optimizers(parts: list[Component]) -> tuple[list[str], list[str]]:
    """The name of each optimizer, without and with its tuned values."""
    family_keys = [
        to_canonical_json([part.display_spec, part.written[0][1].path]) if part.tuned else str(i)
        for i, part in enumerate(parts)
    ]
    display_names = {key: format_spec(part.display_spec) for key, part in zip(family_keys, parts, strict=True)}
    family_names = dict(zip(display_names, number_duplicates(list(display_names.values())), strict=True))
    families = [family_names[key] for key in family_keys]
    names = [format_candidate_name(name, part.tuned) for name, part in zip(families, parts, strict=True)]
    return families, number_duplicates(names)
