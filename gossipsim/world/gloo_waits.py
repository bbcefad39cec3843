"""Waits for operations of gloo, for as long as the job advances.

A wait of gloo can be neither extended nor cancelled. Its timeout closes all connections, and closing them does not
end the wait for a message that is under way. So a thread waits without a deadline, and the caller can abandon it.
"""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from queue import SimpleQueue
from typing import Any

from gossipsim.utils.progress import note_progress
from gossipsim.world.timeout import TICK_SECONDS, ProgressWatch
from gossipsim.world.transport import PeerLost

Works = Sequence[tuple[Any, int]]
"""Pending operations, each with the rank by which errors call its peer."""

_NO_DEADLINE = timedelta(days=3650)

PROBE_SECONDS = 2.0
"""Seconds between two probes of a long wait's connection. gloo keeps some bytes for each, so they are rare."""


class _Wait:
    """One wait for some operations.

    Attributes:
        peer: The rank that it waits for at present.
        unfinished: A lock that is released at its end.
    """

    def __init__(self, works: Works) -> None:
        self._works = works
        self.peer = works[0][1]
        self.error: Exception | None = None
        self.unfinished = threading.Lock()
        self.unfinished.acquire()

    def run(self) -> None:
        try:
            self._wait_for_works()
        except Exception as error:
            self.error = error
        self._works = ()  # the caller frees them, so this thread has left torch before the process can exit
        self.unfinished.release()

    def _wait_for_works(self) -> None:
        for work, peer in self._works:
            self.peer = peer
            work.wait(_NO_DEADLINE)
            note_progress()


class _Waiter:
    """A thread that runs the waits in its inbox, until it gets None."""

    def __init__(self) -> None:
        self.inbox: SimpleQueue[_Wait | None] = SimpleQueue()
        self.thread = threading.Thread(target=self._serve, name="gossipsim-wait", daemon=True)
        self.thread.start()

    def _serve(self) -> None:
        for wait in iter(self.inbox.get, None):
            wait.run()


class GlooWaits:
    """The waits of one group. Several threads may wait at once.

    Args:
        is_connected: Probes the connection to a peer.

    Attributes:
        is_disconnected: Set it to end all waits.
    """

    def __init__(self, is_connected: Callable[[int], bool]) -> None:
        self._is_connected = is_connected
        self.is_disconnected = False
        self._idle: list[_Waiter] = []  # a new thread would double the cost of a wait

    def wait(self, works: Works, watch: ProgressWatch, disconnect: Callable[[], None]) -> None:
        """Returns when all operations are complete. Calls `disconnect` if it gives up.

        Raises:
            PeerLost: A connection is closed, or the job is stuck.
        """
        if not works:
            return
        wait = _Wait(works)
        since = time.monotonic()
        if math.isinf(watch.timeout):
            wait.run()
        else:
            try:
                self._run_in_thread(wait, watch, since)
            except BaseException:  # also Ctrl-C
                disconnect()
                wait.unfinished.acquire(timeout=TICK_SECONDS)  # leaving gloo while Python exits would abort the process
                raise
        if wait.error is None:
            return
        if not isinstance(wait.error, RuntimeError):
            raise wait.error
        if watch.measure_stall(since) > watch.timeout - 2 * TICK_SECONDS:  # the peer has given up a moment earlier
            raise PeerLost(watch.describe_stall(), wait.peer, has_timed_out=True) from wait.error
        raise to_peer_lost(wait.error, wait.peer) from wait.error

    def _run_in_thread(self, wait: _Wait, watch: ProgressWatch, since: float) -> None:
        try:
            waiter = self._idle.pop()
        except IndexError:
            waiter = _Waiter()
        waiter.inbox.put(wait)
        probed_at = since
        lost_peer = None
        try:
            while not wait.unfinished.acquire(timeout=TICK_SECONDS / 2):
                if watch.is_stuck(since):
                    raise PeerLost(watch.describe_stall(), wait.peer, has_timed_out=True)
                if self.is_disconnected:
                    raise PeerLost("the connection has been closed", wait.peer)
                if time.monotonic() > probed_at + PROBE_SECONDS:
                    if (peer := wait.peer) == lost_peer:  # not at once: a peer may end after its last message
                        raise PeerLost("it has closed the connection during a message", peer)
                    lost_peer = None if self._is_connected(peer) else peer
                    probed_at = time.monotonic()
        except BaseException:
            waiter.inbox.put(None)
            raise
        self._idle.append(waiter)
        if self.is_disconnected:
            self.end_threads()

    def end_threads(self) -> None:
        """Ends the idle threads."""
        while True:
            try:
                waiter = self._idle.pop()
            except IndexError:
                return
            waiter.inbox.put(None)
            waiter.thread.join()


def to_peer_lost(error: RuntimeError, peer: int | None = None) -> PeerLost:
    """Converts torch's RuntimeError, which means that a peer is gone or unreachable."""
    reason = re.sub(r"^\[\S+\] ", "", str(error).splitlines()[0])  # gloo prepends its source line
    has_timed_out = bool(re.search("im(ed|ing) out", reason))
    return PeerLost(reason.partition(". ")[0], peer, has_timed_out=has_timed_out)
