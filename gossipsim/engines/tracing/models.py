"""Traces of a pass through the nodes' models, one for each shape of the batch. They have the bits of plain PyTorch.

A trace is used after it has repeated the results, the buffers and the generator's state of plain passes in two steps,
bit for bit. It serves one node after the other: their rows, buffers and batches are copied into its memory.

Other code of the user, such as a callback, may change what a pass reads. The values that the code of the model and the
loss names are watched, but Python has more ways to read a value than its text shows. So whenever such code may have
run, a trace must match the plain pass of one more node before it serves the others.

The bits are equal either way, so each process decides by itself, and can return to plain passes at any time.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Hashable, Sequence
from functools import cached_property

import torch
from torch import Tensor, nn

from gossipsim.engines.base import EngineContext
from gossipsim.engines.layout import ALIGNMENT, list_trainable_parameters
from gossipsim.engines.loop import disable_rnn_flattening
from gossipsim.engines.node import LATE_DRAWS, Node
from gossipsim.engines.tracing.recording import Trace, Untraceable, aten, record
from gossipsim.engines.tracing.replay import BoundTrace, have_same_bits, replay_mode
from gossipsim.spec.introspection.python_code import read_code
from gossipsim.spec.introspection.reached_values import ReachedValues
from gossipsim.spec.introspection.structure import ModelWatch, describe_structure
from gossipsim.utils.debugger import is_debugged
from gossipsim.utils.streams import draw_seed, global_stream, seeded
from gossipsim.utils.torch_private import copy_all, has_global_hooks, has_gradient_hooks
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

MAX_PASS_BYTES = 1 << 25
"""If a pass needs more memory, its operators cost much more than Python and autograd, which a trace saves."""

MAX_TOTAL_BYTES = 1 << 27
MAX_TRACES = 32
"""Limits for all traces of a process. Batches of further shapes take plain passes."""

MAX_WATCHED_VALUES = 20_000
"""If the code reaches more Python values, comparing them in every step costs more than a trace saves."""

MIN_PASSES_PER_COMPARISON = 4
"""If fewer nodes compute a gradient at once, comparing the first one's costs more than a trace saves on the others."""

Results = Sequence[Tensor | None]
Pass = Callable[..., Results]
"""(model, *batch) -> results. It draws from the global generator, and may update the model's buffers."""


