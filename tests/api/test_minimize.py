"""`gossipsim.minimize` against numpy recursions and cvxpy, for every form of functions, sets and regularizers."""

from __future__ import annotations

import sys
import warnings
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import testing
from gossipsim.optim import FrankWolfe, constraints, regularizers
from tests import warm

N, ROWS, DIM, STEPS = 4, 6, 5, 15
_draw = np.random.default_rng(0)
A, B = _draw.normal(size=(N, ROWS, DIM)) * np.linspace(0.5, 1.5, N)[:, None, None], _draw.normal(size=(N, ROWS))
DATA = list(zip(A, B, strict=True))
TENSORS = [(torch.tensor(a), torch.tensor(b)) for a, b in DATA]
W = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
X0 = np.zeros(DIM)
FEW_RECORDS = {"eval_every": None, "overrides": {"trainer.params.log_every": 1000}}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def loss(x, a, b):
    return ((a @ x - b) ** 2).mean() / 2


def gradient(x, a, b):
    return a.T @ (a @ x - b) / len(b)


def gradients(X):
    return np.stack([gradient(x, *own) for x, own in zip(X, DATA, strict=True)])


def objective(x):
    return np.mean([loss(x, *own) for own in DATA])


def numpy_lmo(g):
    return -0.5 * np.sign(g) * (np.arange(len(g)) == np.argmax(np.abs(g)))


def torch_lmo(g):
    return -0.5 * g.sign() * (torch.arange(len(g)) == g.abs().argmax())


class Cube:
    def lmo(self, g):
        return -0.1 * g.sign()

    def project(self, x):
        return x.clamp(-0.1, 0.1)


def run_defw_by_hand():
    X, Y, G_old = np.zeros((N, DIM)), 0, 0
    for t in range(STEPS):
        Y, G_old = W @ (Y - G_old + gradients(X)), gradients(X)
        X = W @ (X + 2 / (t + 2) * (np.stack([numpy_lmo(y) for y in Y]) - X))
    return X


def solve(regularizer=lambda x: 0, constraint=lambda x: []):
    cp = pytest.importorskip("cvxpy")
    x = cp.Variable(DIM)
    smooth = cp.sum_squares(A.reshape(-1, DIM) @ x - B.reshape(-1)) / (2 * N * ROWS)
    problem = cp.Problem(cp.Minimize(smooth + regularizer(x)), constraint(x))
    problem.solve(solver=cp.CLARABEL, tol_gap_abs=1e-12, tol_gap_rel=1e-12, tol_feas=1e-12)
    return x.value, problem.value


