"""The protocol of `pruning_tuning`. Its runs take minutes, so only the files are compared."""

import json
from pathlib import Path

FOLDER = Path(__file__).parents[2] / "configs" / "experiments"


def test_tuning_has_the_training_of_pruning_but_other_seeds_and_data():
    study = json.loads((FOLDER / "pruning.json").read_text())
    tuning = json.loads((FOLDER / "pruning_tuning.json").read_text())
    assert set(tuning["selection"]["seeds"]).isdisjoint(study["seeds"] + tuning["seeds"])
    assert tuning["selection"]["metric"] == study["rank_by"].replace("test_", "val_")
    assert tuning["network"].pop("topology") in study["grid"]["network.topology"]
    for document in (study, tuning):
        del document["trainer"]["params"]["eval_every"]
        for optimizer in document["tasks"][0]["optimizers"]:
            optimizer.pop("params", None)
            optimizer.pop("tune", None)
    for key in ("tasks", "trainer", "network", "partition", "strategy", "rank_by"):
        assert tuning[key] == study[key]
