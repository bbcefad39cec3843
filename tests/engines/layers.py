"""Networks with each kind of compiled layer. A new interpreter imports this module, so it needs little."""

from functools import partial

import torch
from torch import nn

from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.world import World
from tests.engines.tasks import Softmax


def build_nodes(model, engine, shape=(5,), dtype=torch.float32, task=Softmax, optimizer=None, **settings):
    """Three nodes with batches of 1, 19 and 56 samples."""
    stream = torch.Generator().manual_seed(0)
    train = torch.randn(90, *shape, generator=stream, dtype=dtype), torch.randint(3, (90,), generator=stream)
    make = optimizer or partial(torch.optim.SGD, lr=0.1, momentum=0.9)
    recipe = NodeConfig(
        lambda: model().to(dtype),
        lambda m: (make(m.parameters()), None),
        0,
        56,
        dtype,
        "independent",
        engine=engine,
        **settings,
    )
    return Nodes(World(3), task(), recipe, list(torch.arange(90).split([1, 19, 70])), train)


LAYERS = {
    "padding": lambda: [nn.Conv2d(6, 19, 3, padding="same"), nn.ReLU(inplace=True)],
    "stride": lambda: [nn.Conv2d(6, 5, (3, 4), stride=(2, 3), padding=(2, 1), bias=False), nn.LeakyReLU(0.2)],
    "unread pixels": lambda: [nn.Conv2d(6, 3, 1, stride=3), nn.Tanh()],
    "dilation": lambda: [nn.Conv2d(6, 8, 3, dilation=2, padding=1), nn.GELU()],
    "overlapping maxima": lambda: [nn.ReLU(), nn.MaxPool2d(3, 2, 1), nn.SiLU()],
    "means": lambda: [nn.AvgPool2d(2), nn.Sigmoid(), nn.AdaptiveAvgPool2d(1)],
    "norms": lambda: [nn.GroupNorm(3, 6, eps=0.1), nn.Flatten(), nn.LazyLinear(9), nn.LayerNorm(9, eps=0.01)],
    "dropout": lambda: [nn.Dropout2d(0.3), nn.MaxPool2d(2), nn.Dropout(0.4)],
}


def compare_gradients(name, dtype):
    def model():
        made = nn.Sequential(nn.Conv2d(2, 6, 2), *LAYERS[name](), nn.Flatten(), nn.LazyLinear(3), nn.LogSoftmax(1))
        made(torch.zeros(1, 2, 10, 9))
        return made

    fast, loop = (build_nodes(model, engine, (2, 10, 9), dtype) for engine in ("fast", "loop"))
    assert "compiled layers" in fast.engine_choice
    at = fast.X + 0.1 * torch.randn(fast.X.shape, generator=torch.Generator().manual_seed(1))
    expected, rounding = loop.grad(at), 1e-5 if dtype == torch.float32 else 1e-12
    assert (fast.grad(at) - expected).norm() <= rounding * expected.norm()
    torch.testing.assert_close(fast.losses(), loop.losses(), rtol=rounding, atol=0)
