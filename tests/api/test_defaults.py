"""Defaults that depend on other parts of a run: what they choose, and that the choice is part of the run's key."""

import warnings
from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from tests import helpers

SITES = [(torch.ones(4, 1), torch.full((4, 1), center)) for center in (0.0, 0.0, 3.0)]
"""The losses are x², x² and (x - 3)², so the minimum is at 1, and the median at 0."""


def make_model():
    return nn.Linear(1, 1, bias=False)


def train(**options):
    """Any warning is an error."""
    with warnings.catch_warnings(action="error", category=gs.ExperimentWarning):
        return gs.train(make_model, gs.per_node(SITES), **{"steps": 4, "eval_every": None} | options)


def list_keys(results):
    return [run.key for run in results.runs]


class OwnMomentum(gs.strategies.DmSGD):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["BEER", OwnMomentum, OwnMomentum()])
def test_only_strategies_with_plain_steps_lose_the_momentum(strategy, capsys):
    results = train(strategy=gs.sweep("LocalThenGossip", strategy))
    assert "needs plain steps" in "".join(capsys.readouterr())
    assert [run.labels["optimizer"] for run in results.runs] == ["SGD(lr=0.05, momentum=0.9)", "SGD(lr=0.05)"]
    heavy = train(strategy="LocalThenGossip", optimizer=partial(torch.optim.SGD, lr=0.05, momentum=0.9))
    plain = train(strategy=strategy, optimizer="SGD", lr=0.05)
    assert list_keys(results) == list_keys(heavy) + list_keys(plain)


def test_configuration_of_a_call_makes_the_same_choice_of_momentum():
    options = {"strategy": gs.sweep("DSGD", "Scaffnew"), "nodes": 3, "steps": 30, "eval_every": None}
    results = gs.train("LogisticRegression", "DigitsSupervisedTask", **options)
    planned = gs.spec.config.plan(results.config())
    assert [run.optimizer["params"] for run in planned.runs] == [{"lr": 0.05, "momentum": 0.9}, {"lr": 0.5}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "label", "lr"),
    [
        ({"optimizer": "SGD"}, "SGD", 0.05),
        ({"optimizer": torch.optim.SGD, "strategy": "LTADMM"}, "SGD", 0.05),
        ({"optimizer": partial(torch.optim.SGD, momentum=0.5)}, "SGD(momentum=0.5)", 0.05),
        ({"strategy": "LTADMM"}, "SGD(lr=0.5)", 0.5),
        ({"strategy": gs.strategies.Scaffnew(1.0)}, "SGD(lr=0.5)", 0.5),
        ({"strategy": "LTADMM", "lr": 0.05}, "SGD(lr=0.05)", 0.05),
        ({"strategy": "LTADMM", "overrides": {"optimizer.params.lr": 0.05}}, "SGD(lr=0.05)", 0.05),
        ({"overrides": {"optimizer.params.lr": 0.1}}, "SGD(lr=0.1, momentum=0.9)", 0.1),
    ],
)
def test_rate_of_the_first_step(options, label, lr):
    (run,) = gs.train(make_zero_model, gs.per_node(SITES), steps=1, eval_every=None, **options).runs
    assert run.parameters().mean() == pytest.approx(2 * lr)  # the mean gradient at zero is -2
    assert (run.labels["optimizer"], run.spec["optimizer"]["params"]["lr"]) == (label, lr)


@pytest.mark.parametrize("name", ["CHOCO", "MoTEF"])
def test_error_feedback_needs_gamma_if_its_compressor_loses_anything(name):
    def run_with(compressor, **options):
        strategy = getattr(gs.strategies, name)(compressor)
        return gs.train("LogisticRegression", "DigitsSupervisedTask", strategy=strategy, steps=1, **options).runs[0]

    with pytest.raises(gs.ConfigError, match=f"strategy: {name} with a compressor needs gamma"):
        run_with(gs.compression.TopK(0.01))
    assert run_with(gs.compression.TopK(0.01), nodes=1).status == "complete"
    assert run_with(gs.compression.Identity(), nodes=2).status == "complete"


def minimize(**options):
    functions = [lambda x, center=center: (x - center).square().sum() for center in (0.0, 0.0, 3.0)]
    return gs.minimize(functions, torch.zeros(2), lr=0.1, steps=4, **options)


RESTRICTIONS = [
    ({"constraint": gs.optim.constraints.L2(0.5)}, "ProjectedSGD"),
    ({"regularizer": gs.optim.regularizers.L1(0.5)}, "ProximalSGD"),
]


