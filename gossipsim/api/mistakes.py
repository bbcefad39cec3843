"""Warnings about likely mistakes in a problem of :func:`gossipsim.minimize`, from a few calls of its functions.

They are not errors, because an inexact oracle or gradient can be the subject of a study. Functions that may have
effects are not checked.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any, cast

import torch

from gossipsim.api.problems import FunctionProblem
from gossipsim.optim.constraints.oracle_checks import find_other_sum, seems_outside
from gossipsim.spec.introspection.references import list_defaults
from gossipsim.utils.named_warnings import WarningText, read_summary_warnings, to_summary_fields
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import TRIAL_ERRORS

TOLERANCE = 0.02
"""Relative error of a gradient that counts as a mistake. Wrong signs and factors are far above it."""

TRIAL_POINTS = 3
"""Random points at which a gradient must be wrong, since one can be near a kink."""


def find_mistakes(problem: FunctionProblem, first_steps: Collection[float]) -> list[str]:
    """The warnings about a problem.

    Args:
        first_steps: The first step sizes of the runs that take Frank-Wolfe steps.
    """
    checks: list[Callable[[FunctionProblem], Iterator[str]]] = []
    feasible_set = problem.params.get("constraint")
    if "grad" in problem.params and problem.has_gradient and problem.has_pure_objectives:
        checks.append(_check_gradients)
    if feasible_set is not None and feasible_set.has_lmo and problem.has_pure_oracles:
        if 1 in first_steps and problem.has_pure_objectives:
            checks.append(_check_domain)
        if min(first_steps, default=1) < 1 and not feasible_set.has_projection:
            checks.append(_check_start)

    def run_checks() -> dict[str, list[str]]:
        messages: list[str] = []
        for check in checks:
            with suppress(*TRIAL_ERRORS), seeded(0, None, "trial"):  # the user's code may refuse a random point
                messages += check(problem)
        return to_summary_fields(messages)  # a fork answers in JSON

    return read_summary_warnings(problem.run_trial(run_checks)) if checks else []


def find_repeated_function(name: str, functions: Any) -> list[str]:
    """A warning if the functions of a list were made in a loop, and read its variable only when they are called."""
    if not isinstance(functions, list | tuple) or len({*map(id, functions)}) < 2:
        return []
    first = functions[0]
    if not all(isinstance(f, FunctionType) and _list_references(f) == _list_references(first) for f in functions):
        return []
    values = [first.__globals__.get(variable, len) for variable in first.__code__.co_names]
    reads_globals = any(not (callable(value) or isinstance(value, ModuleType)) for value in values)
    if not (first.__closure__ or reads_globals):
        return []
    return [
        WarningText(
            "suspect-function",
            f"{name}: all {len(functions)} functions are the same, because they share their code and their variables; "
            "if a loop made them, bind its variable, as in `lambda x, i=i: ...`, and otherwise pass one function",
        )
    ]


def _list_references(function: FunctionType) -> list[int]:
    """The ids of a function's code and variables."""
    cells = function.__closure__ or ()
    return [id(value) for value in (function.__code__, function.__globals__, *cells, *list_defaults(function))]


def _check_gradients(problem: FunctionProblem) -> Iterator[str]:
    for node in range(problem.nodes):
        trials = (_compare_slopes(problem, node) for _ in range(TRIAL_POINTS))
        ratios = cast(list[float], list(takewhile(lambda ratio: ratio is not None, trials)))
        if len(ratios) == TRIAL_POINTS and not _is_noisy(problem, node):
            is_factor = max(ratios) - min(ratios) <= TOLERANCE * abs(ratios[0])
            finding = f"is {ratios[0]:.3g} times" if is_factor else "differs from"
            yield WarningText(
                "suspect-function",
                f"grad: the gradient of node {node} {finding} the finite differences of its function; unless that "
                "is intended, check signs, factors, and sums against means",
            )
            return


def _is_noisy(problem: FunctionProblem, node: int) -> bool:
    first, second = (problem.differentiate(node, problem.x0) for _ in range(2))
    return first[0] != second[0] or not torch.equal(first[1], second[1])


def _compare_slopes(problem: FunctionProblem, node: int) -> float | None:
    """Ratio of the slope from `grad` to the central difference at a random point; None unless they clearly differ."""
    x0, eps = problem.x0, torch.finfo(problem.x0.dtype).eps
    scale = float(x0.abs().max()) or 1.0
    for distance in (scale, 0.01 * scale):  # far from x0 all terms matter, but the point may be outside the domain
        x = x0 + distance * torch.randn_like(x0)
        step = eps ** (1 / 3) * distance * torch.randn_like(x0)
        gradient = problem.differentiate(node, x)[1]
        above, below = (problem.differentiate(node, x + sign * step)[0] for sign in (1, -1))
        given, measured = float((gradient * step).sum()), (above - below) / 2
        if math.isfinite(given) and math.isfinite(measured):
            rounding = 100 * eps * abs(above)
            differs = abs(given - measured) > TOLERANCE * abs(measured) + rounding
            return given / (measured or math.nan) if differs else None
    return None


def _check_domain(problem: FunctionProblem) -> Iterator[str]:
    """A first Frank-Wolfe step of 1 lands on a vertex."""
    feasible_set = problem.params["constraint"]
    x0 = problem.prox(problem.x0, 0.0)
    for node in range(problem.nodes):
        _, gradient = problem.differentiate(node, x0)
        vertex = feasible_set.lmo(gradient)
        try:
            value, gradient = problem.differentiate(node, vertex)
            is_inside = math.isfinite(value) and bool(gradient.isfinite().all())
        except TRIAL_ERRORS:  # as from a Cholesky factorization
            is_inside = False
        if not is_inside:
            yield WarningText(
                "unstable-step",
                f"step_size: the first Frank-Wolfe step of 1 goes to a vertex, where the function of node {node} "
                'is not finite; start with a smaller step, such as step_size="2/(t+10)"',
            )
            return


def _check_start(problem: FunctionProblem) -> Iterator[str]:
    feasible_set = problem.params["constraint"]
    positive_costs = problem.has_positive_costs()
    advice = "only a first step of 1 forgets the start; pass a feasible x0, such as a result of the oracle"
    if any(seems_outside(feasible_set, x0, positive_costs=positive_costs) for x0 in problem.starts):
        yield WarningText(
            "infeasible-iterates", f"x0 is outside the feasible set, which has no projection, and {advice}"
        )
        return
    if not (positive_costs and problem.has_pure_objectives) or feasible_set.has_violation:
        return
    for x0 in problem.starts:
        total = find_other_sum(feasible_set, x0)
        if total is not None:
            yield WarningText(
                "infeasible-iterates",
                f"x0 sums to {float(x0.sum()):.6g}, but each vertex that was tried sums to {total:.6g}: x0 is "
                f"outside the feasible set if all feasible points have that sum. In that case, {advice}",
            )
            return
