"""The configuration that ran, as config.json stores it: one document that plans the same runs by itself.

Task directories become `tasks`. Each override is written where it took effect: into a section, a listed part, or the
values of a sweep.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from gossipsim.spec.build import is_spec
from gossipsim.spec.config.documents import Document, format_path
from gossipsim.spec.config.expansion import Assignment, TaskGroup, assign_values, drop_stale_name
from gossipsim.spec.config.input_files import iter_param_strings
from gossipsim.spec.config.models import COMPONENT_ADAPTERS, DEFAULT_TOPOLOGY, DEFAULT_WEIGHTS, SECTION_ADAPTERS
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.origins import ErrorCollector
from gossipsim.spec.config.param_scope import Keys, Scope, find_tuning
from gossipsim.spec.config.runs import RunSpec, to_canonical_json
from gossipsim.spec.config.sweep import fill_defaults, is_spec_path, join_path, set_at_path, split_document_path
from gossipsim.utils.files.paths import resolve_spelling
from gossipsim.utils.text import Path


class _Place(NamedTuple):
    """A section, a listed part or a swept value: its path in the document, and the path that it sets in a run."""

    in_document: Path
    in_run: Keys


class EffectiveDocument:
    """Builds the stored form of a valid document, in `value`."""

    def __init__(self, document: Document, entries: Sequence[TaskGroup]) -> None:
        self._document = document
        self.value = copy.deepcopy(document.value)
        if self.value.get("task_dirs"):
            self.value = {("tasks" if key == "task_dirs" else key): item for key, item in self.value.items()}
            self.value["tasks"] = copy.deepcopy([_write_task(entry) for entry in entries])
        if document.origins.anchor(("workflow",)).is_atomic:  # an override
            del self.value["workflow"]

    def write_overrides(self, overrides: Sequence[Assignment], cells: Iterable[list[Assignment]], scope: Scope) -> None:
        """Writes the overrides of tasks, models, optimizers and swept values, and ends the tuning that any replaces.

        Args:
            overrides: Outer paths first.
            cells: The assignments of each cell, with these overrides.
        """
        fixed = {override.parts for override in overrides}
        fixed.update(tuple(map(str, path)) for path, _ in self._document.origins.list_assigned("strategy"))
        for place in self._list_swept():
            if self._document.origins.anchor(place.in_document).is_atomic:
                fixed.add(place.in_run)
        if overrides:
            self._write_inner(overrides, cells, scope)
        for place in [*self._list_unswept(), *self._list_swept()]:
            _remove_tuning(self._get(place.in_document), place.in_run, fixed)
        if overrides:
            for values in self.value.get("grid", {}).values():
                _separate_equal_values(values)

    def remove_defaults(self, runs: Sequence[RunSpec]) -> None:
        """Leaves out what planning has filled in. A written graph or weights would count as the user's choice."""
        defaults: dict[str, Any] = {}
        fill_defaults(defaults, network_is_used=False)
        if any(place.in_run[0] == "network" for place in self._list_swept()):
            defaults["network"] = {}
        network = self.value["network"]
        is_default = network == defaults["network"] and self._document.original.get("network") is None
        for part, default in (("topology", DEFAULT_TOPOLOGY), ("weights", DEFAULT_WEIGHTS)):
            if any(self._document.origins.is_written(("network", part, *key)) for key in ((), ("class",))):
                continue
            classes = {run.network[part]["class"] for run in runs}
            if network[part] == default and not is_default:
                del network[part]
            elif isinstance(network[part], dict) and part == "weights" and len(classes) == 1:
                network[part]["class"] = classes.pop()  # only params were set, and the graph has chosen the class
        for section, default in defaults.items():
            if self.value[section] != default:
                continue
            if section == "strategy" and self._document.origins.is_written(("strategy",)):
                continue  # without it, an optimizer may get gradient tracking
            if section not in self._document.original:
                del self.value[section]
            elif self._document.original[section] is None:
                self.value[section] = None

    def add_search_folder(self, runs: Sequence[RunSpec]) -> None:
        """Names the folder of the file if inputs or modules were found there. Their paths are in keys, so they stay."""
        folder = self._document.folder
        if os.path.realpath(folder) == os.path.realpath(os.getcwd()):
            return
        published = [figure.get("published") for figure in self.value.get("figures", [])]
        inputs = {name for run in runs for name in run.files} | {path for path in published if isinstance(path, str)}
        inputs.update(filter(None, iter_param_strings(self.value)))  # a pretrained model is a folder
        names = {name for name in inputs if not os.path.exists(resolve_spelling(name))}
        for package in {module.partition(".")[0] for run in runs for module in run.code}:
            names |= {package, f"{package}.py"}
        if any(os.path.exists(resolve_spelling(os.path.join(folder, name))) for name in names):
            self.value["search_dirs"] = list(dict.fromkeys([*self.value.get("search_dirs", []), format_path(folder)]))

    def _write_inner(self, overrides: Sequence[Assignment], cells: Iterable[list[Assignment]], scope: Scope) -> None:
        outcomes: dict[str, dict[_Place, set[bool]]] = {override.path: {} for override in overrides}
        expanded: dict[_Place, Any] = {}  # swept values, with specs for short names and files
        kinds = {override.parts[0] for override in overrides}
        parts = [place for place in self._list_unswept() if place.in_run[0] in kinds]
        for assignments in cells:
            for part in parts:
                for override, source, is_applied in self._trace_overrides(part, assignments, scope):
                    place = part
                    if source is not None:
                        place = self._locate_swept(source.location)
                        expanded[place] = source.value
                    outcomes[override.path].setdefault(place, set()).add(is_applied)

        axes: list[str] = []
        for override in overrides:
            places = outcomes[override.path]
            # With a swept class, one place can have the parameter in only some cells. Only a sweep can skip the others.
            if {True, False} in places.values() or any(override.path.startswith(f"{axis}.") for axis in axes):
                self.value.setdefault("grid", {})[override.path] = [copy.deepcopy(override.value)]
                axes.append(override.path)
                continue
            for place in (place for place in places if True in places[place]):
                old = expanded.pop(place, self._get(place.in_document))
                new = _apply_override(override, old, place)
                self._get(place.in_document[:-1])[place.in_document[-1]] = new

    def _trace_overrides(
        self, part: _Place, assignments: Sequence[Assignment], scope: Scope
    ) -> Iterator[tuple[Assignment, Assignment | None, bool]]:
        """Each override of a part in one cell, the innermost swept value around it, and whether it applies."""
        kind = part.in_run[0]
        relevant = [assignment for assignment in assignments if assignment.parts[0] == kind]
        root = {kind: copy.deepcopy(self._get(part.in_document))}
        applied, skipped = assign_values(root, relevant, scope, ErrorCollector())
        for override in (assignment for assignment in relevant if not assignment.swept):
            around = [outer for outer in applied if outer.swept and override.parts[: len(outer.parts)] == outer.parts]
            yield override, next(reversed(around), None), override.path not in skipped

    def _list_unswept(self) -> Iterator[_Place]:
        for section in SECTION_ADAPTERS:
            yield _Place((section,), (section,))
        for number, entry in enumerate(self.value["tasks"]):
            yield _Place(("tasks", number, "task"), ("task",))
            for kind in ("model", "optimizer"):
                for index in range(len(entry[f"{kind}s"])):
                    yield _Place(("tasks", number, f"{kind}s", index), (kind,))

    def _list_swept(self) -> Iterator[_Place]:
        for section in ("grid", "zip"):
            for path, values in self.value.get(section, {}).items():
                if isinstance(values, str):  # one formula
                    yield _Place((section, path), split_document_path(path))
                for key in _list_keys(values):
                    yield _Place((section, path, key), split_document_path(path))

    def _locate_swept(self, location: Path) -> _Place:
        section, path, index = location
        values = self._get((section, path))
        if isinstance(values, str):
            values = self._get((section,))[path] = [values]
        keys = _list_keys(values)
        key = keys[int(index) % len(keys)]  # zip repeats a single formula
        return _Place((section, path, key), split_document_path(str(path)))

    def _get(self, path: Path) -> Any:
        return _get_at(self.value, path)


