"""The candidates for the engine of a run. Each answers a request with a plan or a refusal."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from gossipsim.data.in_memory import Held
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Split
from gossipsim.engines import support
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.closed import ClosedFormEngine, LinearProblem, find_linear_kernel
from gossipsim.engines.closed.problem import LINEAR_MODULES
from gossipsim.engines.fast import (
    MAX_COMPILED_BATCH,
    CompiledEngine,
    CompiledLoopEngine,
    CompiledModel,
    ConvolutionalEngine,
    compile_model,
    try_faster_kernels,
)
from gossipsim.engines.features import PRIVACY_REASON, RunProfile
from gossipsim.engines.functions import FunctionEngine, find_function_refusal, has_own_samples, may_draw_numbers
from gossipsim.engines.joint_steps import gains_from_joint_steps
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.private_loop import PrivateLoopEngine
from gossipsim.engines.pytorch_checks import refuse_after_error, try_fixed_blocks, try_stacking, try_steps
from gossipsim.engines.quick_loop import QuickLoopEngine
from gossipsim.engines.refusals import NOT_APPLICABLE, Refusal, Relevance
from gossipsim.engines.stacked.engine import (
    BLOCK_BYTES,
    StackedEngine,
    get_block_bytes,
    measure_node_bytes,
    plan_blocks,
    predict_batch_sizes,
    split_into_blocks,
)
from gossipsim.engines.stacked.fixed_blocks import FixedBlockEngine
from gossipsim.engines.task_edits import find_edited_loss
from gossipsim.spec.introspection.python_code import read_code
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.functions import FunctionTask
from gossipsim.tasks.task import Task
from gossipsim.utils.trials import TRIAL_ERRORS
from gossipsim.world.rank_devices import measure_gpu_share

MIN_STACKED_NODES = 4
"""With fewer nodes per process, stacking them gains nothing."""

MAX_LOOP_NODES = 64
"""Up to this many nodes, a model that is not compiled keeps the bits of the loop on a CPU."""

MAX_TINY_BYTES = 1 << 19
"""If the step of one node touches more memory, a traced pass is as fast as its share of a block."""

MAX_BLOCK_NODES = 256
"""Larger blocks save little more, and a process computes a whole block even if it hosts only one of its nodes."""

MIN_BLOCK_NODES = 6
"""The Python of one block costs as much as the traced passes of this many tiny nodes."""

MIN_BATCH_PRODUCTS = 1 << 17
"""With fewer multiplications per batch, a loss that needs autograd for each node costs more than compilation saves."""

MAX_BATCH_PRODUCTS = 1 << 28
"""With more multiplications per batch, the layers leave the cache, and PyTorch can be faster."""

STACKED_GPU_COPIES = 24
"""Upper bound of the memory of stacked nodes on a GPU, in multiples of their rows.

