"""Random graphs: one draw for all seeds, or one per seed."""

import re
from functools import partial

import networkx as nx
import pytest

import gossipsim as gs
from gossipsim.builder.preflight import preflight
from gossipsim.builder.probe import probe
from gossipsim.config import plan
from gossipsim.execution.header import describe_shared_draws
from gossipsim.results.existing import digest_cell
from tests.helpers import config, spec

BARABASI = "networkx.barabasi_albert_graph"


def check(topology, seeds=(0, 1, 2), **settings):
    planned = plan(config() | {"network": {"nodes": 8, "topology": topology}, "seeds": list(seeds)} | settings)
    return preflight(planned).plan


def list_networks(planned):
    return [probe(run)[0].algorithm.network for run in planned.runs]


def list_edges(graphs):
    return [sorted(map(sorted, graph.edges)) for graph in graphs]


def draw_globally(n, seed=None):
    return nx.barabasi_albert_graph(n, 2)


@pytest.mark.parametrize(
    ("topology", "grid", "offset"),
    [
        (partial(nx.barabasi_albert_graph, m=2, seed="=seed"), {}, 0),
        (partial(lambda n, state: nx.barabasi_albert_graph(n, 2, state), state="=seed"), {}, 0),
        (spec("gossipsim.network.barabasi_albert", seed="=seed+5"), {}, 5),
        (spec(BARABASI, m=2), {"network.topology.params.seed": "=seed"}, 0),
        ("ring", {"network.nodes": [8], "network.topology": [spec(BARABASI, m="=nodes/4", seed="=seed+nodes")]}, 8),
    ],
)
def test_formula_draws_a_graph_per_seed(topology, grid, offset):
    planned = check(topology, grid=grid)
    networks = list_networks(planned)
    expected = [nx.barabasi_albert_graph(8, 2, seed + offset) for seed in range(3)]
    assert list_edges(network.graph(0) for network in networks) == list_edges(expected)
    assert all(network.certificate()["random"] for network in networks)
    assert len({digest_cell(run.deciding) for run in planned.runs}) == 1
    assert "graph" not in (describe_shared_draws(planned) or "")


def test_formula_seeds_the_global_generators():
    networks = list_networks(check(partial(draw_globally, seed="=seed")))
    assert len(set(map(str, list_edges(network.graph(0) for network in networks)))) == 3


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("topology", "is_random"),
    [
        (spec(BARABASI, m=2), True),
        (spec(BARABASI, m=2, seed=1), True),
        (lambda n: draw_globally(n), True),  # noqa: PLW0108  without the parameter seed
        ("u_equistatic", True),
        (spec("networkx.erdos_renyi_graph", p=1), False),
        (lambda n, seed: nx.cycle_graph(n), False),
        ("ring", False),
    ],
)
def test_shared_random_graph_is_reported(topology, is_random):
    planned = check(topology)
    networks = list_networks(planned)
    assert len(set(map(str, list_edges(network.graph(0) for network in networks)))) == 1
    assert ("random" in networks[0].certificate()) == is_random
    assert ("random graph" in (describe_shared_draws(planned) or "")) == is_random


@pytest.mark.parametrize("settings", [{"seeds": [3]}, {"strategy": "FedAvg"}])
def test_header_is_silent_unless_several_seeds_use_the_graph(settings):
    assert "graph" not in (describe_shared_draws(check(spec(BARABASI, m=2), **settings)) or "")


@pytest.mark.slow
def test_advice_for_a_disconnected_draw_works():
    sparse = partial(nx.erdos_renyi_graph, p=0.3)
    broken = [seed for seed in range(6) if not nx.is_connected(sparse(8, seed=seed))]
    with pytest.raises(gs.ConfigError) as error:
        check(sparse)
    check(partial(sparse, seed=int(re.search(r"pass seed=(\d+)", str(error.value))[1])))

    with pytest.raises(gs.ConfigError) as error:
        check(partial(sparse, seed="=seed"), range(6))
    assert sorted(map(int, re.findall(r"run with seed (\d+)", str(error.value)))) == broken
    check(partial(sparse, seed="=seed"), set(range(6)) - set(broken))
