"""The experiments below a folder, with their states and the settings that tell them apart. Reads no metrics.

Settings come from the runs, since config.json describes only the latest command, and older ones lack its overrides.
"""

import itertools
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from gossipsim.results.files import find_experiments, read_json
from gossipsim.results.lock import UNFINISHED, is_locked
from gossipsim.results.manifest import RUN_RECORD
from gossipsim.results.run_record import RunRecord
from gossipsim.results.states import FINAL_STATES, RESULT_STATES
from gossipsim.spec.build import is_spec
from gossipsim.spec.config.names import format_swept_value, shorten_paths
from gossipsim.spec.config.runs import SECTIONS
from gossipsim.utils.text import format_error_line

_DAMAGE = (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError)
_DIGESTS = ("code", "files")
_OBJECT_DIGEST = re.compile(r"(?<=_[0-9a-f]{6})[0-9a-f]+$")


@dataclass
class StoredExperiment:
    """Summary of an experiment, read from its folder.

    Attributes:
        state: "running", "complete", "failed" (a run has failed), "unfinished" or "damaged".
        states: State of a run -> number of runs.
        settings: Dotted path -> its distinct values in the runs, each under its `repr`.
        open_sections: The sections in which runs that have not started can have further values.
        problem: Why the experiment counts as damaged.
    """

    folder: Path
    name: str
    date: str = ""
    state: str = "damaged"
    states: Counter[str] = field(default_factory=Counter)
    settings: dict[str, dict[str, Any]] = field(default_factory=dict)
    open_sections: set[str] = field(default_factory=set)
    problem: str = ""

    @property
    def finished_runs(self) -> int:
        return sum(self.states[state] for state in RESULT_STATES)

    def list_values(self, path: str) -> list[Any]:
        return list(self.settings.get(path, {}).values())

    def has_all_values(self, path: str) -> bool:
        return path.partition(".")[0] not in self.open_sections

    def format_values(self, path: str) -> str:
        values = self.list_values(path)
        if path == "seeds" and len(values) > 2 and values == list(range(values[0], values[0] + len(values))):
            return f"{values[0]}:{values[-1] + 1}"  # as in --seeds
        texts = [format_swept_value(value, is_class_path=False) for value in values]
        return ",".join(texts) or "unset"


def find_all_experiments(folder: Path) -> Iterator[Path]:
    """The folder if it is an experiment, and otherwise the experiments at any depth below it."""
    visited: set[str] = set()  # links can form a cycle

    def visit(path: Path) -> Iterator[Path]:
        if os.path.realpath(path) in visited:
            return
        visited.add(os.path.realpath(path))
        if os.path.isfile(path / "resolved.json"):
            yield path
            return
        with suppress(OSError):
            experiments = find_experiments(path)
            yield from experiments
            for child in sorted({*path.iterdir()} - {*experiments}):
                if os.path.isdir(child) and not child.name.startswith("."):
                    yield from visit(child)

    with suppress(OSError):
        if folder in find_experiments(folder.parent):  # even a damaged one
            return iter([folder])
    return visit(folder)


def read_stored_experiment(folder: Path) -> StoredExperiment:
    """Never raises: a folder that cannot be read is "damaged"."""
    experiment = StoredExperiment(folder, folder.absolute().parent.name, _read_date(folder))
    try:
        listing = read_json(folder / "resolved.json")
        experiment.name = str(listing.get("name") or experiment.name)
        _read_runs(experiment, listing["runs"])
    except FileNotFoundError:
        experiment.problem = "no resolved.json"
    except _DAMAGE as error:
        experiment.problem = f"bad resolved.json: {format_error_line(error)}"
    if is_locked(folder):
        experiment.state = "running"
        experiment.problem = ""  # a launcher takes the lock before it writes
    elif not experiment.problem:
        experiment.state = _conclude_state(experiment)
    return experiment


def _conclude_state(experiment: StoredExperiment) -> str:
    if experiment.states["failed"]:
        return "failed"
    if experiment.states.keys() - {*FINAL_STATES} or os.path.exists(experiment.folder / UNFINISHED):
        return "unfinished"
    return "complete"


