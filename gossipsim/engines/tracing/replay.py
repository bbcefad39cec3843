"""Repeats a trace on fixed memory. Its views are made once, and each operator writes to its earlier result."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossipsim.engines.tracing.recording import Trace, draws_numbers, find_storages, list_tensors
from gossipsim.utils.torch_private import (
    COPY_OPERATORS,
    copy_all,
    get_operator_kernel,
    is_operator,
    list_python_bindings,
    list_written_tensors,
    pytree,
)

Call = Callable[[], object]


class _Step(NamedTuple):
    """A call, and the memory that it reads and writes.

    Attributes:
        has_effect: Whether it draws numbers, changes an input or checks values, and so can never be left out.
    """

    call: Call
    reads: set[int]
    writes: set[int]
    has_effect: bool


class BoundTrace:
    """A trace with its own memory. Building it runs the trace once, so the inputs must have valid values.

    Attributes:
        inputs: Write the next values into these.
        outputs: The results, which each call overwrites.
    """

    def __init__(self, trace: Trace, inputs: Sequence[Tensor]) -> None:
        self.inputs = inputs
        self._input_storages = find_storages(inputs)
        self._steps: list[_Step] = []
        values = [*inputs, *trace.values[len(inputs) :]]
        with replay_mode(), warnings.catch_warnings(action="ignore"):
            for operation in trace.operations:
                values[operation.result] = self._add_step(operation.function, *operation.read_arguments(values))
        self.outputs: list[Any] = [values[position] for position in trace.outputs]

    def list_calls(self, outputs: Iterable[Tensor | None]) -> list[Call]:
        """The calls that compute these outputs, and those with effects. Run them within :func:`replay_mode`."""
        needed = find_storages(list(outputs))
        calls = []
        for call, reads, writes, has_effect in reversed(self._steps):
            if has_effect or not writes.isdisjoint(needed):
                needed |= reads
                calls.append(call)
        return calls[::-1]

    def find_read_inputs(self) -> list[int]:
        """The positions of the inputs whose memory an operator or an output uses."""
        used = find_storages(self.outputs).union(*(step.reads for step in self._steps))
        return [position for position, tensor in enumerate(self.inputs) if not used.isdisjoint(find_storages(tensor))]

    def _add_step(self, function: Any, args: list[Any], keywords: dict[str, Any]) -> Any:
        """Runs an operation, and returns its result."""
        if not is_operator(function):  # it builds a list, or takes one apart
            return function(*args)
        if torch.Tag.inplace_view in function.tags:  # earlier steps need the tensor in its earlier shape
            return function(torch.ops.aten.alias(args[0]), *args[1:], **keywords)
        written = find_storages(list_written_tensors(function, args, keywords))
        result = function(*args, **keywords)
        reads = find_storages([args, list(keywords.values())])
        created = find_storages(result) - reads
        is_view = result is not None and not (written or created)
        if is_view or "empty" in function.overloadpacket.__name__:
            return result

        draws = draws_numbers(function)
        call: Call
        if not created:
            call = partial(get_operator_kernel(function), *args, **keywords)
        elif function in COPY_OPERATORS:
            call = partial(result.copy_, args[0])
        elif written or draws:  # a trial would repeat its effects
            call = _bind_with_copy(get_operator_kernel(function), args, keywords, result)
        else:
            call = _bind_to_result(function, args, keywords, result)
        has_effect = draws or result is None or not written.isdisjoint(self._input_storages)
        self._steps.append(_Step(call, reads, written | created, has_effect))
        return result


class replay_mode(torch.inference_mode):  # noqa: N801  used as a function
    """A context that saves a third of the cost of small operators."""

    def __enter__(self) -> None:
        super().__enter__()
        torch.set_grad_enabled(True)  # otherwise the kernel of an LSTM omits what its backward pass needs


def have_same_bits(a: Tensor | None, b: Tensor | None) -> bool:
    """Whether two results are identical. Unlike `torch.equal`, it accepts NaN, and tells 0.0 from -0.0."""
    if a is None or b is None:
        return a is b
    if (a.shape, a.dtype, a.layout) != (b.shape, b.dtype, b.layout):
        return False
    return torch.equal(_view_bytes(a), _view_bytes(b))


def _view_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().flatten().clone(memory_format=torch.contiguous_format).view(torch.uint8)


def _bind_to_result(function: Any, args: Sequence[Any], keywords: Mapping[str, Any], result: Any) -> Call:
    """The fastest call that writes the result again. `torch.mul` takes half the time of `aten.mul`."""
    for binding in list_python_bindings(function):
        for bind in (_bind_with_out, _bind_with_copy):
            # A function of the same name may take its arguments in another sense, or have no `out`.
            with suppress(TypeError, RuntimeError, IndexError):
                trial_result = pytree.tree_map_only(Tensor, _allocate_like, result)
                bind(binding, args, keywords, trial_result)()
                pairs = zip(list_tensors(trial_result), list_tensors(result), strict=True)
                if all(a.stride() == b.stride() and have_same_bits(a, b) for a, b in pairs):
                    return bind(binding, args, keywords, result)
    return _bind_with_copy(get_operator_kernel(function), args, keywords, result)


def _allocate_like(tensor: Tensor) -> Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype)


def _bind_with_out(function: Any, args: Sequence[Any], keywords: Mapping[str, Any], result: Any) -> Call:
    return partial(function, *args, **keywords, out=result)


def _bind_with_copy(function: Any, args: Sequence[Any], keywords: Mapping[str, Any], result: Any) -> Call:
    compute = partial(function, *args, **keywords)
    if isinstance(result, Tensor):
        return lambda: result.copy_(compute())
    targets = list_tensors(result)
    return lambda: copy_all(targets, [part for part in compute() if part is not None])
