"""The transport over torch.distributed: gloo for tensors on the CPU, NCCL for tensors on GPUs.

gloo matches the messages of each tag in order, independently of other tags. So one group carries several channels:

    channel  tag  thread               owner               must be drained
    main     0    training             World               before a checkpoint or a result: `finish_background`
    side     1    one per collective   World               likewise, and before the next `begin_collective`
    control  2    training             Team, in own loops  never: each call waits for its messages
    -        3    any                  probes, disconnect  never: nothing is sent
    mail     4    one per peer         ThreadedMailbox     at every pause, by an empty message
    records  5    one per batch        BackgroundRecords   before an evaluation, a checkpoint or a stop: `flush`
    polls    6    training             Polls               at the next poll, and at the end of a run: `finish`

A channel is a shallow copy of the transport. Records and polls receive ahead if they are opened after
`start_receiving_ahead`. Control and mail never do, and all others must be drained before `stop_receiving_ahead`.
Receives that are posted ahead have the channel's tag plus 16. NCCL has no tags, so only the training thread uses it.
"""

from __future__ import annotations

import copy
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import Store

from gossipsim.world.gloo_waits import GlooWaits, Works, to_peer_lost
from gossipsim.world.receives_ahead import HEAD_BYTES, ReceivesAhead
from gossipsim.world.timeout import ProgressWatch
from gossipsim.world.transport import Begin, Messages, Meter, Transfer

_MAIN_TAG, _SIDE_TAG, _CONTROL_TAG, _UNUSED_TAG, _MAIL_TAG = range(5)
_CHANNEL_TAGS = {"records": 5, "polls": 6}

MIN_PIECE_BYTES = 1 << 19
MAX_PIECES = 8
"""A long message is sent in pieces, whose arrival shows progress on a slow link. Each piece adds some overhead."""


class _Message(NamedTuple):
    """A send or a receive that has yet to be posted, and the operations of the transfer that it belongs to."""

    peer: int
    tensor: torch.Tensor
    works: list[tuple[Any, int]]


class _Operation:
    """A send or a receive of a :class:`_SharedGroup`. Its `work` is None once the group has been released."""

    def __init__(self, work: Any) -> None:
        self.work = work

    def wait(self, timeout: timedelta) -> None:
        _require_open(self.work).wait(timeout)


class _SharedGroup:
    """Owns a gloo group and its operations for all channels, so that :meth:`release` frees them at once.

    Each of them keeps threads of gloo alive. If it were left to the garbage collector, a fork could collect it, and
    would hang or crash without these threads.
    """

    def __init__(self, gloo: Any, names: Sequence[int]) -> None:
        self._gloo = gloo
        self._names = names
        self._operations: WeakSet[_Operation] = WeakSet()
        self._lock = threading.Lock()  # each channel may have its own thread

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> _Operation:
        return self._track(_require_open(self._gloo).send(tensors, peer, tag))

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> _Operation:
        return self._track(_require_open(self._gloo).recv(tensors, peer, tag))

    def wait_at_barrier(self) -> None:
        _require_open(self._gloo).barrier().wait()

    def is_connected(self, name: int) -> bool:
        """Whether the connection to a peer is open. gloo shows that only by refusing a new operation."""
        try:
            self.recv([torch.empty(1, device="cpu")], self._names.index(name), _UNUSED_TAG)
        except RuntimeError:
            return False
        return True

    def release(self) -> None:
        self._gloo = None
        with self._lock:
            for operation in self._operations:
                operation.work = None

    def _track(self, work: Any) -> _Operation:
        operation = _Operation(work)
        with self._lock:
            self._operations.add(operation)
        return operation


def _require_open(handle: Any) -> Any:
    """A group or a work of gloo. If it has been released, raises RuntimeError, as gloo does for a closed connection."""
    if handle is None:
        raise RuntimeError("the connection has been closed")
    return handle


