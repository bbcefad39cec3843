"""A small graph with unequal degrees, and rows for its nodes."""

from __future__ import annotations

import networkx as nx
import numpy as np
import torch

from gossipsim.mixing import Mix
from gossipsim.mixing.messages import Compression, Encoder
from gossipsim.network import Network
from gossipsim.world import World

KITE = nx.Graph([(0, 1), (0, 2), (0, 3), (1, 2), (3, 4)])
PEERS = torch.tensor([[4, 1], [-1, 0], [2, 4], [4, 4], [-1, -1]])
D = 100
X = torch.randn(5, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
MASK = torch.arange(D).flip(0) < torch.tensor([0, 2, 40, D, 3])[:, None]
HONEST = np.array([True, False, True, True, False])


def connect(world=None, graph=KITE, compressor=None, **settings):
    world = world or World(len(graph))
    streams = [torch.Generator().manual_seed(node) for node in world.hosted]
    compress = compressor and Compression(compressor, Encoder(world), [torch.Size([10, 10])], streams.__getitem__)
    return Mix(world, Network(len(graph), graph), compress=compress, **settings)
