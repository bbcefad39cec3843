"""The cache of everything that is expensive to build or to try, and is the same for several runs.

Forked ranks inherit it, so the data is loaded once and not once per rank.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from gossipsim.data.untouched import release_datasets
from gossipsim.models.observed_entries import is_observed_entries
from gossipsim.spec.caller import at_end_of_calls
from gossipsim.spec.config import ConfigError, RunSpec
from gossipsim.spec.config.runs import WHOLE_TEST_SET
from gossipsim.spec.formulas import uses_seed
from gossipsim.spec.objects.groups import release_objects
from gossipsim.world.gpus import fork_trials

MIB = 1 << 20

BUDGET = 256 * MIB
"""Memory for the entries of one kind. The least recently used ones are removed first."""

DEFAULT_BYTES = BUDGET // 64
"""Assumed size of an entry that is not measured."""

FACT_BYTES = BUDGET // 1024
"""Assumed size of plain facts. The cells of a study try their candidates in turn, so all of those must fit at once."""


class _Entry(NamedTuple):
    value: Any
    error: ConfigError | None
    nbytes: int


_entries: defaultdict[str, dict[str, _Entry]] = defaultdict(dict)


def cached[T](
    kind: str, key: object, make: Callable[[], T], nbytes: Callable[[T], int] = lambda _: DEFAULT_BYTES, keep: int = 2
) -> T:
    """The result of `make()`, which is called once for each kind and key. A ConfigError is raised again.

    Args:
        key: JSON values of everything that the result depends on; see :func:`select_specs`.
        nbytes: The memory of a result.
        keep: Entries of this kind that stay even if they exceed the budget.
    """
    entries = _entries[kind]
    text = cache_key(key)
    entry = entries.pop(text, None)
    if entry is None:
        try:
            value = make()
            entry = _Entry(value, None, nbytes(value))
        except ConfigError as error:
            entry = _Entry(None, error, DEFAULT_BYTES)
        while len(entries) >= keep and entry.nbytes + sum(other.nbytes for other in entries.values()) > BUDGET:
            del entries[next(iter(entries))]
    entries[text] = entry
    if entry.error is not None:
        raise ConfigError(entry.error.issues) from entry.error.__cause__
    result: T = entry.value
    return result


def select_specs(run: RunSpec, *names: str) -> list[object]:
    """The key of a result that depends on the task, the number of nodes, and the named fields of a run."""
    if "network" in names and uses_seed(run.network["topology"]):
        names = (*names, "seed")
    reads_ratings = is_observed_entries(run.model)  # the same data then give another task
    task = {key: value for key, value in run.task.items() if key != WHOLE_TEST_SET}  # added after loading
    return [task, run.network["nodes"], reads_ratings, *(getattr(run, name) for name in names)]


def cache_key(key: object) -> str:
    """A text that is equal for equal JSON values."""
    return json.dumps(key, sort_keys=True)


def list_cached(kind: str) -> frozenset[str]:
    """The :func:`cache_key` of every result of a kind."""
    return frozenset(text for text, entry in _entries[kind].items() if entry.error is None)


def clear_caches(*kinds: str) -> None:
    """Removes the entries of some kinds, or all: files and modules may have changed since the last experiment."""
    for kind in kinds or list(_entries):
        _entries.pop(kind, None)
    if not kinds:
        release_datasets()
        release_objects()
        fork_trials.clear()


at_end_of_calls(clear_caches)
