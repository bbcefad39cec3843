"""Calls the generator that the spec of a topology names, and observes whether its graph is a random draw.

A generator gets the seed 0, and global random generators that are the same in all runs. With a formula such as "=seed"
among its params, it gets the value of that formula, and the global generators depend on the seed of the run.
Such a graph can be drawn again, with seeds that are derived from these.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import networkx as nx

from gossipsim.network.topologies import Graph
from gossipsim.spec.build import BuildError, Spec, build
from gossipsim.spec.formulas import SEED_FORMULA, find_seed_formulas, substitute_seed, uses_seed
from gossipsim.spec.kinds import NODE_COUNT_PARAMS
from gossipsim.spec.signature import read_hints
from gossipsim.spec.topologies import PACKAGE
from gossipsim.utils.streams import has_drawn, seeded, stream_key
from gossipsim.utils.text import Path

_PURPOSE = "building network.topology"

_COMPARED_DRAWS = 4  # two draws of a small graph can be equal by chance
_SEARCHED_SEEDS = 20
_MAX_DRAWS = 100


@dataclass(frozen=True)
class Draw:
    """The origin of a static random graph: its spec, its size and the seed of the run."""

    spec: Spec
    nodes: int
    seed: int

    def advise_connection(self) -> str:
        """How to get a connected graph. A seed that it names has been tried."""
        if uses_seed(self.spec):
            return f"this is the draw of the run with seed {self.seed}, so leave out that seed, make the graph denser"
        advice = "the seeds of the runs do not change this random draw, so "
        for seed in range(_SEARCHED_SEEDS if _takes_seed(self.spec) else 0):
            with suppress(BuildError):
                graph = _read_static_graph(_call_generator(_set_seed(self.spec, seed), self.nodes, 0)[0])
                if graph is not None and nx.is_strongly_connected(graph.to_directed(as_view=True)):
                    return f"{advice}pass seed={seed} to the generator, make the graph denser"
        return f"{advice}make the graph denser"


def build_topology(spec: Spec, nodes: int, seed: int, redraws: int = 0) -> tuple[Any, Draw | None]:
    """The topology of the run with this seed, and its origin if it is a static random graph.

    Args:
        redraws: Number of earlier draws that were rejected; less than :func:`count_allowed_draws`.

    Raises:
        BuildError: If the generator fails.
        ValueError: For an invalid formula.
    """
    is_per_seed = uses_seed(spec)
    evaluated = substitute_seed(spec, seed)
    global_seed = seed if is_per_seed else 0
    if redraws:
        global_seed = _derive_seed(seed, redraws)
        for *parents, name in _list_seed_params(spec):
            params = evaluated
            for key in parents:
                params = params[key]
            params[name] = _derive_seed(params[name], redraws)
    topology, used_globals = _call_generator(evaluated, nodes, global_seed)
    graph = _read_static_graph(topology)
    may_draw = is_per_seed or used_globals or _takes_seed(spec)  # other generators are called only once
    if graph is not None and may_draw and _has_other_draws(spec, nodes, graph):
        return topology, Draw(spec, nodes, seed)
    return topology, None


def count_allowed_draws(spec: Spec) -> int:
    """How many draws a run may take to get a connected graph. A fixed seed is never replaced."""
    return _MAX_DRAWS if uses_seed(spec) and _list_seed_params(spec) else 1


def _list_seed_params(spec: Spec) -> list[Path]:
    """The params that seed the draw of each run. Other formulas, such as a number of edges, keep their values."""
    paths = [path for path, _ in find_seed_formulas(spec)]
    if paths or _takes_seed(spec):
        return paths
    # The user's function may have another name for its seed, such as `random_state`.
    return [("params", name) for name, value in spec["params"].items() if value == SEED_FORMULA]


def _derive_seed(seed: int, redraws: int) -> int:
    """A hash in the range that all libraries accept. With seed + redraws, runs with other seeds would share graphs."""
    return stream_key(redraws, None, f"redrawing the graph of seed {seed}")[0] % 2**31


def _call_generator(spec: Spec, nodes: int, global_seed: int) -> tuple[Any, bool]:
    """The topology, and whether it was drawn from a global generator."""
    with seeded(global_seed, None, _PURPOSE):
        topology = build(spec, seed=0, **dict.fromkeys(NODE_COUNT_PARAMS, nodes))
        return topology, has_drawn(global_seed, None, _PURPOSE)


def _has_other_draws(spec: Spec, nodes: int, graph: Graph) -> bool:
    """Whether other seeds give other edges."""
    if _takes_seed(spec):
        spec = _set_seed(spec, SEED_FORMULA)
    for seed in range(1, _COMPARED_DRAWS + 1):
        try:
            other = _read_static_graph(_call_generator(substitute_seed(spec, seed), nodes, seed)[0])
        except BuildError, ValueError:  # some generators refuse a draw that is not connected
            return True
        if other is None or _list_neighbors(other) != _list_neighbors(graph):
            return True
    return False


def _takes_seed(spec: Spec) -> bool:
    return "seed" in read_hints(spec["class"])


def _set_seed(spec: Spec, seed: int | str) -> Spec:
    return spec | {"params": spec["params"] | {"seed": seed}}


def _read_static_graph(topology: Any) -> Graph | None:
    """The graph of all rounds. None for the user's classes, which draw in each round by the seed of the run."""
    if isinstance(topology, nx.Graph):
        return topology
    is_static = type(topology).__module__.startswith(PACKAGE) and getattr(topology, "period", None) == 1
    return topology.graph(0) if is_static else None


def _list_neighbors(graph: Graph) -> dict[Any, set[Any]]:
    return {node: set(neighbors) for node, neighbors in graph.adjacency()}
