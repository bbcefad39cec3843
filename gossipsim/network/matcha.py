"""MATCHA: a graph is decomposed into matchings, and each round uses a random subset of them within a budget.

    L_t = sum_j B_j(t) L_j                B_j(t) = 1 with probability p_j, L_j the Laplacian of matching j
    p   maximizes lambda_2(sum_j p_j L_j) subject to sum_j p_j <= budget * (number of matchings), 0 <= p_j <= 1
    W_t = I - alpha L_t                   alpha minimizes ||E[W^T W] - J||, J = 11^T/n

Edges that are important for connectivity are used more often. A budget of 1 uses all edges in every round, with the
best constant weight.

The graph of a round depends only on the seed and the round. W is symmetric, and has a negative diagonal if alpha is
large.

Sources: Wang, Sahu, Yang, Joshi & Kar, "MATCHA: Speeding Up Decentralized SGD via Matching Decomposition
Sampling", 2019; Misra & Gries, "A constructive proof of Vizing's theorem", 1992; Kangal, Meerbergen, Mengi & Michiels,
"A Subspace Method for Large-Scale Eigenvalue Optimization", arXiv:1508.04214. One node exchanges nothing.

Notes:
    With Lbar = E[L_t] and Ltilde = sum_j p_j (1 - p_j) L_j, E[W^T W] = I - 2 alpha Lbar + alpha^2 (Lbar^2 + 2 Ltilde).

    Matchings come from an edge coloring by the algorithm of Misra and Gries, which needs at most one color more than
    the largest degree. lambda_2 is smoothed for its maximization, which makes the solution unique. For large graphs
    both optimizations use subspaces: the lowest eigenvalue on a subspace is an upper bound, and exact if the subspace
    contains its eigenvector, so a few small problems suffice.
"""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import scipy  # loads subpackages on first use
from scipy import sparse
from scipy.linalg import eigh, eigvalsh  # numpy's own threads would wait for those of scipy's optimizer
from scipy.sparse.linalg import LinearOperator, lobpcg, splu

from gossipsim.network.pairwise import build_base_graph
from gossipsim.network.spectrum import DENSE_LIMIT, Matrix, as_matrix, compute_bandwidth, edges_to_matrix
from gossipsim.network.topologies import Graph, build_undirected
from gossipsim.spec.ranges import Fraction, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.utils.streams import draws

_Dense = npt.NDArray[np.float64]
_Edge = tuple[int, int]
_Eigenvalues = tuple[_Dense, Callable[[_Dense], _Dense]]
"""Eigenvalues of sum_j p_j L_j, and a function that returns the gradient by p of a weighted sum of them."""

# Of lambda_2, relative to the mean eigenvalue. Each starts at the last solution.
_SMOOTHING = (1e-1, 1e-2, 1e-3, 1e-4)
_CONSTANT_SHIFT = 2.0  # added to every entry of a Laplacian it moves the constant vector's eigenvalue from 0 to 2 n
_DIGITS = 6  # of probabilities and alpha, to hide rounding errors of LAPACK

_MAX_SUBSPACES, _LOBPCG_STEPS, _ACCURACY = 20, 100, 1e-5

_EIGENVECTORS = 6  # added to a subspace per step; symmetric graphs have fourfold eigenvalues


@checked
@keeps_arguments
class Matcha:
    """Random matchings of a graph, each with its own probability.

    Args:
        n: Number of nodes.
        graph: Name of a topology, such as "torus", or a graph with n nodes. Must be undirected and connected.
        budget: Mean fraction of the matchings used per round, in (0, 1].
        seed: Random seed.

    Attributes:
        matchings: Disjoint sets of edges without a common node.
        probabilities: Probability p_j of each matching.
        alpha: Weight of an edge.
        support: The graph.
        expected_slem: sqrt(||E[W^T W] - J||), the contraction of sqrt(consensus) per round in the mean square.
        expected_messages: Expected number of rows sent per round.

    >>> matcha = Matcha(4, "ring", budget=0.5)
    >>> matcha.matchings, matcha.probabilities.tolist()
    ([[(0, 1), (2, 3)], [(0, 3), (1, 2)]], [0.5, 0.5])

    Raises:
        ValueError: If the graph is directed, not connected, changing, or has another number of nodes, or
            `budget` is not in (0, 1].
    """

    def __init__(self, n: PositiveInt, graph: str | Graph = "ring", budget: Fraction = 0.5, seed: int = 0) -> None:
        self.support = build_base_graph("matcha", graph, n)
        self.n, self.seed = n, seed
        self.matchings = color_edges(self.support)
        self.probabilities = _optimize_probabilities(n, self.matchings, budget)
        sizes = [len(matching) for matching in self.matchings]
        self.expected_messages = 2 * float(self.probabilities @ np.array(sizes, dtype=np.float64))
        self.alpha, self.expected_slem = _optimize_edge_weight(n, self.matchings, self.probabilities)

    def graph(self, round: int) -> Graph:  # noqa: A002  the protocol's name
        """The graph of one round; `round` counts from 0."""
        return build_undirected(self.n, self._draw_edges(round))

    def matrix(self, round: int) -> Matrix:  # noqa: A002
        """W (n, n) of one round, symmetric with unit row sums."""
        return edges_to_matrix(self.n, dict.fromkeys(self._draw_edges(round), self.alpha))

    def _draw_edges(self, round: int) -> list[_Edge]:  # noqa: A002
        used = draws(self.seed, "matcha", round).random(len(self.matchings)) < self.probabilities
        return [edge for matching, is_used in zip(self.matchings, used, strict=True) if is_used for edge in matching]


