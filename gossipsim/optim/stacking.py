"""Stacked optimizers: one optimizer updates the parameters of many nodes, stacked as (rows, *shape).

Every row must get the same bits as by itself. This holds for elementwise operations that IEEE 754 rounds in a unique
way, and for sums along the last dimension. So torch's elementwise optimizers qualify, with step counters shared by all
rows. Optimizers of this package that use a parameter as a whole do so row by row
(:meth:`~gossipsim.optim.constraints.ConstraintSet.lmo_rows`).
"""

from __future__ import annotations

import inspect
from functools import cache

import torch
from torch import nn
from torch.optim import adadelta, adagrad, adam, adamax, adamw, asgd, nadam, radam, rmsprop, rprop, sgd

from gossipsim.optim import constraints as sets
from gossipsim.optim.adagrad_frank_wolfe import AdaGradSFW
from gossipsim.optim.constrained import ConstrainedOptimizer, LmoOptimizer
from gossipsim.optim.constraints import ConstraintSet
from gossipsim.optim.frank_wolfe import FrankWolfe, uses_active_set
from gossipsim.optim.muon import Muon
from gossipsim.optim.projected_sgd import ProjectedSGD
from gossipsim.optim.proximal_sgd import ProximalSGD
from gossipsim.optim.scion import Scion, UnconstrainedScion
from gossipsim.optim.stochastic_frank_wolfe import StochasticFrankWolfe
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.stacked_state import repeat_entry
from gossipsim.utils.torch_private import get_step_hooks

ELEMENTWISE_OPTIMIZERS: tuple[type[torch.optim.Optimizer], ...] = (
    adadelta.Adadelta,
    adagrad.Adagrad,
    adam.Adam,
    adamax.Adamax,
    adamw.AdamW,
    asgd.ASGD,
    nadam.NAdam,
    radam.RAdam,
    rmsprop.RMSprop,
    rprop.Rprop,
    sgd.SGD,
)
"""Elementwise optimizers of torch, without subclasses, which may behave differently."""

ROW_WISE_OPTIMIZERS: tuple[type[torch.optim.Optimizer], ...] = (
    AdaGradSFW,
    FrankWolfe,
    Muon,
    ProjectedSGD,
    ProximalSGD,
    Scion,
    StochasticFrankWolfe,
    UnconstrainedScion,
)
"""Optimizers of this package that update stacked parameters row by row, without subclasses."""

EXACT_SETS: tuple[type[ConstraintSet], ...] = (
    sets.L1,
    sets.L2,
    sets.Birkhoff,
    sets.Box,
    sets.ColumnNormBall,
    sets.Ellipsoid,
    sets.GroupL1,
    sets.Hypersimplex,
    sets.KNormBall,
    sets.KSparsePolytope,
    sets.KSupportBall,
    sets.Linf,
    sets.Lp,
    sets.NuclearBall,
    sets.OrderedWeightedL1,
    sets.Permutahedron,
    sets.ProbabilitySimplex,
    sets.RowNormBall,
    sets.SpectralBall,
    sets.Spectraplex,
    sets.Unconstrained,
    sets.UnitSimplex,
)
"""Sets whose oracles return the same bits for one row and for many, at any memory address."""

EXACT_DTYPES = (torch.float32, torch.float64)


def is_elementwise(optimizer: torch.optim.Optimizer) -> bool:
    """Whether the update of every entry depends only on its own gradient and state.

    With a single parameter group, a matrix of all rows can then be one parameter. True for the elementwise optimizers
    of torch and for classes with ``elementwise = True``. These must update in place, have the same step counters for
    all entries, and use only sums, products, quotients, roots and maxima, whose bits do not depend on the position.
    A subclass that overrides `step` must declare it again.
    """
    cls = type(optimizer)
    if not getattr(cls, "elementwise", False):
        return cls in ELEMENTWISE_OPTIMIZERS
    return inspect.unwrap(cls.step) is inspect.unwrap(
        getattr(_find_defining_class(cls, "elementwise"), "step", cls.step)
    )


def uses_only_options(optimizer: torch.optim.Optimizer, options: frozenset[str]) -> bool:
    """Whether all other options of an optimizer of torch are off, in every group."""
    cls: type = type(optimizer)
    for name in _list_other_options(cls, options):
        for group in optimizer.param_groups:
            if group.get(name):
                return False
    return True


@cache
def _list_other_options(cls: type, options: frozenset[str]) -> tuple[str, ...]:
    return tuple(get_signature(cls).parameters.keys() - options - {"params", "foreach"})


