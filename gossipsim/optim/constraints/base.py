"""The interface of feasible sets C, and norm balls with fixed or automatic radii.

    lmo(g)     = argmin_{v in C} <g, v>       linear minimization oracle
    support(g) = max_{v in C} <g, v>          so <g, lmo(g)> = -support(-g), = -support(g) for symmetric sets
    project(x) = argmin_{v in C} ||v - x||_2

A set constrains a whole parameter. Sets of vectors treat a tensor of any shape as one vector, sets of matrices as the
matrix of :func:`as_matrix`. Sets are immutable, independent of parameters, and deterministic.

A radius is a number, a function of (name, shape), or ``"auto*V"``: V times the expected initial L2 norm of the
parameter. :meth:`ConstraintSet.resolve` converts the last two to numbers. All balls with the same V have the same L2
diameter. Source: Pokutta, Spiegel, Zimmer, Deep Neural Network Training with Frank-Wolfe, 2020, arXiv 2010.07243.
"""

from __future__ import annotations

import dataclasses
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar, Self

import torch
from torch import Tensor, nn

from gossipsim.spec.plain import refuse_choices, to_python_numbers

_AUTO_RADIUS = re.compile(r"auto\*(\d+\.?\d*(?:[eE][+-]?\d+)?|\.\d+(?:[eE][+-]?\d+)?)")

NO_LMO = "the feasible set has no method lmo(g); add one, or use a projected method such as ProjectedSGD"


@dataclass(frozen=True)
class Place:
    """Name, shape and module of a parameter, on which rules and automatic radii depend; never its value.

    Attributes:
        name: Full name in the model, such as "layers.0.weight"; "" for a bare tensor.
        shape: Shape of the parameter.
        module: The module that owns it; None for a bare tensor.
    """

    name: str
    shape: tuple[int, ...]
    module: nn.Module | None = None

    @classmethod
    def of(cls, name: str, model: nn.Module) -> Place:
        """The place of the parameter called `name` in `model`."""
        owner, _, attribute = name.rpartition(".")
        module = model.get_submodule(owner)
        return cls(name, tuple(getattr(module, attribute).shape), module)

    @property
    def attribute(self) -> str:
        """Name of the parameter in its module, such as "weight"."""
        return self.name.rpartition(".")[2]

    @property
    def numel(self) -> int:
        """The number of entries."""
        return math.prod(self.shape)


class ConstraintSet(ABC):  # noqa: B024  either lmo or project is enough
    """A closed convex set of tensors.

    Subclasses define `lmo`, and `resolve` if they depend on the parameter. `project`, `violation` and `diameter` are
    optional: projected methods need the first, and the metric `feasibility` one of the first two. If `g` has a NaN, so
    must `lmo(g)`, to keep divergence visible. A set with `project` alone serves projected methods, and need not be
    convex.
    """

    polytope: ClassVar[bool] = False
    """Whether the set is a polytope, and `lmo` returns a vertex for almost all g."""

    def lmo(self, g: Tensor) -> Tensor:
        """A point v of the set that minimizes <g, v>: a new tensor like `g`."""
        raise ValueError(NO_LMO)

    @property
    def has_lmo(self) -> bool:
        """Whether `lmo` is defined."""
        return type(self).lmo is not ConstraintSet.lmo

    def support(self, g: Tensor) -> Tensor:
        """The maximum of <g, v> over the set, as a scalar tensor."""
        return (g * self.lmo(-g)).sum()

    @property
    def has_projection(self) -> bool:
        """Whether `project` is defined."""
        return type(self).project is not ConstraintSet.project

    @property
    def has_violation(self) -> bool:
        """Whether `violation` is defined, or follows from the projection."""
        return self.has_projection or type(self).violation is not ConstraintSet.violation

    def project(self, x: Tensor) -> Tensor:
        """The point of the set closest to `x` in the L2 norm; bitwise equal to `x` if that is feasible."""
        raise ValueError("the feasible set has no method project(x); add one, or use a Frank-Wolfe method")

    def violation(self, x: Tensor) -> float:
        """The largest violation of an inequality that defines the set, in float64; 0 for feasible `x`.

        By default it is the largest entry of |x - project(x)|, or NaN without a projection.
        """
        return max_excess((x - self.project(x)).double().abs()) if self.has_projection else math.nan

    def diameter(self, shape: Sequence[int]) -> float:
        """The largest L2 distance between two points of the set, for tensors of this shape; NaN if it is unknown.

        Raises:
            ValueError: If the set does not support the shape, or its radius is not resolved.
        """
        return math.nan

    def lmo_rows(self, G: Tensor) -> Tensor:
        """`lmo` for every row of `G` (rows, *shape), as a new tensor. Rows are contiguous."""
        return torch.stack([self.lmo(g) for g in G])

    def project_rows(self, X: Tensor) -> Tensor:
        """`project` for every row of `X` (rows, *shape), as a new tensor. Rows are contiguous."""
        return torch.stack([self.project(x) for x in X])

    def contains(self, x: Tensor, tol: float = 1e-6) -> bool:
        """Whether the violation of `x` is at most `tol`; False if `x` has a NaN."""
        return self.violation(x) <= tol

    def resolve(self, place: Place) -> ConstraintSet:
        """This set with its radius resolved for a parameter.

        Raises:
            ValueError: If an automatic radius cannot be determined for this parameter.
        """
        return self


