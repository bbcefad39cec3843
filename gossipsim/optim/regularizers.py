"""Nonsmooth regularizers r, given by their proximal operators.

    prox(x, step) = argmin_v r(v) + ||v - x||^2 / (2 step)

A regularizer applies to each parameter as a whole. Source: Parikh and Boyd, "Proximal Algorithms", Foundations and
Trends in Optimization 1(3), 2014, sections 6.5 and 6.7.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from gossipsim.optim import constraints
from gossipsim.optim.constraints.base import as_matrix, replace_zeros, stable_norm
from gossipsim.optim.constraints.custom import takes_arguments, to_tensor_like
from gossipsim.optim.constraints.entries import Entries, entries_like, freeze_entries
from gossipsim.optim.constraints.groups import Groups
from gossipsim.spec.ranges import NonNegative
from gossipsim.spec.signature import checked
from gossipsim.utils.svd import compute_svd

__all__ = ["L1", "GroupL1", "NuclearNorm", "Regularizer"]


class Regularizer(ABC):
    """A closed convex function with a proximal operator."""

    @abstractmethod
    def prox(self, x: Tensor, step: float) -> Tensor:
        """The proximal point of `step` times the regularizer, as a new tensor like x."""

    @abstractmethod
    def value(self, x: Tensor) -> float:
        """r(x); NaN if it is unknown."""

    @property
    def has_value(self) -> bool:
        """Whether :meth:`value` is known."""
        return True


@checked
@dataclass(frozen=True)
class L1(Regularizer):
    """The lasso penalty: the sum of weight_j |x_j|. Its proximal operator is soft thresholding.

    Args:
        weight: Factor of the norm, >= 0: a number, or one per entry in the shape of the parameter.

    Raises:
        ValueError: A weight is negative or not finite.

    >>> L1(2.0).prox(torch.tensor([3.0, 0.5, -2.0]), 0.5)
    tensor([ 2.,  0., -1.])
    """

    weight: Entries

    def __post_init__(self) -> None:
        weight = self.weight
        if isinstance(weight, bool) or (freeze_entries(self, "weight") < 0).any():
            raise ValueError(f"weight: expected a number >= 0, or one per entry, got {weight!r}")
        if not isinstance(self.weight, tuple):  # a number keeps its type, which the names of runs show
            object.__setattr__(self, "weight", weight)

    def prox(self, x: Tensor, step: float) -> Tensor:
        if not isinstance(self.weight, Sequence):
            return x - x.clamp(-step * self.weight, step * self.weight)
        thresholds = step * entries_like(self, "weight", x)
        return x - x.clamp(-thresholds, thresholds)

    def value(self, x: Tensor) -> float:
        magnitudes = x.double().abs()
        if not isinstance(self.weight, Sequence):
            return self.weight * float(magnitudes.sum())
        return float((entries_like(self, "weight", magnitudes) * magnitudes).sum())


@checked
@dataclass(frozen=True)
class GroupL1(Regularizer):
    """The group lasso penalty: weight times the sum over groups of their L2 norms.

    Args:
        weight: Factor of the norm.
        groups: As for the set :class:`gossipsim.optim.constraints.GroupL1`.

    >>> GroupL1(2.5, groups=2).prox(torch.tensor([1.0, 0.0, 3.0, -4.0]), 1.0)
    tensor([ 0.0000,  0.0000,  1.5000, -2.0000])
    """

    weight: NonNegative
    groups: Groups = "rows"

    def __post_init__(self) -> None:
        object.__setattr__(self, "groups", constraints.GroupL1(1.0, self.groups).groups)

    def prox(self, x: Tensor, step: float) -> Tensor:
        entries, indices = constraints.GroupL1(1.0, self.groups).split_groups(x.reshape(-1), x.shape)
        norms = stable_norm(entries, -1).unsqueeze(-1)
        shrunk = entries * ((norms - step * self.weight).clamp(min=0) / replace_zeros(norms))
        return x.new_zeros(x.numel() + 1).index_put_((indices,), shrunk)[:-1].view_as(x)

    def value(self, x: Tensor) -> float:
        return self.weight * float(constraints.GroupL1(1.0, self.groups).norm(x.double()))


@checked
@dataclass(frozen=True)
class NuclearNorm(Regularizer):
    """The low-rank penalty: weight times the sum of the singular values, which its proximal operator shrinks.

    Args:
        weight: Factor of the norm.

    >>> NuclearNorm(1.0).prox(torch.tensor([[3.0, 0.0], [0.0, 0.5]]), 1.0)
    tensor([[2., 0.],
            [0., 0.]])
    """

    weight: NonNegative

    def prox(self, x: Tensor, step: float) -> Tensor:
        if not x.isfinite().all():
            return torch.full_like(x, math.nan)
        U, S, Vh = compute_svd(as_matrix(x))
        shrunk: Tensor = (U * (S - step * self.weight).clamp(min=0)) @ Vh
        return shrunk.view_as(x)

    def value(self, x: Tensor) -> float:
        is_finite = bool(x.isfinite().all())
        return self.weight * float(torch.linalg.svdvals(as_matrix(x.double())).sum()) if is_finite else math.nan


@dataclass(frozen=True)
class _GivenByOperator(Regularizer):
    """A function (x, step) -> proximal point, or an object with that method `prox`, and optionally `value(x)`."""

    operator: Any

    @property
    def has_value(self) -> bool:
        return hasattr(self.operator, "prox") and callable(getattr(self.operator, "value", self.operator))

    def prox(self, x: Tensor, step: float) -> Tensor:
        return to_tensor_like(getattr(self.operator, "prox", self.operator)(x.detach().clone(), step), x, "prox")

    def value(self, x: Tensor) -> float:
        evaluate = getattr(self.operator, "value", self.operator)
        return float(evaluate(x.detach().clone())) if self.has_value else math.nan


def as_regularizer(value: Any) -> Regularizer:
    """A regularizer for a regularizer, an object with `prox(x, step)`, or such a function.

    Raises:
        ValueError: It is none of these.
    """
    if isinstance(value, Regularizer):
        return value
    operator = getattr(value, "prox", value)
    if isinstance(value, type) or not (callable(operator) and takes_arguments(operator, 2)):
        raise ValueError(
            "regularizer must be one of gossipsim.optim.regularizers, a function prox(x, step), or an object with "
            f"that method, got {value!r}"
        )
    return _GivenByOperator(value)
