"""Rules that choose the feasible set of each parameter by its name or shape."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase

from gossipsim.optim.constraints.base import ConstraintSet, Place, Scaled, initial_norm
from gossipsim.optim.constraints.stacks import report_guess
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import has_json_entrance


def _check_set(field: str, value: object) -> None:
    if not isinstance(value, ConstraintSet):
        raise ValueError(f"{field} must be a feasible set, such as L2(radius=1.0), got {value!r}")


@dataclass(frozen=True)
class ByShape:
    """One set for matrices and convolutions, and another one for vectors and scalars.

    Args:
        matrices: Set of parameters with two or more dimensions.
        others: Set of all other parameters.

    Raises:
        ValueError: If an argument is not a feasible set.
    """

    matrices: ConstraintSet
    others: ConstraintSet

    def __post_init__(self) -> None:
        _check_set("matrices", self.matrices)
        _check_set("others", self.others)

    def __call__(self, name: str, shape: tuple[int, ...]) -> ConstraintSet:
        return self.matrices if len(shape) >= 2 else self.others


@dataclass(frozen=True)
class ByName:
    """Chooses the set of the first pattern that matches a parameter's name.

    Args:
        sets: Feasible sets by shell-style pattern, such as "*.bias" or "layers.0.*".
        default: Set of parameters that match no pattern. None: such parameters are an error.

    Raises:
        ValueError: If an argument is not a feasible set; when called, if no pattern matches and there is no default.

    >>> from gossipsim.optim.constraints import L1, L2
    >>> ByName({"*.bias": L2(1.0)}, default=L1(3.0))("layers.0.bias", (5,))
    L2(radius=1.0)
    """

    sets: Mapping[str, ConstraintSet]
    default: ConstraintSet | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.sets, Mapping):
            raise ValueError(f"sets must map patterns of names to feasible sets, got {self.sets!r}")
        for pattern, constraint in self.sets.items():
            _check_set(f"sets[{pattern!r}]", constraint)
        if self.default is not None:
            _check_set("default", self.default)

    def __call__(self, name: str, shape: tuple[int, ...]) -> ConstraintSet:
        for pattern, constraint in self.sets.items():
            if fnmatchcase(name, pattern):
                return constraint
        if self.default is None and not name:
            raise ValueError("ByName needs the names of the parameters; pass model.named_parameters()")
        if self.default is None:
            raise ValueError(
                f"no pattern of {', '.join(map(repr, self.sets)) or 'none'} matches the parameter {name!r}; add one, "
                "or a default"
            )
        return self.default


def suggest_rule(feasible_set: ConstraintSet, places: Sequence[Place]) -> str:
    """The setting that gives a set to all parameters that can have an automatic radius, as JSON or as code."""
    scaled, unscaled = [], []
    for place in places:
        try:
            initial_norm(place)
            scaled.append(place.name)
        except ValueError:
            unscaled.append(place.name)
    patterns = []
    for name in unscaled:
        pattern = re.sub(r"\d+", "*", name)  # one pattern for repeated layers
        is_too_wide = any(fnmatchcase(other, pattern) for other in scaled)
        patterns.append(name if is_too_wide else pattern)
    patterns = list(dict.fromkeys(patterns))
    if has_json_entrance():
        sets = dict.fromkeys(patterns, {"class": "Unconstrained"})  # noqa: RUF024  it is only printed
        rule = {"class": "ByName", "params": {"sets": sets, "default": feasible_set}}
        with suppress(TypeError):  # an argument that JSON cannot express
            return f'"constraint": {json.dumps(rule, default=_to_spec)}'
    return f"constraint=ByName(dict.fromkeys({patterns}, Unconstrained()), default={feasible_set!r})"


def _to_spec(value: object) -> dict[str, object]:
    """A set with a radius, as a file gives it. Raises TypeError for any other object."""
    if not isinstance(value, Scaled):
        raise TypeError(f"{value!r} has no spec")
    kind = type(value)
    path = kind.__name__ if kind.__module__.startswith("gossipsim.") else f"{kind.__module__}.{kind.__qualname__}"
    arguments = [(field, getattr(value, field.name)) for field in dataclasses.fields(value) if field.init]
    return {"class": path, "params": {field.name: given for field, given in arguments if given is not field.default}}


def report_unused_patterns(rule: object, names: Sequence[str]) -> None:
    """Warns about each pattern of a :class:`ByName` that matches none of a model's parameters."""
    if not isinstance(rule, ByName):
        return
    for pattern in rule.sets:
        if not any(fnmatchcase(name, pattern) for name in names):
            report_guess(
                WarningText(
                    "unused-optimizer-setting",
                    f"the pattern {pattern!r} of ByName matches no parameter; they have names like {names[-1]!r}",
                )
            )
