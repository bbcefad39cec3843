"""Small jobs on forked ranks or on threads, and a free port for them."""

from __future__ import annotations

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from gossipsim.world.group_transport import GroupTransport, connect_gloo
from gossipsim.world.job_store import watch_progress
from gossipsim.world.launcher import Ranks, wait_for_ranks
from gossipsim.world.transport import Transport


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def on_gloo(size, function, seconds=20):
    """The results of `function(transport)` on ranks that are threads."""
    store = dist.HashStore()

    def connect(rank):
        gloo = connect_gloo(store, rank, size, timedelta(seconds=20))
        return GroupTransport(gloo, rank, size, torch.device("cpu"), watch_progress(store, seconds, rank, range(size)))

    with ThreadPoolExecutor(size) as pool:
        transports = list(pool.map(connect, range(size)))
        try:
            return list(pool.map(function, transports))
        finally:
            for transport in transports:
                transport.leave()


def on_ranks(size: int, work: Callable[[Transport], Any]) -> list[Any]:
    """The JSON-able results of `work(transport)` on `size` forked ranks, in rank order."""
    return results_of(Ranks(size, lambda transport, emit, _: emit({"rank": transport.rank, "result": work(transport)})))


def results_of(ranks: Ranks) -> list[Any]:
    """What ranks that emit a `rank` and a `result` each have found, in rank order."""
    ranks.begin(None)
    messages: list[dict[str, Any]] = []
    while ranks.busy:
        wait_for_ranks([ranks], 0.1)
        messages += ranks.poll()
    ranks.stop()
    assert ranks.failure is None, ranks.failure
    return [message["result"] for message in sorted(messages, key=lambda message: message["rank"])]
