"""The state in the attributes of a user's object, as a tree for checkpoints.

A resumed run creates the object again, and checkpoints have no pickles. So whatever the new object has from its start
is restored in place, which keeps views and shared references. What training has created since is built again, if it
is a number, a text, a path, a tensor, a dtype, a random generator or a container of these. Any other change is
reported as lost, and its attribute keeps the value of the new object. So does an entry of a dict, or an item of a
sequence. A sequence cannot have gaps, so it is lost whole if the new object lacks that item. A log that training has
opened is left out in the same way, but is not state, and so is not lost.

The state of a value is [kind, content, whether the value has been there from the start].
"""

from __future__ import annotations

import hashlib
import inspect
import io
import json
import logging
import random
import zlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from gossipsim.spec.introspection.identity import identify_object
from gossipsim.spec.introspection.references import find_objects, read_closure
from gossipsim.spec.objects.handles import is_handle, is_log
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.trees import Tree, Unsaveable, flatten_tree, is_tree, view_bytes
from gossipsim.utils.user_code import is_user_object

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)

_SEQUENCES = {cls.__name__: cls for cls in (list, tuple, set, frozenset, deque)}
_MAPPINGS = {cls.__name__: cls for cls in (dict, OrderedDict, Counter)}

_DTYPES = [value for value in vars(torch).values() if type(value) is torch.dtype]
_TENSOR_OPTIONS = {str(option): option for option in [*_DTYPES, torch.device("cpu")]}
"""A GPU is not saved, since the resumed run may have another one."""

_TEXT_READERS: dict[str, Callable[[str], object]] = {"path": Path, "tensor option": _TENSOR_OPTIONS.__getitem__}
"""The kinds of values that are saved as a text."""

_UNCHANGED = ["unchanged", None, True]

_OMITTED = ["omitted", None, False]

_ABSENT = object()

_STATE_DICT = "state_dict()"
"""The name of the only entry, if the object's own methods save it."""

MIN_DATA_ITEMS = 256
"""A longer container is mostly data, such as the vertices of an oracle. Its text shows a change faster than a walk."""

_PART_PACKAGES = ("gossipsim.optim.", "gossipsim.compression.", "gossipsim.strategies.")
"""Their objects are followed like the user's own, since the user's code can change or replace them."""

Place = tuple[object, ...]
"""The way from the object to a value: names of attributes, and positions in containers."""


class _OpenLog(Unsaveable):
    """A value is a log that a new object does not have."""


