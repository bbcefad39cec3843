"""Errors and warnings of an algorithm with a local optimizer. None of them needs data."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Set
from dataclasses import replace

from torch import nn

from gossipsim.nodes import RowOptimizer
from gossipsim.spec.config import ConfigError, Issue
from gossipsim.spec.config.origins import BuildErrors, abbreviate_names, config_errors_at
from gossipsim.spec.formulas import eval_fraction
from gossipsim.strategies import CHOCO, DecentLaM, DmSGD, MoTEF, QGDSGDm
from gossipsim.strategies.error_feedback import require_contraction, require_gamma
from gossipsim.strategies.named import COMPANIONS
from gossipsim.strategies.round_lengths import rounds_within
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.trainers.algorithm.attack_warnings import warn_attacks_and_defenses
from gossipsim.trainers.algorithm.building import network_errors, to_network_issue
from gossipsim.trainers.algorithm.feasibility import COARSE_PARAMETERS, WRONG_ORACLE
from gossipsim.trainers.algorithm.link_checks import check_links, warn_server_links
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.recommendations import recommend_for_directed_graph, recommend_for_lmo
from gossipsim.trainers.algorithm.rules import Setting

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
        with config_errors_at("strategy"):
            require_gamma(strategy.gamma, delta, algorithm.nodes, type(strategy).__name__)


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