class VectorSet(ConstraintSet):
    """A set whose oracle takes flattened parameters, with the same code for one row and for many.

    Along the last dimension torch returns bitwise the same for a row among many and by itself, for elementwise
    operations with unique rounding, sums, norms, maxima, sorting and indexing. This does not hold for powers and
    exponentials, which use different code at the end of a tensor, and for matrix products, which depend on the memory
    address. On a CPU, such oracles take one row at a time. On other devices, no oracle reads a number on the host.
    """

    _depends_on_position: ClassVar[bool] = False

    @abstractmethod
    def _find_vertex(self, g: Tensor, shape: Sequence[int]) -> Tensor:
        """`lmo` for vectors (rows, numel), for parameters of this shape."""

    def lmo(self, g: Tensor) -> Tensor:
        return self._find_vertex(g.reshape(1, -1), g.shape).view_as(g)

    def lmo_rows(self, G: Tensor) -> Tensor:
        if self._depends_on_position and G.is_cpu:
            return super().lmo_rows(G)
        return self._find_vertex(as_vectors(G), G.shape[1:]).view_as(G)


def broadcast_per_row(scalars: Sequence[float], X: Tensor) -> Tensor:
    """One number per row, in the shape (rows, 1, ...) that broadcasts to X (rows, *shape)."""
    return X.new_tensor(scalars).view(-1, *[1] * (X.ndim - 1))


def as_vectors(X: Tensor) -> Tensor:
    """X (rows, *shape) as (rows, numel), with contiguous rows."""
    return make_rows_contiguous(X.reshape(X.shape[0], -1))


def make_rows_contiguous(X: Tensor) -> Tensor:
    """X (rows, *shape) with contiguous rows, copied if necessary: bits of sums depend on the order in memory."""
    return X if X.is_contiguous() or X[0].is_contiguous() else X.contiguous()


Radius = float | str | Callable[[str, tuple[int, ...]], float]


def check_radius(radius: Radius) -> None:
    """Raises ValueError unless `radius` is a number > 0, "auto*V" with V > 0, or a function."""
    size = parse_auto_multiple(radius) if isinstance(radius, str) else radius
    if callable(size):
        return
    if isinstance(size, bool) or not isinstance(size, (int, float)) or not 0 < size < math.inf:
        raise ValueError(
            f'radius must be a number > 0, "auto*V" with V > 0, or a function of (name, shape), got {radius!r}'
        )


def parse_auto_multiple(radius: str) -> float | None:
    """V in "auto*V"; None for any other string."""
    match = _AUTO_RADIUS.fullmatch(radius.replace(" ", ""))
    return None if match is None else float(match[1])


@dataclass(frozen=True)
class Scaled(ConstraintSet):
    """A set proportional to its radius: C = radius C_1.

    Args:
        radius: A number > 0, ``"auto*V"`` with V > 0, or a function of (name, shape).

    Raises:
        ValueError: For any other radius.
    """

    radius: Radius

    def __post_init__(self) -> None:
        refuse_choices(type(self).__name__, vars(self))
        object.__setattr__(self, "radius", to_python_numbers(self.radius))
        check_radius(self.radius)

    @property
    def r(self) -> float:
        """The radius as a number."""
        if isinstance(self.radius, (int, float)):
            return float(self.radius)
        raise ValueError(
            f"radius {self.radius!r} depends on the parameter; create the optimizer with for_model(model, ...), or "
            "use a number"
        )

    def resolve(self, place: Place) -> Self:
        """This set with a numeric radius. "auto*V" gives the L2 diameter 2 V E||initial value||."""
        if callable(self.radius):
            return dataclasses.replace(self, radius=self.radius(place.name, place.shape))
        if not isinstance(self.radius, str):
            return self
        multiple = parse_auto_multiple(self.radius)
        assert multiple is not None
        diameter = 2 * multiple * initial_norm(place, self.radius)
        unit_diameter = dataclasses.replace(self, radius=1.0).diameter(place.shape)
        if unit_diameter <= 0:
            raise ValueError(f"radius {self.radius!r}: the set is a single point for the shape {place.shape}")
        return dataclasses.replace(self, radius=diameter / unit_diameter)


@dataclass(frozen=True)
class NormBall(Scaled):
    """{x : norm(x) <= radius}, symmetric around zero."""

    @abstractmethod
    def norm(self, x: Tensor) -> Tensor:
        """The norm that defines the ball, as a scalar tensor."""

    def violation(self, x: Tensor) -> float:
        return max_excess(self.norm(x.detach().double()) - self.r)


