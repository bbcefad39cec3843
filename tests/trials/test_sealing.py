"""What a sealed fork leaves alone, what still works in it, and when it is given up or repeated."""

from __future__ import annotations

import glob
import multiprocessing
import os
import queue
import shutil
import socket
import sqlite3
import subprocess
import tempfile
import threading
import time
from multiprocessing.connection import Client, Listener
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import gossipsim as gs
from gossipsim.world import isolation
from gossipsim.world.isolation import call_isolated


@pytest.fixture(autouse=True)
def _in_a_call_of_its_own():
    isolation.forget_hung_forks()
    yield
    isolation.forget_hung_forks()


def read_folder():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def test_trial_reads_what_it_writes_and_changes_no_file():
    Path("old").mkdir()
    for name in ("log.txt", "gone.txt", "old/kept.txt", "best.pt", "x.txt"):
        Path(name).write_text("1\n")
    before = read_folder()

    def trial():
        with open("log.txt", "a") as log:
            log.write("2\n")
        torch.save(3, "new.pt")
        shutil.copy2("new.pt", "copy.pt")
        os.replace("copy.pt", "best.pt")
        np.savetxt("x.txt", [4.0])
        os.remove("gone.txt")
        shutil.rmtree("old")
        found = [Path("log.txt").read_text(), torch.load("best.pt"), float(np.loadtxt("x.txt"))]
        return [*found, Path("new.pt").exists(), Path("copy.pt").exists(), gs.is_trial()]

    assert call_isolated([trial]) == [["1\n2\n", 3, 4.0, True, False, True]]
    assert read_folder() == before
    assert not gs.is_trial()


def test_trial_can_replace_folders_and_take_a_lock_twice():
    Path("best").mkdir()
    Path("best/old").write_text("1")

    def trial():
        for _ in range(2):
            os.close(os.open("lock", os.O_CREAT | os.O_EXCL))
            os.makedirs("next/inner")
            Path("next/inner/new").write_text("2")
            shutil.rmtree("best")
            os.rename("next", "best")
            os.remove("lock")
        return [os.listdir("best"), Path("best/inner/new").read_text(), Path("next").exists()]

    assert call_isolated([trial]) == [[["inner"], "2", False]]
    assert sorted(map(str, Path().rglob("*"))) == ["best", "best/old"]


def test_listing_has_the_changes_of_the_trial():
    Path("cases").mkdir()
    for name in ("kept", "changed", "gone"):
        Path("cases", name).write_text("1")
    before = read_folder()

    def trial():
        Path("cases/new").write_text("2")
        Path("cases/changed").write_text("3")
        os.remove("cases/gone")
        sizes = {entry.name: entry.stat().st_size for entry in os.scandir("cases")}
        return [sorted(os.listdir("cases")), [Path(name).read_text() for name in sorted(glob.glob("cases/*"))], sizes]

    assert call_isolated([trial]) == [
        [["changed", "kept", "new"], ["3", "1", "2"], {"changed": 1, "kept": 1, "new": 1}]
    ]
    assert read_folder() == before


def test_links_of_a_trial_change_no_real_file():
    Path("real").write_text("1")

    def trial():
        for step in "23":
            Path(step).write_text(step)
            os.symlink(step, "next")
            os.replace("next", "latest")
        os.mkdir("backup")
        shutil.copyfile("latest", "backup/latest", follow_symlinks=False)
        os.link("backup/latest", "hard")
        os.symlink("real", "alias")
        linked = Path("alias").read_text()
        Path("alias").write_text("4")
        return [Path("latest").read_text(), Path("latest").is_symlink(), Path("hard").read_text(), linked]

    assert call_isolated([trial]) == [["3", True, "3", "1"]]
    assert read_folder() == {"real": b"1", "alias": b"1"}


@pytest.mark.parametrize("is_repeated", [False, True])
def test_trial_can_make_and_remove_a_link_in_each_call(is_repeated):
    Path("meshes").mkdir()
    Path("meshes/fine").write_text("1")

    def solve():
        os.symlink("meshes", "input")
        if is_repeated:
            Path("request").write_text("2")
        content = subprocess.check_output(["cat", "input/fine"], text=True)
        os.remove("input")
        return content

    assert call_isolated([solve, solve], may_repeat=True) == ["1", "1"]
    assert sorted(map(str, Path().rglob("*"))) == ["meshes", "meshes/fine"] + ["request"] * is_repeated


def test_link_stays_with_the_folder_that_a_program_has_set_up():
    Path("mesh").write_text("1")

    def solve():
        if not Path("case").exists():
            subprocess.run(["mkdir", "case"], check=True)
            os.symlink("../mesh", "case/mesh")
        Path("request").write_text("2")
        return subprocess.check_output(["cat", "case/mesh", "request"], text=True)

    assert call_isolated([solve], may_repeat=True) == ["12"]


