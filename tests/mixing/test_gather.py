"""Messages per edge and sparse messages, against dense matrices in numpy and against `mix(X)`."""

from __future__ import annotations

from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch

from gossipsim.compression import QSGD, LowRank, Sign, TopK
from gossipsim.mixing import Traffic
from gossipsim.network import ALittleIsEnough, Byzantine, Dissensus, Links, Noise, SignFlip
from gossipsim.world import World
from tests.mixing.kite import HONEST, KITE, MASK, PEERS, D, X, connect
from tests.mixing.threads import on_threads
from tests.world.ranks import on_ranks

NEIGHBORS = [[1, 2, 3], [0, 2, -1], [0, 1, -1], [0, 4, -1], [3, -1, -1]]
MASK_BYTES = np.array([0, 2 * (8 + 4), 40 * 8 + 13, D * 8 + 13, 3 * (8 + 4)])  # indices, or 13 bytes of bits
DEGREES = np.array([3, 2, 2, 2, 1])


def average(inbox, own):
    return own + (inbox.weights[..., None] * (inbox.rows - own[:, None])).sum(1)


def test_inbox_has_the_neighbors_in_ascending_order():
    mix = connect()
    inbox, W = mix.gather(X), mix.matrix.toarray()
    assert inbox.senders.tolist() == NEIGHBORS
    assert torch.equal(inbox.valid, inbox.senders >= 0)
    for node, slot in np.ndindex(5, 3):
        sender = NEIGHBORS[node][slot]
        assert torch.equal(inbox.rows[node, slot], X[node if sender < 0 else sender])
        assert inbox.weights[node, slot] == (0 if sender < 0 else W[node, sender])
    assert mix.traffic == Traffic(10, 10 * D * 8)


def test_answers_return_to_the_slots_of_the_messages():
    mix = connect()
    inbox = mix.gather(X)
    answers = inbox.reply((inbox.rows * X[:, None])[..., :7] + torch.arange(5)[:, None, None])
    assert answers.senders.tolist() == NEIGHBORS
    for node, slot in inbox.valid.nonzero().tolist():
        other = NEIGHBORS[node][slot]
        assert torch.equal(answers.rows[node, slot], (X[node] * X[other])[:7] + other)
    assert mix.traffic == Traffic(20, 10 * (D + 7) * 8)


def test_answers_run_against_the_arrows_of_a_directed_graph():
    inbox = connect(graph=nx.DiGraph([(0, 1), (0, 2), (0, 3), (1, 2), (4, 0)])).gather(X)
    answers = inbox.reply(X[:, None].expand(-1, 2, -1))
    assert inbox.senders.tolist() == [[4, -1], [0, -1], [0, 1], [0, -1], [-1, -1]]
    assert answers.senders.tolist() == [[1, 2, 3], [2, -1, -1], [-1, -1, -1], [-1, -1, -1], [0, -1, -1]]
    assert torch.equal(answers.rows[answers.valid], X[answers.senders[answers.valid]])
    assert answers.reply(answers.rows).senders.tolist() == inbox.senders.tolist()


def test_nodes_choose_whom_they_ask_or_send_to():
    mix = connect()
    asked = mix.gather(X, PEERS)
    assert asked.senders.tolist() == [[4, 1], [-1, 0], [-1, 4], [4, 4], [-1, -1]]
    assert torch.equal(asked.rows, X[torch.where(asked.valid, asked.senders, torch.arange(5)[:, None])])
    assert (asked.weights > 0).tolist() == [[False, True], [False, True], [False] * 2, [True] * 2, [False] * 2]
    assert mix.traffic == Traffic(6, 6 * D * 8)
    pushed = mix.gather(X, to=PEERS)
    assert pushed.senders.tolist() == [[1, -1, -1, -1], [0, -1, -1, -1], [-1] * 4, [-1] * 4, [0, 2, 3, 3]]
    assert pushed.reply(pushed.rows).senders.tolist() == asked.senders.tolist()


def test_one_node_has_an_empty_inbox():
    mix = connect(graph=nx.empty_graph(1))
    inbox = mix.gather(X[:1], mask=MASK[2])
    assert inbox.rows.shape == inbox.reply(inbox.rows).rows.shape == (1, 0, D)
    assert torch.equal(mix(X[:1], mask=MASK[2]), X[:1] * MASK[2])
    assert mix.traffic == Traffic()


