"""What all calls from Python share: the checks of their options, and errors in the caller's terms.

Python callers know arguments and `None`, but neither flags nor JSON. :func:`render_for_python` words errors and
warnings for them.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, SupportsIndex

from gossipsim.experiments.execution.options import parse_track
from gossipsim.experiments.execution.terminal import is_main_process
from gossipsim.spec.config.models import DEFAULT_TRAINER
from gossipsim.spec.config.origins import DICT_SOURCE, Issue, Origin, parse_path
from gossipsim.spec.given import is_instance
from gossipsim.spec.plain import to_plain
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.launchers import is_under_torchrun
from gossipsim.utils.spelling import PYTHON, use_spelling
from gossipsim.utils.text import Path, format_dotted_path
from gossipsim.utils.user_code import find_user_exception, format_user_frames, select_user_frames

if TYPE_CHECKING:
    from gossipsim.spec.config import Issue

_OBJECT_AS_SUBJECT = re.compile(re.escape(GIVEN) + r"\w+: ")
_OBJECT = re.compile(re.escape(GIVEN) + r"(\w+)_[0-9a-f]{12}")
"""The class paths that stand for the caller's Python objects."""

Arguments = Mapping[str, str]
"""Dotted path in a run -> the argument that sets it. "" stands for the argument that has the name of the next key."""

ARGUMENTS: Arguments = {
    "task": "train",
    "task.params": "",
    "optimizer.clip_grad_norm": "clip_grad_norm",
    "optimizer.schedule": "schedule",
    "optimizer.schedule.every": "schedule_every",
    "network": "",
    "network.weights": "mixing",
    "trainer": "",
    "trainer.params": "",
}
"""The arguments of :func:`gossipsim.train`. Paths that are not listed, such as "strategy", have their own name."""

_IMPLIED_CLASSES = ("gossipsim.tasks.DatasetTask", "gossipsim.tasks.FunctionTask", DEFAULT_TRAINER)
_MATRIX = re.compile(r"gossipsim\.spec\.config\.graphs\.convert_weights\S*")
"""Class paths that a call writes into its configuration, and that the caller does not know."""


def convert_containers[T](arguments: T) -> T:
    """Arguments with lists and dicts in place of other containers. Raises a ConfigError for unresolved settings."""
    from gossipsim.spec.config import ConfigError

    try:
        converted: T = to_plain(arguments)
    except ValueError as error:
        raise ConfigError([str(error)]) from None
    return converted


def share_weights(argument: Any) -> None:
    """Under torchrun, gives the modules and optimizers among Python objects the weights that they have on rank 0."""
    if not is_under_torchrun():
        return
    from gossipsim.world.rendezvous import copy_from_first_rank

    if isinstance(argument, Mapping):
        share_weights(list(argument.values()))
    elif isinstance(argument, list | tuple):
        for element in argument:
            share_weights(element)
    elif is_instance(argument, "torch.nn", "Module"):
        copy_from_first_rank([*argument.parameters(), *argument.buffers()])
    elif is_instance(argument, "torch.optim", "Optimizer"):
        copy_from_first_rank([p for group in argument.param_groups for p in group["params"]])


def choose_trackers(track: str | Sequence[str] | None) -> tuple[str, ...]:
    """The trackers of this process. Raises a ConfigError for one that cannot be used."""
    from gossipsim.spec.config import ConfigError

    names = [track] if isinstance(track, str) else track
    if not isinstance(names, list | tuple | None) or not all(isinstance(name, str) for name in names or ()):
        raise ConfigError([f'track: expected a name such as "tensorboard", or a list of names, got {track!r}'])
    try:
        with use_spelling(PYTHON):
            return parse_track(names or (), is_main=is_main_process())
    except ValueError as error:
        raise ConfigError([str(error)]) from None


def read_ignored_warnings(argument: object) -> list[str]:
    """The names in the argument `ignore_warnings`. Raises a ConfigError unless it is a list."""
    from gossipsim.spec.config import ConfigError

    if argument is None:
        return []
    if isinstance(argument, str) or not isinstance(argument, Iterable):
        raise ConfigError([f"ignore_warnings: expected a list of names, got {argument!r}"])
    return sorted(map(str, argument))


def check_execution_options(processes: object, jobs: object, on_error: object, *, resume: bool, new: bool) -> None:
    """Raises a ConfigError that names the invalid ones."""
    from gossipsim.spec.config import ConfigError, Issue

    issues = []
    for name, value, words in (("processes", processes, ("auto", "nodes")), ("jobs", jobs, ("auto",))):
        is_count = not isinstance(value, bool) and isinstance(value, SupportsIndex) and int(value) > 0
        if not is_count and value not in (None, *words):
            expected = " or ".join(["an integer >= 1", *(f'"{word}"' for word in words)])
            issues.append(Issue((name,), f"expected {expected}, got {value!r}"))
    if on_error not in ("record", "raise"):
        issues.append(Issue(("on_error",), f'expected "record" or "raise", got {on_error!r}'))
    if resume and new:
        issues.append(Issue(("resume",), "resume=True uses stored work, but new=True replaces it; pass only one"))
    if issues:
        raise ConfigError(issues)


