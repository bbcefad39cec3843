"""Finds moving averages that are not modules, such as those of diffusers and torch_ema, among a script's objects.

An average is recognized by its tensors, which have the shapes of the model's. No method of these objects is called.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import ModuleType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from gossipsim.integrations.own_loop.untrained import is_dense
from gossipsim.utils.attributes import get_attributes

MAX_DEPTH = 3
"""References from an owner to the tensors' container: enough for `callback.averages[0].shadow_params`."""

MAX_SEARCHED_ITEMS = 256
"""The items of a longer container are taken for data, so they are not searched."""

MAX_TENSORS = 1 << 16
"""A longer container is not even read: no model has so many tensors."""

_FRAMEWORKS = ("accelerate.", "gossipsim.", "lightning.", "torch.", "transformers.")
"""Packages whose objects are searched only as owners. They refer to everything, including loaded checkpoints."""

_SKIPPED_TYPES = (type, ModuleType, Optimizer, Dataset)

_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))


class FoundAverages:
    """The averages that some objects have at the time of each call, for :meth:`gossipsim.Decentralized.track`.

    Attributes:
        owners: The objects to search beside the model, by names that are the same in a resumed job.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.owners: dict[str, object] = {}

    def state_dict(self) -> dict[str, dict[str, Tensor]]:
        """The tensors of each average, without copies."""
        model = self._model
        shapes = _count_shapes([*model.parameters(), *model.buffers()])
        # A `state_dict()` repeats tied weights.
        shapes |= _count_shapes(p for _, p in model.named_parameters(remove_duplicate=False))
        trained = [p for p in model.parameters() if p.requires_grad]
        whole_model = (_count_shapes(trained), Counter([(sum(p.numel() for p in trained),)]))
        averages = {}
        for owner_name, owner in (_list_plain_attributes(model) | self.owners).items():
            for name, tensors in _find_containers(owner_name, owner, 0):
                own = _count_shapes(tensors.values())
                # Tensors of a single shape may be outputs or batches that happen to fit.
                if own in whole_model or (len(own) > 1 and own <= shapes):
                    averages[name] = tensors
        return averages


def name_by_class(owners: Iterable[object]) -> dict[str, object]:
    """Objects such as callbacks, by names that do not depend on the objects of other classes."""
    counts: Counter[str] = Counter()
    named = {}
    for owner in owners:
        kind = type(owner).__name__
        named[f"{kind}{counts[kind] or ''}"] = owner
        counts[kind] += 1
    return named


def _list_plain_attributes(model: nn.Module) -> dict[str, object]:
    """The attributes of its modules other than parameters, buffers and submodules."""
    return {
        f"{path}.{name}": value
        for path, module in model.named_modules(prefix="model")
        for name, value in vars(module).items()
        if name not in _MODULE_ATTRIBUTES and not _belongs_to_framework(value)
    }


def _belongs_to_framework(value: object) -> bool:
    return type(value).__module__.startswith(_FRAMEWORKS)


def _count_shapes(tensors: Iterable[Tensor]) -> Counter[tuple[int, ...]]:
    return Counter(tuple(tensor.shape) for tensor in tensors if is_dense(tensor))


def _find_containers(name: str, value: Any, depth: int) -> Iterator[tuple[str, dict[str, Tensor]]]:
    """The floating-point tensors of each list, dict or module that is reachable from a value. A vector is its own."""
    members = _list_members(value, is_owner=depth == 0)
    tensors = {key: item for key, item in members.items() if is_dense(item) and item.is_floating_point()}
    if tensors and isinstance(value, Tensor | nn.Module | dict | list | tuple):
        yield name, tensors
    if depth < MAX_DEPTH and len(members) <= MAX_SEARCHED_ITEMS and not isinstance(value, Tensor):
        for key, member in members.items():
            yield from _find_containers(f"{name}.{key}", member, depth + 1)


def _list_members(value: Any, *, is_owner: bool) -> dict[str, Any]:
    if isinstance(value, Tensor):
        return {"": value} if is_dense(value) and value.ndim == 1 else {}
    if isinstance(value, dict | list | tuple):
        if len(value) > MAX_TENSORS:
            return {}
        # A copy, since the thread of a logger may change it. Keys such as IDs or parameters differ between ranks.
        items = list(value.items() if isinstance(value, dict) else enumerate(value))
        return {key if isinstance(key, str) else str(index): item for index, (key, item) in enumerate(items)}
    if isinstance(value, nn.Module):
        return dict(value.named_parameters()) | dict(value.named_buffers())
    if inspect.isfunction(value):  # the scripts of diffusers save their average in a hook
        with suppress(ValueError):  # a variable has no value yet
            variables = inspect.getclosurevars(value)
            return {**variables.globals, **variables.nonlocals}
    is_skipped = isinstance(value, _SKIPPED_TYPES) or (_belongs_to_framework(value) and not is_owner)
    return {} if is_skipped else dict(get_attributes(value))
