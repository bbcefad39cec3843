"""The cores on which this process may run, apart from OpenMP's binding.

With OMP_PROC_BIND or OMP_PLACES, loading OpenMP binds the main thread to the first place, often a single core.
`import torch` loads it, and all children inherit that mask. OpenMP takes its places from the mask that it found, so
together they stay within the cores of taskset, Slurm or the script.
"""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress

from gossipsim.utils.launchers import is_under_torchrun, read_count
from gossipsim.utils.named_warnings import WarningText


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