The strategy is unknown here. BEER and MoTEF need the most, and a test on the simulated GPU shows that they fit. An
optimizer's state adds up to 3 (AMSGrad). Stacking adds two copies of the rows, and up to 7 during a step (Scion).
"""

MIN_IMAGE_SIZE = 28 * 28
"""With fewer numbers per sample, faster kernels save less than it costs to select them."""


@dataclass(frozen=True)
class Request:
    """A run that needs an engine.

    Attributes:
        has_one_node: Whether the whole run has a single node.
        allows_layers: False excludes compiled layers from "fast".
        context: The nodes of this process; None before they exist.
        shards: Their samples.
        batch_sizes: The batch sizes of all N nodes. Empty unless N is above :data:`MAX_LOOP_NODES`.
    """

    config: NodeConfig
    task: Task
    train: Split
    on_gpu: bool = False
    has_one_node: bool = False
    allows_layers: bool = True
    context: EngineContext | None = None
    shards: Sequence[torch.Tensor] = ()
    batch_sizes: Sequence[int] = ()

    @property
    def engine(self) -> str:
        """The engine that the config asks for on this device."""
        return "auto" if self.config.engine == "fast" and self.on_gpu else self.config.engine

    @cached_property
    def profile(self) -> RunProfile:
        """The features of the run. They cost a model and an optimizer, so candidates ask for them last."""
        keys = (0, 1) if self.context is None else self.context.keys
        return RunProfile(self.config, self.task, keys, on_gpu=self.on_gpu)


class EmptyEngine(LoopEngine):
    """The engine of a process without nodes, while the nodes of the others share their models and optimizers."""

    shares_models = True


class Plan(NamedTuple):
    """The answer of a candidate that takes a run.

    Attributes:
        make: Builds the engine. Raises `Unstackable` if the models of the nodes turn out to differ.
        name: The name of the engine.
        detail: How or why it runs, for its description. For a compiled engine, the accuracy is appended.
        network: The compiled network, which also serves evaluations.
        empty_engine: Builds the engine of a process without nodes.
    """

    make: Callable[[EngineContext], Engine]
    name: str
    detail: str = ""
    network: CompiledModel | None = None
    empty_engine: Callable[[EngineContext], Engine] = LoopEngine


class Candidate(NamedTuple):
    """A way to compute gradients.

    Attributes:
        serves: The values of `trainer.params.engine` for which it is asked.
        is_compiled: Whether it plans one of :data:`~gossipsim.engines.base.COMPILED_ENGINES`.
        is_local: Whether each process decides by itself, which is harmless only if the bits are those of the loop.
            The answers of other candidates depend only on the run. They are asked first.
    """

    plan: Callable[[Request], Plan | Refusal]
    serves: tuple[str, ...]
    is_compiled: bool = False
    is_local: bool = False


def choose_loop(request: Request) -> Callable[[EngineContext], Engine]:
    """The loop for "auto", with the shortcuts that keep its bits."""
    context = request.context
    if context is None or not context.ids or request.on_gpu:
        return LoopEngine
    refusal = support.TRACED.find_refusal(request.profile.features, requested=False)
    steps_jointly = gains_from_joint_steps(context, request.profile)
    return partial(QuickLoopEngine, trace_obstacle=refusal.reason if refusal else None, steps_jointly=steps_jointly)


def _plan_private_loop(request: Request) -> Plan | Refusal:
    if request.config.privacy is None:
        return NOT_APPLICABLE
    may_trace = request.engine != "loop" and not request.on_gpu
    if may_trace:
        profile = RunProfile(replace(request.config, privacy=None), request.task)
        may_trace = support.TRACED.find_refusal(profile.features, requested=False) is None
    make = partial(PrivateLoopEngine, privacy=request.config.privacy, may_trace=may_trace)
    return Plan(make, "loop", PRIVACY_REASON, empty_engine=make)


def _plan_functions(request: Request) -> Plan | Refusal:
    """The engine "functions", or the loop with the obstacle."""
    task = request.task
    if type(task) is not FunctionTask or request.on_gpu:
        return NOT_APPLICABLE
    if "loss_fn" in vars(task) or find_edited_loss(task):
        return NOT_APPLICABLE
    if request.context is not None and not has_own_samples(request.context, task):
        return NOT_APPLICABLE
    code = read_code(objective.parts for objective in task.objectives)
    if refusal := find_function_refusal(request.config, code):
        return Plan(LoopEngine, "loop", refusal.reason)
    may_trace = request.config.may_trace and all(objective.is_differentiable_in_torch for objective in task.objectives)
    shares_backward = code.unknown is None and code.autograd_function is None
    make = partial(
        FunctionEngine, shares_backward=shares_backward, may_trace=may_trace, may_draw=may_draw_numbers(code)
    )
    return Plan(
        make, "functions", "traced if possible, equal up to rounding" if may_trace else "bitwise identical to the loop"
    )


def _plan_plain_loop(request: Request) -> Plan | Refusal:
    """The loop, for runs that must have the bits of plain PyTorch."""
    if request.engine == "loop":
        return Plan(LoopEngine, "loop", "requested")
    if method := find_edited_loss(request.task):  # other engines trust built-in code to have no state
        return Plan(LoopEngine, "loop", f"{method} was edited")
    reason = request.config.get_loop_reason(on_gpu=request.on_gpu)
    if reason is not None:
        return Plan(LoopEngine, "loop", reason)
    if request.has_one_node:
        return Plan(choose_loop(request), "loop", "the run has one node")
    return NOT_APPLICABLE


def _plan_closed_form(request: Request) -> Plan | Refusal:
    if request.engine != "closed" and not request.profile.module_types <= LINEAR_MODULES:
        return NOT_APPLICABLE
    problem = find_linear_problem(request)
    if isinstance(problem, LinearProblem):
        return Plan(partial(ClosedFormEngine, problem=problem), "closed", empty_engine=EmptyEngine)
    # Whoever asks for "fast" wants to know the obstacle to that engine.
    return replace(problem, relevance=Relevance.HIGH if request.engine in ("auto", "closed") else Relevance.NONE)


def find_linear_problem(request: Request) -> LinearProblem | Refusal:
    """The problem that the engine "closed" solves."""
    config = request.config
    task = request.task
    if refusal := request.profile.find_refusal(support.CLOSED):
        return refusal
    if config.engine == "auto" and isinstance(task, DatasetTask) and isinstance(task.train, Held):
        return Refusal("the last bits would depend on whether the data set fits into memory")
    tensors = request.train.as_tensors()
    if tensors is None:
        return Refusal("the samples are not in memory")
    kernel = request.profile.compute_once("closed", lambda: find_linear_kernel(config, task, tensors))
    if isinstance(kernel, Refusal):
        return kernel
    problem = LinearProblem(kernel, tensors)
    return _try_shared_steps(request, partial(ClosedFormEngine, problem=problem)) or problem


def _plan_compiled_layers(request: Request) -> Plan | Refusal:
    network = find_network(request)
    if isinstance(network, Refusal):
        return network
    detail = "compiled layers in float32 instead of bf16, " if request.config.bf16 else "compiled layers, "
    make_shared = partial(CompiledEngine, network=network)
    refusal = request.profile.find_refusal(support.COMPILED) or _try_shared_steps(request, make_shared)
    if refusal is None:
        return Plan(make_shared, "fast", detail, network, EmptyEngine)
    make = partial(CompiledLoopEngine, network=network)
    reason = request.profile.find_separation_reason()
    if reason is None and (refusal := _try_shared_steps(request, make)):
        reason = refusal.reason
    return Plan(partial(make, separation_reason=reason), "fast", detail, network)


def find_network(request: Request) -> CompiledModel | Refusal:
    """The compiled network of a run."""
    if not request.allows_layers:
        return Refusal("the run began with autograd")
    if refusal := request.profile.find_refusal(support.COMPILED_LOOP):
        return refusal
    if getattr(request.task, "needs_grad", False):  # tracing would fail within its hooks, and torch would warn
        return Refusal("the model uses autograd in its forward pass")
    if request.train.device.type != "cpu":
        return Refusal("it runs only on CPUs")
    if request.config.engine != "auto":
        return _compile_once(request)
    batch_size = request.config.max_batch_size or math.inf
    if batch_size > MAX_COMPILED_BATCH:
        return Refusal(f"batch_size is not at most {MAX_COMPILED_BATCH}")
    network = _compile_once(request)
    return network if isinstance(network, Refusal) else _check_size(network, batch_size)


def _compile_once(request: Request) -> CompiledModel | Refusal:
    compile_now = partial(compile_model, request.config, request.profile.code, request.task, request.train)
    return request.profile.compute_once("fast", compile_now)


def _check_size(network: CompiledModel, batch_size: float) -> CompiledModel | Refusal:
    """The network, if it gains from compilation."""
    if network.products * batch_size > MAX_BATCH_PRODUCTS:
        return Refusal("its batches are too large to gain from compilation")
    if network.depth <= 1:
        return Refusal("it is too small to gain from compilation")
    if network.form is None and network.products * batch_size < MIN_BATCH_PRODUCTS:
        return Refusal("its loss has no closed form, and it is too small to gain from compilation without one")
    return network


def _try_shared_steps(request: Request, make: partial[Any]) -> Refusal | None:
    """Refuses a compiled engine whose steps differ from PyTorch's.

    Only elementwise optimizers have kernels or rely on a user's declaration. Others run their own step row by row.
    """
    profile = request.profile
    if not profile.elementwise:
        return None
    try_now = partial(try_steps, make, request.config, request.task, request.train, profile.layout)
    return profile.compute_once(("steps", make.func), try_now)


def _plan_faster_kernels(request: Request) -> Plan | Refusal:
    profile = request.profile
    if request.train.device.type != "cpu" or not any(issubclass(cls, nn.Conv2d) for cls in profile.module_types):
        return NOT_APPLICABLE
    if request.engine == "auto" and math.prod(Problem(request.task).input_shape or ()) < MIN_IMAGE_SIZE:
        return NOT_APPLICABLE
    try_now = partial(try_faster_kernels, request.config, request.task, request.train)
    if refusal := profile.find_refusal(support.CONVOLUTIONAL) or profile.compute_once("convolutional", try_now):
        return refusal
    network = find_network(request)
    obstacle = f" ({network.reason})" if isinstance(network, Refusal) else ""
    return Plan(ConvolutionalEngine, "fast", f"autograd with faster kernels{obstacle}, ")


def _plan_fixed_blocks(request: Request) -> Plan | Refusal:
    """The engine "blocks" for many tiny nodes: if a trial has the results of the loop, up to rounding."""
    context = request.context
    if context is None or not request.batch_sizes:
        return NOT_APPLICABLE
    if refusal := _find_block_obstacle(request, context):
        return refusal
    batch_size = max(request.batch_sizes)
    try:
        node_bytes = measure_node_bytes(context, batch_size)
    except TRIAL_ERRORS as error:  # from custom code; if it is a bug, the loop will raise it with its location
        return refuse_after_error(error)
    if node_bytes > MAX_TINY_BYTES:
        return NOT_APPLICABLE
    max_nodes = min(MAX_BLOCK_NODES, BLOCK_BYTES // max(node_bytes, 1))
    blocks = list(split_into_blocks(np.array(request.batch_sizes), max_nodes))
    if len(blocks) * MIN_BLOCK_NODES > len(request.batch_sizes):
        return Refusal("the nodes' batches differ in size")
    plan = Plan(partial(FixedBlockEngine, blocks=blocks), "blocks", empty_engine=EmptyEngine)
    return try_fixed_blocks(context, batch_size) or plan


def _find_block_obstacle(request: Request, context: EngineContext) -> Refusal | None:
    config = request.config
    profile = request.profile
    if context.augment.custom:  # one process might get batches that it cannot stack
        return Refusal("the augmentation is not built in")
    if config.init == "independent" and support.Feature.INTEGER_BUFFERS in profile.features:
        return Refusal(profile.features[support.Feature.INTEGER_BUFFERS])  # a process compares only its own nodes
    if refusal := profile.find_refusal(support.BLOCKS):
        return refusal
    if not (config.may_try_loss and profile.may_try_oracles):
        return Refusal("the loss or an oracle may have effects")
    return None


def _plan_stacked(request: Request) -> Plan | Refusal:
    """The engine "stacked" on request: whenever it works."""
    plan = Plan(StackedEngine, "stacked", "requested", empty_engine=EmptyEngine)
    return request.profile.find_refusal(support.STACKED) or plan


def _plan_stacked_on_gpu(request: Request) -> Plan | Refusal:
    """The engine "stacked" for "auto": if a trial has the results of the loop, up to rounding."""
    context = request.context
    if not request.on_gpu:  # its bits depend on the number of processes
        return NOT_APPLICABLE
    if context is None or len(context.ids) < MIN_STACKED_NODES:
        return Refusal(f"fewer than {MIN_STACKED_NODES} nodes in this process")
    if 2 * context.X[:1].nbytes > get_block_bytes(context.X.device):
        return Refusal("stacking does not speed up models of this size")  # a trial would double the memory
    if refusal := support.STACKED.find_refusal(request.profile.features, requested=False) or _check_gpu_memory(context):
        return refusal
    if not (request.config.may_try_loss and request.profile.may_try_oracles):
        return Refusal("the loss or an oracle may have effects")
    refusal = request.profile.compute_once(("stacked", len(context.ids)), lambda: try_stacking(context, request.shards))
    return refusal or _check_blocks(context) or Plan(StackedEngine, "stacked", "equal up to rounding")


def _check_gpu_memory(context: EngineContext) -> Refusal | None:
    """Refuses runs whose copies may not fit. Activations need no count: if they do not fit, the loop takes over."""
    model = context.config.initial_model(0, context.X.device)
    tensors = [*context.layout.buffers_of(model).values(), *(context.train.as_tensors() or ())]
    shared_bytes = sum(tensor.nbytes for tensor in tensors if tensor.layout == torch.strided)
    if STACKED_GPU_COPIES * context.X.nbytes + shared_bytes > measure_gpu_share(context.X.device):
        return Refusal("the copies of stacked nodes may not fit into the GPU's memory")
    return None


def _check_blocks(context: EngineContext) -> Refusal | None:
    """Refuses runs on a GPU that may launch more operations in blocks than in the loop."""
    # A step with unequal batches costs one of the loop, and copies of all buffers.
    sizes = predict_batch_sizes(context)
    if context.config.has_loaders and (sizes != sizes[0]).any(0).mean() > 0.5:
        return Refusal("the nodes' batches differ in size in most steps")
    # A block launches as many operations as up to four nodes of the loop.
    blocks = list(plan_blocks(context))
    if len(blocks) * MIN_STACKED_NODES > len(context.ids):
        return Refusal(f"blocks would have fewer than {MIN_STACKED_NODES} nodes")
    return None


CANDIDATES = (
    Candidate(_plan_private_loop, ("auto", "loop", "closed", "fast", "stacked")),
    Candidate(_plan_functions, ("auto",)),
    Candidate(_plan_plain_loop, ("auto", "loop")),
    Candidate(_plan_closed_form, ("auto", "closed", "fast"), is_compiled=True),
    Candidate(_plan_compiled_layers, ("auto", "fast"), is_compiled=True),
    Candidate(_plan_faster_kernels, ("auto", "fast"), is_compiled=True),
    Candidate(_plan_fixed_blocks, ("auto",), is_compiled=True),
    Candidate(_plan_stacked, ("stacked",), is_local=True),
    Candidate(_plan_stacked_on_gpu, ("auto",), is_local=True),
)
"""The first one with a plan takes the run. If all refuse, "auto" uses the loop."""
