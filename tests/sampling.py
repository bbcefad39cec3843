"""The mark `sampled`, which divides the cases of a test among the fast suite, the slow suite and `--all-cases`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

import pytest

GOLDEN_RATIO = 0.618034
"""Its multiples spread evenly over [0, 1), whatever the sizes of the crossed parameters."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all-cases", action="store_true", help="also run the cases of sweeps that the slow suite omits")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "exhaustive: a case that runs only with --all-cases")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    _divide_cases(items)
    if not config.getoption("all_cases"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("exhaustive")])
        items[:] = [item for item in items if not item.get_closest_marker("exhaustive")]


def _divide_cases(items: Sequence[pytest.Function]) -> None:
    """Applies `sampled(n, slow=m)`: n cases stay fast, m further ones are slow, and the others are exhaustive.

    Without `slow`, all further cases are slow. A case with its own mark `slow` is never fast.
    """
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        mark = cases[0].get_closest_marker("sampled")
        uses: Counter[tuple[str, int]] = Counter()
        fast = _choose_cases([case for case in cases if not case.get_closest_marker("slow")], mark.args[0], uses)
        others = [case for case in cases if case not in fast]
        slow = others
        if "slow" in mark.kwargs:
            slow = _choose_cases(others, mark.kwargs["slow"], uses)
        for case in others:
            case.add_marker("slow")
            if case not in slow:
                case.add_marker("exhaustive")


def _choose_cases(cases: list[pytest.Function], count: int, uses: Counter[tuple[str, int]]) -> list[pytest.Function]:
    """Takes the cases whose values are used least, so a cross product has each value once before any is repeated."""
    spread = sorted(range(len(cases)), key=lambda k: k * GOLDEN_RATIO % 1)
    values = {cases[k]: [(name, id(value)) for name, value in cases[k].callspec.params.items()] for k in spread}
    chosen = []
    for _ in range(min(count, len(cases))):
        case = min(values, key=lambda case: sum(uses[value] for value in values[case]))
        uses.update(values.pop(case))
        chosen.append(case)
    return chosen
