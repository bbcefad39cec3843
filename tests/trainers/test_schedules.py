"""Learning-rate schedules: what they are stepped with, and whether they are as long as the run."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim
from gossipsim import testing
from gossipsim.experiments.execution.options import Options
from gossipsim.experiments.launch import make_plan
from tests.helpers import DIGITS, SGD, config, spec, with_params

TORCH = "torch.optim.lr_scheduler."
COSINE = spec(f"{TORCH}CosineAnnealingLR", T_max=10)
WARMUP = spec(f"{TORCH}LinearLR", total_iters=20)
SEQUENCE = spec(f"{TORCH}SequentialLR", schedulers=[WARMUP, with_params(COSINE, T_max=180)], milestones=[20])


class Halves:
    """Halves the learning rate every other time, in the manner of timm's schedulers.

    Args:
        in_epochs: `step` changes it; otherwise `step_update` does.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, in_epochs: bool = True) -> None:
        self.optimizer, self.in_epochs, self.start = optimizer, in_epochs, optimizer.param_groups[0]["lr"]

    def step(self, epoch: int, metric: float | None = None) -> None:
        if self.in_epochs:
            self.optimizer.param_groups[0]["lr"] = self.start / 2 ** (epoch // 2)

    def step_update(self, num_updates: int, metric: float | None = None) -> None:
        if not self.in_epochs:
            self.optimizer.param_groups[0]["lr"] = self.start / 2 ** (num_updates // 2)


def on_digits(schedule: Any, every: str | None = None, **trainer: Any) -> dict[str, Any]:
    """An epoch has 5 steps."""
    optimizer = SGD | {"schedule": schedule | ({} if every is None else {"every": every})}
    return config(DIGITS, "gossipsim.models.LogisticRegression", optimizer, trainer={"batch_size": 10} | trainer)


@pytest.mark.slow
@pytest.mark.parametrize("in_epochs", [True, False])
@pytest.mark.parametrize(("every", "halvings"), [("step", [0, 0, 1, 1, 2, 2]), ("epoch", [0] * 10 + [1])])
def test_scheduler_gets_the_epoch_if_its_step_requires_it(
    every: str, halvings: list[int], in_epochs: bool, tmp_path: Path
) -> None:
    """The learning rate that each step was taken with, which is on record before it."""
    schedule = spec(f"{__name__}.Halves", in_epochs=in_epochs)
    experiment = on_digits(schedule, every, steps=len(halvings), log={"learning_rate": 1})
    (run,) = gossipsim.run(experiment, workflow=tmp_path).runs
    assert [record["learning_rate"] for record in run.steps[:-1]] == [0.05 / 2**count for count in halvings]


def test_scheduler_count_continues_after_resume() -> None:
    assert testing.resume(on_digits(spec(f"{__name__}.Halves"), "step", steps=6, log={"learning_rate": 1})) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "every", "trainer", "said"),
    [
        (SEQUENCE, "epoch", {"steps": 45}, r'once an epoch, 9 .*milestones=20.* LinearLR\(.*=20\); .*"every": "step"'),
        (COSINE, "epoch", {"steps": 50}, None),
        (COSINE, None, {"epochs": 10}, None),
        (COSINE, None, {"steps": 10, "batch_size": None}, None),
        (COSINE, None, {"epochs": 20}, "minimum after 10 of 20 steps .* rises again; set T_max to 20"),
        (SEQUENCE, "step", {"steps": 200}, None),
        (SEQUENCE, "step", {"steps": 300}, "minimum after 180 of 280 steps"),
        (SEQUENCE, "step", {"steps": 60}, r"60 times, which is too few for CosineAnnealingLR\(T_max=180\); make it"),
        (spec(f"{TORCH}MultiStepLR", milestones=[5, 12, 15]), None, {"epochs": 12}, r"milestones=\[12, 15\]"),
        (spec(f"{TORCH}StepLR", step_size=30), None, {"epochs": 10}, "step_size=30"),
        (spec(f"{TORCH}ChainedScheduler", schedulers=[WARMUP, COSINE]), None, {"epochs": 9}, "few for LinearLR"),
    ],
)  # fmt: skip
def test_schedule_length_mismatch_warns(schedule: Any, every: str | None, trainer: Any, said: str | None) -> None:
    _, warnings = make_plan(Options(on_digits(schedule, every, **trainer), 1, {}))
    assert len(warnings) == (said is not None), warnings
    if said is not None:
        assert re.search(rf"optimizers\[0\]\.schedule: .*{said}", str(warnings[0])), warnings


@pytest.mark.parametrize(("every", "trainer", "times"), [("step", {"epochs": 4}, 20), (None, {"epochs": 18}, 18)])
def test_a_schedule_that_fails_before_the_end_is_refused(every: str | None, trainer: Any, times: int) -> None:
    schedule = spec(f"{TORCH}OneCycleLR", max_lr=0.1, total_steps=17, cycle_momentum=False)
    with pytest.raises(gossipsim.ConfigError, match=f"the run steps the schedule {times} times, and it fails after 17"):
        make_plan(Options(on_digits(schedule, every, **trainer), 1, {}))
    make_plan(Options(on_digits(with_params(schedule, total_steps=times), every, **trainer), 1, {}))
