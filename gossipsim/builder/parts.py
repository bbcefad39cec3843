""":class:`Parts`: the components of a run under their released names, for `gossipsim.testing` and users' trainers."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property, partial
from operator import attrgetter
from typing import Any

import torch

from gossipsim.algorithm.building import network_errors, seeded_build
from gossipsim.builder.build import assemble_components
from gossipsim.builder.facts import Facts
from gossipsim.builder.inspection import find_label_unit
from gossipsim.builder.node_config import build_node_config, choose_training_loss
from gossipsim.builder.preflight import add_implied_settings, add_node_files
from gossipsim.builder.probe import count_epoch_steps, depends_on_length, probe
from gossipsim.builder.run_objects import RunObjects, read_samples
from gossipsim.builder.tasks import load_task, task_key
from gossipsim.config import RunSpec
from gossipsim.config.build_errors import config_errors_at
from gossipsim.nodes import NodeConfig
from gossipsim.strategies import claims_of
from gossipsim.trainers.components import Components, SampleSets, get_schedule_unit
from gossipsim.utils.aliases import warn_deprecated

_ALGORITHM = ("strategy", "network", "links", "compressor", "byzantine")

_PATHS = {
    **{name: f"objects.algorithm.{name}" for name in (*_ALGORITHM, "claims", "steps", "rounds", "is_scheduled")},
    **{name: f"objects.data.{name}" for name in ("task", "partition", "shards", "hosting", "loaded_nodes")},
    **{name: f"facts.{name}" for name in ("config", "watched", "epoch_length")},
    "run": "objects.run",
    "trainer": "objects.trainer",
    "count": "objects.algorithm.nodes",
    "loader_order": "objects.data.order",
    "dtype": "objects.models.dtype",
    "model": "objects.models.build_model",
    "new_model": "objects.models.build_new_model",
    "load_initial_weights": "objects.models.load_initial_weights",
    "requires_grad": "objects.models.optimizer_traits.requires_grad",
    "tried": "facts.model",
    "traits": "facts.model.traits",
    "built_optimizer": "facts.optimizer",
    "oracles": "facts.optimizer.oracles",
    "course": "facts.schedule",
}
"""Member -> the attribute that it stands for."""

_COMPUTED: dict[str, Any] = {
    "data": lambda parts: load_task(parts.run),
    "task_key": lambda parts: task_key(parts._run),
    "labels_per": lambda parts: find_label_unit(parts.data),
    "schedule_every": lambda parts: get_schedule_unit(parts.run),
    "test_shards": lambda parts: parts.objects.data.split_test_set(),
    "training_loss": lambda parts: choose_training_loss(parts.objects, parts.facts),
    "traffic_claims": lambda parts: parts.objects.algorithm.find_traffic_claims(parts.facts.optimizer),
    "optimizer": lambda parts: partial(parts.objects.models.build_optimizer, parts.run),
    "count_epoch_steps": lambda parts: partial(count_epoch_steps, data=parts.objects.data, run=parts.objects.run),
    "costs": lambda parts: partial(parts.objects.algorithm.compute_costs, parts.facts.optimizer),
    "optimum": lambda parts: lambda: parts.components.optimum,
    "describe": lambda parts: lambda: dict(parts.components.description),
    "with_implied_settings": lambda parts: lambda: Parts(add_implied_settings(parts._run)),
    "with_node_files": lambda parts: lambda: Parts(add_node_files(parts._run)),
    "release_other_shards": lambda parts: lambda: None,  # the user's trainer may read any sample
    "depends_on_length": lambda parts: depends_on_length(parts._run, parts.objects.algorithm),
    "warnings": lambda parts: lambda: parts.components.description["warnings"],
}
"""Member -> the function that computes it. Methods are functions themselves."""

_DEPRECATED: dict[str, Any] = {
    "blame": config_errors_at,
    "building": seeded_build,
    "blame_network": network_errors,
    "of_network": str,
}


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

    def recipe(self, *, tried: bool = True) -> NodeConfig:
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
        if name in _DEPRECATED:
            warn_deprecated(f"gossipsim.builder.Parts.{name}", "gossipsim.config.build_errors")
            return _DEPRECATED[name]
        raise AttributeError(f"Parts has no attribute {name!r}")
