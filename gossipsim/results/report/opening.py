"""The question with which a report opens. Its first figure and its headline both answer it.

It is the first of these that the experiment has:

1. the first entry of `figures`;
2. the cost of a target, from `rank_by` or `targets`;
3. the quality within its `budget`;
4. the curves, if an error leads, or if a single cell has `rank_by`;
5. the quality over a swept number;
6. the trade between quality and cost, if costs differ widely;
7. the final values.

The quality is `rank_by`, if that is given. A cost is drawn over a swept number outside of `within`. Without such a
number, the cost of an error is shown by the error's curves, which cross the target at that cost. So is any cost of a
single cell, or one that no cell reaches.

What the headline compares:

- If the figure has several lines over a setting, the headline compares their best points.
- A figure's `lines` are compared whatever they differ in, and each of its `panels` by itself. `within` replaces both.
- Curves of different lengths are compared where the shortest ends, unless they have a budget.
- The default cost is simulated time if the runs record it, otherwise bytes, or steps if nothing is sent.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from gossipsim.results.cells import Cell, build_grid, get_metric
from gossipsim.results.coordinates import TOPOLOGY, Grid
from gossipsim.results.lead import Lead, choose_metric, name_figure_metric
from gossipsim.results.matching import select_figure_cells
from gossipsim.results.metrics import COST_COUNTERS, is_error, is_number
from gossipsim.results.report.composition import ONE_NODE
from gossipsim.results.report.curves import choose_x_axis, explain_missing_axis
from gossipsim.results.report.facets import MAX_UNSPLIT_CURVES
from gossipsim.results.report.metrics import list_step_metrics
from gossipsim.results.report.style import Styles
from gossipsim.results.rivals import compares_topologies, group_rivals, is_condition, list_fixed_settings
from gossipsim.results.targets import Cost, parse_cost
from gossipsim.spec.config import Figure
from gossipsim.spec.config.trainer_options import WORK_COUNTERS
from gossipsim.utils.containers import group_by


@dataclass(frozen=True)
class Opening:
    """A `metric` of some cells of one task and model, `over` a setting or a counter.

    Attributes:
        metric: The quantity by which the headline ranks.
        target: The target that the figure shows as a line, among the curves of the target's metric.
    """

    kind: Literal["figure", "target", "budget", "curves", "number", "trade", "final"]
    cells: Sequence[Cell]
    metric: str
    over: str
    figure: Figure | None = None
    target: Cost | None = None

    @property
    def subject(self) -> tuple[str, str]:
        """The vertical and the horizontal axis of its figure."""
        if self.target is not None:
            return self.target.metric, self.over
        if self.kind == "curves":
            return name_curve(self.cells, self.metric), self.over
        return self.metric, self.over

    @property
    def is_over_number(self) -> bool:
        return _is_numeric(self.cells, self.over)


def choose_opening(cells: Sequence[Cell], lead: Lead, figures: Sequence[Figure]) -> Opening:
    """The question about the cells of one task and model."""
    if metric := choose_unfinished_metric(cells):
        return Opening("curves", cells, metric, choose_x_axis(run for cell in cells for run in cell.plotted))
    if figures and (opening := _open_with_figure(cells, figures[0])):
        return opening
    if cost := parse_cost(lead.rank_by or lead.target or ""):
        return _open_with_cost(cells, cost, is_reached=lead.target is not None)
    if lead.metric is not None and _opens_with_curves(cells, lead):
        return Opening("curves", cells, lead.metric, choose_x_axis(run for cell in cells for run in cell.plotted))
    if lead.metric is None or len(cells) < 2:
        return Opening("final", cells, lead.metric or "", "optimizer")
    number = _choose_number(cells)
    if counter := lead.budget:
        has_curves = not get_metric(cells, lead.metric).is_summary
        is_crowded = max(map(len, group_rivals(cells).values())) > MAX_UNSPLIT_CURVES
        axis = counter if has_curves and not is_crowded else _choose_setting(cells)
        return Opening("budget", cells, lead.metric, axis if axis in WORK_COUNTERS else number or axis)
    if number is not None:
        return Opening("number", cells, lead.metric, number)
    if lead.cost is not None:
        return Opening("trade", cells, lead.metric, lead.cost)
    return Opening("final", cells, lead.metric, "spectral_gap" if compares_topologies(cells) else "strategy")


def choose_unfinished_metric(cells: Sequence[Cell]) -> str | None:
    """The metric of the first curves if only unfinished runs have any; otherwise None."""
    runs = [run for cell in cells for run in cell.plotted]
    if not runs or any(cell.complete for cell in cells):
        return None
    for name in filter(None, [runs[0].rank_by, choose_metric(runs).metric]):
        metric = name_curve(cells, name)
        if any(run.value(metric) is not None for run in runs):
            return metric
    return None


def name_curve(cells: Sequence[Cell], metric: str) -> str:
    """The metric from whose curve a value is read, such as "val_loss" for "best_val_loss"."""
    return get_metric(cells, metric).measured_field


def _opens_with_curves(cells: Sequence[Cell], lead: Lead) -> bool:
    leads_with_error = is_error(get_metric(cells, lead.metric or "").name)
    if len(cells) == 1:
        return leads_with_error or lead.rank_by is not None
    return leads_with_error and lead.budget is None


def _open_with_cost(cells: Sequence[Cell], cost: Cost, *, is_reached: bool) -> Opening:
    if is_reached and len(cells) > 1:
        reached = [cell for cell in cells if not cell.is_biased(cost.name)]
        if number := _choose_number(reached, fixed=list_fixed_settings(cells) or ()):
            return Opening("target", cells, cost.name, number)
        if not is_error(cost.metric):
            return Opening("target", cells, cost.name, _choose_setting(cells))
    counter = COST_COUNTERS[cost.unit]
    if all(explain_missing_axis(cell, counter) for cell in cells if cell.plotted):  # a single node sends no bytes
        counter = "step"
    return Opening("target", cells, cost.name if is_reached else cost.metric, counter, target=cost)


def _open_with_figure(cells: Sequence[Cell], figure: Figure) -> Opening | None:
    cells = select_figure_cells(figure, cells)
    metric = name_figure_metric(cells, figure)
    if any(cell.values(metric) for cell in cells) or figure.metric in list_step_metrics(cells):
        return Opening("figure", cells, metric, figure.over, figure)
    return None


def _is_numeric(cells: Sequence[Cell], path: str) -> bool:
    values = [cell.swept[path] for cell in cells if path in cell.swept]
    return all(map(is_number, values)) and len(set(values)) > 1


def _choose_number(cells: Sequence[Cell], fixed: Sequence[str] = ()) -> str | None:
    """The swept number with the most values on one line. In a tie, a user's choice comes before a condition.

    Args:
        fixed: Settings that do not change along a line.
    """
    styles = Styles.from_cells(cells)
    cells = [cell for cell in cells if cell.complete and styles.topology(cell.labels["cell"]) != ONE_NODE]
    grid = build_grid(cells)
    numbers = [path for path in grid.varying if path not in fixed and _is_numeric(cells, path)]
    names = [path for path in ("optimizer", *grid.varying) if path not in numbers]
    lines = group_by(grid.cells, lambda cell: grid.list_labels(cell, names)).values()
    conditions = list(filter(is_condition, numbers))
    ranks = {}
    for path in numbers:
        points = max(Grid(cell for cell in line if path in cell.swept).count([path]) for line in lines)
        is_choice = grid.count([*conditions, path]) > grid.count(conditions)
        # A number that follows from the method has one point, and one that follows from the nodes is not the subject.
        if points > 1 and (is_choice or path in conditions):
            ranks[path] = (points, is_choice)
    return max(ranks, key=ranks.__getitem__, default=None)


def _choose_setting(cells: Sequence[Cell]) -> str:
    """The user's choice with the most values, or else such a condition. In a tie, the graph."""
    grid = build_grid(cells)
    paths = [path for path in (*grid.paths, "optimizer") if grid.count([path]) > 1]
    paths = [path for path in paths if all(grid.label(cell, path) for cell in grid.cells)]  # baselines get a place, too
    return max(paths, key=lambda path: (not is_condition(path), grid.count([path]), path == TOPOLOGY), default="cell")
