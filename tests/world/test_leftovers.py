"""A call leaves no threads, open files or garbage behind that would harm the script's next fork."""

import gc
import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.world.forks import fork
from gossipsim.world.processes import has_ended
from gossipsim.world.transport import PeerLost
from tests import warm
from tests.integrations.jobs import run_job
from tests.world.ranks import on_gloo

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def count_threads():
    return len(list(Path("/proc/self/task").iterdir()))


def count_files():
    return len(list(Path("/proc/self/fd").iterdir()))


def collect_in_fork():
    """The exit status of a fork that collects garbage, as a worker of a DataLoader does."""
    child = os.fork()
    if child == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        gc.collect()
        os._exit(0)
    return os.waitpid(child, 0)[1]


def check_repeated_calls(call):
    """The first call may open what lasts as long as the script, such as the connection to the job's store."""
    gc.freeze()  # keeps the collections short
    gc.disable()
    call()
    threads, files = count_threads(), count_files()
    call()
    assert collect_in_fork() == 0, call
    assert count_files() <= files, call  # a peer that has ended closes a socket
    deadline = time.monotonic() + 5  # the system lists a joined thread for a moment longer
    while count_threads() > threads:
        assert time.monotonic() < deadline, call
        time.sleep(0.01)


def test_a_closed_transport_frees_its_group_although_channels_and_transfers_remain():
    kept = []

    def exchange(transport):
        transport.start_receiving_ahead()
        channel = transport.open_channel("records")
        peer = 1 - transport.rank
        transfer = channel.begin([(peer, torch.ones(1))], [(peer, torch.empty(1))])
        transfer.wait()
        transport.stop_receiving_ahead()
        kept.append((channel, transfer))
        transport.close()
        with pytest.raises(PeerLost, match="has been closed"):
            channel.gather(torch.ones(1))

    def compare_files():
        before = count_files()
        on_gloo(2, exchange)
        assert count_files() == before

    warm.elsewhere(compare_files)


def test_our_forks_do_not_collect_the_garbage_of_their_parent(tmp_path):
    class Garbage:
        def __del__(self):
            (tmp_path / str(os.getpid())).touch()

    def fork_with_garbage():
        gc.disable()
        garbage = Garbage()
        garbage.cycle = garbage
        del garbage
        os.waitpid(fork(partial(gc.collect, 0)), 0)
        gc.collect(0)
        assert [path.name for path in tmp_path.iterdir()] == [str(os.getpid())]

    warm.elsewhere(fork_with_garbage)


def test_the_end_of_a_process_is_seen_with_many_open_files():
    def watch_process():
        resource.setrlimit(resource.RLIMIT_NOFILE, (2048, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        with ExitStack() as files, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
            for _ in range(1100):
                files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
            assert not has_ended(process.pid)
            process.stdin.close()
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            assert has_ended(process.pid)

    warm.elsewhere(watch_process)


def train(transport):
    with mock.patch.dict(os.environ, GOSSIPSIM_TRANSPORT=transport):
        gs.train(nn.Linear(4, 2), (X, Y), nodes=2, steps=3, engine="loop")


def train_in_own_loop(*, fails=False, **options):
    model = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    expected = (KeyError, PeerLost) if fails else ()
    with suppress(*expected), gs.Decentralized(model, optimizer, ignore_warnings=["launch-setup"], **options):
        for step in range(3):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(X), Y).backward()
            optimizer.step()
            if fails and step == 1 and os.environ["RANK"] == "1":
                raise KeyError


@pytest.mark.release
def test_threads_and_files_do_not_grow_under_torchrun_and_a_fork_works(tmp_path):
    assert run_job(tmp_path, 2, __file__).count("all calls passed") == 2


if __name__ == "__main__":
    check_repeated_calls(partial(train, "shared"))
    check_repeated_calls(partial(train, "gloo"))
    for loop_options in ({"on_failure": "continue"}, {}, {"max_age": 2}, {"fails": True}):
        check_repeated_calls(partial(train_in_own_loop, **loop_options))
    print("all calls passed", flush=True)
