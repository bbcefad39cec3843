""":func:`train`: an experiment from a model and data."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator, Mapping, Sequence
from os import PathLike, fspath
from pathlib import Path
from typing import Any, Literal, Unpack

from gossipsim.api.axes import advise_problems, write_study
from gossipsim.api.calls import Call, Draft, SharedOptions, begin_call, collect_view_options, takes_shared_options
from gossipsim.api.optimizers import add_schedule, choose_optimizer, keep_rate_of_object, optimizer_to_spec
from gossipsim.experiments.argument_types import (
    AugmentLike,
    DataLike,
    EvaluationInterval,
    Function,
    ModelLike,
    OptimizerLike,
    PartitionLike,
    ScheduleLike,
    SpecLike,
    StrategyLike,
    Sweepable,
    TaskLike,
    TokenizerLike,
    WeightsLike,
)
from gossipsim.experiments.arguments import (
    as_factory,
    convert_named,
    expand_sweep,
    instantiate_partial,
    refuse_misplaced_choices,
    split_name,
    to_full_spec,
    to_spec,
)
from gossipsim.experiments.execution.python_calls import ARGUMENTS, share_weights
from gossipsim.results import Results
from gossipsim.spec.build import is_spec
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.choices import Sweep, Tune
from gossipsim.spec.config.graphs import convert_partition_file
from gossipsim.spec.config.models import DEFAULT_PARTITION, DEFAULT_TRAINER
from gossipsim.spec.config.names import format_spec
from gossipsim.spec.config.trainer_options import Precision, list_options
from gossipsim.spec.given import constant_to_spec, is_instance
from gossipsim.spec.kinds import is_loader_task
from gossipsim.spec.short_names import expand_short_name
from gossipsim.spec.signature import Default
from gossipsim.utils.named_warnings import WarningText, explain_no_effect
from gossipsim.utils.signatures import get_signature

_DATASET_TASK = "gossipsim.tasks.DatasetTask"

_BATCH_SIZE = Default(32)
_EVAL_EVERY = Default(1)
_NODES = Default(8)

_SETS = ("train", "test", "val")
_FUNCTION_ARGUMENTS = ("loss", "metrics", "training_step", "collate")


@takes_shared_options
def train(
    model: Sweepable[ModelLike] | None = None,
    train: DataLike | TaskLike | None = None,
    *,
    test: DataLike | float | None = None,
    val: DataLike | float | None = None,
    input: str | None = None,  # noqa: A002  as in DatasetTask
    target: str | int | None = None,
    collate: Function | None = None,
    tokenizer: TokenizerLike | None = None,
    max_length: int | None = None,
    loss: Function | SpecLike | None = None,
    metrics: Mapping[str, Function | SpecLike] | None = None,
    training_step: Function | None = None,
    optimizer: Sweepable[OptimizerLike | None] = None,
    lr: Sweepable[float] | Tune[float] | None = None,
    schedule: Sweepable[ScheduleLike | None] = None,
    schedule_every: Literal["epoch", "step"] | None = None,
    epochs: Sweepable[int] | None = None,
    steps: Sweepable[int] | None = None,
    batch_size: Sweepable[int | None] | Tune[int | None] = _BATCH_SIZE,
    initial: Sweepable[WeightsLike | None] = None,
    augment: Sweepable[AugmentLike | None] = None,
    label_smoothing: Sweepable[float] | None = None,
    ema: Sweepable[float | None] = None,
    clip_grad_norm: Sweepable[float | None] = None,
    accumulate: Sweepable[int] | None = None,
    precision: Sweepable[Precision] | None = None,
    nodes: Sweepable[int] | None = None,
    strategy: Sweepable[StrategyLike] | None = None,
    partition: Sweepable[PartitionLike] = DEFAULT_PARTITION,
    personal: Sweepable[Sequence[str] | None] = None,
    average_buffers: Sweepable[bool | None] = None,
    merge: Sweepable[bool] | None = None,
    privacy: Sweepable[Mapping[str, float] | None] = None,
    byzantine: Sweepable[Mapping[str, Any] | None] = None,
    eval_every: Sweepable[EvaluationInterval] = _EVAL_EVERY,
    eval_samples: Sweepable[int | None] = None,
    last_eval_samples: Sweepable[int | None] = None,
    eval_batch_size: Sweepable[int | None] = None,
    targets: Mapping[str, float | Sequence[float]] | None = None,
    figures: Sequence[Mapping[str, Any]] | None = None,
    rank_by: str | None = None,
    within: str | Sequence[str] | None = None,
    patience: Sweepable[int | None] = None,
    watch: Sweepable[str | None] = None,
    keep_best: Sweepable[bool | None] = None,
    keep_nodes: Sweepable[bool] | None = None,
    monitor: Sweepable[Literal["full", "light"]] | None = None,
    threads: Sweepable[int | None] = None,
    **options: Unpack[SharedOptions],
) -> Results:
    """Trains a model on several nodes and returns the results.

    Arguments whose type is `Sweepable` can be a :func:`sweep`; all combinations are run. Built-in parts can be given by
    name, such as "GradientTracking". The objects that you pass are not modified.

    Args:
        model: A module, or a class or function that creates one. Given a module, all nodes start from its weights. A
            class or function gives different weights for each seed.
        train: Data set, DataLoader, (inputs, targets), DataFrame, path of a table, :func:`~gossipsim.per_node` of
            these, a file or folder in LEAF's format, or a task such as `gs.tasks.DigitsSupervisedTask`.

    Data:
        test: Test data in any form that `train` accepts, or a fraction of the training data, such as 0.2.
        val: Validation data, in the same forms.
        input: Key of the input if samples are dicts, such as the entry that holds the text.
        target: Target column of a table, or key or position of the target in samples.
        collate: Function that merges a list of samples into a batch.
        tokenizer: A transformers tokenizer, or the name or folder of its model. Samples then have a "text" and
            optionally a "label", or a "prompt" and a "completion". Data files can be CSV, JSON Lines or Parquet.
        max_length: Maximum number of tokens per text. None: the limit of the tokenizer and the model.

    Objective:
        loss: Function (output, target) -> scalar. None: the model's own loss if it takes the `labels` of the samples,
            otherwise cross-entropy for classes and the mean squared error for numbers.
        metrics: Name -> function (output, target) -> number, or a torchmetrics metric. A task's own metrics are
            recorded, too.
        training_step: Function (model, batch) that returns the loss, or a dict with "loss" and additional metrics.
            A further parameter `step` without a value gets the steps that the node has completed.

    Training:
        optimizer: Optimizer, its class, or a function that creates it from the parameters. If the argument of that
            function is called `model`, it gets the model instead. None: SGD with lr=0.05 and momentum=0.9, or
            without momentum for a strategy that needs plain steps, such as `DmSGD`. `Scaffnew` and `LTADMM` have no
            momentum of their own either, and get lr=0.5.
        lr: Learning rate, which overrides the one in `optimizer`. :func:`tune` selects the best of several. SGD
            that is given by name or class without a rate gets 0.05.
        schedule: A learning-rate multiplier as a function of the step k = 0, 1, ..., such as
            `lambda k: 1 / (k + 1) ** 0.5`. Or an lr_scheduler, or a function or class that creates one from an
            optimizer.
        schedule_every: When the schedule advances: every "epoch" or "step". With `steps`, a scheduler needs it,
            and with `epochs`, a function of k does, as does a scheduler that is about as long as the run's steps.
            Otherwise the default is the unit of the run's length.
        epochs: Passes over the data. Default: 10, unless there is a `budget`.
        steps: Local steps per node, instead of `epochs`.
        batch_size: Batch size per node. Default: the DataLoader's, or 32. None: all samples of a node.
        initial: Initial weights: a module, or a state dict in a .pt or .safetensors file.
            :func:`~gossipsim.per_node` of modules, state dicts or files gives each node its own weights.
        augment: Data augmentation: a function (inputs, generator) -> inputs, a transform of torchvision, or a list
            that is applied in order.
        label_smoothing: Weight of the uniform distribution in the targets of cross-entropy.
        ema: Per-step decay of an exponential moving average of the parameters, which is also evaluated.
        clip_grad_norm: Maximum norm of a node's gradient. Clipping comes before weight decay and momentum.
        accumulate: Number of micro-batches into which a batch is divided, to save memory. `batch_size` still counts
            the samples of a whole step. Default: 1.
        precision: "full", the default, or "bf16" to compute gradients with `torch.autocast`.
        threads: PyTorch's threads in each process, for training and evaluation. It changes the last bits. None: one.

    Nodes:
        nodes: Number of nodes. None: inferred from per-node data, the graph or the files of a path with `{node}`,
            and otherwise 8. A single node pools the data of all clients.
        strategy: The decentralized algorithm: one of :mod:`gossipsim.strategies`, or your own, as a class or an object.
            None: `LocalThenGossip`, or gradient tracking for Frank-Wolfe, Muon and Scion if the nodes' data differ.
        partition: How the samples are split among the nodes: one of :mod:`gossipsim.data` such as `Dirichlet(0.1)`, a
            function (labels, nodes, generator), or the indices of each node: a list, {client: indices} or a file.
        personal: Parameters that each node trains but never sends, as shell patterns of their names: `["head.*"]`.
        average_buffers: Whether to average buffers, such as BatchNorm's statistics, after each round that communicates.
            None: wherever the run supports it.
        merge: Whether to average the models of the online nodes once after the last step.
        privacy: DP-SGD on every node, such as `{"noise_multiplier": 1.0, "max_grad_norm": 1.0, "delta": 1e-5}`.
            The noise differs in every run, unless you add `"seeded": True`.
        byzantine: Malicious nodes, such as `{"nodes": [2, 7], "attack": "sign_flip"}`. The attack can be a function.
            `"on"` selects what is forged: the "model" (default) or the "update".

    Evaluation:
        eval_every: Epochs between evaluations (steps if `steps` is set), "auto" for about 20, or "log" for ten per
            decade. None: only the first and the last state. The default is every epoch, at the end of its round. With
            `steps`, it is "auto", or 1 if targets, best values, early stopping, a callback or a scheduler need it.
        eval_samples: Size of the subset of each data set that is evaluated during training. None: all samples.
        last_eval_samples: Like `eval_samples`, for the last evaluation.
        eval_batch_size: Samples per forward pass in evaluations. None: chosen from the data and the model.
        targets: Target values of metrics, such as `{"test_accuracy": [0.8, 0.9]}`. The results report the rounds, bytes
            and time that each run needs to reach them. Unlike `until`, targets do not stop a run.
        figures: Figures for the report, as in a configuration file. The first figure opens the report, and tables
            include its metric.
        rank_by: The ranking criterion for tables, the headline, the first figure, tuning and `best()`: a metric, or a
            cost such as "steps_to_suboptimality_1e-6". Tuning and `best()` use validation data instead of test data.
        within: Settings held fixed when cells are compared: ["topology"] marks the best method on each graph.
            [] lets all cells compete. None: inferred from the sweep.
        patience: Early stopping: a run stops after this number of evaluations without a better `watch` metric.
        watch: Metric for `patience`, `keep_best` and ReduceLROnPlateau. None: "val_loss", or else "train_loss". With
            `personal`, or if nodes never communicate, "local_val_loss_mean" replaces "val_loss".
        keep_best: Whether to store the model of the best evaluation. None: only if `patience` is set.
        keep_nodes: Whether to store the model of every node. Default: True. False stores only their mean.
        monitor: "full", the default, averages all models for every record. "light" does so only at evaluations,
            which saves traffic between machines. Training is not affected.

    Returns:
        All runs with their metrics and models, including failed and diverged ones; see their status.

    Raises:
        ConfigError: An argument is invalid. Nothing has been written.

    Warns:
        ExperimentWarning: for unusual settings and failed runs.

    Example:
        Two strategies on a ring of eight nodes, with three seeds each::

            strategies = gs.sweep("LocalThenGossip", "GradientTracking")
            results = gs.train(Net, train_set, test=test_set, strategy=strategies, epochs=5, seeds=range(3))
            results.plot("test_accuracy")
    """
    arguments = dict(locals())
    with begin_call(options, ARGUMENTS if lr is None else {**ARGUMENTS, "optimizer.params.lr": "lr"}) as call:
        return call.launch(write_study(arguments, call, _write_draft, required=("model", "train")))


def _write_draft(arguments: dict[str, Any], call: Call) -> Draft:
    refuse_misplaced_choices(arguments | call.options)
    call.check_counts(arguments["nodes"], arguments.values())
    arguments |= _convert_clients(arguments | _create_data(**{role: arguments[role] for role in _SETS}))
    return Draft(_write_config(arguments, call), list(_warn_about_arguments(arguments, call)))


def _warn_about_arguments(arguments: Mapping[str, Any], call: Call) -> Iterator[str]:
    nodes = arguments["nodes"]
    is_function = _is_per_node(arguments["train"]) and callable(arguments["train"].data)
    if is_function and nodes is None and _count_nodes(arguments, call) is _NODES:
        text = f"train is a function of the node, and is called for {_NODES} nodes; set nodes"
        yield WarningText("node-data", text)
    models = [split_name(value)[0] for value in expand_sweep(arguments["model"])]
    if len(call.options["seeds"]) > 1 and any(is_instance(model, "torch.nn", "Module") for model in models):
        text = "all seeds start from the weights of this model; a class or function varies them"
        yield WarningText("initial-weights", text)
    if arguments["epochs"] is not None and arguments["steps"] is not None:
        yield explain_no_effect("trainer.params.epochs", "steps is set", "epochs")


def _convert_clients(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The sets, with LEAF's format converted to one entry per node, and named clients in the order of the nodes."""
    from gossipsim.api.clients import convert_leaf_sets, order_by_clients
    from gossipsim.data.forms import is_dict_of_sets

    sets = convert_leaf_sets({role: arguments[role] for role in _SETS})
    for role in ("test", "val"):
        if is_dict_of_sets(named := sets[role]) and not isinstance(sets["train"], Mapping):
            remedy = "measure the others in callbacks=[lambda run: {'other_accuracy': evaluate(run.mean_model())}]"
            raise ConfigError([f"{role} takes one data set: pass one, such as {next(iter(named))!r}, and {remedy}"])
    return sets | order_by_clients({**arguments, **sets})


