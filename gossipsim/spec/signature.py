"""Checks specs against signatures before anything is built, and arguments against their annotations."""

from __future__ import annotations

import collections.abc
import functools
import inspect
import math
import re
import sys
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from gossipsim.spec.annotations import (
    Schema,
    annotation_to_schema,
    checked_argument,
    describe_mismatch,
    expects_object,
    get_item_schema,
    is_limited,
)
from gossipsim.spec.locate import LocateError, locate, locate_or_none
from gossipsim.spec.plain import refuse_choices, to_plain, to_python_numbers
from gossipsim.spec.short_names import describe_unknown_name, expand_param_name, find_builtin_paths, list_expected_kinds
from gossipsim.spec.trust import has_prefix, iter_defining_paths
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.spelling import name_json_type
from gossipsim.utils.text import Path, describe_value, did_you_mean
from gossipsim.utils.user_code import TracedMessage

Problem = tuple[Path, str]


SPEC_KEYS = ("class", "params", "name")

_CLASS_PATH = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)+")


_cached_signature = functools.lru_cache(maxsize=256)(get_signature)


@dataclass
class AcceptedParams:
    """The parameters of a class or function."""

    hints: dict[str, Any] = field(default_factory=dict)
    defaults: dict[str, Any] = field(default_factory=dict)
    required: list[str] = field(default_factory=list)
    anything: bool = False


def find_signature_problems(
    spec: Mapping[str, Any],
    *,
    offered: Collection[str] = (),
    leading: int = 0,
    inside: Collection[str] = (),
    suggest_elsewhere: Callable[[str], str] = lambda name: "",
) -> list[Problem]:
    """The errors in a spec and its nested specs, as (path inside the spec, message).

    `offered` are the arguments that the caller of :func:`gossipsim.spec.build` offers, and `leading` is the number of
    positional arguments that it fills in. Neither are reported as missing, and a leading one cannot be given. `inside`
    are offered to nested specs. `suggest_elsewhere` gives the hint for a parameter that belongs to another part.

    >>> find_signature_problems({"class": "fractions.Fraction", "params": {"numerater": 1}})
    [(('params', 'numerater'), "fractions.Fraction takes no 'numerater' (did you mean 'numerator'?)")]
    """
    params = spec.get("params", {})
    problems = _find_target_problems(spec["class"], params, offered, leading, suggest_elsewhere)
    for name, value in params.items():
        unknown = _find_unknown_name(spec["class"], name, value, leading)
        problems += unknown or _find_nested_problems(value, ("params", name), inside)
    return problems


def _find_unknown_name(path: str, param: str, value: object, leading: int) -> list[Problem]:
    """The error of a nested spec with a short name, if the annotation of its param has a kind of parts."""
    name = value.get("class") if isinstance(value, Mapping) else value
    if not isinstance(name, str) or not name.isidentifier():
        return []
    expected = annotation_to_schema(read_hints(path, leading).get(param, Any))
    is_name = isinstance(value, Mapping) or (name[0].isupper() and expects_object(expected))
    kinds = list_expected_kinds(expected)
    if not is_name or not kinds or find_builtin_paths(name):
        return []
    return [(("params", param, "class"), describe_unknown_name(kinds[0], name))]


def _find_target_problems(
    path: str,
    params: Mapping[str, Any],
    offered: Collection[str],
    leading: int,
    suggest_elsewhere: Callable[[str], str],
) -> list[Problem]:
    try:
        target = locate(path)
    except LocateError as error:
        return [(("class",), TracedMessage.of(error))]
    if not callable(target):
        return [(("class",), f"'{path}' is a {type(target).__name__}; a class or a function is needed")]
    problems: list[Problem] = []
    if inspect.isclass(target) and inspect.isabstract(target):
        missing = ", ".join(sorted(getattr(target, "__abstractmethods__", ())))
        problems.append((("class",), f"'{path}' is abstract (it lacks {missing}); name one that is complete"))
    accepted = read_accepted_params(target, leading)
    if accepted is not None:
        problems += _find_call_problems(path, params, accepted, offered, suggest_elsewhere)
    if params.get("allow_pickle") and any(has_prefix(home, ["numpy"]) for home in iter_defining_paths(target)):
        problems.append((("params", "allow_pickle"), "a pickle can run anything; save the array without objects"))
    return problems


