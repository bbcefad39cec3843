"""Training recipes and fine-tuning: values against plain PyTorch, the laws, and errors."""

import hashlib
import pickle
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch.nn import functional

import gossipsim
from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.models import MLP, LoRA
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.evaluation_plan import EvaluationPlan
from gossipsim.world import World
from tests.helpers import DIGITS, SGD, config, spec

SMALL = spec("gossipsim.models.MLP", hidden=[8])
LORA = spec("gossipsim.models.LoRA", model=SMALL, rank=2)
COSINE = SGD | {"schedule": spec("gossipsim.optim.WarmupCosine", warmup=0.25) | {"every": "step"}}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def noise(batch, generator, std=0.1):
    return batch + std * torch.randn_like(batch)


def small(model=SMALL, optimizer=SGD, **trainer):
    return config(DIGITS, model, optimizer, nodes=3, trainer={"steps": 4, "batch_size": 8, "eval_every": 2} | trainer)


def base(width=8):
    return MLP((1, 8, 8), 10, hidden=[width])


def nodes_of(experiment):
    parts = Parts(plan(experiment).runs[0])
    return parts, Nodes(World(3), parts.task, parts.recipe(), parts.shards, parts.task.train.tensors)


@pytest.mark.slow
def test_the_laws_hold_with_all_options():
    save_file(base().state_dict(), "w.safetensors")
    augment = ["gossipsim.data.RandomCrop", "gossipsim.data.Mixup", spec(f"{__name__}.noise", std=0.2)]
    whole = small(LORA, COSINE, augment=augment, label_smoothing=0.1, eval_samples=9, ema=0.7, initial="w.safetensors")
    testing.layout(whole, (1, 2))
    assert testing.resume(whole, after=1) == 1
    testing.layout(small(eval_samples=9, ema=0.7), (1, 2))


@pytest.mark.parametrize("augment", [[], ["gossipsim.data.Mixup"]])
def test_the_gradient_is_that_of_soft_targets(augment):
    _, nodes = nodes_of(small(label_smoothing=0.2, augment=augment))
    G, node = nodes.grad(), next(iter(nodes))
    inputs, targets = node.batch
    soft = 0.8 * (targets if augment else functional.one_hot(targets, 10)) + 0.02
    expected = torch.autograd.grad(-(soft * node.model(inputs).log_softmax(1)).sum(1).mean(), node.parameters)
    torch.testing.assert_close(G[0], torch.cat([g.flatten() for g in expected]))


@pytest.mark.slow
def test_subsets_and_averages_leave_training_and_the_last_evaluation_unchanged():
    whole, part = (gossipsim.run(small(**params)).runs[0].history for params in ({}, {"eval_samples": 7, "ema": 0.0}))
    assert whole[-1].items() <= part[-1].items()
    assert part[1]["ema_test_loss"] == part[1]["test_loss"] != whole[1]["test_loss"]
    assert round(7 * part[1]["test_accuracy"], 9).is_integer()


@pytest.mark.parametrize(("name", "factors"), [("Cosine", [0.5, 1, 0.75, 0.25]), ("StepDecay", [0.5, 1, 0.1, 0.01])])
def test_schedules_span_the_run(name, factors):
    schedule = COSINE["schedule"] | {"class": f"gossipsim.optim.Warmup{name}"}
    _, nodes = nodes_of(small(optimizer=SGD | {"schedule": schedule}))
    for factor in factors:
        assert float(nodes.learning_rates()[0, 0]) == pytest.approx(0.05 * factor)
        nodes.step_schedulers()


@pytest.mark.slow
def test_initial_file_determines_the_key_and_the_model():
    first = base()
    torch.save(first.state_dict(), "w.pt")
    experiment = small(LORA, initial="w.pt")
    key, run = plan(experiment).runs[0].key, gossipsim.run(experiment).runs[0]
    assert list(np.load(run.directory / "parameters.npz")) == ["params"]
    model, inputs = run.model(), torch.randn(4, 1, 8, 8)
    frozen = [p for p in model.parameters() if not p.requires_grad]
    assert all(p.equal(q) for p, q in zip(frozen, first.parameters(), strict=True))
    torch.testing.assert_close(model.merged()(inputs), model(inputs))
    torch.save(base().state_dict(), "w.pt")
    assert plan(experiment).runs[0].key != key
    with pytest.raises(ValueError, match="has changed since the run"):
        run.model()


@pytest.mark.slow
def test_train_accepts_objects_for_initial_and_augment():
    first, data = base(), (torch.randn(16, 1, 8, 8), torch.arange(16) % 10)
    augment = [gossipsim.data.RandomCrop(1), noise]
    results = gossipsim.train(LoRA(base(), 2), data, nodes=2, steps=1, initial=first, augment=augment, name="objects")
    expected = functional.cross_entropy(first(data[0]), data[1]).item()
    assert results.runs[0].history[0]["train_loss"] == pytest.approx(expected)


