"""The model that a user gets has the recorded loss, in plain PyTorch.

`tests/integrations/saved_model_checks.py` has the same law for the files of the frameworks.
"""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossipsim as gs
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.laws.ordinary_models import (
    LAYERS,
    Classifier,
    Range,
    compute_loss,
    load_mean_of_ranks,
    make_data,
    make_model,
)

RUNS = {
    "gossip": {"nodes": 3, "topology": "path"},
    "one node": {"nodes": 1},
    "server": {"nodes": 3, "strategy": gs.strategies.FedAvg(2)},
    "merge": {"nodes": 3, "topology": "path", "merge": True},
    "attackers": {"nodes": 3, "topology": "path", "byzantine": {"nodes": [0], "attack": "label_flip"}},
    "two processes": {"nodes": 3, "topology": "path", "processes": 2},
}

TRAIN = make_data(24, seed=0)
VAL = make_data(8, seed=1)
TEST = make_data(8, seed=2)

# Training sees no sample of class 1, and validation sees only that class. So the validation loss rises.
TWO_CLASSES = (TRAIN[0], TRAIN[1] % 2 * 2)
UNSEEN_CLASS = (VAL[0], torch.full_like(VAL[1], 1))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(build, data=TRAIN, **settings):
    defaults = {"val": VAL, "test": TEST, "steps": 4, "eval_every": 2, "batch_size": 4, "lr": 0.1, "processes": 1}
    results = gs.train(build, data, keep_best=True, watch="val_loss", on_error="raise", **defaults | settings)
    assert results.runs[0].summary["status"] == "complete"
    return results


def check_returned_models(results, test=TEST):
    (run,) = results.runs
    assert compute_loss(results.model(), test) == pytest.approx(run.last["test_loss"], rel=1e-6)

    attackers = (run.spec["network"].get("byzantine") or {}).get("nodes", ())
    losses = [compute_loss(run.model(node), test) for node in range(run.summary["nodes"]) if node not in attackers]
    recorded = run.last["local_test_loss_mean" if len(losses) > 1 else "test_loss"]
    assert np.mean(losses) == pytest.approx(recorded, rel=1e-6)

    candidates = [record for record in run.history if "val_loss" in record and record["step"] > 0]
    best = min(candidates, key=lambda record: record["val_loss"])
    assert compute_loss(run.model(best=True), test) == pytest.approx(best["test_loss"], rel=1e-6)


def check_best_is_not_last(results):
    *_, earlier, last = results.runs[0].history
    assert earlier["step"] > 0
    assert earlier["val_loss"] < last["val_loss"]
    assert earlier["test_loss"] != pytest.approx(last["test_loss"], rel=1e-5)


def check_export(results, new_model, test=TEST):
    (run,) = results.runs
    folder = run.export("exported")
    if hasattr(new_model, "from_pretrained"):
        new_model = new_model.from_pretrained(folder)
    else:
        new_model.load_state_dict(load_file(folder / "model.safetensors"))
    assert compute_loss(new_model, test) == pytest.approx(run.last["test_loss"], rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "kind"),
    [
        ("two processes", "spectral norm by hook"),
        ("server", "BatchNorm"),
        ("attackers", "two names for one buffer"),
        ("gossip", "codebook in a parameter"),
        ("merge", "late cache"),
    ],
)
def test_returned_models_have_the_recorded_loss(run, kind):
    results = train(partial(make_model, kind), TWO_CLASSES, val=UNSEEN_CLASS, **RUNS[run])
    check_best_is_not_last(results)
    check_returned_models(results)
    check_export(results, make_model(kind))


@pytest.mark.slow
@pytest.mark.parametrize("run", ["one node", "attackers"])
def test_best_model_keeps_the_buffers_of_its_step(run):
    build = partial(make_model, "BatchNorm", "integers and booleans")
    results = train(build, TWO_CLASSES, val=UNSEEN_CLASS, **RUNS[run])
    check_best_is_not_last(results)
    check_returned_models(results)


@pytest.mark.slow
def test_constants_and_caches_survive_in_one_model():
    kinds = ["mask", "integers and booleans", "expanded buffer", "growing cache", "empty cache", "late cache"]
    check_returned_models(train(partial(make_model, *kinds), nodes=2, steps=2))


class PlainCache(nn.Linear):
    """Keeps its positions and their number in plain attributes."""

    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("frequencies", torch.arange(4.0))
        self.length = 0

    def forward(self, x):
        if x.shape[1] > self.length:
            self.length = x.shape[1]
            self.positions = torch.outer(torch.arange(self.length), self.frequencies).cos()
        return super().forward(x * self.positions[: x.shape[1]]).mean(1)


