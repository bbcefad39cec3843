"""Feasible sets that the user defines by an oracle or a projection, and the conversion of arguments to sets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from gossipsim.optim.constraints.base import ConstraintSet
from gossipsim.spec.introspection.python_code import may_call
from gossipsim.utils.signatures import get_signature

ORACLE_CONVENTION = (
    "an oracle is called with the gradient alone, as lmo(g), and returns the point v of the set that minimizes <g, v>; "
    "wrap yours in a function of g. copt's lmo(u, x) takes u = -g, and returns v - x first"
)


@dataclass(frozen=True)
class OracleSet(ConstraintSet):
    """A set that is given by its oracle. Functions and objects that are passed as a `constraint` become one.

    Args:
        oracle: A function g -> argmin <g, v>, or an object with that method `lmo`. The object may also have `project`,
            `violation`, `diameter` and `polytope`, as in :class:`ConstraintSet`. For projected methods, an object with
            `project` alone is enough.

    >>> OracleSet(lambda g: -g.sign()).support(torch.tensor([3.0, -4.0]))
    tensor(7.)
    """

    oracle: Any

    def __post_init__(self) -> None:
        if isinstance(self.oracle, str):
            raise ValueError(f"oracle: {explain_string(self.oracle)}")

    @property
    def polytope(self) -> bool:  # type: ignore[override]
        return bool(getattr(self.oracle, "polytope", False))

    @property
    def has_lmo(self) -> bool:
        return callable(getattr(self.oracle, "lmo", self.oracle))

    @property
    def has_projection(self) -> bool:
        return callable(getattr(self.oracle, "project", None))

    @property
    def has_violation(self) -> bool:
        return self.has_projection or callable(getattr(self.oracle, "violation", None))

    def lmo(self, g: Tensor) -> Tensor:
        if not self.has_lmo:
            return super().lmo(g)
        return to_tensor_like(getattr(self.oracle, "lmo", self.oracle)(g.detach().clone()), g, "lmo")

    def project(self, x: Tensor) -> Tensor:
        if not self.has_projection:
            return super().project(x)
        return to_tensor_like(self.oracle.project(x.detach().clone()), x, "project")

    def violation(self, x: Tensor) -> float:
        measure = getattr(self.oracle, "violation", None)
        return float(measure(x.detach().clone())) if callable(measure) else super().violation(x)

    def diameter(self, shape: Sequence[int]) -> float:
        diameter = getattr(self.oracle, "diameter", super().diameter)
        return float(diameter(shape) if callable(diameter) else diameter)


def may_call_set(feasible_set: ConstraintSet) -> bool:
    """Whether a check may call the oracles of a set; see :func:`~gossipsim.spec.introspection.python_code.may_call`."""
    functions: list[object] = []
    if isinstance(feasible_set, OracleSet):
        functions += list_oracles(feasible_set.oracle)
    if not type(feasible_set).__module__.startswith("gossipsim."):
        functions += list_oracles(feasible_set)
    return may_call(*functions)


def list_oracles(owner: Any) -> list[object]:
    """The methods of a set or a regularizer that training calls. A function is its own oracle."""
    names = ("lmo", "lmo_rows", "project", "project_rows", "violation", "support", "prox", "value")
    return [function for function in (owner, *(getattr(owner, name, None) for name in names)) if callable(function)]


def to_tensor_like(result: Any, argument: Tensor, name: str) -> Tensor:
    """The result of a user's function as a new tensor with the type and device of its argument.

    Raises:
        ValueError: It does not have the argument's shape.
    """
    if isinstance(result, Tensor) and result.layout != torch.strided:
        result = result.to_dense()
    elif hasattr(result, "toarray"):  # scipy's sparse matrices have no vectors
        result = result.toarray()
        result = result.squeeze() if argument.ndim == 1 and result.size > 1 else result
    if (shape := getattr(result, "shape", None)) is None or tuple(shape) != tuple(argument.shape):
        got = f"a {type(result).__name__}" if shape is None else f"the shape {tuple(shape)}"
        raise ValueError(f"{name} must return an array of its argument's shape {tuple(argument.shape)}, got {got}")
    values = result.detach() if isinstance(result, Tensor) else torch.as_tensor(result.copy())
    return values.to(argument, copy=True, memory_format=torch.contiguous_format)


def as_constraint_set(value: Any) -> ConstraintSet | None:
    """A set for a set, an object with `lmo` or `project`, or a function of one argument; None for anything else."""
    if isinstance(value, ConstraintSet):
        return value
    if isinstance(value, type):
        return None
    if callable(getattr(value, "project", None)) and not callable(value):
        return OracleSet(value)
    is_oracle = callable(getattr(value, "lmo", None)) or (callable(value) and takes_arguments(value, 1))
    return OracleSet(value) if is_oracle and not _is_rule(value) else None


def explain_oracle_arguments(feasible_set: ConstraintSet) -> str | None:
    """Why the oracle of a set cannot be called as lmo(g); None if it can, or if its signature is unknown."""
    oracle: Any = feasible_set.lmo
    if isinstance(feasible_set, OracleSet) and type(feasible_set).lmo is OracleSet.lmo:
        oracle = getattr(feasible_set.oracle, "lmo", feasible_set.oracle)
    try:
        signature = get_signature(oracle, follow_wrapped=False)  # a decorator may supply arguments
    except TypeError, ValueError:
        return None
    try:
        signature.bind(None)
    except TypeError:
        return f"the oracle takes ({', '.join(signature.parameters)}), but {ORACLE_CONVENTION}"
    return None


def explain_string(value: str) -> str:
    """The message for a string in place of a set or an oracle."""
    example = '{"class": "gossipsim.optim.constraints.L1", "params": {"radius": 1.0}}'
    return (
        f"{value!r} is a string, and strings are not run as Python code; give a set by its class and params, "
        f"such as {example}"
    )


def _is_rule(value: Any) -> bool:
    """Whether a function can be a rule (name, shape) -> set. One that can be both is a rule if it names them so."""
    if hasattr(value, "lmo") or not takes_arguments(value, 2):
        return False
    first = next(iter(get_signature(value).parameters.values()))
    return first.name == "name" or first.kind is first.VAR_POSITIONAL


def takes_arguments(function: Any, count: int) -> bool:
    """Whether a function can be called with this number of positional arguments. Without a signature, it takes one."""
    try:
        signature = get_signature(function)
    except TypeError, ValueError:
        return count == 1
    try:
        signature.bind(*[None] * count)
    except TypeError:
        return False
    return True
