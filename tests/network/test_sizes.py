"""Each cell takes its number of nodes from its own graph."""

import json
from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.spec.config import plan
from tests.helpers import config, spec

AVERAGES = [np.full((n, n), 1 / n) for n in (4, 5)]


@pytest.fixture(autouse=True)
def graph_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nx.write_gml(nx.path_graph(3), "small.gml")
    nx.write_gml(nx.path_graph(5), "large.gml")


def list_runs(**options):
    data = torch.randn(30, 2), torch.randn(30, 1)
    return gs.train(torch.nn.Linear(2, 1), data, steps=1, engine="loop", **options).runs


def plan_file(tmp_path, **settings):
    document = {key: value for key, value in config().items() if key != "network"}
    (tmp_path / "experiment.json").write_text(json.dumps(document | settings))
    return plan(tmp_path / "experiment.json")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({"topology": gs.sweep("ring", nx.path_graph(4), "small.gml", named=np.ones((2, 2)))}, [2, 3, 4, 4]),
        ({"topology": partial(nx.cycle_graph, n=gs.sweep(3, 4))}, [3, 4]),
        ({"topology": gs.sweep("florentine", lambda: nx.star_graph(2))}, [3, 15]),
        ({"mixing": gs.sweep(*AVERAGES)}, [4, 5]),
    ],
)
def test_cells_of_a_call_have_their_own_sizes(options, sizes):
    assert sorted(run.summary["nodes"] for run in list_runs(**options)) == sizes


@pytest.mark.parametrize(
    ("grid", "sizes"),
    [
        ({"network.topology": ["ring", "small.gml", "large.gml", "florentine"]}, [3, 3, 5, 15]),
        ({"network.topology": {"a": "large.gml", "b": spec("networkx.balanced_tree", r=2, h=2)}}, [5, 7]),
        ({"network.weights": [W.tolist() for W in AVERAGES]}, [4, 5]),
    ],
)
def test_cells_of_a_file_have_their_own_sizes(grid, sizes, tmp_path):
    assert [run.network["nodes"] for run in plan_file(tmp_path, grid=grid).runs] == sizes


def test_unreadable_graph_is_reported_instead_of_its_size(tmp_path):
    (tmp_path / "small.gml").write_text("0 1\n")
    with pytest.raises(gs.ConfigError, match="declares the format GML") as error:
        plan_file(tmp_path, network={"topology": "small.gml"})
    assert len(error.value.issues) == 1


def test_minimize_needs_one_size():
    with pytest.raises(gs.ConfigError, match=r"3 and 5 nodes.*pass problem="):
        gs.minimize(lambda x: x @ x, torch.ones(2), topology=gs.sweep("small.gml", "large.gml"))
