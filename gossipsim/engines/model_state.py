"""The tensors, arrays and numbers in the plain attributes of a model, also within containers and the user's objects.

Those that are state, such as a running mean in a helper object, are *carried*: they are read and restored along with
the buffers, though never sent. :mod:`gossipsim.trainers.plain_state` finds out which they are. The name of a value says
where it lies and what it is, so that a new model can take it:

    state:[[["module", "norm"], ["object", "mean"], ["object", "value"]], "array"]
"""

from __future__ import annotations

import json
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset
from torch.utils.weak import WeakIdKeyDictionary

from gossipsim.engines.optimizer_state import BUILT_IN_PACKAGES
from gossipsim.utils.attributes import get_attributes, iter_slots
from gossipsim.utils.torch_private import identify_storage
from gossipsim.utils.user_code import is_user_object

PREFIX = "state:"

MAX_MEMBERS = 128
"""A longer container is data or a log, unless it was found to be state while it was shorter."""

MAX_DEPTH = 6
"""Objects and containers within each other."""

MAX_PROVISIONAL_ENTRIES = 2**14
"""Until the first steps have shown what is state, a repeated pass is undone for all values up to this size."""

_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_CONTAINERS: dict[str, Any] = {"dict": dict, "list": list, "tuple": tuple, "deque": deque}

Step = tuple[str, str | int]
"""The kind of a holder and a key in it. The first step is ("module", its dotted name)."""

Place = tuple[Step, ...]


class Leaf(NamedTuple):
    """A tensor, an array or a number.

    Attributes:
        owner: The innermost module, object or mutable container that holds it.
    """

    place: Place
    value: Any
    owner: object

    @property
    def attribute(self) -> Place:
        """The place without the positions at its end. All of a sequence is state, or none of it."""
        place = self.place
        while isinstance(place[-1][1], int):
            place = place[:-1]
        return place


@dataclass
class _Carried:
    """What is known about one model.

    Attributes:
        keys: The numbers that describe a cache. They are carried with it, or stay with it.
        initial: The tensors and arrays that it was created with. Only these are its own, and are restored in place.
    """

    attributes: frozenset[Place] = frozenset()
    keys: frozenset[Place] = frozenset()
    is_provisional: bool = False
    initial: dict[Place, weakref.ref[Any]] = field(default_factory=dict)


_models: Any = WeakIdKeyDictionary()


def follow_model(model: nn.Module) -> None:
    """Notes the values of a model that has not run yet."""
    leaves = [leaf for leaf in list_leaves(model) if isinstance(leaf.value, Tensor | np.ndarray)]
    _models[model] = _Carried(initial={leaf.place: weakref.ref(leaf.value) for leaf in leaves})


def carry_attributes(
    model: nn.Module, attributes: Iterable[Place], keys: Iterable[Place], *, is_provisional: bool = False
) -> None:
    """Sets the attributes of a followed model that :func:`read_state` returns, and the keys of its caches."""
    carried = _models[model]
    carried.attributes = frozenset(attributes)
    carried.keys = frozenset(keys)
    carried.is_provisional = is_provisional


def get_carried(model: nn.Module) -> frozenset[Place]:
    """The attributes that are state."""
    return _models[model].attributes if model in _models else frozenset()


def get_cache_keys(model: nn.Module) -> frozenset[Place]:
    """The numbers that no other model may get without the cache that they describe."""
    return _models[model].keys if model in _models else frozenset()


def format_place(place: Place) -> str:
    """The dotted name of a place.

    >>> format_place((("module", ""), ("object", "stats"), ("dict", "mean")))
    'stats.mean'
    """
    return ".".join(str(key) for _, key in place).lstrip(".")


def list_leaves(model: nn.Module) -> list[Leaf]:
    """The values in the plain attributes of all modules. Views of parameters and buffers are left out."""
    leaves = [leaf for leaf in _walk_model(model) if _name_kind(leaf.value) is not None]
    if not any(isinstance(leaf.value, Tensor) for leaf in leaves):
        return leaves
    stored = {identify_storage(tensor) for tensor in (*model.parameters(), *model.buffers()) if _is_dense(tensor)}
    return [leaf for leaf in leaves if not isinstance(leaf.value, Tensor) or identify_storage(leaf.value) not in stored]


