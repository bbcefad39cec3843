"""The record of a run's inputs. A result or a checkpoint is used only if its record still holds.

A key has what is known from the arguments. The record has the rest: the values in memory that the user's code names,
and the files and environment variables that it has read. It is `inputs.json` in the directory of the run.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from gossipsim.builder.inspection import has_user_code
from gossipsim.config import RunSpec
from gossipsim.config.runs import hash_json
from gossipsim.given import EARLIER_VERSIONS, find_object_paths
from gossipsim.introspection.bytecode import list_operands
from gossipsim.introspection.outside import describe_name
from gossipsim.introspection.own_code import iter_class_paths
from gossipsim.introspection.reads import Reads, ReadWatch
from gossipsim.introspection.values import UNKNOWN, NamedValues, Value
from gossipsim.results.files import INPUTS, read_json, write_json
from gossipsim.spec.locate import locate_or_none
from gossipsim.world import Transport, World


class Record(NamedTuple):
    """The inputs of a run on one machine. Under torchrun, each rank has its own."""

    values: dict[str, Value]
    reads: Reads


class _Leftover(NamedTuple):
    """A value that runs have changed, such as a cache. As long as it stays as they left it, it counts as unchanged.

    Attributes:
        original: The value before those runs; None if they have created it.
        reads: What they have read. Later runs may get it from this value.
    """

    left: Value
    original: Value | None
    reads: Reads


_leftovers: dict[str, _Leftover] = {}

_without_caches: dict[Value, Value] = {}
"""The values by their form in records up to version 0.4.0, which covers the caches of networkx graphs.

It outlasts a call, because the records of a script's later calls have the caches as its first call found them."""


class _Snapshot:
    """The values that the user's parts of some runs name, before the call runs any of their code."""

    def __init__(self, paths: Iterable[str]) -> None:
        roots = list(map(_find_object, paths))
        self.actual = NamedValues(roots)
        if self.actual.has_met_graph:
            for name, value in NamedValues(roots, reads_caches=True).values.items():
                if value.digest != UNKNOWN and self.actual.values.get(name, value) != value:
                    _without_caches[value] = self.actual.values[name]
        self.values: dict[str, Value] = {}
        self.cached_reads: Reads = {}
        if self.actual.functions:  # their digests are those of bytecode
            version = "{}.{}".format(*sys.version_info)
            self.values["Python"] = Value(version, version)
        for name, value in self.actual.values.items():
            leftover = _leftovers.get(name)
            if leftover is None or leftover.left != value:
                _leftovers.pop(name, None)
                self.values[name] = value
                continue
            self.cached_reads |= leftover.reads
            if leftover.original is not None:
                self.values[name] = leftover.original

    def list_changed_state(self) -> list[str]:
        """The values that runs have changed, except counters that nothing depends on."""
        return [name for name in self._find_changes() if not self._is_number(name) or self._steers_training(name)]

    def note_leftovers(self, reads: Reads) -> None:
        """Notes the counters, logs and caches that the call has changed."""
        for name, left in self._find_changes().items():
            if not self._steers_training(name):
                cached = {} if self._is_number(name) else self.cached_reads | reads
                _leftovers[name] = _Leftover(left, self.values.get(name), cached)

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
    """The inputs of the runs of one call or command.

    Attributes:
        verdicts: By the digest of another rank's record: why it does not hold there, or None.
        outer: The call whose run has made this one, as from a callback.
    """

    def __init__(self, outer: _Call | None = None) -> None:
        self.outer = outer
        self.watch = ReadWatch()
        self.snapshots: dict[tuple[str, ...], _Snapshot] = {}
        self.verdicts: dict[str, str | None] = {}
        self._paths: dict[str, tuple[str, ...]] = {}

    def take_snapshot(self, run: RunSpec) -> _Snapshot | None:
        """The snapshot that a run shares with those of the same parts; None if all its parts are built in."""
        if run.key not in self._paths:
            all_paths = dict.fromkeys(iter_class_paths([run.deciding, run.metrics]))
            self._paths[run.key] = tuple(path for path in sorted(all_paths) if has_user_code({"class": path}))
        paths = self._paths[run.key]
        if paths and paths not in self.snapshots:
            self.snapshots[paths] = _Snapshot(paths)
            # A stored run with earlier digests is met only after the checks, which may change the values.
            renamed = [path for path in find_object_paths(run.deciding) if path.earlier]
            for version in EARLIER_VERSIONS:
                earlier = {str(path): str(path.earlier[version]) for path in renamed}
                earlier_paths = tuple(sorted(earlier.get(path, path) for path in paths))
                self.snapshots.setdefault(earlier_paths, self.snapshots[paths])
        return self.snapshots.get(paths)

    def list_reads(self, snapshot: _Snapshot) -> Reads:
        """What this process has read for some parts. Runs share data and caches, so all reads of their code count."""
        known = {code for other in self.snapshots.values() for code in other.actual.functions}
        reads: Reads = {}
        for readers, digests in list(self.watch.by_readers.items()):
            if readers & snapshot.actual.functions or not readers & known:
                reads = digests | reads
        return reads

    def explain_changed_reads(self, reads: Reads) -> str | None:
        for name, digest in reads.items():
            if digest == UNKNOWN:
                return f"{describe_name(name)} was changing during the run"
            if self.watch.outside.digest(name) != digest:
                return f"{describe_name(name)} has changed"
        return None

    def explain_change(self, snapshot: _Snapshot, record: Record) -> str | None:
        return explain_changed_values(record.values, snapshot.values) or self.explain_changed_reads(record.reads)


