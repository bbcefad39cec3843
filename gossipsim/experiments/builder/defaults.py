"""Defaults that depend on the built parts of a run. They are written into its specs, and so into its key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from gossipsim.experiments.builder.buffer_checks import averages_buffers_by_default
from gossipsim.experiments.builder.cache import cached
from gossipsim.experiments.builder.facts import Facts, RunObjects
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.schedules import lacks_scheduler_unit
from gossipsim.experiments.builder.warnings import has_alike_gradients
from gossipsim.network import Links
from gossipsim.optim import scion
from gossipsim.results.cells import read_local_nodes
from gossipsim.spec.config import Issue, Plan, RunSpec
from gossipsim.spec.config.auto_momentum import DEFAULT_LR
from gossipsim.spec.config.models import DEFAULT_STRATEGY
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.origins import config_error, config_errors_at
from gossipsim.spec.config.runs import WHOLE_TEST_SET, finalize_spec, get_class_attribute, replace_at
from gossipsim.spec.locate import locate
from gossipsim.spec.signature import Default
from gossipsim.strategies import FedAvg, FedBuff, GossipThenLocal, LocalOnly, LocalThenGossip
from gossipsim.strategies.named import COMPANIONS
from gossipsim.strategies.round_lengths import steps_after_rounds, steps_per_round, takes_local_steps
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.buffer_averaging import BY_DEFAULT
from gossipsim.trainers.algorithm.checks import VARIANT_WARNING, misses_optimum
from gossipsim.trainers.algorithm.global_draws import is_built_in
from gossipsim.trainers.algorithm.recommendations import recommend_for_lmo
from gossipsim.trainers.record_schedule import choose_round_interval
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.spelling import spell_entry

_TOPOLOGY = ("network", "topology")

_TAKE_TURNS = (LocalThenGossip, GossipThenLocal, FedAvg, FedBuff, LocalOnly)
"""Strategies that send nothing during a step."""


class Choice(NamedTuple):
    """A value at a path of a run, and the line of the header that states it."""

    path: tuple[str, ...]
    value: object
    note: str | None = None


def apply_choices(run: RunSpec, choices: Iterable[Choice]) -> RunSpec:
    """The run with the chosen values in its specs."""
    for (section, *path), value, _ in choices:
        changed = {section: replace_at(getattr(run, section), tuple(path), value)}
        run = replace(run, **changed, chosen=(*run.chosen, (section, *path)))
    return run


def probe_with_defaults(run: RunSpec) -> tuple[RunObjects, Facts, list[Choice]]:
    """Like :func:`probe`, with the defaults that change how the parts are built."""
    rate = _choose_rate(run)
    choices = rate + _choose_schedule_unit(run)
    objects, facts = probe(apply_choices(run, choices))
    if choices != rate and facts.epoch_length == 1:  # both units of a schedule are the same
        choices = rate
        objects, facts = probe(apply_choices(run, choices))
    if _needs_tracking(objects, facts):
        path = recommend_for_lmo(objects.algorithm, facts.optimizer, facts.settings)
        if path is not None:
            choices.append(_choose_strategy(path, facts))
            objects, facts = probe(apply_choices(run, choices))
    if _averages_buffers(objects, facts):  # their bytes can change the length that a budget allows
        setting = spell_entry("network.average_buffers", False)
        note = f"buffers that training changes are averaged, and their bytes count; {setting} keeps them local"
        choices.append(Choice(("network", "average_buffers"), BY_DEFAULT, note))
        objects, facts = probe(apply_choices(run, choices))
    if _evaluates_automatically(objects, facts):  # no fact depends on it, so the probe need not be repeated
        automatic = [Choice(("trainer", "params", "eval_every"), "auto")]
        objects.trainer.evaluate_automatically()
        stored_run = apply_choices(objects.stored_run, automatic)
        objects = replace(objects, run=apply_choices(objects.run, automatic), stored_run=stored_run)
        choices += automatic
    return objects, facts, choices


def _needs_tracking(objects: RunObjects, facts: Facts) -> bool:
    """Whether the default strategy would lead the optimizer to the wrong point."""
    if has_written_strategy(objects.run):
        return False
    return misses_optimum(objects.algorithm, facts.optimizer, is_homogeneous=has_alike_gradients(facts))


def _choose_strategy(path: str, facts: Facts) -> Choice:
    choice = f"{facts.optimizer.name} runs with {format_spec(path)}, since it needs gradient tracking if data differ"
    note = f"{choice}; set {spell_entry('strategy', 'LocalThenGossip')} for plain gossip, with half the bytes"
    return Choice(("strategy",), finalize_spec(path), note)


def check_default_strategy(objects: RunObjects, facts: Facts) -> None:
    """Refuses a run that needs gradient tracking, if no such strategy supports its settings."""
    if _needs_tracking(objects, facts):
        problem = f"{facts.optimizer.name} converges to the wrong point without gradient tracking"
        remedy = f"set {spell_entry('strategy', 'LocalThenGossip')} to run without it"
        raise config_error("strategy", f"{problem}, which does not support these settings; {remedy}")


def refuse_unfit_defaults(objects: RunObjects, warnings: Iterable[Issue]) -> None:
    """Refuses a method that needs another optimizer or graph than the default one. A written one only warns."""
    run = objects.run
    algorithm = objects.algorithm
    remedies = {}
    if "momentum" in getattr(run.optimizer["class"], "defaults", ()):
        remedies["optimizer"] = f"set that optimizer, or {spell_entry('optimizer', 'SGD')} to run a variant"
    if algorithm.uses_graph and algorithm.has_default("topology") and not run.origins.is_written(_TOPOLOGY):
        remedies["topology"] = f"set such a topology, or {spell_entry('network.topology', 'ring')} to keep the ring"
    for warning in warnings:
        part = None
        if warning.kind == VARIANT_WARNING:
            part = COMPANIONS[algorithm.name][0]
        elif warning.name == "weak-defense":
            part = "topology"
        if part in remedies:
            raise config_error("strategy", f"{warning.message}; {remedies[part]}")


def show_chosen_strategies(plan: Plan, earlier: Sequence[RunSpec]) -> Plan:
    """The plan with the strategy among its swept settings if any run has got gradient tracking, so views show it."""
    if not any(map(_has_chosen_strategy, [*earlier, *plan.runs])):
        return plan
    runs = [replace(run, cell={"strategy": run.strategy["class"]} | run.cell) for run in plan.runs]
    return replace(plan, runs=runs, swept=list(dict.fromkeys([*plan.swept, "strategy"])))


def _has_chosen_strategy(run: RunSpec) -> bool:
    return not has_written_strategy(run) and run.strategy["class"] != DEFAULT_STRATEGY


def has_written_strategy(run: RunSpec) -> bool:
    """Whether the user has named the strategy, or has set one of its params."""
    return run.origins.is_written(("strategy",)) or bool(run.origins.list_assigned("strategy"))


def _choose_rate(run: RunSpec) -> list[Choice]:
    """SGD without a rate gets the rate of the default optimizer. With PyTorch's 0.001, most models stay at chance."""
    if run.optimizer["class"] != "torch.optim.SGD" or "lr" in run.optimizer["params"]:
        return []
    return [Choice(("optimizer", "params", "lr"), DEFAULT_LR, f"SGD takes lr={DEFAULT_LR}; set lr to change it")]


