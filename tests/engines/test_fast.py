"""The engine "fast": gradients and steps of layered networks equal those of PyTorch up to rounding."""

from __future__ import annotations

import subprocess
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import gossipsim
from gossipsim import testing
from gossipsim.engines.fast.convolutional import FasterKernels
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.spec.config import ConfigError, plan
from gossipsim.tasks.closed_form import ClosedForm
from tests import helpers
from tests.engines.layers import LAYERS, build_nodes, compare_gradients

MODULE = "tests.engines.test_fast"
SGD = {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.01}}
RESNET = helpers.spec(f"{MODULE}.Residual")
DROPOUT = helpers.spec("gossipsim.models.CNN", dropout=0.3)


class LeNet(nn.Module):
    """Written as users write it: functions, methods and modules."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(1, 4, 3, padding=1), nn.Conv2d(4, 6, 3, bias=False)
        self.pool = nn.MaxPool2d(2)
        self.hidden, self.output = nn.Linear(6, 12), nn.Linear(12, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = torch.nn.functional.max_pool2d(torch.relu(self.first(x)), 2)
        x = self.pool(self.second(x).tanh())
        x = x.view(x.size(0), -1)
        output: Tensor = self.output(nn.functional.gelu(self.hidden(x)))
        return output


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.block = nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.GroupNorm(4, 16), nn.ReLU(True), nn.Dropout(0.2))
        self.head = nn.Linear(16 * 4, 10)

    def forward(self, x):
        return self.head(functional.avg_pool2d(self.block(x) + x, 4).view(len(x), -1))


def normalized() -> nn.Module:
    convolutions = nn.Conv2d(1, 16, 1), nn.BatchNorm2d(16), nn.Conv2d(16, 16, 3, padding=1), nn.ReLU(inplace=True)
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(1024, 10))


def layers() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 20), nn.SiLU(), nn.Linear(20, 10, bias=False), nn.Sigmoid())


def skips() -> nn.Module:
    class Skips(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.first, self.last = nn.Linear(64, 64), nn.Linear(64, 10)

        def forward(self, x: Tensor) -> Tensor:
            x = x.flatten(1)
            output: Tensor = self.last(self.first(x) + x.sin())
            return output

    return Skips()


def _config(model: Any, optimizer: Any = SGD, *, nodes: int = 5, **trainer: Any) -> dict[str, Any]:
    params = {"steps": 6, "batch_size": 8, "engine": "fast", "eval_every": 4, "local_eval": 2} | trainer
    ring = "networkx.cycle_graph"
    task = helpers.DIGITS
    return helpers.config(task, model, optimizer, name="fast", nodes=nodes, topology=ring, trainer=params)


def _parameters(config: dict[str, Any], folder: Path) -> np.ndarray[Any, Any]:
    (run,) = gossipsim.run(config, workflow=folder, processes=1, new=True).runs
    assert run.status == "complete", run.error
    losses = [value for record in run.history for name, value in record.items() if "loss" in name]
    return np.append(run.parameters(), losses)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "strategy"),
    [(RESNET, "LocalThenGossip"), (f"{MODULE}.LeNet", "LocalThenGossip"), (f"{MODULE}.layers", "GradientTracking")],
    ids=["ResNet", "own module", "Sequential"],
)
def test_runs_equal_those_of_the_loop(model: Any, strategy: str, tmp_path: Path) -> None:
    config = _config(model, dtype="float64") | {"strategy": f"gossipsim.strategies.{strategy}"}
    fast = _parameters(config, tmp_path / "fast")
    config["trainer"]["params"]["engine"] = "loop"
    np.testing.assert_allclose(fast, _parameters(config, tmp_path / "loop"), rtol=1e-7, atol=1e-9)


@pytest.mark.slow
def test_results_do_not_depend_on_the_number_of_processes_or_on_interruptions() -> None:
    config = _config(RESNET, SGD)
    testing.layout(config, (1, 2))
    testing.resume(config, hosted=((1, "fast"), (2, "fast"), (1, "fast")))


@pytest.mark.slow
def test_fast_equals_the_loop_with_label_smoothing_and_mixup(tmp_path):
    model = DROPOUT
    recipe = {"label_smoothing": 0.2, "augment": ["gossipsim.data.RandomFlip", "gossipsim.data.Mixup"]}
    fast, loop = (
        _parameters(_config(model, dtype="float64", engine=name, **recipe), tmp_path / name)
        for name in ("fast", "loop")
    )
    np.testing.assert_allclose(fast, loop, rtol=1e-7, atol=1e-9)
    testing.degenerate(_config(model, **recipe))


@pytest.mark.slow
@pytest.mark.parametrize(("model", "loss"), [(layers, None), (LeNet(), nn.CrossEntropyLoss())])
def test_the_models_of_scripts_are_compiled(model, loss, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = torch.randn(20, 1, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(20) % 10
    (run,) = gossipsim.train(model, data, loss=loss, nodes=2, steps=2, processes=1).runs
    assert run.status == "complete"
    assert "fast: compiled layers" in (run.directory / "timing.jsonl").read_text()


@pytest.mark.slow
def test_a_run_that_began_with_the_loop_keeps_its_bits():
    assert testing.resume(_config(DROPOUT), hosted=((1, "loop"), (1, "auto"), (1, "loop")))


@pytest.mark.slow
def test_other_models_are_rejected_before_the_run() -> None:
    with pytest.raises(ConfigError, match="sin has no kernel"):
        preflight(plan(_config(f"{MODULE}.skips")))


class OwnLoss:
    num_classes = 3

    def loss_fn(self, output, target):
        return functional.multi_margin_loss(output, target, p=2)


class Ridge:
    num_classes = 3

    def loss_fn(self, output, target):
        return (output.reshape(-1) - target).square().mean()

    def regularizer(self, model):
        return 0.05 * sum(p.square().sum() for p in model.parameters())

    def closed_form(self, outputs):
        return ClosedForm("least_squares", scale=2, l2=0.1)


def _mlp(outputs=3):
    return nn.Sequential(nn.Linear(5, 21), nn.ReLU(), nn.Linear(21, outputs))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "dtype"),
    [(name, torch.float32 if name in ("padding", "stride", "means", "dropout") else torch.float64) for name in LAYERS],
)
def test_compiled_layer_gradients_equal_autograd(name, dtype):
    compare_gradients(name, dtype)


@pytest.mark.release
def test_compiled_gradients_hold_for_other_vector_widths():
    """With AVX-512 if this machine has none, and the other way around. numba must not have run in the process."""
    script = """
