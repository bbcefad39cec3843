"""Builds the objects of a run, tries them on a few samples, and returns them with plain facts about them.

No backward pass is run, because this process could not fork its ranks after one. Facts that several runs share are
found once.

`_probe` shows the order: first the data, and then the model with its optimizer.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from gossipsim.data.columns import Pair
from gossipsim.data.partition import targets_to_classes
from gossipsim.data.problem import Problem
from gossipsim.data.sources import LoaderOrder
from gossipsim.engines.emulation import find_emulated_step_type, watch_products
from gossipsim.engines.fast.frank_wolfe import warn_edited_step
from gossipsim.engines.layout import RowLayout
from gossipsim.experiments.builder.budget import draft_run, fit_to_budget
from gossipsim.experiments.builder.cache import BUDGET, FACT_BYTES, cached, select_specs
from gossipsim.experiments.builder.data import RunData, are_homogeneous, split_task
from gossipsim.experiments.builder.devices import explain_device_errors, find_other_device
from gossipsim.experiments.builder.facts import (
    Facts,
    LoaderFacts,
    ModelFacts,
    RunObjects,
    ShardFacts,
    TaskFacts,
    get_budget,
)
from gossipsim.experiments.builder.inspection import check_loss, has_user_code
from gossipsim.experiments.builder.model_factory import (
    ModelFactory,
    build_model_factory,
    build_node_optimizer,
    follow_optimizer,
)
from gossipsim.experiments.builder.models import CPU, find_loss_path, pick_trial_samples, try_model
from gossipsim.experiments.builder.node_names import Alignment, align_by_names
from gossipsim.experiments.builder.optimum import is_least_squares
from gossipsim.experiments.builder.schedules import (
    SIMILAR_LENGTH,
    ScheduleTrace,
    counts_epochs_by_default,
    has_replaced_rates,
    simulate_schedule,
    warn_replaced_rate,
)
from gossipsim.experiments.builder.tasks import get_hosting, get_loader_order, load_task, to_optimum
from gossipsim.experiments.builder.used_settings import list_settings, list_shard_settings
from gossipsim.experiments.builder.warnings import MAX_SPECTRUM_NODES
from gossipsim.models.variable import NodeVariable
from gossipsim.network import Network
from gossipsim.network.edge_limit import check_edge_count
from gossipsim.network.schedule import ScheduledNetwork
from gossipsim.nodes.buffers import read_persistent_buffers
from gossipsim.nodes.personal import Personal, select_personal
from gossipsim.optim.constraints.stacks import collect_guesses
from gossipsim.spec.build import Spec, build, iter_specs
from gossipsim.spec.config import ConfigError, Issue, RunSpec
from gossipsim.spec.config.origins import BuildErrors, config_error, config_errors_at, locate_errors
from gossipsim.spec.config.spec_checks import find_spec_problems
from gossipsim.spec.formulas import eval_length_formulas, has_formulas, uses_seed
from gossipsim.spec.introspection.python_code import is_built_in
from gossipsim.spec.locate import locate
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.functions import FunctionTask
from gossipsim.tasks.metrics import build_metrics, resolve_metric_modes
from gossipsim.tasks.purity import may_call_loss, seems_to_draw_outside_torch
from gossipsim.tasks.set_checks import check_augmented_sets
from gossipsim.tasks.text import LanguageModeling, TextTask
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm import Algorithm, build_algorithm
from gossipsim.trainers.algorithm.building import (
    build_network,
    has_round_formulas,
    network_errors,
    seeded_build,
    substitute_rounds,
)
from gossipsim.trainers.algorithm.checks import check_algorithm
from gossipsim.trainers.algorithm.optimizers import OptimizerFacts, inspect_optimizer
from gossipsim.trainers.algorithm.rules import PERSONAL, find_refusals
from gossipsim.trainers.components import TrainerConfig, get_schedule_unit
from gossipsim.trainers.merging import list_batch_norms
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import seed_non_torch_rngs, seeded
from gossipsim.utils.torch_private import is_batch_norm
from gossipsim.utils.trials import trial_mode


def probe(run: RunSpec, device: torch.device | None = None) -> tuple[RunObjects, Facts]:
    """The objects of a run and the facts about them.

    Args:
        device: Where the model is tried. None: see :mod:`~gossipsim.experiments.builder.devices`.

    Raises:
        ConfigError: if a part is invalid. It lists the errors of all parts that can be checked without that one.
    """
    with locate_errors(run.origins), explain_device_errors():
        try:
            return _probe_within_budget(run, device or CPU)
        except ConfigError as error:
            if device is not None or (gpu := find_other_device(run, error.issues)) is None:
                raise
        return _probe_within_budget(run, gpu)


def probe_seed(run: RunSpec, objects: RunObjects, facts: Facts) -> tuple[RunObjects, Facts] | None:
    """Like :func:`probe`, from that of another seed, whose trainer and strategy it shares. It only splits the data.

    None if the shards are invalid, or change more than their own facts.
    """
    if get_budget(objects.trainer) is not None:  # each seed has its own length
        return None
    try:
        data = split_task(run, objects.data.task)
    except ConfigError:
        return None
    shards = _probe_shards(data)
    has_same_length = count_epoch_steps(objects.trainer, data, run) == facts.epoch_length
    if not has_same_length or list_shard_settings(shards) != list_shard_settings(facts.shards):
        return None
    algorithm = replace(objects.algorithm, seed=run.seed)
    return replace(objects, run=run, algorithm=algorithm, data=data, stored_run=run), replace(facts, shards=shards)


def _probe_within_budget(run: RunSpec, device: torch.device) -> tuple[RunObjects, Facts]:
    """A run with a budget is probed twice: as a draft to rehearse, and then with the length that fits."""
    with config_errors_at("network.topology"):  # first, since the data of so many nodes take long to build
        for spec in iter_specs(run.network["topology"]):
            check_edge_count(spec["class"], spec.get("params", {}), run.network["nodes"])
    errors = BuildErrors()
    trainer: Any = errors.attempt(build_trainer, run)
    budget = get_budget(trainer)
    if budget is None:
        return _probe(run, trainer, device, errors)
    draft, facts = _probe(draft_run(run), build_trainer(run), device, errors)
    budget.rehearsed = fit_to_budget(budget, draft, facts)
    trainer.set_steps(budget.rehearsed.steps)
    objects, facts = _probe(run, trainer, device, errors)
    return replace(objects, stored_run=run), facts


def _probe(run: RunSpec, trainer: Any, device: torch.device, errors: BuildErrors) -> tuple[RunObjects, Facts]:
    # An invalid part is None, and so is everything that depends on it.
    stand_in = trainer
    if trainer is None and (dtype := run.trainer["params"].get("dtype")) in ("float32", "float64"):
        stand_in = SupervisedTrainer(dtype=dtype)  # in another precision, a correct model would fail its trial
    config = TrainerConfig.of(stand_in)
    models, data = _load_models_and_data(run, stand_in, device, errors)
    epoch_length = count_epoch_steps(trainer, data, run)
    steps = trainer.total(epoch_length) if trainer is not None and epoch_length is not None else None
    if _has_length_formulas(run):
        # Algorithm and optimizer cannot be built before their formulas have values.
        resolved = None if errors else errors.attempt(_evaluate_formulas, run, steps, epoch_length)
        if resolved is None:
            raise errors.to_error()
        run = resolved
    algorithm = errors.attempt(build_algorithm, run.strategy, run.network, run.seed, steps, load_network)
    alignment = Alignment()
    if algorithm:
        algorithm, alignment = errors.attempt(align_by_names, data, algorithm) or (None, alignment)

    task = errors.attempt(_probe_task, run, models) if models else None
    shards = _probe_shards(data) if data else None
    optimizer = model = schedule = None
    if models:
        models, optimizer = _try_optimizer(run, trainer, models, errors)
        if data:
            model = errors.attempt(_probe_model, run, config, models, data)
        if optimizer:
            schedule = errors.attempt(_trace_schedule, run, models, steps, epoch_length)
    is_personal = bool(algorithm and errors.attempt(_has_personal_models, trainer, algorithm))
    watched = _choose_watched_metric(trainer, task, schedule, is_personal=is_personal) if task else None
    settings = list_settings(trainer, watched, algorithm, task, shards, model, optimizer)

    if errors or not (algorithm and data and models and task and shards and model and optimizer):
        # Without facts, no later check runs. Add the conflicts between the valid parts, to report all errors at once.
        if algorithm is not None:
            errors.attempt(check_algorithm, algorithm, optimizer)
        errors.extend(find_refusals(algorithm, optimizer, settings))
        raise errors.to_error()
    curvature = _read_curvature(run, algorithm, data.task)
    facts = Facts(
        config, task, shards, model, optimizer, epoch_length, schedule, watched, is_personal, curvature, settings
    )
    return RunObjects(run, trainer, algorithm, data, models, alignment, stored_run=run), facts


def _load_models_and_data(
    run: RunSpec, trainer: Any, device: torch.device, errors: BuildErrors
) -> tuple[ModelFactory | None, RunData | None]:
    task = errors.attempt(load_task, run)
    if task is None:
        return None, None
    models = errors.attempt(build_model_factory, run, trainer, task, device)
    if models:
        task = models.task  # adapted to the model
    # The partition can be checked even if the model is invalid.
    return models, errors.attempt(split_task, run, task)


def _try_optimizer(
    run: RunSpec, trainer: object, models: ModelFactory, errors: BuildErrors
) -> tuple[ModelFactory, OptimizerFacts | None]:
    """The models as adapted to the optimizer, and the optimizer's facts if it is valid."""
    adapted = errors.attempt(follow_optimizer, run, models)
    if adapted is None:
        return models, None
    engine = TrainerConfig.of(trainer).engine
    may_compile = engine == "fast" or (engine == "auto" and run.network["nodes"] != 1)
    optimizer = errors.attempt(_probe_optimizer, run, adapted, may_compile)
    if optimizer and isinstance(trainer, SupervisedTrainer) and trainer.personal:
        optimizer = errors.attempt(_add_personal, run, adapted, optimizer, trainer.personal)
    return adapted, optimizer


