"""A GPU gets one batch of work for all nodes, with the samples and the results of the loop."""

import random
from functools import partial
from typing import ClassVar

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import gossipsim as gs
from gossipsim.cli.bench.jobs import make_images_spec
from gossipsim.engines.node import NodeConfig
from gossipsim.engines.reading import BatchReader
from gossipsim.engines.stacked.engine import StackedEngine
from tests.engines.custom_code import Late, RareDrop
from tests.engines.small import build_nodes, copy_states, mlp
from tests.gpu import pretended
from tests.gpu.runs import BATCH_NORM, GPT, IMAGES, TEXT, start
from tests.helpers import spec

pytestmark = pytest.mark.usefixtures("gpu", "no_report")

AUGMENT = [gs.data.RandomCrop(1), gs.data.RandomFlip(), gs.data.RandomShift(1), gs.data.Cutout(2)]


@pytest.fixture
def no_report(monkeypatch, tmp_path):
    monkeypatch.setattr("gossipsim.results.report.build", lambda results, **_: results.directory)
    monkeypatch.chdir(tmp_path)


class Images(Dataset):
    def __init__(self, count, noise=lambda: torch.rand(4, 4) + random.random()):
        self.images = torch.randn(count, 3, 4, 4, generator=torch.Generator().manual_seed(0))
        self.noise = noise

    def __len__(self):
        return len(self.images)

    def __getitem__(self, index):
        return self.images[index] + self.noise(), index % 3


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 3, 3, padding=1)
        self.norm = nn.BatchNorm2d(3)
        self.head = nn.Linear(48, 3)

    def forward(self, x):
        out = self.norm(self.conv(x))
        out += x
        return self.head(nn.functional.relu(out, inplace=True).flatten(1))


class WritesBehindAView(Residual):
    def forward(self, x):
        out = self.conv(x)
        view = out.flatten(1)
        out.relu_()
        return self.head(view + self.norm(x).flatten(1))


def make_groups(parameters):
    first, *others = parameters
    return torch.optim.SGD([{"params": others}, {"params": [first], "lr": 0.01}], lr=0.05, momentum=0.9)


def train(data, engine="auto", model=Residual, **options):
    options = {"nodes": 4, "steps": 4, "eval_every": None, "overrides": {"trainer.params.dtype": "float64"}} | options
    (run,) = gs.train(
        model, data, engine=engine, device="cuda", processes=1, on_error="raise", new=True, **options
    ).runs
    return run


def get_engine(run):
    return [record["engine"] for record in run.timing if "engine" in record][-1]


CASES = {
    "random transforms": lambda: {"data": Images(32), "batch_size": 4},
    "workers": lambda: {"data": DataLoader(Images(32), 4, shuffle=True, num_workers=2)},
    "unequal batches": lambda: {"data": DataLoader(Images(42), 4, shuffle=True), "augment": AUGMENT},
    "groups": lambda: {"data": Images(32, int), "batch_size": 4, "optimizer": make_groups, "augment": AUGMENT},
    "views": lambda: {"data": DataLoader(Images(32, int), 4, shuffle=True), "model": WritesBehindAView},
    "gradient tracking": lambda: {"data": DataLoader(Images(42), 4), "strategy": gs.strategies.GradientTracking()},
}


@pytest.mark.slow(only=["unequal batches", "gradient tracking", "groups"])
@pytest.mark.parametrize("case", CASES)
def test_stacked_run_equals_the_loop(case):
    auto, loop = (train(engine=engine, **CASES[case]()) for engine in ("auto", "loop"))
    assert get_engine(auto).startswith("stacked"), get_engine(auto)
    torch.testing.assert_close(auto.parameters(), loop.parameters())
    torch.testing.assert_close(auto.model().state_dict(), loop.model().state_dict())
    assert auto.last == pytest.approx(loop.last, nan_ok=True)


@pytest.mark.slow
def test_loop_remains_for_own_generators_and_mostly_unequal_batches():
    noise = partial(torch.rand, 1, generator=torch.Generator().manual_seed(0))
    assert get_engine(train(Images(32, noise), batch_size=4)).startswith("loop: the data set has random transforms")
    assert "differ in size in most steps" in get_engine(train(DataLoader(Images(14), 4)))


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["stacked", "loop"])
def test_stacked_nodes_continue_a_checkpoint_of_either_engine(writer):
    settings = {"dtype": "float64", "optimizer": spec("torch.optim.AdamW", eps=1e-3)}
    first, resumed = (start(IMAGES, BATCH_NORM, engine=engine, **settings)[0] for engine in (writer, "auto"))
    first.descend()
    states = copy_states(first)
    resumed.load_state_dict(first.state_dict(), states)
    for nodes in (first, resumed):
        nodes.descend()
    assert resumed.engine.name == "stacked"
    torch.testing.assert_close([resumed.X, resumed.engine.buffers()], [first.X, first.engine.buffers()])


