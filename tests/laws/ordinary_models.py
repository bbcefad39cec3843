"""Tiny classifiers with the kinds of state that people give their models. All take sequences (batch, length, 4)."""

from __future__ import annotations

import warnings
from functools import partial

import torch
from torch import nn
from torch.nn.utils import parametrizations

LENGTH = 6


def make_data(count, seed, length=LENGTH):
    inputs = torch.randn(count, length, 4, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs.mean(1)[:, :3].argmax(1)


@torch.no_grad()
def compute_loss(model, data):
    inputs, targets = data
    output = model.eval()(inputs)
    return nn.functional.cross_entropy(getattr(output, "logits", output), targets).item()


class Classifier(nn.Module):
    def __init__(self, *make_layers):
        super().__init__()
        self.embed = nn.Linear(4, 4)
        self.layers = nn.Sequential(*(make() for make in make_layers))
        self.head = nn.Linear(4, 3)

    def forward(self, x):
        return self.head(self.layers(self.embed(x)).tanh().mean(1))


class CausalAttention(nn.Module):
    def __init__(self, persistent=True):
        super().__init__()
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(LENGTH), persistent=persistent)

    def forward(self, x):
        return (x @ x.mT + self.mask).softmax(-1) @ x


class Tied(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
        self[2].weight = self[0].weight


class Discrete(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("order", torch.randperm(4))
        self.register_buffer("keep", torch.tensor([True, True, False, True]))
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("prime", torch.tensor(2**61 - 1))  # of a hash; float64 would round it

    def forward(self, x):
        if self.training:
            self.steps += 1
        return x[..., self.order] * self.keep + self.steps / 10 + self.prime % 2


class Centering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("last", torch.zeros(4))
        self.register_buffer("center", torch.zeros(4))

    def forward(self, x):
        if self.training:
            self.center = self.last = x.detach().mean((0, 1))
        return x - self.center


class Range(nn.Module):
    """It is not among the `LAYERS`, since PyTorch cannot load its state into a new module."""

    def __init__(self):
        super().__init__()
        zeros = torch.zeros(4)
        self.register_buffer("low", zeros)
        self.register_buffer("high", zeros)

    def forward(self, x):
        if self.training:
            self.high = (self.high + x.detach().amax((0, 1))) / 2
        return (x - self.low) / (1 + self.high.abs())


class Grid(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("grid", torch.linspace(-1, 1, 4).expand(LENGTH, 4), persistent=False)

    def forward(self, x):
        return x + self.grid


class Codebook(nn.Module):
    def __init__(self, as_parameter=False):
        super().__init__()
        if as_parameter:
            self.codes = nn.Parameter(torch.randn(5, 4), requires_grad=False)
        else:
            self.register_buffer("codes", torch.randn(5, 4))

    def forward(self, x):
        points = x.detach().flatten(0, 1)
        nearest = torch.cdist(points, self.codes).argmin(1)
        quantized = self.codes[nearest]
        if self.training:
            self.codes.index_add_(0, nearest, (points - quantized) / len(points))
        return x + (quantized - points).view_as(x)


class GrowingPositions(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.arange(2.0).sin(), persistent=False)

    def forward(self, x):
        if x.shape[1] > len(self.table):
            self.table = torch.arange(x.shape[1]).sin()
        return x + self.table[: x.shape[1], None]


class LazyPositions(nn.Module):
    def __init__(self, length=0):
        super().__init__()
        self.length = length
        self.register_buffer("table", None, persistent=False)

    def forward(self, x):
        if x.shape[1] != self.length:
            self.length = x.shape[1]
            self.table = torch.arange(self.length).sin()
        return x + self.table[:, None]


class LatePositions(nn.Module):
    def forward(self, x):
        if not hasattr(self, "table"):
            self.register_buffer("table", torch.arange(LENGTH).sin(), persistent=False)
        return x + self.table[:, None]


def make_quantized(per_channel):
    from torch.ao import quantization

    layers = nn.Sequential(quantization.QuantStub(), nn.Linear(4, 4), quantization.DeQuantStub())
    with warnings.catch_warnings(action="ignore"):  # deprecations
        layers.qconfig = quantization.get_default_qat_qconfig("x86" if per_channel else "qnnpack")
        return quantization.prepare_qat(layers)


BATCH_NORM = partial(nn.BatchNorm1d, LENGTH)

LAYERS = {
    "mask": [CausalAttention],
    "non-persistent mask": [partial(CausalAttention, persistent=False)],
    "BatchNorm": [BATCH_NORM],
    "tied": [Tied],
    "spectral norm": [lambda: parametrizations.spectral_norm(nn.Linear(4, 4))],
    "spectral norm by hook": [lambda: nn.utils.spectral_norm(nn.Linear(4, 4))],
    "weight norm": [lambda: parametrizations.weight_norm(nn.Linear(4, 4))],
    "frozen": [lambda: nn.Linear(4, 4).requires_grad_(False), lambda: BATCH_NORM().requires_grad_(False)],
    "integers and booleans": [Discrete],
    "expanded buffer": [Grid],
    "two names for one buffer": [Centering],
    "codebook": [Codebook],
    "codebook in a parameter": [partial(Codebook, as_parameter=True)],
    "growing cache": [GrowingPositions],
    "empty cache": [LazyPositions, partial(LazyPositions, None)],
    "late cache": [LatePositions, BATCH_NORM],
    "quantized per channel": [partial(make_quantized, per_channel=True)],
    "quantized per tensor": [partial(make_quantized, per_channel=False)],
}


def make_model(*kinds):
    return Classifier(*(layer for kind in kinds for layer in LAYERS[kind]))


def load_mean_of_ranks(model, new_model):
    """Gives a new model the mean of all ranks' floating-point state, and rank 0's other state."""
    states = [None] * torch.distributed.get_world_size()
    torch.distributed.all_gather_object(states, model.state_dict())
    mean = states[0]
    for name, value in mean.items():
        if value.is_floating_point():
            mean[name] = torch.stack([state[name] for state in states]).mean(0)
    new_model.load_state_dict(mean)
    return new_model
