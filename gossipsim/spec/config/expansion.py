"""Expands one cell into its tasks, models and optimizers, with overrides, sweeps and tuning applied.

A path such as ``optimizer.params.lr`` applies to every listed optimizer that has it. A whole spec at ``optimizer``
replaces the only one. A tuned optimizer or strategy becomes one part per combination of its values. A candidate is a
pair of these.
"""

from __future__ import annotations

import copy
import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from gossipsim.spec.build import Spec
from gossipsim.spec.config.auto_momentum import (
    choose_default_rate,
    has_auto_momentum,
    needs_plain_steps,
    resolve_momentum,
)
from gossipsim.spec.config.models import TUNING_ADAPTER, find_shape_errors
from gossipsim.spec.config.names import format_candidate_name, format_spec, number_duplicates
from gossipsim.spec.config.origins import Anchor, ErrorCollector, Origins
from gossipsim.spec.config.param_scope import Keys, Scope, find_missing_param, find_tuning, list_tuned_paths
from gossipsim.spec.config.runs import finalize_spec, to_canonical_json
from gossipsim.spec.config.sweep import TUNED_SECTIONS, join_path, set_at_path, split_document_path
from gossipsim.spec.short_names import expand_short_name
from gossipsim.utils.text import Path

MAX_CANDIDATES = 10_000
"""Maximum number of candidates per optimizer or strategy."""


@dataclass(frozen=True)
class Assignment:
    """A value that a cell or an override sets at a dotted path."""

    path: str
    value: Any
    anchor: Anchor
    swept: bool
    location: Path = ()  # of a swept value: ("grid" | "zip", dotted path, position in its list)

    @property
    def parts(self) -> tuple[str, ...]:
        return split_document_path(self.path)


@dataclass(frozen=True)
class Component:
    """A task, a model, an optimizer or the strategy of a cell.

    Attributes:
        display_spec: Source of the display name, without swept and tuned values, which have labels of their own.
        anchor: Where the spec is listed.
        assigned: Path in a run and place of each value that an override, a sweep or tuning has set. Later ones win.
        tuned: Tuned values of a candidate.
        skipped: Dotted paths of the assignments that do not apply to this part.
    """

    kind: str
    spec: Any
    display_spec: Any
    anchor: Anchor
    assigned: tuple[tuple[Path, Anchor], ...] = ()
    tuned: dict[str, Any] = field(default_factory=dict)
    skipped: frozenset[str] = frozenset()

    @classmethod
    def as_listed(cls, kind: str, spec: Any, anchor: Anchor) -> Component:
        """A part that is written in one place, before any assignment."""
        return cls(kind, spec, spec, anchor)

    @property
    def path(self) -> Path:
        """The path of the spec in a run."""
        return (self.kind,)

    @property
    def origins(self) -> Origins:
        origins = Origins({self.path: self.anchor})
        for path, anchor in self.assigned:
            origins = origins.replaced(path, anchor)
        return origins


@dataclass(frozen=True)
class TaskGroup:
    """A task, if there is one, with its models and optimizers: as they are listed, or as a cell has them."""

    tasks: list[Component]
    models: list[Component]
    optimizers: list[Component]

    @property
    def parts(self) -> list[Component]:
        return self.tasks + self.models + self.optimizers


def assign_values(
    root: dict[str, Any], assignments: Sequence[Assignment], scope: Scope, errors: ErrorCollector
) -> tuple[list[Assignment], frozenset[str]]:
    """Sets values in place. Returns the assignments that were applied, and the dotted paths that were skipped."""
    applied = []
    skipped = set()
    for assignment in assignments:
        if scope.skips(root, assignment.parts):
            skipped.add(assignment.path)
        elif error := set_at_path(root, assignment.parts, assignment.value):
            errors.add(assignment.anchor, error)
        else:
            applied.append(assignment)
    return applied, frozenset(skipped)


def list_accepted_paths(kind: str, spec: Any, assignments: Sequence[Assignment]) -> list[Keys]:
    """The assigned and the tuned paths that a section or a listed part has in one cell."""
    root = {kind: copy.deepcopy(spec)}
    paths = []
    for assignment in assignments:
        if assignment.parts[0] == kind:
            set_at_path(root, assignment.parts, assignment.value)
            paths.append(assignment.parts)
    paths += list_tuned_paths(root)
    return [path for path in paths if find_missing_param(root, path) is None]


