"""The ranks of a script that runs its own training loop: their connection, and how far each of them has come.

A rank that waits for the others must take part in their remaining rounds. Each rank therefore posts its progress in
the job's store before it communicates, and only waiting ranks read it. Training needs no message among all ranks.
"""

from __future__ import annotations

import atexit
import json
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import ClassVar, NamedTuple, Protocol, cast

import torch
import torch.distributed as dist

from gossipsim.integrations.own_loop.mailbox import Mailbox, ThreadedMailbox
from gossipsim.utils.launchers import find_launcher, read_count
from gossipsim.utils.torch_private import read_group_timeout
from gossipsim.world.gpus import select_gpu
from gossipsim.world.group_transport import GroupTransport, connect_gloo
from gossipsim.world.job_store import (
    choose_startup_timeout,
    connect_again,
    join_attempt,
    open_job_store,
    watch_progress,
)
from gossipsim.world.loopback import explain_loopback
from gossipsim.world.process_group import create_torch_group, created_groups, is_gloo_forced
from gossipsim.world.timeout import ProgressWatch
from gossipsim.world.transport import DEFAULT_TIMEOUT, PeerLost, SingleProcessTransport, Transport, read_timeout
from gossipsim.world.world import World

Group = dist.ProcessGroup

SHORT_TIMEOUT = 120.0
"""The default timeout of a script that has chosen not to wait for slow ranks: `on_failure="continue"` or `max_age`."""

MAX_POST_DELAY = 1.0
"""Seconds after which a rank posts its progress even without communicating, so that waiting ranks can follow it."""


class Progress(NamedTuple):
    """How far a rank has come.

    Attributes:
        position: The number of times that it has continued the strategy, which pauses at the same points on all ranks.
        joins: The number of times that it has begun to wait for all ranks.
    """

    position: int = 0
    joins: int = 0


class Team(Protocol):
    """The ranks that train together. The defaults suit ranks that cannot fail.

    Attributes:
        rank: Rank of this process in the job.
        size: Number of ranks of the job.
        watch: Tells whether the members still advance.
        members: The ranks that take part at present, in ascending order. Transports number them from 0.
        transport: Carries the messages of the strategy.
        control: Carries messages between rounds or within one, which never mix with those of the strategy.
    """

    rank: int
    size: int
    watch: ProgressWatch
    members: list[int]
    transport: Transport
    control: Transport

    def compare_settings(self, settings: str) -> dict[int, str]:
        """Shares this rank's settings, and returns those of all ranks that have started."""
        return dict(enumerate(World(self.size, self.control).all_gather_text(settings)))

    def post(self, progress: Progress) -> None:
        """Notes this rank's progress. The others see it once this rank communicates or reads theirs."""

    def read_progress(self) -> list[Progress] | None:
        """The progress of all members; None if the store does not answer.

        Raises:
            PeerLost: A rank is gone.
        """

    def close(self) -> None:
        """Waits for all members, then disconnects."""
        self.control.close()

    def leave(self) -> None:
        """Disconnects without waiting. The other ranks get an error at their next exchange with this one."""
        return


class AsynchronousTeam(Team, Protocol):
    """A team whose ranks need not wait for each other."""

    def open_mailbox(self, header_length: int) -> Mailbox:
        """The mailbox of this rank."""

    def count(self, name: str) -> int:
        """Adds one to a counter that all ranks share, and returns its new value."""


class SingleRank(Team):
    """The team of a script that runs as one process."""

    rank = 0
    size = 1

    def __init__(self, device: torch.device) -> None:
        self.members, self._progress = [0], Progress()
        self.watch = ProgressWatch(DEFAULT_TIMEOUT)
        self.transport: Transport = SingleProcessTransport(device)
        self.control: Transport = self.transport

    def compare_settings(self, settings: str) -> dict[int, str]:
        return {0: settings}

    def post(self, progress: Progress) -> None:
        self._progress = progress

    def read_progress(self) -> list[Progress]:
        return [self._progress]


