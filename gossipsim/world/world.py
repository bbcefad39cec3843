"""The World: which of the N rows each of P processes hosts, and all exchanges of rows between them.

Each process hosts a contiguous block of nodes. With one process, every method reduces to an operation on the hosted
rows, and nothing is sent. Strategies and engines therefore need no separate distributed version.

Above it, :mod:`gossipsim.mixing` decides which rows are needed where. Below it, a :mod:`~gossipsim.world.transport`
moves tensors between ranks. Methods that send are collective: all processes concerned call them in the same order.
"""

from __future__ import annotations

import ctypes
import json
import math
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.utils.trees import view_bytes
from gossipsim.world.byte_transfer import distribute_bytes
from gossipsim.world.collectives import BackgroundExchange, Collectives, Scaling, blocks
from gossipsim.world.transport import Loan, Messages, SingleProcessTransport, Transfer, Transport

Addresses = NDArray[np.int64]

RowSelection = torch.Tensor | slice
"""A selection of hosted rows: their indices, or a slice of one row."""

SHORT_TEXT_BYTES = 28
_TEXT_HEAD = struct.Struct(f"<I{SHORT_TEXT_BYTES}s")
"""Header with a string's length, so that receivers can allocate. A short string fits in it, saving a round trip."""


class World:
    """Which of the `nodes` rows this process hosts, and the exchange of rows and sums between processes.

    The methods form five groups:

        placement of nodes, which sends nothing      hosting, count_by_rank, share
        exchanges of rows between two ranks          begin, send_together, exchange, exchange_bytes
        sums over all nodes                          sum, mean, begin_collective
        all rows on rank 0                           gather, scatter
        numbers and strings for all processes        all_gather, share_numbers, agree, broadcast_text

    Files and records do not gather the rows, but use :mod:`~gossipsim.world.byte_transfer`, which needs less memory.

    Attributes:
        blocks: IDs of the nodes of each rank.
        hosted: IDs of the nodes that this process hosts, a contiguous range (empty on a surplus rank).
        exchanged_bytes: Bytes that this process has sent to others in :meth:`exchange`.
    """

    def __init__(self, nodes: int, transport: Transport | None = None) -> None:
        self.nodes = nodes
        self.transport = transport if transport is not None else SingleProcessTransport()
        self.rank = self.transport.rank
        self.size = self.transport.size
        self.device = self.transport.device
        self.blocks = blocks(nodes, self.size)
        self.hosted = self.blocks[self.rank]
        self.exchanged_bytes = 0
        self._background: BackgroundExchange[Any] | None = None
        self._unfinished: list[IncomingRows] = []  # gloo hangs if the buffer of a pending message is freed

    def hosting(self, chosen: NDArray[np.bool_]) -> torch.Tensor:
        """The part of a mask (N,) for the hosted nodes, as (n, 1) to broadcast over rows."""
        hosted_mask = torch.from_numpy(chosen[self.hosted.start : self.hosted.stop])
        return hosted_mask.unsqueeze(1).to(self.device, non_blocking=True)

    def count_by_rank(self, chosen: NDArray[np.bool_]) -> list[int]:
        """The number of chosen nodes (N,) that each rank hosts."""
        return [int(np.count_nonzero(chosen[block.start : block.stop])) for block in self.blocks]

    def share(self, items: int) -> range:
        """This process's share of `items` pieces of work."""
        return blocks(items, self.size)[self.rank]

    def begin(
        self, X: torch.Tensor, sends: Sequence[tuple[int, RowSelection]], receives: Sequence[tuple[int, int]]
    ) -> IncomingRows:
        """Starts an exchange of rows with other processes. `X` must not change until it has finished.

        Args:
            X: Hosted rows (n, d), contiguous.
            sends: (peer, hosted rows) pairs, each sent as one message.
            receives: (peer, number of rows) pairs.
        """
        outgoing = [(peer, X[rows]) for peer, rows in sends]
        self.exchanged_bytes += sum([part.nbytes for _, part in outgoing])
        incoming = IncomingRows(self.transport, X, outgoing, receives, self._unfinished)
        incoming.send_and_receive()
        return incoming

    def send_together(self) -> AbstractContextManager[None]:
        """A context for several calls of :meth:`begin`, and nothing else. Their messages are sent as one batch."""
        group = self.transport.group
        return nullcontext() if group is None else group.send_together()

    def exchange(
        self, X: torch.Tensor, sends: Sequence[tuple[int, RowSelection]], receives: Sequence[tuple[int, int]]
    ) -> torch.Tensor:
        """Exchanges rows with other processes; for the arguments see :meth:`begin`.

        Returns:
            The received rows (h, d), ordered by peer.
        """
        return self.begin(X, sends, receives).wait()

    def exchange_bytes(self, packets: Mapping[int, torch.Tensor], expected: Mapping[int, int]) -> torch.Tensor:
        """Exchanges messages of different lengths, and returns the received messages, concatenated.

        Args:
            packets: Peer -> bytes to send, on the CPU.
            expected: Peer -> number of bytes to receive.
        """
        received = torch.empty(sum(expected.values()), dtype=torch.uint8, device="cpu")
        parts = torch.split(received, list(expected.values()))
        # Both sides know the lengths, so both skip an empty message.
        sends = [(peer, packet) for peer, packet in packets.items() if len(packet)]
        receives = [(peer, part) for peer, part in zip(expected, parts, strict=False) if len(part)]
        self.exchanged_bytes += sum(len(packet) for _, packet in sends)
        if sends or receives:
            self.transport.begin(sends, receives).wait()
        return received

    @property
    def collectives(self) -> Collectives:
        """Sums and transfers among the ranks."""
        group = self.transport.group
        return Collectives(self.transport, begin_long=None if group is None else group.begin)

    def sum(self, X: torch.Tensor) -> torch.Tensor:
        """The sum of all N rows, added in node order wherever they are hosted: (n, d) -> (d,) on every process."""
        return self.collectives.sum_rows(X, [len(block) for block in self.blocks])

    def mean(self, X: torch.Tensor) -> torch.Tensor:
        """The mean of all N rows: (n, d) -> (d,) on every process."""
        # The division is part of the sum, so that rows of 16 bits are rounded only once.
        scaling = Scaling(finish=lambda total: total.div_(self.nodes))
        return self.collectives.sum_rows(X, [len(block) for block in self.blocks], scaling)

    def begin_collective[T](self, exchange: Callable[[Collectives], T]) -> Callable[[], T]:
        """Starts an exchange of several phases, and returns a function that waits for its result.

        Over gloo, a thread drives it in the meantime. With shared memory or NCCL it takes place when its result is
        needed. In neither case does the caller wait for slower ranks before that.
        """
        channel = self.transport.side_channel
        if channel is None or self.size == 1:
            return partial(exchange, self.collectives)
        self._join_thread()  # the side channel serves only one thread
        background = BackgroundExchange(partial(exchange, Collectives(self.transport, channel)))
        self._background = background
        return background.wait

    def finish_background(self) -> None:
        """Waits for the exchanges that :meth:`begin` and :meth:`begin_collective` have left in progress."""
        while self._unfinished:
            self._unfinished[0].wait()  # which removes it; transports require the oldest first
        self._join_thread()

    @contextmanager
    def receive_ahead(self) -> Iterator[None]:
        """A context in which a message over the network costs one latency. An error in it must end the job."""
        group = self.transport.group
        if group is None:
            yield
            return
        group.start_receiving_ahead()
        yield
        self.finish_background()
        group.stop_receiving_ahead()

    def _join_thread(self) -> None:
        background = self._background
        self._background = None
        if background is not None:
            background.wait()

    def gather(self, X: torch.Tensor) -> torch.Tensor | None:
        """All rows (N, d) on rank 0, None elsewhere."""
        if self.size == 1:
            return X
        self.finish_background()  # a run can end in the middle of a round
        rows = self.collectives.gather_rows(X, [len(block) for block in self.blocks], [0])
        return rows if self.rank == 0 else None

    def scatter(self, rows: torch.Tensor | None, like: torch.Tensor) -> torch.Tensor:
        """Distributes all rows (N, d) from rank 0 to the processes that host them: (n, d).

        Args:
            rows: All rows on rank 0, None elsewhere.
            like: A tensor with the width and dtype of the rows.
        """
        X = like.new_empty(len(self.hosted), like.shape[-1])
        sizes = [len(block) * X.shape[1] * X.element_size() for block in self.blocks]
        share = distribute_bytes(self.transport, [] if rows is None else map(view_bytes, rows), sizes)
        X.view(-1).view(torch.uint8).copy_(share)
        return X

    def all_gather(self, values: torch.Tensor, items: int) -> torch.Tensor:
        """Collects one record per item, in item order: (len(share(items)), k) float64 -> (items, k) everywhere."""
        if self.size == 1:
            return values
        # A transport gathers equal shapes, but the first ranks can have one item more than the others.
        short_share, long_ranks = divmod(items, self.size)
        padded = torch.zeros(math.ceil(items / self.size), values.shape[1], dtype=torch.float64, device="cpu")
        padded[: len(values)] = values.cpu()
        gathered = self.transport.gather(padded)
        of_long_ranks = gathered[:long_ranks].flatten(0, 1)
        of_short_ranks = gathered[long_ranks:, :short_share].flatten(0, 1)
        return torch.cat([of_long_ranks, of_short_ranks])

    def share_numbers(self, numbers: torch.Tensor) -> NDArray[np.int64]:
        """Gathers the integers (n, k) of the hosted nodes into an array (N, k) for all nodes, on every process.

        They are used for the simulation's bookkeeping, so their bytes count as monitoring.
        """
        if not numbers.shape[1]:
            return np.zeros((self.nodes, 0), dtype=np.int64)
        with self.transport.meter.charge("monitoring"):
            return self.all_gather(numbers.double(), self.nodes).numpy().astype(np.int64)

    def agree(self, *numbers: int) -> list[int]:
        """Broadcasts integers from rank 0."""
        if self.size == 1:
            return list(numbers)
        agreed = torch.tensor(numbers, device="cpu")
        self.transport.broadcast(agreed, 0)
        return [int(number) for number in agreed]

    def all_gather_text(self, text: str) -> list[str]:
        """Gathers a string from every rank, in rank order (without pickle)."""
        encoded = text.encode()
        heads = [_TEXT_HEAD.unpack(head) for head in self.transport.gather(_pack_head(encoded)).numpy()]
        longest = max(length for length, _ in heads)
        if longest <= SHORT_TEXT_BYTES:
            return [start[:length].decode() for length, start in heads]
        rows = self.transport.gather(_to_tensor(encoded.ljust(longest))).numpy()
        return [bytes(row[:length]).decode() for row, (length, _) in zip(rows, heads, strict=True)]

    def all_gather_json(self, value: object) -> list[Any]:
        """Gathers a JSON value from every rank, in rank order."""
        return [json.loads(text) for text in self.all_gather_text(json.dumps(value))]

    def broadcast_text(self, text: str) -> str:
        """Broadcasts a string from rank 0 (without pickle)."""
        encoded = text.encode()
        head = _pack_head(encoded)
        self.transport.broadcast(head, 0)
        length, start = _TEXT_HEAD.unpack(head.numpy().data)
        if length <= SHORT_TEXT_BYTES:
            return bytes(start[:length]).decode()
        data = _to_tensor(encoded if self.rank == 0 else bytes(length))
        self.transport.broadcast(data, 0)
        return data.numpy().tobytes().decode()


