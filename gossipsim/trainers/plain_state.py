"""Finds the state in the plain attributes of a model, which :mod:`gossipsim.engines.model_state` then carries.

State is a value that a step leaves, and that reaches the output or the loss of a later step or of an evaluation. A log
never does. Nor does a tensor that each pass computes again, as with `prune`. A cache does, but it stays as it is, or
changes its shape.

A tensor that training has changed is followed through one step and one batch of an evaluation. Until then it is carried
if it may be state, which does no harm. Arrays and numbers cannot be followed, so the source decides whether they are
logs. Each process collects facts, and all of them decide from their union.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import IntFlag, auto
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from gossipsim.engines.model_state import (
    Leaf,
    Place,
    carry_attributes,
    find_holders,
    follow_model,
    format_place,
    list_leaves,
)
from gossipsim.engines.private_loop import format_state_error
from gossipsim.spec.introspection.log_variables import Variable, VariableFlow
from gossipsim.trainers.value_flow import ValueFlow
from gossipsim.utils.tensor_changes import MAX_READ_ENTRIES, compute_checksum, read_values
from gossipsim.utils.torch_private import get_version
from gossipsim.utils.trees import Tree
from gossipsim.world import World

FIRST_STEPS = 2
"""Steps after each of which the models are compared. Later changes are found before evaluations and checkpoints."""

MAX_FOLLOWED_STEPS = 20
"""Following is slow, and has to wait until a node trains a second time. What is still unknown then stays carried."""


class Fact(IntFlag):
    """What is known about an attribute that training has changed. Checkpoints store these numbers."""

    TENSOR = auto()  # it holds one
    NUMERIC_ATTRIBUTE = auto()  # it travels as such: an integer or a flag of a module, which has no mean
    CHANGED_IN_STEP = auto()  # and not only by a callback
    RESIZED = auto()  # it has got its first value, or another shape or length
    EVOLVES = auto()  # its values depend on the training, and not only on its shape
    MISSING = auto()  # evaluations have not given it a value

    # From the source
    LOG = auto()
    ACCUMULATES = auto()  # it grows from its last value, and may reach a result, if only in a later phase

    # From following its tensors
    FOLLOWED_IN_STEP = auto()
    FOLLOWED_IN_EVALUATION = auto()
    READ_IN_STEP = auto()
    READ_IN_EVALUATION = auto()
    WRITTEN_IN_EVALUATION = auto()

    SIZE = auto()  # it holds a length of a tensor beside it, as the key of a cache does
    NO_KEY = auto()  # it has changed while no tensor beside it took that length, or it may describe a buffer


def is_state(facts: Fact) -> bool:
    """Whether the facts show that a later pass reads what training has left in an attribute."""
    if Fact.TENSOR not in facts:
        is_left_behind = facts & (Fact.LOG | Fact.NUMERIC_ATTRIBUTE)
        return not is_left_behind and bool(facts & (Fact.EVOLVES | Fact.MISSING | Fact.ACCUMULATES))
    if Fact.MISSING | Fact.READ_IN_EVALUATION in facts:
        return True
    if facts & (Fact.READ_IN_STEP | Fact.READ_IN_EVALUATION):
        return Fact.EVOLVES in facts
    return Fact.EVOLVES | Fact.ACCUMULATES in facts and Fact.WRITTEN_IN_EVALUATION not in facts


def may_be_state(facts: Fact, *, is_first_step: bool) -> bool:
    """Whether a tensor has yet to be followed before it can be left behind."""
    if Fact.TENSOR not in facts or Fact.LOG in facts:
        return False
    if Fact.FOLLOWED_IN_STEP not in facts:
        return is_first_step or bool(facts & (Fact.EVOLVES | Fact.MISSING))
    is_settled = facts & (Fact.FOLLOWED_IN_EVALUATION | Fact.WRITTEN_IN_EVALUATION)
    return not is_settled and bool(facts & (Fact.EVOLVES | Fact.MISSING))


class _Reading(NamedTuple):
    """The values of an attribute, without a reference to them."""

    form: list[object]
    values: list[object]


class _Observation:
    """Follows some attributes of models while it is entered. The outputs of modules with parameters are results."""

    def __init__(self, models: Sequence[nn.Module], places: Collection[Place], exits: ExitStack) -> None:
        tensors = [
            ((id(model), leaf.attribute), leaf.value)
            for model in (models if places else ())
            for leaf in list_leaves(model)
            if isinstance(leaf.value, Tensor) and leaf.attribute in places
        ]
        self.followed = {key for key, _ in tensors}
        self.flow = ValueFlow((repr(key), tensor) for key, tensor in tensors)
        self.have_run: set[int] = set()  # the ids of models
        # A module without parameters may be a meter, whose output is a log.
        self._models = {
            id(module): id(model)
            for model in (models if tensors else ())
            for module in model.modules()
            if any(True for _ in module.parameters())
        }
        if tensors:  # a hook in the model would be copied and saved with it
            exits.enter_context(register_module_forward_hook(self._note_output))
            exits.enter_context(self.flow)

    def _note_output(self, module: nn.Module, inputs: object, output: object) -> None:
        if id(module) in self._models:
            self.have_run.add(self._models[id(module)])
            self.flow.note_result(output)

    def has_read(self, key: tuple[int, Place], facts: Fact) -> bool:
        """A value that has become a number of Python cannot be followed, so the source decides."""
        return repr(key) in self.flow.in_results or (repr(key) in self.flow.in_python and Fact.LOG not in facts)


class PlainStateWatch:
    """Observes the models of the nodes of this process, and tells them and the evaluations' model what to carry.

    Args:
        template: The model of the evaluations.
        read_source: Returns the flow of values in the user's source.
        is_private: Whether state is an error, since it depends on the samples without noise.
    """

    def __init__(
        self,
        list_models: Callable[[], Sequence[nn.Module]],
        template: nn.Module,
        read_source: Callable[[], VariableFlow],
        *,
        is_private: bool,
    ) -> None:
        self._list_models = list_models
        self._template = template
        self._read_source = read_source
        self._is_private = is_private
        self._facts: dict[Place, Fact] = {}
        self._carried: set[Place] = set()
        self._before: Any = WeakIdKeyDictionary()  # the readings of each model
        self._observation: _Observation | None = None
        self._exits = ExitStack()
        self._first_steps = FIRST_STEPS  # those that are left, among the steps in which this process trains
        self._followed_steps = 0
        self._has_evaluated = False
        self._written_in_evaluation: set[Place] = set()

        follow_model(template)
        self._template_holders = find_holders(template)
        self._initial_holders = set(find_holders([*list_models(), template][0]))
        self._look()

    def begin_step(self) -> None:
        """Begins to follow the values that earlier steps have left, if some have not been followed yet."""
        if not self._first_steps and not self._list_unfollowed():
            return
        self._look()  # a callback may have changed them
        self._observation = _Observation(self._list_models(), self._list_unfollowed(), self._exits)

    def end_step(self, *, has_trained: bool) -> None:
        """Notes what the step has changed and read. Raises ValueError if a private run has state."""
        observation = self._observation
        unfollowed = self._list_unfollowed()
        self.close()
        if observation is None or not has_trained:
            return
        self._first_steps = max(0, self._first_steps - 1)
        self._followed_steps += bool(unfollowed)
        changed = self._look()
        for _, place in changed:
            self._facts[place] |= Fact.CHANGED_IN_STEP
        for key in observation.followed:
            model, place = key
            if observation.has_read(key, self._facts[place]):
                self._facts[place] |= Fact.FOLLOWED_IN_STEP | Fact.READ_IN_STEP
                if key in changed:  # a cache that must grow is computed again, and its old values are not read
                    self._facts[place] |= Fact.EVOLVES
            elif model in observation.have_run:
                self._facts[place] |= Fact.FOLLOWED_IN_STEP
        self._refuse_under_privacy()
        self._tell_models()

    def close(self) -> None:
        """Stops following a step."""
        self._observation = None
        self._exits.close()

    def agree(self, world: World, step: int, *, for_files: bool) -> None:
        """Makes the models of all processes carry the same attributes. Collective."""
        if self._observation is None or not self._observation.followed:  # a round can end within a followed step
            self._look()
        for entries in world.all_gather_json(self.state_dict()):
            self._add_facts(entries)
        self._refuse_under_privacy()
        self._carried = set()
        if not (self._is_private and for_files):
            is_first_step = step < FIRST_STEPS
            self._carried = {p for p, facts in self._facts.items() if may_be_state(facts, is_first_step=is_first_step)}
        self._tell_models()

    @contextmanager
    def observe_evaluation(self) -> Iterator[None]:
        """A context for a pass of the evaluations' model. Raises ValueError if a private run has state."""
        unknown = [place for place in self._carried if Fact.FOLLOWED_IN_EVALUATION not in self._facts[place]]
        if self._has_evaluated and not unknown:
            yield
            return
        leaves = [leaf for leaf in list_leaves(self._template) if isinstance(leaf.value, Tensor)]
        before = {leaf.place: (leaf.value, _read_version(leaf.value)) for leaf in leaves}
        with ExitStack() as exits:
            observation = _Observation([self._template], unknown, exits)
            yield
        self._has_evaluated = True
        for leaf in list_leaves(self._template):
            tensor, version = before.get(leaf.place, (None, None))
            if isinstance(leaf.value, Tensor) and (leaf.value is not tensor or _read_version(leaf.value) != version):
                self._written_in_evaluation.add(leaf.attribute)
        for key in observation.followed:
            _, place = key
            self._facts[place] |= Fact.FOLLOWED_IN_EVALUATION
            if observation.has_read(key, self._facts[place]):
                self._facts[place] |= Fact.READ_IN_EVALUATION
        self._refuse_under_privacy()

    def list_lost(self) -> list[str]:
        """The names of state that a new model cannot take, since training has created the object that holds it."""
        lost = []
        for place in self._list_state():
            holders = [place[:index] for index, (kind, _) in enumerate(place) if kind == "object" and index > 1]
            if not all(holder in self._initial_holders for holder in holders):
                lost.append(format_place(place))
        return lost

    def state_dict(self) -> Tree:
        """The facts, for JSON."""
        return [[[list(step) for step in place], int(facts)] for place, facts in self._facts.items()]

    def load_state_dict(self, state: Tree) -> None:
        """Restores :meth:`state_dict`, after the nodes."""
        self._add_facts(state)
        self._before.clear()
        self._look()

    def _add_facts(self, entries: Tree) -> None:
        for steps, facts in entries:
            place = tuple(map(tuple, steps))
            self._facts[place] = self._facts.get(place, Fact(0)) | Fact(facts)

    def _list_unfollowed(self) -> list[Place]:
        if self._followed_steps == MAX_FOLLOWED_STEPS:
            return []
        return [p for p, facts in self._facts.items() if Fact.TENSOR in facts and Fact.FOLLOWED_IN_STEP not in facts]

    def _list_state(self, carried: Collection[Place] = ()) -> set[Place]:
        """The attributes that are known to be state. A number that describes a cache goes only where the cache goes.

        Args:
            carried: The tensors that are carried although they may be no state.
        """
        state = {place for place, facts in self._facts.items() if is_state(facts)}
        left = {place: facts for place, facts in self._facts.items() if place not in state and place not in carried}
        caches = {place[:-1] for place, facts in left.items() if _is_cache(facts) and len(place) > 2}
        resized = {place[:-1] for place, facts in left.items() if Fact.TENSOR | Fact.RESIZED in facts}
        keys = set()
        for place in state:
            facts = self._facts[place]
            is_size = Fact.SIZE in facts and Fact.ACCUMULATES not in facts
            if Fact.TENSOR not in facts and (place[:-1] in caches or (is_size and place[:-1] in resized)):
                keys.add(place)
        return state - keys

    def _refuse_under_privacy(self) -> None:
        if not self._is_private:
            return
        if state := [p for p in self._list_state() if self._facts[p] & (Fact.TENSOR | Fact.CHANGED_IN_STEP)]:
            raise ValueError(format_state_error(sorted(map(format_place, state))))

    def _tell_models(self) -> None:
        attributes = self._carried | self._list_state(self._carried)
        if self._is_private:
            attributes -= self._list_state() - self._carried
        keys = self._find_keys()
        attributes |= {key for key, caches in keys.items() if caches <= attributes}
        carry_attributes(self._template, attributes, keys)
        for model in self._before:
            carry_attributes(model, attributes, keys, is_provisional=self._first_steps > 0)

    def _find_keys(self) -> dict[Place, set[Place]]:
        """The lengths that a model notes whenever it fills a cache, each with the tensors that it may describe."""
        if self._is_private:  # the engine checks all numbers of the modules
            return {}
        resized = [
            p for p, facts in self._facts.items() if Fact.TENSOR | Fact.RESIZED in facts and Fact.LOG not in facts
        ]
        keys = {}
        for place, facts in self._facts.items():
            if Fact.SIZE in facts and not facts & (Fact.TENSOR | Fact.NO_KEY):
                keys[place] = {other for other in resized if other[:-1] == place[:-1]}
        return {place: caches for place, caches in keys.items() if caches}

    def _look(self) -> set[tuple[int, Place]]:
        """Notes the changes since the last look. Returns the changed attributes, each with the id of its model."""
        changed = set()
        shared = set(map(id, self._template_holders.values()))  # such as a temperature that a callback lowers
        evaluated = None
        for model in self._list_models():
            if model not in self._before:
                follow_model(model)
            attributes = _group_leaves(model)
            readings = {place: _read_leaves(leaves) for place, leaves in attributes.items()}
            before = self._before.get(model, readings)
            self._before[model] = readings
            renewed = {place: leaves for place, leaves in attributes.items() if before.get(place) != readings[place]}
            for place, leaves in renewed.items():
                earlier = before.get(place)
                if id(leaves[0].owner) in shared:
                    continue
                changed.add((id(model), place))
                self._note_change(place, leaves)
                is_flag = leaves[0].place == place and type(leaves[0].value) is int and leaves[0].value in (0, 1)
                if not is_flag and _holds_size(place, attributes):
                    self._facts[place] |= Fact.SIZE
                if not _holds_size(place, renewed) or _holds_buffer_size(leaves[0]):
                    self._facts[place] |= Fact.NO_KEY
                if Fact.EVOLVES not in self._facts[place]:
                    evaluated = evaluated or _group_leaves(self._template)
                    has_same_form = earlier is not None and earlier.form == readings[place].form
                    self._facts[place] |= self._judge_change(leaves, evaluated.get(place), has_same_form=has_same_form)
        for place in self._written_in_evaluation & self._facts.keys():
            self._facts[place] |= Fact.WRITTEN_IN_EVALUATION
        self._tell_models()
        return changed

    def _note_change(self, place: Place, leaves: Sequence[Leaf]) -> None:
        facts = self._facts.get(place, Fact(0))
        if any(isinstance(leaf.value, Tensor) for leaf in leaves):
            facts |= Fact.TENSOR
        # Under privacy, the engine checks all numbers of the modules themselves.
        is_numeric_attribute = isinstance(leaves[0].value, int | float if self._is_private else int)
        if is_numeric_attribute and len(leaves[0].place) == 2:
            facts |= Fact.NUMERIC_ATTRIBUTE
        elif place not in self._facts or Fact.NUMERIC_ATTRIBUTE in facts:
            facts = facts & ~Fact.NUMERIC_ATTRIBUTE | self._ask_source(leaves[0])
        self._facts[place] = facts

    def _ask_source(self, leaf: Leaf) -> Fact:
        place = leaf.attribute
        index = max(index for index, (kind, _) in enumerate(place) if kind == "object")
        key = str(place[index + 1][1]) if index + 1 < len(place) else None
        variable = Variable(f".{place[index][1]}", key)
        source = self._read_source()
        if source.is_log(variable):
            return Fact.LOG
        is_history = leaf.place[-1][0] in ("list", "deque") and source.reaches_result(variable)
        return Fact.ACCUMULATES if source.is_counter(variable) or is_history else Fact(0)

    def _judge_change(self, leaves: list[Leaf], evaluated: list[Leaf] | None, *, has_same_form: bool) -> Fact:
        """Evaluations fill a cache with the same values as training, unlike a mean of the first batch."""
        is_comparable = evaluated is not None and _describe_form(evaluated) == _describe_form(leaves)
        if self._has_evaluated and evaluated is not None and is_comparable:
            is_equal = list(map(_compute_checksum, evaluated)) == list(map(_compute_checksum, leaves))
            if not is_equal or (has_same_form and isinstance(leaves[0].value, Tensor)):  # only some entries are read
                return Fact.EVOLVES
            return Fact.RESIZED
        if has_same_form:
            return Fact.EVOLVES
        is_list_of_numbers = leaves[0].place != leaves[0].attribute and not isinstance(leaves[0].value, Tensor)
        if self._has_evaluated and evaluated is None and not is_list_of_numbers:
            return Fact.RESIZED | Fact.MISSING
        return Fact.RESIZED


