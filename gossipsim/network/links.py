"""Imperfect links: dropped messages, absent nodes and simulated time.

The weights L_ij of dropped messages are removed from W and added to the diagonal, so the matrix stays stochastic:

    receiver    W_ii + sum_j L_ij       node i uses its own value for missing ones: row sums are preserved
    sender      W_jj + sum_i L_ij       node j keeps what did not arrive: column sums are preserved

Both are the same, and preserve the mean of the nodes, if W is symmetric and edges fail in both directions or in none
(`symmetric`). Otherwise "receiver" does not preserve the mean. "sender", which push-sum methods need, preserves the sum
over the nodes but not the row sums, and requires acknowledgements. All exchanges of a round drop the same messages.
Drops and absences depend only on the run's seed and the round, not on the number of processes.

An absent node neither computes nor exchanges. Its parameters, the state of the algorithm and its optimizer, and its
position in the data do not change until it returns. In rounds without drops and absences W is bitwise unchanged.
"""

from __future__ import annotations

import copy
import operator
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Self, TypedDict

import numpy as np
from scipy import sparse

from gossipsim.network.clock import Clock, EdgeModel, Ids, Mask, NodeModel, list_endpoints
from gossipsim.network.durations import (
    Constant,
    FindNode,
    PerEdge,
    Stragglers,
    check_size,
    is_site_table,
    renumber_nodes,
    require_numbers,
    to_bandwidth_model,
    to_edge_model,
    to_node_model,
)
from gossipsim.network.server_site import TableWithServer, find_central_site, is_diagonal_a_shortcut
from gossipsim.network.spectrum import Matrix, as_matrix
from gossipsim.network.speeds import warn_about_units
from gossipsim.spec.ranges import ProperFraction
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.utils.named_warnings import WarningText, explain_no_effect
from gossipsim.utils.spelling import spell_value
from gossipsim.utils.streams import draw_by_key, draws

Renormalise = Literal["receiver", "sender"]

_ROUNDING = 1e-12


class Absence(TypedDict, total=False):
    """Nodes that are offline from round `leave` (default: 0) until before round `back` (default: never back)."""

    nodes: Sequence[int | str]
    leave: int
    back: int


class Churn(TypedDict):
    """Probabilities per round that an online node leaves, and that an offline node comes back."""

    leave: float
    back: float


@dataclass(frozen=True)
class Delivery:
    """W of a round without dropped messages, and the number of messages sent, including dropped ones."""

    W: Matrix
    messages: int


def remove_dropped(W: Matrix, dropped: Mask, renormalise: Renormalise = "receiver") -> Matrix:
    """W without the off-diagonal entries in the mask `dropped` (nnz,), whose weight moves to the diagonal."""
    if not dropped.any():
        return W
    receivers, senders = list_endpoints(W)
    arrives, nodes = (receivers != senders) & ~dropped, np.arange(W.shape[0])
    keepers = (receivers if renormalise == "receiver" else senders)[dropped]
    diagonal = W.diagonal() + np.bincount(keepers, W.data[dropped], minlength=W.shape[0])
    diagonal[np.abs(diagonal - 1) < _ROUNDING] = 1.0  # isolated nodes keep their rows, bitwise
    coordinates = [np.concatenate([side[arrives], nodes]) for side in (receivers, senders)]
    return as_matrix(sparse.csr_array((np.concatenate([W.data[arrives], diagonal]), tuple(coordinates)), shape=W.shape))


def among(W: Matrix, members: Mask) -> Matrix:
    """W restricted to exchanges among the members (N,); receivers replace other nodes' values by their own."""
    receivers, senders = list_endpoints(W)
    return remove_dropped(W, (receivers != senders) & ~(members[receivers] & members[senders]))


