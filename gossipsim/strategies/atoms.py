"""Short messages for atoms, the results of a linear minimization oracle. Each parameter has the format of its set.

    L1, simplices                              an int32 index and a value
    Linf                                       the radius, and two bits per entry
    KSparsePolytope, Hypersimplex, Birkhoff    the same, or an index and a value for each nonzero entry
    NuclearBall, Spectraplex                   two factors, m + n numbers for a matrix (m, n)
    other sets, and subclasses of these        all entries

All entries are also sent if that is shorter. The product of the factors equals the atom up to rounding; the other
formats keep every value.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Size, Tensor

from gossipsim.compression import Shapes
from gossipsim.optim import constraints
from gossipsim.optim.constraints import ConstraintSet
from gossipsim.optim.constraints.base import matrix_shape
from gossipsim.optim.constraints.simplices import resolve_count

Pair = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class _Dense:
    size: int

    def count_bytes(self, itemsize: int) -> int:
        return self.size * itemsize

    def encode(self, atom: Tensor) -> Pair:
        return atom.clone(), atom.new_empty(0, dtype=torch.uint8)

    def decode(self, entries: Tensor, _: Tensor) -> Tensor:
        return entries


@dataclass(frozen=True)
class _Sparse:
    size: int
    nonzeros: int

    def count_bytes(self, itemsize: int) -> int:
        return self.nonzeros * (itemsize + 4)

    def encode(self, atom: Tensor) -> Pair:
        indices = atom.abs().topk(self.nonzeros).indices
        return atom[indices], indices.int()

    def decode(self, values: Tensor, indices: Tensor) -> Tensor:
        return values.new_zeros(self.size).scatter_(0, indices.long(), values)


@dataclass(frozen=True)
class _RankOne:
    rows: int
    columns: int

    def count_bytes(self, itemsize: int) -> int:
        return (self.rows + self.columns) * itemsize

    def encode(self, atom: Tensor) -> Pair:
        """The column and the row through the largest entry; the row is divided by that entry."""
        matrix = atom.view(self.rows, self.columns)
        i, j = divmod(int(atom.abs().argmax()), self.columns)
        return matrix[:, j].clone(), matrix[i] / matrix[i, j].where(matrix[i, j] != 0, 1)

    def decode(self, left: Tensor, right: Tensor) -> Tensor:
        return torch.outer(left, right).view(-1)


@dataclass(frozen=True)
class _Signs:
    size: int

    def count_bytes(self, itemsize: int) -> int:
        return itemsize + math.ceil(self.size / 4)

    def encode(self, atom: Tensor) -> Pair:
        codes = torch.nn.functional.pad((atom > 0).byte() + (atom >= 0).byte(), (0, -self.size % 4))  # sign + 1
        return atom.abs().amax(0, keepdim=True), (codes.view(-1, 4) << self._list_shifts(atom)).sum(1).byte()

    def decode(self, radius: Tensor, packed: Tensor) -> Tensor:
        codes = (packed[:, None] >> self._list_shifts(packed)) & 3
        return (codes.view(-1)[: self.size].to(radius) - 1) * radius

    def _list_shifts(self, like: Tensor) -> Tensor:
        return torch.arange(0, 8, 2, dtype=torch.uint8, device=like.device)


_Format = _Dense | _Sparse | _RankOne | _Signs


def _choose_format(feasible_set: ConstraintSet | None, shape: Size, itemsize: int) -> _Format:
    """The shortest format. A subclass of a built-in set may have other atoms, so types are compared exactly."""
    kind, size, (rows, columns) = type(feasible_set), shape.numel(), matrix_shape(shape)
    is_stack = len(shape) > 2 and getattr(feasible_set, "stacks", False)  # its atoms have rank one per matrix only
    formats: list[_Format] = [_Dense(size)]
    if kind in (constraints.L1, constraints.ProbabilitySimplex, constraints.UnitSimplex):
        formats.append(_Sparse(size, 1))
    elif kind in (constraints.KSparsePolytope, constraints.Hypersimplex):
        assert isinstance(feasible_set, constraints.KSparsePolytope | constraints.Hypersimplex)
        formats += [_Sparse(size, min(resolve_count(feasible_set.k, size), size)), _Signs(size)]
    elif kind is constraints.Birkhoff:
        formats += [_Sparse(size, rows), _Signs(size)]
    elif kind is constraints.Linf:
        formats.append(_Signs(size))
    elif kind in (constraints.NuclearBall, constraints.Spectraplex) and not is_stack:
        formats.append(_RankOne(rows, columns))
    return min(formats, key=lambda candidate: candidate.count_bytes(itemsize))


class AtomCompressor:
    """A :class:`~gossipsim.compression.Compressor` for the rows that `nodes.lmo` returns, and for no others.

    Args:
        sets: The set of each parameter, as in `nodes.sets`.

    >>> AtomCompressor([constraints.L1(1.0), constraints.NuclearBall(1.0)]).nbytes(650, 8, [Size([50]), Size([20, 30])])
    412
    """

    unbiased = True
    fixed_payload = True

    def __init__(self, sets: Sequence[ConstraintSet | None]) -> None:
        self._sets = sets

    def encode(self, row: Tensor, shapes: Shapes, stream: torch.Generator) -> tuple[Tensor, ...]:
        atoms = torch.split(row, [shape.numel() for shape in shapes])
        pairs = zip(self._iter_formats(shapes, row.element_size()), atoms, strict=True)
        return tuple(part for form, atom in pairs for part in form.encode(atom))

    def decode(self, payload: tuple[Tensor, ...], like: Tensor, shapes: Shapes) -> Tensor:
        parts = zip(self._iter_formats(shapes, like.element_size()), payload[::2], payload[1::2], strict=True)
        return torch.cat([form.decode(first, second) for form, first, second in parts]).to(like)

    def nbytes(self, d: int, itemsize: int, shapes: Shapes) -> int:
        return sum(form.count_bytes(itemsize) for form in self._iter_formats(shapes, itemsize))

    def contraction(self, d: int, shapes: Shapes) -> float:
        return 0.0

    def _iter_formats(self, shapes: Shapes, itemsize: int) -> Iterator[_Format]:
        pairs = zip(self._sets, shapes, strict=True)
        return (_choose_format(feasible_set, shape, itemsize) for feasible_set, shape in pairs)
