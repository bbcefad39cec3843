"""Divides the cores between the runs of a command that names neither `--processes` nor `--jobs`.

The ranks of one run wait for each other, and all of them build and evaluate. So a run per core is fastest, unless there
are too few runs, one of them is much longer than the others, or their nodes do not fit into memory together.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from gossipsim.builder.cache import cache_key, select_specs
from gossipsim.builder.probe import probe
from gossipsim.config import RunSpec
from gossipsim.execution.local import find_fork_problem
from gossipsim.execution.options import Options
from gossipsim.trainers import SupervisedTrainer
from gossipsim.utils.containers import group_by
from gossipsim.world import can_fork
from gossipsim.world.processes import CGROUP, count_cores

SPEEDUP_EXPONENT = 0.6
"""A run on p ranks is about p^0.6 times as fast. That is 1.5 on two cores: less than for large runs."""

ROW_COPIES = 15
"""Memory of a run in multiples of its rows: 12 for the largest strategies, and 3 for the state of an optimizer."""

PROCESS_BYTES = 256 << 20
"""Memory of a forked rank before it has a model. It shares the libraries and the data with its parent."""

MAX_COUNTED_SAMPLES = 256
"""Batches above this size count as this size: they occur with small models, whose activations are tiny."""

MEMORY_SHARE = 0.8
"""The share of the available memory that concurrent runs may take."""

MEMINFO = Path("/proc/meminfo")
OWN_CGROUPS = Path("/proc/self/cgroup")


class Demand(NamedTuple):
    """What each of some runs needs.

    Attributes:
        work: A number that grows like the time of one of them on one core.
        row_bytes: Memory that its ranks divide among themselves.
        rank_bytes: Memory that each of its ranks needs.
    """

    runs: int
    nodes: int
    work: float
    row_bytes: int
    rank_bytes: int

    def count_ranks(self, jobs: int, cores: int) -> int:
        return min(self.nodes, cores // jobs)


class Layout(NamedTuple):
    """The number of concurrent runs, and a line that says so; None if there was nothing to choose."""

    jobs: int | str
    description: str | None = None


def choose_layout(runs: Sequence[RunSpec], options: Options) -> Layout:
    """The layout of the options if they have one, otherwise the fastest one for these runs that fits into memory."""
    if not options.chooses_layout:
        return Layout(options.jobs)
    cores = count_cores()
    if min(len(runs), cores) <= 1 or any(map(find_fork_problem, runs)) or not can_fork():
        return Layout(1)
    demands = []
    for alike in group_by(runs, lambda run: cache_key(select_specs(run, "model", "trainer"))).values():
        demand = _measure_demand(alike)
        if isinstance(demand, str):
            return Layout(1, _describe(f"one run at a time, because {demand}"))
        demands.append(demand)

    # A tie goes to fewer runs, which need less memory.
    by_speed = sorted(range(1, min(len(runs), cores) + 1), key=lambda jobs: _estimate_time(demands, jobs, cores))
    budget = MEMORY_SHARE * read_available_memory()
    jobs = next(jobs for jobs in by_speed if jobs == 1 or _estimate_memory(demands, jobs, cores) <= budget)

    ranks = max(demand.count_ranks(jobs, cores) for demand in demands)
    concurrent = "one run" if jobs == 1 else f"{jobs} runs"
    processes = "one process" if ranks == 1 else f"up to {ranks} processes"
    reason = "" if jobs == by_speed[0] else ", because more runs may not fit into memory"
    return Layout(jobs, _describe(f"{concurrent} at a time, on {processes} each{reason}"))


def _describe(choice: str) -> str:
    return f"layout: {choice}; --jobs and --processes change that"


def _measure_demand(runs: Sequence[RunSpec]) -> Demand | str:
    """The demand of runs with one task, model, trainer and number of nodes, or why they keep their ranks."""
    objects, facts = probe(runs[0])
    config = facts.config
    if not isinstance(objects.trainer, SupervisedTrainer) or facts.epoch_length is None:
        return "the needs of this trainer are unknown"
    if config.device != "cpu":
        return "the runs use GPUs"
    if runs[0].faults:
        return "faults refer to the ranks"
    if config.engine == "stacked" or facts.task.has_own_generator:
        return "the results can depend on the number of processes"
    nodes = objects.algorithm.nodes
    model_bytes = sum(p.nbytes for p in objects.models.build_first_model(runs[0].seed).parameters())
    samples = config.batch_size or max(facts.shards.sizes)
    work = nodes * objects.trainer.total(facts.epoch_length) * samples * model_bytes
    row_bytes = ROW_COPIES * nodes * facts.optimizer.parameters * facts.optimizer.itemsize
    # In a ResNet or a transformer, the activations of one sample are about as large as the model.
    rank_bytes = PROCESS_BYTES + (1 + min(samples, MAX_COUNTED_SAMPLES)) * model_bytes
    return Demand(len(runs), nodes, work, row_bytes, rank_bytes)


def _estimate_time(demands: Sequence[Demand], jobs: int, cores: int) -> float:
    """The time until all runs have ended, in the unit of their work."""
    times = [demand.work / demand.count_ranks(jobs, cores) ** SPEEDUP_EXPONENT for demand in demands]
    total = sum(demand.runs * time for demand, time in zip(demands, times, strict=True))
    return float(max(total / jobs, *times))


def _estimate_memory(demands: Sequence[Demand], jobs: int, cores: int) -> int:
    """The memory of the largest runs, if they meet."""
    sizes = []
    for demand in demands:
        sizes += [demand.row_bytes + demand.count_ranks(jobs, cores) * demand.rank_bytes] * min(demand.runs, jobs)
    return sum(sorted(sizes)[-jobs:])


def read_available_memory() -> int:
    """The bytes that new processes can take, on this machine and within the limits of a container or a cluster job."""
    available = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2  # if the system does not report it
    with suppress(OSError, KeyError):
        available = 1024 * _read_table(MEMINFO)["MemAvailable:"]
    for folder in _list_memory_cgroups():
        for limit_file, used_entry in (("memory.max", "anon"), ("memory.limit_in_bytes", "total_rss")):  # v2 and v1
            with suppress(OSError, KeyError, ValueError):  # another version, or the limit is "max"
                limit = int((folder / limit_file).read_text())
                available = min(available, limit - _read_table(folder / "memory.stat")[used_entry])
    return available


def _list_memory_cgroups() -> list[Path]:
    """The folders of this process's control group for memory, and of all groups above it."""
    folders: list[Path] = []
    with suppress(OSError):
        for line in OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers in ("", "memory"):
                own = Path(path.lstrip("/"))
                folders += [CGROUP / controllers / group for group in (own, *own.parents)]
    return folders


def _read_table(path: Path) -> dict[str, int]:
    """The first number of each line, by the word before it."""
    rows = map(str.split, path.read_text().splitlines())
    return {name: int(value) for name, value, *_ in rows}
