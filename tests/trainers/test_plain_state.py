"""State in plain attributes reaches evaluations, checkpoints and the returned model. Caches and logs stay behind."""

import copy
from collections import deque
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import prune

import gossipsim as gs

pytestmark = [pytest.mark.usefixtures("in_tmp_path"), pytest.mark.filterwarnings("ignore::FutureWarning")]

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0)) + 3
Y = (X[:, 0] > 3).long()
OPTIONS = {"nodes": 1, "steps": 5, "batch_size": None, "optimizer": "SGD", "lr": 0.1, "on_error": "raise"}


class Net(nn.Module):
    def __init__(self, prepare, kept):
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.prepare = prepare
        self.kept = copy.deepcopy(kept)
        self.steps = 0

    def forward(self, x):
        self.steps += self.training
        return self.layer(self.prepare(self, x))


def center(model, x):
    if model.training:
        model.kept = 0.5 * model.kept + 0.5 * x.mean(0)
    return x - model.kept


def normalize(model, x):
    if not model.training:
        return x if model.kept is None else x - model.kept
    model.kept = x.mean(0) + model.steps
    return x - x.mean(0)


def normalize_late(model, x):
    if model.training and model.steps > 3:
        model.kept.data.lerp_(x.mean(0), 0.5)
    return x if model.training else x - model.kept


def recur(model, x):
    if not model.training:
        return x
    hidden = x if model.kept is None else x + model.kept[0]
    model.kept = hidden, hidden
    return hidden


def enqueue(model, x):
    if not model.training:
        return x
    model.kept[model.steps % 4] = model.steps
    return x - model.kept


def count(model, x):
    model.kept += x.mean(0)
    model.last = x
    return x + torch.zeros_like(model.kept)


def cache(model, x):
    if model.kept is None or len(model.kept) < len(x):
        model.kept = torch.arange(len(x))[:, None] / 10
    return x + model.kept[: len(x)]


def convert(model, x):
    model.kept = model.kept.to(x.dtype)
    return x * model.kept


def reuse_memory(model, x):
    model.kept[: len(x)] = x * model.layer.bias.detach().sum()
    return model.kept[: len(x)].clone()


@dataclass(slots=True)
class RunningMean:
    value: object
    count: int = 0

    def update(self, mean):
        self.count += 1
        self.value += (mean - self.value) / self.count


def use_helper(model, x):
    if model.training:
        model.kept.update(x.mean(0) + model.steps)
    return x - model.kept.value


def use_array(model, x):
    if model.training:
        model.kept.update(x.numpy().mean(0) + model.steps)
    return x - torch.from_numpy(model.kept.value)


def use_dict(model, x):
    if model.training:
        model.kept["mean"] = 0.5 * model.kept["mean"] + 0.5 * x.mean().item()
    return x - model.kept["mean"]


def use_float(model, x):
    if model.training:
        model.kept = 0.5 * model.kept + 0.5 * x.mean().item()
    return x - model.kept


def use_item(model, x):
    if model.training:
        model.kept += x.mean() / 5
    return x - model.kept.item()


def use_window(model, x):
    if model.training:
        model.kept.append(x.mean().item() + model.steps)
    return x - sum(model.kept) / 3


def draw_next_noise(model, x):
    x = x + model.kept
    if model.training:
        model.kept = torch.full((4,), model.steps / 10)
    return x


def start_once(model, x):
    if model.training and model.kept is None:
        model.kept = x.mean(0)
    return x if model.kept is None else x - model.kept


STATES = {
    "tensor": (center, torch.zeros(4)),
    "read by evaluations": (normalize, None),
    "late": (normalize_late, torch.zeros(4)),
    "tuple": (recur, None),
    "queue": (enqueue, torch.zeros(4)),
    "helper": (use_helper, RunningMean(torch.zeros(4))),
    "array": (use_array, RunningMean(np.zeros(4, np.float32))),
    "dict": (use_dict, {"mean": 0.0}),
    "item": (use_item, torch.zeros(())),
    "window": (use_window, deque(maxlen=3)),
    "noise": (draw_next_noise, torch.zeros(4)),
    "first batch": (start_once, None),
}


def train_plainly(model, x=X, y=Y):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(5):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    return model


class FailOnce:
    def on_step(self, run):
        if run.step == 4 and not (mark := Path("failed")).exists():
            mark.touch()
            raise KeyError


@pytest.mark.slow
@pytest.mark.parametrize("name", STATES)
def test_resumed_state_is_that_of_a_plain_loop(name, capsys):
    model = Net(*STATES[name])
    plain = train_plainly(copy.deepcopy(model))
    options = OPTIONS | {"callbacks": [FailOnce()], "overrides": {"trainer.params.checkpoint_every": 1}, "resume": True}
    with pytest.raises(KeyError):
        gs.train(model, (X, Y), **options)
    (run,) = gs.train(model, (X, Y), **options).runs
    printed = "".join(capsys.readouterr())
    assert "resuming from step 3" in printed
    assert "outside-state" not in printed

    returned = run.model()
    assert run.last["train_loss"] == pytest.approx(cross_entropy(plain.eval()(X), Y).item())
    assert torch.equal(returned(X), plain(X))
    assert torch.equal(returned.train()(X), plain.train()(X))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "processes"), [(STATES["array"], 1), (STATES["read by evaluations"], 2), ((use_float, 0.0), 2)]
)
def test_averaged_model_has_the_mean_of_the_nodes_state(state, processes):
    def read(model):
        return torch.as_tensor(getattr(model.kept, "value", model.kept))

    model = Net(*state)
    shards = [(X[:12], Y[:12]), (X[12:] + 2, Y[12:])]
    expected = [read(train_plainly(copy.deepcopy(model), *shard)) for shard in shards]
    options = OPTIONS | {"nodes": 2, "processes": processes}
    (run,) = gs.train(model, gs.per_node(shards), test=(X + 1, Y), **options).runs
    torch.testing.assert_close([read(run.model(node=k)) for k in range(2)], expected)
    torch.testing.assert_close(read(run.model()), sum(expected) / 2)
    assert run.last["test_loss"] == pytest.approx(cross_entropy(run.model()(X + 1), Y).item())
    losses = [cross_entropy(run.model(node=k)(X + 1), Y).item() for k in range(2)]
    assert run.last["local_test_loss_mean"] == pytest.approx(sum(losses) / 2)


