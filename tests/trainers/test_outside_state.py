"""A variable that training changes gets a warning, unless it is a log or only the first call sets it."""

import re
import runpy
import textwrap
from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.spec.introspection.log_variables import VariableFlow
from gossipsim.spec.introspection.outside_changes import OutsideTensors

X, Y = torch.randn(2, 8, 3, generator=torch.Generator().manual_seed(0))

SCRIPT = """
import torch
from types import SimpleNamespace

kept, other = torch.ones(3), torch.ones(3)
stats = {{"a": torch.ones(3), "scale": 2}}
state = SimpleNamespace(x=torch.ones(3), scale=2)
curve = []
teacher = torch.nn.Linear(3, 3).requires_grad_(False)
criterion = torch.nn.BCELoss(weight=torch.ones(3))

def blend(kept, x):
    return 0.9 * kept + 0.1 * x

def read_kept():
    return kept

def step(x):
    global kept, other
{body}
    return x
"""

LOGS = [
    "torch.maximum(kept, x, out=kept)",
    "moved = x.to(kept.device); kept.add_(moved)",
    "kept = 0.9 * kept + 0.1 * x",
    "kept = blend(kept, x)",
    "kept += x",
    "kept += x; print(kept)",
    "kept[0] += 1",
    "kept.data.lerp_(x, 0.1)",
    "kept.mul_(0.9).add_(x)",
    "kept, other = kept + x, other + 1",
    "kept = 2 * x; other = other + kept",
    "kept = kept + x; curve.append(kept.sum().item())",
    "if x.sum() > kept.sum(): kept = x",
    "stats['a'] = blend(stats['a'], x); x = x * stats['scale']",
    "for key in 'a': stats[key] = stats[key] + x",
    "state.x = state.x + x; x = x * state.scale",
]

USES = {
    "kept += x; x = x - kept": ["kept"],
    "kept += x; x -= read_kept()": ["kept"],
    "x = x - kept.lerp_(x, 0.1)": ["kept"],
    "kept = x = kept + x": ["kept"],
    "kept = (old := kept) + x; x = old": ["kept"],
    "x, kept = kept, x": ["kept"],
    "kept += x; setattr(state, 'scale', kept.sum().item())": ["kept"],
    "kept += x; other += kept; x = x - other": ["kept", "other"],
    "kept += x; other += x; x = x - other": ["other"],
    "kept += x; curve.append(kept.sum().item()); x = x - curve[0]": ["kept"],
    "kept += x; state.scale = kept.sum().item()": ["kept"],
    "kept += x\nif kept.sum() > 1000: x = 2 * x": ["kept"],
    "kept += x\nif kept.sum() > 1000: return x\nx = 2 * x": ["kept"],
    "stats['a'] += x; x = x - stats['a']": ["stats"],
    "stats['a'] += x; x = x - sum(stats.values())": ["stats"],
    "state.x += x; x = x - state.x": ["state"],
    "kept += x; state.x = kept; x = x - state.x": ["kept"],
    "teacher.weight.mul_(0.9); x = teacher(x)": ["teacher"],
    "criterion.weight.mul_(0.9); x = criterion(x / 10, x / 10)": ["criterion"],
    "for view in kept.split(1): view.add_(1)": ["kept"],
}


def list_used(step):
    step(torch.full((3,), 2.0))
    outside = OutsideTensors(step, [nn.Identity()])
    step(torch.full((3,), 3.0))
    changed = outside.find_changed()
    assert changed
    flow = VariableFlow([step])
    return sorted(name for name, variables in changed.items() if not all(map(flow.is_log, variables)))


@pytest.mark.parametrize("body", [*LOGS, *USES])
def test_a_read_is_a_use_unless_it_updates_a_log(body, tmp_path):
    file = tmp_path / "script.py"
    file.write_text(SCRIPT.format(body=textwrap.indent(body, "    ")))
    assert list_used(runpy.run_path(str(file))["step"]) == USES.get(body, [])


def test_a_function_without_source_uses_all_that_it_names():
    scope = {}
    exec(SCRIPT.format(body="    kept += x"), scope)
    assert list_used(scope["step"]) == ["kept"]


def test_a_lambda_uses_all_that_it_names():
    center = torch.zeros(3)
    terms = {
        "center": lambda x: x - center,
    }

    def step(x):
        center.lerp_(x, 0.1)
        return terms["center"](x)

    assert list_used(step) == ["center"]


