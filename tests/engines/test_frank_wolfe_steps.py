"""The compiled step of StochasticFrankWolfe has the bits of the plain optimizer."""

import copy

import pytest
import torch
from torch import nn

from gossipsim.engines.fast.frank_wolfe import CompiledFrankWolfe, has_frank_wolfe_kernels
from gossipsim.engines.fast.steps import HAS_FUSED_ROUNDING
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L2, ByShape, NuclearBall
from tests.covering import cover_pairs
from tests.engines.frank_wolfe_nodes import (
    OPTIONS,
    SETS,
    assert_same_bits,
    build_model,
    build_nodes,
    build_optimizer,
    build_plain_nodes,
)

each_set = pytest.mark.parametrize("constraint", SETS.values(), ids=list(SETS))
each_option = pytest.mark.parametrize("options", OPTIONS.values(), ids=list(OPTIONS))


def read_states(nodes):
    return [optimizer.state_dict()["state"] for optimizer in nodes.engine.optimizers]


def draw_gradients(like):
    """Zeros, ties, few entries, and magnitudes that jump."""
    stream = torch.Generator().manual_seed(1)
    noise = [torch.randn(like.shape, generator=stream, dtype=like.dtype) for _ in range(7)]
    few = noise[0] * (noise[0].abs() > 2)
    return [0 * like, noise[1].round(), few, noise[2], 1e-35 * noise[3], noise[4], 1e6 * noise[5], noise[6]]


@pytest.mark.slow
@each_set
@each_option
def test_given_gradients_move_a_row_like_an_optimizer_of_its_own(constraint, options):
    nodes = build_nodes(constraint, options)
    model = build_model()
    optimizer, scheduler = build_optimizer(model, constraint, options)
    parameters = list(model.parameters())
    nn.utils.vector_to_parameters(nodes.X[2].clone(), parameters)
    for G in draw_gradients(nodes.X):
        nodes.apply(G.clone())
        nodes.step_schedulers()
        for p, g in zip(parameters, G[2].split([p.numel() for p in parameters]), strict=True):
            p.grad = g.view_as(p).clone()
        optimizer.step()
        scheduler.step()
        assert_same_bits(nodes.X[2], nn.utils.parameters_to_vector(parameters).detach())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("constraint", "options", "dtype"), cover_pairs(SETS, OPTIONS, [torch.float32, torch.float64])[::2], ids=str
)
def test_local_steps_leave_the_same_rows_and_states(constraint, options, dtype, monkeypatch):
    compiled = build_nodes(SETS[constraint], OPTIONS[options], dtype)
    plain = build_plain_nodes(monkeypatch, SETS[constraint], OPTIONS[options], dtype)
    for step in range(6):
        for nodes in (compiled, plain):
            for optimizer in nodes.engine.optimizers:
                optimizer.measures_gap = step == 2
            nodes.descend()
            nodes.step_schedulers()
        assert_same_bits(compiled.X, plain.X)
    assert_same_bits(read_states(compiled), read_states(plain))


@pytest.mark.slow
@each_set
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_gradient_that_is_not_finite_spoils_only_its_row(constraint, value, monkeypatch):
    compiled = build_nodes(constraint, {})
    plain = build_plain_nodes(monkeypatch, constraint, {})
    for nodes in (compiled, plain):
        G = nodes.grad()
        G[1, 7] = value
        nodes.apply(G)
    assert compiled.X.isnan().all(1).tolist() == [False, True, False]
    assert_same_bits([compiled.X, read_states(compiled)], [plain.X, read_states(plain)])


@each_set
def test_the_state_of_the_plain_step_resumes(constraint, monkeypatch):
    plain = build_plain_nodes(monkeypatch, constraint, {})
    plain.descend()
    compiled = build_nodes(constraint, {})
    for _ in range(2):
        compiled.descend()
    compiled.load_state_dict(plain.state_dict(), copy.deepcopy(plain.node_states()))
    for nodes in (compiled, plain):
        nodes.descend()
    assert_same_bits(compiled.X, plain.X)


@each_set
def test_ordinary_gradients_need_no_oracle_of_pytorch(constraint, monkeypatch):
    nodes = build_nodes(constraint, {})
    calls = []
    monkeypatch.setattr(CompiledFrankWolfe, "_approach_in_pytorch", lambda *_: calls.append("vertex"))
    monkeypatch.setattr(StochasticFrankWolfe, "_update", lambda *_: calls.append("step"))
    for _ in range(5):
        nodes.descend()
    assert set(calls) == (set() if HAS_FUSED_ROUNDING else {"step"})


class OwnBall(L2):
    pass


@pytest.mark.parametrize(
    ("constraint", "options"),
    [(OwnBall(2.0), {}), (ByShape(NuclearBall(9.0), L2(1.0)), {}), (L2(2.0), {"estimator": "nesterov"})],
)
def test_other_settings_take_the_plain_step(constraint, options):
    assert not has_frank_wolfe_kernels(build_optimizer(build_model(), constraint, options)[0])
