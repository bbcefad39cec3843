"""The compiled step of StochasticFrankWolfe has the bits of the plain optimizer."""

import copy

import pytest
import torch
from torch import nn

from gossipsim.engines.fast.frank_wolfe import CompiledFrankWolfe, has_frank_wolfe_kernels
from gossipsim.engines.fast.steps import HAS_FUSED_ROUNDING
from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L1, L2, ByShape, KSparsePolytope, Linf, NuclearBall, Unconstrained
from gossipsim.world import World
from tests.engines.tasks import Softmax

SETS = {
    "l2": L2(2.3),
    "linf": Linf(0.7),
    "l1": L1(30.1),
    "polytope": KSparsePolytope(radius=0.9, k=0.3),
    "free biases": ByShape(KSparsePolytope(radius=0.9, k=1), Unconstrained()),
}
OPTIONS = {
    "diameter": {},
    "gradient": {"rescale": "gradient", "lr": 3.0},
    "long steps": {"rescale": None, "lr": 1.5},
    "open loop": {"step_size": "2/(t+2)", "momentum": "4/(t+8)^(2/3)"},
    "no momentum": {"momentum": 0, "rescale": "gradient"},
}
each_set = pytest.mark.parametrize("constraint", SETS.values(), ids=list(SETS))
each_option = pytest.mark.parametrize("options", OPTIONS.values(), ids=list(OPTIONS))


def build_model():
    return nn.Sequential(nn.Linear(5, 67), nn.ReLU(), nn.Linear(67, 3))


def build_optimizer(model, constraint, options):
    optimizer = StochasticFrankWolfe.for_model(model, constraint, **options)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def build_nodes(constraint, options, dtype=torch.float32):
    """Three nodes in two blocks."""
    stream = torch.Generator().manual_seed(0)
    task = Softmax()
    task.input_shape = (5,)
    train = torch.randn(46, 5, generator=stream, dtype=dtype), torch.randint(3, (46,), generator=stream)
    recipe = NodeConfig(
        lambda: build_model().to(dtype),
        lambda model: build_optimizer(model, constraint, options),
        batch_size=8,
        dtype=dtype,
        engine="fast",
    )
    return Nodes(World(3), task, recipe, list(torch.arange(46).split([6, 20, 20])), train)


def build_plain_nodes(monkeypatch, *arguments):
    with monkeypatch.context() as patch:
        patch.setattr("gossipsim.engines.fast.engine.has_frank_wolfe_kernels", lambda _: False)
        return build_nodes(*arguments)


def assert_same_bits(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0, equal_nan=True)


def read_states(nodes):
    return [optimizer.state_dict()["state"] for optimizer in nodes.engine.optimizers]


def draw_gradients(like):
    """Zeros, ties, few entries, and magnitudes that jump."""
    stream = torch.Generator().manual_seed(1)
    noise = [torch.randn(like.shape, generator=stream, dtype=like.dtype) for _ in range(7)]
    few = noise[0] * (noise[0].abs() > 2)
    return [0 * like, noise[1].round(), few, noise[2], 1e-35 * noise[3], noise[4], 1e6 * noise[5], noise[6]]


@pytest.mark.sampled(10)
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


@pytest.mark.sampled(2)
@each_set
@each_option
@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.float64, marks=pytest.mark.slow)], ids=str)
def test_local_steps_leave_the_same_rows_and_states(constraint, options, dtype, monkeypatch):
    compiled = build_nodes(constraint, options, dtype)
    plain = build_plain_nodes(monkeypatch, constraint, options, dtype)
    for step in range(6):
        for nodes in (compiled, plain):
            for optimizer in nodes.engine.optimizers:
                optimizer.measures_gap = step == 2
            nodes.descend()
            nodes.step_schedulers()
        assert_same_bits(compiled.X, plain.X)
    assert_same_bits(read_states(compiled), read_states(plain))


@pytest.mark.sampled(3)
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