@pytest.mark.parametrize(("problem", "optimizer"), RESTRICTIONS)
def test_optimizer_that_ignores_the_set_is_refused(problem, optimizer):
    with pytest.raises(gs.ConfigError, match=f"ignore the problem's .*; use {optimizer}"):
        minimize(optimizer="SGD", **problem)
    assert minimize(optimizer="SGD", strategy="NIDS", **problem).runs[0].status == "complete"


@pytest.mark.parametrize(("problem", "optimizer"), RESTRICTIONS)
def test_correction_of_a_projected_step_needs_a_named_optimizer(problem, optimizer):
    with pytest.raises(gs.ConfigError, match=f'PGEXTRA or NIDS, or pass optimizer="{optimizer}"'):
        minimize(strategy="EXTRA", **problem)
    with pytest.warns(gs.ExperimentWarning, match="stalls"):
        minimize(strategy="EXTRA", optimizer=optimizer, **problem)


def test_attack_forges_the_model_with_and_without_compression():
    attack = {"nodes": [2], "attack": "sign_flip"}
    attacked = partial(train, strategy=gs.strategies.FedAvg(1), byzantine=attack)
    (plain,) = attacked().runs
    (lossless,) = attacked(compression=gs.compression.TopK(k=1)).runs
    torch.testing.assert_close(lossless.parameters(), plain.parameters())
    assert "on" not in plain.spec["network"]["byzantine"]
    assert lossless.spec["network"]["byzantine"]["on"] == "model"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["DPSGD", "LocalThenGossip"])
def test_overlap_is_in_the_key_if_it_changes_the_time(strategy):
    times = {"compute": gs.network.Stragglers(1.0, nodes=[0], slowdown=2.0), "latency": 1.0}
    links = [gs.network.Links(**times, **options) for options in ({}, {"uplink": 1e12}, {"overlap": False})]
    options = {"strategy": strategy, "steps": 20, "ignore_warnings": ["time-model", "link-units"]}
    default, wide, in_turns = train(links=gs.sweep(*links), **options | {"strategy": gs.sweep(strategy)}).runs
    assert default.last["sim_time"] == pytest.approx(wide.last["sim_time"])
    is_faster = default.last["sim_time"] != in_turns.last["sim_time"]
    assert is_faster == (strategy == "DPSGD") == ("overlap" in default.spec["network"]["links"]["params"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "compression", "messages", "stored"),
    [
        ({}, None, 2 * (3 - 1), {"collective": "direct"}),
        ({"collective": "all_to_all"}, None, 3 * (3 - 1), {"collective": "all_to_all"}),
        ({}, gs.compression.TopK(k=1), 3 * (3 - 1), {}),
    ],
)
def test_all_reduce_adds_rows_on_their_way_unless_they_are_compressed(params, compression, messages, stored):
    results = train(strategy=gs.strategies.AllReduce(**params), compression=compression, seeds=[0, 1])
    nbytes = 4 if compression is None else compression.nbytes(1, 4, [torch.Size([1, 1])])
    assert [run.last["bytes_sent"] for run in results.runs] == [4 * messages * nbytes] * 2
    assert [run.spec["strategy"]["params"] for run in results.runs] == [stored] * 2


COSINE = partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=4)


def test_scheduler_in_a_run_of_steps_needs_its_unit():
    with pytest.raises(gs.ConfigError, match='set schedule_every="step" or schedule_every="epoch"'):
        train(schedule=COSINE, batch_size=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "every"),
    [
        ({"schedule_every": "epoch", "steps": 8}, "epoch"),
        ({"steps": None, "epochs": 4}, "epoch"),
        ({"batch_size": None}, "epoch"),
        ({"schedule": "ReduceLROnPlateau", "eval_every": 2, "watch": "train_loss"}, "epoch"),
        ({"schedule": "WarmupCosine", "steps": 1}, "step"),
        ({"schedule": "WarmupCosine", "batch_size": None}, "epoch"),
    ],
)
def test_scheduler_with_a_clear_unit_is_accepted(options, every):
    (run,) = train(**{"schedule": COSINE, "batch_size": 2} | options).runs
    assert run.spec["optimizer"]["schedule"]["every"] == every


def test_schedule_that_spans_a_run_of_steps_counts_steps():
    spanning = partial(train, schedule="WarmupCosine", batch_size=2)
    assert list_keys(spanning()) == list_keys(spanning(schedule_every="step"))


FRANK_WOLFE = partial(gs.optim.FrankWolfe, constraint=gs.optim.constraints.L2(5.0))


def test_frank_wolfe_without_a_strategy_finds_the_mean(capsys):
    results = train(optimizer=FRANK_WOLFE, steps=200)
    assert results.model().weight.item() == pytest.approx(1, abs=0.1)
    assert "runs with DeFW" in "".join(capsys.readouterr())
    assert list_keys(results) == list_keys(train(optimizer=FRANK_WOLFE, strategy="DeFW", steps=200))


