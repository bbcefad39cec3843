"""Selects the engine that computes the gradients of a process's nodes.

    closed     linear models with a loss in closed form: machine code for all nodes, equal to PyTorch up to rounding
    fast       neural networks: machine code or faster kernels, equal to PyTorch up to rounding
    stacked    all nodes in one forward and backward pass
    loop       one node after the other; works for every model and optimizer

"auto" selects "closed" or "fast" for several nodes if possible. That depends only on the run, so all processes select
the same. Otherwise it selects "stacked" if a trial on a few nodes is bitwise identical to the loop and faster.
Processes may then use different engines, which changes nothing but speed.

A requested "fast" selects "closed" for linear models, and means "auto" on a GPU.

If "stacked" is requested, it is used whenever it works. Its rules for convolutions and some norms are not bitwise
identical to those for one node, so the last bits can depend on the number of processes. On a GPU, last bits differ in
any case. There "auto" selects "stacked" if gradients agree up to rounding, without timing it: results must not depend
on a clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import nn

from gossipsim.data.batches import Batches
from gossipsim.nodes.closed import Closed, Data, Problem, linear_kind
from gossipsim.nodes.engine import Engine, Finiteness, Hosted, template
from gossipsim.nodes.fast import (
    LARGEST_BATCH,
    ConvolutionalLoop,
    Fast,
    FastLoop,
    Network,
    convolutional_obstacle,
    network_of,
)
from gossipsim.nodes.gradient_check import failed_trial
from gossipsim.nodes.layout import zero_rows
from gossipsim.nodes.loop_engine import Loop, PrivateLoop
from gossipsim.nodes.node import Recipe, Streams, averages
from gossipsim.nodes.stacked import Unstackable
from gossipsim.nodes.stacked_engine import BLOCK_BYTES, StackedEngine
from gossipsim.optim.stacking import elementwise, stacking_obstacle
from gossipsim.tasks.task import Task
from gossipsim.world import now

Found = TypeVar("Found")

BF16 = 'precision is "bf16"'
PRIVATE = "privacy needs the gradient of each sample"
SOFT = "label smoothing or mixup changes the loss"

FEW = 4
"""With fewer nodes than this per process, stacking them gains nothing."""

TRIED, COMPARED = 64, 6
"""Number of nodes in a trial, and of those whose gradients are compared with the loop's."""

ROUNDING = 1e-2
"""Allowed relative difference of gradients on a GPU. Rounding flips single ReLUs of deep networks."""

FEW_PRODUCTS = 1 << 17
"""With fewer multiplications per batch, a loss that needs autograd for each node costs more than compilation saves."""

MANY_PRODUCTS = 1 << 28
"""With more multiplications per batch, the layers leave the cache, and PyTorch can be faster."""

SMALL_IMAGES = 28 * 28
"""With fewer numbers per sample, faster kernels save less than it costs to select them."""


class Choice(NamedTuple):
    """An engine, its name with the reason for it, and the compiled network that also serves evaluations, if any."""

    engine: Engine
    reason: str
    network: Network | None = None


class Placeholder(Loop):
    """The engine of a process without nodes, while the nodes of the others share their models and optimizers."""


class Compiled(NamedTuple):
    """A way to run the engine "closed" or "fast". `empty` is the engine of a process without nodes."""

    make: Callable[[Hosted], Engine]
    name: str
    how: str = ""
    network: Network | None = None
    empty: type[Loop] = Loop


