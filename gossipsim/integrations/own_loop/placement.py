"""The ranks of the job that train one model: a group of nodes, and the further ranks within each node.

DDP or FSDP may join the ranks of a node. Each of them then exchanges with its counterparts in the other nodes, through
a group of its own.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import nn

from gossipsim.experiments.execution.terminal import warn_about_launcher
from gossipsim.integrations.own_loop.elastic_team import ElasticTeam
from gossipsim.integrations.own_loop.parameters import UserParameters, get_local, is_sharded
from gossipsim.integrations.own_loop.team import (
    SHORT_TIMEOUT,
    FixedTeam,
    SingleRank,
    Team,
    get_group,
    list_job_ranks,
    locate_rank,
)
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.spec.given import is_instance
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.thread_binding import warn_about_binding
from gossipsim.world.transport import DEFAULT_TIMEOUT

_DDP_REMEDY = (
    "remove it, or limit it to the ranks of one node and pass the others as group=; for Accelerate, Trainer and "
    "Lightning, use gossipsim.integrations"
)

_SEVERAL_RANKS = (
    "max_age: the ranks of a node with DDP or FSDP would receive their messages at different steps; use 0, or one rank "
    "per node"
)


def is_ddp(module: object) -> bool:
    """Whether it is a DistributedDataParallel."""
    return is_instance(module, "torch.nn.parallel", "DistributedDataParallel")


class Placement:
    """The place of this rank in the job.

    Args:
        group: A process group or a DeviceMesh of one dimension with one rank of each node. None: all ranks.
        is_asynchronous: Whether ranks exchange at their own pace, so those of one node would drift apart.

    Attributes:
        job_rank: The rank of this process in the whole job.

    Raises:
        ConfigError: The group is invalid.
    """

    def __init__(self, group: Any, *, is_asynchronous: bool = False) -> None:
        self._is_asynchronous = is_asynchronous
        self._is_mesh = is_instance(group, "torch.distributed.device_mesh", "DeviceMesh")
        if self._is_mesh and group.ndim != 1:
            raise ConfigError(['group: expected one dimension of the DeviceMesh, such as mesh["node"]'])
        self._group = group.get_group() if self._is_mesh else group
        self._node, self._nodes = locate_rank(self._group)
        ranks = list_job_ranks(self._group)
        self.job_rank = ranks[self._node]
        self._other_nodes = set(ranks) - {self.job_rank}
        self._own_node = {self.job_rank}
        self._checked_ddp: int | None = None
        self._parameters: Sequence[nn.Parameter] = ()

    def check_model(self, model: nn.Module, parameters: UserParameters) -> None:
        """Finds the ranks that DDP or FSDP join with this one. Raises ConfigError if one belongs to another node."""
        self._parameters = parameters.trainable
        for ddp in filter(is_ddp, model.modules()):
            if problem := self.find_ddp_problem(ddp):
                raise ConfigError([f"model: {problem}"])
        meshes: set[Any] = {p.device_mesh for p in self._parameters if is_sharded(p)}  # type: ignore[attr-defined]
        if not all(self._join_node(mesh.mesh.flatten().tolist()) for mesh in meshes):
            problem = "FSDP shards it over several nodes, so their gradients would still be averaged"
            remedy = 'give fully_shard the mesh within a node, and pass the other dimension, such as group=mesh["node"]'
            raise ConfigError([f"model: {problem}; {remedy}"])
        if self._splits_asynchronous_node:
            raise ConfigError([_SEVERAL_RANKS])

    def find_ddp_problem(self, ddp: Any) -> str | None:
        """Why the model cannot be trained within this DistributedDataParallel; None if it can."""
        if id(ddp) != self._checked_ddp:
            trains_model = not set(map(id, ddp.parameters())).isdisjoint(map(id, self._parameters))
            if trains_model and not self._join_node(list_job_ranks(ddp.process_group)):
                return f"DistributedDataParallel would still average the gradients of all nodes; {_DDP_REMEDY}"
            if self._splits_asynchronous_node:
                return _SEVERAL_RANKS
            self._checked_ddp = id(ddp)
        return None

    @property
    def _splits_asynchronous_node(self) -> bool:
        return self._is_asynchronous and len(self._own_node) > 1

    def reaches_other_nodes(self, group: Any) -> bool:
        """Whether a process group has a rank of another node."""
        return not self._other_nodes.isdisjoint(list_job_ranks(group))

    def _join_node(self, ranks: Collection[int]) -> bool:
        """Counts ranks as part of this node, unless one of them is another node."""
        if not self._other_nodes.isdisjoint(ranks):
            return False
        self._own_node.update(ranks)
        return True

    @property
    def writes_records(self) -> bool:
        """Whether this is the first rank of node 0."""
        if self._is_mesh and len(self._own_node) == 1:  # its DDP has not been called yet
            return self.job_rank == 0
        return self._node == 0 and self.job_rank == min(self._own_node)

    def scale_to_job(self, nbytes: int) -> int:
        """The bytes of all ranks of the nodes, from those that this rank's group has sent."""
        own = sum(get_local(p).numel() for p in self._parameters)
        return round(nbytes * sum(map(self._count_node_numbers, self._parameters)) / own)

    def _count_node_numbers(self, p: Any) -> int:
        """The numbers of a parameter on all ranks of this node, with repetitions."""
        shards = 1
        if is_sharded(p):
            shards = math.prod(
                p.device_mesh.size(k) for k, place in enumerate(p.placements) if not place.is_replicate()
            )
        return int(p.numel()) * len(self._own_node) // shards

    def connect(self, device: torch.device, on_failure: str) -> Team:
        """Connects this rank with those of its group. Collective."""
        if self._nodes == 1:
            if get_group(self._group) is None:  # a group of one rank is the script's own choice
                warn_caller(warn_about_launcher())
            return SingleRank(device)
        if device.type not in ("cpu", "cuda"):
            raise ConfigError([f"model: nodes exchange only on CPUs and CUDA, but it is on {device}; move it there"])
        if device.type == "cpu" and self._node == 0:
            warn_caller(warn_about_binding())
        if on_failure != "continue":
            return FixedTeam(self._group, device, SHORT_TIMEOUT if self._is_asynchronous else DEFAULT_TIMEOUT)
        if len(self._own_node) > 1:
            raise ConfigError(['on_failure: nodes of several ranks cannot continue after a failure; use "raise"'])
        if int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > 1 and os.environ.get("LOCAL_RANK") == "0":
            text = "on_failure: torchrun ends all of its ranks if one fails; start one job per node instead"
            warn_caller([WarningText("launch-setup", text)])
        return ElasticTeam(self._group, device)
