"""The optimum of linear models on tables: no gradient is left, and independent solvers find the same."""

import numpy as np
import pytest
import torch

from gossipsim.data import Dirichlet
from gossipsim.data.sparse import SparseRows
from gossipsim.models import MLP, LogisticRegression, Vector
from gossipsim.optim.constraints import L1, L2
from gossipsim.tasks import LogisticTask, TableTask, linear_optimum, linear_problem
from gossipsim.tasks import table as table_module
from gossipsim.tasks.linear_problem import Objective
from gossipsim.utils.streams import generator

NODES = 4


@pytest.fixture(scope="module")
def paths(tmp_path_factory):
    """Files for each loss: 120 samples of 5 features, some of which are of no use."""
    from sklearn.datasets import dump_svmlight_file

    rng = np.random.default_rng(0)
    features = rng.standard_normal((120, 5)) * [1, 1, 10, 0.1, 1] + [0, 3, 0, 0, 0]
    features[:, 4] = features[:, 0] - 2 * features[:, 1]  # tells nothing new
    scores = features @ rng.standard_normal((5, 3)) + rng.gumbel(size=(120, 3)) * 5
    amounts = scores[:, 0] + 100 * (rng.random(120) < 0.1)
    targets = {"logistic": scores[:, 0] > 0, "softmax": scores.argmax(1), "least_squares": amounts, "huber": amounts}
    folder, found = tmp_path_factory.mktemp("optimum"), {}
    for objective, values in (targets | {"hinge": targets["logistic"]}).items():
        csv, svm = (str(folder / f"{objective}.{kind}") for kind in ("csv", "svm"))
        np.savetxt(csv, np.column_stack([features, values]), "%.17g", ",", header="a,b,c,d,e,y", comments="")
        dump_svmlight_file(features, values, svm)
        found |= {objective: csv, (objective, "csv"): csv, (objective, "svm"): svm}
    return found


def shards_of(task, nodes=NODES):
    return Dirichlet(0.5, min_samples=5)(task.train.tensors[1] > 0, nodes, generator(0, None, "partition"))


def linear(task, *, intercept):
    if intercept or task.objective == "softmax":
        return LogisticRegression(task.input_shape, 1 if task.objective != "softmax" else 3).double()
    return Vector(input_shape=task.input_shape).double()


def mean_loss(task, model, shards):
    """f as training sees it."""
    inputs, targets = task.train.tensors
    losses = [task.loss_fn(model(inputs.index_select(0, shard)), targets[shard]) for shard in shards]
    return torch.stack(losses).mean() + (task.regularizer(model) if task.regularizer else 0)


@pytest.mark.slow
@pytest.mark.parametrize("intercept", [False, True])
@pytest.mark.parametrize("l2", [0.0, 1e-3])
@pytest.mark.parametrize("objective", ["logistic", "softmax", "least_squares", "huber"])
@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "sparse"])
def test_gradient_vanishes_at_the_optimum(sparse, objective, l2, intercept, paths, monkeypatch):
    if sparse:
        monkeypatch.setattr(table_module, "_is_sparse", lambda features: True)
    task = TableTask(paths[objective, "svm" if sparse else "csv"], objective=objective, l2=l2)
    assert isinstance(task.train.tensors[0], SparseRows) == sparse
    model, shards = linear(task, intercept=intercept), shards_of(task)
    optimum = task.optimum(model, shards)
    torch.nn.utils.vector_to_parameters(optimum.x, model.parameters())
    loss = mean_loss(task, model, shards)
    gradient = torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(model.parameters()))])
    assert gradient.norm() <= 1e-12 * (1 + loss)
    assert loss.item() == pytest.approx(optimum.value, rel=1e-14)
    if objective == "softmax":  # of all the minimisers the one of least norm
        assert optimum.x[:15].view(3, 5).sum(0).norm() <= 1e-10
    assert task.optimum(model, shards) is optimum  # found once


@pytest.mark.slow
@pytest.mark.parametrize("l2", [1e-3, 1.0])
def test_hinge_optimum_matches_a_reference_solver(l2, paths):
    cp = pytest.importorskip("cvxpy")
    task = TableTask(paths["hinge"], objective="hinge", l2=l2)
    shards = shards_of(task)
    optimum = task.optimum(linear(task, intercept=False), shards)
    inputs, targets = (values.numpy() for values in task.train.tensors)
    x = cp.Variable(5)
    losses = [cp.sum(cp.pos(1 - cp.multiply(2 * targets[k] - 1, inputs[k] @ x))) / len(k) for k in shards]
    tight = dict.fromkeys(("tol_gap_abs", "tol_gap_rel", "tol_feas"), 1e-13)
    value = cp.Problem(cp.Minimize(sum(losses) / NODES + l2 / 2 * cp.sum_squares(x))).solve("CLARABEL", **tight)
    assert optimum.value == pytest.approx(value, abs=1e-11)
    assert optimum.x.numpy() == pytest.approx(x.value, abs=1e-6)


