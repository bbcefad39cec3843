"""The text sections of report.html: setup, networks, data, and problems."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Cell, Run, build_grid, get_full_label, name_label
from gossipsim.results.coordinates import COMPONENTS, TOPOLOGY, VARIABLE
from gossipsim.results.failures import explain_failure
from gossipsim.results.numbers import format_budget
from gossipsim.results.recorded_run import has_one_node
from gossipsim.results.report.figures.partition import Placement
from gossipsim.results.report.labels import join_labels
from gossipsim.results.report.page import svg
from gossipsim.results.report.page.explorer import format_swept_value, name_dimensions
from gossipsim.results.report.provenance import format_count
from gossipsim.results.study import Study
from gossipsim.spec.build import is_spec, iter_specs
from gossipsim.spec.config.names import format_phases
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.containers import get_nested, group_by

MAX_DRAWINGS = 16
MAX_TRACEBACKS = 100
MAX_VALUES = 6  # of one kind, in the summary
MAX_TRACEBACK_CHARS = 5000
MAX_MAP_CLASSES = 20  # classes, in a heat map of the page's own
MAX_MAP_ENTRIES = 640  # nodes x classes

_BOOLEAN_KEYS = ("connected", "doubly_stochastic", "symmetric")
_MIXING_KEYS = ("spectral_gap", "slem", "expected_slem")
_SPEC_PATHS = {
    "strategy": "strategy",
    "topology": "network.topology",
    "partition": "partition",
    "nodes": "network.nodes",
}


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
    """A run that has diverged or has an error."""

    status: str
    run: str
    reason: str
    traceback: str


def build_tiles(results: Study) -> list[Tile]:
    """The setup, for the top of the page: what was combined, what was swept, and what all runs share."""
    runs = results.runs
    grid = build_grid(results.cells)
    setup = {f"{name_label(name, results.cells)}s": [run.method_labels[name] for run in runs] for name in COMPONENTS}
    setup["models"] = [name for name in setup["models"] if name != VARIABLE]
    for path in grid.paths:
        setup[grid.shorten(path)] = [grid.label(cell, path) for cell in grid.cells if path in cell.swept]
    for title, path in _SPEC_PATHS.items():
        if not any(f"{swept}.".startswith(f"{path}.") for swept in grid.paths):
            setup[title] = [_describe_setting(run, path) for run in runs]
    setup["seeds"] = [str(run.seed) for run in runs if run.stage != "tuning"]
    setup["training"] = _describe_training(runs)
    tiles = []
    for title, texts in setup.items():
        if values := list(dict.fromkeys(filter(None, texts))):
            tiles.append(Tile(title, values[:MAX_VALUES], len(values)))
    return tiles


def describe_setup(cells: Sequence[Cell]) -> str:
    """What the cells of one task and model share, in one line. A baseline need not have their graph or partition."""
    runs = [(cell.complete or cell.runs)[0] for cell in cells]
    linked = [run for run in runs if not has_one_node(run)]
    on_graphs = [run for run in linked if not run.graph_replacement] or linked
    nodes = _find_shared(_describe_setting(run, "network.nodes") for run in runs)
    return join_labels(
        [
            _find_shared(get_full_label(run, "optimizer", run.method_labels["optimizer"]) for run in runs),
            _name_shared_part(linked, "strategy"),
            nodes and format_count(runs[0].spec["network"]["nodes"], "node"),
            _name_shared_part(on_graphs, TOPOLOGY),
            "" if any(map(_may_have_own_data, linked)) else _name_shared_part(linked, "partition"),
            *_list_further_settings(cells),
            _find_shared(map(_describe_length, runs)),
            _find_shared(format_count(len(cell.runs), "seed") for cell in cells),
        ]
    )


def _list_further_settings(cells: Sequence[Cell]) -> list[str]:
    """The swept settings with a single value that have no other place in the line."""
    grid = build_grid(cells)
    named = (*_SPEC_PATHS.values(), "trainer.params.steps", "trainer.params.epochs", "trainer.params.budget")
    stored = tuple(path for path in named if get_nested(cells[0].runs[0].spec, path) is not None)
    paths = [path for path in grid.paths if path not in grid.varying and not path.startswith(stored)]
    return [
        f"{grid.shorten(path)}={place.short_label}" for path in paths if (place := grid.locate(grid.cells[0], path))
    ]


def _may_have_own_data(run: Run) -> bool:
    """Whether "IID" could mislead. It is also stored if each node has its own objective, or the user's own data set."""
    if get_nested(run.spec, "partition.class") != "gossipsim.data.IID":
        return False
    paths = [str(spec["class"]) for spec in iter_specs(run.spec.get("task"))]
    is_built_in = not any(path.startswith(GIVEN) for path in paths)
    return not (is_built_in and run.summary.get("class_histogram"))


