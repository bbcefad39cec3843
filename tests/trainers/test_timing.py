"""Seconds and real bytes, with a clock and a meter that the test advances."""

from types import SimpleNamespace

import pytest

from gossipsim.trainers import SupervisedTrainer, timing
from gossipsim.trainers.monitoring_plan import MonitoringPlan
from gossipsim.trainers.real_traffic import RECORD_BYTES, RealTraffic
from gossipsim.trainers.record_schedule import EvaluationCost
from gossipsim.world import World
from gossipsim.world.transport import Meter


def plan_monitoring(**options):
    trainer = SupervisedTrainer(**options)
    return MonitoringPlan(trainer, nodes=2, epoch_length=5, parameters=1, round_steps=10, mean_bytes=8)


@pytest.mark.parametrize(
    ("options", "causes", "remedy"),
    [
        ({}, "399 evaluations", 'set eval_every=80 and monitor="light"'),
        ({"monitor": "light"}, "399 evaluations", "set eval_every=80"),
        ({"eval_every": 200}, "1 evaluation and 78 records", 'set monitor="light"'),  # the multiples of 8 or 10
        ({"monitor": "light", "eval_every": "log"}, "23 evaluations", "set eval_every=80"),
        ({"monitor": "light", "steps": None, "epochs": 80}, "39 evaluations", "set eval_every=16"),
        ({"monitor": "light", "eval_every": None, "log": {"nodes": 8}}, "49 records", "remove nodes from log"),
    ],
)
def test_advice_names_causes_and_remedy(options, causes, remedy):
    advice = plan_monitoring(**{"steps": 400} | options).advise(40 * 8).replace("trainer.params.", "")
    assert advice == f"all models are averaged for {causes} during the run; {remedy}"


def test_advice_ends_when_it_is_followed():
    assert plan_monitoring(steps=400, eval_every=80, monitor="light").advise(40 * 8) is None


def test_meter_restores_its_account_after_an_error():
    meter = Meter()
    with meter.charge("algorithm"):
        with pytest.raises(KeyError), meter.charge("monitoring"):
            raise KeyError
        meter.add(3, over_network=False)
    meter.add(5, over_network=False)
    assert meter.sent == {"algorithm": 3, "monitoring": 5}


def test_traffic_adds_ranks_and_resumed_bytes_but_not_earlier_runs():
    meter = Meter()
    meter.add(1000, over_network=True)
    two_equal_ranks = SimpleNamespace(
        size=2, transport=SimpleNamespace(meter=meter), all_gather=lambda row, n: row.repeat(n, 1)
    )
    traffic = RealTraffic(two_equal_ranks)
    traffic.plan = plan_monitoring(steps=20)
    traffic.resume({"algorithm_bytes": 7})
    meter.add(30, over_network=True, account="algorithm")
    with traffic.count_record_bytes():
        meter.add(10, over_network=True)
        meter.add(1, over_network=False)
    totals = traffic.sum_over_ranks()
    assert list(totals.values()) == [67, 22, 60, 20, 20]
    assert traffic.advise(totals, 10) is None
    assert "30% of the bytes" in traffic.advise(totals | {RECORD_BYTES: 24}, 10)
    assert traffic.advise(totals | {RECORD_BYTES: 24}, 10) is None


@pytest.mark.parametrize(("rounds", "total", "notes"), [(9, 99, 0), (10, 99, 1), (9, 20, 1)])
def test_timer_leaves_out_the_start_and_pauses_and_advises_after_ten_rounds(monkeypatch, rounds, total, notes):
    times = iter([100, 102, 105, 155, 159, 160, 170, 171])
    monkeypatch.setattr(timing, "perf_counter", lambda: next(times))
    nodes = SimpleNamespace(
        step=0, engine_choice="fast", world=World(1), step_clock=SimpleNamespace(step=20, total=total)
    )
    traffic = RealTraffic(nodes.world)
    traffic.plan = plan_monitoring(steps=20)
    messages = []
    timer = timing.RunTimer(nodes, SimpleNamespace(round=rounds), traffic, EvaluationCost("log"), messages.append)
    timer.begin_evaluation()
    assert timer.end_evaluation(None) == {
        "step": 0,
        "train_seconds": 0,
        "eval_seconds": 2,
        "engine": "fast",
        "device": "cpu",
    }
    with timer.pause():
        nodes.step = 20
    timer.begin_evaluation()
    assert timer.end_evaluation(0.5) == {"step": 20, "train_seconds": 7, "eval_seconds": 3, "sim_time": 0.5}
    nodes.engine_choice = "loop"
    traffic.resume({"network_monitoring_bytes": 8, RECORD_BYTES: 8})
    timer.begin_evaluation()
    assert timer.end_evaluation(None)["engine"] == "loop"
    assert len(messages) == notes