def test_least_squares_gives_the_solution_of_least_norm(paths):
    task = TableTask(paths["least_squares"])
    inputs, targets = task.train.tensors
    found = task.optimum(linear(task, intercept=False), [torch.arange(120)])
    assert found.x.numpy() == pytest.approx(np.linalg.lstsq(inputs.numpy(), targets.numpy())[0], rel=1e-12)
    hessian = inputs.T @ inputs / 120
    assert task.curvature == pytest.approx(float(torch.linalg.eigvalsh(hessian)[-1]))
    assert not hasattr(TableTask(paths["logistic"]), "curvature")


@pytest.mark.slow
def test_table_optimum_agrees_with_the_logistic_task(tmp_path):
    known = LogisticTask(samples=100, dim=4, l2=0.1)
    inputs, targets = known.train.tensors
    np.savez(tmp_path / "same.npz", X=inputs.numpy(), y=targets.numpy())
    task = TableTask(str(tmp_path / "same.npz"), l2=0.1)
    shards = shards_of(task)
    for model in (Vector(4), LogisticRegression((4,), 2)):
        ours, theirs = task.optimum(model.double(), shards), known.optimum(model.double(), shards)
        assert ours.x.numpy() == pytest.approx(theirs.x.numpy(), abs=1e-12)
        assert ours.value == pytest.approx(theirs.value, abs=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("objective", ["logistic", "least_squares", "huber"])
@pytest.mark.parametrize("ball", [L1(0.1), L2(0.1), L2(1e6)], ids=str)
def test_constrained_optimum_is_a_projected_gradient_fixed_point(ball, objective, paths):
    """x is the projection of x - g for the gradient g there."""
    task = TableTask(paths[objective], objective=objective, l2=1e-3)
    model, shards = linear(task, intercept=False), shards_of(task)
    x = task.optimum(model, shards, ball.project).x
    torch.nn.utils.vector_to_parameters(x, model.parameters())
    (gradient,) = torch.autograd.grad(mean_loss(task, model, shards), list(model.parameters()))
    assert (ball.project(x - gradient / 100) - x).norm() <= 1e-12


@pytest.mark.slow
def test_optimum_is_none_for_nonlinear_models_and_separable_data(paths, tmp_path):
    """Classes that one line separates, and some samples that another one does; with l2 there is one again."""
    np.savez(tmp_path / "apart.npz", X=np.array([[-2.0], [-1.0], [1.0], [3.0]]), y=np.array([0, 0, 1, 1]))
    rare = np.column_stack([np.tile([1.0, 2.0, 3.0], 4), np.eye(12)[0]])
    np.savez(tmp_path / "rare.npz", X=rare, y=np.array([1, 0, 1, 0] * 3))
    for name in ("apart.npz", "rare.npz"):
        path = str(tmp_path / name)
        model, shards = Vector(input_shape=TableTask(path).input_shape).double(), [torch.arange(4)]
        assert TableTask(path).optimum(model, shards) is None
        assert TableTask(path, l2=1e-4).optimum(model, shards) is not None
        assert TableTask(path).optimum(model, shards, L2(5.0).project) is not None
    task = TableTask(paths["logistic"], l2=1e-3)
    assert task.optimum(MLP((5,), 2, [3]).double(), shards_of(task)) is None
    task = TableTask(paths["hinge"], objective="hinge")
    assert task.optimum(linear(task, intercept=False), shards_of(task)) is None


def test_search_for_a_missing_optimum_gives_up_early(monkeypatch):
    """Some rare categories have a single label, so their weights grow without bound."""
    draws = torch.Generator().manual_seed(0)
    categories = (torch.randn(2000, 6, generator=draws).abs() ** 2 * 3).long()
    features = torch.nn.functional.one_hot(categories.clamp(max=39), 40).flatten(1).double()
    targets = (torch.rand(2000, generator=draws) < 0.3).double()
    problem = linear_problem.EmpiricalRisk(
        Objective("logistic"), features, targets, torch.full((2000,), 1 / 2000).double(), 0.0
    )
    monkeypatch.setattr(linear_optimum, "_MAX_DOUBTFUL_PRODUCTS", 20)  # without a limit, this search takes over 200
    products = []
    transpose = linear_problem.EmpiricalRisk.apply_transpose
    monkeypatch.setattr(
        linear_problem.EmpiricalRisk, "apply_transpose", lambda *args: products.append(1) or transpose(*args)
    )
    assert linear_optimum.find_optimum(problem) is None
    assert len(products) < 80


def test_wide_sparse_table_is_not_made_dense(tmp_path, monkeypatch):
    (tmp_path / "wide.svm").write_text("".join(f"{k % 2} {k + 1}:1 {100 + k % 3}:0.5\n" for k in range(20)))
    monkeypatch.setattr(table_module, "_is_sparse", lambda features: True)
    task = TableTask(str(tmp_path / "wide.svm"), l2=0.1)
    monkeypatch.setattr(linear_problem.EmpiricalRisk, "iter_blocks", None)
    model, shards = linear(task, intercept=False), [torch.arange(20)]
    torch.nn.utils.vector_to_parameters(task.optimum(model, shards).x, model.parameters())
    (gradient,) = torch.autograd.grad(mean_loss(task, model, shards), list(model.parameters()))
    assert gradient.norm() < 1e-7
