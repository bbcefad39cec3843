"""Traced functions equal autograd up to rounding, and have the same bits for any number of processes."""

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.engines.tracing import objectives as tracing
from gossipsim.engines.tracing.objectives import TracedObjectives
from gossipsim.engines.tracing.recording import Untraceable
from gossipsim.tasks.functions import NodeObjective

pytestmark = pytest.mark.usefixtures("in_tmp_path")

NODES = 7
A = torch.randn(NODES, 12, 9, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
B = A.sum(2).sin()
X = A[:, 0].clone()


def squares(x, A, b):
    return (A @ x - b).square().mean() / 2


def make_closure(node):
    weight = 1.0 + node
    return lambda x: weight * torch.nn.functional.softplus(A[node] @ x).mean()


def trace(objectives, nodes=range(NODES), batch_size=None):
    return TracedObjectives(objectives, {node: node for node in nodes}, torch.zeros(9).double(), batch_size)


def test_closures_keep_their_own_tensors_and_numbers():
    G = torch.empty_like(X)
    values = trace([NodeObjective(make_closure(node), None, None) for node in range(NODES)]).evaluate(X, None, G)
    margins, weights = np.einsum("nij,nj->ni", A, X), np.arange(1, NODES + 1)
    np.testing.assert_allclose(values, weights * np.logaddexp(0, margins).mean(1), rtol=1e-9)
    slopes = np.einsum("ni,nij->nj", 1 / (1 + np.exp(-margins)), A) / 12
    np.testing.assert_allclose(G, weights[:, None] * slopes, rtol=1e-7)


@pytest.mark.parametrize("block_bytes", [tracing.BLOCK_BYTES, 6000])
def test_a_node_has_the_same_bits_beside_any_others(block_bytes, monkeypatch):
    monkeypatch.setattr(tracing, "BLOCK_BYTES", block_bytes)
    objectives = [NodeObjective(squares, None, data) for data in zip(A, B, strict=True)]
    positions = torch.arange(NODES * 4).view(NODES, 4) % 12
    G = torch.empty_like(X)
    values = trace(objectives, batch_size=4).evaluate(X, positions, G)
    rows = np.arange(NODES)[:, None], positions.numpy()
    residuals = np.einsum("nij,nj->ni", A.numpy()[rows], X) - B.numpy()[rows]
    np.testing.assert_allclose(G, np.einsum("ni,nij->nj", residuals, A.numpy()[rows]) / 4, rtol=1e-9)
    for part in (slice(0, 1), slice(3, 4), slice(2, 7)):
        own = torch.empty_like(X[part])
        assert trace(objectives, range(NODES)[part], 4).evaluate(X[part], positions[part], own) == values[part]
        assert torch.equal(own, G[part])


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x.sum() if x[0] >= 0 else -x.sum(),
        lambda x: x.sum() * x.abs().max().item(),
        lambda x: x.sum() * float(x.detach().numpy().max()),
        lambda x: x @ torch.randn(9).double(),
        lambda x: x[:2] @ torch.tensor([x[1].detach(), 1.0], dtype=x.dtype),
        lambda x: x[:2] @ torch.as_tensor(data=(x[1].detach(), x[0].detach())),
        lambda x: (x[:2] * x.new_tensor([[x[1].detach(), 1.0]])).sum(),
        lambda x: x[:2] @ torch.DoubleTensor([x[1].detach(), 1.0]),
        lambda x: x[[x.argmax(), 0] * 20].sum(),
    ],
)
def test_a_function_that_reads_values_or_draws_is_not_traced(function):
    with pytest.raises(Untraceable):
        trace([NodeObjective(function, None, None)] * NODES)


@pytest.mark.parametrize("offset", [0.0, 1e12])
def test_a_hidden_read_of_x_is_found_however_far_the_optimum_is(offset):
    def function(x):
        return (torch.nn.Parameter(x.detach()) - offset) @ x

    with pytest.raises(Untraceable):
        trace([NodeObjective(function, None, None)] * NODES)


