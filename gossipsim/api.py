"""Experiments from Python objects: :func:`train` builds a configuration and runs it like any other."""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from os import PathLike, fspath
from pathlib import Path
from typing import Any, NamedTuple

from gossipsim.caller import preserve_process, warn_caller
from gossipsim.config import ConfigError
from gossipsim.config.names import format_spec
from gossipsim.execution.launch import launch, share_weights
from gossipsim.execution.options import Options
from gossipsim.execution.terminal import is_main_process, make_console, print_error
from gossipsim.given import constant_to_spec, find_object_paths, is_instance, is_scheduler, object_to_spec
from gossipsim.results import Results
from gossipsim.spec import BuildError, build, is_spec

_DATASET_TASK = "gossipsim.tasks.DatasetTask"

DEFAULT_OPTIMIZER = {"class": "torch.optim.SGD", "params": {"lr": 0.05, "momentum": 0.9}}
"""The default optimizer."""


class _Default(int):
    """The value of an argument that was not passed."""


_BATCH_SIZE, _EVAL_EVERY = _Default(32), _Default(1)


@dataclass(frozen=True)
class Sweep:
    """Several values for one argument, created by :func:`sweep`."""

    values: tuple[Any, ...]
    names: tuple[str | None, ...]

    def __repr__(self) -> str:
        named = zip(self.names, self.values, strict=True)
        return f"sweep({', '.join(repr(value) if name is None else f'{name}={value!r}' for name, value in named)})"


def sweep(*values: Any, **named: Any) -> Any:
    """Several values for one argument of :func:`train`. Keywords are the names of their values in reports.

    >>> sweep(0.1, 0.3, large=1.0)
    sweep(0.1, 0.3, large=1.0)
    """
    if not values and not named:
        raise ValueError("a sweep requires at least one value: sweep(0.1, 0.3)")
    return Sweep((*values, *named.values()), (*(None for _ in values), *named))


