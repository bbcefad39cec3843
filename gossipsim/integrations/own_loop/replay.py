"""Runs all ranks of a script in one process, with the decisions of their traces, and compares every step.

- Of `torch.distributed`, the script can start and query the default group, and call `barrier`, `broadcast`,
  `all_reduce`, `all_gather`, `all_gather_object` and `broadcast_object_list`.
- Decisions of the script itself, such as a loop that ends by the clock, are not recorded.
- Training must not take place while a module is being imported.
"""

from __future__ import annotations

import random
import runpy
import signal
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple, NoReturn
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from gossipsim.integrations.own_loop.team import SingleRank, Team
from gossipsim.integrations.own_loop.thread_ranks import InMemoryTeam, ProcessState, Turns, Wires, replace_distributed
from gossipsim.integrations.own_loop.trace import Header, Trace, hash_row, read_trace
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.utils.user_code import loaded_by_command

REPLAYED_RANK: ContextVar[ReplayedRank | None] = ContextVar("replayed_rank", default=None)
"""The rank that this thread replays, or None in a real run."""

_OTHER_VALUES = {
    "start": (
        "the initial parameters are not those of the trace; if the script seeds torch, it must do so before it builds "
        "the model"
    ),
    "load_state_dict()": "the loaded parameters are not those of the trace",
}


class Difference(NamedTuple):
    """The first event at which a rank has left its trace."""

    step: int
    reason: str


class Outcome(NamedTuple):
    """How a replay has ended.

    Attributes:
        is_identical: Whether the script has run to its end with the bits of the trace.
        error: The exception of a rank, or None.
    """

    is_identical: bool
    message: str
    error: BaseException | None = None


class ReplayedRank(Trace):
    """The :class:`~gossipsim.integrations.own_loop.trace.Trace` of a rank in a replay. It stops the rank where that
    leaves the trace.

    Attributes:
        step: The last step that was identical.
        difference: Why the rank has stopped, or None.
        is_exhausted: Whether it has stopped at the end of its trace.
    """

    def __init__(self, header: Header, events: Sequence[tuple[str, int]], wires: Wires) -> None:
        self.step = 0
        self.difference: Difference | None = None
        self.is_exhausted = False
        self._header = header
        self._events = deque(events)
        self._wires = wires
        self._teams = 0
        self._first_draws = _read_other_generators()

    def run(self, script: Path) -> None:
        """Runs the script in this thread."""
        REPLAYED_RANK.set(self)
        torch.set_num_threads(self._header.threads)
        torch.manual_seed(self._header.torch_seed)
        loaded_by_command.add(str(script))
        try:
            runpy.run_path(str(script), run_name="__main__")
        except SystemExit as request:
            if request.code:
                raise
        if self._events:
            self.difference = Difference(self.step + 1, f"the script has ended before {self._describe_next()}")

    def connect(self, device: torch.device) -> Team:
        """The team for the next :class:`~gossipsim.Decentralized` of the script."""
        if self._teams == 0:
            self._restore_unseeded_generators()
        self._teams += 1
        if self._wires.size == 1:
            return SingleRank(device)
        return InMemoryTeam(self._wires, self._teams, device)

    def decide(self, event: str, measure: Callable[[], int]) -> int:
        return self._read_event(event, self.step + 1)

    def check(self, event: str, row: Tensor, step: int | None = None) -> None:
        place = self.step + 1 if step is None else step
        if self._read_event(event, place) != hash_row(row):
            self._stop(Difference(place, _OTHER_VALUES.get(event, "the parameters are not those of the trace")))
        if step is not None:
            self.step = step

    def _read_event(self, event: str, step: int) -> int:
        if not self._events:
            self.is_exhausted = True
            self._wires.turns.stop_rank()
        if self._events[0][0] != event:
            self._stop(
                Difference(max(step, self.step + 1), f'the script reaches "{event}" instead of {self._describe_next()}')
            )
        return self._events.popleft()[1]

    def _describe_next(self) -> str:
        return f'the event "{self._events[0][0]}" of the trace'

    def _stop(self, difference: Difference) -> NoReturn:
        self.difference = difference
        self._wires.turns.stop_rank()

    def _restore_unseeded_generators(self) -> None:
        """numpy and random do not keep their seeds. If the script has not touched one, it gets the recorded state."""
        of_numpy, of_random = _read_other_generators()
        if of_numpy == self._first_draws[0]:
            np.random.set_state(tuple(self._header.numpy_state))
        if of_random == self._first_draws[1]:
            version, words, spare = self._header.random_state
            random.setstate((version, tuple(words), spare))


def _read_other_generators() -> tuple[object, object]:
    _, key, *position = np.random.get_state()
    return (np.asarray(key).tobytes(), position), random.getstate()


def replay_script(folder: Path, script: Path, arguments: Sequence[str]) -> Outcome:
    """Replays the traces in a folder. Ranks that have not finished stay as sleeping threads.

    Raises:
        ValueError: The traces cannot be read.
    """
    size = read_trace(folder, 0)[0].nodes
    traces = [read_trace(folder, rank) for rank in range(size)]
    home = script.resolve().parent
    states = [  # with the environment variables of torchrun that scripts read
        ProcessState({"RANK": str(rank), "LOCAL_RANK": str(header.local_rank), "WORLD_SIZE": str(header.nodes)}, home)
        for rank, (header, _) in enumerate(traces)
    ]
    turns = Turns(states)
    wires = Wires(turns, size)
    ranks = [ReplayedRank(header, events, wires) for header, events in traces]
    with (
        replace_distributed(wires),
        mock.patch.object(sys, "argv", [str(script), *arguments]),
        mock.patch.object(sys, "path", [str(home), *sys.path]),
        mock.patch.object(signal, "signal", lambda number, _: signal.getsignal(number)),  # refused in threads
    ):
        turns.run(lambda rank: ranks[rank].run(script))
    return _describe_outcome(ranks, turns)


def _describe_outcome(ranks: Sequence[ReplayedRank], turns: Turns) -> Outcome:
    steps = ", ".join(str(rank.step) for rank in ranks)
    if turns.error is not None:
        message = f"rank {turns.rank} has raised {type(turns.error).__name__} after step {ranks[turns.rank].step}"
        return Outcome(False, message, turns.error)
    if differences := [rank.difference for rank in ranks if rank.difference is not None]:
        first = min(differences)
        names = [f"rank {number}" for number, rank in enumerate(ranks) if rank.difference == first]
        return Outcome(False, f"the replay differs at step {first.step} on {abbreviate_names(names)}: {first.reason}")
    if names := [f"rank {number}" for number, rank in enumerate(ranks) if rank.is_exhausted]:
        problem = f"the trace ends before the script on {abbreviate_names(names)}"
        return Outcome(False, f"{problem}; the replay is identical up to the steps {steps} of the ranks")
    if names := [f"rank {number}" for number in turns.unfinished]:
        problem = f"no message arrives for {abbreviate_names(names)}, so the script has changed"
        return Outcome(
            False, f"the replay differs at step {min(ranks[n].step for n in turns.unfinished) + 1}: {problem}"
        )
    return Outcome(True, f"the replay is identical to the trace; the ranks have taken {steps} steps")
