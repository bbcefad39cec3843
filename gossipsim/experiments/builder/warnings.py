"""Warnings about settings that are unusual or have no effect: functions of a run and the facts about it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from gossipsim.engines.emulation import EMULATED, describe_emulated_step, list_emulated_types
from gossipsim.experiments.builder.cache import FACT_BYTES, cached
from gossipsim.experiments.builder.facts import Facts
from gossipsim.experiments.builder.schedules import ScheduleTrace
from gossipsim.experiments.builder.used_settings import list_written_settings
from gossipsim.network import Network
from gossipsim.results.metrics import get_base_metric, get_node_prefix
from gossipsim.spec.config import Issue, RunSpec
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.strategies import AllReduce, Claims, PowerSGD, convergence_rate, stability_limit
from gossipsim.tasks.signatures import warn_vocabularies
from gossipsim.trainers.algorithm import Algorithm
from gossipsim.trainers.algorithm.checks import warn_algorithm, warn_no_exchange
from gossipsim.trainers.algorithm.rules import OPTIMIZER_OPTIONS, warn_without_effect
from gossipsim.trainers.checkpoints import keeps_nodes
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_entry

MAX_SPECTRUM_NODES = 500
"""Maximum number of nodes for computing all eigenvalues of W."""

_eigenvalues: WeakKeyDictionary[Network, list[float]] = WeakKeyDictionary()


def warn_cell(run: RunSpec, algorithm: Algorithm, facts: Facts) -> Iterator[Issue]:
    """The warnings that are the same for all seeds."""
    for name in facts.config.requested:
        split = name.split("_")[0]
        if split in ("val", "test") and split not in facts.task.splits:
            yield Issue.at(
                "trainer.params.log",
                f"{name} is not logged: {facts.task.name} has no {split} set",
                name="missing-metric",
            )
    settings = facts.settings | list_written_settings(run, algorithm, facts)
    is_swept = any(path.startswith("strategy") for path in run.cell)
    defaults = getattr(run.optimizer["class"], "defaults", ())  # the user has not set these
    written = replace(facts.optimizer, options=tuple(name for name in facts.optimizer.options if name not in defaults))
    used = settings if written.options else settings - {OPTIMIZER_OPTIONS}
    yield from warn_without_effect(algorithm, written, used, has_other_strategies=is_swept)
    yield from warn_algorithm(algorithm, facts.optimizer, settings, is_homogeneous=has_alike_gradients(facts))
    if isinstance(algorithm.strategy, AllReduce | PowerSGD) and facts.config.init != "same" and algorithm.nodes > 1:
        yield Issue.at(
            "strategy",
            f"{type(algorithm.strategy).__name__} averages only gradients, so nodes with different starts never agree, "
            "and it is not the centralized baseline; start all nodes from one model, or use FedAvg, which starts from "
            "their mean",
            name="initial-weights",
        )
    yield from _warn_data(run, facts)
    yield from _warn_accumulation(facts)
    yield from _warn_personal_models(run, facts)
    if isinstance(until := run.trainer["params"].get("until"), Mapping):  # the user's trainer may mean something else
        yield from warn_targets("trainer.params.until", {metric: [until[metric]] for metric in until}, run, facts)
    yield from _warn_model(run, facts)
    yield from _warn_emulated_types(facts)
    yield from _warn_outputs(run.model["class"], facts)
    for text in (*facts.optimizer.warnings, *_warn_learning_rate(algorithm, run.optimizer, facts.curvature)):
        yield Issue.at("optimizer", text)


def _has_full_batches(facts: Facts) -> bool:
    size = facts.config.batch_size
    return facts.task.loaders is None and (size is None or size >= max(facts.shards.sizes))


def has_alike_gradients(facts: Facts) -> bool:
    """Random shards differ a little. The noise of small batches hides that, but Frank-Wolfe on full ones stalls."""
    has_random_shards = facts.shards.are_drawn and not facts.shards.overlap
    if _has_full_batches(facts) and has_random_shards and facts.optimizer.oracles.is_constrained:
        return False
    return facts.shards.are_homogeneous


def warn_seed(run: RunSpec, trainer: Any, algorithm: Algorithm, facts: Facts) -> Iterator[Issue]:
    """The warnings that depend on the shards, and with them on the length of the run."""
    sizes = facts.shards.sizes
    if algorithm.steps is not None and facts.schedule is not None:
        for text in warn_schedule_length(facts.schedule, algorithm.steps):
            yield Issue.at("optimizer.schedule", text, name="schedule-length")
    yield from warn_no_exchange(algorithm)
    if algorithm.claims.by_samples and min(sizes) < max(sizes):
        yield Issue.at(
            "strategy",
            f"{algorithm.name} weights nodes by their samples, here {min(sizes)} to {max(sizes)}, and minimizes the "
            "mean over all samples; train_loss, suboptimality and distance refer to the mean over the nodes",
            name="node-weighting",
        )


def _warn_accumulation(facts: Facts) -> Iterator[Issue]:
    """More micro-batches than any batch has samples. Other scripts count the batches that make up a step."""
    loaders = facts.task.loaders
    sizes = {facts.config.batch_size} if loaders is None else loaders.batch_sizes
    if None in sizes:
        return
    batch_size = max(filter(None, sizes))
    parts = facts.config.accumulate
    if parts <= batch_size:
        return
    whole_step = spell_entry("trainer.params.batch_size", batch_size * parts)
    if loaders is not None and loaders.sets_batch_size:
        whole_step = f"the batch size of each DataLoader to {batch_size * parts}"
    yield Issue.at(
        "trainer.params.accumulate",
        f"accumulate divides a batch, so a step has only {batch_size} samples per node; "
        f"for {parts} micro-batches of that size, set {whole_step}",
        name="batch-settings",
    )


def _warn_data(run: RunSpec, facts: Facts) -> Iterator[Issue]:
    """Assumptions about the user's data, and settings that it overrides."""
    task = facts.task
    yield from (Issue.at("task", text) for text in task.assumptions)
    if task.has_own_generator:
        yield Issue.at(
            "task",
            "the data set has a state or a random generator of its own, so results depend on the number of "
            "processes and on interruptions; draw from the global generators of torch, numpy.random or random",
            name="not-reproducible",
        )
    yield from _warn_loaders(run, facts)
    has_metrics = task.has_own_metrics or any(metric["class"] for metric in run.metrics.values())
    if has_metrics and not task.splits:
        yield Issue.at(
            "task.params.metrics",
            "they are computed on held-out data, but there is none; pass test or val",
            name="missing-metric",
        )
    requested = run.trainer["params"].get("watch")
    if facts.watched == "train_loss" and requested is None:
        yield Issue.at(
            "trainer",
            "train_loss is watched, because there is no validation set; pass one, or set watch",
            name="deciding-metric",
        )


