"""Waits for operations of gloo, for as long as the job advances.

A wait of gloo can be neither extended nor cancelled. Its timeout closes all connections, and closing them does not end
the wait for a message that has begun to arrive. So a thread waits without a deadline, and the caller can abandon it.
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


class GlooWaits:
    """The waits of one group. Several threads may wait at once.

    Attributes:
        is_disconnected: Set it to end all waits.
    """

    def __init__(self) -> None:
        self.is_disconnected = False
        self._idle: list[SimpleQueue[_Wait | None]] = []  # the inboxes of threads; a new thread would double the cost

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
            inbox = self._idle.pop()
        except IndexError:
            inbox = SimpleQueue()
            threading.Thread(target=_serve_waits, args=(inbox,), name="gossipsim-wait", daemon=True).start()
        inbox.put(wait)
        try:
            while not wait.unfinished.acquire(timeout=TICK_SECONDS / 2):
                if watch.is_stuck(since):
                    raise PeerLost(watch.describe_stall(), wait.peer, has_timed_out=True)
                if self.is_disconnected:
                    raise PeerLost("the connection has been closed", wait.peer)
        except BaseException:
            inbox.put(None)
            raise
        self._idle.append(inbox)
        if self.is_disconnected:
            self.end_threads()

    def end_threads(self) -> None:
        """Ends the idle threads."""
        while True:
            try:
                self._idle.pop().put(None)
            except IndexError:
                return


def _serve_waits(inbox: SimpleQueue[_Wait | None]) -> None:
    for wait in iter(inbox.get, None):
        wait.run()


def to_peer_lost(error: RuntimeError, peer: int | None = None) -> PeerLost:
    """Converts torch's RuntimeError, which means that a peer is gone or unreachable."""
    reason = re.sub(r"^\[\S+\] ", "", str(error).splitlines()[0])  # gloo prepends its source line
    has_timed_out = bool(re.search("im(ed|ing) out", reason))
    return PeerLost(reason.partition(". ")[0], peer, has_timed_out=has_timed_out)
