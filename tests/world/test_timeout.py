"""A job is stuck only if none of its ranks advances."""

import os
import signal
import threading
import time
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from gossipsim.integrations.own_loop.team import choose_timeout
from gossipsim.utils.progress import note_progress
from gossipsim.utils.torch_private import read_group_timeout
from gossipsim.world import PeerLost, gloo_waits, group_transport, timeout
from gossipsim.world.job_store import watch_progress
from tests.world.ranks import on_gloo, on_ranks


def set_timeout(transport, seconds):
    """Unlike GOSSIPSIM_TIMEOUT, it leaves a busy machine time to connect."""
    transport.gather(torch.zeros(1))
    transport.watch.timeout = seconds


def test_only_work_raises_the_counter_and_only_its_growth_ends_a_stall(monkeypatch):
    monkeypatch.setattr(timeout, "TICK_SECONDS", 0.001)
    amounts = []

    def count(index, amount):
        amounts.append(amount)
        return sum(amounts)

    def find_last_progress():
        calls = len(amounts)
        while len(amounts) < calls + 3:
            watched.measure_stall(0.0)
            time.sleep(0.001)
        return time.monotonic() - watched.measure_stall(0.0)

    note_progress()
    watched = timeout.ProgressWatch(60, count)
    find_last_progress()
    idle_since = time.monotonic()
    assert find_last_progress() < idle_since
    assert sum(amounts) == 1
    amounts.append(1)  # another rank
    assert find_last_progress() > idle_since
    watched.close()


@pytest.mark.slow
@pytest.mark.usefixtures("way")
@pytest.mark.parametrize(("way", "works"), [("gloo", True), ("shared", False)], indirect=["way"])
def test_wait_lasts_while_any_rank_works(works):
    def wait_in_a_chain(transport):
        set_timeout(transport, 1.5)
        message = torch.tensor([transport.rank])
        if transport.rank == 2:
            for _ in range(30):
                time.sleep(0.1)
                if works:
                    note_progress()
        try:
            if transport.rank < 2:
                transport.begin([], [(transport.rank + 1, message)]).wait()
            if transport.rank > 0:
                transport.begin([(transport.rank - 1, message)], []).wait()
        except PeerLost as error:
            return str(error)
        return int(message)

    outcomes = on_ranks(3, wait_in_a_chain)
    if works:
        assert outcomes == [2, 2, 2]
    else:
        assert outcomes[1].startswith("rank 2 is gone or stuck (no answer for 1.5 s)")


