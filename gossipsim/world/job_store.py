"""The key-value store of a torchrun job, in which its ranks meet before they have a process group.

Connecting a group takes some 25 round trips. The few values that ranks compare before a run therefore pass through
the store, which also waits longer for a rank that is still loading its data.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import time
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import Store
from torch.distributed.rendezvous import rendezvous

from gossipsim.world.processes import supervised_by_parent
from gossipsim.world.transport import read_timeout
from gossipsim.world.watch import ProgressWatch

STARTUP_SECONDS = 1800.0
"""Minimum timeout for all ranks to start, as in torch. A machine may first have to download its data."""

MAX_VALUE_BYTES = 1 << 22
"""The store refuses requests of twice this size."""

POLL_SECONDS = 0.005
"""Seconds between checks for new ranks."""


def choose_startup_timeout(timeout: float) -> timedelta:
    """The longest wait for ranks that are still starting."""
    return timedelta(seconds=max(timeout, STARTUP_SECONDS))


def watch_progress(store: Store, timeout: float) -> ProgressWatch:
    """A watch over the ranks that share this part of a store."""
    return ProgressWatch(timeout, partial(store.add, "advances"))


def connect_again(store: Store) -> Store:
    """A second connection for a thread, since each serves one request at a time. It outlasts a frozen store."""
    if not hasattr(store, "clone"):  # older versions of torch
        return store
    second: Store = store.clone()
    second.set_timeout(timedelta(days=7))
    return second


class JobStore:
    """A rank's connection to the store. Creating it and all methods are collective.

    Attributes:
        attempt: Which start of the ranks by torchrun this is, from 1. It restarts all ranks if one fails.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        self._patience = choose_startup_timeout(read_timeout())
        store, _, _ = next(rendezvous("env://", rank, size, timeout=self._patience))
        self._store, self.attempt = join_attempt(store, rank, size, self._patience)
        self._meetings = itertools.count()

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
        store.set(f"{event}/{self._rank}", "")
        _wait_for_keys(store, [f"{event}/{rank}" for rank in range(self._size)], self._patience)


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


def _wait_for_keys(store: Store, keys: list[str], patience: timedelta) -> None:
    try:
        store.wait(keys, patience)
    except dist.DistStoreError as error:
        seconds = patience.total_seconds()
        raise TimeoutError(f"not all ranks were ready within {seconds:g} s; see GOSSIPSIM_TIMEOUT") from error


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
        _wait_for_keys(store, [f"gossipsim/welcome/{token}"], patience)
        attempt = int(store.get(f"gossipsim/welcome/{token}"))
        store.set(f"gossipsim/{attempt}/there/{rank}", "")
        _wait_for_keys(store, [f"gossipsim/{attempt}/complete"], patience)  # gloo's own timeout is shorter
    return dist.PrefixStore(f"gossipsim/{attempt}", store), attempt  # type: ignore[attr-defined]


def _admit_ranks(store: Store, attempt: int, missing: set[int], patience: timedelta) -> None:
    """Sends the number of the attempt to all other ranks, until each has confirmed it."""
    deadline = time.monotonic() + patience.total_seconds()
    while missing:
        for rank in sorted(missing):
            if store.check([f"gossipsim/{attempt}/there/{rank}"]):
                missing.remove(rank)
            elif store.check([f"gossipsim/hello/{rank}"]):
                store.set(f"gossipsim/welcome/{store.get(f'gossipsim/hello/{rank}').decode()}", str(attempt))
        if missing and time.monotonic() > deadline:
            seconds = patience.total_seconds()
            raise TimeoutError(f"rank {min(missing)} did not start within {seconds:g} s; see GOSSIPSIM_TIMEOUT")
        time.sleep(POLL_SECONDS)
