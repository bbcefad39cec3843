""":class:`Parts`: a flat view of a run's components, for the laws, the benchmarks and users' trainers."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property, partial
from operator import attrgetter
from typing import Any

import torch

from gossipsim.experiments.builder.build import assemble_components
from gossipsim.experiments.builder.facts import Facts, RunObjects, read_samples
from gossipsim.experiments.builder.node_config import build_node_config, choose_training_loss
from gossipsim.experiments.builder.probe import count_epoch_steps, probe
from gossipsim.experiments.builder.tasks import load_task
from gossipsim.nodes import NodeConfig
from gossipsim.spec.config import RunSpec
from gossipsim.strategies.strategy import claims_of
from gossipsim.trainers.components import Components, SampleSets, get_schedule_unit

_ALGORITHM = ("strategy", "network", "links", "compressor", "byzantine")

_PATHS = {
    **{name: f"objects.algorithm.{name}" for name in (*_ALGORITHM, "claims", "steps", "rounds")},
    **{name: f"objects.data.{name}" for name in ("task", "shards")},
    **{name: f"facts.{name}" for name in ("config", "watched", "epoch_length")},
    "run": "objects.run",
    "trainer": "objects.trainer",
    "count": "objects.algorithm.nodes",
    "dtype": "objects.models.dtype",
    "model": "objects.models.build_model",
    "traits": "facts.model.traits",
    "oracles": "facts.optimizer.oracles",
}
"""Member -> the attribute that it stands for."""

_COMPUTED: dict[str, Any] = {
    "data": lambda parts: load_task(parts.run),
    "schedule_every": lambda parts: get_schedule_unit(parts.run),
    "training_loss": lambda parts: choose_training_loss(parts.objects, parts.facts),
    "traffic_claims": lambda parts: parts.objects.algorithm.find_traffic_claims(parts.facts.optimizer),
    "optimizer": lambda parts: partial(parts.objects.models.build_optimizer, parts.run),
    "count_epoch_steps": lambda parts: partial(count_epoch_steps, data=parts.objects.data, run=parts.objects.run),
    "costs": lambda parts: partial(parts.objects.algorithm.compute_costs, parts.facts.optimizer),
    "optimum": lambda parts: lambda: parts.components.optimum,
    "describe": lambda parts: lambda: dict(parts.components.description),
    "warnings": lambda parts: lambda: parts.components.description["warnings"],
}
"""Member -> the function that computes it. Methods are functions themselves."""


class Parts:
    """The parts of one run, such as `task`, `shards`, `strategy`, `network`, `model()` and `optimizer(model)`.

    A trainer's `fit` gets them. Members that it assigns are used if it passes them on to `SupervisedTrainer.fit`.

    Raises:
        ConfigError: from the first member that is read, if the run is invalid.
    """

    def __init__(self, run: RunSpec) -> None:
        self._run = run

    @cached_property
    def _probed(self) -> tuple[RunObjects, Facts]:
        return probe(self._run)

    @property
    def objects(self) -> RunObjects:
        """The objects of the run, with the members that were assigned."""
        objects = self._probed[0]
        assigned = vars(self)
        algorithm = replace(objects.algorithm, **{name: assigned[name] for name in _ALGORITHM if name in assigned})
        if "strategy" in assigned:
            algorithm = replace(algorithm, claims=claims_of(algorithm.strategy))
        data = replace(objects.data, **{name: assigned[name] for name in ("task", "shards") if name in assigned})
        return replace(objects, algorithm=algorithm, data=data)

    @property
    def facts(self) -> Facts:
        return self._probed[1]

    @property
    def components(self) -> Components:
        return assemble_components(self.objects, self.facts)

    def recipe(self) -> NodeConfig:
        """How the nodes are built and trained."""
        return build_node_config(self.objects, self.facts)

    def tensors(self, device: torch.device, dtype: torch.dtype) -> SampleSets:
        """(inputs, targets) of the training set, and of the held-out sets by name."""
        return read_samples(self.objects).to(device, dtype)

    def __getattr__(self, name: str) -> Any:
        if name in _PATHS:
            return attrgetter(_PATHS[name])(self)
        if name in _COMPUTED:
            return _COMPUTED[name](self)
        raise AttributeError(f"Parts has no attribute {name!r}")
