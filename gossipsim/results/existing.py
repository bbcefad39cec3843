"""The runs that an experiment already has, and the runs of another configuration that are added to it.

A run is identified by its key, wherever it is stored; a cell by everything that determines its results except the seed.
A directory that holds a run is never given to another one.

1. :func:`read_stored_runs` reads the runs that exist; :func:`assign_runs` assigns a directory to each run of a plan.
2. :func:`name_cells` labels the cells of several configurations so that all of them differ. A configuration names what
   it sweeps; cells of two configurations may also differ in what neither sweeps, such as ``trainer.params.epochs``.
   Such paths count as swept by the experiment. :func:`join_cells` joins several experiments by the same rules.
3. :func:`build_listing` and the functions below it write resolved.json, env.json and config_1.json, ...
"""

from __future__ import annotations

import copy
import hashlib
import json
import operator
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, reduce
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.results.cells import OWN_LOOP_TRAINER, Cell, Run, cache_per_cell
from gossipsim.results.files import LABELS, read_json, run_directory, unique_names, write_json
from gossipsim.results.private_arguments import read_whole_environment
from gossipsim.results.private_paths import hide_paths
from gossipsim.results.rank_by import RANKS_BY_TARGET, USES_FINEST_TARGET, begins_with_error
from gossipsim.results.run_record import REVISION, RunRecord, read_inputs
from gossipsim.results.states import RESULT_STATES
from gossipsim.spec.build import is_spec
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config.models import COMPONENT_ADAPTERS, SECTION_ADAPTERS
from gossipsim.spec.config.names import (
    canonicalize_spec,
    disambiguate_specs,
    format_candidate_name,
    format_cell_label,
    format_spec,
    list_value_labels,
    make_candidate,
    number_duplicates,
    shorten_paths,
)
from gossipsim.spec.config.runs import Plan, RunSpec, Stage, hash_json, select_key_fields, to_canonical_json
from gossipsim.spec.config.sweep import NAMED_AXES, get_tuned_path, is_spec_path, set_at_path
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.containers import get_nested, group_by
from gossipsim.utils.named_warnings import WarningText

_INPUTS = ("files", "code")
"""The inputs of a run besides its specs."""


@dataclass(frozen=True, eq=False)
class StoredRun:
    """A run that an experiment has, according to resolved.json and its run.json.

    Attributes:
        key_fields: the inputs of its key. A run that has not started takes them from another seed, or has {}.
        tuned, stage, swept_labels: as in :class:`~gossipsim.results.Run`.
        listed: whether resolved.json lists it.
        revision: the one in which it began. Taken from another seed if the run has not started.
    """

    directory: Path
    key: str
    seed: int
    labels: dict[str, str]
    swept: dict[str, Any]
    status: str = "missing"
    key_fields: dict[str, Any] = field(default_factory=dict)
    tuned: dict[str, Any] | None = None
    listed: bool = True
    revision: int = 0
    stage: Stage | None = None
    swept_labels: dict[str, str] = field(default_factory=dict)

    @cached_property
    def cell(self) -> str:
        """Equal for runs that differ only in their seed, as far as that is known."""
        return digest_cell(self.key_fields) if self.key_fields else f"of {self.key}"

    @property
    def method(self) -> tuple[str, str, str, str]:
        """What competing candidates share, as in `RunSpec.method`."""
        return self.labels["task"], self.labels["model"], self.labels["cell"], (self.tuned or self.labels)["optimizer"]

    def to_named_cell(self) -> NamedCell:
        """The cell of this run."""
        return NamedCell(self.labels, self.swept, self.key_fields, self.tuned, swept_labels=self.swept_labels)

    def with_cell_labels(self, cell: NamedCell) -> StoredRun:
        """The same run with the labels and swept values of this cell."""
        return replace(self, labels=dict(cell.labels), swept=dict(cell.swept), tuned=cell.tuned)


def digest_cell(key_fields: Mapping[str, Any]) -> str:
    """Digest of the key fields without the seed, which identifies a cell."""
    return hash_json({name: value for name, value in key_fields.items() if name != "seed"})


def read_stored_runs(experiment: Path) -> list[StoredRun]:
    """The runs listed in resolved.json, then the unlisted runs on disk."""
    try:
        listed = {experiment / entry["directory"]: entry for entry in read_json(experiment / "resolved.json")["runs"]}
    except OSError, ValueError, KeyError, TypeError:
        listed = {}
    on_disk = sorted(path.parent for path in experiment.glob("runs/*/*/*/*/seed_*/run.json"))
    parsed = [read_stored_run(directory, listed.get(directory)) for directory in dict.fromkeys([*listed, *on_disk])]
    runs = [run for run in parsed if run is not None]
    begun = {run.directory.parent: run for run in runs if run.key_fields}
    for index, run in enumerate(runs):
        if not run.key_fields and (sibling := begun.get(run.directory.parent)):
            runs[index] = replace(run, key_fields=sibling.key_fields, revision=sibling.revision)
    return runs