@pytest.mark.slow
def test_peer_that_freezes_within_a_message_is_found(monkeypatch):
    """Closing the connections does not end gloo's wait for such a message."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setattr(group_transport, "MAX_PIECES", 1)

    def freeze_sender(transport):
        sender = int(transport.gather(torch.tensor(os.getpid()))[1])
        message = torch.full((1 << 26,), float(transport.rank))
        set_timeout(transport, 1.0)
        if transport.rank == 1:
            with pytest.raises(PeerLost):
                transport.begin([(0, message)], []).wait()
            return None
        transfer = transport.begin([], [(1, message)])
        while not message[1 << 18]:
            pass
        os.kill(sender, signal.SIGSTOP)
        with pytest.raises(PeerLost) as caught:
            transfer.wait()
        os.kill(sender, signal.SIGCONT)
        return caught.value.peer

    assert on_ranks(2, freeze_sender)[0] == 1


@pytest.mark.parametrize("has_left", [True, False])
def test_wait_that_gloo_does_not_end_probes_its_connection(monkeypatch, has_left):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(gloo_waits, "TICK_SECONDS", 0.01)
    monkeypatch.setattr(gloo_waits, "PROBE_SECONDS", 0.01)
    arrived = threading.Event()
    works = [(SimpleNamespace(wait=lambda _: arrived.wait(30 if has_left else 0.1)), 1)]

    def wait_for_rank_1(transport):
        if not has_left:
            transport._wait(works * (transport.rank == 0))
            assert transport.gather(torch.tensor(transport.rank)).tolist() == [0, 1]
        elif transport.rank == 1:
            transport.disconnect()
        else:
            with pytest.raises(PeerLost, match=r"rank 1 is gone.*closed the connection"):
                transport._wait(works)
            arrived.set()

    on_gloo(2, wait_for_rank_1)


def test_pieces_of_a_long_message_count_as_progress(monkeypatch):
    notes = []
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(gloo_waits, "note_progress", lambda: notes.append(threading.current_thread()))
    row = torch.rand(500_000)

    def broadcast(transport):
        own = row * transport.rank
        transport.broadcast(own, 1)
        return torch.equal(own, row)

    assert on_gloo(2, broadcast) == [True, True]
    assert len(notes) == 2 * 5  # on both ranks: a head of 256 KiB, and four pieces of up to 512 KiB
    for thread in notes:
        thread.join(10)
        assert not thread.is_alive()


@pytest.mark.slow
def test_open_receives_leave_the_default_group_to_the_script(monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GOSSIPSIM_TIMEOUT", "10")

    def exchange(transport):
        transport.start_receiving_ahead()
        transport.gather(torch.zeros(1))
        received = torch.zeros(24, 1)
        for tag, buffer in enumerate(received):
            departure = dist.isend(torch.tensor([float(tag)]), 1 - transport.rank, tag=tag)
            dist.recv(buffer, 1 - transport.rank, tag=tag)
            departure.wait()
        transport.stop_receiving_ahead()
        return received.flatten().tolist()

    assert on_ranks(2, exchange) == [list(range(24))] * 2


def test_time_in_which_the_waiting_rank_was_suspended_does_not_count(monkeypatch):
    since = now = time.monotonic()
    monkeypatch.setattr(timeout, "time", SimpleNamespace(monotonic=lambda: now, perf_counter=lambda: now))
    watch = timeout.ProgressWatch(60)
    stalls = []
    for gap in (0.5, 0.5, 3600, 0.5):
        now += gap
        stalls.append(watch.measure_stall(since))
    assert stalls == pytest.approx([0.5, 1, 1, 1.5])


@pytest.mark.parametrize("on_gpu", [False, True])
def test_silent_rank_is_named_once_and_prints_its_stack_at_the_limit(on_gpu, monkeypatch):
    lines = []
    monkeypatch.setattr(timeout, "TICK_SECONDS", 0.005)
    monkeypatch.setattr(timeout, "WARNING_SECONDS", 0.2)
    monkeypatch.setattr(timeout, "_write_error", lines.append)
    store = dist.HashStore()
    watches = [watch_progress(store, 60, rank, range(3)) for rank in range(3)]
    since = time.monotonic()

    def wait_for_lines(count):
        while len(lines) < count and time.monotonic() < since + 30:
            for watch in watches[1:]:
                if on_gpu:
                    watch.waits_on_gpu = lambda: True
                else:
                    watch.is_stuck(since)
            time.sleep(0.005)

    wait_for_lines(1)
    for watch in watches:
        watch.timeout = 0.3
    wait_for_lines(2)
    for watch in watches:
        watch.close()
    warning, stack = lines
    assert "0.2 s for rank 0, and will end after 60 s" in warning
    assert stack.startswith("rank 0 has not advanced")
    assert "in wait_for_lines" in stack


@pytest.mark.slow
@pytest.mark.usefixtures("way")
def test_job_continues_after_the_warning(monkeypatch, capfd):
    monkeypatch.setattr(timeout, "WARNING_SECONDS", 1.5)
    monkeypatch.delenv("GOSSIPSIM_TIMEOUT", raising=False)

    def wait_for_quiet_rank(transport):
        transport.gather(torch.zeros(1))
        time.sleep(4 * (transport.rank == 1))
        return transport.gather(torch.tensor(transport.rank)).tolist()

    assert on_ranks(3, wait_for_quiet_rank) == [[0, 1, 2]] * 3
    assert capfd.readouterr().err.count("for rank 1, and will end after 1800 s") == 1


def test_group_for_the_script_has_the_deadline_of_torch(monkeypatch):
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GOSSIPSIM_TIMEOUT", "20")

    def read_limits(transport):
        del os.environ["GOSSIPSIM_TIMEOUT"]
        return [transport.watch.timeout, read_group_timeout(dist.group.WORLD), choose_timeout(None, 120)]

    assert on_ranks(2, read_limits) == [[20, dist.default_pg_timeout.total_seconds(), 120]] * 2
