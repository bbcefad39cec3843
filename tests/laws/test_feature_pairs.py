"""Generated combinations of features are refused before training, or obey the laws, and each option has an effect."""

import itertools
import random

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim import testing
from tests.helpers import config, spec
from tests.subjects import OWN_STEPS, choose_optimizer

CASES_PER_STRATEGY, OPTIONS_PER_CASE = 4, 5


def unbalanced_digraph(n):
    graph = nx.cycle_graph(n, nx.DiGraph)
    graph.add_edges_from([(0, 2), (0, 3), (4, 2)])
    return graph


def linear():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))


def mlp(*norm):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 4, bias=False), nn.Tanh(), *norm, nn.Linear(4, 10))


def batch_norm():
    return mlp(nn.BatchNorm1d(4))


def lora():
    return gs.models.LoRA(mlp(), rank=2, alpha=2)


def links(**params):
    return {"network.links": spec("gossipsim.network.Links", **params)}


TOP_K = spec("gossipsim.compression.TopK", fraction=0.5)
PHASES = [[0, "ring"], [2, None], [3, "complete"], [4, "path"]]
PLAIN_STRATEGIES = """ADPSGD AllReduce CECA D2 DecentLaM DmSGD ExactDiffusion EXTRA GossipThenLocal GradientTracking
LocalAndGossip LocalThenGossip MultiGossip PushDIGing PushSum QGDSGDm RandomParticipation RelaySGD RobustGossip
StaleGossip Teleportation LocalOnly"""
STRATEGIES = {
    "FedAvg/epochs": {"local_epochs": 1, "reset_optimizer": True},
    **{name: {} for name in PLAIN_STRATEGIES.split()},
    **{name: {"local_steps": 2} for name in ("DiLoCo", "FedAvg", "KGT", "LTADMM", "SCAFFOLD", "StreamingDiLoCo")},
    "CHOCO": {"compressor": TOP_K, "gamma": 0.2},
    "MoTEF": {"compressor": TOP_K, "gamma": 0.2},
    "ClippedGossip": {"radius": 0.1, "local_steps": 2},
    "Scaffnew": {"probability": 0.6},
    "GradientTracking/sarah": {"sarah": 3},
    "DiLoCo/graph": {"local_steps": 2, "over": "graph"},
    "LocalThenGossip/local": {"local_steps": 2},
    **{name: {} for name in ("PGEXTRA", "NIDS", "OPAPC", "FedFW", "DstoFW")},
}
DEFAULT_TOPOLOGIES = {"RelaySGD": "binary_tree", "CECA": "CECA"}
WITHOUT_GRAPH = {"AllReduce", "DiLoCo", "FedAvg", "FedFW", "SCAFFOLD", "StreamingDiLoCo", "Teleportation"}
WITHOUT_GRAPH |= {"FedAvg/epochs", "LocalOnly"}

OPTIONS = {
    "Adam": {"optimizer": spec("torch.optim.Adam", lr=0.001)},
    "Muon": {"optimizer": spec("gossipsim.optim.Muon")},
    "Frank-Wolfe": {
        "optimizer": spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.Linf", radius=0.5))
    },
    "linear": {"model": linear},
    "BatchNorm": {"model": batch_norm},
    "LoRA": {"model": lora},
    "directed": {"network.topology": spec("gossipsim.network.exponential")},
    "unbalanced": {"network.topology": unbalanced_digraph, "network.weights": spec("gossipsim.network.Push")},
    "matchings": {"network.topology": spec("gossipsim.network.RandomMatching")},
    "phases": {"network.topology": spec("gossipsim.network.Schedule", phases=PHASES)},
    "drops": links(drop=0.3),
    "stragglers": links(compute=spec("gossipsim.network.Stragglers", base=1.0, nodes=[1], slowdown=3.0)),
    "churn": links(churn={"leave": 0.3, "back": 0.5}),
    "late": links(absences=[{"nodes": [4], "leave": 0, "back": 2}]),
    "absence": links(absences=[{"nodes": [1], "leave": 1}]),
    "TopK": {"network.compression": TOP_K},
    "QSGD": {"network.compression": spec("gossipsim.compression.QSGD", levels=31)},
    "sign flip": {"network.byzantine": {"nodes": [2], "attack": "sign_flip"}},
    "noise": {"network.byzantine": {"nodes": [2], "attack": "noise"}},
    "privacy": {"trainer.privacy": {"noise_multiplier": 0.5, "seeded": True}},
    "personal": {"trainer.personal": ["*.bias"]},
    "merge": {"trainer.merge": True},
    "mixed state": {"trainer.optimizer_state": "mixed"},
    "ema": {"trainer.ema": 0.5},
    "smoothing": {"trainer.label_smoothing": 0.1},
    "accumulate": {"trainer.accumulate": 2},
    **{engine: {"trainer.engine": engine} for engine in ("loop", "stacked", "fast", "closed")},
}
"""Options with the same first path exclude each other."""

