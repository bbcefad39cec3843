"""`run.model()`: the trained model from the files, with which the recorded figures can be had again."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossipsim
from gossipsim.results import Run
from gossipsim.results.files import write_json
from gossipsim.tasks import DigitsSupervisedTask
from tests import helpers

DIGITS = {"class": "gossipsim.tasks.DigitsSupervisedTask", "params": {"train_size": 200, "val_size": 0}}


class Everything(nn.Module):
    """Frozen and tied parameters, BatchNorm, and buffers of every type, one of which counts what it has seen."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.body = nn.Linear(64, 32).requires_grad_(False)
        self.norm = nn.BatchNorm1d(32)
        self.mix = nn.Linear(32, 32)
        self.again = self.mix
        self.head = nn.Linear(32, num_classes)
        self.register_buffer("seen", torch.zeros(10, dtype=torch.int64))
        self.register_buffer("used", torch.zeros(32, dtype=torch.bool), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden = self.norm(self.body(inputs.flatten(1))).relu()
        if self.training:
            self.seen += 1
            self.used |= hidden.detach().amax(0) > 2.0
        return self.head(self.again(self.mix(hidden * (1.0 + self.used))).relu())


def trained(path: Path, model: Any, **trainer: Any) -> Run:
    sgd = helpers.spec("torch.optim.SGD", lr=0.1)
    uneven = helpers.spec("gossipsim.data.Dirichlet", alpha=0.3, min_samples=2)
    params = {"steps": 8, "batch_size": 8} | trainer
    config = helpers.config(DIGITS, model, sgd, name="trained", nodes=3, trainer=params, partition=uneven)
    gossipsim.run(config, workflow=path, new=True)
    (run,) = gossipsim.load(path).runs
    return run


@torch.no_grad()
def accuracy_and_loss(model: nn.Module) -> tuple[float, float]:
    task = DigitsSupervisedTask(**DIGITS["params"])
    inputs, target = task.test.tensors  # type: ignore[union-attr]
    output = model(inputs)
    return float((output.argmax(1) == target).double().mean()), float(task.loss_fn(output, target))


@pytest.mark.slow
@pytest.mark.parametrize("init", ["same", "independent"])
def test_loaded_model_reproduces_the_recorded_metrics(init: str, tmp_path: Path) -> None:
    run = trained(tmp_path, f"{__name__}.Everything", init=init)
    last, frame = run.last, run.frames()[-1]
    assert accuracy_and_loss(run.model()) == (last["test_accuracy"], last["test_loss"])
    for node in range(3):
        accuracy, loss = accuracy_and_loss(run.model(node=node))
        assert accuracy == pytest.approx(frame["local_test_accuracy"][node], rel=1e-5)
        assert loss == pytest.approx(frame["local_test_loss"][node], rel=1e-5)
    own = run.model(1)
    assert not own.training
    assert own.seen.tolist() == [8] * 10
    assert own.used.dtype == torch.bool
    assert [p.requires_grad for p in own.body.parameters()] == [False, False]
    with np.load(run.directory / "parameters.npz") as arrays:
        assert "beside.body.weight" not in arrays  # it comes with the model


@pytest.mark.slow
def test_model_loads_without_data_and_from_older_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = trained(tmp_path, "gossipsim.models.LogisticRegression", dtype="float64")
    monkeypatch.setattr(DigitsSupervisedTask, "__init__", lambda self: pytest.fail("the data was loaded"))
    model = run.model()
    assert next(model.parameters()).dtype == torch.float64
    monkeypatch.undo()
    summary = {name: value for name, value in run.summary.items() if name != "model_takes"}
    write_json(run.directory / "summary.json", summary)  # as an earlier version left it
    with pytest.warns(gossipsim.results.ChangedResult):
        (old,) = gossipsim.load(tmp_path).runs
    for p, q in zip(old.model().parameters(), model.parameters(), strict=True):
        assert torch.equal(p, q)


def test_model_of_unknown_node_or_missing_parameters_raises(tmp_path: Path) -> None:
    run = trained(tmp_path, "gossipsim.models.LogisticRegression")
    with pytest.raises(ValueError, match="nodes 0 to 2"):
        run.model(3)
    (run.directory / "parameters.npz").unlink()
    with pytest.raises(FileNotFoundError, match="no final parameters"):
        run.model()


class WithOtherState(nn.Linear):
    def __init__(self) -> None:
        super().__init__(2, 2)
        self.register_buffer("graph", torch.eye(2).to_sparse())

    def get_extra_state(self) -> dict[str, int]:
        return {"version": 1}

    def set_extra_state(self, state: dict[str, int]) -> None:
        pass


@pytest.mark.slow
def test_export_names_its_omissions_and_follows_the_umask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    data = torch.eye(2), torch.arange(2)
    (run,) = gossipsim.train(WithOtherState(), data, nodes=1, steps=1, engine="loop").runs
    umask = os.umask(0o007)
    try:
        with pytest.warns(UserWarning, match="leaves out graph.*_extra_state"):
            (file,) = run.export("model").iterdir()
    finally:
        os.umask(umask)
    assert file.stat().st_mode & 0o777 == 0o660
    model = WithOtherState()
    assert model.load_state_dict(load_file(file), strict=False).missing_keys == ["graph", "_extra_state"]
    assert torch.equal(model.weight, run.model().weight)
    assert "graph" in run.model().state_dict()
    (later,) = gossipsim.train(WithOtherState(), data, nodes=1, steps=1, engine="loop", initial=str(file)).runs
    assert later.status == "complete"
