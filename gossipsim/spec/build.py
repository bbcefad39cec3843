"""Builds the object of a spec: nested specs first, then one call with the params and the offered arguments."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Iterator, Mapping
from typing import Any

from gossipsim.spec.built import BuiltPath, skip_noting
from gossipsim.spec.locate import LocateError, locate
from gossipsim.spec.signature import find_shape_problems, get_parameters, is_batch_function, is_optimizer_path
from gossipsim.utils.text import Path, describe_value, format_dotted_path, format_error_line

Spec = dict[str, Any]

_NO_ARGUMENTS: Mapping[str, Any] = {}


class BuildError(Exception):
    """Building a spec failed. `path` is the place inside the spec ("" for the spec itself); the cause is chained."""

    def __init__(self, path: str, message: str) -> None:
        super().__init__(path, message)
        self.path = path
        self.message = message

    def __str__(self) -> str:
        return f"{self.path}: {self.message}" if self.path else self.message


def is_spec(value: object) -> bool:
    """Whether a value is an object with a "class". Strings inside params stay strings."""
    return isinstance(value, Mapping) and "class" in value


def iter_nested(value: Any) -> Iterator[Any]:
    """A JSON value and all values inside it, each before its own entries."""
    yield value
    if isinstance(value, Mapping | list):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            if isinstance(item, str | int | float | None):  # most are, and a generator for each would be slow
                yield item
            else:
                yield from iter_nested(item)


def iter_specs(value: Any) -> Iterator[Mapping[str, Any]]:
    """All specs in a value, at any depth."""
    return filter(is_spec, iter_nested(value))


def normalize_spec(value: str | Mapping[str, Any]) -> Spec:
    """A deep copy of a spec as ``{"class", "params", "name"}`` plus its further keys, also for nested specs.

    Raises:
        ValueError: for anything else.

    >>> normalize_spec("torch.optim.SGD")
    {'class': 'torch.optim.SGD', 'params': {}, 'name': 'SGD'}
    """
    if isinstance(value, str):
        value = {"class": value}
    if not is_spec(value):
        raise ValueError(f"a spec is a class path or an object with a 'class', got {describe_value(value)}")
    problems = find_shape_problems(value, tuple(map(str, {**value, "params": 0, "name": 0})))
    if problems:
        path, message = problems[0]
        raise ValueError(f"{format_dotted_path(path)}: {message}")
    spec: Spec = {
        "class": value["class"],
        "params": {key: _normalize_nested(item) for key, item in value.get("params", {}).items()},
        "name": value.get("name") or value["class"].rpartition(".")[2],
    }
    extras = {key: _normalize_nested(item) for key, item in value.items() if key not in spec}
    return spec | extras


def _normalize_nested(value: Any) -> Any:
    if is_spec(value):
        return normalize_spec(value)
    if isinstance(value, Mapping):
        return {key: _normalize_nested(item) for key, item in value.items()}
    return [_normalize_nested(item) for item in value] if isinstance(value, list | tuple) else value


def build(spec: str | Mapping[str, Any], **offered: Any) -> Any:
    """Calls the class or function with its params, and with the `offered` arguments that its signature names.

    Params take precedence over offered arguments. Nested specs are built first; a nested optimizer becomes a function,
    model -> optimizer. See :func:`forwards_arguments` for the arguments of nested specs.

    Raises:
        BuildError: if the call raises any exception, with the path inside the spec.

    >>> build({"class": "fractions.Fraction", "params": {"numerator": 1}}, denominator=3, colour="red")
    Fraction(1, 3)
    """
    return _build_spec(normalize_spec(spec), (), offered)


def forwards_arguments(target: object) -> bool:
    """Whether the arguments that are offered to a class are also offered to its nested specs."""
    is_peft_wrapper = getattr(target, "__name__", None) == "get_peft_model"
    return is_peft_wrapper or any(getattr(target, name, False) for name in ("wraps_model", "wraps_topologies"))


def build_with_inner(spec: str | Mapping[str, Any], **offered: Any) -> Any:
    """Like :func:`build`, but also offers the arguments to nested specs.

    Raises:
        BuildError: as :func:`build`.
    """
    return _build_spec(normalize_spec(spec), (), offered, offered)


def build_callable(spec: str | Mapping[str, Any]) -> Any:
    """A callable: an instance of the class, or the function with its params bound.

    Raises:
        BuildError: as :func:`build`.

    >>> build_callable({"class": "math.prod", "params": {"start": 2}})([3, 4])
    24
    """
    spec = normalize_spec(spec)
    target = _locate_target(spec, ())
    if inspect.isclass(target):
        return _build_spec(spec, (), {})
    return functools.update_wrapper(functools.partial(target, **_build_params(spec, ())), target)


def build_optimizer(spec: str | Mapping[str, Any], model: Any, groups: Any = None, path: Path = ()) -> Any:
    """An optimizer for one model: ``cls.for_model(model, **params)`` if the class has that method, else
    ``cls(groups, **params)``, with all parameters if no groups are given. The caller handles the further keys of
    the spec (schedule, clip_grad_norm, decay_only). `path` is the place of the spec inside another one.

    Raises:
        BuildError: as :func:`build`.
    """
    spec = normalize_spec(spec)
    target = _locate_target(spec, path)
    hook = getattr(target, "for_model", None)
    params = _build_params(spec, path)
    if hook is None:
        return _call_target(spec, path, target, (model.parameters() if groups is None else groups,), params)
    if groups is not None:
        raise BuildError(
            format_dotted_path((*path, "decay_only")), f"{spec['class']} groups the parameters itself; leave this out"
        )
    return _call_target(spec, path, hook, (model,), params)


def build_schedule(spec: str | Mapping[str, Any], optimizer: Any, model: Any = None) -> Any:
    """A learning-rate scheduler for an optimizer. Nested schedulers, as in SequentialLR, get the same optimizer.

    A scheduler that the user has created is copied for the `model`.

    Raises:
        BuildError: as :func:`build`.
    """
    spec = normalize_spec(spec)
    if getattr(target := _locate_target(spec, ()), "is_copied", False):
        return _call_target(spec, (), target.for_model, (model, optimizer), {})
    return build_with_inner(spec, optimizer=optimizer)


def _build_spec(spec: Spec, path: Path, offered: Mapping[str, Any], inside: Mapping[str, Any] = _NO_ARGUMENTS) -> Any:
    """Builds a spec; `inside` has the arguments offered to nested specs, at any depth."""
    target = _locate_target(spec, path)
    params = _build_params(spec, path, offered if forwards_arguments(target) else inside)
    try:
        parameters = get_parameters(target)
    except TypeError, ValueError:
        return _call_target(spec, path, target, (), params)
    bound_names = {*params, *(target.keywords if isinstance(target, functools.partial) else ())}
    params |= {name: value for name, value in offered.items() if name in parameters and name not in bound_names}
    positional = [
        params.pop(name)
        for name, parameter in parameters.items()
        if parameter.kind is inspect.Parameter.POSITIONAL_ONLY and name in params
    ]
    return _call_target(spec, path, target, tuple(positional), params)


def _build_params(spec: Spec, path: Path, inside: Mapping[str, Any] = _NO_ARGUMENTS) -> dict[str, Any]:
    return {name: _build_nested(value, (*path, "params", name), inside) for name, value in spec["params"].items()}


def _build_nested(value: Any, path: Path, inside: Mapping[str, Any]) -> Any:
    if isinstance(value, list):
        return [_build_nested(item, (*path, i), inside) for i, item in enumerate(value)]
    if not isinstance(value, dict):
        return value
    if is_spec(value):
        if is_optimizer_path(value["class"]):
            return functools.partial(build_optimizer, value, path=path)
        if is_batch_function(value, path):
            return build_callable(value)
        return _build_spec(value, path, inside, inside)
    return {key: _build_nested(item, (*path, key), inside) for key, item in value.items()}


def _locate_target(spec: Spec, path: Path) -> Any:
    try:
        return locate(spec["class"])
    except LocateError as error:
        raise BuildError(format_dotted_path((*path, "class")), str(error)) from error


def _call_target(spec: Spec, path: Path, target: Any, positional: tuple[Any, ...], params: Mapping[str, Any]) -> Any:
    try:
        if isinstance(spec["class"], BuiltPath) and (copied := spec["class"].copy_object(params)) is not None:
            return copied
        with skip_noting():
            return target(*positional, **params)
    except BuildError:  # from a nested spec, already with its path
        raise
    except (Exception, SystemExit) as error:  # the target may be the user's code
        reason = format_error_line(error)
        type_prefix = "" if isinstance(error, ValueError) and reason else f"{type(error).__name__}: "
        param_path = _find_blamed_param(reason, spec) if not type_prefix else ()
        raise BuildError(format_dotted_path((*path, *param_path)), f"{spec['class']}: {type_prefix}{reason}") from error


def _find_blamed_param(reason: str, spec: Spec) -> Path:
    """The path of the param at the start of a message, as in "epochs must be at least 1"."""
    word = re.match(r"\w*", reason)
    return ("params", word[0]) if word and word[0] in spec["params"] else ()
