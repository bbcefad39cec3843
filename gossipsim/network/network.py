"""The network of a run: a topology, checked and normalized, and the mixing matrix of every round.

A topology is a networkx graph, or any object with a method ``graph(round)`` that returns one. Optional attributes:

    period              the graphs repeat after this number of rounds
    matrix(round)       the topology's own W, used if no weights are given
    support             graph of all edges that a random topology can use
    expected_slem       expected contraction per round of a random topology
    expected_messages   expected number of rows per round of a random topology

Graphs are normalized. Nodes that are the integers 0..n-1 keep their numbers; others are numbered in the order in which
networkx lists them in round 0. Self-loops, duplicate edges and attributes are dropped, directions are kept. One node
has W = [[1.]] and exchanges nothing.

The user's own weights get the graph with its attributes. They and the user's topologies are called with the global
random generators seeded by the run's seed and the round.

The private members of :class:`Network` come in three groups: properties that are computed once, the texts of its
problems, and the building and caching of graphs and matrices.
"""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property
from numbers import Real
from typing import Any, Self

import networkx as nx
import numpy as np
from scipy.linalg import eigh
from scipy.sparse.csgraph import connected_components

from gossipsim.network.edge_limit import check_edge_count
from gossipsim.network.generators import Draw
from gossipsim.network.matrix_labels import MatrixLabels
from gossipsim.network.mixing_speed import exact_after
from gossipsim.network.spectrum import (
    DENSE_LIMIT,
    TOLERANCE,
    Matrix,
    Properties,
    Spectrum,
    as_matrix,
    compute_properties,
    contraction,
    restore_float32_sums,
    spectrum,
)
from gossipsim.network.topologies import Graph, build_directed, build_undirected, complete, number_nodes
from gossipsim.network.weights import (
    EdgeWeights,
    Lazy,
    MaxDegree,
    MetropolisHastings,
    Own,
    Uniform,
    Weights,
    graph_to_adjacency,
)
from gossipsim.spec.signature import checked
from gossipsim.spec.topologies import PACKAGE, find_topology_family
from gossipsim.utils.spelling import spell_setting
from gossipsim.utils.streams import seeded
from gossipsim.utils.warning_names import GENERAL

NEEDS = frozenset(
    {"connected", "doubly_stochastic", "row_stochastic", "column_stochastic", "symmetric", "static", "tree"}
)

MAX_NODES_EXACT = 1500  # up to which `exact_after` is computed, from dense products
_ROUNDS_WITHOUT_PERIOD = 16  # examined for topologies without a `period`
_CACHED_ROUNDS = 4
_MAX_NODES_TO_KEEP = 256  # the sampled matrices of complete graphs then take 64 MB
_MAX_SAMPLED_ROUNDS, _MIN_SAMPLED_ROUNDS, _SAMPLED_NODE_ROUNDS = 256, 16, 2**14  # see _sample_rounds
_EXPONENTIAL_GENERATORS = ("binomial_tree", "dorogovtsev_goltsev_mendes_graph", "hypercube_graph", "mycielski_graph")
_WEIGHTS_BY_DEGREES = (MetropolisHastings, MaxDegree, Uniform)
_WEIGHTED_BUILT_INS = (f"{PACKAGE}karate", f"{PACKAGE}les_miserables")  # their weights count encounters
_LARGEST_EXPONENT = 12
_SUMS = {"row_stochastic": ((1, "rows"),), "column_stochastic": ((0, "columns"),)}
"""Axes and names of the sums that must be one; both for doubly stochastic matrices."""


class FieldMessage(str):
    """An error or a warning about a field of the network. It reads "network.<field>: <text>".

    Attributes:
        kind: As for an `Issue`.
        name: As for an `Issue`.
    """

    field: str
    text: str
    kind = ""
    name = GENERAL

    def __new__(cls, field: str, text: str) -> FieldMessage:
        message = super().__new__(cls, f"network.{field}: {text}")
        message.field = field
        message.text = text
        return message

    def __getnewargs__(self) -> tuple[str, str]:  # type: ignore[override]
        return self.field, self.text

    def __add__(self, more: str) -> FieldMessage:
        return FieldMessage(self.field, self.text + more)

    def with_name(self, name: str) -> FieldMessage:
        """This message as a warning with a name."""
        warning = FieldMessage(self.field, self.text)
        warning.kind = self.kind
        warning.name = name
        return warning


