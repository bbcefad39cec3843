"""Models, optimizers, schedulers and losses act on each node as they do in a plain loop."""

import copy
import gc
import pickle
import weakref
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.jit._script import script  # public until torch 2.15, whose users still pass such models
from torch.jit._trace import trace
from torch.nn import functional
from torch.nn.utils import prune
from torch.optim import SGD, lr_scheduler
from torch.utils.checkpoint import checkpoint

import gossipsim as gs
from gossipsim.experiments.builder.inspection import set_training_mode
from gossipsim.optim.constraints import L2
from tests.api.small import X, Y, assert_equals_loop, cross_entropy, net, train, warnings_of


class Whitened(torch.optim.Optimizer):
    """Collects the inputs of a layer with a hook, as K-FAC does."""

    def __init__(self, model):
        super().__init__(model.parameters(), {})
        self.layer = model[-1]
        self.layer.register_forward_pre_hook(self.remember)

    def remember(self, layer, inputs):
        self.scale = inputs[0].detach().square().mean(0)

    @torch.no_grad()
    def step(self):
        self.layer.weight -= 0.1 * self.layer.weight.grad / self.scale


def freezing(model):
    model[0].requires_grad_(False)
    return SGD(model[-1].parameters(), lr=0.1)


def used_adam(model):
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    cross_entropy(model, (X, Y)).backward()
    optimizer.step()
    return optimizer


def pruned(model):
    prune.l1_unstructured(model[0], "weight", 0.5)
    return SGD(model.parameters(), lr=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("create", [used_adam, pruned])
def test_optimizer_object_is_copied_with_its_model(create):
    optimizer = create(model := net())
    run = train(model, optimizer=optimizer, batch_size=None)
    assert_equals_loop(run, model, optimizer)


@pytest.mark.slow
@pytest.mark.parametrize("create", [Whitened, freezing])
def test_optimizer_factory_may_change_the_model(create):
    run = train(model := net(), optimizer=create)
    assert_equals_loop(run, model, create(model))


@pytest.mark.slow
def test_optimizer_and_scheduler_of_another_model_provide_their_settings():
    def create(model):
        optimizer = SGD(model.parameters(), lr=0.5, momentum=0.5)
        return optimizer, lr_scheduler.LinearLR(optimizer, 0.1, total_iters=2)

    run = train(model := net(), schedule=create(net())[1])
    optimizer, scheduler = create(model)
    assert_equals_loop(run, model, optimizer, scheduler=scheduler)


@pytest.mark.slow
def test_training_step_sees_the_hooks_and_the_scheduler_of_its_node():
    class Features:
        def hook(self, layer, inputs, output):
            self.last = output

    model, features = net(), Features()
    model[0].register_forward_hook(features.hook)
    scheduler = lr_scheduler.StepLR(optimizer := SGD(model.parameters(), lr=0.1), 2)

    def step(own, batch):
        return cross_entropy(own, batch) + scheduler.last_epoch * features.last.square().mean()

    run = train(model, training_step=step, optimizer=optimizer, schedule=scheduler)
    assert_equals_loop(run, model, optimizer, step, scheduler=scheduler)


@pytest.mark.slow
def test_nodes_do_not_share_a_global_backbone():
    model = net()
    before = copy.deepcopy(model.state_dict())
    runs = [train(form, nodes=4) for form in (model, lambda: nn.Sequential(*model))]
    assert np.array_equal(runs[0].parameters(), runs[1].parameters())
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.slow
def test_penalty_counts_once_with_accumulation():
    model = net()

    def loss(output, target):
        return functional.cross_entropy(output, target) + model[0].weight.square().sum()

    run = train(model, loss=loss, overrides={"trainer.params.accumulate": 3})
    assert model[0].weight.grad is None
    assert_equals_loop(run, model, step=lambda own, batch: loss(own(X), Y))


@pytest.mark.slow
def test_training_step_may_differentiate_by_the_inputs():
    def step(model, x):
        (slope,) = torch.autograd.grad(model(x := x.clone().requires_grad_()).sum(), x, create_graph=True)
        return (slope - 1).square().mean()

    assert_equals_loop(train(model := net(), X, training_step=step), model, step=step, batches=[X])


@pytest.mark.slow
def test_gradient_tracking_trains_reentrant_checkpoints():
    class Saving(nn.Sequential):
        def forward(self, x):
            return checkpoint(self[2], self[0](x).tanh(), use_reentrant=torch.is_grad_enabled())

    model = net()
    runs = [train(form, nodes=3, strategy=gs.strategies.GradientTracking) for form in (model, Saving(*model))]
    np.testing.assert_allclose(runs[0].parameters(), runs[1].parameters(), atol=1e-6)


@pytest.mark.slow
def test_sparse_buffer_is_a_constant():
    class Smoothing(nn.Linear):
        def forward(self, vertices):
            return torch.sparse.mm(self.adjacency, super().forward(X))[vertices]

    model, data = Smoothing(5, 3), (torch.arange(24), Y)
    model.register_buffer("adjacency", torch.eye(24).roll(1, 0).to_sparse())
    assert_equals_loop(train(model, data, nodes=2, topology="complete"), model, batches=[data])


@pytest.mark.slow
def test_mean_model_has_the_mean_statistics_with_one_node_per_process():
    run = train(net(nn.BatchNorm1d(4)), test=(X, Y), nodes=2, processes=2)
    assert run.last["test_loss"] == pytest.approx(cross_entropy(run.model(), (X, Y)).item())


class Annealed(nn.Linear):
    """Changes its weights and an attribute in the forward pass, also in evaluations."""

    temperature = 1.0

    def forward(self, x):
        self.weight.data = self.weight.data.clamp(-0.2, 0.2)
        self.bias.data.clamp_(-0.01, 0.01)
        if self.training:
            self.temperature *= 0.8
        return super().forward(x) / self.temperature


class HeavyBall(SGD):
    """Replaces the data of its parameters, and keeps the old one."""

    def step(self):
        for p in self.param_groups[0]["params"]:
            previous, self.state[p]["previous"] = self.state[p].get("previous", p.data), p.data
            p.data = p.data - 0.1 * p.grad + 0.5 * (p.data - previous)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [gs.strategies.LocalThenGossip, gs.strategies.GradientTracking])
