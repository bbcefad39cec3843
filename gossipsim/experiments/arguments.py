"""The arguments of the Python API, and their conversion to the specs of a configuration."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.spec.build import is_spec
from gossipsim.spec.config import ConfigError, Issue, graphs
from gossipsim.spec.config.choices import Sweep, Tune, expand_inner_sweeps, find_choices, sweep_to_grid, unfold
from gossipsim.spec.config.models import ONLY_METHODS_ARE_TUNED
from gossipsim.spec.config.sweep import advise_sweep, is_spec_path
from gossipsim.spec.given import constant_to_spec, find_object_paths, is_instance, object_to_spec
from gossipsim.spec.plain import to_plain
from gossipsim.spec.short_names import expand_short_name
from gossipsim.utils.attributes import get_attributes


def sweep(*values: Any, **named: Any) -> Sweep[Any]:
    """Several values for one setting of :func:`train` or :func:`minimize`.

    It can be an argument, a keyword of a partial, one of the params of a spec, or a value in `overrides`.

    Args:
        values: Values that the argument accepts.
        named: Further values, with their names in tables and figures.

    Returns:
        The sweep. If a call has several, all combinations of their values are run.

    Example:

    >>> sweep(0.1, 0.3, large=1.0)
    sweep(0.1, 0.3, large=1.0)
    """
    if not values and not named:
        raise ValueError("a sweep requires at least one value: sweep(0.1, 0.3)")
    return Sweep(to_plain((*values, *named.values())), (*(None for _ in values), *named))


def tune(*values: Any) -> Tune[Any]:
    """Candidate values for a parameter of an optimizer, of its feasible set, or of a strategy.

    It can be `lr`, `step_size` or `batch_size`, a keyword of a partial, or one of the params of a spec, at any depth.
    The option `selection` of :func:`train` and :func:`minimize` sets how the best value is chosen.

    The rules of `selection={"widen": k}`:

    - It adds at most k values per tuned parameter and method, while its smallest or largest value wins. The values must
      all be numbers, or all be `"auto*V"`.
    - The next value continues the ratio of the two outermost values. If one of them is 0, or their signs differ, it
      continues their difference. A smallest value of 0 is not widened.
    - One parameter is widened at a time. Its new value is tried with all values of the other parameters.
    - An invalid value ends the series, such as a `momentum` of 1.

    Args:
        values: The values to try. A method with several tuned parameters tries all combinations.

    Returns:
        The candidates.

    Example:

    >>> tune(0.01, 0.1, 1.0)
    tune(0.01, 0.1, 1.0)
    """
    if not values:
        raise ValueError("tune requires at least one value: tune(0.01, 0.1, 1.0)")
    return Tune(to_plain(values))


_LIST_REMEDIES = {
    "optimizer": "; gs.optim.Muon includes AdamW for its other parameters, and gs.Decentralized takes a list",
    "mixing": "; for a matrix per round, pass a topology with the methods graph(round) and matrix(round)",
}
"""Hints for arguments whose list may be meant for a single run, not for a sweep."""


def refuse_misplaced_choices(arguments: Mapping[str, object]) -> None:
    """Refuses a list of parts, `tune` as a whole argument, and a `sweep` or `tune` inside a built object."""
    for argument, passed in arguments.items():
        if isinstance(passed, list) and _is_list_of_parts(argument, passed):
            remedies = _LIST_REMEDIES.get(argument, "") + advise_sweep()
            raise ConfigError([Issue((argument,), f"expected one {argument}, got a list{remedies}")])
        for value, _ in map(split_name, expand_sweep(passed)):
            if isinstance(value, Tune) and argument not in ("lr", "step_size", "batch_size"):
                raise ConfigError([f"{argument}: {ONLY_METHODS_ARE_TUNED}"])
            if isinstance(value, functools.partial):
                continue  # after its __dict__ was read, Python no longer merges it into another partial
            for name, part in get_attributes(value).items():
                if isinstance(part, Sweep | Tune):
                    remedy = f"pass functools.partial({type(value).__name__}, {name}={part!r})"
                    problem = f"{name} cannot be swept or tuned inside an object that is already created"
                    raise ConfigError([f"{argument}: {problem}; {remedy}"])


def _is_list_of_parts(argument: str, values: list[Any]) -> bool:
    """Whether a list would be mistaken for one part. A partition can be a list, but only of indices."""
    if argument == "partition":
        return any(callable(value) or isinstance(value, str) for value in values)
    if argument == "mixing":
        return any(getattr(value, "ndim", None) == 2 for value in values)
    return argument in ("model", "optimizer")


class Grid(dict[str, Any]):
    """The swept values: path in the configuration -> its entry of `grid`."""

    def register(self, path: str, value: Any, convert: Callable[[Any], Any] | None = None) -> Any:
        """Returns the converted value. A sweep is recorded in the grid, and its first value is returned."""
        convert = convert or (lambda option: option)
        if not isinstance(value, Sweep):
            return convert(unfold(value))
        named = zip(value.values, value.names, strict=True)
        options = tuple(_add_name(path, convert(unfold(option)), name) for option, name in named)
        self[path] = sweep_to_grid(path, Sweep(options, value.names))
        return expand_inner_sweeps(options[0])[0][0]


def _add_name(path: str, value: Any, name: str | None) -> Any:
    """A swept value as a spec with its name."""
    if name is None or value is None:
        return value
    if is_spec_path(path):
        return to_spec(NamedValue(value, name))
    is_length = path.endswith((".steps", ".epochs", "trainer.params.budget"))  # which is read from the spec
    is_built = ".params." in path and not is_length
    if isinstance(value, str) or not is_built or any(find_choices(value)):
        return value
    if isinstance(value, Mapping) and not is_spec(value):
        return constant_to_spec(value) | {"name": name}
    return to_spec(NamedValue(value, name))


class NamedValue(NamedTuple):
    """A value of a sweep, with its name in reports."""

    value: Any
    name: str


def expand_sweep(value: Any) -> list[Any]:
    if not isinstance(value, Sweep):
        return [value]
    named = zip(value.values, value.names, strict=True)
    return [option if name is None else NamedValue(option, name) for option, name in named]


def to_spec(value: Any) -> Any:
    """The spec of a component, as in a configuration."""
    if isinstance(value, NamedValue):
        return to_full_spec(value.value) | {"name": value.name}
    value = unfold(value)
    return value if isinstance(value, str | Mapping) else object_to_spec(value)


def to_full_spec(value: Any) -> dict[str, Any]:
    spec = to_spec(value)
    return {"class": spec} if isinstance(spec, str) else dict(spec)


def convert_named(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Converts a value, and keeps the name that it has in a sweep."""
    return value._replace(value=convert(value.value)) if isinstance(value, NamedValue) else convert(value)


