"""Each client trains on its own samples, at the node of its name."""

import json

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.data.owner_files import read_indices
from gossipsim.network.matrix_labels import MatrixLabels
from gossipsim.network.site_labels import match_names

X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
Y = torch.arange(24) % 2
SHARDS = np.arange(24).reshape(4, 6).tolist()
ORDER = [2, 0, 3, 1]
W = np.array([[2, 1, 0, 0], [1, 1, 1, 0], [0, 1, 1, 1], [0, 0, 1, 2]]) / 3  # Metropolis-Hastings on a path
TOWNS = ["Bern", "New York", "Oslo", "Site 04"]
RESPELLED = ["bern", "new_york", "OSLO", "site-4"]


def make_model():
    model = nn.Linear(3, 2, bias=False)
    nn.init.zeros_(model.weight)
    return model


def train(data=(X, Y), **options):
    return gs.train(make_model, data, steps=3, batch_size=None, optimizer=torch.optim.SGD, lr=1.0, **options).runs[0]


def gossip(shards, W):
    """The mean of the nodes after three steps of plain gossip."""
    rows = torch.zeros(len(W), 2, 3)
    for _ in range(3):
        rows.requires_grad_()
        losses = [nn.functional.cross_entropy(X[own] @ row.T, Y[own]) for own, row in zip(shards, rows, strict=True)]
        sum(losses).backward()
        rows = torch.tensordot(torch.tensor(W).float(), rows.detach() - rows.grad, 1)
    return rows.mean(0)


def assert_gossips(run, shards=SHARDS, W=W):
    torch.testing.assert_close(run.model().weight.detach(), gossip(shards, W), rtol=0, atol=1e-6)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(partition):
    with open("split.json", "w") as file:
        json.dump(partition, file)
    return "split.json"


@pytest.mark.parametrize("convert", [list, np.array, torch.tensor, pd.Series, lambda v: pd.Series(v, dtype="boolean")])
def test_mask_selects_its_samples(convert):
    assert read_indices(convert([False, True, True]), 3, "a").tolist() == [1, 2]
    with pytest.raises(ValueError, match="mask of shape"):
        read_indices(convert([False, True]), 3, "a")


@pytest.mark.slow
@pytest.mark.parametrize("form", [dict, save])
def test_clients_train_on_their_masks(form):
    masks = {town: [sample in shard for sample in range(24)] for town, shard in zip(TOWNS, SHARDS, strict=True)}
    assert_gossips(train(partition=form(masks), mixing=W))


def test_fractional_indices_are_refused():
    with pytest.raises(gs.ConfigError, match="vector of integers"):
        train(partition=[[0.5, 1], [2, 3]])


@pytest.mark.parametrize("form", [save, dict])
def test_one_node_pools_the_clients_and_the_header_counts_unused_samples(form, capsys):
    assert_gossips(train(partition=form({"a": SHARDS[2], "b": SHARDS[0]}), nodes=1), [SHARDS[2] + SHARDS[0]], np.eye(1))
    assert "leaves 12 of 24 training samples unused" in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize(
    ("names", "labels", "positions"),
    [
        (TOWNS, RESPELLED[::-1], [3, 2, 1, 0]),
        (["a", "A"], ["A", "a"], [1, 0]),
        (["a", "A"], ["a_", "a"], [1, 0]),
        (["a"], ["A", "a_"], None),
        (["a_1", "A1"], ["a1", "b"], None),
        (["1_10", "100"], ["100", "11_0"], None),
        (["10"], ["1", "010"], [1]),
    ],
)
def test_names_match_exactly_or_by_one_spelling(names, labels, positions):
    assert match_names(names, labels) == positions


