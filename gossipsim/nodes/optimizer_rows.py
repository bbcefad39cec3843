"""The state of the nodes' optimizers as rows (n, d), for `nodes.read_optimizer_state` and `write_optimizer_state`.

Most optimizers create their state in their first step, and some fail if only a part of it exists. A write before that
step therefore needs the rest of the initial state, which a step of a spare optimizer shows.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from gossipsim.engines.layout import list_trainable_parameters
from gossipsim.engines.optimizer_state import clear_optimizer, has_train_eval_modes, list_state_holders
from gossipsim.nodes.hosted import HostedModels
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.stacked_state import SHARED_COUNTERS, stack_entries
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

Place = tuple[int, int]
"""The index of an optimizer in :func:`list_state_holders`, and that of a parameter in the row."""

_PARAMETER = object()
"""Stands for a copy of the parameter in an initial state."""


class _Slot(NamedTuple):
    """The state of one parameter, for one node or for a block of stacked nodes.

    Attributes:
        rows: The position of the node, or the slice of the block.
    """

    holder: Optimizer
    parameter: Tensor
    place: Place
    rows: int | slice

    def find(self, name: str) -> Tensor | None:
        """The entry with this name, if it has the shape of the parameter."""
        value = self.holder.state.get(self.parameter, {}).get(name)
        return value if _is_like_parameter(name, value, self.parameter) else None


class OptimizerRows:
    """Reads and writes the entries of `optimizer.state` that have the shape of their parameter.

    Attributes:
        has_stepped: Whether optimizers of this process have taken a step since they were created or reset.
    """

    def __init__(self, models: HostedModels) -> None:
        self._models = models
        self._layout = models.context.layout
        self.has_stepped = False
        self._found: set[str] = set()
        self._not_found: set[str] = set()  # the next step must create them
        self._initial_states: dict[str, dict[Place, dict[str, Any]]] = {}

    def read(self, name: str, out: Tensor) -> None:
        """Copies the entries that the hosted nodes have into their places in `out` (n, d)."""
        for slot in self._iter_slots(range(len(out))):
            if (value := slot.find(name)) is not None:
                self._select(out, slot).copy_(value.detach().to_dense())
                self._found.add(name)
        if name not in self._found:
            self._not_found.add(name)
            if self.has_stepped:
                self._refuse_unknown_names()

    @torch.no_grad()
    def write(self, name: str, rows: Sequence[int], values: Tensor) -> None:
        """Sets the entries of these nodes to their rows of `values` (n, d)."""
        for slot in self._iter_slots(rows):
            if name not in self._list_names(slot):
                self._create_state(slot, name)
            if (target := slot.find(name)) is not None:
                target.copy_(self._select(values, slot))
                self._found.add(name)
        if rows and name not in self._found:  # such as a counter
            self._not_found.add(name)
            self._refuse_unknown_names()

    def note_step(self, rows: Sequence[int]) -> None:
        """Runs after the optimizers of these nodes have stepped. Raises ValueError for a name that they lack."""
        if not rows:
            return
        self.has_stepped = True
        if self._not_found:
            self._refuse_unknown_names()

    def _refuse_unknown_names(self) -> None:
        slots = list(self._iter_slots(range(len(self._models.context.X))))
        self._found |= {name for slot in slots for name in self._list_names(slot) if slot.find(name) is not None}
        unknown = self._not_found - self._found
        self._not_found.clear()
        if unknown and not self._models.context.finiteness.since.any():  # a node that has diverged may skip its step
            raise ValueError(self._explain_unknown_name(min(unknown), self._found))

    def _explain_unknown_name(self, name: str, known: set[str]) -> str:
        optimizer = type(self._models.engine.optimizers[0]).__name__
        offer = f"it has {', '.join(map(repr, sorted(known)))}" if known else "with these settings, it has none"
        return f"{optimizer} has no state {name!r} with the shape of its parameters; {offer}"

    @staticmethod
    def _list_names(slot: _Slot) -> list[str]:
        """The names of the slot's entries, of any shape."""
        return [name for name, value in slot.holder.state.get(slot.parameter, {}).items() if value is not None]

    def _iter_slots(self, rows: Sequence[int]) -> Iterator[_Slot]:
        for optimizer, parameters, own_rows in self._models.engine.iter_optimizers(rows):
            for holder, parameter, place in _iter_places(optimizer, parameters):
                yield _Slot(holder, parameter, place, own_rows)

    def _select(self, matrix: Tensor, slot: _Slot) -> Tensor:
        """The slot's part of a matrix (n, d), as a view with the shape of its parameter."""
        return matrix[slot.rows, self._layout.slices[slot.place[1]]].view(slot.parameter.shape)

    def _create_state(self, slot: _Slot, name: str) -> None:
        """Gives a parameter the entry and the initial state that must come with it, if its optimizer has one."""
        if name not in self._initial_states:
            self._initial_states[name] = self._find_initial_states(name)
        current = self._select(self._models.context.X, slot)
        for key, value in self._initial_states[name].get(slot.place, {}).items():
            if value is _PARAMETER:
                entry = current.clone(memory_format=torch.contiguous_format)
            elif isinstance(slot.rows, slice):
                entry = stack_entries(key, [copy.deepcopy(value)] * len(current), slot.parameter)
            else:
                entry = copy.deepcopy(value)
            state = slot.holder.state[slot.parameter]
            if state.get(key) is None:
                state[key] = entry

    def _find_initial_states(self, name: str) -> dict[Place, dict[str, Any]]:
        """The state with which an optimizer takes its first step, for each parameter that gets the entry `name`."""
        try:
            plain = self._step_spare_optimizer({})
        except TRIAL_ERRORS as error:
            raise ValueError(
                f"write_optimizer_state: the optimizer has no state {name!r} yet, and a copy of it cannot step to "
                "show its initial state; write it after the first step"
            ) from error
        places = [place for place, state in plain.items() if name in state.shaped]
        if not places:
            raise ValueError(
                self._explain_unknown_name(name, {key for state in plain.values() for key in state.shaped})
            )

        # An optimizer that creates its entries one by one may set them to the result of its first step, such as the
        # gradient. It then needs only the written entry, which must have an effect on the next value.
        alone = {place: {name: torch.ones_like(plain[place][name])} for place in places}
        try:
            written = self._step_spare_optimizer(alone)
            if not any(torch.equal(written[place][name], plain[place][name]) for place in places):
                return alone
        except TRIAL_ERRORS:
            pass
        return {place: plain[place].first_values for place in places}

    @trial_mode()
    def _step_spare_optimizer(self, states: dict[Place, dict[str, Any]]) -> dict[Place, _WatchedState]:
        """The states of a new optimizer after a step with zero gradients from these states."""
        with seeded(self._models.config.seed, None, "trial"):
            optimizer, parameters = self._build_spare_optimizer()
            for p in parameters:
                p.grad = torch.zeros_like(p)
            if has_train_eval_modes(optimizer):
                optimizer.train()  # type: ignore[attr-defined]
            for holder in list_state_holders(optimizer):
                holder.state = _WatchedStates(holder.state)
            places = list(_iter_places(optimizer, parameters))
            for holder, p, place in places:
                holder.state[p].update(copy.deepcopy(states.get(place, {})))
            for member in getattr(optimizer, "members", [optimizer]):
                member.step()
        return {place: holder.state[p] for holder, p, place in places}

    def _build_spare_optimizer(self) -> tuple[Optimizer, Sequence[Tensor]]:
        """A new optimizer, and its parameters. Unlike zeros, their random values show which entries copy them."""
        models = self._models
        if models.engine.get_users_model() is None:
            model = models.config.initial_model(0, models.context.X.device)
            parameters: Sequence[Tensor] = list_trainable_parameters(model)
            for p in parameters:
                p.detach().normal_()
            return models.config.optimizer(model)[0], parameters

        (users,) = models.engine.iter_optimizers([0])  # only the user's script can build another one
        optimizer, copies = copy.deepcopy((users.optimizer, list(users.parameters)))
        for holder in list_state_holders(optimizer):
            vars(holder).pop("step", None)  # it would run a round of the strategy
        clear_optimizer(optimizer)
        for parameter in copies:
            parameter.detach().normal_()
        return optimizer, copies


