"""Checkpoints: the state of a run on disk, stored per node, so that any number of processes can read it.

States are converted to bytes without pickle, and stored in files with checksums. Rank 0 writes and reads the states of
the nodes piece by piece, so it never holds those of other ranks.

The folder `checkpoint` of a run has its two newest states. Each has two files:

    step_000000120.pt      a line of JSON with the skeletons, the bytes that all ranks share, and those of each node
    step_000000120.json    its seal: size and SHA-256, the run's key, step, round, format version

The seal is written after its file, and the oldest state is removed after the seal, so a usable state remains if the
process or the machine dies. A file that does not match its seal is not read. When the run is finished, its newest
state moves to the folder `last_states` of the experiment, from where a longer run can continue.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import chain, zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import torch

from gossipsim.results.files import TEMPORARY_SUFFIX, read_json, replace_atomically, run_to_experiment, write_json
from gossipsim.results.manifest import CHECKPOINT_FOLDER
from gossipsim.utils.spelling import spell_value
from gossipsim.utils.trees import (
    FindTarget,
    PackedTrees,
    Tree,
    Unsaveable,
    flatten_tree,
    read_tree,
    unflatten_tree,
    view_bytes,
)
from gossipsim.utils.write_errors import wrap_write_errors
from gossipsim.world import World
from gossipsim.world.byte_transfer import PIECE_BYTES, Bytes, collect_bytes, open_share

LAST_STATES_FOLDER = "last_states"
"""Folder in the directory of an experiment, with a subfolder per run, named by its key."""

FORMAT_VERSION = 2
"""Version of the format."""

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
class NodeStates:
    """The trees of all N nodes, on their way to or from a file.

    Attributes:
        skeletons: The distinct skeletons.
        which: Index of each node's skeleton.
        sizes: Bytes of each node.
        pieces: The bytes of all nodes in their order, on rank 0. They can be read once.
    """

    skeletons: list[str]
    which: list[int]
    sizes: list[int]
    pieces: Iterator[Bytes]


@dataclass(frozen=True)
class Checkpoint:
    """The state of a run between two rounds.

    Attributes:
        shared: A single tree, with the state that is equal on all ranks.
    """

    step: int
    round: int
    shared: PackedTrees
    nodes: NodeStates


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
        with wrap_write_errors(self.path):
            self.path.mkdir(exist_ok=True)
        digest = hashlib.sha256()
        with replace_atomically(self.path / f"{name}.pt", durable=durable) as file:
            for piece in _encode(checkpoint):
                digest.update(piece.data)
                file.write(piece.data)
            size = file.tell()
        seal = Seal(FORMAT_VERSION, self._key, checkpoint.step, checkpoint.round, size, digest.hexdigest())
        write_json(self.path / f"{name}.json", asdict(seal), durable=durable)
        self._remove_all_but([name, *(older for older in self.names() if older != name)][:GENERATIONS])

    def names(self) -> list[str]:
        """Names of the checkpoints with a seal, newest first."""
        return sorted((path.stem for path in self.path.glob("step_*.json")), reverse=True)

    def read(self, name: str) -> Checkpoint:
        """Verifies a checkpoint and reads its shared state. The bytes of the nodes are read when they are used.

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
            path = self.path / f"{name}.pt"
            with path.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != seal.sha256:
                    raise DamagedCheckpoint("checksum mismatch")
            return Checkpoint(seal.step, seal.round, *_decode(path))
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
    """Whether a finished run with this spec of its trainer stores more than the averaged model."""
    return trainer["params"].get("keep_nodes") is not False


def _encode(checkpoint: Checkpoint) -> Iterator[Bytes]:
    """The content of a file."""
    nodes = checkpoint.nodes
    (row,) = checkpoint.shared.rows
    header = {
        "shared": {"skeletons": checkpoint.shared.skeletons, "size": len(row)},
        "nodes": {"skeletons": nodes.skeletons, "which": nodes.which, "sizes": nodes.sizes},
    }
    first_line = np.frombuffer(f"{json.dumps(header)}\n".encode(), np.uint8)
    # A generator would close the pieces after a failed write, while other ranks are still sending them.
    return chain([first_line, row.numpy()], nodes.pieces)


