"""The values that settings give: step sizes, attacks, FedProx, servers, attributes and black boxes."""

import math
from functools import partial

import numpy as np
import pytest
import torch

import gossipsim as gs
from tests.settings.calls import HELD_OUT, SHARDS, TRAINING, Net, attempt

N = 4
CENTERS = torch.randn(N, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
FUNCTIONS = [lambda x, c=c: (x - c).square().sum() / 2 for c in CENTERS]
X0 = torch.full((3,), 0.1, dtype=torch.float64)
BALL = gs.optim.constraints.L2(1.0)


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def minimize(functions=FUNCTIONS, **settings):
    return attempt(gs.minimize, **{"functions": functions, "x0": X0, "steps": 6, "engine": "loop"} | settings)


class Strategy:
    def init(self, nodes, mix):
        pass


class CentralFrankWolfe(Strategy):
    def round(self, nodes, mix):
        nodes.X[:] = nodes.X + nodes.step_size() * (nodes.lmo(mix.average(nodes.grad())) - nodes.X)


@pytest.mark.parametrize(
    ("settings", "rule"),
    [
        ({}, lambda t: 2 / (t + 2)),
        ({"step_size": "1/(t+3)"}, lambda t: 1 / (t + 3)),
        (
            {"step_size": 0.5, "schedule": partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.8)},
            lambda t: 0.5 * 0.8**t,
        ),
    ],
)
@pytest.mark.parametrize("strategy", [CentralFrankWolfe(), "DstoFW"], ids=["own", "DstoFW"])
@pytest.mark.slow
def test_step_size_reaches_strategies_with_an_oracle(strategy, settings, rule):
    topology = {"topology": "complete"} if strategy == "DstoFW" else {}
    outcome = minimize(strategy=strategy, constraint=BALL, **topology, **settings)
    x = X0.numpy()
    for t in range(6):
        gradient = x - CENTERS.numpy().mean(0)
        x = x + rule(t) * (-gradient / np.linalg.norm(gradient) - x)
    np.testing.assert_allclose(outcome.run.parameters(), np.tile(x, (N, 1)), atol=1e-12)
    assert "no effect" not in outcome.messages


@pytest.mark.slow
def test_given_step_size_replaces_the_rule_of_the_paper_even_if_it_is_the_default():
    def solve(strategy, **settings):
        return minimize(strategy=strategy, constraint=BALL, **settings)

    given = solve(gs.strategies.FedFW(stochastic=True), step_size="2/(t+2)")
    of_strategy = solve(gs.strategies.FedFW(stochastic=True, step_size="2/(t+2)"), step_size=0.5)
    assert np.array_equal(given.run.parameters(), of_strategy.run.parameters())
    assert not np.array_equal(given.run.parameters(), solve(gs.strategies.FedFW(stochastic=True)).run.parameters())
    assert "step_size of the optimizer has no effect" in of_strategy.messages


@pytest.mark.slow
def test_reset_does_not_restart_the_step_size():
    reset, plain = (
        minimize(strategy=gs.strategies.FedAvg(2, reset_optimizer=reset), constraint=BALL).run
        for reset in (True, False)
    )
    assert np.array_equal(reset.parameters(), plain.parameters())


@pytest.mark.slow
def test_line_search_on_one_node_finds_the_projection():
    center = torch.tensor([3.0, 0.0, 4.0], dtype=torch.float64)
    step_size = gs.optim.step_sizes.LineSearch()
    run = minimize(lambda x: (x - center).square().sum(), constraint=BALL, step_size=step_size).run
    np.testing.assert_allclose(run.parameters()[0], [0.6, 0.0, 0.8], atol=1e-3)


