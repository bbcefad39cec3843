"""Errors and warnings of an algorithm with a local optimizer. None of them needs data."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator, Set
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from torch import nn

from gossipsim.mixing.robust import Tolerance
from gossipsim.network import ALittleIsEnough, Dissensus
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.nodes import RowOptimizer
from gossipsim.spec.config import ConfigError, Issue
from gossipsim.spec.config.origins import BuildErrors, abbreviate_names, config_errors_at
from gossipsim.spec.formulas import eval_fraction
from gossipsim.strategies import (
    ADPSGD,
    CHOCO,
    KGT,
    SCAFFOLD,
    AllReduce,
    Claims,
    DecentLaM,
    DeFW,
    DeMuon,
    DmSGD,
    GradientTracking,
    MoTEF,
    PushDIGing,
    PushSum,
    QGDSGDm,
)
from gossipsim.strategies.error_feedback import default_gamma, require_contraction, require_gamma
from gossipsim.strategies.fedavg import count_clients
from gossipsim.strategies.named import COMPANIONS
from gossipsim.strategies.round_lengths import rounds_within
from gossipsim.strategies.strategy import claims_of
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.trainers.algorithm.building import network_errors, to_network_issue
from gossipsim.trainers.algorithm.feasibility import COARSE_PARAMETERS, WRONG_ORACLE
from gossipsim.trainers.algorithm.link_checks import check_links, warn_server_links
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.rules import RULES, Setting, Unless, list_network_settings
from gossipsim.utils.named_warnings import WarningText

VARIANT_WARNING = "variant of a published method"
"""The kind of the warning about a strategy without the optimizer or graph of its paper."""

NO_CONTRACTION = "not a contraction"
"""The kind of the error about a compressor with which error feedback would diverge."""


def check_algorithm(algorithm: Algorithm, optimizer: OptimizerFacts | None) -> None:
    """Checks that the parts of an algorithm fit each other, and the optimizer unless that is invalid.

    Raises:
        ConfigError: listing all errors.
    """
    errors = BuildErrors()
    for check in (_check_network, check_links, _check_gamma):
        errors.attempt(check, algorithm)
    if optimizer is not None:
        errors.attempt(_check_compression, algorithm, optimizer)
        errors.attempt(_check_restriction, algorithm, optimizer)
    errors.raise_if_any()


def _check_network(algorithm: Algorithm) -> None:
    with network_errors():
        algorithm.network.certificate()  # reported even if the strategy does not use the network
    if problems := _find_network_problems(algorithm)[0]:
        raise ConfigError(problems)
    if hasattr(algorithm.strategy, "check_network"):
        with config_errors_at("strategy"):
            algorithm.strategy.check_network(algorithm.network)


def _find_network_problems(algorithm: Algorithm) -> tuple[list[Issue], list[Issue]]:
    """Errors and warnings about the graph and its weights."""
    if not algorithm.uses_graph:
        return [], []
    with network_errors():
        errors, warnings = algorithm.network.problems(algorithm.claims.needs - {"reliable"})
    issues = list(map(to_network_issue, errors))
    for k, issue in enumerate(issues):
        if issue.kind == "not doubly_stochastic":
            issues[k] = replace(issue, message="; ".join([issue.message, *_list_other_strategies(algorithm)]))
        elif issue.kind == "not symmetric":  # the other methods of a sweep may accept this graph
            name = type(algorithm.strategy).__name__
            need = f"{name} needs symmetric weights; in a sweep, `zip` can leave out this combination"
            issues[k] = replace(issue, message=f"{issue.message}; {need}")
    remedy = "for nodes that train alone, use the strategy LocalOnly"
    if issues and algorithm.network.certificate()["edges"] == 0:
        issues[0] = replace(issues[0], message=f"{issues[0].message}; {remedy}")
    return issues, list(map(to_network_issue, warnings))


def _list_other_strategies(algorithm: Algorithm) -> Iterator[str]:
    """The remedies for weights that are not doubly stochastic, if the graph is to stay."""
    properties = algorithm.network.certificate()
    if properties["directed"] and (path := recommend_for_directed_graph(algorithm)):
        yield f"to keep this graph, use {path} with the weights gossipsim.network.Push (one step per round)"
    if properties["row_stochastic"]:
        yield 'if your own strategy works with these weights, give it claims = {"needs": "row_stochastic"}'


def _check_gamma(algorithm: Algorithm) -> None:
    """Checks a schedule of the consensus step size in every round."""
    strategy = algorithm.strategy
    if algorithm.is_scheduled and isinstance(strategy, CHOCO | MoTEF) and strategy.gamma is not None:
        with config_errors_at("strategy.params.gamma"):
            for t in range(algorithm.rounds or 1):
                eval_fraction(strategy.gamma, t, "gamma")


def _check_compression(algorithm: Algorithm, optimizer: OptimizerFacts) -> None:
    """Checks that the compressor fits the model."""
    in_strategy = algorithm.claims.compressor is not None
    if in_strategy or algorithm.compressor is not None:
        with network_errors():
            algorithm.network.certificate()
        with config_errors_at("strategy.params.compressor" if in_strategy else "network.compression"):
            algorithm.compute_costs(optimizer)
        _check_contraction(algorithm, optimizer)


def _check_contraction(algorithm: Algorithm, optimizer: OptimizerFacts) -> None:
    """Refuses the settings that the `init` of CHOCO or MoTEF would. A subclass's own `init` may accept them."""
    strategy = algorithm.strategy
    if isinstance(strategy, CHOCO | MoTEF) and type(strategy).init in (CHOCO.init, MoTEF.init):
        shapes = optimizer.shared_shapes
        width = sum(shape.numel() for shape in shapes)
        try:
            with config_errors_at("strategy"):
                delta = require_contraction(strategy._gossip.compressor, width, shapes, type(strategy).__name__)
        except ConfigError as error:
            raise ConfigError([replace(issue, kind=NO_CONTRACTION) for issue in error.issues]) from error.__cause__
        if isinstance(strategy, CHOCO):
            with config_errors_at("strategy"):
                require_gamma(strategy.gamma, delta, algorithm.nodes)


