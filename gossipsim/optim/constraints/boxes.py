"""Boxes, axis-parallel ellipsoids, and the whole space."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, NoReturn

import torch
from torch import Tensor

from gossipsim.optim.constraints.base import (
    ConstraintSet,
    as_vectors,
    max_excess,
    propagate_nan,
    replace_zeros,
    stable_norm,
)
from gossipsim.optim.constraints.entries import Entries, entries_like, freeze_entries
from gossipsim.optim.constraints.projection import find_root, project_with


@dataclass(frozen=True)
class Box(ConstraintSet):
    """A box: lower <= x <= upper, elementwise. The oracle returns the center where g = 0.

    Bounds may be infinite, as in `Box(0, inf)`. Such a box has a projection, but no oracle.

    Args:
        lower: Lower bound: a number, or nested lists in the shape of the parameter.
        upper: Upper bound, likewise.

    Raises:
        ValueError: If a bound is invalid, or `lower` exceeds `upper`.

    >>> Box(0.0, [1.0, 2.0, 3.0]).lmo(torch.tensor([5.0, -1.0, 0.0]))
    tensor([0.0000, 2.0000, 1.5000])
    """

    lower: Entries
    upper: Entries

    polytope: ClassVar[bool] = True
    _is_bounded: ClassVar[bool] = True

    def __post_init__(self) -> None:
        lower = freeze_entries(self, "lower", unbounded=-math.inf)
        upper = freeze_entries(self, "upper", unbounded=math.inf)
        if lower.ndim and upper.ndim and lower.shape != upper.shape:
            raise ValueError(f"lower has the shape {tuple(lower.shape)}, upper {tuple(upper.shape)}: they must agree")
        if (lower > upper).any():
            raise ValueError(f"lower must be <= upper everywhere, got lower={self.lower!r}, upper={self.upper!r}")
        if lower.isinf().any() or upper.isinf().any():
            object.__setattr__(self, "_is_bounded", False)

    @property
    def has_lmo(self) -> bool:
        return self._is_bounded

    def _get_bounds(self, x: Tensor) -> tuple[Tensor, Tensor]:
        return entries_like(self, "lower", x), entries_like(self, "upper", x)

    def lmo(self, g: Tensor) -> Tensor:
        return self._find_vertex(g, *self._get_bounds(g))

    def lmo_rows(self, G: Tensor) -> Tensor:
        return self._find_vertex(G, *self._get_bounds(G[0]))

    def _find_vertex(self, g: Tensor, lower: Tensor, upper: Tensor) -> Tensor:
        if not self.has_lmo:
            raise ValueError("an unbounded Box has no lmo; use a projected method such as ProjectedSGD")
        vertex = torch.where(g > 0, lower, torch.where(g < 0, upper, lower / 2 + upper / 2))
        return propagate_nan(vertex, g)

    def support(self, g: Tensor) -> Tensor:
        lower, upper = self._get_bounds(g)
        return torch.maximum(lower * g, upper * g).sum()

    def project(self, x: Tensor) -> Tensor:
        return x.detach().clamp(*self._get_bounds(x))

    def project_rows(self, X: Tensor) -> Tensor:
        return X.detach().clamp(*self._get_bounds(X[0]))

    def violation(self, x: Tensor) -> float:
        precise = x.detach().double()
        lower, upper = self._get_bounds(precise)
        return max_excess(lower - precise, precise - upper)

    def diameter(self, shape: Sequence[int]) -> float:
        lower, upper = self._get_bounds(torch.empty(shape, dtype=torch.float64))
        return float(stable_norm((upper - lower).expand(shape))) if self.has_lmo else math.inf


@dataclass(frozen=True)
class Ellipsoid(ConstraintSet):
    """An axis-parallel ellipsoid: sum ((x_i - center_i)/axes_i)^2 <= 1.

    The oracle returns center - axes^2 g/||axes g||, or the center for g = 0. The projection is
    center + a^2 z/(a^2 + lambda) with z = x - center, where lambda solves the nearly linear equation
    1/||a z/(a^2 + lambda)|| = 1 to about 1e-15.

    Args:
        axes: Half lengths of the axes, > 0: a number, or nested lists in the shape of the parameter.
        center: Center: a number, or nested lists in the shape of the parameter.

    Raises:
        ValueError: If `axes` or `center` is invalid.

    >>> Ellipsoid([1.0, 2.0]).lmo(torch.tensor([0.0, 7.0]))
    tensor([ 0., -2.])
    """

    axes: Entries
    center: Entries = 0.0

    def __post_init__(self) -> None:
        axes, center = freeze_entries(self, "axes"), freeze_entries(self, "center")
        if not (axes > 0).all():
            raise ValueError(f"axes must be above 0, got {self.axes!r}")
        if axes.ndim and center.ndim and axes.shape != center.shape:
            raise ValueError(f"axes have the shape {tuple(axes.shape)}, center {tuple(center.shape)}: they must agree")

    def _get_axes_and_center(self, x: Tensor) -> tuple[Tensor, Tensor]:
        return entries_like(self, "axes", x), entries_like(self, "center", x)

    def lmo(self, g: Tensor) -> Tensor:
        return self.lmo_rows(g[None])[0]

    def lmo_rows(self, G: Tensor) -> Tensor:
        axes, center = self._get_axes_and_center(G[0])
        scaled = axes * G
        norms = replace_zeros(stable_norm(as_vectors(scaled), -1)).view(-1, *[1] * (G.ndim - 1))
        return center - axes * (scaled / norms)

    def support(self, g: Tensor) -> Tensor:
        axes, center = self._get_axes_and_center(g)
        return (center * g).sum() + stable_norm(axes * g)

    def project(self, x: Tensor) -> Tensor:
        axes, center = self._get_axes_and_center(x.double())
        sensitivity = 2 * (1 + float((center / axes).abs().amax()))  # rounding x changes the sum by this factor of eps
        return project_with(self._find_nearest, x, self.violation(x) / sensitivity)

    def _find_nearest(self, x: Tensor) -> Tensor:
        axes, center = self._get_axes_and_center(x)
        z, squares = x - center, axes.square()

        def to_unit_ball(multiplier: float) -> Tensor:
            return axes * z / (squares + multiplier)

        norm = float(stable_norm(axes * z))
        low, high = max(0.0, norm - float(squares.amax())), max(0.0, norm - float(squares.amin()))
        point = to_unit_ball(
            find_root(lambda multiplier: 1 / float(stable_norm(to_unit_ball(multiplier))) - 1, low, high)
        )
        return center + axes * (point / stable_norm(point))

    def violation(self, x: Tensor) -> float:
        precise = x.detach().double()
        axes, center = self._get_axes_and_center(precise)
        return max_excess(((precise - center) / axes).square().sum() - 1)

    def diameter(self, shape: Sequence[int]) -> float:
        axes, _ = self._get_axes_and_center(torch.empty(shape, dtype=torch.float64))
        return 2 * float(axes.amax())


@dataclass(frozen=True)
class Unconstrained(ConstraintSet):
    """The whole space. Optimizers take plain gradient steps for parameters with this set."""

    def lmo(self, g: Tensor) -> NoReturn:
        """Raises ValueError: a linear function has no minimum on the whole space."""
        raise ValueError(
            "Unconstrained: a linear function has no minimum on the whole space; use a bounded set for this parameter, "
            "or an optimizer with plain gradient steps for unconstrained ones"
        )

    def support(self, g: Tensor) -> Tensor:
        """0 for g = 0, otherwise infinity."""
        magnitude = g.abs().amax()
        return torch.where(magnitude > 0, torch.full_like(magnitude, math.inf), magnitude)

    def project(self, x: Tensor) -> Tensor:
        return x.detach().clone()

    def project_rows(self, X: Tensor) -> Tensor:
        return X.detach().clone()

    def violation(self, x: Tensor) -> float:
        """0, or NaN if `x` has one."""
        return max_excess(propagate_nan(torch.zeros_like(x), x.detach()))

    def diameter(self, shape: Sequence[int]) -> float:
        return math.inf
