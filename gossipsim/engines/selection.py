"""Selects the engine that computes the gradients of a process's nodes.

    closed     linear models with a loss in closed form: machine code for all nodes, equal to PyTorch up to rounding
    fast       neural networks: machine code or faster kernels, equal to PyTorch up to rounding
    stacked    all nodes in one forward and backward pass
    loop       one node after the other; works for every model and optimizer

An engine must declare all features of the run (:mod:`~gossipsim.engines.support`), implement all operations of the
model, and agree with PyTorch in a trial (:mod:`~gossipsim.engines.trials`).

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
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from gossipsim.data.in_memory import Held
from gossipsim.engines import support
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.closed import ClosedFormEngine, Data, Problem, linear_kind
from gossipsim.engines.closed.engine import LINEAR
from gossipsim.engines.fast import (
    LARGEST_BATCH,
    CompiledEngine,
    CompiledLoopEngine,
    CompiledModel,
    ConvolutionalEngine,
    compile_model,
    convolutional_obstacle,
)
from gossipsim.engines.features import PRIVATE, RunProfile
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.private_loop import PrivateLoopEngine
from gossipsim.engines.python_code import CodeReport
from gossipsim.engines.stacked.engine import BLOCK_BYTES, UNEQUAL_MODELS, StackedEngine
from gossipsim.engines.stacked.tensor import Unstackable
from gossipsim.engines.trials import try_stacking, try_steps
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.task import Task
from gossipsim.world import World

FEW = 4
"""With fewer nodes than this per process, stacking them gains nothing."""

TOO_FEW = f"fewer than {FEW} nodes in this process"

FEW_PRODUCTS = 1 << 17
"""With fewer multiplications per batch, a loss that needs autograd for each node costs more than compilation saves."""

MANY_PRODUCTS = 1 << 28
"""With more multiplications per batch, the layers leave the cache, and PyTorch can be faster."""

SMALL_IMAGES = 28 * 28
"""With fewer numbers per sample, faster kernels save less than it costs to select them."""


class Choice(NamedTuple):
    """An engine, and its name with the reason for it.

    Attributes:
        network: The compiled network, which also serves evaluations.
        code: The Python code that the network replaces.
    """

    engine: Engine
    reason: str
    network: CompiledModel | None = None
    code: CodeReport | None = None


class Placeholder(LoopEngine):
    """The engine of a process without nodes, while the nodes of the others share their models and optimizers."""

    shares_models = True


class Compiled(NamedTuple):
    """A way to run the engine "closed" or "fast". `empty` is the engine of a process without nodes."""

    make: Callable[[EngineContext], Engine]
    name: str
    how: str = ""
    network: CompiledModel | None = None
    empty: type[LoopEngine] = LoopEngine


def select_engine(hosted: EngineContext, shards: list[torch.Tensor], world: World, *, compiled: bool = True) -> Choice:
    """The engine for the nodes of this process. Collective.

    Args:
        compiled: False excludes "closed" and "fast" from "auto".

    Raises:
        ValueError: The requested engine does not support this run.
    """
    recipe, on_gpu = hosted.recipe, hosted.X.is_cuda
    requested = get_requested_engine(hosted)
    if recipe.privacy is not None:
        return Choice(PrivateLoopEngine(hosted, recipe.privacy), f"loop: {PRIVATE}")
    if requested == "loop":
        return Choice(LoopEngine(hosted), "loop: requested")
    if requested == "auto" and (recipe.plain_loop is not None or world.nodes == 1):
        return Choice(LoopEngine(hosted), f"loop: {recipe.plain_loop or TOO_FEW}")
    profile, not_compiled = RunProfile(recipe, hosted.task, hosted.keys, on_gpu=on_gpu), ""
    if requested in ("closed", "fast") or (requested == "auto" and compiled and not on_gpu):
        choice = _build_compiled(hosted, profile, world)
        if isinstance(choice, Choice):
            return choice
        if requested != "auto":
            raise ValueError(refusal(choice, requested))
        not_compiled = choice
    choice = _build_stacked(hosted, profile, shards, requested=requested == "stacked")
    if isinstance(choice, str):
        if requested == "stacked":
            raise ValueError(refusal(choice))
        choice = Choice(LoopEngine(hosted), f"loop: {choice}")
    if not_compiled in choice.reason:
        return choice
    return choice._replace(reason=f"{choice.reason}; not compiled: {not_compiled}")


def get_requested_engine(hosted: EngineContext) -> str:
    """The engine that the recipe asks for on this device."""
    return "auto" if hosted.recipe.engine == "fast" and hosted.X.is_cuda else hosted.recipe.engine


def refusal(obstacle: str, engine: str = "stacked") -> str:
    """Error message for a requested engine that does not support this run."""
    return f'"{engine}" does not support this run: {obstacle}; set it to "auto" or "loop"'


def compiled_engine(recipe: NodeConfig, task: Task, train: Data) -> Compiled | str:
    """How "closed" or "fast" runs the recipe, or why neither does; the same on every process."""
    return _select_compiled(RunProfile(recipe, task), task, train)


def closed_problem(recipe: NodeConfig, task: Task, train: Data) -> Problem | str:
    """The problem that the closed engine solves, or why it does not support the run; the same on every process."""
    return _find_problem(RunProfile(recipe, task), task, train)


def fast_network(recipe: NodeConfig, task: Task, train: Data) -> CompiledModel | str:
    """The compiled network of a run, or why there is none; the same on every process."""
    return _find_network(RunProfile(recipe, task), task, train)


def stacked_obstacle(
    recipe: NodeConfig,
    keys: Sequence[int] = (0, 1),
    *,
    exact: bool | None = None,
    on_gpu: bool = False,
    task: Task | None = None,
) -> str | None:
    """Why the nodes with these keys cannot be stacked, as far as that is known without a trial; or None.

    Args:
        exact: Require bitwise identical results to the loop. Default: if the engine is "auto".
        on_gpu: Whether the run is on a GPU, where rounding may differ and more models can be stacked.
        task: If given, its loss is checked too.
    """
    exact = recipe.engine == "auto" if exact is None else exact
    declared = support.STACKED_ON_GPU if on_gpu else support.STACKED
    return declared.find_obstacle(RunProfile(recipe, task, keys, on_gpu=on_gpu).features, requested=not exact)


def _build_compiled(hosted: EngineContext, profile: RunProfile, world: World) -> Choice | str:
    """The engine "closed" or "fast", or why neither runs; the same on every process. Collective."""
    compiled, engine = _select_compiled(profile, hosted.task, hosted.train), None
    if isinstance(compiled, str):
        return compiled
    with suppress(Unstackable):
        engine = compiled.make(hosted) if len(hosted.ids) else compiled.empty(hosted)
    failed = torch.tensor([[engine is None]], dtype=torch.float64)
    if (hosted.recipe.init == "independent" and world.all_gather(failed, world.size).any()) or engine is None:
        return UNEQUAL_MODELS
    why = "equal up to rounding" if hosted.recipe.engine == "auto" else "requested"
    code = None if compiled.network is None else profile.code
    return Choice(engine, f"{compiled.name}: {compiled.how}{why}", compiled.network, code)


def _select_compiled(profile: RunProfile, task: Task, train: Data) -> Compiled | str:
    problem = _find_problem(profile, task, train)
    if isinstance(problem, Problem):
        return Compiled(partial(ClosedFormEngine, problem=problem), "closed", empty=Placeholder)
    if profile.recipe.engine == "closed" or profile.recipe.plain_loop is not None:
        return problem
    fast = _fast(profile, task, train)
    is_linear = profile.recipe.engine == "auto" and profile.module_types <= LINEAR
    return problem if isinstance(fast, str) and is_linear else fast


def _find_problem(profile: RunProfile, task: Task, train: Data) -> Problem | str:
    obstacle = profile.find_obstacle(support.CLOSED)
    if profile.recipe.engine == "auto" and isinstance(task, DatasetTask) and isinstance(task.train, Held):
        obstacle = obstacle or "the last bits would depend on whether the data set fits into memory"
    kind = obstacle or profile.compute_once("closed", lambda: linear_kind(profile.recipe, task, train))
    if isinstance(kind, str):
        return kind
    problem = Problem(kind, train)
    return _try_shared_steps(profile, partial(ClosedFormEngine, problem=problem), task, train) or problem


def _fast(profile: RunProfile, task: Task, train: Data) -> Compiled | str:
    recipe, network = profile.recipe, _find_network(profile, task, train)
    if isinstance(network, CompiledModel):
        how = "compiled layers in float32 instead of bf16, " if recipe.bf16 else "compiled layers, "
        shared = partial(CompiledEngine, network=network)
        if profile.find_obstacle(support.COMPILED) or _try_shared_steps(profile, shared, task, train):
            return Compiled(partial(CompiledLoopEngine, network=network), "fast", how, network)
        return Compiled(shared, "fast", how, network, Placeholder)
    if train[0].device.type != "cpu" or not any(issubclass(cls, nn.Conv2d) for cls in profile.module_types):
        return network
    if recipe.engine == "auto" and math.prod(getattr(task, "input_shape", None) or ()) < SMALL_IMAGES:
        return network
    obstacle = profile.find_obstacle(support.CONVOLUTIONAL) or profile.compute_once(
        "convolutional", lambda: convolutional_obstacle(recipe, task, train)
    )
    if obstacle is None:
        return Compiled(ConvolutionalEngine, "fast", f"autograd with faster kernels ({network}), ")
    return network if obstacle == network else f"{network}, and {obstacle}"


def _find_network(profile: RunProfile, task: Task, train: Data) -> CompiledModel | str:
    recipe = profile.recipe
    auto, batch = recipe.engine == "auto", recipe.batch_size or math.inf
    if (obstacle := profile.find_obstacle(support.COMPILED_LOOP)) is not None:
        return obstacle
    if train[0].device.type != "cpu":
        return "it runs only on CPUs"
    if auto and batch > LARGEST_BATCH:
        return f"batch_size is not at most {LARGEST_BATCH}"
    network = profile.compute_once("fast", lambda: compile_model(recipe, task, train))
    if isinstance(network, str) or not auto:
        return network
    if network.products * batch > MANY_PRODUCTS:
        return "its batches are too large to gain from compilation"
    pays = network.depth > 1 and (network.form is not None or network.products * batch >= FEW_PRODUCTS)
    return network if pays else "it is too small to gain from compilation"


def _try_shared_steps(profile: RunProfile, make: partial[Any], task: Task, train: Data) -> str | None:
    """Why the steps of a compiled engine differ from PyTorch's, or None.

    Only elementwise optimizers have kernels or rely on a user's declaration. Others run their own step row by row.
    """
    if not profile.elementwise:
        return None
    return profile.compute_once(("steps", make.func), lambda: try_steps(make, profile.recipe, task, train))


def _build_stacked(
    hosted: EngineContext, profile: RunProfile, shards: list[torch.Tensor], *, requested: bool
) -> Choice | str:
    """The engine "stacked", or why this process does not use it."""
    device, exactly, exact_losses, reason = hosted.X.device.type, False, False, "requested"
    if not requested and len(hosted.ids) < FEW:
        return TOO_FEW
    if not requested and 2 * hosted.X[:1].nbytes > BLOCK_BYTES[device]:
        return "stacking does not speed up models of this size"  # a trial would double the memory
    declared = support.STACKED if device == "cpu" else support.STACKED_ON_GPU
    obstacle = declared.find_obstacle(profile.features, requested=requested)
    if obstacle is None and not requested:
        subject, exactly = ("stacked", len(hosted.ids), device), device == "cpu"
        obstacle, exact_losses, speedup = profile.compute_once(subject, lambda: try_stacking(hosted, shards))
        reason = f"{speedup:.1f} times as fast as the loop, bitwise identical" if exactly else "equal up to rounding"
    if obstacle is not None:
        return obstacle
    if not len(hosted.ids):
        return Choice(Placeholder(hosted), f"stacked: {reason}")
    try:
        return Choice(StackedEngine(hosted, exactly=exactly, exact_losses=exact_losses), f"stacked: {reason}")
    except Unstackable as error:
        return str(error)
