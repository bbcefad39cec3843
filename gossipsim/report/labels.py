"""Splits the labels of cells or runs into what all of them share, to be printed once, and what distinguishes them."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from gossipsim.config.sweep import is_spec_path
from gossipsim.results.coordinates import UNSWEPT, Coordinates, Grid, is_name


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


def split_shared_labels(rows: Sequence[Coordinates]) -> tuple[str, list[dict[str, str]]]:
    """What all rows share, as text, and the labels of each row without it. A single row keeps all its labels."""
    if len(rows) < 2:
        return "", [dict(row) for row in rows]
    grid = Grid(rows)
    varying = [name for name in rows[0] if grid.count([name]) > 1]
    shared = [label for name, label in rows[0].items() if name not in varying and (name, label) != ("cell", UNSWEPT)]
    distinct = [dict(row.keep_labels(varying)) for row in rows]
    if "cell" in varying:
        shared.append(grid.format_shared())
        for labels, row in zip(distinct, rows, strict=True):
            labels["cell"] = grid.format_varying(row)
    return join_labels(shared), distinct


def name_lines(rows: Sequence[Coordinates]) -> list[str]:
    """Short, distinct names for a legend. An optimizer is named only if nothing else identifies the line.

    >>> pairs = [("DeFW", "FrankWolfe"), ("DGD", "FrankWolfe"), ("DGD", "SGD")]
    >>> name_lines([Coordinates.of({"optimizer": rule, "cell": name}, {"strategy": name}, {}) for name, rule in pairs])
    ['DeFW', 'DGD, FrankWolfe', 'DGD, SGD']
    """
    grid = Grid(rows)
    varying = [name for name in ("task", "model", "cell") if grid.count([name]) > 1]
    names = [_name_line(grid, row, varying) for row in rows]
    counts = Counter(names)
    for index, (name, row) in enumerate(zip(names, rows, strict=True)):
        is_baseline = any(path.startswith("optimizer.") and path not in row.swept for path in grid.paths)
        if not name or counts[name] > 1 or is_baseline:
            names[index] = ", ".join(filter(None, (name, row["optimizer"])))
    return names


def _name_line(grid: Grid, row: Coordinates, varying: Collection[str]) -> str:
    labels = dict(row.keep_labels(varying))
    if grid.is_distinct and row.swept.keys().isdisjoint(grid.varying):
        labels.pop("cell", None)
    if "cell" in labels:
        named_parts = [path for path in row.swept if is_spec_path(path) and is_name(grid.label(row, path))]
        labels["cell"] = grid.format_varying(row, bare=named_parts)
    return ", ".join(filter(None, labels.values()))
