"""One rank among the others: it advances its rounds, waits for all ranks, and continues after a failure."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from enum import Enum, IntEnum
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from gossipsim.engines.optimizer_state import optimizer_to_tree
from gossipsim.engines.outside_row import restore_buffers
from gossipsim.integrations.own_loop.copying import copy_model, copy_optimizer, hide_optimizer_state, load_optimizer
from gossipsim.integrations.own_loop.elastic_team import ElasticTeam, JobFinished, StoreLost
from gossipsim.integrations.own_loop.engine import UserStep
from gossipsim.integrations.own_loop.rounds import UNRESUMABLE, Rounds
from gossipsim.integrations.own_loop.settings import Setup
from gossipsim.integrations.own_loop.stop_vote import Reason, StopVote
from gossipsim.integrations.own_loop.swaps import Swaps
from gossipsim.integrations.own_loop.team import Progress, Team
from gossipsim.integrations.own_loop.trace import Trace, compute_checksum
from gossipsim.integrations.own_loop.untrained import UntrainedState
from gossipsim.mixing import Traffic
from gossipsim.network.survivors import SurvivingNetwork
from gossipsim.nodes.personal import put_columns, take_columns
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.trainers.algorithm.server_model import insert_server_model
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import spell_call
from gossipsim.utils.trees import Tree
from gossipsim.world import PeerLost, World
from gossipsim.world.job_store import NOTICE_SECONDS
from gossipsim.world.timeout import name_ranks

MAX_POLL_SECONDS = 0.02

_CLOSES_AFTER_LOAD = 2
"""Sent in place of `is_closing` by a rank that has loaded weights since its last step."""


class Call(IntEnum):
    """The reason for which a rank waits for all others."""

    NONE = 0
    JOIN = 1
    MEAN_MODEL = 2
    CLOSE = 3
    RESTART = 4  # it has loaded other weights
    KEEP = 5  # it has loaded the weights that it had, and restarts if others do
    WANTS_GRADIENT = 6  # the ranks have used up their shared budget of steps
    SHOULD_STOP = 7  # with max_age, it knows that a rank has had a signal


class _OthersContinue(Exception):
    """Other ranks train on, while this one waits to start again from loaded weights."""


class MeanModel(NamedTuple):
    """The mean of the members' rows (d,) and of their untrained state. Personal parameters are this rank's."""

    row: Tensor
    buffers: dict[str, Tensor]


class _Standing(NamedTuple):
    """What a rank brings to a new start of the strategy.

    Attributes:
        recency: Ranks below the largest value are out of date. -1: it has not trained yet.
        joins: The waits for all ranks that have ended so far.
    """

    recency: int = -1
    step: int = 0
    round: int = 0
    messages: int = 0
    bytes_sent: int = 0
    call: int = Call.NONE
    joins: int = 0

    def is_overdue(self, joins: int) -> bool:
        """Whether the rank still waits in a call that has ended for another one, which has completed `joins`."""
        return self.call in (Call.JOIN, Call.MEAN_MODEL) and self.joins < joins


class _SavedPoint(NamedTuple):
    """Where a rank has saved its state.

    Attributes:
        resumes: The pauses of the strategy within the round, or UNRESUMABLE.
        has_members: Whether the members were those of the present job.
    """

    step: int
    round: int
    resumes: int
    has_members: int


class Load(Enum):
    """What has happened to the weights of a rank outside of training."""

    NOTHING = "nothing, or other weights were swapped in and out again"
    SAME = "it has loaded the weights that it had, as the rank that saved a checkpoint does"
    LOADED = "it has loaded other weights"
    ASSIGNED = "they have changed before the first step, without load_state_dict"


class LoadWatch:
    """Compares the weights at the next step with those from which the strategy has derived its state.

    Attributes:
        is_watching: Whether there is anything to compare.
    """

    def __init__(self) -> None:
        self.is_watching = False
        self._checksum: Tensor | None = None  # None: the weights that the strategy knows are gone
        self._loads: Counter[int] = Counter()

    def watch(self, row: Tensor | None) -> None:
        """Begins with the weights (d,) that the strategy knows; None if they have been overwritten already."""
        self.is_watching = True
        self._checksum = None if row is None else compute_checksum(row)
        self._loads.clear()

    def stop(self) -> None:
        """Accepts the present weights."""
        self.is_watching = False

    def count_load(self, module: object) -> None:
        """Notes a call of `load_state_dict`."""
        self._loads[id(module)] += 1

    def compare(self, row: Tensor) -> Load:
        """What has happened, given the present weights (d,)."""
        if not self.is_watching:
            return Load.NOTHING
        loads = max(self._loads.values(), default=0)
        if self._checksum is None:
            return Load.LOADED
        if torch.equal(compute_checksum(row), self._checksum):
            return Load.SAME if loads == 1 else Load.NOTHING
        return Load.LOADED if loads else Load.ASSIGNED


class Member:
    """One rank of the user's job. Creating it is collective.

    Besides advancing the rounds, it follows weights that the script has loaded (`_follow_loaded_weights`), waits for
    all ranks in collective calls (`_wait_for_members`), and starts again among other members after a failure
    (`_recover`).

    Args:
        plain_step: Steps the optimizers with their own methods.
        trace: Receives the row after every step.
        previous: A closed member with the same model, whose counters and tracked objects this one takes over.

    Attributes:
        rounds: The strategy among the present members.
        has_rejoined: Whether this rank has started in a job that was already training.
        is_closing: Whether this rank is within `close()`.
        loads: Notices new weights.
        untrained: The node's state beside its row.
    """

    _swaps: Swaps | None = None  # replace the exchanges that wait
    _are_all_closing = True  # at the last wait for all ranks

    def __init__(
        self, setup: Setup, team: Team, plain_step: Callable[..., Any], trace: Trace, previous: Member | None = None
    ) -> None:
        self.team, self._setup, self._idle_step = team, setup, UserStep(plain_step, has_gradient=False)
        self._trace = trace
        self._model = setup.model
        self._optimizer = setup.optimizer
        # A mean of updates never repairs a difference, so such strategies must start from one model.
        self._needs_equal_models = setup.algorithm.claims.over not in ("graph", "none")
        self._progress, self._call, self._generation, self._joins = Progress(), Call.NONE, -1, 0
        self._known_members, self._has_idled, self.has_rejoined = list(range(team.size)), False, False
        self._rounds: Rounds | None = None
        self._idles_now = False  # in the present wait
        self._loaded_row: Tensor | None = None  # while this rank waits to start again
        self._vote: StopVote | None = None  # until the script asks for it
        self._has_signal = False
        self._has_announced_wait = False
        self._voted_step = 0
        self.is_closing = False
        self.loads = LoadWatch()
        self._closes_after_load = False
        self._have_only_some_loaded = False
        self.untrained = UntrainedState(setup.parameters)
        if isinstance(team, ElasticTeam):
            self._recover(None)
        elif previous is None:
            self._restart(_Standing())
        else:
            self._succeed(previous.rounds)
        self.untrained.accept_frozen()
        if previous is not None:
            self.untrained.take_over(previous.untrained, self._list_own_names())
        self.loads.watch(self.rounds.nodes.X[0])
        self.trace_row("start")

    @property
    def rounds(self) -> Rounds:
        assert self._rounds is not None
        return self._rounds

    @property
    def remembers_weights(self) -> bool:
        """Whether the strategy must start again if the weights change outside of a step."""
        return self.rounds.has_state or self._needs_equal_models

    def save_other_optimizer(self, optimizer: Optimizer) -> None:
        """Makes :meth:`state_dict` save the optimizer that will replace the present one before the next step."""
        self._optimizer = optimizer

    def read_common_step(self) -> int:
        """See :attr:`gossipsim.Decentralized.common_step`."""
        return self.rounds.nodes.step

    def reach_gradient(self) -> bool:
        """Continues until the strategy needs this node's gradient. Returns False after the last step."""
        if self.loads.is_watching and not self.rounds.is_finished:
            self._follow_loaded_weights()
        while not (rounds := self.rounds).is_finished and not (rounds.request and rounds.request.is_own):
            self.answer(self._idle_step)
        return not rounds.is_finished

    def answer(self, step: UserStep) -> None:
        """Answers the present request, and continues up to the next pause."""
        try:
            self._advance(step)
            if isinstance(self.team, ElasticTeam) and self.team.has_changed:  # local steps would not notice
                raise PeerLost("the members of the job have changed")
        except PeerLost as error:
            self._recover(error)

    def note_signal(self) -> None:
        """Sets the flag for :meth:`vote_to_stop`."""
        self._has_signal = True

    def vote_to_stop(self) -> bool:
        """Whether all ranks stop here. A node that misses the next steps votes after each of them too."""
        while not self._trace.decide("should_stop()", self._vote_at_step):
            if not self._may_miss_next_step():
                return False
            self.answer(self._idle_step)
        return True

    def _may_miss_next_step(self) -> bool:
        """False also if the strategy must not run on, because it may have to start again from loaded weights."""
        rounds = self.rounds
        if self._setup.algorithm.claims.full_participation or rounds.is_finished or self.loads.is_watching:
            return False
        return rounds.request is None or not rounds.request.is_own

    def _vote_at_step(self) -> bool:
        """Only the first call after a step counts. Later ones may follow batches whose gradients would be lost."""
        vote = self._open_vote()
        step = self.rounds.nodes.step
        if step == self._voted_step:
            return False
        self._voted_step = step
        return bool(vote.decide((step,)))

    def _open_vote(self) -> StopVote:
        if self._vote is None:
            self._vote = StopVote(self.team)
        if self._has_signal:
            self._vote.request(Reason.SIGNAL)
        return self._vote

    @property
    def is_waiting(self) -> bool:
        """Whether this rank is within :meth:`join`."""
        return self._call is not Call.NONE

    def trace_row(self, event: str) -> None:
        """Gives the node's row to the trace, between two steps."""
        nodes = self.rounds.nodes
        self._trace.check(event, nodes.X[0], nodes.step)

    def disconnect(self, *, waits: bool) -> None:
        """Leaves the team.

        Args:
            waits: Whether all members do so together. Otherwise the others get an error.
        """
        if waits:
            self.trace_row("end")
            self.team.close()
        else:
            self.team.leave()
        self._trace.close()

    def join(self, call: Call) -> MeanModel | None:
        """Waits for all members, and takes part in their rounds meanwhile. Returns their average if one asks for it.

        A closing rank stays until all are closing.
        """
        self._call = call
        self._idles_now = False
        try:
            while True:
                try:
                    calls = self._wait_for_members()
                    if Call.RESTART in calls:
                        self._start_again()
                    mean = self._average() if Call.MEAN_MODEL in calls else None
                    self._joins += 1
                    if set(calls) == {Call.CLOSE}:
                        self.rounds.nodes.world.finish_background()
                        return None
                except PeerLost as error:
                    if (mean := self._recover(error)) is None:
                        continue
                if call is Call.MEAN_MODEL and self.is_closing and not self._are_all_closing:
                    continue  # another rank may train on, which would outdate this mean
                if call is not Call.CLOSE:
                    return mean
        except JobFinished:
            if call is not Call.CLOSE:
                raise
            return None
        finally:
            self._call = Call.NONE

    def compute_final_mean(self) -> MeanModel | None:
        """The model that closing members keep; None for the present one. Collective.

        It is their mean, unless only some have loaded weights since their last step. A mean would spoil these.
        """
        row = self.rounds.engine.read_model()
        self._closes_after_load = self.loads.compare(row) in (Load.SAME, Load.LOADED)
        # Catching up with the others may overwrite the loaded weights.
        loaded = MeanModel(row.clone(), {}) if self._closes_after_load else None
        mean = self.join(Call.MEAN_MODEL)
        return loaded if self._have_only_some_loaded else mean

    def state_dict(self) -> dict[str, Tree]:
        """This rank's state. It shares the tensors of the model and of the optimizer."""
        is_replaced = self.loads.compare(self.rounds.nodes.X[0]) in (Load.LOADED, Load.ASSIGNED)
        return ({"restarts": True} if is_replaced else {}) | {
            "step": self.rounds.nodes.step,
            "members": list(self.team.members),
            "row": self.rounds.nodes.X[0],
            "buffers": self.untrained.read(),
            "optimizer": optimizer_to_tree(self._optimizer),
            "rounds": self.rounds.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Tree]) -> None:
        """Restores a state returned by :meth:`state_dict`. Collective.

        Raises:
            ConfigError: The ranks have saved their states more than a round apart, and failures are not allowed.
        """
        self.loads.stop()
        self.join(Call.JOIN)
        try:
            self._load_together(state)
        except PeerLost as error:
            self._load_model(state)
            self.rounds.nodes.step, self.rounds.mix.round = state["step"], state["rounds"]["start"]["mix"]["round"]
            self._recover(error)
        if state.get("restarts"):
            self.loads.watch(None)
        self._voted_step = self.rounds.nodes.step
        self.trace_row("load_state_dict()")

    def _load_together(self, state: dict[str, Tree]) -> None:
        self.rounds.nodes.world.finish_background()
        mix = state["rounds"]["start"]["mix"]
        own = _SavedPoint(
            state["step"], mix["round"], state["rounds"]["resumes"], state["members"] == self.team.members
        )
        points = [_SavedPoint(*numbers) for numbers in self._gather(*own)]
        is_common = len(set(points)) == 1 and own.has_members
        is_exact = is_common and own.resumes != UNRESUMABLE
        if not is_common and not isinstance(self.team, ElasticTeam):
            _require_nearby_points(points)
            warn_caller([WarningText("missing-rank", self._describe_catching_up([point.step for point in points]))])
        if is_exact:
            self._replace_rounds(0, 0)
            self.rounds.load_state_dict(state["rounds"])
        self._load_model(state)
        if not is_exact:
            self._restart(_Standing(state["step"], state["step"], mix["round"], mix["messages"], mix["bytes_sent"]))

    def _describe_catching_up(self, steps: list[int]) -> str:
        """What :meth:`_restart` replaces in states of these steps."""
        last = max(steps)
        place = f"steps {min(steps)} to {last}" if min(steps) < last else f"different points of step {last}"
        effects = [f"the strategy starts again at step {last}"]
        current = [rank for rank, step in enumerate(steps) if step == last]
        for donor, receivers in self._choose_donors(current, has_trained=True).items():
            effects.append(f"the weights and optimizer state of {name_ranks(receivers)} are replaced by rank {donor}'s")
        remedy = "to resume exactly, call join() before state_dict()"
        return f"the ranks have saved at {place}, so {'; '.join(effects)}; {remedy}"

    def _load_model(self, state: dict[str, Tree]) -> None:
        self.rounds.nodes.X[0] = state["row"]
        self._setup.parameters.copy_to_model()
        for index in self._setup.parameters.apart:  # states of earlier releases have these weights only in the row
            self._setup.parameters.trainable[index].data.copy_(self.rounds.engine.node.views[index])
        self.untrained.load(state["buffers"])
        load_optimizer(self._optimizer, state["optimizer"])

    def load_personal(self, state: Mapping[str, Tree]) -> None:
        """Restores only the personal parameters and buffers from a state returned by :meth:`state_dict`."""
        personal = self._setup.personal
        row = self.rounds.engine.read_model()
        for columns in personal.find_columns(self.rounds.nodes.layout, shared=False):
            row[columns] = state["row"][columns]
        self._setup.parameters.copy_to_model()
        restore_buffers(self._model, {name: b for name, b in state["buffers"].items() if name in personal.buffers})

    def _advance(self, step: UserStep) -> None:
        self._progress = Progress(self._progress.position + 1, self._progress.joins)
        self.team.post(self._progress)
        rounds = self.rounds
        if rounds.request is not None and rounds.request.point is not None:
            rounds.engine.bind(None)
        if step.closure is None and torch.is_autocast_enabled(rounds.device_type):  # compressors multiply matrices
            with torch.autocast(rounds.device_type, enabled=False):
                rounds.resume(step)
        else:
            rounds.resume(step)
        if step.error is not None:
            self._progress = Progress(self._progress.position - 1, self._progress.joins)
            raise step.error

    def _follow_loaded_weights(self) -> None:
        """Starts the strategy again if the ranks have loaded weights, since its state refers to the former ones.

        Raises:
            RuntimeError: Only some ranks have loaded them, and the strategy has a state.
        """
        rounds = self.rounds
        row = rounds.engine.read_model()
        load = self.loads.compare(row)
        self.loads.stop()
        is_harmless = not self.remembers_weights
        if load is Load.NOTHING or (load is Load.ASSIGNED and is_harmless):
            return
        self._loaded_row = row.clone()  # catching up with the others may overwrite it
        try:
            self.join(Call.KEEP if load is Load.SAME else Call.RESTART)
        except _OthersContinue:
            problem = (
                f"rank {self.team.rank} has new weights at step {rounds.nodes.step}, but other ranks continue with "
                "theirs; load weights on every rank at the same step, after join() if loaders differ in length"
            )
            if load is not Load.SAME and not is_harmless:
                raise RuntimeError(problem) from None
            warn_caller([] if load is Load.SAME else [WarningText("loop-order", problem)])
        finally:
            self._loaded_row = None

    def _start_again(self) -> None:
        """Starts the strategy from the members' present weights. Collective."""
        rounds = self.rounds
        self.rounds.nodes.world.finish_background()
        if self._loaded_row is not None:
            rounds.nodes.X[0] = self._loaded_row
            self._loaded_row = None
        rounds.engine.bind(None)
        self.loads.stop()
        if self._needs_equal_models:
            world = World(len(self.team.members), self.team.control)
            copy_model(self._model, world, {0: list(range(1, world.size))}, self._setup.personal.names)
        self._continue_counting(rounds)

    def _succeed(self, rounds: Rounds) -> None:
        """Starts the strategy after that of an earlier member. New layers get the weights of rank 0. Collective."""
        world = World(len(self.team.members), self.team.control)
        copy_model(self._model, world, {0: list(range(1, world.size))}, self._list_own_names())
        self._continue_counting(rounds)

    def _list_own_names(self) -> Collection[str]:
        """The parameters and buffers that are meant to differ between the ranks."""
        if self._setup.algorithm.is_isolated:
            return {name for name, _ in (*self._model.named_parameters(), *self._model.named_buffers())}
        return self._setup.personal.names

    def _continue_counting(self, rounds: Rounds) -> None:
        """Starts the strategy at the step, the round and the traffic of earlier rounds."""
        traffic = rounds.mix.traffic if rounds.nodes.step else Traffic()
        self._replace_rounds(rounds.nodes.step, rounds.mix.round)
        self.rounds.mix.traffic.messages += traffic.messages
        self.rounds.mix.traffic.bytes_sent += traffic.bytes_sent

    def _wait_for_members(self) -> list[int]:
        """Follows the member that is furthest ahead, until all wait at the same point. Returns their calls."""
        with nullcontext() if self._vote is None else self._vote.abstain():
            self._await_arrivals()
        closing = _CLOSES_AFTER_LOAD if self._closes_after_load else self.is_closing
        gathered = self._gather(self._progress.position, self._call, self._idles_now, closing)
        if len({position for position, *_ in gathered}) > 1:
            raise StoreLost("the ranks have taken different numbers of steps, and the job's store does not answer")
        self._are_all_closing = all(is_closing for *_, is_closing in gathered)
        self._have_only_some_loaded = len({closing == _CLOSES_AFTER_LOAD for *_, closing in gathered}) > 1
        stranded = [call == Call.MEAN_MODEL and idled and not is_closing for _, call, idled, is_closing in gathered]
        if any(stranded) and any(is_closing for *_, is_closing in gathered):
            waiting = spell_call("mean_model")
            raise RuntimeError(
                f"rank {self.team.members[stranded.index(True)]} has waited in {waiting} without training, "
                f"while other ranks went on to close(); call {waiting} on every rank, and put `if rank == 0:` inside"
            )
        return [call for _, call, *_ in gathered]

    def _await_arrivals(self) -> None:
        """Posts that this rank waits, and returns when all members do.

        Raises:
            PeerLost: No member has made progress within the timeout.
        """
        team = self.team
        self._progress = Progress(self._progress.position, self._progress.joins + 1)
        team.post(self._progress)
        last_seen = None
        changed_at = time.monotonic()
        while (seen := team.read_progress()) is not None and not all(map(self._has_arrived, seen)):
            if self._follow(seen) or seen != last_seen:
                last_seen = seen
                changed_at = time.monotonic()
                continue
            waited = time.monotonic() - changed_at
            late = team.members[list(map(self._has_arrived, seen)).index(False)]
            if team.watch.is_stuck(changed_at):
                raise self._describe_timeout(late)
            if team.watch.measure_stall(changed_at) > NOTICE_SECONDS:
                self._announce_wait(late)
            time.sleep(min(MAX_POLL_SECONDS, 0.0002 + waited / 10))

    @property
    def _may_be_only_caller(self) -> bool:
        """Whether the other ranks may be healthy, and wait for this one in a collective of the script."""
        return self._call in (Call.JOIN, Call.MEAN_MODEL) and not self.is_closing

    def _announce_wait(self, late: int) -> None:
        if self._may_be_only_caller and not self._has_announced_wait:
            self._has_announced_wait = True
            call = spell_call(self._call.name.lower())
            sys.stderr.write(f"rank {self.team.rank} is waiting for rank {late} in {call}; every rank must call it\n")

    def _describe_timeout(self, late: int) -> PeerLost:
        call = spell_call(self._call.name.lower())
        timeout = self.team.watch.timeout
        error = PeerLost(f"it has not continued for {timeout:g} s while {call} waits", late, hopeless=True)
        if self._may_be_only_caller:
            problem = f"rank {self.team.rank} has waited {timeout:g} s in {call}, which rank {late} has not called"
            error.args = (f"{problem}; call it on every rank, or raise GOSSIPSIM_TIMEOUT if that rank is only slow",)
        return error

    def _has_arrived(self, other: Progress) -> bool:
        return other == self._progress

    def _follow(self, seen: list[Progress]) -> bool:
        """Takes an idle step if a member is ahead. Returns whether it has."""
        is_behind = max(seen).position > self._progress.position
        if is_behind:
            self._take_idle_step()
        return is_behind

    def _take_idle_step(self) -> None:
        is_own = self.rounds.request is not None and self.rounds.request.is_own
        if is_own and self._call in (Call.RESTART, Call.KEEP):
            self._progress = Progress(self._progress.position, self._progress.joins - 1)
            self.team.post(self._progress)
            raise _OthersContinue
        self._idles_now |= is_own
        if is_own and not self._has_idled:
            self._has_idled = True
            name = "close" if self.is_closing else self._call.name.lower()
            call = f"rank {self.team.rank} calls {name}() at step {self.rounds.nodes.step}"
            text = f"{call}, while others still train; it takes part without gradients until they call it too"
            warn_caller([WarningText("missing-rank", text)])
        self._advance(self._idle_step)

    def _average(self) -> MeanModel:
        world = World(len(self.team.members), self.team.control)
        nodes = self.rounds.nodes
        personal = self._setup.personal
        if personal:
            shared = personal.find_columns(nodes.layout, shared=True)
            row = nodes.X[0].clone()
            put_columns(row[None], shared, world.mean(take_columns(nodes.X, shared))[None])
        else:
            row = world.mean(nodes.X)
        row = insert_server_model(row, nodes, self._setup.algorithm.claims.server_model, personal)
        return MeanModel(row, self.untrained.average(world, personal.names, is_final=self._are_all_closing))

    def _gather(self, *numbers: int) -> list[list[int]]:
        """The integers of all members."""
        message = torch.tensor([int(n) for n in numbers], device="cpu")
        gathered: list[list[int]] = self.team.control.gather(message).tolist()
        return gathered

    def _recover(self, error: PeerLost | None) -> MeanModel | None:
        """Connects the ranks that are alive, and starts the strategy again. Raises the error if that is not allowed.

        Returns:
            The averaged model, if this rank waits for a call that others have already completed.
        """
        while isinstance(team := self.team, ElasticTeam) and not isinstance(error, StoreLost):
            team.regroup(error)
            self._progress = Progress()
            own = _Standing()
            if self._generation >= 0:
                mix = self.rounds.mix
                counters = self.rounds.nodes.step, mix.round, mix.traffic.messages, mix.traffic.bytes_sent
                own = _Standing(self._generation, *counters, self._call, self._joins)
            try:
                standings = self._restart(own)
                joins = max(standing.joins for standing in standings)
                mean = self._average() if any(standing.is_overdue(joins) for standing in standings) else None
            except PeerLost as further_error:
                error = further_error
                continue
            self._generation, self._joins, step = team.generation, joins, self.rounds.nodes.step
            self._warn_about_members(standings)
            is_awaited = any((s.call, s.step, s.joins) == (Call.MEAN_MODEL, step, joins) for s in standings)
            if is_awaited and own.call == Call.NONE and own.step < step:  # this rank has missed that step
                self.join(Call.JOIN)
            return mean if own.is_overdue(joins) else None
        assert error is not None
        raise error

    def _restart(self, own: _Standing) -> list[_Standing]:
        """Updates the members that are out of date, and starts the strategy from the members' parameters. Collective.

        Returns:
            The standings of all members.
        """
        standings = [_Standing(*numbers) for numbers in self._gather(*own)]
        recency = max(standings).recency
        current = [index for index, standing in enumerate(standings) if standing.recency == recency]
        if self._rounds is not None:
            self._rounds.engine.bind(None)
        world = World(len(standings), self.team.control)
        donors = self._choose_donors(current, has_trained=recency >= 0)
        copy_model(self._model, world, donors, self._setup.personal.names)
        if recency >= 0:
            personal = list(map(self._model.get_parameter, self._setup.personal.parameters))
            with hide_optimizer_state(self._optimizer, personal):
                for donor, receivers in donors.items():
                    copy_optimizer(self._optimizer, world, donor, receivers)
        slowest = min(standings[index] for index in current)  # so no rank skips a step at which it would evaluate
        self._replace_rounds(slowest.step, slowest.round)
        self.rounds.mix.traffic = Traffic(slowest.messages, slowest.bytes_sent)
        self.has_rejoined |= own.recency < 0 < slowest.step
        return standings

    def _choose_donors(self, current: list[int], *, has_trained: bool) -> dict[int, list[int]]:
        """The members that send their model, each with its receivers. `current` are those that are up to date."""
        members, first = self.team.members, current[0]
        if not has_trained or self._needs_equal_models:
            return {first: [index for index in range(len(members)) if index != first]}
        donors: dict[int, list[int]] = {}
        for index in sorted(set(range(len(members))) - set(current)):
            weights = self._setup.algorithm.network.matrix(0)[[members[index]]].toarray()[0]
            donors.setdefault(max(current, key=lambda other: weights[members[other]]), []).append(index)
        return donors

    def _replace_rounds(self, step: int, round_: int) -> None:
        members, network = self.team.members, self._setup.algorithm.network
        if len(members) < self.team.size:
            network = SurvivingNetwork(network, members)
        previous, records = self._rounds, self._rounds is not None and self._rounds.records
        if previous is not None:
            previous.discard()
        world = World(len(members), self.team.transport)
        self._rounds = Rounds(self._setup, world, network, step, round_, self._swaps)
        self._rounds.records |= records

    def _warn_about_members(self, standings: list[_Standing]) -> None:
        members, known, step = self.team.members, self._known_members, self.rounds.nodes.step
        self._known_members = list(members)
        changes = [f"rank {rank} is gone" for rank in known if rank not in members]
        recency = max(standings).recency
        joiners = [rank for rank, standing in zip(members, standings, strict=True) if standing.recency < recency]
        changes += [f"rank {rank} has joined with a neighbor's parameters" for rank in joiners]
        network = self.rounds.mix.network
        if self._setup.algorithm.claims.over == "graph" and isinstance(network, SurvivingNetwork) and network.bridges:
            changes.append("the neighbors of missing ranks exchange with each other")
        if step or changes:
            count = f"training continues at step {step} with {len(members)} of {self.team.size} ranks"
            warn_caller(
                [WarningText("missing-rank", "; ".join([*(changes or ["the ranks have connected again"]), count]))]
            )


def _require_nearby_points(points: list[_SavedPoint]) -> None:
    """Raises ConfigError unless one signal or exception explains why the ranks have saved at different points."""
    if any(point.resumes == UNRESUMABLE for point in points):
        return
    if not all(point.has_members for point in points):
        raise ConfigError(['state: it was saved while ranks were missing; load it with on_failure="continue"'])
    first = min(points)
    last = max(points)
    if last.round > first.round + 1:
        problem = (
            f"rank {points.index(first)} has saved it at step {first.step}, "
            f"and rank {points.index(last)} more than a round later, at step {last.step}"
        )
        raise ConfigError([f"state: {problem}; call join() before state_dict()"])
