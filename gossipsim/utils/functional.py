"""Calls a model with other values of its parameters."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn
from torch.func import functional_call


def call_with_parameters(model: nn.Module, values: Iterable[Tensor], inputs: Tensor) -> Any:
    """The model's output if its trainable parameters had these values, in the order of `model.parameters()`."""
    trainable = [id(p) for p in model.parameters() if p.requires_grad]
    by_id = dict(zip(trainable, values, strict=True))
    # One name per module and attribute. With both names of a repeated layer, torch would not restore its parameters.
    by_name = {
        name: by_id[id(p)]
        for path, module in model.named_modules()
        for name, p in module.named_parameters(path, recurse=False, remove_duplicate=False)
        if id(p) in by_id
    }
    return functional_call(model, by_name, (inputs,), tie_weights=False)
