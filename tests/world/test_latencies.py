"""With one node per rank, a mean takes two latencies, whatever the ranks, the participants and the rows."""

from concurrent.futures import ThreadPoolExecutor
from itertools import product
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import torch

from gossipsim.world import columns
from gossipsim.world.collectives import Collectives, sum_in_order


class CountingTransport:
    """Connects threads, and counts the messages on the longest chain that leads to this rank."""

    uses_network = True

    def __init__(self, rank, size, wires):
        self.rank, self.size, self.wires = rank, size, wires
        self.latencies = self.sent = 0

    def begin(self, sends, receives):
        for peer, tensor in sends:
            self.sent += tensor.numel()
            self.wires[self.rank, peer].put((self.latencies + 1, tensor.clone()))

        def wait():
            for peer, tensor in receives:
                latencies, message = self.wires[peer, self.rank].get(timeout=20)
                tensor.copy_(message)
                self.latencies = max(self.latencies, latencies)

        return SimpleNamespace(wait=wait)


def add_on_threads(rows, counts, **options):
    """The sums of all ranks, the latencies, and the rows that were sent in all."""
    size = len(counts)
    sum_in_order(rows)  # threads must not compile at once
    wires = {pair: SimpleQueue() for pair in product(range(size), repeat=2)}
    transports = [CountingTransport(rank, size, wires) for rank in range(size)]
    with ThreadPoolExecutor(size) as pool:
        sums = list(
            pool.map(lambda own, X: Collectives(own).sum_rows(X, counts, **options), transports, rows.split(counts))
        )
    return sums, max(own.latencies for own in transports), sum(own.sent for own in transports) / rows.shape[1]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("d", [1, 300, 50_001])
@pytest.mark.parametrize("counts", [[1, 1], [1] * 7, [0, 1, 1, 0, 1], [0, 0, 1, 0, 0]])
def test_sum_takes_two_latencies_and_the_fewest_bytes(counts, d, dtype, monkeypatch):
    monkeypatch.setattr(columns, "MIN_PART_BYTES", 20_000)
    rows = torch.randn(sum(counts), d, generator=torch.Generator().manual_seed(0)).to(dtype)
    sums, latencies, sent = add_on_threads(rows, counts)
    assert all(torch.equal(total, sum(rows.float()).to(dtype)) for total in sums)
    assert latencies <= 2
    assert sent == (sum(counts) - 1) + (len(counts) - 1)


def test_server_gets_short_rows_in_one_latency():
    rows = torch.arange(12.0).view(4, 3)
    sums, latencies, sent = add_on_threads(rows, [1, 1, 0, 1, 1], everywhere=False)
    assert (sums[-1].tolist(), latencies, sent) == ([18, 22, 26], 1, 3)
