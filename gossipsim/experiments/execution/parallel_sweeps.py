"""Decides whether a call from Python that sets neither `jobs` nor `processes` executes a run per core.

A command owns its process. A caller may debug its runs, share the machine with other workers, or expect effects of its
code, which would be lost in a fork.
"""

from __future__ import annotations

import multiprocessing
import os
import threading
from collections.abc import Sequence

from gossipsim.experiments.builder.cache import cache_key, select_specs
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.user_parts import is_free_of_effects
from gossipsim.experiments.execution.local import find_fork_problem, uses_gpu
from gossipsim.spec.config import RunSpec
from gossipsim.trainers import SupervisedTrainer
from gossipsim.utils.containers import group_by
from gossipsim.utils.debugger import is_debugged
from gossipsim.utils.launchers import find_launcher
from gossipsim.utils.limits import count_cores
from gossipsim.world.gpus import can_fork

MIN_SECONDS = 2.0
"""A shorter sweep gains little: the workers take some tenths of a second to start."""

# Rough costs on one core. They only have to tell a second from ten.
RUN_SECONDS = 0.03
STEP_SECONDS = 2e-4
NODE_STEP_SECONDS = 3e-5
PARAMETER_SAMPLE_SECONDS = 5e-10


def may_use_all_cores(runs: Sequence[RunSpec]) -> bool:
    """Whether concurrent runs save time, and change nothing else."""
    if len(runs) < 2 or count_cores() < 2 or is_debugged() or _is_worker() or any(map(uses_gpu, runs)):
        return False
    groups = group_by(runs, lambda run: cache_key(select_specs(run, "model", "trainer"))).values()
    if sum(len(alike) * _guess_seconds(alike[0]) for alike in groups) < MIN_SECONDS:
        return False
    return is_free_of_effects(runs) and not any(map(find_fork_problem, runs)) and can_fork()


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
