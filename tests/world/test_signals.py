"""Signals to all processes of a job: loader workers survive them, and a run takes them as one request."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from gossipsim.integrations.own_loop import loader_workers
from gossipsim.integrations.own_loop.loader_workers import count_unprotected_workers, protect_loader_workers
from gossipsim.world.processes import has_ended
from gossipsim.world.stopping import STOP_SIGNALS, defer_handlers, is_stop_requested, note_signals, stop_on_interrupt
from tests import warm


@pytest.fixture(autouse=True)
def without_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks run in forks, which cannot use a server that an earlier test has started."""
    monkeypatch.setattr("multiprocessing.forkserver._forkserver._forkserver_pid", None)


@pytest.mark.slow
def test_loader_workers_survive_signals_to_their_group_but_not_terminate() -> None:
    def check() -> None:
        os.setsid()
        protect_loader_workers()
        received = []
        with note_signals(STOP_SIGNALS, lambda: received.append(None)):
            batches = iter(DataLoader(range(6), num_workers=1, multiprocessing_context="forkserver"))
            for index in range(6):
                os.killpg(0, STOP_SIGNALS[index % 2])
                assert next(batches).item() == index
        assert len(received) == 6
        assert count_unprotected_workers() == 0
        (worker,) = multiprocessing.active_children()
        worker.terminate()  # as Python does at exit
        worker.join(30)
        assert worker.exitcode == 0

    warm.elsewhere(check, 120)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", pytest.param("forkserver", marks=pytest.mark.slow)])
def test_loader_workers_survive_signals_without_an_inherited_mask(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """As the children of a fork server that was already running, with a thread that an import has started."""
    monkeypatch.setattr(loader_workers, "block_scheduler_signals", nullcontext)

    def check() -> None:
        os.register_at_fork(after_in_child=lambda: threading.Thread(target=time.sleep, args=(60,), daemon=True).start())
        protect_loader_workers()
        batches = iter(DataLoader(range(12), num_workers=1, multiprocessing_context=method))
        assert next(batches).item() == 0
        (worker,) = multiprocessing.active_children()
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
            os.kill(worker.pid, number)
        assert [next(batches).item() for _ in range(8)] == list(range(1, 9))
        worker.terminate()
        worker.join(30)
        assert worker.exitcode == 0

    warm.elsewhere(check, 120)


def test_loader_worker_ends_with_its_parent_but_other_processes_keep_their_signals(tmp_path: Path) -> None:
    def start() -> None:
        protect_loader_workers()
        other = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        other.start()
        other.terminate()
        other.join()
        assert other.exitcode == -signal.SIGTERM
        busy = DataLoader([600], num_workers=1, batch_size=None, collate_fn=time.sleep, multiprocessing_context="fork")
        batches = iter(busy)
        (tmp_path / "pid").write_text(str(batches._workers[0].pid))
        os._exit(0)

    warm.elsewhere(start)
    deadline = time.monotonic() + 30
    while not has_ended(int((tmp_path / "pid").read_text())):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize("number", STOP_SIGNALS)
def test_repeated_signal_is_one_request_and_ends_the_program_afterwards(number: int) -> None:
    def check() -> None:
        signal.signal(number, signal.SIG_DFL)
        requests = []
        with pytest.raises(SystemExit) as end, stop_on_interrupt():  # noqa: PT012
            for _ in range(2):
                signal.raise_signal(number)
                requests.append(is_stop_requested())
        assert requests == [True, True]
        assert end.value.code == 128 + number
        assert signal.getsignal(number) == signal.SIG_DFL

    warm.elsewhere(check)


def test_deferred_handler_runs_afterwards_and_is_never_formatted() -> None:
    events = []

    class Handler:
        def __call__(self, signum: int, frame: object) -> None:
            events.append("handled")

        def __repr__(self) -> str:
            events.append("formatted")
            return "a handler that holds a model"

    handler = Handler()
    earlier = signal.signal(signal.SIGTERM, handler)
    try:
        with defer_handlers():
            signal.raise_signal(signal.SIGTERM)
            events.append("stepped")
        assert events == ["stepped", "handled"]
        assert signal.getsignal(signal.SIGTERM) is handler
        with defer_handlers():
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGTERM, earlier)
