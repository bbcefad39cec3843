"""Bytes of all ranks on their way to or from rank 0, a piece at a time.

Only rank 0 has the files of a run. It writes each piece before it takes the next one, so its memory does not grow with
the number of nodes elsewhere. Pieces travel on the CPU.

On a network, several pieces are in transit at once, and the whole may take longer than the timeout. A rank that waits
for its turn, or for the end, therefore gets a sign of life from rank 0 as long as pieces move.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from operator import itemgetter

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.world.transport import Transfer, Transport, read_remote_timeout

Bytes = NDArray[np.uint8]

PIECE_BYTES = 1 << 19
"""Size of a message. It is small because rank 0 keeps the shared memory of every sender mapped."""

PIECES_IN_TRANSIT = 4
"""On a network. They keep a link with 300 Mbit/s and a round trip of 50 ms busy."""

SIGNS_PER_TIMEOUT = 8


def collect_bytes(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> Iterator[Bytes]:
    """Yields the bytes of all ranks on rank 0, in rank order, and nothing on other ranks. Collective.

    Nothing is sent until the iterator is used, and every rank must exhaust it; see :func:`exhausting`.

    Args:
        parts: This rank's bytes, in parts of any length.
        sizes: The number of bytes of each rank.
    """
    pieces = regroup_bytes(parts, PIECE_BYTES)
    turns = _Turns(transport, sizes)
    if transport.rank != 0:
        turns.take_turn(map(torch.from_numpy, pieces), sends=True)
        return

    for piece in pieces:
        yield piece
        turns.show_progress()
    buffers = ((rank, torch.empty(size, dtype=torch.uint8)) for rank, size in _list_remote_pieces(sizes))
    for received in turns.serve(buffers, sends=False):
        yield received.numpy()


def distribute_bytes(transport: Transport, parts: Iterable[Bytes], sizes: Sequence[int]) -> torch.Tensor:
    """Divides rank 0's bytes among the ranks, in rank order. Returns this rank's share. Collective.

    Args:
        parts: The bytes of all ranks, in parts of any length. Only rank 0 reads them.
        sizes: The number of bytes of each rank.
    """
    share = torch.empty(sizes[transport.rank], dtype=torch.uint8)
    own_pieces = [share[start : start + PIECE_BYTES] for start in range(0, len(share), PIECE_BYTES)]
    turns = _Turns(transport, sizes)
    if transport.rank != 0:
        turns.take_turn(own_pieces, sends=False)
        return share

    reader = _Reader(parts)
    for piece in own_pieces:
        piece.copy_(torch.from_numpy(reader.read(len(piece))))
        turns.show_progress()
    pieces = ((rank, torch.from_numpy(reader.read(size))) for rank, size in _list_remote_pieces(sizes))
    deque(turns.serve(pieces, sends=True), maxlen=0)
    return share


def _list_remote_pieces(sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """The rank and the size of each piece that travels."""
    for rank in range(1, len(sizes)):
        for start in range(0, sizes[rank], PIECE_BYTES):
            yield rank, min(PIECE_BYTES, sizes[rank] - start)


class _Turns:
    """Rank 0 serves one rank after the other. Its signs either let a rank proceed, or keep it waiting."""

    def __init__(self, transport: Transport, sizes: Sequence[int]) -> None:
        self._transport = transport
        self._sizes = sizes
        self._channel = None
        if transport.group is not None and sum(sizes) > PIECE_BYTES:  # less is over before anyone could time out
            self._channel = transport.group.open_channel("turns")
        self._signs: list[Transfer] = []
        self._signed_at = time.monotonic()
        self._sign_seconds = read_remote_timeout() / SIGNS_PER_TIMEOUT

    def take_turn(self, pieces: Iterable[Tensor], *, sends: bool) -> None:
        """On other ranks: waits for this rank's turn, moves its pieces, and waits for the end of all turns."""
        if self._sizes[self._transport.rank]:
            self._wait_for_sign()
        deque(self._move(((0, piece) for piece in pieces), sends=sends), maxlen=0)
        self._wait_for_sign()

    def serve(self, pieces: Iterable[tuple[int, Tensor]], *, sends: bool) -> Iterator[Tensor]:
        """On rank 0: moves the pieces of all other ranks, and yields each one that is through."""
        for piece in self._move(self._call_ranks(pieces), sends=sends):
            self.show_progress()
            yield piece
        self._send_sign(range(1, self._transport.size), proceeds=True)
        for sign in self._signs:
            sign.wait()

    def show_progress(self) -> None:
        if time.monotonic() > self._signed_at + self._sign_seconds:
            self._signed_at = time.monotonic()
            self._send_sign(range(1, self._transport.size), proceeds=False)

    def _call_ranks(self, pieces: Iterable[tuple[int, Tensor]]) -> Iterator[tuple[int, Tensor]]:
        for rank, of_rank in groupby(pieces, itemgetter(0)):
            self._send_sign([rank], proceeds=True)
            yield from of_rank

    def _move(self, pieces: Iterable[tuple[int, Tensor]], *, sends: bool) -> Iterator[Tensor]:
        limit = PIECES_IN_TRANSIT if self._transport.uses_network else 1
        in_transit: deque[tuple[Transfer, Tensor]] = deque()

        def finish_oldest() -> Tensor:
            transfer, piece = in_transit.popleft()
            transfer.wait()
            return piece

        for peer, piece in pieces:
            if sends:
                in_transit.append((self._transport.begin([(peer, piece)], []), piece))
            else:
                in_transit.append((self._transport.begin([], [(peer, piece)]), piece))
            if len(in_transit) == limit:
                yield finish_oldest()
        while in_transit:
            yield finish_oldest()

    def _send_sign(self, ranks: Iterable[int], *, proceeds: bool) -> None:
        if self._channel is not None:
            self._signs.append(self._channel.begin([(rank, torch.tensor([proceeds])) for rank in ranks], []))

    def _wait_for_sign(self) -> None:
        proceeds = torch.tensor([False])
        while self._channel is not None and not proceeds:
            self._channel.begin([], [(0, proceeds)]).wait()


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
    reader = _Reader(parts)
    while len(piece := reader.read(size)):
        yield piece


class _Reader:
    """Reads consecutive parts like one file."""

    def __init__(self, parts: Iterable[Bytes]) -> None:
        self._parts = iter(parts)
        self._unread: Bytes = np.empty(0, np.uint8)

    def read(self, size: int) -> Bytes:
        """A copy of the next `size` bytes; fewer at the end."""
        taken = []
        part = self._unread
        while len(part) < size and (following := next(self._parts, None)) is not None:
            taken.append(part)
            size -= len(part)
            part = following
        self._unread = part[size:]
        return np.concatenate([*taken, part[:size]])
