"""The model that a run reports, and the nodes that its metrics cover."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from gossipsim.engines.outside_row import find_unequal
from gossipsim.mixing.averaging import average_masked
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import join_buffers, read_persistent_buffers
from gossipsim.trainers.algorithm.server_model import insert_server_model
from gossipsim.trainers.buffers import ATTRIBUTE_PREFIX, BUFFER_PREFIX, read_hosted_attributes
from gossipsim.trainers.evaluation_plan import EvaluationPlan
from gossipsim.trainers.metrics import EvaluationModel, all_gather_json


def compute_mean(values: NDArray[np.float64]) -> float:
    """`values.mean()` at a fraction of its overhead."""
    return float(np.add.reduce(values)) / len(values)


class ReportedModel:
    """The model that metrics such as `test_loss` describe: the mean of the reported nodes, or the server's model.

    Callbacks, records and the result all get it from here. Its methods are collective.

    Attributes:
        honest_ids: The nodes that are not attackers.
        has_personal_models: Whether the nodes never approach their averaged model.
        model: The module that evaluations run, at any row.
    """

    def __init__(self, nodes: Nodes, plan: EvaluationPlan) -> None:
        self.nodes = nodes
        self.world = nodes.world
        self.plan = plan
        self.honest_ids: list[int] = self.select_honest(torch.arange(self.world.nodes)).tolist()
        self.has_personal_models = self.world.nodes > 1 and (plan.is_isolated or bool(plan.personal))
        self.model = EvaluationModel(nodes)
        self._starts_with_buffers = bool(read_persistent_buffers(nodes.template))  # later, the ranks may disagree

    @property
    def mask(self) -> Mask | None:
        """Mask (N,) of the nodes that make the averaged model and count in `consensus`. None: all."""
        honest = self.plan.honest
        present = self._present_nodes
        if present is None:
            return honest
        if honest is None:
            return present
        if (honest & present).any():
            return honest & present
        # Only attackers are online. They hold a server's model, too, but their own models are of no interest.
        return present if self.follows_server else honest

    @property
    def follows_server(self) -> bool:
        """Whether the run has a server, and clients that can miss its model."""
        return self.plan.presence is not None and self.plan.presence.has_server

    @property
    def _present_nodes(self) -> Mask | None:
        return None if self.plan.presence is None else self.plan.presence.find_nodes()

    @property
    def _first_present_node(self) -> int:
        """The node whose numeric attributes the reported model has."""
        present = self._present_nodes
        return 0 if present is None else int(present.argmax())

    def select_reported(self, values: torch.Tensor) -> torch.Tensor:
        """Selects the reported nodes from the values of all N nodes. Not collective."""
        mask = self.mask
        return values if mask is None else values[torch.from_numpy(mask)]

    def select_honest(self, values: torch.Tensor) -> torch.Tensor:
        """The values of the honest nodes, from those of all N nodes. Not collective."""
        return values if self.plan.honest is None else values[torch.from_numpy(self.plan.honest)]

    def gather_per_node(self, values: torch.Tensor) -> torch.Tensor:
        """Gathers one number per hosted node, (n,), into one per node, (N,) float64."""
        values = values.to("cpu", torch.float64)
        return values if self.world.size == 1 else self.world.all_gather(values[:, None], self.world.nodes)[:, 0]

    def describe(self) -> dict[str, Any]:
        """The fields of summary.json that say which model is reported, if not the mean of all nodes."""
        description: dict[str, Any] = {}
        if self.plan.server_model is not None:
            description["server_model"] = self.plan.server_model
        reported = self.mask
        if self._present_nodes is not None and reported is not None:
            description["reported_nodes"] = np.flatnonzero(reported).tolist()
        if self.follows_server and not self.nodes.step_clock.is_within_round:
            description["reported_model"] = "server"
        elif "reported_nodes" in description:
            description["reported_model"] = "present nodes"
        return description

    def describe_statistics(self) -> dict[str, Any]:
        """The fields of summary.json that name the buffers that training changes, and say if the nodes agree on them.

        There are none if the nodes' models are personal.
        """
        if not self._starts_with_buffers or self.world.nodes == 1 or self.has_personal_models:
            return {}
        names = self.nodes.shared_buffers
        if not names:
            return {}
        hosted = self.nodes.engine.buffers() if len(self.nodes) else []
        digests = [_digest_buffers(buffers, names) for buffers in hosted]
        by_node = self.select_reported(self.gather_per_node(torch.tensor(digests, dtype=torch.float64)))
        statistics = "local" if len(torch.unique(by_node)) > 1 else "equal"
        return {"running_statistics": statistics, "changing_buffers": names}

    @property
    def is_model_mean_of_nodes(self) -> bool:
        """Whether the reported model is always the mean of all honest nodes, and so follows from their stored rows."""
        return self.plan.server_model is None and self.plan.presence is None

    @property
    def shared_columns(self) -> list[slice] | None:
        """The columns that count in `consensus`; None without personal parameters."""
        if not self.plan.personal:
            return None
        return list(self.plan.personal.find_columns(self.nodes.layout, shared=True))

    def mean(self, X: torch.Tensor) -> torch.Tensor:
        """The mean of the reported nodes' rows: (n, d) -> (d,)."""
        return average_masked(self.world, X, self.mask)

    def select_model(self, X: torch.Tensor) -> torch.Tensor:
        """A row (d,) or rows (n, d) of the nodes, or the server's model in their place if the strategy names one."""
        return insert_server_model(X, self.nodes, self.plan.server_model, self.plan.personal)

    def model_at(self, row: torch.Tensor) -> nn.Module:
        """The model for evaluations, with these parameters and the mean of the nodes' buffers."""
        self.model.move_to(row)
        self.model.load_mean_buffers(self.mask, self._first_present_node)
        return self.model.module

    def gather_model(self) -> dict[str, torch.Tensor]:
        """Copies of the reported model's tensors, by their names in parameters.npz."""
        model = {"params": self.select_model(self.mean(self.nodes.X)).to("cpu", copy=True)}
        model |= {f"{BUFFER_PREFIX}{name}": buffer for name, buffer in self.mean_buffers().items()}
        return model | {name: values[self._first_present_node] for name, values in self.changed_attributes().items()}

    def mean_buffers(self) -> dict[str, torch.Tensor]:
        """Copies of the averaged model's buffers, and of those frozen parameters that training has changed."""
        self.model.load_mean_buffers(self.mask, self._first_present_node)
        layout = self.nodes.layout
        initial = layout.buffers_of(self.nodes.config.initial_model(0, self.world.device)) if layout.frozen else {}
        buffers = layout.buffers_of(self.model.module)
        unchanged = layout.frozen - find_unequal({name: initial[name] for name in layout.frozen}, [buffers])
        return {name: value.to("cpu", copy=True) for name, value in buffers.items() if name not in unchanged}

    def changed_attributes(self) -> dict[str, torch.Tensor]:
        """The numeric attributes of modules that training has changed, (N,) each, by their names in parameters.npz."""
        by_node = (
            all_gather_json(self.world, read_hosted_attributes(self.nodes)) if self.nodes.config.user_code else [{}]
        )
        columns = {name: [attributes.get(name, value) for attributes in by_node] for name, value in by_node[0].items()}
        return {
            f"{ATTRIBUTE_PREFIX}{name}": torch.from_numpy(np.array(values))
            for name, values in columns.items()
            if set(values) != {self.model.initial_attributes.get(name)}
        }


def _digest_buffers(buffers: Mapping[str, torch.Tensor], names: Sequence[str]) -> int:
    return zlib.crc32(
        b"".join(join_buffers([buffers[name]]).cpu().numpy().tobytes() for name in names if name in buffers)
    )