def _get_at(value: Any, path: Path) -> Any:
    for key in path:
        value = value[key]
    return value


def _list_keys(values: object) -> Sequence[str | int]:
    """The labels or positions of swept values."""
    if isinstance(values, Mapping):
        return list(values)
    return range(len(values)) if isinstance(values, list) else ()


def _write_task(entry: TaskGroup) -> dict[str, Any]:
    return {
        "task": entry.tasks[0].spec,
        "models": [model.spec for model in entry.models],
        "optimizers": [optimizer.spec for optimizer in entry.optimizers],
    }


def _apply_override(override: Assignment, old: Any, place: _Place) -> Any:
    """A copy of the value at a place, with the override."""
    root: dict[str, Any] = {}
    set_at_path(root, place.in_run, old)
    set_at_path(root, override.parts, override.value)
    new = _get_at(root, place.in_run)
    if override.parts == place.in_run or not is_spec(new):
        return new
    path = join_path(place.in_run)
    if path in COMPONENT_ADAPTERS:
        return drop_stale_name(new, override.parts[-1:])
    if isinstance(old, str) and is_spec_path(path):
        old = {"class": old}
    # The cell keeps its label, unless that shows params, which a later edit would outdate.
    if is_spec(old) and old["class"] == new["class"] and not old.get("params"):
        new.setdefault("name", format_spec(old))
    return new


def _remove_tuning(value: Any, path: Keys, fixed: set[Keys]) -> None:
    """Removes the parameters at the `fixed` paths from each `tune` in the value at a path of a run, in place."""
    if path[0] not in ("optimizer", "strategy"):
        return
    for inner, tune in list(find_tuning(value, path[1:])):
        for name in list(tune or ()):
            if (path[0], *inner, "params", *name.split(".")) in fixed:
                del tune[name]
        if tune == {}:
            del _get_at(value, inner[len(path) - 1 :])["tune"]


def _separate_equal_values(values: Any) -> None:
    """A grid refuses values that an override has made equal. Numbers repeated specs and removes others, in place."""
    keys = _list_keys(values)
    first: dict[str, int] = {}
    repeated = [i for i, key in enumerate(keys) if first.setdefault(to_canonical_json(values[key]), i) != i]
    for index in reversed(repeated):
        value = values[keys[index]]
        if is_spec(value):
            values[keys[index]] = {**value, "name": f"{format_spec(value)} #{index + 1}"}
        else:
            del values[keys[index]]
