"""The note on what else differs between rivals, in one short sentence per difference."""

import itertools
from collections.abc import Collection, Sequence

from gossipsim.results.budgets import find_budget_counter
from gossipsim.results.cell_names import CellNames
from gossipsim.results.cells import Cell, build_grid, find_rank_by
from gossipsim.results.coordinates import TOPOLOGY
from gossipsim.results.differences import Disparity, format_count_value, list_disparities
from gossipsim.results.metrics import COST_COUNTERS, format_label
from gossipsim.results.numbers import format_byte_range
from gossipsim.results.rivals import group_rivals
from gossipsim.results.targets import parse_cost
from gossipsim.spec.config.names import format_spec
from gossipsim.utils.containers import get_nested, group_by

_MAX_VALUES = 3  # in one sentence

_SUBJECTS = {
    "bytes_sent": "Traffic",
    "sim_time": "Simulated time",
    "gradient_evals": "The number of gradients",
    "function_evals": "The number of function evaluations",
    "hvp_evals": "The number of Hessian-vector products",
    "candidates": "The number of tuning candidates",
    "seeds": "The choice of seeds",
    "tuning seeds": "The choice of tuning seeds",
    "uncounted_means": "Averaging that the traffic does not count",
}

_NETWORKS = {"server": "a server", "all nodes": "links between all nodes", "no links": "no links"}


def explain_disparities(cells: Sequence[Cell], metrics: Collection[str]) -> str:
    """Such as "Traffic differs: 4.0 to 9.3 MB."; "" if rivals differ only in their labels and in these metrics.

    Only a difference between rivals gets a sentence, but its range covers all cells.
    """
    visible = _list_visible(cells, metrics)
    omitted = {*visible, "within_round", "last round"}  # these two have their own caveats
    if _is_network_visible(cells):
        omitted.add("network")
    disparities: dict[str, list[tuple[Disparity, Cell, Cell]]] = {}
    for rivals in group_rivals(cells).values():
        for first, second in _list_pairs(rivals):
            for disparity in list_disparities(first, second, visible):
                if disparity.name not in omitted:
                    disparities.setdefault(disparity.name, []).append((disparity, first, second))

    sentences = []
    for name, pairs in disparities.items():
        if name == "network":
            sentences.append(_describe_networks(cells))
        elif pairs[0][0].is_count:
            sentences.append(_describe_range(cells, name))
        else:
            sentences.append(_describe_values(cells, name, pairs))
    return " ".join(sentences)


def _list_visible(cells: Sequence[Cell], metrics: Collection[str]) -> list[str]:
    """The settings and the counters that a view already shows."""
    grid = build_grid(cells)
    visible = [*grid.paths, *metrics]
    if "trainer.params.steps" in grid.varying:
        visible.append("steps")
    if (cost := parse_cost(find_rank_by(cells) or "")) and cost.name in metrics:  # the totals in its unit add nothing
        visible.append("bytes_sent" if cost.unit == "bits" else COST_COUNTERS[cost.unit])
    if counter := find_budget_counter(cells):  # whole rounds never fill it exactly, and a large gap has its own caveat
        visible.append(counter)
    return visible


def _is_network_visible(cells: Sequence[Cell]) -> bool:
    replacements = {cell.coordinates.graph_replacement for cell in cells}
    if "server" in replacements:  # a grid lists a server under the name of each graph
        return False
    return TOPOLOGY in build_grid(cells).varying or replacements <= {None, "no links"}


def _list_pairs(rivals: Sequence[Cell]) -> list[tuple[Cell, Cell]]:
    """Enough pairs to find each difference. Small ones are not listed, so the cheapest cells are compared with all."""
    complete = [cell for cell in rivals if cell.complete] or rivals[:1]
    anchors = [complete[0]]
    for counter in ("step", "sample_gradients", "bytes_sent", "sim_time"):
        anchors.append(min(complete, key=lambda cell: cell.statistics(counter)[0] or 0.0))
    distinct = {id(cell): cell for cell in anchors}.values()
    return [(anchor, other) for anchor, other in itertools.product(distinct, rivals) if anchor is not other]


def _describe_range(cells: Sequence[Cell], name: str) -> str:
    counter = "step" if name == "steps" else name
    if name == "candidates":
        values = [float(cell.runs[0].candidates) for cell in cells]
    else:
        values = [cell.statistics(counter)[0] or 0.0 for cell in cells if cell.complete]
    if name == "sim_time":  # without a clock, the time is unknown
        values = list(filter(None, values)) or values
    if name == "bytes_sent":
        extent = format_byte_range(min(values), max(values))
    else:
        low, high = (format_count_value(counter, value) for value in (min(values), max(values)))
        extent = f"{low.removesuffix(' s')} to {high}"
    subject = _SUBJECTS.get(name, f"The number of {format_label(name)}")
    return f"{subject} differs: {extent}."


def _describe_networks(cells: Sequence[Cell]) -> str:
    """Names the methods that do not use the graph."""
    clauses = []
    for replacement, members in group_by(cells, lambda cell: cell.coordinates.graph_replacement).items():
        if replacement is not None:
            methods = list(dict.fromkeys(map(_name_strategy, members)))
            clauses.append(f"{_join_few(methods)} {'uses' if len(methods) == 1 else 'use'} {_NETWORKS[replacement]}")
    return f"The network differs: {'; '.join(clauses)}."


def _name_strategy(cell: Cell) -> str:
    run = (cell.complete or cell.runs)[0]
    if "method" in run.axis_names:
        return run.axis_names["method"]
    if "strategy" in cell.coordinates.swept:
        return cell.coordinates.swept["strategy"].short_label
    return format_spec(get_nested(run.spec, "strategy.class"))


def _describe_values(cells: Sequence[Cell], name: str, pairs: Sequence[tuple[Disparity, Cell, Cell]]) -> str:
    """The values of a setting, each with the first cell that has it."""
    names = dict(zip(map(id, cells), CellNames(cell.coordinates for cell in cells).short, strict=True))
    owners: dict[str, str] = {}
    for disparity, first, second in pairs:
        owners.setdefault(disparity.first, names[id(first)])
        owners.setdefault(disparity.second, names[id(second)])
    subject = f"The setting {name}" if pairs[0][0].is_setting else _SUBJECTS.get(name, f"The {name}")
    return f"{subject} differs: {_join_few([f'{value} ({owner})' for value, owner in owners.items()])}."


def _join_few(texts: Sequence[str]) -> str:
    if len(texts) > _MAX_VALUES:
        texts = [*texts[: _MAX_VALUES - 1], f"{len(texts) - _MAX_VALUES + 1} others"]
    return " and ".join(filter(None, (", ".join(texts[:-1]), texts[-1])))
