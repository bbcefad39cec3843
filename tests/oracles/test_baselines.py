"""PG-EXTRA, NIDS, OPAPC, FedFW and DstoFW against recursions in numpy, in their sources' form, and against cvxpy."""

import math
from collections import deque

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.compression.wire_format import WireFormat
from gossipsim.optim import constraints, regularizers
from gossipsim.strategies import NIDS, OPAPC, PGEXTRA, DstoFW, FedFW
from gossipsim.strategies.atoms import AtomCompressor

N, M, D, RADIUS, WEIGHT, LR, STEPS = 7, 60, 6, 1.5, 0.3, 0.1, 14
LONG_RUN = 100
W = sum(np.roll(np.eye(N), shift, axis=0) for shift in (-1, 0, 1)) / 3
X0 = np.tile(np.linspace(-0.2, 0.3, D), (N, 1))
SEEN_TARGETS = deque(maxlen=N)


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Lasso:
    """Least squares whose nodes differ in curvature and minimizer."""

    def __init__(self, seed=0):
        random = np.random.default_rng(seed)
        self.A = random.normal(size=(N, M, D)) * random.uniform(0.7, 1.3, (N, 1, 1))
        self.b = np.einsum("nmd,nd->nm", self.A, np.array([1, -1, 0.5, 0, 0, 0]) + 0.5 * random.normal(size=(N, D)))

    def gradient(self, X, samples=None):
        pairs = zip(self.A, self.b, samples or [slice(None)] * N, X, strict=True)
        return np.stack([A[s].T @ (A[s] @ x - b[s]) / len(b[s]) for A, b, s, x in pairs])

    def differentiate(self, x, A, b):
        SEEN_TARGETS.append(b.tolist())
        return A.T @ (A @ x - b) / len(b)

    def loss(self, x):
        return ((self.A @ x - self.b) ** 2).mean() / 2

    def minimize(self, strategy, steps=STEPS, **settings):
        (run,) = gs.minimize(
            lambda x, A, b: ((A @ x - b) ** 2).mean() / 2,
            X0[0],
            grad=self.differentiate,
            data=list(zip(self.A, self.b, strict=True)),
            strategy=strategy,
            steps=steps,
            eval_every=steps,
            **settings,
        ).runs
        assert run.status == "complete", run.error
        return run

    def solve(self, weight=0.0, radius=100.0):
        cp = pytest.importorskip("cvxpy")
        x = cp.Variable(D)
        objective = cp.sum_squares(self.A.reshape(-1, D) @ x - self.b.ravel()) / (2 * N * M) + weight * cp.norm1(x)
        problem = cp.Problem(cp.Minimize(objective), [cp.norm1(x) <= radius])
        problem.solve(solver="CLARABEL", tol_gap_abs=1e-12, tol_gap_rel=1e-12, tol_feas=1e-12)
        return x.value


def shrink(Z):
    return np.sign(Z) * np.maximum(np.abs(Z) - LR * WEIGHT, 0)


def find_vertices(G):
    return -RADIUS * np.sign(G) * np.eye(D)[np.abs(G).argmax(1)]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [PGEXTRA, NIDS])
def test_proximal_methods_match_their_recursions(strategy):
    lasso, V = Lasso(), (np.eye(N) + W) / 2
    Z = (W @ X0 if strategy is PGEXTRA else X0) - LR * lasso.gradient(X0)
    old, X = X0, shrink(Z)
    for _ in range(LONG_RUN - 1):
        change = LR * (lasso.gradient(X) - lasso.gradient(old))
        Z = Z - X + V @ (2 * X - old) - (change if strategy is PGEXTRA else V @ change)
        old, X = X, shrink(Z)
    run = lasso.minimize(strategy(), regularizer=regularizers.L1(WEIGHT), lr=LR, steps=LONG_RUN)
    np.testing.assert_allclose(run.parameters(), X, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "L", "mu"), [(OPAPC(L=4.0, mu=0.2), 4.0, 0.2), (OPAPC(), 1 / LR, 1 / LR / 25)])
