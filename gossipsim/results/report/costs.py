"""The tables of costs: what each target took, and the real traffic and time of runs on several processes."""

from collections.abc import Mapping, Sequence

from gossipsim.results.cells import Cell, label_metric
from gossipsim.results.report.tables import TRAIN_SECONDS, Entry, Row, Table
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.statistics import summarize
from gossipsim.results.targets import target_columns


def build_cost_table(cells: Sequence[Cell], targets: Mapping[str, Sequence[float]]) -> Table | None:
    """The cost of each target, with a row per cell in the order given; None if no target is set or reached."""
    costs = [(cell, [run.with_targets(targets).target_costs for run in cell.complete]) for cell in cells]
    names = [name for name in target_columns(targets) if not name.startswith("bits_")]  # bytes say it, with a unit
    return _tabulate_costs(
        costs, {name: "bytes_sent" if resolve_metric(name).unit == "bytes" else "" for name in names}
    )


def _tabulate_costs(costs: Sequence[tuple[Cell, list[dict[str, float]]]], units: Mapping[str, str]) -> Table | None:
    """A row per cell, from the values of its runs, and a column for each name in `units` that has a value."""
    columns = [name for name in units if any(name in values for _, runs in costs for values in runs)]
    if not columns:
        return None
    rows = []
    for cell, runs in costs:
        entries = [_build_cost_entry(runs, name) for name in columns]
        rows.append(Row([cell.labels["optimizer"], cell.labels["cell"]], entries, cell=cell))
    cells = [cell for cell, _ in costs]
    titles = [label_metric(name, cells) for name in columns]
    return Table(["optimizer", "cell"], titles, [units[name] for name in columns], rows, cells).condense()


def _build_cost_entry(runs: Sequence[Mapping[str, float]], column: str) -> Entry | None:
    summary = summarize(run[column] for run in runs if column in run)
    if summary is None:
        return None
    return Entry(summary, seeds="" if summary.n == len(runs) else f"{summary.n} of {len(runs)}")


_TRAFFIC_COLUMNS = {  # title -> unit, and the fields that add up to it
    "bytes sent": ("bytes_sent", ["bytes_sent"]),
    "algorithm": ("bytes_sent", ["algorithm_bytes"]),
    "monitoring": ("bytes_sent", ["monitoring_bytes"]),
    "over network": ("bytes_sent", ["network_algorithm_bytes", "network_monitoring_bytes"]),
    "simulated (s)": (TRAIN_SECONDS, ["sim_time"]),
    "training (s)": (TRAIN_SECONDS, ["train_seconds"]),
    "evaluation (s)": (TRAIN_SECONDS, ["eval_seconds"]),
}


def build_traffic_table(cells: Sequence[Cell]) -> Table | None:
    """Real bytes and seconds next to simulated ones, for runs on several processes; None without such runs."""
    measured = [(cell, runs) for cell in cells if (runs := _list_traffic_totals(cell))]
    return _tabulate_costs(measured, {title: unit for title, (unit, _) in _TRAFFIC_COLUMNS.items()})


def has_network_traffic(cells: Sequence[Cell]) -> bool:
    """Whether processes sent bytes over a network, not only through shared memory."""
    return any(totals.get("over network") for cell in cells for totals in _list_traffic_totals(cell))


def _list_traffic_totals(cell: Cell) -> list[dict[str, float]]:
    """The values of _TRAFFIC_COLUMNS for each complete run that had several processes."""
    records = [run.last | run.timing[-1] for run in cell.complete if run.timing and "algorithm_bytes" in run.timing[-1]]
    return [
        {
            title: sum(record[name] for name in fields)
            for title, (_, fields) in _TRAFFIC_COLUMNS.items()
            if all(record.get(name) is not None for name in fields)
        }
        for record in records
    ]
