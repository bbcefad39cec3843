"""Compressed messages: the rows that receivers decode, and the bytes that travel to other machines."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from gossipsim.compression import Compressor, Shapes
from gossipsim.compression.per_layer import name_compressor, takes_many_rows
from gossipsim.compression.wire_format import WireFormat, has_fixed_payload
from gossipsim.mixing.plan import MixingPlan
from gossipsim.spec.caller import ExperimentWarning
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.torch_private import get_version, pytree
from gossipsim.world import World
from gossipsim.world.transport import SingleProcessTransport
from gossipsim.world.world import IncomingRows

MAX_FORMATS = 256
"""Wire formats that are kept. Sparse messages need one for each number of entries."""

MAX_JOINT_NUMBERS = 1 << 24
"""Numbers that a GPU compresses at once. Sorting them takes about ten times their memory."""

_ALIGNMENT = 64  # the bits of products depend on it, and a row's address depends on the number of processes


def row_bytes(X: Tensor) -> int:
    """The size of one row of X (n, d) in bytes."""
    return X.shape[-1] * X.element_size()


class Payloads(NamedTuple):
    """The packed payloads of some rows.

    Attributes:
        data: One payload per row, uint8 (n, bytes).
        decode: A payload (bytes,) -> its row (d,).
        source: The decoded rows (n, d), and their version when they were packed.
    """

    data: Tensor
    decode: Callable[[Tensor], Tensor]
    source: tuple[Tensor, object]


@dataclass(frozen=True)
class Compressed:
    """Compressed messages.

    Attributes:
        rows: Decompressed rows (n, d), as the receivers see them.
        nbytes: Size of one compressed message.
        packed: What travels instead of the rows. None on one machine, where copying a row is faster than decoding it.
    """

    rows: Tensor
    nbytes: int
    packed: Payloads | None = None

    @property
    def payloads(self) -> Payloads | None:
        """`packed`, unless a strategy has replaced or changed the rows since then."""
        is_current = self.packed is not None and self.packed.source[0] is self.rows
        return self.packed if is_current and self.packed and self.packed.source[1] == get_version(self.rows) else None

    def clone(self) -> Compressed:
        """A copy that later changes of the rows do not affect."""
        rows, payloads = self.rows.clone(), self.payloads
        return Compressed(rows, self.nbytes, payloads and payloads._replace(source=(rows, get_version(rows))))

    def join(self, other: Compressed) -> Compressed:
        """Both messages of each node as one, with rows (n, d + d')."""
        rows, first, second = torch.cat([self.rows, other.rows], dim=1), self.payloads, other.payloads
        if first is None or second is None:
            return Compressed(rows, self.nbytes + other.nbytes)
        boundary = first.data.shape[1]

        def decode(data: Tensor) -> Tensor:
            return torch.cat([first.decode(data[:boundary]), second.decode(data[boundary:])])

        packed = Payloads(torch.cat([first.data, second.data], dim=1), decode, (rows, get_version(rows)))
        return Compressed(rows, self.nbytes + other.nbytes, packed)

    @staticmethod
    def interleave(messages: Sequence[Compressed]) -> Compressed:
        """m messages of each node, all of one format, as rows (n m, d): first those of node 0."""
        rows = torch.stack([message.rows for message in messages], dim=1).flatten(0, 1)
        payloads = [message.payloads for message in messages if message.payloads is not None]
        if not payloads:
            return Compressed(rows, messages[0].nbytes)
        data = torch.stack([packed.data for packed in payloads], dim=1).flatten(0, 1)
        return Compressed(rows, messages[0].nbytes, Payloads(data, payloads[0].decode, (rows, get_version(rows))))


class Encoder:
    """Compresses rows, and packs their payloads if processes are connected by a network."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._formats: dict[tuple[object, ...], tuple[Compressor, WireFormat | None]] = {}
        self._checked: set[type] = set()

    def encode(
        self,
        X: Tensor,
        compressor: Compressor,
        shapes: Shapes,
        streams: Sequence[torch.Generator],
        only: Sequence[int] | None = None,
    ) -> Compressed:
        """The messages of the rows X (n, d), or of those at the positions `only`, each with its own random stream."""
        rows, wire = torch.empty_like(X), self.get_format(X, compressor, shapes)
        data = X.new_empty(len(X), 0 if wire is None else wire.nbytes, dtype=torch.uint8)
        nbytes = compressor.nbytes(X.shape[1], X.element_size(), shapes)
        if X.is_cuda and only is None and takes_many_rows(compressor):
            height = max(1, MAX_JOINT_NUMBERS // X.shape[1])
            for start in range(0, len(X), height):
                group = slice(start, start + height)
                payload = compressor.encode(X[group].contiguous(), shapes, streams[start])
                if wire is not None:
                    data[group] = wire.pack_rows(payload)
                rows[group] = compressor.decode(payload, X[group], shapes)
        else:
            senders = range(len(X)) if only is None else only
            for k, stream in zip(senders, streams, strict=True):
                row = X[k]
                if row.data_ptr() % _ALIGNMENT or not row.is_contiguous():
                    row = row.clone(memory_format=torch.contiguous_format)
                payload = compressor.encode(row, shapes, stream)
                if type(compressor) not in self._checked:
                    self._check_declared_bytes(compressor, nbytes, payload)
                if wire is not None:
                    data[k] = wire.pack(payload)
                rows[k] = compressor.decode(payload, row, shapes)
        packed = None if wire is None else Payloads(data, wire.decode, (rows, get_version(rows)))
        return Compressed(rows, nbytes, packed)

    def _check_declared_bytes(self, compressor: Compressor, declared: int, payload: Sequence[Tensor]) -> None:
        """A warning, and not an error: `nbytes` may stand for a packing that the user has not written out."""
        self._checked.add(type(compressor))
        actual = sum(
            part.nbytes for part in pytree.tree_leaves(payload) if isinstance(part, Tensor) and not part.is_sparse
        )
        if actual > declared and self._world.rank == 0:
            issue_warning(
                WarningText(
                    "uncounted-bytes",
                    f"{type(compressor).__name__}.nbytes declares {declared} bytes, which bytes_sent counts, but its "
                    f"payload has {actual}; count all its tensors, including indices, or pack them",
                ),
                ExperimentWarning,
                stacklevel=2,
            )

    def get_format(self, X: Tensor, compressor: Compressor, shapes: Shapes) -> WireFormat | None:
        """The format in which rows like X (n, d) travel; None if they travel as numbers."""
        if not self._world.transport.uses_network:
            return None
        if not has_fixed_payload(compressor):
            self._warn_dense(compressor)
            return None
        key = (X.dtype, *shapes)
        if key not in self._formats or self._formats[key][0] is not compressor:
            if len(self._formats) >= MAX_FORMATS:
                del self._formats[next(iter(self._formats))]
            self._formats[key] = compressor, WireFormat(compressor, X.new_empty(X.shape[1]), shapes)
        return self._formats[key][1]

    def _warn_dense(self, compressor: Compressor) -> None:
        if self._world.rank == 0 and (key := (type(compressor),)) not in self._formats:
            self._formats[key] = compressor, None
            issue_warning(
                WarningText(
                    "uncounted-bytes",
                    f"{name_compressor(compressor)} does not declare fixed_payload = True, so dense rows are sent "
                    "between processes, which is more than bytes_sent",
                ),
                ExperimentWarning,
                stacklevel=2,
            )


@dataclass(frozen=True)
class Compression:
    """Compresses the messages of the hosted nodes, of any width.

    A message of m d numbers counts as m rows of parameters, and any other as one flat parameter. A message that is not
    a row of parameters stays as it is if the compressor would not shrink it.

    Attributes:
        shapes: Shapes of the parameters in a row.
        get_stream: Position of a hosted node -> its random stream.
        used: A set that gets the entry "compression" with the first message.
    """

    compressor: Compressor
    encoder: Encoder
    shapes: Shapes
    get_stream: Callable[[int], torch.Generator]
    used: set[str] = field(default_factory=set)

    def __call__(self, X: Tensor, *, only: Sequence[int] | None = None) -> Compressed:
        """The messages of the rows X (n, width). With the positions `only`, the other rows are undefined."""
        self.used.add("compression")
        copies, rest = divmod(X.shape[1], sum(shape.numel() for shape in self.shapes))
        shapes = [torch.Size([X.shape[1]])] if rest else [*self.shapes] * copies
        if (copies, rest) != (1, 0) and not self._shrinks(X, shapes):
            return Compressed(X, row_bytes(X))
        senders = range(len(X)) if only is None else only
        return self.encoder.encode(X, self.compressor, shapes, [self.get_stream(k) for k in senders], only)

    def compress_entries(self, k: int, values: Tensor) -> Compressed:
        """The message of hosted node k, from the entries (1, count) in its mask."""
        self.used.add("compression")
        shapes = [values.shape[1:]]
        if not self._shrinks(values, shapes):
            return Compressed(values, row_bytes(values))
        return self.encoder.encode(values, self.compressor, shapes, [self.get_stream(k)])

    def decode_entries(self, data: Tensor, like: Tensor) -> Tensor:
        """The entries (count,) of a payload that :meth:`compress_entries` has packed."""
        wire = self.encoder.get_format(like[None], self.compressor, [like.shape])
        assert wire is not None
        return wire.decode(data)

    def _shrinks(self, X: Tensor, shapes: Shapes) -> bool:
        if not (X.is_floating_point() and X.shape[1]):
            return False
        try:
            return self.compressor.nbytes(X.shape[1], X.element_size(), shapes) < row_bytes(X)
        except ValueError:  # such as the top k of fewer than k entries
            return False


def receive_rows(world: World, plan: MixingPlan, message: Tensor | Compressed) -> IncomingRows:
    """Starts to send the hosted messages that other processes need, and to receive theirs."""
    rows = message if isinstance(message, Tensor) else message.rows
    payloads = None if isinstance(message, Tensor) else message.payloads
    if payloads is None:
        return world.begin(rows if rows.stride(1) == 1 else rows.contiguous(), plan.sends, plan.receives)
    return DecodedRows(world.begin(payloads.data, plan.sends, plan.receives), payloads.decode, rows)


class DecodedRows(IncomingRows):
    """Rows in transit as payloads.

    Args:
        like: Rows with the width, dtype and device of the decoded ones.
    """

    def __init__(self, payloads: IncomingRows, decode: Callable[[Tensor], Tensor], like: Tensor) -> None:
        super().__init__(SingleProcessTransport(), like, [], [])
        self._payloads: IncomingRows | None = payloads
        self._decode = decode

    def wait(self) -> Tensor:
        if self._payloads is not None:
            rows, self._payloads = [self._decode(data) for data in self._payloads.wait()], None
            self._halo = torch.stack(rows) if rows else self._halo
        return super().wait()
