"""A report has the same files in any number of processes, and outlives its workers."""

import os
import shutil
import sys
import time
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossipsim.results.report import build
from gossipsim.results.report.figures import workers
from gossipsim.results.report.figures.saving import Plot


def draw(index, place, folder, mishap):
    """The first drawing waits until a worker has begun another one."""
    if place == "worker":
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
    return [Plot("", "", "", place, "", Path(str(index)), subject=("a", "b"))]


def draw_all(count, processes, folder=None, mishap=None, on_progress=None):
    """Returns where each drawing was made."""
    drawings = [partial(draw, index, "here", folder, mishap) for index in range(count)]
    plots = workers.draw_all(
        drawings, ["tests.results.report.test_workers", str(folder), str(mishap)], processes, on_progress
    )
    assert [(plot.png, plot.subject) for plot in plots] == [(Path(str(index)), ("a", "b")) for index in range(count)]
    return [plot.title for plot in plots]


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
    assert draw_all(count, processes, on_progress=lambda done, _: progress.append(done)) == ["here"] * count
    assert (progress, len(started)) == (list(range(count)), attempts)


@pytest.mark.slow
@pytest.mark.parametrize("mishap", [None, "crash", "hang"])
def test_drawings_of_a_failed_worker_are_repeated(mishap, tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "MAX_WAIT_SECONDS", 0.1 if mishap else 60)
    assert draw_all(8, 2, tmp_path, mishap)[-1] == ("here" if mishap else "worker")
    assert_workers_have_ended(tmp_path)


@pytest.mark.slow
def test_ctrl_c_leaves_no_worker(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        draw_all(8, 2, tmp_path, "ctrl-c")
    assert_workers_have_ended(tmp_path)


@pytest.mark.release
def test_same_results_give_the_same_files_in_two_processes(directory, monkeypatch):
    def read_files():
        paths = directory / "report.html", *directory.glob("plots/**/*.p[nd][gf]")
        return {path: path.read_bytes() for path in paths}

    monkeypatch.setattr(workers, "MIN_DRAWINGS_PER_PROCESS", 1)
    decode = Mock(wraps=workers._decode_plot)
    monkeypatch.setattr(workers, "_decode_plot", decode)
    of_one_process = read_files()
    shutil.rmtree(directory / "plots")
    build(directory, processes=2)
    assert read_files() == of_one_process
    assert decode.called


if __name__ == "__main__":
    workers.serve([partial(draw, index, "worker", Path(sys.argv[1]), sys.argv[2]) for index in range(8)])
