"""Expands an experiment into its runs: overrides, grid, checks, and a :class:`RunSpec` per combination and seed."""

from __future__ import annotations

import copy
import inspect
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path as FilePath
from typing import Any

from pydantic import TypeAdapter

from gossipsim.config.documents import (
    Crossed,
    Document,
    all_faults,
    load,
    of_environment,
    task_directories,
    with_points,
)
from gossipsim.config.expansion import Component, Group, Row, Step, rows, with_candidates, with_steps
from gossipsim.config.faults import Fault
from gossipsim.config.json_source import Source, plain
from gossipsim.config.models import CROSSED, EXPERIMENT, SECTIONS, Experiment, shape_errors
from gossipsim.config.names import cell_label, display, distinct, named_apart, short_paths
from gossipsim.config.origins import Anchor, Errors, Origins
from gossipsim.config.runs import Plan, RunSpec, canonical, final_sections, input_files, without_names
from gossipsim.config.sweep import (
    ATTACKS,
    NETWORK_SPECS,
    cells,
    count,
    document_path,
    fill_defaults,
    is_spec_path,
    path_problem,
    set_at,
    take_own_weights,
)
from gossipsim.files.paths import stored_path
from gossipsim.spec import (
    LocateError,
    Path,
    allow_only,
    did_you_mean,
    dotted,
    locate,
    signature_problems,
    use_import_path,
    with_objects,
)
from gossipsim.spec.build import passes_on
from gossipsim.spec.formulas import as_listed, derived, paired_with_formulas, without_formulas
from gossipsim.spec.kinds import KINDS, Kind
from gossipsim.spec.own_code import OwnCode, class_paths, own_folders

MAX_RUNS = 100_000
_OTHER_KEYS = tuple(field.alias or name for name, field in Experiment.model_fields.items() if name not in SECTIONS)


def plan(
    config: str | os.PathLike[str] | Mapping[str, Any],
    *,
    overrides: Mapping[str, Any] | None = None,
    seeds: Sequence[int] | None = None,
    allow: Sequence[str] = (),
) -> Plan:
    """Reads and checks a configuration, and lists its runs. Builds and writes nothing.

    `overrides` maps dotted paths to values and is applied first; an override of a swept path ends that sweep,
    and one below a swept path holds in every cell. `seeds` replaces those of the configuration. Class paths are
    limited to those that begin with one of `allow`, where there are any, and to gossipsim's parts.

    That limit and the import path stay in effect, so that the parts of the runs can be built: until the next plan, or
    the end of the enclosing :func:`gossipsim.caller.preserve_process`.

    Raises:
        ConfigError: with every mistake that was found.
    """
    allow_only(allow)
    return _Planner(config, dict(overrides or {}), None if seeds is None else list(seeds), tuple(allow)).plan()


def experiment_schema() -> dict[str, Any]:
    """The JSON Schema of an experiment file, for editors."""
    schema = Experiment.model_json_schema(by_alias=True)
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


@dataclass(frozen=True)
class _Cell:
    """One combination of grid and zip: its swept values, its sections, and its tasks, models and optimizers."""

    swept: dict[str, Any]
    sections: dict[str, Any]
    origins: Origins
    entries: list[Group]


