"""`average_buffers` against a plain PyTorch loop, with its costs, its refusals and the laws."""

import copy
import json
import sys
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from gossipsim.experiments.execution.forecast import forecast_run
from gossipsim.network.spectrum import as_matrix
from gossipsim.spec.config import plan
from gossipsim.testing.first_run import parts_of
from tests import warm
from tests.helpers import DIGITS, config, spec
from tests.laws.grids import check_layout, fingerprints
from tests.laws.ordinary_models import make_data, make_model

NODES = 4
RING = torch.tensor([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]], dtype=torch.float64) / 3
MEAN = torch.full((NODES, NODES), 1 / NODES, dtype=torch.float64)
COLUMN_STOCHASTIC = np.outer([0.1, 0.2, 0.3, 0.4], np.ones(NODES))
DIRECTED = np.array([[2, 0, 0, 3], [2, 3, 0, 0], [2, 3, 3, 0], [0, 0, 3, 3]]) / 6
STATISTICS_BYTES = 2 * 3 * 8  # three means and three variances, without the counter
INPUTS = torch.randn(24, 64, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(24) % 10
SHARDS = torch.arange(24).view(NODES, -1).tolist()
LOSSY = spec("gossipsim.network.Links", drop=0.3, churn={"leave": 0.2, "back": 0.5}, compute=0, latency=0.1)


@pytest.fixture(autouse=True)
def _work_elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build_model():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 3), nn.BatchNorm1d(3), nn.Tanh(), nn.Linear(3, 10))


def train(model=build_model, **changes):
    arguments = {"partition": SHARDS, "steps": 6, "batch_size": None, "eval_every": None, "engine": "loop"}
    arguments |= {"optimizer": torch.optim.SGD, "lr": 0.1, "average_buffers": True}
    if not isinstance(model, nn.Module):
        model = model()
    return gs.train(model.double(), (INPUTS, LABELS), **arguments | changes)


def configure(strategy="LocalThenGossip", **network):
    trainer = {"steps": 8, "batch_size": 8, "eval_every": 4, "log_every": 1, "engine": "loop"}
    content = config(DIGITS, f"{__name__}.build_model", trainer=trainer, strategy=strategy)
    content["network"] |= {"average_buffers": True, **network}
    return content


class Alternating:
    """A silent round, a round with two exchanges, and an all-reduce. It has no claims."""

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.descend()
        if mix.round % 3 == 1:
            nodes.X[:] = mix(mix(nodes.X))
        elif mix.round % 3 == 2:
            nodes.X[:] = mix.average(nodes.X)


class GathersLate(Alternating):
    def round(self, nodes, mix):
        super().round(nodes, mix)
        if mix.round == 20:
            mix.gather(nodes.X)


class AcceptsAnyWeights(Alternating):
    claims = gs.strategies.Claims(needs=frozenset())


class OwnPushSum(gs.strategies.PushSum):
    def round(self, nodes, mix):
        super().round(nodes, mix)


class OwnMeetings(gs.strategies.ADPSGD):
    def round(self, nodes, mix):
        super().round(nodes, mix)


class Copying(nn.Module):
    """Its buffer starts as its parameter, and steps hardly change either. So both must be averaged alike."""

    def __init__(self, start=0.0):
        super().__init__()
        self.weight = nn.Parameter(torch.full((1,), start))
        self.register_buffer("copy", torch.full((1,), start))
        self.register_buffer("count", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.copy += 1e-9  # only buffers that training changes are sent
            self.count += 1
        return x[:, :10] + 0 * self.weight


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "links"),
    [
        ({"strategy": "PushDIGing", "mixing": DIRECTED}, gs.network.Links(drop=0.3)),
        ({"strategy": "ADPSGD"}, gs.network.Links(drop=0.3)),
        ({"strategy": gs.strategies.RandomParticipation(0.7)}, None),
    ],
    ids=["PushDIGing-drops", "ADPSGD-drops", "RandomParticipation-reliable"],
)
def test_buffers_follow_the_parameters_by_default(options, links):
    starts = gs.per_node([Copying(float(node**2)).double() for node in range(NODES)])
    options = options | {"initial": starts, "links": links, "steps": 4, "ignore_warnings": ["initial-weights"]}
    (run,) = train(Copying, average_buffers=None, **options).runs
    (local,) = train(Copying, average_buffers=False, **options).runs
    models = [run.model(node) for node in range(NODES)]
    assert [model.copy.item() for model in models] == pytest.approx([model.weight.item() for model in models])
    assert 0 < models[0].copy < 9
    assert run.summary["buffer_averaging"] == "on"
    assert run.last["bytes_sent"] > local.last["bytes_sent"]
    if options["strategy"] == "PushSum":
        assert [model.count for model in models] == [4] * NODES


