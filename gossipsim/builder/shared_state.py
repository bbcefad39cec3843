"""Finds out whether training reads the variables that it changes outside of the model, or only keeps them for a log.

A variable is unread if further steps give the same bits after it has been overwritten. Each trial has its own fork, so
all start from one state, and none affects the user's objects or a later fingerprint. In doubt, a variable is read.
"""

from __future__ import annotations

import inspect
import io
import math
import operator
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossipsim.builder.inspection import has_user_code
from gossipsim.config import RunSpec
from gossipsim.data.problem import Problem
from gossipsim.given import find_object_paths
from gossipsim.introspection.identity import identify_object
from gossipsim.introspection.references import find_reachable, read_closure, read_globals
from gossipsim.nodes import Nodes
from gossipsim.utils.streams import seeded
from gossipsim.utils.user_code import is_user_file
from gossipsim.world import can_fork
from gossipsim.world.isolation import call_isolated

LARGE_FILL = 1e6 + 1
"""A counter with this value is past any warm-up, and starts no log that is written every 10 or 100 steps."""

FILLS = (-1.0, LARGE_FILL, math.nan)
"""NaN shows even in a term with the weight 0. A comparison hides it, so a threshold needs a low and a high value."""


class SharedNumber(NamedTuple):
    """The value of a variable, and a function that assigns another one."""

    value: Any
    assign: Callable[[Any], None]


def find_shared_numbers(run: RunSpec) -> dict[str, SharedNumber]:
    """The numbers in the variables of the user's functions, and in the attributes of a loss: all nodes share them."""
    functions = [run.task["params"].get(name) for name in ("loss", "training_step")]
    values = [path.value for path in find_object_paths([*functions, run.model, run.optimizer])]
    variables = {}
    for path in find_object_paths(functions):
        for name, value in getattr(path.value, "__dict__", {}).items():
            variables[name] = SharedNumber(value, partial(setattr, path.value, name))
    for function in find_reachable(values).values():
        if inspect.isfunction(function) and is_user_file(function.__code__.co_filename):
            for (name, value), cell in zip(read_closure(function).items(), function.__closure__ or (), strict=True):
                variables[name] = SharedNumber(value, partial(setattr, cell, "cell_contents"))
            for name, value in read_globals(function).items():
                variables[name] = SharedNumber(value, partial(operator.setitem, function.__globals__, name))
    return {name: variable for name, variable in variables.items() if isinstance(variable.value, int | float)}


def list_unread(
    run: RunSpec, nodes: Nodes, numbers: Mapping[str, SharedNumber], tensors: Mapping[str, Sequence[Tensor]]
) -> list[str]:
    """The names of these changed variables whose values have no effect on the next steps of the nodes."""

    def overwrite_and_step(names: Collection[str], fill: float) -> str | None:
        for name in names:
            if name in numbers:
                number = numbers[name]
                number.assign(type(number.value)(fill))
            for tensor in tensors.get(name, ()):
                has_nan = tensor.is_floating_point() or tensor.is_complex()
                value = torch.tensor(fill)
                with torch.inference_mode():  # it permits writing to any tensor
                    tensor.data.copy_(value if has_nan else value.nan_to_num())
        return _digest_unless_steps_write(nodes)

    def try_fill(names: Collection[str], fill: float) -> str | None:
        return call_isolated([partial(overwrite_and_step, names, fill)])[0]

    # A counter or a teacher may take effect at any later step, which no short trial can rule out.
    counters = {name for name, number in numbers.items() if isinstance(number.value, int)}
    teachers = {name for name in tensors if any(isinstance(tensor, nn.Parameter) for tensor in tensors[name])}
    changed = {*numbers, *tensors}
    candidates = changed - counters - teachers
    if has_user_code(run.deciding["trainer"]) or _has_counting_model(nodes):
        # A callback or the model's counter may switch on a bank later. Single numbers are what callbacks log.
        candidates -= {name for name in tensors if any(tensor.numel() > 1 for tensor in tensors[name])}
    if not candidates or not can_fork():
        return []
    if _may_share_memory([tensor for name in tensors for tensor in tensors[name]]) or _uses_unknown_object(nodes):
        return []
    expected = try_fill((), 0)
    if expected is None:
        return []
    unread = [name for name in sorted(candidates) if all(try_fill([name], fill) == expected for fill in FILLS)]
    if not unread or len(changed) == 1:
        return unread
    # One variable may switch on the use of another, as with a memory bank that is read once it is full.
    expected = try_fill(changed, LARGE_FILL)
    if expected is None:
        return []
    return [name for name in unread if try_fill(changed - {name}, LARGE_FILL) == expected]


