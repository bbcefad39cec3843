"""The settings of the trainer, the data and the model that not every run can have, and the pairs that conflict.

The checks before a run, their messages and docs/reference/compatibility.md follow from :data:`CONFLICTS`. The settings
that depend on the strategy are in :mod:`gossipsim.algorithm.requirements`.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Any, NamedTuple

from gossipsim.algorithm.requirements import (
    ATTACKS,
    CLOSURE,
    INVALID_EPSILON,
    LABEL_FLIP,
    LATE_NODES,
    MERGE,
    MIXED_STATE,
    PERSONAL,
    PRIVACY,
    Setting,
    select_settings,
)
from gossipsim.builder.facts import ShardFacts, TaskFacts
from gossipsim.config import Issue
from gossipsim.data.augment import Augmentation
from gossipsim.results.metrics import RELATIVE
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.interface import TrainerConfig


class Conflict(NamedTuple):
    """Two settings that exclude each other. The error is reported at the first one."""

    setting: Setting
    other: Setting
    message: str


DRIFT = Setting("`drift` in `log`", "trainer.params.log")
AUGMENT = Setting("`augment`", "trainer.params.augment")
MIXUP = Setting("`Mixup`", "trainer.params.augment")
SMOOTHING = Setting("`label_smoothing`", "trainer.params.label_smoothing")
UNTIL = Setting("`until`", "trainer.params.until")
TOL = Setting("`tol`", "trainer.params.tol")
PATIENCE = Setting("`patience`", "trainer.params.patience")
KEEP_BEST = Setting("`keep_best`", "trainer.params.keep_best")
EVAL_SAMPLES = Setting("`eval_samples` other than `last_eval_samples`", "trainer.params.eval_samples")
TRAINING_FEEDBACK = Setting("a training metric in `until` or `watch`", "trainer.params")
BATCH_STATISTICS = Setting("BatchNorm", "model")
OVERLAPPING_SHARDS = Setting("overlapping shards", "partition")
FEATURE_SHIFT = Setting("`FeatureShift`", "partition")
LOADED_BATCHES = Setting("`training_step`, `collate`, `tokenizer` or a model's own loss", "task")
RANDOM_TRANSFORMS = Setting("random transforms of a data set", "task")
NO_CLASSES = Setting("targets that are not class indices", "task")

_NEEDS_SAMPLES = "it needs samples (input, target) of one shape, which are held as tensors"
_NEEDS_FIXED_INPUTS = "it changes fixed inputs, but batches are read from the data set; use per_node instead"
_INCOMPARABLE = (
    "eval_samples makes the last evaluation incomparable for patience and keep_best; "
    "give eval_samples and last_eval_samples the same value, or remove them"
)

CONFLICTS = (
    Conflict(ATTACKS, MERGE, "the final merge would trust the Byzantine nodes; remove trainer.params.merge"),
    Conflict(ATTACKS, DRIFT, "drift would include the Byzantine nodes; remove it from trainer.params.log"),
    Conflict(LABEL_FLIP, NO_CLASSES, "label_flip needs class indices as targets; use an attack that forges messages"),
    Conflict(LABEL_FLIP, LOADED_BATCHES, _NEEDS_SAMPLES),
    Conflict(
        LABEL_FLIP, RANDOM_TRANSFORMS, "it changes fixed labels, but batches are read from the data set; use augment"
    ),
    Conflict(LABEL_FLIP, OVERLAPPING_SHARDS, "honest nodes would get flipped labels, too; use a disjoint partition"),
    Conflict(
        LATE_NODES,
        MIXED_STATE,
        "nodes that are absent in round 0 have no optimizer state to mix; let them leave later, or set "
        'trainer.params.optimizer_state to "local"',
    ),
    Conflict(MERGE, UNTIL, "merge needs a run of fixed length; remove until"),
    Conflict(MERGE, PATIENCE, "merge needs a run of fixed length; remove patience"),
    Conflict(PERSONAL, MERGE, "the final merge would average the personal parameters; remove merge"),
    Conflict(PERSONAL, MIXED_STATE, 'their optimizer state would be sent; set optimizer_state to "local"'),
    Conflict(PERSONAL, TOL, "tol tests the averaged model, which no node approaches; remove tol, or use until"),
    Conflict(EVAL_SAMPLES, PATIENCE, _INCOMPARABLE),
    Conflict(EVAL_SAMPLES, KEEP_BEST, _INCOMPARABLE),
    Conflict(
        PRIVACY,
        BATCH_STATISTICS,
        INVALID_EPSILON + "the model computes statistics across samples; use GroupNorm or LayerNorm",
    ),
    Conflict(PRIVACY, MIXUP, INVALID_EPSILON + "augment mixes samples; remove Mixup"),
    Conflict(PRIVACY, CLOSURE, INVALID_EPSILON + "the optimizer reads the loss; use one without a closure"),
    Conflict(PRIVACY, OVERLAPPING_SHARDS, INVALID_EPSILON + "the shards have a sample twice; use a disjoint partition"),
    Conflict(
        PRIVACY,
        TRAINING_FEEDBACK,
        INVALID_EPSILON + "a metric of the training data, which has no noise, decides on the model; use one of a "
        "validation set",
    ),
    Conflict(AUGMENT, LOADED_BATCHES, _NEEDS_SAMPLES),
    Conflict(SMOOTHING, LOADED_BATCHES, _NEEDS_SAMPLES),
    Conflict(FEATURE_SHIFT, LOADED_BATCHES, _NEEDS_FIXED_INPUTS),
    Conflict(FEATURE_SHIFT, RANDOM_TRANSFORMS, _NEEDS_FIXED_INPUTS),
)


def find_conflicts(settings: Set[Setting]) -> Iterator[Issue]:
    """An error for each pair of these settings that exclude each other."""
    for row in CONFLICTS:
        if row.setting in settings and row.other in settings:
            yield Issue.at(row.setting.path, row.message)


def list_trainer_settings(trainer: Any, watched: str | None) -> frozenset[Setting]:
    """The settings that a trainer uses. `watched` is the metric for early stopping and schedulers."""
    config = TrainerConfig.of(trainer)
    is_used: dict[Setting, object] = {
        MIXED_STATE: config.mixes_state,
        MERGE: config.merge,
        DRIFT: "drift" in config.requested,
        AUGMENT: config.augment is not None,
        MIXUP: Augmentation.of(config.augment).mixes_targets,
        SMOOTHING: config.label_smoothing,
    }
    if isinstance(trainer, SupervisedTrainer):
        is_used |= {
            PRIVACY: trainer.privacy,
            UNTIL: trainer.until,
            TOL: trainer.tol,
            PATIENCE: trainer.patience,
            KEEP_BEST: trainer.keep_best,
            EVAL_SAMPLES: trainer.ends_with_other_samples,
            TRAINING_FEEDBACK: any(map(_is_training_metric, (*(trainer.until or ()), watched or ""))),
        }
    return select_settings(is_used)


_TRAINING_METRICS = ("grad_norm", "fw_gap", "suboptimality", "distance", "mean_square_distance", "sample_gradients")


def _is_training_metric(metric: str) -> bool:
    name = metric.removeprefix(RELATIVE)
    return name in _TRAINING_METRICS or "train" in name.split("_")


def list_task_settings(task: TaskFacts) -> frozenset[Setting]:
    """The settings that follow from the form of the samples."""
    return select_settings(
        {
            LOADED_BATCHES: task.loads_batches,
            RANDOM_TRANSFORMS: task.has_random_transforms,
            NO_CLASSES: task.lacks_class_indices,
        }
    )


def list_shard_settings(shards: ShardFacts) -> frozenset[Setting]:
    """The settings that follow from the partition."""
    return select_settings({OVERLAPPING_SHARDS: shards.overlap, FEATURE_SHIFT: shards.are_transformed})
