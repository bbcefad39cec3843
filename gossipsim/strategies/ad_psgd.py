"""AD-PSGD, asynchronous: each node averages with one neighbor as soon as its gradient is ready, so gradients are stale.

The asynchrony is simulated. For real processes of uneven speed, use `Decentralized(max_age=...)`.

When node i has computed its gradient, with a random neighbor j:

    G_i <- gradient at R_i, the row of i when it started
    X_i, X_j <- (X_i + X_j)/2
    X_i <- X_i - eta G_i,      R_i <- X_i

Other nodes may average with i while it computes. A round has one event per online node and counts as one step; a slow
node has fewer events than others.

With simulated time, the clock of the links decides which node finishes next, and a straggler delays no other node. Each
node averages with one neighbor at a time, and keeps computing when a neighbor requests its parameters.

Averaging preserves the mean of the nodes. Biased: if the nodes' data differ, the nodes keep moving around a point that
depends on the step size, and nodes with unequal speeds p_i minimize sum_i p_i f_i. One node: the plain optimizer.

Source: Lian, Zhang, Zhang and Liu, "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML 2018,
algorithm 1; the clocks: Boyd, Ghosh, Prabhakar and Shah, "Randomized Gossip Algorithms", IEEE TIT 2006.

Notes:
    Without simulated time, each event belongs to any node with equal probability; see `mix.next_pair`.

    Independent events are computed together, with bitwise identical results. The state consists of the clock and the
    rows "read".
"""

from collections.abc import Iterator

import numpy as np
import torch
from scipy import sparse

from gossipsim.mixing import Mix
from gossipsim.network import Matrix
from gossipsim.nodes import Nodes
from gossipsim.strategies.strategy import Claims

Event = tuple[int, int]
"""The node that finishes and the one that it averages with: itself, if it has no neighbor."""


def _count_messages(nodes: int, edges: float) -> float:
    return 2 * nodes if edges else 0


class ADPSGD:
    """One event per node: `G_i = G(read_i)`; average with a neighbor; `apply(G_i)`; `read_i = X_i`."""

    claims = Claims(
        exact=False,
        exact_lmo=False,
        needs=frozenset({"connected", "symmetric"}),
        messages=_count_messages,
        random_traffic=True,
        incompressible=True,
        full_participation=False,
        keeps_feasible=True,
    )

    def init(self, nodes: Nodes, mix: Mix) -> None:
        nodes.rows("read")[:] = nodes.X

    def round(self, nodes: Nodes, mix: Mix) -> None:
        events = [mix.next_pair() for _ in range(int(mix.present.sum()))]
        for group in group_events(((event.node, event.partner) for event in events), mix.nodes):
            self._finish(group, nodes, mix)

    def _finish(self, group: list[Event], nodes: Nodes, mix: Mix) -> None:
        read, finishing = nodes.rows("read"), np.zeros(mix.nodes, dtype=bool)
        finishing[[i for i, _ in group]] = True
        pairs = [(i, j) for i, j in group if i != j]
        with nodes.only(finishing, events=True):
            G = nodes.grad(at=read)
            if pairs:
                nodes.X[:] = mix.by(build_pair_matrix(pairs, len(finishing)), nodes.X, messages=2 * len(pairs))
            nodes.apply(G)
        read[:] = torch.where(nodes.hosting(finishing), nodes.X, read)


def group_events(events: Iterator[Event], nodes: int) -> list[list[Event]]:
    """Groups events of different nodes; each comes after all earlier events that share a node with it.

    >>> group_events(iter([(0, 1), (2, 3), (1, 2), (4, 4), (0, 1)]), 5)
    [[(0, 1), (2, 3), (4, 4)], [(1, 2)], [(0, 1)]]
    """
    groups: list[list[Event]] = []
    next_free = np.zeros(nodes, dtype=np.int64)
    for event in events:
        first = int(next_free[list(event)].max())
        if first == len(groups):
            groups.append([])
        groups[first].append(event)
        next_free[list(event)] = first + 1
    return groups


def build_pair_matrix(pairs: list[Event], nodes: int) -> Matrix:
    """Mixing matrix (N, N) that averages each pair and leaves the other nodes unchanged."""
    i, j = np.array(pairs).T
    others = np.setdiff1d(np.arange(nodes), pairs)
    values = np.concatenate([np.full(4 * len(pairs), 0.5), np.ones(len(others))])
    rows, columns = np.concatenate([i, i, j, j, others]), np.concatenate([i, j, i, j, others])
    return sparse.csr_array((values, (rows, columns)), shape=(nodes, nodes))
