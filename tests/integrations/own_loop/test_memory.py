"""The peak memory of `Decentralized` in copies of the model, and the record of a round, which shares memory."""

from __future__ import annotations

import itertools
import warnings
from typing import Any

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import strategies
from gossipsim.world import columns
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.subjects import STRATEGIES

LAYERS, WIDTH = 4, 256
MODEL_BYTES = 4 * LAYERS * WIDTH**2
CASES = {
    "default": (strategies.LocalThenGossip(), 4),
    "D-PSGD": (strategies.LocalAndGossip(), 6),  # the neighbor's row, and the gradient as a row
    "AllReduce": (strategies.AllReduce(), 6),  # the gradient as a row, and the mean
    "GradientTracking": (strategies.GradientTracking(), 7),  # Y, G and the previous G
    "local steps": (strategies.LocalThenGossip(2), 5),  # the row at the start of the round
    "FedAvg": (strategies.FedAvg(2), 6),  # also the server's model
    "DiLoCo": (strategies.DiLoCo(2), 7),  # also its momentum
}
"""Name -> strategy, and its whole copies of the model. Plain training with AdamW has four."""


def measure_copies(strategy: Any) -> float:
    """The peak of the memory that torch allocates for a model and four steps."""
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        with warnings.catch_warnings(action="ignore"), gs.Decentralized(model, optimizer, strategy) as gossip:
            for _ in range(4):
                optimizer.zero_grad()
                model(torch.ones(1, WIDTH)).sum().backward()
                optimizer.step()
            optimizer.zero_grad()  # `close()` copies the parameters
            gossip.close(mean=False)
    events = [event for event in profile.kineto_results.events() if event.name() == "[memory]"]
    changes = [event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())]
    return float(max(itertools.accumulate(changes)) / MODEL_BYTES)


@pytest.mark.slow
def test_only_parts_of_rows_are_temporary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "MIN_PART_BYTES", MODEL_BYTES // 100)
    monkeypatch.setitem(columns.BLOCK_NUMBERS, "cpu", 4096)
    monkeypatch.setattr("gossipsim.integrations.own_loop.engine.MAX_BUFFER_BYTES", MODEL_BYTES // 100)
    by_rank = run_on_ranks(2, lambda _: {name: measure_copies(strategy) for name, (strategy, _) in CASES.items()})
    assert by_rank == 2 * [pytest.approx({name: copies for name, (_, copies) in CASES.items()}, abs=0.25)]


def train_with_accumulation(name: str, state: Any = None) -> tuple[list[Any], list[float]]:
    """The states of one node during each step and after it, and its final parameters."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    states = []
    with warnings.catch_warnings(action="ignore"), gs.Decentralized(model, optimizer, STRATEGIES[name]) as gossip:
        if state is not None:
            gossip.load_state_dict(state)
        while gossip.step < 7:
            optimizer.zero_grad()
            for inputs in torch.eye(3):
                model(inputs).square().sum().backward()
            states.append(gossip.state_dict())
            optimizer.step()
            states.append(gossip.state_dict())
    return states, nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stale gossip", "streaming DiLoCo"])
def test_record_lasts_until_the_last_step_and_later_steps_do_not_change_it(name: str) -> None:
    states, expected = train_with_accumulation(name)
    for state in states[6:12]:
        assert train_with_accumulation(name, state)[1] == expected