def _read_date(folder: Path) -> str:
    with suppress(*_DAMAGE):
        return str(read_json(folder / "env.json")["date"])
    with suppress(OSError):
        return f"{datetime.fromtimestamp(folder.stat().st_mtime, UTC):%Y-%m-%d %H:%M} UTC"
    return ""


def _read_runs(experiment: StoredExperiment, rows: Sequence[Mapping[str, Any]]) -> None:
    started: dict[tuple[str, ...], Mapping[str, Any]] = {}  # a row of each cell
    waiting = []
    for row in rows:
        directory = experiment.folder / row["directory"]
        record = RunRecord()
        try:
            record = RunRecord.read(directory)
        except FileNotFoundError:
            waiting.append(row)
        except OSError, ValueError:
            waiting.append(row)
            experiment.problem = f"bad {RUN_RECORD} in {row['directory']}"
        experiment.states[record.state] += 1
        settings: list[tuple[str, Any]]
        settings = [(path, value) for path, value in row.get("swept", {}).items() if isinstance(value, int | float)]
        if row.get("stage") != "tuning":
            settings.append(("seeds", int(row["seed"])))
        cell = directory.parts[:-1]
        if record.spec and cell not in started:
            started[cell] = row
            settings += _flatten_spec({key: value for key, value in record.spec.items() if key != "seed"})
            for kind, digests in zip(_DIGESTS, (record.code, record.files), strict=True):
                settings += [(kind, str(digest)[:6]) for digest in digests.values()]
        for path, value in settings:
            experiment.settings.setdefault(path, {})[repr(value)] = value
    if not waiting:
        return
    for section in SECTIONS:
        known = {_identify_section(row, section) for row in started.values()}
        if any(_identify_section(row, section) not in known for row in waiting):
            experiment.open_sections |= {section, *_DIGESTS}


def _identify_section(row: Mapping[str, Any], section: str) -> str:
    """A text that is equal for the rows of resolved.json whose runs agree in a section."""
    swept = [item for item in row.get("swept", {}).items() if item[0].partition(".")[0] == section]
    if section == "strategy":
        return repr([swept, row.get("tuned")])
    return repr([swept, row.get(section) if section != "seed" else None])


def _flatten_spec(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The innermost values with their dotted paths. The value of a part is the name of its class."""
    for key, value in values.items():
        if is_spec(value):
            yield prefix + key, _OBJECT_DIGEST.sub("", str(value["class"]).rpartition(".")[2])
        if isinstance(value, dict):
            yield from _flatten_spec(value, f"{prefix}{key}.")
        elif key != "class":
            yield prefix + key, value


def find_differing_settings(experiments: Sequence[StoredExperiment]) -> dict[str, str]:
    """Dotted path -> short name of each setting in which experiments differ, the most varied setting first."""
    readable = [experiment for experiment in experiments if experiment.settings]
    counts = {}
    for path in dict.fromkeys(path for experiment in readable for path in experiment.settings):
        variants = {(frozenset(stored.settings.get(path, ())), stored.has_all_values(path)) for stored in readable}
        for (ours, _), (theirs, is_whole) in itertools.permutations(variants, 2):
            # Runs that have not started may add the missing values, but hardly if there is no common one so far.
            if ours - theirs and (is_whole or (theirs and ours.isdisjoint(theirs))):
                counts[path] = len(variants)
                break
    paths = sorted(counts, key=lambda path: (path in _DIGESTS, -counts[path]))
    return dict(zip(paths, shorten_paths(paths), strict=True))


def measure_folder(folder: Path | str) -> int:
    """The bytes of all files below a folder, without following links. A running sweep may remove files meanwhile."""
    size = 0
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            with suppress(OSError):
                if entry.is_dir(follow_symlinks=False):
                    size += measure_folder(entry.path)
                else:
                    size += entry.stat(follow_symlinks=False).st_size
    return size
