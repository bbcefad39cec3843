"""Cooperative stop requests: all ranks stop after the same round.

A signal to the process that started the run makes the request, and ranks receive it from their launcher.
"""

from __future__ import annotations

import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STOP_TIMEOUT = 5.0
"""Seconds after a request until the run is aborted, unless it has announced that it will stop."""

_sources: list[Callable[[], bool]] = []


def is_stop_requested() -> bool:
    """Whether this process has been requested to stop."""
    return any(source() for source in _sources)


@contextmanager
def listen_for_stop(source: Callable[[], bool]) -> Iterator[None]:
    """A context in which :func:`is_stop_requested` also checks `source`."""
    _sources.append(source)
    try:
        yield
    finally:
        _sources.remove(source)


class StopRequest:
    """A request to stop, with a timeout.

    Args:
        give_up: Called from a thread :data:`STOP_TIMEOUT` seconds after the request, unless it is granted.
    """

    def __init__(self, give_up: Callable[[], None]) -> None:
        self._timer = threading.Timer(STOP_TIMEOUT, give_up)
        self._timer.daemon = True
        self._made = threading.Event()

    @property
    def made(self) -> bool:
        """Whether the request has been made."""
        return self._made.is_set()

    def make(self) -> None:
        """Makes the request. Further calls have no effect."""
        if not self.made:
            self._made.set()
            self._timer.start()

    def wait(self, seconds: float) -> None:
        """Waits until the request is made, at most `seconds`."""
        self._made.wait(seconds)

    def grant(self) -> None:
        """Cancels the timeout, because the run is about to stop."""
        self._timer.cancel()


@contextmanager
def stop_on_interrupt() -> Iterator[StopRequest]:
    """A context in which the first Ctrl-C requests a stop, and a second one raises KeyboardInterrupt.

    SIGTERM counts like Ctrl-C if the program handles it. KeyboardInterrupt is also raised if the run does not stop in
    time. Outside the main thread, which alone receives signals, the context does nothing.
    """
    main, received = threading.main_thread(), [signal.SIGINT]
    request = StopRequest(lambda: signal.pthread_kill(main.ident or 0, received[-1]))
    if threading.current_thread() is not main:
        yield request
        return

    def react(signum: int, _: object) -> None:
        if request.made:
            raise KeyboardInterrupt
        received.append(signal.Signals(signum))
        request.make()

    signums = [signum for signum in (signal.SIGINT, signal.SIGTERM) if callable(signal.getsignal(signum))]
    handlers = {signum: signal.signal(signum, react) for signum in signums}
    try:
        with listen_for_stop(lambda: request.made):
            yield request
    finally:
        request.grant()
        for signum, handler in handlers.items():
            signal.signal(signum, handler)


@contextmanager
def handle_signals(signals: tuple[signal.Signals, ...], react: Callable[[signal.Signals], None]) -> Iterator[None]:
    """A context in which a thread calls `react` with each of `signals`, instead of the current handlers.

    It also works while the process waits inside an exchange, where Python's own handlers do not run. Use it only in the
    main thread.
    """
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def listen() -> None:
        while received := reader.recv(1):
            if received[0] in signals:
                react(signal.Signals(received[0]))

    thread = threading.Thread(target=listen, daemon=True)
    handlers = {signum: signal.signal(signum, lambda *_: None) for signum in signals}
    descriptor = signal.set_wakeup_fd(writer.fileno())
    thread.start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(descriptor)
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
        writer.close()
        thread.join()
        reader.close()


@contextmanager
def defer_signals() -> Iterator[None]:
    """A context that defers Ctrl-C and SIGTERM to its end, for code that starts or ends processes or writes results.

    Outside the main thread, which alone receives signals, it does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []
    signums = (signal.SIGINT, signal.SIGTERM)
    handlers = {signum: signal.signal(signum, lambda signum, _: received.append(signum)) for signum in signums}
    try:
        yield
    finally:
        for restored, handler in handlers.items():
            signal.signal(restored, handler)
        for signum in dict.fromkeys(received):
            signal.raise_signal(signum)
