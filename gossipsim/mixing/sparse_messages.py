"""Sparse messages: only the entries in a mask travel, with their positions.

The positions are 32-bit indices or one bit per entry of the row, whichever is shorter. A compressor gets the entries
in the mask as one flat parameter.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from gossipsim.mixing.messages import Compressed, Compression, row_bytes
from gossipsim.mixing.plan import MixingPlan
from gossipsim.network.clock import Ids
from gossipsim.world import World

_INDEX = np.dtype(np.uint32)


class Sparse:
    """The entries of the hosted rows X (n, d) in a boolean mask (n, d). Creating it is collective.

    Args:
        compression: Compresses the entries. None: they travel as they are.

    Attributes:
        is_compressed: Whether there is a compressor.
        masked: X with zeros outside the mask.
        rows: The same as the receivers see it, after compression.
        nbytes: Size of the message of each of all N nodes, (N,).

    Raises:
        ValueError: The mask is not boolean, or does not broadcast to X.
    """

    def __init__(self, world: World, X: Tensor, mask: Tensor, compression: Compression | None) -> None:
        if mask.dtype != torch.bool or mask.shape not in (X.shape, X.shape[1:], (1, X.shape[1])):
            raise ValueError(f"mask must be boolean {tuple(X.shape)}, got {mask.dtype} {tuple(mask.shape)}")
        self._world = world
        self._compression = compression
        self.is_compressed = compression is not None
        self.mask = mask.to(X.device).expand(X.shape)
        self.masked = torch.where(self.mask, X, 0)
        self.rows = self.masked if compression is None else self.masked.clone()
        self._entries = [self._encode_entries(k) for k in range(len(X))]
        sizes = [(e.rows.shape[1], e.nbytes, _get_wire_values(e).nbytes, e.packed is not None) for e in self._entries]
        table = world.share_numbers(torch.tensor(sizes, dtype=torch.int64, device="cpu").view(len(X), 4))
        self._counts, value_bytes, wire_bytes, self._is_packed = table.T
        self._position_bytes = np.minimum(self._counts * _INDEX.itemsize, -(-X.shape[1] // 8))
        self._packet_bytes = self._position_bytes + wire_bytes
        self.nbytes: Ids = self._position_bytes + value_bytes

    def _encode_entries(self, k: int) -> Compressed:
        """The entries of hosted row k as a message (1, entries)."""
        values = self.masked[k][self.mask[k]][None]
        if self._compression is None:
            return Compressed(values, row_bytes(values))
        message = self._compression.compress_entries(k, values)
        self.rows[k][self.mask[k]] = message.rows[0]
        return message

    def exchange(self, plan: MixingPlan) -> tuple[Tensor, Tensor]:
        """Sends the messages that other processes need, and returns the received rows and their masks, (h, d)."""
        hosted = torch.arange(len(self.rows), device="cpu")
        packets = {}
        for peer, selection in plan.sends:
            selected = hosted[selection if isinstance(selection, slice) else selection.cpu()]
            packets[peer] = torch.cat([part for k in selected.tolist() for part in self._pack(k)])
        sizes = self._packet_bytes[plan.halo].tolist()
        ends = np.cumsum([count for _, count in plan.receives])
        expected = {peer: sum(sizes[end - count : end]) for (peer, count), end in zip(plan.receives, ends, strict=True)}
        received = self._world.exchange_bytes(packets, expected)
        rows = self.rows.new_zeros(len(sizes), self.rows.shape[1])
        masks = torch.zeros_like(rows, dtype=torch.bool)
        for sender, packet, row, mask in zip(plan.halo, torch.split(received, sizes), rows, masks, strict=False):
            self._unpack(sender, packet, row, mask)
        return rows, masks

    def _uses_indices(self, node: int) -> bool:
        return bool(self._position_bytes[node] == self._counts[node] * _INDEX.itemsize)

    def _pack(self, k: int) -> Iterator[Tensor]:
        """The positions and the values of hosted row k, as bytes on the CPU."""
        mask = self.mask[k].cpu().numpy()
        if not mask.any():
            yield torch.empty(0, dtype=torch.uint8, device="cpu")
            return
        if self._uses_indices(self._world.hosted[k]):
            yield torch.from_numpy(np.flatnonzero(mask).astype(_INDEX).view(np.uint8))
        else:
            yield torch.from_numpy(np.packbits(mask))
        yield _get_wire_values(self._entries[k]).cpu().view(torch.uint8)

    def _unpack(self, sender: int, packet: Tensor, row: Tensor, mask: Tensor) -> None:
        """Writes a packet to a row of zeros and to its empty mask."""
        if not self._counts[sender]:
            return
        boundary = int(self._position_bytes[sender])
        encoded = packet[:boundary].numpy().copy()
        positions = encoded.view(_INDEX) if self._uses_indices(sender) else np.flatnonzero(np.unpackbits(encoded))
        indices = torch.from_numpy(positions.astype(np.int64)).to(row.device)
        values = packet[boundary:].to(row.device, copy=True)
        if self._compression is not None and self._is_packed[sender]:
            row[indices] = self._compression.decode_entries(values, row[: len(indices)])
        else:
            row[indices] = values.view(row.dtype)
        mask[indices] = True


Message = Tensor | Compressed | Sparse
"""What the hosted nodes send in one exchange."""


def _get_wire_values(entries: Compressed) -> Tensor:
    """What travels of one node's entries: the compressor's payload if it is packed, otherwise the numbers."""
    return entries.rows[0] if entries.packed is None else entries.packed.data[0]
