"""Expands an experiment into its runs: overrides, grid, checks, and a :class:`RunSpec` per combination and seed."""

from __future__ import annotations

import copy
import math
import os
from collections.abc import Container, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path as FilePath
from typing import Any, cast

from gossipsim.spec.build import BuildError, Spec, is_spec
from gossipsim.spec.config.auto_momentum import resolve_momentum
from gossipsim.spec.config.choices import lift_from_config, lift_from_overrides
from gossipsim.spec.config.documents import (
    collect_faults,
    list_search_folders,
    load_document,
    load_published_points,
    read_environment_faults,
    read_task_entries,
)
from gossipsim.spec.config.expansion import (
    Assignment,
    Budget,
    Combination,
    Component,
    TaskGroup,
    apply_assignments,
    assign_values,
    describe_momentum,
    list_accepted_paths,
    list_combinations,
)
from gossipsim.spec.config.faults import Fault
from gossipsim.spec.config.graphs import convert_at_path, count_nodes, derive_topology, list_node_counts
from gossipsim.spec.config.input_files import hash_input_files
from gossipsim.spec.config.json_source import JsonSource, to_json
from gossipsim.spec.config.models import (
    COMPONENT_ADAPTERS,
    EXPERIMENT_ADAPTER,
    ONLY_METHODS_ARE_TUNED,
    SECTION_ADAPTERS,
    Experiment,
    find_shape_errors,
    list_swept_values,
    warn_about_unknown_names,
)
from gossipsim.spec.config.named_zip import apply_names, list_implied_paths, read_names
from gossipsim.spec.config.names import (
    canonicalize_spec,
    disambiguate_specs,
    format_cell_label,
    format_spec,
    format_swept_value,
    list_value_labels,
    number_duplicates,
    shorten_paths,
)
from gossipsim.spec.config.origins import (
    DICT_SOURCE,
    OVERRIDE_FLAG,
    Anchor,
    ConfigError,
    ErrorCollector,
    Issue,
    Origin,
    Origins,
)
from gossipsim.spec.config.param_scope import Keys, Scope
from gossipsim.spec.config.runs import Plan, RunSpec, Stage, Study, finalize_sections, to_canonical_json
from gossipsim.spec.config.spec_checks import find_problems_besides_formulas, find_spec_problems, is_checkable
from gossipsim.spec.config.stored_document import EffectiveDocument
from gossipsim.spec.config.sweep import (
    ATTACKS,
    NAMED_AXES,
    NETWORK_SPECS,
    add_grid_remedy,
    count_cells,
    expand_section_names,
    fill_defaults,
    find_path_problem,
    is_spec_path,
    iter_cells,
    set_at_path,
    split_document_path,
    use_topology_weights,
)
from gossipsim.spec.formulas import broadcast_formulas, eval_cell_formulas, stub_seed
from gossipsim.spec.introspection.own_code import OwnCode, iter_class_paths, list_own_folders
from gossipsim.spec.short_names import expand_short_name
from gossipsim.spec.trust import allow_only
from gossipsim.utils.files.paths import resolve_spelling
from gossipsim.utils.import_path import use_import_path
from gossipsim.utils.named_warnings import hide_warnings
from gossipsim.utils.text import Path, did_you_mean, format_dotted_path, make_printable

MAX_RUNS = 100_000
_OTHER_KEYS = tuple(
    field.alias or name for name, field in Experiment.model_fields.items() if name not in SECTION_ADAPTERS
)


def plan(
    config: str | os.PathLike[str] | Mapping[str, Any],
    *,
    overrides: Mapping[str, Any] | None = None,
    seeds: Sequence[int] | None = None,
    allow: Sequence[str] = (),
) -> Plan:
    """Reads and checks a configuration, and lists its runs. Writes nothing.

    `overrides` maps dotted paths to values and is applied first. An override of a swept path removes that sweep, and an
    override below a swept path applies to every cell. `seeds` replaces the configured seeds. A graph is built only if
    it determines the number of nodes. If `allow` is not empty, a class path must start with one of its prefixes or name
    a part of gossipsim.

    That restriction and the import path stay in effect, so that the parts of the runs can be built. They last until the
    next plan, or the end of the enclosing :func:`gossipsim.spec.caller.preserve_process`.

    Raises:
        ConfigError: listing all errors.
    """
    overrides = lift_from_overrides(overrides or {})
    if isinstance(config, Mapping):
        config = lift_from_config(config)
        _refuse_too_many_runs(config, {**overrides, **({} if seeds is None else {"seeds": seeds})})
    allow_only(allow)
    return _Planner(config, overrides, None if seeds is None else list(seeds), tuple(allow)).plan()


