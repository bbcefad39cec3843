"""The directed edges of one exchange, and the slot that each message takes in its receiver's inbox.

Every process holds all edges, so all agree on traffic, dropped messages and simulated time without further messages.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.network import Mask, Matrix
from gossipsim.network.clock import Ids, list_endpoints
from gossipsim.world import World

EMPTY = -1
"""The ID in an empty slot."""


@dataclass(frozen=True)
class Edges:
    """E directed edges between different nodes.

    Attributes:
        receivers: Receiver of each edge, (E,).
        senders: Its sender, (E,).
        slots: Its slot in the receiver's inbox, (E,).
        reply_slots: The slot of its answer in the sender's inbox, (E,).
        width: Slots of each inbox.
        reply_width: Slots of each inbox of answers.
    """

    receivers: Ids
    senders: Ids
    slots: Ids
    reply_slots: Ids
    width: int
    reply_width: int

    @classmethod
    def of_graph(cls, W: Matrix) -> Edges:
        """The entries of W (N, N) outside its diagonal. Slots are in ascending node ID."""
        receivers, senders = list_endpoints(W)
        is_edge = receivers != senders
        slots, width = _number_repeats(receivers[is_edge])
        reply_slots, reply_width = _number_repeats(senders[is_edge])
        return cls(receivers[is_edge], senders[is_edge], slots, reply_slots, width, reply_width)

    @classmethod
    def of_choices(cls, chosen: Ids) -> Edges:
        """The edges from the nodes `chosen[i]` to each node i, for a table (N, k). Slots are those of the table.

        >>> edges = Edges.of_choices(np.array([[2, -1], [1, 2], [-1, 0]]))
        >>> edges.senders.tolist(), edges.slots.tolist(), edges.reply_slots.tolist()
        ([2, 2, 0], [0, 1, 1], [0, 1, 0])
        """
        receivers, slots = np.nonzero((chosen != EMPTY) & (chosen != np.arange(len(chosen))[:, None]))
        senders = chosen[receivers, slots]
        reply_slots, reply_width = _number_repeats(senders)
        return cls(receivers, senders, slots, reply_slots, chosen.shape[1], reply_width)

    def reverse(self) -> Edges:
        """The edges of the answers."""
        return Edges(self.senders, self.receivers, self.reply_slots, self.slots, self.reply_width, self.width)

    def look_up(self, W: Matrix) -> NDArray[np.float64]:
        """W[receiver, sender] for each edge, (E,)."""
        if not len(self.senders):
            return np.zeros(0)
        return np.asarray(W[self.receivers, self.senders], dtype=np.float64)

    def select(self, kept: Mask) -> Edges:
        """The edges in a mask (E,). They keep their slots."""
        return replace(
            self,
            receivers=self.receivers[kept],
            senders=self.senders[kept],
            slots=self.slots[kept],
            reply_slots=self.reply_slots[kept],
        )


def share_choices(world: World, name: str, choices: torch.Tensor) -> Ids:
    """The peers that all N nodes have chosen, (N, k), from those of the hosted nodes (n, k). Collective.

    Args:
        name: The argument that holds the choices, for errors.

    Raises:
        ValueError: The choices are not a table of node IDs.
    """
    choices = torch.as_tensor(choices).cpu()
    hosted = len(world.hosted)
    if choices.ndim != 2 or len(choices) != hosted or choices.is_floating_point() or choices.dtype == torch.bool:
        raise ValueError(
            f"mix.gather: {name} must be integers ({hosted}, k), a row of node IDs per hosted node, "
            f"got {choices.dtype} {tuple(choices.shape)}"
        )
    # A strategy may derive k from its hosted nodes, and the table must not depend on their number.
    width = int(world.share_numbers(torch.full((hosted, 1), choices.shape[1], device="cpu")).max())
    chosen = world.share_numbers(torch.nn.functional.pad(choices, (0, width - choices.shape[1]), value=EMPTY))
    unknown = chosen[(chosen < EMPTY) | (chosen >= world.nodes)]
    if len(unknown):
        raise ValueError(f"mix.gather: {name} must be in 0 ... {world.nodes - 1}, or -1 for none, got {unknown[0]}")
    return chosen


def _number_repeats(ids: Ids) -> tuple[Ids, int]:
    """For each ID, how often it has occurred before; and how often the most frequent one occurs."""
    counts = np.bincount(ids)
    order = np.argsort(ids, kind="stable")
    numbers = np.empty(len(ids), dtype=np.int64)
    numbers[order] = np.arange(len(ids)) - (np.cumsum(counts) - counts)[ids[order]]
    return numbers, int(counts.max(initial=0))
