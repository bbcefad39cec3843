"""Changes of tensors that a run cannot follow get a warning."""

import copy
import os
import queue
import re
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.builder.tensor_changes import OutsideTensors, find_replaced_parameters

X, Y = torch.randn(2, 8, 3, generator=torch.Generator().manual_seed(0))


def list_changed(step, model=None):
    step()  # as the checks do before the trial
    outside = OutsideTensors(step, [model or nn.Identity()])
    step()
    return outside.list_changed()


class CenteredLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(3))

    def forward(self):
        self.center = self.center + 1


def test_changed_tensors_are_named_by_their_variable():
    teacher = nn.Linear(100, 100)
    bank = torch.zeros(100_000)
    state = SimpleNamespace(means={"x": torch.zeros(1)})

    def step(queue):
        teacher.weight.data.mul_(0.999)
        bank[1] += 1
        state.means["x"] = state.means["x"] + 1
        queue.add_(1)

    assert list_changed(partial(step, queue=torch.zeros(1))) == ["bank", "queue", "state", "teacher"]
    assert list_changed(CenteredLoss()) == ["center"]


def test_variables_of_a_forward_pass_count():
    total = torch.zeros(1)

    class Counting(nn.Module):
        def forward(self):
            total.add_(1)

    model = Counting()
    outside = OutsideTensors(None, [model])
    model()
    assert outside.list_changed() == ["total"]


class Meter:
    total = 0

    def update(self, value):
        self.total += value

    def compute(self):
        return self.total


def test_constants_metrics_logs_and_the_model_do_not_count():
    teacher = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    features = {}
    teacher[0].register_forward_hook(lambda module, inputs, output: features.update(first=output))
    with torch.inference_mode():
        constants = [torch.tensor(torch.nan), torch.empty(0)]
    constants += [torch.eye(2).to_sparse(), nn.LazyLinear(2), torch.ones(2, device="meta")]
    meter = Meter()
    log = []
    model = CenteredLoss()

    def step():
        model()
        meter.update(teacher(X + len(log)).square().sum())
        log.append(features["first"] * len(constants))

    assert list_changed(step, model) == []


def test_a_loss_may_keep_its_parts_for_a_log():
    model = nn.Linear(3, 3)
    parts = {}
    scales = iter([1, 2])

    def step():
        parts["fit"] = next(scales) * model(X).square().mean()

    assert list_changed(step, model) == []


def test_a_teacher_may_lack_a_mode():
    teacher = nn.Linear(3, 3)
    del teacher.training  # as after freezing with TorchScript
    assert list_changed(lambda: teacher(X)) == []


class GrowingTeacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(4, 1, max_norm=1.0)
        self.register_buffer("positions", torch.arange(0), persistent=False)

    def forward(self, length):
        if length > len(self.positions):
            self.positions = torch.arange(length)
        return self.embedding(self.positions[:length])


def test_a_constant_teacher_may_grow_a_cache_and_clip_its_embedding():
    teacher = GrowingTeacher().eval()
    lengths = iter([2, 3])
    assert list_changed(lambda: teacher(next(lengths))) == []


class Quantizer(nn.Linear):
    def __init__(self, form):
        super().__init__(3, 3)
        self.form = form
        self.codebook = nn.Parameter(torch.zeros(3), requires_grad=form != "frozen")

    def forward(self, x):
        value = (self.codebook.detach() + x.mean(0)) / 2
        if self.training and self.form == "in place":
            self.codebook.data.copy_(value)
        elif self.training:
            self.codebook = nn.Parameter(value, requires_grad=self.form != "frozen")
        return super().forward(x - self.codebook.detach())


def test_replaced_parameters_are_found_by_identity():
    model = nn.Sequential(Quantizer("in place"), Quantizer("replaced"), Quantizer("frozen"))
    before = dict(model.named_parameters())
    model(X)
    assert find_replaced_parameters(before, model) == ["1.codebook"]


