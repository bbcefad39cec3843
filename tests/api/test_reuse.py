"""Results, checkpoints and trained models are used again only if the user's code builds the same things."""

import os
import sys
import types
from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.spec.introspection.identity import identify_object
from tests.api.small import X, Y, cross_entropy, net, train


def setting():
    """A number from a file, which shows only in what the user's code builds."""
    return int(Path("setting").read_text())


@pytest.fixture(autouse=True)
def _setting(_in_a_folder_of_its_own):
    Path("setting").write_text("1")


class OnDisk(torch.utils.data.Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] * (setting() if index == 17 else 1), Y[index]


class Scaled(nn.Linear):
    def forward(self, x):
        return super().forward(x) * setting()


class Failing:
    claims = {"sends": 1}  # noqa: RUF012

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        if nodes.step == 4 and Path("fail").exists():
            raise RuntimeError("as requested")
        nodes.apply(nodes.grad())
        mix.update(nodes.X)


def with_bias(trained):
    model = net()
    nn.init.constant_(model[0].bias, setting()).requires_grad_(trained)
    return model


MODELS = {
    "module structure": lambda: net(nn.Dropout(setting() / 10)),
    "frozen weights": lambda: with_bias(False),
    "forward pass": lambda: Scaled(5, 3),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"data": OnDisk(), "training_step": cross_entropy}, "samples"),
        ({"model": lambda: with_bias(True)}, "initial weights"),
        ({"partition": lambda *_: list(torch.arange(24).tensor_split([5 + setting()]))}, "shards"),
    ],
)
def test_hidden_change_retrains_and_reports_the_reason(arguments, reason, capsys):
    first = train(nodes=2, resume=True, **arguments)
    Path("setting").write_text("2")
    assert train(nodes=2, resume=True, **arguments).last != first.last
    assert f"instead of using workflow/t/exp_0001: it differs in the {reason}" in capsys.readouterr().out
    Path("setting").write_text("1")
    assert train(nodes=2, resume=True, **arguments).directory == first.directory


@pytest.mark.slow
@pytest.mark.parametrize("value", ["1", "2"])
def test_checkpoint_is_resumed_only_if_nothing_has_changed(value, capsys):
    arguments = {"strategy": Failing, "nodes": 2, "epochs": 6, "overrides": {"trainer.params.checkpoint_every": 1}}
    Path("fail").touch()
    assert gs.train(net, OnDisk(), name="t", **arguments).failed
    Path("fail").unlink()
    Path("setting").write_text(value)
    resumed = train(data=OnDisk(), resume=True, **arguments)
    assert np.array_equal(resumed.parameters(), train(data=OnDisk(), new=True, **arguments).parameters())
    assert ("resuming from step 4" in capsys.readouterr().out) == (value == "1")


@pytest.mark.slow
@pytest.mark.parametrize("reason", MODELS)
def test_trained_model_is_refused_after_a_change(reason):
    run = train(MODELS[reason])
    assert cross_entropy(run.model(), (X, Y)).item() == pytest.approx(run.last["train_loss"])
    Path("setting").write_text("2")
    with pytest.raises(ValueError, match=f"has changed since the run, in its {reason}"):
        run.model()


def test_identity_covers_order_hooks_settings_and_shadowed_builtins(monkeypatch):
    layers = [("a", nn.ReLU()), ("b", nn.Tanh())]
    assert identify_object(nn.Sequential(OrderedDict(layers))) != identify_object(
        nn.Sequential(OrderedDict(layers[::-1]))
    )
    settings, weight = types.ModuleType("settings"), nn.Parameter(torch.ones(1))
    settings.__file__, settings.WIDTH = "settings.py", 1

    def function():
        return settings.WIDTH, os.environ.get("DEPTH"), filter, weight

    changes = [
        lambda: None,
        lambda: setattr(settings, "WIDTH", 2),
        lambda: monkeypatch.setenv("DEPTH", "2"),
        lambda: monkeypatch.setattr(sys.modules[__name__], "filter", 3, raising=False),
        lambda: weight.register_hook(torch.sign),
    ]
    assert len({(change(), identify_object(function))[1] for change in changes}) == len(changes)
