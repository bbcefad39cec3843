"""Cooperative stop requests: all ranks stop after the same round.

A signal to the process that started the run makes the request, and ranks receive it from their launcher.
"""

from __future__ import annotations

import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

PATIENCE = 5.0
"""Seconds after a request until the run is aborted, unless it has announced that it will stop."""

_sources: list[Callable[[], bool]] = []


def stop_requested() -> bool:
    """Whether this process has been requested to stop."""
    return any(source() for source in _sources)


@contextmanager
def listening(source: Callable[[], bool]) -> Iterator[None]:
    """A context in which :func:`stop_requested` also checks `source`."""
    _sources.append(source)
    try:
        yield
    finally:
        _sources.remove(source)


class Request:
    """A request to stop, with a timeout.

    Args:
        give_up: Called from a thread PATIENCE seconds after the request, unless it is granted.
    """

    def __init__(self, give_up: Callable[[], None]) -> None:
        self._timer = threading.Timer(PATIENCE, give_up)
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
def stoppable() -> Iterator[Request]:
    """A context in which the first Ctrl-C requests a stop, and a second one raises KeyboardInterrupt.

    SIGTERM counts like Ctrl-C if the program handles it. KeyboardInterrupt is also raised if the run does not stop in
    time. Outside the main thread, which alone receives signals, the context does nothing.
    """
    main, heard = threading.main_thread(), [signal.SIGINT]
    request = Request(lambda: signal.pthread_kill(main.ident or 0, heard[-1]))
    if threading.current_thread() is not main:
        yield request
        return

    def react(number: int, _: object) -> None:
        if request.made:
            raise KeyboardInterrupt
        heard.append(signal.Signals(number))
        request.make()

    numbers = [number for number in (signal.SIGINT, signal.SIGTERM) if callable(signal.getsignal(number))]
    handlers = {number: signal.signal(number, react) for number in numbers}
    try:
        with listening(lambda: request.made):
            yield request
    finally:
        request.grant()
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextmanager
def handle_signals(signals: tuple[signal.Signals, ...], react: Callable[[signal.Signals], None]) -> Iterator[None]:
    """A context in which a thread calls `react` with each of `signals`, instead of the current handlers.

    It also works while the process waits inside an exchange, where Python's own handlers do not run. Use it only in the
    main thread.
    """
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def listen() -> None:
        while heard := reader.recv(1):
            if heard[0] in signals:
                react(signal.Signals(heard[0]))

    thread = threading.Thread(target=listen, daemon=True)
    handlers = {number: signal.signal(number, lambda *_: None) for number in signals}
    descriptor = signal.set_wakeup_fd(writer.fileno())
    thread.start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(descriptor)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        writer.close()
        thread.join()
        reader.close()


@contextmanager
def deferred() -> Iterator[None]:
    """A context that defers Ctrl-C and SIGTERM to its end, for code that starts or ends processes or writes results.

    Outside the main thread, which alone receives signals, it does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    heard: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM)
    handlers = {number: signal.signal(number, lambda number, _: heard.append(number)) for number in numbers}
    try:
        yield
    finally:
        for deferring, handler in handlers.items():
            signal.signal(deferring, handler)
        for number in dict.fromkeys(heard):
            signal.raise_signal(number)
