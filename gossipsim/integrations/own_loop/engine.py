"""The engine of one node whose gradients come from the user's backward pass, and whose steps are the user's."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from gossipsim.engines.base import EngineContext, OptimizedRows, fill_learning_rates
from gossipsim.engines.decay import Group, add_decay, list_sgd_groups, read_decays
from gossipsim.engines.finiteness import is_finite
from gossipsim.engines.layout import aligned
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import Node
from gossipsim.engines.queries import Query
from gossipsim.integrations.own_loop.optimizers import list_members, only_reads_gradients
from gossipsim.integrations.own_loop.parameters import UserParameters, is_sharded
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.streams import list_global_generators
from gossipsim.utils.trees import Tree

MAX_BUFFER_BYTES = 1 << 23
"""Rows up to this size keep a buffer for the optimizer's gradients, whose views need not be created in each step."""

MAX_TAPE_BYTES = 1 << 30
"""The memory for the results of one round. A round that needs more cannot be resumed exactly."""

MISSING_ORACLES = {
    "shard": "evaluates whole shards, but your loop provides only batches",
    "chosen": "chooses its samples, but your loop provides the batches",
    "val": "evaluates validation data, but your loop provides only training batches",
    "hvp": "needs Hessian-vector products, which your loop does not compute",
}
"""The data and the oracle that a user's loop does not have, with the reason for refusing a strategy."""


class Request(NamedTuple):
    """The gradient that the strategy waits for.

    Attributes:
        is_own: Whether this node takes part in the step.
        point: The row (d,) at which to evaluate; None: the node's own.
        is_plain: Whether the optimizer then steps with this very gradient.
    """

    is_own: bool
    point: Tensor | None = None
    is_plain: bool = False


@dataclass
class UserStep:
    """One call of `optimizer.step`.

    Attributes:
        call: The optimizer's own method. It takes a closure or nothing.
        closure: Computes the loss and its gradient. None: the parameters have their gradient.
        has_gradient: False if the node has no batch, or its gradient has overflowed. It then counts as zero.
        loss: The return value for the user.
        error: The exception of the closure's first call. The strategy then still waits for this gradient.
    """

    call: Callable[..., Any]
    closure: Callable[..., Any] | None = None
    has_gradient: bool = True
    loss: Any = None
    error: BaseException | None = None
    _has_evaluated: bool = False

    def evaluate(self, *args: Any, **options: Any) -> Any:
        """Calls the closure."""
        assert self.closure is not None
        self.error = None
        try:
            loss = self.closure(*args, **options)
        except BaseException as error:
            self.error = None if self._has_evaluated else error
            raise
        self._has_evaluated = True
        return loss


@dataclass
class Tape:
    """The results of the engine in the present round, with which the strategy can run again up to the same point.

    Attributes:
        entries: One per call; None for a result that the strategy cannot see. None as a whole: nothing is recorded.
        after_result: Hook that runs before a result is recorded.
        unread: Results to return before anything is computed.
    """

    entries: list[Tensor | None] | None = None
    after_result: Callable[[], None] = lambda: None
    unread: deque[Tensor | None] = field(default_factory=deque)
    _nbytes: int = 0

    def fill(self, out: Tensor, compute: Callable[[], None], *, is_visible: bool = True) -> None:
        """Writes the next result into `out`, from the tape or by `compute`."""
        if not self.unread:
            compute()
        elif (entry := self.unread.popleft()) is not None:
            out.copy_(entry)
        self.after_result()
        if self.entries is not None:
            self._nbytes += out.nbytes * is_visible
            self.entries.append(out.clone() if is_visible else None)
            if self._nbytes > max(MAX_TAPE_BYTES, 2 * out.nbytes):
                self.entries = None


