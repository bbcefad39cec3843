"""Copies of the nodes before a step, from which a debugger shows how a non-finite value has arisen."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossipsim.data.problem import Problem
from gossipsim.engines.base import compute_loss, load_training_batch
from gossipsim.engines.finiteness import decode_mark, find_non_finite_rows
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.outside_row import restore_buffers
from gossipsim.nodes.hosted import HostedModels
from gossipsim.utils.trees import Tree


class Scene(NamedTuple):
    """A node before the step that has spoiled it.

    Attributes:
        model: A copy of its model.
        batch: Its inputs and targets, or the batch of a `training_step`.
        loss: Computes the training loss of that model on that batch.
    """

    model: nn.Module
    batch: Any
    loss: Callable[[], Tensor]


class _Copy(NamedTuple):
    """All hosted nodes before a step. `states` are those of the engine, which have the batches."""

    X: Tensor
    buffers: list[dict[str, Tensor]]
    states: list[Tree]
    steps: list[int]


class StepCopies:
    """Keeps copies for the latest step and for that of the first mark, each with the step before it."""

    def __init__(self, models: HostedModels) -> None:
        self._models = models
        self._context = models.context
        self._copies: dict[int, _Copy] = {}

    def add(self, rows: Sequence[int]) -> None:
        """Copies the nodes before those in `rows` evaluate their batch."""
        context, engine = self._context, self._models.supervisor.engine
        step = context.finiteness.step
        marked = [decode_mark(mark)[0] for mark in context.finiteness.origins.marks.tolist() if mark]
        first = min([step, *marked, *filter(None, context.finiteness.since.tolist())])
        needed = {first - 1, first, step - 1, step}
        self._copies = {at: copy for at, copy in self._copies.items() if at in needed}
        if step in self._copies and step in marked:  # a later operation of the step that has gone wrong
            return
        engine.draw_batches(rows)
        buffers = [
            {name: value.clone() for name, value in own.items() if name not in context.layout.frozen}
            for own in engine.buffers()
        ]
        steps = list(map(context.count_steps, range(len(buffers))))
        self._copies[step] = _Copy(context.X.clone(), buffers, engine.node_states(), steps)

    @contextmanager
    def restore(self, k: int, step: int) -> Iterator[Scene | None]:
        """Rolls the rows back to the start of a step, until the block ends. Yields node k, or None without a copy."""
        X = self._context.X
        copy = self._copies.get(step)
        if copy is None or find_non_finite_rows(copy.X)[k]:  # the previous round has spoiled the row
            copy = self._copies.get(step - 1)
        if copy is None:
            yield None
            return
        spoiled = X.clone()
        X.copy_(copy.X)
        try:
            model = self._build_model(k, copy.buffers[k]).train()
            inputs, targets = self._find_batch(k, copy.states[k])
            yield self._make_scene(model, inputs, targets, steps=copy.steps[k])
        finally:
            X.copy_(spoiled)

    def find_first_scene(self, k: int) -> Scene:
        """The k-th node at the start, with the first part of its shard on which its evaluation is not finite."""
        context = self._context
        model = self._build_model(k, self._models.supervisor.engine.buffers()[k]).eval()
        shard = context.batches.shard(k)
        for samples in torch.split(shard, context.config.batch_size or len(shard)):
            scene = self._make_scene(model, *context.load_batch(samples, k), steps=0)
            if not scene.loss().isfinite():
                break
        return scene

    def _build_model(self, k: int, buffers: dict[str, Tensor]) -> nn.Module:
        context = self._context
        model: nn.Module = context.config.initial_model(context.keys[k], context.X.device)
        for p, view in zip(list_trainable_parameters(model), context.layout.views(context.X[k]), strict=True):
            p.data = view.clone()
        restore_buffers(model, buffers)
        return model

    def _find_batch(self, k: int, state: Tree) -> Sequence[Tensor]:
        """Engines keep a batch, or its indices, or nothing if it is the whole shard."""
        if state["batch"] is not None:
            batch: Sequence[Tensor] = state["batch"]
            return batch
        return self._context.load_batch(state.get("samples", self._context.batches.shard(k)), k)

    def _make_scene(self, model: nn.Module, inputs: Tensor, targets: Tensor, *, steps: int) -> Scene:
        task = Problem(self._context.task).bind_task(model, lambda: steps)
        batch: Any = inputs, targets
        if Problem(task).loads_batches:
            batch = load_training_batch(task, self._context.augment, inputs, int(targets[0]), self._context.X.device)
        return Scene(model, batch, partial(self._compute_loss, task, model, inputs, targets))

    @torch.enable_grad()
    def _compute_loss(self, task: Any, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        loss = compute_loss(task, self._context.config.loss, model, inputs, targets, self._context.augment)
        if self._context.regularizer is not None:
            loss = loss + self._context.regularizer(model)
        return loss