@pytest.mark.slow
def test_a_shorter_test_set_does_not_shrink_a_cache():
    inputs = torch.randn(8, 5, 4, generator=torch.Generator().manual_seed(0))
    labels = torch.arange(8) % 3
    short = (inputs[:, :3], labels)
    results = train(PlainCache, (inputs, labels), val=(inputs + 1, labels), test=short, nodes=2, steps=2)
    model = PlainCache()
    model.load_state_dict(results.model().state_dict())
    assert compute_loss(model, short) == pytest.approx(results.runs[0].last["test_loss"], rel=1e-6)


class Memory(nn.Module):
    """Subtracts the mean of the large inputs of its training. Only they change its state."""

    def __init__(self):
        super().__init__()
        self.net = Classifier()
        self.register_buffer("seen", None)
        self.shift = nn.Parameter(torch.zeros(()), requires_grad=False)

    def forward(self, x):
        large = x[x > 5]
        if self.training and len(large):
            self.seen = large if self.seen is None else torch.cat([self.seen, large])
            self.shift.fill_(1)
        return self.net(x + self.shift - (0 if self.seen is None else self.seen.mean() / 4))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("counts", "expected", "processes"), [((1, 0, 2), [6, 6], 1), ((0, 1, 2), None, 2), ((1, 1, 1), [7, 7], 1)]
)
def test_buffers_are_averaged_only_if_their_shapes_are_equal(counts, expected, processes):
    sites = [make_data(4, seed) for seed in range(3)]
    for node, (inputs, _) in enumerate(sites):
        inputs[: counts[node], 0, 0] = 6 + node
    results = train(Memory, gs.per_node(sites), topology="path", steps=2, processes=processes)
    check_returned_models(results)
    model = results.model()
    assert (None if model.seen is None else model.seen.tolist()) == expected
    assert model.shift.item() == pytest.approx(np.count_nonzero(counts) / 3)
    assert results.runs[0].model(2).seen.tolist() == [8] * 2 * counts[2]


def make_shufflenet():
    from torchvision.models import ShuffleNetV2

    return ShuffleNetV2([1, 1, 1], [4, 8, 8, 8, 8], num_classes=3)


def make_bert():
    from transformers import AutoConfig, AutoModelForSequenceClassification

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = AutoConfig.for_model("bert", vocab_size=16, pad_token_id=0, num_labels=3, **sizes)
    return AutoModelForSequenceClassification.from_config(config)


IMAGES = partial(torch.randn, 12, 3, 32, 32)
TOKENS = partial(torch.randint, 1, 16, (12, 6))

ARCHITECTURES = {
    "ShuffleNet": (make_shufflenet, IMAGES),
    "BERT": (make_bert, TOKENS),
}


@pytest.mark.slow
@pytest.mark.parametrize(("run", "name"), [("merge", "BERT"), ("two processes", "ShuffleNet")])
def test_models_of_libraries_have_the_recorded_loss(run, name):
    build, draw_inputs = ARCHITECTURES[name]
    torch.manual_seed(0)
    data, val, test = ((draw_inputs(), torch.arange(12) % 3) for _ in range(3))
    results = train(build, data, val=val, test=test, steps=2, lr=0.01, **RUNS[run])
    check_returned_models(results, test)
    check_export(results, build(), test)


def check_own_loop(kind, strategy, rank):
    """An own loop records no test loss, so the reference is the plain mean of the ranks' `state_dict()`."""
    model = make_model(kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    gossip = gs.Decentralized(model, optimizer, strategy=strategy)
    for step in range(3):
        inputs, targets = make_data(4, seed=10 * rank + step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    expected = pytest.approx(compute_loss(load_mean_of_ranks(model, make_model(kind)), TEST), rel=1e-6)
    with gossip.mean_model():
        assert compute_loss(model, TEST) == expected
    gossip.close(mean=True)
    assert compute_loss(model, TEST) == expected


def check_own_loops(strategy, rank):
    for kind in LAYERS:
        try:
            check_own_loop(kind, strategy, rank)
        except Exception as error:
            error.add_note(f"with the layer {kind!r}")
            raise


@pytest.mark.slow
def test_own_loop_gets_the_mean_of_its_ranks():
    run_on_ranks(2, partial(check_own_loops, "DPSGD"))


@pytest.mark.parametrize("nodes", [1, 2])
def test_buffers_that_start_as_one_tensor_keep_their_own_values(nodes):
    results = train(Classifier(Range), nodes=nodes, engine="loop")
    model = results.model()
    assert not model.layers[0].low.any()
    assert model.layers[0].high.all()
    assert results.runs[0].last["test_loss"] == pytest.approx(compute_loss(model, TEST), rel=1e-6)


class ResetRange(Range):
    steps = 0

    def forward(self, x):
        output = super().forward(x)
        self.steps += self.training
        if self.steps == 2:
            self.high = self.low
        return output


@pytest.mark.slow
def test_buffers_may_become_one_tensor_again():
    results = train(Classifier(ResetRange), nodes=2, steps=2, eval_every=1, engine="loop")
    assert not results.model().layers[0].high.any()
    assert results.runs[0].last["test_loss"] == pytest.approx(compute_loss(results.model(), TEST), rel=1e-6)
