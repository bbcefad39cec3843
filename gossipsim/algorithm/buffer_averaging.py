"""`network.average_buffers`: one average of the buffers B, such as BatchNorm's statistics, after a strategy's round.

    B <- W_t B              after exchanges with neighbors
    B <- mean of the b_i    after an all-reduce, with its participants, weights and algorithm

The operations that the round has called decide, so a strategy needs no code for this. Only floating-point buffers that
training changes are sent, uncompressed and in their own type. One node: nothing happens.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

import torch
from torch import nn

from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Compressed, row_bytes
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import fill_buffers, join_buffers, view_as_real

_OPERATIONS_WITH_OWN_WEIGHTS = ("by", "by_each", "gather", "aggregate")


class CannotAverageBuffers(ValueError):
    """The average of the buffers has no sound meaning in this run."""

    def __init__(self, obstacle: str) -> None:
        super().__init__(f"{obstacle}; remove average_buffers, or use layers without buffers, such as GroupNorm")


def find_operation_obstacle(strategy_name: str, used: Set[str]) -> str | None:
    """Why the buffers cannot follow the parameters of a strategy that has used these operations; None if they can."""
    for operation in _OPERATIONS_WITH_OWN_WEIGHTS:
        if operation in used:
            return f"{strategy_name} combines messages in its own way (mix.{operation}), which buffers cannot follow"
    return None


def group_float_buffers(model: nn.Module, names: Iterable[str]) -> dict[torch.dtype, dict[str, int]]:
    """The floating-point buffers among `names` with their numbers of entries, by type."""
    groups: dict[torch.dtype, dict[str, int]] = {}
    for name in names:
        buffer = view_as_real(model.get_buffer(name))
        if buffer.is_floating_point():
            groups.setdefault(buffer.dtype, {})[name] = buffer.numel()
    return groups


class BufferAveraging:
    """Averages the buffers in the way in which a round has communicated. Creating it is collective."""

    def __init__(self, nodes: Nodes, mix: Mix, strategy_name: str) -> None:
        self._nodes = nodes
        self._mix = mix
        self._strategy_name = strategy_name
        self._groups = group_float_buffers(nodes.template, nodes.shared_buffers)

    def end_round(self, *, has_exchanged: bool) -> None:
        """Averages the buffers if the round has communicated. Collective.

        Raises:
            CannotAverageBuffers: The round has combined its messages by something other than an average.
        """
        mix = self._mix
        if not self._groups:
            return
        if obstacle := find_operation_obstacle(self._strategy_name, mix.called):
            raise CannotAverageBuffers(obstacle)
        if mix.last_all_reduce is None:
            if not has_exchanged:
                return
            if not mix.get_round_state().disagreement.is_row_stochastic:
                raise CannotAverageBuffers("a node's weights do not sum to one, so they would rescale its buffers")
        for dtype, sizes in self._groups.items():
            self._average(dtype, sizes)

    def _average(self, dtype: torch.dtype, sizes: dict[str, int]) -> None:
        nodes = self._nodes
        by_node = nodes.engine.select_buffers(range(len(nodes)), list(sizes))
        B = nodes.X.new_zeros(len(nodes), sum(sizes.values()), dtype=dtype)
        for k, buffers in enumerate(by_node):
            B[k] = join_buffers(buffers)
        averaged = self._mix_rows(B)
        for k, buffers in enumerate(by_node):
            fill_buffers(buffers, averaged[k])

    def _mix_rows(self, B: torch.Tensor) -> torch.Tensor:
        """The averaged rows (n, b). Their messages count in traffic and simulated time."""
        mix = self._mix
        if mix.last_all_reduce is None:
            return mix(Compressed(B, row_bytes(B)))  # a finished message, which the network does not compress
        participants, weights, collective = mix.last_all_reduce
        participants = participants & mix.present
        mix.charge_all_reduce(participants, row_bytes(B), collective)
        return torch.where(mix.world.hosting(participants), mix.mean(B, participants, weights), B)
