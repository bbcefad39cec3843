"""A graph convolutional network that tells scale-free graphs from small worlds. Each site has graphs of other sizes."""

import sys
from dataclasses import dataclass

import networkx as nx
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossipsim as gs


@dataclass
class Graphs:
    """One graph, or a batch of them as their disjoint union."""

    adjacency: Tensor  # normalized, (vertices, vertices)
    x: Tensor  # (vertices, features)
    sizes: list[int]
    y: Tensor

    def to(self, device: torch.device) -> Graphs:
        return Graphs(self.adjacency.to(device), self.x.to(device), self.sizes, self.y.to(device))


class GCN(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers, self.head = nn.ModuleList([nn.Linear(8, 16), nn.Linear(16, 16)]), nn.Linear(16, 2)

    def forward(self, graphs: Graphs) -> Tensor:
        hidden = graphs.x
        for layer in self.layers:
            hidden = torch.sparse.mm(graphs.adjacency, layer(hidden)).relu()
        return self.head(torch.stack([vertices.mean(0) for vertices in hidden.split(graphs.sizes)]))


def sample(size: int, seed: int) -> Graphs:
    graph = nx.barabasi_albert_graph(size, 2, seed) if seed % 2 else nx.watts_strogatz_graph(size, 4, 0.5, seed)
    adjacency = torch.tensor(nx.to_numpy_array(graph), dtype=torch.float32) + torch.eye(size)
    degrees = adjacency.sum(1)
    features = torch.eye(8)[degrees.long().clamp(max=7)]
    return Graphs(adjacency / degrees.outer(degrees).sqrt(), features, [size], torch.tensor([seed % 2]))


def collate(graphs: list[Graphs]) -> Graphs:
    adjacency = torch.block_diag(*(graph.adjacency for graph in graphs)).to_sparse()
    x, y = torch.cat([graph.x for graph in graphs]), torch.cat([graph.y for graph in graphs])
    return Graphs(adjacency, x, [len(graph.x) for graph in graphs], y)


def site(number: int) -> DataLoader:
    return DataLoader([sample(12 + 4 * number + k % 3, 100 * number + k) for k in range(60)], 8, collate_fn=collate)


torch.manual_seed(0)
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
test = DataLoader([sample(20, 9000 + k) for k in range(50)], 50, collate_fn=collate)
model = GCN().to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)


def loop() -> float:
    loader = site(0)
    for _ in range(8):
        for graphs in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(graphs.to(device)), graphs.y.to(device)).backward()
            optimizer.step()
    graphs = next(iter(test)).to(device)
    return nn.functional.cross_entropy(model(graphs), graphs.y).item()


def decentralized(nodes: int = 4) -> gs.Results:
    sites = gs.per_node([site(number) for number in range(nodes)])
    return gs.train(model, sites, test=test, optimizer=optimizer, epochs=8, nodes=nodes, device=device)


if __name__ == "__main__":
    print(loop() if "--loop" in sys.argv else decentralized())
