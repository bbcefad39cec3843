"""The trials of `minimize`: default steps, likely mistakes, and the forms that users of scipy write."""

from __future__ import annotations

import math
import warnings

import numpy as np
import pytest
import scipy.sparse
import torch
from scipy import optimize

import gossipsim as gs
from gossipsim.api.default_steps import choose_learning_rate
from gossipsim.api.mistakes import find_mistakes, find_repeated_function
from gossipsim.api.problems import FunctionProblem
from gossipsim.optim import constraints, regularizers
from gossipsim.spec.config import ConfigError

rng = np.random.default_rng(0)
A = rng.normal(size=(4, 15, 6))
B = A @ np.array([1, -2, 0, 0, 0.5, 0]) + rng.normal(size=(4, 15))
DATA = list(zip(A, B, strict=True))
ZEROS = np.zeros(6)


def squares(x, A, b):
    return ((A @ x - b) ** 2).mean() / 2


def gradient(x, A, b):
    return A.T @ (A @ x - b) / len(b)


def pooled(function):
    return lambda x: function(x, A.reshape(-1, 6), B.ravel())


def make_problem(function=squares, x0=ZEROS, **given):
    arguments = dict.fromkeys(["grad", "constraint", "regularizer", "optimum", "metrics"]) | {"data": DATA}
    problem = FunctionProblem(function, x0, None, [], False, **arguments | given)
    problem.add_functions()
    return problem


def minimize(*arguments, **settings):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        (run,) = gs.minimize(*arguments, **{"steps": 300, "eval_every": None} | settings).runs
    return run, " ".join(str(warning.message) for warning in caught)


def hinge(x, A, b):
    return (1 - b / abs(b) * (A @ x)).clip(min=0).mean() + 0.005 * x @ x


def lasso(x, A, b):
    return squares(x, A, b) + 0.1 * abs(x).sum()


@pytest.mark.slow
@pytest.mark.parametrize(("function", "verdict"), [(hinge, "too large"), (lasso, "too small")])
def test_trial_steps_replace_a_misleading_rate(function, verdict):
    assert verdict in choose_learning_rate(make_problem(function))[1]
    best = optimize.minimize(pooled(function), np.ones(6), method="Powell").fun
    run, _ = minimize(function, ZEROS, data=DATA)
    assert run.last["train_loss"] - best < 0.02 * (pooled(function)(ZEROS) - best)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("start", [ZEROS, np.linalg.lstsq(A.reshape(-1, 6), B.ravel())[0]])
def test_rate_that_works_is_half_the_inverse_curvature(start, dtype):
    smoothness = max(np.linalg.eigvalsh(rows.T @ rows / 15)[-1] for rows in A)
    lr, explanation = choose_learning_rate(make_problem(x0=start.astype(dtype)))
    assert lr == pytest.approx(0.5 / smoothness, rel=0.04)
    assert "trial" not in explanation


@pytest.mark.slow
def test_rate_is_asked_for_if_no_step_lowers_the_loss():
    steep = make_problem(lambda x, A, b: x @ x + 1e12 * x.sum() + 1, grad=lambda x, A, b: 2 * x - 1)
    with pytest.raises(ConfigError, match="lr: trial steps"):
        choose_learning_rate(steep)


@pytest.mark.slow
def test_trials_do_not_advance_the_users_generator():
    noise = np.random.default_rng(0)
    problem = make_problem(grad=lambda x, A, b: gradient(x, A, b) + noise.normal(size=6))
    state = noise.bit_generator.state
    assert find_mistakes(problem, []) == []
    assert noise.bit_generator.state == state


def test_trials_do_not_count_as_calls_of_the_users_function():
    calls = []
    problem = make_problem(grad=lambda x, A, b: calls.append(1) or gradient(x, A, b))
    before = len(calls)
    assert find_mistakes(problem, []) == []
    assert len(calls) == before


def simplex(g):
    return torch.eye(len(g), dtype=g.dtype)[g.argmin()]


def ball(g):
    return -g / g.norm()


@pytest.mark.parametrize(
    ("given", "first_step", "expected"),
    [
        ({"grad": gradient}, 1, None),
        ({"grad": gradient, "x0": ZEROS.astype(np.float32)}, 1, None),
        ({"function": lasso, "grad": lambda x, A, b: gradient(x, A, b) + 0.1 * np.sign(x)}, 1, None),
        ({"grad": lambda x, A, b: 15 * gradient(x, A, b)}, 1, "grad: the gradient of node 0 is 15 times"),
        ({"grad": lambda x, A, b: -gradient(x, A, b), "x0": ZEROS.astype(np.float32)}, 1, "is -1 times"),
        ({"grad": lambda x, A, b: gradient(x, A, b) + x}, 1, "differs from"),
        ({"constraint": simplex}, 1, None),
        ({"constraint": simplex}, 0.2, "x0 is outside"),
        ({"constraint": simplex, "x0": np.full(6, 1 / 6)}, 0.2, None),
        ({"constraint": simplex, "x0": np.eye(6)[0]}, 0.2, None),
        ({"constraint": ball, "x0": np.array([0.8, -0.8, 0, 0, 0, 0])}, 0.2, "x0 is outside"),
        ({"constraint": ball}, 0.2, None),
        ({"function": lambda x, A, b: -x.log().sum(), "x0": np.full(6, 1 / 6), "constraint": simplex}, 1, "step_size"),
    ],
)
def test_likely_mistakes_are_named(given, first_step, expected):
    messages = find_mistakes(make_problem(**given), [first_step])
    assert len(messages) == (expected is not None)
    assert all(expected in message for message in messages)


