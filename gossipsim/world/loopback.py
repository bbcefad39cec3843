"""Explains a connection between machines that fails because gloo has offered a loopback address.

gloo listens on the address of the host name, which is 127.0.1.1 on Debian and Ubuntu. Only the rank that calls this
address gets an error. The rank that listens would wait until the timeout, so it reads the error from the store.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from torch.distributed.distributed_c10d import Store

from gossipsim.utils.launchers import has_several_machines

POLL_SECONDS = 1.0

_KEY = "loopback"


@contextmanager
def explain_loopback(store: Store) -> Iterator[None]:
    """A context in which ranks connect over gloo. If one cannot reach a loopback address, all end with the remedy."""
    if not has_several_machines():
        yield
        return
    ended = threading.Event()
    watcher = threading.Thread(target=_exit_if_posted, args=(store, ended), daemon=True)
    watcher.start()
    try:
        try:
            yield
        finally:
            ended.set()
            watcher.join()
    except RuntimeError as error:
        offered = re.search(r"\[(127\.[\d.]+|::1)\]:\d+", str(error))
        if offered is None:
            raise
        message = (
            f"the machines cannot connect, because a rank has offered its loopback address {offered[1]}. On each "
            "machine, name the interface that leads to the others, as in `export GLOO_SOCKET_IFNAME=eth0`; "
            "launch/multihost.sh finds it"
        )
        with suppress(RuntimeError):
            store.set(_KEY, message)
            time.sleep(2 * POLL_SECONDS)  # the store may end with this rank
        raise ValueError(message) from error


def _exit_if_posted(store: Store, ended: threading.Event) -> None:
    with suppress(RuntimeError):  # the store has ended
        while not ended.wait(POLL_SECONDS):
            if store.check([_KEY]):
                print(f"error: {store.get(_KEY).decode()}", file=sys.stderr, flush=True)
                os._exit(1)  # gloo's wait cannot be interrupted