@checked
class Network:
    """The graph and the mixing matrix of every round.

    Args:
        nodes: Number of nodes.
        topology: A networkx graph, or an object with ``graph(round)``.
        weights: Function from a normalized graph to W (nodes, nodes). None: the topology's own weights if it has any,
            else Metropolis-Hastings.
        name: Name of the topology in messages, normally its class path.
        seed: Seed of the global random generators within the user's topology and weights.

    >>> from gossipsim.network import ring
    >>> Network(4, ring(4)).matrix(0).toarray()[0].round(3).tolist()
    [0.333, 0.333, 0.0, 0.333]

    Raises:
        ValueError: If `topology` is neither, or its graph of round 0 does not have exactly `nodes` nodes.
    """

    draw: Draw | None = None
    """The origin of the topology, if it is a static random graph."""

    redraws = 0
    """Number of random draws that were rejected before this one, because they were not connected."""

    _labels = MatrixLabels()  # of W in round 0, once that is built
    _clients: Sequence[str] = ()

    def __init__(
        self, nodes: int, topology: Any, weights: Weights | None = None, name: str | None = None, seed: int = 0
    ) -> None:
        if isinstance(nodes, bool) or not isinstance(nodes, int) or nodes < 1:
            raise ValueError(FieldMessage("nodes", f"must be a positive integer, got {nodes!r}"))
        static = isinstance(topology, nx.Graph)
        if not static and not callable(getattr(topology, "graph", None)):
            problem = f"must be a networkx graph or an object with graph(round), got {type(topology).__name__}"
            raise ValueError(FieldMessage("topology", problem))
        self.nodes = nodes
        self.seed = seed
        self.topology = topology
        self.weights: Weights = weights or (Own() if self._has_own_weights else MetropolisHastings())
        self.name = name or (topology.name if static else "") or _format_class_path(topology)
        self.period: int | None = 1 if static else _read_period(topology)
        self._graphs: OrderedDict[int, Graph] = OrderedDict()
        self._matrices: OrderedDict[int, Matrix] = OrderedDict()
        self._numbers: dict[Hashable, int] = {}  # by the names of nodes in round 0
        self.node_names: list[str] = []
        self.graph(0)

    def graph(self, round: int) -> Graph:  # noqa: A002  the protocol's name
        """The normalized graph of one round; rounds that repeat return the same object.

        Raises:
            ValueError: If it does not have exactly `nodes` nodes.
        """
        return self._get_or_build(self._graphs, round, self._build_graph, _CACHED_ROUNDS)

    def matrix(self, round: int) -> Matrix:  # noqa: A002
        """W (nodes, nodes) of one round, float64 CSR, sorted indices, no stored zeros.

        Row i belongs to node i. The W of `weights` is reordered if its labels name the nodes, or if it fits the graph
        only in networkx's order of the nodes.

        Raises:
            ValueError: If W has another shape, a NaN, or weight on an edge that does not exist.
        """
        # Those that a check has sampled are kept for the run, unless they are large.
        capacity = _count_sampled_rounds(self.nodes) if self.nodes <= _MAX_NODES_TO_KEEP else _CACHED_ROUNDS
        return self._get_or_build(self._matrices, round, self._build_matrix, capacity)

    def messages(self, round: int) -> int:  # noqa: A002
        """Number of rows sent in one exchange of this round, one per directed edge."""
        return messages(self.matrix(round))

    @property
    def calls_user_code(self) -> bool:
        """Whether the user's code makes the graph or W of a round, which may then depend on the seed."""
        return _is_user_code(self.topology) or _is_user_code(self._base_weights)

    @property
    def is_connected(self) -> bool:
        """Whether each node reaches all others, over the edges of all rounds."""
        return len(self._component_sizes) == 1

    def list_matrix_labels(self) -> list[MatrixLabels]:
        """For each phase, the labels of its first W as the user gave it."""
        with suppress(Exception):  # W may fit the graph only in the clients' order; `problems` meets other errors again
            self.matrix(0)
        return [self._labels]

    def name_clients(self, clients: Sequence[str]) -> Self:
        """A copy whose node i is the client `clients[i]`. A W with these labels follows them; the graph stays."""
        network = copy.copy(self)
        for name in vars(self):
            if isinstance(getattr(type(self), name, None), cached_property):
                delattr(network, name)
        network._matrices = OrderedDict()
        network._clients = clients
        return network

    def list_node_keys(self) -> list[list[Hashable]]:
        """For each phase, the nodes of the user's graph by their numbers. Their attributes may give other names."""
        return [sorted(self._numbers, key=self._numbers.__getitem__)]

    @property
    def first_graph(self) -> Graph:
        """The graph that reports draw."""
        return self.graph(0)

    def expected_messages(self, round: int) -> float:  # noqa: A002
        """The part of one round in :meth:`messages_within`."""
        return self._messages[round % len(self._messages)]

    def messages_within(self, rounds: int) -> float:
        """Number of rows sent in the first `rounds` rounds, with one exchange per round.

        Exact if the topology has a period; otherwise an expectation, from the topology or from a sample of rounds.
        """
        periods, rest = divmod(rounds, len(self._messages))
        return periods * sum(self._messages) + sum(self._messages[:rest])

    @property
    def mean_messages(self) -> float:
        """Mean number of rows sent per exchange."""
        return sum(self._messages) / len(self._messages)

    @property
    def mean_slem(self) -> float:
        """Contraction of sqrt(consensus) per round: mean over a period, or in the mean square if there is none."""
        slem = self._slem if self.period is not None else self._expected_slem or self._sampled.slem
        return self._slem if slem is None else slem

    def certificate(self) -> dict[str, Any]:
        """Properties of this network, as JSON values.

        `edges` counts the edges of all rounds together (directed graphs: arcs). `max_degree` is the largest degree in
        any round (directed graphs: the larger of in- and out-degree). `connected` means strongly connected for directed
        graphs, and over a whole period for graphs that change. `random` is present if a static graph is a random draw.
        `redraws` is present if disconnected draws were rejected, and counts them.

        Time-varying networks: `slem` is the mean per round, ``slem_period ** (1 / rounds)``, of the product over one
        period; `slem_rounds` has the value of each round; `exact_after` is the number of rounds that give the exact
        mean, or null (absent for thousands of nodes); `lambda_2` and `lambda_min` are null. `rounds_examined` is
        present if the period is unknown, `expected_slem`, sqrt(||E[W^T W] - J||), if the topology defines it,
        and otherwise `sampled_slem`, its estimate from a sample of rounds.
        """
        return copy.deepcopy(self._certificate)

    @cached_property
    def _certificate(self) -> dict[str, Any]:
        varying = self.period != 1
        static = None if varying else self._spectrum
        certificate: dict[str, Any] = {
            "name": self.name,
            "weights": _format_class_path(self.weights),
            "nodes": self.nodes,
            "edges": self._union.number_of_edges(),
            "directed": self.graph(0).is_directed(),
            "connected": self.is_connected,
            "max_degree": max(_find_max_degree(self.graph(r)) for r in self._rounds),
            "time_varying": varying,
            "period": self.period,
            **{key: self._has_property(key) for key in ("doubly_stochastic", "row_stochastic", "column_stochastic")},
            "symmetric": self._has_property("symmetric"),
            "nonnegative": self._has_property("nonnegative"),
            "lambda_2": None if static is None else static.lambda_2,
            "lambda_min": None if static is None else static.lambda_min,
            "slem": self._slem,
            "spectral_gap": 1 - self._slem,
        }
        if varying:
            matrices = [self.matrix(r) for r in self._rounds]
            certificate["slem_period"] = self._slem_period
            certificate["slem_rounds"] = [contraction([W]) for W in matrices]
            if self.nodes <= MAX_NODES_EXACT:
                certificate["exact_after"] = exact_after(matrices) if self._slem_period == 0 else None
        if self.draw is not None:
            certificate["random"] = True
        if self.redraws:
            certificate["redraws"] = self.redraws
        if self.period is None:
            certificate["rounds_examined"] = len(self._rounds)
        if self._expected_slem is not None:
            certificate["expected_slem"] = self._expected_slem
        elif self.period is None and self.mean_slem != self._slem:
            certificate["sampled_slem"] = self.mean_slem
        return certificate

    def problems(self, needs: frozenset[str]) -> tuple[list[str], list[str]]:
        """Errors for missing properties among the `needs` of a strategy, and warnings.

        A W that is not doubly stochastic causes a warning unless the strategy needs certain sums, and an asymmetric W
        is reported only if symmetry is needed.
        """
        unknown = needs - NEEDS
        assert not unknown, f"unknown needs {sorted(unknown)}; known: {sorted(NEEDS)}"
        errors: list[str] = []
        warnings: list[str] = []
        if self.period is None and self._repeat_problems:
            return list(self._repeat_problems), []
        if not self.is_connected:
            (errors if "connected" in needs else warnings).append(
                self._describe_disconnected().with_name("disconnected-nodes")
            )
        sums = needs & {"row_stochastic", "column_stochastic", "doubly_stochastic"}
        for required in sorted(sums):
            if not self._has_property(required):
                errors.append(self._describe_not_stochastic(required))
        if not sums and not self._has_property("doubly_stochastic"):
            warnings.append(self._describe_not_stochastic("doubly_stochastic").with_name("poor-mixing"))
        if "symmetric" in needs and not self._has_property("symmetric"):
            asymmetry = (
                self._describe_field("weights") + f" is not symmetric (W[i, j] differs from W[j, i]); "
                f"use an undirected topology with {PACKAGE}MetropolisHastings"
            )
            asymmetry.kind = "not symmetric"
            errors.append(asymmetry)
        if "static" in needs and self.period != 1:
            errors.append(
                self._describe_field("topology") + f" changes from round to round; "
                f"use a static one such as {PACKAGE}ring"
            )
        if "tree" in needs and not nx.is_tree(self.graph(0).to_undirected(as_view=True)):
            errors.append(
                self._describe_field("topology")
                + f" is not a tree: it has cycles; use {PACKAGE}path, {PACKAGE}star or "
                f"{PACKAGE}binary_tree"
            )
        if self._has_own_weights and not isinstance(self.weights, Own):
            replacement = (
                self._describe_field("weights") + f" replaces this topology's own weights, on which its convergence "
                f"depends; use {PACKAGE}Own"
            )
            warnings.append(replacement.with_name("poor-mixing"))
        for part in ("topology", "weights"):
            for note in _read_notes(getattr(self, part)):
                warnings.append((self._describe_field(part) + f": {note}").with_name("graph-reading"))
        warnings.extend(self._describe_ignored_attributes())
        warnings.extend(self._describe_ignored_labels())
        warnings.extend(self._repeat_problems)  # a period is read once and in order, so a seeded generator works
        if not errors and len(self._component_sizes) == 1 and self._has_property("doubly_stochastic"):
            warnings.extend(self._describe_not_contracting())
        return errors, warnings

    @property
    def _rounds(self) -> range:
        return range(_ROUNDS_WITHOUT_PERIOD if self.period is None else self.period)

    @cached_property
    def _properties(self) -> list[Properties]:
        return [compute_properties(self.matrix(r)) for r in self._rounds]

    @cached_property
    def _spectrum(self) -> Spectrum:
        return spectrum(self.matrix(0))

    @cached_property
    def _slem_period(self) -> float:
        if self.period == 1:
            return self._spectrum.slem
        product = contraction([self.matrix(r) for r in self._rounds])
        return 0.0 if product < TOLERANCE else product

    @property
    def _slem(self) -> float:
        return math.pow(self._slem_period, 1 / len(self._rounds))

    @cached_property
    def _messages(self) -> Sequence[float]:
        """Numbers of rows sent in rounds that are representative of all."""
        if (expected := self._read_declared("expected_messages")) is not None:
            return [expected]
        return self._sampled.messages if self.period is None else [self.messages(r) for r in self._rounds]

    @cached_property
    def _sampled(self) -> _Sample:
        return _sample_rounds(self.matrix, self.nodes)

    @property
    def _expected_slem(self) -> float | None:
        return self._read_declared("expected_slem")

    def _read_declared(self, key: str) -> float | None:
        """An attribute of the topology that holds for its own weights, or for Metropolis-Hastings if it has none."""
        applies = isinstance(self.weights, Own if self._has_own_weights else MetropolisHastings)
        return getattr(self.topology, key, None) if applies else None

    def _has_property(self, key: str) -> bool:
        return all(getattr(of_round, key) for of_round in self._properties)

    @cached_property
    def _union(self) -> Graph:
        if self.period == 1:
            return self.graph(0)
        if isinstance(support := getattr(self.topology, "support", None), nx.Graph):
            return _normalize_graph(support, self._get_node_numbers(support))
        return unite_graphs(map(self.graph, self._rounds), self.nodes)

    @property
    def _has_own_weights(self) -> bool:
        return callable(getattr(self.topology, "matrix", None))

    @property
    def _base_weights(self) -> Weights:
        return self.weights.base if type(self.weights) is Lazy else self.weights

    @cached_property
    def _repeat_problems(self) -> list[str]:
        """A message if the user's code gives two answers for one round."""
        if isinstance(self.topology, nx.Graph) or not self.calls_user_code:
            return []
        problem = (
            " gives different results for the same round, so processes and resumed runs can disagree; keep no state "
            "between calls, and draw from numpy.random.default_rng([seed, round]) or from the global generators of "
            "random, numpy.random and torch, which are seeded for each round"
        )
        rounds = self._rounds[:_ROUNDS_WITHOUT_PERIOD]
        # The second pass runs backward, which also exposes a graph that is kept for several rounds.
        for field, read in (
            ("topology", lambda t: graph_to_adjacency(self._build_graph(t))),
            ("weights", self._build_matrix),
        ):
            first = [read(t) for t in rounds]
            if any((read(t) - first[t]).nnz for t in reversed(rounds)):
                return [(self._describe_field(field) + problem).with_name("not-reproducible")]
        return []

    @cached_property
    def _component_sizes(self) -> list[int]:
        if _is_complete(self._union):
            return [self.nodes]
        _, labels = connected_components(graph_to_adjacency(self._union), directed=True, connection="strong")
        return sorted(np.bincount(labels).tolist(), reverse=True)

    def _describe_field(self, field: str) -> FieldMessage:
        if field == "topology":
            return FieldMessage(field, f"{self.name} with {self.nodes} nodes")
        return FieldMessage(field, f"{_format_class_path(self.weights)} on {self.name} with {self.nodes} nodes")

    def _describe_disconnected(self) -> FieldMessage:
        when = {1: "", None: f" over the first {_ROUNDS_WITHOUT_PERIOD} rounds"}.get(
            self.period, f" over its period of {self.period} rounds"
        )
        sizes = ", ".join(map(str, self._component_sizes[:5])) + (", ..." if len(self._component_sizes) > 5 else "")
        advice = "add edges" if self.draw is None else self.draw.advise_connection()
        return (
            self._describe_field("topology") + f" is not {'strongly ' if self._union.is_directed() else ''}"
            f"connected{when}: {len(self._component_sizes)} components of {sizes} nodes cannot reach a common average; "
            f"{advice}, or use a connected topology such as {PACKAGE}ring{_format_header_hint(self.topology)}"
        )

    def _describe_ignored_labels(self) -> list[str]:
        doubt = self._labels.explain_doubt(self._choose_names(self._labels))
        return [FieldMessage("weights", doubt).with_name("node-order")] if doubt else []

    def _choose_names(self, labels: MatrixLabels) -> Sequence[str]:
        """The names of the clients or of the graph's nodes, whichever the labels match, or have more of."""
        written = {*labels.rows, *labels.columns}

        def rate(names: Sequence[str]) -> tuple[bool, int]:
            return labels.find_order(names) is not None, len(written.intersection(names))

        return max(self._clients, self.node_names, key=rate)

    def _describe_ignored_attributes(self) -> list[str]:
        """A warning if the edges of the user's graph have numbers, and W depends on none of them."""
        if self.name in _WEIGHTED_BUILT_INS or isinstance(self._base_weights, EdgeWeights):
            return []
        graph = self._read_raw_graph(0)
        if not any(any(neighbors.values()) for _, neighbors in graph.adjacency()):  # far faster than listing the edges
            return []
        entries = (entry for *_, data in graph.edges(data=True) for entry in data.items())
        names = sorted({name for name, value in entries if isinstance(value, Real) and value != 1}, key=str)
        if not names or self._uses_attributes(graph, names):
            return []
        if "weight" in names:
            problem = "the weights of its edges are ignored; to mix with them, pass "
            problem += f"mixing={PACKAGE}EdgeWeights()"
        else:
            problem = f"the attributes {names} of its edges are ignored; to mix with one, pass "
            problem += f"mixing={PACKAGE}EdgeWeights({names[0]!r})"
        if graph.is_directed():
            problem += ", with PushSum unless the weights into and out of each node are balanced"
        if list(self._numbers.values()) != list(range(self.nodes)):
            problem += "; row i of a mixing matrix belongs to node i, but networkx lists these nodes in another order"
        return [(self._describe_field("topology") + f": {problem}").with_name("graph-reading")]

    def _uses_attributes(self, graph: Graph, names: list[str]) -> bool:
        """Whether W of round 0 consists of the weights of the edges, or depends on their attributes."""
        W = self.matrix(0)
        if "weight" in names:
            numbers = self._get_node_numbers(graph)
            weighted: list[Any] = list(graph.edges(data="weight", default=1))
            edges = [edge for edge in weighted if isinstance(edge[2], Real)]
            senders, receivers = ([numbers[edge[end]] for edge in edges] for end in (0, 1))
            weights = [float(weight) for *_, weight in edges]
            if np.allclose(W[receivers, senders], weights) or np.allclose(W[senders, receivers], weights):
                return True
        if not _is_user_code(self._base_weights):
            return False
        try:
            with self._seed_user_code(self._base_weights, "weights", 0):
                return bool((restore_float32_sums(as_matrix(self.weights(self.graph(0).copy()))) - W).nnz)
        except Exception:  # the user's function needs the attributes
            return True

    def _describe_not_stochastic(self, required: str) -> FieldMessage:
        details = []
        for axis, name in _SUMS.get(required, ((1, "rows"), (0, "columns"))):
            sums = np.concatenate([np.asarray(self.matrix(r).sum(axis=axis)) for r in self._rounds])
            if abs(sums - 1).max() > TOLERANCE:
                details.append(f"{name} sum to {_format_near_one(sums.min())} ... {_format_near_one(sums.max())}")
        if required == "column_stochastic":
            remedy = f"use {PACKAGE}Push"
        elif not self._union.is_directed():
            remedy = f"use {PACKAGE}MetropolisHastings"
        else:
            remedy = (
                f"use an undirected topology, or one with equal in- and out-degrees ({PACKAGE}exponential), with "
                f"{PACKAGE}MetropolisHastings"
            )
        message = (
            self._describe_field("weights") + f" is not {required.replace('_', ' ')} ({', '.join(details)}), "
            f"so gossip does not preserve the mean of the nodes; {remedy}"
        )
        message.kind = f"not {required}"
        return message

    def _describe_not_contracting(self) -> list[str]:
        # With W >= 0 and a positive diagonal, long products contract even if one period does not.
        if self._has_property("nonnegative") and all((self.matrix(r).diagonal() > 0).all() for r in self._rounds):
            return []
        if min(self._slem_period, self._expected_slem or 1) < 1 - 1e-12:
            return []
        lazy = f"use {PACKAGE}Lazy, or weights with a positive diagonal such as {PACKAGE}MetropolisHastings"
        if self._has_property("nonnegative"):
            cause = "the graph is bipartite or periodic, and nodes without a weight for themselves oscillate"
        else:
            cause = "negative weights amplify differences"
        problem = f" does not contract (slem = {self._slem:.6g} >= 1): {cause}; {lazy}"
        return [(self._describe_field("weights") + problem).with_name("poor-mixing")]

    def _get_or_build[T](
        self,
        cache: OrderedDict[int, T],
        round: int,  # noqa: A002
        build: Callable[[int], T],
        capacity: int,
    ) -> T:
        key = round if self.period is None else round % self.period
        if key not in cache:
            cache[key] = build(key)
            while self.period is None and len(cache) > capacity:
                cache.popitem(last=False)
        return cache[key]

    def _build_graph(self, round: int) -> Graph:  # noqa: A002
        graph = self._read_raw_graph(round)
        if not isinstance(graph, nx.Graph):
            problem = f"{self.name}: graph({round}) must be a networkx graph, got {type(graph).__name__}"
            raise ValueError(FieldMessage("topology", problem))
        if graph.number_of_nodes() != self.nodes:
            raise ValueError(self._describe_wrong_size(graph))
        if not self._numbers:
            self._numbers = number_nodes(graph)
            self.node_names = _list_node_names(graph, self._numbers)
        return _normalize_graph(graph, self._get_node_numbers(graph))

    def _read_raw_graph(self, round: int) -> Any:  # noqa: A002
        if isinstance(self.topology, nx.Graph):
            return self.topology
        with self._seed_user_code(self.topology, "topology", round):
            return self.topology.graph(round)

    def _read_raw_matrix(self, round: int) -> Any:  # noqa: A002
        if isinstance(self.weights, Own) and self._has_own_weights:
            # The random numbers of graph(round), so both methods can draw the same graph.
            with self._seed_user_code(self.topology, "topology", round):
                return self.topology.matrix(round)
        graph = self.graph(round)
        is_user_function = _is_user_code(self._base_weights) and self.name not in _WEIGHTED_BUILT_INS
        if is_user_function or isinstance(self._base_weights, EdgeWeights):
            raw_graph = self._read_raw_graph(round)
            graph = _restore_attributes(graph, raw_graph, self._get_node_numbers(raw_graph))
        with self._seed_user_code(self._base_weights, "weights", round):
            return self.weights(graph)

    def _seed_user_code(self, part: object, field: str, round: int) -> AbstractContextManager[None]:  # noqa: A002
        return seeded(self.seed, None, f"{field} of round {round}") if _is_user_code(part) else nullcontext()

    def _get_node_numbers(self, graph: Graph) -> dict[Hashable, int]:
        """Numbers of the nodes; named nodes keep those of round 0."""
        return self._numbers if self._numbers.keys() == set(graph) else number_nodes(graph)

    def _describe_wrong_size(self, graph: Graph) -> str:
        count = graph.number_of_nodes()
        generator = self.name.rpartition(".")[2]
        suggested = None if self.name.startswith(PACKAGE) else _suggest_topology(generator, graph, self.nodes)
        message = FieldMessage(
            "topology", f"{self.name} has {count} nodes but {spell_setting('network.nodes')} is {self.nodes}"
        )
        message += _format_header_hint(graph)
        if suggested is None:
            return (
                message
                + f"; set {spell_setting('network.nodes')} to {count}, or use a topology that takes the number of nodes"
            )
        return message + f"; use {PACKAGE}{suggested}, which takes the number of nodes"

    def _build_matrix(self, round: int) -> Matrix:  # noqa: A002
        graph = self.graph(round)
        if round and type(self.weights) in _WEIGHTS_BY_DEGREES:  # they fit any graph, and the checks take as long
            return restore_float32_sums(self.weights(graph))
        try:
            given = self._read_raw_matrix(round)
            labels = MatrixLabels.of(given)
            W = restore_float32_sums(labels.align_columns(as_matrix(given)))
        except ValueError as error:
            raise ValueError(self._describe_field("weights") + f": {error}") from error
        if W.shape != (self.nodes, self.nodes):
            raise ValueError(
                self._describe_field("weights") + f": W must have shape ({self.nodes}, {self.nodes}), got {W.shape}"
            )
        labels = getattr(self._base_weights, "_matrix_labels", labels)  # those of a file
        if round == 0:
            self._labels = labels
        names = self._choose_names(labels)
        if rows := labels.find_order(names):
            W = as_matrix(W[rows][:, labels.find_column_order(names) or rows])
        stray = _find_stray_entry(W, graph)
        if stray is None:
            return W
        i, j = stray
        if rows:
            problem = f"row {names[i]!r} gives weight to {names[j]!r}, which does not send to it in round {round}"
            raise ValueError(self._describe_field("weights") + f": {problem}; give weight to neighbors only")
        raw_graph = self._read_raw_graph(round)
        order = np.argsort([self._get_node_numbers(raw_graph)[node] for node in raw_graph])
        reordered = as_matrix(W[order][:, order])  # what nx.to_numpy_array has
        if _find_stray_entry(reordered, graph) is None:
            if labels.rows == labels.columns == tuple(map(str, raw_graph)):  # they are followed, so nothing is in doubt
                self._labels = MatrixLabels()
            return reordered
        raise ValueError(
            self._describe_field("weights") + f": W[{i}, {j}] is not zero, but node {j} does not send to node {i} "
            f"in round {round}; give weight to neighbors only"
        )


