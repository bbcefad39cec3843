"""Whether cells average the buffers that training changes, such as BatchNorm's statistics or a codebook.

A server averages them, and so does `average_buffers`. Otherwise, each node keeps the statistics of its own shard, and
is tested with them on all classes. So the nodes' models can differ by several points although their parameters are
equal. The averaged model has the mean of the statistics under every strategy.
"""

from collections.abc import Iterable

from gossipsim.results.cells import Cell, Run
from gossipsim.results.metrics import HELD, name_single_model
from gossipsim.results.recorded_run import is_isolated
from gossipsim.utils.containers import get_nested

_BATCH_NORM_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")

_STRATEGIES_WITH_OWN_WEIGHTS = ("ClippedGossip", "RelaySGD", "RobustGossip", "StaleGossip", "Teleportation")
"""The strategies of 0.4.0 that refuse `average_buffers`. Later runs store whether they would."""


def read_statistics(cell: Cell) -> str | None:
    """Whether the nodes of a cell end with "equal" or with "local" statistics; None if that does not apply.

    With `average_buffers` they are "averaged": as close as the graph brings them, and by the user's own choice.
    """
    if any(run.summary.get("buffer_averaging") == "on" for run in cell.complete):
        return "averaged"
    return next(filter(None, (run.summary.get("running_statistics") for run in cell.complete)), None)


def keeps_statistics_local(cell: Cell) -> bool:
    """Whether the nodes communicate, but not their statistics. A server's clients differ only within a round."""
    if read_statistics(cell) != "local" or any(map(is_isolated, cell.complete)):
        return False
    return not (cell.coordinates.graph_replacement == "server" and cell.ends_within_round)


def can_average_buffers(cell: Cell) -> bool:
    """Whether `average_buffers` would be accepted for a cell, and would have an effect."""
    return all(map(_accepts_averaging, cell.complete))


def _accepts_averaging(run: Run) -> bool:
    if run.own_loop or run.summary.get("buffer_averaging") == "unavailable":
        return False
    if "changing_buffers" in run.summary:
        return True
    # The run is older than the setting. Nothing is known about a strategy of the user.
    if get_nested(run.spec, "network.byzantine") or get_nested(run.spec, "trainer.params.privacy"):
        return False
    module, _, name = str(get_nested(run.spec, "strategy.class")).rpartition(".")
    return module.startswith("gossipsim.strategies") and name not in _STRATEGIES_WITH_OWN_WEIGHTS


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
    averaged = _name_averaged_model(metric)
    return None if averaged == metric else averaged


def is_led_by_nodes(metrics: Iterable[str]) -> bool:
    """Whether the first held-out score among the metrics of a view belongs to the nodes' own models."""
    for metric in metrics:
        averaged = _name_averaged_model(metric)
        if averaged.removeprefix("best_").startswith(("test_", "val_")):
            return averaged != metric
    return False


def _name_averaged_model(metric: str) -> str:
    prefix = "best_" if metric.startswith("best_") else ""
    return prefix + name_single_model(metric.removeprefix(prefix).removeprefix(HELD))