def _is_cache(facts: Fact) -> bool:
    return Fact.RESIZED in facts and not facts & (Fact.EVOLVES | Fact.LOG) and not is_state(facts)


def _holds_size(place: Place, attributes: Mapping[Place, Sequence[Leaf]]) -> bool:
    """Whether an attribute holds a length of a tensor in the same holder."""
    integers = {leaf.value for leaf in attributes[place] if type(leaf.value) is int}
    if not integers:
        return False
    beside = [leaf.value for other, leaves in attributes.items() if other[:-1] == place[:-1] for leaf in leaves]
    return any(isinstance(value, Tensor) and not integers.isdisjoint(value.shape) for value in beside)


def _holds_buffer_size(leaf: Leaf) -> bool:
    if type(leaf.value) is not int or not isinstance(leaf.owner, nn.Module):
        return False
    return any(leaf.value in buffer.shape for buffer in leaf.owner.buffers(recurse=False) if not is_lazy(buffer))


def _group_leaves(model: nn.Module) -> dict[Place, list[Leaf]]:
    attributes = defaultdict(list)
    for leaf in list_leaves(model):
        attributes[leaf.attribute].append(leaf)
    return dict(attributes)


def _read_leaves(leaves: Sequence[Leaf]) -> _Reading:
    values = [read_values(leaf.value) if isinstance(leaf.value, Tensor) else _compute_checksum(leaf) for leaf in leaves]
    return _Reading(_describe_form(leaves), values)


def _describe_form(leaves: Sequence[Leaf]) -> list[object]:
    """Places, shapes and types. A number may turn from an integer into a float."""
    return [
        (place, value.shape, value.dtype) if isinstance(value, Tensor | np.ndarray) else place
        for place, value, _ in leaves
    ]


def _compute_checksum(leaf: Leaf) -> object:
    if isinstance(leaf.value, Tensor):
        return compute_checksum(leaf.value)
    if isinstance(leaf.value, np.ndarray):  # it has no version counter, so more of it is read
        stride = (leaf.value.size // MAX_READ_ENTRIES**2) | 1
        return zlib.crc32(np.ascontiguousarray(leaf.value.reshape(-1)[::stride]).view(np.uint8).data)
    return repr(leaf.value)


def _read_version(tensor: Tensor) -> int | None:
    return None if tensor.is_inference() else get_version(tensor)