def _choose_schedule_unit(run: RunSpec) -> list[Choice]:
    """A schedule that takes its length from a run of steps counts steps."""
    if not lacks_scheduler_unit(run) or not get_class_attribute(run.optimizer["schedule"], "spans_run"):
        return []
    length = ("optimizer", "schedule", "params", "length")
    if run.origins.is_written(length):
        return []
    note = f"the schedule counts steps; set {spell_entry('optimizer.schedule.every', 'epoch')} to count epochs"
    return [Choice(("optimizer", "schedule", "every"), "step", note), Choice(length, "=steps")]


def _averages_buffers(objects: RunObjects, facts: Facts) -> bool:
    """The first seed decides for its cell, even if each seed draws its own graph."""
    if not isinstance(objects.trainer, SupervisedTrainer) or not facts.model.has_buffers:
        return False
    run = objects.stored_run
    cell = run.resolved() | {"seed": None, "network": run.network}
    return cached("averages buffers", cell, partial(averages_buffers_by_default, objects, facts))


def _evaluates_automatically(objects: RunObjects, facts: Facts) -> bool:
    """Whether "auto" is the default of `eval_every`, and leaves out any step."""
    trainer = objects.trainer
    if not isinstance(trainer, SupervisedTrainer) or trainer.steps is None:
        return False
    if not isinstance(trainer.eval_every, Default) or not _takes_eval_every(trainer):
        return False
    # These decide at evaluations, so fewer of them would change where a run ends, its model, or the cost of a target.
    if trainer.until or trainer.tol is not None or objects.run.has_targets:
        return False
    if trainer.watch or facts.watched or trainer.callbacks:
        return False
    return choose_round_interval(trainer.steps) > 1 or _may_take_local_steps(objects.algorithm)