def test_opapc_matches_its_recursion(strategy, L, mu):
    lasso, Q = Lasso(), np.eye(N) - W
    low, high = np.linalg.eigvalsh(Q)[[1, -1]]
    chi = high / low
    T, c1, c2, c3 = int(chi**0.5), (chi**0.5 - 1) / (chi**0.5 + 1), (chi + 1) / (chi - 1), 2 * chi / (1 + chi) / high
    tau = min(1, (1 + c1**T) / (2 * math.sqrt(L / mu) * (1 - c1**T)))
    eta = 1 / (4 * tau * L)
    theta = (1 + c1 ** (2 * T)) / (eta * (1 + c1**T) ** 2)
    values, vectors = np.linalg.eigh(c2 * (np.eye(N) - c3 * Q))
    chebyshev = np.polynomial.Chebyshev.basis(T)
    P = np.eye(N) - vectors * chebyshev(values) @ vectors.T / chebyshev(c2)
    X, F, Y = X0, X0, 0 * X0
    for _ in range(LONG_RUN):
        U = tau * X + (1 - tau) * F
        R = lasso.gradient(U) - mu * U
        Y = Y + theta * P @ (X - eta * (R + Y)) / (1 + eta * mu)
        X, old = (X - eta * (R + Y)) / (1 + eta * mu), X
        F = U + 2 * tau / (2 - tau) * (X - old)
    run = lasso.minimize(strategy, lr=LR, steps=LONG_RUN)
    np.testing.assert_allclose(run.parameters(), X, rtol=0, atol=1e-12)
    assert (T, run.last["bytes_sent"]) == (2, LONG_RUN * T * 2 * N * D * 8)


@pytest.mark.slow
@pytest.mark.parametrize("problem", [{"constraint": constraints.L1(1.0)}, {"regularizer": regularizers.L1(1.0)}])
def test_opapc_refuses_sets_and_regularizers(problem):
    with pytest.raises(gs.ConfigError, match="use NIDS or PGEXTRA"):
        gs.minimize(lambda x: (x * x).sum(), torch.ones(2), strategy=OPAPC(), lr=LR, **problem)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"penalty": 0.1, "augmented": True}, {"stochastic": True}])
def test_fedfw_matches_its_recursion(settings):
    lasso, X, Y, average, penalty = Lasso(), X0, 0, 0, settings.get("penalty", 0)
    for t in range(1, STEPS + 1):
        G, gamma, growth = lasso.gradient(X), 2 / (t + 1), math.sqrt(t + 1)
        if "stochastic" in settings:
            rho, gamma, growth = 4 / (t + 7) ** (2 / 3), 9 / (t + 8), math.sqrt(t + 8)
            G = average = (1 - rho) * average + rho * G
        Y = Y + penalty * (X - X.mean(0)) * ("augmented" in settings)
        S = find_vertices(G / N + penalty * growth * (X - X.mean(0)) + Y)
        estimate = np.linalg.norm(G, axis=1).sum() / (N * np.linalg.norm(S - X, axis=1).sum())
        penalty = penalty or estimate / (4 if "stochastic" in settings else 1)
        X = (1 - gamma) * X + gamma * S
    run = lasso.minimize(FedFW(**settings), constraint=constraints.L1(RADIUS))
    np.testing.assert_allclose(run.parameters(), X, atol=1e-12)
    assert run.last["bytes_sent"] == N * (STEPS * (4 + 8 + D * 8) + (0 if "penalty" in settings else 4 * 8))
    assert run.last["lmo_calls"] == N * STEPS


@pytest.mark.slow
@pytest.mark.parametrize(("batch_size", "stochastic"), [(M - 1, True), (M, False)])
def test_fedfw_is_stochastic_if_a_batch_is_smaller_than_the_data(batch_size, stochastic):
    settings = {"steps": 2, "constraint": constraints.L1(RADIUS), "batch_size": batch_size}
    chosen, given = (Lasso().minimize(FedFW(stochastic=option), **settings) for option in (None, stochastic))
    np.testing.assert_array_equal(chosen.parameters(), given.parameters())


