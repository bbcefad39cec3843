"""The claim `server_model`, with Ditto against numpy."""

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from gossipsim.strategies import Claims
from tests.subjects import experiment
from tests.trainers.clients import join, make_clients, train

N, LR, PULL = 3, 0.5, 0.3


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Ditto:
    """The nodes' rows are the personal models, which are pulled toward the server's."""

    claims = Claims(over="server", needs=frozenset(), server_model="w")

    def init(self, nodes, mix):
        nodes.server("w")[:] = nodes.mean(nodes.X)

    def round(self, nodes, mix):
        w, everyone = nodes.server("w"), np.ones(mix.nodes, bool)
        W = mix.from_server(w, everyone).repeat(len(nodes), 1)
        G = nodes.grad()
        W -= nodes.learning_rates() * nodes.grad(at=W)
        nodes.apply(G + PULL * (nodes.X - w))
        w[:] = mix.to_server(W, everyone)


def make_linear():
    model = nn.Linear(4, 3).double()
    nn.utils.vector_to_parameters(torch.linspace(-1, 1, 15, dtype=torch.float64), model.parameters())
    return model


def to_row(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def differentiate(row, data):
    """Cross-entropy of the linear model, and its gradient."""
    inputs, labels = (values.numpy() for values in data)
    odds = np.exp(inputs @ row[:12].reshape(3, 4).T + row[12:])
    probabilities = odds / odds.sum(1, keepdims=True)
    errors = (probabilities - np.eye(3)[labels]) / len(labels)
    loss = -np.log(probabilities[range(len(labels)), labels]).mean()
    return loss, np.append(errors.T @ inputs, errors.sum(0))


def run_ditto(steps, shared=15):
    """(global model, personal models) at each step. Columns from `shared` on stay on their nodes."""
    is_shared = np.arange(15) < shared
    w, V = np.linspace(-1, 1, 15), np.tile(np.linspace(-1, 1, 15), (N, 1))
    states = [(w, V)]
    for _ in range(steps):
        W = np.where(is_shared, w, V)
        G, H = (np.stack([differentiate(*pair)[1] for pair in zip(X, make_clients(N, 1), strict=True)]) for X in (V, W))
        V = V - LR * (G + PULL * (V - W))
        w = np.where(is_shared, (W - LR * H).mean(0), V.mean(0))
        states.append((w, V))
    return states


@pytest.mark.slow
@pytest.mark.parametrize(
    ("personal", "processes"),
    [(None, 1), ("bias", 1), ("bias", 2)],
)
def test_metrics_and_models_are_those_of_the_server_and_of_the_nodes(personal, processes):
    options = {"steps": 4, "eval_every": 1, "personal": personal, "processes": processes}
    overrides = {"trainer.params.ema": 0.5, "trainer.params.log": {"test_loss": 1}}
    callbacks = [lambda run: {"first": to_row(run.mean_model())[0]}]
    (run,) = train(N, make_linear(), strategy=Ditto(), overrides=overrides, callbacks=callbacks, **options)[0].runs
    tests, states = make_clients(N, seed=2), run_ditto(4, shared=12 if personal else 15)
    average = states[0][0]
    for record, logged, (w, V) in zip(run.history, run.steps, states, strict=True):
        average = (average + w) / 2
        expected = {
            "train_loss": differentiate(w, join(make_clients(N, seed=1)))[0],
            "test_loss": differentiate(w, join(tests))[0],
            "ema_test_loss": differentiate(average, join(tests))[0],
            "first": w[0],
            "local_test_loss_mean": np.mean([differentiate(v, join(tests))[0] for v in V]),
            "own_test_loss_mean": np.mean([differentiate(*pair)[0] for pair in zip(V, tests, strict=True)]),
            "consensus": np.square(V - V.mean(0))[:, : 12 if personal else 15].sum() / N,
        }
        assert {name: record[name] for name in expected} == pytest.approx(expected, rel=1e-12, abs=1e-14)
        assert logged["test_loss"] == record["test_loss"]
    assert np.abs(w - V.mean(0)).max() > 1e-3
    np.testing.assert_allclose(to_row(run.model()), w, rtol=0, atol=1e-14)
    np.testing.assert_allclose([to_row(run.model(node)) for node in range(N)], V, rtol=0, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("keep_nodes", [True, False])
def test_targets_and_the_best_model_follow_the_server(keep_nodes):
    states = run_ditto(6)
    losses = [differentiate(w, join(make_clients(N, seed=1)))[0] for w, _ in states]
    val = make_clients(N, seed=1)[0][0], torch.tensor([2, 2, 2, 2, 2, 2])
    best = 1 + int(np.argmin([differentiate(w, val)[0] for w, _ in states[1:5]]))
    options = {"steps": 6, "eval_every": 1, "val": val, "keep_best": True, "keep_nodes": keep_nodes}
    (run,) = train(N, make_linear(), strategy=Ditto(), until={"train_loss": losses[4] + 1e-9}, **options)[0].runs
    assert run.summary["watch"]["step"] == best < run.last["step"] == 4
    np.testing.assert_allclose(to_row(run.model()), states[4][0], rtol=0, atol=1e-14)
    np.testing.assert_allclose(to_row(run.model(best=True)), states[best][0], rtol=0, atol=1e-14)
    if keep_nodes:
        np.testing.assert_allclose(to_row(run.model(1, best=True)), states[best][1][1], rtol=0, atol=1e-14)


@pytest.mark.slow
def test_distances_to_the_optimum():
    centers = np.array([[0.0, 1.0], [2.0, 5.0], [7.0, 0.0]])
    curvatures = [1.0, 2.0, 0.5]
    optimum = np.average(centers, axis=0, weights=curvatures)
    (run,) = gs.minimize(
        lambda x, center, h: (h * (x - center) ** 2).sum() / 2,
        np.zeros(2),
        data=[(center, np.full(2, h)) for center, h in zip(centers, curvatures, strict=True)],
        optimum=optimum,
        strategy=Ditto(),
        lr=0.2,
        steps=3,
    ).runs
    server = optimum * (1 - (1 - 0.2 * np.mean(curvatures)) ** 3)
    assert run.last["distance"] == run.steps[-1]["distance"] == pytest.approx(np.linalg.norm(server - optimum))
    assert run.last["mean_square_distance"] == pytest.approx(np.square(run.parameters() - optimum).sum() / N)


def test_the_mean_model_of_a_script_is_the_servers():
    class Halved(Ditto):
        def round(self, nodes, mix):
            nodes.apply(nodes.grad())
            nodes.server("w")[:] = nodes.mean(nodes.X) / 2

    model = make_linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    data = make_clients(1, seed=1)[0]
    own = to_row(model) - LR * differentiate(to_row(model), data)[1]
    with gs.Decentralized(model, optimizer, strategy=Halved()) as gossip:
        nn.functional.cross_entropy(model(data[0]), data[1]).backward()
        optimizer.step()
        with gossip.mean_model():
            np.testing.assert_allclose(to_row(model), own / 2, rtol=0, atol=1e-15)
        np.testing.assert_allclose(to_row(model), own, rtol=0, atol=1e-15)


@pytest.mark.slow
def test_a_vector_that_the_server_lacks_is_an_error():
    class Misspelled(Ditto):
        claims = Claims(over="server", server_model="W")

    (run,) = gs.train(
        make_linear(), gs.per_node(make_clients(N, 1)), strategy=Misspelled(), steps=1, engine="loop"
    ).runs
    assert "server_model 'W', but the server has no such vector of 15 parameters" in run.error["message"]


@pytest.mark.slow
def test_a_merge_is_refused():
    with pytest.raises(gs.ConfigError, match="server_model"):
        train(N, strategy=Ditto(), merge=True)


@pytest.mark.slow
def test_laws_of_layout_and_resume():
    config = experiment(nodes=3, keep_best=True, engine="loop") | {"strategy": f"{__name__}.Ditto"}
    testing.layout(config, processes=(1, 2))
    assert testing.resume(config, after=4, hosted=[(2, "loop"), (1, "loop"), (3, "loop")]) >= 3
