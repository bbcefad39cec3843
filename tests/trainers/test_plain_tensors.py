"""State in a plain tensor attribute is refused. Constants, caches and logs train as in a plain loop."""

import copy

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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prepare", "kept"),
    [
        (center, torch.zeros(4)),
        (normalize, torch.zeros(4)),
        (normalize, None),
        (normalize_late, torch.zeros(4)),
        (recur, None),
        (enqueue, torch.zeros(4)),
    ],
)
def test_state_is_refused(prepare, kept):
    with pytest.raises((ValueError, gs.ConfigError), match=r'register_buffer\("kept"'):
        gs.train(Net(prepare, kept), (X, Y), **OPTIONS)


def test_state_that_only_a_loss_reads_is_refused():
    def step(model, batch):
        loss = cross_entropy(model(batch[0]) - model.kept * model.training, batch[1])
        model.kept = model.kept + torch.tensor([0, 1.0])
        return loss

    with pytest.raises(ValueError, match="the next step reads it"):
        gs.train(Net(lambda _, x: x, torch.zeros(2)), (X, Y), training_step=step, **OPTIONS)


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
        build_buffered,
        build_pruned,
        build_normalized,
    ],
)
def test_other_tensors_train_as_in_a_plain_loop(build, capsys):
    torch.manual_seed(0)
    model = build()
    torch.manual_seed(0)
    plain = build()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for _ in range(5):
        optimizer.zero_grad()
        cross_entropy(plain(X), Y).backward()
        optimizer.step()
    (run,) = gs.train(model, (X, Y), **OPTIONS).runs
    assert torch.equal(torch.as_tensor(run.parameters()[0]), nn.utils.parameters_to_vector(plain.parameters()))
    assert run.last["train_loss"] == pytest.approx(cross_entropy(plain.eval()(X), Y).item())
    assert "outside-state" not in "".join(capsys.readouterr())
