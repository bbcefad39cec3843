"""Initial weights of a model, from a file or from another model."""

from __future__ import annotations

import zipfile
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.models.lora import find_base_names
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.utils.files.paths import require_file
from gossipsim.utils.sharing import has_adapters
from gossipsim.utils.torch_private import strip_compiled

STATE_DICT_KEYS = ("state_dict", "model_state_dict", "model")
"""Usual keys of the weights in a training checkpoint."""


def load_initial(model: nn.Module, initial: str | nn.Module) -> list[str]:
    """Copies weights into a model, and returns the names of those that it has no use for.

    A model with adapters also takes the weights of its base. Its trained modules keep their values if none fit.

    Raises:
        ValueError: The file is unreadable, or a weight is missing or has another shape.
    """
    source = initial if isinstance(initial, str) else type(initial).__name__
    weights = read_weights(initial) if isinstance(initial, str) else initial.state_dict()
    model_state = model.state_dict(keep_vars=True)
    names, optional = {name: name for name in model_state}, set[str]()
    if has_adapters(model) and not (model_state.keys() - find_base_names(model).keys()) & weights.keys():
        names = find_base_names(model)
        trained = {names.get(name) for name, p in model.named_parameters() if p.requires_grad}
        optional = {name for name in names if names[name] in trained}  # peft also keeps a frozen original
    if source.lower().endswith(".safetensors"):
        optional |= set(list_unexportable(model_state)) - weights.keys()
    spellings = {strip_compiled(name): name for name in weights}  # either side may be compiled
    names = {name: spellings.get(strip_compiled(source_name), source_name) for name, source_name in names.items()}
    matched = {name: weights[source_name] for name, source_name in names.items() if source_name in weights}
    for name in [name for name, value in matched.items() if _get_shape(value) != _get_shape(model_state[name])]:
        if name not in optional:
            shapes = f"{_get_shape(matched[name])} in {source}, but {_get_shape(model_state[name])} in the model"
            raise ValueError(f"{names[name]} has the shape {shapes}")
        del matched[name]
    loaded = {id(model_state[name]) for name in matched}  # files have tied weights only once
    unused = sorted(weights.keys() - {names[name] for name in matched})
    if missing := [names[name] for name in names if id(model_state[name]) not in loaded and name not in optional]:
        hint = f"; it has {abbreviate_names(unused)}" if unused else ""
        raise ValueError(f"{source} does not have {abbreviate_names(missing)} of the model{hint}")
    model.load_state_dict(matched, strict=False)
    return unused


def list_unexportable(state: Mapping[str, object]) -> list[str]:
    """The entries of a state dict that safetensors cannot hold: sparse tensors, and extra state of other types."""
    return [name for name, value in state.items() if not isinstance(value, Tensor) or value.layout != torch.strided]


def read_weights(path: str) -> Mapping[str, Any]:
    """The state dict in a file of safetensors or of `torch.save`. No code in the file is run.

    Raises:
        ValueError: The file is missing or has other contents.
    """
    from safetensors.torch import load_file

    file = require_file(path)
    problem = f"{path} is not a file of weights; write it with torch.save(model.state_dict(), ...) or safetensors"
    try:
        if file.suffix.lower() == ".safetensors":
            return load_file(file)
        content = torch.load(file, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(file))
    except PermissionError, MemoryError:
        raise
    except Exception as error:  # damaged files raise many kinds
        raise ValueError(problem) from error
    candidates = [content]
    if isinstance(content, Mapping):
        candidates = [*map(content.get, STATE_DICT_KEYS), content]
    for weights in candidates:
        if isinstance(weights, Mapping) and any(isinstance(value, Tensor) for value in weights.values()):
            return weights
    raise ValueError(problem)


def _get_shape(value: object) -> tuple[int, ...]:
    return tuple(getattr(value, "shape", ()))
