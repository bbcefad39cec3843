"""Turns the user's calls of `optimizer.step()` into steps of the strategy, and notices steps that go past it.

With several optimizers, the last call completes the step. If the strategy takes a plain step, the earlier calls run at
once. If it replaces the gradient, they must wait for it, with the gradients and settings that they were called with.
"""

from __future__ import annotations

import functools
import inspect
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gossipsim.integrations.own_loop.engine import UserStep
from gossipsim.integrations.own_loop.parameters import get_local, is_sharded
from gossipsim.spec.config import ConfigError
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.sharing import copy_on_write
from gossipsim.utils.torch_private import HANDLES_LOSS_SCALING, PassiveHook, mark_as_stepped
from gossipsim.utils.trees import clone_tensors

Closure = Callable[[], Any]


class Stepper(Protocol):
    """The side of the strategy."""

    def take_step(self, step: UserStep) -> Any:
        """Takes the step, and returns its loss."""

    def wants_plain_step(self) -> bool:
        """Whether the next step is that of the user's optimizers on the user's gradients."""

    @property
    def is_running(self) -> bool:
        """Whether the strategy has control, so that all steps are its own."""

    def report_bypass(self, optimizer: Optimizer) -> None:
        """Reacts to a step that has changed the model without :meth:`take_step`."""


class _Call(NamedTuple):
    """A call of one optimizer's `step` that waits for the others.

    Attributes:
        step: Takes the step. None: it has been taken.
        gradients: Those of its parameters; all None after an overflow.
        settings: Its groups without their parameters, which a scheduler may change meanwhile.
    """

    step: Callable[[], Any] | None
    gradients: list[Tensor | None]
    settings: list[dict[str, Any]]


