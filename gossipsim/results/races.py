"""The race among cells that have arrived: the cost of one accuracy ranks them, ahead of all other cells."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean

from gossipsim.results.arrival import Accuracy, choose_accuracy
from gossipsim.results.cells import Cell, Run, get_metric, has_negative_error
from gossipsim.results.convergence import Record
from gossipsim.results.frontier import choose_cost, read_cost
from gossipsim.results.metrics import COST_COUNTERS, is_error, select_round_ends
from gossipsim.results.rivals import get_contest_mode
from gossipsim.results.targets import find_target, is_reached, name_cost_column, read_metric
from gossipsim.utils.containers import get_nested, group_by


@dataclass(frozen=True)
class Race:
    """An accuracy, and the `unit` of its cost, such as "bytes"."""

    accuracy: Accuracy
    unit: str

    @property
    def cost(self) -> str:
        """The name of the cost, such as "bytes_to_suboptimality_1e-10"."""
        return name_cost_column(self.unit, *self.accuracy)

    @property
    def steps(self) -> str:
        return name_cost_column("steps", *self.accuracy)

    def read_cost(self, cell: Cell) -> float | None:
        """The mean cost of a cell whose seeds have all arrived; None for other cells."""
        if not cell.complete or cell.is_biased(self.cost) or not all(run.arrival for run in cell.complete):
            return None
        if has_negative_error(cell.complete, self.cost):
            return None
        return cell.statistics(self.cost)[0]

    def sort(self, cells: Iterable[Cell]) -> list[Cell]:
        """The cells that have a cost, cheapest first. Ties go to fewer steps, and then to the lower error before."""
        arrived = [cell for cell in cells if self.read_cost(cell) is not None]
        return sorted(
            arrived, key=lambda cell: (self.read_cost(cell), read_cost(cell, self.steps), self._read_last_error(cell))
        )

    def _read_last_error(self, cell: Cell) -> float:
        """The mean error of an arrived cell, one evaluation before it has the accuracy. It is above rounding."""
        error = self.accuracy.error
        return fmean(read_metric(error, self._find_crossing(run)[0], run.history[0]) for run in cell.complete)

    def is_too_close(self, best: Cell, second: Cell) -> bool:
        """Whether the second of two arrived cells may have been cheaper, between two of its evaluations."""
        counter = COST_COUNTERS[self.unit]
        lowest_costs = []
        for before, after in map(self._find_crossing, second.complete):
            rounds = max(1, after.get("round", after["step"]) - before.get("round", before["step"]))
            lowest_costs.append(after[counter] - (after[counter] - before[counter]) * (rounds - 1) / rounds)
        return fmean(lowest_costs) < (self.read_cost(best) or 0.0)

    def _find_crossing(self, run: Run) -> tuple[Record, Record]:
        """The first evaluation with the accuracy, after the one before it."""
        records = select_round_ends(run.history)
        index = next(k for k, record in enumerate(records) if is_reached(*self.accuracy, record, records[0], "min"))
        return records[max(0, index - 1)], records[index]


def choose_race(cells: Sequence[Cell], metric: str) -> Race | None:
    """The race of the cells of one task and model by a metric. None unless that is an error, and a cell has arrived.

    Its accuracy is the user's first target for an error, if all arrived runs reach that. Cells with different values of
    `tol` or `until` have no race, since the loosest one would set the accuracy.
    """
    resolved = get_metric(cells, metric)
    if resolved.source not in ("last", "best") or not is_error(resolved.field):
        return None
    measured = [cell for cell in cells if not has_negative_error(cell.complete, metric)]
    runs = [run for cell in measured for run in cell.complete if run.arrival]
    if not runs or len({_read_stopping_rule(cell.runs[0]) for cell in cells} - {None}) > 1:
        return None
    unit = choose_cost_unit(cells)
    column = choose_target(cells)
    target = find_target(column, runs[0].targets) if column else None
    if column and target and is_error(target[0]) and all(run.value(column) is not None for run in runs):
        race = Race(Accuracy(*target), unit)
    elif accuracy := choose_accuracy(runs, resolved.field):
        race = Race(accuracy, unit)
    else:
        return None
    return race if any(race.read_cost(cell) is not None for cell in measured) else None


def _read_stopping_rule(run: Run) -> str | None:
    rule = [get_nested(run.spec, f"trainer.params.{name}") for name in ("tol", "until")]
    return repr(rule) if any(rule) else None


def list_races(cells: Sequence[Cell], metric: str) -> list[Race]:
    """The different races of all tasks and models."""
    races = (choose_race(members, metric) for members in group_by(cells, get_task_and_model).values())
    return list(dict.fromkeys(filter(None, races)))


def get_task_and_model(cell: Cell) -> tuple[str, ...]:
    return cell.labels["task"], cell.labels["model"]


def choose_cost_unit(cells: Sequence[Cell]) -> str:
    """The cost of a target: simulated time if the runs record it, otherwise bytes, or steps if nothing is sent."""
    if choose_cost(cells) == "sim_time":
        return "sim_seconds"
    if any(read_cost(cell, "bytes_sent") for cell in cells):
        return "bytes"
    return "steps"


def choose_target(cells: Sequence[Cell]) -> str | None:
    """The cost of the user's first target that a cell has reached, such as "bytes_to_val_accuracy_0.9"."""
    for metric, values in cells[0].runs[0].targets.items():
        for value in values:
            column = name_cost_column(choose_cost_unit(cells), metric, value)
            is_met = any(cell.values(column) and not cell.is_biased(column) for cell in cells)
            if is_met and get_contest_mode(cells, column):
                return column
    return None
