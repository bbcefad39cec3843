"""Compares the gradients and the steps of an engine with those of PyTorch, before a run relies on them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.data.augment import Augmentation
from gossipsim.data.batches import Batches
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.finiteness import Finiteness
from gossipsim.engines.layout import RowLayout, allocate_zero_rows, list_trainable_parameters
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import NodeConfig, Streams
from gossipsim.engines.stacked.engine import StackedEngine, predict_batch_sizes
from gossipsim.engines.support import Refusal, Unstackable
from gossipsim.engines.tolerances import GRADIENT_TOLERANCE, RELU_TOLERANCE
from gossipsim.spec.introspection.structure import describe_structure
from gossipsim.tasks.task import Task
from gossipsim.utils.streams import generator, seeded
from gossipsim.utils.torch_private import pytree
from gossipsim.utils.trials import TRIAL_ERRORS
from gossipsim.world.gpus import read_synced_clock

TRIAL_SAMPLES = 6
"""Number of training samples in the comparison."""

TRIAL_NODES, TRIAL_NODES_ON_GPU, COMPARED_NODES = 64, 4, 6
"""Number of nodes in a trial of stacked nodes, and of those that are compared with the loop."""


def iter_trial_models(recipe: NodeConfig) -> Iterator[nn.Module]:
    """Copies of a model that is the same for all seeds with its structure, which share the results of trials."""
    recipe, model = _choose_trial_model(recipe)
    yield model
    del model  # it may be large
    while True:
        yield recipe.initial_model(0)


def _choose_trial_model(recipe: NodeConfig) -> tuple[NodeConfig, nn.Module]:
    """The recipe of seed 0 with its model, if that has the structure of the run's; otherwise those of the run."""
    model = recipe.initial_model(0)
    # Another copy of frozen parameters would double the memory of the run.
    if recipe.seed == 0 or not all(p.requires_grad for p in model.parameters()):
        return recipe, model
    seed_zero_recipe = NodeConfig(recipe.model, recipe.optimizer, seed=0)
    seed_zero_model = seed_zero_recipe.initial_model(0)
    if describe_structure(seed_zero_model) == describe_structure(model):
        return seed_zero_recipe, seed_zero_model
    return recipe, model


def build_trial_batch(recipe: NodeConfig, task: Task, train: Split) -> tuple[Tensor, Tensor]:
    """A copy of the first training samples, augmented in the same way each time."""
    index = torch.arange(min(TRIAL_SAMPLES, len(train)))
    with seeded(0, None, "trial batch"):
        inputs, targets = train.take(index)
        return Augmentation.of(recipe.augment)(inputs, targets, task.num_classes, generator(0, None, "augment"))


def choose_trial_loss(recipe: NodeConfig, task: Task) -> Callable[[Any, Tensor], Tensor]:
    """The loss with which the layers of an engine are compared: that of the training, if a check may call it."""
    if recipe.loss is not None:
        return recipe.loss
    return task.loss_fn if recipe.may_try_loss else _compute_stand_in_loss


def _compute_stand_in_loss(output: Any, target: Tensor) -> Tensor:
    """A loss for any output, whose slope differs between the entries."""
    tensors = [leaf for leaf in pytree.tree_leaves(output) if isinstance(leaf, Tensor) and leaf.is_floating_point()]
    values = torch.cat([tensor.reshape(-1) for tensor in tensors])
    return (values - torch.arange(len(values)).to(values).cos()).square().mean()


def refuse_after_error(error: BaseException) -> Refusal:
    """An exception as the reason against an engine."""
    return Refusal(f"{type(error).__name__} in a trial: {' '.join(str(error).split())}")


