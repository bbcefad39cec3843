"""Finds experiments by name: ``quickstart`` is quickstart.json in the working directory, or the built-in experiment.

``builtin:optimizers_mnist`` names the results of a built-in experiment that come with the package.
"""

from __future__ import annotations

import difflib
import json
import os
from pathlib import Path

from gossipsim.utils.containers import group_by
from gossipsim.utils.files.paths import resolve_spelling

MAX_SUGGESTIONS = 3
"""Number of names suggested in an error."""

RESULTS_PREFIX = "builtin:"

FIRST_EXPERIMENTS = ("pruning", "quickstart", "digits_topologies", "mnist_cnn")
"""The experiments that a new user should try first."""

FOLDER_HEADINGS = {
    "experiments": "More examples and studies",
    "sweeps": "Sweeps and tuning",
    "papers": "Reproductions of papers",
}
"""The heading of each folder with experiments, in the order of the listing."""


def list_builtin_experiments() -> dict[str, Path]:
    """Name -> file of all built-in experiments, sorted by name."""
    return _list_shipped_files("*/*.json")


def group_builtin_experiments() -> dict[str, list[Path]]:
    """Heading -> files of the built-in experiments: first the ones to start with, then the rest by folder."""
    remaining = list_builtin_experiments()
    first_files = [remaining.pop(name) for name in FIRST_EXPERIMENTS if name in remaining]
    groups = {"Start here (configs/experiments)": first_files}
    folders = group_by(remaining.values(), lambda file: file.parent.name)
    for folder in dict.fromkeys([*FOLDER_HEADINGS, *folders]):
        heading = FOLDER_HEADINGS.get(folder, "Other experiments")
        groups[f"{heading} (configs/{folder})"] = folders.get(folder, [])
    return groups


def read_description(file: Path) -> str:
    """The `description` of an experiment file; empty if it has none or cannot be read."""
    try:
        document = json.loads(file.read_bytes())
    except OSError, ValueError:  # users keep their own drafts in the folders of a clone
        return ""
    if not isinstance(document, dict):
        return ""
    return str(document.get("description") or "")


def find_builtin_results(text: str) -> Path:
    """The archive that "builtin:NAME" stands for. Raises FileNotFoundError if the package has none."""
    archives = {f"{RESULTS_PREFIX}{name}": file for name, file in _list_shipped_files("results/*.zip").items()}
    if text not in archives:
        raise FileNotFoundError(f"{text}: the package has no such results; there are {', '.join(archives)}")
    return archives[text]


def _list_shipped_files(pattern: str) -> dict[str, Path]:
    """Files in `configs` by name. In a checkout, that folder is next to the package."""
    package = Path(__file__).parents[2]
    folder = package / "configs"
    files = (folder if folder.is_dir() else package.parent / "configs").glob(pattern)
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
