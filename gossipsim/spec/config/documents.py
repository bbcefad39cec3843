"""Reads the document of an experiment, with its task directories, faults and published points."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path as FilePath
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from gossipsim.spec.config.expansion import Component, TaskGroup
from gossipsim.spec.config.faults import FAULTS_VARIABLE, Fault, parse_faults
from gossipsim.spec.config.json_source import JsonSource, parse_json, read_json, to_json
from gossipsim.spec.config.models import MODELS_ADAPTER, OPTIMIZERS_ADAPTER, SPEC_ADAPTER, Figure, find_shape_errors
from gossipsim.spec.config.origins import DICT_SOURCE, Anchor, ConfigError, ErrorCollector, Origins
from gossipsim.spec.config.shipped import find_experiment_file, is_name, list_builtin_experiments, suggest_experiments
from gossipsim.utils.files.paths import FileError, require_file, resolve_spelling, suggest_path
from gossipsim.utils.files.text_table import read_text_table
from gossipsim.utils.text import Path, describe_value, did_you_mean


@dataclass
class Document:
    """An experiment before and after overrides, with the origin of each part."""

    original: dict[str, Any]
    value: dict[str, Any]
    origins: Origins
    folder: str  # base of relative task_dirs
    file: FilePath | None


def format_path(path: str) -> str:
    """A path for error messages, relative if it is below the working directory."""
    absolute, cwd = os.path.abspath(path), os.getcwd()
    return os.path.relpath(absolute, cwd) if absolute.startswith(cwd.rstrip(os.sep) + os.sep) else absolute


def load_document(config: str | os.PathLike[str] | Mapping[str, Any], errors: ErrorCollector) -> Document:
    """The experiment document of a path, a name or a dict.

    Raises:
        ConfigError: if there is no readable JSON object.
    """
    if isinstance(config, Mapping):
        source, file, folder = _dict_to_source(config), None, os.getcwd()
    elif isinstance(config, str | os.PathLike):
        path = find_experiment_file(os.fspath(config))
        source = _read_experiment_file(path)
        file = FilePath(os.path.abspath(path))
        folder = str(file.parent)
    else:
        raise ConfigError([f"{DICT_SOURCE}: expected a path or a dict, got {describe_value(config)}"])
    errors.add_source(source)
    if not source.readable:
        errors.raise_if_any()
    if not isinstance(source.value, dict):
        errors.add(Anchor(source), f"an experiment is a JSON object, got {describe_value(source.value)}")
        errors.raise_if_any()
    return Document(source.value, source.value, Origins({(): Anchor(source)}), folder, file)


def _dict_to_source(config: Mapping[str, Any]) -> JsonSource:
    problems: list[tuple[Path, str]] = []
    source = JsonSource(DICT_SOURCE, to_json(config, (), problems))
    source.problems = [(None, path, message) for path, message in problems]
    source.broken = {path for path, _ in problems}
    return source


def _read_experiment_file(path: str) -> JsonSource:
    if "\0" in path:
        raise ConfigError([f"{describe_value(path)}: no such file"])
    if os.path.isdir(path):
        raise ConfigError([f"{format_path(path)}: is a directory; give the experiment's JSON file"])
    if not os.path.exists(path):
        if is_name(path):
            raise ConfigError(
                [f"{path}: neither a file nor a built-in experiment; closest names: {suggest_experiments(path)}"]
            )
        hint = suggest_path(path) or did_you_mean(FilePath(path).stem, list_builtin_experiments())
        raise ConfigError([f"{format_path(path)}: no such file: looked for {os.path.abspath(path)}{hint}"])
    if path.endswith(".py"):
        raise ConfigError([f"{format_path(path)}: is a script; run it with python, or give the experiment's JSON file"])
    return read_json(path, format_path(path))


def list_search_folders(document: Document) -> list[str]:
    """The folders with the user's modules and input files: `search_dirs`, the file's folder, the working directory."""
    named = [folder for _, folder in _enumerate_list(document.value.get("search_dirs")) if isinstance(folder, str)]
    # On another machine, a folder may be missing while its files are in the working directory.
    folders = [os.path.abspath(path) for path in map(resolve_spelling, named) if os.path.isdir(path)]
    if document.file:
        folders.append(document.folder)
    return [*folders, os.getcwd()]


def read_task_entries(document: Document, errors: ErrorCollector) -> list[TaskGroup]:
    """The tasks of `task_dirs`, then those of `tasks`."""
    entries: list[TaskGroup] = []
    folders: dict[str, int] = {}
    for i, folder in _enumerate_list(document.value.get("task_dirs")):
        anchor = document.origins.anchor(("task_dirs", i))
        if not isinstance(folder, str):
            continue
        path = resolve_spelling(os.path.join(document.folder, os.path.expanduser(folder)))
        if not folder or "\0" in folder or not os.path.isdir(path):
            hint = "" if "\0" in folder else f": looked for {os.path.abspath(path)}{suggest_path(path)}"
            errors.add(anchor, f"no such directory{hint}")
        elif (real := os.path.realpath(path)) in folders:
            errors.add(anchor, f"the same directory as task_dirs[{folders[real]}]")
        else:
            folders[real] = i
            entries.append(_read_task_directory(path, anchor, errors))
    for i, entry in _enumerate_list(document.value.get("tasks")):
        if isinstance(entry, dict):
            entries.append(_read_inline_task(entry, ("tasks", i), document.origins))
    return entries


def _read_task_directory(path: str, anchor: Anchor, errors: ErrorCollector) -> TaskGroup:
    """Everything readable in a task directory."""
    task = _read_task_file(os.path.join(path, "task.json"), SPEC_ADAPTER, anchor, errors)
    models = _read_task_file(os.path.join(path, "models.json"), MODELS_ADAPTER, anchor, errors)
    optimizers = _read_task_file(os.path.join(path, "optimizers.json"), OPTIMIZERS_ADAPTER, anchor, errors)
    tasks = [Component.as_listed("task", task.value, Anchor(task))] if task else []
    return TaskGroup(tasks, _list_parts("model", models), _list_parts("optimizer", optimizers))


def _list_parts(kind: str, source: JsonSource | None) -> list[Component]:
    if source is None:
        return []
    return [Component.as_listed(kind, spec, Anchor(source, (i,))) for i, spec in _enumerate_list(source.value)]


def _read_task_file(path: str, adapter: TypeAdapter[Any], anchor: Anchor, errors: ErrorCollector) -> JsonSource | None:
    if not os.path.isfile(path):
        folder, name = os.path.split(path)
        errors.add(anchor, f"no {name} in {format_path(folder)}{suggest_path(path)}")
        return None
    source = read_json(path, format_path(path))
    errors.add_source(source)
    if not source.readable:
        return None
    for inner, message in find_shape_errors(adapter, source.value):
        errors.add(Anchor(source, inner), message)
    return source


def _read_inline_task(entry: dict[str, Any], path: Path, origins: Origins) -> TaskGroup:
    """An entry of `tasks`, whose shape is checked with the experiment."""
    group = TaskGroup([], [], [])
    if "task" in entry:
        group.tasks.append(Component.as_listed("task", entry["task"], origins.anchor((*path, "task"))))
    for kind, parts in (("model", group.models), ("optimizer", group.optimizers)):
        for i, spec in _enumerate_list(entry.get(f"{kind}s")):
            parts.append(Component.as_listed(kind, spec, origins.anchor((*path, f"{kind}s", i))))
    return group


def _enumerate_list(value: object) -> Iterable[tuple[int, Any]]:
    """Nothing for any other value than a list, which is reported with the shape of its file."""
    return enumerate(value if isinstance(value, list) else [])


FAULTS_ADAPTER: TypeAdapter[Any] = TypeAdapter(list[Fault])


def read_environment_faults(errors: ErrorCollector) -> JsonSource:
    """The faults in GOSSIPSIM_FAULTS, as JSON or in the short form."""
    text = os.environ.get(FAULTS_VARIABLE, "").strip()
    source = JsonSource(f"environment variable {FAULTS_VARIABLE}", [])
    if text.startswith(("[", "{")):
        parsed = parse_json(text, source.label)
        source.value = parsed.value if isinstance(parsed.value, list) else [parsed.value]
        source.problems = [(None, path, message) for _, path, message in parsed.problems]  # it has one line
    else:
        try:
            source.value = parse_faults(text)
        except ValueError as error:
            source.problems = [(None, (), str(error))]
    errors.add_source(source)
    for path, message in [] if source.problems else find_shape_errors(FAULTS_ADAPTER, source.value):
        errors.add(Anchor(source, path), message)
    return source


def collect_faults(
    document: Document, environment: JsonSource, nodes: int, errors: ErrorCollector
) -> tuple[Fault, ...]:
    """The faults of the document and of the environment, whose shapes have been checked.

    Args:
        nodes: Number of nodes in the largest cell.
    """
    anchors = [document.origins.anchor(("faults", i)) for i in range(len(document.value.get("faults", [])))]
    anchors += [Anchor(environment, (i,)) for i in range(len(environment.value))]
    faults = tuple(Fault.model_validate(fields) for fields in [*document.value.get("faults", []), *environment.value])
    for fault, anchor in zip(faults, anchors, strict=True):
        if fault.node is not None and fault.node >= nodes:
            errors.add(anchor, f"there is no node {fault.node}; expected 0 to {nodes - 1}")
    return faults


def load_published_points(document: Document, figures: list[Figure], errors: ErrorCollector) -> list[Figure]:
    """The figures of a document, with published points read from their CSV files."""
    loaded = list(figures)
    for index, figure in enumerate(figures):
        if isinstance(figure.published, str):
            try:
                loaded[index] = figure.model_copy(update={"published": _read_points(figure.published)})
            except FileError as error:
                errors.add(document.origins.anchor(("figures", index, "published")), str(error))
    return loaded


def _read_points(path: str) -> dict[str, list[list[float]]]:
    """Name -> points for each column except the first, which is the horizontal axis. Skips blank cells."""
    table = read_text_table(path, require_file(path).read_bytes())
    if len(table.values) < 2 or not all(table.names[1:]):
        raise FileError(f"{path}: expected a column with a heading for each line; {table.describe_columns()}")
    for index, values in enumerate(table.values):
        if values.dtype.kind != "f":
            raise FileError(f"{path}: expected numbers in {table.describe_column(index)}, got text")
    x_values, *lines = table.values
    points_by_name = {
        name: [[float(x), float(y)] for x, y in zip(x_values, line, strict=True) if np.isfinite([x, y]).all()]
        for name, line in zip(table.names[1:], lines, strict=True)
    }
    if empty := [name for name, points in points_by_name.items() if not points]:
        raise FileError(f"{path}: column {empty[0]} is empty")
    return points_by_name
