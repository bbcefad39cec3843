"""Writes starting files: an experiment, or a component with an experiment that uses it and tests.

Templates are files ``templates/<kind>.py.txt``, ``<kind>.json.txt`` and ``test_<kind>.py.txt``. In them, ``{{Name}}``
stands for the class, and ``{{name}}`` for the module or the experiment.
"""

from __future__ import annotations

import importlib.util
import keyword
import re
from importlib.resources import files
from pathlib import Path
from typing import Literal, get_args

Part = Literal["strategy", "optimizer", "task", "topology", "partition"]
Kind = Literal["experiment", Part]
KINDS: tuple[str, ...] = get_args(Part)

_CAMEL_CASE = re.compile(r"[A-Z][A-Za-z0-9]*")
_SNAKE_CASE = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)*")
_EXPERIMENT_NAME = re.compile(r"\w[\w-]{0,99}")


def derive_names(name: str) -> tuple[str, str]:
    """Converts a class or module name to (class, module).

    >>> derive_names("MyGossip"), derive_names("my_gossip"), derive_names("DSGDWithADelay")
    (('MyGossip', 'my_gossip'), ('MyGossip', 'my_gossip'), ('DSGDWithADelay', 'dsgd_with_a_delay'))

    Raises:
        ValueError: for other names, for keywords, and for names that would hide an installed module.
    """
    if _CAMEL_CASE.fullmatch(name):
        module = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name).lower()
        derived = (name, module)
    elif _SNAKE_CASE.fullmatch(name):
        derived = ("".join(word.capitalize() for word in name.split("_")), name)
    else:
        raise ValueError(f"NAME: expected a class such as MyGossip or a module such as my_gossip, got {name!r}")
    if keyword.iskeyword(derived[0]) or keyword.iskeyword(derived[1]):
        raise ValueError(f"NAME: {name!r} is a keyword of Python; try My{derived[0]}")
    if importlib.util.find_spec(derived[1]) is not None:
        raise ValueError(f"NAME: {derived[1]}.py would hide the module {derived[1]!r}; try My{derived[0]}")
    return derived


def render_starting_files(kind: str, name: str) -> dict[str, str]:
    """File name -> content: the module, its experiment and its tests, in this order, or only the experiment.

    Raises:
        ValueError: for an invalid name.
    """
    if kind == "experiment":
        if not _EXPERIMENT_NAME.fullmatch(name):
            raise ValueError(f"NAME: expected up to 100 letters, digits, '_' and '-', such as my_first, got {name!r}")
        class_, module = "", name
        targets = {f"{name}.json": "experiment.json"}
    else:
        class_, module = derive_names(name)
        targets = {target.format(module): target.format(kind) for target in ("{}.py", "{}.json", "test_{}.py")}
    templates = files(__package__) / "templates"
    texts = {target: (templates / f"{template}.txt").read_text("utf-8") for target, template in targets.items()}
    return {target: text.replace("{{Name}}", class_).replace("{{name}}", module) for target, text in texts.items()}


def write_starting_files(kind: str, name: str, folder: Path, *, force: bool = False) -> list[Path]:
    """Writes all files, or none. Returns their paths.

    Raises:
        FileExistsError: naming existing files, unless `force`.
    """
    from gossipsim.results import write_text  # `--help` needs neither numpy nor pydantic

    texts = {folder / target: text for target, text in render_starting_files(kind, name).items()}
    existing = [str(path) for path in texts if path.exists()]
    if existing and not force:
        raise FileExistsError(
            f"{', '.join(existing)}: exists; choose another NAME or folder, or overwrite it with --force"
        )
    for path, text in texts.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        write_text(path, text)
    return list(texts)
