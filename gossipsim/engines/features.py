"""Derives the features of a run from its settings, and from a model and an optimizer built like those of a node."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from gossipsim.data.augment import Augmentation
from gossipsim.data.problem import Problem
from gossipsim.engines.edits import find_edited_oracle
from gossipsim.engines.layout import RowLayout, list_trainable_parameters
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.optimizer_state import has_train_eval_modes
from gossipsim.engines.refusals import GLOBAL_HOOKS_REASON, Refusal
from gossipsim.engines.support import Feature, Support
from gossipsim.optim.constraints.custom import may_call_set
from gossipsim.optim.stacking import find_stacking_obstacle, is_elementwise
from gossipsim.spec.introspection.python_code import CodeReport, is_built_in, read_code
from gossipsim.spec.introspection.structure import (
    ModelWatch,
    describe_structure,
    describe_value,
    list_backward_hooks,
    list_forward_hooks,
)
from gossipsim.tasks.task import Task
from gossipsim.utils.streams import generator, global_stream
from gossipsim.utils.torch_private import get_buffer_slots, get_parameter_slots, get_step_hooks, has_global_hooks

DescribedFeatures = Iterator[tuple[Feature, str]]
"""Features, each with a description for the user."""

PRIVACY_REASON = "privacy needs the gradient of each sample"

MAX_STRUCTURES = 8
"""Number of model structures per configuration whose trials are cached."""


class RunProfile:
    """The features of a run. Neither the model nor the loss is called to derive them.

    Args:
        task: None leaves out the features of the loss.
        keys: The nodes whose buffers are compared.

    Attributes:
        features: A description of each feature.
        code: Properties of the model's Python code.
        module_types: The classes of the model's modules.
        elementwise: Whether the optimizer updates every entry by itself.
        may_try_oracles: Whether a check may call the oracles of the optimizer's sets.
        layout: The model's row. Only runs that an engine besides the loop may take have it.
    """

    layout: RowLayout
    may_try_oracles = True

    def __init__(
        self, config: NodeConfig, task: Task | None = None, keys: Sequence[int] = (0, 1), *, on_gpu: bool = False
    ) -> None:
        self.config, self.features = config, dict(_describe_settings(config, on_gpu))
        self.code, self.module_types, self.elementwise = CodeReport(), set[type](), False
        self._structure: Hashable = None
        self._on_gpu = on_gpu
        if config.privacy is not None or Feature.PLAIN_LOOP in self.features:
            return
        model = config.initial_model(0)
        buffers = (name for module in model.modules() for name in get_buffer_slots(module))
        self.code = read_code([model, Problem(task).regularizer], buffers)
        self.layout = RowLayout(model)
        self.module_types = set(map(type, model.modules()))
        self._structure = describe_structure(model), self.code.describe_variables()
        self._add_features(_describe_buffers(config, model, keys, on_gpu))
        self._add_optimizer(model)
        self._add_features(_describe_model_code(self.code))
        self._add_features(_describe_shared_code(config, task))
        self.code.objects.clear()  # they can be large

    def find_refusal(self, support: Support) -> Refusal | None:
        """Why an engine does not support these features, or None."""
        return support.find_refusal(self.features, requested=self.config.engine != "auto")

    def find_separation_reason(self) -> str | None:
        """Why nodes with their own optimizer states cannot share a model and the optimizer's settings, or None."""
        if self.config.every_state:
            return 'optimizer_state is "mixed"'
        for feature in (Feature.OPTIMIZER_PER_NODE, Feature.INEXACT_OPTIMIZER, Feature.WRAPPED_STEP):
            if feature in self.features:
                return self.features[feature]
        return None if self._is_optimizer_built_in else "the optimizer may keep state in its attributes"

    def compute_once[Result](self, subject: Hashable, compute: Callable[[], Result]) -> Result:
        """The result of `compute`, shared by the seeds whose models have the same structure."""
        structures = self.config.findings.setdefault("structures", {})
        results: dict[Hashable, Result] = structures.setdefault(self._structure, {})
        if len(structures) > MAX_STRUCTURES:
            del structures[next(iter(structures))]
        if subject not in results:
            results[subject] = compute()
        return results[subject]

    def _add_features(self, features: DescribedFeatures) -> None:
        for feature, description in features:
            self.features.setdefault(feature, description)

    def _add_optimizer(self, model: nn.Module) -> None:
        """Builds the optimizer before it looks for hooks, because that can register some."""
        config, watch, stream = self.config, ModelWatch(model), generator(0, None, "features")
        initial_state = stream.get_state()
        with global_stream(stream):
            optimizer, scheduler = config.optimizer(model)
        self.elementwise = is_elementwise(optimizer)
        sets = [feasible_set for _, feasible_set in getattr(optimizer, "constraints", list)()]
        self.may_try_oracles = all(map(may_call_set, filter(None, sets)))
        self._is_optimizer_built_in = is_built_in(type(optimizer))
        self._add_features(_describe_modules(model.modules()))
        if watch.has_changed():
            self.features[Feature.OPTIMIZER_CHANGES_MODEL] = "creating the optimizer changes the model"
        self._add_features(_describe_optimizer(optimizer, model))
        if not torch.equal(initial_state, stream.get_state()):
            self.features.setdefault(Feature.OPTIMIZER_PER_NODE, "creating the optimizer draws random numbers")
        if (reason := _find_unshareable_reason(config, optimizer, scheduler, self._on_gpu)) is not None:
            self.features.setdefault(Feature.OPTIMIZER_PER_NODE, reason)
        elif (reason := find_stacking_obstacle(optimizer)) is not None:
            self.features[Feature.INEXACT_OPTIMIZER] = reason


