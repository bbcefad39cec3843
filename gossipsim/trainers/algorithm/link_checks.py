"""Checks that the links can carry the messages of an algorithm."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from gossipsim.network import Clock, Collective, Links
from gossipsim.spec.config import Issue
from gossipsim.spec.config.origins import config_error, config_errors_at
from gossipsim.strategies import Claims
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.trainers.algorithm.building import network_errors
from gossipsim.trainers.algorithm.global_draws import is_built_in


def check_links(algorithm: Algorithm) -> None:
    """Checks that the links have a value for a step, and for each message of the strategy."""
    links = algorithm.links
    if links is None:
        return
    with config_errors_at("network.links"):
        if (clock := links.clock(algorithm.nodes, algorithm.seed)) is not None:
            clock.work(np.ones(algorithm.nodes, dtype=bool))
        if algorithm.claims.over == "graph":
            _try_graphs(algorithm, links, clock)
        elif algorithm.claims.over != "none" and clock is not None:
            claims = _find_claims(algorithm)
            _try_mean(algorithm, clock, "server" if _has_server(claims) else claims.collective)
    communicates = algorithm.nodes > 1 and algorithm.claims.over != "none"
    if communicates and isinstance(links, Links) and links.lacks_compute:
        raise config_error(
            "network.links",
            "simulated time needs `compute`; set it to the seconds per batch, or to 0 to count only the messages",
        )


def check_final_merge(algorithm: Algorithm, collective: Collective) -> None:
    """Checks that the links have a value for each message of a final merge."""
    if algorithm.links is None or not _lacks_pairs(algorithm):
        return
    with config_errors_at("trainer.params.merge"):
        if (clock := algorithm.links.clock(algorithm.nodes, algorithm.seed)) is not None:
            _try_mean(algorithm, clock, collective)


def claims_server(algorithm: Algorithm) -> bool:
    """Whether the strategy says that its messages pass through a server."""
    return algorithm.nodes > 1 and _has_server(_find_claims(algorithm))


def may_have_server(algorithm: Algorithm) -> bool:
    """Whether messages may pass through a server. The user's strategy need not claim that they do."""
    return algorithm.nodes > 1 and (claims_server(algorithm) or not is_built_in(algorithm.strategy))


def warn_server_links(algorithm: Algorithm) -> Iterator[Issue]:
    """Warnings about the way to a server."""
    if isinstance(algorithm.links, Links) and claims_server(algorithm):
        for text in algorithm.links.warn_about_server():
            yield Issue.at("network.links", text)


def _try_graphs(algorithm: Algorithm, links: Links, clock: Clock | None) -> None:
    lacks_pairs = _lacks_pairs(algorithm)
    rounds = 1
    if lacks_pairs:  # any later graph may need one
        rounds = min(filter(None, [algorithm.network.period, algorithm.rounds]), default=1)
    for round_ in range(rounds):
        with network_errors():
            W = algorithm.network.matrix(round_)
        if clock is not None:
            clock.exchange(W, nbytes=1)
        if lacks_pairs:
            links.deliver(W, round_, algorithm.seed)


def _try_mean(algorithm: Algorithm, clock: Clock, collective: Collective | None) -> None:
    clock.meet(np.ones(algorithm.nodes, dtype=bool), 1, collective)
    links = algorithm.links
    if links is None or not _lacks_pairs(algorithm):
        return
    for round_ in range(algorithm.rounds or 1):  # rings and trees pass over absent nodes, on other edges
        present = links.present(round_, algorithm.nodes, algorithm.seed)
        if present is not None and not present.all():
            clock.meet(present, 1, collective)


def _lacks_pairs(algorithm: Algorithm) -> bool:
    return isinstance(algorithm.links, Links) and algorithm.links.lacks_pairs


def _find_claims(algorithm: Algorithm) -> Claims:
    return algorithm.claims if algorithm.compressor is None else algorithm.claims.with_compression()


def _has_server(claims: Claims) -> bool:
    return (claims.collective or claims.over) == "server"