class ModelTraces:
    """The traces of one kind of pass for the hosted nodes.

    Attributes:
        obstacle: Why all further passes are plain, as a clause for the user; or None.
    """

    def __init__(
        self, context: EngineContext, nodes: Sequence[Node], run_pass: Pass, *, may_update_buffers: bool = True
    ) -> None:
        self._may_update_buffers = may_update_buffers
        self._context = context
        self._nodes = nodes
        self._run_pass = run_pass
        self._by_shape: dict[Hashable, _PassTrace] = {}
        self._watches = [ModelWatch(node.model) for node in nodes]
        self._states = [_list_state_tensors(node.model) for node in nodes]
        self._has_checked_values = False
        self._is_paused = False

        model = nodes[0].model
        code = read_code([model, context.loss_fn, context.regularizer])
        self._values = ReachedValues(code, ignored=model.modules())
        self.obstacle = code.python_effect and f"the model or its loss {code.python_effect}"
        if context.config.has_other_effects and len(nodes) < MIN_PASSES_PER_COMPARISON:
            self.stop("other code of yours may change what it reads, and the process has few nodes")
        elif self._values.size > MAX_WATCHED_VALUES:
            self.stop("the model or its loss refers to large lists or arrays")
        elif not all(type(tensor) in (Tensor, nn.Parameter) and not tensor.is_sparse for tensor in self._states[0]):
            self.stop("the model has a sparse tensor, or a subclass of Tensor")
        self._structures = {describe_structure(node.model) for node in nodes} if self.obstacle is None else set()
        self._first_values = self._values.read() if self.obstacle is None else []

    @property
    def description(self) -> str:
        if self.obstacle is not None:
            return f"not traced: {self.obstacle}"
        if any(trace.matched_step is not None for trace in self._by_shape.values()):
            return "traced, with the same bits"
        return "no trace has been tried yet"

    @property
    def is_used(self) -> bool:
        """Whether any trace has matched plain passes."""
        return any(trace.is_trusted for trace in self._by_shape.values())

    def stop(self, obstacle: str) -> None:
        """Makes all further passes plain, and frees the traces."""
        self.obstacle = self.obstacle or obstacle
        self._by_shape.clear()

    def expect_changes(self, passes: int) -> None:
        """Call it whenever other code may have run, with the number of nodes whose passes follow."""
        self._has_checked_values = False
        if self._context.config.has_other_effects:
            self._is_paused = passes < MIN_PASSES_PER_COMPARISON
            for trace in self._by_shape.values():
                trace.is_current = False

    def replay(self, k: int, batch: Sequence[Tensor]) -> Results | None:
        """The results of the k-th node's pass, with its effects. The next call overwrites them.

        Returns None, without any effect, if the pass must be plain. See :meth:`begin_comparison`.
        """
        trace = self._by_shape.get(_describe_batch(batch))
        if trace is None or not (trace.is_trusted and trace.is_current) or not self._is_unchanged(k):
            return None
        context = self._context
        results = trace.run(self._nodes[k].row, self._states[k], batch, context.streams.of("model", k))
        if results is not None:
            trace.write_state(self._states[k])
            if context.config.user_code:  # a plain pass seeds numpy.random, and a later one may need the same numbers
                draw_seed(context.streams.of(LATE_DRAWS, k))
        return results

    def begin_comparison(self, k: int, batch: Sequence[Tensor]) -> Callable[[Results], None] | None:
        """Call it before a plain pass of the k-th node. It runs a trace that needs a comparison, without effects.

        Returns the function that takes the results of the plain pass; None if there is nothing to compare.
        """
        step = self._context.finiteness.step
        trace = None if self._is_paused else self._provide_trace(k, batch)
        if trace is None or (trace.is_current and (trace.is_trusted or step == trace.matched_step)):
            return None
        state = self._states[k]
        stream = self._context.streams.of("model", k)
        own_stream = stream.clone_state()
        results = trace.run(self._nodes[k].row, state, batch, own_stream)
        traced = [*(results or ()), *trace.read_state(state), own_stream.get_state()]

        def compare(plain: Results) -> None:
            expected = [*plain, *state, stream.get_state()]
            if results is not None and all(map(have_same_bits, traced, expected, strict=True)):
                trace.note_match(step)
            else:
                self.stop("a trace has other results than plain PyTorch")

        return compare

    def _provide_trace(self, k: int, batch: Sequence[Tensor]) -> _PassTrace | None:
        key = _describe_batch(batch)
        if self.obstacle is not None or key is None or not self._is_unchanged(k):
            return None
        is_full = len(self._by_shape) >= MAX_TRACES
        if key not in self._by_shape and not is_full and self._count_bytes() < MAX_TOTAL_BYTES - MAX_PASS_BYTES:
            try:
                self._by_shape[key] = self._record(batch)
            except Untraceable as error:
                self.stop(str(error))
            except TRIAL_ERRORS as error:  # if it is a bug in the user's code, the plain pass raises it
                self.stop(f"recording it has raised a {type(error).__name__}")
        return self._by_shape.get(key)

    def _count_bytes(self) -> int:
        return sum(trace.nbytes for trace in self._by_shape.values())

    def _record(self, batch: Sequence[Tensor]) -> _PassTrace:
        """Records the pass of a model that belongs to no node, since a pass may change it."""
        node = self._nodes[0]
        spare_bytes = MAX_PASS_BYTES - sum(tensor.nbytes for tensor in (node.row, *self._states[0], *batch))
        if spare_bytes < node.row.nbytes:
            raise Untraceable("it is too large to gain from a trace")
        model = self._spare_model
        watch = ModelWatch(model)
        batch = [values.clone() for values in batch]
        inputs = [*list_trainable_parameters(model), *_list_state_tensors(model), *batch]
        with trial_mode(), seeded(0, None, "trace"), warnings.catch_warnings(action="ignore"):
            with torch.enable_grad():
                trace = record(lambda: self._run_pass(model, *batch), inputs, spare_bytes)
            _refuse_other_gradients(trace)
            if watch.has_changed():
                raise Untraceable("a pass changes the attributes of the model")
            if trace.changed_inputs and not self._may_update_buffers:
                raise Untraceable("a pass changes a tensor of the model")
            return _PassTrace(trace, self._context, node.row, self._states[0], batch)

    @cached_property
    def _spare_model(self) -> nn.Module:
        model = self._context.config.initial_model(self._context.keys[0])
        disable_rnn_flattening(model)  # as on the nodes
        if {describe_structure(model)} != self._structures:
            raise Untraceable("the models of the nodes differ in more than their parameters")
        return model

    def _is_unchanged(self, k: int) -> bool:
        """Whether the node's pass would still run the recorded operators. Otherwise it stops all traces."""
        if self._watches[k].has_changed():
            self.stop("the model of a node has changed")
        elif has_gradient_hooks(self._nodes[k].parameters):
            self.stop("a parameter has a hook")
        elif not self._has_checked_values and (change := self._find_common_change()):
            self.stop(change)
        # The user's optimizer can run between the passes of two nodes.
        self._has_checked_values = not self._context.config.user_optimizer
        return self.obstacle is None

    def _find_common_change(self) -> str | None:
        if has_global_hooks():
            return "there are global hooks"
        if is_debugged() or torch.is_anomaly_enabled():
            return "the run is being debugged"
        has_other_tensors = any(trace.has_stale_constants() for trace in self._by_shape.values())
        if has_other_tensors or self._values.has_changed(self._first_values):
            return "a value that the model or its loss reads has changed"
        return None


