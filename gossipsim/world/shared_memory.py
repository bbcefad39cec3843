"""Messages between processes of one machine, through shared memory.

The memory is an anonymous file, so it disappears with its processes, however they end. Every process has an outbox in
it, where it writes a message once for all receivers, which copy it from there. Two semaphores per directed pair of
processes count the messages sent and copied. Waiting processes sleep, since there can be more processes than cores.

Sending never waits. Instead, the end of a transfer waits until the messages of the previous transfer have been copied,
which bounds the size of the outbox. Direct delivery would wait at least as long, so this adds no deadlocks.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch

from gossipsim.utils.memory_files import create_memory_file
from gossipsim.utils.progress import note_progress
from gossipsim.world.processes import StoppedProcesses, has_ended
from gossipsim.world.timeout import FIRST_STALL, ProgressWatch
from gossipsim.world.transport import STOPPED_MESSAGE, Loan, Messages, Meter, PeerLost, Transfer, read_timeout

PAGE_BYTES = 1 << 16
"""Alignment of mapped memory: a multiple of every page size in use."""

CACHE_LINE_BYTES = 64
"""Alignment of messages: the size of a cache line."""

OUTBOX_BYTES = 1 << 36
"""Address space of one outbox in the file. Only written parts take up memory."""

MAX_IN_FLIGHT = 24
"""Maximum number of uncopied messages from one process to another."""

SEMAPHORE_BYTES = 32
"""Size of `sem_t` on 64-bit Linux, for glibc and musl."""

SENT, COPIED = 0, SEMAPHORE_BYTES
"""Offsets of the two semaphores of a directed pair."""

WAIT_SLICE_SECONDS = 0.1
"""Maximum seconds per system call in a wait: its deadline uses the wall clock, which can change, and peers can die."""


class SharedMemory:
    """The shared file.

    It contains, in this order: its mark, the semaphores and the positions of messages for each pair of processes, the
    process IDs, the peer that each process waits for, the progress counters, and the outboxes.

    Args:
        size: Number of processes.
        file: Descriptor of a file created by another process. Default: create a new one.

    Raises:
        OSError: This system does not support shared memory.
    """

    def __init__(self, size: int, file: int | None = None) -> None:
        self.size = size
        self.semaphores = Semaphores()
        pairs = size * size
        self._words_start = CACHE_LINE_BYTES + 2 * SEMAPHORE_BYTES * pairs
        self._pids_start = 2 * MAX_IN_FLIGHT * pairs
        self._waits_start = self._pids_start + size
        self._counters_start = self._waits_start + size
        words = self._counters_start + FIRST_STALL + size
        self._length = self._words_start + 8 * words
        self._outboxes = -(-self._length // PAGE_BYTES) * PAGE_BYTES
        if file is not None and os.fstat(file).st_size != self._outboxes + size * OUTBOX_BYTES:
            os.close(file)
            raise OSError("the file has a different size")  # accessing memory beyond its end would crash
        self.file = self._create_file() if file is None else file
        self._address = map_file(self.file, 0, self._length)
        self._windows: list[OutboxWindow] = []
        self._words = memoryview((ctypes.c_uint64 * words).from_address(self._address + self._words_start))
        self._words = self._words.cast("B").cast("Q")
        if file is None:
            fresh = self.semaphores.fresh * (2 * pairs)
            ctypes.memmove(self._address + CACHE_LINE_BYTES, fresh, len(fresh))

    def _create_file(self) -> int:
        file = create_memory_file("gossipsim")
        if file is None:
            raise OSError("this system does not support anonymous files in memory")
        try:
            os.truncate(file, self._outboxes + self.size * OUTBOX_BYTES)
        except OSError:
            os.close(file)
            raise
        return file

    @property
    def mark(self) -> int:
        """A number by which processes recognize the file; initially 0."""
        return ctypes.c_uint64.from_address(self._address).value

    @mark.setter
    def mark(self, value: int) -> None:
        ctypes.c_uint64.from_address(self._address).value = value

    def locate_semaphore(self, source: int, target: int, offset: int) -> int:
        """The address of the semaphore SENT or COPIED of messages from `source` to `target`."""
        return self._address + CACHE_LINE_BYTES + 2 * SEMAPHORE_BYTES * (target * self.size + source) + offset

    def write_position(self, source: int, target: int, count: int, start: int, nbytes: int) -> None:
        """Stores where message number `count` from `source` to `target` lies in the sender's outbox."""
        index = 2 * ((target * self.size + source) * MAX_IN_FLIGHT + count % MAX_IN_FLIGHT)
        self._words[index], self._words[index + 1] = start, nbytes

    def read_position(self, source: int, target: int, count: int) -> tuple[int, int]:
        """The position stored by :meth:`write_position`: (start, bytes)."""
        index = 2 * ((target * self.size + source) * MAX_IN_FLIGHT + count % MAX_IN_FLIGHT)
        return self._words[index], self._words[index + 1]

    def join(self, rank: int) -> None:
        """Registers this process."""
        self._words[self._pids_start + rank] = os.getpid()

    def get_pid(self, rank: int) -> int:
        """The ID of a registered process, or 0."""
        return self._words[self._pids_start + rank]

    def has_ended(self, rank: int) -> bool:
        """Whether a registered process has ended."""
        process = self.get_pid(rank)
        return process != 0 and has_ended(process)

    def set_awaited_peer(self, rank: int, peer: int | None) -> None:
        """Stores the peer that a process is waiting for."""
        self._words[self._waits_start + rank] = 0 if peer is None else peer + 1

    def find_culprit(self, rank: int) -> int:
        """The first process that has ended in the chain of waits from `rank`, or else the last one."""
        chain = self.follow_waits(rank)
        return next(filter(self.has_ended, chain), chain[-1])

    def follow_waits(self, rank: int) -> list[int]:
        """`rank`, the process that it waits for, and so on. In a cycle, the last one is a repetition."""
        chain = [rank]
        seen: set[int] = set()
        while rank not in seen and (awaited := self._words[self._waits_start + rank]):
            seen.add(rank)
            rank = awaited - 1
            chain.append(rank)
        return chain

    def add_to_counter(self, index: int, amount: int) -> int:
        """Implements :data:`~gossipsim.world.timeout.SharedCounters`.

        It needs no lock: if several ranks add to a counter, readers only check whether it has changed.
        """
        if amount:
            self._words[self._counters_start + index] += amount
        return self._words[self._counters_start + index]

    def open_outbox(self, rank: int) -> OutboxWindow:
        """A view of the outbox of a process."""
        self._windows.append(OutboxWindow(self.file, self._outboxes + rank * OUTBOX_BYTES))
        return self._windows[-1]

    def close(self) -> None:
        """Releases the memory. Other processes can keep using it."""
        for window in self._windows:
            window.close()
        self._words.release()
        unmap_memory(self._address, self._length)
        os.close(self.file)