class ObjectState:
    """Follows the attributes of an object from now on.

    Args:
        selects: Whether to follow an attribute, by its name and its value.
        uses_state_dict: Whether to save the result of the object's `state_dict` instead, if that is a tree.

    Attributes:
        logs: The attributes with logs that the last :meth:`read` has left out.
    """

    def __init__(
        self,
        owner: Any,
        selects: Callable[[str, object], bool] = lambda name, value: True,
        *,
        uses_state_dict: bool = False,
    ) -> None:
        self._owner = owner
        self._selects = selects
        self._originals: dict[Place, object] = {}
        self._identities: dict[Place, str] = {}
        self._enclosing = [id(owner)]
        self._initial_digests: dict[str, str] = {}
        self._lost: list[str] = []
        self.logs: list[str] = []
        self._uses_state_dict = uses_state_dict

        self._is_start = True
        states, _ = self.read()
        self._is_start = False
        self._initial_digests = {name: digest_tree(state) for name, state in states.items()}

    def read(self) -> tuple[dict[str, Tree], list[str]]:
        """The states of the attributes that have changed, and the names of changed attributes that cannot be saved."""
        self._lost = []
        self.logs = []
        if self._uses_state_dict and not self._is_start:
            with suppress(Unsaveable):
                return {_STATE_DICT: _to_tree(self._owner.state_dict())}, []
        attributes = get_attributes(self._owner)
        selected = {name: value for name, value in attributes.items() if self._selects(name, value)}
        states = {}
        for name, state in self._read_attributes(selected, ()).items():
            if name not in self._initial_digests or digest_tree(state) != self._initial_digests[name]:
                states[name] = state
        return states, list(dict.fromkeys(self._lost))

    def restore(self, states: Mapping[str, Tree]) -> list[str]:
        """Restores states returned by :meth:`read`, also those of an equal object in another process.

        Returns:
            The attributes that stay as they are, because their state refers to a value that this object lacks.
        """
        if _STATE_DICT in states:
            self._owner.load_state_dict(states[_STATE_DICT])
            return []
        lost = []
        for name, state in states.items():
            try:
                _restore_attributes(self._owner, {name: state})
            except Unsaveable:
                lost.append(name)
        return lost

    def _read_attributes(self, attributes: Mapping[str, object], place: Place) -> dict[str, Tree]:
        states = {}
        for name, value in attributes.items():
            try:
                states[name] = self._read_value(value, (*place, name))
            except (Unsaveable, RecursionError) as error:
                self._note_loss((*place, name), error)
        return states

    def _read_entry(self, value: object, place: Place) -> Tree:
        try:
            return self._read_value(value, place)
        except Unsaveable as error:
            self._note_loss(place, error)
            return _OMITTED

    def _read_sequence_item(self, value: object, place: Place) -> Tree:
        try:
            return self._read_value(value, place)
        except Unsaveable as error:
            if place not in self._originals:
                raise Unsaveable from error  # even for a log, since the other items are lost with it
            self._note_loss(place, error)
            return _UNCHANGED

    def _note_loss(self, place: Place, error: Exception) -> None:
        names = self.logs if isinstance(error, _OpenLog) else self._lost
        names.append(".".join(part for part in place if isinstance(part, str)))

    def _is_unchanged_data(self, value: object, place: Place) -> bool:
        """Whether a long container of numbers and texts is as it was at the start."""
        if not isinstance(value, list | tuple | dict) or len(value) < MIN_DATA_ITEMS:
            return False
        try:
            digest = hashlib.sha256(json.dumps(value).encode()).hexdigest()
        except TypeError, ValueError:
            return False
        if self._is_start:
            self._identities[place] = digest
        return self._identities.get(place) == digest

    def _read_value(self, value: Any, place: Place) -> Tree:
        if isinstance(value, bool | int | float | str | np.number | np.bool_ | None):
            return ["value", value, False]
        if self._is_start:
            self._originals[place] = value
        original = self._originals.get(place)
        if isinstance(value, Path):
            return _UNCHANGED if isinstance(original, Path) and original == value else ["path", str(value), False]
        if isinstance(value, torch.device | torch.dtype):
            return _read_tensor_option(value, original)
        is_original = original is value
        if id(value) in self._enclosing or _has_no_own_state(value):
            if not is_original:
                raise _OpenLog if isinstance(value, logging.Logger) else Unsaveable
            return _UNCHANGED
        if is_original and self._is_unchanged_data(value, place):
            return _UNCHANGED
        self._enclosing.append(id(value))
        try:
            return [*self._read_content(value, place, is_original), is_original]
        finally:
            self._enclosing.pop()

    def _read_content(self, value: Any, place: Place, is_original: bool) -> tuple[str, Tree]:
        if is_original and isinstance(value, nn.Parameter):
            value = value.detach()
        if isinstance(value, Tensor | np.ndarray) and is_tree(value):
            return "value", value
        if type(value) in GENERATORS:
            return "generator", _read_generator(value)

        cls = type(value)
        if cls in (list, tuple) and not self._is_start and self._has_only_new_logs(value, place):
            raise _OpenLog
        if cls in _SEQUENCES.values() or (is_original and isinstance(value, list | tuple)):
            items = [self._read_sequence_item(item, (*place, index)) for index, item in enumerate(value)]
            return "sequence", [cls.__name__, items, getattr(value, "maxlen", None)]
        if cls in _MAPPINGS.values() or (is_original and isinstance(value, dict)):
            keys = self._read_items(value, (*place, "keys"))
            values = [self._read_entry(entry, (*place, index)) for index, entry in enumerate(value.values())]
            return "mapping", [cls.__name__, keys, values]

        if is_original and _has_state_dict(value):
            with suppress(Unsaveable):
                # The tensors that an optimizer steps may be in no other attribute.
                return "state_dict", [_to_tree(value.state_dict()), self._read_items(_list_stepped(value), place)]
        is_followed = cls is SimpleNamespace or is_user_object(cls) or _is_built_in_part(value)
        if is_original and is_followed and hasattr(value, "__dict__"):
            return "object", self._read_attributes(vars(value), place)
        self._require_unchanged(value, place, is_original)
        return "unchanged", None

    def _has_only_new_logs(self, items: Sequence[object], place: Place) -> bool:
        """Whether a sequence has nothing but logs that training has opened, such as one for each node."""
        has_log = False
        for index, item in enumerate(items):
            if item is None:
                continue
            if (*place, index) in self._originals or not is_log(item):
                return False
            has_log = True
        return has_log

    def _read_items(self, items: Iterable[object], place: Place) -> list[Tree]:
        return [self._read_value(item, (*place, index)) for index, item in enumerate(items)]

    def _require_unchanged(self, value: object, place: Place, is_original: bool) -> None:
        """Raises Unsaveable if a resumed run would lack something of a value that cannot be saved."""
        is_code = inspect.isroutine(value) or inspect.ismodule(value) or isinstance(value, type | partial)
        if is_code or is_handle(value):  # a file, a progress bar or a tracker
            if not is_original:
                raise _OpenLog if is_log(value) else Unsaveable
            if isinstance(value, io.IOBase) and not is_log(value):
                self._require_same_position(value, place)
            for index, iterator in enumerate(_list_bound_iterators(value)):
                self._read_value(iterator, (*place, index))
            return
        if not self._is_start and place not in self._identities:
            raise Unsaveable
        identity = identify_object(_without_caches(value))
        if self._is_start:
            self._identities[place] = identity.digest
        hides_position = isinstance(value, Iterator) and bool(identity.unknown)
        if hides_position or self._identities.get(place) != identity.digest:
            raise Unsaveable

    def _require_same_position(self, file: io.IOBase, place: Place) -> None:
        """Raises Unsaveable if training has read from a file."""
        try:
            position = str(file.tell())
        except OSError:  # as after `next`
            raise Unsaveable from None
        if self._identities.setdefault(place, position) != position:
            raise Unsaveable


