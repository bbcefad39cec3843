"""Random graphs: one draw for all seeds, or one per seed."""

import re
from functools import partial

import networkx as nx
import pytest

import gossipsim as gs
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.execution.header import describe_shared_draws
from gossipsim.results.existing import digest_cell
from gossipsim.spec.config import plan
from tests.helpers import config, spec, with_params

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
    assert len({digest_cell(run.key_fields) for run in planned.runs}) == 1
    assert "graph" not in (describe_shared_draws(planned) or "")


def test_formula_seeds_the_global_generators():
    networks = list_networks(check(partial(draw_globally, seed="=seed")))
    assert len(set(map(str, list_edges(network.graph(0) for network in networks)))) == 3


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
    with pytest.raises(gs.ConfigError) as error:
        check(sparse)
    check(partial(sparse, seed=int(re.search(r"pass seed=(\d+)", str(error.value))[1])))


SPARSE = spec("networkx.erdos_renyi_graph", p=0.3, seed="=seed")


def test_only_disconnected_draws_are_replaced():
    planned = check(SPARSE, range(6), grid={"strategy": ["LocalThenGossip", "GradientTracking"]})
    graphs = {}
    for run, network in zip(planned.runs, list_networks(planned), strict=True):
        first = nx.erdos_renyi_graph(8, 0.3, seed=run.seed)
        edges = list_edges([network.graph(0)])
        assert nx.is_connected(network.graph(0))
        assert (edges == list_edges([first])) == nx.is_connected(first)
        assert graphs.setdefault(run.seed, edges) == edges
    assert len(set(map(str, graphs.values()))) == 6
    assert any("conditioned on being connected" in note for note in planned.notes)


@pytest.mark.parametrize(
    "topology",
    [
        spec("gossipsim.network.geometric", radius=0.35, seed="=seed"),
        spec("gossipsim.network.PairwiseGossip", graph=with_params(SPARSE, n=8)),
        spec("networkx.gnm_random_graph", m="=7+seed", seed="=seed*1000"),
        partial(lambda n, state: nx.erdos_renyi_graph(n, 0.3, state), state="=seed"),
        partial(lambda n, seed: nx.erdos_renyi_graph(n, 0.2), seed="=seed"),
    ],
)
def test_other_generators_are_drawn_again(topology):
    (network,) = list_networks(check(topology, [0]))
    assert network.certificate()["redraws"] > 0
    assert 7 <= network.certificate()["edges"] < 20


@pytest.mark.slow
@pytest.mark.parametrize("params", [{"p": 0.01}, {"seed": 0}])
def test_hopeless_graphs_and_fixed_seeds_are_refused(params):
    with pytest.raises(gs.ConfigError, match="is not connected"):
        check(with_params(SPARSE, **params), [0])


def test_strategy_that_accepts_any_graph_keeps_the_first_draw():
    class Tolerant(gs.strategies.LocalAndGossip):
        claims = gs.strategies.Claims(needs=frozenset())

    (network,) = list_networks(check(SPARSE, [0], strategy=Tolerant))
    assert not nx.is_connected(network.graph(0))


def test_fixed_seed_stays_beside_another_formula():
    with pytest.raises(gs.ConfigError, match="is not connected"):
        check(spec("networkx.gnm_random_graph", m="=seed", seed=0), [7])


@pytest.mark.slow
def test_header_and_report_name_the_condition(tmp_path, monkeypatch, blank_plots, capsys):
    monkeypatch.chdir(tmp_path)
    results = gs.run(
        config(nodes=8, topology=SPARSE, seeds=[0, 1], trainer={"steps": 2, "engine": "loop"}), report=True
    )
    assert "conditioned on being connected" in " ".join(capsys.readouterr().out.split())
    assert "conditioned on being connected" in next(results.directory.rglob("*.html")).read_text()