def _warn_personal_models(run: RunSpec, facts: Facts) -> Iterator[Issue]:
    """What is stored and watched if no node has the averaged model."""
    if not facts.has_personal_models:
        return
    params = run.trainer["params"]
    if not keeps_nodes(run.trainer):
        cause = "with personal" if facts.optimizer.personal else "the nodes never communicate, so"
        yield Issue.at(
            "trainer.params.keep_nodes",
            f"{cause} no node has the averaged model, which is all that is stored; "
            "leave keep_nodes on to load their own",
            name="personal-models",
        )
    if facts.watched and get_node_prefix(facts.watched) and params.get("watch") is None:
        yield Issue.at(
            "trainer",
            f"{facts.watched} is watched, because no node has the averaged model; or set watch",
            name="deciding-metric",
        )
    yield from _warn_mean_metrics("trainer.params.watch", [facts.watched or ""], facts)


def warn_targets(path: str, targets: Mapping[str, list[float]], run: RunSpec, facts: Facts) -> Iterator[Issue]:
    """Targets for a model that no node has, and accuracies in percent."""
    yield from _warn_mean_metrics(path, targets, facts)
    if facts.task.has_own_metrics or facts.task.may_report_metrics or run.trainer["params"].get("callbacks"):
        return  # the user's own accuracy may be in percent
    for metric, values in targets.items():
        highest = max(values, default=0)
        if get_base_metric(metric) == "accuracy" and highest > 1:
            remedy = f"for {highest:g}%, write {highest / 100:g}"
            yield Issue.at(
                path,
                f"{metric} never reaches {highest:g} if it is a share from 0 to 1; {remedy}",
                name="missing-metric",
            )