class FixedTeam(AsynchronousTeam):
    """All ranks of a process group, none of which may fail.

    Messages on the CPU use a gloo group of their own, so the script's backend and pending messages do not matter.
    So do those on GPUs, if all ranks of the job take part.

    Args:
        group: None: the default group, which is initialized from the environment if the script has not done that.

    Attributes:
        store: The part of the job's store that belongs to this team.
        has_latest_closed: Whether the latest team of this process has ended together with all its ranks.
    """

    has_latest_closed: ClassVar[bool] = False

    def __init__(self, group: Group | None, device: torch.device, default_timeout: float = DEFAULT_TIMEOUT) -> None:
        timeout = choose_timeout(group, default_timeout)
        FixedTeam.has_latest_closed = False
        if group is None and not dist.is_initialized():
            rank, size = locate_rank(None)
            create_torch_group(open_job_store(rank, size).meet(), rank, size, select_gpu(str(device)), as_default=True)
            atexit.register(_destroy_default_group)  # until then, the script may use it
        parent = get_group(group)
        assert parent is not None
        self.rank, self.size = locate_rank(parent)
        self.members = list(range(self.size))
        patience = timedelta(seconds=timeout)
        startup = choose_startup_timeout(timeout)
        with store_errors():
            self.store, _ = join_attempt(parent.get_group_store(), self.rank, self.size, startup)
            self.store.set(f"progress/{self.rank}", json.dumps(Progress()))
            has_nccl = device.type == "cuda" and "nccl" in dist.get_backend_config(parent)
            uses_nccl = has_nccl and not is_gloo_forced(self.store, self.rank, self.size)
        nccl = None
        self._own_nccl: Group | None = None
        if uses_nccl:
            nccl = parent
            if self.size == dist.get_world_size():  # all ranks of the job must take part in creating a group
                self._own_nccl = cast(Group, dist.new_group(backend="nccl", timeout=patience, device_id=device))
        with explain_loopback(self.store):
            gloo = connect_gloo(self.store, self.rank, self.size, patience)
        with store_errors():
            self.watch = watch_progress(connect_again(self.store), timeout, self.rank, self.members)
        self._transport = GroupTransport(gloo, self.rank, self.size, device, self.watch, nccl=self._own_nccl or nccl)
        # Otherwise DDP or FSDP use another group of NCCL in every step, and two at once can deadlock.
        self._transport.overlaps_on_gpu = self._own_nccl is not None
        self.transport: Transport = self._transport
        self.control: Transport = self._transport.open_control_channel()
        self._transport.before_messages = self._publish
        self._transport.start_receiving_ahead()
        self._progress = self._published = Progress()
        self._published_at = time.monotonic()
        self._publishing = threading.Lock()

    def post(self, progress: Progress) -> None:
        self._progress = progress
        if time.monotonic() > self._published_at + MAX_POST_DELAY:
            self._publish()

    def read_progress(self) -> list[Progress]:
        self._publish()
        with store_errors():
            if self.store.check(["left"]):
                raise PeerLost("it has left after an error", int(self.store.get("left")))
            entries = self.store.multi_get([f"progress/{rank}" for rank in self.members])
        return [Progress(*json.loads(entry)) for entry in entries]

    def open_mailbox(self, header_length: int) -> Mailbox:
        return ThreadedMailbox(self._transport.open_mail_channel(), header_length, self.watch)

    def count(self, name: str) -> int:
        with store_errors():
            return self.store.add(f"count/{name}", 1)

    def close(self) -> None:
        self.watch.close()  # first, since the store may end with rank 0
        self._transport.stop_receiving_ahead()
        self.control.close()
        if self._own_nccl is not None and dist.is_initialized():
            dist.destroy_process_group(self._own_nccl)
        FixedTeam.has_latest_closed = True

    def leave(self) -> None:
        self._transport.leave()
        with suppress(RuntimeError):  # the store has gone with the rank that failed
            self.store.compare_set("left", "", str(self.rank))

    def _publish(self) -> None:
        with self._publishing:  # the thread of a background exchange could overwrite the progress with an older one
            if (progress := self._progress) != self._published:
                self._published, self._published_at = progress, time.monotonic()
                with store_errors():
                    self.store.set(f"progress/{self.rank}", json.dumps(progress))  # does not wait for an answer


def _destroy_default_group() -> None:
    # If a rank ends alone, as by `sys.exit` after a NaN, NCCL would keep it here until the others time out.
    # Python sets `last_value` for any other exception that ends it.
    if dist.is_initialized() and FixedTeam.has_latest_closed and not hasattr(sys, "last_value"):
        dist.destroy_process_group()


def get_group(group: Group | None) -> Group | None:
    """The given group, otherwise the default group if there is one."""
    return group if group is not None or not dist.is_initialized() else dist.group.WORLD


def locate_rank(group: Group | None) -> tuple[int, int]:
    """This process's rank and the number of ranks: in the group, in the default group, or in the environment.

    Raises:
        ValueError: This process is not a member of the group.
    """
    if (parent := get_group(group)) is None:
        launcher = find_launcher()
        if launcher.name not in ("torchrun", "other"):  # the tasks of srun or mpirun are not connected
            return 0, 1
        return read_count("RANK"), launcher.size
    if not isinstance(parent, Group):
        raise ValueError(f"group must be a process group with this rank as a member, got {parent!r}")
    return parent.rank(), parent.size()


def list_job_ranks(group: Group | None) -> list[int]:
    """The ranks of a group's members in the whole job, in their order in the group."""
    if (parent := get_group(group)) is None:
        return list(range(locate_rank(None)[1]))
    return dist.get_process_group_ranks(parent)


def choose_timeout(group: Group | None, default: float = DEFAULT_TIMEOUT) -> float:
    """The seconds without progress after which a job is stuck: GOSSIPSIM_TIMEOUT, or those of the script's group."""
    parent = get_group(group)
    if parent in created_groups:
        return read_timeout(default)
    return read_timeout(read_group_timeout(parent) or default)


@contextmanager
def store_errors() -> Iterator[None]:
    """A context that converts the errors of a store to PeerLost."""
    try:
        yield
    except PeerLost:
        raise
    except (RuntimeError, TimeoutError) as error:
        raise PeerLost(f"the job's store reports: {str(error).splitlines()[0]}") from error
