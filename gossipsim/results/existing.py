"""The runs that an experiment already has, and the runs of another configuration that are added to it.

A run is identified by its key, wherever it is stored; a cell by everything that determines its results except the seed.
A directory that holds a run is never given to another one.

1. :func:`stored_runs` reads the runs that exist; :func:`gather` assigns a directory to each run of a plan.
2. :func:`name_cells` labels the cells of several configurations so that all of them differ. A configuration names what
   it sweeps; cells of two configurations may also differ in what neither sweeps, such as ``trainer.params.epochs``.
   Such paths count as swept by the experiment.
3. :func:`listing` and the functions below it write resolved.json, env.json, config_1.json, ... and code/.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from gossipsim.config.models import CROSSED, SECTIONS
from gossipsim.config.names import candidate_name, cell_label, distinct, identity, named_apart, short_paths
from gossipsim.config.runs import Plan, RunSpec, canonical, deciding, digest
from gossipsim.config.sweep import is_spec_path, set_at
from gossipsim.results.cells import RESULTS, state_of
from gossipsim.results.files import LABELS, read_json, run_directory, unique_names, write_bytes, write_json

_INPUTS = ("files", "code")
"""The inputs of a run besides its specs."""


@dataclass(frozen=True, eq=False)
class Stored:
    """A run that an experiment has, according to resolved.json and its run.json.

    Attributes:
        deciding: the inputs of its key. If the run has not begun: that of another seed, or {}.
        tuned: for a candidate, as in :class:`~gossipsim.results.Run`.
        listed: whether resolved.json lists it.
        fingerprint: see :mod:`gossipsim.builder.fingerprints`.
    """

    directory: Path
    key: str
    seed: int
    labels: dict[str, str]
    swept: dict[str, Any]
    status: str = "missing"
    deciding: dict[str, Any] = field(default_factory=dict)
    tuned: dict[str, Any] | None = None
    listed: bool = True
    fingerprint: dict[str, Any] | None = None

    @cached_property
    def cell(self) -> str:
        """Equal for runs that differ only in their seed, as far as that is known."""
        return cell_of(self.deciding) if self.deciding else f"of {self.key}"

    def named(self) -> NamedCell:
        """Its cell."""
        return NamedCell(self.labels, self.swept, self.deciding, self.tuned)

    def renamed(self, cell: NamedCell) -> Stored:
        """The same run with the labels and swept values of this cell."""
        return replace(self, labels=dict(cell.labels), swept=dict(cell.swept), tuned=cell.tuned)


def cell_of(decides: Mapping[str, Any]) -> str:
    """Digest of what determines runs that differ only in their seed."""
    return digest({name: value for name, value in decides.items() if name != "seed"})


def stored_runs(experiment: Path) -> list[Stored]:
    """The runs listed in resolved.json, then those found on disk that are not listed."""
    try:
        listed = {experiment / entry["directory"]: entry for entry in read_json(experiment / "resolved.json")["runs"]}
    except (OSError, ValueError, KeyError, TypeError):
        listed = {}
    there = sorted(path.parent for path in experiment.glob("runs/*/*/*/*/seed_*/run.json"))
    read = [_read(directory, listed.get(directory)) for directory in dict.fromkeys([*listed, *there])]
    found = [one for one in read if one is not None]
    beside = {one.directory.parent: one.deciding for one in found if one.deciding}
    return [one if one.deciding else replace(one, deciding=beside.get(one.directory.parent, {})) for one in found]


def _read(directory: Path, listed: Mapping[str, Any] | None) -> Stored | None:
    """None if neither file identifies the run."""
    try:
        record = read_json(directory / "run.json")
        about = listed if listed is not None and listed["key"] == record["key"] else record
        state, decides = state_of(record), deciding(record["spec"], record.get("files", {}), record.get("code", {}))
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        about, state, decides, record = listed or {}, "missing", {}, {}
    try:
        labels = {label: about[label] for label in LABELS}
        return Stored(
            directory,
            about["key"],
            about["seed"],
            labels,
            dict(about.get("swept", {})),
            state,
            decides,
            about.get("tuned"),
            listed is not None,
            record.get("fingerprint"),
        )
    except (KeyError, TypeError):
        return None


def as_recorded(plan: Plan, experiment: Path) -> Plan:
    """The plan with the keys that its runs have in an experiment written by an earlier version.

    Earlier versions left the user's own code out of the key, and the earliest also the data sets.
    """
    concerned = [run for run in plan.runs if run.earlier]
    known = _keys(experiment) if concerned else set()
    if not known or any(run.key in known for run in concerned):
        return plan
    for version in (0, 1):
        if any(run.earlier[version].key in known for run in concerned):
            return replace(plan, runs=[run.earlier[version] if run.earlier else run for run in plan.runs])
    return plan


def _keys(experiment: Path) -> set[str]:
    """Keys of the runs of an experiment."""
    try:
        return {row["key"] for row in read_json(experiment / "resolved.json")["runs"]}
    except (OSError, ValueError, KeyError, TypeError):
        return {one.key for one in stored_runs(experiment)}


@dataclass(frozen=True)
class Gathered:
    """The runs of a plan in an experiment that may have others.

    Attributes:
        runs: the plan's runs, with labels that no other cell has.
        places: the directory of each of them.
        others: runs of other configurations, labelled likewise.
        swept: paths in which cells differ.
    """

    runs: list[RunSpec]
    places: list[Path]
    others: list[Stored]
    swept: list[str]


def gather(plan: Plan, experiment: Path, stored: Sequence[Stored]) -> Gathered:
    """Finds or assigns a directory for each run of a plan."""
    keys = {run.key for run in plan.runs} if stored else set()
    others = [one for one in stored if one.key not in keys and (one.listed or one.status in RESULTS)]
    runs, swept = plan.runs, plan.swept
    if others:
        runs, others, swept = _with_distinct_labels(plan, others, stored)
    places = _places(runs, _homes(runs, experiment), stored)
    taken = set(places)
    return Gathered(runs, places, [one for one in others if one.directory not in taken], swept)


def _with_distinct_labels(
    plan: Plan, others: Sequence[Stored], stored: Sequence[Stored]
) -> tuple[list[RunSpec], list[Stored], list[str]]:
    """The runs of a plan and the others, with labels that differ if their cells do. Stored cells come first."""
    cells: dict[str, NamedCell] = {}  # by the labels of the plan, or by what decides them
    names: dict[str, str] = {}
    for run in plan.runs:
        if (name := _name(run.labels)) not in cells:
            cells[name] = NamedCell(run.labels, run.cell, run.deciding, run.tuned, planned=True)
            names.setdefault(cell_of(cells[name].specs), name)
    planned = len(cells)
    for one in others:
        cells.setdefault(names.setdefault(one.cell, f"{one.cell} {_name(one.labels)}"), one.named())
    if len(cells) == planned:
        named, swept = cells, plan.swept
    else:
        ranks = {names.get(one.cell, ""): k for k, one in reversed(list(enumerate(stored)))}
        order = sorted(cells, key=lambda name: ranks.get(name, len(stored)))
        known = dict.fromkeys([*plan.swept, *(path for one in others for path in one.swept)])
        found, swept = name_cells([cells[name] for name in order], list(known))
        named = dict(zip(order, found, strict=True))
    runs = [_renamed(run, named[_name(run.labels)]) for run in plan.runs]
    return runs, [one.renamed(named[names[one.cell]]) for one in others], swept


def _name(labels: Mapping[str, str]) -> str:
    return canonical([labels[label] for label in LABELS])


def _renamed(run: RunSpec, cell: NamedCell) -> RunSpec:
    if (cell.labels, cell.swept) == (run.labels, run.cell):
        return run
    return replace(run, labels=dict(cell.labels), cell=dict(cell.swept), tuned=cell.tuned)


def _homes(runs: Sequence[RunSpec], experiment: Path) -> list[Path]:
    """A readable directory for each run, all different, as if the experiment had no other runs."""
    names = {}
    for label in LABELS:
        displays = list(dict.fromkeys(run.labels[label] for run in runs))
        names[label] = dict(zip(displays, unique_names(displays), strict=True))
    return [
        run_directory(experiment, {label: names[label][run.labels[label]] for label in LABELS}, run.seed)
        for run in runs
    ]


def _places(runs: Sequence[RunSpec], homes: Sequence[Path], stored: Sequence[Stored]) -> list[Path]:
    """The directory of each run: where its key is stored, else next to the other seeds of its cell, else at home."""
    if not stored:
        return list(homes)
    keys = {one.directory: one.key for one in stored}
    places = {k: home for k, (run, home) in enumerate(zip(runs, homes, strict=True)) if keys.get(home) == run.key}
    room = _Room(stored, places.values())
    left = [k for k in range(len(runs)) if k not in places]
    places |= {k: place for k in left if (place := room.held(runs[k].key)) is not None}
    for k in left:
        if k not in places:
            places[k] = room.vacant(homes[k], cell_of(runs[k].deciding))
    return [places[k] for k in range(len(runs))]


class _Room:
    """The directories of an experiment: which are taken, by which cells, and which are free.

    Args:
        taken: directories of runs of the plan.
    """

    def __init__(self, stored: Sequence[Stored], taken: Iterable[Path]) -> None:
        self._taken = set(taken)
        self._same: dict[str, list[Path]] = {}
        self._cells: dict[Path, set[str]] = {}  # by folder
        for one in stored:
            if one.directory not in self._taken:
                self._same.setdefault(one.key, []).append(one.directory)
            if one.deciding:
                self._taken.add(one.directory)
                self._cells.setdefault(one.directory.parent, set()).add(one.cell)

    def held(self, key: str) -> Path | None:
        """A directory that holds a run with this key."""
        found = self._same.get(key)
        if not found:
            return None
        self._taken.add(found[0])
        return found.pop(0)

    def vacant(self, home: Path, cell: str) -> Path:
        """A free directory in a folder that no other cell uses: where its cell is already, else at home."""
        folders = [folder for folder, cells in self._cells.items() if cells == {cell}]
        folder = home.parent if home.parent in folders or not folders else folders[0]
        name, number = folder.name, 1
        while folder / home.name in self._taken or not self._cells.get(folder, {cell}) <= {cell}:
            number += 1
            folder = folder.with_name(f"{name}_{number}")
        self._taken.add(folder / home.name)
        self._cells.setdefault(folder, set()).add(cell)
        return folder / home.name


def changed_inputs(run: RunSpec, stored: Iterable[Stored]) -> list[str]:
    """The user's files and modules that have changed since the same run was stored, for any seed.

    Inputs that the stored run did not record are left out.
    """
    decides = run.deciding
    same = _without_inputs(decides)
    for one in stored:
        if one.deciding and one.key != run.key and _without_inputs(one.deciding) == same:
            pairs = [(decides.get(kind, {}), one.deciding.get(kind, {})) for kind in _INPUTS]
            return [name for now, then in pairs for name in sorted(now.keys() & then) if now[name] != then[name]]
    return []


def _without_inputs(decides: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in decides.items() if name not in (*_INPUTS, "seed")}


_ABSENT = "\0absent"
"""Marks a value that a spec leaves at its default."""


@dataclass(frozen=True, eq=False)
class NamedCell:
    """A cell with its labels, its swept values, and the specs that determine it ({} if unknown).

    ``tuned`` is that of a candidate, as in :class:`~gossipsim.results.Run`. The labels of ``planned`` cells take
    precedence over those of stored cells with the same method.
    """

    labels: Mapping[str, str]
    swept: Mapping[str, Any]
    specs: Mapping[str, Any]
    tuned: dict[str, Any] | None = None
    planned: bool = False

    def name(self, part: str) -> str:
        """Display name of its task, model or optimizer; for an optimizer without its tuned values."""
        return str(self.tuned["optimizer"]) if self.tuned and part == "optimizer" else self.labels[part]

    def with_name(self, part: str, name: str) -> NamedCell:
        """The same cell with another name for its task, model or optimizer."""
        if name == self.name(part):
            return self
        if not self.tuned or part != "optimizer":
            return replace(self, labels={**self.labels, part: name})
        labels = {**self.labels, part: candidate_name(name, self.tuned["params"])}
        return replace(self, labels=labels, tuned={**self.tuned, "optimizer": name})


def name_cells(cells: Sequence[NamedCell], swept: Sequence[str]) -> tuple[list[NamedCell], list[str]]:
    """The cells with labels and swept values that make all of them differ, and the swept paths.

    If classes share a display name, the later one gets a number. So does a cell whose specs equal those of another, for
    example if only the contents of an input file differ.

    Args:
        swept: the paths that the configurations sweep.
    """
    methods = _methods(cells)
    for part in CROSSED:
        cells = _with_own_names(cells, methods, part)
    paths = [*swept]
    for path in _differences(cells, methods):
        if not any(f"{path}.".startswith(f"{known}.") for known in paths):
            paths.append(path)
    short = dict(zip(paths, short_paths(paths), strict=True))
    columns = {path: _column(path, cells) for path in paths}
    named, taken, numbers = [], set[tuple[str, ...]](), dict[tuple[str, ...], dict[str, int]]()
    for place, (cell, method) in enumerate(zip(cells, methods, strict=True)):
        values = {path: column[place] for path, column in columns.items() if column[place] != _ABSENT}
        shown = [path for path in values if path not in CROSSED]
        label = cell_label([short[p] for p in shown], [values[p] for p in shown], [is_spec_path(p) for p in shown])
        alike = numbers.setdefault((*(cell.name(part) for part in CROSSED), label), {})
        number = alike.setdefault(canonical(method), len(alike) + 1) if method else 1
        labels = _distinct({**cell.labels, "cell": label}, number, taken)
        taken.add(tuple(labels.values()))
        named.append(replace(cell, labels=labels, swept=values))
    return named, paths


def _methods(cells: Sequence[NamedCell]) -> list[dict[str, Any]]:
    """The inputs of each cell's key, without its seed and its tuned values; {} if unknown."""
    tuned: dict[str, dict[str, None]] = {}
    for cell in cells:
        if cell.tuned:
            tuned.setdefault(cell.name("optimizer"), {}).update(dict.fromkeys(cell.tuned["params"]))
    found = []
    for cell in cells:
        method = copy.deepcopy({name: value for name, value in cell.specs.items() if name != "seed"})
        for key in tuned[cell.name("optimizer")] if cell.tuned and method else ():
            set_at(method, ("optimizer", "params", *key.split(".")), None)
        found.append(method)
    return found


