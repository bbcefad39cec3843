"""Repeats the last round of a stored run from `last_states/`, and compares the parameters.

Key, record and fingerprint miss a value that a library keeps, or an edit of gossipsim itself. The replay needs no
knowledge of where a change comes from. It runs in a fork if possible, calls no callback, and writes no record.

One stored run is the witness for all runs of its method in its experiment. If it cannot be replayed, the other checks
decide alone.
"""

from __future__ import annotations

import copy
import hashlib
import os
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.builder import build_components
from gossipsim.builder.cache import cache_key, cached
from gossipsim.builder.fingerprints import ROUNDING_TOLERANCE, Fingerprint, describe_user_parts, digest_platform
from gossipsim.builder.inputs import has_changed_values
from gossipsim.builder.inspection import has_user_code, link_run_objects
from gossipsim.config import RunSpec
from gossipsim.config.runs import get_class_attribute
from gossipsim.execution.terminal import is_under_torchrun
from gossipsim.introspection.own_code import iter_class_paths
from gossipsim.objects.groups import reset_objects
from gossipsim.results import read_json, read_jsonl, run_to_experiment
from gossipsim.results.existing import StoredRun
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.checkpoints import Checkpoint, CheckpointFolder
from gossipsim.trainers.recorder import Recorder
from gossipsim.utils.trees import view_bytes
from gossipsim.utils.user_code import PACKAGE_FOLDER
from gossipsim.world import SingleProcessTransport, World, deterministic_mode, resolve_device, single_thread_mode
from gossipsim.world.isolation import call_isolated

OTHER_OUTCOME = "its last round now gives other parameters"

MAX_SECONDS = 0.3
MAX_NODES = 256
MAX_ENTRIES = 1 << 22
"""Limits for the stored time of the round, the nodes, and their parameters. Each is small beside importing PyTorch."""

ROUNDING_UNITS = 16
"""Rounding errors of the parameters themselves, in units of their last place. They remain after convergence."""


@cache
def digest_source() -> str:
    """A digest of the source of gossipsim. Its version number does not show an edit in a clone."""
    files = [os.path.join(folder, name) for folder, _, names in os.walk(PACKAGE_FOLDER) for name in names]
    digest = hashlib.sha256()
    for file in sorted(files):
        if file.endswith(".py") and os.path.isfile(file):  # the lock of an editor can be a dangling link
            with open(file, "rb", buffering=0) as stream:
                digest.update(stream.read())
    return digest.hexdigest()[:16]


def get_verdicts() -> dict[str, str | None]:
    """The outcomes of this call's replays, by the directory of a result, by witness, and by method."""
    return cached("replays", None, dict)


def trust_result(directory: Path) -> None:
    """Exempts a result that this call has trained, or has checked and copied."""
    get_verdicts()[os.path.realpath(directory)] = None


def explain_replay(run: RunSpec, fingerprint: Fingerprint | None, stored: StoredRun) -> str | None:
    """Why a stored run of any seed and length cannot stand for a current one; None if no replay speaks against it."""
    is_edited = stored.source != digest_source()
    if stored.source is None or stored.status != "complete" or not (is_edited or has_user_code(run.deciding)):
        return None
    verdicts = get_verdicts()
    if os.path.realpath(stored.directory) in verdicts:
        return None
    built_in_parts = sorted(iter_class_paths(run.deciding)) if is_edited else []
    experiment = os.path.realpath(run_to_experiment(stored.directory))
    method = cache_key([experiment, describe_user_parts(run), stored.source, built_in_parts])
    if method not in verdicts:
        if not _can_replay(run, stored):
            return None
        try:
            summary = read_json(stored.directory / "summary.json")
            witness = cache_key([stored.key, summary["params_sha256"], stored.fingerprint])  # equal for copies
            if witness not in verdicts:
                verdicts[witness] = _judge_witness(run, fingerprint, stored, summary)
        except (OSError, ValueError, LookupError):  # files are missing or damaged, so the next run is the witness
            return None
        verdicts[method] = verdicts[witness]
    return verdicts[method]


