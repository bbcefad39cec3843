"""Models of computing times, latencies and bandwidths, for the parameters of Links.

A model returns one number per node for a local step (seconds), or one per message (latency in seconds, or bandwidth in
bytes per second). Messages have the value of their sender if a model has one per node. A plain number means
:class:`Constant`. Random models draw a new value for every step and message, from the run's seed.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import numpy as np

from gossipsim.network.clock import EdgeModel, Ids, Mask, NodeModel, Seconds
from gossipsim.spec import checked, keeps_arguments
from gossipsim.spec.ranges import NonNegative, Positive, Probability
from gossipsim.utils.spelling import spell_value
from gossipsim.utils.streams import draws

_Model = TypeVar("_Model", NodeModel, EdgeModel)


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


@keeps_arguments
class PerNode:
    """One value per node. Messages have the value of their sender.

    Args:
        values: One value per node, >= 0.
    """

    def __init__(self, values: Sequence[float]) -> None:
        self._values: Seconds = np.array([_check_number("values", value) for value in values])

    def check(self, nodes: int) -> None:
        if len(self._values) != nodes:
            raise ValueError(f"PerNode has {len(self._values)} values for {nodes} nodes; give one per node")

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        return self._values

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return self._values[senders]


@keeps_arguments
class PerEdge:
    """One value per direction of an edge: entry [u, v] of a matrix applies to messages from node u to node v.

    The diagonal applies to the link between a node and a server. Entries without an edge in the graph are ignored.

    Args:
        matrix: N rows of N numbers >= 0.
        path: File with the matrix, instead of `matrix`: ``.npy``, or a text table such as ``.csv`` with one row per
            line. Relative paths start in the working directory.
    """

    def __init__(self, matrix: Sequence[Sequence[float]] | None = None, path: str | None = None) -> None:
        if (matrix is None) == (path is None):
            raise ValueError("PerEdge takes one of matrix and path")
        self.matrix = _to_table("matrix", matrix) if path is None else _read_table(path, square=True)

    def check(self, nodes: int) -> None:
        if self.matrix.shape != (nodes, nodes):
            raise ValueError(
                f"PerEdge has a matrix of shape {self.matrix.shape} for {nodes} nodes; give a row and a column per node"
            )

    def of_edges(self, senders: Ids, receivers: Ids, exchange: int, rng: np.random.Generator) -> Seconds:
        return self.matrix[senders, receivers]


@keeps_arguments
class Trace:
    """Measured values: column i belongs to node i, row k to the node's k-th step or to the k-th exchange.

    The rows repeat after the last one. Messages have the value of their sender.

    Args:
        path: File with numbers >= 0: ``.npy`` (timedelta64 is converted to seconds), or a text table such as ``.csv``
            with one row per line. Relative paths start in the working directory.
    """

    def __init__(self, path: str) -> None:
        self.matrix = _read_table(path, square=False)

    def check(self, nodes: int) -> None:
        if self.matrix.shape[1] != nodes:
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
        nodes: The slow nodes. null: `fraction` of them, or all nodes if that is null, too.
        fraction: Fraction of slow nodes, rounded to a whole number and chosen at random with `seed`.
        slowdown: Factor by which a slow step takes longer, > 0.
        probability: Probability that a step of a slow node is slow.
        seed: Seed for choosing the slow nodes, which are the same for all seeds of an experiment.
    """

    def __init__(
        self,
        base: float | NodeModel = 1.0,
        nodes: Sequence[int] | None = None,
        fraction: Probability | None = None,
        slowdown: Positive = 10.0,
        probability: Probability = 1.0,
        seed: int = 0,
    ) -> None:
        if nodes is not None and fraction is not None:
            raise ValueError("Stragglers takes one of nodes and fraction")
        self._base, self._nodes, self._fraction = to_node_model("base", base), nodes, fraction
        self._slowdown, self._probability, self._seed = slowdown, probability, seed

    def check(self, nodes: int) -> None:
        for node in self._nodes or ():
            if not 0 <= node < nodes:
                raise ValueError(f"Stragglers has nodes {list(self._nodes or ())}, but they are 0 ... {nodes - 1}")
        check_size(self._base, nodes)

    def of_nodes(self, steps: Ids, rng: np.random.Generator) -> Seconds:
        seconds = self._base.of_nodes(steps, rng)
        if self._nodes is None:
            stragglers = _draw_stragglers(len(steps), 1.0 if self._fraction is None else self._fraction, self._seed)
        else:
            stragglers = np.zeros(len(steps), dtype=bool)
            stragglers[list(self._nodes)] = True
        slow = stragglers & (rng.random(len(steps)) < self._probability)
        return np.where(slow, self._slowdown * seconds, seconds)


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


def _to_model(name: str, value: float | _Model, method: str, kind: str) -> Constant | _Model:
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


def _read_table(path: str, *, square: bool) -> Seconds:
    from gossipsim.files.paths import resolve_spelling

    file = Path(resolve_spelling(path))
    stat = file.stat() if file.is_file() else None
    state = () if stat is None else (stat.st_ino, stat.st_size, stat.st_mtime_ns)
    try:
        values = _read_cached(path, square, state)
    except ValueError as error:
        raise ValueError(f"path: no table of numbers in {error}") from error
    return _to_table("path", values)


@functools.lru_cache(maxsize=4)
def _read_cached(path: str, square: bool, state: tuple[int, ...]) -> Seconds:
    """The numbers in a file, cached per process while the `state` of the file does not change."""
    from gossipsim.files.numbers import read_numbers

    return read_numbers(path, square=square)


def _to_table(name: str, values: object) -> Seconds:
    try:
        table = np.array(values, dtype=np.float64)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name}: expected rows of equal length: {error}") from error
    if table.ndim != 2 or not table.size:
        raise ValueError(f"{name}: expected a table with two dimensions, got shape {table.shape}")
    if not (np.isfinite(table) & (table >= 0)).all():
        row, column = np.argwhere(~(np.isfinite(table) & (table >= 0)))[0]
        raise ValueError(f"{name}: row {row}, column {column} is {table[row, column]}, expected numbers >= 0")
    return table