def _with_own_names(cells: Sequence[NamedCell], methods: Sequence[Mapping[str, Any]], part: str) -> list[NamedCell]:
    """Names of tasks, models or optimizers that differ if their classes do, and are equal for equal specs."""
    specs = [canonical(method[part]) if method else "" for method in methods]
    planned = {spec: cell.name(part) for cell, spec in zip(cells, specs, strict=True) if cell.planned}
    names = [
        cell.name(part) if cell.planned else planned.get(spec, cell.name(part))
        for cell, spec in zip(cells, specs, strict=True)
    ]
    classes = [str(method[part]["class"]) if method else "" for method in methods]
    different = [each for each in dict.fromkeys(zip(names, classes, strict=True)) if each[1]]
    apart = dict(zip(different, distinct([name for name, _ in different]), strict=True))
    return [
        cell.with_name(part, apart.get((name, found), name))
        for cell, name, found in zip(cells, names, classes, strict=True)
    ]


def _column(path: str, cells: Sequence[NamedCell]) -> list[Any]:
    """The value of each cell at a swept path; different specs get different names."""
    values = [cell.swept.get(path, _value_at(cell.specs, path)) for cell in cells]
    if not is_spec_path(path):
        return values
    known = ["" if value in (None, _ABSENT) else identity(value) for value in values]
    planned = {spec: value for cell, spec, value in zip(cells, known, values, strict=True) if cell.planned and spec}
    return named_apart(
        [
            value if cell.planned else planned.get(spec, value)
            for cell, spec, value in zip(cells, known, values, strict=True)
        ]
    )


