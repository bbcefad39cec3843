"""Linear models: their detection, and their loss over all nodes as a function of the parameters.

f(x) = sum_i w_i loss(<a_i, x>, t_i) + l2/2 ||x||^2,    w_i = 1 / (N m) for a sample of a node with m samples
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor, nn

from gossipsim.data.sparse import SparseRows
from gossipsim.tasks.objectives import Objective
from gossipsim.tasks.task import split_by_parameter
from gossipsim.utils.streams import generator

_MAX_FACTOR_WORK = 2e11
"""Maximum number of multiplications to factorize the data: about a minute."""

_CHUNK_ENTRIES = 1 << 22
"""Number of entries of a sparse table that are made dense at a time."""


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
            output = torch.func.functional_call(model.eval(), split_by_parameter(x, params), (inputs,))
    finally:
        model.train(training)
    outputs, columns = 1 if output.dim() == 1 else output.shape[1], math.prod(input_shape)
    structure = Readout(outputs, len(x) == outputs * (columns + 1))
    if len(x) != outputs * (columns + structure.intercept):
        return None
    weights, intercept = x[: outputs * columns].view(outputs, columns), x[outputs * columns :]
    expected = inputs.flatten(1) @ weights.T + (intercept if structure.intercept else 0)
    return structure if torch.allclose(output.reshape(3, -1), expected, rtol=1e-9, atol=1e-9) else None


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
        """Number of multiplications for a product with A and one with its transpose."""
        entries = self.features.matrix.nnz if isinstance(self.features, SparseRows) else self.features.numel()
        return 2 * self.outputs * max(entries, 1)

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
        if not self.has_few_columns:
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