def unite_graphs(graphs: Iterable[Graph], nodes: int) -> Graph:
    """The graph with all edges of normalized graphs; directed if one of them is."""
    union: Graph = nx.empty_graph(nodes)
    for graph in graphs:
        if graph.is_directed() and not union.is_directed():
            union = union.to_directed()
        union.add_edges_from((graph.to_directed(as_view=True) if union.is_directed() else graph).edges())
    return union


def messages(W: Matrix) -> int:
    """Number of rows sent in an exchange: the off-diagonal entries of W."""
    return int(W.nnz - np.count_nonzero(W.diagonal()))


def check_growth(path: str, params: Mapping[str, object], nodes: int) -> None:
    """Rejects topologies that would fill the memory before their size can be compared with `nodes`.

    Raises:
        ValueError: For a networkx generator of 2^n or more nodes, a long edge list with more than `nodes` nodes, and
            a graph with too many edges.

    >>> check_growth("networkx.hypercube_graph", {}, 64)
    Traceback (most recent call last):
    ValueError: networkx.hypercube_graph(n) has at least 2^n nodes, here n is 64; use gossipsim.network.hypercube
    """
    if path == f"{PACKAGE}edge_list" and isinstance(file := params.get("path"), str):
        from gossipsim.network.graph_files.reading import check_node_count

        check_node_count(file, nodes)
    check_edge_count(path, params, nodes)
    n = params.get("n", nodes)
    module, _, name = path.rpartition(".")
    if module.partition(".")[0] != "networkx" or name not in _EXPONENTIAL_GENERATORS:
        return
    if isinstance(n, int) and n > _LARGEST_EXPONENT:
        suggested = find_topology_family(path)
        use = f"; use {PACKAGE}{suggested.in_package}" if suggested else ""
        raise ValueError(f"{path}(n) has at least 2^n nodes, here n is {n}{use}")