def train_on_centers(**settings):
    """The loss of node i is ||x - c_i||^2 / 2, from x = X0."""

    class Point(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.x = torch.nn.Parameter(X0.clone())

        def forward(self, inputs):
            return self.x.expand(len(inputs), 3)

    return attempt(
        gs.train,
        model=Point(),
        train=gs.per_node([(center[None], center[None]) for center in CENTERS]),
        loss=lambda output, target: (output - target).square().sum() / 2,
        optimizer=partial(torch.optim.SGD, lr=0.3),
        batch_size=None,
        steps=6,
        engine="loop",
        **settings,
    )


def run_federated_loop(mu=0.0, forge=lambda model, x: model):
    x = X0.numpy()
    for _ in range(2):
        models = np.tile(x, (N, 1))
        for _ in range(3):
            models -= 0.3 * (models - CENTERS.numpy() + mu * (models - x))
        models[1] = forge(models[1], x)
        x = models.mean(0)
    return x


@pytest.mark.slow
@pytest.mark.parametrize("compression", [None, gs.compression.TopK(1.0)], ids=["exact", "lossless"])
@pytest.mark.parametrize(
    ("on", "forge"), [("model", lambda model, x: -model), ("update", lambda model, x: 2 * x - model)]
)
def test_attack_forges_the_same_quantity_with_any_compressor(on, forge, compression):
    byzantine = {"nodes": [1], "attack": "sign_flip", "on": on}
    outcome = train_on_centers(strategy=gs.strategies.FedAvg(3), byzantine=byzantine, compression=compression)
    np.testing.assert_allclose(outcome.run.parameters()[0], run_federated_loop(forge=forge), atol=1e-12)
    assert "look like a defense" not in outcome.messages


@pytest.mark.slow
def test_attack_on_the_update_of_a_neighbor():
    byzantine = {"nodes": [1], "attack": "sign_flip", "on": "update"}
    run = train_on_centers(topology="complete", byzantine=byzantine).run
    X = np.tile(X0.numpy(), (N, 1))
    for _ in range(6):
        X = X - 0.3 * (X - CENTERS.numpy())
        X = np.array([X.mean(0) if i == 1 else (X.sum(0) + 2 * (X[i] - X[1])) / N for i in range(N)])
    np.testing.assert_allclose(run.parameters(), X, atol=1e-12)


@pytest.mark.slow
def test_fedprox_equals_a_plain_loop():
    run = train_on_centers(strategy=gs.strategies.FedProx(3, mu=0.7)).run
    np.testing.assert_allclose(run.parameters()[0], run_federated_loop(mu=0.7), atol=1e-12)


@pytest.mark.slow
def test_allreduce_from_different_starts_says_that_it_is_not_centralized():
    outcome = minimize(strategy="AllReduce", x0=gs.per_node(list(CENTERS)), lr=0.1)
    assert "not the centralized baseline" in outcome.messages


class Averaging(Strategy):
    def round(self, nodes, mix):
        nodes.repeat(nodes.descend, 2)
        nodes.X[:] = mix.through_server(nodes.X, mix.present)


@pytest.mark.slow
@pytest.mark.parametrize("personal", [None, ["head.*"]])
def test_through_server_treats_buffers_as_fedavg_does(personal):
    settings = {"model": partial(Net, batchnorm=True), "train": TRAINING, "test": HELD_OUT, "partition": SHARDS}
    settings |= {"steps": 4, "batch_size": 4, "engine": "loop", "personal": personal}
    own, builtin = (attempt(gs.train, strategy=s, **settings).run for s in (Averaging(), gs.strategies.FedAvg(2)))
    torch.testing.assert_close(own.model(1).state_dict(), builtin.model(1).state_dict())
    assert own.last["bytes_sent"] == builtin.last["bytes_sent"]


class CompressesAnswer(Strategy):
    def round(self, nodes, mix):
        mean = mix.to_server(nodes.grad(), mix.present)
        answer = nodes.compress_answer(mean, gs.compression.TopK(k=1), nodes.shapes)
        nodes.X -= nodes.learning_rates() * mix.from_server(answer, mix.present)


def test_server_sends_a_compressed_answer():
    run = minimize(strategy=CompressesAnswer(), lr=0.5).run
    x = X0.numpy().copy()
    for _ in range(6):
        gradient = x - CENTERS.numpy().mean(0)
        largest = np.abs(gradient).argmax()
        x[largest] -= 0.5 * gradient[largest]
    np.testing.assert_allclose(run.parameters()[0], x, atol=1e-12)
    assert run.last["bytes_sent"] == 6 * N * (3 * 8 + (8 + 4))


class Fading(Strategy):
    """It has a number and a row per node in attributes, and compresses only in its first round."""

    def __init__(self, keeps_rows):
        self.keeps_rows = keeps_rows
        self.strength = 0.9

    def init(self, nodes, mix):
        self.velocity = torch.zeros_like(nodes.X)

    def round(self, nodes, mix):
        self.strength *= 0.8
        nodes.descend()
        move = self.strength * (mix(nodes.X, compress=mix.round == 0) - nodes.X)
        if self.keeps_rows:
            move = self.velocity.mul_(0.5).add_(move)
        nodes.X += move


def interrupt_and_resume(monkeypatch, keeps_rows, processes):
    settings = {"lr": 0.1, "compression": gs.compression.TopK(k=2), "overrides": {"trainer.params.checkpoint_every": 2}}
    whole = minimize(strategy=Fading(keeps_rows), name="whole", **settings)
    monkeypatch.setenv("GOSSIPSIM_FAULTS", "raise:node=2,step=3")
    assert minimize(strategy=Fading(keeps_rows), processes=processes[0], **settings).run.status == "failed"
    return whole, minimize(strategy=Fading(keeps_rows), processes=processes[1], resume=True, **settings)


@pytest.mark.slow
def test_attributes_and_used_operations_survive_a_resume(monkeypatch, capsys):
    whole, resumed = interrupt_and_resume(monkeypatch, False, (2, 1))
    assert "resuming from step 2" in capsys.readouterr().out
    assert resumed.run.summary["params_sha256"] == whole.run.summary["params_sha256"]
    assert resumed.run.summary["warnings"] == []


@pytest.mark.slow
@pytest.mark.parametrize("processes", [(2, 2), (1, 2)])
def test_attributes_of_the_hosted_nodes_give_the_same_result_in_any_layout(processes, monkeypatch, capsys):
    whole, resumed = interrupt_and_resume(monkeypatch, True, processes)
    assert ("resuming from step 2" in capsys.readouterr().out) == (processes[0] == processes[1])
    assert resumed.run.summary["params_sha256"] == whole.run.summary["params_sha256"]


class CoordinateSearch(Strategy):
    def round(self, nodes, mix):
        slopes = [(nodes.loss(at=nodes.X + e) - nodes.loss(at=nodes.X - e)) / 2 for e in torch.eye(3)]
        nodes.apply(mix.average(torch.stack(slopes, dim=1)))


BLACK_BOXES = [lambda x, c=c: math.dist(x.tolist(), c) ** 2 / 2 for c in CENTERS.tolist()]


@pytest.mark.slow
@pytest.mark.parametrize("grad", [None, torch.zeros_like], ids=["none", "zeros"])
def test_black_box_is_minimized_and_not_judged_by_a_gradient(grad):
    run = minimize(BLACK_BOXES, grad=grad, strategy=CoordinateSearch(), lr=0.1, engine="auto").run
    optimum = CENTERS.mean(0)
    np.testing.assert_allclose(run.parameters()[0], optimum + 0.9**6 * (X0 - optimum), atol=1e-12)
    assert run.verdict == "still improving"
    assert ("grad_norm" in run.last) == (grad is not None)


def test_black_box_is_refused_for_a_strategy_that_takes_gradients():
    assert "pass its gradient as grad" in minimize(BLACK_BOXES, lr=0.1).messages
    assert "the functions have no gradient" in minimize(BLACK_BOXES, strategy=Averaging(), lr=0.1).messages


class PureGossip(Strategy):
    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X)
        nodes.end_step()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"lr": 0.1, "tol": 1e-6}], ids=["no lr", "tol"])
def test_consensus_without_a_gradient_converges(settings):
    starts = gs.per_node(list(CENTERS))
    run = minimize(lambda x: 0.0, x0=starts, strategy=PureGossip(), steps=40, optimum=0.0, **settings).run
    np.testing.assert_allclose(run.parameters()[0], CENTERS.mean(0), atol=1e-6)
    assert run.verdict == "converged"


class DescentAscent(Strategy):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad() * torch.tensor([1.0, -1.0]))


@pytest.mark.slow
def test_saddle_point_has_converged():
    run = minimize(
        lambda z: z[0] ** 2 / 2 + z[0] * z[1] + 2 * z[1] - z[1] ** 2 / 2,
        x0=torch.zeros(2, dtype=torch.float64),
        strategy=DescentAscent(),
        lr=0.3,
        steps=120,
    ).run
    np.testing.assert_allclose(run.parameters()[0], [-1.0, 1.0], atol=1e-9)
    assert run.verdict == "converged"