def _check_restriction(algorithm: Algorithm, optimizer: OptimizerFacts) -> None:
    """Refuses built-in parts that would solve the problem without its feasible set or its regularizer."""
    is_built_in = optimizer.is_built_in and algorithm.name.startswith("gossipsim.strategies.")
    is_applied = optimizer.restricts or algorithm.claims.oracle is not None
    if optimizer.oracles.is_nonsmooth and is_built_in and not is_applied:
        strategy = algorithm.name.removeprefix("gossipsim.strategies.")
        part, optimizers = "regularizer", "ProximalSGD"
        if optimizer.oracles.is_constrained:
            part, optimizers = "constraint", "ProjectedSGD or FrankWolfe"
        problem = f"{optimizer.name} and {strategy} ignore the problem's {part}"
        raise ConfigError([Issue.at("optimizer", f"{problem}; use {optimizers}, or leave out the {part}")])


def try_outer_optimizer(algorithm: Algorithm, model: nn.Module) -> None:
    """Builds the strategy's own optimizer, if it has one, for a copy of the model."""
    outer = algorithm.claims.outer
    if outer is not None and not callable(outer):
        with config_errors_at("strategy"):
            RowOptimizer(copy.deepcopy(model), outer.make)


# Warnings


def warn_network(algorithm: Algorithm) -> list[Issue]:
    """Warnings about the graph and its weights."""
    return _find_network_problems(algorithm)[1]


def warn_algorithm(
    algorithm: Algorithm,
    optimizer: OptimizerFacts,
    settings: Set[Setting],
    *,
    is_homogeneous: bool = False,
) -> list[Issue]:
    """The warnings that are the same for all seeds, except for those of :func:`warn_network`.

    Args:
        is_homogeneous: Whether the gradients of all nodes are known to have about the same distribution.
    """
    claims = algorithm.claims
    links = algorithm.links
    with network_errors():
        cautions = () if links is None else links.cautions(algorithm.network.certificate(), claims.needs, claims.over)
        return [
            *(Issue.at("network.links", text) for text in cautions),
            *warn_server_links(algorithm),
            *_warn_isolated_nodes(algorithm),
            *_warn_optimizer(algorithm, optimizer, settings, is_homogeneous=is_homogeneous),
            *_warn_two_momenta(algorithm, optimizer),
            *warn_constraints(algorithm, optimizer),
            *_warn_unstable_weights(algorithm),
            *_warn_small_gamma(algorithm, optimizer),
            *warn_attacks_and_defenses(algorithm),
        ]


