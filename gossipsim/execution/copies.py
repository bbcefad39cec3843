"""Copies a result into another experiment.

Files are copied and not linked, so nothing that happens to one experiment can change another.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossipsim.builder.fingerprints import Fingerprint
from gossipsim.results import read_json, write_json, write_manifest
from gossipsim.results.existing import StoredRun
from gossipsim.trainers.checkpoints import CHECKPOINT_FOLDER, CheckpointFolder


def read_origin(experiment: Path) -> dict[str, Any]:
    """The name and the environment of an experiment, for the copies of its runs."""
    environment = {}
    with suppress(OSError, ValueError):
        environment = read_json(experiment / "env.json")
    return {"experiment": experiment.name, "environment": environment}


def copy_result(
    stored: StoredRun, directory: Path, fields: dict[str, Any], fingerprint: Fingerprint | None, origin: dict[str, Any]
) -> None:
    """Replaces the contents of a run's directory by a result. run.json comes last, so no partial copy counts.

    Args:
        fields: The fields of run.json that name and define the run in its new experiment.
        fingerprint: That of the run, in case the result has an earlier form of its key.
        origin: From :func:`read_origin`. A copy of a copy keeps its first origin.
    """
    record = {"origin": origin} | read_json(stored.directory / "run.json") | fields
    if directory.exists():  # an attempt has failed or was interrupted
        shutil.rmtree(directory)
    _copy_folder(stored.directory, directory)
    if record["key"] == stored.key:
        with suppress(OSError):  # without its last state, a longer run starts from step 0
            _copy_folder(*(CheckpointFolder.of_result(path, stored.key).path for path in (stored.directory, directory)))
    else:
        write_manifest(directory, record["key"], stored.status, durable=False)
        record["fingerprint"] = {**(fingerprint or {}), "corrections": stored.corrections}
    write_json(directory / "run.json", record, durable=False)


def _copy_folder(source: Path, target: Path) -> None:
    """Copies contents without permissions, since the source may be write-protected."""
    entries = [entry for entry in os.scandir(source) if entry.name not in ("run.json", CHECKPOINT_FOLDER)]
    target.mkdir(parents=True, exist_ok=True)
    for entry in entries:
        if entry.is_dir():
            _copy_folder(source / entry.name, target / entry.name)
        else:
            shutil.copyfile(entry.path, os.path.join(target, entry.name))