def _pack_head(encoded: bytes) -> torch.Tensor:
    return _to_tensor(_TEXT_HEAD.pack(len(encoded), encoded))


def _to_tensor(content: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


class IncomingRows:
    """Rows in transit from other processes.

    :meth:`send_and_receive` starts the exchange. Then either take the rows as a tensor with :meth:`wait`, or read them
    at their :meth:`addresses` and :meth:`release` them. Waiting starts the exchange if the caller has not.

    Args:
        unfinished: A list that holds this object while its transfer is pending.
    """

    def __init__(
        self,
        transport: Transport,
        X: torch.Tensor,
        sends: Messages,
        receives: Sequence[tuple[int, int]],
        unfinished: list[IncomingRows] | None = None,
    ) -> None:
        self._transport = transport
        self._like = X
        self._unsent: Messages | None = sends
        self._receives = receives
        self._unfinished = [] if unfinished is None else unfinished
        self._row_bytes = X.shape[1] * X.element_size()
        self._loan: Loan | None = None
        self._transfer: Transfer | None = None
        self._halo: torch.Tensor | None = None  # the received rows in this process's memory
        if not sends and not receives:
            self._unsent = None
            self._halo = X.new_empty(0, X.shape[1])

    def send_and_receive(self) -> None:
        """Hands the outgoing rows to the transport, and posts the receives. Does not wait, and acts only once."""
        sends = self._unsent
        if sends is None:
            return
        self._unsent = None

        # If the senders' memory is accessible, the kernel reads the rows there, which saves a copy of each.
        if self._like.device.type == "cpu":
            announced = [(peer, count * self._row_bytes) for peer, count in self._receives]
            self._loan = self._transport.lend(sends, announced)
        if self._loan is not None:
            return

        # Otherwise each peer's message fills its part of one matrix.
        self._halo = self._like.new_empty(sum([count for _, count in self._receives]), self._like.shape[1])
        expected = []
        start = 0
        for peer, count in self._receives:
            expected.append((peer, self._halo[start : start + count]))
            start += count
        self._transfer = self._transport.begin(sends, expected)
        self._unfinished.append(self)

    @classmethod
    def there(cls, halo: torch.Tensor) -> IncomingRows:
        """Rows (h, d) that have already arrived."""
        arrived = cls(SingleProcessTransport(), halo, [], [])
        arrived._halo = halo
        return arrived

    def wait(self) -> torch.Tensor:
        """Waits for the rows, and returns them as (h, d), ordered by peer."""
        self.send_and_receive()
        if self._halo is None:
            # The rows are still in the senders' memory, so copy them for the caller.
            rows = sum(count for _, count in self._receives)
            self._halo = self._like.new_empty(rows, self._like.shape[1])
            for k, address in enumerate(self.addresses().tolist()):
                ctypes.memmove(self._halo.data_ptr() + k * self._row_bytes, address, self._row_bytes)
            self.release()
        elif self._transfer is not None:
            self._unfinished.remove(self)
            transfer = self._transfer
            self._transfer = None
            transfer.wait()
        return self._halo

    def addresses(self) -> Addresses:
        """Waits for the rows, and returns their addresses (h,), ordered by peer. Valid until :meth:`release`."""
        self.send_and_receive()
        if self._loan is None:
            halo = self.wait()
            first = halo.data_ptr()
            rows = halo.shape[0]
            if self._row_bytes == 0:  # `arange` cannot take steps of zero
                return np.full(rows, first)
            return np.arange(first, first + rows * self._row_bytes, self._row_bytes)

        # A loan has one address per message, and the rows of a message follow each other.
        counts = [count for _, count in self._receives]
        starts: Addresses = np.repeat(np.array(self._loan.open(), dtype=np.int64), counts)
        offsets: Addresses = np.concatenate([np.arange(count, dtype=np.int64) for count in counts or [0]])
        return starts + offsets * self._row_bytes

    def release(self) -> None:
        """Releases the memory returned by :meth:`addresses`."""
        if self._loan is not None:
            self._loan.close()
