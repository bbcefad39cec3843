"""Over gloo, a rank waits only for the messages of its algorithm, and the records stay those of one process."""

import json
import os
import threading
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.trainers import polls
from gossipsim.world import PeerLost, World, byte_transfer, group_transport
from gossipsim.world.collectives import BackgroundExchange
from gossipsim.world.receives_ahead import HEAD_BYTES, ReceivesAhead
from tests.helpers import DIGITS, config, spec
from tests.world.ranks import on_gloo


@pytest.fixture(autouse=True)
def _use_gloo(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def train(processes, trainer=(), overrides=None, model="LogisticRegression", **sections):
    params = {"steps": 96, "batch_size": 4, "eval_every": None, "engine": "loop"} | dict(trainer)
    sections = {"nodes": 3, "strategy": spec("LocalThenGossip", local_steps=4)} | sections
    document = config(DIGITS, model, trainer=params, **sections)
    (run,) = gs.run(document, processes=processes, overrides=overrides, new=True, on_error="raise").runs
    return run


@pytest.mark.slow
def test_training_waits_for_its_exchanges_only(monkeypatch):
    counts = Counter()

    def count_calls(cls, name, label):
        method = getattr(cls, name)

        def counted(self, *args, **options):
            if threading.current_thread() is threading.main_thread():
                counts[label] += 1
            return method(self, *args, **options)

        monkeypatch.setattr(cls, name, counted)

    def run_round(self, nodes, mix):
        if mix.round == 2:
            counts.clear()
        Path(f"counts_{os.getpid()}").write_text(json.dumps(counts))
        real_round(self, nodes, mix)

    real_round = gs.strategies.LocalThenGossip.round
    monkeypatch.setattr(gs.strategies.LocalThenGossip, "round", run_round)
    count_calls(group_transport._PendingTransfer, "wait", "waits")
    monkeypatch.setattr(polls, "MAX_POLL_ROUNDS", 1)
    count_calls(polls.Polls, "ask", "earlier polls")
    count_calls(BackgroundExchange, "wait", "earlier batches")
    train(2)
    first, second = (Counter(json.loads(path.read_text())) for path in Path().glob("counts_*"))
    assert first == second
    assert first["waits"] - first["earlier polls"] == 21  # the rounds 2 to 22
    assert first["earlier batches"] == 1


class RareDrop:
    def __init__(self, probability):
        self.probability = probability

    def with_targets(self, inputs, targets, generator):
        start = int(torch.rand((), generator=generator) < self.probability)
        return inputs[start:] + torch.rand(()), targets[start:]


def train_and_list_meetings(monkeypatch, *args, **sections):
    """A run on two ranks with the bits of one process, and the widths of the tables that rank 0 has shared."""
    alone = train(1, *args, **sections)
    share_numbers = World.share_numbers

    def share_and_note(world, numbers):
        with Path(f"meetings_{world.rank}_of_{world.size}").open("a") as file:
            print(numbers.shape[1], file=file)
        return share_numbers(world, numbers)

    monkeypatch.setattr(World, "share_numbers", share_and_note)
    spread = train(2, *args, **sections)
    assert spread.summary["params_sha256"] == alone.summary["params_sha256"]
    assert spread.history == alone.history
    return spread, list(map(int, Path("meetings_0_of_2").read_text().split()))


@pytest.mark.slow
@pytest.mark.parametrize(("probability", "engines"), [(0, ["fast"]), (0.02, ["fast", "loop"])])
def test_ranks_agree_on_augmented_batches_ahead(probability, engines, monkeypatch):
    monkeypatch.setattr("gossipsim.engines.plans.MIN_BATCH_PRODUCTS", 0)
    augment = spec(f"{__name__}.RareDrop", probability=probability)
    trainer = {"engine": "auto", "augment": [augment], "monitor": "light"}
    run, meetings = train_and_list_meetings(monkeypatch, trainer, model="MLP")
    assert [record["engine"][:4] for record in run.timing if "engine" in record] == engines
    assert len(meetings) <= 3


@pytest.mark.slow
def test_local_epochs_share_their_sizes_once(monkeypatch):
    strategy = spec("FedAvg", local_epochs=2, participation=0.7)
    links = {"network.links": spec("Links", compute=1.0)}
    _, meetings = train_and_list_meetings(monkeypatch, {"steps": 5, "batch_size": 200}, links, strategy=strategy)
    assert meetings == [2, 3]  # the price of a shard, and the sizes of a pass


SETTINGS = {
    "evaluations": {"trainer": {"eval_every": 18, "checkpoint_every": 28, "log": {"test_loss": 25}}},
    "personal": {"trainer": {"personal": "*bias"}},
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "processes"), [("evaluations", 2), ("personal", 3)])
def test_records_equal_those_of_one_process(name, processes):
    alone, spread = (train(count, **SETTINGS[name]) for count in (1, processes))
    for file in ("steps.jsonl", "nodes.jsonl", "history.jsonl"):
        assert (spread.directory / file).read_text() == (alone.directory / file).read_text()


