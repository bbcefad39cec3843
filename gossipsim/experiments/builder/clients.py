"""The names of a run's nodes, and partitions that list the samples of each client."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

from gossipsim.data.assigned import ByColumn, FromFile
from gossipsim.data.owner_files import peek_partition
from gossipsim.data.problem import Problem
from gossipsim.spec.build import iter_specs
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.introspection.identity import have_same_identity
from gossipsim.tasks.functions import FunctionTask
from gossipsim.tasks.least_squares import LeastSquares
from gossipsim.tasks.markov_text import MarkovTextTask
from gossipsim.tasks.matrix_completion import MatrixCompletionTask
from gossipsim.tasks.node_files import is_per_node_path
from gossipsim.utils.text import did_you_mean
from gossipsim.world.hosting import PLACEHOLDER

LISTED_CLIENTS = "listed_clients"
"""The attribute with the clients' names, of a function that stands for lists of indices."""


def list_node_names(run: RunSpec, task: Any, partition: Any) -> list[str]:
    """The name of each node's client or file. Empty if the data has none."""
    nodes = run.network["nodes"]
    if nodes == 1:
        return []
    for spec in iter_specs(run.task):
        if is_per_node_path(path := spec["params"].get("path", spec["params"].get("train"))):
            return [path.replace(PLACEHOLDER, str(node)) for node in range(nodes)]
    return list_client_names(task, partition)


def list_client_names(task: Any, partition: Any) -> list[str]:
    """The names that the user has given to the clients."""
    if isinstance(partition, FromFile) and not Problem(task).node_names:
        return list(peek_partition(partition.path).names)
    return list(map(str, Problem(task).node_names or _find_listed_clients(partition) or ()))


def find_node(name: str, names: Sequence[str]) -> int:
    """The node of a client. Raises ValueError for an unknown name."""
    if name in names:
        return names.index(name)
    if not names:
        raise ValueError(f"no node is named {name!r}: the nodes of this run have only numbers")
    raise ValueError(f"no node is named {name!r}{did_you_mean(name, names)}; there are {abbreviate_names(names)}")


def has_data_per_node(task: Any, partition: Any) -> bool:
    """Whether the user has decided which node gets which data. `partition` is None if the task has its own shards."""
    if isinstance(task, FunctionTask) and _has_one_objective(task):
        return False
    if partition is None:
        return not isinstance(task, LeastSquares | MarkovTextTask | MatrixCompletionTask)  # these make up their shards
    return isinstance(partition, ByColumn) or lists_samples(partition)


def _has_one_objective(task: FunctionTask) -> bool:
    """Whether all nodes share one function without data. Each may have its own copy or wrapper of it."""
    first = task.objectives[0]
    for objective in task.objectives:
        if objective.has_data:
            return False
        for part, other in zip(objective.parts, first.parts, strict=True):
            # Comparing identities reads all arrays that the function holds, so it comes last.
            if _unwrap_function(part) is not _unwrap_function(other) and not have_same_identity(part, other):
                return False
    return True


def _unwrap_function(function: Any) -> object:
    """The user's function inside our adapters. The user's own wrappers stay, since they may differ by node."""
    return inspect.unwrap(function, stop=lambda wrapper: not type(wrapper).__module__.startswith("gossipsim."))


def lists_samples(partition: Any) -> bool:
    """Whether the user has listed the samples of each client, in memory or in a file."""
    return isinstance(partition, FromFile) or _find_listed_clients(partition) is not None


def explain_renumbering(run: RunSpec, partition: Any) -> str | None:
    """A warning if saved indices meet a held-out share, which renumbers the samples."""
    if not lists_samples(partition):
        return None
    for spec in iter_specs(run.task):
        for role in ("test", "val"):
            if isinstance(share := spec["params"].get(role), float) and share:
                return (
                    f"the indices count only the samples that remain after {role}={share}; if they count all samples, "
                    f"pass a separate set as {role}, or the clients' data with gossipsim.per_node"
                )
    return None


def _find_listed_clients(partition: Any) -> tuple[str, ...] | None:
    return getattr(getattr(partition, "__wrapped__", None), LISTED_CLIENTS, None)
