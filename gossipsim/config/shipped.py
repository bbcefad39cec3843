"""Finds experiments by name: ``quickstart`` is quickstart.json in the working directory, or the built-in experiment."""

from __future__ import annotations

import difflib
import os
from pathlib import Path

from gossipsim.files.paths import resolve_spelling

MAX_SUGGESTIONS = 3
"""Number of names suggested in an error."""


def list_builtin_experiments() -> dict[str, Path]:
    """Name -> file of all built-in experiments, sorted by name. In a checkout, `configs` is next to the package."""
    package = Path(__file__).parents[1]
    folder = package / "configs"
    files = (folder if folder.is_dir() else package.parent / "configs").glob("*/*.json")
    return {file.stem: file for file in sorted(files, key=lambda file: file.stem)}


def is_name(text: str) -> bool:
    """Whether a text is a name and not a path, which has a folder or a suffix.

    >>> is_name("quickstart"), is_name("quickstart.json"), is_name("configs/quickstart")
    (True, False, False)
    """
    return text.isprintable() and text not in ("", "~") and Path(text).name == text and not Path(text).suffix


def find_experiment_file(text: str) -> str:
    """The file of an experiment given by path or name; an unknown name is returned as it is."""
    path = resolve_spelling(text)
    if not is_name(text) or (not os.path.isdir(path) and os.path.exists(path)):
        return path
    local_file = resolve_spelling(f"{text}.json")
    return local_file if os.path.isfile(local_file) else str(list_builtin_experiments().get(text, path))


def suggest_experiments(name: str) -> str:
    """The closest names of experiments in the working directory and in the package."""
    known = {*list_builtin_experiments(), *(file.stem for file in Path().glob("*.json"))}
    return ", ".join(difflib.get_close_matches(name, sorted(known), n=MAX_SUGGESTIONS, cutoff=0.0))