def _describe_settings(config: NodeConfig, on_gpu: bool) -> DescribedFeatures:
    settings = {
        Feature.PRIVACY: config.privacy is not None and PRIVACY_REASON,
        Feature.PLAIN_LOOP: config.get_loop_reason(on_gpu=on_gpu),
        Feature.LOADERS: config.has_loaders and "a DataLoader defines the batches",
        Feature.BF16: config.bf16 and 'precision is "bf16"',
        Feature.SOFT_TARGETS: config.loss is not None and "label smoothing or mixup changes the loss",
        Feature.SINGLE_NODES: config.loop_only,
        Feature.SHARD_GRADIENTS: config.shard_gradients,
        Feature.UNSTACKED_TASK: config.unstacked,
        Feature.ACCUMULATION: config.accumulate > 1 and "accumulate is above 1",
        Feature.OTHER_GENERATORS: config.uses_non_torch_rng and "the model draws from numpy.random or random",
        Feature.CLIPPING: config.clip_grad_norm is not None and "clip_grad_norm is applied per node",
        Feature.AUGMENTATION: config.augment is not None and "batches are augmented",
        Feature.GLOBAL_HOOKS: has_global_hooks() and GLOBAL_HOOKS_REASON,
    }
    return ((feature, description) for feature, description in settings.items() if isinstance(description, str))


def _describe_buffers(config: NodeConfig, model: nn.Module, keys: Sequence[int], on_gpu: bool) -> DescribedFeatures:
    """State of a model that is not part of its row."""
    describe = f"{type(model).__name__} has {{}}, which can differ between nodes".format
    buffers = list(model.buffers())
    if has_floats := any(buffer.is_floating_point() or buffer.is_complex() for buffer in buffers):
        owner = next(module for module in model.modules() if list(module.buffers(recurse=False)))
        yield Feature.FLOAT_BUFFERS, describe("buffers") + ("" if owner is model else f" (in {type(owner).__name__})")
    if is_frozen := not all(p.requires_grad for p in model.parameters()):
        yield Feature.FROZEN_PARAMETERS, describe("frozen parameters")
    if not all(buffer.is_floating_point() for buffer in buffers):
        yield Feature.INTEGER_BUFFERS, describe("buffers")
    may_stack = on_gpu or config.engine == "stacked"
    if config.init == "same" or not (buffers and keys) or is_frozen or (has_floats and not may_stack):
        return
    first_buffers = dict(config.initial_model(keys[0]).named_buffers())
    for name, value in (named for key in keys[1:] for named in config.initial_model(key).named_buffers()):
        if name not in first_buffers or value.layout != torch.strided or not torch.equal(value, first_buffers[name]):
            yield Feature.UNEQUAL_BUFFERS, describe(f"the buffer {name}")
            return


def _describe_modules(modules: Iterable[nn.Module]) -> DescribedFeatures:
    for module in modules:
        name = type(module).__name__
        if list_forward_hooks(module):
            yield Feature.FORWARD_HOOKS, f"{name} has forward hooks"
        if list_backward_hooks(module):
            yield Feature.BACKWARD_HOOKS, f"{name} has hooks on its gradients"
        if (method := _find_replaced_method(module, "forward")) is not None:
            yield Feature.WRAPPED_FORWARD, f"{name}.{method} is wrapped or replaced"
        for p in get_parameter_slots(module).values():
            if p is not None and p.requires_grad and type(p) is not nn.Parameter:
                yield Feature.PARAMETER_SUBCLASSES, f"{name} has a parameter of the type {type(p).__name__}"