def _takes_eval_every(trainer: SupervisedTrainer) -> bool:
    """A subclass may have fewer arguments."""
    parameters = get_signature(type(trainer)).parameters
    return "eval_every" in parameters or any(entry.kind is entry.VAR_KEYWORD for entry in parameters.values())


def list_taken_defaults(objects: RunObjects, facts: Facts) -> Iterator[Choice]:
    """The defaults that the built parts already have. Each is written only if it can change the result."""
    run = objects.run
    algorithm = objects.algorithm
    is_scion = run.optimizer["class"] in ("gossipsim.optim.Scion", "gossipsim.optim.UnconstrainedScion")
    if is_scion and "lr" not in run.optimizer["params"] and facts.optimizer.lr not in (None, scion.DEFAULT_LR):
        note = f"{facts.optimizer.name} takes lr={facts.optimizer.lr:.3g} from its recipe; set lr to change it"
        yield Choice(("optimizer", "params", "lr"), facts.optimizer.lr, note)

    # Only compressed messages to a server are updates. All others are models anyway.
    sends_updates = algorithm.claims.over == "server" and algorithm.compressor is not None
    is_forged = algorithm.byzantine is not None and not algorithm.flips_labels
    if sends_updates and is_forged and run.network["byzantine"].get("on") is None:
        other = spell_entry("on", "update")
        note = f"the attack forges models, as it does without compression; set {other} to forge updates"
        yield Choice(("network", "byzantine", "on"), "model", note)

    sums_rows = algorithm.has_default_collective and algorithm.compressor is None and algorithm.nodes > 1
    if sums_rows and "collective" in get_signature(locate(run.strategy["class"])).parameters:
        note = "AllReduce is charged as a direct all-reduce; set its collective to change that"
        yield Choice(("strategy", "params", "collective"), "direct", note)

    if _may_gain_from_overlap(objects):
        yield Choice(("network", "links", "params", "overlap"), value=True)

    # No option sets these entries, so they stand beside the params. Only the key reads them.
    if isinstance(objects.trainer, SupervisedTrainer):
        if _may_split_round(objects.trainer, algorithm):
            yield Choice(("trainer", "whole_rounds"), value=True)
        if _ends_with_more_nodes(objects, facts):
            yield Choice(("trainer", "ends_with_all_nodes"), value=True)
    if facts.task.tests_on_whole_set:
        yield Choice(("task", WHOLE_TEST_SET), value=True)


def _may_gain_from_overlap(objects: RunObjects) -> bool:
    """Whether the default of `overlap` needs to be in the key. Links with an `uplink` are stored without it."""
    algorithm = objects.algorithm
    spec = objects.run.network.get("links")
    if spec is None or spec["params"].get("overlap") is not None:
        return False
    if not isinstance(algorithm.links, Links) or "overlap" not in get_signature(locate(spec["class"])).parameters:
        return False
    has_turns = type(algorithm.strategy) in _TAKE_TURNS
    return algorithm.nodes > 1 and not has_turns and algorithm.links.is_timed_per_edge


def _ends_with_more_nodes(objects: RunObjects, facts: Facts) -> bool:
    """Whether the last evaluation covers more nodes than the earlier ones."""
    has_held_out_set = "val" in facts.task.splits or "test" in facts.task.splits
    count, honest = read_local_nodes(objects.run.resolved())
    return has_held_out_set and objects.trainer.local_eval is True and 0 < count < honest


def _may_split_round(trainer: SupervisedTrainer, algorithm: Algorithm) -> bool:
    """Whether the last of the `steps`, or an evaluation of "auto", may fall within a round for some seed."""
    if trainer.steps is None or trainer.budget_option is not None or not _may_take_local_steps(algorithm):
        return False
    strategy = algorithm.strategy
    if _has_unknown_rounds(algorithm) or steps_after_rounds(strategy, trainer.steps):
        return True
    if trainer.evaluation_rule != "auto":
        return False
    assert trainer.eval_every is not None
    local_steps = steps_per_round(strategy)
    return local_steps is None or trainer.eval_every % local_steps != 0


def _may_take_local_steps(algorithm: Algorithm) -> bool:
    if algorithm.nodes == 1 or algorithm.steps is None:
        return False
    if _has_unknown_rounds(algorithm):
        return True
    with config_errors_at("strategy"):
        return takes_local_steps(algorithm.strategy, algorithm.steps, algorithm.seed)


def _has_unknown_rounds(algorithm: Algorithm) -> bool:
    """Whether the lengths of the rounds depend on the seed, or on code of the user that does not declare them."""
    strategy = algorithm.strategy
    return hasattr(strategy, "rounds_within") or not (is_built_in(strategy) or hasattr(strategy, "local_steps"))
