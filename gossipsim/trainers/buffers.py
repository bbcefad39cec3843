"""Buffers and frozen parameters of the nodes' models: how they are averaged, and stored next to the rows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from numpy.typing import NDArray

from gossipsim.engines.node import read_attributes
from gossipsim.mixing.averaging import average_masked
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import join_buffers, view_as_real
from gossipsim.world import World

BUFFER_PREFIX = "beside."
"""Prefix of their names in parameters.npz."""

ATTRIBUTE_PREFIX = "attribute."
"""Prefix of numeric attributes of the user's modules in parameters.npz."""

BEST_PREFIX = "best."
"""Prefix of the arrays of the best model in parameters.npz."""

BEST_NODES_PREFIX = "best_nodes."
"""Prefix of the arrays of all nodes at the best evaluation."""

SERVER_PREFIX = "server."
"""Prefix of the arrays of the reported model, if a `server_model` or absences make it differ from the nodes' mean."""

Arrays = dict[str, NDArray[Any]]


def list_stored_buffers(nodes: Nodes) -> list[dict[str, torch.Tensor]]:
    """The buffers of each hosted node, by their names in parameters.npz.

    Frozen parameters are included only if they differ from those that the model is created with.
    """
    if not nodes.layout.buffers_of(nodes.template):
        return [{}] * len(nodes)
    by_node = [tree["buffers"] for tree in nodes.engine.node_states()]
    return [{f"{BUFFER_PREFIX}{name}": value for name, value in buffers.items()} for buffers in by_node]


def model_to_arrays(tensors: Mapping[str, torch.Tensor], prefix: str = "") -> Arrays:
    """The arrays for parameters.npz of a single model, (1, ...) each."""
    return {f"{prefix}{name}": _to_array(value[None]) for name, value in tensors.items()}


def _to_array(values: torch.Tensor) -> NDArray[Any]:
    """numpy has no bfloat16."""
    return (values.float() if values.dtype == torch.bfloat16 else values).cpu().numpy()


def read_hosted_attributes(nodes: Nodes) -> list[dict[str, float]]:
    """The numeric attributes of the hosted nodes' modules. Only the loop runs models that change them."""
    if nodes.recipe.user_code and not nodes.engine.shares_models:
        models = {id(node.model): node.model for node in nodes.engine}  # compiled nodes can share one
        attributes = {key: read_attributes(model) for key, model in models.items()}
        return [attributes[id(node.model)] for node in nodes.engine]
    return [{}] * len(nodes)


def read_node_attributes(arrays: Arrays, node: int) -> dict[str, float]:
    """The numeric attributes of one node's modules that training has changed."""
    return {
        name.removeprefix(ATTRIBUTE_PREFIX): arrays[name][node].item()
        for name in arrays
        if name.startswith(ATTRIBUTE_PREFIX)
    }


def read_node_buffers(arrays: Mapping[str, NDArray[Any]], node: int) -> dict[str, torch.Tensor]:
    """The buffers and frozen parameters of one node, by name."""
    rows = {
        name.removeprefix(BUFFER_PREFIX): values for name, values in arrays.items() if name.startswith(BUFFER_PREFIX)
    }
    return {name: torch.from_numpy(values)[node if len(values) > 1 else 0].clone() for name, values in rows.items()}


def compute_first_and_mean(
    world: World, rows: torch.Tensor, mask: Mask | None = None
) -> tuple[torch.Tensor, torch.Tensor]:
    """The first row and the mean of all N rows, or of those in a mask, from the hosted ones (n, width).

    If all nodes have the same row, the mean is bitwise identical to it.
    """
    only_first = torch.zeros_like(rows)
    if (node := 0 if mask is None else int(mask.argmax())) in world.hosted:
        only_first[0] = rows[node - world.hosted.start]
    first = world.sum(only_first)
    return first, first + average_masked(world, rows - first, mask)


def flatten_buffers(values: Mapping[str, torch.Tensor], names: list[str]) -> torch.Tensor:
    """The named tensors as one row of float64."""
    return join_buffers([values[name] for name in names])


def restore_mean(
    buffers: Mapping[str, torch.Tensor], names: list[str], first: torch.Tensor, mean: torch.Tensor
) -> None:
    """Writes rows made by :func:`flatten_buffers` back into the tensors: the mean for floats, node 0's value for
    integers."""
    start = 0
    for name in names:
        value = view_as_real(buffers[name])
        end = start + value.numel()
        value.copy_((mean if value.is_floating_point() else first)[start:end].view_as(value))
        start = end
