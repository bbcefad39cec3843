"""Tries the settings of a run that need its model and its samples. Like the probe, no trial has a backward pass."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from gossipsim.data.augment import NO_AUGMENTATION, Augmentation
from gossipsim.data.batches import Batches
from gossipsim.data.columns import Pair, is_read_on_demand
from gossipsim.data.in_memory import Held
from gossipsim.data.problem import Problem
from gossipsim.data.samples import READ_BATCH_SIZE
from gossipsim.data.splits import Split
from gossipsim.engines.base import try_forward_pass
from gossipsim.engines.node import MORE_SAMPLES_HINT, needs_more_samples
from gossipsim.engines.read_ahead import allow_children
from gossipsim.engines.refusals import format_refusal
from gossipsim.engines.selection import check_requested_engine
from gossipsim.experiments.builder.build import CELL
from gossipsim.experiments.builder.cache import cached, select_specs
from gossipsim.experiments.builder.facts import Facts, RunObjects, read_samples
from gossipsim.experiments.builder.node_config import build_node_config, choose_training_loss
from gossipsim.experiments.builder.privacy import check_budget, try_private_model
from gossipsim.spec.config import ConfigError, Issue
from gossipsim.spec.config.origins import BuildErrors, config_error, config_errors_at
from gossipsim.tasks.classification import is_cross_entropy
from gossipsim.tasks.metrics import Adapted, build_metrics
from gossipsim.tasks.reductions import evaluate_loss
from gossipsim.trainers.algorithm.building import seeded_build
from gossipsim.trainers.algorithm.checks import try_outer_optimizer
from gossipsim.trainers.algorithm.link_checks import check_final_merge
from gossipsim.trainers.algorithm.rules import PRIVACY
from gossipsim.trainers.components import cast_samples
from gossipsim.trainers.merging import COLLECTIVE
from gossipsim.trainers.metrics import flatten_metrics
from gossipsim.utils.streams import seeded
from gossipsim.utils.text import format_error_line
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode
from gossipsim.world.gpus import is_gpu, system_allows_forks
from gossipsim.world.isolation import try_fork
from gossipsim.world.process_group import hide_process_group


@trial_mode()
def run_trials(objects: RunObjects, facts: Facts) -> None:
    """Runs each trial once for all runs that share the specs on which it depends.

    Raises:
        ConfigError: listing all errors.
    """
    trials: list[tuple[Callable[[RunObjects, Facts], None], tuple[str, ...]]] = [
        (_try_training_batch, ("model", "trainer")),
        (_try_outer_optimizer, ("model", "strategy")),
        (_try_engine, CELL),
        (_try_metrics, ("model", "metrics")),
    ]
    if PRIVACY in facts.settings:
        trials.append((try_private_model, ("model", "trainer")))
    errors = BuildErrors()
    for trial, specs in trials:
        errors.attempt(cached, trial.__name__, select_specs(objects.run, *specs), partial(trial, objects, facts))
    if getattr(objects.trainer, "merge", False):
        errors.attempt(check_final_merge, objects.algorithm, COLLECTIVE)
    errors.raise_if_any()


def try_reading_in_fork(objects: RunObjects) -> str | None:
    """Why a forked process cannot read the samples that are not held; None if it can."""
    task: Any = objects.data.task
    reads: list[Callable[[], object]] = []
    if Problem(task).loads_batches:
        for source, start in zip(task.batches.sources, task.batches.starts, strict=False):
            if source.runs_user_code:
                reads.append(partial(task.draw, start + torch.arange(min(2, len(source))), 0))
    for role, data in Problem(task).datasets.items():
        is_drawn = role == "train" and Problem(task).randomness is not None
        if isinstance(data, Held) and (is_drawn or any(map(is_read_on_demand, data.tensors))):
            reads.append(partial(data.samples.read, [0, len(data) - 1]))
    if not reads or not system_allows_forks():
        return None
    with allow_children():
        problem = try_fork(reads)
    if problem is None:
        return None
    return (
        f"the data set {problem}, so one process reads all samples; to use several, let the data set open its "
        "connections and threads at the first access and keep them in its attributes"
    )


@trial_mode()
def run_seed_trials(objects: RunObjects, facts: Facts) -> None:
    """Runs the trials that depend on the shards of a seed.

    Raises:
        ConfigError: listing all errors.
    """
    errors = BuildErrors()
    errors.attempt(_try_single_samples, objects, facts)
    if PRIVACY in facts.settings:
        key = select_specs(objects.run, "trainer", "partition", "seed")
        errors.attempt(cached, "privacy budget", key, partial(check_budget, objects, facts))
    errors.raise_if_any()


def _read_train_set(objects: RunObjects) -> Pair:
    return cast_samples(read_samples(objects).train, objects.models.device, objects.models.dtype)


def _try_training_batch(objects: RunObjects, facts: Facts) -> None:
    """Checks that augmentation and label smoothing fit the samples and the loss."""
    augment = Augmentation.of(facts.config.augment)
    smooths = bool(facts.config.label_smoothing)
    if not (augment.steps or smooths):
        return
    data = objects.data
    index = data.shards[data.loaded_nodes[0]][: facts.config.batch_size]
    if facts.task.loads_batches:
        if augment.steps:
            _try_loaded_batch(data.task, augment, index)
        return
    inputs, targets = Split(*_read_train_set(objects)).take(index.to(objects.models.device))
    with seeded_build("trainer.params.augment"):
        one_class = targets.dim() == 1 and not (targets < 0).any()
        if augment.mixes_targets and not (inputs.is_floating_point() and (targets.is_floating_point() or one_class)):
            raise ValueError("mixup needs floating-point inputs, and numbers or one class per sample as targets")
        if not augment.custom:  # the user's own may have a state, or need a GPU
            augment(inputs, targets, data.task.num_classes, torch.Generator())
    if choose_training_loss(objects, facts) is None or not facts.model.may_try_loss:  # an evaluation tests it
        return
    model = objects.models.build_first_model(objects.run.seed).eval()
    with seeded_build(f"trainer.params.{'label_smoothing' if smooths else 'augment'}"), torch.no_grad():
        if not _has_cross_entropy(data.task, model(inputs), targets):
            raise ValueError(
                f"{'label smoothing' if smooths else 'mixup of classes'} needs plain cross-entropy with one output "
                f"per class, but {objects.run.task['class']} has another loss here"
            )


def _try_loaded_batch(task: Any, augment: Augmentation, index: torch.Tensor) -> None:
    """Checks that a batch of a `training_step` or `collate` can be augmented."""
    with seeded_build("trainer.params.augment"):
        if augment.mixes_targets and Problem(task).training_step is None:
            raise ValueError(
                "augment mixes targets, which the loss does not take with collate, tokenizer or a model's own loss; "
                "compute it in a training_step, which then gets the probabilities of the classes"
            )
        tried = NO_AUGMENTATION if augment.custom else augment  # the user's own may have a state, or need a GPU
        tried.transform_loaded(task.draw(index, 0), task.num_classes, torch.Generator())


def _has_cross_entropy(task: Any, output: Any, targets: torch.Tensor) -> bool:
    """Whether the loss of a task equals cross-entropy, for random logits and classes."""
    if targets.is_floating_point():
        return False
    if isinstance(output, torch.Tensor):
        output = 3 * torch.randn_like(output)
    targets = torch.randint_like(targets, task.num_classes)
    try:
        loss = task.loss_fn(output, targets)
    except TRIAL_ERRORS:  # it takes no classes, or no logits
        return False
    return is_cross_entropy(loss, output, targets, Problem(task).class_dim)


def _try_single_samples(objects: RunObjects, facts: Facts) -> None:
    """Checks that no node trains on single samples if the model needs more, as with batch norm."""
    data = objects.data
    batch_size = facts.config.batch_size
    has_whole_batches = data.order is None and batch_size != 1 and min(facts.shards.sizes) > 1
    if has_whole_batches or not objects.algorithm.claims.full_participation:
        return
    outcome: dict[str, bool] = cached("single samples", select_specs(objects.run, "model", "trainer"), dict)
    if outcome.get("has_passed"):  # one sample stands for those of all nodes and seeds
        return
    order = (data.order or Batches)(data.shards, batch_size, data.seed, range(len(data.shards)))
    node = next((k for k in data.loaded_nodes if order.smallest(k) == 1), None)
    if node is None:
        return
    if _needs_batches(objects, node):
        shards_path = "task" if data.partition is None else "partition"
        path = "trainer.params.batch_size" if batch_size == 1 else shards_path
        name = objects.run.model["class"]
        problem = f"node {node} trains on one sample at a time, and {name} normalizes over a batch"
        remedy = "" if order.sizes[node] == 1 else "that is the last batch of a pass; set drop_last=True"
        raise config_error(path, f"{problem}: {remedy or MORE_SAMPLES_HINT}")
    outcome["has_passed"] = True


def _needs_batches(objects: RunObjects, node: int) -> bool:
    """Whether the model refuses the first sample of a node, because it is alone."""
    data = objects.data
    train = _read_train_set(objects)
    try:
        with torch.no_grad(), seeded(data.seed, 0, "init"):
            model = objects.models.build_model()
            sample = Problem(data.task).make_train_split(train).read_batch(data.shards[node][:1], torch.Generator)
            try_forward_pass(data.task, model, *sample)
    except ConfigError:
        raise
    except Exception as error:  # other errors are reported by the run
        return needs_more_samples(error)
    return False


def _try_outer_optimizer(objects: RunObjects, facts: Facts) -> None:
    if objects.algorithm.claims.outer is not None:
        with seeded(objects.run.seed, 0, "init"):
            try_outer_optimizer(objects.algorithm, objects.models.build_model())


def _try_engine(objects: RunObjects, facts: Facts) -> None:
    """Checks that the requested engine supports the run."""
    if facts.config.engine in ("auto", "loop"):
        return
    data = objects.data
    refusal = check_requested_engine(
        build_node_config(objects, facts),
        data.task,
        _read_train_set(objects),
        data.shards[data.loaded_nodes[0]],
        on_gpu=is_gpu(facts.config.device),
    )
    if refusal is not None:
        raise config_error("trainer.params.engine", format_refusal(refusal.reason, facts.config.engine))


def _try_metrics(objects: RunObjects, facts: Facts) -> None:
    """Computes the metrics of torchmetrics for a few held-out samples. The user's own may need more samples."""
    task = objects.data.task
    declared = objects.run.metrics
    with config_errors_at("metrics"):
        built = build_metrics(task, declared)
    metrics = {name: metric for name, metric in built.items() if isinstance(metric, Adapted) and metric.is_built_in}
    splits = Problem(task).splits
    held_out = splits.get("test") or splits.get("val")
    if not metrics or not held_out or facts.task.loads_batches or not facts.model.may_try_loss:
        return
    scanned = slice(READ_BATCH_SIZE if is_read_on_demand(held_out.labels) else None)
    samples = _pick_extreme_targets(held_out.take_labels(scanned))
    batch = held_out.inputs[samples], held_out.labels[samples]
    inputs, targets = cast_samples(batch, objects.models.device, facts.config.dtype)
    errors = []
    with hide_process_group(), seeded(objects.run.seed, 0, "init"), torch.no_grad():
        output = objects.models.build_model().eval()(inputs)
        evaluate_loss(task, output, targets)  # the metrics ignore the labels that it ignores
        for name, metric in metrics.items():
            try:
                metric.reset()
                metric.update(output, targets)
                dict(flatten_metrics({name: metric.compute()}))
            except Exception as error:
                if name in declared:
                    errors.append(Issue(("metrics", name), format_error_line(error)))
                else:
                    errors.append(Issue.at("task", f"the metric {name}: {format_error_line(error)}"))
    if errors:
        raise ConfigError(errors)


def _pick_extreme_targets(targets: torch.Tensor) -> torch.Tensor:
    """The first two samples, and those with the smallest target, the largest target and the largest fractional part."""
    rows = targets.reshape(len(targets), -1).double()
    extremes = [rows.amin(1).argmin(), rows.amax(1).argmax(), rows.frac().abs().amax(1).argmax()]
    return torch.tensor(sorted({*range(min(2, len(rows))), *map(int, extremes)}))
