"""A run that multiplies in a type that the processor emulates gets a warning."""

from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.engines import emulation, first_step
from gossipsim.experiments.builder import warnings
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import make_plan
from tests.helpers import DIGITS, SGD, config, spec

LINEAR = "gossipsim.models.LogisticRegression"


class Whitening(torch.optim.SGD):
    def __init__(self, params, lr=0.1, dtype="bfloat16"):
        super().__init__(params, lr)
        self.dtype = dtype

    @torch.no_grad()
    def step(self):
        weight = self.param_groups[0]["params"][0]
        gradient = weight.grad.to(getattr(torch, self.dtype))
        weight -= gradient @ gradient.T @ gradient


class Casting(nn.Linear):
    def __init__(self, casts=True):
        super().__init__(64, 10)
        self.casts = casts

    def forward(self, x):
        with torch.autocast("cpu", enabled=self.casts):
            return super().forward(x.flatten(1)).float()


def build_compiled():
    return torch.compile(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)), backend="eager", fullgraph=True)


def build_without_bias():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10, bias=False))


def list_warnings(monkeypatch, emulated, model=LINEAR, optimizer=SGD, **trainer):
    for module in (emulation, warnings):
        monkeypatch.setattr(module, "list_emulated_types", partial(frozenset, emulated))
    _, issues = make_plan(Options(config(DIGITS, model, optimizer, trainer={"steps": 1} | trainer), processes=1))
    return [issue.message for issue in issues if "emulates" in issue.message]


CASES = {
    "precision": ({"precision": "bf16"}, "layers multiply in bfloat16"),
    "setting": ({"optimizer": spec("gossipsim.optim.Muon", ns_dtype="bfloat16")}, "Muon multiplies in bfloat16"),
    "autocast": ({"model": f"{__name__}.Casting"}, "it or its loss multiplies in bfloat16"),
}
if hasattr(torch.optim, "Muon"):
    OF_TORCH = {"model": f"{__name__}.build_without_bias", "optimizer": "torch.optim.Muon"}
    CASES["torch"] = OF_TORCH, "Muon multiplies in bfloat16"


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "start"), CASES.values(), ids=CASES)
def test_only_emulated_products_warn(settings, start, monkeypatch):
    (message,) = list_warnings(monkeypatch, ["bfloat16", "float16"], **settings)
    assert message.startswith(start)
    assert list_warnings(monkeypatch, [], **settings) == []


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": "gossipsim.optim.Muon"},
        pytest.param({"model": "gossipsim.models.MLP", "precision": "bf16", "engine": "fast"}, marks=pytest.mark.slow),
        {"model": spec(f"{__name__}.Casting", casts=False)},
        pytest.param({"model": f"{__name__}.build_compiled"}, marks=pytest.mark.slow),
    ],
)
def test_float32_does_not_warn(settings, monkeypatch):
    assert list_warnings(monkeypatch, ["bfloat16", "float16"], **settings) == []


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32"])
def test_first_step_of_an_own_optimizer_shows_its_type(dtype, monkeypatch, tmp_path, recwarn):
    monkeypatch.chdir(tmp_path)
    for module in (emulation, first_step):
        monkeypatch.setattr(module, "list_emulated_types", partial(frozenset, ["bfloat16", "float16"]))
    gs.train(
        nn.Linear(3, 2),
        (torch.ones(8, 3), torch.arange(8) % 2),
        optimizer=partial(Whitening, dtype=dtype),
        nodes=2,
        steps=2,
    )
    messages = [str(warning.message) for warning in recwarn if "emulates" in str(warning.message)]
    assert len(messages) == (dtype != "float32")
    assert all(f"Whitening multiplies in {dtype}" in message for message in messages)
