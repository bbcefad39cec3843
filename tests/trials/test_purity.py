"""Which functions a check may call."""

from __future__ import annotations

import functools
import re
import sqlite3
import sys
from dataclasses import dataclass
from types import ModuleType

import numpy as np
import pytest
import scipy.sparse
import scipy.special
import torch
from numpy import save as save_array
from safetensors.torch import save_file
from torch import nn, save
from torch.nn import functional
from torch.utils.data import DataLoader

import gossipsim as gs
from gossipsim.spec.introspection.python_code import may_call, read_code
from gossipsim.tasks import DatasetTask
from gossipsim.tasks.purity import may_call_loss

RADII = [1.0, 2.0]
WEIGHTS = torch.ones(3)
ARRAY = np.ones(3)
SPARSE = scipy.sparse.eye(3).tocsr()
LOGS = {"loss": []}
DATABASE = sqlite3.connect(":memory:")
LOADER = DataLoader(range(3))
CRITERION = nn.CrossEntropyLoss(WEIGHTS)
TEACHER = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)).eval()
NORM = nn.BatchNorm1d(3)
OPTIMIZER = torch.optim.SGD(TEACHER.parameters())
SOBOL = torch.quasirandom.SobolEngine(3)
HOOKED = nn.Identity()
HOOKED.register_forward_hook(lambda *_: print("called"))


@dataclass(slots=True)
class History:
    losses: list[float]


HISTORY = History([])


def vertex_of_simplex(g):
    vertex = torch.zeros_like(g)
    vertex[g.argmin()] = RADII[0] * WEIGHTS[0]
    return vertex


def vertex_in_numpy(g):
    vertex = np.zeros(g.shape)
    vertex.flat[np.argmin(g)] -= RADII[0] * ARRAY[0]
    return vertex


def sum_of_terms(x):
    terms = []
    for radius in RADII:
        terms.append(radius * x)
    return torch.zeros_like(x).add_(WEIGHTS) + sum(terms)


def write_to_alias(x):
    alias = WEIGHTS.view(-1)
    alias[0] = x


def write_to_either(x):
    values = WEIGHTS if x else torch.zeros(3)
    values[0] = x


def write_to_default(x, values=WEIGHTS):
    if values is None:
        values = torch.zeros(3)
    values[0] = x


def append_to_entry(x):
    logs = [LOGS["loss"]]
    logs[0].append(x)


def add_to_alias(x):
    calls = WEIGHTS
    calls += 1


def add_to_entries(x):
    for entry in WEIGHTS.view(-1, 1):
        entry += x  # noqa: PLW2901


def advance(counter):
    counter += 1


