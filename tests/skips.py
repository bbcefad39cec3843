"""With TEST_FORBID_SKIPS=1, a skipped test fails. CI sets it, because a test that never runs protects nothing.

The one exception is a model that cannot be downloaded. Tests of GPUs never skip: without a card, they simulate one.
"""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest

FORBID_SKIPS = "TEST_FORBID_SKIPS"
UNREACHABLE_MODEL = "unreachable model"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_if_skipped((yield))


def _fail_if_skipped[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    is_forbidden = os.environ.get(FORBID_SKIPS) == "1"
    if is_forbidden and report.skipped and UNREACHABLE_MODEL not in str(report.longrepr):
        report.outcome = "failed"
        report.longrepr = f"{FORBID_SKIPS}=1 forbids this skip: {report.longrepr}"
    return report
