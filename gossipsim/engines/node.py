"""A single node: how its model and optimizer are created, its random streams, and its state between steps."""

from __future__ import annotations

import copy
import inspect
import secrets
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossipsim.data.batches import Batches
from gossipsim.data.sources import LoaderOrder
from gossipsim.data.sparse import deserialize_batch, serialize_batch
from gossipsim.engines.blow_up import BlowUpGuard
from gossipsim.engines.layout import RowLayout, list_trainable_parameters
from gossipsim.engines.model_state import get_cache_keys, get_carried
from gossipsim.engines.optimizer_state import (
    BUILT_IN_PACKAGES,
    has_own_state_dict,
    has_train_eval_modes,
    is_further_setting,
    is_further_state,
    may_have_further_state,
    optimizer_to_tree,
    restore_optimizer,
    restore_scheduler,
    scheduler_to_tree,
)
from gossipsim.engines.outside_row import have_same_values, restore_buffers
from gossipsim.engines.privacy import Privacy
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.introspection.structure import list_backward_hooks, list_forward_hooks
from gossipsim.spec.objects.state import GENERATORS, ObjectState, defines_state_dict, find_held_objects
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.sharing import clone_on_write, copy_sharing, has_adapters
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import generator, global_stream, redirect_all_rngs, seeded
from gossipsim.utils.torch_private import get_gradient_hooks, get_version
from gossipsim.utils.trees import Tree, is_tree
from gossipsim.world.gpus import allow_tf32

MakeOptimizer = Callable[[nn.Module], torch.optim.Optimizer]

RANDOM_TRANSFORMS_REASON = "the data set has random transforms"


class FrozenBase:
    """Creates models that share their frozen parameters with the first one; see :mod:`gossipsim.utils.sharing`."""

    def __init__(self) -> None:
        self._first_models: dict[torch.device | None, tuple[object, nn.Module]] = {}

    def build_model(self, build: Callable[[], nn.Module], rng_key: object, device: torch.device | None) -> nn.Module:
        """A model that equals `build()`.

        Args:
            rng_key: Identifies the random numbers of `build`.
            device: Device of the model. None: the CPU. So is "meta", since optimizers may read the weights.
        """
        device = None if device is None or device.type in ("cpu", "meta") else device
        if device not in self._first_models:
            model = build().to(device or "cpu")
            if not _get_frozen_parameters(model):
                return model
            self._first_models[device] = rng_key, model
        first_key, first_model = self._first_models[device]
        base = _get_frozen_parameters(first_model)
        if rng_key == first_key and _can_be_copied(first_model):  # saves the time and memory of building a large model
            return copy_sharing(first_model, base.values())
        model = build().to(device or "cpu")
        for name, p in _get_frozen_parameters(model).items():
            if name in base and p is not base[name] and have_same_values(p, base[name]):
                p.data = clone_on_write(base[name])
        return model


def _get_frozen_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """The frozen parameters that are ordinary dense tensors."""
    frozen = ((name, p) for name, p in model.named_parameters() if not p.requires_grad)
    return {name: p for name, p in frozen if type(p) is nn.Parameter and p.layout == torch.strided}


def _can_be_copied(model: nn.Module) -> bool:
    """Whether it is a model with adapters and without closures, whose copies would still refer to the original."""
    attributes = (value for module in model.modules() for value in vars(module).values())
    values = (entry for value in attributes for entry in (value.values() if isinstance(value, dict) else [value]))
    if not has_adapters(model) or any(get_gradient_hooks(p) for p in model.parameters()):
        return False
    return not any(getattr(value, "__closure__", None) for value in values)