def read_run_directories(experiment: Path) -> dict[str, Path]:
    """The directories of the runs of an experiment by key. Only without resolved.json are the runs themselves read."""
    try:
        return {row["key"]: experiment / row["directory"] for row in read_json(experiment / "resolved.json")["runs"]}
    except OSError, ValueError, KeyError, TypeError:
        return {run.key: run.directory for run in read_stored_runs(experiment)}


def read_stored_run(directory: Path, listed: Mapping[str, Any] | None = None) -> StoredRun | None:
    """The run in a directory, with its row of resolved.json if it has one. None if neither identifies the run."""
    try:
        record = RunRecord.read(directory)
        key_fields = select_key_fields(record.spec, record.files, record.code)
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        record = RunRecord()
        key_fields = {}
    entry = record.fields
    if listed is not None and record.key in (None, listed.get("key")):
        entry = listed
    try:
        labels = {label: entry[label] for label in LABELS}
        return StoredRun(
            directory,
            entry["key"],
            entry["seed"],
            labels,
            dict(entry.get("swept", {})),
            record.state if record.key else "missing",
            key_fields,
            entry.get("tuned"),
            listed is not None,
            record.revision,
            stage=entry.get("stage"),
            swept_labels=entry.get("swept_labels", {}),
        )
    except KeyError, TypeError:
        return None


@dataclass(frozen=True)
class RunAssignment:
    """The runs of a plan in an experiment that may have others.

    Attributes:
        runs: the plan's runs, with labels that no other cell has.
        places: the directory of each run.
        others: runs of other configurations, labeled likewise.
        swept: paths in which cells differ.
        outdated: runs with earlier code of the user or earlier defaults, which leave the experiment, with the reason.
    """

    runs: list[RunSpec]
    places: list[Path]
    others: list[StoredRun]
    swept: list[str]
    outdated: dict[StoredRun, str]


def assign_runs(plan: Plan, experiment: Path, stored: Sequence[StoredRun]) -> RunAssignment:
    """Finds or assigns a directory for each run of a plan."""
    keys = {run.key for run in plan.runs} if stored else set()
    others = [run for run in stored if run.key not in keys and (run.listed or run.status in RESULT_STATES)]
    outdated = _find_runs_with_other_defaults(plan, others) | _find_runs_with_other_code(plan, others)
    others = _drop_abandoned_runs(plan, [run for run in others if run not in outdated])
    runs, swept = plan.runs, plan.swept
    if others:
        runs, others, swept = _relabel_runs(plan, others, stored)
    directories = _assign_directories(runs, _build_default_directories(runs, experiment), stored)
    taken = set(directories)
    return RunAssignment(runs, directories, [run for run in others if run.directory not in taken], swept, outdated)


def _drop_abandoned_runs(plan: Plan, others: list[StoredRun]) -> list[StoredRun]:
    """Leaves out the failed and never started runs of cells that are not planned, and have no result."""
    unsuccessful = [run for run in others if run.status in ("failed", "missing")]
    # The user's own loop adds one run at a time, so its plan says nothing about the other cells.
    if not unsuccessful or plan.runs[0].trainer["class"] == OWN_LOOP_TRAINER:
        return others
    planned = {digest_cell(run.key_fields): run for run in plan.runs}
    kept_cells = planned.keys() | {digest_cell(run.key_fields) for run in others if run.status in RESULT_STATES}
    # If no seed of a cell has begun, only the keys of its runs are known.
    seeds = {run.seed for run in unsuccessful if not run.key_fields}
    kept_keys = {replace(run, seed=seed).key for run in planned.values() for seed in seeds}
    abandoned = {
        run for run in unsuccessful if digest_cell(run.key_fields) not in kept_cells and run.key not in kept_keys
    }
    return [run for run in others if run not in abandoned]


def match_earlier_defaults(plan: Plan, stored: Sequence[StoredRun]) -> dict[StoredRun, RunSpec]:
    """The stored runs with the settings of a planned method but not its defaults, and the runs that replace them.

    They include the candidates that the plan does not list, since these compete with the planned ones.
    """
    earlier = [run for run in stored if run.revision < REVISION]
    planned = [run for run in plan.runs if earlier and run.chosen]
    tried = {to_canonical_json(run.tuned): run.tuned for run in earlier if run.tuned}
    candidates = [
        make_candidate(run, tuned["params"])
        for run in {run.method: run for run in planned}.values()
        for tuned in tried.values()
        if run.tuned and run.tuned["params"].keys() == tuned["params"].keys()
    ]
    as_written = {}
    for run in {digest_cell(run.key_fields): run for run in (*candidates, *planned)}.values():
        fields = copy.deepcopy(run.key_fields)
        for *parents, name in reversed(run.chosen):
            reduce(operator.getitem, parents, fields).pop(name, None)
            as_written[digest_cell(fields)] = run  # a stored run may lack only the last defaults
    return {
        run: replace(as_written[run.cell], seed=run.seed, stage=run.stage) for run in earlier if run.cell in as_written
    }


