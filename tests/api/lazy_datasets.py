"""Data sets that open something at their first access. Each stored sample has its index, so a wrong one is noticed."""

import functools
import http.client
import http.server
import multiprocessing
import os
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import Dataset

from tests.api.small import X, Y

ROWS = torch.cat([torch.arange(len(X))[:, None], X], 1).numpy()


class Plain(Dataset):
    """The reference: the same samples and random draws from memory."""

    handle = None

    def __init__(self, place=None):
        self.place = place

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        if self.handle is None:
            self.handle = self.open()
            self.opener = os.getpid()
        assert self.opener == os.getpid(), "the handle is inherited"
        return self.check(index, self.fetch(self.handle, index))

    def check(self, index, row):
        assert row[0] == index, "the sample belongs to another request"
        Path("readers", multiprocessing.current_process().name).touch()
        return torch.tensor(row[1:]) + 0.1 * torch.randn(5), Y[index]

    def open(self):
        return None

    def fetch(self, _, index):
        return ROWS[index]


class SQLite(Plain):
    def __init__(self, _):
        with closing(sqlite3.connect("rows.db")) as database, database:
            database.execute("CREATE TABLE rows (number, content)")
            database.executemany("INSERT INTO rows VALUES (?, ?)", enumerate(map(bytes, ROWS)))

    def open(self):
        return sqlite3.connect("rows.db")

    def fetch(self, database, index):
        (content,) = database.execute("SELECT content FROM rows WHERE number = ?", [index]).fetchone()
        return np.frombuffer(content, np.float32)


class HDF5(Plain):
    def __init__(self, _):
        with pytest.importorskip("h5py").File("rows.h5", "w") as file:
            file.create_dataset("rows", data=ROWS, chunks=(1, 6), compression="gzip")

    def open(self):
        return pytest.importorskip("h5py").File("rows.h5", rdcc_nbytes=0)["rows"]

    def fetch(self, rows, index):
        return rows[index]


class ThreadPool(Plain):
    def open(self):
        return ThreadPoolExecutor(1)

    def fetch(self, pool, index):
        return pool.submit(ROWS.__getitem__, index).result(timeout=60)


class HTTP(Plain):
    def open(self):
        return http.client.HTTPConnection("127.0.0.1", self.place, timeout=20)

    def fetch(self, connection, index):
        connection.request("GET", f"/{index}")
        return np.frombuffer(connection.getresponse().read(), np.float32)


class Session(HTTP):
    """Creates its client at once, which connects at the first request."""

    def __init__(self, place):
        super().__init__(place)
        self.client = self.open()

    def __getitem__(self, index):
        return self.check(index, self.fetch(self.client, index))


@functools.cache
def open_once(cls, place):
    return cls(place).open()


class GlobalConnection(HTTP):
    def __getitem__(self, index):
        return self.check(index, self.fetch(open_once(HTTP, self.place), index))


class GlobalPool(ThreadPool):
    def __getitem__(self, index):
        return self.check(index, self.fetch(open_once(ThreadPool, self.place), index))


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        content = bytes(ROWS[int(self.path[1:])])
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)


@contextmanager
def serve_rows():
    """Yields the port of a server on this machine."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            open_once.cache_clear()
