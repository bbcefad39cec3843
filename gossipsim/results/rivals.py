"""Which cells compete: those that agree in all conditions.

A *condition* is given to a user, as are the data, the links and the budget. All other settings are a choice.
"""

from collections.abc import Sequence

from gossipsim.results.cells import Cell, build_grid
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.recorded_run import has_one_node
from gossipsim.utils.containers import group_by

METHODS = ("optimizer", "strategy")

_CONDITIONS = (
    "task",
    "model",
    "partition",
    "network.nodes",
    "network.links",
    "network.byzantine",
    "trainer.params.privacy",
    "trainer.params.budget",
    "trainer.params.steps",
    "trainer.params.epochs",
)

_NETWORK_PARTS = (TOPOLOGY, "network.weights", "network.compression")


def compares_topologies(cells: Sequence[Cell]) -> bool:
    """Whether graphs are swept, and neither optimizers nor strategies."""
    grid = build_grid(cells)
    if grid.count(["optimizer"]) > 1 or any(path.startswith(METHODS) for path in grid.varying):
        return False
    return any(path.startswith(TOPOLOGY) for path in grid.varying)


def is_condition(path: str) -> bool:
    """Whether a setting is of the kind that a user cannot choose. In a sweep, :func:`list_conditions` decides."""
    return path.startswith(_CONDITIONS)


def list_conditions(cells: Sequence[Cell]) -> list[str]:
    """The settings that divide these cells into rivals. Tasks and models always do."""
    grid = build_grid([cell for cell in cells if not has_one_node(cell.runs[0])] or cells)
    # A rate or a batch size may be scaled with a condition, so only these settings identify a method.
    method = ["optimizer", *(path for path in grid.varying if path.startswith("strategy") or path in _NETWORK_PARTS)]
    conditions = ["task", "model"]
    for path in sorted(filter(is_condition, grid.varying)):
        follows_from_method = grid.count([*method, path]) == grid.count(method)
        if not follows_from_method:
            conditions.append(path)
    if grid.count(conditions) == len(grid.cells):  # only conditions were swept, so they are the question
        return ["task", "model"]
    return conditions


def group_rivals(cells: Sequence[Cell]) -> dict[tuple[str, ...], list[Cell]]:
    """The cells among which every view names the best, by the labels of their conditions."""
    grid = build_grid(cells)
    conditions = list_conditions(cells)
    if "network.nodes" not in conditions and _has_baseline_on_one_node(cells):
        return group_by(
            cells, lambda cell: (*grid.list_labels(cell.coordinates, conditions), str(has_one_node(cell.runs[0])))
        )
    return group_by(cells, lambda cell: grid.list_labels(cell.coordinates, conditions))


def _has_baseline_on_one_node(cells: Sequence[Cell]) -> bool:
    """Whether single nodes stand beside several choices for a network. Its user cannot choose to have one node."""
    linked = build_grid(cell for cell in cells if not has_one_node(cell.runs[0]))
    choices = ["optimizer", *(path for path in linked.varying if not is_condition(path))]
    return len(linked.cells) < len(cells) and linked.count(choices) > 1