def apply_assignments(
    listed: list[TaskGroup], assignments: Sequence[Assignment], scope: Scope, errors: ErrorCollector
) -> list[TaskGroup]:
    """Applies `assignments` to the listed specs, outer paths first. Checks and expands nothing yet."""
    task_count = sum(len(entry.tasks) for entry in listed)
    groups = []
    for entry in listed:
        lists = {"task": entry.tasks, "model": entry.models, "optimizer": entry.optimizers}
        parts = {}
        for kind, components in lists.items():
            count = task_count if kind == "task" else len(components)
            relevant = [assignment for assignment in assignments if assignment.parts[0] == kind]
            for assignment in relevant:
                if assignment.parts == (kind,) and count > 1:
                    message = f"a whole {kind} replaces the only one, but {count} are listed"
                    errors.add(assignment.anchor, f"{message}; list them all there, or sweep {kind}.params")
            parts[kind] = [_build_component(part, relevant, scope, errors) for part in components]
        groups.append(TaskGroup(parts["task"], parts["model"], parts["optimizer"]))
    return groups


def _build_component(
    part: Component, assignments: Sequence[Assignment], scope: Scope, errors: ErrorCollector
) -> Component:
    kind = part.kind
    root = {kind: copy.deepcopy(part.spec)}
    applied, skipped = assign_values(root, assignments, scope, errors)
    assigned = (*part.assigned, *((assignment.parts, assignment.anchor) for assignment in applied))
    root[kind] = expand_short_name(kind, root[kind])
    display_spec = root[kind]
    nested = [assignment for assignment in applied if len(assignment.parts) > 1]
    for assignment in nested:
        if assignment.swept and assignment.parts[1] not in ("class", "name"):
            display_spec = _drop_path(display_spec, assignment.parts[1:])
    display_spec = drop_stale_name(display_spec, [assignment.parts[-1] for assignment in nested])
    return Component(kind, root[kind], display_spec, part.anchor, assigned, skipped=skipped)


def _drop_path(value: Any, path: Sequence[str]) -> Any:
    """A copy without the value at a path."""
    if not isinstance(value, Mapping):
        return value
    key, *inner = path
    if not inner:
        return {name: item for name, item in value.items() if name != key}
    return {name: _drop_path(item, inner) if name == key else item for name, item in value.items()}


def drop_stale_name(spec: Any, changed_keys: Sequence[str]) -> Any:
    """Removes a given name that contains a changed value, such as ``SGD(lr=0.1)`` if lr is swept."""
    name = spec.get("name") if isinstance(spec, Mapping) else None
    if isinstance(name, str) and any(re.search(rf"\b{re.escape(key)}\s*=", name) for key in changed_keys):
        return {key: item for key, item in spec.items() if key != "name"}
    return spec


class Budget:
    """Expands tuned parts into their candidates, and requires equally many of each."""

    def __init__(self, scope: Scope, errors: ErrorCollector) -> None:
        self._scope = scope
        self._errors = errors
        self._first: tuple[int, Anchor] | None = None

    def expand(self, parts: Sequence[Component]) -> list[Component]:
        """The candidates of each part, or the part itself if it is not tuned; none for a part with errors."""
        expanded = []
        for part in parts:
            candidates = _list_candidates(part, self._scope, self._errors)
            expanded += candidates
            if not (candidates and candidates[0].tuned):
                continue
            anchor = part.origins.anchor((part.kind, "tune"))
            self._first = self._first or (len(candidates), anchor)
            count, other = self._first
            if len(candidates) != count:
                kinds = "strategies" if part.kind == "strategy" else "optimizers"
                problem = f"{len(candidates)} candidates, but {count} at {other.to_origin(other.path)}"
                self._errors.add(anchor, f"{problem}; tuned {kinds} need the same number (an equal budget)")
        return expanded


class _TunedValue(NamedTuple):
    """One of the values that `tune` lists for a parameter, and its place."""

    value: Any
    anchor: Anchor


