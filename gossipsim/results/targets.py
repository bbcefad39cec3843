"""The cost of reaching a target: epochs, rounds, bytes and the other COST_COUNTERS.

A run reaches a target at the first evaluation where the metric is at least the target (at most, if lower is better).
Metrics of unknown direction reach none. The cost is read from the counters of that evaluation, without interpolation,
so ``eval_every`` sets the resolution. A target stays reached if the metric gets worse later.
Evaluations within a round do not count, whatever the cost: no node has their model.

A target of ``relative_distance`` refers to the distance divided by its initial value; likewise for every metric.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from gossipsim.results.metrics import (
    COST_COUNTERS,
    MEAN_SQUARE_DISTANCE,
    OPTIONAL_COUNTERS,
    RELATIVE,
    Mode,
    is_error,
    is_number,
    select_round_ends,
)
from gossipsim.results.negative_errors import ends_negative
from gossipsim.results.recorded_run import RecordedRun, find_field, is_partial

Targets = Mapping[str, Sequence[float]]


def target_columns(targets: Targets, *, timed: bool = True, recorded: Collection[str] = OPTIONAL_COUNTERS) -> list[str]:
    """The names of the costs of all targets.

    Args:
        timed: whether to include real seconds. Files that are identical for every launch leave them out.
        recorded: the experiment's metrics. Counters that few runs have get a column only if they are among them.

    >>> target_columns({"test_accuracy": [0.9]})[:2]
    ['epochs_to_test_accuracy_0.9', 'rounds_to_test_accuracy_0.9']
    """
    omitted = {*OPTIONAL_COUNTERS}.difference(recorded) | (set() if timed else {"train_seconds"})
    return [
        name_cost_column(cost, metric, value)
        for metric, values in targets.items()
        for value in values
        for cost, counter in COST_COUNTERS.items()
        if counter not in omitted
    ]


def get_target_costs(run: RecordedRun, targets: Targets) -> dict[str, float]:
    """The cost of each target that a run has reached, by column.

    Targets not reached, unknown costs and counters not recorded are absent.
    """
    costs: dict[str, float] = {}
    for metric, values in targets.items():
        if is_partial(run, metric):
            continue
        history = select_round_ends(run.history_with_costs)
        mode = run.mode(metric)
        field = find_field(run, metric)
        for value in values:
            hits = (entry for entry in history if is_reached(field, value, entry, history[0], mode))
            record = next(hits, {})
            for cost, counter in COST_COUNTERS.items():
                if counter in record:
                    costs[name_cost_column(cost, metric, value)] = record[counter]
    return costs


def is_reached(
    metric: str, target: float, record: Mapping[str, Any], start: Mapping[str, Any], mode: Mode | None
) -> bool:
    """Whether a record has reached a target.

    Args:
        start: the first record of the run, by which a relative metric is divided.
        mode: direction of the metric; None if unknown, and then nothing is reached.
    """
    value = read_metric(metric, record, start)
    if mode is None or not is_number(value):
        return False
    return value >= target if mode == "max" else value <= target


def read_metric(metric: str, record: Mapping[str, Any], start: Mapping[str, Any]) -> Any:
    """The value of a metric in a record, divided by its initial value for a relative one; None if there is none."""
    base = metric.removeprefix(RELATIVE)
    if metric == MEAN_SQUARE_DISTANCE and metric not in record and {"consensus", "distance"} <= record.keys():
        return record["consensus"] + record["distance"] ** 2
    if base == metric or metric in record:
        return record.get(metric)
    value, first = (read_metric(base, source, start) for source in (record, start))
    return value / first if is_number(value) and is_number(first) and first else None


def name_cost_column(cost: str, metric: str, value: float) -> str:
    return f"{cost}_to_{metric}_{value:g}"


def find_target(column: str, targets: Targets) -> tuple[str, float] | None:
    """The metric and the value of the target whose cost has this name.

    >>> [find_target(name, {"val_loss": [1, 0.5]}) for name in ("rounds_to_val_loss_0.5", "rounds_to_val_loss_2")]
    [('val_loss', 0.5), None]
    """
    for metric, values in targets.items():
        for value in values:
            if column in target_columns({metric: [value]}):
                return metric, value
    return None


class Cost(NamedTuple):
    """The parts of a name such as "steps_to_distance_1e-06"."""

    unit: str
    metric: str
    value: float

    @property
    def name(self) -> str:
        return name_cost_column(*self)


def parse_cost(name: str) -> Cost | None:
    """The cost that a name stands for; None for any other name.

    >>> parse_cost("steps_to_distance_1e-6").name, parse_cost("steps_to_distance")
    ('steps_to_distance_1e-06', None)
    """
    unit, _, target = name.partition("_to_")
    metric, _, value = target.rpartition("_")
    if unit not in COST_COUNTERS or not metric:
        return None
    try:
        return Cost(unit, metric, float(value))
    except ValueError:
        return None


def read_accuracy_cost(run: RecordedRun, column: str) -> float | None:
    """The cost of an accuracy that is not among a run's targets, if the run has converged or ends with it."""
    cost = parse_cost(column)
    if cost is None or not is_error(cost.metric) or not run.history or ends_negative(run, cost.metric):
        return None
    if run.arrival is None and not is_reached(cost.metric, cost.value, run.last, run.history[0], "min"):
        return None
    return get_target_costs(run, {cost.metric: [cost.value]}).get(column)
