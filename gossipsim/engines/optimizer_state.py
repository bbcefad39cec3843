"""The state of a node's optimizer and lr_scheduler for checkpoints, in the same format for all engines.

If one optimizer object steps many nodes, their states are the rows of its state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.freed_memory import release_freed_memory
from gossipsim.utils.stacked_state import stack_entries, unstack_entry
from gossipsim.utils.trees import Tree, is_tree

BUILT_IN_PACKAGES = ("torch", "gossipsim")
"""Packages whose optimizers keep all state in `state` and `param_groups`. Others may also use attributes."""

_MIN_RELEASED_BYTES = 1 << 20
"""Returning less memory to the system takes longer than copying it."""


def optimizer_to_tree(optimizer: torch.optim.Optimizer, row: int | None = None) -> Tree:
    """The state of an optimizer, or of one row if its parameters are stacked.

    That is `state_dict()` if the class overrides it. Otherwise it is the state of every parameter, and the numbers and
    strings among the settings of groups and attributes; everything else is recreated by the constructor.
    """
    if has_own_state_dict(optimizer):
        return optimizer.state_dict()
    indices = {p: index for index, p in enumerate(list_parameters(optimizer))}
    state = {
        (indices[key] if isinstance(key, Tensor) else key): entries
        if row is None
        else {name: unstack_entry(name, value, key, row) for name, value in entries.items()}
        for key, entries in optimizer.state.items()
    }
    groups = [
        _filter_storable({name: group[name] for name in group if name != "params"}) for group in optimizer.param_groups
    ]
    inner = {name: optimizer_to_tree(wrapped) for name, wrapped in _find_inner_optimizers(optimizer).items()}
    return {"state": state, "groups": groups, "attributes": _read_custom_attributes(optimizer), "inner": inner}


def restore_optimizer(optimizer: torch.optim.Optimizer, trees: Sequence[Tree], *, stacked: bool = False) -> None:
    """Restores states returned by :func:`optimizer_to_tree`: a single one, or one per row if parameters are stacked.

    The optimizer takes over the state of its parameters, so the trees cannot be used again.
    """
    if has_own_state_dict(optimizer):
        optimizer.load_state_dict(trees[0])
        return
    keys: dict[int | str, Any] = dict(enumerate(list_parameters(optimizer)))
    optimizer.state.clear()
    for key in list(trees[0]["state"]):
        if stacked:
            # Copies of the dicts, which may belong to another optimizer.
            state = _stack_states([dict(tree["state"].pop(key)) for tree in trees], keys[key])
        else:
            state = trees[0]["state"][key]
        optimizer.state[keys.get(key, key)] = state
    for group, values in zip(optimizer.param_groups, trees[0]["groups"], strict=True):
        group.update(values)
    for name, value in trees[0]["attributes"].items():
        setattr(optimizer, name, value)
    for name, wrapped in _find_inner_optimizers(optimizer).items():
        restore_optimizer(wrapped, [trees[0]["inner"][name]])
    entries = ((p, value) for p, state in optimizer.state.items() if isinstance(p, Tensor) for value in state.values())
    if any(isinstance(value, Tensor) and value.dim() and value.device != p.device for p, value in entries):
        optimizer.load_state_dict(optimizer.state_dict())  # moves a state that was loaded to the CPU


def _stack_states(by_row: list[dict[str, Any]], p: Tensor) -> dict[str, Any]:
    """Moves the states of the rows of a parameter into one, entry by entry, so only one entry exists twice."""
    state = {}
    for name in list(by_row[0]):
        state[name] = stack_entries(name, [entries.pop(name) for entries in by_row], p)
        if p.nbytes >= _MIN_RELEASED_BYTES:
            release_freed_memory()  # the next entry does not fit into the gaps that single rows leave
    return state


SCHEDULED_SETTINGS = frozenset({"lr", "initial_lr", "momentum", "betas"})
"""The settings of parameter groups that the lr_schedulers of torch change."""


def starts_without_state(optimizer: torch.optim.Optimizer) -> bool:
    """Whether :func:`clear_optimizer` is known to make this new optimizer new again."""
    is_built_in = type(optimizer).__module__.partition(".")[0] in BUILT_IN_PACKAGES
    return is_built_in and (type(optimizer) is torch.optim.Adagrad or not any(optimizer.state.values()))


def clear_optimizer(optimizer: torch.optim.Optimizer) -> None:
    """Drops the state of all parameters, also in the optimizers that this one wraps or lists as `members`."""
    for holder in list_state_holders(optimizer):
        if isinstance(holder, torch.optim.Adagrad):  # only its constructor creates the state
            for entries in holder.state.values():
                entries["step"].zero_()
                entries["sum"].fill_(holder.defaults["initial_accumulator_value"])
        else:
            with _keep_step_counts(holder):
                holder.state.clear()


def renew_optimizer(optimizer: torch.optim.Optimizer, new: torch.optim.Optimizer) -> None:
    """Gives an optimizer the state of a new one, but keeps its :data:`SCHEDULED_SETTINGS`."""
    if has_train_eval_modes(new):
        new.train()  # type: ignore[attr-defined]
    for group, new_group in zip(optimizer.param_groups, new.param_groups, strict=True):
        new_group.update({name: group[name] for name in SCHEDULED_SETTINGS & group.keys()})
    with _keep_step_counts(optimizer):
        restore_optimizer(optimizer, [optimizer_to_tree(new)])


@contextmanager
def _keep_step_counts(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """A context after which a Frank-Wolfe optimizer continues its rule of t. A new start would take a step of 1."""
    counts = {}
    if hasattr(optimizer, "get_step_rule"):
        counts = {p: state["t"] for p, state in optimizer.state.items() if "t" in state}
    yield
    for p, t in counts.items():
        optimizer.state[p]["t"] = t


def scheduler_to_tree(scheduler: Any) -> Tree:
    """The `state_dict()` or the attributes of an lr_scheduler, without objects; None if there is no scheduler."""
    if scheduler is None:
        return None
    return _filter_storable(scheduler.state_dict() if hasattr(scheduler, "state_dict") else vars(scheduler))


def restore_scheduler(scheduler: Any, tree: Tree) -> None:
    """Restores a state returned by :func:`scheduler_to_tree`."""
    if hasattr(scheduler, "load_state_dict"):
        scheduler.load_state_dict(tree)
    elif scheduler is not None:
        vars(scheduler).update(tree)


def has_own_state_dict(optimizer: torch.optim.Optimizer) -> bool:
    """Whether the class overrides `state_dict` and `load_state_dict`."""
    cls, base = type(optimizer), torch.optim.Optimizer
    return cls.state_dict is not base.state_dict and cls.load_state_dict is not base.load_state_dict


def _read_custom_attributes(optimizer: torch.optim.Optimizer) -> dict[str, Tree]:
    """Attributes of third-party optimizers that not every optimizer has."""
    if type(optimizer).__module__.split(".")[0] in BUILT_IN_PACKAGES:
        return {}
    common = _list_common_attributes()
    return _filter_storable({name: value for name, value in vars(optimizer).items() if name not in common})


def may_have_further_state(part: object) -> bool:
    """Whether an optimizer or a scheduler is not built in, and does not define its own state."""
    if isinstance(part, torch.optim.Optimizer) and has_own_state_dict(part):
        return False
    return type(part).__module__.partition(".")[0] not in BUILT_IN_PACKAGES


def is_further_state(name: str, value: object) -> bool:
    """Whether :func:`optimizer_to_tree` or :func:`scheduler_to_tree` omits an attribute that may be state."""
    if name in _list_common_attributes() or isinstance(value, torch.optim.Optimizer | nn.Module):
        return False
    return not is_tree(value)


def is_further_setting(name: str, value: object) -> bool:
    """:func:`is_further_state` for an entry of a parameter group, such as its feasible set."""
    return name != "params" and is_further_state(name, value)


def list_state_holders(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """The optimizer or its `members`, each followed by the optimizers that it wraps."""
    holders = []
    for member in getattr(optimizer, "members", [optimizer]):
        holders.append(member)
        for inner in _find_inner_optimizers(member).values():
            holders += list_state_holders(inner)
    return holders


def _find_inner_optimizers(optimizer: torch.optim.Optimizer) -> dict[str, torch.optim.Optimizer]:
    """Optimizers that this one wraps."""
    return {name: value for name, value in vars(optimizer).items() if isinstance(value, torch.optim.Optimizer)}


def _filter_storable(values: dict[str, Any]) -> dict[str, Tree]:
    return {name: value for name, value in values.items() if is_tree(value)}


@cache
def _list_common_attributes() -> frozenset[str]:
    return frozenset(vars(torch.optim.SGD([torch.zeros(1)], lr=1.0)))


def has_train_eval_modes(optimizer: torch.optim.Optimizer) -> bool:
    """Whether it trains and evaluates at different points and switches with `train()` and `eval()`, like those of the
    package schedulefree."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))
