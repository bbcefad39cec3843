"""R rounds of E local epochs: gossip takes them as FedAvg does, and other spellings lead there."""

import pytest

import gossipsim as gs
from gossipsim.strategies import FedAvg, LocalThenGossip


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(**options):
    return gs.train("LogisticRegression", "DigitsSupervisedTask", nodes=3, engine="loop", on_error="raise", **options)


@pytest.mark.slow
def test_gossip_on_the_complete_graph_equals_fedavg():
    methods = gs.sweep(FedAvg(local_epochs=2), LocalThenGossip(local_epochs=2))
    options = {"topology": "complete", "partition": gs.data.Dirichlet(0.3), "batch_size": 200}
    server, gossip = train(strategy=methods, steps=2, augment=gs.data.RandomShift(1), **options).runs
    assert abs(server.parameters() - gossip.parameters()).max() < 1e-6
    assert gossip.last["sample_gradients"] == 2 * 2 * len(gs.tasks.DigitsSupervisedTask().train)


@pytest.mark.parametrize(
    "options",
    [
        {"rounds": 3},
        {"num_rounds": 3},
        {"budget": {"round": 3}},
        {"until": {"round": 3}},
        {"schedule": "WarmupCosine", "schedule_every": "round"},
        {"overrides": {"trainer.params.rounds": 3}},
    ],
    ids=str,
)
def test_other_spellings_say_what_to_write(options):
    with pytest.raises((TypeError, ValueError, gs.ConfigError), match=r"local_epochs[=,]"):
        train(**options)
