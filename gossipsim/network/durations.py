"""Models of computing times, latencies and bandwidths, for the parameters of Links.

A model returns one number per node for a local step (seconds), or one per message (latency in seconds, or bandwidth in
bytes per second). Messages have the value of their sender if a model has one per node. A plain number means
:class:`Constant`. Random models draw a new value for every step and message, from the run's seed.
"""

from __future__ import annotations

import copy
import functools
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self, cast

import numpy as np

from gossipsim.network.clock import EdgeModel, Ids, Mask, NodeModel, Seconds
from gossipsim.spec.ranges import NonNegative, Positive, Probability
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.utils.spelling import spell_value
from gossipsim.utils.streams import draws

if TYPE_CHECKING:
    from gossipsim.network.graph_files.measurements import Measurements

FindNode = Callable[[Any], int | None]
"""Turns a name or a position into the number of a run's node, or into None to leave the node out."""


UNITS = {"s": 1.0, "ms": 1e-3, "Mbit/s": 1e6 / 8, "Gbit/s": 1e9 / 8}
"""The size of each unit in seconds, or in bytes per second."""


@checked
class Constant:
    """The same value for all nodes and messages.

    Args:
        value: Seconds, or bytes per second; >= 0.
    """

    def __init__(self, value: NonNegative) -> None:
        self.value = float(value)

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        return np.full(len(steps), self.value)

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return np.full(len(senders), self.value)


@checked
class LogNormal:
    """Log-normal: exp(log(median) + sigma z) with z standard normal. The mean is median exp(sigma^2/2).

    Args:
        median: Median, > 0.
        sigma: Standard deviation of the logarithm, >= 0.
    """

    def __init__(self, median: Positive, sigma: NonNegative) -> None:
        self.median, self.sigma = median, sigma

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        return rng.lognormal(math.log(self.median), self.sigma, len(steps))

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return rng.lognormal(math.log(self.median), self.sigma, len(senders))


@checked
class Exponential:
    """Exponential distribution, like the time between events of a Poisson process.

    Args:
        mean: Mean, >= 0.
    """

    def __init__(self, mean: NonNegative) -> None:
        self.mean = mean

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        return rng.exponential(self.mean, len(steps))

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return rng.exponential(self.mean, len(senders))


class Table:
    """The base of models with values for each site.

    Attributes:
        site_names: The names of the sites, by which a run finds its nodes. Empty: node i has position i.
        had_gaps: Whether it was given with empty cells.
        label_warnings: Warnings about ignored labels.
        unsorted_labels: Integer labels as they were written, if the table was sorted by them.
        client_ids: Numbers that name the sites only if the clients have exactly these names.
    """

    site_names: tuple[str, ...] = ()
    had_gaps = False
    label_warnings: tuple[str, ...] = ()
    unsorted_labels: tuple[str, ...] = ()
    client_ids: tuple[str, ...] = ()

    def select(self, sites: list[int]) -> Self:
        """A copy whose site i is ``sites[i]``."""
        selected = copy.copy(self)
        if self.site_names:
            selected.site_names = tuple(self.site_names[site] for site in sites)
        selected._keep_values(sites)
        return selected

    def has_positions(self) -> bool:
        """Whether the user has put the sites in an order."""
        return True

    def list_values_by_site(self) -> Seconds:
        """A matrix with one row of values per site."""
        raise NotImplementedError

    def list_values(self) -> Seconds:
        """All values of nodes, or between them, as a vector."""
        raise NotImplementedError

    def _keep_values(self, sites: list[int]) -> None:
        raise NotImplementedError

    def _set_names(self, labels: Iterable[object]) -> None:
        names = to_names(labels)
        if names and len(set(names)) == len(names):  # labels that repeat, such as regions, identify no site
            self.site_names = names


@keeps_arguments
class PerNode(Table):
    """One value per node. Messages have the value of their sender.

    Args:
        values: One value per node, >= 0: a list, an array or a tensor, or a dict or Series with the nodes' names.
            Integers in the index of a Series count only if they are exactly the clients' names.
    """

    def __init__(self, values: Sequence[float] | Mapping[str, float] | Mapping[int, float]) -> None:
        from gossipsim.utils.files.cells import split_numbers

        labels = list(values.keys()) if hasattr(values, "keys") else []
        names = list(map(str, labels))
        are_texts = all(isinstance(label, str) for label in labels)
        are_positions = set(names) == set(map(str, range(len(names))))
        if isinstance(values, Mapping) or (labels and are_texts and are_positions):
            by_name = {str(label): value for label, value in cast("Any", values).items()}
            names = sorted(by_name, key=lambda name: (split_numbers(name), name))  # runs' keys ignore a dict's order
            values = [by_name[name] for name in names]
            self._set_names(names)
            if are_positions:
                self.client_ids = tuple(names)
        elif are_texts:
            self._set_names(names)
        elif to_names(names):  # the numbers in the index of a Series may also be those of its rows
            self.client_ids = tuple(names)
        self._values: Seconds = np.array([_check_number("values", _to_python(value)) for value in values])

    def has_positions(self) -> bool:
        return not isinstance(vars(self).get("arguments", {}).get("values"), Mapping)

    def list_values_by_site(self) -> Seconds:
        return self._values[:, None]

    def list_values(self) -> Seconds:
        return self._values

    def _keep_values(self, sites: list[int]) -> None:
        self._values = self._values[sites]

    def check(self, nodes: int) -> None:
        if not self.site_names and len(self._values) != nodes:
            raise ValueError(f"PerNode has {len(self._values)} values for {nodes} nodes; give one per node")

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        return self._values

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return self._values[senders]