def build_pair(monkeypatch, **options):
    """Nodes of "auto" and of the loop. The former are stacked in two blocks."""
    monkeypatch.setattr("gossipsim.engines.plans.MIN_STACKED_NODES", 2)
    return [build_nodes(engine, device="cuda", **options) for engine in ("auto", "loop")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"model": lambda: mlp(Late(torch.rand_like, 20))}, "(from step 3)"),
        ({"model": lambda: mlp(Late(torch.rand_like, 28))}, "(from step 4)"),
        ({"augment": RareDrop(), "seed": 1}, "the augmentation changes the shape"),
    ],
)
def test_stacked_nodes_switch_to_the_loop_between_two_blocks(options, reason, monkeypatch):
    auto, loop = build_pair(monkeypatch, **options)
    assert auto.engine.name == "stacked"
    for nodes in (auto, loop) * 3:
        nodes.descend()
        nodes.apply(nodes.grad())
    assert auto.engine.name == "loop"
    assert reason in auto.engine_choice
    torch.testing.assert_close([auto.X, auto.gradient_evals], [loop.X, loop.gradient_evals])


@pytest.mark.slow
def test_stacked_nodes_do_not_load_unequal_step_counts(monkeypatch):
    auto, loop = build_pair(monkeypatch, optimizer=lambda model: torch.optim.Adam(model.parameters()))
    assert auto.engine.name == "stacked"
    with loop.only(np.arange(4) > 0):
        loop.descend()
    auto.load_state_dict(loop.state_dict(), copy_states(loop))
    auto.descend()
    loop.descend()
    assert torch.equal(auto.X, loop.X)


class GpuKernels(pretended.Kernels):
    """Leaves out random draws, which run on the host."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        before = self.count
        result = super().__torch_dispatch__(func, types, args, kwargs)
        if func.__name__.startswith("rand"):
            self.count = before
        return result


@pytest.mark.slow
def test_resnet_20_with_augment_takes_at_most_300_operations():
    augment = ["gossipsim.data.RandomCrop", "gossipsim.data.RandomFlip"]
    nodes, _ = start(IMAGES, BATCH_NORM, 16, engine="stacked", augment=augment)
    nodes.keeps_loss = lambda _: False
    nodes.descend()
    with GpuKernels() as kernels:
        nodes.descend()
    assert kernels.count <= 300


@pytest.mark.slow
def test_operations_with_a_loader_and_transforms_do_not_grow_with_the_nodes(gpu, monkeypatch):
    counts = {}
    descend = StackedEngine.descend
    draw = BatchReader._draw_next

    def count_descend(engine, rows, keep_losses):
        gpu.waits.clear()
        with GpuKernels() as kernels:
            descend(engine, rows, False)
        counts[len(rows)] = kernels.count, len(gpu.waits)

    def draw_uncounted(*arguments):
        with torch.utils._python_dispatch._disable_current_modes():
            return draw(*arguments)

    monkeypatch.setattr(StackedEngine, "descend", count_descend)
    monkeypatch.setattr(BatchReader, "_draw_next", draw_uncounted)
    gpu.use()  # keeps the runs in this process
    for nodes in (4, 16):
        train(DataLoader(Images(8 * nodes), 4), nodes=nodes, steps=2, augment=AUGMENT)
    assert counts[4] == counts[16]
    assert counts[16][1] == 0


@pytest.mark.slow
def test_bfloat16_is_stacked_with_at_most_twice_the_operations(gpu, monkeypatch):
    if gpu is pretended.driver:  # simulated tensors follow the autocast of the CPU
        monkeypatch.setattr(NodeConfig, "casting", lambda self, _: torch.autocast("cpu", enabled=self.bf16))
    counts, gradients = [], []
    for engine, settings in (("auto", {}), ("auto", {"precision": "bf16"}), ("loop", {"precision": "bf16"})):
        nodes, _ = start(TEXT, GPT, 16, engine=engine, **settings)
        assert nodes.engine.name == engine.replace("auto", "stacked")
        with pretended.Kernels() as kernels:
            gradients.append(nodes.grad().clone())
        counts.append(kernels.count)
    exact, stacked, loop = gradients
    assert counts[0] < counts[1] <= 2 * counts[0]
    assert (stacked - exact).norm() > 0
    assert (stacked - loop).norm() < 4 * torch.finfo(torch.bfloat16).eps * loop.norm()


class MixedTypes(nn.Module):
    """Notes the type of each intermediate result."""

    seen: ClassVar[list[torch.dtype]] = []

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList([nn.Conv1d(3, 4, 1), nn.Linear(16, 8), nn.LayerNorm(8), nn.GELU(), nn.Softmax(-1)])
        self.attention = nn.MultiheadAttention(8, 2, batch_first=True)
        self.head = nn.Linear(32, 10)

    def forward(self, x):
        results = [x.flatten(2)]
        for layer in self.layers:
            results.append(layer(results[-1]))
        results += self.attention(*[results[-1]] * 3)
        output = self.head(results[-2].flatten(1))
        results += [output, nn.functional.mse_loss(output, output.detach() + 1)]
        if torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda"):
            self.seen[:] = [result.dtype for result in results]
        return output


@pytest.mark.slow
def test_stacked_layers_have_the_types_of_the_loop_in_bfloat16(gpu, monkeypatch):
    if gpu is pretended.driver:
        monkeypatch.setattr(NodeConfig, "casting", lambda self, _: torch.autocast("cpu", enabled=self.bf16))
    types = []
    for engine in ("stacked", "loop"):
        nodes, _ = start(
            make_images_spec(64, shape=[3, 4, 4]), f"{__name__}.MixedTypes", engine=engine, precision="bf16"
        )
        nodes.grad()
        types.append(list(MixedTypes.seen))
    assert types[0] == types[1]
    assert {*types[0][1:]} == {torch.bfloat16, torch.float32}
