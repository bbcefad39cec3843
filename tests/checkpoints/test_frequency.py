"""When a checkpoint is due."""

from __future__ import annotations

import time

import pytest

from gossipsim.trainers.checkpoints import CheckpointFrequency


@pytest.mark.parametrize("every", [0, -1, True, 1.5, "60", "s", "0s", "-1s", "1d", "", "10 steps", None, [1]])
def test_frequency_rejects_invalid_values(every: object) -> None:
    with pytest.raises(ValueError, match='checkpoint_every must be a number of steps >= 1, a time such as "60s"'):
        CheckpointFrequency.of(every)  # type: ignore[arg-type]


def test_step_checkpoints_are_due_at_first_round_after_each_multiple() -> None:
    frequency, saved = CheckpointFrequency.of(10), []
    for step in range(3, 60, 4):  # rounds of 4 local steps
        if frequency.is_due_by_step(step):
            saved.append(step)
            frequency.record_save(step, 0.0)
    assert saved == [11, 23, 31, 43, 51]
    assert not frequency.is_due_by_clock()


def test_timed_checkpoints_wait_for_the_interval_and_amortize_their_cost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    frequency = CheckpointFrequency(seconds=30.0)
    frequency.record_save(0, seconds=0.0)
    assert not frequency.is_due_by_clock()
    now += 30.0
    assert frequency.is_due_by_clock()
    assert not frequency.is_due_by_step(10**6)
    frequency.record_save(5, seconds=2.0)
    now += 59.0
    assert not frequency.is_due_by_clock()
    now += 1.0
    assert frequency.is_due_by_clock()
