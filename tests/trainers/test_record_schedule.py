"""Which records a step has. Nothing is trained here."""

import pytest

from gossipsim.trainers import SupervisedTrainer
from gossipsim.trainers.record_schedule import (
    LOG_SPACED,
    ONLY_AT_ENDS,
    Due,
    EvaluationCost,
    RecordSchedule,
    Snapshots,
    is_recording_off,
    resolve_evaluation_interval,
)

LOSS = {"batch_loss"}
BOTH = {"batch_loss", "consensus"}


@pytest.mark.parametrize("steps", [range(1, 12), range(11, 0, -1)])
def test_each_record_follows_its_own_period_in_any_order_of_calls(steps):
    schedule = RecordSchedule({"batch_loss": 3, "consensus": 6}, 4, Snapshots(5, 8))
    expected = {
        3: Due(LOSS, evaluation=False, snapshot=False, is_last=False),
        4: Due(set(), evaluation=True, snapshot=False, is_last=False),
        5: Due(set(), evaluation=False, snapshot=True, is_last=False),
        6: Due(BOTH, evaluation=False, snapshot=False, is_last=False),
        8: Due(set(), evaluation=True, snapshot=True, is_last=False),
        9: Due(LOSS, evaluation=False, snapshot=False, is_last=False),
        10: Due(set(), evaluation=False, snapshot=True, is_last=False),
        11: Due(BOTH, evaluation=True, snapshot=True, is_last=True),
    }
    for step in steps:
        assert schedule.needs_loss(step, 11) == (step in (3, 4, 6, 8, 9, 11))
        assert schedule.logs(step, 11) == (step in (3, 6, 9, 11))
        assert schedule.find_due(step, 11) == expected.get(step)
    assert [step for step, due in expected.items() if not due.needs_rows] == [3, 9]


def test_an_early_stop_or_a_repetition_interrupts_the_quiet_steps():
    schedule = RecordSchedule({"batch_loss": 50}, None, Snapshots(0, 0))
    assert schedule.find_due(1, 100) is None
    assert schedule.find_due(2, 100, repeats_evaluation=True) == (set(), True, False, False)
    assert schedule.needs_loss(3, total=3)
    assert schedule.find_due(3, total=3) == (LOSS, True, False, True)


def test_evaluation_fields_need_both_a_record_and_an_evaluation():
    schedule = RecordSchedule({"batch_loss": 2, "consensus": 1}, 3, Snapshots(0, 0), frozenset({"consensus"}))
    assert [schedule.find_due(step, 7).fields for step in (2, 3, 6, 7)] == [LOSS, set(), BOTH, BOTH]
    assert SupervisedTrainer(monitor="light", log={"distance": 2}).list_evaluation_fields() == {
        "consensus",
        "suboptimality",
    }


@pytest.mark.parametrize(("period", "evaluation", "is_off"), [(50, 50, True), (49, 50, False), (50, 49, False)])
def test_recording_is_off_only_without_any_inner_record(period, evaluation, is_off):
    assert is_recording_off({"batch_loss": period}, evaluation, 50) == is_off


def test_rules_for_evaluations_become_intervals():
    assert [resolve_evaluation_interval(rule, 16) for rule in ("log", 7, None)] == [1, 7, None]
    assert resolve_evaluation_interval("log", 1000) == 1000 // 28
    assert resolve_evaluation_interval("auto", 1000) == 50
    assert SupervisedTrainer(epochs=9, eval_every=2).evaluation_length(7) == 14
    assert SupervisedTrainer(eval_every="log").evaluation_length(7) == LOG_SPACED


@pytest.mark.parametrize(
    ("nodes", "options", "expected"),
    [
        (256, {}, (8, 12)),
        (257, {}, (0, 0)),
        (257, {"log": {"nodes": 7}}, (7, 0)),
        (2, {"monitor": "light"}, (ONLY_AT_ENDS, 12)),
        (2, {"log_every": 800, "eval_every": None}, (ONLY_AT_ENDS, 0)),
        (2, {"eval_every": "log"}, (8, LOG_SPACED)),
    ],
)
def test_snapshots_are_thinned_to_at_most_a_hundred(nodes, options, expected):
    assert SupervisedTrainer(**{"steps": 800, "eval_every": 3} | options).snapshots(nodes, 1) == Snapshots(*expected)


@pytest.mark.parametrize(
    ("parameters", "options", "every"),
    [(10**6, {}, 2), (10**6 + 1, {}, 16), (10**7, {"steps": 6400}, 64), (10**7, {"log": {"nodes": 2}}, 2)],
)
def test_large_models_have_fewer_snapshots_unless_they_are_requested(parameters, options, every):
    trainer = SupervisedTrainer(**{"steps": 50, "eval_every": 25} | options)
    assert trainer.snapshots(4, 1, parameters=parameters).every == every


def test_snapshots_are_a_subset_if_their_periods_are_multiples():
    assert Snapshots(8, 0).is_subset_of(Snapshots(4, 0))
    assert not Snapshots(4, 0).is_subset_of(Snapshots(8, 0))
    assert not Snapshots(4, 3).is_subset_of(Snapshots(4, 0))


@pytest.mark.parametrize(
    ("rule", "training", "evaluating", "total", "note"),
    [
        (None, 1, 3, 1000, '75% of the time; set "eval_every": "auto" for about 20 of them instead of 100'),
        (None, 1, 3, 400, "raise trainer.params.eval_every"),
        (None, 0.5, 1.5, 115, "raise trainer.params.eval_every"),
        (None, 0.5, 1.5, 114, None),
        (None, 0.4, 1.5, 1000, None),
        (None, 3, 3, 1000, None),
        ("log", 1, 3, 1000, None),
    ],
)
def test_costly_evaluations_of_a_long_run_get_one_note(rule, training, evaluating, total, note):
    cost = EvaluationCost(rule)
    assert cost.advise({"step": 5, "train_seconds": 1, "eval_seconds": 9}, total) is None
    timing = {"step": 15, "train_seconds": 1 + training, "eval_seconds": 9 + evaluating}
    if note is not None:
        assert note in cost.advise(timing, total)
    assert cost.advise(timing, total) is None
