"""Selects the engine that computes the gradients of a process's nodes.

    closed     linear models with a loss in closed form: machine code for all nodes, equal to PyTorch up to rounding
    fast       neural networks: machine code or faster kernels, equal to PyTorch up to rounding
    functions  the Python functions of `minimize`: traces or direct calls, and one optimizer
    blocks     many tiny nodes on a CPU: fixed blocks under `torch.vmap`, equal to PyTorch up to rounding
    stacked    all nodes in one forward and backward pass, equal to PyTorch up to rounding
    loop       one node after the other; works for every model and optimizer, and traces small models

The first of the :data:`CANDIDATES` that has a plan for the run takes it. A candidate must declare all features of the
run (:mod:`~gossipsim.engines.support`), implement all operations of the model, and agree with PyTorch in a trial
(:mod:`~gossipsim.engines.pytorch_checks`). To add one, write its `plan` function in :mod:`~gossipsim.engines.plans`,
and enter it in `CANDIDATES`.

"auto" selects "closed" or "fast" for several nodes if possible, and otherwise "blocks" for many tiny ones. That depends
only on the run, so all processes select the same. On a GPU it selects "stacked" instead, if a trial on a few nodes
agrees with the loop. No clock takes part in the selection, since results must not depend on one.

A requested "fast" selects "closed" for linear models, and means "auto" on a GPU.

A requested "stacked" is used whenever it works. Its last bits can depend on the number of processes, so "auto" never
selects it on a CPU.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from gossipsim.data.columns import Pair
from gossipsim.data.problem import Problem
from gossipsim.engines.base import COMPILED_ENGINES, EngineContext
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.plans import CANDIDATES, MAX_LOOP_NODES, Candidate, Plan, Request, choose_loop
from gossipsim.engines.pytorch_checks import try_stacked_forward_pass
from gossipsim.engines.refusals import NOT_APPLICABLE, Refusal, Unstackable, combine_refusals, format_refusal
from gossipsim.engines.stacked.engine import UNEQUAL_MODELS
from gossipsim.engines.supervisor import Choice, EngineSupervisor
from gossipsim.tasks.closed_form import get_criterion
from gossipsim.tasks.task import Task
from gossipsim.utils.trials import trial_mode
from gossipsim.world import World
from gossipsim.world.gpus import list_gpus


def supervise_selected_engine(context: EngineContext, world: World, shards: list[torch.Tensor]) -> EngineSupervisor:
    """Starts the hosted nodes on the engine that :func:`select_engine` selects for their config. Collective."""
    request = Request(
        context.config, context.task, context.train, context.X.is_cuda, world.nodes == 1, context=context, shards=shards
    )
    if world.nodes > MAX_LOOP_NODES and request.engine == "auto" and not request.on_gpu:
        sizes = torch.tensor(context.batches.sizes, dtype=torch.float64).reshape(-1, 1)
        request = replace(request, batch_sizes=world.all_gather(sizes, world.nodes)[:, 0].long().tolist())
    return EngineSupervisor(context, world, partial(select_engine, request, world), request.engine)


def select_engine(request: Request, world: World, *, compiled: bool = True, layers: bool = True) -> Choice:
    """The engine for the nodes of this process, which are those of `request.context`. Collective.

    Args:
        compiled: False excludes "closed", "fast" and "blocks" from "auto".
        layers: False excludes compiled layers from "fast".

    Raises:
        ValueError: The requested engine does not support this run.
    """
    request = replace(request, allows_layers=layers)
    context = request.context
    assert context is not None
    candidates = _list_candidates(request.engine)
    if request.engine == "auto" and (request.on_gpu or not compiled):
        candidates = [candidate for candidate in candidates if not candidate.is_compiled]
    common = _choose_first((candidate for candidate in candidates if not candidate.is_local), request, context, world)
    if isinstance(common, Choice):
        return common
    local = _choose_first((candidate for candidate in candidates if candidate.is_local), request, context, world)
    if isinstance(local, Choice):
        return local
    refusal = combine_refusals([common, local])
    if request.engine != "auto":
        raise ValueError(format_refusal(refusal.reason, request.engine))
    loop = choose_loop(request)
    reason = "the run began without compiled code" if refusal is NOT_APPLICABLE else refusal.reason
    return Choice(loop(context), "loop", reason)


@trial_mode()
def check_requested_engine(
    config: NodeConfig, task: Task, train: Pair, shard: torch.Tensor, *, on_gpu: bool
) -> Refusal | None:
    """The refusal of the engine that a config names, as far as it is known before the run; otherwise None.

    Args:
        train: (inputs, targets) of the training set, on the CPU.
        shard: The samples of one node.
    """
    request = _make_request(config, task, train, on_gpu=on_gpu)
    if request.engine in ("auto", "loop"):
        return None
    if request.engine == "closed" and on_gpu:
        return Refusal("it runs only on CPUs")
    # After a backward pass on a machine with GPUs, a process cannot fork its ranks; see gossipsim.world.gpus.
    allows_trials = not on_gpu and not list_gpus("cuda")
    if request.engine in COMPILED_ENGINES:
        plan = _plan_compiled(request) if allows_trials else None
        return plan if isinstance(plan, Refusal) else None
    plan = _find_plan((candidate for candidate in _list_candidates(request.engine) if candidate.is_local), request)
    if isinstance(plan, Refusal):
        return plan
    return (
        try_stacked_forward_pass(config, task, request.train, shard, request.profile.layout) if allows_trials else None
    )


def is_compiled_by_auto(config: NodeConfig, task: Task, train: Pair, nodes: int = 2) -> bool:
    """Whether "auto" may compile, stack or trace for several nodes, so results equal the loop's only up to rounding."""
    if config.may_trace or nodes > MAX_LOOP_NODES:
        return True
    return isinstance(_plan_compiled(_make_request(replace(config, engine="auto"), task, train)), Plan)