class _WatchedStates(defaultdict[Any, Any]):
    """An `optimizer.state` in which each parameter has a :class:`_WatchedState`."""

    def __init__(self, states: dict[Any, Any]) -> None:
        super().__init__(dict)
        for key, entries in states.items():
            self[key] = entries

    def __setitem__(self, key: Any, entries: Any) -> None:
        super().__setitem__(key, _WatchedState(key, entries) if isinstance(key, Tensor) else entries)

    def __missing__(self, key: Any) -> Any:
        self[key] = {}
        return self[key]


class _WatchedState(dict[str, Any]):
    """The state of a parameter, which keeps a copy of the first value of each entry."""

    def __init__(self, parameter: Tensor, entries: dict[str, Any]) -> None:
        super().__init__()
        self._parameter = parameter
        self.first_values: dict[str, Any] = {}
        self.update(entries)

    def __setitem__(self, name: str, value: Any) -> None:
        if name not in self.first_values:
            is_copy = _is_like_parameter(name, value, self._parameter) and torch.equal(value, self._parameter)
            self.first_values[name] = _PARAMETER if is_copy else copy.deepcopy(value)
        super().__setitem__(name, value)

    def update(self, *entries: Any, **named: Any) -> None:
        for name, value in dict(*entries, **named).items():
            self[name] = value

    def setdefault(self, name: str, default: Any = None) -> Any:
        if name not in self:
            self[name] = default
        return self[name]

    @property
    def shaped(self) -> set[str]:
        """The names of the entries with the shape of the parameter."""
        return {name for name, value in self.items() if _is_like_parameter(name, value, self._parameter)}


def _iter_places(optimizer: Optimizer, parameters: Sequence[Tensor]) -> Iterator[tuple[Optimizer, Tensor, Place]]:
    """Each of a row's parameters with each optimizer that steps it."""
    indices = {id(p): index for index, p in enumerate(parameters)}
    for number, holder in enumerate(list_state_holders(optimizer)):
        for p in list_parameters(holder):
            if id(p) in indices:
                yield holder, p, (number, indices[id(p)])


def _is_like_parameter(name: str, value: object, parameter: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape == parameter.shape and name not in SHARED_COUNTERS
