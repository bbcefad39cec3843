"""What ranks. :func:`choose_lead` decides that for views, tuning, `best` and `gossipsim compare`.

The quantity is the one that a view or `selection` asks for, or else `rank_by`, or else a default. A choice of
candidates or models never reads test data.

A metric such as `test_accuracy` belongs to the average of all models. If the nodes' final models differ, no node has
that model, and no byte was counted for it. The nodes' own models then come first, in views and in choices.

Each node's own test data leads only if a cell sets `personal`, if all cells are isolated, or if the first figure names
it. So a baseline without communication does not change the data on which the other cells are ranked.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from gossipsim.results.budgets import find_budget_counter
from gossipsim.results.cells import (
    Cell,
    Run,
    describe_node_sample,
    find_rank_by,
    get_metric,
    is_measured,
    list_recorded_metrics,
    list_shown_metrics,
    name_metric,
)
from gossipsim.results.frontier import choose_cost, read_cost
from gossipsim.results.metrics import (
    AVERAGED_MODEL,
    HELD,
    NODE_MODELS,
    PERSONAL_SPREAD,
    SELECTION_METRICS,
    format_label,
    get_node_prefix,
    is_error,
    is_score,
    select_headline_metrics,
    select_personal_metrics,
    select_primary_metric,
)
from gossipsim.results.races import (
    Race,
    choose_error_race,
    choose_target,
    find_cost_race,
    get_task_and_model,
    list_races,
)
from gossipsim.results.rank_by import lacks_counterpart
from gossipsim.results.recorded_run import is_isolated, sets_personal
from gossipsim.results.rivals import group_rivals
from gossipsim.results.run_metrics import APART_TOLERANCE
from gossipsim.spec.config import Figure
from gossipsim.utils.containers import group_by

Use = Literal["view", "tuning", "model"]

MAX_TERMINAL_METRICS = 4
"""Maximum number of metrics in the terminal, besides the score of the nodes' models and the cost."""

_CHOOSES_RANKED_MODELS = 14
"""The first revision whose runs are chosen by the models that views rank. Earlier runs keep their winners."""

WIDE_COST_RATIO = 3.0
"""Costs differ widely from this factor on. It is above 2, which tracking pays for its second message."""


@dataclass(frozen=True)
class Lead:
    """The leading metrics of some cells.

    Attributes:
        metric: The metric that ranks the cells; None if they have none.
        averaged: The same metric of the averaged model, if `metric` scores the nodes' models.
        cost: "sim_time" or "bytes_sent", if it differs widely.
        note: A line on the model that was scored, if it needs one.
        target: The cost of the first target that a cell has reached, such as "bytes_to_val_accuracy_0.9".
        clock: "sim_time", if time was simulated.
        figure: The metric of the first figure in the configuration.
        budget: The counter that limits all cells, which then differ in their steps.
        own_data: The metric of each node's own test data, if it is shown but does not rank.
        races: The accuracy that ranks the converged cells of each task and model, or the target of `rank_by`.
        rank_by: The user's quantity, if it leads. For a cost, `metric` is the metric of its target.
        of_nodes: The score of the nodes' own models, if `rank_by` names the averaged model and the scores differ.
        further: The metrics that the user has asked for, and the score of the nodes beside a pruned model.
    """

    metric: str | None
    averaged: str | None = None
    cost: str | None = None
    note: str = ""
    target: str | None = None
    clock: str | None = None
    figure: str | None = None
    budget: str | None = None
    own_data: str | None = None
    races: Sequence[Race] = ()
    rank_by: str | None = None
    of_nodes: str | None = None
    further: Sequence[str] = ()

    @property
    def scores(self) -> list[str]:
        """The metrics that every default table has, in any layout. The first one orders the rows."""
        names = [self._first, self.figure, self.target, self.metric]
        return list(dict.fromkeys(filter(None, names)))

    @property
    def _first(self) -> str | None:
        """The column of `rank_by`. If no cell reaches its target, the target's metric takes that place."""
        return (self.target or self.metric) if self.rank_by else None

    @property
    def metrics(self) -> list[str]:
        return self.extend([])

    @property
    def essential(self) -> list[str]:
        """The :attr:`metrics` for a narrow table, in which a further metric of the first figure takes some room."""
        if self.figure in (None, self.metric):
            return self.metrics
        return replace(self, averaged=None).metrics

    def extend(self, metrics: Sequence[str]) -> list[str]:
        """The leading metrics, followed by these."""
        steps = "step" if self.budget else None
        speeds = [name for race in self.races for name in (race.cost, race.steps)]
        names = [self._first, self.metric, self.averaged, self.of_nodes, self.figure, self.target]
        names += [*speeds, self.cost, steps, self.clock]
        return list(dict.fromkeys(filter(None, [*names, self.own_data, *self.further, *metrics])))

    def explain_columns(self, cells: Sequence[Cell], metrics: Sequence[str], title: Callable[[str], str] = str) -> str:
        """The line below a table in the terminal, whose headings have no room for the model of each metric."""
        runs = [run for cell in cells for run in cell.complete]
        names = [name for name in metrics if name != self.averaged and get_metric(cells, name).is_averaged(runs)]
        if not names:
            return self.note
        titles = list(map(title, names))
        separator = "; " if any("," in text for text in titles) else ", "
        return f"Measured on the {AVERAGED_MODEL}: {separator.join(titles)}."

    def name_column(self, metric: str, runs: Sequence[Run], title: Callable[[str], str] = str) -> str:
        """The heading of a metric in the terminal. By default, its `title` is its key."""
        if metric == "step":
            return "steps"
        if metric == self.averaged:
            return f"{title(metric)} ({AVERAGED_MODEL})"
        if metric == self.of_nodes and self.metric:
            return f"{title(self.metric)} ({describe_node_sample(metric, runs) or NODE_MODELS})"
        if metric == self.metric and self.averaged:
            return f"{title(self.averaged)} ({describe_node_sample(metric, runs) or NODE_MODELS})"
        return title(metric) + name_metric(metric, runs).removeprefix(metric)


