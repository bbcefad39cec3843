"""A traced run has the bits of the loop, or continues in the loop."""

import json
from collections import ChainMap, UserList
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pack_padded_sequence

import gossipsim as gs
from gossipsim.engines.tracing import models, replay
from tests.engines.tracing.networks import LABELS, NETWORKS, SAMPLES, SEQUENCES, VECTORS, Network, Recurrent, Wide

pytestmark = pytest.mark.usefixtures("in_tmp_path")


@pytest.fixture
def replays(monkeypatch):
    """The batch size of each pass that a trace has replaced."""
    sizes, run = [], models.ModelTraces.replay

    def count(self, k, batch):
        results = run(self, k, batch)
        sizes.extend([] if results is None else [len(batch[0])])
        return results

    monkeypatch.setattr(models.ModelTraces, "replay", count)
    monkeypatch.setattr(models, "is_debugged", lambda: False)  # coverage looks like a debugger
    return sizes


def train(network, labels=LABELS, **options):
    options = {"nodes": 2, "batch_size": 8, "steps": 7, "eval_every": 7, "loss": network.loss} | options
    (run,) = gs.train(network.build, (network.inputs, labels), **options).runs
    return run


def train_and_change(network, change, nodes=4, **options):
    """Calls `change` after step 4."""

    class Changing(gs.strategies.LocalThenGossip):
        def round(self, nodes, mix):
            super().round(nodes, mix)
            if nodes.step == 4:
                change()

    return train(network, strategy=Changing(), nodes=nodes, **options)


REPLAYS_BEFORE_CHANGE = 9
"""In steps 2 to 4, the first of four nodes takes a plain pass for the comparison."""

OTHER_RESULTS = "other results than plain PyTorch"


def describe_engine(run):
    lines = map(json.loads, (run.directory / "timing.jsonl").read_text().splitlines())
    return [line["engine"] for line in lines if "engine" in line][-1]