def _warn_isolated_nodes(algorithm: Algorithm) -> Iterator[Issue]:
    if algorithm.uses_graph and algorithm.is_isolated and algorithm.network.certificate()["connected"]:
        yield Issue.at(
            "network.weights",
            "W connects no nodes, so they never communicate, as with LocalOnly",
            name="disconnected-nodes",
        )


def misses_optimum(algorithm: Algorithm, optimizer: OptimizerFacts, *, is_homogeneous: bool) -> bool:
    """Whether the strategy averages normalized steps on data that may differ, which leads to the wrong point."""
    claims = algorithm.claims
    uses_lmo = algorithm.nodes > 1 and claims.oracle is None and optimizer.normalizes_steps
    return claims.exact_lmo is False and uses_lmo and not is_homogeneous


def _warn_optimizer(
    algorithm: Algorithm, optimizer: OptimizerFacts, settings: Set[Setting], *, is_homogeneous: bool
) -> Iterator[Issue]:
    if optimizer.left_out:
        yield Issue.at(
            "optimizer",
            f"it does not train {abbreviate_names(optimizer.left_out)}, which are still exchanged; "
            "freeze them with requires_grad_(False)",
            name="untrained-parameters",
        )
    if misses_optimum(algorithm, optimizer, is_homogeneous=is_homogeneous):
        better = recommend_for_lmo(algorithm, optimizer, settings)
        remedy = f"use {better}" if better else "gradient tracking avoids that, but does not support these settings"
        if better in COMPANIONS:
            remedy += ", the form of GradientTracking for this optimizer"
        yield Issue.at(
            "strategy",
            f"{optimizer.path} with {algorithm.name} converges to the wrong point if the nodes' data differ, even on "
            f"a complete graph (with full batches, random shards differ enough); {remedy}",
            name="wrong-fixed-point",
        )
    may_be_published = optimizer.lmo_based and not optimizer.is_built_in  # the user's own form of the same oracle
    if algorithm.name in COMPANIONS and not may_be_published:
        section, expected = COMPANIONS[algorithm.name]
        actual = optimizer.path if section == "optimizer" else algorithm.network_spec[section]["class"]
        if expected not in actual:
            text = f"{algorithm.name} is the published method only with the {section} {expected}"
            yield Issue(
                ("strategy",), f"{text}, but this run has {actual}", kind=VARIANT_WARNING, name="method-variant"
            )


def _warn_two_momenta(algorithm: Algorithm, optimizer: OptimizerFacts) -> Iterator[Issue]:
    strategy = algorithm.strategy
    if not isinstance(strategy, DecentLaM | DmSGD | QGDSGDm) or "momentum" not in optimizer.sgd_options:
        return
    owner = getattr(strategy, "_average", strategy)  # DmSGD and DecentLaM keep it in their HeavyBall
    if getattr(owner, "momentum", 0):
        yield Issue.at(
            "optimizer",
            f"{type(strategy).__name__} and {optimizer.name} both have a momentum, so it is applied twice; the "
            'published method needs an optimizer without momentum, such as optimizer="SGD"',
            name="method-variant",
        )


def warn_constraints(algorithm: Algorithm, optimizer: OptimizerFacts) -> Iterator[Issue]:
    """Constrained and regularized problems that the strategy or the optimizer does not solve as expected."""
    oracles = optimizer.oracles
    claims = algorithm.claims
    strategy = algorithm.name.removeprefix("gossipsim.strategies.")
    is_network = algorithm.nodes > 1
    if optimizer.has_wrong_oracle:
        yield Issue.at(
            "task.params.constraint" if oracles.belong_to_task else "optimizer", WRONG_ORACLE, name="suspect-function"
        )
    if optimizer.has_coarse_parameters:
        yield Issue.at("optimizer", COARSE_PARAMETERS, name="infeasible-iterates")
    if oracles.is_constrained and (cause := find_infeasibility(algorithm)) is not None:
        metric = "see feasibility_worst" if oracles.has_violation else "give the set a projection to measure that"
        yield Issue.at(
            "strategy",
            f"{cause}, so nodes can be infeasible, and their loss below the optimum; {metric}",
            name="infeasible-iterates",
        )
    projects = optimizer.restricts and not optimizer.lmo_based
    if is_network and projects and claims.exact and claims.exact_prox is False:
        yield Issue.at(
            "strategy",
            f"{strategy} corrects the step after {optimizer.name} has projected it, and stalls at a wrong point; use "
            "its proximal form, gossipsim.strategies.PGEXTRA or NIDS",
            name="projected-correction",
        )
    if optimizer.lmo_based and not (optimizer.is_built_in or oracles.is_nonsmooth):
        yield Issue.at(
            "optimizer",
            f"the feasible set of {optimizer.name} is unknown, so suboptimality refers to the unconstrained optimum; "
            "give it a method constraints(), or give the set to the problem",
            name="ignored-constraint",
        )
    if oracles.regularizer is not None and not oracles.regularizer.has_value:
        yield Issue.at(
            "task",
            "the regularizer has no method value(x), so train_loss omits it and suboptimality is unknown",
            name="ignored-constraint",
        )