def create_helper(model, x):
    model.kept = model.kept or RunningMean(torch.zeros(4))
    return use_helper(model, x)


def test_state_in_an_object_that_training_creates_gets_a_warning():
    (run,) = gs.train(lambda: Net(create_helper, None), (X, Y), **OPTIONS).runs
    assert "training creates the object that holds kept.value" in " ".join(run.summary["warnings"])


class TwoGradients(gs.strategies.Strategy):
    def round(self, nodes, mix):
        G = nodes.grad()
        nodes.grad(at=nodes.X + 1)
        nodes.apply(G)


def test_further_gradients_leave_the_state_alone():
    model = Net(*STATES["helper"])
    results = gs.train(model, (X, Y), strategy=TwoGradients(), **OPTIONS)
    assert torch.equal(results.model()(X), train_plainly(model).eval()(X))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["read by evaluations", "array"])
def test_state_is_refused_under_privacy(name):
    options = OPTIONS | {"batch_size": 8, "privacy": {"noise_multiplier": 1.0, "max_grad_norm": 1.0}}
    with pytest.raises((ValueError, gs.ConfigError), match="epsilon would be invalid"):
        gs.train(Net(*STATES[name]), (X, Y), **options)


def keep_activations(model, x):
    model.kept = x * model.layer.bias.sum()
    if model.training:
        model.doubled = 2 * model.kept
        model.history = [*getattr(model, "history", []), model.kept.sum().item()]
        return model.doubled
    return model.kept


class Table:
    length = 0
    rows = None


def cache_in_helper(model, x):
    if model.kept.length < len(x):
        model.kept.length = len(x)
        model.kept.rows = torch.arange(len(x))[:, None] / 10
    return x + model.kept.rows[: len(x)]


def build_buffered():
    model = Net(center, None)
    del model.kept
    model.register_buffer("kept", torch.zeros(4))
    return model


def build_pruned():
    model = Net(lambda _, x: x, None)
    prune.l1_unstructured(model.layer, "weight", 0.5)
    return model


def build_normalized():
    model = Net(lambda _, x: x, None)
    nn.utils.weight_norm(model.layer)
    return model


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        lambda: Net(count, torch.zeros(4)),
        lambda: Net(cache, None),
        lambda: Net(convert, torch.ones(4, dtype=torch.float64)),
        lambda: Net(reuse_memory, torch.zeros(30, 4)),
        lambda: Net(keep_activations, None),
        lambda: Net(cache_in_helper, Table()),
        build_buffered,
        build_pruned,
        build_normalized,
    ],
)
def test_other_tensors_train_as_in_a_plain_loop(build, capsys):
    torch.manual_seed(0)
    model = build()
    torch.manual_seed(0)
    plain = train_plainly(build())
    (run,) = gs.train(model, (X, Y), **OPTIONS).runs
    assert torch.equal(torch.as_tensor(run.parameters()[0]), nn.utils.parameters_to_vector(plain.parameters()))
    assert run.last["train_loss"] == pytest.approx(cross_entropy(plain.eval()(X), Y).item())
    assert "outside-state" not in "".join(capsys.readouterr())
    with np.load(run.directory / "parameters.npz") as stored:
        assert not [name for name in stored if "state:" in name]


def cache_in_dict(model, x):
    if model.kept["length"] != len(x):
        model.kept["length"] = len(x)
        model.kept["ones"] = torch.ones(len(x), 1)
    return x + model.kept["ones"]


def cache_by_shape(model, x):
    if model.kept != x.shape:
        model.kept = x.shape
        model.ones = torch.ones(len(x), 1)
    return x + model.ones


def cache_by_length(model, x):
    if model.kept != len(x):
        model.kept = len(x)
        model.ones = torch.ones(len(x), 1)
    return x + model.ones


SAMPLED = {"nodes": 4, "strategy": gs.strategies.FedAvg(1, participation=0.25), "eval_every": 1, "seeds": [0]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "options"),
    [
        ((cache_in_dict, {"length": 0}), {}),
        ((cache_by_shape, None), {}),
        ((cache_by_length, 0), {}),
        ((cache_by_length, None), SAMPLED),  # some nodes have neither the cache nor its key
    ],
)
def test_key_of_a_cache_stays_with_the_cache(state, options):
    (run,) = gs.train(Net(*state), (X, Y), **OPTIONS | {"nodes": 2, "batch_size": 4} | options).runs
    plain = Net(*state)
    plain.load_state_dict(run.model().state_dict())
    assert run.last["train_loss"] == pytest.approx(cross_entropy(plain(X), Y).item())
    assert torch.equal(run.model()(X[:4]), plain(X[:4]))


@pytest.mark.slow
def test_counter_that_passes_the_length_of_a_cache_is_no_key():
    results = gs.train(Net(cache_by_length, 0), (X, Y), **OPTIONS | {"batch_size": 5})
    assert results.model().steps == 5
