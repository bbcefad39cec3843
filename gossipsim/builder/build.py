"""Builds the frozen components of a run, and collects its warnings, from its objects and the facts about them."""

from __future__ import annotations

import copy
import gc
import inspect
from collections.abc import Callable, Container
from dataclasses import replace
from functools import partial
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossipsim.algorithm.checks import warn_network
from gossipsim.algorithm.requirements import LOSSY_LINKS, PRIVACY
from gossipsim.builder.cache import cached, clear_caches, select_specs
from gossipsim.builder.data import RunData, get_groups, needs_groups, to_optimum
from gossipsim.builder.devices import choose_probe_device, move_loss
from gossipsim.builder.facts import Facts
from gossipsim.builder.inspection import find_label_unit, has_user_code, link_run_objects
from gossipsim.builder.model_factory import build_node_optimizer
from gossipsim.builder.model_source import ModelTraits
from gossipsim.builder.models import CPU
from gossipsim.builder.privacy import warn_batch_loss
from gossipsim.builder.probe import RunObjects, probe
from gossipsim.builder.warnings import warn_cell, warn_seed
from gossipsim.config import Issue, RunSpec
from gossipsim.config.build_errors import config_errors_at, locate_errors
from gossipsim.config.runs import get_class_attribute
from gossipsim.data.augment import Augmentation
from gossipsim.data.batches import Batches
from gossipsim.data.in_memory import Held
from gossipsim.data.partition import class_histogram, targets_to_classes, total_variation
from gossipsim.data.problem import ROLES, Problem
from gossipsim.data.untouched import forget_unopened_datasets
from gossipsim.engines.fast.network import MAX_COMPILED_BATCH
from gossipsim.engines.node import RANDOM_TRANSFORMS_REASON, NodeConfig
from gossipsim.given import find_object_paths
from gossipsim.nodes.oracles import Oracles
from gossipsim.tasks.classification import SoftCrossEntropy
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.least_squares import LeastSquares
from gossipsim.tasks.task import Optimum, Task
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.components import Components, Samples
from gossipsim.utils.streams import seeded
from gossipsim.world import release_freed_memory

CELL = ("model", "optimizer", "trainer", "network", "strategy", "partition")
"""The specs that the seeds of a cell share, besides the task."""

MAX_HISTOGRAM_ENTRIES = 1_000_000
"""Maximum size of the stored table with the samples per node and group."""

MIN_TRIMMED_BYTES = 1 << 24
"""Smaller training sets stay whole, since the next run has to load a trimmed one again."""


def build_components(run: RunSpec, device: torch.device = CPU) -> Components:
    """The components of a run on a device. Under torchrun, the training samples of other ranks are released.

    Raises:
        ConfigError: if a part is invalid. The checks of :mod:`~gossipsim.builder.preflight` are not repeated.
    """
    objects, facts = probe(run, choose_probe_device(run, device))
    components = assemble_components(objects, facts)
    if can_trim(objects, facts):
        objects = trim_data(objects)
        components = replace(
            components,
            task=objects.data.task,
            samples=read_samples(objects),
            shards=objects.data.shards,
            node_config=build_node_config(objects, facts),
        )
        clear_caches("task", "fitted task")  # only the cache still holds the samples of other ranks
        forget_unopened_datasets()
        gc.collect()
        release_freed_memory()
    return replace(components, task=move_loss(run, components.task, device))


def assemble_components(objects: RunObjects, facts: Facts) -> Components:
    """The components with the samples of all nodes."""
    with locate_errors(objects.run.origins):
        return Components(
            run=objects.run,
            trainer=objects.trainer,
            algorithm=objects.algorithm,
            task=objects.data.task,
            samples=read_samples(objects),
            shards=objects.data.shards,
            test_shards=objects.data.split_test_set(),
            node_config=build_node_config(objects, facts),
            optimum=find_optimum(objects),
            epoch_length=facts.epoch_length,
            watched=facts.watched,
            description=_describe_run(objects, facts),
        )


