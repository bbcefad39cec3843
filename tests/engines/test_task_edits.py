"""An edit of a built-in task's loss, regularizer or metrics takes effect, and unedited tasks keep their shortcuts."""

import functools
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn import functional

import gossipsim as gs
from gossipsim import tasks
from gossipsim.engines.accumulation import is_mean_over_samples
from gossipsim.engines.task_edits import find_edited_loss, find_edited_metrics
from gossipsim.tasks import classification, dataset
from gossipsim.tasks.classification import Classification
from gossipsim.tasks.closed_form import get_closed_form
from gossipsim.tasks.conventions import Call
from gossipsim.tasks.functions import NodeObjective
from gossipsim.tasks.least_squares import LeastSquares
from gossipsim.tasks.loaders import LoaderTask
from gossipsim.tasks.text import LanguageModeling
from gossipsim.trainers import metrics

EXPORTS = [getattr(tasks, name) for name in tasks.__all__ if name != "Task"]
TASKS = [LoaderTask, *(cls for cls in EXPORTS if hasattr(cls, "loss_fn"))]

INPUTS = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))
DATA = INPUTS, (INPUTS[:, 0] > 0).long()


@pytest.fixture(autouse=True)
def _work_in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build_table():
    np.savetxt("table.csv", np.column_stack(DATA), delimiter=",", header="a,b,c,label", comments="", fmt="%g")
    return tasks.TableTask("table.csv", l2=0.1, test=0.25)


PROBLEMS = {
    "digits": lambda: {"model": gs.models.MLP, "data": tasks.DigitsSupervisedTask(32, 0, 16)},
    "tensors": lambda: {"model": gs.models.MLP, "data": DATA, "test": DATA},
    "criterion": lambda: {"model": gs.models.MLP, "data": DATA, "loss": torch.nn.CrossEntropyLoss(reduction="sum")},
    "logistic": lambda: {"model": gs.models.Vector, "data": tasks.LogisticTask(32, 3)},
    "quadratic": lambda: {"model": gs.models.Vector, "data": tasks.QuadraticTask(3, nodes=4)},
    "table": lambda: {"model": gs.models.Vector, "data": build_table()},
}


def train(problem, **options):
    arguments = PROBLEMS[problem]() | options
    model = arguments.pop("model")
    data = arguments.pop("data")
    return gs.train(model, data, nodes=4, steps=2, lr=0.1, new=True, on_error="raise", **arguments).runs[0]


def add_offset(owner, name, monkeypatch):
    """An edit that no comparison of gradients reveals."""
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, functools.wraps(original)(lambda *arguments: original(*arguments) + 100))


@pytest.mark.parametrize("cls", TASKS)
def test_every_built_in_task_is_covered(cls, monkeypatch):
    task = object.__new__(cls)
    assert (find_edited_loss(task), find_edited_metrics(task)) == (None, None)
    add_offset(cls, "metrics_fn", monkeypatch)
    assert find_edited_loss(task) is None
    assert bool(find_edited_metrics(task)) == (hasattr(cls, "name_metrics") or hasattr(cls, "derive_metrics"))
    add_offset(cls, "loss_fn", monkeypatch)
    assert find_edited_loss(task) == f"{cls.__name__}.loss_fn"


def test_subclass_and_edit_of_another_task_do_not_count(monkeypatch):
    class Own(Classification):
        def loss_fn(self, output, target):
            return output.sum()

    add_offset(LeastSquares, "loss_fn", monkeypatch)
    assert find_edited_loss(Own(DATA, None, None, 2)) is None


@pytest.mark.parametrize(
    ("problem", "owner", "name"),
    [("criterion", Call, "__call__"), ("table", tasks.TableTask, "_penalty")],
)
@pytest.mark.slow
def test_edited_loss_is_recorded(problem, owner, name, monkeypatch):
    unedited = train(problem, engine="loop")
    add_offset(owner, name, monkeypatch)
    run = train(problem)
    assert run.last["train_loss"] == pytest.approx(unedited.last["train_loss"] + 100)
    assert ("change `optimum` too" in str(run.summary)) == ("suboptimality" in run.last)
    assert "was edited" not in str(unedited.summary)


