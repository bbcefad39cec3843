"""Graphs to mix over, and random rows."""

import networkx as nx
import torch

from gossipsim.mixing import Mix
from gossipsim.network import Network
from gossipsim.world import World

N = 7
GRAPHS = {
    "ring": nx.cycle_graph(N),
    "star": nx.star_graph(N - 1),
    "complete": nx.complete_graph(N),
    "clique beside a path": nx.disjoint_union(nx.path_graph(3), nx.complete_graph(4)),
    "no edges": nx.empty_graph(N),
}


def build_mix(graph="ring", world=None, **settings):
    return Mix(world or World(N), Network(N, GRAPHS[graph]), **settings)


def draw_rows(dtype=torch.float64, width=45):
    return (100 + torch.randn(N, width, generator=torch.Generator().manual_seed(0), dtype=torch.float64)).to(dtype)
