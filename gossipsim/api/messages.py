"""Renders errors and warnings for Python callers, who know arguments and `None`, but neither flags nor JSON."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace

from gossipsim.config.origins import DICT_SOURCE, OVERRIDE_FLAG, Issue, Origin, parse_path
from gossipsim.spec import Path, format_dotted_path

Arguments = Mapping[str, str]
"""Dotted path in a run -> the argument that sets it. "" stands for the argument that has the name of the next key."""

ARGUMENTS: Arguments = {
    "task": "train",
    "task.params": "",
    "optimizer.schedule": "schedule",
    "optimizer.schedule.every": "schedule_every",
    "network": "",
    "network.weights": "mixing",
    "trainer": "",
    "trainer.params": "",
}
"""The arguments of :func:`gossipsim.train`. Paths that are not listed, such as "strategy", have their own name."""


def render_for_python(issue: Issue, arguments: Arguments | None = ARGUMENTS) -> Issue:
    """An issue in the terms of a Python call.

    Args:
        arguments: The arguments from which the configuration was made. None: the caller has passed the configuration
            itself, so its keys stay.

    >>> print(render_for_python(Issue.at("trainer.params.batch_size", "expected an integer >= 1 or null, got 0")))
    batch_size: expected an integer >= 1 or None, got 0
    """
    origin = issue.origin
    message = _translate(issue.message, _FLAG_PHRASES)
    if origin is not None and origin.source != DICT_SOURCE and not origin.is_override:
        return replace(issue, message=message)  # a file is written in JSON
    message = _translate(message, _VALUE_PHRASES)
    if arguments is not None:
        message = _translate(message, _KEY_PHRASES)
    if origin is not None and origin.is_override:
        return Issue(issue.path, message, _name_override(origin))
    if arguments is None:
        return replace(issue, message=message)
    path = _name_argument(_to_run_path(issue.path), arguments)
    first_word = message.partition(" ")[0].removesuffix(":")
    is_named = path == (first_word,)
    return Issue(path, message, Origin("") if is_named else None)


def _name_override(origin: Origin) -> Origin:
    dotted = origin.source.removeprefix(OVERRIDE_FLAG)
    return replace(origin, source=dotted if dotted == "workflow" else f'overrides["{dotted}"]')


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


# The vocabulary of messages. Single words are only replaced in gossipsim's own phrases, because a message may quote
# the user's exception.

Phrases = Mapping[str, str | Callable[[re.Match[str]], str]]

_LITERALS = {"null": "None", "true": "True", "false": "False"}

_FLAG_PHRASES: Phrases = {
    r"--(processes|jobs) (\d+)": r"\1=\2",
    r"--device (\w+)": r'device="\1"',
    r"--new\b": "new=True",
    r"--allow\b": "`allow`",
    r"with --workflow DIR": 'with overrides={"workflow": ...}',
}

_VALUE_PHRASES: Phrases = {
    r"\btrue or false\b": "True or False",
    r"(\b(?:expected|or|got|accepts|set \w+ to|one of)|[,;]|\":) (null|true|false)\b": lambda match: (
        f"{match[1]} {_LITERALS[match[2]]}"
    ),
    r"(?<=\[)(null|true|false)\b": lambda match: _LITERALS[match[1]],
    r"gossipsim\.given\.\w+: ": "",
    r"gossipsim\.given\.(\w+)_[0-9a-f]{12}": r"\1",
}

_KEY_PHRASES: Phrases = {
    r"gossipsim\.(tasks\.DatasetTask|tasks\.FunctionTask|trainers\.SupervisedTrainer): ": "",
    r'"every": ': "schedule_every=",
    r'\b(add|set|write|or) "(\w+)": ': r"\1 \2=",
    r"(?<![\w.])network\.weights\b": "mixing",
    r"(?<![\w.])(?:trainer\.params\.|network\.(?=nodes|topology|links|compression|byzantine))": "",
}


def _translate(message: str, phrases: Phrases) -> str:
    for pattern, replacement in phrases.items():
        message = re.sub(pattern, replacement, message)
    return message
