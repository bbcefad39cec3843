"""Gives Python objects in a configuration class paths, such as ``gossipsim.given.Net_1b2008278ebb``.

The digits identify the object, so runs, keys and reports work as with class paths in JSON. Importable classes keep
their own path, such as ``torch.optim.SGD`` or ``my_parts.Net``. Objects only exist in this process and its forks.

The path holds its object, so an object lives as long as a plan or results name it. Stored files have only the text.
"""

from __future__ import annotations

import copy
import functools
import inspect
import math
import os
import re
import secrets
import sys
import types
import weakref
from collections.abc import Callable
from numbers import Integral
from typing import Any

from gossipsim.spec.build import iter_nested
from gossipsim.spec.built import AnnotatedPath, BuiltPath, check_unchanged
from gossipsim.spec.formulas import is_formula, uses_seed
from gossipsim.spec.introspection.identity import have_same_identity, identify_object
from gossipsim.spec.signature import find_signature_problems
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.signatures import get_signature

_DIGEST_DIGITS = 12
_MAX_ARRAY_SIZE = 4096  # the links of 64 nodes; every run.json repeats the numbers
_MISSING = object()


class ObjectPath(AnnotatedPath):
    """The class path of a Python object.

    Attributes:
        value: The object.
        factory: The class or function that the path names.
    """

    value: Any
    factory: Any


_paths: weakref.WeakValueDictionary[int, ObjectPath] = weakref.WeakValueDictionary()
"""The paths in use by address, the newest last."""

_models: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
"""Models and their factories that the user still has, for ``gossipsim.load(...).model()``."""

linked_objects: dict[int, Any] = {}
"""The objects that copies keep referring to, by address; see :mod:`gossipsim.spec.objects.groups`."""

model_constants: dict[int, tuple[str, Any]] = {}
"""The constant parts of models that callbacks refer to, with their names. Only the copies of models duplicate them."""

_definitions: dict[str, types.FunctionType] = {}
"""Lambdas without a closure, which hold no data, for the same purpose."""

_labels: weakref.WeakKeyDictionary[Any, tuple[str, dict[str, Any]]] = weakref.WeakKeyDictionary()
"""Labels from :func:`label_objects`, with the attributes at that time. Inside an object they would change its key."""


