"""A variable that training changes gets a warning, unless it is a log or only the first call sets it."""

import re
import runpy
import textwrap
from functools import partial

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.builder import fingerprints
from gossipsim.builder.tensor_changes import OutsideTensors
from gossipsim.introspection.log_variables import list_logs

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
    "kept += x; print(kept)": ["kept"],
    "kept += x; other += kept; x = x - other": ["kept", "other"],
    "kept += x; other += x; x = x - other": ["other"],
    "kept += x; curve.append(kept.sum().item()); x = x - curve[0]": ["kept"],
    "kept += x; state.scale = kept.sum().item()": ["kept"],
    "kept += x\nif kept.sum() > 1000: x = 2 * x": ["kept"],
    "kept += x\nif kept.sum() > 1000: return x": ["kept"],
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
    return sorted(changed.keys() - set(list_logs([step], changed)))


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


@pytest.fixture
def train(tmp_path, monkeypatch, capsys):
    """Trains with a step, and returns the names in the warnings and the results."""
    monkeypatch.chdir(tmp_path)

    def train_with(step, **options):
        results = gs.train(build_model, (X, Y), training_step=step, nodes=2, steps=2, processes=1, **options)
        return set(re.findall(r"training changes (\w+)", "".join(capsys.readouterr()))), results

    return train_with


class OwnStrategy(gs.strategies.LocalThenGossip):
    """The trial steps of a user's strategy are rounds of all nodes."""


@pytest.mark.slow
@pytest.mark.reuse_checks
def test_a_late_bank_and_its_counter_get_a_warning_and_logs_get_none(train):
    bank = torch.ones(3)
    hits = torch.tensor(0)
    average = 0.0
    calls = 0

    def step(model, batch):
        nonlocal average, calls
        output = model(batch[0])
        loss = (output - (bank if calls > 1000 else batch[1])).square().mean()
        bank.lerp_(output.detach()[0], 0.1)
        hits.add_((output > 0).sum())
        average = 0.9 * average + 0.1 * loss.item()
        calls += 1
        return loss

    assert train(step)[0] == {"bank", "calls"}


@pytest.mark.slow
@pytest.mark.reuse_checks
@pytest.mark.parametrize("options", [{}, {"strategy": OwnStrategy()}], ids=["node 0", "all nodes"])
def test_only_what_changes_after_the_first_call_is_reported(options, train, monkeypatch):
    is_ready = False
    scale = torch.zeros(())
    center = None
    weight = None

    def step(model, batch):
        nonlocal is_ready, center, weight
        output = model(batch[0])
        if not is_ready:
            is_ready, center, weight = True, torch.zeros(3), 1.0
            scale.fill_(2)
        center = center.lerp(output.detach()[0], 0.1)
        weight *= 0.9
        return weight * scale * (output - center).square().mean()

    def add_first_steps(*arguments, original=fingerprints._add_first_steps):
        nonlocal is_ready, center, weight
        is_ready, center, weight = False, None, None  # as if no check had called the step
        scale.zero_()
        original(*arguments)

    monkeypatch.setattr(fingerprints, "_add_first_steps", add_first_steps)
    assert train(step, **options)[0] == {"center", "weight"}


@pytest.mark.slow
@pytest.mark.reuse_checks
@pytest.mark.parametrize("error", [None, RuntimeError, SystemExit])
def test_further_steps_leave_the_digests_unchanged(error, train, monkeypatch):
    def take_fingerprints(name):
        calls = 0

        def step(model, batch):
            nonlocal calls
            calls += 1
            return (model(batch[0]) - batch[1]).square().mean() / calls

        _, results = train(step, name=name)
        return [gs.results.read_json(run.directory / "run.json")["fingerprint"] for run in results.runs]

    def fail(self):
        raise error

    def describe(trial, nodes, first, original=fingerprints._describe_lasting_changes):
        with monkeypatch.context() as patch:
            if error is not None:
                patch.setattr(type(nodes), "descend", fail)
            return original(trial, nodes, first)

    monkeypatch.setattr(fingerprints, "_describe_lasting_changes", describe)
    taken = take_fingerprints("with")
    monkeypatch.setattr(fingerprints, "_describe_lasting_changes", lambda *_: {})
    for fingerprint, expected in zip(taken, take_fingerprints("without"), strict=True):
        assert (fingerprint["digests"], fingerprint["shared"]) == (expected["digests"], ["calls"])


@pytest.mark.slow
@pytest.mark.reuse_checks
def test_changes_are_reported_without_further_steps_if_there_is_no_fork(train, monkeypatch):
    center = torch.zeros(3)
    total = torch.zeros(())

    def step(model, batch):
        output = model(batch[0])
        center.lerp_(output.detach()[0], 0.1)
        total.add_(1)
        return (output - center).square().mean()

    def call_once(functions, **options):
        calls.append(functions)
        return [function() for function in functions]

    calls = []
    monkeypatch.setattr(fingerprints, "call_isolated", call_once)
    assert train(step)[0] == {"center"}
    assert sum(map(len, calls)) == 1


def test_stored_fingerprints_may_lack_the_list_of_logs():
    earlier = {"shared": ["calls"], "shared_tensors": ["last"]}
    assert len(fingerprints.warn_about_trials([earlier])) == 2
    (warning,) = fingerprints.warn_about_trials([earlier, earlier | {"unread": ["last"]}])
    assert warning.startswith("training changes calls")
