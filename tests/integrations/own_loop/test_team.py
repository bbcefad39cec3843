"""The progress that a rank of a user's loop publishes, and the end of its process group."""

from __future__ import annotations

import json
import threading
from types import SimpleNamespace

import pytest

from gossipsim.integrations.own_loop.team import FixedTeam, Progress, locate_rank
from tests.integrations.jobs import run_job


def test_background_exchange_does_not_overwrite_newer_progress():
    stored, has_begun, has_newer = [], threading.Event(), threading.Event()

    def store(key, value):
        if threading.current_thread() is background:
            has_begun.set()
            has_newer.wait(0.2)  # the thread loses its core just before it writes
        stored.append(json.loads(value))
        has_newer.set()

    team = object.__new__(FixedTeam)
    vars(team).update(rank=0, store=SimpleNamespace(set=store), _publishing=threading.Lock())
    vars(team).update(_progress=Progress(1, 0), _published=Progress())
    background = threading.Thread(target=team._publish)
    background.start()
    has_begun.wait()
    team._progress = Progress(1, 1)
    team._publish()
    background.join()
    assert stored == [[1, 0], [1, 1]]


def test_world_size_of_a_batch_script_makes_no_ranks(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    assert locate_rank(None) == (0, 1)
    monkeypatch.setenv("RANK", "1")
    assert locate_rank(None) == (1, 2)


ENDING_SCRIPT = """
import torch, torch.distributed as dist, gossipsim as gs
from gossipsim.integrations.own_loop.team import _destroy_default_group as at_exit

model = torch.nn.Linear(2, 1)
with gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1)):
    at_exit()
    assert dist.is_initialized()
at_exit()
assert not dist.is_initialized()
"""


@pytest.mark.slow
def test_only_ranks_that_have_closed_together_destroy_their_group(tmp_path):
    """With NCCL, the destruction waits for the other ranks."""
    (tmp_path / "script.py").write_text(ENDING_SCRIPT)
    run_job(tmp_path, 2, "script.py")