def _suggest_topology(generator: str, graph: Graph, nodes: int) -> str | None:
    """The function of this package to suggest if a networkx `generator` returned a graph of another size."""
    if (family := find_topology_family(generator)) and generator != family.in_package:
        return family.in_package
    count = graph.number_of_nodes()  # the generator is unknown, so the shape decides
    if count == nodes + 1 and max(dict(graph.degree).values()) == nodes and graph.number_of_edges() == nodes:
        return "star"
    if nodes < 64 and count == 1 << nodes and graph.number_of_edges() * 2 == nodes * count:
        return "hypercube"
    if count == nodes**2 and max(dict(graph.degree).values()) <= 4:
        return "grid"
    return None


def _read_period(topology: object) -> int | None:
    period = getattr(topology, "period", None)
    if period is not None and (isinstance(period, bool) or not isinstance(period, int) or period < 1):
        problem = f"{_format_class_path(topology)}.period must be a positive integer or None, got {period!r}"
        raise ValueError(FieldMessage("topology", problem))
    return period


def _format_class_path(part: Any) -> str:
    """The class path of a class, a function or an object; the public one for those of this package."""
    definition = part if hasattr(part, "__qualname__") else type(part)
    module = str(definition.__module__)
    package = PACKAGE.rstrip(".")
    return f"{package if module.startswith(package) else module}.{definition.__qualname__}"


