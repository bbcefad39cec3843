"""Reads an experiment with its task directories, faults and published points, collecting all errors."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path as FilePath
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from gossipsim.config.faults import VARIABLE, Fault, from_text
from gossipsim.config.json_source import Source, parse, plain, read
from gossipsim.config.models import MODELS, OPTIMIZERS, TASK, Figure, shape_errors
from gossipsim.config.origins import Anchor, ConfigError, Errors, Origins
from gossipsim.config.shipped import experiment_file, is_name, nearest_names, shipped
from gossipsim.files.paths import FileError, existing_file, near_name, stored_path
from gossipsim.files.text_table import read_text_table
from gossipsim.spec import Path, did_you_mean, show


@dataclass
class Document:
    """An experiment before and after overrides, with the origin of each part."""

    given: dict[str, Any]
    value: dict[str, Any]
    origins: Origins
    folder: str  # base of relative task_dirs
    file: FilePath | None


Placed = tuple[Any, Anchor]


@dataclass
class Crossed:
    """A task with its models and optimizers and their places; `tasks` is empty if the task is missing."""

    tasks: list[Placed]
    models: list[Placed]
    optimizers: list[Placed]


def label_of(path: str) -> str:
    """A path for error messages, relative if it is below the working directory."""
    absolute, here = os.path.abspath(path), os.getcwd()
    return os.path.relpath(absolute, here) if absolute.startswith(here.rstrip(os.sep) + os.sep) else absolute


def load(config: str | os.PathLike[str] | Mapping[str, Any], errors: Errors) -> Document:
    """The experiment document of a path, a name or a dict.

    Raises:
        ConfigError: if there is no readable JSON object.
    """
    if isinstance(config, Mapping):
        source, file, folder = _from_dict(config), None, os.getcwd()
    elif isinstance(config, str | os.PathLike):
        path = experiment_file(os.fspath(config))
        source = _from_file(path)
        file = FilePath(os.path.abspath(path))
        folder = str(file.parent)
    else:
        raise ConfigError([f"<config>: expected a path or a dict, got {show(config)}"])
    errors.add_source(source)
    if not source.readable:
        errors.raise_if_any()
    if not isinstance(source.value, dict):
        errors.add(Anchor(source), f"an experiment is a JSON object, got {show(source.value)}")
        errors.raise_if_any()
    return Document(source.value, source.value, Origins({(): Anchor(source)}), folder, file)


def _from_dict(config: Mapping[str, Any]) -> Source:
    problems: list[tuple[Path, str]] = []
    source = Source("<config>", plain(config, (), problems))
    source.problems = [(None, path, message) for path, message in problems]
    source.broken = {path for path, _ in problems}
    return source


def _from_file(path: str) -> Source:
    if "\0" in path:
        raise ConfigError([f"{show(path)}: no such file"])
    if os.path.isdir(path):
        raise ConfigError([f"{label_of(path)}: is a directory; give the experiment's JSON file"])
    if not os.path.exists(path):
        if is_name(path):
            raise ConfigError(
                [f"{path}: neither a file nor a built-in experiment; closest names: {nearest_names(path)}"]
            )
        near = near_name(path) or did_you_mean(FilePath(path).stem, shipped())
        raise ConfigError([f"{label_of(path)}: no such file: looked for {os.path.abspath(path)}{near}"])
    return read(path, label_of(path))


def task_directories(document: Document, errors: Errors) -> list[Crossed]:
    """The tasks of `task_dirs`, then those of `tasks`."""
    found: list[Crossed] = []
    folders: dict[str, int] = {}
    task_dirs = document.value.get("task_dirs")
    for i, folder in enumerate(task_dirs if isinstance(task_dirs, list) else []):
        anchor = document.origins.anchor(("task_dirs", i))
        if not isinstance(folder, str):
            continue
        path = stored_path(os.path.join(document.folder, os.path.expanduser(folder)))
        if not folder or "\0" in folder or not os.path.isdir(path):
            looked = "" if "\0" in folder else f": looked for {os.path.abspath(path)}{near_name(path)}"
            errors.add(anchor, f"no such directory{looked}")
        elif (real := os.path.realpath(path)) in folders:
            errors.add(anchor, f"the same directory as task_dirs[{folders[real]}]")
        else:
            folders[real] = i
            found.append(_task_directory(path, anchor, errors))
    return found + _tasks_in_place(document)


def _task_directory(path: str, anchor: Anchor, errors: Errors) -> Crossed:
    """Everything readable in a task directory."""
    task, models, optimizers = (
        _task_file(os.path.join(path, name), adapter, anchor, errors)
        for name, adapter in (("task.json", TASK), ("models.json", MODELS), ("optimizers.json", OPTIMIZERS))
    )
    return Crossed([(task.value, Anchor(task))] if task else [], _items(models), _items(optimizers))


def _items(source: Source | None) -> list[Placed]:
    if source is None or not isinstance(source.value, list):
        return []
    return [(spec, Anchor(source, (i,))) for i, spec in enumerate(source.value)]


def _task_file(path: str, adapter: TypeAdapter[Any], anchor: Anchor, errors: Errors) -> Source | None:
    if not os.path.isfile(path):
        folder, name = os.path.split(path)
        errors.add(anchor, f"no {name} in {label_of(folder)}{near_name(path)}")
        return None
    source = read(path, label_of(path))
    errors.add_source(source)
    if not source.readable:
        return None
    for inner, message in shape_errors(adapter, source.value):
        errors.add(Anchor(source, inner), message)
    return source


def _tasks_in_place(document: Document) -> list[Crossed]:
    """The entries of `tasks`, whose shape is checked with the experiment."""
    tasks = document.value.get("tasks")
    found = []
    for i, entry in enumerate(tasks if isinstance(tasks, list) else []):
        if not isinstance(entry, dict):
            continue
        at, anchor = ("tasks", i), document.origins.anchor
        lists = {key: entry.get(key) for key in ("models", "optimizers")}
        models, optimizers = (
            [(spec, anchor((*at, key, j))) for j, spec in enumerate(specs if isinstance(specs, list) else [])]
            for key, specs in lists.items()
        )
        task = [(entry["task"], anchor((*at, "task")))] if "task" in entry else []
        found.append(Crossed(task, models, optimizers))
    return found


FAULTS: TypeAdapter[Any] = TypeAdapter(list[Fault])


def of_environment(errors: Errors) -> Source:
    """The faults in GOSSIPSIM_FAULTS, as JSON or in the short form."""
    text = os.environ.get(VARIABLE, "").strip()
    source = Source(f"environment variable {VARIABLE}", [])
    if text.startswith(("[", "{")):
        written = parse(text, source.label)
        source.value = written.value if isinstance(written.value, list) else [written.value]
        source.problems = [(None, path, message) for _, path, message in written.problems]  # it has one line
    else:
        try:
            source.value = from_text(text)
        except ValueError as error:
            source.problems = [(None, (), str(error))]
    errors.add_source(source)
    for path, message in [] if source.problems else shape_errors(FAULTS, source.value):
        errors.add(Anchor(source, path), message)
    return source


def all_faults(document: Document, asked: Source, nodes: int, errors: Errors) -> tuple[Fault, ...]:
    """The faults of the document and of the environment, whose shapes have been checked.

    Args:
        nodes: Number of nodes in the largest cell.
    """
    places = [document.origins.anchor(("faults", i)) for i in range(len(document.value.get("faults", [])))]
    places += [Anchor(asked, (i,)) for i in range(len(asked.value))]
    faults = tuple(Fault.model_validate(each) for each in [*document.value.get("faults", []), *asked.value])
    for fault, anchor in zip(faults, places, strict=True):
        if fault.node is not None and fault.node >= nodes:
            errors.add(anchor, f"there is no node {fault.node}; expected 0 to {nodes - 1}")
    return faults


def with_points(document: Document, figures: list[Figure], errors: Errors) -> list[Figure]:
    """The figures of a document, with published points read from their CSV files."""
    found = list(figures)
    for number, figure in enumerate(figures):
        if isinstance(figure.published, str):
            try:
                found[number] = figure.model_copy(update={"published": _points(figure.published)})
            except FileError as error:
                errors.add(document.origins.anchor(("figures", number, "published")), str(error))
    return found


def _points(path: str) -> dict[str, list[list[float]]]:
    """Name -> points for each column except the first, which is the horizontal axis. Skips blank cells."""
    table = read_text_table(path, existing_file(path).read_bytes())
    if len(table.values) < 2 or not all(table.names[1:]):
        raise FileError(f"{path}: expected a column with a heading for each line; {table.listed()}")
    texts = [table.title(place) for place, values in enumerate(table.values) if values.dtype.kind != "f"]
    if texts:
        raise FileError(f"{path}: expected numbers in {texts[0]}, got text")
    across, *lines = table.values
    found = {
        name: [[float(x), float(y)] for x, y in zip(across, line, strict=True) if np.isfinite([x, y]).all()]
        for name, line in zip(table.names[1:], lines, strict=True)
    }
    if empty := [name for name, points in found.items() if not points]:
        raise FileError(f"{path}: column {empty[0]} is empty")
    return found
