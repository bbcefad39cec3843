"""Roles of parameters: by module type and call order, and unchanged for the built-in models."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossipsim import models
from gossipsim.optim import Scion, muon_groups
from gossipsim.optim.roles import assign_roles, build_roles, guess_architecture, list_weights


class HeadFirst(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.unused, self.head = nn.Linear(6, 3), nn.Linear(6, 2)
        self.middle, self.stem = nn.Linear(5, 6), nn.Linear(4, 5)

    def forward(self, x: Tensor) -> Any:
        return self.head(self.middle(self.stem(x.to(self.head.weight.dtype))))


class Branching(HeadFirst):
    def forward(self, x: Tensor) -> Any:
        return super().forward(x if x.sum() > 0 else -x)


class Noisy(HeadFirst):
    calls = 0

    def forward(self, x: Tensor) -> Any:
        self.calls += 1
        return super().forward(x + torch.randn(4))


class TiedHead(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.first, self.second = nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x: Tensor) -> Any:
        return self.second(self.first(self.tokens(x))) @ self.tokens.weight.T


class ViT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.class_token, self.table = nn.Parameter(torch.zeros(1, 1, 8)), nn.Parameter(0.02 * torch.randn(1, 5, 8))
        self.patches, self.head = nn.Conv2d(1, 8, 2, 2), nn.Linear(8, 3)
        self.encoder = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)

    def forward(self, x: Tensor) -> Any:
        x = torch.cat([self.class_token.expand(x.shape[0], -1, -1), self.patches(x).flatten(2).mT], 1)
        return self.head(self.encoder(x + self.table)[:, 0])


def name_roles(model: nn.Module) -> dict[str, str]:
    roles = assign_roles(model).by_parameter
    return {name.removesuffix(".weight"): roles[p] for name, p in model.named_parameters() if p.ndim > 1}


def test_roles_follow_the_call_order() -> None:
    model = HeadFirst()
    assert name_roles(model) == {"stem": "input", "middle": "hidden", "unused": "hidden", "head": "output"}
    assert any(p is model.head.weight for p in muon_groups(model)[1]["params"])


def test_untraceable_model_falls_back_to_the_order_of_definition() -> None:
    assert name_roles(Branching())["stem"] == "output"
    assert assign_roles(Branching()).order.startswith("order of definition, since forward() cannot be traced")


def test_head_outside_of_forward_stays_the_output() -> None:
    model = HeadFirst()
    model.projection = nn.Linear(2, 2)
    assert name_roles(model)["projection"] == "output"


def test_tracing_has_no_side_effects() -> None:
    model, outputs = Noisy(), list[Any]()
    model.register_forward_hook(lambda *arguments: outputs.append(arguments))
    state = torch.get_rng_state()
    assert assign_roles(model).order == "call order"
    assert (model.calls, model.training, outputs) == (0, True, [])
    assert torch.equal(torch.get_rng_state(), state)


def test_embedding_that_is_used_last_is_the_output() -> None:
    assert name_roles(TiedHead()) == {"tokens": "output", "first": "input", "second": "hidden"}


def test_vision_transformer_keeps_its_position_embedding() -> None:
    model = ViT()
    roles, before = name_roles(model), model.table.detach().clone()
    expected = {"class_token": "embedding", "table": "embedding", "patches": "input", "head": "output"}
    assert {name: roles[name] for name in expected} == expected
    assert assign_roles(model).architecture == "transformer"
    Scion.for_model(model)
    assert torch.equal(model.table, before)


BUILT_IN: dict[str, Callable[[], nn.Module]] = {
    **{
        name: lambda name=name: getattr(models, name)((3, 32, 32), 10)  # type: ignore[misc]
        for name in ("LogisticRegression", "MLP", "CNN", "ResNet20", "ResNet18", "VGG11", "WideResNet")
    },
    "GPT": lambda: models.GPT((8,), 20),
}


@pytest.mark.parametrize("name", BUILT_IN)
def test_builtin_models_have_their_output_layer_last(name: str) -> None:
    with torch.device("meta"):
        model = BUILT_IN[name]()
    by_definition = build_roles(model, [p for _, p in list_weights(model)], {}, guess_architecture(model), "")
    assert assign_roles(model).by_parameter == by_definition.by_parameter
