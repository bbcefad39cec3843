"""Aligns the labeled inputs of a run to one list of node names: the data, the graph, and the tables of the links.

The first of these that has names gives the order of the nodes. Links without names are in the order of the graph.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from string import digits
from typing import Any

from gossipsim.algorithm import Algorithm
from gossipsim.builder.clients import list_client_names
from gossipsim.builder.data import RunData
from gossipsim.builder.summary import describe_data
from gossipsim.config import Issue
from gossipsim.config.build_errors import abbreviate_names, config_error
from gossipsim.files.columns import find_count_start
from gossipsim.network import Constant, Exponential, Links, LogNormal, Network, PerEdge, Stragglers
from gossipsim.network.durations import Table, is_site_table, to_names
from gossipsim.network.renumbered import RenumberedModel, RenumberedNetwork
from gossipsim.network.schedule import ScheduledNetwork


@dataclass
class Alignment:
    """How the inputs of a run were paired.

    Attributes:
        names: The name of each node, if the links refer to sites.
        moved: The parameters of the links whose values are now in another order.
        notes: Lines for the header.
    """

    names: Sequence[str] = ()
    moved: set[str] = field(default_factory=set)
    notes: set[str] = field(default_factory=set)
    warnings: list[Issue] = field(default_factory=list)


def align_by_names(data: RunData, algorithm: Algorithm) -> tuple[Algorithm, Alignment]:
    """The algorithm with its graph and its links in the order of the nodes.

    Raises:
        ConfigError: If an input lacks the name of a node.
    """
    alignment = Alignment()
    links = algorithm.links if isinstance(algorithm.links, Links) else Links()
    tables = list(_iter_tables(links.link_models.values()))
    has_sites = links.given_site is not None or any(table.site_names or isinstance(table, PerEdge) for table in tables)
    if not has_sites and not (algorithm.uses_graph and algorithm.network.node_names):
        return algorithm, alignment

    clients = list_client_names(data.task, data.partition) or describe_data(data).get("node_names", [])
    if len(clients) != algorithm.nodes:  # one node has the data of all clients
        clients = []
    graph_order = _find_graph_order(algorithm.network.node_names, clients)
    if algorithm.uses_graph and graph_order:
        algorithm = replace(algorithm, network=RenumberedNetwork(algorithm.network, graph_order))
    elif algorithm.uses_graph:
        alignment.warnings.extend(_check_graph_names(algorithm.network.node_names, clients, has_sites=has_sites))

    if has_sites:
        alignment.names = _choose_names(to_names(clients), algorithm, tables, alignment)
    if links is algorithm.links:
        aligner = _LinkAligner(links, algorithm.nodes, graph_order, alignment)
        algorithm = replace(algorithm, links=aligner.align())
    return algorithm, alignment


def _iter_tables(models: Iterable[Any]) -> Iterator[Table]:
    for model in models:
        if isinstance(model, Stragglers):
            yield from _iter_tables([model.base_model])
        elif is_site_table(model):
            yield model


def _find_graph_order(of_graph: list[str], clients: list[str]) -> list[int] | None:
    """The number of each client in the graph, if that has their names in another order."""
    if of_graph == clients or sorted(of_graph) != sorted(set(clients)):
        return None
    numbers = {name: node for node, name in enumerate(of_graph)}
    return [numbers[name] for name in clients]


def _check_graph_names(of_graph: list[str], clients: list[str], *, has_sites: bool) -> Iterator[Issue]:
    """Warns if the graph has only some names of clients. It is an error if that puts a node at another site."""
    if of_graph == clients or set(of_graph).isdisjoint(clients):
        return
    cause = "a name occurs twice"
    if unmatched := sorted({*of_graph} ^ {*clients}):
        cause = f"only one of the two has {abbreviate_names(unmatched)}"
    shared = _find_shared_words(of_graph, clients)
    is_misplaced = any(name in shared and name != client for name, client in zip(of_graph, clients, strict=True))
    if has_sites and is_misplaced:
        problem = f"the graph's nodes and the clients cannot be paired, since {cause}"
        raise config_error("network.topology", f"{problem}; give both the same names")
    problem = "the graph's nodes and the clients are paired by position, not by their names"
    yield Issue.at("network.topology", f"{problem}, since {cause}")


def _find_shared_words(names: Iterable[str], others: Iterable[str]) -> set[str]:
    """The names in both lists, except for numbers: those also overlap if one list counts from 0 and one from 1."""
    return {name for name in set(names) & set(others) if not name.isdecimal()}


def _has_mere_headings(table: Table) -> bool:
    """Whether its labels only count the positions, such as V1, V2, ... or node0, node1, ..."""
    prefix = table.site_names[0].rstrip(digits)
    return find_count_start([name.removeprefix(prefix) for name in table.site_names]) is not None


def _choose_names(
    clients: Sequence[str], algorithm: Algorithm, tables: list[Table], alignment: Alignment
) -> Sequence[str]:
    """The names by which the links know the nodes."""
    sites = {name for table in tables for name in table.site_names}
    of_graphs = _list_graph_names(algorithm.network)
    candidates = [names for names in (clients, *of_graphs) if names]
    # The clients may be named after something other than their sites.
    with_sites = [names for names in candidates if not sites.isdisjoint(names)]
    is_scheduled = algorithm.uses_graph and isinstance(algorithm.network, ScheduledNetwork)
    if is_scheduled and len(set(map(tuple, with_sites))) > 1:
        remedy = f"list their nodes in the order {abbreviate_names(with_sites[0])}"
        raise config_error("network.topology", f"the graphs of a schedule are not matched by name; {remedy}")
    if candidates:
        return (with_sites or candidates)[0]
    if not sites:
        return ()

    labeled = sorted((table for table in tables if table.site_names), key=_has_mere_headings)
    if algorithm.nodes == 1:  # the baseline of a sweep
        return labeled[0].site_names[:1]
    names = next((table.site_names for table in labeled if len(table.site_names) == algorithm.nodes), None)
    if names is None:
        raise config_error(
            "network.links",
            f"the table has {len(labeled[0].site_names)} sites for {algorithm.nodes} nodes; use one node per site, or "
            "choose sites by giving their names to the clients or to the nodes of the graph",
        )
    alignment.notes.add(f"the nodes are the sites of the links' table, in the order {abbreviate_names(names)}")
    return names


def _list_graph_names(network: Network) -> list[list[str]]:
    if isinstance(network, ScheduledNetwork):
        return network.list_phase_names()
    return [network.node_names]


@dataclass
class _LinkAligner:
    """Puts links into the order of the nodes, and records that in `alignment`.

    Attributes:
        graph_order: The number of each node in the user's graph; None if that is the node's own number.
    """

    links: Links
    nodes: int
    graph_order: list[int] | None
    alignment: Alignment

    def align(self) -> Links:
        models = {name: self._align_model(name, model) for name, model in self.links.link_models.items()}
        return self.links.renumber(models, partial(self._find_node, "absences"), self._find_server())

    def _align_model(self, parameter: str, model: Any) -> Any:
        if isinstance(model, Constant | LogNormal | Exponential):
            return model
        if isinstance(model, Stragglers):
            return model.renumber(self._align_model(parameter, model.base_model), partial(self._find_node, parameter))
        if is_site_table(model) and (sites := self._find_sites(parameter, model)):
            if sites != list(range(len(sites))):
                self.alignment.moved.add(parameter)
            return model.select(sites)
        if self.graph_order is None:
            return model
        self._note_graph_order(parameter)
        if is_site_table(model):
            return model.select(self.graph_order)
        return RenumberedModel(model, self.graph_order)

    def _find_sites(self, parameter: str, table: Table) -> list[int] | None:
        """The position of each node in a table, and then of a server without a node. None: pair them by position."""
        path = f"network.links.params.{parameter}"
        names = list(self.alignment.names)
        if self._has_separate_server and parameter in self.links.pair_tables:
            if self.links.given_site not in table.site_names:
                raise self._build_server_error()
            names.append(str(self.links.given_site))
        if not table.site_names:
            return None
        numbers = {name: number for number, name in enumerate(table.site_names)}
        missing = [name for name in names if name not in numbers]
        if not missing:
            return [numbers[name] for name in names]

        problem = f"the table lacks {', '.join(missing)}"
        if others := [name for name in table.site_names if name not in names]:
            problem += f", and has {abbreviate_names(others)}"
        # The labels of a complete table may name something else, such as the nodes' devices.
        if len(table.site_names) != self.nodes or table.had_gaps or _find_shared_words(names, table.site_names):
            raise config_error(path, f"{problem}; use the same names in the data, the graph and the links")
        if not _has_mere_headings(table):
            self.alignment.warnings.append(Issue.at(path, f"{problem}, so it is paired with the nodes by position"))
        return None

    @property
    def _has_separate_server(self) -> bool:
        return isinstance(self.links.given_site, str) and self.links.given_site not in self.alignment.names

    def _find_server(self) -> int | None:
        """The number of the server's site, which is N if no node is there."""
        server = self.links.given_site
        if server is None:
            return None
        if str(server) in self.alignment.names:
            return self.alignment.names.index(str(server))
        if isinstance(server, int) and 0 <= server < self.nodes:
            return self._find_node("server", server)
        if self.nodes == 1 and isinstance(server, int):  # the baseline of a sweep
            return 0
        if self._has_separate_server and self.links.pair_tables:
            return self.nodes
        raise self._build_server_error()

    def _build_server_error(self) -> Exception:
        allowed = f"a number from 0 to {self.nodes - 1}"
        if self.alignment.names:
            allowed += f", or one of {abbreviate_names(self.alignment.names)}"
        return config_error(
            "network.links.params.server", f"there is no site {self.links.given_site!r}; give {allowed}"
        )

    def _find_node(self, parameter: str, position: int) -> int:
        """The node at a position of the user's graph."""
        if self.graph_order is None:
            return position
        self._note_graph_order(parameter)
        return self.graph_order.index(position)

    def _note_graph_order(self, parameter: str) -> None:
        self.alignment.moved.add(parameter)
        self.alignment.notes.add("the nodes are in the clients' order; positions in the links keep the graph's order")