def assert_equal_runs(run, loop):
    assert run.status == loop.status == "complete"
    assert (run.history, run.steps) == (loop.history, loop.steps)
    torch.testing.assert_close(run.model(node=1).state_dict(), loop.model(node=1).state_dict(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", NETWORKS)
def test_a_traced_model_has_the_bits_of_the_loop(name, replays):
    run = train(NETWORKS[name])
    assert "; traced" in describe_engine(run)
    assert len(replays) == 11  # all but the first step, and one pass of the second
    assert_equal_runs(run, train(NETWORKS[name], engine="loop"))


SETTINGS = {
    "short last batch": {"strategy": gs.strategies.FedAvg(local_epochs=1, participation=0.5), "nodes": 4},
    "gradients at other points": {"strategy": gs.strategies.GTSARAH(), "optimizer": "SGD"},
    "tracking": {"strategy": "GradientTracking"},
    "closure": {"optimizer": partial(torch.optim.LBFGS, max_iter=2, lr=0.1)},
    "clipping": {"overrides": {"optimizer.clip_grad_norm": 0.1}},
    "bf16": {"overrides": {"trainer.params.precision": "bf16"}},
    "whole shards": {"batch_size": None},
    "independent": {"overrides": {"trainer.params.init": "independent"}},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
def test_other_settings_have_the_bits_of_the_loop(name, replays):
    network = NETWORKS["batch norm and dropout"]
    run = train(network, **SETTINGS[name])
    assert set(replays) >= ({8, 6} if name == "short last batch" else {replays[0]})
    assert_equal_runs(run, train(network, engine="loop", **SETTINGS[name]))


@pytest.mark.slow
def test_processes_and_a_resumed_run_have_the_same_bits(replays):
    network, options = NETWORKS["batch norm and dropout"], {"nodes": 4, "optimizer": "Adam", "eval_every": 2}
    whole = train(network, steps=10, **options)
    assert_equal_runs(train(network, steps=10, processes=2, **options), whole)
    train(network, steps=4, name="parts", **options)
    replays.clear()
    assert_equal_runs(train(network, steps=10, name="parts", resume=True, **options), whole)
    assert 0 < len(replays) < 6 * 4


class Branching(Wide):
    def forward(self, x):
        return super().forward(x if x[0, 0] > 2 else -x)


class Selecting(Wide):
    def forward(self, x):
        return super().forward(x - x[x > -2.5].mean())


class Packing(Recurrent):
    """Nearly all of its sequences have the full length, so two comparisons would agree."""

    def __init__(self):
        super().__init__(nn.GRU)

    def forward(self, x):
        lengths = 5 - (x[:, 0, 0] > 2).long()
        _, h = self.layer(pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False))
        return self.head(h.transpose(0, 1).flatten(1))


class Splitting(Wide):
    def forward(self, x):
        first, second = torch.tensor_split(x, 4 + (x[:, 0].max() > 2.4).long()[None], dim=1)
        return super().forward(torch.cat([second, first], 1))


class Counting(Wide):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        return super().forward(x) / (1 + self.calls // 5)


class WrapsWeight(Wide):
    def forward(self, x):
        return super().forward(x * nn.Parameter(self.hidden.weight.detach()).mean(0))


class Averages(Wide):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, x):
        if self.training:
            self.register_buffer("mean", 0.5 * self.mean + 0.5 * x.mean(0))
        return super().forward(x - self.mean)


class Multiplying(Wide):
    def forward(self, x):
        scores = super().forward(x)
        return scores + scores.prod(1, keepdim=True)


UNTRACEABLE = {
    "gradient of prod": Network(Multiplying),
    "changes the attributes": Network(Averages),
    "reads the values": Network(Branching),
    "depends on values": Network(Selecting),
    "reads the values of a tensor": Network(Packing, SEQUENCES),
    "reads the values of": Network(Splitting),
    "assigns to calls": Network(Counting),
    "without an operator": Network(WrapsWeight),
    "sparse": Network(lambda: nn.Sequential(nn.EmbeddingBag(11, 3, sparse=True)), NETWORKS["transformer"].inputs),
}


@pytest.mark.slow
@pytest.mark.parametrize("reason", UNTRACEABLE)
def test_a_model_that_a_trace_cannot_repeat_keeps_the_loop(reason, replays):
    run = train(UNTRACEABLE[reason])
    assert not replays
    assert reason in describe_engine(run).partition("not traced")[2]
    assert "same bits" not in str(run.timing)
    assert_equal_runs(run, train(UNTRACEABLE[reason], engine="loop"))


def test_a_trace_with_other_bits_is_never_used(replays, monkeypatch):
    bind = replay._bind_to_result

    def bind_inexactly(function, args, keywords, result):
        call = bind(function, args, keywords, result)
        return (lambda: call().mul_(1 + 2e-7)) if function is torch.ops.aten.mm.default else call

    monkeypatch.setattr(replay, "_bind_to_result", bind_inexactly)
    run = train(NETWORKS["cat"])
    assert not replays
    assert OTHER_RESULTS in describe_engine(run)


@dataclass(slots=True)
class Settings:
    factor: float = 1.0


class WeightedLoss:
    """It reads one value of each kind that other code may change."""

    def __init__(self):
        self.factor, self.settings, self.weights = 1.0, {"factor": 1.0}, torch.ones(3)
        self.slots, self.entry = Settings(), torch.ones(())
        self.table = torch.ones(2).numpy()

    def __call__(self, output, target):
        factor = self.factor * self.settings["factor"] * float(self.table[0]) * FACTOR * self.slots.factor
        weights = self.weights.square() * torch.tensor([1.0, 1.0, self.entry])
        return factor * functional.cross_entropy(output, target, weights)


FACTOR = 1.0


def double_factor():
    global FACTOR  # noqa: PLW0603  the change under test
    FACTOR = 2.0


CHANGES = {
    "attribute": lambda loss, built: setattr(loss, "factor", 2.0),
    "slot": lambda loss, built: setattr(loss.slots, "factor", 2.0),
    "dict": lambda loss, built: loss.settings.update(factor=2.0),
    "tensor": lambda loss, built: loss.weights.data[2].fill_(3.0),
    "new tensor": lambda loss, built: setattr(loss, "weights", torch.tensor([1.0, 2.0, 3.0])),
    "tensor in a list": lambda loss, built: loss.entry.mul_(3.0),
    "array": lambda loss, built: loss.table.fill(2.0),
    "global": lambda loss, built: double_factor(),
    "hook": lambda loss, built: [model[0].weight.register_hook(torch.neg) for model in built],
    "module hook": lambda loss, built: [model[0].register_forward_hook(lambda _, x, y: -y) for model in built],
    "mode": lambda loss, built: [model[1].eval() for model in built],
    "rate": lambda loss, built: [setattr(model[3], "p", 0.1) for model in built],
}


@pytest.mark.slow(only=["attribute", "tensor", "global", "hook", "mode"])
@pytest.mark.parametrize("name", CHANGES)
def test_a_run_continues_in_the_loop_after_a_change(name, replays, monkeypatch):
    def train_with_change(**options):
        loss, built = WeightedLoss(), []
        monkeypatch.setitem(globals(), "FACTOR", 1.0)

        def build():
            built.append(NETWORKS["batch norm and dropout"].build())
            return built[-1]

        return train_and_change(Network(build, loss=loss), lambda: CHANGES[name](loss, built), **options)

    run = train_with_change()
    assert len(replays) == REPLAYS_BEFORE_CHANGE, describe_engine(run)
    assert "not traced" in describe_engine(run)
    assert OTHER_RESULTS not in describe_engine(run)  # a comparison sees only one node
    assert_equal_runs(run, train_with_change(engine="loop"))


class Options(dict):
    """It has settings beside its entries, in an attribute and in its class."""

    shared = 1.0

    def __init__(self):
        self.own = 1.0

    def __getitem__(self, _):
        return self.own * self.shared


def wrap_entries(wrap):
    entries = {0: 1.0}
    return wrap(entries), lambda _: entries.update({0: 2.0})


HOLDERS = {
    "attribute of a dict": lambda: (Options(), lambda options: setattr(options, "own", 2.0)),
    "class of a dict": lambda: (type("Own", (Options,), {})(), lambda options: setattr(type(options), "shared", 2.0)),
    "UserList": lambda: (UserList([1.0]), lambda entries: entries.insert(0, 2.0)),
    "bytearray": lambda: (bytearray([1]), lambda entries: entries.insert(0, 2)),
    "ChainMap": lambda: wrap_entries(ChainMap),
    "read-only view": lambda: wrap_entries(MappingProxyType),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", HOLDERS)
def test_a_loss_sees_a_change_in_any_kind_of_container(name, replays):
    def train_with_change(**options):
        holder, change = HOLDERS[name]()

        def loss(output, target):
            return holder[0] * functional.cross_entropy(output, target)

        return train_and_change(Network(Wide, loss=loss), lambda: change(holder), **options)

    run = train_with_change()
    assert replays
    assert "has changed" in describe_engine(run)
    assert_equal_runs(run, train_with_change(engine="loop"))


def scale_loss(output, target, *, factor=1.0):
    return factor * functional.cross_entropy(output, target)


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["keywords", "__kwdefaults__"])
def test_a_loss_sees_a_changed_keyword_argument(holder, replays, monkeypatch):
    def train_with_change(**options):
        monkeypatch.setattr(scale_loss, "__kwdefaults__", {"factor": 1.0})
        loss = partial(scale_loss) if holder == "keywords" else scale_loss
        return train_and_change(Network(Wide, loss=loss), lambda: getattr(loss, holder).update(factor=2.0), **options)

    run = train_with_change()
    assert replays
    assert "has changed" in describe_engine(run)
    assert_equal_runs(run, train_with_change(engine="loop"))


def set_new_class_attribute():
    cls = type("Settings", (), {})
    return lambda: getattr(cls, "factor", 1.0), lambda: setattr(cls, "factor", 2.0)


def set_learning_rate():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    return lambda: optimizer.param_groups[0]["lr"], lambda: optimizer.param_groups[0].update(lr=2.0)


def set_computed_name():
    cls, name = type("Settings", (), {"factor": 1.0}), "factor"
    return lambda: getattr(cls, name), lambda: setattr(cls, name, 2.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prepare", "nodes"),
    [(set_new_class_attribute, 4), (set_learning_rate, 4), (set_computed_name, 4), (set_computed_name, 2)],
)
def test_a_loss_sees_a_change_that_its_text_does_not_show(prepare, nodes, replays):
    def train_with_change(**options):
        read, change = prepare()
        network = Network(Wide, loss=lambda output, target: read() * functional.cross_entropy(output, target))
        return train_and_change(network, change, nodes=nodes, **options)

    run = train_with_change()
    assert len(replays) == (REPLAYS_BEFORE_CHANGE if nodes == 4 else 0)
    assert (OTHER_RESULTS if nodes == 4 else "few nodes") in describe_engine(run)
    assert_equal_runs(run, train_with_change(engine="loop"))


def test_a_strategy_without_effects_needs_no_further_comparisons(replays):
    class Gossip(gs.strategies.LocalThenGossip):
        def round(self, nodes, mix):
            nodes.descend()
            mix.update(nodes.X)

    train(Network(Wide), strategy=Gossip())
    assert len(replays) == 11


def test_a_trainable_tensor_of_the_loss_gets_its_gradient():
    def compute_gradient(**options):
        multiplier = torch.ones((), requires_grad=True)

        def loss(output, target):
            return functional.cross_entropy(output, target) + multiplier * output.square().mean()

        gradients = []
        train_and_change(Network(Wide, loss=loss), lambda: gradients.append(multiplier.grad.item()), **options)
        return gradients

    assert compute_gradient() == compute_gradient(engine="loop")


class Masked(Wide):
    def forward(self, x):
        return super().forward(x) * getattr(self.head.weight, "mask", 1.0)


def test_an_attribute_of_a_parameter_may_differ_between_the_nodes():
    def build():
        model = Masked()
        model.head.weight.mask = torch.rand(3)
        return model

    options = {"overrides": {"trainer.params.init": "independent"}}
    assert_equal_runs(train(Network(build), **options), train(Network(build), engine="loop", **options))


def test_a_parameter_of_one_node_may_get_an_attribute(replays):
    def train_with_change(**options):
        built = []

        def build():
            built.append(Masked())
            return built[-1]

        class Masking(gs.strategies.LocalThenGossip):
            def round(self, nodes, mix):
                super().round(nodes, mix)
                row = nodes.X[-1]  # only the first node is compared
                (last,) = [model for model in built if 0 <= model.head.weight.data_ptr() - row.data_ptr() < row.nbytes]
                if nodes.step == 4:
                    last.head.weight.mask = 0.5

        return train(Network(build), strategy=Masking(), nodes=4, **options)

    run = train_with_change()
    assert len(replays) == REPLAYS_BEFORE_CHANGE + 2  # step 5 reaches the last node after two more
    assert_equal_runs(run, train_with_change(engine="loop"))


class AnyName:
    """It answers every name, even `__dict__`, as some classes for configurations do."""

    __slots__ = ("entries",)

    def __init__(self):
        self.entries = {"factor": 1.0}

    def __getattr__(self, name):
        return object.__getattribute__(self, "entries").get(name)


class KeyForName(AnyName):
    __slots__ = ()

    def __getattr__(self, name):
        return object.__getattribute__(self, "entries")[name]


@pytest.mark.slow
@pytest.mark.parametrize("cls", [AnyName, KeyForName])
def test_a_loss_may_read_an_object_that_answers_any_name(cls, replays):
    settings = cls()
    run = train(Network(Wide, loss=lambda output, target: settings.factor * functional.cross_entropy(output, target)))
    assert replays
    assert run.history == train(Network(Wide, loss=functional.cross_entropy), engine="loop").history


@pytest.mark.slow
def test_an_error_in_a_later_batch_comes_from_the_users_line(replays):
    class Lookup(Wide):
        def forward(self, x):
            return super().forward(x) * torch.ones(1).index_select(0, (x[:, 0] > 50).long() * self.training)[:, None]

    inputs = VECTORS.clone()
    inputs[SAMPLES - 1, 0] = 99
    with pytest.raises(IndexError) as error:
        train(Network(Lookup, inputs), batch_size=2, steps=22, eval_every=22, on_error="raise")
    assert replays
    assert "forward" in [entry.name for entry in error.traceback]


@pytest.mark.slow
def test_the_number_of_traces_is_bounded(replays, monkeypatch):
    monkeypatch.setattr(models, "MAX_TRACES", 1)
    run = train(NETWORKS["cat"], **SETTINGS["short last batch"])
    assert set(replays) == {8}
    assert_equal_runs(run, train(NETWORKS["cat"], engine="loop", **SETTINGS["short last batch"]))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cat", "own loss", "class weights"])
def test_traced_ghost_clipping_has_the_bits_of_the_plain_one(name, replays):
    options = {"privacy": {"noise_multiplier": 0.5, "max_grad_norm": 0.3, "seeded": True}}
    run = train(NETWORKS[name], **options)
    assert replays
    assert_equal_runs(run, train(NETWORKS[name], engine="loop", **options))
