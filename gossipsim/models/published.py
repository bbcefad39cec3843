"""The networks of published experiments on MNIST, for the files in configs/papers.

Sources: examples/mnist.py of github.com/pytorch/opacus; dumbbell.py of
github.com/epfml/byzantine-robust-decentralized-optimizer.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.utils.streams import global_stream

MASKS = 32
"""Number of dropout masks in the dumbbell experiment: one for each position in a batch."""


def build_opacus_network() -> nn.Module:
    """The network of Opacus' MNIST example, with 26,010 parameters."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 8, stride=2, padding=3),
        nn.ReLU(),
        nn.MaxPool2d(2, stride=1),
        nn.Conv2d(16, 32, 4, stride=2),
        nn.ReLU(),
        nn.MaxPool2d(2, stride=1),
        nn.Flatten(),
        nn.Linear(512, 32),
        nn.ReLU(),
        nn.Linear(32, 10),
    )


class DumbbellNetwork(nn.Module):
    """The network of ClippedGossip's experiments, with 1,199,882 parameters and a fixed dropout mask for each image.

    The authors' simulator restores the random state after each gradient, and repeats the same batches in every epoch.
    An image therefore keeps the mask of its position in the batch. Here, a checksum of its pixels selects the mask.
    """

    channel_masks: Tensor
    hidden_masks: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.conv1, self.conv2 = nn.Conv2d(1, 32, 3), nn.Conv2d(32, 64, 3)
        self.hidden, self.output = nn.Linear(9216, 128), nn.Linear(128, 10)
        self.register_buffer("channel_masks", functional.dropout(torch.ones(MASKS, 64, 1, 1), 0.25))
        self.register_buffer("hidden_masks", functional.dropout(torch.ones(MASKS, 128), 0.5))

    def select_masks(self, images: Tensor) -> Tensor:
        """The number of each image's dropout mask, (batch,)."""
        return (1000 * images).long().sum((1, 2, 3)) % MASKS

    def forward(self, images: Tensor) -> Tensor:
        mask = self.select_masks(images)
        features = self.conv1(images).contiguous(memory_format=torch.channels_last).relu()
        features = functional.max_pool2d(self.conv2(features), 2)
        if self.training:
            features = features * self.channel_masks[mask]
        features = self.hidden(features.flatten(1)).relu()
        logits: Tensor = self.output(features * self.hidden_masks[mask] if self.training else features)
        return logits


class SeededDumbbellNetwork(DumbbellNetwork):
    """:class:`DumbbellNetwork` with the initial weights and dropout masks of the authors' run, whatever the run's seed.

    Their seed is 0. They draw the weights on the CPU, and the masks on a GPU. An image gets the mask of its position in
    the batch, so the batches must be theirs, too: see :class:`gossipsim.tasks.dumbbell.DumbbellMNIST`.
    """

    def __init__(self) -> None:
        with global_stream(torch.Generator().manual_seed(0)):
            super().__init__()
        for call, (masks, kept) in enumerate([(self.channel_masks, 0.75), (self.hidden_masks, 0.5)]):
            masks.copy_((draw_like_cuda(masks.numel(), call) < kept).view_as(masks) / kept)

    def select_masks(self, images: Tensor) -> Tensor:
        return torch.arange(len(images), device=images.device) % MASKS


def draw_like_cuda(count: int, call: int) -> Tensor:
    """The uniform numbers (count,) behind a small random tensor on a GPU: the `call`-th, from 0, after the seed 0.

    Entry i is the first word of Philox4x32-10 with the key 0 and the counter (call, 0, i, 0). This holds for tensors
    with at most one entry per thread of the GPU.

    Source: Salmon, Moraes, Dror and Shaw, "Parallel Random Numbers: As Easy as 1, 2, 3", SC 2011.
    """
    words = np.zeros((4, count), np.uint64)
    words[0] = call
    words[2] = np.arange(count)
    multipliers = np.array([[0xCD9E8D57], [0xD2511F53]], np.uint64)
    key_increments = np.array([[0x9E3779B9], [0xBB67AE85]], np.uint64)
    for number in range(10):
        high, low = np.divmod(words[[2, 0]] * multipliers, 2**32)
        words[::2] = high ^ words[1::2] ^ (number * key_increments % 2**32)
        words[1::2] = low
    return torch.from_numpy((words[0] + 0.5) / 2**32)