def test_forward_and_step_may_replace_weights_and_attributes(strategy):
    run = train(model := Annealed(5, 3), optimizer=HeavyBall, strategy=strategy)
    assert run.model().temperature == pytest.approx(0.8**3)
    assert_equals_loop(run, model, HeavyBall(model.parameters()))
    assert run.last["train_loss"] == pytest.approx(cross_entropy(model.eval(), (X, Y)).item())


@pytest.mark.slow
def test_unfreezing_during_a_run_fails_it():
    def step(model, batch):
        return cross_entropy(model.requires_grad_(True), batch)

    (run,) = gs.train(net(nn.Linear(4, 4).requires_grad_(False)), (X, Y), training_step=step, nodes=1).runs
    assert "unfrozen during the run" in run.error["message"]


@pytest.mark.slow
def test_sparse_adam_with_gradient_tracking():
    model, data = nn.Embedding(24, 3, sparse=True), (torch.arange(24), Y)
    optimizer = torch.optim.SparseAdam(list(model.parameters()), lr=0.1)
    run = train(model, data, optimizer=optimizer, strategy=gs.strategies.GradientTracking)
    assert_equals_loop(run, model, optimizer, batches=[data])


class Pretrained(nn.Sequential):
    from_pretrained = None


def loaded(kind=nn.Sequential):
    return kind(nn.Linear(5, 5), nn.Dropout()).eval()


@pytest.mark.parametrize(
    ("model", "drops"),
    [
        (loaded(), True),
        (loaded().append(nn.Linear(5, 3)), True),
        (loaded().requires_grad_(False).append(nn.Linear(5, 3)), False),
        (gs.models.LoRA(loaded()), True),
        (nn.Sequential(loaded(), nn.Linear(5, 3)), False),
        (nn.Sequential(loaded(Pretrained), nn.Linear(5, 3)), True),
        (nn.Sequential(loaded(Pretrained).requires_grad_(False), nn.Linear(5, 3)), False),
    ],
)
def test_training_mode_spares_the_layers_that_the_user_has_excluded(model, drops):
    set_training_mode(model)
    assert [layer.training for layer in model.modules() if isinstance(layer, nn.Dropout)] == [drops]


