"""Draws from numpy.random and random are as reproducible as those from torch, wherever the user's code makes them."""

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim
from gossipsim import testing
from tests.helpers import config, spec

HERE = "tests.trainers.test_non_torch_rng"


class Noisy(torch.utils.data.Dataset[Any]):
    """Draws its samples with numpy."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, place: int) -> tuple[torch.Tensor, int]:
        return torch.from_numpy(np.random.normal(place % 2, 1, 4)).float(), place % 2


class Dropped(nn.Module):
    """Starts from numpy's weights, and drops inputs by Python's random numbers."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.linear = nn.Linear(4, num_classes)
        with torch.no_grad():
            self.linear.weight.copy_(torch.from_numpy(np.random.normal(size=(num_classes, 4))))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        kept = [random.random() < 0.5 for _ in range(4)]
        output: torch.Tensor = self.linear(x * torch.tensor(kept) + np.random.normal() * 0.1)
        return output


class Noisier:
    """Draws from whatever there is."""

    def __call__(self, inputs: torch.Tensor, generator: torch.Generator) -> torch.Tensor:
        return inputs + 0.1 * np.random.rand() + 0.1 * torch.rand(()) + 0.1 * torch.rand((), generator=generator)


def drawing(**trainer: Any) -> dict[str, Any]:
    params = {"steps": 6, "batch_size": 8, "eval_every": 2, "log_every": 1} | trainer
    task = spec("gossipsim.tasks.DatasetTask", train=spec(f"{HERE}.Noisy"), test=spec(f"{HERE}.Noisy"))
    return config(task=task, model=f"{HERE}.Dropped", nodes=4, trainer=params)


@pytest.mark.slow
def test_non_torch_random_numbers_do_not_depend_on_the_processes(tmp_path: Path) -> None:
    found = []
    for processes in (1, 2):
        np.random.seed(processes)
        random.seed(processes)
        (run,) = gossipsim.run(drawing(accumulate=2), processes=processes, workflow=tmp_path / str(processes)).runs
        found.append((run.history, run.steps, run.parameters().tobytes()))
        assert run.history[0]["consensus"] == 0
    assert found[0] == found[1]
    losses = [record["batch_loss"] for record in found[0][1][1:]]
    assert len(set(losses)) == len(losses)


@pytest.mark.slow
def test_run_restores_the_global_generators(tmp_path: Path) -> None:
    np.random.seed(1)
    random.seed(1)
    before = np.random.get_state()[1].tolist(), random.getstate()  # type: ignore[index]
    gossipsim.run(drawing(), workflow=tmp_path)
    assert (np.random.get_state()[1].tolist(), random.getstate()) == before  # type: ignore[index]


def test_resume_continues_non_torch_random_streams() -> None:
    testing.resume(drawing(augment=spec(f"{HERE}.Noisier")))
