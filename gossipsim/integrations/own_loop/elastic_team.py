"""A team that continues without the ranks that fail, and admits them again.

The team lives in generations, each with its members and a gloo group of its own. They are agreed on in the job's store:

    size                  the number of ranks, set by the first one
    heartbeat/RANK        written by a thread of the one process that holds this place, with the rank's progress
    GENERATION/called     set by a rank whose exchange has failed, that misses a heartbeat, or that wants to join
    GENERATION/here/RANK  set by each rank that has left the previous generation
    GENERATION/members    set by the first rank that sees no further rank to wait for
    GENERATION/ready/RANK set by each member that has read that list
    GENERATION/watch/     the counters of the members' ProgressWatch
    finished              set by the ranks that close

A rank that sees a call closes its connections, which ends its own waits and those of its peers. Exchanges never use
the store, so training continues without it until the next failure.
"""

from __future__ import annotations

import atexit
import itertools
import json
import os
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from gossipsim.integrations.own_loop.team import (
    SHORT_TIMEOUT,
    Group,
    Progress,
    choose_timeout,
    get_group,
    locate_rank,
    store_errors,
)
from gossipsim.world.group_transport import GroupTransport, connect_gloo
from gossipsim.world.job_store import choose_startup_timeout, connect_again, watch_progress
from gossipsim.world.timeout import ProgressWatch
from gossipsim.world.transport import PeerLost, SingleProcessTransport, Transport

HEARTBEAT_SECONDS = 0.2

POLL_SECONDS = 0.005
"""Seconds between two looks at the store while a rank waits for others."""

MIN_START_SECONDS = 60.0
"""Minimum wait for all ranks at the start. It is short, because the others can begin without a late one."""

MAX_SILENCE_SECONDS = 10.0
"""Seconds without a heartbeat after which a rank counts as dead; a quarter of the timeout if that is less."""

PROBE_SHARE = 0.2
MIN_PROBE_SECONDS = 3 * HEARTBEAT_SECONDS
"""A newcomer listens for a heartbeat in its place for this share of that silence, and at least for these seconds.

The whole silence would be too long: a rank that is restarted at once should be back before the others give it up.
"""


class StoreLost(PeerLost):
    """The job's store does not answer, so the ranks cannot agree on who continues."""


class JobFinished(RuntimeError):
    """The other ranks have finished training, so this one cannot join them."""


class PlaceTaken(RuntimeError):
    """The job's store belongs to another job, or another process runs as this rank."""


