"""Personal parameters against plain loops and recursions."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import gossipsim as gs
from gossipsim import testing
from gossipsim.nodes.personal import select_personal
from gossipsim.results.report.metrics import select_column_metrics, select_ranking_metric
from tests.helpers import config, spec

SIZES = (5, 9, 14, 7)
LR = 0.1


class Net(nn.Module):
    def __init__(self, norm=False):
        super().__init__()
        self.first = nn.Linear(3, 4, bias=False)
        self.norm = nn.BatchNorm1d(4) if norm else nn.Identity()
        self.head = nn.Linear(4, 2, bias=False)

    def forward(self, inputs):
        return self.head(self.norm(self.first(inputs)))


def make_model(norm=False):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return Net(norm).double()


def make_clients():
    draws = torch.Generator().manual_seed(1)
    return [tuple(torch.randn(size, width, generator=draws).double() for width in (3, 2)) for size in SIZES]


def train(folder, model, strategy, personal, steps, **options):
    (run,) = gs.train(
        model,
        gs.per_node([TensorDataset(*client) for client in make_clients()]),
        loss=nn.MSELoss(),
        optimizer=torch.optim.SGD(model.parameters(), lr=LR, momentum=options.pop("momentum", 0)),
        strategy=strategy,
        topology="ring",
        nodes=len(SIZES),
        batch_size=None,
        steps=steps,
        overrides={"workflow": str(folder), "trainer.params.personal": personal, "trainer.params.dtype": "float64"},
        **options,
    ).runs
    return run


@pytest.mark.slow
@pytest.mark.parametrize("module", ["head", "norm"])
def test_fedavg_equals_a_loop_over_state_dicts(tmp_path, module):
    """FedPer, and FedBN, whose statistics stay with their layer."""
    model = make_model(norm=module == "norm")
    strategy = gs.strategies.FedAvg(2, client_weights="samples")
    run = train(tmp_path, model, strategy, [f"{module}.*"], steps=6, momentum=0.5)
    clients = [copy.deepcopy(model) for _ in SIZES]
    optimizers = [torch.optim.SGD(client.parameters(), lr=LR, momentum=0.5) for client in clients]
    shared = [name for name in model.state_dict() if not name.startswith(module)]
    for _ in range(3):
        for client, optimizer, (inputs, targets) in zip(clients, optimizers, make_clients(), strict=True):
            for _ in range(2):
                optimizer.zero_grad()
                nn.functional.mse_loss(client(inputs), targets).backward()
                optimizer.step()
        states = [client.state_dict() for client in clients]
        server = {name: sum(n * s[name] for n, s in zip(SIZES, states, strict=True)) / sum(SIZES) for name in shared}
        for client in clients:
            client.load_state_dict(server, strict=False)
    for node, client in enumerate(clients):
        torch.testing.assert_close(run.model(node).state_dict(), client.state_dict(), rtol=0, atol=1e-12)
    assert run.last["bytes_sent"] == 3 * 2 * len(SIZES) * 8 * sum(values.numel() for values in server.values())
    assert run.last["consensus"] < 1e-28


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "GossipThenLocal"])
def test_gossip_equals_a_recursion(tmp_path, strategy):
    model = make_model()
    run = train(tmp_path, model, strategy, ["head.*"], steps=5)
    W = (np.eye(4) + np.roll(np.eye(4), 1, 0) + np.roll(np.eye(4), -1, 0)) / 3
    U, V = (np.stack([p.detach().numpy()] * 4) for p in model.parameters())
    for _ in range(5):
        if strategy == "GossipThenLocal":
            U = np.tensordot(W, U, 1)
        for i, client in enumerate(make_clients()):
            A, B = (values.numpy() for values in client)
            R = 2 * (A @ U[i].T @ V[i].T - B) / B.size
            U[i], V[i] = U[i] - LR * V[i].T @ R.T @ A, V[i] - LR * R.T @ A @ U[i].T
        if strategy == "LocalThenGossip":
            U = np.tensordot(W, U, 1)
    np.testing.assert_allclose(run.parameters(), np.hstack([U.reshape(4, -1), V.reshape(4, -1)]), rtol=0, atol=1e-13)
    assert run.last["bytes_sent"] == 5 * 8 * U[0].nbytes
    assert run.last["consensus"] == pytest.approx(np.square(U - U.mean(0)).sum() / 4)
    assert run.last["personal_spread"] == pytest.approx(np.square(V - V.mean(0)).sum() / 4)


class TwoGradients:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        G = nodes.grad()
        nodes.grad(2 * nodes.X)
        nodes.apply(G)


@pytest.mark.slow
def test_personal_parameters_follow_the_first_gradient_of_a_step(tmp_path):
    """The second gradient is not applied, so each node takes the steps of plain SGD."""
    model = make_model()
    run = train(tmp_path, model, TwoGradients(), ["head.*"], steps=2, engine="loop")
    for node, (inputs, targets) in enumerate(make_clients()):
        client = copy.deepcopy(model)
        optimizer = torch.optim.SGD(client.parameters(), lr=LR)
        for _ in range(2):
            optimizer.zero_grad()
            nn.functional.mse_loss(client(inputs), targets).backward()
            optimizer.step()
        torch.testing.assert_close(run.model(node).state_dict(), client.state_dict(), rtol=0, atol=1e-12)


class WithoutOptimizer:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X) - LR * nodes.grad()


def digits(strategy, personal=("*.bias",), trainer=None, **params):
    task = spec("gossipsim.tasks.DigitsSupervisedTask", train_size=60, val_size=0, test_size=30)
    settings = {"steps": 8, "batch_size": 8, "eval_every": None, "personal": list(personal)} | (trainer or {})
    optimizer = spec("torch.optim.SGD", lr=LR, momentum=0.5)
    document = config(task, spec("gossipsim.models.MLP", hidden=[4]), optimizer, trainer=settings, nodes=3)
    name = f"gossipsim.strategies.{strategy}" if isinstance(strategy, str) else strategy
    return document | {"strategy": spec(name, **params)}


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (digits("FedAvg", ["head.*"]), r'"head\.\*" matches no trainable parameter; the model has \S+weight, '),
        (digits("FedAvg", ["*"]), r"matches all parameters.*the model has \S+weight, "),
    ],
)
def test_pattern_for_nothing_or_everything_is_refused(tmp_path, document, message):
    with pytest.raises(gs.ConfigError, match=message):
        gs.run(document, workflow=tmp_path)


@pytest.mark.slow
def test_own_strategy_without_optimizer_steps_fails(tmp_path):
    with pytest.raises(Exception, match=r"WithoutOptimizer takes steps without nodes\.apply"):
        train(tmp_path, make_model(), WithoutOptimizer(), ["head.*"], steps=3, on_error="raise")


def test_tied_parameter_is_personal_under_either_name():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].weight = model[0].weight
    assert select_personal(model, ["1.*"]).parameters == ("0.weight", "1.bias")


@pytest.mark.slow
def test_tables_lead_with_the_nodes_own_models(tmp_path):
    results = gs.run(digits("FedAvg"), workflow=tmp_path)
    leading = select_ranking_metric(results.cells)
    assert leading in ("own_test_accuracy_mean", "local_test_accuracy_mean")
    assert select_column_metrics(results.cells)[0] == results.overview()[0][1] == leading


def test_decentralized_refuses_a_pattern_without_a_match():
    model = make_model()
    with pytest.raises(gs.ConfigError, match=r"personal: .*matches no .* first\.weight, head\.weight"):
        gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=LR), personal=["fc.*"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("document", "laws"),
    [
        (digits("GradientTracking"), ["layout", "own_loop"]),
        (digits("DiLoCo", local_steps=2, outer_optimizer=spec("torch.optim.Adam", lr=0.01)), []),
    ],
    ids=["GradientTracking", "DiLoCo"],
)
def test_laws_hold(document, laws):
    """`laws` are those with several processes."""
    testing.traffic(document, processes=(1,))
    testing.degenerate(document)
    testing.resume(document)
    if "layout" in laws:
        testing.layout(document, processes=(1, 2))
    if "own_loop" in laws:
        testing.own_loop(document)