def _can_replay(run: RunSpec, stored: StoredRun) -> bool:
    """Whether this process can compute a round alone on its CPU, and no state is known to be missing."""
    if is_under_torchrun() or resolve_device(run.trainer["params"].get("device", "cpu")) != "cpu":
        return False
    if get_class_attribute(run.trainer, "fit") is not SupervisedTrainer.fit or link_run_objects(run).steers_training:
        return False
    return not ({"shared", "unsaved"} & {*(stored.fingerprint or ())} or has_changed_values(stored.directory))


def _judge_witness(
    run: RunSpec, fingerprint: Fingerprint | None, stored: StoredRun, summary: dict[str, Any]
) -> str | None:
    if summary["nodes"] > MAX_NODES or summary["nodes"] * summary["parameters"] > MAX_ENTRIES:
        return None
    folder = CheckpointFolder.of_result(stored.directory, stored.key)
    checkpoint = folder.read(folder.names()[0])
    (shared,) = checkpoint.shared.trees()
    seconds = read_jsonl(stored.directory / "timing.jsonl")[-1]["train_seconds"] - shared["train_seconds"]
    if seconds > MAX_SECONDS or (isinstance(shared["strategy"], dict) and shared["strategy"].get("lost")):
        return None

    if stored.key != run.key:
        length = {name: stored.deciding["trainer"]["params"].get(name) for name in ("steps", "epochs")}
        params = run.trainer["params"] | {name: number for name, number in length.items() if number is not None}
        run = replace(run, seed=stored.seed, trainer={**run.trainer, "params": params})
    with np.load(stored.directory / "parameters.npz", allow_pickle=False) as arrays:
        expected = torch.from_numpy(arrays["params"])
    # The last bits depend on the machine, and with this engine on the number of processes.
    is_exact = stored.platform == digest_platform() and run.trainer["params"].get("engine") != "stacked"
    (deviation,) = call_isolated([partial(_find_deviation, run, checkpoint, summary["steps"], expected, is_exact)])
    if deviation is None or deviation in (stored.fingerprint or {}).get("deviations", ()):
        return None

    # A replay also deviates if a callback changes the rows, or the checkpoint lacks some state. The run that replaces
    # this one then has the same last state and the same deviation. It notes the deviation, so that it will be reused.
    if fingerprint is not None:
        fingerprint.setdefault("deviations", []).append(deviation)
    return OTHER_OUTCOME


def _find_deviation(run: RunSpec, checkpoint: Checkpoint, steps: int, expected: Tensor, is_exact: bool) -> str | None:
    """None if the replay gives the expected rows. Otherwise the digest of its rows, or the name of its exception."""
    try:
        with single_thread_mode(), deterministic_mode(torch.device("cpu")):
            before, after = _replay(run, checkpoint, steps)
        tolerance = ROUNDING_TOLERANCE * (expected - before).norm()
        tolerance += ROUNDING_UNITS * torch.finfo(expected.dtype).eps * expected.norm()
        if torch.equal(after, expected) or (not is_exact and (after - expected).norm() <= tolerance):
            return None
    except (Exception, SystemExit) as error:  # user code can raise anything
        return type(error).__name__
    return hashlib.sha256(view_bytes(after).data).hexdigest()[:16]


def _replay(run: RunSpec, checkpoint: Checkpoint, steps: int) -> tuple[Tensor, Tensor]:
    """The rows at a checkpoint, and after training from there up to a step."""
    reset_objects()
    components = build_components(run)
    trainer = copy.copy(components.trainer)
    trainer.callbacks = []
    world = World(components.algorithm.nodes, SingleProcessTransport("cpu"))
    return ActiveRun(trainer, components, world, Recorder(None), lambda message: None).replay(checkpoint, steps)
