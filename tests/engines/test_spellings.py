"""The usual spellings of models and losses are compiled, and only if their gradients are those of PyTorch."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import gossipsim
from gossipsim import testing
from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.world import World
from tests import helpers
from tests.differential.scripts import FEATURES, SPELLINGS, spelled
from tests.engines.tutorials import TUTORIALS, Net

SAMPLES, IMAGE = 50, (1, 28, 28)
CLASSES = torch.arange(SAMPLES) % 3
NUMBERS = torch.rand(SAMPLES, 3, generator=torch.Generator().manual_seed(1))

UNCOMPILED = {
    "changes a viewed tensor": "flatten reads a parameter, a constant, or a view",
    "asserts values": "isfinite has no kernel",
    "broadcast mean": "sub has no kernel for these arguments",
}


def build_nodes(engine, model, loss=None, targets=CLASSES, shape=(FEATURES,), dtype=torch.float64):
    """Three nodes with batches of 2, 19 and 24 samples."""
    inputs = torch.randn(SAMPLES, *shape, generator=torch.Generator().manual_seed(0), dtype=dtype)
    train = inputs, targets.to(dtype) if targets.is_floating_point() else targets
    recipe = NodeConfig(
        lambda: model().to(dtype), lambda m: (torch.optim.SGD(m.parameters(), 0.1), None), 0, 24, dtype, engine=engine
    )
    shards = list(torch.arange(SAMPLES).split([2, 19, 29]))
    return Nodes(World(3), DatasetTask(TensorDataset(*train), loss=loss), recipe, shards, train)


def compare_with_loop(engine="auto", spread=0.3, **options):
    """Asserts equal gradients and losses at a random point. Returns the nodes of the engine."""
    nodes, loop = build_nodes(engine, **options), build_nodes("loop", **options)
    at = nodes.X + spread * torch.randn(nodes.X.shape, generator=torch.Generator().manual_seed(1))
    expected, rounding = loop.grad(at), 1e-5 if at.dtype == torch.float32 else 1e-12
    assert (nodes.grad(at) - expected).norm() <= rounding * expected.norm()
    torch.testing.assert_close(nodes.losses(), loop.losses(), rtol=rounding, atol=0)
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "dtype"), [*((name, torch.float32) for name in SPELLINGS), ("gate", torch.float64), ("elu", torch.float64)]
)
def test_spellings_are_compiled_or_name_their_obstacle(name, dtype):
    nodes = compare_with_loop(model=partial(spelled, SPELLINGS[name]), dtype=dtype)
    assert UNCOMPILED.get(name, "fast: compiled layers") in nodes.engine_choice


@pytest.mark.parametrize(
    ("method", "reason"),
    [
        (lambda net, x: net.inner(x.float().double()), "float has no kernel for these arguments"),
        (lambda net, x: net.inner(x / len(x)), "depend on the batch"),
        (lambda net, x: net.inner(x.softmax(0)), "softmax has no kernel for these arguments"),
        (lambda net, x: net.inner(x - x.mean(0)), "mean has no kernel for these arguments"),
        (lambda net, x: net.inner(x.div(0.1, rounding_mode="floor")), "div has no kernel for these arguments"),
        (lambda net, x: net.inner(x * net.inner.bias), "mul has no kernel for these arguments"),
        (lambda net, x: (net.inner(x), x.tanh())[1], "does not use the outputs"),
    ],
)
def test_similar_spellings_with_another_meaning_are_not_compiled(method, reason):
    assert reason in build_nodes("auto", partial(spelled, method)).engine_choice


class Branches(Net):
    """Joins images with vectors, whose layouts differ, and takes means over several axes."""

    def forward(self, x):
        images = self.conv(x / 2).tanh()
        flat = images.flatten(1)
        joined = (self.inner(flat) * flat + self.norm(images).flatten(1)).view(images.shape) - images
        pooled = images.mean((2, 3), keepdim=True).flatten(1) + joined.mean(-1).mean(2)
        return self.last(pooled) + joined.mean([1, 3])


def branches():
    return Branches(conv=nn.Conv2d(1, 4, 9, 9), inner=nn.Linear(36, 36), norm=nn.GroupNorm(2, 4), last=nn.Linear(4, 3))


@pytest.mark.slow
def test_branches_with_different_layouts_are_compiled():
    assert compare_with_loop(model=branches, shape=IMAGE).compiled is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        lambda net, x: net.inner(x.clamp(min=0)),
        lambda net, x: net.inner(x.clamp(max=0)),
        lambda net, x: net.inner(x.clamp(-1, 0)),
        lambda net, x: net.inner(functional.relu6(x)),
        lambda net, x: net.inner(functional.elu(x, 0.5)),
    ],
)
def test_kinks_have_the_gradient_of_pytorch(method):
    fast, loop = (build_nodes(engine, partial(spelled, method)) for engine in ("fast", "loop"))
    at = fast.X.clone()
    at[:, : 8 * FEATURES + 8] = 0
    torch.testing.assert_close(fast.grad(at), loop.grad(at))


def mlp(*end, outputs=3):
    return nn.Sequential(nn.Linear(FEATURES, 8), nn.Tanh(), nn.Linear(8, outputs), *end)


LOG_SOFTMAX, SIGMOID, WEIGHTS = partial(mlp, nn.LogSoftmax(1)), partial(mlp, nn.Sigmoid()), torch.arange(3.0).double()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using a target size")
@pytest.mark.parametrize(
    ("model", "loss", "targets", "is_compiled"),
    [
        (LOG_SOFTMAX, functional.nll_loss, CLASSES, True),
        (LOG_SOFTMAX, nn.NLLLoss(reduction="sum"), CLASSES, True),
        (mlp, partial(functional.cross_entropy, reduction="sum"), CLASSES, True),
        (mlp, None, NUMBERS, True),
        (mlp, nn.MSELoss(reduction="sum"), NUMBERS, True),
        (mlp, nn.L1Loss(), NUMBERS, True),
        (mlp, nn.BCEWithLogitsLoss(), NUMBERS, True),
        (SIGMOID, nn.BCELoss(), NUMBERS, True),
        (partial(mlp, nn.Softmax(1)), functional.binary_cross_entropy, NUMBERS.round(), True),
        (mlp, functional.nll_loss, CLASSES, False),
        (LOG_SOFTMAX, nn.NLLLoss(ignore_index=1), CLASSES, False),
        (LOG_SOFTMAX, nn.NLLLoss(), CLASSES.where(torch.arange(SAMPLES) != 20, -100), False),
        (LOG_SOFTMAX, nn.NLLLoss(WEIGHTS), CLASSES, False),
        (LOG_SOFTMAX, nn.MSELoss(), NUMBERS, False),
        (mlp, nn.CrossEntropyLoss(), NUMBERS, False),
        (mlp, nn.BCEWithLogitsLoss(pos_weight=WEIGHTS), NUMBERS, False),
        (mlp, partial(functional.mse_loss, size_average=False), NUMBERS, False),
        (mlp, nn.MSELoss(), NUMBERS[:, :1], False),
    ],
)
@pytest.mark.filterwarnings("ignore:size_average")
def test_only_plain_standard_losses_are_compiled(model, loss, targets, is_compiled):
    nodes = compare_with_loop(model=model, loss=loss, targets=targets)
    assert ("fast: compiled layers" if is_compiled else "its loss has no closed form") in nodes.engine_choice


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "fast"])
def test_binary_cross_entropy_of_a_saturated_sigmoid_has_the_gradient_of_pytorch(engine):
    """In float32, the sigmoid of 18 is 1 and has no gradient; its exact derivative would be multiplied by 1e12."""
    options = {"loss": nn.BCELoss(), "targets": NUMBERS.round(), "dtype": torch.float32}
    nodes, loop = (build_nodes(name, SIGMOID, **options) for name in (engine, "loop"))
    at = nodes.X.clone()
    at[:, -3:] = torch.tensor([19.0, 10.0, -19.0])
    torch.testing.assert_close(nodes.grad(at), loop.grad(at), rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("head", [nn.Sigmoid, partial(nn.Softmax, dim=1)])
@pytest.mark.parametrize("logit", [-88.0, -95.0, -160.0])
def test_tiny_probabilities_have_the_binary_cross_entropy_of_pytorch(head, logit):
    def build_model():
        return SIGMOID()[:-1].append(head())

    nodes = build_nodes("fast", build_model, loss=nn.BCELoss(), targets=NUMBERS.round(), dtype=torch.float32)
    row = torch.zeros_like(nodes.X[0])
    row[-3] = logit  # the first bias of the last layer
    outputs = nodes.compiled.outputs(row, torch.zeros(1, *nodes.task.input_shape))
    expected = head()(torch.tensor([[logit, 0.0, 0.0]]))
    losses = [functional.binary_cross_entropy(p, torch.ones(1, 3), reduction="none") for p in (outputs, expected)]
    torch.testing.assert_close(*losses, rtol=1e-4, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "fast"])
def test_a_standard_loss_is_compiled_for_a_network_of_any_size(engine, monkeypatch):
    monkeypatch.setattr("gossipsim.engines.plans.MIN_BATCH_PRODUCTS", 0)
    assert build_nodes(engine, model=LOG_SOFTMAX, loss=functional.nll_loss).compiled.form is not None


def residual_digits():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, FEATURES), spelled(SPELLINGS["gate"]), nn.ELU(), nn.Linear(3, 10))


@pytest.mark.slow
def test_layout_and_resume_hold_for_a_residual_network():
    trainer = {"steps": 8, "batch_size": 8, "eval_every": 4, "engine": "fast"}
    optimizer = helpers.spec("torch.optim.Adam", lr=0.01)
    config = helpers.config(helpers.DIGITS, f"{__name__}.residual_digits", optimizer, nodes=4, trainer=trainer)
    testing.layout(config, (1, 3))
    testing.resume(config, hosted=((1, "fast"), (2, "fast"), (1, "fast")))
    assert testing.resume(config, hosted=((1, "loop"), (1, "auto"), (1, "loop")))


def train_one_step(tutorial, engine):
    """The run, and the mean gradient of its nodes: the step of SGD with a learning rate of 1."""
    torch.manual_seed(0)
    model = tutorial.model()
    (run,) = gossipsim.train(
        model,
        tutorial.draw_data(),
        loss=tutorial.loss,
        optimizer=partial(torch.optim.SGD, lr=1.0),
        nodes=2,
        steps=1,
        batch_size=16,
        processes=1,
        new=True,
        overrides={"trainer.params.engine": engine},
    ).runs
    assert run.status == "complete", run.error
    start, end = (nn.utils.parameters_to_vector(m.parameters()).detach() for m in (model, run.model()))
    return run, start - end


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using a target size", "ignore:Implicit dimension choice")
@pytest.mark.parametrize("name", ["MNIST example", "summed squares", "class weights"])
def test_a_run_of_a_tutorial_has_the_step_and_the_losses_of_the_loop(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (run, gradient), (loop, expected) = (train_one_step(TUTORIALS[name], engine) for engine in ("auto", "loop"))
    assert (gradient - expected).norm() <= 1e-5 * expected.norm()
    losses = ([record["train_loss"] for record in one.history] for one in (run, loop))
    np.testing.assert_allclose(*losses, rtol=1e-5)


def build_tutorial_nodes(tutorial, engine):
    train = tutorial.draw_data()
    recipe = NodeConfig(tutorial.model, lambda m: (torch.optim.SGD(m.parameters(), 0.1), None), 0, 16, engine=engine)
    task = DatasetTask(TensorDataset(*train), loss=tutorial.loss)
    return Nodes(World(2), task, recipe, list(torch.arange(len(train[0])).chunk(2)), train)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using a target size", "ignore:Implicit dimension choice")
def test_most_models_of_tutorials_are_compiled_with_the_gradients_of_pytorch():
    uncompiled = {}
    for name, tutorial in TUTORIALS.items():
        nodes = build_tutorial_nodes(tutorial, "auto")
        if nodes.compiled is None:
            uncompiled[name] = nodes.engine_choice
            continue
        loop = build_tutorial_nodes(tutorial, "loop")
        expected = loop.grad()
        assert (nodes.grad() - expected).norm() <= 1e-5 * expected.norm(), name
        torch.testing.assert_close(nodes.losses(), loop.losses(), rtol=1e-5, atol=0)
        inputs = tutorial.draw_data()[0]
        outputs = nodes.compiled.outputs(nodes.X[0], inputs)
        torch.testing.assert_close(outputs, nodes.template.eval()(inputs), msg=name)
    assert len(TUTORIALS) == 40
    assert len(uncompiled) <= 10, uncompiled
    assert "BatchNorm2d" in uncompiled["BatchNorm2d"]
    assert "cat has no kernel" in uncompiled["wide and deep"]
