"""Whether a run meets the conditions of a `where`."""

import re
from collections.abc import Mapping
from typing import Any

from gossipsim.results.cells import Run
from gossipsim.results.files import LABELS
from gossipsim.utils.containers import get_nested


def run_matches(run: Run, key: str, wanted: str | float, *, numbered: bool = False) -> bool:
    """Whether a run's `key` (a label, "seed", or a dotted path into its configuration) is what is wanted.

    A spec is named by its display name, its class path, or the last part of that.

    Args:
        numbered: whether "SGD" also names "SGD #2", which was given the same name.
    """
    candidates: list[Any] = [run.labels[key]] if key in LABELS else []
    if key == "seed":
        candidates.append(run.seed)
    if key in run.swept:
        candidates += [run.swept[key], run.swept_labels.get(key)]
    candidates.append(get_nested(run.spec, key))
    names = {name for candidate in candidates for name in _list_aliases(candidate)}
    return wanted in names or (numbered and wanted in {re.sub(r" #\d+$", "", str(name)) for name in names})


def run_matches_all(run: Run, where: Mapping[str, Any], *, numbered: bool = False) -> bool:
    """Whether a run meets all conditions of :func:`run_matches`."""
    return all(run_matches(run, key, value, numbered=numbered) for key, value in where.items())


def _list_aliases(value: object) -> list[Any]:
    if isinstance(value, Mapping):
        path = str(value.get("class", ""))
        return [value.get("name"), path, path.rpartition(".")[2]]
    if isinstance(value, str):
        return [value, value.rpartition(".")[2]]
    return [value] if isinstance(value, int | float) else []