def test_trial_removes_no_file_that_its_program_has_written():
    Path("log").write_text("1")
    Path("packed").write_text("3")

    def trial():
        subprocess.run("printf 2 >> log && mv packed unpacked", shell=True, check=True)
        data = Path("unpacked").read_text()
        os.remove("unpacked")
        Path("converted").write_text(data)
        os.rename("log", "archive")
        return sorted(os.listdir())

    assert call_isolated([trial]) == [["archive", "converted"]]
    assert read_folder() == {"log": b"12", "unpacked": b"3"}


def test_scratch_database_is_removed():
    def trial():
        for _ in range(2):
            database = sqlite3.connect("scratch.db")
            database.execute("create table hits (label)")
            database.close()
            os.remove("scratch.db")
        return "done"

    assert call_isolated([trial]) == ["done"]
    assert os.listdir() == []


def test_trial_that_is_cut_short_leaves_no_lock_and_no_temporary_file():
    def trial():
        os.close(os.open("lock", os.O_CREAT | os.O_EXCL))
        Path(tempfile.mkdtemp(dir="."), "file").touch()
        os._exit(0)

    assert call_isolated([trial]) == [None]
    assert os.listdir() == []


def test_released_lock_of_another_process_stays():
    def trial():
        os.close(os.open("lock", os.O_CREAT | os.O_EXCL))
        os.remove("lock")
        return subprocess.run(["touch", "lock"], check=False).returncode

    assert call_isolated([trial]) == [0]
    assert os.listdir() == ["lock"]


def test_finished_trial_keeps_a_temporary_folder_that_a_database_may_name():
    (folder,) = call_isolated([lambda: tempfile.mkdtemp(dir=".")])
    assert Path(folder).is_dir()


def test_temporary_directory_that_a_trial_keeps_is_removed():
    kept = []
    assert call_isolated([lambda: kept.append(tempfile.TemporaryDirectory(dir=".")) or len(os.listdir())]) == [1]
    assert os.listdir() == []


def test_sealed_trial_starts_only_programs_that_it_waits_for():
    assert call_isolated([lambda: subprocess.Popen(["touch", "started"]).pid]) == [None]
    assert os.listdir() == []
    assert call_isolated([lambda: subprocess.Popen(["true"]).wait()]) == [0]


@pytest.mark.slow
def test_trial_with_a_loaders_worker_keeps_its_seal():
    def trial():
        Path("log").write_text("1")
        return [int(batch) for batch in DataLoader(range(3), num_workers=1, multiprocessing_context="fork")]

    assert call_isolated([trial], may_repeat=True) == [[0, 1, 2]]
    assert os.listdir() == []


def test_trial_that_reads_an_open_file_by_its_name_is_repeated():
    with open("x", "wb", buffering=0) as file:
        assert call_isolated([lambda: [file.write(b"a"), Path("x").read_text()]], may_repeat=True) == [[1, "a"]]


def test_trial_that_names_its_file_to_a_local_server_is_repeated():
    def trial():
        Path("request").write_text("a")
        socket.create_connection(address).close()
        return "sent"

    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        assert call_isolated([trial]) == [None]
        assert call_isolated([trial], may_repeat=True) == ["sent"]
    assert Path("request").read_text() == "a"


def test_trial_that_names_its_file_to_a_listener_of_multiprocessing_gives_up():
    def trial():
        Path("request").write_text("a")
        Client(listener.address).close()
        return "sent"

    with Listener() as listener:
        assert call_isolated([trial]) == [None]


@pytest.mark.slow
def test_trial_that_waits_for_the_semaphore_of_another_process_is_repeated():
    asked, answered = (multiprocessing.get_context("fork").Semaphore(0) for _ in range(2))
    server = threading.Thread(target=lambda: asked.acquire(timeout=30) and answered.release())
    server.start()
    assert call_isolated([lambda: asked.release() or answered.acquire()], may_repeat=True) == [True]
    server.join()


@pytest.mark.slow
def test_slow_programs_do_not_count_as_polling(monkeypatch):
    monkeypatch.setattr(isolation, "MAX_STALLED_SECONDS", 2.0)

    def trial():
        for _ in range(30):
            subprocess.run(["sleep", "0.1"], check=True)
            sum(range(1_000_000))
        return "done"

    assert call_isolated([trial]) == ["done"]


def test_program_does_not_see_a_removed_file():
    Path("reply").write_text("old")

    def trial():
        os.remove("reply")
        subprocess.run("printf new >> reply", shell=True, check=True)
        return Path("reply").read_text()

    assert call_isolated([trial], may_repeat=True) == ["new"]


