"""Warnings about an attack that has no effect, or a defense that is too weak."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from gossipsim.mixing.robust import Tolerance
from gossipsim.network import ALittleIsEnough, Dissensus
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.spec.config import Issue
from gossipsim.strategies import ADPSGD
from gossipsim.strategies.fedavg import count_clients
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.utils.named_warnings import WarningText

MAX_EXAMINED_ROUNDS = 64
"""Rounds of a changing graph that are examined, evenly spaced."""


class Senders(NamedTuple):
    """The numbers of rows that an honest node, including its own, or a server combines in an exchange."""

    rows: int
    forged: int


def warn_attacks_and_defenses(algorithm: Algorithm) -> Iterator[Issue]:
    """Attacks without an effect, and defenses with too few rows or too many attackers."""
    tolerance = getattr(algorithm.strategy, "attack_tolerance", None)
    is_attackable = algorithm.nodes > 1 and algorithm.claims.over not in ("complete", "none")
    if not is_attackable or (algorithm.byzantine is None and tolerance is None):
        return
    senders = _count_senders(algorithm)
    if algorithm.byzantine is not None:
        yield from (Issue.at("network.byzantine.attack", text) for text in _warn_void_attack(algorithm, senders))
    if tolerance is not None and senders:
        yield from (Issue.at("strategy", text) for text in _warn_weak_defense(algorithm, tolerance, senders))


def _count_senders(algorithm: Algorithm) -> Counter[Senders]:
    """How often each kind of neighborhood occurs. For a server: its round with the most attackers."""
    honest = np.ones(algorithm.nodes, dtype=bool) if algorithm.byzantine is None else algorithm.byzantine.honest
    if algorithm.claims.over == "server":
        clients = count_clients(algorithm.nodes, getattr(algorithm.strategy, "participation", 1.0))
        return Counter([Senders(clients, min(clients, int((~honest).sum())))])
    senders: Counter[Senders] = Counter()
    rounds = algorithm.network.period or MAX_EXAMINED_ROUNDS
    if isinstance(algorithm.network, ScheduledNetwork):  # it can be undefined after the last round
        rounds = algorithm.rounds or 1
    for W in map(algorithm.network.matrix, range(0, rounds, -(-rounds // MAX_EXAMINED_ROUNDS))):
        rows, forged = np.diff(W.indptr), np.diff(np.append(0, np.cumsum(~honest[W.indices]))[W.indptr])
        receives = honest & ((rows > 1) | (forged > 0))
        if isinstance(algorithm.strategy, ADPSGD):  # a node averages with one neighbor at a time
            rows = np.minimum(rows, 2)
            forged = np.minimum(forged, 1)
        senders.update(map(Senders, rows[receives].tolist(), forged[receives].tolist()))
    return senders


def _warn_void_attack(algorithm: Algorithm, senders: Counter[Senders]) -> Iterator[str]:
    assert algorithm.byzantine is not None
    attacked = {kind: count for kind, count in senders.items() if kind.forged}
    if not attacked:
        yield WarningText(
            "weak-attack", "the attack has no effect: no honest node receives a message from a Byzantine node"
        )
    void: Counter[str] = Counter()
    for kind, count in attacked.items():
        if reason := _explain_void_attack(algorithm, kind):
            void[reason] += count
    for reason, count in void.items():
        share = count / sum(attacked.values())
        yield WarningText(
            "weak-attack",
            f"the attack has no effect{'' if share == 1 else f' on {share:.0%} of its receivers'}: {reason}",
        )


def _explain_void_attack(algorithm: Algorithm, senders: Senders) -> str | None:
    """Why a built-in attack cannot mislead a receiver with these senders; None if it can."""
    assert algorithm.byzantine is not None
    attack = algorithm.byzantine.attack
    at_server = algorithm.claims.over == "server"
    needs_spread = isinstance(attack, ALittleIsEnough) or (isinstance(attack, Dissensus) and not at_server)
    if needs_spread and senders.rows - senders.forged < 2:
        remedy = "more clients" if at_server else "a denser graph"
        if isinstance(algorithm.strategy, ADPSGD):
            remedy = "a strategy that does not average in pairs"
        return f"it needs two honest rows, and otherwise sends the receiver its own row; use sign_flip, or {remedy}"
    if isinstance(attack, ALittleIsEnough):
        z = attack.choose_z(*senders)
        if z == 0 or (z < 0 and attack.z is None):
            return (
                f"z is {z:.2g} for {senders.forged} forged rows of {senders.rows}, so it sends about the honest mean; "
                "set z, for example to 1.5"
            )
    return None


def _warn_weak_defense(algorithm: Algorithm, tolerance: Tolerance, senders: Counter[Senders]) -> Iterator[str]:
    name, at_server = algorithm.name, algorithm.claims.over == "server"
    receiver = "the server" if at_server else "a node"
    if (rows := min(kind.rows for kind in senders)) < tolerance.min_rows:
        assumed = "" if tolerance.attackers is None else f" with tolerated = {tolerance.attackers}"
        remedy = "use more clients per round" if at_server else "use a denser graph"
        yield WarningText(
            "weak-defense",
            f"{name}{assumed} needs at least {tolerance.min_rows} rows, but {receiver} combines only {rows}"
            f"{'' if at_server else ', including its own'}; {remedy}",
        )
    worst = max(senders, key=lambda kind: kind.forged - tolerance.count_tolerated(kind.rows))
    if worst.forged > (tolerated := tolerance.count_tolerated(worst.rows)):
        yield WarningText(
            "weak-defense",
            f"{name} tolerates {tolerated} Byzantine rows of {worst.rows}, but {receiver} can receive "
            f"{worst.forged}{'' if tolerance.attackers is None else '; raise tolerated'}",
        )