@pytest.mark.slow
@pytest.mark.parametrize("convex", [True, False])
def test_dstofw_matches_its_recursion(convex, monkeypatch):
    """The recursion gets the samples that the run has drawn, and checks their number."""
    lasso, drawn, batch_size = Lasso(), [[] for _ in range(N)], 4
    grad = gs.nodes.Nodes.grad

    def record_batches(nodes, at=None, data="batch"):
        G = grad(nodes, at, data)
        for k, targets in enumerate(SEEN_TARGETS) if at is None and data == "batch" else ():
            drawn[k] += [lasso.b[k].tolist().index(target) for target in targets]
        return G

    monkeypatch.setattr(gs.nodes.Nodes, "grad", record_batches)
    run = lasso.minimize(DstoFW(convex=convex), constraint=constraints.L1(RADIUS), batch_size=batch_size)
    q, X = math.ceil((N * M) ** (1 / 5 if convex else 1 / 4)), X0
    V = H = lasso.gradient(X)
    samples, batched = M, 0
    for t in range(STEPS):
        gamma, e = 2 / (t + 2) if convex else 1 / math.sqrt(t + 1), q * (t // q + 1)
        X, old = (1 - gamma) * W @ X + gamma * find_vertices(W @ H), X
        if t == STEPS - 1:
            break
        size = M if t % q == 0 else q**2 * (e + 1) ** 2 / (t + 1) ** 2 if convex else q**2 * (e - 1) / t
        size = batch_size * math.ceil(size / batch_size)
        if size < M:
            batch, batched = [own[batched : batched + size] for own in drawn], batched + size
        new = V + lasso.gradient(X, batch) - lasso.gradient(old, batch) if size < M else lasso.gradient(X)
        H, V, samples = W @ H + new - V, new, samples + (2 * size if size < M else M)
    np.testing.assert_allclose(run.parameters(), X, atol=1e-12)
    assert 0 < batched == len(drawn[0])
    assert run.last["sample_gradients"] == N * samples


def test_frank_wolfe_strategies_refuse_rules_that_need_the_objective():
    for strategy in (FedFW, DstoFW):
        with pytest.raises(ValueError, match="only on t"):
            strategy(step_size=gs.optim.step_sizes.LineSearch())


@pytest.mark.release
@pytest.mark.parametrize(
    ("strategy", "steps", "settings", "problem", "seed"),
    [
        (PGEXTRA, 200, {"constraint": constraints.L1(RADIUS)}, {"radius": RADIUS}, 0),
        (NIDS, 200, {"regularizer": regularizers.L1(WEIGHT)}, {"weight": WEIGHT}, 2),
        (OPAPC, 250, {}, {}, 1),
    ],
)
def test_exact_methods_reach_the_optimum_of_cvxpy(strategy, steps, settings, problem, seed):
    lasso = Lasso(seed)
    run = lasso.minimize(strategy(), steps, **settings)
    assert np.abs(run.parameters() - lasso.solve(**problem)).max() < 1e-7


@pytest.mark.release
@pytest.mark.parametrize(
    ("strategy", "batch_size", "fraction", "seed"),
    [(DstoFW, 20, 1e-3, 0), (FedFW, 10, 0.05, 2)],
)
def test_frank_wolfe_methods_approach_the_optimum_of_cvxpy(strategy, batch_size, fraction, seed):
    lasso = Lasso(seed)
    run = lasso.minimize(strategy(), 300, constraint=constraints.L1(RADIUS), batch_size=batch_size)
    best = lasso.loss(lasso.solve(radius=RADIUS))
    assert -1e-9 < lasso.loss(run.parameters().mean(0)) - best < fraction * (lasso.loss(X0[0]) - best)


class _Halved(constraints.L1):
    def lmo(self, g):
        return super().lmo(g) / 2 + 0.01


@pytest.mark.parametrize(
    ("feasible_set", "nbytes"),
    [
        (constraints.L1(2.0), 12),
        (constraints.ProbabilitySimplex(), 12),
        (constraints.UnitSimplex(), 12),
        (constraints.KSparsePolytope(2.0, k=2), 24),
        (constraints.KSparsePolytope(2.0, k=9), 8 + 21),
        (constraints.Hypersimplex(2), 24),
        (constraints.Birkhoff(), 8 + 21),
        (constraints.Linf(0.3), 8 + 21),
        (constraints.NuclearBall(2.0), 18 * 8),
        (constraints.Spectraplex(), 18 * 8),
        (constraints.L2(1.0), 81 * 8),
        (_Halved(1.0), 81 * 8),
    ],
    ids=str,
)
def test_atoms_survive_the_wire_in_the_counted_bytes(feasible_set, nbytes):
    gradient = torch.randn(9, 9, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    compressor, shapes = AtomCompressor([feasible_set]), [gradient.shape]
    wire = WireFormat(compressor, gradient.view(-1), shapes)
    assert wire.nbytes == compressor.nbytes(81, 8, shapes) == nbytes

    def send(atom):
        return wire.decode(wire.pack(compressor.encode(atom.reshape(-1), shapes, torch.Generator())))

    for atom in (feasible_set.lmo(gradient), feasible_set.lmo(gradient.relu()), 0 * gradient):
        torch.testing.assert_close(send(atom), atom.reshape(-1), rtol=1e-14, atol=0)
    assert send(gradient * math.nan).isnan().any()


def test_dstofw_on_batches_of_equal_samples_has_the_full_gradients():
    """Each batch then has the gradient of its shard, so the recursive estimate is exact."""
    lasso = Lasso()
    lasso.A[:], lasso.b[:] = lasso.A[:, :1], lasso.b[:, :1]
    batches, shards = (
        lasso.minimize(DstoFW(period=2), 4, constraint=constraints.L2(RADIUS), batch_size=size) for size in (20, None)
    )
    assert batches.last["sample_gradients"] < shards.last["sample_gradients"]
    np.testing.assert_allclose(batches.parameters(), shards.parameters(), atol=1e-12)
