"""Random graphs give the same W and the same rows as numpy, in every form and file format."""

import json

import networkx as nx
import numpy as np
import pytest
import torch
from scipy import sparse
from scipy.io import mmwrite

from gossipsim.spec.config.plan import plan_algorithm
from gossipsim.testing.first_run import parts_of
from gossipsim.testing.rounds import states
from gossipsim.trainers.algorithm.building import build_network
from tests.helpers import FULL_BATCHES, config, spec
from tests.strategies.rounds import LR, make_centers


def to_array(graph):
    return nx.to_numpy_array(graph, nodelist=sorted(graph))


def write_rows(path, rows):
    path.write_text("".join(" ".join(map(str, row)) + "\n" for row in rows))


def write_named_matrix(graph, path):
    table = nx.to_pandas_adjacency(graph).sort_index()  # the columns stay shuffled
    table.rename(index="site {}".format, columns="site {}".format).to_csv(path, sep=";", decimal=",")


def write_metis(graph, path):
    write_rows(path, [(len(graph), graph.size()), *([v + 1 for v in graph[u]] for u in sorted(graph))])


OBJECTS = {
    "networkx": lambda graph: graph,
    "list": lambda graph: [graph, graph],
    "numpy": to_array,
    "scipy": lambda graph: sparse.csr_array(to_array(graph)),
    "torch": lambda graph: torch.tensor(to_array(graph)),
}
FILES = {
    "gml": nx.write_gml,
    "graphml": nx.write_graphml,
    "gexf": nx.write_gexf,
    "net": nx.write_pajek,
    "json": lambda graph, path: path.write_text(json.dumps(nx.node_link_data(graph, edges="links"))),
    "mtx": lambda graph, path: mmwrite(path, sparse.coo_array(to_array(graph))),
    "npy": lambda graph, path: np.save(path, to_array(graph)),
    "matrix.gz": lambda graph, path: np.savetxt(path, to_array(graph)),
    "numbered.csv": lambda graph, path: nx.to_pandas_adjacency(graph).to_csv(path),
    "named.csv": write_named_matrix,
}
UNWEIGHTED_FILES = {
    "adjlist": nx.write_adjlist,
    "neighbors": lambda graph, path: write_rows(path, ([u, *graph[u]] for u in graph)),
    "colons": lambda graph, path: write_rows(path, ([f"{u}:", list(graph[u])] for u in graph)),
    "metis": write_metis,
}
UNDECLARED_FILES = UNWEIGHTED_FILES | {
    "edges": nx.write_edgelist,
    "weighted": nx.write_weighted_edgelist,
    "edges.csv": lambda graph, path: nx.to_pandas_edgelist(graph).to_csv(path),
    "multiline": nx.write_multiline_adjlist,
}
CASES = [
    (form, directed)
    for form in ["mixing", *OBJECTS, *FILES, *UNDECLARED_FILES]
    for directed in (False, True)
    if (form, directed) != ("metis", True)
]


def draw_network(seed, form, directed, folder):
    """The settings for a connected graph whose nodes were added in random order, and its W by numpy."""
    rng = np.random.default_rng(seed)
    n = int(rng.integers(5, 13))
    order = rng.permutation(n)
    A = (rng.random((n, n)) < 0.25) * rng.uniform(0.5, 3, (n, n))
    A[order, np.roll(order, 1)] = 1.5
    np.fill_diagonal(A, 0)
    if not directed:
        A = A + A.T
    if form in UNWEIGHTED_FILES:
        A = np.sign(A)
    W = np.eye(n) - (np.diag(A.sum(1)) - A.T) / (A.sum(1).max() + A[A > 0].mean())
    if form == "mixing":
        return {"weights": W}, W
    graph = nx.empty_graph(rng.permutation(n).tolist(), nx.DiGraph if directed else nx.Graph)
    graph.add_weighted_edges_from((u, v, float(A[u, v])) for u, v in rng.permutation(np.argwhere(A)).tolist())
    if form in OBJECTS:
        topology = OBJECTS[form](graph)
    else:
        topology = folder / f"graph{seed}.{form}"
        (FILES | UNDECLARED_FILES)[form](graph, topology)
    if directed and form in UNDECLARED_FILES:
        topology = spec("gossipsim.network.edge_list", path=str(topology), directed=True)
    return {"topology": topology, "weights": "gossipsim.network.EdgeWeights"}, W


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "directed"),
    [
        (form, directed)
        for form, directed in CASES
        if directed != (form in ("neighbors", "metis", "gml", "numpy", "mtx", "edges"))
    ],
)
def test_every_form_gives_the_same_matrix(form, directed, tmp_path):
    for seed in range(3):
        settings, W = draw_network(seed, form, directed, tmp_path)
        network = build_network(plan_algorithm({"network": settings})[1])
        np.testing.assert_allclose(network.matrix(0).toarray(), W, rtol=0, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize(("form", "directed"), [("edges.csv", True), ("neighbors", False)])
def test_objects_and_files_give_the_same_rows(form, directed, tmp_path):
    settings, W = draw_network(CASES.index((form, directed)), form, directed, tmp_path)
    centers = make_centers(len(W))
    experiment = config(
        spec("gossipsim.tasks.QuadraticTask", centers=centers.tolist()),
        optimizer=spec("torch.optim.SGD", lr=LR),
        strategy=spec("gossipsim.strategies.PushSum"),
        trainer=FULL_BATCHES | {"engine": "loop"},
        network=settings | {"nodes": len(W)},
    )
    rows = [nodes.X.numpy().copy() for nodes, _ in states(parts_of(experiment), 3)]
    sums = np.zeros_like(centers)
    mass = np.ones((len(W), 1))
    for _ in range(3):
        sums = W @ (sums - LR * (sums / mass - centers))
        mass = W @ mass
    np.testing.assert_allclose(rows[-1], sums / mass, rtol=0, atol=1e-12)
