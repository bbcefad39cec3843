"""What the first real step of the user's optimizer shows: that it communicates, or multiplies in a slow type.

The loop engine also learns from that step whether the optimizer needs a closure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer

from gossipsim.engines.emulation import describe_emulated_step, list_emulated_types, watch_products
from gossipsim.engines.node import needs_closure
from gossipsim.engines.optimizer_state import BUILT_IN_PACKAGES
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.introspection.python_code import read_code
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.trees import clone_tensors
from gossipsim.world.communication_trial import (
    Communicates,
    describe_communicating_optimizer,
    intercept_communication,
    shows_communication,
)


class CommunicatingOptimizer(ValueError):
    """The step of an optimizer calls torch.distributed."""


def has_unknown_step(optimizer: Optimizer) -> bool:
    """Whether the step of an optimizer may do anything that is described here."""
    module = type(optimizer).__module__
    return module.partition(".")[0] not in BUILT_IN_PACKAGES or module.startswith("torch.distributed")


def may_hide_closure(optimizer: Optimizer) -> bool:
    """Whether `step` may need a closure although it declares it optional, as SAM does."""
    if not has_unknown_step(optimizer) or needs_closure(optimizer):
        return False
    return "closure" in get_signature(optimizer.step).parameters


def save_optimizer(optimizer: Optimizer) -> Callable[[], None]:
    """Returns a function that undoes what a failed step has done to the state, the groups and the attributes."""
    tables: list[tuple[Any, Any]] = [(table, dict(table)) for table in (vars(optimizer), *optimizer.param_groups)]
    tables.append((optimizer.state, {p: clone_tensors(entries) for p, entries in optimizer.state.items()}))

    def restore() -> None:
        for table, entries in tables:
            table.clear()
            table.update(entries)

    return restore


@contextmanager
def watch_step(optimizer: Optimizer, *, warns: bool) -> Iterator[None]:
    """A context for a step. Raises :class:`CommunicatingOptimizer` before anything is sent.

    Args:
        warns: Whether to warn about products in a type that the processor emulates.
    """
    name = type(optimizer).__name__
    watches_products = warns and bool(list_emulated_types()) and not _is_compiled(optimizer)
    try:
        with intercept_communication(), watch_products(is_enabled=watches_products) as types:
            yield
    except (Communicates, Exception) as error:
        if shows_communication(error):
            raise CommunicatingOptimizer(describe_communicating_optimizer(name, "in its step")) from None
        raise
    if types:
        warn_caller([WarningText("slow-execution", f"optimizer: {describe_emulated_step(name, types[0])}")])


def _is_compiled(optimizer: Optimizer) -> bool:
    """Watching would not see into `torch.compile`, and would make it compile the step twice."""
    functions = filter(callable, read_code([optimizer.step]).objects.values())
    return any("get_compiler_config" in get_attributes(function) for function in functions)