def _read_notes(part: object) -> list[str]:
    """Notes of a topology or weights read from a file: the attribute `notes`, for graphs in ``graph.graph``."""
    if not hasattr(part, "notes"):
        part = getattr(part, "support", part)
    notes = part.graph.get("notes") if isinstance(part, nx.Graph) else getattr(part, "notes", None)
    return notes if isinstance(notes, list) else []


def _format_near_one(total: float) -> str:
    """A sum with four digits, or as many as it takes to differ from 1."""
    return next((text for digits in range(4, 11) if float(text := f"{total:.{digits}g}") != 1), "1")


def _list_node_names(graph: Graph, numbers: dict[Hashable, int]) -> list[str]:
    """The name of each node, by its number. Empty if the numbers are the names."""
    nodes = sorted(numbers, key=numbers.__getitem__)
    names = [str(graph.nodes[node].get("name", node)) for node in nodes]
    if names != list(map(str, range(len(names)))):
        return names
    # GML numbers its nodes, and has their names as labels. Labels that repeat are classes.
    labels = [graph.nodes[node].get("label") for node in nodes]
    words = [label for label in labels if isinstance(label, str) and not label.isdecimal()]
    return words if len(set(words)) == len(nodes) else []


def _normalize_graph(graph: Graph, numbers: dict[Hashable, int]) -> Graph:
    """The graph with renumbered nodes, without self-loops, duplicate edges and attributes."""
    if not graph.is_directed() and _is_complete(graph) and _is_in_order(graph, numbers):
        return complete(len(numbers))
    build = build_directed if graph.is_directed() else build_undirected
    return build(len(numbers), ((numbers[u], numbers[v]) for u, v in graph.edges() if u != v))