class _Planner:
    def __init__(self, config: Any, overrides: dict[str, Any], seeds: list[int] | None, allow: tuple[str, ...]) -> None:
        self.errors = Errors()
        self.overrides = overrides
        self.seeds = seeds
        self.allow = allow
        self.document: Document = load(config, self.errors)
        self.inner_overrides: list[Step] = []
        self.crossed: dict[tuple[Path, ...], list[Group]] = {}
        self.checked: dict[tuple[str, str], list[tuple[Path, str]]] = {}
        self.own_code: dict[frozenset[str], OwnCode] = {}

    def plan(self) -> Plan:
        document = self.document
        self.apply_overrides()
        self.check_shape()
        folders = [document.folder, os.getcwd()] if document.file else [os.getcwd()]
        use_import_path(folders)
        self.check_metrics()
        self.listed = task_directories(document, self.errors)
        grid, paired = self.sweeps()
        swept = [*grid, *paired]
        found = self.cells(grid, paired)
        asked = of_environment(self.errors)
        self.errors.raise_if_any()
        largest = max(cell.sections["network"]["nodes"] for cell in found)
        faults = all_faults(document, asked, largest, self.errors)
        self.errors.raise_if_any()
        experiment = Experiment.model_validate(document.value)
        figures = with_points(document, experiment.figures, self.errors)
        self.errors.raise_if_any()
        metrics = {name: metric.model_dump(by_alias=True) for name, metric in experiment.metrics.items()}
        runs = self.runs(found, swept, faults, metrics)
        own_files = {name: file for own in self.own_code.values() for name, file in own.files.items()}
        name = document.value["name"]
        given = dict(self.overrides) | ({} if self.seeds is None else {"seeds": self.seeds})
        return Plan(
            name=name,
            workflow=stored_path(document.value.get("workflow") or f"workflow/{name}"),
            source=document.file,
            document=copy.deepcopy(document.given),
            overrides=given,
            swept=swept,
            runs=runs,
            gates=experiment.gates,
            targets=experiment.targets,
            selection=experiment.selection.model_dump(exclude_none=True),
            metrics=metrics,
            search_paths=[FilePath(folder) for folder in dict.fromkeys(folders)],
            allow=self.allow,
            claims=experiment.claims,
            figures=figures,
            own_files=own_files,
        )

    def apply_overrides(self) -> None:
        """Applies the overrides to the document. Those below a swept path are applied to the cells."""
        document = self.document
        document.value = copy.deepcopy(document.given)
        given = {**self.overrides}
        named = {path: f"--set {path}" for path in given}
        if self.seeds is not None:
            given["seeds"], named["seeds"] = self.seeds, "--seeds"
        touched = [*given, *self.swept_keys()]
        if any(str(path).partition(".")[0] == "network" for path in touched):
            document.value["network"] = document.value.get("network") or {}
        fill_defaults(document.value, network_is_used=document.value.get("network") is not None)
        for path, raw in sorted(given.items(), key=lambda item: str(item[0]).count(".")):
            problems: list[tuple[Path, str]] = []
            value = plain(raw, (), problems)
            anchor = Anchor(Source(named[path], value), whole=True)
            wrong = path_problem(str(path), _OTHER_KEYS)
            for _, message in problems:
                self.errors.add(anchor, message)
            if wrong:
                self.errors.add(anchor, wrong)
            elif not problems:
                self.override(str(path), value, anchor)
        sweeps_network = any(key.startswith("network.") for key in self.swept_keys())
        fill_defaults(document.value, network_is_used=sweeps_network)

    def override(self, path: str, value: Any, anchor: Anchor) -> None:
        document = self.document
        for kind in ("grid", "zip"):
            if isinstance(document.value.get(kind), dict):
                document.value[kind] = {key: each for key, each in document.value[kind].items() if key != path}
        below_a_sweep = any(path.startswith(f"{swept}.") for swept in self.swept_keys())
        if below_a_sweep or document_path(path)[0] in CROSSED:
            self.inner_overrides.append(Step(path, value, anchor, swept=False))
            return
        parts = document_path(path)
        wrong = set_at(document.value, parts, value)
        if wrong:
            self.errors.add(anchor, wrong)
            return
        document.origins = document.origins.replaced(parts, anchor)

    def swept_keys(self) -> list[str]:
        lists = [self.document.value.get(kind) for kind in ("grid", "zip")]
        return [key for each in lists if isinstance(each, dict) for key in each]

    def check_shape(self) -> None:
        """Checks the experiment file. Its sections are checked in each cell, with the swept values."""
        document = self.document
        for path, message in shape_errors(EXPERIMENT, document.value):
            self.errors.add(document.origins.anchor(path), message)
        if not document.value.get("task_dirs") and not document.value.get("tasks"):
            message = "missing: give at least one directory with task.json, models.json and optimizers.json"
            self.errors.add(document.origins.anchor(("task_dirs",)), f"{message} (or 'tasks' written in place)")

    def check_metrics(self) -> None:
        """Checks the classes that compute metrics."""
        document, metrics = self.document, self.document.value.get("metrics")
        for name, metric in metrics.items() if isinstance(metrics, dict) else ():
            if isinstance(metric, str) and "." not in metric and metric not in ("max", "min"):
                message = f"expected 'max', 'min' or a class path, got '{metric}'"
                self.errors.add(document.origins.anchor(("metrics", name)), message)
            elif metric not in ("max", "min"):
                spec = {k: v for k, v in metric.items() if k != "mode"} if isinstance(metric, dict) else metric
                self.check_at("metric", spec, document.origins, ("metrics", name))

    def entries(self, steps: list[Step], places: tuple[Path, ...]) -> list[Group]:
        """The tasks, models and optimizers of a cell. Cells that do not sweep them share one list."""
        if places not in self.crossed:
            whole = with_steps(self.listed, steps, self.errors)
            for part in (part for entry in whole for part in entry.parts if len(part.written) > 1):
                self.note(part.origins, (part.kind,), self.shape(part.kind, CROSSED[part.kind], part.spec))
            entries = with_candidates(whole, self.errors)
            self.check_repeats([task for entry in entries for task in entry.tasks])
            for entry in entries:
                for part in entry.parts:
                    spec = without_formulas(part.spec) if part.kind == "optimizer" else part.spec
                    self.check_at(part.kind, spec, part.origins, (part.kind,))
                self.check_repeats(entry.models)
                self.check_repeats(entry.optimizers)
            self.crossed[places] = entries
        return self.crossed[places]

    def check_repeats(self, parts: list[Component]) -> None:
        """Rejects equal entries with the same name, whose result would be counted twice."""
        seen: dict[str, Anchor] = {}
        for part in parts:
            if not is_checkable(part.spec):
                continue
            full = {"params": {}, **({"class": part.spec} if isinstance(part.spec, str) else part.spec)}
            key = canonical([display(part.spec), without_names(full)])
            anchor = part.written[0][1]
            if key in seen:
                first = seen[key]
                set_here = [dotted(path) for path, _ in part.written[1:]]
                why = f" but for {', '.join(set_here)}, which is set for both" if set_here else ""
                self.errors.add(anchor, f"the same as {first.text(first.path)}{why}; remove one or change it")
            seen.setdefault(key, anchor)

    def sweeps(self) -> tuple[dict[str, list[Any]], dict[str, list[Any]]]:
        """The grid and the zip, without invalid keys."""
        value, origins = self.document.value, self.document.origins
        kinds: dict[str, dict[str, list[Any]]] = {"grid": {}, "zip": {}}
        for kind, good in kinds.items():
            lists = value.get(kind)
            for path, written in lists.items() if isinstance(lists, dict) else ():
                values = as_listed(written)
                anchor = origins.anchor((kind, path))
                wrong = path_problem(path)
                if not wrong and path in kinds["grid"] and kind == "zip":
                    wrong = "is swept by 'grid' already"
                if wrong:
                    self.errors.add(anchor, wrong)
                elif isinstance(values, list) and values:
                    good[path] = named_apart(values) if is_spec_path(path) else values
                    if kind == "grid":
                        self.check_values(path, values)
        paired = paired_with_formulas(kinds["zip"])
        if len({len(values) for values in paired.values()}) > 1:
            paired = {}  # reported with the shape
        return kinds["grid"], paired

    def check_values(self, path: str, values: list[Any]) -> None:
        seen: dict[str, int] = {}
        for i, value in enumerate(values):
            key = canonical({"class": value} if is_spec_path(path) and isinstance(value, str) else value)
            if key in seen:
                anchor = self.document.origins.anchor(("grid", path, i))
                self.errors.add(anchor, f"the same value as entry {seen[key]}; remove one")
            seen.setdefault(key, i)

    def cells(self, grid: dict[str, list[Any]], paired: dict[str, list[Any]]) -> list[_Cell]:
        """All cells. Invalid ones are only used for their errors."""
        combinations = count(grid, paired)
        number = combinations * self.runs_per_cell(self.listed)
        found = []
        for written in cells(grid, paired) if number <= MAX_RUNS else ():
            origins = self.document.origins
            choice, problems = derived(written, self.document.value)
            for place, message in problems:
                self.errors.add(origins.anchor(place), message)
            steps = [Step(str(place[1]), value, origins.anchor(place), swept=True) for place, value in choice.items()]
            steps = sorted([*steps, *self.inner_overrides], key=lambda step: step.path.count("."))
            sections, origins = self.sections([step for step in steps if step.parts[0] in SECTIONS])
            self.check_sections(sections, origins)
            places = tuple(
                (*place, canonical(value))
                for place, value in choice.items()
                if document_path(str(place[1]))[0] in CROSSED
            )
            entries = self.entries([step for step in steps if step.parts[0] in CROSSED], places)
            found.append(_Cell({str(place[1]): value for place, value in choice.items()}, sections, origins, entries))
            number = combinations * self.runs_per_cell(entries)
            if number > MAX_RUNS:
                break
        if number > MAX_RUNS:
            message = f"{number} runs are more than {MAX_RUNS}; split the experiment"
            self.errors.add(self.document.origins.anchor(("grid",)), message)
        return found

    def runs_per_cell(self, entries: Sequence[Crossed | Group]) -> int:
        seeds = self.document.value.get("seeds", [0])
        crossed = sum(len(entry.models) * len(entry.optimizers) for entry in entries)
        return max(crossed, 1) * max(len(seeds) if isinstance(seeds, list) else 1, 1)

    def sections(self, steps: list[Step]) -> tuple[dict[str, Any], Origins]:
        """The sections of the document with the values of a cell, outer paths first."""
        origins = self.document.origins
        sections = copy.deepcopy({key: self.document.value[key] for key in SECTIONS})
        for step in steps:
            wrong = set_at(sections, step.parts, step.value)
            if wrong:
                self.errors.add(step.anchor, wrong)
            else:
                origins = origins.replaced(step.parts, step.anchor)
        fill_defaults(sections, network_is_used=True)
        if not any(_is_written(origins, ("network", "weights", *key)) for key in ((), ("class",))):
            take_own_weights(sections["network"])
        return sections, origins

    def check_sections(self, sections: dict[str, Any], origins: Origins) -> None:
        for section, adapter in SECTIONS.items():
            value = sections[section]
            wrong = self.shape(section, adapter, value)
            self.note(origins, (section,), wrong)
            if section != "network":
                self.check_at(section, value, origins, (section,))
            elif isinstance(value, dict):
                if value.get("nodes") is None and not wrong:
                    message = "missing: the number of nodes, an integer >= 1"
                    self.errors.add(origins.anchor(("network", "nodes")), message)
                for part in NETWORK_SPECS:
                    if value.get(part) is not None:
                        self.check_at(part, value[part], origins, ("network", part))
                if value.get("byzantine") is not None and not wrong:
                    self.check_attack(value["byzantine"], origins)

    def check_attack(self, byzantine: dict[str, Any], origins: Origins) -> None:
        """Checks the attack, and replaces its short name by the class path."""
        attack, at = byzantine["attack"], ("network", "byzantine", "attack")
        attack = {"class": attack} if isinstance(attack, str) else attack
        if (name := attack["class"]) in ATTACKS:
            byzantine["attack"] = attack | {"class": f"gossipsim.network.{ATTACKS[name]}"}
        elif "." not in name:
            allowed = f"allowed: {', '.join(ATTACKS)}, or a class path"
            self.errors.add(origins.anchor(at), f"unknown attack '{name}'{did_you_mean(name, ATTACKS)}; {allowed}")
            return
        self.check_at("attack", byzantine["attack"], origins, at)

    def check_at(self, kind: str, spec: Any, origins: Origins, at: Path) -> None:
        key = (kind, canonical(spec))
        if key not in self.checked:
            self.checked[key] = spec_problems(kind, spec)
        self.note(origins, at, self.checked[key])

    def shape(self, kind: str, adapter: TypeAdapter[Any], value: Any) -> list[tuple[Path, str]]:
        key = (f"shape of {kind}", canonical(value))
        if key not in self.checked:
            self.checked[key] = shape_errors(adapter, value)
        return self.checked[key]

    def note(self, origins: Origins, at: Path, problems: list[tuple[Path, str]]) -> None:
        for path, message in problems:
            self.errors.add(origins.anchor((*at, *path)), message)

    def runs(
        self, found: list[_Cell], swept: list[str], faults: tuple[Fault, ...], metrics: dict[str, Any]
    ) -> list[RunSpec]:
        seeds = self.document.value.get("seeds", [0])
        made = {id(cell.entries): rows(cell.entries) for cell in found}
        labels = _cell_labels(found, [made[id(cell.entries)] for cell in found], swept)
        runs: list[RunSpec] = []
        for cell, label in zip(found, labels, strict=True):
            shared = final_sections(cell.sections)
            for row in made[id(cell.entries)]:
                files, code = input_files([row.specs, shared]), self.code([row.specs, shared, metrics])
                here = cell.origins
                for path, anchor in row.written:
                    here = here.replaced(path, anchor)
                for i, seed in enumerate(seeds):
                    run = RunSpec(
                        **row.specs,
                        **shared,
                        seed=seed,
                        cell=cell.swept,
                        labels={**row.names, "cell": label},
                        origins=here.replaced(("seed",), cell.origins.anchor(("seeds", i))),
                        faults=faults,
                        metrics=metrics,
                        tuned=row.tuned,
                        files=files,
                        code=code,
                    )
                    runs.append(run)
        return runs

    def code(self, specs: Any) -> dict[str, str]:
        """The parts of the user's own modules that some specs need."""
        paths = frozenset(class_paths(specs))
        if paths not in self.own_code:
            self.own_code[paths] = OwnCode(paths, own_folders())
        return self.own_code[paths].digests


