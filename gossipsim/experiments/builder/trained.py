"""The trained model of a run, built as it was for the run and filled from its files: `run.model()`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from gossipsim.engines.layout import RowLayout
from gossipsim.engines.node import FrozenBase, restore_attributes
from gossipsim.engines.outside_row import restore_buffers
from gossipsim.experiments.builder.cache import clear_caches
from gossipsim.experiments.builder.clients import find_node
from gossipsim.experiments.builder.model_factory import ModelFactory, build_model_factory, build_node_optimizer
from gossipsim.experiments.builder.model_source import find_model_source
from gossipsim.experiments.builder.models import CPU
from gossipsim.experiments.builder.optimizer_trials import OptimizerTraits
from gossipsim.experiments.builder.probe import build_trainer
from gossipsim.experiments.builder.start_digests import find_model_change
from gossipsim.experiments.builder.tasks import load_task
from gossipsim.models.lora import ADAPTS_TIED_LAYERS, skips_tied_layers
from gossipsim.network import Mask
from gossipsim.nodes import NodeConfig
from gossipsim.results import Run
from gossipsim.results.archive import is_from_archive
from gossipsim.results.cells import find_parameters
from gossipsim.results.files import read_json, run_to_experiment
from gossipsim.results.manifest import RUN_RECORD
from gossipsim.results.metrics import PERSONAL_SPREAD
from gossipsim.results.recorded_run import is_isolated
from gossipsim.results.run_record import RunRecord, read_inputs
from gossipsim.spec.build import is_spec
from gossipsim.spec.caller import undo_import_effects, warn_caller
from gossipsim.spec.config import ConfigError, Origins, RunSpec
from gossipsim.spec.config.input_files import hash_file
from gossipsim.spec.config.json_source import JsonSource
from gossipsim.spec.config.origins import Anchor, locate_errors
from gossipsim.spec.config.runs import SECTIONS, WHOLE_TEST_SET
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.objects.replicas import forget_original
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.tasks import FEMNISTSupervisedTask, SVHNSupervisedTask
from gossipsim.tasks.images import ImageTask
from gossipsim.tasks.table import TableTask
from gossipsim.tasks.tokenizers import set_special_tokens
from gossipsim.trainers.buffers import (
    ATTRIBUTE_PREFIX,
    BEST_NODES_PREFIX,
    BEST_PREFIX,
    BUFFER_PREFIX,
    SERVER_PREFIX,
    Arrays,
    combine_buffers,
    read_node_attributes,
    read_node_buffers,
)
from gossipsim.trainers.checkpoints import keeps_nodes
from gossipsim.trainers.components import TrainerConfig
from gossipsim.trainers.node_arrays import NODE_PREFIX, read_rows
from gossipsim.utils.import_path import importing_from
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.signatures import get_signature
from gossipsim.world import World
from gossipsim.world.hosting import Hosting

_STORES_ALL_BUFFERS = 12
"""A revision from which on a result is known to have every buffer."""

_REFUSES_ISOLATED_MEAN = 14
"""The first revision whose runs have no averaged model if their nodes never communicate. Earlier runs keep theirs."""

STANDARDIZATION_FILE = "standardization.json"

_TAKES_STANDARDIZED_ROWS = (
    "this model takes standardized rows, (rows - shift) / scale; the columns, shift and scale are in "
    f"task.standardization, and export(folder) writes them to {STANDARDIZATION_FILE}"
)

_hostings: dict[str, Hosting] = {}
"""What the ranks of this torchrun job have exchanged about the task of each run, by the run's key."""


def keep_hostings(runs: Iterable[RunSpec]) -> None:
    """Lets one rank load the tasks of finished runs again by itself, as a lazy model needs for its shapes."""
    _hostings.update({run.key: run.hosting for run in runs})


