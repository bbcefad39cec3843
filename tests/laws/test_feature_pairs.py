"""Generated combinations of features are refused before training, or obey the laws, and each option has an effect."""

import random

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from tests.helpers import config, spec

pytestmark = pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")

TOP_K = spec("gossipsim.compression.TopK", fraction=0.5)
STRATEGIES = {
    **{name: {} for name in ("ADPSGD", "AllReduce", "CECA", "D2", "DmSGD", "EXTRA", "GradientTracking", "PushSum")},
    **{name: {} for name in ("MultiGossip", "QGDSGDm", "RandomParticipation", "RobustGossip", "StaleGossip")},
    **{name: {"local_steps": 2} for name in ("LocalThenGossip", "DiLoCo", "FedAvg", "KGT", "LTADMM", "SCAFFOLD")},
    "CHOCO": {"compressor": TOP_K},
}
OPTIMIZERS = {"SGD": spec("torch.optim.SGD", lr=0.05, momentum=0.5), "Adam": spec("torch.optim.Adam", lr=0.001)}
OPTIONS = {
    "compression": {"network.compression": spec("gossipsim.compression.QSGD", levels=31)},
    "absence": {"network.links": spec("gossipsim.network.Links", absences=[{"nodes": [1], "leave": 1}])},
    "attack": {"network.byzantine": {"nodes": [2], "attack": "sign_flip"}},
    "privacy": {"trainer.params.privacy": {"noise_multiplier": 0.5}},
    "merge": {"trainer.params.merge": True},
    "mixed state": {"trainer.params.optimizer_state": "mixed"},
    "ema": {"trainer.params.ema": 0.5},
    "smoothing": {"trainer.params.label_smoothing": 0.1},
}


def generate_cases():
    """Cases with two options each, which pair every option with every strategy."""
    draw = random.Random(0)
    for strategy in STRATEGIES:
        options = draw.sample(list(OPTIONS), len(OPTIONS))
        for first, second in zip(options[::2], options[1::2], strict=True):
            yield strategy, draw.choice(list(OPTIMIZERS)), first, second


def configure(strategy, optimizer, *options):
    task = spec("gossipsim.tasks.DigitsSupervisedTask", train_size=96, val_size=0, test_size=20)
    trainer = {"steps": 9, "batch_size": 8, "eval_every": None, "dtype": "float64"}
    document = config(task, spec("gossipsim.models.MLP", hidden=[4]), OPTIMIZERS[optimizer], trainer=trainer, nodes=6)
    document["strategy"] = spec(f"gossipsim.strategies.{strategy}", **STRATEGIES[strategy])
    for path, value in (setting for name in options for setting in OPTIONS[name].items()):
        section = document["network"] if path.startswith("network") else document["trainer"]["params"]
        section[path.rpartition(".")[2]] = value
    return document


def check_case(folder, strategy, optimizer, *options):
    document = configure(strategy, optimizer, *options)
    (run,) = gs.run(document, workflow=folder).runs
    assert run.status == "complete", run.error
    assert "merge" not in options or not np.ptp(run.parameters(), axis=0).any()
    assert testing.fingerprint(gs.run(document, workflow=folder, processes=2).runs[0]) == testing.fingerprint(run)
    testing.resume(document, hosted=[(1, "auto")] * 3)
    for option in options:
        (without,) = gs.run(configure(strategy, optimizer, *(set(options) - {option})), workflow=folder).runs
        assert run.last != without.last or run.summary["warnings"] != without.summary["warnings"], option


@pytest.mark.slow
@pytest.mark.parametrize("case", list(generate_cases()), ids=", ".join)
def test_combination_is_refused_or_obeys_the_laws(case, tmp_path):
    try:
        check_case(tmp_path, *case)
    except gs.ConfigError:
        assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "case",
    [
        ("LocalThenGossip", "SGD", "merge", "absence"),
        ("LocalThenGossip", "Adam", "compression", "mixed state"),
        ("DiLoCo", "Adam", "mixed state"),
    ],
    ids=", ".join,
)
def test_delicate_combination_obeys_the_laws(case, tmp_path):
    check_case(tmp_path, *case)


def test_trainer_needs_only_the_documented_interface(tmp_path):
    class Trainer:
        batch_size, dtype = 8, torch.float64

        def fit(self, *arguments):
            return gs.trainers.SupervisedTrainer(steps=9, batch_size=8, dtype="float64").fit(*arguments)

    document = configure("D2", "SGD")
    own, usual = (gs.run(form, workflow=tmp_path).runs[0] for form in (document | {"trainer": Trainer}, document))
    np.testing.assert_allclose(own.parameters(), usual.parameters(), atol=1e-12)