def _find_replaced_method(instance: object, main_method: str) -> str | None:
    """A method that the instance replaces, or the main one if a built-in class was patched; otherwise None."""
    cls = type(instance)
    for name, value in vars(instance).items():
        if callable(value) and callable(getattr(cls, name, None)) and not _is_scheduler_wrapper(value, cls):
            return str(name)
    return main_method if is_built_in(cls) and not is_built_in(getattr(cls, main_method)) else None


def _is_scheduler_wrapper(function: object, cls: Any) -> bool:
    """Whether it is the wrapper with which PyTorch's schedulers notice the steps of an optimizer of this class."""
    origin = getattr(function, "__globals__", {}).get("__name__")
    return origin == "torch.optim.lr_scheduler" and getattr(function, "__wrapped__", None) is cls.step


def _describe_model_code(code: CodeReport) -> DescribedFeatures:
    if code.checkpoints:
        yield Feature.CHECKPOINTING, "the model uses activation checkpointing"
    if code.autograd_function:
        yield Feature.MODEL_AUTOGRAD, f"the model uses the autograd function {code.autograd_function}"
    if code.state:
        yield Feature.MODEL_STATE, f"the model {code.state}"
    if code.unknown:
        yield Feature.UNKNOWN_MODEL_CODE, f"the model {code.unknown}"


def _describe_shared_code(config: NodeConfig, task: Task | None) -> DescribedFeatures:
    loss = read_code([config.loss or Problem(task).loss_fn])
    for _, description in _describe_modules(value for value in loss.objects.values() if isinstance(value, nn.Module)):
        yield Feature.LOSS_HOOKS, description
    if loss.autograd_function or loss.checkpoints:
        yield Feature.LOSS_AUTOGRAD, f"the loss uses {loss.autograd_function or 'activation checkpointing'}"
    if loss.state:
        yield Feature.SHARED_STATE, f"the loss {loss.state}"
    if loss.unknown:
        yield Feature.UNKNOWN_LOSS_CODE, f"the loss {loss.unknown}"
    steps = Augmentation.of(config.augment).steps
    if state := read_code(getattr(step, "with_targets", step) for step in steps).state:
        yield Feature.SHARED_STATE, f"the augmentation {state}"


def _describe_optimizer(optimizer: torch.optim.Optimizer, model: nn.Module) -> DescribedFeatures:
    name, model_ids = type(optimizer).__name__, set(map(id, model.parameters()))
    if get_step_hooks(optimizer):
        yield Feature.WRAPPED_STEP, f"{name} has hooks"
    if (method := _find_replaced_method(optimizer, "step")) is not None:
        yield Feature.WRAPPED_STEP, f"{name}.{method} is wrapped or replaced"
    optimized_ids = [id(p) for group in optimizer.param_groups for p in group["params"]]
    if not model_ids.issuperset(optimized_ids):
        yield Feature.EXTERNAL_PARAMETERS, f"{name} has parameters outside of the model"
    if len(set(optimized_ids)) < len(optimized_ids):
        yield Feature.OPTIMIZER_PER_NODE, f"{name} has a parameter twice"


def _find_unshareable_reason(
    config: NodeConfig, optimizer: torch.optim.Optimizer, scheduler: Any, on_gpu: bool
) -> str | None:
    """Why nodes cannot share an optimizer and a scheduler like these, or None."""
    name = type(optimizer).__name__
    if has_train_eval_modes(optimizer):
        return f"{name} trains and evaluates at different points"
    if config.init == "independent" and (not is_elementwise(optimizer) or _depends_on_node(config, optimizer)):
        return f"{name} may depend on the initial parameters of a node"
    if scheduler is not None:
        code = read_code([scheduler.step, getattr(scheduler, "get_lr", None)])
        holds_model = any(isinstance(value, nn.Module | nn.Parameter) for value in code.objects.values())
        if holds_model or code.custom_names & {"params", "state", "add_param_group"}:
            return f"{type(scheduler).__name__} uses the parameters or the optimizer state of a node"
    if (oracle := find_edited_oracle(optimizer)) is not None:
        return f"{oracle} was edited, and takes one node at a time"
    return find_stacking_obstacle(optimizer, exact=False, on_gpu=on_gpu)


def _depends_on_node(config: NodeConfig, optimizer: torch.optim.Optimizer) -> bool:
    """Whether the optimizer of another node has other settings or state, or creating it changes the parameters."""
    model = config.initial_model(1)
    initial_values = [(p, p.detach().clone()) for p in list_trainable_parameters(model)]
    with global_stream(generator(0, None, "features")):
        other_optimizer, _ = config.optimizer(model)
    first, second = (
        describe_value([*({**group, "params": None} for group in instance.param_groups), *instance.state.values()])
        for instance in (optimizer, other_optimizer)
    )
    return first != second or not all(torch.equal(p, initial) for p, initial in initial_values)
