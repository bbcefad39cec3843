"""Files with `{node}` in their path: one for each node, which only the rank that hosts the node opens."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from gossipsim.config.runs import hash_file
from gossipsim.files.paths import FileError
from gossipsim.files.tables import Table, read_tables
from gossipsim.world.hosting import Hosting

PLACEHOLDER = "{node}"


def is_per_node_path(path: object) -> bool:
    """Whether a value is a path that stands for one file per node."""
    return isinstance(path, str) and PLACEHOLDER in path


def list_node_paths(pattern: str, hosting: Hosting, digest: Callable[[str], str | None] = hash_file) -> list[str]:
    """The paths of the hosted nodes. Records the digests of all nodes' files, for the key of the run. Collective."""
    if hosting.size > hosting.nodes:
        raise ValueError(f"{pattern} needs a node on every rank, but {hosting.size} ranks have {hosting.nodes} nodes")
    paths = [pattern.replace(PLACEHOLDER, str(node)) for node in range(hosting.nodes)]
    digests = hosting.gather_nodes(f"files {pattern}", [digest(paths[node]) for node in hosting.hosted])
    hosting.files |= {path: sha256 for path, sha256 in zip(paths, digests, strict=True) if sha256 is not None}
    return [paths[node] for node in hosting.hosted]


def check_held_out(path: object, held_out: Mapping[str, Any], hosting: Hosting) -> None:
    """Raises ValueError for held-out sets that not all ranks can have."""
    for role, value in held_out.items():
        if is_per_node_path(value):
            raise ValueError(f"{role} is the same for all nodes; name one file, without {PLACEHOLDER}")
        if is_per_node_path(path) and value and not isinstance(value, str) and hosting.size > 1:
            raise ValueError(
                f"{role} is a share of each node's file, but every rank evaluates on the whole {role} set, and no "
                f"sample leaves its rank; set {role} to a file that all ranks have"
            )


def read_node_tables(
    files: Mapping[str, str], held_out: Mapping[str, str], hosting: Hosting, *, unite: bool, **options: Any
) -> dict[str, Table]:
    """The tables of the hosted nodes and the held-out ones, with the features of node 0. Collective.

    Args:
        files, held_out: Paths by their names in messages.
        unite: Whether columns have the categories of all nodes, instead of those of node 0.
        options: See :func:`~gossipsim.files.tables.read_tables`.
    """
    tables = {name: read_tables({name: path}, **options)[name] for name, path in files.items()}
    if any(not isinstance(table.features, np.ndarray) for table in tables.values()):
        raise FileError("files in SVMlight's format do not declare their columns; use CSV or Parquet for each node")
    known: dict[str, list[str]] = {}
    by_node = hosting.gather_nodes("categories", [table.categories for table in tables.values()])
    for categories in by_node if unite else by_node[:1]:
        known |= {column: sorted({*known.get(column, ()), *texts}) for column, texts in categories.items()}
    for k, (name, path) in enumerate(files.items()):
        if tables[name].categories != known or (held_out and not k):
            tables |= read_tables({name: path, **({} if k else held_out)}, known_categories=known, **options)
    columns = hosting.gather_nodes("features", [tables[name].names for name in files])[0]
    return {name: _order_features(name, table, columns) for name, table in tables.items()}


def _order_features(name: str, table: Table, columns: list[str]) -> Table:
    if table.names == columns:
        return table
    if sorted(table.names) != sorted(columns) or len(set(columns)) < len(columns):
        differing = ", ".join(sorted({*columns} ^ {*table.names})[:10]) or "their number or order"
        raise FileError(f"{name}: the columns differ from those of node 0 in {differing}; all nodes need the same")
    return replace(table, features=table.features[:, [table.names.index(column) for column in columns]], names=columns)
