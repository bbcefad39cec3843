"""How much does the graph matter?"""

import matplotlib.pyplot as plt
import networkx as nx
import torch

import gossipsim as gs

graphs = {
    "ring": nx.cycle_graph(32),
    "grid": nx.grid_2d_graph(4, 8),
    "hypercube": nx.hypercube_graph(5),
    "complete": nx.complete_graph(32),
}
results = gs.train(
    gs.models.LogisticRegression,
    gs.tasks.DigitsSupervisedTask(),
    nodes=32,
    topology=gs.sweep(**graphs),
    partition=gs.data.ClassesPerNode(2),
    optimizer=torch.optim.SGD,
    lr=0.5,
    batch_size=16,
    steps=100,
    eval_every="auto",
    seeds=range(3),
)

layout = [list(graphs), ["curves"] * 4]
figure, axes = plt.subplot_mosaic(layout, figsize=(5.4, 4), height_ratios=[1, 3], layout="constrained")
curves = results.plot("local_test_accuracy_mean", x="step", ax=axes["curves"])
for (name, graph), line in zip(graphs.items(), curves.lines, strict=True):
    places = {node: node[::-1] for node in graph} if name == "grid" else nx.circular_layout(graph)
    nx.draw(graph, places, axes[name], node_size=8, node_color=line.get_color(), width=0.25, edge_color="gray")
    axes[name].set(title=name, aspect="equal", adjustable="datalim")
figure.savefig("topologies.png", dpi=150)
