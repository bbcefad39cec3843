"""A dataset that draws from the global random generators."""

import random

import numpy as np
import torch
from torch.utils import data

from tests.api.small import X, Y

NOISE = {"torch": lambda: torch.rand(()).item(), "numpy": lambda: np.random.rand(), "random": lambda: random.random()}  # noqa: PLW0108


class Noisy(data.Dataset):
    def __init__(self, noise=lambda: sum(draw() for draw in NOISE.values())):
        self.noise = noise

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + self.noise(), Y[index]
