"""Inputs that are not a plain tensor: torch sees their shape, and a batch once it is selected.

:class:`Entries` are inputs of several tensors, such as tokens and their mask.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from torch import Tensor

from gossipsim.utils.torch_private import disable_subclass_dispatch


class Rows(Tensor):
    """Base class of inputs that behave like a tensor (samples, ...) for models and the training loop.

    Attributes:
        rules: replacements for torch functions, methods and properties, by name without surrounding underscores.
        refusal: the error message for anything else that reads the values.
    """

    rules: ClassVar[Mapping[str, Callable[..., Any]]] = {}
    refusal: ClassVar[str] = "cannot be used like this"

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        name = getattr(func, "__name__", "").strip("_")
        if name == "get":
            name = getattr(getattr(func, "__self__", None), "__name__", "")
        if (rule := cls.rules.get(name)) is not None:
            return rule(*args, **(kwargs or {}))
        with disable_subclass_dispatch():
            return func(*args, **(kwargs or {}))

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Raises TypeError for operations that read the values."""
        raise TypeError(f"{func} {cls.refusal}")


class Entries(Rows):
    """Inputs with several entries, which the model gets by name. Shape and dtype are those of the first.

    >>> import torch
    >>> inputs = Entries({"input_ids": torch.tensor([[5, 6], [7, 0]]), "mask": torch.tensor([[1, 1], [1, 0]])})
    >>> inputs.shape, inputs[1:].entries["mask"]
    (torch.Size([2, 2]), tensor([[1, 0]]))
    """

    refusal: ClassVar[str] = "does not work on inputs with several entries, which only the model can take apart"
    loop_only: ClassVar[str] = "the inputs have several entries"  # why nodes are not stacked
    entries: Mapping[str, Tensor]

    @staticmethod
    def __new__(cls, entries: Mapping[str, Tensor]) -> Entries:
        first = next(iter(entries.values()))
        inputs: Entries = Tensor._make_wrapper_subclass(cls, first.shape, dtype=first.dtype, device=first.device)
        inputs.entries = entries
        return inputs

    def map_entries(self, function: Callable[[Tensor], Tensor]) -> Entries:
        """Applies `function` to every entry."""
        return Entries({name: function(values) for name, values in self.entries.items()})

    def __repr__(self, *, tensor_contents: object = None) -> str:  # type: ignore[override]
        return f"Entries({', '.join(f'{name}={tuple(values.shape)}' for name, values in self.entries.items())})"


def _make_entrywise_rule(method: str) -> Callable[..., Entries]:
    return lambda inputs, *args, **kwargs: inputs.map_entries(lambda values: getattr(values, method)(*args, **kwargs))


def _chunk_entries(inputs: Entries, chunks: int, dim: int = 0) -> tuple[Entries, ...]:
    parts = zip(*(values.chunk(chunks, dim) for values in inputs.entries.values()), strict=True)
    return tuple(Entries(dict(zip(inputs.entries, part, strict=True))) for part in parts)


Entries.rules = {
    **{name: _make_entrywise_rule(name) for name in ("index_select", "to", "detach", "contiguous", "clone", "cpu")},
    "getitem": _make_entrywise_rule("__getitem__"),
    "chunk": _chunk_entries,
    "nbytes": lambda inputs: sum(values.nbytes for values in inputs.entries.values()),
    "data_ptr": lambda inputs: next(iter(inputs.entries.values())).data_ptr(),
}
