"""How all ranks learn, after the same round, what only one of them knows: a signal, or the time on rank 0's clock.

Every few rounds, each rank sends its answer to all others. On a network, the answers are read only at the next poll.
They have long arrived by then, so no rank waits for them. A request that comes after the last poll of a run is left
to the executor, which stops between two runs.
"""

from __future__ import annotations

import time
from typing import NamedTuple

import torch

from gossipsim.world import Transport
from gossipsim.world.stopping import is_stop_requested, read_job_stop_timeout
from gossipsim.world.transport import Transfer

POLL_SECONDS = 0.2
NETWORK_POLL_SECONDS = 0.5
"""Approximate time between two polls. On a network, it must exceed the latency."""

MAX_POLL_ROUNDS = 200
"""Maximum number of rounds between two polls."""

LIGHT_POLL_ROUNDS, LIGHT_POLL_SECONDS = 25, 2.0
"""With light monitoring, polls are at least this many rounds apart, unless these take longer than this time."""

LONG_ROUND_SHARE = 0.4
"""If a round takes more than this share of the time for a stop, the answers are read at once. Two would not fit."""


class Answer(NamedTuple):
    """What the ranks have agreed on. Any rank can request a stop; the other fields are rank 0's.

    Attributes:
        is_due: Whether a checkpoint is due by time.
        rounds: The number of rounds until the next poll.
        is_urgent: Whether the answers of the next poll are to be read at once.
    """

    stops: int = False
    is_due: int = False
    rounds: int = 1
    is_urgent: int = False


class Polls:
    """The polls of one run, from a round on. Its methods are collective.

    Attributes:
        next_round: The round after which to call :meth:`ask`.
    """

    def __init__(self, transport: Transport, first_round: int, *, light: bool) -> None:
        self._transport = transport
        self._channel = None if transport.group is None else transport.group.open_channel("polls")
        self._light = light
        self._in_transit: tuple[Transfer, torch.Tensor] | None = None
        self._polled_at = time.monotonic()
        self._polled_round = first_round
        self.next_round = first_round
        self._latest = Answer(is_urgent=True)  # the ranks do not know yet how long a round is
        self._long_round_seconds = LONG_ROUND_SHARE * read_job_stop_timeout()

    def ask(self, round_: int, *, is_due: bool) -> Answer:
        """Sends this rank's answer, and returns the newest common one."""
        own = self._make_answer(round_, is_due=is_due)
        if self._channel is None:
            answer = _combine(self._transport.gather(torch.tensor(own)))
        else:
            answer = self.finish()
            if answer.is_due:  # that checkpoint follows now
                own = own._replace(is_due=False)
            self._send(self._channel, own)
            if answer.is_urgent:
                newer = self.finish()
                answer = newer._replace(is_due=answer.is_due or newer.is_due)
        self._latest = answer
        self.next_round = round_ + answer.rounds
        return answer

    def finish(self) -> Answer:
        """Waits for the answers that are in transit, if there are any."""
        if self._in_transit is None:
            return self._latest._replace(is_due=False)
        transfer, answers = self._in_transit
        self._in_transit = None
        transfer.wait()
        return _combine(answers)

    def _send(self, channel: Transport, own: Answer) -> None:
        answers = torch.tensor([own] * channel.size, dtype=torch.int16)
        others = [rank for rank in range(channel.size) if rank != channel.rank]
        sends = [(rank, answers[channel.rank]) for rank in others]
        self._in_transit = channel.begin(sends, [(rank, answers[rank]) for rank in others]), answers

    def _make_answer(self, round_: int, *, is_due: bool) -> Answer:
        now = time.monotonic()
        round_seconds = max(now - self._polled_at, 1e-9) / max(round_ - self._polled_round, 1)
        self._polled_round = round_
        self._polled_at = now

        interval = POLL_SECONDS if self._channel is None else NETWORK_POLL_SECONDS
        rounds = min(MAX_POLL_ROUNDS, interval / round_seconds)
        if self._light:
            rounds = max(rounds, min(LIGHT_POLL_ROUNDS, LIGHT_POLL_SECONDS / round_seconds))
        is_urgent = round_seconds > self._long_round_seconds
        return Answer(is_stop_requested(), is_due, max(1, int(rounds)), is_urgent)


def _combine(by_rank: torch.Tensor) -> Answer:
    answers = [Answer(*row) for row in by_rank.tolist()]
    return answers[0]._replace(stops=any(answer.stops for answer in answers))
