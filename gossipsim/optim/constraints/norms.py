"""Balls of the l_p norms: L1, L2, Linf, and Lp for any p >= 1."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from gossipsim.optim.constraints.base import NormBall, as_vectors, broadcast_per_row, replace_zeros, stable_norm
from gossipsim.optim.constraints.projection import (
    clip_to_sum,
    find_root,
    map_over_rows,
    project_rows_with,
    project_with,
)

_ARGMAX_BLOCK = 256


def blocked_argmax(magnitude: Tensor) -> int:
    """The index of the first largest entry of a vector, or of a NaN.

    Works in blocks: on a CPU, torch's argmax takes 290 us for 200,000 entries, 4 times as long as the rest of an
    oracle, and 53 us in blocks.
    """
    tail_start = len(magnitude) // _ARGMAX_BLOCK * _ARGMAX_BLOCK
    if tail_start <= _ARGMAX_BLOCK:
        return int(magnitude.argmax())
    blocks = magnitude[:tail_start].view(-1, _ARGMAX_BLOCK)
    block = int(blocks.amax(1).argmax())
    k = block * _ARGMAX_BLOCK + int(blocks[block].argmax())
    if tail_start < len(magnitude):
        tail_index = tail_start + int(magnitude[tail_start:].argmax())
        candidates = magnitude[[k, tail_index]]
        k = (k, tail_index)[int(candidates.argmax())]
    return k


def blocked_argmax_rows(magnitude: Tensor) -> Tensor:
    """:func:`blocked_argmax` of vectors (..., n): (..., 1)."""
    n = magnitude.shape[-1]
    if n < 2 * _ARGMAX_BLOCK or not magnitude.is_cpu:
        return magnitude.argmax(-1, keepdim=True)
    return torch.tensor([blocked_argmax(row) for row in magnitude.view(-1, n)]).view(*magnitude.shape[:-1], 1)


def _is_safe_divisor(norm: float) -> bool:
    """Whether dividing by the norm is far from overflow."""
    return 1e-30 < norm < 1e30


@dataclass(frozen=True)
class L1(NormBall):
    """Sum of magnitudes <= radius. The oracle returns -radius sign(g_k) at the first largest |g_k|, else 0."""

    polytope: ClassVar[bool] = True

    def norm(self, x: Tensor) -> Tensor:
        return x.abs().sum()

    def lmo(self, g: Tensor) -> Tensor:
        flat = g.reshape(-1)
        k = blocked_argmax(flat.abs())
        vertex = torch.zeros_like(flat)
        vertex[k] = self._get_vertex_entry(float(flat[k]))
        return vertex.view(g.shape)

    def lmo_rows(self, G: Tensor) -> Tensor:
        flat = as_vectors(G)
        k = blocked_argmax_rows(flat.abs())
        entries = [self._get_vertex_entry(largest) for largest in flat.gather(1, k).squeeze(1).tolist()]
        return torch.zeros_like(flat).scatter_(1, k, broadcast_per_row(entries, flat)).view_as(G)

    def _get_vertex_entry(self, largest: float) -> float:
        return 0 * largest - math.copysign(self.r, largest)  # NaN for a NaN

    def support(self, g: Tensor) -> Tensor:
        return self.r * g.abs().amax()

    def project(self, x: Tensor) -> Tensor:
        """By sorting (Duchi et al., ICML 2008, figure 1), in float64."""
        return project_with(self._find_nearest, x, self.violation(x) / self.r)

    def project_rows(self, X: Tensor) -> Tensor:
        norms = as_vectors(X.detach().double()).abs().sum(1)
        return project_rows_with(map_over_rows(self._find_nearest), X, (norms - self.r) / self.r)

    def _find_nearest(self, x: Tensor) -> Tensor:
        return torch.copysign(clip_to_sum(x.abs().reshape(-1), self.r, self.r).view(x.shape), x)

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r


@dataclass(frozen=True)
class L2(NormBall):
    """Euclidean (Frobenius) norm <= radius. The oracle returns -radius g/||g||, and 0 for g = 0."""

    def norm(self, x: Tensor) -> Tensor:
        return stable_norm(x)

    def lmo(self, g: Tensor) -> Tensor:
        norm = float(stable_norm(g))
        if _is_safe_divisor(norm):
            return g * (-self.r / norm)
        return (g / (norm or 1.0)).mul_(-self.r)  # -radius/norm could overflow or underflow

    def lmo_rows(self, G: Tensor) -> Tensor:
        norms = stable_norm(as_vectors(G), -1).tolist()
        if all(map(_is_safe_divisor, norms)):
            return G * broadcast_per_row([-self.r / norm for norm in norms], G)
        return super().lmo_rows(G)

    def support(self, g: Tensor) -> Tensor:
        return self.r * stable_norm(g)

    def project(self, x: Tensor) -> Tensor:
        return project_with(lambda y: (y / stable_norm(y)).mul_(self.r), x, self.violation(x) / self.r)

    def project_rows(self, X: Tensor) -> Tensor:
        def find_nearest(points: Tensor) -> Tensor:
            norms = stable_norm(as_vectors(points), -1)
            return (points / norms.view(-1, *[1] * (X.ndim - 1))).mul_(self.r)

        norms = stable_norm(as_vectors(X.detach().double()), -1)
        return project_rows_with(find_nearest, X, (norms - self.r) / self.r)

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r


@dataclass(frozen=True)
class Linf(NormBall):
    """Largest magnitude <= radius: a box. The oracle returns -radius sign(g), and 0 where g = 0."""

    polytope: ClassVar[bool] = True

    def norm(self, x: Tensor) -> Tensor:
        return x.abs().amax()

    def lmo(self, g: Tensor) -> Tensor:
        return g.sign().mul_(-self.r).add_(g, alpha=0)  # sign(NaN) is 0; adding 0 g restores NaN

    def lmo_rows(self, G: Tensor) -> Tensor:
        return self.lmo(G)

    def support(self, g: Tensor) -> Tensor:
        return self.r * g.abs().sum()

    def project(self, x: Tensor) -> Tensor:
        return x.detach().clamp(-self.r, self.r)

    def project_rows(self, X: Tensor) -> Tensor:
        return self.project(X)

    def diameter(self, shape: Sequence[int]) -> float:
        return 2 * self.r * math.sqrt(math.prod(shape))


@dataclass(frozen=True)
class Lp(NormBall):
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

    def __post_init__(self) -> None:
        super().__post_init__()
        p = math.inf if self.p == "inf" else self.p
        if isinstance(p, bool) or not isinstance(p, int | float) or not p >= 1:
            raise ValueError(f'p must be a number >= 1, or "inf", got {self.p!r}')
        object.__setattr__(self, "p", float(p))

    @property
    def _special_case(self) -> NormBall | None:
        balls: dict[float | str, type[NormBall]] = {1.0: L1, 2.0: L2, math.inf: Linf}
        return balls[self.p](self.radius) if self.p in balls else None

    def norm(self, x: Tensor) -> Tensor:
        return _power_norm(x, float(self.p))

    def lmo(self, g: Tensor) -> Tensor:
        if self._special_case is not None:
            return self._special_case.lmo(g)
        magnitude = g.double().abs()
        power = (magnitude / replace_zeros(magnitude.amax())) ** (1 / (float(self.p) - 1))  # the exponent is q - 1
        direction = power / replace_zeros(_power_norm(power, float(self.p)))
        return (torch.copysign(direction, g) * -self.r).to(g.dtype)

    def support(self, g: Tensor) -> Tensor:
        p = float(self.p)
        return self.r * _power_norm(g, math.inf if p == 1 else 1.0 if p == math.inf else p / (p - 1))

    def project(self, x: Tensor) -> Tensor:
        if self._special_case is not None:
            return self._special_case.project(x)
        return project_with(self._find_nearest, x, self.violation(x) / self.r)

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
