"""Evaluations within a round.

Between two exchanges, nothing was sent for the averaged model, and the nodes' own models have drifted
for an arbitrary number of steps. So the evaluations of epochs and of "auto" are postponed to the end of their round.

A number or "log" as `eval_every` places them exactly. Those within a round get the mark `within_round`. Targets,
early stopping, the best model and ReduceLROnPlateau ignore them. With one of these, the evaluation is repeated at the
end of its round.

A round may end with a gradient, and the trainer records before that gradient. Such a step only looks like one within
the round. Marked records are therefore held back until the round has shown whether another step follows.
"""

from __future__ import annotations

from typing import Any

from gossipsim.nodes import Nodes
from gossipsim.nodes.rows_mark import RowsMark
from gossipsim.results.metrics import WITHIN_ROUND
from gossipsim.trainers.recorder import Recorder


class RoundEnds:
    """Writes the records of evaluations, and keeps track of those within rounds. Its methods are collective.

    Args:
        waits: Whether an evaluation within a round is postponed to its end.
        repeats: Whether one that is not postponed is repeated there.
        has_local_steps: Whether the strategy is known to take several steps per round.

    Attributes:
        owes_evaluation: Whether the current round must end with an evaluation.
        postponed_step: The first step of the current round whose evaluation has been postponed, or None.
    """

    def __init__(self, nodes: Nodes, recorder: Recorder, *, waits: bool, repeats: bool, has_local_steps: bool) -> None:
        self._nodes = nodes
        self._recorder = recorder
        self._waits = waits
        self._repeats = repeats
        self._has_local_steps = has_local_steps
        self.owes_evaluation = False
        self.postponed_step: int | None = None
        self._held: list[tuple[str, dict[str, Any]]] = []
        self._evaluated_rows: RowsMark | None = None  # None unless records are held back

    def postpone_evaluation(self) -> bool:
        """Call it if an evaluation is due. Returns whether it waits for the end of the round."""
        clock = self._nodes.step_clock
        if not (self._waits and clock.is_within_round and clock.step < clock.total):
            return False
        # With no more steps than rounds, this is the round's only step, and a gradient has followed it.
        if not self._has_local_steps and clock.step <= clock.round + 1:
            return False
        self.owes_evaluation = True
        self.postponed_step = self.postponed_step or clock.step
        return True

    def begin_evaluation(self, *, is_marked: bool) -> None:
        """Call it before the records of an evaluation are written."""
        self.release()
        self.postponed_step = None
        self.owes_evaluation = is_marked and self._repeats
        if is_marked:
            self._evaluated_rows = RowsMark(self._nodes)

    def write(self, name: str, record: dict[str, Any]) -> None:
        """Like `Recorder.write`."""
        if self._evaluated_rows is None:
            self._recorder.write(name, record)
        else:
            self._held.append((name, record))

    def rewrite_evaluation(self, record: dict[str, Any]) -> None:
        """Call it after a change of the record that has just been passed to :meth:`write`."""
        if self._evaluated_rows is None and self._nodes.world.rank == 0:  # otherwise it has not been written
            self._recorder.amend(record)

    def release(self) -> None:
        """Writes the records that are held back. Call it after a further step, and when the run ends."""
        held = self._held
        self._held = []
        self._evaluated_rows = None
        for name, record in held:
            self._recorder.write(name, record)

    def end_round(self) -> None:
        """Call it if a round has ended without a further step since the trainer has recorded."""
        if self._evaluated_rows is None:
            return
        if self.owes_evaluation:  # the repetition has the same step, and takes their place
            self._held = []
        elif not self._evaluated_rows.has_change():  # the evaluation has seen the result of the round
            for _, record in self._held:
                record.pop(WITHIN_ROUND, None)
        self.release()
