"""Decides whether a run has diverged, and finds the node and the step at which that began.

An exception of the user's code counts as divergence if the model has blown up. That is the case if it meets one of the
other conditions, or if a weight exceeds the largest initial one (at least 1) by a factor of 8e6, or 5e15 in float64.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar

from gossipsim.nodes import Nodes
from gossipsim.nodes.step_copies import Scene
from gossipsim.results.failures import describe_divergence
from gossipsim.trainers.consensus import ConsensusState, NonFiniteNode
from gossipsim.trainers.metrics import EvaluationModel
from gossipsim.utils.trials import is_trial
from gossipsim.world.launcher import Emit

MAX_LOSS_RATIO = 1e6
"""Largest loss of a run that has not diverged, in multiples of the initial loss (at least 1)."""

MAX_DISTANCE_RATIO = 1e6
"""Largest distance of the nodes from their mean, in multiples of its norm (at least 1)."""

ORIGIN_DEBUGGER: ContextVar[Callable[[str, Scene], None] | None] = ContextVar("origin_debugger", default=None)
"""Gets the message and the node, if a non-finite value ends a run in this process. Each step then copies the nodes."""

_POINTER = "see docs/debugging.md#a-nan"


class Diverged(Exception):
    """Ends a diverged run."""


class DivergenceCheck:
    """Follows the evaluations of one run. Its methods are collective.

    Attributes:
        stops_run: Whether divergence ends the run.
        is_diverged: Whether the last evaluation showed divergence.
        origin: The "node" that diverged first (None if it was no single node) and the "step"; None while all is finite.
        cause: The first value of that node that was not finite: "loss", "gradient" or "weights"; otherwise None.
        start_loss: Training loss of the initial averaged model.
    """

    def __init__(self, nodes: Nodes, emit: Emit, *, stops_run: bool) -> None:
        self._nodes = nodes
        self._emit = emit
        self.stops_run = stops_run
        self.is_diverged = False
        self.origin: dict[str, int | None] | None = None
        self.cause: str | None = None
        self.start_loss = math.inf
        self._message = ""
        self._debugged_node: int | None = None
        self._debugger = ORIGIN_DEBUGGER.get() if stops_run and not is_trial() else None
        self._copies = None if self._debugger is None else nodes.keep_step_copies()

    def set_start_loss(self, loss: float) -> None:
        self.start_loss = loss
        self._nodes.guard.max_loss = MAX_LOSS_RATIO * max(1.0, loss)

    def anticipate(self, state: ConsensusState) -> None:
        """Runs before an evaluation. If the batch loss already decides it, its exceptions count as divergence."""
        guard = self._nodes.guard
        loss, _ = state.batch_loss
        guard.has_run_diverged = math.isnan(loss) or loss > guard.max_loss

    def judge(self, train_loss: float, state: ConsensusState) -> bool:
        """Checks an evaluation. Returns whether the run must stop."""
        if self._nodes.step == 0:
            self.set_start_loss(train_loss)
        guard = self._nodes.guard
        self.is_diverged = has_diverged(train_loss, state, self.start_loss) or guard.has_monitoring_failed
        guard.has_run_diverged = self.is_diverged
        if train_loss < self.start_loss and not self.is_diverged:
            guard.accept_scale(state.mean)
        return self.is_diverged and self.stops_run

    def report(self, state: ConsensusState) -> None:
        """Reports the first sign of divergence, once."""
        if self.origin is None:
            self.report_origin(*find_divergence_origin(state, self._nodes.step))

    def report_origin(self, origin: dict[str, int | None], message: str, cause: str | None = None) -> None:
        """Like :meth:`report`, for a result of :func:`describe_origin`."""
        if self.origin is None:
            self.origin = origin
            self.cause = cause
            self._message = message
            self._debugged_node = origin["node"]
            if self._nodes.world.rank == 0:
                self._emit({"note": message})

    def report_start(self, node: int, *, is_everywhere: bool) -> None:
        """Like :meth:`report`, if the first evaluation is not finite on this node, and on none before it."""
        if is_everywhere:
            message = "the first evaluation is not finite on any node: check the model and its start, then the data"
        else:
            message = f"the first evaluation is not finite on node {node}, but it is on others: check that node's data"
        self.report_origin({"node": None if is_everywhere else node, "step": 0}, f"{message}; {_POINTER}")
        self._debugged_node = node

    def debug_origin(self, averaged: EvaluationModel) -> None:
        """Shows the reported node to the debugger, if there is one. Meanwhile, no model has a later state."""
        debugger, copies, node = self._debugger, self._copies, self._debugged_node
        if debugger is None or copies is None or node is None or self.origin is None:
            return
        self._debugger = None
        if not (step := self.origin["step"]):
            debugger(self._message, copies.find_first_scene(node))
            return
        with copies.restore(node, step) as scene:
            if scene is not None:
                averaged.move_to(self._nodes.X[node].clone())
                debugger(self._message, scene)

    def report_error(self) -> None:
        """Names an exception that has counted as divergence, since it may also be a bug."""
        world = self._nodes.world
        errors = [error for error in world.all_gather_text(self._nodes.guard.first_error) if error]
        if errors and world.rank == 0:
            self._emit({"note": f"counted as divergence: {errors[0]}"})


def has_diverged(train_loss: float, state: ConsensusState, start_loss: float) -> bool:
    """Whether a value is not finite, a loss has exploded, or the nodes have drifted apart. Collective.

    Parameters can grow long before they overflow, and the nodes' mean can converge while the nodes themselves diverge,
    as with exact methods on a graph that mixes too slowly.

    Args:
        train_loss: Loss of the averaged model.
        start_loss: Loss of the initial averaged model.
    """
    loss = max(train_loss, state.batch_loss[0])
    distance = math.sqrt(state.consensus)
    if not (math.isfinite(train_loss) and math.isfinite(distance) and loss <= MAX_LOSS_RATIO * max(1.0, start_loss)):
        return True
    return distance > MAX_DISTANCE_RATIO and distance > MAX_DISTANCE_RATIO * float(state.mean.double().norm())


def find_divergence_origin(state: ConsensusState, step: int) -> tuple[dict[str, int | None], str, str | None]:
    """The `origin`, a message and the `cause`; see :class:`DivergenceCheck`. Collective."""
    return describe_origin(state.find_first_non_finite(), step, state.consensus)


def describe_origin(
    first: NonFiniteNode | None, step: int, consensus: float
) -> tuple[dict[str, int | None], str, str | None]:
    """:func:`find_divergence_origin` from values that have been measured."""
    if first is not None:
        cause = first.cause.name.lower()
        message = describe_divergence(first.node, first.step, cause)
        return {"node": first.node, "step": first.step}, f"{message}; {_POINTER}", cause
    distance = math.sqrt(consensus)
    distance_note = f"; nodes are {distance:.1g} from their mean" if distance > 1 else ""
    return {"node": None, "step": step}, describe_divergence(None, step) + distance_note, None
