"""One node per process under torchrun, next to the ring and the DDP script that a user would write."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from gossipsim.cli.bench import rank_script
from gossipsim.cli.bench.measuring import Figure, Figures

STEPS = {"mlp": (10, 1010), "cnn": (10, 510), "big": (4, 64)}
"""Steps of the short and the long run of each model."""


class RankCost(NamedTuple):
    """CPU seconds per step and rank, and the peak MB of rank 0 and of the median other rank."""

    seconds: float
    first_mb: float
    other_mb: float


def measure_ranks(repeats: int, size: int = 4, steps: Mapping[str, tuple[int, int]] = STEPS) -> Figures:
    """CPU time and memory of a node per process under torchrun, compared with a hand-written ring and with DDP."""
    figures: Figures = {}
    for model, lengths in steps.items():
        turns = [{side: _launch(size, side, model, lengths) for side in rank_script.SIDES} for _ in range(repeats)]
        name = f"{model}, {size} ranks"
        figures[f"{name}: step"] = Figure(median(turn["gossipsim"].seconds for turn in turns) * 1e3, "ms")
        for side, goal in (("ring", 0.8), ("DDP", 1.0)):
            ratio = median(turn["gossipsim"].seconds / turn[side].seconds for turn in turns)
            figures[f"{name}: step, over {side}"] = Figure(ratio, "x", at_most=goal)

        # With a small model, the imports decide the memory.
        memory_goal = 1.1 if model == "big" else None
        over_others = median(turn["gossipsim"].first_mb / turn["gossipsim"].other_mb for turn in turns)
        over_ring = median(turn["gossipsim"].other_mb / turn["ring"].other_mb for turn in turns)
        figures[f"{name}: memory of rank 0, over the others"] = Figure(over_others, "x", at_most=memory_goal)
        figures[f"{name}: memory of the others, over ring"] = Figure(over_ring, "x", at_most=memory_goal)
    return figures


def _launch(size: int, side: str, model: str, lengths: tuple[int, int]) -> RankCost:
    """Runs one side in new processes, since a peak of memory cannot be reset."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc_per_node={size}"]
    command = [*torchrun, rank_script.__file__, side, model, *map(str, lengths)]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1"}
    with tempfile.TemporaryDirectory(prefix="gossipsim-bench-") as folder:
        job = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        if job.returncode:
            raise RuntimeError(f"bench: {size} ranks of {side} failed:\n{job.stderr}")
        by_rank = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(size)]
    seconds, megabytes = zip(*by_rank, strict=True)
    return RankCost(fmean(seconds), megabytes[0], median(megabytes[1:]))
