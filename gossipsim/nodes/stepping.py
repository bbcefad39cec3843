"""The bookkeeping around each operation of a strategy: its step, its cost, and the nodes that take part."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.data.problem import Problem
from gossipsim.engines.first_step import may_hide_closure
from gossipsim.engines.node import needs_closure
from gossipsim.engines.queries import CHOSEN, Data, Query
from gossipsim.network import Clock, Mask
from gossipsim.network.arrivals import Arrivals
from gossipsim.nodes.buffers import list_running_statistics
from gossipsim.nodes.clients import Server
from gossipsim.nodes.hosted import HostedModels
from gossipsim.nodes.objective import ObjectiveOracles
from gossipsim.nodes.sample import StepSample
from gossipsim.nodes.step_clock import Phase, StepClock
from gossipsim.nodes.step_copies import StepCopies
from gossipsim.nodes.work_meter import WorkMeter
from gossipsim.utils.progress import note_progress

SET_ORACLES = ("lmo", "prox")
"""The oracles of the feasible set and the regularizer, in the order of the columns of `oracle_calls`."""


class StepLedger:
    """Assigns each operation to a step and to the nodes that take part, and counts what it costs.

    Attributes:
        clock: Counts the steps and rounds.
        sample: The batches and random draws of the current step.
        objective: Checks and counts the calls of `loss` and `hvp`.
        oracle_calls: Calls of the `SET_ORACLES` by each hosted node, one per parameter: (n, 2).
        oracle_requests: Calls of all oracles by the strategy in this process, since the run has started or resumed.
        used: The operations that the strategy has called, among those that give a setting its effect.
        acting: Mask (N,) of the nodes that take part.
        arrivals: The trips to an asynchronous server. Once they have begun, they include the time of all work.
        server: Gives a server's model to the clients of `Nodes.select`.
        copies: Copies of the nodes for a debugger, if one has asked for them.
        hides_gradients: Whether the current update has computed its own gradients, as `descend` does.
    """

    def __init__(self, models: HostedModels) -> None:
        context = models.context
        self._models = models
        self._context = context
        self._supervisor = models.supervisor
        self._ids = context.ids

        # Steps, and what they cost.
        self.clock = StepClock()
        self.sample = StepSample(context, models.supervisor)
        self.objective = ObjectiveOracles(context, models.world)
        self.oracle_calls = np.zeros((len(self._ids), len(SET_ORACLES)), dtype=np.int64)
        self.oracle_requests = 0
        self.used: set[str] = set()
        self._has_gradient = Problem(context.task).has_gradient
        self._finds_gradient = Problem(context.task).finds_gradient
        self._work: WorkMeter | None = None
        self.arrivals: Arrivals | None = None
        self.server: Server | None = None
        self._has_served = False
        self.copies: StepCopies | None = None
        self.hides_gradients = False

        # Usually all nodes take part. These two objects then stand for them, which a test of identity recognizes.
        self._all_acting = np.ones(models.world.nodes, dtype=bool)
        self.all_rows = range(len(self._ids))
        self.acting: Mask = self._all_acting

    @property
    def has_open_step(self) -> bool:
        """Whether a gradient or an oracle has been evaluated since the last step."""
        return self.clock.phase in (Phase.OPEN, Phase.CLOSING)

    def open_step(self) -> None:
        """Runs before each oracle of a step. The trainer may record here, or end the run."""
        note_progress()
        self.clock.begin_gradient()
        self._supervisor.check_next_gradient()

    def open_undecided_step(self) -> None:
        """An update shows that the queries before it have belonged to a new step."""
        if self.clock.phase is Phase.UNDECIDED:
            self.open_step()

    def end_update(self) -> None:
        """Runs after each update of the rows."""
        note_progress()
        self._context.finiteness.origins.check_update(self.list_acting_rows(), hides_gradients=self.hides_gradients)
        self.hides_gradients = False
        clock = self.clock
        acting = self.acting
        clock.end_update(len(acting) if acting is self._all_acting else int(np.count_nonzero(acting)))
        self._context.finiteness.step = clock.step + 1
        if self._context.completed_steps is not None:
            self._context.completed_steps[list(self.list_acting_rows())] += 1
        if self._work is None:
            return
        if (closures := self._work.price_closures()) is not None:
            self._charge(closures, in_step=True)
        if self.arrivals is None or not self.arrivals.is_active:
            self._work.clock.meter_step(acting, is_event=clock.counts_events)

    @contextmanager
    def count_as_one_step(self) -> Iterator[None]:
        """A context whose updates together are one step."""
        with self.clock.count_as_one_step():
            yield
        self._context.finiteness.step = self.clock.step + 1

    @contextmanager
    def take_epochs(self, epochs: int) -> Iterator[NDArray[np.int64]]:
        """A context for passes over the shards, which count as one step. Collective.

        Yields the number of batches of all nodes, (N,); 0 for those that do not take part.
        """
        self._supervisor.require_individual_nodes()
        batches = self._context.batches
        batches.min_last_batch = 2 if list_running_statistics(self._models.template) else 1  # BatchNorm needs two
        try:
            counts, samples, capacity = self._begin_passes(epochs).T
            pricing = nullcontext() if self._work is None else self._work.price_epochs(samples, capacity)
            with self.count_as_one_step(), pricing:
                yield counts.copy()
        finally:
            batches.min_last_batch = None

    def _begin_passes(self, epochs: int) -> NDArray[np.int64]:
        """Begins the passes of the acting nodes. Returns the batches, samples and capacity of all nodes, (N, 3)."""
        world = self._models.world
        batches = self._context.batches
        hosted = np.zeros((len(self._ids), 3), dtype=np.int64)
        for k in self.list_acting_rows():
            hosted[k, 0] = batches.begin_passes(k, epochs)
            hosted[k, 1:] = batches.measure_passes(k, epochs)
        if world.size == 1:
            return hosted
        if self._fixed_passes is None:
            return world.share_numbers(torch.from_numpy(hosted))
        return np.where(self.acting[:, None], epochs * self._fixed_passes, 0)

    @cached_property
    def _fixed_passes(self) -> NDArray[np.int64] | None:
        """The sizes (N, 3) of every pass; None if a sampler may change them. Its first use is collective."""
        hosted = [self._context.batches.measure_fixed_pass(k) or (-1, -1, -1) for k in self.all_rows]
        sizes = self._models.world.share_numbers(torch.tensor(hosted, dtype=torch.int64, device="cpu").reshape(-1, 3))
        return None if (sizes < 0).any() else sizes

    def charge_work_to(self, clock: Clock) -> None:
        """Makes the nodes pay for their passes through the model in simulated time. Collective."""
        optimizer = self._models.template_optimizer
        has_closures = needs_closure(optimizer) or may_hide_closure(optimizer)
        self._work = WorkMeter(clock, self._context, self._models.world, self.objective, has_closures=has_closures)

    def count_pass(self, oracle: str, data: Data | int, *, in_step: bool = True, has_function: bool = False) -> None:
        """Counts a pass of the acting nodes over some data, with the task's loss or a strategy's function."""
        needs_gradient = oracle in ("grad", "hvp")
        if needs_gradient and self._finds_gradient:
            self._has_gradient = Problem(self._context.task).has_gradient
        if needs_gradient and not self._has_gradient:
            raise ValueError(f"nodes.{oracle}: the functions have no gradient; write them in torch, or pass it as grad")
        if self._has_served and self.server is not None:
            self.server.update_acting(self.acting)
        self.used.add(oracle)
        self.used.add("own function" if has_function else "task's loss")
        self.oracle_requests += 1
        if self._work is not None:
            self._charge(self._work.price(data) * self.acting, in_step=in_step)
        elif self.arrivals is not None and self.arrivals.is_active:  # only a meter knows the sizes of other data
            self.arrivals.count_work(np.where(self.acting, 1.0 if data == "batch" else np.nan, 0.0))
        if self.copies is not None:
            self.copies.add(self.list_acting_rows() if data == "batch" else [])

    def _charge(self, batches: NDArray[np.float64], *, in_step: bool) -> None:
        assert self._work is not None
        if self.arrivals is not None and self.arrivals.is_active:
            self.arrivals.count_work(batches)
        else:
            self._work.clock.meter_pass(batches, in_step=in_step, is_event=self.clock.counts_events)

    def answer(self, query: Query, *, per_sample: bool = False) -> torch.Tensor:
        """Evaluates and counts `loss`, `hvp`, `forward`, or `grad` on other data than the batch."""
        # After `apply`, the call may serve the exchange of this round. Only another step shows that it has begun one.
        is_undecided = self.clock.defer_query()
        if not is_undecided:
            self.open_step()
        data = query.width if query.data == CHOSEN else query.data
        self.count_pass(query.oracle, data, in_step=not is_undecided, has_function=query.call is not None)
        rows = self.list_acting_rows()
        self.objective.check_range(query, rows)
        X = self._context.X
        if per_sample:
            assert query.positions is not None
            by_sample = X.new_zeros(query.width, *X.shape)
            queries = [
                self.objective.choose_samples(query, column) for column in torch.split(query.positions, 1, dim=1)
            ]
            self.sample.answer(rows, queries, by_sample.unbind(), self.clock.round)
            out = by_sample.transpose(0, 1).contiguous()
        else:
            out = X.new_zeros(len(X) if query.oracle in ("loss", "forward") else X.shape)
            self.sample.answer(rows, [query], [out], self.clock.round)
        if query.oracle == "grad":
            self._context.finiteness.origins.check_gradients(out.flatten(1))
        self.objective.count(query, rows, self._supervisor.engine)
        return out

    def begin_set_oracle(self, name: str, X: torch.Tensor, calls_per_node: int) -> torch.Tensor | None:
        """Counts a call, and returns the positions of the nodes that take part; None for all."""
        shape = self._context.X.shape
        if X.shape != shape:
            raise ValueError(f"{name}: expected {tuple(shape)}, a row per hosted node, not {tuple(X.shape)}")
        self.clock.note_set_oracle()
        self.oracle_requests += 1
        self.used.add(name)
        column = SET_ORACLES.index(name)
        rows = self.list_acting_rows()
        if rows is self.all_rows:
            self.oracle_calls[:, column] += calls_per_node
            return None
        self.oracle_calls[list(rows), column] += calls_per_node
        return torch.tensor(rows, dtype=torch.int64, device="cpu").to(X.device, non_blocking=True)

    def serve_model(self, X: torch.Tensor, x: torch.Tensor) -> None:
        """Gives the server's model (d,) to the rows X of the nodes that take part. The others may lag from now on."""
        assert self.server is not None
        self._has_served = True
        self.server.serve_model(X, x, self.acting)

    def list_acting_rows(self) -> Sequence[int]:
        """The positions of the hosted nodes that take part."""
        if self.acting is self._all_acting:
            return self.all_rows
        is_acting = self.acting[self._ids.start : self._ids.stop]
        if is_acting.all():
            return self.all_rows
        return [int(k) for k in np.flatnonzero(is_acting)]

    @contextmanager
    def restrict(self, chosen: Mask, *, events: bool = False) -> Iterator[None]:
        """A context in which only the chosen nodes (N,) take part; see `Nodes.only`."""
        if not chosen.all():  # nodes that share an optimizer can only step together
            self._supervisor.require_individual_nodes()
        was_acting = self.acting
        self.acting = was_acting & chosen
        try:
            with self.clock.count_events(int(was_acting.sum()) if events else 0):
                yield
        finally:
            self.acting = was_acting

    @contextmanager
    def leave_out(self, absent: Mask, get_named_rows: Callable[[], dict[str, torch.Tensor]]) -> Iterator[None]:
        """A context in which the absent nodes (N,) do nothing. Their rows and state are restored at the end."""
        absent_rows = np.flatnonzero(absent[self._ids.start : self._ids.stop])
        saved = {name: rows[absent_rows].clone() for name, rows in get_named_rows().items()}
        try:
            with self.restrict(~absent):
                yield
        finally:
            for name, rows in get_named_rows().items():
                rows[absent_rows] = saved.get(name, 0)  # state that this round has created starts at zero
