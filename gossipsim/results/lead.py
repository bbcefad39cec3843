"""The numbers with which the report and the terminal open: what the nodes have, and what it has cost.

A metric such as `test_accuracy` belongs to the average of all models. If the nodes end apart, none of them has that
model, and no byte was counted for it. The nodes' own models then come first.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gossipsim.results.cells import Cell, Run, build_grid, describe_node_sample, list_recorded_metrics, name_metric
from gossipsim.results.coordinates import COMPONENTS
from gossipsim.results.frontier import read_cost
from gossipsim.results.metrics import HELD, NODE_MODELS, get_node_prefix, select_headline_metrics, select_primary_metric
from gossipsim.utils.containers import group_by

MAX_TERMINAL_METRICS = 4
"""Besides the nodes' models and the cost."""

APART_TOLERANCE = 1e-3
"""The nodes' value and that of the averaged model count as one number within this fraction: 0.1 points at most."""

WIDE_COST_RATIO = 3.0
"""Costs differ widely from this factor on. It is above 2, which tracking pays for its second message."""

_CONDITIONS = (
    "task",
    "model",
    "partition",
    "network.nodes",
    "network.links",
    "network.byzantine",
    "trainer.params.privacy",
)
"""The settings that are given to a user. The others, such as the graph and the method, are a choice."""


@dataclass(frozen=True)
class Lead:
    """The first metrics of some cells.

    Attributes:
        metric: The one that ranks them; None if they have none.
        averaged: The same for the averaged model, if `metric` is that of the nodes' models.
        cost: "sim_time" or "bytes_sent", if it differs widely.
        note: A line on the model that was scored, if it needs one.
    """

    metric: str | None
    averaged: str | None = None
    cost: str | None = None
    note: str = ""

    @property
    def metrics(self) -> list[str]:
        return [name for name in (self.metric, self.averaged, self.cost) if name is not None]

    def extend(self, metrics: Sequence[str]) -> list[str]:
        """These metrics, with the nodes' models in front of them and the cost after the first."""
        first = [self.metric, self.averaged] if self.averaged else metrics[:1]
        return list(dict.fromkeys(filter(None, [*first, self.cost, *metrics])))

    def name_column(self, metric: str, runs: Sequence[Run]) -> str:
        """The heading of a metric in the terminal."""
        if metric == self.averaged:
            return f"{metric} (averaged model)"
        if metric == self.metric and self.averaged:
            return f"{self.averaged} ({describe_node_sample(metric, runs) or NODE_MODELS})"
        return name_metric(metric, runs)


def choose_lead(cells: Sequence[Cell], requested: str | None = None) -> Lead:
    """The lead of some cells. A `requested` metric ranks them if they have it."""
    if not cells:
        return Lead(None)
    cost = _choose_cost(cells)
    if requested is not None and any(cell.values(requested) for cell in cells):
        return Lead(requested, cost=None if cost == requested else cost)
    metric = select_primary_metric(list_recorded_metrics(cells), cells[0].modes)
    if metric is None:
        return Lead(None)
    runs = [run for cell in cells for run in cell.complete if metric in run.last]
    if get_node_prefix(metric) or metric == "consensus" or any(run.own_loop for run in runs):
        return Lead(metric, cost=cost)
    return replace(_choose_models(runs, metric), cost=cost)


def select_terminal_metrics(cells: Sequence[Cell], lead: Lead) -> list[str]:
    """The columns of the table that ends a run, and of printed results."""
    if not cells:
        return []
    return lead.extend(select_headline_metrics(list_recorded_metrics(cells), cells[0].modes)[:MAX_TERMINAL_METRICS])


def _choose_models(runs: Sequence[Run], metric: str) -> Lead:
    held = [run.value(HELD + metric) for run in runs]
    if None in held:
        return Lead(metric, note="The values belong to the averaged model. The nodes' own models were not evaluated.")
    if _are_close(held, [run.value(metric) for run in runs]):
        return Lead(metric)
    recorded = f"local_{metric}_mean"  # unlike the other name, it has curves
    if _are_close(held, [run.value(recorded) for run in runs]):
        return Lead(recorded, metric)
    return Lead(HELD + metric, metric)


def _are_close(first: Sequence[float | None], second: Sequence[float | None]) -> bool:
    pairs = zip(first, second, strict=True)
    return all(a is not None and b is not None and math.isclose(a, b, rel_tol=APART_TOLERANCE) for a, b in pairs)


def _choose_cost(cells: Sequence[Cell]) -> str | None:
    has_clock = all(read_cost(cell, "sim_time") for cell in cells if cell.complete)
    cost = "sim_time" if has_clock else "bytes_sent"
    if any(measure_cost_ratio(choices, cost) >= WIDE_COST_RATIO for choices in group_choices(cells).values()):
        return cost
    return None


def measure_cost_ratio(cells: Sequence[Cell], cost: str) -> float:
    """The highest cost over the lowest. A cell without any, such as training alone, is a control and does not count."""
    prices = [price for cell in cells if (price := read_cost(cell, cost))]
    return max(prices, default=1.0) / min(prices, default=1.0)


def is_condition(path: str) -> bool:
    return path.startswith(_CONDITIONS)


def group_choices(cells: Sequence[Cell]) -> dict[tuple[str, ...], list[Cell]]:
    """The cells among which a user can choose: those with the same data, model, nodes and links."""
    grid = build_grid(cells)
    conditions = list(filter(is_condition, [*COMPONENTS, *grid.varying]))
    return group_by(cells, lambda cell: grid.list_labels(cell.coordinates, conditions))
