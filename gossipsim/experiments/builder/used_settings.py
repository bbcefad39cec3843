"""Lists the settings that a run uses, from the facts about its parts.

The table of rules in :mod:`gossipsim.trainers.algorithm.rules` says which of these settings exclude each other.
"""

from __future__ import annotations

from gossipsim.data.augment import Augmentation
from gossipsim.experiments.builder.facts import Facts, ModelFacts, ShardFacts, TaskFacts
from gossipsim.results.metrics import RELATIVE
from gossipsim.spec.config import RunSpec
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm, rules
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.rules import Setting, select_settings
from gossipsim.trainers.components import TrainerConfig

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
