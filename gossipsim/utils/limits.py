"""The cores and the memory that this process and its children may use.

The machine, the process's affinity, its control groups and Slurm's allocation each set a limit. Containers, clusters
and login nodes use control groups of version 1 or 2, and limit the process's own group or one above it.
"""

from __future__ import annotations

import ctypes
import math
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from gossipsim.utils.launchers import is_task_of_srun, is_under_torchrun, read_count
from gossipsim.utils.named_warnings import WarningText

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


# The cores on which this process may run, apart from OpenMP's binding.
#
# With OMP_PROC_BIND or OMP_PLACES, loading OpenMP binds the main thread to the first place, often a single core.
# `import torch` loads it, and all children inherit that mask. OpenMP takes its places from the mask that it found, so
# together they stay within the cores of taskset, Slurm or the script.


def find_unbound_cores() -> set[int]:
    """The cores that OpenMP's binding has narrowed to this thread's mask. Empty if the mask has another origin."""
    # The places of GOMP_CPU_AFFINITY can lie outside the job's mask.
    if not _name_binding() or "GOMP_CPU_AFFINITY" in os.environ:
        return set()
    from threadpoolctl import ThreadpoolController

    mask = os.sched_getaffinity(0)
    candidates = []
    # Libraries such as scikit-learn bring their own copy of OpenMP. A copy that is loaded later finds only one place.
    for library in ThreadpoolController().select(user_api="openmp").lib_controllers:
        places = _list_places(library.dynlib)
        cores: set[int] = set().union(*places)
        if cores > mask and places[0] == mask:
            candidates.append(cores)
    return min(candidates, key=len, default=set())  # the script may have narrowed its mask between two imports


def _name_binding() -> str:
    """The variable that requests binding, or "". Only Linux has masks."""
    if not hasattr(os, "sched_getaffinity") or os.environ.get("OMP_PROC_BIND", "").strip().lower() == "false":
        return ""
    return next((name for name in ("OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY") if os.environ.get(name)), "")


def _list_places(openmp: ctypes.CDLL) -> list[set[int]]:
    if not hasattr(openmp, "omp_get_num_places"):  # before OpenMP 4.5
        return []
    places = []
    for place in range(openmp.omp_get_num_places()):
        cores = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
        openmp.omp_get_place_proc_ids(place, cores)
        places.append(set(cores))
    return places


def undo_binding() -> None:
    """Returns the job's cores to this process and its children. Only for processes that gossipsim has started."""
    if cores := find_unbound_cores():
        with suppress(OSError):  # a sandbox may forbid it
            os.sched_setaffinity(0, cores)
        os.environ["OMP_PROC_BIND"] = "false"  # or the next copy of OpenMP would bind it again


def limit_to_bound_threads(cores: int, threads: int) -> int:
    """How many of the `cores` processes with this number of threads can use together.

    OpenMP binds the further threads of every fork to the same places, and that cannot be turned off once it is loaded.
    """
    if threads > 1 and find_unbound_cores():
        return min(cores, max(threads, len(os.sched_getaffinity(0))))
    return cores


def warn_about_binding() -> list[str]:
    """A warning if binding is requested, and torchrun's ranks on this machine have fewer cores than there are ranks."""
    variable = _name_binding()
    ranks = read_count("LOCAL_WORLD_SIZE")
    if not variable or not is_under_torchrun() or ranks < 2:
        return []
    import psutil

    try:  # a wrapper or the script may give each rank its own core
        masks = [sibling.cpu_affinity() for sibling in psutil.Process(os.getppid()).children()]
    except psutil.Error:
        return []
    cores = len(set().union(*masks))
    if len(masks) < ranks or cores >= min(ranks, os.cpu_count() or 1):
        return []
    text = (
        f"{ranks} ranks share {cores} core{'s' * (cores > 1)}; with {variable}, OpenMP binds all ranks of torchrun to "
        "its first place. If the job has more cores, start torchrun with OMP_PROC_BIND=false"
    )
    return [WarningText("slow-execution", text)]
