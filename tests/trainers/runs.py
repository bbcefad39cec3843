"""Runs that take milliseconds, because they skip the checks and the files of an experiment."""

from types import SimpleNamespace

import numpy as np

from gossipsim.experiments.builder.parts import Parts
from gossipsim.results.files import read_json, read_jsonl
from gossipsim.spec.config import plan
from gossipsim.trainers.active_run import ActiveRun
from gossipsim.trainers.recorder import Recorder
from gossipsim.world import World
from gossipsim.world.transport import SingleProcessTransport
from tests.helpers import FULL_BATCHES, config

DEFAULTS = FULL_BATCHES | {"engine": "loop", "checkpoint_every": None}


def _build_parts(trainer, sections):
    return Parts(plan(config(trainer=DEFAULTS | trainer, **sections)).runs[0])


def build_run(trainer, **sections):
    """A run before its first step. The arguments change :func:`tests.helpers.config`."""
    parts = _build_parts(trainer, sections)
    return ActiveRun(parts.trainer, parts.components, World(len(parts.shards)), Recorder(None), lambda _: None)


def fit(directory, trainer, **sections):
    """Trains or resumes in a directory. Returns the status, the messages and the content of each file."""
    directory.mkdir(exist_ok=True)
    parts = _build_parts(trainer, sections)
    run = SimpleNamespace(messages=[])
    run.status = parts.trainer.fit(parts, SingleProcessTransport(), directory, run.messages.append)
    for path in directory.glob("*.jsonl"):
        setattr(run, path.stem, read_jsonl(path))
    if run.status != "interrupted":
        run.summary = read_json(directory / "summary.json")
        with np.load(directory / "parameters.npz") as arrays:
            run.arrays = dict(arrays)
    return run
