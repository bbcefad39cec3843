"""A mixing matrix follows its labels. The expected matrices are selected by pandas."""

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.network import FromFile, Lazy, Network, Schedule
from gossipsim.network.renumbered import follow_labels
from gossipsim.network.schedule import ScheduledNetwork

CHAIN = ["site3", "site1", "site4", "site2"]
CLIENTS = ["site1", "site2", "site3", "site4"]
VALUES = np.array([[7, 1, 0, 0], [1, 5, 2, 0], [0, 2, 3, 3], [0, 0, 3, 5]]) / 8


def frame(labels=CHAIN):
    import pandas as pd

    return pd.DataFrame(VALUES, labels, labels)


def assert_by_name(network):
    np.testing.assert_array_equal(network.matrix(0).toarray(), frame().loc[CLIENTS, CLIENTS])
    assert network.problems(frozenset()) == ([], [])


@pytest.mark.parametrize("form", ["frame", "file", "sorted frame", "sorted file", "header"])
def test_matrix_follows_the_graph_or_else_the_clients(form, tmp_path):
    table = frame().sort_index() if "sorted" in form else frame()
    table.to_csv(tmp_path / "W.csv", index=form != "header")
    weights = (lambda graph: table) if "frame" in form else FromFile(str(tmp_path / "W.csv"))
    assert_by_name(Network(4, nx.complete_graph(CLIENTS), weights))
    assert_by_name(follow_labels(Network(4, nx.complete_graph(4), weights), CLIENTS))
    assert_by_name(ScheduledNetwork(4, Schedule([[0, "complete"]]), weights).name_clients(CLIENTS))


@pytest.mark.parametrize("path", [[0, 1, 2, 3], [2, 0, 3, 1]])
def test_graph_without_names_may_be_in_either_order(path):
    assert_by_name(follow_labels(Network(4, nx.path_graph(path), lambda graph: frame()), CLIENTS))


def test_lazy_weights_follow_the_labels_of_their_file(tmp_path):
    frame().to_csv(tmp_path / "W.csv")
    network = Network(4, nx.complete_graph(CLIENTS), Lazy(FromFile(str(tmp_path / "W.csv"))))
    np.testing.assert_array_equal(network.matrix(0).toarray(), (frame().loc[CLIENTS, CLIENTS] + np.eye(4)) / 2)


def test_weight_between_strangers_is_refused_by_name():
    with pytest.raises(ValueError, match="row 'site1' gives weight to 'site3'"):
        Network(4, nx.path_graph(CLIENTS), lambda graph: frame()).matrix(0)


@pytest.mark.parametrize(
    ("labels", "warning"),
    [
        (None, None),
        (CLIENTS, None),
        (list("dcba"), None),
        ([0, 1, 10, 2], "2 follows 10"),
        (["site2", "site1", "site3", "other"], "only one of the two has 'other'"),
    ],
)
def test_other_labels_stay_positional(labels, warning):
    network = follow_labels(Network(4, nx.complete_graph(4), lambda graph: frame(labels)), CLIENTS)
    np.testing.assert_array_equal(network.matrix(0).toarray(), VALUES)
    assert [warning in text for text in network.problems(frozenset())[1]] == ([True] if warning else [])


@pytest.mark.slow
def test_named_clients_average_with_their_named_neighbors(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    targets = [3.0, 30.0, -6.0, 12.0]
    sites = {name: (torch.ones(2, 1), torch.full((2, 1), y)) for name, y in zip(CLIENTS, targets, strict=True)}
    model = torch.nn.Linear(1, 1, bias=False)
    results = gs.train(model, gs.per_node(sites), mixing=frame(), optimizer="SGD", lr=0.5, steps=1, engine="loop")
    expected = frame().loc[CLIENTS, CLIENTS] @ targets  # the step reaches each target
    np.testing.assert_allclose(np.ravel(results.runs[0].parameters()), expected, atol=1e-5)
