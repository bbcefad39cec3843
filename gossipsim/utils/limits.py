"""The cores and the memory that this process and its children may use.

The machine, the process's affinity, its control groups and Slurm's allocation each set a limit. Containers, clusters
and login nodes use control groups of version 1 or 2, and limit the process's own group or one above it.
"""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from gossipsim.utils.launchers import is_task_of_srun, read_count
from gossipsim.utils.thread_binding import find_unbound_cores

CGROUP = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
MEMINFO = Path("/proc/meminfo")
OWN_STATUS = Path("/proc/self/status")


class Limits(NamedTuple):
    """`memory` is in bytes, and does not depend on the load of the machine. `free_memory` is what is left of it now."""

    cores: int
    memory: int
    free_memory: int


def read_limits() -> Limits:
    """The lowest of all limits."""
    if hasattr(os, "sched_getaffinity"):
        cores = [len(find_unbound_cores() or os.sched_getaffinity(0))]
    else:
        cores = [os.cpu_count() or 1]
    memory = [get_machine_memory()]
    free = [1024 * read_entry(MEMINFO, "MemAvailable:") or memory[0] // 2]  # a guess if the system does not report it

    for folder in _list_cgroups("cpu"):
        quota = _read_numbers(folder / "cpu.max")
        quota += _read_numbers(folder / "cpu.cfs_quota_us") + _read_numbers(folder / "cpu.cfs_period_us")
        if len(quota) == 2:  # without a quota, its file has "max" or -1
            cores.append(math.ceil(quota[0] / quota[1]))
    for folder in _list_cgroups("memory"):
        for file, usage in (("memory.max", "anon"), ("memory.limit_in_bytes", "total_rss")):
            for limit in _read_numbers(folder / file):
                memory.append(limit)
                free.append(limit - read_entry(folder / "memory.stat", usage))

    # Not every cluster enforces its allocation.
    allocated_cores = read_count("SLURM_CPUS_ON_NODE") or read_count("SLURM_CPUS_PER_TASK")
    if allocated_cores:
        cores.append(allocated_cores)
    # A batch script owns the cores of all tasks.
    if is_task_of_srun() and (cores_per_task := read_count("SLURM_CPUS_PER_TASK")):
        cores.append(cores_per_task)
    if megabytes := read_count("SLURM_MEM_PER_NODE") or read_count("SLURM_MEM_PER_CPU") * allocated_cores:
        memory.append(megabytes << 20)
        free.append(memory[-1] - 1024 * read_entry(OWN_STATUS, "RssAnon:"))
    return Limits(min(cores), min(memory), max(0, min(free)))


def count_cores() -> int:
    """The number of cores that this process may use."""
    return read_limits().cores


class CoreUsage:
    """Measures how busy the cores of this process are, from its creation on."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._busy = _read_busy_seconds()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started

    def count_available(self) -> int:
        """The cores for a run that has kept one of them busy: that one, and those that were idle."""
        busy = _read_busy_seconds()
        used = sum(seconds - self._busy.get(core, seconds) for core, seconds in busy.items()) / self.seconds
        return max(1, min(count_cores(), 1 + round(len(busy) - used)))


def _read_busy_seconds() -> dict[int, float]:
    """The time that each core on which this process may run has spent on any process."""
    import psutil

    try:
        by_core = dict(enumerate(psutil.cpu_times(percpu=True)))
    except OSError:  # a sandbox may hide them
        return {}
    if hasattr(os, "sched_getaffinity"):
        mask = find_unbound_cores() or os.sched_getaffinity(0)
        by_core = {core: times for core, times in by_core.items() if core in mask}
    return {core: times.user + times.nice + times.system for core, times in by_core.items()}


def get_machine_memory() -> int:
    """Size of the machine's memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def read_entry(path: Path, name: str) -> int:
    """The number after a name in a table of the kernel; 0 on systems without it."""
    with suppress(OSError):
        for words in map(str.split, path.read_text().splitlines()):
            if words[:1] == [name]:
                return int(words[1])
    return 0


def _list_cgroups(controller: str) -> list[Path]:
    """The folders of this process's control group and of all groups above it. A container may see only its root."""
    folders = [CGROUP]
    with suppress(OSError):
        for line in OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            own = Path(path.lstrip("/"))
            if not controllers:  # version 2
                roots = [CGROUP]
            else:  # version 1 has a tree per controller, which several can share
                roots = [CGROUP / controller, CGROUP / controllers] if controller in controllers.split(",") else []
            folders += [root / group for root in roots for group in (own, *own.parents)]
    return list(dict.fromkeys(folders))


def _read_numbers(path: Path) -> list[int]:
    """The positive numbers in a file, if it exists."""
    with suppress(OSError):
        return [int(word) for word in path.read_text().split() if word.isdecimal() and int(word) > 0]
    return []
