"""Warnings about the settings that a whole run has not used.

Claims are optional, so the checks before a run cannot know what a strategy does. These compare the settings with the
operations that it has called. They leave out what the checks have already found from its claims.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Set
from typing import Any

from gossipsim.network import Links
from gossipsim.trainers.algorithm.algorithm import Algorithm
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.algorithm.link_checks import claims_server
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts, inspect_optimizer
from gossipsim.trainers.algorithm.rounds import RoundRunner
from gossipsim.utils.named_warnings import WarningText, explain_no_effect, get_warning_name
from gossipsim.utils.spelling import spell_setting


def warn_unused_settings(
    algorithm: Algorithm, runner: RoundRunner, optimizer_spec: Mapping[str, Any], swept: Collection[str] = ()
) -> list[str]:
    """One warning per setting, with its name and the remedy. `swept` has the paths of the run's cell."""
    used = runner.list_used_operations()
    if used is None:
        return []
    about_network = [] if _is_silent_baseline(algorithm, swept) else _warn_network(algorithm, runner, used)
    return [*about_network, *_warn_local_update(algorithm, runner, optimizer_spec, used)]


def _is_silent_baseline(algorithm: Algorithm, swept: Collection[str]) -> bool:
    """Whether a sweep has made this cell send nothing. The settings of the network are then meant for the others."""
    if algorithm.nodes == 1 and "network.nodes" in swept:
        return True
    return algorithm.claims.over == "none" and ("strategy" in swept or "strategy.class" in swept)


def _warn_clock(algorithm: Algorithm, runner: RoundRunner) -> Iterator[str]:
    links = algorithm.links
    has_used_server = algorithm.nodes > 1 and getattr(runner.mix.clock, "server", 0) > 0
    if has_used_server and isinstance(links, Links) and not claims_server(algorithm):  # a claim warns before the run
        for text in links.warn_about_server():
            yield WarningText(get_warning_name(text), f"{spell_setting('network.links')}: {text}")


def _warn_network(algorithm: Algorithm, runner: RoundRunner, used: Set[str]) -> Iterator[str]:
    name = runner.name
    mix = runner.mix
    links = algorithm.links
    uses_edges = mix.exchanges > 0
    yield from _warn_clock(algorithm, runner)
    if is_built_in(runner.strategy) and algorithm.nodes > 1 and algorithm.claims.over != "none":
        return  # their claims are tested, and a run that ends before their first exchange has a warning

    if algorithm.byzantine is not None and not algorithm.flips_labels and not (uses_edges or "attack" in used):
        remedy = "for a server, call mix.to_server(X, clients, combine=mix.combine_at_server(x))"
        yield _explain("network.byzantine", f"{name} sends no message that can be forged; {remedy}")
    if algorithm.compressor is not None and algorithm.nodes == 1:
        yield _explain("network.compression", "a single node sends nothing")
    elif algorithm.compressor is not None and "compression" not in used:
        remedy = "use mix(X) or mix.gather, or send mix.compress(X)"
        yield _explain("network.compression", f"{name} only calls operations that do not compress; {remedy}")
    if algorithm.uses_graph and "weights" not in used:
        if "edges" not in used:
            for setting in ("topology", "weights"):
                if not algorithm.has_default(setting):
                    yield _explain(f"network.{setting}", f"{name} does not exchange over the graph")
        elif not algorithm.has_default("weights") and algorithm.byzantine is None:  # some attacks read the weights
            yield _explain("network.weights", f"{name} never reads inbox.weights, and uses only the zeros")
    if links is not None and links.drops and algorithm.claims.over == "graph" and not uses_edges:
        yield _explain("network.links", f"{name} sends nothing along edges; use churn or absences", "drop")
    if links is not None and links.times_messages and mix.traffic.messages == 0:
        yield _explain("network.links", f"{name} has sent no message", "latency or bandwidth")


def _explain(path: str, reason: str, part: str | None = None) -> str:
    """The warning about a setting, or about a part of it."""
    subject = spell_setting(path) if part is None else f"{spell_setting(path)}: {part}"
    return explain_no_effect(path, reason, subject)


def _warn_local_update(
    algorithm: Algorithm, runner: RoundRunner, spec: Mapping[str, Any], used: Set[str]
) -> Iterator[str]:
    name = runner.name
    nodes = runner.nodes
    if nodes.config.privacy is not None and "grad" not in used:
        yield explain_no_effect("trainer.params.privacy", f"{name} takes no gradient", "privacy")
    smooths_labels = getattr(nodes.config.loss, "smoothing", 0) > 0
    if smooths_labels and "own function" in used and "task's loss" not in used:
        remedy = "call F.cross_entropy(..., label_smoothing=...) in it"
        yield _explain("trainer.params.label_smoothing", f"{name} computes only a loss of its own; {remedy}")

    if "apply" in used and is_built_in(runner.strategy):
        return
    optimizer = inspect_optimizer(nodes.template_optimizer, nodes.template, nodes.task)
    yield from _warn_problem(name, optimizer, used)
    if "apply" in used:
        return

    oracles = optimizer.oracles
    reason = f"{name} never calls nodes.apply"
    defaults = getattr(spec.get("class"), "defaults", ())
    options = [option for option in optimizer.options if option not in defaults and algorithm.claims.oracle is None]
    if "clip_grad_norm" in spec:
        options.append("clip_grad_norm")
    if options:
        yield _explain("optimizer", f"{reason}; use plain SGD, or call it", f"{', '.join(options)} of {optimizer.name}")
    reads_rate = "nodes.learning_rates" if oracles.step_rule is None else "nodes.step_size"
    has_rate = oracles.step_rule is None or "lr" in spec.get("params", {})  # Frank-Wolfe needs none
    if "lr" not in used and has_rate and "lr" not in defaults:
        yield explain_no_effect("optimizer", f"{reason} or {reads_rate}", "lr of the optimizer")
    if "lr" not in used and "schedule" in spec:
        yield explain_no_effect("optimizer", f"{reason} or {reads_rate}", "schedule")
    if "step_size" not in used and nodes.has_given_step_size:
        remedy = '; use one that depends only on t, such as "2/(t+2)"'
        if oracles.open_loop_rule is not None:
            remedy = " or nodes.step_size"
        yield explain_no_effect("optimizer", reason + remedy, "step_size of the optimizer")


def _warn_problem(name: str, optimizer: OptimizerFacts, used: Set[str]) -> Iterator[str]:
    may_restrict = optimizer.restricts or not optimizer.is_built_in  # the user's optimizer may have the set itself
    if ("apply" in used and may_restrict) or used & {"lmo", "prox", "sets"}:
        return
    if optimizer.oracles.regularizer is not None:
        yield WarningText(
            "ignored-constraint",
            f"regularizer has no effect, because {name} ignores it; call nodes.prox, or step with ProximalSGD",
        )
    elif optimizer.oracles.has_sets:
        yield WarningText(
            "ignored-constraint",
            f"constraint has no effect, because {name} ignores it; call nodes.lmo or nodes.prox, or step with "
            "FrankWolfe or ProjectedSGD",
        )
