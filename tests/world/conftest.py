"""Both ways by which the ranks of one machine exchange, and turns for the tests with many ranks."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture(params=["shared", "gloo"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The transport that GOSSIPSIM_TRANSPORT asks for."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", request.param)
    return str(request.param)


@pytest.fixture(autouse=True)
def _take_turns_with_many_ranks(request: pytest.FixtureRequest) -> Iterator[None]:
    """A test with the mark `many_ranks` runs alone in this folder, or the others would miss their time limits."""
    folder = os.open(Path(__file__).parent, os.O_RDONLY)
    fcntl.flock(folder, fcntl.LOCK_EX if request.node.get_closest_marker("many_ranks") else fcntl.LOCK_SH)
    yield
    fcntl.flock(folder, fcntl.LOCK_UN)  # a fork may still have the descriptor
    os.close(folder)
