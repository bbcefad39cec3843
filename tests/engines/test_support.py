"""The engine "auto" gives the parameters of the loop, for unsupported features and for those that appear later."""

from __future__ import annotations

import itertools
import math
from dataclasses import replace
from functools import partial, wraps

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import SGD, Adam, lr_scheduler
from torch.utils.checkpoint import checkpoint

from gossipsim import testing
from gossipsim.engines.fast.steps import CompiledStep
from gossipsim.engines.loop import LoopEngine
from gossipsim.nodes import NodeConfig, Nodes
from gossipsim.world import World
from tests import helpers
from tests.engines.custom_code import Apply, ClippedWeights, Late, RareDrop, add_noise, change_alias, change_view
from tests.engines.small import build_nodes, mlp, sgd

IMAGE = (1, 28, 28)
RATE = 0.0


def linear():
    return nn.Sequential(nn.Linear(5, 3))


def uncompiled():
    return mlp(Apply(torch.cos))


def convolutional(*layers):
    return nn.Sequential(nn.Conv2d(1, 4, 7, 7), nn.Conv2d(4, 4, 1, groups=2), *layers, nn.Flatten(), nn.Linear(64, 3))


def compare_with_loop(before_step=None, **options):
    """Asserts equal results after six steps. Returns the first and the last engine of "auto"."""
    auto, loop = (build_nodes(engine, **options) for engine in ("auto", "loop"))
    first = auto.engine_choice
    for step, nodes in itertools.product(range(6), (auto, loop)):
        if before_step is not None:
            before_step(nodes)
        nodes.apply(nodes.grad()) if step % 2 else nodes.descend()
        nodes.step_schedulers()
    rounding = 1e-12 if first.startswith(("fast", "closed")) else 0
    results = ([nodes.X, nodes.losses(), nodes.engine.buffers(), nodes.gradient_evals] for nodes in (auto, loop))
    torch.testing.assert_close(*results, rtol=rounding, atol=rounding)
    return first, auto.engine_choice


def wrap_method(instance, name, before):
    method = getattr(instance, name)

    @wraps(method)
    def wrapper(*args):
        before()
        return method(*args)

    setattr(instance, name, wrapper)


def halve_gradient(p):
    p.grad.mul_(0.5)


CHANGES = {
    "forward hooks": lambda model, _: model[0].register_forward_hook(lambda _, x, y: 2 * y),
    "hooks on its gradients": lambda model, _: model[0].weight.register_hook(torch.tril),
    "Linear has hooks": lambda model, _: model[0].bias.register_post_accumulate_grad_hook(halve_gradient),
    "SGD has hooks": lambda model, built: built.register_step_pre_hook(lambda *_: halve_gradient(model[0].bias)),
    "SGD.step is wrapped": lambda model, built: wrap_method(built, "step", partial(halve_gradient, model[0].bias)),
    "forward is wrapped": lambda model, _: wrap_method(model, "forward", lambda: model[0].bias.data.mul_(0.9)),
    "changes the model": lambda model, _: model.append(nn.Tanh()),
    "outside of the model": lambda _, built: built.add_param_group({"params": nn.Parameter(torch.ones(1))}),
}


@pytest.mark.slow
@pytest.mark.parametrize("model", [linear, mlp])
@pytest.mark.parametrize("reason", CHANGES)
def test_changes_by_the_optimizer_function_run_in_the_loop(model, reason):
    def optimizer(module):
        built = sgd(module)
        CHANGES[reason](module, built)
        return built

    engine, _ = compare_with_loop(model=model, optimizer=optimizer)
    assert engine.startswith("loop")
    assert reason in engine


def with_momentum(model):
    optimizer = sgd(model)
    for p in model.parameters():
        optimizer.state[p]["momentum_buffer"] = p.detach().clone()
    return optimizer


class SwitchingOptions(lr_scheduler.LRScheduler):
    def get_lr(self):
        step = self.last_epoch
        self.optimizer.param_groups[0].update(
            momentum=0.5 * (step > 0), dampening=0.3 * (step == 2), maximize=step == 3
        )
        return [0.1 if step else -0.1]


SHARED = {
    "subset": {"optimizer": lambda model: SGD([model[0].bias], lr=0.1)},
    "state": {"optimizer": with_momentum},
    "tensor rate": {"optimizer": lambda model: SGD(model.parameters(), lr=torch.tensor(0.125))},
    "options": {"schedule": SwitchingOptions},
    "lambda": {"schedule": partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: math.cos(step / 9))},
    "betas": {
        "optimizer": lambda model: Adam(model.parameters()),
        "schedule": partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=9),
    },
}


@pytest.mark.slow
@pytest.mark.parametrize(("model", "engine"), [(linear, "closed"), (mlp, "fast"), (uncompiled, "loop")])
@pytest.mark.parametrize("case", SHARED)
def test_shared_optimizers_keep_their_engine(model, engine, case):
    assert compare_with_loop(model=model, **SHARED[case])[1].startswith(engine)


class RateByNorm(lr_scheduler.LRScheduler):
    def get_lr(self):
        return [0.1 / group["params"][0].norm().item() for group in self.optimizer.param_groups]


