"""No test passes its processes on to the next one."""

import multiprocessing
import signal
import time

import pytest
from torch.utils.data import DataLoader

from tests import leftover_processes
from tests.leftover_processes import forbid_leftover_processes


def test_running_process_is_killed_and_named(monkeypatch):
    monkeypatch.setattr(leftover_processes, "SECONDS_TO_EXIT", 0)
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,), name="sleeper")
    with pytest.raises(AssertionError, match="sleeper"), forbid_leftover_processes():
        child.start()
    assert child.exitcode == -signal.SIGKILL


@pytest.mark.slow
def test_worker_of_a_forgotten_loader_ends():
    earlier = multiprocessing.active_children()
    with forbid_leftover_processes():
        cycle = [iter(DataLoader(range(100), num_workers=1, multiprocessing_context="fork"))]
        cycle.append(cycle)
        del cycle
    assert multiprocessing.active_children() == earlier
