"""Nodes that take Frank-Wolfe steps, and a comparison of their bits."""

import torch
from torch import nn

from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L1, L2, ByShape, KSparsePolytope, Linf, Unconstrained
from gossipsim.world import World
from tests.engines.tasks import Softmax

SETS = {
    "l2": L2(2.3),
    "linf": Linf(0.7),
    "l1": L1(30.1),
    "polytope": KSparsePolytope(radius=0.9, k=0.3),
    "free biases": ByShape(KSparsePolytope(radius=0.9, k=1), Unconstrained()),
}
OPTIONS = {
    "diameter": {},
    "gradient": {"rescale": "gradient", "lr": 3.0},
    "long steps": {"rescale": None, "lr": 1.5},
    "open loop": {"step_size": "2/(t+2)", "momentum": "4/(t+8)^(2/3)"},
    "no momentum": {"momentum": 0, "rescale": "gradient"},
}


def build_model():
    return nn.Sequential(nn.Linear(5, 67), nn.ReLU(), nn.Linear(67, 3))


def build_optimizer(model, constraint, options):
    optimizer = StochasticFrankWolfe.for_model(model, constraint, **options)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def build_nodes(constraint, options, dtype=torch.float32):
    """Three nodes in two blocks."""
    stream = torch.Generator().manual_seed(0)
    task = Softmax()
    task.input_shape = (5,)
    train = torch.randn(46, 5, generator=stream, dtype=dtype), torch.randint(3, (46,), generator=stream)
    recipe = NodeConfig(
        lambda: build_model().to(dtype),
        lambda model: build_optimizer(model, constraint, options),
        batch_size=8,
        dtype=dtype,
        engine="fast",
    )
    return Nodes(World(3), task, recipe, list(torch.arange(46).split([6, 20, 20])), train)


def build_plain_nodes(monkeypatch, *arguments):
    with monkeypatch.context() as patch:
        patch.setattr("gossipsim.engines.fast.engine.has_frank_wolfe_kernels", lambda _: False)
        return build_nodes(*arguments)


def assert_same_bits(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0, equal_nan=True)
