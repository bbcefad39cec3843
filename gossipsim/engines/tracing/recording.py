"""Records the operators of a call. `make_fx` records the same ones, but takes 15 ms per trace, and imports a compiler.

A tensor is *variable* if its memory holds an input, a random number, or a result of these. Only the operators that
write to such memory become part of the trace. The results of all others are its constants.

The call runs to its end even if it cannot be traced, since the user's code might catch an exception and take another
branch.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossipsim.utils.torch_private import DispatchMode, identify_storage, list_written_tensors

aten = torch.ops.aten

_READERS = frozenset({"tolist", "numpy", "__array__", "__dlpack__", "data_ptr", "untyped_storage"})
"""The methods that read a tensor's values without an operator."""

_CONVERSIONS = frozenset({"__float__", "__int__", "__index__", "__bool__"})
"""The operators of these methods are hidden within a constructor, as in `torch.Tensor([x[0], x[1]])`."""

READS_VALUES = "it reads the values of a tensor in Python"


class Untraceable(Exception):
    """A call does more than apply operators to its inputs. The message says what, as a clause for the user."""


class Operation(NamedTuple):
    """`function(*arguments, **keywords)`, whose arguments, keywords and result are positions in a list of values."""

    function: Callable[..., Any]
    arguments: tuple[int, ...]
    keywords: Mapping[str, int]
    result: int

    def read_arguments(self, values: Sequence[Any]) -> tuple[list[Any], dict[str, Any]]:
        return [values[i] for i in self.arguments], {name: values[i] for name, i in self.keywords.items()}


@dataclass(frozen=True)
class Trace:
    """A recorded call. The first values are its inputs.

    Attributes:
        values: The constants, and None for each input and intermediate result.
        nbytes: The memory of the inputs and of the intermediate results.
        draws: Whether an operator draws from torch's global generator.
        changed_inputs: The positions of the inputs that it changes in place.
        outside: The tensors besides the inputs that have existed before the call, and that it has read.
    """

    operations: list[Operation]
    values: list[Any]
    outputs: list[int]
    nbytes: int
    draws: bool
    changed_inputs: list[int]
    outside: list[Tensor] = field(compare=False)

    def __call__(self, *inputs: Tensor) -> list[Tensor]:
        values = [*inputs, *self.values[len(inputs) :]]
        for operation in self.operations:
            arguments, keywords = operation.read_arguments(values)
            values[operation.result] = operation.function(*arguments, **keywords)
        return [values[position] for position in self.outputs]


def record(function: Callable[[], Sequence[Tensor | None]], inputs: Sequence[Tensor], max_bytes: float) -> Trace:
    """The trace of a call that reads these inputs. Its changes to earlier tensors are undone.

    Args:
        max_bytes: The limit for the memory of all results, which a recording keeps until its end.

    Raises:
        Untraceable: The trace would not repeat the call for other inputs, or is too large.
    """
    recorder = _Recorder(inputs, max_bytes)
    try:
        with recorder, _WatchReading(recorder):
            results = function()
    finally:
        recorder.undo_changes()
    if recorder.obstacle is not None:
        raise Untraceable(recorder.obstacle)
    return recorder.build_trace(results)


def list_tensors(value: Any) -> list[Tensor]:
    """The tensors in an argument or a result of an operator."""
    if isinstance(value, list | tuple):
        return [tensor for entry in value for tensor in list_tensors(entry)]
    return [value] if isinstance(value, Tensor) else []


def find_storages(value: Any) -> set[int]:
    """The identities of the memory of the tensors in an argument or a result."""
    return set(map(identify_storage, list_tensors(value)))


def draws_numbers(function: Any) -> bool:
    """Whether an operator draws from a generator."""
    if function is aten._scaled_dot_product_flash_attention_for_cpu.default:  # it has the tag, but refuses dropout
        return False
    return torch.Tag.nondeterministic_seeded in getattr(function, "tags", ())


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided and not tensor.is_nested


class _Call(NamedTuple):
    """An operator that has run.

    Attributes:
        storages: The memory of its results, and of the arguments that it has changed.
    """

    function: Any
    args: Sequence[Any]
    keywords: Mapping[str, Any]
    result: Any
    storages: set[int]


