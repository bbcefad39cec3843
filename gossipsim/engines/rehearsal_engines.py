"""Engines for rehearsals, which find the time and the traffic of a run without its data and its model's passes.

Node i has the stand-in objective f_i(x) = ||x - c_i||^2 / 2, for a random point c_i. Its losses and gradients agree, so
line searches end, and the nodes drift apart as they do on real data.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from gossipsim.data.problem import Problem
from gossipsim.engines.base import Engine, EngineContext, PassState, load_training_batch
from gossipsim.engines.function_calls import copy_tensors
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import Node
from gossipsim.engines.queries import Query
from gossipsim.engines.reading import cast_tensor
from gossipsim.utils.streams import generator
from gossipsim.utils.torch_private import pytree
from gossipsim.utils.trees import Tree

LEARNING_RATE = 0.01
"""The rate of all steps without an optimizer. It is far below the stability limits for the curvature 1."""


class RowsRehearsal(Engine):
    """Gradient steps on the rows, without models and optimizers. On the device "meta", it computes nothing.

    The nodes have only the sizes of their batches, and no state beside their rows.

    Attributes:
        steps: The steps that optimizers would have taken, summed over the nodes.
    """

    name = "rehearsal"
    shares_models = True

    def __init__(self, context: EngineContext) -> None:
        self._X = context.X
        self._centers = _draw_centers(context.X)
        self._batch_sizes = _BatchSizes(context)
        self._outputs = _RepeatedOutputs(context, self._batch_sizes)
        self.gradient_evals = 0
        self.steps = 0
        self.optimizers = []
        self.schedulers = []

    def __iter__(self) -> Iterator[Node]:
        raise ValueError("it uses the models or optimizers of single nodes")

    def compute_gradients(self, rows: Sequence[int], points: Tensor | None, G: Tensor, keep_losses: bool) -> None:
        self._count_gradients(rows)
        if points is None:
            points = self._X
        if not G.is_meta:
            index = self._select(rows)
            G[index] = points[index] - self._centers[index]

    def step(self, rows: Sequence[int], G: Tensor) -> None:
        self.steps += len(rows)
        if not G.is_meta:
            index = self._select(rows)
            self._X[index] -= LEARNING_RATE * G[index]

    def descend(self, rows: Sequence[int], keep_losses: bool) -> None:
        self._count_gradients(rows)
        if self._X.is_meta:
            self.steps += len(rows)
        elif len(rows) == len(self._X):
            self.steps += len(rows)
            self._X.lerp_(self._centers, LEARNING_RATE)
        else:
            self.steps += len(rows)
            index = list(rows)
            self._X[index] -= LEARNING_RATE * (self._X[index] - self._centers[index])

    def _count_gradients(self, rows: Sequence[int]) -> None:
        self.gradient_evals += len(rows)
        self.sample_gradients += self._batch_sizes.count(rows)

    def _select(self, rows: Sequence[int]) -> slice | list[int]:
        return slice(None) if len(rows) == len(self._X) else list(rows)

    def answer(self, rows: Sequence[int], query: Query, out: Tensor) -> None:
        if query.oracle == "forward":
            self._outputs.answer(rows, query)
        elif not out.is_meta:
            _answer(self._centers, list(rows), query, out)

    def count_batch_samples(self, rows: Sequence[int]) -> int:
        return self._batch_sizes.count(rows)

    def losses(self) -> Tensor:
        return self._X.new_zeros(len(self._X), 3, dtype=torch.float64)

    def write_learning_rates(self, out: Tensor) -> set[float]:
        out.fill_(LEARNING_RATE)
        return {LEARNING_RATE}

    def forget_batches(self, rows: Sequence[int]) -> None:
        self._batch_sizes.forget(rows)
        self._outputs.calls_in_step = 0

    def draw_batches(self, rows: Sequence[int]) -> None:
        pass

    def read_pass_states(self, rows: Sequence[int]) -> list[PassState]:
        return [PassState(None, [], {}, {})] * len(rows)

    def write_pass_states(self, rows: Sequence[int], states: Sequence[PassState]) -> None:
        pass

    def buffers(self) -> list[dict[str, Tensor]]:
        return [{} for _ in self._X]

    def select_buffers(self, rows: Sequence[int], names: Sequence[str]) -> list[list[Tensor]]:
        return []

    def node_states(self) -> list[Tree]:
        return [{} for _ in self._X]

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        pass


class OptimizersRehearsal(LoopEngine):
    """The loop with the stand-in objective, for costs that depend on the optimizers: their closures or their state."""

    def __init__(self, context: EngineContext) -> None:
        super().__init__(context)
        self._centers = _draw_centers(context.X)
        self._batch_sizes = _BatchSizes(context)
        self._outputs = _RepeatedOutputs(context, self._batch_sizes)

    def forget_batches(self, rows: Sequence[int]) -> None:
        super().forget_batches(rows)
        self._batch_sizes.forget(rows)
        self._outputs.calls_in_step = 0

    def _count_samples(self, k: int) -> int:
        return self._batch_sizes.count([k])

    def draw_batches(self, rows: Sequence[int]) -> None:
        pass

    def answer(self, rows: Sequence[int], query: Query, out: Tensor) -> None:
        if query.oracle == "forward":
            self._outputs.answer(rows, query)
        else:
            _answer(self._centers, list(rows), query, out)

    def _backpropagate(self, k: int) -> None:
        loss = 0.0
        for p, center in zip(self._nodes[k].parameters, self._get_views(self._centers[k]), strict=True):
            p.grad = p.detach() - center
            loss += float(p.grad.square().sum()) / 2
        self._record_loss(k, loss)


class _BatchSizes:
    """The sizes of the nodes' current batches. They vary only in local epochs and with DataLoaders."""

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._drawn: dict[int, int] = {}

    def count(self, rows: Sequence[int]) -> int:
        """The samples in the batches of these nodes."""
        context = self._context
        if context.batches.min_last_batch is None and not context.config.has_loaders:
            return int(context.batches.sizes[list(rows)].sum())
        for k in rows:
            if k not in self._drawn:
                self._drawn[k] = context.count_samples(k, context.batches.next(k))
        return sum(self._drawn[k] for k in rows)

    def forget(self, rows: Sequence[int]) -> None:
        for k in rows if self._drawn else ():
            self._drawn.pop(k, None)


