"""Refuses a dense graph that cannot fit into the memory, before it is built."""

from __future__ import annotations

import math
from collections.abc import Mapping

from gossipsim.spec.topologies import PACKAGE
from gossipsim.utils.limits import read_limits
from gossipsim.utils.text import format_error_line

# A lower bound, so no graph that fits is refused: networkx holds the generator's graph and the normalized one.
_BYTES_PER_EDGE = 280


def check_edge_count(path: str, params: Mapping[str, object], nodes: int) -> None:
    """Raises ValueError if the edges of a generator of this package or of networkx exceed the memory."""
    if not path.startswith((PACKAGE, "networkx.")):
        return
    numbers = {name: value for name, value in params.items() if isinstance(value, int | float)}
    if "n" in params and "n" not in numbers:  # networkx also takes the names of the nodes
        return
    n = numbers.get("n", nodes)
    edges = estimate_edges(path.rpartition(".")[2], numbers, n)
    if not 0 < edges <= n * (n - 1) / 2:  # the generator reports invalid params
        return
    import resource  # Windows lacks it, but can import this package

    ulimits = [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    memory = min([read_limits().memory, *(limit for limit in ulimits if limit != resource.RLIM_INFINITY)])
    needed = edges * _BYTES_PER_EDGE
    if needed > memory:
        raise ValueError(
            f"MemoryError: {format_error_line(MemoryError())}; "  # as for a graph that is built until it fails
            f"{path} with {n:,} nodes has about {edges:,.0f} edges, which need at least {needed / 1e9:,.1f} GB of "
            f"memory, but the limit is {memory / 1e9:,.1f} GB; use fewer nodes, or a sparse topology such as "
            f"{PACKAGE}exponential. For the exact mean, use the strategy AllReduce with the default topology"
        )


def estimate_edges(generator: str, params: Mapping[str, float], n: float) -> float:
    """The approximate number of edges among n nodes; 0 for unknown generators, and for sparse defaults."""
    match generator:
        case "complete" | "complete_graph":
            return _count_pairs(n)
        case "erdos_renyi" | "erdos_renyi_graph" | "gnp_random_graph" | "fast_gnp_random_graph" | "binomial_graph":
            return params.get("p", 0) * _count_pairs(n)
        case "two_cliques":
            return 2 * _count_pairs(n // 2)
        case "barbell":
            return 2 * _count_pairs(params.get("clique", n // 3))
        case "lollipop":
            return _count_pairs(params.get("clique", n // 2))
        case "random_regular" | "random_regular_graph":
            return n * params.get("degree", params.get("d", 0)) / 2
        case "small_world" | "watts_strogatz_graph" | "connected_watts_strogatz_graph":
            return n * (params.get("k", 0) // 2)
        case "barabasi_albert" | "barabasi_albert_graph":
            return params.get("m", 0) * (n - params.get("m", 0))
        case "geometric":
            # The probability that two points of the unit square are at most r apart.
            r = min(max(params.get("radius", 0), 0), 1)
            return (math.pi * r**2 - 8 / 3 * r**3 + r**4 / 2) * _count_pairs(n)
    return 0


def _count_pairs(n: float) -> float:
    return n * (n - 1) / 2
