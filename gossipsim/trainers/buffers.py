"""Buffers, frozen parameters and carried attributes of the nodes' models: their mean, and their place in files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.engines.model_state import get_carried
from gossipsim.engines.node import read_attributes
from gossipsim.engines.outside_row import find_tied_buffers, find_unequal
from gossipsim.mixing.averaging import average_masked
from gossipsim.network import Mask
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import list_buffer_slots, view_as_real
from gossipsim.trainers.node_arrays import NODE_PREFIX, Form, describe_form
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
    if not (nodes.layout.frozen or list_buffer_slots(nodes.template) or get_carried(nodes.template)):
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
    if nodes.config.user_code and not nodes.engine.shares_models:
        models = {id(node.model): node.model for node in nodes.engine}  # compiled nodes can share one
        attributes = {key: read_attributes(model) for key, model in models.items()}
        return [attributes[id(node.model)] for node in nodes.engine]
    return [{}] * len(nodes)


def find_partial_ties(nodes: Nodes) -> set[tuple[str, str]]:
    """The pairs of :func:`find_tied_buffers` that some nodes have and others lack. Collective."""
    if not nodes.config.user_code:
        return set()
    models = [nodes.template] if len(nodes) else []
    if not nodes.engine.shares_models:
        models = [node.model for node in nodes.engine]
    by_rank = nodes.world.all_gather_json([find_tied_buffers(model) for model in models])
    by_model = [set(ties.items()) for rank in by_rank for ties in rank]
    return set.union(*by_model) - set.intersection(*by_model)


def find_broken_ties(nodes: Nodes, ties: dict[str, str]) -> dict[str, str]:
    """The initial `ties` of persistent buffers that have separated, and differ between nodes. Collective."""
    if not ties:
        return {}
    persistent = ties.keys() & nodes.template.state_dict().keys()
    changed: set[str] = set()
    hosted = nodes.engine.buffers() if len(nodes) else []
    for buffers in hosted:
        separate = persistent & buffers.keys()  # a node lists a tensor only under its first name
        evaluated = {name: nodes.template.get_buffer(name) for name in separate}
        changed |= find_unequal(evaluated, [buffers])
    return {name: ties[name] for names in nodes.world.all_gather_json(sorted(changed)) for name in names}


def read_node_attributes(arrays: Arrays, node: int) -> dict[str, float]:
    """The numeric attributes of one node's modules that training has changed."""
    return {
        name.removeprefix(ATTRIBUTE_PREFIX): arrays[name][node].item()
        for name in arrays
        if name.startswith(ATTRIBUTE_PREFIX)
    }


def read_node_buffers(arrays: Mapping[str, NDArray[Any]], node: int) -> dict[str, torch.Tensor]:
    """The buffers and frozen parameters of one node, by name."""
    own_prefix = f"{NODE_PREFIX}{node}."
    buffers = {}
    for stored_name, rows in arrays.items():
        name = stored_name.removeprefix(own_prefix)
        if name.startswith(BUFFER_PREFIX):
            buffers[name.removeprefix(BUFFER_PREFIX)] = torch.from_numpy(rows)[node if len(rows) > 1 else 0].clone()
    return buffers


def combine_buffers(
    world: World,
    hosted: Sequence[Mapping[str, torch.Tensor]],
    names: Sequence[str],
    mask: Mask | None = None,
    source: int = 0,
) -> dict[str, torch.Tensor]:
    """The named buffers of the averaged model, as new tensors. Collective.

    Args:
        hosted: The buffers of each hosted node, without those that are None.
        mask: The nodes (N,) to average. None: all.
        source: The node that provides a buffer whose shape differs between the nodes. It must also provide the numeric
            attributes, which may hold the length of a cache. Buffers that it lacks are left out.
    """
    source_forms = {}
    forms: dict[str, set[Form | None]] = {name: set() for name in names}
    for node, buffers in zip(world.hosted, hosted, strict=True):
        node_forms = {name: describe_form(buffers[name]) for name in names if name in buffers}
        if node == source:
            source_forms = node_forms
        if mask is None or mask[node]:
            for name in names:
                forms[name].add(node_forms.get(name))
    by_rank = world.all_gather_json({"source": source_forms, "all": {name: list(forms[name]) for name in names}})
    source_forms = {name: form for rank in by_rank for name, form in rank["source"].items()}

    averaged = {}
    copied = {}
    for name, (shape, dtype) in source_forms.items():
        all_forms = [form for rank in by_rank for form in rank["all"][name]]
        if None in all_forms or any(other_shape != shape for other_shape, _ in all_forms):
            copied[name] = torch.empty(shape, dtype=getattr(torch, dtype), device=world.device)
        else:
            widest = reduce(torch.promote_types, [getattr(torch, other_dtype) for _, other_dtype in all_forms])
            averaged[name] = torch.empty(shape, dtype=widest, device=world.device)
    fill_with_mean(averaged, world, hosted, mask)
    fill_with_mean(copied, world, hosted, np.arange(world.nodes) == source)
    return averaged | copied


def fill_with_mean(
    targets: Mapping[str, torch.Tensor],
    world: World,
    hosted: Sequence[Mapping[str, torch.Tensor]],
    mask: Mask | None = None,
) -> None:
    """Writes the mean of all nodes' tensors, or of the nodes in a mask, into the targets of the same names. Collective.

    Integers and booleans are the first node's. Entries on which the nodes agree keep their value, even if infinite.
    """
    views = [_view_exactly(target) for target in targets.values()]
    sizes = [view.numel() for view in views]
    if not any(sizes):
        return
    rows = torch.zeros(len(hosted), sum(sizes), dtype=torch.float64, device=world.device)
    positions = [k for k, node in enumerate(world.hosted) if mask is None or mask[node]]
    if positions:
        averaged = rows if len(positions) == len(rows) else rows.new_empty(len(positions), sum(sizes))
        for (name, target), columns in zip(targets.items(), torch.split(averaged, sizes, dim=1), strict=True):
            stacked = torch.stack([hosted[k][name].to(target) for k in positions]).detach()
            columns.copy_(_view_exactly(stacked).reshape(columns.shape))
        if averaged is not rows:
            rows[torch.tensor(positions, device="cpu").to(rows.device, non_blocking=True)] = averaged

    first = _share_row(world, rows, 0 if mask is None else int(mask.argmax()))
    # Equal entries have the difference 0, so their mean is exact. Infinite ones need no such help: inf - inf is NaN.
    origin = torch.where(first.isfinite(), first, 0.0)
    mean = origin + average_masked(world, rows - origin, mask)
    for view, first_part, mean_part in zip(views, torch.split(first, sizes), torch.split(mean, sizes), strict=True):
        view.copy_((mean_part if view.is_floating_point() else first_part).view_as(view))


def _share_row(world: World, rows: torch.Tensor, node: int) -> torch.Tensor:
    """The row of one node on all ranks, from the hosted rows (n, width)."""
    only_one = torch.zeros_like(rows)
    if node in world.hosted:
        only_one[0] = rows[node - world.hosted.start]
    return world.sum(only_one)


def _view_exactly(values: torch.Tensor) -> torch.Tensor:
    """A view as numbers that float64 holds exactly. Complex numbers and 64-bit integers become pairs."""
    if values.dtype == torch.int64:
        return values.unsqueeze(-1).view(torch.int32)
    return view_as_real(values)
