"""`gossipsim.train` takes its arguments in the forms in which people have them."""

from __future__ import annotations

import functools
import json
import threading
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from scipy.sparse import csr_array
from torch import nn
from torch.utils.data import TensorDataset

import gossipsim as gs
from gossipsim import ConfigError
from gossipsim.spec.build import build
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.introspection.identity import identify_object

LABELS = torch.arange(60) % 3
INPUTS = torch.nn.functional.one_hot(LABELS, 4).float() + torch.arange(240).reshape(60, 4) % 7 / 10
DATA = TensorDataset(INPUTS, LABELS)


class Net(nn.Module):
    def __init__(self, hidden: int = 4) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.LazyLinear(hidden), nn.Linear(hidden, 3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.layers(x)
        return output


class Slower(gs.strategies.LocalThenGossip):  # type: ignore[name-defined,misc]
    def __init__(self, gamma: float = 1.0) -> None:
        super().__init__()
        self.gamma = gamma


def train(**changes: Any) -> gs.Results:
    """A run of two steps."""
    given = {"model": Net, "train": DATA, "nodes": 4, "steps": 2, "batch_size": 4, "name": "t"} | changes
    return gs.train(given.pop("model"), given.pop("train"), **given)


@pytest.mark.slow
def test_swept_graphs_give_the_number_of_nodes() -> None:
    results = train(nodes=None, topology=gs.sweep(nx.path_graph(3), nx.cycle_graph(3)))
    assert [len(run.parameters()) for run in results.runs] == [3, 3]


def _halving(o: torch.optim.Optimizer) -> Any:
    return torch.optim.lr_scheduler.LambdaLR(o, lambda epoch: 0.5**epoch)


def give_functions():
    return {
        "model": lambda: Net(5),
        "optimizer": functools.partial(torch.optim.SGD, lr=0.1),
        "mixing": lambda graph: np.eye(4) / 2 + 0.125,
        "schedule": _halving,
    }


def give_objects():
    return {
        "train": (csr_array(INPUTS.numpy()), LABELS.numpy()),
        "topology": nx.DiGraph(nx.cycle_graph(4)),
        "strategy": Slower(gamma=0.5),
        "partition": gs.data.Dirichlet(10.0),
    }


def give_table_and_import_path():
    import datasets

    table = datasets.Dataset.from_dict({"x": INPUTS.tolist(), "label": LABELS.tolist()})
    return {"train": table, "topology": "networkx.path_graph"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("give", "like_default"),
    [(give_functions, ()), (give_objects, ("train", "topology", "strategy")), (give_table_and_import_path, ())],
)
def test_arguments_take_several_forms(give, like_default: tuple[str, ...]) -> None:
    """Logistic regression has an output for each class. Forms that equal the default cannot change the weights."""
    chosen = give()
    fixed = {"topology": "complete"} if "model" in chosen else {"model": "LogisticRegression"}
    settings = fixed | {"steps": 6, "eval_every": None, "on_error": "raise"} | chosen
    unit = {"schedule_every": "epoch"} if "schedule" in chosen else {}
    weights = train(**settings, **unit).runs[0].parameters()
    for name in (name for name in chosen if name not in like_default):
        others = {key: value for key, value in settings.items() if key != name}
        without = train(**others, **(unit if name != "schedule" else {})).runs[0].parameters()
        assert not np.array_equal(weights, without), name


@pytest.mark.slow
@pytest.mark.parametrize(
    "part",
    [
        gs.strategies.DiLoCo(5, outer_lr=0.5),
        gs.tasks.DigitsSupervisedTask(train_size=40),
        gs.strategies.StreamingDiLoCo(local_steps=8, compressor=gs.compression.QSGD(7)),
        gs.strategies.SCAFFOLD(5, participation=0.5),
        gs.strategies.KGT(outer_lr=0.5),
        gs.strategies.DmSGD(0.5),
        gs.strategies.DecentLaM(),
        gs.strategies.GradientTracking(),
        gs.compression.TopK(0.1),
        gs.compression.RandK(k=3, unbiased=True),
        gs.network.Stragglers(fraction=0.5),
        gs.network.PerNode([1, 2]),
        gs.data.Dirichlet(0.1, min_samples=1),
    ],
    ids=lambda part: type(part).__name__,
)
def test_parts_of_gossipsim_are_written_as_class_and_params(part: Any) -> None:
    written = json.dumps(to_json(part, (), []))
    assert "gossipsim.given" not in written
    rebuilt = build(json.loads(written))
    assert identify_object(rebuilt) == identify_object(part)


@pytest.mark.slow
def test_table_may_have_class_names_as_targets() -> None:
    table = pd.DataFrame(INPUTS.numpy(), columns=list("abcd")).assign(kind=np.array(["x", "y", "z"])[LABELS])
    results = train(train=table, test=table, target="kind", steps=60, lr=0.5)
    assert results.best().last["test_accuracy"] > 0.9
    with pytest.raises(ConfigError, match=r"target='knd': not a column of the table \(did you mean 'kind'\?\)"):
        train(train=table, target="knd")


@pytest.mark.slow
def test_metrics_are_functions_or_objects() -> None:
    import torchmetrics

    metrics = {"top": lambda output, target: float((output.argmax(1) == target).float().mean())}
    found = train(test=DATA, metrics=metrics | {"f1": torchmetrics.classification.MulticlassF1Score(3)}).runs[0].last
    assert found["test_top"] == pytest.approx(found["test_accuracy"])
    assert 0 <= found["test_f1"] <= 1


@pytest.mark.slow
def test_objects_and_class_paths_give_the_same_results(tmp_path: Path) -> None:
    """The same experiment, once from objects and once as a configuration."""
    model, strategy = gs.models.LogisticRegression, gs.strategies.GradientTracking()
    ours = train(train=gs.tasks.DigitsSupervisedTask(train_size=40), model=model, strategy=strategy)
    theirs = gs.run(json.loads(json.dumps(ours.config() | {"name": "written"})))
    assert ours.runs[0].history == theirs.runs[0].history


@pytest.mark.slow
def test_sweeps_are_crossed_and_named() -> None:
    results = train(
        strategy=gs.sweep(Slower(gamma=0.5), plain=gs.strategies.LocalThenGossip()),
        lr=gs.sweep(0.1, 0.2),
    )
    assert len(results.runs) == 4
    assert {cell.labels["cell"] for cell in results.cells} == {
        f"strategy={name}, lr={lr}" for name in ("Slower(gamma=0.5)", "plain") for lr in (0.1, 0.2)
    }


@pytest.mark.slow
def test_resume_reuses_results_and_an_edit_retrains(capsys: pytest.CaptureFixture[str]) -> None:
    def loss(factor: float) -> Callable[..., Any]:
        return lambda output, target: factor * nn.functional.cross_entropy(output, target)

    first = train(loss=loss(1.0))
    assert train(loss=loss(1.0), resume=True).directory == first.directory
    assert "results of workflow/t/exp_0001" in capsys.readouterr().out
    assert train(loss=loss(2.0), resume=True).runs[0].history != first.runs[0].history
    assert train(loss=loss(1.0)).directory != first.directory
    assert train(loss=loss(1.0), new=True).directory != first.directory


@pytest.mark.slow
def test_unidentifiable_object_trains_each_time() -> None:
    def loss(output: torch.Tensor, target: torch.Tensor, lock: Any = threading.Lock()) -> torch.Tensor:  # noqa: B008
        return nn.functional.cross_entropy(output, target)

    with pytest.warns(UserWarning, match=r"loss cannot be identified because of .*lock: it trains each time"):
        first = train(loss=loss, resume=True)
    with pytest.warns(UserWarning, match="loss cannot be identified"):
        assert train(loss=loss, resume=True).directory != first.directory


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"seeds": 3}, r"seeds=3: expected a list of seeds; use range\(3\) for the seeds 0 to 2, or \[3\]"),
        ({"train": iter(DATA)}, r"train is a \w+, but must be a data set that supports len"),
        ({"topology": "rng"}, r"topology: 'rng' is not the name of a topology \(did you mean 'ring'\?\)"),
        (
            {"lr": 0.1, "optimizer": lambda params: torch.optim.SGD(params, 0.1)},
            "lr=0.1: not supported if the optimizer is a function",
        ),
        ({"steps": 0}, "^steps: "),
        (
            {"strategy": Slower(gamma=gs.sweep(0.5, 1.0))},
            r"gamma cannot be swept .* inside an object .*; pass functools.partial\(Slower, gamma=sweep\(0.5, 1.0\)\)",
        ),
    ],
)
def test_errors_name_the_invalid_argument(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        train(**changes)


@pytest.mark.slow
def test_results_convert_to_table_frame_and_figure() -> None:
    import matplotlib as mpl

    mpl.use("agg")
    results = train(test=DATA, strategy=gs.sweep(Slower, gs.strategies.GradientTracking), seeds=range(2), epochs=2)
    assert "GradientTracking" in repr(results)
    assert results._repr_html_().count("<tr>") == 3
    frame = results.to_pandas()
    assert len(frame) == sum(len(run.history) for run in results.runs)
    axes = results.plot("test_accuracy")
    assert len(axes.lines) == 2
    assert axes.get_ylabel() == "test accuracy, averaged model"
    with pytest.raises(ValueError, match="did you mean 'test_accuracy'"):
        results.plot("test_acuracy")
    assert isinstance(results.model(), Net)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        assert results.config()["network"]["nodes"] == 4
    assert "without a class path" in str(told[0].message)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (
            {
                "model": nn.Sequential(nn.Linear(4, 3), nn.Softmax(1)),
                "loss": nn.CrossEntropyLoss(),
                "optimizer": torch.optim.SGD,
                "seeds": range(2),
            },
            [
                "leave out the softmax",
                "all seeds start from the weights of this model",
            ],
        ),
        (
            {
                "model": lambda: nn.Sequential(nn.Linear(4, 3), nn.LogSoftmax(1)),
                "optimizer": functools.partial(torch.optim.SGD, lr=0.1),
            },
            [],
        ),
    ],
)
def test_likely_mistakes_warn(changes: dict[str, Any], expected: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    train(**changes)
    printed = "".join(capsys.readouterr())
    assert printed.count("warning: ") == len(expected)
    assert [text for text in expected if text not in printed] == []


@pytest.mark.release
def test_laws_accept_python_objects() -> None:
    task, model = gs.tasks.DigitsSupervisedTask(train_size=40), lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    config = {
        "name": "laws",
        "tasks": [{"task": task, "models": [model], "optimizers": [functools.partial(torch.optim.SGD, lr=0.1)]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": {"steps": 3, "batch_size": 4}},
        "network": {"nodes": 4, "topology": nx.cycle_graph(4)},
        "strategy": Slower(gamma=0.5),
    }
    gs.testing.check(config)