def as_factory(value: Any) -> Any:
    """Wraps a callable object that creates a model or an optimizer in a partial. Other values are unchanged."""
    if isinstance(value, NamedValue):
        return convert_named(value, as_factory)
    is_factory = isinstance(value, type | functools.partial) or inspect.isroutine(value)
    if is_factory or not callable(value) or is_instance(value, "torch.nn", "Module"):
        return value
    return functools.partial(value)


def split_name(value: Any) -> tuple[Any, str | None]:
    return value if isinstance(value, NamedValue) else (value, None)


def replace_none(value: Any, default: Any) -> Any:
    """The value, or the default for None. The default keeps the name that None has in a sweep."""
    return convert_named(value, lambda option: option or default)


def instantiate_partial(value: Any) -> Any:
    """Instantiates a partial of a class that a spec cannot express, which would be called like a function."""
    is_of_class = isinstance(value, functools.partial) and isinstance(value.func, type)
    return value() if is_of_class and find_object_paths(to_spec(value)["class"]) else value


class _DefaultName(str):
    """A name that was not passed."""


RING: str = _DefaultName("ring")
"""The default topology. Unlike an explicit "ring", it gives way to the graph of a mixing matrix."""


def convert_topology(value: Any) -> Any:
    """Converts a name, a matrix, a path or a list of graphs to a spec."""
    # Two edges would pass for the matrix of two nodes.
    if isinstance(value, list) and value and all(isinstance(edge, tuple) and len(edge) == 2 for edge in value):
        raise ConfigError(["topology: expected a graph; write networkx.Graph(edges) or networkx.DiGraph(edges)"])
    return expand_short_name("topology", graphs.convert_topology(value))


def convert_weights(value: Any) -> Any:
    """Converts a matrix or a partial of a class to a function of the graph, and a path to a spec."""
    return graphs.convert_weights(instantiate_partial(value))


def get_script_name() -> str:
    """Default name of an experiment: the script or "notebook"."""
    return "notebook" if "ipykernel" in sys.modules else Path(sys.argv[0] or "python").stem or "python"
