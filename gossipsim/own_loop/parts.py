"""The parts of a run in the user's own loop: planned, built and checked like those of any other run."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import zip_longest
from typing import Any, NamedTuple

import networkx as nx
import torch
from torch import nn
from torch.optim import Optimizer

from gossipsim.api.arguments import Sweep, convert_topology, convert_weights, get_script_name, reword_for_caller
from gossipsim.builder import Parts
from gossipsim.builder.cache import BuildCache
from gossipsim.builder.models import abbreviate_names
from gossipsim.builder.preflight import check_algorithm
from gossipsim.builder.warnings import collect_algorithm_warnings
from gossipsim.caller import preserve_process
from gossipsim.config import ConfigError, Plan, plan
from gossipsim.config.names import format_spec
from gossipsim.config.runs import strip_names, to_canonical_json
from gossipsim.given import find_object_paths, is_instance
from gossipsim.introspection.identity import identify_object
from gossipsim.network import Network
from gossipsim.nodes import list_trainable_parameters
from gossipsim.objects.optimizers import describe_optimizer, list_parameters
from gossipsim.own_loop.placeholders import OwnData


class Settings(NamedTuple):
    """The arguments of :class:`~gossipsim.Decentralized`."""

    strategy: Any
    topology: Any
    mixing: Any
    compression: Any
    steps: int | None
    seed: int
    on_failure: str
    samples: int | None
    name: str | None


class LoopParts(Parts):
    """The parts around a model and an optimizer that the user trains.

    Attributes:
        plan: The plan of the run, for its records.
        notes: Its warnings.
    """

    def __init__(self, planned: Plan, model: nn.Module, optimizer: Optimizer, settings: Settings) -> None:
        self.plan, self.settings, self._model, self._optimizer = planned, settings, model, optimizer
        self.notes: list[str] = []
        super().__init__(planned.runs[0], BuildCache())

    def model(self) -> nn.Module:
        return self._model

    def new_model(self) -> nn.Module:
        return self._model

    def optimizer(self, model: nn.Module) -> tuple[Optimizer, None]:
        return self._optimizer, None

    @property
    def steps(self) -> int | None:
        return self.settings.steps

    @property
    def dtype(self) -> torch.dtype:
        return list_trainable_parameters(self._model)[0].dtype

    @cached_property
    def task(self) -> Any:
        return OwnData()

    @cached_property
    def network(self) -> Network:
        """One node has no graph, so a script with a graph of several nodes also runs as a single process."""
        return Network(1, nx.empty_graph(1), name="one node") if self.count == 1 else super().network

    @cached_property
    def partition(self) -> None:
        return None


def build_parts(model: nn.Module, optimizer: Optimizer, settings: Settings, nodes: int) -> LoopParts:
    """The checked parts.

    Raises:
        ConfigError: naming the invalid arguments.
    """
    if problems := [*_find_argument_problems(model, optimizer, settings)]:
        raise ConfigError(problems)
    try:
        with preserve_process():
            parts = LoopParts(plan(_write_config(model, optimizer, settings, nodes)), model, optimizer, settings)
            check_algorithm(parts)
            if problems := [*_find_strategy_problems(parts)]:
                raise ConfigError(problems)
            warnings = [*collect_algorithm_warnings(parts, optimizer), *_warn_arguments(parts, optimizer)]
    except ConfigError as error:
        raise ConfigError([_reword(line, optimizer) for line in error.errors]) from None
    parts.notes = [_reword(line, optimizer) for line in warnings]
    return parts


def _reword(line: str, optimizer: Optimizer) -> str:
    """An error or a warning in the terms of the arguments."""
    line = reword_for_caller(line).replace(f"{__package__}.OwnOptimizer", type(optimizer).__name__)
    return line.replace("seeds[0]", "seed")


def find_device(model: nn.Module) -> torch.device:
    """The device of a model whose trainable parameters can form a row.

    Raises:
        ConfigError: They cannot.
    """
    if not isinstance(model, nn.Module):
        raise ConfigError([f"model: expected a torch.nn.Module, got a {type(model).__name__}"])
    if is_instance(model, "torch.nn.parallel", "DistributedDataParallel"):
        raise ConfigError(["model: DistributedDataParallel would still average the gradients; pass the plain model"])
    if not (parameters := list_trainable_parameters(model)):
        raise ConfigError(["model: it has no trainable parameters"])
    if any(isinstance(p, nn.UninitializedParameter) for p in parameters):
        raise ConfigError(["model: its lazy layers have no parameters yet; call it once on a batch first"])
    if len(kinds := sorted({f"{p.dtype} on {p.device}" for p in parameters})) > 1:
        raise ConfigError([f"model: trainable parameters must have one type and device, got {' and '.join(kinds)}"])
    return parameters[0].device


def _find_argument_problems(model: nn.Module, optimizer: Any, settings: Settings) -> Iterator[str]:
    if not (hasattr(optimizer, "param_groups") and hasattr(optimizer, "step")):
        yield f"optimizer: expected the optimizer of the model, got {optimizer!r}"
    elif not set(list_parameters(optimizer)) & set(model.parameters()):
        yield "optimizer: none of its parameters belongs to the model"
    if settings.on_failure not in ("raise", "continue"):
        yield f'on_failure: expected "raise" or "continue", got {settings.on_failure!r}'
    for name, value in settings._asdict().items():
        if isinstance(value, Sweep):
            yield f"{name} cannot be a sweep; run the script once for each value"
        elif name in ("steps", "samples") and value is not None and not (isinstance(value, int) and value > 0):
            yield f"{name}: expected a positive integer, got {value!r}"


def _find_strategy_problems(parts: LoopParts) -> Iterator[str]:
    name, claims, settings = format_spec(parts.run.strategy), parts.claims, parts.settings
    if claims.sarah is not None:
        yield f"strategy: {name} needs gradients on whole shards, which your loop does not compute; use gs.train"
    if claims.by_samples and settings.samples is None:
        yield f"samples: {name} weights nodes by their samples; pass the number of this node's samples"
    if settings.on_failure == "continue" and "reliable" in claims.needs:
        yield (
            f'on_failure: {name} requires reliable links; use "raise", or a strategy that tolerates failures, such as '
            "LocalThenGossip"
        )


def _warn_arguments(parts: LoopParts, optimizer: Optimizer) -> Iterator[str]:
    if parts.settings.samples is not None and not parts.claims.by_samples:
        yield "samples: has no effect, because the strategy gives all nodes the same weight"
    own = set(map(id, parts.model().parameters()))
    if parts.count > 1 and (outside := sum(id(p) not in own for p in list_parameters(optimizer))):
        yield f"optimizer: {outside} of its parameters are not part of the model, so they are not exchanged"


def _write_config(model: nn.Module, optimizer: Optimizer, settings: Settings, nodes: int) -> dict[str, Any]:
    model_name, optimizer_name = type(model).__name__, describe_optimizer(optimizer)
    model_params = {"description": model_name, "parameters": sum(p.numel() for p in list_trainable_parameters(model))}
    network = {"nodes": nodes, "topology": convert_topology(settings.topology)}
    if settings.mixing is not None:
        network["weights"] = convert_weights(settings.mixing)
    if settings.compression is not None:
        network["compression"] = settings.compression
    task = {
        "task": {"class": f"{__package__}.OwnData", "name": "data"},
        "models": [{"class": f"{__package__}.OwnModel", "params": model_params, "name": model_name}],
        "optimizers": [
            {"class": f"{__package__}.OwnOptimizer", "params": {"description": optimizer_name}, "name": optimizer_name}
        ],
    }
    return {
        "name": settings.name or get_script_name(),
        "tasks": [task],
        "trainer": {"class": f"{__package__}.OwnLoop", "params": {"steps": settings.steps}},
        "network": network,
        "strategy": settings.strategy,
        "seeds": [settings.seed],
    }


# The settings that all ranks must share


def describe_settings(parts: LoopParts) -> dict[str, list[str]]:
    """Each setting as a list of texts. The first one that differs between two ranks is reported."""
    run, model = parts.run, parts.model()
    specs = {"strategy": run.strategy, "topology": run.network["topology"], "mixing": run.network["weights"]}
    settings = {name: _describe_spec(spec) for name, spec in specs.items()}
    settings["compression"] = _describe_spec(run.network["compression"]) if "compression" in run.network else ["None"]
    tensors = [
        f"{'' if tensor.requires_grad else 'fixed '}{name} {tuple(tensor.shape)} {tensor.dtype}"
        for name, tensor in (*model.named_parameters(), *model.named_buffers())
    ]
    numbers = {"steps": parts.steps, "seed": run.seed, "on_failure": parts.settings.on_failure}
    weights = parts.network.matrix(0).tocoo()
    edges = hashlib.sha256(repr([weights.row.tolist(), weights.col.tolist()]).encode()).hexdigest()[:12]
    settings["topology"].append(f"edges with the checksum {edges}")
    return settings | {"model": tensors} | {name: [repr(value)] for name, value in numbers.items()}


def _describe_spec(spec: Mapping[str, Any]) -> list[str]:
    """The name of a part, and the checksum of all that defines it."""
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
