"""The line of a headline's card that states what the compared cells have cost."""

import math
from collections.abc import Sequence

from gossipsim.results.cells import Cell
from gossipsim.results.differences import COST_TOLERANCE
from gossipsim.results.numbers import format_cost
from gossipsim.results.report.labels import MAX_NAMES, join_names
from gossipsim.results.report.standings import Standing

_TITLES = {"bytes_sent": "Traffic", "sim_time": "Simulated time"}


def describe_costs(standings: Sequence[Standing]) -> dict[str, str]:
    """A line by counter, such as "Traffic: 4 MB each (ring); 3 MB with SGD, 6 MB with FW (star)."

    It covers all ranked cells of a standing. A cost that the sentence of a standing already has is left out.
    """
    lines = {}
    for counter, title in _TITLES.items():
        parts = []
        for standing in standings:
            if text := _describe_cost(standing, counter):
                parts.append(f"{text} ({standing.condition})" if standing.condition else text)
        if parts:
            lines[counter] = f"{title}: {'; '.join(parts)}."
    return lines


def _describe_cost(standing: Standing, counter: str) -> str:
    if standing.duel is None or counter in standing.list_stated() or counter in standing.ranking.budget:
        return ""
    groups = _group_by_cost(standing.ranking.ranked, counter)
    if not any(groups):
        return ""
    if len(groups) == 1:
        return f"{format_cost(min(groups), counter)} each"
    names = _name_groups(standing, list(groups.values()))
    texts = [f"{format_cost(cost, counter)} with {name}" for cost, name in zip(groups, names, strict=True)]
    if len(texts) > MAX_NAMES:
        return f"from {texts[0]} to {texts[-1]}"
    return ", ".join(texts)


def _group_by_cost(cells: Sequence[Cell], counter: str) -> dict[float, list[Cell]]:
    """The cells with about the same cost, cheapest first; {} if one has not recorded it."""
    groups: dict[float, list[Cell]] = {}
    for cell in sorted(cells, key=lambda cell: cell.statistics(counter)[0] or 0.0):
        cost = cell.statistics(counter)[0]
        if cost is None:
            return {}
        same = next((known for known in groups if math.isclose(known, cost, rel_tol=COST_TOLERANCE)), cost)
        groups.setdefault(same, []).append(cell)
    return groups


def _name_groups(standing: Standing, groups: Sequence[Sequence[Cell]]) -> list[str]:
    """Names groups by the one setting that separates them, such as the graph, or else by their cells."""
    for setting in standing.settings.values():
        labels = [list(dict.fromkeys(map(setting, cells))) for cells in groups]
        flat = [label for own in labels for label in own]
        if all(flat) and len(set(flat)) == len(flat):
            return list(map(join_names, labels))
    return list(map(standing.list_names, groups))
