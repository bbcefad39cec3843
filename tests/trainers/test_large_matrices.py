"""Frank-Wolfe on matrices whose decompositions are expensive. Most tests lower the size from which that is so."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.optim.constraints import NuclearBall, spectral
from gossipsim.utils.svd import compute_largest_singular_value

NODES, STEPS, SHAPE, RADIUS = 4, 5, (6, 7), 3.0
TARGETS = torch.randn(NODES, *SHAPE, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def large(monkeypatch):
    monkeypatch.setattr("gossipsim.optim.constraints.large_matrices.MAX_CHEAP_SIDE", 5)


def count_calls(monkeypatch, name):
    calls = []
    original = getattr(spectral, name)
    monkeypatch.setattr(spectral, name, lambda x: calls.append(1) or original(x))
    return calls


def minimize(start=None, **options):
    functions = [lambda x, target=target: (x - target).square().sum() for target in TARGETS]
    options = {"constraint": NuclearBall(RADIUS), "steps": STEPS, "eval_every": 1, "on_error": "raise"} | options
    return gs.minimize(functions, torch.zeros(SHAPE).double() if start is None else start, **options).runs[0]


def measure_worst(run):
    return max(np.linalg.norm(row.reshape(SHAPE), "nuc") - RADIUS for row in np.asarray(run.parameters()))


@pytest.mark.slow
def test_only_the_last_evaluation_decomposes_every_node(large, monkeypatch):
    calls = count_calls(monkeypatch, "_singular_values")
    run = minimize()
    assert all(record["feasibility_worst"] == record["feasibility"] for record in run.history[:-1])
    assert STEPS + 1 + NODES <= len(calls) < STEPS + 1 + 3 * NODES


@pytest.mark.slow
@pytest.mark.parametrize("case", ["small", "own set", "own strategy", "compressed"])
def test_other_runs_measure_every_node(case, monkeypatch, request):
    class OwnBall(NuclearBall):
        pass

    class OwnStrategy(gs.strategies.DeFW):
        pass

    if case != "small":
        request.getfixturevalue("large")
    calls = count_calls(monkeypatch, "_singular_values")
    options = {
        "own set": {"constraint": OwnBall(RADIUS)},
        "own strategy": {"strategy": OwnStrategy},
        "compressed": {"compression": gs.compression.TopK(fraction=0.5)},
    }
    minimize(**options.get(case, {}))
    assert len(calls) >= (STEPS + 1) * NODES


@pytest.mark.slow
@pytest.mark.parametrize(("ends_early", "processes"), [(False, 1), (True, 1), (True, 2)])
def test_last_evaluation_finds_a_node_outside(large, ends_early, processes, monkeypatch):
    round_of_defw = gs.strategies.DeFW.round

    def push_out(self, nodes, mix):
        round_of_defw(self, nodes, mix)
        if nodes.step == 2:
            nodes.X += torch.tensor([[900.0], [-900], [0], [0]])[list(nodes.ids)]  # their mean stays inside

    def stop(run):
        if ends_early and run.step == 3:
            run.stop()

    monkeypatch.setattr(gs.strategies.DeFW, "round", push_out)
    with pytest.warns(gs.ExperimentWarning, match="ends outside"):
        run = minimize(callbacks=[stop], processes=processes)
    assert run.history[-1]["step"] == (3 if ends_early else STEPS)
    assert run.history[-1]["feasibility_worst"] == pytest.approx(measure_worst(run), rel=1e-9)
    assert run.history[2]["feasibility_worst"] == run.history[2]["feasibility"]


def test_common_start_is_projected_once(monkeypatch):
    calls = []
    project = NuclearBall._project_matrix
    monkeypatch.setattr(NuclearBall, "_project_matrix", lambda *arguments: calls.append(1) or project(*arguments))
    start = TARGETS[0]
    monkeypatch.setattr(gs.optim.FrankWolfe, "step", lambda self, closure=None: None)
    run = minimize(start, strategy="LocalOnly", engine="loop", steps=1)
    left, values, right = np.linalg.svd(start.numpy(), full_matrices=False)
    shifts = (values.cumsum() - RADIUS) / np.arange(1, len(values) + 1)
    nearest = left * np.maximum(values - shifts.max(), 0) @ right
    np.testing.assert_allclose(run.parameters(), np.tile(nearest.reshape(-1), (NODES, 1)), atol=1e-12)
    assert len(calls) <= 3  # for the check of the first step, for the nodes, and for the optimum


@pytest.mark.slow
def test_optimum_of_a_large_matrix_takes_few_exact_projections(monkeypatch):
    from gossipsim.optim.constraints.large_matrices import LowRankProjection

    task = gs.tasks.MatrixCompletionTask(60, 80, rank=2, observed=0.3, nodes=2)
    ball = NuclearBall(90.0)
    calls = count_calls(monkeypatch, "compute_svd")

    def project(x):
        return ball.project(x.view(60, 80)).view(-1)

    cheap = task.optimum(project, LowRankProjection(90.0, (60, 80)))
    assert len(calls) <= 10
    exact = task.optimum(project)
    assert len(calls) > 100
    assert cheap.value == pytest.approx(exact.value, abs=1e-12)
    torch.testing.assert_close(cheap.x, exact.x, atol=1e-8, rtol=0)


@pytest.mark.parametrize("shape", [(260, 300), (300, 257), (5, 7)])
def test_largest_singular_value_equals_numpys(shape):
    A = np.random.default_rng(0).standard_normal(shape)
    assert compute_largest_singular_value(torch.tensor(A)) == pytest.approx(np.linalg.norm(A, 2), rel=1e-13)


def test_largest_singular_value_of_a_flat_spectrum():
    rotation = np.linalg.qr(np.random.default_rng(0).standard_normal((320, 320))).Q
    low_pass = rotation * (1 / (1 + np.linspace(0, 2, 320) ** 16)) @ rotation.T
    assert compute_largest_singular_value(torch.tensor(low_pass)) == pytest.approx(1, rel=1e-13)


@pytest.mark.slow
def test_sweep_computes_the_optimum_once(monkeypatch):
    calls = []
    lstsq = torch.linalg.lstsq
    monkeypatch.setattr(torch.linalg, "lstsq", lambda *args, **kwargs: calls.append(1) or lstsq(*args, **kwargs))
    task = gs.tasks.LassoTask(dim=20, rows=5, sparsity=2, nodes=2)
    optimizer = {"class": "ProjectedSGD", "params": {"constraint": gs.optim.constraints.L1(1.0)}}
    gs.train(gs.models.Vector(20), task, optimizer=optimizer, lr=gs.sweep(0.01, 0.02), nodes=2, steps=2)
    assert len(calls) == 1
