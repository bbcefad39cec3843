"""The operations of a strategy on the nodes that a process hosts.

`X` (n, d) holds the parameters of the n hosted nodes, one contiguous row per node. The parameters of node k's model are
views into row k, so an in-place update by its optimizer changes the row, and neighbors receive that row.

Most strategies need only two operations, `grad` and `apply`. Together with `mix`, they form a complete method:

    nodes.apply(nodes.grad())
    nodes.X[:] = mix(nodes.X)

The operations come in this order: local steps, further oracles, state, random numbers, all nodes, and compression.
The methods from `get_named_rows` on are not for strategies, but for the loop that drives one: the trainer,
`Decentralized` or trial rounds.

Four members do the bookkeeping. A strategy never needs them:

    HostedModels   the models, their optimizers and the engine
    StepLedger     the step of each operation, its cost, and the nodes that take part
    KeptState      the state of the algorithm
    StateSaver     saves and restores the other three
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.compression import Compressor, Shapes
from gossipsim.data.batches import Batches
from gossipsim.data.columns import Pair
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.blow_up import BlowUpGuard
from gossipsim.engines.decay import SUSPENDED, suspend_decay
from gossipsim.engines.finiteness import Finiteness
from gossipsim.engines.function_calls import FunctionCall
from gossipsim.engines.node import COMMON, MakeOptimizer, Node, NodeConfig, RowOptimizer, Streams
from gossipsim.engines.queries import Data, Query
from gossipsim.engines.reading import BatchReader
from gossipsim.engines.supervisor import EngineSupervisor
from gossipsim.engines.tracing.watch import TraceWatch
from gossipsim.mixing.messages import Compressed, Compression, Encoder
from gossipsim.network import Clock, Mask
from gossipsim.network.arrivals import Arrivals
from gossipsim.nodes.buffers import fill_buffers, read_rows
from gossipsim.nodes.clients import Clients, Server
from gossipsim.nodes.hosted import HostedModels
from gossipsim.nodes.kept import KeptState, Records
from gossipsim.nodes.objective import COUNTED_ORACLES, ObjectiveOracles
from gossipsim.nodes.optimizer_rows import OptimizerRows
from gossipsim.nodes.resumable import StateSaver
from gossipsim.nodes.sample import StepSample
from gossipsim.nodes.step_copies import StepCopies
from gossipsim.nodes.stepping import StepLedger
from gossipsim.utils.streams import draw_uniform, generator, stream_key
from gossipsim.utils.trees import FindTarget, Tree
from gossipsim.world import World

if TYPE_CHECKING:
    from gossipsim.engines.fast import CompiledModel
    from gossipsim.nodes.oracles import Oracles
    from gossipsim.optim.constraints import ConstraintSet
    from gossipsim.tasks.task import Task


def _delegate(path: str) -> Any:
    """A property that reads and writes the attribute of a member. Reading it runs no Python code."""
    owner, _, name = path.rpartition(".")
    return property(attrgetter(path), lambda nodes, value: setattr(attrgetter(owner)(nodes), name, value))


class Nodes:
    """The nodes that this process hosts: their rows, their oracles and the state of the algorithm.

    Attributes:
        X: The parameters (n, d). The models are views into them, so assign in place: `nodes.X[:] = ...`.
        ids: The IDs of the hosted nodes, a range within 0, ..., N - 1. Row k belongs to node `ids[k]`.
        step: Optimizer steps per node so far.
        acting: Boolean mask (N,) of the nodes that currently participate; see :meth:`only`.
        batch_size: Samples per node and step. None if a batch is the node's whole shard.
        shapes: The shapes of the parameters in a row.
        sets: The feasible set of each parameter; None for an unconstrained parameter.
        shared_buffers: The names of the buffers that are sent with a model. These are the persistent, non-personal
            buffers that training changes. Under `Decentralized`, only the statistics of normalization layers.
        buffer_width: The total number b of entries in the shared buffers.
        buffer_bytes: The size of the shared buffers in a message, each in its own dtype.
    """

    step: int = _delegate("step_clock.step")
    round: int = _delegate("step_clock.round")
    acting: Mask = _delegate("_ledger.acting")
    batch_size: int | None = _delegate("config.batch_size")
    shapes: Shapes = _delegate("layout.shapes")
    shared_buffers: list[str] = _delegate("_models.shared_buffers")
    buffer_width: int = _delegate("_models.buffer_width")
    buffer_bytes: int = _delegate("_models.buffer_bytes")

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
        self._models = HostedModels(world, task, recipe, shards, train, streams, engine)
        context = self._models.context
        self._ledger = StepLedger(self._models)
        self._kept = KeptState(context.X)
        self._states = StateSaver(self._models, self._ledger, self._kept)
        self._optimizer_rows = OptimizerRows(self._models)
        self.encoder = Encoder(world)

        self.world = world
        self.task = task
        self.config = recipe
        self.ids = world.hosted
        self.layout = context.layout
        self.step_clock = self._ledger.clock
        self.used = self._ledger.used
        self._rows = context.X
        self._is_decay_moved = False
        self._keys = None if streams is None else context.keys
        self.draw_uniform = partial(draw_uniform, recipe.seed, world.nodes, self._keys)
        self._shard_sizes = torch.tensor(list(map(len, shards)), dtype=torch.float64, device="cpu").unsqueeze(1)

        # A hook of the trainer: whether the loss of the given step will be read. Reading a loss forces a GPU sync.
        self.keeps_loss: Callable[[int], bool] = lambda _: True

    def __len__(self) -> int:
        return len(self.ids)

    def __iter__(self) -> Iterator[Node]:
        return self._models.iterate_nodes()

    @property
    def X(self) -> torch.Tensor:  # noqa: N802  the usual notation for a matrix
        return self._rows

    @X.setter
    def X(self, value: torch.Tensor) -> None:  # noqa: N802
        if value is not self._rows:  # `nodes.X += ...` is in place and calls this too
            raise ValueError("nodes.X holds the models' parameters: write `nodes.X[:] = ...`, not `nodes.X = ...`")

    @property
    def sets(self) -> Sequence[ConstraintSet | None]:
        self.used.add("sets")
        return self.oracles.sets

    def grad(
        self,
        at: torch.Tensor | None = None,
        data: Data | torch.Tensor = "batch",
        *,
        per_sample: bool = False,
        loss: Callable[..., torch.Tensor] | None = None,
        args: Sequence[Any] = (),
    ) -> torch.Tensor:
        """One stochastic gradient per hosted node, as a new matrix (n, d). Counts as `gradient_evals`.

        A step has one sample: its batch and its random draws, such as dropout masks. The step's first gradient on the
        batch updates buffers and `batch_loss`. All other gradients repeat its draws and change no state, like
        :meth:`loss`, which also describes steps without a gradient on the batch.
        With `privacy`, every gradient has new samples and noise, and adds to epsilon.

        Entries of parameters that the loss does not depend on are zero, as are the rows of nodes that do not take part.

        Args:
            at: Rows (n, d) at which to evaluate. Default: X.
            data: "batch", "shard", "val" or positions (n, b); see :meth:`loss`.
            per_sample: Return the gradient of each sample at the positions, (n, b, d), instead of their mean.
            loss: A function `loss(model, batch, *entries)` to differentiate instead of the training loss, as in
                :meth:`forward`. It replaces the task's `regularizer` and `label_smoothing`, too. Evaluations still use
                the task's loss.
            args: The further arguments of `loss`, each a matrix or a list with one entry per hosted node.

        Raises:
            ValueError: As for :meth:`loss`, unless `data` is "batch". With `loss`, as for :meth:`forward`.
                `per_sample` is set without positions, or `args` without `loss`.
        """
        ledger = self._ledger
        if per_sample and isinstance(data, str):
            raise ValueError("grad: per_sample needs the positions of the samples; pass them as data, (n, b)")
        if not isinstance(args, tuple | list) or (args and loss is None):
            raise ValueError("grad: args must be a tuple with the further arguments of loss, as in args=(features,)")
        call = None if loss is None else FunctionCall(loss, args)
        if not isinstance(data, str) or data != "batch":
            return ledger.answer(ledger.objective.build_query("grad", data, at, call=call), per_sample=per_sample)
        if call is not None:
            return self._differentiate_function(ledger.objective.build_query("grad", data, at, call=call))
        is_complete = len(ledger.list_acting_rows()) == len(self)  # the engine then writes every entry
        return self._compute_gradients(at, torch.empty_like(self.X) if is_complete else torch.zeros_like(self.X))

    def _compute_gradients(self, at: torch.Tensor | None, G: torch.Tensor) -> torch.Tensor:
        ledger = self._ledger
        ledger.open_step()
        ledger.count_pass("grad", "batch")
        rows = ledger.list_acting_rows()
        ledger.sample.compute_gradients(rows, at, G, self.keeps_loss(self.step + 1))
        self._models.context.finiteness.origins.check_gradients(G, rows)
        return G

    def _differentiate_function(self, query: Query) -> torch.Tensor:
        ledger = self._ledger
        self._models.supervisor.require_individual_nodes()  # each node's loss may leave other parameters unused
        ledger.open_step()
        ledger.count_pass("grad", "batch", has_function=True)
        rows = ledger.list_acting_rows()
        G = torch.zeros_like(self.X)
        ledger.sample.differentiate_function(rows, query, G)
        ledger.objective.count(query, rows, self.engine)
        self._models.context.finiteness.origins.check_gradients(G)
        return G

    def apply(self, G: torch.Tensor) -> None:
        """Steps each node's own optimizer, with its row of G (n, d) as the gradient.

        As in PyTorch, an unused parameter and its optimizer state do not change. A parameter is unused if the node's
        last loss did not depend on it, and its entries of G are zero.

        Raises:
            ValueError: G does not have the shape of X.
        """
        if G.shape != self.X.shape:
            raise ValueError(f"apply: G must be {tuple(self.X.shape)}, a row per hosted node, not {tuple(G.shape)}")
        self._apply_rows(G)

    def _apply_rows(self, G: torch.Tensor) -> None:
        ledger = self._ledger
        ledger.open_undecided_step()
        rows = ledger.list_acting_rows()
        ledger.sample.settle(rows, self.round)
        with self._models.share_factorizations(G):
            self._models.supervisor.call_engine(partial(self._step_engine, G), rows)
        self._optimizer_rows.note_step(rows)
        ledger.clock.note_apply()
        self.end_step()

    def _step_engine(self, G: torch.Tensor, engine: Engine, rows: Sequence[int]) -> None:
        if not self._is_decay_moved:
            engine.step(rows, G)
            return
        # Only around the step: callbacks, checkpoints and an engine that takes over must find the user's values.
        groups = engine.list_decaying_groups()
        with suspend_decay(groups), self._models.context.clipping.suspend():
            engine.step(rows, G)
            if any(group["weight_decay"] is not SUSPENDED for group in groups):
                self.used.add("decay set in step")

    def descend(self) -> None:
        """`apply(grad())`: a plain local step of every node, bitwise identical but faster."""
        ledger = self._ledger
        if ledger.sample.differentiated:  # the shortcut is only for the first gradient of a sample
            self.apply(self.grad())
            return
        ledger.open_step()
        ledger.count_pass("grad", "batch")
        rows = ledger.list_acting_rows()
        ledger.sample.drop_stand_ins(rows)
        keeps_loss = self.keeps_loss(ledger.clock.step + 1)
        self._models.supervisor.call_engine(lambda engine, left: engine.descend(left, keeps_loss), rows)
        ledger.hides_gradients = True
        self._optimizer_rows.note_step(rows)
        ledger.clock.note_apply()
        self.end_step()

    @contextmanager
    def move_decay(self, G: torch.Tensor) -> Iterator[None]:
        """A context that moves `clip_grad_norm` and the `weight_decay` of SGD in front of your strategy's momentum.

        It clips the gradients G (n, d) and then adds the decay, in place, as a script does before its momentum. `apply`
        omits both within the context. Unused parameters get no decay, and other optimizers apply their own.
        """
        if self._is_decay_moved or (self.config.clip_grad_norm is None and not self.engine.list_decaying_groups()):
            yield
            return
        self._clip_and_decay(G)
        self._is_decay_moved = True
        try:
            yield
        finally:
            self._is_decay_moved = False

    def _clip_and_decay(self, G: torch.Tensor) -> None:
        rows = self._ledger.list_acting_rows()
        if self.config.clip_grad_norm is not None:
            self.engine.clip_gradients(rows, G)
        if self.engine.list_decaying_groups():
            self.engine.add_weight_decay(rows, G)

    def limit_steps(self, count: int) -> int:
        """Returns the number of local steps to take, as in `for _ in range(nodes.limit_steps(5))`.

        It is `count`, except in the last round of a run. That round can be shorter, so that it still ends with an
        exchange. The result is 0 if the round has already taken the run's last step.
        """
        return self.step_clock.limit_steps(count)

    def repeat(self, step: Callable[[], None], count: int) -> None:
        """Takes :meth:`limit_steps` local steps, as in `nodes.repeat(nodes.descend, 5)`.

        `step` must not read the rows. This saves `Decentralized` a copy of the rows for every step.
        """
        for _ in range(self.limit_steps(count)):
            step()

    def repeat_epochs(self, step: Callable[[], None], epochs: int) -> torch.Tensor:
        """Calls `step` for each batch of `epochs` passes over each node's own shard. Collective.

        Nodes that have finished take no part in further calls. Together, the calls count as one step of the run. The
        last batch of a pass can be smaller. If it is a single sample and the model has running statistics, it joins the
        batch before it. A DataLoader keeps its own batches.

        Returns:
            The number of batches of each hosted node, (n, 1); 0 for nodes that do not take part.

        Raises:
            ValueError: Under `Decentralized`, where your loop has the data.
        """
        if self.engine.get_users_model() is not None:
            raise ValueError("local_epochs needs the data, which only your loop has; set local_steps instead")
        # Every process makes as many calls as the largest shard needs, so that `step` may be collective.
        with self._ledger.take_epochs(epochs) as counts:
            for index in range(counts.max()):
                with self.only(counts > index):
                    step()
        return torch.from_numpy(counts[self.ids.start : self.ids.stop, None]).to(self.X.device)

    def end_step(self) -> None:
        """Counts a local step, after which `grad` draws new batches. `apply` calls it.

        Call it if your strategy updates X itself and takes several steps per round. A round without it is one step.
        """
        self._ledger.open_undecided_step()
        self.next_batch()
        self._ledger.end_update()

    def as_one_step(self) -> AbstractContextManager[None]:
        """A context whose local steps together count as one step of the run, such as an update of a server.

        Raises:
            ValueError: Under `Decentralized`, where your loop counts the steps.
        """
        if self.engine.get_users_model() is not None:
            raise ValueError("nodes.as_one_step joins steps that your loop counts one by one; use gs.train")
        return self._ledger.count_as_one_step()

    def next_batch(self) -> None:
        """Makes the nodes draw a new sample within the step, for methods that average over several batches."""
        self._ledger.sample.end(self._ledger.list_acting_rows(), self.step_clock.round)

    def loss(self, at: torch.Tensor | None = None, data: Data | torch.Tensor = "batch") -> torch.Tensor:
        """The loss of each hosted node, (n,); 0 for nodes that do not take part. Counts as `function_evals`.

        It uses the same random draws as the step's gradient. It does not change buffers, `batch_loss` or later draws.
        The exception is a step without a batch gradient, as in zeroth-order methods. There, the first call on training
        data updates them when the step is taken. A call after `apply` sees the sample of the next step.

        Args:
            at: Rows (n, d) at which to evaluate. Default: X.
            data: "batch": the step's batch. "shard": all training samples of the node. Both give the training loss,
                with the model in training mode. "val": the node's validation data, in evaluation mode, without
                augmentation, label smoothing and the task's `regularizer`. A common validation set is split among the
                nodes in the class proportions of their shards. All samples pass through the model at once, or in
                `accumulate` parts, and count as the number of batches that would hold them. Or integers (n, b): the
                samples at these positions in each node's shard, in the order in which they were given. They count as
                one call.

        Raises:
            ValueError: `at` does not have the shape of X, a node has no validation data or no sample at a position, or
                the run has `privacy`.
                Under `Decentralized`: `data` is not "batch", or the step has no closure that returns the loss.
        """
        return self._ledger.answer(self.objective.build_query("loss", data, at))

    def forward(
        self,
        function: Callable[..., Any],
        *args: Any,
        at: torch.Tensor | None = None,
        buffers: torch.Tensor | None = None,
        data: Data | torch.Tensor = "batch",
        train: bool = True,
    ) -> list[Any]:
        """`function(model, batch, *entries)` for each hosted node, without gradients. Counts as `function_evals`.

        The batch is the step's augmented `(inputs, targets)`, or what a `training_step` would get. Like :meth:`loss`,
        the call repeats the step's random draws and changes no state.

        Args:
            args: Further arguments, each a matrix or a list with one entry per hosted node. A node gets its entries.
            at: Rows (n, d) at which to evaluate. Default: X.
            buffers: Rows (n, b) of :meth:`read_buffers` to evaluate with, such as those that belong to `at`.
            data: "batch", "shard", "val" or positions; see :meth:`loss`.
            train: False selects evaluation mode, as "val" does.

        Returns:
            A list with the result of each hosted node, whose tensors are copies. None for nodes that do not take part.

        Raises:
            ValueError: An argument does not have one entry per hosted node. The run has `privacy` or `accumulate`, or
                is one of `gs.minimize` or `Decentralized`.
        """
        write_buffers = None
        if buffers is not None:
            B = self._check_buffers("forward: buffers", buffers).expand(len(self), -1)
            write_buffers = partial(self._models.write_model_buffers, B)
        call = FunctionCall(function, args, train, write_buffers)
        self._ledger.answer(self.objective.build_query("forward", data, at, call=call))
        return [call.results.get(k) for k in range(len(self))]

    def hvp(self, V: torch.Tensor, at: torch.Tensor | None = None, data: Data | torch.Tensor = "batch") -> torch.Tensor:
        """The Hessian of each hosted node's :meth:`loss` times its row of V (n, d), as a new matrix (n, d).

        Counts as `hvp_evals`, and changes no state. The rows of nodes that do not take part are zero.

        Args:
            at: Rows (n, d) at which to evaluate. Default: X.
            data: "batch", "shard", "val" or positions; see :meth:`loss`.

        Raises:
            ValueError: As for :meth:`loss`. Also if V does not have the shape of X, if the gradient comes from a user's
                function instead of autograd, and under `Decentralized`.
        """
        return self._ledger.answer(self.objective.build_query("hvp", data, at, V))

    def lmo(self, G: torch.Tensor) -> torch.Tensor:
        """argmin <g, v> over the problem's feasible set, for each row of G (n, d). Counts as `lmo_calls`.

        Nodes that do not take part get their own row.

        Raises:
            ValueError: The problem has no bounded set, or G does not have the shape of X.
        """
        rows = self._ledger.begin_set_oracle("lmo", G, calls_per_node=len(self.oracles.sets))
        if rows is None:
            return self.oracles.lmo(G)
        return self.X.index_put((rows,), self.oracles.lmo(G[rows]))

    def prox(self, X: torch.Tensor, step: float | torch.Tensor = 1.0) -> torch.Tensor:
        """argmin r(v) + ||v - x||^2 / (2 step) over the feasible set, for each row of X (n, d).

        Counts as `projections`. With a set, it is the projection. Without a set or a regularizer, it copies X.

        Args:
            step: A number, or one per node and parameter in a shape that broadcasts to X, such as `learning_rates()`.

        Raises:
            ValueError: The set has no projection, or X does not have the shape of the rows.
        """
        rows = self._ledger.begin_set_oracle("prox", X, calls_per_node=self.oracles.projections)
        if not isinstance(step, torch.Tensor):
            step = torch.tensor(step, dtype=torch.float64, device="cpu")
        steps = step.expand(X.shape)
        if rows is None:
            return self.oracles.prox(X, steps)
        return X.index_put((rows,), self.oracles.prox(X[rows], steps[rows.to(steps.device)]))

    def learning_rates(self, *, allow_zero: bool = False) -> torch.Tensor:
        """The current learning rate of each entry of the rows, (n, d). It can differ between parameter groups.

        Args:
            allow_zero: Accept a rate of zero, as at the start of a warm-up. The strategy must not divide by it.

        Raises:
            ValueError: An optimizer has no learning rate, or it is zero without `allow_zero`.
        """
        self.used.add("lr")
        rates = torch.zeros_like(self.X)
        written = self.engine.write_learning_rates(rates)
        if not rates.numel():
            return rates
        if written:  # reading `rates` would wait for the GPU; in their type, a tiny rate is zero
            lowest = torch.tensor(list(written), dtype=rates.dtype, device="cpu").amin()
        else:
            lowest = rates.amin()
        if lowest > 0:
            return rates
        optimizer = self.engine.optimizers[0]
        has_rates = all("lr" in group for group in optimizer.param_groups)
        if allow_zero and has_rates and lowest == 0:
            return rates
        name = type(optimizer).__name__
        raise ValueError(f"this strategy divides by the learning rate: {name} must have an `lr` above 0")

    def step_size(self) -> torch.Tensor:
        """The step size gamma of Frank-Wolfe in the current step, (n, 1). See :meth:`compute_step_size`."""
        return self.X.new_full((len(self), 1), self.compute_step_size())

    def compute_step_size(self, default: Callable[[int], float] | None = None) -> float:
        """The step size of Frank-Wolfe as a number: the optimizer's `step_size` at t = `nodes.step`, within [0, 1].

        As in the optimizer, it is multiplied by `lr` and its schedule. `apply` and `end_step` advance t.

        Args:
            default: The strategy's own step size as a function of t, for runs without a `step_size` or with one that
                needs more than t. Default: 2/(t+2).
        """
        oracles = self.oracles
        if oracles.open_loop_rule is not None and self.has_given_step_size:
            self.used.add("step_size")
            gamma = oracles.open_loop_rule(self.step)
        elif default is not None:
            gamma = default(self.step)
        else:
            gamma = 2 / (self.step + 2)
        if oracles.step_rule is not None and self.engine.optimizers:
            self.used.add("lr")
            gamma *= float(self.engine.optimizers[0].param_groups[0]["lr"])
        return min(max(gamma, 0.0), 1.0)

    def rows(self, name: str, width: int | None = None, dtype: torch.dtype | None = None) -> torch.Tensor:
        """State of the algorithm: a named matrix (n, d) like X, or (n, width), initially zero.

        Args:
            dtype: Data type, used by the first call. Default: the dtype of X.
        """
        return self._kept.provide_rows(name, self.layout.d if width is None else width, dtype)

    def has_rows(self, name: str) -> bool:
        """Whether :meth:`rows` has created this matrix, or a loaded state has contained it."""
        return name in self._kept.rows

    def server(self, name: str, width: int | None = None, dtype: torch.dtype | None = None) -> torch.Tensor:
        """State of a server: a named vector (d,) or (width,), initially zero and identical on every process.

        It belongs to no node, so absent nodes do not affect it.

        Args:
            dtype: Data type, used by the first call. Default: the dtype of X.
        """
        return self._kept.provide_vector(name, self.layout.d if width is None else width, dtype)

    def read_buffers(self) -> torch.Tensor:
        """The `shared_buffers` of each hosted node, such as BatchNorm's statistics: a new matrix (n, b) of float64."""
        return self.read_buffers_of(self._ledger.all_rows)

    def write_buffers(self, B: torch.Tensor) -> None:
        """Sets the `shared_buffers` of the nodes that take part to their rows of B (n, b), or all to one row (b,).

        Values for integer buffers are rounded. NaN, which `read_buffers` has for a resized buffer, changes nothing.

        Raises:
            ValueError: B has the wrong shape.
        """
        self._check_buffers("write_buffers: B", B)
        if not self.shared_buffers:
            return
        if B.ndim == 2 and not B.is_cuda:  # stacked nodes share their buffers on a CPU
            self._models.supervisor.require_individual_nodes()
        rows = list(self._ledger.list_acting_rows())
        self.write_buffers_of(rows, B if B.ndim == 1 else B[rows])

    def _check_buffers(self, argument: str, B: torch.Tensor) -> torch.Tensor:
        shape = (len(self), self.buffer_width)
        if B.shape not in (shape, shape[1:]):
            raise ValueError(f"{argument} must be {shape} or {shape[1:]}, not {tuple(B.shape)}")
        return B

    def read_optimizer_state(self, name: str) -> torch.Tensor:
        """An entry of each hosted node's `optimizer.state`, such as "momentum_buffer" of SGD, as a new matrix (n, d).

        It is zero for parameters without that entry, as before the first step.

        Raises:
            ValueError: The optimizer has no entry of this name with the shape of its parameter. Before the first step,
                that step raises the error.
        """
        state = torch.zeros_like(self.X)
        self.engine.run_repeatably(partial(self._optimizer_rows.read, name, state), state)
        return state

    def write_optimizer_state(self, name: str, rows: torch.Tensor) -> None:
        """Sets an entry of `optimizer.state` for the nodes that take part: to their rows (n, d), or all to one (d,).

        Parameters for which the optimizer keeps no such entry are skipped. The rest of the state, such as Adam's step
        count, stays as it is. Before the first step, it gets its initial values.

        Raises:
            ValueError: `rows` has the wrong shape, or the name is unknown, as in :meth:`read_optimizer_state`.
        """
        shape = tuple(self.X.shape)
        if rows.shape not in (shape, shape[1:]):
            raise ValueError(f"write_optimizer_state: rows must be {shape} or {shape[1:]}, not {tuple(rows.shape)}")
        write = partial(self._optimizer_rows.write, name, self._ledger.list_acting_rows(), rows.expand(shape))
        self.engine.run_repeatably(write, self.X.new_empty(0))

    def outer_optimizers(self, make: MakeOptimizer, *, server: bool = False) -> Sequence[RowOptimizer]:
        """Additional optimizers, stored like :meth:`rows`: one for each hosted node.

        Args:
            make: Builds the optimizer of a model.
            server: Build a single optimizer for the :meth:`server` instead.
        """
        optimizers = self._kept.server_optimizers if server else self._kept.node_optimizers
        count = 1 if server else len(self)
        optimizers[:] = [RowOptimizer(self._copy_template(), make, self.guard) for _ in range(count)]
        return optimizers

    def _copy_template(self) -> torch.nn.Module:
        return copy.deepcopy(self.template)

    def reset_optimizers(self) -> None:
        """Resets the optimizer state, such as the momentum, of the nodes that take part.

        Learning rates and the step sizes of Frank-Wolfe keep following their schedules. Under `Decentralized`, it
        empties the rest of `optimizer.state`.
        """
        self._models.reset_optimizers(self._ledger.list_acting_rows(), self.round)
        self._optimizer_rows.has_stepped = False

    def split(self, X: torch.Tensor) -> dict[str, torch.Tensor]:
        """The parameters in rows X (n, d), as {name: view (n, *shape)}. Writing to a view changes X.

        The names and their order match `named_parameters()`, without frozen parameters. Extra leading dimensions are
        preserved: (n, k, d) gives views (n, k, *shape).

        Raises:
            ValueError: The last dimension of X is not d.
        """
        layout = self.layout
        if X.shape[-1:] != (layout.d,):
            raise ValueError(f"split: X must have {layout.d} columns, one per parameter entry, not {tuple(X.shape)}")
        parts = zip(layout.names, layout.slices, layout.shapes, strict=True)
        return {name: X[..., columns].view(X.shape[:-1] + shape) for name, columns, shape in parts}

    def rand(self, name: str, *shape: int, shared: bool = False) -> torch.Tensor:
        """Uniform random numbers in [0, 1), (n, *shape), with the dtype and device of X.

        They depend only on the seed, the node, the round and `name`. A second call with the same name in a round
        returns the same numbers, so give each draw its own name, such as `f"direction {step}"`. `init` is in round 0.

        Args:
            shared: Draw the same numbers on all nodes.
        """
        numbers = self._draw(np.random.Generator.random, f"rand/{name}", shape, shared)
        return numbers.clamp_(max=1 - torch.finfo(numbers.dtype).eps / 2)  # rounding to the type of X can give 1

    def randn(self, name: str, *shape: int, shared: bool = False) -> torch.Tensor:
        """Standard normal random numbers, (n, *shape). Otherwise like :meth:`rand`, and independent of it."""
        return self._draw(np.random.Generator.standard_normal, f"randn/{name}", shape, shared)

    def _draw(
        self, sample: Callable[..., NDArray[np.float64]], purpose: str, shape: Sequence[int], shared: bool
    ) -> torch.Tensor:
        """Each node and round has a section of one counter-based generator, so there is no state to save."""
        key = np.array(stream_key(self.config.seed, None, purpose), dtype=np.uint64)

        def draw_section(section: int) -> torch.Tensor:
            bits = np.random.Philox(key=key, counter=[0, 0, self.round, section])
            return torch.from_numpy(sample(np.random.Generator(bits), numbers.shape[1:]))

        numbers = self.X.new_empty(len(self), *shape)
        if shared:
            return numbers.copy_(draw_section(0))
        for row, node in zip(numbers, self._keys or self.ids, strict=True):
            row.copy_(draw_section(node + 1))
        return numbers

    def uniform(self, purpose: str, index: int) -> NDArray[np.float64]:
        """A random number in [0, 1) for each of the N nodes, (N,), which depends on the seed, `purpose` and `index`.

        Identical on every rank. For random choices of an algorithm, such as participation and pairing.
        """
        return self.draw_uniform(purpose, index)

    def record(self, name: str, values: torch.Tensor | Sequence[float]) -> None:
        """Stores a number for each hosted node, (n,). The next evaluation records their mean over all nodes as `name`.

        A later call replaces the values. An evaluation omits the name if there was no call since the previous one.
        Nodes that do not take part store nothing. Attackers are left out of the mean, as in all metrics.
        Under `Decentralized`, the next `log()` records the value of rank 0.

        Raises:
            ValueError: `values` is not one number per hosted node, or the run already has a metric of that name.
        """
        numbers = torch.as_tensor(values, dtype=torch.float64)
        if numbers.shape != (len(self),):
            raise ValueError(f"record: {name} must be ({len(self)},), one per hosted node, not {tuple(numbers.shape)}")
        self.records.add(name, self._ledger.list_acting_rows(), numbers.tolist())

    def record_sample(self, name: str, value: float) -> None:
        """Adds a number that is the same on every process to a series, such as the delays at a server.

        The next evaluation records the mean and the maximum since the previous one, as `name_mean` and `name_max`.
        """
        self.records.add_sample(name, value if isinstance(value, int) else float(value))

    def only(self, chosen: Mask | torch.Tensor, *, events: bool = False) -> AbstractContextManager[None]:
        """A context in which oracles and `apply` affect only the chosen nodes.

        The other nodes have zero gradients and losses. They count no work, and their rows do not change.

        Args:
            chosen: Boolean mask (N,) of all nodes, identical on every process. Or a mask (n,) of the hosted nodes, for
                decisions that each node takes itself; the call is then collective, like :meth:`any`.
            events: Count a step of k of the n online nodes as k/n of a step, for asynchronous algorithms. By default it
                is a whole step, which the others miss. Either way, the work takes simulated time once.

        Raises:
            ValueError: The mask has the wrong shape.
        """
        world = self.world
        if isinstance(chosen, torch.Tensor):
            chosen = chosen.cpu().numpy()
        if chosen.shape == (world.nodes,):
            # With one node on several processes, its host cannot tell (n,) from (N,), so all ranks take the same path.
            if world.nodes > 1 or world.size == 1:
                return self._ledger.restrict(chosen, events=events)
            chosen = chosen[: len(self)]
        return self._ledger.restrict(self._share_flags("only", chosen), events=events)

    @contextmanager
    def select(self, chosen: Mask | torch.Tensor, model: torch.Tensor | None = None) -> Iterator[Clients]:
        """Like :meth:`only`, but yields the chosen nodes as `clients`, whose `grad` and `apply` have only their rows.

        A local step then costs no time and no memory for the other nodes:

            with nodes.select(chosen, model=x) as clients:
                clients.apply(clients.grad() + mu * (nodes.X[clients.index] - x))

        Args:
            chosen: See :meth:`only`.
            model: A vector (d,) of :meth:`server`. The clients start from it, and at the end of the round, all nodes
                get the value that it has then. Idle nodes get it, and the server's buffers, only when a record or an
                oracle needs them. So from then on, pass it in every round, and use only the clients' rows of X.

        Raises:
            ValueError: The mask or the model has the wrong shape.
        """
        with self.only(chosen):
            if model is not None:
                if model.shape != (self.layout.d,):
                    raise ValueError(f"select: model must be ({self.layout.d},), one row, not {tuple(model.shape)}")
                self._ledger.serve_model(self.X, model)
            yield Clients(self, is_direct=type(self) is Nodes)

    def any(self, flags: torch.Tensor) -> bool:
        """Whether any node that takes part, on any process, has set its entry of `flags` (n,). Collective.

        With :meth:`only`, it lets every node repeat something as often as it needs, as in a line search:

            while nodes.any(too_long):
                with nodes.only(too_long):
                    ...

        It counts neither traffic nor time: real nodes would not need to know when the others have finished.

        Raises:
            ValueError: `flags` is not one flag per hosted node.
        """
        return bool((self._share_flags("any", flags) & self.acting).any())

    def _share_flags(self, operation: str, flags: Mask | torch.Tensor) -> Mask:
        """Gathers the flags (n,) of the hosted nodes into a mask (N,) of all nodes."""
        hosted = torch.as_tensor(flags, device="cpu")
        if hosted.shape != (len(self),):
            raise ValueError(f"{operation}: expected ({len(self)},), a flag per hosted node, not {tuple(hosted.shape)}")
        return self.world.share_numbers(hosted.bool()[:, None])[:, 0].astype(bool)

    def samples(self) -> NDArray[np.float64]:
        """The number of training samples of each of the N nodes, (N,). Collective."""
        sizes: NDArray[np.float64] = self.world.all_gather(self._shard_sizes, self.world.nodes)[:, 0].numpy()
        return sizes

    def hosting(self, chosen: Mask) -> torch.Tensor:
        """The part of a mask (N,) for the hosted nodes, as (n, 1) to broadcast over rows."""
        return self.world.hosting(chosen)

    def mean(self, X: torch.Tensor) -> torch.Tensor:
        """The mean of the rows of all N nodes, (n, width) -> (width,), for a common start or a metric. Collective.

        It counts neither traffic nor time; `mix.average` does. `X.mean(0)` would only cover the hosted nodes.
        """
        self.used.add("mean")
        return self.world.mean(X)

    def compress(self, X: torch.Tensor, compressor: Compressor, shapes: Shapes | None = None) -> Compressed:
        """Compresses the rows X (n, width) with the strategy's own compressor; see `mix.compress`.

        Args:
            shapes: Shapes of the parameters in X, if it has only some of them.
        """
        return self.make_compression(compressor, shapes)(X)

    def compress_answer(self, x: torch.Tensor, compressor: Compressor, shapes: Shapes) -> Compressed:
        """Like :meth:`compress` for the message (width,) of a server, with the same draws on every process."""
        stream = generator(self.config.seed, None, f"answer {self.round}")
        return self.encoder.encode(x[None], compressor, shapes, [stream])

    def grad_on_shards(self) -> torch.Tensor:
        return self.grad(data="shard")

    def grad_of_acting(self) -> torch.Tensor:  # with a row for each hosted node that takes part
        ledger = self._ledger
        rows = ledger.list_acting_rows()
        if any(k in ledger.sample.differentiated for k in rows):  # first and further gradients take separate calls
            return self.grad()[list(rows)]
        return self._compute_gradients(None, self.X.new_empty(len(rows), self.layout.d))

    def apply_to_acting(self, G: torch.Tensor) -> None:
        self._apply_rows(G)

    PARAMETERS = ""  # the name of X among the rows of state

    template: torch.nn.Module = _delegate("_models.template")
    template_optimizer: torch.optim.Optimizer = _delegate("_models.template_optimizer")
    oracles: Oracles = _delegate("_models.oracles")
    has_given_step_size: bool = _delegate("_models.has_given_step_size")
    averages_iterates: bool = _delegate("_models.averages_iterates")
    reader: BatchReader = _delegate("_models.reader")
    batches: Batches = _delegate("_models.context.batches")
    streams: Streams = _delegate("_models.context.streams")
    finiteness: Finiteness = _delegate("_models.context.finiteness")
    guard: BlowUpGuard = _delegate("_models.context.guard")
    trace_watch: TraceWatch = _delegate("_models.context.trace_watch")
    supervisor: EngineSupervisor = _delegate("_models.supervisor")
    engine: Engine = _delegate("_models.supervisor.engine")
    engine_choice: str = _delegate("_models.supervisor.description")
    uses_threads: bool = _delegate("_models.supervisor.uses_threads")
    compiled: CompiledModel | None = _delegate("_models.supervisor.compiled")
    gradient_evals: int = _delegate("engine.gradient_evals")

    between_steps: Callable[[], None] = _delegate("step_clock.between_steps")
    has_applied: bool = _delegate("step_clock.has_applied")
    has_open_step: bool = _delegate("_ledger.has_open_step")
    sample: StepSample = _delegate("_ledger.sample")
    objective: ObjectiveOracles = _delegate("_ledger.objective")
    oracle_calls: NDArray[np.int64] = _delegate("_ledger.oracle_calls")
    oracle_requests: int = _delegate("_ledger.oracle_requests")

    has_state: bool = _delegate("_kept.has_state")
    records: Records = _delegate("_kept.records")

    def get_named_rows(self) -> dict[str, torch.Tensor]:
        return {self.PARAMETERS: self.X} | self._kept.rows

    def read_buffers_of(self, rows: Sequence[int]) -> torch.Tensor:
        if not (self.shared_buffers and rows):
            return self.X.new_zeros(len(rows), self.buffer_width, dtype=torch.float64)
        by_node = self.engine.select_buffers(rows, self.shared_buffers)
        return read_rows(by_node, self._models.buffer_sizes).to(self.X.device)

    def write_buffers_of(self, rows: Sequence[int], B: torch.Tensor) -> None:  # a row for each, or one for all
        if rows:
            by_node = self.engine.select_buffers(rows, self.shared_buffers)
            fill_buffers(by_node, self._models.buffer_sizes, B.expand(len(rows), -1), self.X)

    def holds_anywhere(self, condition: bool) -> bool:  # on any process that hosts a node; collective
        return bool(self.world.share_numbers(torch.full((len(self), 1), condition, device="cpu")).any())

    def make_compression(self, compressor: Compressor, shapes: Shapes | None = None) -> Compression:
        purpose = COMMON if getattr(compressor, "common", False) else "compression"
        if shapes is None:
            shapes = self.layout.shapes
        return Compression(compressor, self.encoder, shapes, partial(self.streams.of, purpose))

    def losses(self) -> torch.Tensor:
        return self.engine.losses()

    def count_work(self) -> dict[str, int]:
        """The gradients and the calls of oracles in this process, by the names of their counters."""
        counts = {"gradient_evals": self.gradient_evals, "sample_gradients": self.engine.sample_gradients}
        for name, by_strategy in zip(("lmo_calls", "projections"), self.oracle_calls.sum(0).tolist(), strict=True):
            if self.oracles.is_nonsmooth or hasattr(self.template_optimizer, name):
                counts[name] = by_strategy + self.engine.count_optimizer_calls(name)
        return counts | dict(zip(COUNTED_ORACLES.values(), self.objective.counts.sum(0).tolist(), strict=True))

    def epsilon(self) -> float:
        return self._models.compute_epsilon()

    def at_averages(self) -> AbstractContextManager[None]:
        return self._models.at_averages()

    def keep_step_copies(self) -> StepCopies:
        """Starts to copy the nodes before each step."""
        self._ledger.copies = StepCopies(self._models)
        return self._ledger.copies

    def step_schedulers(self) -> None:
        self._models.step_schedulers(self.step)

    def charge_work_to(self, clock: Clock) -> None:
        self._ledger.charge_work_to(clock)

    def report_work_to(self, arrivals: Arrivals) -> None:
        self._ledger.arrivals = arrivals

    def report_clients_to(self, server: Server) -> None:
        self._ledger.server = weakref.proxy(server)  # it refers to the nodes, and a cycle would keep their rows

    def without(self, absent: Mask) -> AbstractContextManager[None]:
        return self._ledger.leave_out(absent, self.get_named_rows)

    def state_bytes(self) -> tuple[int, int]:
        return self._kept.count_bytes(self.engine.optimizers)

    def state_dict(self) -> Tree:
        return self._states.read_shared()

    def algorithm_state_dict(self) -> dict[str, Tree]:
        return self._states.read_algorithm()

    def node_states(self) -> list[Tree]:
        return self._states.read_nodes()

    def list_state_targets(self) -> list[FindTarget]:
        return self._states.list_targets()

    def load_state_dict(self, shared: Tree, trees: Sequence[Tree]) -> None:
        self._states.load(shared, trees)
