"""Leaves the arguments of the user's script out of the files that others may read. They may include a token."""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any

from gossipsim.results.files import PRIVATE_MODE, read_json, write_bytes, write_json

COMMAND_FILE = "command.txt"
"""The only file of an experiment that has these arguments. Only its owner may read it."""

_SEPARATOR = "&&"
OMISSION = "..."
_WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")  # with its quotes, so that an argument '&&' is no separator


def write_environment(experiment: Path, environment: Mapping[str, Any]) -> None:
    """Writes env.json, and the whole command to a private file if it has the arguments of a script."""
    public = hide_arguments(environment)
    command = environment.get("command")
    if public.get("command") == command:
        (experiment / COMMAND_FILE).unlink(missing_ok=True)
    else:
        write_bytes(experiment / COMMAND_FILE, f"{command}\n".encode(errors="surrogateescape"), mode=PRIVATE_MODE)
    write_json(experiment / "env.json", public)


def read_whole_environment(experiment: Path) -> dict[str, Any]:
    """The argument of :func:`write_environment`, as far as this user may read it."""
    environment = dict(read_json(experiment / "env.json"))
    with suppress(OSError):
        environment["command"] = (experiment / COMMAND_FILE).read_text("utf-8", "surrogateescape").removesuffix("\n")
    return environment


def hide_arguments(environment: Mapping[str, Any]) -> dict[str, Any]:
    """The contents of an env.json, with "..." for the arguments of scripts. Idempotent.

    The arguments of gossipsim's own programs stay: they are settings, which the configuration has, too.

    >>> hide_arguments({"command": "python train.py --token abc && gossipsim run a.json --seeds 0:3"})
    {'command': 'python train.py ... && gossipsim run a.json --seeds 0:3'}
    """
    public = dict(environment)
    for name, value in environment.items():
        if isinstance(value, Mapping):  # a join has the environments of its experiments
            public[name] = hide_arguments(value)
    if command := environment.get("command"):
        if not isinstance(command, str):
            command = shlex.join(map(str, command))
        commands = dict.fromkeys(map(_shorten_command, split_commands(command)))
        public["command"] = f" {_SEPARATOR} ".join(commands)
    return public


def split_commands(text: str) -> Iterator[list[str]]:
    """The words of each command, with their quotes."""
    words: list[str] = []
    for word in _WORD.findall(text):
        if word == _SEPARATOR:
            yield words
            words = []
        else:
            words.append(word)
    yield words


def _shorten_command(words: list[str]) -> str:
    position = find_program(words)
    if position + 1 >= len(words) or is_own_program(words[position]):
        return " ".join(words)
    return " ".join([*words[: position + 1], OMISSION])


def find_program(words: Sequence[str]) -> int:
    """The position of the script or module, after Python or torchrun and their options."""
    if not words or words[0] not in ("python", "torchrun"):
        return 0
    position = 1
    # The recorded options of torchrun are single words. "-c" and "-" stand where the script would.
    while position < len(words) and (words[position] == "-m" or words[position].startswith("--")):
        position += 1
    return position


def is_own_program(word: str) -> bool:
    return PurePath(word).name in ("gossipsim", "gossipsim.runner", "gossipsim.legacy_runner")
