"""Divides the cores between runs, as far as `--processes` and `--jobs` leave that open.

The ranks of one run wait for each other, and all of them build and evaluate. So a run per core is fastest, unless there
are too few runs, one of them is much longer than the others, or their nodes do not fit into memory together. If
memory is short, some cores stay idle.
"""

from __future__ import annotations

import resource
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from gossipsim.experiments.builder.cache import cache_key, select_specs
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.trial_rounds import build_nodes
from gossipsim.experiments.execution.local import find_fork_problem
from gossipsim.experiments.execution.options import Options
from gossipsim.spec.config import RunSpec
from gossipsim.trainers import SupervisedTrainer
from gossipsim.utils.containers import group_by
from gossipsim.utils.limits import read_limits
from gossipsim.utils.thread_binding import limit_to_bound_threads
from gossipsim.world.gpus import can_fork
from gossipsim.world.isolation import ForkFailed, call_in_fork
from gossipsim.world.processes import single_thread_mode

SPEEDUP_EXPONENT = 0.6
"""A run on p ranks is about p^0.6 times as fast. That is 1.5 on two cores: less than for large runs."""

ROW_COPIES = 15
"""Memory of a run in multiples of its rows: 12 for the largest strategies, and 3 for the state of an optimizer."""

STEP_COPIES = 8
"""Assumed memory of a step that no check may take, in multiples of the model: its gradient and its activations."""

PROCESS_BYTES = 256 << 20
"""Memory of a forked rank before it has a model. It shares the libraries and the data with its parent."""

MEMORY_SHARE = 0.8
"""The share of the available memory that concurrent runs may take."""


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
    threads: int = 1

    def count_ranks(self, jobs: int, cores: int) -> int:
        return max(1, min(self.nodes, cores // (jobs * self.threads)))


class Layout(NamedTuple):
    """The number of concurrent runs, and a line that says so; None if there was nothing to choose.

    `cores` limits the threads of all runs together, if memory does not allow one per core.
    """

    jobs: int | str
    description: str | None = None
    cores: int | None = None


def choose_layout(runs: Sequence[RunSpec], options: Options) -> Layout:
    """The fastest layout for these runs that fits into memory. Numbers in the options stay as they are."""
    limits = read_limits()
    choices = _list_choices(runs, options, limits.cores)
    if len(choices) <= 1 or any(map(find_fork_problem, runs)) or not can_fork():
        return Layout(options.jobs)
    has_choice = options.chooses_layout and len(runs) > 1
    demands = []
    for alike in group_by(runs, lambda run: cache_key(select_specs(run, "model", "trainer"))).values():
        demand = _measure_demand(alike)
        if isinstance(demand, str):
            return Layout(options.jobs, _describe(f"one run at a time, because {demand}") if has_choice else None)
        demands.append(demand)

    # A tie goes to fewer runs, which need less memory.
    by_speed = sorted(choices, key=lambda choice: (_estimate_time(demands, *choice), choice[0], -choice[1]))
    budget = MEMORY_SHARE * limits.free_memory
    jobs, cores = next((each for each in by_speed if _estimate_memory(demands, *each) <= budget), min(choices))
    is_limited = _estimate_memory(demands, *by_speed[0]) > budget
    if not (is_limited or has_choice):
        return Layout(options.jobs)

    ranks = max(demand.count_ranks(jobs, cores) for demand in demands)
    concurrent = "one run" if jobs == 1 else f"{jobs} runs"
    processes = "one process" if ranks == 1 else f"up to {ranks} processes"
    text = f"{concurrent} at a time, on {processes} each"
    if not is_limited:
        return Layout(jobs, _describe(text))
    keeps_auto = options.jobs == "auto" and jobs > 1
    return Layout("auto" if keeps_auto else jobs, _describe(f"{text}, because more may not fit into memory"), cores)


def count_fitting_ranks(run: RunSpec) -> int:
    """The most ranks of one run that fit into memory. 1 if its needs are unknown."""
    demand = _measure_demand([run])
    if isinstance(demand, str):
        return 1
    budget = MEMORY_SHARE * read_limits().free_memory
    return max(1, int(budget - demand.row_bytes) // demand.rank_bytes)


def _list_choices(runs: Sequence[RunSpec], options: Options, cores: int) -> list[tuple[int, int]]:
    """The pairs of concurrent runs and cores in total that the options allow."""
    nodes = max((run.network["nodes"] for run in runs), default=1)
    threads = max((run.threads for run in runs), default=1)
    processes = limit_to_bound_threads(cores, threads) // threads
    if options.jobs == "auto":
        ranks = {"auto": 1, "nodes": nodes}.get(str(options.processes)) or int(options.processes)
        return [(jobs, jobs * ranks * threads) for jobs in range(1, min(len(runs), processes // ranks) + 1)]
    if options.processes != "auto" or not runs:
        return []
    counts = range(1, min(len(runs), processes) + 1) if options.chooses_layout else [int(options.jobs)]
    return [(jobs, jobs * ranks * threads) for jobs in counts for ranks in range(1, min(nodes, processes // jobs) + 1)]


def _describe(choice: str) -> str:
    return f"layout: {choice}; see --jobs and --processes"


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
    if config.engine == "stacked" or facts.task.has_own_generator or runs[0].has_threads_across_nodes:
        return "the results can depend on the number of processes"
    nodes = objects.algorithm.nodes
    model_bytes = sum(p.nbytes for p in objects.models.build_first_model(runs[0].seed).parameters())
    samples = config.batch_size or max(facts.shards.sizes)
    work = nodes * objects.trainer.total(facts.epoch_length) * samples * model_bytes
    row_bytes = ROW_COPIES * nodes * facts.optimizer.parameters * facts.optimizer.itemsize
    step_bytes = STEP_COPIES * model_bytes
    if facts.model.may_try_loss:
        with suppress(ForkFailed):  # if the step fails, the run will say why
            step_bytes = call_in_fork(partial(_measure_step_bytes, objects, facts))
    return Demand(len(runs), nodes, work, row_bytes, PROCESS_BYTES + step_bytes, runs[0].threads)


def _measure_step_bytes(objects: RunObjects, facts: Facts) -> int:
    """The memory that one node and its gradient add to a new fork."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with single_thread_mode():
        nodes, _ = build_nodes(objects, replace(build_node_config(objects, facts), engine="loop"), [0], "cpu")
        nodes.grad(nodes.X)
    return 1024 * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)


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
