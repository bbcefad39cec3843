"""Runs the checks of the user's functions in a sealed fork, and hands their answers to the calling process.

A procedure, such as fitting a task to its model, wraps each call of these functions in :func:`ask`. A fork runs the
procedure first, and notes the answers. This process then runs it with those answers, and calls none of the functions.
:func:`merge_checks` lets one fork answer many procedures.

If the fork fails, this process makes the calls itself. So the user gets the real error with its traceback, and no
result depends on the seal.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from gossipsim.utils.trials import trial_mode
from gossipsim.world.isolation import call_if_forks, is_in_trial_fork

T = TypeVar("T")

Answer = dict[str, Any]
"""The "value" that a check has returned, or the text of its "error"."""

Answers = dict[str, list[Answer]]
"""The answers of each procedure in their order, by its key."""


@dataclass
class _Call:
    """What the forks of one call have found out.

    Attributes:
        has_failed: Whether a fork has failed, or was not possible. Further ones would fail, too.
    """

    answers: Answers = field(default_factory=dict)
    has_failed: bool = False


_call = _Call()

_answerer: ContextVar[Callable[[Callable[[], Any]], Any] | None] = ContextVar("answerer", default=None)


def ask(check: Callable[[], T]) -> T:
    """The result of a check, which is a JSON value. Within :func:`run_with_answers`, it comes from the fork.

    Raises:
        Exception: The check has raised one. The procedure may catch that, but must not rely on its class.
    """
    answerer = _answerer.get()
    if answerer is None:
        return _run_here(None, check)
    result: T = answerer(check)
    return result


def run_with_answers(key: object, procedure: Callable[[], T]) -> T:
    """The result of a procedure whose calls of :func:`ask` are answered by a fork, once for each key.

    Args:
        key: JSON values of everything that the answers depend on. None: the checks run in this process.
    """
    if key is None:
        return _run_here(None, procedure)
    text = key if isinstance(key, str) else json.dumps(key, sort_keys=True)
    if text not in _call.answers and is_in_trial_fork():
        log: list[Answer] = []
        try:
            return _run_here(partial(_note_answer, log), procedure)
        finally:
            _call.answers[text] = log
    if text not in _call.answers:
        merge_checks(partial(run_with_answers, key, procedure))
    if text not in _call.answers:
        return _run_here(None, procedure)
    return _run_here(partial(_take_answer, iter(_call.answers[text])), procedure)


def check_in_fork(key: object, check: Callable[[], T]) -> T:
    """:func:`run_with_answers` for a single check."""
    return run_with_answers(key, partial(ask, check))


def merge_checks(procedure: Callable[[], object]) -> None:
    """Runs a procedure in one fork, and keeps the answers to all its checks."""

    def collect_answers() -> Answers | None:
        known = set(_call.answers)
        is_complete = True
        try:
            procedure()
        except Exception:
            is_complete = False
        new = {key: log for key, log in _call.answers.items() if key not in known}
        has_errors = any("error" in answer for log in new.values() for answer in log)
        # Errors from outside the checks, such as a misspelled setting, do not require a repeat.
        return None if has_errors and not is_complete else new

    if is_in_trial_fork():
        procedure()
        return
    if _call.has_failed:
        return
    answers = call_if_forks(collect_answers)
    _call.has_failed = answers is None
    _call.answers |= answers or {}


def get_answers() -> Answers:
    """The answers of this call so far."""
    return dict(_call.answers)


def reset_answers(answers: Mapping[str, list[Answer]] | None = None) -> None:
    """Begins another call, perhaps with the answers of a fork that has run ahead of it."""
    _call.answers = dict(answers or {})
    _call.has_failed = False


def _run_here(answerer: Callable[[Callable[[], Any]], Any] | None, procedure: Callable[[], T]) -> T:
    token = _answerer.set(answerer)
    try:
        with trial_mode():
            return procedure()
    finally:
        _answerer.reset(token)


def _note_answer(log: list[Answer], check: Callable[[], T]) -> T:
    try:
        value = _run_here(None, check)
    except Exception as error:
        log.append({"error": f"{type(error).__name__}: {error}"})
        raise
    log.append({"value": value})
    return value


def _take_answer(answers: Iterator[Answer], check: Callable[[], Any]) -> Any:
    answer = next(answers, None)
    if answer is None:  # the procedure has ended earlier in the fork
        return _run_here(None, check)
    if "error" in answer:
        raise RuntimeError(answer["error"])
    return answer["value"]
