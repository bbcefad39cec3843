"""Chooses the strategy that a warning recommends, from the claims of the candidates and the settings of the run."""

from __future__ import annotations

from collections.abc import Set

from gossipsim.strategies import KGT, SCAFFOLD, AllReduce, Claims, DeFW, DeMuon, GradientTracking, PushDIGing, PushSum
from gossipsim.strategies.named import COMPANIONS
from gossipsim.strategies.strategy import claims_of
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.rules import RULES, Setting, Unless, list_network_settings


def recommend_for_lmo(algorithm: Algorithm, optimizer: OptimizerFacts, settings: Set[Setting]) -> str | None:
    """The path of a strategy that is exact with normalized steps, and keeps the run's local steps and settings."""
    has_local_steps = getattr(algorithm.strategy, "local_steps", 1) != 1
    candidates = [KGT, SCAFFOLD] if has_local_steps else [DeFW, DeMuon, GradientTracking, SCAFFOLD, AllReduce]
    for candidate in candidates:
        path = f"gossipsim.strategies.{candidate.__name__}"
        claims = claims_of(candidate())
        fits_optimizer = path not in COMPANIONS or COMPANIONS[path][1] in optimizer.path
        if claims.exact_lmo and fits_optimizer and _can_replace(claims, algorithm, settings):
            return path
    return None


def recommend_for_directed_graph(algorithm: Algorithm) -> str | None:
    """The path of a push-sum strategy that supports the run's links. It is exact if the run's strategy is."""
    candidate = PushDIGing if algorithm.claims.exact else PushSum
    if not _supports_settings(claims_of(candidate()), list_network_settings(algorithm)):
        return None
    return f"gossipsim.strategies.{candidate.__name__}"


def _can_replace(claims: Claims, algorithm: Algorithm, settings: Set[Setting]) -> bool:
    """Whether a strategy with these claims runs on the same network with the same settings."""
    if (claims.over == "graph") != algorithm.uses_graph:
        return False
    if algorithm.uses_graph and algorithm.network.problems(claims.needs - {"reliable"})[0]:
        return False
    return _supports_settings(claims, settings)


def _supports_settings(claims: Claims, settings: Set[Setting]) -> bool:
    refusals = [rule for rule in RULES if rule.is_fatal and isinstance(rule.cause, Unless)]
    return not any(rule.applies(settings, claims) for rule in refusals)