def find_holders(model: nn.Module) -> dict[Place, object]:
    """The containers and the user's objects in the plain attributes of all modules."""
    return {leaf.place: leaf.value for leaf in _walk_model(model) if _name_kind(leaf.value) is None}


def _walk_model(model: nn.Module) -> Iterator[Leaf]:
    carried = get_carried(model)
    for path, module in model.named_modules():
        is_own = type(module).__module__.partition(".")[0] not in BUILT_IN_PACKAGES
        for name, value in vars(module).items():
            if name not in _OF_EVERY_MODULE and (is_own or not isinstance(value, int | float)):
                yield from _walk(value, (("module", path), ("object", name)), [module], carried)


def _walk(value: Any, place: Place, owners: list[object], carried: frozenset[Place]) -> Iterator[Leaf]:
    """A value or a holder, and all that it holds."""
    if _name_kind(value) is not None:
        yield Leaf(place, value, owners[-1])
        return
    if len(place) > MAX_DEPTH or isinstance(value, str | None) or any(value is owner for owner in owners):
        return
    members: Iterable[tuple[Any, object]]
    if isinstance(value, dict | list | tuple | deque):
        if len(value) > MAX_MEMBERS and not any(attribute[: len(place)] == place for attribute in carried):
            return
        kind = next(name for name, cls in _CONTAINERS.items() if isinstance(value, cls))
        members = value.items() if isinstance(value, dict) else enumerate(value)
    elif _is_helper(value):
        kind = "object"
        members = _read_members(value).items()
    else:
        return
    yield Leaf(place, value, owners[-1])
    owners = owners if kind == "tuple" else [*owners, value]
    for key, member in members:
        if type(key) in (str, int):
            yield from _walk(member, (*place, (kind, key)), owners, carried)


def _is_helper(value: object) -> bool:
    is_part = isinstance(value, nn.Module | Dataset | type | torch.optim.Optimizer)
    return isinstance(value, SimpleNamespace) or (not is_part and is_user_object(type(value)))


def _read_members(helper: object) -> dict[str, Any]:
    members = dict(get_attributes(helper))
    for name, slot in iter_slots(helper):
        with suppress(AttributeError):  # it has no value yet
            members[name] = slot.__get__(helper)
    return members


def _is_dense(tensor: Tensor) -> bool:
    """Whether a tensor has plain memory, unlike sparse and lazy ones, and those that `vmap` leaves behind."""
    with suppress(RuntimeError, ValueError):
        return tensor.untyped_storage() is not None and not (tensor.is_quantized or tensor.is_meta or tensor.is_nested)
    return False


def _name_kind(value: Any) -> str | None:
    """What a tensor must become again to stand for the value; None if no tensor can."""
    if type(value) is Tensor and _is_dense(value):
        return "bfloat16" if value.dtype == torch.bfloat16 else "tensor"  # files store the former as float32
    if isinstance(value, np.ndarray | np.generic):
        if value.dtype.kind not in "biufc" or not value.dtype.isnative or value.dtype.char in "gG":
            return None
        return "array" if isinstance(value, np.ndarray) else "numpy number"
    if type(value) in (bool, float) or (type(value) is int and abs(value) < 2**63):
        return "number"
    return None


def read_state(model: nn.Module) -> dict[str, Tensor]:
    """The carried values of a model as tensors, by name. Read-only."""
    attributes = get_carried(model)
    if not attributes:
        return {}
    return {_name_leaf(leaf): _to_tensor(leaf.value) for leaf in list_leaves(model) if leaf.attribute in attributes}


def copy_state(model: nn.Module) -> dict[str, Tensor]:
    """Copies of the values that undo a pass."""
    state = read_state(model)
    if model in _models and _models[model].is_provisional:
        small = [leaf for leaf in list_leaves(model) if _count_entries(leaf.value) <= MAX_PROVISIONAL_ENTRIES]
        state |= {_name_leaf(leaf): _to_tensor(leaf.value) for leaf in small}
    return {name: value.clone() for name, value in state.items()}


def _count_entries(value: Any) -> int:
    return value.numel() if isinstance(value, Tensor) else int(np.size(value))


def _name_leaf(leaf: Leaf) -> str:
    return PREFIX + json.dumps([leaf.place, _name_kind(leaf.value)])


