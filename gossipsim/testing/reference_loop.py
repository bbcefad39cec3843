"""Reference PyTorch training loops: the plain one that one node must match, and one with `Decentralized`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.data.augment import Augmentation
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Batch
from gossipsim.engines.accumulation import is_mean_over_samples
from gossipsim.engines.base import compute_loss
from gossipsim.engines.decay import Group, list_sgd_groups, suspend_decay
from gossipsim.engines.first_step import may_hide_closure
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.node import read_attributes, restore_attributes
from gossipsim.engines.optimizer_state import (
    clear_optimizer,
    has_train_eval_modes,
    restore_scheduler,
    scheduler_to_tree,
)
from gossipsim.experiments.builder.parts import Parts
from gossipsim.integrations.own_loop import Decentralized
from gossipsim.nodes import needs_closure
from gossipsim.strategies.local_steps import steps_of
from gossipsim.strategies.strategy import Fragments, SingleNodeUpdate
from gossipsim.testing.operations import moves_decay
from gossipsim.utils.streams import generator, global_stream, redirect_all_rngs, seeded


def plain_loop(parts: Parts, steps: int) -> NDArray[np.floating[Any]]:
    """Trains one node in an ordinary PyTorch loop, and returns the final parameters (d,)."""
    trainer, seed = parts.trainer, parts.run.seed
    with seeded(seed, 0, "init"):
        model = parts.model()
    optimizer, scheduler = parts.optimizer(model)
    if has_train_eval_modes(optimizer):
        optimizer.train()
    draw_batch = _make_batch_reader(parts, 0)
    epoch = parts.epoch_length if parts.count == 1 else trainer.epoch_length(len(parts.shards[0]), 1)
    direction_rule = parts.claims.single_node_start or parts.claims.single_node_update
    states = [torch.zeros_like(p) for p in _list_shared(parts, model)]
    outer = None if parts.claims.outer is None else _OuterOptimizer(parts, model)
    sarah = None if parts.claims.sarah is None else _SarahEstimator(parts, model)
    may_move = bool(list_sgd_groups([optimizer])) or "clip_grad_norm" in parts.run.optimizer
    precedes_momentum = direction_rule is not None and may_move and moves_decay(parts)
    resets = _list_resets(parts.strategy, steps)
    with global_stream(generator(seed, 0, "model")):
        for step in range(1, steps + 1):
            if step in resets:
                clear_optimizer(optimizer)
            full_batch = sarah is not None and (step - 1) % sarah.every == 0
            samples = draw_batch(full_batch)
            backward = partial(_backpropagate_batch, parts, model, samples, step - 1)
            draws = torch.Generator().set_state(torch.get_rng_state())
            loss = backward()
            first_pass = _read_pass(model) if needs_closure(optimizer) or may_hide_closure(optimizer) else []
            if sarah is not None:
                with global_stream(draws):  # both gradients of a difference have the same sample
                    sarah.replace_gradients(samples, step - 1, full_batch=full_batch)
            decaying = []
            if precedes_momentum:
                decaying = list_sgd_groups([optimizer])
                _clip_gradients(parts, model)
                _add_weight_decay(decaying)
            if direction_rule is not None:
                _replace_gradients(_list_shared(parts, model), direction_rule, states)
            direction_rule = parts.claims.single_node_update
            closure = _Closure(parts, model, backward, first_pass, float(loss)) if first_pass else None
            if not precedes_momentum:
                _clip_gradients(parts, model)
            _step_optimizer(optimizer, closure, decaying)
            if outer is not None:
                outer.after_step(step)
            if scheduler is not None and (parts.schedule_every == "step" or step % epoch == 0):
                scheduler.step()
    if has_train_eval_modes(optimizer):
        optimizer.eval()
    return torch.cat([p.detach().reshape(-1) for p in list_trainable_parameters(model)]).numpy()


def _step_optimizer(optimizer: Any, closure: _Closure | None, decaying: Sequence[Group]) -> None:
    """Steps without the decay of these groups. An optimizer that fails without a closure gets one from now on."""
    if not needs_closure(optimizer):
        try:
            with suspend_decay(decaying):
                optimizer.step()
        except Exception:
            if closure is None:
                raise
            vars(optimizer)["needs_closure"] = True
    if needs_closure(optimizer):
        optimizer.step(closure)


def _add_weight_decay(groups: Sequence[Group]) -> None:
    for group in groups:
        sign = -1 if group.get("maximize") else 1
        for p in group["params"]:
            if p.grad is not None:
                p.grad = sign * group["weight_decay"] * p.detach() + p.grad


def _list_resets(strategy: Any, steps: int) -> set[int]:
    """The steps before which the strategy resets the optimizer: the first of each round."""
    if not getattr(strategy, "reset_optimizer", False):
        return set()
    starts = [1]
    while starts[-1] < steps:
        starts.append(starts[-1] + steps_of(strategy.local_steps, len(starts) - 1))
    return set(starts)


def decentralized_loop(parts: Parts, node: int, steps: int, *, uses_closure: bool) -> Tensor:
    """Trains a node in an ordinary loop with `Decentralized`, and returns its final parameters (d,). Collective.

    If all nodes take every step, the loop saves its state after half of them, and continues with new objects.
    """
    draw_batch, script = _make_batch_reader(parts, node), _Script(parts, node, steps)
    is_plain = parts.claims.full_participation
    taken = 0
    with global_stream(generator(parts.run.seed, node, "model")):
        while script.gossip.step < steps if is_plain else script.gossip.wants_gradient():
            script.step_scheduler()
            backward = partial(_backpropagate_batch, parts, script.model, draw_batch(False), taken)
            taken += 1
            if uses_closure:
                script.optimizer.step(backward)
            else:
                backward()
                script.optimizer.step()
            if is_plain and script.gossip.step == steps // 2 + 1:
                script = script.restart()
    script.gossip.close(mean=False)
    if has_train_eval_modes(script.optimizer):
        script.optimizer.eval()
    return torch.cat([p.detach().reshape(-1) for p in list_trainable_parameters(script.model)])


class _Script:
    """The objects of a training script. Only rank 0 has the simulator's initial shared weights."""

    def __init__(self, parts: Parts, node: int, steps: int) -> None:
        self._parts, self._node, self._steps, self._scheduled = parts, node, steps, 0
        with seeded(parts.run.seed, node, "init"):
            self.model = parts.model()
        if personal := parts.facts.optimizer.personal:
            with seeded(parts.run.seed, 0, "init"):
                first = parts.model().state_dict()
            self.model.load_state_dict({name: first[name] for name in first if name in personal.names}, strict=False)
        self.optimizer, self._scheduler = parts.optimizer(self.model)
        network, samples = parts.run.network, len(parts.shards[node]) if parts.claims.by_samples else None
        self.gossip = Decentralized(
            self.model,
            self.optimizer,
            parts.run.strategy,
            network["topology"],
            mixing=network["weights"],
            compression=network.get("compression"),
            steps=steps,
            seed=parts.run.seed,
            samples=samples,
            personal=parts.trainer.personal,
        )

    def step_scheduler(self) -> None:
        """Steps the scheduler for all steps so far, including those that this node has missed."""
        period = 1 if self._parts.schedule_every == "step" else self._parts.epoch_length
        while self._scheduler is not None and self._scheduled < self.gossip.step // period:
            self._scheduler.step()
            self._scheduled += 1

    def restart(self) -> _Script:
        """New objects that continue from the saved state."""
        state, scheduler_state = self.gossip.state_dict(), scheduler_to_tree(self._scheduler)
        attributes = read_attributes(self.model)
        self.gossip.close(mean=False)
        script = _Script(self._parts, self._node, self._steps)
        script.gossip.load_state_dict(state)
        restore_scheduler(script._scheduler, scheduler_state)
        restore_attributes(script.model, attributes)
        script._scheduled = self._scheduled
        return script


