"""Runs on an image task without `test_size`: their sets, their protocol, and what needs validation data."""

import json

import pytest
import torch

import gossipsim as gs
from gossipsim.experiments.builder.tasks import load_task
from gossipsim.experiments.builder.trained import rebuild_spec
from gossipsim.results.run_record import REVISION
from tests.helpers import spec
from tests.utils.files.idx_files import fake_mnist

pytestmark = pytest.mark.slow

TUNED = {"optimizer": "SGD", "lr": gs.tune(0.01, 0.1)}


@pytest.fixture(autouse=True)
def _work_beside_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fake_mnist(tmp_path, train=60, held_out=1040)


def train(sizes=(), **options):
    task = spec("MNISTSupervisedTask", root=".", train_size=60, **dict(sizes))
    return gs.train("LogisticRegression", task, nodes=2, steps=2, batch_size=4, engine="loop", **options)


@pytest.mark.parametrize(
    ("sizes", "sentences"),
    [
        ({}, "60 images, and tested on all 1,040 images of the official test set. There was no validation set."),
        ({"val_size": 20}, "40 images, and tested on all 1,040 images of the official test set. We held out 20 train"),
        ({"val_size": 20, "test_size": 30}, "on 30 images of the official test set. We validated on 20 other images"),
    ],
)
def test_protocol_states_the_sets(sizes, sentences):
    assert sentences in train(sizes).protocol()


@pytest.mark.parametrize(
    "options",
    [
        TUNED,
        TUNED | {"selection": {"metric": "val_loss"}},
        {"patience": 2},
        {"patience": 2, "loss": torch.nn.functional.cross_entropy},
        {"rank_by": "val_accuracy"},
        {"rank_by": "test_accuracy_at_best_val"},
        {"until": {"val_accuracy": 0.5}},
    ],
)
def test_what_needs_validation_data_names_val_size(options):
    with pytest.raises(gs.ConfigError, match="set val_size"):
        train(**options)


@pytest.mark.filterwarnings("ignore")
def test_training_metrics_need_no_validation_data():
    results = train(**TUNED, selection={"metric": "train_loss"}, overrides={"trainer.params.watch": "train_loss"})
    assert {run.status for run in results.runs} == {"complete"}
    assert train({"val_size": 0}, patience=2).runs[0].status == "complete"


def test_run_with_the_earlier_default_keeps_its_sets():
    results = train({"val_size": 20})
    assert load_task(rebuild_spec(results.runs[0], {})).split == {"train": 40, "val": 20, "test": 1040}
    path = results.runs[0].directory / "run.json"
    record = json.loads(path.read_text())
    del record["spec"]["task"]["whole_test_set"]
    path.write_text(json.dumps(record | {"revision": REVISION - 1}))
    earlier = gs.load(results.directory).runs[0]
    assert load_task(rebuild_spec(earlier, {})).split == {"train": 60, "val": 20, "test": 1000}
