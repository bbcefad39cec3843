"""Converts optimizers and schedulers, in every form that the Python API accepts, to specs."""

from __future__ import annotations

import functools
import inspect
import re
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from gossipsim.experiments.arguments import NamedValue, as_factory, replace_none, split_name, to_full_spec
from gossipsim.spec.build import BuildError, build
from gossipsim.spec.built import OptimizerPath, PathWithDefaults
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.auto_momentum import AUTO
from gossipsim.spec.config.choices import Sweep, split_partial, unfold
from gossipsim.spec.config.json_source import to_json
from gossipsim.spec.config.names import format_candidate_name, format_spec
from gossipsim.spec.given import is_instance, is_scheduler, object_to_spec
from gossipsim.spec.kinds import is_rule_class
from gossipsim.spec.short_names import expand_short_name
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode

DEFAULT_OPTIMIZER = {"class": "torch.optim.SGD", "params": {"momentum": AUTO}}
"""The default optimizer. Its momentum and its rate depend on the strategy of each cell."""

TORCH_SGD_LR = 0.001


def choose_optimizer(optimizer: Any, schedule: Any, lr: Any) -> Any:
    """The optimizer, or its default. A scheduler object only works with its own optimizer."""
    scheduler, _ = split_name(schedule)
    if not is_scheduler(scheduler):
        chosen = ["momentum"] if lr is not None else ["momentum", "lr"]
        path = PathWithDefaults("torch.optim.SGD", *chosen)
        return replace_none(optimizer, DEFAULT_OPTIMIZER | {"class": path})
    if lr is not None or (optimizer is not None and split_name(optimizer)[0] is not scheduler.optimizer):
        class_name, other = type(scheduler).__name__, "optimizer" if lr is None else "lr"
        remedy = f"pass a function: lambda opt: {class_name}(opt, ...)"
        raise ConfigError([f"schedule: {class_name} was created for another {other}; {remedy}"])
    return optimizer or scheduler.optimizer


def optimizer_to_spec(optimizer: Any, lr: Any, models: list[Any], users: list[Any]) -> dict[str, Any]:
    """The spec of an optimizer, with its learning rate.

    Args:
        models: The specs of the models.
        users: Objects that may refer to the optimizer.
    """
    value, name = split_name(as_factory(optimizer))
    value, chosen = split_partial(value)
    parameters = _list_parameter_names(value)
    if lr is not None and inspect.isroutine(value) and "lr" not in parameters:
        raise ConfigError([f"lr={lr}: not supported if the optimizer is a function, which sets its own learning rate"])
    is_object = is_instance(value, "torch.optim", "Optimizer")
    if is_object:
        value = _optimizer_to_partial(value, models, users) or value
    elif parameters[:1] == ["model"] and not hasattr(value, "for_model"):
        value = _wrap_model_factory(value)
    elif inspect.isfunction(value):
        name = name or _describe_factory(value)
    spec: dict[str, Any] = expand_short_name("optimizer", to_full_spec(NamedValue(value, name) if name else value))
    if is_object and isinstance(value, functools.partial):
        spec["class"] = OptimizerPath(spec["class"])
    if chosen:
        spec["params"] = spec["params"] | chosen
    if lr is not None and not isinstance(lr, Sweep):
        spec["params"] = {**spec.get("params", {}), "lr": lr}
        if name is None and "name" in spec:
            spec["name"] = re.sub(r"\blr=[^,)]+", f"lr={lr}", spec["name"])
    return to_full_spec(spec)


def keep_rate_of_object(spec: dict[str, Any]) -> dict[str, Any]:
    """The spec of an SGD object omits PyTorch's default rate. It needs that rate, or it would get ours."""
    if isinstance(spec["class"], OptimizerPath) and spec["class"] == "torch.optim.SGD":
        return spec | {"params": {"lr": TORCH_SGD_LR} | spec["params"]}
    return spec


