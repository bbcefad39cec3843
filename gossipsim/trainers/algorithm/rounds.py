"""The rounds of a strategy: its local steps and its exchange, among the nodes that are online.

This is the body of the training loop, shared by all callers: the trainer, `Decentralized` and trial rounds. They get a
:class:`RoundRunner` from `Algorithm.start`, and call `run_round` until the step clock has reached their last step.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch

from gossipsim.compression import Compressor
from gossipsim.mixing import Mix
from gossipsim.mixing.messages import row_bytes
from gossipsim.mixing.state import OTHER_UPLOAD
from gossipsim.network import Byzantine, Links, Network
from gossipsim.nodes import Nodes
from gossipsim.nodes.personal import Personal
from gossipsim.nodes.rows_mark import RowsMark
from gossipsim.nodes.server_buffers import ServerBuffers
from gossipsim.strategies.strategy import Strategy, claims_of
from gossipsim.trainers.algorithm.attributes import PartState
from gossipsim.trainers.algorithm.buffer_averaging import BufferAveraging
from gossipsim.trainers.algorithm.global_draws import GlobalDraws, describe_global_draws
from gossipsim.trainers.algorithm.personalized import Personalized
from gossipsim.trainers.algorithm.state_gossip import mix_optimizer_state
from gossipsim.utils.named_warnings import WarningText

UNCOUNTED_MEAN = "uncounted mean"
"""Marks a call of `nodes.mean` within a round, which averages without counting any traffic."""


def needs_differences(optimizer: torch.optim.Optimizer, dtype: torch.dtype) -> bool:
    """Whether exchanges must average from differences, so that the nodes stay in their set.

    Rounded weights scale the parameters in each exchange. Frank-Wolfe never projects, and a step of 2/(t+2) becomes
    too short to undo that.
    """
    return getattr(optimizer, "_needs_unbiased_averages", False) and dtype == torch.float32


def connect(
    nodes: Nodes,
    network: Network,
    links: Links | None,
    compressor: Compressor | None,
    byzantine: Byzantine | None = None,
) -> Mix:
    """Builds the `Mix` of these nodes, and charges their work to its clock if compute time is simulated. Collective."""
    compress = None if compressor is None else nodes.make_compression(compressor)
    from_differences = needs_differences(nodes.template_optimizer, nodes.config.dtype)
    seed = nodes.config.seed
    mix = Mix(nodes.world, network, links, seed, compress, byzantine=byzantine, from_differences=from_differences)
    mix.model_bytes = row_bytes(nodes.X)
    mix.uniform = nodes.draw_uniform
    nodes.report_work_to(mix.arrivals)
    nodes.report_clients_to(mix)
    if mix.clock is not None and mix.clock.computes:
        nodes.charge_work_to(mix.clock)
    return mix


class RoundRunner:
    """A strategy that has been started on the nodes of this process. Creating it calls the strategy's `init`.

    Args:
        personal: The parameters and buffers that the strategy does not see.
        mixes_state: Average the optimizer state whenever parameters are exchanged.
        averages_buffers: Average the buffers after each round that communicates.
        requires_buffers: Fail in a round in which that is impossible.

    Attributes:
        strategy: The strategy as it was given.
        name: The strategy's class name.
        state: Saves and restores the strategy's attributes.
        draws: Watches the global random generators.
    """

    def __init__(
        self,
        strategy: Strategy,
        nodes: Nodes,
        mix: Mix,
        personal: Personal,
        *,
        mixes_state: bool,
        averages_buffers: bool = False,
        requires_buffers: bool = True,
    ) -> None:
        self.nodes = nodes
        self.mix = mix
        self.strategy = getattr(strategy, "__wrapped__", strategy)  # injected faults wrap it
        self.name = type(self.strategy).__name__
        self.draws = GlobalDraws(self.strategy)
        self._personalized: Strategy = Personalized(strategy, personal) if personal else strategy
        self._mixes_state = mixes_state
        nodes.step_clock.strategy_name = self.name
        nodes.step_clock.strategy_class = type(self.strategy)
        self.used_earlier: list[str] | None = []  # the operations before the run was resumed; None if they are unknown
        mix.server_buffers = ServerBuffers(nodes)
        if mix.compress is None:  # compressed messages cannot be summed by an all-reduce
            mix.server_collective = claims_of(self.strategy).server_collective
        # A user's own loop runs within the rounds, and keeps control of the global generators.
        self._seeds_draws = self.draws.is_enabled and nodes.engine.get_users_model() is None
        with self._seed_draws(-1):
            self._personalized.init(nodes, mix)
        self.state = PartState(self.strategy)
        # After `init`, which has set the personal buffers aside.
        self._buffer_averaging = None
        if averages_buffers:
            self._buffer_averaging = BufferAveraging(nodes, mix, self.strategy, is_required=requires_buffers)

    def _seed_draws(self, round_: int) -> AbstractContextManager[None]:
        return self.draws.seed(self.nodes, round_) if self._seeds_draws else nullcontext()

    def run_round(self) -> None:
        """Runs one round of the strategy on the nodes that are online. If all are offline, the round is idle.

        Raises:
            OutOfSteps: The run has ended within the round.
            ValueError: The run would never end, or its buffers cannot be averaged.
        """
        nodes = self.nodes
        mix = self.mix
        nodes.step_clock.begin_round(mix.round)
        earlier_exchanges = mix.exchanges
        mix.last_all_reduce = None
        if self._buffer_averaging is not None:
            self._buffer_averaging.begin_round(mix.called.union(self.used_earlier or ()))

        # Strategies need no code for absent nodes: whatever they write to the rows of these nodes is undone.
        if mix.complete:
            self._run_strategy()
        elif mix.present.any():
            with nodes.without(~mix.present):
                self._run_strategy()
            if mix.clock is not None:
                mix.clock.pass_by(~mix.present)

        has_exchanged = mix.exchanges > earlier_exchanges
        if self._mixes_state and has_exchanged:
            mix_optimizer_state(nodes, mix)
        if self._buffer_averaging is not None:
            self._buffer_averaging.end_round(mix.called.union(self.used_earlier or ()), has_exchanged=has_exchanged)
        nodes.supervisor.end_round()
        mix.round += 1
        nodes.step_clock.end_round()

    def _run_strategy(self) -> None:
        """Calls the strategy's `round`, and ends the step if the whole round counts as one step."""
        nodes = self.nodes
        clock = nodes.step_clock

        # If a strategy never calls `apply`, a write to the rows is the only sign of a step.
        mark = None if clock.knows_stepping else RowsMark(nodes)

        nodes.used.discard("mean")  # ignore calls from `init` or from a callback
        is_watched = self.draws.is_due()
        if is_watched or self._seeds_draws:
            watching = self.draws.watch(nodes) if is_watched else nullcontext()
            with self._seed_draws(self.mix.round), watching:
                self._personalized.round(nodes, self.mix)
        else:  # even empty contexts measurably slow down the round of a small model
            self._personalized.round(nodes, self.mix)
        self.mix.end_round()
        if "mean" in nodes.used:
            nodes.used.add(UNCOUNTED_MEAN)

        def only_initializes() -> bool:
            assert mark is not None
            return not mark.has_write() and nodes.has_state

        if clock.is_round_a_step(only_initializes):
            nodes.end_step()

    def list_used_operations(self) -> set[str] | None:
        """The operations used so far, for finding ignored settings. None if the resumed checkpoint lacks the list."""
        if self.used_earlier is None:
            return None
        used = {*self.used_earlier, *self.nodes.used, *self.mix.used, *getattr(self.mix.compress, "used", ())}
        used |= self.mix.called
        if self.nodes.has_applied:
            used.add("apply")
        return used

    def list_decay_warnings(self) -> list[str]:
        """The warnings about user code that has interfered with `nodes.move_decay`."""
        warnings: list[str] = []
        if "decay set in step" in self.nodes.used:
            warnings.append(
                WarningText(
                    "weight-decay",
                    f"the optimizer's step sets weight_decay after {self.name} has added it to the gradient, so the "
                    "new value can be lost or count twice; set it between steps, for example in a scheduler",
                )
            )
        if "hidden move_decay" in self.mix.used and self.nodes.engine.list_decaying_groups():
            warnings.append(
                WarningText(
                    "weight-decay",
                    f"the weight_decay of SGD bypasses the momentum in {self.name}, which weakens it; "
                    "give your wrapper of the nodes the method nodes.move_decay",
                )
            )
        if "hidden move_decay" in self.mix.used and self.nodes.config.clip_grad_norm is not None:
            warnings.append(
                WarningText(
                    "weight-decay",
                    f"clip_grad_norm limits the momentum of {self.name} instead of the gradient; "
                    "give your wrapper of the nodes the method nodes.move_decay",
                )
            )
        return warnings

    def gather_warnings(self) -> list[str]:
        """The warnings about the rounds so far. Collective."""
        nodes = self.nodes
        warnings = self.list_decay_warnings()
        if nodes.step_clock.warning is not None:
            warnings.append(WarningText("step-counting", nodes.step_clock.warning))
        if self.state.lost:
            warnings.append(
                WarningText(
                    "incomplete-checkpoint",
                    f"the run has resumed without the attributes {', '.join(self.state.lost)} of {self.name}; keep "
                    "them in nodes.rows(name) or in a state_dict(), and train again",
                )
            )
        if not self.draws.is_enabled:  # built-in strategies are tested for the following mistakes
            return warnings
        if nodes.step_clock.is_within_round and nodes.step >= nodes.step_clock.last_exchange:
            warnings.append(
                WarningText(
                    "missing-exchange",
                    f"the run ends within a round of {self.name}, before its exchange; take the local steps "
                    "with `for _ in range(nodes.limit_steps(local_steps))`, which shortens the last round",
                )
            )
        used = self.list_used_operations() or set()
        if "server" in used and "server with buffers" not in used and self.mix.server_buffers.nodes.shared_buffers:
            warnings.append(
                WarningText(
                    "buffer-averaging",
                    f"{self.name} does not send the model's buffers, such as the statistics of BatchNorm, so the "
                    "server's model is evaluated with stale ones; pass buffers=True to mix.from_server and "
                    "mix.to_server",
                )
            )
        if OTHER_UPLOAD in used:
            warnings.append(
                WarningText(
                    "time-model",
                    f"the clients of {self.name} send other bytes than mix.next_arrival has timed, which is one row by "
                    "default; pass the size of an upload as its nbytes",
                )
            )
        if nodes.holds_anywhere(self.draws.has_drawn):
            warnings.append(describe_global_draws(self.name))
        requests = nodes.world.share_numbers(torch.full((len(nodes), 1), nodes.oracle_requests, device="cpu"))
        if requests.min() < requests.max():
            warnings.append(
                WarningText(
                    "not-reproducible",
                    f"{self.name} calls grad, loss, hvp, lmo or prox more often in some processes than in others, so "
                    "counts such as function_evals, and sim_time, depend on the number of processes; loop with "
                    "`while nodes.any(flags)`, and select the nodes with `nodes.only(flags)`",
                )
            )
        return warnings
