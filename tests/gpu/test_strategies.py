"""Neither the rounds of strategies nor the learning rates make the host wait for a pretended GPU."""

import math

import pytest

from gossipsim.experiments.builder.trial_rounds import build_nodes, start_trial_rounds
from gossipsim.testing.first_run import parts_of
from gossipsim.testing.verification.theory import build_subject, list_builtin_strategies
from tests.helpers import FULL_BATCHES, config, spec

NAMES = {
    "ADPSGD",
    "CHOCO",
    "ClippedGossip",
    "DeMuon",
    "DiLoCo",
    "DstoFW",
    "FedBuff",
    "FedFW",
    "LTADMM",
    "MoTEF",
    "MultiGossip",
    "NIDS",
    "PowerSGD",
    "PushDIGing",
    "RandomParticipation",
    "RelaySGD",
    "RobustGossip",
    "SCAFFOLD",
    "Scaffnew",
    "StaleGossip",
    "StreamingDiLoCo",
    "Teleportation",
}
BUILTIN = [spec(each) if isinstance(each, str) else each for each in list_builtin_strategies()]
STRATEGIES = [strategy for strategy in BUILTIN if strategy["class"].rpartition(".")[2] in NAMES]
FRANK_WOLFE = spec("gossipsim.optim.FrankWolfe", constraint=spec("gossipsim.optim.constraints.L2", radius=2.0))


def start_nodes(engine="auto", **settings):
    parts = parts_of(config(trainer=FULL_BATCHES | {"engine": engine}, **settings))
    nodes, _ = build_nodes(parts.objects, parts.recipe(), list(range(parts.count)), "cuda")
    nodes.keeps_loss = lambda _: False  # as between two records
    return parts, nodes


def count_waits(gpu, **settings):
    """The waits in the second and third round."""
    parts, nodes = start_nodes(**settings)
    runner = start_trial_rounds(parts.objects, parts.facts, nodes)
    runner.run_round()
    gpu.waits.clear()
    runner.run_round()
    runner.run_round()
    return len(gpu.waits)


@pytest.mark.parametrize("strategy", STRATEGIES, ids=lambda strategy: strategy["class"].rpartition(".")[2])
def test_rounds_do_not_wait(strategy, gpu):
    subject = build_subject(strategy)
    optimizer = FRANK_WOLFE if subject.claims.oracle == "lmo" else spec("torch.optim.SGD", lr=0.1)
    assert count_waits(gpu, strategy=strategy, topology=subject.topology, optimizer=optimizer, nodes=8) == 0


def test_rounds_of_ceca_do_not_wait(gpu):
    """It has a graph of its own, so the list of built-in strategies lacks it."""
    assert count_waits(gpu, strategy="gossipsim.strategies.CECA", topology="gossipsim.network.CECA") == 0


@pytest.mark.parametrize("engine", ["loop", "stacked"])
@pytest.mark.parametrize("rate", [0.25, 0.0, -1.0, math.nan])
def test_learning_rates_are_checked_on_the_host(engine, rate, gpu):
    _, nodes = start_nodes(engine, optimizer=spec("torch.optim.SGD", lr=0.5))
    nodes.engine.optimizers[-1].param_groups[0]["lr"] = rate
    gpu.waits.clear()
    if not rate > 0:
        with pytest.raises(ValueError, match="above 0"):
            nodes.learning_rates()
    rates = nodes.learning_rates(allow_zero=True) if rate >= 0 else None
    assert gpu.waits == []
    if rates is not None:
        assert rates[-1].unique().tolist() == [rate]


def test_engine_that_returns_no_rates_is_checked_by_its_tensor(gpu, monkeypatch):
    _, nodes = start_nodes("loop")
    monkeypatch.setattr(nodes.engine, "write_learning_rates", lambda out: None)
    with pytest.raises(ValueError, match="above 0"):
        nodes.learning_rates()
