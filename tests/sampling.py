"""The mark `sampled`, which divides the cases of a test between the fast and the slow suite.

With `sampled(3)`, the same three cases are always fast. The slow suite runs:

    sampled(3)                         all other cases
    sampled(3, cover=["a", "b,c"])     a fixed subset with every value of `a`, and every pair of `b` and `c`
    sampled(3, slow=1)                 one other case, which the commit chooses, so all get their turn over time
    sampled(3, expensive=["x", "y*"])  one of the cases whose IDs match, which the commit chooses, and all others

A case with the mark `exhaustive` gets no turn. It repeats what the other cases cover, and is too long for a commit.
Every test function keeps at least one case, and those of `MAIN_JOB` keep all. The collection fails otherwise.
`--all-cases` runs everything, and `--part` divides that among machines.
"""

from __future__ import annotations

import hashlib
import math
import os
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path

import pytest

ROTATION = "TEST_ROTATION"
"""An environment variable with any text that chooses the parts. Default: the commit."""

GOLDEN_RATIO = 0.618034
"""Its multiples spread evenly over [0, 1), whatever the sizes of the crossed parameters."""

MAIN_JOB = (
    "tests/experiments/execution/test_torchrun.py",
    "tests/docs/test_main_job.py",
    "tests/laws/test_over_gloo.py",
    "tests/stored/test_format_1.py",
    "tests/stored/test_releases.py",
    "tests/sweeps/test_digits_sweep.py",
)
"""Experiments under torchrun, the laws over gloo, a sweep with its resume and report, and the stored releases."""

Case = pytest.Function


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all-cases", action="store_true", help="run all slow cases, not only those of this commit")
    parser.addoption("--part", default="1/1", metavar="K/N", help="run only the K-th of N parts of the cases")


def pytest_configure(config: pytest.Config) -> None:
    # The workers of xdist inherit the variable, so they agree even if a commit is made while they start.
    if ROTATION not in os.environ:
        os.environ[ROTATION] = _read_commit(config.rootpath)


def _read_commit(folder: Path) -> str:
    command = ["git", "rev-parse", "HEAD"]
    try:
        return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout[:8]
    except FileNotFoundError, subprocess.CalledProcessError:  # a source distribution, or a machine without git
        return "0"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("markexpr") != "not slow" and not config.getoption("all_cases"):
        terminalreporter.write_line(f"To repeat this choice of slow cases, set {ROTATION}={os.environ[ROTATION]}")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[Case]) -> None:
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            tests[item.nodeid.partition("[")[0]].append(item)
    omitted: set[Case] = set()
    for name, cases in tests.items():
        exhaustive = [case for case in cases if case.get_closest_marker("exhaustive")]
        waiting = exhaustive + _divide_cases(name, [case for case in cases if case not in exhaustive])
        _check_coverage(name, cases, waiting)
        omitted.update(waiting)
    if config.getoption("all_cases"):
        omitted.clear()
    part, parts = map(int, config.getoption("part").split("/"))
    omitted |= {item for index, item in enumerate(items) if index % parts != part - 1}
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]


def _check_coverage(name: str, cases: Sequence[Case], waiting: Sequence[Case]) -> None:
    if len(waiting) == len(cases):
        raise pytest.UsageError(f"{name} runs no case")
    if waiting and name.startswith(MAIN_JOB):
        raise pytest.UsageError(f"{name} belongs to the main job, so all its cases must run")


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest())


def _divide_cases(name: str, cases: Sequence[Case]) -> list[Case]:
    """Applies `sampled`, and returns the cases that this commit omits.

    n cases stay fast, but none that has its own mark `slow`. The others are slow, in parts of m. Default: one part.
    """
    mark = cases[0].get_closest_marker("sampled")
    uses: Counter[tuple[str, int]] = Counter()
    eligible = [case for case in cases if not case.get_closest_marker("slow")]
    fast = list(islice(_order_cases(eligible, uses), mark.args[0]))
    others = [case for case in cases if case not in fast]
    for case in others:
        case.add_marker("slow")
    if "cover" in mark.kwargs:
        covering = _cover_values(fast, others, mark.kwargs["cover"])
        return [case for case in others if case not in covering]
    size = mark.kwargs.get("slow", len(others))
    if "expensive" in mark.kwargs:
        patterns = mark.kwargs["expensive"]
        others = [case for case in others if any(fnmatchcase(case.callspec.id, pattern) for pattern in patterns)]
        size = 1
    if size >= len(others):
        return []
    if size == 0:
        return others
    # With the name in the hash, the expensive parts of different tests do not always meet in the same commit.
    part = _hash(f"{os.environ[ROTATION]} {name}") % math.ceil(len(others) / size)
    ordered = _order_cases(others, uses) if size > 1 else others  # the order takes quadratic time
    chosen = set(islice(ordered, part * size, (part + 1) * size))
    return [case for case in others if case not in chosen]


def _cover_values(fast: Sequence[Case], others: Sequence[Case], groups: Sequence[str]) -> set[Case]:
    """Few of the other cases that have, with the fast ones, every value of each group.

    A group is a parameter, or several with commas between them, whose combinations are its values.
    """

    def read_values(case: Case) -> set[tuple[object, ...]]:
        return {(group, *(id(case.callspec.params[name]) for name in group.split(","))) for group in groups}

    values = {case: read_values(case) for case in _spread_cases(others)}
    missing = set().union(*values.values()).difference(*map(read_values, fast))
    chosen = set()
    while missing:
        case = max(values, key=lambda case: len(values[case] & missing))
        missing -= values[case]
        chosen.add(case)
    return chosen


def _spread_cases(cases: Sequence[Case]) -> list[Case]:
    return [cases[k] for k in sorted(range(len(cases)), key=lambda k: k * GOLDEN_RATIO % 1)]


def _order_cases(cases: Sequence[Case], uses: Counter[tuple[str, int]]) -> Iterator[Case]:
    """Yields the case whose values are used least, so a cross product has each value once before any is repeated."""
    spread = _spread_cases(cases)
    values = {case: [(name, id(value)) for name, value in case.callspec.params.items()] for case in spread}
    while values:
        case = min(values, key=lambda case: sum(uses[value] for value in values[case]))
        uses.update(values.pop(case))
        yield case
