"""Checks that all ranks of a torchrun job have planned the same runs, and names the differences."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gossipsim.data.forms import PerNode
from gossipsim.spec.build import iter_specs
from gossipsim.spec.config import ConfigError, RunSpec
from gossipsim.spec.config.runs import hash_json, to_canonical_json
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.identity import digest_variables
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.spelling import spell_setting
from gossipsim.world import World


def require_same_runs(world: World, runs: Sequence[RunSpec]) -> None:
    """Compares the runs of every rank with the runs of rank 0. Collective.

    Raises:
        ConfigError: on every rank, naming the first rank that differs, and its settings, files, modules or objects.
    """
    descriptions = [run.key_fields | {"trainer": run.resolved()["trainer"]} for run in runs]  # with checkpoint_every
    digests = world.all_gather_text(hash_json(descriptions))
    differing = [rank for rank, digest in enumerate(digests) if digest != digests[0]]
    if not differing:
        return
    rank = differing[0]
    texts = world.all_gather_text(to_canonical_json(descriptions) if world.rank in (0, rank) else "")
    by_rank = world.all_gather_json(_describe_node_functions(descriptions) if world.rank in (0, rank) else {})
    differences = list_differences(json.loads(texts[0]), json.loads(texts[rank]), by_rank[0] | by_rank[rank])
    lines = [f"rank {rank} differs from rank 0 in {difference}" for difference in differences[:MAX_LISTED]]
    if differing[1:]:
        lines.append(f"further ranks that differ from rank 0: {', '.join(map(str, differing[1:]))}")
    raise ConfigError(lines)


def _describe_node_functions(descriptions: Sequence[dict[str, Any]]) -> NodeFunctions:
    functions = {}
    for path in set(find_object_paths(descriptions)):
        if isinstance(path.value, PerNode) and callable(path.value.data):
            functions[str(path)] = digest_variables(path.value.data)
    for spec in iter_specs(descriptions):  # in a configuration, the function is a param of PerNode
        if spec["class"].endswith(".PerNode"):
            for path in find_object_paths(spec["params"].get("data")):
                if callable(path.value) and path not in functions:
                    functions[str(path)] = digest_variables(path.value)
    return functions


def list_differences(
    expected: Sequence[dict[str, Any]], actual: Sequence[dict[str, Any]], functions: NodeFunctions | None = None
) -> list[str]:
    """The differences in the first run that is not as expected.

    >>> list_differences([{"network": {"nodes": 4}, "seed": 0}], [{"network": {"nodes": 8}, "seed": 0}])
    ['network.nodes: 8 instead of 4']
    """
    if len(expected) != len(actual):
        return [f"the number of runs: {len(actual)} instead of {len(expected)}"]
    by_run = (
        list(_compare_values((), first, second, functions or {}))
        for first, second in zip(expected, actual, strict=True)
    )
    return next(filter(None, by_run), [])


def _compare_values(path: tuple[str, ...], expected: Any, actual: Any, functions: NodeFunctions) -> Iterator[str]:
    if to_canonical_json(expected) == to_canonical_json(actual):
        return
    if path in (("files",), ("code",)):
        noun, expected, actual = "file" if path == ("files",) else "module", expected or {}, actual or {}
        for name in sorted(name for name in expected | actual if expected.get(name) != actual.get(name)):
            yield f"the {noun} {name}: it must have the same content on all machines"
    elif isinstance(expected, dict) and isinstance(actual, dict) and expected.get("class") == actual.get("class"):
        for name in expected | actual:
            yield from _compare_values((*path, name), expected.get(name), actual.get(name), functions)
    elif all(isinstance(spec, dict) and spec.get("class") in functions for spec in (expected, actual)):
        reason = _explain_node_function(functions[expected["class"]], functions[actual["class"]])
        yield f"{spell_setting('.'.join(path))}: {reason}"
    elif GIVEN in json.dumps([expected, actual]):
        remedy = "; for data that differs by machine, use gossipsim.per_node(function)" if path[-1] == "train" else ""
        yield f"{'.'.join(path)}: this Python object must have the same code and values on all ranks{remedy}"
    else:
        yield f"{spell_setting('.'.join(path))}: {_format_value(actual)} instead of {_format_value(expected)}"


def _explain_node_function(expected: Mapping[str, list[str]], actual: Mapping[str, list[str]]) -> str:
    names = sorted(name for name in {*expected, *actual} if expected.get(name) != actual.get(name))
    problem = "must have the same code and values"
    if names:
        problem = f"reads {', '.join(names[:MAX_LISTED])}, which must be equal"
    return f"the function of per_node {problem} on all ranks; load the data inside the function, by the node's ID"


def _format_value(value: Any) -> str:
    if isinstance(value, dict) and "class" in value:
        return str(value["class"])
    return "no value" if value is None else json.dumps(value)


MAX_LISTED = 5
"""Maximum number of differences that are listed."""

NodeFunctions = Mapping[str, Mapping[str, list[str]]]
"""Class path of a `per_node(function)` -> the digests of the variables that the function reads, by name."""
