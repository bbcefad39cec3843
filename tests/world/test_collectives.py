"""Sums over a network have the bits of a loop over the rows, and send the minimum of bytes."""

import itertools
import time

import numpy as np
import pytest
import torch

from gossipsim.compression import TopK
from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Encoder
from gossipsim.network import Network, ring
from gossipsim.world import World, columns
from tests.world.machines import NAMES, run_job
from tests.world.ranks import on_ranks

D, RANKS = 40_003, 4
ROW_BYTES = 4 * D
PARTICIPANTS = {
    "one row per rank": [1, 1, 1, 1],
    "a surplus rank": [1, 1, 1],
    "two of four": [0, 1, 0, 1],
    "one of four": [1, 0, 0, 0],
    "three rows per rank": [1] * 12,
    "unequal ranks": [1] * 6,
    "some of many": [0, 0, 0, 1, 1, 0, 0, 0, 0, 1, 0, 0],
}


def make_rows(nodes):
    X = torch.randn(nodes, D, generator=torch.Generator().manual_seed(0)) * 10.0 ** (torch.arange(nodes)[:, None] % 5)
    X[:, 0] = -0.0
    return X


def compare_means(transport):
    """For each case: whether both kinds of exchange give the bits of a loop, and the rows that one of them sends."""
    results = {}
    for name, flags in PARTICIPANTS.items():
        world, mask, X = World(len(flags), transport), np.array(flags, dtype=bool), make_rows(len(flags))
        total, *terms = torch.where(torch.from_numpy(mask)[:, None], X, 0.0)
        for term in terms:
            total = total + term
        mix, hosted = Mix(world, Network(len(flags), ring(len(flags)))), X[world.hosted.start : world.hosted.stop]
        before = transport.meter.sent.total()
        means = [mix.mean(hosted, mask)]
        sent = (transport.meter.sent.total() - before) / ROW_BYTES
        wait = mix.begin_through_server(hosted, mask)
        world.all_gather_text("other messages in between")
        expected = (total / mask.sum()).view(torch.int32)
        results[name] = all(torch.equal(mean.view(torch.int32), expected) for mean in [*means, wait()]), sent
    return results


