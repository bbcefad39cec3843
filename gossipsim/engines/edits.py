"""Notices edits of the methods of optimizers and sets that an engine replaces with a faster copy.

The tables hold the digest that each method had when its copy was written. A copy is used only while the running method
has this digest.

To keep an edit and the speed, change the copy too, and run `python -m tests.engines.renew_digests`.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch.optim import Optimizer

from gossipsim.engines.digests import find_edited_method
from gossipsim.optim import constrained
from gossipsim.optim import constraints as sets
from gossipsim.optim.constrained import ConstrainedOptimizer, LmoOptimizer, Member
from gossipsim.optim.constraints.base import NormBall, VectorSet
from gossipsim.optim.stacking import EXACT_SETS
from gossipsim.optim.step_sizes import Move, OpenLoop
from gossipsim.optim.stochastic_frank_wolfe import StochasticFrankWolfe

Digests = Mapping[type, Mapping[str, str]]
"""By class and name of the method. The entries of a set also apply to its subclasses."""

COMPILED_STEP: Digests = {
    StochasticFrankWolfe: {
        "step": "5a94b6d5",
        "_prepare": "e001dcc4",
        "_update": "4812af69",
        "_estimate_gradient": "5a989be9",
        "_find_vertex": "f7910424",
        "_call_oracle": "635dc7de",
    },
    LmoOptimizer: {"_prepare": "94df2070"},
    Member: {
        "shape": "ecd1b2b1",
        "height": "f5999850",
        "parts": "b4d1572d",
        "lmo": "c1dc34ab",
        "approach": "6c6d821d",
        "norms": "b9a02eaf",
    },
}
"""The methods that :mod:`~gossipsim.engines.fast.frank_wolfe` replaces in every step."""

COMPILED_STEP_SIZE: Digests = {
    StochasticFrankWolfe: {"_approach_vertices": "ab8f3702", "_choose_gamma": "1a346294"},
    OpenLoop: {"choose": "ad88c046"},
    Move: {"__init__": "5d4bbc1b", "clip": "b9e2c774"},
}
"""The methods that it also replaces if there is a `step_size`."""

COMPILED_ORACLES: Digests = {
    VectorSet: {"lmo_rows": "23109de7"},
    NormBall: {"r": "ad12af94"},
    sets.L1: {"_find_vertex": "6777f765"},
    sets.L2: {"_find_vertex": "87b68a2a"},
    sets.Linf: {"_find_vertex": "4e86bb61"},
    sets.KSparsePolytope: {"_find_vertex": "4173486e", "_resolve_k": "2fc37ebc"},
}
"""The methods of the sets that it replaces."""

STACKED_ORACLES: Digests = {
    VectorSet: {"lmo": "89d09f9f"},
    sets.Box: {"lmo": "6bea652d"},
    sets.Ellipsoid: {"lmo": "3b0f93d2"},
    sets.SpectralBall: {"lmo": "9c829876"},
}
"""The methods that `lmo_rows` replaces if nodes share an optimizer."""

STACKED_PROJECTIONS: Digests = {
    sets.L1: {"project": "5ebb4269", "violation": "2725b55f", "norm": "fe26a35d"},
    sets.L2: {"project": "5ebb4269", "_find_nearest": "306a7c7c", "violation": "2725b55f", "norm": "e5c0ac78"},
    sets.RowNormBall: {"project": "5ebb4269", "_find_nearest": "ac1f2e72", "violation": "2725b55f", "norm": "944d835f"},
    sets.ColumnNormBall: {
        "project": "5ebb4269",
        "_find_nearest": "ac1f2e72",
        "violation": "2725b55f",
        "norm": "944d835f",
    },
    sets.ProbabilitySimplex: {"project": "5ebb4269", "violation": "3f182869"},
    sets.UnitSimplex: {"project": "5ebb4269", "violation": "3f182869"},
    sets.Box: {"project": "2368757d"},
    sets.Unconstrained: {"project": "c74fa35e"},
}
"""The methods that `project_rows` replaces if nodes share an optimizer."""


def find_edited_step(optimizer: StochasticFrankWolfe) -> str | None:
    """The name of an edited method that the compiled step of this optimizer would skip, or None."""
    entries = [*COMPILED_STEP.items(), (constrained.Member, COMPILED_STEP[Member])]  # a reload replaces that class
    if any(rule is not None for rule in optimizer._rules):
        entries += COMPILED_STEP_SIZE.items()
    for cls, digests in entries:
        if method := find_edited_method(cls, digests):
            return method
    return _find_edited_set(optimizer, COMPILED_ORACLES)


def find_edited_oracle(optimizer: Optimizer) -> str | None:
    """The name of an edited oracle for one row, which this optimizer would skip if it were stacked; or None."""
    if not isinstance(optimizer, ConstrainedOptimizer):
        return None
    return _find_edited_set(optimizer, STACKED_ORACLES if isinstance(optimizer, LmoOptimizer) else STACKED_PROJECTIONS)


def _find_edited_set(optimizer: ConstrainedOptimizer, table: Digests) -> str | None:
    used = {type(feasible_set) for group in optimizer._sets for feasible_set in group}
    for cls in EXACT_SETS:
        if cls in used and (method := _find_edit_in_bases(cls, table)):
            return method
    return None


def is_oracle_edited(cls: type, operation: str) -> bool:
    """Whether `lmo` or `project` of a built-in set has an edit that its form for many rows would skip."""
    return _find_edit_in_bases(cls, STACKED_ORACLES if operation == "lmo" else STACKED_PROJECTIONS) is not None


def _find_edit_in_bases(cls: type, table: Digests) -> str | None:
    for base in cls.__mro__:
        if method := find_edited_method(cls, table.get(base, {})):
            return method
    return None
