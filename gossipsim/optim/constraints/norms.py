"""Balls of the l_p norms: L1, L2, Linf, and Lp for any p >= 1."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from gossipsim.optim.constraints.base import NormBall, VectorSet, as_vectors, propagate_nan, replace_zeros, stable_norm
from gossipsim.optim.constraints.projection import (
    ProjectedInFloat64,
    clip_to_sum,
    find_root,
    map_over_rows,
    project_rows_with,
)
from gossipsim.spec.signature import checked

_GROUP_SIZE = 32
_MIN_GROUPS = 256
"""With fewer groups, or fewer than 8 per wanted entry, a direct search is as fast."""


def find_largest(g: Tensor, k: int | None = None) -> Tensor:
    """Indices (rows, k) of the k largest magnitudes in each row of g (rows, n). None: of the first largest one.

    On a CPU, `topk` and `argmax` are several times slower than `amax`. So the entries are divided into groups, and only
    the groups with the largest maxima are searched.
    """
    if k is None and g.is_cpu and g.dtype in (torch.float32, torch.float64):  # numpy's `argmax` is vectorized
        return torch.from_numpy(np.abs(g.detach().numpy()).argmax(1, keepdims=True))
    magnitude = g.abs()
    count = k or 1
    num_groups = g.shape[1] // _GROUP_SIZE
    if g.is_cpu and num_groups >= max(_MIN_GROUPS, 8 * count):
        tail_start = num_groups * _GROUP_SIZE
        maxima = magnitude[:, :tail_start].view(len(g), _GROUP_SIZE, num_groups).amax(1)
        groups = maxima.topk(count + 1, sorted=False).indices
        members = (groups.unsqueeze(2) + torch.arange(0, tail_start, num_groups)).flatten(1)
        candidates = torch.cat([members, torch.arange(tail_start, g.shape[1]).expand(len(g), -1)], 1)
        values, order = magnitude.gather(1, candidates).topk(count + 1)
        if (values[:, -2] > values[:, -1]).all():  # a tie is broken by the direct search
            return candidates.gather(1, order[:, :-1])
    elif g.is_cpu and num_groups >= _MIN_GROUPS and (indices := _select_by_threshold(magnitude, count)) is not None:
        return indices
    return magnitude.argmax(1, keepdim=True) if k is None else magnitude.topk(k, sorted=False).indices


def _select_by_threshold(magnitude: Tensor, k: int) -> Tensor | None:
    """Indices (rows, k) of the k largest entries; None if a tie or NaN leaves a choice, which `topk` then makes."""
    if magnitude.dtype not in (torch.float32, torch.float64):
        return None
    indices = np.empty((len(magnitude), k), np.int64)
    for row, selected in zip(magnitude.detach().numpy(), indices, strict=True):
        largest = np.partition(row, -k)[-k:]  # numpy's selection is vectorized, and torch's is not
        positions = np.flatnonzero(row >= largest[0])
        if len(positions) != k or np.isnan(largest).any():
            return None
        selected[:] = positions
    return torch.from_numpy(indices)


@dataclass(frozen=True)
class L1(VectorSet, ProjectedInFloat64, NormBall):
    """Sum of magnitudes <= radius. The oracle returns -radius sign(g_k) at the first largest |g_k|, else 0."""

    polytope: ClassVar[bool] = True

    def norm(self, x: Tensor) -> Tensor:
        return x.abs().sum()

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        # Until this oracle is edited, the engine "fast" runs its compiled copy in engines/fast/frank_wolfe_kernels.py.
        index = find_largest(g)
        largest = g.gather(1, index)
        entry = torch.full_like(largest, self.r).copysign_(-largest)
        return torch.zeros_like(g).scatter_(1, index, propagate_nan(entry, largest))

    def support(self, g: Tensor) -> Tensor:
        return self.r * g.abs().amax()

    def project_rows(self, X: Tensor) -> Tensor:
        norms = as_vectors(X.detach().double()).abs().sum(1)
        return project_rows_with(map_over_rows(self._find_nearest), X, (norms - self.r) / self.r)

    def _find_nearest(self, x: Tensor) -> Tensor:
        """By sorting (Duchi et al., ICML 2008, figure 1)."""
        return torch.copysign(clip_to_sum(x.abs().reshape(-1), self.r, self.r).view(x.shape), x)

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r


@dataclass(frozen=True)
class L2(VectorSet, ProjectedInFloat64, NormBall):
    """Euclidean (Frobenius) norm <= radius. The oracle returns -radius g/||g||, and 0 for g = 0."""

    def norm(self, x: Tensor) -> Tensor:
        return stable_norm(x)

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        # Until this oracle is edited, the engine "fast" runs its compiled copy in engines/fast/frank_wolfe_kernels.py.
        norms = stable_norm(g, 1)
        if g.is_cpu:  # reading the norms is free here, and saves a pass
            numbers = norms.tolist()
            if all(1e-30 < norm < 1e30 for norm in numbers):  # otherwise, -radius/norm could overflow or underflow
                dtype = torch.promote_types(g.dtype, torch.float32)
                return (g * g.new_tensor([-self.r / norm for norm in numbers], dtype=dtype).unsqueeze(1)).to(g.dtype)
            if len(g) > 1:
                return torch.cat([self._find_vertex(row, shape) for row in torch.split(g, 1)])
        return (g / replace_zeros(norms).unsqueeze(1)).mul_(-self.r)

    def support(self, g: Tensor) -> Tensor:
        return self.r * stable_norm(g)

    def _find_nearest(self, x: Tensor) -> Tensor:
        return (x / stable_norm(x)).mul_(self.r)

    def project_rows(self, X: Tensor) -> Tensor:
        def find_nearest(points: Tensor) -> Tensor:
            norms = stable_norm(as_vectors(points), -1)
            return (points / norms.view(-1, *[1] * (X.ndim - 1))).mul_(self.r)

        norms = stable_norm(as_vectors(X.detach().double()), -1)
        return project_rows_with(find_nearest, X, (norms - self.r) / self.r)

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r


@dataclass(frozen=True)
class Linf(VectorSet, NormBall):
    """Largest magnitude <= radius: a box. The oracle returns -radius sign(g), and 0 where g = 0."""

    polytope: ClassVar[bool] = True

    def norm(self, x: Tensor) -> Tensor:
        return x.abs().amax()

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        # Until this oracle is edited, the engine "fast" runs its compiled copy in engines/fast/frank_wolfe_kernels.py.
        return propagate_nan(g.sign().mul_(-self.r), g)

    def support(self, g: Tensor) -> Tensor:
        return self.r * g.abs().sum()

    def project(self, x: Tensor) -> Tensor:
        return x.detach().clamp(-self.r, self.r)

    def project_rows(self, X: Tensor) -> Tensor:
        return self.project(X)

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r * math.sqrt(math.prod(shape))


@checked
@dataclass(frozen=True)
class Lp(VectorSet, ProjectedInFloat64, NormBall):
    """The l_p ball: (sum |x_i|^p)^(1/p) <= radius.

    The oracle returns -radius sign(g) |g|^(q-1) / || |g|^(q-1) ||_p with 1/p + 1/q = 1, and 0 for g = 0. For p = 1, 2
    and infinity the set is identical to :class:`L1`, :class:`L2` and :class:`Linf`. The projection solves y_i + lambda
    y_i^(p-1) = |x_i| by a monotone Newton method, within a bracketed search for the multiplier lambda, to about 1e-13
    of the radius.

    Args:
        radius: A number > 0, ``"auto*V"``, or a function of (name, shape).
        p: A number >= 1, or "inf".

    Raises:
        ValueError: If `p` is invalid.

    >>> Lp(2.0, p=4).lmo(torch.tensor([1.0, -8.0, 0.0]))
    tensor([-0.9850,  1.9699, -0.0000])
    """

    p: float | str

    _depends_on_position: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        p = math.inf if self.p == "inf" else self.p
        if isinstance(p, bool) or not isinstance(p, int | float) or not p >= 1:
            raise ValueError(f'p must be a number >= 1, or "inf", got {self.p!r}')
        object.__setattr__(self, "p", float(p))

    @property
    def _special_case(self) -> L1 | L2 | Linf | None:
        balls: dict[float | str, type[L1 | L2 | Linf]] = {1.0: L1, 2.0: L2, math.inf: Linf}
        return balls[self.p](self.radius) if self.p in balls else None

    def norm(self, x: Tensor) -> Tensor:
        return _power_norm(x, float(self.p))

    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        if self._special_case is not None:
            return self._special_case._find_vertex(g, shape)
        p = float(self.p)
        magnitude = g.double().abs()
        # The exponent is q - 1. The largest power is 1, so their norm cannot overflow.
        power = (magnitude / replace_zeros(magnitude.amax(1, keepdim=True))) ** (1 / (p - 1))
        direction = power / replace_zeros(power.pow(p).sum(1, keepdim=True).pow(1 / p))
        return (torch.copysign(direction, g) * -self.r).to(g.dtype)

    def support(self, g: Tensor) -> Tensor:
        p = float(self.p)
        return self.r * _power_norm(g, math.inf if p == 1 else 1.0 if p == math.inf else p / (p - 1))

    def project(self, x: Tensor) -> Tensor:
        return super().project(x) if self._special_case is None else self._special_case.project(x)

    def _find_nearest(self, x: Tensor) -> Tensor:
        p = float(self.p)
        a = x.abs() / self.r
        norm, dual = float(_power_norm(a, p)), float(_power_norm(a, p / (p - 1)))
        low = (norm - 1) / max(1.0, x.numel() ** (2 / p - 1))  # lambda = ||a - y||_q >= ||a - y||_p / that

        def residual(log_multiplier: float) -> float:
            return math.log(float(_power_norm(_solve_shrinkage(a, math.exp(log_multiplier), p), p)))

        y = _solve_shrinkage(a, math.exp(find_root(residual, math.log(low) - 1e-3, math.log(dual) + 1e-3)), p)
        return torch.copysign(y * (self.r / _power_norm(y, p)), x)

    def diameter(self, shape: Sequence[int]) -> float:
        return float(2 * self.r * max(1.0, math.prod(shape) ** (0.5 - 1 / float(self.p))))


def _power_norm(x: Tensor, p: float) -> Tensor:
    """The l_p norm, without overflow or underflow of powers."""
    if p == 2:
        return stable_norm(x)
    magnitude = x.abs()
    if p == math.inf:
        return magnitude.amax()
    if p == 1:
        return magnitude.sum()
    scale = replace_zeros(magnitude.amax())
    return (magnitude / scale).double().pow(p).sum().pow(1 / p).to(x.dtype) * scale


def _solve_shrinkage(a: Tensor, strength: float, p: float) -> Tensor:
    """y >= 0 with y + strength y^(p-1) = a, elementwise.

    Solved as b u^e + c u = a with e >= 1, which is convex in u: u is y, or y^(p-1) if p < 2. Newton's method decreases
    from the smaller of the two one-term solutions, which is at most twice the solution.
    """
    b, c, e = (strength, 1.0, p - 1) if p >= 2 else (1.0, strength, 1 / (p - 1))
    u = torch.minimum((a / b) ** (1 / e), a / c)
    for _ in range(60):
        power = b * u ** (e - 1)
        step = (power * u + c * u - a) / (e * power + c)
        u = u - step.clamp(min=0)
        if float((step - 1e-16 * u).amax()) <= 0:
            break
    return u if p >= 2 else u**e
