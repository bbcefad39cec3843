"""Quality against cost: the Pareto frontier of the baselines, and the entries that compete with it.

In joined results, the first experiment has the baselines. The cells of the other experiments are the *entries*.
"""

from collections.abc import Sequence
from pathlib import Path

from gossipsim.results.cells import Cell, has_negative_error
from gossipsim.results.differences import COST_TOLERANCE
from gossipsim.results.metrics import is_finite
from gossipsim.results.recorded_run import has_one_node


def is_entry(cell: Cell, first_experiment: Path | None) -> bool:
    """Whether a cell comes from another experiment than the first. None: there is only one."""
    return first_experiment is not None and not cell.runs[0].directory.is_relative_to(first_experiment)


def read_cost(cell: Cell, cost: str) -> float | None:
    """The mean final value of a counter over the complete seeds; None if they have not recorded it."""
    return cell.statistics(cost)[0]


def choose_cost(cells: Sequence[Cell]) -> str:
    """The cost of these cells: simulated time if all have a clock, otherwise bytes. One node needs no links."""
    linked = [cell for cell in cells if cell.complete and not has_one_node(cell.complete[0])] or cells
    return "sim_time" if all(read_cost(cell, "sim_time") for cell in linked) else "bytes_sent"


def list_frontier(cells: Sequence[Cell], metric: str, cost: str) -> list[tuple[float, Cell]]:
    """The cells that are better than all cheaper ones, with their costs in ascending order.

    Cells that have lost seeds or a negative error do not count. The frontier is empty if the metric has no direction.
    """
    points = []
    for cell in cells:
        price = read_cost(cell, cost)
        mean, _ = cell.statistics(metric)
        mode = cell.mode(metric)
        if has_negative_error(cell.complete, metric):
            continue
        if price is not None and is_finite(mean) and mode is not None and not cell.is_biased(metric):
            points.append((price, -mean if mode == "max" else mean, cell))
    frontier = []
    lowest_error = float("inf")
    for price, error, cell in sorted(points, key=lambda point: point[:2]):
        if error < lowest_error:
            frontier.append((price, cell))
            lowest_error = error
    return frontier


def find_rival(entry: Cell, baselines: Sequence[Cell], metric: str) -> Cell | None:
    """The best baseline that sends no more bytes than an entry, or else the cheapest.

    The baseline is chosen on the validation set, if there is one.
    """
    of_validation = metric.replace("test_", "val_")
    if all(cell.values(of_validation) for cell in baselines if cell.complete):
        metric = of_validation
    budget = (1 + COST_TOLERANCE) * (read_cost(entry, "bytes_sent") or 0.0)
    frontier = list_frontier(baselines, metric, "bytes_sent")
    if not frontier:
        return None
    affordable = [cell for sent, cell in frontier if sent <= budget]
    return affordable[-1] if affordable else frontier[0][1]
