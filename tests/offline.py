"""The fast tests must pass on a fresh machine, so they get no data sets and cannot look up other hosts."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Any

import pytest

_look_up = socket.getaddrinfo


def is_fast(item: pytest.Item) -> bool:
    return not (item.get_closest_marker("slow") or item.get_closest_marker("release"))


def pytest_itemcollected(item: pytest.Item) -> None:
    if "data_root" in getattr(item, "fixturenames", ()) and is_fast(item):
        item.add_marker("slow")


@pytest.fixture(autouse=True)
def _keep_fast_tests_offline(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if is_fast(request.node):
            patch.delenv("GOSSIPSIM_DATA", raising=False)
            patch.setattr(socket, "getaddrinfo", _look_up_locally)
        yield


def _look_up_locally(host: str | None, *args: Any, **kwargs: Any) -> Any:
    if host not in (None, "", "localhost", "127.0.0.1", "::1", socket.gethostname()):
        pytest.fail(f"a fast test must work offline, but has looked up {host}")
    return _look_up(host, *args, **kwargs)