def choose_lead(
    cells: Sequence[Cell], requested: str | None = None, figures: Sequence[Figure] = (), use: Use = "view"
) -> Lead:
    """The lead of some cells. A `requested` metric ranks them; in a view, only if they have it.

    Args:
        use: "tuning" to choose a candidate, and "model" to choose a run. Such a lead has only `metric` and `rank_by`.
    """
    if not cells:
        return Lead(requested if use != "view" else None)
    if use == "view":
        lead = _choose_scores_and_costs(cells, requested, figures)
        return replace(lead, further=(*lead.further, *_list_requested_columns(cells)))
    if requested is not None:
        return Lead(requested)
    # Runs that were stored without the validation metric must not lose for that reason.
    has_gaps = any(lacks_counterpart(run) for cell in cells for run in cell.complete)
    if not has_gaps and (rank_by := find_rank_by(cells, to_choose=True)):
        return Lead(rank_by, rank_by=rank_by)
    return Lead(_choose_for_tuning(cells) if use == "tuning" else _choose_for_model(cells))


def _choose_for_tuning(cells: Sequence[Cell]) -> str | None:
    """The first of SELECTION_METRICS that was recorded; a task's own scores come after accuracy."""
    metrics = list_recorded_metrics(cells)
    scores = [name for name in metrics if name.startswith("val_") and is_score(name, cells[0].modes)]
    names = [SELECTION_METRICS[0], *scores, *SELECTION_METRICS[1:]]
    metric = _find_recorded(names, metrics, of_nodes=PERSONAL_SPREAD in metrics)
    if metric is None or not metric.startswith("val_") or not _follows_views(cells):
        return metric
    runs = [run for cell in cells for run in cell.complete if run.value(metric) is not None]
    return _choose_models(runs, metric).metric


def choose_tiebreak(cell: Cell, metric: str) -> str:
    """The validation loss that decides between candidates with the same value of a metric."""
    if PERSONAL_SPREAD in list_recorded_metrics([cell]):
        return "local_val_loss_mean"
    if _follows_views([cell]) and (metric.startswith(HELD) or get_node_prefix(metric)):
        return f"{HELD}val_loss"
    return "val_loss"


def _follows_views(cells: Sequence[Cell]) -> bool:
    """Whether a choice among these cells scores the models that views rank."""
    runs = [run for cell in cells for run in cell.complete]
    return all(run.revision >= _CHOOSES_RANKED_MODELS and not run.own_loop for run in runs)