def describe_too_many_runs(count: int) -> str:
    return f"{count} runs are more than {MAX_RUNS}; split the experiment"


def _refuse_too_many_runs(config: Mapping[str, Any], overrides: Mapping[str, Any]) -> None:
    """Counts seeds and swept values before they are converted: a `range` in a dict can have any length."""

    def measure(kind: str) -> list[int]:
        lists = overrides.get(kind, config.get(kind))
        if not isinstance(lists, Mapping):
            return []
        swept = [overrides.get(f"{kind}.{path}", values) for path, values in lists.items() if path not in overrides]
        return list(map(_count_values, swept))

    cells = math.prod(measure("grid")) * max(measure("zip"), default=1)
    runs = cells * _count_values(overrides.get("seeds", config.get("seeds")))
    if runs > MAX_RUNS:
        path = ("grid",) if cells > 1 else ("seeds",)
        raise ConfigError([Issue(path, describe_too_many_runs(runs), Origin(DICT_SOURCE, path=path))])


def _count_values(values: object) -> int:
    is_array = bool(getattr(values, "ndim", 0))
    return len(cast(Sized, values)) if is_array or isinstance(values, list | tuple | range | dict) else 1


def plan_algorithm(document: Mapping[str, Any]) -> tuple[Spec, dict[str, Any]]:
    """Reads and checks the sections "strategy" and "network" as :func:`plan` does, and returns them as in a run.

    Raises:
        ConfigError: listing all errors.

    >>> strategy, network = plan_algorithm({"strategy": "GradientTracking", "network": {"nodes": 4}})
    >>> strategy["class"], network["topology"]["class"]
    ('gossipsim.strategies.GradientTracking', 'gossipsim.network.ring')
    """
    allow_only(())
    planner = _SectionPlanner(document)
    use_import_path([os.getcwd()])
    fill_defaults(planner.document.value, network_is_used=False)
    if document.get("network") and "topology" not in document["network"]:
        del planner.document.value["network"]["topology"]  # it would count as the user's choice
    sections, origins, _ = planner.build_sections([])
    planner.check_sections({name: sections[name] for name in ("strategy", "network")}, origins)
    if is_spec(sections["strategy"]) and "tune" in sections["strategy"]:
        planner.errors.add(origins.anchor(("strategy", "tune")), "only experiments can tune; give one value in params")
    planner.errors.raise_if_any()
    final = finalize_sections(sections)
    return final["strategy"], final["network"]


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
    groups: list[TaskGroup]
    strategies: list[Component]  # one per candidate
    trainers: list[Component]  # likewise
    labels: dict[str, str]  # as `swept_labels` of a run
    skipped: frozenset[str]  # the paths that its sections do not have

    def keep_settings_of(self, combination: Combination) -> _Cell:
        """The cell with only the swept values that apply to one of its combinations."""
        skipped = self.skipped | combination.skipped
        swept = {path: value for path, value in self.swept.items() if path not in skipped}
        labels = {path: label for path, label in self.labels.items() if path not in skipped}
        return replace(self, swept=swept, labels=labels)


@dataclass(frozen=True)
class _Axis:
    """A swept setting. Its path is valid, and it has at least one value."""

    path: str
    values: list[Any]

    def disambiguate(self) -> list[Any]:
        """The values, with distinct names for parts that would share one."""
        if is_spec_path(self.path):
            return disambiguate_specs(self.values)
        return self.values


def _expand_swept_value(path: str, value: Any) -> Any:
    """Replaces a file, a matrix or a short name such as "ring" by the spec that it stands for."""
    part = path.rpartition(".")[2]
    if path in ("network.topology", "network.weights"):
        value = _convert_written(value, part)
    if is_spec_path(path):
        value = expand_short_name(part, value)
    return value


def _convert_written(value: Any, part: str) -> Any:
    """The spec for a path or a matrix that a JSON file has as its "topology" or its "weights"."""
    return to_json(value, ("network", part), []) if isinstance(value, str | list) else value


def _complete_network(network: dict[str, Any], origins: Origins, errors: ErrorCollector) -> None:
    """Adds the graph and the number of nodes that the other settings imply, in place."""
    for part in ("topology", "weights"):
        network[part] = _convert_written(network[part], part)
    if network.get("nodes") is None:
        try:
            network["nodes"] = count_nodes(network["topology"], network["weights"]) or None
        except (BuildError, ValueError) as error:
            errors.add(origins.anchor(("network", "topology")), str(error))
            network["nodes"] = 1  # so that it is not reported as missing
    if not any(origins.is_written(("network", "topology", *key)) for key in ((), ("class",))):
        network["topology"] = derive_topology(network["weights"]) or network["topology"]


