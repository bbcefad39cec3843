"""Optimizers and models as people write them: experts, closures, schedulers, initializations and tied weights."""

import copy
import warnings
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import gossipsim as gs
from gossipsim.experiments.builder.model_factory import build_node_optimizer
from gossipsim.experiments.builder.optimizer_trials import OptimizerTraits, try_optimizer
from gossipsim.experiments.builder.schedules import warn_replaced_rate
from gossipsim.spec.build import normalize_spec
from gossipsim.spec.objects.aliasing import describe_aliasing
from tests.api.small import X, Y, assert_equals_loop, cross_entropy, net, train, warnings_of


def build_mixtral():
    from transformers import MixtralConfig, MixtralForCausalLM

    sizes = {"vocab_size": 20, "hidden_size": 16, "intermediate_size": 12, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "num_local_experts": 3}
    torch.manual_seed(0)
    return MixtralForCausalLM(MixtralConfig(**sizes, **heads, experts_implementation="eager")).double()


def predict_tokens(model, batch):
    # The rows of a router's gradient sum to zero. Without a penalty, its polar factor would magnify rounding errors.
    penalty = 0.01 * model.model.layers[0].mlp.gate.weight.square().sum()
    return nn.functional.cross_entropy(model(batch[0]).logits.flatten(0, 1), batch[1].flatten()) + penalty


def polar(matrices):
    U, values, Vh = torch.linalg.svd(matrices, full_matrices=False)
    return (U * (values > 1e-13 * values[..., :1]).unsqueeze(-2)) @ Vh


@torch.no_grad()
def step_scion(model, momenta):
    for name, p in model.named_parameters():
        d = momenta[p].lerp_(p.grad, 0.1)
        if p.ndim == 1:
            vertex = 50 * d / d.square().mean().sqrt()
        elif "embed" in name:
            vertex = 50 * p.shape[1] ** 0.5 * nn.functional.normalize(d, dim=1, eps=1e-300)
        elif "lm_head" in name:
            vertex = 3000 * d.sign() / p.shape[1]
        else:
            vertex = 50 * (p.shape[-2] / p.shape[-1]) ** 0.5 * polar(d)
        p.lerp_(-vertex, 2**-12)


@pytest.mark.slow
def test_mixtral_equals_a_loop_over_experts():
    model = build_mixtral()
    tokens = torch.randint(20, (16, 9), generator=torch.Generator().manual_seed(0))
    data = tokens[:, :-1].clone(), tokens[:, 1:].clone()
    optimizer = partial(gs.optim.Scion, method="svd", lr=2**-12)
    step = partial(step_scion, model, {p: torch.zeros_like(p) for p in model.parameters()})
    run = train(model, data, optimizer=optimizer, training_step=predict_tokens, batch_size=None, eval_every=None)
    assert "taken for" not in warnings_of(run)
    trained = run.model()
    for _ in range(3):
        model.zero_grad()
        predict_tokens(model, data).backward()
        step()
    assert any(p.ndim == 3 for p in model.parameters())
    # Mixtral computes its norms and its routing in float32, where the order of the samples shows.
    torch.testing.assert_close(trained.state_dict(), model.state_dict(), rtol=0, atol=1e-5)


class Heads(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(2, 4, 4))

    def forward(self, x):
        return torch.einsum("bi,hoi->bo", x, self.weight)


@pytest.mark.slow
def test_unknown_module_gets_one_warning():
    with pytest.warns(gs.ExperimentWarning, match="1.weight of shape .2, 4, 4. is taken for a convolution") as caught:
        train(net(Heads()), optimizer="Muon", nodes=2, epochs=1, engine="loop")
    assert len(caught) == 1


