"""Counts the steps and rounds of a run. The trainer, `Decentralized` and trial rounds all follow this clock.

A strategy does not announce its steps, so the clock infers them from its calls. A *gradient* is `grad` on the batch. A
*query* is `loss`, `hvp`, or `grad` on other data. `descend` is a gradient and `apply`.

    phase       gradient    query                           lmo, prox   apply, end_step     end of the round
    BETWEEN     OPEN        UNDECIDED if this round has     OPEN        a step              .
                            had an `apply`, otherwise OPEN
    UNDECIDED   OPEN        .                               .           a step              BETWEEN
    OPEN        .           .                               .           a step              a step if rounds are steps
    CLOSING     .           .                               .           the run ends        the run ends

A step leads to BETWEEN. The loop that drives the rounds sees a step only when the strategy starts the next one, because
an exchange may still follow. After the last step, starting another one ends the run, or leads to CLOSING.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Protocol

from gossipsim.utils.trees import Tree

MAX_IDLE_ROUNDS = 1000
"""Consecutive rounds without a local step after which a run fails, because it would never end."""


class OutOfSteps(Exception):
    """Ends a round before its exchange, because all local steps have been taken. For the trainer only."""


class Phase(Enum):
    """The progress of the nodes within a step."""

    BETWEEN = auto()  # no oracle has been called since the last step
    UNDECIDED = auto()  # a query has followed `apply`: it belongs to the exchange, unless another step follows
    OPEN = auto()  # the next step has begun
    CLOSING = auto()  # a gradient has followed the last step of the run, and is expected to end its round


class Stepping(Enum):
    """How a strategy takes its steps, as observed in its rounds so far."""

    UNKNOWN = auto()
    INITIALIZING = auto()  # its rounds with an oracle have only filled its state
    BY_ROUND = auto()  # it updates the rows itself: each round with an oracle is a step
    BY_CALL = auto()  # it calls `apply`, `descend` or `end_step`: other rounds keep their batches


class StepWatcher(Protocol):
    """Observes the rows before and after local steps. It is not called for the events of asynchronous methods."""

    def before_oracle(self) -> None:
        """Runs before each gradient or query of a step."""

    def after_update(self) -> None:
        """Runs after each update of the rows, before it is counted."""


class StepClock:
    """The steps and rounds of a run. It is identical on every process.

    Checkpoints store its counters with the nodes (:meth:`read_counters`), and the rest with the strategy
    (:meth:`read_stepping`).

    Attributes:
        step: Local steps per node so far.
        round: The number of the current round, from 0.
        total: Total number of steps. Early stopping lowers it.
        last_exchange: The step at which the last round ends early, with its exchange. Infinite if that round is cut off
            before its exchange.
        last_round: The round with which a budget ends. The events of an unfinished step then count as the last step.
        is_within_round: Whether a round has begun and not ended. It stays true if the run ends within a round.
        has_applied: Whether the optimizers have stepped since this clock was created.
        closing_steps: The steps after which a round is expected to end with a gradient, or None.
        strategy_name: The strategy's name, for messages.
        strategy_class: Its class; None until it has started.
        warning: A warning that the steps of the first rounds may be miscounted, or None.
        between_steps: Hook that runs when the strategy starts the next step. The trainer writes its records in it.
        begin_closing: Hook that replaces `between_steps` before CLOSING. It returns a function that undoes all changes
            since then. Without this hook, any gradient after the last step ends the run.
        check_early_batch: Hook that runs before a step whose batch was drawn by a query in an earlier round.
    """

    def __init__(self) -> None:
        self.step = 0
        self.round = 0
        self.total: float = math.inf
        self.last_exchange: float = math.inf
        self.last_round: int | None = None
        self.phase = Phase.BETWEEN
        self.stepping = Stepping.UNKNOWN
        self.is_within_round = False
        self.has_applied = False
        self.closing_steps: int | None = None
        self.strategy_name = "the strategy"
        self.strategy_class: type | None = None
        self.warning: str | None = None
        self.watcher: StepWatcher | None = None
        self.between_steps: Callable[[], None] = _do_nothing
        self.begin_closing: Callable[[], Callable[[], None]] | None = None
        self.check_early_batch: Callable[[], None] = _do_nothing

        self._is_step_unseen = False  # whether `between_steps` has yet to run for the last step
        self._first_step = 0  # the step count at the start of this round
        self._is_shortened = False  # only the last round can be shortened
        self._applied_round: int | None = None
        self._has_early_batch = False
        self._idle_rounds = 0
        self._undo_closing: Callable[[], None] = _do_nothing

        # Usually each update is a step. See `count_events` and `count_as_one_step` for the exceptions.
        self._events = 0
        self._events_per_step = 0
        self._has_event = False  # in this round
        self._joins_updates = False

    def detach(self) -> None:
        """Removes the hooks of a finished run. Their reference cycle would keep all rows in memory."""
        self.between_steps = _do_nothing
        self.begin_closing = None
        self._undo_closing = _do_nothing

    def limit_steps(self, count: int) -> int:
        """`count`, or the steps that remain until :attr:`last_exchange` if they are fewer."""
        remaining = self.last_exchange - self.step
        if count <= remaining or self.counts_events or self._joins_updates:  # these updates are only parts of steps
            return count
        self._is_shortened = True
        return int(remaining)

    def begin_gradient(self) -> None:
        """Opens a step, unless one is open.

        Raises:
            OutOfSteps: The run has no further step.
        """
        if self._has_early_batch:
            self._has_early_batch = False
            self.check_early_batch()
        if self._is_step_unseen:
            self._is_step_unseen = False
            self._turn_to_next_step()
        if self.phase is not Phase.CLOSING:
            self.phase = Phase.OPEN
        if self.watcher is not None and not self.counts_events:
            self.watcher.before_oracle()

    def _turn_to_next_step(self) -> None:
        # After the last step, a gradient either begins a further step or belongs to the end of the round. That is not
        # known yet, so assume that this round behaves like the previous one.
        is_closing = False
        if self.step >= self.total and self.closing_steps is not None:
            is_closing = self._is_shortened or self.step - self._first_step == self.closing_steps
        if is_closing and self.begin_closing is not None:
            self._undo_closing = self.begin_closing()
            self.phase = Phase.CLOSING
            return
        self.between_steps()
        if self.step >= self.total:
            raise OutOfSteps

    def defer_query(self) -> bool:
        """Returns True if it is still unknown whether this query starts a step. Otherwise it counts as a gradient."""
        if self.phase is Phase.BETWEEN and self._applied_round == self.round:
            self.phase = Phase.UNDECIDED
            self._has_early_batch = False
        return self.phase is Phase.UNDECIDED

    def note_set_oracle(self) -> None:
        """Notes a call of `lmo` or `prox`. It needs no batch, so it does not start the next step."""
        if self.phase is Phase.BETWEEN:
            self.phase = Phase.OPEN

    def note_apply(self) -> None:
        """Notes that the optimizers have stepped. :meth:`end_update` follows."""
        self.has_applied = True
        self._applied_round = self.round

    def end_update(self, acting: int) -> None:
        """Counts an update in which `acting` nodes took part.

        Raises:
            OutOfSteps: The update came after the last step, and was undone.
        """
        if self.phase is Phase.CLOSING:
            self._undo_closing()
            raise OutOfSteps
        self.phase = Phase.BETWEEN
        if self._events_per_step and not self._joins_updates:
            self._has_event |= acting > 0
            self._events += acting
            if self._events < self._events_per_step:
                return
            self._events -= self._events_per_step
        elif self.watcher is not None and not self.counts_events:
            self.watcher.after_update()
        if not self._joins_updates:
            self._count_step()

    def _count_step(self) -> None:
        self.step += 1
        self._is_step_unseen = True

    @property
    def counts_events(self) -> bool:
        """Whether the update of one node is only a part of a step."""
        return self._events_per_step > 0

    @property
    def has_partial_step(self) -> bool:
        """Whether there have been events since the last step."""
        return self._events > 0

    @contextmanager
    def count_events(self, per_step: int) -> Iterator[None]:
        """A context in which `per_step` single-node updates count as one step. With 0, every update is a step."""
        previous = self._events_per_step
        self._events_per_step = per_step
        try:
            yield
        finally:
            self._events_per_step = previous

    @contextmanager
    def count_as_one_step(self) -> Iterator[None]:
        """A context whose updates together are one step, as in local epochs, where their number differs by node."""
        self._joins_updates = True
        try:
            yield
        finally:
            self._joins_updates = False
        self._count_step()

    def begin_round(self, number: int) -> None:
        self.round = number
        self.is_within_round = True
        self._first_step = self.step
        self._has_event = False

    @property
    def knows_stepping(self) -> bool:
        """Whether it is known how the strategy takes its steps."""
        return self.stepping in (Stepping.BY_ROUND, Stepping.BY_CALL)

    def is_round_a_step(self, only_initializes: Callable[[], bool]) -> bool:
        """Classifies the round that just finished. Returns whether the caller must count it as a step.

        Args:
            only_initializes: Whether the strategy keeps state and has left the rows alone. Called only while
                :attr:`knows_stepping` is false.
        """
        if self.step > self._first_step or self.has_applied or self._has_event:
            if self.stepping is Stepping.BY_ROUND:
                self.warning = (
                    f"the rounds of {self.strategy_name} before its first nodes.apply or nodes.end_step count as steps "
                    f"({self._first_step}); if they only initialize, write to nodes.rows and not to nodes.X in them"
                )
            self.stepping = Stepping.BY_CALL
            return False
        if self.phase is not Phase.OPEN:
            return False
        if self.knows_stepping:
            return self.stepping is Stepping.BY_ROUND
        if only_initializes():
            self.stepping = Stepping.INITIALIZING
            return False
        if self.stepping is Stepping.INITIALIZING:
            self.warning = (
                f"the rounds of {self.strategy_name} before its first write to nodes.X do not count as steps, and "
                "share one batch; if they are steps, call nodes.end_step() in every round"
            )
        self.stepping = Stepping.BY_ROUND
        return True

    def end_round(self) -> None:
        """Ends a round after its exchange, or a round in which all nodes were offline.

        Raises:
            ValueError: The run would never end.
        """
        self.is_within_round = False
        if self.phase is Phase.UNDECIDED:  # the query belonged to the exchange
            self.phase = Phase.BETWEEN
            self._has_early_batch = True
        if self.has_partial_step and self.round == self.last_round and self.step + 1 == self.total:
            self._events = 0
            self._count_step()
        steps = self.step - self._first_step
        if steps:
            self._idle_rounds = 0
            self.closing_steps = None if self._is_step_unseen else steps
            return
        self._idle_rounds = 0 if self._has_event else self._idle_rounds + 1
        if self._idle_rounds == MAX_IDLE_ROUNDS:
            raise ValueError(
                f"{self.strategy_name} took no step in {self._idle_rounds} rounds; a round must call nodes.apply(G) or "
                "nodes.end_step(), or update nodes.X with nodes.grad()"
            )

    def read_counters(self) -> dict[str, Tree]:
        return {"step": self.step, "events": self._events, "unseen_step": self._is_step_unseen}

    def load_counters(self, state: Tree) -> None:
        self.step = state["step"]
        self._events = state["events"]
        self._is_step_unseen = state["unseen_step"]

    def read_stepping(self) -> dict[str, Tree]:
        are_steps = self.stepping is Stepping.BY_ROUND if self.knows_stepping else None
        return {
            "are_steps": are_steps,
            "has_initialized": self.stepping is Stepping.INITIALIZING,
            "warning": self.warning,
        }

    def load_stepping(self, state: Tree) -> None:
        """Restores a result of :meth:`read_stepping`. If it is empty, the stepping is inferred again."""
        if state.get("are_steps") is None:
            self.stepping = Stepping.INITIALIZING if state.get("has_initialized") else Stepping.UNKNOWN
        else:
            self.stepping = Stepping.BY_ROUND if state["are_steps"] else Stepping.BY_CALL
        self.warning = state.get("warning")


def _do_nothing() -> None:
    pass