def color_edges(graph: Graph) -> list[list[_Edge]]:
    """Decomposes the edges into at most one more matching than the largest degree, by the algorithm of Misra and Gries.

    >>> import networkx as nx
    >>> [len(matching) for matching in color_edges(nx.petersen_graph())]
    [5, 4, 4, 2]
    """
    coloring = _Coloring(graph)
    for u, v in sorted((min(edge), max(edge)) for edge in graph.edges):
        coloring.add_edge(u, v)
    matchings: dict[int, list[_Edge]] = {}
    for node, neighbors in sorted(coloring.neighbor.items()):
        for color, other in neighbors.items():
            if node < other:
                matchings.setdefault(color, []).append((node, other))
    return [matchings[color] for color in sorted(matchings)]


class _Coloring:
    """A proper coloring of the edges added so far: `neighbor[u][c]` is the other end of u's edge of color c."""

    def __init__(self, graph: Graph) -> None:
        self.neighbor: dict[int, dict[int, int]] = {node: {} for node in graph}

    def add_edge(self, u: int, v: int) -> None:
        """Colors one more edge, and recolors others if necessary."""
        c, d = self._find_free_color(u), self._find_free_color(v)
        if u not in self._follow_path(v, c, d):  # always in bipartite graphs, which need no additional color
            self._swap_path(v, c, d)
            self.neighbor[u][c], self.neighbor[v][c] = v, u
            return
        fan = self._build_fan(u, v)
        d = self._find_free_color(fan[-1])
        self._swap_path(u, d, c)
        # After the swap d is free at u; up to some node where it is free too, the fan is still one.
        colors = {other: color for color, other in self.neighbor[u].items()}
        end = 0
        while d in self.neighbor[fan[end]]:
            end += 1
        freed = [colors[other] for other in fan[1 : end + 1]]
        for other, color in zip(fan[1 : end + 1], freed, strict=True):
            del self.neighbor[u][color], self.neighbor[other][color]
        for other, color in zip(fan[: end + 1], [*freed, d], strict=True):
            self.neighbor[u][color], self.neighbor[other][color] = other, u

    def _find_free_color(self, node: int) -> int:
        return next(color for color in range(len(self.neighbor[node]) + 1) if color not in self.neighbor[node])

    def _build_fan(self, u: int, v: int) -> list[int]:
        """A maximal fan: neighbors of u, starting with v; the color of each one's edge is free at the previous."""
        fan, remaining = [v], dict(self.neighbor[u])
        while True:
            color = next((c for c in remaining if c not in self.neighbor[fan[-1]]), None)
            if color is None:
                return fan
            fan.append(remaining.pop(color))

    def _follow_path(self, start: int, color: int, other: int) -> list[int]:
        """The nodes along the path from `start` whose edges alternate between the two colors."""
        path = [start]
        while color != other and color in self.neighbor[path[-1]]:
            path.append(self.neighbor[path[-1]][color])
            color, other = other, color
        return path

    def _swap_path(self, start: int, first: int, second: int) -> None:
        """Swaps the two colors along that path."""
        edges = list(itertools.pairwise(self._follow_path(start, first, second)))
        turns = list(itertools.islice(itertools.cycle([(first, second), (second, first)]), len(edges)))
        for (i, j), (old, _) in zip(edges, turns, strict=True):
            del self.neighbor[i][old], self.neighbor[j][old]
        for (i, j), (_, new) in zip(edges, turns, strict=True):
            self.neighbor[i][new], self.neighbor[j][new] = j, i


