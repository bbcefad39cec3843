"""`nonzeros`, `rank` and metrics after pruning, against numpy and torch.nn.utils.prune."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn.utils import prune

import gossipsim as gs
from gossipsim.optim.constraints import L1
from gossipsim.spec.config import ConfigError
from gossipsim.tasks import DigitsSupervisedTask
from gossipsim.trainers import SupervisedTrainer
from tests import helpers


@pytest.mark.slow
def test_metrics_of_a_network_match_numpy_and_torch_prune(tmp_path: Path) -> None:
    trainer = {"steps": 6, "eval_every": 3, "log": {"nonzeros": 2, "test_loss_pruned_0.8": 3}}
    metrics = {"rank": "min", "accuracy_pruned_0.8": "max"}
    config = helpers.config(helpers.DIGITS, "gossipsim.models.MLP", nodes=2, trainer=trainer, metrics=metrics)
    (run,) = gs.run(config, workflow=tmp_path).runs
    model = run.model()
    layers = [module for module in model.modules() if isinstance(module, torch.nn.Linear)]
    assert run.last["nonzeros"] == sum(np.count_nonzero(p.detach().numpy()) for p in model.parameters())
    assert run.last["rank"] == sum(np.linalg.matrix_rank(layer.weight.detach().numpy()) for layer in layers)
    prune.global_unstructured([(layer, "weight") for layer in layers], prune.L1Unstructured, amount=0.8)
    inputs, targets = DigitsSupervisedTask(**helpers.DIGITS["params"]).test.tensors
    with torch.no_grad():
        output = model(inputs)
    assert run.last["test_accuracy_pruned_0.8"] == pytest.approx(float((output.argmax(1) == targets).double().mean()))
    assert run.last["test_loss_pruned_0.8"] == pytest.approx(float(torch.nn.functional.cross_entropy(output, targets)))
    assert run.last["test_loss_pruned_0.8"] != run.last["test_loss"] == run.history[-1]["test_loss"]
    assert run.steps[-1]["test_loss_pruned_0.8"] == run.last["test_loss_pruned_0.8"]
    assert [record["step"] for record in run.steps if "nonzeros" in record] == [0, 2, 4, 6]


@pytest.mark.slow
def test_metrics_of_the_nodes_match_numpy(tmp_path: Path) -> None:
    optimizer = helpers.spec("FrankWolfe", constraint=helpers.spec("L1", radius=3.0))
    metrics = {"nonzeros": "min", "nonzeros_per_node": "min", "radius_share": "max"}
    config = helpers.config(
        helpers.DIGITS, "LogisticRegression", optimizer, nodes=7, trainer={"steps": 9}, metrics=metrics
    )
    (run,) = gs.run(config, workflow=tmp_path, processes=1).runs
    models = [[p.detach().numpy() for p in run.model(node).parameters()] for node in range(7)]
    nonzeros = np.mean([np.count_nonzero(weight) + np.count_nonzero(bias) for weight, bias in models])
    assert run.last["nonzeros_per_node"] == pytest.approx(nonzeros)
    assert run.last["nonzeros"] > nonzeros
    assert run.last["radius_share"] == pytest.approx(np.mean([np.abs(weight).sum() / 3 for weight, _ in models]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weights", "share"),
    [
        (helpers.spec("KSparsePolytope", radius=2, k=40), lambda w: max(w.max(), w.sum() / 40) / 2),
        (helpers.spec("Box", lower=-1, upper=1), lambda w: None),
        (helpers.spec("Linf", radius=2), lambda w: w.max() / 2),
    ],
    ids=["polytope", "box", "ball"],
)
def test_radius_share_never_reports_the_bias_for_constrained_weights(weights, share, tmp_path):
    sets = helpers.spec("ByShape", matrices=weights, others=helpers.spec("L2", radius=100))
    optimizer = helpers.spec("StochasticFrankWolfe", constraint=sets)
    config = helpers.config(
        helpers.DIGITS, "LogisticRegression", optimizer, nodes=1, trainer={"steps": 3}, metrics={"radius_share": "max"}
    )
    (run,) = gs.run(config, workflow=tmp_path, processes=1).runs
    assert run.last.get("radius_share") == pytest.approx(share(run.model().linear.weight.detach().abs().numpy()))


def test_undefined_metric_is_reported(tmp_path: Path) -> None:
    (run,) = gs.run(helpers.config(trainer={"steps": 1, "log": {"rank": 1}}), workflow=tmp_path).runs
    assert "rank" not in run.last
    assert "the model has none: rank" in " ".join(run.summary["warnings"])


def test_sparsity_must_be_a_fraction() -> None:
    with pytest.raises(ValueError, match=r"sparsity in \[0, 1\)"):
        SupervisedTrainer(log={"test_accuracy_pruned_90": 1})


@pytest.mark.slow
def test_minimize_takes_metrics_by_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    target = torch.arange(12.0).view(3, 4).cos()

    def error(x: torch.Tensor) -> torch.Tensor:
        return (x - target).square().sum()

    (run,) = gs.minimize(error, 0 * target, constraint=L1(3.0), steps=4, metrics=["nonzeros", "rank", error]).runs
    x = run.parameters().reshape(3, 4)
    assert (run.last["nonzeros"], run.last["rank"]) == (np.count_nonzero(x), np.linalg.matrix_rank(x))
    assert 1 < run.last["nonzeros"] <= 4
    assert run.last["error"] == pytest.approx(run.last["train_loss"])
    for metrics, message in ((["nnz"], "'nonzeros' or 'rank'"), ({"r": "rank"}, "needs a matrix")):
        with pytest.raises(ConfigError, match=message):
            gs.minimize(lambda x: x @ x, torch.ones(2), metrics=metrics)