@preserve_process()
def train(
    model: Any,
    train: Any,
    *,
    test: Any = None,
    val: Any = None,
    target: str | int | None = None,
    loss: Callable[..., Any] | None = None,
    metrics: Mapping[str, Any] | None = None,
    optimizer: Any = None,
    lr: Any = None,
    schedule: Any = None,
    nodes: Any = None,
    topology: Any = "ring",
    mixing: Any = None,
    strategy: Any = "gossipsim.strategies.LocalThenGossip",
    partition: Any = "gossipsim.data.IID",
    epochs: Any = None,
    steps: Any = None,
    batch_size: Any = _BATCH_SIZE,
    seeds: Any = (0,),
    device: Any = "cpu",
    name: str | None = None,
    processes: int | str = 1,
    new: bool = False,
    overrides: Mapping[str, Any] | None = None,
    augment: Any = None,
    label_smoothing: Any = None,
    eval_samples: Any = None,
    ema: Any = None,
    initial: Any = None,
    merge: Any = None,
    privacy: Any = None,
    byzantine: Any = None,
    training_step: Callable[..., Any] | None = None,
    collate: Callable[..., Any] | None = None,
    schedule_every: str | None = None,
    eval_every: Any = _EVAL_EVERY,
    eval_batch_size: Any = None,
    patience: Any = None,
    keep_best: Any = None,
    watch: Any = None,
    callbacks: Any = None,
) -> Results:
    """Trains a model on several nodes and returns the results.

    Any argument except the data, its functions, `seeds`, `name`, `processes` and `new` can be a :func:`sweep`. All
    combinations are run. The objects that are passed are not changed.

    Args:
        model: Module whose weights are the initial ones of all nodes, or a class or function that creates a module,
            with different weights for each seed.
        train, test, val: Data set, DataLoader, (inputs, targets), DataFrame, path of a table, or
            :func:`~gossipsim.per_node` of these. `train` can also be a task, and the others a share such as 0.2.
        target: Target column of a table, or key or position of the target in samples.
        training_step: Function (model, batch) that returns the loss, or a dict with "loss" and further metrics.
        collate: Function that makes a batch of a list of samples.
        loss: Function (output, target) -> scalar. None: cross-entropy for classes, else the mean squared error.
        metrics: Name -> function (output, target) -> number, or a metric of torchmetrics.
        optimizer: Optimizer, its class, or a function that creates it from the parameters or, if its argument is called
            `model`, from the model.
        lr: Learning rate, overriding that of `optimizer`.
        schedule: An lr_scheduler, or a function or class that creates one from an optimizer.
        schedule_every: When the scheduler steps: "epoch", the default, or "step".
        nodes: Number of nodes. None: that of the data per node or of the graph, or 8.
        topology: A networkx graph, a function of the number of nodes, or a name such as "ring".
        mixing: Mixing matrix, or a function of the graph. None: Metropolis-Hastings.
        epochs, steps: Length of the runs. Default: 10 epochs.
        batch_size: Batch size per node. Default: that of the DataLoader, or 32. None: all samples of a node.
        name: Name of the folder in `workflow`. None: the name of the script.
        processes: Ranks per run, as for :func:`gossipsim.run`.
        new: Whether to train again even if there are results.
        overrides: {dotted path: value} for other keys of the configuration, as `--set` on the command line.
        augment, label_smoothing, eval_samples, ema, initial, merge, privacy, eval_every, eval_batch_size, patience,
            keep_best, watch, callbacks: See :class:`gossipsim.trainers.SupervisedTrainer`.
        byzantine: Malicious nodes: {"nodes": [2, 7], "attack": "sign_flip"}. The attack can be a function.

    Raises:
        ConfigError: naming the invalid arguments.
    """
    if isinstance(seeds, int):
        raise ConfigError([f"seeds={seeds}: use range({seeds}) for the seeds 0 to {seeds - 1}, or [{seeds}]"])
    train, test, val = _create_data(train=train, test=test, val=val)
    epochs = 10 if epochs is None and steps is None else epochs
    nodes = _count_nodes(train, partition, topology) if nodes is None else nodes
    _refuse_inner_sweeps(model=model, optimizer=optimizer, schedule=schedule, strategy=strategy, partition=partition)
    if is_instance(model, "torch.nn.parallel", "DistributedDataParallel"):  # gossip replaces its all-reduce
        model = model.module
    models, grid = _expand_sweep(model), _Grid()
    share_weights([models, _expand_sweep(initial), _expand_sweep(optimizer)])
    functions = {"loss": loss, "metrics": metrics, "training_step": training_step, "collate": collate}
    if batch_size is _BATCH_SIZE and not (_is_per_node(train) or is_instance(train, "torch.utils.data", "DataLoader")):
        batch_size = int(batch_size)
    trainer = {"epochs": epochs, "steps": steps, "batch_size": batch_size, "device": device, "augment": augment}
    trainer |= {"label_smoothing": label_smoothing, "eval_samples": eval_samples, "ema": ema, "initial": initial}
    trainer |= {"merge": merge, "privacy": privacy, "eval_every": eval_every, "eval_batch_size": eval_batch_size}
    trainer |= {"patience": patience, "keep_best": keep_best, "watch": watch, "callbacks": callbacks}
    params = _collect_trainer_params(trainer, grid)
    specs = [_to_spec(_as_factory(value)) for value in models]
    optimizers = [
        _optimizer_to_spec(_choose_optimizer(value, scheduler, lr), lr, specs, [model, functions])
        | _schedule_to_spec(scheduler, schedule_every)
        for value in _expand_sweep(optimizer)
        for scheduler in _expand_sweep(schedule)
    ]
    task = _make_task_spec(train, {"test": test, "val": val, "target": target} | functions)
    network = _make_network_spec(grid, nodes, topology, byzantine)
    config: dict[str, Any] = {
        "name": name or _get_script_name(),
        "tasks": [{"task": task, "models": specs, "optimizers": optimizers}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": params},
        "network": network,
        "strategy": grid.register("strategy", strategy),
        "partition": grid.register("partition", partition, _convert_partition),
        "seeds": list(seeds),
    }
    if isinstance(lr, Sweep):
        grid.register("optimizer.params.lr", lr)
    if mixing is not None:
        config["network"]["weights"] = grid.register("network.weights", mixing, _convert_weights)
    if grid.swept:
        config["grid"] = grid.swept
    _warn_about_arguments(models, config["seeds"], epochs, steps)
    changes = dict(overrides or {})
    return _launch_experiment(
        Options(config, processes, changes, new=new, reuse=not new, report=False, reword=_reword_for_train)
    )


def _warn_about_arguments(models: list[Any], seeds: list[int], epochs: object, steps: object) -> None:
    has_module = any(is_instance(_split_name(model)[0], "torch.nn", "Module") for model in models)
    warnings = {
        "all seeds start from the weights of this model; a class or function varies them": has_module
        and len(seeds) > 1,
        "epochs has no effect, because steps is set": epochs is not None and steps is not None,
    }
    for message in (message for message, applies in warnings.items() if applies and is_main_process()):
        print_error(f"warning: {message}", "yellow")
        warn_caller([message], show=False)


def _launch_experiment(options: Options) -> Results:
    """Runs the experiment. Errors name the arguments of :func:`train`."""
    try:
        return launch(options, make_console(quiet=not is_main_process()))
    except ConfigError as error:
        raise ConfigError([_reword_for_train(line) for line in error.errors]) from None


def _refuse_inner_sweeps(**arguments: object) -> None:
    """Raises an error for sweeps inside a component. Only whole arguments can be swept."""
    for argument, passed in arguments.items():
        for candidate in _expand_sweep(passed):
            value = candidate.value if isinstance(candidate, NamedValue) else candidate
            attributes = value.keywords if isinstance(value, functools.partial) else getattr(value, "__dict__", {})
            for name, part in attributes.items():
                if isinstance(part, Sweep):
                    class_name = getattr(value, "func", type(value)).__name__
                    examples = ", ".join(f"{class_name}({name}={option!r})" for option in part.values)
                    raise ConfigError([f"{argument}: sweep whole arguments: {argument}=sweep({examples})"])


class _Grid:
    """Collects the swept values: path in the configuration -> values."""

    def __init__(self) -> None:
        self.swept: dict[str, list[Any]] = {}

    def register(self, path: str, value: Any, convert: Callable[[Any], Any] = lambda value: value) -> Any:
        """Returns the value, or the first one of a sweep, which is recorded."""
        if not isinstance(value, Sweep):
            return convert(value)
        self.swept[path] = [
            option if name is None else _to_spec(NamedValue(option, name))
            for option, name in zip(map(convert, value.values), value.names, strict=True)
        ]
        return self.swept[path][0]


class NamedValue(NamedTuple):
    """A value of a sweep, with its name in reports."""

    value: Any
    name: str


def _expand_sweep(value: Any) -> list[Any]:
    if not isinstance(value, Sweep):
        return [value]
    return [
        option if name is None else NamedValue(option, name)
        for option, name in zip(value.values, value.names, strict=True)
    ]


def _to_spec(value: Any) -> Any:
    """The spec of a component, as in a configuration."""
    if isinstance(value, NamedValue):
        spec = _to_spec(value.value)
        return {"class": spec, "name": value.name} if isinstance(spec, str) else {**spec, "name": value.name}
    return value if isinstance(value, str | Mapping) else object_to_spec(value)


def _as_factory(value: Any) -> Any:
    """An object that creates a model or an optimizer when it is called, as a function. Other values are unchanged."""
    if isinstance(value, NamedValue):
        return value._replace(value=_as_factory(value.value))
    is_factory = isinstance(value, type | functools.partial) or inspect.isroutine(value)
    return (
        value
        if is_factory or not callable(value) or is_instance(value, "torch.nn", "Module")
        else functools.partial(value)
    )


def _split_name(value: Any) -> tuple[Any, str | None]:
    return value if isinstance(value, NamedValue) else (value, None)


def _count_nodes(train: Any, partition: Any, topology: Any) -> int:
    """The number of nodes that the other arguments imply."""
    for by_node in (train.data if _is_per_node(train) else None, partition):
        if isinstance(by_node, list | tuple):
            return len(by_node)
    return len(topology) if hasattr(topology, "nodes") else 8


def _collect_trainer_params(arguments: Mapping[str, Any], grid: _Grid) -> dict[str, Any]:
    """The params of the trainer that were passed. The others stay out of the keys of the runs."""
    params = {key: grid.register(f"trainer.params.{key}", value) for key, value in arguments.items()}
    passed = {key: value for key, value in params.items() if not isinstance(value, _Default)}
    return {key: value for key, value in passed.items() if value is not None or key in ("batch_size", "eval_every")}


def _choose_optimizer(optimizer: Any, schedule: Any, lr: Any) -> Any:
    """The optimizer, or its default. A scheduler object only works with its own one."""
    scheduler, _ = _split_name(schedule)
    if not is_scheduler(scheduler):
        return optimizer or DEFAULT_OPTIMIZER
    if lr is not None or (optimizer is not None and _split_name(optimizer)[0] is not scheduler.optimizer):
        class_name, other = type(scheduler).__name__, "optimizer" if lr is None else "lr"
        remedy = f"pass a function: lambda opt: {class_name}(opt, ...)"
        raise ConfigError([f"schedule: {class_name} was created for another {other}; {remedy}"])
    return optimizer or scheduler.optimizer


def _optimizer_to_spec(optimizer: Any, lr: Any, models: list[Any], users: list[Any]) -> dict[str, Any]:
    """The spec of an optimizer, with its learning rate.

    Args:
        models: The specs of the models.
        users: Objects that may refer to the optimizer.
    """
    value, name = _split_name(_as_factory(optimizer))
    parameters = _list_parameter_names(value)
    if lr is not None and inspect.isroutine(value) and "lr" not in parameters:
        raise ConfigError([f"lr={lr}: not supported if the optimizer is a function, which sets its own learning rate"])
    if is_instance(value, "torch.optim", "Optimizer"):
        value = _optimizer_to_partial(value, models, users) or value
    elif parameters[:1] == ["model"] and not hasattr(value, "for_model"):
        value = _wrap_model_factory(value)
    elif inspect.isfunction(value):
        name = name or _describe_factory(value)
    spec = _to_full_spec(value if name is None else NamedValue(value, name))
    if lr is not None and not isinstance(lr, Sweep):
        spec["params"] = {**spec.get("params", {}), "lr": lr}
        if name is None and "name" in spec:
            spec["name"] = re.sub(r"\blr=[^,)]+", f"lr={lr}", spec["name"])
    return spec


def _optimizer_to_partial(optimizer: Any, models: list[Any], users: list[Any]) -> functools.partial[Any] | None:
    """An optimizer of torch as its class and settings, if that is known to be the same. All engines can use these."""
    from torch import nn

    from gossipsim.objects.optimizers import can_rebuild_from_settings, infer_constructor_args
    from gossipsim.objects.replicas import find_reachable
    from gossipsim.utils.streams import seeded

    settings = infer_constructor_args(optimizer)
    is_plain = all(isinstance(value, int | float | str | tuple | None) for value in settings.values())
    if not (is_plain and type(optimizer).__module__.startswith("torch.optim.")) or id(optimizer) in find_reachable(
        users
    ):
        return None
    for spec in models:
        model = getattr(spec["class"], "value", None) if isinstance(spec, Mapping) else None
        with suppress(BuildError, ValueError), seeded(0, None, "trial"):  # it may need the sizes of the task
            model = model if isinstance(model, nn.Module) else build(spec)
        if not can_rebuild_from_settings(optimizer, model if isinstance(model, nn.Module) else None):
            return None
    cls: Any = type(optimizer)
    return functools.partial(cls, **settings)


def _schedule_to_spec(scheduler: Any, every: str | None) -> dict[str, Any]:
    """The entry "schedule" of an optimizer's spec. The parameter of a function can have any name."""
    value, name = _split_name(scheduler)
    if value is None:
        if every is not None:
            raise ConfigError(["schedule_every has no effect without a schedule"])
        return {}

    def schedule(optimizer: Any) -> Any:
        return value(optimizer)

    is_function = inspect.isfunction(value) or (callable(value) and "optimizer" not in _list_parameter_names(value))
    factory = schedule if is_function and not is_scheduler(value) else value
    return {
        "schedule": _to_full_spec(factory if name is None else NamedValue(factory, name))
        | ({"every": every} if every else {})
    }


def _to_full_spec(value: Any) -> dict[str, Any]:
    spec = _to_spec(value)
    return {"class": spec} if isinstance(spec, str) else dict(spec)


def _list_parameter_names(function: object) -> list[str]:
    return list(inspect.signature(function).parameters) if callable(function) else []


def _describe_factory(make: Callable[..., Any]) -> str:
    """The name of the optimizer that a function creates, with its settings."""
    import torch

    from gossipsim.objects.optimizers import describe_optimizer

    try:
        return describe_optimizer(make([torch.nn.Parameter(torch.zeros(2, 2))]))
    except Exception:  # a function that inspects its parameters
        return make.__name__.strip("<>")


def _wrap_model_factory(make: Callable[..., Any]) -> Any:
    """Wraps a function of a model like an optimizer class with the hook `for_model`."""

    def optimizer(params: Any, **settings: Any) -> Any:
        raise TypeError("this optimizer is created from a model")

    optimizer.for_model = make  # type: ignore[attr-defined]
    return optimizer


def _make_network_spec(grid: _Grid, nodes: Any, topology: Any, byzantine: Any) -> dict[str, Any]:
    network = {
        "nodes": grid.register("network.nodes", nodes),
        "topology": grid.register("network.topology", topology, _convert_topology),
    }
    return network | ({} if byzantine is None else {"byzantine": grid.register("network.byzantine", byzantine)})


def _instantiate_partial(value: Any) -> Any:
    """The instance for a partial of a class that a spec cannot express. It would be called like a function."""
    is_of_class = isinstance(value, functools.partial) and isinstance(value.func, type)
    return value() if is_of_class and find_object_paths(_to_spec(value)["class"]) else value


def _convert_topology(value: object) -> object:
    return f"gossipsim.network.{value}" if isinstance(value, str) and "." not in value else value


def _convert_weights(value: Any) -> Any:
    """Converts a matrix to a function of the graph."""
    return (
        (lambda graph: value) if hasattr(value, "__array__") or hasattr(value, "tocsr") else _instantiate_partial(value)
    )


def _convert_partition(value: Any) -> Any:
    """Converts a list with the indices of each node to a partition."""

    def indices(labels: Any, nodes: int, generator: Any) -> list[Any]:
        if any(not 0 <= index < len(labels) for shard in value for index in shard):
            raise ValueError(f"expected indices of samples from 0 to {len(labels) - 1}")
        return list(value)

    return indices if isinstance(value, list | tuple) else _instantiate_partial(value)


def _create_data(**arguments: Any) -> Iterator[Any]:
    """The data arguments. Classes, partials and functions that create data are called once, with a fixed seed."""
    from gossipsim.utils.streams import seeded

    for role, data in arguments.items():
        is_factory = isinstance(data, type | functools.partial) or inspect.isroutine(data)
        if not is_factory or hasattr(getattr(data, "func", data), "loss_fn"):  # the configuration builds a task
            yield data
            continue
        try:
            inspect.signature(data).bind()
        except TypeError as error:
            remedy = "pass the data itself, or gossipsim.per_node(function) for a function of the node"
            raise ConfigError([f"{role} cannot be called without arguments ({error}); {remedy}"]) from None
        with seeded(0, None, f"creating {role}"):
            created = data()
        yield created


def _make_task_spec(train: Any, arguments: dict[str, Any]) -> Any:
    """The spec of the task. The adapter for each form of `train` removes the arguments that it uses."""
    arguments = {name: value for name, value in arguments.items() if value is not None}
    if swept := [name for name, value in {"train": train, **arguments}.items() if isinstance(value, Sweep)]:
        raise ConfigError([f"{swept[0]} cannot be a sweep; call train once for each value"])
    if isinstance(train, str | PathLike):
        task = _make_table_spec(train, arguments)
    elif hasattr(getattr(train, "func", train), "loss_fn") or (
        isinstance(train, dict) and isinstance(train.get("class"), str)
    ):
        task = train
    else:
        return _make_dataset_spec(train, arguments)
    if arguments.keys() & {"loss", "training_step"}:  # the task provides only its samples
        spec = _to_full_spec(task)
        return {"class": _DATASET_TASK, "params": {"train": spec, **arguments}, "name": format_spec(spec)}
    if arguments:
        remedy = "pass loss or training_step as well, to use only its samples"
        raise ConfigError(
            [f"{name} has no effect on a table or task with its own loss; {remedy}" for name in arguments]
        )
    return task


def _make_table_spec(path: str | PathLike[str], arguments: dict[str, Any]) -> dict[str, Any]:
    params = {name: arguments.pop(name) for name in ("target", "test", "val") if name in arguments}
    return {"class": "gossipsim.tasks.TableTask", "params": {"path": fspath(path), **params}}


def _make_dataset_spec(train: Any, arguments: dict[str, Any]) -> dict[str, Any]:
    """Converts arrays and DataFrames now, so that only their numbers identify them. Data per node stays as it is."""
    from gossipsim.data.forms import is_frame, to_datasets

    held_out = [role for role in ("test", "val") if not isinstance(arguments.get(role), int | float | None)]
    sets = {"train": train} | {role: arguments.pop(role) for role in held_out}
    if not any(_is_per_node(data) or isinstance(data, str | PathLike) for data in sets.values()):
        try:
            sets = to_datasets(sets, arguments.pop("target", None) if any(map(is_frame, sets.values())) else None)
        except ValueError as error:
            raise ConfigError([str(error)]) from None
    params = {role: data if _names_class(data) else constant_to_spec(data) for role, data in sets.items()}
    source = train.dataset if is_instance(train, "torch.utils.data", "DataLoader") else train
    name = "data" if isinstance(source, tuple | list | dict) or _is_per_node(source) else type(source).__name__
    return {"class": _DATASET_TASK, "params": params | arguments, "name": name}


def _names_class(data: object) -> bool:
    """Whether data is a spec or a class path, as opposed to an object or a file such as "test.csv"."""
    return is_spec(data) or (isinstance(data, str) and not Path(data).is_file())


def _is_per_node(data: object) -> bool:
    return is_instance(data, "gossipsim.data.forms", "PerNode")


def _get_script_name() -> str:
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
    "trainer.params.": "",
}


def _reword_for_train(line: str) -> str:
    """An error or a warning in the terms of :func:`train`, instead of the paths and keys of the configuration."""
    line = re.sub(r"(gossipsim\.given\.\w+|gossipsim\.tasks\.DatasetTask): ", "", line)
    line = re.sub(r"gossipsim\.given\.(\w+)_[0-9a-f]{12}", r"\1", line).replace('"every": ', "schedule_every=")
    text = re.sub(r"^(tasks\[0\]\.\w+)\[0\]", r"\1", line.removeprefix("<config>: "))
    for path, argument in _ARGUMENT_BY_PATH.items():
        if text.startswith(path):
            return re.sub(r"^(\w+): (?=\1\b)", "", argument + text.removeprefix(path))
    return text
