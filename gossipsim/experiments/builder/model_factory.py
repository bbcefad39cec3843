"""Builds the model, the optimizer and the scheduler of a node, and adapts the task to the model.

If the samples are dicts that are held as tensors, the model may take further entries, or the labels. Held tensors are a
shortcut, which leaves out the labels and uses the default loss. It is taken only if a trial shows that the model's own
loss is the same.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.data.problem import Problem
from gossipsim.experiments.builder.cache import BUDGET, FACT_BYTES, cached, select_specs
from gossipsim.experiments.builder.devices import fit_on_device, move_loss
from gossipsim.experiments.builder.initial_weights import load_initial
from gossipsim.experiments.builder.inspection import (
    adapt_uint8_inputs,
    check_loss,
    find_label_unit,
    find_uint8_sets,
    has_user_code,
    set_training_mode,
)
from gossipsim.experiments.builder.model_source import ModelSource, find_model_source
from gossipsim.experiments.builder.models import (
    build_model_optimizer,
    default_dtype,
    find_loss_path,
    get_device,
    pick_trial_samples,
    prepare_model,
)
from gossipsim.experiments.builder.optimizer_trials import OptimizerTraits, try_optimizer
from gossipsim.experiments.builder.schedules import build_rule_scheduler, wrap_scheduler
from gossipsim.experiments.builder.tasks import estimate_task_bytes
from gossipsim.optim.constraints.large_matrices import share_starts
from gossipsim.optim.constraints.stacks import collect_guesses
from gossipsim.spec.build import BuildError, Spec, build_schedule
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import config_errors_at
from gossipsim.spec.config.runs import is_step_rule
from gossipsim.spec.given import is_scheduler
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.tasks.conventions import BroadcastLoss
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.model_loss import LABELS, are_equal_losses, is_shifted
from gossipsim.tasks.purity import may_call_loss
from gossipsim.tasks.signatures import list_forward_parameters, takes_any_keyword
from gossipsim.tasks.task import Task
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm.feasibility import finish_optimizer
from gossipsim.trainers.components import TrainerConfig, cast_samples
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import trial_mode

TRIAL_SAMPLES = 8
"""Samples on which the two losses are compared."""

_ALREADY_SHIFTED = WarningText(
    "label-reading",
    "the labels are the next tokens already, so the loss is cross-entropy, and not that of the model, which would "
    "shift them again; set labels to input_ids to use the model's loss",
)


@dataclass(frozen=True)
class ModelFactory:
    """Builds the models of a run, from torch's global random generator.

    Attributes:
        task: The task that they are prepared for.
        device: Where they are put. Nodes move them on to their own device.
        initial: The source of the initial weights, if any.
        optimizer_traits: What the user's optimizer does to them.
        keeps_bfloat16: Whether frozen bfloat16 layers keep their type. Not so in stored runs without "frozen_dtype".
    """

    source: ModelSource
    task: Any
    dtype: torch.dtype
    device: torch.device
    initial: str | nn.Module | None = None
    optimizer_traits: OptimizerTraits = field(default_factory=OptimizerTraits)
    keeps_bfloat16: bool = True

    def with_task(self, task: Any) -> ModelFactory:
        """The factory for a variant of its task, whose input may be another entry with another shape."""
        source = self.source
        if isinstance(task, DatasetTask) and task.input_choice is not None and task.input_choice.shape:
            source = replace(source, offered=source.offered | {"input_shape": task.input_choice.shape})
        return replace(self, source=source, task=task)

    def build_model(self) -> nn.Module:
        """A new model in training mode, with the `initial` weights."""
        model = self.build_new_model()
        self.load_initial_weights(model)
        return model

    def build_first_model(self, seed: int) -> nn.Module:
        """The initial model of node 0."""
        with seeded(seed, 0, "init"):
            return self.build_model()

    def build_new_model(self) -> nn.Module:
        """Like :meth:`build_model`, without the `initial` weights."""
        name = self.source.spec["class"]
        with config_errors_at("model"), default_dtype(self.dtype):
            model = self.source.build()
            if not isinstance(model, nn.Module):
                raise ValueError(f"{name} gave a {type(model).__name__}, not a torch.nn.Module")
            if not any(p.requires_grad for p in model.parameters()):
                raise ValueError(f"{name} has no trainable parameters")
            set_training_mode(model)
            if any(tensor.device != self.device for tensor in (*model.parameters(), *model.buffers())):
                model.to(self.device)
            prepare_model(model, self.dtype, self.task, keeps_bfloat16=self.keeps_bfloat16)
        for parameter, trains in self.optimizer_traits.requires_grad.items():
            model.get_parameter(parameter).requires_grad_(trains)
        return model

    def load_initial_weights(self, model: nn.Module) -> list[str]:
        """Gives a model the initial weights, and returns the names of unused ones."""
        if self.initial is None:
            return []
        with config_errors_at("trainer.params.initial"):
            return load_initial(model, self.initial)

    def build_optimizer(self, run: RunSpec, model: nn.Module) -> tuple[torch.optim.Optimizer, Any]:
        """:func:`build_node_optimizer`, adapted to the traits of the optimizer."""
        traits = self.optimizer_traits
        shares_draws = traits.draws_weights and has_common_start(run)
        starts: dict[Any, Tensor | None] | None = None
        if run.network["nodes"] > 1 and has_common_start(run):
            starts = cached("starts", select_specs(run, "model", "seed"), dict, lambda _: BUDGET, keep=1)
        with seeded(run.seed, None, "optimizer's weights") if shares_draws else nullcontext(), share_starts(starts):
            return build_node_optimizer(run.optimizer, model)


def has_common_start(run: RunSpec) -> bool:
    """Whether all nodes start from one model."""
    return bool(run.trainer["params"].get("init", "same") == "same")


def build_model_factory(
    run: RunSpec, trainer: object, task: Task, device: torch.device, labels_per: str | None = None
) -> ModelFactory:
    """The factory of a run, with the variant of the task for its model. `trainer` is None if it is invalid."""
    source = find_model_source(run, task, labels_per or find_label_unit(task))
    initial = trainer.initial if isinstance(trainer, SupervisedTrainer) else None
    task = move_loss(run, task, device)
    factory = ModelFactory(source, task, TrainerConfig.of(trainer).dtype, device, initial)
    if Problem(task).with_entries or find_uint8_sets(task):
        return factory.with_task(_adapt_to_model(run, factory))
    return factory


def _adapt_to_model(run: RunSpec, factory: ModelFactory) -> Any:
    """The variant of the factory's task for its model."""
    dtype = factory.dtype
    device = factory.device
    params = run.trainer["params"]
    needs_tensors = any(params.get(name) for name in ("privacy", "augment", "label_smoothing"))
    batch_size = params.get("batch_size", TrainerConfig.batch_size)
    key = [select_specs(run, "model", "metrics"), str(dtype), str(device), batch_size, needs_tensors]
    has_metrics = any(metric["class"] for metric in run.metrics.values())

    def build_for(variant: Task) -> nn.Module:
        with seeded(0, 0, "init"):  # all seeds share the result
            return factory.with_task(variant).build_new_model()

    def fit_task(task: Any) -> Any:
        """If held tensors do not fit the model, `try_model` reports that later."""
        if roles := find_uint8_sets(task):
            task = adapt_uint8_inputs(task, roles, build_for, dtype, device)
        if not isinstance(task, DatasetTask):
            return task
        if task.has_labels_entry and not roles:
            task = use_model_loss(task, build_for(task), dtype, has_metrics=has_metrics, needs_tensors=needs_tensors)
            if Problem(task).loads_batches:
                return task
        try:
            model = build_for(task)
            return task.for_model(model, pick_trial_samples(task, dtype, batch_size, device), measured=has_metrics)
        except Exception as error:
            if Problem(task).loads_batches or isinstance(error, BroadcastLoss):
                raise
            return task

    @seeded(0, 0, "init")
    def adapt_task(task: Any) -> Any:
        if Problem(task).entries:
            with config_errors_at("model"):
                model = factory.source.build()
            with config_errors_at("task"):
                if isinstance(task, DatasetTask):
                    task = task.with_input_for(model)
                task = add_entries(task, model, build_for, dtype, device)
            del model
        with config_errors_at(find_loss_path(task)):
            return fit_task(task)

    @seeded(0, 0, "init")
    def try_loss(fitted: Any) -> None:
        check_loss(fitted, build_for(fitted), pick_trial_samples(fitted, dtype, batch_size, device))

    @trial_mode()
    def fit() -> Any:
        return fit_on_device(run, factory.task, device, adapt_task, try_loss)

    return cached("fitted task", key, fit, estimate_task_bytes)


