"""The record of a run's inputs. Stored work is continued only if its record still holds.

A key has what is known from the arguments. The record adds the values in memory that the user's code names, as they
were when the call began, and the digests of :mod:`~gossipsim.experiments.builder.start_digests`. It is
`inputs.json` in the directory of the run. Other files, environment variables and packages are not recorded.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from gossipsim.experiments.builder.cache import cache_key, select_specs
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.start_digests import Digest, Start, describe_start, explain_changed_start
from gossipsim.results.cells import OWN_LOOP_TRAINER
from gossipsim.results.files import read_json, write_json
from gossipsim.results.manifest import INPUTS
from gossipsim.spec.caller import at_end_of_calls
from gossipsim.spec.config import RunSpec
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.bytecode import list_operands
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.introspection.values import UNKNOWN, NamedValues, Value
from gossipsim.spec.locate import locate_or_none


def has_complete_key(run: RunSpec) -> bool:
    """Whether the key and the source of gossipsim determine a run, so that it needs no record."""
    has_tokenizer = run.task["params"].get("tokenizer") is not None  # its files are not in the key
    return not has_tokenizer and not has_user_code([run.key_fields, run.metrics])


class _Leftover(NamedTuple):
    """A value that runs have changed, such as a log. As long as it stays as they left it, it counts as unchanged.

    Attributes:
        original: The value before those runs; None if they have created it.
    """

    left: Value
    original: Value | None


_leftovers: dict[str, _Leftover] = {}


class _Snapshot:
    """The values that the user's parts of some runs name, before the call runs any of their code."""

    def __init__(self, paths: Iterable[str]) -> None:
        self.actual = NamedValues(map(_find_object, paths))
        self.values: dict[str, Value] = {}
        if self.actual.functions:  # their digests are those of bytecode
            version = "{}.{}".format(*sys.version_info)
            self.values["Python"] = Value(version, version)
        for name, value in self.actual.values.items():
            leftover = _leftovers.get(name)
            if leftover is None or leftover.left != value:
                _leftovers.pop(name, None)
                self.values[name] = value
            elif leftover.original is not None:
                self.values[name] = leftover.original

    def list_changed_state(self) -> list[str]:
        """The values that runs have changed, except counters that nothing depends on."""
        return [name for name in self._find_changes() if not self._is_number(name) or self._steers_training(name)]

    def note_leftovers(self) -> None:
        """Notes the counters, logs and caches that the call has changed."""
        for name, left in self._find_changes().items():
            if not self._steers_training(name):
                _leftovers[name] = _Leftover(left, self.values.get(name))

    def _find_changes(self) -> dict[str, Value]:
        current = NamedValues(earlier=self.actual).values
        return {name: value for name, value in current.items() if value != self.actual.values.get(name)}

    def _is_number(self, name: str) -> bool:
        return name in self.values and self.values[name].text not in (None, "None")

    def _steers_training(self, name: str) -> bool:
        """Whether a changed value is an input of the next call, like a generator or a counter that ends a warm-up."""
        if not self._is_number(name):
            return name in self.actual.numeric
        variable = re.findall(r"\w+", name.partition(" #")[0])[-1]
        return any(variable in list_operands(code) for code in self.actual.functions)


def _find_object(path: str) -> object:
    given = find_object_paths(path)
    return given[0].value if given else locate_or_none(path)


class _Call:
    """The inputs of the runs of one call or command. Each is observed once.

    Attributes:
        outer: The call whose run has made this one, as from a callback.
        is_training: Whether this process is in one of the runs.
    """

    def __init__(self, outer: _Call | None = None) -> None:
        self.outer = outer
        self.is_training = False
        self.snapshots: dict[tuple[str, ...], _Snapshot] = {}
        self._paths: dict[str, tuple[str, ...]] = {}
        self._starts: dict[str, Start] = {}

    def take_snapshot(self, run: RunSpec) -> _Snapshot:
        """The snapshot that a run shares with those of the same parts."""
        if run.key not in self._paths:
            all_paths = set(iter_class_paths([run.key_fields, run.metrics]))
            self._paths[run.key] = tuple(path for path in sorted(all_paths) if has_user_code({"class": path}))
        paths = self._paths[run.key]
        if paths not in self.snapshots:
            self.snapshots[paths] = _Snapshot(paths)
        return self.snapshots[paths]

    def describe_start(self, run: RunSpec) -> Start:
        """Shared by runs that differ only in built-in optimizers and strategies, as in a sweep of rates."""
        specs = select_specs(run, "model", "trainer", "network", "partition", "seed")
        key = cache_key([specs, find_object_paths(run.key_fields)])
        if key not in self._starts:
            self._starts[key] = describe_start(run)
        return self._starts[key]