def select_engine(hosted: Hosted, shards: list[torch.Tensor], nodes: int, *, compiled: bool = True) -> Choice:
    """The engine for the nodes of this process.

    Args:
        nodes: Number of nodes on all processes.
        compiled: False excludes "closed" and "fast" from "auto".

    Raises:
        ValueError: The requested engine does not support this run.
    """
    requested = hosted.recipe.engine
    if hosted.recipe.privacy is not None:
        return Choice(PrivateLoop(hosted, hosted.recipe.privacy), f"loop: {PRIVATE}")
    if requested == "fast" and hosted.X.is_cuda:
        requested = "auto"
    elif requested in ("closed", "fast") or (requested == "auto" and nodes > 1 and compiled):
        found = compiled_engine(hosted.recipe, hosted.task, hosted.train)
        if isinstance(found, Compiled):
            reason = f"{found.name}: {found.how}{'equal up to rounding' if requested == 'auto' else 'requested'}"
            return Choice(found.make(hosted) if len(hosted.ids) else found.empty(hosted), reason, found.network)
        if requested != "auto":
            raise ValueError(refusal(found, requested))
    return Choice(*_loop_or_stacked(hosted, shards, requested))


def compiled_engine(recipe: Recipe, task: Task, train: Data) -> Compiled | str:
    """How "closed" or "fast" runs the recipe, or why neither does; the same on every process."""
    if recipe.privacy is not None:
        return PRIVATE
    if recipe.plain_loop is not None:
        return recipe.plain_loop
    problem = closed_problem(recipe, task, train)
    if isinstance(problem, Problem):
        return Compiled(partial(Closed, problem=problem), "closed", empty=Placeholder)
    return problem if recipe.engine == "closed" else _fast(recipe, task, train)


def _fast(recipe: Recipe, task: Task, train: Data) -> Compiled | str:
    if train[0].device.type != "cpu":
        return "it runs only on CPUs"
    network = fast_network(recipe, task, train)
    if isinstance(network, Network):
        kind = Fast if _sharing_obstacle(recipe) is None else FastLoop
        how = "compiled layers in float32 instead of bf16, " if recipe.bf16 else "compiled layers, "
        return Compiled(partial(kind, network=network), "fast", how, network, Placeholder if kind is Fast else Loop)
    if recipe.engine == "auto" and math.prod(getattr(task, "input_shape", None) or ()) < SMALL_IMAGES:
        return network
    if (obstacle := _once(recipe, "convolutional", lambda: convolutional_obstacle(recipe, task, train))) is not None:
        return f"the model cannot be compiled ({network}), and {obstacle}"
    return Compiled(ConvolutionalLoop, "fast", f"autograd with faster kernels ({network}), ")


def _loop_or_stacked(hosted: Hosted, shards: list[torch.Tensor], requested: str) -> tuple[Engine, str]:
    if requested == "loop":
        return Loop(hosted), "loop: requested"
    if requested == "auto" and len(hosted.ids) < FEW:
        return Loop(hosted), f"loop: fewer than {FEW} nodes in this process"
    if requested == "auto" and 2 * hosted.X[:1].nbytes > BLOCK_BYTES[hosted.X.device.type]:
        return Loop(hosted), "loop: stacking does not speed up models of this size"  # a trial would double the memory
    exactly = hosted.X.device.type == "cpu"
    obstacle = stacked_obstacle(hosted.recipe, hosted.keys, exact=requested == "auto", on_gpu=not exactly)
    if obstacle is None and requested == "auto":
        subject = "stacked", len(hosted.ids), hosted.X.device.type
        obstacle, exact_losses, speedup = _once(hosted.recipe, subject, lambda: _trial(hosted, shards))
        if obstacle is None:
            reason = (
                f"{speedup:.1f} times as fast as the loop, bitwise identical" if exactly else "equal up to rounding"
            )
            engine = StackedEngine(hosted, exactly=exactly, exact_losses=exact_losses)
            return engine, f"stacked: {reason}"
    if obstacle is None:
        return StackedEngine(hosted, exactly=False), "stacked: requested"
    if requested == "stacked":
        raise ValueError(refusal(obstacle))
    return Loop(hosted), f"loop: {obstacle}"


def refusal(obstacle: str, engine: str = "stacked") -> str:
    """Error message for a requested engine that does not support this run."""
    return f'"{engine}" does not support this run: {obstacle}; set it to "auto" or "loop"'


