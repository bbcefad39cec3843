"""Checkpoints: the state of a run on disk, stored per node, so that any number of processes can read it.

States are converted to bytes without pickle, and stored in files with checksums.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any

import torch

from gossipsim.results import (
    TEMPORARY_SUFFIX,
    read_json,
    replace_atomically,
    run_to_experiment,
    wrap_write_errors,
    write_json,
)
from gossipsim.utils.trees import PackedTrees, Tree, Unsaveable, unflatten_tree
from gossipsim.world import World

# Checkpoints of a run: the folder `checkpoint` with its two newest states, and when the next one is due.
#
#     step_000000120.pt      shared: state that is equal on all ranks; nodes: one row per node
#     step_000000120.json    its seal: size and SHA-256, the run's key, step, round, format version
#
# The seal is written after its file, and the oldest state is removed after the seal, so a usable state remains if the
# process or the machine dies. A file that does not match its seal is not read. When the run is finished, its newest
# state moves to the folder `last_states` of the experiment, from where a longer run can continue.

CHECKPOINT_FOLDER = "checkpoint"
"""Folder in the directory of a run."""

LAST_STATES_FOLDER = "last_states"
"""Folder in the directory of an experiment, with a subfolder per run, named by its key."""

FORMAT_VERSION = 1
"""Version of the format. Other versions are not read."""

GENERATIONS = 2
"""Checkpoints that are kept."""

SECONDS_PER_UNIT = {"s": 1.0, "m": 60.0, "h": 3600.0}

PAUSE_FACTOR = 30
"""Minimum pause before a checkpoint due by time, in multiples of the time that the last one took: 3 % overhead."""


class DamagedCheckpoint(ValueError):
    """A checkpoint that cannot be used."""


@dataclass(frozen=True)
class Seal:
    """Metadata of a checkpoint, in a file of its own."""

    format: int
    key: str
    step: int
    round: int
    bytes: int
    sha256: str


@dataclass(frozen=True)
class Checkpoint:
    """The state of a run between two rounds.

    Attributes:
        shared: A single tree. nodes: One tree per node.
    """

    step: int
    round: int
    shared: PackedTrees
    nodes: PackedTrees


class CheckpointFolder:
    """The checkpoints of a run.

    Args:
        directory: Directory of the run.
        key: Key of the run. Checkpoints with another key are not read.
    """

    def __init__(self, directory: Path, key: str) -> None:
        self.path, self._key = directory / CHECKPOINT_FOLDER, key

    def write(self, checkpoint: Checkpoint, *, durable: bool = True) -> None:
        """Adds a checkpoint and removes all but the two newest.

        Args:
            durable: Whether to wait until the data is on disk. False: if the machine crashes, the previous one is used.

        Raises:
            OSError: if it cannot be written. Existing checkpoints remain.
        """
        name = f"step_{checkpoint.step:09d}"
        content = {"shared": _packed_to_dict(checkpoint.shared), "nodes": _packed_to_dict(checkpoint.nodes)}
        with wrap_write_errors(self.path):
            self.path.mkdir(exist_ok=True)
        with replace_atomically(self.path / f"{name}.pt", durable=durable) as file:
            writer = _HashingWriter(file)
            try:
                torch.save(content, writer)  # type: ignore[arg-type]  # a file with these methods is enough
            except RuntimeError as error:  # torch's error on a full disk
                raise OSError(str(error).splitlines()[0]) from error
        seal = Seal(
            FORMAT_VERSION, self._key, checkpoint.step, checkpoint.round, writer.bytes, writer.sha256.hexdigest()
        )
        write_json(self.path / f"{name}.json", asdict(seal), durable=durable)
        self._remove_all_but([name, *(older for older in self.names() if older != name)][:GENERATIONS])

    def names(self) -> list[str]:
        """Names of the checkpoints with a seal, newest first."""
        return sorted((path.stem for path in self.path.glob("step_*.json")), reverse=True)

    def read(self, name: str) -> Checkpoint:
        """Reads a checkpoint.

        Raises:
            DamagedCheckpoint: if it is incomplete, changed, of another run or of another format version.
        """
        try:
            seal = Seal(**read_json(self.path / f"{name}.json"))
            if seal.format != FORMAT_VERSION:
                raise DamagedCheckpoint(
                    f"written in checkpoint format {seal.format}; this version needs format {FORMAT_VERSION}"
                )
            if seal.key != self._key:
                raise DamagedCheckpoint("it belongs to a run with another configuration")
            with (self.path / f"{name}.pt").open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != seal.sha256:
                    raise DamagedCheckpoint("checksum mismatch")
                file.seek(0)
                content = torch.load(file, weights_only=True)
            return Checkpoint(seal.step, seal.round, PackedTrees(**content["shared"]), PackedTrees(**content["nodes"]))
        except DamagedCheckpoint:
            raise
        except Exception as error:  # a damaged file can raise anything
            raise DamagedCheckpoint(f"{type(error).__name__}: {str(error).partition(chr(10))[0]}") from error

    def remove(self, name: str) -> None:
        """Removes a checkpoint, its seal first."""
        for suffix in (".json", ".pt"):
            (self.path / f"{name}{suffix}").unlink(missing_ok=True)

    @classmethod
    def of_result(cls, run: Path, key: str) -> CheckpointFolder:
        """The last checkpoint of a finished run, which longer runs can continue from."""
        folder = cls(run, key)
        folder.path = run_to_experiment(run) / LAST_STATES_FOLDER / key
        return folder

    def keep_last(self, *, wanted: bool = True) -> None:
        """After the run: moves the newest checkpoint to `last_states` if `wanted`, and removes the folder."""
        names = self.names()
        if names and wanted:
            last = CheckpointFolder.of_result(self.path.parent, self._key)
            with suppress(OSError):  # without it, a longer run starts from step 0
                self._remove_all_but(names[:1])
                last.clear()
                last.path.parent.mkdir(exist_ok=True)
                self.path.rename(last.path)
        self.clear()

    def clear(self) -> None:
        """Removes the folder."""
        shutil.rmtree(self.path, ignore_errors=True)

    def _remove_all_but(self, names: list[str]) -> None:
        for name in set(self.names()) - set(names):
            self.remove(name)
        for path in self.path.iterdir():  # incomplete files of processes that were killed
            if path.suffix == TEMPORARY_SUFFIX or (path.suffix == ".pt" and path.stem not in names):
                with suppress(OSError):
                    path.unlink()


def keeps_nodes(trainer: Mapping[str, Any]) -> bool:
    """Whether a finished run with this spec of its trainer stores more than the mean model."""
    return trainer["params"].get("keep_nodes") is not False


class _HashingWriter:
    """Writes to a file and computes its size and SHA-256."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.sha256, self.bytes = hashlib.sha256(), 0

    def write(self, data: bytes) -> int:
        self.sha256.update(data)
        self.bytes += len(data)
        return self._file.write(data)

    def flush(self) -> None:
        self._file.flush()


