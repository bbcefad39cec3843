"""Steps and exchanges on a pretended GPU: their results, their kernels, and when the host waits."""

import math

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

from gossipsim.cli.bench.jobs import build_parts, make_images_spec
from gossipsim.mixing import Mix
from gossipsim.network import Network, ring
from gossipsim.optim.orthogonalize import orthogonalize, orthogonalize_all
from gossipsim.world import World, columns
from gossipsim.world.gpus import deterministic_mode
from gossipsim.world.transport import SingleProcessTransport
from tests.gpu import pretended
from tests.gpu.runs import IMAGES, start
from tests.helpers import spec

RESNET = spec("gossipsim.models.ResNet20", width=2)
CNN = spec("gossipsim.models.CNN", dropout=0.3)
RECIPE = {
    "augment": [f"gossipsim.data.{name}" for name in ("RandomCrop", "RandomFlip", "Mixup")],
    "label_smoothing": 0.1,
}


@pytest.fixture(autouse=True)
def driver(gpu):
    with deterministic_mode(torch.device("cuda")):
        yield gpu


@pytest.mark.slow
def test_stacked_nodes_equal_the_loop_and_neither_waits(driver):
    settings = RECIPE | {"optimizer": spec("torch.optim.AdamW") | {"clip_grad_norm": 0.1}}
    found = []
    for engine, expected in (("auto", "stacked"), ("loop", "loop")):
        nodes, mix = start(IMAGES, CNN, engine=engine, dtype="float64", **settings)
        assert nodes.engine.name == expected, nodes.engine_choice
        nodes.keeps_loss = lambda step: step == 2
        driver.waits.clear()
        nodes.descend()
        mix.update(nodes.X)
        assert driver.waits == []
        resumed, _ = start(IMAGES, CNN, engine=engine, dtype="float64", **settings)
        resumed.load_state_dict(nodes.state_dict(), nodes.node_states())
        resumed.apply(resumed.grad())
        found.append([resumed.X, resumed.losses(), resumed.engine.buffers()])
    torch.testing.assert_close(*found)


class LateBranch(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(192, 10), nn.BatchNorm1d(10), nn.Dropout())

    def forward(self, x):
        x = super().forward(x)
        return x.tanh() if self[2].num_batches_tracked > 1 and x.max() > 0 else x


@pytest.mark.slow
def test_a_switch_to_the_loop_restores_buffers_and_random_streams():
    model = spec(f"{__name__}.LateBranch")
    auto, loop = (start(IMAGES, model, engine=engine, dtype="float64")[0] for engine in ("auto", "loop"))
    for nodes in (auto, loop) * 3:
        nodes.descend()
    assert auto.engine_choice.endswith("(from step 2)")
    torch.testing.assert_close([auto.X, auto.engine.buffers()], [loop.X, loop.engine.buffers()])


@pytest.mark.slow
def test_kernels_of_resnet_20_do_not_grow_with_the_nodes(driver):
    counts = {}
    for count, engine in ((1, "loop"), (4, "stacked"), (8, "auto")):
        nodes, mix = start(IMAGES, RESNET, count, engine=engine)
        nodes.keeps_loss = lambda _: False
        for _ in range(2):
            driver.waits.clear()
            with pretended.Kernels() as step:
                nodes.descend()
            with pretended.Kernels() as exchange:
                mix.update(nodes.X)
        assert driver.waits == []
        assert exchange.count == (2 if count > 1 else 0)
        counts[count] = step.count
    assert counts[8] == counts[4] < 3 * counts[1]


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "star", "complete"])
def test_an_exchange_reaches_only_neighbors(topology):
    network, X = build_parts(IMAGES, CNN, 1, 6, topology).network, torch.randn(6, 5)
    X[2, 0] = math.nan
    rows = torch.zeros(6, 16, device="cuda")[:, :5].copy_(X)
    Mix(World(6, SingleProcessTransport("cuda")), network).update(rows)
    torch.testing.assert_close(rows.cpu(), Mix(World(6), network)(X), equal_nan=True)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_equal_16_bit_rows_stay_as_they_are(dtype, monkeypatch):
    monkeypatch.setitem(columns.BLOCK_NUMBERS, "cuda", 1)
    row, world = torch.randn(2500).to(dtype), World(3, SingleProcessTransport("cuda"))
    mix, X = Mix(world, Network(3, ring(3))), row.repeat(3, 1).cuda()
    mix.update(X)
    for found in (*X, world.mean(X), mix.mean(X, np.ones(3, dtype=bool), np.array([1.0, 2.0, 4.0]))):
        assert found.dtype == dtype
        assert torch.equal(found.cpu(), row)


@pytest.mark.parametrize("method", ["newton_schulz", "polar_express", "svd", "exact_fast"])
@pytest.mark.parametrize("shape", [(3, 7), (7, 3)])
def test_batched_orthogonalization_equals_single_matrices(method, shape):
    G = torch.randn(4, *shape, dtype=torch.float64) * torch.tensor([1, 0, 1e-30, math.nan]).view(4, 1, 1)
    expected = torch.stack([orthogonalize(each, method) for each in G])
    torch.testing.assert_close(orthogonalize_all(G.cuda(), method).cpu(), expected, equal_nan=True)


@pytest.mark.slow
def test_auto_never_launches_more_operations_than_the_loop(monkeypatch):
    """With batches of 128, on GPUs whose memory holds blocks of two, four and eight nodes."""

    def count_operations(engine):
        nodes, _ = start(make_images_spec(1024, shape=[3, 8, 8]), CNN, 8, batch_size=128, engine=engine)
        nodes.keeps_loss = lambda _: False
        nodes.descend()
        with pretended.Kernels() as step:
            nodes.descend()
        return len(nodes.engine.blocks) if nodes.engine.name == "stacked" else None, step.count

    _, of_loop = count_operations("loop")
    blocks = []
    for megabytes in (8, 16, 32):
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device, size=megabytes << 20: (size, size))
        count, operations = count_operations("auto")
        assert operations <= of_loop
        blocks.append(count)
    assert blocks == [None, 2, 1]


@pytest.mark.slow
def test_auto_takes_the_loop_if_few_nodes_fit_into_a_block(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (0, 4 << 20))
    nodes, _ = start(IMAGES, RESNET, count=8, batch_size=8)
    assert nodes.engine.name == "loop"
    assert "blocks would have fewer than 4 nodes" in str(nodes.engine_choice)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_new_graph_does_not_make_the_host_wait(dtype, driver):
    network = Network(5, nx.path_graph(5))
    X = 3 * torch.tensor([[1], [5], [2], [9], [4]], dtype=dtype)
    rows = X.cuda()
    mix = Mix(World(5, SingleProcessTransport("cuda")), network)
    driver.waits.clear()
    mixed = mix(rows)
    disagreement = mix.disagreement(rows)
    assert driver.waits == []
    laplacian = torch.from_numpy(nx.laplacian_matrix(nx.path_graph(5)).toarray())
    expected = (laplacian.double() @ X.double() / 3).to(dtype)  # every edge has the weight 1/3
    torch.testing.assert_close([mixed.cpu(), disagreement.cpu()], [X - expected, expected], check_dtype=False)
