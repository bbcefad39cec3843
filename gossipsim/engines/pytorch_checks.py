"""Compares the gradients and the steps of an engine with those of PyTorch, before a run relies on them."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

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
from gossipsim.engines.refusals import Refusal, Unstackable
from gossipsim.engines.stacked.engine import StackedEngine, predict_batch_sizes
from gossipsim.engines.stacked.fixed_blocks import FixedBlockEngine
from gossipsim.engines.tolerances import GRADIENT_TOLERANCE, choose_tolerance
from gossipsim.spec.introspection.structure import describe_structure
from gossipsim.tasks.task import Task
from gossipsim.utils.streams import generator, seeded
from gossipsim.utils.torch_private import pytree
from gossipsim.utils.trials import TRIAL_ERRORS

TRIAL_SAMPLES = 6
"""Number of training samples in the comparison."""

TRIAL_NODES = 4
"""Number of nodes in a trial of stacked nodes."""


def iter_trial_models(config: NodeConfig) -> Iterator[nn.Module]:
    """Copies of a model that is the same for all seeds with its structure, which share the results of trials."""
    config, model = _choose_trial_model(config)
    yield model
    del model  # it may be large
    while True:
        yield config.initial_model(0)


def _choose_trial_model(config: NodeConfig) -> tuple[NodeConfig, nn.Module]:
    """The config of seed 0 with its model, if that has the structure of the run's; otherwise those of the run."""
    model = config.initial_model(0)
    # Another copy of frozen parameters would double the memory of the run.
    if config.seed == 0 or not all(p.requires_grad for p in model.parameters()):
        return config, model
    seed_zero_config = NodeConfig(config.model, config.optimizer, seed=0)
    seed_zero_model = seed_zero_config.initial_model(0)
    if describe_structure(seed_zero_model) == describe_structure(model):
        return seed_zero_config, seed_zero_model
    return config, model


def build_trial_batch(config: NodeConfig, task: Task, train: Split) -> tuple[Tensor, Tensor]:
    """A copy of the first training samples, augmented in the same way each time."""
    index = torch.arange(min(TRIAL_SAMPLES, len(train)))
    with seeded(0, None, "trial batch"):
        inputs, targets = train.take(index)
        return Augmentation.of(config.augment)(inputs, targets, task.num_classes, generator(0, None, "augment"))


def choose_trial_loss(config: NodeConfig, task: Task) -> Callable[[Any, Tensor], Tensor]:
    """The loss with which the layers of an engine are compared: that of the training, if a check may call it."""
    if config.loss is not None:
        return config.loss
    return task.loss_fn if config.may_try_loss else _compute_stand_in_loss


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
    make: Callable[[EngineContext], Engine], config: NodeConfig, task: Task, train: Split, layout: RowLayout
) -> Refusal | None:
    """Why an engine does not update two nodes as their own optimizers do, or None; the same on every process.

    Both get the same gradients, because optimizers such as Adam amplify the rounding of small ones.
    """
    config, keys, device = replace(config, init="same"), range(2), train.device

    def take_steps(make_engine: Callable[[EngineContext], Engine]) -> Tensor:
        X, stream = allocate_zero_rows(2, layout.d, config.dtype, device), generator(0, None, "trial steps")
        batches, streams = Batches([torch.arange(1)] * 2, 1, 0, keys), Streams(0, keys, device)
        engine = make_engine(EngineContext(keys, keys, task, config, layout, X, train, batches, streams, Finiteness(2)))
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
    config: NodeConfig, task: Task, train: Split, shard: Tensor, layout: RowLayout
) -> Refusal | None:
    """Why the forward pass of one node on the CPU cannot be stacked, or None. Runs no backward pass."""
    if Augmentation.of(config.augment).custom or not config.may_try_loss:  # they may have a state
        return None
    ids = range(1)
    device = torch.device("cpu")
    try:
        with seeded(config.seed, 0, "init"):
            X = allocate_zero_rows(1, layout.d, config.dtype, device)
            batches = config.order([shard], config.batch_size, config.seed, ids)
            streams = Streams(config.seed, ids, device)
            context = EngineContext(ids, ids, task, config, layout, X, train, batches, streams, Finiteness(1))
            StackedEngine(context).try_forward_pass()
    except Unstackable as error:
        return Refusal(str(error))
    except TRIAL_ERRORS:  # from custom code; the run will raise it with its location
        return None
    return None


