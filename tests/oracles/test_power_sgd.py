"""PowerSGD against torch's own hook. The method is linear, so the hook of one rank gets the mean of the nodes."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossipsim as gs

NODES, ROUNDS, LR = 3, 5, 0.3
SHAPES = [(8, 12), (8,), (3, 8), (3,)]


@pytest.fixture
def group(monkeypatch):
    """One rank, without gloo. The hook's callbacks hold the group, and gloo aborts if its own thread frees it."""

    def all_reduce(tensor, **_):
        future = torch.futures.Future()
        future.set_result([tensor])
        return SimpleNamespace(get_future=lambda: future)

    monkeypatch.setattr(dist, "all_reduce", all_reduce)
    return SimpleNamespace(size=lambda: 1)


class KnownStart(gs.strategies.PowerSGD):
    def init(self, nodes, mix):
        super().init(nodes, mix)
        for index in self._matrices:
            Q = draw_start(index, self.rank)
            nodes.server(f"Q {index}", len(Q))[:] = Q


def draw_start(index, rank):
    return torch.randn(SHAPES[index][1] * rank, generator=torch.Generator().manual_seed(index)).double()


def compress(state, vector):
    parts = vector.split([torch.Size(shape).numel() for shape in SHAPES])
    gradients = [part.view(shape) for part, shape in zip(parts, SHAPES, strict=True)]
    bucket = SimpleNamespace(buffer=lambda: vector, gradients=lambda: gradients, index=lambda: 0, is_last=lambda: True)
    return powerSGD_hook(state, bucket).wait()


def descend(model, x, shard, steps):
    for _ in range(steps):
        vector_to_parameters(x, model.parameters())
        loss = nn.functional.cross_entropy(model(shard[0]), shard[1])
        x = x - LR * parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
    return x


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [1, 3])
@pytest.mark.parametrize(("rank", "matrices", "numbers"), [(2, [0, 2], 40 + 8 + 22 + 3), (3, [0], 60 + 8 + 24 + 3)])
def test_parameters_equal_those_of_the_hook(rank, matrices, numbers, local_steps, request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(12, 8), nn.Tanh(), nn.Linear(8, 3)).double()
    inputs, labels = torch.randn(30, 12).double(), torch.arange(30) // 10
    parts = torch.arange(30).chunk(NODES)
    (run,) = gs.train(
        model,
        (inputs, labels),
        partition=[part.tolist() for part in parts],
        strategy=KnownStart(rank, local_steps),
        optimizer=torch.optim.SGD,
        lr=LR,
        steps=ROUNDS * local_steps,
        batch_size=None,
        engine="loop",
    ).runs

    state = PowerSGDState(request.getfixturevalue("group"), rank, min_compression_rate=1)
    state.start_powerSGD_iter = 0
    state.p_memory_dict[0] = torch.empty(sum(SHAPES[index][0] * rank for index in matrices)).double()
    state.q_memory_dict[0] = torch.cat([draw_start(index, rank) for index in matrices])
    x = parameters_to_vector(model.parameters()).detach()
    for _ in range(ROUNDS):
        ends = [descend(model, x, (inputs[part], labels[part]), local_steps) for part in parts]
        x = x - compress(state, x - torch.stack(ends).mean(0))

    torch.testing.assert_close(torch.from_numpy(run.parameters()), x.expand(NODES, -1), rtol=0, atol=1e-12)
    assert run.last["bytes_sent"] == ROUNDS * 2 * (NODES - 1) * 8 * numbers
