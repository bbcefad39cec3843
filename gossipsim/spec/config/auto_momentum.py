"""The momentum "auto" of an optimizer, which depends on the strategy of each cell."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from gossipsim.spec.locate import locate_or_none

AUTO = "auto"
DEFAULT_MOMENTUM = 0.9
DEFAULT_LR = 0.05


def has_auto_momentum(optimizer: Any) -> bool:
    """Whether the spec of a built-in optimizer has the momentum "auto". In another class, it may mean anything."""
    if not isinstance(optimizer, Mapping) or not isinstance(optimizer.get("params"), Mapping):
        return False
    is_built_in = str(optimizer.get("class")).startswith(("torch.optim.", "gossipsim.optim."))
    return is_built_in and optimizer["params"].get("momentum") == AUTO


def resolve_momentum(optimizer: Any, *, plain_steps: bool, lr: float | None = None) -> Any:
    """The spec with a momentum of 0.9 in place of "auto", or with none for a strategy that needs plain steps.

    Args:
        lr: The rate to add, if the optimizer has none.
    """
    if not has_auto_momentum(optimizer):
        return optimizer
    settings = {} if lr is None else {"lr": lr}
    if not plain_steps:
        settings["momentum"] = DEFAULT_MOMENTUM
    params = optimizer["params"] | settings
    if plain_steps:
        del params["momentum"]
    if "lr" in params:  # labels begin with it
        params = {"lr": params["lr"]} | params
    resolved = {**optimizer, "params": params}
    if resolved.get("name"):
        resolved["name"] = _replace_auto_momentum(resolved["name"], settings)
    return resolved


def _replace_auto_momentum(name: str, settings: Mapping[str, float]) -> str:
    """A display name with these settings in place of the momentum.

    >>> _replace_auto_momentum("SGD(momentum=auto, schedule=cosine)", {})
    'SGD(schedule=cosine)'
    """
    entry = f"momentum={AUTO}"
    if settings:
        return name.replace(entry, ", ".join(f"{key}={value}" for key, value in settings.items()))
    return name.replace(f", {entry}", "").replace(f"{entry}, ", "").replace(f"({entry})", "")


def choose_default_rate(optimizer: Any, strategy: str | Mapping[str, Any]) -> float | None:
    """The rate of SGD with the momentum "auto"; None for other optimizers, and if the rate is written."""
    if not has_auto_momentum(optimizer) or optimizer["class"] != "torch.optim.SGD" or "lr" in optimizer["params"]:
        return None
    rate: float = getattr(_find_strategy_class(strategy), "_default_lr", DEFAULT_LR)
    return rate


def needs_plain_steps(strategy: str | Mapping[str, Any]) -> bool:
    """Whether a strategy declares `plain_steps`."""
    return bool(getattr(_find_strategy_class(strategy), "plain_steps", False))


def _find_strategy_class(strategy: str | Mapping[str, Any]) -> object:
    """The strategy is not built: a function counts as the class that it returns."""
    path = strategy if isinstance(strategy, str) else strategy["class"]
    target = getattr(path, "value", None) or locate_or_none(path)
    if inspect.isfunction(target):
        returned = target.__annotations__.get("return")
        return inspect.unwrap(target).__globals__.get(returned) if isinstance(returned, str) else returned
    return target
