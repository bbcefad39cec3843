"""Messages that their receiver does not wait for: it asks how many have arrived, and reads them when it wants to.

gloo has no documented way to test whether a message has arrived, or to cancel a receive. So a thread per peer waits
for that peer's letters. An empty letter ends the thread, and no receive is pending afterwards.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from gossipsim.world.group_transport import GroupTransport
from gossipsim.world.timeout import TICK_SECONDS, ProgressWatch
from gossipsim.world.transport import PeerLost, Transfer, Transport


class Letter(NamedTuple):
    """A message that announces its own size.

    Attributes:
        header: Integers, equally many in all letters of a mailbox.
        data: Bytes on the CPU. An empty letter is the last one until the receiver listens again.
    """

    header: list[int]
    data: Tensor


class Mailbox(Protocol):
    """Letters to and from some peers. Those of one peer arrive in order."""

    def send(self, peer: int, letter: Letter) -> Transfer:
        """Starts to send a letter. Keep the result until the letter has arrived."""

    def listen(self, peers: Sequence[int]) -> None:
        """Accepts the letters of each peer, up to its next empty one."""

    def count_unread(self, peer: int) -> int:
        """The number of letters that :meth:`read` returns without waiting.

        Raises:
            PeerLost: The peer is gone.
        """

    def read(self, peer: int) -> Letter:
        """Waits for the next letter of a peer.

        Raises:
            PeerLost: The peer is gone, or has not answered in time.
        """

    def close(self) -> None:
        """Stops listening. That closes the connections, unless the last letters of all peers have arrived."""


def send_letter(channel: Transport, peer: int, letter: Letter) -> Transfer:
    """Starts to send the size and the header as one message, and the data as another."""
    messages = [torch.tensor([len(letter.data), *letter.header], device="cpu"), letter.data]
    return channel.begin([(peer, message) for message in messages if len(message)], [])


def receive_letter(channel: Transport, peer: int, header_length: int) -> Letter:
    """Waits for the messages of :func:`send_letter`."""
    announcement = torch.empty(1 + header_length, dtype=torch.int64, device="cpu")
    channel.begin([], [(peer, announcement)]).wait()
    size, *header = announcement.tolist()
    data = torch.empty(size, dtype=torch.uint8, device="cpu")
    if size:
        channel.begin([], [(peer, data)]).wait()
    return Letter(header, data)


class ThreadedMailbox:
    """A :class:`Mailbox` over gloo.

    Args:
        channel: Its waits must not time out, because a peer that has nothing to send is not late.
        watch: Ends the wait in :meth:`read` if the job is stuck.
    """

    def __init__(self, channel: GroupTransport, header_length: int, watch: ProgressWatch) -> None:
        self._channel = channel
        self._header_length = header_length
        self._watch = watch
        self._unread: dict[int, deque[Letter]] = {}
        self._errors: dict[int, Exception] = {}
        self._threads: dict[int, threading.Thread] = {}
        self._listened: set[int] = set()  # the peers whose last letter is still to come
        self._change = threading.Condition()
        atexit.register(self.close)  # a thread that leaves gloo while Python shuts down would abort the process

    def send(self, peer: int, letter: Letter) -> Transfer:
        return send_letter(self._channel, peer, letter)

    def listen(self, peers: Sequence[int]) -> None:
        for peer in peers:
            self._unread[peer] = deque()
            self._listened.add(peer)
            listener = threading.Thread(target=self._receive_letters, args=(peer,), name="gossipsim-mail", daemon=True)
            self._threads[peer] = listener
            listener.start()

    def count_unread(self, peer: int) -> int:
        if peer in self._errors:
            raise self._errors[peer]
        return len(self._unread[peer])

    def read(self, peer: int) -> Letter:
        since = time.monotonic()
        with self._change:
            while not self._change.wait_for(lambda: self.count_unread(peer), TICK_SECONDS):
                if self._watch.is_stuck(since):
                    raise PeerLost(self._watch.describe_stall(), peer, has_timed_out=True)
            return self._unread[peer].popleft()

    def close(self) -> None:
        atexit.unregister(self.close)
        if self._listened:
            self._channel.disconnect()
        for thread in self._threads.values():
            thread.join(self._watch.timeout)

    def _receive_letters(self, peer: int) -> None:
        is_last = False
        while not is_last:
            try:
                letter = receive_letter(self._channel, peer, self._header_length)
            except Exception as error:  # raised in the thread that reads
                with self._change:
                    self._errors[peer] = error
                    self._change.notify_all()
                return
            is_last = not len(letter.data)
            with self._change:
                if is_last:
                    self._listened.remove(peer)
                self._unread[peer].append(letter)
                self._change.notify_all()
