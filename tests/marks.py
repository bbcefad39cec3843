"""The marks `slow` and `release`. A case has at most one of them.

`@pytest.mark.slow(only=["gcn"])` gives the mark `slow` to the cases with these IDs, and `release` to all others.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    collected = yield
    if isinstance(collected, list) and collected:  # the cases of one function
        _divide_cases(collected)
    return collected


def _divide_cases(cases: list[pytest.Function]) -> None:
    slow = cases[0].get_closest_marker("slow")
    if slow is None or "only" not in slow.kwargs:
        return
    if unknown := set(slow.kwargs["only"]) - {case.callspec.id for case in cases}:
        raise ValueError(f"{cases[0].originalname} has no cases {sorted(unknown)}")
    for case in cases:
        if case.callspec.id not in slow.kwargs["only"]:
            case.own_markers.remove(slow)
            case.add_marker("release")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("release") and item.get_closest_marker("slow"):
            raise pytest.UsageError(f"{item.nodeid} has both the marks slow and release; keep one")