def follow_optimizer(run: RunSpec, factory: ModelFactory) -> ModelFactory:
    """The factory with the traits of the user's optimizer, such as the parameters that it freezes."""
    if not has_user_code({"class": run.optimizer["class"]}):
        return factory

    build_model = seeded(run.seed, 0, "init")(factory.build_new_model)
    trial = partial(try_optimizer, build_model, lambda model: build_node_optimizer(run.optimizer, model)[0])
    key = [select_specs(run, "model", "optimizer"), str(factory.device)]
    traits = cached("optimizer traits", key, trial, lambda _: FACT_BYTES)
    return replace(factory, optimizer_traits=traits)


def build_node_optimizer(spec: Spec, model: nn.Module) -> tuple[torch.optim.Optimizer, Any]:
    """The optimizer of one node's model, and its learning-rate scheduler or None."""
    with config_errors_at("optimizer"), collect_guesses():  # the checks report them once, for all nodes
        optimizer = build_model_optimizer(spec, model)
        if has_user_code({"class": spec["class"]}):
            finish_optimizer(optimizer, model)
    schedule = spec.get("schedule")
    if schedule is None:
        return optimizer, None
    with config_errors_at("optimizer.schedule"):
        scheduler = _build_scheduler(
            {key: value for key, value in schedule.items() if key != "every"}, optimizer, model
        )
        if is_step_rule(schedule):
            return optimizer, build_rule_scheduler(scheduler, optimizer)
        if is_scheduler(scheduler) and not {*list_parameters(scheduler.optimizer)} & {*list_parameters(optimizer)}:
            raise ValueError("the scheduler belongs to another optimizer; a function must use its argument")
        return optimizer, wrap_scheduler(schedule["class"], scheduler)