def _distinct(labels: dict[str, str], number: int, taken: set[tuple[str, ...]]) -> dict[str, str]:
    """Numbers cells that share their labels, for example when only the contents of an input file differ."""
    found = labels if number == 1 else labels | {"cell": f"{labels['cell']} #{number}"}
    while tuple(found.values()) in taken:
        number += 1
        found = labels | {"cell": f"{labels['cell']} #{number}"}
    return found


def _differences(cells: Sequence[NamedCell], methods: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Dotted paths at which specs differ; for tasks, models and optimizers, among cells of the same name."""
    known = [(cell, method) for cell, method in zip(cells, methods, strict=True) if method]
    for section in SECTIONS:
        yield from _differing(section, [method[section] for _, method in known])
    for part in CROSSED:
        groups: dict[str, list[Any]] = {}
        for cell, method in known:
            groups.setdefault(cell.name(part), []).append(method[part])
        found = (path for group in groups.values() for path in _differing(part, group))
        yield from dict.fromkeys(found)


def _differing(path: str, values: Sequence[Any]) -> Iterator[str]:
    if len({canonical(value) for value in values}) < 2:
        return
    if all(isinstance(value, dict) for value in values) and len({value.get("class") for value in values}) == 1:
        for key in dict.fromkeys(key for value in values for key in value):
            yield from _differing(f"{path}.{key}", [value.get(key, _ABSENT) for value in values])
    else:
        yield path


def _value_at(specs: Mapping[str, Any], path: str) -> Any:
    """The value at a dotted path, as a user would write it; `_ABSENT` if there is none."""
    here: Any = specs
    for key in path.split("."):
        if not isinstance(here, Mapping) or key not in here:
            return _ABSENT
        here = here[key]
    bare = isinstance(here, Mapping) and here.keys() == {"class", "params"} and not here["params"]
    return here["class"] if bare else here


Row = dict[str, Any]

_THEN = " && "
"""Separates the commands that produced an experiment."""


def listing(plan: Plan, key: str, gathered: Gathered, experiment: Path, before: Sequence[Path]) -> dict[str, Any]:
    """The contents of resolved.json.

    Args:
        key: the key of the plan.
        before: directories of the runs that it listed before, in order.
    """
    rows = [_row(run, place, experiment) for run, place in zip(gathered.runs, gathered.places, strict=True)]
    if not gathered.others:
        return _about(plan, key, plan.swept, rows)
    rows = _in_order([*rows, *(_stored_row(one, experiment) for one in gathered.others)], experiment, before)
    keys = digest([row["key"] for row in rows])
    known = configurations(experiment) | {key: description(plan, key)}
    return _about(plan, keys, gathered.swept, rows) | {"configurations": known}


def configurations(experiment: Path) -> dict[str, str]:
    """The keys of the configurations that have run in an experiment, with their :func:`description`."""
    try:
        listed = read_json(experiment / "resolved.json")
        found: dict[str, str] | None = listed.get("configurations")
        return found or {listed["key"]: _described(listed, read_json(experiment / "config.json"))}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return {}


def description(plan: Plan, key: str) -> str:
    """Digest of what a configuration says about its results without determining them: names, targets, gates, ..."""
    rows = [_row(run, Path(), Path()) for run in plan.runs]
    return _described(_about(plan, key, plan.swept, rows), plan.document)


def _described(listed: Mapping[str, Any], document: Mapping[str, Any]) -> str:
    runs = [{name: value for name, value in row.items() if name != "directory"} for row in listed["runs"]]
    about = {name: value for name, value in listed.items() if name != "runs"}
    return digest([about, runs, document.get("gates"), document.get("metrics")])


def keep_configuration(experiment: Path, document: Mapping[str, Any]) -> None:
    """Copies the config.json of an earlier configuration to config_1.json, config_2.json, ... before it is replaced."""
    kept = [read_json(path) for path in sorted(experiment.glob("config_*.json"))]
    before = read_json(experiment / "config.json") if (experiment / "config.json").is_file() else document
    if before != document and before not in kept:
        write_json(experiment / f"config_{len(kept) + 1}.json", before)


def keep_code(experiment: Path, modules: Mapping[str, Path]) -> None:
    """Copies the user's own modules to code/. If one has changed, the earlier copies move to code_1/, code_2/, ...

    Args:
        modules: dotted name -> file.
    """
    folder = experiment / "code"
    texts = {folder / in_package(name, file): file.read_bytes() for name, file in modules.items()}
    if any(place.is_file() and place.read_bytes() != text for place, text in texts.items()):
        folder.rename(experiment / f"code_{1 + len(list(experiment.glob('code_*')))}")
    for place, text in texts.items():
        if not place.is_file():
            place.parent.mkdir(parents=True, exist_ok=True)
            write_bytes(place, text)


def in_package(module: str, file: Path) -> Path:
    """Path of a module relative to the folder of its top-level package."""
    packages = module.split(".")
    return Path(*(packages if file.stem == "__init__" else packages[:-1]), file.name)


def origin(experiment: Path, now: Mapping[str, Any], *, pending: bool, adds: bool) -> dict[str, Any]:
    """The contents of env.json: the environment of the results, and the commands that reproduce them.

    Args:
        now: the current environment and command.
        pending: whether there is something to run; else the stored environment is kept.
        adds: whether the experiment has runs of earlier commands that this one does not produce.
    """
    try:
        before = read_json(experiment / "env.json")
        commands = str(before["command"]).split(_THEN) if adds else []
    except (OSError, ValueError, KeyError, TypeError):
        return dict(now)
    commands += [] if now["command"] in commands else [now["command"]]
    return {**(now if pending else before), "command": _THEN.join(commands)}


def _about(plan: Plan, key: str, swept: Sequence[str], rows: list[Row]) -> dict[str, Any]:
    about: dict[str, Any] = {"name": plan.name, "key": key, "swept": list(swept)}
    about |= {"targets": plan.targets, "selection": plan.selection}
    if modes := {name: metric["mode"] for name, metric in plan.metrics.items() if metric["mode"]}:
        about["metrics"] = modes
    if plan.figures:
        about["figures"] = [figure.model_dump(exclude_defaults=True) for figure in plan.figures]
    return about | {"runs": rows}


def _row(run: RunSpec, place: Path, experiment: Path) -> Row:
    row = {
        "directory": place.relative_to(experiment).as_posix(),
        "key": run.key,
        **{name: run.labels[name] for name in LABELS},
        "swept": run.cell,
        "seed": run.seed,
    }
    return row | ({"tuned": run.tuned} if run.tuned else {})


def _stored_row(one: Stored, experiment: Path) -> Row:
    place = one.directory.relative_to(experiment).as_posix()
    row = {"directory": place, "key": one.key, **one.labels, "swept": one.swept, "seed": one.seed}
    return row | ({"tuned": one.tuned} if one.tuned else {})


def _in_order(rows: list[Row], experiment: Path, before: Sequence[Path]) -> list[Row]:
    """Groups the seeds of each cell; runs that were listed before come first."""
    places = {directory.relative_to(experiment).as_posix(): k for k, directory in enumerate(before)}
    cells: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        cells.setdefault(tuple(row[name] for name in LABELS), []).append(row)
    return [
        row
        for cell in cells.values()
        for row in sorted(cell, key=lambda row: places.get(row["directory"], len(places)))
    ]
