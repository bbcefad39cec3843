"""The kinds of parts that make up an experiment: their interfaces, packages, and the parameters that are filled in.

:func:`list_paths` and :func:`find_paths_by_name` give the names and class paths of the built-in parts of each kind.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from gossipsim.spec.topologies import TOPOLOGIES, get_topology_path
from gossipsim.utils.signatures import get_signature

NODE_COUNT_PARAMS = ("n", "nodes", "num_nodes", "n_nodes")
"""Names under which a topology takes the number of nodes."""

TASK_ATTRIBUTES = ("input_shape", "num_classes", "train", "loss_fn")
"""The required attributes of a task."""

Check = Callable[[type], str | None]
"""Returns why a class is not of a kind, such as "has no method fit"; None if it is."""

_FURTHER_MODULES = {"optimizer": ("torch.optim",), "schedule": ("gossipsim.optim", "torch.optim.lr_scheduler")}
"""Modules that are searched besides the package of a kind, whose names come first."""


def _require_subclass(module: str, *names: str) -> Check:
    """Does not import the module: without it, nothing can be a subclass."""

    def problem(target: type) -> str | None:
        bases = tuple(base for name in names if (base := getattr(sys.modules.get(module), name, None)) is not None)
        return None if issubclass(target, bases) else f"is not a subclass of {module}.{names[0]}"

    return problem


def _require_methods(*names: str) -> Check:
    def problem(target: type) -> str | None:
        missing = [name for name in names if not has_method(target, name)]
        return f"has no method {' and no '.join(missing)}" if missing else None

    return problem


def has_method(target: type, name: str) -> bool:
    """Whether instances have a method. Every class has a ``__call__`` itself, that of its metaclass."""
    return any(name in base.__dict__ for base in target.__mro__)


def _may_have(target: type, name: str) -> bool:
    """Whether a class has an attribute, or its methods mention it."""
    if hasattr(target, name) or hasattr(target, "__getattr__"):
        return True
    methods = [inspect.unwrap(method) for base in target.__mro__ for method in vars(base).values() if callable(method)]
    return any(name in getattr(getattr(method, "__code__", None), "co_names", ()) for method in methods)


def is_loader_task(task: object) -> bool:
    """Whether DataLoaders define the data of a task, or of its class. With all required members, it needs none."""
    has: Callable[[Any, str], bool] = _may_have if isinstance(task, type) else hasattr
    if all(has(task, name) for name in TASK_ATTRIBUTES):
        return False
    return has(task, "loss_fn") and has(task, "train_loader")


def _check_task(target: type) -> str | None:
    if any(_may_have(target, name) for name in TASK_ATTRIBUTES):
        return None
    return f"has no {', '.join(TASK_ATTRIBUTES[:-1])} and {TASK_ATTRIBUTES[-1]}"


def is_rule_class(target: object) -> bool:
    """Whether a class's instances, as a schedule, are functions of the step. A scheduler has a method `step`."""
    return inspect.isclass(target) and has_method(target, "__call__") and not has_method(target, "step")


def _check_schedule(target: type) -> str | None:
    is_module = has_method(target, "forward")
    return None if is_rule_class(target) and not is_module else _require_methods("step")(target)


def _is_scheduler(target: type) -> bool:
    """Optimizers have a method `step`, too."""
    return not has_method(target, "zero_grad")


def _check_topology(target: type) -> str | None:
    graph = getattr(sys.modules.get("networkx"), "Graph", None)
    if has_method(target, "graph") or (graph is not None and issubclass(target, graph)):
        return None
    return "is neither a networkx graph nor has it a method graph(round)"


def _check_constraint(target: type) -> str | None:
    is_rule = _require_subclass("gossipsim.optim.constraints", "ByShape", "ByName")(target) is None
    return None if is_rule or has_method(target, "project") else _require_methods("lmo")(target)


def _check_duration(target: type) -> str | None:
    if has_method(target, "of_edges") or has_method(target, "of_nodes"):
        return None
    return "has no method of_edges or of_nodes"


def _has_labels(target: type) -> bool:
    return "labels" in get_signature(target.__dict__["__call__"]).parameters


@dataclass(frozen=True)
class Kind:
    """A kind of parts.

    Attributes:
        noun: name in error messages.
        package: package of gossipsim whose public classes of this kind are built in; empty: there are none.
        problem: checks the interface of a class. Functions are not checked.
        belongs: tells parts of this kind from other classes of the package with the same interface.
        annotations: names of classes that stand for this kind in the annotation of a parameter.
        offered: parameters that are filled in if the signature names them.
        inside: the same for specs inside the params.
        leading: positional arguments of the constructor that are filled in.
        called_with: positional arguments of the later call, if the part is a function.
    """

    noun: str
    package: str = ""
    problem: Check = lambda target: None
    belongs: Callable[[type], bool] = lambda target: True
    annotations: tuple[str, ...] = ()
    offered: tuple[str, ...] = ()
    inside: tuple[str, ...] = ()
    leading: int = 0
    called_with: int = 0

    def count_leading_args(self, target: object) -> int:
        """Number of positional parameters of a class or function that are not the user's."""
        return self.leading if inspect.isclass(target) else max(self.leading, self.called_with)


