"""Where a server stands, if latencies or bandwidths are tables of pairs of nodes."""

from __future__ import annotations

import math

import numpy as np

from gossipsim.network.clock import Ids, Seconds
from gossipsim.network.durations import PerEdge

_SHORTCUT_FACTOR = 2  # a detour on the internet can be a little faster than the direct route, but hardly twice as fast


def find_central_site(parameter: str, table: PerEdge) -> int:
    """The site whose slowest round trip to any other site is fastest. `parameter` is "latency" or "bandwidth"."""
    costs = _to_costs(parameter, table.matrix)
    round_trips = costs + costs.T
    round_trips[np.isnan(round_trips)] = np.inf
    np.fill_diagonal(round_trips, 0)

    def rank(site: int) -> tuple[float, float, str]:
        # Names break ties, since the order of the sites must not matter.
        return round_trips[site].max(), math.fsum(round_trips[site]), table.name_site(site)

    return min(range(len(costs)), key=rank)


class TableWithServer:
    """A table of N nodes, in which the number N means a server at this site."""

    has_server = True

    def __init__(self, parameter: str, table: PerEdge, site: int, nodes: int) -> None:
        self._table = table
        self._sites = np.append(np.arange(nodes), site)
        self._is_unlimited_within_site = parameter == "bandwidth" and table.matrix[site, site] == 0

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        sources = self._sites[senders]
        targets = self._sites[receivers]
        values = self._table.of_edges(sources, targets, exchange, rng)
        if self._is_unlimited_within_site:
            return np.where(sources == targets, np.inf, values)
        return values


def is_diagonal_a_shortcut(parameter: str, table: PerEdge) -> bool:
    """Whether the way through a server, as the diagonal gives it, is far faster than the direct one for most pairs."""
    costs = _to_costs(parameter, table.matrix)
    through_server = np.add.outer(costs.diagonal(), costs.diagonal())
    is_pair = np.isfinite(costs) & ~np.eye(len(costs), dtype=bool)
    is_shortcut = is_pair & (_SHORTCUT_FACTOR * through_server < costs)
    return bool(2 * is_shortcut.sum() > is_pair.sum())


def _to_costs(parameter: str, matrix: Seconds) -> Seconds:
    """Seconds per message, or per byte."""
    if parameter == "latency":
        return matrix
    with np.errstate(divide="ignore"):
        return 1 / matrix