def try_stacking(
    context: EngineContext, shards: Sequence[Tensor], make: Callable[[EngineContext], StackedEngine] = StackedEngine
) -> Refusal | None:
    """Why the gradients or the steps of a few stacked nodes differ from those of the loop, or None."""
    try:
        return _compare_stacked(make(_copy_nodes(context, shards)), LoopEngine(_copy_nodes(context, shards)))
    except Unstackable as error:
        return Refusal(str(error))
    except TRIAL_ERRORS as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return refuse_after_error(error)


def try_fixed_blocks(context: EngineContext, batch_size: int) -> Refusal | None:
    """:func:`try_stacking` for the engine "blocks". Every process tries the same nodes, on the first samples."""
    ids = range(TRIAL_NODES)
    shards = (torch.arange(TRIAL_NODES * batch_size) % len(context.train)).chunk(TRIAL_NODES)
    with warnings.catch_warnings():
        # Without a batched form of an operator, `vmap` warns and loops over the nodes.
        warnings.filterwarnings("error", "There is a performance drop")
        return try_stacking(replace(context, ids=ids, keys=ids), shards, partial(FixedBlockEngine, blocks=[ids]))


def _compare_stacked(stacked: StackedEngine, loop: LoopEngine) -> Refusal | None:
    def are_close(values: Tensor, reference: Tensor) -> bool:
        return bool((values - reference).norm() <= choose_tolerance(reference) * reference.norm())

    X, loop_X = stacked._context.X, loop._context.X
    rows = range(len(X))
    _perturb_rows(X)
    loop_X.copy_(X)
    G, expected = torch.zeros_like(X), torch.zeros_like(X)
    stacked.compute_gradients(rows, None, G, True)
    stacked.buffers()  # raises if shared ones depend on data
    loop.compute_gradients(rows, None, expected, True)
    if not are_close(G, expected):
        return Refusal("stacked gradients differ")
    if any(block.unused for block in stacked.blocks):
        return Refusal("some parameters have no gradient, perhaps only on some nodes")
    start = X.clone()
    stacked.step(rows, G)
    loop.step(rows, G)
    return None if are_close(X - start, loop_X - start) else Refusal("stacked updates differ")


def _copy_nodes(context: EngineContext, shards: Sequence[Tensor]) -> EngineContext:
    """Copies of the first nodes, for trial runs without side effects."""
    config = replace(context.config, bf16=False)  # its rounding would hide a difference
    rows = range(min(len(context.ids), TRIAL_NODES))
    keys = [context.keys[k] for k in rows]
    batch_size = int(predict_batch_sizes(context).max()) if config.has_loaders else config.batch_size
    return replace(
        context,
        config=replace(config, order=Batches),
        ids=rows,
        keys=keys,
        X=allocate_zero_rows(len(rows), context.layout.d, context.X.dtype, context.X.device),
        batches=Batches([shards[k] for k in rows], batch_size, config.seed, keys),
        streams=Streams(config.seed, keys, context.X.device),
        finiteness=Finiteness(len(rows)),
    )


def _perturb_rows(X: torch.Tensor) -> None:
    """Adds noise to the rows: equal rows, or zeros, would hide a mix-up of the nodes."""
    X.add_(torch.randn(X.shape, generator=torch.Generator().manual_seed(0), dtype=X.dtype).to(X.device), alpha=0.1)
