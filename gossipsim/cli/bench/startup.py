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
from typing import Any

from gossipsim.builder import Parts
from gossipsim.builder.preflight import check
from gossipsim.cli.bench.jobs import MLP, images, job, train
from gossipsim.cli.bench.measuring import Figure, Figures
from gossipsim.config import RunSpec
from gossipsim.mixing import compile_kernels
from gossipsim.world import Ranks, one_thread, watch
from gossipsim.world.launcher import Emit
from gossipsim.world.transport import Transport

GOALS = {8: 0.6, 16: 1.0, 64: 2.5, 128: 5.0}
MOST_MEMORY = 25.0


def startup(repeats: int, goals: dict[int, float] = GOALS) -> Figures:
    """Startup of an MLP with one rank per node, from the fork to the first exchange on every rank."""
    figures: Figures = {}
    for size, goal in goals.items():
        cold, again, memory = zip(*[_in_a_process(size) for _ in range(repeats)], strict=True)
        figures[f"{size} ranks: first step done"] = Figure(median(cold), "s", at_most=goal)
        figures[f"{size} ranks: first step of the next run"] = Figure(median(again), "s")
        goal_here = MOST_MEMORY if size == 64 else None
        figures[f"{size} ranks: memory of a rank (PSS)"] = Figure(median(memory), "MB", at_most=goal_here)
    return figures


def many_ranks(repeats: int, size: int = 256, steps: int = 20) -> Figures:
    """Time of a whole run of a quadratic, with one rank per node on a ring. Measured once."""
    compile_kernels()
    task = {"class": "gossipsim.tasks.QuadraticTask", "params": {"nodes": size}}
    parts = job(task, {"class": "gossipsim.models.Vector"}, steps, size)
    check(parts, set())  # as before any run, so that the ranks share the loaded data and modules
    started = time.perf_counter()
    ranks = _ranks(parts.run, size)
    try:
        _reached(ranks, "train", started)
        took = time.perf_counter() - started
    finally:
        ranks.stop()
    return {f"{size} ranks: a quadratic, {steps} steps, to the end": Figure(took, "s")}


def _in_a_process(size: int) -> tuple[float, float, float]:
    """Calls :func:`start` in a new process."""
    command = [sys.executable, "-m", "gossipsim.cli.bench.startup", str(size)]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    cold, again, megabytes = json.loads(output)
    return cold, again, megabytes


def start(size: int) -> tuple[float, float, float]:
    """Seconds to the first step of a first and a second run on the same ranks, and MB per rank."""
    compile_kernels()
    parts = job(images(32 * size), MLP, 1, size, log_every=1)
    check(parts, set())  # as before any run, so that the ranks share the loaded data and modules
    started = time.perf_counter()
    ranks = _ranks(parts.run, size)
    try:
        cold = max(moment for moment, _ in _reached(ranks, "train", started))
        again = max(moment for moment, _ in _reached(ranks, "train", time.perf_counter()))
        megabytes = [value for _, value in _reached(ranks, "memory", started)]
        return cold, again, sum(megabytes) / size
    finally:
        ranks.stop()


def _ranks(run: RunSpec, size: int) -> Ranks:
    """Ranks that build the parts of a run for every job, like those of an experiment."""

    def target(transport: Transport, emit: Emit, what: str) -> None:
        if what == "memory":
            emit({"value": _proportional_megabytes()})
            return
        parts = Parts(run)
        last = parts.trainer.steps
        train(parts, transport, lambda step: emit({"value": step}) if step == last else None)

    return Ranks(size, target)


def _reached(ranks: Ranks, what: str, since: float) -> list[tuple[float, Any]]:
    """Executes a job on all ranks. Returns the time and value of each message."""
    ranks.begin(what)
    received: list[tuple[float, Any]] = []
    while ranks.busy:
        watch([ranks], timeout=1.0)
        messages = ranks.poll()
        received += [(time.perf_counter() - since, message["value"]) for message in messages]
    if ranks.failure is not None or len(received) != ranks.size:
        raise RuntimeError(f"bench: only {len(received)} of {ranks.size} ranks succeeded: {ranks.failure}")
    return received


def _proportional_megabytes() -> float:
    """Memory of this process, with shared pages divided among the processes that share them. NaN if unknown."""
    try:
        found = re.search(r"^Pss:\s+(\d+) kB", Path("/proc/self/smaps_rollup").read_text(), re.MULTILINE)
    except OSError:
        found = None
    return int(found[1]) / 1000 if found else float("nan")


if __name__ == "__main__":
    import torch._dynamo  # noqa: F401  imported by the first optimizer; once here, not in every rank

    with one_thread():
        print(json.dumps(start(int(sys.argv[1]))))