@checked
@keeps_arguments
class Links:
    """Drops messages, takes nodes offline, and simulates time.

    Time is simulated if any of `compute`, `latency`, `bandwidth`, `uplink`, `downlink` and `server_bandwidth` is given.
    A dropped message takes its time to leave the sender, but no node waits for its arrival.

    Args:
        drop: Probability in [0, 1) that a message is dropped, per edge and round. A number, or one per edge as
            :class:`gossipsim.network.PerEdge`.
        symmetric: Whether an edge always fails in both directions.
        renormalise: Node whose weight for itself increases by that of a dropped message: "receiver" or "sender".
        absences: Scheduled absences: {"nodes": [names or numbers], "leave": round, "back": round}. Nodes without
            `back` never return; nodes that join late have "leave": 0.
        churn: Random absences: {"leave": probability, "back": probability} per node and round, in addition to
            `absences`. All nodes are online in round 0. A round without any node online has no effect.
        compute: Seconds for one batch through the model, or a model of :mod:`gossipsim.network.durations`. It is
            required if messages take time. 0 makes local steps free.
        latency: Latency of a message in seconds, or a model.
        bandwidth: Bandwidth of each direction of an edge in bytes per second, or a model. Messages of one node do not
            slow each other down.
        uplink: Outgoing bandwidth of a node in bytes per second, or a model, shared by its simultaneous messages. null:
            unlimited.
        downlink: Incoming bandwidth of a node, shared likewise. null: same as `uplink`.
        server_bandwidth: Bandwidth of a server's link in each direction in bytes per second, shared by all nodes. null:
            the largest `uplink` and `downlink` of a node.
        overlap: Whether communication and computation overlap if the algorithm allows it. null: true.
        server: Name or number of a server's site, if `latency` or `bandwidth` is a :class:`gossipsim.network.PerEdge`.
            null: the most central node, unless the table's diagonal is filled.

    Raises:
        ValueError: For an argument out of range.
    """

    # A subclass need not call the constructor, and may have its own `server`, `models` or `speeds`.
    _server: float | None = None
    _absences: tuple[Absence, ...] = ()

    def __init__(
        self,
        drop: ProperFraction | PerEdge = 0.0,
        symmetric: bool = True,
        renormalise: Renormalise = "receiver",
        absences: Sequence[Absence] = (),
        churn: Churn | None = None,
        compute: float | NodeModel | None = None,
        latency: float | EdgeModel | None = None,
        bandwidth: float | EdgeModel | None = None,
        uplink: float | EdgeModel | None = None,
        downlink: float | EdgeModel | None = None,
        server_bandwidth: float | None = None,
        overlap: bool | None = None,
        server: str | int | None = None,
    ) -> None:
        self._drop = _check_drop(drop, symmetric=symmetric)
        self.symmetric, self.renormalise = symmetric, renormalise
        self._absences = tuple(_check_absence(absence) for absence in absences)
        self._churn = None if churn is None else _check_churn(churn)
        self._compute = None if compute is None else to_node_model("compute", compute)
        self._latency = None if latency is None else to_edge_model("latency", latency)
        self._bandwidth = to_bandwidth_model("bandwidth", bandwidth)
        self._uplink = to_bandwidth_model("uplink", uplink)
        self._downlink = self._uplink if downlink is None else to_bandwidth_model("downlink", downlink)
        if server_bandwidth is not None and not isinstance(server_bandwidth, int | float):
            raise ValueError(f"server_bandwidth must be a number, got {type(server_bandwidth).__name__}")
        to_bandwidth_model("server_bandwidth", server_bandwidth)
        self._server = server_bandwidth
        self._shared = any(width is not None for width in (uplink, downlink, server_bandwidth))
        self._overlap = overlap is None or overlap
        self._chains: dict[tuple[int, int], tuple[int, Mask]] = {}  # churn: last computed round, nodes online
        self.given_site = server if isinstance(server, str | None) else operator.index(server)  # of the server
        for parameter, table in self._find_edge_tables().items():
            _check_table(parameter, table)

    @property
    def link_models(self) -> dict[str, Any]:
        """The models by their parameters. `downlink` is left out if it is the `uplink`."""
        models = {}
        for parameter in ("latency", "bandwidth", "uplink", "downlink", "compute", "drop"):
            model = getattr(self, f"_{parameter}", None)
            if not isinstance(model, int | float | None):
                models[parameter] = model
        if "downlink" in models and self._downlink is self._uplink:
            del models["downlink"]
        return models

    @property
    def speed_models(self) -> dict[str, Any]:
        """The models of times and bandwidths by their parameters."""
        speeds = self.link_models
        speeds.pop("drop", None)
        if self._server is not None:
            speeds["server_bandwidth"] = Constant(self._server)
        return speeds

    @property
    def pair_tables(self) -> dict[str, PerEdge]:
        """Those of `latency` and `bandwidth` that are tables of pairs."""
        return {name: table for name, table in self._find_edge_tables().items() if name in ("latency", "bandwidth")}

    def _find_edge_tables(self) -> dict[str, PerEdge]:
        models = self.link_models
        return {name: model for name, model in models.items() if isinstance(model, PerEdge) and is_site_table(model)}

    @property
    def lacks_pairs(self) -> bool:
        """Whether a table has no value for some pair of nodes."""
        return any(np.isnan(table.matrix).any() for table in self._find_edge_tables().values())

    @property
    def is_timed_per_edge(self) -> bool:
        """Whether time is simulated, and no link is shared by the messages of a node or a server."""
        return not self._shared and any(model is not None for model in (self._compute, self._latency, self._bandwidth))

    def list_node_groups(self) -> list[tuple[str, Sequence[int | str]]]:
        """Each list of absent or slow nodes, with its parameter."""
        groups = [("absences", absence["nodes"]) for absence in self._absences]
        for parameter, model in self.link_models.items():
            if isinstance(model, Stragglers):
                groups += [(parameter, nodes) for nodes in model.list_node_groups()]
        return groups

    def renumber(self, models: Mapping[str, Any], find_node: FindNode, server: int | None) -> Self:
        """A copy with these :attr:`link_models` and this server's site, in which absent node i is ``find_node(i)``."""
        links = copy.copy(self)
        for parameter, model in models.items():
            setattr(links, f"_{parameter}", model)
        links._downlink = models.get("downlink", models.get("uplink"))
        links._absences = copy.deepcopy(self._absences)
        for absence in links._absences:
            absence["nodes"] = renumber_nodes(absence["nodes"], find_node)
        links.given_site = server
        return links

    @property
    def drops(self) -> bool:
        """Whether messages between online nodes can be dropped."""
        return isinstance(self._drop, PerEdge) or self._drop > 0

    @property
    def loses(self) -> bool:
        """Whether messages can be missing, by drops or absences, so that W changes from round to round."""
        return self.drops or self._has_absences

    @property
    def lacks_compute(self) -> bool:
        """Whether messages take simulated time, but the time of a step is not given. A subclass may have its own."""
        return type(self).clock is Links.clock and bool(self.speed_models) and "compute" not in self.speed_models

    @property
    def times_messages(self) -> bool:
        """Whether messages take simulated time."""
        return self._shared or self._latency is not None or self._bandwidth is not None

    @property
    def _has_absences(self) -> bool:
        return bool(self._absences) or (self._churn is not None and self._churn["leave"] > 0)

    def problems(self, nodes: int) -> Iterator[tuple[str, str]]:
        """Errors for a network with this number of nodes: (parameter, message)."""
        for name in ("drop", "compute", "latency", "bandwidth", "uplink", "downlink"):
            try:
                check_size(getattr(self, f"_{name}"), nodes)
            except ValueError as error:
                yield name, str(error)
        yield from self.check_absences(nodes)

    def check_absences(self, nodes: int) -> Iterator[tuple[str, str]]:
        """The :meth:`problems` of the absences. Those with names show only after :meth:`renumber`."""
        absent = [node for absence in self._absences for node in absence["nodes"]]
        numbers = [node for node in absent if not isinstance(node, str)]
        if unknown_nodes := [node for node in numbers if node >= nodes]:
            yield "absences", f"nodes are numbered 0 ... {nodes - 1}, got {unknown_nodes[0]}"
        if unknown_nodes or numbers != absent:
            return
        for start in sorted({absence["leave"] for absence in self._absences}):
            if not self._apply_absences(start, nodes).any():
                yield "absences", f"all nodes are absent in round {start}; keep at least one"

    def cautions(self, certificate: dict[str, Any], needs: frozenset[str], over: str) -> Iterator[str]:
        """Warnings about the effect of drops and absences on a strategy, and about a misleading clock.

        Args:
            certificate: Properties of the network.
            needs: Properties of W that the strategy needs.
            over: How the strategy communicates: "graph", "complete", ...
        """
        if over != "none" and certificate.get("nodes") != 1:
            yield from self._warn_about_clock(over, certificate.get("max_degree", 0))
        if over != "graph":
            if self.drops:
                yield explain_no_effect("network.links", "this strategy does not use the edges of the graph", "drop")
            if over == "complete" and self._has_absences:
                yield WarningText(
                    "poor-mixing",
                    "a node that rejoins keeps its old parameters; strategies that average only gradients never "
                    "re-synchronize it",
                )
        elif self.loses and not (certificate["symmetric"] and (self.symmetric or not self.drops)):
            broken_sums = {"column_stochastic" if self.renormalise == "receiver" else "row_stochastic"}
            if {"column_stochastic", "row_stochastic"} & needs:
                broken_sums &= needs
            if "column_stochastic" in broken_sums and certificate["column_stochastic"]:
                push = "column_stochastic" in needs
                remedy = 'set renormalise to "sender"' if push else "a symmetric W and symmetric drops preserve it"
                yield WarningText(
                    "poor-mixing",
                    f"missing messages change the column sums of W, so the mean of the nodes drifts; {remedy}",
                )
            if "row_stochastic" in broken_sums and certificate["row_stochastic"]:
                yield WarningText(
                    "poor-mixing",
                    "missing messages change the row sums of W, so parameters change even if all nodes agree; use "
                    'a push-sum method, or set renormalise to "receiver"',
                )

    def _warn_about_clock(self, over: str, max_degree: int) -> Iterator[str]:
        if self._bandwidth is not None and not self._shared:
            cause = "messages of a node do not slow each other down with `bandwidth`"
            if over != "graph":
                effect = "simulated time does not grow with the number of nodes"
                yield WarningText("time-model", f"{cause}, so {effect}; add `uplink` per node to compare strategies")
            elif max_degree > 2:
                yield WarningText(
                    "time-model",
                    f"{cause}, so even a complete graph is as fast as a ring; add `uplink` per node to compare graphs",
                )
        for parameter in ("uplink", "downlink"):
            if parameter in self._find_edge_tables():
                yield WarningText(
                    "time-model", f"only the diagonal of the matrix is used: {_advise_per_node(parameter)}"
                )
        yield from warn_about_units(self.speed_models)

    def warn_about_server(self) -> Iterator[str]:
        """Warnings for a strategy that has a server."""
        if self.given_site is not None:
            if not self.pair_tables:
                reason = "only a PerEdge as latency or bandwidth tells the sites apart"
                yield explain_no_effect("network.links", reason, "server")
            return
        for parameter, table in self.pair_tables.items():
            if table.matrix.diagonal().any() and is_diagonal_a_shortcut(parameter, table):
                yield WarningText(
                    "time-model",
                    f"the diagonal of {parameter} counts as the link to the server, so the way through the server "
                    "is far faster than the direct one; if it holds values within a site, set `server` to a site",
                )

    def find_server_site(self) -> int | None:
        """The number of the site at which a server stands; None if its links do not depend on a site."""
        tables = self._select_server_tables()
        if not tables:
            return None
        parameter, table = next(iter(tables.items()))
        if self.given_site is None:
            return find_central_site(parameter, table)
        if isinstance(self.given_site, int):
            return self.given_site
        if self.given_site not in table.site_names:
            raise ValueError(f"server: {parameter} has no site {self.given_site!r}")
        return table.site_names.index(self.given_site)

    def _select_server_tables(self) -> dict[str, PerEdge]:
        """The tables in which a server has the links of its site, and not those on the diagonal."""
        if self.given_site is not None:
            return self.pair_tables
        return {name: table for name, table in self.pair_tables.items() if not table.matrix.diagonal().any()}

    def clock(self, nodes: int, seed: int) -> Clock | None:
        """The clock of a run; None if time is not simulated."""
        models = self.speed_models
        if not models:
            return None
        if (site := self.find_server_site()) is not None:
            for parameter, table in self._select_server_tables().items():
                models[parameter] = TableWithServer(parameter, table, site, nodes)
        of_edges = (models.get("latency"), models.get("bandwidth"), self._uplink, self._downlink)
        compute = self._compute
        if type(compute) is Constant and compute.value == 0:
            compute = None  # steps that take no time cannot order events, so chance does
        return Clock(nodes, seed, compute, *of_edges, self._server, overlaps=self._overlap)

    def present(self, round: int, nodes: int, seed: int) -> Mask | None:  # noqa: A002  the protocol's name
        """Mask (N,) of the nodes that are online in a round; None if all always are."""
        if not self._has_absences:
            return None
        online = self._apply_absences(round, nodes)
        return online if self._churn is None else online & self._simulate_churn(round, nodes, seed, self._churn)

    def _apply_absences(self, round: int, nodes: int) -> Mask:  # noqa: A002
        online = np.ones(nodes, dtype=bool)
        for absence in self._absences:
            if absence["leave"] <= round and ("back" not in absence or round < absence["back"]):
                online[require_numbers(absence["nodes"])] = False
        return online

    def _simulate_churn(self, round: int, nodes: int, seed: int, churn: Churn) -> Mask:  # noqa: A002
        """Nodes online by churn: a Markov chain, continued from the last computed round."""
        last_round, online = self._chains.get((nodes, seed), (0, np.ones(nodes, dtype=bool)))
        if last_round > round:
            last_round, online = 0, np.ones(nodes, dtype=bool)
        for step in range(last_round + 1, round + 1):
            uniform = draws(seed, "churn", step).random(nodes)
            online = np.where(online, uniform >= churn["leave"], uniform < churn["back"])
        self._chains[nodes, seed] = round, online
        return online

    def deliver(self, W: Matrix, round: int, seed: int) -> Delivery:  # noqa: A002
        """W and the number of messages of a round, after drops and absences."""
        receivers, senders = list_endpoints(W)
        n, off_diagonal = W.shape[0], receivers != senders
        online = self.present(round, n, seed)
        delivered = off_diagonal if online is None else off_diagonal & online[receivers] & online[senders]
        sent = int(delivered.sum())
        if self.drops:
            delivered = delivered & self.draw_delivered(W, receivers, senders, round, seed)
        return Delivery(remove_dropped(W, off_diagonal & ~delivered, self.renormalise), sent)

    def draw_delivered(self, W: Matrix, receivers: Ids, senders: Ids, round: int, seed: int) -> Mask:  # noqa: A002
        """Mask of the messages that are not dropped, between any nodes, in a round with the graph of W.

        Each pair of nodes has one random number per round, so all exchanges drop the same messages.
        """
        pairs = self._number_pairs(receivers, senders, W.shape[0])
        edges = np.unique(self._number_pairs(*list_endpoints(W), W.shape[0]))
        positions = np.searchsorted(edges, pairs).clip(max=len(edges) - 1)
        numbers = draws(seed, "links", round).random(len(edges))[positions]
        off_graph = edges[positions] != pairs
        if off_graph.any():
            numbers[off_graph] = draw_by_key(seed, f"links {round}", pairs[off_graph])
        drop = self._drop.look_up(senders, receivers) if isinstance(self._drop, PerEdge) else self._drop
        delivered: Mask = numbers >= drop
        return delivered

    def _number_pairs(self, receivers: Ids, senders: Ids, n: int) -> Ids:
        """A number for each pair of nodes, the same for both directions if `symmetric`."""
        if self.symmetric:
            return np.asarray(np.minimum(receivers, senders) * n + np.maximum(receivers, senders))
        return receivers * n + senders


