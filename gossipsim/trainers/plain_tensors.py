"""Refuses a model that keeps state in a plain tensor attribute, which evaluations and checkpoints would omit.

State is a value that a step leaves, and that reaches the output or the loss of a later step or of an evaluation. A log
never does. Nor does a tensor that each pass computes again, as with `prune`. A cache does, but it stays as it is, or
changes its shape. Only attributes that training has changed are followed, for one step and one batch of an evaluation.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.trainers.value_flow import ValueFlow, get_storage
from gossipsim.utils.tensor_changes import compute_checksum, read_values
from gossipsim.utils.torch_private import pytree

MAX_MEMBERS = 16
"""A tuple, list or dict of this size may be the state of a recurrent layer. A longer one is data, or a log."""

_OF_EVERY_MODULE = frozenset(vars(nn.Module()))


class _Attribute(NamedTuple):
    """The tensors of an attribute, without a reference to them."""

    form: list[object]
    values: list[object]


class PlainTensorWatch:
    """Observes the models of the nodes of this process.

    Attributes:
        doubtful: The names that may be state, although no result has shown it.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self.doubtful: set[str] = set()
        self._models = models
        self._before: list[dict[str, _Attribute]] = []
        self._left: dict[str, nn.Module] = {}  # the changed attributes, each with a model that has it
        self._rewritten: set[str] = set()  # those of them that have kept their form
        self._evaluated: set[str] = set()
        self._flow: ValueFlow | None = None
        self._exits = ExitStack()

    def begin_step(self) -> None:
        """Begins to follow the values that earlier steps have left."""
        self._before = list(map(_read_attributes, self._models))
        if self._left:
            self._flow = self._exits.enter_context(_follow(self._models, self._left))

    def end_step(self) -> None:
        """Raises ValueError if the step has used such a value, and has replaced it by another one."""
        flow = self._flow
        self.close()
        earlier = set(self._rewritten)
        changed, rewritten = self._note_changes()
        if flow is not None:
            _refuse(flow.in_results & rewritten, "the next step")
            self.doubtful |= (flow.in_results | flow.in_python) & (changed | earlier)

    def close(self) -> None:
        """Stops following a step."""
        self._flow = None
        self._exits.close()

    def keep_first_model(self) -> None:
        """Makes later looks cheap. They find the attributes that begin to change after the first steps."""
        self._models = self._models[:1]
        self._before = self._before[:1]

    def look_again(self) -> None:
        """Notes the changes since the last look."""
        if self._before and self._flow is None:
            self._note_changes()

    @contextmanager
    def observe_evaluation(self, model: nn.Module) -> Iterator[None]:
        """A context for a pass of the evaluations' model. Raises ValueError if it needs a value of the nodes."""
        names = self._left.keys() - self._evaluated
        if not names:
            yield
            return
        with ExitStack() as exits:
            outdated = [name for name in sorted(names) if self._prepare(name, model, exits)]
            with _follow([model], outdated) as flow:
                yield
        _refuse(flow.in_results, "an evaluation")
        self.doubtful |= flow.in_python
        self._evaluated.update(outdated, names - self._rewritten)

    def _prepare(self, name: str, model: nn.Module, exits: ExitStack) -> bool:
        """Whether a model lacks the value of a node. If it has no tensor to follow, it gets a copy until `exits`."""
        left = _find_tensors(self._left[name]).get(name, [])
        own = _find_tensors(model).get(name, [])
        if _describe_form(own) == _describe_form(left):
            return list(map(compute_checksum, own)) != list(map(compute_checksum, left))
        path, _, attribute = name.rpartition(".")
        module = dict(model.named_modules()).get(path)
        if name not in self._rewritten or module is None or not left:
            return False
        attributes = vars(module)
        if attribute in attributes:
            exits.callback(attributes.__setitem__, attribute, attributes[attribute])
        else:
            exits.callback(attributes.pop, attribute, None)
        value = getattr(self._left[name].get_submodule(path), attribute)
        attributes[attribute] = pytree.tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), value)
        return True

    def _note_changes(self) -> tuple[set[str], set[str]]:
        """The attributes that have changed since the last look, and those of them that have kept their form."""
        changed: set[str] = set()
        rewritten: set[str] = set()
        for index, model in enumerate(self._models):
            before = self._before[index]
            self._before[index] = _read_attributes(model)
            for name, attribute in self._before[index].items():
                if attribute == before.get(name):
                    continue
                changed.add(name)
                self._left[name] = model
                if name in before and attribute.form == before[name].form:
                    rewritten.add(name)
        self._evaluated -= rewritten - self._rewritten
        self._rewritten |= rewritten
        return changed, rewritten


def _refuse(names: Collection[str], reader: str) -> None:
    if names:
        attribute = min(names).rpartition(".")[2]
        raise ValueError(
            f"training changes the tensor {abbreviate_names(sorted(names))}, and {reader} reads it, but evaluations, "
            f"checkpoints and the returned model have only parameters and buffers; in __init__, write "
            f'self.register_buffer("{attribute}", ...)'
        )


@contextmanager
def _follow(models: Sequence[nn.Module], names: Collection[str]) -> Iterator[ValueFlow]:
    """A context that follows some attributes. The outputs of modules with parameters count as results."""
    followed = [
        (name, tensor)
        for model in models
        for name, tensors in _find_tensors(model).items()
        if name in names
        for tensor in tensors
    ]
    flow = ValueFlow(followed)
    if not followed:
        yield flow
        return
    followed.clear()  # the step may free them
    # A module without parameters may be a meter, whose output is a log.
    layers = {id(module) for model in models for module in model.modules() if any(True for _ in module.parameters())}

    def note_output(module: nn.Module, inputs: object, output: object) -> None:
        if id(module) in layers:
            flow.note_result(output)

    with register_module_forward_hook(note_output), flow:  # a hook in the model would be copied and saved with it
        yield flow


def _find_tensors(model: nn.Module) -> dict[str, list[Tensor]]:
    """The tensors in plain attributes, by dotted name. Views of parameters and buffers are left out."""
    found = {}
    for path, module in model.named_modules():
        for name, value in vars(module).items():
            if name not in _OF_EVERY_MODULE and (tensors := _list_members(value)):
                found[f"{path}.{name}".lstrip(".")] = tensors
    if not found:
        return found
    stored = {get_storage(tensor) for tensor in (*model.parameters(), *model.buffers())}
    return {name: tensors for name, tensors in found.items() if stored.isdisjoint(map(get_storage, tensors))}


def _list_members(value: Any) -> list[Tensor]:
    members: Iterable[object] = [value]
    if type(value) in (tuple, list, dict) and len(value) <= MAX_MEMBERS:
        members = value.values() if isinstance(value, dict) else value
    return [member for member in members if type(member) is Tensor and get_storage(member) is not None]


def _read_attributes(model: nn.Module) -> dict[str, _Attribute]:
    return {
        name: _Attribute(_describe_form(tensors), list(map(read_values, tensors)))
        for name, tensors in _find_tensors(model).items()
    }


def _describe_form(tensors: Iterable[Tensor]) -> list[object]:
    return [(tensor.shape, tensor.dtype, tensor.device) for tensor in tensors]
