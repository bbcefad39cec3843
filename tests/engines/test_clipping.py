"""The shortcuts of DP-SGD equal the sum of clipped gradients, or decline."""

import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs
from gossipsim.engines import clipping, private_loop
from gossipsim.engines.ghost_clipping import (
    UnsupportedUse,
    differentiate_layers,
    list_linear_layers,
    sum_clipped_gradients,
)

pytestmark = pytest.mark.usefixtures("in_tmp_path")

INPUTS = 3 * torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()


@pytest.fixture(autouse=True)
def _seed():
    """With some initial weights, ReLU hides the masked units in all samples."""
    torch.manual_seed(0)


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden, self.head = nn.Linear(4, 4, bias=False), nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.hidden(x).relu_())


class CalledTwice(Plain):
    def forward(self, x):
        return self.head(self.hidden(self.hidden(x).tanh()))


class ReadsWeight(Plain):
    def forward(self, x):
        return self.head(self.hidden(x) @ self.hidden.weight)


class OnSequences(Plain):
    def forward(self, x):
        return self.head(self.hidden(torch.stack([x, x.flip(1)], 1)).prod(1))


def differentiate(model):
    layers = list_linear_layers(model)
    return differentiate_layers(layers, lambda x, y: functional.cross_entropy(model(x), y), INPUTS, LABELS)[0]


def test_the_sum_equals_that_of_single_samples():
    model, expected, norms = Plain(), 0, []
    for x, y in zip(INPUTS.split(1), LABELS.split(1), strict=True):
        model.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), 1.5))
        expected += torch.cat([p.grad.flatten() for p in model.parameters()])
    assert min(norms) < 1.5 < max(norms)
    torch.testing.assert_close(sum_clipped_gradients(differentiate(model), 1.5), expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("cls", [CalledTwice, ReadsWeight, OnSequences])
def test_other_uses_of_a_parameter_are_declined(cls):
    with pytest.raises(UnsupportedUse):
        differentiate(cls())


def test_other_layers_and_tied_weights_are_declined():
    tied = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    tied[1].weight = tied[0].weight
    for model in (tied, nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4))):
        with pytest.raises(UnsupportedUse):
            list_linear_layers(model)


class WithDropout(Plain):
    def forward(self, x):
        return self.head(functional.dropout(self.hidden(x)))


class TwoNames(Plain):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(self.hidden, nn.Tanh(), self.head)

    def forward(self, x):
        return self.layers(x)


class MasksGradient(Plain):
    def __init__(self):
        super().__init__()
        self.head.weight.register_hook(lambda gradient: gradient * torch.tensor([1.0, 0.0, 1.0, 0.0]))


class ScalesGradient(Plain):
    """Clipping hides a factor that all entries share."""

    def __init__(self):
        super().__init__()
        for p in self.parameters():
            p.register_hook(lambda gradient: 2 * gradient)


class KeepsWeightInList(Plain):
    def __init__(self):
        super().__init__()
        self.weights = [self.hidden.weight]
        nn.init.zeros_(self.head.weight)

    def forward(self, x):
        return self.head(x @ self.weights[0])


@pytest.mark.parametrize("shortcut", [clipping.clip_by_layers, clipping.clip_vectorized])
@pytest.mark.parametrize(
    ("cls", "matches"),
    [
        *((cls, True) for cls in (Plain, WithDropout, TwoNames)),
        *((cls, False) for cls in (MasksGradient, ScalesGradient, KeepsWeightInList)),
    ],
)
def test_a_shortcut_is_compared_with_the_loop_over_samples(shortcut, cls, matches):
    model = cls()
    parameters = list(model.parameters())
    state = torch.get_rng_state()
    assert clipping.matches_plain_loop(shortcut, model, functional.cross_entropy, INPUTS[:3], LABELS[:3]) == matches
    assert list(map(id, model.parameters())) == list(map(id, parameters))
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [TwoNames, MasksGradient, KeepsWeightInList])
def test_a_private_run_descends_along_the_clipped_gradients_of_plain_pytorch(cls):
    def build():
        torch.manual_seed(0)
        return cls()

    model = build()
    for _ in range(3):
        total = 0
        for x, y in zip(INPUTS.split(1), LABELS.split(1), strict=True):
            model.zero_grad()
            functional.cross_entropy(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            total += torch.cat([p.grad.flatten() for p in model.parameters()])
        for p, part in zip(model.parameters(), total.split([p.numel() for p in model.parameters()]), strict=True):
            p.data -= 0.5 * part.view(p.shape) / len(INPUTS)

    privacy = {"noise_multiplier": 1e-9, "max_grad_norm": 0.5}
    options = {"nodes": 2, "strategy": "AllReduce", "optimizer": "SGD", "lr": 0.5, "steps": 3, "batch_size": 16}
    (run,) = gs.train(build, (INPUTS, LABELS), privacy=privacy, **options).runs
    torch.testing.assert_close(run.model().state_dict(), model.state_dict(), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Plain, CalledTwice])
def test_a_private_run_equals_one_with_a_gradient_per_sample(cls, monkeypatch):
    def train():
        privacy = {"noise_multiplier": 0.5, "max_grad_norm": 0.3, "delta": 1e-5, "seeded": True}
        results = gs.train(cls, (INPUTS, LABELS), nodes=2, batch_size=4, steps=6, privacy=privacy)
        return results.runs[0].last

    ghost = train()
    monkeypatch.setattr(private_loop, "matches_plain_loop", lambda *_: False)
    assert ghost == pytest.approx(train(), rel=1e-4)


@pytest.mark.slow
def test_a_model_that_was_declined_is_not_tried_at_every_step(monkeypatch):
    tries = []
    monkeypatch.setattr(clipping, "differentiate_layers", lambda *a: tries.append(1) or differentiate_layers(*a))
    privacy = {"noise_multiplier": 0.5, "max_grad_norm": 0.3, "delta": 1e-5, "seeded": True}
    gs.train(CalledTwice, (INPUTS, LABELS), nodes=2, batch_size=4, steps=30, privacy=privacy)
    assert 1 <= len(tries) < 10