class Warming(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = torch.zeros(())

    def forward(self, x):
        calls = self.calls
        calls += 1
        return x * calls


def add_to_results(output, target):
    output -= output.max()
    loss = functional.cross_entropy(output, target, WEIGHTS)
    total = 0
    for radius in RADII:
        total += radius
    loss += total
    return loss


PURE = {
    "operators in place": add_to_results,
    "simplex": vertex_of_simplex,
    "numpy vertex": vertex_in_numpy,
    "local list": sum_of_terms,
    "criterion": lambda output, target: CRITERION(output, target) + functional.mse_loss(output, TEACHER(output)),
    "scipy": lambda x: scipy.special.logsumexp(SPARSE @ x),
    "noise": lambda x: x + torch.randn_like(x),
}

IMPURE = {
    "torch.save": lambda x: torch.save(x, "x.pt"),
    "imported save": lambda x: save(x, "x.pt"),
    "np.save": lambda x: np.save("x", x),
    "imported np.save": lambda x: save_array("x", x),
    "tofile": lambda x: x.numpy().tofile("x"),
    "safetensors": lambda x: save_file({"x": x}, "x"),
    "sqlite": lambda x: DATABASE.execute("insert into losses values (?)", [x]),
    "loader": lambda x: next(iter(LOADER)),
    "sobol": lambda x: x + SOBOL.draw(1),
    "cached print": functools.cache(lambda x: print(x, flush=True)),
    "out": lambda x: torch.add(x, 1, out=WEIGHTS),
    "copyto": lambda x: np.copyto(ARRAY, x),
    "alias": write_to_alias,
    "operator on an alias": add_to_alias,
    "operator in a loop": add_to_entries,
    "operator in a helper": lambda x: advance(WEIGHTS),
    "operator on an attribute": Warming(),
    "either": write_to_either,
    "default": write_to_default,
    "entry": append_to_entry,
    "slot": lambda x: HISTORY.losses.append(x.item()),
    "statistics": lambda x: NORM(x).sum(),
    "optimizer": lambda x: OPTIMIZER.step(),
    "hook": HOOKED,
    "all_reduce": lambda x: torch.distributed.all_reduce(x.sum()),
    "is_trial": lambda x: gs.is_trial(),
    "inner call": lambda x: gs.minimize(torch.sum, x),
    "our package": lambda x: getattr(gs, x)(),
}


@pytest.mark.parametrize("name", PURE)
def test_check_may_call_code_that_only_computes(name):
    assert may_call(PURE[name])


@pytest.mark.parametrize("name", IMPURE)
def test_check_may_not_call_code_with_effects(name):
    assert not may_call(IMPURE[name])


@pytest.mark.slow
def test_check_may_not_call_code_that_writes_to_tensorboard():
    tensorboard = pytest.importorskip("torch.utils.tensorboard")
    with tensorboard.SummaryWriter() as writer:
        assert not may_call(lambda x: writer.add_scalar("x", x))


def test_forward_that_saves_is_unknown_to_engines():
    class Saving(nn.Linear):
        def forward(self, inputs):
            torch.save(inputs, "inputs.pt")
            return super().forward(inputs)

    assert read_code([Saving(2, 2)]).unknown == "uses save"


def test_name_in_our_package_leads_to_its_object_and_to_no_module():
    """Reading every module of the process would take seconds in each call."""
    code = read_code([lambda rows: [gs.compression.TopK(k=1), lambda: gs.strategies.FedAvg(RADII[0])]])
    assert code.unknown == "uses gossipsim.compression.TopK"
    assert {id(gs.compression.TopK), id(gs.strategies.FedAvg), id(RADII)} <= code.objects.keys()
    assert not any(isinstance(value, ModuleType) for value in code.objects.values())


def test_our_package_as_a_value_leads_only_to_its_own_modules():
    expected = gs.strategies.FedAvg
    code = read_code([lambda name: getattr(gs, name).FedAvg])
    assert id(expected) in code.objects
    assert id(sys.modules) not in code.objects


def test_object_that_raises_for_every_name_can_be_read():
    """As the placeholders of pydantic do."""

    class Placeholder:
        __slots__ = ()

        def __getattr__(self, name):
            raise TypeError("not defined yet")

    placeholder = Placeholder()
    assert id(placeholder) in read_code([lambda: placeholder]).objects


def test_step_is_read_with_the_members_of_the_model_that_it_names():
    class Model(nn.Linear):
        def forward(self, inputs):
            print("forward")
            return super().forward(inputs)

        def log_loss(self, batch):
            LOGS["loss"].append(batch)

    def make_task(step):
        return DatasetTask(torch.utils.data.TensorDataset(torch.ones(4, 2), torch.ones(4)), training_step=step)

    assert may_call_loss(make_task(lambda model, batch: model(batch[0]).sum()), Model(2, 1))
    assert not may_call_loss(make_task(lambda model, batch: model.log_loss(batch)), Model(2, 1))
    model = Model(2, 1)
    model.database = DATABASE
    assert not may_call_loss(make_task(lambda model, batch: model.database.execute("select 1")), model)


def hinge(output, target):
    return (1 - (2 * target - 1) * output.squeeze(1)).relu().mean()


def printing_hinge(output, target):
    print("loss of", len(target))
    if not gs.is_trial():
        print(end="", file=sys.stderr, flush=True)
    return hinge(output, target)


def printing_step(model, batch):
    return printing_hinge(model(batch[0]), batch[1])


@pytest.mark.slow
@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize(
    ("silent", "printing"),
    [
        ({"loss": hinge}, {"loss": printing_hinge}),
        ({"training_step": lambda model, batch: hinge(model(batch[0]), batch[1])}, {"training_step": printing_step}),
    ],
)
def test_print_changes_no_metric_and_appears_only_in_real_calls(silent, printing, capsys):
    x = torch.randn(86, 4, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).float()
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))
    options = {"test": (x[80:], y[80:]), "nodes": 8, "steps": 3, "batch_size": 7, "processes": 1}
    (expected,) = gs.train(model, (x[:80], y[:80]), **silent, **options).runs
    (run,) = gs.train(model, (x[:80], y[:80]), **printing, **options).runs
    assert run.history == expected.history
    assert np.array_equal(run.parameters(), expected.parameters())
    assert "loss" not in silent or "test_accuracy" in run.last
    sizes = re.findall(r"loss of (\d+)", capsys.readouterr().out)
    assert "loss" not in silent or (sizes.count("7"), set(sizes)) == (8 * 3, {"7", "10", "6"})