def load_trained_model(run: Run, node: int | str | None, best: bool = False, *, for_export: bool = False) -> nn.Module:
    """See :meth:`gossipsim.results.Run.model`."""
    if is_from_archive(run.directory):
        raise FileNotFoundError("an archive has no parameters; load the folder of the experiment, or train it again")
    path = find_parameters(run)
    has_nodes = keeps_nodes(run.spec["trainer"])
    if node is not None and not has_nodes:
        raise ValueError(f"node {node}: this run has stored only the averaged model, because keep_nodes is false")
    if isinstance(node, str):
        node = find_node(node, run.summary.get("node_names", ()))
    if node is not None and not 0 <= node < run.summary["nodes"]:
        raise ValueError(f"node {node}: the run has the nodes 0 to {run.summary['nodes'] - 1}")
    with np.load(path, allow_pickle=False) as stored:
        prefix = _choose_prefix(stored.files, node, best=best)
        prefixes = (prefix + BUFFER_PREFIX, prefix + ATTRIBUTE_PREFIX, prefix + NODE_PREFIX)
        names = [name for name in stored if name.startswith(prefixes)]
        arrays = {name.removeprefix(prefix): stored[name] for name in names}
    if node is None:
        _check_mean(run, has_nodes=has_nodes)
        node = 0 if prefix or not has_nodes else None  # a single model is stored as one row
    with rebuilding(run):
        if not for_export and find_standardized_table(run) is not None:
            warn_caller([WarningText("standardized-inputs", _TAKES_STANDARDIZED_ROWS)])
        return _load_model(run, read_rows(path, f"{prefix}params"), arrays, node)


def _choose_prefix(names: list[str], node: int | None, *, best: bool) -> str:
    """The prefix of the requested model among the names in parameters.npz; "" for the last models of the nodes."""
    if not best:
        return SERVER_PREFIX if node is None and f"{SERVER_PREFIX}params" in names else ""
    prefix = BEST_PREFIX if node is None else BEST_NODES_PREFIX
    if f"{prefix}params" not in names:
        raise ValueError(
            "best=True needs a run with keep_best or patience, and gives only the averaged model, unless the run has "
            "stored its nodes for personal, a server_model, absences, or because they never communicate"
        )
    return prefix


def _check_mean(run: Run, *, has_nodes: bool) -> None:
    """Refuses an average of unrelated models, unless nothing else was stored. Warns if no node has the average."""
    if PERSONAL_SPREAD not in run.last or run.summary["nodes"] == 1:
        return
    remedy = "keep_nodes=True stores the nodes' own models"
    if has_nodes:
        remedy = "pass a node, as in model(node=0), export(folder, node=0) or --node 0"
    if is_isolated(run) and has_nodes and run.revision >= _REFUSES_ISOLATED_MEAN:
        raise ValueError(f"the nodes never communicate, so their models are unrelated and have no average; {remedy}")
    cause = "nodes that never communicate" if is_isolated(run) else "personal parameters"
    warn_caller([WarningText("personal-models", f"no node has this model: it is an average over {cause}; {remedy}")])


@contextmanager
def rebuilding(run: Run) -> Iterator[None]:
    """The context in which parts of a stored run are built: with the folders of its code."""
    environment = run_to_experiment(run.directory) / "env.json"
    record = RunRecord.read(run.directory)
    folders = read_json(environment).get("import_path", []) if environment.exists() else []
    try:
        with undo_import_effects(), importing_from(folders, record.code), locate_errors(_find_origins(run)):
            # The run has imported the modules of all its parts, and any of them may have registered a layer.
            for path in iter_class_paths(run.spec):
                if any(path.startswith(f"{module}.") for module in record.code):
                    locate_or_none(path)
            yield
    except ConfigError as error:
        raise ValueError(f"{error}; {_describe_remedy(run, str(error))}") from error
    finally:
        clear_caches()


def _describe_remedy(run: Run, problem: str) -> str:
    """Says how to get the code of a part that cannot be built. Stored code runs only if the user asks for it."""
    folder = run_to_experiment(run.directory).absolute() / "code"
    if GIVEN in problem:
        remedy = "it was a Python object, so build the model yourself; run.parameters() has the trained weights"
        return f"{remedy}, and {folder}/ the experiment's code" if folder.is_dir() else remedy
    if not folder.is_dir():
        return "a class of your own must be importable: put its folder on sys.path"
    location = f"{folder}/ has the experiment's code"
    if earlier := sorted(f"{path.name}/" for path in folder.parent.glob("code_*")):
        location += f" (earlier runs may need {' or '.join(earlier)} instead)"
    return f"{location}; if you trust it, repeat the call after: import sys; sys.path.insert(0, {str(folder)!r})"


def _load_model(run: Run, rows: Iterator[torch.Tensor], arrays: Arrays, node: int | None) -> nn.Module:
    config, model = build_verified_model(run)
    if node and config.init == "independent":
        model = config.initial_model(node)
    forget_original(model)
    byzantine = set(run.spec["network"].get("byzantine", {}).get("nodes", ()))
    nodes = [k for k in range(run.summary["nodes"]) if k not in byzantine] if node is None else [node]
    layout = RowLayout(model)
    if node is None:
        buffers = _average_buffers(config, model, arrays, np.isin(np.arange(run.summary["nodes"]), nodes))
    else:
        buffers = read_node_buffers(arrays, node)
    row = _average_rows(rows, set(nodes))
    with torch.no_grad():
        for p, view in zip((p for p in model.parameters() if p.requires_grad), layout.views(row), strict=True):
            p.copy_(view)
        _restore_node_buffers(run, model, layout, buffers)
    restore_attributes(model, read_node_attributes(arrays, node or 0))
    return model.eval()


