"""Constrained methods keep all iterates feasible in training, and make the start feasible."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.models import CNN
from gossipsim.optim import AdaGradSFW, FrankWolfe, ProjectedSGD, StochasticFrankWolfe
from gossipsim.optim.constraints import (
    L2,
    ByShape,
    ConstraintSet,
    KSupportBall,
    Linf,
    Lp,
    NuclearBall,
    SpectralBall,
)
from gossipsim.optim.constraints.base import Scaled
from gossipsim.spec.config import plan
from gossipsim.tasks import DigitsSupervisedTask
from tests import helpers

BATCH = 32

BALLS: dict[str, ConstraintSet] = {
    "Lp": Lp("auto*2", p=3),
    "k-support": KSupportBall("auto*2", k=5),
    "nuclear": NuclearBall("auto*5"),
    "spectral, fast": SpectralBall("auto*2", "exact_fast"),
}


def _train(optimizer: Any, model: torch.nn.Module) -> float:
    """Trains an epoch on the digits; returns the largest violation after any step, relative to the radius."""
    inputs, targets = DigitsSupervisedTask().train.tensors
    order = torch.Generator().manual_seed(0)
    worst = 0.0
    for batch in torch.randperm(len(inputs), generator=order).split(BATCH):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs[batch]), targets[batch]).backward()
        optimizer.step()
        for p, one in optimizer.constraints():
            if isinstance(one, Scaled):
                worst = max(worst, one.violation(p.detach()) / one.r)
    return worst


def _cnn() -> CNN:
    torch.manual_seed(0)
    return CNN((1, 8, 8), 10, channels=[4, 8], hidden=16)


@pytest.mark.slow
@pytest.mark.parametrize("name", BALLS)
def test_stochastic_frank_wolfe_stays_feasible(name: str) -> None:
    model = _cnn()
    worst = _train(StochasticFrankWolfe.for_model(model, BALLS[name], lr=0.2, rescale="gradient"), model)
    print(f"{name}: largest relative violation {worst:.1e}")
    assert worst <= 2e-6


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda model: FrankWolfe.for_model(model, Linf(0.3)),
        lambda model: AdaGradSFW.for_model(model, L2("auto*2"), lr=0.05),
        lambda model: ProjectedSGD.for_model(model, ByShape(SpectralBall(1.0), L2(1.0)), lr=0.2, momentum=0.9),
    ],
    ids=["Frank-Wolfe", "AdaGradSFW", "projected SGD"],
)
def test_other_constrained_optimizers_stay_feasible(make: Any) -> None:
    model = _cnn()
    worst = _train(make(model), model)
    assert worst <= 2e-6


@pytest.mark.slow
def test_plain_sgd_leaves_the_sets() -> None:
    """Without sets the same training leaves them, so the tests above are meaningful."""
    model = _cnn()
    inside = ProjectedSGD.for_model(model, ByShape(SpectralBall(1.0), L2(1.0)), lr=0.2, momentum=0.9)
    sgd = torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9)
    sgd.constraints = inside.constraints  # type: ignore[attr-defined]
    assert _train(sgd, model) > 0.5


def _config(radius: float, **trainer: Any) -> dict[str, Any]:
    ball = helpers.spec("gossipsim.optim.constraints.L2", radius=radius)
    return helpers.config(
        "gossipsim.tasks.DigitsSupervisedTask",
        helpers.spec("gossipsim.models.MLP", hidden=[8]),
        helpers.spec("gossipsim.optim.StochasticFrankWolfe", constraint=ball),
        name="feasible",
        nodes=3,
        trainer={"steps": 10} | trainer,
    )


@pytest.mark.slow
def test_infeasible_start_is_projected_and_reported(tmp_path: Path) -> None:
    (run,) = gossipsim.run(_config(0.5, log={"feasibility": 1, "fw_gap": 5}), workflow=tmp_path / "small").runs
    assert run.history[0]["feasibility"] <= 1e-6
    assert run.summary["start_moved"] > 0
    assert run.summary["warning_names"] == ["small-feasible-set"]
    assert [record["feasibility"] <= 1e-6 for record in run.steps if "feasibility" in record] == [True] * 11
    assert [record["step"] for record in run.steps if "fw_gap" in record] == [0, 5, 10]
    assert run.steps[-1]["fw_gap"] == run.history[-1]["fw_gap"] > 0
    (run,) = gossipsim.run(_config(50.0), workflow=tmp_path / "large").runs
    assert not run.summary["warnings"]


@pytest.mark.slow
def test_unconstrained_parameters_have_no_gap(tmp_path: Path) -> None:
    config = _config(0.5)
    params = config["tasks"][0]["optimizers"][0]["params"]
    sets = {"matrices": params["constraint"], "others": "gossipsim.optim.constraints.Unconstrained"}
    sets["others"] = {"class": sets["others"]}
    params["constraint"] = {"class": "gossipsim.optim.constraints.ByShape", "params": sets}
    (run,) = gossipsim.run(config, workflow=tmp_path).runs
    assert run.status == "complete", run.error
    assert run.history[-1]["fw_gap"] > 0


@pytest.mark.slow
@pytest.mark.parametrize(("radius", "lines"), [(0.5, 1), (50.0, 0)])
def test_header_states_a_projected_start_once(radius: float, lines: int) -> None:
    checked = preflight(plan(_config(radius) | {"seeds": [0, 1, 2]}))
    assert sum("initial model is projected" in note for note in checked.plan.notes) == lines
