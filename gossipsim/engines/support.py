"""The features that a run can have, and those that each engine supports.

An engine takes a run only if it lists all of the run's features. The loop supports everything, so a new feature runs
there until an engine declares it. The operations of compiled engines are listed in the same way: the handlers of
:mod:`~gossipsim.engines.fast.tracing`, and `LINEAR_MODULES` of "closed".
The tables in docs/reference/compatibility.md are generated from this module.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from enum import Enum
from typing import NamedTuple

from gossipsim.engines.refusals import Refusal


class Feature(Enum):
    """A way in which a run differs from a pure model, with an elementwise optimizer, on fixed tensors."""

    # settings
    PRIVACY = "differential privacy"
    PLAIN_LOOP = (
        "random transforms on a CPU, `collate`, `training_step`, TorchScript, or a loss that refers to the model"
    )
    LOADERS = "DataLoaders, whose batches vary in size"
    SINGLE_NODES = "nodes that miss steps, mixed optimizer state, or an optimizer that is copied for each node"
    SHARD_GRADIENTS = "`sarah`"
    UNSTACKED_TASK = "a task that cannot be stacked, such as a sparse table"
    BF16 = '`precision: "bf16"`'
    SOFT_TARGETS = "label smoothing or mixup"
    ACCUMULATION = "gradient accumulation"
    OTHER_GENERATORS = "a model that draws from `numpy.random` or `random`"
    CLIPPING = "`clip_grad_norm`"
    AUGMENTATION = "`augment`"
    GLOBAL_HOOKS = "global hooks for modules or optimizers"

    # the model
    FLOAT_BUFFERS = "floating-point buffers, as in BatchNorm"
    INTEGER_BUFFERS = "integer buffers"
    UNEQUAL_BUFFERS = "buffers that differ between the nodes at the start"
    FROZEN_PARAMETERS = "frozen parameters"
    PARAMETER_SUBCLASSES = "subclasses of `nn.Parameter`"
    FORWARD_HOOKS = "forward hooks"
    BACKWARD_HOOKS = "hooks on gradients"
    WRAPPED_FORWARD = "a replaced `forward`"
    MODEL_STATE = "a model that changes its attributes or global variables"
    UNKNOWN_MODEL_CODE = "a model that calls code that cannot be analyzed"
    MODEL_AUTOGRAD = "a model with its own autograd function"
    CHECKPOINTING = "activation checkpointing"

    # the loss and the augmentation, which all nodes share
    SHARED_STATE = "a loss or an augmentation with state"
    UNKNOWN_LOSS_CODE = "a loss that calls code that cannot be analyzed"
    LOSS_AUTOGRAD = "a loss with its own autograd function"
    LOSS_HOOKS = "a loss module with hooks"

    # the optimizer and its scheduler
    OPTIMIZER_PER_NODE = "an optimizer or scheduler that nodes cannot share"
    INEXACT_OPTIMIZER = "an optimizer whose last bits change if nodes share it"
    WRAPPED_STEP = "step hooks or a replaced `step`"
    OPTIMIZER_CHANGES_MODEL = "an optimizer whose creation changes the model"
    EXTERNAL_PARAMETERS = "an optimizer with parameters outside of the model"


class Support(NamedTuple):
    """The features that an engine supports.

    Attributes:
        always: Those with which "auto" selects it.
        on_request: Further ones if the user selects it. Its results may then differ more from those of the loop.
    """

    always: Set[Feature]
    on_request: Set[Feature] = frozenset()

    def find_refusal(self, features: Mapping[Feature, str], *, requested: bool) -> Refusal | None:
        """The refusal of the first feature that is not supported, or None."""
        supported = self.always | self.on_request if requested else self.always
        return next((Refusal(reason) for feature, reason in features.items() if feature not in supported), None)


CLOSED = Support(
    {
        Feature.LOADERS,
        Feature.UNSTACKED_TASK,
        Feature.INTEGER_BUFFERS,
        Feature.UNKNOWN_MODEL_CODE,
        Feature.UNKNOWN_LOSS_CODE,
    }
)

COMPILED = Support(
    {
        Feature.LOADERS,
        Feature.UNSTACKED_TASK,
        Feature.SOFT_TARGETS,
        Feature.AUGMENTATION,
        Feature.UNKNOWN_LOSS_CODE,
        Feature.LOSS_AUTOGRAD,
    },
    on_request={Feature.BF16, Feature.SHARED_STATE},
)
"""The engine "fast" with compiled layers and shared optimizers."""

COMPILED_LOOP = Support(
    COMPILED.always
    | {Feature.SINGLE_NODES, Feature.SHARD_GRADIENTS, Feature.CLIPPING}
    | {Feature.OPTIMIZER_PER_NODE, Feature.INEXACT_OPTIMIZER},
    on_request=COMPILED.on_request | {Feature.WRAPPED_STEP},
)
"""The engine "fast" with compiled layers, where every node runs its own optimizer."""

CONVOLUTIONAL = Support(
    COMPILED_LOOP.always
    | {
        Feature.BF16,
        Feature.ACCUMULATION,
        Feature.OTHER_GENERATORS,
        Feature.FLOAT_BUFFERS,
        Feature.INTEGER_BUFFERS,
        Feature.UNEQUAL_BUFFERS,
        Feature.FROZEN_PARAMETERS,
        Feature.UNKNOWN_MODEL_CODE,
        Feature.MODEL_AUTOGRAD,
    },
    on_request=COMPILED_LOOP.on_request
    | {
        Feature.GLOBAL_HOOKS,
        Feature.FORWARD_HOOKS,
        Feature.BACKWARD_HOOKS,
        Feature.LOSS_HOOKS,
        Feature.WRAPPED_FORWARD,
        Feature.MODEL_STATE,
        Feature.CHECKPOINTING,
        Feature.OPTIMIZER_CHANGES_MODEL,
        Feature.EXTERNAL_PARAMETERS,
    },
)
"""The engine "fast" with faster kernels, where every node runs its own model and optimizer."""

TRACED = Support(
    {
        Feature.LOADERS,
        Feature.SINGLE_NODES,
        Feature.SHARD_GRADIENTS,
        Feature.UNSTACKED_TASK,
        Feature.BF16,
        Feature.SOFT_TARGETS,
        Feature.CLIPPING,
        Feature.AUGMENTATION,
        Feature.FLOAT_BUFFERS,
        Feature.INTEGER_BUFFERS,
        Feature.UNEQUAL_BUFFERS,
        Feature.FROZEN_PARAMETERS,
        Feature.MODEL_STATE,
        Feature.UNKNOWN_MODEL_CODE,
        Feature.UNKNOWN_LOSS_CODE,
        Feature.OPTIMIZER_PER_NODE,
        Feature.INEXACT_OPTIMIZER,
        Feature.WRAPPED_STEP,
    }
)
"""The traces of the loop. Of the code with state or unknown effects, they take only that which changes just tensors."""

FUNCTIONS = Support({Feature.SHARD_GRADIENTS, Feature.INEXACT_OPTIMIZER})
"""Of the inexact optimizers, it takes only those that call the user's oracle for each row."""

STACKED = Support(
    {
        Feature.LOADERS,
        Feature.BF16,
        Feature.SOFT_TARGETS,
        Feature.CLIPPING,
        Feature.AUGMENTATION,
        Feature.FLOAT_BUFFERS,
        Feature.INTEGER_BUFFERS,
        Feature.INEXACT_OPTIMIZER,
    },
    on_request={
        Feature.FORWARD_HOOKS,
        Feature.WRAPPED_FORWARD,
        Feature.MODEL_STATE,
        Feature.UNKNOWN_MODEL_CODE,
        Feature.UNKNOWN_LOSS_CODE,
    },
)
"""The engine "stacked", which "auto" selects only on a GPU."""

BLOCKS = Support({Feature.SOFT_TARGETS, Feature.AUGMENTATION, Feature.INTEGER_BUFFERS})
"""The engine "blocks". It omits the features of "stacked" with which a node's bits may depend on its process."""
