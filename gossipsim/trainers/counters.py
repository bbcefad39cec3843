"""Refuses a counter of the user that several nodes or the evaluations advance. Its schedule would run too fast.

A counter is a number outside of the model that the source computes from its last value, and that reaches a result. It
is an integer, or changes by the same difference or factor in each step. So a moving average is none.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from gossipsim.spec.introspection.log_variables import VariableFlow
from gossipsim.spec.introspection.outside_changes import Number, SharedNumbers


class _Change(NamedTuple):
    """What a step or a pass of an evaluation has done to a number.

    Attributes:
        before: None if there was no number yet.
        gradients: Those of the step in this process; 0 for an evaluation.
    """

    before: int | float | str | None
    after: float | str
    gradients: int

    @property
    def is_by_one_node(self) -> bool:
        """Whether it has counted one of several gradients, as if each node had a counter of its own."""
        if not isinstance(self.before, int) or self.gradients <= 1:
            return False
        return self.after == self.before + 1


class NumberWatch:
    """Collects the changes of the numbers outside of the model.

    Args:
        read_source: Returns the flow of values in the user's source.
        nodes: The number of nodes in this process.
    """

    def __init__(self, numbers: SharedNumbers, read_source: Callable[[], VariableFlow], nodes: int) -> None:
        self._numbers = numbers
        self._read_source = read_source
        self._nodes = nodes
        self._before: dict[Number, float | str] = {}
        self._changes: dict[Number, list[_Change]] = defaultdict(list)

    @property
    def _flow(self) -> VariableFlow:
        return self._read_source()

    @property
    def has_suspects(self) -> bool:
        """Whether a number has changed that a result depends on."""
        return any(self._flow.reaches_result(number.variable) for number in self._changes)

    def begin_step(self) -> None:
        self._before = self._numbers.read()

    def end_step(self, gradients: int) -> None:
        """Raises ValueError if the steps so far show a shared counter."""
        self._note_changes(self._before, gradients)

    @contextmanager
    def observe_evaluation(self) -> Iterator[None]:
        """A context for a pass of an evaluation. Raises ValueError if it advances a counter."""
        before = self._numbers.read()
        yield
        self._note_changes(before, 0)

    def list_state(self) -> list[str]:
        """The numbers that two steps have changed, except logs. A flag that the first call sets does no harm."""
        names = []
        for number, changes in self._changes.items():
            if sum(change.gradients > 0 for change in changes) < 2 or self._flow.is_log(number.variable):
                continue
            if self._flow.is_written(number.variable) or not number.is_member:  # a library may keep its own books
                names.append(number.name)
        return names

    def _note_changes(self, before: dict[Number, float | str], gradients: int) -> None:
        for number, value in self._numbers.read().items():
            if before.get(number) == value:
                continue
            changes = self._changes[number]
            changes.append(_Change(before.get(number), value, gradients))
            if len(changes) > 1 and (culprits := self._find_culprits(changes)) and self._is_counter(number, changes):
                raise ValueError(
                    f"{culprits} advance the counter {number.name}, so what depends on it runs too fast; write "
                    "training_step(model, batch, step), which gets the node's completed steps, or count in a buffer "
                    "of the model, only if model.training"
                )

    def _find_culprits(self, changes: Sequence[_Change]) -> str | None:
        """Who changes a number besides the training of one node."""
        steps = [change for change in changes if change.gradients]
        if self._nodes > 1 and len(steps) > 1 and not all(change.is_by_one_node for change in steps):
            return "several nodes"
        # `self.steps += False` gives an object an attribute that only its class has had.
        if any(change.before is not None for change in changes if not change.gradients):
            return "the evaluations"
        return None

    def _is_counter(self, number: Number, changes: Sequence[_Change]) -> bool:
        last = changes[-1].after
        if isinstance(last, str):
            return last.startswith("count(") and self._flow.reaches_result(number.variable)
        if isinstance(last, bool) or not (isinstance(last, int) or _is_regular(changes)):
            return False
        return self._flow.is_counter(number.variable)


def _is_regular(changes: Sequence[_Change]) -> bool:
    """Whether two steps have changed a number by the same difference or factor."""
    match [(change.before, change.after) for change in changes if change.gradients]:
        case [(int() | float() as a, int() | float() as b), (int() | float() as c, int() | float() as d), *_]:
            return math.isclose(b - a, d - c, rel_tol=1e-4) or bool(a and math.isclose(b * c, a * d, rel_tol=1e-6))
    return False
