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
from gossipsim.engines.closed import ClosedFormEngine, Data, LinearProblem, find_linear_kernel
from gossipsim.engines.closed.engine import LINEAR_MODULES
from gossipsim.engines.fast import (
    MAX_COMPILED_BATCH,
    CompiledEngine,
    CompiledLoopEngine,
    CompiledModel,
    ConvolutionalEngine,
    compile_model,
    find_unsupported_kernel_reason,
)
from gossipsim.engines.features import PRIVACY_REASON, RunProfile
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.private_loop import PrivateLoopEngine
from gossipsim.engines.stacked.engine import BLOCK_BYTES, UNEQUAL_MODELS, StackedEngine
from gossipsim.engines.stacked.tensor import Unstackable
from gossipsim.engines.trials import try_stacking, try_steps
from gossipsim.introspection.python_code import CodeReport
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.task import Task
from gossipsim.world import World

MIN_STACKED_NODES = 4
"""With fewer nodes per process, stacking them gains nothing."""

TOO_FEW_NODES = f"fewer than {MIN_STACKED_NODES} nodes in this process"

MIN_BATCH_PRODUCTS = 1 << 17
"""With fewer multiplications per batch, a loss that needs autograd for each node costs more than compilation saves."""

MAX_BATCH_PRODUCTS = 1 << 28
"""With more multiplications per batch, the layers leave the cache, and PyTorch can be faster."""

MIN_IMAGE_SIZE = 28 * 28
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


class EmptyEngine(LoopEngine):
    """The engine of a process without nodes, while the nodes of the others share their models and optimizers."""

    shares_models = True


class CompiledPlan(NamedTuple):
    """A way to run the engine "closed" or "fast". `empty_engine` is the engine of a process without nodes."""

    make: Callable[[EngineContext], Engine]
    name: str
    detail: str = ""
    network: CompiledModel | None = None
    empty_engine: type[LoopEngine] = LoopEngine


def select_engine(
    context: EngineContext, shards: list[torch.Tensor], world: World, *, compiled: bool = True, layers: bool = True
) -> Choice:
    """The engine for the nodes of this process. Collective.

    Args:
        compiled: False excludes "closed" and "fast" from "auto".
        layers: False excludes compiled layers from "fast".

    Raises:
        ValueError: The requested engine does not support this run.
    """
    recipe, on_gpu = context.recipe, context.X.is_cuda
    requested = get_requested_engine(context)
    if recipe.privacy is not None:
        return Choice(PrivateLoopEngine(context, recipe.privacy), f"loop: {PRIVACY_REASON}")
    if requested == "loop":
        return Choice(LoopEngine(context), "loop: requested")
    if requested == "auto" and (recipe.plain_loop is not None or world.nodes == 1):
        return Choice(LoopEngine(context), f"loop: {recipe.plain_loop or TOO_FEW_NODES}")
    profile, uncompiled_reason = RunProfile(recipe, context.task, context.keys, on_gpu=on_gpu), ""
    if requested in ("closed", "fast") or (requested == "auto" and compiled and not on_gpu):
        choice = _build_compiled(context, profile, world, layers=layers)
        if isinstance(choice, Choice):
            return choice
        if requested != "auto":
            raise ValueError(format_refusal(choice, requested))
        uncompiled_reason = choice
    choice = _build_stacked(context, profile, shards, requested=requested == "stacked")
    if isinstance(choice, str):
        if requested == "stacked":
            raise ValueError(format_refusal(choice))
        choice = Choice(LoopEngine(context), f"loop: {choice}")
    if uncompiled_reason in choice.reason:
        return choice
    return choice._replace(reason=f"{choice.reason}; not compiled: {uncompiled_reason}")


def get_requested_engine(context: EngineContext) -> str:
    """The engine that the recipe asks for on this device."""
    return "auto" if context.recipe.engine == "fast" and context.X.is_cuda else context.recipe.engine