import torch
from gossipsim.utils.native.llvm_backend import Machine
from gossipsim.utils.torch_private import defer_compiler
from tests.engines.layers import LAYERS, compare_gradients
defer_compiler()
torch.set_num_threads(1)  # idle threads would spin
Machine.detect().vector_bytes = 96 - Machine.detect().vector_bytes
for name in LAYERS:
    compare_gradients(name, torch.float32)
"""
    subprocess.run([sys.executable, "-c", script], cwd=Path(__file__).parents[2], check=True)


@pytest.mark.parametrize(("task", "outputs"), [(OwnLoss, 3), (Ridge, 1)])
def test_fast_equals_the_loop_for_other_losses(task, outputs):
    fast, loop = (build_nodes(partial(_mlp, outputs), engine, task=task) for engine in ("fast", "loop"))
    for nodes in (fast, loop) * 2:
        nodes.descend()
    torch.testing.assert_close(fast.X, loop.X)
    torch.testing.assert_close(fast.losses().float(), loop.losses().float())


@pytest.mark.parametrize(
    ("optimizer", "max_norm"),
    [
        pytest.param(partial(torch.optim.SGD, lr=0.1, weight_decay=0.01), None, id="plain SGD"),
        pytest.param(partial(torch.optim.SGD, **SGD["params"]), None, id="momentum"),
        pytest.param(partial(torch.optim.SGD, **SGD["params"], nesterov=True), None, id="Nesterov"),
        pytest.param(partial(torch.optim.SGD, **SGD["params"]), 0.1, id="clipping"),
        pytest.param(partial(torch.optim.Adam, lr=0.01, weight_decay=0.1), None, id="Adam"),
        pytest.param(partial(torch.optim.AdamW, lr=0.01, weight_decay=0.3), None, id="AdamW"),
        pytest.param(partial(torch.optim.RMSprop, lr=0.001), None, id="RMSprop"),
    ],
)
def test_steps_equal_those_of_the_loop(optimizer, max_norm):
    options = {"dtype": torch.float64, "optimizer": optimizer, "clip_grad_norm": max_norm}
    fast, loop = (build_nodes(_mlp, engine, **options) for engine in ("fast", "loop"))
    assert fast.engine.shares_models == (max_norm is None)  # a wrong kernel would fail its trial, and not be used
    for nodes in (fast, loop) * 3:
        nodes.descend()
        nodes.apply(nodes.grad())
    torch.testing.assert_close(fast.X, loop.X, rtol=1e-7, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [partial(torch.optim.SGD, momentum=0.5), torch.optim.AdamW])
def test_fused_and_separate_steps_support_parameter_groups(kind):
    def optimizer(parameters):
        first, second, third, _ = parameters
        return kind([{"params": [third, first], "weight_decay": 0.5}, {"params": [second], "lr": 0.3}], lr=0.01)

    fused, apart, loop = (build_nodes(_mlp, engine, optimizer=optimizer) for engine in ("fast", "fast", "loop"))
    for _ in range(3):
        fused.descend()
        apart.apply(apart.grad())
        loop.descend()
    assert torch.equal(fused.X, apart.X)
    torch.testing.assert_close(fused.X, loop.X)


@pytest.mark.slow
def test_auto_switches_to_the_loop_for_strategies_that_use_single_nodes():
    auto, loop = (build_nodes(_mlp, engine, optimizer=torch.optim.Adam) for engine in ("auto", "loop"))
    assert auto.engine.name == "fast"
    for nodes in (auto, loop):
        nodes.descend()
        nodes.grad()
        with nodes.only(np.array([True, False, True])):
            nodes.descend()
    torch.testing.assert_close(auto.X, loop.X)
    assert auto.gradient_evals == loop.gradient_evals
    assert [node.id for node in build_nodes(_mlp, "auto")] == [0, 1, 2]


SEEN = []


class Counting(nn.Identity):
    calls = 0

    def forward(self, x):
        self.count()
        return x.tanh() if self.calls > 100 else x

    def count(self):
        self.calls += 1


class Logging(nn.Identity):
    def forward(self, x):
        SEEN.append(len(x))
        return x


class Branching(nn.Identity):
    def forward(self, x):
        return x.tanh() if x.max() > 100 else x


def _hooked():
    module = nn.Identity()
    module.register_forward_hook(lambda *_: None)
    return module


@pytest.mark.parametrize("layer", [Counting, Logging, Branching, _hooked])
def test_a_forward_pass_that_does_more_than_its_layers_keeps_running(layer):
    assert build_nodes(lambda: _mlp().append(layer()), "auto").engine.name == "loop"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layer", "shape"),
    [
        (lambda: nn.GroupNorm(3, 48, eps=0.1), (48, 5, 3)),
        (lambda: nn.GroupNorm(16, 16, affine=False), (16, 4, 4)),
        (lambda: nn.Conv2d(4, 8, 1, stride=2), (4, 32, 32)),
        (lambda: nn.GroupNorm(3, 3), (3, 4, 4)),
        (lambda: nn.Conv2d(256, 4, 3, padding=1), (256, 2, 3)),
        (lambda: nn.Conv2d(256, 4, (3, 2), stride=2, padding=(1, 0), bias=False), (256, 7, 5)),
    ],
)
@pytest.mark.parametrize(("dtype", "rounding"), [(torch.float32, 1e-5), (torch.bfloat16, 2**-7)])
def test_faster_kernels_agree_with_pytorch(layer, shape, dtype, rounding):
    torch.manual_seed(0)
    module, x = layer(), (3 + torch.randn(3, *shape)).to(dtype).requires_grad_()
    for p in module.parameters():
        nn.init.normal_(p)
    expected = module(x.float())
    with FasterKernels(), torch.autocast("cpu", enabled=dtype == torch.bfloat16):
        found = module(x)
    slopes = torch.randn_like(expected).to(dtype)
    ours, theirs = ([y, *torch.autograd.grad(y, [x, *module.parameters()], slopes)] for y in (found, expected))
    for a, b in zip(ours, theirs, strict=True):
        assert (a - b).norm() <= rounding * b.norm()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "dtype", "rounding"),
    [
        ((19, 16, 7, 8), torch.float32, 5e-6),
        ((2, 48, 30, 41), torch.float32, 5e-6),
        ((17, 128, 8, 7), torch.float32, 5e-6),
        ((19, 16, 7, 8), torch.float64, 1e-14),
    ],
)
def test_winograd_agrees_with_conv2d_up_to_second_derivatives(shape, dtype, rounding):
    """The shapes have incomplete tiles, an incomplete group of images, and rows with gaps."""
    torch.manual_seed(0)
    module, images = nn.Conv2d(shape[1], 32, 3, padding=1), torch.randn(shape)

    def results(context, dtype):
        x, weights = images.to(dtype, copy=True).requires_grad_(), list(module.to(dtype).parameters())
        with context:
            y = module(x)
        first = torch.autograd.grad(y.square().sum(), [x, *weights], retain_graph=True)
        again = torch.autograd.grad(y.square().sum(), [x, *weights], create_graph=True)
        return [y, *first, *torch.autograd.grad(sum(g.square().sum() for g in again), [x, *weights])]

    ours, theirs = results(FasterKernels(), dtype), results(nullcontext(), torch.float64)
    assert ours[0].grad_fn.next_functions[0][0].name() == "_ConvolutionBackward"
    for a, b in zip(ours, theirs, strict=True):
        assert (a - b).norm() <= rounding * b.norm()


@pytest.mark.slow
def test_the_laws_hold_with_winograd_convolutions():
    config = _config(f"{MODULE}.normalized", nodes=3, steps=4, batch_size=19)
    testing.layout(config, (1, 2))
    testing.resume(config)
