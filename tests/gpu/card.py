"""The fixture `gpu`: a real card under `pytest -m gpu` if the machine has one, otherwise a pretended one.

Other selections never use the card, because a process that has used CUDA cannot fork the ranks of later tests.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest


def uses_card(config: pytest.Config) -> bool:
    if config.getoption("markexpr").split(" and ")[0] != "gpu":
        return False
    from gossipsim.world.gpus import count_gpus

    return count_gpus() > 0


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "gpu" in getattr(item, "fixturenames", ()):
            item.add_marker("gpu")


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if config.getoption("markexpr").startswith("gpu"):
        terminalreporter.write_line("GPU: real" if uses_card(config) else "GPU: simulated, because none was found")


@pytest.fixture
def gpu(request: pytest.FixtureRequest) -> Iterator[Any]:
    """The pretended driver. With a real card, it records nothing."""
    from tests.gpu import pretended

    if uses_card(request.config):
        yield pretended.Driver()
    else:
        with pretended.gpus(1) as driver:
            yield driver