def _check_table(parameter: str, table: PerEdge) -> None:
    """Checks that a table measures what the parameter needs."""
    if parameter in ("uplink", "downlink") and not table.matrix.diagonal().all():
        raise ValueError(_advise_per_node(parameter))
    units = {"latency": ["s", "ms"], "drop": []}.get(parameter, ["Mbit/s", "Gbit/s"])
    if table.given_unit is not None and table.given_unit not in units:
        raise ValueError(f"{parameter} cannot be in {table.given_unit}; it takes {' or '.join(units) or 'no unit'}")
    if table.round_trip and parameter != "latency":
        raise ValueError(f"{parameter} is not a ping; round_trip applies only to latency")


def _advise_per_node(parameter: str) -> str:
    return f"{parameter} takes one value per node, as a number or PerNode; pass a table of pairs as `bandwidth`"


def _check_drop(drop: float | PerEdge, *, symmetric: bool) -> float | PerEdge:
    if isinstance(drop, PerEdge):
        if (drop.matrix >= 1).any():
            raise ValueError(f"drop must lie in [0, 1), got {np.nanmax(drop.matrix):g}")
        if symmetric and (drop.matrix > drop.matrix.T).any():
            u, v = sorted(np.argwhere(drop.matrix > drop.matrix.T)[0])
            raise ValueError(
                f"drop differs between the directions of edge {u}-{v}; set symmetric to {spell_value(False)}"
            )
        return drop
    if not isinstance(drop, int | float):
        raise ValueError(f"drop must be a number or a PerEdge, got {drop!r}")
    return drop