class OutboxWindow:
    """The part of an outbox that this process has mapped so far."""

    def __init__(self, file: int, start: int) -> None:
        self._file, self._start, self._length, self._address = file, start, 0, 0

    def address(self, start: int, stop: int) -> int:
        """The address of byte `start`, with all bytes up to `stop` mapped. Valid until the next call."""
        if stop > self._length:
            self.close()
            self._length = max(PAGE_BYTES, 1 << (stop - 1).bit_length())
            self._address = map_file(self._file, self._start, self._length)
        return self._address + start

    def close(self) -> None:
        """Unmaps the outbox."""
        if self._length:
            unmap_memory(self._address, self._length)
        self._length = 0


@dataclass
class _OutboxMessage:
    """A message in the outbox, and the receivers that are not known to have copied it."""

    serial: int
    start: int
    stop: int
    receivers: list[int] = field(default_factory=list)


@dataclass(eq=False)
class _CopyTransfer:
    """A transfer whose messages are copied to the receiver's tensors."""

    transport: SharedMemoryTransport
    receives: Messages
    last: int

    def wait(self) -> None:
        self.transport.finish(self)

    def take(self) -> None:
        """Waits for the messages and copies them."""
        for peer, tensor in self.receives:
            assert tensor.is_contiguous(), "messages are contiguous"
            address = self.transport.await_message(peer, tensor.nbytes)
            ctypes.memmove(tensor.data_ptr(), address, tensor.nbytes)
            self.transport.release_message(peer)


