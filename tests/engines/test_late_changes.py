"""A run leaves its machine code when other code changes an option of the loss, or a variable of the model."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = torch.randn(80, 6, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()
SCALE = 1.0


class Scaled(nn.Sequential):
    def forward(self, inputs):
        return SCALE * self[2](self[1](self[0](inputs)))


MODELS = {
    "closed": lambda: nn.Linear(6, 2),
    "fast": lambda: nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2)),
}


def smooth_partial():
    loss = partial(functional.cross_entropy, label_smoothing=0.0)
    return loss, lambda: loss.keywords.update(label_smoothing=0.3)


def weigh_module():
    loss = nn.CrossEntropyLoss()
    return loss, lambda: setattr(loss, "weight", torch.tensor([1.0, 4.0]))


def train(model, loss, change, **options):
    """Calls `change` after step 4."""

    class Changing(gs.strategies.LocalThenGossip):
        def round(self, nodes, mix):
            super().round(nodes, mix)
            if nodes.step == 4:
                change()

    options = {"nodes": 4, "steps": 8, "batch_size": 8, "eval_every": 4, "jobs": 1} | options
    return gs.train(model, (INPUTS, LABELS), loss=loss, strategy=Changing(), **options).runs


def assert_close_runs(run, plain):
    np.testing.assert_allclose(run.parameters(), plain.parameters(), atol=1e-5)
    np.testing.assert_allclose(*([record["train_loss"] for record in r.history] for r in (run, plain)), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "make_loss", "options"),
    [("closed", weigh_module, {}), ("fast", smooth_partial, {"eval_every": 8})],
)
def test_parameters_and_records_equal_those_of_the_loop(engine, make_loss, options):
    runs = train(MODELS[engine], *make_loss(), **options)
    timing = (runs[0].directory / "timing.jsonl").read_text()
    assert f'"{engine}: ' in timing
    assert "an option of the loss has changed" in timing
    for run, plain in zip(runs, train(MODELS[engine], *make_loss(), engine="loop", **options), strict=True):
        assert_close_runs(run, plain)


def test_the_evaluation_after_a_changed_variable_equals_that_of_the_loop(monkeypatch):
    def double_scale():
        global SCALE  # noqa: PLW0603  the change under test
        SCALE = 2.0

    def train_scaled(**options):
        monkeypatch.setitem(globals(), "SCALE", 1.0)
        return train(lambda: Scaled(*MODELS["fast"]()), None, double_scale, **options)[0]

    run = train_scaled()
    assert "the variable SCALE" in (run.directory / "timing.jsonl").read_text()
    assert_close_runs(run, train_scaled(engine="loop"))


@pytest.mark.parametrize("engine", ["stacked", "fast"])
def test_a_global_hook_for_one_evaluation_keeps_the_engine(engine):
    """As when a callback counts the operations of a forward pass."""

    class Probe:
        def on_start(self, run):
            self.handle = nn.modules.module.register_module_forward_hook(lambda *_: None)

        def on_evaluation(self, run, record):
            self.handle.remove()

    options = {"nodes": 4, "steps": 4, "engine": engine, "callbacks": [Probe()], "on_error": "raise"}
    (run,) = gs.train(MODELS["fast"], (INPUTS, LABELS), **options).runs
    assert run.status == "complete"


@pytest.mark.slow
def test_a_requested_engine_names_the_change():
    with pytest.raises(ValueError, match="an option of the loss has changed"):
        train(MODELS["closed"], *weigh_module(), engine="closed", on_error="raise")