def defines_state_dict(value: object) -> bool:
    """Whether the user has written the `state_dict` of an object, and it has `load_state_dict`."""
    method = getattr(type(value), "state_dict", None)
    return _has_state_dict(value) and inspect.isfunction(method) and is_user_object(method)


def find_held_objects(holders: Iterable[object]) -> list[object]:
    """The user's objects within built-in parts, such as the oracle of a feasible set, in a repeatable order."""
    held: dict[int, object] = {}

    def enters(value: object) -> bool:
        if is_user_object(type(value)):
            held[id(value)] = value
            return False
        return isinstance(value, list | tuple | dict | partial | MethodType) or _is_built_in_part(value)

    find_objects(holders, enters)
    return list(held.values())


def digest_tree(tree: Tree) -> str:
    """A digest of a tree's structure and numbers."""
    skeleton, numbers = flatten_tree(tree)
    digest = hashlib.sha256(skeleton.encode())
    for values in numbers:
        # The oracle of each node may hold a large table. CRC-32 shows a change in an eighth of the time of SHA-256.
        digest.update(zlib.crc32(view_bytes(values).data).to_bytes(4))
    return digest.hexdigest()


def _list_bound_iterators(code: object) -> list[object]:
    """The iterators that a call may advance: `rates.__next__`, `partial(next, rates)` or `lambda: next(rates)`."""
    bound = [getattr(code, "__self__", None)] if inspect.isroutine(code) else []
    if isinstance(code, partial):
        bound += code.args
    elif inspect.isfunction(code) and is_user_object(code):
        bound += read_closure(code).values()
    return [value for value in bound if isinstance(value, Iterator) and not is_log(value)]


def _has_no_own_state(value: object) -> bool:
    """Whether a value is data, a logger, or a part of the run such as `nodes`, which the run saves itself."""
    if isinstance(value, Dataset | DataLoader | logging.Logger):
        return True
    is_built_in = type(value).__module__.startswith("gossipsim.")
    return is_built_in and not (isinstance(value, nn.Module | torch.optim.Optimizer) or _is_built_in_part(value))


def _is_built_in_part(value: object) -> bool:
    return type(value).__module__.startswith(_PART_PACKAGES)


def _without_caches(value: object) -> object:
    """An object, or only its other attributes if it has cached properties, as a graph of networkx does."""
    members = inspect.getmembers_static(type(value))
    caches = {name for name, member in members if type(member).__name__ in ("cached_property", "lazy_property")}
    if not caches:
        return value
    return {name: part for name, part in vars(value).items() if name not in caches}


def _has_state_dict(value: object) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def _list_stepped(value: object) -> list[Tensor]:
    if isinstance(value, torch.optim.Optimizer):
        return list(list_parameters(value))
    return []