def _average_rows(rows: Iterator[torch.Tensor], nodes: set[int]) -> torch.Tensor:
    """The mean of the rows of some nodes, added in their order as in training."""
    chosen = (row for node, row in enumerate(rows) if node in nodes)
    total = next(chosen)
    for row in chosen:
        total += row
    return total.div_(len(nodes))


def build_verified_model(run: Run) -> tuple[NodeConfig, nn.Module]:
    """The config of a run, and the initial model of node 0. Raises ValueError if that is not the model of the run."""
    config, input_shape = _rebuild_config(run, without=("augment", "callbacks", "initial"))
    model = config.initial_model(0)
    if RowLayout(model).frozen and (initial := run.spec["trainer"]["params"].get("initial")):
        _check_unchanged(run, initial)
        config, _ = _rebuild_config(run, without=("augment", "callbacks"))
        model = config.initial_model(0)
    if RowLayout(model).d != run.summary.get("parameters") and skips_tied_layers(model):
        config = replace(config, model=partial(_build_with_tied_adapters, config.model), base=FrozenBase())
        model = config.initial_model(0)
    if changed := find_model_change(model, input_shape, read_inputs(run.directory)):
        raise ValueError(
            f"the model has changed since the run, in its {changed}; restore the code, variables and files that it is "
            "built from. run.parameters() has the trained weights"
        )
    return config, model


def _build_with_tied_adapters(build: Callable[[], nn.Module]) -> nn.Module:
    """The model of a run that was stored without the correction "tied_lora"."""
    token = ADAPTS_TIED_LAYERS.set(True)
    try:
        return build()
    finally:
        ADAPTS_TIED_LAYERS.reset(token)


def _average_buffers(config: NodeConfig, model: nn.Module, arrays: Arrays, mask: Mask) -> dict[str, torch.Tensor]:
    """The buffers and frozen parameters of the averaged model, as in its evaluations. `model` is untrained."""
    layout = RowLayout(model)
    by_node = [read_node_buffers(arrays, node) for node in range(len(mask))]
    names = set().union(*by_node)
    is_independent = config.init == "independent" and len(mask) > 1
    if is_independent:
        names |= layout.frozen
    for node, buffers in enumerate(by_node):
        if unchanged := (names & layout.frozen) - buffers.keys():  # these are not stored
            initial = layout.buffers_of(config.initial_model(node) if is_independent else model)
            buffers.update({name: initial[name] for name in unchanged})
    return combine_buffers(World(len(mask)), by_node, sorted(names), None if mask.all() else mask)


def _restore_node_buffers(run: Run, model: nn.Module, layout: RowLayout, buffers: dict[str, torch.Tensor]) -> None:
    """The buffers and frozen parameters of a node, or those of the averaged model."""
    missing = sorted(layout.buffers_of(model).keys() - buffers.keys() - layout.frozen)
    if run.revision >= _STORES_ALL_BUFFERS:  # so training has set these to None
        restore_buffers(model, dict.fromkeys(missing))
    elif missing:
        text = f"the files of this run do not have {', '.join(missing)}, which earlier versions did not store"
        issue_warning(WarningText("missing-weights", text), UserWarning, stacklevel=5)
    restore_buffers(model, buffers)


def _check_unchanged(run: Run, initial: object) -> None:
    """Raises ValueError if the file with the frozen parameters is not the one that the run has read."""
    if isinstance(initial, str) and hash_file(initial) != RunRecord.read(run.directory).files.get(initial):
        raise ValueError(f"{initial} is missing or has changed since the run; restore it: it has the frozen parameters")


def _find_origins(run: Run) -> Origins:
    return Origins({(): Anchor(JsonSource(str(run.directory / RUN_RECORD), run.spec))})