def _make_batch_reader(parts: Parts, node: int) -> Callable[[bool], Batch]:
    """A function that returns the next augmented batch of a node, or its whole shard if the argument is True."""
    trainer, seed, shard = parts.trainer, parts.run.seed, parts.shards[node]
    train, _ = parts.tensors(torch.device("cpu"), trainer.dtype)
    split = Problem(parts.task).make_train_split(train)
    batches = parts.recipe().order([shard], trainer.batch_size, seed, [node])
    augment = Augmentation.of(trainer.augment)
    transforms, stream, global_augment = (
        generator(seed, node, use) for use in ("samples", "augment", "global augment")
    )

    def draw_batch(is_whole_shard: bool) -> Batch:
        samples = split.read_batch(shard if is_whole_shard else batches.next(0), lambda: transforms)
        if Problem(parts.task).loads_batches:  # `compute_loss` loads and augments them
            return samples
        with redirect_all_rngs(global_augment) if augment.custom else nullcontext():
            return augment(*samples, parts.task.num_classes, stream)

    return draw_batch


def _list_shared(parts: Parts, model: torch.nn.Module) -> list[torch.nn.Parameter]:
    """The parameters that the strategy sees. Personal ones take plain steps."""
    personal = parts.facts.optimizer.personal.parameters
    return [p for name, p in model.named_parameters() if p.requires_grad and name not in personal]


