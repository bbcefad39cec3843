"""A call finds out by trial whether its forks can train, and forks nothing if they cannot."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.execution.terminal import format_torchrun_command
from gossipsim.utils.freed_memory import MAX_REUSED_BYTES, request_huge_pages
from gossipsim.world import gpus, isolation
from gossipsim.world.gpus import can_fork
from tests import warm
from tests.helpers import config

DATA = torch.eye(2).repeat(4, 1), torch.arange(8) % 2
TORCHRUN = "torchrun --standalone --local-addr=127.0.0.1 --nproc_per_node=2"


@pytest.fixture(autouse=True)
def forks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The processes that this one forks in a new call."""
    children: list[int] = []
    real_fork = os.fork

    def fork() -> int:
        children.append(real_fork())
        return children[-1]

    gpus.count_gpus()  # its fork is made once per process
    monkeypatch.setattr(os, "fork", fork)
    monkeypatch.chdir(tmp_path)
    gpus.fork_trials.clear()
    yield children
    gpus.fork_trials.clear()


def train(**options: object) -> gs.Results:
    return gs.train(nn.Linear(2, 2), DATA, nodes=2, steps=2, batch_size=2, engine="loop", **options)


def test_success_holds_until_this_process_trains(forks: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    with torch.inference_mode():
        assert can_fork()
    monkeypatch.setattr(torch.autograd, "backward", lambda _: os._exit(1))
    assert can_fork()
    assert len(forks) == 1
    gpus.forget_successful_fork()
    assert not can_fork()


def test_search_for_gpus_is_harmless_if_there_are_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "count_gpus", lambda: 0)
    monkeypatch.setattr(gpus, "is_bad_cuda_fork", lambda: True)
    assert can_fork()


@pytest.mark.slow
def test_one_failed_trial_ends_the_forks_of_a_call(forks: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "_try_backward", lambda has_gpus: len(forks) > 1)
    assert train(processes="auto", jobs="auto", seeds=[0, 1]).runs[1].status == "complete"
    assert len(forks) == 1
    assert can_fork()  # the next call tries again


@pytest.mark.parametrize("options", [{"processes": 2}, {"processes": "nodes"}, {"jobs": 2}])
def test_macos_refuses_several_processes(options: dict, forks: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(sys, "argv", ["my train.py", "--lr", "1"])
    with pytest.raises(gs.ConfigError, match=f"macOS.*processes=1 and jobs=1.*{TORCHRUN} 'my train.py'"):
        train(**options)
    assert not forks


def test_macos_leaves_out_the_laws_that_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    everywhere = set(gs.testing.list_laws(config()))
    monkeypatch.setattr(gpus, "sys", SimpleNamespace(platform="darwin"))
    with pytest.warns(gs.ExperimentWarning, match="not checked on macOS"):
        assert set(gs.testing.list_laws(config())) == everywhere - {"layout", "resume", "traffic", "own loop"}


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        ("/bin/gossipsim", "-m gossipsim.runner --config c.json"),
        ("train.py", "train.py"),
        ("ipykernel_launcher.py", "your_script.py"),
    ],
)
def test_torchrun_command_names_the_program(program: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", [program])
    assert format_torchrun_command("c.json", 2) == f"{TORCHRUN} {expected}"


@pytest.mark.slow
def test_fork_does_not_wait_for_the_threads_of_its_parent() -> None:
    def add_here_and_in_a_fork() -> None:
        torch.set_num_threads(2)
        values = torch.ones(1 << 20)
        assert values.sum() == 1 << 20
        isolation.MAX_STALLED_SECONDS = 10
        assert isolation.call_in_fork(lambda: values.sum().item()) == 1 << 20

    def use_new_thread() -> None:  # OpenMP has a pool per thread, and that of pytest's may have been used
        ThreadPoolExecutor().submit(add_here_and_in_a_fork).result()

    warm.elsewhere(use_new_thread)


def test_only_one_module_forks() -> None:
    files = Path(gs.__file__).parent.rglob("*.py")
    assert [file.name for file in files if re.search(r'os\.fork\(|get_context\("fork', file.read_text())] == [
        "forks.py"
    ]


@pytest.mark.slow
def test_stalled_trial_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {"CHECK_SECONDS": 0.02, "MAX_STALLED_SECONDS": 0.3}.items():
        monkeypatch.setattr(isolation, name, seconds)
    with pytest.raises(isolation.ForkFailed):
        isolation.call_in_fork(lambda: time.sleep(20))


@pytest.mark.parametrize("gpus", [0, 1])
def test_backward_pass_of_a_trial_gets_a_fork_only_beside_a_gpu(gpus: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(isolation, "count_gpus", lambda: gpus)
    process, is_trial = isolation.call_with_backward(lambda: (os.getpid(), gs.is_trial()))
    assert is_trial
    assert (process != os.getpid()) == bool(gpus)


def test_python_may_lack_the_constants_of_newer_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("os.O_TMPFILE", raising=False)
    monkeypatch.delattr("mmap.MADV_HUGEPAGE", raising=False)
    block = torch.empty(MAX_REUSED_BYTES, dtype=torch.uint8)
    request_huge_pages(block.data_ptr(), block.nbytes)
    Path("samples").write_text("ab")
    with open("samples") as file:
        assert isolation.call_in_fork(file.read) == "ab"
        assert file.read() == "ab"