@keeps_arguments
@checked
class PerEdge(Table):
    """One value per direction of an edge: entry [u, v] of a matrix applies to messages from node u to node v.

    Labels are matched with the names of the nodes. Pairs that no message uses may be missing. If no pair has both
    directions, each value applies to both. A filled diagonal is the link between each node and a server.

    Args:
        matrix: N rows of N numbers >= 0, or a data frame: a labeled matrix, or one row per pair with the columns
            sender, receiver and value.
        path: File with such a table, instead of `matrix`: ``.npy``, or text such as ``.csv``. Relative paths start in
            the working directory.
        unit: Unit of the values. null: seconds, or bytes per second.
        round_trip: Whether the values are pings, of which a message takes half.
    """

    is_mirrored = False

    def __init__(
        self,
        matrix: Sequence[Sequence[float | None]] | None = None,
        path: str | None = None,
        unit: Literal["s", "ms", "Mbit/s", "Gbit/s"] | None = None,
        round_trip: bool = False,
    ) -> None:
        if (matrix is None) == (path is None):
            raise ValueError("PerEdge takes one of matrix and path")
        measurements = _read_matrix(matrix) if path is None else _read_file(path, by_pairs=True)
        self.matrix = _to_table("matrix" if path is None else "path", measurements.matrix)
        self._set_names(measurements.names)
        self.label_warnings = measurements.warnings
        self.unsorted_labels = measurements.unsorted_labels
        if np.isnan(self.matrix).any():
            self._fill_gaps()
        self.given_unit = unit  # a subclass may have its own `unit`
        if unit is not None:
            self.matrix *= UNITS[unit]
        self.round_trip = round_trip
        if round_trip:
            self.matrix /= 2

    def _fill_gaps(self) -> None:
        """Sets an incomplete diagonal to zero, and mirrors a table that has each pair in one direction only."""
        if self.matrix.shape[0] != self.matrix.shape[1]:
            return  # `check` reports it
        self.had_gaps = True
        if np.isnan(self.matrix.diagonal()).any():
            np.fill_diagonal(self.matrix, 0)
        is_known = ~np.isnan(self.matrix)
        if not np.triu(is_known & is_known.T, 1).any():
            self.is_mirrored = True
            self.matrix = np.where(is_known, self.matrix, self.matrix.T)

    def list_values_by_site(self) -> Seconds:
        return self.matrix

    def list_values(self) -> Seconds:
        values: Seconds = self.matrix[np.eye(*self.matrix.shape) == 0]
        return values[~np.isnan(values)]

    def _keep_values(self, sites: list[int]) -> None:
        self.matrix = self.matrix[np.ix_(sites, sites)]

    def check(self, nodes: int) -> None:
        if not self.site_names and self.matrix.shape != (nodes, nodes):
            raise ValueError(
                f"PerEdge has a matrix of shape {self.matrix.shape} for {nodes} nodes; give a row and a column per node"
            )

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return self.look_up(senders, receivers)

    def look_up(self, senders: Ids, receivers: Ids) -> Seconds:
        """The value of each message. Raises ValueError if one is missing."""
        values = self.matrix[senders, receivers]
        missing = np.flatnonzero(np.isnan(values))
        if missing.size:
            pair = f"from {self.name_site(senders[missing[0]])} to {self.name_site(receivers[missing[0]])}"
            others = f", nor for {missing.size - 1} more" if missing.size > 1 else ""
            raise ValueError(f"PerEdge has no value for the message {pair}{others}; add the pairs that the method uses")
        return values

    def name_site(self, site: int) -> str:
        """A site in a message."""
        if self.site_names:
            return self.site_names[site]
        return f"node {site}"