@dataclass(frozen=True)
class NodeConfig:
    """How nodes are created and trained; identical on all processes.

    Attributes:
        model: Builds a new model in `dtype`, drawing from torch's global generator.
        optimizer: Builds the optimizer of a model, and its lr_scheduler or None.
        seed: Random seed of the run.
        batch_size: Samples per node and step; None uses the whole shard.
        dtype: Type of the parameters.
        init: "same" initial parameters for all nodes, or "independent" draws.
        bf16: Compute gradients with torch.autocast.
        tf32: The kinds of operations that may use TF32 in the model's passes on a GPU.
        accumulate: Number of micro-batches per batch.
        augment: One augmentation or a list, applied with the node's random stream; or None.
        clip_grad_norm: Maximum norm of the gradient passed to a node's optimizer, or None.
        uses_non_torch_rng: Whether the model or its loss also draws from numpy.random or random, not only from torch.
        engine: "loop", "stacked", "closed", "fast" or "auto"; see :mod:`~gossipsim.engines.selection`.
        loop_only: Why every node needs an optimizer state of its own, or None.
        unstacked: Why the task does not support the engine "stacked", or None.
        every_state: Step parameters without a gradient as if it were zero, so that all have optimizer state. Otherwise
            they stay unchanged, as in PyTorch.
        findings: Cache of expensive checks, shared by configs that differ only in their seed.
        loss: The training loss, if it is not that of the task.
        base: The frozen parameters that the models share.
        privacy: Settings of DP-SGD, or None.
        plain_loop: Why the data or the loss need the engine "loop" with PyTorch's own kernels, or None.
        user_code: Whether the user's code may run in the backward pass or the step, and draw random numbers there.
        order: Creates the data order, with the arguments of :class:`~gossipsim.data.Batches`.
        shard_gradients: Why the run needs gradients on whole shards, or None.
        names_step_size: Whether the optimizer was given a `step_size`.
        fork_problem: Why forked workers cannot read the data; None if they can.
        threads: PyTorch's threads in each process.
        may_try_loss: Whether a check may call the loss of the task; see :mod:`gossipsim.tasks.purity`.
        may_trace: Whether the functions of several nodes are pure, and read only values that never change.
        has_other_code: Whether other code of the user runs between their calls.
        watches_traces: Whether that code may have effects; see `gossipsim.engines.tracing.watch`.
        has_other_effects: Whether code of the user besides the model and the loss may change what these read.
        shared_traces: The traces of these functions that earlier runs of the call have recorded.
        user_optimizer: Whether the optimizer may run the user's code, such as an oracle.
        watches_optimizer: Whether the first step of the user's optimizer is watched, and gets a closure if it fails.
        has_one_node: Whether the run has a single node, which exchanges nothing.
        closure_conflict: The error if that step turns out to need a closure; None if the run supports one.
    """

    model: Callable[[], nn.Module]
    optimizer: Callable[[nn.Module], tuple[torch.optim.Optimizer, Any]]
    seed: int = 0
    batch_size: int | None = 32
    dtype: torch.dtype = torch.float32
    init: str = "same"
    bf16: bool = False
    tf32: tuple[str, ...] = ()
    accumulate: int = 1
    augment: Any = None
    clip_grad_norm: float | None = None
    uses_non_torch_rng: bool = False
    engine: str = "loop"
    loop_only: str | None = None
    unstacked: str | None = None
    every_state: bool = False
    findings: dict[Any, Any] = field(default_factory=dict, compare=False)
    loss: Callable[[Any, torch.Tensor], torch.Tensor] | None = None
    base: FrozenBase = field(default_factory=FrozenBase, compare=False)
    privacy: Privacy | None = None
    plain_loop: str | None = None
    user_code: bool = False
    order: Callable[[Sequence[Tensor], int | None, int, Sequence[int]], Batches] = Batches
    shard_gradients: str | None = None
    names_step_size: bool = False
    fork_problem: str | None = None
    threads: int = 1
    may_try_loss: bool = True
    may_trace: bool = False
    has_other_code: bool = False
    watches_traces: bool = False
    has_other_effects: bool = True
    shared_traces: dict[Any, Any] = field(default_factory=dict, compare=False)
    user_optimizer: bool = True
    watches_optimizer: bool = False
    has_one_node: bool = False
    closure_conflict: str | None = None

    @property
    def has_loaders(self) -> bool:
        """Whether DataLoaders define the order. The size of a node's batches then varies."""
        return isinstance(self.order, LoaderOrder)

    @property
    def max_batch_size(self) -> int | None:
        """The largest batch of any node; None if that can be a whole shard."""
        if isinstance(self.order, LoaderOrder):
            return self.order.find_largest_batch(self.batch_size)
        return self.batch_size

    def get_loop_reason(self, *, on_gpu: bool) -> str | None:
        """:attr:`plain_loop` on a device. A GPU can stack batches that the host has transformed node by node."""
        return None if on_gpu and self.plain_loop == RANDOM_TRANSFORMS_REASON else self.plain_loop

    def casting(self, device: torch.device) -> AbstractContextManager[Any]:
        """A context that computes losses in the requested precision."""
        return torch.autocast(device.type, torch.bfloat16) if self.bf16 else nullcontext()

    def allowing_tf32(self) -> AbstractContextManager[Any]:
        """A context for the forward and backward passes of the model."""
        return allow_tf32(self.tf32) if self.tf32 else nullcontext()

    def drawing(self, stream: torch.Generator) -> AbstractContextManager[Any]:
        """A context in which the model and its loss draw random numbers from `stream`."""
        return redirect_all_rngs(stream) if self.uses_non_torch_rng else global_stream(stream)

    def initial_model(self, key: int, device: torch.device | None = None) -> nn.Module:
        """The initial model of the node with this key."""
        key = key if self.init == "independent" else 0

        def build() -> nn.Module:
            with seeded(self.seed, key, "init"):
                return self.model()

        return self.base.build_model(build, (self.model, self.seed, key), device)