def read_execution_options(processes: int | str | None, jobs: int | str | None, on_error: str) -> dict[str, Any]:
    """The fields of `Options` for these arguments of a call."""
    raises = on_error == "raise"
    is_open = processes is None and jobs is None and not raises
    return {"processes": processes or 1, "jobs": jobs or 1, "raises": raises, "may_add_processes": is_open}


@contextmanager
def render_errors(render: Callable[[Issue], Issue], on_error: str) -> Iterator[None]:
    """Puts a ConfigError into the caller's terms.

    If the user's code has failed in the checks, its exception is the cause of the error, with only the user's frames.
    With `on_error="raise"` it is raised itself with all frames, as if it had happened in a run.
    """
    from gossipsim.spec.config import ConfigError

    try:
        yield
    except ConfigError as error:
        cause = find_user_exception(error.__cause__)
        shown = format_user_frames(cause)  # Python prints the cause itself
        issues = [replace(issue, frames="") if issue.frames == shown else issue for issue in error.issues]
        rendered = ConfigError(list(map(render, issues)))
        if cause is None:
            raise rendered from None
        if on_error != "raise":
            raise rendered from cause.with_traceback(select_user_frames(cause))
        cause.add_note(f"gossipsim was checking the arguments before the run: {rendered}")
        context = cause.__context__
        try:
            raise cause
        finally:
            cause.__context__ = context  # Python has replaced it by the ConfigError


def hide_own_frames[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorator: the traceback of a refusal or an orderly stop ends at the call. gossipsim's frames explain neither."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        from gossipsim.spec.config import ConfigError

        try:
            return function(*args, **kwargs)
        except (ConfigError, KeyboardInterrupt) as error:
            if error.args:  # after a plain Ctrl-C, the frames show what took so long
                error.__traceback__ = None
            raise

    return call


def render_in_python(issue: Issue) -> Issue:
    """An issue with the caller's names for objects and overrides."""
    from gossipsim.spec.config.origins import OVERRIDE_FLAG

    message = _OBJECT.sub(r"\1", _OBJECT_AS_SUBJECT.sub("", issue.message))
    origin = issue.origin
    if origin is not None and origin.is_override:
        dotted = origin.source.removeprefix(OVERRIDE_FLAG)
        origin = replace(origin, source=dotted if dotted == "workflow" else f'overrides["{dotted}"]')
    return replace(issue, message=message, origin=origin)


def _spell_argument(dotted: str) -> str:
    return format_dotted_path(_name_argument(parse_path(dotted), ARGUMENTS))


CALL_SPELLING = replace(PYTHON, name_argument=_spell_argument)


def render_for_python(issue: Issue, arguments: Arguments = ARGUMENTS) -> Issue:
    """An issue in the terms of a Python call that has made the configuration from its `arguments`.

    >>> print(render_for_python(Issue.at("trainer.params.batch_size", "expected an integer >= 1, got 0")))
    batch_size: expected an integer >= 1, got 0
    """
    issue = render_in_python(issue)
    message = _MATRIX.sub("the matrix", issue.message)
    for class_path in _IMPLIED_CLASSES:
        message = message.replace(f"{class_path}: ", "")
    if issue.origin is not None and issue.origin.source != DICT_SOURCE:  # an override, or a file that one names
        return replace(issue, message=message)
    path = _name_argument(_to_run_path(issue.path), arguments)
    starts_with_name = path == (message.partition(" ")[0].removesuffix(":"),)
    return replace(issue, path=path, message=message, origin=Origin("") if starts_with_name else None)


def _to_run_path(path: Path) -> Path:
    """The path in a run for a path in the configuration, which lists and sweeps the parts of runs."""
    match path:
        case ("grid" | "zip", str(dotted), *rest):
            return (*parse_path(dotted), *rest[1:])
        case ("grid" | "zip",):
            return ()
        case ("tasks", _, "models" | "optimizers" as kinds, *rest):
            return (str(kinds).removesuffix("s"), *rest[1:])
        case ("tasks", _, *rest):
            return tuple(rest)
    return path


def _name_argument(path: Path, arguments: Arguments) -> Path:
    """The argument that sets a path of a run, followed by the place inside it."""
    for length in range(len(path), 0, -1):
        argument = arguments.get(format_dotted_path(path[:length]))
        if argument is not None:
            path = (*parse_path(argument), *path[length:])
            break
    return tuple(part for part in path if part not in ("params", "class"))
