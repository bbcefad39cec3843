"""Aligns the labeled inputs of a run to one list of node names: the data, the graph, and the tables of the links.

The first of these that has names gives the order of the nodes. Links without names are in the order of the graph.

- Exact names come first. Then case, separators and leading zeros are ignored, if that gives one match for every name.
- A table that lacks a name is an error, unless it is complete, has one entry per node, and its matching labels are at
  their nodes' positions. It is then matched by position. That gives a warning, unless the labels are generic, such as
  V1, V2, ...
- In a list of pairs, headings such as `sender` and `receiver`, or `source` and `destination`, give the direction.
  Otherwise the sender comes first, as in `frame.stack()`.
- Named clients on a graph whose nodes are other words are an error. Numbers and generic labels are not words.
- Other data per node that meet a labeled graph by position give a warning, unless the labels ascend.
- A labeled mixing matrix follows the names of the graph, or else of the clients, or else of the links' sites.
- A run with one node ignores absent and slow nodes that are given by name.
- To decide whether the order matters, a user's model of times is compared at 16 steps.
- A strategy that uses no graph counts in the clients' order, unless the links have a `PerEdge`, a labeled table or a
  `server`.
- The graphs of a `Schedule` are paired by position. If the links have names, a graph in another order is an error, or a
  warning if the order does not change it, as for a complete graph.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from gossipsim.experiments.builder.clients import has_data_per_node, list_client_names
from gossipsim.experiments.builder.data import RunData
from gossipsim.experiments.builder.summary import describe_data
from gossipsim.network import Constant, Exponential, Links, LogNormal, Network, PerEdge, PerNode, Stragglers
from gossipsim.network.durations import Table, is_site_table, to_names
from gossipsim.network.forms import get_integer_labels
from gossipsim.network.renumbered import RenumberedModel, RenumberedNetwork, follow_labels
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.network.site_labels import agree_by_position, are_ascending, are_generic, find_shared_words, match_names
from gossipsim.spec.config import Issue
from gossipsim.spec.config.origins import abbreviate_names, config_error
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.link_checks import may_have_server
from gossipsim.utils.files.cells import parse_number

_MAX_LISTED_POSITIONS = 12  # about one line of a warning
_SAMPLED_STEPS = 16  # of a user's model; each costs a value for all pairs of nodes


@dataclass
class Alignment:
    """How the inputs of a run were paired.

    Attributes:
        names: The name of each node, if the links refer to sites.
        notes: Lines for the header.
    """

    names: Sequence[str] = ()
    notes: set[str] = field(default_factory=set)
    warnings: list[Issue] = field(default_factory=list)


def align_by_names(data: RunData | None, algorithm: Algorithm) -> tuple[Algorithm, Alignment]:
    """The algorithm with its graph and its links in the order of the nodes. `data` is None if it is invalid.

    Raises:
        ConfigError: If an input lacks the name of a node.
    """
    alignment = Alignment()
    inputs = _NamedInputs(algorithm)
    if data is None:
        if inputs.named_nodes:  # without the clients, links with names cannot be checked
            algorithm = replace(algorithm, links=None)
        return algorithm, alignment
    has_client_ids = any(table.client_ids for table in inputs.tables)
    if not (inputs.links_have_names or inputs.graph_has_names or has_client_ids):
        return algorithm, alignment

    clients = list_client_names(data.task, data.partition) or describe_data(data).get("node_names", [])
    if len(clients) != algorithm.nodes:  # one node has the data of all clients
        clients = []
    if algorithm.uses_graph and _are_named(clients, data):
        _refuse_other_names(algorithm.network, clients)
    algorithm, graph_order = _align_graph(inputs, data, clients, alignment)
    if isinstance(algorithm.links, Links):
        aligner = _LinkAligner(algorithm.links, algorithm, clients, graph_order, alignment)
        algorithm = replace(algorithm, links=aligner.align())
    return algorithm, alignment


class _NamedInputs:
    """The places where an algorithm names nodes: its links, its graph and its weights."""

    def __init__(self, algorithm: Algorithm) -> None:
        self.algorithm = algorithm
        self._links = algorithm.links if isinstance(algorithm.links, Links) else Links()
        groups = self._links.list_node_groups()
        self.named_nodes = {node for _, nodes in groups for node in nodes if isinstance(node, str)}

    @cached_property
    def tables(self) -> list[Table]:
        return list(_iter_tables(self._links.link_models.values()))

    @property
    def links_place_all_nodes(self) -> bool:
        if self._links.given_site is not None:
            return True
        return any(table.site_names or isinstance(table, PerEdge) for table in self.tables)

    @property
    def links_have_names(self) -> bool:
        return self.links_place_all_nodes or bool(self.named_nodes)

    @cached_property
    def weights_have_labels(self) -> bool:
        return any(labels.rows or labels.columns for labels in self.algorithm.network.list_matrix_labels())

    @property
    def graph_has_names(self) -> bool:
        if not self.algorithm.uses_graph:
            return False
        if get_integer_labels(self.algorithm.network.topology):
            return True
        return self.weights_have_labels or any(_list_graph_names(self.algorithm.network))


def _align_graph(
    inputs: _NamedInputs, data: RunData, clients: list[str], alignment: Alignment
) -> tuple[Algorithm, list[int] | None]:
    """The algorithm with its graph in the order of the nodes, and that order. Fills in `alignment`."""
    algorithm = inputs.algorithm
    network = algorithm.network
    order = None
    if algorithm.uses_graph or inputs.links_place_all_nodes:  # naming one node must not move the others
        order = _find_graph_order(network.node_names or get_integer_labels(network.topology), clients)
    if algorithm.uses_graph and order:
        algorithm = replace(algorithm, network=RenumberedNetwork(network, order))
    elif algorithm.uses_graph:
        alignment.warnings.extend(_check_graph_names(network.node_names, clients, has_sites=inputs.links_have_names))
    if inputs.links_have_names:
        alignment.names = _choose_names(to_names(clients), algorithm, inputs.tables, inputs.named_nodes, alignment)
    if order or not algorithm.uses_graph:
        return algorithm, order

    # The graph is matched by position, unless the labels of its weights give an order.
    if not alignment.warnings and (clients or has_data_per_node(data.task, data.partition)):
        alignment.warnings.extend(_warn_graph_order(network, clients))
    if inputs.weights_have_labels:
        algorithm = replace(algorithm, network=_align_weights(network, clients or alignment.names))
        if clients and isinstance(algorithm.network, RenumberedNetwork):
            order = algorithm.network.order
    return algorithm, order


def _align_weights(network: Network, names: Sequence[str]) -> Network:
    if isinstance(network, ScheduledNetwork):
        return network.name_clients(names)
    return follow_labels(network, names)


def _iter_tables(models: Iterable[Any]) -> Iterator[Table]:
    for model in models:
        if isinstance(model, Stragglers):
            yield from _iter_tables([model.base_model])
        elif is_site_table(model):
            yield model


def _find_graph_order(of_graph: list[str], clients: list[str]) -> list[int] | None:
    """The number of each client in the graph, if that has their names in another order."""
    order = _match_all(clients, of_graph)
    return None if order == list(range(len(clients))) else order


def _match_all(clients: Sequence[str], labels: Sequence[str]) -> list[int] | None:
    """The position of each client, if the labels name these clients and no others."""
    return match_names(clients, labels) if len({*clients}) == len(clients) == len(labels) else None


def _are_named(clients: list[str], data: RunData) -> bool:
    """Whether each node is one client or one whole group, with a word as its name."""
    if not _are_words(clients) or len(set(clients)) < len(clients):
        return False
    if list_client_names(data.task, data.partition):
        return True
    return set(clients) <= set(describe_data(data)["groups"]["names"])


def _are_words(labels: Sequence[Hashable]) -> bool:
    """Whether all labels are text, and not all of them spell numbers, as those of a file may."""
    texts = [label for label in labels if isinstance(label, str)]
    return len(texts) == len(labels) and any(parse_number(text) is None for text in texts)


def _refuse_other_names(network: Network, clients: list[str]) -> None:
    """Raises a ConfigError if the nodes of a graph are words, but not the names of the clients."""
    for labels, keys in zip(_list_graph_names(network), network.list_node_keys(), strict=True):
        if not _are_words(keys) or _match_all(clients, labels) or keys == clients:
            continue
        if are_generic(labels) and set(labels).isdisjoint(clients):  # V1, V2, ... only count the positions
            continue
        raise config_error(
            "network.topology",
            f"the graph's nodes and the clients cannot be paired: the graph has "
            f"{abbreviate_names([label for label in labels if label not in clients] or labels)}, and the data has "
            f"{abbreviate_names([client for client in clients if client not in labels])}; give both the same names "
            "with networkx.relabel_nodes, or pair them by position with networkx.convert_node_labels_to_integers",
        )


def _check_graph_names(of_graph: list[str], clients: list[str], *, has_sites: bool) -> Iterator[Issue]:
    """Warns if the graph has only some names of clients. It is an error if that puts a node at another site."""
    if of_graph == clients or _match_all(clients, of_graph) or set(of_graph).isdisjoint(clients):
        return
    cause = "a name occurs twice"
    if unmatched := sorted({*of_graph} ^ {*clients}):
        cause = f"only one of the two has {abbreviate_names(unmatched)}"
    if has_sites and not agree_by_position(of_graph, clients):
        problem = f"the graph's nodes and the clients cannot be paired, since {cause}"
        raise config_error("network.topology", f"{problem}; give both the same names")
    problem = "the graph's nodes and the clients are paired by position, not by their names"
    yield Issue.at("network.topology", f"{problem}, since {cause}", name="node-order")


def _warn_graph_order(network: Network, clients: list[str]) -> Iterator[Issue]:
    """Warns once if data per node meet the labels of a graph by position, in a surprising order."""
    for labels, keys in zip(_list_graph_names(network), network.list_node_keys(), strict=True):
        if _is_expected_order(labels, list(map(str, keys)), clients):
            continue
        problem = f"the data are matched to the graph's nodes by position, in the order {abbreviate_names(labels)}"
        remedy = "relabel the nodes 0 to n - 1 in the order of the data, as with networkx.relabel_nodes"
        if not isinstance(network, ScheduledNetwork):
            remedy = f"name the data after the nodes, as in gs.per_node({{label: data}}), or {remedy}"
        yield Issue.at("network.topology", f"{problem}; {remedy}", name="node-order")
        return


def _is_expected_order(labels: list[str], keys: list[str], clients: list[str]) -> bool:
    """Whether labels follow the clients of the same names. Other labels should ascend."""
    if order := _match_all(clients, labels):
        return order == sorted(order)
    # Numbered nodes may have their names in an attribute. The data then follow the numbers.
    return are_ascending(labels) or are_ascending(keys)


def _choose_names(
    clients: Sequence[str], algorithm: Algorithm, tables: list[Table], named: set[str], alignment: Alignment
) -> Sequence[str]:
    """The names by which the links know the nodes. `named` has the names of absent and slow nodes."""
    sites = {name for table in tables for name in table.site_names}
    of_graphs = _list_graph_names(algorithm.network)
    candidates = [names for names in (clients, *of_graphs) if names]
    # The clients may be named after something other than their sites.
    with_sites = [names for names in candidates if not (sites or named).isdisjoint(names)]
    if algorithm.uses_graph and isinstance(algorithm.network, ScheduledNetwork) and len({*map(tuple, with_sites)}) > 1:
        return _choose_schedule_order(algorithm.network, clients, with_sites, alignment)
    if candidates:
        respelled = [names for names in candidates if match_names(names, list(sites))]
        return (with_sites or respelled or candidates)[0]
    if not sites:
        return ()

    labeled = sorted((table for table in tables if table.site_names), key=lambda table: are_generic(table.site_names))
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


def _choose_schedule_order(
    network: ScheduledNetwork, clients: Sequence[str], orders: list[Sequence[str]], alignment: Alignment
) -> Sequence[str]:
    """The first of several orders in which each graph of a schedule still connects the sites that it names."""
    problem = "the graphs of a schedule are paired by position, not by name; list their nodes in the order"
    phases = {k: names for k, names in enumerate(network.list_phase_names()) if names in orders}
    candidates = [clients] if clients in orders else orders
    for order in candidates:
        if all(_is_respelled(names, order) or network.keeps_phase(k, order) for k, names in phases.items()):
            alignment.warnings.append(
                Issue.at("network.topology", f"{problem} {abbreviate_names(order)}", name="node-order")
            )
            return order
    raise config_error("network.topology", f"{problem} {abbreviate_names(orders[0])}")


def _is_respelled(names: Sequence[str], others: Sequence[str]) -> bool:
    """Whether two lists share names, and differ at most in the spelling of the rest."""
    shared = set(names) & set(others)
    if not shared or len(names) != len(others):
        return False
    return all(name == other for name, other in zip(names, others, strict=True) if name in shared)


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
    algorithm: Algorithm
    clients: list[str]
    graph_order: list[int] | None
    alignment: Alignment

    @property
    def nodes(self) -> int:
        return self.algorithm.nodes

    def align(self) -> Links:
        models = {name: self._align_model(name, model) for name, model in self.links.link_models.items()}
        links = self.links.renumber(models, partial(self._find_node, "absences"), self._find_server())
        for parameter, problem in links.check_absences(self.nodes):
            raise config_error(f"network.links.params.{parameter}", problem)
        self._warn_about_groups(self.links.list_node_groups())
        return links

    def _align_model(self, parameter: str, model: Any) -> Any:
        if isinstance(model, Constant | LogNormal | Exponential):
            return model
        if isinstance(model, Stragglers):
            return model.renumber(self._align_model(parameter, model.base_model), partial(self._find_node, parameter))
        if is_site_table(model):
            return self._align_table(parameter, model)
        if self.graph_order is None:
            return model
        renumbered = RenumberedModel(model, self.graph_order)
        steps = np.linspace(0, self.algorithm.steps or _SAMPLED_STEPS, _SAMPLED_STEPS, endpoint=False, dtype=int)
        if renumbered.differs_at(steps.tolist(), of_nodes=parameter == "compute"):
            remedy = "use a table with names, or list the graph's nodes in the clients' order"
            self._warn_about_positions(parameter, range(self.nodes), remedy)
        return renumbered

    def _align_table(self, parameter: str, table: Table) -> Table:
        self._warn_about_labels(parameter, table)
        if sites := _match_all(self.clients, table.client_ids) or self._find_sites(parameter, table):
            return table.select(sites)
        if self.graph_order is None:
            return table
        selected = table.select(self.graph_order)
        is_kept = np.isclose(selected.list_values_by_site(), table.list_values_by_site(), 1e-12, 0, equal_nan=True)
        if not is_kept.all():
            positions = np.array(self.graph_order)
            if self.nodes > _MAX_LISTED_POSITIONS:
                positions = positions[~is_kept.all(axis=1)]
            form = "a dict" if isinstance(table, PerNode) else "a labeled table"
            self._warn_about_positions(parameter, positions.tolist(), f"give {form} with the clients' names")
        return selected

    def _find_sites(self, parameter: str, table: Table) -> list[int] | None:
        """The position of each node in a table, and then of a server without a node. None: pair them by position."""
        names = list(self.alignment.names)
        if self._has_separate_server and parameter in self.links.pair_tables:
            if self.links.given_site not in table.site_names:
                raise self._build_name_error("server", f"site {self.links.given_site!r}")
            names.append(str(self.links.given_site))
        if not table.site_names:
            return None
        missing = [name for name in names if name not in table.site_names]
        if (matched := match_names(names, table.site_names)) is not None:
            return matched

        problem = f"the table lacks {', '.join(missing)}"
        if others := [name for name in table.site_names if name not in names]:
            problem += f", and has {abbreviate_names(others)}"
        is_complete = len(table.site_names) == self.nodes and not table.had_gaps
        warning = f"{problem}, so it is paired with the nodes by position"
        # The labels of a complete table may name something else, such as the nodes' devices.
        if is_complete and not find_shared_words(names, table.site_names):
            if not are_generic(table.site_names):
                self._warn(parameter, warning)
            return None
        if is_complete and table.has_positions():
            for sites in filter(None, [list(range(self.nodes)), self.graph_order]):
                if _is_respelled(names, [table.site_names[site] for site in sites]):
                    self._warn(parameter, warning)
                    return sites
        remedy = "use the same names in the data, the graph and the links"
        raise config_error(f"network.links.params.{parameter}", f"{problem}; {remedy}")

    @cached_property
    def _numbers(self) -> dict[str, int]:
        """The nodes by their names. A node has two if the clients are named after something other than their sites."""
        numbers: dict[str, int] = {}
        for names in (self.alignment.names, self.clients, self.algorithm.network.node_names):
            if numbers.keys().isdisjoint(names):
                numbers |= {name: node for node, name in enumerate(names)}
        return numbers

    @property
    def _has_separate_server(self) -> bool:
        server = self.links.given_site
        if not isinstance(server, str) or server in self.alignment.names:
            return False
        is_site = any(server in table.site_names for table in self.links.pair_tables.values())
        return is_site or server not in self._numbers

    def _find_server(self) -> int | None:
        """The number of the server's site, which is N if no node is there."""
        server = self.links.given_site
        if server is None:
            return None
        if str(server) in self.alignment.names:
            return self.alignment.names.index(str(server))
        if isinstance(server, int) and 0 <= server < self.nodes:
            if self.links.pair_tables and may_have_server(self.algorithm):
                self._warn_about_groups([("server", [server])])
            return self._find_node("server", server)
        if isinstance(server, str) and not self._has_separate_server:
            return self._numbers[server]
        if self.nodes == 1 and isinstance(server, int):  # the baseline of a sweep
            return 0
        if self._has_separate_server and self.links.pair_tables:
            return self.nodes
        raise self._build_name_error("server", f"site {server!r}")

    def _find_node(self, parameter: str, node: int | str) -> int | None:
        """The node with this name, or at this position of the user's graph."""
        if isinstance(node, str):
            if self.nodes == 1:  # the baseline of a sweep, which is none of the clients
                return None
            if (found := match_names([node], list(self._numbers))) is None:
                raise self._build_name_error(parameter, f"node {node!r}")
            return list(self._numbers.values())[found[0]]
        if self.graph_order is None:
            return node
        return self.graph_order.index(node)

    def _build_name_error(self, parameter: str, unknown: str) -> Exception:
        allowed = f"a number from 0 to {self.nodes - 1}"
        if self.alignment.names:
            allowed += f", or one of {abbreviate_names(self.alignment.names)}"
        return config_error(f"network.links.params.{parameter}", f"there is no {unknown}; give {allowed}")

    def _warn_about_labels(self, parameter: str, table: Table) -> None:
        for warning in table.label_warnings:
            self._warn(parameter, warning)
        is_restored = bool(table.site_names) and table.unsorted_labels == tuple(self.alignment.names)
        names_clients = bool(table.site_names) and _match_all(self.clients, table.site_names)
        if table.unsorted_labels and not is_restored and not names_clients:
            problem = f"the table is reordered by its integer labels ({abbreviate_names(table.unsorted_labels)})"
            self._warn(parameter, f"{problem}; sort it, or remove the labels to pair it with the nodes by position")

    def _warn_about_groups(self, groups: Iterable[tuple[str, Sequence[int | str]]]) -> None:
        """Warns about lists of nodes that mean other clients in the graph's order than in the clients' order."""
        if self.graph_order is None:
            return
        changed: dict[str, set[int]] = {}
        for parameter, nodes in groups:
            positions = {node for node in nodes if not isinstance(node, str)}
            if positions != set(map(self.graph_order.index, positions)):
                changed.setdefault(parameter, set()).update(positions)
        for parameter, positions in changed.items():
            self._warn_about_positions(parameter, positions, "give the clients' names instead, as strings")

    def _warn_about_positions(self, parameter: str, positions: Iterable[int], remedy: str) -> None:
        clients = dict(zip(self.graph_order or (), self.clients, strict=True))
        owners = [f"{position} is {clients[position]}" for position in sorted(positions)]
        listed = ", ".join(owners[:_MAX_LISTED_POSITIONS])
        if len(owners) > _MAX_LISTED_POSITIONS:
            listed += ", ..."
        self._warn(parameter, f"positions follow the graph's order, not the clients' order: {listed}; {remedy}")

    def _warn(self, parameter: str, text: str) -> None:
        self.alignment.warnings.append(Issue.at(f"network.links.params.{parameter}", text, name="node-order"))