class _RepeatedOutputs:
    """Results for `nodes.forward`, whose sizes decide the traffic if a strategy sends them.

    The function runs once on the initial model, for each place in a step and each size of its inputs.
    """

    def __init__(self, context: EngineContext, batch_sizes: _BatchSizes) -> None:
        self._context = context
        self._batch_sizes = batch_sizes
        self._results: dict[Hashable, Any] = {}
        self.calls_in_step = 0

    def answer(self, rows: Sequence[int], query: Query) -> None:
        call = query.call
        assert call is not None
        self.calls_in_step += 1
        for k in rows:
            samples = self._batch_sizes.count([k]) if query.read_samples is None else len(query.read_samples(k)[1])
            entries = call.list_entries(k)
            shapes = tuple(leaf.shape for leaf in pytree.tree_leaves(entries) if isinstance(leaf, Tensor))
            key = getattr(call.function, "__code__", None), self.calls_in_step, samples, shapes
            if key not in self._results:
                self._results[key] = self._call(call.function, samples, entries)
            call.results[k] = copy_tensors(self._results[key])

    @torch.no_grad()
    def _call(self, function: Callable[..., Any], samples: int, entries: list[Any]) -> Any:
        context = self._context
        cpu = torch.device("cpu")
        batch: Any = context.load_batch(torch.arange(samples) % len(context.train), 0)
        if Problem(context.task).loads_batches:
            batch = load_training_batch(context.task, context.augment, batch[0], 0, cpu)
        else:
            batch = tuple(cast_tensor(values, cpu, context.X.dtype) for values in batch)
        if context.X.is_meta:
            entries = pytree.tree_map_only(Tensor, lambda entry: torch.zeros(entry.shape, dtype=entry.dtype), entries)
        with context.config.casting(cpu):
            result = function(context.config.initial_model(0), batch, *entries)
        return pytree.tree_map_only(Tensor, lambda value: value.to(context.X.device), result)


def _draw_centers(X: Tensor) -> Tensor:
    """The points c_i, as rows like X with a norm of about 1."""
    if X.is_meta:
        return X
    return torch.empty_like(X).normal_(std=X.shape[1] ** -0.5, generator=generator(0, None, "rehearsal"))


def _answer(centers: Tensor, rows: list[int], query: Query, out: Tensor) -> None:
    gradients = query.points[rows] - centers[rows]
    if query.oracle == "loss":
        out[rows] = gradients.square().sum(1) / 2
    elif query.oracle == "grad":
        out[rows] = gradients
    else:
        assert query.directions is not None
        out[rows] = query.directions[rows]