def _is_complete(graph: Graph) -> bool:
    """Whether every node sends to all others, and not to itself."""
    return all(len(neighbors) == len(graph) - 1 and node not in neighbors for node, neighbors in graph.adjacency())


def _is_in_order(graph: Graph, numbers: dict[Hashable, int]) -> bool:
    """Whether a complete graph lists its nodes and their neighbors by number. Draws of edges depend on that order."""
    nodes = sorted(numbers, key=numbers.__getitem__)
    return all(list(neighbors) == nodes[:k] + nodes[k + 1 :] for k, (_, neighbors) in enumerate(graph.adjacency()))


def _restore_attributes(normalized: Graph, graph: Graph, numbers: dict[Hashable, int]) -> Graph:
    """A copy of the normalized graph with the attributes of `graph`. Renamed nodes get the attribute `name`."""
    edges = [(numbers[u], numbers[v], data) for u, v, data in graph.edges(data=True)]
    restored = normalized.copy()
    if all(data.keys() <= {"weight"} and np.all(data.get("weight", 1) == 1) for *_, data in edges):
        # Without values, self-loops and parallel edges would only distort the degrees.
        edges = [edge for edge in edges if normalized.has_edge(*edge[:2])]
    elif graph.is_multigraph():
        restored = nx.empty_graph(len(numbers), nx.MultiDiGraph if graph.is_directed() else nx.MultiGraph)
    restored.add_edges_from(edges)
    restored.graph.update(graph.graph)
    for node, data in graph.nodes(data=True):
        if node != numbers[node]:
            restored.nodes[numbers[node]]["name"] = node
        restored.nodes[numbers[node]].update(data)
    return restored


