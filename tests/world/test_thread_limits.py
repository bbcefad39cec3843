"""How many threads compute."""

from __future__ import annotations

import subprocess
import sys
from typing import ClassVar

import pytest
import torch
from threadpoolctl import threadpool_info, threadpool_limits

from gossipsim.experiments.builder.preflight import preflight
from gossipsim.spec.config import plan
from gossipsim.tasks import QuadraticTask
from tests.helpers import config


def threads() -> dict[str, int]:
    """Of torch, and of the libraries for linear algebra that numpy and others have."""
    libraries = {each["filepath"]: each["num_threads"] for each in threadpool_info() if each["user_api"] == "blas"}
    return {"torch": torch.get_num_threads(), **libraries}


class Counting(QuadraticTask):
    """Notes how many threads could work at it."""

    seen: ClassVar[dict[str, int]] = {}

    def __init__(self, nodes: int) -> None:
        super().__init__(dim=3, nodes=nodes)
        Counting.seen = threads()


def test_parts_are_built_with_one_thread_and_limits_are_restored() -> None:
    with threadpool_limits(2, user_api="blas"):
        torch.set_num_threads(2)
        try:
            before = threads()
            preflight(plan(config(f"{__name__}.Counting")))
            after = threads()
            assert max(before.values()) == 2
            assert set(Counting.seen.values()) == {1}
            assert {name: after[name] for name in before} == before
        finally:
            torch.set_num_threads(1)


LATE_IMPORT = """
from threadpoolctl import threadpool_info, threadpool_limits
from gossipsim.world.processes import limit_threads

with limit_threads():
    known = len(threadpool_info())
import scipy.linalg
with threadpool_limits(2, user_api="blas"), limit_threads():
    assert len(threadpool_info()) > known
    assert {pool["num_threads"] for pool in threadpool_info() if pool["user_api"] == "blas"} == {1}
"""


@pytest.mark.slow
def test_library_that_is_imported_later_is_limited_too() -> None:
    subprocess.run([sys.executable, "-c", LATE_IMPORT], check=True)