class Normalized(SGD):
    elementwise = True  # wrongly

    def step(self, closure=None):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.1)
        super().step()


def with_initialization(model):
    nn.init.zeros_(model[0].bias)
    return sgd(model)


PER_NODE = {
    "scheduler": {"schedule": RateByNorm},
    "declaration": {"optimizer": lambda model: Normalized(model.parameters(), lr=0.1)},
    "state": {"optimizer": with_momentum, "init": "independent"},
    "initialization": {"optimizer": with_initialization, "init": "independent"},
}


@pytest.mark.slow
@pytest.mark.parametrize(("model", "engine"), [(linear, "loop"), (mlp, "fast")])
@pytest.mark.parametrize("case", PER_NODE)
def test_optimizers_that_depend_on_their_node_are_not_shared(model, engine, case):
    assert compare_with_loop(model=model, **PER_NODE[case])[0].startswith(engine)


@pytest.mark.parametrize("loop_only", [None, "nodes miss steps"])
def test_trial_rejects_a_wrong_step_kernel(loop_only, monkeypatch):
    monkeypatch.setattr(CompiledStep, "_prepare_sgd", lambda *_: [-0.1, 0, 0, 0])
    assert compare_with_loop(loop_only=loop_only)[0].startswith("fast")


class Counting(nn.Module):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return x + torch.randn_like(x) if self.calls > 4 else x


class ClippedGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x

    @staticmethod
    def backward(ctx, gradient):
        return gradient.clamp(-0.05, 0.05)


class ByBatchSize(nn.Module):
    def forward(self, x):
        return x.tanh() if len(x) > 7 else x


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layer", "engine", "reason"),
    [
        (Counting, "loop", "assigns to calls"),
        (partial(Apply, ClippedGradient.apply), "loop", "autograd function ClippedGradient"),
        (partial(ClippedWeights, 8, 8), "loop", "has no kernel"),
        (partial(Apply, change_view), "loop", ""),
        (partial(Apply, change_alias), "loop", ""),
        (partial(Apply, lambda x: x / np.sqrt(2)), "loop", ""),
        (partial(nn.ELU, inplace=True), "fast", "compiled layers"),
        (lambda: nn.Sequential(nn.ELU(inplace=True), nn.ReLU(), Apply(torch.cos)), "loop", "cos has no kernel"),
        (ByBatchSize, "loop", "depend on the batch"),
        (lambda: nn.Dropout().eval(), "fast", "compiled layers"),
        (lambda: nn.Sequential(nn.Dropout().eval(), Apply(torch.cos)), "loop", "cos has no kernel"),
    ],
)
def test_layers_select_the_engine(layer, engine, reason):
    _, choice = compare_with_loop(model=lambda: mlp(layer()))
    assert choice.startswith(engine), choice
    assert reason in choice


def loss_with_list():
    sizes = []

    def loss(output, target):
        sizes.append(len(target))
        return functional.cross_entropy(output, target) / (1 + (len(sizes) > 15))

    return loss


def loss_with_iterator():
    calls = itertools.count()
    return lambda output, target: functional.cross_entropy(output, target) / (1 + (next(calls) > 15))


class LossWithBuffer(nn.CrossEntropyLoss):
    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, output, target):
        return super().forward(output, target) / (1 + (self.calls.add_(1) > 15))


@pytest.mark.parametrize("loss", [loss_with_list, loss_with_iterator, LossWithBuffer])
def test_losses_with_state_run_in_the_loop_without_a_trial(loss):
    assert compare_with_loop(loss=loss)[0].startswith("loop: the loss")


def test_a_loss_that_changes_temporary_tensors_is_compiled(monkeypatch):
    monkeypatch.setattr("gossipsim.engines.plans.MIN_BATCH_PRODUCTS", 0)
    weights = torch.arange(3)

    def loss(output, target):
        return -(weights * torch.zeros_like(output).scatter_(1, target[:, None], 1) * output.log_softmax(1)).mean()

    assert compare_with_loop(loss=lambda: loss)[0].startswith("fast")


def test_plain_loop_is_the_reason_and_no_check_reads_the_data():
    recipe = NodeConfig(mlp, lambda model: (sgd(model), None), engine="auto", plain_loop="batches are graphs")
    nodes = Nodes(World(2), None, recipe, [torch.arange(3)] * 2, None)
    assert nodes.engine_choice == "loop: batches are graphs"


def random_dropout():
    return mlp(nn.Dropout(torch.rand(()).item() / 2))


@pytest.mark.slow
def test_each_seed_is_compiled_with_its_own_layers():
    findings = {}
    for seed in (1, 2):
        assert compare_with_loop(model=random_dropout, seed=seed, findings=findings)[0].startswith("fast")


def test_seeds_with_equal_layers_share_their_network():
    findings = {}
    first, second = (build_nodes("auto", seed=seed, findings=findings).compiled for seed in (1, 2))
    assert first is second is not None


