"""The order and the times in which results reach an asynchronous server; identical on every rank.

A client's trip begins when the server sends it a model, at time s:

    r_i = max(s, u) + m_si          the download; u: the time until which earlier downloads occupy the server's link
    a_i = r_i + k c_i + m_is        k batches, and the upload
    s  <- max(a_i, s + b / d)       for the smallest a_i; b bytes take b / d on the server's link

So clients delay each other only through the server's link. For c and m, see :mod:`gossipsim.network.clock`.

Without a clock, all trips take independent exponential times with the mean 1. Each client at work is then equally
likely to be the next.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossipsim.network.clock import Clock, Ids, Mask, Seconds

Uniform = Callable[[str, int], NDArray[np.float64]]
"""A purpose and an index -> a random number in [0, 1) for each node, (N,)."""

ROUNDING = 1e-12
"""Relative difference up to which sums are equal. Three trips of 0.1 s must tie with one of 0.3 s."""


class Arrivals:
    """The trips of N clients.

    Attributes:
        count: Arrivals so far.
        time: Time of the latest arrival.
        working: Mask (N,) of the clients that have been sent a model, and whose result has not arrived.
        is_active: Whether the server has begun to wait for single clients. Until then, the clock times all messages.
    """

    def __init__(self, nodes: int, clock: Clock | None) -> None:
        self._clock = clock
        self.count = 0
        self.time = 0.0
        self.is_active = False
        self.working: Mask = np.zeros(nodes, dtype=bool)
        self._link_free = 0.0  # when the last download has left the server

        # For each client's latest trip:
        self._sent: Seconds = np.zeros(nodes)
        self._received: Seconds = np.zeros(nodes)
        self._due: Seconds = np.zeros(nodes)  # its arrival if the server's link is free
        self._entering: Seconds = np.zeros(nodes)  # the time of its upload on the server's link
        self._announced = np.zeros(nodes)  # in batches; 0 until the trip has been timed
        self._done = np.zeros(nodes)
        self._nbytes = np.zeros(nodes, dtype=np.int64)  # the announced size of its upload
        self._uploaded = np.zeros(nodes, dtype=np.int64)

    def state_dict(self) -> dict[str, Any]:
        """The state for :meth:`load_state_dict`."""
        names = vars(self).keys() - {"_clock"} if self.is_active else {"working"}
        return {name: getattr(self, name) for name in sorted(names)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`."""
        for name, value in state.items():
            setattr(self, name, value.copy() if isinstance(value, np.ndarray) else value)

    def activate(self) -> None:
        """Takes over the clients at work from the clock, which has timed their downloads."""
        self.is_active = True
        if self._clock is not None:
            self._received = self._clock.seconds.copy()
            self._sent[:] = self._clock.server
            self._clock.seconds = np.minimum(self._clock.seconds, self._clock.server)

    def send(self, clients: Mask, nbytes: int) -> None:
        """Begins new trips of the clients (N,), and cancels their unfinished ones.

        Raises:
            ValueError: A client that has arrived has not done the announced work.
        """
        members = np.flatnonzero(clients)
        self._check_work(members[~self.working[members]])
        self.working[members] = True
        self._announced[members] = 0
        self._done[members] = 0
        self._uploaded[members] = 0
        if self._clock is None or not len(members):
            return
        transfers = self._clock.transfers
        start = max(self._clock.server, self._link_free)
        self._link_free = start + transfers.draw_server_time(len(members) * nbytes)
        server = np.full_like(members, transfers.server)
        downloads = transfers.draw_arrivals(np.full(len(members), start), server, members, nbytes)
        self._sent[members] = self._clock.server
        if self.count == 0:  # the clients may have computed before the first trips
            downloads = np.maximum(downloads, self._received[members])
        self._received[members] = downloads

    def take_next(self, present: Mask, batches: NDArray[np.float64], nbytes: int, uniform: Uniform) -> int:
        """The client among those online (N,) whose result arrives next, ties by the lowest id. Advances the clock.

        Args:
            batches: The work of a trip, for all clients () or for each (N,).
            nbytes: The size of an upload.

        Raises:
            ValueError: No such client is at work, or a trip takes no time.
        """
        candidates = np.flatnonzero(self.working & present)
        if not len(candidates):
            raise ValueError(
                "mix.next_arrival: no client that is online is at work; a client that has arrived idles until "
                "mix.from_server sends it a model"
            )
        changed = np.flatnonzero(self.working & ((self._announced != batches) | (self._nbytes != nbytes)))
        self._announced[changed] = batches[changed] if batches.ndim else batches
        self._nbytes[changed] = nbytes

        clock = self._clock
        if clock is None:
            client = int(candidates[np.argmin(uniform("arrival", self.count)[candidates])])
            self.time += 1 / len(candidates)
        else:
            self._time_trips(clock, changed, nbytes)
            due = self._due[candidates]
            client = int(candidates[np.argmax(due <= due.min() * (1 + ROUNDING))])
            self.time = float(max(self._due[client], clock.server + self._entering[client]))
            clock.arrive(client, self.time, self._announced[client])
        self.working[client] = False
        self.count += 1
        return client

    def _time_trips(self, clock: Clock, members: Ids, nbytes: int) -> None:
        if not len(members):
            return
        computing = clock.draw_work(members, self._announced[members])
        server = np.full_like(members, clock.transfers.server)
        delays, leaving, entering = clock.transfers.draw_times(members, server, nbytes)
        self._due[members] = self._received[members] + computing + delays + np.maximum(leaving, entering)
        self._entering[members] = entering
        is_instant = self._due[members] == self._sent[members]
        if is_instant.any():
            raise ValueError(
                f"mix.next_arrival: a trip of client {members[is_instant][0]} takes no simulated time, so no other "
                "client would ever arrive; set `compute` of the links to the seconds per batch, above 0"
            )

    def count_work(self, batches: NDArray[np.float64]) -> None:
        """Notes a pass of the clients over these batches (N,), whose time is part of their trips. NaN: unknown."""
        self._done += batches

    def upload(self, clients: Mask, nbytes: int) -> tuple[int, int]:
        """Notes a message of each of the clients (N,). Returns the messages and bytes beyond those announced.

        Raises:
            ValueError: A client has not arrived, or has not done the announced work.
        """
        members = np.flatnonzero(clients)
        is_early = self.working[members] | (self._announced[members] == 0)
        if is_early.any():
            raise ValueError(
                f"mix.to_server: the result of client {members[is_early][0]} has not arrived; pass only clients that "
                "mix.next_arrival has returned since their last mix.from_server"
            )
        self._check_work(members)
        first = members[self._uploaded[members] == 0]  # their message takes the place of the announced one
        self._uploaded[members] += nbytes
        return len(members) - len(first), len(members) * nbytes - int(self._nbytes[first].sum())

    def has_other_upload(self, clients: Mask) -> bool:
        """Whether one of the clients (N,) has sent other bytes than were announced, and its time depends on them."""
        if self._clock is None or not self._clock.transfers.limits_bandwidth:
            return False
        uploaded = self._uploaded[clients]
        return bool(((uploaded > 0) & (uploaded != self._nbytes[clients])).any())

    def _check_work(self, members: Ids) -> None:
        for client in members.tolist():
            done = self._done[client]
            announced = self._announced[client]
            if abs(done - announced) > 1e-9:
                raise ValueError(
                    f"client {client} has computed {done:g} batches, but mix.next_arrival has announced local_steps="
                    f"{announced:g} for it; pass the number of its gradients and losses as local_steps, and compute "
                    "them within `with nodes.only(client, events=True)`"
                )
