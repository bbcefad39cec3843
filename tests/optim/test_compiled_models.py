"""`torch.compile` changes neither the roles of parameters nor the names that select them."""

import warnings

import pytest
import torch
from torch import nn

import gossipsim as gs
from gossipsim.experiments.builder.initial_weights import load_initial
from gossipsim.nodes.personal import select_personal
from gossipsim.optim.roles import assign_roles


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(4, 10, bias=False)
        self.body = nn.Sequential(nn.Flatten(), nn.Linear(64, 4, bias=False), nn.Linear(4, 4, bias=False))

    def forward(self, x):
        return self.head(self.body(x))


def compile_whole():
    return torch.compile(HeadFirst(), backend="eager")


def compile_parts():
    model = HeadFirst()
    model.head, model.body = (torch.compile(part, backend="eager") for part in (model.head, model.body))
    return model


@pytest.mark.parametrize("build", [compile_whole, compile_parts])
def test_compiled_model_has_the_roles_and_takes_the_names_of_the_plain_one(build):
    model, plain = build(), HeadFirst()
    assert list(assign_roles(model).by_parameter.values()) == ["output", "input", "hidden"]
    assert select_personal(model, ["head.weight"]).is_shared == (False, True, True)
    assert load_initial(model, plain) == []
    assert all(map(torch.equal, model.parameters(), plain.parameters()))
    assert load_initial(plain, build()) == []


def compile_function():
    class CompiledForward(HeadFirst):
        forward = torch.compile(HeadFirst.forward, backend="eager")

    return CompiledForward()


class Branching(HeadFirst):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


@pytest.mark.parametrize("optimizer", [gs.optim.Muon, gs.optim.Scion])
def test_only_a_compiled_function_gets_a_warning_about_its_roles(optimizer):
    model = compile_function()
    with pytest.warns(gs.ExperimentWarning, match="compiled function .* order of definition"):
        optimizer.for_model(model)
    assert list(assign_roles(model).by_parameter.values()) == ["input", "hidden", "output"]
    for other in (HeadFirst(), Branching(), compile_whole(), compile_parts()):
        with warnings.catch_warnings(action="error", category=gs.ExperimentWarning):
            optimizer.for_model(other)
