"""Strategies and configurations for the corrections of exact methods."""

from __future__ import annotations

from typing import Any

from gossipsim.strategies import EXTRA, LocalThenGossip
from tests.helpers import spec
from tests.stored import uncorrected


class Unrelated(LocalThenGossip):
    pass


class Holding:
    def __init__(self) -> None:
        self.phases = [EXTRA()]

    def init(self, nodes: Any, mix: Any) -> None:
        self.phases[0].init(nodes, mix)

    def round(self, nodes: Any, mix: Any) -> None:
        self.phases[0].round(nodes, mix)


def make_config(strategy: Any, nodes: int = 3, **settings: Any) -> dict[str, Any]:
    config = uncorrected.make_config(**settings) | {"strategy": strategy, "network": {"nodes": nodes}}
    config["tasks"][0]["optimizers"] = [spec("torch.optim.SGD", lr=0.05)]
    config["trainer"]["params"]["engine"] = "loop"
    return config