class StepHooks:
    """Replaces `step` of the user's optimizers until :meth:`remove`.

    Args:
        parameters: The trainable parameters of the model.

    Attributes:
        stepping: The optimizer whose own `step` is running, unless that has called the user's closure.
    """

    def __init__(self, optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]) -> None:
        self._optimizers = list(optimizers)
        self._plain_steps = [optimizer.step for optimizer in optimizers]
        self._parameters = list(parameters)
        self._stepper: Stepper | None = None
        self._calls: dict[int, _Call] = {}
        self._exits = ExitStack()
        self.stepping: Optimizer | None = None

    def install(self, stepper: Stepper) -> None:
        """Sends all further steps to `stepper`."""
        self._stepper = stepper
        for position, optimizer in enumerate(self._optimizers):
            for name, value in {"step": self._make_step(position), HANDLES_LOSS_SCALING: True}.items():
                self._exits.callback(restore_attribute, optimizer, name, value, vars(optimizer).get(name))
                vars(optimizer)[name] = value
        _WATCH.add(self, self._parameters)
        self._exits.callback(_WATCH.remove, self._parameters)

    def remove(self) -> None:
        """Gives the optimizers their own methods back."""
        self._stepper = None
        self._exits.close()

    def step_plainly(self) -> None:
        """Steps all optimizers with their own methods."""
        for step in self._plain_steps:
            step()

    def require_complete_step(self, action: str, *, allows_taken: bool = False) -> None:
        """Raises RuntimeError if only some of the optimizers have stepped.

        Args:
            allows_taken: Only if their steps are still to be taken.
        """
        if self._calls and not (allows_taken and all(call.step is None for call in self._calls.values())):
            missing = [type(own).__name__ for k, own in enumerate(self._optimizers) if k not in self._calls]
            raise RuntimeError(
                f"{action} before step() of {' and '.join(missing)}; step each optimizer of the list once per batch, "
                "one directly after the other"
            )

    def _make_step(self, position: int) -> MethodType:
        plain = self._plain_steps[position]

        @functools.wraps(getattr(plain, "__func__", plain))  # also the marks of schedulers
        def step(_: Optimizer, closure: Closure | None = None, **options: Any) -> Any:
            call = functools.partial(self._call_as, self._optimizers[position], plain, **options)
            if closure is not None:
                closure = functools.partial(self._call_as, None, closure)
            # Without a stepper, a scheduler has wrapped this function.
            if self._stepper is None or _is_initializing(self._optimizers[position]):
                return call() if closure is None else call(closure)
            _WATCH.calls += 1
            if len(self._optimizers) == 1:
                has_gradient = _unscale_gradients(self._optimizers[0])
                return self._stepper.take_step(UserStep(call, closure, has_gradient))
            return self._step_member(self._stepper, position, call, closure)

        return MethodType(step, self._optimizers[position])

    def _call_as(self, optimizer: Optimizer | None, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        earlier = self.stepping
        self.stepping = optimizer
        try:
            return function(*args, **options)
        finally:
            self.stepping = earlier

    def _step_member(self, stepper: Stepper, position: int, step: Closure, closure: Closure | None) -> Any:
        optimizer = self._optimizers[position]
        if position in self._calls:
            self.require_complete_step(f"a second step() of {type(optimizer).__name__}")
        with torch.enable_grad():
            loss = None if closure is None else closure()
        has_gradient = _unscale_gradients(optimizer)
        is_last = len(self._calls) == len(self._optimizers) - 1
        if not is_last and stepper.wants_plain_step():
            self._calls[position] = _Call(None, [], [])
            if has_gradient:
                step()
        else:
            self._calls[position] = _record_call(optimizer, step, has_gradient=has_gradient, is_last=is_last)
        if is_last:
            self._complete_step(stepper)
        return loss

    def _complete_step(self, stepper: Stepper) -> None:
        calls, self._calls = self._calls, {}
        waiting = {position: call for position, call in calls.items() if call.step is not None}

        def step_all() -> None:
            for call in waiting.values():
                assert call.step is not None
                call.step()

        has_gradient = any(gradient is not None for call in waiting.values() for gradient in call.gradients)
        with ExitStack() as contexts:
            for position, call in waiting.items():
                contexts.enter_context(_return_to_call(self._optimizers[position], call))
            stepper.take_step(UserStep(step_all, None, has_gradient))

    def notice_step(self, optimizer: Optimizer) -> None:
        """Reacts to the step of any optimizer that has changed the model without calling one of the user's."""
        if self._stepper is not None and self.stepping is None and not self._stepper.is_running:
            self._stepper.report_bypass(optimizer)


class _StepWatch:
    """Sees the steps of all optimizers in this process, while any parameters are watched.

    Attributes:
        owners: The hooks of each watched parameter, by its address.
        calls: The number of calls of replaced `step` methods so far.
    """

    def __init__(self) -> None:
        self.owners: WeakValueDictionary[int, StepHooks] = WeakValueDictionary()
        self.calls = 0
        self._calls_before: dict[int, int] = {}  # by the address of an optimizer that is stepping
        self._handles: list[RemovableHandle] = []

    def add(self, owner: StepHooks, parameters: Sequence[Tensor]) -> None:
        self.owners.update(dict.fromkeys(map(id, parameters), owner))
        if not self._handles:
            self._handles.append(register_optimizer_step_pre_hook(PassiveHook(self._before_step)))
            self._handles.append(register_optimizer_step_post_hook(PassiveHook(self._after_step)))

    def remove(self, parameters: Sequence[Tensor]) -> None:
        for p in parameters:
            del self.owners[id(p)]
        while self._handles and not self.owners:
            self._handles.pop().remove()

    def _before_step(self, optimizer: Optimizer) -> None:
        self._calls_before[id(optimizer)] = self.calls

    def _after_step(self, optimizer: Optimizer) -> None:
        if self._calls_before.pop(id(optimizer), None) != self.calls:  # it wraps one of the user's, as SAM does
            return
        for p in list_parameters(optimizer):
            if (owner := self.owners.get(id(p))) is not None and p.grad is not None:
                owner.notice_step(optimizer)
                return


_WATCH = _StepWatch()


def require_unhooked(parameters: Sequence[Tensor]) -> None:
    """Raises ConfigError if any of the parameters belongs to :class:`StepHooks` that are installed."""
    if any(id(p) in _WATCH.owners for p in parameters):
        remedy = "call close() on that one first, or pass all optimizers of the model to one Decentralized as a list"
        raise ConfigError([f"model: another Decentralized still uses it; {remedy}"])


def _is_initializing(optimizer: Optimizer) -> bool:
    """Whether `get_state_dict` or `set_state_dict` of torch is creating the optimizer's state, by a step of size 0."""
    if optimizer.state or any(group.get("lr") for group in optimizer.param_groups):
        return False
    # A warmup may also begin with the rate 0.
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(module.startswith("torch.distributed.checkpoint.") for module in modules)


def _record_call(optimizer: Optimizer, step: Closure, *, has_gradient: bool, is_last: bool) -> _Call:
    """The call, safe from a `zero_grad` and a scheduler that follow it."""
    parameters = list_parameters(optimizer)
    gradients = [p.grad if has_gradient else None for p in parameters]
    if not is_last:
        mark_as_stepped(optimizer)
        gradients = [None if gradient is None else copy_on_write(gradient) for gradient in gradients]
    groups = ({name: group[name] for name in group if name != "params"} for group in optimizer.param_groups)
    return _Call(step, gradients, list(map(clone_tensors, groups)))


@contextmanager
def _return_to_call(optimizer: Optimizer, call: _Call) -> Iterator[None]:
    """A context in which an optimizer has the gradients and the settings of a call. Later changes return at its end."""
    parameters = list_parameters(optimizer)
    later_gradients = [p.grad for p in parameters]
    changes = [
        {name: group[name] for name, value in settings.items() if not _are_equal(group[name], value)}
        for group, settings in zip(optimizer.param_groups, call.settings, strict=True)
    ]
    for p, gradient in zip(parameters, call.gradients, strict=True):
        p.grad = gradient
    for group, settings, changed in zip(optimizer.param_groups, call.settings, changes, strict=True):
        group.update({name: settings[name] for name in changed})
    try:
        yield
    finally:
        for p, gradient in zip(parameters, later_gradients, strict=True):
            p.grad = gradient
        for group, changed in zip(optimizer.param_groups, changes, strict=True):
            group.update(changed)


def _are_equal(value: object, other: object) -> bool:
    if isinstance(value, Tensor) and isinstance(other, Tensor):
        return torch.equal(value, other)
    return value is other


def _unscale_gradients(optimizer: Optimizer) -> bool:
    """Does the work that GradScaler leaves to the optimizer. Returns False if the gradients have overflowed."""
    attributes = vars(optimizer)
    if (found_inf := attributes.get("found_inf")) is None:
        return True
    scale = attributes["grad_scale"]
    attributes.update(grad_scale=None, found_inf=None)  # fused optimizers would apply them again
    if found_inf:
        return False
    if scale is not None:
        factor = scale.double().reciprocal().float().reshape(())
        for gradient in (p.grad for p in list_parameters(optimizer) if p.grad is not None):
            (get_local(gradient) if is_sharded(gradient) else gradient).mul_(factor)
    return True


def restore_attribute(owner: object, name: str, ours: object, original: object) -> None:
    """Restores an attribute of an instance, unless something else has replaced it since."""
    if vars(owner).get(name) is ours:
        del vars(owner)[name]
        vars(owner).update({} if original is None else {name: original})
