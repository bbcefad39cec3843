"""Compares the labels of sites, to decide whether two lists may be paired by position."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from string import digits

from gossipsim.files.columns import find_count_start


def find_shared_words(names: Iterable[str], others: Iterable[str]) -> set[str]:
    """The names in both lists, except for numbers: those also overlap if one list counts from 0 and one from 1."""
    return {name for name in set(names) & set(others) if not name.isdecimal()}


def agree_by_position(names: Sequence[str], others: Sequence[str]) -> bool:
    """Whether two lists are equally long, and have their shared words at the same positions."""
    if len(names) != len(others):
        return False
    shared = find_shared_words(names, others)
    return all(name == other for name, other in zip(names, others, strict=True) if name in shared)


def are_generic(labels: Sequence[str]) -> bool:
    """Whether labels only count the positions, such as V1, V2, ... or node0, node1, ..."""
    if not labels:
        return True
    prefix = labels[0].rstrip(digits)
    return find_count_start([label.removeprefix(prefix) for label in labels]) is not None
