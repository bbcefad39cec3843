"""Whether this process is one of several, according to the variables that its launcher has set."""

from __future__ import annotations

import os
from typing import Literal, NamedTuple

FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""Slurm reserves the highest step IDs for batch scripts and interactive shells."""


class Launcher(NamedTuple):
    """The program that started this process, and the number of processes that it started.

    "other" is any program but torchrun that sets the variables of torch.distributed.
    """

    name: Literal["torchrun", "other", "mpirun", "srun", "none"]
    size: int


def find_launcher() -> Launcher:
    """The innermost launcher: srun can start mpirun's daemons, and both can start torchrun."""
    size = read_count("WORLD_SIZE")
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return Launcher("torchrun", size or 1)
    # Batch scripts export WORLD_SIZE for their later steps. A size of 1 declares the tasks of a launcher independent.
    if size == 1 or (size and "RANK" in os.environ):
        return Launcher("other", size)
    # Open MPI, and the Hydra of MPICH and Intel MPI. srun can set PMI_SIZE, too, but not Hydra's other variables.
    if size := read_count("OMPI_COMM_WORLD_SIZE"):
        return Launcher("mpirun", size)
    if is_task_of_srun() and "MPI_LOCALNRANKS" not in os.environ:
        if "SLURM_PTY_PORT" in os.environ and os.isatty(0):  # in `srun --pty bash`, only one task gets the commands
            return Launcher("srun", 1)
        return Launcher("srun", read_count("SLURM_STEP_NUM_TASKS") or 1)
    if size := read_count("PMI_SIZE"):
        return Launcher("mpirun", size)
    return Launcher("none", 1)


def is_under_torchrun() -> bool:
    """Whether this process was started by torchrun."""
    return find_launcher().name == "torchrun"


def has_several_machines() -> bool:
    """Whether this process belongs to a job with more than one torchrun."""
    return read_count("GROUP_WORLD_SIZE") > 1


def is_task_of_srun() -> bool:
    """Whether this process is one of the tasks of a job step, unlike a batch script or the shell of salloc."""
    step = os.environ.get("SLURM_STEP_ID", os.environ.get("SLURM_STEPID", ""))
    return step.isdecimal() and int(step) < FIRST_SPECIAL_STEP


def read_count(variable: str) -> int:
    """The number in an environment variable; 0 if it has none."""
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else 0