class Sharpness(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        if closure is None:
            raise RuntimeError("requires a closure")
        parameters = self.param_groups[0]["params"]
        shifts = [0.5 * p.grad for p in parameters]
        torch._foreach_add_(parameters, shifts)
        with torch.enable_grad():
            closure()
        torch._foreach_sub_(parameters, shifts)
        super().step()


class Ordinary(torch.optim.SGD):
    pass


class Broken(torch.optim.SGD):
    def step(self, closure=None):
        raise RuntimeError("fails either way")


def draw_weights(model):
    nn.init.orthogonal_(model[0].weight)
    return torch.optim.SGD(model.parameters(), lr=0.1)


def draw_something_else(model):
    return Ordinary(model.parameters(), lr=float(torch.rand(())))


@pytest.mark.parametrize(
    ("build", "traits"),
    [
        (lambda model: Broken(model.parameters()), OptimizerTraits()),
        (draw_weights, OptimizerTraits(draws_weights=True)),
        (draw_something_else, OptimizerTraits()),
    ],
)
def test_trials_find_traits(build, traits):
    assert try_optimizer(partial(copy.deepcopy, net()), build) == traits


@pytest.mark.slow
def test_optional_closure_is_passed_if_needed():
    model = net()
    trained = train(model, optimizer=partial(Sharpness, lr=0.1)).model()
    optimizer = Sharpness(model.parameters(), lr=0.1)

    def closure():
        optimizer.zero_grad()
        cross_entropy(model, (X, Y)).backward()

    for _ in range(3):
        closure()
        optimizer.step(closure)
    torch.testing.assert_close(trained.state_dict(), model.state_dict())


@pytest.mark.slow
def test_failed_step_without_a_closure_is_undone():
    class Decaying(Sharpness):
        def step(self, closure=None):
            self.param_groups[0]["lr"] /= 2
            self.param_groups[0]["params"][0].data.mul_(0.9)
            super().step(closure)

    class Declared(Decaying):
        needs_closure = True

    model = net()
    hidden, declared = (train(model, optimizer=partial(cls, lr=0.1)) for cls in (Decaying, Declared))
    assert hidden.summary["params_sha256"] == declared.summary["params_sha256"]


@pytest.mark.slow
def test_repeated_step_hides_no_other_error():
    calls = []

    class FailsOnce(torch.optim.SGD):
        def step(self, closure=None):
            calls.append(closure)
            if len(calls) == 1:
                raise KeyError("my mistake")

    with pytest.raises(KeyError, match="my mistake"):
        train(net(), optimizer=partial(FailsOnce, lr=0.1), on_error="raise")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["LocalThenGossip", "GossipThenLocal"])
def test_hidden_closure_gives_the_records_of_a_declared_one(strategy):
    class Declared(Sharpness):
        needs_closure = True

    model = net()
    hidden, declared = (
        train(model, optimizer=partial(cls, lr=0.1), nodes=3, strategy=strategy) for cls in (Sharpness, Declared)
    )
    assert hidden.summary["params_sha256"] == declared.summary["params_sha256"]
    assert hidden.last == declared.last


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "error"),
    [(Sharpness, "re-evaluates the gradient, which .* does not support"), (Broken, "fails either way")],
)
def test_first_step_reports_a_closure_that_the_strategy_refuses(cls, error):
    with pytest.raises(Exception, match=error):
        train(net(), optimizer=partial(cls, lr=0.1), nodes=2, strategy="GradientTracking", on_error="raise")


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_nodes_share_the_weights_that_an_optimizer_draws(processes):
    model = net()
    run = train(model, optimizer=draw_weights, nodes=2, strategy="AllReduce", epochs=1, processes=processes)
    torch.testing.assert_close(run.model(0).state_dict(), run.model(1).state_dict(), rtol=0, atol=0)
    assert (run.model()[0].weight - model[0].weight).norm() > 0.5


BALL = {"constraint": {"class": "gossipsim.optim.constraints.L2", "params": {"radius": 5.0}}}
OPTIMIZERS = {
    "AdaGradSFW": BALL,
    "FrankWolfe": BALL,
    "Muon": {},
    "ProjectedSGD": BALL | {"lr": 0.1},
    "ProximalSGD": {"regularizer": {"class": "gossipsim.optim.regularizers.L1", "params": {"weight": 0.01}}, "lr": 0.1},
    "Scion": {},
    "StochasticFrankWolfe": BALL,
    "UnconstrainedScion": {},
}
CONSTANT = {"class": "torch.optim.lr_scheduler.ConstantLR"}
SCHEDULERS = {
    "ChainedScheduler": {"schedulers": [CONSTANT, CONSTANT]},
    "ConstantLR": {},
    "CosineAnnealingLR": {"T_max": 4},
    "CosineAnnealingWarmRestarts": {"T_0": 2},
    "CyclicLR": {"base_lr": 0.01, "max_lr": 0.1},
    "ExponentialLR": {"gamma": 0.5},
    "LambdaLR": {"lr_lambda": lambda step: 0.5**step},
    "LinearLR": {},
    "MultiStepLR": {"milestones": [1]},
    "MultiplicativeLR": {"lr_lambda": lambda step: 0.5},
    "OneCycleLR": {"max_lr": 0.1, "total_steps": 10},
    "PolynomialLR": {},
    "ReduceLROnPlateau": {},
    "SequentialLR": {"schedulers": [CONSTANT, CONSTANT], "milestones": [1]},
    "StepLR": {"step_size": 1},
}


