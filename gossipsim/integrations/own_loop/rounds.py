"""The rounds of a strategy as a coroutine, which pauses wherever the user's loop must continue.

It pauses before the first gradient of each step, and between two rounds. After `optimizer.step()` the model therefore
holds the row that the simulator has after that step, and a scheduler steps before the next round reads the learning
rate.

A paused coroutine cannot be saved. Its state within a round is the state at the start of the round, and a tape of the
engine's results since then. Loading replays the round from the tape.

A round of one step is not recorded. Until that step, the state is usually unchanged since the round began.

Nothing can be saved between the last step of a round and its end. If that step is known, the record is dropped before
it. Strategies such as DiLoCo change their state only afterwards, so its copy-on-write clone never needs memory.
"""

from __future__ import annotations

import copy
import math
import operator
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import torch
from greenlet import getcurrent, greenlet
from torch import Tensor, nn

from gossipsim.integrations.own_loop.engine import Request, Tape, UserLoopEngine, UserStep
from gossipsim.integrations.own_loop.parameters import mark_trainable
from gossipsim.integrations.own_loop.saved_state import migrate_rows
from gossipsim.integrations.own_loop.settings import Setup
from gossipsim.integrations.own_loop.swaps import SwappingMix, Swaps, add_correction
from gossipsim.network import Network
from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.nodes.oracles import Oracles
from gossipsim.nodes.step_clock import OutOfSteps
from gossipsim.spec.caller import warn_caller
from gossipsim.strategies.round_lengths import predict_round_steps, rounds_within
from gossipsim.trainers.algorithm.global_draws import describe_global_draws
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.sharing import copy_on_write
from gossipsim.utils.torch_private import list_versions, pytree
from gossipsim.utils.trees import Tree
from gossipsim.world import World

UNRESUMABLE = -1
"""The `resumes` of a saved round that cannot run again. The strategy then starts from the saved weights."""

_SAMPLED_STEPS = 16
"""A strategy is assumed to take local steps if it declares fewer rounds than steps over this many steps."""

_BACKTRACE_FRAMES = 64
"""The number of C frames that PyTorch collects for each of its errors, even for one that is caught."""


