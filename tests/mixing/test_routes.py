"""Every route of gossip, means and servers, in one process and over a network, against dense products."""

from functools import partial
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp
import torch

from gossipsim.compression import TopK
from gossipsim.mixing import Mix, Traffic
from gossipsim.mixing.messages import Compressed
from gossipsim.network import Byzantine, Links, Network, Noise, SignFlip
from gossipsim.world import World
from tests.mixing.kite import HONEST, KITE, MASK, PEERS, D, X, connect
from tests.mixing.threads import on_threads

W = torch.from_numpy(Network(5, KITE).matrix(0).toarray())
ROW = 8 * D
TOP = TopK(k=10)
PAYLOAD = 10 * (8 + 4)
SOME = np.array([True, False, True, True, False])
NOBODY = np.zeros(5, dtype=bool)
SIZES = np.array([1.0, 9.0, 2.0, 5.0, 9.0])
FLIP = Byzantine(HONEST, SignFlip())
FORGED = torch.where(torch.from_numpy(np.outer(HONEST, ~HONEST)), -W, W)
ABSENCE = [{"nodes": [3], "leave": 0, "back": 1}]

assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-12)


def keep_top(rows):
    return rows * (rows.abs() >= rows.abs().sort().values[..., -10, None])


def hosted(world, rows):
    return rows[world.hosted.start : world.hosted.stop].clone()


Q = keep_top(X)


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize(
    ("settings", "expected", "nbytes"),
    [({}, W @ X, ROW), ({"compressor": TOP}, X + W @ Q - Q, PAYLOAD), ({"byzantine": FLIP}, FORGED @ X, ROW)],
    ids=["plain", "compressed", "attacked"],
)
def test_gossip_has_one_result_however_it_is_called(ranks, settings, expected, nbytes, monkeypatch):
    monkeypatch.setattr("gossipsim.world.columns.MIN_PART_BYTES", 200)

    def check(world, round_):
        mix = connect(world, round=round_, **settings)
        rows = hosted(world, X)
        transposed = rows.clone().T.contiguous().T
        results = [mix(rows), mix(transposed), mix.begin(rows).finish(), mix(rows, out=transposed)]
        single = mix(rows, out=rows.float())
        mix.update(rows)
        for result in (*results, transposed, rows):
            assert_close(result, hosted(world, expected))
        assert torch.equal(single, rows.float())
        assert (mix.exchanges, mix.traffic) == (6, Traffic(60, 60 * nbytes))
        mix.conservation.check()
        return world.exchanged_bytes

    for round_ in (0, 1):  # with and without the check of the mean
        sent = on_threads(ranks, 5, partial(check, round_=round_))
        crossing = 0 if ranks == 1 else 6  # between the nodes 0 1 | 2 3 | 4, only row 3 goes to two ranks
        assert sum(sent) == 6 * crossing * nbytes


@pytest.mark.parametrize("ranks", [1, 3])
def test_strategy_chooses_what_is_compressed(ranks):
    def check(world):
        mix = connect(world, compressor=TOP)
        rows = hosted(world, X)
        joined = mix.compress(rows).join(mix.compress(-rows))
        half = mix.compress(rows).join(Compressed(rows, ROW))
        assert_close(mix(joined.clone()), hosted(world, W @ torch.cat([Q, -Q], 1)))
        assert (joined.clone().payloads is None) == (ranks == 1)
        assert_close(mix(half), hosted(world, W @ torch.cat([Q, X], 1)))
        assert_close(mix(rows, compress=False), hosted(world, W @ X))
        mix.gather(Compressed(rows, 7))
        assert mix.traffic == Traffic(40, 10 * (3 * PAYLOAD + 2 * ROW + 7))

    on_threads(ranks, 5, check)


