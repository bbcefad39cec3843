"""The refusals of ordinary slips name their remedy."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.config import plan
from tests.helpers import config

INPUTS, LABELS = torch.eye(3).repeat(8, 1), torch.arange(24) % 3


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def constrain(constraint: Any) -> dict[str, Any]:
    return {"class": "StochasticFrankWolfe", "params": {"constraint": constraint}}


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ({"learning_rate": 0.1}, "did you mean 'lr'?"),
        ({"momentum": 0.5}, 'overrides={"optimizer.params.momentum": ...}'),
        ({"local_steps": 5}, 'overrides={"strategy.params.local_steps": ...}'),
        ({"lr": [0.1, 0.2]}, "gs.sweep("),
        ({"nodes": [2, 4]}, "gs.sweep("),
        ({"strategy": ["FedAvg", "DSGD"]}, "gs.sweep("),
        ({"optimizer": ["SGD", "Adam"]}, "gs.sweep("),
        ({"partition": ["IID", "Sorted"]}, "gs.sweep("),
        ({"topology": "cycle_graph"}, "write 'networkx.cycle_graph'"),
        ({"strategy": "FedAdam"}, "under DiLoCo"),
        ({"partition": "non-iid"}, " Dirichlet, "),
        ({"optimizer": constrain({"class": "L2Ball"})}, " L2, "),
        ({"optimizer": constrain("L2Ball")}, " L2, "),
        ({"optimizer": {"class": "SGD", "lr": 0.1}}, '"params": {"lr": ...}'),
        ({"loss": "cross_entropy"}, "torch.nn.functional.cross_entropy"),
        ({"metrics": ["accuracy"]}, "expected a dict such as"),
        ({"train": (INPUTS, LABELS + 1)}, "subtract 1"),
        ({"model": nn.Linear(3, 2)}, "give the model 3 outputs"),
    ],
)
def test_slip_in_a_call_gets_one_line_with_its_remedy(arguments: dict[str, Any], remedy: str) -> None:
    with pytest.raises((gs.ConfigError, TypeError), match=re.escape(remedy)) as caught:
        gs.train(**{"model": nn.Linear(3, 3), "train": (INPUTS, LABELS)} | arguments)
    assert "\n" not in str(caught.value)


def test_inputs_and_targets_are_one_argument() -> None:
    with pytest.raises(TypeError, match=r"\(X, y\)"):
        gs.train(nn.Linear(3, 3), INPUTS, LABELS)


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [({"epochs": 3}, "'trainer.params.epochs'"), ({"network": {"nodes": [2, 4]}}, 'list them in "grid"')],
)
def test_slip_in_a_file_names_the_right_place(changes: dict[str, Any], remedy: str) -> None:
    with pytest.raises(gs.ConfigError, match=re.escape(remedy)):
        plan(config() | changes)


def test_slips_in_a_command_name_their_remedy() -> None:
    Path("train.py").write_text("import torch")
    assert "run it with python" in CliRunner().invoke(app, ["run", "train.py"]).output
    assert "network.nodes=16" in CliRunner().invoke(app, ["run", "quickstart", "--nodes", "4"]).output


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")
@pytest.mark.parametrize(("radius", "warns"), [(0.1, True), (1.5, False)])
def test_radius_that_crushes_a_network_suggests_automatic_ones(radius: float, warns: bool) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 12), nn.Linear(12, 3))  # its parameters have norms of about 2, 1.2, 1 and 0.3
    optimizer = constrain({"class": "L2", "params": {"radius": radius}})
    (run,) = gs.train(model, (INPUTS, LABELS), optimizer=optimizer, nodes=1, steps=1).runs
    assert any("was projected" in text for text in run.summary["warnings"])
    assert any('"auto*20"' in text for text in run.summary["warnings"]) == warns