def _is_user_code(part: object) -> bool:
    """Whether a topology or weights run code from outside of this package."""
    if isinstance(part, nx.Graph):
        return False
    return hasattr(part, "wraps_user_code") or not _format_class_path(part).startswith("gossipsim.")


def _find_stray_entry(W: Matrix, graph: Graph) -> tuple[int, int] | None:
    """A nonzero entry (i, j) of W although j does not send to i, or None."""
    if _is_complete(graph):
        return None
    listeners = dict(graph.adjacency())
    receivers = np.repeat(np.arange(W.shape[0]), np.diff(W.indptr))
    entries = zip(receivers.data, W.indices.data, strict=True)  # Python integers, without a list of them
    return next(((i, j) for i, j in entries if i != j and i not in listeners[j]), None)


def _find_max_degree(graph: Graph) -> int:
    """The largest degree of a normalized graph; for directed graphs the larger of in- and out-degree."""
    sides = (graph.pred, graph.succ) if isinstance(graph, nx.DiGraph) else (graph.adj,)
    return max(len(neighbors) for side in sides for neighbors in side.values())


@dataclass(frozen=True)
class _Sample:
    """Statistics of the first rounds of a network without a period.

    Attributes:
        messages: Number of rows sent in each round.
        slem: Contraction of sqrt(consensus) per round in the mean square; None for more than `DENSE_LIMIT` nodes.
    """

    messages: list[int]
    slem: float | None


