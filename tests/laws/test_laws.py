"""Subjects crossed with laws 1-6 and 9. A new strategy or optimizer is tested by a new row in tests/subjects.py."""

from __future__ import annotations

import json
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import pytest

import gossipsim
from gossipsim import testing
from tests import warm
from tests.covering import cover_values
from tests.helpers import with_params
from tests.laws.grids import check_layout, fingerprints
from tests.subjects import (
    CLOSURES,
    LEARNERS,
    OPTIMIZERS,
    PLAIN_ON_ONE_NODE,
    SOME,
    STRATEGIES,
    SYMMETRIC,
    TOPOLOGIES,
    TREES,
    experiment,
)

CNN, FRANK_WOLFE = "CNN with dropout, SGD momentum", "logistic regression, Frank-Wolfe"
QUADRATIC = "noisy quadratic, SGD with schedule and clipping"
STATIC = [name for name in TOPOLOGIES if name not in ("one-peer exponential", "hyper-hypercube")]
IN_LIGHT_CONE = [
    "GT-atc",
    "Chebyshev",
    "MoTEF",
    "LT-ADMM",
    "AD-PSGD",
    "DiLoCo, graph",
    "RelaySGD",
    "CHOCO, top-k",
    "ClippedGossip",
    "exact diffusion",
    "Push-DIGing",
    "3 exchanges",
    "GT-diging",
]
RELABELLED = [
    "3 local steps",
    "EXTRA",
    "D2",
    "QG-DSGDm-N",
    "GT-SARAH",
    "Push-DIGing",
    "Chebyshev",
    "FedAvg",
    "streaming DiLoCo, graph",
    "SCAFFOLD",
    "LT-ADMM",
    "Scaffnew",
    "random participation",
    "RelaySGD",
    "stale gossip",
    "AD-PSGD",
    "ClippedGossip",
    "PowerSGD",
    "CHOCO, top-k",
    "RobustGossip",
    "Teleportation",
    "FedBuff",
]


def _in_turn(*topologies: str) -> list[tuple[str, str]]:
    """Each strategy with one of the topologies that it can use, and each topology with several strategies."""
    usable = {name: [topology for topology in topologies if name in _usable(topology)] for name in STRATEGIES}
    return [(found[k % len(found)], name) for k, (name, found) in enumerate(usable.items()) if found]


def _usable(*topologies: str) -> list[str]:
    """The strategies that can use each of the topologies."""
    refused = SYMMETRIC if {"exponential", "one-peer exponential"} & set(topologies) else set()
    return [name for name in STRATEGIES if name not in refused and (name not in TREES or set(topologies) == {"star"})]


def _with_learners(first: str, others: Sequence[str], strategies: Collection[str] = STRATEGIES) -> list[Any]:
    """One learner with all strategies, and the other learners with a few."""
    few = [name for name in SOME[::3] if name in strategies]
    return [*((first, strategy) for strategy in strategies), *cover_values(others, few)]


def _matrix(learner: str, *topologies: str) -> dict[str, Any]:
    """Every strategy that can use them on each of the graphs."""
    config = experiment(learner)
    config["grid"] = {
        "network.topology": [TOPOLOGIES[name] for name in topologies],
        "strategy": [STRATEGIES[name] for name in _usable(*topologies)],
    }
    return config


@pytest.mark.slow
def test_layout_of_every_strategy(tmp_path: Path) -> None:
    """The same bytes on 1 and 2 processes, with Frank-Wolfe."""
    config = _matrix(FRANK_WOLFE, "Erdos-Renyi")
    config["trainer"]["params"] |= {"local_eval": 2, "eval_every": None}
    reference = check_layout(config, 2, tmp_path)
    digests = dict(zip(_usable("Erdos-Renyi"), (one["params_sha256"] for one in reference), strict=True))
    # W is doubly stochastic here, and the push methods are what they say they then are; all others differ
    assert digests["push-sum"] == digests["LocalThenGossip"]
    assert digests["Push-DIGing"] == digests["GT-semi"]
    assert digests["DeMuon"] == digests["DeFW"]  # without momentum
    assert len(set(digests.values())) == len(digests) - 3


@pytest.mark.slow
@pytest.mark.parametrize("strategy", TREES)
def test_layout_of_strategies_on_trees(strategy: str) -> None:
    """The same bytes on 1, 2 and N processes."""
    testing.layout(experiment(CNN, strategy, "star", nodes=4), processes=(1, 2, 4))


@pytest.mark.slow
def test_layout_of_every_optimizer(tmp_path: Path) -> None:
    """The same bytes on 1 and 2 processes, combined with gradient tracking."""
    config = experiment(strategy="GT-atc", nodes=3, steps=3)
    tasks = [task for (task,) in OPTIMIZERS.values()]  # an experiment has each task once
    config["tasks"] = [one | {"task": with_params(one["task"], val_size=20 + k)} for k, one in enumerate(tasks)]
    assert len(check_layout(config, 2, tmp_path)) == len(OPTIMIZERS)


