"""A report has the same files in any number of processes, and outlives its workers."""

import os
import shutil
import time
from contextlib import contextmanager
from functools import partial

import pytest

from gossipsim.report import build
from gossipsim.report.figures import workers
from tests.results import fake_experiment


def draw(index, parent, folder, mishap):
    """The first drawing waits until a worker has begun another one."""
    if os.getpid() != parent:
        (folder / str(os.getpid())).touch()
        if mishap == "crash":
            os._exit(1)
        if mishap in ("hang", "ctrl-c"):
            time.sleep(100)
    deadline = time.monotonic() + 60
    while folder and not any(folder.iterdir()) and time.monotonic() < deadline:
        time.sleep(0.01)
    if mishap == "ctrl-c":
        raise KeyboardInterrupt
    return [(index, os.getpid() == parent)]


@contextmanager
def open_drawings(count, *arguments):
    yield [partial(draw, index, *arguments) for index in range(count)]


def assert_workers_have_ended(folder):
    (worker,) = folder.iterdir()
    with pytest.raises(ProcessLookupError):
        os.kill(int(worker.name), 0)


@pytest.mark.parametrize(("count", "processes", "attempts"), [(7, 8, 0), (30, 1, 0), (8, 2, 1)])
def test_drawings_stay_here_without_a_worker(count, processes, attempts, monkeypatch):
    started = []

    def refuse(*_):
        started.append(1)
        raise OSError

    monkeypatch.setattr(workers, "_run_worker", refuse)
    progress = []
    drawings = partial(open_drawings, count, os.getpid(), None, None)
    assert workers.draw_all(drawings, processes, lambda done, _: progress.append(done)) == [
        (k, 1) for k in range(count)
    ]
    assert (progress, len(started)) == (list(range(count)), attempts)


@pytest.mark.slow
@pytest.mark.parametrize("mishap", [None, "crash", "hang"])
def test_drawings_of_a_failed_worker_are_repeated(mishap, tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "MAX_WAIT_SECONDS", 0.1 if mishap else 60)
    plots = workers.draw_all(partial(open_drawings, 8, os.getpid(), tmp_path, mishap), 2)
    assert [index for index, _ in plots] == list(range(8))
    assert plots[-1] == (7, mishap is not None)
    assert_workers_have_ended(tmp_path)


@pytest.mark.slow
def test_ctrl_c_leaves_no_worker(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        workers.draw_all(partial(open_drawings, 8, os.getpid(), tmp_path, "ctrl-c"), 2)
    assert_workers_have_ended(tmp_path)


@pytest.mark.slow
def test_files_do_not_depend_on_the_processes(tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "MIN_DRAWINGS_PER_PROCESS", 1)
    folder = fake_experiment.experiment(tmp_path, models=("M",))
    contents = []
    for processes in (2, 1):
        page = build(folder, processes=processes)
        contents.append({path: path.read_bytes() for path in (page, *folder.glob("plots/**/*.p[nd][gf]"))})
        shutil.rmtree(folder / "plots")
    assert contents[0] == contents[1]
