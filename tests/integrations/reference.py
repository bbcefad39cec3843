"""A small model that records its batches, and a plain loop that replays them without gossipsim."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.optim import Optimizer

import gossipsim as gs

PATH_WEIGHTS = [[0.75, 0.25, 0.0], [0.25, 0.5, 0.25], [0.0, 0.25, 0.75]]

GOSSIP = {"topology": "path", "mixing": torch.tensor(PATH_WEIGHTS).double().numpy()}
ALL_REDUCE = {"strategy": gs.strategies.AllReduce()}
DILOCO = {"strategy": gs.strategies.DiLoCo(3)}
"""Steps 4 and 8 are within its rounds."""

SAMPLES = torch.randn(96, 6, generator=torch.Generator().manual_seed(0))
"""On three ranks, an epoch has eight batches of four, or four steps with two accumulated batches."""


class Net(nn.Module):
    """Predicts the last two columns of a sample.

    Args:
        overflows: Whether the gradient of the third batch is infinite on rank 1.
    """

    def __init__(self, *, overflows: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.BatchNorm1d(8), nn.Linear(8, 2))
        self.batches: list[Tensor] = []
        self.overflows = overflows

    def forward(self, samples: Tensor) -> Tensor:
        loss = (self.layers(samples[:, :4]).float() - samples[:, 4:]).square().mean()
        if self.training:
            self.batches.append(samples)
            if self.overflows and len(self.batches) == 3 and dist.get_rank() == 1:
                loss.register_hook(lambda gradient: gradient * torch.inf)
        return loss


def make_optimizer(model: nn.Module) -> Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.02)


def make_two_optimizers(model: nn.Module) -> list[Optimizer]:
    matrices = [p for p in model.parameters() if p.ndim == 2]
    vectors = [p for p in model.parameters() if p.ndim == 1]
    return [torch.optim.SGD(matrices, lr=0.05, momentum=0.9), torch.optim.AdamW(vectors, lr=0.02)]


def make_scaler() -> torch.amp.GradScaler:
    return torch.amp.GradScaler("cpu", init_scale=256, growth_interval=3)


def flatten(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


def gather(values: Tensor) -> list[Tensor]:
    if not dist.is_initialized():
        return [values]
    gathered = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, values.detach().contiguous())
    return gathered


def assert_same_on_all_ranks(model: nn.Module) -> None:
    for values in model.state_dict().values():
        assert all(torch.equal(other, values) for other in gather(values))


def assert_is_mean(saved: Sequence[Tensor], own: Tensor) -> None:
    """Compares saved tensors with the mean of the ranks' vectors, which must differ."""
    mean = torch.stack(gather(own)).mean(0)
    assert not torch.allclose(own, mean)
    torch.testing.assert_close(nn.utils.parameters_to_vector(saved), mean)


def assert_same_weights(model: nn.Module, expected: nn.Module, *, exact: bool = False) -> None:
    """Compares parameters and floating-point buffers."""
    tolerances = {"rtol": 0, "atol": 0} if exact else {}
    torch.testing.assert_close(list(model.state_dict().values()), list(expected.state_dict().values()), **tolerances)


def replay(
    trained: Net,
    *,
    accumulation: int = 2,
    autocast: torch.dtype | None = None,
    scales: bool = False,
    clip: float | None = None,
    optimizers: Callable[[nn.Module], Sequence[Optimizer]] = lambda model: [make_optimizer(model)],
) -> list[Net]:
    """Trains on the same batches with `GOSSIP`, which mixes after each step. Returns each step's averaged model."""
    first_batches = gather(trained.batches[0])
    assert len({batch.sum().item() for batch in first_batches}) == len(first_batches), "the ranks have the same data"
    model = Net(overflows=trained.overflows)
    own_optimizers = optimizers(model)
    scaler = make_scaler() if scales else torch.amp.GradScaler("cpu", enabled=False)
    means = []
    for start in range(0, len(trained.batches), accumulation):
        model.zero_grad()
        for batch in trained.batches[start : start + accumulation]:
            with torch.autocast("cpu", autocast, enabled=autocast is not None):
                loss = model(batch)
            scaler.scale(loss / accumulation).backward()
        for optimizer in own_optimizers:
            scaler.unscale_(optimizer)
            if clip is not None:
                nn.utils.clip_grad_norm_(model.parameters(), clip)
            scaler.step(optimizer)
        scaler.update()
        _mix(model)
        means.append(_average(model))
    return means


def pair_ranks() -> dict[str, Any]:
    """The settings for two nodes of two ranks each."""
    dist.init_process_group("gloo")
    return {"group": init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "replica"))["node"]}


def replay_in_pairs(trained: Net) -> Tensor:
    """The parameters after training on the same batches with :func:`pair_ranks`, and two accumulated batches."""
    model = Net()
    optimizer = make_optimizer(model)
    first = dist.get_rank() // 2 * 2
    for start in range(0, len(trained.batches), 2):
        model.zero_grad()
        for batch in trained.batches[start : start + 2]:
            (model(batch) / 2).backward()
        for p in model.parameters():
            p.grad = sum(gather(p.grad)[first : first + 2]) / 2
        optimizer.step()
        nn.utils.vector_to_parameters(sum(gather(flatten(model))[::2]) / 2, model.parameters())
    return flatten(model)


def _mix(model: nn.Module) -> None:
    if len(rows := gather(flatten(model))) > 1:
        mixed = sum(weight * row for weight, row in zip(PATH_WEIGHTS[dist.get_rank()], rows, strict=True))
        nn.utils.vector_to_parameters(mixed, model.parameters())


def _average(model: Net) -> Net:
    mean = copy.deepcopy(model).eval()
    for values in mean.state_dict().values():
        if values.is_floating_point():
            values.copy_(torch.stack(gather(values)).mean(0))
    return mean