def sign_loss(output, target):
    return functional.binary_cross_entropy_with_logits(output[:, 0], target.float())


def contrastive(output, target):
    return (torch.cdist(output, output) * (2.0 * (target[:, None] == target) - 1)).mean()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.float32])
def test_accuracy_of_one_logit_is_that_of_its_sign(dtype):
    data = X, (Y > 0).to(dtype)
    run = train(nn.Linear(5, 1), data, test=data, loss=sign_loss)
    assert run.last["test_accuracy"] == ((run.model()(X)[:, 0] > 0) == (Y > 0)).double().mean()
    assert "test_rmse" not in run.last


@pytest.mark.slow
def test_embeddings_have_no_accuracy():
    assert "test_accuracy" not in train(test=(X, Y), loss=contrastive).last


@pytest.mark.slow
def test_loss_gets_the_whole_output_or_else_its_logits():
    class Two(nn.Linear):
        def forward(self, x):
            return {"logits": super().forward(x), "norm": self.weight.norm()}

    def loss(output, target):
        return functional.cross_entropy(output["logits"], target) + output["norm"]

    model = Two(5, 3)
    whole, logits = train(model, loss=loss), train(model, loss=functional.cross_entropy)
    assert_equals_loop(whole, copy.deepcopy(model), step=lambda own, _: loss(own(X), Y))
    assert_equals_loop(logits, model, step=lambda own, _: functional.cross_entropy(own(X)["logits"], Y))


def mae(output, target):
    return (output - target).abs().mean()


@pytest.mark.slow
def test_metric_does_not_broadcast_a_column_against_a_vector():
    run = train(nn.Linear(5, 1), (X, X[:, 0]), test=(X, X[:, 0]), metrics={"mae": mae})
    assert run.last["test_mae"] == pytest.approx(mae(run.model()(X)[:, 0], X[:, 0]).item())


MODEL, OTHER = net(), net()
GROUPS = [{"params": list(MODEL[0].parameters()), "lr": 0.3}, {"params": list(MODEL[2].parameters())}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            {"optimizer": SGD(OTHER[2].parameters(), lr=0.1)},
            "^optimizer: SGD has only some parameters of another model",
        ),
        ({"optimizer": SGD(GROUPS, lr=0.1)}, "parameter groups, hooks or attributes that cannot be transferred"),
        ({"model": MODEL, "optimizer": SGD(GROUPS, lr=0.1), "lr": 0.2}, "lr differs between the parameter groups"),
        ({"model": MODEL, "optimizer": SGD([*MODEL.parameters(), OTHER[0].bias])}, "not part of the node's model"),
        ({"optimizer": lambda _: SGD(OTHER.parameters())}, "A function must use its argument"),
        ({"optimizer": SGD, "schedule": lr_scheduler.StepLR(SGD(GROUPS), 1)}, "created for another optimizer"),
        ({"schedule": lambda _: lr_scheduler.StepLR(SGD(GROUPS), 1)}, "^schedule: .*belongs to another optimizer"),
        ({"schedule_every": "step"}, "no effect without a schedule"),
        ({"loss": lambda output, _: output.sum() + OTHER[0].bias.sum()}, "^loss: .*parameters of another Sequential"),
        ({"loss": nn.CrossEntropyLoss(reduction="none")}, "^loss: expected the loss as a tensor with one number"),
        ({"model": nn.Linear(5, 1), "data": (X, X[:, 0]), "loss": mae}, r"^loss: .*\(\d, 1\) for targets \(\d,\)"),
        ({"training_step": lambda _, batch: cross_entropy(OTHER, batch)}, "does not depend on the parameters"),
        ({"training_step": lambda *args: cross_entropy(*args).item()}, "^training_step: .*got a float"),
        ({"training_step": cross_entropy, "loss": mae}, "^loss.* no effect with training_step"),
        ({"training_step": cross_entropy, "label_smoothing": 0.1}, "label_smoothing does not reach the loss"),
    ],
)
def test_objects_that_cannot_act_on_nodes_are_refused(arguments, message):
    with pytest.raises(gs.ConfigError, match=message):
        train(**arguments)