_call: _Call | None = None


def watch_inputs(runs: Iterable[RunSpec]) -> None:
    """Notes the values of some runs, and watches what is read until :func:`release_inputs`. Call it before checks."""
    global _call  # noqa: PLW0603  like the caches of parts, it lasts for one call, and forks inherit it
    if _call is not None and not _call.watch.has_journal:  # a plan that was never launched
        _call.watch.stop()
        _call = _call.outer
    _call = _Call(_call)
    for run in runs:
        _call.take_snapshot(run)
    if _call.snapshots:
        _call.watch.start()


def list_named_modules() -> set[str]:
    """The modules of the user that the runs of this call name."""
    snapshots = _call.snapshots.values() if _call else ()
    return {name for snapshot in snapshots for name in snapshot.actual.modules}


def release_inputs() -> None:
    """Ends the watch of a call."""
    global _call  # noqa: PLW0603
    call = _call
    if call is None or call.watch.has_journal:  # the user's code has called gossipsim during a run
        return
    call.watch.stop()
    _call = call.outer
    for snapshot in call.snapshots.values():
        snapshot.note_leftovers(call.list_reads(snapshot))
    if _call is not None:
        _call.watch.start()


@contextmanager
def record_inputs(
    run: RunSpec, directory: Path, transport: Transport, *, by_rank: bool
) -> Iterator[Callable[[bool], None]]:
    """The context of a run. Yields the function that writes its record, as the end of the context does. Collective.

    Args:
        by_rank: Whether the ranks have their own memory, environment and files, as under torchrun.
    """
    call = _call
    snapshot = None if call is None else call.take_snapshot(run)
    if call is None or snapshot is None:
        yield lambda durable: None
        return
    world = World(transport.size, transport)
    resumed = read_records(directory) if transport.rank == 0 else []

    def save(durable: bool, changed: Sequence[str] = ()) -> None:
        reads = snapshot.cached_reads | call.watch.add_journal(call.list_reads(snapshot))
        answers = world.all_gather_json([snapshot.values if by_rank else {}, reads, changed])
        if transport.rank != 0:
            return
        gathered = [Record(values, reads) for values, reads, _ in answers]
        records = gathered if by_rank else [Record(snapshot.values, {})]
        _merge_reads(records, gathered)
        _merge_reads(records, resumed)
        changed = sorted({name for *_, names in answers for name in names})
        content = {"ranks": [record._asdict() for record in records], "changed": changed}
        write_json(directory / INPUTS, content, durable=durable)

    def save_with_checkpoint(durable: bool) -> None:
        # Any other checkpoint is the state before the last round, and the end of the run follows.
        save(durable, snapshot.list_changed_state() if durable else ())

    with call.watch.keep_journal():
        yield save_with_checkpoint
        save(durable=False, changed=snapshot.list_changed_state())  # the manifest makes it durable