def label_objects[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorator: the parts that a function returns are labeled like its call, if all arguments are numbers."""
    signature = get_signature(function)

    @functools.wraps(function)
    def build_part(*args: P.args, **kwargs: P.kwargs) -> T:
        part, arguments = function(*args, **kwargs), signature.bind(*args, **kwargs).arguments
        if all(isinstance(value, int | float | None) for value in arguments.values()):
            texts = [f"{k}={v}" for k, v in arguments.items() if v != signature.parameters[k].default]
            _labels[part] = _format_call(function.__name__, texts), dict(vars(part))
        return part

    return build_part


def _find_label(value: Any) -> dict[str, str]:
    """The "name" of the spec of a labeled object that has not been changed since; otherwise {}."""
    for part, (label, attributes) in _labels.items():
        if part is value and all(getattr(value, name, None) is old for name, old in attributes.items()):
            return {"name": label}
    return {}


def object_to_spec(value: Any, *, inside: bool = False) -> str | dict[str, Any]:
    """The spec of an object, for a configuration.

    Args:
        inside: Whether the object is a param, which is passed on unchanged. Otherwise a class or function builds the
            part.

    >>> object_to_spec(functools.partial(functools.reduce, initial=0))["params"]
    {'initial': 0}
    """
    if not inside and (spec := _factory_to_spec(value)) is not None:
        return spec
    return _instance_to_spec(value) or _register_instance(value)


def constant_to_spec(value: Any) -> dict[str, Any]:
    """The spec of a param that stays the same object, even if it is a list, an array or a module."""

    def factory() -> Any:
        return value

    return _register_object(value, _format_name(value), factory)


def find_object_paths(value: object) -> list[ObjectPath]:
    """The paths of the Python objects in specs that exist in this process."""
    paths = []
    for item in iter_nested(value):
        if isinstance(item, ObjectPath):
            paths.append(item)
        elif isinstance(item, str) and item.startswith(GIVEN):
            paths += [path for path in _paths.values() if path == item][-1:]
    return paths


def is_instance(value: Any, module: str, name: str) -> bool:
    """isinstance() for a class of a module that may not have been imported."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_scheduler(value: object) -> bool:
    """Whether a value is the lr_scheduler of an optimizer."""
    return hasattr(value, "step") and is_instance(getattr(value, "optimizer", None), "torch.optim", "Optimizer")


def _factory_to_spec(value: Any) -> str | dict[str, Any] | None:
    """The spec of a class, function, partial, optimizer or scheduler; None for other objects."""
    if isinstance(value, functools.partial):
        return _partial_to_spec(value)
    if inspect.isclass(value) or inspect.isroutine(value):
        return _find_import_path(value) or _register_object(value, _format_name(value), value)
    if is_instance(value, "torch.optim", "Optimizer"):
        from gossipsim.spec.objects.optimizers import describe_optimizer, optimizer_factory  # imports torch

        return _register_object(value, describe_optimizer(value), optimizer_factory(value))
    if is_scheduler(value):
        from gossipsim.spec.objects.optimizers import scheduler_factory

        return _register_object(value, type(value).__name__, scheduler_factory(value))
    return None


def _partial_to_spec(partial: functools.partial[Any]) -> dict[str, Any]:
    """Class and params if the function is importable. Arrays stay arrays, except for the parts of gossipsim."""
    path = None if partial.args else _find_import_path(partial.func)
    if path is not None:
        params = dict(partial.keywords)
        if not path.startswith("gossipsim."):
            params |= {name: constant_to_spec(value) for name, value in params.items() if getattr(value, "ndim", 0)}
        return {"class": path, "params": params}
    arguments = [("", value) for value in partial.args] + [(f"{k}=", value) for k, value in partial.keywords.items()]
    labels = [f"{key}{value}" for key, value in arguments if isinstance(value, int | float | str)]
    factory = functools.partial(partial)
    if hasattr(partial.func, "for_model") and not partial.args:
        vars(factory)["for_model"] = functools.partial(partial.func.for_model, **partial.keywords)
    spec = _register_object(partial, _format_call(_format_name(partial.func), labels), factory)
    # Formulas are only evaluated in params, whose values replace those of the keywords.
    formulas = {name: value for name, value in partial.keywords.items() if is_formula(value) and uses_seed(value)}
    return spec | {"params": formulas}


def _find_import_path(value: Any) -> str | None:
    """The shortest class path that other processes can import; None if there is none."""
    module, name = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
    if not module or not name or module == "__main__" or "<" in name:
        return None
    packages = module.split(".")
    for length in range(1, len(packages) + 1):
        path = ".".join(packages[:length])
        member: Any = sys.modules.get(path)
        for part in name.split("."):
            member = getattr(member, part, None)
        if member is value:
            return f"{path}.{name}"
    return None


def _instance_to_spec(value: Any) -> dict[str, Any] | None:
    """The class and params of a part of gossipsim, if they build an equal object."""
    cls = type(value)
    if not cls.__module__.startswith("gossipsim.") or (path := _find_import_path(cls)) is None:
        return None
    parameters = get_signature(cls).parameters
    attributes = {name: getattr(value, name, _MISSING) for name in parameters}
    arguments = getattr(value, "arguments", attributes)
    has_varargs = any(parameter.kind is inspect.Parameter.VAR_POSITIONAL for parameter in parameters.values())
    if has_varargs or any(param is _MISSING for param in arguments.values()):
        return None
    params = {name: param for name, param in arguments.items() if param is not parameters[name].default}
    is_unchanged = check_unchanged(value)
    if is_unchanged is False or any(map(_has_non_finite, params.values())):  # JSON has neither infinity nor NaN
        return None
    if is_unchanged and not any(hasattr(param, "tolist") for param in params.values()):
        return {"class": BuiltPath(path, value), "params": params}
    plain_params = _convert_params(path, params)
    if plain_params is None or not _builds_equal_object(value, plain_params):
        return None
    return {"class": path, "params": plain_params, **_find_label(value)}


def _convert_params(path: str, params: dict[str, Any]) -> dict[str, Any] | None:
    """The params with lists in place of arrays; None if a configuration cannot have them."""
    arrays = {name: param for name, param in params.items() if getattr(param, "ndim", 0)}
    if any(math.prod(array.shape) > _MAX_ARRAY_SIZE or not hasattr(array, "tolist") for array in arrays.values()):
        return None
    if any(is_instance(param, "torch.optim", "Optimizer") for param in params.values()):
        return None  # as a nested spec, it would be called like its class
    converted = params | {name: array.tolist() for name, array in arrays.items()}
    for name, param in params.items():
        if type(param) is dict and all(isinstance(key, Integral) for key in param):  # JSON's keys are strings
            converted[name] = {str(key): value for key, value in param.items()}
    scalars = {name: param for name, param in converted.items() if isinstance(param, int | float | str)}
    problems = find_signature_problems({"class": path, "params": scalars}, offered=converted)  # such as 1 for True
    if problems or _has_non_finite([*converted.values()]):
        return None
    return converted


def _has_non_finite(value: object) -> bool:
    if isinstance(value, tuple | list):
        return any(map(_has_non_finite, value))
    return isinstance(value, float) and not math.isfinite(value)


def _builds_equal_object(value: Any, params: dict[str, Any]) -> bool:
    """Whether params build an equal object. The `arguments` that it keeps may be written in another way."""
    try:
        built = type(value)(**copy.deepcopy(params))
        if hasattr(value, "arguments"):
            vars(built)["arguments"] = value.arguments
        return have_same_identity(built, value)
    except Exception:  # the class has changed its arguments
        return False


def _format_name(value: object) -> str:
    """The display name: of a class or function its name, of an instance also its arguments."""
    if name := getattr(value, "__name__", None):
        return "function" if name == "<lambda>" else str(name)
    try:
        parameters = get_signature(type(value)).parameters.values()
    except TypeError, ValueError:
        return type(value).__name__
    # Required arguments distinguish the variants of a strategy. For models and data, they are mostly sizes.
    is_strategy = hasattr(type(value), "init") and hasattr(type(value), "round")
    defaults = {param.name: param.default for param in parameters if is_strategy or param.default is not param.empty}
    arguments = {name: getattr(value, name, default) for name, default in defaults.items()}
    labels = [f"{n}={v}" for n, v in arguments.items() if isinstance(v, int | float | str) and v != defaults[n]]
    return _format_call(type(value).__name__, labels)


def _format_call(name: str, arguments: list[str]) -> str:
    return f"{name}({', '.join(arguments)})" if arguments else name


def _register_instance(value: Any) -> dict[str, Any]:
    return _register_object(value, _format_name(value), _make_factory(value, copies=not _is_shared(value)))


def _register_object(value: Any, name: str, factory: Any) -> dict[str, Any]:
    """Registers an object for :func:`gossipsim.spec.locate`, and returns its spec.

    An object that cannot be identified gets a new path each time, so its runs are never resumed.
    """
    digest, unknown = identify_object(value)
    if unknown:
        # The first and the last object of a long path say enough. Those in between are the insides of a library.
        place = re.sub(r"^([^.]*\.\w+).*\..*\.(\w+)$", r"\1, which holds a \2", unknown[0])
        issue_warning(
            WarningText("unidentified-code", f"{name} cannot be identified because of {place}: it trains each time"),
            UserWarning,
            stacklevel=2,
        )
        job = [os.environ.get(variable) for variable in ("TORCHELASTIC_RUN_ID", "MASTER_PORT")]  # the same on all ranks
        digest = identify_object([digest, job if any(job) else secrets.token_hex()]).digest
    path = _register_path(value, name, factory, digest)
    return {"class": path, "params": {}, "name": name}


def _register_path(value: Any, name: str, factory: Any, digest: str) -> ObjectPath:
    stem = name.partition("(")[0]
    identifier = f"{stem if stem.isidentifier() else 'object'}_{digest[:_DIGEST_DIGITS]}"
    path = ObjectPath(GIVEN + identifier)
    path.value, path.factory = value, factory
    _paths[id(path)] = path
    if is_instance(value, "torch.nn", "Module") or factory is value:
        _models[identifier] = value
    if factory is value and inspect.isfunction(value) and not (value.__closure__ or value.__defaults__ or vars(value)):
        _definitions[identifier] = value
    return path


def _make_factory(value: Any, *, copies: bool) -> Callable[[], Any]:
    """A class with the interface of the object that returns the object, or a copy, when called."""
    cls = type(value)

    def given(_: type | None = None) -> Any:
        if not copies or id(value) in linked_objects:
            return value
        try:
            return _copy_object(value)
        except TypeError as error:
            problem = f"gossipsim trains with copies of this {cls.__name__}, but Python cannot copy it ({error})"
            raise TypeError(f"{problem}; pass its class, or a functools.partial of that") from error

    try:
        body = {"__new__": given, "__signature__": inspect.Signature(), "__module__": cls.__module__}
        return types.new_class(cls.__name__, (cls,), {}, lambda namespace: namespace.update(body))
    except Exception:  # a function, or another class that rejects subclasses
        given.__signature__ = inspect.Signature()  # type: ignore[attr-defined]
        return given


def _copy_object(value: Any) -> Any:
    if is_instance(value, "torch.nn", "Module"):
        from gossipsim.spec.objects.replicas import replicate_model  # imports torch

        return replicate_model(value)
    constants = {key: part for key, (_, part) in model_constants.items()}
    return copy.deepcopy(value, linked_objects | constants)


def _is_shared(value: object) -> bool:
    """Whether runs can share the object: data, graphs and functions, but not models."""
    if is_instance(value, "torch.nn", "Module"):
        return False
    return inspect.isroutine(value) or inspect.isclass(value) or hasattr(value, "__getitem__")


def find_factory(path: str) -> Any:
    """The class or function that the path of an object names; None if this process does not have the object."""
    if paths := find_object_paths(path):
        return paths[0].factory
    name = path.removeprefix(GIVEN)
    if (model := _models.get(name, _definitions.get(name))) is not None:
        return _make_factory(model, copies=True) if is_instance(model, "torch.nn", "Module") else model
    return None
