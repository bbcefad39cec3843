"""Inspects the user's model before a run: its modes, how its task calls it, and what its loss depends on."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.data.in_memory import Held, convert_tensors, scale_bytes
from gossipsim.data.problem import Problem
from gossipsim.experiments.builder.cache import cached
from gossipsim.models.transformers_models import LabelsPer
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import abbreviate_names, config_error
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.introspection.references import find_reachable, list_referents
from gossipsim.spec.locate import locate_or_none
from gossipsim.spec.objects.groups import Group, find_local_handle, is_adapter, link_objects
from gossipsim.spec.stored_paths import GIVEN
from gossipsim.tasks.batches import parse_step_results
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.trainers.components import cast_samples
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.text import format_error_line


def has_user_code(specs: object) -> bool:
    """Whether specs name a Python object, or anything else outside of gossipsim, torch and networkx.

    `Pretrained` counts too: its model comes from other libraries and files.
    """
    built_in = ("gossipsim.", "torch.nn.", "torch.optim.", "networkx.")
    foreign = (GIVEN, "gossipsim.models.Pretrained", "gossipsim.models.pretrained.")
    return any(path.startswith(foreign) or not path.startswith(built_in) for path in iter_class_paths(specs))


def set_training_mode(model: nn.Module) -> None:
    """Calls `model.train()`. Layers that the user has put into evaluation mode stay in it."""
    eval_modules = _find_eval_mode_modules(model)
    model.train()
    for module in eval_modules.values():
        module.training = False


def _find_eval_mode_modules(model: nn.Module) -> dict[str, nn.Module]:
    """The modules in evaluation mode, except those of whole models that are trained and were merely loaded in it.

    A whole model is the model itself, the one that LoRA wraps, or any with `from_pretrained`. It can have new layers.
    """
    wrapped = list(model.children()) if getattr(model, "wraps_model", False) else []
    switched: set[nn.Module] = set()
    for root in (model, *wrapped, *(module for module in model.modules() if hasattr(module, "from_pretrained"))):
        if root.training or isinstance(root, nn.Embedding):
            continue
        loaded = [module for module in root.modules() if not module.training]
        if root is model and not hasattr(root, "from_pretrained"):
            is_deliberate = any(module.training and _depends_on_mode(module) for module in root.modules())
            trained = [] if is_deliberate else [p for module in loaded for p in module.parameters(recurse=False)]
        else:
            trained = list(root.parameters())
        if any(p.requires_grad for p in trained):
            switched.update(loaded)
    return {name: module for name, module in model.named_modules() if not module.training and module not in switched}


def _depends_on_mode(module: nn.Module) -> bool:
    return "Drop" in type(module).__name__ or bool(getattr(module, "track_running_stats", False))


def describe_modes(model: nn.Module) -> str | None:
    """A line for the header if the model is partly in evaluation mode, and that may or may not be intended."""
    affected = [module for module in model.modules() if not module.training and _depends_on_mode(module)]
    if not affected or not any(module.training for module in model.modules()):
        return None
    eval_modules = _find_eval_mode_modules(model)
    if not model.training and "" not in eval_modules:
        return "all layers are put into training mode; to exclude some, call model.train() and then their eval()"
    for name, block in eval_modules.items():
        contains_affected = block not in affected and set(block.modules()) & set(affected)
        if contains_affected and any(p.requires_grad for p in block.parameters()):
            return f"{name or 'the model'} stays in evaluation mode; for dropout and BatchNorm, call its train()"
    return None


def find_label_unit(task: Any) -> LabelsPer:
    """What a task has labels for. Several numbers per sample are one label, several classes are one per position."""
    if isinstance(task, DatasetTask) and task.texts is not None:
        return task.texts.labels_per
    targets = task.train.tensors[1]
    if 0 in targets.shape[1:]:
        return "nothing"
    return "sample" if targets.dim() == 1 or targets.is_floating_point() else "position"


def link_run_objects(run: RunSpec) -> Group:
    """Applies :func:`~gossipsim.spec.objects.groups.link_objects` to the Python objects of a run."""
    functions = [run.task["params"].get(name) for name in ("loss", "training_step", "metrics", "collate")]
    specs = run.trainer["params"].get("callbacks"), [*functions, run.task["class"]], run.model
    callbacks, of_task, models = ([path.value for path in find_object_paths(spec)] for spec in specs)
    return link_objects(callbacks, of_task, models, _list_problem_parts(run) if callbacks else ())


def find_callback_handle(run: RunSpec) -> str | None:
    """The class of an object of the callbacks that only works in this process, such as an open log; or None."""
    callbacks = run.trainer["params"].get("callbacks")
    if not callbacks:
        return None
    paths = [path for path in iter_class_paths(callbacks) if not find_object_paths(path)]
    of_named = cached("handle of callbacks", paths, lambda: find_local_handle(list(map(locate_or_none, paths))))
    return link_run_objects(run).local_handle or of_named


def _list_problem_parts(run: RunSpec) -> list[Any]:
    """The functions, gradients and oracles of `gs.minimize`, and the metrics that it has adapted."""
    if not run.task["class"].endswith(".FunctionTask"):
        return []
    params = run.task["params"]
    specs = [params.get(name) for name in ("functions", "grad", "constraint", "regularizer")]
    parts = [path.value for path in find_object_paths(specs)]
    for path in find_object_paths(params.get("metrics")):
        parts += filter(is_adapter, list_referents(path.value))
    return parts


def find_uint8_sets(task: object) -> list[str]:
    """The sets of a task whose inputs are of the type uint8."""
    return [role for role, split in Problem(task).splits.items() if split.inputs.dtype == torch.uint8]


def adapt_uint8_inputs(
    task: Any, roles: list[str], build: Callable[[Any], nn.Module], dtype: torch.dtype, device: torch.device
) -> Any:
    """Bytes stay bytes if the model takes them, as in PyTorch. Otherwise images are scaled to [0, 1] in all sets.

    Raises:
        ConfigError: The model does not take them, and they are not images.
    """
    task = copy.copy(task)
    datasets = Problem(task).datasets
    data = datasets[roles[0]]
    model = build(task).eval()
    try:
        with torch.no_grad():
            model(cast_samples(tuple(values[:2].clone() for values in data.tensors), device, dtype)[0])
    except Exception as error:
        # A vector of bytes may be flags, counts or tokens as well as pixels.
        if len(data.tensors[0].shape[1:]) < 2:
            raise config_error(
                "task",
                f"the inputs of {roles[0]} are uint8, and the model fails on them ({format_error_line(error)}); "
                "convert them: x / 255 for pixels, x.float() for flags and counts, or x.long() for indices",
            ) from error
        note = (
            "the images are divided by 255, since the model does not take uint8; the trained model expects that scale"
        )
        vars(task)["header_notes"] = (*Problem(task).header_notes, note)
        vars(task).update({role: convert_tensors(datasets[role], scale_bytes) for role in roles})
        return task
    if isinstance(data, Held):
        warning = WarningText("data-reading", "the model gets the inputs as uint8, not divided by 255")
        vars(task)["assumptions"] = (*Problem(task).assumptions, warning)
    return task


def check_loss(task: DatasetTask, model: nn.Module, samples: tuple[Tensor, Tensor]) -> list[str]:
    """Checks that the user's loss is a number that depends on the model of a node. Returns warnings.

    Raises:
        ValueError: It does not, or it uses another instance of the model.
    """
    bound_task = task.bound_to(model)
    with torch.enable_grad():
        if Problem(task).loads_batches:
            loss = bound_task.batch_loss(model, samples[0], 0)
        else:
            loss = bound_task.loss_fn(model(samples[0]), samples[1])
        leaves = {id(leaf): leaf for leaf in _find_parameters(parse_step_results(loss)["loss"])}
    param_ids = {id(p) for p in model.parameters()}
    if any(p.grad is not None for p in model.parameters()):
        raise ValueError("it calls backward(); only return the loss, and leave the backward pass and the step out")
    remedy = "use training_step=f(model, batch), which gets the model of each node"
    if not loss.requires_grad or (leaves and not param_ids & leaves.keys()):
        raise ValueError(f"the loss does not depend on the parameters of the node's model; {remedy}")
    foreign_ids = leaves.keys() - param_ids
    if not foreign_ids:
        return []
    shapes = [p.shape for p in model.parameters()]
    for module in find_reachable(task.own_loss).values():
        is_twin = type(module) is type(model) and [p.shape for p in module.parameters()] == shapes
        if is_twin and any(id(p) in foreign_ids for p in module.parameters()):
            raise ValueError(
                f"the loss uses parameters of another {type(model).__name__}, which no node trains; {remedy}"
            )
    foreign_shapes = abbreviate_names([str(tuple(leaf.shape)) for key, leaf in leaves.items() if key in foreign_ids])
    return [
        WarningText(
            "untrained-parameters",
            f"parameters outside of the model are not trained: {foreign_shapes}; add them to it, or freeze them",
        )
    ]


def _find_parameters(loss: Tensor) -> Iterator[Tensor]:
    """The parameters that a backward pass would give a gradient."""
    pending, visited = [loss.grad_fn], set()
    while pending:
        if (function := pending.pop()) is not None and function not in visited:
            visited.add(function)
            pending += [next_function for next_function, _ in function.next_functions]
            if isinstance(leaf := getattr(function, "variable", None), nn.Parameter):
                yield leaf
