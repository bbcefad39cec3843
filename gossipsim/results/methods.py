"""Which swept settings are methods, and which are the conditions under which methods are compared.

Optimizers, strategies and their parameters are methods. If none of them is swept, the topology is the method.
"""

from collections.abc import Sequence

from gossipsim.results.cells import Cell
from gossipsim.utils.containers import group_by

METHODS = ("optimizer", "strategy")
TOPOLOGY = "network.topology"


def compares_topologies(cells: Sequence[Cell]) -> bool:
    """Whether the topology is the method."""
    paths = _list_varying_paths(cells)
    if len({cell.labels["optimizer"] for cell in cells}) > 1 or any(path.startswith(METHODS) for path in paths):
        return False
    return any(path.startswith(TOPOLOGY) for path in paths)


def group_rivals(cells: Sequence[Cell]) -> dict[tuple[str, ...], list[Cell]]:
    """The cells among which a table marks the best: by task and model, and in a topology sweep by condition."""
    conditions = []
    if compares_topologies(cells):
        paths = _list_varying_paths(cells)
        graph_paths = [path for path in paths if path.startswith(TOPOLOGY)]
        graph_count = _count_values(cells, graph_paths)
        # A setting that the graph determines, such as its own size, is part of the method.
        conditions = [path for path in paths if _count_values(cells, [*graph_paths, path]) > graph_count]
    return group_by(cells, lambda cell: (cell.labels["task"], cell.labels["model"], *_read_values(cell, conditions)))


def _list_varying_paths(cells: Sequence[Cell]) -> list[str]:
    paths = dict.fromkeys(path for cell in cells for path in cell.swept)
    return [path for path in paths if _count_values(cells, [path]) > 1]


def _count_values(cells: Sequence[Cell], paths: Sequence[str]) -> int:
    return len({_read_values(cell, paths) for cell in cells})


def _read_values(cell: Cell, paths: Sequence[str]) -> tuple[str, ...]:
    return tuple(repr(cell.swept.get(path)) for path in paths)