def is_optimizer_path(path: str) -> bool:
    """Whether a class path names an optimizer. As a nested spec it is built later, for a model."""
    target = locate_or_none(path)
    base = getattr(sys.modules.get("torch.optim"), "Optimizer", None)
    return base is not None and inspect.isclass(target) and issubclass(target, base)


def is_batch_function(spec: Mapping[str, Any], path: Path) -> bool:
    """Whether a nested spec is a function that is called later, for each batch, such as a loss or an augmentation.

    A function that needs no more than its params creates such a function instead.
    """
    if not {"augment", "loss", "metrics", "training_step", "collate", "callbacks"} & set(path[-2:]):
        return False
    target = locate_or_none(spec["class"])
    accepted = read_accepted_params(target) if inspect.isfunction(target) else None
    return accepted is not None and any(name not in spec.get("params", {}) for name in accepted.required[:1])


def read_accepted_params(target: Any, leading: int = 0) -> AcceptedParams | None:
    """The parameters of a class or function; for an optimizer with a method ``for_model``, those of the method.

    None if the signature cannot be read.
    """
    hook = getattr(target, "for_model", None) if leading and inspect.isclass(target) else None
    if hook is None:
        return _read_signature(target, leading)
    from_hook, from_class = _read_signature(hook, 1), _read_signature(target, 1)
    if from_hook is None or not from_hook.anything or from_class is None:
        return from_hook
    return AcceptedParams(
        hints=from_class.hints | from_hook.hints,
        defaults=from_class.defaults | from_hook.defaults,
        required=from_hook.required if from_hook.hints else from_class.required,
        anything=from_class.anything,
    )


def expand_class_paths(value: Any, expected: Schema | None = None) -> Any:
    """A copy of a JSON value that replaces bare class paths by specs if the parameter expects an object.

    Short names of built-in parts become class paths.

    Args:
        expected: the schema of the value. None: anything fits.

    >>> lazy = {"class": "gossipsim.network.Lazy", "params": {"base": "gossipsim.network.Uniform"}}
    >>> expand_class_paths(lazy)["params"]
    {'base': {'class': 'gossipsim.network.Uniform'}}
    """
    expected = expected or {}
    if isinstance(value, str):
        if not expects_object(expected):
            return value
        path = expand_param_name(value, expected) if value.rpartition(".")[2][:1].isupper() else value
        return {"class": path} if _CLASS_PATH.fullmatch(path) and _is_factory_path(path) else value
    if isinstance(value, list | tuple):
        return [expand_class_paths(item, get_item_schema(expected)) for item in value]
    if not isinstance(value, Mapping):
        return value
    if isinstance(value.get("class"), str):
        value = {**value, "class": expand_param_name(value["class"], expected)}
    if isinstance(value.get("class"), str) and isinstance(value.get("params"), Mapping):
        needs_hints = any(map(_has_class_path, value["params"].values()))
        hints = read_hints(value["class"], int(is_optimizer_path(value["class"]))) if needs_hints else {}
        params = {
            name: expand_class_paths(item, annotation_to_schema(hints.get(name, Any)))
            for name, item in value["params"].items()
        }
        return {key: expand_class_paths(item) for key, item in value.items()} | {"params": params}
    return {key: expand_class_paths(item) for key, item in value.items()}


