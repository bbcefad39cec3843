"""Converts outputs of models for losses and metrics: logits with the classes last, without ignored labels."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

IGNORE_INDEX = -100
"""The label of ignored positions, as in ``torch.nn.functional.cross_entropy``."""

_MIXED_CLASSES_REMEDY = (
    "; if the training targets are one-hot or mixed classes, pass loss=nn.CrossEntropyLoss(), or, to record the "
    "accuracy too, train on class indices and mix them with augment=gs.data.Mixup()"
)


def find_logits(output: object) -> Tensor | None:
    """The logits of a model's output: the tensor itself, or the entry `logits`, as in the models of transformers."""
    logits = output.get("logits") if isinstance(output, Mapping) else getattr(output, "logits", output)
    return logits if isinstance(logits, Tensor) else None


def get_logits(output: object) -> Tensor:
    """Like :func:`find_logits`, but raises ValueError if the output has no logits."""
    logits = output if isinstance(output, Tensor) else find_logits(output)
    if logits is not None:
        return logits
    keys_text = f" with {', '.join(map(str, output))}" if isinstance(output, Mapping) else ""
    raise ValueError(
        f"the model returns a {type(output).__name__}{keys_text} instead of a tensor or an output with `logits`; "
        "wrap it in a model whose forward returns the tensor"
    )


def find_class_dims(output: Tensor, target: Tensor) -> list[int]:
    """The dimensions of `output` that can contain the classes of `target`: -1, 1, both or none.

    The usual one comes first: the last of 3 dimensions (sequences), and the second of more (images).

    >>> import torch
    >>> target = torch.zeros(8, 3)
    >>> find_class_dims(torch.zeros(8, 3, 4), target), find_class_dims(torch.zeros(8, 4, 3), target)
    ([-1], [1])
    >>> find_class_dims(torch.zeros(8, 4, 4), torch.zeros(8, 4))
    [-1, 1]
    """
    if output.dim() == 2:
        return [-1] if len(output) == target.numel() else []
    if output.dim() < 2 or len(output) != len(target):
        return []
    target_sizes = [size for size in target.shape[1:] if size > 1]
    positions = {-1: output.shape[1:-1], 1: output.shape[2:]}
    fitting = [dim for dim, sizes in positions.items() if [size for size in sizes if size > 1] == target_sizes]
    return fitting if output.dim() == 3 else fitting[::-1]


def move_classes_last(output: object, target: Tensor, class_dim: int | None = None) -> Tensor:
    """The logits as (\\*target.shape, classes), for class indices `target` (samples, ...).

    Args:
        output: An output with the classes in the last dimension, as in transformers, or in the second one, as in U-Nets
            and ``torch.nn.functional.cross_entropy``.
        target: Class indices.
        class_dim: Dimension of the classes, -1 or 1. Default: the first one of :func:`find_class_dims`.

    Raises:
        ValueError: The output does not match the target.

    >>> import torch
    >>> move_classes_last(torch.zeros(8, 10, 32, 32), torch.zeros(8, 32, 32)).shape
    torch.Size([8, 32, 32, 10])
    """
    logits = get_logits(output)
    dims = find_class_dims(logits, target)
    if class_dim is not None:
        dims = [dim for dim in dims if dim % logits.dim() == class_dim % logits.dim()]
    if not dims:
        classes = "last or second" if class_dim is None else f"class_dim = {class_dim}"
        raise ValueError(
            f"the model returns {tuple(logits.shape)} for targets {tuple(target.shape)}, but each target needs one "
            f"score per class, with the classes in the {classes} dimension"
        )
    if dims[0] == 1:
        logits = logits.movedim(1, -1)
    shape = (*target.shape, logits.shape[-1])
    return logits if logits.shape == shape else logits.reshape(shape)


def explain_target_shape(output: object, target: object) -> str:
    """Advice after a loss has failed, if integer or Boolean targets have the shape of the output; otherwise empty."""
    logits = find_logits(output)
    if logits is None or not isinstance(target, Tensor) or logits.shape != target.shape:
        return ""
    if target.is_floating_point() or target.is_complex():
        return ""
    advice = "the targets are integers or Booleans with the shape of the model's output: "
    if target.shape[1:].numel() > 1:
        advice += "if they are one-hot, take their argmax over the classes; otherwise "
    else:
        advice += "give the model one output per class, or "
    return (
        f"{advice}pass a loss that takes them, such as "
        "lambda output, target: F.binary_cross_entropy_with_logits(output, target.float())"
    )


def reshape_as_target(output: object, target: Tensor) -> Tensor:
    """The output in the shape of a numeric target (samples, ...). Either can be flat, or have dimensions of 1.

    Raises:
        ValueError: The output does not match the target.

    >>> import torch
    >>> reshape_as_target(torch.zeros(8, 6), torch.zeros(8, 2, 3)).shape
    torch.Size([8, 2, 3])
    >>> reshape_as_target(torch.zeros(8, 1), torch.zeros(8)).shape
    torch.Size([8])
    """
    prediction = get_logits(output)
    if prediction.shape == target.shape:
        return prediction
    sizes = [[size for size in tensor.shape[1:] if size > 1] for tensor in (prediction, target)]
    flat = min(prediction.dim(), target.dim()) <= 2 and prediction.numel() == target.numel()
    if not (prediction.dim() and len(prediction) in (len(target), target.numel()) and (flat or sizes[0] == sizes[1])):
        has_classes = not target.is_floating_point() and find_class_dims(prediction, target)
        remedy = _MIXED_CLASSES_REMEDY if has_classes else ""
        raise ValueError(
            f"the model returns {tuple(prediction.shape)} for targets {tuple(target.shape)}, but needs one number for "
            f"each number of the target, in the same order{remedy}"
        )
    return prediction.reshape(target.shape)


def select_labeled(output: object, target: Tensor, class_dim: int | None = None) -> tuple[Tensor, Tensor]:
    """The logits (labels, classes) and class indices (labels,) of all positions whose label is not
    :data:`IGNORE_INDEX`. The arguments are those of :func:`move_classes_last`.

    >>> import torch
    >>> select_labeled(torch.tensor([[[0.0, 1.0], [2.0, 3.0]]]), torch.tensor([[1, -100]]))
    (tensor([[0., 1.]]), tensor([1]))
    """
    logits = move_classes_last(output, target, class_dim)
    logits, target = logits.reshape(-1, logits.shape[-1]), target.reshape(-1)
    has_label = target != IGNORE_INDEX
    return (logits, target) if has_label.all() else (logits[has_label], target[has_label])
