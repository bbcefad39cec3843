"""The laws `layout` and `resume` over gloo, with one slow rank and with checkpoints between evaluations.

Over gloo, ranks wait only for their neighbors, and records travel in the background until the next evaluation. Neither
happens through shared memory, which the other laws use.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from gossipsim.trainers.algorithm.rounds import RoundRunner
from gossipsim.world import World
from tests.laws.grids import check_layout, fingerprints
from tests.subjects import STRATEGIES, experiment
from tests.world.ranks import on_gloo

FRANK_WOLFE = "logistic regression, Frank-Wolfe"
"""Its task has no known optimum. Records of the distance to one would never travel in the background."""

ALONE = (1, "loop")

DELAY = 0.005
"""Seconds per round of the slow rank, which is longer than a round of these models."""


@pytest.fixture(autouse=True)
def _use_gloo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSIPSIM_TRANSPORT", "gloo")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def slow_down(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Delays each round of one rank. The fault "slow" would also change how often records are written to disk."""
    run_round = RoundRunner.run_round

    def run_late(runner: RoundRunner) -> None:
        world = runner.nodes.world
        if world.size > 1 and world.rank == rank:
            assert world.transport.uses_network
            time.sleep(DELAY)
        run_round(runner)

    monkeypatch.setattr(RoundRunner, "run_round", run_late)


def build_experiment(strategy: str, topology: str = "ring", **trainer: Any) -> dict[str, Any]:
    """Five nodes with a record after every step."""
    return experiment(FRANK_WOLFE, strategy, topology, nodes=5, engine="loop", log_every=1, local_eval=False, **trainer)


def build_long_experiment() -> dict[str, Any]:
    """At each checkpoint, one batch of records is on its way, and the next one has begun."""
    return build_experiment("3 local steps", steps=100, eval_every=90, checkpoint_every=42)


@pytest.mark.slow
def test_layout_of_a_long_run(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_down(2, monkeypatch)
    testing.layout(build_long_experiment(), processes=(1, 4))


@pytest.mark.slow
def test_layout_of_every_strategy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ranks keep their connections, so a message that one run leaves behind would reach the next."""
    slow_down(1, monkeypatch)
    config = build_experiment("LocalThenGossip", "star", eval_every=None, checkpoint_every=4)
    config["grid"] = {"strategy": list(STRATEGIES.values())}
    assert len(check_layout(config, 3, tmp_path)) == len(STRATEGIES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "before", "after", "slow_rank"),
    [("SCAFFOLD", 2, 3, 1), ("streaming DiLoCo, graph", 3, 3, 2)],
)
def test_run_resumes_between_evaluations(
    strategy: str, before: int, after: int, slow_rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down(slow_rank, monkeypatch)
    config = build_experiment(strategy, steps=13, eval_every=12)
    assert testing.resume(config, hosted=((before, "loop"), (after, "loop"), ALONE)) == 6


@pytest.mark.slow
def test_killed_run_keeps_the_records_that_were_on_their_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    slow_down(0, monkeypatch)
    config = build_long_experiment()
    expected = fingerprints(config, 1, tmp_path / "undisturbed")
    config["faults"] = [{"fault": "kill", "node": 4, "step": 80}]
    assert gs.run(config, processes=3).failed
    (resumed,) = gs.run(config, processes=2).runs
    assert "resuming from step 42" in capsys.readouterr().out
    assert [testing.fingerprint(resumed)] == expected


@pytest.mark.slow
def test_background_record_finds_an_exchange_that_moved_the_mean(monkeypatch: pytest.MonkeyPatch) -> None:
    """The record of step 1 takes the sample of round 0, so no evaluation sees it."""

    def change_rows_under_way(_: object, nodes: Any, mix: Any) -> None:
        nodes.apply(nodes.grad())
        exchange = mix.begin(nodes.X)
        if nodes.world.rank == 1:
            nodes.X[0] *= -10
        nodes.X[:] = exchange.finish()

    monkeypatch.setattr(gs.strategies.LocalThenGossip, "round", change_rows_under_way)
    (run,) = gs.run(build_experiment("LocalThenGossip", steps=3, eval_every=None), processes=2).runs
    assert run.status == "failed"
    assert "round 0: gossip did not preserve the mean" in str(run.error)


def test_message_that_is_longer_than_expected_is_refused() -> None:
    """A buffer that was posted ahead has room for it, so gloo does not object."""

    def exchange(transport: Any) -> None:
        with World(2, transport).receive_ahead():
            if transport.rank == 0:
                transport.begin([(1, torch.ones(4))], []).wait()
                return
            with pytest.raises(ValueError, match="more than the expected 12 bytes"):
                transport.begin([], [(0, torch.zeros(3))]).wait()

    on_gloo(2, exchange)
