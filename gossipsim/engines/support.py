"""The features that a run can have, and those that each engine supports.

An engine takes a run only if it lists all of the run's features. The loop supports everything, so a new feature runs
there until an engine declares it. The operations of engines are listed in the same way: `RULES` of
:mod:`~gossipsim.engines.stacked.tensor`, the handlers of :mod:`~gossipsim.engines.fast.tracing`, and `LINEAR` of
"closed".
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Flag, auto
from typing import NamedTuple


class Feature(Flag):
    """A way in which a run differs from a pure model, with an elementwise optimizer, on fixed tensors."""

    # settings
    PRIVACY = auto()
    PLAIN_LOOP = auto()
    SINGLE_NODES = auto()
    UNSTACKED_TASK = auto()
    BF16 = auto()
    SOFT_TARGETS = auto()
    ACCUMULATION = auto()
    OTHER_GENERATORS = auto()
    CLIPPING = auto()
    AUGMENTATION = auto()
    GLOBAL_HOOKS = auto()

    # the model
    FLOAT_BUFFERS = auto()
    INTEGER_BUFFERS = auto()
    UNEQUAL_BUFFERS = auto()
    FROZEN_PARAMETERS = auto()
    PARAMETER_SUBCLASSES = auto()
    FORWARD_HOOKS = auto()
    BACKWARD_HOOKS = auto()
    WRAPPED_FORWARD = auto()
    MODEL_STATE = auto()
    UNKNOWN_MODEL_CODE = auto()
    MODEL_AUTOGRAD = auto()
    CHECKPOINTING = auto()

    # the loss and the augmentation, which all nodes share
    SHARED_STATE = auto()
    UNKNOWN_LOSS_CODE = auto()
    LOSS_AUTOGRAD = auto()
    LOSS_HOOKS = auto()

    # the optimizer and its scheduler
    OPTIMIZER_PER_NODE = auto()
    INEXACT_OPTIMIZER = auto()
    WRAPPED_STEP = auto()
    OPTIMIZER_CHANGES_MODEL = auto()
    EXTERNAL_PARAMETERS = auto()


class Support(NamedTuple):
    """The features that an engine supports.

    Attributes:
        always: Those with which "auto" selects it.
        on_request: Further ones if the user selects it. Its results may then differ more from those of the loop.
    """

    always: Feature
    on_request: Feature = Feature(0)

    def find_obstacle(self, features: Mapping[Feature, str], *, requested: bool) -> str | None:
        """The description of the first feature that is not supported, or None."""
        supported = self.always | self.on_request if requested else self.always
        return next((description for feature, description in features.items() if feature not in supported), None)


CLOSED = Support(
    Feature.UNSTACKED_TASK | Feature.INTEGER_BUFFERS | Feature.UNKNOWN_MODEL_CODE | Feature.UNKNOWN_LOSS_CODE
)

COMPILED = Support(
    Feature.UNSTACKED_TASK
    | Feature.SOFT_TARGETS
    | Feature.AUGMENTATION
    | Feature.UNKNOWN_LOSS_CODE
    | Feature.LOSS_AUTOGRAD,
    on_request=Feature.BF16 | Feature.SHARED_STATE,
)
"""The engine "fast" with compiled layers and shared optimizers."""

COMPILED_LOOP = Support(
    COMPILED.always | Feature.SINGLE_NODES | Feature.CLIPPING | Feature.OPTIMIZER_PER_NODE | Feature.INEXACT_OPTIMIZER,
    on_request=COMPILED.on_request | Feature.WRAPPED_STEP,
)
"""The engine "fast" with compiled layers, where every node runs its own optimizer."""

CONVOLUTIONAL = Support(
    COMPILED_LOOP.always
    | Feature.BF16
    | Feature.ACCUMULATION
    | Feature.OTHER_GENERATORS
    | Feature.FLOAT_BUFFERS
    | Feature.INTEGER_BUFFERS
    | Feature.UNEQUAL_BUFFERS
    | Feature.FROZEN_PARAMETERS
    | Feature.UNKNOWN_MODEL_CODE
    | Feature.MODEL_AUTOGRAD,
    on_request=COMPILED_LOOP.on_request
    | Feature.GLOBAL_HOOKS
    | Feature.FORWARD_HOOKS
    | Feature.BACKWARD_HOOKS
    | Feature.LOSS_HOOKS
    | Feature.WRAPPED_FORWARD
    | Feature.MODEL_STATE
    | Feature.CHECKPOINTING
    | Feature.OPTIMIZER_CHANGES_MODEL
    | Feature.EXTERNAL_PARAMETERS,
)
"""The engine "fast" with faster kernels, where every node runs its own model and optimizer."""

STACKED = Support(
    Feature.AUGMENTATION | Feature.INTEGER_BUFFERS,
    on_request=Feature.INEXACT_OPTIMIZER
    | Feature.FORWARD_HOOKS
    | Feature.WRAPPED_FORWARD
    | Feature.MODEL_STATE
    | Feature.UNKNOWN_MODEL_CODE
    | Feature.UNKNOWN_LOSS_CODE,
)

STACKED_ON_GPU = Support(
    STACKED.always | Feature.SOFT_TARGETS | Feature.CLIPPING | Feature.FLOAT_BUFFERS | Feature.INEXACT_OPTIMIZER,
    on_request=STACKED.on_request,
)