def _packed_to_dict(packed: PackedTrees) -> dict[str, object]:
    """Only types that torch.load accepts with `weights_only`."""
    return {"skeletons": packed.skeletons, "which": packed.which, "rows": packed.rows}


@dataclass
class CheckpointFrequency:
    """Decides when the next checkpoint is due: by steps, or by the clock of rank 0.

    Attributes:
        steps: Steps between checkpoints. 0: due by time.
        seconds: Minimum time between checkpoints.
        saved: Step of the last checkpoint.
    """

    steps: int = 0
    seconds: float = 0.0
    saved: int = 0
    _saved_at: float = field(default_factory=time.monotonic)
    _save_seconds: float = 0.0

    @classmethod
    def of(cls, every: int | str) -> CheckpointFrequency:
        """Parses `checkpoint_every`.

        Raises:
            ValueError: if it is neither a number of steps nor a time.

        >>> parse = CheckpointFrequency.of
        >>> parse(100).steps, parse("90s").seconds, parse("1.5m").seconds
        (100, 90.0, 90.0)
        """
        if isinstance(every, int) and not isinstance(every, bool) and every >= 1:
            return cls(steps=every)
        match = re.fullmatch(r"\s*(\d+\.?\d*|\.\d+)\s*([smh])\s*", every) if isinstance(every, str) else None
        if match is None or float(match[1]) == 0:
            raise ValueError(
                'checkpoint_every must be a number of steps >= 1, a time such as "60s", "5m" or "1h", or null for '
                f"none, got {every!r}"
            )
        return cls(seconds=float(match[1]) * SECONDS_PER_UNIT[match[2]])

    def is_due_by_step(self, step: int) -> bool:
        """Whether a multiple of `steps` has been reached since the last checkpoint. Identical on every rank."""
        return self.steps > 0 and step // self.steps > self.saved // self.steps

    def is_due_by_clock(self) -> bool:
        """Whether enough time has passed on this rank."""
        elapsed = time.monotonic() - self._saved_at
        return self.seconds > 0 and elapsed >= max(self.seconds, PAUSE_FACTOR * self._save_seconds)

    def record_save(self, step: int, seconds: float) -> None:
        """Records that a checkpoint was written at `step`, in `seconds`."""
        self.saved, self._saved_at, self._save_seconds = step, time.monotonic(), seconds


