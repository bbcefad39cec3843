"""Outputs of a model: a tensor, or any structure of tensors such as a tuple, a dict or a library's output class."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import torch

from gossipsim.utils.torch_private import pytree
from gossipsim.world import World

MAX_MESSAGE_BYTES = 1 << 24
"""Maximum size of a message with outputs."""


def list_tensors(output: object) -> list[torch.Tensor]:
    """The tensors of an output, in order."""
    return [leaf for leaf in pytree.tree_leaves(output) if isinstance(leaf, torch.Tensor)]


def replace_tensors(output: object, tensors: Sequence[torch.Tensor]) -> Any:
    """An output of the same structure with other tensors."""
    leaves, structure = pytree.tree_flatten(output)
    replacements = iter(tensors)
    return pytree.tree_unflatten(
        [next(replacements) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves], structure
    )


def join_outputs(parts: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Concatenates the outputs for several batches, contiguous in memory for reproducible bits.

    Values that a model returns per batch, such as an auxiliary loss, are averaged over the samples.

    Args:
        sizes: Number of samples of each batch.
    """
    if len(parts) == 1 and isinstance(parts[0], torch.Tensor):
        return parts[0].contiguous()
    flat = [pytree.tree_leaves(part) for part in parts]
    _, structure = pytree.tree_flatten(parts[0])
    return pytree.tree_unflatten([_join_leaves(leaves, sizes) for leaves in zip(*flat, strict=True)], structure)


def _join_leaves(leaves: Sequence[Any], sizes: Sequence[int]) -> Any:
    first = leaves[0]
    if not isinstance(first, torch.Tensor):
        return first
    for dimension in range(first.dim()):
        if all(leaf.dim() > dimension and leaf.shape[dimension] == n for leaf, n in zip(leaves, sizes, strict=True)):
            return torch.cat(list(leaves), dimension)
    if len(leaves) == 1 or not first.is_floating_point() or any(leaf.shape != first.shape for leaf in leaves):
        return first
    return torch.stack([leaf * (n / sum(sizes)) for leaf, n in zip(leaves, sizes, strict=True)]).sum(0)


def gather_outputs(world: World, parts: list[Any] | None) -> list[Any] | None:
    """Gathers the outputs of all processes on rank 0, in rank order; empty on other ranks. Collective.

    If any process has an output, rank 0 must have one. If any passes None, all get None.
    """
    if world.size == 1:
        return parts
    if parts is None:
        world.all_gather_text("")
        return None
    local_tensors = [[tensor.contiguous() for tensor in list_tensors(part)] for part in parts]
    layouts = [[[str(t.dtype).removeprefix("torch."), list(t.shape)] for t in tensors] for tensors in local_tensors]
    layouts_by_rank = world.all_gather_text(json.dumps(layouts))
    if not all(layouts_by_rank):
        return None
    if world.rank != 0:
        for tensor in (tensor for tensors in local_tensors for tensor in tensors):
            for message in _split_into_messages(tensor):
                world.transport.begin([(0, message)], []).wait()
        return []
    gathered = list(parts)
    for rank, text in enumerate(layouts_by_rank[1:], 1):
        for layout in json.loads(text):
            received = _receive_tensors(world, rank, layout, local_tensors[0])
            gathered.append(replace_tensors(parts[0], received))
    return gathered


def _receive_tensors(
    world: World, rank: int, layout: Sequence[tuple[str, list[int]]], own: Sequence[torch.Tensor]
) -> list[torch.Tensor]:
    """Receives one output with these dtypes and shapes, on the devices of this rank's `own` output."""
    received = []
    for (dtype, shape), like in zip(layout, own, strict=True):
        tensor = torch.empty(shape, dtype=getattr(torch, dtype), device=like.device)
        for message in _split_into_messages(tensor):
            world.transport.begin([], [(rank, message)]).wait()
        received.append(tensor)
    return received


def _split_into_messages(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    """Views of a contiguous tensor, each of at most MAX_MESSAGE_BYTES."""
    return torch.split(tensor.view(-1), MAX_MESSAGE_BYTES // tensor.element_size()) if tensor.numel() else []
