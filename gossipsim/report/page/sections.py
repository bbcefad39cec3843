"""The text sections of report.html: setup, networks, data, tuning, problems, and headlines."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from gossipsim.config.names import format_phases
from gossipsim.report import metrics as report_metrics
from gossipsim.report.effects import (
    Effect,
    describe_narrowing,
    describe_significance,
    describe_winners,
    measure_effects,
    order_effects,
)
from gossipsim.report.facets import Setting
from gossipsim.report.figures.partition import Placement
from gossipsim.report.labels import join_labels, split_shared_labels
from gossipsim.report.page import svg
from gossipsim.report.page.explorer import format_swept_value, name_dimensions
from gossipsim.report.tables import TRAIN_SECONDS, Entry, Row, Table
from gossipsim.results import Cell, Results, Run, get_target_costs, summarize, target_columns
from gossipsim.results.cells import label_metric
from gossipsim.utils.containers import get_nested, group_by

MAX_DRAWINGS = 16
MAX_FAILURES = 100
MAX_VALUES = 6  # of one kind, in the summary
MAX_TRACEBACK_CHARS = 5000
MAX_MAP_CLASSES = 20  # classes, in a heat map of the page's own
MAX_MAP_ENTRIES = 640  # nodes x classes

_BOOLEAN_KEYS = ("connected", "doubly_stochastic", "symmetric")
_MIXING_KEYS = ("spectral_gap", "slem", "expected_slem")
_SPEC_PATHS = {"strategy": "strategy", "topology": "network.topology", "partition": "partition"}


@dataclass(frozen=True)
class Tile:
    """One line of the setup: ``count`` values of a kind, the first of them as text."""

    title: str
    values: list[str]
    count: int


@dataclass(frozen=True)
class NetworkSection:
    """One topology with its mixing matrix, and the cells that used it.

    ``holds`` are yes/no properties, ``speed`` measures of mixing, ``rounds`` the SLEM of each round.
    """

    title: str
    cells: list[str]
    holds: dict[str, bool]
    gap: float
    speed: dict[str, str]
    facts: dict[str, str]
    rounds: list[float]
    drawing: Markup | None


@dataclass(frozen=True)
class Failure:
    """A run with an error."""

    status: str
    run: str
    message: str
    location: str
    traceback: str


def build_tiles(results: Results) -> list[Tile]:
    """The setup, for the top of the page: what was combined, what was swept, and what all runs share."""
    runs = results.runs
    setup: dict[str, list[str]] = {
        "tasks": list(dict.fromkeys(run.labels["task"] for run in runs)),
        "models": list(dict.fromkeys(run.labels["model"] for run in runs)),
        "optimizers": list(dict.fromkeys((run.tuned or run.labels)["optimizer"] for run in runs)),
    }
    for path, title in name_dimensions(results.swept).items():
        setup[title] = list(
            dict.fromkeys(format_swept_value(run.labeled_values[path]) for run in runs if path in run.swept)
        )
    for title, path in _SPEC_PATHS.items():
        if not any(swept == path or swept.startswith(f"{path}.") for swept in results.swept):
            setup[title] = _list_distinct_values([run for run in runs if path != "partition" or not run.own_loop], path)
    if "network.nodes" not in results.swept:
        setup["nodes"] = _list_distinct_values(runs, "network.nodes")
    setup["seeds"] = [str(seed) for seed in dict.fromkeys(run.seed for run in runs if run.stage != "tuning")]
    setup["training"] = _describe_training(runs)
    return [Tile(title, values[:MAX_VALUES], len(values)) for title, values in setup.items() if values]


def _list_distinct_values(runs: Sequence[Run], path: str) -> list[str]:
    values = (get_nested(run.spec, path) for run in runs)
    return list(dict.fromkeys(format_swept_value(value) for value in values if value is not None))


def _describe_training(runs: Sequence[Run]) -> list[str]:
    descriptions = []
    for run in runs:
        params = get_nested(run.spec, "trainer.params") or {}
        length = "steps" if params.get("steps") is not None else "epochs"
        fields = (("{} " + length, params.get(length)), ("batch size {}", params.get("batch_size")))
        descriptions.append(", ".join(text.format(value) for text, value in fields if value is not None))
    return [text for text in dict.fromkeys(descriptions) if text]


def build_networks(runs: Sequence[Run]) -> list[NetworkSection]:
    """One entry per distinct network, in the order of the runs."""
    with_network = [run for run in runs if run.summary.get("network")]
    groups = group_by(with_network, lambda run: json.dumps([run.summary["network"], run.summary.get("graph")]))
    return [_build_network(group, with_drawing=index < MAX_DRAWINGS) for index, group in enumerate(groups.values())]


def _build_network(runs: Sequence[Run], *, with_drawing: bool) -> NetworkSection:
    properties = runs[0].summary["network"]
    graph = runs[0].summary.get("graph")
    if "phases" in properties:
        properties = properties | {"phases": format_phases(properties["phases"])}
    drawing = None
    if graph and with_drawing:
        drawing = svg.draw_topology(int(properties["nodes"]), graph["edges"], directed=graph["directed"])
    special_keys = {*_BOOLEAN_KEYS, *_MIXING_KEYS, "name", "slem_rounds"}
    return NetworkSection(
        title=format_swept_value(str(properties["name"])),
        cells=list(dict.fromkeys(run.labels["cell"] for run in runs)),
        holds={_key_to_label(key): bool(properties[key]) for key in _BOOLEAN_KEYS if key in properties},
        gap=min(1.0, max(0.0, float(properties.get("spectral_gap") or 0.0))),
        speed={_key_to_label(key): format_property(properties[key]) for key in _MIXING_KEYS if key in properties},
        facts={
            _key_to_label(key): format_property(value) for key, value in properties.items() if key not in special_keys
        },
        rounds=[float(value) for value in properties.get("slem_rounds") or ()],
        drawing=drawing,
    )


def format_shards_title(placement: Placement, results: Results) -> str:
    """The swept values shared by all cells with this partition, instead of a list of cells."""
    swept = [run.labeled_values for run in results.runs if run.labels["cell"] in placement.cells]
    common = [
        f"{title}={format_swept_value(swept[0][path])}"
        for path, title in name_dimensions(results.swept).items()
        if swept and all(path in values and values[path] == swept[0][path] for values in swept)
    ]
    return f"{placement.task}: {', '.join(common)} (seed {placement.seed})" if common else placement.title


def compute_shades(placement: Placement) -> list[list[float]] | None:
    """The counts scaled to [0, 1], for a heat map in the page's own colors; None if the picture is better."""
    if not placement.counts or not placement.distances:
        return None
    nodes, classes = len(placement.counts), len(placement.counts[0])
    if classes > MAX_MAP_CLASSES or nodes * classes > MAX_MAP_ENTRIES:
        return None
    largest = max(map(max, placement.counts))
    return [[round(count / max(largest, 1), 2) for count in row] for row in placement.counts]


