"""The default and the checks of `network.average_buffers`. A run on which it has no effect is never refused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gossipsim.experiments.builder.cache import cached, select_specs
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.rehearsal import Rehearsal, RehearsalFailed, RunRefused, rehearse
from gossipsim.experiments.builder.trial_rounds import build_nodes, build_trial_config
from gossipsim.nodes.step_clock import OutOfSteps
from gossipsim.spec.config import ConfigError, Issue, Plan, RunSpec
from gossipsim.spec.config.origins import config_error
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.buffer_averaging import BY_DEFAULT, CannotAverageBuffers, group_float_buffers
from gossipsim.trainers.algorithm.rules import PRIVACY
from gossipsim.utils.named_warnings import explain_no_effect

PATH = "network.average_buffers"

MAX_STEPS = 1000
"""Rehearsed steps, which take about half a second. An operation that is first called later ends the run itself."""

BUILT_IN_ROUNDS = 2
"""Built-in strategies call all their operations from the start. The user's may have phases."""


def averages_buffers_by_default(objects: RunObjects, facts: Facts) -> bool:
    """Whether `average_buffers` is not set, and would have a sound effect."""
    run = objects.run
    if "average_buffers" in run.network:
        return False
    algorithm = _request_averaging(objects).algorithm
    if not algorithm.averages_buffers or algorithm.find_buffer_obstacle(is_private=PRIVACY in facts.settings):
        return False
    if algorithm.is_isolated or _has_negative_weights(algorithm) or not _has_float_buffers(objects, facts):
        return False
    if has_user_code(run.strategy):  # it is not rehearsed: its rounds leave the buffers alone if they must
        return True
    return _accepts_averaging(objects, facts)


def predict_buffer_averaging(objects: RunObjects, facts: Facts) -> bool | None:
    """Whether a run with its defaults averages its buffers. None if that has no effect, or if it is turned off."""
    algorithm = objects.algorithm
    setting = objects.run.network.get("average_buffers")
    if setting is False or not isinstance(objects.trainer, SupervisedTrainer) or not facts.model.has_buffers:
        return None
    if algorithm.nodes == 1 or algorithm.is_isolated or not _has_float_buffers(objects, facts):
        return None
    if algorithm.claims.over == "server":
        return True
    if setting == BY_DEFAULT and has_user_code(objects.run.strategy):
        return _accepts_averaging(objects, facts)
    return setting is not None


def _request_averaging(objects: RunObjects) -> RunObjects:
    network = objects.run.network | {"average_buffers": True}
    algorithm = replace(objects.algorithm, network_spec=network)
    return replace(objects, run=replace(objects.run, network=network), algorithm=algorithm)


def _accepts_averaging(objects: RunObjects, facts: Facts) -> bool:
    try:
        check_buffer_averaging(_request_averaging(objects), facts)
    except ConfigError:
        return False
    return True


def check_buffer_averaging(objects: RunObjects, facts: Facts) -> None:
    """Raises ConfigError if the run has buffers to average, and their average has no sound meaning."""
    algorithm = objects.algorithm
    if not _is_requested(objects.run) or not algorithm.averages_buffers or not _has_float_buffers(objects, facts):
        return
    if obstacle := algorithm.find_buffer_obstacle(is_private=PRIVACY in facts.settings):
        raise config_error(PATH, str(CannotAverageBuffers(obstacle)))
    rounds = MAX_STEPS if has_user_code(objects.run.strategy) else BUILT_IN_ROUNDS
    steps = min(algorithm.steps or MAX_STEPS, MAX_STEPS)
    try:
        with suppress(RehearsalFailed):  # no evidence against the run, whose rounds have the same check
            rehearse(objects, facts, "buffers", partial(_run_first_rounds, rounds=rounds, steps=steps))
    except RunRefused as refusal:
        raise config_error(PATH, str(refusal)) from None


def warn_buffer_averaging(plan: Plan, objects: RunObjects, facts: Facts) -> Iterator[Issue]:
    """Warns about negative weights, and if the setting has no effect and cannot be meant for other cells."""
    run = objects.run
    algorithm = objects.algorithm
    if not _is_requested(run):
        return
    reason = None
    if algorithm.nodes == 1:
        if all(other.network["nodes"] == 1 for other in plan.runs):
            reason = "a single node sends nothing"
    elif not algorithm.averages_buffers:
        if all(other.strategy == plan.runs[0].strategy for other in plan.runs):
            reason = f"{algorithm.name} does not average with neighbors"
    elif not _has_float_buffers(objects, facts):
        if all((other.model, other.trainer) == (plan.runs[0].model, plan.runs[0].trainer) for other in plan.runs):
            reason = "training changes no shared floating-point buffer"
    elif _has_negative_weights(algorithm):
        text = "negative mixing weights can make a running variance negative; use nonnegative weights"
        yield Issue.at(PATH, text, name="buffer-averaging")
    if reason is not None:
        yield Issue.at(PATH, explain_no_effect(PATH, reason))


def _is_requested(run: RunSpec) -> bool:
    return run.network.get("average_buffers", False) not in (False, BY_DEFAULT)


def _has_negative_weights(algorithm: Algorithm) -> bool:
    return algorithm.uses_graph and bool(algorithm.network.matrix(0).min() < 0)


def _has_float_buffers(objects: RunObjects, facts: Facts) -> bool:
    def try_model() -> bool:
        nodes, _ = build_nodes(objects, build_trial_config(objects, facts), [0], objects.models.device)
        names = [name for name in nodes.shared_buffers if name not in facts.optimizer.personal.buffers]
        return bool(group_float_buffers(nodes.template, names))

    return cached("has float buffers", select_specs(objects.run, "model", "trainer"), try_model)


def _run_first_rounds(rehearsal: Rehearsal, rounds: int, steps: int) -> tuple[()]:
    clock = rehearsal.runner.nodes.step_clock
    clock.total = steps
    with suppress(OutOfSteps):
        while rehearsal.runner.mix.round < rounds and clock.step < steps:
            rehearsal.run_round()
    return ()
