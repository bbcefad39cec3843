"""A step has one sample: its batch and its random draws, such as dropout masks and gradient noise.

The first gradient on the batch has the *effects* of an ordinary training step: it advances the node's random streams,
updates its buffers and sets its `batch_loss`. Every other oracle call gets the same draws, and its effects are undone.

A zeroth-order method calls only `loss`, so it would get the same dropout mask forever. In a step without a gradient on
the batch, the first call on training data is therefore the *stand-in*: its effects are kept, and applied with the step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.engines.base import Engine, EngineContext, PassState
from gossipsim.engines.node import LATE_DRAWS
from gossipsim.engines.queries import CHOSEN, Query
from gossipsim.engines.supervisor import EngineSupervisor
from gossipsim.utils.trees import Tree

REPEATED_STREAMS = frozenset({"model", LATE_DRAWS, "noise"})
"""The purposes of the streams from which a loss and its gradient draw."""

StreamStates = dict[int, dict[str, Tensor]]
"""States of random streams, by position of the node and purpose."""


class _Effects(NamedTuple):
    """The state that an oracle may change in one node."""

    state: PassState
    not_finite_since: int
    streams: dict[str, Tensor]


class StepSample:
    """Calls the engine, so that all oracles of a step see one sample.

    Attributes:
        differentiated: The positions of the nodes that have computed a gradient on their current sample.
        undone_draws: For the nodes in whose step a strategy's function has drawn numbers, the state of their stream
            at the start of that step.
    """

    def __init__(self, context: EngineContext, supervisor: EngineSupervisor) -> None:
        self._context = context
        self._supervisor = supervisor
        self.differentiated: Collection[int] = ()
        self.undone_draws: dict[int, Tensor] = {}
        self._starts: StreamStates = {}  # the stream states before the first gradient
        self._stand_ins: dict[int, tuple[int, _Effects]] = {}  # with the round of the call

    def compute_gradients(self, rows: Sequence[int], points: Tensor | None, G: Tensor, keep_losses: bool) -> None:
        """See :meth:`Engine.compute_gradients`."""

        def compute(engine: Engine, pending: Sequence[int], *, is_first: bool) -> None:
            engine.compute_gradients(pending, points, G, keep_losses and is_first)

        self._differentiate(rows, compute)

    def differentiate_function(self, rows: Sequence[int], query: Query, G: Tensor) -> None:
        """Like :meth:`compute_gradients`, for the loss of a strategy."""
        self._supervisor.engine.draw_batches(rows)

        def compute(engine: Engine, pending: Sequence[int], *, is_first: bool) -> None:
            if is_first:
                engine.answer(pending, query, G)
            else:
                with self._note_function_draws(pending):
                    engine.answer(pending, query, G)

        self._differentiate(rows, compute)

    def _differentiate(self, rows: Sequence[int], compute: Callable[..., None]) -> None:
        """Computes gradients on the batch. Only a node's first one of the step keeps its effects."""
        call_engine = self._supervisor.call_engine
        first = rows
        further: Sequence[int] = ()
        if self.differentiated:  # under `nodes.only`, possibly just some nodes have computed their first gradient
            first = [k for k in rows if k not in self.differentiated]
            further = [k for k in rows if k in self.differentiated]

        if first or not further:
            self.drop_stand_ins(first)
            # Copying all streams in every step would be slow, so each is copied when the gradient first uses it.
            self._context.streams.on_use = self._note_start
            try:
                call_engine(partial(compute, is_first=True), first)
            finally:
                self._context.streams.on_use = None
            # A range of all nodes costs less than a set.
            self.differentiated = {*self.differentiated, *first} if self.differentiated else first
        if further:
            with self._undo_effects(further):
                call_engine(partial(compute, is_first=False), further)

    def answer(self, rows: Sequence[int], queries: Sequence[Query], outs: Sequence[Tensor], round_: int) -> None:
        """:meth:`Engine.answer` for a call, which has a query per sample if it asks for their single gradients."""
        data = queries[0].data
        call = queries[0].call
        engine = self._supervisor.engine
        if data == "batch":  # before the effects are undone, because the batch must outlast the call
            engine.draw_batches(rows)
        with self._undo_effects(rows) as used_streams:
            losses = []
            for query, out in zip(queries, outs, strict=True):
                with nullcontext() if call is None else self._note_function_draws(rows):
                    engine.answer(rows, query, out)
                if data == CHOSEN:
                    losses.append(engine.losses()[:, 0].tolist())
            # Neither validation data nor the statistics of another model may reach the node's buffers.
            if queries[0].is_training and (call is None or call.write_buffers is None):
                first = self._keep_stand_ins(rows, used_streams, round_)
                if data == CHOSEN and queries[0].oracle != "forward":
                    self._set_stand_in_losses(first, np.mean(losses, axis=0))

    @contextmanager
    def _note_function_draws(self, rows: Sequence[int]) -> Iterator[None]:
        """A context for a strategy's function whose draws will be undone."""
        streams = [self._context.streams.of("model", k) for k in rows]
        starts = [stream.get_state() for stream in streams]
        yield
        for k, stream, start in zip(rows, streams, starts, strict=True):
            if not torch.equal(stream.get_state(), start):
                self.undone_draws.setdefault(k, start)

    def _skip_undone_draws(self, rows: Sequence[int]) -> None:
        """Moves a stream on if only a function has drawn from it. The next step would repeat these numbers."""
        for k in self.undone_draws.keys() & rows:
            stream = self._context.streams.of("model", k)
            if torch.equal(stream.get_state(), self.undone_draws.pop(k)):
                stream.manual_seed(int(torch.randint(2**62, (), generator=stream, device=stream.device)))

    def _set_stand_in_losses(self, rows: Sequence[int], losses: NDArray[np.float64]) -> None:
        """Gives the stand-ins of these nodes their losses (n,). The engine has only the loss of the last query."""
        for k in rows:
            round_, effects = self._stand_ins[k]
            state = effects.state._replace(loss=float(losses[k]))
            self._stand_ins[k] = round_, effects._replace(state=state)

    def _keep_stand_ins(self, rows: Sequence[int], used_streams: StreamStates, round_: int) -> list[int]:
        """Saves the effects of the last call as the stand-in of each node without an earlier call. Returns these."""
        first = [k for k in rows if k not in self.differentiated and not self._has_stand_in(k, round_)]
        if not first:
            return first
        for k, effects in zip(first, self._read_effects(first), strict=True):
            for purpose in used_streams.get(k, ()):
                effects.streams[purpose] = self._context.streams.generators[purpose, k].get_state()
            self._stand_ins[k] = round_, effects
        return first

    def settle(self, rows: Sequence[int], round_: int) -> None:
        """Applies the kept effects of the stand-ins of these nodes. A node with a gradient on its batch has none."""
        if not self._stand_ins:
            return
        waiting = [k for k in rows if self._has_stand_in(k, round_)]
        if waiting:
            self._write_effects(waiting, [self._stand_ins.pop(k)[1] for k in waiting])

    def drop_stand_ins(self, rows: Sequence[int]) -> None:
        """Forgets the stand-ins of these nodes, because they get a gradient on their batch."""
        if self._stand_ins:
            for k in rows:
                self._stand_ins.pop(k, None)

    def end(self, rows: Sequence[int], round_: int) -> None:
        """Makes these nodes draw a new sample."""
        self.settle(rows, round_)
        if self.undone_draws:
            self._skip_undone_draws(rows)
        self._supervisor.engine.forget_batches(rows)
        if len(rows) == len(self._context.ids):
            self.differentiated = ()
            self._starts.clear()
        elif self.differentiated:
            self.differentiated = set(self.differentiated).difference(rows)
            for k in rows:
                self._starts.pop(k, None)

    def read_node(self, k: int) -> Tree:
        """The state of the k-th node for a checkpoint; None unless its sample outlasts the round."""
        return dict(self._starts.get(k, {})) if k in self.differentiated else None

    def load_nodes(self, trees: Sequence[Tree]) -> None:
        """Restores the results of :meth:`read_node` for all hosted nodes."""
        states = {k: tree for k, tree in enumerate(trees) if tree is not None}
        self._starts = {k: {purpose: state.cpu() for purpose, state in tree.items()} for k, tree in states.items()}
        self.differentiated = set(states)
        self._stand_ins = {}

    def _has_stand_in(self, k: int, round_: int) -> bool:
        """Whether node k has a stand-in from this round. Calls in earlier rounds belong to the previous step."""
        return k in self._stand_ins and self._stand_ins[k][0] == round_

    def _note_start(self, purpose: str, k: int, stream: torch.Generator) -> None:
        if purpose in REPEATED_STREAMS and purpose not in self._starts.setdefault(k, {}):
            self._starts[k][purpose] = stream.get_state()

    @contextmanager
    def _undo_effects(self, rows: Sequence[int]) -> Iterator[StreamStates]:
        """A context in which these nodes repeat their draws. Their state is restored on exit.

        Yields the streams that have been used in it, with their previous states.
        """
        streams = self._context.streams
        used: StreamStates = {}

        def rewind(purpose: str, k: int, stream: torch.Generator) -> None:
            if purpose not in used.setdefault(k, {}):
                used[k][purpose] = stream.get_state()
                if purpose in self._starts.get(k, {}):  # otherwise the step has not drawn from it yet
                    stream.set_state(self._starts[k][purpose])

        before = self._read_effects(rows)
        if self._context.config.privacy is None:  # the accountant assumes new samples and noise for each gradient
            streams.on_use = rewind
        origins = self._context.finiteness.origins
        origins.is_paused = True
        try:
            yield used
        finally:
            origins.is_paused = False
            streams.on_use = None
            restored = [effects._replace(streams=used.get(k, {})) for k, effects in zip(rows, before, strict=True)]
            self._write_effects(rows, restored)

    def _read_effects(self, rows: Sequence[int]) -> list[_Effects]:
        """The current state of these nodes, without streams."""
        states = self._supervisor.engine.read_pass_states(rows)
        since = self._context.finiteness.since.tolist()
        return [_Effects(state, since[k], {}) for k, state in zip(rows, states, strict=True)]

    def _write_effects(self, rows: Sequence[int], by_node: Sequence[_Effects]) -> None:
        self._supervisor.engine.write_pass_states(rows, [effects.state for effects in by_node])
        for k, effects in zip(rows, by_node, strict=True):
            self._context.finiteness.since[k] = effects.not_finite_since
            for purpose, state in effects.streams.items():
                self._context.streams.generators[purpose, k].set_state(state)