def _find_runs_with_other_defaults(plan: Plan, others: Sequence[StoredRun]) -> dict[StoredRun, str]:
    """The runs of methods whose defaults have changed. Such a method would compete with itself."""
    reasons = {}
    for run, new in match_earlier_defaults(plan, others).items():
        lacking = [path for path in new.chosen if get_nested(run.key_fields, ".".join(path)) is None]
        reasons[run] = f"the default of {(lacking or new.chosen)[0][-1]} has changed"
    return reasons


def _find_runs_with_other_code(plan: Plan, others: Sequence[StoredRun]) -> dict[StoredRun, str]:
    """The runs with the same classes of the user as a run of the plan, but with other code, whatever their settings."""
    current = {_list_own_paths(run.key_fields): run.code for run in plan.runs if others and run.code}
    outdated = {}
    for run in others:
        code = current.get(_list_own_paths(run.key_fields), {})
        if changed := [
            name for name, digest in run.key_fields.get("code", {}).items() if code.get(name, digest) != digest
        ]:
            outdated[run] = f"the module {changed[0]} has changed"
    return outdated


def _list_own_paths(key_fields: Mapping[str, Any]) -> frozenset[str]:
    packages = {module.partition(".")[0] for module in key_fields.get("code", ())}
    return frozenset(path for path in iter_class_paths(key_fields) if path.partition(".")[0] in packages)


def _relabel_runs(
    plan: Plan, others: Sequence[StoredRun], stored: Sequence[StoredRun]
) -> tuple[list[RunSpec], list[StoredRun], list[str]]:
    """The runs of a plan and the others, with labels that differ if their cells do. Stored cells come first."""
    cells: dict[str, NamedCell] = {}  # by the labels of the plan, or by what decides them
    names: dict[str, str] = {}
    for run in plan.runs:
        if (name := _serialize_labels(run.labels)) not in cells:
            cells[name] = NamedCell(run.labels, run.cell, run.key_fields, run.tuned, True, run.swept_labels)
            names.setdefault(digest_cell(cells[name].specs), name)
    planned = len(cells)
    for stored_run in others:
        name = names.setdefault(stored_run.cell, f"{stored_run.cell} {_serialize_labels(stored_run.labels)}")
        cells.setdefault(name, stored_run.to_named_cell())
    if len(cells) == planned:
        named, swept = cells, plan.swept
    else:
        ranks = {names.get(stored_run.cell, ""): k for k, stored_run in reversed(list(enumerate(stored)))}
        order = sorted(cells, key=lambda name: ranks.get(name, len(stored)))
        paths = dict.fromkeys([*plan.swept, *(path for stored_run in others for path in stored_run.swept)])
        named_cells, swept = name_cells([cells[name] for name in order], list(paths))
        named = dict(zip(order, named_cells, strict=True))
    runs = [_relabel_run(run, named[_serialize_labels(run.labels)]) for run in plan.runs]
    return runs, [stored_run.with_cell_labels(named[names[stored_run.cell]]) for stored_run in others], swept


def _serialize_labels(labels: Mapping[str, str]) -> str:
    return to_canonical_json([labels[label] for label in LABELS])


def _relabel_run(run: RunSpec, cell: NamedCell) -> RunSpec:
    if (cell.labels, cell.swept) == (run.labels, run.cell):
        return run
    return replace(run, labels=dict(cell.labels), cell=dict(cell.swept), tuned=cell.tuned)


def _build_default_directories(runs: Sequence[RunSpec], experiment: Path) -> list[Path]:
    """A readable directory for each run, all different, as if the experiment had no other runs."""
    names = {}
    for label in LABELS:
        displays = list(dict.fromkeys(run.labels[label] for run in runs))
        names[label] = dict(zip(displays, unique_names(displays), strict=True))
    return [
        run_directory(experiment, {label: names[label][run.labels[label]] for label in LABELS}, run.seed)
        for run in runs
    ]


def _assign_directories(runs: Sequence[RunSpec], defaults: Sequence[Path], stored: Sequence[StoredRun]) -> list[Path]:
    """The directory of each run: where its key is stored, else next to its cell's other seeds, else the default."""
    if not stored:
        return list(defaults)
    keys = {stored_run.directory: stored_run.key for stored_run in stored}
    directories = {
        k: default for k, (run, default) in enumerate(zip(runs, defaults, strict=True)) if keys.get(default) == run.key
    }
    allocator = _DirectoryAllocator(stored, directories.values())
    unassigned = [k for k in range(len(runs)) if k not in directories]
    for k in unassigned:
        if (directory := allocator.claim_existing(runs[k].key)) is not None:
            directories[k] = directory
    for k in unassigned:
        if k not in directories:
            directories[k] = allocator.claim_free(defaults[k], digest_cell(runs[k].key_fields))
    return [directories[k] for k in range(len(runs))]


