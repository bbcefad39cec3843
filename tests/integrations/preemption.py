"""Starts the job that gets preempted, and reads its progress."""

from __future__ import annotations

import importlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import torch

from tests import warm
from tests.integrations.jobs import ROOT

PATIENCE = 400  # a fork server imports the frameworks again in every job


def import_job() -> ModuleType:
    """Importing the frameworks takes seconds, so it waits until a trial runs. The jobs are forked, and share them."""
    return importlib.import_module("tests.integrations.preempted_job")


@contextmanager
def start_ranks(folder: Path, entrance: str, strategy: str) -> Iterator[list[warm.Popen]]:
    """Each rank has a process group of its own, as under torchrun."""
    folder.mkdir(parents=True, exist_ok=True)
    size = import_job().RANKS
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    common = os.environ | {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "TORCHELASTIC_RUN_ID": "none", "GROUP_RANK": "0"}
    job |= {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size), "GOSSIPSIM_TIMEOUT": "200"}
    environments = [common | job | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(size)]
    if entrance in ("train", "train_with_forks"):
        environments = [common]
    command = [sys.executable, import_job().__file__, entrance, strategy]
    with (folder / "log").open("a") as log:
        options = {"cwd": folder, "stdout": log, "stderr": log, "start_new_session": True}
        ranks = [warm.Popen(command, env=environment, **options) for environment in environments]
    try:
        yield ranks
        for rank in ranks:
            rank.wait(PATIENCE)
    except (AssertionError, subprocess.TimeoutExpired) as error:
        error.add_note((folder / "log").read_text())
        raise
    finally:
        for rank in ranks:
            if rank.poll() is None:
                os.killpg(rank.pid, signal.SIGKILL)
                rank.wait()


def read_steps(folder: Path, rank: int = 0) -> list[int]:
    path = folder / f"steps_{rank}"
    return list(map(int, path.read_text().split())) if path.exists() else []


def finish_job(folder: Path, entrance: str, strategy: str) -> torch.Tensor:
    with start_ranks(folder, entrance, strategy) as ranks:
        assert [rank.wait(PATIENCE) for rank in ranks] == [0] * len(ranks)
    return torch.load(folder / "result.pt")
