"""Which swept settings are methods, and which are the conditions under which methods are compared.

Optimizers, strategies and their parameters are methods. If none of them is swept, the topology is the method.
"""

from collections.abc import Sequence

from gossipsim.results.cells import Cell, build_grid
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.utils.containers import group_by

METHODS = ("optimizer", "strategy")


def compares_topologies(cells: Sequence[Cell]) -> bool:
    """Whether the topology is the method."""
    grid = build_grid(cells)
    if grid.count(["optimizer"]) > 1 or any(path.startswith(METHODS) for path in grid.varying):
        return False
    return any(path.startswith(TOPOLOGY) for path in grid.varying)


def group_rivals(cells: Sequence[Cell]) -> dict[tuple[str, ...], list[Cell]]:
    """The cells among which a table marks the best: by task and model, and in a topology sweep by condition."""
    grid = build_grid(cells)
    conditions = ["task", "model"]
    if compares_topologies(cells):
        graph_paths = [path for path in grid.varying if path.startswith(TOPOLOGY)]
        # A setting that the graph determines, such as its own size, is part of the method.
        conditions += [path for path in grid.varying if grid.count([*graph_paths, path]) > grid.count(graph_paths)]
    return group_by(cells, lambda cell: grid.list_labels(cell.coordinates, conditions))
