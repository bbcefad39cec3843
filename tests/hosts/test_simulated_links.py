"""Simulated seconds against real ones: rows over TCP between network namespaces whose links are throttled."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from gossipsim.network import Clock, Collective, Links, MetropolisHastings, ring
from tests.hosts.hosts import SUBNET, Hosts, obstacle

pytestmark = pytest.mark.skipif(obstacle() is not None, reason=str(obstacle()))

NODES, BYTES, WIDTH, ROUNDS = 6, 800_000, 2e6, 2
TOLERANCE = 0.15


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Hosts(NODES) as connected:
        connected.limit(WIDTH)
        yield connected


def time_round(hosts: Hosts, pattern: str) -> float:
    """Seconds of a round in which the hosts exchange rows; see `exchange.py`."""
    program = [sys.executable, "-S", str(Path(__file__).with_name("exchange.py")), SUBNET]
    settings = [str(NODES), pattern, str(BYTES), str(ROUNDS)]
    jobs = [
        subprocess.Popen(["ip", "netns", "exec", name, *program, str(node), *settings], stdout=subprocess.PIPE)
        for node, name in enumerate(hosts.names)
    ]
    try:
        return max(float(job.communicate(timeout=120)[0]) for job in jobs)
    finally:
        for job in jobs:
            if job.poll() is None:
                job.kill()
                job.wait()


def clock(nodes: int) -> Clock:
    made = Links(uplink=WIDTH).clock(nodes, 0)
    assert made is not None
    return made


def gossip() -> float:
    timer = clock(NODES)
    timer.exchange(MetropolisHastings()(ring(NODES)), BYTES)
    return timer.now


def average(collective: Collective | None) -> float:
    nodes = NODES - 1 if collective == "server" else NODES  # the last one is the server
    timer = clock(nodes)
    timer.meet(np.ones(nodes, dtype=bool), BYTES, collective)
    return timer.now


@pytest.mark.slow(only=["gossip", "server"])
@pytest.mark.parametrize("pattern", ["gossip", "all to all", "ring", "tree", "server"])
def test_a_round_takes_as_long_as_simulated(hosts: Hosts, pattern: str) -> None:
    simulated = {
        "gossip": gossip,
        "all to all": lambda: average(None),
        "ring": lambda: average("ring"),
        "tree": lambda: average("tree"),
        "server": lambda: average("server"),
    }[pattern]()
    for _ in range(4):  # other work on the machine only delays
        real = time_round(hosts, pattern)
        if real <= (1 + TOLERANCE) * simulated:
            break
    print(f"{pattern}: {simulated:.2f} s simulated, {real:.2f} s real")
    assert real == pytest.approx(simulated, rel=TOLERANCE)