def _optimizer_to_partial(optimizer: Any, models: list[Any], users: list[Any]) -> functools.partial[Any] | None:
    """A torch optimizer as its class and settings, if known to be equivalent. All engines support this form."""
    from torch import nn

    from gossipsim.spec.introspection.references import find_reachable
    from gossipsim.spec.objects.optimizers import can_rebuild_from_settings, infer_constructor_args
    from gossipsim.utils.streams import seeded

    settings = infer_constructor_args(optimizer)
    is_plain = all(isinstance(value, int | float | str | tuple | None) for value in settings.values())
    is_of_torch = type(optimizer).__module__.startswith("torch.optim.")
    if not (is_plain and is_of_torch) or id(optimizer) in find_reachable(users):
        return None
    for spec in models:
        model = getattr(spec["class"], "value", None) if isinstance(spec, Mapping) else None
        with suppress(BuildError, ValueError), seeded(0, None, "trial"):  # it may need the sizes of the task
            model = model if isinstance(model, nn.Module) else build(spec)
        if not can_rebuild_from_settings(optimizer, model if isinstance(model, nn.Module) else None):
            return None
    cls: Any = type(optimizer)
    return functools.partial(cls, **settings)


def add_schedule(optimizer: dict[str, Any], scheduler: Any, every: str | None) -> dict[str, Any]:
    """The spec of an optimizer with a schedule. The label of a swept schedule becomes part of its name."""
    value, label = split_name(scheduler)
    spec = optimizer | _schedule_to_spec(scheduler, every)
    if label is not None and (value is None or "name" in spec):  # otherwise the default name has it
        spec["name"] = format_candidate_name(format_spec(to_json(optimizer, (), [])), {"schedule": label})
    return spec


def _schedule_to_spec(scheduler: Any, every: str | None) -> dict[str, Any]:
    """The entry "schedule" of an optimizer's spec. The parameter of a function can have any name."""
    value, name = split_name(scheduler)
    value = unfold(value)
    if value is None:
        if every is not None:
            raise ConfigError(["schedule_every has no effect without a schedule"])
        return {}

    def schedule(optimizer: Any) -> Any:
        return value(optimizer)

    is_function = inspect.isfunction(value) or (callable(value) and "optimizer" not in _list_parameter_names(value))
    factory = value
    if is_function and not is_scheduler(value):
        factory = _rule_to_spec(value) or schedule
    spec = to_full_spec(factory if name is None else NamedValue(factory, name))
    return {"schedule": spec | ({"every": every} if every else {})}


def _rule_to_spec(function: Any) -> dict[str, Any] | None:
    """The spec of a rule of the step, or of its class; None for a function of the optimizer."""
    from gossipsim.spec.introspection.python_code import may_call
    from gossipsim.world.isolation import ForkFailed, call_in_fork

    target = getattr(function, "func", function)
    if is_rule_class(target) or type(function).__module__.startswith("gossipsim.optim."):
        return to_full_spec(function)
    if inspect.isclass(target) or _list_parameter_names(function)[:1] in (["optimizer"], ["opt"]):
        return None
    # A function of the optimizer may count its calls or keep its argument.
    trial = functools.partial(_maps_steps_to_numbers, function)
    is_rule = False
    with suppress(ForkFailed):
        is_rule = trial() if may_call(function) else call_in_fork(trial)
    if not is_rule:
        return None
    inner = object_to_spec(function, inside=True)
    return {"class": "gossipsim.optim.decay.StepRule", "params": {"function": inner}, "name": format_spec(inner)}


@trial_mode()
def _maps_steps_to_numbers(function: Callable[[Any], Any]) -> bool:
    import torch

    # Faulty rules count, too, so that their errors are about the step: 1 / log(k), or torch.sqrt of an integer.
    for step in (0, 2, torch.tensor(2.0)):
        with suppress(*TRIAL_ERRORS), warnings.catch_warnings(action="ignore"):
            float(function(step))
            return True
    return False


def _list_parameter_names(function: object) -> list[str]:
    if not callable(function):
        return []
    try:
        return list(get_signature(function).parameters)
    except ValueError:
        # A partial with a keyword of `for_model`, or a misspelled one. Its keywords are checked like a spec's params.
        return _list_parameter_names(getattr(function, "func", None))[len(getattr(function, "args", ())) :]


def _describe_factory(make: Callable[..., Any]) -> str:
    """The name of the optimizer that a function creates, with its settings."""
    import torch

    from gossipsim.spec.objects.optimizers import describe_optimizer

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
