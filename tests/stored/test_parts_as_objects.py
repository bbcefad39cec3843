"""Built-in parts that are passed as objects are stored with their parameters, and their earlier keys are found."""

import inspect
import json
import math
import shutil
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch

import gossipsim as gs
from gossipsim import given
from gossipsim.config.json_source import to_json
from gossipsim.config.runs import finalize_spec
from gossipsim.config.schema import list_builtin_parts
from gossipsim.introspection.identity import have_same_identity, identify_object, identify_with_earlier_digests
from gossipsim.network import Links, LogNormal, PerEdge, PerNode
from gossipsim.optim.constraints import L1, L2
from gossipsim.spec import build, locate
from gossipsim.spec.kinds import KINDS
from tests.api.small import X, Y, net
from tests.stored.studies import count_reused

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
    "gossipsim.network.Links": {"drop": 0.1, "latency": LogNormal(0.2, 0.3), "churn": {"leave": 0.1, "back": 0.2}},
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


@pytest.mark.sampled(1)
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


class Constant:
    def of_edges(self, senders, receivers, exchange, rng):
        return np.full(len(senders), 0.125)


OBJECTS = {
    "links": lambda: {"links": Links(drop=0.25, latency=LogNormal(0.2, 0.3), absences=[{"nodes": [1], "leave": 2}])},
    "arrays": lambda: {"links": Links(compute=PerNode(np.arange(1.0, 5.0)), latency=PerEdge(np.eye(4)[::-1] / 8))},
    "files": lambda: {"mixing": gs.network.FromFile("matrix.csv"), "topology": "complete"},
    "numpy": lambda: {"strategy": gs.strategies.DmSGD(np.float64(0.5)), "partition": gs.data.Dirichlet(np.float64(9))},
    "default": lambda: {"compression": gs.compression.RandK(k=5, unbiased=False)},
    "Matcha": lambda: {"topology": gs.network.Matcha(4, budget=0.75)},
    "PairwiseGossip": lambda: {"topology": gs.network.PairwiseGossip(4, "ring", seed=3)},
    **{
        name: lambda name=name: {"topology": getattr(gs.network, name)(4)}
        for name in ("BaseGraph", "SimpleBaseGraph", "HyperHypercube", "DEquiStatic", "OUEquiDyn")
    },
}
WITH_OWN_OBJECTS = {
    "own latency": lambda: {"links": Links(latency=Constant())},
    "own graph": lambda: {"topology": gs.network.Matcha(4, nx.path_graph(4))},
}


def train(model=gs.models.LogisticRegression, data=gs.tasks.LogisticTask, **arguments):
    return gs.train(model, data, nodes=4, steps=4, engine="loop", name="parts", **arguments)