@pytest.mark.reuse_checks
@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("form", ["replaced", "in place", "frozen"])
def test_a_codebook_reaches_the_result_or_gets_a_warning(form, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    results = gs.train(Quantizer(form), (X, Y), nodes=1, steps=3, batch_size=None)
    is_warned = "codebook.data.copy_(value)" in "".join(capsys.readouterr())
    assert is_warned == (form == "replaced")
    assert is_warned or torch.allclose(results.model().codebook, X.mean(0) * 7 / 8)


@pytest.mark.reuse_checks
@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("updater", ["step", "callback", "submodule"])
def test_only_a_teacher_that_the_nodes_share_and_change_gets_a_warning(updater, tmp_path, monkeypatch, capsys):
    from torchmetrics import MeanMetric

    monkeypatch.chdir(tmp_path)
    student = nn.Linear(3, 3)
    teacher = copy.deepcopy(student).requires_grad_(False)
    metric = MeanMetric()
    if updater == "submodule":
        student.teacher = teacher

    def step(model, batch):
        if model.training and updater != "callback":
            teacher.weight.lerp_(model.weight.detach(), 0.2)
        metric.update(batch[1])
        return (model(batch[0]) - teacher(batch[0]) - batch[1]).square().mean()

    class Decay:
        def on_step(self, run):
            teacher.weight.mul_(0.9)

    callbacks = [Decay()] if updater == "callback" else []
    gs.train(student, (X, Y), training_step=step, nodes=2, steps=2, callbacks=callbacks, processes=1)
    printed = "".join(capsys.readouterr())
    assert ("training changes teacher, which all nodes" in printed) == (updater == "step")
    assert "training changes metric" not in printed


def build_stateful_step(use):
    """A step that changes `state` and two logs. `use(state, output, calls)` is a term of its loss."""
    state = torch.ones(3)
    hits = torch.tensor(0)
    running_loss = 0.0
    calls = 0

    def step(model, batch):
        nonlocal running_loss, calls
        output = model(batch[0])
        loss = (output - batch[1]).square().mean() + use(state, output, calls)
        state.data.lerp_(output.detach().mean(0), 0.1)
        hits.add_((output > 0).sum())
        running_loss += loss.item()
        calls += 1
        return loss

    return step


USES = {
    "log": lambda state, output, calls: 0,
    "refilled": lambda state, output, calls: (output - state.fill_(1)).abs().mean(),
    "center": lambda state, output, calls: (output - state).abs().mean(),
    "weight 0": lambda state, output, calls: 0 * (output - state).abs().mean(),
    "threshold": lambda state, output, calls: (output * (state > 100)).mean(),
    "late bank": lambda state, output, calls: (output - state).abs().mean() if calls > 1000 else 0,
}


@pytest.mark.reuse_checks
@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("use", USES)
def test_changed_state_gets_a_warning_only_if_training_reads_it(use, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    gs.train(nn.Linear(3, 3), (X, Y), training_step=build_stateful_step(USES[use]), nodes=2, steps=2, processes=1)
    names = set(re.findall(r"training changes (\w+)", "".join(capsys.readouterr())))
    assert names == ({"calls"} if use in ("log", "refilled") else {"calls", "state"})


@pytest.mark.reuse_checks
@pytest.mark.sampled(0, slow=1)
@pytest.mark.parametrize("switch", ["callback", "buffer", "attribute", None])
def test_a_bank_that_is_switched_on_later_gets_a_warning(switch, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    bank = torch.ones(3)
    total_loss = torch.zeros(())
    phase = SimpleNamespace(is_late=False)

    def end_warm_up(run):
        phase.is_late = run.step > 100

    def step(model, batch):
        output = model(batch[0])
        model.seen += switch == "buffer"
        model.calls += switch == "attribute"
        is_late = phase.is_late or model.seen > 100 or model.calls > 100
        loss = (output - (bank if is_late else batch[1])).square().mean()
        bank.lerp_(output.detach()[0], 0.1)
        total_loss.add_(loss.detach())
        return loss

    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    model.register_buffer("seen", torch.zeros(()))
    model.calls = 0
    callbacks = [end_warm_up] if switch == "callback" else []
    gs.train(model, (X, Y), training_step=step, callbacks=callbacks, nodes=2, steps=2, processes=1)
    assert re.findall(r"training changes (\w+)", "".join(capsys.readouterr())) == (["bank"] if switch else [])


@pytest.mark.reuse_checks
@pytest.mark.parametrize("memory", ["shared", "file"])
def test_trials_do_not_overwrite_memory_that_forks_share(memory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if memory == "shared":
        log = torch.zeros(2).share_memory_()
    else:
        log = torch.from_file("log.bin", shared=True, size=2)
    log[1] = 7

    def loss(output, target):
        value = (output - target).square().mean()
        log[0] += value.item()
        return value

    gs.train(nn.Linear(3, 3), (X, Y), loss=loss, nodes=2, steps=2, processes=1)
    assert log[0] > 0
    assert log[1] == 7


@pytest.mark.reuse_checks
@pytest.mark.sampled(1)
@pytest.mark.parametrize("destination", ["file", "terminal", "every 100 steps"])
def test_trial_values_do_not_reach_a_log_file(destination, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    last = torch.zeros(())
    calls = 0

    def loss(output, target):
        nonlocal calls
        value = (output - target).square().mean()
        if destination == "terminal":
            os.write(2, f"{last}\n".encode())
            print(last, flush=True)
        elif destination == "file" or calls % 100 == 0:
            with open("loss.log", "a") as log:
                print(calls, last.item(), file=log)
        calls += 1
        last.copy_(value.detach())
        return value

    gs.train(nn.Linear(3, 3), (X, Y), loss=loss, nodes=2, steps=2, processes=1)
    assert ("training changes last" in "".join(capsys.readouterr())) == (destination == "file")
    if destination != "terminal":
        assert all(0 <= float(line) < 100 for line in (tmp_path / "loss.log").read_text().split())


@pytest.mark.slow
@pytest.mark.reuse_checks
@pytest.mark.filterwarnings("ignore:.*cannot be identified")
def test_a_step_that_feeds_a_thread_gets_no_further_trial(tmp_path, monkeypatch, capsys):
    """A fork lacks the thread, so further steps would fill its queue and wait."""
    monkeypatch.chdir(tmp_path)
    events = queue.Queue()
    last = torch.zeros(())

    def loss(output, target):
        value = (output - target).square().mean()
        events.put(last.copy_(value.detach()).item())
        return value

    gs.train(nn.Linear(3, 3), (X, Y), loss=loss, nodes=2, steps=2, processes=1)
    assert "training changes last" in "".join(capsys.readouterr())
