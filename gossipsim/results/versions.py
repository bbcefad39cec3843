"""Warns if joined experiments have tuned their methods by different protocols, or with other versions.

Their winners then stand in one table, although a difference between them may not be due to the methods.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from gossipsim.results.files import read_json
from gossipsim.results.selection import Selection
from gossipsim.utils.containers import get_nested

_PACKAGES = ("gossipsim", "torch", "numpy")
"""Their versions decide the initial weights, the shards and the arithmetic."""


class Tuning(NamedTuple):
    """The tuning of one experiment."""

    name: str
    directory: Path
    selections: Sequence[Selection]
    widen: int


def describe_protocol_differences(tuned: Sequence[Tuning], unswept: Sequence[str]) -> Iterator[str]:
    """A sentence for each pair that differs. `unswept` are the paths that vary between, but not within, experiments."""
    for first, second in combinations(tuned, 2):
        differences = list(_list_differences(first, second, unswept))
        if differences:
            yield f"{first.name} and {second.name} may not be comparable, since they differ in {'; '.join(differences)}"


def _list_differences(first: Tuning, second: Tuning, unswept: Sequence[str]) -> Iterator[str]:
    of_first, of_second = (_read_protocol(part, unswept) for part in (first, second))
    for name, value in of_first.items():
        if name in of_second and of_second[name] != value:
            yield f"{name}: {value} and {of_second[name]}"

    # Widening gives the methods of one experiment different numbers, so only separate ranges show another budget.
    budgets = [sorted(len(selection.candidates) for selection in part.selections) for part in (first, second)]
    if max(counts[0] for counts in budgets) > min(counts[-1] for counts in budgets):
        yield f"candidates per method: {' and '.join(map(_format_range, budgets))}"


def _read_protocol(tuning: Tuning, unswept: Sequence[str]) -> dict[str, object]:
    """What all methods of an experiment have in common, by its name in a message."""
    spec = tuning.selections[0].standing.runs[0].spec
    protocol: dict[str, object] = {path: get_nested(spec, path) for path in unswept}
    protocol["seeds"] = sorted({run.seed for selection in tuning.selections for run in selection.final_runs})
    protocol["selection.widen"] = tuning.widen
    with suppress(OSError, ValueError, KeyError):
        versions = read_json(tuning.directory / "env.json")["packages"]
        protocol |= {f"the version of {name}": versions[name].partition("+")[0] for name in _PACKAGES}
    return protocol


def _format_range(counts: Sequence[int]) -> str:
    return " to ".join(map(str, dict.fromkeys((counts[0], counts[-1]))))
