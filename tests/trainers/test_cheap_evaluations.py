"""The shortcuts of evaluations give the numbers of plain PyTorch, one model after the other."""

import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs
from gossipsim.optim import StochasticFrankWolfe
from gossipsim.optim.constraints import L2
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.tasks.stacked_metrics import StackedMetrics
from gossipsim.trainers import metrics
from gossipsim.trainers.metrics import SetMetrics
from gossipsim.trainers.record_schedule import EvaluationCost
from gossipsim.utils.torch_private import get_storage_address

INPUTS = torch.randn(1500, 7, generator=torch.Generator().manual_seed(0))
CLASSES, NUMBERS = INPUTS[:, :3].argmax(1), INPUTS[:, :2].sum(1, keepdim=True).tanh()


def split(targets):
    """The test set needs two forward passes."""
    return {"train": (INPUTS[:430], targets[:430]), "test": (INPUTS[430:], targets[430:])}


def build_mlp(outputs=3):
    return nn.Sequential(nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, outputs))


def train(model, data, **settings):
    settings = {"nodes": 4, "steps": 3, "processes": 1, "new": True} | settings
    return (
        gs.train(model, **data, **settings).runs[0]
        if isinstance(data, dict)
        else gs.train(model, data, **settings).runs[0]
    )


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


PROBLEMS = {
    "network, classes": lambda: (build_mlp, split(CLASSES)),
    "network, numbers": lambda: (lambda: build_mlp(1), split(NUMBERS)),
    "digits": lambda: (gs.models.LogisticRegression, gs.tasks.DigitsSupervisedTask()),
    "logistic": lambda: (gs.models.Vector, gs.tasks.LogisticTask()),
}


@pytest.mark.slow
@pytest.mark.parametrize("problem", PROBLEMS)
def test_models_measured_together_have_the_bits_of_single_ones(problem, monkeypatch):
    together = train(*PROBLEMS[problem]())
    monkeypatch.setattr(SetMetrics, "measure_stacked", lambda *_: None)
    assert train(*PROBLEMS[problem]()).history == together.history


class Top2(gs.tasks.DigitsSupervisedTask):
    def metrics_fn(self, output, target):
        return {"accuracy": float((output.topk(2).indices == target[:, None]).any(1).double().mean())}


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("classes", [2, 7, 10, 15, 16, 40])
def test_stacked_losses_have_the_bits_of_cross_entropy(classes, dtype):
    stream = torch.Generator().manual_seed(1)
    for samples in (1, 17, 1203):
        outputs = 8 * torch.randn(5, samples, classes, dtype=dtype, generator=stream)
        targets = torch.randint(classes, (samples,), generator=stream)
        losses = StackedMetrics(ClosedForm("softmax"), (), targets, dtype)(outputs)["loss"]
        assert losses == [functional.cross_entropy(output, targets).item() for output in outputs]


@pytest.mark.slow
def test_a_subclass_keeps_its_own_metrics():
    run, task = train(gs.models.MLP, Top2()), Top2()
    inputs, targets = task.test.tensors
    assert run.last["test_accuracy"] == task.metrics_fn(run.model()(inputs), targets)["accuracy"]


BATCH_SIZES = []


class Watched(nn.Linear):
    def __init__(self):
        super().__init__(7, 3)

    def forward(self, x):
        BATCH_SIZES.append(len(x))
        return super().forward(x)


@pytest.mark.slow
def test_equal_models_are_measured_once():
    data, passes = {"train": (INPUTS[:400], CLASSES[:400]), "test": (INPUTS[-11:], CLASSES[-11:])}, {}
    for init in ("independent", "same"):
        BATCH_SIZES.clear()
        run = train(Watched, data, eval_every=None, overrides={"trainer.params.init": init})
        passes[init] = BATCH_SIZES.count(11)
    assert passes["independent"] - passes["same"] == 4 - 1  # at the start, one model stands for the four nodes
    assert run.history[0]["local_test_loss_worst"] == run.history[0]["test_loss"]


@pytest.mark.slow
@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_gap_has_the_gradient_of_autograd(dropout):
    """Without dropout, compiled code computes it."""
    run = train(
        lambda: nn.Sequential(*build_mlp(), *[nn.Dropout(dropout)][: bool(dropout)]),
        {"train": (INPUTS[:428], CLASSES[:428])},
        optimizer=lambda parameters: StochasticFrankWolfe(parameters, constraint=L2(5.0), lr=0.1),
    )
    model = run.model().eval()
    loss = functional.cross_entropy(model(INPUTS[:428]), CLASSES[:428])
    pairs = zip(model.parameters(), torch.autograd.grad(loss, list(model.parameters())), strict=True)
    assert run.last["fw_gap"] == pytest.approx(sum(((p * g).sum() + 5 * g.norm()).item() for p, g in pairs), rel=1e-5)
    assert run.last["train_loss"] == pytest.approx(loss.item(), rel=1e-6)


