"""Nodes that never communicate: against numpy, and in tables."""

import networkx as nx
import numpy as np
import pytest

import gossipsim as gs
from gossipsim.results.report.metrics import select_ranking_metric
from gossipsim.testing.verification.theory import build_subject, check_laws, check_strategy
from tests.trainers.clients import join, make_clients, measure, train

OF_NODES = ["own_test_accuracy_mean", "local_test_accuracy_mean"]


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "directed_ring", nx.empty_graph(4)])
def test_local_only_equals_gradient_descent_on_each_node(topology):
    random = np.random.default_rng(0)
    A, b = random.normal(size=(4, 6, 3)), random.normal(size=(4, 6))
    with pytest.warns(gs.ExperimentWarning, match="never communicate: all metrics are those of the averaged model"):
        (run,) = gs.minimize(
            lambda x, A, b: ((A @ x - b) ** 2).mean() / 2,
            np.ones(3),
            data=list(zip(A, b, strict=True)),
            strategy="LocalOnly",
            topology=topology,
            lr=0.2,
            steps=7,
        ).runs
    X = np.ones((4, 3))
    for _ in range(7):
        X -= 0.2 * np.einsum("nmd,nm->nd", A, np.einsum("nmd,nd->nm", A, X) - b) / 6
    np.testing.assert_allclose(run.parameters(), X, rtol=0, atol=1e-14)
    assert (run.last["bytes_sent"], run.last["messages"], run.last["gradient_evals"]) == (0, 0, 4 * 7)


class AnyGraph:
    claims = gs.strategies.Claims(needs=frozenset())

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] = mix(nodes.X)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": gs.strategies.LocalOnly()},
        {"mixing": np.eye(3)},
        {"strategy": AnyGraph(), "topology": nx.empty_graph(3)},
    ],
)
def test_tables_show_the_own_models_of_nodes_that_never_communicate(options):
    results, warned = train(3, **options)
    (run,) = results.runs
    assert results.overview()[0][1:3] == OF_NODES
    assert select_ranking_metric(results.cells) == OF_NODES[0]
    tests = make_clients(3, seed=2)
    models = [run.model(node) for node in range(3)]
    own = [measure(model, test)[1] for model, test in zip(models, tests, strict=True)]
    local = [measure(model, join(tests))[1] for model in models]
    assert [run.last[name] for name in OF_NODES] == pytest.approx([np.mean(own), np.mean(local)])
    assert ("W connects no nodes" in warned) == ("mixing" in options)


@pytest.mark.slow
def test_a_final_merge_gives_the_nodes_their_mean():
    alone, _ = train(3, strategy="LocalOnly")
    merged, _ = train(3, strategy="LocalOnly", merge=True)
    assert merged.overview()[0][1] == "test_accuracy"
    np.testing.assert_allclose(merged.runs[0].parameters(), [alone.runs[0].parameters().mean(0)] * 3, atol=1e-15)


def test_the_refusal_of_an_empty_graph_names_the_baseline():
    with pytest.raises(gs.ConfigError, match="train alone, use the strategy LocalOnly"):
        train(3, topology=nx.empty_graph(3))


@pytest.mark.slow
def test_claims_and_laws_hold():
    subject = build_subject("gossipsim.strategies.LocalOnly")
    outcomes = [*check_strategy(subject), *check_laws(subject)]
    assert [outcome for outcome in outcomes if outcome.passed is False] == []
    assert {"law: layout", "law: resume", "law: traffic", "law: own loop"} <= {outcome.gate for outcome in outcomes}