def test_rank_that_only_sends_or_only_receives_takes_part():
    shift = sp.csr_array([[1.0, 0.0], [0.25, 0.75]])

    def check(world):
        mix = connect(world, graph=nx.DiGraph([(0, 1)]), round=1)
        rows = hosted(world, X)
        assert_close(mix.by(shift, rows), hosted(world, torch.from_numpy(shift @ X[:2].numpy())))
        assert_close(mix(rows), hosted(world, torch.from_numpy(mix.matrix @ X[:2].numpy())))
        assert_close(mix.gather(rows).rows[0, 0], X[0])

    on_threads(2, 2, check)


@pytest.mark.parametrize(("messages", "counted"), [(None, (1, 10)), (0, (0, 0)), (3, (1, 3))])
def test_own_matrix_counts_the_stated_messages(messages, counted):
    mix = connect()
    assert_close(mix.by(sp.csr_array(2 * np.eye(5)), X, messages=messages), 2 * X)
    assert (mix.exchanges, mix.traffic.messages) == counted


def test_rule_applies_only_to_nodes_with_neighbors():
    graph = nx.path_graph(2)
    graph.add_node(2)
    mixed = connect(graph=graph).aggregate(X[:3], lambda seen: seen.rows.sum(0) - 3 * seen.own)
    assert_close(mixed, torch.stack([X[1] - 2 * X[0], X[0] - 2 * X[1], X[2]]))


def test_attacked_node_without_weights_gets_zeros():
    weights = sp.csr_array(([1.0], ([0], [1])), shape=(5, 5))
    assert_close(connect(byzantine=FLIP).by(weights, X), torch.cat([-X[1:2], 0 * X[1:]]))


def test_attack_forges_only_the_entries_in_a_mask():
    assert_close(connect(byzantine=FLIP)(X, mask=MASK), FORGED @ (X * MASK))
    inbox = connect(byzantine=Byzantine(HONEST, lambda seen: torch.ones(D))).gather(X, mask=MASK)
    assert_close(inbox.rows[0, 0], MASK[1].double())


def test_attack_on_answers_sees_uniform_weights_and_the_own_first_answer():
    attack = Byzantine(HONEST, lambda seen: seen.own + (seen.weights * seen.rows).sum(0))
    answers = torch.arange(15.0).view(5, 3, 1)
    inbox = connect(byzantine=attack).gather(X).reply(answers)
    assert inbox.rows[3, :2, 0].tolist() == pytest.approx([2, 9 + (2 + 9 + 12) / 3])


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("weights", [None, SIZES], ids=["equal", "weighted"])
@pytest.mark.parametrize("compressor", [None, TOP], ids=["plain", "compressed"])
def test_means_equal_numpy(ranks, weights, compressor):
    received = Q if compressor else X
    nbytes = PAYLOAD if compressor else ROW
    shares = np.ones(5) if weights is None else weights
    of_some = torch.from_numpy(np.average(received.numpy(), 0, shares * SOME))
    of_all = torch.from_numpy(np.average(received.numpy(), 0, shares))

    def check(world):
        mix = connect(world, compressor=TOP)
        message = mix.compress(hosted(world, X)) if compressor else hosted(world, X)
        assert_close(mix.to_server(message, SOME, weights, extra_bytes=5), of_some)
        assert mix.traffic == Traffic(3, 3 * (nbytes + 5))
        assert_close(mix.begin_through_server(message, SOME, weights, extra_bytes=5)(), of_some)
        assert mix.traffic == Traffic(9, 9 * (nbytes + 5))

        def answer(mean):
            return mix.compress(mean[None])

        assert_close(mix.begin_through_server(message, SOME, weights, answer)(), keep_top(of_some))
        doubled = mix.combine_at_server(X[0], lambda seen: 2 * (seen.weights * seen.rows).sum(0))
        assert_close(mix.to_server(message, SOME, weights, doubled), 2 * of_some)
        for combine in (None, doubled):
            assert_close(mix.to_server(message, NOBODY, weights, combine), 0 * of_some)
        for collective, sent in {"server": 5 * (nbytes + ROW), "ring": (20 if compressor else 8) * nbytes}.items():
            mix.traffic = Traffic()
            assert_close(mix.average(message, weights, collective)[0], of_all)
            assert mix.traffic.bytes_sent == sent

    on_threads(ranks, 5, check)


