"""Compares the settings that all ranks must share, and names those that differ."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Any

from torch import nn

from gossipsim.integrations.own_loop.settings import Setup
from gossipsim.nodes.buffers import list_caches
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.config.runs import strip_names, to_canonical_json
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.identity import identify_object

_ARGUMENT = re.compile(r"(\w+)=([^(),]+)")


def describe_settings(setup: Setup) -> dict[str, list[str]]:
    """Each setting as a list of strings. The first string that differs between two ranks is reported."""
    model = setup.model
    network = setup.algorithm.network_spec
    specs = {"strategy": setup.algorithm.strategy_spec, "topology": network["topology"], "mixing": network["weights"]}
    settings = {name: _describe_spec(spec) for name, spec in specs.items()}
    settings["compression"] = _describe_spec(network["compression"]) if "compression" in network else ["None"]
    tensors = [
        f"{'' if tensor.requires_grad else 'fixed '}{name} {tuple(tensor.shape)} {tensor.dtype}"
        + (" (personal)" if name in setup.personal.names else "")
        for name, tensor in (*model.named_parameters(), *model.named_buffers())
    ]
    tensors = drop_caches(tensors, model)
    numbers = {"steps": setup.settings.steps, "seed": setup.algorithm.seed, "on_failure": setup.settings.on_failure}
    numbers |= {"max_age": setup.settings.max_age, "trace": "no folder" if setup.settings.trace is None else "a folder"}
    weights = setup.algorithm.network.matrix(0).tocoo()
    edges = hashlib.sha256(repr([weights.row.tolist(), weights.col.tolist()]).encode()).hexdigest()[:12]
    settings["topology"].append(f"edges with the checksum {edges}")
    return settings | {"model": tensors} | {name: [repr(value)] for name, value in numbers.items()}


def list_trainable_names(settings: Mapping[str, list[str]]) -> list[str]:
    """The names of the trainable parameters in a result of :func:`describe_settings`."""
    return [text.partition(" (")[0] for text in settings["model"] if not text.startswith("fixed ")]


def drop_caches(tensors: list[str], model: nn.Module) -> list[str]:
    """The setting "model" without the non-persistent buffers, which may differ between ranks and runs."""
    prefixes = tuple(f"fixed {name} (" for name in list_caches(model))
    return [text for text in tensors if not text.startswith(prefixes)]


def _describe_spec(spec: Mapping[str, Any]) -> list[str]:
    """The name of a part, and the checksum of its definition."""
    definition = to_canonical_json(strip_names(spec))
    for path in find_object_paths(spec):
        if identify_object(path.value).unknown:  # its path is random
            definition = definition.replace(path, "")
    name = format_spec(spec if find_object_paths(spec["class"]) else strip_names(spec))
    return [name, f"{name} with the checksum {hashlib.sha256(definition.encode()).hexdigest()[:12]}"]


def find_differences(ours: Mapping[str, list[str]], theirs: Mapping[str, list[str]]) -> Iterator[tuple[str, str, str]]:
    """The settings that differ, as (name, our value, their value)."""
    for name, texts in ours.items():
        pairs = zip_longest(texts, theirs[name], fillvalue="nothing more")
        if difference := next((pair for pair in pairs if pair[0] != pair[1]), None):
            yield name, *difference


def contradicts(saved: str, current: str) -> bool:
    """Whether the names of two parts have other classes, or other values for an argument that both show.

    >>> contradicts("CHOCO(compressor=RandK, gamma=0.5)", "CHOCO(compressor=RandK(k=5), gamma=0.5)")
    False
    >>> contradicts("LocalSGD(local_steps=5)", "LocalSGD(local_steps=50)"), contradicts("ring", "star")
    (True, True)
    """
    if saved.partition("(")[0] != current.partition("(")[0]:
        return True
    arguments = _ARGUMENT.findall(current.lower())  # an object's name has True, and a spec's has true
    names = {name for name, _ in arguments}
    return any(pair[0] in names and pair not in arguments for pair in _ARGUMENT.findall(saved.lower()))


def check_agreement(posted: Mapping[int, str]) -> None:
    """Checks that the ranks have posted equal settings, as JSON, and no errors.

    Raises:
        ConfigError: naming the errors of other ranks, or the first rank that differs and each difference.
    """
    by_rank = {rank: json.loads(text) for rank, text in sorted(posted.items())}
    if failed := [rank for rank, settings in by_rank.items() if "errors" in settings]:
        ranks = abbreviate_names([f"rank {rank}" for rank in failed])
        raise ConfigError([f"on {ranks}: {line}" for line in by_rank[failed[0]]["errors"]])
    first = min(by_rank)
    for rank, settings in by_rank.items():
        if differences := list(find_differences(by_rank[first], settings)):
            raise ConfigError(
                [f"{name}: rank {first} has {ours}, but rank {rank} has {theirs}" for name, ours, theirs in differences]
            )
