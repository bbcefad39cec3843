"""Bytes of all ranks on their way to or from rank 0, a piece at a time.

Only rank 0 has the files of a run. It writes each piece before it takes the next one, so its memory does not grow
with the number of nodes elsewhere. Pieces travel on the CPU. On a network, several are in transit at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.utils.progress import note_progress
from gossipsim.world.transport import Transfer, Transport

Bytes = NDArray[np.uint8]

PIECE_BYTES = 1 << 19
"""Size of a message. It is small because rank 0 keeps the shared memory of every sender mapped."""

PIECES_IN_TRANSIT = 4
"""On a network. They keep a link with 300 Mbit/s and a round trip of 50 ms busy."""


def collect_bytes(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> Iterator[Bytes]:
    """Yields the bytes of all ranks on rank 0, in rank order, and nothing on other ranks. Collective.

    Nothing is sent until the iterator is used, and every rank must exhaust it; see :func:`exhausting`.

    Args:
        parts: This rank's bytes, in parts of any length.
        sizes: The number of bytes of each rank.
    """
    pieces = regroup_bytes(parts, PIECE_BYTES)
    if transport.rank == 0:
        yield from pieces
        buffers = ((rank, torch.empty(size, dtype=torch.uint8)) for rank, size in _list_remote_pieces(sizes))
        for received in _move_pieces(transport, buffers, sends=False):
            yield received.numpy()
    else:
        deque(_move_pieces(transport, ((0, torch.from_numpy(piece)) for piece in pieces), sends=True), maxlen=0)
    _hold_gpus_back(transport, sizes)


def distribute_bytes(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> torch.Tensor:
    """Divides rank 0's bytes among the ranks, in rank order. Returns this rank's share. Collective.

    Args:
        parts: The bytes of all ranks, in parts of any length. Only rank 0 reads them.
        sizes: The number of bytes of each rank.
    """
    share = torch.empty(sizes[transport.rank], dtype=torch.uint8)
    with open_share(transport, parts, sizes) as reader:
        reader.read_into(share)
    return share


@contextmanager
def open_share(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> Iterator[PieceReader]:
    """Like :func:`distribute_bytes`, but the share arrives while it is read. Collective.

    The block must not communicate: rank 0 serves the other ranks after its own block.
    """
    pieces = _stream_share(transport, parts, sizes)
    with exhausting(pieces):
        yield PieceReader(pieces)


def _stream_share(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> Iterator[Bytes]:
    own_sizes = _list_piece_sizes(sizes[transport.rank])
    if transport.rank == 0:
        reader = PieceReader(parts)
        yield from map(reader.read, own_sizes)
        pieces = ((rank, torch.from_numpy(reader.read(size))) for rank, size in _list_remote_pieces(sizes))
        deque(_move_pieces(transport, pieces, sends=True), maxlen=0)
    else:
        buffers = ((0, torch.empty(size, dtype=torch.uint8)) for size in own_sizes)
        for received in _move_pieces(transport, buffers, sends=False):
            yield received.numpy()
    _hold_gpus_back(transport, sizes)


def _list_piece_sizes(total: int) -> list[int]:
    return [min(PIECE_BYTES, total - start) for start in range(0, total, PIECE_BYTES)]


def _list_remote_pieces(sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """The rank and the size of each piece that travels."""
    for rank in range(1, len(sizes)):
        for size in _list_piece_sizes(sizes[rank]):
            yield rank, size


def _move_pieces(transport: Transport, pieces: Iterable[tuple[int, Tensor]], *, sends: bool) -> Iterator[Tensor]:
    """Sends or receives (peer, piece) pairs, and yields each piece that is through."""
    limit = PIECES_IN_TRANSIT if transport.uses_network else 1
    in_transit: deque[tuple[Transfer, Tensor]] = deque()

    def finish_oldest() -> Tensor:
        transfer, piece = in_transit.popleft()
        transfer.wait()
        return piece

    for peer, piece in pieces:
        if sends:
            in_transit.append((transport.begin([(peer, piece)], []), piece))
        else:
            in_transit.append((transport.begin([], [(peer, piece)]), piece))
        if len(in_transit) == limit:
            yield finish_oldest()
    while in_transit:
        yield finish_oldest()


def _hold_gpus_back(transport: Transport, sizes: Sequence[int]) -> None:
    """Lets ranks with a GPU wait for the last piece here. In their next exchange, NCCL's own deadline would run."""
    if transport.device.type == "cuda" and sum(sizes) > PIECE_BYTES:
        transport.broadcast(torch.zeros(1), 0)


@contextmanager
def exhausting(pieces: Iterator[Bytes]) -> Iterator[None]:
    """Takes the remaining pieces after the block, even if a file could not be written: their senders are waiting."""
    try:
        yield
    except OSError:
        deque(pieces, maxlen=0)
        raise
    deque(pieces, maxlen=0)


def regroup_bytes(parts: Iterable[Bytes], size: int) -> Iterator[Bytes]:
    """The same bytes in pieces of `size`. The last piece can be shorter.

    >>> [piece.tolist() for piece in regroup_bytes(np.split(np.arange(7, dtype=np.uint8), [1, 1, 6]), 3)]
    [[0, 1, 2], [3, 4, 5], [6]]
    """
    reader = PieceReader(parts)
    while len(piece := reader.read(size)):
        yield piece


class PieceReader:
    """Reads consecutive parts like one file."""

    def __init__(self, parts: Iterable[Bytes]) -> None:
        self._parts = iter(parts)
        self._unread: Bytes = np.empty(0, np.uint8)

    def read(self, size: int) -> Bytes:
        """A copy of the next `size` bytes; fewer at the end."""
        note_progress()
        taken = []
        part = self._unread
        while len(part) < size and (following := next(self._parts, None)) is not None:
            taken.append(part)
            size -= len(part)
            part = following
        self._unread = part[size:]
        return np.concatenate([*taken, part[:size]])

    def read_into(self, out: Tensor) -> None:
        """Fills a uint8 vector with the next bytes, a piece at a time."""
        for start in range(0, len(out), PIECE_BYTES):
            piece = out[start : start + PIECE_BYTES]
            piece.copy_(torch.from_numpy(self.read(len(piece))))