def _may_share_memory(tensors: Sequence[Tensor]) -> bool:
    """Whether a fork's writes may reach the user, through shared memory or a mapped file. torch cannot tell."""
    try:
        addresses = [tensor.data_ptr() for tensor in tensors]
        mappings = Path("/proc/self/maps").read_bytes().splitlines()
    except (OSError, RuntimeError):  # a sparse tensor has no address
        return True
    for mapping in mappings:
        span, permissions, *_ = mapping.split()
        start, end = (int(bound, 16) for bound in span.split(b"-"))
        if permissions.endswith(b"s") and any(start <= address < end for address in addresses):
            return True
    return False


def _uses_unknown_object(nodes: Nodes) -> bool:
    """Whether a step can reach an object such as a SummaryWriter, whose queue no thread of a fork would empty."""
    problem = Problem(nodes.task)
    step = problem.training_step or problem.own_loss
    forwards = {type(module).forward for module in nodes.template.modules()}
    values = [step]
    for function in find_reachable([step, *forwards]).values():
        if inspect.isfunction(function) and is_user_file(function.__code__.co_filename):
            values += read_globals(function).values()  # the identity of an imported function omits them
    return bool(identify_object(values).unknown)


def _has_counting_model(nodes: Nodes) -> bool:
    """Whether training has changed a single number in the model, other than the counter of a BatchNorm."""

    def read_numbers(model: nn.Module) -> dict[tuple[str, str], float]:
        numbers = {}
        for path, module in model.named_modules():
            for name, value in [*vars(module).items(), *module.named_buffers(recurse=False)]:
                number = value.item() if isinstance(value, Tensor) and value.numel() == 1 else value
                if isinstance(number, int | float) and name not in ("training", "num_batches_tracked"):
                    numbers[path, name] = number
        return numbers

    initial = read_numbers(nodes.template)
    return any(read_numbers(node.model) != initial for node in nodes)


def _digest_unless_steps_write(nodes: Nodes) -> str | None:
    """The digest of the next steps; None if they write to a file or a pipe, which overwritten values would reach.

    Call it in a fork: it redirects the terminal, whose output does no harm.
    """
    with TemporaryFile() as terminal, redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        for descriptor in (1, 2):  # a logger keeps its stream
            os.dup2(terminal.fileno(), descriptor)
        before = _count_written_bytes()
        digest = _digest_next_steps(nodes)
        written = _count_written_bytes() - before - terminal.tell()
    return None if written > 0 else digest


def _count_written_bytes() -> int:
    """The bytes that this process has written; 0 if the kernel does not count them."""
    with suppress(OSError):
        counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        return int(counters["wchar"])
    return 0


def _digest_next_steps(nodes: Nodes) -> str | None:
    """A digest of the nodes after two more steps; None if they have diverged."""
    nodes.step_clock.total = math.inf
    with seeded(0, None, "trial"):
        nodes.descend()
        nodes.descend()
    if not nodes.X.isfinite().all():
        return None
    buffers = [list(node.model.buffers()) for node in nodes]
    return identify_object([nodes.X, nodes.losses(), buffers]).digest
