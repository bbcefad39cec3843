"""The records between evaluations, measured over a network while training continues.

A record needs several round trips among all ranks. So a rank only copies its numbers and rows when one is due. A thread
measures a batch of such copies at once: rows side by side have the same sums, column by column, as each on its own.

One batch travels while the next one fills. Batches end by steps, rounds and bytes, never by time. All ranks therefore
get the same values after the same step, and agree on a divergence without a further message.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor

from gossipsim.mixing import Mix
from gossipsim.mixing.averaging import average_masked
from gossipsim.mixing.conservation import require_preserved_mean
from gossipsim.network import Mask
from gossipsim.trainers import consensus
from gossipsim.trainers.record_schedule import Due
from gossipsim.trainers.reported_model import ReportedModel
from gossipsim.world import Transport, World
from gossipsim.world.collectives import BackgroundExchange
from gossipsim.world.transport import Meter

BATCH_ROUNDS_PER_RANK = 2
BATCH_STEPS = 32
"""A batch ends when it spans both. A round of gossip takes a latency or more, and a mean over P ranks up to 2 P."""

MAX_BATCH_STEPS_PER_RANK = 16
"""Ends a batch of long rounds, so that local steps do not delay the end of a diverged run.

These steps still hide the 2 P latencies of a mean, unless a step takes less than an eighth of a latency.
"""

MAX_BATCH_BYTES_PER_RANK = 1 << 18
MAX_BATCH_RECORDS = 256
"""Either ends a batch earlier. They bound its memory, and the time for which it can hold up a message of gossip."""


class Measured(NamedTuple):
    """The values of an earlier step; see :class:`~gossipsim.trainers.consensus.ConsensusState`.

    Attributes:
        known: The fields that need no other rank.
        distances: Zeros if the record has not asked for the rows.
    """

    step: int
    round: int
    due: Due
    known: dict[str, float | None]
    batch_loss: tuple[float, bool]
    distances: Tensor
    consensus: float
    first_non_finite: consensus.NonFiniteNode | None


@dataclass
class _Copy:
    """What a rank keeps of one step. `numbers` has a row per hosted node, with the columns below."""

    step: int
    round: int
    due: Due
    known: dict[str, float | None]
    mask: Mask | None
    numbers: Tensor
    rows: Tensor | None = None
    sampled_round: int = 0


_LOSSES = slice(0, 3)
_CONSERVATION = slice(3, 5)
_MARK = 5
_DISTANCE = 6
_COLUMNS = 7


class BackgroundRecords:
    """Measures records on a channel that nothing else uses. Its methods are collective."""

    def __init__(self, reported: ReportedModel, mix: Mix, channel: Transport) -> None:
        self._reported = reported
        self._nodes = reported.nodes
        self._mix = mix
        channel.meter = Meter()  # the run's meter charges whatever account the training loop is on
        self._world = World(reported.world.nodes, channel)
        self._batch: list[_Copy] = []
        self._batch_bytes = 0
        self._in_transit: BackgroundExchange[list[Measured]] | None = None

    def add(self, due: Due, known: dict[str, float | None]) -> list[Measured]:
        """Copies what the present step's records need. Returns earlier records, if their turn has come."""
        nodes = self._nodes
        numbers = torch.zeros(len(nodes), _COLUMNS, dtype=torch.float64)
        copy = _Copy(nodes.step, self._mix.round, due, known, self._reported.mask, numbers)
        if due.fields:
            numbers[:, _LOSSES] = nodes.losses()
            copy.sampled_round, numbers[:, _CONSERVATION] = self._mix.conservation.take_sample()
            numbers[:, _MARK] = consensus.read_marks(nodes)
        if due.needs_rows:
            self._batch_bytes += len(self._world.blocks[0]) * nodes.layout.d * nodes.X.element_size()  # on all ranks
        self._batch.append(copy)

        is_full = self._is_full()
        measured = self._wait() if is_full else []  # first, so that a large model has only one copy
        if due.needs_rows:
            copy.rows = nodes.X.clone()
        if is_full:
            self._send()
        return measured

    def flush(self) -> list[Measured]:
        """Waits for all records."""
        measured = self._wait()
        if self._batch:
            self._send()
        return measured + self._wait()

    def _is_full(self) -> bool:
        ranks = self._world.size
        if self._batch_bytes >= MAX_BATCH_BYTES_PER_RANK * ranks or len(self._batch) >= MAX_BATCH_RECORDS:
            return True
        first, last = self._batch[0], self._batch[-1]
        steps = last.step - first.step
        if steps >= MAX_BATCH_STEPS_PER_RANK * ranks:
            return True
        return last.round - first.round >= BATCH_ROUNDS_PER_RANK * ranks and steps >= BATCH_STEPS

    def _send(self) -> None:
        self._in_transit = BackgroundExchange(partial(self._measure, self._batch))
        self._batch = []
        self._batch_bytes = 0

    def _wait(self) -> list[Measured]:
        if self._in_transit is None:
            return []
        measured = self._in_transit.wait()
        self._in_transit = None
        nbytes = self._world.transport.meter.sent.pop("monitoring")
        self._nodes.world.transport.meter.add(nbytes, over_network=True, account="monitoring")
        return measured

    def _measure(self, batch: list[_Copy]) -> list[Measured]:
        """Runs in the thread, so it reads nothing that training changes."""
        with_rows = [copy for copy in batch if copy.rows is not None]
        for _, copies in groupby(with_rows, _encode_mask):
            self._add_distances(list(copies))
        table = self._world.all_gather(torch.cat([copy.numbers for copy in batch], dim=1), self._world.nodes)
        return list(map(self._summarize, batch, table.chunk(len(batch), dim=1)))

    def _add_distances(self, copies: list[_Copy]) -> None:
        """For copies whose means cover the same nodes."""
        matrices = [copy.rows for copy in copies if copy.rows is not None]
        side_by_side = torch.cat(matrices, dim=1) if len(matrices) > 1 else matrices[0]
        means = average_masked(self._world, side_by_side, copies[0].mask).chunk(len(copies))
        for copy, rows, mean in zip(copies, matrices, means, strict=True):
            copy.numbers[:, _DISTANCE] = consensus.measure_distances(rows, mean, self._reported.shared_columns)

    def _summarize(self, copy: _Copy, numbers: Tensor) -> Measured:
        require_preserved_mean(copy.sampled_round, numbers[:, _CONSERVATION])
        return Measured(
            copy.step,
            copy.round,
            copy.due,
            copy.known,
            batch_loss=consensus.average_losses(self._reported.select_honest(numbers[:, _LOSSES].contiguous())),
            distances=numbers[:, _DISTANCE],
            consensus=consensus.average_squares(numbers[:, _DISTANCE], copy.mask),
            first_non_finite=consensus.select_first_non_finite(numbers[:, _MARK]),
        )


def _encode_mask(copy: _Copy) -> bytes | None:
    if copy.mask is None:
        return None
    return copy.mask.tobytes()
