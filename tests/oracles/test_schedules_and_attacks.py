"""Schedules, MoTEF, Teleportation, attacks and robust rules against numpy, on f_i(x) = ||x - c_i||^2 / 2."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from scipy.stats import norm, trim_mean

import gossipsim
from gossipsim import testing
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.experiments.builder.probe import probe
from gossipsim.experiments.execution.estimates import Estimator
from gossipsim.network import Schedule
from gossipsim.spec.config import ConfigError, plan
from gossipsim.testing.first_run import parts_of
from gossipsim.testing.rounds import states
from gossipsim.utils.streams import draws
from tests.covering import cover_values
from tests.helpers import spec
from tests.oracles.attacks import BAD, HONEST, LR, STEPS, TOP_2, C, N, attacked, final, method, small

EYE, ALL = np.eye(N), np.full((N, N), 1 / N)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def ring(n: int) -> np.ndarray:
    return sum(np.roll(np.eye(n), shift, 0) for shift in (-1, 0, 1)) / 3


def schedule(*phases: Any, **params: Any) -> dict[str, Any]:
    return spec("gossipsim.network.Schedule", phases=list(phases), **params)


def ran(experiment: Any) -> Any:
    return gossipsim.run(experiment, processes=1, report=False, new=True).runs[0]


PHASES = schedule([0, "ring", "Lazy"], [2, None], ["=rounds-2", "networkx.complete_graph"], gamma="=1-round/rounds")


@pytest.mark.slow
def test_phases_gamma_and_merge_with_their_planned_traffic() -> None:
    X = 0 * C
    for t, W in enumerate(np.repeat([(EYE + ring(N)) / 2, EYE, ALL], 2, axis=0)):
        X = (EYE + (1 - t / STEPS) * (W - EYE)) @ (X - LR * (X - C))
    experiment = small(
        trainer={"merge": True}, topology=PHASES, links=spec("gossipsim.network.Links", compute=0, latency=1.0)
    )
    np.testing.assert_allclose(final(experiment), X, atol=1e-14)
    run, parts = ran(experiment), parts_of(experiment)
    np.testing.assert_allclose(run.parameters(), ALL @ X, atol=1e-14)
    assert np.diff([record["messages"] for record in run.history]).tolist() == [14, 14, 0, 0, 42, 42 + 12]
    assert np.diff([record["sim_time"] for record in run.history]).tolist() == [1, 1, 0, 0, 1, 1 + 12]
    planned = Estimator(1, timed=True, jobs=1).cost(*probe(parts.run), 1)
    assert planned.bytes_sent == run.history[-1]["bytes_sent"] == 124 * 32
    assert [phase["round"] for phase in run.summary["network"]["phases"]] == [0, 2, 4]


@pytest.mark.parametrize(
    "topology",
    [
        Schedule([[0, None], [3, nx.cycle_graph(N)]]),
        Schedule([[0, None], [3, gossipsim.network.ring]]),
        Schedule([[0, "ring"]], gamma=lambda t: float(t >= 3)),
        Schedule(lambda t: "ring" if t >= 3 else None),
    ],
)
def test_python_schedules_match_configured_ones(topology: Schedule) -> None:
    assert np.array_equal(final(small(topology=topology)), final(small(topology=schedule([0, None], [3, "ring"]))))
    assert parts_of(small(topology=topology)).network.messages_within(STEPS) == 3 * 14


def test_local_steps_that_depend_on_the_number_of_rounds() -> None:
    sweep = {"grid": {"strategy.params.local_steps": ["=rounds-round"]}}
    parts = parts_of(small(method("LocalThenGossip"), {"steps": 10}) | sweep)
    assert [nodes.step for nodes, _ in states(parts, parts.rounds)] == [4, 7, 9, 10]


def top_2(X: np.ndarray) -> np.ndarray:
    return X * (abs(X) >= np.sort(abs(X))[:, [-2]])


@pytest.mark.parametrize(("name", "weight"), [("MoTEF", 0.1), ("BEER", 1.0)])
def test_motef_and_beer_match_their_recursions(name: str, weight: float) -> None:
    X = H = G = 0 * C
    V = M = -C
    for t in range(STEPS):
        X = X + (ring(N) - EYE) @ H / (2 + t) - LR * V
        H = H + top_2(X - H)
        change = weight * (X - C - M)
        V, M = V + (ring(N) - EYE) @ G / (3 + t) + change, M + change
        G = G + top_2(V - G)
    np.testing.assert_allclose(final(small(method(name, compressor=TOP_2, gamma="=1/(2+round)"))), X, atol=1e-14)


def test_teleportation_matches_its_recursion() -> None:
    Z, sent, before = np.zeros((4, 4)), 0, None
    for t, (nodes, mix) in enumerate(states(parts_of(small(method("Teleportation"))), STEPS)):
        active = np.argsort(draws(0, "participation", t).random(N))[:4]
        Z = ring(4) @ (Z - LR * (Z - C[active]))
        sent, before = sent + 8 + (t and (active != before).sum()), active
        np.testing.assert_allclose(nodes.X[active], Z, atol=1e-14)
        np.testing.assert_allclose(nodes.X.mean(0), Z.mean(0), atol=1e-14)
        assert (mix.traffic.messages, nodes.gradient_evals) == (sent, 4 * (t + 1))


FORGED = {
    "sign_flip": lambda X, i, t: -X[BAD],
    "noise": lambda X, i, t: X[BAD] + draws(0, f"attack {t}", i).normal(size=(2, 4)),
    "alie": lambda X, i, t: X[HONEST].mean(0) - norm.ppf(3 / 5) * X[HONEST].std(0, ddof=1),
    "ipm": lambda X, i, t: -2 * X[HONEST].mean(0),
    "dissensus": lambda X, i, t: X[i] - (X[HONEST] - X[i]).sum(0) / 2,
}


def clip_by_rank(R: np.ndarray, x: np.ndarray, tolerated: int, power: int) -> np.ndarray:
    r = sorted(np.linalg.norm(R - x, axis=1))[-1 - tolerated]
    return x + sum(z * (r / max(r, np.linalg.norm(z))) ** power for z in R - x) / N


RULES = {
    "DSGD": ({}, lambda R, x: R.mean(0)),
    "ClippedGossip": ({"radius": 0.1}, lambda R, x: x + sum(z * 0.1 / max(0.1, np.linalg.norm(z)) for z in R - x) / N),
    "ClippedGossip, ranked": ({"radius": "ranked", "tolerated": 2}, lambda R, x: clip_by_rank(R, x, 2, 1)),
    "ClippedGossip, adaptive": ({"radius": "adaptive"}, lambda R, x: clip_by_rank(R, x, 3, 2)),
    "TrimmedMean": ({"tolerated": 2}, lambda R, x: trim_mean(R, 0.3)),
    "Median": ({}, lambda R, x: np.median(R, axis=0)),
    "Krum": ({"tolerated": 2}, lambda R, x: min(R, key=lambda r: sum(sorted(((R - r) ** 2).sum(1))[1:4]))),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "attack"), cover_values(RULES, FORGED))
def test_robust_rules_match_numpy_under_attacks(name: str, attack: str) -> None:
    (params, rule), X = RULES[name], 0 * C
    for t in range(STEPS):
        half = X - LR * (X - C)
        for i in range(N):
            received = half.copy()
            if i in HONEST:
                received[BAD] = FORGED[attack](half, i, t)
            X[i] = rule(received, half[i])
    np.testing.assert_allclose(final(attacked(method(name, **params), attack)), X, atol=1e-13)


@pytest.mark.parametrize("name", list(RULES)[1:])
def test_robust_rules_survive_a_custom_nan_attack(name: str) -> None:
    experiment = attacked(method(name, **RULES[name][0]), lambda seen: seen.own * torch.nan)
    assert abs(final(experiment)).max() < abs(C).max()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_large_radius_is_plain_gossip(dtype: str) -> None:
    both = method("ClippedGossip", radius=1e9), method("DSGD")
    clipped, plain = (final(small(one, {"dtype": dtype}, topology="gossipsim.network.star")) for one in both)
    assert clipped.tobytes() == plain.tobytes()


def test_metrics_and_the_mean_model_cover_honest_nodes() -> None:
    run = ran(attacked(method("DSGD"), "noise"))
    X, last = run.parameters()[HONEST], run.history[-1]
    mean = X.mean(0)
    assert last["consensus"] == pytest.approx(X.var(0).sum())
    assert last["train_loss"] == pytest.approx(((mean - C[HONEST]) ** 2).sum(1).mean() / 2)
    assert last["distance"] == pytest.approx(np.linalg.norm(mean - C[HONEST].mean(0)))
    np.testing.assert_allclose(next(run.model().parameters()).detach(), mean)


@pytest.mark.slow
def test_schedules_and_attacks_obey_the_layout_and_resume_laws() -> None:
    experiment = small(
        method("ClippedGossip", radius=0.1), topology=PHASES, byzantine={"nodes": BAD, "attack": "noise"}
    )
    testing.layout(experiment, (1, 2))
    assert testing.resume(experiment) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("experiment", "message"),
    [
        (small(topology=schedule([1, "ring"])), "start at 0"),
        (small(topology=schedule([0, "ring"], [0, None])), "increasing"),
        (small(topology=schedule([0, "rign"])), "'ring'"),
        (small(topology=schedule([0, "ring"], gamma="=round/2")), "got 1.5 for round 3"),
        (small(topology=schedule([0, "ring"], gamma="=round/total")), "'total' is not known"),
        (small(method("EXTRA"), topology=schedule([0, "ring"], [4, "directed_ring"])), "not symmetric"),
        (small(method("MoTEF"), topology=PHASES), "changes from round to round"),
        (small(method("MoTEF", gamma="=round")), "got 2.0 for round 2"),
        (small(method("LocalSGD", local_steps="=round+")), "no formula"),
        (attacked(method("DSGD"), "signflip"), "did you mean 'sign_flip'"),
        (attacked(method("DSGD"), "noise", [N]), "IDs from 0 to 6"),
        (attacked(method("DSGD"), "noise", list(range(N))), "must be honest"),
        (attacked(method("SCAFFOLD"), "noise"), "does not use"),
    ],
)
def test_invalid_schedules_and_attacks_are_rejected(experiment: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        preflight(plan(experiment))


@pytest.mark.parametrize(
    ("named", "written_out"),
    [
        (method("DGD"), method("LocalAndGossip")),
        (method("DPSGD"), method("LocalAndGossip")),
        (method("LocalSGD", local_steps=2), method("FedAvg", local_steps=2)),
        (method("GTSARAH", sarah=2), method("GradientTracking", variant="diging", sarah=2)),
        (
            method("NoLoCo", local_steps=2),
            method("DiLoCo", local_steps=2, outer_momentum=0.5, nesterov=False, over="graph"),
        ),
    ],
)
def test_published_names_match_their_explicit_configurations(named: Any, written_out: Any) -> None:
    assert np.array_equal(*(final(small(one, {"batch_size": 2})) for one in (named, written_out)))


@pytest.mark.parametrize(("name", "wanted"), [("DeMuon", "Muon"), ("DeFW", "FrankWolfe"), ("NoLoCo", "RandomMatching")])
def test_a_name_without_its_other_part_warns(name: str, wanted: str) -> None:
    warnings = preflight(plan(small(method(name), topology="ring"))).warnings
    assert any(f"{wanted}, but this run has" in str(issue) for issue in warnings)
