"""Final values of the trajectory tests of FrankWolfe.jl, on the same problems.

Source: ZIB-IOL/FrankWolfe.jl, commit 46da6b4, test/trajectory_tests, by Mathieu Besançon, Alejandro Carderera,
Sebastian Pokutta and contributors. frankwolfe_jl.json has the data of the problems and their MIT license.
`max_iteration=k` takes k + 1 steps there. Tolerances are those of Julia's `≈`, or tighter.
"""

import json
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.optim import FrankWolfe
from gossipsim.optim.constraints import KSparsePolytope, ProbabilitySimplex
from gossipsim.optim.step_sizes import Backtracking

DATA = json.loads(Path(__file__).with_name("frankwolfe_jl.json").read_text(encoding="utf-8"))


def first_vertex(n):
    return torch.eye(1, n, dtype=torch.float64)[0]


def descend(function, start, steps, *arguments, **settings):
    """The value after some steps of FrankWolfe, or as soon as its gap is below 1e-5, as in the source."""
    x = torch.nn.Parameter(start)
    optimizer = FrankWolfe([x], *arguments, **settings)

    def closure():
        optimizer.zero_grad()
        (loss := function(x)).backward()
        return loss

    for _ in range(steps):
        optimizer.step(closure)
        if optimizer.fw_gap < 1e-5:
            break
    return float(function(x.detach()))


@pytest.mark.slow
def test_approximate_caratheodory(tmp_path, monkeypatch):
    """approximate_caratheodory.jl, res1, through `minimize`."""
    monkeypatch.chdir(tmp_path)
    results = gs.minimize(lambda x: x @ x, first_vertex(100), constraint=ProbabilitySimplex(), steps=101)
    assert results.runs[0].last["train_loss"] == pytest.approx(0.013144220996494113, rel=1e-12)


def test_approximate_caratheodory_with_away_steps():
    """approximate_caratheodory.jl, res3. Its away-step method counts t from 1."""
    with pytest.warns(UserWarning, match="open-loop"):
        value = descend(lambda x: x @ x, first_vertex(100), 101, ProbabilitySimplex(), "2/(t+3)", variant="away")
    assert value == pytest.approx(0.013030545869576256, rel=1e-12)


@pytest.mark.slow
def test_nonconvex_lasso():
    """nonconvex_lasso.jl."""
    target = torch.tensor(DATA["nonconvex_lasso"], dtype=torch.float64)

    def function(x):
        return 2 * (x - target).norm() ** 3 - x.norm() ** 2

    value = descend(function, first_vertex(1000), 1001, ProbabilitySimplex(), "1/sqrt(t+1)")
    assert value == pytest.approx(-0.039257619800701055, rel=1e-12)


@pytest.mark.slow
def test_sparse_polytope():
    """away_step_cg.jl, res1: the minimum, within its limit of 1,909 steps. The line searches differ."""
    target, polytope = torch.tensor(DATA["away_step_cg"], dtype=torch.float64), KSparsePolytope(k=40, radius=1.0)
    start = -(torch.arange(100) < 40).double()  # its oracle's vertex for a zero gradient
    value = descend(
        lambda x: (x - target).square().sum(), start, 1909, polytope, Backtracking(), variant="blended_pairwise"
    )
    assert value == pytest.approx(0.9223845604218518, rel=1.5e-8)
