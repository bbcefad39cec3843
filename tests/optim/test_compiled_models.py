"""`torch.compile` changes neither the roles of parameters nor the names that select them."""

import pytest
import torch
from torch import nn

from gossipsim.builder.models import load_initial
from gossipsim.compat.corrections import list_corrections
from gossipsim.config import plan
from gossipsim.nodes.personal import select_personal
from gossipsim.optim.roles import assign_roles
from tests import warm
from tests.helpers import DIGITS, config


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


@pytest.mark.slow
def test_only_compiled_models_need_the_correction():
    """In a fork: a process that has run compiled code cannot fork the ranks of later tests."""

    def check():
        for model, expected in {"compile_whole": ["compiled_roles"], "HeadFirst": []}.items():
            (run,) = plan(config(DIGITS, f"{__name__}.{model}", "gossipsim.optim.Muon")).runs
            assert list_corrections(run, since=7) == expected

    warm.elsewhere(check, seconds=300)
