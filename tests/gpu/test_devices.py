"""The user's models, teachers, weights and functions on either device, and reproducible attention."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import gossipsim as gs
from gossipsim.world.gpus import deterministic_mode
from tests import warm
from tests.api import small
from tests.gpu import pretended
from tests.gpu.runs import moving_step, no_report  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_report")

WEIGHTS = torch.tensor([1.0, 2.0, 3.0])
TEACHER = STUDENT = None


class NamesItsDevice(nn.Sequential):
    def forward(self, x):
        return super().forward(x.to("cuda"))


def following_loss(output, target):
    return functional.cross_entropy(output, target, torch.ones(3, device=output.device))


ORDINARY_CALLS = {
    "forward that names its device": lambda model: {"model": NamesItsDevice(*model)},
    "loss that follows the output": lambda model: {"model": model, "loss": following_loss},
}


@pytest.mark.slow
@pytest.mark.parametrize("call", ORDINARY_CALLS)
def test_ordinary_call_equals_plain_pytorch(gpu, call):
    model = small.net()
    run = small.train(**ORDINARY_CALLS[call](copy.deepcopy(model)), batch_size=None, device="cuda")
    small.assert_equals_loop(run, model)


def distill(model, batch, teacher):
    loss = small.cross_entropy(model, batch)
    return loss + functional.mse_loss(model(batch[0]), teacher(batch[0])) if model.training else loss


def global_step(model, batch):
    return distill(model, batch, TEACHER) + STUDENT[0].weight.square().sum()


def build_code(kind, model, monkeypatch):
    """The arguments of a call, and a tensor in them."""
    weights = WEIGHTS
    torch.manual_seed(1)
    teacher = nn.Linear(5, 3).requires_grad_(False)
    monkeypatch.setitem(globals(), "TEACHER", teacher)
    monkeypatch.setitem(globals(), "STUDENT", model)
    return {
        "weights in a module": ({"loss": nn.CrossEntropyLoss(weights)}, weights),
        "weights in a closure": ({"loss": lambda output, y: functional.cross_entropy(output, y, weights)}, weights),
        "teacher in a global": ({"training_step": global_step}, teacher.weight),
    }[kind]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["weights in a module", "weights in a closure", "teacher in a global"])
def test_tensors_of_the_loss_follow_the_run(gpu, kind, monkeypatch):
    model = small.net()
    arguments, tensor = build_code(kind, model, monkeypatch)
    run = small.train(model, **arguments, batch_size=None, device="cuda")
    assert tensor.device.type == "cpu"
    plain, _ = build_code(kind, model, monkeypatch)
    step = plain.get("training_step", lambda net, batch: plain["loss"](net(batch[0]), batch[1]))
    small.assert_equals_loop(run, model, step=step)


@pytest.mark.slow
def test_tensors_that_work_on_the_cpu_stay_there(gpu):
    def loss(output, target):
        return (functional.cross_entropy(output, target, reduction="none").cpu() * WEIGHTS[target.cpu()]).mean()

    model = small.net()
    run = small.train(model, loss=loss, batch_size=None, device="cuda")
    small.assert_equals_loop(run, model, step=lambda net, batch: loss(net(batch[0]), batch[1]))


@pytest.mark.slow
def test_errors_about_devices_name_the_remedy(gpu):
    with pytest.raises(gs.ConfigError, match="set `device` to the one that your code uses"):
        small.train(training_step=moving_step)
    arguments = {"loss": lambda output, y: functional.cross_entropy(output, y, torch.ones(3)), "device": "cuda"}
    (run,) = gs.train(small.net, (small.X, small.Y), nodes=1, steps=1, **arguments).runs
    assert ".to(x.device)" in run.error["message"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "start", "place", "device"),
    [
        ("closure", "cpu", "cpu", "cuda"),
        ("closure", "cpu", "cuda", "cuda"),
        ("data", "cuda", "cuda", "cpu"),
        ("box", "cuda", "cpu", "cuda"),
    ],
)
def test_tensors_of_minimize_follow_the_run(gpu, form, start, place, device):
    target = torch.tensor([1.0, -2.0]).to(place)
    arguments = {"functions": lambda x: (x - target).square().sum(), "metrics": {"overlap": lambda x: x @ target}}
    arguments |= {
        "closure": {"optimum": target},
        "data": {"functions": lambda x, rows: (x - rows).square().sum(1), "data": [target.expand(2, 2)]},
        "box": {"constraint": gs.optim.constraints.Box(-target.abs(), target.abs()), "strategy": "LocalThenGossip"},
    }[form]
    (run,) = gs.minimize(x0=torch.zeros(2).to(start), nodes=1, steps=2, lr=0.25, device=device, **arguments).runs
    assert run.status == "complete", run.error
    np.testing.assert_allclose(run.parameters().ravel(), [0.75, -1.5])  # each step halves the distance
    assert run.last["overlap"] == pytest.approx(3.75)
    assert target.device.type == place


class Attention(nn.Module):
    """Has attention between two operations whose gradients have no deterministic kernel."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Linear(1, 8)
        self.attend = nn.MultiheadAttention(8, 2, batch_first=True)

    def forward(self, x):
        tokens = functional.adaptive_avg_pool2d(self.embed(x[..., None]), (3, 8))
        mixed, _ = self.attend(tokens, tokens, tokens, need_weights=False)
        return functional.adaptive_avg_pool2d(mixed, (1, 3))[:, 0]


@pytest.mark.slow
def test_attention_is_deterministic_and_other_operations_only_warn():
    model = Attention()
    with pretended.gpus(1) as driver:
        driver.use()  # the run stays in this process
        run = small.train(model, batch_size=None, device="cuda")
        assert driver.attention == [True] * 3
        assert not torch.are_deterministic_algorithms_enabled()
        copy.deepcopy(model).cuda()(small.X.cuda()).sum().backward()
        assert driver.attention[3:] == [False]
    small.assert_equals_loop(run, model)


def test_attention_repeats_its_gradients(gpu):
    tokens = torch.randn(2, 2, 256, 8).cuda().requires_grad_()
    with deterministic_mode(torch.device("cuda")):
        outputs = (functional.scaled_dot_product_attention(tokens, tokens, tokens, is_causal=True) for _ in range(3))
        first, *others = (torch.autograd.grad(output.square().sum(), tokens)[0] for output in outputs)
        assert torch.is_deterministic_algorithms_warn_only_enabled()
    assert all(torch.equal(first, other) for other in others)
    assert all(gpu.attention)


@pytest.mark.slow
def test_attention_has_its_own_gradient_during_and_after_a_run_even_if_compiled():
    def differentiate(attend):
        return torch.autograd.grad(attend(tokens, tokens, tokens).square().sum(), tokens)[0]

    def compare():
        compiled = torch.compile(lambda *inputs: attention(*inputs), backend="aot_eager")  # noqa: PLW0108
        expected = differentiate(attention)
        with deterministic_mode(torch.device("cuda")):
            assert torch.equal(differentiate(attention), expected)
            torch.testing.assert_close(differentiate(compiled), expected)
        torch.testing.assert_close(differentiate(compiled), expected)

    tokens = torch.randn(2, 2, 5, 8, requires_grad=True)
    attention = functional.scaled_dot_product_attention
    warm.elsewhere(compare)  # after compiling, a backward pass would make later forks of this process fail
