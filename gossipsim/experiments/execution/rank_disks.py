"""Which machine of a torchrun job keeps the experiment, and whether an earlier start has left it on another one."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gossipsim.experiments.execution.choice import list_same_plan
from gossipsim.results.files import find_experiments, read_experiment_number
from gossipsim.results.lock import UNFINISHED
from gossipsim.spec.config import Plan
from gossipsim.utils.launchers import has_several_machines
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_option
from gossipsim.world import World


class Disk(NamedTuple):
    """The host name of a rank, and the newest interrupted experiment of the plan that the rank sees."""

    host: str
    interrupted: str | None


def describe_first_machine() -> str | None:
    """On rank 0: a line that names its machine, if the job has several."""
    if not has_several_machines():
        return None
    machine = socket.gethostname()
    if os.environ["MASTER_ADDR"] != machine:
        machine += f" ({os.environ['MASTER_ADDR']})"
    return f"rank 0 is on {machine}, which keeps the results and checkpoints"


def gather_disks(world: World, plan: Plan, exp_id: int | None) -> list[Disk]:
    """The disk of each rank. Collective."""
    newest = None
    for directory in reversed(list_same_plan(plan)):
        if (directory / UNFINISHED).exists() and exp_id in (None, read_experiment_number(directory)):
            newest = str(directory.resolve())
    return [Disk(*fields) for fields in world.all_gather_json([socket.gethostname(), newest])]


def warn_about_other_disks(disks: Sequence[Disk], workflow: Path, exp_id: int | None) -> list[str]:
    """On rank 0, before it opens the experiment: a warning if only another machine could resume it."""
    holders = [disk for disk in disks if disk.interrupted]
    if not holders or disks[0].interrupted:
        return []
    numbers = [read_experiment_number(directory) for directory in find_experiments(workflow)]
    if exp_id in numbers:
        return []
    if exp_id is None:
        exp_id = max(numbers, default=0) + 2  # this start takes the next number
    source = f"{holders[0].host}:{holders[0].interrupted}"
    target = f"{disks[0].host}:{workflow.resolve() / f'exp_{exp_id:04d}'}"
    return [
        WarningText(
            "launch-setup",
            f"the unfinished experiment of this command is on {holders[0].host}, but rank 0 is on {disks[0].host}. "
            f"To resume it, stop this job, copy {source} to {target}, and start again "
            f"with {spell_option('resume', True)}",
        )
    ]