KINDS = {
    "trainer": Kind("a trainer", "trainers", _require_methods("fit")),
    "strategy": Kind("a strategy", "strategies", _require_methods("init", "round")),
    "local_steps": Kind(
        "a rule of local steps", "strategies", _require_methods("__call__"), annotations=("LocalSteps",), called_with=1
    ),
    "partition": Kind("a partition", "data", _require_methods("__call__"), _has_labels, called_with=3),
    "topology": Kind("a topology", "network", _check_topology, offered=(*NODE_COUNT_PARAMS, "seed")),
    "weights": Kind(
        "mixing weights",
        "network",
        _require_methods("__call__"),
        lambda target: hasattr(target, "claims"),
        annotations=("Weights",),
        called_with=1,
    ),
    "links": Kind(
        "a model of links", "network", _require_methods("deliver", "present", "clock", "loses", "problems", "cautions")
    ),
    "attack": Kind(
        "an attack",
        "network",
        _require_methods("__call__"),
        lambda target: target.__module__.endswith(".attacks"),
        called_with=1,
    ),
    "duration": Kind(
        "a duration", "network.durations", _check_duration, annotations=("NodeModel", "EdgeModel", "PerEdge")
    ),
    "compression": Kind(
        "a compressor", "compression", _require_methods("encode", "decode", "nbytes"), annotations=("Compressor",)
    ),
    "task": Kind("a task", "tasks", _check_task, lambda target: target.__name__.endswith("Task"), offered=("nodes",)),
    "model": Kind(
        "a model",
        "models",
        _require_subclass("torch.nn", "Module"),
        offered=("input_shape", "num_classes", "labels_per"),
    ),
    "optimizer": Kind(
        "an optimizer", "optim", _require_subclass("torch.optim", "Optimizer"), annotations=("Optimizer",), leading=1
    ),
    "constraint": Kind("a feasible set", "optim.constraints", _check_constraint, annotations=("ConstraintSet",)),
    "regularizer": Kind("a regularizer", "optim.regularizers", _require_methods("prox"), annotations=("Regularizer",)),
    "step_size": Kind(
        "a step size",
        "optim.step_sizes",
        _require_subclass("gossipsim.optim.step_sizes", "StepSize"),
        annotations=("StepSize",),
    ),
    "schedule": Kind(
        "a learning-rate schedule",
        problem=_check_schedule,
        belongs=_is_scheduler,
        offered=("optimizer",),
        inside=("optimizer",),
    ),
    "metric": Kind(
        "a metric",
        problem=_require_methods("update", "compute", "reset"),
        offered=("num_classes",),
        inside=("num_classes",),
    ),
}

_PART_PACKAGES = {kind.package.partition(".")[0] for kind in KINDS.values() if kind.package}

PACKAGES = tuple(sorted({"cli.bench.jobs", *_PART_PACKAGES}))
"""Packages and modules of gossipsim that hold parts of an experiment. The others run, read and write."""


def find_paths_by_name(name: str, kinds: Iterable[str] = KINDS) -> list[str]:
    """The class paths of the built-in parts with a name. There is at most one of each kind."""
    paths = (list_paths(kind).get(name) for kind in kinds if name.isidentifier())
    return list(dict.fromkeys(filter(None, paths)))


@functools.cache
def list_paths(kind: str) -> dict[str, str]:
    """Short name -> class path."""
    paths = list_topology_paths() if kind == "topology" else {}
    package = KINDS[kind].package
    own = [f"gossipsim.{package}"] if package else []
    for module in map(import_module, [*_FURTHER_MODULES.get(kind, ()), *own]):
        for name, member in inspect.getmembers(module):  # unlike vars, it imports lazy exports
            # gossipsim.optim also exports Adam, which keeps the path that it has in torch.
            is_defined_here = str(getattr(member, "__module__", "")).startswith(module.__name__)
            if is_defined_here and name in getattr(module, "__all__", [name]) and _is_part(kind, member):
                paths[name] = f"{module.__name__}.{name}"
    return paths


def _is_part(kind: str, target: object) -> bool:
    """Whether a member of a package can be of a kind. Only building a function shows what it returns."""
    if inspect.isclass(target):
        return KINDS[kind].problem(target) is None
    return inspect.isfunction(target)


def list_topology_paths() -> dict[str, str]:
    """The names of `gossipsim topology`, such as "one_peer_exponential", with their class paths."""
    return {topology.name: get_topology_path(topology.name) for topology in TOPOLOGIES}