class _SectionPlanner:
    """Completes and checks the sections of a document, such as its strategy and its network."""

    def __init__(self, config: str | os.PathLike[str] | Mapping[str, Any]) -> None:
        self.errors = ErrorCollector()
        self.document = load_document(config, self.errors)
        self.problem_cache: dict[tuple[str, str], list[tuple[Path, str]]] = {}
        self.scope = Scope()

    def build_sections(self, assignments: list[Assignment]) -> tuple[dict[str, Any], Origins, frozenset[str]]:
        """The sections of the document with the values of a cell, their origins, and the paths that they skip."""
        origins = self.document.origins
        sections = copy.deepcopy({key: self.document.value[key] for key in SECTION_ADAPTERS})
        applied, skipped = assign_values(sections, assignments, self.scope, self.errors)
        for assignment in applied:
            origins = origins.replaced(assignment.parts, assignment.anchor)
        fill_defaults(sections, network_is_used=True)
        if isinstance(sections["network"], dict):
            _complete_network(sections["network"], origins, self.errors)
        sections["partition"] = convert_at_path(sections["partition"], ("partition",))
        expand_section_names(sections)
        if not any(origins.is_written(("network", "weights", *key)) for key in ((), ("class",))):
            use_topology_weights(sections["network"])
        return sections, origins, skipped

    def check_sections(self, sections: Mapping[str, Any], origins: Origins) -> None:
        for section, value in sections.items():
            has_valid_keys = self.check_keys(section, value, origins)
            if section != "network":
                self.check_spec(section, value, origins, (section,))
            elif isinstance(value, dict):
                if value.get("nodes") is None and has_valid_keys:
                    message = "missing: the number of nodes, an integer >= 1"
                    self.errors.add(origins.anchor(("network", "nodes")), message)
                for part in NETWORK_SPECS:
                    if value.get(part) is not None:
                        spec = stub_seed(value[part]) if part == "topology" else value[part]
                        self.check_spec(part, spec, origins, ("network", part))
                if value.get("byzantine") is not None and has_valid_keys:
                    self.check_attack(value["byzantine"], origins)

    def check_attack(self, byzantine: dict[str, Any], origins: Origins) -> None:
        """Checks the attack, and replaces its short name by the class path."""
        attack, path = byzantine["attack"], ("network", "byzantine", "attack")
        attack = expand_short_name("attack", {"class": attack} if isinstance(attack, str) else attack)
        if (name := attack["class"]) in ATTACKS:
            byzantine["attack"] = attack | {"class": f"gossipsim.network.{ATTACKS[name]}"}
        elif "." in name:
            byzantine["attack"] = attack
        else:
            allowed = f"allowed: {', '.join(ATTACKS)}, or a class path"
            self.errors.add(origins.anchor(path), f"unknown attack '{name}'{did_you_mean(name, ATTACKS)}; {allowed}")
            return
        self.check_spec("attack", byzantine["attack"], origins, path)

    def check_spec(self, kind: str, spec: object, origins: Origins, path: Path) -> None:
        key = (kind, to_canonical_json(spec))
        if key not in self.problem_cache:
            if kind == "optimizer":  # its formulas may need the length of the run
                problems = find_problems_besides_formulas(kind, resolve_momentum(spec, plain_steps=False))
            else:
                problems = find_spec_problems(kind, spec)
            self.problem_cache[key] = add_grid_remedy(problems)
        self.errors.add_all(origins, path, self.problem_cache[key])

    def check_keys(self, kind: str, value: object, origins: Origins) -> bool:
        """Checks the keys and types of a section, a task, a model or an optimizer. Returns whether they are valid."""
        key = (f"shape of {kind}", to_canonical_json(value))
        if key not in self.problem_cache:
            problems = find_shape_errors((SECTION_ADAPTERS | COMPONENT_ADAPTERS)[kind], value)
            self.problem_cache[key] = add_grid_remedy(problems)
        self.errors.add_all(origins, (kind,), self.problem_cache[key])
        return not self.problem_cache[key]


