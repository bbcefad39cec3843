"""Chooses the strategy that a warning recommends, from the claims of the candidates and the settings of the run."""

from __future__ import annotations

from collections.abc import Set

from gossipsim.algorithm.algorithm import Algorithm
from gossipsim.algorithm.optimizers import OptimizerFacts
from gossipsim.algorithm.requirements import REQUIREMENTS, Setting
from gossipsim.strategies import (
    KGT,
    SCAFFOLD,
    AllReduce,
    Claims,
    DeFW,
    DeMuon,
    GradientTracking,
    claims_of,
)
from gossipsim.strategies.named import COMPANIONS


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


def _can_replace(claims: Claims, algorithm: Algorithm, settings: Set[Setting]) -> bool:
    """Whether a strategy with these claims runs on the same network with the same settings."""
    if (claims.over == "graph") != algorithm.uses_graph:
        return False
    if algorithm.uses_graph and algorithm.network.problems(claims.needs - {"reliable"})[0]:
        return False
    return all(row.is_met(claims) for row in REQUIREMENTS if row.is_fatal and row.setting in settings)
