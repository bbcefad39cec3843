"""Errors of a run whose parts are valid by themselves: functions of the run and the facts about it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from gossipsim.data.augment import Augmentation
from gossipsim.experiments.builder.facts import Facts, ModelFacts, ShardFacts, TaskFacts
from gossipsim.experiments.builder.inspection import link_run_objects
from gossipsim.results.metrics import KNOWN_METRICS, RELATIVE, format_unknown_mode, is_cost, mode_of
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.results.targets import parse_cost, target_columns
from gossipsim.spec.config import Issue, Plan, RunSpec
from gossipsim.spec.config.trainer_options import COST_NAMES
from gossipsim.spec.objects.model_constants import REMEDY
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm, rules
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.rules import Setting, find_refusals, select_settings
from gossipsim.trainers.components import TrainerConfig
from gossipsim.utils.spelling import spell_setting
from gossipsim.utils.text import did_you_mean


def find_errors(plan: Plan, run: RunSpec, trainer: Any, algorithm: Algorithm, facts: Facts) -> Iterator[Issue]:
    """All errors of a run that follow from its settings."""
    yield from find_refusals(algorithm, facts.optimizer, facts.settings)
    yield from _check_watched_metric(trainer, facts)
    yield from _check_directions(plan, facts)
    yield from _check_cost_targets(trainer, facts)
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
        yield Issue.at(path, f"{metric} is watched, but there is no {split} set; pass one, or set watch")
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


def _check_cost_targets(trainer: Any, facts: Facts) -> Iterator[Issue]:
    """A cost in `until` is meant as a budget, unless the user has given it a direction."""
    if not isinstance(trainer, SupervisedTrainer):
        return
    for name, value in (trainer.until or {}).items():
        if name in COST_NAMES and mode_of(name, facts.task.metric_modes) is None:
            remedy = f'set {spell_setting("trainer.params.budget")} to {{"{name}": {value:g}}}'
            yield Issue.at("trainer.params.until", f"{name} is a cost and not a target; to limit it, {remedy}")


def _check_directions(plan: Plan, facts: Facts) -> Iterator[Issue]:
    """The metrics in `selection` and `targets` must have a known direction, max or min."""
    metric_by_path = {f'targets["{metric}"]': metric.removeprefix(RELATIVE) for metric in plan.targets}
    if cost := parse_cost(plan.rank_by or ""):  # its error belongs to rank_by
        metric_by_path.pop(f'targets["{cost.metric}"]', None)
    if selected := plan.selection.get("metric"):
        metric_by_path["selection.metric"] = selected
        if is_cost(selected) and (error := find_target_error(selected, plan)):
            yield Issue.at("selection.metric", error)
            return
        if plan.study and "val" in selected.split("_") and "val" not in facts.task.splits:
            yield Issue.at("selection.metric", f"{selected} selects the winners, but there is no val set; pass one")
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


# Which settings of the table of rules a run uses, from the facts about its parts.


_TRAINING_METRICS = ("grad_norm", "fw_gap", "suboptimality", "distance", "mean_square_distance", "sample_gradients")


def list_settings(
    trainer: object,
    watched: str | None,
    algorithm: Algorithm | None,
    task: TaskFacts | None,
    shards: ShardFacts | None,
    model: ModelFacts | None,
    optimizer: OptimizerFacts | None,
) -> frozenset[Setting]:
    """The settings of the valid parts; others are None. `watched` is the metric for early stopping and schedulers."""
    settings = _list_trainer_settings(trainer, watched)
    if algorithm is not None:
        settings |= rules.list_network_settings(algorithm)
    if task is not None:
        settings |= select_settings(
            {
                rules.LOADED_BATCHES: task.loads_batches,
                rules.RANDOM_TRANSFORMS: task.has_random_transforms,
                rules.NO_CLASSES: task.lacks_class_indices,
                rules.DEFAULT_LOSS: task.has_default_loss,
                rules.DATA_PER_NODE: task.has_data_per_node,
                rules.OWN_LOADERS: task.loaders is not None,
                rules.NO_WATCHER: watched is None,
            }
        )
    if shards is not None:
        settings |= list_shard_settings(shards)
    if model is not None:
        settings |= select_settings(
            {
                rules.BATCH_STATISTICS: model.has_batch_statistics,
                rules.SOFTMAX: model.is_normalized,
                rules.REMOTE_STATISTICS: model.updates_batch_norm and shards is not None and shards.are_remote,
            }
        )
    if optimizer is not None:
        settings |= rules.list_optimizer_settings(optimizer)
    return settings


def list_shard_settings(shards: ShardFacts) -> frozenset[Setting]:
    """The settings that follow from the partition."""
    return select_settings({rules.OVERLAPPING_SHARDS: shards.overlap, rules.FEATURE_SHIFT: shards.are_transformed})


def list_written_settings(run: RunSpec, algorithm: Algorithm, facts: Facts) -> frozenset[Setting]:
    """The settings that count only if the user has chosen them."""
    params = run.trainer["params"]
    loaders = facts.task.loaders
    return select_settings(
        {
            rules.TOPOLOGY: not algorithm.has_default("topology"),
            rules.WEIGHTS: run.origins.is_written(("network", "weights")),
            rules.PARTITION: run.partition["class"] != "gossipsim.data.IID",
            rules.BATCH_SIZE: loaders is not None and params.get("batch_size") not in (None, *loaders.batch_sizes),
            rules.WATCH: params.get("watch") is not None,
        }
    )


def _list_trainer_settings(trainer: object, watched: str | None) -> frozenset[Setting]:
    config = TrainerConfig.of(trainer)
    is_used: dict[Setting, object] = {
        rules.MIXED_STATE: config.mixes_state,
        rules.MERGE: config.merge,
        rules.DRIFT: "drift" in config.requested,
        rules.AUGMENT: config.augment is not None,
        rules.MIXUP: Augmentation.of(config.augment).mixes_targets,
        rules.SMOOTHING: config.label_smoothing,
    }
    if isinstance(trainer, SupervisedTrainer):
        is_used |= {
            rules.PRIVACY: trainer.privacy,
            rules.NO_PRIVACY: not trainer.privacy,
            rules.EPOCHS: trainer.counts_epochs,
            rules.UNTIL: trainer.until,
            rules.EPSILON: "epsilon" in (trainer.until or ()),
            rules.TOL: trainer.tol,
            rules.PATIENCE: trainer.patience,
            rules.KEEP_BEST: trainer.keep_best,
            rules.EVAL_SAMPLES: trainer.ends_with_other_samples,
            rules.TRAINING_FEEDBACK: any(map(_is_training_metric, (*(trainer.until or ()), watched or ""))),
        }
    return select_settings(is_used)


def _is_training_metric(metric: str) -> bool:
    name = metric.removeprefix(RELATIVE)
    return name in _TRAINING_METRICS or "train" in name.split("_")
