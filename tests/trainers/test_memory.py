"""A resume holds no second copy of the state, and a finished run frees its rows."""

import gc
import weakref

import pytest
import torch

import gossipsim as gs
from gossipsim.engines.optimizer_state import optimizer_to_tree, restore_optimizer
from gossipsim.nodes import Nodes
from gossipsim.trainers.active_run import ActiveRun
from tests import helpers, subjects


@pytest.fixture
def without_garbage_collection():
    gc.disable()
    yield
    gc.enable()


def configure(strategy, engine):
    settings = {"nodes": 4, "steps": 3, "engine": engine}
    if strategy in subjects.OWN_STEPS:
        return subjects.experiment_with_own_steps(strategy, **settings)
    topology = "star" if strategy in subjects.TREES else "ring"
    config = subjects.experiment("logistic task, Adam", strategy, topology, **settings)
    config["tasks"][0]["optimizers"] = [helpers.SGD]
    return config


def check_rows_are_freed(config, folder, monkeypatch):
    references = []
    train = ActiveRun.train

    def train_and_watch(run, checkpoints):
        status = train(run, checkpoints)
        references.extend(weakref.ref(rows.untyped_storage()) for rows in (run.nodes.X, *run.nodes._kept.rows.values()))
        assert references[0]() is not None
        return status

    monkeypatch.setattr(ActiveRun, "train", train_and_watch)
    (run,) = gs.run(config, workflow=folder, processes=1).runs
    assert run.status == "complete", run.error
    assert {reference() is None for reference in references} == {True}


@pytest.mark.usefixtures("without_garbage_collection")
def test_run_with_sampled_clients_frees_its_rows(tmp_path, monkeypatch):
    check_rows_are_freed(configure("FedAvg", "loop"), tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.usefixtures("without_garbage_collection")
@pytest.mark.parametrize(
    "strategy",
    ["streaming DiLoCo, graph", "AD-PSGD", "FedBuff", "DstoFW"],
)
def test_strategies_with_state_free_their_rows(strategy, tmp_path, monkeypatch):
    check_rows_are_freed(configure(strategy, "loop"), tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.usefixtures("without_garbage_collection")
@pytest.mark.parametrize(
    ("engine", "strategy"), [("stacked", "AllReduce"), ("closed", "GT-atc"), ("fast", "GT-atc"), ("fast", "FedAvg")]
)
def test_every_engine_frees_its_rows(engine, strategy, tmp_path, monkeypatch):
    config = configure(strategy, engine)
    if engine == "fast":
        config["tasks"][0] |= {"task": helpers.DIGITS, "models": [helpers.spec("gossipsim.models.MLP", hidden=[16])]}
    check_rows_are_freed(config, tmp_path, monkeypatch)


@pytest.mark.slow
def test_checkpoint_is_read_into_the_rows(tmp_path, monkeypatch):
    is_in_place = []
    load = Nodes.load_state_dict

    def compare_and_load(nodes, shared, trees):
        for k, tree in enumerate(trees):
            assert tree["state"]
            is_in_place.append(tree["x"].data_ptr() == nodes.X[k].data_ptr())
            is_in_place.extend(row.data_ptr() == nodes.rows(name)[k].data_ptr() for name, row in tree["state"].items())
        load(nodes, shared, trees)

    def train(steps, folder):
        trainer = helpers.FULL_BATCHES | {"steps": steps, "engine": "loop"}
        config = helpers.config(trainer=trainer, strategy="gossipsim.strategies.GradientTracking")
        return gs.run(config, workflow=tmp_path / folder, processes=1, resume=True).runs[0].summary["params_sha256"]

    monkeypatch.setattr(Nodes, "load_state_dict", compare_and_load)
    train(3, "extended")
    assert train(5, "extended") == train(5, "whole")
    assert set(is_in_place) == {True}


def test_stacked_optimizer_frees_the_states_of_single_rows():
    p = torch.zeros(2, 3)
    optimizer = torch.optim.SGD([p], momentum=0.9)
    trees = [optimizer_to_tree(optimizer) | {"state": {0: {"momentum_buffer": torch.full((3,), k)}}} for k in (1, 2)]
    references = [weakref.ref(tree["state"][0]["momentum_buffer"]) for tree in trees]
    restore_optimizer(optimizer, trees, stacked=True)
    assert optimizer.state[p]["momentum_buffer"].tolist() == [[1, 1, 1], [2, 2, 2]]
    assert all(reference() is None for reference in references)
