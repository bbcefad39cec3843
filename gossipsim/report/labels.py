"""Splits the labels of cells or runs into what all of them share, to be printed once, and what distinguishes them."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from gossipsim.config.sweep import is_spec_path

_UNSWEPT = "default"  # the cell label if nothing is swept
_BEFORE_PATH = re.compile(r", (?=[\w.]+=)")


def join_labels(labels: Iterable[str]) -> str:
    """
    >>> join_labels(["SGD", "", "nodes=8"])
    'SGD · nodes=8'
    """
    return " · ".join(filter(None, labels))


def join_words(words: Sequence[str]) -> str:
    """
    >>> join_words(["a"]), join_words(["a", "b", "c"])
    ('a', 'a, b and c')
    """
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))


def format_range(counts: Collection[int]) -> str:
    """Such as "2 to 5", or "3" if all are equal."""
    return f"{min(counts)} to {max(counts)}" if min(counts) < max(counts) else str(min(counts))


def is_name(value: str) -> bool:
    """Whether a swept value can be understood without its path.

    >>> [is_name(value) for value in ("ring", "0.1", "null", "none")]
    [True, False, False, False]
    """
    return value[:1].isalpha() and value.lower() not in ("null", "none", "true", "false")


def split_shared_labels(rows: Sequence[Mapping[str, str]]) -> tuple[str, list[dict[str, str]]]:
    """What all rows share, as text, and each row without it. A single row keeps all its labels.

    Args:
        rows: for each cell or run, some of task, model, optimizer and cell; the same keys in all rows.

    >>> split_shared_labels([{"optimizer": "SGD", "cell": f"nodes=8, alpha={alpha}"} for alpha in (1, 2)])
    ('SGD · nodes=8', [{'cell': 'alpha=1'}, {'cell': 'alpha=2'}])
    """
    if len(rows) < 2:
        return "", [dict(row) for row in rows]
    shared: list[str] = []
    distinct: list[dict[str, str]] = [{} for _ in rows]
    for key in rows[0]:
        column = [row[key] for row in rows]
        if len(set(column)) == 1:
            if (key, column[0]) != ("cell", _UNSWEPT):
                shared.append(column[0])
            continue
        if key == "cell":
            shared_values, column = _split_shared_values(column)
            shared.append(shared_values)
        for row, label in zip(distinct, column, strict=True):
            row[key] = label
    return join_labels(shared), distinct


def name_lines(rows: Sequence[Mapping[str, str]]) -> list[str]:
    """Short, distinct names for a legend. An optimizer is named only if nothing else identifies the line.

    Args:
        rows: task, model, optimizer and cell of each line.

    >>> pairs = [("DeFW", "FrankWolfe"), ("DGD", "FrankWolfe"), ("DGD", "SGD")]
    >>> name_lines([{"optimizer": rule, "cell": f"strategy={name}, optimizer={rule}"} for name, rule in pairs])
    ['DeFW', 'DGD, FrankWolfe', 'DGD, SGD']
    """
    if len(rows) == 1:
        return [rows[0]["optimizer"]]
    _, distinct = split_shared_labels(rows)
    names = []
    for row in distinct:
        swept = [part for part in _split_cell_label(row.get("cell", "")) if part.partition("=")[0] not in rows[0]]
        parts = [row.get("task"), row.get("model"), *map(_drop_path, swept)]
        names.append(", ".join(filter(None, parts)))
    return [
        name if name and names.count(name) == 1 else ", ".join(filter(None, (name, row["optimizer"])))
        for name, row in zip(names, rows, strict=True)
    ]


def _drop_path(part: str) -> str:
    """
    >>> [_drop_path(part) for part in ("topology=ring", "alpha=0.1", "compression=null", "reduction=mean")]
    ['ring', 'alpha=0.1', 'compression=null', 'reduction=mean']
    """
    path, _, value = part.partition("=")
    return value if (is_spec_path(path) or is_spec_path(f"network.{path}")) and is_name(value) else part


def _split_shared_values(cell_labels: Sequence[str]) -> tuple[str, list[str]]:
    """The ``path=value`` parts that all labels have, and each label without them, unless one would become empty."""
    parts = [_split_cell_label(label) for label in cell_labels]
    common = [part for part in parts[0] if all(part in other for other in parts)]
    remainders = [", ".join(part for part in label if part not in common) for label in parts]
    return (", ".join(common), remainders) if all(remainders) else ("", list(cell_labels))


def _split_cell_label(label: str) -> list[str]:
    """
    >>> _split_cell_label("nodes=8, partition=Dirichlet(alpha=1, size=2)")
    ['nodes=8', 'partition=Dirichlet(alpha=1, size=2)']
    """
    parts: list[str] = []
    for piece in _BEFORE_PATH.split(label):
        if parts and sum(map(parts[-1].count, "([{")) > sum(map(parts[-1].count, ")]}")):
            parts[-1] += f", {piece}"
        else:
            parts.append(piece)
    return parts
