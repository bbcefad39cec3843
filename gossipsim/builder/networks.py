"""Builds the section "network" of a run: graph and weights, links, Byzantine nodes, and the compressor."""

from __future__ import annotations

import numpy as np

from gossipsim.builder.errors import HasRun, config_errors_at, network_errors, seeded_build
from gossipsim.compression import Compressor
from gossipsim.config import ConfigError
from gossipsim.network import Byzantine, Links, Network, Schedule
from gossipsim.network.network import check_growth
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.spec import build, build_callable
from gossipsim.spec.kinds import NODE_COUNT_PARAMS


def build_network(parts: HasRun) -> Network:
    """The graph with its mixing weights. A schedule does not know the length of the run yet."""
    spec, nodes = parts.run.network, parts.run.network["nodes"]
    with seeded_build(parts, "network.topology"):
        check_growth(spec["topology"]["class"], spec["topology"]["params"], nodes)
        topology = build(spec["topology"], seed=0, **dict.fromkeys(NODE_COUNT_PARAMS, nodes))
    with seeded_build(parts, "network.weights"):
        weights = build_callable(spec["weights"])
    with network_errors(parts):
        if isinstance(topology, Schedule):
            return ScheduledNetwork(nodes, topology, weights)
        return Network(nodes, topology, weights, name=spec["topology"]["class"])


def build_links(parts: HasRun) -> Links | None:
    """The model of message loss, churn and timing; None for a perfect network."""
    spec = parts.run.network.get("links")
    if spec is None:
        return None
    with config_errors_at(parts, "network.links"):
        links: Links = build(spec)
        if not hasattr(links, "deliver"):
            raise ValueError(f"{spec['class']} gave a {type(links).__name__}; use gossipsim.network.Links")
    origin_of, problems = parts.run.origins.of, links.problems(parts.run.network["nodes"])
    if errors := [f"{origin_of(f'network.links.params.{path}')}: {message}" for path, message in problems]:
        raise ConfigError(errors)
    return links


def build_byzantine(parts: HasRun) -> Byzantine | None:
    """The Byzantine nodes and their attack; None if all nodes are honest."""
    spec, nodes = parts.run.network.get("byzantine"), parts.run.network["nodes"]
    if spec is None or not (ids := spec["nodes"]):
        return None
    with config_errors_at(parts, "network.byzantine.nodes"):
        if max(ids) >= nodes or len(set(ids)) < len(ids):
            raise ValueError(f"expected distinct IDs from 0 to {nodes - 1}, got {ids}")
        if len(ids) == nodes:
            raise ValueError("at least one node must be honest")
    with seeded_build(parts, "network.byzantine.attack", parts.run.seed):
        return Byzantine(~np.isin(np.arange(nodes), ids), build_callable(spec["attack"]))


def build_compressor(parts: HasRun) -> Compressor | None:
    """The compressor for all exchanged parameters; None without compression."""
    spec = parts.run.network.get("compression")
    if spec is None:
        return None
    with config_errors_at(parts, "network.compression"):
        compressor = build(spec)
        if not isinstance(compressor, Compressor):
            raise ValueError(f"{spec['class']} gave a {type(compressor).__name__}; use gossipsim.compression.TopK, ...")
        return compressor