def _optimize_probabilities(n: int, matchings: list[list[_Edge]], budget: float) -> _Dense:
    """The p that maximizes lambda_2(sum_j p_j L_j)."""
    count = len(matchings)
    if count < 2 or budget == 1:
        return np.full(count, budget)
    mean_eigenvalue = 2 * budget * sum(map(len, matchings)) / (n - 1)
    i, j = np.concatenate(matchings).T
    matching_of_edge = np.repeat(np.arange(count), list(map(len, matchings)))

    def solve_on_graph(p: _Dense) -> _Eigenvalues:
        values, vectors = eigh(_build_laplacian(n, matchings, p) + _CONSTANT_SHIFT)
        V = vectors[:, :-1]

        def slopes(shares: _Dense) -> _Dense:
            # The slope of lambda_i by p_j is v_i^T L_j v_i, of each edge the square of a difference.
            edge_slopes = ((V[i] - V[j]) ** 2 * shares).sum(axis=1) / mean_eigenvalue
            return np.asarray(np.bincount(matching_of_edge, edge_slopes, minlength=count), dtype=np.float64)

        return values[:-1] / mean_eigenvalue, slopes

    if n <= DENSE_LIMIT:
        return np.asarray(np.clip(_maximize_smoothed(solve_on_graph, count, budget), 0, 1).round(_DIGITS))

    def solve(V: _Dense) -> tuple[_Dense, float]:
        differences = np.split(V[i] - V[j], np.cumsum(list(map(len, matchings)))[:-1])
        parts = np.stack([difference.T @ difference for difference in differences]) / mean_eigenvalue

        def solve_on_subspace(p: _Dense) -> _Eigenvalues:
            values, U = eigh(np.tensordot(p, parts, axes=1))
            return values, lambda shares: np.einsum("jkl,ka,la,a->j", parts, U, U, shares, optimize=True)

        p = np.clip(_maximize_smoothed(solve_on_subspace, count, budget), 0, 1)
        return p, float(solve_on_subspace(p)[0][0])

    best, _ = _optimize_on_subspaces(
        solve, lambda p: _build_sparse_laplacian(n, matchings, p / mean_eigenvalue), np.full(count, budget)
    )
    return np.asarray(best.round(_DIGITS), dtype=np.float64)


def _maximize_smoothed(eigenvalues: Callable[[_Dense], _Eigenvalues], count: int, budget: float) -> _Dense:
    """The p that maximizes the smoothed lowest eigenvalue, -mu log sum_i exp(-lambda_i / mu) - mu |p|^2."""

    def loss(p: _Dense, mu: float) -> tuple[float, _Dense]:
        lambdas, slopes = eigenvalues(p)
        value = mu * (scipy.special.logsumexp(-lambdas / mu) + (p * p).sum())
        return float(value), 2 * mu * p - slopes(scipy.special.softmax(-lambdas / mu))

    options: Any = {
        "jac": True,
        "method": "SLSQP",
        "bounds": [(0, 1)] * count,
        "constraints": scipy.optimize.LinearConstraint(np.ones((1, count)), budget * count, budget * count),
        "options": {"maxiter": 300, "ftol": 1e-12},
    }
    p = np.full(count, budget)
    for mu in _SMOOTHING:
        p = scipy.optimize.minimize(loss, p, args=(mu,), **options).x
    return p


def _optimize_edge_weight(n: int, matchings: list[list[_Edge]], p: _Dense) -> tuple[float, float]:
    """The best alpha and its sqrt(||E[W^T W] - J||); the largest eigenvalue is convex in alpha."""
    if not matchings:
        return 0.0, 0.0
    if n > DENSE_LIMIT:
        return _optimize_edge_weight_sparse(n, matchings, p)
    mean = _build_laplacian(n, matchings, p)
    second_moment = mean @ mean + 2 * _build_laplacian(n, matchings, p * (1 - p))

    def contraction(alpha: float) -> float:
        return float(eigvalsh(np.eye(n) - 1 / n - 2 * alpha * mean + alpha**2 * second_moment)[-1])

    # Along a unit vector v the best alpha is at most 1 / v^T Lbar v, so at most 1 / lambda_2.
    bound = 1 / float(eigvalsh(mean + _CONSTANT_SHIFT)[0])
    alpha = round(_minimize_scalar(contraction, bound), _DIGITS)
    return alpha, math.sqrt(max(0.0, contraction(alpha)))


