"""Every refusal in the table of rules refuses its combination, and each setting alone is accepted."""

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from gossipsim.experiments.builder.cache import clear_caches
from gossipsim.experiments.builder.probe import probe
from gossipsim.spec.config import plan
from gossipsim.trainers.algorithm import rules
from gossipsim.trainers.algorithm.rules import RULES, Unless, find_refusals
from tests.helpers import config, spec


def images():
    return TensorDataset(torch.arange(24 * 16.0).view(24, 1, 4, 4) / 400, torch.arange(24) % 2)


class NoisyImages(Dataset):
    def __len__(self):
        return 24

    def __getitem__(self, index):
        return torch.randn(1, 4, 4), index % 2


def linear():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 2))


def normalized():
    return linear().append(nn.BatchNorm1d(2))


def step(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def same_samples(labels, nodes, generator):
    return [torch.arange(8)] * nodes


class Shifted:
    def __call__(self, labels, nodes, generator):
        return list(torch.arange(len(labels)).chunk(nodes))

    def transform(self, inputs, shards, generator):
        return inputs


class Cube:
    def lmo(self, g):
        return -g.sign()


class Sphere:
    def project(self, x):
        return x / x.norm()


class CallsOracle:
    def __init__(self, oracle):
        self.claims = {"oracle": oracle}

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        pass


class HasServerModel(CallsOracle):
    def __init__(self):
        self.claims = {"server_model": "w"}


OVERRIDES = {
    "COMPRESSION": {"network.compression": spec("gossipsim.compression.TopK", fraction=0.5)},
    "LOSSY_LINKS": {"network.links": spec("gossipsim.network.Links", drop=0.1)},
    "LATE_NODES": {"network.links": spec("gossipsim.network.Links", absences=[{"nodes": [1], "leave": 0}])},
    "ATTACKS": {"network.byzantine": {"nodes": [1], "attack": "sign_flip"}},
    "FORGED_MESSAGES": {"network.byzantine": {"nodes": [1], "attack": "ipm"}},
    "LABEL_FLIP": {"network.byzantine": {"nodes": [1], "attack": "label_flip"}},
    "NO_CLASSES": {"task": spec("gossipsim.tasks.DatasetTask", train=(torch.ones(24, 1, 4, 4), torch.rand(24, 2)))},
    "MIXED_STATE": {"trainer.params.optimizer_state": "mixed"},
    "CLOSURE": {"optimizer": spec("torch.optim.LBFGS")},
    "MERGE": {"trainer.params.merge": True},
    "EPOCHS": {"trainer.params.steps": None, "trainer.params.epochs": 1},
    "DRIFT": {"trainer.params.log": {"drift": 1}},
    "MIXUP": {"trainer.params.augment": spec("gossipsim.data.Mixup")},
    "SMOOTHING": {"trainer.params.label_smoothing": 0.1},
    "NO_BOUNDED_SET": {"optimizer": spec("torch.optim.SGD", lr=0.1)},
    "NO_LMO": {"optimizer": spec("gossipsim.optim.ProjectedSGD", constraint=Sphere(), lr=0.1)},
    "NO_PROJECTION": {"optimizer": spec("gossipsim.optim.FrankWolfe", constraint=Cube())},
    "OBSERVED_ENTRIES": {
        "task": spec("gossipsim.tasks.MatrixCompletionTask"),
        "model": spec("gossipsim.models.ObservedEntries"),
        "optimizer": spec("gossipsim.optim.FrankWolfe", constraint=spec("NuclearBall", radius=1.0)),
    },
    "NONSMOOTH": {"optimizer": spec("gossipsim.optim.FrankWolfe", constraint=Cube())},
    "PRIVACY": {"trainer.params.privacy": {"noise_multiplier": 1.0}},
    "UNTIL": {"trainer.params.until": {"train_loss": 0.1}},
    "TRAINING_FEEDBACK": {"trainer.params.until": {"grad_norm": 0.1}},
    "TOL": {"trainer.params.tol": 0.1},
    "PERSONAL": {"trainer.params.personal": ["1.bias"]},
    "PATIENCE": {"trainer.params.patience": 2},
    "KEEP_BEST": {"trainer.params.keep_best": True},
    "EVAL_SAMPLES": {"trainer.params.eval_samples": 4},
    "BATCH_STATISTICS": {"model": normalized},
    "OVERLAPPING_SHARDS": {"partition": same_samples},
    "FEATURE_SHIFT": {"partition": Shifted()},
    "LOADED_BATCHES": {"task": spec("gossipsim.tasks.DatasetTask", train=images(), training_step=step)},
    "RANDOM_TRANSFORMS": {"task": spec("gossipsim.tasks.DatasetTask", train=NoisyImages())},
}
NAMES = {getattr(rules, name): name for name in OVERRIDES}
REFUSALS = [row for row in RULES if row.is_fatal]
REQUIREMENTS = [row for row in REFUSALS if isinstance(row.cause, Unless)]
CONFLICTS = [row for row in REFUSALS if row.cause in NAMES]

UNSUPPORTING = {
    "COMPRESSION": spec("gossipsim.strategies.StaleGossip"),
    "LOSSY_LINKS": spec("gossipsim.strategies.RelaySGD"),
    "FORGED_MESSAGES": spec("gossipsim.strategies.AllReduce"),
    "MIXED_STATE": spec("gossipsim.strategies.ADPSGD"),
    "EPOCHS": spec("gossipsim.strategies.FedBuff"),
    "CLOSURE": spec("gossipsim.strategies.GradientTracking"),
    "PRIVACY": spec("gossipsim.strategies.GradientTracking", sarah=3),
    "NO_BOUNDED_SET": spec(f"{__name__}.CallsOracle", oracle="lmo"),
    "NO_LMO": spec(f"{__name__}.CallsOracle", oracle="lmo"),
    "NO_PROJECTION": spec(f"{__name__}.CallsOracle", oracle="prox"),
    "OBSERVED_ENTRIES": spec(f"{__name__}.CallsOracle", oracle="prox"),
    "PERSONAL": spec("gossipsim.strategies.NIDS"),
    "MERGE": spec(f"{__name__}.HasServerModel"),
    "NONSMOOTH": spec("gossipsim.strategies.OPAPC"),
}


def list_errors(*settings, strategy="gossipsim.strategies.LocalThenGossip"):
    overrides = {path: value for setting in settings for path, value in OVERRIDES[NAMES[setting]].items()}
    task = overrides.pop("task", spec("gossipsim.tasks.DatasetTask", train=images()))
    model, optimizer = overrides.pop("model", linear), overrides.pop("optimizer", spec("torch.optim.SGD", lr=0.1))
    document = config(task, model, optimizer, trainer={"steps": 2}, nodes=3) | {"strategy": strategy}
    document["partition"] = overrides.pop("partition", "gossipsim.data.IID")
    (run,) = plan(document, overrides=overrides).runs
    clear_caches()
    objects, facts = probe(run)
    issues = find_refusals(objects.algorithm, facts.optimizer, facts.settings)
    return list({str(run.origins.locate(issue)) for issue in issues})


@pytest.mark.slow
@pytest.mark.parametrize("setting", NAMES, ids=NAMES.get)
def test_setting_alone_is_accepted(setting):
    assert list_errors(setting) == []


@pytest.mark.slow
@pytest.mark.parametrize("row", CONFLICTS, ids=lambda row: f"{NAMES[row.setting]}, {NAMES[row.cause]}")
def test_conflict_is_refused_at_its_setting(row):
    (error,) = list_errors(row.setting, row.cause)
    origin, _, message = error.removeprefix("--set ").removeprefix("<config>: ").partition(": ")
    assert row.setting.path.startswith(origin)
    assert message == row.message


@pytest.mark.slow
@pytest.mark.parametrize("row", REQUIREMENTS, ids=lambda row: NAMES[row.setting])
def test_unsupported_setting_is_refused(row):
    strategy = UNSUPPORTING[NAMES[row.setting]]
    (error,) = list_errors(row.setting, strategy=strategy)
    names = {"strategy": strategy["class"], "optimizer": "torch.optim.LBFGS"}
    assert row.message.format(**names, closure_remedy="use LocalThenGossip") in error
    needs_lmo = row.setting in (rules.NO_BOUNDED_SET, rules.NO_LMO)
    supported = [rules.NO_PROJECTION] if needs_lmo else []
    assert list_errors(*supported, strategy=strategy) == []


def test_all_violations_are_reported_at_once():
    settings = rules.ATTACKS, rules.MERGE, rules.UNTIL, rules.COMPRESSION
    assert len(list_errors(*settings, strategy="gossipsim.strategies.Teleportation")) == 4
