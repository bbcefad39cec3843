"""The transport over torch.distributed: gloo for tensors on the CPU, NCCL for those on GPUs."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, TypeVar

import torch
import torch.distributed as dist

from gossipsim.world.receive_ahead import ReceivesAhead
from gossipsim.world.transport import Begin, Messages, Meter, PeerLost, Transfer

T = TypeVar("T")

_MAIN_TAG, _SIDE_TAG, _CONTROL_TAG, _UNUSED_TAG, _MAIL_TAG = range(5)
"""gloo matches the messages of each tag in order, independently of other tags."""

_CHANNEL_TAGS = {"records": 5, "polls": 6, "turns": 7}

_NO_TIMEOUT = timedelta(days=3650)


class GroupTransport:
    """Moves tensors between the ranks of a group that has been connected.

    Args:
        gloo: A process group, or a backend, that sends tensors on the CPU.
        device: Device of the rows.
        timeout: The longest wait for a message on the CPU.
        nccl: A process group of the same ranks for tensors on GPUs. Without one, they are copied through the CPU.
        names: The numbers by which errors call the ranks. Default: their ranks in the group.

    Attributes:
        before_messages: Hook that runs before this rank sends or receives anything.
        overlaps_on_gpu: Whether later work of the GPU may run while NCCL's messages travel.
    """

    def __init__(
        self,
        gloo: Any,
        rank: int,
        size: int,
        device: torch.device,
        timeout: timedelta,
        *,
        nccl: dist.ProcessGroup | None = None,
        names: Sequence[int] | None = None,
    ) -> None:
        self.rank, self.size, self.device, self.meter, self.uses_network = rank, size, device, Meter(), size > 1
        self._gloo, self._nccl, self._timeout, self._names = gloo, nccl, timeout, names or range(size)
        self._tag = _MAIN_TAG
        self._ahead: ReceivesAhead | None = None
        self.before_messages: Callable[[], None] = lambda: None
        self.overlaps_on_gpu = True
        if nccl is not None:  # it needs a collective call first
            run_collective(lambda: dist.all_reduce(torch.zeros(1, device=device), group=nccl))

    @property
    def group(self) -> GroupTransport | None:
        return self if self.uses_network else None

    def start_receiving_ahead(self) -> None:
        self._ahead = ReceivesAhead(self._gloo)

    def stop_receiving_ahead(self) -> None:
        if self._ahead is not None:
            works = run_collective(self._ahead.close)
            _PendingTransfer([(work, self._names[peer]) for work, peer in works], self._timeout).wait()
            self._ahead = None

    def open_channel(self, purpose: Literal["records", "polls", "turns"]) -> GroupTransport:
        channel = copy.copy(self)
        channel._tag = _CHANNEL_TAGS[purpose]
        channel.device = torch.device("cpu")
        return channel

    def open_control_channel(self) -> GroupTransport:
        """A transport over the same connections, whose messages on the CPU never mix with those of this one."""
        channel = copy.copy(self)
        channel._tag = _CONTROL_TAG
        channel._ahead = None
        return channel

    def open_mail_channel(self) -> GroupTransport:
        """Like :meth:`open_control_channel`, but only :meth:`disconnect` or a lost peer ends its waits."""
        channel = self.open_control_channel()
        channel._tag = _MAIL_TAG
        channel._timeout = _NO_TIMEOUT
        return channel

    def begin(self, sends: Messages, receives: Messages) -> Transfer:
        """Starts all operations, receives first, because sending is faster if the receiver is ready.

        Avoids the wrappers `dist.isend` and `dist.irecv`, which cost as much as sending a small row. Only NCCL needs
        them, to combine all operations.
        """
        self.before_messages()
        self.meter.add(sum(tensor.nbytes for _, tensor in sends), over_network=True)
        if not any(tensor.is_cuda for _, tensor in (*sends, *receives)):
            return self._post_messages(sends, receives, self._tag)
        if self._nccl is None:
            buffers = [(peer, torch.empty(tensor.shape, dtype=tensor.dtype)) for peer, tensor in receives]
            # Each copy waits for the GPU, so a row for several peers is copied only once.
            keys = [(tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype) for _, tensor in sends]
            copies = {key: tensor.cpu() for key, (_, tensor) in dict(zip(keys, sends, strict=True)).items()}
            staged = [(peer, copies[key]) for key, (peer, _) in zip(keys, sends, strict=True)]
            return _StagedTransfer(self._post_messages(staged, buffers, self._tag), receives, buffers)
        operations = [
            dist.P2POp(operation, tensor, dist.get_global_rank(self._nccl, peer), self._nccl)
            for operation, messages in ((dist.irecv, receives), (dist.isend, sends))
            for peer, tensor in messages
        ]
        with torch.cuda.device(self.device):  # NCCL can hang otherwise, and a script for DDP need not have set it
            works = run_collective(lambda: dist.batch_isend_irecv(operations))
        transfer = _PendingTransfer([(work, None) for work in works])
        if not self.overlaps_on_gpu:
            transfer.wait()
        return transfer

    @property
    def side_channel(self) -> Begin | None:
        """Messages with another tag. NCCL has no tags."""
        return self._begin_aside if self.device.type == "cpu" else None

    def _begin_aside(self, sends: Messages, receives: Messages) -> Transfer:
        self.before_messages()
        self.meter.add(sum(tensor.nbytes for _, tensor in sends), over_network=True, account="algorithm")
        return self._post_messages(sends, receives, _SIDE_TAG)

    def _post_messages(self, sends: Messages, receives: Messages, tag: int) -> Transfer:
        works: list[tuple[dist.Work, int | None]] = []
        gloo: Any = self._ahead or self._gloo
        for post, messages in ((gloo.recv, receives), (gloo.send, sends)):
            for peer, tensor in messages:
                try:
                    works.append((post([tensor], peer, tag), self._names[peer]))
                except RuntimeError as error:
                    raise _to_peer_lost(error, self._names[peer]) from error
        return _PendingTransfer(works, self._timeout)

    def lend(self, sends: Messages, announced: Sequence[tuple[int, int]]) -> None:
        return None

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        if tensor.is_cuda and (nccl := self._nccl) is not None:
            self.before_messages()
            self.meter.add(tensor.nbytes * (self.size - 1) * (self.rank == source), over_network=True)
            run_collective(lambda: dist.broadcast(tensor, dist.get_global_rank(nccl, source), group=nccl))
            return
        # a tree like in gloo, but with single messages, so that errors can name the lost rank
        position = (self.rank - source) % self.size
        reached = 1 << position.bit_length()
        if position:
            self.begin([], [((position - reached // 2 + source) % self.size, tensor)]).wait()
        children = [position + (reached << k) for k in range(self.size.bit_length())]
        self.begin([((child + source) % self.size, tensor) for child in children if child < self.size], []).wait()

    def gather(self, tensor: torch.Tensor) -> torch.Tensor:
        gathered, local = tensor.new_empty(self.size, *tensor.shape), tensor.contiguous()
        if tensor.is_cuda and self._nccl is not None:
            self.before_messages()
            self.meter.add(tensor.nbytes * (self.size - 1), over_network=True)
            run_collective(lambda: dist.all_gather(list(gathered), local, group=self._nccl))
            return gathered
        gathered[self.rank] = local
        others = [rank for rank in range(self.size) if rank != self.rank]
        # single messages, so that errors can name the lost rank, which gloo's all_gather cannot
        self.begin([(rank, local) for rank in others], [(rank, gathered[rank]) for rank in others]).wait()
        return gathered

    def close(self) -> None:
        self.gather(torch.zeros(1))

    def disconnect(self) -> None:
        """Closes the connections of gloo, which ends the waits of this rank and of its peers. Any thread may call it.

        gloo's `abort` does not end a wait, but a timeout closes all connections of the group.
        """
        for peer in set(range(self.size)) - {self.rank}:
            with suppress(RuntimeError):
                self._gloo.recv([torch.empty(1)], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))


@dataclass
class _PendingTransfer:
    """Pending operations of a process group, each with its peer.

    With NCCL, only the GPU's stream waits, and the process runs ahead. torch's watchdog ends it after a timeout.
    """

    works: list[tuple[dist.Work, int | None]]
    timeout: timedelta | None = None

    def wait(self) -> None:
        for work, peer in self.works:
            try:
                work.wait() if self.timeout is None else work.wait(self.timeout)
            except RuntimeError as error:
                raise _to_peer_lost(error, peer) from error


@dataclass
class _StagedTransfer:
    """Messages for a GPU, which arrive in buffers on the CPU."""

    transfer: Transfer
    receives: Messages
    buffers: Messages

    def wait(self) -> None:
        self.transfer.wait()
        for (_, tensor), (_, buffer) in zip(self.receives, self.buffers, strict=True):
            tensor.copy_(buffer)


def run_collective(communicate: Callable[[], T]) -> T:
    """Runs a collective operation, and converts its errors to PeerLost."""
    try:
        return communicate()
    except RuntimeError as error:
        raise _to_peer_lost(error) from error


def _to_peer_lost(error: RuntimeError, peer: int | None = None) -> PeerLost:
    """Converts torch's RuntimeError, which means that a peer is gone or unreachable."""
    reason = re.sub(r"^\[\S+\] ", "", str(error).splitlines()[0])  # gloo prepends its source line
    has_timed_out = bool(re.search("im(ed|ing) out", reason))
    return PeerLost(reason.partition(". ")[0], peer, has_timed_out=has_timed_out)
