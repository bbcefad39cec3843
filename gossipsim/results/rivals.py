"""Rivals: the cells that compete with each other, because they agree in all conditions.

The user names the *conditions* in `within`. By default, they are what a user cannot choose, such as the data, the links
and the budget. Among named methods, the graph is a condition, too. All other settings are a choice. A sweep that this
default misreads gets `within`, and no further rule.
"""

from collections import Counter
from collections.abc import Sequence

from gossipsim.results.cells import Cell, build_grid, get_metric, get_ranking_mode, name_label
from gossipsim.results.coordinates import COMPONENTS, TOPOLOGY, Grid, format_setting
from gossipsim.results.labels import Label
from gossipsim.results.metrics import Mode
from gossipsim.results.recorded_run import has_one_node
from gossipsim.spec.build import is_spec
from gossipsim.utils.containers import get_nested, group_by

METHODS = ("optimizer", "strategy")

_LENGTHS = ("trainer.params.budget", "trainer.params.steps", "trainer.params.epochs")

_CONDITIONS = (
    *("task", "model", "partition"),
    *("network.nodes", "network.links", "network.byzantine", "trainer.params.privacy"),
    *_LENGTHS,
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


def get_within(cells: Sequence[Cell]) -> Sequence[str] | None:
    """The conditions that the user has named; None if they are inferred."""
    return cells[0].runs[0].within if cells else None


def list_fixed_settings(cells: Sequence[Cell]) -> Sequence[str] | None:
    """The conditions, if a baseline that lacks one competes under each of its values; otherwise None.

    These come from `within`, or from named methods that have run on several networks.
    """
    within = get_within(cells)
    if within is not None:
        return within
    networks = _list_networks_of_methods(cells)
    return [*_infer_conditions(cells), *networks] if networks else None


def _list_networks_of_methods(cells: Sequence[Cell]) -> list[str]:
    """The parts of the network that are swept besides named methods. A method's own graph is not among them."""
    if len({cell.runs[0].axis_names.get("method") for cell in cells} - {None}) < 2:
        return []
    grid = Grid(cell.coordinates.replace_labels(**cell.runs[0].method_labels) for cell in cells)
    return [path for path in grid.independent if path.startswith(_NETWORK_PARTS)]


def list_conditions(cells: Sequence[Cell]) -> list[str]:
    """The settings that divide these cells into rivals. Tasks and models always do."""
    fixed = list_fixed_settings(cells)
    if fixed is None:
        return _infer_conditions(cells)
    return list(dict.fromkeys(["task", "model", *fixed]))


def _infer_conditions(cells: Sequence[Cell]) -> list[str]:
    linked = [cell for cell in cells if not has_one_node(cell.runs[0])] or cells
    grid = build_grid(linked)
    conditions = ["task", "model"]
    for path in sorted(filter(is_condition, grid.varying)):
        if not _follows_from_method(path, linked, grid):
            conditions.append(path)
    if grid.count(conditions) == len(grid.cells):  # only conditions were swept, so they are the question
        return ["task", "model"]
    return conditions


def _follows_from_method(path: str, cells: Sequence[Cell], grid: Grid) -> bool:
    """Whether each method has one value of a setting. A rate or a batch size may be scaled with it, and do not count.

    Neither do the parameters of a strategy, such as the attackers that it tolerates. Only a length may follow from
    them, as the steps do from the local steps.
    """
    paths = ["optimizer", *_NETWORK_PARTS]
    if path.startswith(_LENGTHS):
        paths += [other for other in grid.varying if other.startswith("strategy")]
    methods = [(_read_strategy_class(cell), *grid.list_labels(cell.coordinates, paths)) for cell in cells]
    values = [grid.label(cell.coordinates, path) for cell in cells]
    return len(set(zip(methods, values, strict=True))) == len(set(methods))


def _read_strategy_class(cell: Cell) -> str:
    strategy = cell.swept.get("strategy", cell.swept.get("strategy.class"))
    return str(strategy["class"] if strategy and is_spec(strategy) else strategy)


def group_rivals(cells: Sequence[Cell]) -> dict[tuple[str, ...], list[Cell]]:
    """The cells among which every view names the best, by the labels of their conditions.

    A baseline that lacks one of the :func:`list_fixed_settings` is in each group that it fits.
    """
    grid = build_grid(cells)
    conditions = list_conditions(cells)
    if list_fixed_settings(cells) is not None:
        return _group_with_baselines(cells, grid, conditions)
    if "network.nodes" not in conditions and _has_baseline_on_one_node(cells):
        return group_by(
            cells, lambda cell: (*grid.list_labels(cell.coordinates, conditions), str(has_one_node(cell.runs[0])))
        )
    return group_by(cells, lambda cell: grid.list_labels(cell.coordinates, conditions))


def is_comparable(cells: Sequence[Cell], metric: str) -> bool:
    """Whether a metric measures the same among all rivals. Other conditions may have other feasible sets."""
    resolved = get_metric(cells, metric)
    if not resolved.depends_on_set:
        return True
    groups = group_rivals(cells).values()
    return all(resolved.is_comparable(run for cell in rivals for run in cell.runs) for rivals in groups)


def get_contest_mode(cells: Sequence[Cell], metric: str) -> Mode | None:
    """The direction of a metric that measures the success among all rivals; None for others."""
    mode = get_ranking_mode(cells, metric)
    if mode is not None or not cells:
        return mode
    modes = {get_ranking_mode(rivals, metric) for rivals in group_rivals(cells).values()}
    return modes.pop() if len(modes) == 1 else None


def _group_with_baselines(
    cells: Sequence[Cell], grid: Grid, conditions: Sequence[str]
) -> dict[tuple[str, ...], list[Cell]]:
    places = list(zip(*(read_condition(cells, grid, path) for path in conditions), strict=True))
    distinct = list(dict.fromkeys(places))
    groups = {}
    for place in distinct:
        if not any(other != place and _fits(place, other) for other in distinct):
            groups[place] = [cell for cell, own in zip(cells, places, strict=True) if _fits(own, place)]
    return groups


def _fits(place: Sequence[str], other: Sequence[str]) -> bool:
    """Whether another place has all the labels that a place has."""
    return all(label in ("", other_label) for label, other_label in zip(place, other, strict=True))


def read_condition(cells: Sequence[Cell], grid: Grid, path: str) -> list[str]:
    """The label of each cell in a fixed setting; "" for a cell that lacks the setting."""
    labels = [_read_label(cell, grid, path) for cell in cells]
    if path != TOPOLOGY and not path.startswith(f"{TOPOLOGY}."):
        return labels
    # A cell that uses no graph only has a topology if a grid repeats it for each graph.
    methods = [_identify_without_graph(cell, grid) for cell in cells]
    counts = Counter(methods)
    for index, cell in enumerate(cells):
        has_no_graph = cell.coordinates.graph_replacement is not None or has_one_node(cell.runs[0])
        if has_no_graph and counts[methods[index]] == 1:
            labels[index] = ""
    return labels


def _identify_without_graph(cell: Cell, grid: Grid) -> tuple[str, ...]:
    paths = [path for path in (*COMPONENTS, *grid.paths) if not path.startswith(TOPOLOGY)]
    return grid.list_labels(cell.coordinates, paths)


def _read_label(cell: Cell, grid: Grid, path: str) -> str:
    if path in cell.labels or path in grid.paths:
        return grid.label(cell.coordinates, path)
    run = (cell.complete or cell.runs)[0]
    value = run.tuned_columns.get(path, get_nested(run.spec, path))
    return "" if value is None else format_setting(Label.of(path, value))


def name_conditions(cells: Sequence[Cell]) -> list[str]:
    """The short names of the conditions in which these cells differ."""
    grid = build_grid(cells)
    varying = [path for path in list_conditions(cells) if len({_read_label(cell, grid, path) for cell in cells}) > 1]
    return [name_label(grid.shorten(path), cells) for path in varying]


def _has_baseline_on_one_node(cells: Sequence[Cell]) -> bool:
    """Whether single nodes stand beside several choices for a network. Its user cannot choose to have one node."""
    linked = build_grid(cell for cell in cells if not has_one_node(cell.runs[0]))
    choices = ["optimizer", *(path for path in linked.varying if not is_condition(path))]
    return len(linked.cells) < len(cells) and linked.count(choices) > 1
