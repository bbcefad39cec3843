"""Compressed messages: the rows that receivers decode, and the bytes that travel to other machines."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from gossipsim.caller import ExperimentWarning
from gossipsim.compression import Compressor, Shapes
from gossipsim.compression.wire import WireFormat, has_fixed_payload
from gossipsim.utils.torch_private import get_version
from gossipsim.world import IncomingRows, World
from gossipsim.world.transport import SingleProcessTransport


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


class Encoder:
    """Compresses rows, and packs their payloads if processes are connected by a network."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._formats: dict[tuple[object, ...], tuple[Compressor, WireFormat | None]] = {}

    def encode(
        self, X: Tensor, compressor: Compressor, shapes: Shapes, streams: Sequence[torch.Generator]
    ) -> Compressed:
        """The messages of the rows X (n, d), each with its own random stream."""
        rows, wire = torch.empty_like(X), self._get_format(X, compressor, shapes)
        data = X.new_empty(len(X), 0 if wire is None else wire.nbytes, dtype=torch.uint8)
        for k, stream in enumerate(streams):
            payload = compressor.encode(X[k], shapes, stream)
            if wire is not None:
                data[k] = wire.pack(payload)
            rows[k] = compressor.decode(payload, X[k], shapes)
        packed = None if wire is None else Payloads(data, wire.decode, (rows, get_version(rows)))
        return Compressed(rows, compressor.nbytes(X.shape[1], X.element_size(), shapes), packed)

    def _get_format(self, X: Tensor, compressor: Compressor, shapes: Shapes) -> WireFormat | None:
        if not self._world.transport.uses_network:
            return None
        if not has_fixed_payload(compressor):
            self._warn_dense(compressor)
            return None
        key = (X.dtype, *shapes)
        if key not in self._formats or self._formats[key][0] is not compressor:
            self._formats[key] = compressor, WireFormat(compressor, X.new_empty(X.shape[1]), shapes)
        return self._formats[key][1]

    def _warn_dense(self, compressor: Compressor) -> None:
        if self._world.rank == 0 and (key := (type(compressor),)) not in self._formats:
            self._formats[key] = compressor, None
            warnings.warn(
                f"{type(compressor).__name__} does not declare fixed_payload = True, so dense rows are sent between "
                "processes, which is more than bytes_sent",
                ExperimentWarning,
                stacklevel=2,
            )


class DecodedRows(IncomingRows):
    """Rows in transit as payloads.

    Args:
        like: Rows with the width, dtype and device of the decoded ones.
    """

    def __init__(self, payloads: IncomingRows, decode: Callable[[Tensor], Tensor], like: Tensor) -> None:
        super().__init__(_NO_PEERS, like, [], [])
        self._payloads: IncomingRows | None = payloads
        self._decode = decode

    def wait(self) -> Tensor:
        if self._payloads is not None:
            rows, self._payloads = [self._decode(data) for data in self._payloads.wait()], None
            self._halo = torch.stack(rows) if rows else self._halo
        return super().wait()


_NO_PEERS = SingleProcessTransport()