def _optimize_edge_weight_sparse(n: int, matchings: list[list[_Edge]], p: _Dense) -> tuple[float, float]:
    mean = _build_sparse_laplacian(n, matchings, p)
    second_moment = as_matrix(mean @ mean + 2 * _build_sparse_laplacian(n, matchings, p * (1 - p)))
    # Larger ones would let the fastest vector v grow, as v^T E[L^2] v >= (v^T Lbar v)^2; the degree is below lambda_n.
    bound = 2 / float(mean.diagonal().max())

    def solve(V: _Dense) -> tuple[float, float]:
        A, B = V.T @ (mean @ V), V.T @ (second_moment @ V)
        lowest: Callable[[float], float] = lambda alpha: float(eigvalsh(2 * alpha * A - alpha**2 * B)[0])  # noqa: E731
        alpha = round(_minimize_scalar(lambda alpha: -lowest(alpha), bound), _DIGITS)
        return alpha, lowest(alpha)

    alpha, decrease = _optimize_on_subspaces(
        solve, lambda alpha: as_matrix(2 * alpha * mean - alpha**2 * second_moment), bound / 4
    )
    return alpha, math.sqrt(max(0.0, 1 - decrease))


def _minimize_scalar(function: Callable[[float], float], bound: float) -> float:
    best: Any = scipy.optimize.minimize_scalar(function, bounds=(0, bound), method="bounded", options={"xatol": 1e-9})
    return float(best.x)


def _build_laplacian(n: int, matchings: list[list[_Edge]], weights: _Dense) -> _Dense:
    """sum_j weights_j L_j, dense."""
    L = np.zeros((n, n))
    for matching, weight in zip(matchings, weights, strict=True):
        i, j = np.array(matching).T
        L[i, j] = L[j, i] = -weight
    L[np.diag_indices(n)] = -L.sum(axis=1)
    return L


def _build_sparse_laplacian(n: int, matchings: list[list[_Edge]], weights: _Dense) -> Matrix:
    i, j = np.concatenate(matchings).T
    upper = sparse.csr_array((np.repeat(weights, list(map(len, matchings))), (i, j)), shape=(n, n))
    neighbors = upper + upper.T
    return as_matrix(sparse.diags_array(np.asarray(neighbors.sum(axis=1))) - neighbors)


def _optimize_on_subspaces[X](
    solve: Callable[[_Dense], tuple[X, float]], matrix: Callable[[X], Matrix], first: X
) -> tuple[X, float]:
    """Maximizes the lowest eigenvalue of matrix(x); returns x and the eigenvalue.

    Args:
        solve: Solves the problem on a subspace: for orthonormal columns V (n, k), returns the best x for V^T matrix(x)
            V and the lowest eigenvalue there.
        matrix: Returns a symmetric matrix (n, n) with zero row sums; the eigenvalue 0 of the constant vector is
            ignored.
        first: Initial x.
    """
    start = matrix(first)
    preconditioners = [None]  # sufficient unless the eigenvalues cluster near zero
    if compute_bandwidth(start) <= 4 * math.sqrt(start.shape[0]):
        preconditioners.append(_build_shifted_inverse(start))
    V, attained = _find_lowest_eigenpairs(start, preconditioners)
    for _ in range(_MAX_SUBSPACES):
        x, upper_bound = solve(V)
        eigenvectors, attained = _find_lowest_eigenpairs(matrix(x), preconditioners)
        if attained >= upper_bound - _ACCURACY * abs(upper_bound):
            break
        V = np.linalg.qr(np.hstack([V, eigenvectors]))[0]
    return x, attained


def _find_lowest_eigenpairs(N: Matrix, preconditioners: list[Any]) -> tuple[_Dense, float]:
    """Eigenvectors (n, k) of the lowest eigenvalues, and the lowest eigenvalue."""
    guess = np.random.default_rng(0).standard_normal((N.shape[0], _EIGENVECTORS))
    constant = np.ones((N.shape[0], 1))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # approximate directions are sufficient
        eigenpairs = [
            lobpcg(N, guess, M=M, Y=constant, largest=False, tol=1e-8, maxiter=_LOBPCG_STEPS) for M in preconditioners
        ]
    basis, _ = np.linalg.qr(np.hstack([vectors for _, vectors in eigenpairs]))
    return basis, min(float(values[0]) for values, _ in eigenpairs)


def _build_shifted_inverse(N: Matrix) -> Any:
    """The inverse of N with a small shift, for long and thin graphs, whose lowest eigenvalues cluster."""
    n = N.shape[0]
    factors = splu((N + sparse.eye_array(n) / n**2).tocsc(), permc_spec="MMD_AT_PLUS_A")
    return LinearOperator((n, n), matvec=factors.solve, matmat=factors.solve, dtype=np.float64)
