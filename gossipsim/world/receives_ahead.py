"""Posts gloo receives before their messages are known, so that a message costs one latency.

gloo sends a message only after the receiver's ready notification has arrived, which costs an extra latency, or two if
the receiver is late. It accepts a buffer that is larger than the message. So a receiver keeps some buffers posted for
each peer that has sent before, whatever the graph. The head of a message goes into the oldest buffer, and is copied
from there. The rest of a long message is received in place: its notification is sent while the head is in transit.
"""

from __future__ import annotations

import ctypes
from collections import deque
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

HEAD_BYTES = 1 << 18
"""Size of a buffer. Sending it takes 21 ms at 100 Mbit/s, which is about the latency within a continent."""

OPEN_RECEIVES = 4
"""Buffers per peer. A notification then has two rounds to arrive, even if a round has two exchanges."""

_TAG_OFFSET = 16
"""Message heads have their own tags, above the channels' tags."""

_GUARD_BYTES = 64
"""Bytes past the message are zero. This many are checked to detect a message that is longer than expected."""


class _Group(Protocol):
    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Any: ...

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> Any: ...


class _Buffer(NamedTuple):
    tensor: Tensor
    work: Any


class ReceivesAhead:
    """Provides `send` and `recv` like the process group that it wraps, for the heads of messages.

    All ranks must use this wrapper for the same messages. Each tag may be used by a different thread.
    """

    def __init__(self, gloo: _Group) -> None:
        self._gloo = gloo
        self._posted: dict[tuple[int, int], deque[_Buffer]] = {}  # by peer and tag
        self._sent_to: set[tuple[int, int]] = set()
        self._free: list[Tensor] = []

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Any:
        self._sent_to.add((peer, tag))
        return self._gloo.send(tensors, peer, tag + _TAG_OFFSET)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> _Arrival:
        (tensor,) = tensors
        assert tensor.is_contiguous()
        assert tensor.nbytes <= HEAD_BYTES
        posted = self._posted.setdefault((peer, tag), deque())
        buffer = posted.popleft() if posted else self._post_buffer(peer, tag)
        return _Arrival(buffer, tensor, self._free)

    def refill(self, peers: list[int], tag: int) -> None:
        """Replaces the buffers that :meth:`recv` has taken for these peers."""
        for peer in peers:
            posted = self._posted[peer, tag]
            with suppress(RuntimeError):  # the peer may have ended after its last message, which is in a buffer
                while len(posted) < OPEN_RECEIVES:
                    posted.append(self._post_buffer(peer, tag))

    def _post_buffer(self, peer: int, tag: int) -> _Buffer:
        try:
            tensor = self._free.pop()
        except IndexError:  # numpy's zeros take no memory until they are written
            tensor = torch.from_numpy(np.zeros(HEAD_BYTES + _GUARD_BYTES, np.uint8))
        return _Buffer(tensor, self._gloo.recv([tensor], peer, tag + _TAG_OFFSET))

    def close(self) -> list[tuple[Any, int]]:
        """Fills the peers' open buffers, since gloo cannot cancel a receive. Returns (work, peer) pairs to wait on."""
        filler = torch.zeros(1, dtype=torch.uint8, device="cpu")
        works = [(buffer.work, peer) for (peer, _), posted in self._posted.items() for buffer in posted]
        for peer, tag in self._sent_to:
            works += [(self._gloo.send([filler], peer, tag + _TAG_OFFSET), peer) for _ in range(OPEN_RECEIVES)]
        return works


class _Arrival(NamedTuple):
    """A message on its way into a buffer."""

    buffer: _Buffer
    target: Tensor
    free: list[Tensor]

    def wait(self, timeout: timedelta) -> None:
        self.buffer.work.wait(timeout)
        address = self.buffer.tensor.data_ptr()
        nbytes = self.target.nbytes
        if ctypes.string_at(address + nbytes, _GUARD_BYTES) != bytes(_GUARD_BYTES):
            raise ValueError(f"a message has more than the expected {nbytes} bytes; all ranks must make the same calls")
        ctypes.memmove(self.target.data_ptr(), address, nbytes)
        ctypes.memset(address, 0, nbytes)
        self.free.append(self.buffer.tensor)
