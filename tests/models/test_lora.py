"""LoRA: the original outputs at first, only adapters trained, names of layers."""

import pytest
import torch
from torch import nn

from gossipsim.models import MLP, LoRA


def test_lora_keeps_initial_outputs_and_trains_only_adapters():
    inputs = torch.randn(5, 1, 8, 8)
    model = MLP((1, 8, 8), 10, hidden=[32])
    expected = model(inputs)
    adapted = LoRA(model, rank=4)
    assert adapted(inputs).equal(expected)

    trained = [p for p in adapted.parameters() if p.requires_grad]
    assert sum(p.numel() for p in trained) == 4 * (64 + 32) + 4 * (32 + 10)
    frozen = {name: p.clone() for name, p in adapted.named_parameters() if not p.requires_grad}
    optimizer = torch.optim.SGD(trained, lr=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        adapted(inputs).square().sum().backward()
        optimizer.step()
    assert not adapted(inputs).equal(expected)
    assert all(p.equal(frozen[name]) for name, p in adapted.named_parameters() if name in frozen)


def test_lora_weights_follow_the_formula():
    layer = nn.Linear(6, 3)
    weight = layer.weight.detach().clone()
    model = LoRA(layer, rank=2, alpha=6)
    adapter = model.model
    nn.init.normal_(adapter.B)
    torch.testing.assert_close(adapter.weight, weight + 3 * adapter.B @ adapter.A)
    assert model(torch.zeros(1, 6)).equal(layer.bias[None])


def test_layers_and_trained_modules_are_chosen_by_name():
    model = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
    adapted = LoRA(model, rank=1, layers=["linear1"], trained=["norm2"])
    trained = {name for name, p in adapted.named_parameters() if p.requires_grad}
    adapter = "model.linear1"
    assert trained == {f"{adapter}.A", f"{adapter}.B", "model.norm2.weight", "model.norm2.bias"}


def test_lora_rejects_unknown_layer_names():
    with pytest.raises(ValueError, match="MLP has no module 'q_proj'"):
        LoRA(MLP((4,), 2), layers=["q_proj"])
    with pytest.raises(ValueError, match="Identity has no linear layers"):
        LoRA(nn.Identity())