def test_integer_labels_are_names_only_if_the_clients_have_them():
    unsorted = MatrixLabels(("3", "1", "2"), ("2", "3", "1"))
    assert unsorted.find_order(["1", "2", "3"]) == [1, 2, 0]
    assert unsorted.find_column_order(["1", "2", "3"]) == [2, 0, 1]
    assert unsorted.explain_doubt(["1", "2", "3"]) is None
    assert "by position" in unsorted.explain_doubt([])
    positions = MatrixLabels(("2", "0", "1"), ("2", "0", "1"))
    assert positions.find_order(["0", "1", "2"]) is None
    assert "by position" in positions.explain_doubt(["0", "1", "2"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "labels", "form"),
    [
        (TOWNS, RESPELLED, "frame"),
        (TOWNS, RESPELLED, "adjacency"),
        ([1, 2, 3, 4], [1, 2, 3, 4], "file"),
        ([1, 2, 3, 4], [1, 2, 3, 4], "graph"),
    ],
    ids=["words-frame", "words-adjacency", "1-4-file", "1-4-graph"],
)
def test_network_follows_the_clients(names, labels, form):
    frame = pd.DataFrame(W, labels, labels).iloc[ORDER, ORDER]
    frame.to_csv("W.csv")
    graph = nx.empty_graph([labels[node] for node in ORDER])
    nx.add_path(graph, labels)
    networks = {
        "frame": {"mixing": frame},
        "file": {"mixing": "W.csv"},
        "graph": {"topology": graph, "mixing": "MetropolisHastings"},
        "adjacency": {"topology": nx.to_pandas_adjacency(graph), "mixing": "MetropolisHastings"},
    }
    assert_gossips(train(partition=dict(zip(names, SHARDS, strict=True)), **networks[form]))


@pytest.mark.slow
@pytest.mark.parametrize(("names", "labels"), [(TOWNS, RESPELLED), ([1, 2, 3, 4], [1, 2, 3, 4])], ids=["words", "1-4"])
def test_links_follow_the_clients(names, labels):
    latency = np.array([[0, 1, 50, 50], [1, 0, 2, 50], [50, 2, 0, 3], [50, 50, 3, 0]], dtype=float)
    frame = pd.DataFrame(latency, labels, labels).iloc[ORDER, ORDER]
    options = {"partition": dict(zip(names, SHARDS, strict=True)), "mixing": W}
    by_name, by_position = (
        train(links=gs.network.Links(compute=0, latency=gs.network.PerEdge(table)), **options)
        for table in (frame, latency)
    )
    assert by_name.last["sim_time"] == by_position.last["sim_time"] < 50


@pytest.mark.slow
def test_list_of_test_sets_stays_with_its_sorted_clients():
    clients = {node: (X[SHARDS[node]], Y[SHARDS[node]]) for node in ORDER}
    by_position, by_name = (
        train(gs.per_node(clients), test=gs.per_node(test), mixing=W) for test in (list(clients.values()), clients)
    )
    assert_gossips(by_position)
    assert by_position.last["own_test_loss_mean"] == by_name.last["own_test_loss_mean"]


def test_integer_labels_that_name_no_clients_are_positions():
    adjacency = nx.to_pandas_adjacency(nx.path_graph([1, 2, 3, 4]))
    run = train(partition=dict(enumerate(SHARDS)), topology=adjacency, mixing="MetropolisHastings")
    assert_gossips(run)
    assert "node-order" not in run.summary["warning_names"]


def test_list_of_functions_stays_with_its_sorted_data():
    functions = [lambda x, data, scale=scale: scale * (x - data[0]).square().mean() for scale in (3.0, 1.0)]
    data = gs.per_node({1: (torch.ones(1, 1), torch.ones(1)), 0: (torch.zeros(1, 1), torch.ones(1))})
    run = gs.minimize(functions, torch.zeros(1), data=data, lr=0.1, steps=1).runs[0]
    assert run.history[0]["train_loss"] == (3 * 1 + 1 * 0) / 2


def test_symmetric_table_with_an_empty_diagonal_has_no_labels(tmp_path):
    (tmp_path / "ping.csv").write_text(",30,40\n30,,12\n40,12,\n")
    assert gs.network.PerEdge(path="ping.csv").matrix[0, 1:].tolist() == [30, 40]


@pytest.mark.parametrize(("keys", "names"), [([2, 0, 1], "012"), (["1", "0"], "01"), ([3, 1, 2], "312"), ("ba", "ba")])
def test_per_node_sorts_only_the_numbers_from_zero(keys, names):
    clients = gs.per_node({key: f"{key}.csv" for key in keys})
    assert clients.names == tuple(names)
    assert clients.entries(None) == tuple(f"{name}.csv" for name in names)