FORMS = {
    "torch": {
        "functions": [partial(loss, a=a, b=b) for a, b in TENSORS],
        "x0": torch.tensor(X0),
        "constraint": torch_lmo,
    },
    "numpy": {
        "functions": [partial(loss, a=a, b=b) for a, b in DATA],
        "grad": [partial(gradient, a=a, b=b) for a, b in DATA],
        "constraint": numpy_lmo,
    },
    "numpy with a tensor as start": {"grad": gradient, "data": DATA, "x0": torch.tensor(X0), "constraint": numpy_lmo},
    "built-in set": {"data": DATA, "x0": [0] * DIM, "constraint": constraints.L1(0.5)},
    "a batch, a loss per sample": {
        "functions": lambda x, batch: (batch[0] @ x - batch[1]).square() / 2,
        "data": gs.per_node(TENSORS),
        "constraint": numpy_lmo,
    },
    "dicts, own optimizer class": {
        "data": [{"a": a, "b": b} for a, b in DATA],
        "constraint": torch_lmo,
        "optimizer": FrankWolfe,
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_default_with_a_set_is_defw(form: str) -> None:
    (run,) = gs.minimize(**{"functions": loss, "x0": X0} | FORMS[form], steps=STEPS).runs
    X = run_defw_by_hand()
    x = X.mean(0)
    g = gradients([x] * N).mean(0)
    np.testing.assert_allclose(run.parameters(), X, atol=1e-14)
    assert (run.last["train_loss"], run.last["fw_gap"]) == pytest.approx((objective(x), g @ (x - numpy_lmo(g))))
    assert (run.last["lmo_calls"], run.last["projections"]) == (N * STEPS, 0)
    assert ("feasibility_worst" in run.last) == (form == "built-in set")
    assert run.summary["warnings"] == []


@pytest.mark.slow
def test_data_per_node_gives_the_number_of_nodes() -> None:
    (run,) = gs.minimize(**{"x0": X0} | FORMS["a batch, a loss per sample"], steps=STEPS, **FEW_RECORDS).runs
    np.testing.assert_allclose(run.parameters(), run_defw_by_hand(), atol=1e-14)


@pytest.mark.slow
def test_default_without_a_set_is_exact() -> None:
    x, value = solve()
    (run,) = gs.minimize(
        loss, X0, data=DATA, optimum=x, steps=400, metrics={"first": lambda x: x[0]}, **FEW_RECORDS
    ).runs
    assert run.last["distance"] < 1e-6
    assert (run.history[0]["suboptimality"], run.last["first"]) == pytest.approx(
        (objective(X0) - value, x[0]), abs=1e-6
    )


def soft_threshold(x, step):
    return np.sign(x) * np.maximum(np.abs(x) - 0.1 * step, 0)


@pytest.mark.slow
@pytest.mark.parametrize("regularizer", [regularizers.L1(0.1), soft_threshold])
def test_default_with_a_regularizer_is_exact(regularizer) -> None:
    cp = pytest.importorskip("cvxpy")
    optimum = solve(lambda x: 0.1 * cp.norm1(x))
    (run,) = gs.minimize(loss, X0, data=DATA, regularizer=regularizer, optimum=optimum, steps=400, **FEW_RECORDS).runs
    assert run.last["distance"] < 1e-6
    assert run.last["projections"] == N * 400
    if regularizer is soft_threshold:
        assert "suboptimality" not in run.last
        assert "no method value(x)" in run.summary["warnings"][0]
    else:
        assert abs(run.last["suboptimality"]) < 1e-9


@pytest.mark.slow
def test_metrics_refer_to_the_problems_set() -> None:
    cp = pytest.importorskip("cvxpy")
    x, value = solve(constraint=lambda x: [cp.abs(x) <= 0.1])
    arguments = {"constraint": Cube(), "optimum": (x, value), "optimizer": "ProjectedSGD", "lr": 0.1, "steps": 250}
    (projected,) = gs.minimize(loss, X0, data=DATA, **arguments, **FEW_RECORDS).runs
    assert max(abs(projected.last[name]) for name in ("suboptimality", "fw_gap", "feasibility_worst")) < 1e-7
    assert projected.summary["warnings"] == []


@pytest.mark.slow
def test_matrix_in_float32() -> None:
    targets = torch.randn(3, 4, 2, generator=torch.Generator().manual_seed(0))
    functions = [lambda X, M=M: (X - M).square().sum() / 2 for M in targets]
    results = gs.minimize(functions, torch.zeros(4, 2), regularizer=regularizers.NuclearNorm(0.5), lr=1.0, steps=30)
    U, S, Vh = np.linalg.svd(targets.mean(0).numpy(), full_matrices=False)
    x = results.runs[0].model().x.detach()
    assert x.dtype == torch.float32
    np.testing.assert_allclose(x, U * np.maximum(S - 0.5, 0) @ Vh, atol=1e-5)


class Sliding:
    """Three oracle calls and a projection per round, without the optimizer."""

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        G, U = nodes.grad(), nodes.X.clone()
        for k in range(3):
            U += 2 / (k + 2) * (nodes.lmo(G + U - nodes.X) - U)
        nodes.X[:] = nodes.prox(mix(U))


class PlainGradient:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.X[:] = mix(nodes.X) - 0.1 * nodes.grad()


@pytest.mark.slow
def test_round_without_apply_is_a_step_with_a_new_batch() -> None:
    (run,) = gs.minimize(loss, X0, data=DATA, strategy=PlainGradient(), steps=STEPS, lr=0.1).runs
    X = np.zeros((N, DIM))
    for _ in range(STEPS):
        X = W @ X - 0.1 * gradients(X)
    np.testing.assert_allclose(run.parameters(), X, atol=1e-14)
    # each step adds its sample to x
    arguments = {"data": [np.array([1.0, 10.0, 100.0])], "batch_size": 1, "steps": 3, "lr": 0.1}
    (run,) = gs.minimize(lambda x, c: -10 * x * c, [0.0], strategy=PlainGradient(), **arguments).runs
    assert (run.parameters().item(), run.last["sample_gradients"]) == (pytest.approx(111), 3)


@pytest.mark.slow
def test_oracles_of_a_strategy_are_counted_for_nodes_that_take_part() -> None:
    links = {
        "network.links": {"class": "gossipsim.network.Links", "params": {"absences": [{"nodes": [1], "leave": 2}]}}
    }
    arguments = {"constraint": constraints.L1(0.5), "strategy": Sliding(), "batch_size": 2, "overrides": links}
    (run,) = gs.minimize(loss, X0, data=DATA, steps=5, **arguments).runs
    rounds = 2 * N + 3 * (N - 1)
    counters = [run.last[name] for name in ("step", "lmo_calls", "projections", "gradient_evals", "sample_gradients")]
    assert counters == [5, 3 * rounds, rounds, rounds, 2 * rounds]


@pytest.mark.release
def test_strategy_without_apply_obeys_the_laws() -> None:
    strategy = Sliding()
    optimizer = partial(FrankWolfe, constraint=constraints.L1(2.0))
    task = {
        "task": partial(gs.tasks.LassoTask, dim=12, rows=5),
        "models": [gs.models.Vector],
        "optimizers": [optimizer],
    }
    trainer = {"class": "gossipsim.trainers.SupervisedTrainer", "params": {"steps": 8, "batch_size": 2}}
    config = {"name": "laws", "tasks": [task], "trainer": trainer, "network": {"nodes": 3}, "strategy": strategy}
    laws = testing.list_laws(config)
    assert "degenerate" not in laws
    for law in (laws | {"layout": partial(testing.layout, processes=(1, 2))}).values():
        law(config)


@pytest.mark.slow
def test_processes_give_the_same_bytes_and_results_are_reused() -> None:
    arguments = {"functions": loss, "x0": X0, "data": DATA, "constraint": numpy_lmo, "batch_size": 3, "steps": 4}
    first, again = gs.minimize(**arguments), gs.minimize(**arguments, resume=True)
    other = gs.minimize(**arguments | {"data": DATA[::-1]}, resume=True)
    forked = gs.minimize(**arguments, processes=2, new=True)
    assert again.directory == first.directory != other.directory
    assert testing.fingerprint(forked.runs[0]) == testing.fingerprint(first.runs[0])


@pytest.mark.slow
def test_each_strategy_gets_its_kind_of_step() -> None:
    strategies = gs.sweep(gs.strategies.DeFW(), gs.strategies.DGD(), gs.strategies.NIDS())
    arguments = {"constraint": Cube(), "strategy": strategies, "lr": gs.sweep(0.1, 0.2), "step_size": "1/(t+1)"}
    results = gs.minimize(loss, X0, data=DATA, steps=2, **arguments)
    projected = ["ProjectedSGD(lr=0.1)", "ProjectedSGD(lr=0.2)"]
    assert [run.labels["optimizer"] for run in results.runs] == [
        "FrankWolfe(step_size=1/(t+1))",
        *projected,
        *projected,
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "label"),
    [
        ({"optimizer": partial(FrankWolfe, constraint=constraints.L2(1.0))}, "FrankWolfe(constraint=L2(radius=1.0))"),
        ({"optimizer": partial(torch.optim.SGD, lr=0.1), "lr": 0.2}, "SGD(lr=0.2)"),
        ({"optimizer": {"class": FrankWolfe}, "constraint": torch_lmo}, "FrankWolfe"),
    ],
)
def test_optimizers_of_any_form_are_completed(arguments, label: str) -> None:
    (run,) = gs.minimize(loss, X0, data=DATA, steps=1, **arguments).runs
    assert (run.status, run.labels["optimizer"]) == ("complete", label)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"functions": FORMS["numpy"]["functions"], "data": None}, r"functions\[0\]: .*needs grad"),
        ({"data": None}, r"functions\[0\]: it takes more arguments than x"),
        ({"functions": lambda x, a, b: a.T @ b * x}, r"functions\[0\]: it must return one number"),
        ({"functions": [loss] * 3}, "data: expected one entry for each of the 3 nodes, got 4"),
        ({"data": [(A[0], B[0][:2])]}, "same, positive length"),
        ({"grad": lambda x, a, b: x[:2]}, r"grad\[0\]: grad must return an array of its argument's shape \(5,\)"),
        ({"x0": torch.zeros(DIM).half()}, "x0: expected finite numbers in float32 or float64"),
        ({"constraint": 3.0}, "constraint: expected a set"),
        ({"constraint": lambda g: g.argmax()}, "constraint: lmo must return an array of its argument's shape"),
        ({"constraint": numpy_lmo, "strategy": "gossipsim.strategies.NIDS"}, "strategy: .*no method project"),
        ({"constraint": numpy_lmo, "optimizer": gs.optim.ProjectedSGD}, "optimizer: .*no method project"),
        ({"constraint": Cube(), "regularizer": soft_threshold}, "regularizer.*cannot be combined with a constraint"),
        ({"regularizer": 0.1}, "regularizer must be one of"),
        ({"optimum": np.zeros(2)}, "optimum: expected the shape of x0"),
        ({"x0": gs.sweep(X0)}, "x0 cannot be a sweep"),
        ({"functions": lambda x, a, b: x.sum()}, "lr: the curvature of the functions at x0 is 0"),
    ],
)
def test_invalid_argument_is_named(arguments, message: str, tmp_path) -> None:
    with pytest.raises(gs.ConfigError, match=message):
        gs.minimize(**{"functions": loss, "x0": X0, "data": DATA, "steps": 2} | arguments)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_unused_arguments_get_a_warning() -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gs.minimize(**FORMS["torch"], lr=0.1, batch_size=2, steps=2)
    unused = [str(warning.message) for warning in caught if " has no effect" in str(warning.message)]
    assert [text.partition(" has no effect")[0] for text in unused] == ["lr", "batch_size"]