class ElasticTeam:
    """The ranks of a job that are alive. :meth:`regroup` connects them, at the start and after every change.

    Args:
        group: Provides the ranks and the store. None: the default group, otherwise the environment.

    Attributes:
        generation: Number of the present generation; -1 before this rank has joined one.
        has_changed: Whether the next generation has been called, so this one cannot communicate any more.

    Raises:
        PlaceTaken: The job in the store has another size, or this rank is alive in it. That job notices nothing.
    """

    _created = 0  # A script can train several times. A restarted script counts in the same way.

    def __init__(self, group: Group | None, device: torch.device) -> None:
        self.rank, self.size = locate_rank(group)
        self.timeout = choose_timeout(group, SHORT_TIMEOUT)
        self._device = device
        prefix = f"gossipsim/team/{ElasticTeam._created}"
        with store_errors():
            self._store: Store = dist.PrefixStore(prefix, _open_store(group, self.timeout))  # type: ignore[attr-defined]
            self._watch_store = connect_again(self._store)
        self.watch = ProgressWatch(self.timeout)
        self.generation, self.members, self.has_changed = -1, [self.rank], False
        self.transport: Transport = SingleProcessTransport(device)
        self.control: Transport = self.transport
        self._heartbeats = _Heartbeats(self._store, self.rank, self.size, min(MAX_SILENCE_SECONDS, self.timeout / 4))
        ElasticTeam._created += 1  # not after a refusal, or a second try would occupy the other job's next training

    def compare_settings(self, settings: str) -> dict[int, str]:
        """The settings of the ranks that have started the job. At the start, it waits for all ranks.

        Raises:
            PeerLost: At most half of the ranks have started.
        """
        keys = {rank: f"settings/{rank}" for rank in range(self.size)}
        deadline = time.monotonic() + max(self.timeout, MIN_START_SECONDS)
        with store_errors():
            if self._read_members(0) is None:
                self._store.set(keys[self.rank], settings)
            while not (self._store.check([*keys.values()]) or self._read_members(0) or time.monotonic() > deadline):
                time.sleep(POLL_SECONDS)
            posted = {rank: self._store.get(key).decode() for rank, key in keys.items() if self._store.check([key])}
        if 2 * len(posted) <= self.size:
            raise PeerLost("it has not started", min(keys.keys() - posted.keys()))
        return posted | {self.rank: settings}

    def regroup(self, cause: PeerLost | None = None) -> None:
        """Leaves the present generation, and connects with all ranks that are alive.

        Args:
            cause: The error of an exchange. After a timeout, ranks that have a heartbeat are not awaited again.

        Raises:
            StoreLost: The store does not answer.
            JobFinished: The other ranks have finished.
            PlaceTaken: This rank was restarted while this process was frozen.
            PeerLost: The other ranks are alive, but do not admit this one within the timeout.
        """
        self._heartbeats.watch(None)
        self._leave_generation()
        outcome: list[tuple[int, list[int], object] | Exception] = []

        def connect() -> None:
            try:
                outcome.append(self._connect(has_timed_out=cause is not None and cause.hopeless))
            except Exception as error:
                outcome.append(error)

        if self._heartbeats.is_answering():  # in a thread, because requests to a frozen store never return
            (thread := threading.Thread(target=connect, name="gossipsim-regroup", daemon=True)).start()
            while thread.is_alive() and self._heartbeats.is_answering():
                thread.join(HEARTBEAT_SECONDS)
        if self._heartbeats.is_replaced:
            raise PlaceTaken(f"another process has joined as rank {self.rank} while this one did not respond")
        result = outcome[0] if outcome else TimeoutError()
        if isinstance(result, dist.DistError | TimeoutError):
            reason = "and the job's store does not answer, so the other ranks cannot agree on who continues"
            raise StoreLost(reason, None if cause is None else cause.peer) from result
        if isinstance(result, Exception):
            raise result

        generation, members, gloo = result
        store = dist.PrefixStore(str(generation), self._watch_store)  # type: ignore[attr-defined]
        self.watch = watch_progress(store, self.timeout, self.rank, members)
        transport = GroupTransport(
            gloo, members.index(self.rank), len(members), self._device, self.watch, names=members
        )
        self.transport, self.control = transport, transport.open_control_channel()
        transport.before_messages = self._heartbeats.hurry
        transport.start_receiving_ahead()
        self.generation, self.members, self.has_changed = generation, members, False
        self.post(Progress())
        self._heartbeats.watch(_Watch(generation, members, self._disconnect))

    def post(self, progress: Progress) -> None:
        self._heartbeats.post(self.generation, progress)

    def read_progress(self) -> list[Progress] | None:
        if self.has_changed:
            raise PeerLost("the members of the job have changed")
        return self._heartbeats.read_progress(self.generation, self.members)

    def close(self) -> None:
        self.watch.close()
        if self._heartbeats.stop():
            with suppress(RuntimeError):
                self._store.set("finished", "")
        with suppress(PeerLost):  # all members have finished
            if self.transport.group is not None:
                self.transport.group.stop_receiving_ahead()
            self.control.close()
        self._leave_generation()  # in case a member was lost in the meantime

    def leave(self) -> None:
        self._heartbeats.stop()
        self._leave_generation()

    def _connect(self, *, has_timed_out: bool) -> tuple[int, list[int], object]:
        """Takes part in forming generations, until this rank is in one. Returns its number, members and gloo group."""
        silence = self._heartbeats.silence
        while True:
            generation = next(k for k in itertools.count(self.generation + 1) if self._read_members(k) is None)
            is_impatient = has_timed_out and generation == self.generation + 1
            members = self._agree_on_members(generation, silence if is_impatient else self.timeout)
            if self.rank in members and self._confirm_members(generation, members):
                store = dist.PrefixStore(str(generation), self._store)  # type: ignore[attr-defined]
                with suppress(PeerLost):  # a member has failed in the meantime
                    gloo = connect_gloo(store, members.index(self.rank), len(members), timedelta(seconds=silence))
                    return generation, members, gloo

    def _agree_on_members(self, generation: int, patience: float) -> list[int]:
        """Waits until each member of the previous generation has arrived or is silent, for at most `patience` s.

        Only such a member can exclude one that is alive. Otherwise, a newcomer could replace the trained model.
        """
        store, ranks = self._store, range(self.size)
        previous = self._read_members(generation - 1) or [rank for rank in ranks if store.check([f"settings/{rank}"])]
        store.set(f"{generation}/here/{self.rank}", "")
        store.set(f"{generation}/called", "")
        deadline = time.monotonic() + patience
        while (members := self._read_members(generation)) is None:
            arrived = [rank for rank in ranks if store.check([f"{generation}/here/{rank}"])]
            awaited = set(previous) - {*arrived, *self._heartbeats.list_silent_ranks()}
            if store.check(["finished"]):
                raise JobFinished(_explain_refusal(store, self.rank, "the other ranks have finished training"))
            if awaited and time.monotonic() < deadline:
                time.sleep(4 * POLL_SECONDS)
            elif awaited and not set(previous) & set(arrived):
                raise PeerLost(f"it has not admitted rank {self.rank} within {patience:g} s", min(awaited))
            else:
                store.compare_set(f"{generation}/members", "", json.dumps(arrived))
        return members

    def _confirm_members(self, generation: int, members: list[int]) -> bool:
        """Whether all members are still there. gloo would find that out too, but with errors in torch's log."""
        keys = {rank: f"{generation}/ready/{rank}" for rank in members}
        self._store.set(keys[self.rank], "")
        deadline = time.monotonic() + self._heartbeats.silence
        while not self._store.check([f"{generation + 1}/called"]) and time.monotonic() < deadline:
            if self._store.check([*keys.values()]):
                return True
            time.sleep(POLL_SECONDS)
        return False

    def _read_members(self, generation: int) -> list[int] | None:
        key = f"{generation}/members"
        return json.loads(self._store.get(key)) if self._store.check([key]) else None

    def _disconnect(self) -> None:
        self.has_changed = True
        if isinstance(self.transport, GroupTransport):
            self.transport.disconnect()

    def _leave_generation(self) -> None:
        self.has_changed = True
        if isinstance(self.transport, GroupTransport):
            self.transport.leave()


