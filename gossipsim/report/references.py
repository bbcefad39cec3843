"""Baselines in a view over a swept setting that they do not have, such as SGD beside the radii of Frank-Wolfe."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gossipsim.report.facets import Setting, list_settings, locate_cell
from gossipsim.report.style import ONE_NODE, Composition, Styles
from gossipsim.results import Cell
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.methods import METHODS
from gossipsim.results.recorded_run import has_one_node


@dataclass(frozen=True)
class ReferenceCell:
    """A baseline. Its `name` is what only baselines have, and its `rivals` agree with it in all else, its `context`."""

    cell: Cell
    name: str
    context: Mapping[str, str]
    rivals: list[Cell]

    def fits(self, cell: Cell) -> bool:
        return any(cell is rival for rival in self.rivals)


@dataclass(frozen=True)
class SweptCells:
    """The cells that have a place on an axis, with their styles, and the baselines beside them."""

    cells: list[Cell]
    references: list[ReferenceCell]
    styles: Styles
    parts: Composition


def split_references(cells: Sequence[Cell], path: str, styles: Styles, parts: Composition) -> SweptCells:
    """Separates the baselines from the cells that have the setting at `path`."""
    swept = [cell for cell in cells if _has_place(cell, path, styles)]
    if len(swept) in (0, len(cells)):
        return SweptCells(list(cells), [], styles, parts)
    settings = list_settings(cells, styles, parts)
    references = [match_reference(cell, swept, settings) for cell in cells if not _has_place(cell, path, styles)]
    if path.startswith(TOPOLOGY) and styles.color_dimension == "topology":  # the baselines are graphs, with colors
        return SweptCells(swept, references, styles, parts)
    # Other baselines need no color of their own, which leaves the colors to what the lines differ in.
    styles = Styles.from_cells(swept)
    owners = {name_owner(cell, path) for cell in swept}
    if len(styles.optimizers) == len(owners) == 1:  # a single line would be named by the optimizer that all cells have
        styles = replace(styles, groups={styles.optimizers[0]: owners.pop()})
    return SweptCells(swept, references, styles, Composition.from_cells(swept))


def name_owner(cell: Cell, path: str) -> str:
    """The swept part that has the setting at `path`, such as the strategy of `local_steps`; or else the optimizer."""
    for part, coordinate in cell.coordinates.swept.items():
        if path.startswith(f"{part}.") and not part.startswith("optimizer"):
            return coordinate.label
    return cell.runs[0].method_labels["optimizer"]


def _has_place(cell: Cell, path: str, styles: Styles) -> bool:
    if path == "network.nodes" and styles.topology(cell.labels["cell"]) == ONE_NODE:
        return False  # it lies on the line of no graph
    return path in cell.labels or path in cell.swept


def match_reference(cell: Cell, others: Sequence[Cell], settings: Mapping[str, Setting]) -> ReferenceCell:
    """A cell as the baseline of some others."""
    values = {path: key(cell) for path, key in settings.items() if key(cell)}
    context = {path: value for path, value in values.items() if value in map(settings[path], others)}
    own = {path: value for path, value in values.items() if path not in context}
    if "network.nodes" in own and has_one_node(cell.runs[0]):
        own = {TOPOLOGY: ONE_NODE} | {path: own[path] for path in METHODS if path in own}
    keys = [settings[path] for path in context]
    rivals = [other for other in others if locate_cell(other, keys) == tuple(context.values())]
    return ReferenceCell(cell, ", ".join(own.values()) or "baseline", context, rivals or list(others))
