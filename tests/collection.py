"""Every second worker collects the files in reverse, so the workers compile different ones and share their bytecode.

In a fresh clone, rewriting the assertions takes a third of the collection. In the same order, each worker would do all.
"""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest

IS_REVERSED = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 2 == 1


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if IS_REVERSED and isinstance(collector, pytest.Directory):
        report.result.sort(key=lambda node: node.path, reverse=True)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None, None, None]:
    """The workers must agree on the order, before any other plugin selects cases."""
    items.sort(key=lambda item: item.path)
    return (yield)
