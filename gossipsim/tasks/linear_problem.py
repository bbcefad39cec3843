"""Linear models: their detection, their losses, and their loss over all nodes as a function of the parameters.

f(x) = sum_i w_i loss(<a_i, x>, t_i) + l2/2 ||x||^2,    w_i = 1 / (N m) for a sample of a node with m samples

An output z is one number per sample, or C numbers for C classes. With y = +-1 for two classes and targets t:

    logistic       log(1 + exp(-y z))                   softmax   log sum_c exp(z_c) - z_t
    least_squares  (z - t)^2 / 2                        hinge     max(0, 1 - y z)
    huber          (z - t)^2 / 2 if |z - t| <= delta, otherwise delta (|z - t| - delta / 2)

Each is convex in z, and therefore in the parameters of a linear model. Huber: Annals of Mathematical Statistics 35,
1964. :mod:`~gossipsim.tasks.linear_optimum` minimizes f.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.data.sparse import SparseRows
from gossipsim.tasks.task import split_by_parameter
from gossipsim.utils.functional import call_with_parameters
from gossipsim.utils.streams import generator

_MAX_FACTOR_WORK = 2e11
"""Maximum number of multiplications to factorize the data: about a minute."""

_CHUNK_ENTRIES = 1 << 22
"""Number of entries of a sparse table that are made dense at a time."""


Name = Literal["logistic", "softmax", "least_squares", "huber", "hinge"]

_MIN_CURVATURE = 1e-7
"""Curvature of the linear parts of the Huber loss for solvers, whose equations would otherwise be singular."""

CLASSIFICATION_LOSSES = ("logistic", "softmax", "hinge")
"""Losses whose targets are classes."""


@dataclass(frozen=True)
class Objective:
    """One of the losses in the docstring of this module, with its first two derivatives for solvers.

    Attributes:
        delta: Transition of the Huber loss from quadratic to linear. Other losses ignore it.
    """

    name: Name
    delta: float = 1.0

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        """The mean over a batch; `output` is (batch,), (batch, 1) or (batch, classes).

        Raises:
            ValueError: The number of outputs does not match the loss.
        """
        if output.dim() == 2 and output.shape[1] > 1:
            if self.name not in ("logistic", "softmax"):
                problem = f"{self.name} needs one output per sample, got {output.shape[1]}"
                raise ValueError(f"{problem}: use gossipsim.models.Vector")
            return functional.cross_entropy(output, target)
        if self.name == "softmax":
            raise ValueError("softmax needs an output for each class: use gossipsim.models.LogisticRegression")
        output, target = output.reshape(target.shape), target.to(output.dtype)
        if self.name == "logistic":
            return functional.binary_cross_entropy_with_logits(output, target)
        return self.compute_scalar_losses(output, target).mean()

    def compute_scalar_losses(self, output: Tensor, target: Tensor) -> Tensor:
        """The losses of single outputs (samples,), except for the logistic loss."""
        if self.name == "hinge":
            return (1 - (2 * target - 1) * output).clamp(min=0)
        error = output - target
        if self.name == "least_squares":
            return error.square() / 2
        bounded = error.clamp(-self.delta, self.delta)
        return bounded * (error - bounded / 2)

    def values(self, output: Tensor, target: Tensor) -> Tensor:
        """The loss of every sample, (samples,), from its outputs (samples, k)."""
        if output.shape[1] > 1:
            return functional.cross_entropy(output, target, reduction="none")
        output, target = output[:, 0], target.to(output.dtype)
        if self.name == "logistic":
            return functional.binary_cross_entropy_with_logits(output, target, reduction="none")
        return self.compute_scalar_losses(output, target)

    def slope(self, output: Tensor, target: Tensor) -> Tensor:
        """The derivatives of the losses by the outputs (samples, k), of the same shape."""
        if output.shape[1] > 1:
            return torch.softmax(output, 1).sub_(functional.one_hot(target, output.shape[1]))
        t = target.to(output.dtype).unsqueeze(1)
        if self.name == "logistic":
            minus_y = 1 - 2 * t  # -y avoids cancellation for well classified samples
            return minus_y * torch.sigmoid(minus_y * output)
        return (output - t) if self.name == "least_squares" else (output - t).clamp_(-self.delta, self.delta)

    def curvatures(self, output: Tensor, target: Tensor) -> Tensor:
        """The second derivatives with respect to each output (samples, k), of the same shape."""
        if output.shape[1] > 1:
            p = torch.softmax(output, 1)
            return p * (1 - p)
        if self.name == "logistic":
            return torch.sigmoid(output) * torch.sigmoid(-output)
        if self.name == "least_squares":
            return torch.ones_like(output)
        inside = (output - target.to(output.dtype).unsqueeze(1)).abs() <= self.delta
        return inside.to(output.dtype).clamp(min=_MIN_CURVATURE)

    def hessian(self, output: Tensor, target: Tensor) -> Callable[[Tensor], Tensor]:
        """The Hessian at `output` (samples, k), as a function of directions (samples, k)."""
        if output.shape[1] > 1:
            p = torch.softmax(output, 1)
            return lambda v: p * (v - (p * v).sum(1, keepdim=True))
        curvatures = self.curvatures(output, target)
        return lambda v: curvatures * v

    def bound_curvature(self, outputs: int) -> float:
        """An upper bound on the eigenvalues of the Hessian."""
        if outputs > 1:
            return 0.5
        return 0.25 if self.name == "logistic" else 1.0


class Readout(NamedTuple):
    """A linear model, whose parameters are a matrix (outputs, columns), followed by the intercepts if it has any."""

    outputs: int
    intercept: bool


def detect_readout(model: nn.Module, input_shape: tuple[int, ...]) -> Readout | None:
    """The structure of a linear model, determined with random parameters and inputs; None for other models."""
    stream = generator(0, None, "linear model")
    params = {name: p for name, p in model.named_parameters() if p.requires_grad}
    x = torch.randn(sum(p.numel() for p in params.values()), dtype=torch.float64, generator=stream)
    inputs = torch.randn(3, *input_shape, dtype=torch.float64, generator=stream)
    training = model.training
    try:
        with torch.no_grad():
            output = call_with_parameters(model.eval(), split_by_parameter(x, params).values(), inputs)
    finally:
        model.train(training)
    outputs, columns = 1 if output.dim() == 1 else output.shape[1], math.prod(input_shape)
    structure = Readout(outputs, len(x) == outputs * (columns + 1))
    if len(x) != outputs * (columns + structure.intercept):
        return None
    weights, intercept = x[: outputs * columns].view(outputs, columns), x[outputs * columns :]
    expected = inputs.flatten(1) @ weights.T + (intercept if structure.intercept else 0)
    return structure if torch.allclose(output.reshape(3, -1), expected, rtol=1e-9, atol=1e-9) else None


def weigh_samples(shards: Sequence[Tensor], samples: int) -> Tensor:
    """The weights w (samples,) with which every node counts equally. Shards may overlap."""
    sizes = torch.tensor([len(shard) for shard in shards])
    by_position = torch.repeat_interleave(1 / (len(shards) * sizes.double()), sizes)
    return torch.bincount(torch.cat(list(shards)), by_position, minlength=samples)


@dataclass(frozen=True, eq=False)
class EmpiricalRisk:
    """The function f. x has the shape (outputs, columns), with the intercepts as the last column.

    Attributes:
        features: (samples, columns) float64.
        targets: (samples,).
        weights: (samples,).
    """

    objective: Objective
    features: Tensor
    targets: Tensor
    weights: Tensor
    l2: float
    outputs: int = 1
    intercept: bool = False

    @property
    def width(self) -> int:
        return self.features.shape[1] + self.intercept

    @property
    def size(self) -> int:
        """Number of operations for a product with A and one with its transpose. Each costs at least the columns."""
        entries = self.features.matrix.nnz if isinstance(self.features, SparseRows) else self.features.numel()
        return 2 * self.outputs * max(entries, self.width)

    @property
    def has_few_columns(self) -> bool:
        """Whether matrices (width, width) can be computed quickly."""
        return len(self.weights) * (self.width + 1) ** 2 <= _MAX_FACTOR_WORK

    def iter_blocks(self) -> Iterator[tuple[slice, Tensor]]:
        """The data in blocks: samples and their rows of A."""
        samples, size = len(self.weights), max(self.width, _CHUNK_ENTRIES // self.width)
        for rows in (slice(start, min(start + size, samples)) for start in range(0, samples, size)):
            yield rows, self.get_dense_rows(rows)

    def get_dense_rows(self, rows: slice) -> Tensor:
        """Rows of A as a dense matrix, with ones for the intercept."""
        features = self.features[rows]
        A = torch.from_numpy(features.matrix.toarray()) if isinstance(features, SparseRows) else features
        return torch.cat([A, torch.ones(len(A), 1, dtype=torch.float64)], 1) if self.intercept else A

    def apply(self, x: Tensor) -> Tensor:
        """The outputs (samples, outputs)."""
        columns = self.features.shape[1]
        weights = x[:, :columns].T
        outputs = self.features @ weights
        return outputs + x[:, columns] if self.intercept else outputs

    def apply_transpose(self, G: Tensor) -> Tensor:
        """A^T G in the shape of x: the gradient of <G, apply(x)>."""
        if isinstance(self.features, SparseRows):
            product = torch.from_numpy(self.features.transposed @ G.numpy()).T
        else:
            product = G.T @ self.features
        return torch.cat([product, G.sum(0).unsqueeze(1)], 1) if self.intercept else product

    def flatten_params(self, x: Tensor) -> Tensor:
        """x in the order of a model's parameters: the matrix, then the intercepts."""
        return torch.cat([x[:, :-1].reshape(-1), x[:, -1]]) if self.intercept else x.reshape(-1)

    def unflatten_params(self, x: Tensor) -> Tensor:
        """The inverse of :meth:`flatten_params`."""
        if not self.intercept:
            return x.view(self.outputs, -1)
        split = self.outputs * self.features.shape[1]
        return torch.cat([x[:split].view(self.outputs, -1), x[split:].unsqueeze(1)], 1)

    def value(self, x: Tensor, z: Tensor | None = None) -> float:
        z = self.apply(x) if z is None else z
        return float(self.weights @ self.objective.values(z, self.targets)) + self.l2 / 2 * float(x.square().sum())

    def gradient(self, x: Tensor, z: Tensor | None = None) -> Tensor:
        z = self.apply(x) if z is None else z
        return self.apply_transpose(self.weights.unsqueeze(1) * self.objective.slope(z, self.targets)) + self.l2 * x

    @cached_property
    def factor(self) -> Tensor | None:
        """R (width, width + 1) of the QR factorization of the weighted [A, t]; None if it would take too long."""
        is_wide_and_sparse = isinstance(self.features, SparseRows) and self.width > len(self.weights)
        if is_wide_and_sparse or not self.has_few_columns:  # products with a sparse table are far cheaper
            return None
        R = torch.empty(0, self.width + 1, dtype=torch.float64)
        for rows, A in self.iter_blocks():
            block = torch.cat([A, self.targets[rows].double().unsqueeze(1)], 1)
            R = torch.linalg.qr(torch.cat([R, block * self.weights[rows].sqrt().unsqueeze(1)]), mode="r").R
        return R

    def reduce_samples(self) -> EmpiricalRisk:
        """For least squares, the same function with only as many samples as columns."""
        if self.objective.name != "least_squares" or self.factor is None:
            return self
        R = self.factor
        features, targets = R[:, :-1].contiguous(), R[:, -1].contiguous()
        return replace(self, features=features, targets=targets, weights=torch.ones(len(R)).double(), intercept=False)

    @cached_property
    def curvature(self) -> float:
        """An upper bound on the eigenvalues of the Hessian."""
        loss_curvature = self.objective.bound_curvature(self.outputs)
        if self.factor is not None:
            return loss_curvature * float(torch.linalg.matrix_norm(self.factor[:, :-1], 2)) ** 2 + self.l2
        features = self.features
        rows = SparseRows(abs(features.matrix)) if isinstance(features, SparseRows) else features.abs()
        absolute = replace(self, features=rows, outputs=1)
        ones = torch.ones(1, self.width, dtype=torch.float64)
        row_sums = absolute.apply_transpose(self.weights.unsqueeze(1) * absolute.apply(ones))
        return loss_curvature * float(row_sums.max()) + self.l2
