"""A `python` for shell scripts that starts at once, because a process that has imported torch forks it.

As a program, this file is that `python`. It hands its arguments, environment, folder and streams to :func:`serve`, and
exits with the status of the fork. If it is killed, so is the fork.
"""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
import time
from pathlib import Path

SOCKET = "/var/spool/python.socket"
"""Each machine has its own /var/spool."""

MAX_REQUEST_BYTES = 1 << 17


def install(folder: Path) -> None:
    """Puts the program `python` into a folder."""
    program = folder / "python"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -I -S {__file__} "$@"\n')
    program.chmod(0o755)


def serve(command: list[str]) -> int:
    """Runs a command, and forks for each call of `python` until it ends. Returns its exit status."""
    from tests import warm

    forks: dict[socket.socket, warm.Popen] = {}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(SOCKET)
        server.listen()
        shell = subprocess.Popen(command)
        while shell.poll() is None:
            if _is_readable(server):
                client, _ = server.accept()
                request, streams, _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 3)
                words, folder, environment = json.loads(request)
                options = dict(zip(("stdin", "stdout", "stderr"), streams, strict=True))
                forks[client] = warm.Popen([sys.executable, *words], cwd=folder, env=environment, **options)
                for stream in streams:
                    os.close(stream)
            for client, fork in list(forks.items()):
                if _is_readable(client):  # it has ended, since it sends nothing more
                    fork.kill()
                elif fork.poll() is not None:
                    client.send(bytes([fork.returncode % 256]))
                else:
                    continue
                del forks[client]
                client.close()
            time.sleep(0.05)
    return shell.returncode


def _is_readable(connection: socket.socket) -> bool:
    return bool(select.select([connection], [], [], 0)[0])


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(SOCKET)
        socket.send_fds(connection, [json.dumps([sys.argv[1:], os.getcwd(), dict(os.environ)]).encode()], [0, 1, 2])
        sys.exit(connection.recv(1)[0])