@pytest.mark.parametrize("model", [LORA, "tests.engines.small.Frozen"])
def test_frozen_parameters_stay_shared(model):
    parts, nodes = nodes_of(small(model))
    nodes.descend()
    Evaluator(
        nodes, EvaluationPlan(parts.shards, parts.task.train.tensors, {"val": parts.task.val.tensors})
    ).held_out.local_metrics()
    nodes.load_state_dict(nodes.state_dict(), nodes.node_states())
    models = [nodes.template, *(node.model for node in nodes)]
    places = {torch._C._data_address(p) for one in models for p in one.parameters() if not p.requires_grad}
    assert len(places) == len(nodes.layout.frozen)


def test_nodes_and_trials_of_engines_build_one_base_model():
    parts = Parts(plan(small(LORA) | {"seeds": [3]}).runs[0])
    build = mock.Mock(wraps=parts.model)
    recipe = replace(parts.recipe(), model=build, findings={})
    Nodes(World(parts.count), parts.task, recipe, parts.shards, parts.task.train.tensors)
    assert build.call_count == 1


@pytest.mark.parametrize(
    ("experiment", "message"),
    [
        (small(initial="none.pt"), "initial: there is no file"),
        (small(initial="wide.pt"), r"shape \(9, 64\) in wide.pt, but \(8, 64\)"),
        (small(initial="module.pt"), "not a file of weights"),
        (small(label_smoothing=0.1, engine="closed"), "label smoothing or mixup changes the loss"),
        (small(augment=["gossipsim.data.Mixup"], engine="closed"), "label smoothing or mixup changes the loss"),
        (config(trainer={"label_smoothing": 0.1}), "needs plain cross-entropy"),
    ],
)
def test_invalid_training_options_are_refused(experiment, message):
    torch.save(base(9).state_dict(), "wide.pt")
    torch.save(base(), "module.pt")
    with pytest.raises(gossipsim.ConfigError, match=message):
        gossipsim.run(experiment)


@pytest.mark.slow
def test_cifar_experiment_runs(tmp_path, monkeypatch):
    from torchvision.datasets import CIFAR10

    pixels = np.random.default_rng(0).integers(0, 256, (20, 3072), dtype=np.uint8)
    content = pickle.dumps({"data": pixels, "labels": [*range(10)] * 2, "label_names": list("0123456789")})
    md5, folder = hashlib.md5(content).hexdigest(), tmp_path / "cifar-10-batches-py"
    folder.mkdir()
    for name, _ in [*CIFAR10.train_list, *CIFAR10.test_list, ("batches.meta", "")]:
        (folder / name).write_bytes(content)
    for files in ("train_list", "test_list"):
        monkeypatch.setattr(CIFAR10, files, [[name, md5] for name, _ in getattr(CIFAR10, files)])
    monkeypatch.setitem(CIFAR10.meta, "md5", md5)
    less = {"task.params.root": str(tmp_path), "task.params.train_size": 40, "task.params.test_size": 4}
    less |= {"trainer.params.epochs": 1, "network.nodes": 2, "model.params.width": 2}
    runs = gossipsim.run("cifar10_topologies", overrides=less).runs
    assert [run.summary["status"] for run in runs] == ["complete"] * 6
    for run in runs:  # the test set has four images, and a new network predicts about evenly
        assert run.last["test_accuracy"] * 4 in range(5)
        assert run.history[0]["train_loss"] == pytest.approx(np.log(10), abs=0.5)
        assert run.last["train_loss"] != run.history[0]["train_loss"]


def test_the_moving_average_follows_its_formula():
    parts, nodes = nodes_of(small())
    run = gossipsim.run(small(steps=1, ema=0.75)).runs[0]
    average = 0.75 * nodes.X[0] + 0.25 * torch.from_numpy(run.parameters()).mean(0)
    torch.nn.utils.vector_to_parameters(average, nodes.template.parameters())
    inputs, targets = parts.task.test.tensors
    expected = functional.cross_entropy(nodes.template(inputs), targets).item()
    assert run.history[-1]["ema_test_loss"] == pytest.approx(expected)


@pytest.mark.slow
def test_a_run_that_stops_early_ends_with_all_samples():
    whole, part = (gossipsim.run(small(until={"test_loss": 9.0}, eval_samples=count)).runs[0] for count in (None, 7))
    assert part.summary["steps"] < 4
    assert part.history[-1] == whole.history[-1]
