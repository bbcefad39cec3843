"""The facts of a run do not depend on the cache or the device, and a trainer of the user gets the run's parts."""

import sys
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.builder.build import collect_warnings
from gossipsim.experiments.builder.cache import clear_caches
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.builder.probe import probe
from gossipsim.spec.config import ConfigError, Issue, plan
from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.algorithm.checks import VARIANT_WARNING
from tests.gpu.pretended import gpus, place
from tests.helpers import DIGITS, config, spec

X = torch.randn(48, 5, generator=torch.Generator().manual_seed(0))
TASK = spec("gossipsim.tasks.DatasetTask", train=torch.utils.data.TensorDataset(X, (X[:, 0] > 0).long()))


def normalized():
    return nn.Sequential(nn.Linear(5, 3), nn.BatchNorm1d(3), nn.Softmax(1))


def describe(run):
    objects, facts = probe(run)
    comparable = replace(facts, optimizer=replace(facts.optimizer, oracles=None))
    shards = [shard.tolist() for shard in objects.data.shards]
    built = shards, objects.algorithm.describe_network(), facts.optimizer.oracles.is_nonsmooth
    return comparable, built, collect_warnings(objects, facts)


@pytest.mark.slow
def test_cached_facts_equal_fresh_ones():
    """Each run differs from the first in one setting, so a key that lacks this setting would return wrong facts."""
    changes = [
        {},
        {"model": normalized},
        {"optimizer": spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.L1", radius=1))},
        {"optimizer.schedule": spec("torch.optim.lr_scheduler.StepLR", step_size=50)},
        {"strategy": spec("gossipsim.strategies.LocalThenGossip", local_steps=8)},
        {"partition": spec("gossipsim.data.Dirichlet", alpha=0.5, min_samples=2)},
        {"network.nodes": 3},
        {"network.topology": "networkx.path_graph"},
        {"trainer.params.dtype": "float64"},
        {"trainer.params.patience": 2},
        {"trainer.params.initial": nn.Sequential(nn.Linear(5, 2), nn.Linear(2, 2))},
        {"task.params.val": 0.25},
    ]
    document = config(TASK, lambda: nn.Sequential(nn.Linear(5, 2)), trainer={"steps": 6, "batch_size": 4})
    runs = [plan(document, overrides=overrides).runs[0] for overrides in changes]
    clear_caches()
    cached = [describe(run) for run in runs]
    assert [change for change, facts in zip(changes, cached, strict=True) if facts == cached[0]] == [{}]
    for run, expected in zip(runs, cached, strict=True):
        clear_caches()
        assert describe(run) == expected


@pytest.mark.slow
def test_each_candidate_of_a_large_grid_is_tried_once(monkeypatch):
    tried = []
    for name in ("inspect_optimizer", "simulate_schedule", "select_personal"):
        spy = Mock(wraps=getattr(sys.modules[probe.__module__], name))
        monkeypatch.setattr(sys.modules[probe.__module__], name, spy)
        tried.append(spy)
    rates = [0.001 * k for k in range(1, 71)]
    optimizer = {"class": "SGD", "schedule": "ConstantLR", "tune": {"lr": rates}}
    runs = plan(config(TASK, partial(nn.Linear, 5, 2), optimizer, trainer={"steps": 2, "personal": ["bias"]})).runs
    clear_caches()
    for run in runs * 2:
        probe(run)
    assert [spy.call_count for spy in tried] == [len(rates)] * 3


class NotesDevice(nn.Linear):
    seen = set()  # noqa: RUF012

    def forward(self, inputs):
        self.seen.add((place(inputs).type, place(self.weight).type))
        return super().forward(inputs)


def test_probe_tries_the_model_on_its_device():
    (run,) = plan(config(TASK, partial(NotesDevice, 5, 2), trainer={"steps": 2})).runs
    clear_caches()
    on_cpu = probe(run)[1].model
    NotesDevice.seen.clear()
    with gpus(1):
        assert probe(run, torch.device("cuda", 0))[1].model == on_cpu
    assert NotesDevice.seen == {("cuda", "cuda")}


def test_errors_of_independent_parts_are_data():
    document = config(optimizer=spec("torch.optim.SGD", lr=-1), strategy="gossipsim.strategies.RelaySGD")
    (run,) = plan(document).runs
    with pytest.raises(ConfigError) as caught:
        probe(run)
    assert [issue.path for issue in caught.value.issues] == [("optimizer",), ("network", "topology")]
    assert all(isinstance(issue, Issue) and issue.origin.source == "<config>" for issue in caught.value.issues)
    assert caught.value.errors[0].startswith("<config>: tasks[0].optimizers[0]: ")


class Tracking(SupervisedTrainer):
    """Reads the parts as a released trainer does, and replaces one."""

    def fit(self, parts, transport, directory, emit):
        model = parts.model()
        optimizer, scheduler = parts.optimizer(model)
        (inputs, _), held_out = parts.tensors(transport.device, parts.dtype)
        assert (type(optimizer), scheduler, held_out) == (torch.optim.SGD, None, {})
        assert len(inputs) == sum(map(len, parts.shards)) == len(parts.task.train)
        assert (parts.count, parts.network.nodes, parts.steps, parts.run.seed) == (4, 4, 6, 0)
        assert parts.recipe().batch_size == parts.count_epoch_steps(self) + 1 == 4
        assert parts.describe()["shard_sizes"] == [12] * 4
        parts.strategy = gs.strategies.GradientTracking()
        return super().fit(parts, transport, directory, emit)


@pytest.mark.slow
def test_own_trainer_gets_the_parts(tmp_path):
    document = config(TASK, partial(nn.Linear, 5, 2), trainer={"steps": 6, "batch_size": 4})
    (own,) = gs.run(document, overrides={"trainer.class": Tracking}, workflow=tmp_path, on_error="raise").runs
    (expected,) = gs.run(document, overrides={"strategy": "GradientTracking"}, workflow=tmp_path).runs
    assert own.summary["params_sha256"] == expected.summary["params_sha256"]


SKEWED = spec("QuantitySkew", alpha=0.3, min_samples=1)


def normalize_logits():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10))


