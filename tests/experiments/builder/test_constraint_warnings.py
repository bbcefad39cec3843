"""Warnings about constrained runs, each next to the behavior that it announces, and the claim `keeps_feasible`."""

from functools import partial

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from gossipsim.optim.constraints import L1
from gossipsim.testing.first_run import parts_of
from tests.covering import cover_values
from tests.helpers import config, spec
from tests.subjects import STRATEGIES, TREES

LASSO = spec("gossipsim.tasks.LassoTask", dim=12, rows=5, sparsity=4, heterogeneity=0.5)
BALL = spec("gossipsim.optim.constraints.L1", radius=2.0)
FRANK_WOLFE = spec("gossipsim.optim.FrankWolfe", constraint=BALL)
CHECKED = {
    "D2",
    "DmSGD",
    "GT-SARAH",
    "DiLoCo",
    "streaming DiLoCo",
    "streaming DiLoCo, graph",
    "MoTEF",
    "FedBuff",
    "RelaySGD",
    "AD-PSGD",
    "FedFW",
    "DstoFW",
    "SCAFFOLD",
}
PROJECTED = spec("gossipsim.optim.ProjectedSGD", constraint=BALL, lr=0.1)
SHORT_STEP = spec("gossipsim.optim.step_sizes.ShortStep", L=3.0)


def configure(strategy, optimizer=FRANK_WOLFE, steps=12, task=LASSO, **network):
    trainer = {"steps": steps, "batch_size": None, "dtype": "float64", "eval_every": None, "log_every": steps}
    document = config(task, "gossipsim.models.Vector", optimizer, trainer=trainer, nodes=5)
    document["network"] |= network
    return document | {"strategy": STRATEGIES.get(strategy, f"gossipsim.strategies.{strategy}")}


def list_warnings(document, text):
    return [warning for warning in parts_of(document).warnings() if text in warning]


@pytest.fixture
def run(tmp_path):
    return lambda document: gs.run(document, workflow=tmp_path, new=True).runs[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "optimizer"),
    [
        (name, optimizer)
        for name, optimizer in cover_values([name for name in STRATEGIES if name != "OPAPC"], [FRANK_WOLFE, PROJECTED])
        if name in CHECKED
    ],
)
def test_strategy_keeps_nodes_feasible_or_warns(name, optimizer):
    topology = "gossipsim.network.star" if name in TREES else "gossipsim.network.ring"
    document = configure(name, optimizer, topology=topology)
    keeps_feasible = parts_of(document).claims.keeps_feasible
    assert keeps_feasible is not None
    assert bool(list_warnings(document, "can be infeasible")) == (not keeps_feasible)
    assert ("feasibility" in testing.list_laws(document)) == keeps_feasible
    if keeps_feasible:
        testing.feasibility(document)


@pytest.mark.slow
@pytest.mark.parametrize(
    "document",
    [
        configure("DeFW", compression=spec("gossipsim.compression.QSGD", levels=3)),
        configure("DiLoCo", PROJECTED),
        configure("EXTRA", steps=2),
    ],
    ids=["compression", "outer momentum", "correction"],
)
def test_worst_node_shows_infeasibility(document, run):
    result = run(document)
    excess = np.abs(result.parameters()).sum(1).max() - 2
    assert result.last["feasibility_worst"] == pytest.approx(excess)
    assert excess > 1e-3
    assert any("can be infeasible" in warning for warning in result.summary["warnings"])
    with pytest.raises(testing.LawBroken, match="violates its set"):
        testing.feasibility(document)


@pytest.mark.release
@pytest.mark.parametrize("name", ["EXTRA", "AllReduce"])
def test_exact_method_solves_the_constrained_problem_or_warns(name):
    document = configure(name, spec("gossipsim.optim.ProjectedSGD", constraint=BALL, lr=0.1), 800)
    parts = parts_of(document)
    distance = np.abs(testing.rounds.trajectory(parts, 800)[-1] - parts.optimum().x.numpy()).max()
    assert bool(list_warnings(document, "stalls at a wrong point")) == (distance > 1e-4), distance


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"variant": "pairwise"}, {"variant": "away"}, {"lazy": True}])
def test_active_sets_work_only_with_all_reduce(options):
    optimizers = [
        spec("gossipsim.optim.FrankWolfe", constraint=BALL, step_size=SHORT_STEP, **own) for own in ({}, options)
    ]
    for strategy, has_effect in (("DeFW", False), ("AllReduce", True)):
        plain, variant = (testing.rounds.trajectory(parts_of(configure(strategy, own)), 25)[-1] for own in optimizers)
        assert (np.abs(plain - variant).max() > 1e-9) == has_effect
        assert bool(list_warnings(configure(strategy, optimizers[1]), "each exchange resets the active set")) == (
            not has_effect
        )


def test_refusal_of_a_line_search_names_the_short_step(run):
    optimizer = spec(
        "gossipsim.optim.FrankWolfe", constraint=BALL, step_size=spec("gossipsim.optim.step_sizes.LineSearch")
    )
    with pytest.raises(gs.ConfigError, match="use ShortStep"):
        run(configure("DeFW", optimizer))


class OwnFrankWolfe(torch.optim.Optimizer):
    lmo_based = True

    def __init__(self, params):
        super().__init__(params, {"t": 0})

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        for p in group["params"]:
            p.lerp_(L1(2.0).lmo(p.grad), 2 / (group["t"] + 2))
        group["t"] += 1


class LassoOnBall(gs.tasks.LassoTask):
    constraint = L1(2.0)


@pytest.mark.slow
def test_own_optimizer_is_measured_on_the_set_of_the_task(run):
    assert list_warnings(configure("DeFW", OwnFrankWolfe), "feasible set of OwnFrankWolfe is unknown")
    own = run(configure("DeFW", OwnFrankWolfe, task=partial(LassoOnBall, **LASSO["params"])))
    built_in = run(configure("DeFW"))
    for metric in ("suboptimality", "fw_gap", "feasibility_worst"):
        assert own.last[metric] == pytest.approx(built_in.last[metric], abs=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["loop", "stacked", "closed"])
def test_samples_and_projections_are_counted_by_every_engine(engine, run):
    document = configure("LocalThenGossip", PROJECTED)
    document["trainer"]["params"] |= {"engine": engine, "batch_size": 2}
    last = run(document).last
    assert (last["sample_gradients"], last["projections"], last["lmo_calls"]) == (5 * 12 * 2, 5 * 12, 0)


@pytest.mark.slow
def test_whole_shards_cost_their_samples(run):
    document = configure("GT-SARAH")
    document["trainer"]["params"]["batch_size"] = 2
    assert run(document).last["sample_gradients"] == 5 * (4 * 5 + 8 * 2 * 2)