def _open_store(group: Group | None, timeout: float) -> Store:
    """The store of a group. That of the default group has no prefix, so a restarted rank finds the same keys."""
    if (parent := get_group(group)) is None:
        return _connect_store(locate_rank(None)[0], timeout)
    store: Any = parent.get_group_store()
    while parent is get_group(None) and hasattr(store, "underlying_store"):
        store = store.underlying_store
    return store  # type: ignore[no-any-return]


def _connect_store(rank: int, timeout: float) -> Store:
    """The store at MASTER_ADDR and MASTER_PORT. Rank 0 hosts it unless another process does."""
    if missing := [name for name in ("MASTER_ADDR", "MASTER_PORT") if name not in os.environ]:
        raise ValueError(f"environment variable {missing[0]} is not set; it locates the store of the job")
    host, port, patience = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), choose_startup_timeout(timeout)
    if rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":  # torch's sign of a separate store
        with suppress(dist.DistNetworkError):  # the port is in use
            _host_store(host, port)
    store: Store = dist.TCPStore(host, port, timeout=patience)  # type: ignore[attr-defined]
    store.set_timeout(timedelta(seconds=timeout))
    return store


@cache
def _host_store(host: str, port: int) -> Store:
    """Serves a store until this process ends. As garbage, it would hang a fork, which lacks its thread."""
    return dist.TCPStore(host, port, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]