_call: _Call | None = None


def note_inputs(runs: Iterable[RunSpec]) -> None:
    """Notes the values that some runs name, until :func:`release_inputs`. Call it before any of their code runs."""
    global _call  # noqa: PLW0603  like the caches of parts, it lasts for one call, and forks inherit it
    if _call is not None and not _call.is_training:  # a plan that was never launched
        _call = _call.outer
    _call = _Call(_call)
    for run in runs:
        _call.take_snapshot(run)


def release_inputs() -> None:
    """Ends a call."""
    global _call  # noqa: PLW0603
    call = _call
    if call is None or call.is_training:  # the user's code has called gossipsim during a run
        return
    _call = call.outer
    for snapshot in call.snapshots.values():
        snapshot.note_leftovers()


def list_named_modules() -> set[str]:
    """The modules of the user that the runs of this call name."""
    snapshots = _call.snapshots.values() if _call else ()
    return {name for snapshot in snapshots for name in snapshot.actual.modules}


def _has_record(run: RunSpec) -> bool:
    return not has_complete_key(run) and run.trainer["class"] != OWN_LOOP_TRAINER


def write_inputs(run: RunSpec, directory: Path) -> None:
    """Writes the record of a run that begins. One that resumes keeps the state that it has changed so far."""
    if _has_record(run):
        call = _call or _Call()
        record = {"values": call.take_snapshot(run).values, **call.describe_start(run)}
        write_json(directory / INPUTS, record | {"changed": list_changed_values(directory)}, durable=False)


@contextmanager
def record_changes(run: RunSpec, directory: Path, *, is_writer: bool) -> Iterator[Callable[[], None]]:
    """The context of a run. Yields a function that adds the values changed so far to its record, before a checkpoint.

    The end of the context adds them, too.

    Args:
        is_writer: Whether this process is rank 0.
    """
    call = _call or _Call()

    def save(*, durable: bool) -> None:
        if not is_writer or not (directory / INPUTS).exists():
            return
        record = read_json(directory / INPUTS)
        changed = sorted({*record["changed"], *call.take_snapshot(run).list_changed_state()})
        if durable or changed != record["changed"]:
            write_json(directory / INPUTS, record | {"changed": changed}, durable=durable)

    call.is_training = True
    try:
        yield lambda: save(durable=True)
        save(durable=False)  # the manifest makes it durable
    finally:
        call.is_training = False


def list_changed_values(directory: Path) -> list[str]:
    """The values that a stored run has changed, among those that its code reads. Its checkpoints lack that state."""
    with suppress(OSError, ValueError, AttributeError):
        return list(read_json(directory / INPUTS).get("changed", ()))
    return []


def explain_changed_inputs(run: RunSpec, directory: Path) -> str | None:
    """Why the record of a stored run with the same seed does not hold for a current run; None if it does."""
    if not _has_record(run):
        return None
    if not (directory / INPUTS).exists() and has_complete_key(replace(run, metrics={})):
        return None  # the user's metric was added later, and does not affect training
    try:
        record = read_json(directory / INPUTS)
        values = {name: Value(*value) for name, value in record["values"].items()}
        digests = {name: Digest(*digest) for name, digest in record["digests"].items()}
        start = {"platform": record["platform"], "digests": digests}
    except OSError, ValueError, LookupError, TypeError, AttributeError:
        return f"its {INPUTS} is missing or damaged"
    call = _call or _Call()
    changed_value = _name_difference(values, call.take_snapshot(run).values)
    return changed_value or explain_changed_start(start, call.describe_start(run))


def _name_difference(stored: Mapping[str, Value], current: Mapping[str, Value]) -> str | None:
    """
    >>> _name_difference({"config.WARMUP": Value("4a", "10")}, {"config.WARMUP": Value("ef", "5")})
    'config.WARMUP has changed from 10 to 5'
    """
    changed = [name for name in current if name in stored and stored[name].digest != current[name].digest]
    for name in changed:
        if stored[name].text and current[name].text:
            return f"{name} has changed from {stored[name].text} to {current[name].text}"
    for name, value in [*current.items(), *stored.items()]:
        if value.digest == UNKNOWN:
            return f"{name} cannot be compared"
    changed += sorted(stored.keys() ^ current.keys())
    return f"{changed[0]} has changed" if changed else None


at_end_of_calls(release_inputs)
