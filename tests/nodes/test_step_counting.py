"""The transitions of the step clock, without nodes."""

from unittest.mock import Mock

import pytest

from gossipsim.nodes.step_clock import MAX_IDLE_ROUNDS, OutOfSteps, StepClock


def run_rounds(clock, rounds):
    """Each word is a round of gradients (g), queries (q), `apply` (a), `end_step` (e) and writes to the rows (w)."""
    for calls in rounds.split():
        clock.begin_round(clock.round + 1)
        for call in calls:
            if call == "g" or (call == "q" and not clock.defer_query()):
                clock.begin_gradient()
            if call == "a":
                clock.note_apply()
            if call in "ae":
                clock.end_update(2)
        if clock.is_round_a_step(lambda calls=calls: "w" not in calls):
            clock.end_update(2)
        clock.end_round()


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    ("rounds", "steps", "warns"),
    [
        ("gaga ga", 3, False),
        ("g ga", 1, False),
        ("ge gw", 1, False),
        ("gw g qw", 3, False),
        ("w gw w", 1, False),
        ("gw ga", 2, True),
        ("g gw gw", 2, True),
    ],
)
def test_rounds_show_how_a_strategy_steps(rounds, steps, warns, resumes):
    clock = StepClock()
    for calls in rounds.split():
        run_rounds(clock, calls)
        if resumes:
            saved = clock
            clock = StepClock()
            clock.load_counters(saved.read_counters())
            clock.load_stepping(saved.read_stepping())
    assert (clock.step, clock.warning is not None) == (steps, warns)


@pytest.mark.parametrize(("rounds", "undone"), [("ga gag", 0), ("gag aga", 1)])
def test_run_ends_at_its_last_step(rounds, undone):
    clock = StepClock()
    clock.total = 2
    undo = Mock()
    clock.begin_closing = lambda: undo
    with pytest.raises(OutOfSteps):
        run_rounds(clock, rounds)
    assert (clock.step, undo.call_count) == (2, undone)


def test_query_at_the_end_of_a_round_draws_an_early_batch():
    clock = StepClock()
    clock.check_early_batch = Mock()
    clock.watcher = Mock()
    run_rounds(clock, "gaq ga ga")
    assert clock.check_early_batch.call_count == 1
    assert [call[0] for call in clock.watcher.method_calls] == ["before_oracle", "after_update"] * 3


def test_events_add_up_to_steps():
    clock = StepClock()
    clock.watcher = Mock()
    with clock.count_events(3):
        for steps in (0, 1, 2, 2):
            run_rounds(clock, "ga")
            assert clock.step == steps
    assert clock.watcher.method_calls == []


def test_only_consecutive_idle_rounds_fail():
    clock = StepClock()
    run_rounds(clock, "w ga" + " w" * (MAX_IDLE_ROUNDS - 1))
    with pytest.raises(ValueError, match="took no step"):
        run_rounds(clock, "w")
