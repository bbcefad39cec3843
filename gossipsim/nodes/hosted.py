"""What a process has for the nodes that it hosts: their rows, data, random streams, engine and optimizers."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING

import torch

from gossipsim.data.columns import Pair
from gossipsim.data.problem import Problem
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.finiteness import Finiteness
from gossipsim.engines.layout import RowLayout, allocate_zero_rows, list_trainable_parameters
from gossipsim.engines.node import Node, NodeConfig, Streams
from gossipsim.engines.optimizer_state import (
    clear_optimizer,
    has_train_eval_modes,
    renew_optimizer,
    starts_without_state,
)
from gossipsim.engines.supervisor import Choice, EngineSupervisor
from gossipsim.nodes.buffers import fill_buffers, find_changing_buffers, list_running_statistics, view_as_real
from gossipsim.utils.equal_work import share_equal_work
from gossipsim.utils.streams import seeded, stream_key
from gossipsim.world import World

if TYPE_CHECKING:
    from gossipsim.nodes.oracles import Oracles
    from gossipsim.tasks.task import Task


class HostedModels:
    """The models of the nodes that this process hosts, with their optimizers. It knows nothing of steps and rounds.

    Args:
        shards: Index tensors into the training set, for the hosted nodes in order.
        train: (inputs, targets) of the whole training set, on the world's device.
        streams: IDs of the nodes whose random streams the hosted nodes use. Default: their own.
        engine: Builds the engine. Default: the one that :mod:`gossipsim.engines.selection` selects for the config.

    Attributes:
        template: A model that belongs to no node.
        context: The rows, data and random streams, as engines see them.
        supervisor: Holds the engine, and replaces it if the run does something that it does not support.
    """

    def __init__(
        self,
        world: World,
        task: Task,
        config: NodeConfig,
        shards: list[torch.Tensor],
        train: Pair | None,
        streams: Sequence[int] | None = None,
        engine: Callable[[EngineContext], Engine] | None = None,
    ) -> None:
        self.world = world
        self.config = config
        ids = world.hosted

        # The rows. Engines make the parameters of their models views into them.
        self.template = config.initial_model(0, world.device)
        layout = RowLayout(self.template)
        X = _allocate_models(len(ids), layout.d, config.dtype, world.device)

        # Data order and random streams are keyed by node, so they do not depend on the process that hosts it.
        keys = list(ids if streams is None else streams)
        split = Problem(task).make_train_split(train)
        batches = config.order(shards, config.batch_size, config.seed, keys)
        generators = Streams(config.seed, keys, world.device)
        context = EngineContext(ids, keys, task, config, layout, X, split, batches, generators, Finiteness(len(ids)))
        self.context = context
        self.reader = context.reader

        if engine is None:
            # Selection imports all engines, which nodes with a given engine do not need.
            from gossipsim.engines.selection import supervise_selected_engine

            self.supervisor = supervise_selected_engine(context, world, shards)
        else:
            given = engine(context)
            self.supervisor = EngineSupervisor(context, world, partial(Choice, given, given.name, "given"), given.name)

    @property
    def engine(self) -> Engine:
        """Computes gradients and steps. With "auto", the loop can replace it during the run."""
        return self.supervisor.engine

    def iterate_nodes(self) -> Iterator[Node]:
        """The individual nodes; with the engine "auto", this switches to the loop if necessary."""
        self.supervisor.require_individual_nodes()
        self.engine.separate_nodes("the strategy uses single nodes")
        return iter(self.engine)

    def compute_epsilon(self) -> float:
        """The largest privacy loss of any node so far. Only with `config.privacy`. Collective."""
        spent = self.world.all_gather(self.engine.privacy_spent(), self.world.nodes)
        assert self.config.privacy is not None
        return self.config.privacy.epsilon(spent.tolist())

    @cached_property
    def shared_buffers(self) -> list[str]:
        """The names of the buffers that travel with a model. It may be replaced before the strategy's `init`.

        Its first use is collective.
        """
        users_model = self.engine.get_users_model()
        if users_model is not None:  # there are no samples for a trial
            return list_running_statistics(users_model)
        return find_changing_buffers(self.context, self.template, self.world)

    @property
    def buffer_sizes(self) -> list[int]:
        """The number of entries of each of :attr:`shared_buffers` in a message."""
        return [view_as_real(value).numel() for value in self._initial_buffers]

    @property
    def buffer_width(self) -> int:
        return sum(self.buffer_sizes)

    @property
    def buffer_bytes(self) -> int:
        """The size of :attr:`shared_buffers` in a message."""
        return sum(value.nbytes for value in self._initial_buffers)

    def write_model_buffers(self, B: torch.Tensor, k: int, model: torch.nn.Module) -> None:
        """Sets the :attr:`shared_buffers` of the k-th node's model to its row of B (n, b)."""
        if self.shared_buffers:
            fill_buffers(
                [list(map(model.get_buffer, self.shared_buffers))], self.buffer_sizes, B[k : k + 1], self.context.X
            )

    @cached_property
    def _initial_buffers(self) -> list[torch.Tensor]:
        """The shapes and types of the shared buffers. Those of the model can change in training or in an evaluation."""
        model = self.engine.get_users_model()
        if model is None:
            model = self.template
        return [torch.empty_like(model.get_buffer(name), device="meta") for name in self.shared_buffers]

    @cached_property
    def template_optimizer(self) -> torch.optim.Optimizer:
        """An optimizer of the template, which never steps."""
        return self.config.optimizer(self.template)[0]

    @cached_property
    def oracles(self) -> Oracles:
        """The feasible sets and the regularizer of the problem."""
        from gossipsim.nodes.oracles import Oracles  # imports all optimizers and feasible sets

        return Oracles(self.context.task, self.template, self.template_optimizer, self.context.guard)

    @property
    def has_given_step_size(self) -> bool:
        """Whether the user has chosen the step size of Frank-Wolfe, even if it equals the default."""
        return self.oracles.step_rule is not None and (self.config.names_step_size or not self.oracles.has_default_rule)

    @cached_property
    def averages_iterates(self) -> bool:
        return any(map(has_train_eval_modes, self.engine.optimizers))

    @contextmanager
    def at_averages(self) -> Iterator[None]:
        """A context in which the rows are the points to evaluate and store.

        They differ from the training points for optimizers with `train()` and `eval()`, which average their iterates.
        """
        if not self.averages_iterates:
            yield
            return
        averaging = self.engine.optimizers
        training_rows = self.context.X.clone()
        try:
            for optimizer in averaging:
                optimizer.eval()  # type: ignore[attr-defined]
            yield
        finally:
            for optimizer in averaging:
                optimizer.train()  # type: ignore[attr-defined]
            self.context.X[:] = training_rows  # exactly, so that evaluations do not change the run

    def share_factorizations(self, G: torch.Tensor) -> AbstractContextManager[object]:
        """A context in which the nodes factorize equal matrices once, if their directions look equal."""
        if len(G) < 2 or not G.is_cpu or not getattr(self.template_optimizer, "lmo_based", False):
            return nullcontext()
        # A few entries are enough, since each matrix is compared before its result is reused.
        return share_equal_work(G.shape[1]) if torch.equal(G[0, -16:], G[-1, -16:]) else nullcontext()

    def step_schedulers(self, step: int) -> None:
        """Steps every node's lr_scheduler. Ignores torch's warning for nodes that have not taken part yet."""
        if not self.engine.schedulers:
            return
        with warnings.catch_warnings(), self.context.borrow_rngs():
            warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before", UserWarning)
            for scheduler in self.engine.schedulers:
                if self.config.user_code:  # all nodes get the same numbers, since they may share one scheduler
                    self.context.non_torch_rngs.seed(stream_key(self.config.seed, None, "schedule")[0] + step)
                scheduler.step()

    def reset_optimizers(self, rows: Sequence[int], round_: int) -> None:
        """Gives these nodes the state of a new optimizer."""
        if self.engine.get_users_model() is None and not starts_without_state(self.template_optimizer):
            # The user's optimizer may fill its state when it is built, and fail with an empty one.
            self._rebuild_optimizers(rows, round_)
        elif self.engine.shares_models:  # all nodes take part
            for optimizer in self.engine.optimizers:
                clear_optimizer(optimizer)
        else:
            for k in rows:
                clear_optimizer(self.engine.optimizers[k])

    def _rebuild_optimizers(self, rows: Sequence[int], round_: int) -> None:
        """Gives these nodes the states of optimizers that are built at their rows. Hooks and schedulers stay."""
        context = self.context
        nodes = list(self.iterate_nodes())
        for k in rows:
            model = self.config.initial_model(context.keys[k], context.X.device)
            for p, view in zip(list_trainable_parameters(model), context.layout.views(context.X[k]), strict=True):
                p.data.copy_(view)
            with seeded(self.config.seed, context.keys[k], f"optimizer {round_}"):
                renew_optimizer(nodes[k].optimizer, self.config.optimizer(model)[0])


def _allocate_models(count: int, parameters: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """The rows. An error of the allocator keeps its type, and gains the size and the remedies."""
    try:
        return allocate_zero_rows(count, parameters, dtype, device)
    except (RuntimeError, MemoryError) as error:
        if isinstance(error, MemoryError) or "memory" in str(error):
            error.args = (
                f"the models of {count:,} nodes with {parameters:,} parameters each need "
                f"{count * parameters * dtype.itemsize / 1e9:,.1f} GB, which this process cannot allocate; an idle "
                "client holds a model, too, and momentum needs as much again; use fewer nodes or a smaller model, "
                f"freeze layers or use LoRA, or divide the nodes among machines with torchrun\n{error}",
            )
        raise