def _write_config(arguments: Mapping[str, Any], call: Call) -> dict[str, Any]:
    """The configuration for the arguments of :func:`train`, without its name, seeds and grid."""
    from gossipsim.api.clients import collect_node_weights

    grid = call.grid
    nodes = arguments["nodes"]
    if nodes is None:
        count = _count_nodes(arguments, call)
        nodes = count and int(count)
    starts_apart = _is_per_node(arguments["initial"])
    if starts_apart:
        arguments = {**arguments, "initial": collect_node_weights(arguments["initial"], nodes)}
    entry = _make_task_entry(arguments)
    config: dict[str, Any] = {
        "tasks": [entry],
        "trainer": {"class": DEFAULT_TRAINER, "params": _collect_trainer_params(arguments, call)},
        "network": call.make_network_spec(nodes),
    }
    if (metrics := arguments["metrics"]) and _read_task_params(entry["task"]).get("metrics") is not metrics:
        config["metrics"] = {name: _convert_metric(metric) for name, metric in metrics.items()}
    config |= collect_view_options(arguments)
    if starts_apart:
        config["trainer"]["params"]["init"] = "independent"
    if arguments["byzantine"] is not None:
        config["network"]["byzantine"] = grid.register("network.byzantine", arguments["byzantine"])
    if arguments["average_buffers"] is not None:
        config["network"]["average_buffers"] = grid.register("network.average_buffers", arguments["average_buffers"])
    if arguments["strategy"] is not None:
        config["strategy"] = grid.register("strategy", arguments["strategy"])
    config["partition"] = grid.register("partition", arguments["partition"], _convert_partition)
    if isinstance(arguments["lr"], Sweep):
        grid.register("optimizer.params.lr", arguments["lr"])
    if (max_norm := grid.register("optimizer.clip_grad_norm", arguments["clip_grad_norm"])) is not None:
        entry["optimizers"] = [optimizer | {"clip_grad_norm": max_norm} for optimizer in entry["optimizers"]]
    call.add_shared_options(config)
    return config