def agrees_with_autograd(
    gradient: Callable[[Tensor, Tensor, Tensor], Tensor],
    model: nn.Module,
    task: Task,
    train: tuple[Tensor, Tensor],
    loss_fn: Callable[[Any, Tensor], Tensor] | None = None,
) -> bool:
    """Whether `gradient(row, inputs, targets)` equals PyTorch's at the parameters of the model, up to rounding."""
    inputs, targets = (values[:TRIAL_SAMPLES] for values in train)
    parameters, regularizer = list_trainable_parameters(model), Problem(task).regularizer
    try:
        loss = (loss_fn or task.loss_fn)(model(inputs), targets)
        gradients = torch.autograd.grad(loss if regularizer is None else loss + regularizer(model), parameters)
    except TRIAL_ERRORS:  # from custom code; if it is a bug, the run will raise it with its location
        return False
    row, expected = (
        torch.cat([tensor.detach().reshape(-1) for tensor in tensors]) for tensors in (parameters, gradients)
    )
    difference = float((gradient(row, inputs, targets) - expected).norm())
    return difference <= GRADIENT_TOLERANCE[row.dtype] * float(expected.norm())


def try_steps(
    make: Callable[[EngineContext], Engine], recipe: NodeConfig, task: Task, train: Split, layout: RowLayout
) -> Refusal | None:
    """Why an engine does not update two nodes as their own optimizers do, or None; the same on every process.

    Both get the same gradients, because optimizers such as Adam amplify the rounding of small ones.
    """
    recipe, keys, device = replace(recipe, init="same"), range(2), train.device

    def take_steps(make_engine: Callable[[EngineContext], Engine]) -> Tensor:
        X, stream = allocate_zero_rows(2, layout.d, recipe.dtype, device), generator(0, None, "trial steps")
        batches, streams = Batches([torch.arange(1)] * 2, 1, 0, keys), Streams(0, keys, device)
        engine = make_engine(EngineContext(keys, keys, task, recipe, layout, X, train, batches, streams, Finiteness(2)))
        X.uniform_(-0.01, 0.01, generator=stream)  # small, so that they do not hide the steps
        for _ in range(2):
            engine.step(keys, torch.empty_like(X).uniform_(-1, 1, generator=stream))
        return X

    try:
        with seeded(0, None, "trial"):
            expected, rows = take_steps(LoopEngine), take_steps(make)
    except TRIAL_ERRORS as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return refuse_after_error(error)
    differs = rows.sub_(expected).norm() > GRADIENT_TOLERANCE[rows.dtype] * expected.norm()
    return Refusal("the updated parameters differ if nodes share an optimizer") if differs else None


def try_stacked_forward_pass(
    recipe: NodeConfig, task: Task, train: Split, shard: Tensor, layout: RowLayout
) -> Refusal | None:
    """Why the forward pass of one node on the CPU cannot be stacked, or None. Runs no backward pass."""
    if Augmentation.of(recipe.augment).custom or not recipe.may_try_loss:  # they may have a state
        return None
    ids = range(1)
    device = torch.device("cpu")
    try:
        with seeded(recipe.seed, 0, "init"):
            X = allocate_zero_rows(1, layout.d, recipe.dtype, device)
            batches = recipe.order([shard], recipe.batch_size, recipe.seed, ids)
            streams = Streams(recipe.seed, ids, device)
            context = EngineContext(ids, ids, task, recipe, layout, X, train, batches, streams, Finiteness(1))
            StackedEngine(context, bitwise=False).try_forward_pass()
    except Unstackable as error:
        return Refusal(str(error))
    except TRIAL_ERRORS:  # from custom code; the run will raise it with its location
        return None
    return None


class StackingTrial(NamedTuple):
    """Whether the losses of stacked nodes are bitwise identical too, and their speedup over the loop."""

    exact_losses: bool
    speedup: float