def find_stacking_obstacle(optimizer: torch.optim.Optimizer, *, exact: bool = True, on_gpu: bool = False) -> str | None:
    """Why an optimizer cannot update stacked parameters, or None if it can.

    Args:
        optimizer: Optimizer for the model of one node.
        exact: Whether every row must get the same bits as by itself.
        on_gpu: Whether the stacked parameters are on a GPU, where they are contiguous copies of the rows.
    """
    class_name = type(optimizer).__name__
    is_stackable = is_elementwise(optimizer) or type(optimizer) in ROW_WISE_OPTIMIZERS
    obstacles = {
        "evaluates the objective of a node within its step": getattr(optimizer, "needs_closure", False),
        "may depend on a parameter as a whole": not is_stackable,
        "has hooks, which may depend on a parameter as a whole": is_stackable and get_step_hooks(optimizer),
        "is fused, which does not support views of several rows": not on_gpu
        and any(group.get("fused") for group in optimizer.param_groups),
        "keeps an active set per node": isinstance(optimizer, FrankWolfe)
        and any(map(uses_active_set, optimizer.param_groups)),
    }
    if (obstacle := next((text for text, applies in obstacles.items() if applies), None)) is not None:
        return f"{class_name} {obstacle}"
    for cls in map(type, _list_sets(optimizer)):
        if not _has_consistent_oracles(cls):
            return f"{cls.__name__} overrides an oracle for one row, but not the one for many rows"
    return _explain_inexactness(optimizer) if exact else None


def stack_parameters(optimizer: torch.optim.Optimizer, parameters: list[nn.Parameter], *, gap: bool = True) -> None:
    """Replaces the parameters of an optimizer by stacked ones, before its first step.

    `step` then updates every row as if it were alone. The state has the shape (rows, *shape) for each parameter, with
    shared step counters; oracle calls are sums over all rows. Options that depend on the model, such as radii
    "auto*V", apply to all rows.

    Args:
        optimizer: Optimizer for the model of one node, without a :func:`find_stacking_obstacle`.
        parameters: Stacked parameters (rows, *shape), in the order of `param_groups`. Can be views of a matrix with one
            row per node.
        gap: Whether steps still measure `fw_gap`. Runs do not need it, since evaluations measure their own.

    Raises:
        ValueError: If the shapes do not match.
    """
    node_params = [p for group in optimizer.param_groups for p in group["params"]]
    shapes, row_shapes = [tuple(p.shape) for p in node_params], [tuple(p.shape[1:]) for p in parameters]
    if shapes != row_shapes or len({len(p) for p in parameters}) > 1:
        raise ValueError(f"stacked parameters must be (rows, *shape) with the shapes {shapes}, got {row_shapes}")
    for old, new in zip(node_params, parameters, strict=True):
        if old in optimizer.state:  # Adagrad has state before its first step
            state = optimizer.state.pop(old)
            optimizer.state[new] = {name: repeat_entry(name, value, old, len(new)) for name, value in state.items()}
    remaining = iter(parameters)
    for group in optimizer.param_groups:
        group["params"] = [next(remaining) for _ in group["params"]]
    if isinstance(optimizer, ConstrainedOptimizer | Muon):
        optimizer.stacked = True
    if isinstance(optimizer, LmoOptimizer):
        optimizer.measures_gap = gap


def _list_sets(optimizer: torch.optim.Optimizer) -> list[ConstraintSet]:
    """The feasible sets of all parameters."""
    groups = optimizer._sets if isinstance(optimizer, ConstrainedOptimizer) else []
    return [feasible_set for group_sets in groups for feasible_set in group_sets]


def _has_consistent_oracles(cls: type[ConstraintSet]) -> bool:
    """Whether the oracles for one row and for many agree: no subclass overrides only the former."""
    return all(
        _find_defining_class(cls, batched) is ConstraintSet
        or issubclass(_find_defining_class(cls, batched), _find_defining_class(cls, single))
        for single, batched in (("lmo", "lmo_rows"), ("project", "project_rows"))
    )


def _find_defining_class(cls: type, name: str) -> type:
    """The class that defines a method."""
    return next(base for base in cls.__mro__ if name in vars(base))


def _explain_inexactness(optimizer: torch.optim.Optimizer) -> str | None:
    """Why rows can get other bits than by themselves, or None."""
    dtypes = {p.dtype for group in optimizer.param_groups for p in group["params"]} - set(EXACT_DTYPES)
    if dtypes:
        return f"equal bits are not known for {dtypes.pop()}"
    unknown = [cls.__name__ for cls in map(type, _list_sets(optimizer)) if cls not in EXACT_SETS]
    return f"equal bits are not known for the set {unknown[0]}" if unknown else None