COMMON = "common"
"""The purpose of streams that are identical for all nodes."""

LATE_DRAWS = "late draws"
"""The purpose of the stream that seeds numpy.random and random for each pass through the user's code."""


SECRET = "secret"
"""The purpose of streams that start from the system's entropy instead of the seed. No file has their state."""


class Streams:
    """The random streams of the hosted nodes, created on first use.

    Attributes:
        generators: The existing streams by purpose and position of the node.
        on_use: Hook that runs before a stream is returned, with its purpose and the position of its node.
    """

    def __init__(self, seed: int, keys: Sequence[int], device: torch.device) -> None:
        self._seed, self._keys, self._device = seed, keys, device
        self.generators: dict[tuple[str, int], torch.Generator] = {}
        self.on_use: Callable[[str, int, torch.Generator], None] | None = None

    def of(self, purpose: str, k: int) -> torch.Generator:
        """A stream of the k-th hosted node. The one for its model is on the device, others on the CPU."""
        stream = self.generators.get((purpose, k))
        if stream is None:
            device = self._device if purpose == "model" else "cpu"
            key = None if purpose == COMMON else self._keys[k]
            seed = secrets.randbits(128) if purpose == SECRET else self._seed
            stream = self.generators[purpose, k] = generator(seed, key, purpose, device)
        if self.on_use is not None:
            self.on_use(purpose, k, stream)
        return stream

    def copy(self) -> Streams:
        """Independent streams that continue with the same numbers."""
        copied = Streams(self._seed, self._keys, self._device)
        for (purpose, k), stream in self.generators.items():
            copied.of(purpose, k).set_state(stream.get_state())
        return copied


class Pass(NamedTuple):
    """A gradient (d,) on a node's current batch, with its loss and the row (d,) at which it was computed."""

    row: Tensor
    gradient: Tensor
    loss: float


