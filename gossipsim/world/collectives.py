"""Sums among many ranks, built from single messages.

A sum adds its rows in node order, so its bits do not depend on where they are hosted. Both algorithms send 2 (P - 1)
rows in total for P ranks, the minimum for an all-reduce:

    directly      For one row per rank on a network. Rank k adds block k of all rows, and sends the result to the
                  others. That takes two latencies, and every rank sends 2 (P - 1)/P rows, as in a ring all-reduce.
    as a chain    For any number of rows per rank. A partial sum passes from rank to rank, and the result goes around
                  once more. Both travel in chunks, so all links work at the same time. A rank sends at most 2 rows.

Rows of 16 bits are added in float32, and the result is rounded once. Their partial sums would be twice as large as a
row, so instead of a chain, the last rank collects the rows. So does a server, if they are few and short.
"""

from __future__ import annotations

import itertools
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from gossipsim.world.columns import allocate_like, get_sum_dtype, is_long, split_columns, split_message
from gossipsim.world.transport import Begin, Messages, Transport

if TYPE_CHECKING:
    from gossipsim.utils.native import Native


MIN_BLOCK_BYTES = 1 << 9
"""A smaller block would be mostly headers. So a short row has fewer blocks than there are ranks."""

MAX_RELAYED_PARTS = 4
"""A block of a broadcast is passed on in parts, so that both hops overlap. As many receives are posted ahead."""

MIN_CHUNK_BYTES = 1 << 13

MAX_CHUNKS = 16
"""Fewer than the unread messages that shared memory allows between two ranks."""

_ZERO = -0.0
"""The start of a sum. Adding to -0.0 changes no number."""


def blocks(items: int, size: int) -> list[range]:
    """Splits `items` into `size` contiguous blocks whose lengths differ by at most one; surplus blocks are empty.

    >>> blocks(5, 2), blocks(1, 3)
    ([range(0, 3), range(3, 5)], [range(0, 1), range(1, 1), range(1, 1)])
    """
    share, extra = divmod(items, size)
    starts = [rank * share + min(rank, extra) for rank in range(size + 1)]
    return [range(a, b) for a, b in itertools.pairwise(starts)]


class Scaling(NamedTuple):
    """Turns a sum of m rows into a mean, before it is rounded to the type of the rows.

    Attributes:
        weights: Factor of each row, (m, 1), in the type of the sum; or None.
        finish: Changes a block of the complete sum in place.
    """

    weights: Tensor | None = None
    finish: Callable[[Tensor], object] = lambda _: None


PLAIN_SUM = Scaling()


