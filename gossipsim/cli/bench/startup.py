"""Startup time of ranks: from the import of torch to the end of the first step and exchange on all ranks.

    python -m gossipsim.cli.bench.startup RANKS      measures one start and prints JSON

Each start is measured in a new process, so that ranks share only what those of `gossipsim run` share.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from gossipsim.cli.bench.jobs import MLP, VECTOR, Workers, build_parts, make_images_spec, train_with_clocks
from gossipsim.cli.bench.measuring import Figure, Figures
from gossipsim.experiments.builder.parts import Parts
from gossipsim.mixing.kernel import compile_kernels
from gossipsim.world.processes import single_thread_mode
from gossipsim.world.transport import Transport

GOALS = {8: 0.6, 16: 1.0, 64: 2.5, 128: 5.0}
MEMORY_GOAL = 25.0


def measure_startup(repeats: int, goals: dict[int, float] = GOALS) -> Figures:
    """Startup of an MLP with one rank per node, from the fork to the first exchange on every rank."""
    figures: Figures = {}
    for size, goal in goals.items():
        command = [sys.executable, "-m", "gossipsim.cli.bench.startup", str(size)]
        starts = [subprocess.run(command, check=True, capture_output=True, text=True) for _ in range(repeats)]
        cold, warm, memory = zip(*(json.loads(start.stdout) for start in starts), strict=True)
        figures[f"{size} ranks: first step done"] = Figure(median(cold), "s", at_most=goal)
        figures[f"{size} ranks: first step of the next run"] = Figure(median(warm), "s")
        memory_goal = MEMORY_GOAL if size == 64 else None
        figures[f"{size} ranks: memory of a rank (PSS)"] = Figure(median(memory), "MB", at_most=memory_goal)
    return figures


def measure_many_ranks(repeats: int, size: int = 256, steps: int = 20) -> Figures:
    """Time of a whole run of a quadratic, with one rank per node on a ring. Measured once."""
    task = {"class": "gossipsim.tasks.QuadraticTask", "params": {"nodes": size}}
    parts = build_parts(task, VECTOR, steps, size)
    workers, started = _start_ranks(parts)
    with workers:
        workers.max_over_ranks("train")()
        seconds = time.perf_counter() - started
    return {f"{size} ranks: a quadratic, {steps} steps, to the end": Figure(seconds, "s")}


def time_start(size: int) -> tuple[float, float, float]:
    """Seconds to the first step of a first and a second run on the same ranks, and MB per rank."""
    parts = build_parts(make_images_spec(32 * size), MLP, 1, size, log_every=1)
    workers, started = _start_ranks(parts)
    with workers:
        cold = workers.max_over_ranks("train")() - started
        started = time.perf_counter()
        warm = workers.max_over_ranks("train")() - started
        return cold, warm, workers.mean("memory")()


def _start_ranks(prepared: Parts) -> tuple[Workers, float]:
    """One rank per node, and the time of their start. They build the parts for every job, as in an experiment."""

    def train(transport: Transport) -> float:
        """The time of the last step. All processes of a machine share this clock."""
        return train_with_clocks(Parts(prepared.run), transport)[-1][1]

    compile_kernels()
    prepared.warnings()  # as before any run, so that the ranks share the loaded data and modules
    started = time.perf_counter()
    return Workers(prepared.count, {"train": train, "memory": lambda _: _read_pss_megabytes()}), started


def _read_pss_megabytes() -> float:
    """Memory of this process, with shared pages divided among the processes that share them. NaN if unknown."""
    try:
        match = re.search(r"^Pss:\s+(\d+) kB", Path("/proc/self/smaps_rollup").read_text(), re.MULTILINE)
    except OSError:
        match = None
    return int(match[1]) / 1000 if match else float("nan")


if __name__ == "__main__":
    from gossipsim.utils.torch_private import import_compiler

    import_compiler()  # imported by the first optimizer; once here, not in every rank

    with single_thread_mode():
        print(json.dumps(time_start(int(sys.argv[1]))))
