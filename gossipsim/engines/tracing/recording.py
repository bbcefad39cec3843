"""Records the operators of a call. `make_fx` records the same ones, but takes 15 ms per trace, and imports a compiler.

The call runs to its end even if it cannot be traced, since the user's code might catch an exception and take another
branch.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossipsim.utils.torch_private import DispatchMode, list_written_tensors

_READERS = frozenset({"tolist", "numpy", "__array__", "__dlpack__", "data_ptr", "untyped_storage"})
"""The methods that read a tensor's values without an operator."""

_CONVERSIONS = frozenset({"__float__", "__int__", "__index__", "__bool__"})
"""The operators of these methods are hidden within a constructor, as in `torch.Tensor([x[0], x[1]])`."""


class Untraceable(Exception):
    """A function does more than apply operators to its inputs."""


class Operation(NamedTuple):
    """`function(*arguments, **keywords)`, whose arguments and result are positions in a list of values."""

    function: Callable[..., Any]
    arguments: tuple[int, ...]
    keywords: Mapping[str, Any]
    result: int


@dataclass(frozen=True)
class Trace:
    """A recorded call. The first values are its inputs.

    Attributes:
        values: The constants, and None for each input and intermediate result.
        nbytes: The memory of the inputs and of the intermediate results.
    """

    operations: list[Operation]
    values: list[Any]
    outputs: list[int]
    nbytes: int

    def __call__(self, *inputs: Tensor) -> list[Tensor]:
        values = [*inputs, *self.values[len(inputs) :]]
        read = values.__getitem__
        for function, arguments, keywords, result in self.operations:
            values[result] = function(*map(read, arguments), **keywords)
        return [values[position] for position in self.outputs]


def record(function: Callable[..., Sequence[Tensor]], *inputs: Tensor) -> Trace:
    """The trace of a call. Its changes to earlier tensors are undone, and so are its draws from a given generator.

    Raises:
        Untraceable: The function reads the values of its inputs, draws numbers, or changes a tensor that outlives it.
    """
    recorder = _Recorder(inputs)
    try:
        with recorder, _WatchReading(recorder):
            results = function(*inputs)
    finally:
        recorder.undo_changes()
    if not recorder.is_traceable:
        raise Untraceable
    outputs = [recorder.place(result) for result in results]
    return Trace(recorder.operations, recorder.values, outputs, sum(recorder.storages.values()))


class _Recorder(DispatchMode):  # type: ignore[no-untyped-call]
    """Runs operators, and notes those that depend on the inputs."""

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operations: list[Operation] = []
        self.values: list[Any] = []
        self.storages: dict[int, int] = {}  # bytes by address
        self.is_traceable = True
        self._overwritten: list[tuple[Tensor, Tensor]] = []  # with their earlier values
        self.literals = 0  # the number of tensors that were built from Python's data
        self._variables: dict[int, tuple[int, Tensor]] = {}  # by id; the reference keeps that id from being reused
        for tensor in inputs:
            self._note_variable(tensor, self._add_value(None))
        self._input_storages = set(self.storages)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        keywords = kwargs or {}
        if torch.Tag.nondeterministic_seeded in func.tags or any(isinstance(v, Tensor) for v in keywords.values()):
            self.is_traceable = False
        if keywords.get("generator") is not None:
            keywords["generator"] = keywords["generator"].clone_state()
        for tensor in list_written_tensors(func, args, keywords):
            if not self._is_temporary(tensor):
                self.is_traceable = False
                self._overwritten.append((tensor, tensor.clone()))
        self.literals += func is torch.ops.aten.lift_fresh.default
        result = func(*args, **keywords)
        if func is not torch.ops.aten.ones_like.default and self.is_variable(args):  # it starts the backward pass
            self._note_result(result, self._add_operation(func, args, keywords))
        return result

    def undo_changes(self) -> None:
        """Restores the tensors that the call has changed, but not computed from its inputs."""
        for tensor, values in reversed(self._overwritten):
            tensor.data.copy_(values)

    def place(self, value: Any) -> int:
        """The position of an argument."""
        if id(value) in self._variables:
            return self._variables[id(value)][0]
        if isinstance(value, list | tuple) and any(isinstance(entry, Tensor) for entry in value):
            return self._add_operation(_make_list, value, {})
        return self._add_value(value)

    def is_variable(self, value: Any) -> bool:
        """Whether a tensor, or any in a sequence, depends on the inputs."""
        if isinstance(value, list | tuple):
            return any(map(self.is_variable, value))
        return id(value) in self._variables

    def _is_temporary(self, value: Any) -> bool:
        """Whether every replay creates this tensor again."""
        return id(value) in self._variables and value.untyped_storage().data_ptr() not in self._input_storages

    def _add_value(self, value: Any) -> int:
        self.values.append(value)
        return len(self.values) - 1

    def _add_operation(self, function: Callable[..., Any], args: Sequence[Any], keywords: Mapping[str, Any]) -> int:
        arguments = tuple(map(self.place, args))
        self.operations.append(Operation(function, arguments, keywords, self._add_value(None)))
        return self.operations[-1].result

    def _note_result(self, result: Any, position: int) -> None:
        if isinstance(result, Tensor):
            self._note_variable(result, position)
        elif isinstance(result, list | tuple):
            for index, entry in enumerate(result):
                arguments = position, self._add_value(index)
                self.operations.append(Operation(operator.getitem, arguments, {}, self._add_value(None)))
                self._note_result(entry, self.operations[-1].result)
        elif result is not None:  # a number, on which Python can branch
            self.is_traceable = False

    def _note_variable(self, tensor: Tensor, position: int) -> None:
        self._variables[id(tensor)] = position, tensor
        storage = tensor.untyped_storage()
        self.storages[storage.data_ptr()] = storage.nbytes()


def _make_list(*entries: Any) -> list[Any]:
    return list(entries)


class _WatchReading(TorchFunctionMode):
    """Notes the reads that a recorder does not see, since their results would become constants."""

    def __init__(self, recorder: _Recorder) -> None:
        self._recorder = recorder

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        recorder, keywords, name = self._recorder, kwargs or {}, getattr(func, "__name__", None)
        if name in _READERS or (name in _CONVERSIONS and recorder.is_variable(args)):
            recorder.is_traceable = False
        literals = recorder.literals
        result = func(*args, **keywords)
        sequences = [value for value in (*args, *keywords.values()) if isinstance(value, list | tuple)]
        if recorder.literals > literals and recorder.is_variable(sequences):  # as in `torch.tensor([x[0], x[1]])`
            recorder.is_traceable = False
        return result