def _merge_reads(records: Sequence[Record], others: Sequence[Record]) -> None:
    """Adds the reads of other records, which may be of more ranks. What has two digests has changed in between."""
    for rank, other in enumerate(others):
        reads = records[rank % len(records)].reads
        for name, digest in other.reads.items():
            if reads.setdefault(name, digest) != digest:
                reads[name] = UNKNOWN


def read_records(directory: Path) -> list[Record]:
    """The records of a stored run by rank. Empty if it has none. A damaged one never holds."""
    try:
        return [_parse_record(**rank) for rank in read_json(directory / INPUTS)["ranks"]]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return [Record({INPUTS: Value(UNKNOWN)}, {})]


def list_changed_values(directory: Path) -> list[str]:
    """The values that a stored run has changed, among those that its code reads. Its checkpoints lack that state."""
    with suppress(OSError, ValueError, AttributeError):
        return list(read_json(directory / INPUTS).get("changed", ()))
    return []


def _parse_record(values: Mapping[str, Sequence[str]], reads: Reads) -> Record:
    stored = {name: Value(*value) for name, value in values.items()}
    return Record({name: _without_caches.get(value, value) for name, value in stored.items()}, dict(reads))


def explain_changed_inputs(run: RunSpec, directory: Path) -> str | None:
    """Why the record of a stored run does not hold for a current run; None if it does, or if there is none."""
    call = _call or _Call()
    snapshot = call.take_snapshot(run)
    if snapshot is None:
        return None
    for rank, record in enumerate(read_records(directory)):
        if rank == 0:
            reason = call.explain_change(snapshot, record)
        elif (digest := hash_json([rank, record])) in call.verdicts:
            reason = call.verdicts[digest]
        else:  # this job has fewer ranks
            reason = call.explain_changed_reads(record.reads)
        if reason is not None:
            return reason
    return None


def may_be_reused(run: RunSpec) -> bool:
    """False if the user's parts name an object that cannot be compared, such as an iterator over a DataLoader."""
    if not all(path.is_identified for path in find_object_paths(run.deciding)):
        return False
    snapshot = (_call or _Call()).take_snapshot(run)
    return snapshot is None or all(value.digest != UNKNOWN for value in snapshot.values.values())


def check_other_ranks(world: World, stored: Callable[[], Iterable[Path]]) -> None:
    """Lets each rank of a torchrun job check its own records, for :func:`explain_changed_inputs`. Collective.

    Args:
        stored: Lists the directories of the stored runs, on rank 0.
    """
    call = _call
    if call is None or not call.snapshots:
        return
    records = {}
    if world.rank == 0:
        records = {hash_json(pair): pair for path in stored() for pair in enumerate(read_records(path)) if pair[0]}
    verdicts = {}
    for digest, (rank, fields) in world.all_gather_json(records)[0].items():
        if rank == world.rank:
            record = _parse_record(*fields)
            # Rank 0 decides which parts a record belongs to. Here, the most similar ones stand in.
            snapshot = min(call.snapshots.values(), key=lambda known: len(known.values.items() ^ record.values.items()))
            reason = call.explain_change(snapshot, record)
            verdicts[digest] = reason and f"{reason} on rank {rank}"
    for answers in world.all_gather_json(verdicts):
        call.verdicts |= answers


def explain_changed_key(run: RunSpec, directory: Path) -> str | None:
    """A value in which a run differs from a stored one with another key; None if the records do not show one."""
    snapshot = (_call or _Call()).take_snapshot(run)
    records = read_records(directory)
    if snapshot is None or not records:
        return None
    current = snapshot.values | snapshot.actual.values  # only the former has the version of Python
    stored = {name: value for name, value in records[0].values.items() if name in current}
    return explain_changed_values(stored, {name: current[name] for name in stored})


def explain_changed_values(stored: Mapping[str, Value], current: Mapping[str, Value]) -> str | None:
    """Names the most telling difference; None if there is none.

    >>> explain_changed_values({"config.WARMUP": Value("4a", "10")}, {"config.WARMUP": Value("ef", "5")})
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
