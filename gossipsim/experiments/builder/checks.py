"""Errors of a run whose parts are valid by themselves: functions of the run and the facts about it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from gossipsim.experiments.builder.facts import Facts
from gossipsim.experiments.builder.inspection import link_run_objects
from gossipsim.results.metrics import KNOWN_METRICS, RELATIVE, format_unknown_mode, is_cost, mode_of
from gossipsim.results.rank_by import name_without_test_data
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.targets import parse_cost, target_columns
from gossipsim.spec.config import Issue, Plan, RunSpec
from gossipsim.spec.config.trainer_options import COST_NAMES
from gossipsim.spec.objects.model_constants import REMEDY
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.rules import find_refusals
from gossipsim.utils.spelling import spell_setting
from gossipsim.utils.text import did_you_mean


def find_errors(plan: Plan, run: RunSpec, trainer: Any, algorithm: Algorithm, facts: Facts) -> Iterator[Issue]:
    """All errors of a run that follow from its settings."""
    yield from find_refusals(algorithm, facts.optimizer, facts.settings)
    yield from _check_watched_metric(trainer, facts)
    yield from _check_directions(plan, run, facts)
    yield from _check_cost_targets(trainer, facts)
    if facts.task.needs_val_size:
        yield from _check_without_val_size(plan, run, trainer, facts)
    if part := link_run_objects(run).trained_part:
        message = f"a callback refers to the model that was passed ({part}), but {REMEDY}"
        yield Issue.at("trainer.params.callbacks", message)


def _check_watched_metric(trainer: Any, facts: Facts) -> Iterator[Issue]:
    """The watched metric must be evaluated, and have the direction that the scheduler expects."""
    if (metric := facts.watched) is None:
        return
    paths = (f"trainer.params.{name}" for name in ("watch", "patience", "keep_best") if getattr(trainer, name))
    path = next(paths, "optimizer.schedule")
    split = metric.partition("_")[0]
    mode = mode_of(metric, facts.task.metric_modes)
    expected = None if facts.schedule is None else facts.schedule.mode
    if trainer.eval_every is None:
        yield Issue.at(
            path, "patience, keep_best and ReduceLROnPlateau need evaluations during the run; set eval_every"
        )
    elif split in ("val", "test") and split not in facts.task.splits:
        remedy = facts.task.advise_on_set(split)
        yield Issue.at(path, f"{metric} is watched, but there is no {split} set; {remedy}, or set watch")
    elif facts.task.needs_val_size and not trainer.watch:
        remedy = facts.task.advise_on_set("val")
        yield Issue.at(path, f"val_loss is watched by default, but there is no val set; {remedy}, or set watch")
    elif trainer.keep_best and metric.startswith("ema_"):
        yield Issue.at(
            path,
            f"{metric} scores the moving average, but the best model would have the plain weights of that step; watch "
            f"{metric.removeprefix('ema_')}, or set keep_best to False",
        )
    elif mode is None:
        yield Issue.at(path, format_unknown_mode(metric))
    elif expected not in (None, mode):
        yield Issue.at(path, f'{metric} is watched, which needs a scheduler with mode="{mode}", not "{expected}"')


def _check_without_val_size(plan: Plan, run: RunSpec, trainer: Any, facts: Facts) -> Iterator[Issue]:
    """Refuses the settings that would go without validation data, only because an image task has none by default."""
    remedy = facts.task.advise_on_set("val")
    if run.tuned is not None and not plan.selection.get("metric"):
        selected = name_without_test_data(plan.rank_by or "val_accuracy")
        if "val" in selected.split("_"):
            yield Issue.at("task", f"tuning needs a val set; {remedy}, or name a training metric in selection")
    metrics_by_path = {
        "rank_by": [plan.rank_by or ""],
        "targets": list(plan.targets),
        "trainer.params.until": list(getattr(trainer, "until", None) or ()),
    }
    for path, metrics in metrics_by_path.items():
        for metric in metrics:
            if "val" in metric.split("_"):
                yield Issue.at(path, f"{metric} needs a val set; {remedy}")


def _check_cost_targets(trainer: Any, facts: Facts) -> Iterator[Issue]:
    """A cost in `until` is meant as a budget, unless the user has given it a direction."""
    if not isinstance(trainer, SupervisedTrainer):
        return
    for name, value in (trainer.until or {}).items():
        if name in COST_NAMES and mode_of(name, facts.task.metric_modes) is None:
            remedy = f'set {spell_setting("trainer.params.budget")} to {{"{name}": {value:g}}}'
            yield Issue.at("trainer.params.until", f"{name} is a cost and not a target; to limit it, {remedy}")


def _check_directions(plan: Plan, run: RunSpec, facts: Facts) -> Iterator[Issue]:
    """The metrics in `selection` and `targets` must have a known direction, max or min."""
    metric_by_path = {f'targets["{metric}"]': metric.removeprefix(RELATIVE) for metric in plan.targets}
    if cost := parse_cost(plan.rank_by or ""):  # its error belongs to rank_by
        metric_by_path.pop(f'targets["{cost.metric}"]', None)
    if selected := plan.selection.get("metric"):
        metric_by_path["selection.metric"] = selected
        if is_cost(selected) and (error := find_target_error(selected, plan)):
            yield Issue.at("selection.metric", error)
            return
        is_used = plan.study is not None or (run.tuned is not None and facts.task.needs_val_size)
        if is_used and "val" in selected.split("_") and "val" not in facts.task.splits:
            remedy = facts.task.advise_on_set("val")
            yield Issue.at("selection.metric", f"{selected} selects the winners, but there is no val set; {remedy}")
    for path, name in metric_by_path.items():
        if mode_of(name, facts.task.metric_modes) is None:
            held_out = [f"{split}_{metric}" for split in ("val", "test") for metric in ("accuracy", "loss")]
            yield Issue.at(path, format_unknown_mode(name, did_you_mean(name, [*KNOWN_METRICS, *held_out])))


def find_target_error(cost: str, plan: Plan) -> str | None:
    """Error message for the cost of a target that is not in `targets`; None if it is."""
    columns = target_columns(plan.targets)
    if resolve_metric(cost).name in columns:
        return None
    hint = f"it gives {', '.join(columns)}" if columns else "it is empty"
    return f"'targets' has no {cost!r}{did_you_mean(cost, columns)}; {hint}"
