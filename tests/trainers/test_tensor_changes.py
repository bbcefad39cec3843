"""Changes of tensors that a run cannot follow get a warning."""

import copy
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.spec.introspection.outside_changes import ModelTensors, OutsideTensors

X, Y = torch.randn(2, 8, 3, generator=torch.Generator().manual_seed(0))


def list_changed(step, model=None):
    step()  # the first call may create tensors
    outside = OutsideTensors(step, [model or nn.Identity()])
    step()
    return sorted(outside.find_changed())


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
    assert list(outside.find_changed()) == ["total"]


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
    before = ModelTensors(model)
    model(X)
    assert before.list_replaced() == ["1.codebook"]


def test_sparse_buffers_of_a_model_must_keep_their_values():
    model = nn.Sequential(nn.BatchNorm1d(3))
    layer = model[0]
    layer.register_buffer("graph", torch.eye(3).to_sparse())
    layer.register_buffer("constant", torch.eye(3).to_sparse())
    before = ModelTensors(model)
    layer.output = model(X).detach()
    layer.graph = 2 * layer.graph
    assert before.list_changed() == ["0.graph"]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["replaced", "in place", "frozen"])
def test_a_codebook_reaches_the_result_or_gets_a_warning(form, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    results = gs.train(Quantizer(form), (X, Y), nodes=1, steps=3, batch_size=None)
    is_warned = "codebook.data.copy_(value)" in "".join(capsys.readouterr())
    assert is_warned == (form == "replaced")
    assert is_warned or torch.allclose(results.model().codebook, X.mean(0) * 7 / 8)


@pytest.mark.slow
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