def find_infeasibility(algorithm: Algorithm) -> str | None:
    """Why the nodes of a run can leave the feasible set; None if that is not known to happen."""
    claims = algorithm.claims
    is_network = algorithm.nodes > 1
    strategy = algorithm.name.removeprefix("gossipsim.strategies.")
    has_signs = algorithm.uses_graph and not algorithm.network.certificate()["nonnegative"]
    compresses_rows = is_network and algorithm.compressor is not None and claims.over != "complete"
    is_attacked = algorithm.byzantine is not None and not algorithm.flips_labels
    ends_in_set = claims.oracle == "prox" and claims.keeps_feasible  # whatever it has received
    causes = {
        f"{strategy} does not keep the iterates feasible": claims.keeps_feasible is False
        and (is_network or claims.outer is not None),
        "compressed messages are not convex combinations of feasible points": compresses_rows and not ends_in_set,
        "W has negative weights": has_signs and not ends_in_set,
        "attackers send arbitrary points": is_attacked and not ends_in_set,
    }
    return next((cause for cause, applies in causes.items() if applies), None)


def _warn_unstable_weights(algorithm: Algorithm) -> Iterator[Issue]:
    """An eigenvalue of W below the lower bound of the strategy."""
    bound = algorithm.claims.lambda_min
    if not algorithm.uses_graph or bound is None or algorithm.network.period != 1:
        return
    lambda_min = algorithm.network.certificate()["lambda_min"]
    if lambda_min is not None and lambda_min < bound - 1e-9:
        yield Issue.at(
            "network.weights",
            f"lambda_min of W is {lambda_min:.4g}, and {algorithm.name} diverges with small steps below {bound:.4g}; "
            "gossipsim.network.Lazy lifts it",
            name="unstable-step",
        )


def _warn_small_gamma(algorithm: Algorithm, optimizer: OptimizerFacts) -> Iterator[Issue]:
    """A default consensus step size with which all rounds together mix less than one round of plain gossip."""
    strategy, compressor = algorithm.strategy, algorithm.claims.compressor
    has_default = isinstance(strategy, MoTEF) and strategy.gamma is None
    if not has_default or compressor is None or algorithm.nodes == 1 or not algorithm.rounds:
        return
    shapes = optimizer.shared_shapes
    gamma = default_gamma(compressor.contraction(sum(shape.numel() for shape in shapes), shapes))
    if 0 < gamma * algorithm.rounds < 1:
        yield Issue.at(
            "strategy",
            f"the default gamma of {gamma:.2g} is safe for the compressor's worst case, but hardly mixes the nodes in "
            f"{algorithm.rounds} rounds; tune gamma",
            name="default-step-size",
        )


def warn_no_exchange(algorithm: Algorithm) -> list[Issue]:
    """A run that is shorter than its first round. It can depend on the seed."""
    steps = algorithm.steps
    if algorithm.nodes == 1 or steps is None:
        return []
    with config_errors_at("strategy"):
        if rounds_within(algorithm.strategy, steps, algorithm.seed) != 0:
            return []
    text = (
        f"the first round of {algorithm.name} outlasts the {steps} steps of the run, so nodes average only at its end"
    )
    return [Issue.at("strategy", text, name="missing-exchange")]


# Chooses the strategy that a warning recommends, from the claims of the candidates and the settings of the run.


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


# Warnings if an attack is void, or a defense too weak.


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
