"""A first run compiles on two cores."""

import os
import time

import psutil
import pytest
import torch

from gossipsim.experiments.execution import compiling
from gossipsim.utils.native import Floats, function, native, row_sums


def fill(x: Floats) -> None:
    x[0] = 1.0


def clear(x: Floats) -> None:
    x[0] = 0.0


@pytest.mark.slow
def test_a_fork_fills_the_cache_only_after_a_miss_and_ends_with_the_call(tmp_path, monkeypatch):
    monkeypatch.setattr(function, "_list_cache_folders", lambda: [tmp_path])
    monkeypatch.setattr(compiling, "count_cores", lambda: 2)
    monkeypatch.setattr(row_sums, "sums", native()(clear))
    children = psutil.Process(os.getpid()).children
    before = children()
    with compiling.compile_on_second_core():
        assert native()(fill).of(torch.float32)
        deadline = time.monotonic() + 60
        while not list(tmp_path.glob("*.clear.float32-*.o")):
            assert time.monotonic() < deadline
            time.sleep(0.05)
    assert children() == before
    with compiling.compile_on_second_core():
        x = torch.ones(1)
        row_sums.sums.of(torch.float32)(x.data_ptr())
        assert x == 0
        assert children() == before