@pytest.mark.slow
def test_all_reduce_over_gloo_is_exact_and_sends_the_minimum(monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    by_rank = on_ranks(RANKS, compare_means)
    for name, flags in PARTICIPANTS.items():
        exact, sent = zip(*(results[name] for results in by_rank), strict=True)
        senders = sum(map(any, np.array_split(flags, RANKS)))
        assert all(exact), name
        assert sum(sent) == pytest.approx((senders - 1) + (RANKS - 1)), name
        assert max(sent) <= 2 or senders < RANKS, name
    assert [results["one row per rank"][1] for results in by_rank] == pytest.approx([1.5] * RANKS, abs=1e-3)


@pytest.mark.slow
def test_all_reduce_is_exact_with_shared_memory_on_each_machine(tmp_path):
    by_rank = run_job(RANKS, compare_means, NAMES["ranks by turns"], tmp_path)
    assert all(exact for results in by_rank for exact, _ in results.values())


def list_inexact_16_bit_means(transport):
    """The kinds of means that differ from a loop in float32, and the rows that a plain mean sends."""
    inexact, weights = [], np.arange(1.0, 7.0)
    for dtype, nodes, d in itertools.product((torch.bfloat16, torch.float16), (3, 6), (100, D)):
        world, everyone, some = World(nodes, transport), np.ones(nodes, dtype=bool), np.arange(nodes) != 1
        X = (20_000 + 5_000 * torch.randn(nodes, d, generator=torch.Generator().manual_seed(0))).to(dtype)
        mix, hosted = Mix(world, Network(nodes, ring(nodes))), X[world.hosted.start : world.hosted.stop]
        shares = torch.from_numpy(weights[:nodes] / weights[:nodes].sum()).float()
        message = Encoder(world).encode(hosted, TopK(1.0), [torch.Size([d])], [torch.Generator()] * len(hosted))
        mean, weighted_mean = sum(X.float()) / nodes, sum(shares[:, None] * X.float())  # float16 would overflow
        cases = {
            "mean": (world.mean(hosted), mean),
            "all-reduce": (mix.average(hosted)[0], mean),
            "masked": (mix.mean(hosted, some), sum(X[some].float()) / (nodes - 1)),
            "weighted": (mix.to_server(hosted, everyone, weights[:nodes]), weighted_mean),
            "payloads": (mix.to_server(message, everyone, weights[:nodes]), weighted_mean),
        }
        for name, (found, expected) in cases.items():
            if found.dtype != dtype or not torch.equal(found, expected.to(dtype)):
                inexact.append(f"{name} of {nodes} x {d} in {dtype}")
    before = transport.meter.sent.total()
    World(3, transport).mean(torch.ones(1, D, dtype=torch.bfloat16))
    return inexact, (transport.meter.sent.total() - before) / (2 * D)


@pytest.mark.slow
def test_means_of_16_bit_rows_are_rounded_once_and_travel_in_16_bits(monkeypatch):
    monkeypatch.setattr(columns, "MIN_PART_BYTES", ROW_BYTES // 2)
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    inexact, sent = zip(*on_ranks(3, list_inexact_16_bit_means), strict=True)
    assert inexact == ([], [], [])
    assert sum(sent) == pytest.approx(4)


def compare_exchanges_in_parts(transport):
    """Whether each exchange has the bits and the traffic of one process, and the rows that it sends."""
    results = []
    for nodes in (3, 7):
        world, X, weights = World(nodes, transport), make_rows(nodes), np.arange(1.0, nodes + 1)
        rows = slice(world.hosted.start, world.hosted.stop)
        alone, mix = Mix(World(nodes), Network(nodes, ring(nodes))), Mix(world, Network(nodes, ring(nodes)))
        hosted = X[rows].clone()
        pairs = [(mix(hosted), alone(X)), (mix.average(hosted, weights), alone.average(X, weights))]
        before = transport.meter.sent.total()
        mix.update(hosted)
        sent = (transport.meter.sent.total() - before) / ROW_BYTES
        pairs.append((hosted, alone(X)))
        is_exact = all(torch.equal(found.view(torch.int32), whole[rows].view(torch.int32)) for found, whole in pairs)
        results.append((is_exact, mix.traffic == alone.traffic, sent))
    return results


@pytest.mark.parametrize("way", ["shared", pytest.param("gloo", marks=pytest.mark.slow)])
def test_rows_that_travel_in_parts_keep_their_bits_and_their_traffic(monkeypatch, way):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", way)
    monkeypatch.setattr(columns, "MIN_PART_BYTES", ROW_BYTES // 5)
    assert on_ranks(3, compare_exchanges_in_parts) == 3 * [2 * [[True, True, 2.0]]]


@pytest.mark.slow
def test_sums_in_parts_are_exact_through_shared_memory(monkeypatch):
    monkeypatch.setattr(columns, "MIN_PART_BYTES", ROW_BYTES // 5)
    assert all(exact for results in on_ranks(RANKS, compare_means) for exact, _ in results.values())


@pytest.mark.slow
def test_abandoned_exchange_does_not_block_later_messages(monkeypatch):
    """A run can end while the messages of an overlapping exchange are on their way."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GOSSIPSIM_TIMEOUT", "20")

    def work(transport):
        world = World(2, transport)
        time.sleep(0.1 * world.rank)
        Mix(world, Network(2, ring(2))).begin(torch.ones(1, D))
        texts = world.all_gather_text(f"rank {world.rank}")
        world.finish_background()
        return texts

    assert on_ranks(2, work) == 2 * [["rank 0", "rank 1"]]


@pytest.mark.slow
def test_exchange_with_a_server_completes_while_the_caller_computes(monkeypatch):
    """Rank 0 does not wait for its result until rank 1 has confirmed its own, which needs both phases of rank 0."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")

    def work(transport):
        world, X = World(2, transport), make_rows(2)
        time.sleep(0.2 * world.rank)
        wait = Mix(world, Network(2, ring(2))).begin_through_server(X[world.rank, None], np.ones(2, dtype=bool))
        if world.rank == 1:
            wait()
        world.all_gather_text("rank 1 has its result")
        return torch.equal(wait(), (X[0] + X[1]) / 2)

    assert on_ranks(2, work) == [True, True]
