"""Baselines in a view over a swept setting that they do not have, such as SGD beside the radii of Frank-Wolfe."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossipsim.results.cells import Cell, build_grid
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.metrics import COUNTERS
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.report.composition import ONE_NODE, Composition
from gossipsim.results.report.facets import Setting, list_settings, locate_cell, select_varying
from gossipsim.results.report.style import Styles
from gossipsim.results.rivals import METHODS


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
    baselines = _select_baselines(cells, path, styles)
    if len(baselines) in (0, len(cells)):
        return SweptCells(list(cells), [], styles, parts)
    swept = [cell for cell in cells if not any(cell is baseline for baseline in baselines)]
    references = match_references(baselines, swept, list_settings(cells, styles, parts))
    are_colored_graphs = path.startswith(f"{TOPOLOGY}.") and styles.color_dimension == "topology"
    if are_colored_graphs:
        return SweptCells(swept, references, styles, parts)
    # Other baselines need no color of their own, which leaves the colors to what the lines differ in.
    styles = styles.restrict(swept)
    owners = {name_owner(cell, path) for cell in swept}
    if len(styles.optimizers) == len(owners) == 1:  # a single line would be named by the optimizer that all cells have
        styles = styles.name_optimizer(owners.pop())
    return SweptCells(swept, references, styles, Composition.from_cells(swept))


def name_owner(cell: Cell, path: str) -> str:
    """The swept part that has the setting at `path`, such as the strategy of `local_steps`; or else the optimizer."""
    for part, coordinate in cell.coordinates.swept.items():
        if path.startswith(f"{part}.") and not part.startswith("optimizer"):
            return coordinate.label
    return cell.runs[0].method_labels["optimizer"]


def _select_baselines(cells: Sequence[Cell], path: str, styles: Styles) -> list[Cell]:
    """The cells without the setting, and a single node unless it has a line of its own along this axis."""
    if path in ("bytes_sent", "bits_sent"):
        return [cell for cell in cells if has_one_node(cell.runs[0])]
    if path in COUNTERS:
        return []
    placed = [cell for cell in cells if path in cell.labels or path in cell.swept]
    alone = [cell for cell in placed if styles.topology(cell.labels["cell"]) == ONE_NODE]
    if build_grid(alone).count([path]) > 1:
        alone = []
    return [cell for cell in cells if path not in cell.labels and path not in cell.swept] + alone


def match_references(
    baselines: Sequence[Cell], others: Sequence[Cell], settings: Mapping[str, Setting]
) -> list[ReferenceCell]:
    """Names each baseline, and finds its rivals among the other cells."""
    varying = select_varying(baselines, settings)
    references = []
    for cell in baselines:
        values = {path: key(cell) for path, key in settings.items() if key(cell)}
        own = {path: value for path, value in values.items() if value not in map(settings[path], others)}
        context = {path: value for path, value in values.items() if path not in own}
        if "network.nodes" in own and has_one_node(cell.runs[0]):
            own = {TOPOLOGY: ONE_NODE} | {path: own[path] for path in METHODS if path in own}
            # A zip must give it some strategy and links, which do not tie it to the cells that have them.
            context = {path: value for path, value in context.items() if path in varying}
        keys = [settings[path] for path in context]
        rivals = [other for other in others if locate_cell(other, keys) == tuple(context.values())]
        references.append(ReferenceCell(cell, ", ".join(own.values()) or "baseline", context, rivals or list(others)))
    return references
