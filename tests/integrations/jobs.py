"""Runs scripts and checks in forked processes, which share the frameworks that the test has imported."""

from __future__ import annotations

import gc
import importlib
import os
import sys
import warnings
from pathlib import Path

from gossipsim import ExperimentWarning
from tests import warm

ROOT = Path(__file__).parents[2]


def run_job(folder: Path, ranks: int, *arguments: object) -> str:
    """Runs Python with these arguments, under torchrun if there are several ranks. Returns the output."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", f"--nproc_per_node={ranks}"] if ranks > 1 else []
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    environment |= {"PYTHONPATH": str(ROOT), "GOSSIPSIM_TIMEOUT": "60"}
    command = [sys.executable, *torchrun, *arguments]
    job = warm.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    assert job.returncode == 0, job.stderr
    return job.stdout


def run_checks(folder: Path, ranks: int, module: str) -> None:
    """Calls the functions that a module lists for this number of ranks, on every rank of one job."""
    checks = importlib.import_module(f"tests.integrations.{module}")
    group = {1: "IN_ONE_PROCESS", 2: "ON_TWO_RANKS", 3: "ON_THREE_RANKS", 4: "ON_FOUR_RANKS"}[ranks]
    output = run_job(folder, ranks, __file__, checks.__name__, group)
    assert output.count("check passed") == ranks * len(getattr(checks, group))


def main(module: str, group: str) -> None:
    gc.freeze()  # Accelerate collects garbage in every training, which would visit and copy all imported objects
    warnings.simplefilter("error", ExperimentWarning)
    start = Path.cwd()
    for check in getattr(importlib.import_module(module), group):
        (start / check.__name__).mkdir(exist_ok=True)
        os.chdir(start / check.__name__)
        check()
        print(f"check passed: {check.__name__}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