class Node:
    """One node with its own model, whose parameters are views into its row, and its own optimizer.

    Attributes:
        gradients: Views into the buffer with the gradients that the optimizer reads, once it exists.
        unused: Indices of the parameters without a gradient in the last backward pass; their entries in its row are 0.
        row: The row (d,) that its parameters are views of: its own, or the point of a gradient.
        views: The parameters in the row.
        places: Their memory addresses.
        frozen: The parameters of the optimizer that are not part of the row.
        initial_attributes: See :func:`read_attributes`; empty if no code of the user can change them.
    """

    def __init__(self, ident: int, model: nn.Module) -> None:
        self.id = ident
        self.model = model
        self.loss: float | None = None
        self.parameters = list_trainable_parameters(model)
        self.gradients: list[torch.Tensor] | None = None
        self.unused: list[int] = []
        self.row: Tensor
        self.views: list[Tensor]
        self.places: list[int]
        self.frozen: list[Tensor]
        self.initial_attributes: dict[str, float] = {}
        self._objects: dict[str, ObjectState] = {}  # by their names in messages, with a number after # if needed
        self.optimizer: torch.optim.Optimizer
        self.needs_closure: bool
        self.scheduler: Any
        self.batch: tuple[torch.Tensor, torch.Tensor] | None = None
        self.last_pass: Pass | None = None  # kept only for a closure, until the step

    def follow_attributes(self) -> None:
        """Makes checkpoints store the attributes that change from now on, such as a dropout rate or a generator."""
        self.initial_attributes = read_attributes(self.model, of_layers=True)
        for part in (self.optimizer, self.scheduler):
            if part is not None and may_have_further_state(part):
                self._objects[type(part).__name__] = ObjectState(part, is_further_state)
        if may_have_further_state(self.optimizer):
            for index, group in enumerate(self.optimizer.param_groups):
                self._objects[f"param_groups#{index}"] = ObjectState(_Entries(group), is_further_setting)
        elif not has_own_state_dict(self.optimizer):
            for index, held in enumerate(find_held_objects([self.optimizer])):
                self._objects[f"{type(held).__name__}#{index}"] = ObjectState(
                    held, uses_state_dict=defines_state_dict(held)
                )
        # Other objects in a model are mostly results of its last forward pass.
        for path, module in self.model.named_modules(prefix="model"):
            if any(type(value) in GENERATORS for value in vars(module).values()):
                self._objects[path] = ObjectState(module, lambda name, value: type(value) in GENERATORS)

    def copy_with_own_state(self, ident: int) -> Node:
        """Another new node, which shares the model, the scheduler and the parameter groups of this one."""
        node = copy.copy(self)
        node.id = ident
        node.optimizer = object.__new__(type(self.optimizer))
        # A scheduler wraps `step` of the instance, and that wrapper would step the original.
        vars(node.optimizer).update({name: value for name, value in vars(self.optimizer).items() if name != "step"})
        node.optimizer.state = defaultdict(dict, {p: copy.deepcopy(own) for p, own in self.optimizer.state.items()})
        return node

    def state_dict(self) -> Tree:
        """State between steps: optimizer, scheduler and current batch. Parameters and buffers are stored separately."""
        return {
            "optimizer": optimizer_to_tree(self.optimizer),
            "scheduler": scheduler_to_tree(self.scheduler),
            "unused": self.unused,
            "loss": self.loss,
            "batch": serialize_batch(self.batch),
            **({"attributes": attributes} if (attributes := self._read_changed_attributes()) else {}),
            **({} if self.last_pass is None else {"last_pass": list(self.last_pass)}),
            **self._read_objects(),
        }

    def _read_objects(self) -> dict[str, Tree]:
        if not self._objects:
            return {}
        states = {}
        lost = []
        for owner, attributes in self._objects.items():
            states[owner], names = attributes.read()
            if names and owner == type(self.scheduler).__name__ and defines_state_dict(self.scheduler):
                unsaved = [key for key, value in self.scheduler.state_dict().items() if not is_tree(value)]
                names = [name for name in names if name.partition(".")[0] in unsaved]
            lost += [f"{owner.partition('#')[0]}.{name}" for name in names]
        return {"objects": states, "lost": lost}

    def _read_changed_attributes(self) -> dict[str, float]:
        current = read_attributes(self.model, of_layers=True) if self.initial_attributes else {}
        return {name: value for name, value in current.items() if self.initial_attributes.get(name) != value}

    def load_state_dict(self, state: Tree) -> None:
        """Restores a state returned by :meth:`state_dict`, with the node's buffers."""
        restore_optimizer(self.optimizer, [state["optimizer"]])
        restore_scheduler(self.scheduler, state["scheduler"])
        restore_buffers(self.model, state["buffers"])
        restore_attributes(self.model, state.get("attributes", {}))
        for owner, attributes in self._objects.items():
            lost = attributes.restore(state.get("objects", {}).get(owner, {}))
            warn_caller(
                WarningText(
                    "incomplete-checkpoint", f"a run has resumed without {owner}.{name}, which its checkpoint lacks"
                )
                for name in lost
            )
        self.loss, self.batch, self.unused = state["loss"], deserialize_batch(state["batch"]), state.get("unused", [])
        self.last_pass = Pass(*state["last_pass"]) if "last_pass" in state else None


def read_attributes(model: nn.Module, *, of_layers: bool = False) -> dict[str, float]:
    """The numeric attributes of the user's modules, such as a step counter or a temperature, by dotted name.

    Args:
        of_layers: Include those of built-in layers, such as dropout rates, and the modes of all modules.
    """
    omitted = get_carried(model) | get_cache_keys(model)  # these travel with the buffers, or not at all
    return {
        f"{path}.{name}".lstrip("."): float(value) if isinstance(value, float) else value
        for path, module in model.named_modules()
        if of_layers or type(module).__module__.partition(".")[0] not in BUILT_IN_PACKAGES
        for name, value in vars(module).items()
        if (isinstance(value, float) or type(value) in (bool, int)) and (of_layers or name != "training")
        if not omitted or (("module", path), ("object", name)) not in omitted
    }


def restore_attributes(model: nn.Module, attributes: Mapping[str, float]) -> None:
    """Restores attributes returned by :func:`read_attributes`."""
    for dotted_name, value in attributes.items():
        path, _, name = dotted_name.rpartition(".")
        vars(model.get_submodule(path))[name] = value