@pytest.mark.slow
@pytest.mark.parametrize("oracle", [lambda g: g.sign(), lambda x: x.clamp(-1, 1)], ids=["maximum", "projection"])
def test_oracle_that_does_not_minimize_is_named(oracle, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.warns(UserWarning, match="does not return argmin"):
        gs.minimize(squares, ZEROS, data=DATA, constraint=oracle, steps=2)


def test_functions_of_a_loop_are_named_only_if_they_are_the_same():
    def bind(i):
        return lambda x: x @ A[i]

    assert find_repeated_function("functions", [lambda x: x @ A[i] for i in range(4)])  # noqa: B023
    assert not find_repeated_function("functions", [lambda x, i=i: x @ A[i] for i in range(4)])
    assert not find_repeated_function("functions", [bind(i) for i in range(4)])
    assert not find_repeated_function("functions", [lambda x: torch.sum(x * x) for _ in range(4)])
    assert not find_repeated_function("functions", [squares] * 4)


@pytest.mark.slow
@pytest.mark.parametrize(("step_size", "warns"), [(None, False), ("2/(t+10)", True)])
def test_start_outside_the_set_matters_only_after_a_short_first_step(step_size, warns):
    _, messages = minimize(squares, ZEROS, data=DATA, constraint=simplex, step_size=step_size, steps=2)
    assert ("x0 is outside" in messages) == warns


@pytest.mark.slow
def test_function_may_return_value_and_gradient():
    both, _ = minimize(lambda x, A, b: (squares(x, A, b), gradient(x, A, b)), ZEROS, grad=True, data=DATA)
    assert np.allclose(both.parameters(), np.linalg.lstsq(A.reshape(-1, 6), B.ravel())[0], atol=1e-6)
    with pytest.raises(ConfigError, match=r"with grad=True it must return \(value, gradient\)"):
        gs.minimize(squares, ZEROS, grad=True, data=DATA)


@pytest.mark.parametrize("sparsify", [scipy.sparse.csr_matrix, scipy.sparse.coo_array, torch.Tensor.to_sparse])
def test_oracle_may_return_a_sparse_vertex(sparsify):
    problem = make_problem(constraint=lambda g: sparsify(simplex(g)))
    assert problem.params["constraint"].lmo(torch.tensor([3.0, 1, -2, 0, 0, 5])).tolist() == [0, 0, 1, 0, 0, 0]


@pytest.mark.slow
def test_batches_are_drawn_from_coordinate_matrices():
    sparse = [(scipy.sparse.coo_matrix(rows), b) for rows, b in DATA]
    runs = [minimize(squares, ZEROS, grad=gradient, data=data, batch_size=5, steps=5)[0] for data in (sparse, DATA)]
    assert np.allclose(runs[0].parameters(), runs[1].parameters())


@pytest.mark.slow
def test_box_may_be_unbounded():
    run, _ = minimize(squares, -np.ones(6), data=DATA, constraint=constraints.Box(0, math.inf))
    assert np.allclose(run.parameters(), optimize.nnls(A.reshape(-1, 6), B.ravel())[0], atol=1e-6)
    assert run.last["feasibility"] == 0
    with pytest.raises(ConfigError, match="lmo"):
        gs.minimize(squares, ZEROS, data=DATA, constraint=constraints.Box(0, math.inf), strategy="DeFW")


@pytest.mark.slow
def test_l1_takes_a_weight_per_entry():
    weights = np.array([0, 0.5, 0.5, 0, 5, 0.1])
    run, _ = minimize(squares, ZEROS, data=DATA, regularizer=regularizers.L1(weights))
    x = run.parameters().mean(0)
    g = pooled(gradient)(x)
    assert x[4] == 0
    assert np.allclose(np.where(x == 0, np.maximum(abs(g) - weights, 0), g + weights * np.sign(x)), 0, atol=1e-6)
    assert run.last["train_loss"] == pytest.approx(pooled(squares)(x) + weights @ abs(x))
    with pytest.raises(ConfigError, match=r"regularizer: weight has shape \(2,\)"):
        make_problem(regularizer=regularizers.L1([1.0, 2.0]))


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_each_node_may_have_its_own_start(processes):
    starts, W = A[:, 0], np.full((4, 4), 0.125) + 0.5 * np.eye(4)
    settings = {"topology": "complete", "mixing": W, "strategy": "LocalThenGossip", "lr": 0.1, "steps": 1}
    run, _ = minimize(squares, gs.per_node(starts), data=DATA, processes=processes, **settings)
    stepped = [x - 0.1 * gradient(x, *data) for x, data in zip(starts, DATA, strict=True)]
    assert np.allclose(run.parameters(), W @ stepped)
    with pytest.raises(ConfigError, match="x0: expected one entry for each of the 4 nodes, got 3"):
        gs.minimize(squares, gs.per_node(starts[:3]), data=DATA)
