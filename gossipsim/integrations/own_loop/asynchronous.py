"""A rank that does not wait for stragglers: its share of the run's steps, and its pauses with all other ranks.

The exchange itself is in :mod:`gossipsim.integrations.own_loop.swaps`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import numpy as np

from gossipsim.integrations.own_loop.engine import UserStep
from gossipsim.integrations.own_loop.member import Call, Load, Member
from gossipsim.integrations.own_loop.settings import Setup
from gossipsim.integrations.own_loop.swaps import Swaps
from gossipsim.integrations.own_loop.team import AsynchronousTeam, Progress
from gossipsim.integrations.own_loop.trace import Trace
from gossipsim.mixing import Traffic
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.trees import Tree
from gossipsim.world import PeerLost

UNEVEN_RATIO = 2
"""The ratio of two ranks' steps from which a biased strategy gets a warning."""

MIN_UNEVEN_STEPS = 10
"""With fewer steps, the ratio says more about the start of the processes than about their speeds."""


class AsynchronousMember(Member):
    """A :class:`Member` with its own count of steps and rounds.

    A waiting rank does not follow the others with idle steps. Its neighbors leave out their edges to it instead.
    """

    def __init__(self, setup: Setup, team: AsynchronousTeam, plain_step: Callable[..., Any], trace: Trace) -> None:
        W = setup.algorithm.network.matrix(0)
        self._swaps: Swaps = Swaps(W, team.rank, setup.settings.max_age, team.open_mailbox, trace)
        self._count = team.count
        self._loaded_states = 0
        self._earlier_steps = 0  # of all ranks, in the loaded state
        self._granted_step: int | None = None  # the one that this rank has taken from the budget
        self._steps_before_grant = 0  # of all ranks
        self._knows_common_step = setup.algorithm.steps is None  # the script has read it, or needs no warning
        self._steps_by_rank = [0] * team.size  # at the last pause
        self._calls: list[int] = []  # of the last pause
        self._has_warned = False
        super().__init__(setup, team, plain_step, trace)

    def read_common_step(self) -> int:
        steps = self._setup.algorithm.steps
        if steps is None:
            return self.rounds.nodes.step
        self._knows_common_step = True
        has_stepped = self._granted_step not in (None, self.rounds.nodes.step)
        return min(steps, self._steps_before_grant // self.team.size + has_stepped)

    def answer(self, step: UserStep) -> None:
        has_scheduler = "initial_lr" in self._optimizer.param_groups[0]  # every scheduler of torch leaves this key
        if has_scheduler and step is not self._idle_step and not self._knows_common_step:
            self._knows_common_step = True
            problem = "max_age: a scheduler counts its rank's own steps, so fast ranks run past its end"
            text = f"{problem}; use `while scheduler.last_epoch < gossip.common_step: scheduler.step()`"
            warn_caller([WarningText("schedule-length", text)])
        super().answer(step)

    def reach_gradient(self) -> bool:
        if self.rounds.is_finished:
            return False
        if self._take_from_budget():
            return super().reach_gradient()
        # All ranks leave their loops together, so their next calls belong together, whatever each has called so far.
        self.join(Call.WANTS_GRADIENT)
        while not set(self._calls) <= {Call.WANTS_GRADIENT, Call.CLOSE}:
            self.join(Call.WANTS_GRADIENT)
        self.rounds.is_finished = True
        return False

    def _take_from_budget(self) -> bool:
        """Whether this rank may take its next step."""
        steps = self._setup.algorithm.steps
        if steps is None or self._granted_step == self.rounds.nodes.step:
            return True
        try:
            count = self._trace.decide("budget", partial(self._count, f"steps/{self._loaded_states}"))
        except PeerLost as error:
            self._recover(error)
        self._steps_before_grant = self._earlier_steps + count - 1
        if self._steps_before_grant >= steps * self.team.size:
            return False
        self._granted_step = self.rounds.nodes.step
        return True

    def vote_to_stop(self) -> bool:
        """The ranks have no common step, so each one waits for the others as soon as it knows of a signal."""
        if not self._trace.decide("should_stop()", lambda: self._open_vote().is_open()):
            return False
        self.join(Call.SHOULD_STOP)
        while not set(self._calls) <= {Call.SHOULD_STOP, Call.WANTS_GRADIENT, Call.CLOSE}:
            self.join(Call.SHOULD_STOP)
        return set(self._calls) == {Call.SHOULD_STOP}  # otherwise the run is about to end anyway

    def _wait_for_members(self) -> list[int]:
        """Waits for all ranks, and closes all swaps. Returns the calls of the ranks."""
        step = self.rounds.nodes.step
        self._trace.check(f"{self._call.name.lower()}()", self.rounds.engine.read_model(), step)
        self._swaps.begin_pause()
        self._await_arrivals()
        self._settle()
        gathered = self._gather(self._call, step, *self._swaps.own_counts)
        self._swaps.finish_pause([counts for _, _, *counts in gathered])
        self.rounds.mix.traffic = self._swaps.traffic
        self._calls = [call for call, *_ in gathered]
        self._steps_by_rank = [steps for _, steps, *_ in gathered]
        self._warn_if_uneven()
        return self._calls

    def _has_arrived(self, other: Progress) -> bool:
        return other.joins == self._progress.joins

    def _follow(self, seen: list[Progress]) -> bool:
        self._swaps.check_neighbors()
        return False

    def _settle(self) -> None:
        """Applies the swaps that the other end may have applied already."""
        corrections = self._swaps.settle()
        load = self.loads.compare(self.rounds.nodes.X[0])
        if load is Load.LOADED:  # the swaps belong to the former weights
            corrections.pop(self.rounds.nodes.PARAMETERS, None)
        elif load is Load.NOTHING and corrections:  # they would look like a load
            self.loads.stop()
        self.rounds.correct_rows(corrections)

    def _warn_if_uneven(self) -> None:
        steps = self._steps_by_rank
        is_uneven = max(steps) >= max(UNEVEN_RATIO * min(steps), MIN_UNEVEN_STEPS)
        if is_uneven and not (self._has_warned or self._setup.algorithm.claims.exact) and self.team.rank == 0:
            self._has_warned = True
            fastest = f"rank {np.argmax(steps)} has taken {max(steps)} steps"
            slowest = f"rank {np.argmin(steps)} only {min(steps)}"
            remedy = "if the ranks' data differ, use the strategy GradientTracking"
            text = f"{fastest}, and {slowest}, so the data of fast ranks count more; {remedy}"
            warn_caller([WarningText("node-weighting", text)])

    def state_dict(self) -> dict[str, Tree]:
        """This rank's state, directly after a pause."""
        traffic = self._swaps.traffic
        totals = {"steps": list(self._steps_by_rank), "traffic": [traffic.messages, traffic.bytes_sent]}
        return super().state_dict() | totals

    def _load_together(self, state: dict[str, Tree]) -> None:
        steps = state.get("steps", [state["step"]] * self.team.size)  # a run that waits has saved only its own
        first, *others = self._gather(*steps)
        for rank, other in enumerate(others, 1):
            if other != first:
                problem = f"rank 0 has saved it after the steps {first} of the ranks, and rank {rank} after {other}"
                raise ConfigError([f"state: {problem}; load the states of one call of state_dict()"])
        self._replace_rounds(0, 0)
        mix = state["rounds"]["start"]["mix"]
        with self._swaps.mute():  # a round in progress runs again, but the pause has closed its swaps
            self._swaps.restore_traffic(Traffic(*state.get("traffic", (mix["messages"], mix["bytes_sent"]))))
            self.rounds.load_state_dict(state["rounds"])
        self.rounds.mix.traffic = self._swaps.traffic
        self._load_model(state)
        self._steps_by_rank = steps
        self._earlier_steps = sum(steps)
        self._steps_before_grant = sum(steps)
        self._loaded_states += 1
        self._granted_step = None

    def _recover(self, error: PeerLost | None) -> NoReturn:
        """Disconnects at once. A rank that only stopped answering would let its neighbors wait for the timeout."""
        assert error is not None
        self.rounds.has_failed = True
        self.disconnect(waits=False)
        raise error

    def disconnect(self, *, waits: bool) -> None:
        super().disconnect(waits=waits)
        self._swaps.close()
