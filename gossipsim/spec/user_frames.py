"""The user's own part of a traceback. Checks, trial steps and failed runs show it below the line with the exception."""

from __future__ import annotations

import traceback
from types import TracebackType

from gossipsim.utils.user_code import is_user_object


def find_user_exception(error: BaseException | None) -> BaseException | None:
    """The first of an exception and its causes that has passed through the user's code."""
    seen: list[BaseException] = []  # `raise error from error` makes a cycle
    while error is not None and not any(error is earlier for earlier in seen):
        if select_user_frames(error) is not None:
            return error
        seen.append(error)
        error = error.__cause__
    return None


def select_user_frames(error: BaseException) -> TracebackType | None:
    """The traceback of an exception without the frames of gossipsim and other libraries."""
    entries = []
    entry = error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    selected = None
    for entry in reversed(entries):
        if is_user_object(entry.tb_frame):
            selected = TracebackType(selected, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return selected


def format_user_frames(error: BaseException | None) -> str:
    """File, line and source of the user's frames behind an exception, as Python prints them; empty without any."""
    cause = find_user_exception(error)
    return "" if cause is None else "".join(traceback.format_tb(select_user_frames(cause))).rstrip()


def join_frames(message: str, frames: str) -> str:
    """A message with the result of :func:`format_user_frames` below it."""
    return f"{message}\n{frames}" if frames else message


class TracedMessage(str):
    """The message of an exception with the user's `frames`, for checks that return their errors as text."""

    frames = ""

    @classmethod
    def of(cls, error: BaseException) -> TracedMessage:
        message = cls(error)
        message.frames = format_user_frames(error)
        if isinstance(error.__cause__, SyntaxError):  # its line has no frame
            place = "".join(traceback.format_exception_only(error.__cause__)[:-1])
            message.frames = join_frames(message.frames, place).strip("\n")
        return message
