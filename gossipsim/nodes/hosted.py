"""The state behind `nodes`: what a process keeps for the nodes that it hosts, and how that is saved.

The trainer uses these members. The operations of strategies are in :mod:`gossipsim.nodes.nodes`. Three objects do the
work: the engine computes, the step clock counts, and the step's sample keeps batches and random draws consistent.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.compression import Compressor, Shapes
from gossipsim.data.columns import Pair
from gossipsim.data.problem import Problem
from gossipsim.engines.base import Engine, EngineContext, Finiteness
from gossipsim.engines.layout import RowLayout, allocate_zero_rows, list_trainable_parameters
from gossipsim.engines.node import (
    COMMON,
    Node,
    NodeConfig,
    RowOptimizer,
    Streams,
    has_train_eval_modes,
    needs_closure,
    renew_optimizer,
)
from gossipsim.engines.queries import Data
from gossipsim.engines.supervisor import Choice, EngineSupervisor
from gossipsim.mixing.messages import Compression, Encoder
from gossipsim.network import Clock, Mask
from gossipsim.nodes.buffers import find_changing_buffers, list_running_statistics, view_as_real
from gossipsim.nodes.objective import ObjectiveOracles, WorkMeter
from gossipsim.nodes.records import Records
from gossipsim.nodes.sample import StepSample
from gossipsim.nodes.step_clock import Phase, StepClock
from gossipsim.utils.streams import seeded, stream_key
from gossipsim.utils.trees import Tree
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
        step_clock: Counts the steps and rounds.
        records: The values of `record` that no evaluation has read yet.
        sample: The batches and random draws of the current step.
        objective: Checks and counts the calls of `loss` and `hvp`.
        template: A model that belongs to no node.
        batches: The nodes' data order.
        reader: Reads their batches.
        streams: The nodes' random streams.
        encoder: Compresses messages.
        finiteness: The first non-finite step of each node.
        oracle_calls: Calls of `lmo` and of `prox` by each hosted node, one per parameter: (n, 2).
        oracle_requests: Calls of all oracles by the strategy in this process, since the run has started or resumed.
        used: The operations that the strategy has called, among those that give a setting its effect.
        keeps_loss: Hook: whether the loss of the given step will be read. Reading a loss makes a GPU wait.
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

        # Steps, and what they cost.
        self.step_clock = StepClock()
        self.sample = StepSample(context, self._supervisor)
        self.objective = ObjectiveOracles(context, world)
        self.oracle_calls = np.zeros((len(self.ids), 2), dtype=np.int64)
        self.oracle_requests = 0
        self.used: set[str] = set()
        self._has_gradient = Problem(task).has_gradient
        self.keeps_loss: Callable[[int], bool] = lambda _: True
        self._work: WorkMeter | None = None

        # Usually all nodes take part. These two objects then stand for them, which a test of identity recognizes.
        self._all_acting = np.ones(world.nodes, dtype=bool)
        self._all_rows = range(len(self.ids))
        self.acting: Mask = self._all_acting

        # What the strategy keeps.
        self._state: dict[str, torch.Tensor] = {}
        self._server: dict[str, torch.Tensor] = {}
        self._node_optimizers: list[RowOptimizer] = []
        self._server_optimizers: list[RowOptimizer] = []
        self.records = Records()
        self.encoder = Encoder(world)

    def __len__(self) -> int:
        return len(self.ids)

    def __iter__(self) -> Iterator[Node]:
        """The individual nodes; with the engine "auto", this switches to the loop if necessary."""
        self._supervisor.require_individual_nodes()
        self.engine.separate_nodes("the strategy uses single nodes")
        return iter(self.engine)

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
        return bool(self._state or self._server)

    def get_named_rows(self) -> dict[str, torch.Tensor]:
        """X and the strategy's rows of state, by name."""
        return {self.PARAMETERS: self.X} | self._state

    def _add_rows(self, name: str, width: int, dtype: torch.dtype) -> None:
        self._state[name] = allocate_zero_rows(len(self), width, dtype, self.X.device)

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

    # Steps

    @property
    def step(self) -> int:
        """Local steps per node so far."""
        return self.step_clock.step

    @step.setter
    def step(self, step: int) -> None:
        self.step_clock.step = step

    @property
    def round(self) -> int:
        """The number of the current round, from 0."""
        return self.step_clock.round

    @round.setter  # noqa: A003  the property, not the built-in
    def round(self, number: int) -> None:
        self.step_clock.round = number

    @property
    def between_steps(self) -> Callable[[], None]:
        """The hook :attr:`StepClock.between_steps`."""
        return self.step_clock.between_steps

    @between_steps.setter
    def between_steps(self, hook: Callable[[], None]) -> None:
        self.step_clock.between_steps = hook

    @property
    def has_applied(self) -> bool:
        """Whether the optimizers have stepped since these nodes were created."""
        return self.step_clock.has_applied

    @property
    def has_open_step(self) -> bool:
        """Whether a gradient or an oracle has been evaluated since the last step."""
        return self.step_clock.phase in (Phase.OPEN, Phase.CLOSING)

    def charge_work_to(self, clock: Clock) -> None:
        """Makes the nodes pay for their passes through the model in simulated time. Collective."""
        has_closures = needs_closure(self.template_optimizer)
        self._work = WorkMeter(clock, self._context, self.world, self.objective, has_closures=has_closures)

    def _open_step(self) -> None:
        """Runs before each oracle of a step. The trainer may record here, or end the run."""
        self.step_clock.begin_gradient()
        self._supervisor.check_next_gradient()

    def _count_pass(self, oracle: str, data: Data, *, in_step: bool = True) -> None:
        """Counts a pass of the acting nodes through the model. Asynchronous methods keep their own time."""
        if oracle != "loss" and not self._has_gradient:
            raise ValueError(f"nodes.{oracle}: the functions have no gradient; write them in torch, or pass it as grad")
        self.used.add(oracle)
        self.oracle_requests += 1
        if self._work is not None and not self.step_clock.counts_events:
            self._work.charge(data, self.acting, in_step=in_step)

    def _end_update(self) -> None:
        """Runs after each update of the rows."""
        clock = self.step_clock
        clock.end_update(int(np.count_nonzero(self.acting)))
        self.finiteness.step = clock.step + 1
        if self._work is not None and not clock.counts_events:
            self._work.end_update(self.acting)

    @contextmanager
    def _take_epochs(self, epochs: int) -> Iterator[NDArray[np.int64]]:
        """A context for passes over the shards, which count as one step. Collective.

        Yields the number of batches of all nodes, (N,); 0 for those that do not take part.
        """
        self._supervisor.require_individual_nodes()
        rows = self._list_acting_rows()
        self.batches.min_last_batch = 2 if list_running_statistics(self.template) else 1  # BatchNorm needs two samples
        try:
            counts = torch.zeros(len(self), 1, dtype=torch.float64)
            for k in rows:
                counts[k] = self.batches.begin_passes(k, epochs)
            pricing = nullcontext() if self._work is None else self._work.price_epochs(rows, epochs)
            with self.step_clock.count_as_one_step(), pricing:
                yield self.world.all_gather(counts, self.world.nodes)[:, 0].numpy().astype(np.int64)
        finally:
            self.batches.min_last_batch = None
        self.finiteness.step = self.step + 1

    # The nodes that take part

    def _list_acting_rows(self) -> Sequence[int]:
        """The positions of the hosted nodes that take part."""
        if self.acting is self._all_acting:
            return self._all_rows
        is_acting = self.acting[self.ids.start : self.ids.stop]
        if is_acting.all():
            return self._all_rows
        return [int(k) for k in np.flatnonzero(is_acting)]

    @contextmanager
    def _restrict(self, chosen: Mask, *, events: bool = False) -> Iterator[None]:
        if not chosen.all():  # nodes that share an optimizer can only step together
            self._supervisor.require_individual_nodes()
        was_acting = self.acting
        self.acting = was_acting & chosen
        try:
            with self.step_clock.count_events(int(was_acting.sum()) if events else 0):
                yield
        finally:
            self.acting = was_acting

    @contextmanager
    def without(self, absent: Mask) -> Iterator[None]:
        """A context in which the absent nodes (N,) do nothing. Their rows and state are restored at the end."""
        absent_rows = np.flatnonzero(absent[self.ids.start : self.ids.stop])
        saved = {name: rows[absent_rows].clone() for name, rows in self.get_named_rows().items()}
        try:
            with self._restrict(~absent):
                yield
        finally:
            for name, rows in self.get_named_rows().items():
                rows[absent_rows] = saved.get(name, 0)  # state that this round has created starts at zero

    def holds_anywhere(self, condition: bool) -> bool:
        """Whether a condition holds on any process that hosts a node. Collective."""
        return bool(self.world.share_numbers(torch.full((len(self), 1), condition)).any())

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

    def step_schedulers(self) -> None:
        """Steps every node's lr_scheduler. Ignores torch's warning for nodes that have not taken part yet."""
        if not self.engine.schedulers:
            return
        with warnings.catch_warnings(), self._context.borrow_rngs():
            warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before", UserWarning)
            for scheduler in self.engine.schedulers:
                if self.recipe.user_code:  # all nodes get the same numbers, since they may share one scheduler
                    self._context.non_torch_rngs.seed(stream_key(self.recipe.seed, None, "schedule")[0] + self.step)
                scheduler.step()

    def _rebuild_optimizers(self, rows: Sequence[int]) -> None:
        """Gives these nodes the states of optimizers that are built at their rows. Hooks and schedulers stay."""
        nodes = list(self)
        for k in rows:
            model = self.recipe.initial_model(self._context.keys[k], self.X.device)
            for p, view in zip(list_trainable_parameters(model), self.layout.views(self.X[k]), strict=True):
                p.data.copy_(view)
            with seeded(self.recipe.seed, self._context.keys[k], f"optimizer {self.round}"):
                renew_optimizer(nodes[k].optimizer, self.recipe.optimizer(model)[0])

    def state_bytes(self) -> tuple[int, int]:
        """Size of the algorithm's state and of the hosted optimizers' state, in bytes."""
        algorithm_bytes = sum(rows.nbytes for rows in (*self._state.values(), *self._server.values()))
        outer_optimizers = [outer.optimizer for outer in self._node_optimizers + self._server_optimizers]
        optimizer_bytes = 0
        for optimizer in (*self.engine.optimizers, *outer_optimizers):
            for state in optimizer.state.values():
                tensors = [value for value in state.values() if isinstance(value, torch.Tensor)]
                optimizer_bytes += sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        return algorithm_bytes, optimizer_bytes

    # Checkpoints. The state of a node is stored apart from the shared state, so any number of processes can resume.

    def state_dict(self) -> Tree:
        """The state between two rounds that is identical on every process. Collective."""
        return self.algorithm_state_dict() | dict(self._supervisor.state_dict())

    def algorithm_state_dict(self) -> dict[str, Tree]:
        """The part of :meth:`state_dict` that needs no communication: step counters and the state of a server."""
        return self.step_clock.read_counters() | {
            "server": self._server,
            "server_outer": [optimizer.state_dict() for optimizer in self._server_optimizers],
        }

    def node_states(self) -> list[Tree]:
        """The state of each hosted node between two rounds."""
        trees = [engine_state | self._read_node(k) for k, engine_state in enumerate(self.engine.node_states())]
        for (purpose, k), stream in self.streams.generators.items():
            trees[k]["streams"][purpose] = stream.get_state()
        return trees

    def _read_node(self, k: int) -> dict[str, Tree]:
        tree: dict[str, Tree] = {
            "x": self.X[k],
            "state": {name: rows[k] for name, rows in self._state.items()},
            "pass": int(self.batches.passes[k]),
            "position": int(self.batches.positions[k]),
            "not_finite_since": int(self.finiteness.since[k]),
            "streams": {},
        }

        # Most runs need none of the following entries.
        if self.oracle_calls[k].any():
            tree["oracle_calls"] = self.oracle_calls[k].tolist()
        if records := self.records.read_node(k):
            tree["records"] = records
        if (sample := self.sample.read_node(k)) is not None:
            tree["sample"] = sample
        if self.objective.counts[k].any():
            tree["objective_calls"] = self.objective.counts[k].tolist()
        if self._node_optimizers:
            tree["outer"] = self._node_optimizers[k].state_dict()
        return tree

    def load_state_dict(self, shared: Tree, trees: Sequence[Tree]) -> None:
        """Restores states returned by :meth:`state_dict` and :meth:`node_states`."""
        # The engine comes first: if it is replaced, the new one resets the rows.
        self._supervisor.restore_engine(shared, trees)
        self.step_clock.load_counters(shared)
        self.finiteness.step = self.step + 1

        # In place, because the strategy may hold these tensors since its `init`.
        for name, vector in shared["server"].items():
            if name not in self._server:
                self._server[name] = self.X.new_zeros(len(vector), dtype=vector.dtype)
            self._server[name].copy_(vector)
        for optimizer, tree in zip(self._server_optimizers, shared.get("server_outer", []), strict=True):
            optimizer.load_state_dict(tree)

        self.records.load_nodes([tree.get("records", {}) for tree in trees])
        self.sample.load_nodes([tree.get("sample") for tree in trees])
        self.streams.generators.clear()
        for k, tree in enumerate(trees):
            self._load_node(k, tree)
        self._supervisor.load_node_states(trees)
        self.batches.go_to([tree["pass"] for tree in trees], [tree["position"] for tree in trees])

    def _load_node(self, k: int, tree: Tree) -> None:
        self.X[k] = tree["x"]
        for name, row in tree["state"].items():
            if name not in self._state:
                self._add_rows(name, len(row), row.dtype)
            self._state[name][k] = row
        for purpose, state in tree["streams"].items():
            self.streams.of(purpose, k).set_state(state)
        self.finiteness.since[k] = tree["not_finite_since"]
        self.oracle_calls[k] = tree.get("oracle_calls", 0)
        self.objective.counts[k] = tree.get("objective_calls", 0)
        if self._node_optimizers:
            self._node_optimizers[k].load_state_dict(tree["outer"])