@pytest.mark.parametrize("settings", [{}, {"clip_grad_norm": 1.0}])
def test_nodes_with_different_layers_run_in_the_loop(settings):
    engine, _ = compare_with_loop(model=random_dropout, init="independent", **settings)
    assert "the models of the nodes differ" in engine


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layer", "engine"),
    [
        (lambda: Late(lambda x: x + torch.randn_like(x)), "fast"),
        (lambda: Late(nn.Dropout(inplace=True)), "fast"),
        (lambda: Late(nn.AlphaDropout()), "fast"),
        (lambda: nn.BatchNorm2d(4).eval(), "fast"),
        (lambda: Late(lambda x: checkpoint(functional.dropout, x, use_reentrant=False)), "loop"),
        (lambda: Apply(partial(checkpoint, functional.dropout, use_reentrant=False)), "loop"),
    ],
)
def test_convolutional_networks_draw_the_numbers_of_the_loop(layer, engine):
    assert compare_with_loop(model=lambda: convolutional(layer()), shape=IMAGE)[0].startswith(engine)


class GlobalDropout(nn.Module):
    def forward(self, x):
        return functional.dropout(x, RATE, self.training)


@pytest.mark.parametrize("settings", [{}, {"clip_grad_norm": 1.0}])
def test_a_changed_global_variable_switches_to_the_loop(settings, monkeypatch):
    def raise_rate(nodes):
        monkeypatch.setitem(globals(), "RATE", 0.3 * (nodes.step > 1))

    first, last = compare_with_loop(raise_rate, model=lambda: mlp(GlobalDropout()), **settings)
    assert first.startswith("fast")
    assert last == "loop: the model reads the variable RATE, which has changed (from step 3)"


@pytest.mark.parametrize("model", [linear, mlp])
def test_a_global_hook_switches_to_the_loop(model, request):
    def register_hook(nodes):
        if nodes.step == 2 and nodes.config.engine == "auto":
            request.addfinalizer(nn.modules.module.register_module_forward_hook(lambda _, x, y: y / y.norm()).remove)

    assert compare_with_loop(register_hook, model=model)[1].endswith("(from step 3)")
    assert build_nodes("auto", model).engine_choice.startswith("loop: there are global hooks")


@pytest.mark.parametrize("change", [nn.Module.eval, lambda model: model.append(nn.Tanh()), None])
def test_a_strategy_can_change_the_model_of_a_compiled_node(change):
    def change_model(nodes):
        for node in nodes:
            if change and (nodes.step, node.id) == (2, 1):
                change(node.model)

    first, last = compare_with_loop(change_model, model=lambda: mlp(nn.Dropout()), loop_only="nodes miss steps")
    first += "; a model per node: the strategy uses single nodes"
    assert last == first + ("; autograd if the model of a node has changed" if change else "")


def pooled():
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.Tanh(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 10))


class RareCrop:
    def __call__(self, images, generator):
        return images[..., 1:] if torch.rand((), generator=generator) < 0.1 else images


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"clip_grad_norm": 1.0}])
def test_an_augmentation_can_change_the_shape(settings):
    first, last = compare_with_loop(model=pooled, shape=(1, 8, 8), augment=RareCrop(), **settings)
    assert first.startswith("fast")
    assert "the augmentation changes the shape" in last


def test_an_augmentation_can_drop_samples(monkeypatch):
    monkeypatch.setattr("gossipsim.engines.plans.MIN_BATCH_PRODUCTS", 0)
    first, last = compare_with_loop(augment=RareDrop(), loss=nn.MSELoss, seed=1)
    assert first.startswith("fast")
    assert last.startswith("loop: the augmentation")


@pytest.mark.slow
def test_a_requested_engine_fails_instead_of_switching():
    nodes = build_nodes("fast", pooled, shape=(1, 8, 8), augment=RareCrop())
    with pytest.raises(ValueError, match='"fast" does not support this run: the augmentation changes the shape'):
        list(map(Nodes.descend, [nodes] * 6))


def late_noise():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), Late(add_noise), nn.Linear(8, 10))


@pytest.mark.slow
def test_layout_and_resume_hold_across_a_switch():
    after = 1
    trainer = {"steps": 8, "batch_size": 8, "eval_every": 4, "log_every": 1}
    optimizer = helpers.spec("torch.optim.Adam", lr=0.01)
    config = helpers.config(helpers.DIGITS, f"{__name__}.late_noise", optimizer, nodes=4, trainer=trainer)
    testing.layout(config, (1, 2))
    assert testing.resume(config, after, hosted=((1, "auto"), (5, "auto"), (1, "auto"))) == after


def test_nodes_use_the_engine_that_they_are_given():
    class Ascending(LoopEngine):
        def compute_gradients(self, rows, at, G, keep_losses):
            super().compute_gradients(rows, at, G, keep_losses)
            G.neg_()

    selected = build_nodes("loop")
    shards = [selected.batches.shard(k) for k in range(4)]
    train = selected.engine._context.train.as_tensors()
    given = Nodes(World(4), selected.task, replace(selected.config, engine="auto"), shards, train, engine=Ascending)
    assert torch.equal(given.grad(), -selected.grad())
    assert given.engine_choice == "loop: given"