@keeps_arguments
class Trace(Table):
    """Measured values: column i belongs to node i, row k to the node's k-th step or to the k-th exchange.

    The rows repeat after the last one. Messages have the value of their sender. Headings are matched with the names of
    the nodes. A last column of remarks is ignored.

    Args:
        path: File with numbers >= 0: ``.npy`` (timedelta64 is converted to seconds), or a text table such as ``.csv``
            with one row per line. Relative paths start in the working directory.
    """

    def __init__(self, path: str) -> None:
        measurements = _read_file(path, by_pairs=False)
        self.matrix = _to_table("path", measurements.matrix)
        self._set_names(measurements.names)

    def list_values_by_site(self) -> Seconds:
        return self.matrix.T

    def list_values(self) -> Seconds:
        return self.matrix.ravel()

    def _keep_values(self, sites: list[int]) -> None:
        self.matrix = self.matrix[:, sites]

    def check(self, nodes: int) -> None:
        if not self.site_names and self.matrix.shape[1] != nodes:
            raise ValueError(f"Trace has {self.matrix.shape[1]} columns for {nodes} nodes; give one per node")

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        return self.matrix[steps % len(self.matrix), np.arange(len(steps))]

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        row: Seconds = self.matrix[exchange % len(self.matrix)]
        return row[senders]


@keeps_arguments
@checked
class Stragglers:
    """Some nodes are slow, always or in random steps.

    Args:
        base: Seconds per normal step, or a model.
        nodes: Names or numbers of the slow nodes. null: `fraction` of them, or all nodes if that is null, too.
        fraction: Fraction of slow nodes, rounded to a whole number and chosen at random with `seed`.
        slowdown: Factor by which a slow step takes longer, > 0.
        probability: Probability that a step of a slow node is slow.
        seed: Seed for choosing the slow nodes, which are the same for all seeds of an experiment.
    """

    def __init__(
        self,
        base: float | NodeModel = 1.0,
        nodes: Sequence[int | str] | None = None,
        fraction: Probability | None = None,
        slowdown: Positive = 10.0,
        probability: Probability = 1.0,
        seed: int = 0,
    ) -> None:
        if nodes is not None and fraction is not None:
            raise ValueError("Stragglers takes one of nodes and fraction")
        if isinstance(nodes, str):
            raise ValueError(f'nodes must be a list, such as ["{nodes}"]')
        self._base, self._nodes, self._fraction = to_node_model("base", base), nodes, fraction
        self._slowdown, self._probability, self._seed = slowdown, probability, seed

    @property
    def base_model(self) -> NodeModel:
        """The model of normal steps."""
        return self._base

    def list_node_groups(self) -> list[Sequence[int | str]]:
        """The lists of slow nodes, including the base model's."""
        groups = [] if self._nodes is None else [self._nodes]
        if isinstance(self._base, Stragglers):
            groups += self._base.list_node_groups()
        return groups

    def renumber(self, base: NodeModel, find_node: FindNode) -> Self:
        """A copy with this model of normal steps, in which the slow node i is ``find_node(i)``."""
        renumbered = copy.copy(self)
        renumbered._base = base
        if self._nodes is not None:
            renumbered._nodes = renumber_nodes(self._nodes, find_node)
        return renumbered

    def check(self, nodes: int) -> None:
        for node in self._nodes or ():
            if not isinstance(node, str) and not 0 <= node < nodes:
                raise ValueError(f"Stragglers has nodes {list(self._nodes or ())}, but they are 0 ... {nodes - 1}")
        check_size(self._base, nodes)

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        seconds = self._base.of_nodes(steps, rng)
        if self._nodes is None:
            stragglers = _draw_stragglers(len(steps), 1.0 if self._fraction is None else self._fraction, self._seed)
        else:
            stragglers = np.zeros(len(steps), dtype=bool)
            stragglers[require_numbers(self._nodes)] = True
        slow = stragglers & (rng.random(len(steps)) < self._probability)
        return np.where(slow, self._slowdown * seconds, seconds)


def is_site_table(model: object) -> bool:
    """Whether a model is a table of sites. A subclass with its own `check` has another layout, such as by region."""
    return getattr(type(model), "check", None) in (PerNode.check, PerEdge.check, Trace.check)


def renumber_nodes(nodes: Iterable[int | str], find_node: FindNode) -> list[int]:
    """The numbers of these nodes in a run."""
    return [number for number in map(find_node, nodes) if number is not None]


def require_numbers(nodes: Iterable[int | str]) -> list[int]:
    """The nodes as a list. Raises ValueError for a name that no run has replaced with a number."""
    numbers = []
    for node in nodes:
        if isinstance(node, str):
            raise ValueError(f"the name {node!r} works only directly in the links of a run; give the node's number")
        numbers.append(node)
    return numbers


def to_names(labels: Iterable[object]) -> tuple[str, ...]:
    """Labels as the names of nodes. Empty for 0, 1, 2, ..., which are their numbers."""
    names = tuple(map(str, labels))
    return () if names == tuple(map(str, range(len(names)))) else names


