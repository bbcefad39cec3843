"""What a process has for the nodes that it hosts: their rows, data, random streams, engine and optimizers.

`nodes` is one object, so that a strategy's calls need no forwarding. Each of its classes adds one job to the previous:

    HostedNodes      holds the models
    SteppingNodes    counts their steps, and knows which nodes take part
    ResumableNodes   saves and restores both
    Nodes            offers the operations of strategies
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING

import torch

from gossipsim.compression import Compressor, Shapes
from gossipsim.data.columns import Pair
from gossipsim.data.problem import Problem
from gossipsim.engines.base import Engine, EngineContext, Finiteness
from gossipsim.engines.layout import RowLayout, allocate_zero_rows
from gossipsim.engines.node import (
    COMMON,
    Node,
    NodeConfig,
    Streams,
    has_train_eval_modes,
)
from gossipsim.engines.supervisor import Choice, EngineSupervisor
from gossipsim.mixing.messages import Compression, Encoder
from gossipsim.nodes.buffers import find_changing_buffers, list_running_statistics, view_as_real
from gossipsim.nodes.kept import KeptState
from gossipsim.nodes.records import Records
from gossipsim.world import World

if TYPE_CHECKING:
    from gossipsim.engines.fast import CompiledModel
    from gossipsim.nodes.oracles import Oracles
    from gossipsim.optim.constraints import ConstraintSet
    from gossipsim.tasks.task import Task


class HostedNodes:
    """The models, optimizers, shards and random streams of the nodes that this process hosts.

    Args:
        shards: Index tensors into the training set, for the hosted nodes in order.
        train: (inputs, targets) of the whole training set, on the world's device.
        streams: IDs of the nodes whose random streams the hosted nodes use. Default: their own.
        engine: Builds the engine. Default: the one that :mod:`gossipsim.engines.selection` selects for the recipe.

    Attributes:
        records: The values of `record` that no evaluation has read yet.
        template: A model that belongs to no node.
        batches: The nodes' data order.
        reader: Reads their batches.
        streams: The nodes' random streams.
        encoder: Compresses messages.
        finiteness: The first non-finite step of each node.
        used: The operations that the strategy has called, among those that give a setting its effect.
    """

    PARAMETERS = ""  # the name of X among the rows of state

    def __init__(
        self,
        world: World,
        task: Task,
        recipe: NodeConfig,
        shards: list[torch.Tensor],
        train: Pair | None,
        streams: Sequence[int] | None = None,
        engine: Callable[[EngineContext], Engine] | None = None,
    ) -> None:
        self.world = world
        self.task = task
        self.recipe = recipe
        self.ids = world.hosted

        # The rows. Engines make the parameters of their models views into them.
        self.template = recipe.initial_model(0, world.device)
        self.layout = RowLayout(self.template)
        self._rows = allocate_zero_rows(len(self.ids), self.layout.d, recipe.dtype, world.device)

        # Data order and random streams are keyed by node, so they do not depend on the process that hosts it.
        keys = list(self.ids if streams is None else streams)
        self._keys = None if streams is None else keys
        self._shard_sizes = torch.tensor([len(shard) for shard in shards], dtype=torch.float64).unsqueeze(1)
        split = Problem(task).make_train_split(train)
        self.batches = recipe.order(shards, recipe.batch_size, recipe.seed, keys)
        self.streams = Streams(recipe.seed, keys, world.device)
        self.finiteness = Finiteness(len(self.ids))
        context = EngineContext(
            self.ids, keys, task, recipe, self.layout, self._rows, split, self.batches, self.streams, self.finiteness
        )
        self._context = context
        self.reader = context.reader

        # The supervisor holds the engine, and replaces it if the run does something that it does not support.
        if engine is None:
            # Selection imports all engines, which nodes with a given engine do not need.
            from gossipsim.engines.selection import supervise_selected_engine

            self._supervisor = supervise_selected_engine(context, world, shards)
        else:
            given = engine(context)
            self._supervisor = EngineSupervisor(context, world, partial(Choice, given, given.name, "given"), given.name)

        # What the strategy leaves here.
        self._kept = KeptState(self._rows)
        self.used: set[str] = set()
        self.records = Records()
        self.encoder = Encoder(world)

    def __len__(self) -> int:
        return len(self.ids)

    def __iter__(self) -> Iterator[Node]:
        """The individual nodes; with the engine "auto", this switches to the loop if necessary."""
        self._supervisor.require_individual_nodes()
        self.engine.separate_nodes("the strategy uses single nodes")
        return iter(self.engine)

    def holds_anywhere(self, condition: bool) -> bool:
        """Whether a condition holds on any process that hosts a node. Collective."""
        return bool(self.world.share_numbers(torch.full((len(self), 1), condition)).any())

    # The rows

    @property
    def X(self) -> torch.Tensor:  # noqa: N802  the field's name for a matrix
        """The hosted rows (n, d). The models' parameters are views into them."""
        return self._rows

    @X.setter
    def X(self, value: torch.Tensor) -> None:  # noqa: N802
        if value is not self._rows:  # `nodes.X += ...` is in place and calls this too
            raise ValueError("nodes.X holds the models' parameters: write `nodes.X[:] = ...`, not `nodes.X = ...`")

    @property
    def shapes(self) -> Shapes:
        """The shapes of the parameters in a row."""
        return self.layout.shapes

    @property
    def has_state(self) -> bool:
        """Whether the strategy has asked for rows of state or for a server's vector."""
        return bool(self._kept.rows or self._kept.server)

    def get_named_rows(self) -> dict[str, torch.Tensor]:
        """X and the strategy's rows of state, by name."""
        return {self.PARAMETERS: self.X} | self._kept.rows

    def make_compression(self, compressor: Compressor, shapes: Shapes | None = None) -> Compression:
        """Applies a compressor with the nodes' random streams. `shapes` defaults to those of all parameters."""
        purpose = COMMON if getattr(compressor, "common", False) else "compression"
        if shapes is None:
            shapes = self.layout.shapes
        return Compression(compressor, self.encoder, shapes, partial(self.streams.of, purpose))

    @contextmanager
    def at_averages(self) -> Iterator[None]:
        """A context in which the rows are the points to evaluate and store.

        They differ from the training points for optimizers with `train()` and `eval()`, which average their iterates.
        """
        averaging = [optimizer for optimizer in self.engine.optimizers if has_train_eval_modes(optimizer)]
        if not averaging:
            yield
            return
        training_rows = self.X.clone()
        try:
            for optimizer in averaging:
                optimizer.eval()  # type: ignore[attr-defined]
            yield
        finally:
            for optimizer in averaging:
                optimizer.train()  # type: ignore[attr-defined]
            self.X[:] = training_rows  # exactly, so that evaluations do not change the run

    # The buffers that travel with a model

    @cached_property
    def shared_buffers(self) -> list[str]:
        """The names of the buffers that travel with a model. It may be replaced before the strategy's `init`.

        Its first use is collective.
        """
        users_model = self.engine.get_users_model()
        if users_model is not None:  # there are no samples for a trial
            return list_running_statistics(users_model)
        return find_changing_buffers(self._context, self.template, self.world)

    @property
    def buffer_width(self) -> int:
        """The number of entries of :attr:`shared_buffers`."""
        return sum(view_as_real(value).numel() for value in self._list_shared_buffers())

    @property
    def buffer_bytes(self) -> int:
        """The size of :attr:`shared_buffers` in a message."""
        return sum(value.nbytes for value in self._list_shared_buffers())

    def _list_shared_buffers(self) -> list[torch.Tensor]:
        model = self.engine.get_users_model()
        if model is None:
            model = self.template
        return [model.get_buffer(name) for name in self.shared_buffers]

    # The engine and the optimizers

    @property
    def batch_size(self) -> int | None:
        """Samples per node and step; None if a batch is the node's whole shard."""
        return self.recipe.batch_size

    @property
    def sets(self) -> Sequence[ConstraintSet | None]:
        """The feasible set of each parameter; None for one without."""
        self.used.add("sets")
        return self.oracles.sets

    @property
    def has_given_step_size(self) -> bool:
        """Whether the user has chosen the step size of Frank-Wolfe, even if it equals the default."""
        return self.oracles.step_rule is not None and (self.recipe.names_step_size or not self.oracles.has_default_rule)

    @property
    def engine(self) -> Engine:
        """Computes gradients and steps. With "auto", the loop can replace it during the run."""
        return self._supervisor.engine

    @property
    def engine_choice(self) -> str:
        """The name of the current engine, and why it was selected."""
        return self._supervisor.description

    @property
    def compiled(self) -> CompiledModel | None:
        """The model as machine code if the engine uses that, otherwise None."""
        return self._supervisor.compiled

    @property
    def gradient_evals(self) -> int:
        """Gradients evaluated here so far."""
        return self.engine.gradient_evals

    @cached_property
    def template_optimizer(self) -> torch.optim.Optimizer:
        """An optimizer of the template, which never steps."""
        return self.recipe.optimizer(self.template)[0]

    @cached_property
    def oracles(self) -> Oracles:
        """The feasible sets and the regularizer of the problem."""
        from gossipsim.nodes.oracles import Oracles  # imports all optimizers and feasible sets

        return Oracles(self.task, self.template, self.template_optimizer)

    def losses(self) -> torch.Tensor:
        """See :meth:`Engine.losses`."""
        return self.engine.losses()

    def epsilon(self) -> float:
        """The largest privacy loss of any node so far. Only with `recipe.privacy`. Collective."""
        spent = self.world.all_gather(self.engine.privacy_spent(), self.world.nodes)
        assert self.recipe.privacy is not None
        return self.recipe.privacy.epsilon(spent.tolist())

    def state_bytes(self) -> tuple[int, int]:
        """Size of the algorithm's state and of the hosted optimizers' state, in bytes."""
        algorithm_bytes = sum(rows.nbytes for rows in (*self._kept.rows.values(), *self._kept.server.values()))
        outer_optimizers = [outer.optimizer for outer in self._kept.node_optimizers + self._kept.server_optimizers]
        optimizer_bytes = 0
        for optimizer in (*self.engine.optimizers, *outer_optimizers):
            for state in optimizer.state.values():
                tensors = [value for value in state.values() if isinstance(value, torch.Tensor)]
                optimizer_bytes += sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        return algorithm_bytes, optimizer_bytes