def _cell_labels(found: list[_Cell], rows_of: list[list[Row]], swept: list[str]) -> list[str]:
    """``lr=0.1, topology=ring``. A whole task, model or optimizer has a label of its own and appears here only if
    that is not enough to tell all runs apart.
    """
    for paths in ([path for path in swept if path not in CROSSED], swept):
        spec_valued = [is_spec_path(path) for path in paths]
        short = short_paths(paths)
        labels = [cell_label(short, [cell.swept[path] for path in paths], spec_valued) for cell in found]
        each = [
            (label, *row.names.values()) for label, cell_rows in zip(labels, rows_of, strict=True) for row in cell_rows
        ]
        if len(set(each)) == len(each):
            return labels
    return distinct(labels)


def _is_written(origins: Origins, path: Path) -> bool:
    """Whether the value at a path was given, and is not a default."""
    anchor = origins.anchor(path)
    return anchor.known() == anchor.path


# Checks a spec against the kind of part that it stands for, before anything is built.


def _gives_a_value(target: Any, kind: Kind) -> str | None:
    """Error message for a function whose return annotation is a plain value, not a part."""
    if kind.called_with or not inspect.isfunction(target):
        return None
    returned = inspect.get_annotations(target).get("return", "")
    name = returned if isinstance(returned, str) else getattr(returned, "__name__", str(returned))
    return f"returns {name}" if name in ("None", "bool", "bytes", "complex", "float", "int", "str") else None


