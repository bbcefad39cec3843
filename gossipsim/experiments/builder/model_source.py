"""Calls the class or function that creates the model of a run, as seldom as possible.

Checks, trials and nodes all need models, and the user's function may load a large file each time. It is called twice to
inspect it. If that shows that a copy of its model equals a new one, it is called once more for each further state of
the random generators, and all other models are copies.

`_read_state` collects what decides whether a copy equals a new model.
"""

from __future__ import annotations

import copy
import hashlib
import random
import types
import weakref
from collections.abc import Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from gossipsim.experiments.builder.cache import DEFAULT_BYTES, MIB, cached, select_specs
from gossipsim.experiments.builder.inspection import describe_modes, has_user_code
from gossipsim.models.precision import find_frozen_bfloat16
from gossipsim.models.pretrained import Origin, list_origins
from gossipsim.spec.build import Spec, build
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import config_errors_at
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.references import list_defaults
from gossipsim.spec.introspection.structure import describe_structure, describe_value
from gossipsim.spec.objects.aliasing import describe_aliasing
from gossipsim.spec.objects.replicas import find_counterparts, list_model_parts, replicate_model
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.sharing import copy_sharing
from gossipsim.utils.streams import save_generators, seeded
from gossipsim.utils.torch_private import get_gradient_hooks, get_storage_address, is_tagged_by_compiler, pytree
from gossipsim.utils.user_code import is_user_file

LARGE_MODEL_BYTES = 32 * MIB
"""malloc does not reuse all memory of a model above this size, so it is returned before the next one is built."""


class ModelTraits(NamedTuple):
    """Properties of a model as the user's code builds it.

    Attributes:
        is_shared: Whether two models have a layer or a parameter in common, such as a global backbone.
        is_copyable: Whether a copy of a model equals a new one from the same random numbers.
        nbytes: The memory of its parameters.
        dtypes: The types of its trainable parameters.
        mode_note: The assumption about its training mode, if there was a choice.
        is_lazy: Whether layers take their sizes from the first batch.
        is_scripted: Whether it has TorchScript modules, whose code cannot be inspected.
        origins: Its parts that `Pretrained` has built.
        has_frozen_bfloat16: Whether it has frozen layers in bfloat16.
    """

    is_shared: bool = False
    is_copyable: bool = False
    nbytes: int = 0
    dtypes: frozenset[torch.dtype] = frozenset()
    mode_note: str | None = None
    is_lazy: bool = False
    is_scripted: bool = False
    origins: tuple[Origin, ...] = ()
    has_frozen_bfloat16: bool = False


@dataclass(frozen=True)
class ModelSource:
    """The spec of a model, with the arguments that its task offers to it."""

    spec: Spec
    offered: dict[str, Any]
    traits: ModelTraits = ModelTraits()  # noqa: RUF009  it is immutable

    def build(self) -> Any:
        """A model that shares nothing with others. It draws from the global random generators."""
        if self.traits.is_copyable:
            key = self._make_key()
            template = cached("model template", key, lambda: _Template(self._call()), self._count_bytes, keep=1)
            return template.copy()
        model = self._call()
        return replicate_model(model) if self.traits.is_shared else model

    def _call(self) -> Any:
        if self.traits.nbytes > LARGE_MODEL_BYTES:
            release_freed_memory()
        return build(self.spec, **self.offered)

    def _make_key(self) -> object:
        """Everything that a copyable model depends on."""
        digest = hashlib.blake2b(torch.get_rng_state().numpy().tobytes())
        numpy_state = np.random.get_state(legacy=False)
        for value in pytree.tree_leaves(numpy_state):
            digest.update(np.asarray(value).tobytes())
        generators = [digest.hexdigest(), hash(random.getstate())]
        return [self.spec, repr(self.offered), str(torch.get_default_dtype()), generators]

    def _count_bytes(self, _: object) -> int:
        return max(DEFAULT_BYTES, 4 * self.traits.nbytes)  # of large models, only the last one is kept

    def inspect(self, seed: int) -> ModelSource:
        """The source with its traits. It builds the initial model twice, and has only one in memory at a time."""
        with seeded(seed, 0, "init"):
            model = self._call()
        if not isinstance(model, nn.Module):
            return self
        passed = [path.value for path in find_object_paths(self.spec) if isinstance(path.value, nn.Module)]
        for problem in filter(None, map(describe_aliasing, (model, *passed))):  # a copy is untied already
            raise ValueError(problem)
        traits = _read_traits(model)
        if find_counterparts(model):  # the copy of a module that the user has passed
            return replace(self, traits=traits)
        parts = weakref.WeakValueDictionary({id(part): part for part in list_model_parts(model)})
        state = None if traits.origins else _read_state(model)  # `Pretrained` loads its weights once by itself
        del model
        is_alone = state is not None and not state.objects  # nothing has kept a part of the model
        with seeded(seed, 0, "init"):
            key = self._make_key()
            second = _Template(self._call())
        traits = traits._replace(is_shared=any(id(part) in parts for part in list_model_parts(second.model)))
        if state is None or not is_alone or not state.matches(_read_state(second.model)):
            return replace(self, traits=traits)
        source = replace(self, traits=traits._replace(is_copyable=True))
        cached("model template", key, lambda: second, source._count_bytes, keep=1)
        return source