def _make_request(config: NodeConfig, task: Task, train: Pair, *, on_gpu: bool = False) -> Request:
    return Request(config, task, Problem(task).make_train_split(train), on_gpu=on_gpu)


def _list_candidates(engine: str) -> list[Candidate]:
    return [candidate for candidate in CANDIDATES if engine in candidate.serves]


@trial_mode()
def _find_plan(candidates: Iterable[Candidate], request: Request) -> Plan | Refusal:
    """The plan of the first candidate that has one, or the refusals of all as one."""
    refusals = []
    for candidate in candidates:
        answer = candidate.plan(request)
        if isinstance(answer, Plan):
            return answer
        refusals.append(answer)
    return combine_refusals(refusals)


def _plan_compiled(request: Request) -> Plan | Refusal:
    """The plan of "closed" if that is requested, otherwise of any compiled engine."""
    candidates = _list_candidates("closed" if request.engine == "closed" else "fast")
    return _find_plan((candidate for candidate in candidates if candidate.is_compiled), request)


def _choose_first(
    candidates: Iterable[Candidate], request: Request, context: EngineContext, world: World
) -> Choice | Refusal:
    """Builds the engine of the first plan. Collective if that is a compiled one."""
    plan = _find_plan(candidates, request)
    if isinstance(plan, Refusal):
        return plan
    is_compiled = plan.name in COMPILED_ENGINES
    engine = None
    with suppress(Unstackable):
        engine = plan.make(context) if len(context.ids) else plan.empty_engine(context)
    if is_compiled and context.config.init == "independent":  # a process sees only the models of its own nodes
        failed = torch.tensor([[engine is None]], dtype=torch.float64)
        if world.all_gather(failed, world.size).any():
            engine = None
    if engine is None:
        return Refusal(UNEQUAL_MODELS)
    if not is_compiled:
        return Choice(engine, plan.name, plan.detail)
    accuracy = "equal up to rounding" if request.engine == "auto" else "requested"
    code = None if plan.network is None else request.profile.code
    if plan.name == "blocks":  # it runs the user's loss, and replaces traces that may serve again after a switch
        return Choice(engine, plan.name, accuracy, make_loop=choose_loop(request))
    return Choice(engine, plan.name, plan.detail + accuracy, plan.network, code, _watch_loss(request, plan))


def _watch_loss(request: Request, plan: Plan) -> Callable[[], bool] | None:
    """A function that tells whether the task's loss has changed since it was compiled.

    Returns None if the plan leaves the loss to PyTorch, or if the run has no code that could change it.
    """
    if not request.config.has_other_effects:
        return None
    task: Any = request.task
    # Seeds share their machine code, so it has the loss with which the first of them began.
    criterion = request.config.findings.setdefault("criterion", get_criterion(task))
    if criterion is None or (plan.network is not None and plan.network.form is None):
        return None
    return lambda: bool(task.find_criterion() != criterion)
