"""The laws for methods whose server averages the statistics of BatchNorm."""

from __future__ import annotations

from typing import Any

import pytest
from torch import nn

from gossipsim import testing
from gossipsim.strategies import Scaffnew
from gossipsim.testing.first_run import parts_of
from tests.subjects import experiment


def build_model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 4), nn.BatchNorm1d(4), nn.Linear(4, 10))


class OnlyStarts(Scaffnew):
    def round(self, nodes, mix):
        nodes.descend()


def _configure(name: str, **params: Any) -> dict[str, Any]:
    strategy = {"class": f"gossipsim.strategies.{name}", "params": params}
    config = experiment("CNN with dropout, SGD momentum", nodes=4)
    config["tasks"] = [config["tasks"][0] | {"models": [{"class": f"{__name__}.build_model"}]}]
    return config | {"strategy": strategy}


@pytest.mark.slow
def test_local_epochs_keep_layout_and_resume() -> None:
    config = _configure("FedAvg", participation=0.5, local_epochs=1, reset_optimizer=True)
    config["trainer"]["params"] |= {"batch_size": 128}
    testing.layout(config, processes=(1, 3))
    testing.resume(config)


@pytest.mark.slow
def test_gossip_with_local_epochs_keeps_the_laws_on_unequal_shards() -> None:
    config = _configure("LocalThenGossip", local_epochs=1)
    config["partition"] = {"class": "Dirichlet", "params": {"alpha": 0.3}}
    config["trainer"]["params"] |= {"batch_size": 128}
    testing.layout(config, processes=(1, 3))
    testing.resume(config)


@pytest.mark.slow
def test_own_loop_equals_the_run() -> None:
    testing.own_loop(_configure("FedAvg", local_steps=2, participation=0.5, reset_optimizer=True), steps=6)


def test_server_has_a_place_for_the_buffers_before_it_has_heard_a_client() -> None:
    config = _configure("Scaffnew", over="server")
    config["trainer"]["params"]["engine"] = "loop"
    nodes, _ = next(testing.states(parts_of(config), 1, strategy=OnlyStarts(over="server")))
    assert nodes.state_dict()["server"]["buffers"].shape == (4 + 4 + 1,)  # means, variances and the count of batches