def test_sparse_messages_count_their_entries_and_positions():
    mix = connect()
    assert np.allclose(mix(X, mask=MASK), mix.matrix.toarray() @ (X * MASK).numpy(), rtol=0, atol=1e-15)
    assert mix.traffic == Traffic(10, DEGREES @ MASK_BYTES)
    inbox = mix.gather(X, mask=MASK)
    assert torch.equal(inbox.rows[inbox.valid], (X * MASK)[inbox.senders[inbox.valid]])
    assert torch.equal(inbox.mask, MASK[inbox.senders] & inbox.valid[..., None])
    assert mix.traffic == Traffic(20, 2 * DEGREES @ MASK_BYTES)


def test_sparse_messages_take_the_time_of_their_size():
    mix = connect(links=Links(uplink=1e9, downlink=100.0))
    mix(X, mask=MASK)
    assert np.allclose(mix.clock.seconds, nx.to_numpy_array(KITE, range(5)) @ MASK_BYTES / 100, atol=1e-5)


@pytest.mark.parametrize("attack", [None, SignFlip(), Noise(), ALittleIsEnough(1.0), Dissensus()])
@pytest.mark.parametrize("symmetric", [True, False])
def test_losses_attacks_and_time_are_those_of_mix(attack, symmetric):
    absences = [{"nodes": [2], "leave": 2, "back": 4}]
    links = Links(drop=0.3, symmetric=symmetric, absences=absences, latency=0.5, uplink=1e3)
    summed, gathered = (connect(links=links, byzantine=attack and Byzantine(HONEST, attack)) for _ in range(2))
    for summed.round in range(6):
        gathered.round = summed.round
        inbox = gathered.gather(X)
        assert torch.allclose(average(inbox, X), summed(X), rtol=0, atol=1e-14)
        assert torch.equal(inbox.senders[inbox.valid], torch.tensor(NEIGHBORS)[inbox.valid])
    assert gathered.traffic == summed.traffic
    assert np.array_equal(gathered.clock.seconds, summed.clock.seconds)


@pytest.mark.slow
def test_messages_to_chosen_peers_are_dropped_at_the_same_rate():
    mix, everyone = connect(links=Links(drop=0.25)), torch.arange(5).expand(5, 5)
    arrived = []
    for mix.round in range(200):
        valid = mix.gather(X, everyone).valid.numpy()
        on_graph = nx.to_numpy_array(KITE, range(5)) > 0
        assert np.array_equal(valid[on_graph], mix.matrix.toarray()[on_graph] > 0)
        assert np.array_equal(valid, valid.T)
        arrived.append(valid[~on_graph].sum() / 10)
    assert np.mean(arrived) == pytest.approx(0.75, abs=0.05)  # 3.6 standard errors
    assert mix.traffic.messages == 200 * 20


def test_attackers_forge_answers_and_sparse_messages():
    mix = connect(byzantine=Byzantine(HONEST, SignFlip()))
    inbox = mix.gather(X, PEERS)
    answers = inbox.reply(X[:, None].expand(-1, 2, -1))
    for box in (inbox, answers):
        for node, slot in box.valid.nonzero().tolist():
            sender = box.senders[node, slot]
            assert torch.equal(box.rows[node, slot], X[sender] * (-1 if HONEST[node] and not HONEST[sender] else 1))
    noisy = connect(byzantine=Byzantine(HONEST, Noise())).gather(X, mask=MASK)
    assert torch.equal(noisy.rows[0, 0] != 0, MASK[1])
    assert not torch.equal(noisy.rows[0, 0], X[1] * MASK[1])


@pytest.mark.parametrize("width", [D, 2 * D, 30])
def test_messages_of_any_width_are_compressed(width):
    mix, rows = connect(compressor=Sign()), X.repeat(1, 2)[:, :width] * torch.arange(1, width + 1)
    Q = rows.sign() * rows.abs().mean(1, keepdim=True)
    inbox = mix.gather(rows)
    assert torch.allclose(inbox.rows[inbox.valid], Q[inbox.senders[inbox.valid]])
    assert torch.allclose(mix(rows), rows + torch.from_numpy(mix.matrix.toarray()) @ Q - Q)
    assert mix.traffic.bytes_sent < 20 * width * 8 / 10


