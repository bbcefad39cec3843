"""`ObservedEntries` gives the results of `Matrix`."""

from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch

import gossipsim as gs
from gossipsim.models import Matrix, ObservedEntries
from gossipsim.optim.constraints import NuclearBall, SpectralBall
from gossipsim.optim.constraints.observed import ObservedNuclearBall
from gossipsim.utils.sparse_pattern import Pattern

pytestmark = pytest.mark.usefixtures("in_tmp_path")

BALL = NuclearBall(50.0)
DEFW = {"nodes": 4, "strategy": "DeFW", "steps": 8, "batch_size": None}
DEFW |= {"optimizer": partial(gs.optim.FrankWolfe, constraint=BALL), "overrides": {"trainer.params.dtype": "float64"}}


@pytest.mark.parametrize("shape", [(9, 14), (14, 9), (70, 90)])
def test_the_oracle_has_the_entries_of_the_dense_vertex(shape):
    rng = np.random.default_rng(0)
    dense = (1 + rng.normal(size=shape)) * (rng.random(shape) < 0.6)
    pairs = torch.tensor(np.argwhere(dense))
    pattern = Pattern([1000 * pairs.flip(0) + 1, 1000 * pairs[:3] + 1])
    assert pattern.locate(1000 * pairs + 1).tolist() == list(range(len(pairs)))
    left, _, right = np.linalg.svd(dense)
    vertex = ObservedNuclearBall(2.0, pattern).lmo(torch.tensor(dense[dense != 0]))
    np.testing.assert_allclose(vertex, -2 * np.outer(left[:, 0], right[0])[dense != 0], atol=1e-9)


@pytest.mark.parametrize("pair", [(0, 1), (0, 3), (5, 0)])
def test_an_entry_that_is_not_stored_is_refused(pair):
    with pytest.raises(ValueError, match="only the entries of its task"):
        Pattern([torch.tensor([[0, 0], [1, 1]])]).locate(torch.tensor([pair]))


def test_the_test_set_is_bounded():
    sizes = [len(gs.tasks.MatrixCompletionTask(side, side, observed=0.5).test) for side in (20, 300)]
    assert sizes == [100, 10_000]
    assert len(gs.tasks.MatrixCompletionTask(test_size=7).test) == 7


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{}, {"processes": 2}, {"optimizer": lambda parameters: gs.optim.FrankWolfe(parameters, BALL)}]
)
def test_losses_and_gap_equal_those_of_the_matrix(changes):
    task = gs.tasks.MatrixCompletionTask(30, 20)
    (dense,) = gs.train(partial(Matrix, 30, 20), task, **DEFW).runs
    (sparse,) = gs.train(ObservedEntries, task, **DEFW | changes).runs
    for name in ("train_loss", "test_loss", "fw_gap"):
        assert [row[name] for row in sparse.history] == pytest.approx([row[name] for row in dense.history], rel=1e-9)
    assert sparse.last.keys().isdisjoint({"feasibility", "suboptimality"})
    assert sparse.last["bytes_sent"] * 600 == dense.last["bytes_sent"] * (len(task.train) + len(task.test))
    pairs = task.test.tensors[0]
    torch.testing.assert_close(sparse.model()(pairs), dense.model()(pairs))


@pytest.mark.slow
def test_own_ratings_can_be_integers_with_any_ids():
    rng = np.random.default_rng(0)
    pairs, stars = rng.integers(12, size=(100, 2)), rng.integers(1, 6, 100)
    (dense,) = gs.train(partial(Matrix, 12, 12), (pairs, stars * 1.0), **DEFW).runs
    (sparse,) = gs.train(ObservedEntries, (pairs * 10**6 + 1, stars), **DEFW).runs
    assert sparse.last["train_loss"] == pytest.approx(dense.last["train_loss"], rel=1e-9)
    rows, columns = np.unique(pairs, axis=0).T
    np.testing.assert_allclose(sparse.parameters(), dense.parameters()[:, 12 * rows + columns], atol=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": "PGEXTRA"},
        {"strategy": None, "optimizer": partial(gs.optim.ProjectedSGD, constraint=BALL, lr=1.0)},
        {"optimizer": partial(gs.optim.FrankWolfe, constraint=SpectralBall(1.0))},
    ],
)
def test_what_needs_the_whole_matrix_is_refused(changes):
    with pytest.raises(gs.ConfigError, match="needs the whole matrix"):
        gs.train(ObservedEntries, gs.tasks.MatrixCompletionTask(), **DEFW | changes)


def make_ratings(first_id):
    """Whole stars of 12 users, whose column counts the rows."""
    rng = np.random.default_rng(0)
    items = first_id + rng.integers(4, size=12)
    return pd.DataFrame({"user_id": range(first_id, first_id + 12), "item": items, "stars": rng.integers(1, 6, 12)})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "first_id"),
    [
        ("file", 1),
        *((form, 10**12) for form in ("file", "file with a loss", "files", "frame", "frames", "floats", "module")),
    ],
)
def test_ratings_are_exact_quantities_in_every_form(form, first_id):
    table = make_ratings(first_id)
    table.to_csv("ratings.csv", index=False)
    pairs, stars = table[["user_id", "item"]].to_numpy(), table["stars"].to_numpy()
    data, arguments = {
        "file": ("ratings.csv", {"target": "stars"}),
        "file with a loss": ("ratings.csv", {"target": "stars", "loss": torch.nn.functional.mse_loss}),
        "files": (gs.per_node(["ratings.csv"]), {"target": "stars"}),
        "frame": (table, {"target": "stars"}),
        "frames": (gs.per_node([table]), {"target": "stars"}),
        "floats": ((pairs.astype(float), stars), {}),
        "module": (torch.utils.data.TensorDataset(torch.tensor(pairs), torch.tensor(stars)), {}),
    }[form]
    model = ObservedEntries() if form == "module" else ObservedEntries
    results = gs.train(model, data, nodes=1, steps=1, batch_size=None, optimizer=DEFW["optimizer"], **arguments)
    dense = np.zeros((12, 4))
    dense[*(pairs - first_id).T] = stars
    left, _, right = np.linalg.svd(dense)
    vertex = 50 * np.outer(left[:, 0], right[0])  # the first step has the size 1
    np.testing.assert_allclose(results.runs[0].parameters()[0], vertex[*(pairs - first_id).T], atol=1e-3)


def test_rows_and_columns_may_both_have_long_ids():
    pairs = torch.tensor([[1, 1], [1, 10**17], [10**17, 1], [10**17 + 1, 10**17 + 1]])
    assert Pattern([pairs]).locate(pairs.flip(0)).tolist() == [3, 2, 1, 0]


@pytest.mark.parametrize(("dtype", "size"), [(torch.float32, 2**24), (torch.float64, 2**53)])
def test_positions_that_may_be_rounded_are_refused(dtype, size):
    assert len(Pattern([torch.tensor([[size - 1, 0], [size - 2, 0]], dtype=dtype)])) == 2
    with pytest.raises(ValueError, match="pass them as an array of integers"):
        Pattern([torch.tensor([[size + 1, 0]], dtype=dtype)])


def test_ratings_that_are_read_as_classes_are_refused():
    make_ratings(5).to_csv("ratings.csv", index=False)
    task = gs.tasks.TableTask("ratings.csv", "stars", "softmax", leave_out=[])
    with pytest.raises(gs.ConfigError, match='objective="least_squares"'):
        gs.train(ObservedEntries, task, **DEFW)