@torch.no_grad()
def mix_plainly(W, models, names):
    for name in names:
        tensors = [model.state_dict()[name] for model in models]
        for tensor, mixed in zip(tensors, torch.tensordot(W, torch.stack(tensors), 1), strict=True):
            tensor.copy_(mixed)


def check_against_plain_loop(run, initial, matrices):
    """`matrices` has, for each step, None or the matrices of the parameters and of the statistics."""
    models = [copy.deepcopy(initial) for _ in SHARDS]
    for pair in matrices:
        for model, shard in zip(models, SHARDS, strict=True):
            model.zero_grad()
            nn.functional.cross_entropy(model(INPUTS[shard]), LABELS[shard]).backward()
            torch.optim.SGD(model.parameters(), lr=0.1).step()
        if pair is not None:
            mix_plainly(pair[0], models, dict(initial.named_parameters()))
            mix_plainly(pair[1], models, ["2.running_mean", "2.running_var"])
    for node, model in enumerate(models):
        torch.testing.assert_close(run.model(node).state_dict(), model.state_dict(), rtol=0, atol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "matrices"),
    [
        (gs.strategies.LocalThenGossip(local_steps=2), [None, (RING, RING)] * 3),
        ("AllReduce", [(MEAN, MEAN)] * 3),
        (Alternating, [None, (RING @ RING, RING), (MEAN, MEAN), None, (RING @ RING, RING)]),
    ],
)
def test_run_equals_a_plain_loop(strategy, matrices):
    model = build_model().double()
    (run,) = train(model, strategy=strategy, steps=len(matrices)).runs
    check_against_plain_loop(run, model, matrices)


@pytest.mark.slow
def test_buffers_are_dropped_with_the_parameters():
    model = build_model().double()
    links = gs.network.Links(drop=0.4)
    (run,) = train(model, links=links).runs
    delivered = [links.deliver(as_matrix(RING.numpy()), t, run.seed).W for t in range(6)]
    assert min(W.count_nonzero() for W in delivered) < 12
    check_against_plain_loop(run, model, [[torch.from_numpy(W.toarray())] * 2 for W in delivered])


@pytest.mark.parametrize("strategy", ["LocalThenGossip", "AllReduce"])
def test_absent_node_keeps_its_buffers(strategy):
    links = spec("gossipsim.network.Links", absences=[{"nodes": [1], "leave": 0, "back": 9}])
    *_, (nodes, _) = testing.states(parts_of(configure(strategy, links=links)), 2)
    means = nodes.read_buffers()[:, :3]
    assert means.any(dim=1).tolist() == [True, False, True, True]


@pytest.mark.slow
def test_buffers_travel_uncompressed_and_take_the_time_of_their_bytes():
    links = gs.network.Links(compute=0, latency=0.5, bandwidth=1e4)
    local, averaged = train(average_buffers=gs.sweep(False, True), compression="Sign", links=links, steps=1).runs
    assert averaged.last["bytes_sent"] - local.last["bytes_sent"] == 8 * STATISTICS_BYTES
    assert averaged.last["sim_time"] - local.last["sim_time"] == pytest.approx(STATISTICS_BYTES / 1e4)
    assert np.array_equal(local.parameters(), averaged.parameters())
    variances = torch.stack([local.model(node)[2].running_var for node in range(NODES)])
    torch.testing.assert_close(averaged.model(0)[2].running_var, RING[0] @ variances, rtol=0, atol=1e-15)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ADPSGD", Alternating])
