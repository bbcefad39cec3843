"""The latencies that built-in strategies wait for, with one node per rank: on the transport, and in its clock."""

import copy
from dataclasses import replace

import pytest
import torch

from gossipsim.experiments.builder.facts import read_samples
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.builder.trial_rounds import build_trial_config
from gossipsim.experiments.execution.forecast import forecast_run
from gossipsim.integrations.own_loop.thread_ranks import Wires
from gossipsim.nodes import Nodes
from gossipsim.spec.config import plan
from tests.clock.cases import list_cases
from tests.helpers import DIGITS, FULL_BATCHES, SGD, config, spec
from tests.mixing.threads import on_threads

N, ROUNDS = 4, 3
COMPARED = {
    "ADPSGD",
    "CECA",
    "CHOCO",
    "DeFW",
    "DiLoCo",
    "FedFW",
    "KGT",
    "LTADMM",
    "MoTEF",
    "MultiGossip",
    "NIDS",
    "OPAPC",
    "PowerSGD",
    "PushDIGing",
    "RelaySGD",
    "SCAFFOLD",
    "Teleportation",
}
GRAPHS = {"RelaySGD": "path", "CECA": "CECA"}


@pytest.fixture
def waited(monkeypatch):
    """For each rank, the longest chain of messages that it has waited for."""
    chains = [0] * N
    put, expect = Wires.put, Wires.expect

    def put_with_chain(wires, receiver, tag, value):
        put(wires, receiver, tag, (chains[wires.turns.rank] + 1, value))

    def expect_with_chain(wires, sender, tag):
        take = expect(wires, sender, tag)

        def wait():
            chain, value = take()
            chains[wires.turns.rank] = max(chains[wires.turns.rank], chain)
            return value

        return wait

    monkeypatch.setattr(Wires, "put", put_with_chain)
    monkeypatch.setattr(Wires, "expect", expect_with_chain)
    return chains


def plan_run(name, params, links, compression=None, **sections):
    optimizer = spec("FrankWolfe", constraint=spec("L2", radius=9.0)) if name.endswith("FW") else SGD
    strategy = spec(name, **params)
    document = config(optimizer=optimizer, nodes=N, topology=GRAPHS.get(name, "ring"), strategy=strategy, **sections)
    document["network"] |= {"links": spec("Links", **links), "compression": compression}
    return plan(document).runs[0]


def measure_rounds(run, waited):
    """The latencies on the transport, the simulated seconds and those of the plan, each per round."""
    objects, facts = probe(run)
    recipe = build_trial_config(objects, facts)
    samples = read_samples(objects).to(torch.device("cpu"), recipe.dtype)

    def run_rank(world):
        assert world.transport.uses_network
        nodes = Nodes(world, objects.data.task, recipe, [objects.data.shards[world.rank]], samples.train)
        algorithm = replace(objects.algorithm, strategy=copy.deepcopy(objects.algorithm.strategy))
        runner = algorithm.start(nodes, facts.optimizer.personal, mixes_state=False)
        runner.mix.defers = not facts.optimizer.personal  # as between the records of a run
        runner.run_round()  # the first round can have other messages
        clock = runner.mix.clock
        waited[world.rank] = clock.seconds[:] = clock.server = 0
        for _ in range(ROUNDS):
            runner.run_round()
        return clock.now

    (seconds,) = set(on_threads(N, N, run_rank))
    return max(waited) / ROUNDS, seconds / ROUNDS, plan_later_rounds(objects, facts)


def plan_later_rounds(objects, facts):
    """The planned seconds per round after the first; None if they are random."""
    if not objects.algorithm.claims.full_participation or hasattr(objects.algorithm.strategy, "rounds_within"):
        return None
    totals = []
    for steps in (1, 1 + ROUNDS):
        forecast = forecast_run(replace(objects, algorithm=replace(objects.algorithm, steps=steps)), facts, seconds=1)
        totals.append(forecast.rounds * forecast.sim_seconds_per_round)
    return (totals[1] - totals[0]) / ROUNDS


LAYERS = {"task": DIGITS, "model": spec("MLP", hidden=[4])}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "params"), [case for case in list_cases() if case.id in COMPARED])
def test_transport_clock_and_plan_count_the_same_latencies(name, params, waited):
    sections = LAYERS if name == "PowerSGD" else {}  # only matrices have a second all-reduce
    links = {"latency": 1.0, "overlap": name != "ADPSGD"}  # real ranks replay its events one after the other
    real, simulated, planned = measure_rounds(plan_run(name, params, links, **sections), waited)
    assert real == simulated
    assert planned in (None, simulated)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{"compression": spec("TopK", fraction=0.5)}, LAYERS | {"trainer": FULL_BATCHES | {"personal": ["*bias"]}}],
    ids=["compressed", "personal"],
)
@pytest.mark.parametrize(("name", "expected"), [("PushSum", 1), ("DIGing", 1), ("PushDIGing", 2)])
def test_independent_messages_share_a_latency(name, expected, settings, waited):
    run = plan_run(name, {}, {"latency": 1.0, "overlap": True}, **settings)
    assert measure_rounds(run, waited) == (expected,) * 3


@pytest.mark.parametrize(("compute", "overlap", "expected"), [(3, False, 3 + 4), (3, True, 3 + 2), (1, True, 4)])
def test_messages_of_diging_share_the_uplink(compute, overlap, expected, waited):
    """Y and X need 2 seconds each to leave for both neighbors. With overlap, Y leaves during the gradient."""
    run = plan_run("DIGing", {}, {"latency": 10.0, "uplink": 40, "compute": compute, "overlap": overlap})
    assert measure_rounds(run, waited)[1] == 10 + expected