def _list_candidates(part: Component, scope: Scope, errors: ErrorCollector) -> list[Component]:
    """One part per combination of the values of `tune`; none if there are errors."""
    options: dict[str, list[_TunedValue]] = {}  # by the dotted path below the part's params
    untuned = part
    for path, tune in find_tuning(part.spec):
        place = (*path, "tune")
        untuned = replace(
            untuned, spec=_drop_path(untuned.spec, place), display_spec=_drop_path(untuned.display_spec, place)
        )
        if problems := find_shape_errors(TUNING_ADAPTER, tune):
            if path:  # the part's own is reported with its shape
                errors.add_all(part.origins, (part.kind, *place), problems)
            return []
        for name, values in (tune or {}).items():
            anchors = [part.origins.anchor((part.kind, *place, name, i)) for i in range(len(values))]
            key = ".".join((*path, "params", name)[1:])
            root = {part.kind: part.spec}
            if scope.skips(root, _get_param_path(part, key)):
                if _is_own_tuning(part, place, key):
                    scope.warn_untuned(root, _get_param_path(part, key), part.origins.anchor((part.kind, *place, name)))
            elif not _is_overridden(part, key):
                options[key] = list(map(_TunedValue, values, anchors))
    if not all(_is_tunable(part, key, values, errors) for key, values in options.items()):
        return []
    count = math.prod(map(len, options.values()))
    if count > MAX_CANDIDATES:
        errors.add(part.origins.anchor((part.kind, "tune")), f"{count} candidates are more than {MAX_CANDIDATES}")
        return []
    display_spec = drop_stale_name(untuned.display_spec, [key.rpartition(".")[2] for key in options])
    return [
        _build_candidate(replace(untuned, display_spec=display_spec), dict(zip(options, choice, strict=True)), errors)
        for choice in itertools.product(*options.values())
    ]


def _build_candidate(part: Component, choice: Mapping[str, _TunedValue], errors: ErrorCollector) -> Component:
    root = {part.kind: copy.deepcopy(part.spec)}
    assigned = list(part.assigned)
    for key, (value, anchor) in choice.items():
        if error := set_at_path(root, _get_param_path(part, key), value):
            errors.add(anchor, error)
        assigned.append((_get_param_path(part, key), anchor))
    prefix = f"{part.kind}." if part.kind in TUNED_SECTIONS else ""
    tuned = {prefix + key: option.value for key, option in choice.items()}
    return replace(part, spec=root[part.kind], assigned=tuple(assigned), tuned=tuned)


def _get_param_path(part: Component, key: str) -> tuple[str, ...]:
    return (part.kind, "params", *key.split("."))


def _is_own_tuning(part: Component, place: Keys, key: str) -> bool:
    """Whether the `tune` at a place of a spec was written together with the class that is to have its parameter.

    Otherwise a sweep or an override has combined the two, and the parameter may be meant for another class.
    """
    tuned_paths = [(part.kind, *place, *key.split(".")), _get_param_path(part, key)]
    for path, _ in part.assigned:
        replaced = path[:-1] if path[-1] == "class" else path
        is_within_spec = len(path) > len(place)
        if is_within_spec and any(
            f"{join_path(tuned)}.".startswith(f"{join_path(replaced)}.") for tuned in tuned_paths
        ):
            return False
    return True


def _is_overridden(part: Component, key: str) -> bool:
    """Whether an override sets a single value for a tuned parameter."""
    return any(path == _get_param_path(part, key) and anchor.is_atomic for path, anchor in part.assigned)


def _is_tunable(part: Component, key: str, options: list[_TunedValue], errors: ErrorCollector) -> bool:
    path = _get_param_path(part, key)
    fixed_value: Any = part.spec
    for segment in path[1:]:
        fixed_value = fixed_value.get(segment, ...) if isinstance(fixed_value, Mapping) else ...
    if fixed_value is not ...:
        errors.add(part.origins.anchor(path), f"'{key}' is tuned as well; leave it out here, or out of 'tune'")
        return False
    seen: dict[str, int] = {}
    for i, (value, anchor) in enumerate(options):
        first = seen.setdefault(to_canonical_json(value), i)
        if first != i:
            errors.add(anchor, f"the same value as entry {first}; remove one")
            return False
    return True


