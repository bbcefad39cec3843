"""Cost of optimizer steps and matrix oracles, compared with functions of torch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from gossipsim.cli.bench.measuring import Figure, Figures, Interleaved, time_wall
from gossipsim.models import MLP
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L1, L2, Linf, NuclearBall
from gossipsim.optim.orthogonalize import orthogonalize

STEPS = 50
"""Optimizer steps per timing."""

POLAR_SHAPES = ((512, 512), (3072, 768))


def measure_frank_wolfe_step(repeats: int) -> Figures:
    """A step of stochastic Frank-Wolfe on an MLP with 270,000 parameters, compared with torch's SGD with momentum."""
    sgd = _build_stepper(lambda model: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, foreach=True))
    figures: Figures = {}
    for ball in (L1, L2, Linf):
        ours = _build_stepper(partial(StochasticFrankWolfe.for_model, constraint=ball("auto*5"), lr=0.1))
        timings = Interleaved({"ours": time_wall(ours), "sgd": time_wall(sgd)}, max(repeats, 5))
        figures[f"{ball.__name__}_us"] = Figure(timings.median("ours") / STEPS * 1e6, "us")
        figures[f"{ball.__name__}_ratio_to_sgd_momentum"] = Figure(timings.ratio("ours", "sgd"), "x")
    return figures


def _build_stepper(make_optimizer: Callable[[nn.Module], torch.optim.Optimizer]) -> Callable[[], object]:
    model = MLP((784,), 10, hidden=[256, 256])
    rng = torch.Generator().manual_seed(0)
    for p in model.parameters():
        p.grad = torch.randn(p.shape, generator=rng)
    optimizer = make_optimizer(model)

    def steps() -> None:
        for _ in range(STEPS):
            optimizer.step()

    return steps


def measure_nuclear_lmo(repeats: int) -> Figures:
    """The oracle of the nuclear ball on a 1024 x 1024 Gaussian matrix, compared with a full SVD."""
    matrix = _draw_gaussian(1024, 1024)
    ball = NuclearBall(1.0)
    actions = {
        "ours": time_wall(lambda: ball.lmo(matrix)),
        "svd": time_wall(lambda: torch.linalg.svd(matrix, full_matrices=False)),
    }
    sigma = float(torch.linalg.svdvals(matrix)[0])
    return {
        "ratio_to_svd": Figure(Interleaved(actions, repeats).ratio("ours", "svd"), "x"),
        "share_of_sigma_1": Figure(-float(torch.sum(matrix * ball.lmo(matrix))) / sigma, "1"),
    }


def measure_polar_factor(repeats: int) -> Figures:
    """The polar factor with `exact_fast`, compared with SVD: time, spectral norm, and share of the nuclear norm."""
    figures: Figures = {}
    for rows, columns in POLAR_SHAPES:
        matrix = _draw_gaussian(rows, columns)
        methods = {method: time_wall(partial(orthogonalize, matrix, method)) for method in ("exact_fast", "svd")}
        timings = Interleaved(methods, repeats)
        factor = orthogonalize(matrix, "exact_fast").double()
        name = f"{rows}x{columns}"
        figures[f"{name}_ratio_to_svd"] = Figure(timings.ratio("exact_fast", "svd"), "x")
        figures[f"{name}_spectral_norm"] = Figure(float(torch.linalg.matrix_norm(factor, 2)), "1")
        nuclear = float(torch.linalg.matrix_norm(matrix.double(), "nuc"))
        figures[f"{name}_share_of_optimum"] = Figure(float(torch.sum(factor * matrix)) / nuclear, "1")
    return figures


def _draw_gaussian(rows: int, columns: int) -> Tensor:
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(0))