def _rebuild_config(run: Run, without: tuple[str, ...]) -> tuple[NodeConfig, Any]:
    """How the models of a run were built, and the shape of their inputs.

    Args:
        without: Params of the trainer to leave out, whose files or objects may no longer exist.
    """
    sections: dict[str, Any] = {name: run.spec[name] for name in SECTIONS}
    if sections["trainer"]["class"].startswith("gossipsim.trainers."):
        params = {name: value for name, value in sections["trainer"]["params"].items() if name not in without}
        sections["trainer"] = {**sections["trainer"], "params": params}
    sections["model"] = _pin_revisions(sections["model"], run.summary.get("pretrained", []))
    spec = rebuild_spec(run, sections)
    trainer = build_trainer(spec)
    models = _rebuild_factory(spec, trainer, run.summary)
    config = TrainerConfig.of(trainer)
    optimizer = partial(build_node_optimizer, spec.optimizer)
    node_config = NodeConfig(models.build_model, optimizer, spec.seed, dtype=config.dtype, init=config.init)
    return node_config, models.task.input_shape


def rebuild_spec(run: Run, changes: Mapping[str, Any]) -> RunSpec:
    """The specs of a stored run, with some sections replaced."""
    sections: dict[str, Any] = {name: changes.get(name, run.spec[name]) for name in SECTIONS}
    if WHOLE_TEST_SET not in sections["task"]:
        sections["task"] = _add_earlier_test_size(sections["task"])
    return RunSpec(
        **sections, cell=run.swept, labels=run.labels, origins=_find_origins(run), hosting=_hostings.get(run.key)
    )


def _add_earlier_test_size(task: dict[str, Any]) -> dict[str, Any]:
    """The spec with the `test_size` that an image task had by default up to 0.9.0. It restores the other sizes, too."""
    params = task["params"]
    if is_spec(params.get("train")):  # with the user's loss, the task provides only the samples
        return task | {"params": params | {"train": _add_earlier_test_size(params["train"])}}
    cls = locate_or_none(task["class"])
    if not isinstance(cls, type) or not issubclass(cls, ImageTask) or issubclass(cls, FEMNISTSupervisedTask):
        return task
    parameter = get_signature(cls).parameters.get("test_size")
    if parameter is None or parameter.default is not None:  # the user's subclass decides
        return task
    test_size = 10_000 if issubclass(cls, SVHNSupervisedTask) else 1_000
    return task | {"params": {"test_size": test_size} | params}


def _rebuild_factory(spec: RunSpec, trainer: object, summary: Mapping[str, Any]) -> ModelFactory:
    """The data is loaded only if the summary does not have all that the model takes from it."""
    labels_per = summary.get("labels_per", "sample")
    task: Any = None
    if task_fields := summary.get("model_takes"):
        shapes = {name: tuple(value) for name, value in task_fields.items() if isinstance(value, list)}  # from JSON
        task = SimpleNamespace(**task_fields | shapes)
        task.adapt_model = partial(set_special_tokens, summary.get("special_tokens", {}))
        is_lazy = find_model_source(spec, task, labels_per).traits.is_lazy
        if is_lazy and find_object_paths(spec.task):  # batches can be more than the shape tells
            task = None
    models = build_model_factory(spec, trainer, load_task(spec) if task is None else task, CPU, labels_per)
    traits = models.source.traits._replace(is_copyable=False)  # the model may be built again with other corrections
    return replace(
        models,
        source=replace(models.source, traits=traits),
        optimizer_traits=OptimizerTraits(requires_grad=summary.get("requires_grad", {})),
        keeps_bfloat16="frozen_dtype" in summary,
    )


def _pin_revisions(value: Any, origins: list[dict[str, Any]]) -> Any:
    """Specs in which `Pretrained` has the commit that the run has recorded."""
    if not origins or not isinstance(value, Mapping | list):
        return value
    if isinstance(value, list):
        return [_pin_revisions(item, origins) for item in value]
    pinned = {key: _pin_revisions(item, origins) for key, item in value.items()}
    if str(value.get("class")).endswith(".Pretrained"):
        revisions = {origin["revision"] for origin in origins if origin["name"] == value["params"].get("name")}
        pinned["params"] |= {"revision": revisions.pop()} if len(revisions) == 1 else {}
    return pinned


def find_standardized_table(run: Run) -> TableTask | dict[str, Any] | None:
    """The object or the spec of the table, if the run has trained on standardized rows."""
    spec: dict[str, Any] = run.spec["task"]
    if is_spec(spec["params"].get("train")):  # with the user's loss, the table provides only the samples
        spec = spec["params"]["train"]
    for path in find_object_paths(spec["class"]):
        if isinstance(path.value, TableTask) and path.value.standardization is not None:
            return path.value
    if not spec.get("params", {}).get("standardize"):
        return None
    cls = locate_or_none(spec["class"])
    return spec if isinstance(cls, type) and issubclass(cls, TableTask) else None