def test_bound_arguments_are_variables():
    default = torch.zeros(3)

    def step(x, center, total, last=default):
        last.copy_(x)
        total.add_(x)
        center.lerp_(x, 0.1)
        return x - center

    assert list_used(partial(step, center=torch.zeros(3), total=torch.zeros(3))) == ["center"]


class CenteredLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("value", torch.zeros(()))
        self.center = torch.zeros(3)

    def forward(self, x):
        value = self.subtract_center(x).sum()
        self.value = 0.9 * self.value + 0.1 * value
        self.center = 0.9 * self.center + 0.1 * x
        return value

    def subtract_center(self, x):
        return x - self.center

    def report(self):
        return self.value.item()


class DerivedLoss(CenteredLoss):
    pass


def test_only_the_methods_that_training_calls_use_an_attribute():
    assert list_used(DerivedLoss()) == ["center"]


def build_model():
    return nn.Linear(3, 3)


def list_names(text):
    return set(re.findall(r"training changes (\w+)", text))


@pytest.fixture
def train(tmp_path, monkeypatch, capsys):
    """Trains with a step, and returns the names in the warnings, which the run must print once and store."""
    monkeypatch.chdir(tmp_path)

    def train_with(step, model=build_model, **options):
        options = {"nodes": 2, "steps": 2, "processes": 1} | options
        (run,) = gs.train(model, (X, Y), training_step=step, **options).runs
        printed = "".join(capsys.readouterr())
        names = list_names(" ".join(run.summary["warnings"]))
        assert list_names(printed) == names
        assert printed.count("warning: training ") == len(names)
        return names

    return train_with


def test_a_late_bank_and_a_used_average_get_a_warning_and_logs_get_none(train):
    bank = torch.ones(3)
    hits = torch.tensor(0)
    average = 0.0
    scale = 0.0

    def step(model, batch):
        nonlocal average, scale
        output = model(batch[0])
        loss = (output - (bank if scale > 1000 else batch[1])).square().mean()
        bank.lerp_(output.detach()[0], 0.1)
        hits.add_((output > 0).sum())
        average = 0.9 * average + 0.1 * loss.item()
        scale = 0.9 * scale + loss.item()
        return loss

    assert train(step) == {"bank", "scale"}


class TakeTurns(gs.strategies.Strategy):
    """Node 1 is idle in the first step, and node 0 in all others."""

    def round(self, nodes, mix):
        with nodes.only(torch.tensor([nodes.round == 0, nodes.round > 0])):
            nodes.descend()


LAYOUTS = {
    "one process": {},
    "one round": {"strategy": gs.strategies.LocalThenGossip(local_steps=2)},
    "late process": {"strategy": TakeTurns(), "steps": 3, "processes": 2},
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_what_changes_after_the_first_call_is_reported(layout, train):
    is_ready = False
    scale = torch.zeros(())
    center = None
    weight = None

    def step(model, batch):
        nonlocal is_ready, center, weight
        output = model(batch[0])
        if not model.training or gs.is_trial():
            return output.square().mean()
        if not is_ready:
            is_ready, center, weight = True, torch.zeros(3), 1.0
            scale.fill_(2)
        center = center.lerp(output.detach()[0], 0.1)
        weight = 1 / (weight + center.abs().sum().item())
        return weight * scale * (output - center).square().mean()

    assert train(step, **LAYOUTS[layout]) == {"center", "weight"}


class Codebook(nn.Linear):
    def __init__(self, in_place):
        super().__init__(3, 3)
        self.in_place = in_place
        self.codes = nn.Parameter(torch.zeros(3))

    def forward(self, x):
        if self.training and self.in_place:
            self.codes.data.copy_(x.mean(0))
        elif self.training:
            self.codes = nn.Parameter(x.mean(0))
        return super().forward(x - self.codes.detach())


def test_replaced_parameter_ends_the_run(tmp_path, monkeypatch):
    nodes = 1
    monkeypatch.chdir(tmp_path)
    options = {"nodes": nodes, "processes": nodes, "steps": 3, "batch_size": None, "on_error": "raise"}
    with pytest.raises(ValueError, match=r"replaces the parameter codes.*codes\.data\.copy_"):
        gs.train(Codebook(in_place=False), (X, Y), **options)
    torch.testing.assert_close(gs.train(Codebook(in_place=True), (X, Y), **options).model().codes.data, X.mean(0))
