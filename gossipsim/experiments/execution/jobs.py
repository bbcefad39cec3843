"""The job of torchrun or Slurm that this process belongs to. After a restart, it continues its own experiments.

Each experiment has a file with the IDs of the jobs that have used it, and with their latest attempt that has. A script
can make the same call several times. After a restart, each of these calls takes the oldest experiment that the new
attempt has not used yet.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from gossipsim.results.files import read_json, write_json
from gossipsim.spec.config import ConfigError
from gossipsim.utils.launchers import is_under_torchrun, read_count
from gossipsim.world.job_store import identify_job

JOBS = ".jobs"
"""The file in the directory of an experiment."""


@dataclass(frozen=True)
class Job:
    """The identity of a job. Without a launcher, it has none.

    Attributes:
        restarts: For each ID of the job, how often its launcher has restarted it. torchrun can run inside Slurm.
    """

    restarts: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def current(cls) -> Job:
        """The job of this process. Collective under torchrun."""
        restarts = {}
        if slurm_id := os.environ.get("SLURM_JOB_ID"):
            restarts[f"slurm:{slurm_id}"] = read_count("SLURM_RESTART_COUNT")
        if is_under_torchrun():
            try:
                token, attempt = identify_job()
            except ValueError as error:  # an invalid environment variable
                raise ConfigError([str(error)]) from error
            restarts[f"torchrun:{token}"] = attempt - 1
        return cls(restarts)

    @property
    def is_restarted(self) -> bool:
        return any(self.restarts.values())

    def find_own(self, experiments: Iterable[Path]) -> Path | None:
        """The first of these experiments that an earlier attempt of the job has used, and this one has not."""
        for experiment in experiments:
            stored = _read_jobs(experiment)
            if any(stored.get(name, count) < count for name, count in self.restarts.items()):
                return experiment
        return None

    def claim(self, experiment: Path) -> None:
        """Notes that this attempt uses an experiment.

        Raises:
            CannotWrite: naming the file.
        """
        if self.restarts:
            write_json(experiment / JOBS, _read_jobs(experiment) | dict(self.restarts))


def _read_jobs(experiment: Path) -> dict[str, int]:
    try:
        return dict(read_json(experiment / JOBS))
    except OSError, ValueError, TypeError:
        return {}