def _decode(path: Path) -> tuple[PackedTrees, NodeStates]:
    """The shared state and the nodes of a file."""
    with path.open("rb") as file:
        header = json.loads(file.readline())
        row = torch.empty(1, header["shared"]["size"], dtype=torch.uint8)
        file.readinto(row.numpy().data)
        nodes = NodeStates(**header["nodes"], pieces=_read_pieces(path, file.tell()))
    return PackedTrees(header["shared"]["skeletons"], torch.zeros(1, 1, dtype=torch.int64), row), nodes


def _read_pieces(path: Path, start: int) -> Iterator[Bytes]:
    with path.open("rb") as file:
        file.seek(start)
        while piece := file.read(PIECE_BYTES):
            yield np.frombuffer(piece, np.uint8)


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
                'checkpoint_every must be a number of steps >= 1, a time such as "60s", "5m" or "1h", '
                f"or {spell_value(None)} for none, got {every!r}"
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


def gather_state(world: World, trees: Sequence[Tree]) -> NodeStates:
    """The trees of all N nodes, from those of the hosted nodes. Collective.

    Their bytes travel while every rank exhausts the `pieces`. The trees must not change until then.

    Raises:
        Unsaveable: on every rank, if a tree of any rank cannot be stored.
    """
    problem = ""
    flat = []
    try:
        flat = [flatten_tree(tree) for tree in trees]
    except Unsaveable as error:
        problem = str(error)
    own: dict[str, int] = {}
    entries = [(own.setdefault(text, len(own)), sum(part.nbytes for part in numbers)) for text, numbers in flat]

    skeletons: dict[str, int] = {}
    which = []
    sizes = []
    for rank_problem, texts, rank_entries in world.all_gather_json([problem, list(own), entries]):
        if rank_problem:
            raise Unsaveable(rank_problem)
        for index, size in rank_entries:
            which.append(skeletons.setdefault(texts[index], len(skeletons)))
            sizes.append(size)
    world.finish_background()
    parts = (view_bytes(part) for _, numbers in flat for part in numbers)
    return NodeStates(list(skeletons), which, sizes, collect_bytes(world.transport, parts, _sum_by_rank(world, sizes)))


def broadcast_state(world: World, packed: PackedTrees | None) -> Tree:
    """Broadcasts the single tree of rank 0. Collective."""
    header = [] if packed is None else [packed.rows.shape[1], packed.skeletons]
    width, (skeleton,) = json.loads(world.broadcast_text(json.dumps(header)))
    row = torch.empty(width, dtype=torch.uint8) if packed is None else packed.rows[0]
    world.transport.broadcast(row, 0)
    return unflatten_tree(skeleton, row, world.device)


def scatter_state(world: World, states: NodeStates | None, targets: Sequence[FindTarget] = ()) -> list[Tree]:
    """Scatters the trees of all N nodes from rank 0. Returns those of the hosted nodes. Collective.

    Args:
        targets: For each hosted node, finds the tensors to overwrite. Default: all tensors are new.
    """
    header = [] if states is None else [states.skeletons, states.which, states.sizes]
    skeletons, which, sizes = json.loads(world.broadcast_text(json.dumps(header)))
    trees = []
    with open_share(world.transport, [] if states is None else states.pieces, _sum_by_rank(world, sizes)) as share:
        for node, find_target in zip_longest(world.hosted, targets):
            trees.append(read_tree(skeletons[which[node]], share.read_into, world.device, find_target))
    return trees


def _sum_by_rank(world: World, sizes: Sequence[int]) -> list[int]:
    return [sum(sizes[block.start : block.stop]) for block in world.blocks]