def _parse_name(name: str) -> tuple[Place, str]:
    steps, kind = json.loads(name.removeprefix(PREFIX))
    return tuple(map(tuple, steps)), kind


def _to_tensor(value: Any) -> Tensor:
    if isinstance(value, Tensor):
        return value.detach()
    return torch.from_numpy(np.array(value, order="C"))


def write_state(model: nn.Module, values: Mapping[str, Tensor | None]) -> None:
    """Restores values of :func:`read_state`, and removes those that are None.

    A value is skipped if the object that holds it does not exist yet.
    """
    parsed = {_parse_name(name): value for name, value in values.items()}
    in_order = sorted(parsed, key=lambda entry: [(isinstance(key, str), key) for _, key in entry[0]])
    for place, _ in reversed([entry for entry in in_order if parsed[entry] is None]):
        _assign(model.get_submodule(str(place[0][1])), place[1:], None)
    wanted = {entry: value for entry in in_order if (value := parsed[entry]) is not None}

    # In place, views of a tensor and its other names follow. But two names of it may have got tensors of their own.
    for (place, _), value in wanted.items():
        _copy_in_place(model, place, value)
    for (place, kind), value in wanted.items():
        current = _look_up(model, place)
        if _name_kind(current) == kind and _are_equal(_to_tensor(current), value):
            continue
        _assign(model.get_submodule(str(place[0][1])), place[1:], _from_tensor(value, kind, current, model))


def _copy_in_place(model: nn.Module, place: Place, value: Tensor) -> None:
    current = _look_up(model, place)
    if model in _models and (place not in _models[model].initial or _models[model].initial[place]() is not current):
        return  # it may be a batch, or a part of a graph
    if _name_kind(current) not in ("tensor", "array") or _are_equal(own := _to_tensor(current), value):
        return
    if (own.shape, own.dtype) != (value.shape, value.dtype):
        return
    with suppress(RuntimeError, ValueError):  # an expanded or read-only one is replaced
        if isinstance(current, Tensor):
            own.copy_(value)
        else:
            current[...] = value.cpu().numpy()


def _are_equal(a: Tensor, b: Tensor) -> bool:
    return a.dtype == b.dtype and torch.equal(a, b.to(a.device))


def _from_tensor(value: Tensor, kind: str, current: object, model: nn.Module) -> Any:
    if kind == "number":
        return value.item()
    if kind in ("array", "numpy number"):
        array = value.cpu().numpy().copy()
        return array if kind == "array" else array[()]
    neighbor = current if isinstance(current, Tensor) else next(model.parameters())
    return value.to(neighbor.device, torch.bfloat16 if kind == "bfloat16" else value.dtype, copy=True)


def _look_up(model: nn.Module, place: Place) -> Any:
    value: Any = model.get_submodule(str(place[0][1]))
    for step in place[1:]:
        value = _read_member(value, step)
    return value


def _read_member(holder: Any, step: Step) -> Any:
    """A member of an object or a container; None if there is none."""
    kind, key = step
    if kind == "object":
        return _read_members(holder).get(str(key))
    if not isinstance(holder, _CONTAINERS[kind]):
        return None
    if kind == "dict":
        return holder.get(key)
    return holder[key] if int(key) < len(holder) else None


def _assign(holder: Any, steps: Place, value: object) -> Any:
    """Sets or removes a value below a holder. Returns the holder, which is new if it was a tuple, or was missing."""
    if not steps:
        return value
    kind, key = steps[0]
    current = _read_member(holder, steps[0])
    member = _assign(current, steps[1:], value)
    if member is current:
        return holder
    if kind == "object":
        if isinstance(holder, nn.Module) or _is_helper(holder):
            object.__setattr__(holder, str(key), member)
        return holder
    if not isinstance(holder, _CONTAINERS[kind]):
        holder = _CONTAINERS[kind]()
    if kind == "dict":
        holder[key] = member
        if member is None:
            del holder[key]
        return holder

    items = list(holder) if kind == "tuple" else holder
    items.extend([None] * (int(key) + 1 - len(items)))
    items[int(key)] = member
    if member is None and key == len(items) - 1:
        items.pop()
    if kind != "tuple":
        return items
    if hasattr(holder, "_fields") and len(items) == len(holder):
        return type(holder)(*items)
    return tuple(items) or None