def _explain_refusal(store: Any, rank: int, reason: str) -> str:
    """Why a rank cannot join, with the address of the store if it has one."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    if not hasattr(store, "port"):
        return f"rank {rank} cannot join: {reason}. A new job needs its own store"
    return (
        f"rank {rank} cannot join the job at {store.host}, port {store.port}: {reason}. "
        "A new job needs its own port: set MASTER_PORT, or PORT for the launch scripts"
    )


def _claim_place(store: Store, rank: int, size: int, probe_seconds: float) -> str:
    """Writes the first heartbeat of this process, and returns it.

    Raises:
        PlaceTaken: The store has a job of another size, or the rank's heartbeat changes within `probe_seconds`.
    """
    with store_errors():
        job_size = int(store.compare_set("size", "", str(size)))
    if job_size != size:
        raise PlaceTaken(_explain_refusal(store, rank, f"that job has {job_size} ranks, not {size}"))

    key = f"heartbeat/{rank}"
    vacant = json.dumps(_Heartbeat())
    own = json.dumps(_Heartbeat(nonce=secrets.randbits(32)))
    with store_errors():
        last = store.compare_set(key, "", vacant).decode()
        deadline = time.monotonic() + probe_seconds
        while last != vacant and time.monotonic() < deadline and store.get(key).decode() == last:
            time.sleep(HEARTBEAT_SECONDS / 4)
        holder = store.compare_set(key, last, own).decode()  # atomic, so only one of two newcomers gets the place
    if holder != own:
        reason = f"its rank {rank} is still running, and must end before it can be restarted"
        raise PlaceTaken(_explain_refusal(store, rank, reason))
    return own


class _Watch(NamedTuple):
    """A generation to watch, and the function that ends it."""

    generation: int
    members: list[int]
    end: Callable[[], None]


class _Heartbeat(NamedTuple):
    """A sign of life, with a random number that distinguishes it from the last one."""

    generation: int = -1
    position: int = 0
    joins: int = 0
    is_waiting: bool = False
    nonce: int = 0


class _Heartbeats:
    """A thread that writes this rank's heartbeat and reads those of all ranks.

    Attributes:
        silence: Seconds without a heartbeat after which a rank counts as dead.
        is_replaced: Whether another process has taken this rank's place. The thread then ends.
    """

    def __init__(self, store: Store, rank: int, size: int, silence: float) -> None:
        self._rank, self.silence, self._is_given_up = rank, silence, False
        self._keys = [f"heartbeat/{other}" for other in range(size)]
        self._own, self._seen = _Heartbeat(), [_Heartbeat()] * size
        self._silent_for = [0.0] * size
        self._answered_at, self._waited_at = time.monotonic(), 0.0
        self._watch: _Watch | None = None
        self._watch_lock, self._wake, self._is_stopped = threading.Lock(), threading.Event(), False
        with store_errors():
            self._store = connect_again(store)  # the first connection is busy while gloo waits for a rank
        self._written = _claim_place(store, rank, size, max(MIN_PROBE_SECONDS, PROBE_SHARE * silence))
        self.is_replaced = False
        with store_errors():
            for key in self._keys:
                store.compare_set(key, "", json.dumps(_Heartbeat()))
        self._thread = threading.Thread(target=self._run, name="gossipsim-heartbeat", daemon=True)
        self._thread.start()
        atexit.register(self.stop)  # a thread inside of torch would abort the process at its exit

    def post(self, generation: int, progress: Progress) -> None:
        """Sets the progress in the next heartbeat."""
        self._own = _Heartbeat(generation, *progress)

    def hurry(self) -> None:
        """Sends the next heartbeat now if a rank waits for it."""
        if any(heartbeat.is_waiting for heartbeat in self._seen):
            self._wake.set()

    def read_progress(self, generation: int, members: list[int]) -> list[Progress] | None:
        """The last progress of the members within a generation; None if the store does not answer."""
        self._waited_at = time.monotonic()
        self._wake.set()
        if not self.is_answering():
            return None
        seen = [self._seen[rank] for rank in members]
        return [Progress(beat.position, beat.joins) if beat.generation == generation else Progress() for beat in seen]

    def watch(self, watch: _Watch | None) -> None:
        """Ends a generation as soon as the next one is called or a member is silent."""
        with self._watch_lock:
            self._watch = watch

    def list_silent_ranks(self) -> list[int]:
        """The other ranks whose heartbeat has stopped."""
        return [rank for rank, seconds in enumerate(self._silent_for) if seconds > self.silence]

    def is_answering(self) -> bool:
        """Whether the store answers. After a gap it waits once, since this process may have been frozen itself."""
        deadline = time.monotonic() + self.silence / 2
        while self._thread.is_alive() and not self._is_given_up:
            if time.monotonic() < self._answered_at + self.silence:
                return True
            self._is_given_up = time.monotonic() > deadline
            time.sleep(POLL_SECONDS)
        return False

    def stop(self) -> bool:
        """Ends the thread, and returns whether the store has answered until then."""
        atexit.unregister(self.stop)
        was_answering, self._is_stopped = self.is_answering(), True
        self._wake.set()
        self._thread.join(self.silence if was_answering else 0)
        self._watch = None  # its reference to the team would keep the connections to the store open
        return was_answering and not self._thread.is_alive()

    def _run(self) -> None:
        with suppress(RuntimeError):  # the store has gone
            while not self._is_stopped:
                self._wake.clear()
                self._write_heartbeat()
                if self.is_replaced:
                    return
                self._read_heartbeats()
                self._check_generation()
                self._wake.wait(HEARTBEAT_SECONDS)

    def _write_heartbeat(self) -> None:
        is_waiting = time.monotonic() < self._waited_at + 5 * HEARTBEAT_SECONDS
        own = json.dumps(self._own._replace(is_waiting=is_waiting, nonce=secrets.randbits(32)))
        self.is_replaced = self._store.compare_set(self._keys[self._rank], self._written, own).decode() != own
        self._written = own

    def _read_heartbeats(self) -> None:
        seen = [_Heartbeat(*json.loads(entry)) for entry in self._store.multi_get(self._keys)]
        now = time.monotonic()
        elapsed = min(now - self._answered_at, 2 * HEARTBEAT_SECONDS)  # a frozen store makes no rank silent
        for rank, (before, after) in enumerate(zip(self._seen, seen, strict=True)):
            self._silent_for[rank] = self._silent_for[rank] + elapsed if before == after else 0.0
        self._seen, self._answered_at, self._is_given_up = seen, now, False

    def _check_generation(self) -> None:
        if (watch := self._watch) is None:
            return
        is_called = self._store.check([f"{watch.generation + 1}/called"])
        with self._watch_lock:
            if self._watch is watch and (is_called or set(watch.members) & set(self.list_silent_ranks())):
                self._watch = None
                watch.end()
