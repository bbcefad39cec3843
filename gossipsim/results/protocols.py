"""Warns if joined experiments have tuned their methods by different protocols, or with other versions.

Their winners then stand in one table, although a difference between them may not be due to the methods.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import combinations
from typing import TYPE_CHECKING

from gossipsim.results.files import read_json
from gossipsim.utils.containers import get_nested

if TYPE_CHECKING:
    from gossipsim.results.reading import Results

_PACKAGES = ("gossipsim", "torch", "numpy")
"""Their versions decide the initial weights, the shards and the arithmetic."""


def describe_protocol_differences(parts: Sequence[Results], swept: Sequence[str]) -> Iterator[str]:
    """A sentence for each pair of tuned experiments that differ. `swept` are the swept paths of their join."""
    tuned = [part for part in parts if part.selections]
    unswept = [path for path in swept if not any(path in part.swept for part in parts)]
    for first, second in combinations(tuned, 2):
        differences = list(_list_differences(first, second, unswept))
        if differences:
            yield f"{first.name} and {second.name} may not be comparable, since they differ in {'; '.join(differences)}"


def _list_differences(first: Results, second: Results, unswept: Sequence[str]) -> Iterator[str]:
    of_first, of_second = (_read_protocol(part, unswept) for part in (first, second))
    for name, value in of_first.items():
        if name in of_second and of_second[name] != value:
            yield f"{name}: {value} and {of_second[name]}"

    # Widening gives the methods of one experiment different numbers, so only separate ranges show another budget.
    budgets = [sorted(len(selection.candidates) for selection in part.selections) for part in (first, second)]
    if max(counts[0] for counts in budgets) > min(counts[-1] for counts in budgets):
        yield f"candidates per method: {' and '.join(map(_format_range, budgets))}"


def _read_protocol(results: Results, unswept: Sequence[str]) -> dict[str, object]:
    """What all methods of an experiment have in common, by its name in a message."""
    protocol: dict[str, object] = {path: get_nested(results.runs[0].spec, path) for path in unswept}
    protocol["seeds"] = sorted({run.seed for run in results.winners.runs})
    protocol["selection.widen"] = results.selection.get("widen", 0)
    with suppress(OSError, ValueError, KeyError):
        versions = read_json(results.directory / "env.json")["packages"]
        protocol |= {f"the version of {name}": versions[name].partition("+")[0] for name in _PACKAGES}
    return protocol


def _format_range(counts: Sequence[int]) -> str:
    return " to ".join(map(str, dict.fromkeys((counts[0], counts[-1]))))
