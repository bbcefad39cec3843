"""Clients that count by their samples: McMahan et al., algorithm 1, where some have more than others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import gossipsim
import gossipsim.strategies
from gossipsim import testing
from tests import helpers
from tests.oracles.federated import drawn, spec

SIZES = (90, 10, 6, 4, 30)
N, ETA = len(SIZES), 0.2
VALUES = np.arange(N) ** 2.0
"""All samples of a clinic have one value: the mean of all clinics is 6, that of all patients 55/14."""

POOLED = np.average(VALUES, weights=SIZES)


class Clinics:
    """Node i has SIZES[i] samples of VALUES[i], or all have as many."""

    input_shape, num_classes = (1,), 1

    def __init__(self, equal: bool = False) -> None:
        sizes = [20] * N if equal else SIZES
        values = torch.cat([torch.full((size,), value) for size, value in zip(sizes, VALUES, strict=True)])
        self.train = TensorDataset(torch.ones(len(values), 1), values.float())
        self.val = self.test = None
        self.shards = list(torch.arange(len(values)).split(list(sizes)))

    def loss_fn(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return (output.reshape(-1) - target).square().mean() / 2

    def metrics_fn(self, output: torch.Tensor, target: torch.Tensor) -> dict[str, float]:
        return {}


def _config(name: str, steps: int, *, equal: bool = False, **params: Any) -> dict[str, Any]:
    return helpers.config(
        helpers.spec(f"{__name__}.Clinics", equal=equal),
        optimizer=helpers.spec("torch.optim.SGD", lr=ETA),
        name="clinics",
        nodes=N,
        trainer={"steps": steps, "batch_size": None, "dtype": "float64", "eval_every": None},
        strategy=spec(name, **{"client_weights": "samples", **params}),
    )


def _run(config: dict[str, Any], folder: Path) -> Any:
    (run,) = gossipsim.run(config, workflow=folder, new=True).runs
    assert run.status == "complete", run.error
    return run


@pytest.mark.slow(only=["FedAvg-params0"])
@pytest.mark.parametrize(
    ("name", "params"),
    [
        ("FedAvg", {"local_steps": 4}),  # equal curvature: local steps do no harm
        ("SCAFFOLD", {"local_steps": 2, "participation": 0.5, "server_lr": 0.5}),
        ("AllReduce", {}),
    ],
)
def test_sample_weights_converge_to_the_pooled_mean(name: str, params: dict[str, Any], tmp_path: Path) -> None:
    steps = 400 if "participation" in params else 200
    run = _run(_config(name, steps, **params), tmp_path / "samples")
    assert np.abs(run.parameters() - POOLED).max() <= 1e-8
    (warned,) = run.summary["warnings"]
    assert "weights nodes by their samples, here 4 to 90" in warned
    assert "train_loss, suboptimality and distance refer to the mean over the nodes" in warned
    equal = _run(_config(name, steps, **params, client_weights="equal"), tmp_path / "equal")
    assert np.abs(equal.parameters() - VALUES.mean()).max() <= 1e-8


def test_only_participating_clients_are_weighted(tmp_path: Path) -> None:
    x = 0.0
    for t in range(7):
        S = drawn(t, 0.5, np.ones(N, dtype=bool))
        ends = VALUES + (x - VALUES) * (1 - ETA) ** 3
        x = np.average(ends[S], weights=np.array(SIZES)[S])
    run = _run(_config("FedAvg", 21, local_steps=3, participation=0.5), tmp_path)
    assert np.abs(run.parameters() - x).max() <= 1e-12


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SCAFFOLD", "AllReduce"])
def test_equal_shards_give_equal_weights_bitwise(name: str, tmp_path: Path) -> None:
    steps = {} if name == "AllReduce" else {"local_steps": 4}
    one, other = (
        _run(_config(name, 20, equal=True, client_weights=weights, **steps), tmp_path / weights)
        for weights in ("samples", "equal")
    )
    assert np.array_equal(one.parameters(), other.parameters())
    assert one.summary["warnings"] == []


@pytest.mark.slow
def test_client_weights_do_not_depend_on_the_process_layout() -> None:
    testing.layout(_config("SCAFFOLD", 20), processes=(1, 2))


def test_unknown_client_weights_are_rejected() -> None:
    for name in ("FedAvg", "SCAFFOLD", "DiLoCo", "AllReduce"):
        with pytest.raises(ValueError, match='client_weights: expected one of "equal", "samples", got "size"'):
            getattr(gossipsim.strategies, name)(client_weights="size")