def _warn_mean_metrics(path: str, metrics: Iterable[str], facts: Facts) -> Iterator[Issue]:
    """Metrics of the averaged model that decide something, although no node has that model."""
    for metric in metrics:
        if facts.has_personal_models and metric.startswith(("train_", "val_", "test_")):
            of_nodes = "local_val_loss_mean" if metric.startswith("train_") else f"local_{metric}_mean"
            yield Issue.at(
                path,
                f"{metric} is that of the averaged model, which no node has; their own have {of_nodes}",
                name="personal-models",
            )


def _warn_loaders(run: RunSpec, facts: Facts) -> Iterator[Issue]:
    if (loaders := facts.task.loaders) is None:
        return
    size = run.trainer["params"].get("batch_size")
    if size in loaders.batch_sizes and size is not None and loaders.is_shared and size != loaders.own_batch_size:
        replaced = f"the batch size {loaders.own_batch_size} of the DataLoader"
        yield Issue.at("trainer.params.batch_size", f"{size} replaces {replaced}", name="batch-settings")
    if loaders.is_shared and loaders.has_batch_sampler and run.network["nodes"] > 1:
        remedy = "per_node keeps batches whole"
        yield Issue.at(
            "task",
            f"each node takes its own samples of each batch of the batch_sampler; {remedy}",
            name="batch-settings",
        )
    if run.trainer["params"].get("privacy") is not None:
        yield Issue.at(
            "trainer.params.privacy", "Poisson sampling replaces the order of the DataLoader", name="batch-settings"
        )


def _warn_model(run: RunSpec, facts: Facts) -> Iterator[Issue]:
    """Warnings about the weights and the inputs of the model."""
    model = facts.model
    if model.unused_weights:
        names = abbreviate_names(model.unused_weights)
        yield Issue.at(
            "trainer.params.initial",
            f"{names} not loaded: the model has no such name and shape",
            name="missing-weights",
        )
    if unused := ", ".join(facts.task.unused_entries):
        reason = "its forward has no parameter of that name"
        yield Issue.at(
            "model",
            f"the samples also have {unused}, which {run.model['class']} does not use: {reason}",
            name="unused-data",
        )
    if model.ignores_init:
        remedy = "pass a class or a function that draws them, instead of a finished model"
        yield Issue.at(
            "trainer.params.init", f"has no effect: all nodes get the same weights; {remedy}", name="unused-setting"
        )
    if model.differing_tensor is not None:
        yield Issue.at(
            "trainer.params.init",
            f"every node draws its own {model.differing_tensor}, which is not trained and stays with it: "
            'averages of what is trained on top of that fit none of them; set init to "same"',
            name="initial-weights",
        )


def _warn_emulated_types(facts: Facts) -> Iterator[Issue]:
    """Matrix products in a type for which this processor has no instructions."""
    if facts.config.device != "cpu":
        return
    # Compiled layers compute in float32. Only convolutional networks can have the engine "fast" without them.
    is_compiled = facts.config.engine == "fast" and all(len(shape) < 4 for shape in facts.optimizer.shapes)
    if facts.config.precision == "bf16" and not is_compiled and "bfloat16" in list_emulated_types():
        yield Issue.at(
            "trainer.params.precision",
            f'layers multiply in bfloat16, {EMULATED}; set it to "full"',
            name="slow-execution",
        )
    if dtype := facts.model.emulated_type:
        yield Issue.at(
            "model",
            f"it or its loss multiplies in {dtype}, {EMULATED}; leave out the casts or the autocast",
            name="slow-execution",
        )
    if dtype := facts.optimizer.emulated_type:
        yield Issue.at("optimizer", describe_emulated_step(facts.optimizer.name, dtype), name="slow-execution")


