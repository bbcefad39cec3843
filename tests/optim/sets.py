"""Constraint sets for the tests of stacked optimizers."""

from __future__ import annotations

from gossipsim.optim.constraints import (
    L1,
    L2,
    Birkhoff,
    Box,
    ColumnNormBall,
    ConstraintSet,
    Ellipsoid,
    GroupL1,
    Hypersimplex,
    KNormBall,
    KSparsePolytope,
    KSupportBall,
    Linf,
    Lp,
    NuclearBall,
    OrderedWeightedL1,
    Permutahedron,
    ProbabilitySimplex,
    RowNormBall,
    SpectralBall,
    Spectraplex,
    Unconstrained,
    UnitSimplex,
)

SETS: dict[str, ConstraintSet] = {
    "L1": L1(2.0),
    "L2": L2(2.0),
    "Linf": Linf(0.5),
    "Lp": Lp(2.0, 3.0),
    "box": Box(-1.0, 1.0),
    "ellipsoid": Ellipsoid(2.0, 0.1),
    "groups": GroupL1(2.0, 3),
    "group columns": GroupL1(2.0, "columns"),
    "rows": RowNormBall(1.0),
    "columns": ColumnNormBall(1.0),
    "k-support": KSupportBall(2.0, 3),
    "K-norm": KNormBall(2.0, 3),
    "hypersimplex": Hypersimplex(0.5),
    "K-sparse": KSparsePolytope(1.0, 0.3),
    "simplex": ProbabilitySimplex(),
    "unit simplex": UnitSimplex(),
    "nuclear": NuclearBall(2.0),
    "spectral": SpectralBall(1.0),
    "exact_fast": SpectralBall(1.0, "exact_fast"),
    "Newton-Schulz": SpectralBall(1.0, "newton_schulz"),
    "unconstrained": Unconstrained(),
}
SQUARES: dict[str, ConstraintSet] = {
    "Birkhoff": Birkhoff(),
    "spectraplex": Spectraplex(),
    "ordered": OrderedWeightedL1(2.0, [36.0 - k for k in range(36)]),
    "permutahedron": Permutahedron([float(k) for k in range(36)]),
}
