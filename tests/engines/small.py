"""Nodes with a small model and SGD."""

from __future__ import annotations

import torch
from torch import nn
from torch.optim import SGD

from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.utils.torch_private import pytree
from gossipsim.world import World
from gossipsim.world.transport import SingleProcessTransport
from tests.engines.tasks import Softmax


def mlp(*layers):
    return nn.Sequential(nn.Linear(5, 8), *layers, nn.ReLU(), nn.Linear(8, 3))


def sgd(model):
    return SGD(model.parameters(), lr=0.1, momentum=0.5)


def build_nodes(engine, model=mlp, optimizer=sgd, schedule=None, loss=None, shape=(5,), device="cpu", **settings):
    """Four nodes, in two blocks with batches of 6 and 8 samples."""

    def build_optimizer(module):
        built = optimizer(module)
        return built, schedule and schedule(built)

    stream, task = torch.Generator().manual_seed(0), Softmax()
    task.input_shape = shape
    if loss is not None:
        task.loss_fn = loss()
    train = torch.randn(52, *shape, generator=stream).double(), torch.randint(3, (52,), generator=stream)
    settings = {"batch_size": 8, "dtype": torch.float64, "engine": engine} | settings
    recipe = NodeConfig(lambda: model().double(), build_optimizer, **settings)
    world = World(4, SingleProcessTransport(device))
    shards = list(torch.arange(52).split([6, 6, 20, 20]))
    return Nodes(world, task, recipe, shards, tuple(values.to(world.device) for values in train))


def copy_states(nodes):
    """The states of the nodes as a checkpoint returns them: no two share a tensor."""
    return pytree.tree_map_only(torch.Tensor, torch.clone, nodes.node_states())


class Frozen(nn.Sequential):
    def __init__(self, num_classes: int) -> None:
        super().__init__(nn.Flatten(), nn.Linear(64, 16).requires_grad_(False), nn.ReLU(), nn.Linear(16, num_classes))