FACTOR = {option: next(iter(settings)) for option, settings in OPTIONS.items()}


def generate_cases(seed):
    """(strategy, *options), each chosen greedily for the most pairs that no earlier case has."""
    draw, covered = random.Random(seed), set()
    for strategy in [*STRATEGIES] * CASES_PER_STRATEGY:
        case = [strategy]
        for _ in range(OPTIONS_PER_CASE):
            free = [option for option in OPTIONS if FACTOR[option] not in map(FACTOR.get, case)]
            gains = {option: sum(frozenset({option, other}) not in covered for other in case) for option in free}
            case.append(max(free, key=lambda option: gains[option] + draw.random()))
        covered |= set(map(frozenset, itertools.combinations(case, 2)))
        yield tuple(case)


def configure(strategy, *options):
    settings = {path: value for option in options for path, value in OPTIONS[option].items()}
    if {"personal", "LoRA"} <= {*options}:  # its biases are frozen
        settings["trainer.personal"] = ["*.B"]
    task = spec("gossipsim.tasks.DigitsSupervisedTask", train_size=96, val_size=0, test_size=20)
    model = settings.pop("model", spec("gossipsim.models.MLP", hidden=[4]))
    default = choose_optimizer(strategy) if strategy in OWN_STEPS else spec("torch.optim.SGD", lr=0.05, momentum=0.5)
    optimizer = settings.pop("optimizer", default)
    trainer = {"steps": 9, "batch_size": 8, "eval_every": None, "local_eval": 2, "dtype": "float64"}
    document = config(task, model, optimizer, trainer=trainer, nodes=6)
    document["strategy"] = spec(f"gossipsim.strategies.{strategy.partition('/')[0]}", **STRATEGIES[strategy])
    document["network"]["topology"] = spec(f"gossipsim.network.{DEFAULT_TOPOLOGIES.get(strategy, 'ring')}")
    for path, value in settings.items():
        section, _, key = path.partition(".")
        (document["network"] if section == "network" else document["trainer"]["params"])[key] = value
    return document


def run_or_refuse(folder, document):
    """The run, or None if it is refused before anything is written."""
    before = sorted(folder.rglob("*"))
    try:
        (run,) = gs.run(document, workflow=folder, new=True).runs
    except gs.ConfigError:
        assert sorted(folder.rglob("*")) == before
        return None
    assert run.status in ("complete", "diverged"), run.error
    return run


def check_laws(folder, strategy, *options):
    document = configure(strategy, *options)
    run = run_or_refuse(folder, document)
    assert testing.fingerprint(gs.run(document, workflow=folder, processes=2, new=True).runs[0]) == testing.fingerprint(
        run
    )
    if run.status == "diverged":
        assert "network.byzantine" in map(FACTOR.get, options), "nine small steps diverge"
        return
    if "Frank-Wolfe" in options and not any("can be infeasible" in warning for warning in run.summary["warnings"]):
        assert np.abs(run.parameters()).max() <= 0.5 + 1e-12
        testing.feasibility(document, rounds=4)
    assert "merge" not in options or not np.ptp(run.parameters(), axis=0).any()
    testing.resume(document, hosted=[(1, document["trainer"]["params"].get("engine", "auto"))] * 3)
    for option in options:
        without = run_or_refuse(folder, configure(strategy, *(other for other in options if other != option)))
        if without is not None and without.status == "complete":
            check_effect(option, run, without, {strategy, *options})