def _replace_gradients(
    parameters: Sequence[Tensor], direction_rule: SingleNodeUpdate, states: list[torch.Tensor]
) -> None:
    """Replaces gradients by the strategy's direction for a single node, and updates its state.

    A missing gradient counts as zero. It stays missing if the direction is zero too.
    """
    for k, p in enumerate(parameters):
        direction, states[k] = direction_rule(states[k], _get_gradient(p))
        if p.grad is not None or direction.any():
            p.grad = direction.clone()  # clipping must not change the state


class _OuterOptimizer:
    """The strategy's outer optimizer for a single node, which updates the parameters after every round.

    Attributes:
        x: The parameters after the last outer step, in a model of their own.
        sent: The parameters sent in the current round, which can be some steps old.
        turns: Indices of the parameters that rounds update in turn.
        sends: The step after which the current round sends its parameters.
        end: The last step of the current round.
    """

    def __init__(self, parts: Parts, model: torch.nn.Module) -> None:
        claims = parts.claims
        before = copy.deepcopy(model)
        self.parameters, self.x = _list_shared(parts, model), _list_shared(parts, before)
        self.outer, self.fragments = claims.outer, claims.fragments or Fragments(1, 0, 0.0)
        assert self.outer is not None
        self.optimizer = None if callable(self.outer) else self.outer.make(before)
        self.states = [torch.zeros_like(x) for x in self.x]
        self.turns = self.fragments.of([x.shape for x in self.x])
        self.sent: list[torch.Tensor] = []
        self.round, self.end = 0, steps_of(self.outer.every, 0)
        self.sends = self.end - self.fragments.delay_within(self.end)

    def after_step(self, step: int) -> None:
        assert self.outer is not None
        if step == self.sends:
            self.sent = [p.detach().clone() for p in self.parameters]
        if step < self.end:
            return
        turn, self.round = self.turns[self.round % len(self.turns)], self.round + 1
        steps = steps_of(self.outer.every, self.round)
        self.end += steps
        self.sends = self.end - self.fragments.delay_within(steps)
        for k in turn:
            x, y = self.x[k], self.sent[k]
            if callable(self.outer):
                new, self.states[k] = self.outer(x.detach(), y, self.states[k])
                x.data.copy_(new)
            else:
                x.grad = x.detach() - y
        if self.optimizer is not None:
            self.optimizer.step()
            self.optimizer.zero_grad()
        for k in turn:
            self.parameters[k].data.copy_(self.fragments.blend(self.parameters[k].detach(), self.x[k].detach()))


class _SarahEstimator:
    """SARAH gradients: a gradient on the whole shard, plus the sum of later differences on batches."""

    def __init__(self, parts: Parts, model: torch.nn.Module) -> None:
        self.parts, self.every = parts, parts.claims.sarah or 1
        self.model, self.before = model, copy.deepcopy(model)
        self.sums = [torch.zeros_like(p) for p in _list_shared(parts, model)]

    def replace_gradients(self, batch: Batch, step: int, *, full_batch: bool) -> None:
        if not full_batch:
            for name in self.parts.facts.optimizer.personal.parameters:  # both gradients have their present values
                self.before.get_parameter(name).data.copy_(self.model.get_parameter(name))
            _backpropagate_batch(self.parts, self.before, batch, step)
        pairs = zip(_list_shared(self.parts, self.model), _list_shared(self.parts, self.before), strict=True)
        for k, (p, old) in enumerate(pairs):
            unused, total = p.grad is None, _get_gradient(p)
            if not full_batch:
                total = total - _get_gradient(old) + self.sums[k]
            self.sums[k] = total.clone()
            p.grad = None if unused and not total.any() else total
            old.data.copy_(p)


def _get_gradient(p: torch.Tensor) -> torch.Tensor:
    """The gradient; zeros if the loss does not depend on the parameter."""
    return torch.zeros_like(p) if p.grad is None else p.grad


