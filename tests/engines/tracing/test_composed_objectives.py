"""Objectives that are composed at random give the same result by default as in the loop, whatever they read."""

import random
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributions import Normal
from torch.nn import functional
from torch.nn.utils import vector_to_parameters

import gossipsim as gs
from gossipsim.engines.tracing.objectives import TracedObjectives
from gossipsim.tasks.functions import NodeObjective

pytestmark = pytest.mark.usefixtures("in_tmp_path")

NODES, SAMPLES, WIDTH = 3, 10, 6
STREAM = torch.Generator().manual_seed(0)
FEATURES = torch.randn(NODES, SAMPLES, WIDTH, generator=STREAM, dtype=torch.float64)
GROUPS = torch.randint(1, WIDTH, (NODES, SAMPLES), generator=STREAM)
X0 = torch.linspace(-0.5, 0.6, WIDTH, dtype=torch.float64)
LAYER = nn.Linear(WIDTH, 1, bias=False).double()
EYE = torch.eye(WIDTH, dtype=torch.float64)


class Wrapped(torch.Tensor):
    pass


class Cube(torch.autograd.Function):
    @staticmethod
    def forward(context, v):
        context.save_for_backward(v)
        return v**3 / 3

    @staticmethod
    def backward(context, slope):
        return slope * context.saved_tensors[0].square()


def load_into_module(v, a, groups):
    vector_to_parameters(v.detach(), LAYER.parameters())
    return v * LAYER(a).mean().detach()


def assign_data(v, a, groups):
    holder = torch.zeros_like(X0)
    holder.data = v.data
    return v * holder.cos()


def handle_errors(v, a, groups):
    try:
        return Normal(v, 1 + v.square()).log_prob(a[0])
    except Exception:
        return v


def write_in_place(v, a, groups):
    w = v.clone()
    w[0] = v[1] * v[2]
    w[2:].mul_(0.5)
    return w


def fill_new_tensor(v, a, groups):
    w = torch.zeros(WIDTH, dtype=v.dtype)
    w[1:] = v[:-1]
    return w + v


# Each maps a vector to a vector, with a batch of features and of groups.
PLAIN = [
    lambda v, a, groups: v.tanh(),
    lambda v, a, groups: functional.softplus(v) - v.sigmoid(),
    lambda v, a, groups: v.softmax(0) + v.logsumexp(0),
    lambda v, a, groups: v.cumsum(0).flip(0) / 3,
    lambda v, a, groups: v.sort().values.roll(1),
    lambda v, a, groups: torch.where(v > 0.1, v.sin(), v / 2),
    lambda v, a, groups: v.clamp(-0.4, 0.4) + v.abs() / 2,
    lambda v, a, groups: v + v.topk(2).values.sum() - v.median(),
    lambda v, a, groups: functional.layer_norm(v, (WIDTH,)),
    lambda v, a, groups: functional.conv1d(v[None], a[None, :1, :3], padding=1)[0],
    lambda v, a, groups: torch.einsum("si,sj,j->i", a, a, v) / len(a),
    lambda v, a, groups: torch.linalg.solve(EYE + v.outer(v), a.mean(0)),
    lambda v, a, groups: torch.fft.irfft(torch.fft.rfft(v).square(), WIDTH) / 3,
    lambda v, a, groups: torch.cat(v.chunk(2)[::-1]) * torch.linalg.svdvals(v.view(2, 3))[0],
    lambda v, a, groups: v + v[groups].mean(),
    lambda v, a, groups: v.index_add(0, groups, a @ v, alpha=0.1),
    lambda v, a, groups: v - (v - v.round(decimals=1)).detach(),
    lambda v, a, groups: Cube.apply(v),
    write_in_place,
]
TRICKS = [
    lambda v, a, groups: v * nn.Parameter(v.detach()).cos(),
    lambda v, a, groups: v * v.detach().as_subclass(Wrapped).cos().as_subclass(torch.Tensor),
    lambda v, a, groups: torch.cat(torch.tensor_split(v, groups[:1])[::-1]),
    lambda v, a, groups: torch.cat(torch.tensor_split(v, (a @ v > 0).sum()[None] % WIDTH)[::-1]),
    lambda v, a, groups: v + v.narrow(0, groups[0] - 1, 2).sum(),
    lambda v, a, groups: v.repeat_interleave(groups[0])[:WIDTH],
    lambda v, a, groups: v + v[v > 0].sum(),
    lambda v, a, groups: v if a[0] @ v > 0 else -v,
    lambda v, a, groups: v * float(np.cos(v.detach().numpy()).mean()),
    lambda v, a, groups: v * torch.tensor([v[0].detach()]).cos(),
    load_into_module,
    assign_data,
    handle_errors,
    fill_new_tensor,
]


def evaluate(stages, x, a, groups):
    v = x
    for stage in stages:
        v = stage(v, a, groups)
    return (a @ v - groups / WIDTH).square().mean() / 10


def compose(seed):
    """Every other objective has a trick, in the order of TRICKS."""
    choices = random.Random(seed)
    stages = choices.sample(PLAIN, 3)
    if seed % 2:
        stages.insert(choices.randrange(4), TRICKS[seed // 2 % len(TRICKS)])
    return partial(evaluate, stages)


SEEDS = [0, 2 * len(TRICKS), *range(1, 2 * len(TRICKS), 4), *range(2 * len(TRICKS) + 3, 4 * len(TRICKS), 4)]
"""Two objectives without a trick, and one with each. The seeds of the upper half draw batches."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_the_default_engine_equals_the_loop(seed):
    options = {"data": list(zip(FEATURES, GROUPS, strict=True)), "lr": 0.1, "steps": 6, "eval_every": 6}
    options["batch_size"] = 4 if seed // (2 * len(TRICKS)) else None
    (default,) = gs.minimize(compose(seed), X0, **options).runs
    (loop,) = gs.minimize(compose(seed), X0, engine="loop", **options).runs
    assert default.status == loop.status == "complete"
    np.testing.assert_allclose(default.parameters(), loop.parameters(), rtol=1e-9, atol=1e-12)
    assert default.last["train_loss"] == pytest.approx(loop.last["train_loss"], rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("index", range(len(PLAIN)))
def test_the_comparison_accepts_plain_functions(index):
    function = partial(evaluate, [PLAIN[index]])
    objectives = [NodeObjective(function, None, data) for data in zip(FEATURES, GROUPS, strict=True)]
    traced = TracedObjectives(objectives, {node: node for node in range(NODES)}, X0, None)
    X = FEATURES[:, 0].clone()
    expected = [float(objective.evaluate(x, None)) for objective, x in zip(objectives, X, strict=True)]
    assert traced.evaluate(X, None, None) == pytest.approx(expected, rel=1e-12)
