"""Copies a result or a checkpoint into another experiment.

Finished files are hard links, so they take no further space and outlive the folder that they came from. A run that is
repeated removes or replaces its files, and never writes into them. They are write-protected against other programs.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossipsim.experiments.execution.stored_work import Work
from gossipsim.results.files import read_json
from gossipsim.results.manifest import (
    CHECKPOINT_FOLDER,
    INPUTS,
    MANIFEST,
    RESULT_FILES,
    RUN_RECORD,
    has_manifest,
    keep_digest,
    set_aside,
)
from gossipsim.results.private_arguments import hide_arguments
from gossipsim.trainers.checkpoints import CheckpointFolder

SHARED_FILES = (*RESULT_FILES, MANIFEST, INPUTS)
"""The files of a run that experiments share. Any other may be a log that the user's code appends to."""

WRITE_PERMISSIONS = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


def copy_work(work: Work, directory: Path, fields: dict[str, Any]) -> None:
    """Replaces the contents of a run's directory by stored work. run.json comes last, so no partial copy counts.

    Args:
        fields: The fields of run.json that name and define the run in its new experiment.
    """
    key = work.run.key
    if has_manifest(directory):  # a result with a damaged run.json
        set_aside(directory)
    if directory.exists():  # an attempt has failed or was interrupted
        shutil.rmtree(directory)
    if work.is_result:
        record = work.record.update(origin=work.record.origin or _read_origin(work.experiment))
        _copy_folder(work.directory, directory, SHARED_FILES)
        with suppress(OSError):  # without its last state, a longer run starts from step 0
            _link_states(CheckpointFolder.of_result(work.directory, key), CheckpointFolder.of_result(directory, key))
    else:
        record = work.record.update(error=None).with_status("interrupted")
        _copy_folder(work.directory, directory)
        _link_states(CheckpointFolder(work.directory, key), CheckpointFolder(directory, key))
    record.update(**fields).write(directory, durable=False)


def _read_origin(experiment: Path) -> dict[str, Any]:
    """The name and the environment of an experiment, for the copies of its results."""
    environment = {}
    with suppress(OSError, ValueError):
        environment = hide_arguments(read_json(experiment / "env.json"))
    return {"experiment": experiment.name, "environment": environment}


def _link_states(source: CheckpointFolder, target: CheckpointFolder) -> None:
    _copy_folder(source.path, target.path, os.listdir(source.path))


def _copy_folder(source: Path, target: Path, shared: Collection[str] = ()) -> None:
    """Links the files named in `shared`. Copies others without permissions, since the source may be write-protected."""
    entries = [entry for entry in os.scandir(source) if entry.name not in (RUN_RECORD, CHECKPOINT_FOLDER)]
    target.mkdir(parents=True, exist_ok=True)
    for entry in entries:
        original = source / entry.name
        copy = target / entry.name
        if entry.is_dir():
            _copy_folder(original, copy)
            continue
        copy.unlink(missing_ok=True)  # a state that an earlier attempt has left may be shared
        if entry.name not in shared or not _try_to_link(original, copy):
            shutil.copyfile(original, copy)


def _try_to_link(original: Path, link: Path) -> bool:
    """Gives a file a second name and write-protects it. Returns whether that was possible."""
    # Windows cannot delete write-protected files, and a symbolic link may point into a folder that gets deleted.
    if os.name == "nt" or original.is_symlink():
        return False
    try:
        with keep_digest(original):
            os.link(original, link)
            link.chmod(link.stat().st_mode & ~WRITE_PERMISSIONS)
    except OSError:  # a file system without links, another file system, or another user's file
        link.unlink(missing_ok=True)
        return False
    return True