def _has_class_path(value: object) -> bool:
    """Whether a param may be a bare class path or have a short name, so that its annotation must be read."""
    if isinstance(value, str):
        return _CLASS_PATH.fullmatch(value) is not None or value[:1].isupper()
    if isinstance(value, Mapping):
        return "class" in value and not str(value["class"]).startswith(("gossipsim.", "torch."))
    return isinstance(value, list | tuple) and any(map(_has_class_path, value))


def _is_factory_path(path: str) -> bool:
    """Whether a class path names a class or a function. True for an invalid path, which building it reports."""
    try:
        target = locate(path)
    except LocateError:
        return not path.endswith((".csv", ".tsv", ".json", ".jsonl", ".txt", ".parquet", ".gz"))
    return inspect.isclass(target) or inspect.isfunction(target)


def read_hints(path: object, leading: int = 0) -> Mapping[str, Any]:
    """The annotations of the params of a class path; none if it is invalid."""
    target = locate_or_none(path) if isinstance(path, str) else None
    accepted = read_accepted_params(target, leading) if callable(target) else None
    return {} if accepted is None else accepted.hints


def get_parameters(target: Any) -> Mapping[str, inspect.Parameter]:
    """The parameters of a callable by name; cached for built-in parts.

    Raises:
        TypeError, ValueError: if it has no signature.
    """
    return (_cached_signature if _is_built_in(target) else get_signature)(target).parameters


def _is_built_in(target: object) -> bool:
    """Whether it is a class of gossipsim or torch. Those with a `__signature__` can stand for an object of the user."""
    in_library = inspect.isclass(target) and str(target.__module__).startswith(("gossipsim.", "torch."))
    return in_library and "__signature__" not in vars(target)


def _read_signature(target: Any, leading: int) -> AcceptedParams | None:
    """Signatures of built-in parts are read once; those of users can change in a notebook."""
    return (_read_signature_cached if _is_built_in(target) else _read_signature_cached.__wrapped__)(target, leading)


@functools.lru_cache(maxsize=256)
def _read_signature_cached(target: Any, leading: int) -> AcceptedParams | None:
    try:
        parameters = list(get_parameters(target).values())
    except TypeError, ValueError:
        return None
    accepted = AcceptedParams()
    if _has_no_constructor(target):
        return accepted
    function = target.__init__ if inspect.isclass(target) else target
    scope = getattr(inspect.unwrap(function), "__globals__", {})
    for parameter in parameters[leading:]:
        if parameter.kind is inspect.Parameter.VAR_KEYWORD:
            # networkx's dispatcher adds **backend_kwargs to every function; they reach backends only.
            accepted.anything |= parameter.name != "backend_kwargs"
        elif parameter.kind is not inspect.Parameter.VAR_POSITIONAL:
            accepted.hints[parameter.name] = _resolve_annotation(parameter.annotation, scope)
            if parameter.default is inspect.Parameter.empty:
                accepted.required.append(parameter.name)
            else:
                accepted.defaults[parameter.name] = parameter.default
    return accepted


def _has_no_constructor(target: Any) -> bool:
    """Whether a built-in class has only the placeholder of a Protocol, which shows `**kwargs` but takes none."""
    if not _is_built_in(target):
        return False
    constructors = [vars(base)["__init__"] for base in target.__mro__[:-1] if "__init__" in vars(base)]
    return {getattr(constructor, "__module__", None) for constructor in constructors} == {"typing"}


def _resolve_annotation(annotation: Any, scope: dict[str, Any]) -> Any:
    if annotation is inspect.Parameter.empty:
        return Any
    if not isinstance(annotation, str):
        return annotation
    try:
        return eval(annotation, vars(collections.abc) | scope)  # a postponed annotation of an imported module
    except Exception:  # other names that are imported for type checkers only
        return Any