class Wide(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(7, 1 << 14), nn.Linear(1 << 14, 3)

    def forward(self, x):
        BATCH_SIZES.append(len(x))
        return self.last(self.first(x).sin())


@pytest.mark.slow
def test_large_activations_get_small_batches():
    BATCH_SIZES.clear()
    data = {"train": (INPUTS[:70], CLASSES[:70]), "test": (INPUTS[-130:], CLASSES[-130:])}
    run = train(Wide, data, nodes=1, steps=1)
    assert max(BATCH_SIZES) == 64  # 4 MiB of 64 KiB each
    expected = functional.cross_entropy(run.model()(INPUTS[-130:]), CLASSES[-130:]).item()
    assert run.last["test_loss"] == pytest.approx(expected, rel=1e-5)


def list_notes(steps, step_seconds, evaluation_seconds, rule=None, every=1):
    cost = EvaluationCost(rule)
    timings = (
        {"step": step, "train_seconds": step * step_seconds, "eval_seconds": 9 + step // every * evaluation_seconds}
        for step in range(0, steps + 1, every)
    )
    return [(timing["step"], note) for timing in timings if (note := cost.advise(timing, steps))]


def test_slow_evaluations_get_one_early_note():
    ((step, note),) = list_notes(1000, 0.125, 0.375)
    assert step == 4  # after two seconds
    assert note.startswith('evaluations take 75% of the time; set "eval_every": "auto"')
    assert "local_eval" in list_notes(1000, 0.01, 5.0, "auto", every=50)[0][1]
    assert list_notes(1000, 0.375, 0.125) == list_notes(30, 0.125, 0.375) == list_notes(1000, 0.1, 0.4, "log") == []


@pytest.mark.slow
def test_warning_of_all_seeds_is_given_once():
    def list_warnings(strategy, text):
        with pytest.warns(gs.ExperimentWarning) as caught:
            train(gs.models.Vector, gs.tasks.LogisticTask(), nodes=2, steps=2, seeds=range(3), strategy=strategy)
        return [str(warning.message) for warning in caught if text in str(warning.message)]

    assert len(list_warnings(gs.strategies.LocalThenGossip(5), "outlasts")) == 1


class WithTable(nn.Linear):
    """Adds an entry of a large buffer to its output. `write` changes the buffer in each evaluation."""

    def __init__(self, write):
        super().__init__(7, 1)
        self.register_buffer("table", torch.zeros(20_000))
        self.write = write
        self.array = None

    def forward(self, inputs):
        outputs = super().forward(inputs) + self.table[0]
        if not self.training and self.write == "torch":
            self.table.data.add_(1)
        if not self.training and self.write == "numpy":
            if self.array is None:
                self.array = self.table.numpy()
            self.array += 1
        return outputs


def train_with_table(write):
    data = INPUTS[:16], NUMBERS[:16]
    return train(WithTable(write), data, val=data, test=data, nodes=1, steps=1, batch_size=8)


@pytest.mark.parametrize("write", ["torch", "numpy"])
def test_a_held_out_set_does_not_see_what_another_wrote_to_a_large_buffer(write):
    run = train_with_table(write)
    model = run.model()
    expected = functional.mse_loss(functional.linear(INPUTS[:16], model.weight, model.bias), NUMBERS[:16]).item()
    assert run.last["val_loss"] == run.last["test_loss"] == pytest.approx(expected)


def test_a_large_constant_buffer_is_not_copied_for_a_held_out_set(monkeypatch):
    is_shared = []
    copy_buffer = metrics._copy_buffer

    def copy_and_compare(buffer):
        copy = copy_buffer(buffer)
        is_shared.append(get_storage_address(copy) == get_storage_address(buffer))
        return copy

    monkeypatch.setattr(metrics, "_copy_buffer", copy_and_compare)
    train_with_table(None)
    assert set(is_shared) == {True}


@pytest.mark.filterwarnings("ignore:.*quantize")  # newer versions of torch deprecate it
def test_a_large_quantized_buffer_can_be_copied():
    values = torch.ones(20_000)
    buffer = torch.quantize_per_tensor(values, 0.5, 0, torch.qint8)
    assert torch.equal(metrics._copy_buffer(buffer).dequantize(), values)