def test_buffers_add_no_latency_and_no_wait_for_stragglers(strategy):
    compute = gs.network.Stragglers(0.1, nodes=[0], slowdown=3.0)
    links = gs.network.Links(compute=compute, latency=gs.network.LogNormal(0.2, 0.5))
    local, averaged = train(strategy=strategy, average_buffers=gs.sweep(False, True), links=links).runs
    assert averaged.last["sim_time"] == local.last["sim_time"]
    assert averaged.last["bytes_sent"] > local.last["bytes_sent"]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "PushSum", spec("AllReduce", collective="ring")])
def test_forecasts_include_the_buffers(strategy):
    content = configure(strategy, links=spec("gossipsim.network.Links", compute=0, latency=0.5, uplink=1e3))
    last = gs.run(content).runs[0].last
    parts = parts_of(content)
    forecast = forecast_run(parts.objects, parts.facts, 1)
    assert forecast.bytes_sent == 8 * forecast.bytes_per_round == last["bytes_sent"]
    assert 8 * forecast.sim_seconds_per_round == pytest.approx(last["sim_time"])
    assert parts.objects.algorithm.compute_costs(parts.facts.optimizer)["bytes_per_round"] == forecast.bytes_per_round


@pytest.mark.slow
def test_budget_pays_for_the_buffers():
    per_round = 8 * (8 * sum(p.numel() for p in build_model().parameters()) + STATISTICS_BYTES)
    (run,) = train(steps=None, budget={"bytes_sent": 3 * per_round - 1}).runs
    assert run.last["bytes_sent"] == 2 * per_round


@pytest.mark.slow
def test_personal_buffers_stay_local():
    model = build_model().append(nn.BatchNorm1d(10))
    (run,) = train(model, personal=["5.*"], topology="complete").runs
    first, second = run.model(0), run.model(1)
    torch.testing.assert_close(first[2].running_mean, second[2].running_mean)
    assert not torch.allclose(first[5].running_mean, second[5].running_mean)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": "FedAvg", "byzantine": {"nodes": [1], "attack": "sign_flip"}},
        {"strategy": "LocalOnly"},
        {"nodes": 1, "partition": "IID"},
        {"model": nn.Linear(64, 10), "strategy": "PushSum"},
    ],
)
def test_other_runs_are_unchanged(changes):
    with pytest.warns(gs.ExperimentWarning, match="average_buffers: has no effect"):
        off, on = train(average_buffers=gs.sweep(False, True), steps=2, **changes).runs
    assert testing.fingerprint(on) == testing.fingerprint(off)


@pytest.mark.slow
def test_baselines_of_a_sweep_get_no_warning():
    with warnings.catch_warnings(record=True, action="always") as caught:
        train(strategy=gs.sweep("LocalOnly", "FedAvg", "LocalThenGossip"), steps=1)
    assert not [warning for warning in caught if "average_buffers" in str(warning.message)]


@pytest.mark.slow
def test_negative_weights_get_a_warning():
    with pytest.warns(gs.ExperimentWarning, match="running variance negative"):
        train(topology="complete", mixing=(1.4 * MEAN - 0.4 * torch.eye(NODES).double()).numpy(), steps=1)


def test_false_keeps_the_key():
    absent = configure()
    del absent["network"]["average_buffers"]
    keys = [plan(content).runs[0].key for content in (absent, configure(average_buffers=False), configure())]
    assert keys[0] == keys[1] != keys[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"strategy": OwnPushSum}, "push-sum"),
        ({"byzantine": {"nodes": [1], "attack": "sign_flip"}}, "Byzantine"),
        ({"strategy": OwnMeetings}, r"mix\.by\)"),
        ({"strategy": "StaleGossip"}, "mix.by_each"),
        ({"strategy": "ClippedGossip"}, "mix.aggregate"),
        ({"strategy": GathersLate, "steps": 30}, "mix.gather"),
        ({"strategy": AcceptsAnyWeights, "topology": "complete", "mixing": COLUMN_STOCHASTIC}, "do not sum to one"),
    ],
)
def test_unsound_runs_are_refused_before_training(changes, reason, tmp_path):
    with pytest.raises(gs.ConfigError, match=f"average_buffers: .*{reason}"):
        train(**changes)
    assert not list(tmp_path.rglob("history.jsonl"))