def test_equal_weights_and_idle_nodes_keep_the_bits_of_a_plain_mean():
    mix = connect()
    assert torch.equal(mix.mean(X, SOME, np.full(5, 7.0)), (X[0] + X[2] + X[3]) / 3)
    zeros = -torch.zeros(5, 1)
    assert not mix.mean(zeros, SOME).signbit()
    assert mix.mean(zeros, ~NOBODY).signbit()


@pytest.mark.parametrize(("on", "model", "forged"), [("update", 10.0, -3), ("model", None, -7), ("model", 10.0, -23)])
def test_attack_at_a_server_flips_the_message_the_update_or_the_model(on, model, forged):
    """The message 2 changes nothing, so the message 7 is the update 5, and stands for the model 15."""
    mix = connect(byzantine=Byzantine(HONEST, SignFlip(), on))
    combine = mix.combine_at_server(torch.tensor([2.0]), model=model and torch.tensor([model]))
    assert mix.to_server(torch.full((5, 1), 7.0), np.arange(5) < 2, combine=combine) == (7 + forged) / 2
    assert "attack" in mix.used


def test_attack_on_updates_sees_no_update_of_the_receiver():
    mix = connect(byzantine=Byzantine(HONEST, lambda seen: seen.own, "update"))
    assert_close(mix.gather(X).rows[0, 0], X[0])


def test_server_takes_the_plain_mean_without_a_rule_or_with_one_node():
    assert connect().combine_at_server(X[0]) is None
    assert connect(graph=nx.empty_graph(1)).combine_at_server(X[0], lambda seen: seen.own) is None
    assert not connect(graph=nx.empty_graph(1), compressor=TOP).compresses


@pytest.mark.parametrize(
    ("call", "seconds"),
    [
        (lambda mix: mix(X), 1 + ROW),
        (lambda mix: mix.average(X), 1 + ROW),
        (lambda mix: mix.to_server(X, SOME, extra_bytes=5), 6 + ROW),
        (lambda mix: mix.from_server(X[0], SOME, extra_bytes=5), 6 + ROW),
        (lambda mix: mix.from_server(Compressed(X[:1], 7), SOME), 8),
        (lambda mix: mix.through_server(X, SOME), 2 * (1 + ROW)),
    ],
)
def test_message_takes_its_latency_and_a_second_per_byte(call, seconds):
    links = Links(latency=1.0, bandwidth=1.0)
    mix = connect(links=links, round=1)
    call(mix)
    resumed = connect(links=links)
    resumed.load_state_dict(mix.state_dict())
    assert mix.clock.now == resumed.clock.now == seconds
    assert (resumed.round, resumed.traffic) == (1, mix.traffic)


def test_server_sends_buffers_and_compressed_answers():
    mix = connect()
    mix.server_buffers = SimpleNamespace(is_model=lambda _: True, average=lambda *_: 5)
    mix.through_server(X, SOME)
    mix.through_server(X, SOME, extra_bytes=2)
    assert_close(mix.from_server(Compressed(X[:1], 7), SOME), X[0])
    assert mix.traffic == Traffic(15, 6 * (ROW + 5) + 6 * (ROW + 2) + 3 * 7)


def test_absent_node_takes_part_only_after_its_return():
    mix = connect(links=Links(absences=ABSENCE))
    assert not mix.complete
    assert_close(mix.to_server(X, SOME), X[[0, 2]].mean(0))
    assert not mix.gather(X).valid[3:].any()
    assert mix.traffic.messages == 2 + 6
    mix.round = 1
    assert mix.complete
    assert_close(mix(X), W @ X)


def test_mix_notes_how_the_graph_was_used():
    mix = connect()
    inbox = mix.gather(X.float(), torch.tensor([[1], [0], [0], [0], [3]]))
    assert inbox.valid.all()
    assert (mix.used, mix.averaged) == (set(), False)
    assert inbox.weights.dtype == torch.float32
    mix.gather(X, PEERS)
    assert (mix.used, mix.averaged) == ({"weights"}, True)