def try_stacking(context: EngineContext, shards: Sequence[Tensor]) -> StackingTrial | Refusal:
    """Compares gradients, steps and times of the stacked engine with those of the loop, on some of the nodes."""
    count = min(len(context.ids), TRIAL_NODES_ON_GPU if context.X.is_cuda else TRIAL_NODES)
    compared = np.unique(np.linspace(0, count - 1, min(count, COMPARED_NODES)).astype(int)).tolist()
    bitwise = context.X.device.type == "cpu"
    try:
        stacked = StackedEngine(_copy_nodes(context, shards, list(range(count))), bitwise=bitwise, exact_losses=True)
        loop = LoopEngine(_copy_nodes(context, shards, compared))
        _perturb_rows(stacked._context.X)
        loop._context.X.copy_(stacked._context.X[compared])
        G, expected = torch.zeros_like(stacked._context.X), torch.zeros_like(loop._context.X)
        stacked.compute_gradients(range(count), None, G, True)
        stacked.buffers()  # raises if they depend on data
        loop.compute_gradients(range(len(compared)), None, expected, True)
        if (reason := _compare_stacked(stacked, loop, compared, G, expected)) is not None:
            return Refusal(reason)
        exact_losses = not bitwise or torch.equal(stacked.losses()[compared], loop.losses())
        speedup = (
            _time_step(loop, len(compared), G.device) / _time_step(stacked, count, G.device) if bitwise else math.inf
        )
    except Unstackable as error:
        return Refusal(str(error))
    except TRIAL_ERRORS as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return refuse_after_error(error)
    if speedup <= 1:
        return Refusal(f"stacking is slower here ({speedup:.2f} times as fast)")
    return StackingTrial(exact_losses, speedup)


def _compare_stacked(
    stacked: StackedEngine, loop: LoopEngine, rows: list[int], G: Tensor, expected: Tensor
) -> str | None:
    """How the gradients G of some stacked nodes, or their parameters after a step, differ from the loop's; or None."""

    def are_close(values: Tensor, reference: Tensor) -> bool:
        if values.is_cuda:
            return bool((values - reference).norm() <= RELU_TOLERANCE * reference.norm())
        return torch.equal(values, reference)

    mismatch = "differ" if G.is_cuda else "are not bitwise identical"
    if not are_close(G[rows], expected):
        return f"stacked gradients {mismatch}"
    if any(block.unused for block in stacked.blocks):
        return "some parameters have no gradient, perhaps only on some nodes"
    start = loop._context.X.clone() if G.is_cuda else 0
    stacked.step(range(len(G)), G)
    loop.step(range(len(rows)), G[rows])
    return (
        None if are_close(stacked._context.X[rows] - start, loop._context.X - start) else f"stacked updates {mismatch}"
    )


def _copy_nodes(context: EngineContext, shards: Sequence[Tensor], rows: list[int]) -> EngineContext:
    """Copies of a few nodes, for trial runs without side effects."""
    recipe = replace(context.recipe, bf16=False)  # its rounding would hide a difference
    keys = [context.keys[k] for k in rows]
    batch_size = int(predict_batch_sizes(context).max()) if recipe.has_loaders else recipe.batch_size
    return replace(
        context,
        recipe=replace(recipe, order=Batches),
        ids=range(len(rows)),
        keys=keys,
        X=allocate_zero_rows(len(rows), context.layout.d, context.X.dtype, context.X.device),
        batches=Batches([shards[k] for k in rows], batch_size, recipe.seed, keys),
        streams=Streams(recipe.seed, keys, context.X.device),
        finiteness=Finiteness(len(rows)),
    )


def _perturb_rows(X: torch.Tensor) -> None:
    """Adds noise to the rows: equal rows, or zeros, would give identical bits by any method."""
    X.add_(torch.randn(X.shape, generator=torch.Generator().manual_seed(0), dtype=X.dtype).to(X.device), alpha=0.1)


def _time_step(engine: Engine, count: int, device: torch.device) -> float:
    """Seconds per node and step, the best of three."""
    rows, times = range(count), []
    for _ in range(3):
        started = read_synced_clock(device)
        engine.forget_batches(rows)
        engine.descend(rows, False)
        times.append(read_synced_clock(device) - started)
    return min(times) / count
