"""The nodes that a process hosts: models, optimizers, shards and random streams.

`X` (n, d) holds the parameters of the n hosted nodes, one contiguous row per node. The parameters of node k's model are
views into row k, so an in-place update by its optimizer changes the row, and neighbors receive that row. Assign in
place (`nodes.X[:] = ...`).
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from gossipsim.compression import Compressor, Shapes, compress
from gossipsim.engines.base import EngineContext, Finiteness
from gossipsim.engines.fast import CompiledEngine, CompiledLoopEngine
from gossipsim.engines.features import GLOBAL_HOOKS, HAS_GLOBAL_HOOKS
from gossipsim.engines.layout import RowLayout, aligned, zero_rows
from gossipsim.engines.loop import LoopEngine, PrivateLoopEngine
from gossipsim.engines.node import COMMON, MakeOptimizer, Node, NodeConfig, RowOptimizer, Streams, averages
from gossipsim.engines.selection import Choice, Placeholder, get_requested_engine, refusal, select_engine
from gossipsim.engines.stacked.engine import UNEQUAL_BATCHES, StackedEngine
from gossipsim.engines.stacked.tensor import Unstackable
from gossipsim.mixing import Compressed, row_bytes
from gossipsim.network import Mask
from gossipsim.tasks.task import Task
from gossipsim.utils.streams import draws
from gossipsim.utils.trees import Tree
from gossipsim.world import World


class Nodes:
    """The nodes that this process hosts, and the verbs `grad` and `apply`.

    Args:
        shards: Index tensors into the training set, for the hosted nodes in order.
        train: (inputs, targets) of the whole training set, on the world's device.
        streams: IDs of the nodes whose random streams the hosted nodes use. Default: their own.

    Attributes:
        X: Rows (n, d).
        step: Optimizer steps per node so far.
        template: A model that belongs to no node.
        batches: The nodes' data order.
        streams: The nodes' random streams.
        finiteness: The first non-finite step of each node.
        engine: Computes gradients and steps.
        compiled: The model as machine code if the engine uses that, otherwise None.
        acting: Mask (N,) of the nodes that take part at present, on all processes; see :meth:`only`.
        keeps_loss: Hook: whether the loss of the given step will be read.
        between_steps: Hook that runs before the first gradient after a step. The trainer records there, and raises
            :class:`OutOfSteps` after the last step.
        computing: Hook that runs before the first gradient of a step, with the mask (N,) of the nodes that compute it.
        worked: Hook that runs after a step, with the mask (N,) of the nodes that took it. Neither of these hooks runs
            within :meth:`only` with `events`.
    """

    def __init__(
        self,
        world: World,
        task: Task,
        recipe: NodeConfig,
        shards: list[torch.Tensor],
        train: tuple[torch.Tensor, torch.Tensor],
        streams: Sequence[int] | None = None,
    ) -> None:
        self.world, self.task, self.recipe, self.ids = world, task, recipe, world.hosted
        self.template = recipe.initial_model(0, world.device)
        self.layout = RowLayout(self.template)
        self.step = 0
        self.between_steps: Callable[[], None] = lambda: None
        self.computing: Callable[[Mask], None] = lambda _: None
        self.worked: Callable[[Mask], None] = lambda _: None
        self.keeps_loss: Callable[[int], bool] = lambda _: True
        self.acting: Mask = np.ones(world.nodes, dtype=bool)
        self._everyone, self._all_rows = self.acting, range(len(self.ids))
        self._state: dict[str, torch.Tensor] = {}
        self._server: dict[str, torch.Tensor] = {}
        self._outer: list[RowOptimizer] = []
        self._server_outer: list[RowOptimizer] = []
        self._unseen_step = self._begun = False
        self._events = self._events_per_step = 0  # 0: steps are not counted by events
        self._keys = None if streams is None else list(streams)
        self._shard_sizes = torch.tensor([len(shard) for shard in shards], dtype=torch.float64).unsqueeze(1)
        keys = list(self.ids) if self._keys is None else self._keys
        self._rows = zero_rows(len(self.ids), self.layout.d, recipe.dtype, world.device)
        hosted = EngineContext(
            self.ids,
            keys,
            task,
            recipe,
            self.layout,
            self._rows,
            train,
            recipe.order(shards, recipe.batch_size, recipe.seed, keys),
            Streams(recipe.seed, keys, world.device),
            Finiteness(len(self.ids)),
        )
        self.batches, self.streams, self.finiteness = hosted.batches, hosted.streams, hosted.finiteness
        self._select_engine = partial(select_engine, hosted, shards, world)
        self._hosted = hosted
        self._switch: str | None = None  # why and when the run has switched to the loop
        self._use_engine(self._select_engine())

    @property
    def engine_choice(self) -> str:
        """The name of the current engine, and why it was selected."""
        exception = (
            self.engine.autograd_reason if isinstance(self.engine, CompiledLoopEngine) and not self._switch else None
        )
        return self._reason if exception is None else f"{self._reason}; autograd if {exception}"

    @property
    def X(self) -> torch.Tensor:  # noqa: N802  the field's name for a matrix
        """The hosted rows (n, d). The models' parameters are views into them."""
        return self._rows

    @X.setter
    def X(self, value: torch.Tensor) -> None:  # noqa: N802
        if value is not self._rows:  # `nodes.X += ...` is in place and calls this too
            raise ValueError("nodes.X holds the models' parameters: write `nodes.X[:] = ...`, not `nodes.X = ...`")

    def __iter__(self) -> Iterator[Node]:
        """The individual nodes; with the engine "auto", this switches to the loop if necessary."""
        self._need_individual_nodes()
        return iter(self.engine)

    def __len__(self) -> int:
        return len(self.ids)

    @property
    def gradient_evals(self) -> int:
        """Gradients evaluated here so far."""
        return self.engine.gradient_evals

    def rows(self, name: str, width: int | None = None) -> torch.Tensor:
        """State of the algorithm: a named matrix (n, d) like X, or (n, width), initially zero."""
        if name not in self._state:
            columns = self.layout.d if width is None else width
            self._state[name] = zero_rows(len(self), columns, self.X.dtype, self.X.device)
        return self._state[name]

    def server(self, name: str) -> torch.Tensor:
        """State of a server: a named vector (d,), initially zero and identical on every process.

        It belongs to no node, so absent nodes do not affect it.
        """
        if name not in self._server:
            self._server[name] = self.X.new_zeros(self.layout.d)
        return self._server[name]

    def outer_optimizers(self, make: MakeOptimizer, *, server: bool = False) -> Sequence[RowOptimizer]:
        """Additional optimizers, stored like :meth:`rows`: one for each hosted node.

        Args:
            make: Builds the optimizer of a model.
            server: A single one for the :meth:`server` instead.
        """
        kept = self._server_outer if server else self._outer
        kept[:] = [RowOptimizer(copy.deepcopy(self.template), make) for _ in range(1 if server else len(self))]
        return kept

    def state_bytes(self) -> tuple[int, int]:
        """Size of the algorithm's state and of the hosted optimizers' state, in bytes."""
        optimizers = [*self.engine.optimizers, *(one.optimizer for one in self._outer + self._server_outer)]
        entries = [entry for optimizer in optimizers for entry in optimizer.state.values()]
        states = [value for entry in entries for value in entry.values()]
        sizes = [value.numel() * value.element_size() for value in states if isinstance(value, torch.Tensor)]
        kept = [*self._state.values(), *self._server.values()]
        return sum(rows.numel() * rows.element_size() for rows in kept), sum(sizes)

    def uniform(self, purpose: str, index: int) -> np.ndarray[Any, np.dtype[np.float64]]:
        """A random number in [0, 1) for each of all N nodes, (N,), which depends on the seed, `purpose` and `index`.

        Identical on every rank. For random choices of an algorithm, such as participation and pairing.
        """
        numbers = draws(self.recipe.seed, purpose, index).random(self.world.nodes)
        return numbers if self._keys is None else numbers[self._keys]

    def samples(self) -> np.ndarray[Any, np.dtype[np.float64]]:
        """The number of training samples of each of all N nodes, (N,). Collective."""
        sizes: np.ndarray[Any, np.dtype[np.float64]] = self.world.all_gather(self._shard_sizes, self.world.nodes)[
            :, 0
        ].numpy()
        return sizes

    def compress(self, X: torch.Tensor, compressor: Compressor, shapes: Shapes | None = None) -> Compressed:
        """The rows (n, d) as receivers decompress them, and the size of one message.

        Rows of another width, such as push-sum's weight (n, 1), are not compressed.

        Args:
            shapes: Shapes of the parameters in X. Default: those of all parameters.
        """
        if shapes is None and X.shape[1] != self.layout.d:
            return Compressed(X, row_bytes(X))
        shapes = self.layout.shapes if shapes is None else shapes
        rows, X = torch.empty_like(X), aligned(X)
        purpose = COMMON if getattr(compressor, "common", False) else "compression"
        for k in range(len(self)):
            rows[k] = compress(X[k], compressor, shapes, self.streams.of(purpose, k))
        return Compressed(rows, compressor.nbytes(X.shape[1], X.element_size(), shapes))

    @contextmanager
    def only(self, chosen: Mask, *, events: bool = False) -> Iterator[None]:
        """A context in which `grad` and `apply` affect only the chosen nodes.

        The others' gradients are zero, and their rows do not change.

        Args:
            chosen: Mask (N,), identical on every process.
            events: Count a step of k of the n online nodes as k/n of a step, for asynchronous algorithms. By default it
                is a whole step, which the others miss.
        """
        if not chosen.all():
            self._need_individual_nodes()
        before, self.acting = self.acting, self.acting & chosen
        self._events_per_step, counted = int(before.sum()) if events else 0, self._events_per_step
        try:
            yield
        finally:
            self.acting, self._events_per_step = before, counted

    @contextmanager
    def without(self, absent: Mask) -> Iterator[None]:
        """A context in which the absent nodes (N,) do nothing. Their rows and state are restored at the end."""
        gone = np.flatnonzero(absent[self.ids.start : self.ids.stop])
        kept = {name: rows[gone].clone() for name, rows in self._state.items()} | {"": self.X[gone].clone()}
        try:
            with self.only(~absent):
                yield
        finally:
            self.X[gone] = kept.pop("")
            for name, rows in self._state.items():
                rows[gone] = kept.get(name, torch.zeros_like(rows[gone]))

    @contextmanager
    def at_averages(self) -> Iterator[None]:
        """A context in which the rows are the points to evaluate and store.

        They differ from the training points for optimizers with `train()` and `eval()`, which average their iterates.
        """
        switching = [optimizer for optimizer in self.engine.optimizers if averages(optimizer)]
        if not switching:
            yield
            return
        before = self.X.clone()
        try:
            for optimizer in switching:
                optimizer.eval()  # type: ignore[attr-defined]
            yield
        finally:
            for optimizer in switching:
                optimizer.train()  # type: ignore[attr-defined]
            self.X[:] = before  # exactly, so that evaluations do not change the run

    def learning_rates(self) -> torch.Tensor:
        """The current learning rate of each entry of the rows, (n, d). It can differ between parameter groups.

        Raises:
            ValueError: An optimizer has no learning rate, or it is zero.
        """
        rates = torch.zeros_like(self.X)
        self.engine.learning_rates(rates)
        if not (rates > 0).all():
            kind = type(self.engine.optimizers[0]).__name__
            raise ValueError(f"this strategy divides by the learning rate: {kind} must have an `lr` above 0")
        return rates

    def grad(self, at: torch.Tensor | None = None) -> torch.Tensor:
        """One stochastic gradient per hosted node, as a new matrix (n, d).

        The first call after each step draws new batches; further calls reuse them. Entries of parameters that the loss
        does not depend on are zero.

        Args:
            at: Rows (n, d) at which to evaluate. Default: X.
        """
        self._begin()
        rows = self._acting_rows()
        G = torch.empty_like(self.X) if len(rows) == len(self) else torch.zeros_like(self.X)
        keep_losses = self.keeps_loss(self.step + 1)
        self._call_engine(lambda pending: self.engine.gradients(pending, at, G, keep_losses))
        return G

    def grad_on_shards(self) -> torch.Tensor:
        """Like `grad()`, on all samples of each node. Only for strategies that claim `sarah`."""
        self._begin()
        assert isinstance(self.engine, LoopEngine), "claims.sarah selects the engine loop"
        G = torch.zeros_like(self.X)
        self.engine.gradients_on_shards(self._acting_rows(), G)
        return G

    def apply(self, G: torch.Tensor) -> None:
        """Steps each node's own optimizer, with its row of G (n, d) as the gradient.

        As in PyTorch, a parameter without a gradient and its optimizer state do not change. That is one which the
        node's last loss did not depend on, and for which G is zero.

        Raises:
            ValueError: G does not have the shape of X.
        """
        if G.shape != self.X.shape:
            raise ValueError(f"apply: G must be {tuple(self.X.shape)}, a row per hosted node, not {tuple(G.shape)}")
        self._call_engine(lambda pending: self.engine.step(pending, G))
        self._step_taken()

    def descend(self) -> None:
        """`apply(grad())`, a plain local step of every node, with bitwise identical results but faster."""
        self._begin()
        keep_losses = self.keeps_loss(self.step + 1)
        self._call_engine(lambda pending: self.engine.descend(pending, keep_losses))
        self._step_taken()

    def losses(self) -> torch.Tensor:
        """See :meth:`Engine.losses`."""
        return self.engine.losses()

    def epsilon(self) -> float:
        """The largest privacy loss of any node so far. Only with `recipe.privacy`. Collective."""
        assert isinstance(self.engine, PrivateLoopEngine)
        assert self.recipe.privacy is not None
        return self.recipe.privacy.epsilon(self.world.all_gather(self.engine.spent, self.world.nodes).tolist())

    def step_schedulers(self) -> None:
        """Steps every node's lr_scheduler. Ignores torch's warning for nodes that have not taken part yet."""
        if not self.engine.schedulers:
            return
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before", UserWarning)
            for scheduler in self.engine.schedulers:
                scheduler.step()

    def state_dict(self) -> Tree:
        """The state between two rounds that is identical on every process. Collective."""
        counts = torch.tensor([[self.engine.gradient_evals, self._switch is not None]], dtype=torch.float64)
        gradient_evals, switched = self.world.all_gather(counts, self.world.size).sum(0).tolist()
        return {
            "step": self.step,
            "events": self._events,
            "unseen_step": self._unseen_step,
            "gradient_evals": int(gradient_evals),
            "server": self._server,
            "server_outer": [one.state_dict() for one in self._server_outer],
            "closed": self._engine_name == "closed",
            "fast": self._engine_name == "fast",
            "switch": next(filter(None, self.world.all_gather_text(self._switch or "")), None) if switched else None,
        }

    def node_states(self) -> list[Tree]:
        """The state of each hosted node between two rounds."""
        trees = [
            kept
            | {
                "x": self.X[k],
                "state": {name: rows[k] for name, rows in self._state.items()},
                "pass": int(self.batches.passes[k]),
                "position": int(self.batches.positions[k]),
                "not_finite_since": int(self.finiteness.since[k]),
                "streams": {},
            }
            for k, kept in enumerate(self.engine.node_states())
        ]
        for (purpose, k), stream in self.streams.made.items():
            trees[k]["streams"][purpose] = stream.get_state()
        for tree, one in zip(trees, self._outer, strict=False):
            tree["outer"] = one.state_dict()
        return trees

    def load_state_dict(self, shared: Tree, trees: Sequence[Tree]) -> None:
        """Restores states returned by :meth:`state_dict` and :meth:`node_states`."""
        self._restore_engine(shared, trees)
        self.step, self._events, self._unseen_step = shared["step"], shared["events"], shared["unseen_step"]
        self.engine.gradient_evals = shared["gradient_evals"] if self.world.rank == 0 else 0
        for name, vector in shared["server"].items():
            self.server(name).copy_(vector)
        for one, tree in zip(self._server_outer, shared.get("server_outer", []), strict=True):
            one.load_state_dict(tree)
        for one, tree in zip(self._outer, trees, strict=False):
            one.load_state_dict(tree["outer"])
        self.finiteness.step = self.step + 1
        self.streams.made.clear()
        for k, tree in enumerate(trees):
            self.X[k] = tree["x"]
            self.finiteness.since[k] = tree["not_finite_since"]
            for name, row in tree["state"].items():
                self.rows(name, len(row))[k] = row
            for purpose, state in tree["streams"].items():
                self.streams.of(purpose, k).set_state(state)
        self._load_engine_state(trees)
        self.batches.go_to([tree["pass"] for tree in trees], [tree["position"] for tree in trees])

    @property
    def _engine_name(self) -> str:
        """The selected engine. A process without nodes runs an empty loop in its place."""
        return self._reason.partition(":")[0]

    def _use_engine(self, choice: Choice) -> None:
        self.engine, self._reason, self.compiled, self._compiled_code = choice
        self._shares_models = isinstance(self.engine, StackedEngine | Placeholder)

    def _restore_engine(self, shared: Tree, trees: Sequence[Tree]) -> None:
        """Selects an engine that continues a checkpoint with the bits of an uninterrupted run."""
        if get_requested_engine(self._hosted) != "auto":
            return
        if switch := shared.get("switch"):
            self._use_loop(switch)
        elif self._engine_name in ("closed", "fast") and not shared.get(self._engine_name, False):
            self._use_engine(self._select_engine(compiled=False))
        if type(self.engine) is StackedEngine and not self.engine.can_load(trees):
            self._use_loop("the nodes differ in their buffers or step counts")

    def _load_engine_state(self, trees: Sequence[Tree]) -> None:
        if self._engine_name != "closed":  # which keeps only the indices of a batch
            trees = [
                tree | {"batch": self._hosted.samples(tree["samples"], k)} if "samples" in tree else tree
                for k, tree in enumerate(trees)
            ]
        self.engine.load_state_dict(trees)

    def _use_loop(self, reason: str) -> None:
        """Selects the loop. Individual nodes stay, since a strategy may hold them. Others return to their start."""
        if isinstance(self.engine, CompiledLoopEngine):
            self.engine.drop_network()
        self._use_engine(Choice(LoopEngine(self._hosted) if self._shares_models else self.engine, f"loop: {reason}"))
        self._switch = reason

    def _switch_to_loop(self, reason: str) -> None:
        """Continues in the loop, with the present state of all nodes.

        Raises:
            ValueError: Another engine was requested.
        """
        if (requested := get_requested_engine(self._hosted)) != "auto":
            raise ValueError(f"trainer.params.engine: {refusal(reason, requested)}")
        previous, rows = self.engine, self.X.clone()
        self._use_loop(f"{reason} (from step {self.step + 1})")
        if self.engine is not previous:
            self.X[:], self.engine.gradient_evals = rows, previous.gradient_evals
            states = previous.node_states()  # batches stay where they are, since bits depend on their alignment
            self._load_engine_state(
                [tree_map_only(torch.Tensor, torch.clone, state) | {"batch": state["batch"]} for state in states]
            )

    def _need_individual_nodes(self) -> None:
        """Continues with the loop if "auto" has selected an engine whose nodes share models and optimizers."""
        if self._shares_models and get_requested_engine(self._hosted) == "auto":
            self._switch_to_loop("the strategy uses single nodes")

    def _call_engine(self, call: Callable[[Sequence[int]], None]) -> None:
        """Calls the engine for the acting nodes. The loop takes over those that can no longer be stacked.

        Both give the same results, so the processes need not agree on it.
        """
        rows = self._acting_rows()
        try:
            call(rows)
            return
        except Unstackable as error:
            if (requested := get_requested_engine(self._hosted)) != "auto":
                error.args = (f"trainer.params.engine: {refusal(str(error), requested)}",)
                raise
            reason, pending = str(error), rows[error.done :]
        self._switch_to_loop(reason)
        call(pending)

    def _find_new_obstacle(self) -> str | None:
        """Why an engine that does not call each node's model cannot compute the next gradient, or None. Collective."""
        if any(GLOBAL_HOOKS):
            return HAS_GLOBAL_HOOKS
        if self._compiled_code is None:
            return None
        if (variable := self._compiled_code.find_changed_variable()) is not None:
            return f"the model reads the variable {variable}, which has changed"
        if not (self._shares_models and self._hosted.augment.custom):
            return None
        local = (
            self.engine.describe_batches() if isinstance(self.engine, CompiledEngine) else torch.empty(0, 2).double()
        )
        batches = self.world.all_gather(local, self.world.nodes).tolist()
        by_size = dict(batches)
        return UNEQUAL_BATCHES if any(shapes < 0 or shapes != by_size[size] for size, shapes in batches) else None

    def _begin(self) -> None:
        """Runs before each gradient."""
        if self._unseen_step:
            self._unseen_step = False
            self.between_steps()
        if not (self._begun or self._events_per_step):
            self._begun = True
            self.computing(self.acting)
        if (self._shares_models or self.compiled is not None) and (obstacle := self._find_new_obstacle()):
            self._switch_to_loop(obstacle)

    def _acting_rows(self) -> Sequence[int]:
        """The positions of the hosted nodes that take part."""
        if self.acting is self._everyone:
            return self._all_rows
        mine = self.acting[self.ids.start : self.ids.stop]
        return self._all_rows if mine.all() else np.flatnonzero(mine).tolist()

    def _step_taken(self) -> None:
        self.engine.forget_batches(self._acting_rows())
        self._begun = False
        if self._events_per_step:
            self._events += int(self.acting.sum())
            if self._events < self._events_per_step:
                return
            self._events -= self._events_per_step
        else:
            self.worked(self.acting)
        self.step += 1
        self.finiteness.step = self.step + 1
        self._unseen_step = True


class OutOfSteps(Exception):
    """Ends a round before its exchange, because all local steps have been taken. For the trainer only."""
