"""One optimizer of stacked parameters gives the same bits as one optimizer per row, for all optimizers and sets."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
import torch
from torch import nn

import gossipsim.optim
from gossipsim.engines.layout import allocate_padded
from gossipsim.optim import (
    AdaGradSFW,
    FrankWolfe,
    Muon,
    ProjectedSGD,
    Scion,
    StochasticFrankWolfe,
    UnconstrainedScion,
    constrained,
    constraints,
)
from gossipsim.optim.constraints import (
    L1,
    L2,
    ConstraintSet,
    Unconstrained,
)
from gossipsim.optim.constraints.norms import find_largest
from gossipsim.optim.stacking import (
    ELEMENTWISE_OPTIMIZERS,
    EXACT_SETS,
    ROW_WISE_OPTIMIZERS,
    is_elementwise,
)
from gossipsim.optim.step_sizes import ShortStep
from tests.optim.rows import Layout, Make, Shapes, check, columns_first, gradients, in_rows, stacked, views
from tests.optim.sets import SETS, SQUARES

optim = torch.optim
TORCHS: dict[str, Make] = {
    **{kind.__name__: lambda params, kind=kind: kind(params, lr=0.05) for kind in ELEMENTWISE_OPTIMIZERS},
    "momentum": lambda params: optim.SGD(params, lr=0.05, momentum=0.9, weight_decay=0.01, dampening=0.1),
    "Nesterov": lambda params: optim.SGD(params, lr=0.05, momentum=0.9, nesterov=True, maximize=True),
    "AMSGrad": lambda params: optim.Adam(params, lr=0.05, amsgrad=True, weight_decay=0.1),
    "foreach": lambda params: optim.AdamW(params, lr=0.05, foreach=True),
    "lr is a tensor": lambda params: optim.Adam(params, lr=torch.tensor(0.05)),
    "centered": lambda params: optim.RMSprop(params, lr=0.05, momentum=0.5, centered=True, weight_decay=0.1),
    "ASGD, averaging": lambda params: optim.ASGD(params, lr=0.05, t0=3, weight_decay=0.1),
    "RAdam, decoupled": lambda params: optim.RAdam(params, lr=0.05, weight_decay=0.1, decoupled_weight_decay=True),
    "Adagrad, decaying": lambda params: optim.Adagrad(params, lr=0.05, lr_decay=0.1, initial_accumulator_value=0.1),
    "Muon": Muon,
    "Muon, others": lambda params: Muon(params, nesterov=False, weight_decay=0.1, orthogonalization="exact_fast"),
}
METHODS: dict[str, Callable[[list[nn.Parameter], ConstraintSet], torch.optim.Optimizer]] = {
    "Frank-Wolfe": FrankWolfe,
    "short step": lambda params, one: FrankWolfe(params, one, step_size=ShortStep(3.0)),
    "stochastic": StochasticFrankWolfe,
    "rescaled": lambda params, one: StochasticFrankWolfe(params, one, rescale="gradient", estimator="nesterov"),
    "projected": lambda params, one: ProjectedSGD(params, one, lr=0.3, momentum=0.9),
    "AdaGrad": lambda params, one: AdaGradSFW(params, one, lr=0.1),
    "Scion": Scion,
    "unconstrained Scion": lambda params, one: UnconstrainedScion(params, one, momentum=0.0),
}
SHAPES: tuple[Shapes, ...] = (((5,),), ((3, 4),), ((10, 784),), ((4, 3, 3, 3),), ((3, 4), (3,), (4, 3, 3, 3)))
LAYOUTS: tuple[tuple[int, Layout], ...] = ((1, in_rows), (2, torch.Tensor.contiguous), (7, columns_first))
CASES = list(zip(LAYOUTS, (torch.float32, torch.float64, torch.float32), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "shapes"),
    [
        *((name, SHAPES[-1]) for name in TORCHS),
        *((name, shapes) for name in ("Adam", "Adagrad", "Muon") for shapes in SHAPES[:-1]),
    ],
    ids=str,
)
def test_stacked_optimizers_match_separate_ones(name, shapes):
    for (rows, layout), dtype in CASES:
        check(TORCHS[name], shapes, rows, dtype, layout)


_NAMES = list(METHODS)
PAIRS = [(_NAMES[(k + more) % len(_NAMES)], one) for k, one in enumerate(SETS) for more in (0, 3, 5)]
"""Each set with three methods, and each method with several sets."""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:lr=")
@pytest.mark.parametrize(("method", "one"), PAIRS)
def test_stacked_constrained_optimizers_match_separate_ones(method, one):
    if (method, one) == ("unconstrained Scion", "unconstrained"):
        return
    make, shapes = METHODS[method], ((3, 4), (3,), (4, 3, 3, 3))
    check(lambda params: make(params, SETS[one]), shapes, 3, torch.float64, columns_first)


@pytest.mark.slow
@pytest.mark.parametrize("one", list(SETS.values())[1::2], ids=list(SETS)[1::2])
def test_stacking_matches_for_other_parameter_shapes(one):
    for shapes in (((5,),), ((3, 259),)):
        check(lambda params: StochasticFrankWolfe(params, one), shapes, 3, torch.float32)
        check(lambda params: ProjectedSGD(params, one, lr=0.3), shapes, 3, torch.float32)


@pytest.mark.slow
@pytest.mark.parametrize("one", SQUARES.values(), ids=SQUARES)
@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
def test_stacking_matches_for_sets_with_a_fixed_shape(method, one):
    for dtype in (torch.float32, torch.float64):
        check(lambda params: method(params, one), ((6, 6),), 3, dtype)


@pytest.mark.slow
def test_stacking_matches_for_64_rows():
    for make in (TORCHS["Adam"], lambda params: StochasticFrankWolfe(params, L1(3.0))):
        check(make, ((10, 784), (10,)), 64, torch.float32)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
def test_stacking_matches_if_rows_are_split_into_parts(method, monkeypatch):
    for part in (1, 100, 300):
        monkeypatch.setattr(constrained, "PART_BYTES", part)
        check(lambda params: method(params, L2(1.0)), ((3, 4), (3,)), 7, torch.float32)


@pytest.mark.parametrize("one", {**SETS, **SQUARES}.values(), ids={**SETS, **SQUARES})
def test_row_oracles_match_single_oracles(one):
    """Even if some rows are zero, tiny, huge, feasible or not finite."""
    rows = torch.randn(10, 6, 6, generator=torch.Generator().manual_seed(0))
    rows[1:6] *= torch.tensor([0.0, 1e-36, 1e36, math.nan, 1e-3]).view(-1, 1, 1)
    rows[6, 2, 3] = math.inf
    for dtype in (torch.float32, torch.float64):
        X = rows.to(dtype)
        for many, single in ((one.lmo_rows, one.lmo), (one.project_rows, one.project)):
            if isinstance(one, Unconstrained) and many == one.lmo_rows:
                continue
            expected = torch.stack([single(x) for x in X])
            torch.testing.assert_close(many(X), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("make", [TORCHS[name] for name in ("SGD", "Adam", "Nesterov")])
def test_a_whole_matrix_may_be_one_parameter_of_an_elementwise_optimizer(make):
    assert is_elementwise(make([nn.Parameter(torch.zeros(1))]))
    X = allocate_padded((7, 33), torch.empty(0)).fill_(1.0)
    apart, parameters = stacked(make, X.clone(), ((3, 4), (21,)))
    whole = make([nn.Parameter(X)])
    for G in gradients(7, 33, torch.float32):
        for p, g in zip(parameters, views(G, ((3, 4), (21,))), strict=True):
            p.grad = g
        whole.param_groups[0]["params"][0].grad = G
        apart.step()
        whole.step()
    assert torch.equal(X, torch.cat([p.detach().reshape(7, -1) for p in parameters], 1))


def test_stacking_covers_all_torch_and_built_in_optimizers():
    refused = {"LBFGS", "Adafactor", "SparseAdam", "Muon", "Optimizer"}
    names = {name for name in dir(optim) if isinstance(getattr(optim, name), type)}
    assert {kind.__name__ for kind in ELEMENTWISE_OPTIMIZERS} == names - refused
    ours = [getattr(gossipsim.optim, name) for name in gossipsim.optim.__all__ if name not in ("Adam", "constraints")]
    kinds = {kind for kind in ours if isinstance(kind, type) and issubclass(kind, optim.Optimizer)}
    kinds -= {gossipsim.optim.constrained.ConstrainedOptimizer}
    assert kinds == set(ROW_WISE_OPTIMIZERS)
    sets = [getattr(constraints, name) for name in constraints.__all__]
    kinds = {one for one in sets if isinstance(one, type) and issubclass(one, ConstraintSet)}
    concrete = {kind for kind in kinds if not kind.__abstractmethods__ and kind.lmo is not ConstraintSet.lmo}
    assert concrete - {constraints.OracleSet} == set(EXACT_SETS)
    assert {type(one) for one in (*SETS.values(), *SQUARES.values())} == set(EXACT_SETS)


@pytest.mark.parametrize("k", [None, 1, 20])
def test_the_search_by_groups_finds_the_entries_of_a_direct_search(k):
    """With the largest entries in one group or in the tail, with ties, and with NaN."""
    G = torch.randn(7, 32 * 300 + 5, generator=torch.Generator().manual_seed(0))
    G[1, 7::300] *= 100
    G[2, -3:] = torch.tensor([-9.0, 8.0, 7.0])
    G[3] = G[3].round()
    G[4] = 0
    G[5, 4000] = math.nan
    G[6, [9000, 50]] = torch.tensor([9.0, -9.0])
    for rows in (G, G[:3], *G.split(1)):
        expected = rows.abs().argmax(1, keepdim=True) if k is None else rows.abs().topk(k, sorted=False).indices
        assert torch.equal(find_largest(rows, k).sort().values, expected.sort().values)
