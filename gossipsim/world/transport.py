"""The interface of transports, which move tensors between processes, and the transport of a single process.

A transport knows ranks and tensors, but not nodes; :class:`~gossipsim.world.World` translates between them. This
is the lowest level of communication, and the only one that depends on how the processes are connected:

    SingleProcessTransport   here               one process, nothing to send
    SharedMemoryTransport    shared_memory      processes on one machine
    GroupTransport           group_transport    gloo and NCCL, through torch.distributed
    HybridTransport          rendezvous         shared memory within each machine, a process group between them

The environment variables GOSSIPSIM_TRANSPORT and GOSSIPSIM_TIMEOUT are read here, too.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Literal, Protocol

import torch

from gossipsim.world.gpus import select_gpu

DEFAULT_TIMEOUT = 1800.0
"""Seconds without progress after which a job is stuck, as in torch. GOSSIPSIM_TIMEOUT overrides it; see timeout.py."""

Messages = Sequence[tuple[int, torch.Tensor]]
"""(peer, contiguous tensor) pairs."""

TRANSPORT_NAMES = ("shared", "gloo")
"""Values of GOSSIPSIM_TRANSPORT. "shared" requires shared memory; "gloo" uses neither that nor NCCL."""

STOPPED_MESSAGE = "its process is stopped (SIGSTOP)"
"""The error message for a stopped peer, which would otherwise neither respond nor exit."""

Account = Literal["algorithm", "monitoring"]
"""What bytes were sent for: the exchanges of the strategy, or everything else, such as evaluations."""


class Transport(Protocol):
    """Moves tensors between `size` processes.

    Attributes:
        uses_network: Whether any two processes are connected by a process group. The same on all ranks.
        group: The process group of all ranks if the transport uses the network, otherwise None.
        side_channel: Like :meth:`begin`, for one additional thread whose messages do not mix with the others; or None.
    """

    rank: int
    size: int
    device: torch.device
    meter: Meter
    uses_network: bool

    @property
    def group(self) -> NetworkGroup | None: ...

    @property
    def side_channel(self) -> Begin | None: ...

    def begin(self, sends: Messages, receives: Messages) -> Transfer:
        """Starts to send and receive all messages, and returns without waiting.

        Before the transfer has finished, sent tensors must not change, and received tensors are undefined. Wait for
        transfers in the order in which they were started.
        """

    def lend(self, sends: Messages, announced: Sequence[tuple[int, int]]) -> Loan | None:
        """Like :meth:`begin`, but received messages are not copied.

        Returns None without starting anything if the senders' memory is not accessible to this process.

        Args:
            announced: The received messages as (peer, bytes).
        """

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        """Copies `tensor` from rank `source` to all others, in place."""

    def gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """The equally shaped tensors of all ranks, in rank order, on every rank: (...) -> (size, ...)."""

    def close(self) -> None:
        """Waits for all ranks, then disconnects."""


class NetworkGroup(Protocol):
    """The operations of a process group that hide the latency of a network."""

    def begin(self, sends: Messages, receives: Messages) -> Transfer:
        """:meth:`Transport.begin` without shared memory, which keeps a copy of each message."""

    def send_together(self) -> AbstractContextManager[None]:
        """A context that batches CPU messages and sends them on exit. Do not wait for them inside it."""

    def open_channel(self, purpose: Literal["records", "polls"]) -> Transport:
        """A CPU transport over the same connections. Its messages are kept separate from other channels."""

    def start_receiving_ahead(self) -> None:
        """Posts receives early, so a CPU message costs one latency. Collective, with no message in transit."""

    def stop_receiving_ahead(self) -> None:
        """Ends all open receives. Collective, with no message in transit."""


class Transfer(Protocol):
    """Messages in transit."""

    def wait(self) -> None:
        """Returns when all messages to this process have arrived, and the sent tensors may be overwritten.

        Raises:
            PeerLost: Another process is gone or did not answer in time.
        """


Begin = Callable[[Messages, Messages], Transfer]
"""The signature of :meth:`Transport.begin`."""


class Loan(Protocol):
    """Messages in transit that are read in the senders' memory."""

    def open(self) -> list[int]:
        """Waits for all messages, and returns their addresses in the announced order. Valid until :meth:`close`.

        Raises:
            PeerLost: Another process is gone or did not answer in time.
        """

    def close(self) -> None:
        """Allows the senders to overwrite the messages. Tensors sent by this process may then be overwritten."""