class _Planner(_SectionPlanner):
    """Expands a whole experiment."""

    def __init__(
        self,
        config: str | os.PathLike[str] | Mapping[str, Any],
        overrides: dict[str, Any],
        seeds: list[int] | None,
        allow: tuple[str, ...],
    ) -> None:
        super().__init__(config)
        self.overrides = overrides
        self.seeds = seeds
        self.allow = allow
        self.inner_overrides: list[Assignment] = []
        self.group_cache: dict[tuple[Path, ...], list[TaskGroup]] = {}
        self.own_code: dict[frozenset[str], OwnCode] = {}
        self.value_labels: dict[Path, str] = {}  # by ("grid" | "zip", dotted path, position in its list)
        self.implied: frozenset[str] = frozenset()  # the paths of the zip that its names stand for

    def plan(self) -> Plan:
        self.apply_overrides()
        self.check_shape()
        ignored = self.document.value.get("ignore_warnings")
        with hide_warnings(ignored if isinstance(ignored, list) else ()):  # reading a graph can warn
            return self.build_plan()

    def build_plan(self) -> Plan:
        document = self.document
        folders = list_search_folders(document)
        use_import_path(folders)
        self.check_metrics()
        self.task_entries = read_task_entries(document, self.errors)
        grid, paired = self.read_sweeps()
        swept = [path for path in (*grid, *paired) if path not in self.implied]
        self.scope = Scope(partial(self.collect_accepted_paths, grid, paired))
        all_cells = self.build_cells(grid, paired)
        environment_faults = read_environment_faults(self.errors)
        self.errors.raise_if_any()
        max_nodes = max(cell.sections["network"]["nodes"] for cell in all_cells)
        faults = collect_faults(document, environment_faults, max_nodes, self.errors)
        self.errors.raise_if_any()
        experiment = Experiment.model_validate(document.value)
        figures = load_published_points(document, experiment.figures, self.errors)
        self.errors.raise_if_any()
        metrics = {name: metric.model_dump(by_alias=True) for name, metric in experiment.metrics.items()}
        runs = self.build_runs(all_cells, swept, faults, metrics)
        candidates = [run for run in runs if run.tuned]
        is_study = candidates and (experiment.selection.seeds or experiment.selection.widen)
        own_files = {name: file for code in self.own_code.values() for name, file in code.files.items()}
        name = document.value["name"]
        overrides = dict(self.overrides) | ({} if self.seeds is None else {"seeds": self.seeds})
        about_momentum = [note for cell in all_cells for note in describe_momentum(cell.groups, cell.strategies[0])]
        return Plan(
            name=name,
            workflow=resolve_spelling(document.value.get("workflow") or f"workflow/{name}"),
            source=document.file,
            document=self.build_effective_document(grid, paired, runs),
            overrides=overrides,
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
            within=experiment.within,
            rank_by=experiment.rank_by,
            ignore_warnings=experiment.ignore_warnings,
            own_files=own_files,
            study=Study(experiment.seeds, candidates) if is_study else None,
            notes={*self.scope.describe(grid), *self.explain_single_seed(), *about_momentum},
            warnings=[*self.scope.warnings, *self.warn_about_ignored_names(experiment.ignore_warnings)],
        )

    def warn_about_ignored_names(self, names: list[str]) -> list[Issue]:
        issues = [Issue.at("ignore_warnings", text) for text in warn_about_unknown_names(names)]
        return list(map(self.document.origins.locate, issues))

    def build_effective_document(
        self, grid: dict[str, list[Any]], paired: dict[str, list[Any]], runs: list[RunSpec]
    ) -> dict[str, Any]:
        effective = EffectiveDocument(self.document, self.task_entries)
        cells = map(self.list_assignments, iter_cells(grid, paired))
        effective.write_overrides(self.inner_overrides, cells, self.scope)
        effective.remove_defaults(runs)
        effective.add_search_folder(runs)
        return effective.value

    def explain_single_seed(self) -> Iterator[str]:
        """A note in the header about `--seeds 5`, which is often meant as five seeds."""
        if self.seeds is not None and len(self.seeds) == 1 and self.seeds[0] > 1:
            (seed,) = self.seeds
            yield f"--seeds {seed} is the single seed {seed}; for {seed} seeds, pass --seeds 0:{seed}"

    def apply_overrides(self) -> None:
        """Applies the overrides to the document. Overrides below a swept path are applied to the cells."""
        document = self.document
        document.value = copy.deepcopy(document.original)
        overrides = {**self.overrides}
        labels = {path: f"{OVERRIDE_FLAG}{path}" for path in overrides}
        if self.seeds is not None:
            overrides["seeds"], labels["seeds"] = self.seeds, "--seeds"
        touched = [*overrides, *self.list_swept_paths()]
        if any(str(path).removeprefix("grid.").partition(".")[0] == "network" for path in touched):
            document.value["network"] = document.value.get("network") or {}
        fill_defaults(document.value, network_is_used=document.value.get("network") is not None)
        for path, raw in sorted(overrides.items(), key=lambda item: str(item[0]).count(".")):
            problems: list[tuple[Path, str]] = []
            value = to_json(convert_at_path(raw, split_document_path(str(path))), (), problems)
            anchor = Anchor(JsonSource(labels[path], value), is_atomic=True)
            error = find_path_problem(str(path), _OTHER_KEYS)
            for _, message in problems:
                self.errors.add(anchor, message)
            if error:
                self.errors.add(anchor, error)
            elif not problems:
                self.apply_override(str(path), value, anchor)
        sweeps_network = any(key.startswith("network.") for key in self.list_swept_paths())
        fill_defaults(document.value, network_is_used=sweeps_network)

    def apply_override(self, path: str, value: object, anchor: Anchor) -> None:
        document = self.document
        for kind in ("grid", "zip"):
            if isinstance(document.value.get(kind), dict):
                document.value[kind] = {key: values for key, values in document.value[kind].items() if key != path}
        below_a_sweep = any(path.startswith(f"{swept}.") for swept in self.list_swept_paths())
        if below_a_sweep or split_document_path(path)[0] in COMPONENT_ADAPTERS:
            self.inner_overrides.append(Assignment(path, value, anchor, swept=False))
            return
        parts = split_document_path(path)
        if error := set_at_path(document.value, parts, value):
            self.errors.add(anchor, error)
        else:
            document.origins = document.origins.replaced(parts, anchor)

    def list_swept_paths(self) -> list[str]:
        lists = [self.document.value.get(kind) for kind in ("grid", "zip")]
        return [key for sweep in lists if isinstance(sweep, dict) for key in sweep]

    def check_shape(self) -> None:
        """Checks the experiment file. Its sections are checked in each cell, with the swept values."""
        document = self.document
        for path, message in find_shape_errors(EXPERIMENT_ADAPTER, document.value):
            problems = [(path, message)]
            if path and path[0] in SECTION_ADAPTERS:  # other keys cannot be swept
                problems = add_grid_remedy(problems)
            self.errors.add_all(document.origins, (), problems)
        if not document.value.get("task_dirs") and not document.value.get("tasks"):
            message = (
                'missing: the experiment has nothing to train; add "tasks": [{"task": ..., "models": [...], '
                '"optimizers": [...]}], or list in "task_dirs" folders with task.json, models.json and optimizers.json'
            )
            self.errors.add(document.origins.anchor(("task_dirs",)), message)

    def check_metrics(self) -> None:
        """Checks the classes that compute metrics."""
        document, metrics = self.document, self.document.value.get("metrics")
        for name, metric in metrics.items() if isinstance(metrics, dict) else ():
            if isinstance(metric, str) and "." not in metric and metric not in ("max", "min"):
                message = f"expected 'max', 'min' or a class path, got '{metric}'"
                self.errors.add(document.origins.anchor(("metrics", name)), message)
            elif metric not in ("max", "min"):
                spec = {k: v for k, v in metric.items() if k != "mode"} if isinstance(metric, dict) else metric
                self.check_spec("metric", spec, document.origins, ("metrics", name))

    def build_groups(self, assignments: list[Assignment], cache_key: tuple[Path, ...]) -> list[TaskGroup]:
        """The tasks, models and optimizers of a cell. Cells that do not sweep them share one list."""
        if cache_key not in self.group_cache:
            untuned = apply_assignments(self.task_entries, assignments, self.scope, self.errors)
            for part in (part for group in untuned for part in group.parts if part.assigned):
                self.check_keys(part.kind, part.spec, part.origins)
            budget = Budget(self.scope, self.errors)
            groups = [replace(group, optimizers=budget.expand(group.optimizers)) for group in untuned]
            self.reject_duplicates([task for group in groups for task in group.tasks])
            for group in groups:
                for part in group.parts:
                    self.check_spec(part.kind, part.spec, part.origins, (part.kind,))
                self.reject_duplicates(group.models)
                self.reject_duplicates(group.optimizers)
            self.group_cache[cache_key] = groups
        return self.group_cache[cache_key]

    def reject_duplicates(self, parts: list[Component]) -> None:
        """Rejects equal entries with the same name, whose result would be counted twice."""
        seen: dict[tuple[str, str], Anchor] = {}
        for part in parts:
            if not is_checkable(part.spec):
                continue
            key = format_spec(part.spec), canonicalize_spec(part.spec)
            anchor = part.anchor
            if key in seen:
                first = seen[key]
                overridden = [format_dotted_path(path) for path, _ in part.assigned]
                reason = f" but for {', '.join(overridden)}, which is set for both" if overridden else ""
                self.errors.add(anchor, f"the same as {first.to_origin(first.path)}{reason}; remove one or change it")
            seen.setdefault(key, anchor)

    def read_sweeps(self) -> tuple[dict[str, list[Any]], dict[str, list[Any]]]:
        """The grid and the zip, without invalid keys."""
        grid: dict[str, list[Any]] = {}
        for axis in self.read_axes("grid", taken=()):
            self.check_grid_values(axis.path, axis.values)
            grid[axis.path] = axis.disambiguate()

        axes = list(self.read_axes("zip", taken=grid))
        self.implied = list_implied_paths(broadcast_formulas({axis.path: axis.values for axis in axes}))
        paired: dict[str, list[Any]] = {}
        for axis in axes:
            # The settings that are paired with an optimizer distinguish it from others with the same name.
            if axis.path in self.implied or (axis.path == "optimizer" and all(map(_has_given_name, axis.values))):
                paired[axis.path] = axis.values
            else:
                paired[axis.path] = axis.disambiguate()
        paired = broadcast_formulas(paired)

        lengths = {len(values) for values in paired.values()}
        if len(lengths) > 1:  # `check_shape` reports it
            return grid, {}
        return grid, paired

    def read_axes(self, section: str, taken: Container[str]) -> Iterator[_Axis]:
        """Yields the valid entries of "grid" or "zip". Reports bad paths; `check_shape` reports bad values."""
        entries = self.document.value.get(section)
        if not isinstance(entries, dict):
            return
        for path, written in entries.items():
            anchor = self.document.origins.anchor((section, path))
            values = list_swept_values(written)
            if section == "zip" and path in NAMED_AXES:
                if isinstance(written, list) and written and all(isinstance(name, str) and name for name in written):
                    yield _Axis(path, written)
                else:
                    self.errors.add(anchor, f"expected a list with the name of the {path} at each position")
            elif problem := find_path_problem(path):
                self.errors.add(anchor, problem)
            elif path in taken:
                self.errors.add(anchor, "is swept by 'grid' already")
            elif isinstance(values, list) and values:
                yield self.build_axis(section, path, written)

    def build_axis(self, section: str, path: str, written: list[Any] | dict[str, Any]) -> _Axis:
        """The axis for a list of values, or for {label: value}."""
        values = [_expand_swept_value(path, value) for value in list_swept_values(written)]
        if isinstance(written, dict):
            for index, label in enumerate(written):
                values[index] = self.label_value((section, path, index), label, values[index])
        return _Axis(path, values)

    def label_value(self, location: tuple[str, str, int], label: str, value: Any) -> Any:
        """Returns a swept value. A spec gets its label as its name; other labels go into `value_labels`."""
        has_class_paths = is_spec_path(location[1])
        if label == format_swept_value(value, has_class_paths):
            return value
        if is_spec(value):
            return value | {"name": label}
        if has_class_paths and isinstance(value, str):
            return {"class": value, "name": label}
        self.value_labels[location] = make_printable(label)
        return value

    def check_grid_values(self, path: str, values: list[Any]) -> None:
        seen: dict[str, int] = {}
        for i, value in enumerate(values):
            key = to_canonical_json({"class": value} if is_spec_path(path) and isinstance(value, str) else value)
            if key in seen:
                anchor = self.document.origins.anchor(("grid", path, i))
                self.errors.add(anchor, f"the same value as entry {seen[key]}; remove one")
            seen.setdefault(key, i)

    def list_assignments(self, choice: Mapping[Path, Any]) -> list[Assignment]:
        """The swept values of a cell and the overrides within them, outer paths first."""
        assignments = [
            Assignment(str(location[1]), value, self.document.origins.anchor(location), swept=True, location=location)
            for location, value in choice.items()
            if self.is_assigned(str(location[1]), value)
        ]
        return sorted(assignments + self.inner_overrides, key=lambda assignment: assignment.path.count("."))

    def is_assigned(self, path: str, value: Any) -> bool:
        """Whether a swept value sets anything. A problem or a method can leave a whole part as it is, with null."""
        is_whole = path in (*SECTION_ADAPTERS, *COMPONENT_ADAPTERS)
        return path not in NAMED_AXES and not (is_whole and value is None and path in self.implied)

    def list_trainers(self, trainer: Any, origins: Origins) -> list[Component]:
        """The trainer of a cell, or its candidates if it tunes the batch size."""
        listed = Component.as_listed("trainer", trainer, origins.anchor(("trainer",)))
        listed = replace(listed, assigned=origins.list_assigned("trainer"))
        if not (isinstance(trainer, dict) and "tune" in trainer):
            return [listed]
        tune = trainer["tune"] or {}
        if not isinstance(tune, dict) or tune.keys() - {"batch_size"}:
            self.errors.add(origins.anchor(("trainer", "tune")), ONLY_METHODS_ARE_TUNED)
            return []
        return Budget(self.scope, self.errors).expand([listed])

    def collect_accepted_paths(self, grid: dict[str, list[Any]], paired: dict[str, list[Any]]) -> set[Keys]:
        """The swept, tuned and overridden paths that at least one part has, in any cell."""
        specs = [(section, self.document.value[section]) for section in SECTION_ADAPTERS]
        specs += [(part.kind, part.spec) for entry in self.task_entries for part in entry.parts]
        accepted: set[Keys] = set()
        for choice in iter_cells(grid, paired):
            assignments = self.list_assignments(choice)
            for kind, spec in specs:
                accepted.update(list_accepted_paths(kind, spec, assignments))
        return accepted

    def build_cells(self, grid: dict[str, list[Any]], paired: dict[str, list[Any]]) -> list[_Cell]:
        """All cells. Invalid cells are built only to collect their errors."""
        cell_count = count_cells(grid, paired)
        run_count = cell_count * self.count_runs_per_cell(self.task_entries)
        built_cells = []
        strategy_budget = Budget(self.scope, self.errors)
        swept_parts = [(grid | paired).get(f"network.{part}", [None]) for part in ("topology", "weights")]
        list_sizes = cache(lambda: list_node_counts(*swept_parts))
        for written in iter_cells(grid, paired) if run_count <= MAX_RUNS else ():
            settings = {place: value for place, value in written.items() if place[1] not in NAMED_AXES}
            evaluated, problems = eval_cell_formulas(settings, self.document.value)
            choice = written | evaluated
            self.errors.add_all(self.document.origins, (), problems)
            assignments = self.list_assignments(choice)
            sections, origins, skipped = self.build_sections(
                [assignment for assignment in assignments if assignment.parts[0] in SECTION_ADAPTERS]
            )
            if isinstance(sections["network"], dict) and sections["network"].get("nodes") is None:
                sections["network"]["nodes"] = next(iter(list_sizes()), None)  # e.g. a ring swept with a graph file
            listed = Component.as_listed("strategy", sections["strategy"], origins.anchor(("strategy",)))
            listed = replace(listed, assigned=origins.list_assigned("strategy"))
            names = read_names(choice)
            is_method = "method" in names  # each has its own number of candidates
            strategies = (Budget(self.scope, self.errors) if is_method else strategy_budget).expand([listed])
            trainers = self.list_trainers(sections["trainer"], origins)
            for candidate in trainers:
                self.check_sections({"trainer": candidate.spec}, candidate.origins)
            self.check_sections({name: sections[name] for name in ("network", "partition")}, origins)
            self.check_keys("strategy", sections["strategy"], origins)
            for candidate in strategies:
                self.check_spec("strategy", candidate.spec, candidate.origins, ("strategy",))
            cache_key = tuple(
                (*location, to_canonical_json(value))
                for location, value in choice.items()
                if split_document_path(str(location[1]))[0] in COMPONENT_ADAPTERS
            )
            groups = self.build_groups(
                [assignment for assignment in assignments if assignment.parts[0] in COMPONENT_ADAPTERS], cache_key
            )
            swept = {str(place[1]): value for place, value in choice.items() if place[1] not in self.implied}
            labels = {str(place[1]): self.value_labels[place] for place in choice if place in self.value_labels}
            built_cells.append(_Cell(swept, sections, origins, groups, strategies, trainers, labels | names, skipped))
            run_count = cell_count * self.count_runs_per_cell(groups) * len(strategies) * len(trainers)
            if run_count > MAX_RUNS:
                break
        if run_count > MAX_RUNS:
            self.errors.add(self.document.origins.anchor(("grid",)), describe_too_many_runs(run_count))
        return built_cells

    def count_runs_per_cell(self, entries: Sequence[TaskGroup]) -> int:
        seeds = self.document.value.get("seeds", [0])
        combinations = sum(len(entry.models) * len(entry.optimizers) for entry in entries)
        return max(combinations, 1) * max(len(seeds) if isinstance(seeds, list) else 1, 1)

    def build_runs(
        self, all_cells: list[_Cell], swept: list[str], faults: tuple[Fault, ...], metrics: dict[str, Any]
    ) -> list[RunSpec]:
        cells, combinations = _split_cells(all_cells)
        labels = _label_cells(cells, combinations, swept)
        runs: list[RunSpec] = []
        for cell, label, cell_combinations in zip(cells, labels, combinations, strict=True):
            shared = finalize_sections(cell.sections)
            del shared["strategy"], shared["trainer"]  # each candidate has its own
            for combination in cell_combinations:
                files = hash_input_files([combination.specs, shared])
                code = self.hash_own_code([combination.specs, shared, metrics])
                origins = cell.origins
                for path, anchor in combination.written:
                    origins = origins.replaced(path, anchor)
                for seed, place, stage in self.list_seeds(is_tuned=combination.tuned is not None):
                    run = RunSpec(
                        **combination.specs,
                        **shared,
                        seed=seed,
                        cell=cell.swept,
                        labels={**combination.names, "cell": label},
                        origins=origins.replaced(("seed",), cell.origins.anchor(place)),
                        faults=faults,
                        metrics=metrics,
                        chosen=(),
                        tuned=combination.tuned,
                        files=files,
                        code=code,
                        plotted=frozenset(figure["metric"] for figure in self.document.value.get("figures", ())),
                        has_targets=bool(self.document.value.get("targets")),
                        stage=stage,
                        swept_labels=cell.labels,
                        seed_formulas={},
                        fork_problem=None,
                        threads=1,
                    )
                    runs.append(run)
        return runs

    def list_seeds(self, *, is_tuned: bool) -> list[tuple[int, Path, Stage | None]]:
        """The seeds with which a combination begins, each with its place in the document and its stage."""
        seeds = self.document.value.get("seeds", [0])
        tuning_seeds = self.document.value.get("selection", {}).get("seeds")
        if not (is_tuned and tuning_seeds):
            return [(seed, ("seeds", i), None) for i, seed in enumerate(seeds)]
        return [(seed, ("selection", "seeds", i), "tuning") for i, seed in enumerate(tuning_seeds)]

    def hash_own_code(self, specs: object) -> dict[str, str]:
        """Digests of the user's code that these specs depend on."""
        paths = frozenset(iter_class_paths(specs))
        if paths not in self.own_code:
            self.own_code[paths] = OwnCode(paths, list_own_folders())
        return self.own_code[paths].digests