@pytest.mark.slow
def test_only_methods_that_need_it_get_tracking():
    methods = gs.sweep(FW={"optimizer": FRANK_WOLFE}, SGD={"optimizer": "SGD", "lr": gs.tune(0.001, 0.01, 2.0)})
    results = train(method=methods, seeds=[0, 1], steps=40)
    assert results.protocol().endswith(" FW ran with DeFW; SGD ran with LocalThenGossip.")
    pairs = {(run.spec["optimizer"]["class"], run.spec["strategy"]["class"]) for run in results.runs}
    assert pairs == {
        ("gossipsim.optim.FrankWolfe", "gossipsim.strategies.DeFW"),
        ("torch.optim.SGD", "gossipsim.strategies.LocalThenGossip"),
    }
    for table in (repr(results), results.to_markdown(), results.to_latex()):
        assert "DeFW" in table
        assert "LocalThenGossip" in table


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": "LocalThenGossip"},
        {"overrides": {"strategy": "gossipsim.strategies.LocalThenGossip"}},
        {"overrides": {"grid": {"strategy": {"gossip": "gossipsim.strategies.LocalThenGossip"}}}},
        {"overrides": {"strategy.params.local_steps": 2}},
    ],
)
def test_written_strategy_stays(options):
    with pytest.warns(gs.ExperimentWarning, match="wrong point"):
        results = gs.train(make_model, gs.per_node(SITES), optimizer=FRANK_WOLFE, steps=2, **options)
    assert {run.spec["strategy"]["class"] for run in results.runs} == {"gossipsim.strategies.LocalThenGossip"}
    assert '"strategy' in (results.directory / "config.json").read_text()


def test_run_that_no_tracking_supports_needs_a_strategy():
    with pytest.raises(gs.ConfigError, match='set strategy="LocalThenGossip" to run without it'):
        train(optimizer=partial(FRANK_WOLFE, step_size=gs.optim.step_sizes.Backtracking()))


def average_after_rounds(lengths, lr=0.1):
    """Local gradient descent on SITES from zero, with the mean after each round."""
    centers = torch.tensor([0.0, 0.0, 3.0])
    own = torch.zeros(3)
    for length in lengths:
        own = (centers + (1 - 2 * lr) ** length * (own - centers)).mean().expand(3)
    return own


def make_zero_model():
    model = make_model()
    nn.init.zeros_(model.weight)
    return model


def train_rounds(**options):
    options = {"strategy": gs.strategies.LocalThenGossip(4), "optimizer": "SGD", "lr": 0.1} | options
    return gs.train(make_zero_model, gs.per_node(SITES), topology="complete", **options).runs[0]


@pytest.mark.parametrize("lengths", [[4, 4], [4, 4, 2]], ids=["whole rounds", "short round"])
def test_run_of_steps_ends_with_an_exchange(lengths):
    run = train_rounds(steps=sum(lengths), eval_every=None)
    torch.testing.assert_close(torch.from_numpy(run.parameters()).flatten(), average_after_rounds(lengths))
    assert run.last["round"] == len(lengths)
    assert ("whole_rounds" in run.spec["trainer"]) == (lengths[-1] < 4)


def test_shortened_round_is_no_disparity():
    strategies = gs.sweep(whole=gs.strategies.FedAvg(2), short=gs.strategies.FedAvg(3))
    assert "whole_rounds" not in repr(train(strategy=strategies))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shorter", "longer", "eval_every"), [(8, 14, {}), (10, 12, {"eval_every": 2}), (18, 70, {"eval_every": 2})]
)
def test_longer_run_equals_one_that_had_its_length(shorter, longer, eval_every):
    train_rounds(steps=shorter, **eval_every)
    continued = train_rounds(steps=longer, resume=True, **eval_every)
    whole = train_rounds(steps=longer, new=True, **eval_every)
    assert continued.summary["params_sha256"] == whole.summary["params_sha256"]
    assert (continued.history, continued.steps) == (whole.history, whole.steps)