def as_matrix(x: Tensor) -> Tensor:
    """A parameter as a matrix: unchanged in two dimensions, (out, in*k*k) for convolutions, otherwise one column.

    >>> as_matrix(torch.zeros(8, 4, 3, 3)).shape, as_matrix(torch.zeros(5)).shape
    (torch.Size([8, 36]), torch.Size([5, 1]))
    """
    return x.reshape(matrix_shape(x.shape))


def as_matrices(X: Tensor, stacks: bool | None = False) -> Tensor:
    """:func:`as_matrix` for every row of X (rows, *shape). With `stacks`, the matrices of all rows' stacks."""
    if stacks and X.ndim > 3:
        return X.flatten(0, -3)
    return X.reshape(len(X), *matrix_shape(X.shape[1:]))


def matrix_shape(shape: Sequence[int], stacks: bool | None = False) -> tuple[int, int]:
    """The shape of :func:`as_matrix` for a tensor of this shape. With `stacks`, that of one matrix of a stack."""
    if len(shape) < 2:
        return math.prod(shape), 1
    if stacks:
        return shape[-2], shape[-1]
    return shape[0], math.prod(shape[1:])


def stable_norm(x: Tensor, dim: int | None = None) -> Tensor:
    """The L2 norm, without overflow or underflow of squares.

    Squares are summed in float64: torch's sum over 10**7 entries in float32 has errors of up to 4e-4.
    """
    if x.dtype != torch.float64:
        precise: Tensor = torch.linalg.vector_norm(x, dim=dim, dtype=torch.float64)
        return precise.to(x.dtype)
    largest = x.abs().amax() if dim is None else x.abs().amax(dim, keepdim=True)
    scale = replace_zeros(largest)
    norm: Tensor = torch.linalg.vector_norm(x / scale, dim=dim) * (scale if dim is None else scale.squeeze(dim))
    return norm


def replace_zeros(norm: Tensor) -> Tensor:
    """`norm` with zeros replaced by 1, for dividing zero vectors."""
    return norm.masked_fill(norm == 0, 1)


def propagate_nan(values: Tensor, g: Tensor) -> Tensor:
    """Sets `values` to NaN where `g` is not finite, in place, and returns them.

    Signs, comparisons and sorting turn even a NaN gradient into a finite vertex, which would hide that a node has
    diverged. Adding zero times `g` takes one pass, and a GPU need not wait for the result of a test.
    """
    return values.add_(g, alpha=0)


def max_excess(*amounts: Tensor) -> float:
    """The largest entry of all tensors, but at least 0; NaN if there is one."""
    largest = [amount.amax() if amount.dim() else amount for amount in amounts]
    worst = float(largest[0] if len(largest) == 1 else torch.stack(largest).amax())
    return worst if not worst <= 0 else 0.0


_LINEAR_LAYERS = (
    nn.Linear,
    nn.Conv1d,
    nn.Conv2d,
    nn.Conv3d,
    nn.ConvTranspose1d,
    nn.ConvTranspose2d,
    nn.ConvTranspose3d,
)
_NORMALIZATION_LAYERS = (nn.GroupNorm, nn.LayerNorm, nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)


class UnknownScale(ValueError):
    """The initialization of a parameter gives no automatic radius."""


def initial_norm(place: Place, radius: str = "auto") -> float:
    """The expected initial L2 norm of a parameter, by the type of its module. Does not depend on its value.

    Weights and biases of linear and convolution layers are uniform in +-1/sqrt(fan_in), with norm sqrt(numel/(3
    fan_in)). In normalization layers weights start at one and biases at zero. Other modules can have a method
    ``initial_norm(param_name) -> float``.

    Raises:
        ValueError: If the norm is zero or unknown.
    """
    module = place.module
    if module is None:
        raise ValueError(
            f"radius {radius!r} depends on the parameter's module; create the optimizer with for_model(model, ...), or "
            "use a number"
        )
    custom_norm = getattr(module, "initial_norm", None)
    if callable(custom_norm):
        norm = float(custom_norm(place.attribute))
    elif isinstance(module, _LINEAR_LAYERS):
        fan_in = module.weight[0].numel()  # like torch, also for transposed convolutions
        norm = math.sqrt(place.numel / (3 * fan_in))
    elif isinstance(module, _NORMALIZATION_LAYERS):
        norm = math.sqrt(place.numel) if place.attribute == "weight" else 0.0
    else:
        raise UnknownScale(
            f"radius {radius!r}: the initialization of {type(module).__name__}.{place.attribute} is unknown; "
            "use a number"
        )
    if not norm > 0:
        raise UnknownScale(
            f"radius {radius!r}: {type(module).__name__}.{place.attribute} starts at zero, which gives no scale; use a "
            "number"
        )
    return norm
