"""Previews and laws start a strategy as the run does."""

import json

import pytest

import gossipsim as gs
from gossipsim.experiments.builder.parts import Parts
from gossipsim.experiments.execution.estimates import measure_run
from gossipsim.spec.config import plan
from tests import helpers
from tests.api import small

MLP = helpers.spec("gossipsim.models.MLP", hidden=[3])
MOMENTUM = helpers.spec("torch.optim.SGD", lr=0.05, momentum=0.9)


class Witness:
    """Writes down the width of its rows, and the exchanges before each round. Trials run in other processes."""

    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        with open("seen.jsonl", "a") as file:
            print(json.dumps([nodes.X.shape[1], mix.round, mix.exchanges]), file=file)
        nodes.descend()
        mix.update(nodes.X)


@pytest.fixture
def read_witness(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda: [json.loads(line) for line in (tmp_path / "seen.jsonl").read_text().splitlines()]


@pytest.mark.slow
def test_run_hides_personal_parameters_from_the_strategy(read_witness):
    small.train(nodes=2, epochs=2, strategy=Witness(), personal=["2.*"], engine="loop")
    assert read_witness() == [[5 * 4 + 4, 0, 0], [5 * 4 + 4, 1, 1]]


@pytest.mark.slow
def test_run_mixes_the_optimizer_state(read_witness):
    small.train(nodes=2, epochs=2, strategy=Witness(), overrides={"trainer.params.optimizer_state": "mixed"})
    assert [exchanges for *_, exchanges in read_witness()] == [0, 2]


@pytest.mark.parametrize(
    "start", [lambda run: measure_run(run, 0.001), lambda run: list(gs.testing.states(Parts(run), 2))]
)
@pytest.mark.parametrize(
    ("setting", "width", "exchanges"),
    [({"personal": ["*.bias"]}, 64 * 3 + 3 * 10, 1), ({"optimizer_state": "mixed"}, 65 * 3 + 4 * 10, 2)],
)
def test_previews_and_laws_have_the_settings_of_the_run(start, setting, width, exchanges, read_witness):
    trainer = {"steps": 4, "engine": "loop"} | setting
    strategy = f"{__name__}.Witness"
    start(plan(helpers.config(helpers.DIGITS, MLP, MOMENTUM, trainer=trainer, strategy=strategy)).runs[0])
    assert read_witness()[:2] == [[width, 0, 0], [width, 1, exchanges]]
