"""Builds and checks the algorithm of :class:`~gossipsim.Decentralized`."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from dataclasses import replace
from itertools import compress
from numbers import Integral
from typing import Any, NamedTuple

import networkx as nx
from torch import nn
from torch.optim import Optimizer

from gossipsim.engines.node import needs_closure
from gossipsim.experiments.arguments import RING, convert_topology, convert_weights
from gossipsim.experiments.execution.python_calls import CALL_SPELLING, render_for_python
from gossipsim.integrations.own_loop.engine import MISSING_ORACLES
from gossipsim.integrations.own_loop.optimizers import join_optimizers, list_members
from gossipsim.integrations.own_loop.parameters import UserParameters
from gossipsim.network import Network
from gossipsim.nodes.personal import Personal, read_patterns, select_personal
from gossipsim.optim.constraints.stacks import collect_guesses
from gossipsim.spec.build import Spec
from gossipsim.spec.caller import preserve_process
from gossipsim.spec.config import ConfigError, Issue, plan_algorithm
from gossipsim.spec.config.choices import Sweep, find_choices
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.models import EXPERIMENT_ADAPTER, find_shape_errors
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.origins import BuildErrors, abbreviate_names, config_errors_at
from gossipsim.spec.introspection.bytecode import passes_keyword, walk_code
from gossipsim.spec.objects.aliasing import describe_aliasing
from gossipsim.spec.objects.optimizers import describe_optimizer, list_parameters
from gossipsim.trainers.algorithm import Algorithm, build_algorithm
from gossipsim.trainers.algorithm.building import build_network, substitute_rounds
from gossipsim.trainers.algorithm.checks import (
    check_algorithm,
    try_outer_optimizer,
    warn_algorithm,
    warn_network,
    warn_no_exchange,
)
from gossipsim.trainers.algorithm.feasibility import name_parameters
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts, inspect_optimizer, list_sgd_options
from gossipsim.trainers.algorithm.rules import (
    PERSONAL,
    WEIGHTS,
    find_refusals,
    list_network_settings,
    list_optimizer_settings,
    warn_without_effect,
)
from gossipsim.utils.named_warnings import explain_no_effect
from gossipsim.utils.spelling import use_spelling
from gossipsim.utils.streams import seeded

MAX_ASYMMETRY = 1e-12
"""The largest difference between w_ij and w_ji that counts as a rounding error."""


class Settings(NamedTuple):
    """The arguments of :class:`~gossipsim.Decentralized`."""

    strategy: Any
    topology: Any
    mixing: Any
    compression: Any
    steps: int | None
    seed: int
    on_failure: str
    samples: int | None
    name: str | None
    personal: Any = None
    max_age: int = 0
    trace: Any = None


class Setup(NamedTuple):
    """The user's model and optimizer, with their checked algorithm.

    Attributes:
        optimizer: The optimizer. Several are joined in an
            :class:`~gossipsim.integrations.own_loop.optimizers.OptimizerList`.
        optimizer_name: The optimizer's class and initial settings.
        personal: The parameters and buffers that never leave this rank.
    """

    model: nn.Module
    parameters: UserParameters
    optimizer: Optimizer
    optimizer_name: str
    algorithm: Algorithm
    settings: Settings
    warnings: list[str]
    personal: Personal


def build_setup(parameters: UserParameters, optimizers: list[Any], settings: Settings, nodes: int) -> Setup:
    """Builds and checks the algorithm.

    Raises:
        ConfigError: naming the invalid arguments.
    """
    model = parameters.model
    if problems := [*_find_optimizer_problems(model, optimizers), *_find_argument_problems(settings)]:
        raise ConfigError(problems)
    optimizer = join_optimizers(optimizers)
    optimized = set(map(id, list_parameters(optimizer)))
    left_out = {index for index in parameters.unused if id(parameters.trainable[index]) not in optimized}
    parameters.exclude_from_gossip(left_out)
    parameters.unused -= left_out  # a gradient does not train them
    settings = settings._replace(seed=int(settings.seed), max_age=int(settings.max_age))
    try:
        with preserve_process(), use_spelling(CALL_SPELLING), seeded(settings.seed, 0, "init"):
            algorithm = _build_algorithm(settings, nodes)
            with config_errors_at(PERSONAL.path):
                personal = select_personal(model, read_patterns(settings.personal))
            warnings = _check_setup(parameters, optimizer, algorithm, settings, personal)
    except ConfigError as error:
        raise ConfigError(list(map(render_for_python, error.issues))) from error.__cause__
    texts = [render_for_python(warning).to_warning() for warning in warnings]
    optimizer_name = " + ".join(map(describe_optimizer, optimizers))
    return Setup(model, parameters, optimizer, optimizer_name, algorithm, settings, texts, personal)


def _build_algorithm(settings: Settings, nodes: int) -> Algorithm:
    def make_network(spec: Spec, rounds: int | None, seed: int, must_connect: bool) -> Network:
        if nodes == 1:  # so a script with a graph of several nodes also runs as a single process
            return Network(1, nx.empty_graph(1), name="one node")
        return build_network(spec, rounds, seed, must_connect)

    section: dict[str, Any] = {"nodes": nodes}
    if settings.topology is not RING:
        section["topology"] = convert_topology(settings.topology)
    if settings.mixing is not None:
        section["weights"] = convert_weights(settings.mixing)
    if settings.compression is not None:
        section["compression"] = settings.compression
    strategy, network = plan_algorithm({"network": section, "strategy": settings.strategy})
    strategy, network = substitute_rounds(strategy, network, {}, settings.seed, settings.steps)
    return build_algorithm(strategy, network, settings.seed, settings.steps, make_network)


def _check_setup(
    parameters: UserParameters, optimizer: Optimizer, algorithm: Algorithm, settings: Settings, personal: Personal
) -> list[Issue]:
    """Raises a ConfigError with all errors, or returns the warnings."""
    model = parameters.model
    with config_errors_at("optimizer"), collect_guesses() as guesses:
        for member in list_members(optimizer):
            name_parameters(member, model)
        facts = replace(inspect_optimizer(optimizer, model), sgd_options=list_sgd_options(list_members(optimizer)))
    left_out = facts.left_out  # reported separately, since gs.train suggests a different fix
    facts = replace(facts, left_out=(), itemsize=parameters.dtype.itemsize, personal=personal)
    if len(members := list_members(optimizer)) > 1:
        name = " + ".join(type(member).__name__ for member in members)
        facts = replace(facts, name=name, path=name)
    used = list_network_settings(algorithm) | list_optimizer_settings(facts)
    if settings.mixing is not None:
        used |= {WEIGHTS}
    errors = BuildErrors()
    errors.attempt(check_algorithm, algorithm, facts)
    errors.extend(find_refusals(algorithm, facts, used))
    errors.attempt(try_outer_optimizer, algorithm, parameters.row_model)
    if parameters.is_sharded and facts.restricts:
        errors.extend(
            [Issue.at("optimizer", "a feasible set or a regularizer needs whole parameters, which FSDP shards")]
        )
    errors.extend(_find_strategy_problems(algorithm, settings))
    if settings.max_age:
        errors.extend(Issue.at("max_age", problem) for problem in _find_delay_problems(algorithm, facts, settings))
    errors.raise_if_any()
    return [
        *warn_network(algorithm),
        *_warn_left_out(left_out),
        *(Issue.at("optimizer", guess) for guess in guesses),
        *warn_without_effect(algorithm, facts, used, has_other_strategies=False),
        *warn_algorithm(algorithm, facts, used),
        *warn_no_exchange(algorithm),
        *_warn_arguments(model, optimizer, algorithm, settings),
    ]


def _warn_left_out(names: tuple[str, ...]) -> Iterator[Issue]:
    if names:
        remedy = "if another optimizer does, pass both as a list; otherwise freeze them with requires_grad_(False)"
        yield Issue.at(
            "optimizer", f"it does not train {abbreviate_names(names)}; {remedy}", name="untrained-parameters"
        )


def _find_optimizer_problems(model: nn.Module, optimizers: list[Any]) -> Iterator[str]:
    if aliasing := describe_aliasing(model):
        yield f"model: {aliasing}"
    if not optimizers:
        yield "optimizer: the list is empty"
    if len(set(map(id, optimizers))) < len(optimizers):
        yield "optimizer: the list has one of them twice"
    for optimizer in optimizers:
        if not (hasattr(optimizer, "param_groups") and hasattr(optimizer, "step")):
            yield f"optimizer: expected the torch.optim optimizer of your model, got {optimizer!r}"
        elif not set(list_parameters(optimizer)) & set(model.parameters()):
            yield "optimizer: none of its parameters belongs to the model"
        elif len(optimizers) > 1 and needs_closure(optimizer):
            yield f"optimizer: {type(optimizer).__name__} re-evaluates the gradient, so it cannot be one of several"


def _find_argument_problems(settings: Settings) -> Iterator[str]:
    if settings.on_failure not in ("raise", "continue"):
        yield f'on_failure: expected "raise" or "continue", got {settings.on_failure!r}'
    for name, value in settings._asdict().items():
        if any(find_choices(value)):
            yield f"{name} cannot be a sweep or be tuned; run the script once for each value"
        elif name in ("steps", "samples") and value is not None and not (isinstance(value, int) and value > 0):
            yield f"{name}: expected a positive integer, got {value!r}"
        elif name == "max_age" and (isinstance(value, bool) or not isinstance(value, Integral) or value < 0):
            yield f"max_age: expected a number of rounds, 0 or more, got {value!r}"
        elif name == "trace" and not isinstance(value, str | os.PathLike | None):
            yield f"trace: expected the path of a folder, got {value!r}"
    if settings.trace is not None and settings.on_failure == "continue":
        yield 'trace: failures and restarts of ranks are not recorded; use on_failure="raise"'
    if not isinstance(settings.seed, Sweep) and not isinstance(settings.name, Sweep):
        recorded = {"name": settings.name or "script", "seeds": [to_json(settings.seed, (), [])]}
        with use_spelling(CALL_SPELLING):
            errors = find_shape_errors(EXPERIMENT_ADAPTER, recorded)
        for path, message in errors:
            yield str(render_for_python(Issue(("name" if path[0] == "name" else "seed",), message)))


def _find_strategy_problems(algorithm: Algorithm, settings: Settings) -> Iterator[Issue]:
    name = format_spec(algorithm.strategy_spec)
    claims = algorithm.claims
    if claims.sarah is not None:
        problem = f"{name} needs gradients on whole shards, which your loop does not compute"
        yield Issue.at("strategy", f"{problem}; use gs.train")
    elif claims.counts_updates:
        problem = f"{name} counts the updates of a server as steps, which your loop cannot follow"
        yield Issue.at("strategy", f"{problem}; use gs.train, or max_age for processes of uneven speed")
    elif missing := _find_missing_oracle(algorithm.strategy):
        yield Issue.at("strategy", f"{name} {MISSING_ORACLES[missing]}; use gs.train")
    if claims.by_samples and settings.samples is None:
        yield Issue.at("samples", f"{name} weights nodes by their samples; pass the number of this node's samples")
    if settings.on_failure == "continue" and "reliable" in claims.needs:
        remedy = 'use "raise", or a strategy that tolerates failures, such as LocalThenGossip'
        yield Issue.at("on_failure", f"{name} requires reliable links; {remedy}")


def _find_delay_problems(algorithm: Algorithm, facts: OptimizerFacts, settings: Settings) -> Iterator[str]:
    """The reasons why these settings do not support asynchronous gossip (`max_age`)."""
    if not algorithm.claims.tolerates_delays:
        yield (
            f"{format_spec(algorithm.strategy_spec)} does not claim tolerates_delays, and late messages can make a "
            "method diverge; use 0, or LocalThenGossip, DPSGD or GradientTracking, without several exchanges"
        )
    W = algorithm.network.matrix(0)
    if algorithm.network.period != 1:
        yield "a swap lasts several rounds, so the graph must not change; use 0, or a fixed topology"
    elif abs(W - W.T).max() > MAX_ASYMMETRY:
        yield "swaps preserve the mean only with symmetric weights; use 0, or an undirected graph"
    elif W.min() < 0 or W.diagonal().min() <= 0:
        yield "swaps need weights >= 0, and a positive weight of each node itself; use 0, or the default mixing"
    if facts.restricts:
        yield "a swap is not a convex combination, so nodes would leave the optimizer's feasible set; use 0"
    untested = {
        "compression": settings.compression is not None,
        "personal": bool(facts.personal),
        'on_failure="continue"': settings.on_failure == "continue",
    }
    for name in compress(untested, untested.values()):
        yield f"it has not been tested with {name}; use only one of the two"


def _find_missing_oracle(strategy: object) -> str | None:
    """An entry of `MISSING_ORACLES` that the user's methods mention. The engine rejects indirect uses at run time."""
    classes = [cls for cls in type(strategy).__mro__ if not cls.__module__.startswith("gossipsim.")]
    methods = [inspect.unwrap(method) for cls in classes for method in vars(cls).values() if inspect.isfunction(method)]
    for code in (code for method in methods for code in walk_code(method.__code__)):
        if "hvp" in code.co_names and not hasattr(strategy, "hvp"):
            return "hvp"
        if "grad" in code.co_names and passes_keyword(code, "per_sample"):
            return "chosen"
        has_keyword = passes_keyword(code, "data")
        # with "batch" as well, an option may choose the data
        named = [data for data in ("shard", "val") if data in code.co_consts and "batch" not in code.co_consts]
        if named and has_keyword and {"grad", "loss"} & {*code.co_names}:
            return named[0]
    return None


def _warn_arguments(
    model: nn.Module, optimizer: Optimizer, algorithm: Algorithm, settings: Settings
) -> Iterator[Issue]:
    if settings.samples is not None and not algorithm.claims.by_samples:
        yield Issue.at("samples", explain_no_effect("samples", "the strategy gives all nodes the same weight"))
    own = set(map(id, model.parameters()))
    if algorithm.nodes > 1 and (outside := sum(id(p) not in own for p in list_parameters(optimizer))):
        yield Issue.at(
            "optimizer",
            f"{outside} of its parameters are not part of the model, so they are not exchanged",
            name="untrained-parameters",
        )
