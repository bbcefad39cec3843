"""The engine "functions", for :class:`~gossipsim.tasks.FunctionTask`. It steps all nodes with one optimizer.

Pure functions of torch are traced, see :mod:`~gossipsim.engines.tracing`, and equal the loop up to rounding. Others are
called directly, in the order of the loop and with its bits. Functions of torch then share one backward pass, and
functions of numpy get plain arrays.

A call that draws random numbers or raises an error is undone. The loop repeats it with the node's own stream, or
reports the error.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from gossipsim.engines import support
from gossipsim.engines.base import EngineContext
from gossipsim.engines.closed.engine import get_plain_sgd_rate
from gossipsim.engines.features import RunProfile
from gossipsim.engines.finiteness import is_finite
from gossipsim.engines.layout import ALIGNMENT, aligned, allocate_padded
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.queries import Query
from gossipsim.engines.refusals import Refusal, Unstackable
from gossipsim.engines.stacked.engine import Block, StackedEngine, split_into_blocks
from gossipsim.engines.tracing.objectives import TracedObjectives
from gossipsim.models.variable import NodeVariable, Variable
from gossipsim.optim.constraints import OracleSet
from gossipsim.optim.stacking import EXACT_DTYPES, EXACT_SETS
from gossipsim.spec.introspection.python_code import CodeReport, get_package, is_built_in
from gossipsim.tasks.functions import Array, FunctionTask, NodeObjective
from gossipsim.utils.torch_private import step_without_hooks
from gossipsim.utils.trees import Tree, clone_tensors

Positions = Tensor | list[Tensor]
"""The positions of each node's batch in its data: (n, batch), or a list if the sizes may differ."""

MAX_TRACES = 4
"""A strategy may choose ever larger batches, and the trace for each size has a copy of the data."""

GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)

TORCH_DRAWS = frozenset({"rand", "randn", "rand_like", "randn_like", "randint", "randperm", "normal", "bernoulli"})


