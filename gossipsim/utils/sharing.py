"""Copies of a model that share the memory of its weights.

The sharing is copy-on-write. A model that changes a weight, such as a moving average of other weights, gets its own
copy at that moment, so sharing never changes a result.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterable
from contextlib import suppress

import torch
from torch import Tensor, nn

from gossipsim.utils.torch_private import clone_lazily


def copy_sharing[M: nn.Module](model: M, shared: Iterable[nn.Parameter]) -> M:
    """A deep copy of a model, in which the parameters `shared` need no memory until they are changed."""
    clones = {}
    for p in shared:
        clones[id(p)] = nn.Parameter(clone_on_write(p), p.requires_grad)
        vars(clones[id(p)]).update(vars(p))  # marks such as `_no_weight_decay`, which deepcopy drops
    return copy.deepcopy(model, clones)


def clone_on_write(p: nn.Parameter) -> Tensor:
    """A copy-on-write clone. Unlike :func:`copy_on_write`, it moves a parameter whose memory cannot be shared."""
    try:
        return clone_lazily(p.data)
    except RuntimeError:  # the memory belongs to numpy or to a mapped file
        p.data = p.data.clone()
        return clone_lazily(p.data)


def copy_on_write(values: Tensor) -> Tensor:
    """A copy that takes no memory until it or the original changes. The one that changes moves to new memory."""
    is_plain = type(values) is Tensor and values.layout == torch.strided and not values.is_quantized
    if is_plain and values.untyped_storage().resizable():  # otherwise numpy has its address
        with suppress(RuntimeError):  # not all devices and allocators support it
            return clone_lazily(values)
    return values.clone()


def is_peft_model(model: object) -> bool:
    """Whether it is a model of peft. Does not import peft."""
    return "peft" in sys.modules and isinstance(model, sys.modules["peft"].PeftModel)


def has_adapters(model: nn.Module) -> bool:
    """Whether a model is a frozen base inside the wrapper of peft or of :class:`~gossipsim.models.LoRA`."""
    return getattr(type(model), "has_frozen_base", False) or is_peft_model(model)
