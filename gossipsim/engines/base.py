"""The interface of engines, which evaluate gradients and take optimizer steps for the hosted nodes, and their input.

:class:`~gossipsim.nodes.Nodes` decides what to compute and for which nodes, and its :class:`Engine` decides how.
:mod:`~gossipsim.engines.loop` defines the results, and the other engines are faster for the runs that they support.

Rows, data order and random streams belong to the :class:`EngineContext`, and all engines write their own state in one
format. So the loop can take over in the middle of a run; see :mod:`~gossipsim.engines.supervisor`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from gossipsim.data.augment import NO_AUGMENTATION, Augmentation
from gossipsim.data.batches import Batches
from gossipsim.data.columns import convert_batch
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines.accumulation import is_mean_over_samples
from gossipsim.engines.blow_up import BlowUpGuard
from gossipsim.engines.decay import Group, list_sgd_groups
from gossipsim.engines.finiteness import Finiteness
from gossipsim.engines.layout import RowLayout
from gossipsim.engines.node import LATE_DRAWS, Node, NodeConfig, Streams
from gossipsim.engines.norm_clipping import NormClipping
from gossipsim.engines.queries import Query
from gossipsim.engines.reading import BatchReader
from gossipsim.engines.tracing.watch import TraceWatch
from gossipsim.utils.streams import NonTorchRngs, draw_seed, generator, redirect_all_rngs
from gossipsim.utils.trees import Tree

if TYPE_CHECKING:
    from gossipsim.tasks.task import Task

UNFIT_BATCH = -1
"""Replaces the checksum of a batch in :meth:`Engine.describe_batches`."""

COMPILED_ENGINES = ("closed", "fast", "blocks")
"""The engines that match PyTorch only up to rounding. A checkpoint therefore records whether one of them wrote it."""


class Engine(ABC):
    """Evaluates gradients and takes optimizer steps.

    Nodes are addressed by their position in the process (`rows`).

    A node keeps its batch until :meth:`forget_batches`, so several gradients can use the same one. Around further
    oracles within a step (:meth:`answer`), the caller saves and restores what they change.

    The methods from :meth:`compute_outputs` on have defaults. Only engines that declare the corresponding features in
    :mod:`~gossipsim.engines.support` need to override them.

    Attributes:
        name: "loop", "stacked", "blocks", "closed", "fast" or "functions".
        is_layout_invariant: Whether results for a node depend on that node alone, on every process.
        shares_models: Whether several nodes share a model and an optimizer, so there are no individual nodes.
        autograd_reason: Why a compiled engine has used autograd for a hosted node, or None.
        separation_reason: Why each node of an engine with compiled layers has a model of its own, or None.
        gradient_evals: Gradients evaluated so far, over the hosted nodes.
        sample_gradients: The total number of samples in these gradients.
        optimizers: Optimizers of one or more nodes each.
        schedulers: The learning rate schedulers of the optimizers that have one.
    """

    name: str
    is_layout_invariant: bool = False
    shares_models: bool = False
    autograd_reason: str | None = None
    separation_reason: str | None = None
    gradient_evals: int
    sample_gradients: int = 0
    optimizers: list[torch.optim.Optimizer]
    schedulers: list[Any]

    @property
    def shortcut_note(self) -> str | None:
        """Whether the loop traces its passes, or why not. None for an engine that never does."""
        return None

    @abstractmethod
    def __iter__(self) -> Iterator[Node]:
        """The individual nodes."""

    @abstractmethod
    def forget_batches(self, rows: Sequence[int]) -> None:
        """Makes these nodes draw a new batch for their next gradient."""

    @abstractmethod
    def draw_batches(self, rows: Sequence[int]) -> None:
        """Draws the next batch for each of these nodes that has none."""

    def require_lasting_batches(self) -> None:  # noqa: B027  most engines have nothing to do
        """Raises ValueError if a batch that was drawn in one round cannot be used in the next round."""

    @abstractmethod
    def compute_gradients(
        self, rows: Sequence[int], points: torch.Tensor | None, G: torch.Tensor, keep_losses: bool
    ) -> None:
        """Writes these nodes' gradients on their batches, at X or at `points`, into their rows of G.

        G has a row for each hosted node. If only some take part, it may instead have a row for each of them.
        """

    @abstractmethod
    def step(self, rows: Sequence[int], G: torch.Tensor) -> None:
        """Steps the optimizers of these nodes with their rows of G as gradients; see :meth:`compute_gradients`."""

    @abstractmethod
    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        """:meth:`compute_gradients` followed by :meth:`step`, with bitwise identical results."""

    def count_optimizer_calls(self, name: str) -> int:
        """The sum of a counter of the optimizers: "lmo_calls" or "projections"."""
        return sum(getattr(optimizer, name, 0) or 0 for optimizer in self.optimizers)

    def clip_gradients(self, rows: Sequence[int], G: torch.Tensor) -> None:  # noqa: B027  it may have no optimizers
        """Clips these nodes' rows of G (n, d) in place, as :meth:`step` would."""

    def iter_optimizers(self, rows: Sequence[int]) -> Iterator[OptimizedRows]:
        """The optimizers of these nodes, with their present states."""
        return iter(())

    def run_repeatably(self, operation: Callable[[], None], out: torch.Tensor) -> None:
        """Runs an operation on the optimizers, which fills `out`. An engine that replays a round only fills `out`."""
        operation()

    def count_batch_samples(self, rows: Sequence[int]) -> int:
        """The samples in the batches that :meth:`draw_batches` has drawn for these nodes."""
        raise NotImplementedError

    def list_decaying_groups(self) -> list[Group]:
        """The parameter groups of SGD that have a weight decay."""
        return list_sgd_groups(self.optimizers)

    def add_weight_decay(self, rows: Sequence[int], G: torch.Tensor) -> None:  # noqa: B027  it may have no optimizers
        """Adds the weight decay of SGD to these nodes' rows of G (n, d), except for unused parameters."""

    @abstractmethod
    def answer(self, rows: Sequence[int], query: Query, out: torch.Tensor) -> None:
        """Writes these nodes' results into their entries of `out`, (n,) or (n, d), without counting them.

        It has the effects of any pass through the model. Batches must have been drawn.
        """

    @abstractmethod
    def read_pass_states(self, rows: Sequence[int]) -> list[PassState]:
        """The current state of these nodes, in the same format for all engines."""

    @abstractmethod
    def write_pass_states(self, rows: Sequence[int], states: Sequence[PassState]) -> None:
        """Restores states returned by :meth:`read_pass_states`."""

    @abstractmethod
    def losses(self) -> torch.Tensor:
        """Three numbers for each node, (n, 3) float64.

        They are the loss of its last batch for which losses were kept, whether there is such a loss, and the first step
        at which the node was non-finite, or 0.
        """

    @abstractmethod
    def write_learning_rates(self, out: torch.Tensor) -> set[float] | None:
        """Writes the current learning rate of every entry of the rows into `out`; 0 if there is none.

        Returns the rates that occur, so that they can be checked without waiting for a GPU. None: only `out` has them.
        """

    def compute_objectives(
        self, row: torch.Tensor, shards: Sequence[torch.Tensor], max_samples: int, G: torch.Tensor | None = None
    ) -> torch.Tensor | None:
        """The nodes' objectives on their shards, all at one row (d,): (n,).

        None if the engine cannot evaluate them at once, with bits that depend only on each node.

        Args:
            max_samples: Maximum number of samples per node and forward pass.
            G: Output for the gradients of the objectives, (n, d).
        """
        return None

    @abstractmethod
    def buffers(self) -> list[dict[str, torch.Tensor]]:
        """All buffers, frozen parameters and carried attributes of each hosted node, by name. Read-only."""

    def select_buffers(self, rows: Sequence[int], names: Sequence[str]) -> list[list[torch.Tensor]]:
        """The named buffers of these nodes. Writing to them changes the nodes."""
        by_node = self.buffers()
        return [[by_node[k][name] for name in names] for k in rows]

    def list_completed_steps(self) -> list[int]:
        """The `step` that a `training_step` gets for each hosted node. Only the loop runs such a function."""
        return []

    def get_users_model(self) -> nn.Module | None:
        """The model that a user's own loop trains; None in a run."""
        return None

    @abstractmethod
    def node_states(self) -> list[Tree]:
        """The state of each node between steps, without its row. The format is the same for all engines."""

    @abstractmethod
    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        """Restores states returned by :meth:`node_states`."""

    def compute_outputs(self, rows: torch.Tensor, inputs: torch.Tensor, max_samples: int) -> torch.Tensor | None:
        """The model's outputs (m, samples, ...) at the given rows (m, d).

        They are bitwise identical to calling the model in batches of `max_samples`. Returns None if the engine is no
        faster than the model.
        """
        return None

    def privacy_spent(self) -> torch.Tensor:
        """The sampling rate and the number of private gradients so far of each hosted node, (n, 2)."""
        raise ValueError("the run is not private; set trainer.params.privacy")

    def describe_batches(self, ahead: int = 0) -> torch.Tensor:
        """Draws the current batches of shared, compiled models, and describes them: (n, 2 + ahead) float64.

        A node's row starts with its batch size before augmentation. The other entries are checksums of the shapes and
        dtypes after augmentation, for the current batch and the next `ahead` batches. UNFIT_BATCH marks a batch that
        the engine does not support.
        """
        return torch.empty(0, 2 + ahead, dtype=torch.float64)

    def can_load(self, trees: Sequence[Tree]) -> bool:
        """Whether the nodes agree on all the state that the engine stores only once."""
        return True

    def compare_traces(self) -> None:  # noqa: B027  most engines have nothing to do
        """Compares traced functions with direct calls at the rows, and notes a mismatch in the `trace_watch`."""

    def separate_nodes(self, reason: str) -> None:  # noqa: B027  most engines have nothing to do
        """Gives each individual node a model, an optimizer and a scheduler of its own, without changing results."""

    def close(self) -> None:  # noqa: B027  most engines have nothing to do
        """Frees what only further steps would need."""

    def stop_compiling(self) -> None:  # noqa: B027  most engines have nothing to do
        """Makes individual nodes continue as in the plain loop, with the same models and optimizers."""


