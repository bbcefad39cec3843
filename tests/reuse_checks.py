"""Turns off the fingerprints and the replay after training, which take most of the time of a small run with user code.

Both only serve a later call that reuses or resumes the run. They stay on in tests with the mark `reuse_checks`, and in
the files of `TESTS_WITH_CHECKS`. Fixtures of a module and new interpreters always have them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.sampling import MAIN_JOB

REUSE_AND_RESUME = (
    "tests/api/test_reuse.py",
    "tests/checkpoints/",
    "tests/execution/test_experiments_grow.py",
    "tests/execution/test_results_kept.py",
    "tests/execution/test_resume.py",
    "tests/faults/",
    "tests/laws/test_resume.py",
    "tests/lifecycle/",
    "tests/stored/",
)
EXAMPLES = (
    "tests/api/test_examples.py",
    "tests/api/test_notebook.py",
    "tests/docs/",
    "tests/examples/",
    "tests/extension/",
    "tests/pretrained/test_example.py",
)
TESTS_WITH_CHECKS = (*REUSE_AND_RESUME, *EXAMPLES, *MAIN_JOB)


@pytest.fixture(autouse=True)
def _no_reuse_checks(request: pytest.FixtureRequest) -> Iterator[None]:
    if request.node.get_closest_marker("reuse_checks") or request.node.nodeid.startswith(TESTS_WITH_CHECKS):
        yield
        return
    with without_reuse_checks():
        yield


@contextmanager
def without_reuse_checks() -> Iterator[None]:
    """A context for runs that are neither reused nor resumed."""
    with pytest.MonkeyPatch.context() as patch:  # a test may undo its own `monkeypatch`
        patch.setattr("gossipsim.execution.evidence.take_fingerprints", lambda plan, known: {})
        patch.setattr("gossipsim.execution.replay.Replays.remove_incomplete_states", lambda self, trained: None)
        yield
