"""Rivals of which only some average the buffers that training changes, such as BatchNorm's statistics or a codebook.

A server averages them. Over a graph, each node keeps the statistics of its own shard, and is tested with them on all
classes. So the nodes' models can differ by several points although their parameters are equal. The averaged model has
the mean of the statistics under every strategy.
"""

from collections.abc import Iterable

from gossipsim.results.cells import Cell
from gossipsim.results.metrics import HELD, name_single_model

_BATCH_NORM_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")


def read_statistics(cell: Cell) -> str | None:
    """Whether the nodes of a cell end with "equal" or with "local" statistics; None if that does not apply."""
    return next(filter(None, (run.summary.get("running_statistics") for run in cell.complete)), None)


def name_statistics(cells: Iterable[Cell]) -> str:
    """A plural noun for the buffers that training changes. Runs that have stored no names have BatchNorm."""
    names = {name for cell in cells for run in cell.complete for name in run.summary.get("changing_buffers", ())}
    others = sorted(name for name in names if not name.endswith(_BATCH_NORM_BUFFERS))
    if not others:
        return "running statistics of BatchNorm"
    if len(names) == 1:
        return f"values of the buffer {others[0]}"
    return f"buffers that training changes ({others[0]} and {len(names) - 1} more)"


def find_fair_metric(cells: Iterable[Cell], metric: str) -> str | None:
    """The same metric of the averaged model, if the statistics may decide `metric` among these cells."""
    if not {"equal", "local"} <= set(map(read_statistics, cells)):
        return None
    prefix = "best_" if metric.startswith("best_") else ""
    averaged = prefix + name_single_model(metric.removeprefix(prefix).removeprefix(HELD))
    return None if averaged == metric else averaged
