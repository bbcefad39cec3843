"""Oracles and optimizers of stacked nodes on a GPU: their values, their kernels, and when the host waits."""

import math
from functools import partial

import pytest
import torch
from torch import nn

from gossipsim.models import ResNet20
from gossipsim.optim import AdaGradSFW, FrankWolfe, Muon, Scion, StochasticFrankWolfe
from gossipsim.optim.constraints import L1, L2, KSparsePolytope, KSupportBall, NuclearBall, SpectralBall
from gossipsim.optim.stacking import stack_parameters
from tests.gpu import pretended
from tests.optim.constraints.matrices import MATRICES
from tests.optim.sets import SETS, SQUARES

# Birkhoff solves its assignments with scipy.
ORACLES = {name: one for name, one in (SETS | SQUARES).items() if name not in ("unconstrained", "Birkhoff")}
DECOMPOSITIONS = {"spectral": 1, "exact_fast": 1, "spectraplex": 1}


class Counts(pretended.Kernels):
    """Also counts decompositions, after which torch waits for their status."""

    decompositions = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.decompositions += func.__name__.startswith(("_linalg_svd", "_linalg_eigh"))
        return super().__torch_dispatch__(func, types, args, kwargs)


def count(action, driver):
    """The kernels and the waits of an action."""
    driver.waits.clear()
    with Counts() as counts:
        action()
    return counts.count, len(driver.waits) + counts.decompositions


def draw(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@pytest.mark.parametrize("name", ORACLES)
def test_an_oracle_has_the_values_of_the_cpu_and_the_same_kernels_for_any_number_of_rows(name, gpu):
    one = ORACLES[name]
    G = draw(5, 6, 6) * torch.tensor([1, 1, 1e-200, 1e200, math.nan], dtype=torch.float64).view(5, 1, 1)
    rows = G.cuda()
    found, expected = one.lmo_rows(rows).cpu(), one.lmo_rows(G)
    torch.testing.assert_close(found[:4], expected[:4])
    # The last row ties everywhere, and each device has its own choice of the k largest entries.
    torch.testing.assert_close(found[4].flatten().sort().values, expected[4].flatten().sort().values, equal_nan=True)
    kernels, waits = count(partial(one.lmo_rows, rows), gpu)
    assert waits == DECOMPOSITIONS.get(name, 0)
    assert count(partial(one.lmo_rows, rows[:2]), gpu) == (kernels, waits)
    assert count(partial(one.lmo, rows[0]), gpu)[1] == waits


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        *(
            (name, torch.float32)
            for name in (
                "Gaussian, wide",
                "two nearly equal top values",
                "graded, 12 decades",
                "rank one",
                "rows sum to zero",
                "one entry",
            )
        ),
        *((name, torch.float64) for name in ("Gaussian, tall", "all values equal")),
    ],
)
def test_matrix_oracles_are_feasible_and_optimal_for_difficult_spectra(name, dtype, gpu):
    G = torch.stack([MATRICES[name] * scale for scale in (1.0, 1e30, 1e-30, 0.0)]).to(dtype)
    values = torch.linalg.svdvals(G.double())
    for ball, best in ((NuclearBall(1.0), values[:, 0]), (SpectralBall(1.0, "exact_fast"), values.sum(1))):
        V = ball.lmo_rows(G.cuda()).cpu().double()
        assert all(ball.contains(v, tol=1e-5) for v in V)
        assert (-(G.double() * V).sum((1, 2)) >= 0.9999 * best).all()


@pytest.mark.parametrize("ball", [NuclearBall(1.0), SpectralBall(1.0), SpectralBall(1.0, "exact_fast")], ids=str)
def test_an_infinite_entry_spoils_only_its_row(ball, gpu):
    G = draw(2, 3, 4).float()
    G[0, 1, 2] = math.inf
    torch.testing.assert_close(ball.lmo_rows(G.cuda()).cpu(), ball.lmo_rows(G), equal_nan=True)


OPTIMIZERS = {
    "Muon": Muon.for_model,
    "Scion": Scion.for_model,
    "nuclear": partial(StochasticFrankWolfe.for_model, constraint=NuclearBall(30.0)),
    "L2, rescaled": partial(StochasticFrankWolfe.for_model, constraint=L2(30.0), rescale="gradient"),
    "K-sparse": partial(StochasticFrankWolfe.for_model, constraint=KSparsePolytope(30.0, 10)),
    "L1": partial(FrankWolfe.for_model, constraint=L1(300.0)),
    "AdaGrad": partial(AdaGradSFW.for_model, constraint=L2(30.0)),
}


def stack(name, model, rows, device):
    """An optimizer of stacked parameters that have gradients."""
    optimizer = OPTIMIZERS[name](model)
    own = [p.detach() for group in optimizer.param_groups for p in group["params"]]
    parameters = [nn.Parameter(torch.stack([p] * rows).to(device)) for p in own]
    stack_parameters(optimizer, parameters, gap=False)
    for seed, p in enumerate(parameters):
        p.grad = draw(*p.shape, seed=seed).to(device, p.dtype)
    return optimizer, parameters


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_step_has_the_values_of_the_cpu_and_the_same_kernels_for_any_number_of_nodes(name, gpu):
    model = nn.Sequential(nn.Conv2d(2, 3, 2), nn.Flatten(), nn.Linear(3, 9), nn.Linear(9, 2)).double()
    counts = []
    for rows in (2, 16):
        optimizer, parameters = stack(name, model, rows, "cuda")
        counts.append(count(optimizer.step, gpu))
    assert counts[0] == counts[1]
    assert counts[0][1] == (2 if name == "Scion" else 0)
    optimizer, expected = stack(name, model, 16, "cpu")
    optimizer.step()
    torch.testing.assert_close([p.cpu() for p in parameters], expected)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "max_kernels", "waits"), [("nuclear", 2000, 0), ("Scion", 1100, 21)])
def test_counts_of_a_step_of_resnet_20_with_16_nodes(name, max_kernels, waits, gpu):
    """Scion decomposes the weights of each of the 21 convolutions once."""
    model = ResNet20((3, 8, 8), 10, width=2)
    optimizer, _ = stack(name, model, 16, "cuda")
    counts = count(optimizer.step, gpu)
    assert counts[0] <= max_kernels
    assert counts[1] == waits


@pytest.mark.parametrize("k", [1, 3, 12])
def test_k_support_ball_has_the_values_of_the_cpu(k, gpu):
    ball = KSupportBall(2.0, k)
    x = draw(3, 4)
    for method in (ball.lmo, ball.norm, ball.support, ball.project):
        torch.testing.assert_close(method(x.cuda()).cpu(), method(x))