@pytest.mark.slow
def test_warnings_depend_on_the_optimizer_that_is_built():
    skewed = {"nodes": 3, "partition": gs.data.Sorted, "optimizer": lambda p: gs.optim.FrankWolfe(p, L2(5.0))}
    assert "wrong point" in warnings_of(train(**skewed, strategy="LocalThenGossip"))
    assert not warnings_of(train(**skewed, strategy=gs.strategies.DeFW))


@pytest.mark.slow
def test_class_of_a_script_takes_params():
    class Mine(SGD):
        pass

    for form in ({"class": Mine, "params": {"lr": 0.3}}, partial(Mine, lr=0.3)):
        assert_equals_loop(train(model := net(), optimizer=form), model, SGD(model.parameters(), lr=0.3))


@pytest.mark.slow
def test_objects_live_as_long_as_the_results():
    model, data = net(), torch.utils.data.TensorDataset(X, Y)
    run, references = train(model, data), [weakref.ref(model), weakref.ref(data)]
    del model, data
    gc.collect()
    assert b"gossipsim" not in pickle.dumps(run.model())
    del run
    gc.collect()
    assert [reference() for reference in references] == [None, None]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit", "ignore:.*cannot be identified")
@pytest.mark.parametrize("convert", [script, lambda model: trace(model, X)], ids=["script", "trace"])
def test_torchscript_model_equals_the_plain_loop(convert):
    model = net()
    run = train(convert(copy.deepcopy(model)), gs.per_node([(X, Y)] * 4), nodes=4, batch_size=None)
    assert_equals_loop(run, model)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit", "ignore:.*cannot be identified")
def test_torchscript_layer_with_buffers_has_the_recorded_loss():
    model = torch.nn.Sequential(script(torch.nn.BatchNorm1d(X.shape[1])), net())
    run = train(model, (X, Y), test=(X, Y), nodes=2, batch_size=None)
    assert run.last["test_loss"] == pytest.approx(cross_entropy(run.model().eval(), (X, Y)).item())


@pytest.mark.slow
def test_data_can_come_from_a_function_or_a_partial():
    model = net()
    run = train(model, lambda: (X, Y), test=partial(torch.utils.data.TensorDataset, X, Y), batch_size=None)
    assert_equals_loop(run, model)
    assert run.last["test_loss"] == pytest.approx(cross_entropy(model, (X, Y)).item())


def test_function_of_the_node_as_data_names_per_node():
    with pytest.raises(gs.ConfigError, match=r"train cannot be called without arguments .* gossipsim\.per_node"):
        train(net, lambda node: (X, Y))


@pytest.mark.slow
def test_loss_and_metrics_can_be_classes_or_partials_of_them():
    run = train(
        test=(X, Y), loss=partial(nn.CrossEntropyLoss, label_smoothing=0.5), metrics={"ce": nn.CrossEntropyLoss}
    )
    output = run.model()(X)
    expected = [functional.cross_entropy(output, Y, label_smoothing=weight).item() for weight in (0.5, 0)]
    assert [run.last["test_loss"], run.last["test_ce"]] == pytest.approx(expected)


@pytest.mark.slow
def test_partition_can_be_a_partial_with_positional_arguments():
    partitions = partial(gs.data.Dirichlet, 0.5, min_samples=1), gs.data.Dirichlet(0.5, min_samples=1)
    first, second = (train(nodes=3, partition=partition).parameters() for partition in partitions)
    np.testing.assert_array_equal(first, second)


@pytest.mark.slow
def test_arguments_without_effect_warn():
    metrics = {"mean": lambda output, target: output.mean()}
    with pytest.warns(gs.ExperimentWarning) as caught:
        train(steps=2, metrics=metrics, nodes=2, strategy=gs.strategies.AllReduce, mixing=np.full((2, 2), 0.5))
    expected = (
        "epochs has no effect, because steps",
        "metrics: they are computed on held-out",
        "mixing: has no effect",
    )
    assert [any(str(warning.message).startswith(start) for warning in caught) for start in expected] == [True] * 3
