"""Cooperative stop requests: all ranks stop after the same round.

A signal to the process that started the run makes the request, and ranks receive it from their launcher.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

STOP_TIMEOUT = 5.0
"""Seconds after a request until the run is aborted, unless it has announced that it will stop."""

TORCHRUN_SHUTDOWN_SECONDS = 30
"""Seconds from torchrun's signal until it kills its ranks, unless TORCH_ELASTIC_SHUTDOWN_TIMEOUT is set."""

STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)
"""The signals that announce the end of a job. A job may get them repeatedly: from Slurm, and again from torchrun."""

_SCHEDULER_SIGNALS = (*STOP_SIGNALS, signal.SIGUSR2, signal.SIGHUP)
"""submitit warns with SIGUSR2, and Lightning's manual suggests SIGHUP as an alternative."""

_sources: list[Callable[[], bool]] = []


def read_job_stop_timeout() -> float:
    """:data:`STOP_TIMEOUT` for a torchrun job: most of the time that torchrun allows. The rest is for the status."""
    return 5 / 6 * float(os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", TORCHRUN_SHUTDOWN_SECONDS))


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
        give_up: Called from a thread some time after the request, unless it is granted.
        seconds: That time. Default: :data:`STOP_TIMEOUT`.
    """

    def __init__(self, give_up: Callable[[], None], seconds: float | None = None) -> None:
        self._timer = threading.Timer(seconds or STOP_TIMEOUT, give_up)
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


def list_stop_signals() -> list[signal.Signals]:
    """Ctrl-C and :data:`STOP_SIGNALS`, unless the program ignores them, or has its own use for SIGUSR1."""
    signums = [signum for signum in (signal.SIGINT, signal.SIGTERM) if callable(signal.getsignal(signum))]
    return signums + [signum for signum in STOP_SIGNALS if signal.getsignal(signum) == signal.SIG_DFL]


@contextmanager
def stop_on_interrupt() -> Iterator[StopRequest]:
    """A context in which Ctrl-C, SIGTERM and SIGUSR1 request a stop. A second Ctrl-C raises KeyboardInterrupt.

    KeyboardInterrupt is also raised if the run does not stop in time. Outside the main thread, which alone receives
    signals, the context does nothing.

    Raises:
        SystemExit: At its end, after a signal that would have ended the program without this context.
    """
    main = threading.main_thread()
    received: list[int] = []
    is_overdue = False

    def give_up() -> None:
        nonlocal is_overdue
        is_overdue = True
        signal.pthread_kill(main.ident or 0, received[-1] if received else signal.SIGINT)

    def react(signum: int, _: object) -> None:
        if is_overdue or (signum == signal.SIGINT and signum in received):
            raise KeyboardInterrupt
        received.append(signum)
        request.make()

    request = StopRequest(give_up)
    if threading.current_thread() is not main:
        yield request
        return
    handlers: dict[int, Any] = {signum: signal.signal(signum, react) for signum in list_stop_signals()}
    try:
        with listen_for_stop(lambda: request.made):
            yield request
    finally:
        request.grant()
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
        if fatal := [signum for signum in received if handlers[signum] == signal.SIG_DFL]:
            raise SystemExit(128 + fatal[0])


@contextmanager
def note_signals(signals: Iterable[int], note: Callable[[], None]) -> Iterator[None]:
    """A context in which signals call `note`, and then the program's own handlers, instead of ending the process.

    Outside the main thread, which alone receives signals, it does nothing.
    """
    handlers: dict[int, Any] = {}

    def react(signum: int, frame: object) -> None:
        note()
        if callable(handlers.get(signum)):
            handlers[signum](signum, frame)

    if threading.current_thread() is threading.main_thread():
        handlers |= {signum: signal.signal(signum, react) for signum in signals}
    try:
        yield
    finally:
        for signum, handler in handlers.items():
            if signal.getsignal(signum) is react and threading.current_thread() is threading.main_thread():
                signal.signal(signum, handler or signal.SIG_DFL)


def is_second_interrupt(signum: int, earlier: Collection[int]) -> bool:
    """Whether a signal repeats a Ctrl-C. torchrun passes the second one on as SIGTERM."""
    return signal.SIGINT in earlier and signum in (signal.SIGINT, signal.SIGTERM)


class _DeferredHandlers:
    """Stands in for the script's handlers, and calls them later."""

    def __init__(self, handlers: Mapping[int, Callable[..., object]]) -> None:
        self._handlers = handlers
        self._pending: dict[int, FrameType | None] = {}
        self._request: StopRequest | None = None
        self._is_overdue = False

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        is_urgent = self._is_overdue or is_second_interrupt(signum, self._pending)
        self._pending[signum] = frame
        if is_urgent:
            self.call_pending()
        elif self._request is None:
            self._request = StopRequest(partial(self._give_up, signum), read_job_stop_timeout())
            self._request.make()

    def _give_up(self, signum: int) -> None:
        self._is_overdue = True
        signal.pthread_kill(threading.main_thread().ident or 0, signum)

    def call_pending(self) -> None:
        if self._request is not None:
            self._request.grant()
            self._request = None
        pending, self._pending = self._pending, {}
        for signum, frame in pending.items():
            self._handlers[signum](signum, frame)


@contextmanager
def defer_handlers() -> Iterator[None]:
    """A context at whose end the script's handlers of Ctrl-C and of schedulers' signals run.

    Within a round, their exception would close the connections. They run earlier after a second Ctrl-C, and once the
    time to stop is over. A signal without a handler ends the process as usual.
    """
    handlers: dict[int, Callable[..., object]] = {}
    signum: int
    if threading.current_thread() is threading.main_thread():  # no other thread runs handlers
        for signum in (signal.SIGINT, *_SCHEDULER_SIGNALS):
            handler = signal.getsignal(signum)
            if callable(handler) and not isinstance(handler, _DeferredHandlers):
                handlers[signum] = handler
    deferred = _DeferredHandlers(handlers)
    try:
        for signum in handlers:
            signal.signal(signum, deferred)
        yield
    finally:
        for signum, handler in handlers.items():
            replaced = signal.signal(signum, handler)
            if replaced is not deferred:  # the script has installed another one meanwhile
                signal.signal(signum, replaced)
        deferred.call_pending()


@contextmanager
def block_scheduler_signals() -> Iterator[None]:
    """A context for starting helper processes, which then never receive the signals that schedulers send to a job."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SCHEDULER_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def ignore_scheduler_signals() -> None:
    """Protects a helper process from within. The child of a fork server inherits the mask of that server.

    Blocking would not do, since it spares the threads that imports have started.
    """
    for signum in _SCHEDULER_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


@contextmanager
def handle_signals(signals: Collection[signal.Signals], react: Callable[[signal.Signals], None]) -> Iterator[None]:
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
    """A context that defers Ctrl-C and the stop signals, for code that starts or ends processes or writes results.

    Outside the main thread, which alone receives signals, it does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []
    signums = (signal.SIGINT, *STOP_SIGNALS)
    handlers = {signum: signal.signal(signum, lambda signum, _: received.append(signum)) for signum in signums}
    try:
        yield
    finally:
        for restored, handler in handlers.items():
            signal.signal(restored, handler)
        for signum in dict.fromkeys(received):
            signal.raise_signal(signum)