class OptimizedRows(NamedTuple):
    """An optimizer, and its parameters in the order of a row.

    Attributes:
        rows: The position of its node, or the slice of the nodes whose parameters are stacked.
    """

    optimizer: torch.optim.Optimizer
    parameters: Sequence[torch.Tensor]
    rows: int | slice


class PassState(NamedTuple):
    """A copy of the state that a forward and a backward pass change in a node, apart from its random streams.

    Attributes:
        loss: The node's last loss, if any. On a GPU it can be a tensor.
        unused: Indices of the parameters without a gradient.
        attributes: See :func:`~gossipsim.engines.node.read_attributes`.
    """

    loss: float | torch.Tensor | None
    unused: list[int]
    buffers: dict[str, Any]
    attributes: dict[str, float]


@dataclass(frozen=True)
class EngineContext:
    """The nodes of this process, as engines see them.

    Attributes:
        ids: IDs of the nodes.
        keys: IDs of the nodes whose random streams they use.
        X: Rows (n, d), each aligned in memory.
        train: The whole training set, on the device.
        batches: Data order of the nodes.
        finiteness: First non-finite step of the nodes.
        closure_calls: Number of closure calls by each node's optimizer that have not been charged yet, by position.
        guard: Decides whether an exception of the user's code counts as divergence.
    """

    ids: range
    keys: Sequence[int]
    task: Task
    config: NodeConfig
    layout: RowLayout
    X: torch.Tensor
    train: Split
    batches: Batches
    streams: Streams
    finiteness: Finiteness
    closure_calls: Counter[int] = field(default_factory=Counter)
    guard: BlowUpGuard = field(default_factory=BlowUpGuard)

    @cached_property
    def completed_steps(self) -> NDArray[np.int64] | None:
        """The steps (n,) that each node has taken itself; None unless a `training_step` asks for them."""
        return np.zeros(len(self.ids), dtype=np.int64) if Problem(self.task).takes_step else None

    def count_steps(self, k: int) -> int:
        """The `step` for a `training_step` of the k-th node."""
        return 0 if self.completed_steps is None else int(self.completed_steps[k])

    @cached_property
    def non_torch_rngs(self) -> NonTorchRngs:
        """The generators of numpy.random and random for the user's model and loss."""
        return NonTorchRngs()

    @cached_property
    def clipping(self) -> NormClipping:
        """Limits the norm of what the optimizers receive."""
        return NormClipping(self.config.clip_grad_norm)

    @cached_property
    def trace_watch(self) -> TraceWatch:
        """When traced functions are compared with direct calls."""
        return TraceWatch(has_other_code=self.config.has_other_code, is_watched=self.config.watches_traces)

    def borrow_rngs(self) -> AbstractContextManager[object]:
        """The context for :meth:`seed_late_draws`. A seed lasts until the next seed or the outermost exit."""
        return self.non_torch_rngs if self.config.user_code else nullcontext()

    def seed_late_draws(self, k: int) -> None:
        """Seeds numpy.random and random for the k-th node, since the user's code may begin to draw at any step."""
        if self.config.user_code:
            self.non_torch_rngs.seed(draw_seed(self.streams.of(LATE_DRAWS, k)))

    @cached_property
    def loss_fn(self) -> Callable[[Any, torch.Tensor], torch.Tensor]:
        """The training loss."""
        return self.config.loss or self.task.loss_fn

    @cached_property
    def regularizer(self) -> Callable[[nn.Module], torch.Tensor] | None:
        """The task's `regularizer` (model -> penalty), or None."""
        return Problem(self.task).regularizer

    @cached_property
    def noise(self) -> Any:
        """The task's `gradient_noise` ((generator, gradient) -> noise), or None."""
        return Problem(self.task).gradient_noise

    @cached_property
    def loss_is_mean(self) -> bool:
        """See :func:`~gossipsim.engines.accumulation.is_mean_over_samples`."""
        return is_mean_over_samples(self.task, self.train.labels)

    @cached_property
    def has_fixed_batches(self) -> bool:
        """Whether every batch of a node is its whole, unchanged shard. Engines then cache the batch."""
        config = self.config
        if config.plain_loop or config.has_loaders:  # the user's code may return different samples each time
            return False
        return config.batch_size is None and config.augment is None

    @cached_property
    def augment(self) -> Augmentation:
        """The augmentation of the batches."""
        return Augmentation.of(self.config.augment)

    @cached_property
    def reader(self) -> BatchReader:
        """Reads the batches of :meth:`load_next_batch`."""
        config = self.config
        return BatchReader(self.task, self.train, self.batches, self.streams, config.accumulate, config.fork_problem)

    def count_samples(self, k: int, inputs: torch.Tensor | None) -> int:
        """The batch size of the k-th node, ignoring samples that an augmentation adds or removes."""
        is_in_epoch = self.batches.min_last_batch is not None  # the last batch of a local epoch can be short
        is_counted = self.config.augment is None or (is_in_epoch and not self.augment.custom)
        if inputs is None or not is_counted:
            return int(self.batches.sizes[k])
        return len(inputs)

    def add_noise(self, rows: Iterable[int], gradients: Iterable[torch.Tensor]) -> None:
        """Adds the task's noise, if it has any, to the gradient (d,) of each of these nodes."""
        if self.noise is not None:
            for k, gradient in zip(rows, gradients, strict=True):
                gradient.add_(self.noise(self.streams.of("noise", k), gradient))

    def load_batch(self, index: torch.Tensor, k: int) -> tuple[torch.Tensor, torch.Tensor]:
        """The augmented batch of the k-th node with these samples."""
        # The stream is created only if reading draws from it. A checkpoint stores every stream that exists.
        inputs, targets = self.train.read_batch(index, lambda: self.streams.of("samples", k))
        return self.augment_batch(inputs, targets, k)

    def load_next_batch(self, k: int) -> tuple[torch.Tensor, torch.Tensor]:
        """The next augmented batch of the k-th node."""
        inputs, targets = self.reader.read_next(k)
        return self.augment_batch(inputs, targets, k)

    def augment_batch(self, inputs: torch.Tensor, targets: torch.Tensor, k: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Applies the augmentation with the random streams of the k-th node."""
        if not self.augment.steps or Problem(self.task).loads_batches:  # see `load_training_batch`
            return inputs, targets
        if not self.augment.custom:
            return self.augment(inputs, targets, self.task.num_classes, self.streams.of("augment", k))
        # The user's augmentation may ignore the stream that it gets, and draw from global generators.
        with redirect_all_rngs(self.streams.of("global augment", k)):
            return self.augment(inputs, targets, self.task.num_classes, self.streams.of("augment", k))


def try_forward_pass(task: Any, model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> None:
    """The pass of :func:`compute_loss` for a check, without the loss."""
    if Problem(task).loads_batches:
        task.try_forward_pass(model, inputs.cpu(), int(targets[0]))
    else:
        model(inputs)


def load_training_batch(
    task: Any, augment: Augmentation, index: torch.Tensor, seed: int, device: torch.device, drawn: Any = None
) -> Any:
    """The augmented batch of a task that loads its batches. The seed decides all draws, so every pass sees the same.

    Args:
        drawn: The samples, if a worker has loaded them.
    """
    batch = task.draw(index.cpu(), seed) if drawn is None else drawn
    if device.type != "cpu":
        batch = convert_batch(batch, device, None)
    if not augment.steps:
        return batch
    with redirect_all_rngs(generator(seed, None, "global augment")) if augment.custom else nullcontext():
        return augment.transform_loaded(batch, task.num_classes, generator(seed, None, "augment"))


def compute_loss(
    task: Any,
    loss_fn: Callable[..., Any] | None,
    model: nn.Module,
    inputs: torch.Tensor,
    targets: torch.Tensor,
    augment: Augmentation = NO_AUGMENTATION,
    drawn: Any = None,
) -> torch.Tensor:
    """The loss on a batch from :meth:`~gossipsim.data.splits.Split.read_batch`. `loss_fn` overrides the task's loss.

    Args:
        augment, drawn: Only for a task that loads its batches; see :func:`load_training_batch`.
    """
    if Problem(task).loads_batches:
        # The inputs are only the indices of the samples, and the targets are the seeds of their transforms.
        seed = int(targets[0])
        batch = load_training_batch(task, augment, inputs, seed, next(model.parameters()).device, drawn)
        return cast(torch.Tensor, task.batch_loss(model, inputs.cpu(), seed, batch))
    loss_fn = loss_fn or task.loss_fn
    return cast(torch.Tensor, loss_fn(model(inputs), targets))


def fill_learning_rates(
    optimizer: torch.optim.Optimizer, parameters: Sequence[torch.Tensor], views: Sequence[torch.Tensor]
) -> set[float]:
    """Fills each parameter's view with its current learning rate; 0 if it has none. Returns the rates written."""
    rates = {id(p): float(group.get("lr", 0)) for group in optimizer.param_groups for p in group["params"]}
    written = set()
    for p, view in zip(parameters, views, strict=True):
        rate = rates.get(id(p), 0.0)
        view.fill_(rate)
        if view.numel():
            written.add(rate)
    return written