def is_checkable(spec: Any) -> bool:
    """Whether a spec has a class path, and an object as params. Other checks report its other mistakes."""
    if isinstance(spec, str):
        return True
    return (
        isinstance(spec, Mapping) and isinstance(spec.get("class"), str) and isinstance(spec.get("params", {}), Mapping)
    )


def spec_problems(kind_name: str, spec: Any) -> list[tuple[Path, str]]:
    """Everything wrong with a spec that shows without building it; nothing if its shape is wrong already."""
    kind = KINDS[kind_name]
    if isinstance(spec, str):
        spec = {"class": spec}
    if not is_checkable(spec):
        return []
    spec = with_objects(spec)
    try:
        target = locate(spec["class"])
    except LocateError:
        target = None
    wrong = kind.problem(target) if inspect.isclass(target) else _gives_a_value(target, kind)
    if wrong:
        return [(("class",), f"'{spec['class']}' cannot be {kind.noun}: it {wrong}")]
    leading = kind.filled_in(target)
    inside = kind.offered if passes_on(target) else kind.inside
    problems = signature_problems(spec, offered=kind.offered, leading=leading, inside=inside)
    if spec.get("schedule") is not None:
        inner = spec_problems("schedule", spec["schedule"])
        problems += [(("schedule", *path), message) for path, message in inner]
    return problems