class _Recorder(DispatchMode):  # type: ignore[no-untyped-call]
    """Runs operators, and notes them.

    Attributes:
        obstacle: The first reason why the call cannot be traced.
        calls: The operators before that. Their tensors stay alive, so no id is used twice.
        literals: The number of tensors that were built from Python's data.
    """

    def __init__(self, inputs: Sequence[Tensor], max_bytes: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.obstacle: str | None = None
        self.calls: list[_Call] = []
        self._inputs = inputs
        self._spare_bytes = max_bytes
        self._known = set(map(id, inputs))  # the inputs and all results
        self._variable = find_storages(inputs)
        self._created: dict[int, int] = {}  # the bytes of each storage that the call has allocated
        self._outside: dict[int, Tensor] = {}
        self._overwritten: list[tuple[Tensor, Tensor]] = []  # earlier tensors with their values
        self._read: set[int] = set()  # the memory from which an operator has computed another tensor
        self._reused: set[int] = set()  # and that has changed after that, so it has no single value
        self._draws = False
        self.literals = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        keywords = kwargs or {}
        if keywords.get("generator") is not None:
            self.refuse("it draws from a generator of its own")
            keywords["generator"] = keywords["generator"].clone_state()
        written = list_written_tensors(func, args, keywords)
        for tensor in written:
            if identify_storage(tensor) not in self._created:
                self._save_values(func, tensor)
        result = func(*args, **keywords)
        arguments = [*args, *keywords.values()]
        self._note_allocations(func, arguments, result)
        if func is aten.lift_fresh.default:  # the call may change this tensor, so each replay needs a new one
            self.literals += 1
            func, args = aten.clone.default, (result.clone(),)
            self._known.add(id(args[0]))
            arguments = []
        if self.obstacle is None:
            self._reused |= self._read & find_storages(written)
            self._note_call(_Call(func, args, keywords, result, find_storages([result, written])), arguments)
        return result

    def refuse(self, obstacle: str) -> None:
        self.obstacle = self.obstacle or obstacle

    def is_variable(self, value: Any) -> bool:
        """Whether a tensor, or any in a sequence, is variable."""
        return not self._variable.isdisjoint(find_storages(value))

    def note_reads(self, tensors: Iterable[Tensor]) -> None:
        for tensor in tensors:
            if id(tensor) in self._known:
                continue
            if self.is_variable(tensor):  # as after `nn.Parameter(x.detach())`, or an assignment to `.data`
                self.refuse("it shares the memory of a tensor without an operator")
            elif identify_storage(tensor) not in self._created:
                self._outside[id(tensor)] = tensor

    def undo_changes(self) -> None:
        for tensor, values in reversed(self._overwritten):
            tensor.data.copy_(values)

    def build_trace(self, results: Sequence[Tensor | None]) -> Trace:
        builder = _TraceBuilder(self._inputs)
        repeated = self._variable | self._reused
        for call in self.calls:
            is_check = call.result is None and self.is_variable(call.args)  # such as that of a factorization
            if is_check or not call.storages.isdisjoint(repeated):
                builder.add_call(call)
        outputs = [builder.place(result) for result in results]
        nbytes = sum(tensor.nbytes for tensor in self._inputs)
        nbytes += sum(size for storage, size in self._created.items() if storage in self._variable)
        changed = find_storages([tensor for tensor, _ in self._overwritten])
        changed_inputs = [i for i, tensor in enumerate(self._inputs) if identify_storage(tensor) in changed]
        outside = list(self._outside.values())
        return Trace(builder.operations, builder.values, outputs, nbytes, self._draws, changed_inputs, outside)

    def _save_values(self, function: Any, tensor: Tensor) -> None:
        """Prepares for a change to a tensor that outlives the call."""
        if torch.Tag.inplace_view in function.tags or not self.is_variable(tensor):
            self.refuse("it changes a tensor that outlives the call")
        self._overwritten.append((tensor, tensor.clone()))

    def _note_allocations(self, function: Any, arguments: Sequence[Any], result: Any) -> None:
        # A tensor from Python's data is allocated without an operator, and then passed to `lift_fresh`.
        earlier = set() if function is aten.lift_fresh.default else find_storages(arguments)
        for tensor in filter(_is_plain, list_tensors(result)):
            if (storage := identify_storage(tensor)) not in earlier and storage not in self._created:
                self._created[storage] = tensor.untyped_storage().nbytes()
                self._spare_bytes -= self._created[storage]
        if self._spare_bytes < 0:
            self.refuse("it is too large to gain from a trace")

    def _note_call(self, call: _Call, arguments: Sequence[Any]) -> None:
        function = call.function
        self.note_reads(list_tensors(arguments))
        self._known.update(map(id, list_tensors(call.result)))
        self._read |= find_storages(arguments) - call.storages
        self.calls.append(call)

        draws = draws_numbers(function)
        self._draws |= draws
        if draws or (self.is_variable(arguments) and function is not aten.ones_like.default):  # backward starts so
            self._variable |= call.storages
            if not isinstance(call.result, Tensor | list | tuple | None):  # a number, on which Python can branch
                self.refuse(READS_VALUES)
            elif not all(map(_is_plain, list_tensors(call.result))):
                self.refuse("it computes a sparse tensor, or a subclass of Tensor")
            elif self._has_variable_shape(call):
                self.refuse(f"the shape of the result of {function.overloadpacket.__name__} depends on values")

    def _has_variable_shape(self, call: _Call) -> bool:
        if call.function is aten.index.Tensor:
            masks = [index for index in list_tensors(call.args[1]) if index.dtype in (torch.bool, torch.uint8)]
            return self.is_variable(masks)
        return torch.Tag.dynamic_output_shape in call.function.tags


class _TraceBuilder:
    """Gives each value of some calls a position."""

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        self.operations: list[Operation] = []
        self.values: list[Any] = [None] * len(inputs)
        self._positions = {id(tensor): position for position, tensor in enumerate(inputs)}

    def add_call(self, call: _Call) -> None:
        self._note_result(call.result, self._add_operation(call.function, call.args, call.keywords))

    def place(self, value: Any) -> int:
        """The position of an argument."""
        if isinstance(value, Tensor) and id(value) in self._positions:
            return self._positions[id(value)]
        if isinstance(value, list | tuple) and list_tensors(value):
            return self._add_operation(_make_list, value, {})
        return self._add_value(value)

    def _add_value(self, value: Any) -> int:
        self.values.append(value)
        return len(self.values) - 1

    def _add_operation(self, function: Callable[..., Any], args: Iterable[Any], keywords: Mapping[str, Any]) -> int:
        arguments = tuple(map(self.place, args))
        named = {name: self.place(value) for name, value in keywords.items()}
        self.operations.append(Operation(function, arguments, named, self._add_value(None)))
        return self.operations[-1].result

    def _note_result(self, result: Any, position: int) -> None:
        if isinstance(result, Tensor):
            self._positions[id(result)] = position
        elif isinstance(result, list | tuple):
            for index, entry in enumerate(result):
                arguments = position, self._add_value(index)
                self.operations.append(Operation(operator.getitem, arguments, {}, self._add_value(None)))
                self._note_result(entry, self.operations[-1].result)


def _make_list(*entries: Any) -> list[Any]:
    return list(entries)


class _WatchReading(TorchFunctionMode):
    """Notes the reads that a recorder does not see, since their results would become constants."""

    def __init__(self, recorder: _Recorder) -> None:
        self._recorder = recorder

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        recorder = self._recorder
        keywords = kwargs or {}
        name = getattr(func, "__name__", "")
        if name in _READERS or (name in _CONVERSIONS and recorder.is_variable(args)):
            recorder.refuse(READS_VALUES)
        start = len(recorder.calls)
        literals = recorder.literals
        result = func(*args, **keywords)
        arguments = [*args, *keywords.values()]
        if recorder.literals > literals:  # as in `torch.tensor([x[0], x[1]])`
            entries = list_tensors([value for value in arguments if isinstance(value, list | tuple)])
            recorder.note_reads(entries)
            has_read = recorder.is_variable(entries)
        else:
            has_read = self._has_read_integers(name, arguments, recorder.calls[start:])
        if has_read:
            recorder.refuse(READS_VALUES)
        return result

    def _has_read_integers(self, name: str, arguments: Sequence[Any], calls: Sequence[_Call]) -> bool:
        """Whether a function of torch has read an argument before it has called its operators."""
        if not calls or name.endswith("_as"):  # `view_as` and the like take only the shape of their argument
            return False
        # Integers that no operator gets are lengths or positions, as in `tensor_split` and in packed sequences. They
        # may be equal in most batches, so a comparison could miss them.
        passed = find_storages([[call.args, list(call.keywords.values())] for call in calls])
        integers = [tensor for tensor in list_tensors(arguments) if tensor.dtype in (torch.int32, torch.int64)]
        return self._recorder.is_variable([tensor for tensor in integers if identify_storage(tensor) not in passed])