def test_two_rows_in_one_message_keep_the_shapes_of_the_parameters():
    mix = connect(compressor=LowRank(rank=1))
    rank_one = [(X[:, k : k + 10, None] * X[:, None, -10:]).flatten(1) for k in (0, 10)]
    inbox = mix.gather(torch.cat(rank_one, dim=1))
    assert torch.allclose(inbox.rows[4, 0], torch.cat(rank_one, dim=1)[3])
    assert mix.traffic.bytes_sent == 10 * 2 * 20 * 8


def test_messages_that_compression_cannot_shrink_stay_exact():
    mix = connect(compressor=TopK(k=10))
    for inbox in (mix.gather(X[:, :1]), mix.gather(X[:, :5]), mix.gather(X, compress=False)):
        assert torch.equal(inbox.rows[4, 0], X[3, : inbox.rows.shape[2]])
    assert mix.traffic.bytes_sent == 10 * (1 + 5 + D) * 8


def test_compressor_gets_the_entries_in_the_mask():
    mix = connect(compressor=TopK(k=10))
    received = mix.gather(X, mask=MASK).rows[0, 1]
    assert set(received.nonzero().flatten().tolist()) == set((X[2] * MASK[2]).abs().topk(10).indices.tolist())
    assert mix.traffic.bytes_sent == DEGREES @ [0, 24, 10 * 12 + 13, 10 * 12 + 13, 36]
    assert torch.allclose(mix(X, mask=MASK).sum(0), (X * MASK).sum(0))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda mix: mix.gather(X[0]), r"expected \(5, width\)"),
        (lambda mix: mix.gather(X, PEERS[:, 0]), r"peers must be integers \(5, k\)"),
        (lambda mix: mix.gather(X, to=PEERS + 1), r"to must be in 0 ... 4, or -1 for none, got 5"),
        (lambda mix: mix.gather(X, PEERS, to=PEERS), "not both"),
        (lambda mix: mix(X, mask=MASK.double()), "mask must be boolean"),
        (lambda mix: mix.gather(X).reply(X), r"expected \(5, 3, width\)"),
    ],
)
def test_wrong_shapes_are_named(call, message):
    with pytest.raises(ValueError, match=message):
        call(connect())


def exchange_everything(world):
    """What each hosted node gets from every kind of exchange, and the counters."""
    rows, results, counters = slice(world.hosted.start, world.hosted.stop), [], []
    troubles = {"links": Links(drop=0.2, downlink=1e3), "byzantine": Byzantine(HONEST, Noise())}
    for compressor, settings in [(None, {}), (None, troubles), (QSGD(levels=3), troubles), (LowRank(rank=1), {})]:
        mix = connect(world, compressor=compressor, **settings)
        inboxes = [
            mix.gather(X[rows]),
            mix.gather(X[rows, :30], PEERS[rows]),
            mix.gather(X[rows], to=PEERS[rows], mask=MASK[rows]),
        ]
        inboxes += [inbox.reply(inbox.rows + X[rows, None, :1]) for inbox in inboxes]
        tables = [table for box in inboxes for table in (box.rows, box.senders, box.weights)]
        results += [table.flatten(1).double() for table in (*tables, inboxes[2].mask, mix(X[rows], mask=MASK[rows]))]
        counters += [mix.traffic.bytes_sent, mix.traffic.messages, mix.clock and mix.clock.now]
    return torch.cat(results, dim=1).numpy().tobytes().hex(), counters


@pytest.mark.slow
def test_exchanges_have_the_same_bits_on_any_number_of_processes(monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    expected, counters = exchange_everything(World(5))
    results = on_ranks(3, partial(_exchange_on_rank, 5))
    assert "".join(rows for rows, _ in results) == expected
    assert all(list(theirs) == counters for _, theirs in results)


def _exchange_on_rank(nodes, transport):
    return exchange_everything(World(nodes, transport))


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [3])
def test_exchanges_have_the_same_bits_over_a_network(ranks):
    expected, counters = exchange_everything(World(5))
    results = on_threads(ranks, 5, exchange_everything)
    assert ["".join(rows for rows, _ in results)] == [expected]
    assert all(theirs == counters for _, theirs in results)
