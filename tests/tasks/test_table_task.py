"""Tables of one's own as tasks: targets, held-out sets, standardization, groups, and sparse tables to the gradient."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array, random_array

import gossipsim
from gossipsim import testing
from gossipsim.data import ByGroup
from gossipsim.data.sparse import SparseDataset
from gossipsim.models import MLP, LogisticRegression, Vector
from gossipsim.spec.config.input_files import hash_input_files
from gossipsim.tasks import TableTask
from tests.docs.blocks import blocks
from tests.helpers import config, spec

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture
def table(tmp_path):
    """Writes a table of two features and a target; gives its path."""

    def write(targets, name="table.csv", features=None):
        draws = np.random.default_rng(0).standard_normal((len(targets), 2)).round(2)
        rows = draws.tolist() if features is None else features
        lines = [",".join(map(str, [*row, target])) for row, target in zip(rows, targets, strict=True)]
        (tmp_path / name).write_text("\n".join(["a,b,y", *lines]))
        return str(tmp_path / name)

    return write


@pytest.mark.slow
@pytest.mark.parametrize(
    ("labels", "objective", "classes", "targets"),
    [
        ([1, -1, 1, -1], "logistic", ("-1", "1"), [1, 0, 1, 0]),
        ([0, 1, 1, 0], "logistic", ("0", "1"), [0, 1, 1, 0]),
        ([2, 1, 2, 2], "logistic", ("1", "2"), [1, 0, 1, 1]),
        (["yes", "no", "no", "no"], "logistic", ("no", "yes"), [1, 0, 0, 0]),
        ([True, False, True, True], "logistic", ("0", "1"), [1, 0, 1, 1]),
        (["-", "+", "+", "-"], "logistic", ("+", "-"), [1, 0, 0, 1]),
        ([1, 2, 3] * 5, "softmax", ("1", "2", "3"), [0, 1, 2] * 5),
        (["red", "green", "blue", "red"], "softmax", ("blue", "green", "red"), [2, 1, 0, 2]),
        ([0.5, 1.25, 7, 7], "least_squares", (), [0.5, 1.25, 7, 7]),
        (list(range(30)), "least_squares", (), list(range(30))),
    ],
)
def test_loss_is_inferred_from_the_targets(labels, objective, classes, targets, table):
    task = TableTask(table(labels))
    assert (task.objective, task.classes) == (objective, classes)
    assert task.train.tensors[1].tolist() == targets


@pytest.mark.parametrize(
    ("labels", "params", "message"),
    [
        ([1, 1, 1], {"objective": "logistic"}, "^target: all 3 samples have the label 1"),
        ([1, 2, 3], {"objective": "hinge"}, r'^objective: hinge .* 1, 2, 3; set it to "softmax"'),
        (["a", "b", "a"], {"objective": "huber"}, "^objective: huber needs numeric targets"),
        (["Yes", "yes", "no"], {}, "^target: the labels 'Yes' and 'yes' differ only in spelling"),
        ([1, 0, "unknown", 0, 1], {}, r"^target: .*:4: the label 'unknown' is a string among numbers"),
        ([f"name {i}" for i in range(30)], {}, "^target: 30 distinct strings"),
        (list(range(25)) * 8, {}, "^objective: the target has 25 distinct integers"),
        ([0, 1], {"objective": "logit"}, '^objective: expected one of "logistic"'),
        ([0, 1], {"l2": -1.0}, "^l2: expected a number >= 0"),
        ([0, 1], {"delta": 0.0}, "^delta: expected a number > 0"),
        ([0, 1], {"test": 1.5}, "^test must be a fraction"),
        ([0, 1], {"test": 0.5, "val": 0.5}, "^test and val .* nothing is left"),
        ([0, 1], {"test": 0.4, "val": 0.4}, "^test and val leave none of 2 samples"),
        ([0, 1], {"target": "z"}, "^target: 'z' is not a column"),
    ],
)
def test_table_task_rejects_unsuitable_input(labels, params, message, table):
    with pytest.raises(ValueError, match=message):
        TableTask(table(labels), **params)


def test_held_out_sets_come_from_shares_or_files(table):
    path = table([0, 1] * 10)
    task, again = (TableTask(path, test=0.2, val=0.1) for _ in range(2))
    assert task.split == {"train": 14, "val": 2, "test": 4}
    assert task.test.tensors[0].equal(again.test.tensors[0])
    rows = torch.cat([data.tensors[0] for data in (task.train, task.val, task.test)])
    assert sorted(rows.tolist()) == sorted(TableTask(path).train.tensors[0].tolist())

    other = table([1, 0], "other.csv")
    task = TableTask(path, test=other)
    assert task.split == {"train": 20, "val": 0, "test": 2}
    assert task.test.tensors[1].tolist() == [1, 0]
    with pytest.raises(
        ValueError, match=r"^test: .*other.csv:3: the label 5 does not occur in the training set, which has 0, 1"
    ):
        TableTask(path, test=table([1, 5], "other.csv"))
    assert hash_input_files(spec("gossipsim.tasks.TableTask", path=path, test=other, val=0.2)).keys() == {other, path}


def test_a_column_that_is_constant_up_to_rounding_becomes_ones(table):
    values = [0.1 + 0.2 if k % 3 else 0.3 for k in range(40)]
    path = table([0, 1] * 20, features=[[k % 7, value] for k, value in enumerate(values)])
    task = TableTask(path, standardize=True, test=table([1], "other.csv", [[1, 0.6]]))
    assert task.train.tensors[0][:, 1].unique().tolist() == [1]
    assert task.test.tensors[0][0, 1].item() == pytest.approx(2)


def test_standardize_uses_training_set_statistics(table):
    path = table([0, 1, 1, 0], features=[[1, 7], [3, 7], [5, 7], [7, 7]])
    task = TableTask(path, standardize=True, test=table([1], "other.csv", [[9, 7]]))
    assert task.train.tensors[0][:, 0].tolist() == pytest.approx([(x - 4) / 5**0.5 for x in (1, 3, 5, 7)])
    assert task.train.tensors[0][:, 1].tolist() == [1] * 4
    assert task.test.tensors[0][0].tolist() == pytest.approx([5**0.5, 1])


def test_group_column_is_not_a_feature(tmp_path):
    path, held_out, queries = (tmp_path / name for name in ("table.csv", "test.csv", "queries"))
    path.write_text("site,x,y\nb,1,0\na,2,1\nb,3,1\nc,4,0\n")
    held_out.write_text("y,x,site\n0,5,c\n")
    task = TableTask(str(path), groups="site", test=str(held_out))
    assert (task.columns, task.input_shape) == (["x"], (1,))
    assert (task.groups.names, task.groups.index.tolist()) == (("a", "b", "c"), [1, 0, 1, 2])
    assert (task.test_groups.names, task.test_groups.index.tolist()) == (("c",), [0])
    shards = ByGroup()(task.train.tensors[1], 3, torch.Generator(), task.groups)
    assert sorted(shard.tolist() for shard in shards) == [[0, 2], [1], [3]]
    queries.write_text("1 qid:7 1:1\n0 qid:3 1:2\n1 qid:7 1:3\n")
    task = TableTask(str(queries), groups="qid", test=0.3)
    assert task.groups.names == ("3", "7")
    assert sorted([*task.groups.index.tolist(), *task.test_groups.index.tolist()]) == [0, 1, 1]


def test_losses_and_metrics_match_their_formulas(table):
    z, t = torch.tensor([0.5, -3.0, 2.0]), torch.tensor([1.0, 0.0, 0.0])
    expected = {
        "logistic": torch.log1p(torch.exp(-(2 * t - 1) * z)).mean(),
        "least_squares": ((z - t) ** 2 / 2).mean(),
        "huber": torch.tensor([0.125, 2.5, 1.5]).mean(),
        "hinge": torch.tensor([0.5, 0.0, 3.0]).mean(),
    }
    for objective, value in expected.items():
        task = TableTask(table([0, 1, 1]), objective=objective)
        target = t.long() if task.classes else t
        assert task.loss_fn(z, target).item() == pytest.approx(value.item())
        assert task.loss_fn(z.unsqueeze(1), target).item() == pytest.approx(value.item())
        metric = {"accuracy": 2 / 3} if task.classes else {"rmse": (13.25 / 3) ** 0.5}
        assert task.metrics_fn(z, target) == pytest.approx(metric)
    with pytest.raises(ValueError, match=r"use gossipsim.models.LogisticRegression"):
        TableTask(table([1, 2, 3] * 5)).loss_fn(z, t.long())
    with pytest.raises(ValueError, match=r"use gossipsim.models.Vector"):
        TableTask(table([0, 1]), objective="hinge").loss_fn(torch.zeros(3, 2), t.long())


@pytest.fixture(scope="module")
def sparse(tmp_path_factory):
    """A file with 2 % of 300 x 4000 cells filled."""
    from sklearn.datasets import dump_svmlight_file

    rng = np.random.default_rng(0)
    features = csr_array(random_array((300, 4000), density=0.02, rng=rng, data_sampler=rng.standard_normal))
    path = tmp_path_factory.mktemp("sparse") / "rcv1"
    dump_svmlight_file(features, np.where(features @ rng.standard_normal(4000) > 0, 1, -1), str(path))
    return str(path)


def test_sparse_tables_stay_sparse(sparse):
    task = TableTask(sparse, l2=0.01, test=0.1)
    assert isinstance(task.train, SparseDataset)
    assert task.train.features.nnz < 0.03 * 270 * 4000
    inputs, targets = task.train.tensors
    dense = torch.from_numpy(task.train.features.toarray())
    for model in (Vector(4000), LogisticRegression((4000,), 2), MLP((4000,), 2, [3])):
        model.double()
        losses = [task.loss_fn(model(each), targets) for each in (inputs, dense)]
        ours, theirs = (torch.autograd.grad(loss, list(model.parameters())) for loss in losses)
        assert all(torch.allclose(a, b, rtol=1e-12, atol=1e-15) for a, b in zip(ours, theirs, strict=True))
    with pytest.raises(TypeError, match="begins with a linear layer"):
        torch.exp(inputs)
    scaled = TableTask(sparse, standardize=True).train.features
    assert np.sqrt(scaled.power(2).mean(axis=0)).max() == pytest.approx(1)


@pytest.mark.slow
def test_sparse_tables_obey_the_laws(sparse):
    """With batches that are kept from step to step, the same bytes on two processes and after an interruption."""
    task = spec("gossipsim.tasks.TableTask", path=sparse, l2=0.01)
    trainer = {"steps": 6, "batch_size": 4}
    experiment = config(task, trainer=trainer, strategy="gossipsim.strategies.GradientTracking")
    testing.layout(experiment, (1, 2))
    testing.resume(experiment)


@pytest.mark.slow
def test_documented_table_example_runs(tmp_path, monkeypatch):
    """From an empty folder: EXTRA reaches the optimum, DGD does not."""
    from sklearn.datasets import dump_svmlight_file

    monkeypatch.chdir(tmp_path)
    (example,) = [block for block in blocks(DOCS / "data.md") if block.title == "extra_dgd.json"]
    rng = np.random.default_rng(0)
    features = rng.standard_normal((200, 5))
    dump_svmlight_file(features, np.where(features.sum(1) + rng.standard_normal(200) > 0, 1, -1), "my_data.svm")
    results = gossipsim.run(json.loads(example.text), processes=1)
    dgd, extra = (run.history[-1]["suboptimality"] for run in results.runs)
    assert abs(extra) < 1e-10
    assert dgd > 1e-6