def train_by_digest(*arguments, **keywords):
    """Stores runs as the versions did that could not write these parts with their params."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gossipsim.introspection.identity._drop_graph_caches", lambda cls, state: state)
        patch.setattr(given, "_convert_arguments", lambda *_: None)
        return train(*arguments, **keywords)


def outcome(results):
    return [(run.history, run.summary["params_sha256"]) for run in results.runs]


@pytest.mark.slow
@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("name", OBJECTS)
def test_stored_configuration_repeats_the_run_of_the_objects(name):
    results = train(**OBJECTS[name]())
    repeated = gs.run(results.directory / "config.json", new=True)
    assert "gossipsim.given" not in (results.directory / "config.json").read_text()
    assert repeated.runs[0].key == results.runs[0].key
    assert outcome(repeated) == outcome(results) == outcome(train_by_digest(**OBJECTS[name](), new=True))


@pytest.mark.slow
@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("problem", [(), (net, (X, Y))], ids=["built-in", "own"])
@pytest.mark.parametrize("name", OBJECTS | WITH_OWN_OBJECTS)
def test_runs_stored_by_digest_are_returned_resumed_and_taken(name, problem):
    make_parts = (OBJECTS | WITH_OWN_OBJECTS)[name]
    old = train_by_digest(*problem, **make_parts(), seeds=[0, 1])
    assert train(*problem, **make_parts(), seeds=[0, 1]).directory == old.directory
    shutil.rmtree(old.runs[1].directory)
    resumed = train(*problem, **make_parts(), seeds=[0, 1])
    assert (resumed.directory, count_reused(resumed, old)) == (old.directory, 1)
    extended = train(*problem, **make_parts(), seeds=[0, 2])
    assert extended.runs[0].key != old.runs[0].key
    assert (extended.runs[0].timing, extended.runs[0].doubts) == (old.runs[0].timing, [])
    assert train(*problem, **make_parts(), seeds=[0, 2]).runs[0].timing == old.runs[0].timing


@pytest.mark.slow
def test_overridden_parameter_does_not_find_the_run_of_the_object():
    old = train_by_digest(links=Links(drop=0.1))
    assert outcome(train(links=Links(drop=0.1), overrides={"network.links.params.drop": 0.7})) != outcome(old)


def test_digest_of_links_is_that_of_earlier_versions():
    assert identify_object(Links(drop=0.137, latency=0.0421)).digest[:12] == "6bd20b8df359"


def test_changed_object_is_not_described_by_its_arguments():
    links = Links(drop=0.1)
    links.symmetric = False
    assert given.object_to_spec(links)["class"].startswith("gossipsim.given.Links_")


@pytest.mark.slow
def test_swept_objects_are_labeled_by_their_parameters():
    results = train(links=gs.sweep(Links(drop=0.1), Links(drop=0.2)))
    assert [cell.labels["cell"] for cell in results.cells] == ["links=Links(drop=0.1)", "links=Links(drop=0.2)"]


def choose_ball(name, shape):
    return L2(9.0)


@pytest.mark.sampled(0, slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("launch", [train, pytest.param(train_by_digest, marks=pytest.mark.slow)])
def test_run_is_found_under_the_digest_of_an_optimizer_without_its_rules(launch):
    model = net()
    optimizer = gs.optim.StochasticFrankWolfe(model.parameters(), choose_ball)
    rules = vars(optimizer).pop("_unnamed_rules")
    old = launch(model, (X, Y), optimizer=optimizer, links=Links(drop=0.1))
    vars(optimizer)["_unnamed_rules"] = rules
    found = train(model, (X, Y), optimizer=optimizer, links=Links(drop=0.1))
    assert (found.directory, found.runs[0].timing) == (old.directory, old.runs[0].timing)


def test_trainer_object_has_the_digests_of_its_releases():
    """Versions 0.3.0 and 0.2.0 have computed them. A new option must not become an attribute unless it is given."""
    identity, earlier = identify_with_earlier_digests(gs.trainers.SupervisedTrainer(steps=3, device="cpu"))
    assert (identity.digest[:12], earlier[1][:12]) == ("6a5cbb23298a", "838c9fb41590")
    identity, earlier = identify_with_earlier_digests(gs.trainers.SupervisedTrainer(steps=3, last_eval_samples=5))
    assert set(earlier) == {identity.digest}


class OwnTrainer(gs.trainers.SupervisedTrainer):
    pass


@pytest.mark.slow
@pytest.mark.reuse_checks
def test_run_is_found_under_the_earlier_digest_of_a_trainer_beside_an_optimizer_with_rules():
    model = net()
    trainer = OwnTrainer(steps=2, engine="loop")
    optimizer = gs.optim.StochasticFrankWolfe(model.parameters(), choose_ball)
    options = {"optimizer": optimizer, "nodes": 2, "overrides": {"trainer": trainer}}
    del trainer.last_eval_samples
    old = gs.train(model, (X, Y), **options)
    trainer.last_eval_samples = None
    found = gs.train(model, (X, Y), **options)
    assert (found.directory, found.runs[0].timing) == (old.directory, old.runs[0].timing)
