"""`network.average_buffers`: one average of the buffers B, such as BatchNorm's statistics, after a strategy's round.

    B <- W_t B                  after exchanges with neighbors
    B <- mean of the b_i        after an all-reduce, with its participants, weights and algorithm
    B <- P_t (w B) / (P_t w)    with push-sum and its weights w
    B <- M B                    for each matrix M by which ADPSGD or RandomParticipation has averaged the parameters

The operations that the round has called decide, so a strategy needs no code for this. Only floating-point buffers that
training changes are sent, uncompressed and in their own type. In simulated time, they are part of the round's first
message, so they add no latency. One node: nothing happens.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

import torch
from torch import nn

from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Compressed, row_bytes
from gossipsim.mixing.state import Products
from gossipsim.nodes import Nodes
from gossipsim.nodes.buffers import fill_buffers, read_rows, view_as_real
from gossipsim.strategies.ad_psgd import ADPSGD
from gossipsim.strategies.push_diging import PushDIGing
from gossipsim.strategies.push_sum import PushSum
from gossipsim.strategies.random_participation import RandomParticipation
from gossipsim.strategies.strategy import Strategy
from gossipsim.world.columns import get_sum_dtype

BY_DEFAULT = "default"
"""The value of `average_buffers` in a checked run whose user has not set it. Nothing is then refused."""

_OPERATIONS_WITH_OWN_WEIGHTS = ("by", "by_each", "gather", "aggregate")

ROUNDING = 16
"""Machine epsilons by which a weighted mean of equal numbers can differ from them."""


class CannotAverageBuffers(ValueError):
    """The average of the buffers has no sound meaning in this run."""

    def __init__(self, obstacle: str) -> None:
        super().__init__(f"{obstacle}; remove average_buffers, or use layers without buffers, such as GroupNorm")


def runs_push_sum(strategy: Strategy) -> bool:
    """Whether each round multiplies the rows "w" by W_t once. The user's own round may do anything with them."""
    return type(strategy).round in (PushSum.round, PushDIGing.round)


def averages_by_own_matrices(strategy: Strategy) -> bool:
    """Whether each call of `mix.by` averages the parameters. In the user's own round, it may send anything."""
    return type(strategy).round in (ADPSGD.round, RandomParticipation.round)


def find_operation_obstacle(strategy: Strategy, used: Set[str]) -> str | None:
    """Why the buffers cannot follow the parameters of a strategy that has used these operations; None if they can."""
    if averages_by_own_matrices(strategy):
        return None
    name = type(strategy).__name__
    for operation in _OPERATIONS_WITH_OWN_WEIGHTS:
        if operation in used:
            return f"{name} combines messages in its own way (mix.{operation}), which buffers cannot follow"
    return None


def group_float_buffers(model: nn.Module, names: Iterable[str]) -> dict[torch.dtype, dict[str, int]]:
    """The floating-point buffers among `names` with their numbers of entries, by type."""
    groups: dict[torch.dtype, dict[str, int]] = {}
    for name in names:
        value = model.get_buffer(name)  # None if training has unset it
        if value is not None and (buffer := view_as_real(value)).is_floating_point():
            groups.setdefault(buffer.dtype, {})[name] = buffer.numel()
    return groups