def test_temporary_files_work_in_a_trial():
    def trial():
        with tempfile.NamedTemporaryFile() as file, tempfile.TemporaryDirectory(dir=".") as folder:
            torch.save(1, file.name)
            Path(folder, "a").write_text("b")
            by_program = subprocess.check_output(["cat", f"{folder}/a"], text=True)
            found = [torch.load(file), os.listdir(folder), by_program]
        descriptor, name = tempfile.mkstemp(dir=".")
        os.write(descriptor, b"c")
        os.replace(name, "saved")
        return [*found, Path("saved").read_text()]

    assert call_isolated([trial]) == [[1, ["a"], "b", "c"]]
    assert os.listdir() == []


def test_open_files_and_shared_memory_stay_unchanged():
    counter = multiprocessing.get_context("fork").Value("i", 1)
    tensor = torch.ones(3).share_memory_()
    with open("log", "w") as log, open("table", "w+") as table:
        table.write("ab")
        table.seek(1)

        def trial():
            print("x", file=log, flush=True)
            os.fsync(log.fileno())
            rest = table.read()
            print("x", file=table, flush=True)
            counter.value += 1
            return [rest, counter.value, tensor.add_(1).tolist()]

        assert call_isolated([trial]) == [["b", 2, [2, 2, 2]]]
    assert read_folder() == {"log": b"", "table": b"ab"}
    assert (counter.value, tensor.tolist()) == (1, [1, 1, 1])


def test_writes_of_any_size_neither_block_nor_arrive():
    sender, receiver = socket.socketpair()
    read_end, write_end = os.pipe()
    events = queue.Queue(1)
    with sender, receiver, open(read_end, "rb") as reader, open(write_end, "wb") as writer:
        with socket.socket(type=socket.SOCK_DGRAM) as monitor:
            monitor.bind(("127.0.0.1", 0))
            address = monitor.getsockname()

            def trial():
                sender.sendall(bytes(5_000_000))
                writer.write(bytes(5_000_000))
                for _ in range(100):
                    monitor.sendto(bytes(50_000), address)
                    events.put(0)
                return "done"

            assert call_isolated([trial]) == ["done"]
            for end in (receiver, monitor):
                with pytest.raises(BlockingIOError):
                    end.recv(1, socket.MSG_DONTWAIT)
        writer.close()
        assert reader.read() == b""


@pytest.mark.parametrize("may_repeat", [False, True])
def test_trial_that_needs_an_answer_has_no_outcome_unless_it_is_repeated(may_repeat):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as echo:

        def ask_by_pipe():
            echo.stdin.write(b"a\n")
            return echo.stdout.readline().decode()

        def ask_by_file():
            Path("request").write_text("b")
            return subprocess.run(["cat", "request"], capture_output=True, text=True, check=False).stdout

        outcomes = call_isolated([ask_by_pipe, ask_by_file, lambda: "c"], may_repeat=may_repeat)
    assert outcomes == (["a\n", "b", "c"] if may_repeat else [None, None, "c"])


@pytest.mark.slow
def test_trial_that_polls_for_the_reply_to_a_file_is_repeated(monkeypatch):
    monkeypatch.setattr(isolation, "MAX_STALLED_SECONDS", 0.5)

    def reply():
        for _ in range(3000):
            if Path("request").exists():
                Path("reply").touch()
                return
            time.sleep(0.01)

    def trial():
        Path("request").write_text("a")
        while not Path("reply").exists():
            time.sleep(0.001)
        return "answered"

    server = threading.Thread(target=reply)
    server.start()
    assert call_isolated([trial], may_repeat=True) == ["answered"]
    server.join()


@pytest.mark.slow
def test_deadlocks_are_not_repeated_and_share_a_few_seconds():
    assert call_isolated([threading.Event().wait, lambda: "healthy"], may_repeat=True) == [None, "healthy"]
    assert call_isolated([threading.Event().wait] * 200) == [None] * 200
    assert isolation._state.deadlock_seconds < 5


@pytest.mark.slow
def test_stalls_share_their_time_without_wait_channels(monkeypatch):
    monkeypatch.setattr(isolation, "read_wait_channels", lambda pid: None)
    monkeypatch.setattr(isolation, "MAX_IDLE_SECONDS", 0.2)
    monkeypatch.setattr(isolation, "MAX_STALLED_SECONDS", 1.5)
    assert isolation.call_if_forks(threading.Event().wait) is None
    assert isolation._state.stalled_seconds < 1.5
    assert call_isolated([threading.Event().wait] * 2) == [None, None]
    assert isolation._state.stalled_seconds < 2 * 1.5
