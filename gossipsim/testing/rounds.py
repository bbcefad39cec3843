"""Runs rounds of a strategy without a trainer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.builder.trial_rounds import build_nodes, start_trial_rounds
from gossipsim.mixing import Mix
from gossipsim.network import Delivery, Links, Mask, Matrix, Network
from gossipsim.network.spectrum import as_matrix
from gossipsim.nodes import Nodes
from gossipsim.strategies import Strategy
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.world.processes import limit_threads


def trajectory(
    parts: Parts, rounds: int, *, change: int | None = None, permutation: NDArray[np.int64] | None = None
) -> list[NDArray[np.floating[Any]]]:
    """The rows (N, d) after each round, with all nodes in this process.

    Args:
        parts: The parts of a run.
        rounds: Number of rounds.
        change: A node to whose initial parameters 1 is added.
        permutation: Another order of the nodes, with their random streams and shards.
    """
    return [nodes.X.numpy().copy() for nodes, _ in states(parts, rounds, change=change, permutation=permutation)]


def states(
    parts: Parts,
    rounds: int,
    *,
    change: int | None = None,
    permutation: NDArray[np.int64] | None = None,
    strategy: Strategy | None = None,
) -> Iterator[tuple[Nodes, Mix]]:
    """Runs rounds of the strategy, and yields nodes and mix after each; for the arguments see :func:`trajectory`.

    Args:
        strategy: Replaces that of the run.
    """
    objects = parts.objects
    order = list(range(parts.count))
    algorithm = objects.algorithm
    if strategy is not None:
        algorithm = replace(algorithm, strategy=strategy)
    if permutation is not None:
        order = [int(i) for i in permutation]
        algorithm = _permute_nodes(algorithm, order)
    with limit_threads():
        nodes, _ = build_nodes(objects, parts.recipe(), order, "cpu")
        if change is not None:
            nodes.X[change] += 1.0
        runner = start_trial_rounds(replace(objects, algorithm=algorithm), parts.facts, nodes)
    for _ in range(rounds):
        with limit_threads():  # not across the yield: the caller may never resume the generator
            runner.run_round()
        yield nodes, runner.mix


def _permute_nodes(algorithm: Algorithm, order: list[int]) -> Algorithm:
    """The algorithm whose node k is node order[k] of the original."""
    algorithm = replace(algorithm, network=_PermutedNetwork(algorithm.network, order))
    if algorithm.links is not None:
        algorithm = replace(algorithm, links=_PermutedLinks(algorithm.links, order))
    if algorithm.byzantine is not None:
        algorithm = replace(algorithm, byzantine=replace(algorithm.byzantine, honest=algorithm.byzantine.honest[order]))
    return algorithm


class _PermutedNetwork(Network):
    """A network with permuted nodes: node k is node order[k] of the original."""

    def __init__(self, network: Network, order: list[int]) -> None:
        self._network, self._order = network, order
        self.nodes, self.period = network.nodes, network.period
        self.topology, self.name = network.topology, network.name

    def matrix(self, round: int) -> Matrix:  # noqa: A002
        W = self._network.matrix(round)[self._order][:, self._order].tocsr()
        W.sort_indices()
        return W


class _PermutedLinks(Links):
    """Links with permuted nodes, and the clock of the original."""

    def __init__(self, links: Links, order: list[int]) -> None:
        self._links, self._order, self._inverse_order = links, order, np.argsort(order)
        self.clock = links.clock  # type: ignore[method-assign]

    @property
    def loses(self) -> bool:
        return self._links.loses

    def present(self, round: int, nodes: int, seed: int) -> Mask | None:  # noqa: A002
        online = self._links.present(round, nodes, seed)
        return None if online is None else online[self._order]

    def deliver(self, W: Matrix, round: int, seed: int) -> Delivery:  # noqa: A002
        original = self._links.deliver(as_matrix(W[self._inverse_order][:, self._inverse_order]), round, seed)
        return Delivery(as_matrix(original.W[self._order][:, self._order]), original.messages)
