"""The data on the ranks of a torchrun job: all load a task together, and compare what must be equal by digest."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from gossipsim.builder.cache import HOSTINGS
from gossipsim.builder.errors import config_error, config_errors_at
from gossipsim.builder.fingerprints import digest_sets
from gossipsim.builder.inspection import has_user_code
from gossipsim.builder.parts import Parts
from gossipsim.config import ConfigError, RunSpec
from gossipsim.introspection.identity import identify_object
from gossipsim.trainers.merging import list_batch_norms
from gossipsim.world.hosting import Hosting

_SUBJECTS = {"train": "training data", "val": "validation data", "test": "test data", "shards": "shards of the data"}

_PER_NODE_REMEDY = (
    "give all ranks the same data; if each machine has its own, use gossipsim.per_node(function), or {node} in the "
    "path of a table or text"
)


class TaskLoader:
    """Builds each task of a plan on all ranks together. Without torchrun, tasks are built on demand."""

    def __init__(self, runs: Sequence[RunSpec]) -> None:
        self._count = len({_strip_formulas(run).task_key for run in _list_task_changes(runs)})
        self._loaded: set[str] = set()
        self._is_connected = True

    def load_task(self, run: RunSpec) -> bool:
        """Builds the task of a run. Returns False after an earlier task has failed. Collective.

        Raises:
            ConfigError: on all ranks, if one cannot load its data, or if data differs that must be equal.
        """
        parts = _strip_formulas(run)
        if parts.task_key not in self._loaded and self._is_connected:
            hosting = HOSTINGS[parts.task_key] = Hosting.of_torchrun(parts.count)
            if hosting.size > 1:
                self._is_connected = False  # after an error, the ranks may be at different tasks
                self._load_together(parts)
            self._loaded.add(parts.task_key)
            self._is_connected = True
        return parts.task_key in self._loaded

    def _load_together(self, parts: Parts) -> None:
        hosting = parts.hosting
        try:
            with config_errors_at(parts, "task"):
                counts, by_rank = zip(*hosting.gather_ranks("digests", [self._count, _digest_data(parts)]), strict=True)
        except ConfigError as error:
            with suppress(ValueError):
                hosting.report_failure(error.errors[0].removeprefix(f"{parts.run.origins.of('task')}: "))
            raise
        finally:
            hosting.is_connected = False
        if len(set(counts)) > 1:
            raise ConfigError([f"the ranks differ in the number of runs, or in their tasks: {counts} tasks by rank"])
        _require_equal_data(parts, by_rank)


def _list_task_changes(runs: Sequence[RunSpec]) -> list[RunSpec]:
    """The runs whose task or network differs from that of the previous one."""
    return [next(group) for _, group in itertools.groupby(runs, lambda run: (run.task, run.network))]


def _strip_formulas(run: RunSpec) -> Parts:
    """The parts of a run without the specs whose formulas would load the task."""
    return Parts(replace(run, optimizer={}, strategy={}, network=run.network | {"topology": {}}))


def _require_equal_data(parts: Parts, by_rank: Sequence[dict[str, Any]]) -> None:
    for name, subject in _SUBJECTS.items():
        if name == "train" and parts.hosting.rows is not None:
            continue
        if len({str(digests.get(name)) for digests in by_rank}) > 1:
            remedy = _PER_NODE_REMEDY if name in ("train", "shards") else "give all ranks the same held-out sets"
            versions = _describe_versions([digests.get(name) for digests in by_rank])
            raise config_error(parts, "task", f"the ranks differ in their {subject}: {versions}; {remedy}")


def _digest_data(parts: Parts) -> dict[str, tuple[int, str]]:
    """The size and the digest of each set, and of the shards."""
    task, run = parts.data, parts.run
    if not (run.files or parts.hosting.files or has_user_code([run.task, run.partition])):
        return {}  # generated from the configuration, with last bits that may depend on the processor
    digests = digest_sets(task)
    if parts.hosting.rows is None and has_user_code(run.partition):
        with suppress(ConfigError):  # the checks report it
            digests["shards"] = sum(map(len, parts.shards)), identify_object(parts.shards).digest[:16]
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


def check_placement(parts: Parts) -> None:
    """Checks that a run needs no samples of other ranks."""
    merges = parts.hosting.rows is not None and getattr(parts.trainer, "merge", False)
    if merges and list_batch_norms(parts.model()).updated:
        raise config_error(
            parts,
            "trainer.params.merge",
            "it computes BatchNorm statistics from the samples of all nodes, but each rank has only its own; leave "
            "merge out, use GroupNorm, or give all ranks all data with gossipsim.per_node([...])",
        )
