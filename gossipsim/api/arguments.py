"""Converts the arguments of the Python API to the specs of a configuration, and rewords errors for them."""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.api.types import Sweep as Sweep  # noqa: PLC0414
from gossipsim.caller import warn_caller
from gossipsim.config import ConfigError
from gossipsim.execution.launch import launch
from gossipsim.execution.options import Options
from gossipsim.execution.terminal import is_main_process, make_console, print_error
from gossipsim.given import find_object_paths, is_instance, object_to_spec
from gossipsim.results import Results
from gossipsim.spec.short_names import expand_short_name


def sweep(*values: Any, **named: Any) -> Sweep[Any]:
    """Several values for one argument of :func:`train` or :func:`minimize`. Keywords name their values in reports.

    >>> sweep(0.1, 0.3, large=1.0)
    sweep(0.1, 0.3, large=1.0)
    """
    if not values and not named:
        raise ValueError("a sweep requires at least one value: sweep(0.1, 0.3)")
    return Sweep((*values, *named.values()), (*(None for _ in values), *named))


def refuse_inner_sweeps(**arguments: object) -> None:
    """Raises an error for sweeps inside a component. Only whole arguments can be swept."""
    for argument, passed in arguments.items():
        for candidate in expand_sweep(passed):
            value = candidate.value if isinstance(candidate, NamedValue) else candidate
            attributes = value.keywords if isinstance(value, functools.partial) else getattr(value, "__dict__", {})
            for name, part in attributes.items():
                if isinstance(part, Sweep):
                    class_name = getattr(value, "func", type(value)).__name__
                    examples = ", ".join(f"{class_name}({name}={option!r})" for option in part.values)
                    raise ConfigError([f"{argument}: sweep whole arguments: {argument}=sweep({examples})"])


class Grid:
    """Collects the swept values: path in the configuration -> values."""

    def __init__(self) -> None:
        self.swept: dict[str, list[Any]] = {}

    def register(self, path: str, value: Any, convert: Callable[[Any], Any] = lambda value: value) -> Any:
        """Returns the value, or the first one of a sweep, which is recorded."""
        if not isinstance(value, Sweep):
            return convert(value)
        self.swept[path] = [
            option if name is None else to_spec(NamedValue(option, name))
            for option, name in zip(map(convert, value.values), value.names, strict=True)
        ]
        return self.swept[path][0]


class NamedValue(NamedTuple):
    """A value of a sweep, with its name in reports."""

    value: Any
    name: str


def expand_sweep(value: Any) -> list[Any]:
    if not isinstance(value, Sweep):
        return [value]
    return [
        option if name is None else NamedValue(option, name)
        for option, name in zip(value.values, value.names, strict=True)
    ]


def to_spec(value: Any) -> Any:
    """The spec of a component, as in a configuration."""
    if isinstance(value, NamedValue):
        spec = to_spec(value.value)
        return {"class": spec, "name": value.name} if isinstance(spec, str) else {**spec, "name": value.name}
    return value if isinstance(value, str | Mapping) else object_to_spec(value)


def to_full_spec(value: Any) -> dict[str, Any]:
    spec = to_spec(value)
    return {"class": spec} if isinstance(spec, str) else dict(spec)


def as_factory(value: Any) -> Any:
    """An object that creates a model or an optimizer when it is called, as a function. Other values are unchanged."""
    if isinstance(value, NamedValue):
        return value._replace(value=as_factory(value.value))
    is_factory = isinstance(value, type | functools.partial) or inspect.isroutine(value)
    return (
        value
        if is_factory or not callable(value) or is_instance(value, "torch.nn", "Module")
        else functools.partial(value)
    )


def split_name(value: Any) -> tuple[Any, str | None]:
    return value if isinstance(value, NamedValue) else (value, None)


def make_network_spec(grid: Grid, nodes: Any, topology: Any, byzantine: Any) -> dict[str, Any]:
    network = {
        "nodes": grid.register("network.nodes", nodes),
        "topology": grid.register("network.topology", topology, convert_topology),
    }
    return network | ({} if byzantine is None else {"byzantine": grid.register("network.byzantine", byzantine)})


def instantiate_partial(value: Any) -> Any:
    """The instance for a partial of a class that a spec cannot express. It would be called like a function."""
    is_of_class = isinstance(value, functools.partial) and isinstance(value.func, type)
    return value() if is_of_class and find_object_paths(to_spec(value)["class"]) else value


def convert_topology(value: object) -> object:
    return expand_short_name("topology", value)


def convert_weights(value: Any) -> Any:
    """Converts a matrix to a function of the graph."""
    return (
        (lambda graph: value) if hasattr(value, "__array__") or hasattr(value, "tocsr") else instantiate_partial(value)
    )


def list_seeds(seeds: Any) -> list[int]:
    if isinstance(seeds, int):
        raise ConfigError([f"seeds={seeds}: use range({seeds}) for the seeds 0 to {seeds - 1}, or [{seeds}]"])
    return list(seeds)


def warn_about_arguments(warnings: Mapping[str, bool]) -> None:
    """Prints and issues the warnings that apply."""
    for message in (message for message, applies in warnings.items() if applies and is_main_process()):
        print_error(f"warning: {message}", "yellow")
        warn_caller([message], show=False)


def launch_experiment(
    config: dict[str, Any],
    grid: Grid,
    seeds: Any,
    processes: int | str,
    overrides: Mapping[str, Any] | None,
    *,
    new: bool,
    reword: Callable[[str], str],
) -> Results:
    """Runs the experiment. `reword` puts errors and warnings in the terms of the caller's arguments."""
    config = config | {"seeds": list_seeds(seeds)} | ({"grid": grid.swept} if grid.swept else {})
    options = Options(config, processes, dict(overrides or {}), new=new, reuse=not new, report=False, reword=reword)
    try:
        return launch(options, make_console(quiet=not is_main_process()))
    except ConfigError as error:
        raise ConfigError([reword(line) for line in error.errors]) from None


def get_script_name() -> str:
    """Default name of an experiment: the script or "notebook"."""
    return "notebook" if "ipykernel" in sys.modules else Path(sys.argv[0] or "python").stem or "python"


_ARGUMENT_BY_PATH = {
    "tasks[0].task.params.": "",
    "tasks[0].task": "train",
    "tasks[0].models": "model",
    "tasks[0].optimizers.schedule": "schedule",
    "tasks[0].optimizers": "optimizer",
    "network.topology": "topology",
    "network.weights": "mixing",
    "network.nodes": "nodes",
    "network.byzantine": "byzantine",
    "network.compression": "compression",
    "trainer.params.": "",
}


def reword_for_caller(line: str) -> str:
    """An error or a warning in the terms of the Python API, instead of the paths and keys of the configuration."""
    line = re.sub(r"(gossipsim\.given\.\w+|gossipsim\.tasks\.DatasetTask): ", "", line)
    line = re.sub(r"gossipsim\.given\.(\w+)_[0-9a-f]{12}", r"\1", line).replace('"every": ', "schedule_every=")
    text = re.sub(r"^(tasks\[0\]\.\w+)\[0\]", r"\1", line.removeprefix("<config>: "))
    for path, argument in _ARGUMENT_BY_PATH.items():
        if text.startswith(path):
            return re.sub(r"^(\w+): (?=\1\b)", "", argument + text.removeprefix(path))
    return text