def _choose_for_model(cells: Sequence[Cell]) -> str | None:
    """The error that leads the views, if cells have converged; otherwise, a validation metric or the training loss."""
    error = choose_lead(cells).metric
    if error is not None and choose_error_race(cells, error):
        return error
    if _follows_views(cells) and (tuned_by := _choose_for_tuning(cells)) and "val" in tuned_by.split("_"):
        return tuned_by
    runs = [run for cell in cells for run in cell.runs]
    metrics = list(dict.fromkeys(name for run in runs for name in run.last))
    if len(runs) > 1:  # a choice by test data would bias the score of the chosen run
        metrics = [name for name in metrics if "test" not in name.split("_")]
    is_personal = PERSONAL_SPREAD in metrics and prefers_own_data(runs)
    if validation := _find_recorded(["val_accuracy", "val_loss"], metrics, of_nodes=is_personal):
        return validation
    return "train_loss" if "train_loss" in metrics else select_primary_metric(metrics)


def _find_recorded(names: Sequence[str], metrics: Sequence[str], *, of_nodes: bool) -> str | None:
    """The first of some names among the metrics. With `of_nodes`, the scores of the nodes' own models come first."""
    preferred = [f"local_{name}_mean" for name in names] if of_nodes else []
    return next((name for name in (*preferred, *names) if name in metrics), None)


def _list_requested_columns(cells: Sequence[Cell]) -> list[str]:
    """A column for each name under `metrics`. A held-out metric is shown on the test set, if there is one."""
    names = dict.fromkeys(name for cell in cells for run in cell.complete for name in run.requested)
    columns = []
    for name in names:
        for column in (name, f"test_{name}", f"val_{name}"):
            if any(cell.values(column) for cell in cells):
                columns.append(column)
                break
    return columns


def _choose_scores_and_costs(cells: Sequence[Cell], requested: str | None, figures: Sequence[Figure]) -> Lead:
    cost = choose_wide_cost(cells)
    budget = find_budget_counter(cells)
    clock = "sim_time" if any(read_cost(cell, "sim_time") for cell in cells) else None
    if requested is not None and any(cell.values(requested) for cell in cells):
        return _add_races(Lead(requested, cost=None if cost == requested else cost, clock=clock, budget=budget), cells)
    figure = None
    if figures and any(cell.values(name_figure_metric(cells, figures[0])) for cell in cells):
        figure = name_figure_metric(cells, figures[0])
    if rank_by := find_rank_by(cells):
        return _lead_with(rank_by, cells, Lead(rank_by, cost=cost, clock=clock, figure=figure, budget=budget))
    groups = [[run for cell in rivals for run in cell.complete] for rivals in group_rivals(cells).values()]
    lead = choose_metric([run for cell in cells for run in cell.complete], groups)
    if lead.metric is None:
        return lead
    if figure is not None:
        if get_node_prefix(figure) == "own" and get_metric(cells, figure).has_curve:
            lead = Lead(figure)
        lead = replace(lead, figure=figure)
    return _add_races(replace(lead, cost=cost, target=choose_target(cells), clock=clock, budget=budget), cells)


def _lead_with(rank_by: str, cells: Sequence[Cell], lead: Lead) -> Lead:
    """Completes the lead for the user's quantity."""
    race = find_cost_race(cells, rank_by)
    metric = race.accuracy.error if race else rank_by
    lead = replace(lead, metric=metric, rank_by=rank_by)
    runs = [run for cell in cells for run in cell.complete if metric in run.last]
    if runs and metric.startswith(("val_", "test_")):
        models = _choose_models(runs, metric)
        lead = replace(lead, note=models.note, of_nodes=models.metric if models.averaged else None)
        unpruned, is_pruned, _ = metric.partition("_pruned_")
        if is_pruned:  # only the averaged model is pruned
            lead = replace(lead, further=(_choose_models(runs, unpruned).metric or unpruned,))
    else:
        default = choose_metric([run for cell in cells for run in cell.complete])
        if default.metric == metric or is_error(metric):  # the note says if no node has the model that was measured
            lead = replace(lead, note=default.note)
    if race is not None and race.sort(cells):
        return replace(lead, target=rank_by, races=[race], cost=None, clock=None)
    return _add_races(lead, cells)


