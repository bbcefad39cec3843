"""The operations of a round on a GPU do not grow with the number of nodes, and only records make the host wait."""

import itertools
import math

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.compression import Identity, PerLayer, Sign, TopK
from gossipsim.compression.wire_format import WireFormat
from gossipsim.data.augment import Augmentation, RandomCrop, RandomFlip
from gossipsim.mixing import messages
from gossipsim.trainers.loop import TrainingLoop
from gossipsim.utils.streams import generator
from gossipsim.world import World
from gossipsim.world.transport import SingleProcessTransport
from tests.gpu import pretended
from tests.helpers import spec

IMAGES = torch.randn(64, 1, 4, 4, generator=torch.Generator().manual_seed(0)), torch.arange(64) % 2

SETTINGS = {
    "crops and flips": {"augment": [RandomCrop(1), RandomFlip()]},
    "CHOCO": {"strategy": gs.strategies.CHOCO(TopK(0.2), gamma=0.5), "optimizer": "gossipsim.optim.Muon"},
    "fused, lost messages": {"optimizer": spec("torch.optim.Adam", fused=True), "links": gs.network.Links(drop=0.3)},
}


def build_model():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 4), nn.Tanh(), nn.Linear(4, 2))


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
def test_rounds_take_the_same_operations_for_more_nodes_and_wait_once_per_record(name, gpu, monkeypatch, tmp_path):
    """Steps 3 and 4, with their records and their timer."""
    finish_step = TrainingLoop._finish_step
    kernels = []
    waits = []

    def count(loop):
        finish_step(loop)
        if loop.finished_step == 2:
            gpu.waits.clear()
            kernels.append(pretended.Kernels().__enter__())
        elif loop.finished_step == 4:
            kernels[-1].__exit__(None, None, None)
            waits.append(len(gpu.waits))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TrainingLoop, "_finish_step", count)
    options = SETTINGS[name] | {"steps": 5, "batch_size": 2, "lr": 0.01, "eval_every": None, "on_error": "raise"}
    options["overrides"] = {"trainer.params.log_every": 2}
    torch.zeros(1, device="cuda")  # the runs then stay in this process
    for nodes in (8, 16):
        run = gs.train(build_model, IMAGES, nodes=nodes, device="cuda", engine="stacked", **options).runs[0]
    assert kernels[0].count == kernels[1].count
    assert max(waits) <= 1
    device = "cuda" if "augment" in options else "cpu"  # a CPU draws other crops
    loop = gs.train(build_model, IMAGES, nodes=16, device=device, engine="loop", **options).runs[0]
    assert run.parameters() == pytest.approx(loop.parameters(), abs=1e-4)


def test_crops_and_flips_are_uniform_and_follow_only_the_stream_of_their_node(gpu):
    augment = Augmentation([RandomCrop(1), RandomFlip()])
    images = torch.arange(1.0, 10).view(1, 1, 3, 3).expand(1800, 1, 3, 3).cuda()
    streams = [generator(0, node, "augment") for node in range(2)]
    first, _ = augment(images, images, 0, streams)
    resumed = torch.Generator().set_state(streams[1].get_state())
    second, _ = augment(images, images, 0, streams)
    alone, _ = augment(images[:900], images, 0, resumed)
    assert torch.equal(alone, second[900:])
    parts = torch.cat([first, second]).cpu().view(4, 900, 9)
    _, outcomes, counts = parts.view(-1, 9).unique(dim=0, return_inverse=True, return_counts=True)
    assert counts.tolist() == pytest.approx([200] * 18, abs=55)  # four standard deviations
    for a, b in itertools.combinations(outcomes.view(4, 900), 2):
        assert (a == b).sum() < 80  # 50 by chance


class Halved(TopK):
    def encode(self, row, shapes, stream):
        return super().encode(row * (torch.arange(len(row), device=row.device) % 2), shapes, stream)


@pytest.mark.parametrize("compressor", [TopK(0.3), Sign(), Identity(), PerLayer(TopK(k=4)), PerLayer(Halved(k=2))])
def test_rows_are_compressed_and_packed_as_on_a_cpu(compressor, gpu, monkeypatch):
    """With ties, a NaN, and more rows than one call takes."""
    monkeypatch.setattr(messages, "MAX_JOINT_NUMBERS", 40)
    monkeypatch.setattr(messages.Encoder, "get_format", lambda _, X, *others: WireFormat(others[0], X[0], others[1]))
    X = torch.randn(5, 13, generator=torch.Generator().manual_seed(0)).round()
    X[3, 5] = math.nan
    arguments = compressor, [torch.Size([2, 5]), torch.Size([3])], [torch.Generator()] * 5
    expected = messages.Encoder(World(5)).encode(X, *arguments)
    found = messages.Encoder(World(5, SingleProcessTransport("cuda"))).encode(X.cuda(), *arguments)
    received = torch.stack([found.packed.decode(data) for data in found.packed.data])
    for rows in (found.rows, received):
        torch.testing.assert_close(rows.cpu(), expected.rows, equal_nan=True, rtol=0, atol=0)
