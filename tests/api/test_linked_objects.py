"""Objects that refer to each other still do so in a run, and every run starts from their first state."""

import copy
import types
from operator import attrgetter

import pytest
import torch
from torch import nn

import gossipsim as gs
from tests.api.small import X, Y, net, train, warnings_of

STEPS = 3


def penalize(output, target, weight):
    return nn.functional.cross_entropy(output, target) + weight * output.square().mean()


class Distillation:
    def __init__(self, model):
        self.teacher = copy.deepcopy(model).requires_grad_(False)

    def on_step(self, run):
        self.teacher.load_state_dict(run.mean_model().state_dict())

    def step(self, model, batch):
        output = model(batch[0])
        return nn.functional.cross_entropy(output, batch[1]) + (output - 0.5 * self.teacher(batch[0])).square().mean()


class Penalty(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = 0.0

    def forward(self, output, target):
        return penalize(output, target, self.weight)


class Raise:
    def __init__(self, holder):
        self.holder = holder

    def on_step(self, _):
        self.holder.weight += 0.3


class Scale(nn.Module):
    def __init__(self, settings):
        super().__init__()
        self.settings = settings

    def forward(self, x):
        return (1 + self.settings.weight) * x


class Hook:
    def __init__(self, function):
        self.on_step = function


def method_of_the_callback():
    model = net()
    method = Distillation(model)
    return model, {"training_step": method.step, "callbacks": [method]}


def settings_of_the_model():
    settings = types.SimpleNamespace(weight=0.0)
    return net(Scale(settings)), {"callbacks": [Raise(settings)]}


def teacher_of_two_functions():
    model = net()
    method = Distillation(model)
    return model, {
        "training_step": lambda model, batch: Distillation.step(method, model, batch) + 0,
        "callbacks": [Hook(lambda run: method.teacher.load_state_dict(run.mean_model().state_dict()))],
    }


def assigned_variable():
    weight = 0.0

    def raise_weight(_):
        nonlocal weight
        weight += 0.3

    return net(), {"loss": lambda *pair: penalize(*pair, weight), "callbacks": [Hook(raise_weight)]}


def build(script):
    torch.manual_seed(0)
    return script()


def train_plainly(model, arguments):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    loss = arguments.get("loss", nn.functional.cross_entropy)
    step = arguments.get("training_step", lambda model, batch: loss(model(batch[0]), batch[1]))
    for _ in range(STEPS):
        optimizer.zero_grad()
        step(model, (X, Y)).backward()
        optimizer.step()
        arguments["callbacks"][0].on_step(types.SimpleNamespace(mean_model=lambda: model))
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "processes"),
    [(method_of_the_callback, 2), (settings_of_the_model, 1), (teacher_of_two_functions, 1), (assigned_variable, 2)],
)
def test_each_seed_equals_the_plain_loop(script, processes):
    model, arguments = build(script)
    data = gs.per_node([(X, Y)] * 2)
    settings = {"steps": STEPS, "batch_size": None, "seeds": [0, 1], "processes": processes, "on_error": "raise"}
    runs = gs.train(model, data, **settings, **arguments).runs
    expected = train_plainly(*build(script))
    for run in runs:
        torch.testing.assert_close(torch.as_tensor(run.parameters()[0]), expected)
        assert "a callback refers" not in warnings_of(run)


@pytest.mark.slow
def test_passed_objects_are_unchanged_and_logs_are_kept():
    loss, weights = Penalty(), []
    callbacks = [Raise(loss), lambda _: weights.append(loss.weight)]
    first = train(loss=loss, callbacks=callbacks, batch_size=None)
    assert weights == pytest.approx([0, 0.3, 0.6, 0.9])
    assert loss.weight == 0
    weights.clear()
    assert train(loss=loss, callbacks=callbacks, batch_size=None, resume=True).directory == first.directory


@pytest.mark.slow
def test_metric_sees_the_callback():
    callback = Raise(types.SimpleNamespace(weight=0.0))
    metrics = {"weight": lambda *_: callback.holder.weight}
    run = train(test=(X, Y), metrics=metrics, callbacks=[callback], batch_size=None, engine="loop")
    assert run.last["test_weight"] == pytest.approx(0.9)


