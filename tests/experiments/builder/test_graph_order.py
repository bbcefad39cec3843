"""Data per node that meet a labeled graph by position."""

import warnings

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs

PAIR = torch.linspace(0, 1, 12).view(6, 2), torch.linspace(0, 1, 6).view(6, 1)
LISTED = gs.per_node([PAIR] * 3)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def with_cities(numbers):
    graph = nx.path_graph(numbers)
    nx.set_node_attributes(graph, dict(zip(numbers, ["Rome", "Bern", "Oslo"], strict=True)), "name")
    return graph


def schedule(labels):
    return gs.network.Schedule(lambda round_: nx.path_graph(labels))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "topology", "order"),
    [
        (LISTED, nx.path_graph([3, 1, 2]), "3, 1, 2"),
        (LISTED, schedule([3, 1, 2]), "3, 1, 2"),
        (LISTED, with_cities([3, 1, 2]), "Rome, Bern, Oslo"),
        (PAIR, nx.path_graph([3, 1, 2]), None),
    ],
)
def test_surprising_order_is_named(data, topology, order):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gs.train(torch.nn.Linear(2, 1), data, topology=topology, steps=1, engine="loop")
    text = " ".join(str(warning.message) for warning in caught)
    if order is None:
        assert "by position" not in text
    else:
        assert f"by position, in the order {order};" in text


CITIES = gs.per_node(dict.fromkeys(["oslo", "bern", "rome"], PAIR))


@pytest.mark.parametrize("build", [nx.path_graph, schedule])
def test_named_clients_need_their_names_in_the_graph(build):
    with pytest.raises(gs.ConfigError, match=r"the graph has Berne, Oslo, Roma.*relabel_nodes"):
        gs.train(torch.nn.Linear(2, 1), CITIES, topology=build(["Berne", "Oslo", "Roma"]), steps=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology",
    [
        "ring",
        nx.grid_2d_graph(1, 3),
        nx.path_graph("123"),
        nx.path_graph(["V1", "V2", "V3"]),
        nx.path_graph(["Bern", "Oslo", "Rome"]),
        nx.convert_node_labels_to_integers(nx.path_graph(["Berne", "Oslo", "Roma"])),
    ],
)
def test_named_clients_train_on_numbers_and_on_their_names(topology):
    (run,) = gs.train(torch.nn.Linear(2, 1), CITIES, topology=topology, steps=1, engine="loop").runs
    assert run.summary["node_names"] == ["oslo", "bern", "rome"]


def distance(x, center=1.0):
    return ((x - center) ** 2).sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("functions", "options", "is_warned"),
    [
        (distance, {}, False),
        (lambda x: (distance(x), 2 * (x - 1)), {"grad": True}, False),
        (distance, {"data": list(torch.arange(3.0).view(3, 1, 1))}, True),
        ([lambda x, center=center: distance(x, center) for center in range(3)], {}, True),
    ],
)
def test_order_matters_only_if_the_objectives_differ(functions, options, is_warned):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gs.minimize(functions, torch.zeros(1), nodes=3, topology=nx.path_graph([3, 1, 2]), lr=0.1, steps=1, **options)
    assert any("by position" in str(warning.message) for warning in caught) == is_warned


def test_one_function_is_recognized_without_reading_its_arrays(monkeypatch):
    compared = []
    monkeypatch.setattr("gossipsim.experiments.builder.clients.have_same_identity", lambda *pair: compared.append(pair))
    graph = nx.path_graph([3, 1, 2])
    gs.minimize(lambda x: (distance(x), 2 * (x - 1)), np.zeros(1), grad=True, topology=graph, lr=0.1, steps=1)
    assert not compared
