"""The files of the frameworks have the loss of the trained model; see `tests/laws/test_returned_model.py`."""

from __future__ import annotations

from unittest import mock

import pytest
from torch import nn

from tests.integrations import accelerate_checks, lightning_checks, trainer_checks
from tests.integrations.reference import GOSSIP, SAMPLES, Net
from tests.laws.ordinary_models import LENGTH, make_model

KINDS = ["mask", "BatchNorm", "spectral norm", "frozen", "integers and booleans", "empty cache", "codebook"]


class StatefulNet(Net):
    def __init__(self, *, overflows: bool = False) -> None:
        super().__init__(overflows=overflows)
        to_sequence = nn.Sequential(nn.Linear(4, LENGTH * 4), nn.Unflatten(1, (LENGTH, 4)))
        self.layers = nn.Sequential(to_sequence, make_model(*KINDS), nn.Linear(3, 2))


class StatefulTrainerNet(trainer_checks.TrainerNet, StatefulNet):
    pass


@mock.patch.object(accelerate_checks, "Net", StatefulNet)
def accelerate_saves_the_trained_model() -> None:
    trained = accelerate_checks.train(GOSSIP).eval()
    saved = accelerate_checks.load_net("model_1").eval()
    assert saved(SAMPLES).item() == pytest.approx(trained(SAMPLES).item(), rel=1e-6)


@mock.patch.multiple(trainer_checks, Net=StatefulNet, TrainerNet=StatefulTrainerNet)
def trainer_saves_the_evaluated_model() -> None:
    records = trainer_checks.train(GOSSIP, max_steps=4).state.log_history
    (recorded,) = (record["eval_first_loss"] for record in records if "eval_first_loss" in record)
    saved = trainer_checks.load_net("out/checkpoint-4").eval()
    assert saved(SAMPLES[:24]).item() == pytest.approx(recorded, rel=1e-6)


@mock.patch.object(lightning_checks, "Net", StatefulNet)
def lightning_saves_the_validated_model() -> None:
    recorded = lightning_checks.fit(GOSSIP, max_epochs=1).model.validation_losses[-1]
    saved = lightning_checks.load_net("saved/epoch=0.ckpt").eval()
    assert saved(SAMPLES).item() == pytest.approx(recorded, rel=1e-6)


ON_THREE_RANKS = [
    accelerate_saves_the_trained_model,
    trainer_saves_the_evaluated_model,
    lightning_saves_the_validated_model,
]