@pytest.mark.slow
@pytest.mark.parametrize("steps", [400, 24])
def test_late_divergence_reports_the_same_step(steps):
    fault = {"fault": "nan", "node": 1, "step": 13}
    alone, spread = (train(count, {"steps": steps}, faults=[fault]) for count in (1, 2))
    assert (spread.status, spread.summary["diverged"]) == ("diverged", alone.summary["diverged"])
    assert spread.steps[: len(alone.steps)] == alone.steps
    assert spread.summary["steps"] < 100


def test_any_rank_can_stop_all_without_making_them_wait(monkeypatch):
    own = threading.local()
    monkeypatch.setattr(polls, "is_stop_requested", lambda: own.stops)
    has_asked = threading.Event()

    def ask_twice(transport):
        own.stops = False
        of_run = polls.Polls(transport, 0, light=False)
        of_run.ask(0, is_due=False)
        own.stops = transport.rank == 2
        assert transport.rank == 0 or has_asked.wait(10)
        first = of_run.ask(1, is_due=transport.rank == 0)
        has_asked.set()
        second = of_run.ask(2, is_due=transport.rank == 0)
        return first.stops, second.stops, second.is_due, of_run.finish().is_due

    assert on_gloo(3, ask_twice) == [(False, True, True, False)] * 3


def test_request_in_the_first_round_is_answered_at_its_end(monkeypatch):
    monkeypatch.setattr(polls, "is_stop_requested", lambda: True)
    assert on_gloo(2, lambda transport: polls.Polls(transport, 0, light=False).ask(1, is_due=False).stops) == [True] * 2


def test_message_leaves_before_its_receiver_asks():
    sizes = [3, 5, HEAD_BYTES // 4, HEAD_BYTES // 4 + 1, 0, 2]
    has_left = threading.Event()

    def exchange(transport):
        with World(2, transport).receive_ahead():
            for size in sizes:
                expected = torch.arange(size, dtype=torch.float32) + 1
                if transport.rank == 0:
                    transport.begin([(1, expected)], []).wait()
                    if size == 5:
                        has_left.set()
                    continue
                assert size != 5 or has_left.wait(10)
                received = torch.zeros(size)
                transport.begin([], [(0, received)]).wait()
                assert torch.equal(received, expected)
        with World(2, transport).receive_ahead():  # an open receive of the last run would take this message
            return transport.gather(torch.tensor(transport.rank + 7)).tolist()

    assert on_gloo(2, exchange) == [[7, 8]] * 2


@pytest.mark.slow
def test_slow_collection_outlasts_the_timeout(monkeypatch):
    monkeypatch.setattr(byte_transfer, "PIECE_BYTES", 2)

    def collect(transport):
        received = []
        for piece in byte_transfer.collect_bytes(transport, [np.full(40, transport.rank, np.uint8)], [40] * 3):
            time.sleep(0.15)
            received += piece.tolist()
        transport.close()
        return received

    assert on_gloo(3, collect, seconds=2)[0] == [0] * 40 + [1] * 40 + [2] * 40


def test_pieces_return_to_their_ranks(monkeypatch):
    monkeypatch.setattr(byte_transfer, "PIECE_BYTES", 2)
    sizes = [3, 0, 15, 4]

    def collect_and_distribute(transport):
        own = np.arange(sizes[transport.rank], dtype=np.uint8) + transport.rank
        collected = list(byte_transfer.collect_bytes(transport, [own], sizes))
        return byte_transfer.distribute_bytes(transport, collected, sizes).tolist() == own.tolist()

    assert on_gloo(4, collect_and_distribute) == [True] * 4


@pytest.mark.slow
def test_timeout_names_its_variable():
    with pytest.raises(PeerLost, match="GOSSIPSIM_TIMEOUT"):
        on_gloo(2, lambda transport: transport.rank or transport.gather(torch.zeros(1)), seconds=0.05)


def test_messages_leave_in_a_rotated_order_even_across_exchanges(monkeypatch):
    """In each turn, every rank then receives from one sender."""
    order = {rank: [] for rank in range(4)}
    send = ReceivesAhead.send

    def note_and_send(self, tensors, peer, tag):
        order[int(tensors[0]) // 10].append(peer)
        return send(self, tensors, peer, tag)

    def exchange(transport):
        rank = transport.rank
        world = World(4, transport)
        with world.receive_ahead():
            with world.send_together():
                arriving = [
                    world.begin(
                        torch.tensor([[10.0 * rank + k]]), [((rank + hop) % 4, slice(1))], [((rank - hop) % 4, 1)]
                    )
                    for k, hop in enumerate([3, 1, 2, 1])
                ]
            return [int(rows.wait()) for rows in arriving]

    monkeypatch.setattr(ReceivesAhead, "send", note_and_send)
    assert on_gloo(4, exchange) == [[10, 31, 22, 33], [20, 1, 32, 3], [30, 11, 2, 13], [0, 21, 12, 23]]
    assert order == {0: [1, 1, 2, 3], 1: [2, 2, 3, 0], 2: [3, 3, 0, 1], 3: [0, 0, 1, 2]}
