"""Layers and augmentations that an engine can get wrong."""

import torch
from torch import nn


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class ClippedWeights(nn.Linear):
    def forward(self, x):
        with torch.no_grad():
            self.weight.clamp_(-0.35, 0.35)
        return super().forward(x)


def change_alias(x):
    alias = x
    alias += 1
    x.clamp_(max=1.5)
    return x


def change_view(x):
    x.view(-1).clamp_(max=0.5)
    return x


class Late(nn.Module):
    """Applies a function once it has seen more than a number of samples."""

    def __init__(self, function, samples=20):
        super().__init__()
        self.function, self.samples = function, samples
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, x):
        self.seen += len(x) * self.training
        return self.function(x) if self.seen > self.samples else x


def add_noise(x):
    return x + torch.randn(x.shape)


class RareDrop:
    def with_targets(self, inputs, targets, generator):
        start = int(torch.rand((), generator=generator) < 0.1)
        return inputs[start:], targets[start:]