def format_refusal(obstacle: str, engine: str = "stacked") -> str:
    """Error message for a requested engine that does not support this run."""
    return f'"{engine}" does not support this run: {obstacle}; set it to "auto" or "loop"'


def plan_compiled_engine(recipe: NodeConfig, task: Task, train: Data) -> CompiledPlan | str:
    """How "closed" or "fast" runs the recipe, or why neither does; the same on every process."""
    return _plan_compiled(RunProfile(recipe, task), task, train)


def find_closed_problem(recipe: NodeConfig, task: Task, train: Data) -> LinearProblem | str:
    """The problem that the closed engine solves, or why it does not support the run; the same on every process."""
    return _find_problem(RunProfile(recipe, task), task, train)


def find_fast_network(recipe: NodeConfig, task: Task, train: Data) -> CompiledModel | str:
    """The compiled network of a run, or why there is none; the same on every process."""
    return _find_network(RunProfile(recipe, task), task, train)


def find_unstackable_reason(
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
    return declared.find_unsupported_reason(RunProfile(recipe, task, keys, on_gpu=on_gpu).features, requested=not exact)


def _build_compiled(context: EngineContext, profile: RunProfile, world: World, *, layers: bool) -> Choice | str:
    """The engine "closed" or "fast", or why neither runs; the same on every process. Collective."""
    plan, engine = _plan_compiled(profile, context.task, context.train, layers=layers), None
    if isinstance(plan, str):
        return plan
    with suppress(Unstackable):
        engine = plan.make(context) if len(context.ids) else plan.empty_engine(context)
    failed = torch.tensor([[engine is None]], dtype=torch.float64)
    if (context.recipe.init == "independent" and world.all_gather(failed, world.size).any()) or engine is None:
        return UNEQUAL_MODELS
    reason = "equal up to rounding" if context.recipe.engine == "auto" else "requested"
    code = None if plan.network is None else profile.code
    return Choice(engine, f"{plan.name}: {plan.detail}{reason}", plan.network, code)


def _plan_compiled(profile: RunProfile, task: Task, train: Data, *, layers: bool = True) -> CompiledPlan | str:
    problem = _find_problem(profile, task, train)
    if isinstance(problem, LinearProblem):
        return CompiledPlan(partial(ClosedFormEngine, problem=problem), "closed", empty_engine=EmptyEngine)
    if profile.recipe.engine == "closed" or profile.recipe.plain_loop is not None:
        return problem
    fast = _plan_fast_engine(profile, task, train, layers=layers)
    is_linear = profile.recipe.engine == "auto" and profile.module_types <= LINEAR_MODULES
    return problem if isinstance(fast, str) and is_linear else fast


def _find_problem(profile: RunProfile, task: Task, train: Data) -> LinearProblem | str:
    reason = profile.find_unsupported_reason(support.CLOSED)
    if profile.recipe.engine == "auto" and isinstance(task, DatasetTask) and isinstance(task.train, Held):
        reason = reason or "the last bits would depend on whether the data set fits into memory"
    kernel = reason or profile.compute_once("closed", lambda: find_linear_kernel(profile.recipe, task, train))
    if isinstance(kernel, str):
        return kernel
    problem = LinearProblem(kernel, train)
    return _try_shared_steps(profile, partial(ClosedFormEngine, problem=problem), task, train) or problem


def _plan_fast_engine(profile: RunProfile, task: Task, train: Data, *, layers: bool) -> CompiledPlan | str:
    recipe, network = profile.recipe, _find_network(profile, task, train) if layers else "the run began with autograd"
    if isinstance(network, CompiledModel):
        detail = "compiled layers in float32 instead of bf16, " if recipe.bf16 else "compiled layers, "
        make_shared = partial(CompiledEngine, network=network)
        if profile.find_unsupported_reason(support.COMPILED) or _try_shared_steps(profile, make_shared, task, train):
            return CompiledPlan(partial(CompiledLoopEngine, network=network), "fast", detail, network)
        return CompiledPlan(make_shared, "fast", detail, network, EmptyEngine)
    if train[0].device.type != "cpu" or not any(issubclass(cls, nn.Conv2d) for cls in profile.module_types):
        return network
    if recipe.engine == "auto" and math.prod(getattr(task, "input_shape", None) or ()) < MIN_IMAGE_SIZE:
        return network
    reason = profile.find_unsupported_reason(support.CONVOLUTIONAL) or profile.compute_once(
        "convolutional", lambda: find_unsupported_kernel_reason(recipe, task, train)
    )
    if reason is None:
        return CompiledPlan(ConvolutionalEngine, "fast", f"autograd with faster kernels ({network}), ")
    return network if reason == network else f"{network}, and {reason}"


def _find_network(profile: RunProfile, task: Task, train: Data) -> CompiledModel | str:
    recipe = profile.recipe
    is_auto, batch_size = recipe.engine == "auto", recipe.batch_size or math.inf
    if (reason := profile.find_unsupported_reason(support.COMPILED_LOOP)) is not None:
        return reason
    if train[0].device.type != "cpu":
        return "it runs only on CPUs"
    if is_auto and batch_size > MAX_COMPILED_BATCH:
        return f"batch_size is not at most {MAX_COMPILED_BATCH}"
    min_products = MIN_BATCH_PRODUCTS / batch_size if is_auto else 0
    network = profile.compute_once(("fast", min_products), lambda: compile_model(recipe, task, train, min_products))
    return network if isinstance(network, str) or not is_auto else _find_size_obstacle(network, batch_size) or network


def _find_size_obstacle(network: CompiledModel, batch_size: float) -> str | None:
    """Why "auto" does not use a compiled network, or None."""
    if network.products * batch_size > MAX_BATCH_PRODUCTS:
        return "its batches are too large to gain from compilation"
    if network.depth <= 1:
        return "it is too small to gain from compilation"
    if network.form is None and network.products * batch_size < MIN_BATCH_PRODUCTS:
        return "its loss has no closed form, and it is too small to gain from compilation without one"
    return None


def _try_shared_steps(profile: RunProfile, make: partial[Any], task: Task, train: Data) -> str | None:
    """Why the steps of a compiled engine differ from PyTorch's, or None.

    Only elementwise optimizers have kernels or rely on a user's declaration. Others run their own step row by row.
    """
    if not profile.elementwise:
        return None
    return profile.compute_once(("steps", make.func), lambda: try_steps(make, profile.recipe, task, train))


def _build_stacked(
    context: EngineContext, profile: RunProfile, shards: list[torch.Tensor], *, requested: bool
) -> Choice | str:
    """The engine "stacked", or why this process does not use it."""
    device, bitwise, exact_losses, reason = context.X.device.type, False, False, "requested"
    if not requested and len(context.ids) < MIN_STACKED_NODES:
        return TOO_FEW_NODES
    if not requested and 2 * context.X[:1].nbytes > BLOCK_BYTES[device]:
        return "stacking does not speed up models of this size"  # a trial would double the memory
    declared = support.STACKED if device == "cpu" else support.STACKED_ON_GPU
    unsupported_reason = declared.find_unsupported_reason(profile.features, requested=requested)
    if unsupported_reason is None and not requested:
        cache_key, bitwise = ("stacked", len(context.ids), device), device == "cpu"
        unsupported_reason, exact_losses, speedup = profile.compute_once(
            cache_key, lambda: try_stacking(context, shards)
        )
        reason = f"{speedup:.1f} times as fast as the loop, bitwise identical" if bitwise else "equal up to rounding"
    if unsupported_reason is not None:
        return unsupported_reason
    if not len(context.ids):
        return Choice(EmptyEngine(context), f"stacked: {reason}")
    try:
        return Choice(StackedEngine(context, bitwise=bitwise, exact_losses=exact_losses), f"stacked: {reason}")
    except Unstackable as error:
        return str(error)