def _has_given_name(spec: object) -> bool:
    return isinstance(spec, Mapping) and "name" in spec


def _split_cells(all_cells: list[_Cell]) -> tuple[list[_Cell], list[list[Combination]]]:
    """The cells and their combinations. A combination that ignores a swept setting gets one cell without it."""
    cells = []
    combinations = []
    baseline_cells: dict[str, _Cell] = {}
    baselines: dict[str, dict[tuple[str, ...], Combination]] = {}
    for cell in all_cells:
        remaining = []
        groups = apply_names(cell.groups, cell.labels, cell.swept)
        for combination in list_combinations(groups, cell.strategies, cell.trainers):
            reduced = cell.keep_settings_of(combination)
            if len(reduced.swept) == len(cell.swept):
                remaining.append(combination)
                continue
            key = to_canonical_json([reduced.swept, reduced.labels])
            baseline_cells.setdefault(key, reduced)
            baselines.setdefault(key, {}).setdefault(tuple(combination.names.values()), combination)
        if remaining:
            cells.append(cell)
            combinations.append(remaining)
    for key, cell in baseline_cells.items():
        cells.append(cell)
        combinations.append(list(baselines[key].values()))
    return cells, combinations


def _label_cells(all_cells: list[_Cell], combinations: list[list[Combination]], swept: list[str]) -> list[str]:
    """The label of each cell, such as ``lr=0.1, topology=ring``.

    A swept task, model or optimizer has its own label. It appears here only if the runs would otherwise be ambiguous.
    """
    for paths in ([path for path in swept if path not in COMPONENT_ADAPTERS], swept):
        short = dict(zip(paths, shorten_paths(paths), strict=True))
        labels = []
        for cell in all_cells:
            own_paths = [path for path in paths if path in cell.swept]
            values = list_value_labels(own_paths, cell.swept, cell.labels)
            labels.append(format_cell_label([short[path] for path in own_paths], values))
        run_labels = [
            (label, *combination.names.values())
            for label, cell_combinations in zip(labels, combinations, strict=True)
            for combination in cell_combinations
        ]
        if len(set(run_labels)) == len(run_labels):
            return labels
    return number_duplicates(labels)