@pytest.mark.slow
def test_layout_of_an_optimizer_with_a_closure() -> None:
    testing.layout(experiment("backtracking, blended pairwise", nodes=3, steps=3), processes=(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize(("position", "optimizer"), [(k, list(OPTIMIZERS)[k]) for k in (5, 9)])
def test_optimizers_with_a_sixth_of_the_strategies(position: int, optimizer: str, tmp_path: Path) -> None:
    """They run, and are not the same."""
    strategies = list(STRATEGIES.values())[position % 6 :: 6]
    config = experiment(optimizer, topology="star", nodes=3, steps=4) | {"grid": {"strategy": strategies}}
    digests = {one["params_sha256"] for one in fingerprints(config, 1, tmp_path)}
    assert len(digests) >= len(strategies) - 2  # a normalized direction hides what only scales it


@pytest.mark.slow
def test_layout_of_every_strategy_on_more_processes_and_under_torchrun(tmp_path: Path) -> None:
    """The same bytes on 1 and 3 processes, which share the nodes unevenly, and with a rank of torchrun per node."""
    config = _matrix(CNN, "ring")
    config["network"]["nodes"] = 4
    config["trainer"]["params"]["eval_every"] = None  # evaluations take most of the time, and two remain
    reference = check_layout(config, 3, tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(config))
    command = [
        *(sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=4"),
        *("-m", "gossipsim.runner", "--config", tmp_path / "config.json", "--workflow", tmp_path / "torchrun"),
    ]
    warm.run(command, check=True, timeout=1800, capture_output=True)
    assert [testing.fingerprint(run) for run in gossipsim.load(tmp_path / "torchrun").runs] == reference


@pytest.mark.slow
@pytest.mark.parametrize("learner", [name for name in LEARNERS if name not in (CNN, FRANK_WOLFE)])
def test_layout_of_the_other_learners(learner: str) -> None:
    """Also where nodes are split unevenly over processes."""
    testing.layout(experiment(learner, "GT-atc", "star", nodes=5), processes=(1, 2))


@pytest.mark.slow
def test_layout_of_a_directed_and_changing_graph() -> None:
    testing.layout(experiment(QUADRATIC, "GT-diging", "one-peer exponential"), processes=(1, 3))


@pytest.mark.slow
def test_layout_of_a_graph_with_weights_of_its_own() -> None:
    config = experiment(QUADRATIC, "GT-atc", nodes=7)
    topology = {"class": "gossipsim.network.BaseGraph", "params": {"k": 2}}
    config["network"] = {"nodes": 7, "topology": topology, "weights": "gossipsim.network.Own"}
    testing.layout(config, processes=(1, 3))


def _graph(name: str, **params: Any) -> dict[str, Any]:
    return {"class": f"gossipsim.network.{name}", "params": params}


OWN, GIVEN = "gossipsim.network.Own", "gossipsim.network.MetropolisHastings"
CHANGING: dict[str, tuple[dict[str, Any], str]] = {
    "simple base": (_graph("SimpleBaseGraph", k=1), OWN),
    "random matching": (_graph("RandomMatching"), GIVEN),
    "pairwise": (_graph("PairwiseGossip", graph="ring"), GIVEN),
    "MATCHA": (_graph("Matcha", graph="ring", budget=0.5), OWN),
    "one-peer EquiTopo": (_graph("OUEquiDyn"), OWN),
    "directed one-peer EquiTopo": (_graph("ODEquiDyn"), OWN),
    "static EquiTopo": (_graph("UEquiStatic", M=2), OWN),
}
"""Graphs that change at random or bring their weights, with the weights."""


@pytest.mark.slow
def test_layout_of_random_and_finite_time_graphs(tmp_path: Path) -> None:
    topologies, weights = map(list, zip(*CHANGING.values(), strict=True))
    config = experiment(QUADRATIC, "GT-semi", nodes=6)
    config["zip"] = {"network.topology": topologies, "network.weights": weights}
    assert len(check_layout(config, 3, tmp_path)) == len(CHANGING)


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGING)
def test_random_and_finite_time_graphs_keep_the_mean(name: str) -> None:
    config = experiment(QUADRATIC, "GT-semi", nodes=6, engine="loop")
    config["network"]["topology"], config["network"]["weights"] = CHANGING[name]
    testing.mean_preservation(config)


@pytest.mark.slow
def test_laws_of_ceca() -> None:
    config = experiment("logistic task, Adam", nodes=5)
    config["network"] = {"nodes": 5, "topology": "gossipsim.network.CECA"}
    config["strategy"] = "gossipsim.strategies.CECA"
    testing.check(config)


@pytest.mark.slow
def test_layout_of_independent_starts_and_augmented_data() -> None:
    augment = {"class": "gossipsim.data.RandomShift", "params": {"pixels": 1}}
    config = experiment(nodes=4, init="independent", augment=augment, log={"train_loss": 3, "learning_rate": 1})
    testing.layout(config, processes=(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("learner", "strategy"),
    _with_learners(QUADRATIC, [name for name in LEARNERS if name != QUADRATIC], PLAIN_ON_ONE_NODE),
)
def test_one_node_is_a_plain_loop(learner: str, strategy: str) -> None:
    config = experiment(learner, strategy)
    if learner == QUADRATIC:  # the plain loop has no gradient noise
        config["tasks"] = [{**config["tasks"][0], "task": {"class": "gossipsim.tasks.QuadraticTask"}}]
    testing.degenerate(config)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "strategy"),
    cover_values(
        ["SFW, nuclear ball by Lanczos", "Muon", "lazy pairwise steps", "AdaGradSFW"], ["GT-atc", "LocalThenGossip"]
    ),
)
def test_one_node_is_a_plain_loop_with_our_optimizers(optimizer: str, strategy: str) -> None:
    """Tracked Frank-Wolfe with one node is Frank-Wolfe, bit for bit."""
    testing.degenerate(experiment(optimizer, strategy), steps=6)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", CLOSURES)
def test_one_node_is_a_plain_loop_with_a_closure(optimizer: str) -> None:
    testing.degenerate(experiment(optimizer), steps=6)


@pytest.mark.slow
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_mixing_keeps_the_mean(topology: str) -> None:
    testing.mean_preservation(experiment(QUADRATIC, topology=topology, engine="loop"))


def test_mixing_keeps_the_mean_of_three_nodes_whose_weights_do_not_fit_into_16_bits() -> None:
    testing.mean_preservation(experiment(QUADRATIC, nodes=3))


@pytest.mark.parametrize("topology", STATIC)
def test_gossip_contracts_as_the_spectrum_predicts(topology: str) -> None:
    testing.contraction(experiment(QUADRATIC, topology=topology, engine="loop"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "strategy"),
    [case for case in _in_turn("ring", "star", "one-peer exponential") if case[1] in IN_LIGHT_CONE],
)
def test_changes_stay_within_the_light_cone(topology: str, strategy: str) -> None:
    testing.light_cone(experiment(QUADRATIC, strategy, topology, nodes=16, engine="loop"), node=3, rounds=2)


@pytest.mark.slow
@pytest.mark.parametrize(("learner", "strategy"), [*((QUADRATIC, name) for name in RELABELLED), (CNN, "Push-DIGing")])
def test_relabelling_nodes_permutes_the_result(learner: str, strategy: str) -> None:
    topology = "star" if strategy in TREES else "Erdos-Renyi"
    testing.relabelling(experiment(learner, strategy, topology, nodes=6, init="independent", engine="loop"))


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "strategy"), _in_turn("star", "one-peer exponential"))
def test_traffic_matches_the_claims(topology: str, strategy: str) -> None:
    config = experiment(QUADRATIC, strategy, topology, nodes=4, steps=6, engine="loop")
    testing.traffic(config, processes=(1,))  # layouts have the same history