def build_cost_table(cells: Sequence[Cell], targets: Mapping[str, Sequence[float]]) -> Table | None:
    """The cost of each target, with a row per cell in the order given; None if no target is set or reached."""
    costs = [(cell, [get_target_costs(run, targets) for run in cell.complete]) for cell in cells]
    names = [name for name in target_columns(targets) if not name.startswith("bits_")]  # bytes say it, with a unit
    return _tabulate_costs(costs, {name: "bytes_sent" if name.startswith("bytes_") else "" for name in names})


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


def list_failures(runs: Sequence[Run]) -> list[Failure]:
    all_failures = [
        Failure(
            status=run.status,
            run=join_labels([*run.labels.values(), f"seed {run.seed}"]),
            message=str(run.error.get("message", "")),
            location=", ".join(f"{key} {run.error[key]}" for key in ("node", "rank") if run.error.get(key) is not None),
            traceback=str(run.error.get("traceback") or "")[-MAX_TRACEBACK_CHARS:],
        )
        for run in runs
        if run.error
    ]
    return all_failures[:MAX_FAILURES]


def count_warnings(runs: Sequence[Run]) -> list[tuple[str, int]]:
    """Each distinct warning with its number of runs."""
    return Counter(text for run in runs for text in dict.fromkeys(run.summary.get("warnings", ()))).most_common()


