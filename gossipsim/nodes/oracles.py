"""The nonsmooth part of a problem, min f(x) + r(x) over x in C, as operations on rows.

The set C and the regularizer r are the task's attributes `constraint` and `proximal`. A task without them takes those
of the optimizer. Each parameter has a set of its own, and the regularizer applies to each.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.data.problem import Problem
from gossipsim.engines.blow_up import BlowUpGuard
from gossipsim.engines.edits import is_oracle_edited
from gossipsim.engines.finiteness import is_finite
from gossipsim.engines.layout import RowLayout
from gossipsim.optim.constrained import RuledOptimizer, choose_sets
from gossipsim.optim.constraints import ConstraintSet, OracleSet
from gossipsim.optim.constraints.base import Place
from gossipsim.optim.constraints.custom import as_constraint_set, explain_oracle_arguments
from gossipsim.optim.constraints.large_matrices import decomposes_large_matrix
from gossipsim.optim.constraints.observed import ObservedNuclearBall
from gossipsim.optim.regularizers import Regularizer, as_regularizer
from gossipsim.optim.stacking import EXACT_SETS
from gossipsim.optim.step_sizes import Agnostic, OpenLoop


class Oracles:
    """The feasible sets and the regularizer of a run. Results for a row do not depend on the other rows.

    Attributes:
        sets: The set of each trainable parameter; None if it is unconstrained.
        regularizer: The regularizer, or None.
        belong_to_task: Whether the task defines them, not the optimizer.
        step_rule: The step size of a Frank-Wolfe optimizer, in its first group; None for other optimizers.
        took_negative_costs: Whether the gradient of the latest gap had a negative entry for a set.
    """

    def __init__(self, task: object, model: nn.Module, optimizer: object, guard: BlowUpGuard | None = None) -> None:
        self._guard = guard or BlowUpGuard()
        self._layout = RowLayout(model)
        self._takes_rows: dict[tuple[type, str], bool] = {}
        self.took_negative_costs = False
        self.step_rule = optimizer.get_step_rule() if isinstance(optimizer, RuledOptimizer) else None

        constraint = _read_constraint(task)
        self.regularizer = _read_regularizer(Problem(task).proximal)
        self.belong_to_task = constraint is not None or self.regularizer is not None
        if self.belong_to_task:
            self._all_sets = _assign_task_sets(constraint, model)
        else:
            self._all_sets = _read_optimizer_sets(optimizer, model)
            self.regularizer = _read_regularizer(getattr(optimizer, "proximal", None))

        # The whole space has a projection, but no linear oracle.
        self.sets = [
            None if _is_whole_space(feasible_set, shape) else feasible_set
            for feasible_set, shape in zip(self._all_sets, self._layout.shapes, strict=True)
        ]
        self._bounded_sets = [feasible_set for feasible_set in self.sets if feasible_set is not None]

    def list_parts(self) -> list[object]:
        """The sets, the regularizer and the step size, each of which may hold an object of the user."""
        return [*self._all_sets, self.regularizer, self.step_rule]

    @cached_property
    def open_loop_rule(self) -> OpenLoop | None:
        """The `step_rule` if it depends only on the step, otherwise None."""
        return self.step_rule if isinstance(self.step_rule, OpenLoop) else None

    @cached_property
    def has_default_rule(self) -> bool:
        """Whether the `step_rule` is 2/(t+2)."""
        return isinstance(self.step_rule, Agnostic)

    @cached_property
    def has_sets(self) -> bool:
        """Whether a parameter has a set, even an unbounded one."""
        return any(feasible_set is not None for feasible_set in self._all_sets)

    @cached_property
    def is_constrained(self) -> bool:
        """Whether a parameter has a bounded set."""
        return bool(self._bounded_sets)

    @cached_property
    def is_nonsmooth(self) -> bool:
        """Whether there is a bounded set or a regularizer."""
        return self.is_constrained or self.regularizer is not None

    @cached_property
    def has_projection(self) -> bool:
        """Whether all sets have a projection."""
        return all(feasible_set.has_projection for feasible_set in self._all_sets if feasible_set is not None)

    @cached_property
    def has_observed_entries(self) -> bool:
        """Whether a set is a nuclear ball on some entries of a matrix."""
        return any(isinstance(feasible_set, ObservedNuclearBall) for feasible_set in self.sets)

    @cached_property
    def has_gap(self) -> bool:
        """Whether there are bounded sets, and all have the linear oracle that the Frank-Wolfe gap needs."""
        if any(map(explain_oracle_arguments, self._bounded_sets)):  # such a set serves projected methods only
            return False
        return self.is_constrained and all(feasible_set.has_lmo for feasible_set in self._bounded_sets)

    @cached_property
    def has_violation(self) -> bool:
        """Whether there are sets, and their violation can be measured."""
        return self.is_constrained and all(feasible_set.has_violation for feasible_set in self._bounded_sets)

    @cached_property
    def has_large_matrix(self) -> bool:
        """Whether the violation of a set takes an expensive decomposition."""
        return any(map(decomposes_large_matrix, self.sets, self._layout.shapes))

    @cached_property
    def projections(self) -> int:
        """The projections and proximal steps in one :meth:`prox` of a row."""
        return len(self._bounded_sets if self.regularizer is None else self._all_sets)

    def lmo(self, G: Tensor) -> Tensor:
        """argmin <g, v> over the set for each row of G (n, d). Rows that are not finite give NaN.

        Raises:
            ValueError: A parameter has no bounded set.
        """
        if not all(self.sets):
            raise ValueError(
                "lmo: the problem has no bounded feasible set for some parameters; pass a constraint, or an optimizer "
                "that has one"
            )
        try:
            return self._map_rows(G, lambda index, rows: self._call_set(self.sets[index], "lmo", rows))
        except Exception as error:
            if not self._guard.excuses(error, is_non_finite=not is_finite([G])):
                raise
            return _retry_by_row(self.lmo, G)

    def prox(self, X: Tensor, steps: Tensor) -> Tensor:
        """The proximal point of each row of X (n, d), which is its projection if there is only a set.

        Args:
            steps: Step sizes (n, d), constant within each parameter.
        """

        def find_nearest(index: int, rows: Tensor) -> Tensor:
            if (regularizer := self.regularizer) is None:
                return self._call_set(self._all_sets[index], "project", rows)
            sizes = steps[:, self._layout.slices[index].start].tolist()
            # A schedule can reach zero, but a user's operator may refuse that step, or divide by it.
            sizes = [size or torch.finfo(torch.float32).tiny for size in sizes]
            return torch.stack([regularizer.prox(x.clone(), step) for x, step in zip(rows, sizes, strict=True)])

        try:
            return self._map_rows(X, find_nearest)
        except Exception as error:
            if not self._guard.excuses(error, X):
                raise
            return _retry_by_row(self.prox, X, steps)

    def project(self, row: Tensor) -> Tensor:
        """The nearest feasible point to a row (d,)."""
        return self._map_rows(row[None], lambda index, rows: self._call_set(self._all_sets[index], "project", rows))[0]

    def compute_gap(self, row: Tensor, gradient: Tensor) -> float:
        """The Frank-Wolfe gap <g, x - lmo(g)>, summed over the constrained parameters; NaN if g is not finite."""
        if not gradient.isfinite().all():
            return math.nan
        gap = 0.0
        for (feasible_set, x), (_, g) in zip(self._iter_sets(row), self._iter_sets(gradient), strict=True):
            gap += float(torch.sum(g.double() * (x - feasible_set.lmo(g)).double()))
        self.took_negative_costs = any(bool((g < 0).any()) for _, g in self._iter_sets(gradient))
        return gap

    def compute_violation(self, row: Tensor) -> float:
        """The largest violation of a defining inequality; NaN if the row is not finite."""
        return self.compute_violations(row[None])[0]

    def compute_violations(self, X: Tensor) -> list[float]:
        """:meth:`compute_violation` for each row of X (n, d)."""
        are_finite = [True] * len(X) if is_finite([X]) else X.isfinite().all(1).tolist()
        pairs = zip(self.sets, self._layout.stacked_views(X), strict=True)
        parts = [(feasible_set, rows) for feasible_set, rows in pairs if feasible_set is not None]
        violations = [math.nan] * len(X)
        for k in compress(range(len(X)), are_finite):
            violations[k] = max((float(feasible_set.violation(rows[k])) for feasible_set, rows in parts), default=0.0)
        return violations

    def contains(self, row: Tensor, tolerance: float) -> bool:
        """Whether a row is feasible up to a tolerance."""
        return all(feasible_set.contains(x, tol=tolerance) for feasible_set, x in self._iter_sets(row))

    def contains_optimum(self, row: Tensor) -> bool:
        """Whether a row is feasible, up to the rounding of a point on the boundary to the row's type."""
        rounding = 4 * torch.finfo(row.dtype).eps * float(row.abs().sum())  # the L1 norm is the most sensitive one
        return self.contains(row, max(1e-9, rounding))

    def compute_penalty(self, row: Tensor) -> float:
        """r(x); 0 without a regularizer, or if its value is unknown."""
        if self.regularizer is None or not self.regularizer.has_value:
            return 0.0
        try:
            return sum(self.regularizer.value(x) for x in self._layout.views(row))
        except Exception as error:
            if not self._guard.excuses(error, row):
                raise
            return math.nan

    def _iter_sets(self, row: Tensor) -> Iterator[tuple[ConstraintSet, Tensor]]:
        pairs = zip(self.sets, self._layout.views(row), strict=True)
        return ((feasible_set, x) for feasible_set, x in pairs if feasible_set is not None)

    def _map_rows(self, X: Tensor, transform: Callable[[int, Tensor], Tensor]) -> Tensor:
        """Applies a function of (index of a parameter, its rows) to all parameters. Factorizations refuse NaN."""
        # Rows are usually finite, and a sum shows that sooner than a mask. On a GPU, reading it would wait.
        mask = None if X.is_cpu and is_finite([X]) else X.isfinite().all(1, keepdim=True)
        finite_rows = X.clone() if mask is None else X.where(mask, 0)
        result = torch.empty_like(X)
        views = zip(self._layout.stacked_views(finite_rows), self._layout.stacked_views(result), strict=True)
        for index, (rows, out) in enumerate(views) if len(X) else ():
            out.copy_(transform(index, rows))
        return result if mask is None else result.masked_fill_(~mask, math.nan)

    def _call_set(self, feasible_set: ConstraintSet | None, operation: str, rows: Tensor) -> Tensor:
        """`lmo` or `project` for rows (n, *shape). Own and edited sets get each row at an aligned address."""
        if feasible_set is None:
            return rows
        key = type(feasible_set), operation
        if key not in self._takes_rows:
            self._takes_rows[key] = _can_take_rows(*key)
        if self._takes_rows[key]:
            results: Tensor = getattr(feasible_set, f"{operation}_rows")(rows)
            return results
        return torch.stack([getattr(feasible_set, operation)(x.clone()) for x in rows])


