"""Refuses an optimizer with master weights, whose steps would overwrite every exchange.

Such an optimizer steps its own copy of a parameter, and writes the copy back. Other optimizers also have a tensor that
equals the parameter after a step: an average over one iterate, or the slow weights of Lookahead. So the first real step
after a change of the node's row is observed, to see from which tensors the new parameter is computed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from gossipsim.engines.node import Node
from gossipsim.utils.torch_private import DispatchMode, identify_storage, is_operator, list_written_tensors, pytree

Source = Literal["parameters", "state"]

_MAX_DEPTH = 6
"""Enough for the parameter groups of an inner optimizer."""

_MAX_DECAY = 0.1
"""A parameter times at most this factor is a weight decay, which does not carry the parameter into the result."""


class MasterWeightsCheck:
    """Watches the steps of the user's optimizers, until it is clear that they have no master weights.

    Args:
        mixes_state: Whether state with the type of its parameter is exchanged, too. Such a copy undoes nothing.
    """

    def __init__(self, *, mixes_state: bool) -> None:
        self._mixes_state = mixes_state
        self.is_settled = False
        self._norms: dict[int, float] = {}  # of each node's row after its last step

    @contextmanager
    def watch(self, node: Node, row: Tensor) -> Iterator[None]:
        """A context for one step of a node. Raises ValueError if that step has discarded a change of the row."""
        last_norm = self._norms.get(node.id)
        if last_norm is None or last_norm == _compute_norm(node.parameters):
            yield
            self.is_settled = not self._list_copied(node, row)
            self._norms[node.id] = _compute_norm(node.parameters)
            return

        up_to_date = set(map(id, self._list_copied(node, row)))  # the user's strategy may have renewed the copies
        with _Sources(row, _list_held_tensors(node.optimizer, row)) as sources:
            yield
        self.is_settled = True
        stale = [p for p in self._list_copied(node, row) if id(p) not in up_to_date]
        if any(sources.find(p) == {"state"} for p in stale):
            raise ValueError(
                f"optimizer: {type(node.optimizer).__name__} keeps master weights, and overwrites the parameters with "
                "them, which undoes every exchange; use an optimizer that updates the parameters themselves, with "
                'precision "bf16" for mixed precision, or copy them to the master weights at the start of each step'
            )

    def _list_copied(self, node: Node, row: Tensor) -> list[Tensor]:
        """The parameters that equal a tensor of the optimizer, up to the type. Zeros equal many states by chance."""
        own = set(map(id, node.parameters))
        by_shape: dict[torch.Size, list[Tensor]] = {}
        for tensor in _list_held_tensors(node.optimizer, row):
            is_mixed = self._mixes_state and tensor.dtype == row.dtype
            if id(tensor) not in own and not is_mixed:
                by_shape.setdefault(tensor.shape, []).append(tensor)
        copied: list[Tensor] = []
        for p in node.parameters:
            if p.any() and any(torch.equal(tensor.detach().to(p), p) for tensor in by_shape.get(p.shape, ())):
                copied.append(p)
        return copied


def _compute_norm(parameters: Sequence[Tensor]) -> float:
    """A number that changes with the parameters, and needs no copy of them."""
    return sum(float(torch.linalg.vector_norm(p.detach(), dtype=torch.float64)) for p in parameters)


def _list_held_tensors(value: object, row: Tensor, depth: int = 0) -> list[Tensor]:
    """The dense tensors in the state and the attributes of an optimizer, apart from views into the rows."""
    if isinstance(value, Tensor):
        is_dense = type(value) in (Tensor, torch.nn.Parameter) and value.layout == torch.strided
        is_own = is_dense and identify_storage(value) != identify_storage(row)
        return [value] if is_own and value.is_floating_point() else []
    if isinstance(value, Optimizer) or depth == 0:
        value = getattr(value, "__dict__", {})
    if isinstance(value, Mapping):
        value = list(value.values())
    if depth == _MAX_DEPTH or not isinstance(value, list | tuple):
        return []
    return [tensor for item in value for tensor in _list_held_tensors(item, row, depth + 1)]


class _Sources(DispatchMode):
    """Follows the values of the parameters, and those of the optimizer's state, through the operations of a step."""

    def __init__(self, row: Tensor, state: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._rows = identify_storage(row)
        self._by_storage: dict[int, set[Source]] = {identify_storage(tensor): {"state"} for tensor in state}
        self._by_address: dict[int, set[Source]] = {}  # the parameters share one storage

    def find(self, tensor: Tensor) -> set[Source]:
        """The sources of a tensor's current values."""
        storage = identify_storage(tensor)
        if storage == self._rows:
            return self._by_address.get(tensor.data_ptr(), {"parameters"})
        return self._by_storage.get(storage, set())

    def __torch_dispatch__(
        self, operator: Any, types: object, args: Sequence[Any] = (), keywords: Mapping[str, Any] | None = None
    ) -> Any:
        keywords = keywords or {}
        if not is_operator(operator) or operator.is_view:
            return operator(*args, **keywords)
        sources = self._find_all(self._select_inputs(operator.overloadpacket.__name__, args, keywords))
        result = operator(*args, **keywords)
        written = list_written_tensors(operator, args, keywords)
        for tensor in written or _list_tensors(result):
            storage = identify_storage(tensor)
            if storage == self._rows:
                self._by_address[tensor.data_ptr()] = sources
            elif written:  # the tensor may be only a part of its storage
                self._by_storage[storage] = self.find(tensor) | sources
            else:
                self._by_storage[storage] = sources
        return result

    def _find_all(self, value: object) -> set[Source]:
        return set[Source]().union(*map(self.find, _list_tensors(value)))

    def _select_inputs(self, name: str, args: Sequence[Any], keywords: Mapping[str, Any]) -> object:
        """The arguments of an operator whose values reach its result."""
        name = name.removeprefix("_foreach_").rstrip("_")
        if name == "copy":
            return args[1]
        if name.endswith("_like"):
            return ()
        # Lookahead moves its state towards the parameters by a small factor. That is not a weight decay.
        if name == "mul" and _is_small(args[1]) and "state" not in self._find_all(args[0]):
            return ()
        if name in ("add", "sub") and _is_small(alpha := keywords.get("alpha", 1)):
            adds_to_state = (alpha > 0) == (name == "add") and "state" in self._find_all(args[0])
            if not adds_to_state:
                return args[0]
        return args, [value for key, value in keywords.items() if key != "out"]


def _is_small(factor: object) -> bool:
    return isinstance(factor, int | float) and abs(factor) <= _MAX_DECAY


def _list_tensors(value: object) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, Tensor)]
