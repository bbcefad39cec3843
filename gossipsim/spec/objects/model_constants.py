"""The parts of the passed model that training does not change, such as a constant buffer or a frozen submodule.

The nodes train copies of the model. A callback may read such a part of the original, since the copies equal it.
A change by the callback would not reach them, so it fails the run.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from gossipsim.spec.given import model_constants
from gossipsim.spec.introspection.python_code import read_code
from gossipsim.spec.objects.replicas import find_counterparts
from gossipsim.utils.torch_private import get_version

MAX_COMPARED_ENTRIES = 64
"""Small tensors, such as a temperature, are compared by value. Their version misses a write to `.data`."""

REMEDY = (
    "the nodes train copies of it; use run.mean_model() for the trained weights, or a copy.deepcopy(model) made before "
    "the call for the initial weights; keep values that a callback sets in an object without the model"
)


def name_parts(model: nn.Module) -> dict[int, str]:
    """The names of the modules and tensors of a model by their id, such as "model.head.weight"."""
    parts = [*model.named_modules(prefix="model"), *model.named_parameters("model"), *model.named_buffers("model")]
    return {id(part): name for name, part in parts}


def is_constant(part: object, model: nn.Module) -> bool:
    """Whether a part of a model is free of trainable parameters, running statistics and state in Python objects."""
    if isinstance(part, Tensor):
        statistics = [buffer for module in model.modules() if _tracks_statistics(module) for buffer in module.buffers()]
        return not part.requires_grad and all(part is not buffer for buffer in statistics)
    if not isinstance(part, nn.Module):
        return False
    if any(parameter.requires_grad for parameter in part.parameters()):
        return False
    return not any(map(_tracks_statistics, part.modules())) and read_code([part]).state is None


def _tracks_statistics(module: nn.Module) -> bool:
    return bool(getattr(module, "track_running_stats", False))


def require_untrained(replica: nn.Module, changing_buffers: Iterable[str]) -> None:
    """Raises ValueError if the callbacks refer to the original of a buffer that training changes in a replica."""
    counterparts = find_counterparts(replica)
    changing = {id(replica.get_buffer(name)) for name in changing_buffers}
    for name, part in model_constants.values():
        if any(id(counterparts.get(id(tensor))) in changing for tensor in _list_tensors(part)):
            raise ValueError(f"a callback refers to the model that was passed ({name}), but {REMEDY}")


@contextmanager
def forbid_changes() -> Iterator[None]:
    """The context of a callback's hook. Raises ValueError at its end if the hook has changed a constant."""
    before = [(name, part, _read_state(part)) for name, part in model_constants.values()]
    yield
    for name, part, state in before:
        if _read_state(part) != state:
            raise ValueError(f"a callback changes the model that was passed ({name}), but {REMEDY}")


def _list_tensors(part: nn.Module | Tensor) -> list[Tensor]:
    return [part] if isinstance(part, Tensor) else [*part.parameters(), *part.buffers()]


def _read_state(part: nn.Module | Tensor) -> list[object]:
    """Marks of the tensors and the modules of a part."""
    state: list[object] = []
    for tensor in _list_tensors(part):
        state.append((id(tensor), get_version(tensor), tensor.requires_grad))
        if tensor.numel() <= MAX_COMPARED_ENTRIES and tensor.layout == torch.strided:
            state.append(repr(tensor.tolist()))  # as text, NaN equals itself
    if isinstance(part, nn.Module):
        state += map(_read_settings, part.modules())
    return state


def _read_settings(module: nn.Module) -> dict[str, object]:
    """Values such as a dropout rate, and the keys of torch's tables, which show a new hook."""
    settings: dict[str, object] = {}
    for name, value in vars(module).items():
        if isinstance(value, dict):
            settings[name] = list(value)
        elif isinstance(value, int | float | str | None):
            settings[name] = repr(value)
    if "Dropout" not in type(module).__name__:  # a callback that only reads may call eval() first
        settings.pop("training", None)
    return settings
