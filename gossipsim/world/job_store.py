"""The key-value store of a torchrun job, in which its ranks meet before they have a process group.

Connecting a group takes some 25 round trips. The few values that ranks compare before a run therefore pass through
the store, which also waits longer for a rank that is still loading its data.
"""

from __future__ import annotations

import atexit
import itertools
import json
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import Store
from torch.distributed.rendezvous import rendezvous

from gossipsim.world.processes import supervised_by_parent
from gossipsim.world.timeout import ProgressWatch, name_ranks
from gossipsim.world.transport import PeerLost, read_timeout

STARTUP_SECONDS = 1800.0
"""Minimum timeout for all ranks to start, as in torch. A machine may first have to download its data."""

MAX_VALUE_BYTES = 1 << 22
"""The store refuses requests of twice this size."""

MIN_POLL_SECONDS = 0.001
MAX_POLL_SECONDS = 0.2
"""Seconds between two looks at the store. They grow with the wait."""

NOTICE_SECONDS = 10.0
"""After this time, a waiting rank says whom it waits for. The script may make a collective call on some ranks only."""

_CALL_ON_ALL_RANKS = "every rank must make the same calls of gossipsim, even to train a single node"


def choose_startup_timeout(timeout: float) -> timedelta:
    """The longest wait for ranks that are still starting."""
    return timedelta(seconds=max(timeout, STARTUP_SECONDS))


def watch_progress(store: Store, timeout: float, rank: int, ranks: Sequence[int]) -> ProgressWatch:
    """A watch over the ranks that share this part of a store."""
    return ProgressWatch(timeout, lambda index, amount: store.add(f"watch/{index}", amount), rank, ranks)


def connect_again(store: Store) -> Store:
    """A second connection for a thread, since each serves one request at a time. It outlasts a frozen store."""
    second: Store = store.clone()
    second.set_timeout(timedelta(days=7))
    return second


