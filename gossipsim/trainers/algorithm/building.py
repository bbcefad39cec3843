"""Builds an :class:`Algorithm` from the sections "strategy" and "network" of a run.

Their specs can have formulas of the number of rounds, such as "=1-round/rounds"; see :func:`substitute_rounds`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import networkx as nx
import numpy as np

from gossipsim.compression import Compressor
from gossipsim.network import Byzantine, Links, Network, Schedule
from gossipsim.network.generators import Draw, build_topology, count_allowed_draws
from gossipsim.network.network import FieldMessage, check_growth
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.network.topologies import DisconnectedError
from gossipsim.spec.build import BuildError, Spec, build, build_callable
from gossipsim.spec.config import ConfigError, Issue
from gossipsim.spec.config.origins import BuildErrors, config_errors_at
from gossipsim.spec.formulas import find_variables, substitute_constants, uses_rounds, uses_seed
from gossipsim.strategies import Claims, Strategy
from gossipsim.strategies.strategy import claims_of
from gossipsim.trainers.algorithm.algorithm import Algorithm, count_rounds
from gossipsim.utils.streams import seeded


@contextmanager
def seeded_build(path: str, seed: int = 0, spec: Spec | None = None) -> Iterator[None]:
    """Like :func:`config_errors_at`, with random numbers that only depend on `seed`; 0 for parts shared by all runs.

    Args:
        spec: The trainer, strategy or partition that is built. Built-in ones draw nothing from the global generators,
            and seeding these takes 3 % of a short run.
    """
    is_seeded = True
    if spec is not None:
        has_plain_params = all(isinstance(value, int | float | str | None) for value in spec["params"].values())
        built_in = "gossipsim.trainers.", "gossipsim.strategies.", "gossipsim.data."
        is_seeded = not (has_plain_params and spec["class"].startswith(built_in))
    with config_errors_at(path), seeded(seed, None, f"building {path}") if is_seeded else nullcontext():
        yield


@contextmanager
def network_errors() -> Iterator[None]:
    """Like :func:`config_errors_at`, for errors of the network, which name their field."""
    with config_errors_at("network.topology"):
        try:
            yield
        except ValueError as error:
            if error.args and isinstance(error.args[0], FieldMessage):
                raise ConfigError([to_network_issue(error.args[0])]) from error
            raise


def to_network_issue(message: str) -> Issue:
    """An error or a warning of a :class:`~gossipsim.network.Network` as data."""
    if isinstance(message, FieldMessage):
        return Issue(("network", message.field), " ".join(message.text.split()), kind=message.kind, name=message.name)
    return Issue(("network", "topology"), message)


def build_network(spec: Spec, rounds: int | None = None, seed: int = 0, must_connect: bool = False) -> Network:
    """The graph with its mixing weights. `rounds` is the length of the run, for a schedule of graphs.

    One node needs no graph, so it also runs with one that does not exist in that size, such as a torus.

    Args:
        must_connect: Whether the strategy refuses a disconnected graph, so a random graph per seed is drawn again.
    """
    try:
        return _draw_network(spec, rounds, seed, must_connect)
    except ConfigError:
        if spec["nodes"] > 1:
            raise
        return Network(1, nx.empty_graph(1), name="one node")


def _draw_network(spec: Spec, rounds: int | None, seed: int, must_connect: bool) -> Network:
    """The first draw that neither the generator nor the strategy refuses as disconnected."""
    nodes = spec["nodes"]
    with config_errors_at("network.topology"):
        check_growth(spec["topology"]["class"], spec["topology"]["params"], nodes)
        for redraws in range(count_allowed_draws(spec["topology"])):
            try:
                topology, draw = build_topology(spec["topology"], nodes, seed, redraws)
            except BuildError as error:
                if isinstance(error.__cause__, DisconnectedError):
                    continue
                raise
            network = _add_weights(spec, topology, draw, rounds, seed)
            network.redraws = redraws
            with network_errors():
                # The graphs of a schedule may be disconnected.
                if not must_connect or isinstance(topology, Schedule) or network.is_connected:
                    return network
        topology, draw = build_topology(spec["topology"], nodes, seed)  # the error describes the first draw
    return _add_weights(spec, topology, draw, rounds, seed)


def _add_weights(spec: Spec, topology: Any, draw: Draw | None, rounds: int | None, seed: int) -> Network:
    nodes = spec["nodes"]
    with seeded_build("network.weights"):
        weights = build_callable(spec["weights"])
    with network_errors():
        if isinstance(topology, Schedule):
            with seeded(0, None, "building network.topology"):  # a phase may draw its static graph
                return ScheduledNetwork(nodes, topology, weights, rounds, seed)
        network = Network(nodes, topology, weights, name=spec["topology"]["class"], seed=seed)
    network.draw = draw
    return network


def build_algorithm(
    strategy_spec: Spec,
    network_spec: Spec,
    seed: int,
    steps: int | None,
    make_network: Callable[[Spec, int | None, int, bool], Network] = build_network,
) -> Algorithm:
    """The algorithm of a run, after :func:`substitute_rounds`.

    Args:
        steps: Local steps of the run, if they are known.
        make_network: Replaces :func:`build_network`, so that runs can share a network.

    Raises:
        ConfigError: listing the errors of all parts.
    """
    errors = BuildErrors()
    built = errors.attempt(build_strategy, strategy_spec, seed)
    must_connect = built is not None and _needs_connected_draw(network_spec, built[1])
    network = errors.attempt(make_network, network_spec, None, seed, must_connect)
    links = errors.attempt(_build_links, network_spec)
    compressor = errors.attempt(_build_compressor, network_spec)
    byzantine = errors.attempt(_build_byzantine, network_spec, seed)
    if errors or network is None or built is None:
        raise errors.to_error()
    strategy, claims = built
    if isinstance(network, ScheduledNetwork) and steps is not None:
        with config_errors_at("strategy"):
            rounds = count_rounds(strategy, steps, seed, network_spec["nodes"])
        network = make_network(network_spec, rounds, seed, must_connect)
    return Algorithm(strategy_spec, network_spec, strategy, claims, network, compressor, links, byzantine, seed, steps)


def _needs_connected_draw(network_spec: Spec, claims: Claims) -> bool:
    return claims.over == "graph" and "connected" in claims.needs and uses_seed(network_spec["topology"])


def build_strategy(spec: Spec, seed: int) -> tuple[Strategy, Claims]:
    """A new strategy with its claims."""
    with seeded_build("strategy", seed, spec):
        strategy = build(spec)
        return strategy, claims_of(strategy)


def _build_links(network_spec: Spec) -> Links | None:
    spec = network_spec.get("links")
    if spec is None:
        return None
    with config_errors_at("network.links"):
        links: Links = build(spec)
        if not hasattr(links, "deliver"):
            raise ValueError(f"{spec['class']} gave a {type(links).__name__}; use gossipsim.network.Links")
    if problems := list(links.problems(network_spec["nodes"])):
        raise ConfigError([Issue.at(f"network.links.params.{path}", message) for path, message in problems])
    return links


def _build_byzantine(network_spec: Spec, seed: int) -> Byzantine | None:
    spec = network_spec.get("byzantine")
    if spec is None or not (ids := spec["nodes"]):
        return None
    nodes = network_spec["nodes"]
    with config_errors_at("network.byzantine.nodes"):
        if max(ids) >= nodes or len(set(ids)) < len(ids):
            raise ValueError(f"expected distinct IDs from 0 to {nodes - 1}, got {ids}")
        if len(ids) == nodes:
            raise ValueError("at least one node must be honest")
    with seeded_build("network.byzantine.attack", seed):
        return Byzantine(~np.isin(np.arange(nodes), ids), build_callable(spec["attack"]), spec.get("on") or "model")


def _build_compressor(network_spec: Spec) -> Compressor | None:
    spec = network_spec.get("compression")
    if spec is None:
        return None
    with config_errors_at("network.compression"):
        compressor = build(spec)
        if not isinstance(compressor, Compressor):
            raise ValueError(f"{spec['class']} gave a {type(compressor).__name__}; use gossipsim.compression.TopK, ...")
        return compressor


def has_round_formulas(strategy_spec: Spec, network_spec: Spec, cell: Mapping[str, Any]) -> bool:
    """Whether :func:`substitute_rounds` has anything to do. `cell` has the swept values."""
    return uses_rounds(strategy_spec, cell) or bool(find_variables(network_spec["topology"]) - {"seed"})


def substitute_rounds(
    strategy_spec: Spec,
    network_spec: Spec,
    cell: Mapping[str, Any],
    seed: int,
    steps: int | None,
) -> tuple[Spec, Spec]:
    """The specs with formulas that depend on the round only. The length of the run thus becomes part of its key."""
    if not has_round_formulas(strategy_spec, network_spec, cell):
        return strategy_spec, network_spec
    constants = dict(cell)
    if "rounds" in find_variables([strategy_spec, network_spec["topology"]]):
        constants["rounds"] = None
        if steps is not None:
            count = partial(count_rounds, steps=steps, seed=seed, nodes=network_spec["nodes"])
            with seeded_build("strategy", seed):
                constants["rounds"] = _solve_rounds(strategy_spec, cell, steps, count)
    with config_errors_at("network.topology"):
        topology = substitute_constants(network_spec["topology"], constants)
    with config_errors_at("strategy"):
        return substitute_constants(strategy_spec, constants), network_spec | {"topology": topology}


def _solve_rounds(spec: Spec, cell: Mapping[str, Any], steps: int, count: Callable[[Strategy], int]) -> int:
    """The number of rounds. If the local steps depend on it, it is the least one that the run does not exceed."""

    def count_for(rounds: int) -> int:
        resolved = substitute_constants(spec, {**cell, "rounds": rounds}) if uses_rounds(spec, cell) else spec
        return count(build(resolved))

    def is_enough(rounds: int) -> bool:
        try:
            return count_for(rounds) <= rounds
        except ValueError:  # the formula may be undefined beyond the last round
            return False

    if "rounds" not in find_variables(spec):
        return count_for(steps)
    return bisect_left(range(steps), True, lo=1, key=is_enough)
