"""The text sections of report.html: setup, networks, data, tuning, problems, and headlines."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from gossipsim.config.names import phases_text
from gossipsim.report import metrics as names
from gossipsim.report.figures.partition import Placement
from gossipsim.report.labels import join_labels, split_shared_labels
from gossipsim.report.page import svg
from gossipsim.report.page.explorer import dimensions, value_text
from gossipsim.report.provenance import plural
from gossipsim.report.tables import Number, Row, Table
from gossipsim.results import Cell, Results, Run, Selection, reached, summarize, target_columns

MOST_DRAWINGS = 16
MOST_FAILURES = 100
MOST_VALUES = 6  # of one kind, in the summary
LONGEST_TRACEBACK = 5000
WIDEST_MAP = 20  # classes, in a heat map of the page's own
MOST_MAPPED = 640  # nodes x classes

_HOLDS = ("connected", "doubly_stochastic", "symmetric")
_SPEEDS = ("spectral_gap", "slem", "expected_slem")
_SPECS = {"strategy": "strategy", "topology": "network.topology", "partition": "partition"}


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
class HeatMap:
    """Samples of each class at each node; ``shades`` are from 0 to 1, ``distances`` the total variation."""

    counts: list[list[int]]
    shades: list[list[float]]
    sizes: list[int]
    distances: list[float]
    largest: int


@dataclass(frozen=True)
class Failure:
    """A run with an error."""

    status: str
    what: str
    message: str
    where: str
    traceback: str


def tiles(results: Results) -> list[Tile]:
    """The setup, for the top of the page: what was combined, what was swept, and what all runs share."""
    runs = results.runs
    kinds: dict[str, list[str]] = {
        "tasks": list(dict.fromkeys(run.labels["task"] for run in runs)),
        "models": list(dict.fromkeys(run.labels["model"] for run in runs)),
        "optimizers": list(dict.fromkeys((run.tuned or run.labels)["optimizer"] for run in runs)),
    }
    for path, title in dimensions(results.swept).items():
        kinds[title] = list(dict.fromkeys(value_text(run.swept[path]) for run in runs if path in run.swept))
    for title, path in _SPECS.items():
        if not any(swept == path or swept.startswith(f"{path}.") for swept in results.swept):
            kinds[title] = _distinct(runs, path)
    if "network.nodes" not in results.swept:
        kinds["nodes"] = _distinct(runs, "network.nodes")
    kinds["seeds"] = [str(seed) for seed in dict.fromkeys(run.seed for run in runs)]
    kinds["training"] = _training(runs)
    return [Tile(title, values[:MOST_VALUES], len(values)) for title, values in kinds.items() if values]


def _distinct(runs: Sequence[Run], path: str) -> list[str]:
    found = (_at(run.spec, path) for run in runs)
    return list(dict.fromkeys(value_text(value) for value in found if value is not None))


def _training(runs: Sequence[Run]) -> list[str]:
    words = []
    for run in runs:
        params = _at(run.spec, "trainer.params") or {}
        length = "steps" if params.get("steps") is not None else "epochs"
        shown = (("{} " + length, params.get(length)), ("batch size {}", params.get("batch_size")))
        words.append(", ".join(text.format(value) for text, value in shown if value is not None))
    return [text for text in dict.fromkeys(words) if text]


def _at(values: Any, path: str) -> Any:
    for part in path.split("."):
        if not isinstance(values, Mapping):
            return None
        values = values.get(part)
    return values


def networks(runs: Sequence[Run]) -> list[NetworkSection]:
    """One entry per distinct network, in the order of the runs."""
    users: dict[str, dict[str, None]] = {}
    for run in runs:
        if certificate := run.summary.get("network"):
            identity = json.dumps([certificate, run.summary.get("graph")])
            users.setdefault(identity, {})[run.labels["cell"]] = None
    found = []
    for number, (identity, cells) in enumerate(users.items()):
        certificate, graph = json.loads(identity)
        found.append(_network(certificate, graph, list(cells), drawn=number < MOST_DRAWINGS))
    return found


def _network(certificate: dict[str, Any], graph: Any, cells: list[str], *, drawn: bool) -> NetworkSection:
    if "phases" in certificate:
        certificate = certificate | {"phases": phases_text(certificate["phases"])}
    drawing = None
    if graph and drawn:
        drawing = svg.topology(int(certificate["nodes"]), graph["edges"], directed=graph["directed"])
    shown = {*_HOLDS, *_SPEEDS, "name", "slem_rounds"}
    return NetworkSection(
        title=value_text(str(certificate["name"])),
        cells=cells,
        holds={_spaced(key): bool(certificate[key]) for key in _HOLDS if key in certificate},
        gap=min(1.0, max(0.0, float(certificate.get("spectral_gap") or 0.0))),
        speed={_spaced(key): plain(certificate[key]) for key in _SPEEDS if key in certificate},
        facts={_spaced(key): plain(value) for key, value in certificate.items() if key not in shown},
        rounds=[float(value) for value in certificate.get("slem_rounds") or ()],
        drawing=drawing,
    )


def shards_title(placement: Placement, results: Results) -> str:
    """The swept values shared by all cells with this partition, instead of a list of cells."""
    swept = [run.swept for run in results.runs if run.labels["cell"] in placement.cells]
    common = [
        f"{title}={value_text(swept[0][path])}"
        for path, title in dimensions(results.swept).items()
        if swept and all(path in one and one[path] == swept[0][path] for one in swept)
    ]
    return f"{placement.task}: {', '.join(common)} (seed {placement.seed})" if common else placement.title


def heat_map(placement: Placement) -> HeatMap | None:
    """Data for a heat map in the page's own colors; None if the picture is better."""
    if not placement.counts or not placement.distances:
        return None
    nodes, classes = len(placement.counts), len(placement.counts[0])
    if classes > WIDEST_MAP or nodes * classes > MOST_MAPPED:
        return None
    largest = max(map(max, placement.counts))
    shades = [[round(count / max(largest, 1), 2) for count in row] for row in placement.counts]
    return HeatMap(placement.counts, shades, placement.sizes, placement.distances, largest)