class FunctionEngine(StackedEngine):
    """All hosted nodes are one block, whatever the sizes of their batches.

    Args:
        shares_backward: Whether all functions may run before the first backward pass. They must not reuse memory then.
        may_trace: Whether the functions may be traced.
        may_draw: Whether their code names a way to draw numbers, or has parts that were not read. Otherwise functions
            of numpy are watched for draws only at records, since that takes as long as a small gradient.
    """

    name = "functions"
    is_layout_invariant = True

    def __init__(self, context: EngineContext, *, shares_backward: bool, may_trace: bool, may_draw: bool) -> None:
        rows = range(len(context.ids))
        super().__init__(context, [rows])
        assert isinstance(context.task, FunctionTask)
        owners = [int(context.train.take_labels(context.batches.shard(k)[:1])[0, 0]) for k in rows]
        self._objectives = [context.task.objectives[owner] for owner in owners]
        self._owners = dict(zip(context.ids, owners, strict=True))
        self._may_trace = may_trace
        self._guards_every_call = may_draw
        self._takes_numpy = False
        self._shape = len(rows), *context.layout.shapes[0]
        self._shares_backward = shares_backward
        self._gradient_rows = allocate_padded(context.X.shape, context.X)  # an optimizer may modify its gradients
        self._gradients = self._gradient_rows.view(self._shape)
        self._equal_batches = list(split_into_blocks(context.batches.sizes, len(rows)))
        self._labels = context.train.take_labels(slice(None)).numpy()  # (node, position) of each sample
        self._positions: Positions = []
        self._batch_samples = int(context.batches.sizes.sum())
        self._traces: dict[int | None, TracedObjectives | None] = {}  # by batch size
        self._all_objectives = context.task.objectives
        self._has_whole_batches = (context.config.batch_size or math.inf) >= self._objectives[0].samples

    def compute_gradients(self, rows: Sequence[int], points: Tensor | None, G: Tensor, keep_losses: bool) -> None:
        self._require_all_nodes(rows)
        # A gradient with effects may use what the function has cached.
        needs_losses = keep_losses or not (self._takes_numpy and self._context.config.may_try_loss)
        points = self._context.X if points is None else points
        losses = self._evaluate(points, self._draw_positions(), G, needs_losses=needs_losses)
        if needs_losses:
            self._note_losses(losses)
        self.gradient_evals += len(rows)
        self.sample_gradients += self._batch_samples

    def draw_batches(self, rows: Sequence[int]) -> None:
        self._draw_positions()

    def answer(self, rows: Sequence[int], query: Query, out: Tensor) -> None:
        if query.oracle != "hvp" and query.data != "val":
            positions = self._draw_positions() if query.data == "batch" else query.positions
            try:
                losses = self._evaluate(query.points, positions, out if query.oracle == "grad" else None)
            except Unstackable:
                pass
            else:
                self._note_losses(losses)
                if query.oracle == "loss":
                    out.copy_(torch.tensor(losses, dtype=torch.float64))
                return
        if query.data == "batch":
            super().draw_batches(rows)
        super().answer(rows, query, out)

    def step(self, rows: Sequence[int], G: Tensor) -> None:
        self._require_all_nodes(rows)
        (block,) = self.blocks
        X = self._context.X
        if (rate := get_plain_sgd_rate(block)) is not None:
            X.add_(G.detach().to(X.dtype), alpha=-rate)
            return
        self._gradient_rows.copy_(G.detach())
        if self._needs_finite and not is_finite([self._gradients]):
            raise Unstackable("nodes with a non-finite gradient skip their step")
        block.parameters[0].grad = self._gradients
        if not self._context.config.user_optimizer:
            step_without_hooks(block.optimizer)
            return
        with self._undo_failed_step(block.optimizer):
            step_without_hooks(block.optimizer)

    @contextmanager
    def _undo_failed_step(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """A context for a step that runs the user's oracles, which may draw or fail."""
        X = self._context.X
        start = X.clone()
        state = {p: clone_tensors(entries) for p, entries in optimizer.state.items()}
        try:
            with self._forbid_random_draws():
                yield
        except Exception as error:
            X.copy_(start)
            optimizer.state.clear()
            optimizer.state.update(state)
            raise Unstackable("the optimizer draws random numbers or raises an error") from error

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        G = torch.empty_like(self._context.X)
        counts = self.gradient_evals, self.sample_gradients
        self.compute_gradients(rows, None, G, keep_losses)
        try:
            self.step(rows, G)
        except Unstackable:
            self.gradient_evals, self.sample_gradients = counts  # the loop repeats the gradient
            raise

    def compute_objectives(
        self, row: Tensor, shards: Sequence[Tensor], max_samples: int, G: Tensor | None = None
    ) -> Tensor | None:
        if any(len(shard) > max_samples for shard in shards):
            return None
        gradients = None if G is None else torch.empty_like(G)
        try:
            losses = self._evaluate(row.clone().expand(len(shards), -1), None, gradients)
        except Unstackable:
            return None
        if G is not None and gradients is not None:
            G += gradients
        return torch.tensor(losses, dtype=torch.float64)

    def compare_traces(self) -> None:
        watch = self._context.trace_watch
        for traced in () if watch.is_dropped else filter(None, self._traces.values()):
            if not traced.matches_functions(self._context.X, traced.draw_trial_positions()):
                watch.has_mismatch = True

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        super().load_state_dict(trees)
        positions = [targets[:, 1] for _, targets in self.blocks[0].node_batches]
        self._positions = torch.stack(positions) if len(set(map(len, positions))) == 1 else positions

    def _draw_if_needed(self, block: Block) -> None:
        if block.batch is not None or block.node_batches:
            return
        drawn = []
        for rows in self._equal_batches:
            drawn.append(torch.from_numpy(self._labels[self._context.batches.next_of(rows).numpy()]))
        if len(drawn) == 1:
            block.batch = drawn[0], drawn[0]
            self._positions = drawn[0][:, :, 1]
        else:
            block.node_batches = [(own, own) for samples in drawn for own in samples.unbind()]
            self._positions = [targets[:, 1] for _, targets in block.node_batches]

    def _draw_positions(self) -> Positions | None:
        """The positions of each node's current batch in its data; None if batches are whole shards."""
        if self._context.config.batch_size is None:
            return None
        self._draw_if_needed(self.blocks[0])
        return self._positions

    def _note_losses(self, losses: list[float]) -> None:
        self._losses[:, 0] = losses
        self._losses[:, 1] = 1.0
        if not math.isfinite(sum(losses)):
            self._context.finiteness.origins.check_losses(slice(None), torch.tensor(losses, dtype=torch.float64))
            self._context.finiteness.mark_non_finite(k for k, loss in enumerate(losses) if not math.isfinite(loss))

    def _evaluate(
        self, points: Tensor, positions: Positions | None, G: Tensor | None, *, needs_losses: bool = True
    ) -> list[float]:
        """The losses at the rows (n, d). Writes their gradients into G (n, d), if that is given.

        Raises:
            Unstackable: A function has drawn random numbers or raised an error.
        """
        if not (self._takes_numpy or any(self._traces.values())):  # a function may show that only in its first call
            self._takes_numpy = all(objective.takes_numpy for objective in self._objectives)
        try:
            losses = self._call(points.detach(), positions, G, needs_losses=needs_losses)
        except Unstackable:
            raise
        except Exception as error:
            raise Unstackable(f"a function has raised a {type(error).__name__}") from error
        return [0.0 + loss for loss in losses]  # the loop sums losses, which turns -0.0 into 0.0

    def _call(self, X: Tensor, positions: Positions | None, G: Tensor | None, *, needs_losses: bool) -> list[float]:
        watch = self._context.trace_watch
        if self._may_trace and not watch.is_dropped and not isinstance(positions, list):
            # A batch of the run with all samples keeps their order.
            is_whole = positions is self._positions and self._has_whole_batches
            batch = None if is_whole else positions
            batch_size = None if batch is None else batch.shape[1]
            is_new = batch_size not in self._traces
            if traced := self._find_traces(batch_size):
                is_last_step = self._context.finiteness.step == watch.last_step
                is_compared = watch.is_watched and (watch.direct_rounds or is_last_step)
                if is_compared and not traced.matches_functions(X, batch):
                    watch.has_mismatch = True
                has_just_matched = is_new and not watch.is_watched
                if has_just_matched or not watch.direct_rounds:
                    return traced.evaluate(X, batch, G)
        batches = [None] * len(self._objectives) if positions is None else list(positions)
        if self._takes_numpy:
            if not (needs_losses or self._guards_every_call):
                return self._call_numpy(X, batches, G, needs_losses=False)
            with self._forbid_random_draws():
                return self._call_numpy(X, batches, G, needs_losses=needs_losses)
        with self._forbid_random_draws(), torch.set_grad_enabled(G is not None):
            return self._call_torch(X, batches, G)

    def _find_traces(self, batch_size: int | None) -> TracedObjectives | None:
        """The traces for batches of this size, or None. All processes get the same answer."""
        if batch_size not in self._traces:
            if len(self._traces) >= MAX_TRACES:
                del self._traces[next(iter(self._traces))]
            self._traces[batch_size] = self._provide_traces(batch_size)
        return self._traces[batch_size]

    def _provide_traces(self, batch_size: int | None) -> TracedObjectives | None:
        """Traces that have matched the functions in this run. Those of an earlier run of the call need no recording."""
        start = self.blocks[0].start.view(self._shape[1:])
        config = self._context.config
        hosts_all = list(self._owners.values()) == list(range(len(self._all_objectives)))
        shared = config.shared_traces if hosts_all and not config.watches_traces else {}
        key = batch_size, start.shape, start.dtype
        traced: TracedObjectives | None = shared.pop(key, None)
        if traced is None or not traced.suits_run(start):
            try:
                traced = TracedObjectives(self._all_objectives, self._owners, start, batch_size)
            except Exception:  # autograd will raise the errors that are not those of tracing
                return None
        if len(shared) >= MAX_TRACES:
            del shared[next(iter(shared))]
        shared[key] = traced
        return traced

    def _call_numpy(
        self, X: Tensor, batches: Sequence[Tensor | None], G: Tensor | None, *, needs_losses: bool
    ) -> list[float]:
        points = self._copy_points(X) if needs_losses else [None] * len(batches)
        gradients: Iterable[tuple[Array, Array] | None] = [None] * len(batches)
        if G is not None:
            gradients = zip(self._copy_points(X), _list_rows(G.numpy(), self._shape), strict=True)
        return list(map(NodeObjective.evaluate_array, self._objectives, points, batches, gradients))

    def _copy_points(self, X: Tensor) -> list[Array]:
        """A function may keep or change its argument."""
        return _list_rows(_copy_to_array(X), self._shape)

    def _call_torch(self, X: Tensor, batches: Sequence[Tensor | None], G: Tensor | None) -> list[float]:
        leaves = [x.requires_grad_() for x in aligned(X).view(self._shape).unbind()]
        size = len(leaves) if self._shares_backward else 1
        values = []
        for start in range(0, len(leaves), size):
            part = slice(start, start + size)
            losses = torch.stack(list(map(NodeObjective.evaluate, self._objectives[part], leaves[part], batches[part])))
            if G is not None:
                gradients = torch.autograd.grad(losses, leaves[part], torch.ones_like(losses))
                torch.stack(gradients, out=G[part].view(len(losses), *self._shape[1:]))
            values += losses.tolist()
        return values


def _list_rows(X: Array, shape: Sequence[int]) -> list[Array]:
    """Views of the rows, which are arrays even for a scalar variable."""
    shaped = X.reshape(shape)
    if shaped.ndim > 1:
        return list(shaped)
    return [shaped[k, ...] for k in range(len(shaped))]


def _copy_to_array(X: Tensor) -> Array:
    """A copy of X (n, d) with aligned rows, since the bits of a product can depend on its address."""
    n, d = X.shape
    unit = ALIGNMENT // X.element_size()
    copy = torch.empty(n, -(-d // unit) * unit, dtype=X.dtype).numpy()[:, :d]
    copy[:] = X.numpy()
    return copy


def find_function_refusal(config: NodeConfig, code: CodeReport) -> Refusal | None:
    """Why the engine might not have the bits of the loop, or None.

    Args:
        code: The properties of the functions and their gradients.
    """
    profile = RunProfile(replace(config, plain_loop=None))
    if refusal := profile.find_refusal(support.FUNCTIONS):
        return refusal
    optimizer, _ = config.optimizer(config.initial_model(0))
    sets = {type(feasible_set) for _, feasible_set in getattr(optimizer, "constraints", list)()}
    # A shortcut for functions that are likely to draw. The engine observes the draws of all others.
    draws = "random" in code.custom_names or any(isinstance(value, GENERATORS) for value in code.objects.values())
    # A call that draws is repeated, and so would be its effects.
    may_repeat_effects = code.unknown is not None and not TORCH_DRAWS.isdisjoint(code.custom_names)
    reasons = {
        f"a function {code.state}": code.state is not None,
        "a function uses numpy.random or random": draws,
        f"a function draws random numbers, and {code.unknown}": may_repeat_effects,
        "the model is not a Variable": not profile.module_types <= {Variable, NodeVariable},
        f"equal bits are not known for {config.dtype}": config.dtype not in EXACT_DTYPES,
        f"equal bits are not known for {type(optimizer).__name__}": not is_built_in(type(optimizer)),
        "equal bits are not known for the set": not sets <= {*EXACT_SETS, OracleSet},
    }
    return next((Refusal(reason) for reason, applies in reasons.items() if applies), None)


def may_draw_numbers(code: CodeReport) -> bool:
    """Whether functions may draw from a global generator, judging by their code."""
    # Reading reports the generators of numpy and Python as unknown code, but not that of torch.
    return code.unknown is not None or any(get_package(value) == "torch" for value in code.objects.values())


def has_own_samples(context: EngineContext, task: FunctionTask) -> bool:
    """Whether the shard of each hosted node is all the data of one function, in order."""
    for k in range(len(context.ids)):
        shard = context.batches.shard(k)
        if not torch.equal(shard, task.shards[int(context.train.take_labels(shard[:1])[0, 0])]):
            return False
    return True