def build_trainer(run: RunSpec) -> Any:
    """A new trainer."""
    with seeded_build("trainer", run.seed, run.trainer):
        return build(run.trainer)


def count_epoch_steps(trainer: object, data: RunData | None, run: RunSpec) -> int | None:
    """Local steps per epoch, with the trainer's batch size or the task's DataLoaders; None for another trainer."""
    if data is None or not isinstance(trainer, SupervisedTrainer):
        return None
    if run.strategy.get("params", {}).get("local_epochs") is not None:
        return 1  # a step is a round, which passes over whole shards
    if run.strategy["class"] == "gossipsim.strategies.FedBuff":
        return 1  # it has no epochs, so schedules count the updates of its server
    if data.order is not None:
        return data.order.epoch_length(trainer.batch_size, len(data.shards))
    return trainer.epoch_length(sum(shard.shape[0] for shard in data.shards), len(data.shards))


def _has_length_formulas(run: RunSpec) -> bool:
    """Whether the specs of a run may depend on its length."""
    return has_formulas(run.optimizer) or has_round_formulas(run.strategy, run.network, run.cell)


def depends_on_length(run: RunSpec, algorithm: Algorithm) -> bool:
    """Whether a schedule may make the first steps of a run depend on its length."""
    return _has_length_formulas(run) or isinstance(algorithm.network, ScheduledNetwork)


