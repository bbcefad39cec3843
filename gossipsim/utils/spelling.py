"""How messages spell options, settings and values. The entrance that the user has taken decides.

    entrance          option         setting          value
    command           --jobs 2       network.nodes    null
    gs.run(file)      jobs=2         network.nodes    null
    gs.run(dict)      jobs=2         network.nodes    None
    gs.train          jobs=2         nodes            None

A message asks for these words when it is made. Forked processes inherit the entrance.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Spelling:
    """The terms of an entrance. The default is a command with a JSON file.

    Attributes:
        name_argument: The argument for a dotted path. None: settings are not arguments.
        calls: For methods of `Decentralized`, the method of a framework that the user has called instead.
    """

    has_flags: bool = True
    has_json: bool = True
    name_argument: Callable[[str], str] | None = None
    calls: Mapping[str, str] = field(default_factory=dict)


COMMAND = Spelling()
PYTHON_WITH_FILE = Spelling(has_flags=False)
PYTHON = Spelling(has_flags=False, has_json=False)

_current = ContextVar("spelling", default=COMMAND)


def get_spelling() -> Spelling:
    return _current.get()


def has_json_entrance() -> bool:
    """Whether the settings come from a file. False if the user's code has called a part by itself."""
    spelling = _current.get(None)
    return spelling is not None and spelling.has_json


@contextmanager
def use_spelling(spelling: Spelling) -> Iterator[None]:
    token = _current.set(spelling)
    try:
        yield
    finally:
        _current.reset(token)


def spell_option(name: str, value: object = None) -> str:
    """An option of a launch or a table, with or without a value.

    >>> spell_option("new", True), spell_option("device", "cpu")
    ('--new', '--device cpu')
    >>> with use_spelling(PYTHON):
    ...     spell_option("new", True), spell_option("device", "cpu")
    ('new=True', 'device="cpu"')
    """
    if get_spelling().has_flags:
        return f"--{name}" if value is None or value is True else f"--{name} {value}"
    return name if value is None else f"{name}={_format_in_python(value)}"


def spell_call(method: str) -> str:
    """A call of a method of `Decentralized`.

    >>> with use_spelling(Spelling(calls={"mean_model": "save_model"})):
    ...     spell_call("mean_model"), spell_call("close")
    ('save_model()', 'close()')
    """
    return f"{get_spelling().calls.get(method, method)}()"


def spell_setting(path: str) -> str:
    """The setting at a dotted path of a run."""
    name_argument = get_spelling().name_argument
    if name_argument is None:
        return path
    return name_argument(path)


def spell_value(value: object) -> str:
    """A JSON value. Raises TypeError for any other."""
    text = json.dumps(value)
    return text if get_spelling().has_json else _format_in_python(value)


def spell_entry(path: str, value: object) -> str:
    """A setting with its value, as it is written within its part: `"every": "step"`, or `schedule_every="step"`."""
    key = path.rpartition(".")[2]
    name_argument = get_spelling().name_argument
    if name_argument is None:
        return f'"{key}": {spell_value(value)}'
    return f"{name_argument(path)}={spell_value(value)}"


def name_json_type(kind: str) -> str:
    """What a message expects for a type of JSON Schema."""
    match kind:
        case "boolean":
            return f"{spell_value(True)} or {spell_value(False)}"
        case "null":
            return spell_value(None)
        case "array":
            return "a list"
        case "object":
            return "an object" if get_spelling().has_json else "a dict"
        case "integer":
            return "an integer"
    return f"a {kind}"


def _format_in_python(value: object) -> str:
    """Like `repr`, but with the double quotes that all messages have."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_in_python, value))}]"
    if isinstance(value, dict):
        entries = [f"{_format_in_python(key)}: {_format_in_python(item)}" for key, item in value.items()]
        return f"{{{', '.join(entries)}}}"
    return repr(value) if isinstance(value, bool | None) else json.dumps(value)


def advise_on_rounds(name: object) -> str:
    """What to write for a length in rounds, as the end of a message; "" if `name` does not ask for one.

    >>> bool(advise_on_rounds("num_rounds")), bool(advise_on_rounds("background"))
    (True, False)
    """
    if not {"round", "rounds"} & {*str(name).split("_")}:
        return ""
    return (
        "; for R rounds of E local epochs, set steps=R and give the strategy local_epochs=E; "
        "for R rounds of K local_steps, set steps=R*K"
    )