class GroupTransport:
    """Moves tensors between the ranks of a group that has been connected.

    Args:
        gloo: A process group, or a backend, that sends tensors on the CPU. No other code may use it.
        device: Device of the rows.
        watch: Watchdog that aborts waits for CPU messages if the job is stuck. It is closed with the transport.
        nccl: A process group of the same ranks for tensors on GPUs. Without one, they are copied through the CPU.
        names: The rank numbers to use in error messages. Default: their ranks in the group.

    Attributes:
        before_messages: Hook that runs before this rank sends or receives anything.
        overlaps_on_gpu: Whether later GPU work may overlap with NCCL transfers.
    """

    def __init__(
        self,
        gloo: Any,
        rank: int,
        size: int,
        device: torch.device,
        watch: ProgressWatch,
        *,
        nccl: dist.ProcessGroup | None = None,
        names: Sequence[int] | None = None,
    ) -> None:
        self.rank, self.size, self.device, self.meter, self.uses_network = rank, size, device, Meter(), size > 1
        self.watch = watch
        self._nccl = nccl
        self._names = names or range(size)
        self._gloo = _SharedGroup(gloo, self._names)
        self._waits = GlooWaits(self._gloo.is_connected)
        self._tag = _MAIN_TAG
        self._ahead: ReceivesAhead | None = None
        self._held_sends: list[_Message] | None = None
        self.before_messages: Callable[[], None] = lambda: None
        self.overlaps_on_gpu = True
        if nccl is not None:  # NCCL needs a collective call first
            run_collective(lambda: dist.all_reduce(torch.zeros(1, device=device), group=nccl))

    @property
    def group(self) -> GroupTransport | None:
        return self if self.uses_network else None

    @property
    def uses_nccl(self) -> bool:
        return self._nccl is not None

    def start_receiving_ahead(self) -> None:
        self._ahead = ReceivesAhead(self._gloo)

    def stop_receiving_ahead(self) -> None:
        if self._ahead is not None:
            works = run_collective(self._ahead.close)
            self._wait([(work, self._names[peer]) for work, peer in works])
            self._ahead = None

    def open_channel(self, purpose: Literal["records", "polls"]) -> GroupTransport:
        channel = copy.copy(self)
        channel._tag = _CHANNEL_TAGS[purpose]
        channel.device = torch.device("cpu")
        channel._nccl = None
        return channel

    def open_control_channel(self) -> GroupTransport:
        """A transport over the same connections, with a separate channel for CPU messages."""
        channel = copy.copy(self)
        channel._tag = _CONTROL_TAG
        channel._ahead = None
        return channel

    def open_mail_channel(self) -> GroupTransport:
        """Like :meth:`open_control_channel`, but only :meth:`disconnect` or a lost peer ends its waits."""
        channel = self.open_control_channel()
        channel._tag = _MAIL_TAG
        channel.watch = ProgressWatch(math.inf)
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
            buffers = [(peer, torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")) for peer, tensor in receives]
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
        transfer = _NcclTransfer(works)
        self.watch.waits_on_gpu = transfer.is_incomplete
        if not self.overlaps_on_gpu:
            transfer.wait()
        return transfer

    @property
    def side_channel(self) -> Begin | None:
        """Like :meth:`begin`, with a separate tag. None on a GPU, since NCCL has no tags."""
        return self._begin_aside if self.device.type == "cpu" else None

    def _begin_aside(self, sends: Messages, receives: Messages) -> Transfer:
        self.before_messages()
        self.meter.add(sum(tensor.nbytes for _, tensor in sends), over_network=True, account="algorithm")
        return self._post_messages(sends, receives, _SIDE_TAG)

    @contextmanager
    def send_together(self) -> Iterator[None]:
        held: list[_Message] = []
        self._held_sends = held
        try:
            yield
        finally:
            self._held_sends = None
        self._post_sends(held, self._tag)

    def _post_messages(self, sends: Messages, receives: Messages, tag: int) -> Transfer:
        works: list[tuple[Any, int]] = []
        for peer, tensor in receives:
            self._receive_over_gloo(_Message(peer, tensor, works), tag)
        outgoing = [_Message(peer, tensor, works) for peer, tensor in sends]
        if tag == self._tag and self._held_sends is not None:
            self._held_sends += outgoing
        else:
            self._post_sends(outgoing, tag)
        if self._ahead is not None:  # last, since no message is waiting for it
            self._ahead.refill([peer for peer, _ in receives], tag)
        return _PendingTransfer(works, self._wait)

    def _post_sends(self, sends: Sequence[_Message], tag: int) -> None:
        """Sends to the next rank first. If all ranks used the same order, messages would queue at one receiver."""
        for message in sorted(sends, key=lambda message: (message.peer - self.rank) % self.size):
            self._send_over_gloo(message, tag)

    def _send_over_gloo(self, message: _Message, tag: int) -> None:
        """Starts to send one message, like `dist.isend`. The peer may have posted a buffer for its head already."""
        name = self._names[message.peer]
        head, *pieces = _split_into_pieces(message.tensor)
        head_group = self._ahead or self._gloo
        try:
            message.works.append((head_group.send([head], message.peer, tag), name))
            for piece in pieces:
                message.works.append((self._gloo.send([piece], message.peer, tag), name))
        except RuntimeError as error:
            raise to_peer_lost(error, name) from error

    def _receive_over_gloo(self, message: _Message, tag: int) -> None:
        """Starts to receive one message, like `dist.irecv`, in the pieces in which it is sent."""
        name = self._names[message.peer]
        head, *pieces = _split_into_pieces(message.tensor)
        head_group = self._ahead or self._gloo
        try:
            message.works.append((head_group.recv([head], message.peer, tag), name))
            for piece in pieces:
                message.works.append((self._gloo.recv([piece], message.peer, tag), name))
        except RuntimeError as error:
            raise to_peer_lost(error, name) from error

    def _wait(self, works: Works) -> None:
        self._waits.wait(works, self.watch, self.disconnect)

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
        self.gather(torch.zeros(1, device="cpu"))
        self.release()

    def leave(self) -> None:
        """Disconnects without waiting for the other ranks."""
        self.disconnect()
        self.release()

    def release(self) -> None:
        """Ends the threads and closes the sockets of all channels. No message may be in transit."""
        self._waits.end_threads()
        self.watch.close()
        self._gloo.release()
        self._nccl = None
        self.before_messages = lambda: None  # its owner has connections to the store

    def disconnect(self) -> None:
        """Closes the connections of gloo, which ends the waits of this rank and of its peers. Any thread may call it.

        gloo's `abort` does not end a wait, but a timeout closes all connections of the group.
        """
        self._waits.is_disconnected = True
        for peer in set(range(self.size)) - {self.rank}:
            with suppress(RuntimeError):
                self._gloo.recv([torch.empty(1, device="cpu")], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))


def _split_into_pieces(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Splits a message into views. The first view fits into a receive that was posted ahead."""
    if tensor.nbytes <= HEAD_BYTES:
        return [tensor]
    content = tensor.detach().view(-1).view(torch.uint8)
    piece_bytes = max(MIN_PIECE_BYTES, tensor.nbytes // MAX_PIECES)
    return [content[:HEAD_BYTES], *torch.split(content[HEAD_BYTES:], piece_bytes)]


@dataclass
class _PendingTransfer:
    """Pending gloo operations."""

    works: Works
    wait_for: Callable[[Works], None]

    def wait(self) -> None:
        self.wait_for(self.works)


@dataclass
class _NcclTransfer:
    """Pending NCCL operations. Only the GPU's stream waits for them, and the process runs ahead."""

    works: list[dist.Work]

    def wait(self) -> None:
        for work in self.works:
            run_collective(work.wait)

    def is_incomplete(self) -> bool:
        return not all(work.is_completed() for work in self.works)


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


def run_collective[T](communicate: Callable[[], T]) -> T:
    """Runs a collective operation, and converts its errors to PeerLost."""
    try:
        return communicate()
    except RuntimeError as error:
        raise to_peer_lost(error) from error


def connect_gloo(store: Store, rank: int, size: int, patience: timedelta) -> object:
    """A gloo group that torch.distributed does not register, so ranks outside of it need not take part. Collective."""
    prefixed = dist.PrefixStore("gloo", store)  # type: ignore[attr-defined]
    return run_collective(lambda: dist.ProcessGroupGloo(prefixed, rank, size, patience))
