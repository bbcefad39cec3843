"""With absent nodes, the reported model is the server's, or the mean of the nodes that remain."""

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from gossipsim.results.cells import label_metric
from tests import helpers, subjects
from tests.oracles import federated
from tests.oracles.federated import ETA, METHODS, START, N
from tests.oracles.quadratics import D, problem, saved

LEAVING = {"absences": [{"nodes": [0, 3], "leave": 1}]}
REMAINING = [1, 2, 4]
CHURN = {"churn": {"leave": 0.9, "back": 0.1}}


@pytest.fixture
def train(tmp_path):
    def run(strategy, links, optimizer=None, network=(), **trainer):
        config = helpers.config(
            saved(tmp_path, N),
            helpers.spec("gossipsim.models.Vector", dim=D, init=START),
            optimizer or helpers.spec("torch.optim.SGD", lr=ETA),
            trainer={"steps": 24, "batch_size": None, "dtype": "float64", "engine": "loop"} | trainer,
            network={"nodes": N, "links": helpers.spec("gossipsim.network.Links", **links), **dict(network)},
            strategy=strategy,
        )
        return gs.run(config, workflow=tmp_path / "out", processes=1, report=False)

    return run


def compute_loss(x, nodes=slice(None)):
    A, b = problem(N)
    return pytest.approx(0.5 * np.square(A @ x - b)[nodes].sum(1).mean(), rel=1e-12)


def assert_model(model, x):
    np.testing.assert_allclose(next(model.parameters()).detach().flatten(), x, rtol=0, atol=1e-12)


def find_remaining(round_):
    return np.isin(range(N), REMAINING) | (round_ < 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["FedAvg, 4 steps of a half", "DiLoCo, graph", "SCAFFOLD", "Scaffnew", "random participation"]
)
def test_reported_model_equals_a_plain_loop(train, name):
    strategy, plain = METHODS[name]
    x = plain(24, find_remaining, "ring")[REMAINING].mean(0)
    results = train(strategy, LEAVING)
    assert_model(results.model(), x)
    assert results.runs[0].last["train_loss"] == compute_loss(x)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["FedBuff", "DstoFW"])
def test_strategy_reports_its_remaining_nodes(train, name):
    optimizer = subjects.choose_optimizer(name) if name in subjects.OWN_STEPS else None
    results = train((subjects.STRATEGIES | subjects.OWN_STEPS)[name], LEAVING, optimizer, steps=60)
    x = results.runs[0].parameters()[REMAINING].mean(0)
    assert_model(results.model(), x)
    assert results.runs[0].last["train_loss"] == compute_loss(x)


@pytest.mark.slow
def test_records_average_and_best_model_follow_the_server_under_churn(train):
    masks = [gs.network.Links(**CHURN).present(round_, N, 0) for round_ in range(12)]
    active = [mask for mask in masks if mask.any()]
    assert len(active) < len(masks)
    options = {"ema": 0.5, "keep_best": True, "watch": "train_loss", "eval_every": 1}
    results = train("FedAvg", CHURN, steps=len(active), **options)
    (run,) = results.runs
    average = np.full(D, START)
    for step, mask in enumerate(active, 1):
        x = federated.fedavg(step, active.__getitem__)[mask][0]
        average = (average + x) / 2
        if step == run.summary["watch"]["step"]:
            assert_model(run.model(best=True), x)
    assert (run.last["train_loss"], run.last["ema_train_loss"]) == (compute_loss(x), compute_loss(average))
    assert label_metric("train_loss", results.cells).endswith("loss (server)")


def test_gossip_under_churn_reports_all_nodes(train):
    (run,) = train("LocalThenGossip", CHURN, steps=4).runs
    assert run.last["train_loss"] == compute_loss(run.parameters().mean(0))


@pytest.mark.parametrize(
    ("strategy", "attackers", "reported"),
    [("LocalThenGossip", [1], [2, 4]), ("LocalThenGossip", REMAINING, [0, 3]), ("FedAvg", REMAINING, REMAINING)],
)
def test_attackers_count_only_as_the_last_clients_of_a_server(train, strategy, attackers, reported):
    network = {"byzantine": {"nodes": attackers, "attack": "sign_flip"}}
    (run,) = train(strategy, LEAVING, network=network, steps=3).runs
    assert_model(run.model(), run.parameters()[reported].mean(0))


@pytest.mark.slow
def test_buffers_and_merge_leave_out_absent_nodes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    data = torch.randn(40, 3), torch.arange(40) % 2
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2))
    options = {"nodes": N, "steps": 3, "engine": "loop", "test": data, "links": gs.network.Links(**LEAVING)}
    shards = torch.arange(40).tensor_split(N)
    options["partition"] = [shard.tolist() for shard in shards]
    results = gs.train(model, data, **options)
    assert "(present nodes)" in str(results)
    (plain,) = results.runs
    (merged,) = gs.train(model, data, merge=True, **options).runs
    means = torch.stack([plain.model(node)[0].running_mean for node in REMAINING])
    torch.testing.assert_close(plain.model()[0].running_mean, means.mean(0))
    assert plain.last["test_loss"] == pytest.approx(nn.functional.cross_entropy(plain.model()(data[0]), data[1]).item())
    rows = plain.parameters()
    rows[:] = rows[REMAINING].mean(0)
    torch.testing.assert_close(merged.parameters(), rows)
    torch.testing.assert_close(merged.model(0).state_dict(), merged.model(REMAINING[0]).state_dict(), rtol=0, atol=0)
    inputs = data[0][torch.cat([shards[node] for node in REMAINING])]
    norm = merged.model(0)[0]
    torch.testing.assert_close((norm.running_mean, norm.running_var), (inputs.mean(0), inputs.var(0)))


@pytest.mark.slow
def test_layout_and_resume_hold():
    strategy = federated.spec("FedAvg", local_steps=2, participation=0.5)
    config = subjects.experiment(nodes=N, steps=8, ema=0.5, merge=True) | {"strategy": strategy}
    config["network"]["links"] = helpers.spec("gossipsim.network.Links", churn={"leave": 0.3, "back": 0.5}, **LEAVING)
    testing.layout(config, processes=(1, 2))
    testing.resume(config)