def _add_races(lead: Lead, cells: Sequence[Cell]) -> Lead:
    """The cost of an accuracy replaces the cost of the whole run, which mostly measures its length."""
    races = [race for race in list_races(cells, lead.scores[0]) if not race.is_target]
    if not races or lead.target is not None:
        return lead
    return replace(lead, races=races, cost=None, clock=None)


def name_figure_metric(cells: Sequence[Cell], figure: Figure) -> str:
    """The value with which the lines of a figure end, by its name in tables."""
    metric = get_metric(cells, figure.metric)
    if (figure.best_so_far or figure.value == "best") and metric.has_curve:
        return f"best_{metric.name}"
    return metric.name


def choose_metric(runs: Sequence[Run], groups: Sequence[Sequence[Run]] = ()) -> Lead:
    """The lead of some runs, without costs.

    Args:
        groups: The runs of each group of rivals. If these have different feasible sets, a loss ranks them.
    """
    if not runs:
        return Lead(None)
    recorded = dict.fromkeys(name for run in runs for name in run.last)
    comparable = [name for name in recorded if all(map(runs[0].metric(name).is_comparable, groups))]
    metric = choose_primary_metric(comparable, runs)
    if metric is None:
        return Lead(None)
    personal = select_personal_metrics(comparable, runs[0].modes)
    own_data = next((name for name in personal if get_node_prefix(name) == "own" and name != metric), None)
    runs = [run for run in runs if metric in run.last]
    if get_node_prefix(metric) or metric == "consensus" or any(run.own_loop for run in runs):
        return Lead(metric)
    return replace(_choose_models(runs, metric), own_data=own_data)


def choose_primary_metric(names: Sequence[str], runs: Sequence[Run]) -> str | None:
    """Chooses the recorded metric that ranks some runs."""
    # Sites may differ in more than their classes. A node's share of the common test set is then not like its data.
    if any(run.summary.get("assumes_label_skew") for run in runs):
        names = [name for name in names if get_node_prefix(name) != "own"]
    if not prefers_own_data(runs):
        names = [name for name in names if name != PERSONAL_SPREAD]
    return select_primary_metric(names, runs[0].modes)


def prefers_own_data(runs: Sequence[Run]) -> bool:
    """Whether each node's own test data ranks these runs."""
    complete = [run for run in runs if run.status == "complete"]
    return any(map(sets_personal, complete)) or all(map(is_isolated, complete))


def select_terminal_metrics(cells: Sequence[Cell], lead: Lead) -> list[str]:
    """The columns of the table that ends a run, and of printed results."""
    if not cells:
        return []
    main = select_headline_metrics(list_shown_metrics(cells), cells[0].modes)[:MAX_TERMINAL_METRICS]
    return lead.extend([*list_other_leads(cells, lead), *main])


def list_other_leads(cells: Sequence[Cell], lead: Lead) -> list[str]:
    """The leading metrics of the tasks that lack the common one, such as a regression beside a classification."""
    others = [own for own in group_by(cells, get_task_and_model).values() if not is_measured(own, lead.metric or "")]
    return [metric for own in others if (metric := choose_lead(own).metric)]


def _choose_models(runs: Sequence[Run], metric: str) -> Lead:
    held = [run.value(HELD + metric) for run in runs]
    unscored = [run for run, value in zip(runs, held, strict=True) if value is None]
    if any(get_node_prefix(name) for run in unscored for name in run.last):
        return Lead(metric, note=f"The {format_label(metric)} belongs to the averaged model.")
    if unscored:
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


def choose_wide_cost(cells: Sequence[Cell]) -> str | None:
    """The cost of these cells, if it differs widely between rivals."""
    cost = choose_cost(cells)
    if any(measure_cost_ratio(choices, cost) >= WIDE_COST_RATIO for choices in group_rivals(cells).values()):
        return cost
    return None


def measure_cost_ratio(cells: Sequence[Cell], cost: str) -> float:
    """Ratio of the highest cost to the lowest. A cell without a cost, such as training alone, is only a control."""
    prices = [price for cell in cells if (price := read_cost(cell, cost))]
    return max(prices, default=1.0) / min(prices, default=1.0)