def closed_problem(recipe: Recipe, task: Task, train: Data) -> Problem | str:
    """The problem that the closed engine solves, or why it does not support the run; the same on every process."""
    if recipe.bf16 or recipe.loss is not None:
        return BF16 if recipe.bf16 else SOFT
    kind = _sharing_obstacle(recipe) or _once(recipe, "closed", lambda: linear_kind(recipe, task, train))
    return kind if isinstance(kind, str) else Problem(kind, train)


def fast_network(recipe: Recipe, task: Task, train: Data) -> Network | str:
    """The compiled network of a run, or why there is none; the same on every process."""
    auto, batch = recipe.engine == "auto", recipe.batch_size or math.inf
    obstacles = {
        BF16: auto and recipe.bf16,
        f"batch_size is not at most {LARGEST_BATCH}": auto and batch > LARGEST_BATCH,
        "accumulate is above 1": recipe.accumulate > 1,
        "it draws from numpy.random or random": recipe.draws_elsewhere,
    }
    if (obstacle := next((text for text, applies in obstacles.items() if applies), None)) is not None:
        return obstacle
    network = _once(recipe, "fast", lambda: network_of(recipe, task, train))
    if isinstance(network, str) or not auto:
        return network
    if network.products * batch > MANY_PRODUCTS:
        return "its batches are too large to gain from compilation"
    pays = network.depth > 1 and (network.form is not None or network.products * batch >= FEW_PRODUCTS)
    return network if pays else "it is too small to gain from compilation"


def _sharing_obstacle(recipe: Recipe) -> str | None:
    """Why nodes with compiled gradients need an optimizer each, or None."""
    return recipe.loop_only or _once(
        recipe, "sharing", lambda: _obstacle(replace(recipe, bf16=False), (0, 1), exact=True)
    )


def _once(recipe: Recipe, subject: Any, find: Callable[[], Found]) -> Found:
    """The result of `find`, computed once for similar runs."""
    if subject not in recipe.findings:
        recipe.findings[subject] = find()
    found: Found = recipe.findings[subject]
    return found


def stacked_obstacle(
    recipe: Recipe, keys: Sequence[int] = (0, 1), *, exact: bool | None = None, on_gpu: bool = False
) -> str | None:
    """Why the nodes with these keys cannot be stacked, as far as that is known without a trial; or None.

    Args:
        exact: Require bitwise identical results to the loop. Default: if the engine is "auto".
        on_gpu: Whether the run is on a GPU, where rounding may differ and more models can be stacked.
    """
    exact = recipe.engine == "auto" if exact is None else exact
    if recipe.privacy is not None:
        return PRIVATE
    if recipe.plain_loop is not None:
        return recipe.plain_loop
    if recipe.loss is not None and not on_gpu:
        return SOFT
    return recipe.loop_only or recipe.unstacked or _obstacle(recipe, keys, exact=exact and not on_gpu, on_gpu=on_gpu)


def _obstacle(recipe: Recipe, keys: Sequence[int], *, exact: bool, on_gpu: bool = False) -> str | None:
    """Why nodes cannot share an optimizer or a backward pass, regardless of the strategy; or None."""
    settings = {
        BF16: recipe.bf16,
        "accumulate is above 1": recipe.accumulate > 1,
        "the model draws from numpy.random or random": recipe.draws_elsewhere,
        "clip_grad_norm is applied per node": recipe.clip_grad_norm is not None and not on_gpu,
    }
    for obstacle, applies in settings.items():
        if applies:
            return obstacle
    model = template(recipe)
    if (state := _state_per_node(recipe, model, keys, on_gpu)) is not None:
        return f"{type(model).__name__} has {state}, which can differ between nodes"
    optimizer, _ = recipe.optimizer(model)
    if averages(optimizer):
        return f"{type(optimizer).__name__} trains and evaluates at different points"
    if recipe.init == "independent" and not elementwise(optimizer):
        return f"{type(optimizer).__name__} may depend on the initial parameters of a node"
    return stacking_obstacle(optimizer, exact=exact)


