"""`gossipsim check` without a file: what strategies and graphs claim, measured; also for a strategy of one's own."""

from __future__ import annotations

import pytest

import gossipsim
from gossipsim.spec.build import normalize_spec
from gossipsim.testing.verification.theory import (
    Outcome,
    build_subject,
    check_networks,
    check_oracles,
    check_strategy,
    list_builtin_strategies,
    parse_strategy,
)
from tests.cli.conftest import Workplace

OWN = """
from gossipsim.strategies import Claims

class Plain:
    claims = {"exact": False, "exact_lmo": False}
    def init(self, nodes, mix):
        pass
    def round(self, nodes, mix):
        nodes.apply(nodes.grad())
        nodes.X[:] = mix(nodes.X)

class Boasting(Plain):
    claims = {"exact": True}

class WrongRate(Plain):
    claims = Claims(exact=False, exact_lmo=False, characteristic=lambda w, a: (1, -w * (1 - a / 2)))

class TwiceTheTraffic(Plain):
    def round(self, nodes, mix):
        super().round(nodes, mix)
        nodes.X[:] = mix(nodes.X)
"""


def _gates(outcomes: list[Outcome]) -> dict[str, bool | None]:
    return {outcome.gate: outcome.passed for outcome in outcomes}


@pytest.mark.slow
def test_graphs_match_their_spectra_and_oracles_need_tracking() -> None:
    gates = _gates([*check_networks(), *check_oracles()])
    assert len(gates) >= 9
    assert all(gates.values())


@pytest.mark.slow
def test_strategy_that_needs_a_tree_passes() -> None:
    gates = _gates(list(check_strategy(build_subject(parse_strategy("RelaySGD")))))
    assert len(gates) >= 4
    assert all(gates.values())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["OPAPC", "FedFW"])
def test_builtin_strategy_passes(name: str) -> None:
    specs = {normalize_spec(spec)["class"]: spec for spec in list_builtin_strategies()}
    outcomes = list(check_strategy(build_subject(specs[f"gossipsim.strategies.{name}"])))
    assert [outcome for outcome in outcomes if outcome.passed is False] == []


@pytest.mark.slow
@pytest.mark.parametrize(("mu", "is_plain"), [(0.0, True), (0.5, False)])
def test_one_node_is_compared_with_a_plain_loop_unless_a_proximal_term_pulls_it(mu: float, is_plain: bool) -> None:
    strategy = {"class": "gossipsim.strategies.FedProx", "params": {"mu": mu, "local_steps": 2}}
    first = next(check_strategy(build_subject(strategy)))
    assert first.passed is not False
    assert (first.gate == "law: one node is a plain PyTorch loop") == is_plain


def test_every_builtin_strategy_is_checked() -> None:
    checked = {normalize_spec(spec)["class"] for spec in list_builtin_strategies()}
    ours = {f"gossipsim.strategies.{name}" for name in gossipsim.strategies.__all__ if _is_strategy(name)}
    assert ours - checked == {"gossipsim.strategies.CECA"}  # it has a graph of its own
    assert len(checked) >= 20


def _is_strategy(name: str) -> bool:
    return name != "Strategy" and hasattr(getattr(gossipsim.strategies, name), "round")


@pytest.mark.slow
def test_user_strategy_is_checked_against_its_claims(place: Workplace, monkeypatch: pytest.MonkeyPatch) -> None:
    place.write("own.py", OWN)
    monkeypatch.chdir(place.folder)
    found = {
        name: _gates(list(check_strategy(build_subject(f"own.{name}")))) for name in ("Plain", "Boasting", "WrongRate")
    }
    assert all(found["Plain"].values())
    assert [gate for gate, passed in found["Boasting"].items() if passed is False] == ["distance from the optimum, SGD"]
    broken = [gate for gate, passed in found["WrongRate"].items() if passed is False]
    assert "rate per round, eta h = 0.3" in broken
    assert "its recursion in every eigenspace of W" in broken


@pytest.mark.release
def test_check_prints_gates_and_laws(place: Workplace) -> None:
    place.write("own.py", OWN)
    outcome = place.call("check", "--strategy", "own.TwiceTheTraffic")
    assert outcome.code == 1, outcome.out + outcome.err
    lines = outcome.out.splitlines()
    assert [line.split()[0] for line in lines if "law: layout" in line] == ["PASS"]
    (traffic,) = [line for line in lines if "law: traffic" in line]
    assert traffic.startswith("FAIL")
    assert "the claim is" in traffic
    assert any(line.endswith("s") and "gates passed in" in line for line in lines)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--strategy", "own.Nowhere"], "no module 'own'"),
        (["--strategy", "EXTRAA"], "did you mean 'EXTRA'?"),
        (["--strategy", '{"params": {}}'], "expected a class path"),
        (["--strategy", '{"class": '], "invalid JSON"),
        (["c.json", "--strategy", "EXTRA"], "mutually exclusive"),
    ],
)
def test_check_refuses_bad_usage(arguments: list[str], message: str, place: Workplace) -> None:
    place.write("c.json", {"name": "x"})
    outcome = place.call("check", *arguments)
    assert outcome.code == 2
    assert message in outcome.err
    assert not outcome.out
