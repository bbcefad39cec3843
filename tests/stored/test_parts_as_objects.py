"""Built-in parts that are passed as objects are stored with their parameters."""

import inspect
import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim.network import Links, LogNormal, PerEdge, PerNode
from gossipsim.optim.constraints import L1, L2
from gossipsim.spec import given
from gossipsim.spec.build import build
from gossipsim.spec.config.builtin_parts import list_builtin_parts
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.runs import finalize_spec
from gossipsim.spec.introspection.identity import have_same_identity
from gossipsim.spec.kinds import KINDS
from gossipsim.spec.locate import locate

PART_KINDS = [kind for kind in KINDS if kind not in ("model", "optimizer", "schedule", "metric")]
"""The others have weights, or come from other packages."""

NEED_DATA = ("DatasetTask", "FunctionTask", "TableTask", ".TextTask", "MNIST", "CIFAR", "SVHN", "Shakespeare")

REQUIRED = {
    **dict.fromkeys(["alpha", "strength", "weight", "gamma", "value", "mean", "median", "sigma", "radius", "L"], 0.5),
    **dict.fromkeys(["column", "rank", "levels", "k", "p", "upper"], 2),
    **dict.fromkeys(["values", "axes", "weights"], (4.0, 3.0, 2.0, 1.0)),
    "compressor": gs.compression.TopK(0.5),
    "kind": "noise",
    "path": "matrix.csv",
    "n": 4,
    "phases": [[0, "ring"], [2, "complete"]],
    "lower": -1,
    "sets": {"weight": L1(1.0)},
    "matrices": L1(1.0),
    "others": L2(2.0),
    "oracle": torch.neg,
    "function": math.sqrt,
    "text": "1/(t+1)",
}
FURTHER = {
    "gossipsim.data.FromFile": {"path": "shards.json"},
    "gossipsim.network.durations.PerEdge": {"path": "matrix.csv"},
    "gossipsim.network.durations.Stragglers": {"nodes": [1]},
    "gossipsim.compression.TopK": {"k": 2},
    "gossipsim.compression.RandK": {"k": 2},
    "gossipsim.network.Links": {
        "drop": 0.1,
        "compute": 0,
        "latency": LogNormal(0.2, 0.3),
        "churn": {"leave": 0.1, "back": 0.2},
    },
}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savetxt("matrix.csv", np.full((4, 4), 0.25), delimiter=",")
    Path("shards.json").write_text("[[0], [1], [2], [3]]")


def vary_arguments(path):
    """The required arguments of a part, and then also each number or flag with another value."""
    parameters = inspect.signature(locate(path)).parameters.values()
    named = [parameter for parameter in parameters if parameter.kind < inspect.Parameter.VAR_POSITIONAL]
    named += [parameter for parameter in parameters if parameter.kind is inspect.Parameter.KEYWORD_ONLY]
    arguments = {p.name: REQUIRED[p.name] for p in named if p.default is p.empty} | FURTHER.get(path, {})
    arguments = {name: list(value) if isinstance(value, tuple) else value for name, value in arguments.items()}
    yield arguments
    for parameter in named:
        if isinstance(parameter.default, bool):
            yield arguments | {parameter.name: not parameter.default}
        elif isinstance(parameter.default, int):
            yield arguments | {parameter.name: parameter.default + 1}
        elif isinstance(parameter.default, float):
            yield arguments | {parameter.name: parameter.default / 2 or 0.25}


@pytest.mark.slow
@pytest.mark.parametrize("kind", PART_KINDS)
def test_every_part_is_built_again_from_json(kind):
    paths = [part.path for part in list_builtin_parts(kind) if part.path.startswith("gossipsim.")]
    for path in paths:
        if not inspect.isclass(locate(path)) or any(name in path for name in NEED_DATA):
            continue
        for index, arguments in enumerate(vary_arguments(path)):
            try:
                part = locate(path)(**arguments)
            except ValueError:
                assert index > 0, f"{path} refuses its required arguments"
                continue
            written = to_json(part, (kind,), [])  # it keeps functions among the arguments alive
            stored = json.loads(json.dumps(written))
            assert locate(stored["class"]) is locate(path), arguments
            assert have_same_identity(build(finalize_spec(stored)), part), (path, arguments)


OBJECTS = {
    "arrays": lambda: {"links": Links(compute=PerNode(np.arange(1.0, 5.0)), latency=PerEdge(np.eye(4)[::-1] / 8))},
    "numpy": lambda: {"strategy": gs.strategies.DmSGD(np.float64(0.5)), "partition": gs.data.Dirichlet(np.float64(9))},
}


def train(model=gs.models.LogisticRegression, data=gs.tasks.LogisticTask, **arguments):
    return gs.train(model, data, nodes=4, steps=4, engine="loop", name="parts", **arguments)


def train_by_digest(*arguments, **keywords):
    """Trains with copies of the objects themselves, instead of parts that are built from their params."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(given, "_instance_to_spec", lambda *_: None)
        return train(*arguments, **keywords)


def outcome(results):
    return [(run.history, run.summary["params_sha256"]) for run in results.runs]


@pytest.mark.slow
@pytest.mark.parametrize("name", OBJECTS)
def test_stored_configuration_repeats_the_run_of_the_objects(name):
    results = train(**OBJECTS[name]())
    repeated = gs.run(results.directory / "config.json", new=True)
    assert "gossipsim.given" not in (results.directory / "config.json").read_text()
    assert repeated.runs[0].key == results.runs[0].key
    assert outcome(repeated) == outcome(results) == outcome(train_by_digest(**OBJECTS[name](), new=True))


def test_changed_object_is_not_described_by_its_arguments():
    links = Links(drop=0.1)
    links.symmetric = False
    assert given.object_to_spec(links)["class"].startswith("gossipsim.given.Links_")


@pytest.mark.slow
def test_swept_objects_are_labeled_by_their_parameters():
    results = train(links=gs.sweep(Links(drop=0.1), Links(drop=0.2)))
    assert [cell.labels["cell"] for cell in results.cells] == ["links=Links(drop=0.1)", "links=Links(drop=0.2)"]
