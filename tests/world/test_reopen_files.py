"""Forked ranks read inherited files independently, and still share outputs."""

import os
import tempfile
import time

import pytest

from gossipsim.world.launcher import Ranks, wait_for_ranks


@pytest.mark.slow
@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs /proc")
@pytest.mark.parametrize("temporary", [False, True])
def test_ranks_have_their_own_read_offsets(tmp_path, temporary):
    (tmp_path / "data").write_bytes(b"abcdefgh")
    with (
        tempfile.TemporaryFile(buffering=0) if temporary else open(tmp_path / "data", "rb", buffering=0) as data,
        open(tmp_path / "log", "wb", buffering=0) as log,
    ):
        if temporary:
            data.write(b"abcdefgh")
        data.seek(2)
        ranks, deadline = Ranks(2, lambda *_: log.write(data.read(2))), time.monotonic() + 30
        try:
            ranks.begin(None)
            while ranks.busy and time.monotonic() < deadline:
                wait_for_ranks([ranks], timeout=0.1)
                ranks.poll()
        finally:
            ranks.stop()
        assert data.tell() == 2
    assert (tmp_path / "log").read_bytes() == b"cdcd"
