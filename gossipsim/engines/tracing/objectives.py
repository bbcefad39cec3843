"""Traces the torch functions of :func:`gossipsim.minimize`, so that one call differentiates those of many nodes.

1. The value and the gradient of each node's function are recorded as a sequence of PyTorch's operators. What does not
   depend on x or on the batch is a constant, however the function has obtained it.
2. If all sequences are equal, the nodes differ only in their constants. These are stacked, and the sequence is recorded
   again under `vmap`. The result runs without autograd, and without the user's Python.
3. Each node's value and gradient are compared with those of a direct call, at another point and batch.

The bits of a stacked operator depend on the number of rows and on a row's position. So a node always has the same
position in a *block* of the same size, and a process fills the positions of other nodes with copies of its own.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossipsim.engines.tolerances import GRADIENT_TOLERANCE
from gossipsim.engines.tracing.recording import Trace, Untraceable, record
from gossipsim.engines.tracing.replay import BoundTrace, Call, replay_mode
from gossipsim.tasks.functions import NodeObjective, list_arrays, map_arrays
from gossipsim.utils.containers import group_by
from gossipsim.utils.streams import generator, seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

MAX_NODE_BYTES = 1 << 19
"""If the call of one node touches more memory, its operators cost more than Python and autograd."""

BLOCK_BYTES = 1 << 22
"""Maximum memory of the call of a block, which should stay in the cache."""

MAX_DATA_BYTES = 1 << 28
"""Maximum size of the data of all nodes, since it is copied into stacks."""


class _Block(NamedTuple):
    """The part of a block that a process hosts.

    Attributes:
        trace: Its inputs are the points and the arrays of the batch, and its outputs the values and the gradients.
        value_calls, gradient_calls: The calls for only the values, and for both.
        rows: The hosted row at each position of the block.
        hosted: The hosted rows of its nodes.
        positions: Their positions in the block.
        constants: The constants in which the nodes differ, (block, ...) each.
        data: The arrays of the data at all positions, (block, samples, ...) each.
        batches: None if the trace reads all of these.
    """

    trace: BoundTrace
    value_calls: list[Call]
    gradient_calls: list[Call]
    rows: Tensor
    hosted: slice
    positions: slice
    constants: list[Tensor]
    data: list[Tensor]
    batches: _BatchBuffers | None


class TracedObjectives:
    """The values and the gradients of the hosted nodes' functions, on batches of one size.

    Args:
        objectives: The functions of all N nodes. They must be pure.
        owners: The index of each hosted node's function, by node. These nodes are consecutive.
        x: A point in the shape of the variable.
        batch_size: None: all samples.

    Raises:
        Exception: The functions cannot be traced, gain nothing, or differ from their traces. That does not depend on
            `owners`, so all processes reach the same decision without a message.
    """

    def __init__(
        self, objectives: Sequence[NodeObjective], owners: Mapping[int, int], x: Tensor, batch_size: int | None
    ) -> None:
        self._objectives = objectives
        self._shape = x.shape
        self._batch_size = batch_size
        _check_data(objectives)
        with _isolate_calls():
            traces = self._record_nodes(x)
            self._trace = traces[0]
            self._stacked = _find_differences(traces)
            constants = [[_to_tensor(trace.values[i], x) for i in self._stacked] for trace in traces]
            node_bytes = self._trace.nbytes + sum(constant.nbytes for constant in constants[0])
            if node_bytes > MAX_NODE_BYTES:
                raise Untraceable
            self._trace = _copy_constants(self._trace)
            self._block_size = math.ceil(len(objectives) / math.ceil(len(objectives) * node_bytes / BLOCK_BYTES))

            self._host_nodes({node: node for node in range(len(objectives))}, constants, x)
            self._compare_at_other_points(x)
            if list(owners.values()) != self._owners:
                self._host_nodes(owners, constants, x)

    def suits_run(self, x: Tensor) -> bool:
        """Whether another run may use these traces, which host all nodes. It makes the comparison of new ones."""
        try:
            with _isolate_calls():
                self._compare_at_other_points(x)
        except TRIAL_ERRORS:
            return False
        return True

    def evaluate(self, X: Tensor, positions: Tensor | None, G: Tensor | None) -> list[float]:
        """The values at the rows (n, d), on the samples at `positions` (n, batch). Writes the gradients into G."""
        losses = []
        with replay_mode():
            for block in self._blocks:
                torch.index_select(X, 0, block.rows, out=block.trace.inputs[0])
                if positions is not None and block.batches is not None:
                    block.batches.select(positions)
                for call in block.value_calls if G is None else block.gradient_calls:
                    call()
                values, gradients = block.trace.outputs
                losses += values.tolist()[block.positions]
                if G is not None:
                    G[block.hosted] = gradients[block.positions]
        return losses

    def matches_functions(self, X: Tensor, positions: Tensor | None) -> bool:
        """Whether direct calls give the results of :meth:`evaluate`, up to rounding. Both may fail for a node."""
        with _isolate_calls():
            direct = self._call_functions(X, positions)
            scales = self._first_magnitudes[self._owners] + _measure(direct)
            is_close = _are_close(self._call_blocks(X, positions), direct, scales)
            # At a kink, other rounding can give another gradient. The trace of one node rounds as its function does.
            for row in torch.nonzero(~is_close).flatten().tolist():
                alone = _join_results(partial(self._call_trace_alone, row, X, positions), X)
                fail_alike = not alone.isfinite().all() and not direct[row].isfinite().all()
                if not (fail_alike or _are_close(alone, direct[row], scales[row])):
                    return False
        return True

    def draw_trial_positions(self) -> Tensor | None:
        """A batch (n, batch) for a comparison, which is the same for all nodes and in every call."""
        if self._batch_size is None:
            return None
        order = torch.randperm(self._objectives[0].samples, generator=generator(0, None, "trace batch"))
        return order[torch.arange(self._batch_size) % len(order)].expand(len(self._owners), -1)

    def _compare_at_other_points(self, x: Tensor) -> None:
        """Compares all N nodes with their functions, and keeps the scales of their values and gradients, (N, 2)."""
        X = _draw_points(x, len(self._objectives))
        # A constant that depends on x may change the gradient by less than rounding, as long as x is far from the
        # optimum. A second recording shows it at any scale.
        if _find_differences([self._trace, self._record_node(self._objectives[0], X[0].view(self._shape))]):
            raise Untraceable
        positions = self.draw_trial_positions()
        direct = self._call_functions(X, positions)
        magnitudes = _measure(direct)
        magnitudes[:, 0] += magnitudes[:, 1] * X.norm(dim=1)  # the terms of a value may cancel
        if not _are_close(self._call_blocks(X, positions), direct, magnitudes).all():
            raise Untraceable
        self._first_magnitudes = magnitudes

    def _call_functions(self, X: Tensor, positions: Tensor | None) -> Tensor:
        """Each node's value and gradient from a direct call, (n, 1 + d)."""

        def call(row: int) -> tuple[Tensor, Tensor]:
            x = X[row].view(self._shape).clone().requires_grad_()
            value = self._objectives[self._owners[row]].evaluate(x, None if positions is None else positions[row])
            return value, torch.autograd.grad(value, x)[0]

        return torch.stack([_join_results(partial(call, row), X) for row in range(len(X))])

    def _call_blocks(self, X: Tensor, positions: Tensor | None) -> Tensor:
        """Each node's value and gradient from the traces, (n, 1 + d); NaN if they fail."""
        results = X.new_empty(len(X), 1 + X.shape[1])
        try:
            results[:, 0] = X.new_tensor(self.evaluate(X, positions, results[:, 1:]))
        except RuntimeError:
            results.fill_(math.nan)
        return results

    def _call_trace_alone(self, row: int, X: Tensor, positions: Tensor | None) -> tuple[Tensor, Tensor]:
        block = next(block for block in self._blocks if row < block.hosted.stop)
        position = block.positions.start + row - block.hosted.start
        samples = slice(None) if positions is None else positions[row]
        constants = [constant[position].clone() for constant in block.constants]
        batch = [array[position][samples].clone() for array in block.data]
        with torch.no_grad():
            return self._call_node(constants, X[row].clone(), *batch)

    def _call_node(self, own_constants: Sequence[Tensor], row: Tensor, *batch: Tensor) -> tuple[Tensor, Tensor]:
        values = list(self._trace.values)
        for position, constant in zip(self._stacked, own_constants, strict=True):
            values[position] = constant
        value, gradient = replace(self._trace, values=values)(row.view(self._shape), *batch)
        return value, gradient.reshape(-1)

    def _take_any_batch(self, data: Tensor) -> Tensor:
        """A new array (nodes, batch, ...) from the samples (nodes, samples, ...). A batch may repeat samples."""
        samples = data.shape[1]
        return data.index_select(1, torch.arange(self._batch_size or samples) % samples)

    def _record_nodes(self, x: Tensor) -> list[Trace]:
        """A trace per node. Nodes that differ only in their data share one."""
        traces: dict[tuple[int, ...], Trace] = {}
        keys = [tuple(map(id, objective.parts)) for objective in self._objectives]
        for key, objective in zip(keys, self._objectives, strict=True):
            if key not in traces:
                traces[key] = self._record_node(objective, x)
        return [traces[key] for key in keys]

    def _record_node(self, objective: NodeObjective, x: Tensor) -> Trace:
        batch = [self._take_any_batch(array[None])[0] for array in list_arrays(objective.data)]
        inputs = [x.clone().requires_grad_(), *batch]
        trace = record(partial(_differentiate, objective, *inputs), inputs, MAX_NODE_BYTES)
        if trace.draws or trace.changed_inputs:
            raise Untraceable
        return trace

    def _host_nodes(self, owners: Mapping[int, int], constants: Sequence[list[Tensor]], x: Tensor) -> None:
        """Records the blocks of these nodes."""
        self._owners = list(owners.values())
        by_block = group_by(owners, lambda node: node // self._block_size).values()
        self._blocks = [self._record_block(nodes, owners, constants, x) for nodes in by_block]

    def _record_block(
        self, nodes: list[int], owners: Mapping[int, int], all_constants: Sequence[list[Tensor]], x: Tensor
    ) -> _Block:
        size = self._block_size
        start = nodes[0] // size * size
        filled = [min(max(node, nodes[0]), nodes[-1]) for node in range(start, start + size)]
        constants = _stack_columns([all_constants[owners[node]] for node in filled])
        data = _stack_columns([list_arrays(self._objectives[owners[node]].data) for node in filled])
        batches = data if self._batch_size is None else list(map(self._take_any_batch, data))
        inputs = [_draw_points(x, size), *batches]
        with torch.no_grad():
            trace = record(partial(torch.vmap(self._call_node), constants, *inputs), inputs, math.inf)
        bound = BoundTrace(trace, inputs)
        first_hosted = min(owners)
        hosted = slice(nodes[0] - first_hosted, nodes[-1] + 1 - first_hosted)
        positions = slice(nodes[0] - start, nodes[-1] + 1 - start)
        rows = torch.tensor(filled) - first_hosted
        buffers = _BatchBuffers(data, batches, rows) if data and self._batch_size else None
        calls = bound.list_calls(bound.outputs[:1]), bound.list_calls(bound.outputs)
        return _Block(bound, *calls, rows, hosted, positions, constants, data, buffers)


@contextmanager
def _isolate_calls() -> Iterator[None]:
    """A context for calls that are not part of the run. They advance none of its streams, and show no warnings."""
    with trial_mode(), seeded(0, None, "trace"), warnings.catch_warnings(action="ignore"), torch.enable_grad():
        yield


def _draw_points(x: Tensor, count: int) -> Tensor:
    """Rows (count, d) near x. They keep its signs, since a function may be defined only for positive entries."""
    factors, offsets = torch.rand(2, count, x.numel(), dtype=x.dtype, generator=generator(0, None, "trace points"))
    row = x.flatten()
    points: Tensor = row * (0.75 + factors / 2) + torch.where(row < 0, -offsets, offsets) / 10
    return points


def _join_results(call: Callable[[], tuple[Tensor, Tensor]], X: Tensor) -> Tensor:
    """The value and the gradient from a call as one row (1 + d,); NaN if it fails."""
    try:
        value, gradient = call()
    except TRIAL_ERRORS:
        return X.new_full((1 + X.shape[1],), math.nan)
    return torch.cat([value.detach().reshape(1), gradient.flatten()]).to(X.dtype)


def _measure(results: Tensor) -> Tensor:
    """The absolute values and the norms of the gradients (..., 2) of results (..., 1 + d)."""
    results = results.double()  # the squares of a diverging node overflow in float32
    return torch.stack([results[..., 0].abs(), results[..., 1:].norm(dim=-1)], dim=-1)


def _are_close(results: Tensor, direct: Tensor, scales: Tensor) -> Tensor:
    """For each row (..., 1 + d), whether both are finite, and differ only by rounding at these scales (..., 2)."""
    differences = _measure(results - direct)
    return (differences.isfinite() & (differences <= GRADIENT_TOLERANCE[direct.dtype] * scales)).all(-1)


def _copy_constants(trace: Trace) -> Trace:
    """A trace that ignores later changes to the user's tensors, so that a comparison finds each of them."""
    values = [value.detach().clone() if isinstance(value, Tensor) else value for value in trace.values]
    return replace(trace, values=values)


def _differentiate(objective: NodeObjective, x: Tensor, *batch: Tensor) -> tuple[Tensor, Tensor]:
    value = objective.evaluate_batch(x, batch)
    return value, torch.autograd.grad(value, x)[0]


def _check_data(objectives: Sequence[NodeObjective]) -> None:
    """Raises `Untraceable` unless the data of the nodes can be stacked."""
    arrays = [array for objective in objectives for array in list_arrays(objective.data)]
    if not all(type(array) is Tensor and array.layout == torch.strided for array in arrays):
        raise Untraceable
    forms = {repr(map_arrays(_describe_array, objective.data)) for objective in objectives}
    if len(forms) > 1 or sum(array.nbytes for array in arrays) > MAX_DATA_BYTES:
        raise Untraceable


def _describe_array(array: Tensor | None) -> object:
    return None if array is None else (array.shape, array.dtype)


def _find_differences(traces: Sequence[Trace]) -> list[int]:
    """The positions of the constants in which the traces differ.

    Raises:
        Untraceable: They differ in more than the values of tensors and floats.
    """
    first = traces[0]
    differences: set[int] = set()
    for trace in traces:
        if trace is first:
            continue
        if (trace.operations, trace.outputs, len(trace.values)) != (first.operations, first.outputs, len(first.values)):
            raise Untraceable
        pairs = enumerate(zip(first.values, trace.values, strict=True))
        differences.update(position for position, (a, b) in pairs if a is not b and _have_other_values(a, b))
    return sorted(differences)


def _have_other_values(a: Any, b: Any) -> bool:
    if isinstance(a, Tensor) and isinstance(b, Tensor) and (a.shape, a.dtype) == (b.shape, b.dtype):
        return not torch.equal(a, b)
    if type(a) is type(b) is float:
        return a != b
    if isinstance(a, Tensor) or type(a) is not type(b) or a != b:
        raise Untraceable
    return False


def _to_tensor(constant: Tensor | float, x: Tensor) -> Tensor:
    return constant.detach() if isinstance(constant, Tensor) else x.new_tensor(constant)


def _stack_columns(rows: Sequence[Sequence[Tensor]]) -> list[Tensor]:
    return [torch.stack(column) for column in zip(*rows, strict=True)]


class _BatchBuffers:
    """The batches (block, batch, ...) that a trace reads, which are copied from the data (block, samples, ...).

    Args:
        rows: The hosted row at each position of the block.
    """

    def __init__(self, data: Sequence[Tensor], batches: Sequence[Tensor], rows: Tensor) -> None:
        size, samples = data[0].shape[:2]
        self._rows = rows.numpy()
        self._offsets = np.arange(0, size * samples, samples)[:, None]
        self._index = np.zeros(batches[0].shape[:2], dtype=np.int64)
        index = torch.from_numpy(self._index).view(-1)
        self._copies = [
            partial(torch.index_select, array.flatten(0, 1), 0, index, out=batch.flatten(0, 1))
            for array, batch in zip(data, batches, strict=True)
        ]

    def select(self, positions: Tensor) -> None:
        """Copies the samples at the positions (n, batch) of the hosted nodes."""
        np.add(positions.numpy()[self._rows], self._offsets, out=self._index)
        for copy in self._copies:
            copy()