class Collectives:
    """Operations that all ranks of a transport call together.

    Args:
        begin: Starts the messages. Default: the transport's own method.
        begin_long: Starts the blocks of a long row, without copies in shared memory. Default: `begin`.
    """

    def __init__(self, transport: Transport, begin: Begin | None = None, begin_long: Begin | None = None) -> None:
        self._transport, self._begin = transport, begin or transport.begin
        self._begin_long = begin_long or self._begin
        self._rank, self._size, self._is_aside = transport.rank, transport.size, begin is not None

    def sum_rows(
        self, X: Tensor, counts: Sequence[int], scaling: Scaling = PLAIN_SUM, *, everywhere: bool = True
    ) -> Tensor:
        """The sum (d,) of the rows X (n, d) of all ranks.

        Args:
            counts: The number of rows of each rank. At least one has a row.
            scaling: For the rows of all ranks.
            everywhere: False leaves the result on the last rank with a row. It is zero on the others.
        """
        if self._size == 1:
            return sum_in_order(X, scaling)
        senders = [rank for rank, count in enumerate(counts) if count]
        is_direct = self._transport.uses_network and max(counts) == 1
        if is_direct and everywhere and len(senders) > 1:
            return self._sum_directly(X, senders, scaling)
        total = allocate_like(X, X.shape[1])
        # Long rows would queue at the link of one rank for longer than a chain takes.
        is_collected = is_direct and (len(senders) == 1 or len(split_message(X, len(senders))) == 1)
        if is_collected or get_sum_dtype(X.dtype) != X.dtype:
            total.zero_()
            for part in split_message(X, sum(counts)):
                rows = self.gather_rows(X[:, part], counts, senders[-1:])
                if len(rows):
                    sum_in_order(rows, scaling, out=total[part])
            if everywhere:
                self.broadcast(total, senders[-1])
            return total
        if scaling.weights is not None:
            first = sum(counts[: self._rank])
            scaling = scaling._replace(weights=scaling.weights[first : first + len(X)])
        if self._transport.uses_network or not is_long(X):
            self._sum_as_chain(X, senders, scaling, total, everywhere=everywhere)
            return total
        for part in split_message(X):  # shared memory keeps a copy of each message
            self._sum_as_chain(X[:, part], senders, scaling, total[part], everywhere=everywhere)
        return total

    def gather_rows(self, X: Tensor, counts: Sequence[int], receivers: Sequence[int]) -> Tensor:
        """The rows X (n, d) of all ranks in order, on the receivers. Other ranks get no rows."""
        gathered = X.new_empty(sum(counts) if self._rank in receivers else 0, X.shape[1])
        receives = []
        if self._rank in receivers:
            parts = torch.split(gathered, list(counts))
            parts[self._rank].copy_(X)
            receives = [(rank, part) for rank, part in enumerate(parts) if rank != self._rank and len(part)]
        outgoing = X.contiguous()
        self._transfer([(rank, outgoing) for rank in receivers if rank != self._rank and len(X)], receives)
        return gathered

    def send_to(self, tensor: Tensor, source: int, receivers: Sequence[int]) -> None:
        """Copies a contiguous tensor from one rank to some others, in place."""
        if self._rank == source:
            self._transfer([(rank, tensor) for rank in receivers if rank != source], [])
        elif self._rank in receivers:
            self._transfer([], [(source, tensor)])

    def broadcast(self, vector: Tensor, source: int) -> None:
        """Copies a contiguous vector from one rank to all others, in place."""
        if self._transport.uses_network and not vector.is_cuda:
            self._broadcast_by_blocks(vector, source)
        else:
            self._transport.broadcast(vector, source)

    def _broadcast_by_blocks(self, vector: Tensor, source: int) -> None:
        """Each receiver gets a block, and passes it on to the others. That takes two latencies."""
        receivers = [rank for rank in range(self._size) if rank != source]
        if vector.nbytes <= MIN_BLOCK_BYTES * len(receivers):
            self.send_to(vector, source, receivers)
            return
        count = max(1, min(MAX_RELAYED_PARTS, vector.nbytes // (MIN_CHUNK_BYTES * len(receivers))))
        relayed = list(zip(itertools.cycle(receivers), vector.tensor_split(count * len(receivers))))
        if self._rank == source:
            self._transfer(relayed, [])
            return
        own_parts = [part for rank, part in relayed if rank == self._rank]
        arrivals = [self._begin([], [(source, part)]) for part in own_parts]
        transfers = [self._begin([], [(rank, part) for rank, part in relayed if rank != self._rank])]
        for part, arrival in zip(own_parts, arrivals, strict=True):
            arrival.wait()
            transfers.append(self._begin([(rank, part) for rank in self._list_others(receivers)], []))
        for transfer in transfers:
            transfer.wait()

    def _pass_around(self, vector: Tensor, source: int) -> None:
        """The broadcast of a chain, which begins while the sums of later chunks are still on their way."""
        chunks = self._split_columns(vector)
        if len(chunks) == 1 and not self._is_aside:
            self._transport.broadcast(vector, source)
            return
        previous, following = self._find_ring_neighbors(source)
        self._relay([vector[chunk] for chunk in chunks], previous, lambda _: following)

    def _sum_directly(self, X: Tensor, senders: Sequence[int], scaling: Scaling) -> Tensor:
        """Sends all blocks at once. They arrive in the memory of the result, so even a long row needs no other."""
        d = X.shape[1]
        width = max(math.ceil(d / len(senders)), MIN_BLOCK_BYTES // X.element_size())
        columns = {
            owner: slice(start, start + width) for owner, start in zip(senders, range(0, d, width), strict=False)
        }
        memory = allocate_like(X, len(senders), width)
        total = memory.view(-1)[:d]
        other_owners = self._list_others(columns)
        begin = self._begin_long if is_long(X) else self._begin

        def transfer(sends: Messages, receives: Messages) -> None:
            if sends or receives:
                begin(sends, receives).wait()

        sent_terms = [(owner, row[columns[owner]].contiguous()) for row in X for owner in other_owners]
        other_sums = [(owner, total[columns[owner]]) for owner in other_owners]
        if self._rank not in columns:
            transfer(sent_terms, [])
            transfer([], other_sums)
            return total

        own_sum = total[columns[self._rank]]  # also this rank's row of the terms
        own_sum.copy_(X[0, columns[self._rank]])
        terms = memory[:, : len(own_sum)]
        transfer(sent_terms, [(rank, term) for rank, term in zip(senders, terms, strict=True) if rank != self._rank])
        for part in split_columns(terms):
            own_sum[part] = sum_in_order(terms[:, part], scaling)
        transfer([(rank, own_sum) for rank in self._list_others(range(self._size))], other_sums)
        return total

    def _list_others(self, ranks: Iterable[int]) -> list[int]:
        return [rank for rank in ranks if rank != self._rank]

    def _sum_as_chain(
        self, X: Tensor, senders: Sequence[int], scaling: Scaling, total: Tensor, *, everywhere: bool
    ) -> None:
        """`scaling` has the weights of this rank's rows."""
        chunks, last = self._split_columns(total), senders[-1]
        pipelined = everywhere and (len(chunks) > 1 or self._is_aside)
        if len(X):
            position = senders.index(self._rank)
            previous = senders[position - 1] if position else None
            after_last = self._find_ring_neighbors(last)[1] if pipelined else None
            following = after_last if self._rank == last else senders[position + 1]

            def add_chunk(index: int) -> int | None:
                rows, partial_sum = X[:, chunks[index]], total[chunks[index]]
                if previous is None:
                    partial_sum.fill_(_ZERO)
                _add_rows(partial_sum, rows, scaling.weights)
                if self._rank == last:
                    scaling.finish(partial_sum)
                return following

            self._relay([total[chunk] for chunk in chunks], previous, add_chunk)
        if everywhere and not (pipelined and self._rank == last):  # which has sent each chunk as soon as it had it
            self._pass_around(total, last)
        if not everywhere and self._rank != last:
            total.zero_()

    def _relay(self, chunks: Sequence[Tensor], source: int | None, process: Callable[[int], int | None]) -> None:
        """Receives each chunk from `source`, and sends it to the rank that `process` returns for its index."""
        arrivals = [] if source is None else [self._begin([], [(source, chunk)]) for chunk in chunks]
        departures = []
        for index, chunk in enumerate(chunks):
            if arrivals:
                arrivals[index].wait()
            if (receiver := process(index)) is not None:
                departures.append(self._begin([(receiver, chunk)], []))
        for departure in departures:
            departure.wait()

    def _find_ring_neighbors(self, source: int) -> tuple[int | None, int | None]:
        """The ranks before and after this one on the way from `source` around all ranks."""
        previous = None if self._rank == source else (self._rank - 1) % self._size
        following = (self._rank + 1) % self._size
        return previous, None if following == source else following

    def _split_columns(self, vector: Tensor) -> list[slice]:
        """The chunks of a vector. Shared memory and NCCL gain nothing from more than one."""
        is_pipelined = self._transport.uses_network and not vector.is_cuda
        count = max(1, min(MAX_CHUNKS, vector.nbytes // MIN_CHUNK_BYTES)) if is_pipelined else 1
        return [slice(block.start, block.stop) for block in blocks(len(vector), count)]

    def _transfer(self, sends: Messages, receives: Messages) -> None:
        if sends or receives:
            self._begin(sends, receives).wait()


class BackgroundExchange[T]:
    """An exchange of several phases, which a thread drives while the caller computes."""

    def __init__(self, exchange: Callable[[], T]) -> None:
        self._result: T
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(exchange,), daemon=True)
        self._thread.start()

    def _run(self, exchange: Callable[[], T]) -> None:
        try:
            self._result = exchange()
        except BaseException as error:
            self._error = error

    def wait(self) -> T:
        """Waits for the result, or raises the error of the exchange."""
        self._thread.join()
        if self._error is not None:
            raise self._error
        return self._result


def sum_in_order(X: Tensor, scaling: Scaling = PLAIN_SUM, out: Tensor | None = None) -> Tensor:
    """The sum (d,) of at least one row (n, d), started from the first. It is written to a contiguous `out` if given."""
    total = allocate_like(X, X.shape[1]) if out is None else out
    dtype = get_sum_dtype(X.dtype)
    if dtype == X.dtype:
        _add_rows(total.fill_(_ZERO), X, scaling.weights)
        scaling.finish(total)
        return total
    for columns in split_columns(X):
        total[columns] = sum_in_order(X[:, columns].to(dtype), scaling)
    return total


def _add_rows(total: Tensor, X: Tensor, weights: Tensor | None = None) -> None:
    """Adds the rows of X (n, d), times their weights (n, 1), to `total` (d,): in order, or on a GPU all at once."""
    if weights is not None:
        for columns in split_columns(X):
            _add_rows(total[columns], X[:, columns] * weights)
        return
    if X.is_cuda:
        total += X.sum(0)
        return
    code = import_add_rows().of(X.dtype) if X.device.type == "cpu" and X.stride(1) == 1 else None
    if code is not None:
        code(len(X), X.shape[1], X.data_ptr(), X.stride(0), total.data_ptr())
        return
    for row in X:
        total += row


@cache
def import_add_rows() -> Native:
    """The loops of :func:`sum_in_order`. Cached, because an import statement would slow down every call."""
    from gossipsim.utils.native.row_sums import add_rows

    return add_rows