class BufferAveraging:
    """Averages the buffers in the way in which a round has communicated. Creating it is collective.

    Args:
        is_required: Whether a round whose buffers cannot be averaged is an error. Otherwise they stay as they are.
    """

    def __init__(self, nodes: Nodes, mix: Mix, strategy: Strategy, *, is_required: bool) -> None:
        self._is_required = is_required
        self._nodes = nodes
        self._mix = mix
        self._strategy = strategy
        self._push_weights: torch.Tensor | None = None  # w (n, 1) at the start of the round
        self._groups = group_float_buffers(nodes.template, nodes.shared_buffers)
        self._nbytes = sum(dtype.itemsize * sum(sizes.values()) for dtype, sizes in self._groups.items())

    def begin_round(self, used: Set[str]) -> None:
        """Adds the size of the buffers to the round's message. `used` has the operations of the run so far."""
        if find_operation_obstacle(self._strategy, used) is None:
            self._mix.buffer_bytes = self._nbytes
        if runs_push_sum(self._strategy):
            self._push_weights = self._nodes.rows("w", width=1).clone()
        if averages_by_own_matrices(self._strategy):
            self._mix.products = []

    def end_round(self, used: Set[str], *, has_exchanged: bool) -> None:
        """Averages the buffers if the round has communicated. `used` has the operations of the run so far. Collective.

        Raises:
            CannotAverageBuffers: The round has combined its messages by something other than an average.
        """
        products = self._mix.products
        self._mix.products = None
        self._mix.buffer_bytes = 0
        if not self._groups:
            return
        obstacle = self._find_obstacle(used, has_exchanged=has_exchanged)
        if obstacle and self._is_required:
            raise CannotAverageBuffers(obstacle)
        has_communicated = has_exchanged or self._mix.last_all_reduce is not None
        if has_communicated and not obstacle:
            for dtype, sizes in self._groups.items():
                self._average(dtype, sizes, products)

    def _find_obstacle(self, used: Set[str], *, has_exchanged: bool) -> str | None:
        mix = self._mix
        if obstacle := find_operation_obstacle(self._strategy, used):
            return obstacle
        follows_graph = has_exchanged and mix.last_all_reduce is None and self._push_weights is None
        if follows_graph and not mix.get_round_state().disagreement.is_row_stochastic:
            return "a node's weights do not sum to one, so they would rescale its buffers"
        return None

    def _average(self, dtype: torch.dtype, sizes: dict[str, int], products: Products | None) -> None:
        nodes = self._nodes
        by_node = nodes.engine.select_buffers(range(len(nodes)), list(sizes))
        widths = list(sizes.values())
        B = nodes.X.new_zeros(len(nodes), sum(widths), dtype=dtype)
        if by_node:
            B.copy_(read_rows(by_node, widths))
        with self._mix.without_clock():  # the round's message has taken their time
            averaged = self._mix_rows(B, products)
        averaged = torch.where(averaged.isfinite(), averaged, B)  # a running minimum starts at infinity
        if by_node:
            fill_buffers(by_node, widths, averaged, nodes.X)

    def _mix_rows(self, B: torch.Tensor, products: Products | None) -> torch.Tensor:
        """The averaged rows (n, b)."""
        mix = self._mix
        if self._push_weights is not None:
            weighted = (self._push_weights * B).to(B.dtype)
            sums = mix(Compressed(weighted, row_bytes(B)))
            return self._keep_unchanged(B, (sums / self._nodes.rows("w", width=1)).to(B.dtype))
        if products is not None:
            averaged = B
            for M, messages in products:
                averaged = mix.by(M, averaged, messages=messages)
            return self._keep_unchanged(B, averaged)
        if mix.last_all_reduce is None:
            # Unlike W B, this keeps a counter exact on which neighbors agree. A finished message is not compressed.
            return B - mix.disagreement(Compressed(B, row_bytes(B)))
        participants, weights, collective = mix.last_all_reduce
        participants = participants & mix.present
        mix.charge_all_reduce(participants, row_bytes(B), collective)
        return torch.where(mix.world.hosting(participants), mix.mean(B, participants, weights), B)

    def _keep_unchanged(self, B: torch.Tensor, averaged: torch.Tensor) -> torch.Tensor:
        """Absent nodes keep their rows, and rounding does not move a counter on which the neighbors agree."""
        is_absent = self._mix.world.hosting(~self._mix.present)
        tolerance = ROUNDING * torch.finfo(get_sum_dtype(B.dtype)).eps
        return torch.where(is_absent | ((averaged - B).abs() <= tolerance * B.abs()), B, averaged)
