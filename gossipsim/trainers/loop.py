"""The training loop: rounds of a strategy, with callbacks, records and checkpoints in between.

    round:   step, step, ..., step, exchange    the strategy
                 ^     ^                    ^   callbacks, then the records that are due
                                            ^   a checkpoint, if one is due

A strategy owns its round, so the steps within a round reach the loop through the hooks of the step clock. Every process
runs the same loop on its own nodes. One node on one process is ordinary supervised training.

The loop reads no option of the trainer. An option that acts after a step or an evaluation is a callback
(run_callbacks.py). An option that changes when records are written belongs to the schedule (record_schedule.py).

Between machines, all ranks wait for each other at evaluations and checkpoints, and in these cases:

- fields of `steps.jsonl` that run the model, such as `suboptimality`, and `consensus` and snapshots on GPUs;
- a callback with `on_step`, since rank 0 decides after each step whether it has stopped the run;
- each round of `local_epochs`, if a sampler can draw other samples in each pass;
- a user's `augment`, about every 32 to 256 steps, if `auto` has selected the engine `fast`. The ranks compare the
  shapes of the coming batches. If a callback changes these shapes, the last bits can depend on the number of processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from gossipsim.nodes.step_clock import OutOfSteps
from gossipsim.trainers.algorithm.rounds import RoundRunner

if TYPE_CHECKING:
    from gossipsim.trainers.outside_state import StateWatch
    from gossipsim.trainers.record_schedule import RecordSchedule
    from gossipsim.trainers.record_writer import RecordWriter
    from gossipsim.trainers.run_callbacks import RunCallbacks


class TrainingLoop:
    """Drives the rounds of one run. Its methods are collective. Bytes count as monitoring unless the strategy runs.

    `_follow_steps` installs the hooks of the step clock. They run inside the strategy's round.

    Attributes:
        finished_step: The last step whose callbacks have run and whose records are written.
    """

    def __init__(
        self,
        runner: RoundRunner,
        callbacks: RunCallbacks,
        schedule: RecordSchedule,
        writer: RecordWriter,
        state_watch: StateWatch,
    ) -> None:
        self.runner = runner
        self._callbacks = callbacks
        self._schedule = schedule
        self._writer = writer
        self._state_watch = state_watch
        self._round_ends = writer.round_ends
        self._clock = runner.nodes.step_clock
        self._supervisor = runner.nodes.supervisor
        self._trace_watch = runner.nodes.trace_watch
        self._meter = runner.nodes.world.transport.meter
        self.finished_step = 0

    def start(self) -> None:
        """Records step 0. A resumed run skips this."""
        self.runner.mix.catch_up()  # idle nodes may still hold an old model
        self._callbacks.on_start()
        self._supervisor.check_changes()
        self._writer.write_start()

    def train(self, after_round: Callable[[], bool]) -> bool:
        """Runs the remaining rounds. Returns False if the run was interrupted.

        Args:
            after_round: Saves a checkpoint if one is due, and returns whether to interrupt the run.

        Raises:
            Diverged: The run has diverged and must stop.
        """
        clock = self._clock
        charge_algorithm = self._meter.charge("algorithm")
        self._state_watch.begin_step()
        if self._trace_watch.is_watched:
            self._trace_watch.last_step = clock.total
        with self._follow_steps():
            while clock.step < clock.total:  # a callback may lower the total
                try:
                    with charge_algorithm:
                        self.runner.run_round()
                except OutOfSteps:  # the last round is cut off, without its exchange
                    self._finish_step()
                    break
                if self.finished_step < clock.step:
                    self._finish_step()
                else:  # the round had no step, or ended with a gradient that made its last step look like an inner one
                    self._supervisor.check_changes()
                    self._writer.write_round_end()
                if clock.step < clock.total and after_round():
                    return False
        self._supervisor.check_traces()
        return True

    def _finish_step(self) -> None:
        """Runs the callbacks and writes the records that are due, once per step."""
        clock = self._clock
        if self.finished_step == clock.step:
            return
        self.finished_step = clock.step
        self._state_watch.end_step()
        self._round_ends.release()  # this step proves that the previous one did not end its round
        self._callbacks.on_step()
        self._write_due_records()
        self._state_watch.begin_step()

    def _write_due_records(self) -> None:
        clock = self._clock
        repeats = self._round_ends.owes_evaluation and not clock.is_within_round
        due = self._schedule.find_due(clock.step, clock.total, repeats_evaluation=repeats)
        if due is None:
            return
        if due.evaluation and self._round_ends.postpone_evaluation():
            due = self._schedule.drop_evaluation(due, clock.step)
        if due.evaluation and self._trace_watch.is_watched:
            self._supervisor.check_traces()
        if due.fields or due.needs_rows:
            self._supervisor.check_changes()
            self._writer.write(due)

    @contextmanager
    def _follow_steps(self) -> Iterator[None]:
        nodes = self.runner.nodes
        self._clock.between_steps = self._between_steps
        self._clock.begin_closing = self._begin_closing
        nodes.keeps_loss = self._needs_loss
        try:
            yield
        finally:
            self._state_watch.close()
            self._round_ends.release()
            self._clock.detach()
            del nodes.keeps_loss  # the reference cycle would keep all rows in memory

    def _between_steps(self) -> None:
        """Finishes a step when the strategy starts the next one."""
        if self.finished_step == self._clock.step:  # this step was finished with the previous round
            return
        if self._callbacks.merges_now():  # absent nodes would undo a merge within a round, so `train` does it
            return
        with self._meter.charge("monitoring"):
            self._finish_step()

    def _begin_closing(self) -> Callable[[], None]:
        """Lets the last round continue. Returns a function that restores the rows if it takes an extra step."""
        with self._meter.charge("monitoring"):
            self._writer.keep_batch_loss()
        self.runner.mix.catch_up()
        X = self.runner.nodes.X
        rows = X.clone()

        def restore_rows() -> None:
            X[:] = rows

        return restore_rows

    def _needs_loss(self, step: int) -> bool:
        """Whether the loss of the next step may be recorded. Reading a loss forces a GPU sync."""
        if self._callbacks.of_user or self._round_ends.owes_evaluation:  # any step may end the run, or the round
            return True
        return self._schedule.needs_loss(step, self._clock.total)
