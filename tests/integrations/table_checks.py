"""The same checks for the plain loop and for each framework, with ranks that differ and a moving average."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import Tensor

import gossipsim as gs
from tests.integrations import accelerate_checks, lightning_checks, reference, saved_model_checks, trainer_checks
from tests.integrations.reference import DILOCO, SAMPLES, Net, assert_same_weights

PAUSES = {0: (0, 5), 12: (2, 15)}
"""Batch -> the rank that pauses before it, and the batch of the same round that the others must reach meanwhile."""

SAVED_BATCHES = 8
"""Four steps, so the checkpoint is within DiLoCo's second round."""


class AveragingNet(Net):
    """Has a frozen moving average of its last layer, and keeps its own weights from the time of the checkpoint."""

    def __init__(self, *, overflows: bool = False) -> None:
        super().__init__(overflows=overflows)
        self.average = copy.deepcopy(self.layers[-1]).requires_grad_(False)

    def forward(self, samples: Tensor) -> Tensor:
        if self.training:
            if len(self.batches) == SAVED_BATCHES:
                # As tensors, this copy would count as a moving average, and end as the mean of the nodes.
                self.own_weights = {name: values.numpy().copy() for name, values in self.state_dict().items()}
            pause(len(self.batches))
            for average, p in zip(self.average.parameters(), self.layers[-1].parameters(), strict=True):
                average.data.lerp_(p.data, 0.3)
        return super().forward(samples)


class AveragingTrainerNet(trainer_checks.TrainerNet, AveragingNet):
    pass


def pause(batch: int) -> None:
    """In a resumed run, the files exist already."""
    Path(f"reached_{dist.get_rank()}_{batch}").touch()
    paused, goal = PAUSES.get(batch, (None, None))
    deadline = time.monotonic() + 40
    while paused == dist.get_rank() and len(list(Path().glob(f"reached_*_{goal}"))) < 2:
        assert time.monotonic() < deadline, f"rank {paused} holds up the others"
        time.sleep(0.01)


def check(train: Callable[[bool], AveragingNet], read_saved: Callable[[], dict[str, Tensor]]) -> None:
    """`train(resumes)` takes eight steps of two batches, and saves after four."""
    whole = train(False)
    dist.barrier()
    saved = read_saved()
    assert saved.keys() == whole.own_weights.keys()
    for name, array in whole.own_weights.items():
        own = torch.from_numpy(array)
        by_rank = np.stack([values.numpy() for values in reference.gather(own)])
        assert np.ptp(by_rank, axis=0).any() == own.is_floating_point(), name
        np.testing.assert_allclose(saved[name], by_rank.mean(0), rtol=1e-5, atol=1e-7, err_msg=name)
    resumed = train(True)
    assert len(resumed.batches) == len(whole.batches) - SAVED_BATCHES
    assert_same_weights(resumed, whole, exact=True)
    reference.assert_same_on_all_ranks(resumed)


def plain_loop() -> None:
    def train(resumes: bool) -> AveragingNet:
        net = AveragingNet()
        optimizer = reference.make_optimizer(net)
        gossip = gs.Decentralized(net, optimizer, **DILOCO)
        if resumes:
            gossip.load_state_dict(torch.load(f"node_{gossip.rank}.pt"))
        for step in range(gossip.step, 8):
            optimizer.zero_grad()
            for batch in SAMPLES[gossip.rank :: 3].view(4, 2, 4, 6)[step % 4]:
                net(batch).backward()
            optimizer.step()
            if gossip.step == 4:
                torch.save(gossip.state_dict(), f"node_{gossip.rank}.pt")
                with gossip.mean_model():
                    torch.save(net.state_dict(), f"model_{gossip.rank}.pt")
        gossip.close(mean=True)
        return net

    check(train, lambda: torch.load("model_0.pt"))


@mock.patch.object(accelerate_checks, "Net", AveragingNet)
def accelerate() -> None:
    check(
        lambda resumes: accelerate_checks.train(DILOCO, resume="state_0" if resumes else None),
        lambda: load_file("model_0/model.safetensors"),
    )


@mock.patch.object(trainer_checks, "TrainerNet", AveragingTrainerNet)
def trainer() -> None:
    check(
        lambda resumes: trainer_checks.train(DILOCO, resume="out/checkpoint-4" if resumes else None).model,
        lambda: load_file("out/checkpoint-4/model.safetensors"),
    )


@mock.patch.object(lightning_checks, "Net", AveragingNet)
def lightning() -> None:
    check(
        lambda resumes: lightning_checks.fit(DILOCO, resume="saved/epoch=0.ckpt" if resumes else None).model.net,
        lambda: lightning_checks.load_net("saved/epoch=0.ckpt").state_dict(),
    )


@mock.patch.object(lightning_checks, "Net", AveragingNet)
def fabric() -> None:
    check(
        lambda resumes: lightning_checks.train_with_fabric(DILOCO, "1.ckpt" if resumes else None),
        lambda: torch.load("1.ckpt")["model"],
    )


ON_THREE_RANKS = [accelerate, trainer, lightning, fabric, plain_loop, *saved_model_checks.ON_THREE_RANKS]