def _can_take_rows(cls: type, operation: str) -> bool:
    """Whether a set's operation for many rows has the results of its operation for one."""
    if cls is OracleSet:  # which copies each row itself
        return True
    return cls in EXACT_SETS and not is_oracle_edited(cls, operation)


def _retry_by_row(oracle: Callable[..., Tensor], X: Tensor, *arguments: Tensor) -> Tensor:
    """The result of an oracle that has refused X (n, d): NaN for the rows that it also refuses on their own."""
    if len(X) == 1:
        return torch.full_like(X, math.nan)
    return torch.cat([oracle(*(rows[k : k + 1] for rows in (X, *arguments))) for k in range(len(X))])


def _assign_task_sets(constraint: ConstraintSet | None, model: nn.Module) -> Sequence[ConstraintSet | None]:
    """The set of each trainable parameter under the task's constraint."""
    names = [name for name, p in model.named_parameters() if p.requires_grad]
    if constraint is None:
        return [None] * len(names)
    return choose_sets(constraint, [Place.of(name, model) for name in names])


def _read_optimizer_sets(optimizer: object, model: nn.Module) -> Sequence[ConstraintSet | None]:
    """The set that an optimizer has for each trainable parameter."""
    pairs: list[tuple[Tensor, Any]] = getattr(optimizer, "constraints", list)()
    by_parameter = {id(p): as_constraint_set(feasible_set) for p, feasible_set in pairs}
    return [by_parameter.get(id(p)) for p in model.parameters() if p.requires_grad]


def _is_whole_space(feasible_set: ConstraintSet | None, shape: torch.Size) -> bool:
    """Whether a set is `Unconstrained` or like it. An unbounded set with only a projection still constrains."""
    if feasible_set is None:
        return True
    return feasible_set.has_lmo and math.isinf(feasible_set.diameter(shape))


def _read_constraint(task: object) -> ConstraintSet | None:
    """The task's set. Other values of the attribute have nothing to do with it."""
    constraint = Problem(task).constraint
    return as_constraint_set(constraint) if hasattr(constraint, "lmo") or hasattr(constraint, "project") else None


def _read_regularizer(regularizer: Any) -> Regularizer | None:
    return as_regularizer(regularizer) if hasattr(regularizer, "prox") else None