@pytest.mark.slow
def test_equal_object_does_not_take_the_place_of_a_linked_one():
    loss = Penalty()
    arguments = {"test": (X, Y), "metrics": {"plain": Penalty()}, "batch_size": None}
    run = train(loss=loss, callbacks=[Raise(loss)], **arguments)
    output = run.model()(X)
    assert run.last["test_loss"] == pytest.approx(penalize(output, Y, 0.9).item(), rel=1e-5)
    assert run.last["test_plain"] == pytest.approx(penalize(output, Y, 0).item(), rel=1e-5)


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("passes", torch.zeros(()))

    def forward(self, x):
        self.passes.add_(int(self.training))
        return x


class Recording(nn.Module):
    def forward(self, x):
        self.last = x.detach()
        return x


class Layers(nn.Sequential):
    """Training changes only the layers from `norm` on."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", X.mean(0))
        self.frozen = nn.Linear(X.shape[1], 4).requires_grad_(False)
        self.dropout = nn.Dropout(0.0)
        self.norm = nn.BatchNorm1d(4, affine=False)
        self.counting = Counting()
        self.recording = Recording()
        self.head = nn.Linear(4, int(Y.max()) + 1)

    def forward(self, x):
        return super().forward(x - self.center)


class Holder:
    def __init__(self, part, use):
        self.part = part
        self.use = use

    def metrics(self, run):
        return {"value": self.use(self.part)}


def test_callbacks_read_the_constants_of_the_model():
    model = Layers()
    center = model.center
    callbacks = [
        lambda run: {"logit": run.mean_model()(center[None])[0, 0].item()},
        Holder(model.frozen, lambda layer: layer.eval()(X).sum().item()),
    ]
    run = train(model, callbacks=callbacks, engine="loop")
    assert run.last["logit"] == pytest.approx(run.model().eval()(center[None])[0, 0].item())
    assert run.last["value"] == pytest.approx(run.model().frozen(X).sum().item())
    assert model.frozen.training


@pytest.mark.parametrize("name", ["head", "head.bias", "norm", "norm.running_mean", "recording"])
def test_callback_that_holds_a_trained_part_is_refused(name):
    model = Layers()
    with pytest.raises(gs.ConfigError, match=rf"refers to the model that was passed \(model.{name}\)"):
        train(model, callbacks=[Holder(attrgetter(name)(model), id)], engine="loop")


@pytest.mark.parametrize(
    ("name", "use", "verb"),
    [
        ("counting.passes", float, "refers to"),
        ("center", lambda center: center.data.zero_().numel(), "changes"),
        ("dropout", lambda layer: setattr(layer, "p", 0.5), "changes"),
        ("dropout", lambda layer: layer.register_forward_hook(print).id, "changes"),
        ("frozen", lambda layer: layer.requires_grad_(True).in_features, "changes"),
    ],
)
def test_run_fails_if_a_constant_and_its_copies_diverge(name, use, verb):
    model = Layers()
    with pytest.raises(ValueError, match=rf"a callback {verb} the model that was passed \(model.{name}\)"):
        train(model, callbacks=[Holder(attrgetter(name)(model), use)], engine="loop", on_error="raise")


def test_callback_that_refers_to_the_model_is_refused_and_both_remedies_work():
    model = net()
    with pytest.raises(
        gs.ConfigError, match=r"refers to the model that was passed \(model\).*run\.mean_model\(\).*copy\.deepcopy"
    ):
        train(model, callbacks=[lambda _: {"norm": model[0].weight.norm().item()}], engine="loop")
    initial = copy.deepcopy(model)

    def measure(run):
        return {"moved": (run.mean_model()[0].weight - initial[0].weight).norm().item()}

    run = train(model, callbacks=[measure], engine="loop")
    assert run.last["moved"] == pytest.approx((run.model()[0].weight - model[0].weight).norm().item())
    assert run.last["moved"] > 0


def test_callback_of_minimize_may_refer_to_the_start():
    x0 = torch.ones(2)
    callbacks = [lambda run: {"moved": (run.parameters()[0] - x0).norm().item()}]
    (run,) = gs.minimize(lambda x: x.square().sum(), x0, nodes=1, lr=0.5, steps=1, callbacks=callbacks).runs
    assert run.last["moved"] == pytest.approx(2**0.5)
