"""Rows on real processes: blocks, sums in node order, tables, collections, words and exchanges for several P."""

from __future__ import annotations

import hashlib
import json
from typing import Any
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gossipsim.mixing import Mix
from gossipsim.network import Network, ring, star
from gossipsim.world import World
from gossipsim.world.collectives import blocks
from gossipsim.world.transport import Transport
from gossipsim.world.world import IncomingRows
from tests.world.ranks import on_ranks

NODES, D = 7, 301


def _rows(dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randn(NODES, D, dtype=dtype, generator=torch.Generator().manual_seed(0)) * 10.0 ** torch.arange(
        -3, NODES - 3, dtype=dtype
    ).unsqueeze(1)


def _hosted(world: World, X: torch.Tensor) -> torch.Tensor:
    return X[world.hosted.start : world.hosted.stop].clone()


def _digest(X: torch.Tensor) -> str:
    return hashlib.sha256(X.contiguous().numpy().tobytes()).hexdigest()


@pytest.mark.slow
@given(st.integers(0, 300), st.integers(1, 60))
def test_blocks_are_contiguous_even_and_complete(items: int, size: int) -> None:
    found = blocks(items, size)
    assert len(found) == size
    assert [item for block in found for item in block] == list(range(items))
    lengths = [len(block) for block in found]
    assert lengths == sorted(lengths, reverse=True)
    assert max(lengths) - min(lengths) <= 1


@pytest.mark.slow
def test_a_sum_runs_in_node_order_wherever_the_nodes_live(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    processes = 3
    X = _rows()
    expected = X[0].clone()
    for row in X[1:]:
        expected += row
    assert not torch.equal(expected, X.flip(0).cumsum(0)[-1])  # the order shows in the bits

    def work(transport: Transport) -> list[str]:
        world = World(NODES, transport)
        return [_digest(world.sum(_hosted(world, X))), _digest(world.mean(_hosted(world, X)))]

    assert on_ranks(processes, work) == [[_digest(expected), _digest(expected / NODES)]] * processes


@pytest.mark.slow
def test_collectives_move_records_rows_and_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "shared")
    processes = 2
    X, values = _rows(), torch.arange(22, dtype=torch.float64).view(11, 2)

    def work(transport: Transport) -> Any:
        world = World(NODES, transport)
        share = world.share(len(values))
        table = world.all_gather(values[share.start : share.stop], len(values))
        rows = world.gather(_hosted(world, X))
        said = [
            world.broadcast_text(text if world.rank == 0 else "")
            for text in ("", "grüße ∂", json.dumps({"a": [1, None]}))
        ]
        return [_digest(table), None if rows is None else _digest(rows), said]

    said = ["", "grüße ∂", '{"a": [1, null]}']
    elsewhere = [[_digest(values), None, said]] * (processes - 1)
    assert on_ranks(processes, work) == [[_digest(values), _digest(X), said], *elsewhere]


@pytest.mark.slow
def test_scatter_and_gather_are_inverse() -> None:
    X = _rows()

    def work(transport: Transport) -> Any:
        world = World(NODES, transport)
        hosted = world.scatter(X if world.rank == 0 else None, X)
        rows = world.gather(hosted)
        return [torch.equal(hosted, _hosted(world, X)), None if rows is None else _digest(rows)]

    assert on_ranks(2, work) == [[True, _digest(X)], [True, None]]


@pytest.mark.slow
@pytest.mark.usefixtures("way")
@pytest.mark.parametrize(("way", "processes"), [("gloo", 3), ("shared", 8)], indirect=["way"])
def test_exchange_returns_the_requested_rows(processes: int) -> None:
    """Everyone sends its first row to everyone else that hosts something, and the last one too where it has two."""
    X = _rows(torch.float64)

    def work(transport: Transport) -> list[Any]:
        world = World(NODES, transport)
        others = [rank for rank, block in enumerate(world.blocks) if block and rank != world.rank]
        if not world.hosted:
            return [_digest(world.exchange(_hosted(world, X), [], [])), world.exchanged_bytes]
        ends = {rank: sorted({block[0], block[-1]}) for rank, block in enumerate(world.blocks) if block}
        leaving = torch.tensor(ends[world.rank]) - world.hosted.start
        receives = [(rank, len(ends[rank])) for rank in others]
        halo = world.exchange(_hosted(world, X), [(rank, leaving) for rank in others], receives)
        expected = X[[node for rank in others for node in ends[rank]]]
        assert torch.equal(halo, expected)
        return ["right", world.exchanged_bytes == len(others) * len(leaving) * D * 8]

    found = on_ranks(processes, work)
    hosting = min(processes, NODES)
    assert found[:hosting] == [["right", True]] * hosting
    assert all(exchanged == 0 for _, exchanged in found[hosting:])


@pytest.mark.slow
def test_with_one_process_per_node_the_counted_bytes_are_the_real_ones() -> None:
    network = Network(6, star(6))

    def work(transport: Transport) -> list[int]:
        world = World(6, transport)
        mix = Mix(world, network)
        X = torch.ones(1, D)
        for _ in range(3):
            X = mix(X)
        return [world.exchanged_bytes, mix.traffic.bytes_sent]

    found = on_ranks(6, work)
    assert sum(real for real, _ in found) == found[0][1] > 0
    assert len({counted for _, counted in found}) == 1


@pytest.mark.slow
def test_packed_nodes_exchange_less_than_they_count() -> None:
    """Rows between nodes of one process are counted, but nothing is sent."""
    network = Network(6, ring(6))

    def work(transport: Transport) -> list[int]:
        world = World(6, transport)
        mix = Mix(world, network)
        mix(torch.ones(len(world.hosted), D))
        return [world.exchanged_bytes, mix.traffic.bytes_sent]

    assert on_ranks(2, work) == [[2 * D * 4, 12 * D * 4]] * 2


@pytest.mark.parametrize("start", [IncomingRows.send_and_receive, IncomingRows.wait, IncomingRows.addresses])
def test_rows_are_sent_once_and_not_by_the_constructor(start) -> None:
    def echo(sends, receives):
        receives[0][1].copy_(sends[0][1])
        return mock.Mock()

    transport = mock.Mock(lend=lambda *_: None, begin=mock.Mock(side_effect=echo))
    X = torch.tensor([[1.0, 2.0]])
    incoming = IncomingRows(transport, X, sends=[(1, X)], receives=[(1, 1)])
    assert transport.begin.call_count == 0
    start(incoming)
    assert transport.begin.call_count == 1
    assert incoming.wait().tolist() == [[1, 2]]
    assert transport.begin.call_count == 1
