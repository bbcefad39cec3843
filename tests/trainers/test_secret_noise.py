"""The noise and the batches of a private run do not follow from its seed, and no file can repeat them."""

import shutil
from pathlib import Path

import pytest

import gossipsim as gs
from gossipsim import testing
from gossipsim.experiments.builder.preflight import preflight
from gossipsim.results.report import write_readme
from gossipsim.spec.config import plan
from tests.helpers import FULL_BATCHES, config

pytestmark = pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")

PRIVACY = {"noise_multiplier": 1.5}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def configure(privacy=PRIVACY, *, steps=20, **sections):
    trainer = FULL_BATCHES | {"batch_size": 2, "steps": steps, "eval_every": 1, "checkpoint_every": 1}
    return config(trainer=trainer | {"privacy": privacy}, **sections)


def train(document, **options):
    return gs.run(document, report=False, **{"processes": 1} | options).runs[0]


def count_samples(run):
    return [record["sample_gradients"] for record in run.history]


@pytest.mark.slow
def test_equal_seeds_give_other_noise_and_batches_on_every_node():
    document = configure(strategy="gossipsim.strategies.LocalOnly")
    first, second = (train(document, processes=2, new=True) for _ in range(2))
    assert first.key == second.key
    assert (first.parameters() != second.parameters()).all()
    assert count_samples(first) != count_samples(second)
    assert first.last["epsilon"] == second.last["epsilon"]
    assert "their noise differs every time" in write_readme(first.directory.parents[5]).read_text()


@pytest.mark.slow
@pytest.mark.parametrize("start", [configure(faults=[{"fault": "raise", "node": 1, "step": 9}]), configure(steps=9)])
def test_resumed_and_longer_runs_draw_a_new_secret(start):
    stored = train(start)
    shutil.copytree("wf", "copy")
    document = start if stored.status == "failed" else configure()
    first = train(document, resume=True)
    second = train(document, resume=True, workflow=Path("copy"), processes=2)
    assert first.status == second.status == "complete"
    assert first.history[:8] == stored.history[:8]
    assert first.history[-1]["step"] == 20
    assert (first.parameters() != second.parameters()).all()
    assert first.last["epsilon"] == second.last["epsilon"] == train(configure(), new=True).last["epsilon"]


@pytest.mark.slow
def test_key_and_header_show_whether_the_noise_is_secret():
    def check(privacy):
        return preflight(plan(configure(privacy))).plan

    default, secret, seeded = (check(PRIVACY | entry) for entry in ({}, {"seeded": False}, {"seeded": True}))
    assert default.runs[0].key == secret.runs[0].key != seeded.runs[0].key
    assert default.runs[0].key != plan(configure()).runs[0].key  # stored runs without the entry had seeded noise
    assert check(None).runs[0].key == plan(configure(None)).runs[0].key
    assert [any("secret" in note for note in checked.notes) for checked in (default, seeded)] == [True, False]


@pytest.mark.slow
def test_laws_seed_a_swept_privacy():
    testing.layout(configure(steps=3, grid={"trainer.params.privacy": [PRIVACY, None]}), (1, 2))


@pytest.mark.parametrize("entry", [{"seeded": 1}, {"seeded": "true"}, {"noise_multiplier": True}])
def test_seeded_and_numbers_are_not_confused(entry):
    with pytest.raises(gs.ConfigError, match=next(iter(entry))):
        train(configure(PRIVACY | entry))
