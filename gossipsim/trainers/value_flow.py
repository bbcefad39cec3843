"""Observes what becomes of the values of some tensors, while the user's code runs as usual."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from gossipsim.utils.torch_private import DispatchMode, is_operator, list_written_tensors, pytree

_OVERWRITING = frozenset({"copy_", "zero_", "fill_", "normal_", "uniform_", "bernoulli_", "random_", "exponential_"})
"""Operators that replace their first argument without reading it."""


def get_storage(tensor: Tensor) -> torch.UntypedStorage | None:
    """The memory of a tensor; None for sparse and wrapped tensors."""
    with suppress(RuntimeError):
        return tensor.untyped_storage()
    return None


@dataclass
class _Source:
    """An observed tensor. A work space is written before it is read, so overwritten entries do not count."""

    name: str
    address: int
    is_overwritten: Tensor | None = None  # by entry of its storage

    def overwrite(self, view: Tensor) -> None:
        if self.is_overwritten is None:
            entries = view.untyped_storage().nbytes() // view.element_size()
            self.is_overwritten = torch.zeros(entries, dtype=torch.bool, device="cpu")
        self._select(view).fill_(True)

    def has_values_in(self, view: Tensor) -> bool:
        if view.untyped_storage().data_ptr() != self.address:  # the code has assigned to `.data`
            return False
        return self.is_overwritten is None or not self._select(view).all()

    def _select(self, view: Tensor) -> Tensor:
        assert self.is_overwritten is not None
        return self.is_overwritten.as_strided(view.shape, view.stride(), view.storage_offset())


class ValueFlow(DispatchMode):  # type: ignore[no-untyped-call]
    """A context that follows the present values of some named tensors through all operators.

    Attributes:
        in_results: The names whose values have reached a loss, or a tensor that was passed to :meth:`note_result`.
        in_python: The names whose values have become a number of Python, which cannot be followed.
    """

    def __init__(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.in_results: set[str] = set()
        self.in_python: set[str] = set()
        # These go by identity, since a kept input shares its storage with later batches.
        self._views: Any = WeakIdKeyDictionary()
        self._derived: WeakKeyDictionary[torch.UntypedStorage, set[str]] = WeakKeyDictionary()
        for name, tensor in tensors:
            if (storage := get_storage(tensor)) is not None:
                self._views[tensor] = _Source(name, storage.data_ptr())

    def note_result(self, result: object) -> None:
        """Notes that the tensors in a value are results of the code."""
        self.in_results |= self._find_names(_list_tensors(result))

    def __torch_dispatch__(
        self, operator: Any, types: object, args: Sequence[Any] = (), keywords: Mapping[str, Any] | None = None
    ) -> Any:
        keywords = keywords or {}
        if not is_operator(operator):
            return operator(*args, **keywords)
        name = operator.overloadpacket.__name__
        written = list_written_tensors(operator, args, keywords)
        inputs = _list_tensors((args, keywords))
        replaced = written if name in _OVERWRITING or "out" in keywords else []
        for tensor in replaced:
            del inputs[[id(each) for each in inputs].index(id(tensor))]
        names = self._find_names(inputs)
        result = operator(*args, **keywords)

        if operator.is_view:
            if args[0] in self._views:
                self._views.update(dict.fromkeys(_list_tensors(result), self._views[args[0]]))
        elif name == "ones_like" and args[0].requires_grad and args[0].numel() == 1:  # how a backward pass begins
            self.in_results |= names
        elif name == "_local_scalar_dense":
            self.in_python |= names
        elif not name.endswith("_like") and not name.startswith("new_"):  # these read only a shape and a type
            self._note_writes(replaced, [*written, *_list_tensors(result)], names)
        return result

    def _note_writes(self, replaced: Sequence[Tensor], written: Sequence[Tensor], names: set[str]) -> None:
        for tensor in replaced:
            if tensor in self._views and self._views[tensor].has_values_in(tensor):
                self._views[tensor].overwrite(tensor)
        for tensor in written if names else ():
            if (storage := get_storage(tensor)) is not None:
                self._derived.setdefault(storage, set()).update(names)

    def _find_names(self, tensors: Iterable[Tensor]) -> set[str]:
        """The observed tensors on whose values these depend."""
        names = set()
        for tensor in tensors:
            if tensor in self._views and self._views[tensor].has_values_in(tensor):
                names.add(self._views[tensor].name)
            if (storage := get_storage(tensor)) is not None:
                names.update(self._derived.get(storage, ()))
        return names


def _list_tensors(value: object) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, Tensor)]
