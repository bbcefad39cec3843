"""The arrays of parameters.npz that have an entry per node. They are written and read without holding all nodes."""

from __future__ import annotations

import functools
import hashlib
import math
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
import torch
from numpy.lib import format as npy
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.utils.trees import view_bytes
from gossipsim.world import World
from gossipsim.world.byte_transfer import Bytes, collect_bytes

NODE_PREFIX = "node."
"""Prefix of an array of a single node in parameters.npz. The node's number and a dot follow it."""

Form = tuple[tuple[int, ...], str]


class StreamedArray(NamedTuple):
    """An array whose bytes arrive in pieces on rank 0. Every rank must exhaust `pieces`."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    pieces: Iterator[Bytes]

    @classmethod
    def of(cls, array: NDArray[Any]) -> StreamedArray:
        """An array that rank 0 already has."""
        return cls(array.shape, array.dtype, iter([np.ascontiguousarray(array).reshape(-1).view(np.uint8)]))


def stream_rows(world: World, X: Tensor) -> StreamedArray:
    """The rows of all nodes (N, d), from the hosted ones (n, d)."""
    return _stream_tensors(world, X, X.shape[1:], X.dtype, range(world.nodes))


def stream_by_name(world: World, hosted: Sequence[Mapping[str, Tensor]], prefix: str) -> dict[str, StreamedArray]:
    """The tensors of all nodes, from those of the hosted nodes. Collective.

    Shapes are (N, ...). They are (1, ...) if the name has the `prefix`, and all nodes have the same values.
    Unless all nodes have a tensor with one shape, each one gets an array (1, ...) under :data:`NODE_PREFIX`.
    """
    names = list(hosted[0]) if hosted else []
    own = {
        name: _describe([tensors[name] for tensors in hosted], compares=name.startswith(prefix))
        for name in names
        if all(name in tensors for tensors in hosted)
    }
    by_rank = world.all_gather_json(own)[: world.nodes]  # further ranks host no node
    arrays = {}
    for name in by_rank[0]:
        if not all(name in descriptions for descriptions in by_rank):
            continue
        shapes, dtypes, digests = zip(*(entry for descriptions in by_rank for entry in descriptions[name]), strict=True)
        if len(set(map(tuple, shapes))) > 1:
            continue
        dtype = functools.reduce(torch.promote_types, [getattr(torch, dtype) for dtype in dtypes])
        is_same = len(set(digests)) == 1 and digests[0] is not None
        values = [tensors[name] for tensors in hosted]
        arrays[name] = _stream_tensors(world, values, shapes[0], dtype, range(1 if is_same else world.nodes))
    remaining = [{name: value for name, value in tensors.items() if name not in arrays} for tensors in hosted]
    return arrays | _stream_by_node(world, remaining)


def _stream_by_node(world: World, hosted: Sequence[Mapping[str, Tensor]]) -> dict[str, StreamedArray]:
    """One array for each tensor of each node. Collective."""
    forms = [
        (node, name, *describe_form(value))
        for node, tensors in enumerate(hosted, world.hosted.start)
        for name, value in tensors.items()
    ]
    arrays = {}
    for rank_forms in world.all_gather_json(forms):
        for node, name, shape, dtype in rank_forms:
            values = [tensors.get(name, torch.empty(0)) for tensors in hosted]
            array = _stream_tensors(world, values, shape, getattr(torch, dtype), range(node, node + 1))
            arrays[f"{NODE_PREFIX}{node}.{name}"] = array
    return arrays


def describe_form(value: Tensor) -> Form:
    """The shape of a tensor and the name of its type, for JSON."""
    return tuple(value.shape), str(value.dtype).removeprefix("torch.")


def _describe(values: Sequence[Tensor], *, compares: bool) -> list[tuple[tuple[int, ...], str, str | None]]:
    """The distinct shapes and types of some tensors, each with a digest if they are all equal and that is asked."""
    digest = None
    if compares and all(torch.equal(value, values[0]) for value in values):
        digest = hashlib.sha256(view_bytes(values[0]).data).hexdigest()
    return list({(*describe_form(value), digest) for value in values})


def _stream_tensors(
    world: World, hosted: Iterable[Tensor], shape: Sequence[int], dtype: torch.dtype, nodes: range
) -> StreamedArray:
    """The tensors of some nodes as one array."""
    if dtype == torch.bfloat16:  # numpy does not have it
        dtype = torch.float32
    parts = (view_bytes(value.to(dtype)) for node, value in zip(world.hosted, hosted, strict=True) if node in nodes)
    nbytes = math.prod(shape) * dtype.itemsize
    sizes = [nbytes * count for count in world.count_by_rank(np.isin(np.arange(world.nodes), nodes))]
    numpy_dtype = torch.empty(0, dtype=dtype).numpy().dtype
    return StreamedArray((len(nodes), *shape), numpy_dtype, collect_bytes(world.transport, parts, sizes))


def write_npz(file: IO[bytes], arrays: Mapping[str, StreamedArray]) -> None:
    """Writes the same file as `numpy.savez`."""
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                header = {"descr": npy.dtype_to_descr(array.dtype), "fortran_order": False, "shape": array.shape}
                npy.write_array_header_1_0(member, header)
                for piece in array.pieces:
                    member.write(piece.data)


def read_rows(path: Path, name: str) -> Iterator[Tensor]:
    """The rows of a matrix in an npz file, one at a time."""
    with zipfile.ZipFile(path) as archive, archive.open(f"{name}.npy") as member:
        npy.read_magic(member)
        (count, width), _, dtype = npy.read_array_header_1_0(member)
        for _ in range(count):
            yield torch.from_numpy(np.frombuffer(member.read(width * dtype.itemsize), dtype).copy())
