"""The failures of the ranks of a torchrun job, in the job's store, where every rank can find the one that came first.

A rank posts its failure before it exits. So a rank that others have lost, and that has posted nothing, has died.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from gossipsim.world.failure import Failure

STORE_SECONDS = 1.0
"""Timeout of the store, which can be on a machine that has become unreachable."""

POLL_SECONDS = 0.05

_KEY = "failures"


class _Store(Protocol):
    def append(self, key: str, value: str, /) -> None: ...
    def get(self, key: str, /) -> bytes: ...


class FailureBoard:
    """The failures that `size` ranks have posted. Without an answer from the store, a rank knows only its own."""

    def __init__(self, store: _Store, size: int) -> None:
        self._store, self._size = store, size
        self._posted: list[Failure] = []
        self._is_reachable = True

    def post(self, failure: Failure) -> None:
        """Posts the failure of this rank."""
        self._synchronize(json.dumps(vars(failure)) + "\n")

    def find_cause(self, own: Failure, patience: float = 0.0) -> Failure:
        """The failure that has led to this rank's own; see :func:`select_cause`.

        Args:
            patience: Seconds to wait while several ranks are silent. Ranks time out at slightly different moments.
        """
        deadline = time.monotonic() + patience
        self._synchronize()
        while self._is_reachable and not self._is_conclusive() and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            self._synchronize()
        return select_cause([own, *self._posted])

    def _is_conclusive(self) -> bool:
        silent = self._size - len({failure.rank for failure in self._posted})
        return silent <= 1 or any(not failure.secondary for failure in self._posted)

    def _synchronize(self, line: str = "") -> None:
        """Appends a line and reads all lines, in a thread, because the store's own timeout is minutes."""
        answers: list[bytes] = []

        def ask_store() -> None:
            with suppress(RuntimeError):
                self._store.append(_KEY, line or "\n")
                answers.append(self._store.get(_KEY))

        if self._is_reachable:
            thread = threading.Thread(target=ask_store, daemon=True)
            thread.start()
            thread.join(STORE_SECONDS)
        self._is_reachable = bool(answers)
        if answers:
            self._posted = [Failure(**json.loads(posted)) for posted in answers[0].splitlines() if posted]


def select_cause(failures: Sequence[Failure]) -> Failure:
    """The root cause: the first independent failure, else the first silent rank, else the first failure.

    >>> losses = [Failure("", rank=0, secondary=True, peer=1), Failure("", rank=1, secondary=True, peer=2)]
    >>> select_cause(losses).peer
    2
    """
    reporters = {failure.rank for failure in failures}
    primary = [failure for failure in failures if not failure.secondary]
    losses = [failure for failure in failures if failure.peer is not None and failure.peer not in reporters]
    return (primary or losses or failures)[0]
