"""The bookkeeping around each operation of a strategy: its step, its cost, and the nodes that take part."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from gossipsim.data.columns import Pair
from gossipsim.data.problem import Problem
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.node import (
    NodeConfig,
    needs_closure,
    renew_optimizer,
)
from gossipsim.engines.queries import Data
from gossipsim.network import Clock, Mask
from gossipsim.nodes.buffers import list_running_statistics
from gossipsim.nodes.hosted import HostedNodes
from gossipsim.nodes.objective import ObjectiveOracles
from gossipsim.nodes.sample import StepSample
from gossipsim.nodes.step_clock import Phase, StepClock
from gossipsim.nodes.work import WorkMeter
from gossipsim.utils.streams import seeded, stream_key
from gossipsim.world import World

if TYPE_CHECKING:
    from gossipsim.tasks.task import Task

SET_ORACLES = ("lmo", "prox")
"""The oracles of the feasible set and the regularizer, in the order of the columns of `oracle_calls`."""


class SteppingNodes(HostedNodes):
    """Hosted nodes that take steps. The step clock counts them, and the sample keeps their random draws consistent.

    Attributes:
        step_clock: Counts the steps and rounds.
        sample: The batches and random draws of the current step.
        objective: Checks and counts the calls of `loss` and `hvp`.
        oracle_calls: Calls of the `SET_ORACLES` by each hosted node, one per parameter: (n, 2).
        oracle_requests: Calls of all oracles by the strategy in this process, since the run has started or resumed.
        keeps_loss: Hook: whether the loss of the given step will be read. Reading a loss makes a GPU wait.
    """

    def __init__(
        self,
        world: World,
        task: Task,
        recipe: NodeConfig,
        shards: list[torch.Tensor],
        train: Pair | None,
        streams: Sequence[int] | None = None,
        engine: Callable[[EngineContext], Engine] | None = None,
    ) -> None:
        super().__init__(world, task, recipe, shards, train, streams, engine)

        # Steps, and what they cost.
        self.step_clock = StepClock()
        self.sample = StepSample(self._context, self._supervisor)
        self.objective = ObjectiveOracles(self._context, world)
        self.oracle_calls = np.zeros((len(self.ids), len(SET_ORACLES)), dtype=np.int64)
        self.oracle_requests = 0
        self._has_gradient = Problem(task).has_gradient
        self.keeps_loss: Callable[[int], bool] = lambda _: True
        self._work: WorkMeter | None = None

        # Usually all nodes take part. These two objects then stand for them, which a test of identity recognizes.
        self._all_acting = np.ones(world.nodes, dtype=bool)
        self._all_rows = range(len(self.ids))
        self.acting: Mask = self._all_acting

    # Steps

    @property
    def step(self) -> int:
        """Local steps per node so far."""
        return self.step_clock.step

    @step.setter
    def step(self, step: int) -> None:
        self.step_clock.step = step

    @property
    def round(self) -> int:
        """The number of the current round, from 0."""
        return self.step_clock.round

    @round.setter  # noqa: A003  the property, not the built-in
    def round(self, number: int) -> None:
        self.step_clock.round = number

    @property
    def between_steps(self) -> Callable[[], None]:
        """The hook :attr:`StepClock.between_steps`."""
        return self.step_clock.between_steps

    @between_steps.setter
    def between_steps(self, hook: Callable[[], None]) -> None:
        self.step_clock.between_steps = hook

    @property
    def has_applied(self) -> bool:
        """Whether the optimizers have stepped since these nodes were created."""
        return self.step_clock.has_applied

    @property
    def has_open_step(self) -> bool:
        """Whether a gradient or an oracle has been evaluated since the last step."""
        return self.step_clock.phase in (Phase.OPEN, Phase.CLOSING)

    def charge_work_to(self, clock: Clock) -> None:
        """Makes the nodes pay for their passes through the model in simulated time. Collective."""
        has_closures = needs_closure(self.template_optimizer)
        self._work = WorkMeter(clock, self._context, self.world, self.objective, has_closures=has_closures)

    def _open_step(self) -> None:
        """Runs before each oracle of a step. The trainer may record here, or end the run."""
        self.step_clock.begin_gradient()
        self._supervisor.check_next_gradient()

    def _count_pass(self, oracle: str, data: Data, *, in_step: bool = True) -> None:
        """Counts a pass of the acting nodes through the model. Asynchronous methods keep their own time."""
        if oracle != "loss" and not self._has_gradient:
            raise ValueError(f"nodes.{oracle}: the functions have no gradient; write them in torch, or pass it as grad")
        self.used.add(oracle)
        self.oracle_requests += 1
        if self._work is not None and not self.step_clock.counts_events:
            self._work.charge(data, self.acting, in_step=in_step)

    def _end_update(self) -> None:
        """Runs after each update of the rows."""
        clock = self.step_clock
        acting = self.acting
        clock.end_update(len(acting) if acting is self._all_acting else int(np.count_nonzero(acting)))
        self.finiteness.step = clock.step + 1
        if self._work is not None and not clock.counts_events:
            self._work.end_update(self.acting)

    @contextmanager
    def _take_epochs(self, epochs: int) -> Iterator[NDArray[np.int64]]:
        """A context for passes over the shards, which count as one step. Collective.

        Yields the number of batches of all nodes, (N,); 0 for those that do not take part.
        """
        self._supervisor.require_individual_nodes()
        rows = self._list_acting_rows()
        self.batches.min_last_batch = 2 if list_running_statistics(self.template) else 1  # BatchNorm needs two samples
        try:
            counts = torch.zeros(len(self), 1, dtype=torch.float64)
            for k in rows:
                counts[k] = self.batches.begin_passes(k, epochs)
            pricing = nullcontext() if self._work is None else self._work.price_epochs(rows, epochs)
            with self.step_clock.count_as_one_step(), pricing:
                yield self.world.all_gather(counts, self.world.nodes)[:, 0].numpy().astype(np.int64)
        finally:
            self.batches.min_last_batch = None
        self.finiteness.step = self.step + 1

    # The nodes that take part

    def _list_acting_rows(self) -> Sequence[int]:
        """The positions of the hosted nodes that take part."""
        if self.acting is self._all_acting:
            return self._all_rows
        is_acting = self.acting[self.ids.start : self.ids.stop]
        if is_acting.all():
            return self._all_rows
        return [int(k) for k in np.flatnonzero(is_acting)]

    @contextmanager
    def _restrict(self, chosen: Mask, *, events: bool = False) -> Iterator[None]:
        if not chosen.all():  # nodes that share an optimizer can only step together
            self._supervisor.require_individual_nodes()
        was_acting = self.acting
        self.acting = was_acting & chosen
        try:
            with self.step_clock.count_events(int(was_acting.sum()) if events else 0):
                yield
        finally:
            self.acting = was_acting

    @contextmanager
    def without(self, absent: Mask) -> Iterator[None]:
        """A context in which the absent nodes (N,) do nothing. Their rows and state are restored at the end."""
        absent_rows = np.flatnonzero(absent[self.ids.start : self.ids.stop])
        saved = {name: rows[absent_rows].clone() for name, rows in self.get_named_rows().items()}
        try:
            with self._restrict(~absent):
                yield
        finally:
            for name, rows in self.get_named_rows().items():
                rows[absent_rows] = saved.get(name, 0)  # state that this round has created starts at zero

    # Optimizers and schedulers, whose random numbers depend on the step or the round

    def step_schedulers(self) -> None:
        """Steps every node's lr_scheduler. Ignores torch's warning for nodes that have not taken part yet."""
        if not self.engine.schedulers:
            return
        with warnings.catch_warnings(), self._context.borrow_rngs():
            warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step\(\)` before", UserWarning)
            for scheduler in self.engine.schedulers:
                if self.recipe.user_code:  # all nodes get the same numbers, since they may share one scheduler
                    self._context.non_torch_rngs.seed(stream_key(self.recipe.seed, None, "schedule")[0] + self.step)
                scheduler.step()

    def _rebuild_optimizers(self, rows: Sequence[int]) -> None:
        """Gives these nodes the states of optimizers that are built at their rows. Hooks and schedulers stay."""
        nodes = list(self)
        for k in rows:
            model = self.recipe.initial_model(self._context.keys[k], self.X.device)
            for p, view in zip(list_trainable_parameters(model), self.layout.views(self.X[k]), strict=True):
                p.data.copy_(view)
            with seeded(self.recipe.seed, self._context.keys[k], f"optimizer {self.round}"):
                renew_optimizer(nodes[k].optimizer, self.recipe.optimizer(model)[0])
