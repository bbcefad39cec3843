"""The description of a failure, as ranks report it and run.json records it."""

from __future__ import annotations

import re
import traceback
from dataclasses import dataclass

from gossipsim.utils.write_errors import CannotWrite
from gossipsim.world.transport import PeerLost

_DEVICE_MISMATCH = re.compile(r"to be on the same device|Input type \(.*cuda|and weight type \(.*cuda")
"""torch's errors for tensors on different devices."""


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
        traceback: The traceback, if it helps.
        secondary: Whether the failure is the loss of a peer, which is the consequence of another failure.
        peer: The lost rank, if known.
    """

    message: str
    rank: int | None = None
    node: int | None = None
    traceback: str | None = None
    secondary: bool = False
    peer: int | None = None

    @classmethod
    def of(cls, error: BaseException, rank: int | None = None) -> Failure:
        """Describes an exception. Errors in the computation of one node have the attribute `node`.

        Failed writes have no traceback: they are not programming errors, and the message suffices.
        """
        is_disk_error = isinstance(error, CannotWrite)
        line = f"{type(error).__name__}: {_get_first_line(error)}".rstrip(": ")
        return cls(
            message=str(error) if is_disk_error else add_device_remedy(line),
            rank=rank,
            node=getattr(error, "node", None),
            traceback=None if is_disk_error else "".join(traceback.format_exception(error)),
            secondary=isinstance(error, PeerLost),
            peer=getattr(error, "peer", None),
        )

    def where(self) -> str:
        """The location, such as `node 3, rank 1`."""
        parts = [f"{noun} {index}" for noun, index in (("node", self.node), ("rank", self.rank)) if index is not None]
        return ", ".join(parts)


def _get_first_line(error: BaseException) -> str:
    try:
        text = str(error)
    except Exception as problem:  # from a custom exception class
        return f"no error message ({type(problem).__name__} in __str__)"
    return next((line for line in text.splitlines() if line.strip()), "")
