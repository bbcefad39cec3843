"""Which algorithm is faster on which network: the factors that papers explain by traffic and round trips."""

from __future__ import annotations

from typing import Any

import pytest

from gossipsim import testing
from gossipsim.experiments.builder.parts import Parts
from gossipsim.spec.config import plan
from tests.helpers import config, spec

N, ROUNDS, DIM = 16, 8, 10
ROW = 8 * DIM
NARROW = {"compute": 0, "uplink": float(ROW)}
"""A row takes a second; nothing else takes time."""
FAR = {"compute": 0, "latency": 1.0, "overlap": True}
FAST = {"compute": 1.0, "latency": 1e-4, "uplink": 1e4 * ROW}
D_PSGD = "gossipsim.strategies.LocalAndGossip"


def all_reduce(collective: str | None) -> Any:
    return spec("gossipsim.strategies.AllReduce", collective=collective)


def parts(strategy: Any, links: dict[str, Any], topology: Any = "gossipsim.network.ring") -> Parts:
    experiment = config(
        spec("gossipsim.tasks.QuadraticTask", dim=DIM, condition=4.0, heterogeneity=0.03),
        optimizer=spec("torch.optim.SGD", lr=0.2),
        nodes=N,
        topology=topology,
        strategy=strategy,
    )
    experiment["network"]["links"] = spec("gossipsim.network.Links", **links)
    return Parts(plan(experiment).runs[0])


def seconds(*args: Any, rounds: int = ROUNDS) -> float:
    """Of a round, in which every node takes a step."""
    *_, (_, mix) = testing.states(parts(*args), rounds)
    assert mix.clock is not None
    return mix.clock.now / rounds


def test_where_bandwidth_is_low_a_server_is_slower_by_half_the_number_of_nodes() -> None:
    """Lian et al., NeurIPS 2017: its links carry N rows each way, those of a node on a ring two."""
    assert seconds(all_reduce("server"), NARROW) / seconds(D_PSGD, NARROW) == N / 2


def test_where_latency_is_high_a_ring_all_reduce_is_slower_by_its_steps() -> None:
    assert seconds(all_reduce("ring"), FAR) / seconds(D_PSGD, FAR) == 2 * (N - 1)


def test_on_bandwidth_alone_a_ring_all_reduce_is_about_even() -> None:
    assert seconds(all_reduce("ring"), NARROW) / seconds(D_PSGD, NARROW) == pytest.approx((N - 1) / N)


@pytest.mark.slow
def test_on_fast_links_all_reduce_is_ahead_and_on_slow_ones_gossip_is() -> None:
    """By the seconds until the mean over the nodes of the distance to the optimum has halved five times."""

    def until_there(strategy: Any, links: dict[str, Any]) -> float:
        made = parts(strategy, links)
        optimum = made.task.optimum().x
        start = None
        for nodes, mix in testing.states(made, 200):
            distance = float((nodes.X - optimum).norm(dim=1).mean())
            start = start or distance
            if distance < start / 32:
                assert mix.clock is not None
                return mix.clock.now
        raise AssertionError(f"{strategy} is still {distance} from the optimum")

    assert until_there(all_reduce("ring"), FAST) < until_there(D_PSGD, FAST)
    assert until_there(all_reduce("ring"), FAR) > 5 * until_there(D_PSGD, FAR)
    assert until_there(all_reduce("server"), NARROW) > 3 * until_there(D_PSGD, NARROW)


@pytest.mark.slow
def test_matcha_saves_time_according_to_its_budget() -> None:
    """Wang et al., 2019: time goes by the matchings in use, here those of a torus, each node of which has four."""
    times = {}
    for budget in (1.0, 0.5):
        matcha = spec("gossipsim.network.Matcha", graph="torus", budget=budget)
        times[budget] = seconds("gossipsim.strategies.LocalThenGossip", NARROW, matcha, rounds=100)
    assert times[1.0] == 4
    assert times[0.5] / times[1.0] == pytest.approx(0.5, abs=0.06)


@pytest.mark.slow
def test_a_straggler_holds_up_everyone_but_ad_psgd() -> None:
    """Lian et al., ICML 2018. One of 16 nodes takes ten times as long: each other one takes a step more in 15."""
    slow = FAST | {"compute": spec("gossipsim.network.Stragglers", base=1.0, nodes=[3], slowdown=10)}
    for strategy, most in (("gossipsim.strategies.ADPSGD", 1.25), (D_PSGD, None), (all_reduce("ring"), None)):
        ratio = seconds(strategy, slow, rounds=40) / seconds(strategy, FAST, rounds=40)
        assert ratio < most if most else ratio == pytest.approx(10, rel=0.01)


@pytest.mark.slow
def test_ad_psgd_blocks_nobody() -> None:
    """Each node takes a step and waits for one answer; without overlap also for what others ask it."""
    links = FAR | {"compute": 1.0}
    assert seconds("gossipsim.strategies.ADPSGD", links) == 2
    assert seconds("gossipsim.strategies.ADPSGD", links | {"overlap": False}) > 2.5


def test_gradients_and_messages_overlap() -> None:
    links = {"compute": 3.0, "uplink": float(ROW)}
    assert seconds(D_PSGD, links) == 3
    assert seconds(D_PSGD, links | {"overlap": False}) == 3 + 2
    assert seconds("gossipsim.strategies.LocalThenGossip", links) == 3 + 2


@pytest.mark.parametrize(
    ("collective", "rows"),
    [(None, 2 * (N - 1)), ("all_to_all", N * (N - 1)), ("ring", 2 * (N - 1)), ("tree", 2 * (N - 1)), ("server", 2 * N)],
)
def test_collective_traffic_matches_its_claim(collective: str | None, rows: int) -> None:
    made = parts(all_reduce(collective), NARROW)
    *_, (_, mix) = testing.states(made, 3)
    assert mix.traffic.bytes_sent == 3 * rows * ROW
    assert made.claims.messages_per_exchange(N, 0) == rows
