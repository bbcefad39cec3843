"""The vote by which ranks that train at their own pace stop after the same step.

A signal only sets a flag. A rank that has the flag, or sees that another one has it, posts each step that it completes
in the job's store. It trains on, since others may need its messages. Once all ranks post, the one that is furthest
ahead waits for the others. The first proposal for a step is its verdict, so all ranks get the same one.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntFlag

import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from gossipsim.integrations.own_loop.team import (
    FixedTeam,
    Team,
    choose_timeout,
    get_group,
    locate_rank,
    store_errors,
)
from gossipsim.world.job_store import choose_startup_timeout, join_attempt

MAX_VOTE_SECONDS = 10.0
"""After that, a waiting rank takes another step, and waits again. Schedulers usually allow 30 s."""

POLL_SECONDS = 0.02
"""Seconds between the requests of a waiting rank to the store."""

LISTEN_SECONDS = 1.0
"""Seconds between the requests by which a rank without a signal learns that another one has had one."""

Position = tuple[float, ...]
"""A point between two batches, such as (step,). All ranks pass the same ones, in ascending order."""


class Reason(IntFlag):
    """Why ranks stop."""

    NONE = 0
    SIGNAL = 1
    REQUEUE = 2  # the framework submits the job again
    TIME_LIMIT = 4


class StopVote:
    """A vote among all ranks of the job. Creating it is collective, unless the team has all of them."""

    def __init__(self, team: Team | None = None) -> None:
        self._rank, self._size = locate_rank(None)
        self._requested = Reason.NONE
        self._decided = Reason.NONE
        self._position: Position | None = None  # the last one that this rank has posted in the present vote
        self._listened_at = time.monotonic()
        self._store: Store
        if self._size == 1:
            self._store = dist.HashStore()  # type: ignore[attr-defined]
        elif isinstance(team, FixedTeam) and team.size == self._size:
            self._store = team.store
        else:
            patience = choose_startup_timeout(choose_timeout(None))
            group = get_group(None)
            assert group is not None
            with store_errors():
                self._store, _ = join_attempt(group.get_group_store(), self._rank, self._size, patience)
        self._open_next_vote()

    def request(self, reason: Reason) -> None:
        """Sets a flag, so a signal handler may call it. Each reason is decided only once."""
        self._requested |= reason

    def is_open(self) -> bool:
        """Whether any rank is known to have a request. If this rank has one, the others learn of it."""
        if self._position is not None:
            return True
        with store_errors():
            if self._requested & ~self._decided:
                self._store.set("open", "")
                return True
            if time.monotonic() < self._listened_at + LISTEN_SECONDS:
                return False
            self._listened_at = time.monotonic()
            return self._store.check(["open"])

    def decide(self, position: Position) -> Reason:
        """The reasons for which all ranks stop at this position. `Reason.NONE`: they all continue."""
        if not self.is_open():
            return Reason.NONE
        self._position = position
        key = f"verdict/{position}"
        with store_errors():
            self._post(position)
            proposal = self._await_ranks(position, key)
            verdict = Reason(int(self._store.compare_set(key, "", str(proposal.value))))
        if verdict:
            self._decided |= verdict
            self._open_next_vote()
        return verdict

    @contextmanager
    def abstain(self) -> Iterator[None]:
        """A context in which no rank waits for this one, because it waits for them in another call."""
        if self._position is None:
            yield
            return
        with store_errors():
            self._post((math.inf,))
        yield
        with store_errors():
            self._post(self._position)

    def _open_next_vote(self) -> None:
        self._store = dist.PrefixStore("vote", self._store)  # type: ignore[attr-defined]
        self._position = None

    def _post(self, position: Position) -> None:
        self._store.set(f"ballot/{self._rank}", json.dumps([position, self._requested & ~self._decided]))

    def _await_ranks(self, position: Position, verdict_key: str) -> Reason:
        """This rank's proposal: the reasons of all ranks, if they all reach its position."""
        keys = [f"ballot/{rank}" for rank in range(self._size)]
        if not self._store.check(keys):
            return Reason.NONE
        deadline = time.monotonic() + MAX_VOTE_SECONDS
        while time.monotonic() < deadline and not self._store.check([verdict_key]):
            positions = set()
            reasons = Reason.NONE
            for ballot in self._store.multi_get(keys):
                other_position, other_reasons = json.loads(ballot)
                positions.add(tuple(other_position))
                reasons |= other_reasons
            if max(positions) > position:
                break
            if positions == {position}:
                return reasons
            time.sleep(POLL_SECONDS)
        return Reason.NONE
