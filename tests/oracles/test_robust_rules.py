"""Robust rules, attacks on a server and flipped labels against numpy and ByzFL, and the warnings about them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.optimize import minimize
from scipy.stats import trim_mean

from gossipsim import testing
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.mixing.robust import RobustRule, compute_geometric_median, compute_trimmed_mean, mix_nearest_neighbors
from gossipsim.network import InnerProductManipulation, Neighborhood
from gossipsim.spec.config import plan
from gossipsim.testing.first_run import parts_of
from tests.helpers import config, spec
from tests.oracles.attacks import BAD, HONEST, LR, STEPS, TOP_2, C, attacked, final, method, small

ROWS = np.array([[1, 2, -1], [2, 0, 0], [0, 1, 1.5], [-1, 3, 2], [3, 1, -2], [9, -7, 8], [-6, 8, 5]])

# Computed by byzfl 0.0.11 from ROWS, and rounded to ten decimals.
BYZFL_GEOMETRIC_MEDIAN = [0.7782618552, 1.3005057137, 0.7314060586]  # GeometricMedian(nu=1e-12, T=2000)(ROWS)
BYZFL_NNM = [*[[1.0, 1.4, 0.1]] * 5, [3.0, -0.6, 1.3], [-0.8, 2.8, 1.5]]  # NNM(2)(ROWS)
BYZFL_IPM = [-2.0, -2.8, -0.2]  # InnerProductManipulation()(ROWS[:5])


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make_neighborhood(rows: np.ndarray) -> Neighborhood:
    R = torch.from_numpy(rows)
    return Neighborhood(0, R[0], R, torch.full((7, 1), 1 / 7), torch.arange(7) >= 5, np.random.default_rng)


def mix_nearest(R: np.ndarray) -> np.ndarray:
    return np.array([np.mean(sorted(R, key=lambda other: np.linalg.norm(other - row))[:-2], axis=0) for row in R])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("count", "columns"), [(3, 5), (4, 16), (11, 37), (200, 20)])
def test_trimmed_mean_cuts_values_that_are_not_finite_like_numpy(count, columns, dtype) -> None:
    rows = torch.randn(count, columns, dtype=dtype, generator=torch.Generator().manual_seed(0))
    rows[0, ::2], rows[1, ::3], rows[2, ::5] = torch.nan, -torch.inf, torch.nan
    before = rows.clone()
    expected = torch.from_numpy(np.sort(rows.numpy(), axis=0))[1:-1].mean(0)
    torch.testing.assert_close(compute_trimmed_mean(rows, 1), expected, rtol=0, atol=0, equal_nan=True)
    torch.testing.assert_close(rows, before, rtol=0, atol=0, equal_nan=True)


def test_geometric_median_matches_byzfl_and_a_minimizer() -> None:
    median = compute_geometric_median(torch.from_numpy(ROWS))
    np.testing.assert_allclose(median, BYZFL_GEOMETRIC_MEDIAN, atol=1e-6)
    least = minimize(lambda z: np.linalg.norm(ROWS - z, axis=1).sum(), ROWS.mean(0), tol=1e-10).x
    np.testing.assert_allclose(median, least, atol=1e-6)


def test_nearest_neighbor_mixing_and_ipm_match_byzfl_and_numpy() -> None:
    for expected in (BYZFL_NNM, mix_nearest(ROWS)):
        np.testing.assert_allclose(mix_nearest_neighbors(torch.from_numpy(ROWS), 2), expected, atol=1e-14)
    for expected in (BYZFL_IPM, -2 * ROWS[:5].mean(0)):
        np.testing.assert_allclose(InnerProductManipulation()(make_neighborhood(ROWS)), expected, atol=1e-14)


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e300])
@pytest.mark.parametrize("rule", [RobustRule("geometric_median", 2), RobustRule("trimmed_mean", 2, nnm=True)])
def test_rules_survive_extreme_rows(rule: RobustRule, value: float) -> None:
    assert rule(make_neighborhood(np.vstack([ROWS[:5], np.full((2, 3), value)]))).abs().max() <= 3


@pytest.mark.parametrize(
    ("params", "rule"),
    [
        ({}, lambda R: R.mean(0)),
        ({"rule": "median"}, lambda R: np.median(R, axis=0)),
        ({"rule": "trimmed_mean", "tolerated": 2, "nnm": True}, lambda R: trim_mean(mix_nearest(R), 0.3)),
    ],
)
def test_attacked_server_matches_numpy(params: dict[str, Any], rule: Any) -> None:
    x = np.zeros(4)
    for _ in range(STEPS):
        received = x - LR * (x - C)
        received[BAD] = -2 * received[HONEST].mean(0)
        x = rule(received)
    np.testing.assert_allclose(final(attacked(method("FedAvg", **params), "ipm")), [x] * 7, atol=1e-14)


@pytest.mark.parametrize("strategy", ["DSGD", "AllReduce"])
def test_label_flip_equals_training_on_flipped_labels(strategy: str) -> None:
    inputs, labels = torch.from_numpy(np.random.default_rng(0).normal(size=(18, 4))), torch.arange(18) % 3

    def configure(targets: torch.Tensor, **network: Any) -> Any:
        task, trainer = spec("gossipsim.tasks.DatasetTask", train=(inputs, targets)), {"batch_size": 3}
        model, network = "gossipsim.models.LogisticRegression", {"nodes": 3, **network}
        return parts_of(config(task, model, strategy=method(strategy), trainer=trainer, network=network))

    poisoned, flipped = configure(labels, byzantine={"nodes": [1], "attack": "label_flip"}), labels.clone()
    flipped[poisoned.shards[1]] = 2 - labels[poisoned.shards[1]]
    assert not torch.equal(flipped, labels)
    assert np.array_equal(testing.rounds.trajectory(poisoned, 3), testing.rounds.trajectory(configure(flipped), 3))


@pytest.mark.slow
def test_attacked_server_obeys_the_layout_and_resume_laws() -> None:
    strategy = method("FedAvg", participation=0.75, rule="geometric_median", nnm=True)
    experiment = small(strategy, byzantine={"nodes": BAD, "attack": "noise"}, compression=TOP_2)
    testing.layout(experiment, (1, 2))
    assert testing.resume(experiment) > 0


ONE_PEER = {"topology": "gossipsim.network.OnePeerExponential"}


@pytest.mark.parametrize(
    ("experiment", "message"),
    [
        (attacked(method("DSGD"), "alie", [0]), "z is 0 for 1 forged rows of 7"),
        (small(byzantine={"nodes": [0], "attack": "dissensus"}, **ONE_PEER), "needs two honest rows"),
        (small(method("Krum"), topology="ring"), "needs at least 5 rows, but a node combines only 3"),
        (small(method("ClippedGossip", radius="adaptive"), **ONE_PEER), "needs at least 3 rows"),
        (small(method("FedAvg", participation=0.3, rule="median")), "the server combines only 2"),
        (attacked(method("TrimmedMean"), "noise"), "tolerates 1 Byzantine rows of 7, but a node can receive 2"),
        (attacked(method("Krum", tolerated=2), "alie"), None),
    ],
)
def test_void_attacks_and_weak_defenses_warn(experiment: dict[str, Any], message: str | None) -> None:
    _, warnings = preflight(plan(experiment))
    assert any(message in str(issue) for issue in warnings) if message else not warnings