def _check_absence(entry: Absence) -> Absence:
    """Validates an absence and sets the default of `leave`."""
    example = 'write {"nodes": [0, 1], "leave": 10, "back": 20}'
    if not isinstance(entry, dict) or not isinstance(entry.get("nodes"), list) or not entry["nodes"]:
        raise ValueError(f"absences: each needs a list of nodes, got {entry!r}; {example}")
    if unknown := sorted(set(entry) - set(Absence.__annotations__)):
        raise ValueError(f"absences: {unknown[0]!r} is unknown; {example}")
    numbers = [node for node in entry["nodes"] if not isinstance(node, str)]
    for value in (*numbers, *(entry[key] for key in ("leave", "back") if key in entry)):
        if isinstance(value, bool) or not isinstance(value, int) or value < 0:
            raise ValueError(f"absences: node numbers and rounds are integers >= 0, got {value!r}")
    absence: Absence = {"leave": 0, **entry}
    if "back" in absence and absence["back"] <= absence["leave"]:
        raise ValueError(f"absences: back must come after leave, got {absence['leave']} and {absence['back']}")
    return absence


def _check_churn(churn: Churn) -> Churn:
    if not isinstance(churn, dict) or set(churn) != set(Churn.__annotations__):
        raise ValueError(f'churn must be {{"leave": probability, "back": probability}}, got {churn!r}')
    for key, value in churn.items():
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
            raise ValueError(f"churn: {key} must be a probability in [0, 1], got {value!r}")
    return churn