class _DirectoryAllocator:
    """The directories of an experiment: which are taken, by which cells, and which are free.

    Args:
        taken: directories of runs of the plan.
    """

    def __init__(self, stored: Sequence[StoredRun], taken: Iterable[Path]) -> None:
        self._taken = set(taken)
        self._directories_by_key: dict[str, list[Path]] = {}
        self._cells_by_folder: dict[Path, set[str]] = {}  # by folder
        for run in stored:
            if run.directory not in self._taken:
                self._directories_by_key.setdefault(run.key, []).append(run.directory)
            if run.key_fields:
                self._taken.add(run.directory)
                self._cells_by_folder.setdefault(run.directory.parent, set()).add(run.cell)

    def claim_existing(self, key: str) -> Path | None:
        """A directory that holds a run with this key."""
        directories = self._directories_by_key.get(key)
        if not directories:
            return None
        self._taken.add(directories[0])
        return directories.pop(0)

    def claim_free(self, default: Path, cell: str) -> Path:
        """A free directory in a folder that no other cell uses: where its cell is already, else the default."""
        folders = [folder for folder, cells in self._cells_by_folder.items() if cells == {cell}]
        folder = default.parent if default.parent in folders or not folders else folders[0]
        name, suffix = folder.name, 1
        while folder / default.name in self._taken or not self._cells_by_folder.get(folder, {cell}) <= {cell}:
            suffix += 1
            folder = folder.with_name(f"{name}_{suffix}")
        self._taken.add(folder / default.name)
        self._cells_by_folder.setdefault(folder, set()).add(cell)
        return folder / default.name


def _drop_inputs(key_fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in key_fields.items() if name not in (*_INPUTS, "seed")}


_ABSENT = "\0absent"
"""Marks a value that a spec leaves at its default."""


@dataclass(frozen=True, eq=False)
class NamedCell:
    """A cell with its labels, its swept values, and the specs that determine it ({} if unknown).

    ``tuned`` describes a candidate, as in :class:`~gossipsim.results.Run`. The labels of ``planned`` cells take
    precedence over the labels of stored cells with the same method. ``object_names`` has the display names of Python
    objects by class path, which the specs lack. In a join, ``experiment`` names the cell's origin.
    """

    labels: Mapping[str, str]
    swept: Mapping[str, Any]
    specs: Mapping[str, Any]
    tuned: dict[str, Any] | None = None
    planned: bool = False
    swept_labels: Mapping[str, str] = field(default_factory=dict)
    object_names: Mapping[str, str] = field(default_factory=dict)
    experiment: str = ""

    @property
    def axis_names(self) -> list[str]:
        """The names of its problem and its method, as far as it has them."""
        return [self.swept_labels[axis] for axis in NAMED_AXES if axis in self.swept_labels]

    def name(self, part: str) -> str:
        """Display name of its task, model or optimizer; for an optimizer without its tuned values."""
        return str(self.tuned["optimizer"]) if self.tuned and part == "optimizer" else self.labels[part]

    def with_name(self, part: str, name: str) -> NamedCell:
        """The same cell with another name for its task, model or optimizer."""
        if name == self.name(part):
            return self
        if not self.tuned or part != "optimizer":
            return replace(self, labels={**self.labels, part: name})
        labels = {**self.labels, part: format_candidate_name(name, self.tuned["params"])}
        return replace(self, labels=labels, tuned={**self.tuned, "optimizer": name})


def name_cells(cells: Sequence[NamedCell], swept: Sequence[str]) -> tuple[list[NamedCell], list[str]]:
    """The cells with labels and swept values that make all of them differ, and the swept paths.

    If classes share a display name, the later one gets a number. So does a cell with the same specs as another, for
    example if only the contents of an input file differ.

    Args:
        swept: the paths that the configurations sweep.
    """
    methods = _extract_methods(cells)
    for part in COMPONENT_ADAPTERS:
        cells = _disambiguate_part_names(cells, methods, part)
    paths = [*swept]
    for path in _find_spec_differences(cells, methods):
        if not any(f"{path}.".startswith(f"{parent}.") for parent in paths):
            paths.append(path)
    short = dict(zip(paths, shorten_paths(paths), strict=True))
    columns = {path: _collect_swept_values(path, cells) for path in paths}
    named, taken, numbers = [], set[tuple[str, ...]](), dict[tuple[str, ...], dict[str, int]]()
    for index, (cell, method) in enumerate(zip(cells, methods, strict=True)):
        values = {path: column[index] for path, column in columns.items() if column[index] != _ABSENT}
        label_paths = [path for path in values if path not in COMPONENT_ADAPTERS]
        label = format_cell_label(
            [short[p] for p in label_paths], list_value_labels(label_paths, values, cell.swept_labels)
        )
        method_numbers = numbers.setdefault((*(cell.name(part) for part in COMPONENT_ADAPTERS), label), {})
        number = method_numbers.setdefault(to_canonical_json(method), len(method_numbers) + 1) if method else 1
        labels = _number_duplicate_label({**cell.labels, "cell": label}, number, taken)
        taken.add(tuple(labels.values()))
        named.append(replace(cell, labels=labels, swept=values))
    return named, paths