@pytest.mark.parametrize("engine", ["auto", "fast"])
@pytest.mark.slow
def test_edit_that_acts_after_the_start_is_trained_and_evaluated(engine, monkeypatch):
    def flood(self, output, target):
        return (functional.cross_entropy(output, target) - 1).abs() + 1

    monkeypatch.setattr(Classification, "loss_fn", flood)
    data = INPUTS, torch.zeros(32, dtype=torch.int64)
    (run,) = gs.train(
        gs.models.MLP, Classification(data, None, data, 10), lr=0.1, steps=30, nodes=4, engine=engine
    ).runs
    plain = functional.cross_entropy(run.model()(INPUTS), data[1]).item()
    assert 0.5 < plain < 1.5
    assert min(record["test_loss"] for record in run.history) >= 1


def test_requested_closed_form_names_the_edit(monkeypatch):
    add_offset(LeastSquares, "loss_fn", monkeypatch)
    with pytest.raises(gs.ConfigError, match=r"QuadraticTask\.loss_fn was edited"):
        train("quadratic", engine="closed")


@pytest.mark.parametrize(
    ("problem", "owner", "name", "result"),
    [
        ("digits", classification, "accuracy", 0.123),
        ("tensors", dataset, "compute_default_metric", {"accuracy": 0.123}),
        ("logistic", tasks.LogisticTask, "metrics_fn", {"accuracy": 0.123}),
        ("table", tasks.TableTask, "metrics_fn", {"accuracy": 0.123}),
    ],
)
@pytest.mark.slow
def test_edited_metric_is_recorded_and_training_keeps_its_bits(problem, owner, name, result, monkeypatch):
    unedited = train(problem)
    monkeypatch.setattr(owner, name, lambda *_: result)
    run = train(problem)
    assert [run.last["test_accuracy"], run.last["local_test_accuracy_mean"]] == pytest.approx([0.123, 0.123])
    assert np.array_equal(run.parameters(), unedited.parameters())


def test_edited_perplexity_is_kept_on_a_large_set(monkeypatch):
    monkeypatch.setattr(metrics, "MAX_OUTPUT_BYTES", 1 << 13)
    monkeypatch.setattr(LanguageModeling, "metrics_fn", lambda *_: {"perplexity": 7.0})
    Path("text.txt").write_text("Eight nodes on a ring read one line." * 2)
    model = functools.partial(gs.models.GPT, width=8, layers=1, heads=1)
    (run,) = gs.train(model, tasks.TextTask("text.txt", context=4, test=0.5), nodes=1, steps=1).runs
    assert run.last["test_perplexity"] == 7
    assert "averaged over parts" in str(run.summary)


@pytest.mark.parametrize(("owner", "name"), [(tasks.FunctionTask, "loss_fn"), (NodeObjective, "__call__")])
def test_minimize_follows_an_edited_loss(owner, name, monkeypatch):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: 3 * original(*arguments))
    (run,) = gs.minimize([lambda x: x.square().sum() / 2] * 4, torch.ones(2), lr=0.1, steps=1).runs
    assert run.parameters() == pytest.approx(0.7)


def test_label_smoothing_warns_that_it_skips_the_edit(monkeypatch):
    monkeypatch.setattr(Classification, "loss_fn", lambda self, *batch: functional.cross_entropy(*batch).clamp(min=1))
    assert "SoftCrossEntropy" in str(train("digits", label_smoothing=0.1).summary)


def test_accumulation_does_not_take_an_edited_loss_for_a_mean(monkeypatch):
    task = Classification(DATA, None, None, 2)
    assert is_mean_over_samples(task, DATA[1])
    add_offset(Classification, "loss_fn", monkeypatch)
    assert not is_mean_over_samples(task, DATA[1])


def test_added_regularizer_is_an_edit(monkeypatch):
    monkeypatch.setattr(LeastSquares, "regularizer", lambda self, model: 0, raising=False)
    assert find_edited_loss(tasks.QuadraticTask()) == "QuadraticTask.regularizer"


@pytest.mark.slow
@pytest.mark.parametrize("regularizer", [None, lambda model: 0])
@pytest.mark.parametrize("problem", ["logistic", "table"])
def test_assigned_regularizer_has_no_closed_form(problem, regularizer):
    task = PROBLEMS[problem]()["data"]
    assert get_closed_form(task, 1).l2 == task.l2
    task.regularizer = regularizer
    assert get_closed_form(task, 1) is None


def test_held_out_sets_show_an_edited_metric(monkeypatch):
    monkeypatch.setattr(Classification, "metrics_fn", lambda *_: {"accuracy": 0.123})
    assert train("digits").last["local_test_accuracy_mean"] == pytest.approx(0.123)