class PeerLost(RuntimeError):
    """An exchange failed because another process is gone: the consequence of a failure, never its cause.

    Attributes:
        peer: The rank that is gone, if known.
        process: Its process ID if it is on this machine, otherwise 0.
        hopeless: Whether that rank will not report its failure itself.
        has_timed_out: Whether the whole job has stopped advancing.
        symptom: The part of the error message that describes that rank.
    """

    def __init__(
        self,
        reason: str,
        peer: int | None = None,
        process: int = 0,
        *,
        hopeless: bool = False,
        has_timed_out: bool = False,
    ) -> None:
        name = "a peer" if peer is None else f"rank {peer}"
        remedy = "; if it only needs more time, raise GOSSIPSIM_TIMEOUT" if has_timed_out else ""
        self.symptom = f"is gone or stuck ({reason}){remedy}"
        super().__init__(f"{name} {self.symptom}")
        self.peer = peer
        self.has_timed_out = has_timed_out
        self.process = process
        self.hopeless = hopeless or has_timed_out or process != 0


class Meter:
    """The bytes that one process has handed to its transport, without the headers of messages.

    Attributes:
        sent: Bytes to other processes, by account.
        over_network: The sent bytes that went through a process group instead of shared memory.
        account: The account of the next messages.
    """

    def __init__(self) -> None:
        self.sent: Counter[Account] = Counter()
        self.over_network: Counter[Account] = Counter()
        self.account: Account = "monitoring"

    def charge(self, account: Account) -> _Charge:
        """A context whose messages are charged to this account. It can be entered again after it has ended."""
        return _Charge(self, account)

    def add(self, nbytes: int, *, over_network: bool, account: Account | None = None) -> None:
        """Counts sent bytes, by default on the current account."""
        account = account or self.account
        self.sent[account] += nbytes
        if over_network:
            self.over_network[account] += nbytes


class _Charge:
    """See :meth:`Meter.charge`. Every round enters one, and a class is cheaper than `contextmanager`."""

    def __init__(self, meter: Meter, account: Account) -> None:
        self._meter = meter
        self._account = account

    def __enter__(self) -> None:
        self._previous = self._meter.account
        self._meter.account = self._account

    def __exit__(self, *_: object) -> None:
        self._meter.account = self._previous


class SingleProcessTransport:
    """The transport of a single process, without peers."""

    rank = 0
    size = 1
    uses_network = False
    group = None
    side_channel = None

    def __init__(self, device: torch.device | str = "cpu") -> None:
        self.device = select_gpu(str(device))
        self.meter = Meter()

    def begin(self, sends: Messages, receives: Messages) -> Transfer:
        assert not sends, "one process has no peers"
        assert not receives, "one process has no peers"
        return JointTransfer()

    def lend(self, sends: Messages, announced: Sequence[tuple[int, int]]) -> None:
        return None

    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        assert source == 0

    def gather(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.unsqueeze(0)

    def close(self) -> None:
        pass


class JointTransfer:
    """Combines several transfers, and waits for them in order."""

    def __init__(self, *parts: Transfer) -> None:
        self._parts = parts

    def wait(self) -> None:
        for part in self._parts:
            part.wait()


def read_timeout(default: float = DEFAULT_TIMEOUT) -> float:
    """The seconds without progress after which a job is stuck.

    Raises:
        ValueError: GOSSIPSIM_TIMEOUT is not a positive number.
    """
    setting = os.environ.get("GOSSIPSIM_TIMEOUT", str(default))
    try:
        seconds = float(setting)
    except ValueError:
        seconds = math.nan  # fails the next check, so all bad values get the same message
    if not 0 < seconds < math.inf:
        raise ValueError(
            f"environment variable GOSSIPSIM_TIMEOUT is {setting!r}; it must be a number of seconds above 0"
        )
    return seconds


def read_requested_transport() -> str | None:
    """The value of GOSSIPSIM_TRANSPORT, one of TRANSPORT_NAMES, or None.

    Raises:
        ValueError: The variable has an unknown value.
    """
    setting = os.environ.get("GOSSIPSIM_TRANSPORT") or None
    if setting is not None and setting not in TRANSPORT_NAMES:
        raise ValueError(
            f"environment variable GOSSIPSIM_TRANSPORT is {setting!r}; "
            f"it must be {' or '.join(TRANSPORT_NAMES)}, or unset"
        )
    return setting


def find_environment_problems() -> list[str]:
    """Error messages for the environment variables of transports."""
    problems = []
    for read in (read_timeout, read_requested_transport):
        try:
            read()
        except ValueError as error:
            problems.append(str(error))
    return problems