def _extract_methods(cells: Sequence[NamedCell]) -> list[dict[str, Any]]:
    """The inputs of each cell's key, without its seed and its tuned values; {} if unknown."""
    tuned: dict[str, dict[str, None]] = {}
    for cell in cells:
        if cell.tuned:
            tuned.setdefault(_identify_method(cell), {}).update(dict.fromkeys(cell.tuned["params"]))
    methods = []
    for cell in cells:
        method = copy.deepcopy({name: value for name, value in cell.specs.items() if name != "seed"})
        if cell.tuned and method:
            for key in tuned[_identify_method(cell)]:
                set_at_path(method, get_tuned_path(key), None)
        methods.append(method)
    return methods


def _identify_method(cell: NamedCell) -> str:
    return f"{cell.name('optimizer')} {cell.specs.get('strategy', {}).get('class')}"


def _disambiguate_part_names(
    cells: Sequence[NamedCell], methods: Sequence[Mapping[str, Any]], part: str
) -> list[NamedCell]:
    """Names of tasks, models or optimizers that differ if their classes do, and are equal for equal specs."""
    specs = [to_canonical_json(method[part]) if method else "" for method in methods]
    planned = {spec: cell.name(part) for cell, spec in zip(cells, specs, strict=True) if cell.planned}
    names = [
        cell.name(part) if cell.planned else planned.get(spec, cell.name(part))
        for cell, spec in zip(cells, specs, strict=True)
    ]
    classes = [str(method[part]["class"]) if method else "" for method in methods]
    named_classes = [pair for pair in dict.fromkeys(zip(names, classes, strict=True)) if pair[1]]
    unique = dict(zip(named_classes, number_duplicates([name for name, _ in named_classes]), strict=True))
    return [
        cell if cell.axis_names else cell.with_name(part, unique.get((name, class_path), name))
        for cell, name, class_path in zip(cells, names, classes, strict=True)
    ]


def _collect_swept_values(path: str, cells: Sequence[NamedCell]) -> list[Any]:
    """The value of each cell at a swept path; different specs get different names."""
    values = [cell.swept.get(path, _get_spec_value(cell, path)) for cell in cells]
    if not is_spec_path(path) and not all(is_spec(value) or value in (None, _ABSENT) for value in values):
        return values
    identities = ["" if value in (None, _ABSENT) else canonicalize_spec(value) for value in values]
    planned = {
        spec: value for cell, spec, value in zip(cells, identities, values, strict=True) if cell.planned and spec
    }
    values = _name_by_experiment(values, identities, cells)
    return disambiguate_specs(
        [
            value if cell.planned else planned.get(spec, value)
            for cell, spec, value in zip(cells, identities, values, strict=True)
        ]
    )


def _name_by_experiment(values: list[Any], identities: Sequence[str], cells: Sequence[NamedCell]) -> list[Any]:
    """Python objects that would all be called "list" get the names of their experiments, if each has one of them."""
    if not all(is_spec(value) and value["class"].startswith(GIVEN) for value in values):
        return values
    pairs = {(cell.experiment, identity) for cell, identity in zip(cells, identities, strict=True)}
    experiments = {name for name, _ in pairs if name}
    if len({format_spec(value) for value in values}) > 1 or not len(pairs) == len(experiments) == len(set(identities)):
        return values
    return [{**value, "name": cell.experiment} for cell, value in zip(cells, values, strict=True)]


def _number_duplicate_label(labels: dict[str, str], number: int, taken: set[tuple[str, ...]]) -> dict[str, str]:
    """Numbers cells that share their labels, for example when only the contents of an input file differ."""
    numbered = labels if number == 1 else labels | {"cell": f"{labels['cell']} #{number}"}
    while tuple(numbered.values()) in taken:
        number += 1
        numbered = labels | {"cell": f"{labels['cell']} #{number}"}
    return numbered