class RowOptimizer:
    """An additional optimizer, of a server or of a node, that steps rows with given gradients.

    Args:
        model: A model that only this optimizer uses.
        make: Builds the optimizer of a model.

    Raises:
        ValueError: The optimizer evaluates gradients itself, or has `train()` and `eval()`.
    """

    def __init__(self, model: nn.Module, make: MakeOptimizer, guard: BlowUpGuard | None = None) -> None:
        self._guard = guard or BlowUpGuard()
        self._slices, self._parameters = RowLayout(model).slices, list_trainable_parameters(model)
        self.optimizer = make(model)
        self._attributes = (
            ObjectState(self.optimizer, is_further_state) if may_have_further_state(self.optimizer) else None
        )
        for p in model.parameters():
            if not p.requires_grad and not hasattr(self.optimizer, "constraints"):
                p.data = p.new_zeros(()).expand_as(p)  # never read, and possibly most of the model
        if needs_closure(self.optimizer):
            raise ValueError(f"{type(self.optimizer).__name__} re-evaluates gradients, which is not supported here")
        if has_train_eval_modes(self.optimizer):
            raise ValueError(
                f"{type(self.optimizer).__name__} trains and evaluates at different points, which is supported only "
                "for the nodes' own optimizers; use e.g. torch.optim.SGD here"
            )

    def step(self, row: torch.Tensor, gradient: torch.Tensor, start: int = 0) -> None:
        """Updates `row` (d,) in place.

        Args:
            gradient: The gradient (width,) of whole parameters. The others have none.
            start: First column of the row that the gradient refers to.
        """
        for p, s in zip(self._parameters, self._slices, strict=True):
            p.data.copy_(row[s].view(p.shape))
            inside = start <= s.start and s.stop <= start + len(gradient)
            p.grad = gradient[s.start - start : s.stop - start].view(p.shape).clone() if inside else None
        try:
            self.optimizer.step()
        except Exception as error:
            if not self._guard.excuses(error, row, gradient):  # a gradient here is a difference of models
                raise
            for p in self._parameters:
                p.data.fill_(torch.nan)
        for p, s in zip(self._parameters, self._slices, strict=True):
            row[s].copy_(p.detach().reshape(-1))
            p.grad = None

    def state_dict(self) -> Tree:
        """State between steps."""
        state = optimizer_to_tree(self.optimizer)
        if self._attributes is not None:
            state["objects"], lost = self._attributes.read()
            state["lost"] = [f"{type(self.optimizer).__name__}.{name}" for name in lost]
        return state

    def load_state_dict(self, state: Tree) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        restore_optimizer(self.optimizer, [state])
        if self._attributes is not None:
            self._attributes.restore(state.get("objects", {}))


def describe_pass_settings(model: nn.Module) -> list[object]:
    """What decides a pass besides the weights: modes, plain attributes, buffers, hooks and frozen tensors."""
    settings: list[object] = [p.requires_grad for p in model.parameters()]
    settings += [(id(buffer), get_version(buffer)) for buffer in model.buffers()]
    for module in model.modules():
        settings += [value for value in vars(module).values() if isinstance(value, int | float | str)]
        settings.append(len(list_forward_hooks(module)) + len(list_backward_hooks(module)))
    return settings


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Whether `step` requires a closure (LBFGS, line search)."""
    if getattr(optimizer, "needs_closure", False):
        return True
    closure = get_signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is inspect.Parameter.empty


MORE_SAMPLES_HINT = (
    "give every node at least two samples (min_samples of the partition, or fewer nodes), set batch_size to 2 or more, "
    "set drop_last=True if a DataLoader ends with a batch of one, "
    "or use GroupNorm, which normalizes each sample by itself"
)
"""The remedy for BatchNorm on a single sample."""


def needs_more_samples(error: BaseException) -> bool:
    """Whether it is torch's error for normalizing a batch of one sample."""
    return isinstance(error, ValueError) and "more than 1 value per channel" in str(error)


class AttachNodeId:
    """Adds the node's ID to an exception. A class, because a generator would cost 1 % of a small model's step."""

    def __init__(self, node_id: int) -> None:
        self._id = node_id

    def __enter__(self) -> None:
        pass

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            error.node = self._id  # type: ignore[attr-defined]
            if needs_more_samples(error):
                error.args = (f"{error}: {MORE_SAMPLES_HINT}",)


class _Entries:
    """Shows the entries of a dict as attributes."""

    def __init__(self, entries: dict[str, Any]) -> None:
        self.__dict__ = entries