def build_scheduled(optimizer, scheduler, model, **changes):
    spec = normalize_spec({"class": f"gossipsim.optim.{optimizer}", "params": OPTIMIZERS[optimizer]})
    spec["schedule"] = {"class": f"torch.optim.lr_scheduler.{scheduler}", "params": SCHEDULERS[scheduler] | changes}
    return build_node_optimizer(spec, model)


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_built_in_optimizer_follows_every_scheduler(name):
    for scheduler_name in SCHEDULERS:
        changes = {}
        if name == "FrankWolfe" and "Cycl" in scheduler_name:
            with pytest.raises(gs.ConfigError, match=r"FrankWolfe has no momentum to cycle.*cycle_momentum=False"):
                build_scheduled(name, scheduler_name, net())
            changes = {"cycle_momentum": False}
        model = net()
        optimizer, scheduler = build_scheduled(name, scheduler_name, model, **changes)
        start = model[0].weight.clone()
        for _ in range(3):
            model.zero_grad()
            cross_entropy(model, (X, Y)).backward()
            optimizer.step()
            scheduler.step()
        assert 0 < (model[0].weight - start).norm() < 20, scheduler_name


def test_one_cycle_moves_muon_like_that_of_torch():
    weights = [nn.Parameter(torch.ones(3, 5)) for _ in range(2)]
    optimizers = gs.optim.Muon(weights[:1], ns_dtype="bfloat16"), torch.optim.Muon(weights[1:], weight_decay=0.0)
    for p, optimizer in zip(weights, optimizers, strict=True):
        scheduler = lr_scheduler.OneCycleLR(optimizer, max_lr=0.1, total_steps=8)
        for step in range(5):
            p.grad = X[step : step + 3].clone()
            optimizer.step()
            scheduler.step()
    assert torch.equal(*weights)


@pytest.mark.parametrize(("max_lr", "count"), [(0.1, 1), ([0.1, 0.01], 0)])
def test_replaced_adam_lr_is_named(max_lr, count):
    optimizer, _ = build_scheduled("Muon", "OneCycleLR", net(), max_lr=max_lr)
    assert len([*warn_replaced_rate({"params": {"adam_lr": 0.001}}, optimizer)]) == count
    assert not [*warn_replaced_rate({"params": {}}, optimizer)]


class Autoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = nn.Linear(5, 3), nn.Linear(3, 5)
        self.decoder.weight.data = self.encoder.weight.data.t()

    def forward(self, x):
        return self.decoder(self.encoder(x))


@pytest.mark.parametrize("model", [Autoencoder, Autoencoder()], ids=["class", "instance"])
def test_parameters_that_share_memory_are_refused(model):
    with pytest.raises(gs.ConfigError, match=r"encoder\.weight and decoder\.weight share memory.*one Parameter"):
        train(model, (X, X))


def test_own_loop_refuses_parameters_that_share_memory():
    model = Autoencoder()
    with pytest.raises(gs.ConfigError, match="share memory"):
        gs.Decentralized(model, torch.optim.SGD(model.parameters(), lr=0.1))


@pytest.mark.parametrize(
    ("split", "trainable", "overlaps"),
    [
        (lambda W: (W[:2], W[2:]), (True, True), False),
        (lambda W: (W[:, :2], W[:, 2:]), (True, True), False),
        (lambda W: (W[:, :2], W[:, 1:]), (True, True), True),
        (lambda W: (W[:3], W[2, 3:]), (True, False), True),
        (lambda W: (W, W.t()), (False, False), False),
    ],
)
def test_only_common_entries_count_as_shared(split, trainable, overlaps):
    model = nn.ParameterList(map(nn.Parameter, split(torch.zeros(4, 4)), trainable))
    assert (describe_aliasing(model) is not None) == overlaps


@pytest.mark.slow
def test_one_parameter_in_two_layers_stays_tied():
    model = net(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    model[3].weight = model[1].weight
    with warnings.catch_warnings(action="error"):
        run = train(model)
    assert_equals_loop(run, model)