@pytest.mark.parametrize("compressor", [None, TOP], ids=["plain", "compressed"])
@pytest.mark.parametrize("is_within_round", [False, True])
def test_state_of_a_server_reaches_idle_ranks_only_when_they_catch_up(compressor, is_within_round):
    mean = (Q if compressor else X)[2:4].mean(0)

    def check(world):
        mix = connect(world, compressor=TOP, defers=True)
        rows = hosted(world, X)
        model = torch.zeros_like(mean)
        mix.serve_participants_only(rows, model)
        model.copy_(mix.to_server(mix.compress(rows) if compressor else rows, np.isin(range(5), [2, 3])))
        assert_close(model, mean * (world.rank == 1))
        expected = mean.repeat(5, 1)
        if is_within_round:
            assert_close(mix.from_server(model, np.arange(5) == 0), mean * (world.rank < 2))
            expected[0] = X[0]
        mix.catch_up()
        assert_close(rows, hosted(world, expected))

    on_threads(3, 5, check)


@pytest.mark.parametrize(
    ("ranks", "defers", "links", "waits"),
    [(2, True, None, True), (1, True, None, False), (2, False, None, False), (2, True, Links(drop=0.1), False)],
)
def test_updates_wait_only_on_a_reliable_network(ranks, defers, links, waits):
    def check(world):
        mix = connect(world, defers=defers, links=links)
        calls = []
        mix.defer(lambda: calls.append("update"))
        assert bool(calls) != waits
        mix.catch_up()
        mix.catch_up()
        assert calls == ["update"]
        if not waits:
            mix.serve_participants_only(hosted(world, X), X[0].clone())
            assert_close(mix.to_server(hosted(world, X), SOME), X[SOME].mean(0))

    on_threads(ranks, 5, check)


def test_graph_without_a_period_is_read_in_every_round():
    class Moving:
        period = None

        def graph(self, t):
            return nx.star_graph(np.roll(range(5), -t).tolist())

    mix = Mix(World(5), Network(5, Moving()))
    for center in range(3):
        mix.round = center
        assert mix.gather(X).valid.sum(1).argmax() == center


@pytest.mark.parametrize("ranks", [1, 3])
def test_half_precision_mixes_with_uneven_and_empty_rows(ranks):
    weights = torch.arange(25.0).view(5, 5).tril(-1)
    rows = torch.arange(10.0).view(5, 2)

    def check(world):
        mixed = connect(world).by(sp.csr_array(weights.double().numpy()), hosted(world, rows).half())
        assert_close(mixed.float(), hosted(world, weights @ rows))

    on_threads(ranks, 5, check)


def test_messages_travel_during_computation():
    mix = connect(links=Links(latency=3.0, compute=2.0, overlap=True))
    exchange = mix.begin(X)
    mix.clock.work(~NOBODY)
    exchange.finish()
    assert mix.clock.now == 3


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("settings", [{}, {"compressor": TOP}, {"byzantine": Byzantine(HONEST, Noise())}])
def test_exchanges_together_have_the_bits_and_traffic_of_exchanges_in_turn(ranks, settings, monkeypatch):
    monkeypatch.setattr("gossipsim.world.columns.MIN_PART_BYTES", 200)
    monkeypatch.setattr("gossipsim.mixing.mix.MAX_TOGETHER", 3)

    def check(world):
        in_turn, mix = connect(world, **settings), connect(world, **settings)
        A, B, w, C = (hosted(world, rows) for rows in (X, X**2, X[:, :1], -X))
        expected = [in_turn(A), in_turn(B), in_turn(w, compress=False), in_turn(C)]
        results = mix.together(mix.begin(A), B, w, C, out=(A, B, None, None), compress=(True, True, False, True))
        assert_close(results, expected, atol=0)
        assert_close([A, B], expected[:2], atol=0)
        assert (mix.traffic, mix.exchanges) == (in_turn.traffic, 4)
        with pytest.raises(ValueError, match="one per message"):
            mix.together(A, B, out=[A])

    on_threads(ranks, 5, check)