def check_effect(option, run, without, case):
    """An option changes what it is meant to change and nothing else, or it has a warning."""
    if option == "ema":
        assert np.array_equal(run.parameters(), without.parameters())
        assert "ema_test_loss" in run.last
    elif FACTOR[option] == "trainer.engine" or (option == "accumulate" and "BatchNorm" not in case):
        # Signs, ties and divisions can turn a rounding error into a large one.
        if not case & {"Adam", "Muon", "Frank-Wolfe", "TopK", "QSGD", "CHOCO", "MoTEF"}:
            np.testing.assert_allclose(run.parameters(), without.parameters(), atol=1e-7)
    elif option == "stragglers":
        assert run.last["sim_time"] > 0
    elif option == "merge":
        assert run.last["bytes_sent"] > without.last["bytes_sent"]
    elif not (FACTOR[option] == "network.topology" and case & WITHOUT_GRAPH):
        has_no_state = option == "mixed state" and case & {"Frank-Wolfe", *OWN_STEPS}
        has_warning = set(run.summary["warnings"]) - set(without.summary["warnings"])
        assert has_no_state or has_warning or not np.array_equal(run.parameters(), without.parameters()), option


CASES = list(generate_cases(seed=3))
IN_CI = [
    ("AllReduce", "phases", "merge", "loop", "LoRA", "Muon"),
    ("ADPSGD", "noise", "matchings", "stacked", "Frank-Wolfe", "BatchNorm"),
]
"""All pairs of options take a quarter of an hour, so they are a soak test."""


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=pytest.mark.slow if case in IN_CI else pytest.mark.release) for case in CASES],
    ids=", ".join,
)
def test_combination_is_refused_or_obeys_the_laws(case, tmp_path):
    """Options that are refused are left out, so they do not hide the pairs of the others."""
    strategy, *options = case
    if run_or_refuse(tmp_path, configure(*case)) is None:
        accepted = []
        for option in options:
            accepted += [option] if run_or_refuse(tmp_path, configure(strategy, *accepted, option)) else []
        options = accepted
    check_laws(tmp_path, strategy, *options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [
        ("LocalThenGossip/local", "merge", "absence"),
        ("LocalThenGossip/local", "Adam", "QSGD", "mixed state"),
        ("DiLoCo", "Adam", "mixed state"),
        ("FedAvg/epochs", "personal", "BatchNorm"),
    ],
    ids=", ".join,
)
def test_delicate_combination_obeys_the_laws(case, tmp_path):
    check_laws(tmp_path, *case)


def test_cases_have_every_strategy_and_pair_of_options():
    assert {case[0] for case in CASES} == set(STRATEGIES)
    pairs = {frozenset(pair) for case in CASES for pair in itertools.combinations(case[1:], 2)}
    assert pairs == {frozenset({a, b}) for a in OPTIONS for b in OPTIONS if FACTOR[a] != FACTOR[b]}


@pytest.mark.slow
def test_trainer_needs_only_the_documented_interface(tmp_path):
    class Trainer:
        batch_size, dtype = 8, torch.float64

        def fit(self, *arguments):
            return gs.trainers.SupervisedTrainer(steps=9, batch_size=8, dtype="float64").fit(*arguments)

    document = configure("D2")
    own, usual = (gs.run(form, workflow=tmp_path).runs[0] for form in (document | {"trainer": Trainer}, document))
    np.testing.assert_allclose(own.parameters(), usual.parameters(), atol=1e-12)
