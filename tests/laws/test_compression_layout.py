"""Compressed messages under the laws: every compressor, in CHOCO and for the exchanges of other strategies."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import gossipsim
from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.trainers.algorithm.rounds import connect
from gossipsim.world import World
from gossipsim.world.processes import single_thread_mode
from tests.laws.grids import check_layout
from tests.subjects import experiment

LEARNER = "MLP, stochastic Frank-Wolfe"

COMPRESSORS: dict[str, Any] = {
    "identity": {"class": "gossipsim.compression.Identity"},
    "top-k": {"class": "gossipsim.compression.TopK", "params": {"fraction": 0.1}},
    "rand-k": {"class": "gossipsim.compression.RandK", "params": {"fraction": 0.1}},
    "unbiased rand-k": {"class": "gossipsim.compression.RandK", "params": {"fraction": 0.5, "unbiased": True}},
    "common rand-k": {"class": "gossipsim.compression.RandK", "params": {"fraction": 0.1, "common": True}},
    "sign": {"class": "gossipsim.compression.Sign"},
    "QSGD": {"class": "gossipsim.compression.QSGD", "params": {"levels": 7, "block": 64, "unbiased": False}},
    "unbiased QSGD": {"class": "gossipsim.compression.QSGD", "params": {"levels": 127}},
    "low rank": {"class": "gossipsim.compression.LowRank", "params": {"rank": 2}},
    "per layer": {
        "class": "gossipsim.compression.PerLayer",
        "params": {"compressor": {"class": "gossipsim.compression.RandK", "params": {"k": 12}}},
    },
}


def _compressed(name: str, strategy: str = "LocalThenGossip", **params: Any) -> dict[str, Any]:
    config = experiment(LEARNER, strategy, **params)
    config["network"]["compression"] = COMPRESSORS[name]
    return config


def _strategy(name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"gossipsim.strategies.{name}", "params": params}


@pytest.mark.slow
def test_layout_of_compressed_exchanges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    config = experiment(LEARNER, "GT-atc", nodes=5, steps=3, eval_every=None)
    config["grid"] = {"network.compression": list(COMPRESSORS.values())}
    assert len(check_layout(config, 3, tmp_path)) == len(COMPRESSORS)


@pytest.mark.slow
def test_servers_over_gloo_keep_the_bits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With light records, a server's state reaches only the participants, and evaluations fall within rounds."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    config = experiment(LEARNER, nodes=5, steps=11, eval_every=5, monitor="light")
    partial = {"local_steps": 2, "participation": 0.4, "client_weights": "samples"}
    strategies = [_strategy("FedAvg", **partial), _strategy("SCAFFOLD", **partial), _strategy("DiLoCo", local_steps=2)]
    strategies += [_strategy("AllReduce"), _strategy("AllReduce", collective="server", error_feedback=True)]
    own = [_strategy("StreamingDiLoCo", local_steps=3, delay=2, compressor=None), _strategy("Teleportation", active=2)]
    config["grid"] = {"strategy": strategies + own}
    check_layout(config, 3, tmp_path)


@pytest.mark.slow
def test_layout_of_choco(tmp_path: Path) -> None:
    config = experiment(LEARNER, nodes=4, steps=3, eval_every=None)
    compressors = [compressor for name, compressor in COMPRESSORS.items() if not name.startswith("unbiased")]
    params = [{"compressor": compressor, "gamma": 0.2} for compressor in compressors]
    config["grid"] = {"strategy": [{"class": "gossipsim.strategies.CHOCO", "params": each} for each in params]}
    assert len(check_layout(config, 3, tmp_path)) == len(compressors)


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPRESSORS)
def test_compressed_exchange_keeps_the_mean_and_has_the_predicted_traffic(name: str) -> None:
    parts = Parts(plan(_compressed(name, nodes=6, dtype="float64")).runs[0])
    world = World(parts.count)
    with single_thread_mode():
        nodes = Nodes(world, parts.task, parts.recipe(), parts.shards, parts.tensors(world.device, torch.float64)[0])
        mix = connect(nodes, parts.network, parts.links, parts.compressor)
        X = nodes.X + torch.from_numpy(np.random.default_rng(0).normal(size=nodes.X.shape))
        mixed = mix(X)
    assert float((mixed.mean(0) - X.mean(0)).abs().max()) <= 1e-14
    assert not torch.equal(mixed, X)
    assert parts.compressor is not None
    each = parts.compressor.nbytes(nodes.layout.d, 8, nodes.layout.shapes)
    assert mix.traffic.bytes_sent == 12 * each == parts.costs()["bytes_per_round"]


@pytest.mark.slow
def test_push_sum_weight_is_not_compressed() -> None:
    """Push-sum's weight is no parameter: it is 1 on a doubly stochastic W, and costs one number per edge."""
    config = _compressed("low rank", "push-sum", nodes=6)
    testing.traffic(config, processes=(1,))
    testing.layout(config, processes=(1, 2))
    parts = Parts(plan(_compressed("low rank", "push-sum", nodes=6, dtype="float64")).runs[0])
    plain = Parts(plan(_compressed("low rank", nodes=6, dtype="float64")).runs[0])
    assert np.abs(testing.rounds.trajectory(parts, 4)[-1] - testing.rounds.trajectory(plain, 4)[-1]).max() <= 1e-12


def test_common_entries_are_averaged_and_the_others_stay() -> None:
    """Other ones in each exchange."""
    parts = Parts(plan(_compressed("common rand-k", nodes=6, dtype="float64")).runs[0])
    with single_thread_mode():
        train, _ = parts.tensors(torch.device("cpu"), torch.float64)
        nodes = Nodes(World(parts.count), parts.task, parts.recipe(), parts.shards, train)
        mix = connect(nodes, parts.network, parts.links, parts.compressor)
        X = nodes.X + torch.from_numpy(np.random.default_rng(0).normal(size=nodes.X.shape))
        first, second = mix(X), mix(X)
    averaged = torch.from_numpy(parts.network.matrix(0).toarray()) @ X
    chosen = (first != X).all(0)
    assert int(chosen.sum()) == round(0.1 * X.shape[1])
    torch.testing.assert_close(first, torch.where(chosen, averaged, X), rtol=0, atol=1e-14)
    assert not torch.equal(first, second)


@pytest.mark.slow
def test_uncompressed_is_plain_mixing() -> None:
    """X + (W - I) X, to rounding."""
    found = [
        testing.rounds.trajectory(Parts(plan(config).runs[0]), 4)[-1]
        for config in (_compressed("identity", dtype="float64"), experiment(LEARNER, dtype="float64"))
    ]
    assert np.abs(found[0] - found[1]).max() <= 1e-13


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["AD-PSGD", "stale gossip", "CHOCO, top-k"])
def test_incompressible_strategy_refuses_compression(strategy: str) -> None:
    with pytest.raises(gossipsim.ConfigError, match=r"network.compression: .* does not use the network's compression"):
        gossipsim.run(_compressed("sign", strategy))


def test_a_compressor_that_does_not_fit_is_refused() -> None:
    config = _compressed("top-k")
    config["network"]["compression"] = {"class": "gossipsim.compression.TopK", "params": {"k": 10**9}}
    with pytest.raises(gossipsim.ConfigError, match=r"network.compression: .*k"):
        gossipsim.run(config)
