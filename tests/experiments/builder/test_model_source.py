"""The user's model function is called seldom, and the copies that replace further calls change nothing."""

import os
import random
import weakref

import numpy as np
import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.builder.cache import clear_caches
from gossipsim.experiments.builder.model_source import ModelSource
from gossipsim.spec.given import object_to_spec
from gossipsim.utils.streams import seeded

X = torch.randn(64, 5, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()


def mlp():
    return nn.Sequential(nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 2))


def counted_mlp():
    with open(os.path.abspath("calls"), "a", opener=os.open) as file:  # also in forked processes
        file.write("x")
    return mlp()


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "loop"])
def test_model_function_is_called_twice_per_seed(tmp_path, monkeypatch, engine):
    monkeypatch.chdir(tmp_path)

    def count_calls(seeds):
        (tmp_path / "calls").write_text("")
        results = gs.train(counted_mlp, DATA, nodes=8, steps=2, seeds=seeds, engine=engine, resume=True)
        assert [run.status for run in results.runs] == ["complete"] * len(seeds)
        return len((tmp_path / "calls").read_text())

    assert count_calls([0]) == 2
    assert count_calls([0]) == 2  # the stored result
    assert count_calls([0, 1, 2]) <= 6
    assert count_calls([7]) <= 6
    assert count_calls([7]) <= 3


def draws_from_all_generators():
    model = mlp()
    model.register_buffer("offset", torch.tensor(np.random.normal() + random.random()))
    model[0].weight.no_decay = True
    model[2].bias.requires_grad_(False)
    model[0].register_forward_hook(double_outputs)
    model.settings = {"sizes": [5, 8]}
    return model


def double_outputs(module, inputs, output):
    return 2 * output


def tied():
    model = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5))
    model[2].weight = model[0].weight
    return model


def inspect_source(function):
    clear_caches()
    return ModelSource(object_to_spec(lambda: function()), {}).inspect(seed=0)  # noqa: PLW0108  a spec of its own


def observe(build, seed):
    """All that a caller sees of a new model, and of the generators afterwards."""
    with seeded(seed, 0, "init"):
        model = build()
        draws = torch.rand(()).item(), np.random.normal(), random.random()
    parameters = [(name, p.tolist(), p.requires_grad, vars(p)) for name, p in model.named_parameters()]
    seen = parameters, [buffer.tolist() for buffer in model.buffers()], model(X).tolist(), draws
    with torch.no_grad():
        for tensor in model.state_dict().values():
            tensor.zero_()  # must not reach later models
    return seen


@pytest.mark.parametrize("function", [mlp, draws_from_all_generators, tied])
def test_copies_equal_new_models(function):
    source = inspect_source(function)
    assert source.traits.is_copyable
    for seed in (0, 0, 1, 1, 0):
        assert observe(source.build, seed) == observe(function, seed)


def test_model_is_copyable_after_the_use_of_torch_compile(monkeypatch):
    for name in ("__init__", "__setstate__"):
        monkeypatch.setattr(nn.Module, name, getattr(nn.Module, name))  # restored after the test
    monkeypatch.setattr(nn.Module, "___needs_generation_tag_patch", True, raising=False)
    torch._dynamo.mutation_guard.install_generation_tagging_init()  # as any compiled call does
    assert weakref.getweakrefcount(mlp()) == 1
    assert inspect_source(mlp).traits.is_copyable


SETTINGS, BACKBONE, KEPT, REGISTRY = {"scale": 1.0}, nn.Linear(5, 5), [], weakref.WeakKeyDictionary()


class Forgetful(nn.Linear):
    def __getstate__(self):
        return {name: value for name, value in vars(self).items() if name != "cache"}


def with_attribute(value):
    model = mlp()
    model.extra = value
    return model


def hook_with_closure():
    model = mlp()
    model[0].register_forward_hook(lambda module, inputs, output: output * model[2].weight.norm())
    return model


def kept():
    KEPT.append(mlp())
    return KEPT[-1]


def registered():
    model = mlp()
    REGISTRY[model[0]] = 2.0
    return model


def gradient_hook():
    model = mlp()
    model[0].weight.register_hook(torch.sign)
    return model


def local_class():
    class Local(nn.Linear):
        pass

    return Local(5, 2)


def aliased_buffer():
    model = mlp()
    model.register_buffer("current", model[0].weight.detach())
    return model


@pytest.mark.parametrize(
    "function",
    [
        pytest.param(lambda: with_attribute(SETTINGS), id="shared dict"),
        pytest.param(lambda: with_attribute([X]), id="shared tensor"),
        pytest.param(lambda: nn.Sequential(BACKBONE, mlp()), id="shared layer"),
        pytest.param(lambda: with_attribute(np.random.default_rng().random()), id="own generator"),
        pytest.param(lambda: Forgetful(5, 2), id="own pickling"),
        pytest.param(lambda: nn.LazyLinear(2), id="lazy"),
        hook_with_closure,
        kept,
        registered,
        gradient_hook,
        local_class,
        aliased_buffer,
    ],
)
def test_model_is_built_again_if_a_copy_could_differ(function):
    assert not inspect_source(function).traits.is_copyable
