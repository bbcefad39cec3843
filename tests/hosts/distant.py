"""Hosts with a latency between them, on kernels without netem: a thread of this process carries their packets."""

from __future__ import annotations

import fcntl
import heapq
import os
import select
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests import warm
from tests.hosts.hosts import CARD, SUBNET, Hosts, _ip

_TUNSETIFF = 0x400454CA
_BARE_IP_PACKETS = 0x1001


class DistantHosts(Hosts):
    """Hosts whose links have a one-way `latency` in seconds, and a `rate` in bytes per second in each direction."""

    def __init__(self, count: int, latency: float, rate: float) -> None:
        super().__init__(count)
        self._latency = latency
        self._rate = rate
        self._cards: list[int] = []
        self._has_ended = threading.Event()
        self._carrier = threading.Thread(target=self._carry_packets, daemon=True)

    def _connect(self) -> None:
        for host, name in enumerate(self.names):
            _ip("netns", "add", name)
            # A thread of its own, since entering a namespace cannot be undone without a handle to the old one.
            with ThreadPoolExecutor(1) as pool:
                self._cards.append(pool.submit(_create_card, name).result())
            _ip("-n", name, "addr", "add", f"{SUBNET}.{host + 1}/24", "dev", CARD)
            _ip("-n", name, "link", "set", "lo", "up")
            _ip("-n", name, "link", "set", CARD, "mtu", "9000", "txqueuelen", "5000", "up")
            _ip("-n", name, "route", "replace", f"{SUBNET}.0/24", "dev", CARD, "congctl", "cubic")
        self._carrier.start()

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        if self._carrier.is_alive():
            self._carrier.join()
        for card in self._cards:
            os.close(card)
        super().__exit__()

    def _carry_packets(self) -> None:
        """A packet waits for its sender's uplink, travels, and waits for its receiver's downlink."""
        uplinks = dict.fromkeys(self._cards, 0.0)  # busy until then
        downlinks = dict.fromkeys(self._cards, 0.0)
        traveling: list[tuple[float, int, bytes]] = []
        entering: list[tuple[float, int, bytes]] = []
        while not self._has_ended.is_set():
            now = time.monotonic()
            next_event = min((queue[0][0] for queue in (traveling, entering) if queue), default=now + 0.1)
            readable, _, _ = select.select(self._cards, [], [], max(next_event - now, 0))
            now = time.monotonic()
            for card in readable:
                packet = os.read(card, 1 << 16)
                version, host = packet[0] >> 4, packet[19] - 1
                if version == 4 and 0 <= host < len(self._cards):
                    departure = max(uplinks[card], now)
                    uplinks[card] = departure + len(packet) / self._rate
                    heapq.heappush(traveling, (departure + self._latency, self._cards[host], packet))
            while traveling and traveling[0][0] <= now:
                arrival, card, packet = heapq.heappop(traveling)
                downlinks[card] = max(downlinks[card], arrival) + len(packet) / self._rate
                heapq.heappush(entering, (downlinks[card], card, packet))
            while entering and entering[0][0] <= now:
                _, card, packet = heapq.heappop(entering)
                os.write(card, packet)


def _create_card(namespace: str) -> int:
    warm._enter(namespace)
    card = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(card, _TUNSETIFF, struct.pack("16sH", CARD.encode(), _BARE_IP_PACKETS))
    return card
