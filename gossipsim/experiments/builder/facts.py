"""What the probe of a run returns: plain facts, which checks and warnings read, and its objects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gossipsim.experiments.builder.data import RunData
from gossipsim.experiments.builder.model_factory import ModelFactory
from gossipsim.experiments.builder.model_source import ModelTraits
from gossipsim.experiments.builder.node_names import Alignment
from gossipsim.experiments.builder.schedules import ScheduleTrace
from gossipsim.results.metrics import Modes
from gossipsim.spec.config import Issue, RunSpec
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts
from gossipsim.trainers.algorithm.rules import Setting
from gossipsim.trainers.budget import Budget
from gossipsim.trainers.components import SampleSets, TrainerConfig


@dataclass(frozen=True)
class LoaderFacts:
    """The DataLoaders that define the order of the training data.

    Attributes:
        is_shared: Whether one loader serves all nodes.
        own_batch_size: That of the first loader.
        batch_sizes: Those that result with the trainer's batch size.
        sets_batch_size: Whether a loader keeps its batch size, whatever the trainer's is.
    """

    is_shared: bool
    own_batch_size: int | None
    batch_sizes: frozenset[int | None]
    sets_batch_size: bool
    has_batch_sampler: bool
    has_worker_init: bool


@dataclass(frozen=True)
class TaskFacts:
    """A task, adapted to its model.

    Attributes:
        splits: Its held-out sets, of "val" and "test".
        has_classes: Whether its targets can be read as classes.
        lacks_class_indices: Whether it holds its targets, and they are not integers of at least two classes.
        context: The number of tokens per sample of a text, or None.
        loads_batches: Whether it collates each batch from its data sets.
        has_own_generator: Whether a data set has a state or a random generator of its own.
        has_default_loss: Whether the user has written neither the loss nor the step.
        may_report_metrics: Whether the user's task class or `training_step` may compute metrics.
        unused_entries: Entries of the samples that the model does not take.
        assumptions: What was assumed or chosen when the data was read.
        metric_modes: "max" or "min" for the metrics that declare their direction.
        plain_loop_reason: Why the data or the loss need the plain loop, or None.
        job: A line that says what the model learns from its texts.
        header_notes: Lines about the choices in reading the data, such as the entry that is the input.
        tests_on_whole_set: Whether it is an image task without `test_size`.
        needs_val_size: Whether such a task has no validation set, although the user has not ruled it out.
    """

    name: str
    splits: frozenset[str]
    num_classes: int
    has_classes: bool
    lacks_class_indices: bool
    is_text: bool
    context: int | None
    loads_batches: bool
    has_random_transforms: bool
    has_own_generator: bool
    has_data_per_node: bool
    has_own_metrics: bool
    has_default_loss: bool
    may_report_metrics: bool
    loaders: LoaderFacts | None
    unused_entries: tuple[str, ...]
    assumptions: tuple[str, ...]
    metric_modes: Modes
    plain_loop_reason: str | None
    job: str | None
    header_notes: tuple[str, ...] = ()
    tests_on_whole_set: bool = False
    needs_val_size: bool = False

    def advise_on_set(self, split: str) -> str:
        """How to get the missing "val" or "test" set."""
        if split == "val" and self.tests_on_whole_set:
            return "set val_size of the task, such as 5000, to hold out training images"
        return "pass one"


@dataclass(frozen=True)
class ShardFacts:
    """The shards of the nodes, for one seed.

    Attributes:
        overlap: Whether a sample is in two shards, or twice in one.
        are_transformed: Whether the partition changes the inputs.
        are_homogeneous: Whether all are known to have the same distribution.
        are_drawn: Whether a partition has made them, and not the task.
        are_remote: Whether this rank has only its own samples.
    """

    sizes: tuple[int, ...]
    overlap: bool
    are_transformed: bool
    are_homogeneous: bool
    are_drawn: bool
    are_remote: bool


@dataclass(frozen=True)
class ModelFacts:
    """A model, tried on a few samples.

    Attributes:
        num_outputs: Number of outputs per sample, or per token of a text; None if they are not a vector.
        class_dim: The assumed class dimension of the outputs, if another one is equally likely.
        is_normalized: Whether the outputs are probabilities, although the loss expects logits.
        has_buffers: Whether it has persistent buffers.
        has_batch_norm: Whether it has BatchNorm layers.
        has_batch_statistics: Whether any layer computes statistics across samples.
        updates_batch_norm: Whether training changes the statistics of a BatchNorm layer.
        differing_tensor: Name of a randomly initialized buffer or frozen parameter that differs between nodes, if any.
        uses_non_torch_rng: Whether the model or its loss uses numpy.random or random.
        unused_weights: Names of the `initial` weights that do not fit the model.
        binds_loss: Whether the loss refers to the model itself, as a penalty does.
        may_try_loss: Whether a check may call the loss; see :mod:`gossipsim.tasks.purity`.
        loss_warnings: Warnings about the user's loss.
        emulated_type: A type in which the model or its loss multiplies, and which this processor emulates; or None.
        ignores_init: Whether the nodes are to start independently, but all their models have the same weights.
    """

    traits: ModelTraits
    num_outputs: int | None
    class_dim: int | None
    is_normalized: bool
    has_batch_norm: bool
    has_batch_statistics: bool
    updates_batch_norm: bool
    differing_tensor: str | None
    uses_non_torch_rng: bool
    may_try_loss: bool
    unused_weights: tuple[str, ...]
    binds_loss: bool
    loss_warnings: tuple[Issue, ...]
    emulated_type: str | None = None
    ignores_init: bool = False
    has_buffers: bool = False


@dataclass(frozen=True)
class Facts:
    """All facts about one run.

    Attributes:
        epoch_length: Local steps per epoch; None if the trainer is not a `SupervisedTrainer`.
        schedule: Progress of the run in its lr_scheduler; None without one, or if the length of the run is unknown.
        watched: The metric for `patience`, `keep_best` and a scheduler that needs one; None without any of these.
        has_personal_models: Whether no node approaches the averaged model: with `personal`, or without any exchange.
        curvature: The largest curvature of the objectives, if it is known and decides whether SGD is stable.
        settings: The rows of the compatibility tables that apply.
    """

    config: TrainerConfig
    task: TaskFacts
    shards: ShardFacts
    model: ModelFacts
    optimizer: OptimizerFacts
    epoch_length: int | None
    schedule: ScheduleTrace | None
    watched: str | None
    has_personal_models: bool
    curvature: float | None
    settings: frozenset[Setting]


@dataclass(frozen=True)
class RunObjects:
    """The objects that the specs of a run describe. Trainer and algorithm are new; the data is shared with other runs.

    Attributes:
        run: The specs. Formulas of the length of the run, such as "=steps", are evaluated.
        stored_run: The specs that give the run its key. With a budget, they keep these formulas.
    """

    run: RunSpec
    trainer: Any
    algorithm: Algorithm
    data: RunData
    models: ModelFactory
    alignment: Alignment
    stored_run: RunSpec


def read_samples(objects: RunObjects) -> SampleSets:
    """The tensors that the nodes train and evaluate on."""
    flipping = objects.algorithm.byzantine if objects.algorithm.flips_labels else None
    return objects.data.read_samples(objects.models.dtype, flipping)


def get_budget(trainer: object) -> Budget | None:
    """The budget of any trainer."""
    return trainer.budget_option if isinstance(trainer, SupervisedTrainer) else None
