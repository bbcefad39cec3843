"""Converts a state to text and bytes, to send and store it without pickle.

Terms:
    tree        nested dicts, lists and tuples of tensors, arrays, numbers, strings, booleans and None
    skeleton    the structure, as JSON; equal for trees that differ only in their numbers
    row         the bytes of all numbers, concatenated
"""

from __future__ import annotations

import functools
import json
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

Tree = Any
Numbers = torch.Tensor | np.generic
CPU = torch.device("cpu")

TreePath = tuple[int | str, ...]
"""The keys and indices that lead to a part of a tree."""

FindTarget = Callable[[TreePath, torch.dtype, Sequence[int]], torch.Tensor | None]
"""Returns the existing tensor that receives the one with this path, type and shape. None: a new one."""

MAX_INT64 = (1 << 63) - 1


class Unsaveable(TypeError):
    """A state contains an object that is neither numbers nor text."""


def is_tree(value: object) -> bool:
    """Whether :func:`flatten_tree` accepts the value.

    >>> is_tree({"lr": 0.1, "betas": (0.9, 0.99)}), is_tree([print])
    (True, False)
    """
    try:
        _build_skeleton(value, [], ())
    except Unsaveable:
        return False
    return True


def clone_tensors(entries: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of a flat dict with copies of its tensors. Other values stay the same objects."""
    return {name: value.clone() if isinstance(value, torch.Tensor) else value for name, value in entries.items()}


def flatten_tree(tree: Tree) -> tuple[str, list[Numbers]]:
    """The skeleton of a tree, and its numbers in the same order.

    Raises:
        Unsaveable: naming the object that cannot be stored, and its place.
    """
    numbers: list[Numbers] = []
    return json.dumps(_build_skeleton(tree, numbers, ()), separators=(",", ":")), numbers


def unflatten_tree(skeleton: str, row: torch.Tensor, device: torch.device) -> Tree:
    """Rebuilds a tree from its skeleton and bytes. The tensors are copies.

    Args:
        device: Device for tensors that were on an accelerator.
    """
    unread = row

    def read_into(out: torch.Tensor) -> None:
        nonlocal unread
        out.copy_(unread[: len(out)])
        unread = unread[len(out) :]

    return read_tree(skeleton, read_into, device)


def read_tree(
    skeleton: str,
    read_into: Callable[[torch.Tensor], None],
    device: torch.device,
    find_target: FindTarget | None = None,
) -> Tree:
    """Rebuilds a tree tensor by tensor, without holding its row.

    Args:
        read_into: Fills a uint8 vector with the next bytes of the row.
        device: Device for tensors that were on an accelerator.
    """
    return _TreeReader(read_into, device, find_target).read(_parse_skeleton(skeleton), ())


@dataclass(frozen=True)
class _TreeReader:
    """A class, because a recursive closure is a reference cycle, which would keep the bytes and the targets alive."""

    read_into: Callable[[torch.Tensor], None]
    device: torch.device
    find_target: FindTarget | None

    def read(self, part: list[Any], path: TreePath) -> Tree:
        tag, *rest = part
        if tag == "tensor":
            return self._read_tensor(path, getattr(torch, rest[0]), rest[1], accelerated=rest[2])
        if tag == "array":
            return self._read_new(getattr(torch, rest[0]), rest[1]).numpy()
        if tag in _SCALAR_DTYPES:
            return self._read_new(_SCALAR_DTYPES[tag], []).item()
        if tag in ("dict", "counter"):
            pairs = {key: self.read(value, (*path, key)) for key, value in rest[0]}
            return Counter(pairs) if tag == "counter" else pairs
        if tag in ("list", "tuple"):
            parts = [self.read(value, (*path, k)) for k, value in enumerate(rest[0])]
            return tuple(parts) if tag == "tuple" else parts
        return rest[0]

    def _read_tensor(self, path: TreePath, dtype: torch.dtype, shape: list[int], *, accelerated: bool) -> torch.Tensor:
        target = None if self.find_target is None else self.find_target(path, dtype, shape)
        if target is None or target.dtype != dtype or list(target.shape) != shape:
            values = self._read_new(dtype, shape)
            return values.to(self.device) if accelerated else values
        if target.is_cpu and target.is_contiguous():
            self.read_into(target.view(-1).view(torch.uint8))
        else:
            target.copy_(self._read_new(dtype, shape))
        return target

    def _read_new(self, dtype: torch.dtype, shape: list[int]) -> torch.Tensor:
        values = torch.empty(math.prod(shape) * dtype.itemsize, dtype=torch.uint8, device=CPU)
        self.read_into(values)
        return values.view(dtype).view(shape)


_SCALAR_DTYPES = {"float": torch.float64, "int": torch.int64}
_parse_skeleton = functools.lru_cache(maxsize=256)(json.loads)


def _build_skeleton(tree: Tree, numbers: list[Numbers], path: TreePath) -> list[Any]:
    if isinstance(tree, np.generic):
        tree = tree.item()
    if tree is None or isinstance(tree, bool | str):
        return ["value", tree]
    if isinstance(tree, int | float):
        if isinstance(tree, int) and abs(tree) > MAX_INT64:
            return ["value", int(tree)]
        tag = "int" if isinstance(tree, int) else "float"
        numbers.append(np.int64(tree) if tag == "int" else np.float64(tree))
        return [tag]
    if type(tree) is torch.Tensor and tree.layout is torch.strided and not (tree.is_meta or tree.is_quantized):
        numbers.append(tree.detach())
        return ["tensor", str(tree.dtype).removeprefix("torch."), list(tree.shape), tree.device.type != "cpu"]
    if type(tree) is np.ndarray and tree.dtype.kind in "biufc":
        numbers.append(values := torch.from_numpy(tree))
        return ["array", str(values.dtype).removeprefix("torch."), list(tree.shape)]
    if type(tree) in (dict, Counter) and all(type(key) in (str, int) for key in tree):
        pairs = [[key, _build_skeleton(value, numbers, (*path, key))] for key, value in tree.items()]
        return ["dict" if type(tree) is dict else "counter", pairs]
    if type(tree) in (list, tuple):
        parts = [_build_skeleton(value, numbers, (*path, k)) for k, value in enumerate(tree)]
        return [type(tree).__name__, parts]
    subscripts = "".join(f"[{key!r}]" for key in path)
    raise Unsaveable(f"state{subscripts} is a {type(tree).__name__}, which is neither numbers nor text")


@dataclass(frozen=True)
class PackedTrees:
    """Several trees, stored as rows.

    Attributes:
        skeletons: The distinct skeletons.
        which: Index of the skeleton of each tree, (n, 1) int64.
        rows: Their bytes, (n, width) uint8.
    """

    skeletons: list[str]
    which: torch.Tensor
    rows: torch.Tensor

    @classmethod
    def of(cls, trees: Sequence[Tree]) -> PackedTrees:
        """Packs trees.

        Raises:
            Unsaveable: for a tree that :func:`flatten_tree` does not accept.
        """
        flat = [flatten_tree(tree) for tree in trees]
        index_by_skeleton: dict[str, int] = {}
        indices = [index_by_skeleton.setdefault(skeleton, len(index_by_skeleton)) for skeleton, _ in flat]
        width = max((sum(tensor.nbytes for tensor in numbers) for _, numbers in flat), default=0)
        rows = torch.zeros(len(flat), width, dtype=torch.uint8, device="cpu")
        for row, (_, numbers) in zip(rows.numpy(), flat, strict=True):
            offset = 0
            for values in numbers:
                row[offset : offset + values.nbytes] = view_bytes(values)
                offset += values.nbytes
        return cls(list(index_by_skeleton), torch.tensor(indices, dtype=torch.int64, device="cpu").reshape(-1, 1), rows)

    def trees(self, device: torch.device = CPU) -> list[Tree]:
        """Rebuilds the trees. Tensors that were on an accelerator are on `device`."""
        return [
            unflatten_tree(self.skeletons[index], row, device)
            for index, row in zip(self.which.flatten().tolist(), self.rows, strict=True)
        ]


def view_bytes(values: Numbers) -> NDArray[np.uint8]:
    """The bytes of a tensor or a number, without a copy if they are contiguous and on the CPU."""
    if isinstance(values, np.generic):  # several times as fast as a tensor, for the many single numbers of a state
        return np.frombuffer(values.tobytes(), np.uint8)
    flat = values.detach().cpu().resolve_conj().resolve_neg().contiguous().reshape(-1)
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy()  # a single number can have any stride