def find_model_source(run: RunSpec, task: Any, labels_per: str) -> ModelSource:
    """The source of the models of a run. Only that of the user's code is inspected."""
    offered = {"input_shape": task.input_shape, "num_classes": task.num_classes, "labels_per": labels_per}
    source = ModelSource(run.model, offered)
    if not has_user_code(run.model):
        return source

    def inspect_source() -> ModelSource:
        with config_errors_at("model"):
            return source.inspect(run.seed)

    return cached("model source", select_specs(run, "model"), inspect_source)


class _Template:
    """A model that was just built, and the state in which that has left the random generators."""

    def __init__(self, model: Any) -> None:
        self.model = model
        self._restore_generators = save_generators()

    def copy(self) -> Any:
        """Has the effects of building the model again. The copy needs no memory until its weights change."""
        self._restore_generators()
        return copy_sharing(self.model, self.model.parameters())


def _read_traits(model: nn.Module) -> ModelTraits:
    return ModelTraits(
        nbytes=sum(p.numel() * p.itemsize for p in model.parameters() if type(p) is nn.Parameter),
        dtypes=frozenset(p.dtype for p in model.parameters() if p.requires_grad),
        mode_note=describe_modes(model),
        is_lazy=any(map(nn.parameter.is_lazy, model.parameters())),
        is_scripted=any(isinstance(module, torch.jit.ScriptModule) for module in model.modules()),
        origins=tuple(list_origins(model)),
        has_frozen_bfloat16=bool(find_frozen_bfloat16(model)),
    )


class _State(NamedTuple):
    """What a copy of a model duplicates. It does not keep the model's weights in memory.

    Attributes:
        contents: A value that is equal for models with the same classes, settings and weights.
        objects: Its modules, tensors and other objects, as long as they exist.
        containers: Its lists and dicts of constants, which cannot be referenced weakly.
    """

    contents: Hashable
    objects: weakref.WeakValueDictionary[int, Any]
    containers: dict[int, Any]

    def matches(self, other: _State | None) -> bool:
        """Whether two models are equal, and share nothing."""
        if other is None:
            return False
        return self.contents == other.contents and self.containers.keys().isdisjoint(other.containers)


def _read_state(model: nn.Module) -> _State | None:
    """The state of a model; None if a deep copy may behave differently."""
    tensors = [*model.parameters(), *model.buffers()]
    if not all(map(_is_plain_tensor, tensors)):
        return None
    if any(map(_is_in_registry, model.modules())):
        return None
    memo: dict[int, Any] = {id(tensor): tensor for tensor in tensors}
    try:
        copy.deepcopy(model, memo)
    except Exception:  # a lock, an open file, a tensor with a graph
        return None
    copied = memo.pop(id(memo))  # deepcopy keeps its originals alive there
    if not all(map(_is_copied_exactly, copied)) or _have_shared_memory([*tensors, *copied]):
        return None
    objects: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
    for value in (*copied, *tensors):
        with suppress(TypeError):
            objects[id(value)] = value
    state_ids = set(map(id, (*copied, *tensors)))
    containers = [value for value in copied if type(value) in (list, dict)]
    leaves = {id(value): value for value in containers if state_ids.isdisjoint(map(id, _list_entries(value)))}
    classes = tuple(map(type, model.modules()))
    contents = classes, describe_structure(model), tuple(describe_value(tensor.data) for tensor in tensors)
    return _State(contents, objects, leaves)


def _is_in_registry(module: nn.Module) -> bool:
    """Whether a table refers weakly to a module, and would lack its copy. One reference is ours."""
    return weakref.getweakrefcount(module) > 1 + is_tagged_by_compiler(module)  # the compiler also tags copies


def _is_plain_tensor(tensor: Tensor) -> bool:
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_quantized
    if not is_dense or not tensor.is_cpu or not tensor.is_leaf or tensor.grad is not None:
        return False
    has_constant_attributes = all(isinstance(value, int | float | str | None) for value in vars(tensor).values())
    return has_constant_attributes and not get_gradient_hooks(tensor) and not tensor.storage_offset()


def _have_shared_memory(values: Iterable[object]) -> bool:
    """Whether two of the tensors among these values are views of each other, which their copies would not be."""
    tensors = {id(value): value for value in values if isinstance(value, Tensor) and value.numel()}
    return len(set(map(get_storage_address, tensors.values()))) < len(tensors)


def _is_copied_exactly(value: object) -> bool:
    """Whether deepcopy duplicates an object as it is, and its entries cannot refer to the original model."""
    if isinstance(value, torch.jit.ScriptModule) or (isinstance(value, Tensor) and not _is_plain_tensor(value)):
        return False
    for name in ("__deepcopy__", "__getstate__", "__setstate__", "__reduce__", "__reduce_ex__"):
        code = getattr(getattr(type(value), name, None), "__code__", None)
        if code is not None and is_user_file(code.co_filename):
            return False
    return not any(map(_hides_references, _list_entries(value)))


def _list_entries(value: object) -> Iterable[object]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list | tuple | set) else ()


def _hides_references(value: object) -> bool:
    """Whether a value has references that deepcopy does not follow, such as those of a closure."""
    if isinstance(value, types.MethodType):
        return "<locals>" in value.__func__.__qualname__
    if isinstance(value, types.FunctionType):
        return "<locals>" in value.__qualname__ and bool(value.__closure__ or list_defaults(value))
    if isinstance(value, tuple):
        return any(map(_hides_references, value))
    return isinstance(value, weakref.ref)