def costs(cells: Sequence[Cell], targets: Mapping[str, Sequence[float]]) -> Table | None:
    """The cost of each target, with a row per cell in the order given; None if no target is set or reached."""
    taken = [[reached(run, targets) for run in cell.complete] for cell in cells]
    columns = [name for name in target_columns(targets) if any(name in one for runs in taken for one in runs)]
    if not columns:
        return None
    rows = [
        Row([cell.labels["optimizer"], cell.labels["cell"]], [_cost(runs, name) for name in columns])
        for cell, runs in zip(cells, taken, strict=True)
    ]
    units = ["bytes_sent" if name.startswith("bytes_") else "" for name in columns]
    return Table(
        ["optimizer", "cell"], [_spaced(name) for name in columns], units, rows, list(cells)
    ).drop_shared_labels()


def _cost(runs: Sequence[Mapping[str, float]], column: str) -> Number | None:
    found = summarize(run[column] for run in runs if column in run)
    if found is None:
        return None
    return Number(found, seeds="" if found.n == len(runs) else f"{found.n} of {len(runs)}")


def budget(selections: Sequence[Selection]) -> str:
    """The number of candidates of each tuned optimizer.

    >>> budget([])
    ''
    """
    spent = dict.fromkeys((len(one.candidates), one.candidates[0].seeds) for one in selections)
    told = "; ".join(
        f"{plural(candidates, 'candidate')} with {plural(seeds, 'seed')} each" for candidates, seeds in spent
    )
    return told and f"{'Equal budget' if len(spent) == 1 else 'Budgets differ'}: {told}."


def failures(runs: Sequence[Run]) -> list[Failure]:
    found = [
        Failure(
            status=run.status,
            what=" · ".join([*filter(None, run.labels.values()), f"seed {run.seed}"]),
            message=str(run.error.get("message", "")),
            where=", ".join(f"{key} {run.error[key]}" for key in ("node", "rank") if run.error.get(key) is not None),
            traceback=str(run.error.get("traceback") or "")[-LONGEST_TRACEBACK:],
        )
        for run in runs
        if run.error
    ]
    return found[:MOST_FAILURES]


def warnings(runs: Sequence[Run]) -> list[tuple[str, int]]:
    """Each distinct warning with its number of runs."""
    return Counter(text for run in runs for text in dict.fromkeys(run.summary.get("warnings", ()))).most_common()


def flat(values: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Nested values as one mapping of dotted paths."""
    found: dict[str, str] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            found |= flat(value, f"{prefix}{key}.")
        else:
            found[f"{prefix}{key}"] = plain(value)
    return found


def plain(value: Any) -> str:
    """
    >>> plain(True), plain(0.123456789), plain(None), plain([1, 2]), plain("a.B")
    ('yes', '0.123457', '–', '[1, 2]', 'a.B')
    """
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{round(value, 12):.6g}"
    if value is None:
        return "–"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _spaced(key: str) -> str:
    return key.replace("_", " ")


# One-sentence summary per task and model: the best cell, its uncertainty and its ties.

MOST_TIES = 3  # that are named


@dataclass(frozen=True)
class Headline:
    """``best`` is None if no cell has a result; ``others`` is the number of cells compared with it.

    ``spread`` is the standard deviation over seeds, ``interval`` the 95% confidence interval of the mean; both are None
    for a single seed. ``tied`` is the number of cells that do not differ significantly from the best; ``ties`` are the
    first of them. Cells are named by what differs between them; ``shared`` is what they all have in common.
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


def headline(cells: Sequence[Cell], table: Table) -> Headline:
    """The best cell and its ties, as the table marks them, in the metric that ranks it."""
    metric = names.ranking_metric(cells) or ""
    ranked = [cell for cell in names.ranked(cells, metric) if cell.summary(metric)] if metric else []
    diverged = sum(cell.diverged > 0 for cell in cells)
    extreme = "highest" if cells and cells[0].mode(metric) == "max" else "lowest"
    if not ranked:
        return Headline(names.label(metric), extreme, None, "", None, None, 0, 0, [], 0, diverged)
    best = ranked[0]
    summary = best.summary(metric)
    assert summary is not None
    value, _, spread = names.with_spread(summary.mean, summary.std, metric).partition(" ± ")
    half = summary.ci95
    ends = [] if half is None else [names.number(summary.mean + sign * half, metric) for sign in (-1, 1)]
    column = table.metrics.index(metric)
    shared, distinct = split_shared_labels([{key: cell.labels[key] for key in ("optimizer", "cell")} for cell in cells])
    cell_names = {id(cell): join_labels(labels.values()) for cell, labels in zip(cells, distinct, strict=True)}
    ties = [cell_names[id(row.cell)] for row in table.rows if (entry := row.numbers[column]) and entry.mark == "tie"]
    return Headline(
        metric=names.label(metric),
        extreme=extreme,
        best=cell_names[id(best)],
        value=value,
        spread=spread or None,
        interval=" to ".join(ends) or None,
        seeds=len(best.complete),
        others=len(ranked) - 1,
        ties=ties[:MOST_TIES],
        tied=len(ties),
        diverged=diverged,
        shared=shared,
    )