def read_samples(objects: RunObjects) -> Samples:
    """The tensors that the nodes train and evaluate on."""
    flipping = objects.algorithm.byzantine if objects.algorithm.flips_labels else None
    return objects.data.read_samples(objects.models.dtype, flipping)


def collect_warnings(objects: RunObjects, facts: Facts) -> list[Issue]:
    """Warnings about settings that are unusual or have no effect."""
    run = objects.run
    algorithm = objects.algorithm

    def warn_all_seeds() -> tuple[list[Issue], list[Issue]]:
        about_loss = warn_batch_loss(objects) if PRIVACY in facts.settings else ()
        return warn_network(algorithm), [*warn_cell(run, algorithm, facts), *about_loss]

    about_network, others = cached("warnings", select_specs(run, *CELL), warn_all_seeds)
    return about_network + list(map(run.origins.locate, [*others, *warn_seed(run, objects.trainer, algorithm, facts)]))


def _describe_run(objects: RunObjects, facts: Facts) -> dict[str, Any]:
    description = _describe_data(objects.data)
    description |= objects.algorithm.describe_network()
    description |= _describe_model(facts.model.traits, objects.data.task, facts.config.dtype)
    if personal := facts.optimizer.personal:
        description["personal"] = list(personal.names)
    if objects.models.requires_grad:
        description["requires_grad"] = objects.models.requires_grad
    return description | {"warnings": list(map(str, collect_warnings(objects, facts)))}


# The nodes


def build_node_config(objects: RunObjects, facts: Facts) -> NodeConfig:
    """How the nodes of a run are built and trained."""
    run = objects.run
    config = facts.config
    algorithm = objects.algorithm
    order: Callable[..., Batches] = objects.data.order or Batches
    return NodeConfig(
        model=objects.models.build_model,
        optimizer=partial(build_node_optimizer, run.optimizer),
        seed=run.seed,
        batch_size=config.batch_size,
        dtype=config.dtype,
        init=config.init,
        bf16=config.precision == "bf16",
        accumulate=config.accumulate,
        augment=config.augment,
        clip_grad_norm=run.optimizer.get("clip_grad_norm"),
        uses_non_torch_rng=facts.model.uses_non_torch_rng,
        engine=config.engine,
        loop_only=_find_single_node_reason(objects, facts),
        shard_gradients=f"{algorithm.name} asks for gradients on whole shards" if algorithm.claims.sarah else None,
        plain_loop=_find_plain_loop_reason(run, facts),
        user_code=has_user_code([run.task, run.model, run.optimizer]),
        order=order,
        unstacked=Problem(objects.data.task).loop_only,
        every_state=algorithm.nodes > 1 and config.mixes_state,
        findings=cached("engine trials", select_specs(run, "model", "optimizer", "trainer", "partition"), dict),
        loss=choose_training_loss(objects, facts),
        privacy=objects.trainer.privacy if isinstance(objects.trainer, SupervisedTrainer) else None,
        names_step_size="step_size" in run.optimizer["params"],
    )


def choose_training_loss(objects: RunObjects, facts: Facts) -> SoftCrossEntropy | None:
    """The loss with label smoothing or mixed classes; None if nodes train with the loss of the task."""
    task = objects.data.task
    mixes_targets = Augmentation.of(facts.config.augment).mixes_targets
    if facts.config.label_smoothing or (mixes_targets and not task.train.tensors[1].is_floating_point()):
        return SoftCrossEntropy(facts.config.label_smoothing, Problem(task).class_dim)
    return None


