"""Jobs that get SIGTERM or SIGUSR1 in all their processes at a random moment, against undisturbed ones.

`python -m tests.integrations.test_preemption 0 100` runs the trials with these seeds, and prints their count.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
import torch

from tests.integrations.preemption import PATIENCE, finish_job, import_job, read_steps, start_ranks

ENTRANCES = ["own_loop", "accelerate", "fabric", "trainer", "lightning", "train_on_ranks", "train", "train_with_forks"]
STRATEGIES = ["DiLoCo", "GradientTracking"]
CASES = list(itertools.product([signal.SIGTERM, signal.SIGUSR1], STRATEGIES, ENTRANCES))


def preempt_job(folder: Path, entrance: str, strategy: str, number: int, draws: random.Random) -> None:
    """The signal reaches the ranks at different times, and in half of the trials twice."""
    folder.mkdir()
    (folder / "expects_signal").touch()
    step = draws.randint(2, import_job().LAST_SIGNAL_STEP)
    with start_ranks(folder, entrance, strategy) as ranks:
        watched = ranks[:1] if entrance.startswith("train_") else ranks  # only rank 0 of a run calls callbacks
        deadline = time.monotonic() + PATIENCE
        while min(max(read_steps(folder, rank), default=0) for rank in range(len(watched))) < step:
            assert time.monotonic() < deadline
            assert all(rank.poll() is None for rank in ranks)
            time.sleep(0.001)
        for rank in draws.sample(ranks, len(ranks)) * draws.randint(1, 2):
            time.sleep(draws.uniform(0, 0.005))
            with suppress(ProcessLookupError):
                os.killpg(rank.pid, number)
        (folder / "expects_signal").unlink()


def run_trial(seed: int, folder: Path) -> None:
    """Trials in one folder share their undisturbed jobs."""
    number, strategy, entrance = CASES[seed % len(CASES)]
    undisturbed = folder / f"{entrance}_{strategy}"
    if not (undisturbed / "result.pt").exists():
        with mock.patch.dict(os.environ, JOB_START_METHOD="fork"):  # saves the imports of a fork server
            finish_job(undisturbed, entrance, strategy)
    job = folder / f"trial_{seed}"
    preempt_job(job, entrance, strategy, number, random.Random(seed))
    assert not (job / "result.pt").exists(), "the signal has not stopped the job"
    last_step = read_steps(job)[-1]
    (job / "steps_0").unlink()
    result = finish_job(job, entrance, strategy)
    assert read_steps(job)[0] >= last_step, f"the job has lost steps: {(job / 'log').read_text()}"
    torch.testing.assert_close(result, torch.load(undisturbed / "result.pt"), rtol=0, atol=0)


def name_trial(seed: int) -> str:
    number, strategy, entrance = CASES[seed % len(CASES)]
    return f"{entrance}-{strategy}-{number.name}"


@pytest.mark.slow(only=["15-DiLoCo-train_with_forks"])
@pytest.mark.parametrize(
    ("number", "strategy", "entrance"),
    [
        (signal.SIGUSR1, "DiLoCo", "own_loop"),
        (signal.SIGTERM, "DiLoCo", "train_with_forks"),
    ],
)
def test_preempted_job_resumes_to_the_weights_of_an_undisturbed_one(
    number: signal.Signals, strategy: str, entrance: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOB_START_METHOD", "fork")
    run_trial(CASES.index((number, strategy, entrance)), tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(len(CASES)), ids=name_trial)
def test_soak_of_preemptions_with_the_default_start_of_workers(seed: int, tmp_path: Path) -> None:
    run_trial(seed, tmp_path)


def main(first: int, end: int) -> None:
    from gossipsim.utils.torch_private import import_compiler

    torch.set_num_threads(1)
    import_compiler()
    exact = 0
    with tempfile.TemporaryDirectory() as folder:
        for seed in range(first, end):
            started = time.monotonic()
            try:
                run_trial(seed, Path(folder))
                exact += 1
            except AssertionError, subprocess.TimeoutExpired:
                traceback.print_exc()
            print(f"seed {seed}, {name_trial(seed)}: {time.monotonic() - started:.1f} s", flush=True)
    print(f"{exact} of {end - first} jobs have resumed exactly")
    sys.exit(exact < end - first)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