def _to_tree(state: object) -> Tree:
    """A result of `state_dict()`. Raises Unsaveable if it is not a tree."""
    if isinstance(state, OrderedDict):
        state = dict(state)
    flatten_tree(state)
    return state


def _read_tensor_option(option: torch.device | torch.dtype, original: object) -> Tree:
    if type(original) is type(option) and original == option:  # each `x.device` is a new object
        return _UNCHANGED
    if str(option) not in _TENSOR_OPTIONS:
        raise Unsaveable
    return ["tensor option", str(option), False]


def _read_generator(generator: Any) -> Tree:
    if isinstance(generator, torch.Generator):
        return ["torch", [generator.device.type, generator.get_state()]]
    if isinstance(generator, np.random.Generator):
        return ["numpy", _arrays_to_lists(generator.bit_generator.state)]
    if isinstance(generator, np.random.RandomState):
        return ["RandomState", _arrays_to_lists(generator.get_state(legacy=False))]
    return ["random", generator.getstate()]


def _arrays_to_lists(state: Any) -> Tree:
    """`torch.load` refuses numpy's arrays, and reads the states of `Decentralized`."""
    if isinstance(state, dict):
        return {name: _arrays_to_lists(part) for name, part in state.items()}
    if isinstance(state, np.ndarray):
        return state.tolist()
    return state


def _restore_attributes(owner: object, states: Mapping[str, Tree]) -> None:
    for name, state in states.items():
        if state[0] != "unchanged":
            vars(owner)[name] = _restore_value(vars(owner).get(name, _ABSENT), state)


def _restore_value(current: Any, state: Tree) -> Any:
    """The value with a state: `current` itself if it was restored in place, otherwise a new one."""
    kind, content, is_original = state
    if current is _ABSENT and (is_original or kind == "unchanged"):
        raise Unsaveable
    if kind == "unchanged":
        return current
    if kind == "omitted":
        return _ABSENT
    if kind in _TEXT_READERS:
        return _TEXT_READERS[kind](content)
    original = current if is_original else None
    if kind == "generator":
        return _restore_generator(original, *content)
    if kind == "sequence":
        return _restore_sequence(current, is_original, *content)
    if kind == "mapping":
        return _restore_mapping(current, is_original, *content)

    if kind == "state_dict":
        current.load_state_dict(content[0])
        _restore_items(_list_stepped(current), content[1])
    elif kind == "object":
        _restore_attributes(current, content)
    elif original is None or original.shape != content.shape:
        return content
    elif isinstance(current, Tensor):
        current.detach().copy_(content)
    else:
        current[...] = content
    return current


def _restore_items(current: Iterable[object], states: list[Tree]) -> list[Any]:
    items = iter(current)
    return [_restore_value(next(items, _ABSENT), state) for state in states]


def _restore_sequence(current: Any, is_original: bool, name: str, states: list[Tree], maxlen: int | None) -> Any:
    has_items = isinstance(current, tuple(_SEQUENCES.values()))
    items = _restore_items(current if has_items else (), states)
    if not is_original:
        return deque(items, maxlen) if name == "deque" else _SEQUENCES[name](items)
    if isinstance(current, list | deque):
        current.clear()
        current.extend(items)
    elif isinstance(current, set):
        current.clear()
        current.update(items)
    return current


def _restore_mapping(current: Any, is_original: bool, name: str, keys: list[Tree], values: list[Tree]) -> Any:
    entries = current if isinstance(current, dict) else {}
    restored = {}
    for key, value in zip(_restore_items(entries, keys), _restore_items(entries.values(), values), strict=True):
        if value is not _ABSENT:
            restored[key] = value
        elif key in entries:
            restored[key] = entries[key]
    if not is_original:
        return _MAPPINGS[name](restored)
    current.clear()
    current.update(restored)
    return current


def _restore_generator(generator: Any, library: str, state: Tree) -> Any:
    if library == "torch":
        generator = generator or torch.Generator(state[0])
        generator.set_state(state[1].cpu())
    elif library == "numpy":
        classes = {cls.__name__: cls for cls in np.random.BitGenerator.__subclasses__()}
        generator = generator or np.random.Generator(classes[state["bit_generator"]]())
        generator.bit_generator.state = state
    elif library == "RandomState":
        generator = generator or np.random.RandomState()
        generator.set_state(state)
    else:
        generator = generator or random.Random()
        generator.setstate(state)
    return generator
