"""The description of a failure, as ranks report it and run.json records it, and the search for the first one."""

from __future__ import annotations

import json
import re
import threading
import time
import traceback
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from torch.distributed.distributed_c10d import Store

from gossipsim.utils.user_code import format_user_frames, join_frames
from gossipsim.utils.write_errors import CannotWrite
from gossipsim.world.transport import PeerLost

_DEVICE_MISMATCH = re.compile(r"to be on the same device|Input type \(.*cuda|and weight type \(.*cuda")
"""torch's errors for tensors on different devices."""

STORE_SECONDS = 1.0
"""Timeout of the store, which can be on a machine that has become unreachable."""

POLL_SECONDS = 0.05

_KEY = "failures"


def add_device_remedy(message: str) -> str:
    """An error message, with the remedy if it is about tensors on different devices."""
    if not _DEVICE_MISMATCH.search(message) or ".to(x.device)" in message:
        return message
    return (
        f"{message.rstrip('.')}; the model and the batches are on the run's device, so set `device` to the one that "
        "your code uses, or move your tensors with .to(x.device) for an input x"
    )


@dataclass(frozen=True)
class Failure:
    """The cause of a failed run.

    Attributes:
        message: The error in one line.
        rank: The rank that failed.
        node: The node whose computation raised the error, if it can be attributed to one.
        traceback: The whole traceback, if it helps.
        excerpt: For an exception, the further lines of its message and the user's frames.
        secondary: Whether the failure is the loss of a peer, which is the consequence of another failure.
        peer: The lost rank, if known.
        symptom: What is known about its loss.
        is_stop: Whether the rank has only left because a signal asked for it.
        step: The number of steps that the rank had completed, if it was training.
    """

    message: str
    rank: int | None = None
    node: int | None = None
    traceback: str | None = None
    secondary: bool = False
    peer: int | None = None
    excerpt: str | None = None
    symptom: str | None = None
    is_stop: bool = False
    step: int | None = None

    @classmethod
    def of(cls, error: BaseException, rank: int | None = None) -> Failure:
        """Describes an exception. Errors in the computation of one node have the attribute `node`.

        Failed writes have no traceback: they are not programming errors, and the message suffices.
        """
        is_disk_error = isinstance(error, CannotWrite)
        first_line, _, further_lines = _read_message(error).partition("\n")
        line = f"{type(error).__name__}: {first_line}".rstrip(": ")
        return cls(
            message=str(error) if is_disk_error else add_device_remedy(line),
            rank=rank,
            node=getattr(error, "node", None),
            step=getattr(error, "completed_steps", None),
            traceback=None if is_disk_error else "".join(traceback.format_exception(error)),
            secondary=isinstance(error, PeerLost),
            peer=getattr(error, "peer", None),
            symptom=error.symptom if isinstance(error, PeerLost) else None,
            excerpt=None if is_disk_error else join_frames(further_lines, format_user_frames(error)).strip("\n"),
        )

    @property
    def details(self) -> str:
        """The lines to show below the message. For a crash or a hang, they are the whole stack."""
        if self.secondary:
            return ""
        return (self.traceback or "").rstrip() if self.excerpt is None else self.excerpt

    def with_peer(self, peer: int) -> Failure:
        """The loss of a peer, once its rank is known."""
        return replace(self, peer=peer, message=f"{PeerLost.__name__}: rank {peer} {self.symptom}")

    def repeats(self, other: Failure) -> bool:
        """Whether it is the same error, on any node."""
        return (self.message, self.excerpt) == (other.message, other.excerpt)

    def where(self) -> str:
        """The location, such as `node 3, rank 1`."""
        parts = [f"{noun} {index}" for noun, index in (("node", self.node), ("rank", self.rank)) if index is not None]
        return ", ".join(parts)


def _read_message(error: BaseException) -> str:
    try:
        return str(error).strip()
    except Exception as problem:  # from a custom exception class
        return f"no error message ({type(problem).__name__} in __str__)"


class FailureBoard:
    """The failures of the `size` ranks of a torchrun job, in the job's store. If that is silent, a rank knows its own.

    A rank posts its failure before it exits. So a rank that others have lost, and that has posted nothing, has died.
    """

    def __init__(self, store: Store, size: int) -> None:
        self._store, self._size = store, size
        self._posted: list[Failure] = []
        self._is_reachable = True

    def post(self, failure: Failure) -> None:
        """Posts the failure of this rank."""
        self._synchronize(json.dumps(vars(failure)) + "\n")

    def list_ranks_with(self, failure: Failure) -> list[int]:
        """The ranks that have posted the same error."""
        self._synchronize()
        return [posted.rank for posted in self._posted if posted.rank is not None and posted.repeats(failure)]

    def select_silent(self, ranks: Sequence[int]) -> list[int]:
        """Those of these ranks that are known to have posted nothing."""
        self._synchronize()
        reporters = {failure.rank for failure in self._posted}
        return [rank for rank in ranks if self._is_reachable and rank not in reporters]

    def find_cause(self, own: Failure, patience: float = 0.0) -> Failure:
        """The failure that has led to this rank's own; see :func:`select_cause`.

        Args:
            patience: Seconds to wait while several ranks are silent. Ranks time out at slightly different moments.
        """
        deadline = time.monotonic() + patience
        self._synchronize()
        while self._is_reachable and time.monotonic() < deadline:
            silent = self._size - len({failure.rank for failure in self._posted})
            if silent <= 1 or any(not failure.secondary for failure in self._posted):
                break
            time.sleep(POLL_SECONDS)
            self._synchronize()
        return select_cause([own, *self._posted])

    def _synchronize(self, line: str = "") -> None:
        """Appends a line and reads all lines, in a thread, because the store's own timeout is minutes."""
        answers: list[bytes] = []

        def ask_store() -> None:
            with suppress(RuntimeError):
                self._store.append(_KEY, line or "\n")  # type: ignore[attr-defined]
                answers.append(self._store.get(_KEY))

        if self._is_reachable:
            thread = threading.Thread(target=ask_store, daemon=True)
            thread.start()
            thread.join(STORE_SECONDS)
        self._is_reachable = bool(answers)
        if answers:
            self._posted = [Failure(**json.loads(posted)) for posted in answers[0].splitlines() if posted]


def select_cause(failures: Sequence[Failure]) -> Failure:
    """The root cause: the first independent failure, else the first silent rank, else a stop, else the first.

    >>> losses = [Failure("", rank=0, secondary=True, peer=1), Failure("", rank=1, secondary=True, peer=2)]
    >>> select_cause(losses).peer
    2
    """
    reporters = {failure.rank for failure in failures}
    primary = [failure for failure in failures if not failure.secondary]
    losses = [failure for failure in failures if failure.peer is not None and failure.peer not in reporters]
    stops = [failure for failure in failures if failure.is_stop]
    return (primary or losses or stops or failures)[0]
