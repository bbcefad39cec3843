"""Runs rounds of a strategy without a trainer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
from threadpoolctl import ThreadpoolController

from gossipsim.builder import Parts
from gossipsim.mixing import Mix
from gossipsim.network import Delivery, Links, Mask, Matrix, Network, as_matrix
from gossipsim.nodes import Nodes
from gossipsim.trainers.supervised import connect, run_round
from gossipsim.world import World
from gossipsim.world.processes import limit_threads


def trajectory(
    parts: Parts, rounds: int, *, change: int | None = None, permutation: np.ndarray[Any, Any] | None = None
) -> list[np.ndarray[Any, Any]]:
    """The rows (N, d) after each round, with all nodes in this process.

    Args:
        parts: The parts of a run.
        rounds: Number of rounds.
        change: A node to whose initial parameters 1 is added.
        permutation: Another order of the nodes, with their random streams and shards.
    """
    return [rows for rows, _ in exchanges(parts, rounds, change=change, permutation=permutation)]


def exchanges(
    parts: Parts, rounds: int, *, change: int | None = None, permutation: np.ndarray[Any, Any] | None = None
) -> list[tuple[np.ndarray[Any, Any], int | None]]:
    """After each round: the rows, and the number of exchanges so far (None once all nodes have been averaged)."""
    rounds_run = states(parts, rounds, change=change, permutation=permutation)
    return [(nodes.X.numpy().copy(), None if mix.averaged else mix.exchanges) for nodes, mix in rounds_run]


def states(
    parts: Parts, rounds: int, *, change: int | None = None, permutation: np.ndarray[Any, Any] | None = None
) -> Iterator[tuple[Nodes, Mix]]:
    """Runs rounds of the strategy, and yields nodes and mix after each; for the arguments see :func:`trajectory`."""
    order = list(range(parts.count)) if permutation is None else [int(i) for i in permutation]
    network = parts.network if permutation is None else _Permuted(parts.network, order)
    world = World(parts.count)
    train, _ = parts.tensors(world.device, parts.trainer.dtype)
    pools = ThreadpoolController()
    with limit_threads(pools):
        nodes = Nodes(world, parts.task, parts.recipe(), [parts.shards[i] for i in order], train, streams=order)
        links = parts.links
        if links is not None and permutation is not None:
            links = _PermutedLinks(links, order)
        byzantine = parts.byzantine and replace(parts.byzantine, honest=parts.byzantine.honest[order])
        mix = connect(nodes, network, links, parts.compressor, byzantine)
        if change is not None:
            nodes.X[change] += 1.0
        parts.strategy.init(nodes, mix)
    for _ in range(rounds):
        with limit_threads(pools):  # not across the yield: the caller may never resume the generator
            run_round(parts.strategy, nodes, mix)
        yield nodes, mix


class _Permuted(Network):
    """A network with permuted nodes: node k is node order[k] of the original."""

    def __init__(self, network: Network, order: list[int]) -> None:
        self._network, self._order = network, order
        self.nodes, self.period = network.nodes, network.period
        self.topology, self.name = network.topology, network.name

    def matrix(self, round: int) -> Any:  # noqa: A002
        W = self._network.matrix(round)[self._order][:, self._order].tocsr()
        W.sort_indices()
        return W


class _PermutedLinks(Links):
    """Links with permuted nodes, and the clock of the original."""

    def __init__(self, links: Links, order: list[int]) -> None:
        self._links, self._order, self._back = links, order, np.argsort(order)
        self.clock = links.clock  # type: ignore[method-assign]

    @property
    def loses(self) -> bool:
        return self._links.loses

    def present(self, round: int, nodes: int, seed: int) -> Mask | None:  # noqa: A002
        there = self._links.present(round, nodes, seed)
        return None if there is None else there[self._order]

    def deliver(self, W: Matrix, round: int, seed: int) -> Delivery:  # noqa: A002
        theirs = self._links.deliver(as_matrix(W[self._back][:, self._back]), round, seed)
        return Delivery(as_matrix(theirs.W[self._order][:, self._order]), theirs.messages)