def _find_spec_differences(cells: Sequence[NamedCell], methods: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Dotted paths at which specs differ; for tasks, models and optimizers, among cells of the same name.

    The names of a problem and a method stand for all their settings.
    """
    specified = [(cell, method) for cell, method in zip(cells, methods, strict=True) if method]
    for part in (*SECTION_ADAPTERS, *COMPONENT_ADAPTERS):
        groups: dict[tuple[str, ...], list[Any]] = {}
        for cell, method in specified:
            name = cell.name(part) if part in COMPONENT_ADAPTERS else ""
            groups.setdefault((name, *cell.axis_names), []).append(method[part])
        paths = (path for group in groups.values() for path in _find_differing_paths(part, group))
        yield from dict.fromkeys(paths)


def _find_differing_paths(path: str, values: Sequence[Any]) -> Iterator[str]:
    if len({to_canonical_json(value) for value in values}) < 2:
        return
    if all(isinstance(value, dict) for value in values) and len({value.get("class") for value in values}) == 1:
        for key in dict.fromkeys(key for value in values for key in value):
            yield from _find_differing_paths(f"{path}.{key}", [value.get(key, _ABSENT) for value in values])
    else:
        yield path


def _get_spec_value(cell: NamedCell, path: str) -> Any:
    """The value at a dotted path, as a user would write it; `_ABSENT` if there is none."""
    value = get_nested(cell.specs, path, _ABSENT)
    if is_spec(value) and not value.get("params") and value["class"] in cell.object_names:
        return {**value, "name": cell.object_names[value["class"]]}
    bare = isinstance(value, Mapping) and value.keys() == {"class", "params"} and not value["params"]
    # The spec of a Python object is named without its digest; its class path is not.
    return value["class"] if bare and not value["class"].startswith(GIVEN) else value


def join_cells(
    cells: Sequence[tuple[str, Cell]], swept: Sequence[str], *, assume_equal: bool = False
) -> tuple[list[Run], list[str]]:
    """The runs of these cells, each once, with labels that differ if their settings do; and the swept paths.

    Seeds with equal settings form one cell. A setting in which their experiments differ counts as swept.

    Args:
        cells: Each with the name of its experiment.
        assume_equal: Whether objects, code and files with equal names count as equal.
    """
    parts = [_read_part(cell)._replace(experiment=name) for name, cell in cells]
    joined = _merge_parts(parts, assume_equal=assume_equal)
    if not assume_equal and len(_merge_parts(parts, assume_equal=True)) < len(joined):
        text = (
            "seeds with equal settings stay in separate cells, marked #2, because their objects, code or "
            "files may differ; if they are equal, pass assume_equal=True to gs.load, or --assume-equal"
        )
        warn_caller([WarningText("unfair-comparison", text)])
    named, paths = name_cells([cell for cell, _ in joined], swept)
    runs = [
        replace(run, labels=dict(cell.labels), swept=dict(cell.swept), tuned=cell.tuned)
        for cell, (_, seeds) in zip(named, joined, strict=True)
        for run in seeds.values()
    ]
    return runs, paths


class _Part(NamedTuple):
    """A cell of one experiment, with its key fields as in archives ({} if unknown), and its objects by class path."""

    cell: Cell
    specs: dict[str, Any]
    object_names: dict[str, str]
    object_digests: dict[str, str]
    experiment: str = ""


def _read_part(cell: Cell) -> _Part:
    for run in cell.runs:
        if (stored := read_stored_run(run.directory)) and stored.key_fields:
            digests = read_inputs(run.directory).get("objects", {})
            return _Part(cell, hide_paths(stored.key_fields), _read_object_names(run), digests)
    return _Part(cell, {}, {}, {})


def _merge_parts(parts: Sequence[_Part], *, assume_equal: bool) -> list[tuple[NamedCell, dict[int, Run]]]:
    """The joined cells, each with its runs by seed."""
    aliases = _find_aliases([_identify_inputs(part, assume_equal=assume_equal) for part in parts])
    groups: dict[tuple[str, bool], list[dict[int, Run]]] = {}
    joined = []
    for cell, own_specs, object_names, _, experiment in parts:
        specs = _rename(_drop_inputs(own_specs) if assume_equal else own_specs, aliases)
        equals = groups.setdefault((digest_cell(specs) if specs else str(cell.labels), cell.tuned is None), [])
        fitting = (seeds for seeds in equals if _can_merge([*cell.runs, *seeds.values()], assume_equal=assume_equal))
        seeds = next(fitting, None)
        if seeds is None:
            seeds = {}
            equals.append(seeds)
            values = _rename(cell.swept, aliases)
            named_cell = NamedCell(cell.labels, values, specs, cell.tuned, swept_labels=cell.runs[0].swept_labels)
            joined.append(
                (replace(named_cell, object_names=_rename(object_names, aliases), experiment=experiment), seeds)
            )
        for run in cell.runs:
            if run.seed not in seeds or seeds[run.seed].status not in RESULT_STATES:
                seeds[run.seed] = run
    return joined


def _identify_inputs(part: _Part, *, assume_equal: bool) -> dict[str, str]:
    """For the path of each object and each file, a text that stands for its contents."""
    objects = part.object_digests
    if assume_equal:
        objects = dict(zip(part.object_names, number_duplicates([*part.object_names.values()]), strict=True))
    return objects | {path: f"{Path(path).name} {sha256}" for path, sha256 in part.specs.get("files", {}).items()}


def _find_aliases(inputs: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """For each path in the inputs of some cells, the first path with the same contents, if that is another one."""
    contents: dict[str, str] = {}
    for of_cell in inputs:
        for path, content in of_cell.items():
            contents.setdefault(path, content)
    first_paths = {content: path for path, content in reversed(contents.items())}
    return {path: first_paths[content] for path, content in contents.items() if first_paths[content] != path}


def align_specs(cells: Sequence[Cell]) -> list[dict[str, Any]]:
    """The spec of each cell as in archives, with one path for equal objects and for equal files; {} if unknown."""
    aliases = _find_aliases([_read_inputs(cell) for cell in cells])
    specs = [_hide_paths_in_spec(cell) for cell in cells]
    return [_rename(spec, aliases) for spec in specs] if aliases else specs


@cache_per_cell
def _read_inputs(cell: Cell) -> dict[str, str]:
    return _identify_inputs(_read_part(cell), assume_equal=False)


@cache_per_cell
def _hide_paths_in_spec(cell: Cell) -> dict[str, Any]:
    spec: dict[str, Any] = hide_paths(next((run.spec for run in cell.runs if run.spec), {}))
    return spec


def _rename(value: Any, aliases: Mapping[str, str]) -> Any:
    if isinstance(value, dict):
        return {_rename(name, aliases): _rename(entry, aliases) for name, entry in value.items()}
    if isinstance(value, list):
        return [_rename(entry, aliases) for entry in value]
    return aliases.get(value, value) if isinstance(value, str) else value


def _read_object_names(run: Run) -> dict[str, str]:
    """The names of the Python objects in the configuration of a run's experiment, such as "Mine(beta=0.5)"."""
    names: dict[str, str] = {}

    def collect(spec: dict[str, Any]) -> None:
        if str(spec.get("class")).startswith(GIVEN) and isinstance(spec.get("name"), str):
            names[spec["class"]] = spec["name"]

    with suppress(OSError, ValueError, IndexError):
        experiment = run.directory.parents[len(LABELS) + 1]  # runs/<task>/<model>/<optimizer>/<cell>/<seed>
        json.loads((experiment / "config.json").read_bytes(), object_hook=collect)
    return names


def _can_merge(runs: Sequence[Run], *, assume_equal: bool) -> bool:
    """Whether runs with equal settings may be averaged: not if they differ in their revision or their inputs."""
    finished = [run for run in runs if run.status in RESULT_STATES]
    if len({run.revision for run in finished}) > 1:
        return False
    if not assume_equal and _differ_in_inputs(finished):
        return False
    outcomes = {(run.seed, run.summary.get("params_sha256")) for run in finished}
    return len(outcomes) == len({run.seed for run in finished})


def _differ_in_inputs(runs: Sequence[Run]) -> bool:
    """Whether the user's code has named other values, or has read other files, in one of the runs."""
    records = [(read_inputs(run.directory), run.seed) for run in runs]
    if any(record.get("totals") for record, _ in records):  # an archive has only these
        totals = [set(digests) for record, seed in records if (digests := _digest_all_inputs(record, seed))]
        return not set.intersection(*totals)
    pairs = {pair for record, seed in records for pair in _list_input_digests(record, seed).items()}
    return len(pairs) > len(dict(pairs))  # one name has two digests


def summarize_inputs(run: Run) -> dict[str, Any]:
    """What a join needs of the record of a run's inputs, without the names or digests of single values."""
    record = read_inputs(run.directory)
    return {"objects": record.get("objects"), "totals": _digest_all_inputs(record, run.seed)}


def _digest_all_inputs(record: Mapping[str, Any], seed: int) -> list[str]:
    """Digests of all values together, with and without the run's seed. Runs that share one have equal inputs.

    A variable `SEED` may follow the seed, as in a job array, or be a constant that equals the seed of one run.
    """
    if "totals" in record:
        return list(record["totals"])
    whole = _list_input_digests(record, None)
    if not whole:
        return []
    return sorted({hash_json(whole), hash_json(_list_input_digests(record, seed))})


def _list_input_digests(record: Mapping[str, Any], seed: int | None) -> dict[str, str]:
    """The digests in the record of a run's inputs, by name, except those of variables that hold this seed."""
    with suppress(ValueError, LookupError, TypeError, AttributeError):
        digests = {}
        for name, (digest, text) in hide_paths(record["values"]).items():
            if seed is None or not is_own_seed(name, text, seed):
                digests[name] = str(digest)
        return digests | dict(hide_paths(record.get("reads", {})))
    return {}


def is_own_seed(name: str, text: str | None, seed: int) -> bool:
    """Whether a recorded value is the seed of its run, like `args.seed` in a job array.

    The number alone is no proof, since another setting can equal the seed by chance.
    """
    return text == str(seed) and re.search(r"\bseed\W*$", name, re.IGNORECASE) is not None


Row = dict[str, Any]

_COMMAND_SEPARATOR = " && "
"""Separates the commands that produced an experiment."""


def build_listing(
    plan: Plan, key: str, assignment: RunAssignment, experiment: Path, before: Sequence[Path]
) -> dict[str, Any]:
    """The contents of resolved.json.

    Args:
        key: the key of the plan.
        before: directories of the runs that it listed before, in order.
    """
    rows = [
        _run_to_row(run, directory, experiment)
        for run, directory in zip(assignment.runs, assignment.places, strict=True)
    ]
    if not assignment.others:
        listing = _build_resolved_json(plan, key, plan.swept, rows)
        return listing | ({"configurations": {key: digest_plan_metadata(plan, key)}} if plan.study else {})
    rows += [_run_to_row(run, run.directory, experiment) for run in assignment.others]
    rows = _sort_rows(rows, experiment, before)
    keys = hash_json([row["key"] for row in rows])
    digests = read_configurations(experiment) | {key: digest_plan_metadata(plan, key)}
    return _build_resolved_json(plan, keys, assignment.swept, rows) | {"configurations": digests}


def compute_plan_key(plan: Plan) -> str:
    """SHA-256 of the keys of all runs, which identifies a configuration. It is the same in all stages of a study."""
    protocol = to_canonical_json([plan.selection, plan.study.seeds]) if plan.study else ""
    return hashlib.sha256(("".join(run.key for run in plan.first_stage.runs) + protocol).encode()).hexdigest()


def read_configurations(experiment: Path) -> dict[str, str]:
    """The keys of the configurations that have run in an experiment, with their :func:`digest_plan_metadata`."""
    try:
        listed = read_json(experiment / "resolved.json")
        digests: dict[str, str] | None = listed.get("configurations")
        return digests or {listed["key"]: _digest_metadata(listed, read_json(experiment / "config.json"))}
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return {}


def digest_plan_metadata(plan: Plan, key: str) -> str:
    """Digest of the parts of a configuration that do not affect its results: names, targets, gates, ..."""
    rows = [_run_to_row(run, Path(), Path()) for run in plan.first_stage.runs]
    return _digest_metadata(_build_resolved_json(plan, key, plan.swept, rows), plan.document)


def _digest_metadata(listed: Mapping[str, Any], document: Mapping[str, Any]) -> str:
    runs = [{name: value for name, value in row.items() if name != "directory"} for row in listed["runs"]]
    metadata = {name: value for name, value in listed.items() if name != "runs"}
    return hash_json([metadata, runs, document.get("gates"), document.get("metrics")])


def archive_configuration(experiment: Path, document: Mapping[str, Any]) -> None:
    """Copies the config.json of an earlier configuration to config_1.json, config_2.json, ... before it is replaced."""
    archived = [read_json(path) for path in sorted(experiment.glob("config_*.json"))]
    previous = read_json(experiment / "config.json") if (experiment / "config.json").is_file() else document
    if previous != document and previous not in archived:
        write_json(experiment / f"config_{len(archived) + 1}.json", previous)


def module_to_path(module: str, file: Path) -> Path:
    """Path of a module relative to the folder of its top-level package."""
    packages = module.split(".")
    return Path(*(packages if file.stem == "__init__" else packages[:-1]), file.name)


def merge_environment(experiment: Path, now: Mapping[str, Any], *, pending: bool, adds: bool) -> dict[str, Any]:
    """The contents of env.json: the environment of the results, and the commands that reproduce them.

    Args:
        now: the current environment and command.
        pending: whether there is something to run; else the stored environment is kept.
        adds: whether the experiment has runs of earlier commands that this one does not produce.
    """
    try:
        previous = read_whole_environment(experiment)
        commands = str(previous["command"]).split(_COMMAND_SEPARATOR) if adds else []
    except OSError, ValueError, KeyError, TypeError:
        return dict(now)
    commands += [] if now["command"] in commands else [now["command"]]
    merged = {**(now if pending else previous), "command": _COMMAND_SEPARATOR.join(filter(None, commands))}
    merged.pop("interactive", None)
    if now.get("interactive") or (adds and previous.get("interactive")):
        merged["interactive"] = True
    return merged


def _build_resolved_json(plan: Plan, key: str, swept: Sequence[str], rows: list[Row]) -> dict[str, Any]:
    document: dict[str, Any] = {"name": plan.name, "key": key, "swept": list(swept)}
    document |= {"targets": plan.targets, "selection": plan.selection}
    if modes := {name: metric["mode"] for name, metric in plan.metrics.items() if metric["mode"]}:
        document["metrics"] = modes
    if plan.figures:
        document["figures"] = [figure.model_dump(exclude_defaults=True) for figure in plan.figures]
    if plan.within is not None:
        document["within"] = plan.within
    if plan.rank_by is not None:
        document["rank_by"] = plan.rank_by
    elif begins_with_error(plan.targets):
        document[RANKS_BY_TARGET] = True
        document[USES_FINEST_TARGET] = True
    return document | {"runs": rows}


def _run_to_row(run: RunSpec | StoredRun, directory: Path, experiment: Path) -> Row:
    row = {
        "directory": directory.relative_to(experiment).as_posix(),
        "key": run.key,
        **{name: run.labels[name] for name in LABELS},
        "swept": run.swept if isinstance(run, StoredRun) else run.cell,
        "seed": run.seed,
    }
    return row | {name: value for name in ("tuned", "stage", "swept_labels") if (value := getattr(run, name))}


def _sort_rows(rows: list[Row], experiment: Path, before: Sequence[Path]) -> list[Row]:
    """Groups the seeds of each cell; runs that were listed before come first."""
    positions = {directory.relative_to(experiment).as_posix(): k for k, directory in enumerate(before)}
    cells = group_by(rows, _serialize_labels)
    return [
        row
        for cell in cells.values()
        for row in sorted(cell, key=lambda row: positions.get(row["directory"], len(positions)))
    ]
