"""Checks a spec against the kind of part that it stands for, before anything is built."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from gossipsim.spec.build import forwards_arguments, is_spec
from gossipsim.spec.config.models import suggest_full_path
from gossipsim.spec.config.runs import is_step_rule
from gossipsim.spec.config.sweep import set_at_path
from gossipsim.spec.formulas import (
    advise_step_rule,
    find_seed_formulas,
    has_formulas,
    is_formula,
    stub_formulas,
    substitute_seed,
    uses_step,
)
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.kinds import KINDS, Kind
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.short_names import describe_unknown_name
from gossipsim.spec.signature import expand_class_paths, find_signature_problems
from gossipsim.spec.topologies import suggest_sized_topology
from gossipsim.utils.text import Mismatch, Path


def _describe_plain_return(target: object, kind: Kind) -> str | None:
    """Error message for a function whose return annotation is a plain value, not a part."""
    if kind.called_with or not inspect.isfunction(target):
        return None
    returned = inspect.get_annotations(target).get("return", "")
    name = returned if isinstance(returned, str) else getattr(returned, "__name__", str(returned))
    return f"returns {name}" if name in ("None", "bool", "bytes", "complex", "float", "int", "str") else None


def is_checkable(spec: object) -> bool:
    """Whether a spec has a class path, and an object as params. Other checks report its other mistakes."""
    if not isinstance(spec, Mapping):
        return isinstance(spec, str)
    return isinstance(spec.get("class"), str) and isinstance(spec.get("params", {}), Mapping)


def find_spec_problems(kind_name: str, spec: Any) -> list[tuple[Path, str]]:
    """Everything wrong with a spec that shows without building it; nothing if its shape is wrong already."""
    kind = KINDS[kind_name]
    if isinstance(spec, str):
        spec = {"class": spec}
    if not is_checkable(spec):
        return []
    if spec["class"] and "." not in spec["class"]:  # built-in names have been expanded
        return [(("class",), describe_unknown_name(kind_name, spec["class"]))]
    spec = expand_class_paths(spec)
    for place, formula in list(find_seed_formulas(spec)):
        try:
            set_at_path(spec, place, substitute_seed(formula, 0))
        except ValueError as error:
            return [(place, str(error))]
    target = locate_or_none(spec["class"])
    problem = kind.problem(target) if inspect.isclass(target) else _describe_plain_return(target, kind)
    if problem:
        return [(("class",), f"'{spec['class']}' cannot be {kind.noun}: it {problem}")]
    leading = kind.count_leading_args(target)
    inside = kind.offered if forwards_arguments(target) else kind.inside
    elsewhere = partial(suggest_full_path, besides=kind_name)
    problems = find_signature_problems(
        spec, offered=kind.offered, leading=leading, inside=inside, suggest_elsewhere=elsewhere
    )
    if kind_name == "topology" and (hint := suggest_sized_topology(spec["class"])):
        problems = [(path, message + hint) for path, message in problems]
    if spec.get("schedule") is not None:
        inner = find_spec_problems("schedule", spec["schedule"])
        problems += [(("schedule", *path), message) for path, message in inner]
    return problems


def find_problems_besides_formulas(kind_name: str, spec: Any) -> list[tuple[Path, str]]:
    """:func:`find_spec_problems` without the values of formulas, which are checked once they are evaluated."""
    is_optimizer = kind_name == "optimizer" and isinstance(spec, Mapping) and is_checkable(spec)
    if is_optimizer and (misplaced := list(_find_misplaced_rules(spec))):
        return misplaced
    problems = find_spec_problems(kind_name, stub_formulas(spec))
    return [(path, text) for path, text in problems if not (isinstance(text, Mismatch) and _is_computed(spec, path))]


def _find_misplaced_rules(optimizer: Mapping[str, Any]) -> Iterator[tuple[Path, str]]:
    """The errors for a function or a formula of the step as `lr`, and for a formula as the schedule."""
    is_built_in = optimizer["class"].startswith(("torch.optim.", "gossipsim.optim."))  # others may take a function
    if is_built_in and _depends_on_step(optimizer.get("params", {}).get("lr")):
        yield ("params", "lr"), f"expected a number, got a rule of the step; {advise_step_rule()}"
    schedule: Any = optimizer.get("schedule")
    text = schedule["class"] if is_spec(schedule) else schedule
    if isinstance(text, str) and (is_formula(text) or uses_step(f"={text}", {})):
        yield ("schedule",), f"a formula cannot be a schedule; {advise_step_rule()}"


def _depends_on_step(lr: object) -> bool:
    if isinstance(lr, str):
        return not is_formula(lr) and uses_step(f"={lr}", {})  # after "=", k may be a swept setting
    if not isinstance(lr, Mapping):
        return False
    # An object is its own factory if the spec calls it, which may give a number.
    passed = [path.value for path in find_object_paths(lr.get("class")) if path.value is not path.factory]
    return is_step_rule(lr) or any(map(callable, passed))


def _is_computed(spec: Any, path: Path) -> bool:
    """Whether a formula gives the value at a path, or a number in its list."""
    value = spec
    for key in path:
        try:
            value = value[key]
        except LookupError, TypeError:  # a part that is written as its name
            return False
    return not isinstance(value, Mapping) and has_formulas(value)