def _build_scheduler(spec: Spec, optimizer: torch.optim.Optimizer, model: nn.Module) -> Any:
    try:
        return build_schedule(spec, optimizer, model)
    except BuildError as error:
        if "must support momentum" not in error.message:
            raise
        message = f"{type(optimizer).__name__} has no momentum to cycle; give the schedule cycle_momentum=False"
        raise BuildError(error.path, message) from error


def add_entries(
    task: Any, model: nn.Module, build: Callable[[Any], nn.Module], dtype: torch.dtype, device: torch.device
) -> Any:
    """The task with the further entries of its samples that a model takes.

    Args:
        model: The model as its spec builds it. It is not run.
        build: Builds the model for a task.
    """
    names = tuple(task.accepted(model))
    extended = task.with_entries(names)
    if not isinstance(task, DatasetTask) or not names:
        return extended
    named = [name for name in names if name in list_forward_parameters(model)]
    if len(named) < len(names):
        inputs, _ = cast_samples(tuple(values[:2] for values in extended.train.tensors), device, dtype)
        if isinstance(_try_forward(build(extended).eval(), inputs), TypeError):  # it passes **kwargs on to something
            return task.with_entries(named)
    return extended


def use_model_loss(
    task: DatasetTask, model: nn.Module, dtype: torch.dtype, *, has_metrics: bool, needs_tensors: bool
) -> DatasetTask:
    """The task with loaded batches, fitted to the model, if that needs the labels; otherwise one with held tensors.

    Args:
        has_metrics: Whether the experiment has further metrics of the outputs.
        needs_tensors: Whether the trainer has settings that work only on held tensors.
    """
    if not (LABELS in list_forward_parameters(model) or takes_any_keyword(model)):
        return task
    device = get_device(model)
    loaded = task.with_loaded_batches()
    samples = pick_trial_samples(loaded, dtype, TRIAL_SAMPLES, device)
    inputs, targets = cast_samples(tuple(values[samples[0].cpu()] for values in task.train.tensors), device, dtype)
    needs_labels = _try_forward(model.eval(), inputs) is not None
    try:
        loaded = loaded.for_model(model, samples, measured=has_metrics)
    except Exception:
        if needs_labels:
            raise
        return task
    use = loaded.label_use
    if use.shifts and not needs_labels and is_shifted(loaded.load(samples[0], device)):
        task = copy.copy(task)
        task.assumptions += (_ALREADY_SHIFTED,)
        return task
    if needs_labels or use.shifts or (use.is_language and not needs_tensors):
        return loaded
    if use.has_loss and task.input_choice is not None:  # stored runs of such a model have loaded batches
        return loaded
    if use.has_loss and not _has_default_loss(task, loaded, model, samples[0], inputs, targets):
        return loaded
    return task


@torch.no_grad()
def _has_default_loss(
    held: DatasetTask, loaded: DatasetTask, model: nn.Module, index: Tensor, inputs: Tensor, targets: Tensor
) -> bool:
    """Whether the model's own loss is the default one, in evaluation and in training."""
    if not may_call_loss(held):
        return False
    batch = loaded.load(index, get_device(model))
    for is_training in (False, True):
        try:
            with seeded(0, None, "trial"):
                default = held.loss_fn(model.train(is_training)(inputs.clone()), targets)
        except Exception:
            return False
        with seeded(0, None, "trial"):
            if not are_equal_losses(default, loaded.step(model, batch)["loss"]):
                return False
    return True


@torch.no_grad()
def _try_forward(model: nn.Module, inputs: Tensor) -> Exception | None:
    """The error of a forward pass on held inputs, or None."""
    try:
        model(inputs.clone())
    except Exception as error:
        return error
    return None