@pytest.mark.release
def test_example_has_the_same_bytes_under_torchrun(tmp_path) -> None:
    text = (Path(__file__).parents[2] / "examples" / "constrained.py").read_text()
    fingerprints = []
    for name, launcher in {
        "alone": [],
        "ranks": ["-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"],
    }.items():
        (folder := tmp_path / name).mkdir()
        (folder / "constrained.py").write_text(text.replace("steps=500", "steps=20"))
        warm.run([sys.executable, *launcher, "constrained.py"], cwd=folder, check=True, timeout=200)
        fingerprints.append([testing.fingerprint(run) for run in gs.load(folder / "workflow" / "constrained").runs])
        assert (folder / "constrained.png").stat().st_size > 10_000
    assert len(fingerprints[0]) == 5
    assert fingerprints[0] == fingerprints[1]


@pytest.mark.slow
def test_a_gradient_and_a_metric_may_read_what_the_objective_has_stored():
    class Cost:
        def value(self, x):
            self.residual = x - 3
            return np.sum(self.residual**2) / 2

        def gradient(self, x):
            return self.residual

    cost = Cost()
    metrics = {"largest": lambda x: np.abs(cost.residual).max()}
    (run,) = gs.minimize(cost.value, np.zeros(2), grad=cost.gradient, metrics=metrics, lr=0.5, steps=4).runs
    np.testing.assert_allclose(run.parameters(), 3 * (1 - 0.5**4))
    assert run.last["largest"] == pytest.approx(3 * 0.5**4)
