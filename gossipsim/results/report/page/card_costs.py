"""The line of a headline's card that states what the compared cells have cost."""

import math
from collections.abc import Sequence

from gossipsim.results.differences import COST_TOLERANCE
from gossipsim.results.numbers import format_cost
from gossipsim.results.report.standings import Standing

_TITLES = {"bytes_sent": "Traffic", "sim_time": "Simulated time"}


def describe_costs(standings: Sequence[Standing]) -> list[str]:
    """A line per counter, such as "Traffic: 4 MB each (ring); 3 MB with SGD, 6 MB with FW (star)."

    A cost that the sentence of a standing already has is left out.
    """
    lines = []
    for counter, title in _TITLES.items():
        parts = []
        for standing in standings:
            if text := _describe_cost(standing, counter):
                parts.append(f"{text} ({standing.condition})" if standing.condition else text)
        if parts:
            lines.append(f"{title}: {'; '.join(parts)}.")
    return lines


def _describe_cost(standing: Standing, counter: str) -> str:
    if standing.duel is None or counter in standing.list_stated() or counter in standing.ranking.budget:
        return ""
    cells = [standing.duel.best, standing.duel.rival]
    first, second = (cell.statistics(counter)[0] for cell in cells)
    if first is None or second is None or first == second == 0:
        return ""
    if math.isclose(first, second, rel_tol=COST_TOLERANCE):
        return f"{format_cost(first, counter)} each"
    names = list(map(standing.name_method, cells))
    return f"{format_cost(first, counter)} with {names[0]}, {format_cost(second, counter)} with {names[1]}"