def to_node_model(name: str, value: float | NodeModel) -> NodeModel:
    """A model of local steps: `value`, or a constant number of seconds.

    Raises:
        ValueError: If `value` is neither; the message starts with `name`.
    """
    return _to_model(name, value, "of_nodes", "steps such as Stragglers")


def to_edge_model(name: str, value: float | EdgeModel) -> EdgeModel:
    """A model of messages: `value`, or a constant.

    Raises:
        ValueError: If `value` is neither; the message starts with `name`.
    """
    if isinstance(value, str) and Path(value).suffix[1:].isalpha():
        unit = {"latency": {"unit": "ms"}, "bandwidth": {"unit": "Mbit/s"}}.get(name, {})
        spec = json.dumps({"class": "PerEdge", "params": {"path": value, **unit}})
        raise ValueError(f"{name} must be a number or a model of messages; for a file, write {spec}")
    return _to_model(name, value, "of_edges", "messages such as PerEdge")


def to_bandwidth_model(name: str, value: float | EdgeModel | None) -> EdgeModel | None:
    """A model of bandwidths: `value`, or a constant in bytes per second; None: unlimited.

    Raises:
        ValueError: If `value` is neither, or 0.
    """
    if value == 0:
        raise ValueError(f"{name} must be above 0, got 0; {spell_value(None)} means unlimited")
    return None if value is None else to_edge_model(name, value)


def check_size(model: object, nodes: int) -> None:
    """Calls the model's ``check(nodes)``, if it has one.

    Raises:
        ValueError: If the model is for another number of nodes.
    """
    check = getattr(model, "check", None)
    if check is not None:
        check(nodes)


@functools.cache
def _draw_stragglers(nodes: int, fraction: float, seed: int) -> Mask:
    """Mask of a random fraction of the nodes."""
    slow = np.zeros(nodes, dtype=bool)
    slow[draws(seed, "stragglers", 0).permutation(nodes)[: round(fraction * nodes)]] = True
    return slow


def _to_model[Model: (NodeModel, EdgeModel)](
    name: str, value: float | Model, method: str, kind: str
) -> Constant | Model:
    """A constant for a number, or else `value`, which must have this method."""
    if isinstance(value, int | float):
        return Constant(_check_number(name, value))
    if not hasattr(value, method):
        given = repr(value) if isinstance(value, str) else type(value).__name__
        raise ValueError(f"{name} must be a number or a model of {kind}, got {given}")
    return value


def _check_number(name: str, value: float) -> float:
    """Validates a finite number >= 0."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ValueError(f"{name} must be a number >= 0, got {value!r}")
    return float(value)


def _to_python(value: Any) -> Any:
    """An array, a tensor or one of their entries as Python's numbers."""
    return value.tolist() if hasattr(value, "tolist") else value


def _read_matrix(matrix: Any) -> Measurements:
    """The values and the labels of a matrix or a data frame."""
    from gossipsim.network.graph_files.measurements import Measurements, read_frame

    if isinstance(matrix, str | Path):
        raise ValueError(f"matrix: expected a table; for a file, write path={str(matrix)!r}")
    if hasattr(matrix, "iloc"):
        return read_frame(matrix)
    if hasattr(matrix, "detach"):  # a tensor, which may be on a GPU or of a type that numpy lacks
        matrix = matrix.detach().cpu().double().numpy()
    return Measurements(matrix, ())


def _read_file(path: str, *, by_pairs: bool) -> Measurements:
    """The values and the labels in a file."""
    from gossipsim.utils.files.paths import resolve_spelling

    file = Path(resolve_spelling(path))
    stat = file.stat() if file.is_file() else None
    state = () if stat is None else (stat.st_ino, stat.st_size, stat.st_mtime_ns)
    try:
        return _read_cached(str(path), by_pairs, state)
    except ValueError as error:
        raise ValueError(f"path: no table of numbers in {error}") from error


@functools.lru_cache(maxsize=4)
def _read_cached(path: str, by_pairs: bool, state: tuple[int, ...]) -> Measurements:
    """The contents of a file, cached per process while the `state` of the file does not change."""
    from gossipsim.network.graph_files.measurements import Measurements, read_file
    from gossipsim.utils.files.numbers import read_numbers

    return read_file(path) if by_pairs else Measurements(*read_numbers(path, ignores_remarks=True))


def _to_table(name: str, values: object) -> Seconds:
    """A new matrix of numbers >= 0, with NaN for missing and infinite ones."""
    try:
        table = np.array(values, dtype=np.float64)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name}: expected rows of equal length: {error}") from error
    if table.ndim != 2 or not table.size:
        raise ValueError(f"{name}: expected a table with two dimensions, got shape {table.shape}")
    if (table < 0).any():
        row, column = np.argwhere(table < 0)[0]
        raise ValueError(f"{name}: row {row}, column {column} is {table[row, column]}, expected numbers >= 0")
    table[np.isinf(table)] = np.nan
    return table
