"""After which rounds a run is saved, and what happens if it cannot be."""

from types import SimpleNamespace

import pytest

from gossipsim.trainers import checkpointing, polls
from gossipsim.trainers.algorithm.attributes import PartState
from gossipsim.trainers.checkpointing import Checkpointing
from gossipsim.trainers.part_states import UserParts
from gossipsim.world.transport import SingleProcessTransport
from tests.trainers.runs import build_run


def play(every, error=None, **options):
    """Pretends rounds of 3 steps in a run of 15. Returns whether each saved step is durable, and the notes."""
    saved = {}
    messages = []

    def write(checkpoint, durable):
        saved[checkpoint.step] = durable

    def read_state():
        if error is not None:
            raise error
        return {"parts": {"processes": 1}}, run.nodes.node_states()

    run = build_run({"steps": 15})
    run.read_state = read_state
    run.parts = UserParts(run.nodes, PartState(None), [], [])
    checkpoints = Checkpointing(SimpleNamespace(write=write, names=list), every, messages.append, **options)
    run.recorder.clear = lambda: None
    checkpoints.resume(run)
    for step in (3, 6, 9, 12):
        run.nodes.step_clock.step = step
        run.mix.round += 1
        assert not checkpoints.after_round(run)
    return saved, [message["note"] for message in messages if "note" in message]


@pytest.mark.parametrize(
    ("every", "options", "expected"),
    [
        (7, {}, {9: True, 12: False}),
        (6, {}, {6: True, 12: True}),
        (7, {"light": True}, {9: True}),
        (7, {"keeps_last": False}, {9: True}),
        (None, {}, {}),
    ],
)
def test_due_states_and_the_state_before_the_last_round_are_saved(every, options, expected):
    assert play(every, **options) == (expected, [])


@pytest.mark.parametrize(("small", "speed", "is_saved"), [(480, 1e-3, True), (479, 1e-3, False), (479, 1e15, True)])
def test_a_large_last_state_is_saved_only_if_that_is_quick(monkeypatch, small, speed, is_saved):
    """The estimate is three rows of 5 doubles for each of 4 nodes: 480 bytes."""
    monkeypatch.setattr(checkpointing, "SMALL_STATE_BYTES", small)
    monkeypatch.setattr(checkpointing, "DISK_BYTES_PER_SECOND", speed)
    saved, _ = play("1h")
    assert (12 in saved) == is_saved


@pytest.mark.slow
def test_errors_matter_only_for_due_checkpoints():
    assert play("1h", KeyError()) == ({}, [])
    with pytest.raises(KeyError):
        play(3, KeyError())


@pytest.mark.parametrize(
    ("per_second", "light", "rounds"),
    [(1, False, 1), (50, False, 10), (5000, False, 200), (4, True, 8), (50, True, 25)],
)
def test_polls_follow_the_speed_of_the_rounds(monkeypatch, per_second, light, rounds):
    monkeypatch.setattr(polls, "time", SimpleNamespace(monotonic=lambda: now))
    now = 10
    of_run = polls.Polls(SingleProcessTransport(), 7, light=light)
    now = 12
    assert of_run.ask(7 + 2 * per_second, is_due=False) == polls.Answer(rounds=rounds)
