"""Checks that all ranks of a torchrun job have planned the same runs, and names what differs."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from gossipsim.config import ConfigError, RunSpec
from gossipsim.config.runs import hash_json, to_canonical_json
from gossipsim.world import World

MAX_LISTED = 5
"""Maximum number of differences that are listed."""

_OBJECT_PREFIX = "gossipsim.given."


def require_same_runs(world: World, runs: Sequence[RunSpec]) -> None:
    """Compares the runs of every rank with those of rank 0. Collective.

    Raises:
        ConfigError: on every rank, naming the first rank that differs, and its settings, files, modules or objects.
    """
    descriptions = [run.deciding | {"trainer": run.resolved()["trainer"]} for run in runs]  # with checkpoint_every
    digests = world.all_gather_text(hash_json(descriptions))
    differing = [rank for rank, digest in enumerate(digests) if digest != digests[0]]
    if not differing:
        return
    rank = differing[0]
    texts = world.all_gather_text(to_canonical_json(descriptions) if world.rank in (0, rank) else "")
    differences = list_differences(json.loads(texts[0]), json.loads(texts[rank]))[:MAX_LISTED]
    lines = [f"rank {rank} differs from rank 0 in {difference}" for difference in differences]
    if differing[1:]:
        lines.append(f"further ranks that differ from rank 0: {', '.join(map(str, differing[1:]))}")
    raise ConfigError(lines)


def list_differences(expected: Sequence[dict[str, Any]], actual: Sequence[dict[str, Any]]) -> list[str]:
    """The differences in the first run that is not as expected.

    >>> list_differences([{"network": {"nodes": 4}, "seed": 0}], [{"network": {"nodes": 8}, "seed": 0}])
    ['network.nodes: 8 instead of 4']
    """
    if len(expected) != len(actual):
        return [f"the number of runs: {len(actual)} instead of {len(expected)}"]
    by_run = (list(_compare_values((), *pair)) for pair in zip(expected, actual, strict=True))
    return next(filter(None, by_run), [])


def _compare_values(path: tuple[str, ...], expected: Any, actual: Any) -> Iterator[str]:
    if to_canonical_json(expected) == to_canonical_json(actual):
        return
    if path in (("files",), ("code",)):
        noun, expected, actual = "file" if path == ("files",) else "module", expected or {}, actual or {}
        for name in sorted(name for name in expected | actual if expected.get(name) != actual.get(name)):
            yield f"the {noun} {name}: it must have the same content on all machines"
    elif isinstance(expected, dict) and isinstance(actual, dict) and expected.get("class") == actual.get("class"):
        for name in expected | actual:
            yield from _compare_values((*path, name), expected.get(name), actual.get(name))
    elif _OBJECT_PREFIX in json.dumps([expected, actual]):
        remedy = "; for data that differs by machine, use gossipsim.per_node(function)" if path[-1] == "train" else ""
        yield f"{'.'.join(path)}: this Python object must have the same code and values on all ranks{remedy}"
    else:
        yield f"{'.'.join(path)}: {_format_value(actual)} instead of {_format_value(expected)}"


def _format_value(value: Any) -> str:
    if isinstance(value, dict) and "class" in value:
        return str(value["class"])
    return "no value" if value is None else json.dumps(value)
