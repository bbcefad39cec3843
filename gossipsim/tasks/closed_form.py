"""Losses in closed form, for gradients of linear models without autograd.

A task provides its loss with the method ``closed_form(outputs) -> ClosedForm | None``, where `outputs` is the number of
outputs of the model per sample.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, get_args

from gossipsim.tasks.objectives import Name


@dataclass(frozen=True)
class ClosedForm:
    """The loss of a batch: `scale` times the mean of `loss`, plus l2/2 ||parameters||^2.

    Attributes:
        loss: A loss of :mod:`gossipsim.tasks.objectives`. Labels of two classes are 0 and 1.
        scale: Factor of the mean.
        delta: Transition of the Huber loss from quadratic to linear. Other losses ignore it.
        l2: Weight of the squared norm of all parameters.
    """

    loss: Name
    scale: float = 1.0
    delta: float = 1.0
    l2: float = 0.0


def get_closed_form(task: Any, outputs: int) -> ClosedForm | None:
    """The closed form that a task provides for models with this number of outputs per sample.

    None if it provides none, or if a subclass or the object overrides the loss but not `closed_form`.

    Raises:
        ValueError: The loss does not exist.
    """
    cls = type(task)
    provider = _find_defining_class(cls, "closed_form")
    if provider is None or any(name in vars(task) for name in ("loss_fn", "closed_form")):
        return None
    if any(
        (owner := _find_defining_class(cls, name)) and not issubclass(provider, owner)
        for name in ("loss_fn", "regularizer")
    ):
        return None
    form: ClosedForm | None = task.closed_form(outputs)
    if form is not None and form.loss not in get_args(Name):
        raise ValueError(
            f"{cls.__name__}.closed_form: loss must be one of {', '.join(get_args(Name))}, got {form.loss!r}"
        )
    return form


def _find_defining_class(cls: type, name: str) -> type | None:
    """The class that defines an attribute."""
    return next((base for base in cls.__mro__ if name in vars(base)), None)