class UserLoopEngine(LoopEngine):
    """Pauses the strategy before the first gradient of each step, until the user calls `optimizer.step()`.

    It also pauses for steps in which this node takes no part, so all ranks pause at the same points.

    Attributes:
        node: The user's optimizer, and the model whose parameters are windows of the row. The memory of the row must
            therefore never move, as that of a copy-on-write tensor does.
        pause: Returns control to the user's loop, and returns the user's next step.
        tape: Records or replays the results.
        hides_row: Whether the next plain step is followed by another one at once, so the strategy cannot see its row.
    """

    name = "own loop"

    def __init__(self, context: EngineContext, parameters: UserParameters) -> None:
        self._parameters = parameters
        model = context.config.initial_model(0)
        values = [p.data for p in model.parameters() if p.requires_grad]
        self._strides = [torch.empty_like(value, device="meta").stride() for value in values]  # such as channels_last
        self._is_contiguous = all(value.is_contiguous() for value in values)
        super().__init__(context)
        self.node: Node = self._nodes[0]
        for view, value in zip(self.node.views, values, strict=True):
            view.copy_(value)
        sparse = [member for member in list_members(self.node.optimizer) if isinstance(member, torch.optim.SparseAdam)]
        sparse_ids = {id(p) for member in sparse for p in list_parameters(member)}
        self._sparse_indices = [index for index, p in enumerate(parameters.trainable) if id(p) in sparse_ids]
        self.pause: Callable[[Request], UserStep]
        self.tape, self.hides_row = Tape(), False
        self._outside_decays: dict[Tensor, float] = {}  # for the next step; see `_add_decay`
        self._request: Request
        self._user_step: UserStep
        self._evaluations = 0  # gradients and losses since the last step
        self._first_draws: list[Tensor] = []  # the states of the global generators before the step's first closure

    def bind(self, row: Tensor | None) -> None:
        """Gives the model the parameters in a row (d,). None: the node's own."""
        self._bind_to_row(self.node, self._context.X[0] if row is None else row)
        self._parameters.copy_to_model()

    def check_model(self) -> None:
        """Takes over values that were assigned to parameters.

        Raises:
            ValueError: The model no longer fits its row.
        """
        node = self.node
        if [p.data_ptr() for p in node.parameters] != node.places:
            self._parameters.check_kinds()
            self._rebind_to_row(node)

    def read_model(self) -> Tensor:
        """The node's row (d,), with the present values of the model. The model must be bound to it."""
        self.check_model()
        self._parameters.copy_to_row()
        return self._context.X[0]

    def release(self) -> None:
        """Gives each parameter memory of its own again."""
        for p, window in zip(self._parameters.trainable, self.node.parameters, strict=True):
            if p is window:
                p.data = p.data.clone()
        for module in self.node.model.modules():
            vars(module).pop("flatten_parameters", None)

    def forget_batches(self, rows: Sequence[int]) -> None:
        self._evaluations = 0

    def compute_gradients(self, rows: Sequence[int], points: Tensor | None, G: Tensor, keep_losses: bool) -> None:
        point = None if points is None else aligned(points)[0]
        self._await_gradient(Request(bool(rows), point))
        if rows:
            self._fill(G[0], partial(self._copy_gradient, point, G[0]))

    def draw_batches(self, rows: Sequence[int]) -> None:
        pass

    def answer(self, rows: Sequence[int], query: Query, out: Tensor) -> None:
        if reason := MISSING_ORACLES.get(query.oracle) or MISSING_ORACLES.get(query.data):
            raise ValueError(f"the strategy {reason}; use gs.train")
        self._await_gradient(Request(bool(rows)))
        if rows:
            self._fill(out, partial(self._copy_loss, query.points[0], out))

    def require_lasting_batches(self) -> None:
        raise ValueError(
            "the strategy calls nodes.loss after the last step of a round, where your loop has no batch; call it "
            "before nodes.apply, or use gs.train"
        )

    def step(self, rows: Sequence[int], G: Tensor) -> None:
        if rows:
            self.tape.fill(self._context.X, partial(self._step_along, G))

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        self._await_gradient(Request(bool(rows), is_plain=bool(rows)))
        if rows:
            self._fill(self._context.X, self._take_plain_step, is_visible=not self.hides_row)

    def iter_optimizers(self, rows: Sequence[int]) -> Iterator[OptimizedRows]:
        parameters = self._parameters.trainable  # the optimizer does not know their stand-ins
        if any(map(is_sharded, parameters)):
            raise ValueError("the strategy reads or writes the optimizer's state, which FSDP has sharded; use gs.train")
        return (OptimizedRows(self.node.optimizer, parameters, k) for k in rows)

    def run_repeatably(self, operation: Callable[[], None], out: Tensor) -> None:
        self.tape.fill(out, operation)

    def list_decaying_groups(self) -> list[Group]:
        return list_sgd_groups(list_members(self.node.optimizer))

    def add_weight_decay(self, rows: Sequence[int], G: Tensor) -> None:
        if rows:
            self.tape.fill(G, partial(self._add_decay, G))

    def _add_decay(self, G: Tensor) -> None:
        context = self._context
        groups = self.list_decaying_groups()
        add_decay(G, context.X, context.layout.slices, groups, self._parameters.trainable, self.node.unused)

        # A group may also have parameters outside the model, such as those of a loss. They must keep their decay.
        decays = read_decays(groups)
        outside = decays.keys() - map(id, self._parameters.trainable)
        self._outside_decays = {p: decays[id(p)] for group in groups for p in group["params"] if id(p) in outside}

    def write_learning_rates(self, out: Tensor) -> set[float] | None:
        views = self._context.layout.views(out[0])
        rates: set[float] = set()
        self.tape.fill(
            out, lambda: rates.update(fill_learning_rates(self.node.optimizer, self._parameters.trainable, views))
        )
        return rates or None  # a replay has the earlier rates only on its tape

    def node_states(self) -> list[Tree]:
        """Nothing: the user's optimizer and buffers do not return to the start of a round."""
        return [{}]

    def load_state_dict(self, trees: Sequence[Mapping[str, Any]]) -> None:
        pass

    def _await_gradient(self, request: Request) -> None:
        self._evaluations += 1
        if self._evaluations == 1:
            self._request = request
            self._user_step = self.pause(request)

    def _fill(self, out: Tensor, compute: Callable[[], None], *, is_visible: bool = True) -> None:
        """:meth:`Tape.fill`. If the user's closure raises, the strategy asks again, so its round can still be saved."""
        while True:
            try:
                return self.tape.fill(out, compute, is_visible=is_visible)
            except BaseException:
                if self._user_step.error is None:
                    raise
            self._user_step = self.pause(self._request)

    def _evaluate_again(self) -> None:
        """Prepares a further gradient of the same batch."""
        if self._user_step.closure is None:
            raise ValueError("the strategy needs several gradients of a batch; call optimizer.step(closure)")
        self._parameters.set_gradients([None] * len(self.node.parameters))

    def _get_model(self, k: int) -> nn.Module:
        return self._parameters.model

    def _call_closure(self, closure: Callable[[], Any], point: Tensor | None) -> Any:
        """The closure's result at a row (d,). Further calls in a step repeat the first one's draws from torch."""
        generators = list_global_generators(self._context.X.device)
        states = [generator.get_state() for generator in generators]
        is_first = self._evaluations == 1 or not self._first_draws
        if is_first:
            self._first_draws = states
        else:
            _set_states(generators, self._first_draws)
        self.bind(point)
        try:
            with torch.enable_grad():
                loss = closure()
            if point is None:  # the closure may have changed weights
                self._parameters.copy_to_row()
        finally:
            self.bind(None)
            if not is_first:
                _set_states(generators, states)
        if is_first:
            self._user_step.loss = loss
        return loss

    def _copy_loss(self, point: Tensor, out: Tensor) -> None:
        step = self._user_step
        if not step.has_gradient:
            return
        self._parameters.set_gradients([None] * len(self.node.parameters))
        if step.closure is None or (loss := self._call_closure(step.evaluate, point)) is None:
            raise ValueError("the strategy needs losses; call optimizer.step(closure) with a closure that returns it")
        out.fill_(loss.item() if isinstance(loss, Tensor) else loss)

    def _copy_gradient(self, point: Tensor | None, out: Tensor) -> None:
        node, step = self.node, self._user_step
        if step.has_gradient and self._evaluations > 1:
            self._evaluate_again()
        if step.has_gradient and step.closure is not None:
            self._call_closure(step.evaluate, point)
        gradients = self._parameters.list_gradients() if step.has_gradient else [None] * len(node.parameters)
        node.unused = [index for index, gradient in enumerate(gradients) if gradient is None]
        is_dense = not node.unused and not any(g.is_sparse for g in gradients if g is not None)
        if is_dense and self._is_contiguous and self._parameters.mirror is None:
            with torch.no_grad():  # one operation instead of several per parameter
                self._context.layout.flatten(cast(list[Tensor], gradients), out)
            return
        for view, gradient in zip(self._get_views(out), gradients, strict=True):
            view.zero_() if gradient is None else view.copy_(gradient.detach().to_dense())

    def _take_plain_step(self) -> None:
        step = self._user_step
        if step.has_gradient:
            if self._evaluations > 1:
                self._evaluate_again()
            step.loss = self._call_optimizer(step.call if step.closure is None else partial(step.call, step.evaluate))

    def _step_along(self, G: Tensor) -> None:
        """Steps with the strategy's direction. The parameters keep the user's gradients, as in PyTorch."""
        node = self.node
        directions: list[Tensor | None] = list(self._split_direction(G))
        for index in node.unused:
            if not cast(Tensor, directions[index]).any():
                directions[index] = None
        if self._needs_finite and not is_finite(direction for direction in directions if direction is not None):
            self._context.finiteness.mark_non_finite([0])
            self._context.X[0] = math.nan
            return
        has_direction = not node.unused or any(direction is not None for direction in directions)
        for index in self._sparse_indices:
            directions[index] = None if (values := directions[index]) is None else values.to_sparse(1)
        own = self._parameters.swap_gradients(directions)
        outside = {p: p.grad for p in self._outside_decays if p.grad is not None}
        for p, gradient in outside.items():
            p.grad = gradient.add(p.detach(), alpha=self._outside_decays[p])
        self._outside_decays = {}
        try:
            if node.needs_closure:
                self._take_plain_step()
            elif has_direction or self._user_step.has_gradient:
                self._call_optimizer(self._user_step.call)
        finally:
            self._parameters.set_gradients(own)
            for p, gradient in outside.items():
                p.grad = gradient

    def _split_direction(self, G: Tensor) -> list[Tensor]:
        """The gradients for the optimizer. It may change them, but the strategy may still need G."""
        node = self.node
        if G.nbytes <= MAX_BUFFER_BYTES:
            buffer = self._get_gradient_buffer().copy_(G)
            if node.gradients is None:
                node.gradients = self._get_views(buffer[0])
            return node.gradients
        return self._get_views(aligned(G)[0] if only_reads_gradients(node.optimizer) else G[0].clone())

    def _call_optimizer(self, call: Callable[[], Any]) -> Any:
        """Steps from the node's row, which then has the result."""
        self._parameters.copy_to_model()
        loss = call()
        self._parameters.copy_to_row()
        self._rebind_to_row(self.node)
        return loss

    def _bind_to_row(self, node: Node, row: Tensor) -> None:
        """Each parameter gets a storage object of its own, or savers would take them for one tied tensor."""
        storage = row.untyped_storage()
        node.parameters = self._parameters.windows
        node.views = []
        for view in self._get_views(row):
            start = int(view.storage_offset()) * row.itemsize
            window = storage[start : start + view.nbytes]
            node.views.append(row.new_empty(0).set_(window, 0, view.shape, view.stride()))
        node.places = [view.data_ptr() for view in node.views]
        for p, view in zip(node.parameters, node.views, strict=True):
            p.data = view

    def _get_views(self, row: Tensor) -> list[Tensor]:
        """The parameters as views into a row (d,), in their own memory format."""
        layout, offset = self._context.layout, int(row.storage_offset())
        parts = zip(layout.shapes, self._strides, layout.slices, strict=True)
        return [row.as_strided(shape, strides, offset + columns.start) for shape, strides, columns in parts]


def _set_states(generators: Sequence[torch.Generator], states: Sequence[Tensor]) -> None:
    for generator, state in zip(generators, states, strict=True):
        generator.set_state(state)