@dataclass(eq=False)
class _Loan:
    """A transfer whose messages are read in place, or copied if a later transfer finishes first."""

    transport: SharedMemoryTransport
    announced: Sequence[tuple[int, int]]
    last: int
    copies: list[torch.Tensor] | None = None

    def open(self) -> list[int]:
        if self.copies is None and self.transport.is_next(self):
            return [self.transport.await_message(peer, nbytes) for peer, nbytes in self.announced]
        assert self.copies is not None
        return [copy.data_ptr() for copy in self.copies]

    def close(self) -> None:
        if self.copies is None:
            for peer, _ in self.announced:
                self.transport.release_message(peer)
            self.transport.end_transfer(self)

    def take(self) -> None:
        self.copies = [torch.empty(nbytes, dtype=torch.uint8) for _, nbytes in self.announced]
        receives = [(peer, copy) for (peer, _), copy in zip(self.announced, self.copies, strict=True)]
        _CopyTransfer(self.transport, receives, 0).take()


class SharedMemoryTransport:
    """The transport of one of the processes that share a :class:`SharedMemory`.

    Args:
        index: Index of this process.
        names: Ranks of the processes in error messages. Default: their indices.
        watch: Watchdog that aborts waits if the job is stuck. Default: a watchdog that sees only this process.
        delay: Extra seconds to wait beyond the watchdog's timeout.
    """

    uses_network = False
    group = None
    side_channel = None

    def __init__(
        self,
        memory: SharedMemory,
        index: int,
        names: Sequence[int] | None = None,
        *,
        watch: ProgressWatch | None = None,
        delay: float = 0.0,
    ) -> None:
        self.rank, self.size = index, memory.size
        self.device, self.meter = torch.device("cpu"), Meter()
        self._memory, self._semaphores = memory, memory.semaphores
        self._names = range(memory.size) if names is None else names
        self.watch = watch or ProgressWatch(read_timeout())
        self._delay = delay
        self._stopped = StoppedProcesses()
        self._outboxes = [memory.open_outbox(rank) for rank in range(memory.size)]
        self._sent, self._copied, self._waiting = ([0] * memory.size for _ in range(3))
        self._messages: deque[_OutboxMessage] = deque()
        self._transfers: deque[_CopyTransfer | _Loan] = deque()
        self._written = self._bound = 0
        memory.join(index)

    def begin(self, sends: Messages, receives: Messages) -> Transfer:
        self._send_all(sends)
        transfer = _CopyTransfer(self, receives, self._written)
        self._transfers.append(transfer)
        return transfer

    def lend(self, sends: Messages, announced: Sequence[tuple[int, int]]) -> Loan:
        self._send_all(sends)
        loan = _Loan(self, announced, self._written)
        self._transfers.append(loan)
        return loan

    def _send_all(self, sends: Messages) -> None:
        while self._messages and self._is_copied(self._messages[0]):
            self._messages.popleft()
        written: dict[tuple[int, int], _OutboxMessage] = {}
        for peer, tensor in sends:
            key = (tensor.data_ptr(), tensor.nbytes)
            if key not in written:
                written[key] = self._write_message(tensor)
            assert self._waiting[peer] < MAX_IN_FLIGHT, (
                f"more than {MAX_IN_FLIGHT} unread messages to rank {self._names[peer]}"
            )
            self._memory.write_position(self.rank, peer, self._sent[peer], written[key].start, tensor.nbytes)
            self._sent[peer] += 1
            self._waiting[peer] += 1
            written[key].receivers.append(peer)
            self._semaphores.post(self._memory.locate_semaphore(self.rank, peer, SENT))
            self.meter.add(tensor.nbytes, over_network=False)

    def finish(self, transfer: _CopyTransfer) -> None:
        """Finishes a transfer, after all earlier ones."""
        while transfer in self._transfers:
            earliest = self._transfers[0]
            earliest.take()
            self.end_transfer(earliest)

    def is_next(self, loan: _Loan) -> bool:
        """Finishes earlier transfers. Returns whether the loan is still open."""
        while loan in self._transfers and (earliest := self._transfers[0]) is not loan:
            earliest.take()
            self.end_transfer(earliest)
        return loan in self._transfers

    def end_transfer(self, earliest: _CopyTransfer | _Loan) -> None:
        """Waits until all receivers have read the messages of the previous transfer."""
        assert self._transfers.popleft() is earliest
        while self._messages and self._messages[0].serial <= self._bound:
            for peer in self._messages.popleft().receivers:
                self._await(self._memory.locate_semaphore(self.rank, peer, COPIED), peer)
                self._waiting[peer] -= 1
        self._bound = earliest.last
        note_progress()

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        if self.rank == source:
            self.begin([(peer, tensor) for peer in range(self.size) if peer != source], []).wait()
        else:
            self.begin([], [(source, tensor)]).wait()

    def gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """Gathers through rank 0, which takes 2 (P - 1) messages instead of P (P - 1)."""
        gathered = tensor.new_empty(self.size, *tensor.shape)
        if self.rank == 0:
            gathered[0] = tensor
            self.begin([], list(enumerate(gathered))[1:]).wait()
        else:
            self.begin([(0, tensor)], []).wait()
        self.broadcast(gathered, 0)
        return gathered

    def close(self) -> None:
        self.gather(torch.zeros(1))

    def _is_copied(self, message: _OutboxMessage) -> bool:
        while message.receivers:
            if not self._semaphores.take(self._memory.locate_semaphore(self.rank, message.receivers[-1], COPIED)):
                return False
            self._waiting[message.receivers.pop()] -= 1
        return True

    def _write_message(self, tensor: torch.Tensor) -> _OutboxMessage:
        """Writes a message to the first gap in the outbox that is large enough."""
        assert tensor.is_contiguous(), "messages are contiguous"
        start, padded_bytes = 0, -(-tensor.nbytes // CACHE_LINE_BYTES) * CACHE_LINE_BYTES
        for message in sorted(self._messages, key=lambda message: message.start):
            if start + padded_bytes <= message.start:
                break
            start = max(start, message.stop)
        if start + padded_bytes > OUTBOX_BYTES:
            raise MemoryError(
                f"a message of {tensor.nbytes} bytes does not fit in {OUTBOX_BYTES} bytes of shared memory"
            )
        if padded_bytes:
            address = self._outboxes[self.rank].address(start, start + padded_bytes)
            ctypes.memmove(address, tensor.data_ptr(), tensor.nbytes)
        self._written += 1
        self._messages.append(_OutboxMessage(self._written, start, start + padded_bytes))
        return self._messages[-1]

    def await_message(self, peer: int, nbytes: int) -> int:
        """Waits for the next message of `peer`, and returns its address."""
        self._await(self._memory.locate_semaphore(peer, self.rank, SENT), peer)
        start, sent = self._memory.read_position(peer, self.rank, self._copied[peer])
        self._copied[peer] += 1
        assert nbytes == sent, f"rank {self._names[peer]} sent {sent} bytes, {nbytes} were expected"
        return self._outboxes[peer].address(start, start + nbytes) if nbytes else 0

    def release_message(self, peer: int) -> None:
        """Allows `peer` to overwrite the message."""
        self._semaphores.post(self._memory.locate_semaphore(peer, self.rank, COPIED))

    def _await(self, semaphore: int, peer: int) -> None:
        if self._semaphores.take(semaphore):
            return
        self._memory.set_awaited_peer(self.rank, peer)
        since = time.monotonic()

        def should_give_up() -> bool:
            is_stuck = self.watch.measure_stall(since) > self.watch.timeout + self._delay
            return is_stuck or self._explain_loss(peer) is not None

        if not self._semaphores.wait(semaphore, should_give_up):
            loss = self._explain_loss(peer)
            reason = loss or self.watch.describe_stall()
            culprit = self._memory.find_culprit(peer)
            raise PeerLost(reason, self._names[culprit], self._memory.get_pid(culprit), has_timed_out=loss is None)
        self._memory.set_awaited_peer(self.rank, None)

    def _explain_loss(self, peer: int) -> str | None:
        """Why a process will not answer, or None.

        Every waiting rank asks this often. With a system call per link of its chain, many ranks would do little else.
        """
        if self._memory.has_ended(peer):
            self._memory.set_awaited_peer(peer, None)  # the chains of other ranks now end there
        last = self._memory.follow_waits(peer)[-1]
        if self._memory.has_ended(last):
            return "its process has ended"
        return STOPPED_MESSAGE if self._stopped.includes(self._memory.get_pid(last)) else None


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class Semaphores:
    """POSIX semaphores in shared memory: a process sleeps until another one posts.

    Raises:
        OSError: This system does not support shared semaphores.
    """

    def __init__(self) -> None:
        if sys.platform != "linux" or sys.maxsize < 2**32:
            raise OSError("semaphores in shared memory need 64-bit Linux")
        brief, blocking = ctypes.PyDLL(None), ctypes.CDLL(None, use_errno=True)  # CDLL releases the GIL
        try:
            self._post, self._try, self._wait = brief.sem_post, brief.sem_trywait, blocking.sem_timedwait
            initialize = blocking.sem_init
        except AttributeError as error:
            raise OSError("the C library has no semaphores") from error
        for function in (self._post, self._try):
            function.argtypes = (ctypes.c_void_p,)
        self._wait.argtypes = (ctypes.c_void_p, ctypes.POINTER(_Timespec))
        initialize.argtypes = (ctypes.c_void_p, ctypes.c_int, ctypes.c_uint)
        fresh = ctypes.create_string_buffer(SEMAPHORE_BYTES)
        shared, value = 1, 0
        if initialize(fresh, shared, value) != 0:
            raise OSError(ctypes.get_errno(), "semaphores cannot be shared")
        self.fresh = fresh.raw
        """The bytes of a semaphore of value 0."""

    def post(self, address: int) -> None:
        """Increments a semaphore, and wakes a waiting process."""
        self._post(address)

    def take(self, address: int) -> bool:
        """Decrements a semaphore if it is positive. Returns whether it was."""
        return bool(self._try(address) == 0)

    def wait(self, address: int, should_give_up: Callable[[], bool]) -> bool:
        """Waits to decrement a semaphore. Returns False if it gives up. Python's signal handlers run meanwhile.

        Args:
            should_give_up: Called from time to time. True ends the wait.
        """
        while True:
            nanoseconds = time.time_ns() + int(WAIT_SLICE_SECONDS * 1e9)
            until = _Timespec(*divmod(nanoseconds, 10**9))
            if self._wait(address, ctypes.byref(until)) == 0:
                return True
            if should_give_up():
                return self.take(address)


def map_file(file: int, start: int, length: int, *, writable: bool = True) -> int:
    """Maps `length` bytes of an open file from `start` on, a multiple of the page size. Returns their address.

    Raises:
        OSError: The mapping failed.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *(ctypes.c_int,) * 3, ctypes.c_int64)
    protection = mmap.PROT_READ | mmap.PROT_WRITE if writable else mmap.PROT_READ
    address = libc.mmap(None, length, protection, mmap.MAP_SHARED, file, start)
    if address is None or address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), f"mmap: {os.strerror(ctypes.get_errno())}")
    return int(address)


def unmap_memory(address: int, length: int) -> None:
    """Unmaps an address range."""
    libc = ctypes.CDLL(None)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    libc.munmap(address, length)