def _find_single_node_reason(objects: RunObjects, facts: Facts) -> str | None:
    """Why every node needs an optimizer state of its own, or None: `Feature.SINGLE_NODES`."""
    algorithm = objects.algorithm
    specs = filter(None, (objects.run.optimizer, objects.run.optimizer.get("schedule")))
    reasons = {
        f"with {algorithm.name} nodes miss steps": not algorithm.claims.full_participation,
        "network.links lose messages or nodes, which then miss steps": LOSSY_LINKS in facts.settings,
        'optimizer_state is "mixed"': facts.config.mixes_state,
        "each node has a copy of the optimizer": any(get_class_attribute(spec, "is_copied") for spec in specs),
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def _find_plain_loop_reason(run: RunSpec, facts: Facts) -> str | None:
    """Why the user's data, model or loss needs the plain loop, or None: `Feature.PLAIN_LOOP`."""
    if facts.task.plain_loop_reason is not None:
        return facts.task.plain_loop_reason
    if link_run_objects(run).steers_training:
        return "a callback can change the model or the loss"
    if facts.model.traits.is_scripted:
        return "the model has TorchScript modules"
    if facts.model.binds_loss:
        return "the loss refers to the model"
    return RANDOM_TRANSFORMS_REASON if facts.task.has_random_transforms else None  # last, since a GPU ignores it


# The optimum


def find_optimum(objects: RunObjects) -> Optimum | None:
    """x* and f* of the honest nodes' mean objective; None if the task has none, or the partition changes the inputs."""
    run = objects.run
    data = objects.data
    optimum = Problem(data.task).optimum
    if optimum is None or hasattr(data.partition, "transform"):
        return None
    shards_key = None if data.partition is None else [run.partition, run.seed]
    key = [select_specs(run, "model", "optimizer"), shards_key, run.network.get("byzantine")]
    return cached("optimum", key, lambda: _ask_task(objects, optimum))


def _ask_task(objects: RunObjects, optimum: Callable[..., Any]) -> Optimum | None:
    """Calls the task's `optimum` with the arguments that it names."""
    task = objects.data.task
    shards = objects.data.shards
    with config_errors_at("task"), seeded(objects.run.seed, 0, "init"):
        model = objects.models.build_model().double()
        oracles = Oracles(task, model, build_node_optimizer(objects.run.optimizer, model)[0])
        arguments = {"model": model, "shards": shards, "project": None, "regularizer": oracles.regularizer}
        if oracles.has_sets:
            arguments["project"] = oracles.project
        if (byzantine := objects.algorithm.byzantine) is not None:
            honest = np.flatnonzero(byzantine.honest).tolist()
            arguments["shards"] = [shards[i] for i in honest]
            if isinstance(task, LeastSquares) and type(task).optimum is LeastSquares.optimum:
                optimum = LeastSquares(task.A[honest], task.b[honest]).optimum
            elif "shards" not in inspect.signature(optimum).parameters:
                return None
        accepted = inspect.signature(optimum).parameters
        if not _can_solve(accepted, oracles):
            return None
        return to_optimum(optimum(**{name: value for name, value in arguments.items() if name in accepted}))


def _can_solve(accepted: Container[str], oracles: Oracles) -> bool:
    """Whether the task's function can account for the optimizer's regularizer, and for a set without a projection."""
    if oracles.belong_to_task and "project" not in accepted:
        return True
    regularizer = oracles.regularizer
    return oracles.has_projection and (regularizer is None or ("regularizer" in accepted and regularizer.has_value))


# The data and the model in summary.json


def _describe_data(data: RunData) -> dict[str, Any]:
    """Sizes of data sets and shards, and the nodes' distributions of classes, and of groups that a partition uses."""
    task = data.task
    shards = data.shards
    groups = get_groups(task) if needs_groups(data.partition) else None
    problem = Problem(task)
    sizes = dict.fromkeys(ROLES, 0) | {role: len(split) for role, split in problem.splits.items()}
    if isinstance(task, DatasetTask) and task.order is not None:  # samplers select a part of their data sets
        sizes["train"] = sum(len(source.selected) for source in task.order.sources.sources)
    description: dict[str, Any] = {"split": sizes}
    requested = problem.requested_split
    if requested is not None and requested != sizes:
        description["requested_split"] = requested
    description["shard_sizes"] = [len(shard) for shard in shards]
    if (classes := targets_to_classes(problem.train.labels, task.num_classes)) is not None:
        histogram = class_histogram(classes, list(shards), task.num_classes)
        description["class_histogram"] = histogram.tolist()
        description["total_variation"] = total_variation(histogram).tolist()
    if groups is not None and len(groups.names) * len(shards) <= MAX_HISTOGRAM_ENTRIES:
        histogram = class_histogram(groups.index, list(shards), len(groups.names))
        description["groups"] = {
            "names": list(groups.names),
            "histogram": histogram.tolist(),
            "total_variation": total_variation(histogram).tolist(),
        }
    return description


def _describe_model(traits: ModelTraits, task: Task, dtype: torch.dtype) -> dict[str, Any]:
    """What it takes to build and export the model without the data, besides its spec."""
    description: dict[str, Any] = {}
    if names := Problem(task).label_names or (isinstance(task, DatasetTask) and task.classes):
        description["label_names"] = [str(name) for name in names]
    if isinstance(task, DatasetTask) and task.texts is not None and task.texts.model_tokens:
        description["special_tokens"] = dict(task.texts.model_tokens)
    if traits.origins:
        description["pretrained"] = [origin._asdict() for origin in traits.origins]
        description["labels_per"] = find_label_unit(task)
    if traits.has_frozen_bfloat16 and dtype == torch.float32:
        description["frozen_dtype"] = "bfloat16"
    return description


# A partitioned training set, reduced to the shards of one rank


def can_trim(objects: RunObjects, facts: Facts) -> bool:
    """Whether a rank saves memory without the shards of other ranks, and is known not to need them."""
    data = objects.data
    task = data.task
    if data.hosting.size == 1 or data.partition is None or data.order is not None:
        return False
    if type(objects.trainer) is not SupervisedTrainer or not type(task).__module__.startswith("gossipsim."):
        return False  # the user's code may read any sample
    tensors = Problem(task).train.as_tensors()
    if tensors is None or type(tensors[0]) is not Tensor or tensors[0].nbytes < MIN_TRIMMED_BYTES:
        return False
    if isinstance(task.train, Held):
        must_stay = facts.task.has_random_transforms
    else:  # trimming frees nothing while the user's script holds the samples
        must_stay = bool(find_object_paths(objects.run.task["params"].get("train", objects.run.task)))
    return not must_stay and not (facts.config.merge and facts.model.has_batch_norm)


def trim_data(objects: RunObjects) -> RunObjects:
    """The objects with a task that has only the training samples of this rank. Other shards keep only their size.

    The samples that decide on an engine stay, too: the first ones, and those with the extreme targets.
    """
    data = objects.data
    hosted = data.hosting.hosted
    inputs = data.transform_inputs()
    targets = data.task.train.tensors[1]
    is_kept = torch.arange(len(inputs)) < MAX_COMPILED_BATCH
    if not targets.is_floating_point():
        rows = targets.reshape(len(targets), -1).long()
        is_kept[rows.amin(1).argmin()] = is_kept[rows.amax(1).argmax()] = True
    for node in hosted:
        is_kept[data.shards[node]] = True
    task: Any = copy.copy(data.task)
    task.train = copy.copy(data.task.train)
    task.train.tensors = inputs[is_kept], targets[is_kept]
    for name, value in vars(data.task).items():
        if inspect.ismethod(value) and value.__self__ is data.task:  # it would keep the whole set alive
            setattr(task, name, MethodType(value.__func__, task))
    positions = is_kept.cumsum(0) - 1
    shards = [positions[shard] if node in hosted else shard for node, shard in enumerate(data.shards)]
    trimmed = replace(data, task=task, shards=shards, is_trimmed=True)
    return replace(objects, data=trimmed, models=replace(objects.models, task=task))
