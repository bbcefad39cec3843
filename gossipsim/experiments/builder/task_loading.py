"""The ranks of a torchrun job load a task together, and compare what must be equal by digest."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from gossipsim.experiments.builder.data import split_task
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.start_digests import digest_sets
from gossipsim.experiments.builder.tasks import get_hosting, load_task, task_key
from gossipsim.spec.config import ConfigError, RunSpec
from gossipsim.spec.config.origins import config_error, config_errors_at, locate_errors
from gossipsim.spec.introspection.identity import identify_object
from gossipsim.world.hosting import Hosting

_SUBJECTS = {"train": "training data", "val": "validation data", "test": "test data", "shards": "shards of the data"}

_PER_NODE_REMEDY = (
    "give all ranks the same data; if each machine has its own, use gossipsim.per_node(function), or {node} in the "
    "path of a table or text"
)


class TaskLoader:
    """Builds each task of a plan on all ranks together. Without torchrun, tasks are built on demand."""

    def __init__(self, runs: Sequence[RunSpec], earlier: Sequence[RunSpec]) -> None:
        self._count = len(set(map(task_key, runs)))
        self._loaded = {task_key(run): run.hosting for run in earlier if run.hosting is not None}
        self._is_connected = True

    def load_task(self, run: RunSpec) -> RunSpec | None:
        """Builds the task, and returns the run with its `hosting`; None after another task has failed. Collective.

        Raises:
            ConfigError: on all ranks, if one cannot load its data, or if data differs that must be equal.
        """
        hosting = Hosting.of_torchrun(run.network["nodes"])
        if hosting.size == 1:
            return run
        key = task_key(run)
        if key not in self._loaded:
            if not self._is_connected:
                return None
            self._is_connected = False  # after an error, the ranks may be at different tasks
            with locate_errors(run.origins):
                self._load_together(replace(run, hosting=hosting), hosting)
            self._is_connected = True
            self._loaded[key] = hosting
        return replace(run, hosting=self._loaded[key])

    def _load_together(self, run: RunSpec, hosting: Hosting) -> None:
        try:
            with config_errors_at("task"):
                counts, by_rank = zip(*hosting.gather_ranks("digests", [self._count, _digest_data(run)]), strict=True)
        except ConfigError as error:
            with suppress(ValueError):
                hosting.report_failure(error.issues[0].message)
            raise
        finally:
            hosting.is_connected = False
        if len(set(counts)) > 1:
            raise ConfigError([f"the ranks differ in the number of runs, or in their tasks: {counts} tasks by rank"])
        _require_equal_data(hosting, by_rank)


def _require_equal_data(hosting: Hosting, by_rank: Sequence[dict[str, Any]]) -> None:
    for name, subject in _SUBJECTS.items():
        if name == "train" and hosting.rows is not None:
            continue
        if len({str(digests.get(name)) for digests in by_rank}) > 1:
            remedy = _PER_NODE_REMEDY if name in ("train", "shards") else "give all ranks the same held-out sets"
            versions = _describe_versions([digests.get(name) for digests in by_rank])
            raise config_error("task", f"the ranks differ in their {subject}: {versions}; {remedy}")


def _digest_data(run: RunSpec) -> dict[str, tuple[int, str]]:
    """The size and the digest of each set, and of the shards."""
    task = load_task(run)
    hosting = get_hosting(run)
    if not (run.files or hosting.files or has_user_code([run.task, run.partition])):
        return {}  # generated from the configuration, with last bits that may depend on the processor
    digests = digest_sets(task)
    if hosting.rows is None and has_user_code(run.partition):
        with suppress(ConfigError):  # the checks report it
            shards = split_task(run, task).shards
            digests["shards"] = sum(map(len, shards)), identify_object(shards).digest[:16]
    return digests


def _describe_versions(by_rank: Sequence[Any]) -> str:
    """E.g. "ranks 0, 2 have 32 samples (digest 1b2008), rank 1 has none"."""
    ranks_by_version: dict[str, list[str]] = {}
    for rank, version in enumerate(by_rank):
        text = "none" if version is None else f"{version[0]} samples (digest {version[1][:8]})"
        ranks_by_version.setdefault(text, []).append(str(rank))
    return ", ".join(
        f"ranks {', '.join(ranks)} have {text}" if len(ranks) > 1 else f"rank {ranks[0]} has {text}"
        for text, ranks in ranks_by_version.items()
    )