def _state_per_node(recipe: Recipe, model: nn.Module, keys: Sequence[int], on_gpu: bool) -> str | None:
    """State of a model that is not part of its row and may differ between nodes; or None."""
    if not on_gpu and any(buffer.is_floating_point() for buffer in model.buffers()):
        return "buffers"
    if not all(p.requires_grad for p in model.parameters()):
        return "frozen parameters"
    if recipe.init == "same" or not list(model.buffers()):
        return None
    first = dict(recipe.initial_model(keys[0]).named_buffers())
    others = (named for key in keys[1:] for named in recipe.initial_model(key).named_buffers())
    return next((f"the buffer {name}" for name, value in others if not torch.equal(value, first[name])), None)


Trial = tuple[str | None, bool, float]
"""An obstacle or None, whether losses are bitwise identical too, and the speedup of the stacked engine."""


def _trial(hosted: Hosted, shards: list[torch.Tensor]) -> Trial:
    """Compares gradients and times of the stacked engine with those of the loop, on some of the nodes."""
    count = min(len(hosted.ids), FEW if hosted.X.is_cuda else TRIED)
    some = np.unique(np.linspace(0, count - 1, min(count, COMPARED)).astype(int)).tolist()
    exactly = hosted.X.device.type == "cpu"
    try:
        stacked = StackedEngine(_copies(hosted, shards, list(range(count))), exactly=exactly, exact_losses=True)
        loop = Loop(_copies(hosted, shards, some))
        _perturb(stacked._hosted.X)
        loop._hosted.X.copy_(stacked._hosted.X[some])
        G, expected = torch.zeros_like(stacked._hosted.X), torch.zeros_like(loop._hosted.X)
        stacked.gradients(range(count), None, G, True)
        stacked.buffers()  # raises if they depend on data
        loop.gradients(range(len(some)), None, expected, True)
    except Unstackable as error:
        return str(error), False, 0.0
    except Exception as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return failed_trial(error), False, 0.0
    if exactly and not torch.equal(G[some], expected):
        return "stacked gradients are not bitwise identical", False, 0.0
    if not (G[some] - expected).norm() <= ROUNDING * expected.norm():
        return "stacked gradients differ", False, 0.0
    if any(block.unused for block in stacked.blocks):
        return "some parameters have no gradient, perhaps only on some nodes", False, 0.0
    losses = not exactly or torch.equal(stacked.losses()[some], loop.losses())
    speedup = _seconds(loop, len(some), G.device) / _seconds(stacked, count, G.device) if exactly else math.inf
    slower = f"stacking is slower here ({speedup:.2f} times as fast)"
    return None if speedup > 1 else slower, losses, speedup


def _copies(hosted: Hosted, shards: list[torch.Tensor], places: list[int]) -> Hosted:
    """Copies of a few nodes, for trial runs without side effects."""
    recipe, keys = hosted.recipe, [hosted.keys[k] for k in places]
    return replace(
        hosted,
        ids=range(len(places)),
        keys=keys,
        X=zero_rows(len(places), hosted.layout.d, hosted.X.dtype, hosted.X.device),
        batches=Batches([shards[k] for k in places], recipe.batch_size, recipe.seed, keys),
        streams=Streams(recipe.seed, keys, hosted.X.device),
        finiteness=Finiteness(len(places)),
    )


def _perturb(X: torch.Tensor) -> None:
    """Adds noise to the rows: equal rows, or zeros, would give identical bits by any method."""
    X.add_(torch.randn(X.shape, generator=torch.Generator().manual_seed(0), dtype=X.dtype).to(X.device), alpha=0.1)


def _seconds(engine: Engine, count: int, device: torch.device) -> float:
    """Seconds per node and step, the best of three."""
    rows, times = range(count), []
    for _ in range(3):
        started = now(device)
        engine.forget_batches(rows)
        engine.descend(rows, False)
        times.append(now(device) - started)
    return min(times) / count
