"""Gaps are ranked if the recorded sets are equal, whatever the optimizers call their arguments."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.nodes.oracles import Oracles
from gossipsim.optim.constraints import L1, L2, Box, KSparsePolytope, Linf, SpectralBall
from gossipsim.results.run_metrics import resolve_metric
from gossipsim.trainers.set_summary import describe_sets
from tests.helpers import config, spec
from tests.results.in_memory import make_run

GAP = resolve_metric("fw_gap")


class Cube:
    def __init__(self, tau, calls=0):
        self.tau = tau
        self.calls = calls

    def lmo(self, g):
        return -self.tau * g.sign()


class CountingCube(Cube):
    def lmo(self, g):
        self.calls += 1
        return super().lmo(g)


class Undeclared(torch.optim.Optimizer):
    def __init__(self, params, tau):
        super().__init__(params, {})
        self.ball = L1(tau)

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.lerp_(self.ball.lmo(p.grad), 0.05)


class Declared(Undeclared):
    def constraints(self):
        return [(p, self.ball) for p in self.param_groups[0]["params"]]


def record_run(feasible_set, **fields):
    model = torch.nn.Linear(2, 3, bias=False)
    oracles = Oracles(SimpleNamespace(constraint=feasible_set), model, None)
    record = describe_sets(oracles, [model.weight], {})
    return make_run({"fw_gap": 1.0}, summary={"feasible_sets": record}, **fields)


@pytest.mark.parametrize(
    ("first", "second", "are_equal"),
    [
        (L1(5), L1(5.0), True),
        (L1(5), L1(5.00001), False),
        (L1(5), L2(5), False),
        (L2("auto*2"), L2(2), True),  # the initial norm is sqrt(6 / (3 * 2))
        (Box(0, np.ones((3, 2))), Box(0.0, [[1, 1]] * 3), True),
        (KSparsePolytope(1, k=1), KSparsePolytope(1, k=2), False),
        (SpectralBall(1), SpectralBall(1, method="exact_fast"), True),
        (Cube(2), Cube(2.0, calls=7), True),
        (Cube(2), Cube(0.01), False),
        (Cube(2), Linf(2), True),
        (Cube(2), L1(2), False),
    ],
)
def test_sets_are_identified_by_content(first, second, are_equal):
    assert GAP.is_comparable([record_run(first), record_run(second, optimizer="other")]) == are_equal


def test_oracle_with_effects_is_not_measured():
    cube = CountingCube(2)
    assert record_run(cube).summary["feasible_sets"] is None
    assert cube.calls == 0


@pytest.mark.parametrize("least_cost", [1.0, -1.0])
def test_oracle_gets_negative_costs_only_if_the_gap_had_some(least_cost):
    def lmo(g):
        if g.min() < 0 < least_cost:
            raise ValueError("negative costs")
        return -g.sign()

    model = torch.nn.Linear(2, 3, bias=False)
    oracles = Oracles(SimpleNamespace(constraint=SimpleNamespace(lmo=lmo)), model, None)
    oracles.compute_gap(torch.zeros(6), least_cost + torch.arange(6))
    record = describe_sets(oracles, [model.weight], {})
    assert len(record["support"][0]) == (4 if least_cost < 0 else 2)
    run = make_run({"fw_gap": 1.0}, summary={"feasible_sets": record}, optimizer="other")
    assert GAP.is_comparable([run, record_run(Linf(1))])


@pytest.mark.parametrize(("argument", "are_equal"), [("lr", True), ("tau", False)])
def test_inexact_oracle_is_one_set_for_all_rates(argument, are_equal):
    model = torch.nn.Linear(2, 3, bias=False)
    runs = []
    for value in (0.99, 1.0):
        optimizer = SimpleNamespace(constraints=[(model.weight, Cube(value))].copy)
        given = spec("mine.Own", **{argument: value})
        record = describe_sets(Oracles(None, model, optimizer), [model.weight], {}, given)
        runs.append(make_run({"fw_gap": 1.0}, summary={"feasible_sets": record}, optimizer=str(value)))
    assert GAP.is_comparable(runs) == are_equal


@pytest.mark.slow
@pytest.mark.parametrize("own", [{"callbacks": [lambda run: {"fw_gap": 0.0}]}, {"metrics": {"fw_gap": lambda x: 0.0}}])
def test_own_gap_gets_no_warning(own, tmp_path, monkeypatch, recwarn):
    monkeypatch.chdir(tmp_path)
    results = gs.minimize(lambda x: x @ x, torch.ones(2), lr=0.5, steps=2, rank_by="fw_gap", **own)
    assert results.runs[0].last["fw_gap"] == 0
    assert not any("no fw_gap" in str(warning.message) for warning in recwarn)


def test_specs_decide_if_a_complete_run_has_no_record():
    runs = [record_run(L1(1)), record_run(L1(2), optimizer="other")]
    earlier = make_run({"fw_gap": 1.0}, seed=1)
    assert GAP.is_comparable([*runs, earlier])
    assert not GAP.is_comparable([*runs, replace(earlier, status="interrupted")])


def test_each_seed_may_have_its_own_set():
    runs = [record_run(L1(1 + seed), seed=seed, optimizer=name) for name in "ab" for seed in (0, 1)]
    assert GAP.is_comparable(runs)
    assert not GAP.is_comparable([runs[0], runs[3]])
    assert not GAP.is_comparable([*runs, record_run(L1(2), optimizer="c")])


@pytest.mark.slow
def test_own_optimizer_is_ranked_or_named(tmp_path):
    study = config(optimizer=spec("FrankWolfe", constraint=spec("L1", radius=5)), rank_by="fw_gap")
    study["strategy"] = "LocalThenGossip"
    for name, tau in [("Declared", 5.0), ("Undeclared", 5), ("Declared", 0.01)]:
        study["tasks"][0]["optimizers"].append(spec(f"{__name__}.{name}", tau=tau))
    with pytest.warns(gs.ExperimentWarning, match=r"Undeclared will have no fw_gap.*constraints\(\)"):
        results = gs.run(study | {"workflow": str(tmp_path)})
    assert not GAP.is_comparable(results.runs[1:])
    table = replace(results, runs=results.runs[:3]).to_markdown(metrics=["fw_gap"])
    assert "**" in table
    assert "Undeclared(tau=5) declares no feasible set" in table