class JobStore:
    """A rank's connection to the store. Creating it and all methods are collective.

    Attributes:
        attempt: Which start of the ranks by torchrun this is, from 1. It restarts all ranks if one fails.
        token: A random name of the job, equal in all its attempts. torchrun's run ID can be the same for many jobs.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        self._patience = choose_startup_timeout(read_timeout())
        with _announce_long_wait(rank, lambda: "the job's store, or for other ranks to connect to it"):
            store, _, _ = next(rendezvous("env://", rank, size, timeout=self._patience))
        self._store, self.attempt = join_attempt(store, rank, size, self._patience)
        self.token = store.compare_set("gossipsim/token", "", secrets.token_hex(16)).decode()
        self._meetings = itertools.count()
        atexit.register(self._post_exit, os.getpid())

    def meet(self) -> Store:
        """Waits for all ranks, and returns a new, empty part of the store."""
        store = self._open_part()
        self._wait_for_all(store, "arrived")
        return store

    def gather_json(self, value: object) -> list[Any]:
        """A JSON value of every rank, in rank order."""
        store: Any = self._open_part()
        text = json.dumps(value)
        for start in range(0, len(text), MAX_VALUE_BYTES):
            store.append(f"value/{self._rank}", text[start : start + MAX_VALUE_BYTES])
        self._wait_for_all(store, "written")
        texts = store.multi_get([f"value/{rank}" for rank in range(self._size)])
        store.set(f"read/{self._rank}", "")
        if self._rank == 0:  # the store may end with this rank, if the values show an error
            self._wait_for_all(store, "read")
        return [json.loads(text) for text in texts]

    def _open_part(self) -> Store:
        return dist.PrefixStore(f"meeting/{next(self._meetings)}", self._store)  # type: ignore[attr-defined]

    def _wait_for_all(self, store: Store, event: str) -> None:
        """Posts an event, and waits until all ranks have.

        Raises:
            PeerLost: A rank has ended without it.
            TimeoutError: A rank is too late.
        """
        keys = [f"{event}/{rank}" for rank in range(self._size)]
        store.set(keys[self._rank], "")

        def name_missing() -> str:
            return name_ranks([rank for rank, key in enumerate(keys) if not store.check([key])])

        with _announce_long_wait(self._rank, name_missing):
            for waited in _poll(self._patience):
                if store.check(keys):
                    return
                # Most waits are over within a second, and need not pay for a further round trip.
                if waited > 1 and self._store.check(["ended"]):
                    ended = int(self._store.get("ended"))
                    if not store.check([keys[ended]]):
                        raise PeerLost(f"it has ended without this call; {_CALL_ON_ALL_RANKS}", ended)
        raise _describe_late_start(name_missing(), self._patience)

    def _post_exit(self, process: int) -> None:
        if os.getpid() == process:  # forks inherit this handler
            with suppress(RuntimeError):  # the store has ended first
                self._store.set("ended", str(self._rank))


def open_job_store(rank: int, size: int) -> JobStore:
    """The connection of this process. It stays open, since a script can train several times."""
    return _connect(rank, size, os.getpid(), os.environ.get("MASTER_ADDR"), os.environ.get("MASTER_PORT"))


@lru_cache(maxsize=1)
def _connect(rank: int, size: int, *process_and_address: object) -> JobStore:
    return JobStore(rank, size)


def gather_from_job(value: object) -> list[Any]:
    """A JSON value of every rank of a torchrun job, in rank order. Collective."""
    with supervised_by_parent():  # otherwise a waiting rank would outlive torchrun
        return open_job_store(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])).gather_json(value)


def identify_job() -> tuple[str, int]:
    """The token of this torchrun job, and the number of its attempt. Collective."""
    with supervised_by_parent():
        job = open_job_store(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
    return job.token, job.attempt


def _poll(patience: timedelta) -> Iterator[float]:
    """Yields the seconds since its start, with growing pauses, until the patience is used up."""
    start = time.monotonic()
    waited = 0.0
    while waited <= patience.total_seconds():
        yield waited
        time.sleep(min(MAX_POLL_SECONDS, MIN_POLL_SECONDS + waited / 50))
        waited = time.monotonic() - start


@contextmanager
def _announce_long_wait(rank: int, name_awaited: Callable[[], str]) -> Iterator[None]:
    """A context that prints a line once it has lasted :data:`NOTICE_SECONDS`."""

    def announce() -> None:
        sys.stderr.write(f"rank {rank} is waiting for {name_awaited()}; {_CALL_ON_ALL_RANKS}\n")

    timer = threading.Timer(NOTICE_SECONDS, announce)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def _describe_late_start(ranks: str, patience: timedelta) -> TimeoutError:
    return TimeoutError(f"{ranks} did not start within {patience.total_seconds():g} s; see GOSSIPSIM_TIMEOUT")


def _wait_for_key(store: Store, key: str, patience: timedelta) -> None:
    try:
        store.wait([key], patience)
    except dist.DistStoreError as error:
        raise _describe_late_start("some ranks", patience) from error


def join_attempt(store: Store, rank: int, size: int, patience: timedelta) -> tuple[Store, int]:
    """The part of the store for this attempt of a torchrun job, and the number of the attempt, from 1. Collective.

    torchrun keeps its store when it restarts ranks, with the addresses of dead ones. The variable
    TORCHELASTIC_RESTART_COUNT does not identify an attempt: it stays unchanged on a machine that restarts because of
    another one. Therefore each rank announces itself with a random token, and rank 0 answers to that token. Answers to
    dead ranks are never read.

    Raises:
        TimeoutError: A rank has not started in time.
    """
    if rank == 0:
        attempt = store.add("gossipsim/attempts", 1)
        _admit_ranks(store, attempt, set(range(1, size)), patience)
        store.set(f"gossipsim/{attempt}/complete", "")
    else:
        token = secrets.token_hex(16)
        store.set(f"gossipsim/hello/{rank}", token)
        with _announce_long_wait(rank, lambda: "rank 0"):  # which names any further missing ranks
            _wait_for_key(store, f"gossipsim/welcome/{token}", patience)
        attempt = int(store.get(f"gossipsim/welcome/{token}"))
        store.set(f"gossipsim/{attempt}/there/{rank}", "")
        _wait_for_key(store, f"gossipsim/{attempt}/complete", patience)  # gloo's own timeout is shorter
    return dist.PrefixStore(f"gossipsim/{attempt}", store), attempt  # type: ignore[attr-defined]


def _admit_ranks(store: Store, attempt: int, missing: set[int], patience: timedelta) -> None:
    """Sends the number of the attempt to all other ranks, until each has confirmed it."""
    with _announce_long_wait(0, lambda: name_ranks(missing)):
        for _ in _poll(patience):
            for rank in sorted(missing):
                if store.check([f"gossipsim/{attempt}/there/{rank}"]):
                    missing.remove(rank)
                elif store.check([f"gossipsim/hello/{rank}"]):
                    store.set(f"gossipsim/welcome/{store.get(f'gossipsim/hello/{rank}').decode()}", str(attempt))
            if not missing:
                return
    raise _describe_late_start(name_ranks(missing), patience)