def test_run_of_steps_has_about_twenty_evaluations_at_the_ends_of_rounds():
    run = train_rounds(steps=100)
    assert [record["step"] for record in run.history] == [0, *(-(-step // 4) * 4 for step in range(5, 101, 5))]
    assert run.spec["trainer"]["params"]["eval_every"] == "auto"


class Quiet(gs.trainers.Callback):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(
    "option",
    [{"rank_by": "steps_to_train_loss_2.5"}, {"callbacks": [Quiet()]}, {"schedule": "ReduceLROnPlateau"}],
    ids=lambda option: str(option)[:30],
)
def test_options_that_decide_at_evaluations_keep_every_step(option):
    run = train_rounds(steps=60, strategy="LocalThenGossip", lr=0.001, **option)
    assert [record["step"] for record in run.history] == list(range(61))
    assert "eval_every" not in run.spec["trainer"]["params"]


def train_many(**options):
    """40 nodes that never communicate. Node 4 is not among the 32 of earlier evaluations, and ends farthest away."""
    sites = [(torch.ones(1, 1), torch.full((1, 1), 5.0 if node == 4 else 1.0)) for node in range(40)]
    test = torch.ones(1, 1), torch.zeros(1, 1)
    options = {"strategy": "LocalOnly", "optimizer": "SGD", "lr": 0.25, "steps": 2} | options
    return gs.train(make_zero_model, gs.per_node(sites), test=test, **options).runs[0]


def test_last_evaluation_covers_all_nodes():
    run = train_many()
    assert [record["local_test_loss_worst"] for record in run.history] == [0, 0.5**2, (5 * 0.75) ** 2]
    sampled = train_many(overrides={"trainer.params.local_eval": 32})
    assert sampled.last["local_test_loss_worst"] == 0.75**2


@pytest.mark.slow
def test_longer_run_of_many_nodes_equals_one_that_had_its_length():
    train_many(steps=3)
    continued, whole = train_many(steps=6, resume=True), train_many(steps=6, new=True)
    assert continued.history == whole.history
    assert continued.frames() == whole.frames()


def make_normalized_model():
    return nn.Sequential(nn.BatchNorm1d(1, momentum=0.5), nn.Linear(1, 1, bias=False))


def train_normalized(**options):
    sites = [(torch.tensor([[center - 1], [center + 1]]), torch.zeros(2, 1)) for center in (2.0, 2.0, 8.0)]
    options = {"topology": "complete", "steps": 1, "optimizer": "SGD", "lr": 0.01} | options
    return gs.train(make_normalized_model, gs.per_node(sites), **options).runs[0]


def list_running_means(run):
    return [run.model(node)[0].running_mean.item() for node in range(3)]


def test_statistics_are_averaged_and_charged(capsys):
    averaged = train_normalized()
    assert "buffers that training changes are averaged" in "".join(capsys.readouterr())
    local = train_normalized(average_buffers=False)
    assert list_running_means(averaged) == pytest.approx([2, 2, 2])
    assert list_running_means(local) == [1, 1, 4]
    assert averaged.last["bytes_sent"] - local.last["bytes_sent"] == 6 * 2 * 4  # a mean and a variance on each edge
    assert averaged.key == train_normalized(average_buffers=True).key != local.key


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"personal": ["0.*"]},
        {"strategy": "LocalOnly"},
        {"strategy": gs.strategies.RobustGossip("median")},
        {"byzantine": {"nodes": [0], "attack": "sign_flip"}},
    ],
    ids=lambda options: str(options)[:30],
)
def test_statistics_stay_local_where_they_cannot_be_averaged(options):
    run = train_normalized(**options)
    assert list_running_means(run) == [1, 1, 4]
    assert "average_buffers" not in run.spec["network"]


def test_model_without_changing_buffers_keeps_its_key():
    assert "average_buffers" not in train().runs[0].spec["network"]


def test_weights_in_a_sweep_with_labels_replace_those_of_the_topology():
    weights = {"even": "gossipsim.network.MaxDegree", "usual": "gossipsim.network.MetropolisHastings"}
    config = helpers.config(topology="gossipsim.network.BaseGraph", grid={"network.weights": weights})
    assert [run.network["weights"]["class"] for run in gs.spec.config.plan(config).runs] == list(weights.values())


class Tracking(nn.Linear):
    """Counts its steps in a float, and keeps the lowest input of each sign."""

    def __init__(self):
        super().__init__(1, 1)
        self.register_buffer("count", torch.zeros(()))
        self.register_buffer("lowest", torch.full((2,), torch.inf))

    def forward(self, x):
        if self.training:
            self.count += 1
            self.lowest.scatter_reduce_(0, (x[:, 0] > 0).long(), x[:, 0], "amin")
        return super().forward(x)


def test_averaging_keeps_counters_exact_and_infinity_on_its_node():
    sites = [(torch.full((2, 1), value), torch.zeros(2, 1)) for value in (-1.0, 1.0, 1.0)]
    (run,) = gs.train(Tracking, gs.per_node(sites), steps=20, eval_every=None).runs
    assert run.spec["network"]["average_buffers"]
    assert run.model(0).count == 20
    assert run.model(0).lowest.tolist() == [-1, torch.inf]