class TestALawCanBreak:
    """Each law notices a strategy or a W that breaks it."""

    @pytest.mark.slow
    def test_layout_law_detects_a_violation(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(testing.LawBroken, match="layout"):
            testing.layout(self._with(tmp_path, monkeypatch, "DependsOnRank"), processes=(1, 2))

    @pytest.mark.slow
    def test_degenerate_law_detects_a_violation(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(testing.LawBroken, match="degenerate"):
            testing.degenerate(self._with(tmp_path, monkeypatch, "StepsTwiceAsFar"))

    @pytest.mark.slow
    def test_light_cone_law_detects_a_violation(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(testing.LawBroken, match="light cone"):
            testing.light_cone(self._with(tmp_path, monkeypatch, "Telepathy"), rounds=1)

    @pytest.mark.slow
    def test_traffic_law_detects_a_violation(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(testing.LawBroken, match="traffic"):
            testing.traffic(self._with(tmp_path, monkeypatch, "SendsTwice"), processes=(1,))

    @pytest.mark.slow
    def test_relabelling_law_detects_a_violation(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(testing.LawBroken, match="relabelling"):
            testing.relabelling(self._with(tmp_path, monkeypatch, "FavoursNodeZero"))

    def _with(self, folder: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> dict[str, Any]:
        (folder / "lawless.py").write_text(_LAWLESS)
        monkeypatch.chdir(folder)
        config = experiment(QUADRATIC, topology="ring", engine="loop")
        config["strategy"] = f"lawless.{name}"
        return config


_LAWLESS = """
class _Base:
    claims = {"sends": 1}
    def init(self, nodes, mix):
        pass

class DependsOnRank(_Base):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad() * (1 + nodes.world.rank))
        nodes.X[:] = mix(nodes.X)

class StepsTwiceAsFar(_Base):
    def round(self, nodes, mix):
        nodes.apply(2 * nodes.grad())
        nodes.X[:] = mix(nodes.X)

class Telepathy(_Base):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] = mix(nodes.X) + nodes.X.mean(0)

class SendsTwice(_Base):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] = mix(mix(nodes.X))

class FavoursNodeZero(_Base):
    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[0] *= 0.5
        nodes.X[:] = mix(nodes.X)
"""
