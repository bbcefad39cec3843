"""Tiny calls of `gs.train` and `gs.minimize`, and what they print."""

from __future__ import annotations

import importlib
import sys
import warnings
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

import gossipsim as gs
from tests.clock.methods import PAPERS_FOLDER
from tests.examples.papers import METHODS as PAPERS

NODES, STEPS, BATCH, RADIUS = 4, 4, 4, 2.0
SIZES = [8, 12, 16, 10]

_generator = torch.Generator().manual_seed(0)
X = torch.randn(sum(SIZES) + 24, 6, generator=_generator)
Y = (X[:, :3] + 0.3 * torch.randn(len(X), 3, generator=_generator)).argmax(1)
SHARDS = [part.tolist() for part in torch.arange(sum(SIZES)).split(SIZES)]
TRAINING = X[:-24], Y[:-24]
HELD_OUT = X[-24:], Y[-24:]
ROWS = [(X[shard].double(), Y[shard].double() + node) for node, shard in enumerate(SHARDS)]


class Net(nn.Module):
    def __init__(self, width=4, batchnorm=False, dropout=False):
        super().__init__()
        extra = [nn.BatchNorm1d(width)] * batchnorm + [nn.Dropout(0.3)] * dropout
        self.body = nn.Sequential(nn.Linear(6, width), *extra, nn.Tanh())
        self.head = nn.Linear(width, 3)

    def forward(self, x):
        return self.head(self.body(x))


def squares(x, A, b):
    return ((A @ x.reshape(-1) - b) ** 2).mean() / 2


def build_paper_example(file: str, *, has_claims: bool = True, **params: Any) -> Any:
    if str(PAPERS_FOLDER) not in sys.path:
        sys.path.append(str(PAPERS_FOLDER))
    (method,) = (method for method in PAPERS if method.file == file)
    strategy = getattr(importlib.import_module(file), method.name)(**method.params | params)
    if not has_claims:
        del strategy.claims
    return strategy


@dataclass
class Outcome:
    """The run of a call, or None after a refusal; and the refusal, the error of the run, and all warnings."""

    run: Any
    messages: str

    @property
    def has_run(self) -> bool:
        return self.run is not None and self.run.status != "failed"


def attempt(function: Any, **arguments: Any) -> Outcome:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            run = function(**arguments).runs[0]
        except gs.ConfigError as error:
            return Outcome(None, str(error))
    messages = [str(warning.message) for warning in caught if warning.category is gs.ExperimentWarning]
    return Outcome(run, "\n".join(messages))


def frank_wolfe(radius: float = RADIUS, **params: Any) -> Any:
    return partial(gs.optim.FrankWolfe, constraint=gs.optim.constraints.L2(radius), **params)
