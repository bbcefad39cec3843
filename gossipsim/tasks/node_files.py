"""Files with `{node}` in their path: one for each node, which only the rank that hosts the node opens."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from gossipsim.data.forms import warn_about_data
from gossipsim.spec.config.input_files import hash_file
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.utils.files.column_roles import Table
from gossipsim.utils.files.paths import FileError
from gossipsim.utils.files.tables import read_tables
from gossipsim.utils.named_warnings import WarningText
from gossipsim.world.hosting import PLACEHOLDER, Hosting


def is_per_node_path(path: object) -> bool:
    """Whether a value is a path that stands for one file per node."""
    return isinstance(path, str) and PLACEHOLDER in path


def count_consecutive(numbers: set[int]) -> int:
    """The count of the numbers 0, 1, ... up to the first gap."""
    return next(number for number in itertools.count() if number not in numbers)


def list_node_paths(pattern: str, hosting: Hosting, digest: Callable[[str], str | None] = hash_file) -> list[str]:
    """The paths of the hosted nodes. A single node gets all files. Records their digests for the key. Collective."""
    if hosting.size > hosting.nodes:
        raise ValueError(f"{pattern} needs a node on every rank, but {hosting.size} ranks have {hosting.nodes} nodes")
    numbers = hosting.find_file_numbers(pattern)
    if numbers and 0 not in numbers:
        raise ValueError(f"{pattern.replace(PLACEHOLDER, '0')} is missing: the nodes and their files count from 0")
    count = hosting.nodes if hosting.nodes > 1 else max(1, count_consecutive(numbers))
    if unused := [pattern.replace(PLACEHOLDER, str(number)) for number in sorted(numbers) if number >= count]:
        warn_about_data(
            WarningText(
                "unused-data",
                f"only the files of the nodes 0 to {count - 1} are used, and not {abbreviate_names(unused)}",
            )
        )
    paths = [pattern.replace(PLACEHOLDER, str(node)) for node in range(count)]
    hosted = paths if hosting.size == 1 else [paths[node] for node in hosting.hosted]
    digests = hosting.gather_nodes(f"files {pattern}", list(map(digest, hosted)))
    hosting.files |= {path: sha256 for path, sha256 in zip(paths, digests, strict=True) if sha256 is not None}
    return hosted


def check_held_out(path: object, held_out: Mapping[str, Any], hosting: Hosting) -> None:
    """Raises ValueError for held-out sets that not all ranks can have."""
    for role, value in held_out.items():
        if is_per_node_path(value):
            raise ValueError(f"{role} is the same for all nodes; name one file, without {PLACEHOLDER}")
        if is_per_node_path(path) and value and not isinstance(value, str | list | tuple) and hosting.size > 1:
            raise ValueError(
                f"{role} is a share of each node's file, but every rank evaluates on the whole {role} set, and no "
                f"sample leaves its rank; set {role} to a file that all ranks have"
            )


def read_node_tables(
    files: Mapping[str, str], held_out: Mapping[str, str], hosting: Hosting, **options: Any
) -> dict[str, Table]:
    """The tables of the hosted nodes and the held-out ones, with the columns of node 0. Collective.

    Args:
        files, held_out: Paths by their names in messages.
        options: See :func:`~gossipsim.utils.files.tables.read_tables`.
    """
    tables = {name: read_tables({name: path}, **options)[name] for name, path in files.items()}
    if any(not isinstance(table.features, np.ndarray) for table in tables.values()):
        raise FileError("files in SVMlight's format do not declare their columns; use CSV or Parquet for each node")
    known = unite_categories(tables.values(), hosting)
    for k, (name, path) in enumerate(files.items()):
        if tables[name].categories != known or (held_out and not k):
            tables |= read_tables({name: path, **({} if k else held_out)}, known_categories=known, **options)
    columns = hosting.gather_nodes("features", [tables[name].names for name in files])[0]
    return {name: _order_features(name, table, columns) for name, table in tables.items()}


def unite_categories(tables: Iterable[Table], hosting: Hosting) -> dict[str, list[str]]:
    """The categories of each column in the tables of all nodes, from those of the hosted ones. Collective."""
    known: dict[str, list[str]] = {}
    by_node = hosting.gather_nodes("categories", [table.categories for table in tables])
    for categories in by_node:
        known |= {column: sorted({*known.get(column, ()), *texts}) for column, texts in categories.items()}
    return known


def _order_features(name: str, table: Table, columns: list[str]) -> Table:
    if table.names == columns:
        return table
    if sorted(table.names) != sorted(columns) or len(set(columns)) < len(columns):
        differing = ", ".join(sorted({*columns} ^ {*table.names})[:10]) or "their number or order"
        raise FileError(f"{name}: the columns differ from those of node 0 in {differing}; all nodes need the same")
    return replace(table, features=table.features[:, [table.names.index(column) for column in columns]], names=columns)