class _PassTrace:
    """The trace for batches of one shape. Its inputs are the parameters, the state of the model, and the batch.

    Attributes:
        matched_step: The last step in which it has matched a plain pass.
        is_trusted: Whether it has matched in two steps.
        is_current: Whether it has matched since any code with effects has run.

    Raises:
        Untraceable: The pass changes a parameter or its batch, or reads a tensor that a trace does not support.
    """

    def __init__(
        self, trace: Trace, context: EngineContext, row: Tensor, state: Sequence[Tensor], batch: Sequence[Tensor]
    ) -> None:
        self.matched_step: int | None = None
        self.is_trusted = False
        self.is_current = False
        self.nbytes = trace.nbytes + 2 * sum(tensor.nbytes for tensor in trace.outside)
        if self.nbytes > MAX_PASS_BYTES or any(tensor.layout != torch.strided for tensor in trace.outside):
            raise Untraceable("it reads a large or sparse tensor")
        if any(tensor.requires_grad for tensor in trace.outside):  # a plain pass adds to its `grad`
            raise Untraceable("it reads a trainable tensor that is not a parameter of the model")
        self._draws = trace.draws
        self._outside = [(tensor, tensor.detach().clone()) for tensor in trace.outside]

        offset = len(context.layout.shapes)
        self._changed = [position - offset for position in trace.changed_inputs]
        if not all(0 <= index < len(state) for index in self._changed):
            raise Untraceable("it changes a parameter or its batch in place")
        with replay_mode():
            self._row = row.clone()
            self._state = [tensor.detach().clone() for tensor in state]
            self._batch = [values.detach().clone() for values in batch]
            inputs = [*context.layout.views(self._row), *self._state, *self._batch]
        bound = BoundTrace(trace, inputs)
        self._read = [position - offset for position in bound.find_read_inputs() if 0 <= position - offset < len(state)]
        self._targets = [self._row, *self._batch, *(self._state[index] for index in self._read)]
        self._calls = bound.list_calls(bound.outputs)
        self._results: Results = bound.outputs

    def note_match(self, step: int) -> None:
        self.is_trusted |= self.matched_step not in (None, step)
        self.matched_step = step
        self.is_current = True

    def has_stale_constants(self) -> bool:
        return any(tensor.requires_grad or not have_same_bits(tensor, copy) for tensor, copy in self._outside)

    def run(
        self, row: Tensor, state: Sequence[Tensor], batch: Sequence[Tensor], stream: torch.Generator
    ) -> Results | None:
        """The results for a node. It advances the stream, but leaves the node's state as it is.

        Returns None if an operator fails, for example on a label that is out of range. The plain pass then raises that
        error with its location.
        """
        start = stream.get_state() if self._draws else None
        try:
            with replay_mode():
                copy_all(self._targets, [row, *batch, *map(state.__getitem__, self._read)])
                if start is None:
                    self._run_calls()
                else:
                    with global_stream(stream):
                        self._run_calls()
        except RuntimeError, IndexError, ValueError:
            if start is not None:
                stream.set_state(start)
            return None
        return self._results

    def read_state(self, state: Sequence[Tensor]) -> list[Tensor]:
        """The state that a node would have after :meth:`write_state`."""
        return [self._state[index] if index in self._changed else tensor.clone() for index, tensor in enumerate(state)]

    def write_state(self, state: Sequence[Tensor]) -> None:
        """Gives a node the buffers that the last run has updated."""
        if self._changed:
            with torch.no_grad():
                copy_all([state[index] for index in self._changed], [self._state[index] for index in self._changed])

    def _run_calls(self) -> None:
        for call in self._calls:
            call()


def _refuse_other_gradients(trace: Trace) -> None:
    """Raises Untraceable for the operators whose gradient PyTorch computes by another formula while it is recorded.

    The formulas differ in the last bits, and only for some values, so two comparisons can miss that.
    """
    for operation in trace.operations:
        if operation.function in (aten.prod.default, aten.prod.dim_int):
            raise Untraceable("a trace would round the gradient of prod differently")
        is_fill = operation.function in (aten.masked_fill.Tensor, aten.masked_fill_.Tensor)
        if is_fill and trace.values[operation.arguments[2]] is None:  # it fills with a variable
            raise Untraceable("a trace would round the gradient of masked_fill differently")


def _list_state_tensors(model: nn.Module) -> list[Tensor]:
    """The buffers, the frozen parameters and the plain tensor attributes, in which the nodes may differ."""
    attributes = [value for module in model.modules() for value in vars(module).values() if isinstance(value, Tensor)]
    tensors = [*model.buffers(), *model.parameters(), *attributes]
    return list({id(tensor): tensor for tensor in tensors if not tensor.requires_grad}.values())


def _describe_batch(batch: Sequence[Tensor]) -> Hashable:
    """The key of a batch's trace. None if a copy of the batch could give other bits, or is impossible."""
    key = []
    for values in batch:
        if type(values) is not Tensor or values.layout != torch.strided or values.data_ptr() % ALIGNMENT:
            return None
        key.append((values.shape, values.stride(), values.dtype))
    return tuple(key)
