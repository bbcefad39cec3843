"""The bytes that the processes of a run really send to each other, for timing.jsonl.

`bytes_sent` counts the messages between nodes and is the same for any number of processes. The counters here depend
on the layout: nodes of one process exchange nothing, and records cost bytes too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch

from gossipsim.trainers.monitoring_plan import MonitoringPlan
from gossipsim.world import World

FIELDS = ("algorithm_bytes", "monitoring_bytes", "network_algorithm_bytes", "network_monitoring_bytes")
"""Fields of timing.jsonl. The last two are the parts of the first two that did not go through shared memory."""

RECORD_BYTES = "network_record_bytes"
"""The part of `network_monitoring_bytes` that records cause between the first and the last step."""

MAX_RECORD_SHARE = 0.25
"""Records may cause this share of the bytes over the network without a note."""

MIN_ROUNDS = 10
"""Rounds after which the share of the records is representative of the run."""


class RealTraffic:
    """Counts the bytes of one run, from its creation on and across resumes.

    Attributes:
        plan: Gives :meth:`advise` its remedy; None if there is to be no further note.
        record_bytes: This process's RECORD_BYTES.
    """

    def __init__(self, world: World) -> None:
        self._world, self._meter = world, world.transport.meter
        self.plan: MonitoringPlan | None = None
        self.record_bytes = 0
        self._start = self._read_counters()  # the meter outlives a run
        self._resumed: Mapping[str, int] = {}

    def _read_counters(self) -> list[int]:
        """This process's FIELDS and RECORD_BYTES."""
        sent, network = self._meter.sent, self._meter.over_network
        return [sent["algorithm"], sent["monitoring"], network["algorithm"], network["monitoring"], self.record_bytes]

    @contextmanager
    def count_record_bytes(self) -> Iterator[None]:
        """A context whose monitoring traffic is caused by records."""
        before = self._meter.over_network.get("monitoring", 0)
        yield
        self.record_bytes += self._meter.over_network.get("monitoring", 0) - before

    def sum_over_ranks(self) -> dict[str, int]:
        """FIELDS and RECORD_BYTES so far; empty if the run has only had one process. Collective."""
        if self._world.size == 1:
            return dict(self._resumed)
        counts = [now - start for now, start in zip(self._read_counters(), self._start, strict=True)]
        sums = self._world.all_gather(torch.tensor([counts], dtype=torch.float64), self._world.size).sum(0).tolist()
        names = (*FIELDS, RECORD_BYTES)
        return {name: int(count) + self._resumed.get(name, 0) for name, count in zip(names, sums, strict=True)}

    def resume(self, totals: Mapping[str, int]) -> None:
        """Continues from a result of :meth:`sum_over_ranks`."""
        self._resumed = totals

    def advise(self, totals: Mapping[str, int], step: int) -> str | None:
        """A note if records have caused much of the traffic over the network up to this step; at most once."""
        network = totals.get("network_algorithm_bytes", 0) + totals.get("network_monitoring_bytes", 0)
        if self.plan is None or not step or totals.get(RECORD_BYTES, 0) <= MAX_RECORD_SHARE * network:
            return None
        advice = self.plan.advise(totals.get("algorithm_bytes", 0) * self.plan.total / step)
        if advice is None:
            return None
        self.plan = None
        return f"monitoring has caused {totals[RECORD_BYTES] / network:.0%} of the bytes over the network: {advice}"