def _count_sampled_rounds(nodes: int) -> int:
    return min(_MAX_SAMPLED_ROUNDS, max(_MIN_SAMPLED_ROUNDS, _SAMPLED_NODE_ROUNDS // nodes))


def _sample_rounds(matrix: Callable[[int], Matrix], nodes: int) -> _Sample:
    """Statistics of the first 16 to 256 rounds, which take about a second.

    In expectation, a round multiplies the squared distance to the mean by at most the largest eigenvalue of
    E[(W - J)^T (W - J)], J = 11^T/n (Boyd, Ghosh, Prabhakar & Shah, "Randomized Gossip Algorithms", 2006). The mean
    over some rounds overestimates it, because its eigenvector is the direction in which just these rounds were slow. So
    the eigenvectors of the even rounds are tried on the odd ones, and the other way round.
    """
    sent, dense = [], nodes <= DENSE_LIMIT
    squares = np.zeros((2, nodes, nodes)) if dense else None
    rounds = _count_sampled_rounds(nodes)
    for t in range(rounds):
        W = matrix(t)
        sent.append(messages(W))
        if squares is not None:
            deviation = W.toarray() - 1 / nodes
            squares[t % 2] += deviation.T @ deviation * 2 / rounds
    if squares is None:
        return _Sample(sent, None)
    slowest = [eigh(square, subset_by_index=[nodes - 1, nodes - 1])[1][:, 0] for square in squares]
    factors = [float(x @ square @ x) for x, square in zip(slowest, squares[::-1], strict=True)]
    return _Sample(sent, math.sqrt(max(0.0, sum(factors) / 2)))


def _format_header_hint(topology: object) -> str:
    """The hint about the header of a graph from a file, to be appended to an error."""
    hint = topology.graph.get("header_hint") if isinstance(topology, nx.Graph) else None
    return f"; {hint}" if hint else ""
