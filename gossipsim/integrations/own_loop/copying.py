"""Copies and averages the user's model and optimizer between ranks, outside of the strategy's rounds."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.engines.optimizer_state import optimizer_to_tree, restore_optimizer
from gossipsim.engines.outside_row import make_writable
from gossipsim.integrations.own_loop.optimizers import list_members
from gossipsim.integrations.own_loop.parameters import get_local
from gossipsim.trainers.buffers import fill_with_mean
from gossipsim.utils.torch_private import pytree
from gossipsim.utils.trees import PackedTrees, Tree, unflatten_tree
from gossipsim.world import World

MAX_JOINED_NUMBERS = 1 << 14
"""Smaller tensors are averaged in one message. The sums need several copies in float64, so others go one by one."""


def find_unequal_shapes(buffers: dict[str, Tensor], world: World) -> set[str]:
    """The buffers that do not have one shape and type on all ranks. Collective."""
    own = {name: f"{tuple(values.shape)} {values.dtype}" for name, values in buffers.items()}
    by_rank = world.all_gather_json(own)
    return {name for forms in by_rank for name in forms if any(other.get(name) != forms[name] for other in by_rank)}


def average_tensors(tensors: dict[str, Tensor], world: World) -> dict[str, Tensor]:
    """The mean of the ranks for floating-point numbers, otherwise rank 0's value. Collective."""
    means = {name: get_local(values).to(world.device, copy=True) for name, values in tensors.items()}
    large = [[name] for name, values in means.items() if values.numel() > MAX_JOINED_NUMBERS]
    small = [name for name, values in means.items() if values.numel() <= MAX_JOINED_NUMBERS]
    for names in (small, *large):
        if names and world.size > 1:
            fill_with_mean({name: means[name] for name in names}, world, [means])
    return means


def copy_model(model: nn.Module, world: World, donors: dict[int, list[int]], personal: Collection[str] = ()) -> None:
    """Copies the parameters, and the buffers that have one shape everywhere, between ranks in place. Collective.

    Args:
        donors: The receivers of each rank that sends its model.
        personal: Names of the parameters and buffers to leave out.
    """
    buffers = {name: b for name, b in model.named_buffers() if b.layout == torch.strided and name not in personal}
    unequal = find_unequal_shapes(buffers, world)
    dense = [p for name, p in model.named_parameters() if p.layout == torch.strided and name not in personal]
    tensors = [*dense, *(make_writable(values) for name, values in buffers.items() if name not in unequal)]
    for donor, receivers in donors.items():
        if receivers and world.rank in (donor, *receivers):
            for tensor in filter(Tensor.numel, map(get_local, tensors)):
                values = tensor.to("cpu", memory_format=torch.contiguous_format, copy=True)
                world.collectives.send_to(values.view(-1).view(torch.uint8), donor, receivers)
                if world.rank != donor:
                    tensor.copy_(values)


def copy_optimizer(optimizer: Optimizer, world: World, donor: int, receivers: Sequence[int]) -> None:
    """Copies the state of an optimizer from one rank to some others, without pickle."""
    if world.rank == donor:
        packed = PackedTrees.of([optimizer_to_tree(optimizer)])
        skeleton = torch.tensor(list(packed.skeletons[0].encode()), dtype=torch.uint8, device="cpu")
        row = packed.rows[0]
        lengths = torch.tensor([len(skeleton) + len(row), len(skeleton)], device="cpu")
        for message in (lengths, torch.cat([skeleton, row])):
            world.collectives.send_to(message, donor, receivers)
    elif world.rank in receivers:
        lengths = torch.zeros(2, dtype=torch.int64, device="cpu")
        world.collectives.send_to(lengths, donor, receivers)
        total_bytes, skeleton_bytes = lengths.tolist()
        data = torch.empty(total_bytes, dtype=torch.uint8, device="cpu")
        world.collectives.send_to(data, donor, receivers)
        skeleton, row = data[:skeleton_bytes], data[skeleton_bytes:]
        load_optimizer(optimizer, unflatten_tree(bytes(skeleton.tolist()).decode(), row, world.device))


@contextmanager
def hide_optimizer_state(optimizer: Optimizer, parameters: Sequence[Tensor]) -> Iterator[None]:
    """A context in which some parameters have no state, so that it is neither sent nor replaced."""
    members = list_members(optimizer)
    hidden = [(member, p, member.state.pop(p)) for member in members for p in parameters if p in member.state]
    try:
        yield
    finally:
        for member, p, state in hidden:
            member.state[p] = state


def load_optimizer(optimizer: Optimizer, tree: Tree) -> None:
    """Restores a copy of a state returned by `optimizer_to_tree`, on the devices of the parameters."""
    restore_optimizer(optimizer, [pytree.tree_map_only(Tensor, torch.clone, tree)])
