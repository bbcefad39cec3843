"""A budget becomes the steps of the last round that fits into it."""

import runpy
from functools import partial
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.builder import rehearsal
from gossipsim.experiments.builder.cache import clear_caches
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.trial_rounds import build_nodes, start_trial_rounds
from gossipsim.results.report.curves import build_curve
from gossipsim.spec.config import plan
from tests import subjects
from tests.helpers import SGD, config, spec

PAPERS = Path(__file__).parents[3] / "examples/papers"
EVEN = spec("Links", compute=0.1, latency=0.2)
JITTER = spec("Links", compute=spec("gossipsim.network.LogNormal", median=0.1, sigma=1.0), latency=0.1, uplink=1e5)
LOOP = {"batch_size": None, "dtype": "float64", "engine": "loop"}
ROUND_BYTES = 8 * 40  # a ring of four nodes with five parameters
THREE_STEPS = spec("LocalThenGossip", local_steps=3)


@pytest.fixture(autouse=True)
def _start_afresh(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    clear_caches("rehearsal")


def small(trainer, links=EVEN, **sections):
    document = config(trainer=LOOP | trainer, **sections)
    document["network"]["links"] = links
    return document


def count_steps(document):
    return probe(plan(document).runs[0])[0].trainer.steps


@pytest.mark.parametrize(
    ("trainer", "steps"),
    [
        ({"budget": {"sim_time": 10}}, 60),  # a round takes 0.5 s
        ({"budget": {"sim_time": 9.99}}, 57),
        ({"budget": {"bytes_sent": 4 * ROUND_BYTES}}, 12),
        ({"budget": {"bytes_sent": 4 * ROUND_BYTES - 1, "sim_time": 10}}, 9),
        ({"budget": {"sim_time": 10}, "steps": 8}, 6),
        ({"budget": {"sim_time": 10}, "epochs": 10}, 9),
        ({"budget": {"sim_time": 10}, "merge": True}, 51),  # six latencies
    ],
)
def test_steps_are_the_last_end_of_a_round_within_all_limits(trainer, steps):
    assert count_steps(small(trainer, strategy=THREE_STEPS)) == steps


def check_against_training(document):
    """Trains five rounds. The exact costs of the fourth must buy it, and a little less only the third."""
    document["network"].setdefault("links", JITTER)
    objects, facts = probe(plan(document).runs[0])
    nodes, _ = build_nodes(objects, build_node_config(objects, facts), range(objects.algorithm.nodes), "cpu")
    runner = start_trial_rounds(objects, facts, nodes)
    ends = []
    for _ in range(5):
        runner.run_round()
        ends.append((nodes.step, {"sim_time": runner.mix.clock.now, "bytes_sent": runner.mix.traffic.bytes_sent}))
    for name, cost in ends[3][1].items():
        for limit in (cost, cost * (1 - 1e-6)):
            if limit == 0 or limit < ends[0][1][name]:  # the later rounds have sent nothing
                continue
            document["trainer"]["params"] |= {"steps": nodes.step, "budget": {name: limit}}
            assert count_steps(document) == max(step for step, costs in ends if costs[name] <= limit)


def classify(strategy="LocalThenGossip", **trainer):
    topology = "star" if strategy in subjects.TREES else "ring"
    if strategy in subjects.OWN_STEPS:
        return subjects.experiment_with_own_steps(strategy, nodes=4, engine="loop")
    document = subjects.experiment("logistic regression, Frank-Wolfe", strategy, topology, nodes=4, engine="loop")
    if not strategy.endswith("FW"):
        document["tasks"][0]["optimizers"] = [spec("SGD", lr=0.05, momentum=0.9)]
    document["trainer"]["params"] |= trainer
    return document


@pytest.fixture(params=["values", "shapes"])
def detail(request, monkeypatch):
    monkeypatch.setattr(rehearsal, "_list_details", lambda *_: [request.param])
    return request.param


DRAWING = ["FedAvg", "Scaffnew", "random participation", "stale gossip", "AD-PSGD", "FedBuff"]
"""Strategies whose rounds depend on the seed."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "detail"),
    [
        ("AD-PSGD", "shapes"),
        ("RelaySGD", "shapes"),
        ("streaming DiLoCo", "shapes"),
        ("CHOCO, top-k", "shapes"),
        ("FedFW", "shapes"),
        ("SCAFFOLD", "values"),
    ],
    indirect=["detail"],
)
def test_rehearsal_has_the_costs_of_training(strategy, detail):
    document = classify(strategy)
    if strategy.startswith("FedFW") and detail == "shapes":  # the default is measured on the first gradients
        document["strategy"] = spec("FedFW", penalty=1.0)
    check_against_training(document)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "DiLoCo, NAdam", *DRAWING])
def test_seed_does_not_get_the_costs_of_another(strategy):
    document = classify(strategy) | {"seeds": [0, 1]}
    document["trainer"]["params"] |= {"steps": 50, "budget": {"sim_time": 100}}
    uneven = spec("gossipsim.network.PerNode", values=[0.1, 0.2, 0.3, 0.7])
    document["network"]["links"] = spec("Links", compute=uneven, latency=1.0)
    first, second = plan(document).runs
    alone = probe(second)[0].trainer.budget_option
    clear_caches("rehearsal")
    probe(first)
    assert probe(second)[0].trainer.budget_option == alone


def normalized_network():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 10))


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "detail"), [("churn", "shapes"), ("personal", "values")], indirect=["detail"])
def test_rehearsal_has_the_settings_of_the_run(setting, detail):
    document = classify()
    if setting == "churn":
        document["network"]["links"] = spec("Links", drop=0.2, churn={"leave": 0.2, "back": 0.5}, **JITTER["params"])
    else:
        document = classify("FedAvg", personal=["2.bias"])
        document["tasks"][0]["models"] = [f"{__name__}.normalized_network"]
    check_against_training(document)


@pytest.mark.slow
def test_rehearsal_counts_the_state_and_the_closures_of_optimizers():
    check_against_training(classify(optimizer_state="mixed"))
    check_against_training(subjects.experiment("STORM", nodes=2, engine="loop"))


@pytest.mark.slow
def test_strategies_of_users_are_rehearsed():
    check_against_training(classify() | {"strategy": runpy.run_path(str(PAPERS / "hdo.py"))["ZerothOrderHDO"]})


@pytest.mark.slow
def test_seeds_have_their_own_steps_with_the_bits_of_these_and_form_one_curve():
    optimizer = SGD | {"schedule": spec("WarmupCosine") | {"every": "step"}}
    write = partial(small, links=JITTER, optimizer=optimizer, strategy=THREE_STEPS)
    results = gs.run(write({"budget": {"sim_time": 8}}, seeds=[0, 1]))
    (cell,) = gs.load(results.directory).cells
    first, second = cell.runs
    assert first.last["step"] != second.last["step"]
    assert [record["step"] for record in second.history] == list(range(0, second.last["step"] + 1, 3))
    assert build_curve(cell, "sim_time", "train_loss").x[-1] == min(run.last["sim_time"] for run in cell.runs)
    (with_steps,) = gs.run(write({"steps": second.last["step"], "eval_every": None}, seeds=[1])).runs
    assert with_steps.summary["params_sha256"] == second.summary["params_sha256"]


@pytest.mark.parametrize(("links", "rehearsed"), [(EVEN, [0]), (JITTER, [0, 1])])
def test_candidates_share_a_rehearsal_and_so_do_seeds_without_draws(links, rehearsed, monkeypatch):
    seeds = []
    original = rehearsal._try_rehearsal

    def note_seed(objects, *arguments):
        seeds.append(objects.run.seed)
        return original(objects, *arguments)

    monkeypatch.setattr(rehearsal, "_try_rehearsal", note_seed)
    optimizer = {"class": "SGD", "tune": {"lr": [0.01, 0.02, 0.04]}}
    preflight(plan(small({"budget": {"sim_time": 5}}, links, optimizer=optimizer, seeds=[0, 1])))
    assert seeds == rehearsed


SECOND = {"budget": {"sim_time": 1}}


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (small(SECOND, links=None), "sim_time needs network.links"),
        (small({"budget": {"sim_time": 0.2}}), "less than one round .* needs sim_time 0.3"),
        (small(SECOND | {"steps": 2}, strategy=THREE_STEPS), "2 steps are less than one round"),
        (small({"budget": {"bytes_sent": 1}}, nodes=1), "never spends it.* set steps"),
        (small({"budget": {"sim_time": 3e9}}), r"about 1.0e\+10 steps"),
        (small(SECOND, strategy=spec("LocalThenGossip", local_steps="=rounds-round")), "needs `rounds`"),
        (small({"budget": {"time": 1}}), "unknown cost 'time'"),
        (small({"budget": {"sim_time": 0}}), "must be positive"),
        (small({"until": {"sim_time": 5}}), 'budget to {"sim_time": 5}'),
    ],
)
def test_bad_input_is_refused_before_training(document, message, monkeypatch):
    monkeypatch.setattr("gossipsim.experiments.builder.budget.PACE_STEPS", 20)
    with pytest.raises(gs.ConfigError, match=message):
        preflight(plan(document))


class Triggered:
    """Has a second exchange if the gradients are large, or else if they are small."""

    def __init__(self, if_large=True):
        self.if_large = if_large

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        G = nodes.grad()
        nodes.apply(G)
        for _ in range(1 + (nodes.any(G.norm(dim=1) > 50) == self.if_large)):
            mix.update(nodes.X)


def minimize(**options):
    functions = [lambda x: (x - 100).square().sum()] * 4
    return gs.minimize(functions, torch.zeros(5, dtype=torch.float64), lr=0.001, engine="loop", **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("if_large", "message"),
    [(True, "exceeds its budget: bytes_sent is 2560"), (False, "not use up its budget: bytes_sent is 640")],
)
def test_costs_that_depend_on_the_data_warn(if_large, message):
    with pytest.warns(gs.ExperimentWarning, match=message):
        minimize(strategy=Triggered(if_large), budget={"bytes_sent": 4 * ROUND_BYTES})


class CountsRounds(gs.strategies.CHOCO):
    def round(self, nodes, mix):
        super().round(nodes, mix)
        self.rounds = mix.round + 1


@pytest.mark.slow
def test_subclass_of_choco_gets_its_steps_in_float32(detail):
    trainer = {"dtype": "float32", "budget": {"bytes_sent": 2 * ROUND_BYTES}}
    strategy = spec(f"{__name__}.CountsRounds", compressor=spec("gossipsim.compression.Identity"))
    assert count_steps(small(trainer, strategy=strategy)) == 4


def test_large_run_that_reads_its_rows_is_refused(monkeypatch):
    monkeypatch.setattr(rehearsal, "MAX_TRIAL_ENTRIES", 19)
    with pytest.raises(gs.ConfigError, match=r"without the models of all nodes.*set steps instead"):
        count_steps(small(SECOND, strategy=f"{__name__}.Triggered"))


@pytest.mark.slow
def test_train_sweeps_budgets_beyond_the_default_epochs_and_takes_targets():
    data = torch.ones(8, 9), torch.ones(8, 1)
    budgets = gs.sweep(low={"bytes_sent": 2 * ROUND_BYTES}, high={"bytes_sent": 12 * ROUND_BYTES})
    options = {"nodes": 4, "engine": "loop", "lr": 0.01, "targets": {"relative_train_loss": 0.9}}
    low, high = gs.train(torch.nn.Linear(9, 1), data, budget=budgets, **options).runs
    assert (low.last["step"], high.last["step"]) == (2, 12)
    assert low.spec["trainer"]["params"]["budget"] == {"bytes_sent": 2 * ROUND_BYTES}
    assert high.value("bytes_to_relative_train_loss_0.9") == ROUND_BYTES  # a step multiplies the loss by 0.64


class Thrifty(gs.trainers.SupervisedTrainer):
    def __init__(self, **options):
        super().__init__(**options)
        self.budget = 3
        self.cost_budget = 3


def test_own_attributes_of_a_trainer_are_no_budget():
    assert count_steps(small({}) | {"trainer": spec(f"{__name__}.Thrifty", steps=7)}) == 7


@pytest.mark.parametrize(
    ("strategy", "steps", "message"),
    [
        (
            "LocalThenGossip",
            3,
            "after 30% of its budget; to compare at equal cost, remove or raise them (only for nodes=4)",
        ),
        ("AllReduce", 99, None),
        (spec("FedAvg", local_steps=1), 99, None),
        ("LocalOnly", 3, None),
    ],
)
def test_budget_that_buys_fewer_steps_than_it_could_warns_before_training(strategy, steps, message):
    trainer = {"budget": {"bytes_sent": 10 * ROUND_BYTES}, "steps": steps}
    document = small(trainer, links=None, strategy=strategy, grid={"network.nodes": [1, 4]})
    texts = [str(warning) for warning in preflight(plan(document)).warnings if "budget" in str(warning)]
    assert [message in text for text in texts] == ([True] if message else [])