def _evaluate_formulas(run: RunSpec, steps: int | None, epoch_length: int | None) -> RunSpec:
    length = {} if steps is None or epoch_length is None else {"steps": steps, "epochs": steps // epoch_length}
    optimizer, problems = eval_length_formulas(run.optimizer, run.cell, length)
    if not problems and has_formulas(run.optimizer):
        problems = find_spec_problems("optimizer", optimizer)
    if problems:
        raise ConfigError([Issue(("optimizer", *path), message) for path, message in problems])
    strategy, network = substitute_rounds(run.strategy, run.network, run.cell, run.seed, steps)
    return replace(run, optimizer=optimizer, strategy=strategy, network=network)


def load_network(spec: Spec, rounds: int | None, seed: int, must_connect: bool = False) -> Network:
    """A network that runs share, with its spectrum once that is computed. Seeds share it unless it may draw."""
    build_for_seed = partial(build_network, spec, rounds, seed, must_connect)
    if not uses_seed(spec["topology"]):
        network = cached("network", [spec, rounds], build_for_seed, lambda _: BUDGET // 16)
        if network.seed == seed or not network.calls_user_code:
            return network
    return cached("network", [spec, rounds, seed, must_connect], build_for_seed, lambda _: BUDGET // 16)


def _has_personal_models(trainer: object, algorithm: Algorithm) -> bool:
    if not isinstance(trainer, SupervisedTrainer) or algorithm.nodes == 1 or trainer.merge:
        return False
    with network_errors():
        return bool(trainer.personal) or algorithm.is_isolated


def _choose_watched_metric(
    trainer: object, task: TaskFacts, schedule: ScheduleTrace | None, *, is_personal: bool
) -> str | None:
    mode = None if schedule is None else schedule.mode
    if not isinstance(trainer, SupervisedTrainer) or not (mode or trainer.patience or trainer.keep_best):
        return None
    if trainer.watch:
        return trainer.watch
    metric = "val_accuracy" if mode == "max" else "val_loss"
    if "val" not in task.splits:
        return metric if mode == "max" else "train_loss"
    return f"local_{metric}_mean" if is_personal and trainer.local_eval else metric


def _probe_task(run: RunSpec, models: ModelFactory) -> TaskFacts:
    key = [select_specs(run, "model", "trainer", "metrics"), str(models.device)]
    return cached("task facts", key, partial(_inspect_task, run, models.task))


def _inspect_task(run: RunSpec, task: Any) -> TaskFacts:
    with config_errors_at("metrics"):
        modes = resolve_metric_modes(task, run.metrics, build_metrics(task, run.metrics))
    dataset = task if isinstance(task, DatasetTask) else None
    order = get_loader_order(task)
    problem = Problem(task)
    has_transforms = not problem.loads_batches and problem.randomness is not None
    targets = problem.train.labels
    has_indices = type(targets) is torch.Tensor and not targets.is_floating_point() and targets.dtype != torch.bool
    classes = task.num_classes or 0
    has_classes = classes > 1 and targets_to_classes(targets, classes) is not None
    plain_loop_reasons = {
        "training_step is Python code": problem.training_step is not None,
        "the objectives are Python functions": isinstance(task, FunctionTask),
        "batches are collated from the data set": problem.loads_batches,
        "the data set has random transforms with their own generator": problem.randomness == "own",
    }
    notes = [*problem.assumptions, *get_hosting(run).notes]
    if problem.choices:
        notes.append(WarningText("data-reading", problem.choices))
    # If the targets are not classes, the randomness may be the task itself, as in denoising.
    if isinstance(problem.task, DatasetTask) and problem.randomness and has_classes:
        notes += check_augmented_sets(problem.task.sources, problem.task.fractions, problem.randomness)
    header_notes = list(problem.header_notes)
    if dataset is not None and dataset.input_choice is not None:
        header_notes.append(dataset.input_choice.describe())
    return TaskFacts(
        name=type(task).__name__,
        splits=frozenset(problem.datasets.keys() - {"train"}),
        tests_on_whole_set=problem.tests_on_whole_set,
        needs_val_size=problem.needs_val_size and "val" not in problem.datasets,
        num_classes=classes,
        has_classes=has_classes,
        lacks_class_indices=not problem.loads_batches and (not has_indices or classes < 2),
        is_text=isinstance(task, LanguageModeling),
        context=task.input_shape[0] if isinstance(task, TextTask) else None,
        loads_batches=problem.loads_batches,
        has_random_transforms=has_transforms,
        has_own_generator=problem.randomness == "own",
        has_data_per_node=dataset is not None and dataset.shards is not None,
        has_own_metrics=dataset is not None and bool(dataset.metric_names),
        has_default_loss=_has_default_loss(task),
        may_report_metrics=problem.training_step is not None or not is_built_in(type(task)),
        loaders=None if order is None else _inspect_loaders(order, run.trainer["params"].get("batch_size")),
        unused_entries=tuple(problem.entries) if dataset is None else dataset.further_entries,
        assumptions=tuple(filter(None, notes)),
        metric_modes=modes,
        plain_loop_reason=next((reason for reason, applies in plain_loop_reasons.items() if applies), None),
        job=None if dataset is None else dataset.job,
        header_notes=tuple(header_notes),
    )


def _has_default_loss(task: Any) -> bool:
    if isinstance(task, DatasetTask):
        return task.own_loss is None and task.training_step is None and not task.overrides("loss_fn")
    return is_built_in(type(task)) and not isinstance(task, FunctionTask)


def _inspect_loaders(order: LoaderOrder, batch_size: int | None) -> LoaderFacts:
    sources = order.sources.sources
    return LoaderFacts(
        is_shared=order.shared,
        own_batch_size=sources[0].batch_size,
        batch_sizes=frozenset(order.batch_size(source, batch_size) for source in sources),
        sets_batch_size=any(order.batch_size(source, None) is not None for source in sources),
        has_batch_sampler=sources[0].has_own_batches,
        has_worker_init=any(getattr(source.loader, "worker_init_fn", None) for source in sources),
    )


def _read_curvature(run: RunSpec, algorithm: Algorithm, task: object) -> float | None:
    """The curvature of a task, which may take an SVD, only for the runs whose warnings need it."""
    if run.optimizer["class"] != "torch.optim.SGD":
        return None
    params = run.optimizer["params"]
    has_theory = algorithm.claims.characteristic is not None and algorithm.nodes <= MAX_SPECTRUM_NODES
    is_needed = "lr" not in params or (has_theory and not params.get("momentum"))
    return Problem(task).curvature if is_needed else None


def _probe_shards(data: RunData) -> ShardFacts:
    samples = np.sort(torch.cat(data.shards).cpu().numpy())
    return ShardFacts(
        sizes=tuple(shard.shape[0] for shard in data.shards),
        overlap=bool((samples[1:] == samples[:-1]).any()),
        are_transformed=hasattr(data.partition, "transform"),
        are_homogeneous=are_homogeneous(data.partition, data.task),
        are_drawn=data.partition is not None,
        are_remote=data.hosting.rows is not None,
    )


def _probe_model(run: RunSpec, config: TrainerConfig, models: ModelFactory, data: RunData) -> ModelFacts:
    is_independent = len(data.shards) > 1 and config.init == "independent"
    settings = [str(config.dtype), config.batch_size, is_independent, run.trainer["params"].get("initial")]
    variant = [models.optimizer_traits.requires_grad, Problem(data.task).loads_batches, str(models.device)]
    key = [select_specs(run, "model"), settings, variant]
    return cached("model facts", key, partial(_inspect_model, run, config, models, data))


@trial_mode()
def _inspect_model(run: RunSpec, config: TrainerConfig, models: ModelFactory, data: RunData) -> ModelFacts:
    task = data.task
    with seeded(run.seed, 0, "init"):
        model = models.build_new_model()
        unused_weights = models.load_initial_weights(model)
        updates_batch_norm = bool(list_batch_norms(model).updated)  # the trial changes the modes
        has_buffers = bool(read_persistent_buffers(model))
        bound_task = Problem(task).bind_task(model)
        may_try_loss = may_call_loss(task, model)
        train, held_out = data.read_samples(config.dtype).to(models.device, config.dtype)
        sets = {} if Problem(task).loads_batches else {"train": train} | held_out
        with watch_products(is_enabled=has_user_code([run.task, run.model])) as emulated_types:
            try:
                with seed_non_torch_rngs(0) as other_rngs:
                    outputs = try_model(model, bound_task, sets, torch.cat(data.shards), with_loss=may_try_loss)
                    uses_non_torch_rng = other_rngs.drawn()
            except ValueError as error:
                # Data from Python are wrapped in a DatasetTask, a name that the user has not written.
                source = "the data" if type(task) is DatasetTask else run.task["class"]
                raise config_error("model", f"{run.model['class']} does not fit {source}: {error}") from error
            warnings = _try_own_loss(models, run.seed, config.batch_size, held_out) if may_try_loss else []
    num_outputs, class_dim, is_normalized = outputs
    if sets and not may_try_loss:
        uses_non_torch_rng |= seems_to_draw_outside_torch(task)
    _check_model_size(run, task, model)
    has_batch_norm = any(map(is_batch_norm, model.modules()))
    tracks_statistics = any(getattr(module, "track_running_stats", False) for module in model.modules())
    differing_tensor = None
    ignores_init = False
    if len(data.shards) > 1 and config.init == "independent":
        differing_tensor, have_equal_weights = _compare_two_models(models, run.seed)
        has_given_starts = isinstance(model, NodeVariable) or run.trainer["params"].get("initial") is not None
        ignores_init = have_equal_weights and not has_given_starts
    return ModelFacts(
        traits=models.source.traits,
        num_outputs=num_outputs,
        class_dim=class_dim,
        is_normalized=is_normalized,
        has_buffers=has_buffers,
        has_batch_norm=has_batch_norm,
        has_batch_statistics=has_batch_norm or tracks_statistics,
        updates_batch_norm=updates_batch_norm,
        differing_tensor=differing_tensor,
        ignores_init=ignores_init,
        uses_non_torch_rng=uses_non_torch_rng,
        unused_weights=tuple(unused_weights),
        may_try_loss=may_try_loss,
        binds_loss=bound_task is not task,
        loss_warnings=tuple(Issue.at(find_loss_path(models.task), text) for text in warnings),
        emulated_type=next(iter(emulated_types), None),
    )


def _check_model_size(run: RunSpec, task: object, model: nn.Module) -> None:
    """Checks the number of parameters, if the task has a fixed optimum."""
    optimum = Problem(task).optimum
    with config_errors_at("task"):
        if not optimum or "model" in get_signature(optimum).parameters:
            return
        expected: int | None
        if is_least_squares(task):  # its minimizer may take seconds
            expected = task.A.shape[2]
        else:
            known = to_optimum(optimum())
            expected = None if known is None or known.x is None else known.x.numel()
    size = RowLayout(model).d
    if expected not in (None, size):
        raise config_error(
            "model",
            f"{run.model['class']} has {size} parameters, but the optimum of {run.task['class']} has "
            f"{expected}; use gossipsim.models.Vector or Matrix",
        )


def _compare_two_models(models: ModelFactory, seed: int) -> tuple[str | None, bool]:
    """A buffer or frozen parameter that differs between two nodes, or None; and whether their weights are equal."""
    with seeded(seed, 1, "init"):
        second = models.build_model()
    first = models.build_first_model(seed)
    layout = RowLayout(first)
    others = layout.buffers_of(second)
    differing = (name for name, value in layout.buffers_of(first).items() if not torch.equal(value, others[name]))
    return next(differing, None), all(map(torch.equal, first.parameters(), second.parameters()))


def _try_own_loss(models: ModelFactory, seed: int, batch_size: int | None, held_out: Mapping[str, Pair]) -> list[str]:
    """Checks the user's loss in training mode, and on a loaded batch of each held-out set. Returns warnings."""
    task = models.task
    if not isinstance(task, DatasetTask) or (task.own_loss is None and task.batches is None):
        return []
    with seeded(seed, 0, "init"):
        model = models.build_new_model()
        with config_errors_at(find_loss_path(task)):
            warnings = check_loss(task, model, pick_trial_samples(task, models.dtype, batch_size, models.device))
        for name, (index, _) in held_out.items():
            if task.batches is not None and isinstance(index, torch.Tensor):
                with config_errors_at(f"task.params.{name}"), torch.set_grad_enabled(task.needs_grad):
                    task.bound_to(model).batch_loss(model.eval(), task.batches.split(index, None, batch_size)[0], 0)
    return warnings


def _probe_optimizer(run: RunSpec, models: ModelFactory, may_compile: bool) -> OptimizerFacts:
    @trial_mode()
    def build_and_inspect() -> OptimizerFacts:
        with seeded(run.seed, 0, "init"), collect_guesses() as guesses:
            model = models.build_new_model()
            optimizer, _ = models.build_optimizer(run, model)
        path = run.optimizer["class"]
        with config_errors_at("task"):
            class_path = path if inspect.isclass(locate(path)) else None
            facts = inspect_optimizer(optimizer, model, models.task, class_path)
        if not has_replaced_rates(optimizer):
            facts = replace(facts, lr=optimizer.defaults.get("lr"))
        warnings = (*dict.fromkeys(guesses), *warn_replaced_rate(run.optimizer, optimizer))
        if may_compile:
            warnings += tuple(warn_edited_step(optimizer))
        return replace(facts, warnings=warnings, emulated_type=find_emulated_step_type(optimizer))

    key = [select_specs(run, "model", "optimizer"), str(models.dtype), str(models.device), may_compile]
    return cached("optimizer facts", key, build_and_inspect, lambda _: FACT_BYTES)


def _add_personal(
    run: RunSpec, models: ModelFactory, optimizer: OptimizerFacts, patterns: tuple[str, ...]
) -> OptimizerFacts:
    @trial_mode()
    def select() -> Personal:
        with seeded(run.seed, 0, "init"):
            model = models.build_new_model()
        with config_errors_at(PERSONAL.path):
            return select_personal(model, patterns)

    key = [select_specs(run, "model", "optimizer"), patterns]
    return replace(optimizer, personal=cached("personal", key, select, lambda _: FACT_BYTES))


def _trace_schedule(
    run: RunSpec, models: ModelFactory, steps: int | None, epoch_length: int | None
) -> ScheduleTrace | None:
    if run.optimizer.get("schedule") is None or steps is None or epoch_length is None:
        return None
    schedule_steps = steps if get_schedule_unit(run) == "step" else steps // epoch_length
    may_count_steps = schedule_steps < steps and counts_epochs_by_default(run)
    max_length = int(SIMILAR_LENGTH * steps) if may_count_steps else 0

    @trial_mode()
    def step_scheduler() -> ScheduleTrace:
        with seeded(run.seed, 0, "init"):
            optimizer, scheduler = build_node_optimizer(run.optimizer, models.build_model())
        with config_errors_at("optimizer.schedule"):
            return simulate_schedule(optimizer, scheduler, schedule_steps, max_length)

    key = [select_specs(run, "model", "optimizer"), schedule_steps, max_length, str(models.device)]
    return cached("schedule", key, step_scheduler, lambda trace: FACT_BYTES + 32 * len(trace.rates))  # boxed floats