def _find_shared(texts: Iterable[str]) -> str:
    distinct = set(texts)
    return distinct.pop() if len(distinct) == 1 else ""


def _name_shared_part(runs: Sequence[Run], path: str) -> str:
    """The name of a part that all runs have. It lacks the parameters if they differ."""
    names = {_describe_setting(run, path) for run in runs}
    specs = [get_nested(run.spec, path) for run in runs]
    if len(names) > 1 and all(map(is_spec, specs)) and not (path == TOPOLOGY and runs[0].graph_replacement):
        names = {format_swept_value({"class": spec["class"]}) for spec in specs}
    return _find_shared(names)


def _describe_length(run: Run) -> str:
    params = get_nested(run.spec, "trainer.params") or {}
    if budget := format_budget("trainer.params.budget", params.get("budget")):
        return f"budget of {budget}"
    unit = "step" if params.get("steps") is not None else "epoch"
    if params.get(f"{unit}s") is None:
        return ""
    length = format_count(params[f"{unit}s"], unit)
    return f"up to {length}" if any(map(params.get, ("until", "tol", "patience"))) else length


def _describe_setting(run: Run, path: str) -> str:
    if path == TOPOLOGY and run.graph_replacement:
        return run.graph_replacement
    value = get_nested(run.spec, path)
    if value is None or (path == "partition" and run.own_loop):
        return ""
    return format_swept_value(value)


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
    with_network = [run for run in runs if run.graph_properties and not run.graph_replacement]
    groups = group_by(with_network, lambda run: json.dumps([run.summary["network"], run.summary.get("graph")]))
    return [_build_network(group, with_drawing=index < MAX_DRAWINGS) for index, group in enumerate(groups.values())]


def _build_network(runs: Sequence[Run], *, with_drawing: bool) -> NetworkSection:
    properties = runs[0].graph_properties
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


def format_shards_title(placement: Placement, results: Study) -> str:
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


def list_failures(runs: Sequence[Run]) -> list[Failure]:
    """The runs that have diverged or have an error."""
    names = CellNames(run.coordinates for run in runs).full
    failures: list[Failure] = []
    for run, name in zip(runs, names, strict=True):
        if reason := explain_failure(run):
            traceback = str((run.error or {}).get("traceback") or "")[-MAX_TRACEBACK_CHARS:]
            if len(failures) >= MAX_TRACEBACKS:
                traceback = ""
            failures.append(Failure(run.status, join_labels([name, f"seed {run.seed}"]), reason, traceback))
    return failures


def shares_random_graph(cell: Cell) -> bool:
    """Whether several seeds of a cell have trained on the same draw of a random graph."""
    runs = [run for run in cell.runs if run.graph_properties.get("random")]
    return len(runs) > 1 and all(run.summary.get("graph") == runs[0].summary.get("graph") for run in runs)


def has_redrawn_graph(cell: Cell) -> bool:
    """Whether a seed of a cell has rejected a disconnected draw of its random graph."""
    return any(run.graph_properties.get("redraws") for run in cell.runs)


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