class Rounds:
    """The strategy of one rank, starting from the model's current parameters. Creating it is collective.

    Args:
        swaps: Asynchronous exchanges that replace the blocking ones. The caller then decides when the run ends.

    Attributes:
        device_type: The device type of the node's row, such as "cuda".
        request: The gradient that the strategy waits for; None between rounds.
        is_finished: Whether all steps have been taken.
        has_begun: Whether the strategy has run beyond its `init`.
        has_failed: Whether an exception has ended the coroutine.
        is_running: Whether the strategy is running, as opposed to the user's loop.
        records: Whether rounds are recorded, so that they can be saved before their end. That copies the state of the
            algorithm once per round, so after the first round it continues only if a round can pause more than once.
    """

    def __init__(
        self, setup: Setup, world: World, network: Network, step: int, round_: int, swaps: Swaps | None
    ) -> None:
        algorithm = replace(setup.algorithm, network=network)
        self._parameters = parameters = setup.parameters
        model, optimizer = parameters.row_model, setup.optimizer
        config = _GivenNode(lambda: model, lambda _: (optimizer, None), algorithm.seed, dtype=parameters.dtype)
        parameters.copy_to_row()
        shard = torch.arange(setup.settings.samples or 1, device="cpu")
        engine = partial(UserLoopEngine, parameters=parameters)
        with mark_trainable(parameters.model, parameters.trainable):  # the script may have frozen or unfrozen some
            self.nodes = _OwnNodes(world, cast(Any, None), config, [shard], None, engine=engine)
        if parameters.mirror is not None and not parameters.is_sharded:  # the sets belong to the user's parameters
            self.nodes.oracles = Oracles(None, setup.model, optimizer)
        self.engine = cast(UserLoopEngine, self.nodes.engine)
        self._strategy = algorithm.strategy
        self._personal = setup.personal
        self._clock = self.nodes.step_clock
        self._clock.check_early_batch = self.engine.require_lasting_batches
        if swaps is None:
            self.mix = algorithm.connect(self.nodes)
            self._clock.total = algorithm.steps or math.inf
        else:
            self.mix = SwappingMix(world, network, algorithm.seed, swaps, self.nodes.get_named_rows)
        self.mix.conservation.is_enabled = False
        self._runner = algorithm.start(self.nodes, setup.personal, mixes_state=False, mix=self.mix)
        parameters.copy_to_model()
        self.nodes.step, self.mix.round = step, round_
        self.engine.pause = self._pause
        self.device_type = world.device.type
        self.request: Request | None = None
        self.is_finished, self.is_running = step >= self._clock.total, False
        rounds = rounds_within(self._strategy, _SAMPLED_STEPS, algorithm.seed)
        self.records = rounds not in (None, _SAMPLED_STEPS) or not algorithm.claims.full_participation
        self._start: Tree = None  # the state at the start of this round
        self._start_counters: Tree = None  # the part of that state that is cheap to save in every round
        self._start_versions: list[object] = []
        self._resumes = 0  # within this round
        self._round_steps: int | None = None  # the number of steps in the recorded round, if known
        self._warned: set[str] = set()
        self._coroutine = _create_coroutine(self._run_rounds)
        self._thread = threading.get_ident()
        self.has_begun = False
        self.has_failed = False

    def resume(self, step: UserStep) -> None:
        """Continues up to the next pause. `step` answers the current request."""
        if self.has_failed:
            raise RuntimeError("the strategy has failed with an earlier error; create a new Decentralized")
        if self._thread != threading.get_ident():
            self._move_to_this_thread()
        self._parameters.copy_to_row()
        if self._start is None and self._resumes == 0 and (self.records or not self.has_begun):
            self._begin_record()
        elif self._resumes == self._round_steps and not self.engine.tape.unread:  # the first resume is not a step
            if step.closure is None:
                self._drop_record()
            else:  # it may raise instead of taking the step
                self.engine.tape.after_result = self._drop_record
        elif self._resumes == 0:
            self._start_counters = self.mix.state_dict(), self._clock.read_counters()
            self._start_versions = self._read_versions()
        self._resumes += 1
        self.has_begun = True
        self._coroutine.parent, self.is_running = getcurrent(), True
        try:
            self._coroutine.switch(step)
        except BaseException:
            self.has_failed = True
            raise
        finally:
            self.is_running = False
        self._parameters.copy_to_model()
        if step.error is not None:
            self._resumes -= 1
            return
        self._warn_about_rounds()

    def _warn_about_rounds(self) -> None:
        if self._runner.draws.has_drawn:
            self._warn_once(describe_global_draws(self._runner.name))
        if self._clock.warning is not None and self.nodes.world.rank == 0:
            self._warn_once(WarningText("step-counting", self._clock.warning))
        for message in self._runner.list_decay_warnings():
            self._warn_once(message)

    def _warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            warn_caller([message])

    def _move_to_this_thread(self) -> None:
        """Recreates the coroutine, which is tied to one thread. This works only between rounds."""
        if self._resumes:
            raise RuntimeError(
                f"Decentralized has begun round {self.mix.round} in another thread; call the model and "
                "optimizer.step() from one thread until a round ends. With a reentrant checkpoint around the whole "
                "model, call wants_gradient() before the forward pass"
            )
        self._coroutine = _create_coroutine(self._run_rounds)
        self._thread = threading.get_ident()

    @property
    def has_state(self) -> bool:
        """Whether the strategy keeps anything but the rows from one round to the next."""
        return bool(self.nodes.state_bytes()[0]) or hasattr(self._strategy, "state_dict")

    def correct_rows(self, corrections: Mapping[str, Tensor]) -> None:
        """Adds vectors to the node's named rows, and to the copy of these rows from the start of the round."""
        rows = self.nodes.get_named_rows()
        for name, correction in corrections.items():
            add_correction(rows[name], correction)
        self._parameters.copy_to_model()
        if self._start is not None and corrections:
            self._start = pytree.tree_map_only(Tensor, torch.clone, self._start)  # a saved state may share it
            for name in corrections.keys() & self._start["node"]["state"].keys():
                add_correction(self._start["node"]["state"][name], corrections[name])

    def discard(self) -> None:
        """Ends the coroutine, which releases the memory of its round."""
        if self._coroutine and self._thread == threading.get_ident():
            self._coroutine.parent = getcurrent()
            self._coroutine.throw()

    def state_dict(self) -> dict[str, Tree]:
        """The state of the algorithm, without the current row."""
        if self._resumes and self.engine.tape.entries is not None and not self.has_failed:
            return {"start": self._start, "resumes": self._resumes, "tape": list(self.engine.tape.entries)}
        state = {"start": self._copy_state(), "resumes": 0, "tape": []}
        if self._resumes == 1 and not self.has_failed and self._read_versions() == self._start_versions:
            state["start"]["mix"], counters = self._start_counters
            state["start"]["nodes"] |= counters
        elif self._resumes:
            state["resumes"] = UNRESUMABLE
            if self.has_state:
                remedy = "save directly after the optimizer.step() that ends a round"
                self._warn_once(
                    WarningText(
                        "incomplete-checkpoint",
                        f"the strategy's state within this round is not saved, so it will start again; {remedy}",
                    )
                )
        return state

    def _read_versions(self) -> list[object]:
        return list_versions(
            [*self.nodes.get_named_rows().values(), *self.nodes.algorithm_state_dict()["server"].values()]
        )

    def load_state_dict(self, state: dict[str, Tree]) -> None:
        """Restores a state returned by :meth:`state_dict`, before the first round. Collective."""
        start = pytree.tree_map_only(Tensor, torch.clone, state["start"])
        node = start["node"] | {"streams": {name: values.cpu() for name, values in start["node"]["streams"].items()}}
        shared = [node["x"]]
        if self._personal.parameters:
            shared = [node["x"][span] for span in self._personal.find_columns(self.nodes.layout, shared=True)]
        node["state"] = migrate_rows(node["state"], shared, self.nodes.get_named_rows())
        self.nodes.load_state_dict(start["nodes"], [node])
        self.mix.load_state_dict(start["mix"])
        self._clock.load_stepping(start.get("observer", {}))
        self._runner.state.load_state_dict(copy.deepcopy(start["strategy"]))
        if self._runner.state.lost and self.nodes.world.rank == 0:
            self._warn_once(
                WarningText(
                    "incomplete-checkpoint",
                    f"the state lacks the attributes {', '.join(self._runner.state.lost)} of {self._runner.name}; if "
                    "later rounds need their values, give the strategy state_dict() and load_state_dict()",
                )
            )
        self._parameters.copy_to_model()
        self.is_finished = self.nodes.step >= self._clock.total
        if state["resumes"] > 0:
            self._begin_record()
            self.engine.tape.unread.extend(state["tape"])
        while self._resumes < state["resumes"] and not self.is_finished:
            self.resume(UserStep(lambda: None, has_gradient=False))

    def _run_rounds(self, _: UserStep) -> None:
        with suppress(OutOfSteps):
            while True:
                first_step = self.nodes.step
                self._runner.run_round()
                self.records |= self.nodes.step > first_step + 1
                self._resumes = 0
                if self._start is not None:
                    self._drop_record()
                if self.nodes.step >= self._clock.total:
                    break
                self._pause(None)
        self.request = None
        self.is_finished = True

    def _pause(self, request: Request | None) -> UserStep:
        self.request = request
        caller = self._coroutine.parent
        assert caller is not None
        step: UserStep = caller.switch()
        return step

    def _begin_record(self) -> None:
        self._round_steps = predict_round_steps(self._strategy, self.mix.round)
        # other strategies would change their state while it is recorded, and they may know its address
        self._start = self._copy_state(torch.clone if self._round_steps is None else copy_on_write)
        self.engine.tape = Tape([])

    def _drop_record(self) -> None:
        self._start = None
        self._round_steps = None
        self.engine.tape.entries = None  # the tape may still be recording
        self.engine.tape = Tape()

    def _copy_state(self, clone: Callable[[Tensor], Tensor] = torch.clone) -> Tree:
        """The state between two rounds."""
        node = self.nodes.node_states()[0]
        row = node.pop("x").clone()  # at once, because the model's parameters point to its memory
        state = pytree.tree_map_only(Tensor, clone, {"nodes": self.nodes.algorithm_state_dict(), "node": node})
        state["node"]["x"] = row
        strategy: Tree = copy.deepcopy(self._runner.state.state_dict())
        return state | {"mix": self.mix.state_dict(), "strategy": strategy, "observer": self._clock.read_stepping()}


def _create_coroutine(run: Callable[[UserStep], None]) -> greenlet:
    """A greenlet in which a backtrace of PyTorch ends before it reaches the first frame.

    Beyond that frame lies stack memory that the user's loop has reused, and reading it as frames crashes the process.
    Each `operator.call` adds a C frame, but no line to a traceback.
    """
    call: Callable[..., None] = operator.call
    return greenlet(partial(call, *[call] * _BACKTRACE_FRAMES, run))


@dataclass(frozen=True)
class _GivenNode(NodeConfig):
    """The config of a node that exists already."""

    def initial_model(self, key: int, device: torch.device | None = None) -> nn.Module:
        return self.model()


class _OwnNodes(Nodes):
    """The user's node. Only the last step of each call of `repeat` is recorded."""

    def repeat(self, step: Callable[[], None], count: int) -> None:
        if count > 1:
            engine = cast(UserLoopEngine, self.engine)
            engine.hides_row = True
            super().repeat(step, count - 1)
            engine.hides_row = False
        super().repeat(step, min(count, 1))