def _warn_outputs(name: str, facts: Facts) -> Iterator[Issue]:
    """Warnings about the outputs of the model `name`, and about the loss that takes them."""
    model = facts.model
    classes = facts.task.num_classes
    if facts.task.is_text:
        remedy = "set tokens to the model's tokenizer, or num_tokens for a file of tokens"
        yield from (Issue.at("task", text) for text in warn_vocabularies(classes, model.num_outputs, remedy))
    elif model.num_outputs is not None and model.num_outputs > classes > 1 and facts.task.has_classes:
        yield Issue.at(
            "model",
            f"{name} has {model.num_outputs} outputs for {classes} classes, and all of them are trained and sent; "
            f'where it takes their number, set it: "params": {{"num_classes": {classes}}}',
            name="model-outputs",
        )
    yield from model.loss_warnings
    if model.is_normalized:
        remedy = "leave out the softmax"
        yield Issue.at(
            "model",
            f"the outputs of {name} are probabilities, and the loss takes logits: {remedy}",
            name="model-outputs",
        )
    if (dim := model.class_dim) is not None:
        yield Issue.at(
            "task",
            f"the outputs of {name} have as many positions as classes; dimension {dim} is taken for the classes: "
            f"if that is right, add {spell_entry('class_dim', dim)} to the params of the task, else {-dim}",
            name="label-reading",
        )


def _warn_learning_rate(algorithm: Algorithm, optimizer: Mapping[str, Any], curvature: float | None) -> Iterator[str]:
    """A learning rate of SGD that is unstable on quadratics with the task's curvature."""
    if optimizer["class"] != "torch.optim.SGD":
        return
    params = optimizer.get("params", {})
    characteristic = algorithm.claims.characteristic
    if curvature is None or characteristic is None or params.get("momentum") or "schedule" in optimizer:
        return
    eigenvalues = find_stability_eigenvalues(algorithm.claims, algorithm.network)
    lr = params.get("lr", 0.001)
    if eigenvalues is not None and convergence_rate(characteristic, eigenvalues, lr * curvature) > 1 + 1e-9:
        limit = find_stability_limit(algorithm, eigenvalues) / curvature
        yield WarningText(
            "unstable-step",
            f"lr = {lr:g} is more than {limit:.4g}, the largest stable step of {algorithm.name} here for "
            "quadratics of this curvature: expect the run to diverge",
        )


def find_stability_eigenvalues(claims: Claims, network: Network) -> list[float] | None:
    """The eigenvalues of W that determine the stable step sizes; None if there is no theory."""
    if claims.characteristic is None or network.period != 1 or network.nodes > MAX_SPECTRUM_NODES:
        return None
    if claims.over != "graph":
        return [1.0]
    if not network.certificate()["symmetric"]:
        return None
    if network not in _eigenvalues:
        _eigenvalues[network] = np.linalg.eigvalsh(network.matrix(0).toarray()).tolist()
    return _eigenvalues[network]


def find_stability_limit(algorithm: Algorithm, eigenvalues: list[float]) -> float:
    """The largest stable eta h. It takes hundreds of roots per eigenvalue, and all candidates of a method share it."""
    characteristic = algorithm.claims.characteristic
    assert characteristic is not None
    key = [algorithm.strategy_spec, algorithm.network_spec, eigenvalues]
    return cached("stability limit", key, lambda: stability_limit(characteristic, eigenvalues), lambda _: FACT_BYTES)


def warn_schedule_length(trace: ScheduleTrace, steps: int) -> Iterator[str]:
    """Phases of a schedule that do not fit the length of the run, which has `steps` steps."""
    per_epoch = trace.steps < steps and trace.mode is None
    frequency = f"once an epoch, {trace.steps} times in all" if per_epoch else f"{trace.steps} times"
    remedy = f"if it counts steps, of which the run has {steps}, set {spell_entry('optimizer.schedule.every', 'step')}"
    if trace.unreached_phases:  # the attributes of a known class name the argument to change
        yield (
            f"the schedule is stepped {frequency}, which is too few for {', '.join(trace.unreached_phases)}; "
            f"{remedy if per_epoch else 'make it as long as the run'}"
        )
    elif trace.misfit is not None:
        if per_epoch:
            yield f"the learning rate {trace.misfit}, which is stepped once an epoch; {remedy}"
        else:
            yield f"the learning rate {trace.misfit}; make it as long as the run, {steps} steps per node"
    for length, phase in trace.rising_cosines:
        yield (
            f"the learning rate is at its minimum after {length} of {phase} steps of the schedule, and rises again; "
            f"set T_max to {phase}"
        )