def test_a_hidden_read_of_the_last_nodes_data_is_found_by_every_process():
    def function(x, A, cuts):
        return torch.tensor_split(A @ x, cuts[:1])[0].square().sum()

    cuts = torch.full((NODES, 12), 4)
    cuts[-1] = 7
    with pytest.raises(Untraceable):
        trace([NodeObjective(function, None, data) for data in zip(A, cuts, strict=True)], nodes=range(2))


def test_a_recording_raises_nothing_within_the_function_and_leaves_no_effects():
    errors, calls, stream = [], torch.zeros(()), torch.Generator().manual_seed(0)
    states = stream.get_state(), torch.get_rng_state()

    def function(x):
        try:
            calls.add_(1)
            return x.sum() * x.max().item() * torch.rand((), generator=stream) * torch.rand(())
        except BaseException as error:
            errors.append(error)
            return x.sum()

    with pytest.raises(Untraceable):
        trace([NodeObjective(function, None, None)] * NODES)
    assert not errors
    assert calls == 0
    assert all(map(torch.equal, states, (stream.get_state(), torch.get_rng_state())))


def test_other_rounding_at_a_kink_is_no_mismatch():
    # Each node's residuals at X are zero or a rounding error, whose signs depend on the kernel of the product.
    matrices = torch.randn(NODES, 300, 9, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    data = [(matrix, matrix @ x) for matrix, x in zip(matrices, X, strict=True)]
    traced = trace([NodeObjective(lambda x, A, b: (A @ x - b).abs().mean(), None, own) for own in data])
    assert traced.matches_functions(X, None)
    data[3][1].add_(1e-3)
    assert not traced.matches_functions(X, None)


def test_unequal_shards_are_not_traced():
    with pytest.raises(Untraceable):
        trace([NodeObjective(squares, None, (A[node, node:], B[node, node:])) for node in range(NODES)])


def minimize(functions, **options):
    options = {"lr": 0.05, "steps": 12} | options
    (run,) = gs.minimize(functions, torch.zeros(9).double(), **options).runs
    assert run.status == "complete"
    return run


@pytest.mark.slow
def test_records_are_equal_on_one_and_three_processes():
    options = {"data": list(zip(A[:4], B[:4], strict=True)), "batch_size": 5}
    first, divided = (minimize(squares, processes=count, **options) for count in (1, 3))
    assert "traced" in (first.directory / "timing.jsonl").read_text()
    assert (divided.history, divided.steps) == (first.history, first.steps)
    loop = minimize(squares, engine="loop", **options)
    assert first.last == pytest.approx(loop.last, rel=1e-12)


@pytest.mark.slow
def test_a_function_sees_what_a_callback_changes():
    target = {"value": 0.0}

    def move_target(run):
        target["value"] = 3.0

    functions = [lambda x: (x - target["value"]).square().sum() / 2] * 4
    run = minimize(functions, lr=0.5, steps=60, overrides={"trainer.params.callbacks": [move_target]})
    np.testing.assert_allclose(np.asarray(run.parameters()), 3, rtol=1e-6)


def test_the_runs_of_a_sweep_share_their_traces_and_keep_their_bits(monkeypatch):
    recordings, record = [], TracedObjectives.__init__
    monkeypatch.setattr(TracedObjectives, "__init__", lambda *args: recordings.append(1) or record(*args))
    options = {"data": list(zip(A[:4], B[:4], strict=True)), "steps": 3, "jobs": 1}
    runs = gs.minimize(squares, torch.zeros(9).double(), lr=gs.sweep(0.01, 0.05), **options).runs
    assert len(recordings) == 1
    assert runs[1].history == minimize(squares, **options).history
    assert len(recordings) == 2


def test_traces_do_not_suit_a_run_after_a_value_has_changed():
    weights = [1.0]
    traced = trace([NodeObjective(lambda x: weights[0] * x.square().sum(), None, None)] * NODES)
    assert traced.suits_run(X[0])
    weights[0] += 1e-13
    assert not traced.suits_run(X[0])