def _make_task_entry(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The task with its models and optimizers."""
    from gossipsim.data.ratings import read_as_ratings
    from gossipsim.models.observed_entries import is_observed_entries

    model = arguments["model"]
    lr = arguments["lr"]
    if is_instance(model, "torch.nn.parallel", "DistributedDataParallel"):  # gossip replaces its all-reduce
        model = model.module
    models = _list_models(model, arguments["optimizer"])
    share_weights([models, expand_sweep(arguments["initial"]), expand_sweep(arguments["optimizer"])])
    specs = [expand_short_name("model", to_spec(as_factory(value))) for value in models]
    functions = {name: arguments[name] for name in _FUNCTION_ARGUMENTS}
    schedules = expand_sweep(arguments["schedule"])
    has_schedule = any(split_name(scheduler)[0] is not None for scheduler in schedules)
    optimizers = []
    for value in expand_sweep(arguments["optimizer"]):
        for scheduler in schedules:
            optimizer = optimizer_to_spec(choose_optimizer(value, scheduler, lr), lr, specs, [model, functions])
            if lr is None:
                optimizer = keep_rate_of_object(optimizer)
            is_baseline = has_schedule and split_name(scheduler)[0] is None
            optimizers.append(add_schedule(optimizer, scheduler, None if is_baseline else arguments["schedule_every"]))
    names = ("test", "val", "input", "target", *_FUNCTION_ARGUMENTS, "tokenizer", "max_length")
    with read_as_ratings(all(is_observed_entries(to_full_spec(spec)) for spec in specs)):
        task = _make_task_spec(arguments["train"], {name: arguments[name] for name in names})
    return {"task": task, "models": specs, "optimizers": optimizers}


def _convert_metric(metric: Any) -> Any:
    """An entry of the experiment's `metrics`, which are computed in addition to the task's metrics."""
    if isinstance(metric, str | Mapping):
        return metric
    if not hasattr(getattr(metric, "func", metric), "update"):
        function = metric() if isinstance(getattr(metric, "func", metric), type) else metric
        return {"class": "gossipsim.tasks.metrics.FunctionMetric", "params": {"function": constant_to_spec(function)}}
    return {key: value for key, value in to_full_spec(metric).items() if key != "name"}


def _list_models(model: Any, optimizer: Any) -> list[Any]:
    """The models of a sweep. `Pretrained` gets its head from the task, unless an optimizer has its parameters."""
    from gossipsim.models.pretrained import defer_to_task

    if any(is_instance(split_name(value)[0], "torch.optim", "Optimizer") for value in expand_sweep(optimizer)):
        return expand_sweep(model)
    return [convert_named(value, defer_to_task) for value in expand_sweep(model)]


def _count_nodes(arguments: Mapping[str, Any], call: Call) -> int | None:
    """The number of nodes that the other arguments imply; None if swept graphs differ in size."""
    from gossipsim.api.clients import count_file_nodes, list_shards, read_saved_partition

    listed = [arguments[name].data for name in ("train", "initial") if _is_per_node(arguments[name])]
    for by_node in (*listed, list_shards(arguments["partition"])):
        if isinstance(by_node, list | tuple):
            return len(by_node)
    counts = call.list_node_counts()
    if not counts:
        of_files = count_file_nodes(_read_task_params(arguments["train"]))
        return of_files or read_saved_partition(arguments["partition"]).nodes or _NODES
    return counts[0] if len(counts) == 1 else None


def _read_task_params(train: Any) -> Mapping[str, Any]:
    """The arguments of a task, of its partial or of its spec. Other data counts as the "path"."""
    if isinstance(train, functools.partial):
        return dict(zip(["path"], train.args, strict=False)) | train.keywords
    params = {"path": train}
    if _is_task(train):
        params = getattr(train, "arguments", {})
    elif is_spec(train):
        params = train.get("params", {})
    return params if isinstance(params, Mapping) else {}


def _collect_trainer_params(arguments: Mapping[str, Any], call: Call) -> dict[str, Any]:
    """The params of the trainer that were passed. The others stay out of the keys of the runs."""
    values = {name: arguments[name] for name in list_options() if name in arguments}
    if values["epochs"] is None and values["steps"] is None and not call.has_budget:
        values["epochs"] = 10
    if values["batch_size"] is _BATCH_SIZE and not _may_have_loaders(arguments["train"]):
        values["batch_size"] = int(_BATCH_SIZE)
    params = {key: call.grid.register(f"trainer.params.{key}", value) for key, value in values.items()}
    params["device"] = "cpu"  # unless the option replaces it
    passed = {key: value for key, value in params.items() if not isinstance(value, Default)}
    return {key: value for key, value in passed.items() if value is not None or key in ("batch_size", "eval_every")}


def _may_have_loaders(train: Any) -> bool:
    if _is_task(train):
        return is_loader_task(getattr(train, "func", train))
    return _is_per_node(train) or is_instance(train, "torch.utils.data", "DataLoader")


def _convert_partition(value: Any) -> Any:
    """Converts a list with the indices of each node, or a path, to a partition."""
    from gossipsim.api.clients import list_clients, list_shards
    from gossipsim.experiments.builder.clients import LISTED_CLIENTS

    names = tuple(map(str, list_clients(value)))
    value = convert_partition_file(list_shards(value))

    def indices(labels: Any, nodes: int, generator: Any) -> list[Any]:
        if any(not 0 <= index < len(labels) for shard in value for index in shard):
            raise ValueError(f"expected indices of samples from 0 to {len(labels) - 1}")
        return list(value)

    setattr(indices, LISTED_CLIENTS, names)
    return indices if isinstance(value, list | tuple) else instantiate_partial(value)


def _create_data(**arguments: Any) -> dict[str, Any]:
    """The data arguments. Classes, partials and functions that create data are called once, with a fixed seed."""
    from gossipsim.utils.streams import seeded

    for role, data in arguments.items():
        is_factory = isinstance(data, type | functools.partial) or inspect.isroutine(data)
        if not is_factory or _is_task(data):  # the configuration builds a task
            continue
        try:
            get_signature(data).bind()
        except TypeError as error:
            remedy = "pass the data itself, or gossipsim.per_node(function) for a function of the node"
            raise ConfigError([f"{role} cannot be called without arguments ({error}); {remedy}"]) from None
        with seeded(0, None, f"creating {role}"):
            arguments[role] = data()
    return arguments


def _make_task_spec(train: Any, arguments: dict[str, Any]) -> Any:
    """The spec of the task. The adapter for each form of `train` removes the arguments that it uses."""
    arguments = {name: value for name, value in arguments.items() if value is not None}
    if swept := [name for name, value in {"train": train, **arguments}.items() if isinstance(value, Sweep)]:
        raise ConfigError([f"{swept[0]} cannot be a sweep; {advise_problems(swept[0])}"])
    if arguments.get("metrics") and not hasattr(arguments["metrics"], "items"):
        example = '{"top3": top3}, with functions (output, target); the loss and the accuracy are recorded anyway'
        raise ConfigError([f"metrics: expected a dict such as {example}"])
    if "tokenizer" in arguments:
        return _make_text_spec(train, arguments)
    if isinstance(train, str) and not Path(train).exists() and (path := expand_short_name("task", train)) != train:
        task = path
    elif isinstance(train, str | PathLike):
        params = {name: arguments.pop(name) for name in ("target", "test", "val") if name in arguments}
        task = {"class": "gossipsim.tasks.TableTask", "params": {"path": fspath(train), **params}}
    elif _is_task(train) or (isinstance(train, dict) and isinstance(train.get("class"), str)):
        task = train
    else:
        return _make_dataset_spec(train, arguments)
    if arguments.keys() & {"loss", "training_step"}:  # the task provides only its samples
        spec = to_full_spec(task)
        return {"class": _DATASET_TASK, "params": {"train": spec, **arguments}, "name": format_spec(spec)}
    if unused := [name for name in arguments if name != "metrics"]:  # those become the metrics of the experiment
        remedy = "pass it to the task, or pass loss or training_step as well, to use only its samples"
        raise ConfigError([f"{name} has no effect on a table or task with its own loss; {remedy}" for name in unused])
    return task


def _make_text_spec(train: Any, arguments: dict[str, Any]) -> dict[str, Any]:
    """The spec for data with a tokenizer. Paths stay strings, so that the contents of the files are in the key."""
    if _is_task(train):
        raise ConfigError(["tokenizer has no effect on a task; pass it to the task, or pass the texts as train"])
    params = {"train": train, **arguments}
    for name in params.keys() & {"train", "test", "val", "tokenizer"}:
        value = fspath(params[name]) if isinstance(params[name], PathLike) else params[name]
        if isinstance(value, str) and name != "tokenizer" and "/" not in value:
            value = f"./{value}"  # "texts.csv" has the form of a class path
        params[name] = value if isinstance(value, str | int | float) or is_spec(value) else constant_to_spec(value)
    label = Path(params["train"]).name if isinstance(params["train"], str) else "texts"
    return {"class": _DATASET_TASK, "params": params, "name": label}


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


def _is_task(data: object) -> bool:
    """Whether data is a task, its class, or a partial of its class."""
    return hasattr(getattr(data, "func", data), "loss_fn")


def _is_per_node(data: object) -> bool:
    return is_instance(data, "gossipsim.data.forms", "PerNode")
