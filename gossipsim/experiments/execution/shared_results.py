"""Every rank gets the results that rank 0 has written, with or without a shared file system.

A rank that sees rank 0's files reads them in place. Any other rank receives a copy in a temporary folder, which is
removed when its process ends. An older experiment at the same path on its own disk is neither read nor changed.
"""

from __future__ import annotations

import atexit
import hashlib
import json
import os
import shutil
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import torch

from gossipsim.results import Results, load
from gossipsim.results.manifest import INPUTS, MANIFEST, RESULT_FILES, RUN_RECORD
from gossipsim.utils.write_errors import wrap_write_errors
from gossipsim.world import World


def share_results(world: World, results: Results | None) -> Results:
    """The results of rank 0, on every rank. Collective.

    Args:
        results: None on all ranks but rank 0.

    Raises:
        CannotWrite: if the copy cannot be written.
    """
    header = results and [str(results.directory.resolve()), _list_files(results), results.report is not None]
    path, listing, has_report = json.loads(world.broadcast_text(json.dumps(header)))
    directory = Path(path)
    is_visible = results is not None or all(
        _describe_file(directory / name) == tuple(description) for name, description in listing.items()
    )
    if not all(world.all_gather_text("visible" if is_visible else "")):
        directory = directory if is_visible else _create_temporary_folder() / directory.name
        for name, (size, _) in listing.items():
            _broadcast_file(world, directory / name, size, stores=not is_visible)
    return results or replace(load(directory), report=directory / "report.html" if has_report else None)


def _list_files(results: Results) -> Listing:
    paths = [results.directory / name for name in EXPERIMENT_FILES]
    paths += [run.directory / name for run in results.runs for name in (RUN_RECORD, MANIFEST, INPUTS, *RESULT_FILES)]
    descriptions = {path.relative_to(results.directory).as_posix(): _describe_file(path) for path in paths}
    return {name: description for name, description in descriptions.items() if description is not None}


def _describe_file(path: Path) -> tuple[int, str] | None:
    """An entry of a :data:`Listing`; None if the file cannot be read."""
    try:
        return path.stat().st_size, hashlib.sha256(path.read_bytes()).hexdigest() if path.suffix == ".json" else ""
    except OSError:
        return None


def _create_temporary_folder() -> Path:
    folder, owner = Path(tempfile.mkdtemp(prefix="gossipsim-results-")), os.getpid()

    def remove_folder() -> None:
        if os.getpid() == owner:  # forks inherit this handler
            shutil.rmtree(folder, ignore_errors=True)

    atexit.register(remove_folder)
    return folder


def _broadcast_file(world: World, path: Path, size: int, *, stores: bool) -> None:
    """Sends rank 0's file `path` to all ranks. Ranks with `stores` set write it to their own `path`."""
    with ExitStack() as stack:
        source = stack.enter_context(path.open("rb")) if world.rank == 0 else None
        target = None
        if stores:
            stack.enter_context(wrap_write_errors(path))
            path.parent.mkdir(parents=True, exist_ok=True)
            target = stack.enter_context(path.open("wb"))
        for start in range(0, size, CHUNK_BYTES):
            chunk = bytearray(min(CHUNK_BYTES, size - start))
            if source is not None:
                source.readinto(chunk)
            world.transport.broadcast(torch.frombuffer(chunk, dtype=torch.uint8), 0)
            if target is not None:
                target.write(chunk)


CHUNK_BYTES = 1 << 22
"""Bytes per message, so that neither memory nor the time of one exchange grows with a file."""

EXPERIMENT_FILES = ("resolved.json", "config.json", "env.json", "results.csv", "report.html")
"""The files of an experiment that are copied, in addition to the files of its runs."""

Listing = dict[str, tuple[int, str]]
"""Path within the experiment -> size, and for JSON files their SHA-256. Manifests cover the other files."""
