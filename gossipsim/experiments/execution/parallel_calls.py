"""Decides whether a call from Python that sets neither `jobs` nor `processes` may use several cores.

A command owns its process. A caller may debug its runs, share the machine with other workers, or expect effects of its
code, which would be lost in a fork.
"""

from __future__ import annotations

import multiprocessing
import os
import threading
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from torch.utils.data import Dataset

from gossipsim.experiments.builder.cache import cache_key, select_specs
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.user_parts import is_free_of_effects, list_user_parts
from gossipsim.experiments.execution.layout import count_fitting_ranks
from gossipsim.experiments.execution.local import find_fork_problem, uses_gpu
from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.experiments.execution.stored_work import explain_mismatch
from gossipsim.results.run_record import RunRecord
from gossipsim.spec.config import RunSpec
from gossipsim.spec.introspection.python_code import get_package
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.checkpointing import DISK_BYTES_PER_SECOND
from gossipsim.utils.containers import group_by
from gossipsim.utils.debugger import is_debugged
from gossipsim.utils.launchers import find_launcher
from gossipsim.utils.limits import count_cores
from gossipsim.utils.torch_private import has_compiled
from gossipsim.world.gpus import can_fork, count_gpus
from gossipsim.world.isolation import ForkFailed, call_in_fork
from gossipsim.world.rendezvous import can_share_memory

MIN_SECONDS = 2.0
"""A shorter sweep gains little: the workers take some tenths of a second to start."""

# Rough costs on one core. They only have to tell a second from ten.
RUN_SECONDS = 0.03
STEP_SECONDS = 2e-4
NODE_STEP_SECONDS = 3e-5
PARAMETER_SAMPLE_SECONDS = 5e-10


class Allowance(NamedTuple):
    """The most ranks that a run in progress may move to, and the time to save and to load its state."""

    ranks: int = 1
    checkpoint_seconds: float = 0.0


def may_add_processes(runs: Sequence[RunSpec]) -> bool:
    """Whether there are cores for further processes, as far as the caller's situation shows."""
    return count_cores() > 1 and not (is_debugged() or _is_worker() or any(map(uses_gpu, runs)))


def may_use_all_cores(runs: Sequence[RunSpec]) -> bool:
    """Whether concurrent runs save time, and change nothing else."""
    if len(runs) < 2 or not may_add_processes(runs):
        return False
    groups = group_by(runs, lambda run: cache_key(select_specs(run, "model", "trainer"))).values()
    if sum(len(alike) * _guess_seconds(alike[0]) for alike in groups) < MIN_SECONDS:
        return False
    return _may_fork(runs) and can_fork()


def must_fork_before_training(run: RunSpec) -> bool:
    """Whether a run that seems long has to start in a fork, so that it can move to ranks later.

    With a GPU in the machine, or after `torch.compile`, a process cannot fork once it has run a backward pass.
    """
    if run.network["nodes"] == 1 or not (has_compiled() or count_gpus() > 0):
        return False
    return _guess_seconds(run) >= MIN_SECONDS and _is_independent_of_layout(run) and _may_fork([run]) and can_fork()


def find_allowance(entry: RunEntry) -> Allowance:
    """What a run in progress may do. A fork finds that out, because probing would disturb the run's generators."""
    if not can_fork():
        return Allowance()
    try:
        return Allowance(*call_in_fork(partial(_compute_allowance, entry)))
    except ForkFailed, OSError:
        return Allowance()


def _compute_allowance(entry: RunEntry) -> Allowance:
    run = entry.run
    if not (_may_fork([run]) and _is_independent_of_layout(run) and _can_resume(entry)):
        return Allowance()
    if not can_share_memory(2):  # over gloo, a diverged run would stop later
        return Allowance()
    optimizer = probe(run)[1].optimizer
    state_bytes = 3 * run.network["nodes"] * optimizer.parameters * optimizer.itemsize  # as with Adam
    return Allowance(count_fitting_ranks(run), 2 * state_bytes / DISK_BYTES_PER_SECOND)


def _may_fork(runs: Sequence[RunSpec]) -> bool:
    return is_free_of_effects(runs) and not any(map(find_fork_problem, runs))


def _is_independent_of_layout(run: RunSpec) -> bool:
    """Whether the result is known to be the same for any number of processes, also after a checkpoint."""
    network = {name: spec for name, spec in run.network.items() if name not in ("topology", "weights")}
    classes = [{"class": spec["class"]} for spec in (run.trainer, run.optimizer)]
    if run.threads > 1 or run.faults or has_user_code([run.strategy, network, classes]):
        return False
    if has_user_code(run.trainer["params"].get("augment")) or any(map(_is_own_dataset, list_user_parts(run.task))):
        return False
    objects, facts = probe(run)
    if not isinstance(objects.trainer, SupervisedTrainer):
        return False
    draws_itself = facts.task.has_random_transforms or facts.task.has_own_generator or facts.model.uses_non_torch_rng
    return not (draws_itself or facts.task.loads_batches or facts.config.engine == "stacked")


def _is_own_dataset(part: object) -> bool:
    return isinstance(part, Dataset) and get_package(type(part)) not in ("torch", "torchvision", "gossipsim")


def _can_resume(entry: RunEntry) -> bool:
    """Whether the run would continue from a checkpoint, instead of starting again."""
    if probe(entry.run)[0].trainer.checkpoint_every is None:
        return False
    return explain_mismatch(entry.run, entry.directory, RunRecord.read(entry.directory)) is None


def _is_worker() -> bool:
    """Whether a pool or a launcher has already divided the cores."""
    is_in_pool = multiprocessing.parent_process() is not None or threading.current_thread() != threading.main_thread()
    return is_in_pool or find_launcher().size > 1 or "RAY_RAYLET_PID" in os.environ


def _guess_seconds(run: RunSpec) -> float:
    objects, facts = probe(run)
    if not isinstance(objects.trainer, SupervisedTrainer) or facts.epoch_length is None:
        return 0.0
    samples = facts.config.batch_size or max(facts.shards.sizes)
    node_step = PARAMETER_SAMPLE_SECONDS * facts.optimizer.parameters * samples
    if has_user_code([run.task, run.model]):  # built-in parts are compiled, or large
        node_step += NODE_STEP_SECONDS
    step = STEP_SECONDS + objects.algorithm.nodes * node_step
    return RUN_SECONDS + objects.trainer.total(facts.epoch_length) * step
