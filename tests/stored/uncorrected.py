"""Stores runs as the code before a correction did."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import gossipsim as gs
from gossipsim.execution.launch import launch
from gossipsim.execution.options import Options
from gossipsim.optim import roles
from gossipsim.strategies import DeFW
from tests.helpers import spec
from tests.revisions import remove_revisions

REASON = "stored before a correction"


@contextmanager
def use_uncorrected_code() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeFW, "_mixes_first_gradient", False)
        patch.setattr(roles, "_list_used_weights", lambda model, free: [])
        yield
    remove_revisions(Path("workflow"))


def make_config(strategy: str = "DeFW", steps: int = 4, seed: int = 0) -> dict[str, Any]:
    optimizer = spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.L2", radius=1.0))
    task = spec("gossipsim.tasks.QuadraticTask", dim=3, heterogeneity=3.0)
    return {
        "name": "corrected",
        "workflow": "workflow",
        "tasks": [{"task": task, "models": ["gossipsim.models.Vector"], "optimizers": [optimizer]}],
        "strategy": f"gossipsim.strategies.{strategy}",
        "network": {"nodes": 4},
        "trainer": spec("gossipsim.trainers.SupervisedTrainer", steps=steps, checkpoint_every=2, dtype="float64"),
        "seeds": [seed],
    }


def run(config: dict[str, Any], **options: Any) -> gs.Results:
    return launch(Options(config, processes=1, report=False, **options))


def store_uncorrected(config: dict[str, Any]) -> gs.Results:
    with use_uncorrected_code():
        return run(config)