@pytest.mark.slow
def test_privacy_is_refused():
    privacy = {"noise_multiplier": 1.0}
    with pytest.raises(gs.ConfigError, match="average_buffers: privacy"):
        gs.train(make_model("codebook"), make_data(8, seed=0), nodes=2, privacy=privacy, average_buffers=True)


@pytest.mark.slow
def test_layout_over_gloo(tmp_path, monkeypatch):
    """The test under torchrun uses shared memory."""
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    grid = {"strategy": ["LocalThenGossip", "GradientTracking", "AllReduce", "PushSum", "ADPSGD"]}
    assert len(check_layout(configure(links=LOSSY) | {"grid": grid}, 2, tmp_path)) == 5


@pytest.mark.slow
def test_resume():
    assert testing.resume(configure("PushSum", links=LOSSY), hosted=((2, "loop"), (1, "loop"), (1, "loop"))) == 4


@pytest.mark.slow
def test_torchrun_has_the_bits_of_one_process(tmp_path):
    (tmp_path / "c.json").write_text(json.dumps(configure()))
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    warm.run([*torchrun, "-m", "gossipsim.runner", "--config", "c.json"], cwd=tmp_path, check=True)
    (run,) = gs.load(tmp_path / "wf").runs
    assert [testing.fingerprint(run)] == fingerprints(configure(), 1, tmp_path / "alone")


class Codebook(nn.Module):
    """Moves its first code in each step, and gets a further one after a batch with a large mean."""

    def __init__(self, threshold=0.32):
        super().__init__()
        self.layers, self.threshold = build_model(), threshold
        self.register_buffer("codes", torch.zeros(1, 2))
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, x):
        if self.training:
            self.seen += 1
            self.codes[0].lerp_(x.flatten(1)[:, 20:22].mean(0), 0.5)
            if self.seen > 2 and x.mean() > self.threshold:
                self.codes = torch.cat([self.codes, self.codes[:1]])
        return self.layers(x)


@pytest.mark.slow
def test_resized_buffer_stays_local_and_the_others_are_averaged():
    growing = 0  # evaluations load the buffers of node 0
    means = INPUTS.view(NODES, -1).mean(1)
    shards = np.roll(SHARDS, growing - int(means.argmax()), axis=0).tolist()
    options = {"strategy": "LocalThenGossip", "partition": shards, "eval_every": 1}
    model = Codebook(threshold=means.sort().values[-2].item())  # only one node's codes grow
    (run,) = train(model, average_buffers=None, **options).runs
    (plain,) = train(model.layers, **options).runs
    for node in range(NODES):
        assert len(run.model(node).codes) == (5 if node == growing else 1)
        assert run.model(node).codes.isfinite().all()
        torch.testing.assert_close(run.model(node).layers.state_dict(), plain.model(node).state_dict())


@pytest.mark.slow
def test_resized_buffer_keeps_layout_and_resume():
    content = configure("FedAvg", nodes=6)
    del content["network"]["average_buffers"]
    content["tasks"][0]["models"] = [f"{__name__}.Codebook"]
    testing.layout(content, processes=(1, 2))
    assert testing.resume(content) == 4


class Forgetful(Codebook):
    """Its codes are None after every second step."""

    def forward(self, x):
        if self.training:
            self.seen += 1
            self.codes = x.flatten(1)[:1, 20:22] + 1 if self.seen % 2 else None
        return self.layers(x)


@pytest.mark.parametrize("strategy", ["LocalThenGossip", "AllReduce"])
@pytest.mark.slow
def test_buffer_that_training_sets_to_none_stays_local(strategy):
    model = Forgetful()
    (run,) = train(model, strategy=strategy, average_buffers=None).runs
    (local,) = train(model, strategy=strategy, average_buffers=False).runs
    assert run.status == "complete"
    assert run.parameters().tobytes() == local.parameters().tobytes()
    assert run.model().codes is run.model(1).codes is None
