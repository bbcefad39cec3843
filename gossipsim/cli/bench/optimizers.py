"""Cost of optimizer steps and matrix oracles, compared with functions of torch and with a batched loop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap

from gossipsim.cli.bench import jobs
from gossipsim.cli.bench.measuring import Action, Figure, Figures, Interleaved, compare_rows, time_calls, time_wall
from gossipsim.experiments.builder.parts import Parts
from gossipsim.models import MLP
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L1, L2, Linf, NuclearBall
from gossipsim.optim.orthogonalize import orthogonalize
from gossipsim.testing.rounds import trajectory
from gossipsim.utils.streams import seeded

STEPS = 50
"""Optimizer steps per timing."""

POLAR_SHAPES = ((512, 512), (3072, 768))

ROUND_GOALS = {"L2": 0.9, "Linf": 0.9, "L1": 0.9, "KSparsePolytope": 0.9, "NuclearBall": 0.35, "Muon": 1.0}
SETS: dict[str, dict[str, Any]] = {
    "L2": {"radius": 30.0},
    "Linf": {"radius": 1.0},
    "L1": {"radius": 3000.0},
    "KSparsePolytope": {"radius": 30.0, "k": 100},
    "NuclearBall": {"radius": 100.0},
}
FRANK_WOLFE_STEP = 1e-3


def measure_optimizer_rounds(repeats: int, nodes: int = 16, rounds: int = 10, inputs: int = 784) -> Figures:
    """A round of 16 MLPs on a ring with Frank-Wolfe or Muon, compared with a batched loop and with SGD: CPU time."""
    figures: Figures = {}
    task = jobs.make_images_spec(32 * nodes, shape=[inputs])  # one batch per node, so both see the same samples
    momentum = {"class": "torch.optim.SGD", "params": {"lr": 0.01, "momentum": 0.9}}
    sgd = jobs.time_cpu(jobs.build_parts(task, jobs.MLP, 2 * rounds, nodes, optimizer=momentum, log_every=rounds))
    for name, goal in ROUND_GOALS.items():
        optimizer: dict[str, Any] = {"class": "gossipsim.optim.Muon"}
        if name in SETS:
            ball = {"class": f"gossipsim.optim.constraints.{name}", "params": SETS[name]}
            params = {"constraint": ball, "lr": FRANK_WOLFE_STEP, "rescale": None}
            optimizer = {"class": "gossipsim.optim.StochasticFrankWolfe", "params": params}
        parts = jobs.build_parts(task, jobs.MLP, 2 * rounds, nodes, optimizer=optimizer, log_every=rounds)
        loop = _BatchedLoop(parts, name)
        expected = [loop.copy_rows().numpy()]
        time_calls(loop.run_round, 3)
        expected.append(loop.copy_rows().numpy())
        actions: dict[str, Action] = {"ours": jobs.time_cpu(parts), "loop": partial(time_calls, loop.run_round, rounds)}
        timings = Interleaved(actions | {"sgd": sgd}, repeats)
        figures[f"{name}: over the loop"] = Figure(timings.ratio("ours", "loop"), "x", goal)
        figures[f"{name}: over SGD"] = Figure(timings.ratio("ours", "sgd"), "x")
        figures[f"{name}: difference of parameters"] = compare_rows(trajectory(parts, 3), expected)
    return figures


class _BatchedLoop:
    """Gradients by `vmap`, and the update of all nodes at once, for a name of `ROUND_GOALS`."""

    def __init__(self, parts: Parts, name: str) -> None:
        with seeded(parts.run.seed, 0, "init"):
            model = parts.model()
        self._name = name
        self._W = torch.from_numpy(parts.network.matrix(0).toarray()).float()
        self._batches = [values[torch.stack(list(parts.shards))] for values in parts.task.train.tensors]
        self._gradients = vmap(grad(lambda p, x, y: parts.task.loss_fn(functional_call(model, p, x), y)))
        self._parameters = {key: torch.stack([p.detach()] * parts.count) for key, p in model.named_parameters()}
        self._hidden, *others = self._parameters.values()
        self._adam = torch.optim.Adam(others, 3e-3)
        self._momenta: dict[str, Tensor] = {}

    def copy_rows(self) -> Tensor:
        return torch.cat([X.flatten(1) for X in self._parameters.values()], 1)

    def run_round(self) -> None:
        for key, G in self._gradients(self._parameters, *self._batches).items():
            X = self._parameters[key]
            if key not in self._momenta:
                self._momenta[key] = G.clone() if self._name in SETS else torch.zeros_like(G)
            if self._name in SETS:
                X.lerp_(self._find_vertices(self._momenta[key].lerp_(G, 0.1)), FRANK_WOLFE_STEP)
            elif X is self._hidden:
                direction = _iterate_newton_schulz(G.lerp(self._momenta[key].lerp_(G, 0.05), 0.95))
                X.add_(direction, alpha=-0.02 * max(1, X.shape[1] / X.shape[2]) ** 0.5)
            else:
                X.grad = G
        self._adam.step()
        for X in self._parameters.values():
            X.copy_((self._W @ X.view(len(X), -1)).view_as(X))

    def _find_vertices(self, G: Tensor) -> Tensor:
        radius: float = SETS[self._name]["radius"]
        rows = G.flatten(1)
        if self._name == "L2":
            vertices = rows * (-radius / rows.norm(dim=1, keepdim=True))
        elif self._name == "Linf":
            vertices = -radius * rows.sign()
        elif self._name == "NuclearBall":
            U, _, Vh = torch.linalg.svd(G.reshape(*G.shape[:2], -1), full_matrices=False)
            vertices = -radius * U[:, :, :1] * Vh[:, :1]
        else:
            largest = rows.abs().topk(min(SETS[self._name].get("k", 1), rows.shape[1]), sorted=False).indices
            vertices = torch.zeros_like(rows).scatter_(1, largest, -radius * rows.gather(1, largest).sign())
        return torch.reshape(vertices, G.shape)


def _iterate_newton_schulz(G: Tensor) -> Tensor:
    """Five steps with the coefficients of Jordan et al. (2024), for matrices (n, rows, columns)."""
    X: Tensor = G / G.norm(dim=(1, 2), keepdim=True)
    for _ in range(5):
        A = X @ X.mT
        X = torch.baddbmm(X, torch.baddbmm(A, A, A, beta=-4.775, alpha=2.0315), X, beta=3.4445)
    return X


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