def _check_seeds(document, seeds):
    """The messages of the warnings and errors of a plan."""
    try:
        return {issue.message for issue in preflight(plan(document, seeds=seeds)).warnings}
    except gs.ConfigError as error:
        return {f"error: {issue.message}" for issue in error.issues}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "changes"),
    [
        ("LogisticRegression", {"strategy": spec("Scaffnew", probability=0.1)}),
        ("LogisticRegression", {"partition": SKEWED, "strategy": spec("FedAvg", client_weights="samples")}),
        (
            lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10)),
            {"partition": SKEWED},
        ),
    ],
    ids=["random rounds", "sizes of shards", "single samples"],
)
def test_seeds_of_a_cell_get_the_messages_that_they_get_alone(model, changes, monkeypatch):
    monkeypatch.setattr("gossipsim.results.run_warnings.mask_numbers", str)  # merges only equal texts
    document = config(DIGITS, model, trainer={"steps": 6, "batch_size": 4}, **changes)
    seeds = list(range(8))
    alone = [_check_seeds(document, [seed]) for seed in seeds]
    assert len(set(map(frozenset, alone))) > 1
    messages = set().union(*alone)
    errors = {message for message in messages if message.startswith("error: ")}
    assert _check_seeds(document, sorted(seeds, key=lambda seed: bool(alone[seed] & errors))) == (errors or messages)


def test_further_seeds_do_not_silence_the_warning_about_a_variant():
    document = config(strategy="DeMuon", seeds=[0, 1])
    assert VARIANT_WARNING in [warning.kind for warning in preflight(plan(document)).warnings]