def _find_call_problems(
    path: str,
    params: Mapping[str, Any],
    accepted: AcceptedParams,
    offered: Collection[str],
    suggest_elsewhere: Callable[[str], str],
) -> list[Problem]:
    problems: list[Problem] = []
    for name, value in params.items():
        param_path: Path = ("params", name)
        if name in accepted.hints:
            if value is None and accepted.defaults.get(name, ...) is None:
                continue
            problem = describe_mismatch(value, accepted.hints[name])
            if problem:
                problems.append((param_path, problem))
        elif not accepted.anything:
            names = [param for param in accepted.hints if not param.startswith("_")]
            hint = _suggest_nested(name, params) or suggest_elsewhere(name) or did_you_mean(name, names)
            allowed = f"; it takes {', '.join(names)}" if names else "; it takes no params"
            problems.append((param_path, f"{path} takes no '{name}'{hint or allowed}"))
    for name in accepted.required:
        if name not in params and name not in offered:
            needs = _describe_expected(accepted.hints[name])
            problems.append((("params", name), f"missing: {path} requires '{name}'{needs}{_suggest_value(path, name)}"))
    return problems


def _suggest_value(path: str, name: str) -> str:
    """A feasible set or a radius with which a network learns, for a built-in part that lacks one."""
    if not path.startswith("gossipsim.optim."):
        return ""
    if name == "constraint":
        return ', its feasible set; for a neural network, try {"class": "L2", "params": {"radius": "auto*10"}}'
    if name == "radius" and path.endswith(".L1"):  # this ball is thin: it contains n weights from about sqrt(n) on
        return (
            '; try 20 for a linear model, and for a neural network KSparsePolytope with the radius "auto*10" and k=0.02'
        )
    if name == "radius":
        return '; for a neural network, try "auto*10", which scales with the initial norm of each parameter'
    return ""


def _suggest_nested(name: str, params: Mapping[str, Any]) -> str:
    """The hint for a parameter of a part within this one, such as the radius of an optimizer's set."""
    for key, value in params.items():
        if isinstance(value, Mapping) and isinstance(value.get("class"), str) and name in read_hints(value["class"], 0):
            return f" (did you mean '{key}.params.{name}'?)"
    return ""


def _describe_expected(hint: object) -> str:
    message = describe_mismatch({}, hint) or describe_mismatch("", hint)
    return f" ({message.expected})" if message else ""


def _find_nested_problems(value: object, path: Path, inside: Collection[str]) -> list[Problem]:
    """The errors in nested specs at any depth, and numbers that JSON does not support."""
    if isinstance(value, float) and not math.isfinite(value):
        return [(path, f"expected a finite number, got {value}")]
    if isinstance(value, list | tuple):
        return [problem for i, item in enumerate(value) for problem in _find_nested_problems(item, (*path, i), inside)]
    if not isinstance(value, Mapping):
        return []
    if "class" in value:
        shape_errors = find_shape_problems(value)
        leading = 0 if shape_errors else _count_leading_args(value, path)
        offered = {*inside, "step"} if leading and path[-1:] == ("training_step",) else inside
        problems = shape_errors or find_signature_problems(value, offered=offered, leading=leading, inside=inside)
        return [((*path, *inner), message) for inner, message in problems]
    return [problem for key, item in value.items() for problem in _find_nested_problems(item, (*path, key), inside)]


def _count_leading_args(spec: Mapping[str, Any], path: Path) -> int:
    """Number of positional arguments that a nested spec gets later."""
    if is_batch_function(spec, path):
        return 1 if {"collate", "callbacks"} & set(path[-2:]) else 2
    return int(is_optimizer_path(spec["class"]))


def suggest_key(key: str, allowed: Collection[str]) -> str:
    """The hint for an unknown key: the closest allowed one or, in a spec, the place of parameters."""
    if (hint := did_you_mean(key, allowed)) or "params" not in allowed:
        return hint
    return f'; a parameter of the class goes into its params, as in "params": {{"{key}": ...}}'