def format_property(value: object) -> str:
    """
    >>> [format_property(value) for value in (True, 0.123456789, None, [1, 2], "a.B")]
    ['yes', '0.123457', '–', '[1, 2]', 'a.B']
    """
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{round(value, 12):.6g}"
    if value is None:
        return "–"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _key_to_label(key: str) -> str:
    return key.replace("_", " ")


# The summary per task and model: the effect of each swept setting, or the best cell, its uncertainty and its ties.

MAX_TIES = 3  # that are named


@dataclass(frozen=True)
class Headline:
    """``best`` is None if no cell has a result; ``others`` is the number of cells compared with it.

    ``spread`` is the standard deviation over seeds, ``interval`` the 95% confidence interval of the mean; both are None
    for a single seed. ``tied`` is the number of cells that do not differ significantly from the best; ``ties`` are the
    first of them. Cells are named by what differs between them; ``shared`` is what they all have in common.
    ``findings`` are the sentences that replace the best cell if several settings have ``effects``.
    """

    metric: str
    extreme: str
    best: str | None
    value: str
    spread: str | None
    interval: str | None
    seeds: int
    others: int
    ties: list[str]
    tied: int
    diverged: int
    shared: str = ""
    effects: Sequence[Effect] = ()
    findings: Sequence[str] = ()


def build_headline(cells: Sequence[Cell], table: Table, settings: Mapping[str, Setting]) -> Headline:
    """The effects of the `settings`, and the best cell and its ties, in the metric that ranks the table."""
    metric = report_metrics.select_ranking_metric(cells) or ""
    ranked = [cell for cell in report_metrics.rank_cells(cells, metric) if cell.summary(metric)] if metric else []
    diverged = sum(cell.diverged > 0 for cell in cells)
    extreme = "highest" if cells and cells[0].mode(metric) == "max" else "lowest"
    if not ranked:
        return Headline(report_metrics.format_label(metric), extreme, None, "", None, None, 0, 0, [], 0, diverged)
    best = ranked[0]
    summary = best.summary(metric)
    assert summary is not None
    value, _, spread = report_metrics.format_with_spread(summary.mean, summary.std, metric).partition(" ± ")
    half = summary.ci95
    ends = (
        [] if half is None else [report_metrics.format_number(summary.mean + sign * half, metric) for sign in (-1, 1)]
    )
    column = table.metrics.index(metric)
    shared, distinct = split_shared_labels([{key: cell.labels[key] for key in ("optimizer", "cell")} for cell in cells])
    cell_names = {id(cell): join_labels(labels.values()) for cell, labels in zip(cells, distinct, strict=True)}
    ties = [cell_names[id(row.cell)] for row in table.rows if (entry := row.numbers[column]) and entry.mark == "tie"]
    effects = measure_effects(cells, settings, metric)
    return Headline(
        metric=label_metric(metric, cells),
        extreme=extreme,
        best=cell_names[id(best)],
        value=value,
        spread=spread or None,
        interval=" to ".join(ends) or None,
        seeds=len(best.complete),
        others=len(ranked) - 1,
        ties=ties[:MAX_TIES],
        tied=len(ties),
        diverged=diverged,
        shared=shared,
        effects=order_effects(effects),
        findings=_list_findings(effects, metric, label_metric(metric, cells), extreme),
    )


def _list_findings(effects: Sequence[Effect], metric: str, label: str, extreme: str) -> list[str]:
    """The winners of the first two effects, significance, and how a method changes an effect; [] for one setting."""
    if len(effects) < 2:
        return []
    narrowing = describe_narrowing(effects[1], metric, label, extreme) if len(effects) == 2 else ""
    ordered = order_effects(effects)
    winners = [describe_winners(effect, label, extreme) for effect in ordered[:2]]
    return list(filter(None, (*winners, describe_significance(ordered), narrowing)))
