"""Pairs the nodes of a graph with the clients of the data by their names."""

from __future__ import annotations

from dataclasses import replace

from gossipsim.algorithm import Algorithm
from gossipsim.builder.clients import list_node_names
from gossipsim.builder.data import RunData
from gossipsim.builder.summary import describe_data
from gossipsim.config import RunSpec
from gossipsim.config.build_errors import abbreviate_names
from gossipsim.network.renumbered import RenumberedNetwork
from gossipsim.network.schedule import ScheduledNetwork


def match_graph_to_clients(run: RunSpec, data: RunData, algorithm: Algorithm) -> Algorithm:
    """The algorithm with its graph numbered like the clients, if both have the same names."""
    of_graph, of_clients = _list_both_names(run, data, algorithm)
    is_permutation = of_graph != of_clients and sorted(of_graph) == sorted(set(of_clients))
    if not is_permutation:
        return algorithm
    numbers = {name: node for node, name in enumerate(of_graph)}
    return replace(algorithm, network=RenumberedNetwork(algorithm.network, [numbers[name] for name in of_clients]))


def explain_unmatched_graph(run: RunSpec, data: RunData, algorithm: Algorithm) -> str | None:
    """A warning if the graph has names of clients, but is paired with them by position."""
    of_graph, of_clients = _list_both_names(run, data, algorithm)
    if of_graph == of_clients or set(of_graph).isdisjoint(of_clients):
        return None
    problem = "the graph's nodes and the clients are paired by position, not by their names"
    if unmatched := sorted({*of_graph} ^ {*of_clients}):
        return f"{problem}, since only one of the two has {abbreviate_names(unmatched)}"
    return f"{problem}; list both in the same order"


def _list_both_names(run: RunSpec, data: RunData, algorithm: Algorithm) -> tuple[list[str], list[str]]:
    """The names of the nodes in the graph and in the data."""
    if isinstance(algorithm.network, ScheduledNetwork):  # each phase numbers its own graph
        return [], []
    if not algorithm.uses_graph or not (of_graph := algorithm.network.node_names):
        return [], []
    return of_graph, list_node_names(run, data.task, data.partition) or describe_data(data).get("node_names", [])