@dataclass(frozen=True)
class Combination:
    """One combination of task, model, optimizer, strategy and trainer; `names` are the labels of the first three."""

    specs: dict[str, Spec]
    names: dict[str, str]
    written: list[tuple[Path, Anchor]]
    tuned: dict[str, Any] | None
    skipped: set[str]


class _Method(NamedTuple):
    """An optimizer with a strategy and a trainer. `family` is the optimizer's name without tuned values."""

    optimizer: Component
    strategy: Component
    trainer: Component
    family: str

    @property
    def tuned(self) -> dict[str, Any]:
        return self.optimizer.tuned | self.strategy.tuned | self.trainer.tuned


def list_combinations(
    groups: list[TaskGroup], strategies: list[Component], trainers: list[Component]
) -> list[Combination]:
    """All combinations of a task and a model with the candidates of the other parts, if there are no errors."""
    combinations = []
    task_names = number_duplicates([format_spec(group.tasks[0].display_spec) for group in groups])
    for group, task_name in zip(groups, task_names, strict=True):
        model_names = number_duplicates([format_spec(part.display_spec) for part in group.models])
        methods = _list_methods(group.optimizers, strategies, trainers)
        method_names = number_duplicates([format_candidate_name(method.family, method.tuned) for method in methods])
        for model, model_name in zip(group.models, model_names, strict=True):
            for method, method_name in zip(methods, method_names, strict=True):
                names = {"task": task_name, "model": model_name, "optimizer": method_name}
                combinations.append(_build_combination(group.tasks[0], model, method, names))
    return combinations


def _list_methods(optimizers: list[Component], strategies: list[Component], trainers: list[Component]) -> list[_Method]:
    """Each optimizer with each candidate of one strategy and of one trainer."""
    plain_steps = needs_plain_steps(strategies[0].spec)
    resolved = []
    for part in optimizers:
        lr = choose_default_rate(part.spec, strategies[0].spec)
        spec = resolve_momentum(part.spec, plain_steps=plain_steps, lr=lr)
        display_spec = resolve_momentum(part.display_spec, plain_steps=plain_steps, lr=lr)
        resolved.append(replace(part, spec=spec, display_spec=display_spec))
    return [
        _Method(optimizer, strategy, trainer, family)
        for optimizer, family in zip(resolved, _name_optimizers(resolved), strict=True)
        for strategy in strategies
        for trainer in trainers
    ]


def describe_momentum(groups: list[TaskGroup], strategy: Component) -> Iterator[str]:
    """A line for the header if the momentum "auto" means none in a cell."""
    is_auto = any(has_auto_momentum(part.spec) for group in groups for part in group.optimizers)
    if is_auto and needs_plain_steps(strategy.spec):
        name = format_spec(finalize_spec(strategy.spec)["class"])
        yield f"{name} needs plain steps, so its SGD has no momentum; pass an optimizer to change that"


def _build_combination(task: Component, model: Component, method: _Method, names: dict[str, str]) -> Combination:
    specs = {}
    written = []
    skipped: set[str] = set()
    for component in (task, model, method.optimizer, method.strategy, method.trainer):
        specs[component.kind] = finalize_spec(component.spec)
        written.append((component.path, component.anchor))
        written.extend(component.assigned)
        skipped |= component.skipped
    tuned = {"optimizer": method.family, "params": method.tuned} if method.tuned else None
    return Combination(specs, names, written, tuned, skipped)


def _name_optimizers(parts: list[Component]) -> list[str]:
    """The name of each optimizer, without its tuned values."""
    # The candidates of one listed optimizer share a name. Other optimizers with equal names are numbered.
    family_keys = [
        to_canonical_json([part.display_spec, part.anchor.path]) if part.tuned else str(i)
        for i, part in enumerate(parts)
    ]
    display_names = {key: format_spec(part.display_spec) for key, part in zip(family_keys, parts, strict=True)}
    family_names = dict(zip(display_names, number_duplicates(list(display_names.values())), strict=True))
    return [family_names[key] for key in family_keys]