def find_shape_problems(value: Mapping[str, Any], keys: Collection[str] = SPEC_KEYS) -> list[Problem]:
    """The errors in the keys of an object with a "class", as (path, message)."""
    problems: list[Problem] = [
        ((key,), f"unknown key in a spec{suggest_key(str(key), keys)}; allowed: {', '.join(keys)}")
        for key in value
        if key not in keys
    ]
    if not isinstance(value["class"], str):
        problems.append((("class",), f"expected a dotted path (a string), got {describe_value(value['class'])}"))
    if not isinstance(value.get("params", {}), Mapping):
        problems.append((("params",), f"expected {name_json_type('object')}, got {describe_value(value['params'])}"))
    if not isinstance(value.get("name"), str | None):
        problems.append((("name",), f"expected a string, got {describe_value(value['name'])}"))
    return problems


def checked[F: Callable[..., Any]](target: F) -> F:
    """Decorator: checks the arguments of a class or function against the ranges and choices in their annotations.

    Raises:
        ValueError: from the call, with the name of the argument and what is allowed.

    >>> from gossipsim.spec.ranges import Momentum
    >>> @checked
    ... class Average:
    ...     def __init__(self, momentum: Momentum = 0.9) -> None: ...
    >>> Average(momentum=1)
    Traceback (most recent call last):
    ValueError: momentum: expected a number in [0, 1), got 1
    """
    if inspect.isclass(target):
        setattr(target, "__init__", checked(target.__init__))  # noqa: B010  mypy takes no assignment
        return target

    @functools.cache  # not before the first call: annotations may name what the module defines further down
    def limits() -> tuple[list[str], dict[str, Schema]]:
        """The names of the positional parameters, and the schemas of all parameters to check."""
        accepted = _read_signature(target, 0) or AcceptedParams()
        all_schemas = {name: annotation_to_schema(hint) for name, hint in accepted.hints.items()}
        names = [name for name, param in get_parameters(target).items() if param.kind < param.VAR_POSITIONAL]
        return names, {name: schema for name, schema in all_schemas.items() if is_limited(schema)}

    is_built_in = target.__module__.startswith("gossipsim.")

    def check(name: str, value: Any) -> Any:
        _, schemas = limits()
        try:
            if name in schemas or is_built_in:  # a class of the user may want its node of Hydra as it is
                value = to_plain({name: value})[name]
            if is_built_in:
                value = to_python_numbers({name: value})[name]
            return checked_argument(value, schemas[name]) if name in schemas else value
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None

    @functools.wraps(target)
    def check_and_call(*args: Any, **kwargs: Any) -> Any:
        names, _ = limits()
        try:
            positional = (*map(check, names, args), *args[len(names) :])
            return target(*positional, **{name: check(name, value) for name, value in kwargs.items()})
        except TypeError, ValueError:
            owner = type(args[0]).__name__ if names[:1] == ["self"] else target.__name__
            refuse_choices(owner, dict(zip(names, args, strict=False)) | kwargs)
            raise

    return cast(F, check_and_call)


class Default(int):
    """The default of an argument whose meaning differs if it is passed."""


def keeps_arguments[T](kind: type[T]) -> type[T]:
    """Class decorator: objects keep the arguments of their constructor in `arguments`.

    For parts that convert their arguments, so that an object such as ``TopK(k=3)`` can be written as class and params.
    """
    signature = get_signature(kind)
    initialize = kind.__init__

    @functools.wraps(initialize)
    def initialize_and_keep(self: Any, *args: Any, **kwargs: Any) -> None:
        if kind.__module__.startswith("gossipsim."):
            positional = to_python_numbers(to_plain(dict(zip(signature.parameters, args, strict=False))))
            args = (*positional.values(), *args[len(positional) :])
            kwargs = to_python_numbers(to_plain(kwargs))
        initialize(self, *args, **kwargs)
        if type(self) is kind:  # a subclass has arguments of its own
            vars(self)["arguments"] = signature.bind(*args, **kwargs).arguments

    setattr(kind, "__init__", initialize_and_keep)  # noqa: B010  mypy takes no assignment
    return kind
