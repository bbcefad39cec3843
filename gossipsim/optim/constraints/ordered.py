"""Sets defined by sorted entries: ordered weighted L1 balls, including the K-norm ball, and the permutahedron.

    J_w(x) = sum_i w_i |x|_(i),   |x|_(1) >= |x|_(2) >= ...,   w_1 >= w_2 >= ... >= 0

Both projections are isotonic regressions (pool adjacent violators) of the sorted entries.
Bogdan et al., SLOPE, Annals of Applied Statistics 9, 2015 (the prox of J_w); Negrinho and Martins, Orbit
Regularization, NeurIPS 2014; Blondel et al., Fast Differentiable Sorting and Ranking, ICML 2020 (permutahedron).
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import scipy  # loads subpackages on first use
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.optim.constraints.base import NormBall, VectorSet, max_excess, propagate_nan
from gossipsim.optim.constraints.entries import entries_like, freeze_entries
from gossipsim.optim.constraints.norms import L1
from gossipsim.optim.constraints.projection import ProjectedInFloat64, project_with
from gossipsim.optim.constraints.simplices import check_count, resolve_count
from gossipsim.spec.signature import checked

Array = NDArray[np.float64]

_MAX_DISTANCE = 1e8
"""Points farther away, in radii, are projected from this distance: the projection no longer changes, except between
entries that differ by less than 1e-8 of the largest."""


@dataclass(frozen=True)
class _OrderedBall(ProjectedInFloat64, NormBall):
    """Base class of balls {J_w(x) <= radius}; subclasses define the weights."""

    polytope: ClassVar[bool] = True

    @abstractmethod
    def _get_weights(self, x: Tensor) -> Tensor:
        """Non-increasing weights (numel,), with the dtype and device of `x`."""

    def _find_nearest(self, x: Tensor) -> Tensor:
        """By Newton's method on the piecewise linear equation J_w(prox(x; lambda)) = radius.

        The result is feasible up to rounding. Its distance to the exact projection is about 1e-16 times the largest
        |x_i|, and at most 1e-8 radii.
        """
        largest, order = x.abs().reshape(-1).sort(descending=True, stable=True)
        weights = self._get_weights(x).cpu().numpy()
        shrunk = _project_ordered_ball(largest.cpu().numpy() / self.r, weights) * self.r
        flat = torch.empty_like(largest).scatter_(0, order, torch.from_numpy(shrunk).to(x.device))
        return torch.copysign(flat.view(x.shape), x)


@checked
@dataclass(frozen=True)
class KNormBall(VectorSet, _OrderedBall):
    """The sum of the k largest |x_i| <= radius: the convex hull of the balls L1(radius) and Linf(radius/k).

    The oracle returns the better result of these two. If k is at least the number of entries, the set is the ball L1.

    Args:
        radius: A number > 0, ``"auto*V"``, or a function of (name, shape).
        k: An integer >= 1, or a fraction in (0, 1) of the number of entries (rounded, at least 1).

    Raises:
        ValueError: If `k` is invalid.
    """

    k: float

    def __post_init__(self) -> None:
        super().__post_init__()
        check_count(self.k)

    def _resolve_k(self, shape: Sequence[int]) -> int:
        return min(resolve_count(self.k, math.prod(shape)), math.prod(shape))

    def _get_weights(self, x: Tensor) -> Tensor:
        weights = torch.zeros_like(x).reshape(-1)
        weights[: self._resolve_k(x.shape)] = 1
        return weights

    def norm(self, x: Tensor) -> Tensor:
        return x.abs().reshape(-1).topk(self._resolve_k(x.shape)).values.sum()

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        k = self._resolve_k(shape)
        magnitude = g.abs()
        l1_is_better = k * magnitude.amax(1, keepdim=True) >= magnitude.sum(1, keepdim=True)
        l1_vertex = L1(self.r)._find_vertex(-g, shape)
        return -propagate_nan(torch.where(l1_is_better, l1_vertex, g.sign() * (self.r / k)), g)

    def support(self, g: Tensor) -> Tensor:
        magnitude = g.abs()
        return self.r * torch.maximum(magnitude.amax(), magnitude.sum() / self._resolve_k(g.shape))

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r * max(1.0, math.sqrt(math.prod(shape)) / self._resolve_k(shape))


@dataclass(frozen=True)
class OrderedWeightedL1(VectorSet, _OrderedBall):
    """sum_i w_i |x|_(i) <= radius, with |x|_(1) the largest magnitude (OWL, SLOPE; OSCAR for linear weights).

    The vertices have k entries +-radius/(w_1 + ... + w_k) for some k; the oracle returns the best of them.

    Args:
        radius: A number > 0, ``"auto*V"``, or a function of (name, shape).
        weights: One per entry of the parameter, non-increasing and >= 0, the first > 0.

    Raises:
        ValueError: If the weights are invalid; from all methods if their number is not that of the entries.

    >>> OrderedWeightedL1(1.0, [3.0, 1.0]).lmo(torch.tensor([-3.0, 2.0]))
    tensor([ 0.2500, -0.2500])
    """

    weights: Sequence[float]

    def __post_init__(self) -> None:
        super().__post_init__()
        weights = freeze_entries(self, "weights")
        ordered = weights.ndim == 1 and bool((weights.diff() <= 0).all())
        if not ordered or weights[-1] < 0 or weights[0] <= 0:
            raise ValueError(
                f"weights must be a list of non-increasing numbers >= 0, the first above 0, got {self.weights!r}"
            )

    def _get_weights(self, x: Tensor) -> Tensor:
        return entries_like(self, "weights", x.reshape(-1))

    def norm(self, x: Tensor) -> Tensor:
        return self._get_weights(x) @ x.abs().reshape(-1).sort(descending=True).values

    def _average_prefixes(self, g: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """For the k largest |g|, for every k: sum / sum of weights; 1 / sum of weights; and their indices.

        For vectors (rows, numel), the first and the last have this shape, the second is (numel,).
        """
        largest, order = g.abs().sort(dim=-1, descending=True, stable=True)
        scales = 1 / self._get_weights(g[0]).cumsum(0)
        return largest.cumsum(-1) * scales, scales, order

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        averages, scales, order = self._average_prefixes(g)
        best = averages.argmax(-1, keepdim=True)
        magnitudes = self.r * scales[best] * (torch.arange(g.shape[-1], device=g.device) <= best).to(g.dtype)
        sorted_g = g.gather(-1, order)
        return torch.empty_like(g).scatter_(-1, order, propagate_nan(-magnitudes * sorted_g.sign(), sorted_g))

    def support(self, g: Tensor) -> Tensor:
        return self.r * self._average_prefixes(g.reshape(1, -1))[0].amax()

    def diameter(self, shape: Sequence[int]) -> float:
        sums = self._get_weights(torch.empty(shape, dtype=torch.float64)).cumsum(0)
        return 2 * self.r * float((torch.arange(1, len(sums) + 1).double().sqrt() / sums).amax())


@dataclass(frozen=True)
class Permutahedron(VectorSet):
    """The convex hull of all permutations of the weights, that is, all doubly stochastic matrices times the weights.

    The oracle assigns the largest weight to the smallest entry of g, and so on.

    Args:
        weights: One per entry of the parameter, in any order.

    Raises:
        ValueError: If the weights are invalid; from all methods if their number is not that of the entries.

    >>> Permutahedron([1.0, 2.0, 3.0]).lmo(torch.tensor([5.0, -1.0, 0.0]))
    tensor([1., 3., 2.])
    """

    weights: Sequence[float]

    polytope: ClassVar[bool] = True

    def __post_init__(self) -> None:
        weights = freeze_entries(self, "weights")
        if weights.ndim != 1:
            raise ValueError(f"weights must be a list of numbers, got {self.weights!r}")

    def _sort_weights(self, x: Tensor) -> Tensor:
        return entries_like(self, "weights", x.reshape(-1)).sort(descending=True).values

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        order = g.sort(dim=-1, stable=True).indices
        weights = self._sort_weights(g[0]).expand_as(g)
        return propagate_nan(torch.empty_like(g).scatter_(-1, order, weights), g)

    def support(self, g: Tensor) -> Tensor:
        return self._sort_weights(g) @ g.reshape(-1).sort(descending=True).values

    def project(self, x: Tensor) -> Tensor:
        """By pooling adjacent violators."""
        scale = float(self._sort_weights(x.double()).abs().sum())
        return project_with(self._find_nearest, x, self.violation(x) / scale if scale > 0 else self.violation(x))

    def _find_nearest(self, x: Tensor) -> Tensor:
        largest, order = x.reshape(-1).sort(descending=True, stable=True)
        weights = self._sort_weights(x).cpu().numpy()
        # gaps above the range of the weights decouple both sides, so larger ones can be clipped
        gaps = np.minimum(-np.diff(largest.cpu().numpy()), weights[0] - weights[-1])
        ordered = np.append(np.cumsum(gaps[::-1])[::-1], 0.0)
        nearest = ordered - _pool_adjacent_violators(ordered - weights).x
        return torch.empty_like(largest).scatter_(0, order, torch.from_numpy(nearest).to(x.device)).view(x.shape)

    def violation(self, x: Tensor) -> float:
        """Violation of the inequalities: sums of the k largest entries <= those of weights, with equality for all."""
        precise = x.detach().double()
        sums = (precise.reshape(-1).sort(descending=True).values - self._sort_weights(precise)).cumsum(0)
        return max_excess(sums, sums[-1].abs())

    def diameter(self, shape: Sequence[int]) -> float:
        weights = self._sort_weights(torch.empty(shape, dtype=torch.float64))
        return float((weights - weights.flip(0)).norm())


def _pool_adjacent_violators(values: Array) -> Any:
    """The closest non-increasing vector `x`, and its `blocks` of equal entries."""
    return scipy.optimize.isotonic_regression(values, increasing=False)


def _project_ordered_ball(largest: Array, weights: Array) -> Array:
    """Projects non-increasing entries >= 0 onto {y : w y <= 1}, for y non-increasing and >= 0."""
    largest = largest * min(1.0, _MAX_DISTANCE / largest[0])
    low, high = 0.0, float((np.cumsum(largest) / np.cumsum(weights)).max())
    strength = 0.0
    for _ in range(200):
        pooled = _pool_adjacent_violators(largest - strength * weights)
        nearest = np.maximum(pooled.x, 0.0)
        norm = float(weights @ nearest)
        low, high = (strength, high) if norm > 1 else (low, strength)
        starts = pooled.blocks[:-1]
        means = np.add.reduceat(weights, starts) / np.diff(pooled.blocks)
        slope = float((np.diff(pooled.blocks) * means**2)[pooled.x[starts] > 0].sum())
        step = (norm - 1) / slope if slope > 0 else math.inf
        if abs(norm - 1) <= 1e-14 or abs(step) <= 1e-15 * strength or high - low <= 1e-15 * high:
            break
        candidate = strength + step
        strength = candidate if low < candidate < high else (low + high) / 2
    return np.asarray(nearest / max(norm, 1.0) if norm > 0 else nearest)
