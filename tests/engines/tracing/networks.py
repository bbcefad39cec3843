"""Small models that no compiled engine takes, each with its data and its loss."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

SAMPLES = 88
_STREAM = torch.Generator().manual_seed(0)
VECTORS = torch.randn(SAMPLES, 8, generator=_STREAM)
SEQUENCES = torch.randn(SAMPLES, 5, 8, generator=_STREAM)
TOKENS = torch.randint(11, (SAMPLES, 6), generator=_STREAM)
LABELS = torch.randint(3, (SAMPLES,), generator=_STREAM)


class Network(NamedTuple):
    build: Callable[[], nn.Module]
    inputs: torch.Tensor = VECTORS
    loss: Any = None


class Wide(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden, self.head = nn.Linear(8, 6), nn.Linear(14, 3)

    def forward(self, x):
        return self.head(torch.cat([self.hidden(x).tanh(), x], 1))


class Transformer(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.tokens = nn.Embedding(11, 8)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout, batch_first=True)
        self.head = nn.Linear(8, 3)
        self.register_buffer("positions", torch.arange(48.0).view(6, 8).sin())

    def forward(self, x):
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        return self.head(self.layer(self.tokens(x) + self.positions, mask, is_causal=True)[:, -1])


class OwnAttention(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.qkv, self.head = nn.Embedding(11, 8, padding_idx=0), nn.Linear(8, 24), nn.Linear(8, 3)
        self.norm = nn.RMSNorm(8)
        self.future = torch.ones(6, 6).triu(1).bool()

    def forward(self, x):
        q, k, v = self.qkv(self.norm(self.tokens(x))).chunk(3, -1)
        scores = q @ k.mT / 8**0.5
        scores.masked_fill_(self.future, -torch.inf)
        return self.head((scores.softmax(-1) @ v).mean(1))


class Recurrent(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer, self.head = layer(8, 6, batch_first=True, bidirectional=True), nn.Linear(12, 3)

    def forward(self, x):
        return self.head(self.layer(x)[0][:, -1])


class Unrolled(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell, self.head = nn.GRUCell(8, 6), nn.Linear(30, 3)

    def forward(self, x):
        h, states = torch.zeros(len(x), 6), torch.zeros(len(x), 5, 6)
        for t in range(5):
            h = self.cell(x[:, t], h)
            states[:, t] = h
        return self.head(states.flatten(1))


class Noisy(Wide):
    """It has a layer without a gradient, and makes a draw that no output needs."""

    def __init__(self):
        super().__init__()
        self.spare = nn.Linear(2, 2)

    def forward(self, x):
        torch.rand(3)
        return super().forward(x + 0.1 * torch.randn(x.shape))


class Masking(Wide):
    """It writes to new tensors. In the first steps, that changes none of their values."""

    def __init__(self):
        super().__init__()
        nn.init.constant_(self.head.bias, 0.17)

    def forward(self, x):
        weights, shift = torch.tensor([1.0] * 8), torch.zeros(8)
        weights.masked_fill_((self.head.bias.abs().max() > 0.2) & (x[0] > 0), 0)
        x = x + shift
        shift += 1
        return super().forward(x * weights + x.new_tensor([0.5]) * shift)


def build_frozen():
    model = Wide()
    model.hidden.requires_grad_(False)
    return model


def focal_loss(output, target):
    log_p = output.log_softmax(1).gather(1, target[:, None])
    return -((1 - log_p.exp()) ** 2 * log_p).mean()


def build_convolution():
    return nn.Sequential(
        nn.Conv1d(5, 4, 3), nn.GroupNorm(2, 4), nn.GELU(), nn.MaxPool1d(2), nn.Flatten(), nn.Linear(12, 3)
    )


def build_batch_norm():
    return nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.ReLU(inplace=True), nn.Dropout(0.3), nn.Linear(6, 3))


NETWORKS = {
    "cat": Network(Wide),
    "batch norm and dropout": Network(build_batch_norm),
    "transformer": Network(Transformer, TOKENS),
    "transformer with dropout": Network(lambda: Transformer(0.2), TOKENS),
    "own attention": Network(OwnAttention, TOKENS),
    "lstm": Network(lambda: Recurrent(nn.LSTM), SEQUENCES),
    "gru": Network(lambda: Recurrent(nn.GRU), SEQUENCES),
    "rnn": Network(lambda: Recurrent(nn.RNN), SEQUENCES),
    "unrolled": Network(Unrolled, SEQUENCES),
    "conv1d": Network(build_convolution, SEQUENCES),
    "noise and an unused layer": Network(Noisy),
    "writes to new tensors": Network(Masking),
    "frozen": Network(build_frozen),
    "own loss": Network(Wide, loss=focal_loss),
    "class weights": Network(Wide, loss=nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 0.5]))),
    "soft labels": Network(
        Wide, loss=lambda output, target: functional.cross_entropy(output, target, label_smoothing=0.1)
    ),
}