def gather_state(world: World, trees: Sequence[Tree]) -> PackedTrees | None:
    """Gathers the trees of all N nodes on rank 0, from those of the hosted nodes. Returns None on other ranks.
    Collective.

    Raises:
        Unsaveable: on every rank, if a tree of any rank cannot be stored.
    """
    problem, packed = "", PackedTrees([], torch.empty(0, 1, dtype=torch.int64), torch.empty(0, 0, dtype=torch.uint8))
    try:
        packed = PackedTrees.of(trees)
    except Unsaveable as error:
        problem = str(error)
    texts = world.all_gather_text(json.dumps([problem, packed.rows.shape[1], packed.skeletons]))
    headers: list[tuple[str, int, list[str]]] = [tuple(json.loads(text)) for text in texts]
    if problems := [problem for problem, _, _ in headers if problem]:
        raise Unsaveable(problems[0])
    skeletons = list(dict.fromkeys(skeleton for _, _, rank_skeletons in headers for skeleton in rank_skeletons))
    width = max(width for _, width, _ in headers)
    indices = torch.tensor([skeletons.index(skeleton) for skeleton in packed.skeletons], dtype=torch.int64)
    which = world.gather(indices[packed.which])
    rows = packed.rows
    if rows.shape[1] < width:
        rows = torch.nn.functional.pad(rows, (0, width - rows.shape[1]))
    collected = world.gather(rows)
    return None if which is None or collected is None else PackedTrees(skeletons, which, collected)


def broadcast_state(world: World, packed: PackedTrees | None) -> Tree:
    """Broadcasts the single tree of rank 0. Collective."""
    header = [] if packed is None else [packed.rows.shape[1], packed.skeletons]
    width, (skeleton,) = json.loads(world.broadcast_text(json.dumps(header)))
    row = torch.empty(width, dtype=torch.uint8) if packed is None else packed.rows[0]
    world.transport.broadcast(row, 0)
    return unflatten_tree(skeleton, row, world.device)


def scatter_state(world: World, packed: PackedTrees | None) -> list[Tree]:
    """Scatters the trees of all N nodes from rank 0. Returns those of the hosted nodes. Collective."""
    header = [] if packed is None else [packed.rows.shape[1], packed.skeletons]
    width, skeletons = json.loads(world.broadcast_text(json.dumps(header)))
    which = world.scatter(None if packed is None else packed.which, torch.empty(1, dtype=torch.int64))
    rows = world.scatter(None if packed is None else packed.rows, torch.empty(width, dtype=torch.uint8))
    return PackedTrees(skeletons, which, rows).trees(world.device)
