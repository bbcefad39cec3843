"""Few cases instead of the full product of a test's parameters. They are the same in every run.

@pytest.mark.parametrize(("engine", "dtype", "processes"), cover_pairs(ENGINES, DTYPES, [1, 2]))
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any

Case = tuple[Any, ...]


def cover_values(*parameters: Iterable[Any]) -> list[Case]:
    """Cases with every value of each parameter, for parameters that do not interact. Shorter lists repeat."""
    lists = [list(values) for values in parameters]
    count = max(map(len, lists))
    return [tuple(values[k % len(values)] for values in lists) for k in range(count)]


def cover_pairs(*parameters: Iterable[Any], where: Callable[..., bool] = lambda *_: True) -> list[Case]:
    """Cases in which every value of a parameter meets every value of each other parameter.

    Args:
        where: Takes the values of a case, and returns whether that case is possible.
    """
    lists = [list(values) for values in parameters]
    candidates = {}
    for positions in itertools.product(*(range(len(values)) for values in lists)):
        case = tuple(values[position] for values, position in zip(lists, positions, strict=True))
        if where(*case):
            candidates[positions] = case
    pairs = {positions: set(itertools.combinations(enumerate(positions), 2)) for positions in candidates}
    missing = set().union(*pairs.values())
    chosen = []
    while missing:
        best = max(pairs, key=lambda positions: len(pairs[positions] & missing))
        missing -= pairs[best]
        chosen.append(best)
    return [candidates[positions] for positions in sorted(chosen)]