def _backpropagate_batch(parts: Parts, model: torch.nn.Module, batch: Batch, step: int) -> torch.Tensor:
    """Backpropagates the loss of a batch at the given step, and returns it."""
    model.zero_grad()
    (inputs, targets), accumulate = batch, parts.config.accumulate
    if accumulate > 1 and not is_mean_over_samples(parts.task, parts.task.train.tensors[1]):
        return _backpropagate_two_passes(parts, model, inputs.chunk(accumulate), targets)
    total = torch.zeros(())
    for input_chunk, target_chunk in zip(inputs.chunk(accumulate), targets.chunk(accumulate), strict=True):
        with _autocast_mode(parts):
            loss = compute_loss(
                Problem(parts.task).bind_task(model, lambda: step),
                parts.training_loss,
                model,
                input_chunk,
                target_chunk,
                Augmentation.of(parts.trainer.augment),
            )
            loss = loss + _compute_penalty(parts, model)
        loss = loss / (len(inputs) / len(input_chunk))
        torch.autograd.backward(loss)
        total = total + loss.detach()
    return total


def _backpropagate_two_passes(
    parts: Parts, model: torch.nn.Module, chunks: Sequence[torch.Tensor], targets: torch.Tensor
) -> torch.Tensor:
    """Gradient accumulation for a loss that is not a mean over samples."""
    model_copy, state = copy.deepcopy(model), torch.get_rng_state()
    with torch.no_grad(), _autocast_mode(parts):
        outputs = torch.cat([model_copy(chunk) for chunk in chunks]).requires_grad_()
    with _autocast_mode(parts):
        loss = (parts.training_loss or parts.task.loss_fn)(outputs, targets)
    (gradient,) = torch.autograd.grad(loss, outputs)
    final_state = torch.get_rng_state()
    torch.set_rng_state(state)
    for chunk, chunk_gradient in zip(chunks, torch.split(gradient, [len(chunk) for chunk in chunks]), strict=True):
        with _autocast_mode(parts):
            output = model(chunk)
        torch.autograd.backward(output, chunk_gradient)
    torch.set_rng_state(final_state)
    with _autocast_mode(parts):
        penalty = _compute_penalty(parts, model)
    if isinstance(penalty, torch.Tensor):
        torch.autograd.backward(penalty)
    total: torch.Tensor = loss.detach() + penalty
    return total


def _autocast_mode(parts: Parts) -> torch.autocast:
    return torch.autocast("cpu", torch.bfloat16, enabled=parts.config.precision == "bf16")


def _compute_penalty(parts: Parts, model: torch.nn.Module) -> torch.Tensor | float:
    """The task's regularizer."""
    regularizer = Problem(parts.task).regularizer
    return 0.0 if regularizer is None else regularizer(model)


def _read_pass(model: torch.nn.Module) -> list[tuple[Tensor, Tensor | None]]:
    """Copies of the trainable parameters and of their gradients."""
    return [(p.detach().clone(), None if p.grad is None else p.grad.clone()) for p in list_trainable_parameters(model)]


class _Closure:
    """The closure of one step. As in `optimizer.step(closure)`, a first call at the step's start is its first pass."""

    def __init__(
        self,
        parts: Parts,
        model: torch.nn.Module,
        backward: Callable[[], Tensor],
        first_pass: list[tuple[Tensor, Tensor | None]],
        loss: float,
    ) -> None:
        self._parts = parts
        self._model = model
        self._backward = backward
        self._loss = loss
        self._pairs = list(zip(list_trainable_parameters(model), first_pass, strict=True))
        self._may_reuse = all(_are_equal(p.grad, gradient) for p, (_, gradient) in self._pairs)

    def __call__(self) -> float:
        if self._may_reuse and all(torch.equal(p, start) for p, (start, _) in self._pairs):
            for p, (_, gradient) in self._pairs:
                p.grad = gradient
        else:
            self._loss = float(self._backward())
        self._may_reuse = False
        _clip_gradients(self._parts, self._model)
        return self._loss


def _are_equal(first: Tensor | None, second: Tensor | None) -> bool:
    if first is None or second is None:
        return first is second
    return torch.equal(first.to_dense(), second.to_dense())


def _clip_gradients(parts: Parts, model: torch.nn.Module) -> None:
    clip = parts.run.optimizer.get("clip_grad_norm")
    if clip is not None:
        torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
